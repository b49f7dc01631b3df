//! Interest retained from disconnected routes.
//!
//! Retained interest is not used for routing. It is restored only if the same server reconnects on
//! the same lane and sends a matching [`Digest`], so stale or missing entries are harmless.
//!
//! All shards share the entries, because the route may reconnect to any of them. They are bounded
//! by [`RETAINED_FOR`], by count and by size.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use base::ids::AccountId;
use base::subject::Name;
use proto::route::Digest;
use ring::Time;

use super::WeightedInterest;
use crate::sublist::Subscription;

/// The accounts that a route carries.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RouteLane {
    /// The accounts that hash to this pool index.
    Pool(u16),
    /// One pinned account, which control lines omit.
    Account(String),
    /// All accounts, because the peer does not support pooling.
    Unpooled,
}

/// The retention time. The two ends may detect a partition up to one PING interval apart.
pub const RETAINED_FOR: Duration = Duration::from_secs(30);
/// Enough for a cluster of 250 servers with the default pool size.
const CONNECTIONS_MAX: usize = 1024;
/// About half a million typical subscriptions. Interest beyond this is resent.
const BYTES_MAX: usize = 64 << 20;
/// The size of an entry without its strings, including allocator overhead.
const ENTRY_BYTES: usize = size_of::<WeightedInterest>() + 32;

/// The interest of a disconnected route.
#[derive(Debug)]
pub struct LostRoute {
    /// The server's id.
    pub remote_id: Box<str>,
    /// The accounts that it carried.
    pub lane: RouteLane,
    /// The expiry time.
    pub until: Time,
    accounts: BTreeMap<AccountId, Vec<WeightedInterest>>,
    bytes: usize,
}

/// Retained interest by server and lane.
#[derive(Debug, Default)]
pub struct RetainedInterest {
    lost: BTreeMap<(Box<str>, RouteLane), Entry>,
    bytes: usize,
}

#[derive(Debug)]
struct Entry {
    until: Time,
    /// `None` if the interest exceeded the size limit.
    lost: Option<Arc<LostRoute>>,
    /// Accounts that have already been looked up.
    taken: BTreeSet<AccountId>,
}

impl LostRoute {
    /// Retains the subscriptions of a route that was torn down at `now`.
    #[must_use]
    pub fn new(remote_id: &str, lane: &RouteLane, wanted: Vec<Subscription>, now: Time) -> Self {
        let (mut accounts, mut bytes) = (BTreeMap::<_, Vec<_>>::new(), 0);
        for Subscription { account, subject, queue, weight, .. } in wanted {
            bytes += ENTRY_BYTES + subject.len() + queue.as_ref().map_or(0, |queue| queue.len());
            let interest = WeightedInterest { account, subject, queue, weight };
            accounts.entry(account).or_default().push(interest);
        }
        let (remote_id, lane, until) = (remote_id.into(), lane.clone(), now + RETAINED_FOR);
        Self { remote_id, lane, until, accounts, bytes }
    }

    /// The interest in an account, if it matches the digest.
    #[must_use]
    pub fn matching(&self, account: AccountId, digest: &Digest) -> Option<&[WeightedInterest]> {
        let wanted = self.accounts.get(&account)?;
        // The count detects most mismatches cheaply.
        if wanted.len() != digest.count as usize {
            return None;
        }
        let mut own = Digest::new(digest.seed);
        wanted.iter().for_each(|one| {
            own.add(&one.subject, one.queue.as_deref().map(Name::as_bytes), one.weight)
        });
        (own == *digest).then_some(wanted)
    }
}

impl RetainedInterest {
    /// Records a disconnected route. Returns whether its interest fits the limits.
    pub fn insert(&mut self, lost: Arc<LostRoute>, now: Time) -> bool {
        self.expire(now);
        let key = (lost.remote_id.clone(), lost.lane.clone());
        self.remove(&key);
        if self.lost.len() >= CONNECTIONS_MAX {
            return false;
        }
        let (until, fits) = (lost.until, self.bytes + lost.bytes <= BYTES_MAX);
        let lost = fits.then_some(lost);
        self.bytes += lost.as_ref().map_or(0, |lost| lost.bytes);
        self.lost.insert(key, Entry { until, lost, taken: BTreeSet::new() });
        fits
    }

    /// Whether this route disconnected recently, so that the peer may have retained our interest.
    #[must_use]
    pub fn was_lost(&self, remote_id: &str, lane: &RouteLane, now: Time) -> bool {
        let entry = self.lost.get(&(remote_id.into(), lane.clone()));
        entry.is_some_and(|entry| now < entry.until)
    }

    /// Looks up a route's interest, at most once per account, so that repeated digests cost
    /// nothing.
    pub fn take(
        &mut self,
        remote_id: &str,
        lane: &RouteLane,
        account: AccountId,
        now: Time,
    ) -> Option<Arc<LostRoute>> {
        let entry = self.lost.get_mut(&(remote_id.into(), lane.clone()))?;
        let is_due = now < entry.until && entry.taken.insert(account);
        entry.lost.clone().filter(|_| is_due)
    }

    /// Removes expired entries.
    pub fn expire(&mut self, now: Time) {
        let bytes = &mut self.bytes;
        self.lost.retain(|_, entry| {
            let stays = now < entry.until;
            if !stays {
                *bytes -= entry.bytes();
            }
            stays
        });
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    fn remove(&mut self, key: &(Box<str>, RouteLane)) {
        if let Some(entry) = self.lost.remove(key) {
            self.bytes -= entry.bytes();
        }
    }
}

impl Entry {
    fn bytes(&self) -> usize {
        self.lost.as_ref().map_or(0, |lost| lost.bytes)
    }
}

#[cfg(test)]
mod tests {
    use base::ids::ConnSlot;
    use base::subject::valid;

    use super::*;
    use crate::sublist::Owner;

    const ACCOUNT: AccountId = AccountId::GLOBAL;
    const LANE: RouteLane = RouteLane::Pool(1);

    fn subscription(subject: &str, queue: Option<&str>, weight: u32) -> Subscription {
        Subscription {
            owner: Owner::Route(ConnSlot::at(3)),
            account: ACCOUNT,
            weight,
            sid: Box::default(),
            subject: valid::filter(subject.as_bytes()).into(),
            queue: queue.map(|queue| valid::name(queue.as_bytes()).into()),
            max: 0,
            delivered: 0,
        }
    }

    fn lost(id: &str, subjects: &[&str], now: Time) -> Arc<LostRoute> {
        let wanted = subjects.iter().map(|subject| subscription(subject, None, 1)).collect();
        Arc::new(LostRoute::new(id, &LANE, wanted, now))
    }

    fn digest(subjects: &[&str]) -> Digest {
        let mut digest = Digest::new(9);
        subjects.iter().for_each(|subject| digest.add(subject.as_bytes(), None, 1));
        digest
    }

    #[test]
    fn retained_interest_is_returned_once_for_the_same_route() {
        let (mut kept, now) = (RetainedInterest::default(), Time::ZERO);
        kept.insert(lost("A", &["a", "b"], now), now);
        assert!(kept.was_lost("A", &LANE, now));
        assert!(!kept.was_lost("B", &LANE, now), "another server");
        assert!(kept.take("B", &LANE, ACCOUNT, now).is_none());
        assert!(kept.take("A", &RouteLane::Pool(2), ACCOUNT, now).is_none(), "another connection");
        let found = kept.take("A", &LANE, ACCOUNT, now).unwrap();
        assert_eq!(found.matching(ACCOUNT, &digest(&["b", "a"])).map(<[_]>::len), Some(2));
        assert!(kept.take("A", &LANE, ACCOUNT, now).is_none(), "a second time");
        assert!(kept.take("A", &LANE, AccountId::SYSTEM, now).is_some(), "of another account");
    }

    #[test]
    fn only_identical_interest_matches_the_digest() {
        let lost = lost("A", &["a", "b"], Time::ZERO);
        for other in [&["a"][..], &["a", "b", "c"], &["a", "c"], &[]] {
            assert_eq!(lost.matching(ACCOUNT, &digest(other)), None, "{other:?}");
        }
        assert_eq!(lost.matching(AccountId::SYSTEM, &digest(&["a", "b"])), None);
        let queued = [subscription("a", Some("q"), 2)].into();
        let lost = LostRoute::new("A", &LANE, queued, Time::ZERO);
        for (weight, same) in [(2, true), (3, false)] {
            let mut digest = Digest::new(9);
            digest.add(b"a", Some(b"q"), weight);
            assert_eq!(lost.matching(ACCOUNT, &digest).is_some(), same, "{weight}");
        }
    }

    #[test]
    fn retained_interest_expires() {
        let (mut kept, start) = (RetainedInterest::default(), Time::ZERO);
        kept.insert(lost("A", &["a"], start), start);
        let late = start + RETAINED_FOR;
        assert!(!kept.was_lost("A", &LANE, late) && kept.take("A", &LANE, ACCOUNT, late).is_none());
        kept.expire(late);
        assert!(kept.lost.is_empty() && kept.bytes == 0);
    }

    #[test]
    fn second_disconnect_replaces_the_entry() {
        let (mut kept, now) = (RetainedInterest::default(), Time::ZERO);
        kept.insert(lost("A", &["a"], now), now);
        kept.take("A", &LANE, ACCOUNT, now);
        kept.insert(lost("A", &["a", "b"], now), now);
        let found = kept.take("A", &LANE, ACCOUNT, now).unwrap();
        assert!(found.matching(ACCOUNT, &digest(&["a", "b"])).is_some());
        assert_eq!(kept.bytes, found.bytes);
    }

    #[test]
    fn retained_interest_is_bounded() {
        let (mut kept, now) = (RetainedInterest::default(), Time::ZERO);
        let large = |id| {
            let filter = "x".repeat(8192);
            let wanted =
                (0..BYTES_MAX / 2 / filter.len()).map(|_| subscription(&filter, None, 1)).collect();
            Arc::new(LostRoute::new(id, &LANE, wanted, now))
        };
        assert!(kept.insert(large("A"), now));
        assert!(!kept.insert(large("B"), now));
        assert!(kept.bytes <= BYTES_MAX);
        assert!(kept.was_lost("B", &LANE, now), "that it was there is known");
        assert!(kept.take("B", &LANE, ACCOUNT, now).is_none(), "but not what it wanted");
        for number in 0..2 * CONNECTIONS_MAX {
            kept.insert(lost(&number.to_string(), &["a"], now), now);
        }
        assert_eq!(kept.lost.len(), CONNECTIONS_MAX);
        kept.clear();
        assert!(kept.lost.is_empty() && kept.bytes == 0);
    }
}
