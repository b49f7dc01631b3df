//! Hubs of which this server is a leaf node. They are dialled, and from their answer on they are leaf nodes
//! like those that dial: each hears of all interest but its own, and sends and gets messages.
//!
//! ```text
//!  dialled ── INFO ──▶ CONNECT ── INFO with the account ──▶ joined ── end ──▶ the control plane dials again
//! ```
//!
//! INFO tells the rights of this server's user at the hub. This server keeps to them by itself: a hub that hears
//! more ends the connection.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ring::{OwnedSocket, Time};

use crate::auth::permissions::{Lists, Permissions, Rules};
use crate::auth::{Identity, UserKey};
use crate::base::close::CloseReason;
use crate::base::ids::{AccountId, ConnSlot};
use crate::base::subject::{self, Name};
use crate::conn::leaf::Leaf;
use crate::conn::{Client, ConnectionKind, Disconnect, Introduction, Phase, Timer};
use crate::proto::encode;
use crate::proto::hub_handshake::{HubConnect, HubInfo};
use crate::proto::leaf_handshake::LeafConnect;
use crate::proto::route::{RouteOp, Step, next_of_leaf};
use crate::proto::route_info::{MESSAGE_TRACES, SubjectRules};
use crate::routing::mailbox::ListenerKind;
use crate::routing::outbound::{LeafLink, Link, Wire};
use crate::transport::tls::{Tls, TlsConnector};
use crate::transport::websocket::upgrade::{ClientHandshake, Key};
use crate::transport::{Compression, Transport};

use super::leaf_interest::UNNAMED;
use super::leafs::link_rules;
use super::{Engine, ShardEvent};

/// A hub, and what it is told.
pub struct Hub {
    /// Its place among the hubs of this server.
    pub place: usize,
    /// The account that is joined to that of the user.
    pub account: AccountId,
    /// The introduction of this server, with the credentials.
    pub connect: HubConnect,
    /// The key that signs the hub's nonce, if one does.
    pub key: Option<UserKey>,
    /// It hears of no other leaf node's interest.
    pub is_isolated: bool,
    /// How long a dial may take.
    pub dial_within: Duration,
    /// The time within which it must say its first INFO.
    pub first_info_within: Duration,
    /// Subjects of which nothing goes there.
    pub denied: Vec<String>,
    /// How TLS is spoken.
    pub tls: HubTls,
    /// How this end compresses.
    pub compression: Compression,
    /// It is reached by WebSocket.
    pub websocket: Option<ClientHandshake>,
}

/// How TLS is spoken with a hub.
#[derive(Clone)]
pub struct HubTls {
    /// Makes connections; an error where a file is wrong, or there are no authorities to trust.
    pub connector: Result<TlsConnector, String>,
    /// It is spoken even if the hub does not ask for it.
    pub is_wanted: bool,
    /// It is spoken before the hub's first INFO.
    pub comes_first: bool,
    /// How long a handshake may take.
    pub timeout: Duration,
    /// The name that the hub's certificate must show.
    pub name: String,
}

/// An event in the life of a hub's connection.
#[derive(Debug)]
pub enum HubEvent {
    /// The dial has failed.
    Failed {
        /// Why.
        error: String,
    },
    /// The connection has ended.
    Ended {
        /// The time that the hub wants to be left alone, where it is not the usual one.
        rest: Option<Duration>,
        /// Where else leaf nodes can connect, as the hub said.
        urls: Vec<String>,
    },
}

/// A hub must answer CONNECT within this time.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// The pause after a loop, a name that is taken, or interest that was not allowed.
pub(super) const LOOP_REST: Duration = Duration::from_secs(30);
/// The pause after a hub has found this server too old.
const VERSION_REST: Duration = Duration::from_secs(5);
/// URLs that are kept of those that a hub tells.
const URLS_MAX: usize = 64;

/// The hubs that are connected; there are as many as the configuration names.
#[derive(Default)]
pub(super) struct Hubs(Vec<HubLink>);

struct HubLink {
    slot: ConnSlot,
    hub: Arc<Hub>,
    /// When it must have said the next thing.
    due: Time,
    rest: Option<Duration>,
    urls: Vec<String>,
    /// The hub's cluster, or the hub itself, and the account there, once they are joined.
    joined: Option<(String, String)>,
    /// The random part of the request to speak by WebSocket.
    key: Key,
    /// The rules that hold, as the hub told them.
    rules: (SubjectRules, SubjectRules),
}

impl Hubs {
    /// Whether a hub is connected in a slot.
    pub(super) fn has(&self, slot: ConnSlot) -> bool {
        self.0.iter().any(|link| link.slot == slot)
    }

    /// The wishes of a hub's request to speak by WebSocket, and its key.
    pub(super) fn request(&self, slot: ConnSlot) -> Option<(ClientHandshake, Key)> {
        let link = self.0.iter().find(|link| link.slot == slot)?;
        Some((link.hub.websocket.clone()?, link.key))
    }

    fn at(&mut self, slot: ConnSlot) -> Option<&mut HubLink> {
        self.0.iter_mut().find(|link| link.slot == slot)
    }

    /// A hub, if one is connected in the slot, is left alone for a while when it has gone.
    pub(super) fn rest(&mut self, slot: ConnSlot, rest: Duration) {
        if let Some(link) = self.at(slot) {
            link.rest = Some(rest);
        }
    }
}

impl Engine {
    /// A hub was dialled, and speaks first.
    pub(super) fn adopt_hub(&mut self, socket: OwnedSocket, peer: SocketAddr, hub: Arc<Hub>) {
        if self.accepting.has_stopped(ListenerKind::Leafnodes) {
            return self.close_socket(socket);
        }
        let token = self.links.insert(Link::new(socket, self.now, !peer.ip().is_loopback()));
        let slot = ConnSlot::of(token);
        // Relaxed: numbers need only be distinct.
        let cid = self.shared.next_cid.fetch_add(1, Ordering::Relaxed);
        self.shared.clients.fetch_add(1, Ordering::Relaxed);
        let mut client = Client::new(cid, peer, self.now);
        (client.kind, client.account) = (ConnectionKind::OutboundLeaf, hub.account);
        client.state.init_leaf().is_framed = hub.websocket.is_some();
        self.sessions.insert_client(slot, client);
        self.counters.total_connections += 1;
        let account = self.options.accounts.name(hub.account);
        let kind = if hub.websocket.is_some() { "lid_ws" } else { "lid" };
        tracing::info!(
            "{peer} - {kind}:{cid} - Leafnode connection created for account: {account} "
        );
        let tls = hub.tls.comes_first.then(|| hub.tls.clone());
        let patience = tls.as_ref().map_or(Duration::ZERO, |tls| tls.timeout);
        let due = self.now + hub.first_info_within + patience;
        let (rest, urls, joined, rules) = (None, Vec::new(), None, Default::default());
        let key = std::array::from_fn(|_| self.random.u8(..));
        let websocket = hub.websocket.clone();
        self.hubs.0.push(HubLink { slot, hub, due, rest, urls, joined, key, rules });
        self.timers.schedule(due, token, Timer::Login);
        self.arm(slot);
        if let Some(Err(end)) = tls.map(|tls| self.speak_tls(slot, &tls)) {
            return self.close(slot, end);
        }
        if let Some(wishes) = websocket {
            self.ask_for_upgrade(slot, &wishes, &key);
        }
    }

    /// A hub has had its time for the next thing that it must say.
    pub(super) fn hub_due(&mut self, slot: ConnSlot) {
        let phase = self.sessions.client(slot).map(|client| client.phase);
        let is_late = self.hubs.at(slot).is_some_and(|link| link.due <= self.now);
        if matches!(phase, Some(Phase::Open(_))) || !is_late {
            return;
        }
        if phase == Some(Phase::Verifying) {
            let text = "Stale Leaf Node Connection - Closing";
            self.write(slot, |out| encode::error_text(out, text));
        }
        self.close(slot, Disconnect { reason: CloseReason::StaleConnection, error: None });
    }

    /// Carries out one operation of a hub that has not let this server in. Returns how many bytes it had; 0
    /// when it is not whole.
    pub(super) fn read_new_hub(
        &mut self,
        slot: ConnSlot,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        let (op, line_len) = match next_of_leaf(bytes) {
            Step::Incomplete => return Ok(0),
            Step::Failed(_) => return Err(not_understood()),
            Step::Op { op, line_len } => (op, line_len),
        };
        self.trace_line(slot, &bytes[..line_len]);
        let awaits_tls = self.tls_session(slot).is_none()
            && self.hubs.at(slot).is_some_and(|link| link.hub.tls.is_wanted);
        match op {
            RouteOp::Info(json) => self.on_hub_info(slot, json)?,
            _ if awaits_tls => return Err(not_understood()),
            RouteOp::Ping => self.on_ping(slot),
            RouteOp::Err(text) => {
                let text = String::from_utf8_lossy(text);
                self.log_error(slot, format_args!("Leafnode Error {text}"));
                self.note_hub_error(slot, &text)?;
            }
            _ => return Err(not_understood()),
        }
        Ok(line_len)
    }

    /// Some errors say how long a hub wants to be left alone, and one that this connection is of no use.
    pub(super) fn note_hub_error(&mut self, slot: ConnSlot, text: &str) -> Result<(), Disconnect> {
        let is_loop = text.contains("Loop detected");
        let violates = text.contains("Permissions Violation");
        if is_loop || violates || text.contains("remote leafnode has same cluster name") {
            self.hubs.rest(slot, LOOP_REST);
        } else if text.contains("connection rejected since minimum version required") {
            self.hubs.rest(slot, VERSION_REST);
        }
        if is_loop && self.hubs.has(slot) {
            return Err(Disconnect { reason: CloseReason::ProtocolViolation, error: None });
        }
        Ok(())
    }

    /// INFO of a leaf node says nothing; that of a hub leads one step further.
    pub(super) fn on_hub_info(&mut self, slot: ConnSlot, json: &[u8]) -> Result<(), Disconnect> {
        let has_tls = self.tls_session(slot).is_some();
        let Some(link) = self.hubs.at(slot) else { return Ok(()) };
        let Some(mut info) = HubInfo::parse(json) else { return Err(not_understood()) };
        if ![&info.import, &info.export].into_iter().all(are_valid) {
            self.log_error(slot, "Invalid subject in the permissions of the hub's INFO");
            return Err(not_understood());
        }
        let is_for_leafs = info.is_for_leafs();
        let urls = if link.hub.websocket.is_some() {
            std::mem::take(&mut info.ws_connect_urls)
        } else {
            std::mem::take(&mut info.leafnode_urls)
        };
        // Credentials are sent to discovered URLs, so the INFO that precedes TLS may not add any.
        let requires_tls =
            link.hub.tls.is_wanted || (info.tls_required && link.hub.websocket.is_none());
        if !urls.is_empty() && (has_tls || !requires_tls) {
            link.urls = urls;
            link.urls.truncate(URLS_MAX);
        }
        let is_changed = link.rules != (info.import.clone(), info.export.clone());
        let phase = self.sessions.client(slot).map(|client| client.phase);
        match phase {
            Some(Phase::Greeted) => self.introduce_to_hub(slot, &info, is_for_leafs),
            Some(Phase::Verifying) if info.connect_info => self.join_hub(slot, info),
            // Other interest must be told and other messages sent: that begins anew.
            Some(Phase::Open(_)) if info.connect_info && is_changed => {
                Err(CloseReason::ClientClosed.into())
            }
            _ => Ok(()),
        }
    }

    fn introduce_to_hub(
        &mut self,
        slot: ConnSlot,
        info: &HubInfo,
        is_for_leafs: bool,
    ) -> Result<(), Disconnect> {
        if !is_for_leafs {
            self.log_error(slot, "attempted to connect to wrong port");
            return Err(Disconnect { reason: CloseReason::IncorrectPort, error: None });
        }
        let Some(link) = self.hubs.at(slot) else { return Ok(()) };
        let hub = Arc::clone(&link.hub);
        let mut patience = ANSWER_WITHIN;
        let transport = self.links.at(slot).and_then(|link| link.wire.transport());
        let has_tls = transport.is_some_and(Transport::is_tls) || hub.websocket.is_some();
        if (info.tls_required || hub.tls.is_wanted) && !has_tls {
            self.speak_tls(slot, &hub.tls)?;
            patience += hub.tls.timeout;
        }
        let due = self.now + patience;
        // A hub that is to compress says INFO once more.
        if let Some(compress_mode) = self.agree_with_hub(slot, &hub.compression, info)? {
            self.name_hub(slot, info);
            let sig = hub.key.as_ref().and_then(|key| key.sign(&info.nonce));
            let connect = HubConnect { sig, compress_mode, ..hub.connect.clone() };
            self.write(slot, |out| connect.encode(out));
            self.log_debug(slot, "Remote leafnode connect msg sent");
        }
        if let Some(link) = self.hubs.at(slot) {
            link.due = due;
        }
        self.timers.schedule(due, self.links.token(slot), Timer::Login);
        Ok(())
    }

    /// The hub has said its name, and must answer now.
    fn name_hub(&mut self, slot: ConnSlot, info: &HubInfo) {
        let isolate = self.hubs.at(slot).is_some_and(|link| link.hub.is_isolated);
        let Some(client) = self.sessions.client_mut(slot) else { return };
        client.phase = Phase::Verifying;
        client.about.get_or_insert_default().name = info.server_name.as_str().into();
        let (name, jetstream) = (info.server_name.clone(), info.jetstream);
        let connect = LeafConnect { name, isolate, jetstream, ..LeafConnect::default() };
        client.state.init_leaf().connect = connect;
    }

    /// Everything that follows is said by TLS.
    pub(super) fn speak_tls(&mut self, slot: ConnSlot, options: &HubTls) -> Result<(), Disconnect> {
        let tls = options.connector.as_ref().map_err(Clone::clone).and_then(|connector| {
            Tls::connect(connector, &options.name).map_err(|error| error.to_string())
        });
        let tls = tls.map_err(|error| {
            self.log_error(slot, format_args!("TLS leafnode handshake error: {error}"));
            Disconnect { reason: CloseReason::TlsHandshakeFailure, error: None }
        })?;
        if let Some(link) = self.links.at_mut(slot) {
            link.wire = Wire::Sealed(Box::new(Transport::tls(tls)));
        }
        self.links.touch(slot);
        Ok(())
    }

    /// The hub has let this server in: from here on it is served as a leaf node.
    fn join_hub(&mut self, slot: ConnSlot, info: HubInfo) -> Result<(), Disconnect> {
        let Some(link) = self.hubs.at(slot) else { return Ok(()) };
        let (account, is_below) = (link.hub.account, link.hub.connect.is_hub);
        if self.is_dialled_by(account, &info.cluster) {
            return self.end_for_loop(slot, account);
        }
        let place = if info.cluster.is_empty() { &info.server_id } else { &info.cluster };
        let joined = Some((place.clone(), info.remote_account.clone()));
        let is_same = |link: &HubLink| link.hub.account == account && link.joined == joined;
        if !is_below && self.hubs.0.iter().any(is_same) {
            return self.keep_in_reserve(slot);
        }
        let Some(link) = self.hubs.at(slot) else { return Ok(()) };
        (link.joined, link.rules) = (joined, (info.import.clone(), info.export.clone()));
        let domain = link.hub.connect.domain.clone();
        let permissions = permissions(&info, &link.hub);
        self.open_session(slot, Identity { account, permissions, ..Identity::default() });
        let cluster = if is_below {
            let name = if info.cluster.is_empty() { &info.server_name } else { &info.cluster };
            self.leafs.enter_cluster(Name::parse(name.as_bytes()).unwrap_or(UNNAMED))
        } else {
            self.leafs.enter_hub()
        };
        let Some(client) = self.sessions.client_mut(slot) else { return Ok(()) };
        client.introduction = Introduction::Connected;
        client.pings.first_scheduled = true;
        let Some(leaf) = client.state.leaf_mut() else { return Ok(()) };
        (leaf.cluster, leaf.has_joined) = (cluster, true);
        leaf.keeps_sessions = self.options.jetstream.is_some() && leaf.connect.jetstream;
        let max_payload = Some(info.max_payload).filter(|most| *most > 0);
        let rules = Some(Box::new(LeafLink {
            is_hub: !is_below,
            max_payload,
            ..link_rules(leaf, account, self.leafs.cluster_name(cluster))
        }));
        if let Some(link) = self.links.at_mut(slot) {
            (link.leaf, link.headers) = (rules, info.headers && self.options.headers);
            link.supports_trace_only = info.proto >= MESSAGE_TRACES;
        }
        if let Some(client) = self.sessions.client(slot) {
            let (label, remote) = (self.label(client), &info.domain);
            tracing::info!(
                "{label} - JetStream using domains: local \"{domain}\", remote \"{remote}\""
            );
        }
        self.trust_leaf(slot);
        self.schedule_first_ping(self.links.token(slot), self.options.ping_interval);
        self.announce_to_leaf(slot, account);
        Ok(())
    }

    /// Another remote has joined the same two accounts: with both, each message would come twice.
    fn keep_in_reserve(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        if let Some(client) = self.sessions.client(slot) {
            let label = self.label(client);
            tracing::info!("{label} - Another remote is connected there: this one is a reserve");
        }
        self.hubs.rest(slot, LOOP_REST);
        Err(CloseReason::ClientClosed.into())
    }

    /// Whether the hub is a leaf node of this server, too, and that connection is the one to stay. If both servers
    /// have dialled at the same moment, neither has announced anything yet, and their names decide.
    fn is_dialled_by(&self, account: AccountId, hub: &str) -> bool {
        let is_first = *self.options.cluster_name < *hub;
        let stays =
            |leaf: &Leaf| leaf.connect.cluster == hub && (leaf.subscriptions > 0 || !is_first);
        let leafs = self.leafs.joined().filter_map(|slot| self.sessions.client(slot));
        let mut leafs = leafs.filter(|client| client.account == account);
        !hub.is_empty() && leafs.any(|client| client.state.leaf().is_some_and(stays))
    }

    /// Tells the control plane that a hub's connection ends.
    pub(super) fn report_closed_hub(&mut self, slot: ConnSlot) {
        let Some(at) = self.hubs.0.iter().position(|link| link.slot == slot) else { return };
        let HubLink { hub, rest, urls, .. } = self.hubs.0.swap_remove(at);
        let event = HubEvent::Ended { rest, urls };
        self.emit(ShardEvent::Hub { place: hub.place, event });
    }
}

fn not_understood() -> Disconnect {
    Disconnect { reason: CloseReason::ProtocolViolation, error: None }
}

/// The permissions of a hub here, by what it says of those that this server has there: what may come from it is
/// what it may publish. `None` where everything may cross.
fn permissions(info: &HubInfo, hub: &Hub) -> Option<Arc<Permissions>> {
    let lists = |rules: &SubjectRules, denied: &[String]| Lists {
        allow: rules.allow.clone(),
        deny: [&rules.deny, denied].concat(),
    };
    let rules = Rules {
        publish: lists(&info.import, &hub.connect.deny_pub),
        subscribe: lists(&info.export, &hub.denied),
        responses: None,
    };
    (rules != Rules::default()).then(|| Arc::new(Permissions::new(rules)))
}

/// Whether the subjects and queue groups of a hub's permissions are valid.
fn are_valid(rules: &SubjectRules) -> bool {
    let entries = rules.allow.iter().chain(&rules.deny);
    entries
        .flat_map(|entry| entry.split_ascii_whitespace())
        .all(|word| subject::is_valid_filter(word.as_bytes()))
}
