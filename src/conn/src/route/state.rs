//! Per-shard route state.

use std::collections::{BTreeSet, VecDeque};

use base::ids::{AccountId, ConnSlot};
use ring::Token;
use routing::router::RetainedInterest;

use crate::peer::SyncCursor;

/// The route state of a shard.
#[derive(Default)]
pub struct Routes {
    /// Routes that have completed the handshake.
    pub(super) registered: Vec<ConnSlot>,
    /// Routes with more input than one turn may decode.
    pub(super) undecoded: VecDeque<Token>,
    /// Interest syncs in progress.
    pub(super) syncs: VecDeque<RouteSync>,
    /// The interest of routes that were lost on any shard.
    pub(super) retained: RetainedInterest,
    /// Routes that requested a full sync in this turn.
    pub(super) resync_requests: Vec<ConnSlot>,
}

impl Routes {
    /// The slots of the routes that are registered.
    pub fn registered(&self) -> &[ConnSlot] {
        &self.registered
    }

    /// Whether no work is left for the next turn.
    pub fn is_idle(&self) -> bool {
        self.undecoded.is_empty() && self.syncs.is_empty() && self.resync_requests.is_empty()
    }

    /// Whether an interest sync to this route is in progress.
    pub fn is_syncing(&self, slot: ConnSlot) -> bool {
        self.syncs.iter().any(|it| ConnSlot::of(it.cursor.conn) == slot)
    }

    /// Defers decoding a route's remaining input to the next turn.
    pub fn defer_decoding(&mut self, route: Token) {
        self.undecoded.push_back(route);
    }
}

/// An interest sync in progress.
pub(super) struct RouteSync {
    pub(super) cursor: SyncCursor,
    /// Restricts the sync to these accounts.
    pub(super) accounts: Option<BTreeSet<AccountId>>,
    /// The leaf node origin cluster whose interest is sent; `None` for client interest.
    pub(super) leafs: Option<u32>,
    /// Only fence groups are sent, and the rest in a second pass. A peer that knew a stream's plain
    /// interest first would route publishes that the stream ignores.
    pub(super) is_fence_pass: bool,
}
