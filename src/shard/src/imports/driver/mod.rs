//! Carries out the decisions of [`Imports`](super::Imports).
//!
//! These functions need the whole engine because they publish, which can re-enter them: a request
//! may be answered before [`Engine::deliver`](crate::Engine::deliver) returns.

mod latency;
mod requests;
mod responses;
mod streams;
