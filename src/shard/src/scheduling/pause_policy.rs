//! The decision to pause a publisher, as a pure function of what its messages have run into.
//!
//! [`backpressure`](super::backpressure) describes the causes, gathers the [`Pressure`] and keeps
//! track of the publishers that are paused.

use base::ids::{ConnSlot, ShardSet};
use routing::router::RecipientLoad;

/// What a publisher's messages have run into in this turn.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pressure {
    /// The connection carries the messages of many publishers.
    pub(super) is_multiplexed: bool,
    /// The option `no_fast_producer_stall` is set.
    pub(super) drops_for_slow: bool,
    /// The JetStream inbox has throttled the publisher.
    pub(super) is_throttled: bool,
    /// A recipient's socket is full, so the messages for that recipient stay in memory.
    pub(super) has_blocked_recipient: bool,
    /// The server's pending bytes exceed `max_pending_total`.
    pub(super) is_over_memory: bool,
    /// The shards whose mailboxes the publisher has filled.
    pub(super) full_mailboxes: ShardSet,
    /// The publisher's account has filled a route of this shard.
    pub(super) has_full_route: bool,
    /// The publisher's account has filled a route of a shard that the messages have reached.
    pub(super) has_full_remote_route: bool,
    pub(super) recipients: Recipients,
}

/// How the recipients of a publisher are doing, on all shards together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Recipients {
    /// At least one recipient keeps up.
    #[default]
    KeepUp,
    /// All recipients are slow, and at least one makes progress.
    Slow,
    /// No recipient makes progress, or there is none.
    Stalled,
}

/// Why a publisher has to pause.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    JetStreamBacklog,
    FullMemory,
    FullMailboxes,
    FullRoutes,
    FullRemoteRoutes,
    SlowRecipients,
}

impl Recipients {
    /// Combines the `load` of this shard with the reports of the other shards that were `reached`.
    #[inline]
    pub(super) fn of(
        load: &RecipientLoad,
        reached: ShardSet,
        slow_shards: ShardSet,
        is_stalled: impl Fn(&ConnSlot) -> bool,
    ) -> Self {
        if load.has_fast || !reached.without(slow_shards).is_empty() {
            Self::KeepUp
        } else if reached.is_empty() && load.slow.iter().all(is_stalled) {
            // Another shard withdraws its report once its recipients stall.
            Self::Stalled
        } else {
            Self::Slow
        }
    }
}

/// Whether a publisher has to pause, and why.
#[inline]
pub(super) fn decide(pressure: Pressure) -> Option<Cause> {
    // Pausing a multiplexed connection for one recipient would stall unrelated publishers.
    let is_single = !pressure.is_multiplexed;
    if pressure.is_throttled && is_single {
        Some(Cause::JetStreamBacklog)
    } else if pressure.is_over_memory && pressure.has_blocked_recipient {
        // Only publishers with blocked recipients add to the memory in use.
        Some(Cause::FullMemory)
    } else if !pressure.full_mailboxes.is_empty() {
        Some(Cause::FullMailboxes)
    } else if pressure.has_full_route {
        Some(Cause::FullRoutes)
    } else if pressure.has_full_remote_route {
        Some(Cause::FullRemoteRoutes)
    } else if pressure.recipients == Recipients::Slow && is_single && !pressure.drops_for_slow {
        Some(Cause::SlowRecipients)
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use base::ids::ShardId;

    use super::*;

    #[test]
    fn causes_have_an_order_and_exceptions() {
        let calm = Pressure::default();
        let slow = Pressure { recipients: Recipients::Slow, ..calm };
        let remote = Pressure { has_full_remote_route: true, ..slow };
        let route = Pressure { has_full_route: true, ..remote };
        let mailbox = Pressure { full_mailboxes: ShardSet::of(ShardId(1)), ..route };
        let memory = Pressure { is_over_memory: true, has_blocked_recipient: true, ..mailbox };
        let throttled = Pressure { is_throttled: true, ..memory };
        for (pressure, expected) in [
            (calm, None),
            (slow, Some(Cause::SlowRecipients)),
            (remote, Some(Cause::FullRemoteRoutes)),
            (route, Some(Cause::FullRoutes)),
            (mailbox, Some(Cause::FullMailboxes)),
            (memory, Some(Cause::FullMemory)),
            (throttled, Some(Cause::JetStreamBacklog)),
            (Pressure { recipients: Recipients::Stalled, ..calm }, None),
            (Pressure { is_over_memory: true, ..calm }, None),
            (Pressure { has_blocked_recipient: true, ..calm }, None),
            (Pressure { drops_for_slow: true, ..slow }, None),
            (Pressure { drops_for_slow: true, ..route }, Some(Cause::FullRoutes)),
            (Pressure { is_multiplexed: true, ..slow }, None),
            (Pressure { is_multiplexed: true, ..throttled }, Some(Cause::FullMemory)),
        ] {
            assert_eq!(decide(pressure), expected, "{pressure:?}");
        }
    }

    #[test]
    fn recipients_are_slow_only_if_none_keeps_up_on_any_shard() {
        let none = ShardSet::NONE;
        let other = ShardSet::of(ShardId(1));
        for (has_fast, is_stalled, reached, slow_shards, expected) in [
            (true, false, none, none, Recipients::KeepUp),
            (false, false, none, none, Recipients::Slow),
            (false, true, none, none, Recipients::Stalled),
            (false, false, other, none, Recipients::KeepUp),
            (false, true, other, other, Recipients::Slow),
        ] {
            let load =
                RecipientLoad { has_fast, slow: vec![ConnSlot::at(0)], ..RecipientLoad::default() };
            assert_eq!(Recipients::of(&load, reached, slow_shards, |_| is_stalled), expected);
        }
    }
}
