//! What runs when: turn budgets, backpressure and timers.

pub(super) mod backpressure;
pub(super) mod budget;
pub(super) mod bulk_limit;
pub(super) mod full_routes;
pub(super) mod timers;
