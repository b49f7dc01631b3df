//! Servers whose versions support different format levels.

use super::cluster::Cluster;
use super::{durable, seconds};
use crate::{Error, Levels, Node, OpenError, Unhealthy};

const TOO_OLD: Levels = Levels { used: 2, supported: 1 };

impl Cluster {
    /// Restarts a server with a version that supports `level`.
    fn install(&mut self, server: usize, level: u32) {
        self.servers[server].profile.format_level = level;
        self.restart(server);
        self.converge();
    }

    /// Checks the level of every shard of every running server.
    #[track_caller]
    fn expect_level(&mut self, level: u32) {
        self.run_for(seconds(1));
        for host in self.servers.iter().flat_map(|server| &server.shards) {
            assert_eq!(host.node.format_level(), level);
        }
    }
}

#[test]
fn upgrade_can_be_undone_until_it_is_finalized() {
    for mut cluster in [Cluster::new(0, 1, None), Cluster::new(0, 3, Some(&[0, 1, 2]))] {
        cluster.start_all();
        cluster.converge();
        let servers = cluster.servers.len();
        let group = cluster.create("S", &durable(servers));
        for level in [2, 1, 2] {
            (0..servers).for_each(|server| cluster.install(server, level));
            cluster.fill(group);
            cluster.expect_level(1);
        }
        for _ in 0..2 {
            cluster.mutate(Node::finalize_upgrade).unwrap();
            cluster.expect_level(2);
        }
        cluster.kill(0);
        cluster.servers[0].profile.format_level = 1;
        assert_eq!(cluster.servers[0].boot(7, cluster.now), Err(OpenError::Level(TOO_OLD)));
        cluster.install(0, 2);
        cluster.expect_level(2);
    }
}

#[test]
fn finalizing_needs_every_member_online_and_upgraded() {
    let mut cluster = Cluster::started(0, 3);
    (0..2).for_each(|server| cluster.install(server, 2));
    assert_eq!(cluster.mutate(Node::finalize_upgrade), Err(Error::NotUpgraded("n2".into())));
    cluster.install(2, 2);
    cluster.kill(2);
    cluster.run_for(seconds(3));
    assert_eq!(cluster.mutate(Node::finalize_upgrade), Err(Error::Offline("n2".into())));
    cluster.install(2, 1);
    cluster.expect_level(1);
}

#[test]
fn new_cluster_has_the_highest_level_of_all_its_founders() {
    for (levels, expected) in [([2, 2, 2], 2), ([2, 1, 3], 1)] {
        let mut cluster = Cluster::new(0, 3, Some(&[0, 1, 2]));
        for (server, level) in cluster.servers.iter_mut().zip(levels) {
            server.profile.format_level = level;
        }
        cluster.start_all();
        cluster.converge();
        cluster.expect_level(expected);
    }
}

#[test]
fn server_below_the_level_is_not_admitted_and_says_why() {
    let mut cluster = Cluster::started(0, 3);
    cluster.create("S", &durable(3));
    (0..3).for_each(|server| cluster.install(server, 2));
    cluster.mutate(Node::finalize_upgrade).unwrap();
    let old = cluster.add(Some(&[0, 1, 2]));
    cluster.start(old);
    cluster.run_for(seconds(3));
    assert_eq!(cluster.node(old).health(), Err(Unhealthy::Level(TOO_OLD)));
    assert_eq!(cluster.node(0).servers().len(), 3);
    cluster.install(old, 2);
    cluster.expect_level(2);
}
