//! Connections to other servers: how they begin, what the control plane makes of them, how they end.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ring::{Op, OwnedSocket, Token};

use crate::base::close::CloseReason;
use crate::base::ids::{AccountId, ConnId, ConnSlot};
use crate::base::subject::{FilterBuf, NameBuf};
use crate::conn::route::{Registration, Route, RouteOptions, RoutePhase, SubjectRule};
use crate::conn::{Disconnect, ReadState, Timer};
use crate::proto::encode;
use crate::routing::mailbox::ListenerKind;
use crate::routing::outbound::{AccountQueues, Link, Wire};
use crate::routing::router::InterestKey;
use crate::routing::sublist::Owner;
use crate::transport::tls::{Tls, TlsError};
use crate::transport::{Compression, Progress, Transport};

use super::dials::Dial;
use super::interest::write_interest;
use super::route_commands::{RouteCommand, RouteEvent};
use super::teardown::EndedSession;
use super::{Engine, ShardEvent};

/// The routes of a shard, beside their sessions.
#[derive(Default)]
pub(super) struct Routes {
    /// Those that are registered: interest and messages flow.
    registered: Vec<ConnSlot>,
    /// Those that have brought more than a turn may open.
    unopened: VecDeque<Token>,
}

impl Routes {
    /// The slots of the routes that are registered.
    pub(super) fn registered(&self) -> &[ConnSlot] {
        &self.registered
    }

    /// Whether all bytes that came in have been opened.
    pub(super) fn is_at_rest(&self) -> bool {
        self.unopened.is_empty()
    }

    /// A route has brought more than this turn may open.
    pub(super) fn open_later(&mut self, route: Token) {
        self.unopened.push_back(route);
    }

    /// How many routes have brought more than a turn may open.
    pub(super) fn unopened(&self) -> usize {
        self.unopened.len()
    }

    /// The one of them that has waited longest.
    pub(super) fn next_unopened(&mut self) -> Option<Token> {
        self.unopened.pop_front()
    }
}

/// An account, a subject and a queue group.
type OwnedKey = (AccountId, FilterBuf, Option<NameBuf>);

/// Plain bytes that a compressed stream may bring before its server is known.
const UNTRUSTED_BYTES_MAX: usize = 1 << 20;

impl Engine {
    pub(super) fn conn(&self, slot: ConnSlot) -> ConnId {
        ConnId { shard: self.mail.shard, token: self.links.token(slot) }
    }

    /// Serves a connection to another server from now on.
    pub(super) fn adopt_route(
        &mut self,
        socket: OwnedSocket,
        peer: SocketAddr,
        dial: Option<Dial>,
    ) {
        if self.accepting.has_stopped(ListenerKind::Routes) {
            return self.close_socket(socket);
        }
        let tls = match self.route_tls(peer, dial.as_ref()) {
            Ok(tls) => tls,
            Err(error) => {
                tracing::error!("{peer} - TLS route handshake error: {error}");
                return self.close_socket(socket);
            }
        };
        let mut link = Link::new(socket, self.now, !peer.ip().is_loopback());
        link.account_queues = Some(Box::new(AccountQueues::default()));
        link.estimator = (!peer.ip().is_loopback()).then(Box::default);
        link.names_accounts = true;
        if let Some(tls) = tls {
            link.wire = Wire::Sealed(Box::new(Transport::tls(tls)));
        }
        let token = self.links.insert(link);
        let slot = ConnSlot::of(token);
        // Relaxed: numbers need only be distinct.
        let rid = self.shared.next_cid.fetch_add(1, Ordering::Relaxed);
        let phase = if dial.is_some() { RoutePhase::Introduced } else { RoutePhase::Greeted };
        self.sessions.insert_route(slot, Route::new(rid, peer, self.now, phase));
        self.counters.total_routes += 1;
        self.arm(slot);
        if let Some(tls) = &self.options.routes.tls {
            self.timers.schedule(self.now + tls.timeout, token, Timer::Handshake);
        }
        if let Some((link, pool)) = self.links.with_pool(slot) {
            link.queue_transport_output(pool);
        }
        self.links.touch(slot);
        if dial.is_none()
            && let Some(timeout) = self.options.routes.auth_timeout
        {
            self.timers.schedule(self.now + timeout, token, Timer::Login);
        }
        self.schedule_first_route_ping(token);
        let conn = self.conn(slot);
        self.emit(ShardEvent::Route(match dial {
            Some(dial) => RouteEvent::Dialed { dial: dial.id, conn, rid, peer },
            None => RouteEvent::Accepted { conn, rid, peer },
        }));
    }

    /// The TLS of a new route, where that is configured.
    fn route_tls(&self, peer: SocketAddr, dial: Option<&Dial>) -> Result<Option<Tls>, TlsError> {
        let Some(tls) = &self.options.routes.tls else { return Ok(None) };
        let tls = match dial.map(|dial| dial.tls_name.as_deref()) {
            Some(Some(name)) => Tls::connect(&tls.connector, name),
            Some(None) => Tls::connect(&tls.connector, &peer.ip().to_string()),
            None => Tls::accept(&tls.acceptor),
        };
        tls.map(Some)
    }

    /// Closes a socket that is not served.
    pub(super) fn close_socket(&mut self, socket: OwnedSocket) {
        self.ops.push((Token::new(u32::MAX, 1), Op::Close { socket }));
    }

    pub(super) fn on_route_command(&mut self, command: RouteCommand) {
        match command {
            RouteCommand::Dial { dial, address, tls_name } => self.dial(dial, address, tls_name),
            RouteCommand::Send { token, bytes } => {
                if self.links.is_live(token) {
                    self.write(ConnSlot::of(token), |out| out.extend_from_slice(&bytes));
                }
            }
            RouteCommand::Compress { token, mode, thresholds } => {
                self.compress_route(token, Compression { mode, thresholds });
            }
            RouteCommand::Register { token, registration } => self.register(token, *registration),
            RouteCommand::Continue { token } => {
                if self.links.is_live(token) {
                    self.continue_route(ConnSlot::of(token));
                }
            }
            RouteCommand::Ping { token } => {
                if self.links.is_live(token) {
                    self.ping_route(ConnSlot::of(token), None);
                }
            }
            RouteCommand::Forget { token, account } => self.forget_account(token, &account),
            RouteCommand::Announce { token } => {
                if self.is_live_route(token) {
                    self.announce_all(ConnSlot::of(token), None);
                }
            }
            RouteCommand::SetPinnedAccounts { token, accounts } => {
                self.set_pinned_accounts(token, accounts)
            }
            RouteCommand::SetSolicited { token, solicited, configured } => {
                if self.links.is_live(token)
                    && let Some(route) = self.sessions.route_mut(ConnSlot::of(token))
                    && let Some(registration) = &mut route.registration
                {
                    (registration.solicited, registration.configured) = (solicited, configured);
                }
            }
            RouteCommand::Close { token, reason, error } => {
                if self.is_live_route(token) {
                    if let Some(text) = error {
                        self.write(ConnSlot::of(token), |out| encode::error_text(out, &text));
                    }
                    self.close(ConnSlot::of(token), Disconnect { reason, error: None });
                }
            }
        }
    }

    fn is_live_route(&self, token: Token) -> bool {
        self.links.is_live(token) && self.sessions.is_route(ConnSlot::of(token))
    }

    /// The control plane has judged what a connection said last.
    fn continue_route(&mut self, slot: ConnSlot) {
        let Some(publisher) = self.sessions.publisher(slot) else { return };
        // One that only awaits its turn goes on when that comes.
        if !matches!(publisher.state, ReadState::AwaitsTurn) {
            self.resume(slot);
        }
    }

    fn compress_route(&mut self, token: Token, compression: Compression) {
        let slot = ConnSlot::of(token);
        if !self.links.is_live(token) {
            return;
        }
        let Some(route) = self.sessions.route_mut(slot) else { return };
        route.compression = compression.clone();
        let rtt = self.now - route.start;
        if let Some((link, pool)) = self.links.with_pool(slot) {
            link.release_control(pool);
        }
        self.compress(slot, &compression, rtt);
    }

    /// Both directions of a connection are compressed from here on, also what waits to be parsed.
    pub(super) fn compress(&mut self, slot: ConnSlot, how: &Compression, rtt: Duration) {
        let Some(publisher) = self.sessions.publisher_mut(slot) else { return };
        let Some(link) = self.links.at_mut(slot) else { return };
        let waiting = publisher.input.take();
        link.wire.add_layers();
        let Some(transport) = link.wire.transport_mut() else { return };
        let (level, mut plain) = (how.level(rtt), Vec::new());
        let opened = transport.compress(level, UNTRUSTED_BYTES_MAX, waiting.as_slice(), &mut plain);
        transport.choose_level(how, rtt);
        publisher.input.keep(&plain);
        self.links.touch(slot);
        // Bytes that stood behind one line of a read never make a decoder pause.
        if !matches!(opened, Ok(Progress::Done)) {
            self.close(slot, CloseReason::ReadError.into());
        }
    }

    fn register(&mut self, token: Token, registration: Registration) {
        if !self.links.is_live(token) {
            return;
        }
        let slot = ConnSlot::of(token);
        let Some(route) = self.sessions.route_mut(slot) else { return };
        route.phase = RoutePhase::Registered;
        let (headers, supports_queues_only) =
            (registration.headers, registration.supports_queues_only);
        let supports_trace_only = registration.supports_trace_only;
        route.registration = Some(Box::new(registration));
        route.assign_accounts(&self.options.accounts, self.options.routes.pool_size);
        if let Some(link) = self.links.at_mut(slot) {
            link.names_accounts = route.names_accounts();
            link.headers = headers;
            link.supports_queues_only = supports_queues_only;
            link.supports_trace_only = supports_trace_only;
            if let Some(transport) = link.wire.transport_mut() {
                transport.set_budget(usize::MAX);
            }
        }
        if self.may_be_retained(slot) {
            self.send_digests(slot);
            self.announce_leafs_by_route(slot, None);
        } else {
            self.announce_all(slot, None);
        }
        self.routes.registered.push(slot);
        self.continue_announcements();
        self.continue_route(slot);
    }

    /// The options have changed: accounts may have been added or have connections of their own now,
    /// other subjects may cross, and levels of compression are other ones.
    pub(super) fn apply_to_routes(&mut self, before: &RouteOptions) {
        let options = Arc::clone(&self.options);
        let now = &options.routes;
        if !now.carries_alike(before) {
            self.retained.clear();
        }
        for slot in self.routes.registered.clone() {
            self.reassign(slot, &before.import);
            if before.export != now.export {
                self.forget_forbidden(slot);
            }
            if now.compression.compresses()
                && let Some(route) = self.sessions.route_mut(slot)
            {
                let (mode, thresholds) = (now.compression, now.thresholds.clone());
                route.compression = Compression { mode, thresholds };
                if let Some(link) = self.links.at_mut(slot)
                    && let Some(transport) = link.wire.transport_mut()
                {
                    route.choose_level(transport);
                }
            }
        }
    }

    /// Other accounts go with the pool to a server now.
    fn set_pinned_accounts(&mut self, token: Token, accounts: Vec<String>) {
        let slot = ConnSlot::of(token);
        if !self.links.is_live(token) || !self.routes.registered.contains(&slot) {
            return;
        }
        let Some(route) = self.sessions.route_mut(slot) else { return };
        if let Some(registration) = &mut route.registration {
            registration.pinned_accounts = accounts;
        }
        let options = Arc::clone(&self.options);
        self.reassign(slot, &options.routes.import);
    }

    /// Works out again which accounts a registered connection carries, by the rule that held so far, and
    /// tells its server the interest that belongs on the connection from now on, and takes back the rest.
    fn reassign(&mut self, slot: ConnSlot, rule: &SubjectRule) {
        let Some(route) = self.sessions.route_mut(slot) else { return };
        let carried = Arc::clone(&route.carried);
        route.assign_accounts(&self.options.accounts, self.options.routes.pool_size);
        let Some((link, pool)) = self.links.writer(slot) else { return };
        let rule_now = &self.options.routes.import;
        let clients = self.interest.local().iter().map(|(key, sum)| (None, key, sum.all()));
        let leafs = self.leafs.clusters().filter_map(|cluster| self.leafs.wanted_by(cluster));
        let leafs = leafs.flat_map(|(name, wanted)| {
            wanted.iter().map(move |(key, sum)| (Some(name), key, sum.own))
        });
        for (leafs, key, weight) in clients.chain(leafs).filter(|(.., weight)| *weight > 0) {
            let carried = carried.get(key.account.index()).copied().unwrap_or(false);
            let was = carried && rule.permits(key.subject);
            let is = route.carries(key.account) && rule_now.permits(key.subject);
            if was != is {
                let weight = if is { weight } else { 0 };
                write_interest(link, pool, &self.options.accounts, leafs, &key, weight);
            }
        }
    }

    /// Forgets what a server wants of subjects that may not cross any more.
    fn forget_forbidden(&mut self, slot: ConnSlot) {
        let options = Arc::clone(&self.options);
        let rule = &options.routes.export;
        self.forget_interest(slot, |key| !rule.permits(key.subject));
    }

    /// An account gets a connection of its own: what was learned of it on this one is forgotten.
    fn forget_account(&mut self, token: Token, account: &str) {
        let Some(account) = self.options.accounts.find(account.as_bytes()) else { return };
        if self.is_live_route(token) {
            self.forget_interest(ConnSlot::of(token), |key| key.account == account);
        }
    }

    /// Forgets a part of what a server wants.
    fn forget_interest(&mut self, slot: ConnSlot, is_over: impl Fn(&InterestKey<'_>) -> bool) {
        let theirs = self.router.interest_of(|owner| owner.is_behind(slot));
        let keys: Vec<(Owner, OwnedKey)> = theirs
            .filter(|subscription| is_over(&subscription.key()))
            .map(|sub| (sub.owner, (sub.account, sub.subject.clone(), sub.queue.clone())))
            .collect();
        for (owner, (account, subject, queue)) in &keys {
            let key = InterestKey { account: *account, subject, queue: queue.as_deref() };
            let before = self.router.set_interest(*owner, key, 0);
            self.note_route_interest(slot, before, 0);
            self.end_route_interest(*owner, key, before);
        }
    }

    /// Takes a route's session and what its server wants out.
    pub(super) fn withdraw_route(&mut self, slot: ConnSlot) {
        let Some(mut route) = self.sessions.remove_route(slot) else { return };
        self.drop_input(&mut route.publisher.input);
        self.routes.registered.retain(|other| *other != slot);
        let ids = self.router.disown(|owner| owner.is_behind(slot));
        let rounds = route.pings.iter().filter(|ping| !ping.is_void).filter_map(|ping| ping.round);
        for round in rounds.chain(route.rounds_again.iter().copied()) {
            self.leave_round(round);
        }
        self.tear_down(slot, ids, EndedSession::Route { route, forgotten: Vec::new() });
    }

    /// Tells the control plane that a route is ending.
    pub(super) fn report_closed_route(&self, slot: ConnSlot, reason: CloseReason) {
        if self.sessions.is_route(slot) {
            let event = RouteEvent::Closed { conn: self.conn(slot), reason };
            self.emit(ShardEvent::Route(event));
        }
    }

    /// Closes all routes of this shard.
    pub(super) fn close_routes(&mut self, reason: CloseReason) {
        for slot in self.sessions.route_slots() {
            self.close(slot, reason.into());
        }
    }

    /// The TLS handshake must be done.
    pub(super) fn handshake_due(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        let transport = self.links.get_mut(token).and_then(|link| link.wire.transport());
        if transport.is_some_and(Transport::is_handshaking) {
            if let Some(route) = self.sessions.route(slot) {
                let (peer, rid) = (route.peer, route.rid);
                let error = "tls: handshake timeout";
                tracing::error!("{peer} - rid:{rid} - TLS route handshake error: {error}");
            }
            self.close(slot, CloseReason::TlsHandshakeFailure.into());
        }
    }
}
