//! The driver of resumable sessions, for routes, leaf nodes and gateways alike.
//!
//! The state machine is [`Resumable`], which belongs to a link. This module feeds it, and finds it
//! a new connection after a fault:
//!
//! ```text
//!  the server that dials                           the server that accepts
//!  socket fails, or falls silent    `fault`
//!  dial the same address            `attempt`      accept, on any shard
//!  INFO: still the same server?
//!  CONNECT with the claim  ──────────────────────▶ authenticate as usual
//!                                   `handover`     move to the session's shard, check the claim
//!  +OK RESUMED  ◀──────────────────────────────────  replace the old connection
//!  replace the old connection
//!  frames  ◀═════════════════════ `stream` ═══════▶ frames
//! ```
//!
//! The names in backticks are the submodules that perform each step. If resuming takes too long,
//! the link closes.
//!
//! On both sides the new connection begins as an ordinary connection, with its own slot and its own
//! protocol state (a `Session`, which is unrelated to resumable sessions). So it passes the same
//! TLS and WebSocket handshakes and the same checks as any other. It is then closed with the reason
//! `SessionResumed`, and the old link takes over its socket and transport.

mod attempt;
mod fault;
mod handover;
mod state;
mod stream;

use std::fmt;

use ringmesh_base::ids::ConnSlot;
use ringmesh_routing::outbound::LinkTable;
use ringmesh_routing::resume::Resumable;

pub(crate) use state::{Destination, Resumptions};

use crate::owners::{Connections, Context};

/// The resumable session of the link in `slot`; `None` if the link has none, or is closing.
fn session_of(links: &mut LinkTable, slot: ConnSlot) -> Option<&mut Resumable> {
    let is_open = links.is_open(slot);
    links.at_mut(slot).filter(|_| is_open)?.resumable.as_deref_mut()
}

/// Logs a fault of a link, or another event of its session, with the link's prefix.
pub(crate) fn log(cx: &Context, conns: &Connections, slot: ConnSlot, text: fmt::Arguments<'_>) {
    if let Some(route) = conns.sessions.route(slot) {
        let name = route.registration.as_ref().map_or("", |peer| &peer.remote_name);
        tracing::warn!("{} - rid:{} - {text} - Remote: {name}", route.peer, route.rid);
    } else if let Some(session) = conns.sessions.get(slot) {
        tracing::warn!("{} - {text}", conns.log(cx).label(session));
    }
}
