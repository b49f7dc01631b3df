//! Per-shard route state.
//!
//! Two jobs of a route can be too long for one turn, and are queued here to be continued: decoding
//! compressed input, and the sync.

use std::collections::VecDeque;

use ringmesh_base::ids::ConnSlot;
use ringmesh_ring::Token;

use super::following::Following;

/// The route state of a shard.
#[derive(Default)]
pub(crate) struct Routes {
    /// Routes that have completed the handshake.
    pub(super) registered: Vec<ConnSlot>,
    /// The lanes whose interest the other shards post to this one.
    pub(crate) following: Following,
    /// Routes with more input than one turn may decode.
    pub(crate) undecoded: VecDeque<Token>,
    /// Routes with an interest sync in progress, in the order in which they are served.
    pub(super) syncing: VecDeque<Token>,
}

impl Routes {
    /// The slots of the routes that are registered.
    pub(crate) fn registered(&self) -> &[ConnSlot] {
        &self.registered
    }

    /// Whether no work is left for the next turn.
    pub(crate) fn is_idle(&self) -> bool {
        self.undecoded.is_empty() && self.syncing.is_empty() && self.following.is_idle()
    }

    /// Defers decoding a route's remaining input to the next turn.
    pub(crate) fn defer_decoding(&mut self, route: Token) {
        self.undecoded.push_back(route);
    }
}
