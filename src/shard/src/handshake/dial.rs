//! Outbound connection attempts (*dials*) for routes, gateways and leaf node remotes.
//!
//! Usually the control plane decides whom to dial and when to retry. The shard submits the connect
//! operation with a timeout, and either starts the protocol on the new socket or reports the
//! failure.
//!
//! A resumable session dials by itself, and gets the failure of a dial directly.
//!
//! A `Token` names the owner of an I/O operation or a timer, normally by its connection slot. A
//! dial has no slot yet, so its token has an index from `DIALS` upwards.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::Timer;
use ringmesh_conn::gateway::{GatewayEvent, RemoteCluster};
use ringmesh_conn::leaf::{Hub, HubEvent};
use ringmesh_conn::route::RouteEvent;
use ringmesh_ring::link::Unsent;
use ringmesh_ring::{Errno, Op, OwnedSocket, Socket, Token};

use crate::drivers::{Closer, Dialer, Handshaker, Reader};
use crate::owners::{Connections, Context};
use crate::protocols::route::RouteDial;
use crate::resume::Destination;
use crate::{NO_CONNECTION, ShardEvent};

/// A connection to a hub that the control plane has made: on a Unix socket, or through a proxy.
pub struct HubConnection {
    /// The connected socket, in blocking mode.
    pub socket: OwnedSocket,
    /// The address to report: the proxy's address if there is a proxy, and otherwise the hub's.
    pub peer: SocketAddr,
    /// What the hub has sent together with the proxy's response.
    pub received: Vec<u8>,
}

/// Pending connection attempts.
#[derive(Default)]
pub(crate) struct Dials(slab::Slab<Dial>);

impl Dials {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// One connection attempt.
struct Dial {
    /// The id that the control plane has assigned, or a random id if a session dials by itself.
    id: u64,
    address: SocketAddr,
    /// The TLS server name to verify.
    tls_name: Option<String>,
    /// The server that is dialled.
    target: Target,
    /// The attempt timed out and was already reported as failed.
    timed_out: bool,
    /// The resumable session that has dialled; `None` if the control plane has.
    session: Option<Token>,
}

/// The kind of server that is dialled.
#[derive(Clone)]
pub(crate) enum Target {
    /// Another member of the cluster.
    Route,
    /// A leaf node remote.
    Hub(Arc<Hub>),
    /// A remote gateway.
    Cluster(Arc<RemoteCluster>),
}

/// The first token index of dials, above every connection slot.
const DIALS: u32 = 1 << 31;
/// The TCP connect timeout of routes and gateways.
const DIAL_TIMEOUT: Duration = Duration::from_secs(1);

impl Dial {
    fn failed(&self, cause: &str) -> ShardEvent {
        let error = format!("dial tcp {}: {cause}", self.address);
        match &self.target {
            Target::Hub(hub) => {
                ShardEvent::Hub { index: hub.index, event: HubEvent::Failed { error } }
            }
            Target::Cluster(cluster) => {
                ShardEvent::Gateway(GatewayEvent::Failed { name: cluster.name.clone(), error })
            }
            Target::Route => ShardEvent::Route(RouteEvent::DialFailed { dial: self.id, error }),
        }
    }
}

impl Dialer<'_> {
    /// Starts a dial. The control plane passes a `session` whose link is silent when it looks for
    /// that link's peer at another URL, or for a server to replace the peer.
    pub(crate) fn dial(&mut self, id: u64, destination: Destination, session: Option<Token>) {
        let Destination { address, tls_name, target } = destination;
        self.begin_dial(Dial { id, address, tls_name, target, timed_out: false, session });
    }

    /// Dials the peer of a resumable session.
    pub(crate) fn dial_for_session(&mut self, session: Token, destination: Destination) {
        if let Target::Hub(hub) = &destination.target
            && hub.is_proxied
        {
            // Only the control plane can connect through a proxy. It hands the socket to
            // `adopt_hub`.
            let event = HubEvent::Redial { session };
            return self.cx.emit(ShardEvent::Hub { index: hub.index, event });
        }
        let id = self.cx.random.u64(..);
        self.dial(id, destination, Some(session));
    }

    fn begin_dial(&mut self, dial: Dial) {
        let id = dial.id;
        let address = dial.address;
        let timeout = match &dial.target {
            Target::Hub(hub) => hub.dial_timeout,
            Target::Route | Target::Cluster(_) => DIAL_TIMEOUT,
        };
        let index = self.conns.dials.0.insert(dial);
        let token = dial_token(index, id);
        self.conns.ops.push((token, Op::Connect { address }));
        self.conns.timers.schedule(self.cx.now + timeout, token, Timer::Dial);
    }

    /// Cancels all dials, as if they had timed out.
    pub(crate) fn cancel_all(&mut self) {
        let dials = self.conns.dials.0.iter().map(|(at, dial)| dial_token(at, dial.id));
        for token in dials.collect::<Vec<_>>() {
            self.on_dial_timeout(token);
        }
    }

    /// Cancels a dial that has timed out.
    pub(crate) fn on_dial_timeout(&mut self, token: Token) {
        let index = (token.index - DIALS) as usize;
        if let Some(dial) = self.conns.dials.0.get_mut(index)
            && dial_token(index, dial.id) == token
            && !dial.timed_out
        {
            dial.timed_out = true;
            self.conns.ops.push((token, Op::CancelConnect));
            match dial.session {
                Some(session) => self.conns.on_attempt_failed(session, self.cx.now),
                None => self.cx.emit(dial.failed("i/o timeout")),
            }
        }
    }
}

impl Closer<'_> {
    /// Closes the connection to the hub of a leaf node remote that was removed, or cancels its
    /// dial. `index` identifies the remote.
    pub(crate) fn close_hub(&mut self, index: usize) {
        let is_its = |dial: &Dial| matches!(&dial.target, Target::Hub(hub) if hub.index == index);
        let dial = self.conns.dials.0.iter().find(|(_, dial)| is_its(dial) && !dial.timed_out);
        if let Some(token) = dial.map(|(at, dial)| dial_token(at, dial.id)) {
            // Cancel the dial as if it had timed out.
            self.dialer().on_dial_timeout(token);
        }
        while let Some(slot) = self.peers.leafs.slot_of_hub(index) {
            self.close(slot, CloseReason::RemoteReconfigured.into());
        }
    }
}

impl Handshaker<'_> {
    /// Handles the completion of a dial's connect operation.
    pub(crate) fn connected(&mut self, token: Token, outcome: Result<OwnedSocket, Errno>) {
        let Some(dial) = self.conns.dials.0.try_remove((token.index - DIALS) as usize) else {
            return;
        };
        let session = dial.session;
        let has_ended = session.is_some_and(|session| self.conns.has_closed(session));
        match outcome {
            Ok(socket) if dial.timed_out || has_ended => self.conns.close_socket(self.cx, socket),
            Ok(socket) => {
                self.conns.configure_link(socket.id(), Unsent::Limited);
                let address = dial.address;
                match dial.target.clone() {
                    Target::Hub(hub) => _ = self.leaf().on_connected(socket, address, hub, session),
                    Target::Cluster(cluster) => {
                        self.gateway().on_connected(socket, address, cluster, session)
                    }
                    Target::Route => self.route().on_connected(
                        socket,
                        address,
                        Some(RouteDial { id: dial.id, tls_name: dial.tls_name, session }),
                    ),
                }
            }
            // `on_dial_timeout` has reported the failure already.
            Err(_) if dial.timed_out => {}
            Err(error) => match session {
                Some(session) if error == Errno::REFUSED => {
                    self.conns.on_attempt_refused(session, dial.address, self.cx.now);
                }
                Some(session) => self.conns.on_attempt_failed(session, self.cx.now),
                None => self.cx.emit(dial.failed(&format!("connect: {error}"))),
            },
        }
    }
}

impl Reader<'_> {
    /// Starts the handshake on a connection that the control plane has made. `resumes` is the link
    /// that has asked for it, if any.
    pub(crate) fn adopt_hub(
        &mut self,
        HubConnection { socket, peer, received }: HubConnection,
        hub: Arc<Hub>,
        resumes: Option<Token>,
    ) {
        if resumes.is_some_and(|session| self.conns.has_closed(session)) {
            return self.conns.close_socket(self.cx, socket);
        }
        if let Some(token) = self.leaf().on_connected(socket, peer, hub, resumes)
            && !received.is_empty()
        {
            self.received(token, &received);
        }
    }
}

fn dial_token(index: usize, id: u64) -> Token {
    #[expect(clippy::cast_possible_truncation, reason = "the low bits detect reuse of an index")]
    Token::new(DIALS + index as u32, id as u32)
}

impl Connections {
    /// Whether a connection is closing or gone.
    pub(crate) fn has_closed(&self, token: Token) -> bool {
        !self.links.is_live(token) || !self.links.is_open(ConnSlot::of(token))
    }

    /// Closes a socket that belongs to no connection.
    pub(crate) fn close_socket(&mut self, cx: &Context, socket: OwnedSocket) {
        // The socket may have borrowed its descriptor from the server's reserve.
        cx.shared.lent_descriptors.release(socket.id());
        self.ops.push((NO_CONNECTION, Op::Close { socket }));
    }

    /// Sets the options of a socket that leads to another server.
    pub(crate) fn configure_link(&mut self, socket: Socket, unsent: Unsent) {
        self.ops.push((NO_CONNECTION, Op::ConfigureLink { socket, unsent }));
    }
}
