//! A deterministic, single-threaded network simulation of several meshes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use fastrand::Rng;
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{ConnId, ShardId};
use ringmesh_conn::route::RouteEvent;
use ringmesh_ring::{Time, Token};

use crate::{Action, ClientUrls, Event, Lane, Mesh, MeshOptions, Registration};

/// Builds the options of one node.
pub(super) type MakeOptions = fn(node: usize, id: String, rng: &mut Rng) -> MeshOptions;

pub(super) struct World {
    pub(super) now: Time,
    pub(super) rng: Rng,
    pub(super) nodes: Vec<Node>,
    pub(super) dials: usize,
    pub(super) gossip: usize,
    /// Pairs of servers that cannot reach each other.
    pub(super) partitions: BTreeSet<(usize, usize)>,
    /// Which nodes behave like nats-server: the `ringmesh` extension is stripped from their routes.
    pub(super) is_nats_server: fn(usize) -> bool,
    pub(super) latency_max: Duration,
    /// The address of each hostname that resolves.
    pub(super) dns: BTreeMap<String, IpAddr>,
    pub(super) is_dns_down: bool,
    /// The node behind each public address. The NAT does not let that node itself use the address.
    pub(super) nat: BTreeMap<IpAddr, usize>,
    conns: BTreeMap<End, Socket>,
    queue: BinaryHeap<Reverse<(Time, u64, SimEvent)>>,
    last_id: u64,
    make_options: MakeOptions,
}

pub(super) struct Node {
    /// None while it is down.
    pub(super) mesh: Option<Mesh>,
    pub(super) epoch: u32,
    /// Nodes of different deployments must never be sent each other's CONNECT.
    pub(super) deployment: usize,
    /// Whether a firewall refuses all inbound connections.
    pub(super) only_dials_out: bool,
    pub(super) client_urls: ClientUrls,
    /// The last reported JetStream servers.
    pub(super) peers: ringmesh_base::jetstream::Peers,
    options: MeshOptions,
    /// The time of the next `Wake`. Any other `Wake` in the queue is obsolete.
    wake_at: Option<Time>,
}

/// The tail of an INFO from nats-server with JetStream enabled.
const JETSTREAM_INFO_TAIL: &str = ",\"jetstream\":true}";

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct End {
    node: usize,
    epoch: u32,
    conn: ConnId,
}

struct Socket {
    peer: End,
    inbox: VecDeque<Line>,
    /// Whether parsing is paused until the mesh responds.
    is_paused: bool,
    reads_s2: bool,
    writes_s2: bool,
    registration: Option<Registration>,
    /// The arrival time of the last line sent, which keeps delivery in order.
    last_arrival: Time,
    pinged: VecDeque<Time>,
    /// Whether a partition drops this socket's traffic.
    is_partitioned: bool,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Line {
    text: String,
    is_s2: bool,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum SimEvent {
    Arrives { at: End, line: Line },
    Eof { at: End },
    DialArrives { from: usize, epoch: u32, dial: u64, to: SocketAddr },
    DialEnds { from: usize, epoch: u32, dial: u64, reached: Option<End> },
    Resolved { node: usize, epoch: u32, lookup: u64, host: String, port: u16 },
    Wake { node: usize, epoch: u32 },
    PingAll,
}

impl World {
    pub(super) fn new(nodes: usize, seed: u64, make_options: MakeOptions) -> Self {
        let mut world = Self {
            now: Time::from_nanos(1_000_000_000),
            rng: Rng::with_seed(seed),
            nodes: Vec::new(),
            dials: 0,
            gossip: 0,
            partitions: BTreeSet::new(),
            is_nats_server: |_| false,
            latency_max: Duration::from_millis(20),
            dns: BTreeMap::new(),
            is_dns_down: false,
            nat: BTreeMap::new(),
            conns: BTreeMap::new(),
            queue: BinaryHeap::new(),
            last_id: 0,
            make_options,
        };
        world.after(PING_INTERVAL, SimEvent::PingAll);
        for node in 0..nodes {
            let options = world.options(node);
            world.nodes.push(Node {
                mesh: None,
                epoch: 0,
                deployment: 0,
                only_dials_out: false,
                client_urls: ClientUrls::default(),
                peers: ringmesh_base::jetstream::Peers::default(),
                options,
                wake_at: None,
            });
        }
        world
    }

    fn options(&mut self, node: usize) -> MeshOptions {
        let id = format!("N{:08X}", self.rng.u32(..));
        (self.make_options)(node, id, &mut self.rng)
    }

    pub(super) fn start(&mut self, node: usize) {
        self.start_with(node, |_| {});
    }

    pub(super) fn start_with(&mut self, node: usize, change: impl FnOnce(&mut MeshOptions)) {
        assert!(self.nodes[node].mesh.is_none());
        let seed = self.rng.u64(..);
        if self.nodes[node].epoch > 0 {
            self.nodes[node].options = self.options(node);
        }
        change(&mut self.nodes[node].options);
        let mesh = Mesh::new(self.nodes[node].options.clone(), seed, self.now);
        self.nodes[node].epoch += 1;
        self.nodes[node].mesh = Some(mesh);
        self.wake(node);
    }

    /// Delivers a shutdown event for `node` to a random subset of the other nodes.
    pub(super) fn announce_shutdown(&mut self, node: usize) {
        let id = self.nodes[node].options.server_id.clone();
        for other in (0..self.nodes.len()).filter(|other| *other != node) {
            if self.nodes[other].mesh.is_some() && self.rng.bool() {
                self.handle(other, Event::PeerShutdown { id: id.clone() });
            }
        }
    }

    /// Crashes a node. If `silently`, peers notice only after a simulated ping timeout.
    pub(super) fn kill(&mut self, node: usize, silently: bool) {
        self.nodes[node].mesh = None;
        let ends: Vec<_> = self.conns.keys().filter(|end| end.node == node).copied().collect();
        for end in ends {
            if let Some(socket) = self.conns.remove(&end) {
                self.announce_eof(socket.peer, silently);
            }
        }
    }

    /// Creates or heals a partition between two nodes.
    pub(super) fn set_partitioned(&mut self, one: usize, other: usize, is_partitioned: bool) {
        let pair = (one.min(other), one.max(other));
        if !is_partitioned {
            self.partitions.remove(&pair);
            return;
        }
        self.partitions.insert(pair);
        let ends: Vec<_> = self
            .conns
            .iter()
            .filter(|(end, socket)| {
                let ends = (end.node.min(socket.peer.node), end.node.max(socket.peer.node));
                ends == pair && !socket.is_partitioned
            })
            .map(|(end, _)| *end)
            .collect();
        for end in ends {
            if let Some(socket) = self.conns.get_mut(&end) {
                socket.is_partitioned = true;
            }
            self.announce_eof(end, true);
        }
    }

    /// Advances the simulation by `span`.
    pub(super) fn run(&mut self, span: Duration) {
        let end = self.now + span;
        while let Some(Reverse((at, _, _))) = self.queue.peek()
            && *at <= end
        {
            let Some(Reverse((at, _, event))) = self.queue.pop() else { break };
            self.now = at;
            self.dispatch(event);
        }
        self.now = end;
    }

    /// Runs until the mesh is complete and returns the elapsed time. Panics after `max`.
    pub(super) fn run_until_converged(&mut self, max: Duration) -> Duration {
        let start = self.now;
        while self.defects().is_some() {
            let passed = self.now.since(start);
            assert!(passed < max, "not converged: {}", self.defects().unwrap_or_default());
            self.run(Duration::from_millis(50));
        }
        self.now.since(start)
    }

    /// Describes the first deviation from a full mesh among the running nodes of each deployment.
    pub(super) fn defects(&self) -> Option<String> {
        let mut lanes: BTreeMap<(usize, usize, Lane), usize> = BTreeMap::new();
        for (end, socket) in &self.conns {
            let a = end.node;
            let b = socket.peer.node;
            let Some(registration) = &socket.registration else {
                return Some(format!("{a} to {b}: one in the middle of its handshake"));
            };
            if !self.conns.contains_key(&socket.peer) {
                return Some(format!("{a} to {b}: half open"));
            }
            *lanes.entry((a, b, registration.lane.clone())).or_default() += 1;
        }
        let up: Vec<_> = (0..self.nodes.len()).filter(|n| self.nodes[*n].mesh.is_some()).collect();
        let mut expected = 0;
        for (&one, &other) in up.iter().flat_map(|a| up.iter().map(move |b| (a, b))) {
            if one == other || self.nodes[one].deployment != self.nodes[other].deployment {
                continue;
            }
            for lane in self.expected_lanes(one, other) {
                expected += 1;
                let found = lanes.get(&(one, other, lane.clone())).copied().unwrap_or_default();
                if found != 1 {
                    return Some(format!("{one} to {other}: {lane:?} {found} times"));
                }
            }
        }
        let found: usize = lanes.values().sum();
        (found != expected).then(|| format!("{found} connections instead of {expected}"))
    }

    fn expected_lanes(&self, one: usize, other: usize) -> Vec<Lane> {
        let one = &self.nodes[one].options;
        let other = &self.nodes[other].options;
        match (one.pool_size, other.pool_size) {
            (Some(a), Some(b)) => {
                let accounts = one.accounts.intersection(&other.accounts);
                let accounts = accounts.map(|account| Lane::Account(account.clone()));
                (0..a.max(b)).map(Lane::Pool).chain(accounts).collect()
            }
            _ => vec![Lane::Unpooled],
        }
    }

    /// The sum of the missing routes that each node reports.
    pub(super) fn missing_links(&self) -> usize {
        let up = self.nodes.iter().filter_map(|node| node.mesh.as_ref());
        up.map(Mesh::missing_links).sum()
    }

    pub(super) fn set_options(&mut self, node: usize, change: impl Fn(&mut MeshOptions)) {
        change(&mut self.nodes[node].options);
        let options = Box::new(self.nodes[node].options.clone());
        self.handle(node, Event::Options(options));
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::Arrives { at, line } => {
                if let Some(socket) = self.conns.get_mut(&at)
                    && !socket.is_partitioned
                {
                    socket.inbox.push_back(line);
                    self.parse(at);
                }
            }
            SimEvent::Eof { at } => {
                if self.conns.remove(&at).is_some() && self.nodes[at.node].epoch == at.epoch {
                    let reason = CloseReason::ClientClosed;
                    self.handle(at.node, RouteEvent::Closed { conn: at.conn, reason });
                }
            }
            SimEvent::DialArrives { from, epoch, dial, to } => self.connect(from, epoch, dial, to),
            SimEvent::DialEnds { from, epoch, dial, reached } => {
                self.dial_ends(from, epoch, dial, reached);
            }
            SimEvent::Resolved { node, epoch, lookup, host, port } => {
                if self.nodes[node].epoch == epoch {
                    let ip = self.dns.get(&host).filter(|_| !self.is_dns_down);
                    let addresses = ip.map(|ip| vec![SocketAddr::new(*ip, port)]).ok_or(host);
                    self.handle(node, Event::Resolved { lookup, addresses });
                }
            }
            SimEvent::PingAll => self.ping_all(),
            SimEvent::Wake { node, epoch } => {
                if self.nodes[node].epoch == epoch && self.nodes[node].wake_at == Some(self.now) {
                    self.wake(node);
                }
            }
        }
    }

    /// Simulates the periodic PING and PONG on every live route.
    fn ping_all(&mut self) {
        let is_alive = |socket: &Socket| {
            let peer = self.conns.get(&socket.peer);
            socket.registration.is_some() && !socket.is_partitioned && peer.is_some()
        };
        let alive = self.conns.iter().filter(|(_, socket)| is_alive(socket));
        let alive: Vec<_> = alive.map(|(end, _)| *end).collect();
        for End { node, conn, .. } in alive {
            self.handle(node, RouteEvent::Pong { conn, rtt: self.latency_max });
        }
        self.after(PING_INTERVAL, SimEvent::PingAll);
    }

    fn connect(&mut self, from: usize, epoch: u32, dial: u64, to: SocketAddr) {
        let is_up = |node: &usize| self.nodes[*node].mesh.is_some();
        let owner = match self.nat.get(&to.ip()) {
            Some(node) => Some(*node).filter(|node| *node != from),
            // Nodes that are down may have had the address before.
            None => (0..self.nodes.len()).filter(|n| self.listener(*n) == to).max_by_key(is_up),
        };
        let is_partitioned =
            owner.is_some_and(|node| self.partitions.contains(&(from.min(node), from.max(node))));
        let accepts = |node: &usize| is_up(node) && !self.nodes[*node].only_dials_out;
        if self.nodes[from].epoch != epoch || self.nodes[from].mesh.is_none() {
            return;
        }
        let Some(node) = owner.filter(|node| accepts(node) && !is_partitioned) else {
            let delay = if is_partitioned { Duration::from_secs(1) } else { self.latency() };
            return self.after(delay, SimEvent::DialEnds { from, epoch, dial, reached: None });
        };
        let here = self.end(node);
        let there = self.end(from);
        self.conns.insert(here, Socket::new(there, self.now));
        // The solicitor does not read until its dial completes.
        self.conns.insert(there, Socket { is_paused: true, ..Socket::new(here, self.now) });
        let delay = self.latency();
        self.after(delay, SimEvent::DialEnds { from, epoch, dial, reached: Some(there) });
        let conn = here.conn;
        let rid = self.last_id;
        let peer = SocketAddr::new(self.listener(from).ip(), EPHEMERAL_PORT);
        self.handle(node, RouteEvent::Accepted { conn, rid, peer });
    }

    fn listener(&self, node: usize) -> SocketAddr {
        let MeshOptions { host, port, .. } = &self.nodes[node].options;
        SocketAddr::new(host.parse().unwrap(), *port)
    }

    fn dial_ends(&mut self, from: usize, epoch: u32, dial: u64, reached: Option<End>) {
        if self.nodes[from].epoch != epoch || self.nodes[from].mesh.is_none() {
            return;
        }
        let Some(end) = reached else {
            let error = "connection refused".to_owned();
            return self.handle(from, RouteEvent::DialFailed { dial, error });
        };
        match self.conns.get_mut(&end) {
            Some(socket) => {
                socket.is_paused = false;
                let node = socket.peer.node;
                let peer = self.listener(node);
                let conn = end.conn;
                let rid = self.last_id;
                self.handle(from, RouteEvent::Dialed { dial, conn, rid, peer });
                self.parse(end);
            }
            None => self.handle(from, RouteEvent::DialFailed { dial, error: "reset".to_owned() }),
        }
    }

    fn end(&mut self, node: usize) -> End {
        self.last_id += 1;
        let index = u32::try_from(self.last_id).unwrap();
        End {
            node,
            epoch: self.nodes[node].epoch,
            conn: ConnId { shard: ShardId(0), token: Token::new(index, 0) },
        }
    }

    /// Parses received lines until the connection pauses.
    fn parse(&mut self, at: End) {
        while let Some(socket) = self.conns.get_mut(&at) {
            if socket.is_paused {
                return;
            }
            let Some(line) = socket.inbox.pop_front() else { return };
            assert_eq!(line.is_s2, socket.reads_s2, "compressed or not: {}", line.text);
            let is_registered = socket.registration.is_some();
            let conn = at.conn;
            let event = match line.text.split_once(' ').unwrap_or((&line.text, "")) {
                ("PING", _) => {
                    self.send(at, "PONG".to_owned());
                    continue;
                }
                ("PONG", _) => {
                    let sent = socket.pinged.pop_front().unwrap();
                    RouteEvent::Pong { conn, rtt: self.now.since(sent) }
                }
                ("CONNECT", json) => {
                    socket.is_paused = !is_registered;
                    RouteEvent::Connect { conn, json: json.trim().into() }
                }
                ("INFO", json) => {
                    socket.is_paused = !is_registered;
                    RouteEvent::Info { conn, json: json.trim().into() }
                }
                other => panic!("{other:?}"),
            };
            self.handle(at.node, event);
        }
    }

    pub(super) fn handle(&mut self, node: usize, event: impl Into<Event>) {
        let mut out = Vec::new();
        if let Some(mesh) = &mut self.nodes[node].mesh {
            mesh.handle(self.now, event.into(), &mut out);
        }
        self.execute(node, out);
    }

    fn wake(&mut self, node: usize) {
        self.nodes[node].wake_at = None;
        let mut out = Vec::new();
        if let Some(mesh) = &mut self.nodes[node].mesh {
            if mesh.deadline().is_some_and(|at| at > self.now) {
                return self.schedule_wake(node);
            }
            mesh.expire(self.now, &mut out);
        }
        self.execute(node, out);
    }

    fn schedule_wake(&mut self, node: usize) {
        let Some(mesh) = &self.nodes[node].mesh else { return };
        if let Some(at) = mesh.deadline().map(|at| at.max(self.now))
            && self.nodes[node].wake_at.is_none_or(|planned| at < planned)
        {
            self.nodes[node].wake_at = Some(at);
            let epoch = self.nodes[node].epoch;
            self.at(at, SimEvent::Wake { node, epoch });
        }
    }

    fn execute(&mut self, node: usize, actions: Vec<Action>) {
        let epoch = self.nodes[node].epoch;
        let mut resumed = Vec::new();
        for action in actions {
            match action {
                Action::Resolve { lookup, host, port } => {
                    self.after(LOOKUP, SimEvent::Resolved { node, epoch, lookup, host, port });
                }
                Action::Dial { dial, address, .. } => {
                    self.dials += 1;
                    let delay = self.latency();
                    self.after(
                        delay,
                        SimEvent::DialArrives { from: node, epoch, dial, to: address },
                    );
                }
                Action::CheckPassword { .. } => panic!("no hashes here"),
                Action::ClientUrls(urls) => self.nodes[node].client_urls = urls,
                Action::JetStreamPeers(peers) => self.nodes[node].peers = peers,
                Action::ClusterName(_)
                | Action::Gateway { .. }
                | Action::RemoteJoined { .. }
                | Action::RemoteLeft { .. }
                | Action::DropAccountInterest { .. }
                | Action::SetPinnedAccounts { .. }
                | Action::SetSolicited { .. }
                | Action::PeerPermissions { .. } => {}
                Action::Send { conn, bytes } => self.send_lines(End { node, epoch, conn }, &bytes),
                Action::Ping { conn } => {
                    let end = End { node, epoch, conn };
                    let now = self.now;
                    self.conns.get_mut(&end).unwrap().pinged.push_back(now);
                    self.send(end, "PING".to_owned());
                }
                Action::Compress { conn, mode } => {
                    assert!(mode.compresses());
                    let socket = self.conns.get_mut(&End { node, epoch, conn }).unwrap();
                    assert!(!socket.reads_s2);
                    socket.reads_s2 = true;
                    socket.writes_s2 = true;
                }
                Action::Register { conn, registration } => {
                    let end = End { node, epoch, conn };
                    let socket = self.conns.get_mut(&end).unwrap();
                    assert!(socket.is_paused && socket.registration.is_none());
                    socket.is_paused = false;
                    socket.registration = Some(*registration);
                    resumed.push(end);
                }
                Action::Continue { conn } => {
                    let end = End { node, epoch, conn };
                    let socket = self.conns.get_mut(&end).unwrap();
                    assert!(socket.is_paused, "resumed a connection that was not paused");
                    socket.is_paused = false;
                    resumed.push(end);
                }
                Action::Close { conn, .. } => {
                    // The socket may already be closed, with the event still pending.
                    if let Some(socket) = self.conns.remove(&End { node, epoch, conn }) {
                        self.announce_eof(socket.peer, socket.is_partitioned);
                    }
                }
            }
        }
        self.schedule_wake(node);
        for end in resumed {
            self.parse(end);
        }
    }

    fn send_lines(&mut self, from: End, bytes: &[u8]) {
        let text = std::str::from_utf8(bytes).unwrap();
        for line in text.split_inclusive("\r\n") {
            let line = line.strip_suffix("\r\n").expect("whole lines");
            if let Some(json) = line.strip_prefix("INFO ") {
                let info: serde_json::Value = serde_json::from_str(json.trim()).unwrap();
                let id = &self.nodes[from.node].options.server_id;
                self.gossip += usize::from(info["server_id"] != id.as_str());
            }
            self.send(from, line.to_owned());
        }
    }

    fn send(&mut self, from: End, mut text: String) {
        let latency = self.latency();
        let Some(socket) = self.conns.get_mut(&from) else { return };
        let peer = socket.peer;
        assert!(
            self.nodes[from.node].deployment == self.nodes[peer.node].deployment
                || !text.starts_with("CONNECT"),
            "{} sends its credentials to {}, which belongs to another deployment",
            from.node,
            peer.node
        );
        if (self.is_nats_server)(from.node) || (self.is_nats_server)(peer.node) {
            // The last field of INFO.
            let ours = text.find(",\"ringmesh\":{").map(|at| text.split_off(at));
            text +=
                ours.map_or(
                    "",
                    |ours| if ours.contains("jetstream") { JETSTREAM_INFO_TAIL } else { "}" },
                );
        }
        socket.last_arrival = socket.last_arrival.max(self.now + latency);
        let at = socket.last_arrival;
        let line = Line { text, is_s2: socket.writes_s2 };
        if !socket.is_partitioned {
            self.at(at, SimEvent::Arrives { at: peer, line });
        }
    }

    fn announce_eof(&mut self, at: End, silently: bool) {
        let delay =
            if silently { Duration::from_millis(self.rng.u64(0..5000)) } else { self.latency_max };
        self.after(delay, SimEvent::Eof { at });
    }

    fn latency(&mut self) -> Duration {
        let max = u64::try_from(self.latency_max.as_nanos()).unwrap();
        Duration::from_nanos(self.rng.u64(max / 100..=max))
    }

    fn after(&mut self, delay: Duration, event: SimEvent) {
        self.at(self.now + delay, event);
    }

    fn at(&mut self, at: Time, event: SimEvent) {
        self.last_id += 1;
        self.queue.push(Reverse((at, self.last_id, event)));
    }
}

impl Socket {
    fn new(peer: End, now: Time) -> Self {
        Self {
            peer,
            inbox: VecDeque::new(),
            is_paused: false,
            reads_s2: false,
            writes_s2: false,
            registration: None,
            last_arrival: now,
            pinged: VecDeque::new(),
            is_partitioned: false,
        }
    }
}

/// Where the servers listen: all on one machine, by port.
pub(super) fn address(node: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, 1], PORT + u16::try_from(node).unwrap()))
}

const PORT: u16 = 6000;

const EPHEMERAL_PORT: u16 = 40_000;

const PING_INTERVAL: Duration = Duration::from_secs(5);

const LOOKUP: Duration = Duration::from_millis(5);
