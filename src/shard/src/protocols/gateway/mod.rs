//! The driver of gateways: connections between clusters.
//!
//! The state machines of [`ringmesh_conn::gateway`] decide the handshake and which interest is
//! exchanged. This module parses input, passes messages to the publish pipeline, routes replies,
//! and carries out the decisions of the machines.

mod close;
mod handshake;
mod interest;
mod publish;
mod read;
mod reply;
mod report;
mod state;

use ringmesh_base::ids::{ConnSlot, known};
use ringmesh_conn::SessionTable;
use ringmesh_conn::gateway::Gateway;

pub(crate) use close::{make_room, on_closing, slots, unregister};
pub(crate) use interest::send_interest;
pub(crate) use reply::{forward_reply, route_reply};
pub(crate) use report::reports;
pub(crate) use state::Gateways;

/// The state of the gateway in a slot, or `None` if the slot has no gateway. An accepted connection
/// gets its state on first use.
fn gateway_mut(sessions: &mut SessionTable, slot: ConnSlot) -> Option<&mut Gateway> {
    let session = sessions.get_mut(slot).filter(|session| session.kind.is_gateway())?;
    Some(session.state.init_gateway())
}

/// Like [`gateway_mut`], for a caller that knows the result to be `Some`.
#[track_caller]
fn known_gateway_mut(sessions: &mut SessionTable, slot: ConnSlot) -> Option<&mut Gateway> {
    known(gateway_mut(sessions, slot), slot)
}
