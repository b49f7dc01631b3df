//! The server's address and INFO, the CONNECT line, and TLS negotiation.

use crate::address::Address;
use crate::error::Fault;
use crate::login::Login;
use crate::stream::Stream;
use crate::tls::Tls;
use crate::url::{Credentials, ServerUrl};
use crate::websocket::WebSocket;
use crate::wire::Inbox;
use std::rc::Rc;

/// A server, its name resolved once.
pub(crate) struct Server {
    pub(crate) url: ServerUrl,
    pub(crate) address: Address,
    tls: Tls,
    login: Rc<Login>,
}

impl Server {
    /// # Errors
    /// [`Fault::Connect`] when the host's name is unknown.
    pub(crate) fn resolve(url: &ServerUrl, tls: Tls, login: Rc<Login>) -> Result<Self, Fault> {
        match url.resolve() {
            Ok(address) => Ok(Self { url: url.clone(), address, tls, login }),
            Err(error) => Err(connect_fault(url, error)),
        }
    }

    /// Starts the handshakes that precede INFO: TLS, if it comes first, and WebSocket.
    ///
    /// # Errors
    /// [`Fault::Connect`] for an invalid server name or path.
    pub(crate) fn begin(&self, stream: &mut Stream, inbox: &Inbox) -> Result<(), Fault> {
        let wants_tls = self.url.tls || self.tls.required;
        if self.tls.first || (self.url.is_websocket() && wants_tls) {
            self.secure(stream, inbox)?;
        }
        if self.url.is_websocket() {
            let websocket = WebSocket::new(&self.url.to_string(), inbox.capacity());
            stream.frame(websocket.map_err(|why| connect_fault(&self.url, why))?);
        }
        Ok(())
    }

    /// Whether CONNECT must wait for INFO, even if no TLS follows it.
    pub(crate) fn needs_info(&self) -> bool {
        self.url.is_websocket() || self.login.signs()
    }

    /// Whether TLS begins after INFO.
    ///
    /// # Errors
    /// [`Fault::Connect`] when TLS was requested but the server does not offer it.
    pub(crate) fn upgrades(&self, info: &ServerInfo) -> Result<bool, Fault> {
        if self.tls.first || self.url.is_websocket() {
            return Ok(false);
        }
        let required = self.url.tls || self.tls.required;
        match info.tls {
            TlsOffer::None if required => {
                Err(connect_fault(&self.url, "TLS was requested, but the server does not offer it"))
            }
            TlsOffer::None => Ok(false),
            TlsOffer::Optional => Ok(required),
            TlsOffer::Required => Ok(true),
        }
    }

    /// Starts TLS. The inbox must be empty, because plaintext after INFO is unauthenticated.
    ///
    /// # Errors
    /// [`Fault::Connect`] for an invalid server name; [`Fault::Protocol`] for data after INFO.
    pub(crate) fn secure(&self, stream: &mut Stream, inbox: &Inbox) -> Result<(), Fault> {
        if !inbox.is_empty() {
            return Err(Fault::Protocol("something between INFO and TLS".into()));
        }
        let connection =
            self.tls.connect(&self.url.host).map_err(|why| connect_fault(&self.url, why))?;
        stream.secure(connection, inbox.capacity());
        Ok(())
    }

    /// CONNECT, followed by a PING to confirm it.
    pub(crate) fn hello(&self, info: &ServerInfo) -> Vec<u8> {
        let mut options = serde_json::json!({
            "verbose": false, "pedantic": false, "echo": true, "headers": true,
            "no_responders": true, "protocol": 1, "lang": "rust", "name": "ringmesh-load",
            "version": env!("CARGO_PKG_VERSION"),
        });
        match &self.url.credentials {
            Credentials::None => {}
            Credentials::Token(token) => options["auth_token"] = token.as_str().into(),
            Credentials::Password { user, password } => {
                options["user"] = user.as_str().into();
                options["pass"] = password.as_str().into();
            }
        }
        self.login.add_to(&mut options, &info.nonce);
        format!("CONNECT {options}\r\nPING\r\n").into_bytes()
    }
}

/// The properties that a server states in INFO.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServerInfo {
    /// Product and version, for reports.
    pub(crate) label: String,
    /// Largest payload it takes, in bytes.
    pub(crate) max_payload: u64,
    tls: TlsOffer,
    /// What a login with a key must sign.
    nonce: String,
}

/// A server's offer of TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum TlsOffer {
    #[default]
    None,
    Optional,
    Required,
}

impl ServerInfo {
    /// # Errors
    /// [`Fault::Protocol`] when it is not JSON.
    pub(crate) fn parse(json: &[u8]) -> Result<Self, Fault> {
        let wrong = |error| Fault::Protocol(format!("INFO is not JSON: {error}"));
        let info: serde_json::Value = serde_json::from_slice(json).map_err(wrong)?;
        // Ringmesh's INFO has nats-server's fields and version, but names its language.
        let product = if info["go"] == "rust" { "ringmesh, as nats-server" } else { "nats-server" };
        let version = info["version"].as_str().unwrap_or("(version unknown)");
        let max_payload = info["max_payload"].as_u64().unwrap_or(1 << 20);
        let tls = if info["tls_required"] == true {
            TlsOffer::Required
        } else if info["tls_available"] == true {
            TlsOffer::Optional
        } else {
            TlsOffer::None
        };
        let nonce = info["nonce"].as_str().unwrap_or_default().into();
        Ok(Self { label: format!("{product} {version}"), max_payload, tls, nonce })
    }
}

pub(crate) fn connect_fault(url: &ServerUrl, why: impl ToString) -> Fault {
    Fault::Connect { to: url.to_string(), why: why.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::TlsArgs;

    #[track_caller]
    fn check(info: &str, label: &str, max_payload: u64) {
        let expected = ServerInfo { label: label.into(), max_payload, ..ServerInfo::default() };
        assert_eq!(ServerInfo::parse(info.as_bytes()).unwrap(), expected, "{info}");
    }

    #[test]
    fn info_names_the_product_behind_the_compatible_version() {
        check(r#"{"version":"2.15.1","max_payload":1048576}"#, "nats-server 2.15.1", 1_048_576);
        check(
            r#"{"version":"2.15.1","go":"rust","max_payload":9}"#,
            "ringmesh, as nats-server 2.15.1",
            9,
        );
    }

    fn server(url: &str) -> Server {
        let tls = Tls::new(&TlsArgs::default()).unwrap();
        Server::resolve(&url.parse().unwrap(), tls, Rc::default()).unwrap()
    }

    #[track_caller]
    fn check_upgrade(url: &str, info: &str, expected: Option<bool>) {
        let info = ServerInfo::parse(info.as_bytes()).unwrap();
        assert_eq!(server(url).upgrades(&info).ok(), expected, "{url} {info:?}");
    }

    #[test]
    fn tls_is_used_when_the_url_or_the_server_requires_it() {
        let (plaintext, secure) = ("nats://127.0.0.1", "tls://127.0.0.1");
        for (info, of_plaintext, of_secure) in [
            ("{}", Some(false), None),
            (r#"{"tls_available":true}"#, Some(false), Some(true)),
            (r#"{"tls_required":true}"#, Some(true), Some(true)),
            (r#"{"tls_required":true,"tls_available":true}"#, Some(true), Some(true)),
        ] {
            check_upgrade(plaintext, info, of_plaintext);
            check_upgrade(secure, info, of_secure);
        }
    }

    #[test]
    fn connect_carries_the_login_of_the_url() {
        let shown = |url| String::from_utf8(server(url).hello(&ServerInfo::default())).unwrap();
        assert!(shown("nats://a:b@127.0.0.1").contains(r#""pass":"b""#));
        assert!(shown("nats://t0@127.0.0.1").contains(r#""auth_token":"t0""#));
        assert!(!shown("nats://127.0.0.1").contains("user"));
    }
}
