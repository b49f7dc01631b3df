//! Routing responses back across gateways.
//!
//! A client in cluster A subscribes to a new inbox and at once sends a request to cluster B. The
//! response can be ready before B has heard of the interest in the inbox, and B would drop it. So
//! for 2 s after a subscription, a matching reply subject crosses a gateway with the prefix
//! `_GR_.<cluster>.<server>.`, which names the requester's server. A message to such a subject is
//! routed by the prefix, regardless of interest.
//!
//! The responder sees the reply subject without the prefix. Its server remembers a *mapping* from
//! that subject to the prefixed subject, and puts the prefix back on the response.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use foldhash::quality::FixedState;
use hashbrown::HashMap;
use ringmesh_base::ids::AccountId;
use ringmesh_base::subject::{self, Subject, SubjectBuf};
use ringmesh_ring::Time;

/// The time after which interest is assumed to have reached all clusters.
const KNOWN_AFTER: Duration = Duration::from_secs(2);
/// The limit on remembered subscriptions, since each request is compared with all of them. If more
/// than this were made in the last 2 s, every request gets the prefix.
const RECENT_MAX: usize = 64;
/// The limit on mappings per account. A response without a mapping is routed by interest.
const EXPECTED_MAX: usize = 1 << 16;

/// Recent subscriptions and reply mappings.
pub struct Replies {
    /// The prefix of this server; empty where it has no gateways.
    prefix: Box<[u8]>,
    /// Recent subscriptions, oldest first.
    recent: VecDeque<(Time, AccountId, Box<[u8]>)>,
    /// `recent` has overflowed, so all subjects count as recent until this time.
    all_until: Time,
    /// The mappings: prefixed reply subjects, by account and unprefixed subject.
    expected: HashMap<Box<[u8]>, Expected, FixedState>,
    /// The keys of `expected`, in order of expiry.
    order: VecDeque<(Time, AccountId, Box<[u8]>)>,
    /// Entries of `order` by account.
    counts: BTreeMap<AccountId, usize>,
}

/// A prefixed reply subject and its expiry.
type Expected = (SubjectBuf, Time);

impl Replies {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            prefix: Box::default(),
            recent: VecDeque::new(),
            all_until: Time::ZERO,
            expected: HashMap::with_hasher(FixedState::with_seed(seed)),
            order: VecDeque::new(),
            counts: BTreeMap::new(),
        }
    }

    /// Sets this server's prefix.
    pub fn set_prefix(&mut self, prefix: &[u8]) {
        if *self.prefix != *prefix {
            self.prefix = prefix.into();
        }
    }

    /// Records a new subscription.
    pub fn note_interest(&mut self, account: AccountId, filter: &[u8], now: Time) {
        self.expire_recent(now);
        if self.recent.len() == RECENT_MAX {
            self.all_until = now + KNOWN_AFTER;
        } else {
            self.recent.push_back((now + KNOWN_AFTER, account, filter.into()));
        }
    }

    fn expire_recent(&mut self, now: Time) {
        while self.recent.front().is_some_and(|(until, ..)| *until <= now) {
            self.recent.pop_front();
        }
    }

    /// The prefixed form of a reply subject. `None` if no subscription of the last 2 s matches it,
    /// or if it has a prefix already.
    pub(super) fn with_prefix(
        &mut self,
        account: AccountId,
        reply: &[u8],
        now: Time,
    ) -> Option<SubjectBuf> {
        if self.recent.is_empty() && self.all_until <= now {
            return None;
        }
        self.expire_recent(now);
        let is_match = |(_, of, filter): &(Time, AccountId, Box<[u8]>)| {
            *of == account && subject::matches(filter, reply)
        };
        let is_new = self.all_until > now || self.recent.iter().any(is_match);
        let has_prefix = subject::without_gateway_prefix(reply).is_some();
        (is_new && !has_prefix).then(|| SubjectBuf::new([&*self.prefix, reply].concat()))?.ok()
    }

    /// Records the mapping of a prefixed reply subject that is being delivered.
    pub(super) fn expect(&mut self, account: AccountId, reply: &[u8], now: Time) {
        let Some(unprefixed) = subject::without_gateway_prefix(reply) else { return };
        // JetStream routes a delivery with the reply `<ack subject>@<original subject>`. The client
        // sees and responds to only the ack subject, so cut the rest from both sides of the
        // mapping.
        let (_, unprefixed) = subject::delivered_as(b"", Some(unprefixed));
        let Some(unprefixed) = unprefixed else { return };
        self.expire_mappings(now);
        let count = self.counts.entry(account).or_default();
        if *count == EXPECTED_MAX {
            return;
        }
        let Ok(reply) = Subject::new(&reply[..subject::GATEWAY_PREFIX_LEN + unprefixed.len()])
        else {
            return;
        };
        *count += 1;
        let key = key(account, unprefixed);
        let until = now + KNOWN_AFTER;
        self.order.push_back((until, account, key.clone()));
        self.expected.insert(key, (reply.into(), until));
    }

    fn expire_mappings(&mut self, now: Time) {
        while self.order.front().is_some_and(|(until, ..)| *until <= now) {
            self.remove_oldest();
        }
    }

    fn remove_oldest(&mut self) {
        let Some((until, account, key)) = self.order.pop_front() else { return };
        self.counts.entry(account).and_modify(|count| *count -= 1);
        // A later request may have renewed the mapping, which then has a later expiry and stays.
        if self.expected.get(&key).is_some_and(|(_, now)| *now == until) {
            self.expected.remove(&key);
        }
    }

    /// Whether there are no mappings.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.expected.is_empty()
    }

    /// The prefixed subject for a client's response, if it has a mapping.
    pub fn prefixed_subject(
        &mut self,
        account: AccountId,
        subject: &[u8],
        now: Time,
    ) -> Option<SubjectBuf> {
        self.expire_mappings(now);
        self.expected.get(&key(account, subject)).map(|(reply, _)| reply.clone())
    }
}

fn key(account: AccountId, subject: &[u8]) -> Box<[u8]> {
    [&account.0.to_le_bytes()[..], subject].concat().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const G: AccountId = AccountId::GLOBAL;
    const PREFIX: &[u8] = b"_GR_.NUmM6c.P6govl.";

    fn at(millis: u64) -> Time {
        Time::from_nanos(millis * 1_000_000)
    }

    #[test]
    fn only_new_interest_needs_a_prefix() {
        let mut replies = Replies::new(7);
        replies.set_prefix(PREFIX);
        assert_eq!(replies.with_prefix(G, b"in.1", at(0)), None);
        replies.note_interest(G, b"in.*", at(0));
        assert_eq!(
            replies.with_prefix(G, b"in.1", at(1999)).unwrap().to_vec(),
            [PREFIX, b"in.1"].concat()
        );
        assert_eq!(replies.with_prefix(AccountId::SYSTEM, b"in.1", at(1)), None);
        assert_eq!(replies.with_prefix(G, b"out.1", at(1)), None);
        assert_eq!(replies.with_prefix(G, b"in.1", at(2000)), None);
    }

    #[test]
    fn all_replies_are_prefixed_when_recent_interest_overflows() {
        let mut replies = Replies::new(7);
        replies.set_prefix(PREFIX);
        for number in 0..=RECENT_MAX {
            replies.note_interest(G, format!("in.{number}").as_bytes(), at(5));
        }
        assert!(replies.recent.len() == RECENT_MAX);
        assert!(replies.with_prefix(G, b"other", at(6)).is_some());
        assert_eq!(replies.with_prefix(G, b"other", at(2005)), None);
    }

    #[test]
    fn reply_mapping_expires() {
        let mut replies = Replies::new(7);
        let prefixed = [PREFIX, b"in.1"].concat();
        replies.expect(G, b"in.1", at(0));
        assert!(replies.is_empty(), "it has no prefix");
        replies.expect(G, &prefixed, at(0));
        replies.expect(G, &prefixed, at(1000));
        assert_eq!(replies.prefixed_subject(G, b"in.1", at(2500)).unwrap().to_vec(), prefixed);
        assert_eq!(replies.prefixed_subject(AccountId::SYSTEM, b"in.1", at(2500)), None);
        assert_eq!(replies.prefixed_subject(G, b"in.1", at(3000)), None);
        assert!(replies.is_empty());
    }

    #[test]
    fn ack_subject_is_mapped_without_its_suffix() {
        let mut replies = Replies::new(7);
        let ack = b"$JS.ACK.S.C.1.1.1.17.0";
        replies.expect(G, &[PREFIX, ack, b"@s.a"].concat(), at(0));
        assert_eq!(
            replies.prefixed_subject(G, ack, at(1)).unwrap().to_vec(),
            [PREFIX, ack].concat()
        );
    }

    #[test]
    fn reply_mappings_are_bounded() {
        let mut replies = Replies::new(7);
        for number in 0..EXPECTED_MAX + 10 {
            replies.expect(G, &[PREFIX, format!("in.{number}").as_bytes()].concat(), at(0));
        }
        assert_eq!((replies.expected.len(), replies.order.len()), (EXPECTED_MAX, EXPECTED_MAX));
        assert_eq!(
            replies.prefixed_subject(G, format!("in.{EXPECTED_MAX}").as_bytes(), at(1)),
            None
        );
        replies.expect(AccountId::SYSTEM, &[PREFIX, b"in.0"].concat(), at(0));
        assert!(
            replies.prefixed_subject(AccountId::SYSTEM, b"in.0", at(1)).is_some(),
            "it is per account"
        );
    }
}
