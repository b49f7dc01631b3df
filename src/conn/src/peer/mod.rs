//! What the three server-to-server protocols (routes, leaf nodes and gateways) have in common.
//!
//! | module | content |
//! |---|---|
//! | `framing` | the dialects of the wire protocol, and message framing |
//! | `interest` | the interest tables, and the incremental sync to a new peer |
//! | `options` | the options of outbound connections: TLS, and who may answer |
//!
//! The protocols never call each other. The shard propagates the interest that one of them
//! receives to the other protocols and shards.

mod framing;
mod interest;
mod options;

use ringmesh_base::subject::GATEWAY_HASH_LEN;
use ringmesh_proto::route::node_hash;

pub use framing::{Dialect, Frame};
pub use interest::{
    InterestSource, InterestTables, LOOP_PREFIX, SYNC_BATCH_SIZE, SyncBatch, SyncCursor,
    accounts_to_reserve, weight_of,
};
pub use options::{ExpectedServer, KnownServers, OutboundTls};

/// The hash of a cluster name or server id in a gateway reply prefix.
pub fn name_hash(name: &str) -> String {
    node_hash(name)[..GATEWAY_HASH_LEN].to_owned()
}

/// What the task that has dialled a hub or gateway must know about a fault of the link's session.
#[derive(Debug)]
pub enum FailoverEvent {
    /// The peer has been silent for `failover_after`. Dials to the other URLs must name its
    /// `session`.
    Silent {
        /// The link.
        session: ringmesh_ring::Token,
    },
    /// Another server has answered a dial. The link closes soon, unless its own peer returns.
    Answered {
        /// The host and port of the URL that was dialled.
        url: String,
    },
    /// The link works again.
    Back,
    /// The session has not resumed. The next event reports that the link has closed.
    Abandoned {
        /// The time since the fault began.
        outage: std::time::Duration,
    },
}
