//! No loss, duplication or reordering under load.

use std::collections::BTreeMap;

use ringmesh_test_support::client::{await_interest_all, encode_pub};
use ringmesh_test_support::{Client, Cluster, Plan, on_each_layout};

const EACH: usize = 20_000;

/// One publisher on each node sends numbered messages of changing size, all at once.
fn publish_from_each(publishers: &mut [Client]) {
    std::thread::scope(|scope| {
        for (index, publisher) in publishers.iter_mut().enumerate() {
            scope.spawn(move || publish_numbers(index, publisher));
        }
    });
}

fn publish_numbers(index: usize, publisher: &mut Client) {
    let mut random = fastrand::Rng::with_seed(index as u64);
    let mut number = 0;
    while number < EACH {
        // Vary the batch size, as applications do.
        let batch = random.usize(1..=200).min(EACH - number);
        let mut bytes = Vec::new();
        for number in number..number + batch {
            let filler = "x".repeat(random.usize(0..300));
            let text = format!("{index} {number} {filler}");
            bytes.extend(encode_pub("load", "", text.as_bytes()));
        }
        publisher.send(&bytes);
        number += batch;
    }
    publisher.flush();
}

/// The publisher and the number in a message.
fn parse(text: &str) -> (usize, usize) {
    let mut words = text.split(' ').map(|word| word.parse().unwrap());
    (words.next().unwrap(), words.next().unwrap())
}

/// Every number of every publisher, once and in order.
#[track_caller]
fn expect_all(subscriber: &mut Client, publishers: usize) {
    let mut next = vec![0; publishers];
    for _ in 0..publishers * EACH {
        let (publisher, number) = parse(&subscriber.message().text());
        assert_eq!(number, next[publisher], "of publisher {publisher}");
        next[publisher] += 1;
    }
    assert_eq!(next, vec![EACH; publishers]);
}

fn check_fan_out(cluster: &Cluster) {
    let nodes = cluster.nodes.len();
    let mut publishers = cluster.clients();
    let mut subscribers = cluster.clients();
    for subscriber in &mut subscribers {
        subscriber.subscribe("load");
    }
    // Wait for interest between all publishers and subscribers.
    let mut all: Vec<_> = publishers.drain(..).chain(subscribers.drain(..)).collect();
    await_interest_all(&mut all);
    let (publishers, subscribers) = all.split_at_mut(nodes);
    std::thread::scope(|scope| {
        for subscriber in subscribers.iter_mut() {
            scope.spawn(move || expect_all(subscriber, nodes));
        }
        publish_from_each(publishers);
    });
    await_interest_all(&mut all);
    let more: Vec<_> = all.iter_mut().flat_map(Client::take_all).collect();
    assert_eq!(more, [], "more than was published");
}

#[test]
#[ignore = "slow"]
fn fan_out_is_ordered_and_exactly_once() {
    on_each_layout(3, |layout| check_fan_out(&Plan::new(layout).start()));
}

#[test]
#[ignore = "slow"]
fn compressed_fan_out_is_ordered_and_exactly_once() {
    on_each_layout(3, |layout| {
        check_fan_out(&Plan::new(layout).cluster("compression: s2_fast").start());
    });
}

#[test]
#[ignore = "slow"]
fn queue_delivery_is_ordered_and_exactly_once() {
    on_each_layout(3, |layout| {
        // The members read only when all is published. On a busy machine that takes more than the
        // default of 10 s, after which a server would close them as slow consumers.
        let cluster = Plan::new(layout).top("write_deadline: \"10m\"").start();
        let mut all = cluster.clients();
        all.extend(cluster.clients());
        for member in &mut all[3..] {
            member.queue_subscribe("load", "group");
        }
        await_interest_all(&mut all);
        publish_from_each(&mut all[..3]);
        await_interest_all(&mut all);
        let mut seen = BTreeMap::new();
        for member in &mut all[3..] {
            let mut last = [None; 3];
            for message in member.take_all() {
                let (publisher, number) = parse(&message.text());
                assert!(last[publisher] < Some(number), "out of order: {publisher} {number}");
                last[publisher] = Some(number);
                *seen.entry((publisher, number)).or_insert(0) += 1;
            }
        }
        assert_eq!(seen.len(), 3 * EACH);
        assert!(seen.values().all(|count| *count == 1), "a message came twice");
    });
}
