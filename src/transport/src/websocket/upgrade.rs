//! The WebSocket opening handshake (HTTP upgrade), as server and as client.
//!
//! As a server, `respond` checks the request and its origin, and builds the response. The request's
//! path says which protocol follows: `/mqtt`, `/leafnode`, or else NATS. As a client, which is a
//! leaf node that dials its hub, `ClientHandshake` builds the request and checks the response. Both
//! yield `Negotiated`, from which the framing is set up.

use std::fmt::{self, Write as _};
use std::net::IpAddr;

use data_encoding::BASE64;
use httparse::{EMPTY_HEADER, Header, Request, Response, Status};

/// Server-side handshake options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rules {
    /// Whether `permessage-deflate` may be negotiated.
    pub compression: bool,
    /// Whether the `Origin` header must match the requested host.
    pub same_origin: bool,
    /// The allowed origins; any if empty.
    pub allowed_origins: Vec<Origin>,
    /// Additional response headers.
    pub headers: Vec<(String, String)>,
    /// Whether the listener uses TLS.
    pub is_secure: bool,
    /// Whether the `/mqtt` endpoint is enabled.
    pub mqtt: bool,
    /// Whether the `/leafnode` endpoint is enabled.
    pub leafnodes: bool,
    /// Cookies that hold credentials.
    pub cookies: CookieNames,
}

/// Names of the cookies that supply credentials missing from CONNECT. Empty names are ignored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CookieNames {
    /// The user.
    pub user: String,
    /// The password.
    pub pass: String,
    /// The token.
    pub token: String,
    /// The user's JWT.
    pub jwt: String,
}

/// A web origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Origin {
    scheme: String,
    host: String,
    port: u16,
}

/// The parameters negotiated by a handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Negotiated {
    /// Whether `permessage-deflate` is enabled.
    pub compresses: bool,
    /// Whether inbound frames must be masked.
    pub(crate) is_masked: bool,
    /// Large messages are split into several frames, which browsers handle faster.
    pub(crate) has_small_frames: bool,
    /// Whether the client requested the MQTT endpoint.
    pub is_mqtt: bool,
    /// The client is a leaf node.
    pub is_leaf: bool,
    /// The seed of the masking keys, if this side is the client and must mask its frames.
    pub(crate) mask_seed: Option<u64>,
    /// Credentials from cookies.
    pub cookies: Cookies,
    /// The client address from `X-Forwarded-For`.
    pub forwarded_for: Option<IpAddr>,
}

/// Credentials from cookies.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Cookies {
    /// The user.
    pub user: Option<Box<str>>,
    /// The password.
    pub pass: Option<Box<str>>,
    /// The token.
    pub token: Option<Box<str>>,
    /// The user's JWT.
    pub jwt: Option<Box<str>>,
}

impl fmt::Debug for Cookies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cookies").field("user", &self.user).finish_non_exhaustive()
    }
}

/// The result of parsing an upgrade request.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// More input is needed.
    Incomplete,
    /// Accepted, with the response to send.
    Upgraded(Box<Negotiated>, Vec<u8>),
    /// Rejected, with the response to send and the reason to log. The client may retry.
    Refused(Vec<u8>, &'static str),
    /// The request is too large. Send this response, log this reason, and close the connection.
    TooLarge(Vec<u8>, &'static str),
    /// Close the connection without a response, for this reason.
    Broken(&'static str),
}

/// Maximum size of the request line and headers. A peer without credentials can make the server
/// hold this much, and common proxies and load balancers pass on no more.
pub(crate) const REQUEST_MAX: usize = 64 << 10;
/// Maximum number of headers. A browser behind several proxies sends some dozens.
const HEADERS_MAX: usize = 1024;
const KEY_LEN: usize = 16;
/// The constant that RFC 6455 appends to the client's key to compute `Sec-WebSocket-Accept`.
const GUID: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// Room for the headers in `bytes`, each of which takes a line.
fn header_slots(bytes: &[u8]) -> Vec<Header<'_>> {
    vec![EMPTY_HEADER; bytes.split(|byte| *byte == b'\n').take(HEADERS_MAX).count()]
}

/// Parses and validates a possibly incomplete upgrade request.
#[must_use]
pub fn respond(bytes: &[u8], rules: &Rules) -> Outcome {
    let mut headers = header_slots(bytes);
    let mut request = Request::new(&mut headers);
    match request.parse(bytes) {
        Ok(Status::Partial) if bytes.len() <= REQUEST_MAX => Outcome::Incomplete,
        Ok(Status::Partial) | Err(httparse::Error::TooManyHeaders) => Outcome::TooLarge(
            refused("431 Request Header Fields Too Large"),
            "the upgrade request exceeds 64 KiB or 1024 headers",
        ),
        Err(_) => Outcome::Broken("malformed HTTP request"),
        Ok(Status::Complete(len)) => match check(&request, rules) {
            Ok(_) if len < bytes.len() => {
                Outcome::Broken("client sent data before handshake is complete")
            }
            Ok(key) => {
                let negotiated = agree(&request, rules);
                let response = accepted(key, &negotiated, rules);
                Outcome::Upgraded(Box::new(negotiated), response)
            }
            Err((status, reason)) => Outcome::Refused(refused(status), reason),
        },
    }
}

/// An HTTP status line and the reason to log.
type Refusal = (&'static str, &'static str);

const BAD_REQUEST: &str = "400 Bad Request";

/// Validates a request in the same order as nats-server. Returns its `Sec-WebSocket-Key`.
fn check<'a>(request: &Request<'_, 'a>, rules: &Rules) -> Result<&'a str, Refusal> {
    let headers = &*request.headers;
    let path = path(request);
    let host = value(headers, "host").ok_or((BAD_REQUEST, "missing required Host header"))?;
    if path.ends_with(MQTT_PATH) && !rules.mqtt {
        return Err(("404 Not Found", "mqtt websocket endpoint not enabled"));
    }
    if path.ends_with(LEAF_PATH) && !rules.leafnodes {
        return Err(("404 Not Found", "leafnode websocket endpoint not enabled"));
    }
    if request.method != Some("GET") {
        return Err(("405 Method Not Allowed", "request method must be GET"));
    }
    if !has_token(headers, "upgrade", "websocket") {
        return Err((BAD_REQUEST, "invalid value for header 'Upgrade'"));
    }
    if !has_token(headers, "connection", "upgrade") {
        return Err((BAD_REQUEST, "invalid value for header 'Connection'"));
    }
    let key = value(headers, "sec-websocket-key").filter(|key| !key.is_empty());
    let key = key.ok_or((BAD_REQUEST, "key missing"))?;
    if BASE64.decode(key.as_bytes()).map_or(0, |key| key.len()) != KEY_LEN {
        return Err((BAD_REQUEST, "invalid websocket key"));
    }
    if !has_token(headers, "sec-websocket-version", "13") {
        return Err((BAD_REQUEST, "invalid version"));
    }
    check_origin(headers, host, rules).map_err(|reason| ("403 Forbidden", reason))?;
    Ok(key)
}

/// The path suffix of the MQTT endpoint.
const MQTT_PATH: &str = "/mqtt";
/// The path suffix of the leaf node endpoint.
const LEAF_PATH: &str = "/leafnode";

fn path<'a>(request: &Request<'_, 'a>) -> &'a str {
    let path = request.path.unwrap_or_default();
    path.split('?').next().unwrap_or_default()
}

fn check_origin(headers: &[Header<'_>], host: &str, rules: &Rules) -> Result<(), &'static str> {
    let Some(origin) = value(headers, "origin").or_else(|| value(headers, "sec-websocket-origin"))
    else {
        // Allow a request without an origin. The check exists to stop another site's script from
        // connecting through a user's browser, and browsers always send an origin.
        return Ok(());
    };
    if !rules.same_origin && rules.allowed_origins.is_empty() {
        return Ok(());
    }
    let origin = Origin::parse(origin).ok_or("origin not allowed: malformed")?;
    let scheme = if rules.is_secure { "https" } else { "http" };
    if rules.same_origin && Origin::parse(&format!("{scheme}://{host}")).as_ref() != Some(&origin) {
        return Err("origin not allowed: not same origin");
    }
    if !rules.allowed_origins.is_empty() && !rules.allowed_origins.contains(&origin) {
        return Err("origin not allowed: not in the allowed list");
    }
    Ok(())
}

impl Origin {
    /// Parses `scheme://host[:port]`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (scheme, rest) = text.split_once("://")?;
        let scheme = scheme.to_lowercase();
        let rest = rest.split('/').next()?;
        let default_port = if scheme == "https" { 443 } else { 80 };
        let (host, port) = match rest.rsplit_once(':') {
            // In `[::1]`, the last colon belongs to the IPv6 address, and there is no port.
            Some((host, port)) if !port.ends_with(']') => (host, port.parse().ok()?),
            Some(_) | None => (rest, default_port),
        };
        (!host.is_empty()).then(|| Self { scheme, host: host.to_lowercase(), port })
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { scheme, host, port } = self;
        write!(f, "{scheme}://{host}")?;
        let is_default_port = matches!((&**scheme, port), ("https", 443) | ("http", 80));
        if is_default_port { Ok(()) } else { write!(f, ":{port}") }
    }
}

fn agree(request: &Request<'_, '_>, rules: &Rules) -> Negotiated {
    let headers = &*request.headers;
    let cookie = |name: &str| -> Option<Box<str>> {
        let all = headers.iter().filter(|header| header.name.eq_ignore_ascii_case("cookie"));
        let mut pairs = all
            .filter_map(|header| std::str::from_utf8(header.value).ok())
            .flat_map(|list| list.split(';'))
            .filter_map(|pair| pair.trim().split_once('='));
        let (_, value) = pairs.find(|(own, _)| !name.is_empty() && *own == name)?;
        Some(value.trim_matches('"').into())
    };
    let agent = value(headers, "user-agent").unwrap_or_default();
    let compresses = rules.compression && offers_compression(headers);
    // Safari fails on a compressed message that has several frames.
    let is_safari = agent.contains("Version/") && agent.contains("Safari/");
    Negotiated {
        compresses,
        is_masked: value(headers, NO_MASKING) != Some("true"),
        is_mqtt: path(request).ends_with(MQTT_PATH),
        is_leaf: path(request).ends_with(LEAF_PATH),
        mask_seed: None,
        has_small_frames: agent.starts_with("Mozilla/") && !(compresses && is_safari),
        // Like nats-server, ignore a list of addresses.
        forwarded_for: value(headers, "x-forwarded-for").and_then(|ip| ip.parse().ok()),
        cookies: Cookies {
            user: cookie(&rules.cookies.user),
            pass: cookie(&rules.cookies.pass),
            token: cookie(&rules.cookies.token),
            jwt: cookie(&rules.cookies.jwt),
        },
    }
}

/// A NATS extension to the handshake. With the value `true`, the client asks to send its frames
/// unmasked, and the server agrees.
const NO_MASKING: &str = "nats-no-masking";

fn offers_compression(headers: &[Header<'_>]) -> bool {
    headers
        .iter()
        .filter(|header| header.name.eq_ignore_ascii_case("sec-websocket-extensions"))
        .filter_map(|header| std::str::from_utf8(header.value).ok())
        .flat_map(|list| list.split(','))
        .filter_map(|extension| extension.split(';').next())
        .any(|name| name.trim().eq_ignore_ascii_case("permessage-deflate"))
}

fn accepted(key: &str, negotiated: &Negotiated, rules: &Rules) -> Vec<u8> {
    let mut text = format!(
        "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Accept: {}\r\n",
        accept_key(key)
    );
    if negotiated.compresses {
        text += "Sec-WebSocket-Extensions: permessage-deflate; server_no_context_takeover; \
                 client_no_context_takeover\r\n";
    }
    if !negotiated.is_masked {
        text += "Nats-No-Masking: true\r\n";
    }
    if negotiated.is_mqtt {
        text += "Sec-WebSocket-Protocol: mqtt\r\n";
    }
    for (name, value) in &rules.headers {
        write!(text, "{name}: {value}\r\n").expect("writing to memory does not fail");
    }
    text += "\r\n";
    text.into_bytes()
}

/// Computes `Sec-WebSocket-Accept`.
fn accept_key(key: &str) -> String {
    BASE64.encode(&sha1_smol::Sha1::from(format!("{key}{GUID}")).digest().bytes())
}

fn refused(status: &str) -> Vec<u8> {
    let (_, phrase) = status.split_once(' ').unwrap_or(("", status));
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; charset=utf-8\r\nSec-Websocket-Version: 13\r\n\
         X-Content-Type-Options: nosniff\r\nContent-Length: {}\r\n\r\n{phrase}\n",
        phrase.len() + 1
    )
    .into_bytes()
}

fn value<'a>(headers: &[Header<'a>], name: &str) -> Option<&'a str> {
    let header = headers.iter().find(|header| header.name.eq_ignore_ascii_case(name))?;
    std::str::from_utf8(header.value).ok().map(str::trim)
}

/// Whether a comma-separated header contains `token`.
fn has_token(headers: &[Header<'_>], name: &str, token: &str) -> bool {
    headers
        .iter()
        .filter(|header| header.name.eq_ignore_ascii_case(name))
        .filter_map(|header| std::str::from_utf8(header.value).ok())
        .flat_map(|list| list.split(','))
        .any(|entry| entry.trim().eq_ignore_ascii_case(token))
}

/// Client-side handshake options, for a leaf node connection to a hub.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientHandshake {
    /// The `Host` header, including the port.
    pub host: String,
    /// The path prefix before `/leafnode`.
    pub path: String,
    /// Whether to offer `permessage-deflate`.
    pub compression: bool,
    /// Whether to request unmasked frames.
    pub no_masking: bool,
}

/// The `Sec-WebSocket-Key` nonce.
pub type Key = [u8; KEY_LEN];

const COMPRESSION: &str =
    "permessage-deflate; server_no_context_takeover; client_no_context_takeover";

impl ClientHandshake {
    /// Builds the upgrade request.
    #[must_use]
    pub fn request(&self, key: &Key) -> Vec<u8> {
        let path = self.path.trim_end_matches('/');
        let host = &self.host;
        let key = BASE64.encode(key);
        let mut text = format!(
            "GET {path}{LEAF_PATH} HTTP/1.1\r\nHost: {host}\r\nUpgrade: websocket\r\n\
             Connection: Upgrade\r\nSec-WebSocket-Key: {key}\r\nSec-WebSocket-Version: 13\r\n"
        );
        if self.compression {
            text += &format!("Sec-WebSocket-Extensions: {COMPRESSION}\r\n");
        }
        if self.no_masking {
            text += "Nats-No-Masking: true\r\n";
        }
        (text + "\r\n").into_bytes()
    }

    /// Parses the response. Returns its length and the negotiated parameters, or `None` if it is
    /// incomplete.
    ///
    /// # Errors
    /// If the response is malformed or rejects the upgrade.
    pub fn agree(
        &self,
        key: &Key,
        bytes: &[u8],
    ) -> Result<Option<(usize, Negotiated)>, &'static str> {
        const INVALID: &str = "invalid websocket connection";
        let mut headers = header_slots(bytes);
        let mut response = Response::new(&mut headers);
        let len = match response.parse(bytes) {
            Ok(Status::Partial) if bytes.len() <= REQUEST_MAX => return Ok(None),
            Ok(Status::Partial) | Err(_) => return Err(INVALID),
            Ok(Status::Complete(len)) => len,
        };
        let headers = &*response.headers;
        let accepted = value(headers, "sec-websocket-accept");
        if response.code != Some(101)
            || !has_token(headers, "upgrade", "websocket")
            || !has_token(headers, "connection", "upgrade")
            || accepted != Some(&accept_key(&BASE64.encode(key)))
        {
            return Err(INVALID);
        }
        let needs_no_mask = self.no_masking && value(headers, NO_MASKING) == Some("true");
        // The masking keys come from an xorshift generator, whose seed must not be zero.
        let seed = key.iter().fold(1, |sum: u64, byte| sum.rotate_left(7) ^ u64::from(*byte));
        let negotiated = Negotiated {
            compresses: self.compression && offers_compression(headers),
            mask_seed: (!needs_no_mask).then_some(seed | 1),
            ..Negotiated::default()
        };
        Ok(Some((len, negotiated)))
    }
}
