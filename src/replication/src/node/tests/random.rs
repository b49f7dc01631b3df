//! Random operations and faults, after which the cluster must converge and match the model.

use std::time::Duration;

use super::cluster::{Cluster, host, request};
use super::{durable, volatile};
use crate::sim::for_each_seed;
use crate::{GroupId, Spec};

#[test]
fn one_seed() {
    run(1);
}

#[test]
#[ignore = "slow"]
fn random_operations_and_faults_lose_nothing() {
    for_each_seed(6, run);
}

fn run(seed: u64) {
    let count = [2, 3, 3, 4, 5, 6][usize::try_from(seed % 6).unwrap()];
    let mut cluster = Cluster::started(seed, count);
    for _ in 0..3 {
        for _ in 0..25 {
            operate(&mut cluster);
            if cluster.rng.u8(..3) == 0 {
                disturb(&mut cluster);
            }
            load(&mut cluster);
        }
        heal(&mut cluster);
        replace_one(&mut cluster);
    }
    heal(&mut cluster);
}

fn heal(cluster: &mut Cluster) {
    cluster.network.heal();
    cluster.deaf = None;
    cluster.servers.iter_mut().for_each(|server| server.drive.is_stalled = false);
    cluster.start_all();
    cluster.converge();
    groups(cluster).into_iter().for_each(|group| cluster.fill(group));
    cluster.converge();
    for assignment in groups(cluster).into_iter().map(|group| cluster.assignment(group)) {
        assert_eq!(assignment.replicas.len(), assignment.spec.replicas);
    }
}

fn groups(cluster: &Cluster) -> Vec<GroupId> {
    cluster.model.streams.keys().copied().collect()
}

fn load(cluster: &mut Cluster) {
    for _ in 0..cluster.rng.u8(..4) {
        groups(cluster).into_iter().for_each(|group| cluster.write(group));
        let limit = 1 << cluster.rng.u8(10..20);
        let pause = cluster.rng.u64(..limit);
        cluster.run_for(Duration::from_micros(pause));
    }
}

/// Sends one request to a server that believes that it leads the metadata group.
fn operate(cluster: &mut Cluster) {
    let leaders =
        cluster.up().into_iter().filter(|server| cluster.node(*server).is_metadata_leader());
    let Some(leader) = cluster.rng.clone().choice(leaders.collect::<Vec<_>>()) else { return };
    let replicas = cluster.rng.usize(1..=cluster.servers.len().min(5));
    let server = cluster.rng.choice(cluster.up()).unwrap();
    let id = cluster.id(server);
    let assignment = match cluster.rng.choice(groups(cluster)) {
        Some(group) if cluster.rng.u8(..6) > 0 => {
            cluster.node(leader).catalog().get(group).cloned()
        }
        _ => None,
    };
    let Some(assignment) = assignment else { return create(cluster, leader, replicas) };
    let group = assignment.group;
    let spec = Spec { replicas, ..assignment.spec.clone() };
    let _ = match cluster.rng.u8(..12) {
        0 => return delete(cluster, leader, group),
        1..=4 => cluster
            .submit(leader, |node| node.update(group, format!("{spec:?}").into(), spec, None)),
        5 | 6 => cluster.submit(leader, |node| node.move_replica(group, id, &[])),
        7 => cluster.submit(leader, |node| node.cancel_move(group)),
        8 => cluster.submit(leader, |node| node.evacuate_peer(group, id)),
        9 => cluster.submit(leader, |node| node.evacuate_server(id)),
        10 => cluster.node_mut(leader).step_down_metadata(None).map(|()| true),
        _ => {
            let hosts = cluster.servers.iter_mut().flat_map(|server| &mut server.shards);
            return hosts.for_each(|host| drop(host.node.step_down(group, None)));
        }
    };
}

fn create(cluster: &mut Cluster, leader: usize, replicas: usize) {
    let name = format!("S{}", cluster.rng.u8(..6));
    let spec = if cluster.rng.u8(..3) == 0 { volatile(replicas) } else { durable(replicas) };
    let mut created = None;
    let outcome = cluster.submit(leader, |node| {
        let (group, change_id) = node.create(request(&name, &spec))?;
        created = Some(group);
        Ok(change_id)
    });
    if let (Ok(true), Some(group)) = (outcome, created) {
        cluster.model.on_created(group, name);
        if !spec.durable {
            cluster.model.allow_loss(group);
        }
    }
}

fn delete(cluster: &mut Cluster, leader: usize, group: GroupId) {
    cluster.model.streams.remove(&group);
    if cluster.submit(leader, |node| node.delete(group)) == Ok(true) {
        cluster.model.deleted.push(group);
    }
}

fn disturb(cluster: &mut Cluster) {
    let count = cluster.servers.len();
    let server = cluster.rng.usize(..count);
    let other = cluster.rng.usize(..count);
    match cluster.rng.u8(..19) {
        0..=2 => cluster.kill(server),
        3 | 4 => cluster.restart(server),
        5 => {
            cluster.kill(server);
            cluster.servers[server].shard_count = cluster.rng.u32(1..4);
            cluster.servers[server].profile.name.push('+');
            cluster.start(server);
        }
        6 => {
            cluster.kill_all();
            cluster.start_all();
        }
        7 => cluster.partition(&[server, other]),
        8 => cluster.network.cut(host(server), host(other)),
        9 => cluster.network.loss = 50,
        10..=12 => cluster.network.heal(),
        13 => cluster.deaf = cluster.deaf.xor(Some(server)),
        14 | 15 => {
            let drives = cluster.servers.iter_mut().map(|server| &mut server.drive).enumerate();
            drives
                .for_each(|(index, drive)| drive.is_stalled = index == server && !drive.is_stalled);
        }
        _ => cluster.start_all(),
    }
}

/// Wipes or removes one server of a healthy cluster. Only its unreplicated streams may lose
/// anything, whatever else happens before it has been replaced.
fn replace_one(cluster: &mut Cluster) {
    let server = cluster.rng.usize(..cluster.servers.len());
    // The catalog also has the streams whose deletion was requested but did not take effect.
    let existing: Vec<_> =
        cluster.node(server).catalog().assignments().map(|assignment| assignment.group).collect();
    for group in existing {
        if cluster.holders(group) == [server] {
            cluster.model.allow_loss(group);
        }
    }
    if cluster.servers.len() > 2 && cluster.rng.u8(..3) == 0 {
        let id = cluster.id(server);
        if cluster.rng.bool() {
            cluster.kill(server);
        }
        // A repetition finds it removed already.
        let _ = cluster.mutate(|node| node.remove_server(id));
        load(cluster);
    } else {
        cluster.wipe(server);
    }
    cluster.restart(server);
    for _ in 0..cluster.rng.u8(..3) {
        load(cluster);
        let other = cluster.rng.usize(..cluster.servers.len());
        cluster.restart(other);
    }
    heal(cluster);
}
