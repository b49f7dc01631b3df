//! The drivers of the protocols, with one module per connection kind.
//!
//! A protocol's decisions are state machines in the crates `conn` and `mqtt`. A driver parses
//! input, feeds its machines, and applies the actions that they return. Messages bypass the
//! machines: a driver passes them straight to the publish pipeline.

pub(crate) mod client;
pub(crate) mod gateway;
pub(crate) mod leaf;
#[cfg_attr(not(feature = "mqtt"), path = "mqtt/absent.rs")]
pub(crate) mod mqtt;
pub(crate) mod peer;
pub(crate) mod route;
