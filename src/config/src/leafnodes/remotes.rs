//! `remotes` in the `leafnodes {}` block: the hubs that this server connects to as a leaf node.

use std::time::Duration;

use ringmesh_auth::UserKey;
use ringmesh_auth::jwt::is_public_key;
use ringmesh_base::duration::quote;
use ringmesh_transport::{Compression, Mode};
use smart_default::SmartDefault;

use super::proxy::{self, LeafProxy};
use crate::accounts::GLOBAL_ACCOUNT;
use crate::cluster::permissions::subjects_without_queues;
use crate::cluster::route_url::RouteUrl;
use crate::compression::CompressionSettings;
use crate::keys::{ConfigReader, decode};
use crate::options::Options;
use crate::syntax::parser::clean;
use crate::syntax::tree::{ConfigError, Node, Position, Value, ValueKind};
use crate::tls::{Side, TlsOptions};
use crate::unsupported;

/// The default port of a remote URL.
const HUB_PORT_DEFAULT: u16 = 7422;
/// The default timeout for the hub's first INFO.
const FIRST_INFO_DEFAULT: Duration = Duration::from_secs(1);
/// The default connect timeout.
const DIAL_TIMEOUT_DEFAULT: Duration = Duration::from_secs(1);
/// The default reconnect delay.
const RECONNECT_DEFAULT: Duration = Duration::from_secs(1);

/// An outbound leaf node connection.
#[derive(Clone, Debug, PartialEq, Eq, SmartDefault)]
pub struct LeafRemote {
    /// `urls` or `url`, which may include credentials.
    pub urls: Vec<RouteUrl>,
    /// `account`: the local account to bind to.
    pub account: String,
    /// `no_randomize`: the URLs are tried in their order.
    pub no_randomize: bool,
    /// `credentials` or `nkey`.
    pub key: Option<RemoteCredentials>,
    /// `deny_imports`: subjects that are not received from the hub. As in nats-server, they are
    /// mostly not sent to it either.
    pub deny_imports: Vec<String>,
    /// `deny_exports`: subjects that are not sent to the hub.
    pub deny_exports: Vec<String>,
    /// `tls`. Without it, TLS is still used if the hub or the URL requires it.
    pub tls: Option<TlsOptions>,
    /// `proxy`: the HTTP proxy through which every URL is dialled.
    pub proxy: Option<LeafProxy>,
    /// `request_isolation`: request that the hub withhold other leaf nodes' interest.
    pub requests_isolation: bool,
    /// `isolate_leafnode_interest`, here or in `leafnodes`: withhold other leaf nodes' interest
    /// from the hub.
    pub is_isolated: bool,
    /// `ignore_discovered_servers`: ignore URLs that the hub advertises.
    pub ignores_discovered: bool,
    /// `first_info_timeout`: the timeout for the hub's first INFO.
    pub first_info_timeout: Duration,
    /// `compression`.
    #[default(Compression::of(Mode::Auto))]
    pub compression: Compression,
    /// `hub`: this server acts as the hub although it initiates the connection.
    pub is_hub: bool,
    /// `ws_compression`: messages by WebSocket may be compressed.
    pub ws_compression: bool,
    /// `ws_no_masking`: frames need no mask, if the hub agrees.
    pub ws_no_masking: bool,
    /// `dial_timeout`, here or in `leafnodes`.
    pub dial_timeout: Duration,
    /// `leafnodes.reconnect`.
    pub reconnect: Duration,
}

/// The nkey credentials of a remote.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
pub enum RemoteCredentials {
    /// `credentials`: the path of a file with a JWT and a seed, which is read for each connection.
    File(String),
    /// `nkey`: the seed itself.
    #[debug("Seed")]
    Seed(String),
}

/// Settings inherited from the `leafnodes` block. Durations are in nanoseconds.
pub(crate) struct ParentSettings {
    pub(crate) reconnect: Option<i64>,
    pub(crate) dial_timeout: Option<i64>,
    pub(crate) are_isolated: bool,
}

/// Unvalidated settings of a remote.
#[derive(Clone, Debug)]
pub(crate) struct RemoteSettings {
    /// Complete but for its timeouts, its compression, and what the parent block adds.
    remote: LeafRemote,
    /// In nanoseconds.
    first_info_timeout: Option<i64>,
    /// In nanoseconds.
    dial_timeout: Option<i64>,
    compression: CompressionSettings,
    is_disabled: bool,
    /// The position of the remote's block, for errors.
    position: Position,
}

impl ConfigReader {
    /// Reads `remotes`.
    pub(crate) fn leaf_remotes(&mut self, node: &Node) -> Vec<RemoteSettings> {
        let Value::Array(entries) = &node.value else {
            self.errors.push(node.wrong_kind("Expected remotes field to be an array"));
            return Vec::new();
        };
        entries.iter().filter_map(|entry| self.leaf_remote(entry)).collect()
    }

    fn leaf_remote(&mut self, node: &Node) -> Option<RemoteSettings> {
        if !matches!(node.value, Value::Map(_)) {
            self.errors.push(node.wrong_value("Expected remote leafnode entry to be a map/struct"));
            return None;
        }
        let mut settings = RemoteSettings {
            remote: LeafRemote::default(),
            first_info_timeout: None,
            dial_timeout: None,
            compression: CompressionSettings::default(),
            is_disabled: false,
            position: node.position.clone(),
        };
        let remote = &mut settings.remote;
        for (key, value) in node.entries() {
            match key.to_lowercase().as_str() {
                "no_randomize" | "dont_randomize" => remote.no_randomize = self.read(value),
                "request_isolation" => remote.requests_isolation = self.read(value),
                "isolate_leafnode_interest" | "isolate" => remote.is_isolated = self.read(value),
                "hub" => remote.is_hub = self.read(value),
                "disabled" => settings.is_disabled = self.read(value),
                "ws_compression"
                | "ws_compress"
                | "websocket_compression"
                | "websocket_compress" => remote.ws_compression = self.read(value),
                "ws_no_masking" | "websocket_no_masking" => remote.ws_no_masking = self.read(value),
                "ignore_discovered_servers" => remote.ignores_discovered = self.read(value),
                "dial_timeout" => settings.dial_timeout = self.duration(key, value),
                "first_info_timeout" => settings.first_info_timeout = self.duration(key, value),
                "url" | "urls" => remote.urls = self.hub_urls(value),
                "account" | "local" => remote.account = self.read(value),
                "credentials" | "creds" => {
                    remote.key = self.take(expanded_path(value)).map(RemoteCredentials::File);
                }
                "nkey" | "seed" => remote.key = self.hub_seed(value),
                "deny_imports" | "deny_import" => remote.deny_imports = self.hub_denials(value),
                "deny_exports" | "deny_export" => remote.deny_exports = self.hub_denials(value),
                "tls" => remote.tls = self.tls(value, Side::Hubs),
                "proxy" => remote.proxy = self.leaf_proxy(value),
                "compression" => self.errors.extend(settings.compression.read(value).err()),
                name => self.unknown(key, name, value, unsupported::LEAF_REMOTES),
            }
        }
        Some(settings)
    }

    fn hub_seed(&mut self, node: &Node) -> Option<RemoteCredentials> {
        let seed: String = self.take(decode(node))?;
        if UserKey::from_seed(&seed).is_err() {
            // Do not echo the value: a mistyped seed still reveals most of the secret.
            self.errors.push(node.error("Remote leafnode nkey is not a valid seed"));
            return None;
        }
        Some(RemoteCredentials::Seed(seed))
    }

    fn hub_denials(&mut self, node: &Node) -> Vec<String> {
        self.take(subjects_without_queues(node)).unwrap_or_default()
    }

    fn hub_urls(&mut self, node: &Node) -> Vec<RouteUrl> {
        let entries = match &node.value {
            Value::Array(entries) => &entries[..],
            Value::Text(_) => std::slice::from_ref(node),
            _ => {
                self.errors.push(
                    node.wrong_value("Expected remote leafnode url to be an array or string"),
                );
                return Vec::new();
            }
        };
        entries.iter().filter_map(|entry| self.hub_url(entry)).collect()
    }

    fn hub_url(&mut self, node: &Node) -> Option<RouteUrl> {
        let Value::Text(text) = &node.value else {
            self.errors.push(node.not_a(ValueKind::String));
            return None;
        };
        if let Some(read) = RouteUrl::parse_unix(text) {
            return self.take(read.map_err(|text| node.error(text)));
        }
        let read = RouteUrl::parse_with_port(text, HUB_PORT_DEFAULT)
            .map_err(|error| error.describe(text, "leafnode", "nats-leaf://host:7422"));
        self.take(read.map_err(|text| node.error(text)))
    }
}

/// Expands `$NAME`, `${NAME}` and a leading `~`, which nats-server does for this one path. As
/// there, a variable that is not set is empty.
fn expanded_path(node: &Node) -> Result<String, ConfigError> {
    let path: String = decode(node)?;
    let variable = |name: &str| Some(std::env::var(name).unwrap_or_default());
    let path = shellexpand::env_with_context_no_errors(&path, variable);
    let Some(rest) = path.strip_prefix('~') else { return Ok(path.into_owned()) };
    match std::env::var("HOME") {
        Ok(home) if !home.is_empty() => Ok(clean(&format!("{home}/{rest}"))),
        Ok(_) | Err(_) => Err(node.error("cannot expand ~ without $HOME: write the absolute path")),
    }
}

/// nats-server's message.
const ACCOUNT_KEY_NEEDED: &str = "operator mode requires account nkeys in remotes. Please add an `account` key to each \
                                  remote in your `leafnodes` section, to assign it to an account. Each account value \
                                  should be a 56 character public key, starting with the letter 'A'";

impl RemoteSettings {
    /// Validates the remote. Errors start with its position.
    fn validate(self, parent: &ParentSettings, options: &Options) -> Result<LeafRemote, String> {
        let (at, remote) = (self.position, self.remote);
        let account =
            if remote.account.is_empty() { GLOBAL_ACCOUNT } else { &remote.account }.to_owned();
        let problem = if remote.urls.is_empty() {
            Some("a remote needs a url".to_owned())
        } else if remote.urls.iter().any(|url| url.is_websocket() != remote.urls[0].is_websocket())
        {
            let urls: Vec<_> = remote.urls.iter().map(|url| quote(&url.to_string())).collect();
            Some(format!(
                "remote leaf node configuration cannot have a mix of websocket and non-websocket urls: [{}]",
                urls.join(" ")
            ))
        } else if remote.proxy.is_some()
            && let Some(problem) = proxy::problem_with(&remote.urls, remote.tls.is_some())
        {
            Some(problem)
        } else if options.operator.is_some() {
            // In operator mode, the account resolver may load the account later, so check only that
            // the name is an account's public key.
            (!is_public_key(&account, &['A'])).then(|| ACCOUNT_KEY_NEEDED.to_owned())
        } else if !super::is_account(&account, options) {
            let name = quote(&account);
            Some(format!("cannot find local account {name} specified in leafnode remote"))
        } else {
            None
        };
        let compression = self.compression.validate(remote.compression);
        let compression = compression.map_err(|text| format!("{at}: {text}"))?;
        match problem {
            Some(text) => Err(format!("{at}: {text}")),
            None => Ok(LeafRemote {
                compression,
                account,
                is_isolated: remote.is_isolated || parent.are_isolated,
                first_info_timeout: positive(self.first_info_timeout).unwrap_or(FIRST_INFO_DEFAULT),
                dial_timeout: positive(self.dial_timeout)
                    .or_else(|| positive(parent.dial_timeout))
                    .unwrap_or(DIAL_TIMEOUT_DEFAULT),
                reconnect: positive(parent.reconnect).unwrap_or(RECONNECT_DEFAULT),
                ..remote
            }),
        }
    }
}

/// Validates the remotes and applies defaults. Returns the enabled and the disabled ones.
pub(crate) fn into_remotes(
    remotes: Vec<RemoteSettings>,
    parent: &ParentSettings,
    options: &Options,
) -> Result<(Vec<LeafRemote>, Vec<LeafRemote>), String> {
    let mut checked: Vec<LeafRemote> = Vec::with_capacity(remotes.len());
    let mut disabled = Vec::new();
    for remote in remotes {
        if remote.is_disabled {
            // An invalid remote is not an error while it is disabled.
            disabled.extend(remote.validate(parent, options).ok());
            continue;
        }
        let at = remote.position.clone();
        let remote = remote.validate(parent, options)?;
        let is_same = |other: &LeafRemote| {
            (&other.account, &other.urls, &other.key)
                == (&remote.account, &remote.urls, &remote.key)
        };
        if checked.iter().any(is_same) {
            let urls: Vec<_> = remote.urls.iter().map(|url| quote(&url.to_string())).collect();
            let urls = urls.join(" ");
            let name = quote(&remote.account);
            return Err(format!("{at}: duplicate remote urls=[{urls}], account={name}"));
        }
        checked.push(remote);
    }
    Ok((checked, disabled))
}

/// Converts nanoseconds to a duration, if positive.
pub(crate) fn positive(nanos: Option<i64>) -> Option<Duration> {
    let nanos = u64::try_from(nanos?).ok().filter(|nanos| *nanos > 0)?;
    Some(Duration::from_nanos(nanos))
}
