//! Redirection of a queue message whose member has left while the message was on its way.
//!
//! Say server A picks server B for the group `workers`, and B's last worker unsubscribes before the
//! message arrives. Instead of dropping the message, B *redirects* it to another shard or server
//! that has a member. So does a server whose members are all denied the message. The message
//! records the shards and the [servers](super::trail) that have passed it on, and tries the others
//! first.
//!
//! A message is also redirected if it is *stranded*: its only members here are behind links whose
//! connections have failed. Such a link keeps its interest for a second, in case it resumes, so
//! other servers keep sending its share. Withdrawing the interest would stop them, but would lose
//! the jobs of a group that has no other member, or whose links all fail at once.
//!
//! A stranded message takes the way that it has tried least recently. In a tree of leaf nodes, that
//! is a depth-first search. A failed link counts as tried when its server first passes the message
//! on, so the message ends up waiting for that link if no other way has led to a member.
//!
//! Invariant: a redirected message is for its queue group only, wherever it goes from here.
//! Subscribers outside the group have already had their copy; see [`Plain::Served`]. A nats-server
//! cannot be told so. If it has such subscribers, it does not get the message again, and
//! [`departures`](super::departures) keeps the message from being lost.

use std::collections::BTreeMap;

use ringmesh_auth::account::mapping;
use ringmesh_base::ids::{ConnSlot, ShardId};
use ringmesh_base::report::LinkHealth;
use ringmesh_base::subject::{Name, SharedName};
use ringmesh_ring::Token;

use super::forward::{Audience, Plain, Scope, may_go_to_leaf};
use super::origin::Excluded;
use super::queue_group::health;
use super::trail::{TAGS_MAX, Tag, Trail};
use super::{Delivery, Message, Origin, OriginClusters, Provenance, RemoteTarget, Router, names};
use crate::outbound::{Link, LinkTable};
use crate::sublist::{Eligible, Importer, Matches, Member, Owner};

/// How often a message that is not stranded goes to one server. A server that has passed it on may
/// yet have a member, such as one behind a silent link, so it gets the message again if nobody else
/// takes it.
const VISITS_MAX: usize = 2;

/// Whether a queue message was redirected, and how far it may still go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Redirect {
    /// This is the message's first copy.
    No,
    /// The message may go on in search of a better member than one behind a suspected link.
    Open,
    /// Like `Open`, and the message may also go back: from a gateway to any other cluster, and from
    /// a leaf node connection to its sender.
    Stranded,
    /// Any member will do, and the message stays in this cluster. It has come from another cluster
    /// or a hub, or from a release that keeps no trail, so it could otherwise go round in circles.
    Closed,
}

impl Redirect {
    pub(crate) const ALL: [Self; 4] = [Self::No, Self::Open, Self::Stranded, Self::Closed];

    /// The state of the copy that this shard redirects.
    pub(crate) const fn next(self) -> Self {
        if matches!(self, Self::No) { Self::Open } else { self }
    }
}

/// What a shard needs to know to choose the way of a redirected message.
pub struct Detours {
    own: Tag,
    shard: ShardId,
    /// The leaf nodes of this cluster.
    own_leafs: Tag,
    /// The servers behind this shard's routes and outbound gateways.
    peers: BTreeMap<ConnSlot, Tag>,
    /// The links that must not get the current message.
    barred: Vec<ConnSlot>,
    /// Where the current message has been. A *time* is a position in this list, counted from 1.
    steps: Vec<Tag>,
    /// The time at which this shard's suspected links count as tried.
    suspected_at: usize,
    /// The latest trail of a first copy, which the next copy probably has too.
    first_trail: SharedName,
    /// A buffer for a trail.
    pub(super) word: Vec<u8>,
}

/// The disadvantages of redirecting a message to a target. The derived order compares the fields
/// from the top, so the gravest drawback comes first. The smallest value is preferred.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Drawbacks {
    /// The target is a shard that has passed the message on.
    is_tried: bool,
    /// The time at which the message last tried this way; 0 if it has not.
    tried_at: usize,
    /// The message is stranded, and the target is not a sure way out of this shard. If this shard
    /// passed over such a way, the next could give the message to a failed link without knowing.
    is_uncertain: bool,
    distance: Distance,
    /// The message is from a leaf node, and the target stands for the leaf nodes of another server.
    /// If they are isolated, that server refuses the message.
    may_be_isolated: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Distance {
    /// The target is on this server, to which a route has brought the message. All such members
    /// must have their turn before the message leaves, because it may not come back.
    Server,
    Cluster,
    OtherCluster,
}

impl Detours {
    pub(super) fn new() -> Self {
        Self {
            own: Tag::of_server(""),
            shard: ShardId(0),
            own_leafs: Tag::of_server(""),
            peers: BTreeMap::new(),
            barred: Vec::new(),
            steps: Vec::new(),
            suspected_at: 0,
            first_trail: Name::from_static("_").into(),
            word: Vec::new(),
        }
    }

    /// Sets the id of this server, and the name of its cluster.
    pub fn set_own_names(&mut self, server_id: &str, cluster: &str) {
        self.own = Tag::of_server(server_id);
        self.own_leafs = Tag::of_name(cluster.as_bytes()).peers();
    }

    /// Sets the number of this shard.
    pub const fn set_shard(&mut self, shard: ShardId) {
        self.shard = shard;
    }

    /// Sets or removes the id of the server behind a link.
    pub fn set_peer_id(&mut self, slot: ConnSlot, server_id: Option<&str>) {
        match server_id {
            Some(id) => self.peers.insert(slot, Tag::of_server(id)),
            None => self.peers.remove(&slot),
        };
    }

    /// Records where a redirected message has been, and the links that it must not take. `plain`
    /// are its subscribers outside queue groups.
    fn note(&mut self, links: &LinkTable, plain: impl Iterator<Item = Owner>, origin: &Origin<'_>) {
        let is_foreign = |slot: &ConnSlot| links.at(*slot).is_some_and(|it| !it.kind.is_ringmesh());
        self.barred.clear();
        self.barred.extend(plain.filter_map(link_to).filter(is_foreign));
        self.steps.clear();
        self.steps.extend(steps(origin, self.own));
        let first_visit = self.steps.iter().position(|tag| *tag == self.own);
        self.suspected_at = match (origin.is_stranded(), first_visit) {
            // The message must be waiting somewhere before its trail is full.
            _ if self.steps.len() > TAGS_MAX / 2 => 0,
            (true, None) => usize::MAX,
            (true, Some(at)) => at + 1,
            // The message has few visits, so it passes these links only once, for an untried way.
            (false, None) => 1,
            (false, Some(_)) => 0,
        };
        if !origin.is_stranded() && self.steps.len() >= VISITS_MAX {
            let visits = |server: &Tag| self.steps.iter().filter(|tag| *tag == server).count();
            let spent = self.peers.iter().filter(|(_, server)| visits(server) >= VISITS_MAX);
            self.barred.extend(spent.map(|(slot, _)| *slot));
        }
    }

    fn own_shard(&self, shard: ShardId) -> Tag {
        self.own.part(shard.0.into())
    }

    fn publisher(&self, client: Token) -> Tag {
        self.own_shard(self.shard)
            .part(u64::from(client.index) << 32 | u64::from(client.generation))
    }

    /// The trail with which a first copy leaves on `link`, or for another shard; `None` if it needs
    /// none. `publisher` is a member that must not get the message.
    #[inline]
    pub(super) fn first_trail(
        &mut self,
        origin: &Origin<'_>,
        publisher: Option<Token>,
        link: Option<&Link>,
    ) -> Option<SharedName> {
        let publisher = publisher.map(|client| self.publisher(client));
        let leafs = link.and_then(|link| self.leafs_left_behind(origin, link));
        let tags = origin.trail().tags().chain(publisher).chain(leafs);
        tags.clone().next().filter(|_| link.is_none_or(|link| link.kind.is_ringmesh()))?;
        Trail::encode(&mut self.word, Redirect::No, tags);
        if **self.first_trail != *self.word {
            self.first_trail = Name::new(&self.word).ok()?.into();
        }
        Some(self.first_trail.clone())
    }

    /// The leaf nodes of this cluster, if `link` takes the message of one to another cluster.
    fn leafs_left_behind(&self, origin: &Origin<'_>, link: &Link) -> Option<Tag> {
        let is_from_leaf = origin.provenance().is_from_leaf_connection();
        (is_from_leaf && link.kind.is_outbound_gateway()).then_some(self.own_leafs)
    }

    /// Whether this client has published the current message, and must not get it.
    pub(super) fn is_publisher(&self, client: Token) -> bool {
        self.steps.first() == Some(&self.publisher(client))
    }

    /// Whether the current message would reach subscribers a second time on its way to `owner`, has
    /// been there too often, or is from a leaf node from which `owner` is isolated.
    pub(super) fn is_barred(&self, links: &LinkTable, owner: Owner) -> bool {
        let Some(slot) = link_to(owner) else { return false };
        let leaf = links.at(slot).and_then(|link| link.kind.leaf());
        self.barred.contains(&slot)
            || (leaf.is_some_and(|leaf| leaf.is_isolated) && self.steps.contains(&self.own_leafs))
    }

    /// The time at which the current message last tried the way to `owner`; 0 if it has not.
    pub(super) fn tried_at(
        &self,
        links: &LinkTable,
        origins: &OriginClusters,
        owner: Owner,
    ) -> usize {
        if self.steps.is_empty() {
            return 0;
        }
        let time = |tag| self.steps.iter().rposition(|step| *step == tag).map_or(0, |at| at + 1);
        let own_leaf = || Some(links.at(owner.link()?)?.kind.leaf()?.cluster);
        let cluster = owner.leaf_cluster().or_else(own_leaf).map_or(0, |id| {
            let name = origins.interest_of(id).map(|(name, _)| Tag::of_name(name));
            time(name.unwrap_or_else(|| self.own.peers()))
        });
        let server = match owner {
            Owner::Route(slot) | Owner::RouteLeafs(slot, _) | Owner::Gateway(slot) => {
                self.peers.get(&slot).copied()
            }
            Owner::ShardRoutes(shard)
            | Owner::ShardRouteLeafs(shard, _)
            | Owner::ShardGateway(shard, _) => Some(self.own_shard(shard)),
            Owner::Shard(_) => Some(self.own),
            Owner::Leaf(_)
            | Owner::ShardLeafs(..)
            | Owner::Client(_)
            | Owner::Import(_)
            | Owner::Internal(_) => None,
        };
        cluster.max(server.map_or(0, time))
    }

    /// Whether a target is better than a member behind one of this shard's suspected links.
    pub(super) const fn is_promising(&self, target: Drawbacks) -> bool {
        !target.is_tried && target.tried_at < self.suspected_at
    }

    /// The target that leads the current message to a member; `None` if it must not go there.
    pub(super) fn assess(
        &self,
        (links, origins, scope): (&LinkTable, &OriginClusters, Scope),
        owner: Owner,
        message: &Message<'_>,
        group: &Name,
    ) -> Option<(Drawbacks, RemoteTarget)> {
        if self.is_barred(links, owner) {
            return None;
        }
        let target = scope.target(links, owner, message, Some(group))?;
        let provenance = message.origin.provenance();
        let may_be_isolated =
            owner.is_routed() && owner.is_leaf() && provenance.is_from_leaf_connection();
        let drawbacks = Drawbacks {
            is_tried: target.shard().is_some_and(|shard| message.origin.tried().contains(shard)),
            tried_at: match owner.link().map(|slot| health(links, slot, group)) {
                Some(LinkHealth::Suspected) => self.suspected_at,
                Some(LinkHealth::Connected) | None => self.tried_at(links, origins, owner),
            },
            is_uncertain: message.origin.is_stranded()
                && (target.shard().is_some() || may_be_isolated),
            distance: if matches!(owner, Owner::Gateway(_) | Owner::ShardGateway(..)) {
                Distance::OtherCluster
            } else if !owner.is_routed() && matches!(provenance, Provenance::Route(_)) {
                Distance::Server
            } else {
                Distance::Cluster
            },
            may_be_isolated,
        };
        Some((drawbacks, target))
    }

    /// Encodes the trail with which a redirected message leaves on `link`. Returns `None` if the
    /// message has gone far enough.
    pub(super) fn trail<'w>(
        &self,
        origin: &Origin<'_>,
        link: &Link,
        word: &'w mut Vec<u8>,
    ) -> Option<&'w Name> {
        let is_route = link.kind.leaf().is_none() && !link.kind.is_outbound_gateway();
        let redirect = match (origin.redirect(), origin.provenance()) {
            // The next server of this cluster cannot tell that the message is a hub's.
            (_, Provenance::Hub | Provenance::HubRequest(_)) if is_route => Redirect::Closed,
            (redirect, _) if is_route || redirect == Redirect::Stranded => redirect.next(),
            _ => Redirect::Closed,
        };
        let leafs = self.leafs_left_behind(origin, link);
        let shard = (redirect == Redirect::Stranded).then(|| self.own_shard(self.shard));
        let tags = steps(origin, self.own).chain(leafs).chain([self.own]).chain(shard);
        Trail::encode(word, redirect, tags.clone());
        Name::new(word).ok().filter(|_| tags.count() <= TAGS_MAX)
    }
}

/// Where a message has been before it reached the server `own`. A leaf node or hub that has sent a
/// first copy has not looked for another member, and so does not count.
fn steps<'a>(origin: &Origin<'a>, own: Tag) -> impl Iterator<Item = Tag> + Clone + use<'a> {
    let trail = origin.trail();
    let sender = match origin.provenance() {
        Provenance::Leaf(cluster) => Some(Tag::of_name(cluster)),
        Provenance::Hub => Some(own.peers()),
        Provenance::Local
        | Provenance::Route(_)
        | Provenance::HubRequest(_)
        | Provenance::Gateway => None,
    };
    trail.tags().chain(sender.filter(|_| trail.is_redirected()))
}

impl Router {
    /// Picks a new target for a queue group without a member on this shard, which is `here`; `None`
    /// if there is none.
    ///
    /// If the target is a server, this queues the message for it. If it is a shard, the caller must
    /// post the message.
    pub fn redirect(
        &mut self,
        links: &mut LinkTable,
        message: &Message<'_>,
        group: &Name,
        here: ShardId,
    ) -> Option<RemoteTarget> {
        let random = self.random.u64(..);
        let scope = self.redirect_scope(message);
        let (matches, groups) = self.sublists[message.account].search(message.subject);
        let queue = matches.queues.iter().find(|queue| *queue.name == *group)?;
        let owner = |member: Member| Some(self.subscriptions.get(member.id.index())?.owner);
        self.detours.note(links, matches.plain.iter().copied().filter_map(owner), &message.origin);
        let ways = (&*links, &self.origins, scope);
        let assess = |member| self.detours.assess(ways, owner(member)?, message, group);
        let least = groups.others(queue).filter_map(assess).map(|(found, _)| found).min()?;
        if least.is_tried {
            // Random draws could keep missing the one shard that has a way out, or a new member.
            let targets = groups.others(queue).filter_map(assess).map(|(_, target)| target);
            return targets.min_by_key(|target| target.shard().map(|shard| (shard <= here, shard)));
        }
        // Choose at random among the members with the smallest drawbacks.
        let others = |member| assess(member).is_some_and(|(found, _)| found == least);
        let eligible = Eligible { clients: false, except: None, others };
        let (_, target) = assess(groups.choose(queue, &eligible, random)?.member)?;
        if let RemoteTarget::Link(slot) = target {
            let audience = Audience { groups: std::iter::once(group), plain: Plain::Served };
            self.send(links, slot, message, audience, &mut Delivery::default());
        }
        Some(target)
    }

    /// Whether this server's mappings may leave no message under the subject of `message`.
    ///
    /// A stranded message is not mapped, because it may return under the subject that the mappings
    /// have given it. But a leaf node can call any message stranded, and would so reach members
    /// from which a mapping keeps it. So under such a subject, a message from a leaf node
    /// connection is never stranded here, and is [sent back](Self::send_back) if it arrives so.
    #[must_use]
    pub fn is_mapped_away(&self, message: &Message<'_>) -> bool {
        let mappings = &self.accounts.get(message.account).mappings;
        mapping::find(mappings, message.subject).is_some_and(|found| !found.may_keep_subject())
    }

    /// Returns a stranded message to the leaf node connection that it has come from, to wait for
    /// the failed link there.
    pub fn send_back(&mut self, links: &mut LinkTable, message: &Message<'_>) {
        let Origin::Leaf { slot, groups: Some(groups), .. } = message.origin else { return };
        let group = names(groups).next().map(Name::as_bytes);
        if group.is_some() && may_go_to_leaf(links, slot, message, Excluded::NONE, group) {
            let audience = Audience { groups: names(groups), plain: Plain::Served };
            self.send(links, slot, message, audience, &mut Delivery::default());
        }
    }

    /// Prepares the [`Detours`] for a message, before a member is drawn for it.
    #[cold]
    pub(super) fn note_detours(
        &mut self,
        links: &LinkTable,
        matches: &Matches,
        origin: &Origin<'_>,
    ) {
        let plain = matches.plain.iter().filter_map(|it| self.subscriptions.get(it.id.index()));
        self.detours.note(links, plain.map(|plain| plain.owner), origin);
    }

    pub(super) fn redirect_scope(&self, message: &Message<'_>) -> Scope {
        let skips_gateways = !message.origin.may_be_redirected_to_cluster();
        Scope { skips_gateways, ..self.scope(message) }
    }
}

/// The link of this shard behind which a subscriber is, in whichever account.
pub(super) const fn link_to(owner: Owner) -> Option<ConnSlot> {
    if let Owner::Import(Importer::Leaf(slot, _)) = owner { Some(slot) } else { owner.link() }
}
