//! A simulated server with one ring per shard, wired as in production.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use ringmesh_auth::{AuthConfig, AuthMethod, Authenticator};
use ringmesh_base::ids::ShardId;
use ringmesh_base::report::{AccountReport, ConnectionReport, ReportRequest, ShardReport, Slots};
use ringmesh_base::secrets::Secrets;
use ringmesh_base::stats::Counters;
use ringmesh_conn::route::RouteOptions;
use ringmesh_conn::{ClientLimits, EngineOptions};
use ringmesh_proto::info::{InfoTemplate, ServerInfo};
use ringmesh_ring::sim::{Node, RingId, SimOptions, SimRing, SimWorld, Simulation};
use ringmesh_ring::{Doorbell, Ring};
use ringmesh_routing::mailbox::{self, ListenerKind};
use ringmesh_routing::outbound::OutboundLimits;
use ringmesh_shard::event_loop::Shard;
use ringmesh_shard::{Engine, HashRequest, ShardCommand, Shared};

/// The step limit that detects a livelock.
pub const STEPS_MAX: usize = 2_000_000;

/// The options that a server is started with.
#[derive(Clone)]
pub struct Config {
    pub shards: u16,
    pub world: SimOptions,
    pub max_payload: u32,
    pub max_pending: usize,
    pub max_pending_total: usize,
    pub write_deadline: Duration,
    pub ping_interval: Duration,
    pub auth: AuthMethod,
    pub auth_timeout: Duration,
    /// PONG waits for routes, of which there are none.
    pub barrier: bool,
    pub work_per_turn: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            shards: 1,
            world: SimOptions::default(),
            max_payload: 1 << 20,
            max_pending: 64 << 20,
            max_pending_total: 1 << 30,
            write_deadline: Duration::from_secs(10),
            ping_interval: Duration::from_secs(120),
            auth: AuthMethod::None,
            auth_timeout: Duration::from_secs(2),
            barrier: false,
            work_per_turn: 1_000_000,
        }
    }
}

impl Config {
    fn engine_options(&self) -> EngineOptions {
        let info = ServerInfo {
            server_id: "NSIM".to_owned(),
            server_name: "sim".to_owned(),
            host: "sim".to_owned(),
            port: 4222,
            headers: true,
            max_payload: self.max_payload,
            ..ServerInfo::default()
        };
        let auth = AuthConfig {
            method: self.auth.clone(),
            no_auth_user: None,
            allows_anonymous: false,
            permissions: None,
            timeout: self.auth_timeout,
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
                max_payload: self.max_payload,
                max_control_line: 4096,
                max_connections: 65_536,
                max_subscriptions: 0,
                max_sub_tokens: 0,
            },
            outbound: OutboundLimits {
                max_pending: self.max_pending,
                write_deadline: self.write_deadline,
            },
            max_pending_total: self.max_pending_total,
            ping_interval: self.ping_interval,
            ping_max: 2,
            auth: Arc::new(Authenticator::new(auth)),
            headers: true,
            work_per_turn: self.work_per_turn,
            info: InfoTemplate::new(&info),
            drop_for_slow: false,
            queue_balance: ringmesh_routing::balance::Policy::SkipStuck,
            jetstream: None,
            max_closed: 10_000,
            trace: None,
            closes_on_deadline: false,
            sublist_cache: true,
            server_name: "test".into(),
            server_id: "NSIM".into(),
            cluster_name: "".into(),
            accounts: Arc::default(),
            routes: RouteOptions { barrier: self.barrier, ..RouteOptions::default() },
        }
    }
}

/// A shard driven by the simulation.
pub struct SimNode(pub Shard<SimRing>);

impl Node for SimNode {
    fn turn(&mut self) -> io::Result<()> {
        self.0.turn(Duration::MAX)
    }
}

pub struct Server {
    pub sim: Simulation<SimNode>,
    pub address: SocketAddr,
    pub shards: u16,
    /// Even well-behaved clients may be disconnected.
    pub may_close: bool,
    rings: Vec<RingId>,
    shared: Arc<Shared>,
    controls: Vec<mpsc::Sender<ShardCommand>>,
    bells: Vec<Doorbell>,
    hash_requests: mpsc::Receiver<HashRequest>,
}

impl Server {
    pub fn start(config: &Config) -> Self {
        let world = SimWorld::with(config.world.clone());
        let options = Arc::new(config.engine_options());
        let shared = Arc::new(Shared::default());
        let (boxes, controls) = mailbox::connect(config.shards);
        let (command_sender, hash_requests) = mpsc::channel();
        let first = world.ring();
        let siblings: Vec<_> = (1..config.shards).map(|_| first.sibling()).collect();
        let all: Vec<SimRing> = std::iter::once(first).chain(siblings).collect();
        let bells: Vec<_> = all.iter().map(SimRing::doorbell).collect();
        let rings = all.iter().map(SimRing::id).collect();
        let (listener, address) = all[0].listen(SocketAddr::from(([0, 0, 0, 0], 4222))).unwrap();
        let (mut sim, mut listener) = (Simulation::new(world), Some(listener));
        for (mut mail, mut ring) in boxes.into_iter().zip(all) {
            let shard = mail.shard;
            for (other, bell) in (0..).map(ShardId).zip(&bells).filter(|(other, _)| *other != shard)
            {
                mail.set_bell(other, bell.clone());
            }
            let (seed, clocks) = (ring.random_seed(), ring.clocks());
            let id = ring.id();
            let (options, shared) = (Arc::clone(&options), Arc::clone(&shared));
            let engine = Engine::new(
                options,
                shared,
                mail,
                command_sender.clone(),
                Secrets::simulated(seed),
                clocks,
            );
            let mut turning = SimNode(Shard::new(ring, engine));
            if let Some(listener) = listener.take() {
                turning.0.listen(listener, ListenerKind::Clients, config.shards);
            }
            sim.add(id, turning);
        }
        let (shards, may_close) = (config.shards, false);
        Self { sim, address, shards, may_close, rings, shared, controls, bells, hash_requests }
    }

    /// Steps until `is_done` returns true.
    #[track_caller]
    pub fn run_until(&mut self, what: &str, mut is_done: impl FnMut() -> bool) {
        let mut responses = Vec::new();
        for _ in 0..STEPS_MAX {
            if is_done() {
                return;
            }
            self.hash(&mut responses);
            let goes_on = self.sim.step().unwrap();
            assert!(goes_on || is_done(), "nothing will ever happen, but not yet: {what}");
        }
        panic!("no end in sight: {what}");
    }

    /// Runs one step; false when no events remain.
    pub fn step(&mut self) -> bool {
        self.hash(&mut Vec::new());
        self.sim.step().unwrap()
    }

    /// Advances time.
    pub fn run_for(&mut self, span: Duration) {
        /// The maximum latency of a password check.
        const SLICE: Duration = Duration::from_millis(50);
        let mut left = span;
        while !left.is_zero() {
            let now = left.min(SLICE);
            self.sim.run_for(now, STEPS_MAX).unwrap();
            self.hash(&mut Vec::new());
            left -= now;
        }
    }

    /// Serves the shards' password checks in place of the control thread.
    fn hash(&self, responses: &mut Vec<(ShardId, ShardCommand)>) {
        while let Ok(HashRequest { shard, token, job, .. }) = self.hash_requests.try_recv() {
            let is_right = job.is_right();
            responses.push((shard, ShardCommand::Verdict { token, job, is_right }));
        }
        for (shard, control) in responses.drain(..) {
            self.send(shard, control);
        }
    }

    /// Sends a command to a shard.
    pub fn send(&self, shard: ShardId, control: ShardCommand) {
        self.controls[shard.index()].send(control).unwrap();
        self.bells[shard.index()].ring();
    }

    /// Sends a command to all shards.
    pub fn broadcast(&self, control: impl Fn() -> ShardCommand) {
        ShardId::first(self.shards).for_each(|shard| self.send(shard, control()));
    }

    /// The reports of all shards, with all their closed connections.
    pub fn reports(&mut self) -> Vec<ShardReport> {
        let responses = Arc::new(Mutex::new(Vec::new()));
        let all = Some(Slots { from: 0, to: u32::MAX });
        for shard in ShardId::first(self.shards) {
            let responses = Arc::clone(&responses);
            let request = ReportRequest {
                closed: all,
                latency: true,
                accounts: true,
                ..ReportRequest::default()
            };
            let response = Box::new(move |report| responses.lock().unwrap().push(report));
            self.send(shard, ShardCommand::Report { request, respond: response });
        }
        let wanted = usize::from(self.shards);
        self.run_until("every shard reports", || responses.lock().unwrap().len() == wanted);
        std::mem::take(&mut *responses.lock().unwrap())
    }

    /// Counters of all shards together.
    pub fn counters(&mut self) -> Counters {
        let mut sum = Counters::default();
        self.reports().iter().for_each(|report| sum.merge(&report.counters));
        sum
    }

    /// All connections that are closed.
    pub fn closed(&mut self) -> Vec<ConnectionReport> {
        self.reports().into_iter().flat_map(|report| report.closed).collect()
    }

    /// Shuts the server down and checks for leaks.
    #[track_caller]
    pub fn end(&mut self) {
        let began = self.sim.world().now();
        self.broadcast(|| ShardCommand::End);
        let sim = RefCell::new(&mut self.sim);
        for _ in 0..STEPS_MAX {
            let mut sim = sim.borrow_mut();
            let ended = sim.nodes().all(|node| node.0.engine_mut().has_ended());
            let sockets = sim.nodes().map(|node| node.0.ring_mut().sockets_open()).max();
            if ended && sockets == Some(0) {
                break;
            }
            assert!(sim.step().unwrap(), "the server does not end: {sockets:?} sockets are open");
        }
        let spent = self.sim.world().now() - began;
        // The kernel keeps the memory of a zero-copy send to a silent peer until it gives up.
        self.sim.run_until(|sim| sim.world().unreleased_sends() == 0, STEPS_MAX).unwrap();
        self.check_no_leaks();
        // Half of this is for clients that do not read their final output, the rest for late
        // completions.
        assert!(spent < Duration::from_secs(2), "the server took {spent:?} to end");
    }

    /// The memory for output that counts towards `max_pending_total`.
    pub fn pending_bytes(&self) -> usize {
        self.shared.pending_bytes.load(Ordering::Relaxed)
    }

    #[track_caller]
    fn check_no_leaks(&mut self) {
        for ring in &self.rings {
            let node = self.sim.node(*ring).unwrap();
            assert!(node.0.engine_mut().has_ended(), "a shard has not ended");
            let ring = node.0.ring_mut();
            assert_eq!(ring.sockets_open(), 0, "sockets are open");
            assert_eq!(ring.buffers_held(), 0, "receive buffers are held");
            assert_eq!(ring.in_flight(), 0, "operations are in flight");
        }
        assert_eq!(self.shared.clients.load(Ordering::Relaxed), 0, "clients are counted");
        assert_eq!(self.shared.pending_bytes.load(Ordering::Relaxed), 0, "bytes are counted");
        for report in self.reports() {
            assert_eq!(report.connections_open, 0, "connections are open");
            assert_eq!(report.subscriptions_open, 0, "subscriptions are left");
            assert_eq!(report.pending_bytes, 0, "bytes are queued");
            assert_eq!(report.registered_pool.used, 0, "registered buffers are held");
            assert_eq!(report.paused_publishers, 0, "publishers are held");
            check_accounts(&report);
        }
        assert_eq!(
            self.sim.world().counts().buffers_held_over,
            0,
            "receive buffers outlive their turn"
        );
    }
}

/// Checks that account totals equal connection totals and that no client remains.
#[track_caller]
fn check_accounts(report: &ShardReport) {
    let mut sum = AccountReport::default();
    report.accounts.iter().for_each(|account| sum.merge(account));
    let clients = |of: fn(&ConnectionReport) -> u64| report.closed.iter().map(of).sum();
    let all = AccountReport {
        in_msgs: clients(|client| client.in_msgs),
        in_bytes: clients(|client| client.in_bytes),
        out_msgs: clients(|client| client.out_msgs),
        out_bytes: clients(|client| client.out_bytes),
        slow_consumers: report.counters.slow_consumers_clients,
        from_routes: sum.from_routes,
        from_gateways: sum.from_gateways,
        from_leafs: sum.from_leafs,
        ..AccountReport::default()
    };
    assert_eq!(sum, all, "accounts and clients count differently");
}
