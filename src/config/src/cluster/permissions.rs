//! Route permissions, and the allow/deny syntax that they share with user permissions.
//!
//! A rule is a subject, a list of subjects, or a block with `allow` and `deny`. Errors are
//! collected in the `ConfigReader`. An unknown key is no error if the file refers to it as a
//! variable (`used`).

use ringmesh_base::duration::quote;
use ringmesh_base::subject::is_valid_filter;
pub use ringmesh_proto::route_info::SubjectRules;

use crate::keys::ConfigReader;
use crate::syntax::TYPOGRAPHIC_QUOTES;
use crate::syntax::tree::{ConfigError, Node, Value};

/// The subjects that may cross the cluster's routes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoutePermissions {
    /// `import`: limits interest sent to other servers and messages received from them. `None`
    /// allows everything.
    pub import: Option<SubjectRules>,
    /// `export`: limits the subscriptions accepted from other servers, and so the messages sent to
    /// them. `None` allows everything.
    pub export: Option<SubjectRules>,
}

/// The direction that a rule applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Import,
    Export,
    /// A direction of a user's permissions, not of a route's.
    Publish,
    /// A direction of a user's permissions, not of a route's.
    Subscribe,
}

impl Side {
    /// Whether a queue group may follow the subject, as in `"orders.* workers"`.
    const fn takes_queue(self) -> bool {
        matches!(self, Self::Export | Self::Subscribe)
    }
}

/// Parses a cluster's `permissions`. Subject errors are reported at `block`, as in nats-server.
pub(crate) fn route_permissions(
    reader: &mut ConfigReader,
    node: &Node,
    block: &Node,
) -> Option<RoutePermissions> {
    if !matches!(node.value, Value::Map(_)) {
        let text = format!("Expected permissions to be a map/struct, got {}", node.value);
        reader.errors.push(ConfigError::without_position(text));
        return None;
    }
    let mut permissions = RoutePermissions::default();
    let mut responses = false;
    for (key, value) in node.entries() {
        match key.to_lowercase().as_str() {
            // What the other server may publish to us is what we import, and what it may subscribe
            // to is what we export.
            "pub" | "publish" | "import" => {
                permissions.import = rules(reader, value, Side::Import);
            }
            "sub" | "subscribe" | "export" => {
                permissions.export = rules(reader, value, Side::Export);
            }
            "publish_allow_responses" | "allow_responses" => {
                responses |= !matches!(value.value, Value::Bool(false));
            }
            _ if value.used => {}
            _ => {
                let text = format!("Unknown field {} parsing permissions", quote(key));
                reader.errors.push(value.error(text));
            }
        }
    }
    if responses {
        reader.errors.push(block.error("Cluster permissions do not support dynamic responses"));
        return None;
    }
    if let Err(text) = check_queues(permissions.export.as_ref()) {
        reader.errors.push(block.error(text));
        return None;
    }
    Some(permissions)
}

/// Parses a subject or a list of subjects to allow, or a block with `allow` and `deny`. `None` for
/// an empty block, which restricts nothing, or after an error.
pub(crate) fn rules(reader: &mut ConfigReader, node: &Node, side: Side) -> Option<SubjectRules> {
    if !matches!(node.value, Value::Map(_)) {
        // nats-server reports a position for array entries here, but not for the value itself.
        let allow = reader.take(subjects(node, side, |text| match side {
            Side::Import | Side::Export => ConfigError::without_position(text),
            Side::Publish | Side::Subscribe => node.error(text),
        }))?;
        return Some(SubjectRules { allow, deny: Vec::new() });
    }
    let entries = node.entries();
    if entries.is_empty() {
        return None;
    }
    let mut rules = SubjectRules::default();
    for (key, value) in entries {
        match key.to_lowercase().as_str() {
            "allow" => {
                rules.allow =
                    reader.take(subjects(value, side, |e| value.error(e))).unwrap_or_default();
            }
            "deny" => {
                rules.deny =
                    reader.take(subjects(value, side, |e| value.error(e))).unwrap_or_default();
            }
            _ if value.used => {}
            _ => {
                let text = format!(
                    "Unknown field name {} parsing subject permissions, only 'allow' or 'deny' \
                     are permitted",
                    quote(key)
                );
                reader.errors.push(value.error(text));
            }
        }
    }
    Some(rules)
}

/// Parses a subject or a list of subjects, none of which may name a queue group.
pub(crate) fn subjects_without_queues(node: &Node) -> Result<Vec<String>, ConfigError> {
    // Any side that takes no queue group would do.
    subjects(node, Side::Import, |text| node.error(text))
}

fn subjects(
    node: &Node,
    side: Side,
    error: impl Fn(String) -> ConfigError,
) -> Result<Vec<String>, ConfigError> {
    let subjects = match &node.value {
        Value::Text(text) => vec![text.clone()],
        Value::Array(items) => items
            .iter()
            .map(|item| match &item.value {
                Value::Text(text) => Ok(text.clone()),
                _ => Err(item.error("Subject in permissions array cannot be cast to string")),
            })
            .collect::<Result<_, _>>()?,
        other => {
            return Err(error(format!(
                "Expected subject permissions to be a subject, or array of subjects, got {}",
                other.kind()
            )));
        }
    };
    for subject in &subjects {
        check(subject, side).map_err(&error)?;
    }
    Ok(subjects)
}

/// Checks one entry of a rule: a subject, or a subject and a queue group.
///
/// A route's `export` must not name a queue group, but such an entry passes here. `check_queues`
/// rejects it afterwards, so that the error has nats-server's text and position.
fn check(subject: &str, side: Side) -> Result<(), String> {
    check_typing(subject)?;
    if is_valid_filter(subject.as_bytes()) {
        return Ok(());
    }
    let words: Vec<&str> = subject.split_ascii_whitespace().collect();
    match words.as_slice() {
        [subject, queue] if side.takes_queue() => {
            if !is_valid_filter(subject.as_bytes()) {
                return Err(format!("subject {} is not a valid subject", quote(subject)));
            }
            if !is_valid_filter(queue.as_bytes()) {
                return Err(format!("queue {} is not a valid queue", quote(queue)));
            }
            Ok(())
        }
        _ => Err(format!("subject {} is not a valid subject", quote(subject))),
    }
}

/// Rejects the traces of a word processor or a chat program, and a list within one string. Such an
/// entry is a valid subject that nobody uses, so as a deny rule it would deny nothing.
fn check_typing(subject: &str) -> Result<(), String> {
    // A visible space of another script, such as U+3000, may be part of a name.
    let is_invisible = |c: &char| {
        let is_at_an_end = subject.starts_with(*c) || subject.ends_with(*c);
        (c.is_whitespace() && !c.is_ascii() && is_at_an_end)
            || matches!(c, '\u{a0}' | '\u{200b}' | '\u{2060}' | '\u{feff}')
    };
    let cause = if subject.starts_with(TYPOGRAPHIC_QUOTES) || subject.ends_with(TYPOGRAPHIC_QUOTES)
    {
        "has a typographic quote: use straight quotes, as in \"orders.>\"".to_owned()
    } else if let Some(c) = subject.chars().find(is_invisible) {
        format!("has the invisible character U+{:04X}: remove it", u32::from(c))
    } else if subject.contains(">,") || subject.contains("*,") {
        "has a comma after a wildcard: write a list as [\"a.>\", \"b.>\"]".to_owned()
    } else {
        return Ok(());
    };
    Err(format!("subject {} {cause}", quote(subject)))
}

/// Rejects an export that names a queue group. `check` has passed every entry, so an entry that is
/// not a valid filter must be a subject with a queue group.
fn check_queues(export: Option<&SubjectRules>) -> Result<(), String> {
    let Some(rules) = export else { return Ok(()) };
    for (kind, subjects) in [("allow", &rules.allow), ("deny", &rules.deny)] {
        if let Some(subject) = subjects.iter().find(|s| !is_valid_filter(s.as_bytes())) {
            let subject = quote(subject);
            return Err(format!("cluster export {kind}: subject {subject} is not a valid subject"));
        }
    }
    Ok(())
}
