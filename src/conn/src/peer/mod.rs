//! What the three server-to-server protocols (routes, leaf nodes and gateways) have in common.
//!
//! | module | content |
//! |---|---|
//! | `framing` | the dialects of the wire protocol, and message framing |
//! | `interest` | the interest tables, and the incremental sync to a new peer |
//! | `transport` | outbound sessions, TLS, compression and rejection |
//!
//! The protocols never call each other. They report interest changes through their contexts, and
//! the shard propagates them to the other protocols and shards.

mod context;
mod framing;
mod interest;
mod transport;

use base::subject::GATEWAY_HASH_LEN;
use proto::route::node_hash;

pub use transport::OutboundTls;

pub use context::PeerContext;
pub use framing::{Dialect, Frame, read_assembled, read_message};
pub use interest::{
    InterestSource, InterestTables, LOOP_PREFIX, SYNC_BATCH_SIZE, SyncCursor, touch_shards,
    weight_of,
};
pub use transport::{
    check_certificate_names, compress, lift_decompression_limit, new_outbound, reject, start_tls,
};

/// The hash of a cluster name or server id in a gateway reply prefix.
pub fn name_hash(name: &str) -> String {
    node_hash(name)[..GATEWAY_HASH_LEN].to_owned()
}
