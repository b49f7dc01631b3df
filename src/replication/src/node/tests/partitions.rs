//! Cuts off or pauses any set of servers while streams move or recover, and writes on both sides.
//!
//! The model asserts that no sequence is acknowledged twice, and that no acknowledged write is
//! lost, whatever the epoch. A stream is excused only if a command has accepted its loss, or if a
//! disaster has destroyed so many of its copies that `docs/operate/recovery.md` promises
//! nothing.
//!
//! Each seed runs two clusters. In the first, an operator removes running servers. The network is
//! so slow that their replicas are still moving when the partitions begin. The second cluster has
//! one of the [`DISASTERS`], and the partitions interrupt its recovery. With every third seed, the
//! servers of a cluster with file streams have a sync interval.

#![expect(clippy::print_stdout, reason = "the test harness shows it after a failure")]

use std::time::Duration;

use super::cluster::Cluster;
use super::recovery::MARKER;
use super::{durable, seconds, tagged, volatile};
use crate::epoch::{Cause, recorded};
use crate::sim::for_each_seed;
use crate::{GroupId, NodeId};

#[test]
#[ignore = "slow"]
fn streams_keep_one_history() {
    const SEEDS: u64 = 2;
    for_each_seed(SEEDS, |seed| {
        remove_running_servers(seed);
        DISASTERS[usize::try_from(seed).unwrap() % DISASTERS.len()](seed);
    });
    let counts = Cause::ALL.map(|cause| (cause, recorded::count(cause)));
    println!("new epochs: {counts:?}");
    // A long run that never takes some way into a new epoch has not tested that way.
    if ringmesh_ring::sim::seeds(0..SEEDS).count() >= 100 {
        assert!(counts.iter().all(|(_, count)| *count > 0), "a way was not taken: {counts:?}");
    }
}

/// Starts servers with a sync interval for every third seed, and otherwise with `without_interval`.
fn start(seed: u64, count: usize, without_interval: fn(u64, usize) -> Cluster) -> Cluster {
    match seed % 3 {
        1 => Cluster::with_sync_interval(seed, count),
        _ => without_interval(seed, count),
    }
}

fn remove_running_servers(seed: u64) {
    let mut cluster = start(seed, 5, Cluster::for_transfers);
    let [files, memory] = [(); 2].map(|()| cluster.rng.usize(2..=4));
    let groups = [
        cluster.create_large("R3", &durable(3)),
        cluster.create_large("F", &durable(files)),
        cluster.create_large("M", &volatile(memory)),
    ];
    cluster.slow_down();
    // Any two servers are the majority of some streams, and half or a minority of others.
    let group = cluster.rng.choice(groups).unwrap();
    let mut removed = cluster.holders(group);
    cluster.rng.shuffle(&mut removed);
    removed.truncate(if cluster.rng.u8(..4) == 0 { 1 } else { 2 });
    removed.iter().for_each(|server| cluster.remove(cluster.id(*server)));
    cluster.write_for_up_to(seconds(1));
    cluster.disturb(&removed);
    cluster.network.bytes_per_second = 1 << 30;
    if cluster.rng.u8(..3) == 0 {
        // The removed servers stop, and the operator gives up what they still have.
        cluster.wait(|cluster| cluster.has_metadata_voters(5 - removed.len()));
        let ids: Vec<_> = removed.iter().map(|server| cluster.id(*server)).collect();
        removed.iter().for_each(|server| cluster.kill(*server));
        cluster.write_for(seconds(7));
        ids.into_iter().for_each(|id| cluster.remove(id));
    } else {
        cluster.wait(|cluster| {
            let catalog = cluster.node(cluster.metadata_leader().ok_or("no leader")?).catalog();
            let is_done = catalog.assignments().all(|assignment| !assignment.is_reconfiguring());
            is_done.then_some(()).ok_or_else(|| "replicas are moving".into())
        });
        removed.iter().for_each(|server| cluster.kill(*server));
    }
    cluster.settle();
}

const DISASTERS: [fn(u64); 8] = [
    half_of_the_disks_are_new,
    majority_in_memory_restarts,
    server_restarts_during_an_outage,
    volume_is_missing,
    standalone_server_is_damaged,
    one_of_two_servers_is_wiped,
    servers_without_volumes_restart,
    majority_is_lost_for_good,
];

fn half_of_the_disks_are_new(seed: u64) {
    let mut cluster = start(seed, 5, Cluster::for_transfers);
    let replicas = 2 * cluster.rng.usize(1..=2);
    let group = cluster.create_large("F", &durable(replicas));
    cluster.slow_down();
    for server in cluster.holders(group).into_iter().step_by(2) {
        cluster.wipe(server);
        cluster.start(server);
    }
    cluster.disturb_and_settle();
}

fn majority_in_memory_restarts(seed: u64) {
    let mut cluster = Cluster::for_transfers(seed, 3);
    cluster.create_large("M", &volatile(3));
    cluster.slow_down();
    // The third copy has every write, so the model excuses nothing.
    (0..2).for_each(|server| cluster.restart(server));
    cluster.disturb_and_settle();
}

fn server_restarts_during_an_outage(seed: u64) {
    let mut cluster = Cluster::for_transfers(seed, 3);
    cluster.create_large("M", &volatile(3));
    let away = cluster.rng.usize(..3);
    let restarted = (away + 1) % 3;
    cluster.partition(&[away]);
    cluster.write_for_up_to(seconds(3));
    cluster.stop(restarted);
    cluster.start(restarted);
    cluster.write_for_up_to(seconds(6));
    cluster.disturb_and_settle();
}

/// The stream restarts empty, and continues from the volume when that is back.
fn volume_is_missing(seed: u64) {
    let mut cluster = start(seed, 3, Cluster::started);
    cluster.create("F", &tagged(durable(1), &["n0"]));
    if let Some(interval) = cluster.servers[0].sync_interval {
        // Otherwise the only replica may lose its last writes with its power.
        cluster.run_for(interval + seconds(1));
    }
    let volume = cluster.unmount(0);
    cluster.resume();
    cluster.swap_volume(0, volume);
    cluster.start(0);
    cluster.disturb_and_settle();
}

/// Damage takes a message of the only replica, or a change of the catalog.
fn standalone_server_is_damaged(seed: u64) {
    let mut cluster = Cluster::new(seed, 1, None);
    cluster.start(0);
    let group = cluster.create("F", &durable(1));
    cluster.run_for(seconds(5));
    let marker = if cluster.rng.bool() {
        cluster.model.next_value = MARKER;
        MARKER + 2
    } else {
        let marked = cluster.try_create("MARKER-1", &volatile(1)).unwrap();
        cluster.model.streams.remove(&marked);
        u64::from_le_bytes(*b"MARKER-1")
    };
    (0..2).for_each(|_| cluster.fill(group));
    cluster.kill(0);
    cluster.damage_wal(0, marker);
    cluster.model.allow_loss(group);
    cluster.settle();
}

fn one_of_two_servers_is_wiped(seed: u64) {
    let mut cluster = start(seed, 2, Cluster::started);
    cluster.create("F", &durable(2));
    cluster.create("M", &volatile(2));
    cluster.converge();
    cluster.wipe(0);
    cluster.start(0);
    cluster.disturb_and_settle();
}

fn servers_without_volumes_restart(seed: u64) {
    let mut cluster = Cluster::memory_only(seed, 3, &[]);
    cluster.create("M", &volatile(3));
    cluster.converge();
    cluster.restart_empty(&[0, 1]);
    cluster.disturb_and_settle();
}

/// The operator rescues the catalog and accepts the loss, but later prefers a replica that has
/// turned up again.
fn majority_is_lost_for_good(seed: u64) {
    let mut cluster = start(seed, 3, Cluster::started);
    cluster.create("F", &durable(3));
    cluster.converge();
    let lost = [1, 2].map(|server| cluster.id(server));
    (1..3).for_each(|server| cluster.kill(server));
    cluster.run_for(seconds(2));
    cluster.rescue(0);
    lost.into_iter().for_each(|id| cluster.remove(id));
    cluster.write_for(seconds(2));
    cluster.start_all();
    cluster.disturb_and_settle();
    cluster.run_for(seconds(1));
    let abandoned = cluster.list(1).into_iter().find(|item| item.totals.is_some()).unwrap();
    cluster.restore(1, abandoned.id).unwrap();
    cluster.resume();
    cluster.disturb_and_settle();
}

impl Cluster {
    /// Removes a server. If the controller has no contact with it, the command accepts a loss in
    /// each stream that has a replica there.
    fn remove(&mut self, id: NodeId) {
        let leader = self.wait(|cluster| cluster.metadata_leader().ok_or_else(|| "none".into()));
        let node = &self.servers[leader].shards[0].node;
        println!("{:?} {id:x?} is removed, online: {}", self.now, node.is_online(id));
        if !node.is_online(id) {
            let assignments = node.catalog().assignments();
            for assignment in assignments.filter(|assignment| assignment.replica_on(id).is_some()) {
                self.model.allow_loss(assignment.group);
            }
        }
        let outcome = self.mutate(|node| node.remove_server(id));
        // A repetition may find the server removed already.
        assert!(matches!(outcome, Ok(()) | Err(crate::Error::NotMember)), "{outcome:?}");
    }

    fn has_metadata_voters(&self, count: usize) -> Result<(), String> {
        let has_followed = self.up().into_iter().all(|server| {
            let voters = self.node(server).metadata_status().unwrap().voters;
            voters.outgoing.is_empty() && voters.incoming.len() == count
        });
        has_followed.then_some(()).ok_or_else(|| "the metadata voters are changing".into())
    }

    /// Cuts off or pauses up to four sets of servers, one after the other. A set usually includes
    /// the `removed` servers. A fault of about 5 s ends just as the controller reacts to it.
    fn disturb(&mut self, removed: &[usize]) {
        for _ in 0..self.rng.u8(1..=4) {
            let mut side = if self.rng.u8(..4) > 0 { removed.to_vec() } else { Vec::new() };
            if side.is_empty() || self.rng.u8(..3) == 0 {
                side.extend(self.up().into_iter().filter(|_| self.rng.u8(..3) == 0));
            }
            let is_pause = self.rng.u8(..3) == 0;
            println!("{:?} {side:?} are {}", self.now, if is_pause { "paused" } else { "cut off" });
            self.heal();
            match is_pause {
                true => side.iter().for_each(|server| self.servers[*server].is_paused = true),
                false => self.partition(&side),
            }
            let millis = self.rng.choice([0..2_000, 4_500..6_000, 6_000..10_000]).unwrap();
            let duration = Duration::from_millis(self.rng.u64(millis));
            self.write_for(duration);
        }
        self.heal();
    }

    fn heal(&mut self) {
        self.network.heal();
        self.servers.iter_mut().for_each(|server| server.is_paused = false);
    }

    fn disturb_and_settle(&mut self) {
        self.write_for_up_to(seconds(1));
        self.disturb(&[]);
        self.settle();
    }

    /// Starts all servers, and checks each replica against the model.
    fn settle(&mut self) {
        self.network.bytes_per_second = 1 << 30;
        self.start_all();
        self.converge();
        for group in self.groups() {
            self.fill(group);
        }
        self.converge();
        self.groups().into_iter().for_each(|group| self.compare(&self.up(), group));
    }

    fn write_for_up_to(&mut self, duration: Duration) {
        let duration = duration.mul_f64(self.rng.f64());
        self.write_for(duration);
    }

    /// Writes to each server that believes that it leads a stream, about ten times a second.
    fn write_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.groups().into_iter().for_each(|group| self.write(group));
            let pause = Duration::from_millis(self.rng.u64(1..200));
            self.run_for(pause.min(end.since(self.now)));
        }
    }

    fn groups(&self) -> Vec<GroupId> {
        self.model.streams.keys().copied().collect()
    }
}
