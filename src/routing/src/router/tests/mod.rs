//! Router tests, with messages passed between shards by hand.

mod balanced;
mod permitted;

use std::sync::Arc;

use ringmesh_auth::account::Accounts;
use ringmesh_auth::permissions::{
    Enforcement, Guard, Lists, Permissions, Publishing, Responses, Rules,
};
use ringmesh_base::ids::{AccountId, ConnSlot, ShardId, SubscriptionId};
use ringmesh_base::pool::Holding;
use ringmesh_base::subject::valid;
use ringmesh_ring::{OwnedSocket, Time, Token};

use super::{
    InterestKey, InternalId, Message, Origin, Provenance, Redirect, RemoteTarget, Router, Tried,
    fence,
};
use crate::outbound::{Closing, Link, LinkKind, LinkTable, PendingWatermarks, RouteLink};
use crate::sublist::{Owner, Subscription};

/// Unreachable watermarks.
pub(super) const UNLIMITED: PendingWatermarks = PendingWatermarks {
    high_water: usize::MAX,
    hard_high_water: usize::MAX,
    pause: usize::MAX,
    drop: usize::MAX,
    max: usize::MAX,
};

/// The slot of no client.
const NOBODY: ConnSlot = ConnSlot::of(Token::new(u32::MAX, 0));

/// One shard's router, and its clients' links.
struct Shard {
    router: Router,
    links: LinkTable,
}

impl Shard {
    fn new(seed: u64) -> Self {
        Self { router: Router::new(UNLIMITED, Arc::default(), seed), links: LinkTable::default() }
    }

    /// Adds a client with one member of the group; returns its link's slot.
    fn join(&mut self) -> ConnSlot {
        self.subscribe(Some(GROUP))
    }

    fn subscribe(&mut self, queue: Option<&[u8]>) -> ConnSlot {
        self.subscribe_by(Link::new(OwnedSocket::simulated(0), Time::ZERO, false), queue)
    }

    fn subscribe_by(&mut self, link: Link, queue: Option<&[u8]>) -> ConnSlot {
        let client = ConnSlot::of(self.links.insert(link));
        self.add(client, SUBJECT, queue);
        client
    }

    fn add(&mut self, client: ConnSlot, subject: &[u8], queue: Option<&[u8]>) -> SubscriptionId {
        self.router.subscribe(Subscription {
            owner: Owner::Client(client),
            account: AccountId::GLOBAL,
            weight: 1,
            sid: (*b"1").into(),
            subject: valid::filter(subject).into(),
            queue: queue.map(|queue| valid::name(queue).into()),
            max: 0,
            delivered: 0,
        })
    }

    /// Sets the queue weight of another shard.
    fn learn(&mut self, shard: ShardId, members: u32) {
        let key = InterestKey {
            account: AccountId::GLOBAL,
            subject: valid::filter(SUBJECT),
            queue: Some(valid::name(GROUP)),
        };
        self.router.set_interest(Owner::Shard(shard), key, members);
    }

    fn deliver(&mut self, origin: Origin<'_>) -> u32 {
        self.router.publish(&mut self.links, &message(origin)).delivery.local
    }

    fn received(&self) -> impl Iterator<Item = u64> {
        self.links.iter().map(|(_, link)| link.out_msgs)
    }
}

pub(super) fn message(origin: Origin<'_>) -> Message<'_> {
    Message {
        account: AccountId::GLOBAL,
        subject: valid::subject(SUBJECT),
        reply: None,
        header_len: None,
        body: b"x\r\n",
        block: None,
        origin,
        principal: ringmesh_auth::permissions::Principal::User,
        traced: None,
    }
}

const SUBJECT: &[u8] = b"q.share";
const GROUP: &[u8] = b"g";
const MESSAGES: u32 = 6000;

/// Shards with these member counts, subscribed in a random order.
fn shards(members: &[u32], seed: u64) -> Vec<Shard> {
    let mut random = fastrand::Rng::with_seed(seed);
    let mut shards: Vec<Shard> = members.iter().map(|_| Shard::new(random.u64(..))).collect();
    for (here, shard) in shards.iter_mut().enumerate() {
        let mut joining: Vec<usize> = (0..members[here]).map(|_| here).collect();
        joining.extend((0..members.len()).filter(|other| *other != here && members[*other] > 0));
        random.shuffle(&mut joining);
        for who in joining {
            if who == here {
                shard.join();
            } else {
                shard.learn(ShardId(u16::try_from(who).unwrap()), members[who]);
            }
        }
    }
    shards
}

/// Publishes on one shard, forwards to the others, and checks each member's share.
#[track_caller]
fn check_shares(members: &[u32], publisher: usize, seed: u64) {
    let mut shards = shards(members, seed);
    for _ in 0..MESSAGES {
        let Shard { router, links } = &mut shards[publisher];
        let outcome = router.publish(links, &message(Origin::Client { slot: NOBODY, echo: true }));
        let mut taken = outcome.delivery.local;
        for (target, name) in outcome.groups {
            let RemoteTarget::Shard(shard) = target else {
                panic!("{target:?}: there are only shards")
            };
            let origin = Origin::Shard {
                tried: Tried::NONE,
                groups: &name,
                route_groups: b"",
                redirect: Redirect::No,
                provenance: Provenance::Local,
                except: None,
            };
            taken += shards[shard.index()].deliver(origin);
        }
        assert_eq!(taken, 1, "a message goes to one member");
    }
    let all = f64::from(members.iter().sum::<u32>());
    let expected = f64::from(MESSAGES) / all;
    // Five standard deviations: no seed here comes near, and a neighbour's share is far beyond.
    let slack = 5.0 * (expected * (1.0 - 1.0 / all)).sqrt();
    for received in shards.iter().flat_map(Shard::received) {
        let off = f64::from(u32::try_from(received).unwrap()) - expected;
        assert!(
            off.abs() <= slack,
            "{received} instead of {expected} +- {slack}: {members:?}, seed {seed}, {:?}",
            shards.iter().map(|shard| shard.received().collect::<Vec<_>>()).collect::<Vec<_>>(),
        );
    }
}

#[test]
#[ignore = "slow"]
fn queue_distribution_is_uniform_across_shards() {
    let groups: [&[u32]; 6] = [&[4], &[2, 2], &[1, 5], &[1, 1, 1, 1], &[3, 0, 1, 2], &[5, 2, 7, 1]];
    for members in groups {
        for publisher in 0..members.len() {
            for seed in 0..8 {
                check_shares(members, publisher, seed);
            }
        }
    }
}

#[test]
fn no_echo_publisher_is_excluded_without_bias() {
    let mut shard = Shard::new(7);
    for _ in 0..5 {
        shard.join();
    }
    for _ in 0..MESSAGES {
        assert_eq!(shard.deliver(Origin::Client { slot: ConnSlot::at(2), echo: false }), 1);
    }
    let received: Vec<u64> = shard.received().collect();
    let expected = u64::from(MESSAGES / 4);
    let is_fair = |count: u64| count.abs_diff(expected) < 170;
    assert_eq!(received[2], 0);
    assert!((0..5).filter(|at| *at != 2).all(|at| is_fair(received[at])), "{received:?}");
}

#[test]
fn redirected_message_reaches_only_its_queue_group() {
    let mut shard = Shard::new(7);
    shard.subscribe(None);
    shard.join();
    let routed = |is_redirected| Origin::Route {
        groups: GROUP,
        is_redirected,
        leaf_cluster: None,
        fencing: fence::Fencing::ByName,
    };
    assert_eq!(shard.deliver(routed(true)), 1);
    assert_eq!(shard.received().collect::<Vec<_>>(), [0, 1]);
    assert_eq!(shard.deliver(routed(false)), 2);
    assert_eq!(shard.received().collect::<Vec<_>>(), [1, 2]);
}

#[test]
fn a_fence_group_must_be_named_only_by_ringmesh_routes_and_hubs() {
    let mut secrets = ringmesh_base::secrets::Secrets::simulated(1);
    let current = fence::group(&mut secrets, false);
    let earlier = fence::group(&mut secrets, false);
    let mut shard = Shard::new(7);
    for (id, queue) in
        [(InternalId::System(1), Some(current.clone())), (InternalId::INTEREST_ONLY, None)]
    {
        shard.router.subscribe(Subscription {
            owner: Owner::Internal(id),
            account: AccountId::GLOBAL,
            weight: 1,
            sid: Box::default(),
            subject: valid::filter(SUBJECT).into(),
            queue,
            max: 0,
            delivered: 0,
        });
    }
    let route = |groups, names_fences| Origin::Route {
        groups,
        is_redirected: false,
        leaf_cluster: None,
        fencing: fence::Fencing::of(NOBODY, names_fences),
    };
    let hub = |groups, names_fences| Origin::Leaf {
        slot: NOBODY,
        cluster: None,
        groups: Some(groups),
        is_redirected: false,
        fencing: fence::Fencing::of(NOBODY, names_fences),
    };
    for (origin, deliveries) in [
        (route(current.as_bytes(), true), 1),
        (route(earlier.as_bytes(), true), 0),
        (route(b"", true), 0),
        (route(b"", false), 1),
        (Origin::Gateway { groups: b"", is_redirected: false }, 1),
        (Origin::Gateway { groups: GROUP, is_redirected: true }, 0),
        (hub(current.as_bytes(), true), 1),
        (hub(earlier.as_bytes(), true), 0),
        (hub(b"", true), 0),
        (hub(b"", false), 1),
        (Origin::Internal, 1),
    ] {
        let delivery = shard.router.publish(&mut shard.links, &message(origin)).delivery;
        assert_eq!(delivery.own, deliveries, "{origin:?}");
    }
}

/// Checks the control line of a redirected message.
#[track_caller]
fn check_redirected(is_ringmesh: bool, expected: &str) {
    let mut shard = Shard::new(7);
    let mut link = Link::new(OwnedSocket::simulated(0), Time::ZERO, false);
    link.kind = LinkKind::Route(RouteLink { is_ringmesh, ..RouteLink::default() });
    let route = shard.links.insert(link);
    // A nats-server with a plain subscriber would not get the message at all.
    for queue in is_ringmesh.then_some(None).into_iter().chain([Some(GROUP)]) {
        let key = InterestKey {
            account: AccountId::GLOBAL,
            subject: valid::filter(SUBJECT),
            queue: queue.map(valid::name),
        };
        shard.router.set_interest(Owner::Route(ConnSlot::of(route)), key, 1);
    }
    let origin = Origin::Route {
        groups: GROUP,
        is_redirected: false,
        leaf_cluster: None,
        fencing: fence::Fencing::ByName,
    };
    assert_eq!(shard.deliver(origin), 0);
    let target = shard
        .router
        .redirect(&mut shard.links, &message(origin), valid::name(GROUP))
        .map(|(target, _)| target);
    assert_eq!(target, Some(RemoteTarget::Link(ConnSlot::of(route))));
    let (link, pool) = shard.links.writer(ConnSlot::of(route)).unwrap();
    let batch = link.queue.take(pool).unwrap();
    assert_eq!(batch.slices().collect::<Vec<_>>().concat(), expected.as_bytes());
}

#[test]
fn redirect_is_marked_queues_only_if_the_peer_supports_it() {
    check_redirected(true, "RMSG $G q.share || g _ringmesh_trail_O________ 1\r\nx\r\n");
    check_redirected(false, "RMSG $G q.share | g 1\r\nx\r\n");
}

#[test]
fn redirect_avoids_servers_that_repeat_it_and_prefers_this_cluster() {
    let mut shard = Shard::new(7);
    let gateway = LinkKind::OutboundGateway {
        sharing: crate::router::Sharing::Nothing,
        supports_trace_only: true,
        is_ringmesh: true,
    };
    let nats_server = || LinkKind::Route(RouteLink::default());
    // The first is no choice at all. Then each server replaces the one before.
    for (kind, has_plain) in [(nats_server(), true), (gateway, true), (nats_server(), false)] {
        let repeats = has_plain && !kind.is_ringmesh();
        let owner = if kind.is_outbound_gateway() { Owner::Gateway } else { Owner::Route };
        let mut link = Link::new(OwnedSocket::simulated(0), Time::ZERO, false);
        link.kind = kind;
        let slot = ConnSlot::of(shard.links.insert(link));
        for (queue, weight) in [(None, has_plain.into()), (Some(valid::name(GROUP)), 1)] {
            let subject = valid::filter(SUBJECT);
            let key = InterestKey { account: AccountId::GLOBAL, subject, queue };
            shard.router.set_interest(owner(slot), key, weight);
        }
        for _ in 0..20 {
            let message = message(Origin::Internal);
            let target = shard
                .router
                .redirect(&mut shard.links, &message, valid::name(GROUP))
                .map(|(target, _)| target);
            assert_eq!(target, (!repeats).then_some(RemoteTarget::Link(slot)));
        }
    }
}

/// A client link with a subscribe deny rule.
fn denied(subject: &str) -> Link {
    let subscribe = Lists { deny: vec![subject.to_owned()], ..Lists::default() };
    let permissions = Permissions::new(Rules { subscribe, ..Rules::default() });
    let mut guard = Guard::new(permissions.into(), Enforcement::Strict, Holding::default);
    assert!(guard.subscribe(b">", None));
    let mut link = Link::new(OwnedSocket::simulated(0), Time::ZERO, false);
    link.guard = Some(Box::new(guard));
    link
}

#[test]
fn denied_queue_message_goes_to_each_server_twice_at_most() {
    let mut shard = Shard::new(7);
    shard.subscribe_by(denied("q.*"), Some(GROUP));
    let route = shard.links.insert(Link::new(OwnedSocket::simulated(0), Time::ZERO, false));
    let key = InterestKey {
        account: AccountId::GLOBAL,
        subject: valid::filter(SUBJECT),
        queue: Some(valid::name(GROUP)),
    };
    shard.router.set_interest(Owner::Route(ConnSlot::of(route)), key, 1);
    shard.router.detours.set_peer_id(ConnSlot::of(route), Some("NPEERPEER"));
    let trail = |tags: &str| [GROUP, b" _ringmesh_trail_O", tags.as_bytes()].concat();
    let trails = ["PEERPEER", "PEERPEERSTRANGER", "PEERPEERSTRANGERPEERPEER"].map(trail);
    let shards = |groups| Origin::Shard {
        tried: Tried::NONE,
        groups,
        route_groups: b"",
        redirect: Redirect::Open,
        provenance: Provenance::Route(None),
        except: None,
    };
    let route = |groups| Origin::Route {
        groups,
        is_redirected: true,
        leaf_cluster: None,
        fencing: fence::Fencing::ByName,
    };
    let cases =
        [(GROUP, true), (&trails[0][..], true), (&trails[1][..], true), (&trails[2][..], false)];
    let cases =
        cases.map(|(groups, has_more)| [(route(groups), has_more), (shards(groups), has_more)]);
    for (origin, has_more) in cases.into_iter().flatten() {
        assert_eq!(shard.deliver(origin), 0, "{origin:?}");
        let target = shard.router.redirect(&mut shard.links, &message(origin), valid::name(GROUP));
        assert_eq!(target.is_some(), has_more, "{origin:?}");
    }
}

#[test]
fn a_stranded_message_ends_when_its_trail_is_full() {
    let mut shard = Shard::new(7);
    let mut link = Link::new(OwnedSocket::simulated(0), Time::ZERO, false);
    link.kind = LinkKind::Route(RouteLink { is_ringmesh: true, ..RouteLink::default() });
    let route = ConnSlot::of(shard.links.insert(link));
    let key = InterestKey {
        account: AccountId::GLOBAL,
        subject: valid::filter(SUBJECT),
        queue: Some(valid::name(GROUP)),
    };
    shard.router.set_interest(Owner::Route(route), key, 1);
    for tags in 0..2 * super::trail::TAGS_MAX {
        let groups = [GROUP, b" _ringmesh_trail_S", &b"STRANGER".repeat(tags), b"xyz"].concat();
        let message = message(Origin::Gateway { groups: &groups, is_redirected: true });
        shard.router.redirect(&mut shard.links, &message, valid::name(GROUP));
    }
    // This server adds itself.
    assert!(shard.received().eq([super::trail::TAGS_MAX as u64]));
}

#[test]
fn a_stranded_message_stops_going_round_once_it_finds_no_new_place() {
    let mut shard = Shard::new(7);
    let route = shard.links.insert(Link::new(OwnedSocket::simulated(0), Time::ZERO, false));
    let key = InterestKey {
        account: AccountId::GLOBAL,
        subject: valid::filter(SUBJECT),
        queue: Some(valid::name(GROUP)),
    };
    shard.router.set_interest(Owner::Route(ConnSlot::of(route)), key, 1);
    shard.router.detours.set_peer_id(ConnSlot::of(route), Some("NPEERPEER"));
    let circle = |rounds| "PEERPEER________".repeat(rounds);
    // The peer has searched its leaf nodes, and the message may yet have to wait there.
    let search = (0..20).map(|leaf| format!("PEERPEER{leaf:08}")).collect::<Vec<_>>().concat();
    for (tags, goes_on) in [(circle(4), true), (circle(5), false), (search, true)] {
        let groups = [GROUP, b" _ringmesh_trail_S", tags.as_bytes()].concat();
        let message = message(Origin::Gateway { groups: &groups, is_redirected: true });
        let target = shard.router.redirect(&mut shard.links, &message, valid::name(GROUP));
        assert_eq!(target.is_some(), goes_on, "{tags}");
    }
}

#[test]
fn a_leaf_node_that_has_returned_a_message_is_tried_behind_a_peer_without_trails_too() {
    let mut shard = Shard::new(7);
    let [tried, untried] = ["tried", "untried"].map(|cluster| {
        let link = Link::new(OwnedSocket::simulated(0), Time::ZERO, false);
        let route = ConnSlot::of(shard.links.insert(link));
        let owner = Owner::RouteLeafs(
            route,
            shard.router.origins.acquire(Some(valid::name(cluster.as_bytes()))),
        );
        let (subject, queue) = (valid::filter(SUBJECT), Some(valid::name(GROUP)));
        shard.router.set_interest(
            owner,
            InterestKey { account: AccountId::GLOBAL, subject, queue },
            1,
        );
        route
    });
    shard.router.detours.set_peer_id(tried, Some("NPEERPEER"));
    let groups = [GROUP, b" _ringmesh_trail_SSTRANGER"].concat();
    let origin = Origin::Leaf {
        slot: NOBODY,
        cluster: Some(valid::name(b"tried")),
        groups: Some(&groups),
        is_redirected: true,
        fencing: fence::Fencing::ByName,
    };
    for _ in 0..20 {
        let target = shard.router.redirect(&mut shard.links, &message(origin), valid::name(GROUP));
        assert_eq!(target.unwrap().0, RemoteTarget::Link(untried));
    }
}

#[test]
fn a_refused_message_takes_no_way_to_a_nats_server_that_one_would_not_take() {
    let gateway = |is_ringmesh| LinkKind::OutboundGateway {
        sharing: crate::router::Sharing::Nothing,
        supports_trace_only: true,
        is_ringmesh,
    };
    let route = |is_ringmesh| LinkKind::Route(RouteLink { is_ringmesh, ..RouteLink::default() });
    for (kind, provenance, has_left, goes_on) in [
        (gateway(false), Provenance::Gateway, false, false),
        (gateway(false), Provenance::Gateway, true, false),
        (gateway(false), Provenance::Local, false, true),
        (gateway(true), Provenance::Gateway, false, true),
        (route(false), Provenance::Hub, false, false),
        // The hub will send no more.
        (route(false), Provenance::Hub, true, true),
        (route(false), Provenance::Gateway, false, true),
        (route(true), Provenance::Hub, false, true),
    ] {
        let mut shard = Shard::new(7);
        if !has_left {
            shard.subscribe_by(denied("q.*"), Some(GROUP));
        }
        let owner = if kind.is_outbound_gateway() { Owner::Gateway } else { Owner::Route };
        let mut link = Link::new(OwnedSocket::simulated(0), Time::ZERO, false);
        link.kind = kind;
        let owner = owner(ConnSlot::of(shard.links.insert(link)));
        let (subject, queue) = (valid::filter(SUBJECT), Some(valid::name(GROUP)));
        shard.router.set_interest(
            owner,
            InterestKey { account: AccountId::GLOBAL, subject, queue },
            1,
        );
        let origin = Origin::Shard {
            tried: Tried::NONE,
            groups: GROUP,
            route_groups: b"",
            redirect: Redirect::Refused,
            provenance,
            except: None,
        };
        let target = shard.router.redirect(&mut shard.links, &message(origin), valid::name(GROUP));
        assert_eq!(target.is_some(), goes_on, "{owner:?}, {provenance:?}, {has_left}");
    }
}

#[test]
fn members_elsewhere_do_not_keep_a_drained_hubs_message_from_a_nats_server() {
    let gateway = LinkKind::OutboundGateway {
        sharing: crate::router::Sharing::Nothing,
        supports_trace_only: true,
        is_ringmesh: true,
    };
    let route = |is_ringmesh| LinkKind::Route(RouteLink { is_ringmesh, ..RouteLink::default() });
    for other in [gateway, route(true)] {
        let mut shard = Shard::new(7);
        let [peer, _] = [(route(false), false), (other, true)].map(|(kind, is_suspected)| {
            let owner = if kind.is_outbound_gateway() { Owner::Gateway } else { Owner::Route };
            let mut link = Link::new(OwnedSocket::simulated(0), Time::ZERO, false);
            (link.kind, link.is_suspected) = (kind, is_suspected);
            let slot = ConnSlot::of(shard.links.insert(link));
            let (subject, queue) = (valid::filter(SUBJECT), Some(valid::name(GROUP)));
            let key = InterestKey { account: AccountId::GLOBAL, subject, queue };
            shard.router.set_interest(owner(slot), key, 1);
            slot
        });
        let origin = Origin::Shard {
            tried: Tried::NONE,
            groups: GROUP,
            route_groups: GROUP,
            redirect: Redirect::Refused,
            provenance: Provenance::Hub,
            except: None,
        };
        let outcome = shard.router.publish(&mut shard.links, &message(origin));
        assert_eq!(outcome.stranded_in(GROUP), Some(Redirect::Refused));
        assert_eq!(shard.received().sum::<u64>(), 0);
        let target = shard.router.redirect(&mut shard.links, &message(origin), valid::name(GROUP));
        assert_eq!(target.map(|(target, _)| target), Some(RemoteTarget::Link(peer)));
    }
}

#[test]
fn a_message_that_is_shed_for_a_slow_member_is_not_refused() {
    for is_slow in [false, true] {
        let mut shard = Shard::new(7);
        let member = Link::new(OwnedSocket::simulated(0), Time::ZERO, false);
        shard.subscribe_by(if is_slow { member } else { denied("q.*") }, Some(GROUP));
        (shard.router.drop_for_slow, shard.router.marks.drop) = (true, 0);
        let message = message(Origin::Gateway { groups: GROUP, is_redirected: false });
        // The first message makes the member slow.
        let [_, outcome] = [(); 2].map(|()| shard.router.publish(&mut shard.links, &message));
        assert_eq!(outcome.delivery.local, 0);
        assert_eq!(outcome.stranded_in(GROUP), (!is_slow).then_some(Redirect::Refused));
    }
}

#[test]
fn a_hub_cannot_push_its_name_off_a_trail() {
    let mut shard = Shard::new(7);
    shard.router.origins.acquire(Some(valid::name(b"edge")));
    for (kind, is_redirected) in [("N", false), ("S", true)] {
        let last_two = |tags: usize| {
            let groups = format!("g _ringmesh_trail_{kind}{}", "STRANGER".repeat(tags));
            let groups = shard.router.name_hub(Token::new(1, 1), groups.as_bytes(), is_redirected);
            let tags: Vec<_> =
                super::trail::Trail::among(&groups.unwrap()).unwrap().tags().collect();
            *tags.last_chunk::<2>().unwrap()
        };
        assert!((0..300).all(|tags| last_two(tags) == last_two(0)));
    }
}

/// A leaf node link with these permissions.
fn leaf(rules: Rules) -> Link {
    let mut link = Link::new(OwnedSocket::simulated(0), Time::ZERO, false);
    link.kind = LinkKind::Leaf(Box::default());
    link.guard = Some(Box::new(Guard::new(
        Permissions::new(rules).into(),
        Enforcement::Strict,
        Holding::default,
    )));
    link
}

#[test]
fn leaf_permissions_apply_to_the_last_queue_member() {
    let deny = |subject: &str| Rules {
        subscribe: Lists { deny: vec![subject.to_owned()], ..Lists::default() },
        ..Rules::default()
    };
    for (rules, gets_it) in [(deny("q.share"), false), (deny("q.other"), true)] {
        let mut shard = Shard::new(7);
        let slot = ConnSlot::of(shard.links.insert(leaf(rules)));
        let key = InterestKey {
            account: AccountId::GLOBAL,
            subject: valid::filter(b">"),
            queue: Some(valid::name(GROUP)),
        };
        shard.router.set_interest(Owner::Leaf(slot), key, 1);
        // Another shard has selected this one for the group.
        let origin = Origin::Shard {
            tried: Tried::NONE,
            groups: GROUP,
            route_groups: b"",
            redirect: Redirect::No,
            provenance: Provenance::Local,
            except: None,
        };
        assert_eq!(shard.deliver(origin), 0);
        let target = shard.router.redirect(&mut shard.links, &message(origin), valid::name(GROUP));
        assert_eq!(target.is_some(), gets_it);
    }
}

#[test]
fn leaf_with_response_permission_can_acknowledge() {
    let mut shard = Shard::new(7);
    let responses = Some(Responses { max: 1, expires_nanos: -1 });
    let publish = Lists { deny: vec![">".to_owned()], ..Lists::default() };
    let rules = Rules { publish, responses, ..Rules::default() };
    let slot = ConnSlot::of(shard.links.insert(leaf(rules)));
    let key =
        InterestKey { account: AccountId::GLOBAL, subject: valid::filter(SUBJECT), queue: None };
    shard.router.set_interest(Owner::Leaf(slot), key, 1);
    let reply = &b"$JS.ACK.S.C.1.1.1.1.0@stored"[..];
    let message = Message { reply: Some(valid::subject(reply)), ..message(Origin::Internal) };
    assert_eq!(shard.router.publish(&mut shard.links, &message).delivery.routes, 1);
    let guard = shard.links.at_mut(slot).unwrap().guard.as_mut().unwrap();
    assert_eq!(guard.publish(b"$JS.ACK.S.C.1.1.1.1.0", Time::ZERO), Publishing::Response);
}

#[test]
fn denied_member_is_excluded_without_bias() {
    let mut shard = Shard::new(7);
    shard.join();
    shard.subscribe_by(denied("q.*"), Some(GROUP));
    shard.join();
    for _ in 0..MESSAGES {
        assert_eq!(shard.deliver(Origin::Internal), 1);
    }
    let received: Vec<u64> = shard.received().collect();
    let half = u64::from(MESSAGES) / 2;
    assert_eq!(received[1], 0);
    assert!(received[0].abs_diff(half) < half / 10, "{received:?}");
}

#[test]
fn export_denied_subject_reaches_no_route() {
    let mut shard = Shard::new(7);
    let route = shard.links.insert(Link::new(OwnedSocket::simulated(0), Time::ZERO, false));
    let account = AccountId::GLOBAL;
    for owner in [Owner::Route(ConnSlot::of(route)), Owner::ShardRoutes(ShardId(1))] {
        for queue in [None, Some(GROUP)] {
            shard.router.set_interest(
                owner,
                InterestKey {
                    account,
                    subject: valid::filter(b"q.*"),
                    queue: queue.map(valid::name),
                },
                5,
            );
        }
    }
    let origin = Origin::Client { slot: NOBODY, echo: true };
    let deliver =
        |shard: &mut Shard| shard.router.publish(&mut shard.links, &message(origin)).delivery;
    let generation = shard.router.generation(account);
    shard.router.set_export_deny(&["q.share".to_owned()]);
    assert_ne!(shard.router.generation(account), generation, "kept lines are of no use any more");
    assert!(deliver(&mut shard).has_no_recipient());
    let redirected = Origin::Route {
        groups: GROUP,
        is_redirected: false,
        leaf_cluster: None,
        fencing: fence::Fencing::ByName,
    };
    assert_eq!(
        shard.router.redirect(&mut shard.links, &message(redirected), valid::name(GROUP)),
        None
    );

    shard.join();
    for _ in 0..100 {
        assert_eq!((deliver(&mut shard).local, deliver(&mut shard).routes), (1, 0));
    }
    shard.router.set_export_deny(&[]);
    let delivery = deliver(&mut shard);
    assert!(delivery.routes == 1 && !delivery.shards.is_empty(), "{delivery:?}");
}

#[test]
fn export_deny_applies_to_repeated_messages() {
    let mut shard = Shard::new(7);
    shard.subscribe(None);
    let route = shard.links.insert(Link::new(OwnedSocket::simulated(0), Time::ZERO, false));
    let account = AccountId::GLOBAL;
    let key = InterestKey { account, subject: valid::filter(b">"), queue: None };
    shard.router.set_interest(Owner::Route(ConnSlot::of(route)), key, 1);
    let mut recipients = |kept: &[String]| {
        shard.router.set_export_deny(kept);
        let mut last = crate::router::CachedPublish::default();
        let template = super::repeat::PublishTemplate {
            account,
            subject: valid::subject(SUBJECT),
            reply: None,
            origin: Origin::Client { slot: ConnSlot::at(0), echo: true },
        };
        shard.router.prepare_repeated(&shard.links, &mut last, &template);
        assert!(last.takes_fast_path);
        last.members.len()
    };
    assert_eq!(recipients(&["*.share".to_owned()]), 1);
    assert_eq!(recipients(&["*.other".to_owned()]), 2);
}

#[test]
fn queue_selection_skips_closing_connections() {
    let mut shard = Shard::new(7);
    let route = shard.links.insert(Link::new(OwnedSocket::simulated(0), Time::ZERO, false));
    let route = ConnSlot::of(route);
    let key = InterestKey {
        account: AccountId::GLOBAL,
        subject: valid::filter(SUBJECT),
        queue: Some(valid::name(GROUP)),
    };
    shard.router.set_interest(Owner::Route(route), key, 5);
    for _ in 0..3 {
        shard.join();
    }
    for leaving in [route, ConnSlot::at(route.index() + 1)] {
        shard.links.at_mut(leaving).unwrap().advance_closing(Closing::Ending);
    }
    for _ in 0..1_000 {
        assert_eq!(shard.deliver(Origin::Client { slot: NOBODY, echo: true }), 1);
    }
    let received: Vec<u64> = shard.received().collect();
    assert_eq!(received[..2], [0, 0]);
    assert!(received[2..].iter().all(|share| (400..600).contains(share)), "{received:?}");
    let redirected = Origin::Route {
        groups: GROUP,
        is_redirected: false,
        leaf_cluster: None,
        fencing: fence::Fencing::ByName,
    };
    assert_eq!(
        shard.router.redirect(&mut shard.links, &message(redirected), valid::name(GROUP)),
        None
    );
}

#[test]
#[ignore = "slow"]
fn few_eligible_members_of_a_large_group_share_evenly() {
    for seed in 0..20 {
        let mut shard = Shard::new(seed);
        // The publisher owns most members, and most other clients are closing.
        let publisher = shard.join();
        for _ in 0..1000 {
            shard.add(publisher, SUBJECT, Some(GROUP));
        }
        let others: Vec<ConnSlot> = (0..1000).map(|_| shard.join()).collect();
        let (staying, leaving) = others.split_at(4);
        for slot in leaving {
            shard.links.at_mut(*slot).unwrap().advance_closing(Closing::Draining);
        }
        // The same group under another filter, which gives this client an extra share.
        shard.add(staying[0], b"q.*", Some(GROUP));
        for _ in 0..MESSAGES {
            assert_eq!(shard.deliver(Origin::Client { slot: publisher, echo: false }), 1);
        }
        let count = |slot: &ConnSlot| shard.links.at(*slot).unwrap().out_msgs;
        let received: Vec<u64> = staying.iter().map(count).collect();
        // Six standard deviations.
        let is_fair = |count: u64, weight: u64| count.abs_diff(weight * 1200) < 190;
        assert!(is_fair(received[0], 2), "{received:?}, seed {seed}");
        assert!(received[1..].iter().all(|count| is_fair(*count, 1)), "{received:?}, seed {seed}");
    }
}

#[test]
fn queue_selection_skips_a_full_member() {
    let mut shard = Shard::new(7);
    let full: Vec<ConnSlot> = (0..100).map(|_| shard.join()).collect();
    let empty = shard.join();
    shard.router.drop_for_slow = true;
    shard.router.marks.drop = 750;
    for slot in full {
        let (link, pool) = shard.links.writer(slot).unwrap();
        link.queue.copy(pool, &[b'x'; 900]);
    }
    for _ in 0..50 {
        assert_eq!(shard.deliver(Origin::Client { slot: NOBODY, echo: true }), 1);
        let (link, pool) = shard.links.writer(empty).unwrap();
        link.queue.discard(pool);
    }
    assert_eq!(shard.links.at(empty).unwrap().out_msgs, 50);
}

#[test]
fn a_leaf_node_that_is_avoided_gets_only_what_no_other_member_can_take() {
    let mut shard = Shard::new(7);
    let key = InterestKey {
        account: AccountId::GLOBAL,
        subject: valid::filter(SUBJECT),
        queue: Some(valid::name(GROUP)),
    };
    let [avoided, healthy] = [true, false].map(|is_suspected| {
        let mut link = leaf(Rules::default());
        link.is_suspected = is_suspected;
        let slot = ConnSlot::of(shard.links.insert(link));
        shard.router.set_interest(Owner::Leaf(slot), key, 1);
        slot
    });
    for _ in 0..100 {
        shard.deliver(Origin::Internal);
    }
    shard.router.set_interest(Owner::Leaf(healthy), key, 0);
    shard.deliver(Origin::Internal);
    let received = [avoided, healthy].map(|slot| shard.links.at(slot).unwrap().out_msgs);
    assert_eq!(received, [1, 100]);
}

#[test]
fn an_account_has_a_cache_only_while_it_is_active() {
    let mut accounts = Accounts::default();
    let account = accounts.add("A", false);
    let mut router = Router::new(UNLIMITED, Arc::new(accounts.clone()), 1);
    let key = InterestKey { account, subject: valid::filter(SUBJECT), queue: None };
    router.set_interest(Owner::Route(NOBODY), key, 1);
    let mut cached_with = |accounts: &Accounts| {
        router.set_accounts(Arc::new(accounts.clone()));
        for _ in 0..2 {
            assert!(router.has_interest(account, SUBJECT));
        }
        router.sublist_stats().num_cache
    };
    assert_eq!(cached_with(&accounts), 1);
    accounts.remove(account);
    assert_eq!(cached_with(&accounts), 0);
    accounts.add("A", false);
    assert_eq!(cached_with(&accounts), 1);
}
