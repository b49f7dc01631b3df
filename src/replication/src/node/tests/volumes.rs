//! Volumes that are absent, that return, and that return after new writes.

use ringmesh_storage::{Partition, blocking};

use super::cluster::{Cluster, request};
use super::{durable, seconds, tagged};
use crate::offline::{self, Item};
use crate::sim::{Drive, for_each_seed};
use crate::{Create, DataLoss, GroupId, Standing, Unhealthy};

impl Cluster {
    /// Kills a server, and gives it another volume. Returns the one that it had.
    pub(super) fn swap_volume(&mut self, server: usize, volume: Drive) -> Drive {
        self.kill(server);
        std::mem::replace(&mut self.servers[server].drive, volume)
    }

    pub(super) fn unmount(&mut self, server: usize) -> Drive {
        let empty = Drive::new(self.rng.u64(..));
        self.swap_volume(server, empty)
    }

    /// Starts all servers, and waits until they have converged and their reports have arrived. The
    /// model is not consulted, because it knows one history only.
    #[track_caller]
    pub(super) fn resume(&mut self) {
        self.start_all();
        for _ in 0..2 {
            self.wait(|cluster| cluster.convergence());
            self.run_for(seconds(2));
        }
    }

    /// The payloads that the group's leader has.
    #[track_caller]
    pub(super) fn served(&self, group: GroupId) -> Vec<Vec<u8>> {
        let mut hosts = self.servers[self.leader(group).unwrap()].shards.iter();
        let partition = hosts.find_map(|host| host.node.partition(group)).unwrap();
        let payload = |seq| {
            let mut body = Vec::new();
            assert!(blocking(|| partition.read_body(seq, &mut body)));
            body
        };
        (1..=partition.totals().last_seq).map(payload).collect()
    }

    /// Writes a few messages, and returns all that the group has then.
    #[track_caller]
    fn extend(&mut self, group: GroupId) -> Vec<Vec<u8>> {
        self.model.allow_loss(group);
        self.fill(group);
        self.run_for(seconds(1));
        self.served(group)
    }

    fn standings(&self, group: GroupId) -> Vec<Standing> {
        self.assignment(group).abandoned.iter().map(|record| record.standing).collect()
    }

    /// Kills a server, and lists its abandoned replicas.
    pub(super) fn list(&mut self, server: usize) -> Vec<Item> {
        self.kill(server);
        offline::list(&self.servers[server].directory(1), describe).unwrap()
    }

    pub(super) fn restore(&mut self, server: usize, id: u64) -> Result<(), offline::Error> {
        offline::restore(&self.servers[server].directory(2), id, describe)
    }

    fn unknown_partitions(&self, server: usize) -> usize {
        self.servers[server].shards.iter().map(|host| host.node.unknown_partitions()).sum()
    }
}

#[expect(clippy::unnecessary_wraps, reason = "it is an `offline::Describe`")]
fn describe(_: &Partition) -> Option<Create> {
    Some(request("T", &durable(1)))
}

/// A cluster with an unreplicated stream on its first server, and that stream's messages.
fn with_stream(seed: u64, servers: usize) -> (Cluster, GroupId, Vec<Vec<u8>>) {
    let mut cluster = Cluster::started(seed, servers);
    let group = cluster.create("S", &tagged(durable(1), &["n0"]));
    let messages = cluster.extend(group);
    (cluster, group, messages)
}

#[test]
#[ignore = "slow"]
fn returning_volume_wins_while_nothing_new_was_written() {
    for_each_seed(4, |seed| {
        let (mut cluster, group, mut messages) =
            with_stream(seed, [3, 2][usize::from(seed % 2 == 1)]);
        for absences in 1..=2 {
            let volume = cluster.unmount(0);
            for _ in 0..absences {
                cluster.unmount(0);
                cluster.resume();
                assert_eq!(cluster.assignment(group).data_loss, Some(DataLoss::Emptied));
                assert!(cluster.served(group).is_empty());
            }
            cluster.swap_volume(0, volume);
            cluster.servers[0].shard_count = absences;
            cluster.resume();
            assert_eq!(cluster.served(group), messages);
            let assignment = cluster.assignment(group);
            assert_eq!((assignment.data_loss, assignment.has_conflict()), (None, false));
            messages = cluster.extend(group);
        }
    });
}

#[test]
#[ignore = "slow"]
fn wrong_directory_may_be_used_again() {
    for_each_seed(2, |seed| {
        let (mut cluster, group, messages) = with_stream(seed, 3);
        let mut other = Drive::new(seed);
        for expected in [&[][..], &messages, &[], &messages] {
            other = cluster.swap_volume(0, other);
            cluster.resume();
            assert_eq!(cluster.served(group), expected);
            assert!(!cluster.assignment(group).has_conflict());
        }
    });
}

#[test]
#[ignore = "slow"]
fn returning_server_loses_nothing_that_it_acknowledges_with_its_stale_catalog() {
    for_each_seed(4, |seed| {
        let mut cluster = Cluster::started(seed, 3);
        let group = cluster.create("S", &tagged(durable(1), &["n0"]));
        let volume = cluster.unmount(0);
        cluster.start(0);
        // After a minute, the catalog has forgotten the server.
        cluster.run_for(seconds(if seed == 0 { 70 } else { 5 }));
        cluster.swap_volume(0, volume);
        cluster.start(0);
        for _ in 0..300 {
            cluster.write(group);
            cluster.run_for(std::time::Duration::from_millis(1));
        }
        cluster.converge();
        assert!(!cluster.assignment(group).has_conflict());
    });
}

#[test]
#[ignore = "slow"]
fn both_histories_are_kept_until_the_operator_chooses() {
    for_each_seed(3, |seed| {
        let (mut cluster, group, old) = with_stream(seed, 3);
        let volume = cluster.unmount(0);
        cluster.resume();
        let new = cluster.extend(group);
        assert!(!cluster.assignment(group).has_conflict(), "the disk may have been replaced");
        // Each volume serves its own history, and the conflict stays.
        let mut other = volume;
        for expected in [&old, &new, &old] {
            other = cluster.swap_volume(0, other);
            cluster.resume();
            assert_eq!(&cluster.served(group), expected);
            assert_eq!(cluster.standings(group), [Standing::Conflicting]);
        }
        cluster.mutate(|node| node.keep_current(group)).unwrap();
        assert_eq!(cluster.standings(group), [Standing::GivenUp]);

        let [item] = &cluster.list(0)[..] else { panic!("one replica is abandoned") };
        assert!(item.totals.is_none());
        assert!(matches!(cluster.restore(0, item.id), Err(offline::Error::Elsewhere(_))));
        offline::discard(&cluster.servers[0].directory(3), item.id).unwrap();
        cluster.resume();
        assert_eq!((cluster.served(group), cluster.standings(group)), (old, vec![]));
    });
}

#[test]
#[ignore = "slow"]
fn namesake_yields_the_stream_unless_it_has_written() {
    for has_written in [false, true] {
        let (mut cluster, group, old) = with_stream(0, 3);
        cluster.kill(0);
        let namesake = cluster.add(Some(&[1, 2]));
        cluster.servers[namesake].profile = cluster.servers[0].profile.clone();
        cluster.start(namesake);
        cluster.run_for(seconds(5));
        let new = has_written.then(|| cluster.extend(group));
        cluster.servers[namesake].profile.name = "n3".into();
        cluster.restart(namesake);
        cluster.run_for(seconds(2));
        cluster.resume();
        let Some(new) = new else {
            assert_eq!((cluster.served(group), cluster.standings(group)), (old, vec![]));
            assert_eq!(cluster.stored(namesake), 0);
            continue;
        };
        assert_eq!(cluster.standings(group), [Standing::Conflicting]);
        assert_eq!(cluster.served(group), new);
        // A restore can be undone by another.
        for (server, expected) in [(0, old), (namesake, new)] {
            let [item] = &cluster.list(server)[..] else { panic!("one replica is abandoned") };
            assert_eq!(item.totals.unwrap().messages, expected.len() as u64);
            cluster.restore(server, item.id).unwrap();
            assert!(cluster.list(server)[0].is_decided);
            cluster.resume();
            assert_eq!(cluster.served(group), expected);
            assert_eq!(cluster.standings(group), [Standing::GivenUp]);
        }
    }
}

#[test]
fn write_that_the_catalog_has_missed_is_reported_when_its_volume_returns() {
    let (mut cluster, group, old) = with_stream(0, 3);
    let volume = cluster.unmount(0);
    cluster.resume();
    cluster.partition(&[0]);
    let new = cluster.extend(group);
    let mut other = cluster.swap_volume(0, volume);
    cluster.network.heal();
    cluster.resume();
    assert_eq!(cluster.standings(group), [Standing::Blank]);
    for expected in [new, old] {
        other = cluster.swap_volume(0, other);
        cluster.resume();
        assert_eq!(cluster.served(group), expected);
    }
    assert_eq!(cluster.standings(group), [Standing::Conflicting]);
}

#[test]
fn write_that_the_catalog_has_missed_outlasts_any_number_of_empty_volumes() {
    let (mut cluster, group, _) = with_stream(0, 3);
    cluster.unmount(0);
    cluster.resume();
    cluster.partition(&[0]);
    let unreported = cluster.extend(group);
    let volume = cluster.unmount(0);
    cluster.network.heal();
    for _ in 0..18 {
        cluster.unmount(0);
        cluster.start(0);
        cluster.wait(|cluster| cluster.convergence());
    }
    cluster.swap_volume(0, volume);
    cluster.resume();
    assert_eq!(cluster.served(group), unreported);
}

#[test]
fn damage_to_the_first_blocks_of_the_wal_costs_no_replica_of_another_shard() {
    let mut cluster = Cluster::new(0, 3, Some(&[0, 1, 2]));
    cluster.servers[0].shard_count = 2;
    cluster.start_all();
    cluster.converge();
    let spec = tagged(durable(1), &["n0"]);
    let groups = ["A", "B"].map(|name| cluster.create(name, &spec));
    let node = cluster.id(0);
    let is_on_second_shard = |group: &GroupId| cluster.node(0).shard_of(*group, node) == Some(1);
    let group = groups.into_iter().find(is_on_second_shard).unwrap();
    let messages = cluster.served(group);
    cluster.kill(0);
    // Every record that has the node id is damaged, the identity's among them.
    let needle = postcard::to_vec(&node).unwrap();
    let disk = &cluster.servers[0].drive.disk;
    let files = disk.files().into_iter().map(|(path, _)| path);
    for path in files.filter(|path| path.to_string_lossy().contains("-0/wal-")) {
        let content = disk.content(&path);
        let offsets = (0..content.len()).filter(|at| content[*at..].starts_with(&needle));
        offsets.for_each(|at| disk.damage(&path, at));
    }
    cluster.start(0);
    assert_eq!(cluster.id(0), node);
    cluster.resume();
    assert_eq!(cluster.served(group), messages);
}

#[test]
fn second_survivor_is_kept_until_the_first_has_been_copied() {
    let mut cluster = Cluster::started(0, 5);
    let group = cluster.create("S", &durable(4));
    cluster.converge();
    let holders = cluster.holders(group);
    let intact = [0, 1].map(|at| cluster.id(holders[at]));
    holders[2..].iter().for_each(|server| cluster.wipe(*server));
    cluster.start_all();
    let forced = cluster.wait(|cluster| {
        cluster.metadata_leader().ok_or("no metadata leader")?;
        Some(cluster.assignment(group))
            .filter(|new| new.epoch > 0)
            .ok_or_else(|| "not forced".into())
    });
    assert!(forced.abandoned.iter().any(|record| intact.contains(&record.member.node)));
    cluster.resume();
    cluster.converge();
    assert!(holders.into_iter().all(|server| cluster.stored(server) == 1));
}

#[test]
#[ignore = "slow"]
fn absent_majority_is_awaited_and_loses_nothing() {
    for (servers, replicas) in [(3, 3), (5, 3), (5, 5), (5, 2)] {
        let mut cluster = Cluster::started(0, servers);
        let group = cluster.create("S", &durable(replicas));
        cluster.converge();
        let holders = cluster.holders(group);
        let (absent, stale) = holders.split_at(replicas / 2 + 1);
        stale.iter().for_each(|server| cluster.kill(*server));
        cluster.fill(group);
        let volumes: Vec<_> = absent.iter().map(|server| cluster.unmount(*server)).collect();
        for _ in 0..2 {
            absent.iter().for_each(|server| cluster.wipe(*server));
            cluster.start_all();
            cluster.run_for(seconds(10));
            assert_eq!(cluster.leader(group), None);
        }
        for (server, volume) in absent.iter().zip(volumes) {
            cluster.swap_volume(*server, volume);
        }
        cluster.resume();
        cluster.converge();
        assert_eq!((cluster.assignment(group).data_loss, cluster.standings(group)), (None, vec![]));
    }
}

#[test]
#[ignore = "slow"]
fn absent_minority_is_rebuilt_and_its_old_replica_deleted() {
    for replicas in [2, 3] {
        let mut cluster = Cluster::started(0, 3);
        let group = cluster.create("S", &durable(replicas));
        cluster.converge();
        let server = cluster.holders(group)[0];
        let mut other = Drive::new(0);
        for _ in 0..4 {
            other = cluster.swap_volume(server, other);
            cluster.resume();
            cluster.fill(group);
            cluster.converge();
            assert_eq!(cluster.stored(server), 1);
            let assignment = cluster.assignment(group);
            assert_eq!((assignment.data_loss, assignment.has_conflict()), (None, false));
        }
    }
}

#[test]
fn consent_to_one_loss_does_not_cover_the_next() {
    let mut cluster = Cluster::started(0, 5);
    let group = cluster.create("S", &durable(3));
    cluster.converge();
    let holders = cluster.holders(group);
    let removed = cluster.id(holders[0]);
    cluster.kill(holders[0]);
    cluster.kill(holders[1]);
    cluster.run_for(seconds(3));
    cluster.mutate(|node| node.remove_server(removed)).unwrap();
    cluster.run_for(seconds(1));
    cluster.wipe(holders[1]);
    cluster.start(holders[1]);
    cluster.accept_loss(group);
    cluster.fill(group);
}

#[test]
fn stream_that_a_rescued_catalog_lacks_is_reported_and_restored() {
    let mut cluster = Cluster::started(0, 3);
    cluster.create("S", &durable(3));
    cluster.converge();
    cluster.kill(0);
    let group = cluster.create("T", &tagged(durable(1), &["n1"]));
    let messages = cluster.extend(group);
    cluster.kill_all();
    cluster.start(0);
    cluster.run_for(seconds(1));
    assert_eq!(cluster.node(0).health(), Err(Unhealthy::NoMetadataLeader));
    cluster.rescue(0);
    cluster.resume();
    assert_eq!((cluster.leader(group), cluster.unknown_partitions(1)), (None, 1));
    let [item] = &cluster.list(1)[..] else { panic!("one replica is unknown") };
    cluster.restore(1, item.id).unwrap();
    cluster.resume();
    assert_eq!((cluster.served(group), cluster.unknown_partitions(1)), (messages, 0));
    cluster.mutate(|node| node.delete(group)).unwrap();
    cluster.resume();
    assert_eq!((cluster.stored(1), cluster.unknown_partitions(1)), (1, 0));
}
