//! Queue member selection, compared with a linear scan.

use std::collections::BTreeMap;

use ringmesh_base::ids::{ConnSlot, SubscriptionId};
use ringmesh_base::subject::valid;

use crate::sublist::{Eligible, Member, QueueMembership, Sublist};

/// A member with its filter and client.
type Entry = (&'static [u8], Option<ConnSlot>, Member);

/// A queue group with mixed filters and owners, after random insertions and removals.
fn group(rng: &mut fastrand::Rng, members: u32) -> (Sublist, Vec<Entry>) {
    let mut list = Sublist::new(rng.u64(..));
    let mut entries = Vec::new();
    let membership = |client| Some(QueueMembership { group: valid::name(b"q"), client });
    for number in 0..members as usize * 2 {
        let id = SubscriptionId::at(number);
        let filter = *rng.choice([&b"a.b"[..], b"a.*", b">"].iter()).unwrap();
        let client = rng.bool().then(|| ConnSlot::at(rng.usize(..members as usize)));
        let weight = if client.is_some() { 1 } else { rng.u32(..4) };
        list.insert(valid::filter(filter), membership(client), Member { id, weight });
        entries.push((filter, client, Member { id, weight }));
        if entries.len() > members as usize {
            let (filter, client, member) = entries.swap_remove(rng.usize(..entries.len()));
            assert!(list.remove(filter, membership(client), member.id));
        }
    }
    (list, entries)
}

#[test]
fn selection_is_proportional_to_weight() {
    for seed in 0..300 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let members = rng.u32(1..40);
        let (mut list, entries) = group(&mut rng, members);
        let eligible = Eligible {
            clients: rng.u8(..4) > 0,
            except: rng.bool().then(|| ConnSlot::at(rng.usize(..members as usize))),
            others: |member: Member| !member.id.index().is_multiple_of(3),
        };
        let expected: BTreeMap<SubscriptionId, u32> = entries
            .iter()
            .filter(|(_, client, member)| match client {
                Some(client) => eligible.clients && Some(*client) != eligible.except,
                None => (eligible.others)(*member),
            })
            .map(|(_, _, member)| (member.id, member.weight))
            .filter(|(_, weight)| *weight > 0)
            .collect();
        let (matches, groups) = list.search(b"a.b");
        let mut chosen = BTreeMap::new();
        for random in 0..expected.values().sum::<u32>().max(1) {
            if let Some(drawn) = groups.choose(&matches.queues[0], &eligible, random.into()) {
                *chosen.entry(drawn.member.id).or_default() += 1;
            }
        }
        assert_eq!(chosen, expected, "seed {seed}");
    }
}

#[test]
fn excluded_client_is_not_selected_until_included_again() {
    for members in [1, 2, 5, 1000] {
        let (mut list, entries) = group(&mut fastrand::Rng::with_seed(7), members);
        let (matches, groups) = list.search(b"a.b");
        let queue = &matches.queues[0];
        let eligible = Eligible { clients: true, except: None, others: |_: Member| false };
        let mut out = Vec::new();
        while let Some(chosen) = groups.choose(queue, &eligible, 7 + out.len() as u64) {
            groups.set_selectable(&chosen, false);
            out.push(chosen);
        }
        let mut seats: Vec<_> =
            entries.iter().filter_map(|entry| Some((entry.0, entry.1?))).collect();
        seats.sort_unstable();
        seats.dedup();
        assert_eq!(out.len(), seats.len(), "each client is met once in each filter");
        for chosen in &out {
            groups.set_selectable(chosen, true);
            assert_eq!(
                groups.choose(queue, &eligible, 0).map(|drawn| drawn.client),
                Some(chosen.client)
            );
            groups.set_selectable(chosen, false);
        }
    }
}

#[test]
fn groups_match_in_the_order_of_their_creation() {
    let names = [&b"m"[..], b"z", b"a"];
    let mut list = Sublist::new(1);
    for (number, name) in names.into_iter().enumerate() {
        let membership = QueueMembership { group: valid::name(name), client: None };
        let member = Member { id: SubscriptionId::at(number), weight: 1 };
        list.insert(valid::filter(b"a"), Some(membership), member);
    }
    let found = list.matches(valid::subject(b"a"));
    assert!(found.queues.iter().map(|queue| queue.name.as_bytes()).eq(names));
}
