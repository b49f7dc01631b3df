//! A simulated cluster of servers that start, crash and restart, wired as in production.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use ringmesh_auth::{AuthConfig, AuthMethod, Authenticator};
use ringmesh_base::ids::ShardId;
use ringmesh_base::report::{ReportRequest, ShardReport};
use ringmesh_base::secrets::Secrets;
use ringmesh_conn::route::RouteOptions;
use ringmesh_conn::{ClientLimits, EngineOptions};
use ringmesh_mesh::{ClientUrls, Mesh, MeshOptions, RouteUrl};
use ringmesh_proto::info::{InfoTemplate, ServerInfo};
use ringmesh_ring::sim::{RingId, Rng, SimOptions, SimRing, SimWorld, Simulation};
use ringmesh_ring::{Ring, Time};
use ringmesh_routing::mailbox::{self, ListenerKind, Mailboxes};
use ringmesh_routing::outbound::OutboundLimits;
use ringmesh_shard::event_loop::Shard;
use ringmesh_shard::{Engine, HashRequest, ShardCommand, Shared};

use super::node::{ControlLoop, ShardHandles, SimNode};
use super::plan::Shape;

/// The step limit that detects a livelock.
const STEPS_MAX: usize = 5_000_000;
const CLIENT_PORT: u16 = 4222;
const ROUTE_PORT: u16 = 6222;

pub struct Cluster {
    pub sim: Simulation<SimNode>,
    pub shape: Shape,
    pub nodes: Vec<Server>,
    rng: Rng,
    /// Counts server starts.
    incarnations: u64,
    pub dials: u64,
    /// The limits of a client, a route and a whole server, for the servers that start next.
    pub max_pending: usize,
    pub route_max_pending: usize,
    pub max_pending_total: usize,
    pub resume_window: Duration,
}

/// A host, and its server while that is running.
pub struct Server {
    pub ip: IpAddr,
    pub up: Option<Up>,
}

pub struct Up {
    rings: Vec<RingId>,
    control: RingId,
    shared: Arc<Shared>,
    handles: ShardHandles,
    has_ended: Arc<AtomicBool>,
    /// Unused: no client here authenticates with bcrypt.
    _hash_requests: mpsc::Receiver<HashRequest>,
}

impl Cluster {
    pub fn new(shape: Shape, world: SimOptions) -> Self {
        let world = SimWorld::with(world);
        let rng = world.rng("cluster");
        let ip = |node: usize| IpAddr::V4(Ipv4Addr::new(10, 0, 0, u8::try_from(node + 1).unwrap()));
        let nodes = (0..shape.nodes).map(|node| Server { ip: ip(node), up: None }).collect();
        Self {
            sim: Simulation::new(world),
            shape,
            nodes,
            rng,
            incarnations: 0,
            dials: 0,
            max_pending: 64 << 20,
            route_max_pending: 512 << 20,
            max_pending_total: 1 << 30,
            resume_window: RouteOptions::default().resume_window,
        }
    }

    pub fn now(&self) -> Time {
        self.sim.world().now()
    }

    pub fn client_address(&self, node: usize) -> SocketAddr {
        SocketAddr::new(self.nodes[node].ip, CLIENT_PORT)
    }

    pub fn start(&mut self, node: usize) {
        assert!(self.nodes[node].up.is_none());
        self.incarnations += 1;
        // Ids break ties between simultaneous dials, so they must not follow the start order.
        let id = format!("N{:016X}{}", self.rng.any(), self.incarnations);
        let ip = self.nodes[node].ip;
        let first = self.sim.world().ring_at(ip);
        let siblings: Vec<_> = (1..self.shape.shards).map(|_| first.sibling()).collect();
        let control = first.sibling();
        let all: Vec<SimRing> = std::iter::once(first).chain(siblings).collect();
        let any = |port| SocketAddr::from(([0, 0, 0, 0], port));
        let (clients, _) = all[0].listen(any(CLIENT_PORT)).unwrap();
        let (routes, _) = all[0].listen(any(ROUTE_PORT)).unwrap();
        let mut listeners = Some((clients, routes));
        let (boxes, controls) = mailbox::connect(self.shape.shards);
        let (notices, noticed) = mpsc::channel();
        let (hash_requests, hash_receiver) = mpsc::channel();
        let bells: Vec<_> = all.iter().map(SimRing::doorbell).collect();
        let handles = ShardHandles(controls.into_iter().zip(bells.iter().cloned()).collect());
        let options = Arc::new(self.engine_options(node, &id));
        let shared = Arc::new(Shared::default());
        let rings = all.iter().map(SimRing::id).collect();
        for (mut mail, mut ring) in boxes.into_iter().zip(all) {
            connect_bells(&mut mail, &bells);
            let (seed, clocks) = (ring.random_seed(), ring.clocks());
            let ring_id = ring.id();
            let (options, shared) = (Arc::clone(&options), Arc::clone(&shared));
            let mut engine = Engine::new(
                options,
                shared,
                mail,
                hash_requests.clone(),
                Secrets::simulated(seed),
                clocks,
            );
            let (notices, bell) = (notices.clone(), control.doorbell());
            engine.set_event_sink(Box::new(move |notice| {
                // The receiver is gone once the server ends.
                let _ = notices.send(notice);
                bell.ring();
            }));
            let mut turning = Shard::new(ring, engine);
            if let Some((clients, routes)) = listeners.take() {
                turning.listen(clients, ListenerKind::Clients, self.shape.shards);
                turning.listen(routes, ListenerKind::Routes, self.shape.shards);
            }
            self.sim.add(ring_id, SimNode::Shard(Box::new(turning)));
        }
        let seed = self.rng.any();
        let mesh = Mesh::new(self.mesh_options(node, &id), seed, control.now());
        let control = ControlLoop::new(control, mesh, noticed, handles.clone());
        let up = Up {
            rings,
            control: control.ring.id(),
            shared,
            handles,
            has_ended: Arc::clone(&control.has_ended),
            _hash_requests: hash_receiver,
        };
        self.sim.add(up.control, SimNode::Control(Box::new(control)));
        self.nodes[node].up = Some(up);
    }

    /// Kills a server's process or, if `silently`, its host, so that peers are not notified.
    pub fn kill(&mut self, node: usize, silently: bool) {
        let Some(up) = self.nodes[node].up.take() else { return };
        for ring in up.rings.iter().chain([&up.control]) {
            match self.sim.remove(*ring).unwrap() {
                SimNode::Control(control) => {
                    self.dials += control.dials;
                    if silently {
                        control.ring.power_off();
                    }
                }
                SimNode::Shard(mut shard) => {
                    if silently {
                        shard.ring_mut().power_off();
                    } else {
                        shard.ring_mut().kill();
                    }
                }
            }
        }
    }

    /// Begins the graceful shutdown of a server.
    pub fn stop(&self, node: usize) {
        let up = self.nodes[node].up.as_ref().expect("a server that is up");
        up.has_ended.store(true, Relaxed);
        up.handles.broadcast(|| ShardCommand::End);
    }

    /// The memory that a server holds for output.
    pub fn pending_bytes(&self, node: usize) -> usize {
        self.nodes[node].up.as_ref().map_or(0, |up| up.shared.pending_bytes.load(Relaxed))
    }

    pub fn is_up(&self, node: usize) -> bool {
        self.nodes[node].up.is_some()
    }

    pub fn partition(&self, one: usize, other: usize) {
        self.sim.world().partition(self.nodes[one].ip, self.nodes[other].ip);
    }

    pub fn heal(&self, one: usize, other: usize) {
        self.sim.world().heal(self.nodes[one].ip, self.nodes[other].ip);
    }

    /// Steps a host's wall clock, back if `millis` is negative.
    pub fn step_clock(&self, node: usize, millis: i64) {
        self.sim.world().step_wall_clock(self.nodes[node].ip, millis);
    }

    pub fn run_for(&mut self, span: Duration) {
        self.sim.run_for(span, STEPS_MAX).unwrap();
    }

    /// The control loop of a server that is up.
    pub fn control(&mut self, node: usize) -> &mut ControlLoop {
        let ring = self.nodes[node].up.as_ref().expect("a server that is up").control;
        match self.sim.node(ring) {
            Some(SimNode::Control(control)) => control,
            Some(SimNode::Shard(_)) | None => panic!("no control loop"),
        }
    }

    /// Describes why the mesh is incomplete, if it is. All servers must be running.
    pub fn defect(&mut self) -> Option<String> {
        let all = self.shape.nodes;
        for node in 0..all {
            let mesh = &self.control(node).mesh;
            let (missing, links) = (mesh.missing_links(), mesh.links());
            let connected = links.iter().filter(|link| !link.conns.is_empty()).count();
            if missing > 0 || connected != all - 1 || links.len() != all - 1 {
                let links: Vec<_> = links
                    .iter()
                    .map(|link| (&link.id, &link.url, link.expected(), link.conns.len()))
                    .collect();
                return Some(format!("server {node}: {missing} links are missing: {links:?}"));
            }
        }
        None
    }

    /// Checks that mesh formation took a bounded number of dials and of handshake and gossip lines
    /// per connection.
    pub fn check_effort(&mut self) {
        let nodes = self.shape.nodes as u64;
        let pool = u64::from(self.shape.pool_size.unwrap_or(1)) + self.dedicated().len() as u64;
        let conns = nodes * (nodes - 1) / 2 * pool;
        // Bootstrap servers are dialled every second until they are up.
        let waiting = 20 * nodes;
        let (mut dials, mut lines) = (0, 0);
        for node in 0..self.shape.nodes {
            let control = self.control(node);
            dials += control.dials;
            lines += control.lines;
        }
        let sums = format!("{dials} dials and {lines} lines for {conns} connections");
        // Simultaneous dials create a duplicate. A server with a dynamic cluster name reconnects
        // its routes each time it adopts a greater name.
        let (dials_max, lines_max) = if self.shape.named { (2, 12) } else { (4, 24) };
        let bounds = (dials_max * conns + waiting, lines_max * conns + waiting);
        assert!(dials <= bounds.0 && lines <= bounds.1, "{sums}");
    }

    /// The reports of a server's shards.
    pub fn reports(&mut self, node: usize) -> Vec<ShardReport> {
        let responses = Arc::new(Mutex::new(Vec::new()));
        let up = self.nodes[node].up.as_ref().expect("a server that is up");
        let shards = self.shape.shards;
        for shard in ShardId::first(shards) {
            let responses = Arc::clone(&responses);
            let request = ReportRequest { routes: true, ..ReportRequest::default() };
            let response = Box::new(move |report| responses.lock().unwrap().push(report));
            up.handles.send(shard, ShardCommand::Report { request, respond: response });
        }
        let done = |_: &mut _| responses.lock().unwrap().len() == usize::from(shards);
        self.sim.run_until(done, STEPS_MAX).unwrap();
        std::mem::take(&mut *responses.lock().unwrap())
    }

    /// Shuts all servers down and checks for leaks.
    pub fn end(&mut self) {
        for node in 0..self.shape.nodes {
            self.dials += self.control(node).dials;
        }
        (0..self.shape.nodes).for_each(|node| self.stop(node));
        let has_ended = |sim: &mut Simulation<SimNode>| {
            sim.nodes().all(|node| match node {
                SimNode::Shard(shard) => {
                    shard.engine_mut().has_ended() && shard.ring_mut().sockets_open() == 0
                }
                SimNode::Control(_) => true,
            })
        };
        self.sim.run_until(has_ended, STEPS_MAX).unwrap();
        // The kernel keeps the memory of a zero-copy send to a silent peer until it gives up.
        self.sim.run_until(|sim| sim.world().unreleased_sends() == 0, STEPS_MAX).unwrap();
        for node in 0..self.shape.nodes {
            self.check_no_leaks(node);
        }
        assert_eq!(
            self.sim.world().counts().buffers_held_over,
            0,
            "receive buffers outlive their turn"
        );
    }

    fn check_no_leaks(&mut self, node: usize) {
        let up = self.nodes[node].up.as_ref().expect("a server that is up");
        for ring in &up.rings {
            let Some(SimNode::Shard(shard)) = self.sim.node(*ring) else { panic!("no shard") };
            assert_eq!(shard.ring_mut().buffers_held(), 0, "receive buffers are held");
            assert_eq!(shard.ring_mut().in_flight(), 0, "operations are in flight");
        }
        assert_eq!(up.shared.clients.load(Relaxed), 0, "clients are counted");
        assert_eq!(up.shared.pending_bytes.load(Relaxed), 0, "bytes are counted");
        assert_eq!(
            up.shared.inbound_bytes.load(Relaxed),
            0,
            "bytes are held for the control plane"
        );
        for report in self.reports(node) {
            assert_eq!(report.connections_open, 0, "connections are open");
            assert_eq!(report.routes_open, 0, "routes are open");
            assert_eq!(report.subscriptions_open, 0, "subscriptions are left");
            assert_eq!(report.subscriptions_routed, 0, "interest is left");
            assert_eq!(report.pending_bytes, 0, "bytes are queued");
            assert_eq!(report.paused_publishers, 0, "publishers are held");
        }
    }

    fn dedicated(&self) -> Vec<String> {
        let has_pool = self.shape.pool_size.is_some();
        (self.shape.dedicated && has_pool).then(|| "$SYS".to_owned()).into_iter().collect()
    }

    fn mesh_options(&mut self, node: usize, id: &str) -> MeshOptions {
        let seeds = (0..self.shape.seeds).filter(|seed| *seed != node);
        let routes = seeds.map(|seed| RouteUrl {
            host: self.nodes[seed].ip.to_string(),
            port: ROUTE_PORT,
            auth: None,
        });
        let ip = self.nodes[node].ip;
        let mut options = MeshOptions {
            server_id: id.to_owned(),
            server_name: format!("n{node}"),
            version: "2.15.1".to_owned(),
            cluster: self.shape.named.then(|| "C".to_owned()),
            host: "0.0.0.0".to_owned(),
            port: ROUTE_PORT,
            interfaces: vec![ip],
            routes: routes.collect(),
            pool_size: self.shape.pool_size,
            accounts: self.dedicated().into_iter().collect(),
            client_urls: ClientUrls {
                nats: vec![format!("{ip}:{CLIENT_PORT}")],
                ..ClientUrls::default()
            },
            headers: true,
            max_payload: 1 << 20,
            is_resumable: !self.resume_window.is_zero(),
            ..MeshOptions::default()
        };
        let modes = &self.shape.compressions;
        options.compression = Some(modes[self.rng.below(modes.len())]);
        options
    }

    fn engine_options(&self, node: usize, id: &str) -> EngineOptions {
        let info = ServerInfo {
            server_id: id.to_owned(),
            server_name: format!("n{node}"),
            host: self.nodes[node].ip.to_string(),
            port: CLIENT_PORT,
            headers: true,
            max_payload: 1 << 20,
            ..ServerInfo::default()
        };
        let auth = AuthConfig {
            method: AuthMethod::None,
            no_auth_user: None,
            allows_anonymous: false,
            permissions: None,
            timeout: Duration::from_secs(2),
        };
        let outbound = OutboundLimits {
            max_pending: self.max_pending,
            write_deadline: Duration::from_secs(5),
        };
        EngineOptions {
            accepts_proxy_protocol: false,
            tls: None,
            websocket: None,
            mqtt: None,
            leafnodes: None,
            gateways: None,
            has_hubs: false,
            enforcement: ringmesh_auth::permissions::Enforcement::default(),
            leaf_write_limit: None,
            limits: ClientLimits {
                max_payload: 1 << 20,
                max_control_line: 4096,
                max_connections: 65_536,
                max_subscriptions: 0,
                max_sub_tokens: 0,
            },
            outbound,
            max_pending_total: self.max_pending_total,
            ping_interval: self.shape.ping_interval,
            ping_max: 2,
            auth: Arc::new(Authenticator::new(auth)),
            headers: true,
            work_per_turn: self.shape.work_per_turn,
            info: InfoTemplate::new(&info),
            closes_on_deadline: false,
            drop_for_slow: false,
            queue_balance: ringmesh_routing::balance::Policy::SkipStuck,
            jetstream: None,
            max_closed: 100,
            trace: None,
            sublist_cache: true,
            server_name: format!("n{node}").into(),
            server_id: id.into(),
            cluster_name: if self.shape.named { "C" } else { "" }.into(),
            accounts: Arc::default(),
            routes: RouteOptions {
                enabled: true,
                outbound: OutboundLimits { max_pending: self.route_max_pending, ..outbound },
                ping_interval: self.shape.ping_interval,
                pool_size: self.shape.pool_size.unwrap_or(1),
                barrier: self.shape.barrier,
                resume_window: self.resume_window,
                closes_on_deadline: self.shape.closes_on_deadline,
                ..RouteOptions::default()
            },
        }
    }
}

fn connect_bells(mail: &mut Mailboxes<ShardCommand>, bells: &[ringmesh_ring::Doorbell]) {
    let own = mail.shard;
    for (other, bell) in (0..).map(ShardId).zip(bells).filter(|(other, _)| *other != own) {
        mail.set_bell(other, bell.clone());
    }
}
