//! The recipients of a message, and getting it there.
//!
//! The router knows subscriptions and links; it knows no protocol state of a peer and no ring. It
//! decides in two ways that give the same result: [`publish`](Router::publish) for one message, and
//! [`repeat`] for messages that repeat a control line, the common case of a stream.
//!
//! A message takes one hop between servers: what a route brought goes to clients only, on this shard
//! or on others.
//!
//! Invariant: a subscription is in its account's sublist exactly while it is in `subscriptions`.

mod cached_publish;
mod interest;
mod local;
pub mod mqtt;
mod permitted;
mod publish;
mod queue_group;
pub mod repeat;
mod replies;
mod retained;
mod shadows;
mod streams;
#[cfg(test)]
mod tests;
mod traced;

use std::sync::Arc;

use foldhash::quality::FixedState;
use slab::Slab;

use crate::auth::account::Accounts;
use crate::auth::permissions::{Permissions, Principal};
use crate::base::ids::{AccountId, ConnSlot, ShardId, ShardSet, SubscriptionId};
use crate::base::slot_index::SlotIndex;
use crate::base::subject::{self, Name, SharedName, Subject};
use crate::routing::outbound::{Link, PendingWatermarks};
use crate::routing::sublist::{Chosen, Sublist, SublistStats, Subscription};

pub use cached_publish::CachedPublish;
pub use interest::{InterestKey, WeightedInterest};
pub use local::{LocalInterest, Part, Sum, must_announce};
pub use publish::Delivery;
pub use replies::Replies;
pub use retained::{LostRoute, RETAINED_FOR, RetainedInterest, RouteLane};
pub use streams::{SESSIONS, is_of_sessions, is_of_streams, stays_in_cluster, subjects_of_streams};
pub use traced::{Hop, Hops, Offer, Refusal, Traced};

/// A message on its way to its recipients.
#[derive(Clone, Copy)]
pub struct Message<'a> {
    /// The account in which it was published.
    pub account: AccountId,
    /// Where it was published.
    pub subject: &'a Subject,
    /// Where an answer is wanted.
    pub reply: Option<&'a Subject>,
    /// How many bytes of the body are headers; `None` for a message without.
    pub header_len: Option<u32>,
    /// Headers, payload, and the line end after it.
    pub body: &'a [u8],
    /// The block that the body lies in from its first byte, when it has one of its own.
    pub block: Option<&'a Arc<Vec<u8>>>,
    /// Where it came from.
    pub origin: Origin<'a>,
    /// On whose authority it is published.
    pub principal: Principal,
    /// Its way is told.
    pub traced: Option<Traced>,
}

impl<'a> Message<'a> {
    /// The header block; empty for a message without headers.
    #[must_use]
    pub fn headers(&self) -> &'a [u8] {
        &self.body[..self.header_len.unwrap_or(0) as usize]
    }

    /// The same message with another principal.
    #[must_use]
    pub const fn sent_by(self, principal: Principal) -> Self {
        Self { principal, ..self }
    }

    /// The same message with another header length and body, if it has been rewritten.
    #[must_use]
    pub fn with_body(&self, rewritten: Option<&'a (u32, Vec<u8>)>) -> Self {
        let Some((header_len, body)) = rewritten else { return *self };
        Self { header_len: Some(*header_len).filter(|len| *len > 0), body, block: None, ..*self }
    }
}

/// Where a message came from.
#[derive(Clone, Copy, Debug)]
pub enum Origin<'a> {
    /// A client of this shard, by its link's slot.
    Client {
        /// The slot.
        slot: ConnSlot,
        /// Whether it wants its own messages.
        echo: bool,
    },
    /// Another server, by a route of this shard. It goes to clients only.
    Route {
        /// The queue groups that this server is to serve, between blanks.
        groups: &'a [u8],
        /// Only these groups want it: others have had it from the server that it came from first.
        passed_on: bool,
        /// The number of the cluster of the leaf node that it came from first.
        leaf_cluster: Option<u32>,
    },
    /// A leaf node of this shard.
    Leaf {
        /// Its link's slot.
        slot: ConnSlot,
        /// The queue groups that this side is to serve, between blanks.
        groups: &'a [u8],
    },
    /// A server of another cluster, by a gateway of this shard. It goes to no other cluster.
    Gateway {
        /// The queue groups that this cluster is to serve, between blanks.
        groups: &'a [u8],
    },
    /// Another shard, which left these queue groups to this one. It goes to no further shard.
    Shard {
        /// Groups that clients of this shard are to serve, between blanks.
        groups: &'a [u8],
        /// Groups that servers behind this shard's routes are to serve, between blanks.
        route_groups: &'a [u8],
        /// Only these groups want it: others have had it from the shard that it came from first.
        passed_on: bool,
        /// Another server sent it: it goes to clients only.
        routed: bool,
        /// Its publisher is this client, which does not want its own messages.
        except: Option<ConnSlot>,
    },
    /// The server itself.
    Internal,
}

/// Whether a list of queue groups names one.
fn is_named(groups: &[u8], group: &[u8]) -> bool {
    words(groups).any(|name| name == group)
}

/// The names in a list of queue groups. Invalid ones are skipped: no such group has a member.
pub fn names(groups: &[u8]) -> impl Iterator<Item = &Name> {
    words(groups).filter_map(|name| Name::new(name).ok())
}

fn words(groups: &[u8]) -> impl Iterator<Item = &[u8]> {
    groups.split(|byte| matches!(byte, b' ' | b'\t')).filter(|name| !name.is_empty())
}

impl Origin<'_> {
    /// Whether plain subscriptions get the message, too.
    const fn is_for_plain(&self) -> bool {
        !self.is_passed_on()
    }

    /// Whether only the queue groups that it names want the message.
    #[must_use]
    pub const fn is_passed_on(&self) -> bool {
        match self {
            Self::Route { passed_on, .. } | Self::Shard { passed_on, .. } => *passed_on,
            Self::Client { .. } | Self::Leaf { .. } | Self::Gateway { .. } | Self::Internal => {
                false
            }
        }
    }

    /// Whether another server has passed the message on because none of its clients could take it.
    const fn has_wandered(&self) -> bool {
        match self {
            Self::Route { passed_on, .. } => *passed_on,
            Self::Shard { passed_on, routed, .. } => *passed_on && *routed,
            Self::Client { .. } | Self::Leaf { .. } | Self::Gateway { .. } | Self::Internal => {
                false
            }
        }
    }

    /// Whether the message may go to other servers of the cluster.
    const fn may_leave(&self) -> bool {
        match self {
            Self::Client { .. } | Self::Leaf { .. } | Self::Gateway { .. } | Self::Internal => true,
            Self::Shard { routed, .. } => !*routed,
            Self::Route { .. } => false,
        }
    }

    /// Whether the message may go to other clusters.
    const fn may_leave_cluster(&self) -> bool {
        self.may_leave() && !matches!(self, Self::Gateway { .. })
    }

    /// Whether the message may go to other shards.
    const fn may_cross(&self) -> bool {
        !matches!(self, Self::Shard { .. })
    }

    /// The client or the leaf node of this shard that is the publisher.
    #[must_use]
    pub const fn client(&self) -> Option<ConnSlot> {
        match self {
            Self::Client { slot, .. } | Self::Leaf { slot, .. } => Some(*slot),
            Self::Route { .. } | Self::Gateway { .. } | Self::Shard { .. } | Self::Internal => None,
        }
    }

    /// The client of this shard that is the publisher, and does not want its own messages.
    fn left_out(&self) -> Option<ConnSlot> {
        match *self {
            Self::Client { slot, echo } => (!echo).then_some(slot),
            Self::Leaf { slot, .. } => Some(slot),
            Self::Shard { except, .. } => except,
            Self::Route { .. } | Self::Gateway { .. } | Self::Internal => None,
        }
    }
}

/// The recipients that a publisher's messages of this turn reached.
#[derive(Debug, Default)]
pub struct RecipientLoad {
    /// One of them at least keeps up.
    pub moving: bool,
    /// Those who do not, by their links' slots.
    pub slow: Vec<ConnSlot>,
    /// The socket of one of them refuses bytes, so that this turn's messages stay in memory.
    pub refused: bool,
    /// Routes for which more waits than may, of which this publisher's account is the most.
    pub over: Vec<ConnSlot>,
    /// An account whose JetStream queue they filled beyond its high-water mark.
    pub congested: Option<AccountId>,
}

/// Slow recipients that are remembered; with more of them, one at least will move again.
const LOAD_SLOW_MAX: usize = 64;

impl RecipientLoad {
    /// Forgets all recipients.
    pub fn clear(&mut self) {
        (self.moving, self.refused) = (false, false);
        self.slow.clear();
        self.over.clear();
        self.congested = None;
    }

    fn note(&mut self, slot: ConnSlot, link: &Link, slow: bool) {
        self.refused |= link.refused;
        if !slow {
            self.moving = true;
        } else if self.slow.last() != Some(&slot) && self.slow.len() < LOAD_SLOW_MAX {
            self.slow.push(slot);
        }
    }

    /// Notes how a route keeps up with an account's messages.
    fn note_route(
        &mut self,
        slot: ConnSlot,
        link: &Link,
        account: AccountId,
        marks: &PendingWatermarks,
    ) {
        self.note(slot, link, link.is_slow(account, marks));
        let is_over = link.pending_bytes() > marks.max && link.is_heaviest(account);
        if is_over && !self.over.contains(&slot) {
            self.over.push(slot);
        }
    }

    /// Whether one recipient at least keeps up, and no limit is near: the publisher need not wait.
    #[must_use]
    pub const fn is_light(&self) -> bool {
        self.moving && !self.refused && self.over.is_empty() && self.congested.is_none()
    }

    /// Whether there were recipients, and all of them are slow.
    #[must_use]
    pub fn all_slow(&self) -> bool {
        !self.moving && !self.slow.is_empty()
    }
}

/// Where else than to clients of this shard the last message goes.
#[derive(Debug, Default)]
pub struct RemoteTargets {
    /// Other shards whose plain subscriptions want it.
    pub shards: ShardSet,
    /// Routes, leaf nodes and gateways of this shard whose plain subscriptions want it, by their links' slots.
    pub routes: Vec<ConnSlot>,
    /// Queue groups that are served elsewhere.
    pub groups: Vec<(RemoteTarget, SharedName)>,
    /// Queue groups of a message that named some, of which a member took it.
    pub served: Vec<SharedName>,
}

/// A place other than this shard that serves a queue group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemoteTarget {
    /// A client of another shard.
    Shard(ShardId),
    /// A server behind a route of another shard.
    ShardRoutes(ShardId),
    /// The server behind a route or a gateway of this shard, or a leaf node of it, by its link's slot.
    Route(ConnSlot),
}

impl RemoteTargets {
    fn clear(&mut self) {
        self.shards = ShardSet::NONE;
        self.routes.clear();
        self.groups.clear();
        self.served.clear();
    }

    /// Whether a member of a queue group, which the message named, took it.
    #[must_use]
    pub fn is_served(&self, group: &[u8]) -> bool {
        self.served.iter().any(|name| **name == *group)
    }

    /// All other shards that get the message.
    #[must_use]
    pub fn all_shards(&self) -> ShardSet {
        self.groups.iter().fold(self.shards, |set, (target, _)| match target {
            RemoteTarget::Shard(shard) | RemoteTarget::ShardRoutes(shard) => {
                set | ShardSet::of(*shard)
            }
            RemoteTarget::Route(_) => set,
        })
    }
}

/// Subscriptions of the server itself from this number on get bodies with their line end.
pub const WITH_LINE_END: u32 = 1 << 31;

/// A message for the server itself.
#[derive(Clone, Debug)]
pub struct Delivered {
    /// The server's number for the subscription.
    pub subscription: u32,
    /// The account.
    pub account: AccountId,
    /// Where it was published.
    pub subject: Box<[u8]>,
    /// Where an answer is wanted.
    pub reply: Option<Box<[u8]>>,
    /// How many bytes of the body are headers.
    pub header_len: u32,
    /// Headers and payload.
    pub body: Box<[u8]>,
    /// The client of the server that published it, where the shard that it came to serves it.
    pub requester: Option<Requester>,
    /// On whose authority it was published.
    pub principal: Principal,
    /// Its way is told.
    pub traced: Option<Traced>,
}

impl Delivered {
    /// The bytes that it occupies while queued.
    #[must_use]
    pub fn memory_size(&self) -> usize {
        let reply = self.reply.as_ref().map_or(0, |reply| reply.len());
        size_of::<Self>() + self.subject.len() + reply + self.body.len()
    }
}

/// The client that asks the server itself for something.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requester {
    /// The client's number.
    pub cid: u64,
    /// The user that it logged in as; empty for none in particular.
    pub user: Box<str>,
    /// The permissions of its user, if it has any.
    pub permissions: Option<Arc<Permissions>>,
}

/// See the module's documentation.
pub struct Router {
    /// What is wanted, by account and subject.
    sublists: Vec<Sublist>,
    /// The accounts, for their names.
    accounts: Arc<Accounts>,
    /// All subscriptions; the sublists' members are slots of this.
    pub subscriptions: Slab<Subscription>,
    /// Subscriptions of others than clients and the server itself, by what they want.
    foreign: SlotIndex<SubscriptionId>,
    hasher: FixedState,
    /// Subscriptions that stand for others of another account.
    shadows: shadows::Shadows,
    /// The marks for bytes that wait for a client.
    pub marks: PendingWatermarks,
    /// The marks for bytes that wait for a route.
    pub route_marks: PendingWatermarks,
    /// The recipients that the current publisher reached.
    pub load: RecipientLoad,
    /// The cost of deliveries since this was last taken, in the unit of [`work`](crate::base::work).
    pub work: u64,
    /// Links whose queues a delivery would have taken over their limit: to be closed.
    pub overflowed: Vec<ConnSlot>,
    /// Subscriptions that have had their last message: to be removed.
    pub exhausted: Vec<SubscriptionId>,
    /// Messages of streams that clients must not have, by the subjects for their acknowledgements: the server sends
    /// these itself.
    pub settled: Vec<(AccountId, Box<[u8]>)>,
    /// Where else the last message goes.
    pub targets: RemoteTargets,
    /// Messages that the server itself wanted.
    pub inbox: Vec<Delivered>,
    /// When this turn began.
    pub now: ring::Time,
    /// Deliveries must be remembered for the log.
    pub trace: bool,
    /// Subscriptions that the last message was for, while they are remembered.
    pub offers: Vec<Offer>,
    /// Servers that a message went to whose way is told.
    pub hops: Hops,
    /// Messages are not delivered to recipients that are slow.
    pub drop_for_slow: bool,
    /// Deliveries that [`drop_for_slow`](Self::drop_for_slow) kept back.
    pub dropped: u64,
    /// Gateways to other clusters, the nearest first.
    pub gateways: Vec<ConnSlot>,
    /// There are other clusters; they may be behind another shard.
    pub has_gateways: bool,
    /// Answers to requests that cross gateways.
    pub replies: Replies,
    /// Filters of subjects that go to no other server, whatever wider interest it has.
    kept_here: Vec<String>,
    /// For picking members of queue groups.
    random: fastrand::Rng,
    /// Members of a queue group that did not take the message at hand.
    refused: Vec<Chosen>,
    /// The bytes of a run while it is copied to several recipients.
    scratch: Vec<u8>,
    seed: u64,
    is_cached: bool,
}

impl Router {
    /// A router without subscriptions; `seed` decides which queue members it picks.
    #[must_use]
    pub fn new(marks: PendingWatermarks, accounts: Arc<Accounts>, seed: u64) -> Self {
        let mut router = Self {
            sublists: Vec::new(),
            accounts: Arc::default(),
            subscriptions: Slab::new(),
            foreign: SlotIndex::default(),
            hasher: FixedState::with_seed(seed),
            shadows: shadows::Shadows::new(seed),
            marks,
            route_marks: marks,
            load: RecipientLoad::default(),
            work: 0,
            overflowed: Vec::new(),
            exhausted: Vec::new(),
            settled: Vec::new(),
            targets: RemoteTargets::default(),
            inbox: Vec::new(),
            now: ring::Time::ZERO,
            trace: false,
            offers: Vec::new(),
            hops: Hops::default(),
            drop_for_slow: false,
            dropped: 0,
            gateways: Vec::new(),
            has_gateways: false,
            replies: Replies::new(seed),
            kept_here: Vec::new(),
            random: fastrand::Rng::with_seed(seed),
            refused: Vec::new(),
            scratch: Vec::new(),
            seed,
            is_cached: true,
        };
        router.set_accounts(accounts);
        router
    }

    /// Learns which accounts there are; those that were there keep their numbers.
    pub fn set_accounts(&mut self, accounts: Arc<Accounts>) {
        let (seed, is_cached) = (self.seed, self.is_cached);
        self.sublists.resize_with(accounts.len(), || {
            let mut sublist = Sublist::new(seed);
            sublist.set_cached(is_cached);
            sublist
        });
        self.accounts = accounts;
    }

    /// Learns which subjects go to no other server. One may still want them, by a wildcard that holds
    /// others, too.
    pub fn keep_here(&mut self, filters: &[String]) {
        if self.kept_here != filters {
            self.kept_here = filters.to_vec();
            // The recipients of kept lines were found out by the old filters.
            self.sublists.iter_mut().for_each(Sublist::invalidate);
        }
    }

    /// Whether messages of a subject go to no other server.
    fn stays_here(&self, subject: &[u8]) -> bool {
        self.kept_here.iter().any(|filter| subject::matches(filter.as_bytes(), subject))
    }

    /// The accounts.
    #[must_use]
    pub fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    /// Keeps results of matches from now on, or does not.
    pub fn set_cached(&mut self, is_cached: bool) {
        self.is_cached = is_cached;
        self.sublists.iter_mut().for_each(|sublist| sublist.set_cached(is_cached));
    }

    /// The state of an account's interest: another number whenever something has changed.
    #[must_use]
    pub fn generation(&self, account: AccountId) -> u64 {
        self.sublists[account.index()].generation()
    }

    /// Notes that a subscription has changed in a way that makes kept results outdated.
    pub fn invalidate(&mut self, account: AccountId) {
        self.sublists[account.index()].invalidate();
    }

    /// Whether any subscriber, here or elsewhere, wants messages of that subject.
    pub fn has_interest(&mut self, account: AccountId, subject: &[u8]) -> bool {
        let matches = self.sublists[account.index()].matches(subject);
        !matches.plain.is_empty() || !matches.queues.is_empty()
    }

    /// Whether any subscriber wants messages of that subject; with a queue group, whether it has a member
    /// there.
    pub fn has_interest_in(
        &mut self,
        account: AccountId,
        subject: &[u8],
        queue: Option<&[u8]>,
    ) -> bool {
        let matches = self.sublists[account.index()].matches(subject);
        match queue {
            None => !matches.is_empty(),
            Some(name) => matches.queues.iter().any(|queue| *queue.name == *name),
        }
    }

    /// Whether a subscriber named just this subject, and no wildcard that matches it.
    #[must_use]
    pub fn has_subscription_to(&self, account: AccountId, subject: &[u8]) -> bool {
        self.sublists[account.index()].has_filter(subject)
    }

    /// Statistics of the accounts' tables, in the order of their numbers.
    pub fn account_stats(&self) -> impl Iterator<Item = SublistStats> {
        self.sublists.iter().map(Sublist::stats)
    }

    /// Statistics of all accounts' tables together.
    #[must_use]
    pub fn sublist_stats(&self) -> SublistStats {
        let mut all = SublistStats::default();
        self.sublists.iter().for_each(|sublist| all.merge(&sublist.stats()));
        all
    }
}
