//! Slow recipients, and the publishers that wait for them.
//!
//! | word | meaning |
//! |---|---|
//! | slow | more bytes wait than the *high-water mark* (a quarter of `max_pending`, at most 2 MiB), and the socket refuses more; or 24 MiB wait, or three quarters of `max_pending` if that is less |
//! | stalled | slow, and no byte has left for 50 ms |
//! | caught up | less waits than half of the high-water mark |
//! | paused | a publisher that is not read from, so that TCP slows it down |
//!
//! A publisher is paused in five cases, each a [`PauseReason`]:
//!
//! 1. *All* recipients of its turn are slow, and at least one of them is not stalled. It goes on when one has
//!    caught up or left, or when all have stalled. Recipients on other shards report by
//!    [`Slow`](ShardMessage::Slow) and [`CaughtUp`](ShardMessage::CaughtUp).
//! 2. It filled the mailbox of another shard. It goes on when there is room.
//! 3. All queues of the server together hold more than `max_pending_total`.
//! 4. More than `cluster.max_pending` waits for a route or a gateway, and no account has more in it than the publisher's.
//! 5. It adds to an account's JetStream backlog; see [`jetstream_inbox`](crate::shard::jetstream::inbox).
//!
//! With `no_fast_producer_stall` publishers are not paused in the first case; a recipient with more than three
//! quarters of `max_pending` waiting misses messages instead. A connection is closed as a slow consumer when
//! more than `max_pending` waits for it, or when no byte leaves for `write_deadline`.
//!
//! All thresholds are chosen here. The router compares each message with some of them. It is handed these as
//! [`PendingWatermarks`], because a message must not cost a way back to the engine. For a route over a narrow wire
//! they are lower. Two bounds stand with their queues: that of a mailbox in `mailbox`, and that of the PONGs
//! that another server has asked for in `conn::route`.
//!
//! Invariant: a recipient that does not keep up costs its own bounded queue, then its own connection, and no
//! one else's messages.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;

use ring::{Time, Token};

use crate::base::close::CloseReason;
use crate::base::ids::{AccountId, ConnSlot, ShardId, ShardSet};
use crate::conn::{Disconnect, EngineOptions, PauseReason, Timer};
use crate::routing::mailbox::{MessageSource, ShardMessage};
use crate::routing::outbound::{
    Closing, Link, LinkTable, OutboundLimits, PendingWatermarks, ReceiveMode,
};
use crate::shard::Engine;
use crate::shard::jetstream::inbox::PublisherId;

/// The high-water mark is a quarter of `max_pending`, and at most this: what waits longer leaves the
/// processor's cache. Measured (routed, 4 KiB): 4 and 8 MiB take 10-15 % more CPU, 512 KiB and 1 MiB 5-10 %.
const HIGH_WATER_MAX: usize = 2 << 20;
/// Over a narrow wire it is what that carries in this time. That is less than for other wires, so that an
/// account's own messages are not late for nothing, and no turn that brings as much is long.
const NARROW_MILLIS: u64 = 20;
/// But this many bytes may wait also for the narrowest wire.
const NARROW_MIN: usize = 256 << 10;
/// Above this, or three quarters of `max_pending`, a recipient is slow although its socket refuses nothing:
/// more than a turn brings it.
const SLOW_ANYWAY_MAX: usize = 24 << 20;
/// Without a byte leaving for this long, a slow recipient counts as stalled: no publisher waits for it.
const STALLED_AFTER: Duration = Duration::from_millis(50);
/// Publishers that may go on in one turn: each may land what it has in hand at once.
const RESUMED_A_TURN: usize = 16;
/// How often paused publishers and stalled recipients are looked at when no recipient takes bytes.
const TICK: Duration = Duration::from_millis(10);

/// The marks of recipients with these limits.
pub(crate) fn marks(limits: &OutboundLimits) -> PendingWatermarks {
    // As with nats-server.
    let drop = limits.max_pending / 4 * 3;
    PendingWatermarks {
        high_water: (limits.max_pending / 4).min(HIGH_WATER_MAX),
        hard_high_water: drop.min(SLOW_ANYWAY_MAX),
        drop,
        max: limits.max_pending,
        low_bandwidth_millis: NARROW_MILLIS,
        low_bandwidth_min: NARROW_MIN,
    }
}

/// Whether messages of many clients wait for a link, so that publishers are slowed down before any is lost: a route or a
/// gateway.
const fn is_of_cluster(link: &Link) -> bool {
    link.account_queues.is_some() || link.is_gateway
}

/// Whether a slow recipient has taken no byte for so long that no publisher should wait for it.
fn is_stalled(link: &Link, now: Time) -> bool {
    link.stuck_for(now) >= STALLED_AFTER
}

impl EngineOptions {
    fn limits_of(&self, link: &Link) -> &OutboundLimits {
        if is_of_cluster(link) { &self.routes.outbound } else { &self.outbound }
    }

    /// How long bytes may wait for a link while none leaves.
    fn write_deadline_of(&self, link: &Link) -> Duration {
        let own = self.leaf_writes.filter(|_| link.leaf.is_some());
        own.map_or_else(|| self.limits_of(link).write_deadline, |own| own.deadline)
    }

    /// Whether so little waits that a recipient that was slow has caught up.
    fn has_caught_up(&self, link: &Link, account: AccountId) -> bool {
        link.pending_of(account) < marks(self.limits_of(link)).high_water_of(link) / 2
    }

    /// Whether more waits for a client than may. Answers count, too: a client that asks must listen.
    pub(crate) fn is_overflowed(&self, link: &Link) -> bool {
        let is_bounded = !is_of_cluster(link) && link.closing == Closing::No;
        is_bounded && link.queue.pending_bytes() > self.outbound.max_pending
    }

    /// The time since which a link's bytes should have left: progress is enough, unless the configuration wants
    /// each batch gone within the deadline.
    fn late_since(&self, link: &Link) -> Time {
        let closes_late = match self.leaf_writes {
            Some(own) if link.leaf.is_some() => own.closes_late,
            _ if is_of_cluster(link) => self.routes.closes_late,
            _ => self.closes_late,
        };
        if closes_late { link.batch_at } else { link.progress_at }
    }
}

/// Publishers that wait for slow recipients.
pub(crate) struct Backpressure {
    /// Those of this shard, the longest wait first.
    paused: VecDeque<Token>,
    /// Those of other shards that were told that their recipients here are slow.
    reported: Vec<ReportedSlow>,
    /// Those of this shard that the JetStream inbox has throttled and not yet released.
    throttled: BTreeSet<Token>,
    checked_at: Time,
    /// A recipient that refused bytes took some in this turn.
    has_progress: bool,
    /// Other shards that the current publisher's messages of this turn went to.
    reached_shards: ShardSet,
}

/// A publisher of another shard that was told that all its recipients here are slow.
struct ReportedSlow {
    shard: ShardId,
    publisher: Token,
    account: AccountId,
    slow: Vec<Token>,
}

impl ReportedSlow {
    fn is_of(&self, shard: ShardId, publisher: Token) -> bool {
        self.shard == shard && self.publisher == publisher
    }
}

impl Backpressure {
    pub(crate) const fn new(now: Time) -> Self {
        Self {
            paused: VecDeque::new(),
            reported: Vec::new(),
            throttled: BTreeSet::new(),
            checked_at: now,
            has_progress: false,
            reached_shards: ShardSet::NONE,
        }
    }

    /// Another publisher's messages come now.
    pub(crate) const fn begin_publisher(&mut self) {
        self.reached_shards = ShardSet::NONE;
    }

    /// The current publisher's messages went to these other shards.
    pub(crate) fn note_shards(&mut self, shards: ShardSet) {
        self.reached_shards |= shards;
    }

    /// A recipient that publishers may wait for took bytes, or is gone.
    pub(crate) const fn note_progress(&mut self) {
        self.has_progress = true;
    }

    /// Pauses a publisher after its next message, or lets it resume.
    pub(crate) fn set_throttled(&mut self, publisher: Token, is_throttled: bool) {
        if is_throttled {
            self.throttled.insert(publisher);
        } else {
            self.throttled.remove(&publisher);
            self.note_progress();
        }
    }

    /// Whether a publisher waits, here or on another shard.
    pub(crate) fn is_awaited(&self) -> bool {
        !self.paused.is_empty() || !self.reported.is_empty()
    }

    /// The longest time after which publishers that wait must be looked at.
    pub(crate) fn tick(&self) -> Option<Duration> {
        self.is_awaited().then_some(TICK)
    }

    /// Whether no publisher may go on that has not: more may than a turn lets go on.
    pub(crate) fn is_at_rest(&self) -> bool {
        !self.has_progress || self.paused.is_empty()
    }

    /// How many publishers of this shard wait.
    pub(crate) fn paused(&self) -> usize {
        self.paused.len()
    }
}

impl Engine {
    /// Pauses a client if it must wait for the recipients of its messages.
    pub(crate) fn pause_if_slow(&mut self, slot: ConnSlot) {
        if self.router.load.is_light() && self.backpressure.reached_shards.is_empty() {
            return;
        }
        if let Some(account) = self.router.load.congested.take() {
            let publisher = PublisherId { shard: self.mail.shard, token: self.links.token(slot) };
            self.throttle(publisher, account);
        }
        let Some(client) = self.sessions.get(slot) else { return };
        // By a gateway come the messages of many publishers: they do not wait for a client of one of them.
        let is_multiplexed = client.kind.profile().is_multiplexed;
        let throttled = &self.backpressure.throttled;
        if !throttled.is_empty() && !is_multiplexed && throttled.contains(&self.links.token(slot)) {
            return self.pause(slot, PauseReason::JetStreamBacklog);
        }
        let is_needed = |reason: &PauseReason| {
            !(is_multiplexed && matches!(reason, PauseReason::SlowRecipients { .. }))
        };
        if let Some(reason) = self.reason_to_pause(client.slow_shards).filter(is_needed) {
            self.pause(slot, reason);
        }
    }

    /// Whether what a publisher's turn has brought so far is more than the server or a mailbox may
    /// hold, or all its recipients are slow, and one of them still takes bytes. On other shards those are slow
    /// that `slow_shards` names.
    fn reason_to_pause(&self, slow_shards: ShardSet) -> Option<PauseReason> {
        let (load, shards) = (&self.router.load, self.backpressure.reached_shards);
        // Only publishers whose recipients do not keep up pay: others add nothing that stays.
        if load.refused && self.is_over_memory() {
            return Some(PauseReason::FullMemory);
        }
        let full: ShardSet = shards.iter().filter(|shard| self.mail.is_full(*shard)).collect();
        if !full.is_empty() {
            return Some(PauseReason::FullMailboxes(full));
        }
        let tokens =
            |slots: &[ConnSlot]| slots.iter().map(|slot| self.links.token(*slot)).collect();
        if !load.over.is_empty() {
            return Some(PauseReason::FullRoutes(tokens(&load.over)));
        }
        if load.moving || self.router.drop_for_slow || !shards.without(slow_shards).is_empty() {
            return None;
        }
        let stalled =
            |slot: &ConnSlot| self.links.at(*slot).is_none_or(|link| is_stalled(link, self.now));
        if shards.is_empty() && load.slow.iter().all(stalled) {
            return None;
        }
        Some(PauseReason::SlowRecipients { slow: tokens(&load.slow), shards })
    }

    fn is_over_memory(&self) -> bool {
        // Relaxed: a bound, not an order.
        self.shared.pending_bytes.load(Ordering::Relaxed) > self.options.max_pending_total
    }

    fn pause(&mut self, slot: ConnSlot, reason: PauseReason) {
        let (awaited, may_be_narrow): (&[Token], bool) = match &reason {
            PauseReason::SlowRecipients { slow, .. } => (slow, true),
            PauseReason::FullRoutes(over) => (over, false),
            PauseReason::FullMailboxes(_)
            | PauseReason::FullMemory
            | PauseReason::JetStreamBacklog
            | PauseReason::Login
            | PauseReason::Barrier(_)
            | PauseReason::JetStream
            | PauseReason::ControlPlane => (&[], false),
        };
        let low_bandwidth = |link: &Link| link.low_bandwidth().is_some();
        let is_narrow =
            |token: &Token| self.links.at(ConnSlot::of(*token)).is_some_and(low_bandwidth);
        let goes_narrow = may_be_narrow && awaited.iter().any(is_narrow);
        await_progress(&mut self.links, awaited);
        if let Some(link) = self.links.at_mut(slot).filter(|_| goes_narrow) {
            link.receive_mode = ReceiveMode::LowBandwidth;
        }
        if let Some(client) = self.sessions.get_mut(slot) {
            client.publisher.pause(reason);
            client.stalls += 1;
        }
        self.counters.stalled_clients += 1;
        self.backpressure.paused.push_back(self.links.token(slot));
    }

    /// Lets publishers go on whose recipients have caught up; a few at a time.
    pub(crate) fn resume_paused(&mut self) {
        let Backpressure { has_progress, checked_at, .. } = self.backpressure;
        if !has_progress && self.now - checked_at < TICK {
            return;
        }
        self.backpressure.has_progress = false;
        self.backpressure.checked_at = self.now;
        self.report_caught_up();
        let mut resumed = 0;
        for _ in 0..self.backpressure.paused.len() {
            let Some(token) = self.backpressure.paused.pop_front() else { break };
            if !self.links.is_live(token) {
                continue;
            }
            if resumed < RESUMED_A_TURN && self.may_resume(token) {
                resumed += 1;
                self.resume(ConnSlot::of(token));
            } else {
                self.await_progress_again(token);
                self.backpressure.paused.push_back(token);
            }
        }
        // The next are for the next turn, at once.
        self.backpressure.has_progress |= resumed == RESUMED_A_TURN;
    }

    /// A publisher was looked at and still waits. Its recipients may have caught up meanwhile, and be slow
    /// again because of others: their next progress counts, too.
    fn await_progress_again(&mut self, publisher: Token) {
        let client = self.sessions.get(ConnSlot::of(publisher));
        if let Some(PauseReason::SlowRecipients { slow, .. } | PauseReason::FullRoutes(slow)) =
            client.and_then(|client| client.publisher.pause_reason())
        {
            await_progress(&mut self.links, slow);
        }
    }

    fn may_resume(&self, publisher: Token) -> bool {
        let Some(client) = self.sessions.get(ConnSlot::of(publisher)) else { return true };
        match client.publisher.pause_reason() {
            Some(PauseReason::FullMemory) => !self.is_over_memory(),
            Some(PauseReason::JetStreamBacklog) => {
                !self.backpressure.throttled.contains(&publisher)
            }
            Some(PauseReason::FullRoutes(over)) => {
                let most = self.options.routes.outbound.max_pending;
                over.iter().all(|token| self.is_gone_or(*token, |it| it.pending_bytes() <= most))
            }
            Some(PauseReason::FullMailboxes(full)) => {
                full.iter().all(|shard| !self.mail.is_full(shard))
            }
            Some(PauseReason::SlowRecipients { slow, shards }) => {
                self.is_wait_over(slow, client.account)
                    || !shards.without(client.slow_shards).is_empty()
            }
            Some(
                PauseReason::Login
                | PauseReason::Barrier(_)
                | PauseReason::JetStream
                | PauseReason::ControlPlane,
            ) => false,
            None => true,
        }
    }

    /// Whether one of these slow recipients of an account's messages has caught up or is gone, or none of
    /// them takes anything.
    fn is_wait_over(&self, slow: &[Token], account: AccountId) -> bool {
        let caught_up = |token: &Token| {
            self.is_gone_or(*token, |link| self.options.has_caught_up(link, account))
        };
        let stalled = |token: &Token| {
            self.links.at(ConnSlot::of(*token)).is_some_and(|link| is_stalled(link, self.now))
        };
        !slow.is_empty() && (slow.iter().any(caught_up) || slow.iter().all(stalled))
    }

    /// Whether a connection is gone or on its way out, or else is as asked.
    fn is_gone_or(&self, token: Token, is: impl Fn(&Link) -> bool) -> bool {
        let slot = ConnSlot::of(token);
        !self.links.is_live(token)
            || !self.links.is_open(slot)
            || self.links.at(slot).is_some_and(is)
    }

    /// Tells another shard how the recipients of its publisher's messages keep up here, if it does not know.
    pub(crate) fn report_load(
        &mut self,
        shard: ShardId,
        source: Option<(MessageSource, AccountId)>,
    ) {
        if let (Some((source, _)), Some(account)) = (source, self.router.load.congested) {
            self.throttle(PublisherId { shard: source.home, token: source.publisher }, account);
        }
        if let Some((MessageSource { publisher, hops: 0, .. }, account)) = source {
            if self.router.load.all_slow() {
                self.report_slow(shard, publisher, account);
            } else if self.router.load.moving {
                self.retract_slow(shard, publisher);
            }
        }
        self.router.load.clear();
    }

    /// Tells another shard that its publisher's recipients here are slow, once.
    fn report_slow(&mut self, shard: ShardId, publisher: Token, account: AccountId) {
        let slow: Vec<Token> =
            self.router.load.slow.iter().map(|slot| self.links.token(*slot)).collect();
        if self.is_wait_over(&slow, account) {
            return;
        }
        await_progress(&mut self.links, &slow);
        let reported = &mut self.backpressure.reported;
        if let Some(earlier) = reported.iter_mut().find(|it| it.is_of(shard, publisher)) {
            (earlier.account, earlier.slow) = (account, slow);
            return;
        }
        reported.push(ReportedSlow { shard, publisher, account, slow });
        self.mail.post(shard, ShardMessage::Slow(publisher));
    }

    /// A publisher's recipients were slow here, and now there is one that is not.
    fn retract_slow(&mut self, shard: ShardId, publisher: Token) {
        let reported = &mut self.backpressure.reported;
        if let Some(at) = reported.iter().position(|it| it.is_of(shard, publisher)) {
            reported.swap_remove(at);
            self.mail.post(shard, ShardMessage::CaughtUp(publisher));
        }
    }

    /// Tells other shards which of their publishers may go on.
    fn report_caught_up(&mut self) {
        let mut reported = std::mem::take(&mut self.backpressure.reported);
        reported.retain(|one| {
            let is_over = self.is_wait_over(&one.slow, one.account);
            if is_over {
                self.mail.post(one.shard, ShardMessage::CaughtUp(one.publisher));
            }
            !is_over
        });
        self.backpressure.reported = reported;
    }

    /// On another shard all recipients of a client's messages are slow, or one of them is no more.
    pub(crate) fn on_slow(&mut self, from: ShardId, publisher: Token, slow: bool) {
        if !self.links.is_live(publisher) {
            return;
        }
        if let Some(client) = self.sessions.get_mut(ConnSlot::of(publisher)) {
            if slow {
                client.slow_shards.insert(from);
            } else {
                client.slow_shards.remove(from);
                self.backpressure.note_progress();
            }
        }
    }

    /// Closes the recipients for which more bytes wait than may.
    pub(crate) fn settle_overflowed(&mut self) {
        while let Some(slot) = self.router.overflowed.pop() {
            let client = self.sessions.get(slot).filter(|_| self.links.is_open(slot));
            if let Some(client) = client {
                let (label, max) = (self.label(client), self.options.outbound.max_pending);
                tracing::info!("{label} - Slow Consumer Detected: MaxPending of {max} Exceeded");
                self.close_slow(slot, CloseReason::SlowConsumerPendingBytes);
            }
        }
    }

    /// From now on bytes wait that the socket may not take.
    pub(crate) fn watch_progress(&mut self, token: Token) {
        if let Some(link) = self.links.at_mut(ConnSlot::of(token)).filter(|link| !link.timed) {
            link.timed = true;
            let at = self.now + self.options.write_deadline_of(link);
            self.timers.schedule(at, token, Timer::Write);
        }
    }

    /// Bytes of a connection must have left by now.
    pub(crate) fn on_write_deadline(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        let Some(link) = self.links.get_mut(token) else { return };
        link.timed = false;
        // One that is being closed has its own time to tell what is left.
        let is_open = link.closing == Closing::No;
        if !is_open || link.pending_bytes() == 0 || !(link.refused || link.is_sending()) {
            return;
        }
        let waited = self.now - self.options.late_since(link);
        let deadline = self.options.write_deadline_of(link);
        if waited < deadline {
            link.timed = true;
            return self.timers.schedule(self.now + (deadline - waited), token, Timer::Write);
        }
        let (chunks, bytes) = (link.chunks(), link.pending_bytes());
        if let Some(client) = self.sessions.get(slot) {
            tracing::info!(
                "{} - Slow Consumer Detected: WriteDeadline of {deadline:?} exceeded with {chunks} \
                 chunks of {bytes} total bytes.",
                self.label(client)
            );
        }
        self.close_slow(slot, CloseReason::SlowConsumerWriteDeadline);
    }

    /// Closes a connection that does not take what waits for it.
    fn close_slow(&mut self, slot: ConnSlot, reason: CloseReason) {
        self.count_slow_consumer(slot);
        self.close(slot, Disconnect { reason, error: None });
    }
}

/// Notes that a publisher waits until these connections have caught up.
fn await_progress(links: &mut LinkTable, slow: &[Token]) {
    for token in slow {
        if let Some(link) = links.at_mut(ConnSlot::of(*token)) {
            link.is_awaited = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use ring::OwnedSocket;

    use super::*;
    use crate::routing::outbound::BandwidthEstimator;

    #[test]
    fn the_high_water_mark_follows_from_max_pending_and_from_the_wire() {
        let mut link = Link::new(OwnedSocket::simulated(0), Time::ZERO, false);
        let high_water = |link: &Link, max_pending| {
            marks(&OutboundLimits { max_pending, write_deadline: Duration::ZERO })
                .high_water_of(link)
        };
        assert_eq!((high_water(&link, 4000), high_water(&link, 64 << 20)), (1000, 2 << 20));
        for (bytes_a_milli, expected) in [(50_000, 1_000_000), (1000, 256 << 10)] {
            let mut estimator = BandwidthEstimator::default();
            for milli in 1000..1050 {
                estimator.record(Time::from_nanos(milli * 1_000_000), bytes_a_milli, false, true);
            }
            link.estimator = Some(Box::new(estimator));
            assert_eq!(high_water(&link, 64 << 20), expected);
        }
    }
}
