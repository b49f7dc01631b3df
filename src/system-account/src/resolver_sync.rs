//! Keeps the account JWTs in step across the servers with a *full* resolver, which stores the JWTs
//! of all accounts.
//!
//! `nsc push` reaches all connected servers directly, but a server that was down or cut off misses
//! it. So each server sends a *digest* of its JWTs to other resolvers. If a responder's digest
//! differs, the responder sends all its JWTs, which are called a *pack*, one per message. An empty
//! message ends the response.
//!
//! Resolvers take these requests in a queue group, and queue groups prefer near members. If the two
//! servers of a leaf cluster simply published their requests, they would answer each other, and
//! never learn that their hub has revoked a user. A request is therefore sent over one *link*, a
//! connection that leads to a member of the group, and each link has its own schedule:
//!
//! - A link is asked as soon as it is up, and once more after the resolver's `timeout`. The first
//!   pack can be incomplete, because the interest in our inbox may reach the responder only while
//!   it responds.
//! - From then on, the link is asked at each `interval`.
//! - A request without a response is repeated, at delays that double up to the `interval`.
//!
//! One link is asked at a time. A new server with 40 routes thus fetches one pack, after which its
//! digest matches on the other 39 routes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use ringmesh_base::ids::ConnId;
use ringmesh_base::system::ResolverLink;
use ringmesh_ring::Time;

use super::event::{Action, ClaimsRequest, ClaimsResponse, Query};
use super::queries::Purpose;
use super::state::Events;
use super::topic::ClaimsTopic;

/// The last token of a reply subject has this prefix, and then the number of the link.
const INBOX: &str = "accounts-";
/// How long the other links wait for a response to begin. A later response is still accepted.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_millis(50);
/// Maximum JWTs that are stored in one step. The control plane verifies each new JWT and syncs its
/// file, and meanwhile serves neither `/healthz` nor a login that needs a callout.
const MERGE_MAX: usize = 32;

/// The requests that a resolver serves.
#[derive(Clone, Copy, Debug)]
pub enum ResolverApi {
    /// Only update requests, as with the URL resolver.
    Updates,
    /// Update, list and delete requests.
    Cache,
    /// All requests. The resolver also synchronizes with its peers.
    Full(ResolverSyncOptions),
}

impl ResolverApi {
    pub(super) const fn serves(self, topic: ClaimsTopic) -> bool {
        match topic {
            ClaimsTopic::Update => true,
            ClaimsTopic::List | ClaimsTopic::Delete => !matches!(self, Self::Updates),
            ClaimsTopic::Lookup | ClaimsTopic::Pack => matches!(self, Self::Full(_)),
        }
    }
}

/// Resolver synchronization timing.
#[derive(Clone, Copy, Debug)]
pub struct ResolverSyncOptions {
    /// The delay between a completed sync and the next.
    pub interval: Duration,
    /// The response timeout, after which the request is retried.
    pub timeout: Duration,
}

/// When each link is asked for a pack.
#[derive(Debug)]
pub(super) struct ResolverSync {
    options: ResolverSyncOptions,
    /// The links by number. The numbers are random, because servers with the same name share their
    /// inbox.
    links: BTreeMap<u64, Link>,
    /// The `due` and number of each link.
    schedule: BTreeSet<(Time, u64)>,
    awaited: Option<Request>,
    /// The JWTs that have arrived and are not stored yet.
    arrived: VecDeque<String>,
    /// The resolver is storing the JWTs of one step.
    is_merging: bool,
}

#[derive(Debug)]
struct Link {
    conn: ConnId,
    due: Time,
    /// How long the next request waits for a response before it is repeated.
    backoff: Duration,
    /// No response has ended since the link came up.
    is_new: bool,
}

/// The latest request, for whose response the other links wait.
#[derive(Debug)]
struct Request {
    link: u64,
    started_at: Time,
    ends_at: Time,
}

impl ResolverSync {
    pub(super) const fn new(options: ResolverSyncOptions) -> Self {
        Self {
            options,
            links: BTreeMap::new(),
            schedule: BTreeSet::new(),
            awaited: None,
            arrived: VecDeque::new(),
            is_merging: false,
        }
    }

    /// When the next request is due; `None` without links, and while JWTs wait to be stored. The
    /// digest lacks those JWTs, so a request would fetch the same pack again.
    pub(super) fn deadline(&self) -> Option<Time> {
        let (due, _) = *self.schedule.first().filter(|_| self.arrived.is_empty())?;
        Some(self.awaited.as_ref().map_or(due, |request| request.ends_at.max(due)))
    }

    /// The link whose reply subject ends in `token`.
    pub(super) fn link_of(&self, token: &str) -> Option<u64> {
        token.strip_prefix(INBOX)?.parse().ok().filter(|number| self.links.contains_key(number))
    }

    /// Handles one message of a response over a known link. An empty message ends the pack.
    pub(super) fn on_response(&mut self, now: Time, number: u64, payload: &[u8]) {
        let ResolverSyncOptions { interval, timeout } = self.options;
        let link = self.link(number);
        link.backoff = timeout;
        if payload.is_empty() {
            let was_new = std::mem::take(&mut link.is_new);
            self.reschedule(number, now + if was_new { timeout.min(interval) } else { interval });
            self.awaited.take_if(|request| request.link == number);
        } else {
            self.arrived.push_back(String::from_utf8_lossy(payload).into_owned());
            self.reschedule(number, now + timeout);
            // A pack that trickles over a slow link must not hold up a revocation on another link.
            if let Some(request) = self.awaited.as_mut().filter(|request| request.link == number) {
                request.ends_at = request.started_at + timeout;
            }
        }
    }

    /// Starts a link's schedule, or starts it again. The link goes ahead of those whose periodic
    /// request is due.
    fn add(&mut self, number: u64, conn: ConnId) {
        self.remove(number);
        let link = Link { conn, due: Time::ZERO, backoff: self.options.timeout, is_new: true };
        self.schedule.insert((link.due, number));
        self.links.insert(number, link);
    }

    fn remove(&mut self, number: u64) {
        if let Some(link) = self.links.remove(&number) {
            self.schedule.remove(&(link.due, number));
            self.awaited.take_if(|request| request.link == number);
        }
    }

    /// Begins a request over the link that is due, if any, and returns its number.
    fn poll_due(&mut self, now: Time) -> Option<u64> {
        self.deadline().filter(|deadline| *deadline <= now)?;
        let (_, number) = *self.schedule.first()?;
        let interval = self.options.interval;
        let link = self.link(number);
        let backoff = link.backoff;
        link.backoff = (backoff * 2).min(interval);
        self.reschedule(number, now + backoff);
        self.awaited =
            Some(Request { link: number, started_at: now, ends_at: now + FIRST_RESPONSE_TIMEOUT });
        Some(number)
    }

    fn reschedule(&mut self, number: u64, due: Time) {
        let before = std::mem::replace(&mut self.link(number).due, due);
        self.schedule.remove(&(before, number));
        self.schedule.insert((due, number));
    }

    fn link(&mut self, number: u64) -> &mut Link {
        self.links.get_mut(&number).expect("the caller has found the link")
    }
}

impl Events {
    /// How many other servers may answer the lookup of an account, as far as this server knows.
    ///
    /// Heartbeats reveal the servers behind routes, gateways and leaf node connections alike. A hub
    /// that has only just been connected has sent no heartbeat yet, but counts by its link.
    #[must_use]
    pub fn other_resolvers(&self) -> usize {
        self.peers.len().max(self.resolver_links.len())
    }

    pub(super) fn on_resolver_link(&mut self, now: Time, conn: ConnId, change: ResolverLink) {
        match change {
            ResolverLink::Up => {
                let number = self.resolver_links.entry(conn).or_insert_with(|| self.random.u64(..));
                if let Some(resolver_sync) = &mut self.resolver_sync {
                    resolver_sync.add(*number, conn);
                }
                // The servers behind the link answer a first heartbeat with their own.
                self.advance_heartbeat(now);
            }
            ResolverLink::Closed => {
                let number = self.resolver_links.remove(&conn);
                if let Some((resolver_sync, number)) = self.resolver_sync.as_mut().zip(number) {
                    resolver_sync.remove(number);
                }
            }
        }
    }

    /// Starts a sync if one is due, by asking our own resolver for its digest.
    pub(super) fn sync_accounts(&mut self, now: Time, out: &mut Vec<Action>) {
        if let Some(link) = self.resolver_sync.as_mut().and_then(|sync| sync.poll_due(now)) {
            let query = Query::Claims(ClaimsRequest::Digest);
            self.queries.start(query, Purpose::ResolverSync(link), out);
        }
    }

    /// Sends the pack request with the local digest, unless the link has closed meanwhile.
    pub(super) fn send_digest(&self, number: u64, response: ClaimsResponse, out: &mut Vec<Action>) {
        let link = self.resolver_sync.as_ref().and_then(|sync| sync.links.get(&number));
        let (Some(link), ClaimsResponse::Payloads(texts)) = (link, response) else { return };
        out.extend(texts.into_iter().map(|digest| Action::RequestPack {
            link: link.conn,
            reply: self.inbox(&format!("{INBOX}{number}")),
            digest,
        }));
    }

    /// Stores the next of the JWTs that have arrived, unless a step is running. They are merged in
    /// batches, because every change of the accounts must be sent to all shards.
    pub(super) fn merge_received(&mut self, out: &mut Vec<Action>) {
        if let Some(sync) = &mut self.resolver_sync
            && !sync.is_merging
            && !sync.arrived.is_empty()
        {
            sync.is_merging = true;
            let count = sync.arrived.len().min(MERGE_MAX);
            let request = ClaimsRequest::Merge { accounts: sync.arrived.drain(..count).collect() };
            self.queries.start(Query::Claims(request), Purpose::ResolverMerge, out);
        }
    }

    pub(super) fn on_merged(&mut self, out: &mut Vec<Action>) {
        self.resolver_sync.as_mut().expect("only a full resolver merges").is_merging = false;
        self.merge_received(out);
    }

    /// Stores all the JWTs that have arrived, ahead of any later request to the resolver.
    pub(super) fn merge_all(&mut self, out: &mut Vec<Action>) {
        let arrived = self.resolver_sync.as_mut().map(|sync| std::mem::take(&mut sync.arrived));
        if let Some(accounts) = arrived.filter(|accounts| !accounts.is_empty()) {
            let request = ClaimsRequest::Merge { accounts: accounts.into() };
            self.queries.start(Query::Claims(request), Purpose::Claims(None), out);
        }
    }
}
