//! What `/jsz` says about a consumer's workers: how long they take, and who has the oldest job.
//!
//! None of this is persisted, so a new leader starts afresh.

use ringmesh_ring::Time;
use serde_json::{Value, json};

use super::Consumer;

impl Consumer {
    /// Measures an ACK, before it is applied.
    pub(super) fn time_ack(&mut self, now: Time, seq: u64) {
        if let Some(pending) = self.state.pending(seq) {
            self.ack_latency.record(now, now - pending.since);
        }
    }

    /// Adds `ack_latency` and `oldest_job` to the consumer's description.
    pub(crate) fn add_delays(&self, now: Time, info: &mut Value) {
        if let Some(latency) = self.ack_latency.percentiles(now) {
            info["ack_latency"] = json!(latency);
        }
        if let Some((seq, pending)) = self.state.oldest_job() {
            let age_us = u64::try_from((now - pending.since).as_micros()).unwrap_or(u64::MAX);
            let mut job = json!({ "stream_seq": seq, "age_us": age_us });
            if pending.pull != 0 {
                job["pull"] = format!("{:08x}", pending.pull).into();
            }
            info["oldest_job"] = job;
        }
    }
}
