//! The leaf node connections of one shard (one event loop thread).
//!
//! Each connection has a handshake state machine, stored under the connection's slot: `Inbound` if
//! a leaf node has connected to this server, and `Outbound` if this server has dialled a hub.
//! `Leafs` passes each event to the right machine. The machines do no I/O: they push `Action`s to
//! `out`, and the shard carries those out.

use std::collections::BTreeMap;
use std::sync::Mutex;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{AccountId, ConnId, ConnSlot};
use ringmesh_base::jetstream::ExtensionStatus;
use ringmesh_base::subject::FilterBuf;
use ringmesh_proto::route::RouteOp;
use ringmesh_transport::websocket::upgrade::{ClientHandshake, Key};

use super::action::Action;
use super::inbound::Inbound;
use super::interest::Advertiser;
use super::loop_detection::reject_loop;
use super::outbound::{HubEvent, Outbound};
use super::registry::{Registry, lock};
use super::view::View;
use crate::{Disconnect, Session};

/// The leaf node state machines of a shard.
#[derive(Default)]
pub struct Leafs {
    /// An inbound connection gets its entry when it sends its first protocol line.
    inbound: BTreeMap<ConnSlot, Inbound>,
    /// The connections to hubs. A configured remote has at most one, plus a second while a new
    /// connection takes over from a broken one.
    outbound: BTreeMap<ConnSlot, Outbound>,
    /// Sends interest to the connections that have completed their handshake.
    pub advertiser: Advertiser,
    /// What decides whether a leaf node can join its hub's JetStream cluster: this server's role in
    /// that cluster, and the cluster's id. It is as of the last turn of the event loop.
    pub extension_status: ExtensionStatus,
}

impl Leafs {
    /// The handshake of an inbound connection.
    pub fn inbound(&mut self, slot: ConnSlot) -> &mut Inbound {
        self.inbound.entry(slot).or_default()
    }

    /// The handshake of an outbound connection.
    pub fn outbound(&self, slot: ConnSlot) -> Option<&Outbound> {
        self.outbound.get(&slot)
    }

    /// The handshake of an outbound connection.
    pub fn outbound_mut(&mut self, slot: ConnSlot) -> Option<&mut Outbound> {
        self.outbound.get_mut(&slot)
    }

    /// Adds an outbound connection.
    pub fn insert_outbound(&mut self, slot: ConnSlot, outbound: Outbound) {
        self.outbound.insert(slot, outbound);
    }

    /// Passes a parsed protocol line, such as CONNECT or INFO, to the handshake of its connection.
    /// `op` is `None` if the line is invalid.
    ///
    /// # Errors
    /// The connection must be closed.
    pub fn on_operation(
        &mut self,
        slot: ConnSlot,
        op: Option<&RouteOp<'_>>,
        session: &mut Session,
        view: &View<'_>,
        out: &mut Vec<Action>,
    ) -> Result<(), Disconnect> {
        match self.outbound.get_mut(&slot) {
            Some(outbound) => outbound.on_operation(op, session, view, out),
            None => self.inbound(slot).on_operation(op, session, view, out),
        }
    }

    /// Ends a connection whose interest has revealed a [loop](super::InterestVerdict::Loop).
    pub fn on_loop(
        &mut self,
        slot: ConnSlot,
        view: &View<'_>,
        out: &mut Vec<Action>,
    ) -> Disconnect {
        match self.outbound.get_mut(&slot) {
            Some(outbound) => outbound.on_loop(view, out),
            None => reject_loop(view, out),
        }
    }

    /// Forgets a closing connection. For an outbound connection, returns the index of its entry in
    /// the configured `remotes`, and an event for the thread that decides when to dial again.
    pub fn on_closing(
        &mut self,
        conn: ConnId,
        session: &Session,
        registry: &Mutex<Registry>,
        reason: CloseReason,
    ) -> Option<(usize, HubEvent)> {
        if let Some(leaf) = session.state.leaf().filter(|leaf| leaf.has_joined) {
            lock(registry).of(session.account).remove(conn, &leaf.connect);
        }
        let slot = ConnSlot::of(conn.token);
        self.inbound.remove(&slot);
        self.outbound.remove(&slot).map(|outbound| outbound.on_closed(reason))
    }

    /// Whether a hub is connected in a slot.
    pub fn is_outbound(&self, slot: ConnSlot) -> bool {
        self.outbound.contains_key(&slot)
    }

    /// Whether a connection has [paused its input](Action::PauseInput) to start compression.
    pub fn is_switching(&self, slot: ConnSlot) -> bool {
        self.inbound.get(&slot).is_some_and(Inbound::is_switching)
    }

    /// The connection of the remote with this [index](super::Hub::index).
    pub fn slot_of_hub(&self, index: usize) -> Option<ConnSlot> {
        let mut connections = self.outbound.iter();
        connections.find(|(_, outbound)| outbound.index() == index).map(|(slot, _)| *slot)
    }

    /// The subjects that are advertised without subscribers, such as imported services and the
    /// sources of mappings.
    pub fn imports(&self) -> &[(AccountId, FilterBuf)] {
        self.advertiser.implicit().unwrap_or_default()
    }

    /// The WebSocket upgrade request of an outbound connection, and its key.
    pub fn upgrade_request(&self, slot: ConnSlot) -> Option<(ClientHandshake, Key)> {
        self.outbound.get(&slot)?.upgrade_request()
    }

    /// The number of connections that have completed their handshake.
    pub const fn len(&self) -> usize {
        self.advertiser.len()
    }

    /// Whether no connection has completed its handshake.
    pub const fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether every connection has been sent the interest that existed when it joined.
    pub fn is_idle(&self) -> bool {
        self.advertiser.next_sync().is_none()
    }
}
