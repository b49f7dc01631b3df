//! Whole servers with several shards in a deterministic simulation.

mod absence;
mod bootstrap;
mod cluster;
mod divergence;
mod forming;
mod health;
mod membership;
mod memory_only;
mod model;
mod observers;
mod partitions;
mod placement;
mod random;
mod recovery;
mod rollouts;
mod server;
mod standalone;
mod sync_interval;
mod takeover;
mod transfers;
mod upgrades;
mod volumes;

use std::time::Duration;

use crate::Spec;

fn durable(replicas: usize) -> Spec {
    Spec { replicas, durable: true, ..Spec::default() }
}

fn volatile(replicas: usize) -> Spec {
    Spec { replicas, ..Spec::default() }
}

fn tagged(spec: Spec, tags: &[&str]) -> Spec {
    Spec { tags: tags.iter().map(|tag| (*tag).to_owned()).collect(), ..spec }
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}
