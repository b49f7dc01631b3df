//! Per-shard gateway state.

use std::collections::VecDeque;
use std::sync::Arc;

use base::ids::ConnSlot;
use routing::router::{InterestKey, LocalInterest, Part, Sum};

use super::options::RemoteCluster;
use crate::peer::SyncCursor;

/// The gateway state of a shard.
pub struct Gateways {
    /// Outbound gateways that await the peer's first INFO.
    pub(super) handshaking: Vec<(ConnSlot, Arc<RemoteCluster>)>,
    /// Registered inbound gateways, which receive this cluster's interest.
    pub(super) inbound: Vec<ConnSlot>,
    /// Interest that is not sent to gateways: their own, and that meant only for leaf nodes.
    pub(super) hidden: LocalInterest,
    pub(super) syncs: VecDeque<SyncCursor>,
}

impl Gateways {
    pub fn new(seed: u64) -> Self {
        Self {
            handshaking: Vec::new(),
            inbound: Vec::new(),
            hidden: LocalInterest::new(seed),
            syncs: VecDeque::new(),
        }
    }

    /// Removes a gateway from the pending handshakes and returns its remote.
    pub(super) fn take_handshaking(&mut self, slot: ConnSlot) -> Option<Arc<RemoteCluster>> {
        let index = self.handshaking.iter().position(|(handshaking, _)| *handshaking == slot)?;
        Some(self.handshaking.swap_remove(index).1)
    }

    /// Whether no interest sync is in progress.
    pub fn is_idle(&self) -> bool {
        self.syncs.is_empty()
    }

    /// Records an interest change that is visible only to leaf nodes.
    pub fn hide(&mut self, key: InterestKey<'_>, change: i32) {
        self.hidden.change(Part::Own, key, change);
    }

    /// The subscriber count to advertise to gateways.
    pub(super) fn advertised(&self, key: InterestKey<'_>, interest: Sum) -> u32 {
        interest.all().saturating_sub(self.hidden.sum(key).all())
    }
}
