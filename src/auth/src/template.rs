//! Expands the templates in the permissions of a scoped signing key.
//!
//! Such a key gives the same permissions to every user that it signs, and templates adapt them to
//! the user. For the user `bob`, `inbox.{{name()}}.>` becomes `inbox.bob.>`. A tag can have several
//! values: with the tags `team:a` and `team:b`, `{{tag(team)}}.>` becomes both `a.>` and `b.>`.
//!
//! Whatever goes wrong, the user must not gain rights. An allow entry that expands to no valid
//! subject allows nothing, and such a deny entry fails the login.

use ringmesh_base::subject::has_wildcard;

use super::operator::is_subscription;
use crate::jwt::{Account, Jwt, Lists, User};

/// Maximum subjects per expanded list. Repeated tags expand to a Cartesian product. nats-server has
/// the same limit.
const SUBJECTS_MAX: usize = 4096;
/// The most bytes that expanding one allow list and its deny list may scan or copy. The expansion
/// runs on a shard at every login, so it must be short. This suffices for one template that
/// expands `SUBJECTS_MAX` tags to subjects of 100 bytes. Each value counts three times: as a tag,
/// as a value, and in its subject.
const WORK_MAX: usize = 2 << 20;
/// The bytes that each string counts towards `WORK_MAX`, in addition to its length.
const STRING_COST: usize = 16;
/// Replaces a value that is not safe to use. It contains an empty token, which makes the whole
/// subject invalid.
const INVALID: &str = "..";

/// The claims that templates can reference.
pub(super) struct TemplateContext<'a> {
    pub(super) user: &'a Jwt<User>,
    pub(super) account: &'a Jwt<Account>,
}

/// An allow list and its deny list, without templates.
pub(super) struct Expansion {
    pub(super) lists: Lists,
    /// An allow entry has expanded to an invalid subject, which the list omits.
    pub(super) has_dropped_allow_entry: bool,
}

impl TemplateContext<'_> {
    /// Expands all templates; `None` if one is invalid or exceeds the limits.
    pub(super) fn expand(&self, lists: &Lists) -> Option<Expansion> {
        let mut filled = Lists::default();
        let mut budget = WORK_MAX;
        let mut expanded = 0;
        for entry in &lists.allow {
            // An invalid expansion allows nothing.
            let subjects = self.subjects(entry, &mut budget)?;
            expanded += subjects.len();
            filled.allow.extend(subjects.into_iter().filter(|subject| is_subscription(subject)));
        }
        for entry in &lists.deny {
            let subjects = self.subjects(entry, &mut budget)?;
            // Fail closed: never drop a deny rule.
            if subjects.is_empty() || !subjects.iter().all(|subject| is_subscription(subject)) {
                return None;
            }
            filled.deny.extend(subjects);
        }
        if filled.allow.is_empty() && !lists.allow.is_empty() {
            // No allow entry is left, and an empty allow list would allow everything.
            filled.deny.push(">".into());
        }
        let has_dropped_allow_entry = filled.allow.len() < expanded;
        let fits = filled.allow.len().max(filled.deny.len()) <= SUBJECTS_MAX;
        fits.then_some(Expansion { lists: filled, has_dropped_allow_entry })
    }

    /// Expands one entry; `None` for an unknown function or an exceeded limit.
    fn subjects(&self, entry: &str, budget: &mut usize) -> Option<Vec<String>> {
        let mut subjects = vec![String::new()];
        let mut rest = entry;
        while let Some((before, template, tail)) = next_template(rest) {
            let values = self.values(template)?;
            let count = subjects.len() * values.len();
            let scanned =
                size(&self.user.claims.tags) + size(&self.account.claims.tags) + size(&values);
            let copied = size(&subjects) * values.len() + size(&values) * subjects.len();
            *budget = budget.checked_sub(scanned + copied + count * before.len())?;
            if count > SUBJECTS_MAX {
                return None;
            }
            let with = |subject: &String| {
                let subject = format!("{subject}{before}");
                values.iter().map(move |value| format!("{subject}{value}")).collect::<Vec<_>>()
            };
            subjects = subjects.iter().flat_map(with).collect();
            rest = tail;
        }
        *budget = budget.checked_sub(subjects.len() * rest.len())?;
        subjects.iter_mut().for_each(|subject| subject.push_str(rest));
        Some(subjects)
    }

    /// The values of a template function such as `tag(team)`; empty for a missing tag, and `None`
    /// for an unknown function.
    fn values(&self, function: &str) -> Option<Vec<String>> {
        let function = function.trim().to_lowercase();
        let one = |text: &str| Some(vec![text.to_owned()]);
        let tag = |tags: &[Box<str>], name: &str| {
            let prefix = format!("{}:", name.strip_suffix(')')?.trim());
            Some(tags.iter().filter_map(|tag| tag.strip_prefix(&*prefix)).map(Into::into).collect())
        };
        let values: Vec<String> = match function.as_str() {
            "name()" => one(&self.user.name),
            "subject()" => one(&self.user.subject),
            "account-name()" => one(&self.account.name),
            "account-subject()" => one(&self.account.subject),
            other => match (other.strip_prefix("tag("), other.strip_prefix("account-tag(")) {
                (Some(name), _) => tag(&self.user.claims.tags, name),
                (None, Some(name)) => tag(&self.account.claims.tags, name),
                (None, None) => None,
            },
        }?;
        // Whoever holds a scoped key chooses the user's name and tags, and could widen the scope
        // with a wildcard in them. A space in any value would add a queue group.
        let is_of_account = function.starts_with("account-");
        let is_safe = |value: &str| {
            !value.contains(' ') && (is_of_account || !has_wildcard(value.as_bytes()))
        };
        Some(
            values
                .into_iter()
                .map(|value| if is_safe(&value) { value } else { INVALID.into() })
                .collect(),
        )
    }
}

fn size(strings: &[impl AsRef<str>]) -> usize {
    strings.iter().map(|text| text.as_ref().len() + STRING_COST).sum()
}

/// The text before the next template, the template, and the text behind it.
fn next_template(text: &str) -> Option<(&str, &str, &str)> {
    let (before, rest) = text.split_once("{{")?;
    let (template, tail) = rest.split_once("}}")?;
    Some((before, template, tail))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn jwt<C>(subject: &str, name: &str, claims: C) -> Jwt<C> {
        Jwt {
            issuer: "".into(),
            subject: subject.into(),
            audience: Box::default(),
            name: name.into(),
            issued_at: 0,
            validity: crate::jwt::Validity::default(),
            signature: Box::default(),
            claims,
        }
    }

    #[test]
    fn a_user_with_many_tags_gets_thousands_of_subjects() {
        let tags = (0..200).map(|number| format!("device:{number:036}").into()).collect();
        let user = jwt("UX", "ann", User { tags, ..User::default() });
        let context = TemplateContext { user: &user, account: &jwt("AX", "", Account::default()) };
        let allow = vec!["$JS.API.CONSUMER.CREATE.{{tag(device)}}.>".into(); 20];
        assert_eq!(
            context.expand(&Lists { allow, deny: Vec::new() }).unwrap().lists.allow.len(),
            4000
        );
    }

    #[test]
    fn one_template_may_yield_the_most_subjects() {
        let tags = (0..SUBJECTS_MAX).map(|number| format!("device:{number:0100}").into()).collect();
        let user = jwt("UX", "ann", User { tags, ..User::default() });
        let context = TemplateContext { user: &user, account: &jwt("AX", "", Account::default()) };
        let lists = Lists { allow: vec!["{{tag(device)}}".into()], deny: Vec::new() };
        assert_eq!(context.expand(&lists).unwrap().lists.allow.len(), SUBJECTS_MAX);
    }

    #[test]
    fn expands_templates() {
        let tags = ["team:a".into(), "team:b".into(), "odd:x y".into(), "any:a.>".into()].into();
        let user = jwt("UX", "ann", User { tags, ..User::default() });
        let tags = ["region:eu".into()].into();
        let account = jwt("AX", "Acme", Account { tags, ..Account::default() });
        let context = TemplateContext { user: &user, account: &account };
        let list = |text: &str| text.split_terminator('|').map(str::to_owned).collect::<Vec<_>>();
        let check = |allow: &str, deny: &str, expected: Option<(&str, &str)>| {
            let filled = context.expand(&Lists { allow: list(allow), deny: list(deny) });
            let expected =
                expected.map(|(allow, deny)| Lists { allow: list(allow), deny: list(deny) });
            assert_eq!(filled.map(|filled| filled.lists), expected, "{allow} / {deny}");
        };
        check("a|b q", "c", Some(("a|b q", "c")));
        check("u.{{name()}}.{{ SUBJECT() }}.>", "", Some(("u.ann.UX.>", "")));
        check("{{account-name()}}.{{account-subject()}}", "", Some(("Acme.AX", "")));
        check("{{tag(team)}}.{{account-tag(region)}}", "", Some(("a.eu|b.eu", "")));
        check("{{tag(team)}}.{{tag(team)}}", "", Some(("a.a|a.b|b.a|b.b", "")));
        check("{{tag(none)}}", "", Some(("", ">")));
        check("x|{{tag(odd)}}", "", Some(("x", "")));
        check("x", "{{tag(none)}}", None);
        check("x", "{{tag(odd)}}", None);
        check("{{tag(any)}}", "", Some(("", ">")));
        check(&("{{tag(team)}}".repeat(12) + &"x".repeat(1000)), "", None);
        check("{{other()}}", "", None);
        check(&"{{tag(team)}}.".repeat(13), "", None);
    }
}
