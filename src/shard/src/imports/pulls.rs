//! Pull requests (*pulls*) to the JetStream consumers of another account.
//!
//! A consumer drops a pull once nobody subscribes to the pull's reply subject. But an imported
//! request has a generated reply subject, which the shard's permanent wildcard subscription for
//! responses would always match. The consumer would never notice that the client has gone, and
//! would deliver messages that nobody receives.
//!
//! So each imported pull has a subscription of its own in the exporting account, which ends when
//! the requester's inbox has no subscriber left. Other shards and servers learn of that
//! subscription before they get the request, so this works wherever the consumer is.
//!
//! Bounds: every pull is also a pending request in `responses`, and counts towards the limits
//! there.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_auth::permissions::namespace::Namespace;
use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_ring::Time;

use super::responses::{ImportedRequest, Name};

/// The interval of the sweep. It finds the pulls that have timed out, and the pulls whose inbox has
/// lost a subscriber on another shard or server.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
/// Pulls that one sweep or one unsubscribe examines.
const CHECKS_MAX: usize = 1024;

/// Identifies a pull. The order of the fields keeps the pulls of one inbox adjacent.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    /// The requester's account.
    pub(super) account: AccountId,
    /// The requester's reply subject.
    pub(super) reply: Box<[u8]>,
    /// The random token that identifies the request in its generated reply subject.
    pub(super) name: Name,
}

/// The pending pull requests of a shard's connections.
#[derive(Default)]
pub(super) struct ImportedPulls {
    /// The subscription of each pull in the exporting account.
    subscriptions: BTreeMap<Key, SubscriptionId>,
    /// The subscriptions of pulls that have ended, until the shard removes them from the router.
    ended: Vec<SubscriptionId>,
    /// Where the next sweep starts; `None` while none is scheduled.
    sweep_from: Option<Key>,
}

impl ImportedPulls {
    /// Adds a pull with its subscription. Returns the time at which to schedule a sweep, unless a
    /// sweep is already scheduled.
    pub(super) fn insert(&mut self, key: Key, id: SubscriptionId, now: Time) -> Option<Time> {
        self.subscriptions.insert(key, id);
        if self.sweep_from.is_some() { None } else { self.end_sweep(Key::default(), now) }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.subscriptions.is_empty()
    }

    /// The pulls whose inbox may have no subscriber left, now that a subscription to `filter` has
    /// ended.
    pub(super) fn affected_by(&self, account: AccountId, filter: &[u8]) -> Vec<Key> {
        // For `_INBOX.a.*`, take every pull whose reply subject starts with `_INBOX.a.`. The sweep
        // finds any pulls beyond `CHECKS_MAX`.
        let wildcard = filter.iter().position(|byte| matches!(byte, b'*' | b'>'));
        let prefix = &filter[..wildcard.unwrap_or(filter.len())];
        let from = Key { account, reply: prefix.into(), name: Name::default() };
        let keys = self.subscriptions.range(from..).map(|(key, _)| key);
        let keys = keys.take_while(|key| key.account == account && key.reply.starts_with(prefix));
        keys.take(CHECKS_MAX).cloned().collect()
    }

    /// The next batch of pulls to examine, and the key to pass to [`end_sweep`](Self::end_sweep).
    pub(super) fn begin_sweep(&mut self) -> (Vec<Key>, Key) {
        let from = self.sweep_from.take().unwrap_or_default();
        let mut keys = self.subscriptions.range(from..).map(|(key, _)| key.clone());
        let batch = keys.by_ref().take(CHECKS_MAX).collect();
        // After the last pull, the default key makes the next sweep start at the beginning.
        (batch, keys.next().unwrap_or_default())
    }

    /// Returns the time of the next sweep, which starts at `next`, if any pull is left.
    pub(super) fn end_sweep(&mut self, next: Key, now: Time) -> Option<Time> {
        if self.subscriptions.is_empty() {
            return None;
        }
        self.sweep_from = Some(next);
        Some(now + SWEEP_INTERVAL)
    }

    /// Takes the subscription of a pull that has ended.
    pub(super) fn pop_ended(&mut self) -> Option<SubscriptionId> {
        self.ended.pop()
    }

    pub(super) fn contains(&self, request: &ImportedRequest, name: Name) -> bool {
        !self.subscriptions.is_empty() && self.subscriptions.contains_key(&key_of(request, name))
    }

    /// The first few pulls that have the account and the reply subject of a request. The caller
    /// looks among them for an earlier pull from the same consumer, whose generated reply subject
    /// it can use again.
    pub(super) fn with_reply_of(&self, request: &ImportedRequest) -> impl Iterator<Item = Name> {
        /// One inbox rarely pulls from more consumers than this.
        const CANDIDATES_MAX: usize = 8;
        let keys = key_of(request, Name::default())..=key_of(request, [u8::MAX; 6]);
        self.subscriptions.range(keys).map(|(key, _)| key.name).take(CANDIDATES_MAX)
    }

    /// Forgets a request, if it is a pull.
    pub(super) fn remove(&mut self, request: &ImportedRequest, name: Name) {
        if !self.subscriptions.is_empty() {
            self.ended.extend(self.subscriptions.remove(&key_of(request, name)));
        }
    }
}

/// Whether a request is a pull from a consumer, in any domain. The acknowledgement `+NXT` is also
/// a pull.
pub(super) fn is_pull(account: AccountId, subject: &[u8], payload: &[u8]) -> bool {
    let namespace = Namespace::of(account, subject);
    matches!(namespace, Namespace::JetStreamApi(call) if call.starts_with(b"CONSUMER.MSG.NEXT."))
        || (namespace == Namespace::Ack && payload.starts_with(b"+NXT"))
}

/// The part of a pull's subject that names the consumer. The subject of a `+NXT` ends with five
/// numbers that differ for each message.
pub(super) fn consumer_of(request: &ImportedRequest) -> &[u8] {
    let subject = request.subject.as_bytes();
    if Namespace::of(request.account, subject) != Namespace::Ack {
        return subject;
    }
    subject.rsplitn(6, |byte| *byte == b'.').nth(5).unwrap_or(subject)
}

fn key_of(request: &ImportedRequest, name: Name) -> Key {
    Key { account: request.account, reply: request.reply.as_bytes().into(), name }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sweeps_and_unsubscribes_examine_bounded_batches() {
        let mut pulls = ImportedPulls::default();
        let sweeps = (0..=CHECKS_MAX).filter_map(|number| {
            let reply = format!("inbox.{number:04}").into_bytes().into();
            let key = Key { account: AccountId::GLOBAL, reply, name: Name::default() };
            pulls.insert(key, SubscriptionId::at(number), Time::ZERO)
        });
        assert_eq!(sweeps.count(), 1);
        for expected in [CHECKS_MAX, 1, CHECKS_MAX] {
            let (batch, next) = pulls.begin_sweep();
            assert_eq!(batch.len(), expected);
            assert!(pulls.end_sweep(next, Time::ZERO).is_some());
        }
        for (filter, expected) in [("inbox.0007", 1), ("inbox.*", CHECKS_MAX), ("other.>", 0)] {
            assert_eq!(pulls.affected_by(AccountId::GLOBAL, filter.as_bytes()).len(), expected);
        }
        assert!(pulls.affected_by(AccountId(7), b">").is_empty());
    }
}
