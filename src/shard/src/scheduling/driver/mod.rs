//! Carries out the decisions of the budget, backpressure and timers.

mod backpressure;
mod budget;
mod churn;
mod memory_limit;
mod rate_limit;
mod timers;
