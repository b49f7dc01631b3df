//! Leaf node connections: each joins one local account to an account on another server.
//!
//! An inbound connection comes from a leaf node, which `auth` authenticates like a client. An
//! `outbound` connection makes this server a leaf node of a hub. After the handshake the two are
//! symmetric: `LS+` and `LS-` go to `interest`, and `LMSG` to `publish`.
//!
//! They run on any shard. Each shard has all interest, by origin cluster, and the `registry` makes
//! the decisions that concern several connections.

mod auth;
mod compression;
mod context;
mod extension;
mod info;
mod interest;
mod loop_detection;
mod options;
mod outbound;
mod permissions;
mod publish;
mod read;
mod registry;
mod report;
mod session;
mod state;

pub use options::{Hub, LeafnodeRules};
pub use outbound::HubEvent;
pub use session::Leaf;

pub use auth::{bind_account, close_duplicate, on_authenticated};
pub use compression::start_compression;
pub use context::LeafContext;
pub use extension::{is_imported_by_peer, set_extension_status};
pub use info::{resend_info, send_info};
pub use interest::{continue_sync, refresh_imports, send_interest, unregister};
pub use outbound::{on_closing, on_connected, on_handshake_timeout};
pub use permissions::is_local_only;
pub use publish::on_message;
pub use read::read_operation;
pub use registry::Registry;
pub use report::compression_mode;
pub use state::Leafs;
