//! Leaf node options.

use std::sync::Arc;

use crate::auth::Authenticator;
use crate::base::ids::AccountId;
use crate::conn::ClientTls;
use crate::proto::leaf_handshake::{LeafInfo, Version};
use crate::transport::Compression;

/// How leaf nodes connect.
pub struct LeafnodeRules {
    /// Decides which of them may log in.
    pub auth: Arc<Authenticator>,
    /// The account of those that log in as no user in particular.
    pub account: Option<AccountId>,
    /// None of them hears of the others' interest.
    pub are_isolated: bool,
    /// TLS, where it is used.
    pub tls: Option<Arc<ClientTls>>,
    /// How this end compresses.
    pub compression: Compression,
    /// Older servers are refused.
    pub min_version: Option<Version>,
    /// The INFO for them, but for the connection's own fields.
    pub info: LeafInfo,
}
