//! The INFO of the gateway protocol. A gateway's CONNECT has the same format as a route's, and also
//! names the sender's cluster.
//!
//! After the handshake, INFO also carries *commands*. One announces the URLs of another cluster.
//! Two more switch an account to *interest-only mode*, in which a cluster is sent only the messages
//! that it has subscribed to.

use data_encoding::BASE64;
use serde::{Deserialize, Serialize};

use super::info::{COMPATIBLE_VERSION, LANGUAGE};
use super::route_info::{MESSAGE_TRACES, RouteInfoError, is_default, lenient, line, parse};

/// A gateway INFO, in nats-server's field order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayInfo {
    /// The server's public nkey.
    #[serde(deserialize_with = "lenient")]
    pub server_id: String,
    /// The server's name.
    #[serde(deserialize_with = "lenient")]
    pub server_name: String,
    /// The server's version.
    #[serde(deserialize_with = "lenient")]
    pub version: String,
    /// The server protocol version.
    #[serde(deserialize_with = "lenient")]
    pub proto: i64,
    /// The server's language.
    #[serde(deserialize_with = "lenient")]
    pub go: String,
    /// The advertised host.
    #[serde(deserialize_with = "lenient")]
    pub host: String,
    /// The advertised port.
    #[serde(deserialize_with = "lenient")]
    pub port: i64,
    /// Whether messages may have headers.
    #[serde(deserialize_with = "lenient")]
    pub headers: bool,
    /// Whether gateways must authenticate.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "is_default")]
    pub auth_required: bool,
    /// Whether TLS is required.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "is_default")]
    pub tls_required: bool,
    /// Whether gateways must present a certificate.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "is_default")]
    pub tls_verify: bool,
    /// The maximum payload.
    #[serde(deserialize_with = "lenient")]
    pub max_payload: i64,
    /// The name of the cluster that the INFO is about.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "String::is_empty")]
    pub gateway: String,
    /// The gateway URLs of that cluster.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "Vec::is_empty")]
    pub gateway_urls: Vec<String>,
    /// The gateway URL of this server.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "String::is_empty")]
    pub gateway_url: String,
    /// The command of an asynchronous INFO.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "is_default")]
    pub gateway_cmd: i64,
    /// The command's account, in base64.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "String::is_empty")]
    pub gateway_cmd_payload: String,
    /// Whether the server supports the `_GR_.` reply prefix.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "is_default")]
    pub gateway_nrp: bool,
    /// Whether the server uses interest-only mode.
    #[serde(deserialize_with = "lenient", skip_serializing_if = "is_default")]
    pub gateway_iom: bool,
    /// The server's part in JetStream; `None` for nats-server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ringmesh_jetstream: Option<JetStreamRole>,
}

/// A Ringmesh server's part in JetStream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "role", rename_all = "snake_case")]
pub enum JetStreamRole {
    /// The server has no JetStream, and relays the JetStream traffic of others.
    Disabled,
    /// The server is a member of a replicated JetStream.
    Member {
        /// The JetStream domain; empty if there is none.
        domain: String,
    },
    /// The server has no `cluster` block, and keeps its streams to itself. So does any unknown
    /// role.
    #[serde(other)]
    Standalone,
}

/// The command that announces another cluster.
pub const GOSSIP: i64 = 1;
/// The command that starts an account's switch to interest-only mode.
const INTEREST_BEGINS: i64 = 2;
/// The command that completes the switch.
const INTEREST_ENDS: i64 = 3;

impl GatewayInfo {
    /// An INFO with the fields that are the same for every Ringmesh server.
    #[must_use]
    pub fn own() -> Self {
        Self {
            version: COMPATIBLE_VERSION.to_owned(),
            proto: MESSAGE_TRACES,
            go: LANGUAGE.to_owned(),
            gateway_nrp: true,
            gateway_iom: true,
            ..Self::default()
        }
    }

    /// An INFO that announces another cluster's URLs.
    #[must_use]
    pub fn gossip(server_id: &str, gateway: &str, urls: Vec<String>) -> Self {
        Self {
            server_id: server_id.to_owned(),
            gateway: gateway.to_owned(),
            gateway_urls: urls,
            gateway_cmd: GOSSIP,
            ..Self::default()
        }
    }

    /// Reads the JSON of an INFO.
    ///
    /// # Errors
    /// When it is not a JSON object, or a known key has the wrong type.
    pub fn parse(json: &[u8]) -> Result<Self, RouteInfoError> {
        parse(json)
    }

    /// Appends the line, with its line end.
    pub fn encode(&self, out: &mut Vec<u8>) {
        line(out, b"INFO ", self, b"\r\n");
    }

    /// Why JetStream's subjects do not cross a gateway between the two servers; `None` if they do.
    /// Both ends reach the same result.
    #[must_use]
    pub fn jetstream_boundary(&self, other: &Self) -> Option<&'static str> {
        use JetStreamRole::{Disabled, Member, Standalone};
        match (&self.ringmesh_jetstream, &other.ringmesh_jetstream) {
            (None, _) | (_, None) => Some("it is a nats-server"),
            (Some(Standalone), _) | (_, Some(Standalone)) => {
                Some("one of the servers has JetStream and no cluster block")
            }
            (Some(Member { domain }), Some(Member { domain: theirs })) if domain != theirs => {
                Some("it has another domain")
            }
            (Some(Disabled | Member { .. }), Some(Disabled | Member { .. })) => None,
        }
    }

    /// Whether this INFO is a switch to interest-only mode, which this server always uses anyway.
    #[must_use]
    pub const fn is_about_interest(&self) -> bool {
        matches!(self.gateway_cmd, INTEREST_BEGINS | INTEREST_ENDS)
    }
}

/// Appends the commands that switch an account to interest-only mode. They may precede its
/// interest.
pub fn encode_account(out: &mut Vec<u8>, gateway: &str, account: &str) {
    for gateway_cmd in [INTEREST_BEGINS, INTEREST_ENDS] {
        let info = GatewayInfo {
            gateway: gateway.to_owned(),
            gateway_cmd,
            gateway_cmd_payload: BASE64.encode(account.as_bytes()),
            ..GatewayInfo::default()
        };
        info.encode(out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Recorded from nats-server.
    const REAL: &str = concat!(
        r#"{"server_id":"N1","server_name":"G0","version":"2.15.1","proto":3,"go":"","#,
        r#""host":"127.0.0.1","port":7222,"headers":true,"max_payload":1048576,"gateway":"A","#,
        r#""gateway_urls":["127.0.0.1:7222"],"gateway_url":"127.0.0.1:7222","gateway_nrp":true,"#,
        r#""gateway_iom":true}"#
    );

    #[test]
    fn nats_server_info_round_trips() {
        let info = GatewayInfo::parse(REAL.as_bytes()).unwrap();
        let mut out = Vec::new();
        info.encode(&mut out);
        assert_eq!(String::from_utf8(out).unwrap(), format!("INFO {REAL}\r\n"));
        assert!(!info.is_about_interest());
    }

    #[test]
    fn an_account_is_named_in_base64() {
        let mut out = Vec::new();
        encode_account(&mut out, "B", "$G");
        let text = String::from_utf8(out).unwrap();
        let commands: Vec<_> = text
            .lines()
            .map(|line| GatewayInfo::parse(line.strip_prefix("INFO ").unwrap().as_bytes()).unwrap())
            .map(|info| (info.gateway_cmd, info.gateway_cmd_payload))
            .collect();
        assert_eq!(commands, [(2, "JEc=".to_owned()), (3, "JEc=".to_owned())]);
    }

    #[test]
    fn jetstream_is_shared_within_a_domain_of_ringmesh_clusters() {
        let parse = |role: &str| {
            GatewayInfo::parse(format!(r#"{{"ringmesh_jetstream":{role}}}"#).as_bytes()).unwrap()
        };
        let hub = parse(r#"{"role":"member","domain":"hub"}"#);
        for (role, is_shared) in [
            (r#"{"role":"member","domain":"hub"}"#, true),
            (r#"{"role":"disabled"}"#, true),
            (r#"{"role":"member","domain":""}"#, false),
            (r#"{"role":"standalone"}"#, false),
            (r#"{"role":"future","field":1}"#, false),
            ("null", false),
        ] {
            assert_eq!(hub.jetstream_boundary(&parse(role)).is_none(), is_shared, "{role}");
            assert_eq!(parse(role).jetstream_boundary(&hub).is_none(), is_shared, "{role}");
        }
    }

    #[test]
    fn invalid_json_is_rejected() {
        for json in ["", "[]", r#"{"gateway":1}"#, r#"{"gateway_urls":"a"}"#] {
            assert!(GatewayInfo::parse(json.as_bytes()).is_err(), "{json}");
        }
    }
}
