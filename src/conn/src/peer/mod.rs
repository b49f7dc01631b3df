//! What the three server-to-server protocols (routes, leaf nodes and gateways) have in common.
//!
//! | module | content |
//! |---|---|
//! | `framing` | the dialects of the wire protocol, and message framing |
//! | `interest` | the interest tables, and the incremental sync to a new peer |
//! | `options` | the TLS options of outbound connections |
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
pub use options::OutboundTls;

/// The hash of a cluster name or server id in a gateway reply prefix.
pub fn name_hash(name: &str) -> String {
    node_hash(name)[..GATEWAY_HASH_LEN].to_owned()
}

/// What the control plane must know to find a replacement for a hub or gateway that is away.
///
/// A link between Ringmesh servers has a *session* that can resume on a new TCP connection. If a
/// fault lasts, the link is *away*: the server treats it as closed, but keeps its messages in case
/// the peer returns. Meanwhile the control plane, the thread that decides what to dial, tries the
/// other URLs of the hub or cluster.
#[derive(Debug)]
pub enum FailoverEvent {
    /// The link has gone away. Dials to the other URLs must name its `session`.
    Away {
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
}
