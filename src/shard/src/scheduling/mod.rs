//! What runs when: turn budgets, backpressure and timers.
//!
//! [`Budget`](budget::Budget), [`Backpressure`](backpressure::Backpressure) and
//! [`Timers`](timers::Timers) own the state and make the decisions. Only [`driver`] knows the
//! engine: it resumes and closes connections.

pub(super) mod backpressure;
pub(super) mod budget;
mod bulk_limit;
mod driver;
pub(super) mod full_routes;
mod keep_alive;
mod pause_policy;
mod queues;
pub(super) mod timers;
