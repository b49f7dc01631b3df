//! `resolver`: the source of account JWTs in operator mode.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use ringmesh_base::duration::show;

use super::cluster::route_url::RouteUrl;
use super::keys::{ConfigReader, decode};
use super::syntax::tree::{Node, Value};

/// The source of account JWTs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Resolver {
    /// Only the JWTs in `resolver_preload`.
    #[default]
    Memory,
    /// A directory with the JWTs of all accounts. Clients of the system account push updates to it.
    Full(AccountDirectory),
    /// Asks the full resolvers of other servers for an account when it is needed, and caches the
    /// JWTs in a directory.
    Cache(AccountDirectory),
    /// Fetches an account from this HTTP server when it is needed. The URL ends in a slash.
    Url(RouteUrl),
}

impl Resolver {
    /// The resolver's directory, if it has one.
    #[must_use]
    pub const fn directory(&self) -> Option<&AccountDirectory> {
        match self {
            Self::Full(directory) | Self::Cache(directory) => Some(directory),
            Self::Memory | Self::Url(_) => None,
        }
    }

    /// Whether the resolver loads an account only when it is first needed.
    #[must_use]
    pub const fn is_on_demand(&self) -> bool {
        matches!(self, Self::Cache(_) | Self::Url(_))
    }

    /// How long a lookup may take.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.directory().map_or(TIMEOUT_DEFAULT, |directory| directory.timeout)
    }

    /// The resolver of an `http` or `https` URL.
    pub(super) fn of_url(text: &str) -> Option<Self> {
        let port = if text.to_lowercase().starts_with("https:") { 443 } else { 80 };
        let mut url = RouteUrl::parse_with_port(text, port).ok().filter(RouteUrl::is_http)?;
        url.path = format!("{}/", url.path.trim_end_matches('/'));
        // The path becomes part of a request line.
        url.path.bytes().all(|byte| byte.is_ascii_graphic()).then_some(Self::Url(url))
    }
}

/// Shows the settings that a reload cannot change. A reload compares this text.
impl fmt::Display for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Memory => f.write_str("MEMORY"),
            Self::Url(url) => write!(f, "URL({url}{})", url.path),
            Self::Cache(directory) => write!(f, "cache in {}", directory.path.display()),
            Self::Full(AccountDirectory { path, interval, timeout, .. }) => {
                let [interval, timeout] = [interval, timeout].map(|duration| show(*duration));
                write!(f, "{} (interval {interval}, timeout {timeout})", path.display())
            }
        }
    }
}

/// The default `limit` of a cache.
const CACHE_LIMIT_DEFAULT: usize = 1000;
/// The default sync interval.
const INTERVAL_DEFAULT: Duration = Duration::from_secs(60);
/// The default lookup timeout.
const TIMEOUT_DEFAULT: Duration = Duration::from_millis(1900);
/// The lower bound for the interval and the timeout.
const DURATION_MIN: Duration = Duration::from_millis(10);

/// The directory of a full or cache resolver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccountDirectory {
    /// `dir`
    pub path: PathBuf,
    /// `limit`: how many accounts the directory may hold.
    pub accounts_max: Option<usize>,
    /// `allow_delete` and `hard_delete`
    pub deletion: AccountDeletion,
    /// `interval`: how often to sync with other servers.
    pub interval: Duration,
    /// `timeout`: the account lookup timeout.
    pub timeout: Duration,
    /// `ttl`: how long a cache keeps a file.
    pub ttl: Option<Duration>,
}

/// How the resolver handles delete requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AccountDeletion {
    /// Reject the request.
    #[default]
    Refused,
    /// Rename the JWT file.
    Soft,
    /// Remove the JWT file.
    Hard,
}

impl ConfigReader {
    /// Parses the value of `resolver`.
    pub(super) fn resolver(&mut self, node: &Node) -> Option<Resolver> {
        let is_type = |(key, _): &(&String, &Node)| key.eq_ignore_ascii_case("type");
        let kind = node.entries().into_iter().find(is_type).map_or(node, |(_, kind)| kind);
        let text = match &kind.value {
            Value::Text(text) => text.trim(),
            _ => "",
        };
        let is_block = matches!(node.value, Value::Map(_));
        let resolver = match text.to_lowercase().as_str() {
            "mem" | "memory" => Some(Resolver::Memory),
            "full" if is_block => return self.directory(node, false).map(Resolver::Full),
            "cache" if is_block => return self.directory(node, true).map(Resolver::Cache),
            name if name.starts_with("url(") => text["url(".len()..]
                .strip_suffix(')')
                .and_then(|url| Resolver::of_url(url.trim().trim_matches('"'))),
            _ => None,
        };
        let text = "error parsing account resolver, should be MEM or URL(\"url\") or a map \
                    containing dir and type state=[FULL|CACHE])";
        self.take(resolver.ok_or_else(|| node.error(text)))
    }

    /// Reads the keys of a full or cache resolver.
    fn directory(&mut self, block: &Node, is_cache: bool) -> Option<AccountDirectory> {
        let mut directory = AccountDirectory {
            interval: INTERVAL_DEFAULT,
            timeout: TIMEOUT_DEFAULT,
            ..AccountDirectory::default()
        };
        // A cache accepts neither `allow_delete` nor `hard_delete`, and behaves as if both were
        // set.
        let mut may_delete = is_cache;
        let mut is_hard = is_cache;
        for (key, node) in block.entries() {
            match key.to_lowercase().as_str() {
                "type" => {}
                "dir" => directory.path = self.take(decode::<String>(node))?.into(),
                "limit" => {
                    let limit: i64 = self.take(decode(node))?;
                    directory.accounts_max = usize::try_from(limit).ok().filter(|max| *max > 0);
                }
                "timeout" => directory.timeout = self.resolver_duration(key, node)?,
                "ttl" if is_cache => directory.ttl = self.resolver_duration(key, node),
                "ttl" => self.errors.push(node.error("FULL does not accept ttl")),
                name @ ("interval" | "allow_delete" | "hard_delete") if is_cache => {
                    self.errors.push(node.error(format!("CACHE does not accept {name}")));
                }
                "interval" => directory.interval = self.resolver_duration(key, node)?,
                "allow_delete" => may_delete = self.take(decode(node))?,
                "hard_delete" => is_hard = self.take(decode(node))?,
                name => self.unknown(key, name, node, &[]),
            }
        }
        if is_cache {
            directory.accounts_max.get_or_insert(CACHE_LIMIT_DEFAULT);
        }
        let deletion = match (may_delete, is_hard) {
            _ if directory.path.as_os_str().is_empty() => {
                Err("dir has no value and needs to point to a directory")
            }
            (true, true) => Ok(AccountDeletion::Hard),
            (true, false) => Ok(AccountDeletion::Soft),
            (false, false) => Ok(AccountDeletion::Refused),
            (false, true) => Err("hard_delete has no effect without delete"),
        };
        directory.deletion = self.take(deletion.map_err(|text| block.error(text)))?;
        Some(directory)
    }

    fn resolver_duration(&mut self, key: &str, node: &Node) -> Option<Duration> {
        let nanos = u64::try_from(self.duration(key, node)?).unwrap_or_default();
        Some(Duration::from_nanos(nanos).max(DURATION_MIN))
    }
}
