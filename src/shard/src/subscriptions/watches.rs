//! Brief subscriptions to reply subjects, which draw a response through this shard.
//!
//! A queue member that responds through another connection can bypass the shard that chose it, and
//! then looks hung. The [balancer](ringmesh_routing::balance) tells the two apart by *watching* a
//! few of its requests. Such a subscription delivers nothing: the router only notes the response.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ringmesh_auth::permissions::namespace::may_have_prefix;
use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_base::subject;
use ringmesh_ring::Time;
use ringmesh_routing::balance::WATCH_ID;
use ringmesh_routing::router::InterestKey;

use crate::drivers::Subscriptions;

/// How long a reply subject is watched.
const LIFETIME: Duration = Duration::from_secs(5);
/// The most watches of one account on a shard. If one is refused, the balancer asks again with a
/// later request.
const PER_ACCOUNT_MAX: usize = 256;

/// The watches of one shard.
#[derive(Default)]
pub(crate) struct Watches {
    /// The expiry, account and subscription of each watch, earliest expiry first.
    open: VecDeque<(Time, AccountId, SubscriptionId)>,
    /// The number of open watches of each account.
    counts: BTreeMap<AccountId, usize>,
}

impl Watches {
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.open.front().map(|(end, ..)| *end)
    }

    /// Whether a tenant's reply subject may be watched. Interest in a wildcard or a reserved
    /// subject would attract other messages.
    fn admits(&self, account: AccountId, reply: &[u8]) -> bool {
        subject::is_valid_literal(reply)
            && !may_have_prefix(reply)
            && self.counts.get(&account).is_none_or(|count| *count < PER_ACCOUNT_MAX)
    }

    fn insert(&mut self, account: AccountId, id: SubscriptionId, now: Time) {
        self.open.push_back((now + LIFETIME, account, id));
        *self.counts.entry(account).or_default() += 1;
    }

    fn pop_ended(&mut self, now: Time) -> Option<SubscriptionId> {
        let (_, account, id) = *self.open.front().filter(|(end, ..)| *end <= now)?;
        self.open.pop_front();
        self.counts.entry(account).and_modify(|count| *count -= 1);
        Some(id)
    }
}

impl Subscriptions<'_> {
    /// Ends expired watches, and starts those that the balancer has asked for. This must run before
    /// the turn's interest is sent, or a response could be routed before its watch is known.
    #[inline]
    pub(crate) fn update_watches(&mut self) {
        while let Some(id) = self.routing.watches.pop_ended(self.cx.now) {
            self.unsubscribe_internal(id);
        }
        while let Some((account, reply)) = self.routing.router.balancer.take_watch() {
            if self.routing.watches.admits(account, &reply)
                && let Ok(key) = InterestKey::plain(account, &reply)
            {
                self.announce(key, 1);
                let id = self.subscribe_internal(WATCH_ID, key);
                self.routing.watches.insert(account, id, self.cx.now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watches_are_literal_and_bounded_per_account() {
        let mut watches = Watches::default();
        for reply in ["inbox.*", ">", "$KV.bucket.key"] {
            assert!(!watches.admits(AccountId::GLOBAL, reply.as_bytes()), "{reply}");
        }
        for id in (0..PER_ACCOUNT_MAX).map(SubscriptionId::at) {
            watches.insert(AccountId::GLOBAL, id, Time::ZERO);
        }
        assert!(!watches.admits(AccountId::GLOBAL, b"inbox"));
        assert!(watches.admits(AccountId::SYSTEM, b"inbox"));
        assert_eq!(watches.pop_ended(Time::ZERO), None);
        assert_eq!(watches.pop_ended(Time::ZERO + LIFETIME), Some(SubscriptionId::at(0)));
        assert!(watches.admits(AccountId::GLOBAL, b"inbox"));
    }
}
