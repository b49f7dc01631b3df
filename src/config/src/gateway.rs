//! The `gateway {}` block, which connects this cluster to other clusters.
//!
//! The block is first read into `GatewaySettings`, the values as the user wrote them. An invalid
//! value does not stop the reading: `take` records the error and returns `None`. Once the top-level
//! options are known, the settings are validated into `GatewayOptions`.

use std::time::Duration;

use ringmesh_base::duration::{quote, show};

use super::authorization::{AuthScope, check_password};
use super::cluster::route_url::RouteUrl;
use super::keys::{ConfigReader, decode};
use super::listen_address::ListenAddress;
use super::options::{Advertise, Options};
use super::pings::PingOptions;
use super::redact::redact;
use super::syntax::tree::{ConfigError, Node, Position, Value, ValueKind};
use super::tls::{Side, TlsOptions, check_mapped_user, default_auth_timeout};
use super::unsupported;

/// The default port of a gateway URL.
const GATEWAY_PORT_DEFAULT: u16 = 7222;
/// The longest PING interval of a gateway. PINGs measure the round-trip time, by which queue groups
/// choose the nearest cluster, so the measurement must stay fresh.
pub const GATEWAY_PING_INTERVAL_MAX: Duration = Duration::from_secs(15);

/// Gateway options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewayOptions {
    /// `name`: the local cluster name.
    pub name: String,
    /// `host`, or the host of `listen`.
    pub host: String,
    /// `port`, or the port of `listen`; 0 picks an ephemeral port.
    pub port: u16,
    /// `advertise`: the address advertised to other clusters.
    pub advertise: Option<Advertise>,
    /// `authorization`: credentials for inbound and outbound connections.
    pub login: Option<GatewayLogin>,
    /// `authorization.timeout`; `None` selects the default of `effective_auth_timeout`.
    pub auth_timeout: Option<Duration>,
    /// `tls`: mutual TLS.
    pub tls: Option<TlsOptions>,
    /// `connect_retries`: retries for a discovered gateway. Configured gateways retry forever.
    pub connect_retries: u32,
    /// `connect_backoff`: exponential backoff from 1 to 30 seconds.
    pub connect_backoff: bool,
    /// `ping_interval` and `ping_max`.
    pub pings: PingOptions,
    /// `reject_unknown_cluster`: connect only with the clusters in `remotes`.
    pub rejects_unknown: bool,
    /// `gateways`: the clusters to dial.
    pub remotes: Vec<GatewayRemote>,
    /// The URLs that `gateways` lists for the local cluster. Only monitoring uses them.
    pub own_urls: Vec<RouteUrl>,
}

impl GatewayOptions {
    /// How long a gateway has to authenticate: by default 2 s, or 1 s more than its TLS handshake.
    #[must_use]
    pub fn effective_auth_timeout(&self) -> Duration {
        self.auth_timeout.unwrap_or_else(|| default_auth_timeout(self.tls.as_ref()))
    }
}

/// A user and a password.
#[derive(Clone, Default, PartialEq, Eq, derive_more::Debug)]
#[debug("GatewayLogin {{ user: {user:?}, .. }}")] // Omits the secrets.
pub struct GatewayLogin {
    /// The name.
    pub user: String,
    /// The password, plaintext or bcrypt.
    pub password: String,
}

/// A remote gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GatewayRemote {
    /// `name`
    pub name: String,
    /// `url`, or `urls`
    pub urls: Vec<RouteUrl>,
    /// `tls`: replaces `gateway.tls` for connections to this cluster.
    pub tls: Option<TlsOptions>,
}

/// Unvalidated gateway settings.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct GatewaySettings {
    name: String,
    address: ListenAddress,
    advertise: Option<String>,
    login: Option<GatewayLogin>,
    auth_timeout_seconds: f64,
    tls: Option<TlsOptions>,
    connect_retries: i64,
    connect_backoff: bool,
    pings: PingOptions,
    rejects_unknown: bool,
    remotes: Vec<GatewayRemote>,
    /// The block's position, for errors.
    position: Option<Position>,
}

impl ConfigReader {
    /// Reads the block into the settings.
    pub(super) fn gateway(&mut self, node: &Node) {
        if !matches!(node.value, Value::Map(_)) {
            return self.errors.push(node.wrong_kind("Expected gateway to be a map"));
        }
        let position = Some(node.position.clone());
        let mut settings = GatewaySettings { position, ..GatewaySettings::default() };
        for (key, value) in node.entries() {
            self.gateway_key(&mut settings, key, value);
        }
        self.settings.gateway = Some(settings);
    }

    fn gateway_key(&mut self, settings: &mut GatewaySettings, key: &str, node: &Node) {
        let name = key.to_lowercase();
        match name.as_str() {
            "name" => settings.name = self.gateway_name(node),
            "listen" | "host" | "net" | "port" => {
                self.listen_address(&mut settings.address, &name, node);
            }
            "advertise" => settings.advertise = self.take(decode(node)),
            "authorization" => self.gateway_login(settings, node),
            "tls" => settings.tls = self.tls(node, Side::Routes),
            "connect_retries" => settings.connect_retries = self.read(node),
            "connect_backoff" => settings.connect_backoff = self.read(node),
            "reject_unknown" | "reject_unknown_cluster" => {
                settings.rejects_unknown = self.read(node)
            }
            "ping_interval" => {
                settings.pings.interval = self.ping_interval(node);
                if settings.pings.interval > Some(GATEWAY_PING_INTERVAL_MAX) {
                    let max = show(GATEWAY_PING_INTERVAL_MAX);
                    self.warnings.push(node.error(format!(
                        "Gateway 'ping_interval' will reset to {max} which is the max for gateways"
                    )));
                }
            }
            "ping_max" => settings.pings.max = self.ping_max(node),
            "gateways" => settings.remotes = self.gateway_remotes(node),
            name => self.unknown(key, name, node, unsupported::GATEWAY),
        }
    }

    fn gateway_name(&mut self, node: &Node) -> String {
        let name: String = self.read(node);
        // The name is an argument in protocol lines.
        if name.contains(|c: char| c.is_whitespace() || c.is_control()) {
            self.errors.push(node.error("gateway name cannot contain spaces"));
        }
        name
    }

    fn gateway_login(&mut self, settings: &mut GatewaySettings, node: &Node) {
        let Some(block) = self.authorization_block(node, AuthScope::Routes(node)) else { return };
        let given = |text: &Option<String>| text.as_ref().is_some_and(|text| !text.is_empty());
        let refused = if block.users.is_some() {
            Some("Gateway authorization does not allow multiple users")
        } else if given(&block.token) {
            Some("Gateway authorization does not support tokens")
        } else if block.has_callout {
            Some("Gateway authorization does not support callouts")
        } else if block.permissions.is_some() {
            Some("permissions are not supported for gateways: remove them, and restrict users")
        } else {
            None
        };
        if let Some(text) = refused {
            return self.errors.push(node.error(text));
        }
        let user = block.user.filter(|user| !user.is_empty());
        let password = block.password.unwrap_or_default();
        let checked = check_password("gateway", user.as_deref().unwrap_or_default(), &password);
        self.take(checked.map_err(|text| node.error(text)));
        settings.login = user.map(|user| GatewayLogin { user, password });
        settings.auth_timeout_seconds = block.timeout_seconds.unwrap_or_default();
    }

    fn gateway_remotes(&mut self, node: &Node) -> Vec<GatewayRemote> {
        let Value::Array(entries) = &node.value else {
            self.errors.push(node.wrong_kind("Expected gateways field to be an array"));
            return Vec::new();
        };
        entries.iter().filter_map(|entry| self.gateway_remote(entry)).collect()
    }

    fn gateway_remote(&mut self, node: &Node) -> Option<GatewayRemote> {
        if !matches!(node.value, Value::Map(_)) {
            self.errors.push(node.wrong_value("Expected gateway entry to be a map/struct"));
            return None;
        }
        let errors_before = self.errors.len();
        let mut remote = GatewayRemote::default();
        for (key, value) in node.entries() {
            match key.to_lowercase().as_str() {
                "name" => remote.name = self.gateway_name(value),
                "url" | "urls" => remote.urls.extend(self.gateway_urls(value)),
                "tls" => remote.tls = self.tls(value, Side::Outbound),
                name => self.unknown(key, name, value, &[]),
            }
        }
        if self.errors.len() > errors_before {
            return None;
        }
        let problem = if remote.name.is_empty() {
            "a gateway in the list has no name".to_owned()
        } else if remote.urls.is_empty() {
            format!("gateway {} has no URL", quote(&remote.name))
        } else {
            return Some(remote);
        };
        self.errors.push(node.error(problem));
        None
    }

    fn gateway_urls(&mut self, node: &Node) -> Vec<RouteUrl> {
        let entries = node.items();
        entries.iter().filter_map(|entry| self.gateway_url(entry)).collect()
    }

    fn gateway_url(&mut self, node: &Node) -> Option<RouteUrl> {
        let Value::Text(text) = &node.value else {
            self.errors.push(node.not_a(ValueKind::String));
            return None;
        };
        let url = RouteUrl::parse_with_port(text, GATEWAY_PORT_DEFAULT)
            .map_err(|error| node.error(error.describe(text, "gateway", "nats://host:7222")));
        self.take(url)
    }
}

impl GatewaySettings {
    /// The local cluster name, if set.
    pub(super) fn name(&self) -> Option<&String> {
        Some(&self.name).filter(|name| !name.is_empty())
    }

    /// Validates and applies defaults; `None` if the block has neither a name nor a port. Errors
    /// start with the block's position.
    pub(super) fn into_options(self, options: &Options) -> Result<Option<GatewayOptions>, String> {
        let at = self.position.clone();
        self.validate(options).map_err(|error| ConfigError::describe(at, error))
    }

    fn validate(self, options: &Options) -> Result<Option<GatewayOptions>, String> {
        let address = self.address.validate(options)?;
        let (host, port) = match (self.name.as_str(), address) {
            ("", None) => return Ok(None),
            ("", Some(_)) => return Err("gateway has no name".into()),
            (name, None) => {
                let name = quote(name);
                return Err(format!(
                    "gateway {name} has no port specified (select -1 for random port)"
                ));
            }
            (_, Some(address)) => address,
        };
        let advertise = |text: String| {
            Advertise::parse(&text).map_err(|error| {
                format!("invalid advertise value of {}, err={error}", redact(&text))
            })
        };
        check_mapped_user("gateway", self.tls.as_ref(), self.login.is_some())?;
        let mut remotes: Vec<GatewayRemote> = Vec::with_capacity(self.remotes.len());
        let own = self.remotes.iter().rfind(|remote| remote.name == self.name);
        let own_urls = own.map(|remote| remote.urls.clone()).unwrap_or_default();
        // Skip the local cluster, so that all clusters can share one list. If a name is listed
        // twice, the last entry wins.
        for remote in self.remotes.into_iter().filter(|remote| remote.name != self.name) {
            match remotes.iter_mut().find(|known| known.name == remote.name) {
                Some(known) => *known = remote,
                None => remotes.push(remote),
            }
        }
        Ok(Some(GatewayOptions {
            name: self.name,
            host,
            port,
            advertise: self.advertise.filter(|text| !text.is_empty()).map(advertise).transpose()?,
            login: self.login,
            auth_timeout: Duration::try_from_secs_f64(self.auth_timeout_seconds)
                .ok()
                .filter(|timeout| !timeout.is_zero()),
            tls: self.tls,
            connect_retries: u32::try_from(self.connect_retries.max(0)).unwrap_or(u32::MAX),
            connect_backoff: self.connect_backoff,
            pings: self.pings,
            rejects_unknown: self.rejects_unknown,
            remotes,
            own_urls,
        }))
    }
}
