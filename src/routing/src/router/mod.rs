//! Subject matching and fan-out.
//!
//! The `Router` holds the subscriptions that one shard knows, in one sublist per account. Given a
//! `Message`, the router finds the matching subscriptions and appends the encoded message to the
//! outbound queues of their connections. It does no I/O. It has two paths with the same result:
//! [`publish`](Router::publish) for one message, and [`repeat`] for consecutive messages with the
//! same control line.
//!
//! The `Origin` of a message decides where the message may go next. In a cluster a message takes
//! one hop: if server A sends it to B, then B does not pass it on to C, because A has sent C a copy
//! too. The same holds between the shards of a server.
//!
//! The first shard or server also chooses who serves each queue group, and names those groups in
//! the copy that it sends. If the group's last member there has left in the meantime, the receiver
//! redirects the message.
//!
//! Invariant: a subscription is in its account's sublist exactly while it is in `subscriptions`.
//! The exception is a proxy (see `interest`).

mod adapter;
mod balanced;
mod cached_publish;
mod departures;
mod directory;
pub mod fence;
mod forward;
mod indexed;
mod interest;
mod internal;
mod limited;
mod load;
mod local;
mod local_subjects;
mod origin;
mod outcome;
mod permission_cache;
mod publish;
mod queue_group;
mod redirect;
pub mod repeat;
mod replies;
mod shadows;
mod sublists;
#[cfg(test)]
mod tests;
mod traced;
mod trail;
mod tried;

use std::collections::BTreeMap;
use std::sync::Arc;

use foldhash::quality::FixedState;
use hashbrown::HashMap;
use ringmesh_auth::account::Accounts;
use ringmesh_auth::permissions::{Permissions, Principal};
use ringmesh_base::api;
use ringmesh_base::ids::{AccountId, ConnSlot, ShardId, SubscriptionId};
use ringmesh_base::slot_index::SlotIndex;
use ringmesh_base::subject::{self, Name, Subject};
use ringmesh_proto::headers;
use ringmesh_ring::Block;
use slab::Slab;

use self::sublists::Sublists;
use self::trail::Trail;
use crate::balance::Balancer;
use crate::outbound::PendingWatermarks;
use crate::sublist::{Chosen, Owner, Sublist, SublistStats, Subscription};

pub use adapter::{Adapter, Outlet};
pub use cached_publish::{CachedPublish, Recipient};
pub use departures::{Departures, LimitedInterest};
pub use directory::{Directory, Peer};
pub use interest::{AsKey, InterestKey, WeightedInterest};
pub use internal::{InternalId, JetStreamSubscription};
pub use limited::Limit;
pub use load::{Addition, Congestion, RecipientLoad};
pub use local::{LocalInterest, Part, Sum, must_announce};
pub use local_subjects::{
    SESSIONS, Sharing, crosses_gateway, is_jetstream_subject, is_mqtt_session_subject,
    jetstream_subjects, stays_in_domain,
};
pub use origin::{Cluster, OriginClusters, Provenance, UNNAMED};
pub use outcome::{Delivery, Outcome};
pub use redirect::{Detours, Redirect};
pub use replies::Replies;
pub use shadows::ImportingStream;
pub use traced::{Forwarded, Hop, Hops, Offer, Refusal, Traced};
pub use trail::is_trail;
pub use tried::Tried;

/// A message that is being published.
#[derive(Clone, Copy)]
pub struct Message<'a> {
    /// The account in which the message was published.
    pub account: AccountId,
    /// The subject.
    pub subject: &'a Subject,
    /// The reply subject.
    pub reply: Option<&'a Subject>,
    /// The length of the header block; `None` without headers.
    pub header_len: Option<u32>,
    /// Headers, payload and CRLF.
    pub body: &'a [u8],
    /// The reference-counted block that starts with the body, if there is such a block. Recipients
    /// of a large body share the block instead of copying the body.
    pub block: Option<&'a Arc<Block>>,
    /// Where the message came from.
    pub origin: Origin<'a>,
    /// Who publishes the message: a client, a leaf node, or a part of the server.
    pub principal: Principal,
    /// The message's trace, if it is traced.
    pub traced: Option<Traced>,
}

impl<'a> Message<'a> {
    /// The header block; empty for a message without headers.
    #[must_use]
    pub fn headers(&self) -> &'a [u8] {
        &self.body[..self.header_len.unwrap_or(0) as usize]
    }

    /// Whether the message is only traced, and not delivered.
    #[must_use]
    #[inline]
    pub fn is_trace_only(&self) -> bool {
        self.traced.is_some_and(|traced| traced.is_trace_only)
    }

    /// The same message with another principal.
    #[must_use]
    pub const fn sent_by(self, principal: Principal) -> Self {
        Self { principal, ..self }
    }

    /// The header length and body with tracing disabled, so that later servers do not trace it.
    #[must_use]
    pub fn untraced_body(&self) -> (u32, Vec<u8>) {
        let header_len = self.header_len.unwrap_or(0);
        headers::with(self.body, header_len, headers::TRACE_DEST, headers::TRACE_DISABLED)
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
        /// The slot of the client's link.
        slot: ConnSlot,
        /// Whether the client receives its own messages.
        echo: bool,
    },
    /// A route of this shard.
    Route {
        /// The queue groups to serve, separated by spaces.
        groups: &'a [u8],
        /// Whether the message was redirected, in which case only the named groups receive it.
        is_redirected: bool,
        /// The origin cluster, if the message came from a leaf node.
        leaf_cluster: Option<&'a Name>,
        /// The [`fence`] groups that take the message. These are the queue groups in which stream
        /// leaders subscribe, so that a new leader gets no message from before its election.
        fencing: fence::Fencing,
    },
    /// A leaf node of this shard.
    Leaf {
        /// The slot of the connection's link.
        slot: ConnSlot,
        /// The leaf node's origin cluster; `None` for a hub.
        cluster: Option<&'a Name>,
        /// The queue groups to serve, separated by spaces; `None` for all.
        groups: Option<&'a [u8]>,
        /// Whether the message was redirected, in which case only the named groups receive it.
        is_redirected: bool,
        /// The [`fence`] groups that take the message. These are the queue groups in which stream
        /// leaders subscribe, so that a new leader gets no message from before its election.
        fencing: fence::Fencing,
    },
    /// A hub connected to this shard sent a request, and a service import has republished the
    /// request in another account.
    HubRequest {
        /// The slot of the connection's link.
        slot: ConnSlot,
        /// The name of the hub's cluster, if it has one.
        hub: Option<&'a Name>,
    },
    /// A gateway. The message is not forwarded to other gateways.
    Gateway {
        /// The queue groups to serve, separated by spaces.
        groups: &'a [u8],
        /// Whether the message was redirected, in which case only the named groups receive it.
        is_redirected: bool,
    },
    /// Another shard. The message is not forwarded to further shards.
    Shard {
        /// The queue groups for this shard's clients, leaf nodes or gateways, separated by spaces.
        groups: &'a [u8],
        /// The queue groups for this shard's routes, separated by spaces.
        route_groups: &'a [u8],
        /// Whether the message was redirected, in which case only the named groups receive it.
        redirect: Redirect,
        /// The shards that have redirected the message, and their best link.
        tried: Tried,
        /// How the message entered the server.
        provenance: Provenance<'a>,
        /// The publisher, if it is on this shard and has disabled echo.
        except: Option<ConnSlot>,
    },
    /// The server itself.
    Internal,
}

/// Whether a list of queue groups contains `group`.
fn is_named(groups: &[u8], group: &[u8]) -> bool {
    words(groups).any(|name| name == group)
}

/// The names in a list of queue groups. A trail is skipped, and so are invalid names, since nobody
/// can have joined such a group.
pub fn names(groups: &[u8]) -> impl Iterator<Item = &Name> + Clone {
    words(groups).filter(|word| !is_trail(word)).filter_map(|name| Name::new(name).ok())
}

fn words(groups: &[u8]) -> impl Iterator<Item = &[u8]> + Clone {
    groups.split(|byte| matches!(byte, b' ' | b'\t')).filter(|name| !name.is_empty())
}

impl<'a> Origin<'a> {
    /// How the message entered the server.
    #[must_use]
    #[inline]
    pub const fn provenance(&self) -> Provenance<'a> {
        match *self {
            Self::Client { .. } | Self::Internal => Provenance::Local,
            Self::Route { leaf_cluster, .. } => Provenance::Route(leaf_cluster),
            Self::Leaf { cluster: Some(cluster), .. } => Provenance::Leaf(cluster),
            Self::Leaf { cluster: None, .. } => Provenance::Hub,
            Self::HubRequest { hub, .. } => Provenance::HubRequest(hub),
            Self::Gateway { .. } => Provenance::Gateway,
            Self::Shard { provenance, .. } => provenance,
        }
    }

    /// The origin after a subject mapping has changed the message's subject.
    ///
    /// A leaf node names the queue groups that it wants served, but it chose them for the old
    /// subject. Nobody has served the groups of the new subject, so the mapped message goes to all
    /// of them. A redirected message is a second copy, and goes to no group: the first copy has
    /// reached them all.
    #[must_use]
    pub const fn after_mapping(mut self) -> Self {
        if let Self::Leaf { groups, is_redirected, .. } = &mut self {
            *groups = if *is_redirected { Some(&[]) } else { None };
        }
        self
    }

    /// Whether the message was redirected, and is only for the queue groups that it names.
    #[must_use]
    pub const fn is_redirected(&self) -> bool {
        match self {
            Self::Route { is_redirected, .. }
            | Self::Leaf { is_redirected, .. }
            | Self::Gateway { is_redirected, .. } => *is_redirected,
            Self::Shard { redirect, .. } => !matches!(redirect, Redirect::No),
            Self::Client { .. } | Self::HubRequest { .. } | Self::Internal => false,
        }
    }

    /// Whether the message was redirected, and how far it may still go.
    #[inline]
    pub(crate) fn redirect(&self) -> Redirect {
        if let Self::Shard { redirect, .. } = self {
            *redirect
        } else if self.is_redirected() {
            self.trail().redirect()
        } else {
            Redirect::No
        }
    }

    /// Where the message has been.
    pub(crate) fn trail(&self) -> Trail<'a> {
        let trail = match *self {
            Self::Route { groups, .. } | Self::Gateway { groups, .. } => Trail::among(groups),
            Self::Leaf { groups, .. } => groups.and_then(Trail::among),
            Self::Shard { groups, route_groups, .. } => {
                Trail::among(groups).or_else(|| Trail::among(route_groups))
            }
            Self::Client { .. } | Self::HubRequest { .. } | Self::Internal => None,
        };
        trail.filter(|trail| self.is_redirected() || !trail.is_redirected()).unwrap_or_default()
    }

    /// Whether the message is from a hub, but has no list of groups, and so no trail that says from
    /// which. That is so after a mapping.
    const fn is_from_unknown_hub(&self) -> bool {
        matches!(self, Self::Leaf { cluster: None, groups: None, .. })
    }

    /// The shards of this server that have passed the message on, and their best link.
    pub(crate) const fn tried(&self) -> Tried {
        if let Self::Shard { tried, .. } = self { *tried } else { Tried::NONE }
    }

    /// The origin with which to redirect a message that is [stranded](Redirect::is_stranded).
    #[must_use]
    pub fn stranded(self, redirect: Redirect) -> Self {
        Self::Shard {
            groups: self.trail().as_bytes(),
            route_groups: &[],
            redirect,
            tried: self.tried(),
            provenance: self.provenance(),
            except: self.excluded(),
        }
    }

    /// Whether the message is [stranded](Redirect::is_stranded).
    #[must_use]
    #[inline]
    pub fn is_stranded(&self) -> bool {
        self.redirect().is_stranded()
    }

    /// Whether the message may go to other servers of the cluster. If it came from a route or a
    /// hub, serving those servers is the sender's job. A redirected queue message may go there
    /// regardless.
    const fn may_leave(&self) -> bool {
        !matches!(
            self.provenance(),
            Provenance::Route(_) | Provenance::Hub | Provenance::HubRequest(_)
        )
    }

    /// Whether the message may go to other clusters. If it came from a route, the sender has served
    /// them itself.
    const fn may_leave_cluster(&self) -> bool {
        matches!(self.provenance(), Provenance::Local | Provenance::Leaf(_))
    }

    /// Like [`may_leave_cluster`](Self::may_leave_cluster), for a message that this shard is about
    /// to redirect.
    fn may_be_redirected_to_cluster(&self) -> bool {
        match self.provenance() {
            Provenance::Local | Provenance::Leaf(_) => true,
            Provenance::Route(_) => self.may_detour(),
            Provenance::Gateway => self.is_stranded(),
            Provenance::Hub | Provenance::HubRequest(_) => false,
        }
    }

    /// Whether the message may go on in search of a better queue member.
    fn may_detour(&self) -> bool {
        self.redirect() != Redirect::Closed
    }

    /// Whether the message may go to other shards.
    const fn may_cross_shards(&self) -> bool {
        !matches!(self, Self::Shard { .. })
    }

    /// The publisher's slot, if the publisher is a client, leaf node or hub connected to this
    /// shard.
    #[must_use]
    pub const fn client(&self) -> Option<ConnSlot> {
        match self {
            Self::Client { slot, .. } | Self::Leaf { slot, .. } | Self::HubRequest { slot, .. } => {
                Some(*slot)
            }
            Self::Route { .. } | Self::Gateway { .. } | Self::Shard { .. } | Self::Internal => None,
        }
    }

    /// The connection that must not receive the message: a publisher that has disabled echo, or the
    /// leaf node that sent the message.
    pub(crate) fn excluded(&self) -> Option<ConnSlot> {
        match *self {
            Self::Client { slot, echo } => (!echo).then_some(slot),
            Self::Leaf { slot, .. } => Some(slot),
            Self::Shard { except, .. } => except,
            Self::Route { .. }
            | Self::HubRequest { .. }
            | Self::Gateway { .. }
            | Self::Internal => None,
        }
    }
}

/// A remote destination for a queue group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemoteTarget {
    /// A client, leaf node or gateway of another shard.
    Shard(ShardId),
    /// A server behind a route of another shard.
    ShardRoutes(ShardId),
    /// A route, gateway or leaf node of this shard.
    Link(ConnSlot),
}

impl RemoteTarget {
    const fn link(self) -> Option<ConnSlot> {
        if let Self::Link(slot) = self { Some(slot) } else { None }
    }

    const fn shard(self) -> Option<ShardId> {
        if let Self::Shard(shard) | Self::ShardRoutes(shard) = self { Some(shard) } else { None }
    }
}

/// A message for an internal subscription.
#[derive(Clone, Debug)]
pub struct Delivered {
    /// The internal subscription id.
    pub subscription: InternalId,
    /// The account.
    pub account: AccountId,
    /// The subject.
    pub subject: Box<[u8]>,
    /// The reply subject.
    pub reply: Option<Box<[u8]>>,
    /// The length of the header block in `body`.
    pub header_len: u32,
    /// Headers and payload. The final CRLF is included only for JetStream's subscriptions.
    pub body: Box<[u8]>,
    /// The publisher, if it is a client of this shard.
    pub requester: Option<Box<Requester>>,
    /// Who published the message: a client, a leaf node, or a part of the server.
    pub principal: Principal,
    /// The message's trace, if it is traced.
    pub traced: Option<Traced>,
}

impl Delivered {
    /// The bytes that the message occupies while queued.
    #[must_use]
    pub fn memory_size(&self) -> usize {
        let reply = self.reply.as_ref().map_or(0, |reply| reply.len());
        size_of::<Self>() + self.subject.len() + reply + self.body.len()
    }
}

/// The client that sent a request to an internal subscription.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requester {
    /// The connection id.
    pub cid: u64,
    /// The user name; empty if anonymous.
    pub user: Box<str>,
    /// The name in the client's JWT; empty without one.
    pub display_name: Box<str>,
    /// When the client's user expires.
    pub expires_at: Option<ringmesh_ring::WallTime>,
    /// The permissions of the client's user, if it has any.
    pub permissions: Option<Arc<Permissions>>,
    /// How advisories describe the client.
    pub details: ClientDetails,
}

/// The address of a client and the fields of its CONNECT, as named in advisories.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(default)]
pub struct ClientDetails {
    /// The client's IP address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<std::net::IpAddr>,
    /// `name` of CONNECT.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub name: Box<str>,
    /// `lang` of CONNECT.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub lang: Box<str>,
    /// `version` of CONNECT.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub ver: Box<str>,
}

/// The subscriptions of a shard, and the delivery of messages to them.
pub struct Router {
    /// The sublists, by account.
    sublists: Sublists,
    /// The accounts, for their names.
    accounts: Arc<Accounts>,
    /// All subscriptions, indexed by `SubscriptionId`. The sublists store only the ids.
    pub subscriptions: Slab<Subscription>,
    /// An index of remote subscriptions by owner and key.
    ///
    /// Each route, leaf node and gateway has its own index, so that closing it need not search the
    /// interest of all the others. The key `None` has the interest of other shards.
    remote_indexes: BTreeMap<Option<ConnSlot>, SlotIndex<SubscriptionId>>,
    hasher: FixedState,
    /// The subscriptions that stand for the interest of other shards.
    proxies: HashMap<(Owner, AccountId), interest::Proxy, FixedState>,
    /// How many subscriptions stand for the shards of the index, in all accounts.
    index_proxies: usize,
    /// The subscriptions that stand, in an exporting account, for the subscribers of the accounts
    /// that import its streams.
    shadows: shadows::Shadows,
    /// The queue sizes at which a client counts as slow, or is closed.
    pub marks: PendingWatermarks,
    /// The same thresholds for routes, gateways and leaf nodes.
    pub route_marks: PendingWatermarks,
    /// The recipients that the current publisher reached.
    pub load: RecipientLoad,
    /// The cost of deliveries since this was last taken, in the unit of
    /// [`work`](ringmesh_base::work).
    pub work: u64,
    /// Links that have exceeded `max_pending`, for the caller to close.
    pub overflowed: Vec<ConnSlot>,
    /// The `Outcome` of an earlier message, kept so that the next message can reuse its buffers.
    spare: Option<Box<Outcome>>,
    /// When the current turn began.
    pub now: ringmesh_ring::Time,
    /// Whether to record deliveries for protocol tracing.
    pub trace: bool,
    /// With `trace`, the messages that were queued for other servers. The shard logs and removes
    /// them.
    pub forwarded: Vec<Forwarded>,
    /// Numbers the hops of a traced message.
    pub hops: Hops,
    /// Whether to drop messages for slow recipients (`no_fast_producer_stall`).
    pub drop_for_slow: bool,
    /// Deliveries dropped by [`drop_for_slow`](Self::drop_for_slow).
    pub dropped: u64,
    /// The origin clusters of leaf nodes.
    pub origins: OriginClusters,
    /// The routes and outbound gateways of all shards.
    pub directory: Directory,
    /// Gateway reply mappings.
    pub replies: Replies,
    /// The subscriptions added since the last call of
    /// [`take_new_interest`](Self::take_new_interest). `None` until the first call, so that nothing
    /// accumulates if nobody asks.
    new_interest: Option<interest::NewInterest>,
    /// Filters that route permissions deny for export.
    export_deny: Vec<String>,
    /// Filters that route permissions allow for export; `None` allows everything.
    export_allow: Option<Vec<String>>,
    /// The random source for picking members of queue groups.
    random: fastrand::Rng,
    /// The load of queue group members, and the statistics of their groups.
    pub balancer: Balancer,
    /// Queue members that have rejected the current message.
    refused: Vec<Chosen>,
    /// The ways of redirected messages.
    pub detours: Detours,
    /// Queue members that leave beside a nats-server.
    pub departures: Departures,
    /// A buffer for repeated messages that are copied to several recipients.
    scratch: Vec<u8>,
    /// Whether the sublists cache their matches.
    is_cached: bool,
}

impl Router {
    /// A router without subscriptions; `seed` keys its hash tables, and until
    /// [`seed_choices`](Self::seed_choices) also decides which queue members it picks.
    #[must_use]
    pub fn new(marks: PendingWatermarks, accounts: Arc<Accounts>, seed: u64) -> Self {
        let mut router = Self {
            sublists: Sublists::new(seed),
            accounts: Arc::default(),
            subscriptions: Slab::new(),
            remote_indexes: BTreeMap::new(),
            hasher: FixedState::with_seed(seed),
            proxies: HashMap::with_hasher(FixedState::with_seed(seed)),
            index_proxies: 0,
            shadows: shadows::Shadows::default(),
            marks,
            route_marks: marks,
            load: RecipientLoad::default(),
            work: 0,
            overflowed: Vec::new(),
            spare: None,
            now: ringmesh_ring::Time::ZERO,
            trace: false,
            forwarded: Vec::new(),
            hops: Hops::default(),
            drop_for_slow: false,
            dropped: 0,
            origins: OriginClusters::new(seed),
            directory: Directory::default(),
            replies: Replies::new(seed),
            new_interest: None,
            export_deny: Vec::new(),
            export_allow: None,
            random: fastrand::Rng::with_seed(seed),
            balancer: Balancer::new(seed),
            refused: Vec::new(),
            detours: Detours::new(),
            departures: Departures::default(),
            scratch: Vec::new(),
            is_cached: true,
        };
        router.set_accounts(accounts);
        router
    }

    /// Seeds the choice of queue members. Tenants can observe that choice, so `seed` must be
    /// unrelated to the seed of the hash tables. Otherwise a tenant could work out which subjects
    /// collide.
    pub fn seed_choices(&mut self, seed: u64) {
        self.random.seed(seed);
    }

    /// Updates the accounts. Existing ids are stable.
    pub fn set_accounts(&mut self, accounts: Arc<Accounts>) {
        self.sublists.configure(&accounts, self.is_cached);
        self.accounts = accounts;
    }

    /// Sets the subjects that route permissions deny for export. Every message is checked against
    /// the list: filtering interest is not enough, since a peer's interest in `>` also matches a
    /// denied `secret.>`.
    pub fn set_export_deny(&mut self, filters: &[String]) {
        if self.export_deny != filters {
            self.export_deny = filters.to_vec();
            // The fast path has cached recipients under the old filters, so make it look them up
            // again.
            self.sublists.invalidate();
        }
    }

    /// Sets the subjects that route permissions allow for export. Only the messages that
    /// [address consumers](api::addresses_consumers) are checked against the list. For any other
    /// message, it is enough that routes filter interest.
    pub fn set_export_allow(&mut self, filters: Option<&[String]>) {
        if self.export_allow.as_deref() != filters {
            self.export_allow = filters.map(<[String]>::to_vec);
            self.sublists.invalidate();
        }
    }

    /// Whether a subject is denied for export to routes.
    #[inline]
    fn skips_routes(&self, subject: &[u8]) -> bool {
        let matches = |filter: &String| subject::matches(filter.as_bytes(), subject);
        self.export_deny.iter().any(matches)
            || self.export_allow.as_ref().is_some_and(|allow| {
                api::addresses_consumers(subject) && !allow.iter().any(matches)
            })
    }

    /// The accounts.
    #[must_use]
    pub fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    /// Enables or disables the match cache.
    pub fn set_cached(&mut self, is_cached: bool) {
        self.is_cached = is_cached;
        self.sublists.configure(&self.accounts, is_cached);
    }

    /// Once a minute, ages the match caches and frees the empty sublists of accounts that are not
    /// active. Call it in every turn.
    #[inline]
    pub fn sweep_sublists(&mut self) {
        self.sublists.sweep(&self.accounts, self.now);
    }

    /// A counter that changes whenever the account's subscriptions change. Recipients that were
    /// cached at an earlier generation are stale.
    #[must_use]
    pub fn generation(&self, account: AccountId) -> u64 {
        self.sublists.generation(account)
    }

    /// Invalidates an account's cached matches.
    pub fn invalidate(&mut self, account: AccountId) {
        self.sublists[account].invalidate();
    }

    /// Whether any local or remote subscription matches a subject.
    pub fn has_interest(&mut self, account: AccountId, subject: &[u8]) -> bool {
        let matches = self.sublists[account].matches(subject);
        !matches.plain.is_empty() || !matches.queues.is_empty()
    }

    /// Like [`has_interest`](Self::has_interest), but plain internal subscriptions do not count.
    pub fn has_external_interest(&mut self, account: AccountId, subject: &[u8]) -> bool {
        let matches = self.sublists[account].matches(subject);
        let mut owners =
            matches.plain.iter().map(|member| self.subscriptions[member.id.index()].owner);
        !matches.queues.is_empty() || owners.any(|owner| !matches!(owner, Owner::Internal(_)))
    }

    /// Like [`has_interest`](Self::has_interest), optionally restricted to a queue group.
    pub fn has_interest_in(
        &mut self,
        account: AccountId,
        subject: &[u8],
        queue: Option<&[u8]>,
    ) -> bool {
        let matches = self.sublists[account].matches(subject);
        match queue {
            None => !matches.is_empty(),
            Some(name) => matches.queues.iter().any(|queue| *queue.name == *name),
        }
    }

    /// Whether a subscription has exactly this subject and queue group.
    #[must_use]
    pub fn has_subscription_to(
        &self,
        account: AccountId,
        subject: &[u8],
        queue: Option<&[u8]>,
    ) -> bool {
        match queue {
            None => self.sublists.has_filter(account, subject),
            Some(name) => self.sublists[account].has_group(subject, name),
        }
    }

    /// Sublist statistics, ordered by account id.
    pub fn account_stats(&self) -> impl Iterator<Item = SublistStats> {
        self.sublists.iter().map(Sublist::stats)
    }

    /// Sublist statistics, summed over accounts.
    #[must_use]
    pub fn sublist_stats(&self) -> SublistStats {
        self.sublists.stats()
    }
}
