//! Queue members on other shards that may refuse a message.
//!
//! Beside a nats-server, a shard must not pick such a member for a message that could not be
//! redirected. [`departures`](super::departures) has the reason.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringmesh_auth::account::imports::StreamImport;
use ringmesh_auth::permissions::Permissions;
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
        let withholds = |subject: &[u8]| permissions.withholds(subject, Some(group.as_bytes()));
        match import {
            Some(import) => import.rename(message.subject).is_none_or(|it| withholds(&it)),
            None => withholds(message.subject),
        }
    }

    /// Tells limits apart. The addresses are stable for as long as a clone of the limit is held.
    fn id(&self) -> LimitId {
        let Self::Denied(permissions, import) = self else { return None };
        Some((Arc::as_ptr(permissions).addr(), import.as_ref().map(|it| Arc::as_ptr(it).addr())))
    }
}

type LimitId = Option<(usize, Option<usize>)>;

/// The limited members of other shards, by the name of their group.
#[derive(Default)]
pub(super) struct LimitedMembers(BTreeMap<(ShardId, AccountId), BTreeMap<Box<[u8]>, Group>>);

/// The limited members that one shard has in the groups of one name.
#[derive(Default)]
struct Group {
    members: u32,
    by_limit: BTreeMap<LimitId, (Limit, u32)>,
}

impl LimitedMembers {
    /// Records that a shard has gained (`change` is 1) or lost (-1) a member.
    pub(super) fn count(
        &mut self,
        shard: ShardId,
        key: InterestKey<'_>,
        limit: Limit,
        change: i32,
    ) {
        let Some(name) = key.queue.map(Name::as_bytes) else { return };
        let groups = self.0.entry((shard, key.account)).or_default();
        let group = groups.entry(name.into()).or_default();
        group.members = group.members.saturating_add_signed(change);
        let id = limit.id();
        let (_, members) = group.by_limit.entry(id).or_insert((limit, 0));
        *members = members.saturating_add_signed(change);
        if *members == 0 {
            group.by_limit.remove(&id);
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
        // Each worker may have permissions of its own, so stop as soon as one is sure to accept.
        let Some(spare) = group.members.checked_sub(member.weight) else { return false };
        let mut accepting =
            group.by_limit.values().filter(|(limit, _)| !limit.may_refuse(message, name));
        accepting.try_fold(spare, |spare, (_, members)| spare.checked_sub(*members)).is_some()
    }
}
