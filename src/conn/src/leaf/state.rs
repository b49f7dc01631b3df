//! Per-shard leaf node state.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use base::ids::{AccountId, ConnSlot};
use base::jetstream::ExtensionStatus;
use base::subject::FilterBuf;
use proto::route_info::SubjectRules;
use ring::Time;
use transport::websocket::upgrade::{ClientHandshake, Key};

use super::options::Hub;
use crate::peer::SyncCursor;

/// The leaf node state of a shard.
#[derive(Default)]
pub struct Leafs {
    /// Registered leaf node connections, inbound and outbound.
    pub(super) joined: Vec<ConnSlot>,
    /// The outbound connections, at most one per configured remote.
    pub(super) hubs: Vec<HubLink>,
    /// Mapping sources and imported service subjects, which are advertised without subscribers.
    pub(super) imports: Vec<(AccountId, FilterBuf)>,
    pub(super) syncs: VecDeque<SyncCursor>,
    /// The state of this server's JetStream, as of the last turn.
    pub(super) extension_status: ExtensionStatus,
}

impl Leafs {
    /// Whether a hub is connected in a slot.
    pub fn is_outbound(&self, slot: ConnSlot) -> bool {
        self.hubs.iter().any(|link| link.slot == slot)
    }

    /// The connection of the remote with this [index](Hub::index).
    pub fn slot_of_hub(&self, index: usize) -> Option<ConnSlot> {
        self.hubs.iter().find(|link| link.hub.index == index).map(|link| link.slot)
    }

    /// The subjects that are advertised without subscribers.
    pub fn imports(&self) -> &[(AccountId, FilterBuf)] {
        &self.imports
    }

    /// The WebSocket upgrade request of an outbound connection, and its key.
    pub fn upgrade_request(&self, slot: ConnSlot) -> Option<(ClientHandshake, Key)> {
        let link = self.hubs.iter().find(|link| link.slot == slot)?;
        Some((link.hub.websocket.clone()?, link.key))
    }

    pub(super) fn hub_mut(&mut self, slot: ConnSlot) -> Option<&mut HubLink> {
        self.hubs.iter_mut().find(|link| link.slot == slot)
    }

    /// Sets the delay before reconnecting. Does nothing for an inbound connection.
    pub(super) fn delay_reconnect(&mut self, slot: ConnSlot, reconnect_delay: Duration) {
        if let Some(link) = self.hub_mut(slot) {
            link.reconnect_delay = Some(reconnect_delay);
        }
    }

    /// The number of registered connections.
    pub const fn len(&self) -> usize {
        self.joined.len()
    }

    /// Whether no interest sync is in progress.
    pub fn is_idle(&self) -> bool {
        self.syncs.is_empty()
    }
}

pub(super) struct HubLink {
    pub(super) slot: ConnSlot,
    pub(super) hub: Arc<Hub>,
    /// The deadline of the current handshake step.
    pub(super) deadline: Time,
    pub(super) reconnect_delay: Option<Duration>,
    pub(super) urls: Vec<String>,
    /// The `Sec-WebSocket-Key` of the upgrade request.
    pub(super) key: Key,
    /// The import and export permissions from the hub's INFO.
    pub(super) rules: (SubjectRules, SubjectRules),
}
