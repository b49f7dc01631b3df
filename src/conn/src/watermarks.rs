//! The thresholds at which an outbound queue counts as behind, full or overflowed.
//!
//! They follow from `max_pending` and `write_deadline`, which differ by the kind of connection. For
//! a client with the default `max_pending` of 64 MiB:
//!
//! | mark | size | above it |
//! |---|---|---|
//! | `high_water` | 2 MiB | the client is slow if its socket is full |
//! | `hard_high_water` | 24 MiB | the client is slow in any case |
//! | `pause` | 48 MiB | the queue is full, unless it gets extra room |
//! | `drop` | 48 MiB | `no_fast_producer_stall` drops messages |
//! | `max` | 64 MiB | the client is closed, unless its queue has extra room |
//!
//! [`Room`](ringmesh_routing::outbound::Room) grants that room from spare memory.

use std::time::Duration;

use ringmesh_ring::Time;
use ringmesh_routing::outbound::{Link, OutboundLimits, PendingWatermarks};
use ringmesh_routing::router::Router;

use crate::EngineOptions;

/// The cap on the high-water mark. Larger queues fall out of the CPU cache. Measured with routed 4
/// KiB messages: 4 and 8 MiB cost 10-15 % more CPU, 512 KiB and 1 MiB 5-10 %.
const HIGH_WATER_MAX: usize = 2 << 20;
/// The cap on the hard high-water mark. It is more than one iteration of the event loop can queue,
/// so a burst alone does not make a recipient slow.
const HARD_HIGH_WATER_MAX: usize = 24 << 20;

/// The least room between the pause mark and the limit, unless that would be more than half the
/// limit. The room is for messages that are already on their way when their publisher is paused,
/// and one mailbox between shards can hold this much.
const HEADROOM_MIN: usize = 8 << 20;

/// The write deadlines after which a link is closed if its peer sends but does not read. Such a
/// peer never reaches the PING limit. nats-server gives up after a whole attempt has moved no byte,
/// which takes it between two and three.
const SERVER_DEADLINES_MAX: u32 = 3;

/// The option `write_timeout`: which missed write deadline closes a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePolicy {
    /// The first without progress. A server may miss three if it still sends, and otherwise two.
    Default,
    /// The first that one batch exceeds, even if the socket keeps accepting parts of the batch.
    Close,
    /// The first without progress. A server may miss three, even in silence.
    Retry,
}

/// The watermarks for these limits.
pub fn marks(limits: &OutboundLimits) -> PendingWatermarks {
    let max = limits.max_pending;
    // A limit of 64 MiB pauses at 48 MiB, a limit of 16 MiB at 8 MiB, and 4 MiB at 2 MiB.
    let pause = max - (max / 4).max(HEADROOM_MIN.min(max / 2));
    PendingWatermarks {
        high_water: (max / 16).min(HIGH_WATER_MAX),
        hard_high_water: pause.min(HARD_HIGH_WATER_MAX),
        pause,
        // As with nats-server.
        drop: max / 4 * 3,
        max,
    }
}

impl EngineOptions {
    /// The `write_deadline` of a link.
    pub fn write_deadline_of(&self, link: &Link) -> Duration {
        match self.leaf_write_limit {
            Some(own) if link.kind.leaf().is_some() => own.deadline,
            _ if link.is_route() => self.routes.outbound.write_deadline,
            _ => self.outbound.write_deadline,
        }
    }

    /// The `write_timeout` of a link.
    pub fn write_policy_of(&self, link: &Link) -> WritePolicy {
        match self.leaf_write_limit {
            Some(own) if link.kind.leaf().is_some() => own.policy,
            _ if link.is_route() => self.routes.write_policy,
            _ => self.write_policy,
        }
    }

    /// The watermarks of a link.
    pub fn marks_of(&self, link: &Link) -> PendingWatermarks {
        if link.leads_to_server() { self.server_marks() } else { marks(&self.outbound) }
    }

    /// The watermarks of routes, gateways and leaf nodes. As in nats-server, these links slow their
    /// publishers at the same queue size as a client does. Only `max` follows the routes' own
    /// `max_pending`.
    fn server_marks(&self) -> PendingWatermarks {
        let max = self.routes.outbound.max_pending.min(self.max_pending_total / 2);
        let max_pending = self.outbound.max_pending.min(max);
        let marks = marks(&OutboundLimits { max_pending, ..self.outbound });
        let drop = if self.drop_for_slow { marks.drop } else { usize::MAX };
        PendingWatermarks { max, drop, ..marks }
    }

    /// Whether an open link is above its high-water mark and waits for its socket: the socket did
    /// not take all of the last send, or a send is still in flight.
    pub fn is_behind(&self, link: &Link) -> bool {
        link.waits_for_socket()
            && link.is_open()
            && link.pending_bytes() > self.marks_of(link).high_water
    }

    /// Whether a link has queued more than it may. For a client that is the limit of its room,
    /// including protocol responses.
    ///
    /// A link to a server cannot overflow: it bounds its queue by making publishers wait.
    pub fn is_overflowed(&self, link: &Link) -> bool {
        let is_bounded = !link.leads_to_server() && link.is_open();
        is_bounded && link.queue.pending_bytes() > link.room.limit(&marks(&self.outbound))
    }

    /// Whether the queue of a link to a server may outgrow its limit, because the peer is silent. If
    /// the publishers stopped for a dead server, their other subscribers would starve.
    pub fn may_outgrow(&self, link: &Link, now: Time) -> bool {
        !self.routes.outbound.is_strict && link.is_silent(now)
    }

    /// When the write deadline of a link began, and how many deadlines in a row the link must miss
    /// to be closed.
    ///
    /// With `write_timeout: close`, the deadline begins when a batch is first submitted. Otherwise
    /// it begins anew whenever the socket accepts any bytes, or a session's peer acknowledges any.
    pub fn write_patience(&self, link: &Link) -> (Time, u32) {
        if self.write_policy_of(link) == WritePolicy::Close {
            (link.batch_at, 1)
        } else if link.leads_to_server() {
            let acknowledged_at = link.acknowledged_at().unwrap_or(link.progress_at);
            (link.progress_at.max(acknowledged_at), SERVER_DEADLINES_MAX)
        } else {
            (link.progress_at, 1)
        }
    }

    /// Copies the options that the router reads per message.
    pub fn apply_to(&self, router: &mut Router) {
        router.marks = marks(&self.outbound);
        router.route_marks = self.server_marks();
        router.drop_for_slow = self.drop_for_slow;
        router.load.tracks_slow_clients = self.stall_for_slow;
        router.balancer.set_policy(self.queue_balance);
        router.detours.set_own_names(&self.server_id, &self.cluster_name);
        router.trace = self.trace.is_some();
        router.set_export_deny(&self.routes.export.deny);
        router.set_export_allow(self.routes.export.allow.as_deref());
        if let Some(rules) = &self.gateways {
            let cluster = crate::peer::name_hash(&rules.info.gateway);
            let server = crate::peer::name_hash(&self.server_id);
            router.replies.set_prefix(format!("_GR_.{cluster}.{server}.").as_bytes());
        }
    }
}
