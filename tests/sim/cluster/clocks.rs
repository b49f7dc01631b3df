//! Steps of the wall clock do not move the timers of routes.

use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_ring::sim::SimOptions;

use super::harness::Cluster;
use super::plan::{Plan, Shape};

const SECOND: Duration = Duration::from_secs(1);

#[test]
fn routes_reconnect_and_ping_after_a_step() {
    for millis in [-3_600_000, 3_600_000] {
        let shape = Shape { nodes: 2, seeds: 2, ..Plan::fault_free(1).shape };
        let world = SimOptions { connect_timeout: SECOND, ..SimOptions::default() };
        let mut cluster = Cluster::new(shape, world);
        cluster.start(0);
        cluster.run_for(SECOND);
        let dials = cluster.control(0).dials;
        cluster.step_clock(0, millis);
        cluster.run_for(10 * SECOND);
        assert!(cluster.control(0).dials > dials, "the server has stopped dialling");
        cluster.start(1);
        cluster.run_for(30 * SECOND);
        assert_eq!(cluster.defect(), None);

        cluster.control(0).ended.clear();
        cluster.step_clock(0, millis);
        cluster.run_for(30 * SECOND);
        assert!(!cluster.control(0).ended.contains(&CloseReason::StaleConnection));

        // Only unanswered PINGs reveal that the other host has gone.
        cluster.kill(1, true);
        cluster.step_clock(0, millis);
        cluster.run_for(60 * SECOND);
        let links = cluster.control(0).mesh.links();
        assert!(links.iter().all(|link| link.conns.is_empty()), "a dead route stays open");
    }
}
