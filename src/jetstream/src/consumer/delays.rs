//! What `/jsz` says about a consumer's workers: how long they take, and who has the oldest job.
//!
//! None of this is persisted, so a new leader starts afresh.

use ringmesh_base::report::{ConsumerDelays, OldestJob};
use ringmesh_ring::Time;
use serde_json::{Value, json};

use super::Consumer;
use super::state::MESSAGES_PER_STEP;

impl Consumer {
    /// Measures an ACK, before it is applied.
    pub(super) fn time_ack(&mut self, now: Time, seq: u64) {
        if let Some(pending) = self.state.pending(seq) {
            self.ack_latency.record(now, now - pending.since);
        }
    }

    /// Adds `ack_latency` and `oldest_job` to the consumer's description.
    pub(crate) fn add_delays(&self, now: Time, info: &mut Value) {
        let ConsumerDelays { ack_latency, oldest_job } = self.delays(now, MESSAGES_PER_STEP);
        if let Some(latency) = ack_latency {
            info["ack_latency"] = json!(latency);
        }
        if let Some(job) = oldest_job {
            info["oldest_job"] = json!(job);
        }
    }

    /// Looks for the oldest job among the first `jobs_max` messages that are pending.
    pub(crate) fn delays(&self, now: Time, jobs_max: usize) -> ConsumerDelays {
        let oldest_job = self.state.oldest_job(jobs_max).map(|(stream_seq, pending)| OldestJob {
            stream_seq,
            age_us: u64::try_from((now - pending.since).as_micros()).unwrap_or(u64::MAX),
            pull: (pending.pull != 0).then(|| format!("{:08x}", pending.pull)),
        });
        ConsumerDelays { ack_latency: self.ack_latency.percentiles(now), oldest_job }
    }
}
