//! Interest to and from leaf nodes.

use ringmesh_routing::router::{InterestKey, LocalInterest, Part, Sum};

use super::*;
use crate::peer::SYNC_BATCH_SIZE;

fn key<'a>(account: AccountId, subject: &'a str, queue: Option<&'a str>) -> InterestKey<'a> {
    InterestKey::new(account, subject.as_bytes(), queue.map(str::as_bytes)).unwrap()
}

fn recipient<'a>(leaf: &'a Leaf, withheld: &'a LocalInterest) -> Recipient<'a> {
    Recipient { account: ACCOUNT, leaf, permissions: None, withheld, is_hub: false }
}

/// A change of the subscriber count on this server.
fn change(key: InterestKey<'_>, before: u32, after: u32) -> InterestChange<'_> {
    let sum = |own| Sum { own, others: 0 };
    InterestChange { key, from: None, before: sum(before), after: sum(after) }
}

#[test]
fn a_change_visits_only_the_leaf_nodes_of_its_account() {
    let leaf = Leaf::default();
    let withheld = LocalInterest::new(0);
    for others in [0, 2000] {
        let mut advertiser = Advertiser::default();
        for index in 0..others {
            advertiser.add(AccountId(10 + index % 500), Token::new(index.into(), 1));
        }
        let own = [Token::new(5000, 1), Token::new(5001, 1)];
        own.iter().for_each(|conn| advertiser.add(ACCOUNT, *conn));
        // The visits and the weights sent for a SUB and its UNSUB.
        let cost = |advertiser: &Advertiser, account| {
            let mut visits = 0;
            let mut weights = Vec::new();
            for (before, after) in [(0, 1), (1, 0)] {
                let visit = |_| {
                    visits += 1;
                    Some(recipient(&leaf, &withheld))
                };
                let change = change(key(account, "a", None), before, after);
                advertiser.on_change(&change, visit, |_, weight| weights.push(weight));
            }
            (visits, weights)
        };
        assert_eq!(cost(&advertiser, ACCOUNT), (4, vec![1, 1, 0, 0]), "beside {others}");
        assert_eq!(cost(&advertiser, AccountId::GLOBAL), (0, vec![]), "beside {others}");
        assert!(advertiser.remove(ACCOUNT, ConnSlot::of(own[0])));
        assert!(!advertiser.remove(ACCOUNT, ConnSlot::of(own[0])));
        assert_eq!(cost(&advertiser, ACCOUNT), (2, vec![1, 0]), "beside {others}");
        assert_eq!(advertiser.len(), usize::from(others) + 1);
    }
}

#[test]
fn a_leaf_node_is_told_only_of_the_changes_that_concern_it() {
    let plain = key(ACCOUNT, "a", None);
    let queue = key(ACCOUNT, "a", Some("q"));
    let own = key(ACCOUNT, "own", Some("q"));
    let mut withheld = LocalInterest::new(0);
    withheld.change(Part::Own, own, 2);
    let from = |cluster| InterestChange { from: Some(cluster), ..change(plain, 0, 1) };
    let routed = InterestChange { after: Sum { own: 0, others: 1 }, ..change(plain, 0, 0) };
    let permissions = denying(&["secret"], &[]);
    let mut advertiser = Advertiser::default();
    advertiser.add(ACCOUNT, Token::new(0, 1));
    // The weights for a leaf node of origin cluster 5, for an isolated one, and for a hub.
    for (change, expected) in [
        (change(plain, 0, 1), [Some(1); 3]),
        (change(plain, 1, 2), [None; 3]),
        (change(plain, 1, 0), [Some(0); 3]),
        (change(queue, 1, 2), [Some(2); 3]),
        (change(own, 2, 3), [Some(1); 3]),
        (change(own, 3, 2), [Some(0); 3]),
        (from(5), [None; 3]),
        (from(6), [Some(1), None, Some(1)]),
        (routed, [Some(1), Some(1), None]),
        (change(key(ACCOUNT, "secret", None), 0, 1), [None; 3]),
        (change(key(ACCOUNT, "$JS.API.INFO", None), 0, 1), [None; 3]),
        (change(key(ACCOUNT, "a", Some("_js_fence_1")), 0, 1), [None; 3]),
    ] {
        let weights = [(false, false), (true, false), (false, true)].map(|(isolate, is_hub)| {
            let mut leaf = Leaf { cluster: 5, ..Leaf::default() };
            leaf.connect.isolate = isolate;
            let permissions = permissions.as_deref();
            let peer = |_| Some(Recipient { permissions, is_hub, ..recipient(&leaf, &withheld) });
            let mut sent = None;
            advertiser.on_change(&change, peer, |_, weight| sent = Some(weight));
            sent
        });
        assert_eq!(weights, expected, "{change:?}");
    }
}

#[test]
fn syncs_take_turns_and_send_only_the_interest_of_their_account() {
    let mut total = LocalInterest::new(0);
    total.change(Part::Own, key(AccountId::GLOBAL, "foreign", None), 1);
    for index in 0..SYNC_BATCH_SIZE {
        total.change(Part::Own, key(ACCOUNT, &index.to_string(), None), 1);
    }
    let leaf = Leaf::default();
    let withheld = LocalInterest::new(0);
    let [first, closed, last] = [0, 1, 2].map(|slot| Token::new(slot, 1));
    let mut advertiser = Advertiser::default();
    for conn in [first, closed, last] {
        advertiser.add(ACCOUNT, conn);
    }
    let mut turns = Vec::new();
    while let Some(conn) = advertiser.next_sync() {
        let mut sent = 0;
        let peer = (conn != closed).then(|| recipient(&leaf, &withheld));
        advertiser.continue_sync(&total, peer, |_, _| sent += 1);
        turns.push((conn, sent));
    }
    let batch = SYNC_BATCH_SIZE - 1;
    assert_eq!(turns, [(first, batch), (closed, 0), (last, batch), (first, 1), (last, 1)]);
}

fn judge<'a>(line: &'a str, session: &Session, max: usize) -> InterestVerdict<'a> {
    match next_of_leaf(line.as_bytes()) {
        Step::Op { op: RouteOp::Interest(interest), .. } => judge_interest(&interest, session, max),
        other => panic!("{other:?} is not interest"),
    }
}

#[test]
fn the_interest_of_a_leaf_node_is_checked() {
    use InterestVerdict::{Apply, Denied, Ignore, Invalid, OverLimit};
    let permissions = denying(&[], &["secret", "jobs q"]);
    let mut hub = Endpoint::accept(Server { permissions, ..Server::new("HUB") }, 0);
    hub.feed("CONNECT {}\r\n");
    record_interest(&mut hub.session, hub.conn, &hub.server.registry, 0, 1);
    let apply = |subject, queue, weight| Apply(key(ACCOUNT, subject, queue), weight);
    for (line, max, expected) in [
        ("LS+ a\r\n", 0, apply("a", None, 1)),
        ("LS+ a q 3\r\n", 2, apply("a", Some("q"), 3)),
        ("LS+ a q 999999\r\n", 0, apply("a", Some("q"), 4096)),
        ("LS+ *\r\n", 0, apply("*", None, 1)),
        ("LS- secret\r\n", 1, apply("secret", None, 0)),
        ("LS+ a\r\n", 1, OverLimit),
        ("LS+ a..b\r\n", 0, Invalid),
        ("LS+ secret\r\n", 0, Denied),
        ("LS+ jobs q 1\r\n", 0, Ignore),
        ("LS+ a _js_fence_1 1\r\n", 0, Ignore),
    ] {
        assert_eq!(judge(line, &hub.session, max), expected, "{line}");
    }
    hub.session.kind = ConnectionKind::OutboundLeaf;
    assert_eq!(judge("LS+ secret\r\n", &hub.session, 0), apply("secret", None, 1));
}

#[test]
fn the_loop_subject_of_one_connection_is_a_loop_on_another() {
    let mut hub = Endpoint::accept(Server::new("HUB"), 0);
    let mut leaf = Endpoint::dial(Server::new("LEAF"), 0, |_| {});
    exchange(&mut leaf, &mut hub);
    let mut secrets = ringmesh_base::secrets::Secrets::simulated(1);
    let mut subscribe = |session: &mut Session, registry: &Mutex<Registry>| {
        let subject = loop_subject(session, registry, &mut secrets);
        format!("LS+ {}\r\n", String::from_utf8_lossy(subject.as_bytes()))
    };
    let mut sibling = Endpoint::accept(Server::new("LEAF"), 1);
    let own = subscribe(&mut sibling.session, &leaf.server.registry);
    let foreign = subscribe(&mut hub.session, &hub.server.registry);
    subscribe(&mut leaf.session, &leaf.server.registry);
    assert!(matches!(judge(&foreign, &leaf.session, 0), InterestVerdict::Apply(..)));
    assert_eq!(judge(&own, &leaf.session, 0), InterestVerdict::Loop);
    let slot = leaf.slot();
    leaf.run(|leafs, _, view, out| Err(leafs.on_loop(slot, view, out)));
    assert!(leaf.has_sent("-ERR 'Loop detected for leafnode account=\"A\"."));
    assert_eq!(leaf.finish().0, Some(30));
}
