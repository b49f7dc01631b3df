//! What runs when: turn budgets, backpressure and timers.
//!
//! [`Budget`](budget::Budget), [`Backpressure`](backpressure::Backpressure),
//! [`MemoryLimit`](memory_limit::MemoryLimit) and [`Timers`](timers::Timers) own the state and make
//! the decisions. Only [`driver`] knows the engine: it resumes and closes connections.

pub(super) mod backpressure;
pub(super) mod budget;
mod bulk_limit;
pub(super) mod churn;
mod driver;
mod feed;
pub(super) mod full_routes;
mod keep_alive;
pub(super) mod memory_limit;
mod pacing;
mod queues;
pub(super) mod timers;

/// The polling interval for paused publishers and the memory limit, while nothing else happens.
pub(super) const TICK: std::time::Duration = std::time::Duration::from_millis(10);
