//! What the three server-to-server protocols (routes, leaf nodes and gateways) have in common.
//!
//! | module | content |
//! |---|---|
//! | `framing` | the dialects of the wire protocol, and message framing |
//! | `interest` | the interest tables, and the incremental sync to a new peer |
//! | `origin` | the origin clusters of leaf node interest |
//! | `transport` | outbound sessions, TLS, compression and rejection |
//!
//! The protocols never call each other. They report interest changes through their contexts, and
//! the shard propagates them to the other protocols and shards.

mod context;
mod framing;
mod interest;
mod origin;
mod transport;

pub use transport::OutboundTls;

pub(crate) use context::PeerContext;
pub(crate) use framing::{Dialect, Frame, read_assembled, read_message};
pub(crate) use interest::{
    InterestSource, InterestTables, LOOP_PREFIX, SYNC_BATCH_SIZE, SyncCursor, touch_shards,
    weight_of,
};
pub(crate) use origin::UNNAMED;
pub(crate) use transport::{compress, lift_decompression_limit, new_outbound, reject, start_tls};
