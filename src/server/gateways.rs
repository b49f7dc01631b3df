//! Other clusters: one server of each is dialled, and again when the connection has ended.
//!
//! A task for each cluster takes turns with the first shard: it finds an address, and the shard dials it and reports the
//! end. Clusters that the configuration does not name are told by their own servers, or by others.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use crate::auth::{AuthConfig, AuthMethod, Authenticator, User};
use crate::base::report::GatewaySettings;
use crate::config::{GatewayOptions, Options, RouteUrl};
use crate::conn::gateway::{GatewayEvent, GatewayRules, GatewayUrls, RemoteCluster};
use crate::conn::peer::OutboundTls;
use crate::conn::route::RouteCommand;
use crate::proto::gateway_handshake::GatewayInfo;
use crate::proto::info::ServerInfo;
use crate::proto::route_info::RouteConnect;
use crate::server::mesh::{Event, RemoteGateways};
use crate::shard::ShardCommand;

use super::cluster::client_urls;
use super::control::Control;
use super::facts::{DerivedOptions, TLS_TIMEOUT_DEFAULT, advertised};
use super::hubs::{is_reported, resolve};
use super::listener::address;

/// The other members of the cluster have this time to come before others are dialled.
const FIRST_DIAL_AFTER: Duration = Duration::from_secs(1);
/// The pause before a cluster is dialled again.
const PAUSE: Duration = Duration::from_secs(1);
/// With `connect_backoff`, the longest one.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// A part of the pause that is left to chance, so that many servers do not come at once.
const SPREAD: Duration = Duration::from_millis(100);
/// Clusters that are known by hearsay.
const HEARD_MAX: usize = 64;
/// URLs of a cluster.
const URLS_MAX: usize = 128;

/// The clusters that this server knows, by their names.
#[derive(Default)]
pub(super) struct Gateways {
    known: RefCell<BTreeMap<String, Known>>,
    /// How many servers of each are connected here.
    inbound: RefCell<BTreeMap<String, usize>>,
    dials: Cell<u64>,
}

struct Known {
    /// Its URLs of the configuration; none where that does not name it.
    configured: Vec<RouteUrl>,
    /// Those that servers have told.
    told: Vec<RouteUrl>,
    reports: mpsc::UnboundedSender<GatewayEvent>,
}

impl Known {
    fn urls(&self) -> impl Iterator<Item = &RouteUrl> {
        self.configured.iter().chain(&self.told)
    }

    /// Learns where servers of the cluster listen: all of them, or some. Says whether that is news.
    fn learn(&mut self, addresses: &[String], are_all: bool) -> bool {
        let before = self.told.clone();
        if are_all {
            self.told.clear();
        }
        for address in addresses {
            // The credentials are the same at each of them.
            let url = match self.configured.first() {
                Some(known) => known.at(address),
                None => RouteUrl::of_address(address),
            };
            let Some(url) = url else { continue };
            let is_new = self.urls().all(|known| known.address() != url.address());
            if is_new && self.told.len() < URLS_MAX {
                self.told.push(url);
            }
        }
        self.told != before
    }
}

impl Gateways {
    /// Where others are told that the clusters listen.
    fn places(&self) -> RemoteGateways {
        let known = self.known.borrow();
        let urls = |known: &Known| known.urls().map(RouteUrl::address).collect();
        known.iter().map(|(name, known)| (name.clone(), urls(known))).collect()
    }

    /// Where a cluster listens.
    fn urls_of(&self, name: &str) -> Vec<RouteUrl> {
        self.known.borrow().get(name).into_iter().flat_map(Known::urls).cloned().collect()
    }

    /// Whether one more cluster may be known by hearsay.
    fn has_room(&self) -> bool {
        let known = self.known.borrow();
        known.values().filter(|known| known.configured.is_empty()).count() < HEARD_MAX
    }

    /// Something happened to the connection that was dialled.
    fn report(&self, name: &str, event: GatewayEvent) {
        if let Some(known) = self.known.borrow().get(name) {
            // Its task may have ended: a server that leaves dials no more.
            let _ = known.reports.send(event);
        }
    }

    fn next_dial(&self) -> u64 {
        self.dials.set(self.dials.get() + 1);
        self.dials.get()
    }
}

impl Control {
    /// Dials all clusters that the configuration names, and goes on for as long as the server runs.
    pub(super) fn dial_gateways(self: &Rc<Self>) {
        let remotes = self.options().gateway.as_ref().map(|gateway| gateway.remotes.clone());
        for remote in remotes.into_iter().flatten() {
            self.meet(remote.name, remote.urls, &[]);
        }
        self.tell_members_of_gateways();
    }

    /// A cluster is known, and dialled from now on.
    fn meet(self: &Rc<Self>, name: String, configured: Vec<RouteUrl>, told: &[String]) {
        let (reports, events) = mpsc::unbounded_channel();
        let is_configured = !configured.is_empty();
        let mut known = Known { configured, told: Vec::new(), reports };
        known.learn(told, true);
        self.gateways.known.borrow_mut().insert(name.clone(), known);
        let (control, random) = (Rc::clone(self), self.random());
        let dialler = Dialler { control, name, is_configured, random, events };
        tokio::task::spawn_local(dialler.run());
    }

    /// Something happened to a gateway.
    pub(super) fn on_gateway(self: &Rc<Self>, event: GatewayEvent) {
        match event {
            GatewayEvent::Failed { ref name, .. } | GatewayEvent::OutboundClosed { ref name } => {
                self.gateways.report(&name.clone(), event);
            }
            GatewayEvent::InboundRegistered { name, conn } => {
                let id = &self.info().server_id;
                let mut bytes = Vec::new();
                for (other, urls) in self.gateways.places() {
                    if other != name {
                        GatewayInfo::gossip(id, &other, urls).encode(&mut bytes);
                    }
                }
                self.tell_first(ShardCommand::Route(RouteCommand::Send { token: conn, bytes }));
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
                for GatewayUrls { name, urls, is_complete } in list.take() {
                    self.hear_of_cluster(&name, &urls, is_complete);
                }
            }
        }
    }

    /// A server has told where a cluster listens: all of its servers, or some. One that is new is dialled.
    pub(super) fn hear_of_cluster(self: &Rc<Self>, name: &str, told: &[String], is_complete: bool) {
        let is_refused = self.options().gateway.as_ref().is_none_or(|gateway| {
            let is_configured = gateway.remotes.iter().any(|remote| remote.name == name);
            gateway.name == name || (gateway.rejects_unknown && !is_configured)
        });
        if is_refused {
            return;
        }
        let learn = |known: &mut Known| known.learn(told, is_complete);
        let is_news = self.gateways.known.borrow_mut().get_mut(name).map(learn);
        if is_news.is_none() && self.gateways.has_room() {
            self.meet(name.to_owned(), Vec::new(), told);
        }
        if is_news != Some(false) {
            self.tell_members_of_gateways();
        }
    }

    /// Other members of this server's cluster dial the same clusters.
    fn tell_members_of_gateways(self: &Rc<Self>) {
        let places = self.gateways.places();
        if !places.is_empty() {
            self.ask_mesh(Some(Event::Gateways(places)));
        }
    }

    /// The cluster as the shard that dials it must know it.
    fn introduction(&self, name: &str, url: &RouteUrl, is_configured: bool) -> RemoteCluster {
        let (options, known) = (self.options(), self.known());
        let gateway = options.gateway.as_ref();
        let login = gateway.and_then(|gateway| gateway.login.as_ref());
        let (user, pass) = match (&url.user, login) {
            (Some(user), _) => (user.clone(), url.password.clone().unwrap_or_default()),
            (None, Some(login)) => (login.user.clone(), login.password.clone()),
            (None, None) => Default::default(),
        };
        let tls = known.tls.gateways.as_ref();
        RemoteCluster {
            name: name.to_owned(),
            is_configured,
            connect: RouteConnect {
                user,
                pass,
                tls_required: tls.is_some(),
                name: self.info().server_id.clone(),
                gateway: gateway.map(|gateway| gateway.name.clone()).unwrap_or_default(),
                ..RouteConnect::default()
            },
            tls: tls.map(|(_, tls)| OutboundTls {
                name: self.certified_name(name, url),
                ..tls.clone()
            }),
        }
    }

    /// The name that a server's certificate must show. Servers that were told of have an address alone: a name that the
    /// configuration has for their cluster stands for it.
    fn certified_name(&self, cluster: &str, url: &RouteUrl) -> String {
        let is_name = |url: &&RouteUrl| url.host.parse::<IpAddr>().is_err();
        let urls = self.gateways.urls_of(cluster);
        let named = Some(url).filter(is_name).or_else(|| urls.iter().find(is_name));
        named.unwrap_or(url).host.clone()
    }
}

/// Dials one cluster.
struct Dialler {
    control: Rc<Control>,
    name: String,
    is_configured: bool,
    random: fastrand::Rng,
    events: mpsc::UnboundedReceiver<GatewayEvent>,
}

impl Dialler {
    async fn run(mut self) {
        let (mut attempt, mut is_first, mut pause) = (0, true, PAUSE);
        if self.is_configured {
            tokio::time::sleep(FIRST_DIAL_AFTER).await;
        }
        while !self.control.is_lame_duck() {
            attempt += 1;
            if self.dial(attempt, is_first).await {
                (attempt, is_first, pause) = (0, false, PAUSE);
            } else if self.gives_up(attempt) {
                self.control.gateways.known.borrow_mut().remove(&self.name);
                return;
            }
            tokio::time::sleep(pause + SPREAD.mul_f64(self.random.f64())).await;
            let options = self.control.options();
            if attempt > 0 && options.gateway.as_ref().is_some_and(|it| it.connect_backoff) {
                pause = (pause * 2).min(PAUSE_MAX);
            }
        }
    }

    /// Whether a cluster that others told of is not dialled again: it does not answer, and none of its servers is here.
    fn gives_up(&self, attempt: u32) -> bool {
        let options = self.control.options();
        let retries = options.gateway.as_ref().map_or(0, |gateway| gateway.connect_retries);
        let is_here = self.control.gateways.inbound.borrow().contains_key(&self.name);
        !self.is_configured && attempt > retries && !is_here
    }

    /// Tries all URLs until a connection is made, and waits for its end. Says whether there was one.
    async fn dial(&mut self, attempt: u32, is_first: bool) -> bool {
        let mut urls = self.control.gateways.urls_of(&self.name);
        self.random.shuffle(&mut urls);
        let is_reported = is_reported(&self.control.options(), attempt, is_first);
        let kind = if self.is_configured { "explicit" } else { "implicit" };
        for url in urls {
            let what = format!("{kind} gateway {:?} ({})", self.name, url.address());
            let address = match resolve(&url, &mut self.random).await {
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
            let cluster = self.control.introduction(&self.name, &url, self.is_configured);
            let (dial, cluster) = (self.control.gateways.next_dial(), Arc::new(cluster));
            self.control.tell_first(ShardCommand::DialGateway { dial, address, cluster });
            match self.events.recv().await {
                Some(GatewayEvent::Failed { error, .. }) if is_reported => {
                    tracing::error!("Error connecting to {what}: {error}");
                }
                Some(GatewayEvent::Failed { error, .. }) => {
                    tracing::debug!("Error connecting to {what}: {error}");
                }
                _ => return true,
            }
        }
        false
    }
}

/// How servers of other clusters connect, and what they are told. `info` is that for clients.
pub(super) fn rules(
    options: &Options,
    info: &ServerInfo,
    known: &DerivedOptions,
) -> Option<Arc<GatewayRules>> {
    let gateway = options.gateway.as_ref()?;
    let (host, port) = advertised(gateway.advertise.as_ref(), &gateway.host, gateway.port);
    let own = client_urls(options).gateways;
    let of_cluster = &known.cluster.urls.gateways;
    let is_secure = gateway.tls.is_some();
    let info = GatewayInfo {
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
        ..GatewayInfo::own()
    };
    let names = || gateway.remotes.iter().map(|remote| remote.name.clone()).collect();
    Some(Arc::new(GatewayRules {
        auth: Arc::new(log_ins(gateway)),
        tls: known.tls.gateways.as_ref().map(|(tls, _)| Arc::clone(tls)),
        info,
        known: gateway.rejects_unknown.then(names),
    }))
}

/// The same for the monitor.
pub(super) fn settings(gateway: &GatewayOptions, known: &DerivedOptions) -> GatewaySettings {
    let tls = gateway.tls.as_ref();
    let advertise = gateway.advertise.as_ref();
    GatewaySettings {
        name: gateway.name.clone(),
        host: gateway.host.clone(),
        port: gateway.port,
        auth_timeout: auth_timeout(gateway).as_secs_f64(),
        tls_timeout: tls.map_or(TLS_TIMEOUT_DEFAULT, |tls| tls.timeout.as_secs_f64()),
        is_secure: tls.is_some(),
        advertise: advertise
            .map(|it| address(&it.host, it.port.unwrap_or(gateway.port)))
            .unwrap_or_default(),
        connect_retries: gateway.connect_retries,
        rejects_unknown: gateway.rejects_unknown,
        remotes: gateway
            .remotes
            .iter()
            .map(|it| (it.name.clone(), it.urls.iter().map(RouteUrl::address).collect()))
            .collect(),
        tls_cert_not_after: known.tls.gateways.as_ref().and_then(|(tls, _)| tls.not_after),
    }
}

/// How long a server may take to log in.
fn auth_timeout(gateway: &GatewayOptions) -> Duration {
    let tls = gateway.tls.as_ref();
    let usual = tls.map_or(TLS_TIMEOUT_DEFAULT, |tls| tls.timeout.as_secs_f64() + 1.0);
    gateway.auth_timeout.unwrap_or_else(|| Duration::from_secs_f64(usual))
}

/// Decides which servers of other clusters may log in.
fn log_ins(gateway: &GatewayOptions) -> Authenticator {
    let method = match &gateway.login {
        Some(login) => AuthMethod::User(User {
            name: login.user.clone(),
            password: login.password.clone(),
            ..User::default()
        }),
        None => AuthMethod::None,
    };
    Authenticator::new(AuthConfig {
        method,
        no_auth_user: None,
        lets_anonymous_in: false,
        permissions: None,
        timeout: auth_timeout(gateway),
    })
}
