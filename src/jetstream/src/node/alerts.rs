//! Advisories that tell the system account of a full disk and of rejected API requests.

use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_base::throttle::Throttle;
use ringmesh_ring::Time;
use ringmesh_storage::Health;
use serde_json::json;

use super::context::Context;
use crate::bus::MessageBus;

/// The least time between two advisories of one type. An overloaded server must not add to its
/// load, and a disk at its limit alternates between full and not full.
const INTERVAL: Duration = Duration::from_secs(10);

/// What a shard has yet to announce.
#[derive(Default)]
pub(super) struct Alerts {
    is_full: bool,
    full_disks: Throttled,
    rejected_requests: Throttled,
}

/// Counts events, and releases them at most once per [`INTERVAL`].
#[derive(Default)]
struct Throttled {
    pending: u64,
    throttle: Throttle,
}

impl Alerts {
    pub(super) fn set_health(&mut self, health: &Health) {
        let was_full = std::mem::replace(&mut self.is_full, *health == Health::Full);
        self.full_disks.pending += u64::from(self.is_full && !was_full);
    }

    /// Counts an API request that got error 429 because its account's queue is full.
    pub(super) const fn on_request_rejected(&mut self) {
        self.rejected_requests.pending += 1;
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        let all = [&self.full_disks, &self.rejected_requests];
        let pending = all.into_iter().filter(|alert| alert.pending > 0);
        pending.map(|alert| alert.throttle.quiet_until()).min()
    }
}

impl Throttled {
    fn take(&mut self, now: Time) -> Option<u64> {
        (self.pending > 0 && self.throttle.admit(now, INTERVAL))
            .then(|| std::mem::take(&mut self.pending))
    }
}

/// Sends the advisories that are due.
pub(super) fn poll(ctx: &mut Context, bus: &mut dyn MessageBus) {
    if ctx.alerts.full_disks.take(ctx.now).is_some() {
        let options = ctx.options();
        let fields = json!({
            "server": options.server_name,
            "server_id": options.server_id,
            "cluster": ctx.cluster,
        });
        let subject = (AccountId::SYSTEM, "SERVER.OUT_OF_STORAGE");
        ctx.send_advisory(subject, "server_out_of_space", &fields, bus);
    }
    if let Some(dropped) = ctx.alerts.rejected_requests.take(ctx.now) {
        let fields = json!({ "server": ctx.options().server_name, "dropped": dropped });
        let subject = (AccountId::SYSTEM, "API.LIMIT_REACHED");
        ctx.send_advisory(subject, "api_limit_reached", &fields, bus);
    }
}
