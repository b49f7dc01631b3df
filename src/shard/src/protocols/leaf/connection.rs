//! The events in the life of a leaf node connection, other than its input.
//!
//! Each function here passes one event, such as a new socket, a timeout or a finished login, to the
//! connection's state machine.
//!
//! Between Ringmesh servers, a connection can have a resumable session. After a fault, the leaf
//! node dials again, and asks in its CONNECT to resume the session.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ringmesh_auth::Identity;
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{ConnId, ConnSlot};
use ringmesh_base::jetstream::ExtensionStatus;
use ringmesh_conn::ConnectionKind;
use ringmesh_conn::leaf::{self, Hub, Outbound};
use ringmesh_proto::resume::Request;
use ringmesh_proto::route::RouteOp;
use ringmesh_ring::{OwnedSocket, Token};
use ringmesh_routing::mailbox::ListenerKind;
use ringmesh_transport::tls::Tls;

use crate::ShardEvent;
use crate::drivers::{Closer, LeafDriver};
use crate::handshake::dial::Target;
use crate::resume::Destination;
use ringmesh_conn::Disconnect;

impl LeafDriver<'_> {
    /// Creates the session of an outbound connection, and starts its handshake. If the connection
    /// was dialled to resume an interrupted session, `resumes` is that session's token. Returns the
    /// new connection's token, unless the server is stopping.
    pub(crate) fn on_connected(
        &mut self,
        socket: OwnedSocket,
        peer: SocketAddr,
        hub: Arc<Hub>,
        resumes: Option<Token>,
    ) -> Option<Token> {
        if self.conns.accepting.has_stopped(ListenerKind::Leafnodes) {
            self.conns.close_socket(self.cx, socket);
            return None;
        }
        let (token, mut session) = self.conns.new_outbound(self.cx, socket, peer);
        let slot = ConnSlot::of(token);
        // Count this connection like an accepted leaf node, because closing it decrements the
        // counter in either case.
        self.cx.shared.leaf_nodes.fetch_add(1, Ordering::Relaxed);
        self.telemetry.counters.total_connections += 1;
        session.kind = ConnectionKind::OutboundLeaf;
        session.account = hub.account;
        self.conns.sessions.insert(slot, session);
        self.conns.arm(slot);
        // The random key of a WebSocket handshake, in case the hub needs one.
        let key = self.cx.secrets.bytes();
        let target = Target::Hub(Arc::clone(&hub));
        let destination = Destination { address: peer, tls_name: None, target };
        // True if the CONNECT should ask the hub for a new session that can be resumed later.
        let is_resumable = self.conns.on_dialled(self.cx, token, destination, resumes);
        if resumes.is_none() {
            let account = self.cx.options.accounts.name(hub.account);
            let text = format!("Leafnode connection created for account: {account} ");
            self.conns.log(self.cx).notice(slot, &text);
        }
        self.run_or_close(slot, |leafs, session, view, out| {
            let mut outbound = Outbound::start(hub, key, session, view, out);
            if is_resumable {
                outbound.request_session(Request::New);
            }
            leafs.insert_outbound(slot, outbound);
            Ok(())
        });
        Some(token)
    }

    /// Responds to the hub's first INFO on a connection that is to resume a session.
    pub(crate) fn greet_again(
        &mut self,
        slot: ConnSlot,
        request: Request,
        info: &RouteOp<'_>,
    ) -> Result<(), Disconnect> {
        self.run(slot, |leafs, session, view, out| {
            if let Some(outbound) = leafs.outbound_mut(slot) {
                outbound.request_session(request);
            }
            leafs.on_operation(slot, Some(info), session, view, out)
        })
    }

    /// Closes an outbound connection if its current handshake step has timed out.
    pub(crate) fn on_handshake_timeout(&mut self, slot: ConnSlot) {
        // If the TLS handshake waits only for our own revocation check of the hub's certificate,
        // the hub is not at fault. The timeout starts again after that check.
        if self.conns.tls_session(slot).is_some_and(Tls::awaits_clearance) {
            return;
        }
        let now = self.cx.now;
        let outcome = self.run(slot, |leafs, _, _, out| {
            leafs.outbound(slot).map_or(Ok(()), |outbound| outbound.on_timeout(now, out))
        });
        if let Err(end) = outcome {
            self.closer().log_failed_dial(slot, "timeout");
            self.closer().close(slot, end);
        }
    }

    /// Restarts the handshake timeout of an outbound connection, after the hub's certificate has
    /// passed its revocation check.
    pub(crate) fn restart_handshake_timeout(&mut self, slot: ConnSlot) {
        let now = self.cx.now;
        self.run_or_close(slot, |leafs, _, _, out| {
            if let Some(outbound) = leafs.outbound_mut(slot) {
                outbound.restart_timeout(now, out);
            }
            Ok(())
        });
    }

    /// Sends the first INFO to an inbound leaf node.
    pub(crate) fn send_info(&mut self, slot: ConnSlot) {
        self.run_or_close(slot, |_, session, view, out| {
            leaf::send_first_info(session, view, out);
            Ok(())
        });
    }

    /// Sends the listener's changed INFO to all inbound leaf nodes.
    pub(crate) fn resend_info(&mut self) {
        for slot in self.peers.leafs.advertiser.slots() {
            self.run_or_close(slot, |_, session, view, out| {
                if session.kind == ConnectionKind::InboundLeaf {
                    leaf::send_updated_info(session, view, out);
                }
                Ok(())
            });
        }
    }

    /// Applies an identity with new permissions to an inbound leaf node.
    pub(crate) fn change_permissions(&mut self, slot: ConnSlot, identity: Identity) {
        let permissions = identity.permissions.clone();
        self.run_or_close(slot, |_, session, view, out| {
            leaf::change_permissions(permissions, session, view, out)
        });
        if self.conns.links.is_open(slot) {
            self.login().open_session(slot, identity);
        }
    }

    /// Enables the compression that an inbound leaf node has just negotiated. The caller has paused
    /// the input, and buffered the bytes that were not parsed yet.
    pub(crate) fn start_compression(&mut self, slot: ConnSlot) {
        self.run_or_close(slot, |leafs, session, view, out| {
            leafs.inbound(slot).on_input_paused(session, view, out);
            Ok(())
        });
    }

    /// Admits or rejects an inbound leaf node whose credentials were accepted.
    pub(crate) fn on_authenticated(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        // If the leaf node asks to resume a session, this returns the error `SessionResumed`. That
        // is no failure: closing for this reason moves the socket to the resumed session.
        self.conns.hand_over(slot)?;
        self.run(slot, |leafs, session, view, out| {
            leafs.inbound(slot).on_authenticated(session, view, out)
        })?;
        self.notifier().note_leaf_connected(slot);
        Ok(())
    }

    /// Applies the current state of this server's JetStream to the connections of this shard.
    ///
    /// If a leaf node extends its hub, `status` decides when JetStream's subjects may cross. This
    /// is called after each run of JetStream, and visits connections only if the state has changed.
    pub(crate) fn set_extension_status(&mut self, status: ExtensionStatus) {
        if std::mem::replace(&mut self.peers.leafs.extension_status, status) == status {
            return;
        }
        for slot in self.peers.leafs.advertiser.slots() {
            self.run_or_close(slot, |_, session, view, out| {
                leaf::reconcile_extension(session, view, out)
            });
        }
    }

    /// Closes the previous connection of a leaf node that has reconnected.
    pub(crate) fn close_duplicate(&mut self, slot: ConnSlot) {
        self.run_or_close(slot, |_, _, _, out| Err(leaf::reject_duplicate(out)));
    }
}

/// Forgets a closing leaf node connection. If it is outbound, notifies the control plane. Does
/// nothing for other kinds of connections.
pub(crate) fn on_closing(closer: &mut Closer<'_>, slot: ConnSlot, reason: CloseReason) {
    let session = closer.conns.sessions.get(slot);
    let Some(session) = session.filter(|session| session.kind.is_leaf()) else { return };
    let conn = ConnId { shard: closer.cx.mail.shard, token: closer.conns.links.token(slot) };
    let ended = closer.peers.leafs.on_closing(conn, session, &closer.cx.shared.leafs, reason);
    // The control plane knows nothing of a connection that was dialled only to resume a session.
    if let Some((index, event)) = ended.filter(|_| !closer.conns.resumptions.is_attempt(slot)) {
        closer.cx.emit(ShardEvent::Hub { index, event });
    }
}
