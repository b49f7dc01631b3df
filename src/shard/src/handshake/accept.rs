//! Accepted connections, up to the start of their session.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{ConnSlot, ShardId};
use ringmesh_conn::{ConnectionKind, Session, Timer};
use ringmesh_ring::{OwnedSocket, Token};
use ringmesh_routing::mailbox::{ListenerKind, ShardMessage};
use ringmesh_routing::outbound::{Link, ReceiveMode};

use crate::Engine;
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

    /// Whether no more connections are accepted through listeners of a kind.
    pub(crate) const fn has_stopped(&self, kind: ListenerKind) -> bool {
        self.is_shutting_down || (self.has_stopped && !matches!(kind, ListenerKind::Routes))
    }
}

impl Engine {
    /// Assigns an accepted connection to a shard.
    pub(crate) fn assign_connection(
        &mut self,
        shard: ShardId,
        socket: OwnedSocket,
        peer: SocketAddr,
        kind: ListenerKind,
    ) {
        if !self.admit_descriptor(socket.id(), kind) {
            self.close_socket(socket);
        } else if shard == self.mail.shard {
            self.pace(Step::Adopt { socket, peer, kind });
        } else {
            self.mail.post(shard, ShardMessage::Adopt { socket, peer, kind });
        }
    }

    /// Whether the server accepts no more connections through listeners of a kind.
    #[must_use]
    pub(crate) const fn has_stopped_accepting(&self, kind: ListenerKind) -> bool {
        self.accepting.has_stopped(kind)
    }

    /// Reports that the client listener has been closed.
    pub fn listener_is_closed(&mut self) {
        if let Some(notify) = self.accepting.on_closed.take() {
            notify();
        }
    }

    pub(crate) fn adopt_client(
        &mut self,
        socket: OwnedSocket,
        peer: SocketAddr,
        kind: ConnectionKind,
    ) {
        if self.accepting.has_stopped(ListenerKind::Clients) {
            // The connection was accepted while the listener was closing.
            return self.close_socket(socket);
        }
        let is_over_limit = self.count_accepted(kind);
        let token = self.links.insert(Link::new(socket, self.now, !peer.ip().is_loopback()));
        let slot = ConnSlot::of(token);
        let profile = kind.profile();
        // Relaxed: ids only need to be unique.
        let cid = self.shared.next_cid.fetch_add(1, Ordering::Relaxed);
        let mut client = Session::new(cid, peer, self.now);
        client.kind = kind;
        let auth = self.options.auth_of(&client);
        client.nonce = (auth.wants_nonce() || profile.always_has_nonce)
            .then(|| ringmesh_auth::nonce(&mut self.secrets));
        self.sessions.insert(slot, client);
        self.log_accepted(slot);
        if self.options.accepts_proxy_protocol && profile.allows_proxy_header {
            self.proxied.await_header(slot);
        }
        if !self.defers_info(kind) {
            self.send_info(slot);
        }
        if self.options.tls_of(kind).is_some()
            && let Some(link) = self.links.at_mut(slot)
        {
            link.receive_mode = ReceiveMode::HANDSHAKE;
        }
        self.arm(slot);
        if is_over_limit {
            return self.close(slot, CloseReason::MaxConnectionsExceeded.into());
        }
        if !self.expect_handshake(token) {
            self.on_transport_ready(token, false);
        }
    }

    /// Starts the authentication and PING timers, and logs the client in if CONNECT is optional.
    pub(crate) fn begin_session(&mut self, token: Token) {
        let Some(client) = self.sessions.get(ConnSlot::of(token)) else { return };
        let auth = self.options.auth_of(client);
        let needs_connect = auth.required() || client.kind.profile().requires_connect;
        if needs_connect {
            self.timers.schedule(self.now + auth.timeout(), token, Timer::Login);
        }
        if client.kind.profile().is_pinged {
            self.schedule_ping(token, self.options.ping_interval_of(client));
        }
        if !needs_connect && let Err(end) = self.admit_anonymous(ConnSlot::of(token)) {
            self.close(ConnSlot::of(token), end);
        }
    }
}
