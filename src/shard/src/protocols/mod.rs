//! The drivers of the protocols, with one module per connection kind.
//!
//! A protocol's decisions are state machines in the crates `conn` and `mqtt`. A driver parses
//! input, feeds its machines, and applies the actions that they return. Messages bypass the
//! machines: a driver passes them straight to the publish pipeline.
//!
//! # Re-entrancy
//!
//! Publishing, closing and resuming can run other drivers, change interest and close any
//! connection, including the caller's. Sessions therefore stay in their table while their drivers
//! run. Those calls borrow the engine mutably, which forces a driver to look its session up again
//! afterwards.

pub(crate) mod client;
pub(crate) mod gateway;
pub(crate) mod leaf;
#[cfg_attr(not(feature = "mqtt"), path = "mqtt/absent.rs")]
pub(crate) mod mqtt;
pub(crate) mod peer;
pub(crate) mod route;
