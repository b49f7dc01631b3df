//! Outbound leaf node connections.
//!
//! A *remote* is an entry of `leafnodes.remotes`. Each remote has a task on the control thread,
//! which resolves an address and has a shard connect to it. After a failure or a close, the task
//! waits and tries the next URL. For a Unix socket or a proxy, the task connects by itself, and
//! hands the connection to the shard.
//!
//! A hub advertises the URLs of its cluster, and each list replaces the previous list.
//! [`KnownServers`] decides which server may answer at such a URL.
//!
//! A connection to a Ringmesh hub has a resumable session. If the link stays silent, the task tries
//! the other URLs meanwhile.
//!
//! Extending the hub's JetStream is safe for an account only if the hub binds the remote to its
//! account of the same name, so the task records what the hub says about that.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::UserKey;
use ringmesh_auth::jwt::{self, Jwt};
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ShardId;
use ringmesh_base::report::ReportRequest;
use ringmesh_config::{LeafProxy, LeafRemote, Options, RemoteCredentials, RouteUrl};
use ringmesh_conn::leaf::{Hub, HubEvent, HubId, HubUrls};
use ringmesh_conn::peer::{ExpectedServer, KnownServers, OutboundTls};
use ringmesh_monitor::Source as _;
use ringmesh_proto::hub_handshake::HubConnect;
use ringmesh_proto::leaf_handshake::ExtensionRequest;
use ringmesh_ring::Token;
use ringmesh_ring::socket::UNIX_PEER;
use ringmesh_shard::{HubConnection, ShardCommand};
use ringmesh_transport::websocket::upgrade::ClientHandshake;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use super::account_lookup::Lookups;
use super::control::Control;
use super::failover::{Failover, Next};
use super::leaf_proxy::Tunnel;
use super::tls_names::TlsNames;

/// Maximum jitter, which prevents synchronized reconnects.
const JITTER_MAX: Duration = Duration::from_secs(1);
/// Maximum URLs per remote, including discovered ones. Any one of them suffices to reach the hub.
const URLS_MAX: usize = 128;
/// Unlike routes and gateways, a remote has no option `connect_retries`.
const CONNECT_RETRIES: u32 = 0;

/// The connection tasks of the configured remotes.
#[derive(Default)]
pub(super) struct LeafRemotes {
    /// The tasks, by an index that is never reused, so that late events of a removed remote are
    /// ignored.
    tasks: RefCell<BTreeMap<usize, Task>>,
    next_index: Cell<usize>,
}

struct Task {
    remote: LeafRemote,
    /// Whether the remote leads to the hub whose JetStream this server extends.
    extends: bool,
    shard: ShardId,
    events: mpsc::UnboundedSender<HubEvent>,
    handle: AbortHandle,
    /// Where the remote led at its last handshake; `None` before the first.
    hub: Option<HubId>,
    is_connected: bool,
}

impl LeafRemotes {
    /// Disconnects the remotes that are no longer configured, and dials the new ones. A remote
    /// whose options have changed is disconnected and dialled again.
    pub(super) fn reconcile(&self, control: &Rc<Control>) {
        let configured = control.options().leaf_remotes.clone();
        let mut tasks = self.tasks.borrow_mut();
        tasks.retain(|index, task| {
            let is_configured = configured.contains(&task.remote)
                && control.options().is_extension_remote(&task.remote) == task.extends;
            if !is_configured {
                task.handle.abort();
                control.send_to(task.shard, ShardCommand::CloseHub { index: *index });
            }
            is_configured
        });
        for remote in configured {
            if !tasks.values().any(|task| task.remote == remote) {
                let index = self.next_index.replace(self.next_index.get() + 1);
                tasks.insert(index, Task::spawn(control, index, remote));
            }
        }
    }

    /// Forwards a connection event to the remote's task.
    pub(super) fn on_event(&self, index: usize, event: HubEvent) {
        if let Some(task) = self.tasks.borrow_mut().get_mut(&index) {
            match &event {
                HubEvent::Bound { hub, .. } => {
                    task.hub = Some(hub.clone());
                    task.is_connected = true;
                }
                HubEvent::Standby(hub) => task.hub = Some(hub.clone()),
                HubEvent::Ended { .. } | HubEvent::Failed { .. } => task.is_connected = false,
                HubEvent::Failover { .. } | HubEvent::Redial { .. } => {}
            }
            // Sending fails if the task has exited, as it does in lame duck mode.
            crate::ignore_closed(task.events.send(event));
        }
    }

    /// The enabled remotes that are neither connected nor the standby of a connected remote.
    pub(super) fn disconnected(&self) -> Vec<LeafRemote> {
        let tasks = self.tasks.borrow();
        let is_served = |task: &Task| {
            task.is_connected || tasks.values().any(|other| task.stands_by_for(other))
        };
        tasks.values().filter(|task| !is_served(task)).map(|task| task.remote.clone()).collect()
    }
}

impl Task {
    /// Whether `other` has the only connection that the two remotes need.
    fn stands_by_for(&self, other: &Self) -> bool {
        other.is_connected
            && !self.remote.is_hub
            && self.hub == other.hub
            && self.remote.account == other.remote.account
    }

    fn spawn(control: &Rc<Control>, index: usize, remote: LeafRemote) -> Self {
        let (sender, events) = mpsc::unbounded_channel();
        let mut random = control.random();
        let mut urls = remote.urls.clone();
        if !remote.no_randomize {
            random.shuffle(&mut urls);
        }
        let control = Rc::clone(control);
        let shard = control.assign_shard();
        let extends = control.options().is_extension_remote(&remote);
        let dialler = Dialler {
            control,
            shard,
            index,
            remote: remote.clone(),
            extends,
            has_logged_hint: false,
            dials: 0,
            urls,
            servers: KnownServers::default(),
            discovered_dials: BTreeMap::new(),
            tls_names: TlsNames::default(),
            random,
            events,
        };
        let handle = tokio::task::spawn_local(dialler.run()).abort_handle();
        Self { remote, extends, shard, events: sender, handle, hub: None, is_connected: false }
    }
}

/// Dials one hub.
struct Dialler {
    control: Rc<Control>,
    shard: ShardId,
    index: usize,
    remote: LeafRemote,
    extends: bool,
    /// Whether `log_missing_hint` has logged its advice about `extension_hint`.
    has_logged_hint: bool,
    /// The number of dials so far, which is the id of the latest.
    dials: u64,
    /// The configured and discovered URLs, rotated after each attempt.
    urls: Vec<RouteUrl>,
    /// The servers that listened at the discovered URLs when the hub advertised them.
    servers: KnownServers,
    /// How often each of those addresses has been dialled since.
    discovered_dials: BTreeMap<String, u32>,
    tls_names: TlsNames,
    random: fastrand::Rng,
    events: mpsc::UnboundedReceiver<HubEvent>,
}

impl Dialler {
    async fn run(mut self) {
        let mut attempt = 0;
        let mut is_first = true;
        // After a reload, another shard may still have the old connection to this hub, and our new
        // connection would be taken for a duplicate. Shards execute commands in order, so once all
        // have answered an empty report, they have closed the old connection.
        self.control.reports(ReportRequest::default()).await;
        while !self.control.is_lame_duck() {
            let Some(url) = self.urls.first().cloned() else { return };
            self.urls.rotate_left(1);
            attempt += 1;
            match self.connect(&url).await {
                Ok(delay) => {
                    attempt = 0;
                    is_first = false;
                    tokio::time::sleep(delay).await;
                }
                Err(error) => {
                    self.log_failure(&url, attempt, is_first, &error);
                    tokio::time::sleep(self.remote.reconnect + self.jitter()).await;
                }
            }
        }
    }

    /// Random jitter for the reconnect delay.
    fn jitter(&mut self) -> Duration {
        self.remote.reconnect.min(JITTER_MAX).mul_f64(self.random.f64())
    }

    /// Records a dial of `url`, and returns which server may answer it.
    fn begin_dial(&mut self, url: &RouteUrl) -> ExpectedServer {
        if self.remote.urls.contains(url) || has_host_name(url) {
            return ExpectedServer::Any;
        }
        let dials = self.discovered_dials.entry(url.address()).or_default();
        let expected = self.servers.expected(*dials, CONNECT_RETRIES);
        *dials = dials.saturating_add(1);
        expected
    }

    /// Has the shard connect to `url`. `resumes` is the link that is silent, if any.
    async fn dial(&mut self, url: &RouteUrl, resumes: Option<Token>) -> Result<Arc<Hub>, String> {
        let expected = self.begin_dial(url);
        let is_direct = !url.is_unix() && self.remote.proxy.is_none();
        let address = if is_direct { Some(resolve(url, &mut self.random).await?) } else { None };
        let shown = address
            .filter(|address| url.host.parse() != Ok(address.ip()))
            .map_or_else(String::new, |address| format!(" ({address})"));
        let at = url.address();
        tracing::debug!("Trying to connect as leafnode to remote server on {at:?}{shown}");
        Lookups::load_missing(&self.control, &self.remote.account).await;
        let hub = Arc::new(self.hub(url, expected)?);
        self.dials += 1;
        let command = match address {
            Some(address) => {
                ShardCommand::DialHub { dial: self.dials, address, hub: Arc::clone(&hub), resumes }
            }
            None => self.open(url, &hub, resumes).await?,
        };
        self.control.send_to(self.shard, command);
        Ok(hub)
    }

    /// Connects and waits for the close. Returns the reconnect delay.
    async fn connect(&mut self, url: &RouteUrl) -> Result<Duration, String> {
        let hub = self.dial(url, None).await?;
        let at = url.address();
        let mut failover = Failover::default();
        loop {
            let interval = self.remote.reconnect + self.jitter();
            let event = match failover.next(&mut self.events, interval).await {
                Next::Event(event) => event.ok_or("the server is shutting down")?,
                Next::Dial { session, round } => {
                    // The link is silent. Try the URLs in turn, and offer to resume its session.
                    let other = self.urls[round % self.urls.len()].clone();
                    if let Err(error) = self.dial(&other, Some(session)).await {
                        tracing::debug!("Error trying to reach {:?}: {error}", other.address());
                    }
                    continue;
                }
            };
            match event {
                HubEvent::Failover { event, advertised } => {
                    self.learn(url, advertised);
                    failover.on_event(event);
                }
                // The handshake is complete. `shares_domain` says that the hub has bound us to its
                // system account and has JetStream in our domain, so we could extend it.
                HubEvent::Bound { account, shares_domain, .. } => {
                    if self.remote.account != self.control.options().system_account {
                        self.check_binding(&at, &account);
                    } else if shares_domain {
                        self.log_missing_hint(&at);
                    }
                }
                // The shard wants to resume the session, but cannot open the connection itself.
                HubEvent::Redial { session } => {
                    let command =
                        self.open(url, &hub, Some(session)).await.unwrap_or_else(|error| {
                            tracing::debug!(
                                "Error trying to resume the session with {at:?}: {error}"
                            );
                            ShardCommand::RedialFailed(session)
                        });
                    self.control.send_to(self.shard, command);
                }
                // Only a discovered URL expects certain servers, so the configured URLs remain.
                HubEvent::Ended { reason: CloseReason::UnexpectedServer, .. } => {
                    tracing::info!(
                        "Forgetting the discovered leafnode URL {at:?}: the server there is not \
                         known as a member of the hub's cluster"
                    );
                    self.urls.retain(|other| other != url);
                    return Ok(Duration::ZERO);
                }
                HubEvent::Ended { reason, reconnect_delay, advertised } => {
                    if self.tls_names.on_closed(url, &self.urls, reason)
                        && let Some(dials) = self.discovered_dials.get_mut(&at)
                    {
                        *dials = dials.saturating_sub(1);
                    }
                    self.learn(url, advertised);
                    // If another hub has answered during the fault, dial that hub next.
                    let is_found = |other: &RouteUrl| Some(&*other.address()) == failover.found();
                    if let Some(position) = self.urls.iter().position(is_found) {
                        self.urls.rotate_left(position);
                    }
                    // Jitter keeps two servers from repeatedly dialling each other at once.
                    let delay = reconnect_delay.map(|delay| delay + self.jitter());
                    return Ok(delay.unwrap_or_else(|| failover.remaining(self.remote.reconnect)));
                }
                HubEvent::Standby(_) => {}
                HubEvent::Failed { error } => return Err(error),
            }
        }
    }

    /// Connects through the proxy, or else to a Unix socket. Returns the command that hands the
    /// connection to the shard.
    async fn open(
        &self,
        url: &RouteUrl,
        hub: &Arc<Hub>,
        resumes: Option<Token>,
    ) -> Result<ShardCommand, String> {
        let connection = match &self.remote.proxy {
            Some(proxy) => self.tunnel(proxy, url)?.open().await?,
            None => {
                let socket = crate::unix_socket::dial(&url.path)?;
                HubConnection { socket, peer: UNIX_PEER, received: Vec::new() }
            }
        };
        Ok(ShardCommand::AdoptHub {
            connection: Box::new(connection),
            hub: Arc::clone(hub),
            resumes,
        })
    }

    /// The settings for a tunnel through the proxy, with the certificates that are loaded now.
    fn tunnel(&self, proxy: &LeafProxy, url: &RouteUrl) -> Result<Tunnel, String> {
        let options = self.control.options();
        let position = options.leaf_remotes.iter().position(|remote| *remote == self.remote);
        let tls = position.and_then(|at| self.control.derived().tls.hub_proxies.get(at).cloned());
        let tls_timeout = ringmesh_config::TLS_TIMEOUT_DEFAULT;
        Ok(Tunnel {
            proxy: proxy.url.clone(),
            target: url.address(),
            timeout: proxy.timeout.unwrap_or(self.remote.dial_timeout),
            tls: tls.ok_or("the remote is gone")?,
            tls_timeout: proxy.tls.as_ref().map_or(tls_timeout, |tls| tls.timeout),
            write_deadline: options.leaf_write_limit.deadline.unwrap_or(options.write_deadline),
        })
    }

    /// The hub at `at` has bound this remote to its account `bound`. Records whether that is the
    /// local account's name, and logs why JetStream is not extended over this remote, if it is not.
    fn check_binding(&self, at: &str, bound: &str) {
        let local = &self.remote.account;
        if self.extends {
            self.control.record_binding(&self.remote, bound == local);
        }
        let accounts = Arc::clone(&self.control.derived().accounts);
        let has_jetstream =
            accounts.find(local.as_bytes()).is_some_and(|id| accounts.get(id).jetstream);
        if !has_jetstream || !self.control.options().extends_jetstream() {
            return;
        }
        if !self.extends {
            tracing::warn!(
                "JetStream is not extended over the remote {at:?} of account {local:?}: its hosts, \
                 ports and paths are not those of the system account's remote. The account has \
                 JetStream only if it also has a remote with those"
            );
        } else if bound != local {
            tracing::error!(
                "JetStream is not extended over the remote {at:?} of account {local:?}: the hub \
                 binds it to account {bound:?}. The account has JetStream only if its name is the \
                 same on both sides"
            );
        }
    }

    /// Explains, once, why a hub in this server's domain is not extended.
    fn log_missing_hint(&mut self, at: &str) {
        let options = self.control.options();
        let has_no_hint =
            options.jetstream.as_ref().is_some_and(|jetstream| jetstream.will_extend.is_none());
        if !has_no_hint || std::mem::replace(&mut self.has_logged_hint, true) {
            return;
        }
        let text = format!(
            "JetStream is not extended to the hub {at:?}, and each side serves its own clients. To \
             extend it, set extension_hint: will_extend on every server of this leaf node, or else \
             no_extend to silence this message"
        );
        // nats-server extends without a hint only in a cluster.
        if options.has_routes() {
            tracing::warn!("{text}");
        } else {
            tracing::info!("{text}");
        }
    }

    /// The parameters of an outbound connection, including its CONNECT.
    fn hub(&self, url: &RouteUrl, expected: ExpectedServer) -> Result<Hub, String> {
        let options = self.control.options();
        let derived = self.control.derived();
        let info = self.control.info();
        let key = self.remote.key.as_ref().map(user_key).transpose()?;
        let jwt = key.as_ref().and_then(UserKey::jwt).map(str::to_owned);
        let position = options.leaf_remotes.iter().position(|remote| *remote == self.remote);
        let tls = position.and_then(|at| derived.tls.hubs.get(at)).ok_or("the remote is gone")?;
        let account = derived.accounts.find_present(&self.remote.account);
        let is_required = tls.is_required || matches!(url.scheme.as_str(), "tls" | "wss");
        let websocket = url.is_websocket().then(|| ClientHandshake {
            host: url.address(),
            path: url.path.clone(),
            compression: self.remote.ws_compression,
            no_masking: self.remote.ws_no_masking,
        });
        // With WebSocket, TLS always comes first, because the HTTP upgrade runs inside it.
        let handshake_first = tls.handshake_first || (is_required && websocket.is_some());
        let is_system = self.remote.account == options.system_account;
        Ok(Hub {
            index: self.index,
            url: url.address(),
            expected,
            account: account
                .ok_or_else(|| format!("there is no account {}", self.remote.account))?,
            connect: HubConnect {
                // A JWT names its user.
                nkey: if jwt.is_none() { key.as_ref().map(UserKey::public) } else { None },
                jwt,
                user: url.user.clone(),
                pass: url.password.clone(),
                // A user without a password may be a token.
                auth_token: if url.password.is_none() { url.user.clone() } else { None },
                server_id: info.server_id.clone(),
                domain: options
                    .jetstream
                    .as_ref()
                    .map_or_else(String::new, |jetstream| jetstream.domain.clone()),
                name: info.server_name.clone(),
                is_hub: self.remote.is_hub,
                cluster: derived.cluster.name.clone(),
                headers: !options.no_header_support,
                deny_pub: self.remote.deny_imports.clone(),
                isolate: self.remote.requests_isolation,
                remote_account: self.remote.account.clone(),
                ringmesh_extension: self.extends.then_some(ExtensionRequest { is_system }),
                ..HubConnect::default()
            },
            key,
            is_isolated: self.remote.is_isolated,
            dial_timeout: self.remote.dial_timeout,
            is_proxied: self.remote.proxy.is_some(),
            first_info_timeout: self.remote.first_info_timeout,
            denied_exports: self.remote.deny_exports.clone(),
            compression: self.remote.compression.clone(),
            websocket,
            tls: OutboundTls {
                is_required,
                handshake_first,
                name: self.tls_names.of(url, &self.urls),
                ..tls.clone()
            },
        })
    }

    /// Logs a failed attempt: as an error if `is_reported` selects it, and otherwise at debug
    /// level.
    fn log_failure(&self, url: &RouteUrl, attempt: u32, is_first: bool, error: &str) {
        let at = url.address();
        let text = format!(
            "Error trying to connect as leafnode to remote server {at:?} (attempt {attempt}): {error}"
        );
        if is_reported(&self.control.options(), attempt, is_first) {
            tracing::error!("{text}");
        } else {
            tracing::debug!("{text}");
        }
    }

    /// Replaces the discovered URLs, which inherit the credentials of `from`.
    fn learn(&mut self, from: &RouteUrl, advertised: Option<HubUrls>) {
        // The connection may have ended before the hub advertised any.
        let Some(HubUrls { urls: discovered, servers }) = advertised else { return };
        // The credentials of a Unix socket's URL were not meant to cross a network.
        if self.remote.ignores_discovered || from.is_unix() {
            return;
        }
        let discovered: Vec<_> = discovered.iter().filter_map(|address| from.at(address)).collect();
        let is_current =
            |url: &RouteUrl| discovered.iter().any(|new| new.address() == url.address());
        self.urls.retain(|url| self.remote.urls.contains(url) || is_current(url));
        self.servers.update(servers);
        self.discovered_dials.clear();
        for url in discovered {
            let is_known = self.urls.iter().any(|derived| derived.address() == url.address());
            if !is_known && self.urls.len() < URLS_MAX {
                // `from` is last after the rotation, and stays last: it has just failed.
                self.urls.insert(self.urls.len() - 1, url);
            }
        }
    }
}

/// Whether `url` has a host name, and not an IP address. The name is resolved for each dial, so it
/// introduces whoever answers, such as a server that has restarted with a new id.
pub(super) fn has_host_name(url: &RouteUrl) -> bool {
    // Every IPv6 address has a colon, including those with a zone, which do not parse.
    !url.host.contains(':') && url.host.parse::<std::net::Ipv4Addr>().is_err()
}

/// Resolves the host and picks a random address.
pub(super) async fn resolve(
    url: &RouteUrl,
    random: &mut fastrand::Rng,
) -> Result<SocketAddr, String> {
    let host = url.host.as_str();
    let found = tokio::net::lookup_host((host, url.port)).await;
    let found = found.map_err(|error| format!("lookup for host {host:?}: {error}"))?;
    let found: Vec<SocketAddr> = found.collect();
    random.choice(found).ok_or_else(|| format!("lookup for host {host:?}: no addresses"))
}

/// Whether to log this attempt above debug level: the first attempt, and then every nth.
///
/// `is_first` says that the connection has never been established. Then n is
/// `connect_error_reports`, and otherwise `reconnect_error_reports`.
pub(super) fn is_reported(options: &Options, attempt: u32, is_first: bool) -> bool {
    let every =
        if is_first { options.connect_error_reports } else { options.reconnect_error_reports };
    attempt == 1 || attempt.is_multiple_of(u32::try_from(every).unwrap_or(1).max(1))
}

/// Logs the remotes whose restrictions can silently break JetStream or system requests.
pub(super) fn log_restrictions(options: &Options) {
    for remote in &options.leaf_remotes {
        let is_system = remote.account == options.system_account;
        for (kind, denied) in [("export", &remote.deny_exports), ("import", &remote.deny_imports)] {
            if is_system && !denied.is_empty() {
                tracing::info!("Remote for System Account uses restricted {kind} permissions");
            }
        }
        if let Some(key @ RemoteCredentials::File(path)) = &remote.key
            && user_key(key).is_ok_and(|key| has_permissions(&key))
        {
            let account = &remote.account;
            let whom =
                if is_system { "System Account".into() } else { format!("Account {account}") };
            tracing::info!(
                "LeafNode Remote for {whom} uses credentials file {path:?} with restricted \
                 permissions"
            );
        }
    }
}

fn has_permissions(key: &UserKey) -> bool {
    key.jwt().and_then(|text| Jwt::<jwt::User>::decode(text).ok()).is_some_and(|user| {
        let jwt::Rights { r#pub, sub, resp, .. } = user.claims.rights;
        resp.is_some()
            || [r#pub, sub].iter().any(|rules| !rules.allow.is_empty() || !rules.deny.is_empty())
    })
}

/// The key to log in with. A file is read each time, as its JWT may have been renewed.
fn user_key(key: &RemoteCredentials) -> Result<UserKey, String> {
    match key {
        RemoteCredentials::Seed(seed) => {
            UserKey::from_seed(seed).map_err(|error| error.to_string())
        }
        RemoteCredentials::File(path) => {
            let failed = |error: &dyn fmt::Display| {
                format!("Error reading LeafNode Remote Credentials file {path:?}: {error}")
            };
            let bytes = std::fs::read(path).map_err(|error| failed(&error))?;
            UserKey::from_file(&ringmesh_base::files::decode_text(&bytes))
                .map_err(|error| failed(&error))
        }
    }
}
