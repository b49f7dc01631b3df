//! Picks the member of a queue group that gets a message.
//!
//! A *member* is a subscription on this shard, or another shard or server, which counts by its
//! weight. With one client here and a route that leads to three, the route is picked for three
//! messages in four.
//!
//! Members are divided into *tiers* (`Rank`): this cluster's clients, then its leaf nodes, then
//! other clusters. A tier is used only if no member of an earlier tier takes the message. Within a
//! tier, the router makes a weighted random *draw* among the members that are eligible, given where
//! the message came from. Drawing among all members and stepping past an ineligible member would
//! favour that member's neighbour. If the drawn client refuses the message, for example because of
//! its permissions, the router draws again without it.
//!
//! For a request, the [balancer](crate::balance) may replace the drawn member with another member
//! of the same tier.
//!
//! The last tier has the members behind [suspected](LinkHealth::Suspected) links. Those in places
//! that have passed the message on are in no tier: the caller [redirects](super::redirect) the
//! message, and may then choose them. A stranded message is drawn only among the members on [this
//! server](Distance::Server), and is redirected to the rest.

use ringmesh_base::ids::{AccountId, ConnSlot, ShardSet};
use ringmesh_base::report::LinkHealth;
use ringmesh_base::subject::{API_QUEUE, Name, RESERVED_QUEUE};

use super::balanced::{candidate, is_balanced, service_of};
use super::fence::Fencing;
use super::forward::{may_cross, may_go_to_leaf};
use super::publish::Publication;
use super::redirect::{Distance, link_to};
use super::{
    InternalId, Message, Origin, Provenance, Redirect, RemoteTarget, Router, fence, is_named,
};
use crate::balance::{MemberKey, Request, Verdict};
use crate::outbound::{Link, LinkTable};
use crate::sublist::{Chosen, Eligible, Groups, Importer, Matches, Member, Owner, QueueMatch};

/// How many slow or unauthorized members are tried before a message is dropped. The draws are
/// random, so even if only one member in 50 can take it, one message in a billion is dropped.
const REFUSALS_MAX: usize = 1024;

/// The members that are eligible, given the message's origin.
#[derive(Clone, Copy)]
#[expect(clippy::struct_excessive_bools, reason = "each kind of member is tested independently")]
struct Allowed {
    /// Members on this shard: clients and the server itself.
    here: bool,
    /// Members on other shards.
    shards: bool,
    /// Servers behind routes of this shard.
    routes: bool,
    /// Servers behind routes of other shards.
    shard_routes: bool,
    /// Shards whose members would all [refuse](super::limited) the message.
    avoided: ShardSet,
    /// The tier that is being tried.
    rank: Rank,
}

/// Member tiers, in order of preference. A tier is used only if all earlier tiers have no member.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rank {
    /// This server itself, for the JetStream API only. That keeps a client's requests in order, and
    /// its direct gets local.
    Server,
    /// Clients of this cluster, and its servers themselves.
    Clients,
    /// The leaf nodes of this cluster.
    Leafs,
    /// The cluster behind this gateway, which may be on another shard.
    Gateway(Owner),
    /// Members behind this shard's suspected links.
    Suspected,
}

impl Rank {
    /// The tier of a member, other than [`Self::Server`].
    fn of(owner: Owner, links: &LinkTable, group: &Name) -> Self {
        match (owner, link_to(owner).map(|slot| health(links, slot, group))) {
            (_, Some(LinkHealth::Suspected)) => Self::Suspected,
            (Owner::Gateway(_) | Owner::ShardGateway(..), _) => Self::Gateway(owner),
            (Owner::Import(Importer::Leaf(..)), _) => Self::Leafs,
            _ if owner.is_leaf() => Self::Leafs,
            _ => Self::Clients,
        }
    }
}

/// The state of a link as a queue group sees it.
///
/// The interest of a failed server stays until its link is closed for good, and would swallow its
/// share of the messages. A fence group has only one member to choose from, so for such a group
/// every link counts as connected.
pub(super) fn health(links: &LinkTable, link: ConnSlot, group: &Name) -> LinkHealth {
    match links.at(link).map(Link::health) {
        Some(health) if health != LinkHealth::Connected && !fence::is_group(group) => health,
        Some(_) | None => LinkHealth::Connected,
    }
}

/// Whether a group is one in which servers take the requests of the JetStream API.
fn is_api(group: &Name) -> bool {
    *group == *RESERVED_QUEUE || *group == *API_QUEUE
}

impl Router {
    /// Whether a server of this cluster takes the direct gets on `subject`, other than through this
    /// shard's internal subscription `except`.
    pub fn has_get_responder(
        &mut self,
        links: &LinkTable,
        account: AccountId,
        subject: &[u8],
        except: InternalId,
    ) -> bool {
        let (matches, groups) = self.sublists[account].search(subject);
        let queues = matches.queues.iter().filter(|queue| *queue.name == *RESERVED_QUEUE);
        queues.flat_map(|queue| groups.others(queue)).any(|member| {
            match self.subscriptions[member.id.index()].owner {
                Owner::Internal(id) => id != except,
                Owner::Route(slot) => health(links, slot, RESERVED_QUEUE) == LinkHealth::Connected,
                owner => matches!(owner, Owner::Shard(_) | Owner::ShardRoutes(_)),
            }
        })
    }
}

impl Allowed {
    fn of(message: &Message<'_>, name: &[u8], skips_routes: bool, links: &LinkTable) -> Self {
        let origin = &message.origin;
        let leaves = !skips_routes && (origin.may_leave() || origin.is_redirected());
        // A message from another server *names* the queue groups that it is meant for, and normally
        // reaches no other group. Fence groups are the exception, because only Ringmesh routes and
        // hubs can name them. A message from a gateway, or from a nats-server (`Fencing::ByPing`),
        // therefore reaches a fence group without naming it, unless the group is so new that an
        // earlier leader may have stored the message (`refuses`). A redirected message gets no such
        // exception: it is a second copy, and the stream would store it twice.
        let is_fence = fence::is_group(name) && !origin.is_redirected();
        let is_for_group = |groups, fencing| match fencing {
            Fencing::ByPing(slot) if is_fence => {
                links.at(slot).is_none_or(|link| !link.unconfirmed_fences.refuses(name, message))
            }
            Fencing::ByPing(_) | Fencing::ByName => is_named(groups, name),
        };
        let (here, shards, routes, shard_routes) = match *origin {
            Origin::Client { .. }
            | Origin::Leaf { groups: None, .. }
            | Origin::HubRequest { .. }
            | Origin::Internal => (true, true, leaves, leaves),
            Origin::Leaf { groups: Some(groups), fencing, .. } => {
                let named = is_for_group(groups, fencing);
                (named, named, named && leaves, named && leaves)
            }
            Origin::Gateway { groups, .. } => {
                let named = is_fence || is_named(groups, name);
                (named, named, named && leaves, named && leaves)
            }
            Origin::Route { groups, fencing, .. } => {
                let named = is_for_group(groups, fencing);
                (named, named, false, false)
            }
            Origin::Shard { groups, route_groups, .. } => {
                (is_named(groups, name), false, leaves && is_named(route_groups, name), false)
            }
        };
        Self { here, shards, routes, shard_routes, avoided: ShardSet::NONE, rank: Rank::Clients }
    }

    /// Whether no member is eligible, because the message names other groups.
    const fn none(self) -> bool {
        !(self.here || self.shards || self.routes || self.shard_routes)
    }
}

impl Publication<'_> {
    /// Delivers to one member of a group.
    pub(super) fn publish_to_one(
        &mut self,
        (matches, groups): (&Matches, &mut Groups),
        queue: &QueueMatch,
        message: &Message<'_>,
        random: u64,
    ) {
        let allowed = Allowed::of(message, &queue.name, self.scope.skips_routes, self.links);
        if allowed.none() {
            return;
        }
        self.is_shed = false;
        let departures = &self.router.departures;
        let avoided = if departures.has_limited() {
            departures.shards_to_avoid((matches, groups), queue, message, |it| self.owner(it))
        } else {
            ShardSet::NONE
        };
        let taken = (!avoided.is_empty())
            .then(|| {
                self.draw_in_tiers(groups, queue, message, Allowed { avoided, ..allowed }, random)
            })
            .flatten();
        let taken = taken.or_else(|| self.draw_in_tiers(groups, queue, message, allowed, random));
        let taken =
            taken.or_else(|| self.draw_last((matches, groups), queue, message, allowed, random));
        let Some(selected) = taken else { return };
        // Record that the group has found a member. If another shard or server sent the message for
        // this group and it is not in `served`, the caller redirects the message.
        if !matches!(message.origin, Origin::Client { .. } | Origin::Internal) {
            self.outcome.served.push(queue.name.clone());
        }
        if let Selected::Remote(target) = selected {
            self.outcome.groups.push((target, queue.name.clone()));
            if message.origin.is_redirected() {
                return;
            }
            let publisher = if let Origin::Client { slot, echo: false } = message.origin {
                groups.has_client(queue, slot).then(|| self.links.token(slot))
            } else {
                None
            };
            let link = target.link().and_then(|slot| self.links.at(slot));
            if let Some(trail) = self.router.detours.first_trail(&message.origin, publisher, link) {
                self.outcome.groups.push((target, trail));
            }
        }
    }

    /// Finds a member in the first tier that has one, other than behind a suspected link.
    #[inline]
    fn draw_in_tiers(
        &mut self,
        groups: &mut Groups,
        queue: &QueueMatch,
        message: &Message<'_>,
        allowed: Allowed,
        random: u64,
    ) -> Option<Selected> {
        let leafs = Allowed { rank: Rank::Leafs, ..allowed };
        let server = Allowed { rank: Rank::Server, ..allowed };
        // Begin with this server for the JetStream API's own groups. `allowed` itself has the tier
        // `Rank::Clients`.
        let taken = is_api(&queue.name)
            .then(|| self.draw(groups, queue, message, server, random))
            .flatten();
        let taken = taken.or_else(|| self.draw(groups, queue, message, allowed, random));
        let taken = taken.or_else(|| self.draw(groups, queue, message, leafs, random));
        taken.or_else(|| self.draw_cluster(groups, queue, message, allowed, random))
    }

    /// Finds a member if all the eligible members are behind links that are suspected.
    ///
    /// Other shards and servers know only how many members this shard's links have, not that the
    /// links are suspected, and so keep sending their share. Such a message goes to a client of
    /// this shard instead. If there is no client, this returns `None`, so that the caller redirects
    /// the message to a member that may be healthier. The links there may be suspected too. So as a
    /// last resort, a suspected member gets the message.
    #[cold]
    fn draw_last(
        &mut self,
        (matches, groups): (&Matches, &mut Groups),
        queue: &QueueMatch,
        message: &Message<'_>,
        allowed: Allowed,
        random: u64,
    ) -> Option<Selected> {
        let origin = message.origin;
        if matches!(origin, Origin::Shard { .. })
            && !allowed.here
            && let Some(selected) =
                self.draw(groups, queue, message, Allowed { here: true, ..allowed }, random)
        {
            return Some(selected);
        }
        let last = Allowed { rank: Rank::Suspected, ..allowed };
        if groups.choose(queue, &self.eligible(last, queue, message), random).is_none() {
            if origin.is_stranded() {
                self.outcome.stranded.push((queue.name.clone(), origin.redirect()));
            } else if self.is_refused(groups, queue, message) {
                self.outcome.stranded.push((queue.name.clone(), Redirect::Refused));
            }
            return None;
        }
        // Silence alone strands no message. It can last for minutes, in which a nats-server would
        // pass each message back and forth between two servers with silent links.
        let has_failed = |member| {
            let link = self.owner(member).and_then(link_to).and_then(|slot| self.links.at(slot));
            // The message could not come back to wait for a link that takes no stranded messages.
            let link = link.filter(|link| link.kind.leaf().is_none_or(|leaf| leaf.takes_stranded));
            let session = link.and_then(|link| link.resumable.as_deref());
            session.is_some_and(|session| session.recovery.is_resuming())
                && self.is_eligible(member, last, queue, message)
        };
        let is_stranded = origin.is_stranded()
            || (groups.others(queue).any(has_failed) && self.may_strand(message, &queue.name));
        let may_detour = origin.may_detour()
            && match origin {
                Origin::Shard { .. } | Origin::Route { .. } => true,
                Origin::Leaf { .. } | Origin::Gateway { .. } => is_stranded,
                // The draw has already considered all members.
                Origin::Client { .. } | Origin::HubRequest { .. } | Origin::Internal => false,
            };
        let redirect = if origin.is_stranded() { origin.redirect() } else { Redirect::Stranded };
        let origin = if is_stranded { origin.stranded(redirect) } else { origin };
        let detour = Message { origin, ..*message };
        self.router.note_detours(self.links, matches, &detour);
        let Router { detours, subscriptions, .. } = &mut *self.router;
        let members = groups.members(queue).filter_map(|it| subscriptions.get(it.id.index()));
        detours.note_group(self.links, members.map(|it| it.owner));
        let ways = (&*self.links, &self.router.origins, self.router.redirect_scope(&detour));
        let is_elsewhere = |owner| {
            let found = self.router.detours.assess(ways, owner, &detour, &queue.name);
            found.is_some_and(|(drawbacks, _)| self.router.detours.is_promising(drawbacks))
        };
        let is_elsewhere = self.router.detours.has_passed_promising(&origin)
            || groups.others(queue).filter_map(|it| self.owner(it)).any(is_elsewhere);
        if !may_detour || !is_elsewhere {
            return self.draw(groups, queue, message, last, random);
        }
        if is_stranded {
            self.outcome.stranded.push((queue.name.clone(), redirect));
        }
        None
    }

    fn may_strand(&self, message: &Message<'_>, group: &Name) -> bool {
        !is_api(group)
            && !fence::is_group(group)
            && !message.is_trace_only()
            && !message.origin.is_from_unknown_hub()
            && !self.router.is_mapped(message)
    }

    /// Whether a message that no member here has taken is to be [refused](Redirect::Refused).
    fn is_refused(&self, groups: &Groups, queue: &QueueMatch, message: &Message<'_>) -> bool {
        let origin = &message.origin;
        let is_outside = |owner: Owner| owner.is_leaf() || owner.is_gateway();
        let may_go_back = match (origin, origin.provenance()) {
            // The draw has considered all members, or nobody has chosen this shard for the group.
            (Origin::Client { .. } | Origin::Internal | Origin::Leaf { groups: None, .. }, _)
            | (_, Provenance::HubRequest(_)) => false,
            (_, Provenance::Leaf(_) | Provenance::Hub | Provenance::Gateway) => true,
            // Within one cluster, an open message reaches all members, in fewer steps.
            (_, Provenance::Local | Provenance::Route(_)) => {
                groups.others(queue).filter_map(|it| self.owner(it)).any(is_outside)
            }
        };
        // A closed message may have lost its trail, and would then search anew without end.
        // Nor does shedding for a slow member begin a search, which would add to the overload.
        may_go_back && origin.may_detour() && !self.is_shed && self.may_strand(message, &queue.name)
    }

    /// Finds the nearest other cluster that has a member.
    fn draw_cluster(
        &mut self,
        groups: &mut Groups,
        queue: &QueueMatch,
        message: &Message<'_>,
        allowed: Allowed,
        random: u64,
    ) -> Option<Selected> {
        if !allowed.here || !message.origin.may_leave_cluster() {
            return None;
        }
        let mut nearer = 0;
        loop {
            let gateway = self.router.directory.gateways().nth(nearer)?;
            let allowed = Allowed { rank: Rank::Gateway(gateway), ..allowed };
            if let Some(selected) = self.draw(groups, queue, message, allowed, random) {
                return Some(selected);
            }
            nearer += 1;
        }
    }

    /// Draws members until one takes the message.
    fn draw(
        &mut self,
        groups: &mut Groups,
        queue: &QueueMatch,
        message: &Message<'_>,
        allowed: Allowed,
        mut random: u64,
    ) -> Option<Selected> {
        let mut taken = None;
        while self.router.refused.len() < REFUSALS_MAX {
            let drawn = groups.choose(queue, &self.eligible(allowed, queue, message), random);
            let Some(drawn) = drawn else { break };
            let (chosen, request) = self.balance((groups, queue), drawn, message, allowed, random);
            taken = self.offer(&chosen, queue.is_permitted(), message);
            if taken.is_some() {
                if let Some(request) = request {
                    let member = candidate(message.account, &chosen);
                    let describe =
                        || service_of(&self.router.subscriptions, groups, &chosen, &queue.name);
                    self.router.balancer.record(&request, member, describe);
                }
                break;
            }
            // Exclude the client that refused, and draw again. An open client becomes selectable
            // again after this message. A closing client stays excluded.
            let Some(client) = chosen.client else { break };
            groups.set_selectable(&chosen, false);
            if self.links.is_open(client) {
                self.router.refused.push(chosen);
            }
            // Derive the next number from the current number, so that retries do not advance the
            // router's random sequence.
            random = fastrand::Rng::with_seed(random).u64(..);
        }
        for chosen in self.router.refused.drain(..) {
            groups.set_selectable(&chosen, true);
        }
        taken
    }

    /// Lets the balancer replace the drawn member. Returns who gets the message, and the request if
    /// it must be recorded.
    #[inline]
    fn balance(
        &mut self,
        (groups, queue): (&Groups, &QueueMatch),
        drawn: Chosen,
        message: &Message<'_>,
        allowed: Allowed,
        random: u64,
    ) -> (Chosen, Option<Request>) {
        let Some(balanced) = self.request else { return (drawn, None) };
        if !matches!(allowed.rank, Rank::Clients | Rank::Leafs) || !is_balanced(&queue.name) {
            return (drawn, None);
        }
        // The balancer can track a request only if its response will pass through this shard.
        let is_visible = |chosen: &Chosen| chosen.client.is_some() || balanced.sees_remote_response;
        // If the only member is another shard or server, there is no alternative to pick. There is
        // nothing to measure either: the shard on which the responder is connected does that.
        let is_lone_hop = drawn.client.is_none() && groups.members(queue).nth(1).is_none();
        if !is_visible(&drawn) || is_lone_hop {
            return (drawn, None);
        }
        let request = balanced.request;
        let key = |member: Member, entry| MemberKey::of(message.account, member.id, entry);
        let id = key(drawn.member, drawn.entry());
        let subscriptions = &self.router.subscriptions;
        let links = &*self.links;
        let is_in_tier = move |member: &Member| {
            let subscription = subscriptions.get(member.id.index());
            subscription
                .is_some_and(|found| Rank::of(found.owner, links, &queue.name) == allowed.rank)
        };
        let describe = || service_of(subscriptions, groups, &drawn, &queue.name);
        let tier = || {
            let members =
                groups.members_with_entries(queue).filter(|(member, _)| is_in_tier(member));
            members.map(|(member, entry)| (key(member, entry), member.weight))
        };
        match self.router.balancer.examine(&request, id, describe, tier) {
            Verdict::Untracked => (drawn, None),
            Verdict::Keep => (drawn, Some(request)),
            verdict @ (Verdict::Compare | Verdict::Survey) => {
                if verdict == Verdict::Survey {
                    self.router.survey(message.account, groups, queue);
                }
                // The sample and the comparison each get a number of their own, so that neither
                // depends on the draw.
                let mut random = fastrand::Rng::with_seed(random);
                let mut comparison = self.router.balancer.compare(
                    &request,
                    candidate(message.account, &drawn),
                    random.u64(..),
                );
                let eligible = self.eligible(allowed, queue, message);
                groups.sample(queue, &eligible, random.u64(..), |chosen, share| {
                    if is_visible(&chosen) {
                        comparison.offer(candidate(message.account, &chosen), share, chosen);
                    }
                });
                (comparison.winner().unwrap_or(drawn), Some(request))
            }
        }
    }

    /// The members of one tier that may get a message.
    fn eligible(
        &self,
        allowed: Allowed,
        queue: &QueueMatch,
        message: &Message<'_>,
    ) -> Eligible<impl Fn(Member) -> bool> {
        Eligible {
            clients: allowed.here && allowed.rank == Rank::Clients,
            except: message.origin.excluded(),
            others: move |member| self.is_eligible(member, allowed, queue, message),
        }
    }

    /// Whether a member that is not a client is eligible.
    fn is_eligible(
        &self,
        member: Member,
        allowed: Allowed,
        queue: &QueueMatch,
        message: &Message<'_>,
    ) -> bool {
        let Some(owner) = self.owner(member) else { return false };
        let rank = match owner {
            Owner::Internal(_) | Owner::Shard(_) if allowed.rank == Rank::Server => Rank::Server,
            _ => Rank::of(owner, self.links, &queue.name),
        };
        let Router { detours, origins, .. } = &*self.router;
        // The caller redirects to these members, if no other is left.
        let is_put_off = || {
            let is_beyond = || Distance::of(self.links, owner, &message.origin) != Distance::Server;
            rank != Rank::Suspected
                && (detours.tried_at(self.links, origins, owner) > 0
                    || (message.origin.is_stranded() && is_beyond()))
        };
        if rank != allowed.rank
            || (message.origin.is_redirected()
                && (detours.is_barred(self.links, owner) || is_put_off()))
            || owner.leaf_cluster().is_some_and(|cluster| self.scope.excluded.contains(cluster))
        {
            return false;
        }
        match owner {
            Owner::Internal(_) => allowed.here && self.has_capacity(),
            Owner::Leaf(slot) => {
                allowed.here
                    && may_go_to_leaf(
                        self.links,
                        slot,
                        message,
                        self.scope.excluded,
                        Some(&queue.name),
                    )
            }
            Owner::Gateway(slot) => {
                allowed.here && !self.scope.skips_gateways && may_cross(self.links, slot, message)
            }
            // A closed route can still match, because removing its interest takes a while.
            Owner::Route(slot) | Owner::RouteLeafs(slot, _) => {
                allowed.routes && self.links.is_open(slot)
            }
            Owner::Import(Importer::Leaf(slot, _)) => {
                let shadow = (member.id, slot);
                let group = Some(&*queue.name);
                allowed.here && self.rename_for_leaf(shadow, message, group).is_some()
            }
            Owner::Shard(shard) => allowed.shards && !allowed.avoided.contains(shard),
            Owner::ShardLeafs(..) | Owner::ShardGateway(..) => allowed.shards,
            Owner::ShardRoutes(_) | Owner::ShardRouteLeafs(..) => allowed.shard_routes,
            Owner::Import(Importer::Stream(_)) => allowed.here,
            Owner::Client(_) | Owner::Import(Importer::Client(_)) => false,
        }
    }

    /// Tries to deliver to a member.
    fn offer(
        &mut self,
        chosen: &Chosen,
        is_permitted: bool,
        message: &Message<'_>,
    ) -> Option<Selected> {
        let member = chosen.member;
        let is_delivered = match self.owner(member)? {
            Owner::Client(slot)
                if message.origin.is_redirected()
                    && self.router.detours.is_publisher(self.links.token(slot)) =>
            {
                false
            }
            Owner::Client(slot) => self.publish_to_client(member.id, slot, message, is_permitted),
            Owner::Import(importer) => self.publish_to_importer(member.id, importer, message),
            Owner::Internal(internal) => self.publish_to_internal(internal, message),
            Owner::Shard(shard) | Owner::ShardLeafs(shard, _) | Owner::ShardGateway(shard, _) => {
                return Some(Selected::Remote(RemoteTarget::Shard(shard)));
            }
            Owner::ShardRoutes(shard) | Owner::ShardRouteLeafs(shard, _) => {
                return Some(Selected::Remote(RemoteTarget::ShardRoutes(shard)));
            }
            Owner::Route(slot)
            | Owner::RouteLeafs(slot, _)
            | Owner::Leaf(slot)
            | Owner::Gateway(slot) => {
                return Some(Selected::Remote(RemoteTarget::Link(slot)));
            }
        };
        is_delivered.then_some(Selected::Here)
    }
}

/// The location of the selected member.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Selected {
    /// A client, an internal subscription or an importer of this shard, which has the message.
    Here,
    /// Another shard or server, to which the message has yet to be sent.
    Remote(RemoteTarget),
}
