//! Redirection of a queue message whose member has left while the message was on its way.
//!
//! Say server A picks server B for the group `workers`, and B's last worker unsubscribes before the
//! message arrives. Instead of dropping the message, B *redirects* it to another shard or server
//! that has a member. So does a server whose members are all denied the message. The message
//! records the [shards](super::tried) and the [servers](super::trail) that have passed it on, and
//! tries the others first.
//!
//! A message is also redirected if it is *stranded*: its only members here are behind links whose
//! connections have failed. Such a link keeps its interest for a second, in case it resumes, so
//! other servers keep sending its share. Withdrawing the interest would stop them, but would lose
//! the jobs of a group that has no other member, or whose links all fail at once.
//!
//! If a group reaches beyond one cluster, a message that no member here takes is stranded too,
//! because the member that may have it can be behind the very link that has brought it.
//!
//! A stranded message takes the way that it has tried least recently. In a tree of single servers,
//! that is a depth-first search. Clusters have cycles, so the message can come back to a failed
//! link while a server that it has passed still has an untried way. It therefore waits for the link
//! only after further [rounds](IDLE_ROUNDS_MAX) that have led to no new place.
//!
//! A message is not stranded if a mapping of this server matches its subject; see
//! [`Router::must_send_back`]. Nor does a message for a failed link go to a leaf node or hub that
//! does not [take it](LeafLink::takes_stranded).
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
use ringmesh_proto::headers;
use ringmesh_ring::Token;

use super::forward::{Audience, Plain, Scope, may_go_to_leaf};
use super::origin::{Excluded, HUBS};
use super::queue_group::health;
use super::trail::{TAGS_MAX, Tag, Trail};
use super::{
    Delivery, Message, Origin, OriginClusters, Provenance, RemoteTarget, Router, Tried, names,
};
use crate::outbound::{LeafLink, Link, LinkTable};
use crate::sublist::{Eligible, Importer, Matches, Member, Owner};

/// How often a message that is not stranded goes to one server. A server that has passed it on may
/// yet have a member, such as one behind a silent link, so it gets the message again if nobody else
/// takes it.
const VISITS_MAX: usize = 2;
/// How far a stranded message goes after it has last reached a new place, in multiples of the way
/// that it had come until then. A server with a failed link keeps the message after half as many
/// such *rounds*, so this limit ends only a message that has nowhere to wait. A limit on the visits
/// to one place would not do, because a round passes a hub once for each of its leaf nodes.
const IDLE_ROUNDS_MAX: usize = 4;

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
    /// Like `Stranded`, because the members have left or are denied the message. That can last, so
    /// the message goes to a nats-server, which drops its trail, only where a nats-server sends it.
    Refused,
    /// Any member will do, and the message stays in this cluster. It has come from another cluster
    /// or a hub, or from a release that keeps no trail, so it could otherwise go round in circles.
    Closed,
}

impl Redirect {
    pub(crate) const ALL: [Self; 5] =
        [Self::No, Self::Open, Self::Stranded, Self::Refused, Self::Closed];

    /// Whether the message may go back the way that it has come.
    #[must_use]
    pub const fn is_stranded(self) -> bool {
        matches!(self, Self::Stranded | Self::Refused)
    }

    /// The state of the copy that this shard redirects.
    pub(crate) const fn next(self) -> Self {
        if matches!(self, Self::No) { Self::Open } else { self }
    }
}

/// What a shard needs to know to choose the way of a redirected message.
pub struct Detours {
    own: Tag,
    shard: ShardId,
    is_clustered: bool,
    /// The leaf nodes of this cluster.
    own_leafs: Tag,
    /// The hubs of this cluster.
    own_hubs: Tag,
    /// The servers behind this shard's routes and outbound gateways.
    peers: BTreeMap<ConnSlot, Tag>,
    /// The links that must not get the current message.
    barred: Vec<ConnSlot>,
    /// Where the current message has been. A *time* is a position in this list, counted from 1.
    steps: Vec<Tag>,
    /// The current message is stranded, and has [gone round](IDLE_ROUNDS_MAX) often enough.
    is_spent: bool,
    /// How the current message has entered this cluster, if it is [refused](Redirect::Refused).
    refusal: Option<Entry>,
    /// The leaf node connections that the current message may take.
    leafs: Leafs,
    /// The time at which this shard's suspected links count as tried.
    suspected_at: usize,
    /// The latest trail of a first copy, which the next copy probably has too.
    first_trail: SharedName,
    /// A buffer for a trail.
    pub(super) word: Vec<u8>,
}

/// What is known of the way by which a message has entered this cluster.
#[derive(Clone, Copy)]
struct Entry {
    leaf_cluster: Option<Tag>,
    is_from_hub: bool,
    /// Only the server with the gateway knows this; a route does not carry it.
    is_from_gateway: bool,
    /// This server is known to have no client or leaf node left in the message's group.
    is_vacated: bool,
}

impl Entry {
    /// Whether the message may go to `owner`, behind a `link` to a nats-server. It may if a
    /// nats-server would pass it on there, because the peer relies on that rule alone to end the
    /// message, and to keep it from isolated leaf nodes.
    fn may_go_to_nats_server(self, owner: Owner, link: &Link) -> bool {
        match link.kind.leaf() {
            // It can tell that a message would return to its hub only by the hub's cluster name.
            Some(hub) if hub.cluster == HUBS => !self.is_from_hub || hub.hub_cluster.is_none(),
            // In another account, the message is new even to the cluster that has sent it.
            Some(_) if matches!(owner, Owner::Import(_)) => true,
            Some(leaf) => {
                leaf.cluster_name.as_ref().map(|it| Tag::of_name(it)) != self.leaf_cluster
            }
            None if link.kind.is_outbound_gateway() => !self.is_from_gateway,
            // If this server's last worker drains, the hub's jobs in flight may have no other way.
            // They cannot circle, because the hub soon sends no more. The peer must have a client
            // in the group: its leaf nodes may be isolated from the hub.
            None => !self.is_from_hub || (self.is_vacated && matches!(owner, Owner::Route(_))),
        }
    }
}

/// Which leaf node connections a redirected message may take.
#[derive(Clone, Copy)]
enum Leafs {
    All,
    /// The message is stranded.
    TakingStranded,
    /// The message is stranded, and this server would send it back if it returned over one.
    None,
}

/// The disadvantages of redirecting a message to a target. The derived order compares the fields
/// from the top, so the gravest drawback comes first. The smallest value is preferred.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Drawbacks {
    /// The target is a shard that has passed the message on.
    is_tried: bool,
    /// The time at which the message last tried this way; 0 if it has not.
    tried_at: usize,
    distance: Distance,
    /// The message is from a leaf node, and the target stands for the leaf nodes of another server.
    /// If they are isolated, that server refuses the message.
    may_be_isolated: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Distance {
    /// The target is a client or leaf node of this server, and the message is stranded or has come
    /// over a route. All such members must have their turn before the message leaves: the next
    /// server takes this one for tried, and may give the message to a hub that keeps it.
    Server,
    Cluster,
    /// The target is behind a gateway, or is a leaf node that would not return the message. After a
    /// route, such a leaf node counts as `Server`, since a nats-server would give it the message.
    OtherCluster,
    /// A hub may keep the message. If it returns it, the message counts as the hub's, and is barred
    /// from gateways and isolated leaf nodes.
    Hub,
}

impl Distance {
    const COUNT: usize = 4;

    pub(super) fn of(links: &LinkTable, owner: Owner, origin: &Origin<'_>) -> Self {
        // A leaf node in an importing account must not be put off: only a draw can reach it.
        let may_keep = || {
            let kind = owner.link().and_then(|slot| links.at(slot)).map(|link| &link.kind);
            kind.is_some_and(|it| {
                !it.is_ringmesh() || it.leaf().is_some_and(|it| !it.takes_stranded)
            })
        };
        if owner.is_gateway() {
            Self::OtherCluster
        } else if is_hub(links, owner) {
            Self::Hub
        } else if owner.is_routed() {
            Self::Cluster
        } else if matches!(origin.provenance(), Provenance::Route(_)) {
            Self::Server
        } else if !origin.is_stranded() {
            Self::Cluster
        } else if may_keep() {
            Self::OtherCluster
        } else {
            Self::Server
        }
    }
}

impl Drawbacks {
    /// The time and the distance as one number that sorts as they do, for other shards to compare.
    const fn cost(self) -> usize {
        self.tried_at * Distance::COUNT + self.distance as usize
    }
}

impl Detours {
    pub(super) fn new() -> Self {
        Self {
            own: Tag::of_server(""),
            shard: ShardId(0),
            is_clustered: false,
            own_leafs: Tag::of_server(""),
            own_hubs: Tag::of_server(""),
            peers: BTreeMap::new(),
            barred: Vec::new(),
            steps: Vec::new(),
            is_spent: false,
            refusal: None,
            leafs: Leafs::All,
            suspected_at: 0,
            first_trail: Name::from_static("_").into(),
            word: Vec::new(),
        }
    }

    /// Sets the id of this server, and the name of its cluster.
    pub fn set_own_names(&mut self, server_id: &str, cluster: &str) {
        self.own = Tag::of_server(server_id);
        self.is_clustered = !cluster.is_empty();
        self.own_leafs = Tag::of_name(cluster.as_bytes()).peers();
        // Servers that are in no cluster do not share their hubs.
        self.own_hubs = if cluster.is_empty() { self.own.peers() } else { self.own_leafs }.peers();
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
        self.steps.extend(steps(origin));
        let provenance = origin.provenance();
        self.refusal = (origin.redirect() == Redirect::Refused).then(|| Entry {
            leaf_cluster: provenance.leaf_cluster().map(|name| Tag::of_name(name)),
            is_from_hub: provenance == Provenance::Hub || self.names_hub(origin),
            is_from_gateway: provenance == Provenance::Gateway,
            is_vacated: false,
        });
        let steps = &self.steps;
        let rounds = if origin.is_stranded() {
            idle_rounds(steps)
        } else {
            let spent = self.peers.iter().filter(|(_, peer)| count(steps, **peer) >= VISITS_MAX);
            self.barred.extend(spent.map(|(slot, _)| *slot));
            0
        };
        self.is_spent = rounds >= IDLE_ROUNDS_MAX;
        self.suspected_at = if rounds >= IDLE_ROUNDS_MAX / 2 || steps.len() > TAGS_MAX / 2 {
            // The message must be waiting somewhere well before either limit ends it.
            0
        } else if origin.is_stranded() {
            steps.len() + 1
        } else {
            // The message has few visits, so it passes these links only once, for an untried way.
            usize::from(!steps.contains(&self.own))
        };
    }

    /// Adds the `members` of the group for which the [noted](Self::note) message is redirected.
    pub(super) fn note_group(
        &mut self,
        links: &LinkTable,
        mut members: impl Iterator<Item = Owner>,
    ) {
        if let Some(entry) = &mut self.refusal {
            entry.is_vacated =
                members.all(|it| it.is_routed() || it.is_gateway() || is_hub(links, it));
        }
    }

    fn connection(&self, link: Token) -> Tag {
        let shard = self.own.part(self.shard.0.into());
        shard.part(u64::from(link.index) << 32 | u64::from(link.generation))
    }

    /// The cluster at the other end of a leaf node connection.
    fn cluster(&self, leaf: &LeafLink) -> Tag {
        leaf.cluster_name.as_ref().map_or(self.own_hubs, |name| Tag::of_name(name))
    }

    /// Whether the trail says that a hub has sent the message to this cluster.
    fn names_hub(&self, origin: &Origin<'_>) -> bool {
        origin.trail().tags().any(|tag| tag == self.own_hubs)
    }

    /// The server or the leaf node cluster that a link leads to.
    fn place_behind(&self, links: &LinkTable, slot: ConnSlot) -> Option<Tag> {
        let leaf = links.at(slot).and_then(|link| link.kind.leaf());
        leaf.map(|leaf| self.cluster(leaf)).or_else(|| self.peers.get(&slot).copied())
    }

    /// Whether a message is stranded, and has come from the cluster of `leaf`, by whatever way.
    pub(super) fn returns_to(&self, origin: &Origin<'_>, leaf: &LeafLink) -> bool {
        origin.is_stranded() && {
            let cluster = self.cluster(leaf);
            let sender = sender(origin);
            origin.trail().tags().chain(sender).any(|tag| tag == cluster)
        }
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
        let publisher = publisher.map(|client| self.connection(client));
        let hubs = origin.is_from_unknown_hub().then_some(self.own_hubs);
        let leafs = link.and_then(|link| self.leafs_left_behind(origin, link));
        let tags = origin.trail().tags().chain(publisher).chain(hubs).chain(leafs);
        tags.clone().next().filter(|_| link.is_none_or(|link| link.kind.is_ringmesh()))?;
        self.word.clear();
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
        self.steps.first() == Some(&self.connection(client))
    }

    /// Whether the current message would reach subscribers a second time on its way to `owner`, has
    /// been there too often, or must not take the link that leads there.
    pub(super) fn is_barred(&self, links: &LinkTable, owner: Owner) -> bool {
        let Some(slot) = link_to(owner) else { return false };
        let foreign = links.at(slot).filter(|link| !link.kind.is_ringmesh());
        let leaf = links.at(slot).and_then(|link| link.kind.leaf());
        self.barred.contains(&slot)
            || self
                .refusal
                .zip(foreign)
                .is_some_and(|(it, link)| !it.may_go_to_nats_server(owner, link))
            || (self.is_spent
                && self.place_behind(links, slot).is_some_and(|it| self.steps.contains(&it)))
            || (matches!(owner, Owner::Gateway(_)) && self.is_from_hub())
            || leaf.is_some_and(|leaf| !self.may_take(links.token(slot), leaf))
    }

    /// Whether the current message may take the leaf node connection `link`.
    fn may_take(&self, link: Token, leaf: &LeafLink) -> bool {
        let is_usable = match self.leafs {
            Leafs::All => true,
            Leafs::TakingStranded => leaf.takes_stranded,
            Leafs::None => false,
        };
        let is_kept_from_hub = self.is_from_hub()
            && if leaf.cluster == HUBS {
                !self.steps.contains(&self.connection(link))
            } else {
                leaf.is_isolated
            };
        is_usable
            && !is_kept_from_hub
            && !(leaf.is_isolated && self.steps.contains(&self.own_leafs))
    }

    /// Whether a hub has sent the current message to this cluster. After a route, only the trail
    /// says so.
    fn is_from_hub(&self) -> bool {
        self.steps.contains(&self.own_hubs)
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
        let time = |place: Tag| self.steps.iter().rposition(|step| *step == place);
        let behind = |slot| time(self.place_behind(links, slot)?);
        let cluster =
            |id| time(origins.interest_of(id).map_or(self.own_hubs, |(it, _)| Tag::of_name(it)));
        let position = match owner {
            Owner::Route(slot) | Owner::Gateway(slot) | Owner::Leaf(slot) => behind(slot),
            // A route leads to all that its server has, such as the way back to a hub. But a server
            // that keeps no trail never shows in one.
            Owner::RouteLeafs(slot, id) => behind(slot).or_else(|| cluster(id)),
            Owner::ShardLeafs(_, id) | Owner::Import(Importer::Leaf(_, id)) => cluster(id),
            // The message may have left this server without trying that shard's clients, and only
            // that shard knows the servers behind its links.
            Owner::Shard(_)
            | Owner::ShardRoutes(_)
            | Owner::ShardRouteLeafs(..)
            | Owner::ShardGateway(..)
            | Owner::Client(_)
            | Owner::Import(_)
            | Owner::Internal(_) => None,
        };
        position.map_or(0, |at| at + 1)
    }

    /// Whether a target is better than a member behind one of this shard's suspected links.
    pub(super) const fn is_promising(&self, target: Drawbacks) -> bool {
        !target.is_tried && target.tried_at < self.suspected_at
    }

    /// Whether a shard that has passed the message on has a link that is such a target.
    pub(super) fn has_passed_promising(&self, origin: &Origin<'_>) -> bool {
        origin.tried().exit_below(self.suspected_at * Distance::COUNT, self.shard).is_some()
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
            distance: Distance::of(links, owner, &message.origin),
            may_be_isolated,
        };
        Some((drawbacks, target))
    }

    /// Encodes the trail with which a redirected message leaves on `link`. Returns `None` if the
    /// message has gone far enough.
    pub(super) fn trail<'w>(
        &self,
        message: &Message<'_>,
        link: &Link,
        word: &'w mut Vec<u8>,
    ) -> Option<&'w Name> {
        let origin = &message.origin;
        let is_route = link.kind.leaf().is_none() && !link.kind.is_outbound_gateway();
        // The hub would replace a description of the requester; see `may_go_to_leaf`.
        let may_return_to_hub = || {
            self.names_hub(origin) && !headers::contains(message.headers(), headers::REQUEST_INFO)
        };
        let redirect = match (origin.redirect(), origin.provenance()) {
            (redirect, Provenance::Hub) if redirect.is_stranded() && may_return_to_hub() => {
                redirect
            }
            // The next server of this cluster cannot tell that the message is a hub's.
            (_, Provenance::Hub | Provenance::HubRequest(_)) if is_route => Redirect::Closed,
            (redirect, _) if is_route || redirect.is_stranded() => redirect.next(),
            _ => Redirect::Closed,
        };
        let leafs = self.leafs_left_behind(origin, link);
        let tags = steps(origin).chain(leafs).chain([self.own]);
        word.clear();
        Trail::encode(word, redirect, tags.clone());
        Name::new(word).ok().filter(|_| tags.count() <= TAGS_MAX)
    }
}

/// Where a message has been before it reached this server. A leaf node that has sent a first copy
/// has not looked for another member, and so does not count.
fn steps<'a>(origin: &Origin<'a>) -> impl Iterator<Item = Tag> + Clone + use<'a> {
    let trail = origin.trail();
    trail.tags().chain(sender(origin).filter(|_| trail.is_redirected()))
}

/// The cluster of the leaf node that has sent a message here. A hub is [in the
/// trail](Router::name_hub) already.
fn sender(origin: &Origin<'_>) -> Option<Tag> {
    match origin.provenance() {
        Provenance::Leaf(cluster) => Some(Tag::of_name(cluster)),
        Provenance::Local
        | Provenance::Hub
        | Provenance::Route(_)
        | Provenance::HubRequest(_)
        | Provenance::Gateway => None,
    }
}

/// How many [rounds](IDLE_ROUNDS_MAX) a message has gone since it last reached a new place.
fn idle_rounds(steps: &[Tag]) -> usize {
    let last_new = (0..steps.len()).rfind(|at| !steps[..*at].contains(&steps[*at]));
    last_new.map_or(0, |at| steps.len() / (at + 1) - 1)
}

fn count(steps: &[Tag], place: Tag) -> usize {
    steps.iter().filter(|step| **step == place).count()
}

impl Router {
    /// Picks a new target for a queue group without a member on this shard, if there is any.
    ///
    /// If the target is a server, this queues the message for it. If it is a shard, the caller must
    /// post the message, with the shards that it has now tried.
    pub fn redirect(
        &mut self,
        links: &mut LinkTable,
        message: &Message<'_>,
        group: &Name,
    ) -> Option<(RemoteTarget, Tried)> {
        let random = self.random.u64(..);
        let (scope, leafs) = (self.redirect_scope(message), self.leafs_for(message));
        let (matches, groups) = self.sublists[message.account].search(message.subject);
        let queue = matches.queues.iter().find(|queue| *queue.name == *group)?;
        let owner = |member: Member| Some(self.subscriptions.get(member.id.index())?.owner);
        self.detours.note(links, matches.plain.iter().copied().filter_map(owner), &message.origin);
        self.detours.leafs = leafs;
        self.detours.note_group(links, groups.members(queue).filter_map(owner));
        let ways = (&*links, &self.origins, scope);
        let assess = |member| self.detours.assess(ways, owner(member)?, message, group);
        let here = self.detours.shard;
        let targets = || groups.others(queue).filter_map(assess);
        let own = targets().filter(|(_, target)| target.shard().is_none());
        let tried = message.origin.tried().with(here, own.map(|(found, _)| found.cost()).min());
        let least = targets().map(|(found, _)| found).min();
        let cost = least.filter(|least| !least.is_tried).map_or(usize::MAX, Drawbacks::cost);
        if let Some(shard) = tried.exit_below(cost, here) {
            return Some((RemoteTarget::Shard(shard), tried));
        }
        let least = least?;
        if least.is_tried {
            // Random draws could keep missing the one shard that has a new member.
            let next = |target: &RemoteTarget| target.shard().map(|shard| (shard <= here, shard));
            return Some((targets().map(|(_, target)| target).min_by_key(next)?, tried));
        }
        // Choose at random among the members with the smallest drawbacks.
        let others = |member| assess(member).is_some_and(|(found, _)| found == least);
        let eligible = Eligible { clients: false, except: None, others };
        let (_, target) = assess(groups.choose(queue, &eligible, random)?.member)?;
        if let RemoteTarget::Link(slot) = target {
            let audience = Audience { groups: std::iter::once(group), plain: Plain::Served };
            self.send(links, slot, message, audience, &mut Delivery::default());
        }
        Some((target, tried))
    }

    /// The `groups` of a message from the hub behind `link`, with a trail that names the hub;
    /// `None` if they need none.
    ///
    /// A leaf node may return the message, and nothing else would then keep it from another hub.
    #[must_use]
    pub fn name_hub(&self, link: Token, groups: &[u8], is_redirected: bool) -> Option<Vec<u8>> {
        let may_travel = is_redirected || self.origins.has_leafs() || self.detours.is_clustered;
        if groups.is_empty() || !may_travel {
            return None;
        }
        let trail = Trail::among(groups).filter(|trail| trail.is_redirected() == is_redirected);
        let trail = trail.unwrap_or_default();
        let redirect = if is_redirected { trail.redirect() } else { Redirect::No };
        let hub = [self.detours.own_hubs, self.detours.connection(link)];
        // The last trail in a list is the one that counts.
        let mut list = Vec::with_capacity(2 * groups.len() + 64);
        list.extend_from_slice(groups);
        list.push(b' ');
        // A long trail must not push these off its end.
        let tags = trail.tags().take(trail.capacity() - hub.len());
        Trail::encode(&mut list, redirect, tags.chain(hub));
        Some(list)
    }

    /// Whether one of this server's mappings matches the subject of `message`.
    pub(super) fn is_mapped(&self, message: &Message<'_>) -> bool {
        mapping::find(&self.accounts.get(message.account).mappings, message.subject).is_some()
    }

    fn leafs_for(&self, message: &Message<'_>) -> Leafs {
        // A message from a leaf node connection has passed the mappings, so its search is over.
        let has_passed =
            matches!(message.origin.provenance(), Provenance::Leaf(_) | Provenance::Hub)
                || self.detours.names_hub(&message.origin);
        // Ringmesh 0.1.0 or a mapping may lose the message. So one that can wait for a failed link
        // avoids them, whereas a refused one has nowhere to wait.
        if message.origin.redirect() != Redirect::Stranded {
            Leafs::All
        } else if !has_passed && self.is_mapped(message) {
            Leafs::None
        } else {
            Leafs::TakingStranded
        }
    }

    /// Whether a message from a leaf node connection is to be [sent back](Self::send_back) instead
    /// of being mapped.
    ///
    /// A stranded message may return under the subject that the mappings have given it, and a
    /// second mapping would lose it. It cannot skip the mappings either, because a leaf node can
    /// call any message stranded. If it keeps coming, it has nowhere else to go, and is mapped.
    #[must_use]
    pub fn must_send_back(&self, links: &LinkTable, message: &Message<'_>) -> bool {
        let Origin::Leaf { slot, groups: Some(groups), is_redirected: true, .. } = message.origin
        else {
            return false;
        };
        // Stop after the leaf node would have kept the message, but before it would drop it.
        let may_yet_wait = || {
            let steps: Vec<_> = steps(&message.origin).collect();
            steps.len() < TAGS_MAX && idle_rounds(&steps) < IDLE_ROUNDS_MAX - 1
        };
        message.origin.is_stranded()
            && self.is_mapped(message)
            && may_yet_wait()
            && names(groups).next().is_some_and(|group| {
                may_go_to_leaf(links, slot, message, Excluded::NONE, Some(group.as_bytes()))
            })
    }

    /// Returns a stranded message to the leaf node connection that it has come from, to wait for
    /// the failed link there.
    pub fn send_back(&mut self, links: &mut LinkTable, message: &Message<'_>) {
        let Origin::Leaf { slot, groups: Some(groups), .. } = message.origin else { return };
        let audience = Audience { groups: names(groups), plain: Plain::Served };
        self.send(links, slot, message, audience, &mut Delivery::default());
    }

    /// Prepares the [`Detours`] for a message, before a member is drawn for it.
    #[cold]
    pub(super) fn note_detours(
        &mut self,
        links: &LinkTable,
        matches: &Matches,
        message: &Message<'_>,
    ) {
        self.detours.leafs = self.leafs_for(message);
        let plain = matches.plain.iter().filter_map(|it| self.subscriptions.get(it.id.index()));
        self.detours.note(links, plain.map(|plain| plain.owner), &message.origin);
    }

    pub(super) fn redirect_scope(&self, message: &Message<'_>) -> Scope {
        let skips_gateways = !message.origin.may_be_redirected_to_cluster();
        Scope { skips_gateways, ..self.scope(message) }
    }
}

/// Whether `owner` stands for a hub of this server.
pub(super) fn is_hub(links: &LinkTable, owner: Owner) -> bool {
    let own = || Some(links.at(owner.link()?)?.kind.leaf()?.cluster);
    owner.leaf_cluster().or_else(own) == Some(HUBS)
}

/// The link of this shard behind which a subscriber is, in whichever account.
pub(super) const fn link_to(owner: Owner) -> Option<ConnSlot> {
    if let Owner::Import(Importer::Leaf(slot, _)) = owner { Some(slot) } else { owner.link() }
}
