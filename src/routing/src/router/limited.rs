//! Queue members on other shards that may refuse a message.
//!
//! Beside a nats-server, a shard must not pick such a member for a message that could not be
//! redirected. [`departures`](super::departures) has the reason.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use ringmesh_auth::account::imports::StreamImport;
use ringmesh_auth::permissions::{Permissions, namespace};
use ringmesh_base::ids::{AccountId, ShardId};
use ringmesh_base::subject::Name;

use super::{InterestKey, Message};
use crate::sublist::Member;

/// Why a member may refuse a message.
#[derive(Clone)]
pub enum Limit {
    /// It has an auto-unsubscribe limit, so any message may be one too many.
    Count,
    /// Its deny list may cover the subject, as its stream import renames it, if it has one.
    Denied(Arc<Permissions>, Option<Arc<StreamImport>>),
}

impl Limit {
    fn may_refuse(&self, message: &Message<'_>, group: &Name) -> bool {
        let Self::Denied(permissions, import) = self else { return true };
        let renamed = import.as_ref().map(|import| import.rename(message.subject));
        let routed = match &renamed {
            Some(Some(renamed)) => renamed,
            Some(None) => return true,
            None => message.subject,
        };
        // A consumer's delivery is also checked under the stored subject. Whether an alias is
        // withheld depends on more than the deny list, so assume that it is.
        let (delivered, _) = routed.delivered_as(message.reply);
        [routed, delivered].into_iter().any(|subject| {
            namespace::may_have_prefix(subject)
                || permissions.withholds(subject, Some(group.as_bytes()))
        })
    }

    /// What tells limits apart. With JWTs, each worker has permissions of its own, and a message
    /// would be checked once for each of them if equal deny lists did not count as one.
    fn identity(&self) -> Option<(&[String], Option<*const StreamImport>)> {
        let Self::Denied(permissions, import) = self else { return None };
        Some((&permissions.rules().subscribe.deny, import.as_ref().map(Arc::as_ptr)))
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
pub(super) struct LimitedMembers(BTreeMap<(ShardId, AccountId), BTreeMap<Box<[u8]>, Group>>);

/// The limited members that one shard has in the groups of one name.
#[derive(Default)]
struct Group {
    members: u32,
    by_limit: BTreeMap<Limit, u32>,
}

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
        let groups = self.0.entry((shard, key.account)).or_default();
        let group = groups.entry(name.into()).or_default();
        group.members = group.members.saturating_add_signed(change);
        let members = group.by_limit.entry(limit.clone()).or_default();
        *members = members.saturating_add_signed(change);
        if *members == 0 {
            group.by_limit.remove(limit);
        }
        if group.members == 0 {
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

    /// Whether all the clients that `member` stands for on another shard may refuse the message.
    pub(super) fn may_all_refuse(
        &self,
        (shard, member): (ShardId, Member),
        message: &Message<'_>,
        name: &Name,
    ) -> bool {
        let group = self.0.get(&(shard, message.account)).and_then(|all| all.get(name.as_bytes()));
        let Some(group) = group else { return false };
        // If more than `spare` of the limited members accept, too few are left to be all of them.
        let Some(spare) = group.members.checked_sub(member.weight) else { return false };
        let mut accepting =
            group.by_limit.iter().filter(|(limit, _)| !limit.may_refuse(message, name));
        accepting.try_fold(spare, |spare, (_, members)| spare.checked_sub(*members)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_auth::permissions::{Lists, Rules};
    use ringmesh_base::ids::SubscriptionId;
    use ringmesh_base::subject::Subject;

    use super::*;
    use crate::router::{Origin, tests};

    fn message(subject: &str) -> Message<'_> {
        let subject = Subject::new(subject.as_bytes()).unwrap();
        Message { subject, ..tests::message(Origin::Internal) }
    }

    fn denying(subject: &str) -> Limit {
        let subscribe = Lists { allow: Vec::new(), deny: vec![subject.to_owned()] };
        Limit::Denied(Arc::new(Permissions::new(Rules { subscribe, ..Rules::default() })), None)
    }

    #[test]
    fn a_shard_is_avoided_only_if_none_of_its_members_is_sure_to_accept() {
        let key = InterestKey::new(AccountId::GLOBAL, b">", Some(b"q")).unwrap();
        let mut limited = LimitedMembers::default();
        for denied in ["job.one", "job.one", "job.two"] {
            limited.count(ShardId(1), key, &denying(denied), 1);
        }
        let is_avoided = |limited: &LimitedMembers, weight, message: Message<'_>| {
            let member = Member { id: SubscriptionId::at(0), weight };
            limited.may_all_refuse((ShardId(1), member), &message, key.queue.unwrap())
        };
        assert!(!is_avoided(&limited, 3, message("job.one")));

        limited.count(ShardId(1), key, &denying("job.two"), -1);
        assert!(is_avoided(&limited, 2, message("job.one")));
        assert!(!is_avoided(&limited, 2, message("job.two")));
        assert!(!is_avoided(&limited, 3, message("job.one")), "the third has no limit");
        assert!(is_avoided(&limited, 2, message("$MQTT.msgs.job.one")));
        let reply = Subject::new(b"$JS.ACK.S.C.1.1.1.1.0@job.one").ok();
        assert!(is_avoided(&limited, 2, Message { reply, ..message("inbox") }));

        limited.count(ShardId(1), key, &denying("job.one"), -2);
        assert!(limited.is_empty());
    }
}
