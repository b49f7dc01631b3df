//! Outbound queues, their buffer pool, and per-socket flow control.
//!
//! Each connection has a `Link`: its socket, and a `Queue` of the bytes that wait to be sent. The
//! router appends messages to the queue, and the shard submits them to the socket at the end of
//! each turn of its event loop. The queues take their memory from the shard's `Pool`. The other
//! modules detect recipients that fall behind, share a route fairly among accounts, and avoid
//! copies of large payloads. Start reading at `link`.

mod account_queues;
mod age;
mod backlog;
mod jobs;
mod kind;
mod lag;
mod link;
mod pool;
mod queue;
mod registered;
mod room;
mod shedding;
mod table;
mod unacked;
mod zero_copy;

pub use account_queues::AccountQueues;
pub use age::{LagWatch, OutputAge};
pub use backlog::{Destination, Frame, heaviest_subjects, next_subjects};
pub use jobs::Jobs;
pub use kind::{HubPing, LeafLink, LinkKind, RouteLink};
pub use lag::Lag;
pub use link::{
    Closing, Link, MESSAGE_OVERHEAD, OutboundLimits, PendingWatermarks, ReceiveMode, ReceiveState,
    Wire,
};
pub(crate) use pool::LARGE_BYTES;
pub use pool::{ADOPTED_BYTES_MIN, Pool};
pub(crate) use queue::BATCH_SEGMENTS_MAX;
pub use queue::{Queue, SHARE_BYTES_MIN};
pub use registered::{Eviction, RegisteredBlocks, RegisteredCounters};
pub use room::{Backlog, QueueMemory, Room};
pub use shedding::Shedding;
pub(crate) use shedding::{Cargo, Traffic};
pub use table::LinkTable;
pub use unacked::{ACK_GONE, HELD_BY_PULL, HELD_BY_PUSH, HOLDER_HEADER, Unacked, pull_id};
pub use zero_copy::ZeroCopySends;
