//! Outbound queues, their buffer pool, and per-socket flow control.

mod account_queues;
mod bandwidth;
mod link;
mod mqtt;
mod pool;
mod queue;

pub use account_queues::AccountQueues;
pub use bandwidth::{Narrow, Outflow};
pub use link::{
    Closing, Inflow, LeafLink, Link, LinkTable, OutboundLimits, PendingMarks, ReceiveState,
    SendState, Wire,
};
pub use mqtt::MqttLink;
pub use pool::Pool;
pub use queue::{Queue, SHARE_BYTES_MIN};
