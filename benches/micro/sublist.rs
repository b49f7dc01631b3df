//! Subject matching by table size and filter type, with and without the match cache.
//!
//! Each subject matches one subscription. Uncached runs visit the whole table in random order, so
//! that large tables miss the CPU caches.

use criterion::{BenchmarkId, Criterion, Throughput};
use ringmesh_base::ids::{ConnSlot, SubscriptionId};
use ringmesh_base::subject::{Filter, Name};
use ringmesh_routing::sublist::{Eligible, Member, QueueMembership, Sublist};

/// Builds a filter that matches `orders.<number>.new`.
type MakeFilter = fn(u32) -> String;

const FILTERS: [(&str, MakeFilter); 3] = [
    ("literal", |n| format!("orders.{n}.new")),
    ("star", |n| format!("*.{n}.new")),
    ("tail", |n| format!("orders.{n}.>")),
];

const SIZES: [u32; 3] = [1, 1000, 100_000];

/// Few enough subjects that nearly all stay cached.
const WARM_SUBJECTS: usize = 1000;

pub(crate) fn bench(criterion: &mut Criterion) {
    for (name, filter) in FILTERS {
        for size in SIZES {
            bench_table(criterion, name, filter, size);
        }
    }
}

fn bench_table(criterion: &mut Criterion, name: &str, filter: MakeFilter, size: u32) {
    let subjects = shuffled_subjects(size);
    // Made at the first use: most runs measure a few benches only.
    let mut table = None;
    for (cache, is_cached) in [("warm", true), ("cold", false)] {
        let few = &subjects[..WARM_SUBJECTS.min(subjects.len())];
        let published = if is_cached { few } else { &subjects };
        let mut group = criterion.benchmark_group(format!("sublist/{cache}"));
        group.throughput(Throughput::Elements(1));
        group.bench_function(BenchmarkId::new(name, size), |bencher| {
            let table = table.get_or_insert_with(|| table_of(filter, size));
            table.set_cached(is_cached);
            // A subject is cached on its second lookup.
            for subject in few.iter().chain(few) {
                assert_eq!(table.matches(subject.as_bytes()).plain.len(), 1, "{subject}");
            }
            let mut published = published.iter().cycle();
            bencher.iter(|| {
                published.next().map(|subject| table.matches(subject.as_bytes()).plain.len())
            });
        });
    }
}

/// Shuffled before allocation, so that they are sequential in memory, as in a receive buffer.
fn shuffled_subjects(size: u32) -> Vec<String> {
    let mut numbers: Vec<_> = (0..size).collect();
    fastrand::Rng::with_seed(1).shuffle(&mut numbers);
    numbers.iter().map(|n| format!("orders.{n}.new")).collect()
}

fn member(number: u32) -> Member {
    Member { id: SubscriptionId::at(number as usize), weight: 1 }
}

fn table_of(filter: MakeFilter, size: u32) -> Sublist {
    let mut table = Sublist::new(1);
    for id in 0..size {
        table.insert(Filter::new(filter(id).as_bytes()).expect("a valid filter"), None, member(id));
    }
    table
}

/// One message to queue groups of several sizes, also while nearly all members are leaving.
pub(crate) fn bench_groups(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("queue group");
    for (name, leaving) in [("members", 0), ("members, 99 % leaving", 99)] {
        for size in [1, 100, 10_000] {
            let mut table = group_of(size);
            let eligible = Eligible { clients: true, except: None, others: |_: Member| false };
            let mut random = fastrand::Rng::with_seed(1);
            group.bench_function(BenchmarkId::new(name, size), |bencher| {
                bencher.iter(|| {
                    let (matches, groups) = table.search(b"orders.1.new");
                    loop {
                        let chosen =
                            groups.choose(&matches.queues[0], &eligible, random.u64(..))?;
                        if chosen.member.id.index() % 100 >= leaving {
                            return Some(chosen.member.id);
                        }
                        groups.set_selectable(&chosen, false);
                    }
                });
            });
        }
    }
}

fn group_of(size: u32) -> Sublist {
    let mut table = Sublist::new(1);
    for id in 0..size {
        let membership = QueueMembership {
            group: Name::from_static("workers"),
            client: Some(ConnSlot::at(id as usize)),
        };
        table.insert(Filter::from_static("orders.*.new"), Some(membership), member(id));
    }
    table
}
