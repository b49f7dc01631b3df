//! A new stream that is placed on a server whose failure has not been noticed.

use super::cluster::Cluster;
use super::{durable, seconds};
use crate::sim::for_each_seed;
use crate::{GroupId, Member};

#[derive(Clone, Copy)]
enum Fault {
    /// The server is offline after two seconds.
    Silence,
    /// The server stays online.
    HungDisk,
}

/// A stream with three replicas, of which one cannot store anything.
struct Scene {
    cluster: Cluster,
    group: GroupId,
    founders: Vec<Member>,
    failed: usize,
}

impl Scene {
    fn new(seed: u64, fault: Fault) -> Self {
        let mut cluster = Cluster::started(seed, 3);
        let failed = (cluster.metadata_leader().unwrap() + 1) % 3;
        match fault {
            Fault::Silence => cluster.partition(&[failed]),
            Fault::HungDisk => cluster.servers[failed].drive.is_stalled = true,
        }
        let group = cluster.create("S", &durable(3));
        let founders = cluster.assignment(group).members().copied().collect();
        Self { cluster, group, founders, failed }
    }

    /// Restarts the failed server without its fault.
    fn repair(&mut self) {
        self.cluster.kill(self.failed);
        self.cluster.servers[self.failed].drive.is_stalled = false;
        self.cluster.network.heal();
        self.cluster.start(self.failed);
    }

    /// The number of founders that have been replaced, once the cluster has converged.
    fn replaced(&mut self) -> usize {
        self.cluster.converge();
        let assignment = self.cluster.assignment(self.group);
        assert_eq!(assignment.data_loss, None);
        self.founders.iter().filter(|founder| assignment.replica(founder.replica).is_none()).count()
    }

    /// Gives a server a copy of its volume from before the stream's creation. All servers are
    /// killed, because a running leader would notice the missing entries without the catalog.
    fn roll_back(&mut self, seed: u64, server: usize) {
        // A seed replays exactly, so a second run provides the copy.
        let mut earlier = Cluster::started(seed, 3);
        earlier.kill(server);
        self.cluster.kill_all();
        self.cluster.servers[server].drive = earlier.servers.remove(server).drive;
    }
}

fn for_each_scene(test: impl Fn(u64, Scene)) {
    for_each_seed(4, |seed| {
        for fault in [Fault::Silence, Fault::HungDisk] {
            test(seed, Scene::new(seed, fault));
        }
    });
}

#[test]
#[ignore = "slow"]
fn founder_that_has_stored_nothing_is_not_lost() {
    for outage in [0, 1, 2, 5] {
        for_each_scene(|_, mut scene| {
            scene.cluster.run_for(seconds(outage));
            scene.repair();
            assert_eq!(scene.replaced(), 0);
        });
    }
}

#[test]
#[ignore = "slow"]
fn founder_that_fails_again_before_it_has_stored_anything_is_not_lost() {
    for_each_scene(|_, mut scene| {
        scene.cluster.run_for(seconds(5));
        scene.repair();
        scene.cluster.servers[scene.failed].drive.is_stalled = true;
        scene.cluster.run_for(seconds(5));
        scene.repair();
        assert_eq!(scene.replaced(), 0);
    });
}

#[test]
#[ignore = "slow"]
fn stream_survives_a_wipe_while_its_last_founder_is_down() {
    for_each_scene(|_, mut scene| {
        scene.cluster.run_for(seconds(5));
        let wiped = (scene.failed + 1) % 3;
        scene.cluster.wipe(wiped);
        scene.repair();
        scene.cluster.start(wiped);
        assert_eq!(scene.replaced(), 1);
    });
}

#[test]
#[ignore = "slow"]
fn founder_that_has_acknowledged_is_lost_without_its_state_while_another_is_unheard() {
    for_each_scene(|seed, mut scene| {
        scene.cluster.run_for(seconds(5));
        let [rolled_back, intact] = [1, 2].map(|offset| (scene.failed + offset) % 3);
        scene.roll_back(seed, rolled_back);
        // Only the intact server has the stream in its catalog, and must lead the metadata first.
        scene.cluster.start(rolled_back);
        scene.cluster.start(intact);
        scene.cluster.run_for(seconds(5));
        scene.repair();
        assert_eq!(scene.replaced(), 1);
    });
}

#[test]
#[ignore = "slow"]
fn late_founder_that_has_acknowledged_is_lost_without_its_state() {
    for_each_scene(|seed, mut scene| {
        scene.cluster.run_for(seconds(5));
        scene.repair();
        assert_eq!(scene.replaced(), 0);
        scene.cluster.fill(scene.group);
        scene.roll_back(seed, scene.failed);
        scene.cluster.start_all();
        assert_eq!(scene.replaced(), 1);
    });
}
