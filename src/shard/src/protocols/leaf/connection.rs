//! The events in the life of a leaf node connection, other than its input.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringmesh_auth::Identity;
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{ConnId, ConnSlot};
use ringmesh_base::jetstream::ExtensionStatus;
use ringmesh_conn::ConnectionKind;
use ringmesh_conn::leaf::{self, Hub, Outbound};
use ringmesh_ring::OwnedSocket;
use ringmesh_routing::mailbox::ListenerKind;

use super::actions::run_or_close;
use super::new_outbound;
use crate::{Engine, ShardEvent};

/// Creates the session of an outbound connection, and starts its handshake.
pub(crate) fn on_connected(
    engine: &mut Engine,
    socket: OwnedSocket,
    peer: SocketAddr,
    hub: Arc<Hub>,
) {
    if engine.accepting.has_stopped(ListenerKind::Leafnodes) {
        return engine.close_socket(socket);
    }
    let (token, mut session) = new_outbound(engine, socket, peer);
    let slot = ConnSlot::of(token);
    // Closing releases the count, as for the connections that a listener has counted.
    engine.shared.leaf_nodes.fetch_add(1, Ordering::Relaxed);
    engine.counters.total_connections += 1;
    session.kind = ConnectionKind::OutboundLeaf;
    session.account = hub.account;
    engine.sessions.insert(slot, session);
    engine.arm(slot);
    let key = engine.secrets.bytes();
    run_or_close(engine, slot, |leafs, session, view, out| {
        leafs.insert_outbound(slot, Outbound::start(hub, key, session, view, out));
        Ok(())
    });
}

/// Closes an outbound connection if its current handshake step has timed out.
pub(crate) fn on_handshake_timeout(engine: &mut Engine, slot: ConnSlot) {
    let now = engine.now;
    run_or_close(engine, slot, |leafs, _, _, out| {
        leafs.outbound(slot).map_or(Ok(()), |outbound| outbound.on_timeout(now, out))
    });
}

/// Sends the first INFO to an inbound leaf node.
pub(crate) fn send_info(engine: &mut Engine, slot: ConnSlot) {
    run_or_close(engine, slot, |_, session, view, out| {
        leaf::send_first_info(session, view, out);
        Ok(())
    });
}

/// Sends the listener's changed INFO to all inbound leaf nodes.
pub(crate) fn resend_info(engine: &mut Engine) {
    for slot in engine.leafs.advertiser.slots() {
        run_or_close(engine, slot, |_, session, view, out| {
            if session.kind == ConnectionKind::InboundLeaf {
                leaf::send_updated_info(session, view, out);
            }
            Ok(())
        });
    }
}

/// Enables the compression that an inbound leaf node has just negotiated.
pub(crate) fn start_compression(engine: &mut Engine, slot: ConnSlot) {
    run_or_close(engine, slot, |leafs, session, view, out| {
        leafs.inbound(slot).on_input_paused(session, view, out);
        Ok(())
    });
}

/// Binds an identity to the listener's account, if one is configured.
pub(crate) fn bind_account(engine: &Engine, identity: Identity) -> Identity {
    match &engine.options.leafnodes {
        Some(rules) => rules.bind(identity),
        None => identity,
    }
}

/// Admits or rejects an inbound leaf node whose credentials were accepted.
pub(crate) fn on_authenticated(engine: &mut Engine, slot: ConnSlot) {
    run_or_close(engine, slot, |leafs, session, view, out| {
        leafs.inbound(slot).on_authenticated(session, view, out)
    });
}

/// Applies the current state of this server's JetStream to the connections of this shard. It is
/// called every turn, and visits connections only if the state has changed.
pub(crate) fn set_extension_status(engine: &mut Engine, status: ExtensionStatus) {
    if std::mem::replace(&mut engine.leafs.extension_status, status) == status {
        return;
    }
    for slot in engine.leafs.advertiser.slots() {
        run_or_close(engine, slot, |_, session, view, out| {
            leaf::reconcile_extension(session, view, out)
        });
    }
}

/// Closes the previous connection of a leaf node that has reconnected.
pub(crate) fn close_duplicate(engine: &mut Engine, slot: ConnSlot) {
    run_or_close(engine, slot, |_, _, _, out| Err(leaf::reject_duplicate(out)));
}

/// Forgets a closing connection, and notifies the control plane if it is outbound. Does nothing for
/// other kinds of connections.
pub(crate) fn on_closing(engine: &mut Engine, slot: ConnSlot, reason: CloseReason) {
    let session = engine.sessions.get(slot);
    let Some(session) = session.filter(|session| session.kind.is_leaf()) else { return };
    let conn = ConnId { shard: engine.mail.shard, token: engine.links.token(slot) };
    let ended = engine.leafs.on_closing(conn, session, &engine.shared.leafs, reason);
    if let Some((index, event)) = ended {
        engine.emit(ShardEvent::Hub { index, event });
    }
}
