//! Connections that come in, until their sessions begin.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use ring::{OwnedSocket, Token};

use crate::auth;
use crate::base::close::CloseReason;
use crate::base::ids::{ConnSlot, ShardId};
use crate::conn::{self, ConnectionKind, Session, Timer};
use crate::routing::mailbox::{ListenerKind, ShardMessage};
use crate::routing::outbound::{Link, ReceiveMode};
use crate::shard::Engine;

/// Connections to servers of other clusters at once. They do not count as clients.
const GATEWAYS_MAX: usize = 1024;

/// Whether the shard takes more connections.
#[derive(Default)]
pub(crate) struct Accepting {
    /// No more clients are accepted.
    has_stopped: bool,
    /// The function to call when the listener is closed.
    on_closed: Option<Box<dyn FnOnce() + Send>>,
    /// All connections end, and then the shard does.
    is_ending: bool,
}

impl Accepting {
    /// No more clients are accepted from now on; `on_closed` is called when the listener is closed.
    pub(crate) fn stop(&mut self, on_closed: Box<dyn FnOnce() + Send>) {
        self.has_stopped = true;
        self.on_closed = Some(on_closed);
    }

    /// The shard ends.
    pub(crate) const fn end(&mut self) {
        self.is_ending = true;
    }

    pub(crate) const fn is_ending(&self) -> bool {
        self.is_ending
    }

    /// Whether the listener must be closed, and has not been.
    pub(crate) const fn is_closing(&self) -> bool {
        self.has_stopped && self.on_closed.is_some()
    }

    /// Whether no more connections are accepted through listeners of a kind.
    pub(crate) const fn has_stopped(&self, kind: ListenerKind) -> bool {
        self.is_ending || (self.has_stopped && !matches!(kind, ListenerKind::Routes))
    }
}

impl Engine {
    /// A connection came in for one of the shards.
    pub fn take_in(
        &mut self,
        shard: ShardId,
        socket: OwnedSocket,
        peer: SocketAddr,
        kind: ListenerKind,
    ) {
        if shard == self.mail.shard {
            self.adopt(socket, peer, kind);
        } else {
            self.mail.post(shard, ShardMessage::Adopt { socket, peer, kind });
        }
    }

    /// Whether the server accepts no more connections through listeners of a kind.
    #[must_use]
    pub const fn has_stopped_accepting(&self, kind: ListenerKind) -> bool {
        self.accepting.has_stopped(kind)
    }

    /// The listener is closed.
    pub fn listener_is_closed(&mut self) {
        if let Some(tell) = self.accepting.on_closed.take() {
            tell();
        }
    }

    /// Serves a connection from now on.
    pub fn adopt(&mut self, socket: OwnedSocket, peer: SocketAddr, kind: ListenerKind) {
        match kind {
            ListenerKind::Clients => self.adopt_client(socket, peer, ConnectionKind::Client),
            ListenerKind::WebSockets => self.adopt_client(socket, peer, ConnectionKind::WebSocket),
            ListenerKind::Leafnodes => self.adopt_client(socket, peer, ConnectionKind::InboundLeaf),
            ListenerKind::Gateways => {
                self.adopt_client(socket, peer, ConnectionKind::InboundGateway)
            }
            ListenerKind::Mqtt => self.adopt_client(socket, peer, ConnectionKind::Mqtt),
            ListenerKind::Routes => conn::route::on_connected(self, socket, peer, None),
        }
    }

    fn adopt_client(&mut self, socket: OwnedSocket, peer: SocketAddr, kind: ConnectionKind) {
        if self.accepting.has_stopped(ListenerKind::Clients) {
            // It came in while the listener was being closed.
            return self.close_socket(socket);
        }
        let token = self.links.insert(Link::new(socket, self.now, !peer.ip().is_loopback()));
        let slot = ConnSlot::of(token);
        let is_leaf = kind == ConnectionKind::InboundLeaf;
        // Relaxed: numbers need only be distinct.
        let cid = self.shared.next_cid.fetch_add(1, Ordering::Relaxed);
        let (open, most) = if kind == ConnectionKind::InboundGateway {
            (conn::gateway::slots(self).len(), GATEWAYS_MAX)
        } else {
            let open = self.shared.clients.fetch_add(1, Ordering::Relaxed);
            (open, self.options.limits.max_connections)
        };
        let mut client = Session::new(cid, peer, self.now);
        client.kind = kind;
        let auth = self.options.auth_of(&client);
        client.nonce = (auth.wants_nonce() || is_leaf).then(|| auth::nonce(self.seed, cid));
        self.sessions.insert(slot, client);
        self.counters.total_connections += u64::from(kind != ConnectionKind::InboundGateway);
        if is_leaf {
            tracing::info!("{peer} - lid:{cid} - Leafnode connection created");
        } else if kind == ConnectionKind::InboundGateway {
            tracing::info!("{peer} - gid:{cid} - Processing inbound gateway connection");
        } else if let Some(client) = self.sessions.get(slot) {
            tracing::debug!("{} - Client connection created", self.label(client));
        }
        if self.options.takes_proxies && kind == ConnectionKind::Client {
            self.proxied.await_header(slot);
        }
        if !self.defers_info(kind) {
            self.send_info(slot);
        }
        if let Some(link) = self.links.at_mut(slot).filter(|_| self.options.tls_of(kind).is_some())
        {
            link.receive_mode = ReceiveMode::HANDSHAKE;
        }
        self.arm(slot);
        if open >= most {
            return self.close(slot, CloseReason::MaxConnectionsExceeded.into());
        }
        match self.expect_handshake(token) {
            true => {}
            false if kind == ConnectionKind::WebSocket => self.await_upgrade(token),
            false => self.begin_session(token),
        }
    }

    /// A client may speak from now on, and must log in where that is asked.
    pub(crate) fn begin_session(&mut self, token: Token) {
        let Some(client) = self.sessions.get(ConnSlot::of(token)) else { return };
        let auth = self.options.auth_of(client);
        let needs_connect = auth.required()
            || !matches!(client.kind, ConnectionKind::Client | ConnectionKind::WebSocket);
        if needs_connect {
            self.timers.schedule(self.now + auth.timeout(), token, Timer::Login);
        }
        if !client.kind.is_mqtt() {
            self.schedule_ping(token, self.options.ping_interval_of(client));
        }
        if !needs_connect && let Err(end) = self.admit_anonymous(ConnSlot::of(token)) {
            self.close(ConnSlot::of(token), end);
        }
    }
}
