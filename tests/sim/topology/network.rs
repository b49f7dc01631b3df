//! The servers of a topology. The simulation has no control thread that dials hubs and gateways, so
//! this module tells the shards to.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ringmesh_base::ids::ShardId;
use ringmesh_conn::EngineOptions;
use ringmesh_conn::gateway::RemoteCluster;
use ringmesh_conn::leaf::Hub;
use ringmesh_conn::peer::{ExpectedServer, OutboundTls};
use ringmesh_proto::hub_handshake::HubConnect;
use ringmesh_proto::route_info::RouteConnect;
use ringmesh_ring::sim::{Faults, Rng, SimOptions, SimWorld, Simulation};
use ringmesh_shard::ShardCommand;
use ringmesh_transport::{Compression, Mode};

use super::clients::User;
use crate::process::{CLIENT_PORT, GATEWAY_PORT, LEAF_PORT, Process, ROUTE_PORT, Sim};
use crate::server::STEPS_MAX;

/// Only the clusters at the top import. A leaf node with the same imports would be a second path.
const SHARING: &str = r#"accounts {
    E {
        users: [
            { user: E, password: E }
            { user: denied, password: denied, permissions: { subscribe: { deny: jobs } } }
        ]
        exports: [{ stream: "x.>" }, { service: "svc.*" }]
    }
    I {
        users: [{ user: I, password: I }]
        imports: [
            { stream: { account: E, subject: "x.>" }, prefix: pre }
            { service: { account: E, subject: "svc.*" }, to: "ask.*" }
        ]
    }
}"#;
const SEPARATE: &str = "accounts {
    E {
        users: [
            { user: E, password: E }
            { user: denied, password: denied, permissions: { subscribe: { deny: jobs } } }
        ]
    }
    I { users: [{ user: I, password: I }] }
}";

/// Enough for the routes of a cluster, or for all leaf node connections and gateways, to open.
const STARTUP: Duration = Duration::from_secs(3);

/// A cluster, or a single server.
#[derive(Debug)]
pub struct Site {
    /// The number of shards of each server.
    pub shards: Vec<u16>,
    /// The earlier site whose leaf node this is. The sites without one are joined by gateways.
    pub hub: Option<usize>,
}

impl Site {
    /// Up to three sites at the top, and a tree of up to three leaf node sites below them.
    pub fn random(rng: &mut Rng) -> Vec<Self> {
        let top = 1 + rng.below(3);
        let site = |index| {
            let shards = (0..=rng.below(3)).map(|_| [1, 2, 3][rng.below(3)]).collect();
            Self { shards, hub: (index >= top).then(|| rng.below(index)) }
        };
        (0..top + 3).map(site).collect()
    }
}

pub struct Network {
    pub sim: Sim,
    servers: Vec<Server>,
}

struct Server {
    process: Process,
    site: usize,
    shards: u16,
}

impl Network {
    /// Starts and connects all servers. Unless `leafs_know_mark`, leaf nodes do not announce that
    /// they understand messages for queue groups only.
    pub fn start(seed: u64, sites: &[Site], leafs_know_mark: bool) -> Self {
        Self::start_with(seed, sites, leafs_know_mark, "")
    }

    /// Like [`start`](Self::start), with top-level `settings` for all servers. A comment in them
    /// that begins with the name of a site, as in `#c0 debug: true`, applies to that site alone.
    pub fn start_with(seed: u64, sites: &[Site], leafs_know_mark: bool, settings: &str) -> Self {
        let window = SimOptions::default().window;
        Self::start_adjusted(seed, sites, leafs_know_mark, settings, window, |_| {})
    }

    /// Like [`start_with`](Self::start_with), with this receive `window` for all sockets. `adjust`
    /// sets what no configuration file can.
    pub fn start_adjusted(
        seed: u64,
        sites: &[Site],
        leafs_know_mark: bool,
        settings: &str,
        window: usize,
        adjust: fn(&mut EngineOptions),
    ) -> Self {
        let faults =
            Faults { latency_max: Duration::from_millis(2), ..Faults::NONE.with_races(seed) };
        let world = SimWorld::with(SimOptions { seed, faults, window, ..SimOptions::default() });
        let mut rng = world.rng("network");
        let mut network = Self { sim: Simulation::new(world), servers: Vec::new() };
        for (site, Site { shards, .. }) in sites.iter().enumerate() {
            for (member, shards) in shards.iter().copied().enumerate() {
                let settings = settings.replace(&format!("#c{site} "), "");
                let config = config(sites, site, member, network.servers.len()) + "\n" + &settings;
                let stores = (0..shards).map(|_| None).collect();
                let ip = ip(site, member);
                let process = Process::start_with(
                    &mut network.sim,
                    ip,
                    &config,
                    stores,
                    &mut rng,
                    |options, _| adjust(options),
                );
                network.servers.push(Server { process, site, shards });
            }
        }
        network.run_for(STARTUP);
        for server in &network.servers {
            server.dial(sites, leafs_know_mark, &mut rng);
        }
        network.run_for(STARTUP);
        network
    }

    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.servers.iter().map(|server| server.process.ring.ip())
    }

    /// The queued output of the server that has the most.
    pub fn most_pending_bytes(&self) -> usize {
        let totals = self.servers.iter().map(|server| &server.process.shared.pending_bytes);
        totals.map(|total| total.load(Ordering::Relaxed)).max().unwrap_or(0)
    }

    /// Kills a server's process or, if `silently`, its host. The later servers move up by one.
    pub fn kill(&mut self, server: usize, silently: bool) {
        self.servers.remove(server).process.kill(&mut self.sim, silently);
    }

    pub fn run_for(&mut self, span: Duration) {
        self.sim.run_for(span, STEPS_MAX).unwrap();
    }
}

impl Server {
    /// Has random shards connect to random servers of the hub, or of the other sites at the top.
    fn dial(&self, sites: &[Site], is_ringmesh: bool, rng: &mut Rng) {
        let mut address = |site: usize, port| {
            SocketAddr::new(ip(site, rng.below(sites[site].shards.len())), port)
        };
        let mut commands = Vec::new();
        if let Some(site) = sites[self.site].hub {
            for (index, user) in User::ALL.into_iter().enumerate() {
                let hub = Arc::new(self.hub(index, user, is_ringmesh));
                let address = address(site, LEAF_PORT);
                commands.push(ShardCommand::DialHub {
                    dial: index as u64,
                    address,
                    hub,
                    resumes: None,
                });
            }
        } else {
            for site in (0..sites.len()).filter(|site| *site != self.site) {
                if sites[site].hub.is_none() {
                    let cluster = Arc::new(self.gateway(site));
                    let address = address(site, GATEWAY_PORT);
                    commands.push(ShardCommand::DialGateway {
                        resumes: None,
                        dial: site as u64,
                        address,
                        cluster,
                    });
                }
            }
        }
        for command in commands {
            let shard = ShardId(u16::try_from(rng.below(self.shards.into())).unwrap());
            self.process.handles.send(shard, command);
        }
    }

    fn hub(&self, index: usize, user: User, is_ringmesh: bool) -> Hub {
        let options = &self.process.options;
        let connect = HubConnect {
            user: Some(user.name().to_owned()),
            pass: Some(user.name().to_owned()),
            server_id: options.server_id.to_string(),
            name: options.server_name.to_string(),
            cluster: format!("c{}", self.site),
            headers: true,
            remote_account: user.name().to_owned(),
            is_ringmesh,
            ..HubConnect::default()
        };
        Hub {
            url: String::new(),
            expected: ExpectedServer::Any,
            index,
            account: options.accounts.find(user.name().as_bytes()).unwrap(),
            connect,
            key: None,
            is_isolated: false,
            dial_timeout: STARTUP,
            is_proxied: false,
            first_info_timeout: STARTUP,
            denied_exports: Vec::new(),
            tls: OutboundTls {
                connector: Err("the simulation has no certificates".to_owned()),
                is_required: false,
                handshake_first: false,
                timeout: STARTUP,
                name: String::new(),
            },
            compression: Compression { mode: Mode::Off, thresholds: Vec::new() },
            websocket: None,
        }
    }

    fn gateway(&self, site: usize) -> RemoteCluster {
        let connect = RouteConnect {
            name: self.process.options.server_id.to_string(),
            gateway: format!("c{}", self.site),
            ..RouteConnect::default()
        };
        RemoteCluster {
            name: format!("c{site}"),
            url: String::new(),
            expected: ExpectedServer::Any,
            is_configured: true,
            connect,
            tls: None,
        }
    }
}

fn ip(site: usize, member: usize) -> IpAddr {
    let [site, member] = [site, member + 1].map(|number| u8::try_from(number).unwrap());
    Ipv4Addr::new(10, 0, site, member).into()
}

fn config(sites: &[Site], site: usize, member: usize, number: usize) -> String {
    let own = ip(site, member);
    let routes: Vec<_> = (0..sites[site].shards.len())
        .map(|other| format!("nats://{}:{ROUTE_PORT}", ip(site, other)))
        .collect();
    let is_top = sites[site].hub.is_none();
    let has_gateways = is_top && sites.iter().filter(|site| site.hub.is_none()).count() > 1;
    let gateway = format!(r#"gateway {{ name: c{site}, listen: "{own}:{GATEWAY_PORT}" }}"#);
    let gateway = if has_gateways { &gateway } else { "" };
    let accounts = if is_top { SHARING } else { SEPARATE };
    format!(
        r#"server_name: s{number}, listen: "{own}:{CLIENT_PORT}"
        cluster {{ name: c{site}, listen: "{own}:{ROUTE_PORT}", routes: {routes:?} }}
        leafnodes {{ listen: "{own}:{LEAF_PORT}" }}
        {gateway}
        {accounts}"#
    )
}
