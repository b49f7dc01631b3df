//! The prefix of log lines about a connection, in the format of nats-server.

use std::fmt;

use ringmesh_auth::account::Accounts;
use ringmesh_proto::quote::Quoted;

use super::kind::ConnectionKind;
use super::session::{Claim, ClientMetadata, Phase, Session};

/// Displays the peer address and connection id and, once authenticated, the client library and
/// user.
pub struct Label<'a> {
    /// The state of the connection that the log line is about.
    pub client: &'a Session,
    /// The table that has the name of the connection's account.
    pub accounts: &'a Accounts,
}

impl fmt::Display for Label<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Session { peer, cid, phase, account, metadata, kind, .. } = self.client;
        if let Some(origin) = metadata.as_ref().and_then(|metadata| metadata.forwarded_for) {
            write!(f, "{origin}/")?;
        }
        let prefix = match kind {
            ConnectionKind::Client => "cid",
            ConnectionKind::WebSocket => "wid",
            ConnectionKind::Mqtt => "mid",
            ConnectionKind::MqttWebSocket => "mid_ws",
            ConnectionKind::InboundLeaf | ConnectionKind::OutboundLeaf
                if self.client.is_websocket_leaf() =>
            {
                "lid_ws"
            }
            ConnectionKind::InboundLeaf | ConnectionKind::OutboundLeaf => "lid",
            ConnectionKind::InboundGateway | ConnectionKind::OutboundGateway => "gid",
        };
        if *peer == ringmesh_ring::socket::UNIX_PEER {
            write!(f, "unix - {prefix}:{cid}")?;
        } else {
            write!(f, "{peer} - {prefix}:{cid}")?;
        }
        if let Some(mqtt) = self.client.state.mqtt() {
            return write!(f, " - {}", Quoted(mqtt.client_id().as_bytes()));
        }
        // nats-server adds nothing for server connections.
        let is_client = !kind.is_leaf() && !kind.is_gateway();
        let is_in = is_client && matches!(phase, Phase::Open(_)) && self.client.has_connected();
        if !is_in {
            return Ok(());
        }
        let Some(metadata) = metadata.as_deref() else { return Ok(()) };
        let library = library(metadata);
        if !library.is_empty() {
            write!(f, " - {}", Quoted(library.as_bytes()))?;
        }
        if let Some(identity) = identity_label(metadata) {
            let identity = format!("{}/{identity}", self.accounts.label(*account));
            write!(f, " - {}", Quoted(identity.as_bytes()))?;
        }
        Ok(())
    }
}

/// The version, language and name from CONNECT, such as `v1.2:go:name`.
fn library(metadata: &ClientMetadata) -> String {
    let version = match &*metadata.version {
        "" => String::new(),
        version => format!("v{version}"),
    };
    let parts = [&*version, &*metadata.lang, &*metadata.name];
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(":")
}

/// The identity of a client, such as `user:ann`.
pub fn identity_label(metadata: &ClientMetadata) -> Option<String> {
    match &metadata.claim {
        Some(Claim::Nkey(key)) => Some(format!("nkey:{key}")),
        Some(Claim::User(user)) => Some(format!("user:{user}")),
        Some(Claim::Jwt(key)) => Some(format!("jwt:{key}")),
        Some(Claim::Token) => Some("token".to_owned()),
        None if metadata.user.is_empty() => None,
        None => Some(format!("user:{}", metadata.user)),
    }
}
