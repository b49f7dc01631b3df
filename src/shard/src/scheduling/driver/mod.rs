//! Carries out the decisions of the budget, backpressure and timers.
//!
//! These functions need the whole engine because resuming a connection runs its buffered
//! operations, and closing one runs its protocol's handlers.

mod backpressure;
mod budget;
mod churn;
mod memory_limit;
mod rate_limit;
mod timers;
