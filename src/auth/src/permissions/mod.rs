//! Publish and subscribe permissions.
//!
//! [`Permissions`] are compiled once from [`Rules`] and shared by a user's connections. A [`Guard`]
//! adds per-connection state: whether deliveries need filtering, and which responses are allowed.
//! Unrestricted users have no guard and incur no cost.
//!
//! An entry decides about a subscription only if it *covers* the filter, that is, matches every
//! subject that the filter matches. So the allow entry `a.*` does not permit a subscription to
//! `a.>`, and the deny entry `a.*` does not refuse it. The subject of a message is taken literally.
//!
//! Invariant: a message that a deny rule forbids never reaches the user, whatever wildcard or queue
//! group it has subscribed with.

mod filters;
pub mod gets;
mod guard;
pub mod namespace;
mod principal;
mod replies;
mod rule;
pub mod stream_access;
#[cfg(test)]
mod tests;

use ringmesh_base::ids::PermissionsId;
use ringmesh_base::subject;

use filters::Filters;

pub use guard::{Guard, Publishing};
pub use principal::{Principal, Privilege};
pub use rule::Rule;

/// How far permissions reach; the setting `strict_permissions`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Enforcement {
    /// Rules apply to subjects as they are written, as in nats-server. The exceptions are gets, and
    /// the headers of a write to a bucket.
    #[default]
    Compatible,
    /// Rules also apply to the subjects that wildcards, replies, headers and MQTT storage lead to.
    Strict,
}

/// Configured permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// Subjects to publish to.
    pub publish: Lists,
    /// Subjects to subscribe to, each optionally followed by a space and a queue group.
    pub subscribe: Lists,
    /// `allow_responses`. If it is set and the publish allow list is empty, the user may publish
    /// only responses.
    pub responses: Option<Responses>,
}

/// Allow and deny lists of subject filters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lists {
    /// One of these filters has to match; an empty list allows everything.
    pub allow: Vec<String>,
    /// None of these filters may match.
    pub deny: Vec<String>,
}

impl Lists {
    /// Whether an allow entry begins with `$MQTT.`. That lets a leaf node keep the messages of its
    /// local topics, which are denied, in the streams of its hub.
    #[must_use]
    pub fn allows_mqtt_by_name(&self) -> bool {
        self.allow.iter().any(|entry| entry.starts_with("$MQTT."))
    }
}

/// The permission to respond to received requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Responses {
    /// Responses per request; negative is unlimited.
    pub max: i64,
    /// The time to respond, in nanoseconds; negative is unlimited.
    pub expires_nanos: i64,
}

impl Responses {
    /// One response per request, within two minutes.
    pub const DEFAULT: Self = Self { max: 1, expires_nanos: 120_000_000_000 };
}

/// Compiled permissions.
#[derive(Debug)]
pub struct Permissions {
    id: PermissionsId,
    rules: Rules,
    publish: Side,
    subscribe: Side,
}

/// The compiled lists for either publishing or subscribing.
#[derive(Clone, Debug)]
struct Side {
    /// `None` allows everything.
    allow: Option<Filters>,
    deny: Filters,
}

impl Permissions {
    /// Compiles rules whose subjects and queue groups are valid.
    #[must_use]
    pub fn new(rules: Rules) -> Self {
        let mut publish = Side::new(&rules.publish);
        // With `allow_responses`, a missing allow list allows nothing rather than everything.
        if rules.responses.is_some() {
            publish.allow.get_or_insert_default();
        }
        let subscribe = Side::new(&rules.subscribe);
        Self { id: PermissionsId::next(), publish, subscribe, rules }
    }

    /// The key under which permission checks are cached.
    #[must_use]
    pub const fn id(&self) -> PermissionsId {
        self.id
    }

    /// The source rules.
    #[must_use]
    pub const fn rules(&self) -> &Rules {
        &self.rules
    }

    /// Whether the user may publish to a subject, which is taken literally.
    #[must_use]
    pub fn may_publish(&self, subject: &[u8]) -> bool {
        let allowed = |allow: &Filters| allow.find(subject, None).plain;
        self.publish.allow.as_ref().is_none_or(allowed)
            && !self.publish.deny.find(subject, None).plain
    }

    /// Whether any rule limits what the user may publish. `allow_responses` counts, because without
    /// an allow list it allows only responses.
    #[must_use]
    pub const fn restricts_publishing(&self) -> bool {
        self.publish.allow.is_some() || !self.rules.publish.deny.is_empty()
    }

    /// Whether an entry of the publish allow list begins with `prefix`. An entry such as `>` covers
    /// the subjects below `$MQTT.`, but does not show that the operator has thought of them.
    #[must_use]
    pub fn has_publish_allow_entry_below(&self, prefix: &str) -> bool {
        self.rules.publish.allow.iter().any(|entry| entry.starts_with(prefix))
    }

    /// Whether the publish deny list matches a subject.
    #[must_use]
    pub fn denies_publish(&self, subject: &[u8]) -> bool {
        self.publish.deny.find(subject, None).plain
    }

    /// Whether the user may publish to every subject that a filter matches.
    #[must_use]
    pub fn may_publish_to_all(&self, filter: &[u8]) -> bool {
        let overlaps = |entry: &String| subject::overlap(entry.as_bytes(), filter);
        self.publish.allow.as_ref().is_none_or(|allow| allow.find_covering(filter, None).plain)
            && !self.rules.publish.deny.iter().any(overlaps)
    }

    /// Whether a leaf node may publish to at least one subject that a filter matches.
    #[must_use]
    pub fn may_publish_to_some(&self, filter: &[u8]) -> bool {
        let Lists { allow, deny } = &self.rules.publish;
        // The allow list does not restrict responses, which may go to any subject.
        let is_allowed = allow.is_empty()
            || self.rules.responses.is_some()
            || allow.iter().any(|entry| subject::overlap(entry.as_bytes(), filter));
        is_allowed && !deny.iter().any(|entry| subject::covers(entry.as_bytes(), filter))
    }

    /// Whether the user may subscribe: an allow entry covers the filter, and no deny entry does. If
    /// the filter is partly denied, the denied messages are [withheld](Self::withholds).
    #[must_use]
    pub fn may_subscribe(&self, filter: &[u8], queue: Option<&[u8]>) -> bool {
        let is_covered = |allow: &Filters| allow.find_covering(filter, queue).allows();
        self.subscribe.allow.as_ref().is_none_or(is_covered)
            && !self.subscribe.deny.find_covering(filter, queue).denies()
    }

    /// Whether a subscription in `queue` may get a message, whose subject is taken literally.
    #[must_use]
    pub fn may_receive(&self, subject: &[u8], queue: Option<&[u8]>) -> bool {
        self.subscribe.allow.as_ref().is_none_or(|allow| allow.find(subject, queue).allows())
            && !self.withholds(subject, queue)
    }

    /// Whether one of the allow lists has no entry for any subject below `$MQTT`.
    #[must_use]
    pub fn omits_mqtt(&self) -> bool {
        let is_mqtt = |entry: &String| subject::overlap(entry.as_bytes(), b"$MQTT.>");
        [&self.rules.publish.allow, &self.rules.subscribe.allow]
            .iter()
            .any(|allow| !allow.is_empty() && !allow.iter().any(is_mqtt))
    }

    /// Whether the deny list forbids delivery to a subscription in `queue`. A plain deny entry
    /// applies to all subscriptions.
    #[must_use]
    pub fn withholds(&self, subject: &[u8], queue: Option<&[u8]>) -> bool {
        self.subscribe.deny.find(subject, queue).denies()
    }

    /// Whether an internal MQTT message is withheld from a client or, under strict enforcement,
    /// from a leaf node.
    ///
    /// A message on `$MQTT.msgs.<topic>` or `$MQTT.rmsgs.<topic>` is withheld unless the user may
    /// subscribe to that topic. The other `$MQTT.` subjects carry the state of sessions, which
    /// embeds messages of any topic, and so could leak a denied topic. A user with a deny list
    /// therefore gets them only if an entry of its allow list starts with `$MQTT.`.
    fn withholds_mqtt_state(&self, subject: &[u8], reply: Option<&[u8]>) -> bool {
        if !namespace::has_mqtt_prefix(subject) {
            return false;
        }
        let lists = &self.rules.subscribe;
        let (delivered, _) = subject::delivered_as(subject, reply);
        match namespace::mqtt_topic(delivered) {
            Some(topic) => !self.may_receive(topic, None),
            None => !lists.deny.is_empty() && !lists.allows_mqtt_by_name(),
        }
    }

    /// Whether a filter overlaps the deny list.
    fn overlaps_denied(&self, filter: &[u8]) -> bool {
        let subject =
            |entry: &str| entry.split_ascii_whitespace().next().unwrap_or_default().to_owned();
        self.rules
            .subscribe
            .deny
            .iter()
            .any(|entry| subject::overlap(subject(entry).as_bytes(), filter))
    }
}

impl PartialEq for Permissions {
    fn eq(&self, other: &Self) -> bool {
        self.rules == other.rules
    }
}

impl Eq for Permissions {}

impl Side {
    fn new(lists: &Lists) -> Self {
        let allow = (!lists.allow.is_empty()).then(|| Filters::new(&lists.allow));
        Self { allow, deny: Filters::new(&lists.deny) }
    }
}
