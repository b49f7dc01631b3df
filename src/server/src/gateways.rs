//! Gateway discovery and outbound connections.
//!
//! One task per remote cluster resolves an address, has a shard connect to it, and
//! reconnects when the connection closes. Explicit gateways are configured; implicit ones are
//! discovered by gossip.
//!
//! The task runs on the control thread, and the shard reports to it by `GatewayEvent`s. A
//! connection to a Ringmesh server does not close at the first fault, because it can resume on a
//! new socket. If the link stays silent, the task looks for another server of the cluster.
//!
//! Addresses change hands, so [`KnownServers`] decides which server may answer at a discovered IP
//! address.
//!
//! The module also tells JetStream which remote clusters are connected. A server with an empty
//! store must not found a new JetStream cluster while an absent cluster may have the streams.

use std::cell::{Cell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::{AuthConfig, AuthMethod, Authenticator, User};
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ShardId;
use ringmesh_base::jetstream::Peers;
use ringmesh_config::{GatewayOptions, Options, RouteUrl, TlsOptions};
use ringmesh_conn::gateway::{
    GatewayEvent, GatewayRules, GatewayUrls, RemoteCluster, StreamHost, open_clusters,
};
use ringmesh_conn::peer::{ExpectedServer, KnownServers, OutboundTls};
use ringmesh_conn::route::RouteCommand;
use ringmesh_mesh::{Event, RemoteGateway, RemoteGateways};
use ringmesh_proto::gateway_handshake::JetStreamRole;
use ringmesh_proto::info::ServerInfo;
use ringmesh_proto::route_info::{RouteConnect, RouteInfo};
use ringmesh_ring::Token;
use ringmesh_shard::ShardCommand;
use tokio::sync::mpsc;

use super::cluster::client_urls;
use super::control::Control;
use super::derived::{DerivedOptions, advertised};
use super::failover::{Failover, Next};
use super::leaf_remotes::{has_host_name, is_reported, resolve};
use super::tls::server_names;
use super::tls_names::TlsNames;

/// The delay before a configured gateway is first dialled, so that the local cluster can form.
const FIRST_DIAL_AFTER: Duration = Duration::from_secs(1);
/// The reconnect delay.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// The maximum delay with `connect_backoff`.
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(30);
/// Maximum jitter, which prevents synchronized reconnects.
const JITTER: Duration = Duration::from_millis(100);
/// Maximum implicit gateways. Every server connects to every cluster, so superclusters stay far
/// smaller.
const IMPLICIT_MAX: usize = 1024;
/// Maximum discovered URLs per cluster. Any one of them suffices to reach the cluster.
const URLS_MAX: usize = 128;

/// Remote clusters by name.
#[derive(Default)]
pub(super) struct Gateways {
    known: RefCell<BTreeMap<String, Remote>>,
    /// Inbound connections per cluster.
    inbound: RefCell<BTreeMap<String, usize>>,
    /// The number of dials so far, which is the id of the latest.
    dials: Cell<u64>,
    /// The JetStream servers of this cluster, as the mesh (the manager of the routes) last reported
    /// them. The remote clusters are added to this.
    local_peers: RefCell<Option<Peers>>,
}

struct Remote {
    /// Configured URLs; empty for an implicit gateway.
    configured: Vec<RouteUrl>,
    /// URLs discovered by gossip.
    discovered: Vec<DiscoveredUrl>,
    /// The servers that the cluster itself has named.
    servers: KnownServers,
    reports: mpsc::UnboundedSender<GatewayEvent>,
    outbound: Outbound,
    /// The last report. It outlasts the connection, or an outage of one JetStream would send its
    /// requests to another. It is forgotten only when this server gives up an implicit gateway.
    stream_host: Option<StreamHost>,
}

/// A URL that is not configured.
struct DiscoveredUrl {
    url: RouteUrl,
    source: UrlSource,
    /// How often the URL has been dialled since its source named it.
    dials: u32,
}

/// Who has named a discovered URL.
#[derive(PartialEq, Eq)]
enum UrlSource {
    /// The cluster itself.
    Cluster,
    /// The cluster itself, but we have lost it or failed to reach it since.
    LostCluster,
    /// A third party, with the servers that it knows there. nats-server names none.
    Gossip(KnownServers),
}

/// The state of the outbound connection to a cluster.
#[derive(Clone, Copy)]
enum Outbound {
    Closed,
    /// The handshake is complete. `is_member` says that the remote server has JetStream in this
    /// server's domain.
    Registered {
        is_member: bool,
    },
}

impl Remote {
    fn urls(&self) -> impl Iterator<Item = &RouteUrl> {
        self.configured.iter().chain(self.discovered.iter().map(|found| &found.url))
    }

    /// The addresses to gossip. Others would take a discovered URL for current, so it is left out
    /// unless the cluster itself has advertised it, and has not been lost since.
    ///
    /// The servers' ids go with the addresses. Gossip is not periodic, so without the ids a member
    /// whose first dial fails could never use the address again.
    fn gossip(&self) -> RemoteGateway {
        let current = || self.discovered.iter().filter(|found| found.source == UrlSource::Cluster);
        let urls = self.configured.iter().chain(current().map(|found| &found.url));
        // If all of a cluster's URLs are configured, none is discovered. A member that lacks that
        // configuration needs the ids all the same.
        let is_in_touch =
            matches!(self.outbound, Outbound::Registered { .. }) || current().next().is_some();
        let servers = if is_in_touch { self.servers.ids() } else { &[] };
        RemoteGateway { urls: urls.map(RouteUrl::address).collect(), servers: servers.to_vec() }
    }

    /// Records a dial of `url`, and returns which server may answer it.
    fn begin_dial(&mut self, url: &RouteUrl, connect_retries: u32) -> ExpectedServer {
        if self.configured.contains(url) || has_host_name(url) {
            return ExpectedServer::Any;
        }
        // The cluster may have withdrawn the URL since this round of dials began.
        let Some(found) = self.discovered.iter_mut().find(|found| found.url == *url) else {
            return ExpectedServer::OneOf(Arc::default());
        };
        let mut servers = self.servers.clone();
        if let UrlSource::Gossip(gossiped) = &found.source {
            servers.update(gossiped.clone());
        }
        let expected = servers.expected(found.dials, connect_retries);
        found.dials = found.dials.saturating_add(1);
        expected
    }

    /// Takes back the count of the last dial of `url`.
    fn discount_dial(&mut self, url: &RouteUrl) {
        for found in self.discovered.iter_mut().filter(|found| found.url == *url) {
            found.dials = found.dials.saturating_sub(1);
        }
    }

    /// Adds discovered URLs, or replaces them if the list is complete. Returns whether the URLs or
    /// the addresses to gossip have changed.
    fn learn(&mut self, found: &GatewayUrls) -> bool {
        let urls_before: Vec<RouteUrl> = self.urls().cloned().collect();
        let gossip_before = self.gossip();
        if found.is_complete {
            self.discovered.clear();
            self.servers.update(found.servers.clone());
        }
        for address in &found.urls {
            // Discovered URLs inherit the configured credentials.
            let url = match self.configured.first() {
                Some(known) => known.at(address),
                None => RouteUrl::of_address(address),
            };
            let Some(url) = url else { continue };
            let named = if found.is_complete {
                DiscoveredUrl { url, source: UrlSource::Cluster, dials: 0 }
            } else {
                // While the cluster is connected, nothing is dialled. The gossip may be days old at
                // the first dial, so that dial already counts as a retry.
                let dials = u32::from(matches!(self.outbound, Outbound::Registered { .. }));
                DiscoveredUrl { url, source: UrlSource::Gossip(found.servers.clone()), dials }
            };
            if let Some(known) = self.discovered.iter_mut().find(|known| known.url == named.url) {
                let is_newer = match known.source {
                    UrlSource::Cluster => false,
                    // Only a server that has not lost the cluster gossips ids.
                    UrlSource::LostCluster => !found.servers.ids().is_empty(),
                    UrlSource::Gossip(_) => true,
                };
                if is_newer {
                    *known = named;
                }
                continue;
            }
            let is_new = self.urls().all(|known| known.address() != named.url.address());
            if is_new && self.discovered.len() < URLS_MAX {
                self.discovered.push(named);
            }
        }
        self.urls().ne(urls_before.iter()) || self.gossip() != gossip_before
    }
}

impl Gateways {
    /// The addresses to gossip.
    fn addresses(&self) -> RemoteGateways {
        let known = self.known.borrow();
        let all = known.iter().map(|(name, known)| (name.clone(), known.gossip()));
        all.filter(|(_, gateway)| !gateway.urls.is_empty()).collect()
    }

    /// The configured and discovered addresses of each known cluster, for monitoring.
    pub(super) fn known_addresses(&self) -> BTreeMap<String, Vec<String>> {
        let addresses = |remote: &Remote| remote.urls().map(RouteUrl::address).collect();
        self.known.borrow().iter().map(|(name, remote)| (name.clone(), addresses(remote))).collect()
    }

    /// All URLs of a cluster.
    fn urls_of(&self, name: &str) -> Vec<RouteUrl> {
        self.known.borrow().get(name).into_iter().flat_map(Remote::urls).cloned().collect()
    }

    /// Records the end of a round of dials: all URLs have failed, or the connection has closed.
    fn on_round_ended(&self, name: &str) {
        for found in &mut self.of_dialler(name).discovered {
            if found.source == UrlSource::Cluster {
                found.source = UrlSource::LostCluster;
            }
        }
    }

    /// The cluster of a running [`Dialler`].
    fn of_dialler(&self, name: &str) -> RefMut<'_, Remote> {
        RefMut::map(self.known.borrow_mut(), |known| {
            known.get_mut(name).expect("only its dialler removes a cluster, and then it ends")
        })
    }

    /// Whether another implicit gateway may be added.
    fn has_capacity(&self) -> bool {
        let known = self.known.borrow();
        known.values().filter(|known| known.configured.is_empty()).count() < IMPLICIT_MAX
    }

    /// Forwards an outbound connection's event to its task.
    fn report(&self, name: &str, event: GatewayEvent) {
        if let Some(known) = self.known.borrow().get(name) {
            // Sending fails if the task has exited, as it does in lame duck mode.
            crate::ignore_closed(known.reports.send(event));
        }
    }

    fn next_dial(&self) -> u64 {
        self.dials.set(self.dials.get() + 1);
        self.dials.get()
    }
}

impl Control {
    /// Starts a connection task for each explicit gateway.
    pub(super) fn dial_gateways(self: &Rc<Self>) {
        let remotes = self.options().gateway.as_ref().map(|gateway| gateway.remotes.clone());
        for remote in remotes.into_iter().flatten() {
            self.add_gateway(remote.name, remote.urls, None);
        }
        self.gossip_gateways();
    }

    /// Registers a remote cluster and starts its connection task.
    fn add_gateway(
        self: &Rc<Self>,
        name: String,
        configured: Vec<RouteUrl>,
        found: Option<&GatewayUrls>,
    ) {
        let (reports, events) = mpsc::unbounded_channel();
        let is_configured = !configured.is_empty();
        let mut known = Remote {
            configured,
            discovered: Vec::new(),
            servers: KnownServers::default(),
            reports,
            outbound: Outbound::Closed,
            stream_host: None,
        };
        if let Some(found) = found {
            known.learn(found);
        }
        self.gateways.known.borrow_mut().insert(name.clone(), known);
        let control = Rc::clone(self);
        let shard = self.assign_shard();
        let random = self.random();
        let tls_names = TlsNames::default();
        let dialler = Dialler {
            control,
            shard,
            name,
            is_configured,
            tls_names,
            random,
            events,
            failover: Failover::default(),
            closed_url: None,
        };
        tokio::task::spawn_local(dialler.run());
        self.announce_jetstream_peers();
    }

    /// Handles a change of the mesh's view of the JetStream servers.
    pub(super) fn on_jetstream_peers(&self, peers: Peers) {
        self.gateways.local_peers.replace(Some(peers));
        self.announce_jetstream_peers();
    }

    fn announce_jetstream_peers(&self) {
        let Some(mut peers) = self.gateways.local_peers.borrow().clone() else { return };
        if let Some(gateway) = &self.options().gateway {
            let known = self.gateways.known.borrow();
            peers.has_gateways = true;
            // The mesh starts before the gateways are dialled, so a configured cluster may not be
            // known yet. It counts as absent.
            let label = |name: &String| format!("gateway {name:?}");
            let configured = gateway.remotes.iter().map(|remote| &remote.name);
            peers.absent.extend(configured.filter(|name| !known.contains_key(*name)).map(label));
            for (name, remote) in known.iter() {
                match remote.outbound {
                    Outbound::Closed => peers.absent.push(label(name)),
                    Outbound::Registered { is_member } => {
                        peers.clusters.extend(is_member.then(|| name.clone()));
                    }
                }
            }
        }
        self.send_to_each(|| ShardCommand::JetStreamPeers(peers.clone()));
    }

    /// Records who runs JetStream in a remote cluster, and opens or closes gateways accordingly.
    fn set_stream_host(&self, name: &str, host: StreamHost) {
        let mut known = self.gateways.known.borrow_mut();
        if let Some(remote) = known.get_mut(name) {
            remote.stream_host = Some(host);
        }
        let hosts = known.iter().filter_map(|(name, remote)| Some((&**name, remote.stream_host?)));
        let options = self.options();
        let has_jetstream = options.jetstream.is_some();
        let mut open = open_clusters(has_jetstream, &hosts.collect::<Vec<_>>());
        let reason = if has_jetstream && !options.has_routes() {
            open.clear();
            "this server has JetStream and no cluster block"
        } else {
            "both Ringmesh and nats-server have JetStream"
        };
        if open.is_empty() {
            tracing::warn!(
                "JetStream is not shared with the nats-servers behind gateways: {reason}"
            );
        }
        self.send_to_each(|| ShardCommand::OpenClusters(open.clone()));
    }

    fn set_outbound(&self, name: &str, outbound: Outbound) {
        if let Some(remote) = self.gateways.known.borrow_mut().get_mut(name) {
            remote.outbound = outbound;
        }
        self.announce_jetstream_peers();
    }

    /// Handles a gateway event from the shard.
    pub(super) fn on_gateway(self: &Rc<Self>, event: GatewayEvent) {
        match event {
            GatewayEvent::Failed { ref name, .. } | GatewayEvent::Failover { ref name, .. } => {
                self.gateways.report(&name.clone(), event);
            }
            GatewayEvent::OutboundRegistered { name, is_member } => {
                self.set_outbound(&name, Outbound::Registered { is_member });
                self.gossip_gateways();
            }
            GatewayEvent::StreamHost { name, host } => self.set_stream_host(&name, host),
            GatewayEvent::OutboundClosed { ref name, .. } => {
                self.set_outbound(name, Outbound::Closed);
                self.gateways.report(&name.clone(), event);
            }
            GatewayEvent::InboundRegistered { name, conn } => {
                // Tell the server that has connected about all other clusters that we know, so that
                // it can connect to them too.
                let id = &self.info().server_id;
                let mut bytes = Vec::new();
                for (other, RemoteGateway { urls, servers }) in self.gateways.addresses() {
                    if other != name {
                        let gossip = RouteInfo::gateway_gossip(id, &other, urls);
                        RouteInfo { ringmesh_servers: servers, ..gossip }.encode(&mut bytes);
                    }
                }
                let send = RouteCommand::Send { token: conn.token, bytes };
                self.send_to(conn.shard, ShardCommand::Route(send));
                *self.gateways.inbound.borrow_mut().entry(name).or_default() += 1;
            }
            GatewayEvent::InboundClosed { name } => {
                let mut inbound = self.gateways.inbound.borrow_mut();
                if let Some(count) = inbound.get_mut(&name) {
                    *count -= 1;
                    if *count == 0 {
                        inbound.remove(&name);
                    }
                }
            }
            GatewayEvent::Discovered(list) => {
                for found in list.take() {
                    self.on_gateway_urls(&found);
                }
            }
        }
    }

    /// Handles the URLs of a cluster that a member of this cluster has gossiped.
    pub(super) fn on_gateway_gossip(self: &Rc<Self>, name: String, gateway: RemoteGateway) {
        let RemoteGateway { urls, servers } = gateway;
        let servers = KnownServers::Partial(servers.into());
        self.on_gateway_urls(&GatewayUrls { name, urls, servers, is_complete: false });
    }

    /// Handles all or some URLs of a cluster, and connects to it if it is new.
    fn on_gateway_urls(self: &Rc<Self>, found: &GatewayUrls) {
        let name = found.name.as_str();
        let options = self.options();
        let Some(gateway) = &options.gateway else {
            return tracing::error!(
                "The cluster has a gateway to {name:?}, but gateways are not configured on this \
                 server: its clients cannot reach that cluster"
            );
        };
        let is_configured = gateway.remotes.iter().any(|remote| remote.name == name);
        if gateway.name == name || (gateway.rejects_unknown && !is_configured) {
            return;
        }
        drop(options);
        let learn = |known: &mut Remote| known.learn(found);
        let changed = self.gateways.known.borrow_mut().get_mut(name).map(learn);
        // `changed` is `None` for a cluster that is not known yet. It is `Some(false)` if the
        // gossip had nothing new, and then there is nothing to pass on.
        if changed.is_none() && self.gateways.has_capacity() {
            self.add_gateway(name.to_owned(), Vec::new(), Some(found));
        } else if changed.is_none() {
            tracing::error!(
                "Ignoring gateway {name:?}: the limit is {IMPLICIT_MAX} implicit gateways"
            );
        }
        if changed != Some(false) {
            self.refresh_gateway_urls();
            self.gossip_gateways();
        }
    }

    /// Gossips the remote gateways to the local cluster.
    fn gossip_gateways(self: &Rc<Self>) {
        if !self.gateways.known.borrow().is_empty() {
            self.step_mesh(Some(Event::Gateways(self.gateways.addresses())));
        }
    }

    /// The parameters of an outbound connection.
    fn outbound_gateway(
        &self,
        name: &str,
        url: &RouteUrl,
        is_configured: bool,
        tls_name: String,
    ) -> RemoteCluster {
        let options = self.options();
        let derived = self.derived();
        let gateway = options.gateway.as_ref();
        let login = gateway.and_then(|gateway| gateway.login.as_ref());
        let (user, pass) = match (&url.user, login) {
            (Some(user), _) => (user.clone(), url.password.clone().unwrap_or_default()),
            (None, Some(login)) => (login.user.clone(), login.password.clone()),
            (None, None) => Default::default(),
        };
        let shared = derived.tls.gateways.as_ref().map(|(_, tls)| tls);
        let tls = derived.tls.gateway_remotes.get(name).or(shared);
        let retries = gateway.map_or(0, |gateway| gateway.connect_retries);
        RemoteCluster {
            name: name.to_owned(),
            url: url.address(),
            expected: self.gateways.of_dialler(name).begin_dial(url, retries),
            is_configured,
            connect: RouteConnect {
                user,
                pass,
                tls_required: tls.is_some(),
                name: self.info().server_id.clone(),
                gateway: gateway.map(|gateway| gateway.name.clone()).unwrap_or_default(),
                ..RouteConnect::default()
            },
            tls: tls.map(|tls| OutboundTls { name: tls_name, ..tls.clone() }),
        }
    }
}

/// Dials one cluster.
struct Dialler {
    control: Rc<Control>,
    shard: ShardId,
    name: String,
    is_configured: bool,
    tls_names: TlsNames,
    random: fastrand::Rng,
    events: mpsc::UnboundedReceiver<GatewayEvent>,
    /// What is known about the fault of the latest link.
    failover: Failover,
    /// The host and port of the URL whose link closed last.
    closed_url: Option<String>,
}

impl Dialler {
    async fn run(mut self) {
        let mut attempt = 0;
        let mut is_first = true;
        let mut delay = RECONNECT_DELAY;
        if self.is_configured {
            tokio::time::sleep(FIRST_DIAL_AFTER).await;
        }
        while !self.control.is_lame_duck() {
            attempt += 1;
            let has_connected = self.dial(attempt, is_first).await;
            self.control.gateways.on_round_ended(&self.name);
            self.control.gossip_gateways();
            if has_connected {
                attempt = 0;
                is_first = false;
                delay = RECONNECT_DELAY;
            } else if self.gives_up(attempt) {
                self.control.gateways.known.borrow_mut().remove(&self.name);
                return self.control.announce_jetstream_peers();
            }
            let left = match self.failover {
                // nats-server redials an implicit gateway as soon as its connection has failed.
                Failover::Abandoned(_) if !self.is_configured => Duration::ZERO,
                _ => self.failover.remaining(delay),
            };
            tokio::time::sleep(left + JITTER.mul_f64(self.random.f64())).await;
            let options = self.control.options();
            if attempt > 0
                && options.gateway.as_ref().is_some_and(|gateway| gateway.connect_backoff)
            {
                delay = (delay * 2).min(RECONNECT_DELAY_MAX);
            }
        }
    }

    /// An implicit gateway is dropped once its retries are exhausted and it has no inbound
    /// connection.
    fn gives_up(&self, attempt: u32) -> bool {
        let options = self.control.options();
        let retries = options.gateway.as_ref().map_or(0, |gateway| gateway.connect_retries);
        let has_inbound = self.control.gateways.inbound.borrow().contains_key(&self.name);
        !self.is_configured && attempt > retries && !has_inbound
    }

    /// Tries each URL until one connects, then waits for the close. Returns whether it connected.
    async fn dial(&mut self, attempt: u32, is_first: bool) -> bool {
        let mut urls = self.control.gateways.urls_of(&self.name);
        self.random.shuffle(&mut urls);
        let failover = std::mem::take(&mut self.failover);
        // Begin with a server that has just answered. End with the server that has just left,
        // because a dial of a dead host takes a second to fail.
        urls.sort_by_cached_key(|url| {
            let address = Some(url.address());
            (address.as_deref() != failover.found(), address == self.closed_url)
        });
        let is_reported = is_reported(&self.control.options(), attempt, is_first);
        let kind = if self.is_configured { "explicit" } else { "implicit" };
        for url in &urls {
            let what = format!("{kind} gateway {:?} ({})", self.name, url.address());
            let address = match resolve(url, &mut self.random).await {
                Ok(address) => address,
                Err(error) => {
                    tracing::error!("Error getting IP for {what}: {error}");
                    continue;
                }
            };
            let what = format!("{what} at {address} (attempt {attempt})");
            if is_reported {
                tracing::info!("Connecting to {what}");
            } else {
                tracing::debug!("Connecting to {what}");
            }
            self.send_dial(url, &urls, address, None);
            let error = match self.await_end().await {
                Some(GatewayEvent::Failed { error, .. }) => error,
                Some(GatewayEvent::OutboundClosed {
                    reason: CloseReason::UnexpectedServer,
                    ..
                }) => "the server there is not known as a member of that cluster".to_owned(),
                Some(GatewayEvent::OutboundClosed { reason, .. }) => {
                    if self.tls_names.on_closed(url, &urls, reason) {
                        self.control.gateways.of_dialler(&self.name).discount_dial(url);
                    }
                    self.closed_url = Some(url.address());
                    return true;
                }
                _ => return true,
            };
            if is_reported {
                tracing::error!("Error connecting to {what}: {error}");
            } else {
                tracing::debug!("Error connecting to {what}: {error}");
            }
        }
        false
    }

    /// Has the shard connect to `url`, which is one of `urls`. If `resumes` is set, the new socket
    /// is meant to resume that link, which is silent.
    fn send_dial(
        &self,
        url: &RouteUrl,
        urls: &[RouteUrl],
        address: SocketAddr,
        resumes: Option<Token>,
    ) {
        let tls_name = self.tls_names.of(url, urls);
        let cluster = self.control.outbound_gateway(&self.name, url, self.is_configured, tls_name);
        let (dial, cluster) = (self.control.gateways.next_dial(), Arc::new(cluster));
        let command = ShardCommand::DialGateway { dial, address, cluster, resumes };
        self.control.send_to(self.shard, command);
    }

    /// Waits until a dial fails or its link closes. Tries all URLs while that link is silent.
    async fn await_end(&mut self) -> Option<GatewayEvent> {
        let mut failover = Failover::default();
        loop {
            match failover.next(&mut self.events, RECONNECT_DELAY).await {
                Next::Event(Some(GatewayEvent::Failover { event, .. })) => failover.on_event(event),
                Next::Event(end) => {
                    self.failover = failover;
                    return end;
                }
                Next::Dial { session, .. } => {
                    let mut urls = self.control.gateways.urls_of(&self.name);
                    self.random.shuffle(&mut urls);
                    for url in &urls {
                        if let Ok(address) = resolve(url, &mut self.random).await {
                            self.send_dial(url, &urls, address, Some(session));
                        }
                    }
                }
            }
        }
    }
}

/// Derives the gateway options of the shard. `info` is the client INFO.
pub(super) fn rules(
    options: &Options,
    info: &ServerInfo,
    derived: &DerivedOptions,
) -> Option<Arc<GatewayRules>> {
    let gateway = options.gateway.as_ref()?;
    let (host, port) = advertised(gateway.advertise.as_ref(), &gateway.host, gateway.port);
    let own = client_urls(options).gateways;
    let of_cluster = &derived.cluster.urls.gateways;
    let is_secure = gateway.tls.is_some();
    let info = RouteInfo {
        server_id: info.server_id.clone(),
        server_name: info.server_name.clone(),
        host,
        port: port.into(),
        headers: info.headers,
        auth_required: gateway.login.is_some(),
        tls_required: is_secure,
        tls_verify: is_secure,
        max_payload: info.max_payload.into(),
        gateway: gateway.name.clone(),
        gateway_url: own.first().cloned().unwrap_or_default(),
        gateway_urls: if of_cluster.is_empty() { own } else { of_cluster.clone() },
        ringmesh_servers: derived.cluster.server_ids(&info.server_id),
        ringmesh_jetstream: Some(match &options.jetstream {
            None => JetStreamRole::Disabled,
            Some(_) if !options.has_routes() => JetStreamRole::Standalone,
            Some(jetstream) => JetStreamRole::Member { domain: jetstream.domain.clone() },
        }),
        ..RouteInfo::of_gateway()
    };
    let names = || gateway.remotes.iter().map(|remote| remote.name.clone()).collect();
    let user = gateway.login.as_ref().map(|login| &login.user);
    let urls = gateway.remotes.iter().flat_map(|remote| &remote.urls);
    Some(Arc::new(GatewayRules {
        names: gateway.tls.as_ref().and_then(|tls| server_names(tls, user, urls)),
        auth: Arc::new(authenticator(gateway)),
        tls: derived.tls.gateways.as_ref().map(|(tls, _)| Arc::clone(tls)),
        info,
        known: gateway.rejects_unknown.then(names),
    }))
}

/// The authenticator for inbound gateways.
fn authenticator(gateway: &GatewayOptions) -> Authenticator {
    // If the peer's certificate identifies it, no password is checked.
    let is_mapped = gateway.tls.as_ref().is_some_and(TlsOptions::maps_servers);
    let method = match &gateway.login {
        Some(login) if !is_mapped => AuthMethod::User(User {
            name: login.user.clone(),
            password: login.password.clone(),
            ..User::default()
        }),
        _ => AuthMethod::None,
    };
    Authenticator::new(AuthConfig {
        method,
        no_auth_user: None,
        allows_anonymous: false,
        permissions: None,
        timeout: gateway.effective_auth_timeout(),
    })
}
