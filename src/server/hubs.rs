//! Hubs of which this server is a leaf node: each is dialled, and again when its connection has ended.
//!
//! A task for each hub takes turns with the first shard: it finds an address, the shard dials it and reports
//! the end, and after a pause the next URL has its turn.

use std::cell::OnceCell;
use std::fmt;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use crate::auth::UserKey;
use crate::config::{RemoteCredentials, LeafRemote, Options, RouteUrl};
use crate::conn::leaf::{Hub, HubEvent};
use crate::conn::peer::OutboundTls;
use crate::proto::hub_handshake::HubConnect;
use crate::shard::ShardCommand;
use crate::transport::websocket::upgrade::ClientHandshake;

use super::control::Control;

/// After a failed dial the pause is up to this much longer, so that many servers do not come at once.
const SPREAD_MAX: Duration = Duration::from_secs(1);
/// URLs of a hub, with those that it has told.
const URLS_MAX: usize = 128;

/// Where to report what happens to each hub, by its place.
#[derive(Default)]
pub(super) struct Hubs(OnceCell<Vec<mpsc::UnboundedSender<HubEvent>>>);

impl Hubs {
    /// Dials all hubs, and goes on for as long as the server runs.
    pub(super) fn dial(&self, control: &Rc<Control>) {
        let begin = |(index, remote): (usize, LeafRemote)| {
            let (reports, events) = mpsc::unbounded_channel();
            let mut random = control.random();
            let mut urls = remote.urls.clone();
            if !remote.no_randomize {
                random.shuffle(&mut urls);
            }
            let control = Rc::clone(control);
            let dialler = Dialler { control, index, remote, urls, random, events };
            tokio::task::spawn_local(dialler.run());
            reports
        };
        let remotes = control.options().leaf_remotes.clone().into_iter().enumerate();
        self.0.get_or_init(|| remotes.map(begin).collect());
    }

    /// Something happened to a hub's connection.
    pub(super) fn note(&self, index: usize, event: HubEvent) {
        if let Some(reports) = self.0.get().and_then(|all| all.get(index)) {
            // Its task may have ended: a server that leaves dials no more.
            let _ = reports.send(event);
        }
    }
}

/// Dials one hub.
struct Dialler {
    control: Rc<Control>,
    index: usize,
    remote: LeafRemote,
    /// The next one first.
    urls: Vec<RouteUrl>,
    random: fastrand::Rng,
    events: mpsc::UnboundedReceiver<HubEvent>,
}

impl Dialler {
    async fn run(mut self) {
        let (mut dials, mut attempt) = (0, 0);
        let mut is_first = true;
        while !self.control.is_lame_duck() {
            let Some(url) = self.urls.first().cloned() else { return };
            self.urls.rotate_left(1);
            (dials, attempt) = (dials + 1, attempt + 1);
            match self.connect(&url, dials).await {
                Ok(pause) => {
                    (attempt, is_first) = (0, false);
                    tokio::time::sleep(pause).await;
                }
                Err(error) => {
                    self.complain(&url, attempt, is_first, &error);
                    tokio::time::sleep(self.remote.reconnect + self.spread()).await;
                }
            }
        }
    }

    /// A part of the pause that is left to chance.
    fn spread(&mut self) -> Duration {
        self.remote.reconnect.min(SPREAD_MAX).mul_f64(self.random.f64())
    }

    /// Connects once. Returns when the connection has ended, with the pause before the next one.
    async fn connect(&mut self, url: &RouteUrl, dial: u64) -> Result<Duration, String> {
        let address = resolve(url, &mut self.random).await?;
        let shown = if url.host.parse() == Ok(address.ip()) {
            String::new()
        } else {
            format!(" ({address})")
        };
        let at = url.address();
        tracing::debug!("Trying to connect as leafnode to remote server on {at:?}{shown}");
        let hub = Arc::new(self.hub(url)?);
        self.control.tell_first(ShardCommand::DialHub { dial, address, hub });
        match self.events.recv().await {
            Some(HubEvent::Ended { reconnect_delay, urls }) => {
                self.learn(url, &urls);
                // Two servers that have dialled each other at once must not do so again.
                Ok(reconnect_delay.map_or(self.remote.reconnect, |reconnect_delay| {
                    reconnect_delay + self.spread()
                }))
            }
            Some(HubEvent::Failed { error }) => Err(error),
            None => Err("the server ends".into()),
        }
    }

    /// The hub, and this server's introduction to it.
    fn hub(&self, url: &RouteUrl) -> Result<Hub, String> {
        let (options, known, info) =
            (self.control.options(), self.control.known(), self.control.info());
        let key = self.remote.key.as_ref().map(user_key).transpose()?;
        let jwt = key.as_ref().and_then(UserKey::jwt).map(str::to_owned);
        let tls = known.tls.hubs.get(self.index).ok_or("the remote is gone")?;
        let account = known.accounts.find(self.remote.account.as_bytes());
        let is_required = tls.is_required || matches!(url.scheme.as_str(), "tls" | "wss");
        let websocket = url.is_websocket().then(|| ClientHandshake {
            host: url.address(),
            path: url.path.clone(),
            compression: self.remote.ws_compression,
            no_masking: self.remote.ws_no_masking,
        });
        let handshake_first = tls.handshake_first || (is_required && websocket.is_some());
        Ok(Hub {
            index: self.index,
            account: account
                .ok_or_else(|| format!("there is no account {}", self.remote.account))?,
            connect: HubConnect {
                // A JWT names its user.
                nkey: key.as_ref().filter(|_| jwt.is_none()).map(UserKey::public),
                jwt,
                user: url.user.clone(),
                pass: url.password.clone(),
                // A user alone may be meant as a token.
                auth_token: url.user.clone().filter(|_| url.password.is_none()),
                server_id: info.server_id.clone(),
                domain: options.jetstream.as_ref().map_or_else(String::new, |it| it.domain.clone()),
                name: info.server_name.clone(),
                is_hub: self.remote.is_below,
                cluster: known.cluster.name.clone(),
                headers: !options.no_header_support,
                jetstream: options.jetstream.is_some(),
                deny_pub: self.remote.deny_imports.clone(),
                isolate: self.remote.requests_isolation,
                remote_account: self.remote.account.clone(),
                ..HubConnect::default()
            },
            key,
            is_isolated: self.remote.is_isolated,
            dial_timeout: self.remote.dial_timeout,
            first_info_timeout: self.remote.first_info_timeout,
            // As with the peer, nothing goes there either that must not come from there.
            denied: [&*self.remote.deny_exports, &*self.remote.deny_imports].concat(),
            compression: self.remote.compression.clone(),
            websocket,
            tls: OutboundTls {
                is_required,
                handshake_first,
                name: url.host.clone(),
                ..tls.clone()
            },
        })
    }

    /// Logs the first failure, and then one of each `connect_error_reports`.
    fn complain(&self, url: &RouteUrl, attempt: u32, is_first: bool, error: &str) {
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

    /// Remembers where else the hub listens. The credentials are the same there.
    fn learn(&mut self, from: &RouteUrl, told: &[String]) {
        let told = if self.remote.ignores_discovered { &[] } else { told };
        for address in told {
            let Some(url) = from.at(address) else { continue };
            let is_known = self.urls.iter().any(|known| known.address() == url.address());
            if !is_known && self.urls.len() < URLS_MAX {
                self.urls.push(url);
            }
        }
    }
}

/// One of the addresses that a name has.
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

/// Whether this dial is one of those whose failure is logged.
pub(super) fn is_reported(options: &Options, attempt: u32, is_first: bool) -> bool {
    let every =
        if is_first { options.connect_error_reports } else { options.reconnect_error_reports };
    attempt == 1 || attempt.is_multiple_of(u32::try_from(every).unwrap_or(1).max(1))
}

/// The key to log in with. A file is read each time, as its JWT may have been renewed.
fn user_key(key: &RemoteCredentials) -> Result<UserKey, String> {
    match key {
        RemoteCredentials::Seed(seed) => UserKey::from_seed(seed).map_err(|error| error.to_string()),
        RemoteCredentials::File(path) => {
            let failed = |error: &dyn fmt::Display| {
                format!("Error reading LeafNode Remote Credentials file {path:?}: {error}")
            };
            let text = std::fs::read_to_string(path).map_err(|error| failed(&error))?;
            UserKey::from_file(&text).map_err(|error| failed(&error))
        }
    }
}
