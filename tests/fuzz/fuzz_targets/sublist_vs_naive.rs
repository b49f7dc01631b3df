//! The sublist matches the same subscriptions as a linear scan.

#![expect(clippy::disallowed_types, reason = "`Arbitrary` counts its recursion in a thread-local")]
#![no_main]

use std::collections::BTreeMap;

use libfuzzer_sys::arbitrary::{self, Arbitrary};
use libfuzzer_sys::fuzz_target;
use ringmesh_base::ids::{ConnSlot, SubscriptionId};
use ringmesh_base::subject;
use ringmesh_routing::sublist::{Groups, Matches, Member, QueueMatch, QueueMembership, Sublist};

#[derive(Arbitrary, Debug)]
enum Op {
    Insert { filter: Tokens, queue: Queue, id: u8, weight: u8 },
    Remove { filter: Tokens, queue: Queue, id: u8 },
    SetWeight { filter: Tokens, queue: u8, id: u8, weight: u8 },
    Match { subject: Tokens },
    Cache { on: bool },
}

/// Tokens by number; few, so that filters and subjects meet.
#[derive(Arbitrary, Debug)]
struct Tokens(Vec<u8>);

#[derive(Arbitrary, Debug)]
struct Queue(Option<u8>);

impl Tokens {
    fn text(&self) -> Vec<u8> {
        const NAMES: [&[u8]; 8] = [b"a", b"b", b"c", b"aa", b"*", b">", b"a*", b"\xff"];
        let name = |number: &u8| NAMES[usize::from(*number) % NAMES.len()];
        self.0.iter().take(6).map(name).collect::<Vec<_>>().join(&b'.')
    }
}

impl Queue {
    fn name(&self) -> Option<&'static [u8]> {
        self.0.map(queue_name)
    }
}

fn subscription(number: u8) -> SubscriptionId {
    SubscriptionId::at(number.into())
}

/// The client that has a member of a queue group: each has two; odd ones are no client's.
fn client_of(id: SubscriptionId) -> Option<ConnSlot> {
    id.index().is_multiple_of(2).then(|| ConnSlot::at(id.index() / 4))
}

fn seat(queue: Option<&[u8]>, id: SubscriptionId) -> Option<QueueMembership<'_>> {
    queue.map(|group| QueueMembership {
        group: subject::Name::new(group).expect("a valid name"),
        client: client_of(id),
    })
}

fn queue_name(number: u8) -> &'static [u8] {
    [&b"q"[..], b"r", b"s"][usize::from(number) % 3]
}

/// Filter, queue group and id.
type Key = (Vec<u8>, Option<&'static [u8]>, SubscriptionId);

#[derive(Default)]
struct Naive(BTreeMap<Key, u32>);

fuzz_target!(|ops: Vec<Op>| {
    let (mut list, mut naive) = (Sublist::new(1), Naive::default());
    for op in &ops {
        apply(op, &mut list, &mut naive);
        assert_eq!(list.len(), naive.0.len());
    }
});

fn apply(op: &Op, list: &mut Sublist, naive: &mut Naive) {
    match op {
        Op::Insert { filter, queue, id, weight } => {
            let (filter, queue, id) = (filter.text(), queue.name(), subscription(id % 8));
            let Ok(valid) = subject::Filter::parse(&filter) else { return };
            let is_clients = queue.is_some() && client_of(id).is_some();
            let weight = if is_clients { 1 } else { u32::from(*weight) };
            list.insert(valid, seat(queue, id), Member { id, weight });
            naive.0.insert((filter, queue, id), weight);
        }
        Op::Remove { filter, queue, id } => {
            let (filter, queue, id) = (filter.text(), queue.name(), subscription(id % 8));
            let removed = list.remove(&filter, seat(queue, id), id);
            assert_eq!(removed, naive.0.remove(&(filter, queue, id)).is_some());
        }
        Op::SetWeight { filter, queue, id, weight } => {
            let (filter, queue) = (filter.text(), queue_name(*queue));
            // A client's member always counts once.
            let (id, weight) = (subscription((id % 8) | 1), u32::from(*weight));
            let was_set = list.set_weight(&filter, queue, id, weight);
            let slot = naive.0.get_mut(&(filter, Some(queue), id));
            assert_eq!(was_set, slot.map(|slot| *slot = weight).is_some());
        }
        Op::Match { subject } => {
            let subject = subject.text();
            // The first lookup may miss the cache and the second hit it.
            for _ in 0..2 {
                assert_eq!(sorted(list.search(&subject)), naive.matches(&subject));
            }
        }
        Op::Cache { on } => list.set_cached(*on),
    }
}

/// The members that get a message, in an order of its own: by queue group, and without one.
type Sorted = BTreeMap<Option<Vec<u8>>, Vec<(SubscriptionId, u32)>>;

fn sorted((matches, groups): (&Matches, &mut Groups)) -> Sorted {
    let pairs = |members: &mut dyn Iterator<Item = Member>| {
        let mut pairs: Vec<_> = members.map(|m| (m.id, m.weight)).collect();
        pairs.sort_unstable();
        pairs
    };
    let queue = |queue: &QueueMatch| (Some(queue.name.to_vec()), pairs(&mut groups.members(queue)));
    let queues = matches.queues.iter().map(queue);
    let plain = [(None, pairs(&mut matches.plain.iter().copied()))];
    queues.chain(plain).filter(|(_, members)| !members.is_empty()).collect()
}

impl Naive {
    fn matches(&self, subject: &[u8]) -> Sorted {
        let mut found = Sorted::default();
        for ((filter, queue, id), weight) in &self.0 {
            if subject::matches(filter, subject) {
                found.entry(queue.map(<[u8]>::to_vec)).or_default().push((*id, *weight));
            }
        }
        found.values_mut().for_each(|members| members.sort_unstable());
        found
    }
}
