//! The thresholds at which an outbound queue counts as behind, nearly full or overflowed.
//!
//! They follow from `max_pending` and `write_deadline`, which differ by the kind of connection.

use std::time::Duration;

use ringmesh_ring::Time;
use ringmesh_routing::outbound::{Closing, Link, OutboundLimits, PendingWatermarks};
use ringmesh_routing::router::Router;

use crate::EngineOptions;

/// The cap on the high-water mark. Larger queues fall out of the CPU cache. Measured with routed 4
/// KiB messages: 4 and 8 MiB cost 10-15 % more CPU, 512 KiB and 1 MiB 5-10 %.
const HIGH_WATER_MAX: usize = 2 << 20;
/// On a low-bandwidth route the mark is this many milliseconds of traffic, to limit queueing delay.
const LOW_BANDWIDTH_MILLIS: u64 = 20;
/// The minimum high-water mark of a low-bandwidth route.
const LOW_BANDWIDTH_MIN: usize = 256 << 10;
/// The cap on the hard mark, which is more than one turn can queue.
const HARD_HIGH_WATER_MAX: usize = 24 << 20;

/// The room above the pause mark for messages in flight, unless that is more than half the limit.
/// One mailbox holds as much.
const HEADROOM_MIN: usize = 8 << 20;

/// The watermarks for these limits.
pub fn marks(limits: &OutboundLimits) -> PendingWatermarks {
    let max = limits.max_pending;
    let pause = max - (max / 4).max(HEADROOM_MIN.min(max / 2));
    PendingWatermarks {
        high_water: (max / 16).min(HIGH_WATER_MAX),
        hard_high_water: pause.min(HARD_HIGH_WATER_MAX),
        pause,
        // As with nats-server.
        drop: max / 4 * 3,
        max,
        low_bandwidth_millis: LOW_BANDWIDTH_MILLIS,
        low_bandwidth_min: LOW_BANDWIDTH_MIN,
    }
}

impl EngineOptions {
    fn limits_of(&self, link: &Link) -> &OutboundLimits {
        if link.is_multiplexed() { &self.routes.outbound } else { &self.outbound }
    }

    /// The `write_deadline` of a link.
    pub fn write_deadline_of(&self, link: &Link) -> Duration {
        match self.leaf_write_limit {
            Some(own) if link.kind.leaf().is_some() => own.deadline,
            _ => self.limits_of(link).write_deadline,
        }
    }

    /// The watermarks of a link.
    pub fn marks_of(&self, link: &Link) -> PendingWatermarks {
        marks(self.limits_of(link))
    }

    /// Whether an open link is blocked and above its high-water mark.
    pub fn is_behind(&self, link: &Link) -> bool {
        (link.refused || link.is_sending())
            && link.closing == Closing::No
            && link.pending_bytes() > self.marks_of(link).high_water_of(link)
    }

    /// Whether a link exceeds `max_pending`, including protocol responses.
    pub fn is_overflowed(&self, link: &Link) -> bool {
        let is_bounded = !link.is_multiplexed() && link.closing == Closing::No;
        is_bounded && link.queue.pending_bytes() > self.outbound.max_pending
    }

    /// The start of the write deadline: the last progress or, if so configured, the start of the
    /// batch.
    pub fn late_since(&self, link: &Link) -> Time {
        let closes_on_deadline = match self.leaf_write_limit {
            Some(own) if link.kind.leaf().is_some() => own.closes_on_deadline,
            _ if link.is_multiplexed() => self.routes.closes_on_deadline,
            _ => self.closes_on_deadline,
        };
        if closes_on_deadline { link.batch_at } else { link.progress_at }
    }

    /// Copies the options that the router reads per message.
    pub fn apply_to(&self, router: &mut Router) {
        router.marks = marks(&self.outbound);
        router.route_marks = marks(&self.routes.outbound);
        router.drop_for_slow = self.drop_for_slow;
        router.balancer.set_policy(self.queue_balance);
        router.trace = self.trace.is_some();
        router.set_export_deny(&self.routes.export.deny);
        if let Some(rules) = &self.gateways {
            let cluster = crate::peer::name_hash(&rules.info.gateway);
            let server = crate::peer::name_hash(&self.server_id);
            router.replies.set_prefix(format!("_GR_.{cluster}.{server}.").as_bytes());
        }
    }
}
