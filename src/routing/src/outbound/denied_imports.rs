//! The subjects that a leaf node may not receive from its hub, and so may not send to it either.

use ringmesh_auth::permissions::{Lists, Permissions, Rules};
use ringmesh_base::subject;

/// A leaf node's subscribe deny list at its hub, together with its `deny_imports`.
///
/// nats-server has one filter for the deliveries of any connection with such a list. It enables the
/// filter at the first wildcard or queue subscription that overlaps the list, for as long as the
/// connection lasts. At a leaf node those deliveries are the messages to the hub. Deployments
/// depend on both halves: a subscription to `>` at the hub does not get the denied subjects, and a
/// leaf node that may receive nothing still feeds the hub's literal subscriptions.
#[derive(Debug)]
pub struct DeniedImports {
    list: Box<Permissions>,
    /// The filters with which a subscription must overlap; empty once one has.
    triggers: Vec<String>,
}

impl DeniedImports {
    /// `entries` are filters, each with an optional queue group; `None` if there are none.
    /// `implicit` are the filters that nats-server adds to the list by itself.
    #[must_use]
    pub fn new<'a>(entries: Vec<String>, implicit: impl Iterator<Item = &'a str>) -> Option<Self> {
        if entries.is_empty() {
            return None;
        }
        let filters = entries.iter().filter_map(|entry| entry.split_ascii_whitespace().next());
        let triggers = filters.map(str::to_owned).chain(implicit.map(str::to_owned)).collect();
        let subscribe = Lists { allow: Vec::new(), deny: entries };
        let list = Box::new(Permissions::new(Rules { subscribe, ..Rules::default() }));
        Some(Self { list, triggers })
    }

    /// Notes a subscription that crosses the connection.
    pub fn on_subscription(&mut self, filter: &[u8], has_queue: bool) {
        // Either side subscribes to gateway replies by itself, whatever the permissions.
        if (has_queue || subject::has_wildcard(filter))
            && !filter.starts_with(b"_GR_.")
            && self.triggers.iter().any(|trigger| subject::overlap(trigger.as_bytes(), filter))
        {
            self.triggers.clear();
        }
    }

    /// Whether a message for the hub's subscription in `queue` stays at the leaf node.
    pub(crate) fn withholds(&self, subject: &[u8], queue: Option<&[u8]>) -> bool {
        self.triggers.is_empty() && self.list.withholds(subject, queue)
    }
}
