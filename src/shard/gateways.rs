//! Gateways: connections to servers of other clusters.
//!
//! ```text
//!  this server dials    INFO ─▶ CONNECT, INFO, PING ─▶ joined: interest comes in, messages go out
//!  another one dials    CONNECT ─▶ INFO ─▶ joined: interest goes out, messages come in
//! ```
//!
//! Each server dials one server of each other cluster. Messages go one way over a connection, and the interest in them
//! comes the other way; interest is in `gateway_interest`. As with leaf nodes, the first shard has all of them, and the
//! routes, too.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ring::{OwnedSocket, Token};

use crate::auth::Identity;
use crate::base::close::{CloseReason, ErrorText};
use crate::base::ids::{AccountId, ConnSlot};
use crate::base::subject::{self, Subject, WAY_HASH_LEN};
use crate::base::work;
use crate::conn::gateway::Gateway;
use crate::conn::{
    Client, ConnectionKind, Disconnect, Introduction, Phase, Policy, ProtocolState, Timer,
};
use crate::proto::client::ParseError;
use crate::proto::connect::Connect;
use crate::proto::encode::{self, CRLF};
use crate::proto::gateway_handshake::{GOSSIP, GatewayInfo};
use crate::proto::route::{self, RouteOp, Routed, Step, node_hash};
use crate::proto::route_info::{MESSAGE_TRACES, RouteConnect};
use crate::routing::mailbox::{Inbound, ListenerKind};
use crate::routing::outbound::Link;
use crate::routing::router::{Message, Origin, stays_in_cluster};

use super::{Engine, HubTls, ShardEvent};

/// Another cluster that this server dials, and what it says there.
pub struct OtherCluster {
    /// Its name.
    pub name: String,
    /// The configuration names it.
    pub is_configured: bool,
    /// The introduction of this server, with the credentials.
    pub connect: RouteConnect,
    /// TLS, where it is used.
    pub tls: Option<HubTls>,
}

/// An event in the life of a gateway.
#[derive(Debug)]
pub enum GatewayEvent {
    /// The dial to a cluster has failed.
    Failed {
        /// The cluster.
        name: String,
        /// Why.
        error: String,
    },
    /// The connection that was dialled has ended.
    Ended {
        /// The cluster.
        name: String,
    },
    /// A server of another cluster has connected.
    Came {
        /// The cluster.
        name: String,
        /// The connection.
        conn: Token,
    },
    /// Its connection has ended.
    Left {
        /// The cluster.
        name: String,
    },
    /// Another server has told where clusters listen.
    Heard(Inbound<Heard>),
}

/// The place of another cluster, as a server told it.
#[derive(Debug)]
pub struct Heard {
    /// The cluster.
    pub name: String,
    /// Where its servers listen for gateways.
    pub urls: Vec<String>,
    /// One of them has told it: these are all.
    pub is_whole: bool,
}

/// URLs that are taken of an INFO.
const URLS_MAX: usize = 64;
/// The longest name or URL that is taken.
const TEXT_MAX: usize = 300;
/// A server that was dialled must speak within this time.
const FIRST_INFO_WITHIN: Duration = Duration::from_secs(2);

/// A name or a URL that may be told on.
fn is_usable(text: &str) -> bool {
    !text.is_empty() && text.len() <= TEXT_MAX && !text.contains([' ', '\t', '\r', '\n', '\0'])
}

impl Engine {
    /// Whether a server of another cluster is connected in a slot.
    pub(super) fn is_gateway(&self, slot: ConnSlot) -> bool {
        self.sessions.client(slot).is_some_and(|client| client.kind.is_gateway())
    }

    /// Sends this server's INFO to one of another cluster.
    pub(super) fn greet_gateway(&mut self, slot: ConnSlot) {
        if let Some(rules) = self.options.gateways.clone() {
            self.write(slot, |out| rules.info.encode(out));
        }
    }

    /// Sends INFO once more to the servers that have dialled: other members of this cluster may listen now.
    pub(super) fn remind_gateways(&mut self) {
        for slot in self.gateways.told().to_vec() {
            self.greet_gateway(slot);
        }
    }

    /// A server of another cluster was dialled, and speaks first.
    pub(super) fn adopt_cluster(
        &mut self,
        socket: OwnedSocket,
        peer: SocketAddr,
        cluster: Arc<OtherCluster>,
    ) {
        if self.accepting.has_stopped(ListenerKind::Gateways) {
            return self.close_socket(socket);
        }
        let token = self.links.insert(Link::new(socket, self.now, !peer.ip().is_loopback()));
        let slot = ConnSlot::of(token);
        // Relaxed: numbers need only be distinct.
        let cid = self.shared.next_cid.fetch_add(1, Ordering::Relaxed);
        let mut client = Client::new(cid, peer, self.now);
        client.kind = ConnectionKind::OutboundGateway;
        client.state = ProtocolState::Gateway(Box::new(Gateway {
            name: cluster.name.as_str().into(),
            hash: short_name(&cluster.name).into(),
            is_configured: cluster.is_configured,
            ..Gateway::default()
        }));
        self.sessions.insert_client(slot, client);
        let name = &cluster.name;
        tracing::info!("{peer} - gid:{cid} - Creating outbound gateway connection to {name:?}");
        let patience = cluster.tls.as_ref().map_or(Duration::ZERO, |tls| tls.timeout);
        self.timers.schedule(self.now + FIRST_INFO_WITHIN + patience, token, Timer::Login);
        self.arm(slot);
        let tls = cluster.tls.as_ref().map(|tls| self.speak_tls(slot, tls));
        self.gateways.greeted.push((slot, cluster));
        if let Some(Err(end)) = tls {
            self.close(slot, end);
        }
    }

    /// Carries out one operation of a server of another cluster. Returns how many bytes it had; 0 when it is not whole.
    pub(super) fn read_gateway_op(
        &mut self,
        slot: ConnSlot,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        let Some(client) = self.sessions.client(slot) else { return Ok(0) };
        let has_dialled = client.kind == ConnectionKind::InboundGateway;
        let is_greeted = has_dialled && client.phase == Phase::Greeted;
        let has_joined = client.has_joined_gateway();
        match route::next(bytes, true) {
            Step::Incomplete => Ok(0),
            Step::Op { op: RouteOp::Connect(json), line_len } if is_greeted => {
                self.on_gateway_connect(slot, json)?;
                Ok(line_len)
            }
            Step::Op { .. } | Step::Failed(_) if is_greeted => {
                Err(CloseReason::AuthenticationFailure.into())
            }
            Step::Failed(error) => {
                self.log_error(slot, error);
                Err(error.into())
            }
            Step::Op { op: RouteOp::Message(message), line_len } if has_dialled && has_joined => {
                self.publish_of_gateway(slot, &message, line_len, bytes)
            }
            Step::Op { op, line_len } => {
                self.trace_line(slot, &bytes[..line_len]);
                self.on_gateway_op(slot, &op)?;
                Ok(line_len)
            }
        }
    }

    fn on_gateway_op(&mut self, slot: ConnSlot, op: &RouteOp<'_>) -> Result<(), Disconnect> {
        self.budget.spend(work::OPERATION);
        match *op {
            RouteOp::Interest(interest) => {
                self.budget.spend_change();
                return self.on_gateway_interest(slot, &interest);
            }
            RouteOp::Info(json) => return self.on_gateway_info(slot, json),
            RouteOp::Ping => return self.on_gateway_ping(slot),
            RouteOp::Pong => {
                self.on_pong(slot);
                self.sort_gateways();
            }
            RouteOp::Err(text) => {
                let text = String::from_utf8_lossy(text);
                self.log_error(slot, format_args!("Gateway Error {text}"));
            }
            RouteOp::Connect(_) | RouteOp::Message(_) => {
                return Err(CloseReason::ProtocolViolation.into());
            }
            RouteOp::Ok | RouteOp::Ignored | RouteOp::Same { .. } | RouteOp::Differs { .. } => {}
        }
        Ok(())
    }

    /// A server of another cluster that has dialled introduces itself.
    fn on_gateway_connect(&mut self, slot: ConnSlot, json: &[u8]) -> Result<(), Disconnect> {
        let read = (RouteConnect::parse(json), Connect::parse(json));
        let (Ok(introduction), Ok(mut connect)) = read else {
            self.log_error(slot, "CONNECT cannot be read");
            return Err(ParseError::BadArguments.into());
        };
        (connect.verbose, connect.pedantic, connect.protocol) = (false, false, 0);
        let Some(client) = self.sessions.client_mut(slot) else { return Ok(()) };
        let name = introduction.gateway.as_str().into();
        client.state = ProtocolState::Gateway(Box::new(Gateway { name, ..Gateway::default() }));
        client.connect(&connect, self.options.headers, self.now);
        self.check_login(slot, connect)
    }

    /// A server of another cluster has logged in: it may stay if it is one.
    pub(super) fn admit_gateway(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        let Some(rules) = self.options.gateways.clone() else { return Ok(()) };
        let client = self.sessions.client(slot);
        let Some(gateway) = client.and_then(|it| it.state.gateway()) else { return Ok(()) };
        let name = gateway.name.to_string();
        if name.is_empty() {
            let error = ErrorText::GatewayPort;
            self.log_error(slot, error);
            return Err(Disconnect { reason: CloseReason::IncorrectPort, error: Some(error) });
        }
        if rules.known.as_ref().is_some_and(|known| !known.contains(&name)) {
            self.log_error(slot, format_args!("Rejecting connection from gateway {name:?}"));
            let own = &rules.info.gateway;
            return Err(self.refuse_gateway(
                slot,
                CloseReason::WrongGateway,
                &format!("Connection to gateway {own:?} rejected"),
            ));
        }
        Ok(())
    }

    /// Tells a server of another cluster why its connection ends.
    fn refuse_gateway(&mut self, slot: ConnSlot, reason: CloseReason, text: &str) -> Disconnect {
        self.write(slot, |out| encode::error_text(out, text));
        Disconnect { reason, error: None }
    }

    fn on_gateway_info(&mut self, slot: ConnSlot, json: &[u8]) -> Result<(), Disconnect> {
        let Ok(info) = GatewayInfo::parse(json) else {
            self.log_error(slot, "INFO cannot be read");
            return Err(Disconnect { reason: CloseReason::ParseError, error: None });
        };
        let Some(client) = self.sessions.client(slot) else { return Ok(()) };
        let has_joined = client.has_joined_gateway();
        match client.kind {
            ConnectionKind::OutboundGateway if !has_joined => self.join_cluster(slot, info),
            _ if !has_joined => self.join_gateway(slot, info),
            _ if info.is_about_interest() => Ok(()),
            _ => {
                self.pass_on_place(info);
                Ok(())
            }
        }
    }

    /// Tells the control plane where another cluster listens.
    fn pass_on_place(&mut self, info: GatewayInfo) {
        let GatewayInfo { gateway: name, gateway_urls: mut urls, gateway_cmd, .. } = info;
        let is_whole = gateway_cmd != GOSSIP;
        urls.retain(|url| is_usable(url));
        urls.truncate(URLS_MAX);
        if is_usable(&name) && !urls.is_empty() {
            let size = |heard: &Heard| heard.urls.iter().map(String::len).sum::<usize>() + TEXT_MAX;
            self.emit_inbound(
                AccountId::SYSTEM,
                vec![Heard { name, urls, is_whole }],
                size,
                |engine, list| {
                    engine.emit(ShardEvent::Gateway(GatewayEvent::Heard(list)));
                },
            );
        }
    }

    /// No two servers that can reach each other may have the same name.
    fn check_name(&self, slot: ConnSlot, name: &str) -> Result<(), Disconnect> {
        let routes = self.routes.registered().iter().filter_map(|slot| self.sessions.route(*slot));
        let mut names = routes.filter_map(|route| Some(&*route.registration.as_ref()?.remote_name));
        if *self.options.server_name != *name && names.all(|other| other != name) {
            return Ok(());
        }
        self.log_error(slot, format_args!("Remote server has a duplicate name: {name:?}"));
        Err(CloseReason::DuplicateServerName.into())
    }

    /// A server of another cluster that has dialled is known now: it is told what is wanted here.
    fn join_gateway(&mut self, slot: ConnSlot, info: GatewayInfo) -> Result<(), Disconnect> {
        self.check_name(slot, &info.server_name)?;
        let Some(client) = self.sessions.client_mut(slot) else { return Ok(()) };
        let name = client.join_gateway(&info.server_id, &info.server_name);
        let id = &info.server_id;
        let text = format!("Inbound gateway connection from {name:?} ({id}) registered");
        self.log_notice(slot, &text);
        let conn = self.links.token(slot);
        self.emit(ShardEvent::Gateway(GatewayEvent::Came { name, conn }));
        self.pass_on_place(info);
        self.announce_to_gateway(slot);
        Ok(())
    }

    /// A server that was dialled is the right one: it gets messages from now on, for the interest that it tells.
    fn join_cluster(&mut self, slot: ConnSlot, info: GatewayInfo) -> Result<(), Disconnect> {
        let Some(cluster) = self.gateways.take_greeted(slot) else { return Ok(()) };
        self.check_cluster(slot, &cluster.name, &info)?;
        self.introduce_to_cluster(slot, &cluster.connect);
        self.open_cluster(slot, &info);
        let (name, id) = (&cluster.name, &info.server_id);
        self.log_notice(
            slot,
            &format!("Outbound gateway connection to {name:?} ({id}) registered"),
        );
        self.pass_on_place(info);
        Ok(())
    }

    /// Whether a server is of the cluster that was dialled, and can be spoken with.
    fn check_cluster(
        &mut self,
        slot: ConnSlot,
        wanted: &str,
        info: &GatewayInfo,
    ) -> Result<(), Disconnect> {
        let found = &info.gateway;
        if found.is_empty() {
            let text = format!("Attempt to connect to gateway {wanted:?} using wrong port");
            self.log_error(slot, &text);
            return Err(self.refuse_gateway(slot, CloseReason::IncorrectPort, &text));
        }
        if found != wanted {
            self.log_error(
                slot,
                format_args!(
                    "Failing connection to gateway {wanted:?}, remote gateway name is {found:?}"
                ),
            );
            let own = self.options.gateways.as_ref().map_or("", |rules| &rules.info.gateway);
            let text = format!(
                "Connection from {own:?} rejected, wanted to connect to {wanted:?}, this is {found:?}"
            );
            return Err(self.refuse_gateway(slot, CloseReason::WrongGateway, &text));
        }
        if !info.gateway_iom {
            let text =
                "The other server does not tell all of its interest: it needs version 2.9 or later";
            self.log_error(slot, text);
            return Err(CloseReason::ProtocolViolation.into());
        }
        self.check_name(slot, &info.server_name)
    }

    fn introduce_to_cluster(&mut self, slot: ConnSlot, connect: &RouteConnect) {
        self.write(slot, |out| connect.encode_line(out));
        self.greet_gateway(slot);
        self.reply(slot, encode::PING);
    }

    /// Messages may go to a server of another cluster from now on.
    fn open_cluster(&mut self, slot: ConnSlot, info: &GatewayInfo) {
        let (now, headers) = (self.now, info.headers && self.options.headers);
        if let Some(link) = self.links.at_mut(slot) {
            (link.is_gateway, link.names_accounts, link.headers) = (true, true, headers);
            link.supports_trace_only = info.proto >= MESSAGE_TRACES;
        }
        let Some(client) = self.sessions.client_mut(slot) else { return };
        // A dialled server is identified by its address and certificate, and is not a user.
        client.open(Identity::default());
        client.introduction = Introduction::Connected;
        (client.pings.sent_at, client.pings.outstanding) = (now, 1);
        client.join_gateway(&info.server_id, &info.server_name);
        let interval = self.options.ping_interval_of(client);
        self.schedule_ping(self.links.token(slot), interval);
        self.router.gateways.push(slot);
    }

    /// The nearest cluster stands first: it gets the messages of queue groups that have no member here.
    fn sort_gateways(&mut self) {
        let Self { router, sessions, .. } = self;
        let rtt = |slot: &ConnSlot| sessions.client(*slot).map(|client| client.pings.rtt);
        router.gateways.sort_by_key(rtt);
    }

    /// Tells the control plane that a gateway ends, and forgets it.
    pub(super) fn report_closed_gateway(&mut self, slot: ConnSlot) {
        let Some(client) = self.sessions.client(slot) else { return };
        let (Some(gateway), kind) = (client.state.gateway(), client.kind) else { return };
        let (name, has_joined) = (gateway.name.to_string(), gateway.has_joined);
        self.gateways.greeted.retain(|(greeted, _)| *greeted != slot);
        self.router.gateways.retain(|other| *other != slot);
        if kind == ConnectionKind::OutboundGateway {
            self.emit(ShardEvent::Gateway(GatewayEvent::Ended { name }));
        } else if has_joined {
            self.emit(ShardEvent::Gateway(GatewayEvent::Left { name }));
        }
    }

    /// Publishes the message of another cluster that `bytes` begin with, whose control line is `line_len` long.
    /// Returns how many bytes it had; 0 when its payload is not whole.
    fn publish_of_gateway(
        &mut self,
        slot: ConnSlot,
        message: &Routed<'_>,
        line_len: usize,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        let (line, rest) = bytes.split_at(line_len);
        let len = message.size as usize + CRLF.len();
        let Some(body) = rest.get(..len) else {
            return self.await_payload(slot, line, rest, len);
        };
        self.trace_line(slot, line);
        self.check_end(slot, line_len + len - CRLF.len(), &rest[len - CRLF.len()..])?;
        self.deliver_of_gateway(slot, message, body, None);
        Ok(line_len + len)
    }

    /// Counts a message of another cluster, which is that of no client here.
    fn count_in_gateway(&mut self, slot: ConnSlot, bytes: u64) {
        self.counters.in_msgs += 1;
        self.counters.in_bytes += bytes;
        if let Some(publisher) = self.sessions.publisher_mut(slot) {
            publisher.count_in(1, bytes);
            publisher.active_at = self.now;
        }
    }

    /// Delivers another cluster's message that is all there; `body` holds its headers, payload and line end.
    pub(super) fn deliver_of_gateway(
        &mut self,
        slot: ConnSlot,
        routed: &Routed<'_>,
        body: &[u8],
        block: Option<&Arc<Vec<u8>>>,
    ) {
        self.count_in_gateway(slot, routed.size.into());
        // An account that is not known here has no clients here either.
        let account = routed.account.and_then(|name| self.options.accounts.find(name));
        let Some(account) = account else { return };
        let Some((subject, reply)) = routed.subjects() else { return };
        if !subject.is_literal() || stays_in_cluster(account, subject) {
            return;
        }
        let message = Message {
            account,
            subject,
            reply,
            header_len: routed.header_len.filter(|len| *len > 0),
            body,
            block,
            origin: Origin::Gateway { groups: routed.queues.raw() },
            principal: Policy::GATEWAY.principal,
            traced: None,
        };
        self.ingest(slot, Policy::GATEWAY, &message);
    }

    /// Handles a message that crosses gateways as the answer to a request: it must go to the server that asked, and is
    /// published there under its plain subject. Says whether the message is one. Otherwise it may be a request, to which
    /// the way back is opened.
    pub(super) fn take_answer(&mut self, slot: ConnSlot, message: &Message<'_>) -> bool {
        if let Some(reply) = message.reply {
            self.open_way(message.account, reply);
        }
        let way = subject::way(message.subject).zip(subject::without_way(message.subject));
        let Some(((cluster, server), subject)) = way else { return false };
        let Ok(subject) = Subject::new(subject) else { return false };
        let Some(rules) = &self.options.gateways else { return false };
        if short_name(&rules.info.gateway).as_bytes() != cluster {
            // A leaf node or a client of this cluster answers another one.
            return matches!(message.origin, Origin::Gateway { .. } | Origin::Route { .. });
        }
        let from_gateway = matches!(message.origin, Origin::Gateway { .. });
        if from_gateway && let Some(route) = self.route_to(server, message) {
            self.router.hand_on(&mut self.links, route, message);
            return true;
        }
        // Interest in the answer counts everywhere, also in the cluster that it came from.
        let answer = Message { subject, origin: Origin::Internal, ..*message };
        let delivery = self.deliver(self.links.token(slot), false, &answer);
        self.counters.routed_msgs += 1;
        self.backpressure.note_shards(delivery.shards);
        self.touch_shards(slot, delivery.shards);
        true
    }

    /// The route that leads to the server with this short name, if it is another one.
    fn route_to(&self, server: &[u8], message: &Message<'_>) -> Option<ConnSlot> {
        let is_it = |id: &str| short_name(id).as_bytes() == server;
        if is_it(&self.options.server_id) {
            return None;
        }
        self.routes.registered().iter().copied().find(|slot| {
            self.sessions.route(*slot).is_some_and(|route| {
                let registration = route.registration.as_ref();
                route.carries(message.account)
                    && registration.is_some_and(|it| is_it(&it.remote_id))
            })
        })
    }

    /// Another server's time to introduce itself is over.
    pub(super) fn gateway_due(&mut self, slot: ConnSlot) {
        let client = self.sessions.client(slot).filter(|client| !client.has_joined_gateway());
        match client.map(|client| client.kind) {
            Some(ConnectionKind::OutboundGateway) => {
                self.close(slot, CloseReason::StaleConnection.into())
            }
            Some(_) => self.close(slot, CloseReason::AuthenticationTimeout.into()),
            None => {}
        }
    }
}

/// The name of a cluster or the id of a server, as subjects of answers have it.
pub(super) fn short_name(name: &str) -> String {
    node_hash(name)[..WAY_HASH_LEN].to_owned()
}

/// Servers that were dialled and have not spoken.
pub(super) type Greeted = Vec<(ConnSlot, Arc<OtherCluster>)>;
