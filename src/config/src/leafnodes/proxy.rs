//! `proxy` in a leaf node remote: an HTTP proxy that tunnels the connection to the hub.

use std::time::Duration;

use ringmesh_base::duration::quote;

use super::remotes::positive;
use crate::cluster::route_url::{RouteUrl, RouteUrlError, Url};
use crate::keys::{ConfigReader, decode};
use crate::syntax::tree::{Node, Value};
use crate::tls::{Side, TlsOptions};

/// The keys of a `tls` block that have no meaning towards a proxy, and that nats-server rejects.
const NOT_FOR_PROXIES: &[&str] = &[
    "verify",
    "verify_and_map",
    "verify_cert_and_check_known_urls",
    "connection_rate_limit",
    "pinned_certs",
    "handshake_first",
    "first",
    "immediate",
    "ocsp_peer",
];

/// The proxy of a remote.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeafProxy {
    /// `url`, which is `http` or `https`. It holds `username` and `password`, if they are set.
    pub url: RouteUrl,
    /// `timeout`: the time to connect to the proxy, and again for its response. `None` selects the
    /// remote's `dial_timeout`.
    pub timeout: Option<Duration>,
    /// `tls`: for the connection to an `https` proxy, not for the connection to the hub.
    pub tls: Option<TlsOptions>,
}

/// The keys of the block, unvalidated.
#[derive(Default)]
struct ProxySettings {
    url: String,
    username: String,
    password: String,
    /// In nanoseconds.
    timeout: i64,
    tls: Option<TlsOptions>,
}

impl ConfigReader {
    /// Reads `proxy`; `None` if the block is empty or invalid.
    pub(super) fn leaf_proxy(&mut self, node: &Node) -> Option<LeafProxy> {
        if !matches!(node.value, Value::Map(_)) {
            self.errors.push(node.wrong_kind("Expected proxy to be a map"));
            return None;
        }
        let mut settings = ProxySettings::default();
        for (key, value) in node.entries() {
            match key.to_lowercase().as_str() {
                "url" => settings.url = self.take(decode(value))?,
                "username" => settings.username = self.take(decode(value))?,
                "password" => settings.password = self.take(decode(value))?,
                "timeout" => settings.timeout = self.duration("proxy timeout", value)?,
                "tls" => settings.tls = Some(self.proxy_tls(value)?),
                name => self.unknown(key, name, value, &[]),
            }
        }
        self.take(settings.validate().map_err(|text| node.error(text)))?
    }

    fn proxy_tls(&mut self, node: &Node) -> Option<TlsOptions> {
        for (key, value) in node.entries() {
            if NOT_FOR_PROXIES.contains(&key.to_lowercase().as_str()) {
                let text = format!("{} is not supported for proxy TLS", quote(key));
                self.errors.push(value.error(text));
                return None;
            }
        }
        self.tls(node, Side::Outbound)
    }
}

impl ProxySettings {
    /// Validates the block, with nats-server's error messages. No message quotes the URL, which may
    /// hold a password.
    fn validate(self) -> Result<Option<LeafProxy>, String> {
        let Self { url, username, password, timeout, tls } = self;
        if url.is_empty() {
            if username.is_empty() && password.is_empty() && timeout == 0 && tls.is_none() {
                return Ok(None);
            }
            return Err("proxy URL must be specified when other proxy options are set".into());
        }
        let malformed = "invalid proxy URL: write it as http://host:port";
        let scheme = Url::parse(url.trim()).map_err(|_| malformed)?.scheme;
        let port = match scheme.as_str() {
            "http" => 80,
            "https" => 443,
            _ => return Err(format!("proxy URL scheme must be http or https, got: {scheme}")),
        };
        let mut url = RouteUrl::parse_with_port(&url, port).map_err(|error| match error {
            RouteUrlError::NoHost => "proxy URL must specify a host",
            RouteUrlError::Malformed | RouteUrlError::Port | RouteUrlError::Credentials => {
                malformed
            }
        })?;
        if tls.is_some() && scheme != "https" {
            return Err(format!(
                "proxy TLS configuration requires an https proxy URL, got: {scheme}"
            ));
        }
        if timeout < 0 {
            return Err("proxy timeout must be >= 0".into());
        }
        if username.is_empty() != password.is_empty() {
            return Err(
                "proxy username and password must both be specified or both be empty".into()
            );
        }
        if !username.is_empty() {
            url.user = Some(username);
            url.password = Some(password);
        }
        Ok(Some(LeafProxy { url, timeout: positive(Some(timeout)), tls }))
    }
}

/// Why one of `urls` cannot be dialled through a proxy. `has_tls` is whether the remote has a `tls`
/// block.
pub(super) fn problem_with(urls: &[RouteUrl], has_tls: bool) -> Option<String> {
    urls.iter().find_map(|url| {
        if url.is_unix() {
            Some("a proxy cannot reach a unix url: remove one of them".to_owned())
        } else if url.scheme == "wss" && !has_tls {
            Some(format!(
                "proxy is configured but remote URL {url} requires TLS and no TLS configuration is \
                 provided: add a tls block to the remote"
            ))
        } else {
            None
        }
    })
}
