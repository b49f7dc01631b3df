//! The handshake of the gateway protocol.
//!
//! Gateways use the INFO and the CONNECT of routes, with the name of the gateway and a few more
//! fields.
//!
//! After the handshake, INFO also carries *commands*. One announces the URLs of another cluster.
//! Two more switch an account to interest-only mode.

use data_encoding::BASE64;
use serde::{Deserialize, Serialize};

use super::info::{COMPATIBLE_VERSION, LANGUAGE};
use super::route_info::{MESSAGE_TRACES, RouteInfo, RouteInfoError, parse_keys};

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
    /// The server has no `cluster` block, and keeps its streams to itself. A role that this version
    /// does not know is read as this role.
    #[serde(other)]
    Standalone,
}

/// The command that announces another cluster.
pub const GOSSIP: i64 = 1;
/// The command that starts an account's switch to interest-only mode.
const INTEREST_BEGINS: i64 = 2;
/// The command that completes the switch.
const INTEREST_ENDS: i64 = 3;

impl RouteInfo {
    /// A gateway INFO with the fields that are the same for every Ringmesh server.
    #[must_use]
    pub fn of_gateway() -> Self {
        Self {
            version: COMPATIBLE_VERSION.to_owned(),
            proto: MESSAGE_TRACES,
            go: LANGUAGE.to_owned(),
            // "New reply prefix": replies across gateways use `_GR_.`.
            gateway_nrp: true,
            // "Interest-only mode", for all accounts from the start.
            gateway_iom: true,
            ..Self::default()
        }
    }

    /// An INFO that announces another cluster's URLs.
    #[must_use]
    pub fn gateway_gossip(server_id: &str, gateway: &str, urls: Vec<String>) -> Self {
        Self {
            server_id: server_id.to_owned(),
            gateway: gateway.to_owned(),
            gateway_urls: urls,
            gateway_cmd: GOSSIP,
            ..Self::default()
        }
    }

    /// Reads the JSON of a gateway INFO. The keys that only routes have count as unknown.
    ///
    /// # Errors
    /// When it is not a JSON object, or a known key has the wrong type.
    pub fn parse_gateway(json: &[u8]) -> Result<Self, RouteInfoError> {
        const SHARED: &str = "server_id server_name version proto go host port headers \
            auth_required tls_required tls_verify max_payload ringmesh_jetstream ringmesh_servers";
        parse_keys(json, |key| key.starts_with("gateway") || SHARED.split(' ').any(|k| k == key))
    }

    /// Why the servers at the ends of a gateway do not form one JetStream; `None` if they do.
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

    /// Whether this INFO completes the switch of `account` to interest-only mode. A nats-server
    /// sends it after all interest that the account has at that time.
    #[must_use]
    pub fn ends_interest_of(&self, account: &str) -> bool {
        self.gateway_cmd == INTEREST_ENDS
            && self.gateway_cmd_payload == BASE64.encode(account.as_bytes())
    }

    /// Whether this INFO is a switch to interest-only mode, which this server always uses anyway.
    #[must_use]
    pub const fn is_about_interest(&self) -> bool {
        matches!(self.gateway_cmd, INTEREST_BEGINS | INTEREST_ENDS)
    }
}

/// Appends the commands that switch an account to interest-only mode. The caller may send the
/// account's interest after them.
pub fn encode_account(out: &mut Vec<u8>, gateway: &str, account: &str) {
    for gateway_cmd in [INTEREST_BEGINS, INTEREST_ENDS] {
        let info = RouteInfo {
            gateway: gateway.to_owned(),
            gateway_cmd,
            gateway_cmd_payload: BASE64.encode(account.as_bytes()),
            ..RouteInfo::default()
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
        let info = RouteInfo::parse_gateway(REAL.as_bytes()).unwrap();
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
            .map(|line| {
                RouteInfo::parse_gateway(line.strip_prefix("INFO ").unwrap().as_bytes()).unwrap()
            })
            .map(|info| (info.gateway_cmd, info.gateway_cmd_payload))
            .collect();
        assert_eq!(commands, [(2, "JEc=".to_owned()), (3, "JEc=".to_owned())]);
    }

    #[test]
    fn jetstream_is_shared_within_a_domain_of_ringmesh_clusters() {
        let parse = |role: &str| {
            RouteInfo::parse_gateway(format!(r#"{{"ringmesh_jetstream":{role}}}"#).as_bytes())
                .unwrap()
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
    fn the_keys_of_the_other_protocol_are_ignored() {
        assert_eq!(RouteInfo::parse_gateway(br#"{"cluster":1,"ln":true}"#), Ok(<_>::default()));
        assert_eq!(
            RouteInfo::parse(br#"{"gateway_nrp":1,"gateway_iom":true}"#),
            Ok(<_>::default())
        );
    }

    #[test]
    fn invalid_json_is_rejected() {
        for json in ["", "[]", r#"{"gateway":1}"#, r#"{"gateway_urls":"a"}"#] {
            assert!(RouteInfo::parse_gateway(json.as_bytes()).is_err(), "{json}");
        }
    }
}
