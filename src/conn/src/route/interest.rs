//! The state machine that decides which interest a route sends and accepts.
//!
//! A route carries only the accounts of its lane. A newly registered route first gets a sync of the
//! interest in those accounts. After that it gets only changes.
//!
//! ```text
//!  closed ── open ──▶ current ── start_sync ──▶ syncing
//!                        ▲──── the last batch ─────┘
//! ```
//!
//! Nothing outlives a route: after a reconnect, both servers send all their interest again.
//!
//! Two features constrain the order of a sync. The first is fence groups, which a sync sends before
//! the clients' other interest.
//!
//! The second is `sub_barrier: cluster`, with which a client's PONG waits until the whole cluster
//! knows the client's subscriptions. The server finds that out with a barrier round. On a route
//! that is syncing, the round's PING is sent last.
//!
//! # Peers that merge origins
//!
//! Servers normally advertise the interest of their clients (`RS+`) and of each leaf node cluster
//! (`LS+`) separately. These are the interest's *origins*. nats-server up to 2.10.22 has only one
//! entry for a subject and queue group, in both directions. It sends `LS+` or `RS+` according to
//! who subscribed first, and `LS-` or `RS-` according to who left last, so the origin says nothing
//! about the present subscribers. Likewise, if one of our clients and one of our leaf nodes both
//! subscribe to `orders`, our `RS-` for the client would remove the peer's only entry, although the
//! leaf node still needs it.
//!
//! With such a peer, we treat all interest as clients' interest, and we send the sum over all
//! origins. A leaf node cluster that is connected to both servers then sees its own interest again.
//! That duplicates nothing, because messages still name their origin, and never return to it.

use std::collections::VecDeque;

use ringmesh_base::ids::AccountId;
use ringmesh_base::subject::{Name, SubjectError};
use ringmesh_proto::route::Interest;
use ringmesh_ring::Token;
use ringmesh_routing::router::{InterestKey, LocalInterest, OriginClusters, must_announce};

use super::session::SubjectRule;
use crate::peer::{SyncCursor, weight_of};

/// The interest that this server advertises over routes.
pub struct InterestView<'a> {
    /// The interest of the clients of all shards, in the accounts of this shard's routes.
    pub clients: &'a LocalInterest,
    /// The interest of leaf nodes, by origin cluster.
    pub origins: &'a OriginClusters,
    /// The sum of all tables in `origins`.
    pub leafs: &'a LocalInterest,
    /// The routes' `import` permission. Only interest in the subjects that it permits is sent.
    pub import: &'a SubjectRule,
}

impl InterestView<'_> {
    /// The number of subscribers among this server's clients and leaf nodes.
    ///
    /// `leafs` also counts the interest of hubs, the servers to which this server is a leaf node.
    /// That is subtracted, because each member of the cluster has its own connection to the hubs.
    fn merged_weight(&self, key: InterestKey<'_>) -> u32 {
        let leafs = self.leafs.sum(key).own.saturating_sub(self.origins.hubs().sum(key).own);
        self.clients.sum(key).all().saturating_add(leafs)
    }
}

/// A subscription or unsubscription to send to the peer.
#[derive(Clone, Copy, Debug)]
pub struct Update<'a> {
    /// The origin cluster of leaf node interest; `None` for the interest of clients.
    pub leafs: Option<&'a Name>,
    /// The account, subject and queue group.
    pub key: InterestKey<'a>,
    /// The number of subscribers; 0 unsubscribes.
    pub weight: u32,
}

impl<'a> Update<'a> {
    /// The update for a change in the number of local subscribers, if routes need one. Each route
    /// then [adapts](RouteInterest::adapt) it.
    pub fn of_change(
        leafs: Option<&'a Name>,
        key: InterestKey<'a>,
        before: u32,
        after: u32,
        import: &SubjectRule,
    ) -> Option<Self> {
        let is_needed = must_announce(&key, before, after) && import.permits(key.subject);
        is_needed.then_some(Self { leafs, key, weight: after })
    }
}

/// What to do with an interest update from the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Received<'a> {
    /// Drop the update silently.
    Ignored,
    /// Drop the update and log that, because its subject or queue group is out of bounds.
    OutOfBounds(AccountId),
    /// Drop the update and log that, because its filter ends in `>` where `export` allows `*`.
    TooWide(AccountId),
    /// Send `-ERR`, because the subject is malformed.
    Invalid,
    /// Set the interest of the peer's clients.
    Clients {
        /// The account, subject and queue group.
        key: InterestKey<'a>,
        /// The new weight; 0 removes the interest.
        weight: u32,
    },
    /// Set the interest of leaf nodes behind the peer.
    Leafs {
        /// The account, subject and queue group.
        key: InterestKey<'a>,
        /// The new weight; 0 removes the interest.
        weight: u32,
    },
}

/// The outcome of one step of a sync.
#[derive(Debug, PartialEq, Eq)]
pub enum SyncProgress {
    /// More interest remains to be sent.
    Pending,
    /// All interest has been sent.
    Complete {
        /// The barrier rounds whose PING is now due.
        rounds: Vec<Token>,
    },
}

/// The interest exchange of one route.
#[derive(Default)]
pub struct RouteInterest {
    phase: Phase,
    /// By account index, whether the account is in the route's lane.
    carried: Box<[bool]>,
    exchange: Exchange,
}

/// Which kinds of interest two servers exchange.
#[derive(Clone, Copy, Default)]
pub(super) struct Exchange {
    /// Whether to exchange the fence groups of streams. A server that does not know fence groups
    /// would let its clients join them, and so take messages away from a stream.
    pub(super) has_fences: bool,
    /// Whether to exchange the interest of the system account. With `no_system_account`, that
    /// account exists only for the traffic between Ringmesh servers, and a nats-server with that
    /// option would log an error about it.
    pub(super) has_system_account: bool,
    /// Whether the interest of each leaf node cluster is exchanged separately. False for a peer
    /// that merges origins; see the module's documentation.
    pub(super) keeps_origins: bool,
}

#[derive(Default)]
enum Phase {
    /// The route is not registered yet.
    #[default]
    Closed,
    /// Existing interest is being sent, in addition to changes.
    Syncing {
        /// The unfinished scans of interest tables, which send one batch each in rotation.
        passes: VecDeque<Pass>,
        /// The barrier rounds whose PING must follow the last pass.
        rounds: Vec<Token>,
    },
    /// Only changes are sent.
    Current,
}

/// One scan of an interest table.
struct Pass {
    source: Source,
    cursor: SyncCursor,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    /// The fence groups, which precede the rest of the clients' table. If the peer learned of a
    /// stream's plain subscription first, it would send publishes that name no fence group, and the
    /// stream would ignore them.
    Fences,
    /// The clients' table without the fence groups.
    Clients,
    /// The leaf nodes of this origin cluster.
    Leafs(u32),
}

impl RouteInterest {
    /// Starts the exchange on a route that was just registered.
    pub(super) fn open(&mut self, carried: Box<[bool]>, exchange: Exchange) {
        if matches!(self.phase, Phase::Closed) {
            self.phase = Phase::Current;
        }
        self.carried = carried;
        self.exchange = exchange;
    }

    /// Whether an account is in the route's lane.
    pub fn carries(&self, account: AccountId) -> bool {
        is_set(&self.carried, account)
    }

    /// The form in which this route sends an update, or `None` if it sends nothing. `view` must
    /// already include the change.
    pub fn adapt<'a>(&self, update: Update<'a>, view: &InterestView<'_>) -> Option<Update<'a>> {
        let key = update.key;
        if !self.carries(key.account) || !self.understands(&key) {
            return None;
        }
        if self.exchange.keeps_origins {
            return Some(update);
        }
        // The peer has one entry for all origins, so it gets the merged weight. A queue group needs
        // every change of its weight. For plain interest, the two weights differ if another origin
        // subscribes too. The peer then has the entry already: `RS-` would wrongly remove it, and a
        // second `RS+` would count twice towards the peer's leaf nodes. During a sync we send the
        // merged weight anyway, because the sync may not have reached that other origin yet.
        let weight = view.merged_weight(key);
        let is_needed = key.queue.is_some() || weight == update.weight || self.is_syncing();
        is_needed.then_some(Update { leafs: None, key, weight })
    }

    fn understands(&self, key: &InterestKey<'_>) -> bool {
        (self.exchange.has_fences || !key.is_fence())
            && (self.exchange.has_system_account || key.account != AccountId::SYSTEM)
    }

    /// Decides on `RS+`, `RS-`, `LS+` or `LS-`. `account` is `None` if no id could be
    /// [reserved](ringmesh_auth::account::Accounts::reserve) for it.
    pub fn on_remote<'a>(
        &self,
        interest: &Interest<'a>,
        account: Option<AccountId>,
        export: &SubjectRule,
    ) -> Received<'a> {
        if matches!(self.phase, Phase::Closed) {
            return Received::Ignored;
        }
        let Some(account) = account else { return Received::Ignored };
        let key = match InterestKey::new(account, interest.subject, interest.queue) {
            Ok(key) => key,
            Err(SubjectError::Token) => return Received::Invalid,
            // The peer may have laxer limits, and an error would make it close the route.
            Err(_) => return Received::OutOfBounds(account),
        };
        if !export.permits_subscription(key.subject) {
            let is_too_wide = interest.add && export.permits(key.subject);
            return if is_too_wide { Received::TooWide(account) } else { Received::Ignored };
        }
        if !self.understands(&key) {
            return Received::Ignored;
        }
        let weight = weight_of(interest, 0..=u32::MAX);
        if interest.leaf && self.exchange.keeps_origins {
            Received::Leafs { key, weight }
        } else {
            Received::Clients { key, weight }
        }
    }

    /// Whether a sync is in progress.
    pub const fn is_syncing(&self) -> bool {
        matches!(self.phase, Phase::Syncing { .. })
    }

    /// Schedules all interest to be sent, even if an earlier sync is still in progress. Does
    /// nothing before the route is registered. `has_fences` is whether streams may exist.
    pub fn start_sync(&mut self, route: Token, origins: &OriginClusters, has_fences: bool) {
        if matches!(self.phase, Phase::Current) {
            self.phase = Phase::Syncing { passes: VecDeque::new(), rounds: Vec::new() };
        }
        let Phase::Syncing { passes, .. } = &mut self.phase else { return };
        let first = if has_fences { Source::Fences } else { Source::Clients };
        let sources = [first].into_iter().chain(origins.clusters().map(Source::Leafs));
        passes.extend(sources.map(|source| Pass { source, cursor: SyncCursor::new(route) }));
    }

    /// Passes the next batch of one table to `send`. Visits at most `budget` entries, and deducts
    /// them from it.
    pub fn continue_sync(
        &mut self,
        view: &InterestView<'_>,
        budget: &mut usize,
        send: impl FnMut(Update<'_>),
    ) -> SyncProgress {
        let Phase::Syncing { passes, .. } = &mut self.phase else {
            return SyncProgress::Complete { rounds: Vec::new() };
        };
        let mut pass = passes.pop_front().expect("a sync ends with its last pass");
        let is_last = self.send_batch(&mut pass, view, budget, send);
        let Phase::Syncing { passes, .. } = &mut self.phase else { unreachable!("checked above") };
        if !is_last {
            passes.push_back(pass);
        } else if pass.source == Source::Fences {
            let cursor = SyncCursor::new(pass.cursor.conn);
            passes.push_back(Pass { source: Source::Clients, cursor });
        }
        if passes.is_empty() {
            SyncProgress::Complete { rounds: self.end_sync() }
        } else {
            SyncProgress::Pending
        }
    }

    /// Sends one batch of a pass. Returns whether it was the last.
    fn send_batch(
        &self,
        pass: &mut Pass,
        view: &InterestView<'_>,
        budget: &mut usize,
        mut send: impl FnMut(Update<'_>),
    ) -> bool {
        let (leafs, table) = match pass.source {
            Source::Fences | Source::Clients => (None, view.clients),
            Source::Leafs(cluster) => match view.origins.interest_of(cluster) {
                Some((name, table)) => (Some(name), table),
                // The cluster's last leaf node has left since the sync began.
                None => return true,
            },
        };
        let batch = pass.cursor.advance(table, *budget);
        *budget -= batch.entries.len();
        for (key, sum) in table.range(batch.entries) {
            // In a table of leaf nodes, `own` counts the leaf nodes that are connected to this
            // server. Other servers advertise their leaf nodes themselves.
            let weight = if leafs.is_some() { sum.own } else { sum.all() };
            if weight > 0
                // Of the clients' table, the `Fences` pass sends only the fence groups, and the
                // `Clients` pass only the rest.
                && (leafs.is_some() || key.is_fence() == (pass.source == Source::Fences))
                && view.import.permits(key.subject)
                && let Some(update) = self.adapt(Update { leafs, key, weight }, view)
            {
                send(update);
            }
        }
        batch.is_last
    }

    /// Holds back the PING of a barrier round during a sync, because its PONG must prove that the
    /// peer has all interest. Returns false if the PING can be sent now.
    pub fn defer_round(&mut self, round: Token) -> bool {
        let Phase::Syncing { rounds, .. } = &mut self.phase else { return false };
        rounds.push(round);
        true
    }

    /// Ends the sync, if any, and returns the barrier rounds that have waited for it. The caller
    /// uses this when the route closes.
    pub fn end_sync(&mut self) -> Vec<Token> {
        let Phase::Syncing { rounds, .. } = &mut self.phase else { return Vec::new() };
        let rounds = std::mem::take(rounds);
        self.phase = Phase::Current;
        rounds
    }

    /// Changes the accounts that the route carries, and passes to `send` the interest that the peer
    /// gains or loses. That includes the effect of a change from the `previous` import permission.
    pub(super) fn reassign(
        &mut self,
        carried: Box<[bool]>,
        view: &InterestView<'_>,
        previous: &SubjectRule,
        mut send: impl FnMut(Update<'_>),
    ) {
        let carried_before = std::mem::replace(&mut self.carried, carried);
        // If the list has only grown at its end, the added accounts are new and have no interest
        // yet, so they need no scan.
        if self.carried.starts_with(&carried_before) && previous == view.import {
            return;
        }
        let clients = view.clients.iter().map(|(key, sum)| (None, key, sum.all()));
        let clusters = view.origins.clusters().filter_map(|id| view.origins.interest_of(id));
        let leafs = clusters.flat_map(|(name, table)| {
            table.iter().map(move |(key, sum)| (Some(name), key, sum.own))
        });
        for (leafs, key, weight) in clients.chain(leafs) {
            let was_sent = is_set(&carried_before, key.account) && previous.permits(key.subject);
            let is_sent = self.carries(key.account) && view.import.permits(key.subject);
            if weight > 0 && was_sent != is_sent && self.understands(&key) {
                let (leafs, weight) = if self.exchange.keeps_origins {
                    (leafs, weight)
                } else {
                    (None, view.merged_weight(key))
                };
                send(Update { leafs, key, weight: if is_sent { weight } else { 0 } });
            }
        }
    }
}

/// Whether `account` is in the lane. An account that was added after the lane was computed is not.
fn is_set(carried: &[bool], account: AccountId) -> bool {
    carried.get(account.index()).copied().unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use ringmesh_proto::route::{self, RouteOp, Step};
    use ringmesh_routing::router::Part;

    use super::*;

    const ACCOUNT: AccountId = AccountId::GLOBAL;
    const ROUTE: Token = Token::new(1, 1);
    const ROUND: Token = Token::new(7, 1);

    /// Parses `subject` or `subject queue`.
    fn key(text: &str) -> InterestKey<'_> {
        let mut words = text.split(' ').map(str::as_bytes);
        InterestKey::new(ACCOUNT, words.next().unwrap(), words.next()).unwrap()
    }

    fn lane(account: AccountId) -> Box<[bool]> {
        (0..=account.index()).map(|index| index == account.index()).collect()
    }

    fn opened(has_fences: bool) -> RouteInterest {
        opened_with(Exchange { has_fences, has_system_account: true, keeps_origins: true })
    }

    fn opened_with(exchange: Exchange) -> RouteInterest {
        let mut interest = RouteInterest::default();
        interest.open(lane(ACCOUNT), exchange);
        interest
    }

    fn denying(subject: &str) -> SubjectRule {
        SubjectRule { allow: None, deny: vec![subject.to_owned()] }
    }

    fn table(keys: &[&str]) -> LocalInterest {
        let mut table = LocalInterest::new(7);
        for text in keys {
            table.change(Part::Own, key(text), 1);
        }
        table
    }

    fn describe(update: Update<'_>) -> String {
        let origin = update.leafs.map(|name| format!("{}:", String::from_utf8_lossy(name)));
        let subject = String::from_utf8_lossy(update.key.subject);
        format!("{}{subject}={}", origin.unwrap_or_default(), update.weight)
    }

    /// Runs a sync to its end, one entry at a time. Returns the updates and the due rounds.
    fn drain(interest: &mut RouteInterest, view: &InterestView<'_>) -> (String, Vec<Token>) {
        let mut sent = Vec::new();
        loop {
            let before = sent.len();
            let progress =
                interest.continue_sync(view, &mut 1, |update| sent.push(describe(update)));
            assert!(sent.len() <= before + 1, "the budget bounds a batch");
            if let SyncProgress::Complete { rounds } = progress {
                return (sent.join(" "), rounds);
            }
        }
    }

    #[test]
    fn a_sync_sends_fences_first_and_only_what_the_peer_may_have() {
        let mut clients = table(&["a", "s _js_fence_1", "denied", "b q", "b q"]);
        clients.change(Part::Own, InterestKey { account: AccountId::SYSTEM, ..key("other") }, 1);
        let origins = OriginClusters::new(7);
        let view = InterestView {
            clients: &clients,
            origins: &origins,
            leafs: &table(&[]),
            import: &denying("denied"),
        };
        for (has_fences, expected) in [(true, "s=1 a=1 b=2"), (false, "a=1 b=2")] {
            let mut interest = opened(has_fences);
            interest.start_sync(ROUTE, &origins, true);
            assert_eq!(drain(&mut interest, &view).0, expected);
        }
    }

    #[test]
    fn a_sync_includes_only_this_servers_leaf_nodes() {
        let mut origins = OriginClusters::new(7);
        let id = origins.acquire(Some(Name::from_static("edge")));
        let leafs = &mut origins.get_mut(id).unwrap().interest;
        leafs.change(Part::Own, key("ours"), 1);
        leafs.change(Part::Own, key("s _js_fence_1"), 1);
        leafs.change(Part::Others, key("theirs"), 1);
        let view = InterestView {
            clients: &table(&["a"]),
            origins: &origins,
            leafs: &table(&[]),
            import: &denying("x"),
        };
        let mut interest = opened(true);
        interest.start_sync(ROUTE, &origins, false);
        assert_eq!(drain(&mut interest, &view).0, "a=1 edge:ours=1 edge:s=1");
    }

    #[test]
    fn a_peer_that_merges_origins_gets_the_sum_without_that_of_hubs() {
        let mut origins = OriginClusters::new(7);
        let mut leafs = table(&[]);
        for (name, text) in [(Some("edge"), "a"), (Some("edge"), "b q"), (None, "b q"), (None, "c")]
        {
            let id = origins.acquire(name.map(Name::from_static));
            origins.get_mut(id).unwrap().interest.change(Part::Own, key(text), 1);
            leafs.change(Part::Own, key(text), 1);
        }
        let clients = table(&["b q", "b q"]);
        let import = &denying("x");
        let view = InterestView { clients: &clients, origins: &origins, leafs: &leafs, import };
        let mut interest = opened_with(Exchange::default());
        let clients_left = |interest: &RouteInterest, text| {
            interest.adapt(Update { leafs: None, key: key(text), weight: 0 }, &view).map(describe)
        };
        interest.start_sync(ROUTE, &origins, false);
        assert_eq!(clients_left(&interest, "a").as_deref(), Some("a=1"));
        assert_eq!(drain(&mut interest, &view).0, "b=3 a=1 b=3");
        assert_eq!(clients_left(&interest, "a"), None);
        assert_eq!(clients_left(&interest, "c").as_deref(), Some("c=0"));
    }

    #[test]
    fn a_barrier_waits_for_every_sync_or_for_the_close() {
        let origins = OriginClusters::new(7);
        let view = InterestView {
            clients: &table(&["a"]),
            origins: &origins,
            leafs: &table(&[]),
            import: &denying("x"),
        };
        let mut interest = opened(true);
        assert!(!interest.defer_round(ROUND));
        interest.start_sync(ROUTE, &origins, false);
        assert!(interest.defer_round(ROUND));
        interest.start_sync(ROUTE, &origins, false);
        assert_eq!(drain(&mut interest, &view), ("a=1 a=1".to_owned(), vec![ROUND]));
        assert!(!interest.defer_round(ROUND));
        interest.start_sync(ROUTE, &origins, false);
        assert!(interest.defer_round(ROUND));
        assert_eq!(interest.end_sync(), [ROUND]);
    }

    #[test]
    fn only_a_change_that_affects_routing_is_sent() {
        for (text, before, after, expected) in [
            ("a", 0, 1, Some(1)),
            ("a", 1, 2, None),
            ("a", 1, 0, Some(0)),
            ("a q", 1, 2, Some(2)),
            ("denied", 0, 1, None),
        ] {
            let update = Update::of_change(None, key(text), before, after, &denying("denied"));
            assert_eq!(update.map(|update| update.weight), expected, "{text} {before} {after}");
        }
    }

    #[test]
    fn a_reload_sends_the_difference() {
        let origins = OriginClusters::new(7);
        let clients = table(&["a", "b", "c", "s _js_fence_1"]);
        let view = InterestView {
            clients: &clients,
            origins: &origins,
            leafs: &table(&[]),
            import: &denying("b"),
        };
        for (account, expected) in [(ACCOUNT, "a=1 b=0"), (AccountId::SYSTEM, "b=0 c=0")] {
            let mut sent = Vec::new();
            opened(false).reassign(lane(account), &view, &denying("a"), |update| {
                sent.push(describe(update))
            });
            assert_eq!(sent.join(" "), expected);
        }
    }

    #[test]
    fn remote_interest_is_filtered() {
        let fence = Received::Clients { key: key("a _js_fence_1"), weight: 1 };
        for (machine, account, line, expected) in [
            (
                opened(false),
                Some(ACCOUNT),
                "RS+ A a",
                Received::Clients { key: key("a"), weight: 1 },
            ),
            (
                opened(false),
                Some(ACCOUNT),
                "RS- A a",
                Received::Clients { key: key("a"), weight: 0 },
            ),
            (
                opened(false),
                Some(ACCOUNT),
                "LS+ edge A a q 3",
                Received::Leafs { key: key("a q"), weight: 3 },
            ),
            (opened(false), Some(ACCOUNT), "RS+ A a..b", Received::Invalid),
            (opened(false), Some(ACCOUNT), "RS+ A denied", Received::Ignored),
            (opened(false), Some(ACCOUNT), "RS+ A a _js_fence_1 1", Received::Ignored),
            (opened(true), Some(ACCOUNT), "RS+ A a _js_fence_1 1", fence),
            (opened(false), None, "RS+ A a", Received::Ignored),
            (RouteInterest::default(), Some(ACCOUNT), "RS+ A a", Received::Ignored),
        ] {
            let line = format!("{line}\r\n");
            let Step::Op { op: RouteOp::Interest(interest), .. } =
                route::next(line.as_bytes(), true)
            else {
                panic!("{line}");
            };
            assert_eq!(
                machine.on_remote(&interest, account, &denying("denied")),
                expected,
                "{line}"
            );
        }
    }

    #[test]
    fn nothing_is_sent_before_the_registration() {
        let mut interest = RouteInterest::default();
        interest.start_sync(ROUTE, &OriginClusters::new(7), false);
        assert!(!interest.is_syncing() && !interest.carries(ACCOUNT));
    }
}
