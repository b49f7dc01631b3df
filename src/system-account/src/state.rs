//! `Events`, the state machine behind the `$SYS` subjects, and the messages that it publishes
//! without being asked.
//!
//! - **Heartbeats** carry the server's statistics, and tell other servers that it is alive. The
//!   first comes after 250 ms, and the interval doubles up to 10 s. A new peer brings the next
//!   heartbeat forward.
//! - **Connection counts** let other servers enforce an account's connection limit. An account's
//!   count is published when it changes, at most every 250 ms, and all nonzero counts every 30 s.
//! - **Advisories** report connects, disconnects, failed logins and the server's shutdown.
//! - **Leaf node announcements** make every server of a supercluster load the leaf node's account,
//!   as in nats-server. A region with a cache resolver can then admit the account's first user
//!   while its gateway to the full resolvers is down.
//!
//! Heartbeats and counts need data from the shards. Their timers therefore only start a query, and
//! the message is published when the result arrives. Requests are handled in `requests`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use ringmesh_auth::account::Accounts;
use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::{AccountId, ConnId};
use ringmesh_base::memory::{Bound, ProcessMemory};
use ringmesh_base::report::{AccountReport, ConnectionKind};
use ringmesh_base::system::{
    ACCOUNT_AUTH_ERRORS, ClientChange, ClientEvent, OcspEvent, OcspFinding, PACK_QUEUE, Scope,
    leaf_connected_subject,
};
use ringmesh_monitor::{AccountStats, time};
use ringmesh_ring::{Clocks, Time};

use super::advisory::{Connected, Disconnected, LeafConnected, OcspFailure};
use super::connection_count::{CONNECTION_COUNT, ConnectionCount};
use super::event::{Action, Event, Query, ServerMetadata, Statistics};
use super::peers::Peers;
use super::pending::PendingRequests;
use super::queries::{Purpose, Queries, ReplyTo};
use super::remote_counts::RemoteCounts;
use super::request::{Content, Envelope, json};
use super::resolver_sync::{ResolverApi, ResolverSync};
use super::server_info::Stamper;
use super::statsz::Statsz;
use super::topic::{self, ClaimsTopic, SCOPE_OF_ACCOUNTS, Topic};

/// The initial heartbeat interval, which doubles after each heartbeat.
const HEARTBEAT_FIRST: Duration = Duration::from_millis(250);
/// The longest time between heartbeats.
const HEARTBEAT_MAX: Duration = Duration::from_secs(10);
/// The shortest time between two heartbeats when a new peer brings the next heartbeat forward.
const HEARTBEAT_MIN: Duration = Duration::from_secs(1);
/// Connection count changes are coalesced over this interval.
const COUNTS_DEBOUNCE: Duration = Duration::from_millis(250);
/// The interval at which nonzero counts are republished.
const COUNTS_REFRESH: Duration = Duration::from_secs(30);
/// Maximum accounts published per batch.
const COUNTS_BATCH_MAX: usize = 256;

/// The state machine behind the `$SYS` subjects.
#[derive(Debug)]
pub struct Events {
    pub(super) stamper: Stamper,
    pub(super) accounts: Arc<Accounts>,
    /// For each account id, whether we have subscribed in that account to the requests that tenants
    /// may send.
    subscribed: Vec<bool>,
    /// Topics by subscription id.
    pub(super) topics: Vec<Topic>,
    pub(super) random: Rng,
    pub(super) peers: Peers,
    pub(super) remote_counts: RemoteCounts,
    pub(super) queries: Queries,
    pub(super) pending: PendingRequests,
    /// The exchange of account JWTs with other servers; `None` unless the resolver has the type
    /// `full`.
    pub(super) resolver_sync: Option<ResolverSync>,
    /// The connections that lead to other full resolvers, with their numbers in `resolver_sync`.
    pub(super) resolver_links: BTreeMap<ConnId, u64>,
    /// The accounts whose leaf nodes this server has announced since its newest peer appeared.
    pub(super) announced_leafs: BTreeSet<AccountId>,
    heartbeat: Heartbeat,
    counts: Counts,
}

/// The STATSZ heartbeat schedule.
#[derive(Debug)]
struct Heartbeat {
    due: Time,
    interval: Duration,
    last: Time,
}

/// The schedule of connection count advisories.
#[derive(Debug)]
struct Counts {
    changed: BTreeSet<AccountId>,
    /// When to publish `changed`.
    due: Option<Time>,
    /// The last publication.
    last: Time,
    /// The next full refresh.
    refresh_at: Time,
}

impl Events {
    /// The events of a server that starts now.
    #[must_use]
    pub fn new(
        server: ServerMetadata,
        accounts: Arc<Accounts>,
        memory: ProcessMemory,
        seed: u64,
        clocks: Clocks,
    ) -> Self {
        let now = clocks.now;
        Self {
            stamper: Stamper::new(server, clocks),
            accounts,
            subscribed: Vec::new(),
            topics: Vec::new(),
            random: Rng::with_seed(seed),
            peers: Peers::default(),
            remote_counts: RemoteCounts::default(),
            queries: Queries::new(memory.limit(Bound::Queries)),
            pending: PendingRequests::new(memory.limit(Bound::Relays)),
            resolver_sync: None,
            resolver_links: BTreeMap::new(),
            announced_leafs: BTreeSet::new(),
            heartbeat: Heartbeat {
                due: now + HEARTBEAT_FIRST,
                interval: HEARTBEAT_FIRST,
                last: Time::ZERO,
            },
            counts: Counts {
                changed: BTreeSet::new(),
                due: None,
                last: Time::ZERO,
                refresh_at: now + COUNTS_REFRESH,
            },
        }
    }

    /// Subscribes to the system API, including the requests of a `resolver`.
    pub fn begin(&mut self, resolver: Option<ResolverApi>, out: &mut Vec<Action>) {
        let server = &self.stamper.server;
        let mut system = topic::of_the_system_account(&server.id, &server.name);
        if server.has_gateways && resolver.is_some() {
            system.push((Topic::PeerLeaf, leaf_connected_subject("*")));
        }
        if let Some(ResolverApi::Full(options)) = resolver {
            self.resolver_sync = Some(ResolverSync::new(options));
        }
        // Subscribe only to the requests about account JWTs (*claims*) that our resolver can
        // answer.
        let is_served = |topic: ClaimsTopic| resolver.is_some_and(|api| api.serves(topic));
        system.retain(|(topic, _)| !matches!(topic, Topic::Claims(claims) if !is_served(*claims)));
        // A subscription's id is its index in `topics`. The requests that any account may send come
        // first, so that `subscribe_accounts` can number them from 0 in every account.
        self.topics = topic::of_tenants().map(|(topic, _)| topic).collect();
        for (topic, subject) in system {
            let id = u32::try_from(self.topics.len()).unwrap_or(u32::MAX);
            self.topics.push(topic);
            let account = AccountId::SYSTEM;
            let scope = Scope::Cluster;
            // Requests for a pack of account JWTs go to a queue group, because one server's
            // response is sufficient.
            let queue = (topic == Topic::Claims(ClaimsTopic::Pack)).then_some(PACK_QUEUE);
            out.push(Action::Subscribe { id, account, subject, queue, scope });
        }
        self.subscribe_accounts(out);
    }

    /// Subscribes to the requests of tenants in the accounts that have become active, and
    /// unsubscribes in the accounts that no longer are.
    fn subscribe_accounts(&mut self, out: &mut Vec<Action>) {
        self.subscribed.resize(self.accounts.len(), false);
        for ((account, _), is_subscribed) in self.accounts.iter().zip(&mut self.subscribed) {
            let is_active = self.accounts.is_active(account);
            if std::mem::replace(is_subscribed, is_active) == is_active {
                continue;
            }
            if !is_active {
                out.push(Action::Unsubscribe(account));
                continue;
            }
            for (id, (_, endpoint)) in (0..).zip(topic::of_tenants()) {
                if !endpoint.scope.admits(account) {
                    continue;
                }
                let subject = endpoint.pattern.to_owned();
                let scope = SCOPE_OF_ACCOUNTS;
                out.push(Action::Subscribe { id, account, subject, queue: None, scope });
            }
        }
    }

    /// Handles an event.
    pub fn handle(&mut self, clocks: Clocks, event: Event, out: &mut Vec<Action>) {
        self.stamper.clocks = clocks;
        let now = clocks.now;
        match event {
            Event::Deliveries(deliveries) => {
                for delivered in &deliveries {
                    self.on_delivery(now, delivered, out);
                }
                self.merge_received(out);
            }
            Event::Accounts(accounts) => {
                self.accounts = accounts;
                self.subscribe_accounts(out);
            }
            Event::ServerMetadata(server) => self.stamper.server = *server,
            Event::Changed(accounts) => self.on_changed(now, accounts),
            Event::Clients(events) => {
                for event in &events {
                    self.publish_advisory(now, event, out);
                }
            }
            Event::Ocsp(event) => self.publish_ocsp_failure(now, &event, out),
            Event::Traces(traces) => {
                for trace in &traces {
                    self.publish_trace(now, trace, out);
                }
            }
            Event::Joined => self.advance_heartbeat(now + HEARTBEAT_FIRST),
            Event::Left { id } => self.remove_peer(&id),
            Event::ResolverLink(conn, change) => self.on_resolver_link(now, conn, change),
            Event::QueryResult { query_id, response } => {
                if let Some(purpose) = self.queries.complete(query_id, out) {
                    self.on_query_result(now, purpose, response, out);
                }
            }
            Event::LameDuck => self.publish_lifecycle_event(now, "LAMEDUCK", out),
            Event::Shutdown => self.publish_lifecycle_event(now, "SHUTDOWN", out),
        }
    }

    /// When to call [`expire`](Self::expire) next.
    #[must_use]
    pub fn deadline(&self) -> Time {
        let soonest = self.heartbeat.due.min(self.counts.refresh_at);
        let sync_due = self.resolver_sync.as_ref().and_then(ResolverSync::deadline);
        let soonest = sync_due.map_or(soonest, |due| due.min(soonest));
        let soonest = self.counts.due.map_or(soonest, |due| due.min(soonest));
        self.pending.deadline().map_or(soonest, |due| due.min(soonest))
    }

    /// Runs the timers that are due.
    pub fn expire(&mut self, clocks: Clocks, out: &mut Vec<Action>) {
        self.stamper.clocks = clocks;
        let now = clocks.now;
        for (reply, sum) in self.pending.take_due(now) {
            publish(&reply, sum.to_string().into_bytes(), out);
        }
        self.pending.expire_relays(now, out);
        if self.heartbeat.due <= now {
            self.beat(now, out);
        }
        self.sync_accounts(now, out);
        if self.counts.due.is_some_and(|due| due <= now) || self.counts.refresh_at <= now {
            self.count(now, out);
        }
    }

    fn beat(&mut self, now: Time, out: &mut Vec<Action>) {
        let heartbeat = &mut self.heartbeat;
        heartbeat.interval = (heartbeat.interval * 2).min(HEARTBEAT_MAX);
        heartbeat.due = now + heartbeat.interval;
        heartbeat.last = now;
        self.peers.expire(now);
        self.remote_counts.expire(&self.accounts, now);
        // If the shards have not yet answered the previous heartbeat's query, skip this heartbeat.
        if !self.queries.is_measuring() {
            self.queries.start(Query::Statistics, Purpose::Heartbeat, out);
        }
    }

    /// Forgets a server that has left, and its connections.
    pub(super) fn remove_peer(&mut self, id: &str) {
        self.peers.remove(id);
        self.remote_counts.remove(&self.accounts, id);
    }

    /// Publishes all connection counts soon, because a new server needs them for account limits.
    pub(super) fn advance_counts(&mut self, now: Time) {
        self.counts.refresh_at = self.counts.refresh_at.min(now + COUNTS_DEBOUNCE);
    }

    /// Brings the next heartbeat forward, to `at` at the earliest.
    pub(super) fn advance_heartbeat(&mut self, at: Time) {
        let soonest = at.max(self.heartbeat.last + HEARTBEAT_MIN);
        self.heartbeat.due = self.heartbeat.due.min(soonest);
    }

    /// Publishes STATSZ to `reply`, or as a heartbeat for `None`.
    pub(super) fn publish_statsz(
        &mut self,
        now: Time,
        statistics: Statistics,
        reply: Option<ReplyTo>,
        out: &mut Vec<Action>,
    ) {
        let statsz = Statsz::new(statistics, self.stamper.server.start, self.peers.len() + 1);
        let principal = if reply.is_some() { Principal::Response } else { Principal::Server };
        let subject = reply.unwrap_or_else(|| self.subject_of("STATSZ").into_bytes().into());
        let content = Content::Statistics { statsz: &statsz };
        let envelope = Envelope { server: self.stamper.stamp(now), content };
        publish_as(principal, &subject, json(&envelope), out);
    }

    /// The subject of a server event.
    fn subject_of(&self, what: &str) -> String {
        format!("$SYS.SERVER.{}.{what}", self.stamper.server.id)
    }

    fn publish_lifecycle_event(&mut self, now: Time, what: &str, out: &mut Vec<Action>) {
        let subject = self.subject_of(what);
        publish_as(Principal::Server, subject.as_bytes(), json(&self.stamper.stamp(now)), out);
    }

    fn on_changed(&mut self, now: Time, mut accounts: BTreeSet<AccountId>) {
        self.counts.changed.append(&mut accounts);
        let soonest = now.max(self.counts.last + COUNTS_DEBOUNCE);
        self.counts.due.get_or_insert(soonest);
    }

    /// Queries the connection counts of the changed accounts, or of all if a refresh is due.
    fn count(&mut self, now: Time, out: &mut Vec<Action>) {
        if self.queries.is_counting() {
            // Only one query counts at a time. The running query may have missed these changes, and
            // may cover only some accounts, so both the changes and a due refresh wait for it.
            let retry_at = now + COUNTS_DEBOUNCE;
            self.counts.due = Some(retry_at);
            self.counts.refresh_at = self.counts.refresh_at.max(retry_at);
            return;
        }
        let all = self.counts.refresh_at <= now;
        if all {
            self.counts.refresh_at = now + COUNTS_REFRESH;
        }
        self.counts.due = None;
        self.counts.last = now;
        let accounts = std::mem::take(&mut self.counts.changed);
        self.queries.start(Query::Accounts, Purpose::Counts { accounts, all }, out);
    }

    /// Publishes the connection counts of the accounts in `wanted` and, with `all`, of every
    /// account that has connections.
    ///
    /// The global account's count is never published. Accounts beyond `COUNTS_BATCH_MAX` are marked
    /// as changed again, and so are published with the next batch.
    pub(super) fn publish_counts(
        &mut self,
        now: Time,
        mut wanted: BTreeSet<AccountId>,
        all: bool,
        reports: &[AccountReport],
        out: &mut Vec<Action>,
    ) {
        if all {
            let used = reports.iter().filter(|report| report.clients + report.leafs > 0);
            wanted.extend(used.map(|report| report.account));
        }
        wanted.remove(&AccountId::GLOBAL);
        for account in wanted.iter().take(COUNTS_BATCH_MAX) {
            self.publish_count(now, &AccountReport::find(reports, *account), out);
        }
        if wanted.len() > COUNTS_BATCH_MAX {
            self.on_changed(now, wanted.into_iter().skip(COUNTS_BATCH_MAX).collect());
        }
    }

    fn publish_count(&mut self, now: Time, report: &AccountReport, out: &mut Vec<Action>) {
        let id = self.event_id();
        let accounts = Arc::clone(&self.accounts);
        let name = accounts.name(report.account);
        if !is_token(name) {
            return;
        }
        for subject in [
            format!("$SYS.SERVER.ACCOUNT.{name}.CONNS"),
            format!("$SYS.ACCOUNT.{name}.SERVER.CONNS"),
        ] {
            let body = self.count_of(now, report, id.clone());
            publish_as(Principal::Server, subject.as_bytes(), body, out);
        }
        if report.leafs > 0 && !self.announced_leafs.contains(&report.account) {
            self.announce_leaf(now, name, out);
        }
    }

    /// Tells the supercluster, if there is one, that `account` has a leaf node at this server.
    fn announce_leaf(&mut self, now: Time, account: &str, out: &mut Vec<Action>) {
        if !self.stamper.server.has_gateways {
            return;
        }
        self.announced_leafs.extend(self.accounts.find(account.as_bytes()));
        let event = LeafConnected { server: self.stamper.stamp(now), acc: account };
        publish_as(
            Principal::Server,
            leaf_connected_subject(account).as_bytes(),
            json(&event),
            out,
        );
    }

    /// Encodes a connection count advisory.
    pub(super) fn count_of(&mut self, now: Time, report: &AccountReport, id: String) -> Vec<u8> {
        json(&ConnectionCount {
            r#type: CONNECTION_COUNT,
            id,
            timestamp: time(self.stamper.clocks.wall),
            server: self.stamper.stamp(now),
            stats: AccountStats::new(&self.accounts, report),
        })
    }

    fn publish_advisory(&mut self, now: Time, event: &ClientEvent, out: &mut Vec<Action>) {
        let ClientEvent { change, client } = event;
        if !is_token(&client.account) {
            return;
        }
        let id = self.event_id();
        let clocks = self.stamper.clocks;
        let of_account = |what| format!("$SYS.ACCOUNT.{}.{what}", client.account);
        let subject = match change {
            ClientChange::Connected => of_account("CONNECT"),
            ClientChange::Disconnected => of_account("DISCONNECT"),
            ClientChange::Refused => self.subject_of("CLIENT.AUTH.ERR"),
            ClientChange::RefusedByCallout(refusal) => {
                let event = Disconnected::new(client, id, clocks, self.stamper.stamp(now));
                let body = (0, json(&event.with_reason(&refusal.reason)));
                let subject = ACCOUNT_AUTH_ERRORS.as_ref();
                return out.push(publication(Principal::Server, refusal.account, subject, body));
            }
        };
        let server = self.stamper.stamp(now);
        let body = if matches!(change, ClientChange::Connected) {
            json(&Connected::new(client, id, clocks, server))
        } else {
            json(&Disconnected::new(client, id, clocks, server))
        };
        publish_as(Principal::Server, subject.as_bytes(), body, out);
        if matches!(change, ClientChange::Connected) && client.kind == ConnectionKind::Leafnode {
            self.announce_leaf(now, &client.account, out);
        }
    }

    fn publish_ocsp_failure(&mut self, now: Time, event: &OcspEvent, out: &mut Vec<Action>) {
        let subject = self.subject_of(match event.finding {
            OcspFinding::InvalidLink(_) => "OCSP.PEER.LINK.INVALID",
            OcspFinding::Rejected(_) => "OCSP.PEER.CONN.REJECT",
        });
        let id = self.event_id();
        let clocks = self.stamper.clocks;
        let body = json(&OcspFailure::new(event, id, clocks, self.stamper.stamp(now)));
        publish_as(Principal::Server, subject.as_bytes(), body, out);
    }

    /// A unique event id.
    #[expect(clippy::disallowed_methods, reason = "the id need only be unique")]
    pub(super) fn event_id(&mut self) -> String {
        /// The length of a NUID.
        const LEN: usize = 22;
        (0..LEN).map(|_| self.random.alphanumeric()).collect()
    }
}

/// Responds to a request in the system account.
pub(super) fn publish(subject: &[u8], body: Vec<u8>, out: &mut Vec<Action>) {
    publish_as(Principal::Response, subject, body, out);
}

fn publish_as(principal: Principal, subject: &[u8], body: Vec<u8>, out: &mut Vec<Action>) {
    out.push(publication(principal, AccountId::SYSTEM, subject, (0, body)));
}

/// A message without a reply subject. Its body begins with `header_len` bytes of headers.
pub(super) fn publication(
    principal: Principal,
    account: AccountId,
    subject: &[u8],
    (header_len, body): (u32, Vec<u8>),
) -> Action {
    Action::Publish { principal, account, subject: subject.into(), reply: None, header_len, body }
}

/// Whether a name is safe to embed in a subject.
pub(super) fn is_token(name: &str) -> bool {
    !name.is_empty()
        && !name.bytes().any(|byte| byte.is_ascii_whitespace() || byte.is_ascii_control())
}
