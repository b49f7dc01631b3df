//! The route handshake, up to the point at which the route is registered and carries messages.
//!
//! The solicitor and the acceptor exchange these lines:
//!
//! ```text
//!  solicitor                        acceptor
//!     ├── CONNECT ─────────────────────▶│   checks the credentials and the cluster name
//!     ◀── INFO ─────────────────────────┤   sent on accept, without waiting for CONNECT
//!     │   registers the route           │
//!     ├── INFO ────────────────────────▶│   registers the route
//! ```
//!
//! At a [remembered](super::trust) address, the solicitor sends its CONNECT only after that INFO.
//!
//! If the two agree on compression, they exchange another pair of INFO lines before either
//! registers. The solicitor's is its last uncompressed line, and the acceptor's its first
//! compressed line.
//!
//! The `Mesh` does no I/O. The shard passes it each line, and executes the actions that it adds to
//! `step`. After each line the shard stops reading, until the mesh tells it to continue, registers
//! the route, or closes it.

use std::net::SocketAddr;

use ringmesh_auth::{Credentials, Verdict};
use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::ConnId;
use ringmesh_proto::leaf_handshake::Version;
use ringmesh_proto::resume::Request;
use ringmesh_proto::route_info::{RouteConnect, RouteInfo};
use ringmesh_transport::Mode;

use super::close::{CloseCause, GOSSIP_DISABLED};
use super::conn::{Conn, Role, Stage};
use super::event::Action;
use super::name::{self, NameClaim, NameVerdict, RESERVED};
use super::state::{HANDSHAKES_MAX, Mesh, Step};
use super::target::{Answer, Attempt, AttemptStage};
use super::trust::Trust;

/// Why a handshake was rejected.
pub(super) struct Refusal {
    pub(super) reason: CloseReason,
    /// The `-ERR` text to send, if any.
    pub(super) error: Option<String>,
}

impl Refusal {
    pub(super) fn silent(reason: CloseReason) -> Self {
        Self { reason, error: None }
    }

    pub(super) fn with(reason: CloseReason, error: String) -> Self {
        Self { reason, error: Some(error) }
    }

    fn authorization() -> Self {
        let text = ErrorText::AuthorizationViolation.as_str();
        Self::with(CloseReason::AuthenticationFailure, text.to_owned())
    }
}

/// The next step after a handshake line.
pub(super) enum Next {
    /// Resume reading.
    Continue,
    /// Wait for password verification.
    Wait,
    /// The handshake is complete.
    Register,
}

impl Mesh {
    pub(super) fn handle_accepted(&mut self, id: ConnId, conn: Conn, step: &mut Step<'_>) {
        let handshakes = self.conns.values().filter(|conn| !conn.is_registered()).count();
        if handshakes >= HANDSHAKES_MAX {
            // Legitimate servers send CONNECT immediately, so evict the oldest silent connection.
            let accepted =
                self.conns.iter().filter(|(_, conn)| conn.is_acceptor() && !conn.is_registered());
            let sent_connect = |conn: &Conn| !matches!(conn.stage, Stage::AwaitConnect);
            let oldest =
                accepted.min_by_key(|(_, conn)| (sent_connect(conn), conn.rid)).map(|(id, _)| *id);
            let Some(oldest) = oldest else {
                return step.close(id, CloseReason::MaxConnectionsExceeded, None);
            };
            self.close_route(
                oldest,
                CloseReason::MaxConnectionsExceeded,
                None,
                CloseCause::Refused,
                step,
            );
        }
        tracing::info!("{} - rid:{} - Route connection created", conn.peer, conn.rid);
        let info = self.first_info(self.options.mode());
        step.send_info(id, &info);
        self.conns.insert(id, conn);
    }

    pub(super) fn handle_dialed(
        &mut self,
        dial: u64,
        id: ConnId,
        (rid, peer): (u64, SocketAddr),
        step: &mut Step<'_>,
    ) {
        let dialing = AttemptStage::Dialing { dial };
        let found = self.attempts.iter_mut().find(|(_, attempt)| attempt.stage == dialing);
        let Some((key, attempt)) = found else {
            // The dial was cancelled.
            return step.close(id, CloseReason::RouteRemoved, None);
        };
        *attempt = Attempt { stage: AttemptStage::Handshake { conn: id }, ..*attempt };
        let key = key.clone();
        let trust = attempt.trust;
        if let Some(target) = self.targets.get_mut(&key.target)
            && matches!(target.answer, Answer::Nobody { .. })
        {
            target.answer = Answer::Unknown;
        }
        let target = self.targets.get(&key.target);
        let gossip_mode = target.map_or(0, |target| target.gossip_mode);
        // The peer has refused this account's dedicated route before, or we have refused the server
        // at this address. Keep the retries out of the normal log.
        let is_retry = self.is_refused(&key)
            || (trust == Trust::Remembered && target.is_some_and(|target| target.is_replaced));
        if is_retry {
            tracing::debug!("{peer} - rid:{rid} - Route connection created");
        } else {
            tracing::info!("{peer} - rid:{rid} - Route connection created");
        }
        let mut conn = Conn::new(rid, peer, Role::Solicitor { key, gossip_mode });
        conn.is_retry = is_retry;
        self.conns.insert(id, conn);
        if trust == Trust::Introduced {
            self.send_connect(id, step);
        }
    }

    /// Sends the CONNECT of a route that this server has dialled, with its credentials.
    pub(super) fn send_connect(&mut self, id: ConnId, step: &mut Step<'_>) {
        let auth = self.conns[&id].key().and_then(|key| self.auth_for(&key.target));
        let (user, pass) = auth.map(|auth| (auth.user, auth.password)).unwrap_or_default();
        let connect = RouteConnect {
            echo: true,
            user,
            pass,
            tls_required: self.options.tls,
            headers: self.options.headers,
            name: self.options.server_id.clone(),
            cluster: self.cluster.name.clone(),
            cluster_dynamic: self.cluster.is_dynamic,
            lnoc: true,
            ln: true,
            ringmesh_session: if self.options.is_resumable {
                Request::New.encode()
            } else {
                String::new()
            },
            ..RouteConnect::default()
        };
        let mut bytes = Vec::new();
        connect.encode_line(&mut bytes);
        step.out.push(Action::Send { conn: id, bytes });
        self.conns.get_mut(&id).expect("the route exists").connect = Some(Box::new(connect));
    }

    pub(super) fn handle_connect(&mut self, id: ConnId, json: &[u8], step: &mut Step<'_>) {
        let Some(conn) = self.conns.get_mut(&id) else { return };
        if !matches!(conn.stage, Stage::AwaitConnect) {
            // A second CONNECT changes nothing.
            if !conn.is_registered() {
                step.out.push(Action::Continue { conn: id });
            }
            return;
        }
        let next = match RouteConnect::parse(json) {
            Ok(connect) => match check_credentials(&self.authenticator, &connect) {
                Ok(None) => self.admit(id, &connect, step),
                Ok(Some(job)) => {
                    conn.stage = Stage::AwaitPasswordCheck(Box::new(connect));
                    step.out.push(Action::CheckPassword { conn: id, job });
                    Ok(Next::Wait)
                }
                Err(refusal) => Err(refusal),
            },
            Err(_malformed) => Err(Refusal::silent(CloseReason::ProtocolViolation)),
        };
        self.advance_handshake(id, next, None, step);
    }

    pub(super) fn handle_password_checked(
        &mut self,
        id: ConnId,
        accepted: bool,
        step: &mut Step<'_>,
    ) {
        let Some(conn) = self.conns.get_mut(&id) else { return };
        if !matches!(conn.stage, Stage::AwaitPasswordCheck(_)) {
            return;
        }
        let Stage::AwaitPasswordCheck(connect) =
            std::mem::replace(&mut conn.stage, Stage::AwaitInfo)
        else {
            return;
        };
        let next =
            if accepted { self.admit(id, &connect, step) } else { Err(Refusal::authorization()) };
        self.advance_handshake(id, next, None, step);
    }

    pub(super) fn handle_info(&mut self, id: ConnId, json: &[u8], step: &mut Step<'_>) {
        let Some(conn) = self.conns.get(&id) else { return };
        let is_registered = conn.is_registered();
        let info = RouteInfo::parse(json);
        if is_registered {
            return match info {
                Ok(info) => self.handle_info_update(id, info, step),
                Err(_malformed) => {
                    self.refuse(id, Refusal::silent(CloseReason::ProtocolViolation), step);
                }
            };
        }
        match info {
            Ok(info) => {
                let next = self.handle_handshake_info(id, &info, step);
                self.advance_handshake(id, next, Some(info), step);
            }
            Err(_malformed) => {
                let refusal = match conn.stage {
                    Stage::AwaitConnect => Refusal::authorization(),
                    Stage::AwaitPasswordCheck(_) | Stage::AwaitInfo | Stage::Registered { .. } => {
                        Refusal::silent(CloseReason::ProtocolViolation)
                    }
                };
                self.refuse(id, refusal, step);
            }
        }
    }

    /// Handles a peer that sends messages or interest without having sent INFO. It is registered by
    /// its CONNECT alone: without pooling, compression or headers, and without an address to
    /// gossip.
    pub(super) fn handle_info_omitted(&mut self, id: ConnId, step: &mut Step<'_>) {
        let Some(conn) = self.conns.get(&id) else { return };
        let info = RouteInfo {
            server_id: conn.remote_id.clone(),
            server_name: conn.remote_id.clone(),
            gossip_mode: GOSSIP_DISABLED,
            lnocu: conn.connect_keeps_origins,
            ..RouteInfo::default()
        };
        let next = self.handle_handshake_info(id, &info, step);
        self.advance_handshake(id, next, Some(info), step);
    }

    /// Executes the outcome of a handshake line.
    fn advance_handshake(
        &mut self,
        id: ConnId,
        next: Result<Next, Refusal>,
        info: Option<RouteInfo>,
        step: &mut Step<'_>,
    ) {
        let next = match (next, info) {
            (Ok(Next::Register), Some(info)) => self.register(id, info, step),
            (Ok(Next::Register | Next::Wait), _) => Ok(()),
            (Ok(Next::Continue), _) => {
                step.out.push(Action::Continue { conn: id });
                Ok(())
            }
            (Err(refusal), _) => Err(refusal),
        };
        if let Err(refusal) = next {
            self.refuse(id, refusal, step);
        }
    }

    /// Validates an authenticated CONNECT.
    fn admit(
        &mut self,
        id: ConnId,
        connect: &RouteConnect,
        step: &mut Step<'_>,
    ) -> Result<Next, Refusal> {
        // Only clients send `lang`, so a client has connected to the route port.
        if !connect.lang.is_empty() {
            let text = ErrorText::RoutePort.as_str().to_owned();
            return Err(Refusal::with(CloseReason::IncorrectPort, text));
        }
        if !connect.gateway.is_empty() {
            let text = format!(
                "Rejecting connection from gateway \"{}\" on the Route port",
                connect.gateway
            );
            return Err(Refusal::with(CloseReason::WrongGateway, text));
        }
        // This connection resumes a route that is already registered, and the shard will pass it to
        // that route. Skip the check of the cluster name: the CONNECT is a copy of the original,
        // and a generated name may have changed since.
        if matches!(Request::parse(&connect.ringmesh_session), Some(Request::Resume(_))) {
            return Ok(Next::Continue);
        }
        let theirs = NameClaim { name: &connect.cluster, is_dynamic: connect.cluster_dynamic };
        if theirs.name == RESERVED {
            let text = format!("Rejecting connection, cluster name \"{RESERVED}\" is reserved");
            return Err(Refusal::with(CloseReason::ClusterNameConflict, text));
        }
        match name::negotiate(self.cluster.claim(), theirs) {
            NameVerdict::Same => {}
            NameVerdict::Adopt => {
                // A configured name, once adopted, is final.
                self.cluster.is_dynamic &= connect.cluster_dynamic;
                self.adopt_name(&connect.cluster, &connect.name, step);
            }
            NameVerdict::Reject => {
                let text = mismatch(&connect.cluster, &self.cluster.name);
                return Err(Refusal::with(CloseReason::ClusterNameConflict, text));
            }
        }
        if let Some(conn) = self.conns.get_mut(&id) {
            conn.stage = Stage::AwaitInfo;
            conn.remote_id.clone_from(&connect.name);
            conn.connect_keeps_origins = connect.lnocu || connect.ln;
        }
        Ok(Next::Continue)
    }

    /// Validates a handshake INFO and negotiates compression.
    fn handle_handshake_info(
        &mut self,
        id: ConnId,
        info: &RouteInfo,
        step: &mut Step<'_>,
    ) -> Result<Next, Refusal> {
        let Some(conn) = self.conns.get(&id) else { return Ok(Next::Wait) };
        match conn.stage {
            // An accepted connection must start with CONNECT.
            Stage::AwaitConnect => return Err(Refusal::authorization()),
            Stage::AwaitPasswordCheck(_) => return Ok(Next::Wait),
            Stage::AwaitInfo | Stage::Registered { .. } => {}
        }
        let is_acceptor = conn.is_acceptor();
        // A configured or gossiped address leads back to this server.
        if info.server_id == self.options.server_id {
            self.mark_self(id);
            return Err(Refusal::silent(CloseReason::DuplicateRoute));
        }
        if !is_token(&info.server_id) {
            return Err(Refusal::silent(CloseReason::ProtocolViolation));
        }
        if let Some(target) = conn.key().and_then(|key| self.targets.get_mut(&key.target)) {
            target.answer = Answer::Server(info.server_id.clone());
        }
        // This comes first, so that a stranger cannot make us adopt the name of its cluster.
        self.check_identity(id, info, step)?;
        check_version(info)?;
        self.check_name_in_info(info, step)?;
        if is_acceptor && info.server_name == self.options.server_name {
            tracing::error!("Remote server has a duplicate name: \"{}\"", info.server_name);
            return Err(Refusal::silent(CloseReason::DuplicateServerName));
        }
        self.negotiate(id, info, step)
    }

    fn check_name_in_info(&mut self, info: &RouteInfo, step: &mut Step<'_>) -> Result<(), Refusal> {
        let theirs = NameClaim { name: &info.cluster, is_dynamic: info.cluster_dynamic };
        if theirs.name == RESERVED {
            return Err(Refusal::silent(CloseReason::ClusterNameConflict));
        }
        if theirs.name.is_empty() {
            return Ok(());
        }
        match name::negotiate(self.cluster.claim(), theirs) {
            NameVerdict::Same => Ok(()),
            NameVerdict::Adopt => {
                self.adopt_name(&info.cluster, &info.server_id, step);
                Ok(())
            }
            NameVerdict::Reject => {
                tracing::error!("{}", mismatch(&self.cluster.name, &info.cluster));
                Err(Refusal::silent(CloseReason::ClusterNameConflict))
            }
        }
    }

    /// Negotiates compression once. With S2, the peer sends a second INFO in the compressed stream.
    fn negotiate(
        &mut self,
        id: ConnId,
        info: &RouteInfo,
        step: &mut Step<'_>,
    ) -> Result<Next, Refusal> {
        let own = self.options.mode();
        let Some(conn) = self.conns.get_mut(&id) else { return Ok(Next::Wait) };
        // The first INFO has settled the compression, so this INFO is the peer's second.
        if conn.compression.is_some() {
            return Ok(Next::Register);
        }
        let remote = info.compression.as_deref();
        let mode = ringmesh_transport::negotiate(own, remote).map_err(|unsupported| {
            Refusal::with(CloseReason::ProtocolViolation, unsupported.to_string())
        })?;
        let is_unsupported = remote.is_none_or(str::is_empty) || own == Mode::NotSupported;
        conn.compression = Some(match mode {
            Mode::Off if is_unsupported => Mode::NotSupported,
            mode => mode,
        });
        if !mode.compresses() {
            return Ok(Next::Register);
        }
        let account = conn.key().and_then(|key| key.account.clone());
        let is_acceptor = conn.is_acceptor();
        let mut response = self.first_info(mode);
        response.route_account = account.unwrap_or_default();
        // The solicitor sends its INFO uncompressed, and compresses from there on. The acceptor
        // starts to compress first, so its INFO is the first compressed line.
        if is_acceptor {
            step.out.push(Action::Compress { conn: id, mode });
            step.send_info(id, &response);
        } else {
            step.send_info(id, &response);
            step.out.push(Action::Compress { conn: id, mode });
        }
        Ok(Next::Continue)
    }

    /// Sends the INFO that lets the acceptor register a solicited route.
    ///
    /// We send it only after we have registered the route ourselves. The URL may have led to a peer
    /// that is already connected. If that peer got our INFO, it would give up its working route for
    /// a duplicate that we are about to close.
    pub(super) fn send_registering_info(
        &mut self,
        conn: &Conn,
        id: ConnId,
        index: u16,
        step: &mut Step<'_>,
    ) {
        if conn.is_acceptor() {
            return;
        }
        let mut info = self.first_info(conn.compression.unwrap_or_else(|| self.options.mode()));
        info.route_pool_idx = index.into();
        info.gossip_mode = conn.gossip_mode();
        let account = conn.key().and_then(|key| key.account.clone());
        info.route_account = account.unwrap_or_default();
        step.send_info(id, &info);
    }

    /// Adopts the cluster name of the peer with the server id `except`, and closes the routes to
    /// all other servers.
    fn adopt_name(&mut self, name: &str, except: &str, step: &mut Step<'_>) {
        tracing::info!("Cluster name updated to {name}");
        name.clone_into(&mut self.cluster.name);
        step.out.push(Action::ClusterName(name.to_owned()));
        let is_other =
            |(_, conn): &(&ConnId, &Conn)| conn.is_registered() && conn.remote_id != except;
        let others: Vec<_> = self.conns.iter().filter(is_other).map(|(id, _)| *id).collect();
        for id in others {
            self.close_route(id, CloseReason::ClusterNameConflict, None, CloseCause::Lost, step);
        }
    }

    /// Marks the address that this connection has dialled as the server's own, so that it is not
    /// dialled again.
    fn mark_self(&mut self, id: ConnId) {
        let Some(key) = self.conns.get(&id).and_then(Conn::key) else { return };
        tracing::debug!("Route to {} leads to this server", key.target.named());
        if let Some(target) = self.targets.get_mut(&key.target) {
            target.is_self = true;
        }
    }

    pub(super) fn refuse(&mut self, id: ConnId, refusal: Refusal, step: &mut Step<'_>) {
        if let Some(error) = &refusal.error
            && let Some(conn) = self.conns.get(&id)
        {
            let is_login = refusal.reason == CloseReason::AuthenticationFailure;
            let text = if is_login { "authentication error" } else { error };
            tracing::error!("{} - rid:{} - {text}", conn.peer, conn.rid);
        }
        self.close_route(id, refusal.reason, refusal.error, CloseCause::Refused, step);
    }
}

impl super::state::ClusterName {
    pub(super) fn claim(&self) -> NameClaim<'_> {
        NameClaim { name: &self.name, is_dynamic: self.is_dynamic }
    }
}

/// The error text for conflicting cluster names.
fn mismatch(theirs: &str, own: &str) -> String {
    format!("Rejecting connection, cluster name \"{theirs}\" does not match \"{own}\"")
}

/// Refuses a server that is too old. A server that states no version is accepted, and is treated
/// according to the capabilities in its INFO.
fn check_version(info: &RouteInfo) -> Result<(), Refusal> {
    match Version::parse(&info.version) {
        Some(version) if version < VERSION_MIN => {
            let text = format!(
                "Rejecting route from server \"{}\" with version {version}: upgrade it to \
                 nats-server {VERSION_MIN} or later",
                info.server_id
            );
            Err(Refusal::with(CloseReason::MinimumVersionRequired, text))
        }
        Some(_) | None => Ok(()),
    }
}

/// Authenticates a route. `Ok(None)` means accepted, and `Ok(Some(_))` that the password must still
/// be verified against a bcrypt hash.
fn check_credentials(
    authenticator: &ringmesh_auth::Authenticator,
    connect: &RouteConnect,
) -> Result<Option<ringmesh_auth::HashJob>, Refusal> {
    // These fields are obsolete: a route cannot log in to an account.
    if !connect.account.is_empty() || connect.new_account {
        return Err(Refusal::authorization());
    }
    let user = Some(&*connect.user);
    let pass = Some(&*connect.pass);
    let credentials = Credentials { user, pass, ..Credentials::default() };
    match authenticator.check(&credentials) {
        Verdict::Accepted(_) => Ok(None),
        Verdict::Rejected
        | Verdict::Unsigned(_)
        | Verdict::Untrusted(_)
        | Verdict::Uncertified(_) => Err(Refusal::authorization()),
        Verdict::Hash(job) => Ok(Some(job)),
    }
}

/// Whether `text` is a valid subject token. Server ids appear in system subjects.
pub(super) fn is_token(text: &str) -> bool {
    !text.is_empty()
        && text.len() <= ID_BYTES_MAX
        && text.bytes().all(|b| b.is_ascii_graphic() && !matches!(b, b'.' | b'*' | b'>'))
}

/// The oldest nats-server that can be a member of the cluster.
const VERSION_MIN: Version = Version([2, 10, 0]);

/// Maximum length of a server id; several times the usual length.
const ID_BYTES_MAX: usize = 256;
