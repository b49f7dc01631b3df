//! What runs when: turn budgets, backpressure and timers.
//!
//! [`Budget`](budget::Budget), [`Backpressure`](backpressure::Backpressure),
//! [`MemoryLimit`](memory_limit::MemoryLimit) and [`Timers`](timers::Timers) own the state and make
//! the decisions. [`driver`] pauses, wakes and closes connections accordingly.

pub(super) mod backpressure;
pub(super) mod budget;
mod bulk_limit;
pub(super) mod churn;
mod driver;
mod feed;
mod keep_alive;
pub(super) mod memory_limit;
mod pacing;
mod queues;
pub(super) mod stalls;
pub(super) mod timers;

use ringmesh_base::ids::ShardId;
use ringmesh_ring::Token;

pub(crate) use bulk_limit::SHORT_WORK;

/// The polling interval for paused publishers and the memory limit, while nothing else happens.
pub(super) const TICK: std::time::Duration = std::time::Duration::from_millis(10);

/// A connection on any shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PublisherId {
    pub(crate) shard: ShardId,
    pub(crate) token: Token,
}
