//! Random faults under load, then healing.

use std::time::Duration;

use super::cluster::{Cluster, id, node};
use crate::group::{DiskHealth, Event};
use crate::sim::for_each_seed;

#[test]
fn one_seed() {
    run(0, Storage::Memory);
    run(0, Storage::Synced);
}

#[test]
#[ignore = "slow"]
fn volatile_groups_survive_random_faults() {
    for_each_seed(20, |seed| drop(run(seed, Storage::Memory)));
}

#[test]
#[ignore = "slow"]
fn durable_groups_survive_random_faults() {
    for_each_seed(6, |seed| drop(run(seed, Storage::Synced)));
}

#[test]
#[ignore = "slow"]
fn groups_that_defer_their_syncs_survive_random_faults() {
    for_each_seed(4, |seed| drop(run(seed, Storage::Deferred)));
}

#[test]
#[ignore = "slow"]
fn a_seed_replays_exactly() {
    let trace = |cluster: Cluster| (cluster.now, cluster.network.sent_bytes, cluster.events);
    assert!(trace(run(1, Storage::Synced)) == trace(run(1, Storage::Synced)));
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Storage {
    Memory,
    Synced,
    /// Most servers have a sync interval.
    Deferred,
}

fn run(seed: u64, storage: Storage) -> Cluster {
    let is_durable = storage != Storage::Memory;
    // A tiny store syncs so often that it has little to forget.
    let is_tiny = !seed.is_multiple_of(if storage == Storage::Deferred { 2 } else { 4 });
    let mut cluster = Cluster::new(seed, SERVERS, is_tiny);
    if storage == Storage::Deferred {
        cluster.defer_syncs(usize::from(seed.is_multiple_of(5))..SERVERS);
    }
    cluster.network.latency = Duration::from_micros(100 << cluster.rng.u32(..8));
    for count in [3, 3, [1, 2, 4, 5][cluster.rng.usize(..4)]] {
        let servers = pick(&mut cluster, count);
        cluster.create(&servers, is_durable);
    }
    if is_durable && cluster.rng.bool() {
        corrupt(&mut cluster);
    }
    for _ in 0..20 {
        match storage == Storage::Deferred && cluster.rng.bool() {
            true => cut_power(&mut cluster),
            false => inject_fault(&mut cluster),
        }
        let is_idle = cluster.rng.u32(..5) == 0;
        for _ in 0..cluster.rng.u32(1..40) {
            if !is_idle {
                use_groups(&mut cluster);
            }
            let millis = cluster.rng.u64(..if is_idle { 150 } else { 60 });
            cluster.run(millis);
        }
        (0..GROUPS).for_each(|group| cluster.check(group));
    }
    heal(&mut cluster);
    for group in 0..GROUPS {
        force_if_blocked(&mut cluster, group);
        expect_progress(&mut cluster, group);
    }
    cluster
}

/// Damages a segment of one replica of the first group, and has a read find it.
fn corrupt(cluster: &mut Cluster) {
    cluster.converge(0);
    for _ in 0..40 {
        cluster.write(0, 1000);
        cluster.run(100);
    }
    cluster.converge(0);
    let server = *cluster.groups[0].members.keys().nth(cluster.rng.usize(..3)).unwrap();
    cluster.crash(server, false);
    super::repair::damage_segments(cluster, server, 0);
    cluster.boot(server);
    super::repair::repair(cluster, 0);
    assert!(!cluster.events.iter().any(|(_, event)| matches!(event, Event::DataLost(_))));
}

fn use_groups(cluster: &mut Cluster) {
    for _ in 0..cluster.rng.u32(..5) {
        let group = cluster.rng.usize(..GROUPS);
        let bytes = 1 << cluster.rng.u32(3..14);
        if cluster.rng.u32(..4) == 0 {
            cluster.read(group)
        } else {
            cluster.write(group, bytes)
        }
        let server = cluster.rng.usize(..SERVERS);
        cluster.follower_read(server, group);
    }
}

fn inject_fault(cluster: &mut Cluster) {
    let group = cluster.rng.usize(..GROUPS);
    let other = cluster.rng.usize(..SERVERS);
    let server = match cluster.serving(group).pop() {
        Some(leader) if cluster.rng.bool() => leader,
        _ => cluster.rng.usize(..SERVERS),
    };
    let is_up = cluster.servers[server].process.is_some();
    match cluster.rng.u32(..19) {
        0..=2 => heal(cluster),
        3 | 4 if is_up => crash(cluster, server),
        3 | 4 => cluster.boot(server),
        5 if cluster.groups[0].is_durable => {
            (0..SERVERS).for_each(|server| cluster.crash(server, true));
            (0..SERVERS).for_each(|server| cluster.boot(server));
        }
        6 => cluster.isolate(server),
        7 => (0..SERVERS).for_each(|other| cluster.network.cut(node(other), node(server))),
        8 => cluster.network.cut(node(server), node(other)),
        9 => cluster.network.loss = cluster.rng.u32(..200),
        10 => {
            let pause = Duration::from_millis(cluster.rng.u64(..3000));
            cluster.servers[server].paused_until = cluster.now + pause;
        }
        11 if cluster.rng.bool() => cluster.servers[server].drive.is_stalled = true,
        11 => cluster.servers[server].health = Some(DiskHealth::Full),
        12 if is_up => _ = cluster.process(server).groups.transfer_leadership(id(group), None),
        13 if can_lose_replica(cluster, group, server) => cluster.replace(group, server, true),
        14 => cluster.disconnect(server),
        15 if is_up => cluster.servers[server].drive.disk.set_free_space(Some(0)),
        16 if is_up && cluster.groups[0].is_durable => {
            cluster.servers[server].has_disk_errors = true;
            cluster.servers[server].drive.disk.set_error_rate(200);
        }
        _ => {
            let count = cluster.rng.usize(1..=SERVERS);
            let servers = pick(cluster, count);
            let voters = (count - cluster.rng.usize(..2)).max(1);
            cluster.assign(group, &servers[..voters], &servers[voters..]);
        }
    }
}

/// Lets one server miss some writes, and then others lose power before they can react. Often a
/// server that has those writes is cut off when the others return.
fn cut_power(cluster: &mut Cluster) {
    heal(cluster);
    let millis = cluster.rng.u64(..3000);
    cluster.run(millis);
    let [behind, witness] = pick(cluster, 2)[..] else { unreachable!() };
    cluster.isolate(behind);
    for _ in 0..cluster.rng.u32(1..8) {
        use_groups(cluster);
        cluster.run(20);
    }
    cluster.network.heal();
    if cluster.rng.bool() {
        cluster.isolate(witness);
    }
    let count = [1, 1, 2, SERVERS][cluster.rng.usize(..4)];
    for server in pick(cluster, count) {
        cluster.crash(server, true);
        cluster.boot(server);
    }
}

fn can_lose_replica(cluster: &Cluster, group: usize, server: usize) -> bool {
    let group = &cluster.groups[group];
    group.is_stable && group.target.voters.len() >= 3 && group.members.contains_key(&server)
}

fn crash(cluster: &mut Cluster, server: usize) {
    let loses_power = cluster.rng.bool();
    cluster.crash(server, loses_power);
    if cluster.rng.bool() {
        cluster.disconnect(server);
    }
    let mut lost = Vec::new();
    for group in 0..GROUPS {
        let state = &cluster.groups[group];
        if state.is_durable || !state.members.contains_key(&server) {
            continue;
        }
        let keeps_quorum = can_lose_replica(cluster, group, server);
        cluster.replace(group, server, false);
        lost.extend((!keeps_quorum).then_some(group));
    }
    if !lost.is_empty() || cluster.rng.bool() {
        cluster.boot(server);
    }
    for group in lost {
        let is_intact = |server: &usize| {
            cluster.status(*server, group).is_some()
                && !cluster.partition(*server, group).has_partial_snapshot()
        };
        let survivor = (0..SERVERS).find(is_intact).unwrap();
        cluster.force(group, survivor);
    }
}

fn heal(cluster: &mut Cluster) {
    cluster.network.heal();
    for server in 0..SERVERS {
        cluster.servers[server].drive.is_stalled = false;
        cluster.servers[server].health = None;
        cluster.servers[server].drive.disk.set_free_space(None);
        if cluster.servers[server].has_disk_errors {
            cluster.crash(server, true);
        }
        if cluster.servers[server].process.is_none() {
            cluster.boot(server);
        }
        cluster.process(server);
    }
}

/// An unsure voter counts only if all voters vote. So a group that has also lost a voter may elect
/// no leader, until an operator forces it. The model checks any leader that it does elect.
fn force_if_blocked(cluster: &mut Cluster, group: usize) {
    let statuses = |cluster: &Cluster| -> Vec<_> {
        (0..SERVERS).filter_map(|server| Some((server, cluster.status(server, group)?))).collect()
    };
    let may_be_blocked = |cluster: &Cluster| {
        let (statuses, members) = (statuses(cluster), &cluster.groups[group].members);
        let mut known = statuses.iter().flat_map(|(_, status)| &status.members);
        known.any(|known| known.voter && !members.values().any(|member| *member == known.member))
            && statuses.iter().any(|(_, status)| status.unsure)
    };
    for _ in 0..20 {
        if !may_be_blocked(cluster) {
            return;
        }
        cluster.run(1000);
    }
    if cluster.serving(group).is_empty() {
        let mut intact = statuses(cluster);
        intact.retain(|(server, _)| !cluster.partition(*server, group).has_partial_snapshot());
        let (survivor, _) = intact.into_iter().max_by_key(|(_, status)| status.commit).unwrap();
        cluster.force(group, survivor);
    }
}

fn expect_progress(cluster: &mut Cluster, group: usize) {
    // A leader that was just healed may still be deposed.
    cluster.converge(group);
    cluster.run(5000);
    cluster.converge(group);
    let writes = cluster.groups[group].model.acknowledged;
    let reads = cluster.confirmed_reads;
    cluster.write(group, 10);
    cluster.read(group);
    let is_sole_voter = cluster.groups[group].target.voters.len() == 1;
    cluster.run_until(|cluster| {
        cluster.groups[group].model.acknowledged > writes
            && (is_sole_voter || cluster.confirmed_reads > reads)
    });
    cluster.converge(group);
    let sleeps = |cluster: &Cluster, server| {
        cluster.status(server, group).is_none_or(|status| status.hibernating)
    };
    cluster.run_until(|cluster| (0..SERVERS).all(|server| sleeps(cluster, server)));
}

fn pick(cluster: &mut Cluster, count: usize) -> Vec<usize> {
    let mut servers: Vec<usize> = (0..SERVERS).collect();
    cluster.rng.shuffle(&mut servers);
    servers.truncate(count);
    servers
}

const SERVERS: usize = 5;
const GROUPS: usize = 3;
