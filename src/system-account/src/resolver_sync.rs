//! Keeps the account JWTs in step across the servers with a *full* resolver, which stores the JWTs
//! of all accounts.
//!
//! `nsc push` reaches all running servers directly, but a server that was down misses it. So each
//! server publishes a *digest* of its JWTs, periodically and whenever it discovers a peer. The
//! request goes to a queue group of all such servers, and one of them responds. If the responder's
//! digest differs, the responder sends all its JWTs, which are called a *pack*, one per message. An
//! empty message ends the response.
//!
//! The requester is a member of that queue group too, and may get its own request. It then tries
//! again after a short backoff.

use std::time::Duration;

use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::AccountId;
use ringmesh_ring::Time;

use super::event::{Action, ClaimsRequest, ClaimsResponse, Query};
use super::queries::Purpose;
use super::state::Events;
use super::topic::ClaimsTopic;

/// The last token of the reply subject.
pub(super) const INBOX: &str = "accounts";
/// The initial backoff when the queue group delivers a request to its own sender.
const BACKOFF_INITIAL: Duration = Duration::from_millis(100);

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

#[derive(Debug)]
pub(super) struct ResolverSync {
    options: ResolverSyncOptions,
    pub(super) due: Time,
    backoff: Duration,
    /// The JWTs that have arrived and are not stored yet.
    arrived: Vec<String>,
}

impl ResolverSync {
    pub(super) const fn new(options: ResolverSyncOptions) -> Self {
        Self { options, due: Time::ZERO, backoff: BACKOFF_INITIAL, arrived: Vec::new() }
    }

    /// Schedules an immediate sync.
    pub(super) fn on_new_peer(&mut self, now: Time) {
        self.due = now;
        self.backoff = BACKOFF_INITIAL;
    }

    /// Backs off after this server received its own request.
    pub(super) fn on_own_request(&mut self, now: Time) {
        self.due = now + self.backoff;
        self.backoff = (self.backoff * 2).min(self.options.interval);
    }

    /// Handles one message of a response. An empty message ends the pack.
    pub(super) fn on_response(&mut self, now: Time, payload: &[u8]) {
        self.backoff = BACKOFF_INITIAL;
        if payload.is_empty() {
            self.due = now + self.options.interval;
        } else {
            self.due = now + self.options.timeout;
            self.arrived.push(String::from_utf8_lossy(payload).into_owned());
        }
    }
}

impl Events {
    /// Starts a sync if one is due.
    pub(super) fn sync_accounts(&mut self, now: Time, out: &mut Vec<Action>) {
        let is_alone = self.peers.len() == 0;
        let Some(resolver_sync) = self.resolver_sync.as_mut().filter(|sync| sync.due <= now) else {
            return;
        };
        if is_alone {
            resolver_sync.due = now + resolver_sync.options.interval;
            return;
        }
        // Ask our own resolver for its digest, which `send_digest` then publishes. If no peer
        // responds, the sync is due again after the timeout.
        resolver_sync.due = now + resolver_sync.options.timeout;
        self.queries.start(Query::Claims(ClaimsRequest::Digest), Purpose::ResolverSync, out);
    }

    /// Publishes the pack request with the local digest.
    pub(super) fn send_digest(&self, response: ClaimsResponse, out: &mut Vec<Action>) {
        let ClaimsResponse::Payloads(texts) = response else { return };
        out.extend(texts.into_iter().map(|digest| Action::Publish {
            principal: Principal::Server,
            account: AccountId::SYSTEM,
            subject: b"$SYS.REQ.CLAIMS.PACK".to_vec(),
            reply: Some(self.inbox(INBOX)),
            header_len: 0,
            body: digest,
        }));
    }

    /// Stores the JWTs that have arrived. They are merged as one batch, because every change of the
    /// accounts must be sent to all shards.
    pub(super) fn merge_received(&mut self, out: &mut Vec<Action>) {
        let arrived = self.resolver_sync.as_mut().map(|sync| std::mem::take(&mut sync.arrived));
        if let Some(accounts) = arrived.filter(|accounts| !accounts.is_empty()) {
            let request = ClaimsRequest::Merge { accounts };
            self.queries.start(Query::Claims(request), Purpose::Claims(None), out);
        }
    }
}
