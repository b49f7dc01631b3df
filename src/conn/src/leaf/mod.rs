//! Leaf node connections: each joins one local account to an account on another server.
//!
//! An [`Inbound`] connection comes from a leaf node, which authenticates like a client. An
//! [`Outbound`] connection makes this server a leaf node of a hub. Both handshakes are sans-io
//! state machines. They take a parsed operation, the connection's session and a [`View`] of the
//! server, and push [`Action`]s. A method that returns an error asks the shard to close the
//! connection after it has applied those actions.
//!
//! After the handshake the two directions are symmetric. `interest` decides what `LS+` and `LS-`
//! do, and which interest each peer is sent. `extension` lets JetStream's subjects cross. Messages
//! pass through no state machine: the shard publishes them directly.
//!
//! Leaf node connections run on any shard. Each shard knows the interest of all leaf nodes, grouped
//! by origin cluster, and the [`Registry`] makes the decisions that concern several connections.

mod action;
mod compression;
mod extension;
mod inbound;
mod info;
mod interest;
mod loop_detection;
mod options;
mod outbound;
mod permissions;
mod registry;
mod report;
mod session;
mod state;
#[cfg(test)]
mod tests;
mod view;

pub use action::{Action, Extended, Severity};
pub use extension::{is_imported_by_peer, reconcile_extension};
pub use inbound::{Inbound, reject_duplicate};
pub use info::{change_permissions, send_first_info, send_updated_info};
pub use interest::{
    Advertiser, InterestChange, InterestVerdict, Recipient, implicit_interest, judge_interest,
    record_interest,
};
pub use loop_detection::loop_subject;
pub use options::{Hub, LeafnodeRules};
pub use outbound::{HubEvent, HubUrls, Outbound};
pub use permissions::{api_offer, is_local_only, is_offered_request};
pub use registry::{HubId, Registry};
pub use report::compression_mode;
pub use session::Leaf;
pub use state::Leafs;
pub use view::View;
