//! Runs the cluster's membership logic on the control thread.
//!
//! The [`Mesh`] decides which servers to dial and which routes to keep, but does no I/O. This
//! module feeds it the route events of the shards and its timeouts, and carries out its actions.
//! DNS lookups and password checks run here as tasks, and their results go back to the mesh as
//! events. Everything else, such as a command for a shard, is returned to the control loop as an
//! `Outcome`.
//!
//! The module also works out the addresses that this server advertises to clients and other
//! servers.

use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::HashJob;
use ringmesh_base::files;
use ringmesh_base::ids::{ConnId, ShardId};
use ringmesh_config::{
    Advertise, ClusterOptions, GatewayOptions, Options, RoutePermissions, join_host_port,
};
use ringmesh_mesh::{Action, ClientUrls, Event, LinkState, Mesh, MeshOptions, RemoteGateway, Task};
use ringmesh_monitor::{Member, MemberState, MeshView, RouteRules};
use ringmesh_proto::info::COMPATIBLE_VERSION;
use ringmesh_ring::{Clocks, Time};
use ringmesh_shard::ShardCommand;
use tokio::sync::{Mutex, mpsc};

use super::derived::Identity;
use super::listener::accepting_addresses;

/// Cluster information advertised to clients.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ClusterInfo {
    /// The cluster's name; empty if there is none.
    pub(super) name: String,
    /// The URLs of the cluster's servers, this server's first.
    pub(super) urls: ClientUrls,
    /// The ids of the peers that were connected when `urls` last changed.
    peer_ids: Vec<String>,
}

impl ClusterInfo {
    /// The ids that are advertised with the URLs for leaf nodes and gateways, so that those can
    /// tell a member from a stranger that has inherited its address. `own` is this server's id.
    ///
    /// A cluster whose ids would not fit an INFO advertises none, like nats-server.
    pub(super) fn server_ids(&self, own: &str) -> Vec<String> {
        if self.peer_ids.len() >= SERVER_IDS_MAX {
            return Vec::new();
        }
        self.peer_ids.iter().cloned().chain([own.to_owned()]).collect()
    }
}

/// The maximum number of advertised ids. They take 15 KiB.
const SERVER_IDS_MAX: usize = 256;

/// Work that the mesh delegates to the control loop.
pub(super) enum Outcome {
    /// Send a command to a shard.
    Send(ShardId, ShardCommand),
    /// The cluster name or URLs changed.
    InfoChanged,
    /// Another server is connected now.
    Joined,
    /// The last connection to a server is gone.
    Left(String),
    /// A member gossiped a remote gateway's name and URLs.
    Gateway(String, RemoteGateway),
    /// The JetStream servers of the cluster changed.
    JetStreamPeers(ringmesh_base::jetstream::Peers),
}

/// The mesh and its driver state.
pub(super) struct Cluster {
    mesh: RefCell<Mesh>,
    /// Results of DNS lookups and password checks.
    results: mpsc::UnboundedSender<Event>,
    info: RefCell<ClusterInfo>,
    /// `rtt_thresholds`: the round-trip times at which a route changes its level of compression.
    thresholds: RefCell<Vec<Duration>>,
    shards: u16,
    /// The address that the route listener is bound to.
    bound: Option<IpAddr>,
    /// The last route password that bcrypt has accepted.
    verified: Arc<Mutex<Option<HashJob>>>,
}

impl Cluster {
    /// Creates a single-server mesh and the receiver for its asynchronous results.
    pub(super) fn new(
        options: &Options,
        cluster: &ClusterOptions,
        identity: &Identity,
        shards: u16,
        bound: Option<IpAddr>,
        clocks: Clocks,
    ) -> (Self, mpsc::UnboundedReceiver<Event>) {
        let (results, receiver) = mpsc::unbounded_channel();
        let mesh = Mesh::new(
            mesh_options(options, cluster, identity, bound),
            clocks.wall.unix_nanos(),
            clocks.now,
        );
        let name = mesh.cluster_name().to_owned();
        let info = ClusterInfo { name, ..ClusterInfo::default() };
        let cluster = Self {
            mesh: RefCell::new(mesh),
            results,
            info: RefCell::new(info),
            thresholds: RefCell::new(cluster.rtt_thresholds.clone()),
            shards,
            bound,
            verified: Arc::default(),
        };
        (cluster, receiver)
    }

    /// Cluster information advertised to clients.
    pub(super) fn info(&self) -> ClusterInfo {
        self.info.borrow().clone()
    }

    /// The cluster as this server sees it.
    pub(super) fn view(&self, options: &Options) -> MeshView {
        let links = self.mesh.borrow().links();
        let conns = links.iter().flat_map(|link| &link.conns);
        let rules = |conn: &ringmesh_mesh::LinkConn| RouteRules {
            import: conn.import.clone(),
            export: conn.export.clone(),
        };
        MeshView {
            own_rules: options.cluster.as_ref().map(own_rules).unwrap_or_default(),
            remote_rules: conns.map(|conn| (conn.rid, rules(conn))).collect(),
            members: links
                .into_iter()
                .map(|link| Member {
                    expected: link.expected(),
                    actual: link.conns.len(),
                    missing: link.missing(),
                    id: link.id,
                    name: link.name,
                    ringmesh: link.ringmesh,
                    lame_duck: link.lame_duck,
                    url: link.url,
                    state: match link.status.state {
                        LinkState::Unreached => MemberState::Unreached,
                        LinkState::Partial => MemberState::Partial,
                        LinkState::Connected => MemberState::Connected,
                        LinkState::Disconnected => MemberState::Disconnected,
                    },
                    since: link.status.since,
                })
                .collect(),
        }
    }

    /// Whether this server has just started and still waits for its peers' subscriptions, so that
    /// clients should not be served yet.
    pub(super) fn is_starting(&self) -> bool {
        self.mesh.borrow().is_starting()
    }

    /// The mesh's next timer deadline.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.mesh.borrow().deadline()
    }

    /// Handles an event, or a timeout for `None`.
    pub(super) fn handle(&self, now: Time, event: Option<Event>) -> Vec<Outcome> {
        let actions = self.mesh.borrow_mut().step(now, event);
        actions.into_iter().filter_map(|action| self.execute(action)).collect()
    }

    /// Applies reloaded options.
    pub(super) fn reload(&self, now: Time, options: &Options, identity: &Identity) -> Vec<Outcome> {
        let Some(cluster) = &options.cluster else { return Vec::new() };
        self.thresholds.borrow_mut().clone_from(&cluster.rtt_thresholds);
        let options = mesh_options(options, cluster, identity, self.bound);
        self.handle(now, Some(Event::Options(Box::new(options))))
    }

    fn execute(&self, action: Action) -> Option<Outcome> {
        match action.task(self.shards, &self.thresholds.borrow())? {
            Task::Command(shard, command) => {
                Some(Outcome::Send(shard, ShardCommand::Route(command)))
            }
            Task::Resolve { lookup, host, port } => {
                self.resolve(lookup, host, port);
                None
            }
            Task::CheckPassword { conn, job } => {
                self.check_password(conn, job);
                None
            }
            Task::ClientUrls(urls) => {
                let mut info = self.info.borrow_mut();
                info.urls = urls;
                info.peer_ids = self.mesh.borrow().peer_ids().map(str::to_owned).collect();
                Some(Outcome::InfoChanged)
            }
            Task::ClusterName(name) => {
                self.info.borrow_mut().name = name;
                Some(Outcome::InfoChanged)
            }
            Task::Joined => Some(Outcome::Joined),
            Task::Left(id) => Some(Outcome::Left(id)),
            Task::Gateway(name, gateway) => Some(Outcome::Gateway(name, gateway)),
            Task::JetStreamPeers(peers) => Some(Outcome::JetStreamPeers(peers)),
        }
    }

    /// Runs bcrypt on a blocking thread. The last success is cached, because all routes of a pool
    /// present the same password.
    fn check_password(&self, conn: ConnId, job: HashJob) {
        let results = self.results.clone();
        let verified = Arc::clone(&self.verified);
        tokio::task::spawn_local(async move {
            // The lock runs the checks one at a time, so that later checks find the cached success.
            // A check waits here and not on a blocking thread, because a flood of checks would
            // otherwise occupy all the threads that DNS lookups need.
            let mut verified = verified.lock().await;
            let accepted = verified.as_ref().is_some_and(|known| job.is_same(known)) || {
                let check = tokio::task::spawn_blocking(move || job.is_right().then_some(job));
                let right = check.await.ok().flatten();
                let is_right = right.is_some();
                *verified = right.or_else(|| verified.take());
                is_right
            };
            // Sending fails only if the server has shut down.
            crate::ignore_closed(results.send(Event::Verdict { conn, accepted }));
        });
    }

    /// Starts a DNS lookup.
    fn resolve(&self, lookup: u64, host: String, port: u16) {
        let results = self.results.clone();
        tokio::task::spawn_local(async move {
            let found = tokio::net::lookup_host((host.as_str(), port)).await;
            let addresses = match found {
                Ok(addresses) => Ok(addresses.collect::<Vec<SocketAddr>>()),
                Err(error) => Err(format!("lookup {host}: {error}")),
            };
            // Sending fails only if the server has shut down.
            crate::ignore_closed(results.send(Event::Resolved { lookup, addresses }));
        });
    }
}

/// Derives the mesh options. `bound` is the address of the route listener.
pub(super) fn mesh_options(
    options: &Options,
    cluster: &ClusterOptions,
    identity: &Identity,
    bound: Option<IpAddr>,
) -> MeshOptions {
    let auth = |user: &str, password: &str| ringmesh_mesh::RouteAuth {
        user: user.to_owned(),
        password: password.to_owned(),
    };
    let RouteRules { import, export } = own_rules(cluster);
    let port = cluster.port.unwrap_or(0);
    MeshOptions {
        server_id: identity.info.server_id.clone(),
        server_name: identity.info.server_name.clone(),
        version: COMPATIBLE_VERSION.to_owned(),
        cluster: cluster.name.clone(),
        host: cluster.host.clone(),
        port,
        interfaces: bound.map(accepting_addresses).unwrap_or_default(),
        advertise: cluster
            .advertise
            .as_ref()
            .map(|advertise| (advertise.host.clone(), advertise.port.unwrap_or(port))),
        no_advertise: cluster.no_advertise,
        routes: cluster
            .routes
            .iter()
            .map(|url| ringmesh_mesh::RouteUrl {
                host: url.host.clone(),
                port: url.port,
                auth: url
                    .user
                    .as_ref()
                    .map(|user| auth(user, url.password.as_deref().unwrap_or_default())),
            })
            .collect(),
        // If certificates replace the route password, the mesh checks no credentials. The shard has
        // already checked the certificate when it passes CONNECT on.
        auth: match &cluster.authorization {
            Some(route) if !cluster.maps_certificates() => Some(auth(&route.user, &route.password)),
            _ => None,
        },
        connect_retries: cluster.connect_retries,
        connect_backoff: cluster.connect_backoff,
        pool_size: cluster.pool_size,
        accounts: cluster.accounts.iter().cloned().collect(),
        connect_error_reports: reports(options.connect_error_reports),
        reconnect_error_reports: reports(options.reconnect_error_reports),
        compression: Some(cluster.compression),
        tls: cluster.tls.is_some(),
        import,
        export,
        client_urls: client_urls(options),
        headers: !options.no_header_support,
        is_resumable: options.resume,
        max_payload: options.max_payload,
        has_jetstream: options.jetstream.is_some(),
        domain: options
            .jetstream
            .as_ref()
            .map(|jetstream| jetstream.domain.clone())
            .unwrap_or_default(),
    }
}

/// The locally configured route permissions.
fn own_rules(cluster: &ClusterOptions) -> RouteRules {
    let RoutePermissions { import, export } = cluster.permissions.clone().unwrap_or_default();
    RouteRules { import, export }
}

/// Converts `connect_error_reports` or `reconnect_error_reports`: one failed dial in `every` is
/// logged. With a value that is out of range, all are logged.
fn reports(every: i64) -> u32 {
    u32::try_from(every).unwrap_or(1)
}

/// Where clients and leaf nodes reach this server.
pub(super) fn client_urls(options: &Options) -> ClientUrls {
    let websocket = options.websocket.as_ref();
    ClientUrls {
        nats: advertised_addresses(options.client_advertise.as_ref(), &options.host, options.port),
        websocket: websocket
            .map(|websocket| {
                advertised_addresses(websocket.advertise.as_ref(), &websocket.host, websocket.port)
            })
            .unwrap_or_default(),
        leafnodes: options
            .leafnodes
            .as_ref()
            .filter(|leafnodes| !leafnodes.no_advertise)
            .map(|leafnodes| {
                advertised_addresses(leafnodes.advertise.as_ref(), &leafnodes.host, leafnodes.port)
            })
            .unwrap_or_default(),
        gateways: options.gateway.as_ref().map(gateway_urls).unwrap_or_default(),
    }
}

/// The addresses of the gateway listener. A remote cluster needs at least one to connect back, so a
/// host with only a loopback interface advertises its wildcard address, as nats-server does.
fn gateway_urls(gateway: &GatewayOptions) -> Vec<String> {
    let urls = advertised_addresses(gateway.advertise.as_ref(), &gateway.host, gateway.port);
    if urls.is_empty() { vec![join_host_port(&gateway.host, gateway.port)] } else { urls }
}

/// The advertised addresses of a listener.
pub(super) fn advertised_addresses(
    advertise: Option<&Advertise>,
    host: &str,
    port: u16,
) -> Vec<String> {
    if let Some(advertise) = advertise {
        return vec![advertise.address(port)];
    }
    if !host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) {
        return vec![join_host_port(host, port)];
    }
    // Expand a wildcard to all routable IPv4 and IPv6 addresses.
    files::local_addresses()
        .into_iter()
        .filter(|ip| is_reachable(*ip))
        .map(|ip| SocketAddr::new(ip, port).to_string())
        .collect()
}

/// Whether another host could use this address. It cannot use a loopback address, nor a link-local
/// address, whose zone differs between hosts.
fn is_reachable(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !ip.is_loopback() && !is_link_local
}

/// Receives shard events in the control loop.
pub(super) type ShardEvents = mpsc::UnboundedReceiver<ringmesh_shard::ShardEvent>;

/// Creates the shard event channel.
pub(super) fn shard_events() -> (mpsc::UnboundedSender<ringmesh_shard::ShardEvent>, ShardEvents) {
    mpsc::unbounded_channel()
}

/// Sleeps until the mesh's deadline; forever if there is none.
pub(super) async fn due(cluster: Option<&Rc<Cluster>>) {
    match cluster.and_then(|cluster| cluster.deadline()) {
        Some(at) => tokio::time::sleep(at - crate::read_clocks().now).await,
        None => std::future::pending().await,
    }
}

/// The cluster, if routes are enabled.
pub(super) type Handle = Option<Rc<Cluster>>;

/// The current cluster information. Without routes there is only the configured name. A standalone
/// leaf node uses its `server_name`, if it has one, as nats-server does. A hub returns no message
/// to the cluster that it came from, not even to another account there.
pub(super) fn info_of(cluster: &Handle, options: &Options) -> ClusterInfo {
    let configured = || options.cluster.as_ref().and_then(|cluster| cluster.name.clone());
    let own = || options.server_name.clone().filter(|_| !options.leaf_remotes.is_empty());
    let name = || configured().or_else(own).unwrap_or_default();
    let alone = || ClusterInfo { name: name(), ..ClusterInfo::default() };
    cluster.as_ref().map_or_else(alone, |cluster| cluster.info())
}
