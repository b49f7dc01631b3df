//! Decides which interest is exchanged over leaf node connections.
//!
//! A leaf node is sent the total interest of its account, minus the interest of its origin cluster.
//! Say L1 and L2 form a cluster, and both connect here. If a client of L1 subscribes to `orders`,
//! we do not tell L2, which reaches L1 over its own route.
//!
//! [`Advertiser`] decides what is sent, and [`judge_interest`] what is accepted. A new connection
//! first gets a sync. `Advertiser` and `judge_interest` run for every subscription, so they return
//! their decisions directly instead of building a list of actions.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use ringmesh_auth::permissions::{Permissions, namespace};
use ringmesh_base::ids::{AccountId, ConnId, ConnSlot};
use ringmesh_base::subject::{self, FilterBuf};
use ringmesh_proto::route::Interest;
use ringmesh_ring::Token;
use ringmesh_routing::router::{
    InterestKey, LocalInterest, OriginClusters, Sum, fence, is_jetstream_subject, must_announce,
};

use super::permissions::{GATEWAY_REPLIES, has_queue_rule, may_publish_to};
use super::registry::{Registry, lock};
use super::session::Leaf;
use crate::peer::{InterestTables, LOOP_PREFIX, SYNC_BATCH_SIZE, SyncCursor, weight_of};
use crate::{ConnectionKind, EngineOptions, Session, note_interest};

/// Caps the queue weight from a leaf node, so that sums cannot overflow. A larger group gets a
/// smaller share, but no message is lost.
const WEIGHT_MAX: u32 = 1 << 12;

/// Decides which interest the leaf node connections of a shard are sent.
#[derive(Default)]
pub struct Advertiser {
    /// The connections by account, so that a change visits only the connections of its own account.
    accounts: BTreeMap<AccountId, Vec<ConnSlot>>,
    len: usize,
    /// The connections that have yet to receive part of the existing interest.
    syncs: VecDeque<SyncCursor>,
    /// The earlier permissions of each connection whose sync has yet to withdraw the interest that
    /// only they let it see.
    replaced: BTreeMap<ConnSlot, Vec<Option<Arc<Permissions>>>>,
    /// The subjects that are advertised without subscribers (`implicit_interest`), as they were
    /// last added to the total. `None` until they are first needed.
    implicit: Option<Vec<(AccountId, FilterBuf)>>,
}

/// A change of the total interest.
#[derive(Clone, Copy, Debug)]
pub struct InterestChange<'a> {
    /// The interest that changed.
    pub key: InterestKey<'a>,
    /// The origin cluster, if leaf nodes caused the change.
    pub from: Option<u32>,
    /// The total before the change.
    pub before: Sum,
    /// The total after the change.
    pub after: Sum,
}

/// A read-only view of a connection that is sent interest.
pub struct Recipient<'a> {
    pub(super) account: AccountId,
    pub(super) leaf: &'a Leaf,
    pub(super) permissions: Option<&'a Permissions>,
    /// The part of the total that is withheld: the interest of the peer's origin cluster or, if the
    /// peer has asked not to learn of other leaf nodes (`isolate`), the interest of all leaf nodes.
    pub(super) withheld: &'a LocalInterest,
    /// The peer is a hub.
    pub(super) is_hub: bool,
}

impl<'a> Recipient<'a> {
    /// The view of a session; `None` unless it is a leaf node connection that has joined.
    pub fn of(
        session: &'a Session,
        tables: &'a InterestTables,
        origins: &'a OriginClusters,
    ) -> Option<Self> {
        let leaf = session.state.leaf().filter(|leaf| leaf.has_joined)?;
        let cluster = origins.get(leaf.cluster);
        Some(Self {
            account: session.account,
            leaf,
            permissions: session.permissions.as_deref(),
            withheld: if leaf.connect.isolate { &tables.leafs } else { &cluster.interest },
            is_hub: cluster.is_hub(),
        })
    }

    /// Whether the peer may learn of this interest.
    ///
    /// A fence group keeps a message from being stored twice. Say a hub sends a copy of a message
    /// to servers A and B, and the leader on A stores its copy. If B becomes the leader before its
    /// own copy arrives, that copy names only A's group, so B does not store it.
    ///
    /// Only a hub needs to know these groups. A leaf node sends just one copy to this cluster.
    fn may_see(&self, key: &InterestKey<'_>) -> bool {
        key.account == self.account
            && (!key.is_fence() || (self.is_hub && self.leaf.connect.is_ringmesh))
            && may_publish_to(self.leaf, self.permissions, key)
    }

    /// Whether the peer has been able to learn of this interest under `replaced` permissions.
    fn has_seen(&self, key: &InterestKey<'_>, replaced: &[Option<Arc<Permissions>>]) -> bool {
        let may_see = |permissions| Recipient { permissions, ..*self }.may_see(key);
        replaced.iter().map(Option::as_deref).any(may_see)
    }

    /// The subscriber count to advertise. A hub sees only this server's interest, because each
    /// member of this cluster has its own connection to it.
    fn weight(&self, total: Sum, withheld: Sum) -> u32 {
        if self.is_hub {
            total.own.saturating_sub(withheld.own)
        } else {
            total.all().saturating_sub(withheld.all())
        }
    }

    /// The new weight, if the peer must be told of a change.
    fn weight_after(&self, change: &InterestChange<'_>) -> Option<u32> {
        let is_withheld = |from: u32| from == self.leaf.cluster || self.leaf.connect.isolate;
        if change.from.is_some_and(is_withheld) || !self.may_see(&change.key) {
            return None;
        }
        let withheld = self.withheld.sum(change.key);
        let before = self.weight(change.before, withheld);
        let after = self.weight(change.after, withheld);
        must_announce(&change.key, before, after).then_some(after)
    }
}

impl Advertiser {
    /// Starts to send changes to a connection, and queues a sync of the existing interest.
    pub fn add(&mut self, account: AccountId, conn: Token) {
        self.accounts.entry(account).or_default().push(ConnSlot::of(conn));
        self.len += 1;
        self.start_sync(conn);
    }

    /// Stops sending to a connection. Returns whether it had been added.
    pub fn remove(&mut self, account: AccountId, slot: ConnSlot) -> bool {
        let Some(slots) = self.accounts.get_mut(&account) else { return false };
        let Some(position) = slots.iter().position(|other| *other == slot) else { return false };
        slots.remove(position);
        self.replaced.remove(&slot);
        if slots.is_empty() {
            self.accounts.remove(&account);
        }
        self.len -= 1;
        true
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// The connections of all accounts.
    pub fn slots(&self) -> Vec<ConnSlot> {
        self.accounts.values().flatten().copied().collect()
    }

    /// Calls `send` with the new weight for each connection that must learn of a change. Only the
    /// connections of the change's account are looked up with `recipient`.
    pub fn on_change<'a>(
        &self,
        change: &InterestChange<'_>,
        mut recipient: impl FnMut(ConnSlot) -> Option<Recipient<'a>>,
        mut send: impl FnMut(ConnSlot, u32),
    ) {
        for &slot in self.slots_of(change.key.account) {
            let Some(peer) = recipient(slot) else { continue };
            if let Some(weight) = peer.weight_after(change) {
                send(slot, weight);
            } else if let Some(replaced) = self.replaced.get(&slot)
                && change.after.all() == 0
                && peer.has_seen(&change.key, replaced)
            {
                // The interest has ended before the sync could withdraw it.
                send(slot, 0);
            }
        }
    }

    /// The connections of an account.
    pub fn slots_of(&self, account: AccountId) -> &[ConnSlot] {
        self.accounts.get(&account).map_or(&[], Vec::as_slice)
    }

    /// Queues a sync of all existing interest to a connection.
    pub fn start_sync(&mut self, conn: Token) {
        self.syncs.push_back(SyncCursor::new(conn));
    }

    /// Queues a sync to a connection whose permissions were `replaced`. It also withdraws the
    /// interest that the peer may no longer see, or the peer would never learn of its end.
    pub fn restart_sync(&mut self, conn: Token, replaced: Option<Arc<Permissions>>) {
        self.replaced.entry(ConnSlot::of(conn)).or_default().push(replaced);
        self.syncs.retain(|sync| sync.conn != conn);
        self.start_sync(conn);
    }

    /// The connection that [`continue_sync`](Self::continue_sync) serves next. It may have closed.
    pub fn next_sync(&self) -> Option<Token> {
        self.syncs.front().map(|sync| sync.conn)
    }

    /// Sends one batch of `total` to the connection of [`next_sync`](Self::next_sync), or abandons
    /// that sync if `recipient` is `None`. Syncs are served round-robin, so one call costs one
    /// batch however many are pending.
    pub fn continue_sync(
        &mut self,
        total: &LocalInterest,
        recipient: Option<Recipient<'_>>,
        mut send: impl FnMut(InterestKey<'_>, u32),
    ) {
        let (Some(mut sync), Some(recipient)) = (self.syncs.pop_front(), recipient) else { return };
        let batch = sync.advance(total, SYNC_BATCH_SIZE);
        let slot = ConnSlot::of(sync.conn);
        let replaced = self.replaced.get(&slot).map_or(&[][..], Vec::as_slice);
        for (key, sum) in total.range(batch.entries) {
            let is_visible = recipient.may_see(&key);
            if is_visible || recipient.has_seen(&key, replaced) {
                let weight = recipient.weight(sum, recipient.withheld.sum(key));
                if weight > 0 {
                    send(key, if is_visible { weight } else { 0 });
                }
            }
        }
        if batch.is_last {
            self.replaced.remove(&slot);
        } else {
            self.syncs.push_back(sync);
        }
    }

    /// The implicit interest that is part of the total; `None` if it has never been set.
    pub fn implicit(&self) -> Option<&[(AccountId, FilterBuf)]> {
        self.implicit.as_deref()
    }

    /// Replaces the implicit interest, and returns the changes to apply to the total. Additions
    /// come first, so that a subject which is in both lists is never withdrawn in between.
    pub fn set_implicit(
        &mut self,
        current: Vec<(AccountId, FilterBuf)>,
    ) -> Vec<(AccountId, FilterBuf, i32)> {
        let previous = self.implicit.replace(current.clone()).unwrap_or_default();
        if previous == current {
            return Vec::new();
        }
        let added = current.into_iter().map(|(account, subject)| (account, subject, 1));
        added.chain(previous.into_iter().map(|(account, subject)| (account, subject, -1))).collect()
    }
}

/// The subjects that are advertised without subscribers, such as mapping sources and imported
/// services.
pub fn implicit_interest(options: &EngineOptions) -> Vec<(AccountId, FilterBuf)> {
    let accounts = options.accounts.iter();
    accounts
        .flat_map(|(id, account)| {
            // An imported service on a JetStream subject is not advertised, unless the account lets
            // `$JS.API` cross its leaf node connections. A peer that shares our JetStream applies
            // its own imports of these subjects.
            let is_offered = move |subject: &&str| {
                account.shares_jetstream_api() || !is_jetstream_subject(id, subject.as_bytes())
            };
            let services = account.services.iter().map(|import| import.local()).filter(is_offered);
            let mapped = account.mappings.iter().map(|mapping| mapping.source());
            let replies = options.has_gateways().then_some(GATEWAY_REPLIES);
            // In a cluster the API is an implicit import, without a subscriber in the account.
            let has_api = account.jetstream && options.routes.enabled;
            let api = (has_api && account.shares_jetstream_api()).then_some("$JS.API.>");
            let subjects = services.chain(mapped).chain(replies).chain(api);
            subjects.filter_map(move |subject| Some((id, FilterBuf::new(subject).ok()?)))
        })
        .collect()
}

/// What a peer's `LS+` or `LS-` does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InterestVerdict<'a> {
    /// Set the peer's weight for the key, where 0 unsubscribes, and call [`record_interest`].
    Apply(InterestKey<'a>, u32),
    /// Do nothing.
    Ignore,
    /// Send `-ERR` for an invalid subject or queue group, and keep the connection.
    Invalid,
    /// Send `-ERR` for the subscription limit, and keep the connection.
    OverLimit,
    /// Report a permissions violation. It is fatal, because the leaf node was sent its permissions.
    Denied,
    /// The account's own loop detection subject has come back. Call
    /// [`Leafs::on_loop`](super::Leafs::on_loop).
    Loop,
}

/// Decides an `LS+` or `LS-`. `subscriptions_max` is the server's limit per connection, or 0 for
/// none.
pub fn judge_interest<'a>(
    interest: &Interest<'a>,
    session: &Session,
    subscriptions_max: usize,
) -> InterestVerdict<'a> {
    let Some(leaf) = session.state.leaf() else { return InterestVerdict::Ignore };
    let Ok(key) = InterestKey::new(session.account, interest.subject, interest.queue) else {
        return InterestVerdict::Invalid;
    };
    // A fence group is a queue group that is reserved for a stream's leader. A nats-server lets any
    // client join such a group, and that client would take messages away from the stream.
    if key.is_fence() && !leaf.connect.is_ringmesh {
        return InterestVerdict::Ignore;
    }
    if interest.add {
        if let Some(refusal) = refusal(interest, session, leaf) {
            return refusal;
        }
        let count = leaf.subscriptions;
        if (subscriptions_max > 0 && count as usize >= subscriptions_max)
            || session.limits.subscriptions.is_some_and(|max| count >= max)
        {
            return InterestVerdict::OverLimit;
        }
    }
    InterestVerdict::Apply(key, weight_of(interest, 1..=WEIGHT_MAX))
}

/// The verdict on a subscription that forms a loop or that the permissions forbid.
fn refusal(
    interest: &Interest<'_>,
    session: &Session,
    leaf: &Leaf,
) -> Option<InterestVerdict<'static>> {
    let Interest { subject, queue, .. } = *interest;
    // Each server advertises a unique `$LDS.` subject. If our own comes back, the leaf node
    // connections form a loop. The subjects of other servers bypass the permissions, because a loop
    // is detected only if every server passes them on.
    if subject.starts_with(LOOP_PREFIX) {
        let is_own = leaf.loop_subject.as_ref().is_some_and(|own| own.as_bytes() == subject);
        return is_own.then_some(InterestVerdict::Loop);
    }
    let permissions = session.permissions.as_ref()?;
    // Accept a wildcard subscription, any subscription of a hub, and one that may have crossed a
    // change of the permissions. The permissions are then applied to each message on delivery.
    if session.kind == ConnectionKind::OutboundLeaf
        || leaf.has_new_permissions
        || subject::has_wildcard(subject)
        || permissions.may_subscribe(subject, fence::for_permissions(queue))
    {
        return None;
    }
    // A leaf node does not compare a subscription's queue group with its permissions, and so may
    // pass on a subscription that they forbid. Ignore that subscription: closing the connection
    // would cut off all the leaf node's other clients.
    // The same holds below `$MQTT`, where a nats-server before 2.15.2 ignores the allow list.
    let is_excused = has_queue_rule(&permissions.rules().subscribe, subject)
        || namespace::has_mqtt_prefix(subject);
    Some(if is_excused { InterestVerdict::Ignore } else { InterestVerdict::Denied })
}

/// Records that the peer's weight for one key has gone from `before` to `after`.
pub fn record_interest(
    session: &mut Session,
    conn: ConnId,
    registry: &Mutex<Registry>,
    before: u32,
    after: u32,
) {
    let Some(leaf) = session.state.leaf_mut() else { return };
    note_interest(&mut leaf.subscriptions, before, after);
    // Record only the first subscription, which saves taking the lock again. If two servers dial
    // each other, the registry prefers the connection that already has subscriptions.
    if after > 0 && !std::mem::replace(&mut leaf.has_subscribed, true) {
        lock(registry).of(session.account).note_subscribed(conn, &leaf.connect);
    }
}
