//! `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`, by the rules of Go's `net/http`.
//!
//! Rust's libraries follow curl instead. They send requests for loopback to the proxy, obey
//! `ALL_PROXY`, and ignore ports in `NO_PROXY`, so the same environment would lead elsewhere.

use std::io;
use std::net::IpAddr;

use ipnet::IpNet;
use ringmesh_config::RouteUrl;
use url::Url;

/// The values of the variables; empty if unset.
#[derive(Default)]
pub(crate) struct Proxies {
    http: String,
    https: String,
    exceptions: String,
}

impl Proxies {
    /// Reads the variables. A name in upper case takes precedence over one in lower case.
    pub(crate) fn from_environment() -> Self {
        let read = |name: &str| {
            let names = [name.to_owned(), name.to_lowercase()];
            let mut values = names.iter().filter_map(|name| std::env::var(name).ok());
            values.find(|value| !value.is_empty()).unwrap_or_default()
        };
        Self { http: read("HTTP_PROXY"), https: read("HTTPS_PROXY"), exceptions: read("NO_PROXY") }
    }

    /// The proxy for requests to `server`, if any.
    pub(super) fn of(&self, server: &RouteUrl) -> io::Result<Option<RouteUrl>> {
        let proxy = if server.scheme == "https" { &self.https } else { &self.http };
        let address = server.host.parse::<IpAddr>().ok().map(|address| address.to_canonical());
        let is_local =
            server.host == "localhost" || address.is_some_and(|address| address.is_loopback());
        let is_excepted = |entry: &str| covers(&entry.trim().to_lowercase(), server, address);
        if proxy.is_empty() || is_local || self.exceptions.split(',').any(is_excepted) {
            return Ok(None);
        }
        let scheme = if proxy.contains("://") { "" } else { "http://" };
        let url = Url::parse(&format!("{scheme}{proxy}")).map_err(io::Error::other);
        // The value may hold a password, so the error does not quote it.
        let invalid =
            |error| io::Error::other(format!("invalid proxy in the environment: {error}"));
        url.and_then(|url| super::endpoint(&url)).map(Some).map_err(invalid)
    }
}

/// Whether an entry of `NO_PROXY` applies to `server`, whose host is `address` unless it is a name.
fn covers(entry: &str, server: &RouteUrl, address: Option<IpAddr>) -> bool {
    if entry == "*" {
        return true;
    }
    if let Ok(network) = entry.parse::<IpNet>() {
        return address.is_some_and(|address| network.contains(&address));
    }
    let host = match entry.rsplit_once(':') {
        // The last colon of a bare IPv6 address does not start a port.
        Some((host, port)) if entry.parse::<IpAddr>().is_err() => {
            if port.parse() != Ok(server.port) {
                return false;
            }
            host.trim_matches(['[', ']'])
        }
        _ => entry,
    };
    if address.is_some() {
        return host.parse().ok() == address;
    }
    // `a.test` covers itself and its subdomains; `.a.test` and `*.a.test` cover only the latter.
    match host.strip_prefix("*.").or_else(|| host.strip_prefix('.')) {
        Some(domain) => server.host.ends_with(&format!(".{domain}")),
        None => !host.is_empty() && format!(".{}", server.host).ends_with(&format!(".{host}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxies_are_chosen_as_in_go() {
        for (exceptions, url, expected) in [
            ("", "http://a.test", Some("http://u:xxxxx@plain:3128")),
            ("", "https://a.test", Some("https://secure:443")),
            ("", "http://localhost:1", None),
            ("", "http://127.0.0.2", None),
            ("", "http://[::1]", None),
            ("x, *", "https://a.test", None),
            ("A.test", "https://a.test", None),
            ("a.test", "https://b.a.test", None),
            ("a.test", "https://ba.test", Some("https://secure:443")),
            (".a.test", "https://a.test", Some("https://secure:443")),
            ("*.a.test", "https://b.a.test", None),
            ("a.test:443", "https://a.test", None),
            ("a.test:80", "https://a.test", Some("https://secure:443")),
            ("10.0.0.0/8", "https://10.1.2.3", None),
            ("2.3", "https://10.1.2.3", Some("https://secure:443")),
            ("2001:db8::1", "https://[2001:db8::1]", None),
            ("[2001:db8::1]:443", "https://[2001:db8::1]", None),
        ] {
            let proxies = Proxies {
                http: "u:p@plain:3128".into(),
                https: "https://secure".into(),
                exceptions: exceptions.into(),
            };
            let server = crate::http::endpoint(&url.parse().unwrap()).unwrap();
            let chosen = proxies.of(&server).unwrap().map(|proxy| proxy.to_string());
            assert_eq!(chosen.as_deref(), expected, "{url} with {exceptions:?}");
        }
    }
}
