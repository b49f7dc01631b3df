//! The interest that is exchanged with other servers.
//!
//! A peer does not hear of each subscription. It learns only whether a subject has subscribers, and
//! the weight of a queue group.
//!
//! A new peer needs all existing interest. This *sync* sends the table in batches of 4,096 entries
//! per turn of the event loop, so that a million subjects do not stall the shard. Changes that
//! happen in the meantime are sent at once. So the peer may get a subscription twice, or the
//! removal of a subscription that it never received. Both are harmless.

use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};

use ringmesh_auth::account::Accounts;
use ringmesh_proto::route::{Interest, RouteOp, Step};
use ringmesh_ring::Token;
use ringmesh_routing::router::{InternalId, LocalInterest};

use super::Dialect;

/// The number of table entries that an interest sync visits per turn.
pub const SYNC_BATCH_SIZE: usize = 4096;

/// The aggregated interest that a shard advertises.
pub struct InterestTables {
    /// The interest of the clients of all shards, which is advertised over routes. It is complete
    /// for the accounts that this shard's routes carry.
    pub local: LocalInterest,
    /// The interest of the clients behind this shard's routes, which is advertised to other shards.
    pub routed: LocalInterest,
    /// All local and remote interest. What leaf nodes and gateways are sent is derived from this
    /// table, which is maintained only once either has been configured.
    pub total: LocalInterest,
    /// An earlier configuration had leaf nodes or gateways, so `total` is maintained even if a
    /// reload has removed them.
    pub retains_total: bool,
    /// The ids of internal subscriptions whose interest is not propagated.
    pub unannounced: BTreeSet<InternalId>,
    /// The part of `total` that comes from leaf nodes.
    pub leafs: LocalInterest,
}

impl InterestTables {
    /// Empty tables. `seed` keys their hashes.
    pub fn new(seed: u64) -> Self {
        Self {
            local: LocalInterest::new(seed),
            routed: LocalInterest::new(seed),
            retains_total: false,
            unannounced: BTreeSet::new(),
            total: LocalInterest::new(seed),
            leafs: LocalInterest::new(seed),
        }
    }
}

/// The progress of sending an interest table to one peer.
#[derive(Debug)]
pub struct SyncCursor {
    /// The connection, which may have closed since the last batch.
    pub conn: Token,
    next: usize,
}

/// The table entries to send in one step.
pub struct SyncBatch {
    /// The slots of the table, some of which may be vacant.
    pub entries: Range<usize>,
    pub(crate) is_last: bool,
}

impl SyncCursor {
    /// A cursor at the start of a table.
    pub const fn new(conn: Token) -> Self {
        Self { conn, next: 0 }
    }

    /// Advances by up to `max` entries.
    pub fn advance(&mut self, table: &LocalInterest, max: usize) -> SyncBatch {
        // The table may have shrunk since the last batch.
        let end = table.slots();
        let start = self.next.min(end);
        self.next = end.min(start + max);
        SyncBatch { entries: start..self.next, is_last: self.next == end }
    }
}

/// The weight that a peer's update sets: 0 to unsubscribe, 1 for a plain subscription, and the
/// member count, clamped to `bounds`, for a queue group.
pub fn weight_of(interest: &Interest<'_>, bounds: RangeInclusive<u32>) -> u32 {
    match (interest.add, interest.queue) {
        (false, _) => 0,
        (true, None) => 1,
        (true, Some(_)) => interest.weight.clamp(*bounds.start(), *bounds.end()),
    }
}

/// The accounts that need an id for the interest updates at the start of `input`.
///
/// Reserving ids takes a round trip to the control plane and a copy of the account table. If a peer
/// sends interest in thousands of new accounts, reserving each separately would stall its route. So
/// we look ahead, and reserve them all at once.
pub fn accounts_to_reserve(
    dialect: Dialect,
    mut input: &[u8],
    accounts: &Accounts,
) -> BTreeSet<Box<str>> {
    let mut names = BTreeSet::new();
    while let Step::Op { op: RouteOp::Interest(interest), line_len } = dialect.parse(input) {
        if let Some(name) = interest.account.filter(|name| accounts.may_reserve(name)) {
            names.insert(String::from_utf8_lossy(name).into());
        }
        input = &input[line_len..];
    }
    names
}

/// Whose subscriptions have changed. A number is the id of an origin cluster.
#[derive(Clone, Copy)]
pub enum InterestSource {
    /// Local clients and internal subscribers.
    Clients,
    /// Directly connected leaf nodes or hubs of this origin cluster.
    Leafs(u32),
    /// The clients of route peers (`None`), or the peers' leaf nodes of this origin cluster.
    Routes(Option<u32>),
    /// Other clusters.
    Gateways,
    /// Mappings and service imports. They are advertised only to leaf nodes, because other clusters
    /// share the account configuration.
    Accounts,
}

/// The prefix of the subjects that detect leaf node loops.
pub const LOOP_PREFIX: &[u8] = b"$LDS.";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_accounts_of_consecutive_updates_are_reserved_together() {
        let input = b"RS+ B a\r\nRS+ $G a\r\nRS+ A a q 1\r\nRS+ B b\r\nRMSG C a 9\r\nRS+ D a\r\n";
        let names = accounts_to_reserve(Dialect::Gateway, input, &Accounts::default());
        assert_eq!(names, ["A".into(), "B".into()].into());
    }
}
