//! Server URLs: `nats://[user:password@|token@]host[:port]`, `tls://` to require TLS, `ws://`
//! and `wss://` with an optional path, or `unix://[user:password@|token@]/path` for a Unix socket.

use crate::address::Address;
use std::fmt;
use std::net::ToSocketAddrs;
use std::path::PathBuf;
use std::str::FromStr;

/// The port that a URL without one means.
const DEFAULT_PORT: u16 = 4222;

/// One or more URLs, with commas between them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServerUrls(pub(crate) Vec<ServerUrl>);

impl FromStr for ServerUrls {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.split(',').map(|url| url.trim().parse()).collect::<Result<_, _>>().map(Self)
    }
}

/// A parsed server URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServerUrl {
    /// Whether the scheme is `tls://` or `wss://`.
    pub(crate) tls: bool,
    /// The name that the server's certificate must be for.
    pub(crate) host: String,
    endpoint: Endpoint,
    /// The path of a WebSocket URL, without its first `/`.
    websocket_path: Option<String>,
    /// The credentials from the URL.
    pub(crate) credentials: Credentials,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Endpoint {
    Port(u16),
    Unix(PathBuf),
}

/// The credentials to send in CONNECT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Credentials {
    None,
    Token(String),
    Password { user: String, password: String },
}

impl ServerUrl {
    pub(crate) fn is_websocket(&self) -> bool {
        self.websocket_path.is_some()
    }

    /// The Unix socket, or the first address that the host's name stands for.
    ///
    /// # Errors
    /// When the name is unknown.
    pub(crate) fn resolve(&self) -> std::io::Result<Address> {
        let port = match &self.endpoint {
            Endpoint::Port(port) => *port,
            Endpoint::Unix(path) => return Ok(Address::Unix(path.clone())),
        };
        let found = (self.host.as_str(), port).to_socket_addrs()?.next();
        found.map(Address::Tcp).ok_or_else(|| std::io::Error::other("the name has no address"))
    }

    /// Parses what follows `unix://`. The path may contain `@`, so the login ends at the first `/`.
    fn unix(rest: &str) -> Result<Self, String> {
        let wrong = || "a Unix socket needs an absolute path: unix:///PATH".to_owned();
        let (before, path) = rest.split_at(rest.find('/').ok_or_else(wrong)?);
        let login = match before {
            "" => None,
            login => Some(login.strip_suffix('@').ok_or_else(wrong)?),
        };
        let endpoint = Endpoint::Unix(path.into());
        Ok(Self {
            tls: false,
            host: "localhost".into(),
            endpoint,
            websocket_path: None,
            credentials: credentials(login)?,
        })
    }
}

impl FromStr for ServerUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("nats", text));
        let (tls, websocket_port) = match scheme {
            "nats" => (false, None),
            "tls" => (true, None),
            "ws" => (false, Some(80)),
            "wss" => (true, Some(443)),
            "unix" => return Self::unix(rest),
            _ => {
                let spoken = "nats://, tls://, ws://, wss:// and unix://";
                return Err(format!("{scheme}:// is not spoken here, only {spoken}"));
            }
        };
        let (rest, websocket_path) = match websocket_port {
            None => (rest.trim_end_matches('/'), None),
            Some(_) => {
                let (rest, path) = rest.split_once('/').unwrap_or((rest, ""));
                (rest, Some(path.to_owned()))
            }
        };
        let (login, host_port) = rest.rsplit_once('@').map_or((None, rest), |(l, p)| (Some(l), p));
        let (host, port) = split_port(host_port, websocket_port.unwrap_or(DEFAULT_PORT))?;
        let (endpoint, credentials) = (Endpoint::Port(port), credentials(login)?);
        Ok(Self { tls, host, endpoint, websocket_path, credentials })
    }
}

fn credentials(login: Option<&str>) -> Result<Credentials, String> {
    Ok(match login.map(|login| login.split_once(':').ok_or(login)) {
        None => Credentials::None,
        Some(Err(token)) => Credentials::Token(unescape(token)?),
        Some(Ok((user, password))) => {
            Credentials::Password { user: unescape(user)?, password: unescape(password)? }
        }
    })
}

/// Splits `host:port`, `[v6]:port`, or either without a port.
fn split_port(host_port: &str, default: u16) -> Result<(String, u16), String> {
    let (host, port) = match host_port.strip_prefix('[') {
        Some(v6) => {
            let (host, after) = v6.split_once(']').ok_or("the address lacks a ]")?;
            (host, after.strip_prefix(':'))
        }
        None => {
            host_port.split_once(':').map_or((host_port, None), |(host, port)| (host, Some(port)))
        }
    };
    if host.is_empty() {
        return Err("the host is missing".into());
    }
    let port = match port {
        None => default,
        Some(digits) => digits.parse().map_err(|_| format!("{digits:?} is not a port"))?,
    };
    Ok((host.into(), port))
}

/// Percent-decodes `text`.
fn unescape(text: &str) -> Result<String, String> {
    // The library passes malformed escapes through.
    let is_escape = |part: &str| {
        part.get(..2).is_some_and(|hex| hex.bytes().all(|digit| digit.is_ascii_hexdigit()))
    };
    if !text.split('%').skip(1).all(is_escape) {
        return Err(format!("a % in the login needs two hexadecimal digits: {text:?}"));
    }
    let bytes = percent_encoding::percent_decode_str(text).collect();
    String::from_utf8(bytes).map_err(|_| "the login is not UTF-8".into())
}

/// Without the credentials: this goes into reports.
impl fmt::Display for ServerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match (self.is_websocket(), self.tls) {
            (false, false) => "nats",
            (false, true) => "tls",
            (true, false) => "ws",
            (true, true) => "wss",
        };
        let host = &self.host;
        match &self.endpoint {
            Endpoint::Unix(path) => write!(f, "unix://{}", path.display()),
            Endpoint::Port(port) if host.contains(':') => write!(f, "{scheme}://[{host}]:{port}"),
            Endpoint::Port(port) => write!(f, "{scheme}://{host}:{port}"),
        }?;
        self.websocket_path.as_ref().map_or(Ok(()), |path| write!(f, "/{path}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(text: &str, shown: &str, credentials: Credentials) {
        let url: ServerUrl = text.parse().unwrap();
        assert_eq!((url.to_string().as_str(), url.credentials), (shown, credentials), "{text}");
    }

    fn password(user: &str, password: &str) -> Credentials {
        Credentials::Password { user: user.into(), password: password.into() }
    }

    #[test]
    fn a_url_names_the_server_and_the_login() {
        check("localhost", "nats://localhost:4222", Credentials::None);
        check("nats://10.0.0.1:4333/", "nats://10.0.0.1:4333", Credentials::None);
        check("nats://[::1]:5", "nats://[::1]:5", Credentials::None);
        check("nats://[::1]", "nats://[::1]:4222", Credentials::None);
        check("nats://s3cret@h", "nats://h:4222", Credentials::Token("s3cret".into()));
        check("nats://a:b@h:1", "nats://h:1", password("a", "b"));
        check("nats://a:p%40ss@h:1", "nats://h:1", password("a", "p@ss"));
        check("unix:///run/a@b.sock", "unix:///run/a@b.sock", Credentials::None);
        check("unix://a:b@/run/x", "unix:///run/x", password("a", "b"));
        check("ws://h", "ws://h:80/", Credentials::None);
        check("wss://a:b@h/nats/", "wss://h:443/nats/", password("a", "b"));
        check("tls://h", "tls://h:4222", Credentials::None);
        check("tls://a:b@[::1]:5", "tls://[::1]:5", password("a", "b"));
    }

    #[test]
    fn a_wrong_url_is_refused() {
        for text in ["http://h", "nats://", "nats://h:x", "nats://h:99999", "nats://[::1", "a%4@h"]
        {
            assert!(text.parse::<ServerUrl>().is_err(), "{text}");
        }
        for relative in ["unix://", "unix://x.sock", "unix://run/x.sock"] {
            assert!(relative.parse::<ServerUrl>().is_err(), "{relative}");
        }
    }
}
