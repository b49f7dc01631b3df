//! The state machine of the gateway handshake, in both directions.
//!
//! ```text
//!  inbound    AwaitingConnect ── CONNECT ──▶ Authenticating ──▶ AwaitingInfo ── INFO ──▶ Inbound
//!  outbound   Dialled ── INFO, to which we answer CONNECT, INFO and PING ──▶ Outbound
//! ```
//!
//! A gateway that has reached the last state is registered. Later INFO messages announce the URLs
//! of clusters.
//!
//! The machine does no I/O. It returns `Action`s for the shard to carry out, or a `Rejection` that
//! closes the connection.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::{AccountId, ConnId};
use ringmesh_proto::client::ParseError;
use ringmesh_proto::connect::Connect;
use ringmesh_proto::encode;
use ringmesh_proto::gateway_handshake::JetStreamRole;
use ringmesh_proto::resume::Request;
use ringmesh_proto::route::Interest;
use ringmesh_proto::route_info::{MESSAGE_TRACES, RouteConnect, RouteInfo};
use ringmesh_routing::router::{Peer, Sharing};

use super::event::{GatewayEvent, GatewayUrls};
use super::options::RemoteCluster;
use super::stream_host::{StreamHost, is_metadata_group};
use crate::Disconnect;
use crate::peer::name_hash;

/// The handshake of one gateway connection. The default value is the initial state of an accepted
/// connection.
#[derive(Debug, Default)]
pub struct Handshake {
    phase: Phase,
    cluster: String,
    server_id: String,
    /// The request for a resumable session, to be sent in the CONNECT of an outbound connection;
    /// `None` for an ordinary connection.
    request: Option<Request>,
    /// The peer's part in JetStream; `None` for a nats-server, and until the gateway is registered.
    role: Option<JetStreamRole>,
    /// What an outbound gateway has last reported about its cluster.
    stream_host: Option<StreamHost>,
}

#[derive(Debug, Default)]
enum Phase {
    /// An inbound connection has yet to send CONNECT.
    #[default]
    AwaitingConnect,
    /// The credentials of the CONNECT are being checked.
    Authenticating,
    /// An authenticated inbound connection has yet to send INFO.
    AwaitingInfo,
    /// An inbound gateway is registered.
    Inbound,
    /// A dialled server has yet to send its first INFO.
    Dialled(Arc<RemoteCluster>),
    /// An outbound gateway is registered.
    Outbound { is_configured: bool },
}

/// What the handshake needs to know about this server.
pub struct LocalServer<'a> {
    /// This server's gateway INFO.
    pub info: &'a RouteInfo,
    /// Whether JetStream is enabled.
    pub has_jetstream: bool,
    /// The name of the system account.
    pub system_account: &'a str,
    /// Whether this server or another member of its cluster has the given name.
    pub is_member: &'a dyn Fn(&str) -> bool,
}

/// A step for the shard to carry out, in order.
#[derive(Debug)]
pub enum Action {
    /// Send complete protocol lines.
    Send(Vec<u8>),
    /// Accept messages from the peer, and start sending it this cluster's interest.
    OpenInbound {
        /// The peer's name.
        server_name: String,
        /// Which of JetStream's subjects cross the gateway at first.
        sharing: Sharing,
    },
    /// Start routing messages to the peer. One PING is outstanding.
    OpenOutbound {
        /// The peer's name.
        server_name: String,
        /// Which of JetStream's subjects cross the gateway at first.
        sharing: Sharing,
        /// Whether the peer supports message headers.
        headers: bool,
        /// Whether the peer supports trace-only messages.
        supports_trace_only: bool,
        /// Whether the peer is a Ringmesh server.
        is_ringmesh: bool,
    },
    /// Log a notice.
    Log(String),
    /// Send an event to the control plane.
    Report(GatewayEvent),
    /// Tell the control plane about the URLs of a cluster.
    Discover(GatewayUrls),
}

/// The decision to close the connection.
#[derive(Debug)]
pub struct Rejection {
    /// The error to log.
    pub log: Option<String>,
    /// The text of an `-ERR` to send, if `end` has none.
    pub error: Option<String>,
    /// The reason for closing.
    pub end: Disconnect,
}

impl Rejection {
    fn logged(log: impl Into<String>, end: impl Into<Disconnect>) -> Self {
        Self { log: Some(log.into()), error: None, end: end.into() }
    }

    fn explained(log: String, reason: CloseReason, error: String) -> Self {
        Self { log: Some(log), error: Some(error), end: Disconnect { reason, error: None } }
    }

    fn out_of_order(reason: CloseReason) -> Self {
        Self { log: None, error: None, end: reason.into() }
    }
}

impl Handshake {
    /// The handshake of a connection that this server has dialled.
    pub fn outbound(remote: Arc<RemoteCluster>) -> Self {
        Self {
            cluster: remote.name.clone(),
            server_id: String::new(),
            phase: Phase::Dialled(remote),
            request: None,
            role: None,
            stream_host: None,
        }
    }

    /// Asks for a resumable session in the CONNECT that is still to be sent. Such a session
    /// continues on a new TCP connection after a fault. The shard handles the response.
    pub const fn request_session(&mut self) {
        self.request = Some(Request::New);
    }

    /// The name of the peer's cluster; empty before the CONNECT of an inbound connection.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The peer's server id; empty before the registration.
    pub fn server_id(&self) -> &str {
        &self.server_id
    }

    /// Whether this is a registered gateway to a configured, not a discovered, cluster.
    pub const fn is_configured(&self) -> bool {
        matches!(self.phase, Phase::Outbound { is_configured: true })
    }

    /// Whether the connection is inbound and not authenticated, so that it may send only CONNECT.
    pub const fn is_unauthenticated(&self) -> bool {
        matches!(self.phase, Phase::AwaitingConnect | Phase::Authenticating)
    }

    /// Whether the handshake is complete.
    pub const fn is_registered(&self) -> bool {
        self.accepts_messages() || self.accepts_interest()
    }

    /// Whether the peer may send messages.
    pub const fn accepts_messages(&self) -> bool {
        matches!(self.phase, Phase::Inbound)
    }

    /// Whether the peer may send interest.
    pub const fn accepts_interest(&self) -> bool {
        matches!(self.phase, Phase::Outbound { .. })
    }

    /// Handles CONNECT. Returns the options and credentials with which to authenticate the peer.
    ///
    /// # Errors
    /// If the CONNECT is malformed, or is not the first operation of an inbound connection.
    pub fn on_connect(&mut self, json: &[u8]) -> Result<Connect, Rejection> {
        if !matches!(self.phase, Phase::AwaitingConnect) {
            return Err(Rejection::out_of_order(CloseReason::ProtocolViolation));
        }
        let (Ok(introduction), Ok(connect)) = (RouteConnect::parse(json), Connect::parse(json))
        else {
            return Err(Rejection::logged("CONNECT cannot be read", ParseError::BadArguments));
        };
        self.cluster = introduction.gateway;
        self.phase = Phase::Authenticating;
        // A gateway gets neither `+OK` nor the INFO updates of clients, whatever it requests.
        Ok(Connect { verbose: false, pedantic: false, protocol: 0, ..connect })
    }

    /// Admits a peer whose credentials are valid. `own` is the name of this cluster, and `known`
    /// the clusters that may connect, or `None` for all.
    ///
    /// # Errors
    /// If the peer is not a gateway, or its cluster is not allowed.
    pub fn on_authenticated(
        &mut self,
        own: &str,
        known: Option<&[String]>,
    ) -> Result<(), Rejection> {
        if !matches!(self.phase, Phase::Authenticating) {
            return Err(Rejection::out_of_order(CloseReason::AuthenticationFailure));
        }
        let name = &self.cluster;
        if name.is_empty() {
            let error = ErrorText::GatewayPort;
            let end = Disconnect { reason: CloseReason::IncorrectPort, error: Some(error) };
            return Err(Rejection::logged(error.to_string(), end));
        }
        if known.is_some_and(|known| !known.contains(name)) {
            return Err(Rejection::explained(
                format!("Rejecting connection from gateway {name:?}"),
                CloseReason::WrongGateway,
                format!("Connection to gateway {own:?} rejected"),
            ));
        }
        self.phase = Phase::AwaitingInfo;
        Ok(())
    }

    /// Handles INFO on the connection `conn`. The peer's first INFO registers the gateway, and
    /// later INFOs are gossip.
    ///
    /// # Errors
    /// If the INFO is malformed or precedes authentication, or the peer is not an acceptable
    /// server.
    pub fn on_info(
        &mut self,
        json: &[u8],
        local: &LocalServer<'_>,
        conn: ConnId,
    ) -> Result<Vec<Action>, Rejection> {
        let Ok(info) = RouteInfo::parse_gateway(json) else {
            let end = Disconnect { reason: CloseReason::ParseError, error: None };
            return Err(Rejection::logged("INFO cannot be read", end));
        };
        let mut actions = match &self.phase {
            Phase::AwaitingConnect | Phase::Authenticating => {
                return Err(Rejection::out_of_order(CloseReason::AuthenticationFailure));
            }
            Phase::AwaitingInfo => self.register_inbound(&info, local, conn)?,
            Phase::Dialled(remote) => self.register_outbound(&Arc::clone(remote), &info, local)?,
            Phase::Outbound { .. }
                if self.is_nats_server() && info.ends_interest_of(local.system_account) =>
            {
                return Ok(self.on_synced().map(Action::Report).into_iter().collect());
            }
            // The peer announces a switch to interest-only mode, in which a gateway carries a
            // message only if the other side has announced interest in it. This server always uses
            // that mode, so nothing changes.
            Phase::Inbound | Phase::Outbound { .. } if info.is_about_interest() => {
                return Ok(Vec::new());
            }
            Phase::Inbound | Phase::Outbound { .. } => Vec::new(),
        };
        actions.extend(GatewayUrls::of(info).map(Action::Discover));
        Ok(actions)
    }

    fn register_inbound(
        &mut self,
        info: &RouteInfo,
        local: &LocalServer<'_>,
        conn: ConnId,
    ) -> Result<Vec<Action>, Rejection> {
        check_name(info, local)?;
        self.phase = Phase::Inbound;
        self.server_id.clone_from(&info.server_id);
        self.role.clone_from(&info.ringmesh_jetstream);
        let Self { cluster: name, server_id: id, .. } = self;
        Ok(vec![
            Action::OpenInbound {
                server_name: info.server_name.clone(),
                sharing: initial_sharing(info, local),
            },
            Action::Log(format!("Inbound gateway connection from {name:?} ({id}) registered")),
            Action::Report(GatewayEvent::InboundRegistered { name: name.clone(), conn }),
        ])
    }

    fn register_outbound(
        &mut self,
        remote: &RemoteCluster,
        info: &RouteInfo,
        local: &LocalServer<'_>,
    ) -> Result<Vec<Action>, Rejection> {
        // The CONNECT has credentials, so it is sent only to the expected server and cluster.
        if !remote.expected.admits(&info.server_id) {
            let end = Disconnect { reason: CloseReason::UnexpectedServer, error: None };
            return Err(Rejection { log: None, error: None, end });
        }
        check_cluster(&remote.name, info, local)?;
        check_name(info, local)?;
        self.phase = Phase::Outbound { is_configured: remote.is_configured };
        self.server_id.clone_from(&info.server_id);
        self.role.clone_from(&info.ringmesh_jetstream);
        let mut greeting = Vec::new();
        let ringmesh_session = self.request.map(Request::encode).unwrap_or_default();
        RouteConnect { ringmesh_session, ..remote.connect.clone() }.encode_line(&mut greeting);
        local.info.encode(&mut greeting);
        greeting.extend_from_slice(encode::PING);
        let boundary = local.info.jetstream_boundary(info);
        let Self { cluster: name, server_id: id, .. } = self;
        let mut actions = vec![
            Action::Send(greeting),
            Action::OpenOutbound {
                server_name: info.server_name.clone(),
                sharing: initial_sharing(info, local),
                headers: info.headers,
                supports_trace_only: info.proto >= MESSAGE_TRACES,
                // Every Ringmesh server states its JetStream role in its INFO, and no nats-server
                // does.
                is_ringmesh: info.ringmesh_jetstream.is_some(),
            },
            Action::Log(format!("Outbound gateway connection to {name:?} ({id}) registered")),
        ];
        // For a nats-server, the control plane decides later, and logs its reason.
        if local.has_jetstream
            && info.ringmesh_jetstream.is_some()
            && let Some(reason) = boundary
        {
            actions.push(Action::Log(format!(
                "JetStream is not shared with gateway {name:?}: {reason}"
            )));
        }
        // Whether the peer belongs to the same clustered JetStream as this server. This is
        // unrelated to `LocalServer::is_member`, which is about the servers of our own cluster.
        let is_member = boundary.is_none()
            && matches!(info.ringmesh_jetstream, Some(JetStreamRole::Member { .. }));
        actions.push(Action::Report(GatewayEvent::OutboundRegistered {
            name: name.clone(),
            is_member,
        }));
        Ok(actions)
    }

    /// Whether the gateway is registered, and its peer is a nats-server.
    pub const fn is_nats_server(&self) -> bool {
        self.is_registered() && self.role.is_none()
    }

    /// Notes the peer's interest in `account`. Returns a report if it reveals the [`StreamHost`].
    pub fn on_interest(
        &mut self,
        interest: &Interest<'_>,
        account: Option<AccountId>,
    ) -> Option<GatewayEvent> {
        (is_metadata_group(interest, account) && self.stream_host != Some(StreamHost::NatsServer))
            .then(|| self.report_host(StreamHost::NatsServer))
    }

    /// Notes that the peer has sent all interest of the system account. Returns a report, unless
    /// the [`StreamHost`] is known already or the gateway is inbound.
    pub fn on_synced(&mut self) -> Option<GatewayEvent> {
        let host = match self.role {
            None | Some(JetStreamRole::Disabled) => StreamHost::Nobody,
            Some(JetStreamRole::Member { .. } | JetStreamRole::Standalone) => StreamHost::Ringmesh,
        };
        (self.accepts_interest() && self.stream_host.is_none()).then(|| self.report_host(host))
    }

    fn report_host(&mut self, host: StreamHost) -> GatewayEvent {
        self.stream_host = Some(host);
        GatewayEvent::StreamHost { name: self.cluster.clone(), host }
    }

    /// Why the connection closes when the handshake's time is up; `None` if it is registered.
    pub const fn on_timeout(&self) -> Option<CloseReason> {
        match self.phase {
            Phase::AwaitingConnect | Phase::Authenticating | Phase::AwaitingInfo => {
                Some(CloseReason::AuthenticationTimeout)
            }
            Phase::Dialled(_) => Some(CloseReason::StaleConnection),
            Phase::Inbound | Phase::Outbound { .. } => None,
        }
    }

    /// The event for a closing connection. The control plane redials even if an outbound handshake
    /// has failed, but knows an inbound connection only once it is registered.
    pub fn on_closing(&self, reason: CloseReason) -> Option<GatewayEvent> {
        let name = self.cluster.clone();
        match self.phase {
            Phase::AwaitingConnect | Phase::Authenticating | Phase::AwaitingInfo => None,
            Phase::Inbound => Some(GatewayEvent::InboundClosed { name }),
            Phase::Dialled(_) | Phase::Outbound { .. } => {
                Some(GatewayEvent::OutboundClosed { name, reason })
            }
        }
    }

    /// This gateway's entry in the router's directory of peers. Only a registered outbound gateway
    /// has an entry.
    pub fn directory_entry(&self, rtt: Duration) -> Option<Peer> {
        self.accepts_interest()
            .then(|| Peer::Gateway { hash: name_hash(&self.cluster).into(), rtt })
    }
}

/// Rejects a peer that has the name of a member of this cluster.
fn check_name(info: &RouteInfo, local: &LocalServer<'_>) -> Result<(), Rejection> {
    let name = &info.server_name;
    if (local.is_member)(name) {
        let log = format!("Remote server has a duplicate name: {name:?}");
        return Err(Rejection::logged(log, CloseReason::DuplicateServerName));
    }
    Ok(())
}

/// Checks that a dialled peer belongs to the expected cluster and supports interest-only mode.
fn check_cluster(
    expected: &str,
    info: &RouteInfo,
    local: &LocalServer<'_>,
) -> Result<(), Rejection> {
    let found = &info.gateway;
    if found.is_empty() {
        let text = format!("Attempt to connect to gateway {expected:?} using wrong port");
        return Err(Rejection::explained(text.clone(), CloseReason::IncorrectPort, text));
    }
    if found != expected {
        let own = &local.info.gateway;
        let log =
            format!("Failing connection to gateway {expected:?}, remote gateway name is {found:?}");
        let error = format!(
            "Connection from {own:?} rejected, wanted to connect to {expected:?}, this is {found:?}"
        );
        return Err(Rejection::explained(log, CloseReason::WrongGateway, error));
    }
    if !info.gateway_iom {
        let log = "Remote gateway lacks interest-only mode, which requires version 2.9 or later";
        return Err(Rejection::logged(log, CloseReason::ProtocolViolation));
    }
    Ok(())
}

fn initial_sharing(info: &RouteInfo, local: &LocalServer<'_>) -> Sharing {
    if local.info.jetstream_boundary(info).is_none() {
        Sharing::Everything
    } else {
        Sharing::Nothing
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_base::ids::ShardId;
    use ringmesh_ring::Token;

    use super::*;

    const CONNECT: &str = r#"CONNECT {"gateway":"B"}"#;
    const LOGIN: &str = "authenticated";
    const INFO: &str =
        r#"INFO {"server_id":"ID","server_name":"b","gateway":"B","gateway_iom":true}"#;

    fn dialled() -> Handshake {
        Handshake::outbound(Arc::new(RemoteCluster {
            url: String::new(),
            expected: crate::peer::ExpectedServer::Any,
            name: "B".to_owned(),
            is_configured: true,
            connect: RouteConnect::default(),
            tls: None,
        }))
    }

    /// Feeds inputs to a server `a` of cluster `A` that admits only `B`. Describes the actions of
    /// the last input, or returns the reason of the first rejection.
    fn run(handshake: &mut Handshake, inputs: &[&str]) -> Result<String, CloseReason> {
        let info = RouteInfo {
            gateway: "A".to_owned(),
            ringmesh_jetstream: Some(JetStreamRole::Member { domain: String::new() }),
            ..RouteInfo::of_gateway()
        };
        let local = LocalServer {
            info: &info,
            has_jetstream: true,
            system_account: "$SYS",
            is_member: &|name| name == "a",
        };
        let conn = ConnId { shard: ShardId(0), token: Token::new(1, 1) };
        let mut actions = Vec::new();
        for input in inputs {
            let outcome = match input.split_once(' ') {
                Some(("CONNECT", json)) => {
                    handshake.on_connect(json.as_bytes()).map(|_| Vec::new())
                }
                Some((_, json)) => handshake.on_info(json.as_bytes(), &local, conn),
                None => {
                    handshake.on_authenticated("A", Some(&["B".to_owned()])).map(|()| Vec::new())
                }
            };
            actions = outcome.map_err(|rejection| rejection.end.reason)?;
        }
        Ok(actions.iter().map(describe).collect::<Vec<_>>().join(", "))
    }

    fn describe(action: &Action) -> String {
        match action {
            Action::Send(bytes) => {
                let lines = std::str::from_utf8(bytes).unwrap().lines();
                lines.filter_map(|line| line.split(' ').next()).collect::<Vec<_>>().join(" ")
            }
            Action::OpenInbound { sharing, .. } => format!("inbound {sharing:?}"),
            Action::OpenOutbound { sharing, .. } => format!("outbound {sharing:?}"),
            Action::Log(_) => "log".to_owned(),
            Action::Report(GatewayEvent::OutboundRegistered { is_member: true, .. }) => {
                "member".to_owned()
            }
            Action::Report(_) => "report".to_owned(),
            Action::Discover(found) => {
                format!("{} {:?} {}", found.name, found.urls, found.is_complete)
            }
        }
    }

    #[test]
    fn an_inbound_gateway_registers_after_its_login_and_info() {
        let mut handshake = Handshake::default();
        for input in [CONNECT, LOGIN] {
            assert!(handshake.is_unauthenticated());
            run(&mut handshake, &[input]).unwrap();
            assert!(!handshake.is_registered());
            assert_eq!(handshake.on_timeout(), Some(CloseReason::AuthenticationTimeout));
            assert!(handshake.on_closing(CloseReason::ClientClosed).is_none());
        }
        assert_eq!(run(&mut handshake, &[INFO]).unwrap(), "inbound Nothing, log, report");
        assert_eq!((handshake.cluster(), handshake.server_id()), ("B", "ID"));
        assert!(handshake.accepts_messages() && !handshake.accepts_interest());
        assert!(
            handshake.on_timeout().is_none() && handshake.directory_entry(Duration::ZERO).is_none()
        );
        let closed = handshake.on_closing(CloseReason::ClientClosed);
        assert!(matches!(closed, Some(GatewayEvent::InboundClosed { .. })));
    }

    #[test]
    fn an_outbound_gateway_registers_on_the_first_info() {
        let member = INFO.replace('}', r#","ringmesh_jetstream":{"role":"member","domain":""}}"#);
        for (info, expected) in [
            (INFO, "CONNECT INFO PING, outbound Nothing, log, report"),
            (&member, "CONNECT INFO PING, outbound Everything, log, member"),
        ] {
            let mut handshake = dialled();
            assert_eq!(handshake.on_timeout(), Some(CloseReason::StaleConnection));
            let closed = handshake.on_closing(CloseReason::ClientClosed);
            assert!(matches!(closed, Some(GatewayEvent::OutboundClosed { .. })));
            assert_eq!(run(&mut handshake, &[info]).unwrap(), expected);
            assert!(handshake.accepts_interest() && !handshake.accepts_messages());
            assert!(handshake.is_configured() && handshake.on_timeout().is_none());
            assert!(handshake.directory_entry(Duration::ZERO).is_some());
        }
    }

    #[test]
    fn later_infos_only_report_usable_urls() {
        for (info, expected) in [
            (INFO, ""),
            (r#"INFO {"gateway":"B","gateway_urls":["b:1","b 2"]}"#, r#"B ["b:1"] true"#),
            (
                r#"INFO {"gateway":"C","gateway_urls":["c:1"],"gateway_cmd":1}"#,
                r#"C ["c:1"] false"#,
            ),
            (r#"INFO {"gateway":"B","gateway_urls":["b:1"],"gateway_cmd":2}"#, ""),
        ] {
            assert_eq!(run(&mut dialled(), &[INFO, info]).unwrap(), expected, "{info}");
        }
    }

    #[test]
    fn unacceptable_and_out_of_order_input_is_rejected() {
        use CloseReason::*;
        let namesake = INFO.replace(r#""b""#, r#""a""#);
        let malformed = Disconnect::from(ringmesh_proto::client::ParseError::BadArguments).reason;
        let inbound = Handshake::default;
        for (mut handshake, inputs, expected) in [
            (inbound(), &["CONNECT {"][..], malformed),
            (inbound(), &["CONNECT {}", LOGIN], IncorrectPort),
            (inbound(), &[r#"CONNECT {"gateway":"C"}"#, LOGIN], WrongGateway),
            (inbound(), &[CONNECT, LOGIN, &namesake], DuplicateServerName),
            (inbound(), &[INFO], AuthenticationFailure),
            (inbound(), &[LOGIN], AuthenticationFailure),
            (inbound(), &[CONNECT, INFO], AuthenticationFailure),
            (inbound(), &[CONNECT, LOGIN, CONNECT], ProtocolViolation),
            (dialled(), &["INFO {"], ParseError),
            (dialled(), &["INFO {}"], IncorrectPort),
            (dialled(), &[r#"INFO {"gateway":"C"}"#], WrongGateway),
            (dialled(), &[r#"INFO {"gateway":"B"}"#], ProtocolViolation),
            (dialled(), &[&namesake], DuplicateServerName),
            (dialled(), &[CONNECT], ProtocolViolation),
        ] {
            assert_eq!(run(&mut handshake, inputs), Err(expected), "{inputs:?}");
            assert!(!handshake.is_registered(), "{inputs:?}");
        }
    }
}
