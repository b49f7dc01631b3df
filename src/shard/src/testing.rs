//! Owners for the unit tests of drivers, which call a driver directly and inspect the queues.

use std::net::SocketAddr;
use std::sync::{Arc, mpsc};

use ringmesh_auth::Identity;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::secrets::Secrets;
use ringmesh_conn::{Disconnect, EngineOptions, Session};
use ringmesh_ring::{Clocks, OwnedSocket, Time, WallTime};
use ringmesh_routing::mailbox;
use ringmesh_routing::outbound::{Link, LinkKind};

use crate::ShardEvent;
use crate::owners::{Connections, Context, Flow, Logins, Peers, Routing, Services};
use crate::telemetry::Telemetry;

/// The owners of a server's only shard, without a ring and without turns.
pub(crate) struct Rig {
    pub(crate) cx: Context,
    pub(crate) conns: Connections,
    pub(crate) logins: Logins,
    pub(crate) routing: Routing,
    pub(crate) peers: Peers,
    pub(crate) flow: Flow,
    pub(crate) telemetry: Telemetry,
    pub(crate) services: Services,
    /// What the control plane is told.
    pub(crate) events: mpsc::Receiver<ShardEvent>,
}

impl Rig {
    pub(crate) fn new(options: EngineOptions) -> Self {
        Self::first_of(1, options)
    }

    /// The first of several shards. The others read nothing.
    pub(crate) fn first_of(shards: u16, options: EngineOptions) -> Self {
        let (mut mailboxes, _) = mailbox::connect(shards);
        let clocks = Clocks { now: Time::ZERO, wall: WallTime::default() };
        let secrets = Secrets::simulated(1);
        let mut cx =
            Context::new(Arc::new(options), Arc::default(), mailboxes.remove(0), secrets, clocks);
        let (sink, events) = mpsc::channel();
        cx.events.sink = Some(Box::new(move |event| sink.send(event).unwrap()));
        Self {
            conns: Connections::new(&cx),
            logins: Logins::new(&cx, mpsc::channel().0),
            routing: Routing::new(&mut cx),
            peers: Peers::new(&cx),
            flow: Flow::new(),
            telemetry: Telemetry::default(),
            services: Services::new(&cx),
            events,
            cx,
        }
    }

    /// A new socket, and the address of its peer.
    pub(crate) fn socket(&self) -> (OwnedSocket, SocketAddr) {
        (OwnedSocket::simulated(self.conns.links.len()), ([127, 0, 0, 1], 4000).into())
    }

    /// Adds a client that is logged in to the global account.
    pub(crate) fn add_client(&mut self) -> ConnSlot {
        let (socket, peer) = self.socket();
        let slot = ConnSlot::of(self.conns.links.insert(Link::new(socket, self.cx.now, false)));
        let mut session = Session::new(slot.index() as u64, peer, self.cx.now);
        session.open(Identity::default());
        self.conns.sessions.insert(slot, session);
        slot
    }

    /// Adds a leaf node with this many bytes queued for it, and a full socket.
    pub(crate) fn add_leaf_with_backlog(&mut self, bytes: usize) -> ConnSlot {
        let slot = self.add_client();
        let (link, pool) = self.conns.links.writer(slot).unwrap();
        link.kind = LinkKind::Leaf(Box::default());
        link.begin_send(self.cx.now);
        link.end_send(false);
        link.queue.copy(pool, &vec![b'x'; bytes]);
        slot
    }

    /// Passes operations to the client driver. Returns the bytes that it has consumed.
    pub(crate) fn client_sends(
        &mut self,
        slot: ConnSlot,
        input: &str,
    ) -> Result<usize, Disconnect> {
        feed(input, |rest| self.client().read_operation(slot, rest))
    }

    /// Passes operations to the route driver. Returns the bytes that it has consumed.
    pub(crate) fn route_sends(&mut self, slot: ConnSlot, input: &str) -> Result<usize, Disconnect> {
        feed(input, |rest| self.route().read_operation(slot, rest))
    }

    /// Takes everything that is queued for a connection.
    pub(crate) fn output(&mut self, slot: ConnSlot) -> String {
        let (link, pool) = self.conns.links.with_pool(slot).unwrap();
        let mut output = Vec::new();
        loop {
            link.refill(pool, &|| Time::ZERO);
            let Some(batch) = link.queue.take(pool) else {
                return String::from_utf8(output).unwrap();
            };
            output.extend(batch.slices().flatten());
            let len = batch.remaining();
            link.queue.complete(pool, batch, len);
        }
    }
}

fn feed(
    input: &str,
    mut read: impl FnMut(&[u8]) -> Result<usize, Disconnect>,
) -> Result<usize, Disconnect> {
    let mut at = 0;
    loop {
        match read(&input.as_bytes()[at..])? {
            0 => return Ok(at),
            used => at += used,
        }
    }
}
