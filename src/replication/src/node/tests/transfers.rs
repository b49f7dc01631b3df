//! Recoveries that begin while transfers are running, or that begin transfers.

use std::time::Duration;

use ringmesh_storage::{Message, Partition, blocking};

use super::cluster::{Cluster, host};
use super::{durable, seconds, volatile};
use crate::sim::for_each_seed;
use crate::{GroupId, Role, Spec, Standing};

impl Cluster {
    /// Like [`started`](Self::started), with transfers in small chunks.
    pub(super) fn for_transfers(seed: u64, count: usize) -> Self {
        let mut cluster = Self::new(seed, count, Some(&Vec::from_iter(0..count)));
        (0..count).for_each(|server| cluster.configure_transfers(server));
        cluster.start_all();
        cluster.converge();
        cluster
    }

    /// The heartbeats between shards dominate a long run, so only one server has several shards.
    pub(super) fn configure_transfers(&mut self, server: usize) {
        self.servers[server].limits.chunk_bytes = 8 << 10;
        if server > 0 {
            self.servers[server].shard_count = 1;
        }
    }

    /// Creates a stream that begins with [`BALLAST`] large messages, which the model ignores.
    pub(super) fn create_large(&mut self, name: &str, spec: &Spec) -> GroupId {
        let group = self.try_create(name, spec).unwrap();
        let leader = self.wait(|cluster| cluster.leader(group).ok_or_else(|| "no leader".into()));
        for seq in 1..=BALLAST {
            self.copy(leader, group).unwrap().append(Message {
                seq,
                time: seq,
                subject: b"ballast",
                header_len: 0,
                expires: 0,
                flags: 0,
                body: &[0; 2000],
            });
        }
        self.fill(group);
        self.converge();
        group
    }

    /// From now on, the transfer of a large stream takes a little over 5 s.
    pub(super) fn slow_down(&mut self) {
        self.has_flow_control = true;
        self.network.bytes_per_second = 40_000;
    }

    pub(super) fn copy(&self, server: usize, group: GroupId) -> Option<&Partition> {
        self.servers[server].shards.iter().find_map(|host| host.node.partition(group))
    }

    pub(super) fn status(&self, server: usize, group: GroupId) -> Option<crate::Status> {
        self.servers[server].shards.iter().find_map(|host| host.node.status(group))
    }

    /// Checks that the replicas on `servers` have the same messages.
    #[track_caller]
    pub(super) fn compare(&self, servers: &[usize], group: GroupId) {
        let copies: Vec<_> =
            servers.iter().filter_map(|server| self.copy(*server, group)).collect();
        for pair in copies.windows(2) {
            for seq in 1..=pair[0].totals().last_seq.max(pair[1].totals().last_seq) {
                assert!(body(pair[0], seq) == body(pair[1], seq), "{group:x?} differs at {seq}");
            }
        }
    }

    /// The servers of a group, beginning with its leader.
    pub(super) fn cast<const N: usize>(&self, group: GroupId) -> [usize; N] {
        let mut servers = self.holders(group);
        servers.sort_by_key(|server| Some(*server) != self.leader(group));
        servers.try_into().unwrap()
    }

    fn messages(&self, server: usize, group: GroupId) -> u64 {
        self.copy(server, group).map_or(0, |copy| copy.totals().messages)
    }

    #[track_caller]
    pub(super) fn await_messages(&mut self, server: usize, group: GroupId, count: u64) {
        self.wait(|cluster| match cluster.messages(server, group) {
            messages if messages < count => Err(format!("{messages} messages have arrived")),
            _ => Ok(()),
        });
    }

    #[track_caller]
    pub(super) fn await_new_epoch(&mut self, server: usize, group: GroupId) {
        self.wait(|cluster| {
            let status = cluster.status(server, group).filter(|status| status.identity.epoch > 0);
            status.map(drop).ok_or_else(|| "the group is not forced".into())
        });
    }
}

pub(super) fn body(partition: &Partition, seq: u64) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    blocking(|| partition.read_body(seq, &mut body)).then_some(body)
}

pub(super) const BALLAST: u64 = 100;

#[test]
fn memory_stream_outlasts_a_rollout_whose_pauses_are_shorter_than_a_transfer() {
    for_each_seed(1, |seed| {
        let mut cluster = Cluster::for_transfers(seed, 3);
        let group = cluster.create_large("M", &volatile(3));
        cluster.slow_down();
        for server in cluster.cast::<3>(group).into_iter().rev() {
            cluster.restart(server);
            cluster.run_for(seconds(4));
        }
        cluster.converge();
        cluster.compare(&[0, 1, 2], group);
    });
}

#[test]
#[ignore = "slow"]
fn second_copy_takes_over_if_the_survivor_restarts() {
    for_each_seed(3, |seed| {
        let mut cluster = Cluster::for_transfers(seed, 5);
        let group = cluster.create_large("M", &volatile(5));
        let [survivor, second, others @ ..] = cluster.cast::<5>(group);
        others.into_iter().for_each(|server| cluster.kill(server));
        // Only the survivor gets these messages, which prolong the second copy's snapshot.
        cluster.partition(&[second]);
        (0..3000).for_each(|_| cluster.write(group));
        cluster.run_for(seconds(3));
        cluster.network.heal();
        cluster.slow_down();
        cluster.start_all();
        cluster.await_new_epoch(second, group);
        let before = cluster.messages(second, group);
        assert!(before > BALLAST);
        // The survivor restarts before, during or after that snapshot.
        let arrived = [0, 1, 3000][usize::try_from(seed % 3).unwrap()];
        cluster.await_messages(second, group, before + arrived);
        assert_eq!(cluster.status(second, group).unwrap().role == Role::Joining, arrived < 3000);
        cluster.restart(survivor);
        cluster.fill(group);
        cluster.converge();
        cluster.compare(&cluster.up(), group);
    });
}

#[test]
#[ignore = "slow"]
fn partial_copy_of_writes_that_the_survivor_lacks_is_replaced() {
    for_each_seed(1, |seed| {
        let mut cluster = Cluster::for_transfers(seed, 5);
        let group = cluster.create_large("M", &volatile(5));
        let [leader, behind, partial, others @ ..] = cluster.cast::<5>(group);
        cluster.partition(&[behind]);
        cluster.copy(leader, group).unwrap().remove(2);
        cluster.fill(group);
        cluster.slow_down();
        cluster.restart(partial);
        cluster.await_messages(partial, group, 10);
        others.into_iter().chain([leader]).for_each(|server| cluster.restart(server));
        cluster.network.heal();
        cluster.model.allow_loss(group);
        cluster.converge();
        assert!(body(cluster.copy(partial, group).unwrap(), 2).is_some());
        cluster.compare(&cluster.up(), group);
        assert!(cluster.servers[partial].shards.iter().all(|host| host.node.divergences() == 0));
    });
}

#[test]
#[ignore = "slow"]
fn forced_file_stream_resumes_a_transfer_and_keeps_a_second_copy() {
    for_each_seed(1, |seed| {
        let mut cluster = Cluster::for_transfers(seed, 5);
        let group = cluster.create_large("F", &durable(5));
        let [_, _, partial, gone @ ..] = cluster.cast::<5>(group);
        cluster.slow_down();
        cluster.wipe(partial);
        cluster.start(partial);
        cluster.await_messages(partial, group, BALLAST / 3);
        let ids = gone.map(|server| cluster.id(server));
        gone.into_iter().for_each(|server| cluster.kill(server));
        cluster.run_for(Duration::from_millis(100));
        for id in ids {
            cluster.mutate(|node| node.remove_server(id)).unwrap();
        }
        cluster.await_new_epoch(partial, group);
        assert!(cluster.messages(partial, group) >= BALLAST / 3);
        let copied = |cluster: &Cluster| {
            let records = &cluster.assignment(group).abandoned;
            records.iter().filter(|record| record.standing == Standing::Copied).count()
        };
        assert_eq!(copied(&cluster), 1);
        cluster.run_for(Duration::from_millis(300));
        cluster.restart(partial);
        cluster.converge();
        cluster.compare(&cluster.up(), group);
        cluster.run_for(seconds(2));
        assert_eq!(copied(&cluster), 0);
    });
}

#[test]
#[ignore = "slow"]
fn second_copy_votes_before_the_other_transfers_end() {
    let mut cluster = Cluster::for_transfers(0, 5);
    let group = cluster.create_large("M", &volatile(5));
    let [_, second, others @ ..] = cluster.cast::<5>(group);
    cluster.slow_down();
    others.into_iter().for_each(|server| cluster.restart(server));
    cluster.await_new_epoch(second, group);
    cluster.run_for(seconds(2));
    // A sole voter would acknowledge this write, although no other server gets it.
    let survivor = cluster.leader(group).unwrap();
    cluster.partition(&[survivor]);
    cluster.write(group);
    cluster.run_for(Duration::from_millis(10));
    cluster.restart(survivor);
    cluster.network.heal();
    cluster.converge();
}

#[test]
#[ignore = "slow"]
fn copies_outlast_the_chunks_of_a_survivor_that_restarts() {
    for has_removal in [false, true] {
        let mut cluster = Cluster::for_transfers(0, 7);
        let group = cluster.create_large("M", &volatile(7));
        let [survivor, second, third, others @ ..] = cluster.cast::<7>(group);
        let before = cluster.messages(second, group);
        others.into_iter().for_each(|server| cluster.kill(server));
        cluster.partition(&[survivor]);
        if has_removal {
            cluster.copy(survivor, group).unwrap().remove(2);
        }
        (0..3000).for_each(|_| cluster.write(group));
        cluster.run_for(seconds(3));
        cluster.network.heal();
        cluster.slow_down();
        cluster.start_all();
        if has_removal {
            // The third copy gets no chunk, and so is the better survivor.
            cluster.await_new_epoch(third, group);
            cluster.network.cut(host(survivor), host(third));
        }
        for server in &[second, third][..if has_removal { 1 } else { 2 }] {
            cluster.await_messages(*server, group, before + 1);
        }
        cluster.restart(survivor);
        cluster.network.heal();
        cluster.fill(group);
        for server in &[third, second][..if has_removal { 1 } else { 2 }] {
            cluster.run_for(Duration::from_millis(500));
            assert!(cluster.messages(*server, group) >= before);
            assert!(body(cluster.copy(*server, group).unwrap(), 2).is_some());
        }
    }
}
