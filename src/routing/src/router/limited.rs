//! Queue members on other shards that may refuse a message.
//!
//! A shard passes over another whose members are all denied a message, as nats-server passes over
//! such a client. Otherwise the message would be [redirected](super::redirect) from there, perhaps
//! to a leaf node although this cluster has a member for it. Where it
//! [could not be redirected](super::departures), the mere chance of a refusal is reason enough.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use ringmesh_auth::account::imports::StreamImport;
use ringmesh_auth::permissions::{Permissions, namespace};
use ringmesh_base::ids::{AccountId, ShardId};
use ringmesh_base::subject::{self, Name};

use super::{InterestKey, Message};

/// Why a member may refuse a message.
#[derive(Clone)]
pub enum Limit {
    /// It has an auto-unsubscribe limit, so any message may be one too many.
    Count,
    /// Its deny list may cover the subject.
    Denied {
        /// The permissions that have the list.
        permissions: Arc<Permissions>,
        /// The stream import that renames the subject first.
        import: Option<Arc<StreamImport>>,
        /// Whether the member also has an auto-unsubscribe limit.
        has_count: bool,
    },
}

/// How sure it is that a member refuses a message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Odds {
    None,
    Possible,
    Certain,
}

impl Limit {
    fn odds(&self, message: &Message<'_>, group: &Name) -> Odds {
        let Self::Denied { permissions, import, has_count } = self else { return Odds::Possible };
        let renamed = import.as_ref().map(|import| import.rename(message.subject));
        let routed = match &renamed {
            Some(Some(renamed)) => renamed,
            Some(None) => return Odds::Certain,
            None => message.subject,
        };
        let odds = |subject: &[u8]| {
            if permissions.withholds(subject, Some(group.as_bytes())) {
                Odds::Certain
            } else if *has_count || namespace::may_have_prefix(subject) {
                // Whether an alias is withheld depends on more than the deny list.
                Odds::Possible
            } else {
                Odds::None
            }
        };
        // A consumer's delivery is also checked under the stored subject.
        odds(routed).max(odds(routed.delivered_as(message.reply).0))
    }

    /// What tells limits apart. With JWTs, each worker has permissions of its own, and a message
    /// would be checked once for each of them if equal deny lists did not count as one.
    fn identity(&self) -> Option<(&[String], Option<*const StreamImport>, bool)> {
        let Self::Denied { permissions, import, has_count } = self else { return None };
        Some((&permissions.rules().subscribe.deny, import.as_ref().map(Arc::as_ptr), *has_count))
    }
}

impl Ord for Limit {
    fn cmp(&self, other: &Self) -> Ordering {
        self.identity().cmp(&other.identity())
    }
}

impl PartialOrd for Limit {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Limit {
    fn eq(&self, other: &Self) -> bool {
        self.identity() == other.identity()
    }
}

impl Eq for Limit {}

/// The limited members of other shards, by the name of their group.
#[derive(Default)]
pub(super) struct LimitedMembers(BTreeMap<(ShardId, AccountId), ByGroup>);

type ByGroup = BTreeMap<Box<[u8]>, BTreeMap<Limit, ByFilter>>;
type ByFilter = BTreeMap<Box<[u8]>, u32>;

impl LimitedMembers {
    /// Records that a shard has gained (`change` is 1) or lost (-1) a member.
    pub(super) fn count(
        &mut self,
        shard: ShardId,
        key: InterestKey<'_>,
        limit: &Limit,
        change: i32,
    ) {
        let Some(name) = key.queue.map(Name::as_bytes) else { return };
        // Such a member may refuse any message, so each message would be matched with its filter.
        let filter = if *limit == Limit::Count { b">" } else { key.subject.as_bytes() };
        let groups = self.0.entry((shard, key.account)).or_default();
        let limits = groups.entry(name.into()).or_default();
        let filters = limits.entry(limit.clone()).or_default();
        let members = filters.entry(filter.into()).or_default();
        *members = members.saturating_add_signed(change);
        if *members == 0 {
            filters.remove(filter);
        }
        if filters.is_empty() {
            limits.remove(limit);
        }
        if limits.is_empty() {
            groups.remove(name);
        }
        if groups.is_empty() {
            self.0.remove(&(shard, key.account));
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// How many of a shard's members of `group` refuse the message with at least these odds.
    pub(super) fn refusing(
        &self,
        shard: ShardId,
        message: &Message<'_>,
        group: &Name,
        odds: Odds,
    ) -> u32 {
        let groups = self.0.get(&(shard, message.account));
        let limits = groups.and_then(|groups| groups.get(group.as_bytes())).into_iter().flatten();
        limits
            .filter(|(limit, _)| limit.odds(message, group) >= odds)
            .flat_map(|(_, filters)| filters)
            .filter(|(filter, _)| subject::matches(filter, message.subject))
            .map(|(_, members)| members)
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_auth::permissions::{Lists, Rules};
    use ringmesh_base::subject::Subject;

    use super::*;
    use crate::router::{Origin, tests};

    fn message(subject: &str) -> Message<'_> {
        let subject = Subject::new(subject.as_bytes()).unwrap();
        Message { subject, ..tests::message(Origin::Internal) }
    }

    fn denying(subject: &str) -> Limit {
        let subscribe = Lists { allow: Vec::new(), deny: vec![subject.to_owned()] };
        let permissions = Arc::new(Permissions::new(Rules { subscribe, ..Rules::default() }));
        Limit::Denied { permissions, import: None, has_count: false }
    }

    #[test]
    fn a_member_counts_only_for_what_it_subscribes_to_and_may_refuse() {
        let members = [("job.*", "job.one"), ("job.*", "job.one"), ("mail.*", "*.one"), (">", "x")];
        let count = |limited: &mut LimitedMembers, change| {
            for (filter, denied) in members {
                let key = InterestKey::new(AccountId::GLOBAL, filter.as_bytes(), Some(b"q"));
                limited.count(ShardId(1), key.unwrap(), &denying(denied), change);
            }
        };
        let mut limited = LimitedMembers::default();
        count(&mut limited, 1);
        let refusing = |message| {
            let group = Name::new(b"q").unwrap();
            [Odds::Possible, Odds::Certain]
                .map(|odds| limited.refusing(ShardId(1), &message, group, odds))
        };
        assert_eq!(refusing(message("job.one")), [2, 2]);
        assert_eq!(refusing(message("job.two")), [0, 0]);
        assert_eq!(refusing(message("$MQTT.msgs.x")), [1, 0]);
        let reply = Subject::new(b"$JS.ACK.S.C.1.1.1.1.0@x").ok();
        assert_eq!(refusing(Message { reply, ..message("inbox") }), [1, 1]);

        count(&mut limited, -1);
        assert!(limited.is_empty());
    }
}
