//! Gateways: connections between clusters.

mod options;
mod session;

pub use options::GatewayRules;
pub use session::Gateway;

pub(crate) use options::ping_interval;
