//! The handshake of an inbound connection, which comes from a leaf node.
//!
//! ```text
//!  Greeted ── INFO ──▶ (Switching ──▶) Negotiated
//!     │                                    │
//!     └────────────── CONNECT ─────────────┴──▶ Authenticating ── accepted ──▶ Joined
//! ```
//!
//! The leaf node's INFO is optional, and negotiates compression. `Switching` is the moment between
//! that INFO and the start of compression.
//!
//! The shard completes TLS and the WebSocket upgrade, and checks the credentials, as it does for
//! all listeners.

use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::subject::Name;
use ringmesh_proto::client::ParseError;
use ringmesh_proto::connect::Connect;
use ringmesh_proto::leaf_handshake::{LeafConnect, LeafInfo, Version};
use ringmesh_proto::route::RouteOp;
use ringmesh_proto::route_info::MESSAGE_TRACES;
use ringmesh_routing::outbound::LeafLink;
use ringmesh_transport::Compression;

use super::action::{Action, Severity, log_and_reject, reject};
use super::compression::negotiated_mode;
use super::extension;
use super::info::{send_binding, send_first_info};
use super::permissions::{link_rules, set_jetstream_scope};
use super::registry::{LimitExceeded, lock};
use super::view::View;
use crate::{Disconnect, Session};

/// The error for a cluster name that would break a control line.
const CLUSTER_NAME_HAS_SPACES: &str = "cluster name cannot contain spaces";

/// The state machine of an inbound connection. It starts after the
/// [first INFO](super::send_first_info).
#[derive(Debug, Default)]
pub struct Inbound {
    phase: Phase,
}

#[derive(Debug, Default, PartialEq, Eq)]
enum Phase {
    /// The leaf node may negotiate compression, or send CONNECT.
    #[default]
    Greeted,
    /// Compression starts after the line that was just parsed.
    Switching(Compression),
    /// Compression is agreed, so only CONNECT may follow.
    Negotiated,
    /// The shard is checking the credentials.
    Authenticating,
    /// The leaf node was admitted.
    Joined,
}

impl Inbound {
    /// Handles any protocol operation until the phase is `Joined`, and from then on INFO, CONNECT
    /// and `-ERR`. `op` is `None` for a line that could not be parsed.
    pub(super) fn on_operation(
        &mut self,
        op: Option<&RouteOp<'_>>,
        session: &mut Session,
        view: &View<'_>,
        out: &mut Vec<Action>,
    ) -> Result<(), Disconnect> {
        match (&self.phase, op) {
            (Phase::Greeted, Some(RouteOp::Info(json))) => self.negotiate(json, session, view, out),
            (Phase::Greeted | Phase::Negotiated, Some(RouteOp::Connect(json))) => {
                self.on_connect(json, session, view, out)
            }
            (Phase::Joined, Some(RouteOp::Info(json))) => on_later_info(json, session, view, out),
            (Phase::Joined, Some(RouteOp::Err(text))) => {
                out.push(Action::log_peer_error(&String::from_utf8_lossy(text)));
                Ok(())
            }
            (Phase::Joined, _) => Err(CloseReason::ProtocolViolation.into()),
            _ => Err(CloseReason::AuthenticationFailure.into()),
        }
    }

    /// Negotiates compression from the INFO that a leaf node sends before CONNECT.
    fn negotiate(
        &mut self,
        json: &[u8],
        session: &mut Session,
        view: &View<'_>,
        out: &mut Vec<Action>,
    ) -> Result<(), Disconnect> {
        let offered = view.listener.map(|listener| listener.compression);
        let offered = offered.filter(|own| own.mode.negotiates() && !session.is_websocket_leaf());
        // If we have not offered compression, INFO fails the login, as any other operation before
        // CONNECT does.
        let (Some(own), Some(info)) = (offered, LeafInfo::parse(json)) else {
            return Err(CloseReason::AuthenticationFailure.into());
        };
        let mode = negotiated_mode(own.mode, &info, out)?;
        let compression = Compression { mode, ..own.clone() };
        session.state.init_leaf().compression = Some(compression.clone());
        if mode.compresses() {
            self.phase = Phase::Switching(compression);
            out.push(Action::PauseInput);
        } else {
            self.phase = Phase::Negotiated;
        }
        Ok(())
    }

    pub(super) const fn is_switching(&self) -> bool {
        matches!(self.phase, Phase::Switching(_))
    }

    /// Starts the negotiated compression, now that the shard has buffered the unparsed input.
    pub fn on_input_paused(&mut self, session: &Session, view: &View<'_>, out: &mut Vec<Action>) {
        let Phase::Switching(compression) = &self.phase else { return };
        out.push(Action::Compress(compression.clone()));
        send_first_info(session, view, out);
        self.phase = Phase::Negotiated;
    }

    fn on_connect(
        &mut self,
        json: &[u8],
        session: &mut Session,
        view: &View<'_>,
        out: &mut Vec<Action>,
    ) -> Result<(), Disconnect> {
        let (Some(mut leaf_connect), Ok(mut connect)) =
            (LeafConnect::parse(json), Connect::parse(json))
        else {
            out.push(Action::log_error("CONNECT cannot be read"));
            return Err(ParseError::BadArguments.into());
        };
        leaf_connect.isolate |= view.listener.is_some_and(|listener| listener.are_isolated);
        // These options exist only in the client protocol.
        connect.verbose = false;
        connect.pedantic = false;
        connect.echo = false;
        connect.no_responders = false;
        connect.protocol = 0;
        let headers = connect.headers && view.headers;
        session.state.init_leaf().connect = leaf_connect;
        session.describe(&mut connect);
        session.connect(&connect, headers, view.now);
        self.phase = Phase::Authenticating;
        out.push(Action::SetHeaders(headers));
        out.push(Action::Authenticate(Box::new(connect)));
        Ok(())
    }

    /// Admits a leaf node whose credentials the shard has accepted: sends its account and
    /// permissions, and starts to advertise interest. Does nothing unless the phase is
    /// `Authenticating`.
    ///
    /// # Errors
    /// The CONNECT is unacceptable, or the account is at its limit of leaf nodes.
    pub fn on_authenticated(
        &mut self,
        session: &mut Session,
        view: &View<'_>,
        out: &mut Vec<Action>,
    ) -> Result<(), Disconnect> {
        if self.phase != Phase::Authenticating {
            return Ok(());
        }
        let cid = session.cid;
        let leaf = session.state.init_leaf();
        if let Some((reason, text)) = objection(&leaf.connect, view) {
            return Err(log_and_reject(reason, text, out));
        }
        admit(&leaf.connect, view, out)?;
        self.phase = Phase::Joined;
        set_jetstream_scope(leaf, view);
        let origin = view.origin(&origin_name(&leaf.connect), cid);
        let supports_trace_only = leaf.connect.protocol >= MESSAGE_TRACES;
        out.push(Action::Join {
            // A peer that dials us can still ask to act as the hub, and a hub has no origin
            // cluster.
            origin: (!leaf.connect.is_hub).then_some(origin),
            link: Box::new(LeafLink { supports_trace_only, ..link_rules(leaf, view) }),
        });
        let version = Version::parse(&leaf.connect.version);
        // The leaf node may have asked to join our JetStream cluster. The INFO that names its
        // account also carries our answer.
        let verdict = extension::on_request(session, view, out);
        send_binding(verdict, session, view, out);
        let min_version = view.listener.and_then(|listener| listener.min_version);
        // A missing or unparsable version is `None`, which compares as older than any minimum.
        if let Some(min) = min_version.filter(|min| version < Some(*min)) {
            let text = format!("connection rejected since minimum version required is \"{min}\"");
            return Err(log_and_reject(CloseReason::MinimumVersionRequired, &text, out));
        }
        out.push(Action::Advertise);
        Ok(())
    }
}

/// The name that identifies where a leaf node's interest comes from, so that the interest is not
/// sent back there. Normally the leaf node's cluster name; empty if CONNECT gives none.
///
/// A server without a `server_name` names no cluster, so its id (in `name`) and its account
/// stand in. Both stay the same if it reconnects while this server still has its old connection. If
/// each connection had its own origin, the new connection would be sent the interest of the old
/// connection. The leaf node would find its own loop detection subject in that, and report a loop.
fn origin_name(connect: &LeafConnect) -> String {
    let LeafConnect { cluster, name, remote_account, .. } = connect;
    if cluster.is_empty() && !name.is_empty() && !remote_account.is_empty() {
        format!("{name}:{remote_account}")
    } else {
        cluster.clone()
    }
}

/// Why the CONNECT of an authenticated peer is unacceptable, with the text of the `-ERR`.
fn objection(connect: &LeafConnect, view: &View<'_>) -> Option<(CloseReason, &'static str)> {
    let cluster = &connect.cluster;
    // Only client libraries send `lang`, so this is a client on the wrong port.
    if !connect.lang.is_empty() {
        Some((CloseReason::IncorrectPort, ErrorText::LeafNodePort.as_str()))
    } else if cluster.contains(|c: char| c.is_whitespace() || c.is_control()) {
        // The name becomes an argument of route control lines.
        Some((CloseReason::ProtocolViolation, CLUSTER_NAME_HAS_SPACES))
    } else if !cluster.is_empty() && Name::parse(cluster.as_bytes()).is_err() {
        Some((CloseReason::ProtocolViolation, "cluster name is too long"))
    } else if !cluster.is_empty() && cluster == view.cluster_name {
        Some((CloseReason::ClusterNamesIdentical, "remote leafnode has same cluster name"))
    } else if !connect.gateway.is_empty() {
        Some((CloseReason::WrongGateway, "Rejecting connection from gateway on the leafnode port"))
    } else {
        None
    }
}

/// Enters a leaf node in the registry, and evicts its previous connection if it has reconnected.
fn admit(connect: &LeafConnect, view: &View<'_>, out: &mut Vec<Action>) -> Result<(), Disconnect> {
    let earlier = lock(view.registry)
        .of(view.account.id)
        .add_inbound(view.conn, connect, view.account.leafs_max)
        .map_err(|LimitExceeded| CloseReason::MaxAccountConnectionsExceeded)?;
    if let Some(earlier) = earlier {
        out.push(Action::Log(Severity::Warning, "Replacing connection from same server".into()));
        out.push(Action::Evict(earlier));
    }
    Ok(())
}

/// Handles INFO after the handshake. The INFO is only validated, unless the leaf node uses it to
/// prove that it is a member of our JetStream cluster.
fn on_later_info(
    json: &[u8],
    session: &mut Session,
    view: &View<'_>,
    out: &mut Vec<Action>,
) -> Result<(), Disconnect> {
    let Some(info) = LeafInfo::parse(json) else { return Ok(()) };
    if let Some(proof) = info.ringmesh_member {
        return extension::on_proof(proof, session, view, out);
    }
    if info.cluster.contains(' ') {
        return Err(reject(CloseReason::ProtocolViolation, CLUSTER_NAME_HAS_SPACES, out));
    }
    Ok(())
}

/// Ends a connection that was [evicted](Action::Evict) because its leaf node has reconnected.
pub fn reject_duplicate(out: &mut Vec<Action>) -> Disconnect {
    let reason = CloseReason::DuplicateRemoteLeafNodeConnection;
    reject(reason, reason.as_str(), out)
}
