//! Accepted connections, up to the start of their session.
//!
//! One shard accepts a listener's connections, and `assign_connection` passes each to the shard
//! that will serve it. There, `adopt_client` creates the link and the session, and normally sends
//! INFO. After the TLS handshake and the WebSocket upgrade, if the listener has those,
//! `begin_session` starts the timers for the login and for PINGs.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{ConnSlot, ShardId};
use ringmesh_conn::{ConnectionKind, Session, Timer};
use ringmesh_ring::{OwnedSocket, Token};
use ringmesh_routing::mailbox::{ListenerKind, ShardMessage};
use ringmesh_routing::outbound::{Link, ReceiveMode};

use crate::drivers::{Handshaker, Reader};
use crate::scheduling::churn::Step;

/// Whether the shard still accepts connections.
#[derive(Default)]
pub(crate) struct Accepting {
    /// No more clients are accepted.
    has_stopped: bool,
    /// The function to call when the listener is closed.
    on_closed: Option<Box<dyn FnOnce() + Send>>,
    /// The shard is shutting down.
    is_shutting_down: bool,
}

impl Accepting {
    /// No more clients are accepted from now on; `on_closed` is called when the listener is closed.
    pub(crate) fn stop(&mut self, on_closed: Box<dyn FnOnce() + Send>) {
        self.has_stopped = true;
        self.on_closed = Some(on_closed);
    }

    /// Like [`stop`](Self::stop), for a caller that does not wait for the listener.
    pub(crate) const fn stop_without_waiting(&mut self) {
        self.has_stopped = true;
    }

    /// Reports that the client listener has been closed.
    pub(crate) fn on_listener_closed(&mut self) {
        if let Some(notify) = self.on_closed.take() {
            notify();
        }
    }

    /// Starts the shutdown.
    pub(crate) const fn end(&mut self) {
        self.is_shutting_down = true;
    }

    pub(crate) const fn is_shutting_down(&self) -> bool {
        self.is_shutting_down
    }

    /// Whether the listener must be closed, and has not been.
    pub(crate) const fn is_closing(&self) -> bool {
        self.has_stopped && self.on_closed.is_some()
    }

    /// Whether no more connections are accepted through listeners of a kind. After `stop`, as in
    /// lame duck mode, routes are still accepted until the shutdown.
    pub(crate) const fn has_stopped(&self, kind: ListenerKind) -> bool {
        self.is_shutting_down || (self.has_stopped && !matches!(kind, ListenerKind::Routes))
    }
}

impl Handshaker<'_> {
    /// Creates the link and the session of an accepted connection, and starts its handshake.
    pub(crate) fn adopt_client(
        &mut self,
        socket: OwnedSocket,
        peer: SocketAddr,
        kind: ConnectionKind,
    ) {
        if self.conns.accepting.has_stopped(ListenerKind::Clients) {
            // The connection was accepted while the listener was closing.
            return self.conns.close_socket(self.cx, socket);
        }
        let is_over_limit = self.count_accepted(kind);
        let token =
            self.conns.links.insert(Link::new(socket, self.cx.now, !peer.ip().is_loopback()));
        let slot = ConnSlot::of(token);
        let profile = kind.profile();
        // Relaxed: ids only need to be unique.
        let cid = self.cx.shared.next_cid.fetch_add(1, Ordering::Relaxed);
        let mut client = Session::new(cid, peer, self.cx.now);
        client.kind = kind;
        let auth = self.cx.options.auth_of(&client);
        client.nonce = (auth.wants_nonce() || profile.always_has_nonce)
            .then(|| ringmesh_auth::nonce(&mut self.cx.secrets));
        self.conns.sessions.insert(slot, client);
        self.conns.log_accepted(self.cx, slot);
        if self.cx.options.accepts_proxy_protocol && profile.allows_proxy_header {
            self.logins.proxied.await_header(slot);
        }
        // INFO is put off if the protocol has the peer speak first, or if TLS comes first
        // (`handshake_first`).
        if !self.cx.defers_info(kind) {
            self.send_info(slot);
        }
        if self.cx.options.tls_of(kind).is_some()
            && let Some(link) = self.conns.links.known_mut(slot)
        {
            // Receive in small pieces, which bounds the memory that a peer can take before it has
            // authenticated.
            link.receive_mode = ReceiveMode::HANDSHAKE;
        }
        // Start receiving.
        self.conns.arm(slot);
        if is_over_limit {
            return self.closer().close(slot, CloseReason::MaxConnectionsExceeded.into());
        }
        // Without TLS there is no handshake to wait for. The `false` says not to send INFO again.
        if !self.expect_handshake(token) {
            self.on_transport_ready(token, false);
        }
    }

    /// Starts the authentication and PING timers, and logs the client in if CONNECT is optional.
    pub(crate) fn begin_session(&mut self, token: Token) {
        let Some(client) = self.conns.sessions.known(ConnSlot::of(token)) else { return };
        let auth = self.cx.options.auth_of(client);
        let needs_connect = auth.required() || client.kind.profile().requires_connect;
        if needs_connect {
            self.conns.timers.schedule(self.cx.now + auth.timeout(), token, Timer::Login);
        }
        if client.kind.profile().is_pinged {
            self.conns.schedule_ping(self.cx, token, self.cx.options.pings_of(client).interval);
        }
        if !needs_connect && let Err(end) = self.login().admit_anonymous(ConnSlot::of(token)) {
            self.closer().close(ConnSlot::of(token), end);
        }
    }
}

impl Reader<'_> {
    /// Passes an accepted connection to `shard`, or closes it if its file descriptor is one of
    /// those that the server reserves for its own needs.
    ///
    /// A shard that has many new connections spreads them over several iterations of its event loop
    /// (`pace`).
    pub(crate) fn assign_connection(
        &mut self,
        shard: ShardId,
        socket: OwnedSocket,
        peer: SocketAddr,
        kind: ListenerKind,
    ) {
        if !self.handshaker().admit_descriptor(socket.id(), kind) {
            self.conns.close_socket(self.cx, socket);
        } else if shard == self.cx.mail.shard {
            self.pace(Step::Adopt { socket, peer, kind });
        } else {
            self.cx.mail.post(shard, ShardMessage::Adopt { socket, peer, kind });
        }
    }
}
