//! Backpressure and slow consumers.
//!
//! A recipient is:
//! - *slow* if its socket is full and its pending bytes exceed the high-water mark (a quarter of
//!   `max_pending`, at most 2 MiB), or if they exceed the hard mark (three quarters, at most 24
//!   MiB);
//! - *stalled* if it is slow and has made no progress for 50 ms;
//! - *caught up* below half of the high-water mark.
//!
//! A paused publisher is not read from, so TCP flow control slows it down.
//!
//! Each cause is a [`PauseReason`]:
//! - *All* its recipients in this turn are slow, and at least one is not stalled. It resumes when
//!   one catches up or closes, or all stall. Other shards report with [`Slow`](ShardMessage::Slow)
//!   and [`CaughtUp`](ShardMessage::CaughtUp).
//! - It has filled another shard's mailbox. It resumes when that is half empty.
//! - It has changed interest while a mailbox has a backlog. Only this cause and the previous one
//!   apply to routes.
//! - The server's pending bytes exceed `max_pending_total`.
//! - A route or gateway exceeds `cluster.max_pending`, and its account has the largest share;
//!   see [`full_routes`](super::full_routes).
//! - It adds to an account's JetStream backlog; see [`inbox`](crate::jetstream::inbox).
//!
//! `no_fast_producer_stall` disables the first cause, and instead drops messages for recipients
//! above three quarters of `max_pending`. A slow consumer is closed when it exceeds `max_pending`
//! or makes no progress for `write_deadline`.
//!
//! The router gets the thresholds as [`PendingWatermarks`], so that it needs no callback per
//! message. They are lower for low-bandwidth routes.
//!
//! Invariant: a recipient that does not keep up costs its own bounded queue, then its own
//! connection, and no one else's messages.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering;
use std::time::Duration;

use base::close::CloseReason;
use base::ids::{AccountId, ConnSlot, ShardId, ShardSet};
use conn::{Disconnect, PauseReason, Publisher, Session, Timer};
use ring::{Time, Token};
use routing::mailbox::{MessageSource, ShardMessage};
use routing::outbound::{Closing, Link, LinkTable, ReceiveMode};

use super::full_routes::FullRoutes;
use crate::Engine;
use crate::jetstream::inbox::PublisherId;

/// The time without progress after which publishers stop waiting for a slow recipient.
const STALLED_AFTER: Duration = Duration::from_millis(50);
/// Publishers resumed per turn. Each may publish all its buffered input at once.
const RESUMES_PER_TURN: usize = 16;
/// The polling interval for paused publishers while no recipient makes progress.
const TICK: Duration = Duration::from_millis(10);

/// Whether a recipient has made no progress for [`STALLED_AFTER`].
fn is_stalled(link: &Link, now: Time) -> bool {
    link.stuck_for(now) >= STALLED_AFTER
}

/// Paused publishers.
pub(crate) struct Backpressure {
    /// Those of this shard, oldest first.
    paused: VecDeque<Token>,
    /// Those of other shards whose recipients here were reported as slow.
    reported: Vec<ReportedSlow>,
    /// Those of this shard that the JetStream inbox has throttled and not yet released.
    throttled: BTreeSet<Token>,
    pub(crate) full_routes: FullRoutes,
    checked_at: Time,
    /// A blocked recipient has made progress in this turn.
    has_progress: bool,
    /// The shards that the current publisher has posted to in this turn.
    reached_shards: ShardSet,
    /// The current operation has changed interest.
    has_changed_interest: bool,
}

/// A publisher on another shard whose recipients here were reported as slow.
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
    pub(crate) fn new(now: Time) -> Self {
        Self {
            paused: VecDeque::new(),
            reported: Vec::new(),
            throttled: BTreeSet::new(),
            full_routes: FullRoutes::default(),
            checked_at: now,
            has_progress: false,
            reached_shards: ShardSet::NONE,
            has_changed_interest: false,
        }
    }

    /// Starts tracking another publisher.
    pub(crate) const fn begin_publisher(&mut self) {
        self.reached_shards = ShardSet::NONE;
        self.has_changed_interest = false;
    }

    /// Records that an interest change was posted to the other shards.
    pub(crate) const fn note_interest(&mut self) {
        self.has_changed_interest = true;
    }

    /// Records shards that the current publisher has posted to.
    pub(crate) fn note_shards(&mut self, shards: ShardSet) {
        self.reached_shards |= shards;
    }

    /// Records that an awaited recipient has made progress or closed.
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
        !self.paused.is_empty() || !self.reported.is_empty() || self.full_routes.is_watching()
    }

    /// The polling interval, if any publisher is waiting.
    pub(crate) fn tick(&self) -> Option<Duration> {
        self.is_awaited().then_some(TICK)
    }

    /// Whether no paused publisher needs to be checked immediately.
    pub(crate) fn is_idle(&self) -> bool {
        !self.has_progress || self.paused.is_empty()
    }

    /// The number of paused publishers on this shard.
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
        let Some(client) = self.sessions.get(slot) else { return self.pause_if_mailbox_full(slot) };
        // Pausing a multiplexed connection for one recipient would stall unrelated publishers.
        let is_multiplexed = client.kind.profile().is_multiplexed;
        let throttled = &self.backpressure.throttled;
        if !throttled.is_empty() && !is_multiplexed && throttled.contains(&self.links.token(slot)) {
            return self.pause(slot, PauseReason::JetStreamBacklog);
        }
        let is_needed = |reason: &PauseReason| {
            !(is_multiplexed && matches!(reason, PauseReason::SlowRecipients { .. }))
        };
        if let Some(reason) = self.reason_to_pause(client).filter(is_needed) {
            self.pause(slot, reason);
        }
    }

    /// Pauses a route that has filled a mailbox. Shards always drain their mailboxes, so the route
    /// waits only for CPU time, as it would for deliveries on its own shard.
    pub(crate) fn pause_if_mailbox_full(&mut self, slot: ConnSlot) {
        let full = self.full_mailboxes();
        if !full.is_empty() {
            self.pause(slot, PauseReason::FullMailboxes(full));
        }
    }

    /// Pauses a connection whose last operation has added interest changes to a backlog.
    #[inline]
    pub(crate) fn pause_if_interest_backlog(&mut self, slot: ConnSlot) {
        if std::mem::take(&mut self.backpressure.has_changed_interest)
            && self.mail.has_backlog()
            && self.sessions.publisher(slot).is_some_and(|it| !it.is_paused())
        {
            self.pause(slot, PauseReason::InterestBacklog);
        }
    }

    /// The shards whose mailboxes the current publisher has filled.
    fn full_mailboxes(&self) -> ShardSet {
        self.backpressure.reached_shards.iter().filter(|shard| self.mail.is_full(*shard)).collect()
    }

    /// Why the current publisher must pause, if at all.
    fn reason_to_pause(&self, client: &Session) -> Option<PauseReason> {
        let Session { account, slow_shards, .. } = *client;
        let (load, shards) = (&self.router.load, self.backpressure.reached_shards);
        // Only publishers with blocked recipients add to the memory in use.
        if load.refused && self.is_over_memory() {
            return Some(PauseReason::FullMemory);
        }
        let full = self.full_mailboxes();
        if !full.is_empty() {
            return Some(PauseReason::FullMailboxes(full));
        }
        let tokens =
            |slots: &[ConnSlot]| slots.iter().map(|slot| self.links.token(*slot)).collect();
        if !load.over.is_empty() {
            return Some(PauseReason::FullRoutes(tokens(&load.over)));
        }
        if self.has_full_route_on(account, shards) {
            return Some(PauseReason::FullRemoteRoutes(account, shards));
        }
        if load.has_fast || self.router.drop_for_slow || !shards.without(slow_shards).is_empty() {
            return None;
        }
        let stalled =
            |slot: &ConnSlot| self.links.at(*slot).is_none_or(|link| is_stalled(link, self.now));
        if shards.is_empty() && load.slow.iter().all(stalled) {
            return None;
        }
        Some(PauseReason::SlowRecipients { slow: tokens(&load.slow), shards })
    }

    fn has_full_route_on(&self, account: AccountId, shards: ShardSet) -> bool {
        shards.without(self.backpressure.full_routes.shards_of(account)) != shards
    }

    /// Whether a route is within `cluster.max_pending`, or closed.
    pub(super) fn has_route_capacity(&self, route: Token) -> bool {
        let limit = self.options.routes.outbound.max_pending;
        self.is_closed_or(route, |link| link.pending_bytes() <= limit)
    }

    fn is_over_memory(&self) -> bool {
        // Relaxed: the counter synchronizes nothing.
        self.shared.pending_bytes.load(Ordering::Relaxed) > self.options.max_pending_total
    }

    fn pause(&mut self, slot: ConnSlot, reason: PauseReason) {
        let (awaited, checks_bandwidth): (&[Token], bool) = match &reason {
            PauseReason::SlowRecipients { slow, .. } => (slow, true),
            PauseReason::FullRoutes(over) => (over, false),
            PauseReason::FullMailboxes(_)
            | PauseReason::FullRemoteRoutes(..)
            | PauseReason::FullMemory
            | PauseReason::JetStreamBacklog
            | PauseReason::InterestBacklog
            | PauseReason::Cooldown(_)
            | PauseReason::Login
            | PauseReason::Barrier(_)
            | PauseReason::JetStream
            | PauseReason::ControlPlane => (&[], false),
        };
        let low_bandwidth = |link: &Link| link.low_bandwidth().is_some();
        let is_low_bandwidth =
            |token: &Token| self.links.at(ConnSlot::of(*token)).is_some_and(low_bandwidth);
        let awaits_low_bandwidth = checks_bandwidth && awaited.iter().any(is_low_bandwidth);
        await_progress(&mut self.links, awaited);
        if let Some(link) = self.links.at_mut(slot).filter(|_| awaits_low_bandwidth) {
            link.receive_mode = ReceiveMode::LowBandwidth;
        }
        if let Some(publisher) = self.sessions.publisher_mut(slot) {
            publisher.pause(reason);
        }
        if let Some(client) = self.sessions.get_mut(slot) {
            client.stalls += 1;
        }
        self.counters.stalled_clients += 1;
        self.backpressure.paused.push_back(self.links.token(slot));
    }

    /// Resumes a limited number of publishers whose cause for pausing has cleared.
    pub(crate) fn resume_paused(&mut self) {
        let Backpressure { has_progress, checked_at, .. } = self.backpressure;
        if !has_progress && self.now - checked_at < TICK {
            return;
        }
        self.backpressure.has_progress = false;
        self.backpressure.checked_at = self.now;
        self.report_caught_up();
        self.release_full_routes();
        let mut resumed = 0;
        let mut paused = std::mem::take(&mut self.backpressure.paused);
        paused.retain(|&token| {
            if !self.links.is_live(token) {
                return false;
            }
            if resumed < RESUMES_PER_TURN && self.may_resume(token) {
                resumed += 1;
                self.resume(ConnSlot::of(token));
                return false;
            }
            self.await_progress_again(token);
            true
        });
        // Those that paused again go last, or the first would always take the free capacity.
        paused.append(&mut self.backpressure.paused);
        self.backpressure.paused = paused;
        // Continue in the next turn, without sleeping.
        self.backpressure.has_progress |= resumed == RESUMES_PER_TURN;
    }

    /// Renews the wake-up of a publisher that stays paused. Its recipients may have drained and
    /// been refilled by others.
    fn await_progress_again(&mut self, publisher: Token) {
        let client = self.sessions.get(ConnSlot::of(publisher));
        if let Some(PauseReason::SlowRecipients { slow, .. } | PauseReason::FullRoutes(slow)) =
            client.and_then(|client| client.publisher.pause_reason())
        {
            await_progress(&mut self.links, slow);
        }
    }

    fn may_resume(&self, publisher: Token) -> bool {
        let slot = ConnSlot::of(publisher);
        match self.sessions.publisher(slot).and_then(Publisher::pause_reason) {
            Some(PauseReason::FullMemory) => !self.is_over_memory(),
            Some(PauseReason::InterestBacklog) => !self.mail.has_backlog(),
            Some(PauseReason::JetStreamBacklog) => {
                !self.backpressure.throttled.contains(&publisher)
            }
            Some(PauseReason::FullRoutes(over)) => {
                over.iter().all(|route| self.has_route_capacity(*route))
            }
            Some(PauseReason::FullRemoteRoutes(account, shards)) => {
                !self.has_full_route_on(*account, *shards)
            }
            Some(PauseReason::FullMailboxes(full)) => {
                full.iter().all(|shard| !self.mail.is_full(shard))
            }
            Some(PauseReason::SlowRecipients { slow, shards }) => {
                self.sessions.get(slot).is_none_or(|client| {
                    self.is_wait_over(slow, client.account)
                        || !shards.without(client.slow_shards).is_empty()
                })
            }
            Some(
                PauseReason::Cooldown(_)
                | PauseReason::Login
                | PauseReason::Barrier(_)
                | PauseReason::JetStream
                | PauseReason::ControlPlane,
            ) => false,
            None => true,
        }
    }

    /// Whether any of these recipients has caught up or closed, or all have stalled.
    fn is_wait_over(&self, slow: &[Token], account: AccountId) -> bool {
        let caught_up = |token: &Token| {
            self.is_closed_or(*token, |link| self.options.has_caught_up(link, account))
        };
        let stalled = |token: &Token| {
            self.links.at(ConnSlot::of(*token)).is_some_and(|link| is_stalled(link, self.now))
        };
        !slow.is_empty() && (slow.iter().any(caught_up) || slow.iter().all(stalled))
    }

    /// Whether a connection is closed or closing, or satisfies the predicate.
    fn is_closed_or(&self, token: Token, is: impl Fn(&Link) -> bool) -> bool {
        let slot = ConnSlot::of(token);
        !self.links.is_live(token)
            || !self.links.is_open(slot)
            || self.links.at(slot).is_some_and(is)
    }

    /// Reports a change in recipient load to a publisher's shard.
    pub(crate) fn report_load(
        &mut self,
        shard: ShardId,
        source: Option<(MessageSource, AccountId)>,
    ) {
        if let (Some((source, _)), Some(account)) = (source, self.router.load.congested) {
            self.throttle(PublisherId { shard: source.home, token: source.publisher }, account);
        }
        if let Some((_, account)) = source {
            self.note_full_routes(account);
        }
        if let Some((MessageSource { publisher, hops: 0, .. }, account)) = source {
            if self.router.load.all_slow() {
                self.report_slow(shard, publisher, account);
            } else if self.router.load.has_fast {
                self.retract_slow(shard, publisher);
            }
        }
        self.router.load.clear();
    }

    /// Reports, once, that all of a publisher's recipients here are slow.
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

    /// Withdraws that report, because the publisher has reached a recipient that keeps up.
    fn retract_slow(&mut self, shard: ShardId, publisher: Token) {
        let reported = &mut self.backpressure.reported;
        if let Some(at) = reported.iter().position(|it| it.is_of(shard, publisher)) {
            reported.swap_remove(at);
            self.mail.post(shard, ShardMessage::CaughtUp(publisher));
        }
    }

    /// Notifies other shards of publishers that may resume.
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

    /// Handles a `Slow` or `CaughtUp` report from another shard.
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

    /// Closes the recipients that have exceeded `max_pending`.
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

    /// Starts the write deadline timer, unless it is running.
    pub(crate) fn watch_progress(&mut self, token: Token) {
        if let Some(link) = self.links.at_mut(ConnSlot::of(token)).filter(|link| !link.timed) {
            link.timed = true;
            let at = self.now + self.options.write_deadline_of(link);
            self.timers.schedule(at, token, Timer::Write);
        }
    }

    /// Closes a connection that has missed its write deadline, or restarts the timer.
    pub(crate) fn on_write_deadline(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        let Some(link) = self.links.get_mut(token) else { return };
        link.timed = false;
        // A closing connection is bounded by the linger timeout instead.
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

    /// Counts and closes a slow consumer.
    fn close_slow(&mut self, slot: ConnSlot, reason: CloseReason) {
        self.count_slow_consumer(slot);
        self.close(slot, Disconnect { reason, error: None });
    }
}

/// Marks links whose progress wakes paused publishers.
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
    use routing::outbound::BandwidthEstimator;

    use routing::outbound::OutboundLimits;

    use super::*;

    #[test]
    fn high_water_mark_depends_on_max_pending_and_bandwidth() {
        let mut link = Link::new(OwnedSocket::simulated(0), Time::ZERO, false);
        let high_water = |link: &Link, max_pending| {
            conn::watermarks::marks(&OutboundLimits { max_pending, write_deadline: Duration::ZERO })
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
