//! Interest of leaf nodes, and what they are told of that of others.
//!
//! ```text
//!  LS+, LS- ─▶ on_leaf_interest ─▶ announce_leaf ─▶ other shards
//!                                       └─▶ tell_leafs ─▶ LS+, LS- to leaf nodes of other clusters
//!  SUB, UNSUB, other shards ────────────────▲
//! ```
//!
//! Invariant: a leaf node hears of the sum of what is wanted, without the part of its own cluster.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use ring::Token;
use slab::Slab;

use crate::auth::permissions::Permissions;
use crate::base::close::{CloseReason, ErrorText};
use crate::base::ids::{AccountId, ConnSlot, ShardId, SubscriptionId};
use crate::base::subject::{self, FilterBuf, Name, SharedName};
use crate::conn::leaf::Leaf;
use crate::conn::{Disconnect, note_interest};
use crate::proto::encode::{self, Violation};
use crate::proto::route::{Interest, encode_leaf_interest, interest_len_max};
use crate::routing::mailbox::Side;
use crate::routing::outbound::{Link, Pool};
use crate::routing::router::{InterestKey, LocalInterest, Part, Sum, must_announce};
use crate::routing::sublist::Owner;

use super::Engine;
use super::announcements::ENTRIES_A_TURN;
use super::hubs::LOOP_REST;
use super::leafs::keeps_apart;

/// The leaf nodes of the first shard, beside their sessions.
pub(super) struct Leafs {
    /// Those that have been let in.
    joined: Vec<ConnSlot>,
    /// Everything that is wanted, by all subscribers of this server and behind it.
    wanted: LocalInterest,
    /// The part of that which leaf nodes want.
    by_leafs: LocalInterest,
    clusters: Slab<Cluster>,
    /// The places of clusters by their names.
    numbers: BTreeMap<Box<[u8]>, u32>,
    /// Subjects that accounts map, or import services under: they are wanted whatever clients do.
    imports: Vec<(AccountId, FilterBuf)>,
    /// The subject of each account by which loops are noticed.
    loops: Vec<(AccountId, FilterBuf)>,
    announcements: VecDeque<Announcement>,
    seed: u64,
}

/// Leaf nodes of one cluster: none of them hears of the interest of another.
struct Cluster {
    /// `None` for the hubs of this server, which count as one cluster and are never announced.
    name: Option<SharedName>,
    /// Those that are connected here, and the subjects that others want behind routes.
    members: usize,
    /// That of this server's leaf nodes, and that of others behind routes.
    wanted: LocalInterest,
}

impl Cluster {
    const fn is_hub(&self) -> bool {
        self.name.is_none()
    }

    fn new(name: Option<&Name>, seed: u64) -> Self {
        Self { name: name.map(Into::into), members: 0, wanted: LocalInterest::new(seed) }
    }
}

/// The subscribers that want more of something than before, or less.
#[derive(Clone, Copy)]
pub(super) enum Source {
    /// Clients of this server, or it itself.
    Clients,
    /// Leaf nodes of this cluster that are connected here, or a hub.
    Leafs(u32),
    /// Other members of this server's cluster, or their leaf nodes of a cluster.
    Routes(Option<u32>),
    /// Other clusters.
    Gateways,
    /// This server, for subjects that accounts map or import: leaf nodes need not know these accounts, other clusters
    /// must.
    Accounts,
}

/// The cluster of leaf nodes that name none. No cluster may have this name.
pub(super) const UNNAMED: &Name = Name::from_static("_");

/// The key of the hubs among the clusters; no name is empty.
const HUBS: &[u8] = b"";

/// Interest that a leaf node must still be told of.
struct Announcement {
    leaf: Token,
    /// The place of the next entry in the table of what is wanted.
    next: usize,
}

/// Members that a queue group of a leaf node counts for at the most: sums of them must not overflow.
const WEIGHT_MAX: u32 = 1 << 12;

/// Subjects by which servers notice that what they say comes back to them.
const LOOP_PREFIX: &[u8] = b"$LDS.";

/// The words that make a leaf node wait before it comes again.
const LOOP_DELAY: &str = "Delaying attempt to reconnect for 30s";

impl Leafs {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            joined: Vec::new(),
            wanted: LocalInterest::new(seed),
            by_leafs: LocalInterest::new(seed),
            clusters: Slab::new(),
            numbers: BTreeMap::new(),
            imports: Vec::new(),
            loops: Vec::new(),
            announcements: VecDeque::new(),
            seed,
        }
    }

    /// Everything that is wanted, by all subscribers of this server and behind it.
    pub(super) const fn wanted(&self) -> &LocalInterest {
        &self.wanted
    }

    /// The slots of those that have been let in.
    pub(super) fn joined(&self) -> impl Iterator<Item = ConnSlot> {
        self.joined.iter().copied()
    }

    /// How many are connected.
    pub(super) const fn len(&self) -> usize {
        self.joined.len()
    }

    /// Whether all of them have been told everything.
    pub(super) fn is_at_rest(&self) -> bool {
        self.announcements.is_empty()
    }

    /// One more leaf node of a cluster; returns the cluster's number.
    pub(super) fn enter_cluster(&mut self, name: &Name) -> u32 {
        self.enter(Some(name))
    }

    fn enter(&mut self, name: Option<&Name>) -> u32 {
        let key = name.map_or(HUBS, Name::as_bytes);
        let number = self.cluster_named(key).unwrap_or_else(|| {
            let number = self.clusters.insert(Cluster::new(name, self.seed));
            let number = u32::try_from(number);
            let number = number.expect("there are fewer clusters than connections and subjects");
            self.numbers.insert(key.into(), number);
            number
        });
        self.clusters[number as usize].members += 1;
        number
    }

    /// The same for a hub of this server. All of them are like one cluster: this server does not join them to each other.
    pub(super) fn enter_hub(&mut self) -> u32 {
        self.enter(None)
    }

    /// A leaf node is gone, with all that it wanted.
    pub(super) fn leave_cluster(&mut self, number: u32) {
        let Some(cluster) = self.clusters.get_mut(number as usize) else { return };
        cluster.members -= 1;
        if cluster.members == 0 {
            let cluster = self.clusters.remove(number as usize);
            self.numbers.remove(cluster.name.as_deref().map_or(HUBS, Name::as_bytes));
        }
    }

    /// The number of a cluster of which something is known.
    pub(super) fn cluster_named(&self, name: &[u8]) -> Option<u32> {
        self.numbers.get(name).copied()
    }

    /// The name of a cluster.
    pub(super) fn cluster_name(&self, number: u32) -> Option<SharedName> {
        self.clusters.get(number as usize)?.name.clone()
    }

    /// The name of a cluster, and what its leaf nodes want: those of this server, and others.
    pub(super) fn wanted_by(&self, number: u32) -> Option<(&Name, &LocalInterest)> {
        self.clusters.get(number as usize).and_then(|it| Some((it.name.as_deref()?, &it.wanted)))
    }

    /// The numbers of the clusters of which other members of this server's cluster are told.
    pub(super) fn clusters(&self) -> impl Iterator<Item = u32> {
        self.numbers.values().copied().filter(|number| !self.clusters[*number as usize].is_hub())
    }

    /// How many want something, of those that a leaf node hears of. A hub hears of this server alone.
    fn heard_by(&self, leaf: &Leaf, key: InterestKey<'_>, wanted: Sum) -> u32 {
        let cluster = &self.clusters[leaf.cluster as usize];
        let unheard =
            if leaf.connect.isolate { self.by_leafs.sum(key) } else { cluster.wanted.sum(key) };
        if cluster.is_hub() {
            wanted.own.saturating_sub(unheard.own)
        } else {
            wanted.all().saturating_sub(unheard.all())
        }
    }
}

impl Engine {
    /// A leaf node has been let in: it is told what is wanted here, from this turn's end on.
    pub(super) fn announce_to_leaf(&mut self, slot: ConnSlot, account: AccountId) {
        self.renew_leaf_imports();
        let subject = self.loop_subject(account);
        if let Some((link, pool)) = self.links.writer(slot) {
            write_wanted(link, pool, InterestKey { account, subject: &subject, queue: None }, 1);
        }
        self.leafs.joined.push(slot);
        self.tallies.of(account).leafs += 1;
        let leaf = self.links.token(slot);
        self.leafs.announcements.push_back(Announcement { leaf, next: 0 });
    }

    /// A leaf node's connection ends. Returns the subscriptions that it leaves behind.
    pub(super) fn forget_leaf(
        &mut self,
        slot: ConnSlot,
        account: AccountId,
    ) -> Vec<SubscriptionId> {
        let before = self.leafs.len();
        self.leafs.joined.retain(|other| *other != slot);
        self.tallies.of(account).leafs -= (before - self.leafs.len()) as u64;
        self.router.disown(|owner| owner == Owner::Leaf(slot))
    }

    /// Accounts may map and import other subjects than before.
    pub(super) fn renew_leaf_imports(&mut self) {
        let accounts = Arc::clone(&self.options.accounts);
        let now: Vec<(AccountId, FilterBuf)> = accounts
            .iter()
            .flat_map(|(id, account)| {
                let services = account.services.iter().map(|service| service.local());
                let mapped = account.mappings.iter().map(|mapping| mapping.source());
                let answers = self.options.has_gateways().then_some("_GR_.>");
                let subjects = services.chain(mapped).chain(answers);
                subjects.filter_map(move |subject| Some((id, FilterBuf::new(subject).ok()?)))
            })
            .collect();
        if self.leafs.imports == now {
            return;
        }
        let before = std::mem::replace(&mut self.leafs.imports, now.clone());
        let changes = now.iter().map(|it| (it, 1)).chain(before.iter().map(|it| (it, -1)));
        for ((account, subject), change) in changes {
            let key = InterestKey { account: *account, subject, queue: None };
            self.tell_leafs(key, change, Source::Accounts);
        }
    }

    /// The subject of an account that comes back to this server only if servers form a loop.
    fn loop_subject(&mut self, account: AccountId) -> FilterBuf {
        const ID_LEN: usize = 22;
        if let Some((_, subject)) = self.leafs.loops.iter().find(|(of, _)| *of == account) {
            return subject.clone();
        }
        let id = std::iter::repeat_with(|| self.random.alphanumeric()).take(ID_LEN);
        let subject = [LOOP_PREFIX, id.collect::<String>().as_bytes()].concat();
        let subject = FilterBuf::new(subject).expect("the id is alphanumeric");
        self.leafs.loops.push((account, subject.clone()));
        subject
    }

    /// A leaf node wants something, or wants it no more.
    pub(super) fn on_leaf_interest(
        &mut self,
        slot: ConnSlot,
        interest: &Interest<'_>,
    ) -> Result<(), Disconnect> {
        let Some(client) = self.sessions.client_mut(slot) else { return Ok(()) };
        client.publisher.active_at = self.now;
        let account = client.account;
        let Some(leaf) = client.state.leaf() else { return Ok(()) };
        let (cluster, count) = (leaf.cluster, leaf.subscriptions);
        let Interest { add, subject, queue, .. } = *interest;
        let Ok(key) = InterestKey::new(account, subject, queue) else {
            self.refuse(slot, ErrorText::InvalidSubject);
            return Ok(());
        };
        if add {
            self.check_leaf_interest(slot, account, subject, queue)?;
        }
        if add && self.refuse_interest_beyond(slot, count) {
            return Ok(());
        }
        let weight = weight_of(interest);

        let before = self.router.set_interest(Owner::Leaf(slot), key, weight);
        self.announce_leaf(cluster, key, weight.cast_signed() - before.cast_signed());
        self.touch_shards(slot, self.mail.others());
        let client = self.sessions.client_mut(slot);
        if let Some(leaf) = client.and_then(|client| client.state.leaf_mut()) {
            note_interest(&mut leaf.subscriptions, before, weight);
        }
        Ok(())
    }

    /// Whether a leaf node wants more than it may, which it is told.
    fn refuse_interest_beyond(&mut self, slot: ConnSlot, count: u32) -> bool {
        let most = self.options.limits.max_subscriptions;
        let own = self.sessions.client(slot).and_then(|client| client.limits.subscriptions);
        let is_full = (most > 0 && count as usize >= most) || own.is_some_and(|max| count >= max);
        if is_full {
            self.log_subscription_limit(slot);
            self.refuse(slot, ErrorText::MaxSubscriptionsExceeded);
        }
        is_full
    }

    /// Whether a leaf node may want something. Of a wildcard it gets what it may have.
    fn check_leaf_interest(
        &mut self,
        slot: ConnSlot,
        account: AccountId,
        subject: &[u8],
        queue: Option<&[u8]>,
    ) -> Result<(), Disconnect> {
        if subject.starts_with(LOOP_PREFIX) {
            if *self.loop_subject(account) != *subject {
                return Ok(());
            }
            return self.end_for_loop(slot, account);
        }
        let permissions = self.sessions.client(slot).and_then(|it| it.permissions.as_ref());
        let is_allowed = subject::has_wildcard(subject)
            || permissions.is_none_or(|permissions| permissions.may_subscribe(subject, queue));
        if is_allowed || self.hubs.has(slot) {
            return Ok(());
        }
        self.end_for_violation(slot, Violation::Subscription { subject, queue: None })
    }

    /// This server hears from a leaf node what it has said itself.
    pub(super) fn end_for_loop(
        &mut self,
        slot: ConnSlot,
        account: AccountId,
    ) -> Result<(), Disconnect> {
        let name = self.options.accounts.name(account);
        let text = format!("Loop detected for leafnode account=\"{name}\". {LOOP_DELAY}");
        self.log_error(slot, &text);
        self.write(slot, |out| encode::error_text(out, &text));
        self.hubs.rest(slot, LOOP_REST);
        Err(Disconnect { reason: CloseReason::ProtocolViolation, error: None })
    }

    /// The leaf nodes of a cluster want more, or less, of something.
    pub(super) fn announce_leaf(&mut self, cluster: u32, key: InterestKey<'_>, change: i32) {
        if change == 0 {
            return;
        }
        if let Some(known) = self.leafs.clusters.get_mut(cluster as usize) {
            let (before, after) = known.wanted.change(Part::Own, key, change);
            if let Some(name) = known.name.clone() {
                self.announce_to_routes(Some(&*name), key, before.own, after.own);
            }
        }
        let (before, after) = self.leafs.by_leafs.change(Part::Own, key, change);
        if must_announce(&key, before.own, after.own) {
            self.post_interest(Side::Leafnodes, key, after.own);
        }
        self.tell_leafs(key, change, Source::Leafs(cluster));
    }

    /// Leaf nodes of another server want something, or want it no more. Returns how many it were before.
    pub(super) fn set_interest_of_routed_leafs(
        &mut self,
        slot: ConnSlot,
        origin: Option<&[u8]>,
        key: InterestKey<'_>,
        weight: u32,
    ) -> u32 {
        let name = origin.and_then(|name| Name::new(name).ok());
        // Each subject that is wanted keeps the cluster known, and so does this change until it is told.
        let cluster = self.leafs.enter_cluster(name.unwrap_or(UNNAMED));
        let before = self.router.set_interest(Owner::RouteLeafs(slot, cluster), key, weight);
        self.announce_routed_leafs(cluster, key, weight.cast_signed() - before.cast_signed());
        let (was_wanted, is_wanted) = (before > 0, weight > 0);
        if was_wanted || !is_wanted {
            self.leafs.leave_cluster(cluster);
        }
        if was_wanted && !is_wanted {
            self.leafs.leave_cluster(cluster);
        }
        before
    }

    /// The leaf nodes of a cluster that are behind routes want more, or less, of something.
    pub(super) fn announce_routed_leafs(
        &mut self,
        cluster: u32,
        key: InterestKey<'_>,
        change: i32,
    ) {
        if self.options.has_leafs() && change != 0 {
            if let Some(known) = self.leafs.clusters.get_mut(cluster as usize) {
                known.wanted.change(Part::Others, key, change);
            }
            self.leafs.by_leafs.change(Part::Others, key, change);
        }
        self.announce_routed(key, change, Some(cluster));
    }

    /// Subscribers want more, or less, of something: leaf nodes are told, but for those of the cluster that
    /// it comes from.
    pub(super) fn tell_leafs(&mut self, key: InterestKey<'_>, change: i32, source: Source) {
        if change == 0 || !self.options.has_neighbours() || self.mail.shard != ShardId::FIRST {
            return;
        }
        let (part, from) = match source {
            Source::Clients | Source::Accounts => (Part::Own, None),
            Source::Leafs(cluster) => (Part::Own, Some(cluster)),
            Source::Routes(cluster) => (Part::Others, cluster),
            Source::Gateways => (Part::Others, None),
        };
        let (before, after) = self.leafs.wanted.change(part, key, change);
        match source {
            Source::Gateways => {}
            Source::Accounts => self.gateways.hide(key, change),
            Source::Clients | Source::Leafs(_) | Source::Routes(_) => {
                self.tell_gateways(key, before, after);
            }
        }
        for slot in &self.leafs.joined {
            let Some(client) = self.sessions.client(*slot) else { continue };
            let Some(leaf) = client.state.leaf().filter(|_| client.account == key.account) else {
                continue;
            };
            let is_unheard = |from: u32| from == leaf.cluster || leaf.connect.isolate;
            let permissions = client.permissions.as_deref();
            if from.is_some_and(is_unheard) || !may_feed(leaf, permissions, &key) {
                continue;
            }
            let before = self.leafs.heard_by(leaf, key, before);
            let after = self.leafs.heard_by(leaf, key, after);
            if must_announce(&key, before, after)
                && let Some((link, pool)) = self.links.writer(*slot)
            {
                write_wanted(link, pool, key, after);
            }
        }
    }

    /// Goes on telling new leaf nodes what is wanted here, a part each turn.
    pub(super) fn continue_leaf_announcements(&mut self) {
        let Some(mut announcement) = self.leafs.announcements.pop_front() else { return };
        let slot = ConnSlot::of(announcement.leaf);
        if !self.links.is_live(announcement.leaf) {
            return;
        }
        let Some(client) = self.sessions.client(slot) else { return };
        let Some(leaf) = client.state.leaf() else { return };
        let places = self.leafs.wanted.places();
        let from = announcement.next.min(places);
        announcement.next = places.min(from + ENTRIES_A_TURN);
        for (key, sum) in self.leafs.wanted.range(from..announcement.next) {
            let weight = self.leafs.heard_by(leaf, key, sum);
            if key.account == client.account
                && weight > 0
                && may_feed(leaf, client.permissions.as_deref(), &key)
                && let Some((link, pool)) = self.links.writer(slot)
            {
                self.counters.interest_announced += 1;
                write_wanted(link, pool, key, weight);
            }
        }
        if announcement.next < places {
            self.leafs.announcements.push_back(announcement);
        }
    }
}

/// How many members a line of a leaf node claims.
fn weight_of(interest: &Interest<'_>) -> u32 {
    match (interest.add, interest.queue) {
        (false, _) => 0,
        (true, None) => 1,
        (true, Some(_)) => interest.weight.clamp(1, WEIGHT_MAX),
    }
}

/// Whether a leaf node with these permissions could send something that is wanted.
fn may_feed(leaf: &Leaf, permissions: Option<&Permissions>, key: &InterestKey<'_>) -> bool {
    !keeps_apart(leaf, key.account, key.subject)
        && permissions.is_none_or(|it| it.may_publish_to_some(key.subject))
}

/// Appends the line that tells a leaf node how many want something.
fn write_wanted(link: &mut Link, pool: &mut Pool, key: InterestKey<'_>, weight: u32) {
    let room = interest_len_max(None, None, key.subject, key.queue);
    link.queue.write(pool, room, |out| encode_leaf_interest(out, key.subject, key.queue, weight));
}
