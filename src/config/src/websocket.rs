//! The `websocket {}` block.
//!
//! The keys are first collected in `WebSocketSettings`. Some checks depend on the rest of the
//! configuration: `jwt_cookie`, for example, needs an operator. So the settings become
//! `WebSocketOptions` only once the whole file has been read.

use std::time::Duration;

use ringmesh_base::duration::{self, quote};
use ringmesh_transport::websocket::upgrade::{CookieNames, Origin};

use super::authorization::listener::{ListenerAuth, ListenerAuthSettings};
use super::keys::{ConfigReader, decode};
use super::listen_address::ListenAddress;
use super::options::{Advertise, Options};
use super::settings::positive;
use super::syntax::tree::{ConfigError, Node, Position, Value};
use super::tls::{Side, TlsOptions};

/// Options of the WebSocket listener.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebSocketOptions {
    /// `host`, or the host of `listen`.
    pub host: String,
    /// `port`, or the port of `listen`; 0 picks an ephemeral port.
    pub port: u16,
    /// `advertise`: the address advertised to WebSocket clients.
    pub advertise: Option<Advertise>,
    /// `tls`; `None` with `no_tls`.
    pub tls: Option<TlsOptions>,
    /// `same_origin`: the `Origin` header of a request must match the requested host.
    pub same_origin: bool,
    /// `allowed_origins`; empty allows any origin.
    pub allowed_origins: Vec<Origin>,
    /// `handshake_timeout`: the timeout for the upgrade request; `None` for the default.
    pub handshake_timeout: Option<Duration>,
    /// `compression`: clients may negotiate `permessage-deflate`.
    pub compression: bool,
    /// `user_cookie`, `pass_cookie`, `token_cookie` and `jwt_cookie`.
    pub cookies: CookieNames,
    /// `headers`: extra headers of the upgrade response.
    pub headers: Vec<(String, String)>,
    /// `authorization` and `no_auth_user` overrides.
    pub auth: ListenerAuth,
    /// `ping_interval`; with `None`, the top-level interval applies.
    pub ping_interval: Option<Duration>,
}

/// Unvalidated WebSocket settings.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct WebSocketSettings {
    address: ListenAddress,
    advertise: Option<String>,
    no_tls: bool,
    tls: Option<TlsOptions>,
    same_origin: bool,
    allowed_origins: Vec<String>,
    handshake_timeout: Option<Duration>,
    compression: bool,
    cookies: CookieNames,
    headers: Vec<(String, String)>,
    auth: ListenerAuthSettings,
    /// In nanoseconds.
    ping_interval: Option<i64>,
    /// The position and value of `jwt_cookie`.
    jwt_cookie: Option<(Position, String)>,
    /// The block's position, for errors.
    position: Option<Position>,
}

/// Response headers that `headers` may not set.
const RESERVED_HEADERS: &[&str] =
    &["host", "content-length", "connection", "upgrade", "nats-no-masking"];

impl ConfigReader {
    /// Reads the block into the settings.
    pub(super) fn websocket(&mut self, node: &Node) {
        if !matches!(node.value, Value::Map(_)) {
            return self.errors.push(node.wrong_kind("Expected websocket to be a map"));
        }
        let position = Some(node.position.clone());
        let mut settings = WebSocketSettings { position, ..WebSocketSettings::default() };
        for (key, value) in node.entries() {
            self.websocket_key(&mut settings, key, value);
        }
        self.settings.websocket = Some(settings);
    }

    fn websocket_key(&mut self, settings: &mut WebSocketSettings, key: &str, node: &Node) {
        let name = key.to_lowercase();
        match name.as_str() {
            "listen" | "host" | "net" | "port" => {
                self.listen_address(&mut settings.address, &name, node);
            }
            "advertise" => settings.advertise = self.take(decode(node)),
            "no_tls" => settings.no_tls = self.read(node),
            "tls" => settings.tls = self.tls(node, Side::Clients),
            "same_origin" => settings.same_origin = self.read(node),
            "allowed_origins" | "allowed_origin" | "allow_origins" | "allow_origin" | "origins"
            | "origin" => settings.allowed_origins = self.take(texts(node)).unwrap_or_default(),
            "handshake_timeout" => settings.handshake_timeout = self.take(timeout(node)),
            "compress" | "compression" => settings.compression = self.read(node),
            "user_cookie" => settings.cookies.user = self.read(node),
            "pass_cookie" => settings.cookies.pass = self.read(node),
            "token_cookie" => settings.cookies.token = self.read(node),
            "headers" => {
                for (name, value) in node.entries() {
                    if let Some(value) = self.take(decode::<String>(value)) {
                        settings.headers.push((name.to_owned(), value));
                    }
                }
            }
            "authorization" | "authentication" => {
                self.listener_auth(&mut settings.auth, "websocket", node);
            }
            "no_auth_user" => settings.auth.no_auth_user = self.read(node),
            "jwt_cookie" => {
                let name = self.take(decode::<String>(node)).filter(|name| !name.is_empty());
                settings.jwt_cookie = name.map(|name| (node.position.clone(), name));
            }
            "ping_interval" => settings.ping_interval = self.duration("ping_interval", node),
            name => self.unknown(key, name, node, &[]),
        }
    }
}

fn texts(node: &Node) -> Result<Vec<String>, ConfigError> {
    match &node.value {
        Value::Text(text) => Ok(vec![text.clone()]),
        Value::Array(_) => decode(node),
        _ => Err(node.wrong_kind("error parsing allowed origins: expected a string or a list")),
    }
}

/// Parses a duration such as `"500ms"`, or a number of seconds. A negative value becomes zero.
fn timeout(node: &Node) -> Result<Duration, ConfigError> {
    let nanos = match &node.value {
        Value::Text(text) => duration::parse(text).map_err(|error| node.error(error))?,
        _ => decode::<i64>(node)?.saturating_mul(1_000_000_000),
    };
    Ok(Duration::from_nanos(u64::try_from(nanos).unwrap_or_default()))
}

impl WebSocketSettings {
    /// Validates and applies defaults; `None` without a port. Errors start with the block's
    /// position.
    pub(super) fn into_options(
        self,
        options: &Options,
    ) -> Result<Option<WebSocketOptions>, String> {
        let at = self.position.clone();
        let cookie = self.jwt_cookie.clone();
        let checked = self.validate(options);

        match (checked, cookie) {
            (Ok(Some(mut websocket)), Some((_, name))) if options.operator.is_some() => {
                websocket.cookies.jwt = name;
                Ok(Some(websocket))
            }
            (Ok(Some(_)), Some((at, name))) => {
                let error = format!(
                    "trusted operators or trusted keys configuration is required for JWT \
                     authentication via cookie {}: use user_cookie and pass_cookie, or token_cookie",
                    quote(&name)
                );
                Err(ConfigError::describe(Some(at), error))
            }
            (checked, _) => checked.map_err(|error| ConfigError::describe(at, error)),
        }
    }

    fn validate(self, options: &Options) -> Result<Option<WebSocketOptions>, String> {
        let Some((host, port)) = self.address.validate(options)? else { return Ok(None) };
        if self.tls.is_none() && !self.no_tls {
            return Err(
                "websocket requires TLS configuration: add tls { cert_file, key_file }, or \
                        no_tls: true behind a proxy that terminates TLS"
                    .into(),
            );
        }
        let auth = self.auth.validate("websocket", options)?;
        for (name, _) in &self.headers {
            let lower = name.to_lowercase();
            if RESERVED_HEADERS.contains(&&*lower) || lower.starts_with("sec-websocket-") {
                return Err(format!("websocket: invalid header {} not allowed", quote(name)));
            }
        }
        let is_line = |text: &str| !text.contains(['\r', '\n']);
        if let Some((name, _)) =
            self.headers.iter().find(|(name, value)| !is_line(name) || !is_line(value))
        {
            return Err(format!("websocket: header {} must be one line", quote(name)));
        }
        let origin = |text: &String| {
            let reason = || {
                format!(
                    "unable to parse allowed origin: parse {}: invalid URI for request",
                    quote(text)
                )
            };
            Origin::parse(text).ok_or_else(reason)
        };
        let advertise = |text: String| {
            Advertise::parse(&text)
                .map_err(|error| format!("Unable to get websocket connect URLs: {error}"))
        };
        Ok(Some(WebSocketOptions {
            host,
            port,
            advertise: self.advertise.filter(|text| !text.is_empty()).map(advertise).transpose()?,
            tls: if self.no_tls { None } else { self.tls },
            same_origin: self.same_origin,
            allowed_origins: self.allowed_origins.iter().map(origin).collect::<Result<_, _>>()?,
            handshake_timeout: self.handshake_timeout.filter(|timeout| !timeout.is_zero()),
            compression: self.compression,
            cookies: self.cookies,
            headers: self.headers,
            auth,
            ping_interval: positive(self.ping_interval).map(Duration::from_nanos),
        }))
    }
}
