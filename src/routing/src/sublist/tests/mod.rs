//! Sublist tests, including a comparison with a reference model.

mod choice;

use std::collections::BTreeMap;

use proptest::prelude::*;
use ringmesh_base::ids::PermissionsId;
use ringmesh_base::subject::valid;

use super::*;

/// A reference model: a flat list of subscriptions.
#[derive(Default)]
struct Model {
    entries: Vec<(Vec<u8>, Option<Vec<u8>>, Member)>,
}

/// A normalized result: the plain members and the members of each queue group.
type Sorted = (Vec<(SubscriptionId, u32)>, BTreeMap<Vec<u8>, Vec<(SubscriptionId, u32)>>);

impl Model {
    fn insert(&mut self, filter: &[u8], queue: Option<&[u8]>, member: Member) {
        self.remove(filter, queue, member.id);
        self.entries.push((filter.to_vec(), queue.map(<[u8]>::to_vec), member));
    }

    fn remove(&mut self, filter: &[u8], queue: Option<&[u8]>, id: SubscriptionId) -> bool {
        let before = self.entries.len();
        self.entries.retain(|(f, q, m)| f != filter || q.as_deref() != queue || m.id != id);
        self.entries.len() < before
    }

    fn set_weight(&mut self, filter: &[u8], queue: &[u8], id: SubscriptionId, weight: u32) -> bool {
        let is_target = |e: &&mut (Vec<u8>, Option<Vec<u8>>, Member)| {
            e.0 == filter && e.1.as_deref() == Some(queue) && e.2.id == id
        };
        self.entries.iter_mut().find(is_target).map(|entry| entry.2.weight = weight).is_some()
    }

    fn matches(&self, subject: &[u8]) -> Sorted {
        let mut sorted = Sorted::default();
        for (filter, queue, member) in &self.entries {
            if is_match(filter, subject) {
                let list = match queue {
                    None => &mut sorted.0,
                    Some(name) => sorted.1.entry(name.clone()).or_default(),
                };
                list.push((member.id, member.weight));
            }
        }
        sorted.0.sort_unstable();
        sorted.1.values_mut().for_each(|list| list.sort_unstable());
        sorted
    }
}

fn is_match(filter: &[u8], subject: &[u8]) -> bool {
    let subject: Vec<_> = subject.split(|&byte| byte == b'.').collect();
    let filter: Vec<_> = filter.split(|&byte| byte == b'.').collect();
    if subject.iter().any(|token| token.is_empty()) {
        return false;
    }
    let (filter, is_len_right) = match filter.split_last() {
        Some((&b">", rest)) => (rest, subject.len() > rest.len()),
        _ => (&filter[..], subject.len() == filter.len()),
    };
    is_len_right && filter.iter().zip(&subject).all(|(f, s)| *f == b"*" || f == s)
}

fn sorted((matches, groups): (&Matches, &mut Groups)) -> Sorted {
    let pairs = |members: &mut dyn Iterator<Item = Member>| {
        let mut pairs: Vec<_> = members.map(|m| (m.id, m.weight)).collect();
        pairs.sort_unstable();
        pairs
    };
    let queue = |q: &QueueMatch| (q.name.to_vec(), pairs(&mut groups.members(q)));
    let queues: BTreeMap<_, _> = matches.queues.iter().map(queue).collect();
    assert_eq!(queues.len(), matches.queues.len(), "a queue group is there once");
    (pairs(&mut matches.plain.iter().copied()), queues)
}

/// The client of a queue member. Even ids belong to clients, two per client.
fn client_of(id: SubscriptionId) -> Option<ConnSlot> {
    id.index().is_multiple_of(2).then(|| ConnSlot::at(id.index() / 4))
}

fn membership(queue: Option<&[u8]>, id: SubscriptionId) -> Option<QueueMembership<'_>> {
    queue.map(|group| QueueMembership { group: valid::name(group), client: client_of(id) })
}

/// Client members of a queue group have weight 1.
fn counted(queue: Option<&[u8]>, member: Member) -> Member {
    let is_clients = queue.is_some() && client_of(member.id).is_some();
    Member { weight: if is_clients { 1 } else { member.weight }, ..member }
}

fn numbered(number: u32) -> SubscriptionId {
    SubscriptionId::at(number as usize)
}

fn local(number: u32) -> Member {
    Member { id: numbered(number), weight: 1 }
}

/// Asserts the indexes of the filters that match `subject`.
#[track_caller]
fn check(filters: &[&str], subject: &str, expected: &[u32]) {
    let mut list = Sublist::new(1);
    for (id, filter) in (0..).zip(filters) {
        list.insert(valid::filter(filter.as_bytes()), None, local(id));
    }
    let expected: Vec<_> = expected.iter().map(|&id| (numbered(id), 1)).collect();
    for round in ["new", "seen", "cached"] {
        let found = sorted(list.search(subject.as_bytes()));
        assert_eq!(found.0, expected, "{round} {subject:?} of {filters:?}");
    }
}

#[test]
fn a_filter_matches_token_by_token() {
    let filters = ["a", "a.b", "a.*", "*.b", "a.>", ">", "*", "a.b.c", "*.*", "a.*.c", "a.b.>"];
    check(&filters, "a", &[0, 5, 6]);
    check(&filters, "a.b", &[1, 2, 3, 4, 5, 8]);
    check(&filters, "x.b", &[3, 5, 8]);
    check(&filters, "a.b.c", &[4, 5, 7, 9, 10]);
    check(&filters, "a.b.c.d", &[4, 5, 10]);
    check(&filters, "A", &[5, 6]);
}

#[test]
fn wildcard_inside_a_token_is_literal() {
    let filters = ["foo*", "*x", "a>", "foo", "**"];
    check(&filters, "foo*", &[0]);
    check(&filters, "foox", &[]);
    check(&filters, "foo", &[3]);
    check(&filters, "a>", &[2]);
    check(&filters, "**", &[4]);
}

#[test]
fn published_wildcard_is_literal() {
    let filters = ["foo.*", "foo.bar", "foo.>", "*", ">", "foo.*.x"];
    check(&filters, "foo.*", &[0, 2, 4]);
    check(&filters, "foo.>", &[0, 2, 4]);
    check(&filters, "*", &[3, 4]);
    check(&filters, ">", &[3, 4]);
    check(&filters, "*.*", &[4]);
    check(&filters, "foo.>.x", &[2, 4, 5]);
}

#[test]
fn a_subject_with_an_empty_token_matches_nothing() {
    for subject in ["", ".", "a.", ".a", "a..b"] {
        check(&[">", "*", "*.*", "a.>", "a.*.b"], subject, &[]);
    }
}

#[test]
fn same_named_queue_groups_merge_across_filters() {
    let mut list = Sublist::new(1);
    list.insert(valid::filter(b"a.b"), membership(Some(b"q"), numbered(2)), local(2));
    list.insert(valid::filter(b"a.*"), membership(Some(b"q"), numbered(1)), local(1));
    list.insert(valid::filter(b"a.>"), membership(Some(b"r"), numbered(3)), local(3));
    list.insert(valid::filter(b"a.b"), None, local(4));
    for _ in 0..3 {
        let (plain, queues) = sorted(list.search(b"a.b"));
        assert_eq!(plain, [(numbered(4), 1)]);
        let [one, two, three] = [1, 2, 3].map(|id| (numbered(id), 1));
        let expected = [(b"q".to_vec(), vec![one, two]), (b"r".to_vec(), vec![three])];
        assert_eq!(queues, expected.into_iter().collect());
    }
    assert!(list.set_weight(b"a.*", b"q", numbered(1), 9));
    assert!(!list.set_weight(b"a.*", b"q", numbered(2), 9));
    assert_eq!(sorted(list.search(b"a.b")).1[&b"q".to_vec()], [(numbered(1), 9), (numbered(2), 1)]);
}

#[test]
fn what_was_not_inserted_is_not_removed() {
    let mut list = Sublist::new(1);
    list.insert(valid::filter(b"a.b"), None, local(1));
    list.insert(valid::filter(b"a.b"), membership(Some(b"q"), numbered(2)), local(2));
    let generation = list.generation();
    for (filter, queue, id) in [
        (&b"a.b"[..], None, 2),
        (b"a.b", Some(&b"q"[..]), 1),
        (b"a.b", Some(b"r"), 2),
        (b"a", None, 1),
        (b"a.*", None, 1),
        (b"a.b.c", None, 1),
    ] {
        assert!(
            !list.remove(filter, membership(queue, numbered(id)), numbered(id)),
            "{filter:?} {queue:?} {id}"
        );
    }
    assert_eq!(list.generation(), generation);
    assert_eq!(list.len(), 2);
    assert!(
        list.remove(b"a.b", None, numbered(1))
            && list.remove(b"a.b", membership(Some(b"q"), numbered(2)), numbered(2))
    );
    check_empty(&mut list);
}

#[test]
fn a_deep_filter_and_a_long_subject_cost_no_recursion() {
    let mut list = Sublist::new(1);
    let deep = vec!["x"; 511].join(".");
    let stars = vec!["*"; 511].join(".");
    let rest = format!("{stars}.>");
    for (id, filter) in (0..).zip([&deep, &stars, &rest]) {
        list.insert(valid::filter(filter.as_bytes()), None, local(id));
    }
    for id in 0..510 {
        let filter = format!("{}.>", vec!["*"; id + 1].join("."));
        list.insert(valid::filter(filter.as_bytes()), None, local(10));
    }
    assert_eq!(list.matches(deep.as_bytes()).plain.len(), 2 + 510);
    let longer = format!("{deep}.x");
    assert_eq!(list.matches(longer.as_bytes()).plain.len(), 511);
}

#[test]
fn wildcard_branching_is_bounded_by_the_node_count() {
    let mut list = Sublist::new(1);
    for id in 0..1 << 10 {
        let token = |level: u32| if id >> level & 1_u32 == 0 { "a" } else { "*" };
        let filter: Vec<_> = (0..10).map(token).collect();
        list.insert(valid::filter(filter.join(".").as_bytes()), None, local(id));
    }
    assert_eq!(list.matches(b"a.a.a.a.a.a.a.a.a.a").plain.len(), 1 << 10);
    assert_eq!(list.matches(b"a.a.a.a.b.a.a.a.a.a").plain.len(), 1 << 9);
    assert!(list.matches(b"a.a.a.a.a.a.a.a.a").is_empty());
}

#[test]
fn many_members_can_be_removed_in_any_order() {
    for queue in [None, Some(&b"q"[..])] {
        let mut list = Sublist::new(1);
        (0..10_000).for_each(|id| {
            list.insert(valid::filter(b"a"), membership(queue, numbered(id)), local(id))
        });
        // 7 and 10,000 have no common factor: every id comes once.
        for step in 0..10_000 {
            let id = step * 7 % 10_000;
            assert!(list.remove(b"a", membership(queue, numbered(id)), numbered(id)));
            assert!(!list.remove(b"a", membership(queue, numbered(id)), numbered(id)));
        }
        check_empty(&mut list);
    }
}

#[test]
fn ten_thousand_queue_groups_of_one_filter_come_and_go() {
    let mut list = Sublist::new(1);
    let name = |id: u32| id.to_string().into_bytes();
    for id in 0..10_000 {
        list.insert(valid::filter(b"a.b"), membership(Some(&name(id)), numbered(id)), local(id));
        list.insert(valid::filter(b"a.*"), membership(Some(&name(id)), numbered(id)), local(id));
    }
    let (matches, groups) = list.search(b"a.b");
    assert_eq!(matches.queues.len(), 10_000);
    assert!(matches.queues.iter().all(|queue| groups.members(queue).count() == 2));
    for id in (0..10_000).rev() {
        assert!(list.remove(b"a.b", membership(Some(&name(id)), numbered(id)), numbered(id)));
        assert!(list.remove(b"a.*", membership(Some(&name(id)), numbered(id)), numbered(id)));
    }
    check_empty(&mut list);
}

#[test]
fn ten_thousand_idle_filters_take_less_than_200_bytes_each() {
    let mut list = Sublist::new(1);
    (0..10_000).for_each(|id| {
        list.insert(valid::filter(format!("idle.{id}").as_bytes()), None, local(id))
    });
    let bytes = list.trie.heap_bytes();
    assert!(bytes < 10_000 * 200, "{bytes}");
    (0..10_000)
        .for_each(|id| assert!(list.remove(format!("idle.{id}").as_bytes(), None, numbered(id))));
    check_empty(&mut list);
    assert!(list.trie.heap_bytes() < 4096);
}

#[test]
fn a_thousand_subjects_in_rotation_hit_the_cache() {
    let mut list = Sublist::new(1);
    list.insert(valid::filter(b"rotation.>"), None, local(1));
    for _ in 0..10 {
        for id in 0..1000 {
            assert_eq!(list.matches(format!("rotation.{id}").as_bytes()).plain.len(), 1);
        }
    }
    let stats = list.stats();
    assert_eq!(stats.num_matches, 10_000);
    assert!(stats.cache_hits > 7_900, "{stats:?}");
    assert!(stats.num_cache > 990, "{stats:?}");
    assert_eq!((stats.max_fanout, stats.total_fanout), (1, stats.num_cache));
}

#[test]
fn a_subscription_invalidates_only_the_results_that_it_can_match() {
    let mut list = Sublist::new(1);
    list.insert(valid::filter(b">"), None, local(1));
    for (filter, still_valid) in
        [("other", 3), ("other.*", 3), ("a.1", 2), ("a.>", 1), ("*.1", 0), (">", 0)]
    {
        for subject in ["a.1", "a.2", "b.1"].repeat(2) {
            list.matches(subject.as_bytes());
        }
        list.insert(valid::filter(filter.as_bytes()), None, local(2));
        assert_eq!(list.stats().num_cache, still_valid, "{filter}");
    }
}

#[test]
fn subjects_that_never_repeat_are_not_cached() {
    let mut list = Sublist::new(1);
    list.insert(valid::filter(b"once.*"), None, local(1));
    for id in 0..100_000 {
        assert_eq!(list.matches(format!("once.{id}").as_bytes()).plain.len(), 1);
    }
    assert!(list.stats().num_cache < 4, "{:?}", list.stats());
}

#[test]
fn the_cache_stays_within_its_bytes() {
    let mut list = Sublist::new(1);
    (0..10_000).for_each(|id| list.insert(valid::filter(b"big.*"), None, local(id)));
    for round in 0..3 {
        for id in 0..1000 {
            let matches = list.matches(format!("big.{id}").as_bytes());
            assert_eq!(matches.plain.len(), 10_000, "{round}");
        }
        list.cache.check();
    }
    let stats = list.stats();
    assert!(stats.num_cache > 10, "{stats:?}");
    (0..10_000).for_each(|id| assert!(list.remove(b"big.*", None, numbered(id))));
    assert_eq!(list.cache.heap_bytes() + list.found.heap_bytes(), 0);
    check_empty(&mut list);
}

#[test]
fn short_lived_subjects_take_one_slot_per_set() {
    let mut list = Sublist::new(1);
    list.insert(valid::filter(b"lasting"), None, local(0));
    for id in 1..10_000 {
        let inbox = format!("inbox.{id}");
        list.insert(valid::filter(inbox.as_bytes()), None, local(id));
        for _ in 0..2 {
            assert_eq!(list.matches(inbox.as_bytes()).plain.len(), 1);
        }
        assert!(list.remove(inbox.as_bytes(), None, numbered(id)));
    }
    assert!(list.cache.len() <= 2048, "{}", list.cache.len());
}

#[test]
fn the_cache_grows_only_with_the_subjects_in_use() {
    let mut list = Sublist::new(1);
    list.insert(valid::filter(b">"), None, local(0));
    let hits = |subject: String, lookups: usize, list: &mut Sublist| {
        let before = list.stats.cache_hits;
        (0..lookups).for_each(|_| assert_eq!(list.matches(subject.as_bytes()).plain.len(), 1));
        list.stats.cache_hits - before
    };
    for id in 0..20 {
        hits(format!("lasting.{id}"), 2, &mut list);
    }
    for period in 0..500 {
        for id in 0..20 {
            assert_eq!(hits(format!("brief.{period}.{id}"), 3, &mut list), 1);
        }
        for id in 0..20 {
            assert_eq!(hits(format!("lasting.{id}"), 1, &mut list), 1, "period {period}");
        }
        list.age_cache();
    }
    assert!(list.cache.len() <= 60, "{}", list.cache.len());
    list.cache.check();
}

#[test]
#[ignore = "slow"]
fn reused_cache_slot_has_no_stale_members() {
    let mut list = Sublist::new(1);
    let mut rng = fastrand::Rng::with_seed(7);
    let mut model = Model::default();
    for id in 0..60 {
        let filter = format!("{}.>", id % 20).into_bytes();
        let queue = (id % 3 > 0).then(|| vec![b'a' + rng.u8(..9)]);
        list.insert(valid::filter(&filter), membership(queue.as_deref(), numbered(id)), local(id));
        model.insert(&filter, queue.as_deref(), local(id));
    }
    for id in 0..20_000 {
        // The second lookup admits the subject. There are more subjects than cache slots.
        let subject = format!("{}.{id}", id % 20).into_bytes();
        let expected = model.matches(&subject);
        (0..3).for_each(|_| assert_eq!(sorted(list.search(&subject)), expected));
    }
    let stats = list.stats();
    assert_eq!(stats.cache_hits, 20_000);
    assert!((6000..10_000).contains(&stats.num_cache), "{stats:?}");
    list.cache.check();
}

#[test]
fn publish_permissions_are_cached_for_repeated_subjects() {
    let users = [(); 5].map(|()| PermissionsId::next());
    for subscribers in [0, 1] {
        let mut list = Sublist::new(1);
        if subscribers > 0 {
            list.insert(valid::filter(b"a.*"), None, local(1));
        }
        // Mimics the publish path.
        let mut publish = |subject: &str, user: PermissionsId| {
            let known = list.publishers(subject.as_bytes());
            let is_known = known.as_ref().is_some_and(|known| known.contains(user));
            if !is_known && let Some(known) = known {
                known.add(user);
            }
            assert_eq!(list.matches(subject.as_bytes()).plain.len(), subscribers);
            is_known
        };
        assert!((0..10_000).all(|id| !publish(&format!("a.{id}"), users[0])));
        let known = [(); 4].map(|()| publish("a.b", users[0]));
        assert_eq!(known, [false, false, false, true], "{subscribers}");
        assert!(users[1..].iter().all(|user| !publish("a.b", *user) && publish("a.b", *user)));
        assert!(!publish("a.b", users[0]), "the first one had to leave");
        list.insert(valid::filter(b"a.c"), None, local(9));
        let known = list.publishers(b"a.b").expect("a subject that repeats");
        assert!(known.contains(users[0]), "interest changes nothing");
        list.cache.check();
    }
}

#[test]
fn stats_count_what_happened() {
    let mut list = Sublist::new(1);
    list.insert(valid::filter(b"a"), None, local(1));
    list.insert(valid::filter(b"a"), membership(Some(b"q"), numbered(2)), local(2));
    list.insert(valid::filter(b"b"), None, local(3));
    assert!(list.remove(b"b", None, numbered(3)));
    (0..4).for_each(|_| drop(sorted(list.search(b"a"))));
    let expected = SublistStats {
        num_subscriptions: 2,
        num_cache: 1,
        num_inserts: 3,
        num_removes: 1,
        num_matches: 4,
        cache_hits: 2,
        max_fanout: 2,
        total_fanout: 2,
    };
    assert_eq!(list.stats(), expected);
    let mut both = expected;
    both.merge(&SublistStats { max_fanout: 1, total_fanout: 1, ..expected });
    assert_eq!((both.num_matches, both.max_fanout), (8, 2));
    assert_eq!((both.cache_hits, both.num_cache, both.total_fanout), (4, 2, 3));
}

/// An empty table holds no node, group or name.
#[track_caller]
fn check_empty(list: &mut Sublist) {
    assert!(list.is_empty());
    list.cache.check();
    assert_eq!(list.trie.len(), 0);
    assert_eq!(list.groups.len(), (0, 0));
    assert!(list.matches(b"a").is_empty());
}

#[derive(Clone, Debug)]
enum Step {
    Insert {
        filter: Vec<u8>,
        queue: Option<Vec<u8>>,
        member: Member,
    },
    /// Removes the model's subscription at this index, modulo the length.
    Remove {
        index: usize,
    },
    SetWeight {
        index: usize,
        weight: u32,
    },
    Matches {
        subject: Vec<u8>,
    },
}

fn filter() -> impl Strategy<Value = Vec<u8>> {
    let token = prop_oneof![3 => "[ab]", 2 => Just("*".to_owned()), 1 => "[ab*>]{2}", 1 => "a{30}"];
    (proptest::collection::vec(token, 1..5), any::<bool>()).prop_map(|(mut tokens, is_open)| {
        if is_open {
            tokens.pop();
            tokens.push(">".to_owned());
        }
        tokens.join(".").into_bytes()
    })
}

fn subject() -> impl Strategy<Value = Vec<u8>> {
    let token = prop_oneof![8 => "[ab]", 1 => "[*>]", 1 => "[ab*>]{2}", 1 => "a{30}"];
    let tidy = proptest::collection::vec(token, 1..6).prop_map(|t| t.join(".").into_bytes());
    prop_oneof![9 => tidy, 1 => "[ab.]{0,6}".prop_map(String::into_bytes)]
}

fn step() -> impl Strategy<Value = Step> {
    let queue = proptest::option::of("[qr]".prop_map(String::into_bytes));
    let insert = (filter(), queue, 0_u32..8, 1_u32..5).prop_map(|(filter, queue, id, weight)| {
        Step::Insert { filter, queue, member: Member { id: numbered(id), weight } }
    });
    prop_oneof![
        4 => insert,
        3 => any::<usize>().prop_map(|index| Step::Remove { index }),
        1 => (any::<usize>(), 1_u32..5)
            .prop_map(|(index, weight)| Step::SetWeight { index, weight }),
        6 => subject().prop_map(|subject| Step::Matches { subject }),
    ]
}

fn run(list: &mut Sublist, model: &mut Model, step: Step) {
    let at = |index: usize, model: &Model| {
        let len = model.entries.len();
        (len > 0).then(|| model.entries[index % len].clone())
    };
    match step {
        Step::Insert { filter, queue, member } => {
            let member = counted(queue.as_deref(), member);
            list.insert(valid::filter(&filter), membership(queue.as_deref(), member.id), member);
            model.insert(&filter, queue.as_deref(), member);
        }
        Step::Remove { index } => {
            if let Some((filter, queue, member)) = at(index, model) {
                assert!(list.remove(&filter, membership(queue.as_deref(), member.id), member.id));
                assert!(model.remove(&filter, queue.as_deref(), member.id));
            }
        }
        Step::SetWeight { index, weight } => {
            if let Some((filter, Some(queue), member)) = at(index, model)
                && client_of(member.id).is_none()
            {
                assert!(list.set_weight(&filter, &queue, member.id, weight));
                assert!(model.set_weight(&filter, &queue, member.id, weight));
            }
        }
        Step::Matches { subject } => {
            let expected = model.matches(&subject);
            // New, seen before, and from the cache.
            for _ in 0..3 {
                assert_eq!(sorted(list.search(&subject)), expected, "{subject:?}");
            }
        }
    }
    assert_eq!(list.len(), model.entries.len());
}

fn empty(list: &mut Sublist, model: &mut Model) {
    for (filter, queue, member) in std::mem::take(&mut model.entries) {
        assert!(list.remove(&filter, membership(queue.as_deref(), member.id), member.id));
    }
    check_empty(list);
}

proptest! {
    #[test]
    #[ignore = "slow"]
    fn sublist_matches_the_model(
        seed: u64,
        steps in proptest::collection::vec(step(), 1..120),
    ) {
        let mut list = Sublist::new(seed);
        let mut model = Model::default();
        steps.into_iter().for_each(|step| run(&mut list, &mut model, step));
        empty(&mut list, &mut model);
    }
}

#[test]
#[ignore = "slow"]
fn sublist_matches_the_model_over_a_long_run() {
    let mut rng = fastrand::Rng::with_seed(20_260_511);
    let mut list = Sublist::new(rng.u64(..));
    let mut model = Model::default();
    let token = |rng: &mut fastrand::Rng| *rng.choice(["a", "b", "c", "*", "long"].iter()).unwrap();
    for round in 0..20_000 {
        let tokens: Vec<_> = (0..rng.usize(1..5)).map(|_| token(&mut rng)).collect();
        let text = tokens.join(".").into_bytes();
        let queue = rng.bool().then(|| vec![b'q', rng.u8(b'0'..b'4')]);
        // The table grows for a while, and shrinks for a while.
        let is_growing = round / 1000 % 2 == 0;
        let step = match rng.u32(0..10) {
            0..4 if is_growing => Step::Insert { filter: text, queue, member: local(rng.u32(..)) },
            0..=4 => Step::Remove { index: rng.usize(..) },
            5 => Step::SetWeight { index: rng.usize(..), weight: rng.u32(1..9) },
            _ => Step::Matches { subject: text },
        };
        run(&mut list, &mut model, step);
    }
    empty(&mut list, &mut model);
}

#[test]
fn without_a_cache_every_subject_is_matched_anew() {
    let mut sublist = Sublist::new(7);
    sublist.set_cached(false);
    sublist.insert(valid::filter(b"a.*"), None, local(1));
    for _ in 0..3 {
        assert_eq!(sublist.matches(b"a.b").plain.len(), 1);
    }
    assert_eq!(sublist.stats().cache_hits, 0);
    assert_eq!(sublist.stats().num_cache, 0);
}
