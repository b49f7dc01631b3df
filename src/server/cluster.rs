//! Carries out what the mesh decides: its actions go to shards, names are resolved, time is kept.
//!
//! The mesh itself knows no socket and no clock; what shards see of routes comes here as notices and
//! goes to it as events.

use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ring::Time;
use tokio::sync::mpsc;

use crate::auth::HashJob;
use crate::base::files;
use crate::base::ids::{ConnId, ShardId};
use crate::config::{Advertise, ClusterOptions, Options};
use crate::proto::info::COMPATIBLE_VERSION;
use crate::proto::route_info;
use crate::server::mesh::{
    self, Action, BootstrapServer, ClientUrls, Event, Mesh, MeshOptions, Task,
};
use crate::server::monitor::{Member, MeshView, RouteRules};
use crate::shard::ShardCommand;

use super::facts::Identity;
use super::listener::address;
use super::streams;

/// Facts about the cluster that clients are told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ClusterFacts {
    /// Its name; empty where there is none.
    pub(super) name: String,
    /// Where its servers can be reached, this one first.
    pub(super) urls: ClientUrls,
}

/// A task for the control loop after the mesh has spoken.
pub(super) enum Outcome {
    /// Tell a shard something.
    Tell(ShardId, ShardCommand),
    /// Clients must be told of the cluster.
    Facts,
    /// Another server is connected now.
    Joined,
    /// The last connection to a server is gone.
    Left(String),
    /// A member has told where another cluster listens: its name, and the URLs for gateways.
    Gateway(String, Vec<String>),
    /// The streams of the cluster are there from now on.
    Streams(BootstrapServer),
    /// See [`Action::OtherDomains`].
    OtherDomains(bool),
}

/// See the module's documentation.
pub(super) struct Cluster {
    mesh: RefCell<Mesh>,
    /// Answers to what takes a while.
    answers: mpsc::UnboundedSender<Event>,
    facts: RefCell<ClusterFacts>,
    thresholds: RefCell<Vec<Duration>>,
    shards: u16,
    /// The last password that was right.
    proven: Arc<Mutex<Option<HashJob>>>,
}

impl Cluster {
    /// A mesh of this server alone, and where answers to what takes a while come out.
    pub(super) fn new(
        options: &Options,
        cluster: &ClusterOptions,
        identity: &Identity,
        shards: u16,
        now: Time,
    ) -> (Self, mpsc::UnboundedReceiver<Event>) {
        let (answers, answered) = mpsc::unbounded_channel();
        let mesh = Mesh::new(mesh_options(options, cluster, identity), now.nanos(), now);
        let name = mesh.cluster_name().to_owned();
        let facts = ClusterFacts { name, ..ClusterFacts::default() };
        let cluster = Self {
            mesh: RefCell::new(mesh),
            answers,
            facts: RefCell::new(facts),
            thresholds: RefCell::new(cluster.rtt_thresholds.clone()),
            shards,
            proven: Arc::default(),
        };
        (cluster, answered)
    }

    /// Facts about the cluster that clients are told.
    pub(super) fn facts(&self) -> ClusterFacts {
        self.facts.borrow().clone()
    }

    /// The cluster as this server sees it.
    pub(super) fn view(&self, options: &Options) -> MeshView {
        let links = self.mesh.borrow().links();
        let conns = links.iter().flat_map(|link| &link.conns);
        let rules = |conn: &mesh::LinkConn| RouteRules {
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
                })
                .collect(),
        }
    }

    /// When the mesh wants to be asked next.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.mesh.borrow().deadline()
    }

    /// Something happened, or it is time.
    pub(super) fn handle(&self, now: Time, event: Option<Event>) -> Vec<Outcome> {
        let actions = self.mesh.borrow_mut().step(now, event);
        actions.into_iter().filter_map(|action| self.carry_out(action)).collect()
    }

    /// The configuration was read again.
    pub(super) fn reload(&self, now: Time, options: &Options, identity: &Identity) -> Vec<Outcome> {
        let Some(cluster) = &options.cluster else { return Vec::new() };
        self.thresholds.borrow_mut().clone_from(&cluster.rtt_thresholds);
        let options = mesh_options(options, cluster, identity);
        self.handle(now, Some(Event::Options(Box::new(options))))
    }

    fn carry_out(&self, action: Action) -> Option<Outcome> {
        match action.task(self.shards, &self.thresholds.borrow())? {
            Task::Command(shard, order) => Some(Outcome::Tell(shard, ShardCommand::Route(order))),
            Task::Resolve { lookup, host, port } => {
                self.resolve(lookup, host, port);
                None
            }
            Task::CheckPassword { conn, job } => {
                self.check_password(conn, job);
                None
            }
            Task::ClientUrls(urls) => {
                self.facts.borrow_mut().urls = urls;
                Some(Outcome::Facts)
            }
            Task::ClusterName(name) => {
                self.facts.borrow_mut().name = name;
                Some(Outcome::Facts)
            }
            Task::Joined => Some(Outcome::Joined),
            Task::Left(id) => Some(Outcome::Left(id)),
            Task::Gateway(name, urls) => Some(Outcome::Gateway(name, urls)),
            Task::OtherDomains(exist) => Some(Outcome::OtherDomains(exist)),
            Task::Streams(place) => Some(Outcome::Streams(place)),
        }
    }

    /// Compares a password with its hash, on another thread. A pool's connections show the same one:
    /// what was right once is so again without the work.
    fn check_password(&self, conn: ConnId, job: HashJob) {
        let (answers, proven) = (self.answers.clone(), Arc::clone(&self.proven));
        tokio::task::spawn_blocking(move || {
            // One after the other: they would only take each other's time.
            let mut proven = proven.lock().unwrap_or_else(PoisonError::into_inner);
            let accepted = proven.as_ref().is_some_and(|known| job.is_same(known)) || {
                let is_right = job.is_right();
                *proven = is_right.then_some(job).or_else(|| proven.take());
                is_right
            };
            // The server may have ended meanwhile.
            let _ = answers.send(Event::Verdict { conn, accepted });
        });
    }

    /// Asks for the addresses of a name, without waiting.
    fn resolve(&self, lookup: u64, host: String, port: u16) {
        let answers = self.answers.clone();
        tokio::task::spawn_local(async move {
            let found = tokio::net::lookup_host((host.as_str(), port)).await;
            let addresses = match found {
                Ok(addresses) => Ok(addresses.collect::<Vec<SocketAddr>>()),
                Err(error) => Err(format!("lookup {host}: {error}")),
            };
            // The server may have ended meanwhile.
            let _ = answers.send(Event::Resolved { lookup, addresses });
        });
    }
}

/// The mesh's share of the options.
fn mesh_options(options: &Options, cluster: &ClusterOptions, identity: &Identity) -> MeshOptions {
    let auth = |user: &str, password: &str| mesh::RouteAuth {
        user: user.to_owned(),
        password: password.to_owned(),
    };
    let RouteRules { import, export } = own_rules(cluster);
    let port = cluster.port.unwrap_or(0);
    let known = [crate::auth::account::GLOBAL.to_owned(), options.system_account.clone()];
    MeshOptions {
        server_id: identity.info.server_id.clone(),
        server_name: identity.info.server_name.clone(),
        version: COMPATIBLE_VERSION.to_owned(),
        cluster: cluster.name.clone(),
        host: cluster.host.clone(),
        port,
        interfaces: files::local_addresses(),
        advertise: cluster
            .advertise
            .as_ref()
            .map(|advertise| (advertise.host.clone(), advertise.port.unwrap_or(port))),
        no_advertise: cluster.no_advertise,
        routes: cluster
            .routes
            .iter()
            .map(|url| mesh::RouteUrl {
                host: url.host.clone(),
                port: url.port,
                auth: url
                    .user
                    .as_ref()
                    .map(|user| auth(user, url.password.as_deref().unwrap_or_default())),
            })
            .collect(),
        auth: cluster.authorization.as_ref().map(|route| auth(&route.user, &route.password)),
        connect_retries: cluster.connect_retries,
        connect_backoff: cluster.connect_backoff,
        pool_size: cluster.pool_size,
        accounts: cluster.accounts.iter().cloned().collect(),
        accounts_known: options
            .accounts
            .iter()
            .map(|account| account.name.clone())
            .chain(known)
            .collect(),
        connect_error_reports: reports(options.connect_error_reports),
        reconnect_error_reports: reports(options.reconnect_error_reports),
        compression: Some(cluster.compression),
        tls: cluster.tls.is_some(),
        import,
        export,
        client_urls: client_urls(options),
        headers: !options.no_header_support,
        max_payload: options.max_payload,
        streams: options.jetstream.as_ref().map(|it| {
            streams::member_before(Path::new(&it.store_dir), &it.domain, &identity.info.server_name)
        }),
        domain: options.jetstream.as_ref().map(|it| it.domain.clone()).unwrap_or_default(),
    }
}

/// Subjects that may cross the routes by this server's configuration.
fn own_rules(cluster: &ClusterOptions) -> RouteRules {
    let rules = |rules: &crate::config::SubjectRules| route_info::SubjectRules {
        allow: rules.allow.clone(),
        deny: rules.deny.clone(),
    };
    let permissions = cluster.permissions.as_ref();
    RouteRules {
        import: permissions.and_then(|permissions| permissions.import.as_ref()).map(rules),
        export: permissions.and_then(|permissions| permissions.export.as_ref()).map(rules),
    }
}

/// The number of failures of which one is told; with a number that is of no use, each is.
fn reports(every: i64) -> u32 {
    u32::try_from(every).unwrap_or(1)
}

/// Where clients and leaf nodes reach this server.
pub(super) fn client_urls(options: &Options) -> ClientUrls {
    let websocket = options.websocket.as_ref();
    ClientUrls {
        plain: reached_at(options.client_advertise.as_ref(), &options.host, options.port),
        websocket: websocket
            .map(|it| reached_at(it.advertise.as_ref(), &it.host, it.port))
            .unwrap_or_default(),
        leafnodes: options
            .leafnodes
            .as_ref()
            .filter(|leafnodes| !leafnodes.no_advertise)
            .map(|it| reached_at(it.advertise.as_ref(), &it.host, it.port))
            .unwrap_or_default(),
        gateways: options
            .gateway
            .as_ref()
            .map(|it| reached_at(it.advertise.as_ref(), &it.host, it.port))
            .unwrap_or_default(),
    }
}

/// Where other hosts reach a listener.
pub(super) fn reached_at(advertise: Option<&Advertise>, host: &str, port: u16) -> Vec<String> {
    if let Some(advertise) = advertise {
        return vec![address(&advertise.host, advertise.port.unwrap_or(port))];
    }
    if !host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) {
        return vec![address(host, port)];
    }
    // A wildcard stands for the addresses by which other hosts reach this one, of both families.
    files::local_addresses()
        .into_iter()
        .filter(|ip| is_reachable(*ip))
        .map(|ip| SocketAddr::new(ip, port).to_string())
        .collect()
}

/// Whether other hosts can use this address as it stands: a link-local one needs the name of an
/// interface, which differs from host to host.
fn is_reachable(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !ip.is_loopback() && !is_link_local
}

/// How the shards tell the control loop what happens.
pub(super) type Notices = mpsc::UnboundedReceiver<crate::shard::ShardEvent>;

/// One end for each shard, and the one that the control loop reads.
pub(super) fn notices() -> (mpsc::UnboundedSender<crate::shard::ShardEvent>, Notices) {
    mpsc::unbounded_channel()
}

/// Waits until the mesh wants to be asked; for ever, when there is none or it wants nothing.
pub(super) async fn due(cluster: Option<&Rc<Cluster>>, now: impl Fn() -> Time) {
    match cluster.and_then(|cluster| cluster.deadline()) {
        Some(at) => tokio::time::sleep(at - now()).await,
        None => std::future::pending().await,
    }
}

/// A shared handle, as the control loop keeps it.
pub(super) type Handle = Option<Rc<Cluster>>;

/// Facts for clients. A server without routes has no more of a cluster than its configured name; one that is a leaf
/// node is a cluster of its own name, so that hubs can tell it from others.
pub(super) fn facts_of(cluster: &Handle, options: &Options, server_name: &str) -> ClusterFacts {
    let configured = || options.cluster.as_ref().and_then(|cluster| cluster.name.clone());
    let own = || (!options.leaf_remotes.is_empty()).then(|| server_name.to_owned());
    let name = || configured().or_else(own).unwrap_or_default();
    let alone = || ClusterFacts { name: name(), ..ClusterFacts::default() };
    cluster.as_ref().map_or_else(alone, |cluster| cluster.facts())
}
