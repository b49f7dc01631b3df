use std::sync::Arc;
use std::time::Duration;

use ringmesh_base::pool::Holding;
use ringmesh_base::{subject, work};
use ringmesh_ring::Time;

use super::filters::covers;
use super::*;

fn texts(entries: &[&str]) -> Vec<String> {
    entries.iter().map(|entry| (*entry).to_owned()).collect()
}

fn lists(allow: &[&str], deny: &[&str]) -> Lists {
    Lists { allow: texts(allow), deny: texts(deny) }
}

fn subscribing(allow: &[&str], deny: &[&str]) -> Permissions {
    Permissions::new(Rules { subscribe: lists(allow, deny), ..Rules::default() })
}

/// `foo`, or `foo group`.
fn may_subscribe(permissions: &Permissions, requested: &str) -> bool {
    let (filter, queue) =
        requested.split_once(' ').map_or((requested, None), |(f, q)| (f, Some(q)));
    permissions.may_subscribe(filter.as_bytes(), queue.map(str::as_bytes))
}

#[test]
fn a_subscription_needs_an_entry_that_covers_all_of_it() {
    for (allow, accepted, refused) in [
        (&["foo", "foo v1.*"][..], &["foo", "foo v1.a"][..], &["foo v1", "zz", "foo v1.a.b"][..]),
        (&["bar v2"], &["bar v2"], &["bar", "bar v3"]),
        (&["foo.*"], &["foo.a", "foo.*", "foo.a q"], &["foo.>", "foo", "foo.a.b", ">", "*.*"]),
        (&["*"], &["a", "*"], &[">", "a.b"]),
        (&["foo.>"], &["foo.>", "foo.*.a", "foo.a.>"], &["foo", "*.a", "foo..a"]),
        (&[], &[">", "a.b q"], &[]),
    ] {
        let permissions = subscribing(allow, &[]);
        accepted.iter().for_each(|s| assert!(may_subscribe(&permissions, s), "{allow:?} {s}"));
        refused.iter().for_each(|s| assert!(!may_subscribe(&permissions, s), "{allow:?} {s}"));
    }
}

#[test]
fn a_final_star_decides_about_a_literal_subject_but_not_about_a_wider_filter() {
    let allowing = subscribing(&["a.*"], &[]);
    assert!(!allowing.may_subscribe(b"a.>", None) && allowing.may_receive(b"a.>", None));
    assert!(!allowing.may_receive(b"a.b.c", None));
    let denying = subscribing(&[], &["a.*"]);
    assert!(denying.may_subscribe(b"a.>", None) && !denying.may_receive(b"a.>", None));
    assert!(!denying.may_subscribe(b"a.*", None) && denying.may_receive(b"a.b.c", None));
}

#[test]
fn deny_rejects_covered_filters_and_filters_overlapping_ones() {
    let permissions = subscribing(&[], &["q.y grp", "secret.>", "x"]);
    for (requested, may) in [
        ("q.y", true),
        ("q.y grp", false),
        ("q.y other", true),
        ("q.* grp", true),
        ("secret.a", false),
        ("secret.> any", false),
        (">", true),
        ("x any", false),
    ] {
        assert_eq!(may_subscribe(&permissions, requested), may, "{requested}");
    }
    let mut guard = Guard::new(Arc::new(permissions), Enforcement::Compatible, Holding::default);
    assert!(guard.subscribe(b"free", None) && !guard.withholds(b"x", None), "nothing overlaps");
    assert!(guard.subscribe(b">", Some(b"grp")));
    for (subject, queue, withheld) in [
        (&b"q.y"[..], Some(&b"grp"[..]), true),
        (b"q.y", Some(b"other"), false),
        (b"q.y", None, false),
        (b"secret.a.b", None, true),
        (b"secret.a.b", Some(b"grp"), true),
        (b"secret", None, false),
    ] {
        assert_eq!(guard.withholds(subject, queue), withheld, "{}", subject.escape_ascii());
    }
}

#[test]
fn a_subject_is_published_where_it_is_allowed_and_not_denied() {
    let publish = lists(&["a.*", "b.>"], &["a.x", "b.*.x"]);
    let permissions = Permissions::new(Rules { publish, ..Rules::default() });
    for (subject, may) in [
        ("a.b", true),
        ("a.*", true),
        ("a.>", true),
        ("a.x", false),
        ("a", false),
        ("b.c.d", true),
        ("b.c.x", false),
        ("b.c.x.y", true),
        ("a..", false),
    ] {
        assert_eq!(permissions.may_publish(subject.as_bytes()), may, "{subject}");
    }
    assert!(Permissions::new(Rules::default()).may_publish(b"a..b"));
}

/// A guard that allows only responses.
fn responder(max: i64, expires: i64) -> Guard {
    let responses = Some(Responses { max, expires_nanos: expires });
    Guard::new(
        Arc::new(Permissions::new(Rules { responses, ..Rules::default() })),
        Enforcement::Compatible,
        Holding::default,
    )
}

const SECOND: i64 = 1_000_000_000;

#[test]
fn responses_are_limited_by_count_and_expiry() {
    let now = Time::ZERO + Duration::from_secs(5);
    let mut guard = responder(2, SECOND);
    assert_eq!(guard.publish(b"r", now), Publishing::Denied);
    guard.note_request(b"r", now);
    let later = now + Duration::from_secs(1);
    assert_eq!(guard.publish(b"r", later), Publishing::Response);
    assert_eq!(guard.publish(b"r", later), Publishing::Response);
    assert_eq!(guard.publish(b"r", later), Publishing::Denied);
    guard.note_request(b"r", now);
    assert_eq!(guard.publish(b"r", later + Duration::from_nanos(1)), Publishing::Denied);
    let mut endless = responder(-1, -1);
    endless.note_request(b"r", now);
    let much_later = now + Duration::from_secs(1 << 20);
    assert!((0..100).all(|_| endless.publish(b"r", much_later) == Publishing::Response));
}

#[test]
fn response_allowances_accumulate() {
    let now = Time::ZERO + Duration::from_secs(5);
    let mut guard = responder(1, SECOND);
    guard.note_request(b"r", now);
    guard.note_request(b"r", now);
    let responses = [(); 3].map(|()| guard.publish(b"r", now));
    assert_eq!(responses, [Publishing::Response, Publishing::Response, Publishing::Denied]);
}

#[test]
fn pending_requests_are_bounded_in_bytes() {
    let now = Time::ZERO;
    for (width, fits) in [(10, true), (4000, false)] {
        let responses = Responses { max: 1, expires_nanos: -1 };
        let mut replies = replies::Replies::new(responses, Holding::alone(256 << 10));
        let subjects: Vec<_> = (0..1000).map(|number| format!("{number:0width$}")).collect();
        // The second round fits only if responses release their memory.
        for _ in 0..2 {
            for subject in &subjects {
                replies.expect(subject.as_bytes(), now);
            }
            let allowed: Vec<_> =
                subjects.iter().map(|subject| replies.take(subject.as_bytes(), now)).collect();
            assert_eq!((allowed[0], allowed[999], replies.take_eviction()), (fits, true, !fits));
        }
    }
}

/// A random filter of a few short tokens.
fn filter(random: &mut fastrand::Rng) -> String {
    let tokens = random.usize(1..=4);
    let mut filter = String::new();
    for at in 0..tokens {
        if at > 0 {
            filter.push('.');
        }
        let last = at + 1 == tokens;
        filter.push_str(match random.u8(..8) {
            0 | 1 => "*",
            2 | 3 if last => ">",
            4 | 5 => "a",
            _ => "b",
        });
    }
    filter
}

/// A random subject; now and then with an empty token.
fn literal(random: &mut fastrand::Rng) -> String {
    let token =
        |random: &mut fastrand::Rng| *random.choice(&["a", "b", "c", "a", "b", ""]).unwrap();
    let token = |random: &mut fastrand::Rng| if random.u8(..4) > 0 { "a" } else { token(random) };
    let tokens: Vec<&str> = (0..random.usize(1..=5)).map(|_| token(random)).collect();
    tokens.join(".")
}

fn entries(random: &mut fastrand::Rng) -> Vec<String> {
    let entry = |random: &mut fastrand::Rng| match random.u8(..4) {
        0 => format!("{} {}", filter(random), random.choice(["q", "r", "*"]).unwrap()),
        _ => filter(random),
    };
    (0..random.usize(..6)).map(|_| entry(random)).collect()
}

/// The reference model of delivery.
fn naive_delivery(rules: &Lists, filter: &str, queue: Option<&str>, subject: &str) -> bool {
    let names = |own: &str| queue.is_some_and(|queue| own == "*" || own == queue);
    let denied = |entry: &String| {
        let (filter, own) = entry.split_once(' ').map_or((&**entry, None), |(f, q)| (f, Some(q)));
        own.is_none_or(names) && subject::matches(filter.as_bytes(), subject.as_bytes())
    };
    subject::matches(filter.as_bytes(), subject.as_bytes()) && !rules.deny.iter().any(denied)
}

/// The reference model of a lookup.
fn naive_find(list: &[String], subject: &str, queue: Option<&str>) -> filters::Found {
    let mut found = filters::Found::default();
    for entry in list {
        let mut words = entry.split(' ');
        let matches = subject::matches(words.next().unwrap().as_bytes(), subject.as_bytes());
        match (words.next(), queue) {
            (None, _) => found.plain |= matches,
            (Some(own), Some(queue)) => {
                found.has_queues |= matches;
                found.names_queue |= matches && (own == "*" || own == queue);
            }
            (Some(_), None) => {}
        }
    }
    found
}

/// All subjects of up to five tokens.
fn universe() -> Vec<String> {
    let mut all = vec![String::new()];
    let mut from = 0;
    for _ in 0..5 {
        let until = all.len();
        for at in from..until {
            for token in ["a", "b", "c"] {
                let dot = if all[at].is_empty() { "" } else { "." };
                all.push(format!("{}{dot}{token}", all[at]));
            }
        }
        from = until;
    }
    all.remove(0);
    all
}

#[test]
fn trie_matches_the_reference_model() {
    let universe = universe();
    for seed in ringmesh_ring::sim::seeds(0..5_000) {
        let random = &mut fastrand::Rng::with_seed(seed);
        let rules = Lists { allow: entries(random), deny: entries(random) };
        let queue = *random.choice(&[None, Some("q"), Some("s")]).unwrap();
        let bytes = queue.map(str::as_bytes);
        let subject = literal(random);
        let found = Filters::new(&rules.deny).find(subject.as_bytes(), bytes);
        assert_eq!(found, naive_find(&rules.deny, &subject, queue), "seed {seed}: {subject}");

        let permissions = Permissions::new(Rules { subscribe: rules.clone(), ..Rules::default() });
        let mut guard =
            Guard::new(Arc::new(permissions), Enforcement::Compatible, Holding::default);
        let requested = filter(random);
        let may = guard.subscribe(requested.as_bytes(), bytes);
        if may && subject::matches(requested.as_bytes(), subject.as_bytes()) {
            let gets = !guard.withholds(subject.as_bytes(), bytes);
            let expected = naive_delivery(&rules, &requested, queue, &subject);
            assert_eq!(gets, expected, "seed {seed}: {rules:?} {requested} {queue:?} {subject}");
            let allowed = naive_find(&rules.allow, &subject, queue);
            let allowed = rules.allow.is_empty() || allowed.plain || allowed.names_queue;
            assert!(allowed, "seed {seed}: {rules:?} {requested} {queue:?} brings {subject}");
        }
        if seed % 64 == 0 {
            check_pair(&universe, &filter(random), &requested, seed);
        }
    }
}

/// Checks `covers` and `overlap` by enumeration.
fn check_pair(universe: &[String], one: &str, other: &str, seed: u64) {
    let matches =
        |filter: &str, subject: &str| subject::matches(filter.as_bytes(), subject.as_bytes());
    let all = universe.iter().filter(|s| matches(other, s)).all(|s| matches(one, s));
    assert_eq!(covers(one.as_bytes(), other.as_bytes()), all, "seed {seed}: {one} covers {other}");
    let any = universe.iter().any(|s| matches(one, s) && matches(other, s));
    assert_eq!(
        subject::overlap(one.as_bytes(), other.as_bytes()),
        any,
        "seed {seed}: {one} and {other}"
    );
}

#[test]
fn checks_are_charged_in_proportion_to_the_entries_that_they_visit() {
    let cost = |entries: usize| {
        let deny =
            (0..entries).map(|n| format!("{n:010b}").replace('0', "*.").replace('1', "a.") + "x");
        let publish = Lists { allow: Vec::new(), deny: deny.collect() };
        let permissions = Permissions::new(Rules { publish, ..Rules::default() });
        let subject = "a.".repeat(10) + "y";
        work::take_incurred();
        assert!(permissions.may_publish(subject.as_bytes()));
        let search = work::take_incurred();
        assert!(permissions.may_publish_to_all(subject.as_bytes()));
        search.min(work::take_incurred())
    };
    assert!(cost(1000) > 100 * cost(1));
}
