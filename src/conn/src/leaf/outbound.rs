//! The handshake of an outbound connection, which makes this server a leaf node of a hub.
//!
//! ```text
//!  Dialled ── INFO ──▶ (Compressed ── INFO ──▶) Connecting ── INFO with the account ──▶ Joined
//! ```
//!
//! TLS starts before the first INFO with `handshake_first`, and otherwise after it if either side
//! requires TLS. A WebSocket upgrade precedes the first INFO.
//!
//! The last INFO carries this server's permissions at the hub. We enforce them here too, because
//! the hub closes the connection on a violation.
//!
//! The control plane decides when to dial which of a remote's URLs, and learns the outcome from
//! `HubEvent`s. With a Ringmesh hub, the CONNECT may ask for a resumable session.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::Identity;
use ringmesh_base::close::CloseReason;
use ringmesh_base::subject::Name;
use ringmesh_proto::hub_handshake::HubConnect;
use ringmesh_proto::leaf_handshake::{LeafConnect, LeafInfo};
use ringmesh_proto::resume::Request;
use ringmesh_proto::route::RouteOp;
use ringmesh_proto::route_info::{MESSAGE_TRACES, SubjectRules};
use ringmesh_ring::{Time, Token};
use ringmesh_routing::outbound::LeafLink;
use ringmesh_transport::Mode;
use ringmesh_transport::websocket::upgrade::{ClientHandshake, Key};

use super::action::{Action, Severity, close_silently, reject};
use super::compression::negotiate_with_hub;
use super::extension;
use super::loop_detection::{LOOP_RECONNECT_DELAY, reject_loop};
use super::options::Hub;
use super::permissions::{are_valid, hub_permissions, link_rules, set_jetstream_scope};
use super::registry::{HubId, lock};
use super::view::View;
use crate::peer::KnownServers;
use crate::{Disconnect, HandshakeProgress, Session};

/// What a hub's `-ERR` means. The protocol has no codes, so the text decides.
#[derive(Clone, Copy, Debug)]
enum HubError {
    Loop,
    PermissionsViolation,
    SameClusterName,
    VersionTooOld,
    Other,
}

impl HubError {
    fn parse(text: &str) -> Self {
        if text.contains("Loop detected") {
            Self::Loop
        } else if text.contains("Permissions Violation") {
            Self::PermissionsViolation
        } else if text.contains("remote leafnode has same cluster name") {
            Self::SameClusterName
        } else if text.contains("connection rejected since minimum version required") {
            Self::VersionTooOld
        } else {
            Self::Other
        }
    }
}

/// An event of an outbound leaf node connection, for the control plane.
#[derive(Debug)]
pub enum HubEvent {
    /// The connection attempt failed.
    Failed {
        /// The cause.
        error: String,
    },
    /// Another remote is connected to the same hub, so this connection is about to close.
    Standby(HubId),
    /// The handshake is complete.
    Bound {
        /// Where the remote leads.
        hub: HubId,
        /// The hub's name for the account that it has bound the connection to.
        account: String,
        /// The account is the hub's system account, and the hub has JetStream in this server's
        /// domain.
        shares_domain: bool,
    },
    /// A resumable session needs another connection through the remote's proxy. The control plane
    /// responds with that connection, or reports that there is none.
    Redial {
        /// Identifies the interrupted connection on its shard.
        session: Token,
    },
    /// The link's session has a fault.
    Failover {
        /// What has happened.
        event: crate::peer::FailoverEvent,
        /// `None` if the hub has advertised no URLs.
        advertised: Option<HubUrls>,
    },
    /// The connection closed.
    Ended {
        /// Why the connection closed.
        reason: CloseReason,
        /// Overrides the configured reconnect delay.
        reconnect_delay: Option<Duration>,
        /// `None` if the hub has advertised no URLs.
        advertised: Option<HubUrls>,
    },
}

/// Where a hub's cluster accepts leaf nodes, as the hub last advertised it.
#[derive(Clone, Debug)]
pub struct HubUrls {
    /// The addresses, as `host:port`; at least one.
    pub urls: Vec<String>,
    /// The servers that listen there.
    pub servers: KnownServers,
}

/// The timeout for the hub's response to CONNECT.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The reconnect delay after a hub has rejected this server's version.
const VERSION_RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// The maximum number of URLs accepted from a hub. Any one of them suffices to reach the hub.
const URLS_MAX: usize = 64;

const PROTOCOL_VIOLATION: Disconnect = close_silently(CloseReason::ProtocolViolation);

/// The state machine of an outbound connection.
pub struct Outbound {
    hub: Arc<Hub>,
    phase: Phase,
    /// TLS has been started. The shard passes on no input until its handshake is complete.
    has_tls: bool,
    /// The `Sec-WebSocket-Key` of the upgrade request.
    key: Key,
    /// Set by errors that a prompt retry would repeat; with `None`, the configured delay applies.
    reconnect_delay: Option<Duration>,
    /// Whether CONNECT asks for a new resumable session or resumes one; `None` if it does neither.
    request: Option<Request>,
    /// The hub's server id; empty until the handshake is complete.
    hub_id: String,
    advertised: Option<HubUrls>,
}

enum Phase {
    /// Waiting for the hub's first INFO.
    Dialled { deadline: Time },
    /// Compression has started, and the hub has to repeat its INFO.
    Compressed { deadline: Time, mode: Mode },
    /// Waiting for the hub's response to CONNECT.
    Connecting { deadline: Time },
    /// The hub has granted these subscribe (`import`) and publish (`export`) permissions.
    Joined { import: SubjectRules, export: SubjectRules },
}

impl Outbound {
    /// Starts the handshake on a connected socket. `key` is random, and used only for WebSocket.
    pub fn start(
        hub: Arc<Hub>,
        key: Key,
        session: &mut Session,
        view: &View<'_>,
        out: &mut Vec<Action>,
    ) -> Self {
        session.state.init_leaf().is_websocket = hub.websocket.is_some();
        let has_tls = hub.tls.handshake_first;
        let tls_timeout = if has_tls { hub.tls.timeout } else { Duration::ZERO };
        let deadline = view.now + hub.first_info_timeout + tls_timeout;
        out.push(Action::SetTimer(deadline));
        if has_tls {
            out.push(Action::StartTls(hub.tls.clone()));
        }
        if let Some(handshake) = &hub.websocket {
            out.push(Action::RequestUpgrade(handshake.clone(), key));
        }
        let phase = Phase::Dialled { deadline };
        Self {
            hub,
            phase,
            has_tls,
            key,
            request: None,
            hub_id: String::new(),
            reconnect_delay: None,
            advertised: None,
        }
    }

    /// Adds a request for a resumable session to the CONNECT that is still to be sent. The shard
    /// handles the response.
    pub const fn request_session(&mut self, request: Request) {
        self.request = Some(request);
    }

    /// The hub's server id; empty until the handshake is complete.
    pub fn hub_id(&self) -> &str {
        &self.hub_id
    }

    /// What the handshake waits for, in the words of the log.
    pub const fn awaited(&self) -> &'static str {
        match self.phase {
            Phase::Dialled { .. } | Phase::Compressed { .. } => "INFO",
            Phase::Connecting { .. } | Phase::Joined { .. } => "the response to CONNECT",
        }
    }

    /// The index of the remote, and the message that tells the control plane of `event`.
    pub fn report(&self, event: crate::peer::FailoverEvent) -> (usize, HubEvent) {
        (self.hub.index, HubEvent::Failover { event, advertised: self.advertised.clone() })
    }

    pub(super) fn index(&self) -> usize {
        self.hub.index
    }

    pub(super) fn upgrade_request(&self) -> Option<(ClientHandshake, Key)> {
        Some((self.hub.websocket.clone()?, self.key))
    }

    /// Gives the current step its time again, after it has waited for the revocation check of the
    /// hub's certificate.
    pub fn restart_timeout(&mut self, now: Time, out: &mut Vec<Action>) {
        let (deadline, timeout) = match &mut self.phase {
            Phase::Dialled { deadline } => (deadline, self.hub.first_info_timeout),
            Phase::Compressed { deadline, .. } | Phase::Connecting { deadline } => {
                (deadline, CONNECT_TIMEOUT)
            }
            Phase::Joined { .. } => return,
        };
        *deadline = (*deadline).max(now + timeout);
        out.push(Action::SetTimer(*deadline));
    }

    /// Handles a timer. Timers cannot be cancelled, so it may belong to an earlier step.
    ///
    /// # Errors
    /// The current step has timed out.
    pub fn on_timeout(&self, now: Time, out: &mut Vec<Action>) -> Result<(), Disconnect> {
        match self.phase {
            // nats-server awaits the first INFO with a read deadline.
            Phase::Dialled { deadline } | Phase::Compressed { deadline, .. } if deadline <= now => {
                Err(close_silently(CloseReason::ReadError))
            }
            Phase::Connecting { deadline } if deadline <= now => {
                let text = "Stale Leaf Node Connection - Closing";
                Err(reject(CloseReason::StaleConnection, text, out))
            }
            _ => Ok(()),
        }
    }

    /// Handles any protocol line from the hub during the handshake, and INFO, CONNECT and `-ERR`
    /// after it. `None` is an invalid line.
    pub(super) fn on_operation(
        &mut self,
        op: Option<&RouteOp<'_>>,
        session: &mut Session,
        view: &View<'_>,
        out: &mut Vec<Action>,
    ) -> Result<(), Disconnect> {
        match op {
            Some(RouteOp::Info(json)) => self.on_info(json, session, view, out),
            // TLS is required but has not started, so anyone could have sent this line. Do not act
            // on it, not even on an `-ERR` that would set the reconnect delay.
            _ if self.hub.tls.is_required && !self.has_tls && !self.has_joined() => {
                Err(PROTOCOL_VIOLATION)
            }
            Some(RouteOp::Ping) => {
                out.push(Action::Pong);
                Ok(())
            }
            Some(RouteOp::Err(text)) => self.on_error(&String::from_utf8_lossy(text), out),
            _ if self.has_joined() => Err(CloseReason::ProtocolViolation.into()),
            _ => Err(PROTOCOL_VIOLATION),
        }
    }

    const fn has_joined(&self) -> bool {
        matches!(self.phase, Phase::Joined { .. })
    }

    /// Derives the reconnect delay from a hub's `-ERR`. A loop error also closes the connection.
    fn on_error(&mut self, text: &str, out: &mut Vec<Action>) -> Result<(), Disconnect> {
        out.push(Action::log_peer_error(text));
        match HubError::parse(text) {
            HubError::Loop => {
                self.reconnect_delay = Some(LOOP_RECONNECT_DELAY);
                return Err(PROTOCOL_VIOLATION);
            }
            HubError::PermissionsViolation | HubError::SameClusterName => {
                self.reconnect_delay = Some(LOOP_RECONNECT_DELAY);
            }
            HubError::VersionTooOld => self.reconnect_delay = Some(VERSION_RECONNECT_DELAY),
            HubError::Other => {}
        }
        Ok(())
    }

    fn on_info(
        &mut self,
        json: &[u8],
        session: &mut Session,
        view: &View<'_>,
        out: &mut Vec<Action>,
    ) -> Result<(), Disconnect> {
        let mut info = LeafInfo::parse(json).ok_or(PROTOCOL_VIOLATION)?;
        // If a leaf node extends its hub's JetStream, each end proves its membership of the
        // JetStream cluster in an INFO that carries nothing else.
        if let Some(proof) = info.ringmesh_member.take() {
            return extension::on_proof(proof, session, view, out);
        }
        if !are_valid(&info.import) || !are_valid(&info.export) {
            out.push(Action::log_error("Invalid subject in the permissions of the hub's INFO"));
            return Err(PROTOCOL_VIOLATION);
        }
        // A stranger gets no CONNECT, and its URLs must not replace those of our hub.
        if matches!(self.phase, Phase::Dialled { .. }) && !self.hub.expected.admits(&info.server_id)
        {
            return Err(close_silently(CloseReason::UnexpectedServer));
        }
        self.learn_urls(&info);
        match &self.phase {
            Phase::Dialled { .. } | Phase::Compressed { .. } => {
                self.on_greeting(&info, session, view, out)
            }
            // `connect_info` marks an INFO that confirms CONNECT and carries our permissions.
            Phase::Connecting { .. } if info.connect_info => self.join(info, session, view, out),
            Phase::Joined { import, export }
                if info.connect_info && (*import != info.import || *export != info.export) =>
            {
                // Whether a connection extends JetStream is decided in the handshake.
                if session.state.leaf().is_some_and(|leaf| leaf.extension.is_some()) {
                    return Err(CloseReason::PermissionsChanged.into());
                }
                out.push(Action::SetPermissions(hub_permissions(&info, &self.hub)));
                self.phase = Phase::Joined { import: info.import, export: info.export };
                Ok(())
            }
            Phase::Connecting { .. } | Phase::Joined { .. } => Ok(()),
        }
    }

    /// Records where else the hub's cluster accepts leaf nodes.
    fn learn_urls(&mut self, info: &LeafInfo) {
        let is_websocket = self.hub.websocket.is_some();
        let urls = if is_websocket { &info.ws_connect_urls } else { &info.leafnode_urls };
        // We will send our credentials to these URLs. So do not accept them from an INFO that
        // precedes TLS, which an attacker could have forged.
        let requires_tls = self.hub.tls.is_required || (info.tls_required && !is_websocket);
        if !urls.is_empty() && (self.has_tls || !requires_tls) {
            self.advertised = Some(HubUrls {
                urls: urls.iter().take(URLS_MAX).cloned().collect(),
                servers: KnownServers::advertised(&info.server_id, info.ringmesh_servers.clone()),
            });
        }
    }

    /// Handles an INFO before CONNECT: starts TLS and compression as needed, and sends CONNECT
    /// unless the hub has to repeat its INFO first.
    fn on_greeting(
        &mut self,
        info: &LeafInfo,
        session: &mut Session,
        view: &View<'_>,
        out: &mut Vec<Action>,
    ) -> Result<(), Disconnect> {
        if !info.is_for_leafs() {
            out.push(Action::log_error("attempted to connect to wrong port"));
            return Err(close_silently(CloseReason::IncorrectPort));
        }
        if !info.info_on_connect && !info.connect_info {
            // An older hub never sends the INFO that confirms CONNECT, and the handshake would wait
            // for it until the timeout.
            let text = "The hub does not confirm CONNECT, which requires version 2.3 or later";
            out.push(Action::log_error(text));
            return Err(close_silently(CloseReason::MinimumVersionRequired));
        }
        let mut timeout = CONNECT_TIMEOUT;
        // TLS lies below WebSocket, so it cannot start after the upgrade.
        let may_start_tls = !self.has_tls && self.hub.websocket.is_none();
        if may_start_tls && (info.tls_required || self.hub.tls.is_required) {
            self.has_tls = true;
            timeout += self.hub.tls.timeout;
            out.push(Action::StartTls(self.hub.tls.clone()));
        }
        let deadline = view.now + timeout;
        self.phase = if let Phase::Compressed { mode, .. } = self.phase {
            self.send_connect(mode, info, session, view, out);
            Phase::Connecting { deadline }
        } else if matches!(self.request, Some(Request::Resume(_))) {
            // A resumed session keeps the compression that it had, so there is nothing to
            // negotiate.
            self.send_connect(Mode::Off, info, session, view, out);
            Phase::Connecting { deadline }
        } else {
            let compression =
                negotiate_with_hub(&self.hub.compression, info, session, view.now, out)?;
            let mode = compression.mode;
            session.state.init_leaf().compression = Some(compression.clone());
            if mode.compresses() {
                send_mode(mode, session, view, out);
                // The INFO that names the mode goes out uncompressed. Compression starts after it.
                out.extend([Action::SealOutput, Action::Compress(compression)]);
                Phase::Compressed { deadline, mode }
            } else {
                self.send_connect(mode, info, session, view, out);
                Phase::Connecting { deadline }
            }
        };
        out.push(Action::SetTimer(deadline));
        Ok(())
    }

    /// Records the hub's name, and sends CONNECT.
    fn send_connect(
        &self,
        mode: Mode,
        info: &LeafInfo,
        session: &mut Session,
        view: &View<'_>,
        out: &mut Vec<Action>,
    ) {
        session.metadata.get_or_insert_default().name = info.server_name.as_str().into();
        session.state.init_leaf().connect = LeafConnect {
            name: info.server_name.clone(),
            isolate: self.hub.is_isolated,
            // INFO does not say whether the account has JetStream at the hub. If we share our API,
            // the hub may keep its MQTT sessions here.
            jetstream: info.jetstream && !view.account.shares_jetstream_api,
            ..LeafConnect::default()
        };
        let connect = HubConnect {
            sig: self.hub.key.as_ref().and_then(|key| key.sign(&info.nonce)),
            compress_mode: mode.as_str(),
            // If the hub sees JetStream here, it keeps the subjects of MQTT sessions from crossing.
            // So claim JetStream only if this server stores the account's MQTT sessions itself.
            jetstream: view.account.has_local_mqtt_store,
            ringmesh_uses_api: view.account.shares_jetstream_api,
            ringmesh_session: self.request.map(Request::encode).unwrap_or_default(),
            ..self.hub.connect.clone()
        };
        out.push(Action::send(|bytes| connect.encode(bytes)));
        out.push(Action::Log(Severity::Debug, "Remote leafnode connect msg sent".into()));
    }

    /// Completes the handshake after the hub has accepted CONNECT.
    fn join(
        &mut self,
        info: LeafInfo,
        session: &mut Session,
        view: &View<'_>,
        out: &mut Vec<Action>,
    ) -> Result<(), Disconnect> {
        self.admit(&info, view, out)?;
        let hub = &*self.hub;
        let permissions = hub_permissions(&info, hub);
        out.push(Action::OpenSession(Box::new(Identity {
            account: hub.account,
            permissions: permissions.clone(),
            ..Identity::default()
        })));
        session.handshake = HandshakeProgress::Connected;
        let name = if info.cluster.is_empty() { &info.server_name } else { &info.cluster };
        // The origin cluster is used only if the peer acts as our leaf node.
        let origin = view.origin(name, session.cid);
        let leaf = session.state.init_leaf();
        leaf.connect.is_ringmesh = info.is_ringmesh;
        leaf.connect.ringmesh_trails = info.ringmesh_trails;
        set_jetstream_scope(leaf, view);
        // With `hub: true` the roles are reversed, and the accepting server is the leaf node.
        let acts_as_hub = hub.connect.is_hub;
        let link = Box::new(LeafLink {
            supports_trace_only: info.proto >= MESSAGE_TRACES,
            is_hub: !acts_as_hub,
            hub_cluster: Name::parse(info.cluster.as_bytes()).ok().map(Into::into),
            max_payload: Some(info.max_payload).filter(|max| *max > 0),
            ..link_rules(leaf, view)
        });
        let (local, remote) = (&hub.connect.domain, &info.domain);
        let domains = format!("JetStream using domains: local \"{local}\", remote \"{remote}\"");
        let bound = HubEvent::Bound {
            hub: identify(&info),
            account: info.remote_account.clone(),
            shares_domain: info.jetstream && info.acc_is_sys && view.domain == info.domain,
        };
        out.extend([
            Action::Join { origin: acts_as_hub.then_some(origin), link },
            Action::SetHeaders(info.headers && view.headers),
            Action::Log(Severity::Info, domains),
            Action::Advertise,
            Action::Report(hub.index, bound),
        ]);
        // Our CONNECT has asked to join the hub's JetStream cluster, and this INFO has the answer.
        if hub.connect.ringmesh_extension.is_some() {
            extension::on_verdict(&info, acts_as_hub, permissions.as_deref(), leaf, view, out);
            extension::reconcile_extension(session, view, out)?;
        }
        out.push(Action::PublishConnectEvent);
        self.hub_id = info.server_id;
        self.phase = Phase::Joined { import: info.import, export: info.export };
        Ok(())
    }

    /// Adds the connection to the server's registry of leaf node connections, unless it forms a
    /// loop or is redundant.
    fn admit(
        &mut self,
        info: &LeafInfo,
        view: &View<'_>,
        out: &mut Vec<Action>,
    ) -> Result<(), Disconnect> {
        let hub_id = identify(info);
        let mut registry = lock(view.registry);
        let connections = registry.of(view.account.id);
        // The hub's cluster is already connected to us as a leaf node, so this connection would
        // close a loop.
        let own = if view.cluster_name.is_empty() { view.server_id } else { view.cluster_name };
        if connections.is_dialled_by(&hub_id.0, own) {
            return Err(self.on_loop(view, out));
        }
        if !self.hub.connect.is_hub && connections.has_outbound(&hub_id) {
            // A second connection between the same two accounts would duplicate messages.
            let text = "Another remote is connected to this hub, standing by";
            out.push(Action::Log(Severity::Info, text.into()));
            out.push(Action::Report(self.hub.index, HubEvent::Standby(hub_id)));
            self.reconnect_delay = Some(LOOP_RECONNECT_DELAY);
            return Err(CloseReason::DuplicateRemoteLeafNodeConnection.into());
        }
        connections.add_outbound(view.conn, hub_id);
        Ok(())
    }

    /// Reports a loop to the hub, and delays the next connection attempt.
    pub(super) fn on_loop(&mut self, view: &View<'_>, out: &mut Vec<Action>) -> Disconnect {
        self.reconnect_delay = Some(LOOP_RECONNECT_DELAY);
        reject_loop(view, out)
    }

    /// The index of the remote, and the event that tells the control plane how to reconnect.
    pub(super) fn on_closed(self, reason: CloseReason) -> (usize, HubEvent) {
        let Self { hub, reconnect_delay, advertised, .. } = self;
        (hub.index, HubEvent::Ended { reason, reconnect_delay, advertised })
    }
}

/// Where a connection leads, according to the INFO that confirms its CONNECT.
fn identify(info: &LeafInfo) -> HubId {
    let remote = if info.cluster.is_empty() { &info.server_id } else { &info.cluster };
    (remote.clone(), info.remote_account.clone())
}

/// Tells the hub the negotiated compression mode.
fn send_mode(mode: Mode, session: &Session, view: &View<'_>, out: &mut Vec<Action>) {
    let info = LeafInfo {
        server_id: view.server_id.to_owned(),
        server_name: view.server_name.to_owned(),
        client_id: session.cid,
        compression: mode.as_str().to_owned(),
        ..LeafInfo::own()
    };
    out.push(Action::send(|bytes| info.encode(bytes)));
}
