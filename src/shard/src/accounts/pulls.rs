//! Pull requests to the consumers of another account.
//!
//! A consumer drops a pull request once its reply subject has no interest. The wildcard
//! subscription for responses would keep an imported one alive forever, and the consumer would
//! deliver messages that nobody receives. Each imported pull therefore has a subscription of its
//! own in the exporting account, which ends with the requester's interest. It propagates ahead of
//! the request, so this works wherever the consumer is.
//!
//! Bounds: every pull is a pending request, and counts towards those limits.

use std::collections::BTreeMap;
use std::time::Duration;

use auth::permissions::namespace::Namespace;
use base::ids::{AccountId, SubscriptionId};
use base::subject::SubjectBuf;
use base::work;
use conn::Timer;
use routing::router::InterestKey;

use super::responses::{ImportedRequest, Name, RESPONSES};
use crate::{Engine, NO_CONNECTION};

/// The interval of the sweep, which finds timeouts and the end of interest that is not local.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// Pulls that one sweep or one unsubscribe examines.
const CHECKS_MAX: usize = 1024;

/// The requester's account and reply subject, and the request.
type Key = (AccountId, Box<[u8]>, Name);

/// The pending pull requests of a shard's connections.
#[derive(Default)]
pub(super) struct ImportedPulls {
    /// Their subscriptions in the exporting account.
    subscriptions: BTreeMap<Key, SubscriptionId>,
    /// Subscriptions of requests that have ended, for the engine to remove.
    ended: Vec<SubscriptionId>,
    /// Where the next sweep starts; `None` while none is scheduled.
    sweep_from: Option<Key>,
}

impl ImportedPulls {
    pub(super) fn contains(&self, request: &ImportedRequest, name: Name) -> bool {
        !self.subscriptions.is_empty() && self.subscriptions.contains_key(&key_of(request, name))
    }

    /// The first few pulls that have the account and the reply subject of a request.
    pub(super) fn with_reply_of(&self, request: &ImportedRequest) -> impl Iterator<Item = Name> {
        /// An inbox rarely serves more consumers.
        const CANDIDATES_MAX: usize = 8;
        let keys = key_of(request, Name::default())..=key_of(request, [u8::MAX; 6]);
        self.subscriptions.range(keys).map(|((_, _, name), _)| *name).take(CANDIDATES_MAX)
    }

    /// Forgets a request, if it is a pull.
    pub(super) fn remove(&mut self, request: &ImportedRequest, name: Name) {
        if !self.subscriptions.is_empty() {
            self.ended.extend(self.subscriptions.remove(&key_of(request, name)));
        }
    }
}

/// Whether a subject is a pull request to a consumer, in any domain.
pub(super) fn is_pull(account: AccountId, subject: &[u8]) -> bool {
    let namespace = Namespace::of(account, subject);
    matches!(namespace, Namespace::JetStreamApi(call) if call.starts_with(b"CONSUMER.MSG.NEXT."))
}

impl Engine {
    /// Subscribes to the generated reply subject of a pull, if its requester has interest.
    pub(super) fn watch_pull(
        &mut self,
        (account, reply): (AccountId, SubjectBuf),
        name: Name,
        (exporter, generated): (AccountId, &[u8]),
    ) {
        if !self.router.has_interest(account, &reply) {
            return;
        }
        let key = InterestKey::plain(exporter, generated).expect("names are alphanumeric");
        self.announce(key, 1);
        let id = self.subscribe_internal(RESPONSES, key);
        let pulls = &mut self.responses.pulls;
        pulls.subscriptions.insert((account, reply.as_bytes().into(), name), id);
        if pulls.sweep_from.is_none() {
            self.schedule_sweep(Key::default());
        }
    }

    /// Ends the pulls that have lost their last interest with a removed subscription.
    #[inline]
    pub(crate) fn end_abandoned_pulls(&mut self, removed: InterestKey<'_>) {
        if self.responses.pulls.subscriptions.is_empty() {
            return;
        }
        let filter = removed.subject.as_bytes();
        let wildcard = filter.iter().position(|byte| matches!(byte, b'*' | b'>'));
        let prefix = &filter[..wildcard.unwrap_or(filter.len())];
        let from = (removed.account, prefix.into(), Name::default());
        let keys = self.responses.pulls.subscriptions.range(from..).map(|(key, _)| key);
        let keys = keys.take_while(|key| key.0 == removed.account && key.1.starts_with(prefix));
        let keys: Vec<Key> = keys.take(CHECKS_MAX).cloned().collect();
        self.budget.spend(keys.len() as u64 * work::MESSAGE);
        self.check_pulls(keys);
    }

    /// Examines the next batch of pulls.
    pub(crate) fn sweep_pulls(&mut self) {
        let pulls = &mut self.responses.pulls;
        let from = pulls.sweep_from.take().unwrap_or_default();
        let mut keys = pulls.subscriptions.range(from..).map(|(key, _)| key.clone());
        let batch = keys.by_ref().take(CHECKS_MAX).collect();
        let next = keys.next().unwrap_or_default();
        self.check_pulls(batch);
        if !self.responses.pulls.subscriptions.is_empty() {
            self.schedule_sweep(next);
        }
    }

    /// Withdraws the interest of the pulls that have ended.
    pub(super) fn unsubscribe_ended_pulls(&mut self) {
        while let Some(id) = self.responses.pulls.ended.pop() {
            self.unsubscribe_internal(id);
        }
    }

    fn check_pulls(&mut self, keys: Vec<Key>) {
        for (account, reply, name) in keys {
            if !self.responses.is_pending(name, self.now)
                || !self.router.has_interest(account, &reply)
            {
                self.end_request(name);
            }
        }
    }

    fn schedule_sweep(&mut self, from: Key) {
        self.responses.pulls.sweep_from = Some(from);
        self.timers.schedule(self.now + SWEEP_INTERVAL, NO_CONNECTION, Timer::ImportedPulls);
    }
}

fn key_of(request: &ImportedRequest, name: Name) -> Key {
    (request.account, request.reply.as_bytes().into(), name)
}
