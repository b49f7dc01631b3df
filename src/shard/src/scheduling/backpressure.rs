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
//! [`pause_policy`] decides whether a publisher pauses. Each cause is a [`PauseReason`]:
//! - *All* of the publisher's recipients in this turn are slow, and at least one is not stalled.
//!   The publisher resumes when one catches up or closes, or all stall. Other shards report with
//!   the messages `Slow` and `CaughtUp`.
//! - The publisher has filled another shard's mailbox. It resumes when that is half empty.
//! - The publisher has changed interest while a mailbox has a backlog. Only this cause and the
//!   previous one apply to routes.
//! - The server's pending bytes exceed `max_pending_total`.
//! - A route or gateway exceeds `cluster.max_pending`, and the publisher's account has the largest
//!   share; see [`full_routes`](super::full_routes).
//! - The publisher adds to an account's JetStream backlog; see [`inbox`](crate::jetstream::inbox).
//!
//! `no_fast_producer_stall` disables the first cause, and instead drops messages for recipients
//! above three quarters of `max_pending`. A slow consumer is closed when it exceeds `max_pending`
//! or makes no progress for `write_deadline`.
//!
//! The router gets the thresholds as `PendingWatermarks`, so that it needs no callback per
//! message. They are lower for low-bandwidth routes.
//!
//! Invariant: a recipient that does not keep up costs its own bounded queue, then its own
//! connection, and no one else's messages.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use base::ids::{AccountId, ConnSlot, ShardId, ShardSet};
use conn::{PauseReason, Publisher, Session, SessionTable};
use ring::{Time, Token};
use routing::outbound::{Link, LinkTable, ReceiveMode};
use routing::router::RecipientLoad;

use super::full_routes::FullRoutes;
use super::pause_policy::{self, Cause, Pressure, Recipients};
use super::queues::Queues;

/// Publishers resumed per turn. Each may publish all its buffered input at once.
pub(super) const RESUMES_PER_TURN: usize = 16;
/// The polling interval for paused publishers while no recipient makes progress.
const TICK: Duration = Duration::from_millis(10);

/// Paused publishers.
pub(crate) struct Backpressure {
    /// The paused publishers of this shard, oldest first.
    paused: VecDeque<Token>,
    /// The publishers of other shards whose recipients here were reported as slow.
    reported: Vec<ReportedSlow>,
    /// The publishers of this shard that the JetStream inbox has throttled and not yet released.
    throttled: BTreeSet<Token>,
    full_routes: FullRoutes,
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

    /// The accounts that have filled a route.
    pub(crate) const fn full_routes(&self) -> &FullRoutes {
        &self.full_routes
    }

    pub(super) const fn full_routes_mut(&mut self) -> &mut FullRoutes {
        &mut self.full_routes
    }

    /// Handles another shard's report that an account has filled a route, or no longer does.
    pub(crate) fn on_full_routes(&mut self, from: ShardId, account: AccountId, is_full: bool) {
        self.full_routes.set(from, account, is_full);
        self.note_progress();
    }

    /// The shards that the current publisher has posted to in this turn.
    pub(super) const fn reached_shards(&self) -> ShardSet {
        self.reached_shards
    }

    /// Whether interest has changed since the previous call.
    pub(super) fn take_interest_change(&mut self) -> bool {
        std::mem::take(&mut self.has_changed_interest)
    }

    /// Why the current publisher must pause, if at all.
    #[inline]
    pub(super) fn reason_to_pause(
        &self,
        (slot, client): (ConnSlot, &Session),
        load: &RecipientLoad,
        drops_for_slow: bool,
        queues: &Queues<'_>,
    ) -> Option<PauseReason> {
        let shards = self.reached_shards;
        let pressure = Pressure {
            is_multiplexed: client.kind.profile().is_multiplexed,
            drops_for_slow,
            is_throttled: !self.throttled.is_empty()
                && self.throttled.contains(&queues.links.token(slot)),
            has_blocked_recipient: load.refused,
            // All shards write the counter, so it is read only if the decision can depend on it.
            is_over_memory: load.refused && queues.is_over_memory(),
            full_mailboxes: queues.full_mailboxes(shards),
            has_full_route: !load.over.is_empty(),
            has_full_remote_route: self.has_full_route_on(client.account, shards),
            recipients: Recipients::of(load, shards, client.slow_shards, |slot| {
                queues.is_stalled(*slot)
            }),
        };
        Some(match pause_policy::decide(pressure)? {
            Cause::JetStreamBacklog => PauseReason::JetStreamBacklog,
            Cause::FullMemory => PauseReason::FullMemory,
            Cause::FullMailboxes => PauseReason::FullMailboxes(pressure.full_mailboxes),
            Cause::FullRoutes => PauseReason::FullRoutes(queues.tokens(&load.over)),
            Cause::FullRemoteRoutes => PauseReason::FullRemoteRoutes(client.account, shards),
            Cause::SlowRecipients => {
                PauseReason::SlowRecipients { slow: queues.tokens(&load.slow), shards }
            }
        })
    }

    fn has_full_route_on(&self, account: AccountId, shards: ShardSet) -> bool {
        shards.without(self.full_routes.shards_of(account)) != shards
    }

    /// Pauses a publisher, and marks the links whose progress wakes it.
    pub(super) fn pause(
        &mut self,
        slot: ConnSlot,
        reason: PauseReason,
        links: &mut LinkTable,
        sessions: &mut SessionTable,
    ) {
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
            |token: &Token| links.at(ConnSlot::of(*token)).is_some_and(low_bandwidth);
        let awaits_low_bandwidth = checks_bandwidth && awaited.iter().any(is_low_bandwidth);
        await_progress(links, awaited);
        if let Some(link) = links.at_mut(slot).filter(|_| awaits_low_bandwidth) {
            link.receive_mode = ReceiveMode::LowBandwidth;
        }
        if let Some(publisher) = sessions.publisher_mut(slot) {
            publisher.pause(reason);
        }
        if let Some(client) = sessions.get_mut(slot) {
            client.stalls += 1;
        }
        self.paused.push_back(links.token(slot));
    }

    /// Whether the cause for which a publisher was paused has cleared.
    pub(super) fn may_resume(
        &self,
        publisher: Token,
        sessions: &SessionTable,
        queues: &Queues<'_>,
    ) -> bool {
        let slot = ConnSlot::of(publisher);
        match sessions.publisher(slot).and_then(Publisher::pause_reason) {
            Some(PauseReason::FullMemory) => !queues.is_over_memory(),
            Some(PauseReason::InterestBacklog) => !queues.mail.has_backlog(),
            Some(PauseReason::JetStreamBacklog) => !self.throttled.contains(&publisher),
            Some(PauseReason::FullRoutes(over)) => {
                over.iter().all(|route| queues.has_route_capacity(*route))
            }
            Some(PauseReason::FullRemoteRoutes(account, shards)) => {
                !self.has_full_route_on(*account, *shards)
            }
            Some(PauseReason::FullMailboxes(full)) => {
                full.iter().all(|shard| !queues.mail.is_full(shard))
            }
            Some(PauseReason::SlowRecipients { slow, shards }) => {
                sessions.get(slot).is_none_or(|client| {
                    queues.is_wait_over(slow, client.account)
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

    /// Whether to check the waiting publishers now: after progress, and otherwise once per
    /// [`TICK`].
    pub(super) fn begin_check(&mut self, now: Time) -> bool {
        if !self.has_progress && now - self.checked_at < TICK {
            return false;
        }
        self.has_progress = false;
        self.checked_at = now;
        true
    }

    /// Detaches the paused publishers, because one that is resumed may pause again at once.
    pub(super) fn take_paused(&mut self) -> VecDeque<Token> {
        std::mem::take(&mut self.paused)
    }

    /// Takes back the publishers that stay paused, after `resumed` others were resumed.
    pub(super) fn restore_paused(&mut self, mut paused: VecDeque<Token>, resumed: usize) {
        // Publishers that paused again go last, or the first would always take the free capacity.
        paused.append(&mut self.paused);
        self.paused = paused;
        // At the limit, the check continues in the next turn, without sleeping.
        self.has_progress |= resumed == RESUMES_PER_TURN;
    }

    /// Records that all recipients of another shard's publisher are slow. Returns whether that
    /// shard has yet to be told.
    pub(super) fn report_slow(
        &mut self,
        shard: ShardId,
        publisher: Token,
        account: AccountId,
        slow: Vec<Token>,
    ) -> bool {
        if let Some(earlier) =
            self.reported.iter_mut().find(|report| report.is_of(shard, publisher))
        {
            earlier.account = account;
            earlier.slow = slow;
            return false;
        }
        self.reported.push(ReportedSlow { shard, publisher, account, slow });
        true
    }

    /// Withdraws a report of slow recipients. Returns whether there was one.
    pub(super) fn retract_slow(&mut self, shard: ShardId, publisher: Token) -> bool {
        let at = self.reported.iter().position(|report| report.is_of(shard, publisher));
        at.map(|at| self.reported.swap_remove(at)).is_some()
    }

    /// Withdraws the reports whose wait is over. Returns their publishers, whose shards must be
    /// told.
    pub(super) fn take_caught_up(
        &mut self,
        is_wait_over: impl Fn(&[Token], AccountId) -> bool,
    ) -> Vec<(ShardId, Token)> {
        let over =
            self.reported.extract_if(.., |report| is_wait_over(&report.slow, report.account));
        over.map(|report| (report.shard, report.publisher)).collect()
    }

    /// Handles a `Slow` or `CaughtUp` report from another shard.
    pub(crate) fn on_slow(
        &mut self,
        from: ShardId,
        publisher: Token,
        slow: bool,
        links: &LinkTable,
        sessions: &mut SessionTable,
    ) {
        if !links.is_live(publisher) {
            return;
        }
        if let Some(client) = sessions.get_mut(ConnSlot::of(publisher)) {
            if slow {
                client.slow_shards.insert(from);
            } else {
                client.slow_shards.remove(from);
                self.note_progress();
            }
        }
    }
}

/// Renews the wake-up of a publisher that stays paused. Its recipients may have drained and
/// been refilled by others.
pub(super) fn await_progress_again(
    links: &mut LinkTable,
    sessions: &SessionTable,
    publisher: Token,
) {
    let client = sessions.get(ConnSlot::of(publisher));
    if let Some(PauseReason::SlowRecipients { slow, .. } | PauseReason::FullRoutes(slow)) =
        client.and_then(|client| client.publisher.pause_reason())
    {
        await_progress(links, slow);
    }
}

/// Marks links whose progress wakes paused publishers.
pub(super) fn await_progress(links: &mut LinkTable, slow: &[Token]) {
    for token in slow {
        if let Some(link) = links.at_mut(ConnSlot::of(*token)) {
            link.is_awaited = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use ring::OwnedSocket;
    use routing::outbound::{BandwidthEstimator, OutboundLimits};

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

    const FIRST: Token = Token::new(1, 1);
    const SECOND: Token = Token::new(2, 1);

    #[test]
    fn publishers_are_checked_after_progress_or_a_tick() {
        let mut backpressure = Backpressure::new(Time::ZERO);
        assert!(!backpressure.begin_check(Time::ZERO));
        backpressure.set_throttled(FIRST, false);
        assert!(backpressure.begin_check(Time::ZERO));
        assert!(!backpressure.begin_check(Time::ZERO + TICK / 2));
        assert!(backpressure.begin_check(Time::ZERO + TICK));
    }

    #[test]
    fn a_publisher_that_pauses_again_goes_last() {
        let mut backpressure = Backpressure::new(Time::ZERO);
        backpressure.paused.extend([FIRST, SECOND]);
        let mut paused = backpressure.take_paused();
        backpressure.paused.extend(paused.pop_front());
        backpressure.restore_paused(paused, RESUMES_PER_TURN);
        assert_eq!(backpressure.paused, [SECOND, FIRST]);
        assert!(!backpressure.is_idle(), "the check was cut short");
    }

    #[test]
    fn another_shard_hears_of_each_change_once() {
        let mut backpressure = Backpressure::new(Time::ZERO);
        let shard = ShardId(1);
        assert!(backpressure.report_slow(shard, FIRST, AccountId::GLOBAL, Vec::new()));
        assert!(!backpressure.report_slow(shard, FIRST, AccountId::GLOBAL, vec![SECOND]));
        assert!(backpressure.take_caught_up(|_, _| false).is_empty());
        assert_eq!(backpressure.take_caught_up(|slow, _| slow == [SECOND]), [(shard, FIRST)]);
        assert!(!backpressure.retract_slow(shard, FIRST));
        assert!(!backpressure.is_awaited());
    }
}
