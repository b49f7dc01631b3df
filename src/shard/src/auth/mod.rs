//! Authentication and permissions, shared by clients, MQTT, leaf nodes and gateways.

pub(super) mod callout;
pub(super) mod domains;
pub(super) mod expiry;
pub(super) mod login;
pub(super) mod lookup;
pub(super) mod permissions;
pub(super) mod reload;
pub(super) mod rule;
