//! The `state` of a link in `/gatewayz` and `/leafz`, which nats-server does not report.

use std::collections::BTreeSet;

use ringmesh_base::report::{LinkHealth, ShardReport};

/// The connection ids of the suspected links.
pub(super) struct Suspected(BTreeSet<u64>);

impl Suspected {
    pub(super) fn new(reports: &[ShardReport]) -> Self {
        Self(reports.iter().flat_map(|report| &report.suspected).map(|link| link.id).collect())
    }

    /// The `state` of the link with this connection id.
    pub(super) fn state(&self, id: u64) -> &'static str {
        let is_suspected = self.0.contains(&id);
        if is_suspected { LinkHealth::Suspected } else { LinkHealth::Connected }.as_str()
    }
}
