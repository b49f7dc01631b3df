//! Cluster layouts: which server implementation each node runs.

use std::fmt;

use crate::{Kind, is_full, scaled};

/// The kind of each node; the first is the seed.
#[derive(Clone, PartialEq, Eq)]
pub struct Layout(pub Vec<Kind>);

impl Layout {
    /// Whether [`Kind::is_at_least`] holds for every node.
    pub fn is_at_least(&self, release: &str) -> bool {
        self.0.iter().all(|kind| kind.is_at_least(release))
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.0.iter().map(ToString::to_string).collect();
        f.write_str(&names.join(" + "))
    }
}

/// The layouts to test, selected by the comma-separated `CLUSTER_MIXES` (default `ringmesh,mixed`).
///
/// `ringmesh` is servers with the default shard count, and in a full run also servers with 1, 2 and
/// 4 shards. A `mixed` layout has one nats-server: the second node, or in a full run each node in
/// turn. Its first Ringmesh node has several shards, so every test crosses shards too.
/// `nats-server` alone validates a test rather than Ringmesh, so it runs only on request.
pub fn layouts(nodes: usize) -> Vec<Layout> {
    let mixed = |reference: usize| {
        let kind = |node| if node == reference { Kind::NatsServer } else { ringmesh(node + 1) };
        Layout((0..nodes).map(kind).collect())
    };
    let mut layouts = Vec::new();
    for mix in mixes().split(',') {
        match mix {
            "nats-server" => layouts.push(Layout(vec![Kind::NatsServer; nodes])),
            "ringmesh" => {
                layouts.push(Layout(vec![Kind::DEFAULT; nodes]));
                if is_full() {
                    layouts.push(Layout((0..nodes).map(ringmesh).collect()));
                }
            }
            "mixed" => {
                layouts.extend((0..nodes).filter(|position| is_full() || *position == 1).map(mixed))
            }
            _ => panic!("CLUSTER_MIXES: {mix:?} is not ringmesh, mixed or nats-server"),
        }
    }
    layouts
}

/// The kinds to test where a test chooses the rest of the cluster itself.
pub fn kinds() -> Vec<Kind> {
    let mut kinds = Vec::new();
    if mixes().contains("nats-server") {
        kinds.push(Kind::NatsServer);
    }
    if mixes() != "nats-server" {
        kinds.extend((0..scaled(1, 2)).map(ringmesh));
    }
    kinds
}

/// Ringmesh with a shard count that varies by node index.
pub fn ringmesh(node: usize) -> Kind {
    Kind::Ringmesh { shards: [1, 2, 4][node % 3] }
}

fn mixes() -> String {
    std::env::var("CLUSTER_MIXES").unwrap_or_else(|_| "ringmesh,mixed".to_owned())
}

/// [`on_each`] of [`layouts`]. In half of the files of tests, servers with several shards use epoll.
#[track_caller]
pub fn on_each_layout(nodes: usize, test: impl Fn(&Layout) + Sync) {
    let file = std::panic::Location::caller().file();
    let mut layouts = layouts(nodes);
    for kind in layouts.iter_mut().flat_map(|layout| &mut layout.0) {
        *kind = kind.with_backend_for(file);
    }
    on_each(&layouts, test);
}

/// Runs a test for one case after another; panics with the list of those that failed.
#[track_caller]
pub fn on_each<T: fmt::Display + Sync>(cases: &[T], test: impl Fn(&T) + Sync) {
    // A thread for each case contains its panic, and gives it fresh thread-local state.
    let fails = |case: &&T| std::thread::scope(|scope| scope.spawn(|| test(case)).join().is_err());
    let failed: Vec<_> = cases.iter().filter(fails).map(ToString::to_string).collect();
    assert!(failed.is_empty(), "failed with {failed:#?}");
}
