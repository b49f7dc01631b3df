//! Tells the operator when the number of shards limits the server.
//!
//! nats-server uses every CPU, but a shard uses only one. A server with one shard on six CPUs is
//! at its limit while the host's graphs show a load of 17 %, so nothing else points to the cause.

use std::rc::Rc;
use std::time::Duration;

use ringmesh_base::throttle::Throttle;
use ringmesh_config::Options;
use ringmesh_ring::Time;
use ringmesh_shard::ShardCommand;

use crate::control::Control;

/// The time over which the load is averaged, so that a burst causes no warning.
const WINDOW: Duration = Duration::from_secs(60);
/// A shard that works for more than this share of a window is busy. The alert `RingmeshShardsBusy`
/// in docs/examples/alerts.yml has the same threshold.
const BUSY_PERCENT: u32 = 80;
/// The least time between two warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(3600);

/// Logs the number of shards.
pub(super) fn announce(options: &Options, shards: u16) {
    tracing::info!("Shards: {shards}, usable CPUs: {}", usable_cpus(options));
}

/// Warns whenever all shards stay busy although there are more CPUs. Runs until it is dropped.
pub(super) async fn watch(control: Rc<Control>) {
    let mut load = Load::default();
    loop {
        let busy = control.query_shards(ShardCommand::BusyTime).await;
        let shards = busy.len();
        let cpus = usable_cpus(&control.options());
        if load.record(crate::read_clocks().now, busy, cpus) {
            tracing::warn!(
                "Every shard was busy for over {BUSY_PERCENT} % of the last minute, and the shards \
                 use only {shards} of {cpus} CPUs. For more capacity, raise `shards` and restart"
            );
        }
        tokio::time::sleep(WINDOW).await;
    }
}

/// The CPUs of the control thread, and the dedicated CPUs that this thread has left to the shards.
fn usable_cpus(options: &Options) -> usize {
    std::thread::available_parallelism().map_or(1, usize::from) + options.shard_cpus.0.len()
}

/// Decides from samples of the shards' busy times when to warn.
#[derive(Default)]
struct Load {
    last_sample: Option<(Time, Vec<Duration>)>,
    throttle: Throttle,
}

impl Load {
    /// Records how long each shard has worked since its start. Returns whether a warning is due.
    fn record(&mut self, now: Time, busy: Vec<Duration>, cpus: usize) -> bool {
        let all_busy = self.last_sample.as_ref().is_some_and(|(at, before)| {
            let threshold = (now - *at) * BUSY_PERCENT / 100;
            busy.iter().zip(before).all(|(total, before)| *total > *before + threshold)
        });
        let has_spare_cpus = (1..cpus).contains(&busy.len());
        self.last_sample = Some((now, busy));
        all_busy && has_spare_cpus && self.throttle.admit(now, WARNING_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The minutes with a warning, if each shard works for so many seconds of every minute.
    fn warnings(seconds: &[u64], cpus: usize) -> Vec<u32> {
        let mut load = Load::default();
        let warns = |minute: &u32| {
            let busy = seconds.iter().map(|seconds| Duration::from_secs(*seconds) * *minute);
            load.record(Time::ZERO + WINDOW * *minute, busy.collect(), cpus)
        };
        (0..100).filter(warns).collect()
    }

    #[test]
    fn busy_shards_beside_spare_cpus_cause_one_warning_an_hour() {
        assert_eq!(warnings(&[59], 4), [1, 61]);
        assert_eq!(warnings(&[50, 60], 3), [1, 61]);
    }

    #[test]
    fn there_is_no_warning_if_more_shards_would_not_help() {
        assert!(warnings(&[40], 4).is_empty());
        assert!(warnings(&[60, 10], 4).is_empty());
        assert!(warnings(&[60, 60], 2).is_empty());
    }
}
