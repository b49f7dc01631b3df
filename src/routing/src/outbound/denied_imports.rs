//! The subjects that a leaf node may not receive from its hub, and so may not send to it either.

use ringmesh_auth::permissions::{Lists, Permissions, Rules};
use ringmesh_base::subject;

/// The subjects that a leaf node may not receive from its hub: the subscribe deny list of its user
/// at the hub, together with its own `deny_imports`.
///
/// In nats-server this list also affects the opposite direction, and we reproduce that. nats-server
/// filters the deliveries on any connection that has a deny list. It turns the filter on at the
/// first wildcard or queue subscription that overlaps the list, and never turns it off. On a leaf
/// node, the deliveries on the hub's connection are the messages that go *to* the hub.
///
/// Deployments depend on both states. With `secret.>` denied, a hub client that subscribes to `>`
/// turns the filter on, and does not get the leaf node's `secret.a`. With `>` denied, a leaf node
/// still feeds a hub that has only literal subscriptions, because the filter stays off.
#[derive(Debug)]
pub struct DeniedImports {
    list: Box<Permissions>,
    /// A wildcard or queue subscription that overlaps one of these filters turns the filtering on.
    /// That is recorded by clearing `triggers`, so filtering is on exactly if `triggers` is empty.
    triggers: Vec<String>,
}

impl DeniedImports {
    /// `entries` are the denied filters, each with an optional queue group. Returns `None` if there
    /// are none.
    ///
    /// `implicit` are the JetStream subjects that nats-server adds to its deny list by itself. Here
    /// they can turn the filtering on, but withhold nothing.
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
        // Both servers subscribe to gateway replies by themselves, whatever the permissions. That
        // subscription must not turn the filtering on.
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
