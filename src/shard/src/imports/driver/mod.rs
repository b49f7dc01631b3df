//! Carries out the decisions of [`Imports`](super::Imports).
//!
//! These functions publish, which can re-enter them: a request may be answered before
//! [`deliver`](crate::drivers::Pipeline::deliver) returns.

mod latency;
mod requests;
mod responses;
mod streams;
