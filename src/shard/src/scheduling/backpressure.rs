//! Backpressure without head-of-line blocking.
//!
//! A paused connection is not read at all, so a pause delays everything that it sends, to anyone.
//! A connection is therefore paused for slow recipients only if *all* its recent recipients lag:
//!
//! | module | question |
//! |---|---|
//! | [`Lag`](ringmesh_routing::outbound::Lag) | does a recipient keep up? |
//! | [`queues`](super::queues) | what is the [`Fill`] of one that lags? |
//! | [`feed`](super::feed) | whom has a publisher fed lately, and does one of them keep up? |
//! | [`pacing`](super::pacing) | at which fill does the publisher wait? |
//!
//! The fill travels towards the publisher: to its shard in a `Backlog` message, and to its server
//! in a [control line](ringmesh_proto::route::encode_backlog). A route or gateway is thus never
//! paused for a recipient; the server at its other end pauses the publishers that can afford it.
//! The same goes for a leaf node connection, unless the peer ignores the line.
//!
//! If the publishers cannot wait, the recipient pays: a client or leaf node is closed at
//! `max_pending`, and a route or gateway [sheds](ringmesh_routing::outbound::Shedding). So does the
//! largest backlog at the server's [memory limit](super::memory_limit). `no_fast_producer_stall`
//! makes every fill empty, and drops messages for clients above three quarters of `max_pending`.
//!
//! The other [reasons](PauseReason) here wait for this server, not for a peer:
//! - The publisher has filled another shard's mailbox. It resumes when that is half empty.
//! - The publisher has changed interest while a mailbox has a backlog.
//! - The publisher adds to an account's JetStream backlog; see `jetstream::inbox`.
//!   This does not apply to routes and gateways.
//!
//! Invariant: a publisher that has recently fed a recipient that keeps up does not wait for one
//! that lags.

use std::collections::{BTreeSet, VecDeque};

use ringmesh_base::ids::{AccountId, ConnSlot, ShardId, ShardSet};
use ringmesh_conn::{PauseReason, Publisher, SessionTable};
use ringmesh_proto::route::Fill;
use ringmesh_ring::{Time, Token};

use super::TICK;
use super::feed::Feeds;
use super::full_routes::FullRoutes;
use super::queues::Queues;
use crate::scheduling::PublisherId;

/// Publishers resumed per turn. Each may publish all its buffered input at once.
pub(super) const RESUMES_PER_TURN: usize = 16;
/// What a message takes in a queue besides its payload, roughly.
const MESSAGE_OVERHEAD: u64 = 32;
/// The input of a publisher between two assessments of its recipients, within one read.
const ASSESS_BYTES: u64 = 4 << 10;

/// Paused publishers, and what decides about pausing.
pub(crate) struct Backpressure {
    /// The paused publishers of this shard, oldest first.
    paused: VecDeque<Token>,
    pub(super) feeds: Feeds,
    /// The publishers whose shard or server was told that their recipients lag.
    told: BTreeSet<PublisherId>,
    /// The publishers of this shard that the JetStream inbox has throttled and not yet released.
    throttled: BTreeSet<Token>,
    full_routes: FullRoutes,
    checked_at: Time,
    /// A lagging recipient has made progress in this turn.
    has_progress: bool,
    /// The shards that the current publisher has posted to in this turn.
    reached_shards: ShardSet,
    /// What the current publisher will have [`sent`] at its next assessment.
    next_assessment: u64,
    /// The current operation has changed interest.
    has_changed_interest: bool,
}

/// About how many bytes a publisher's messages have taken in the queue of a recipient.
pub(super) const fn sent(publisher: &Publisher) -> u64 {
    publisher.in_bytes + publisher.in_msgs * MESSAGE_OVERHEAD
}

impl Backpressure {
    pub(crate) fn new(now: Time) -> Self {
        Self {
            paused: VecDeque::new(),
            feeds: Feeds::default(),
            told: BTreeSet::new(),
            throttled: BTreeSet::new(),
            full_routes: FullRoutes::default(),
            checked_at: now,
            has_progress: false,
            reached_shards: ShardSet::NONE,
            next_assessment: 0,
            has_changed_interest: false,
        }
    }

    /// Starts tracking another publisher.
    pub(crate) const fn begin_publisher(&mut self) {
        self.reached_shards = ShardSet::NONE;
        self.next_assessment = 0;
        self.has_changed_interest = false;
    }

    /// Whether to assess the recipients of the current publisher now. Doing so for every small
    /// message would cost as much as delivering it.
    pub(super) const fn is_assessment_due(&mut self, publisher: &Publisher) -> bool {
        let is_due = sent(publisher) >= self.next_assessment;
        if is_due {
            self.next_assessment = sent(publisher) + ASSESS_BYTES;
        }
        is_due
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

    /// Whether the JetStream inbox has throttled a publisher.
    pub(super) fn is_throttled(&self, publisher: Token) -> bool {
        self.throttled.contains(&publisher)
    }

    /// Whether a connection of this shard has lately been paused for its recipients.
    pub(super) fn is_paced(&self, shard: ShardId, token: Token, now: Time) -> bool {
        self.feeds.get(PublisherId { shard, token }).is_some_and(|feed| feed.pacing.is_paced(now))
    }

    /// Whether a publisher may be waiting: here, on another shard or on another server.
    pub(crate) fn is_awaited(&self) -> bool {
        !self.paused.is_empty() || !self.told.is_empty() || self.full_routes.is_watching()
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

    /// Pauses a publisher.
    pub(super) fn pause(&mut self, token: Token, reason: PauseReason, sessions: &mut SessionTable) {
        let slot = ConnSlot::of(token);
        if let Some(publisher) = sessions.publisher_mut(slot) {
            publisher.pause(reason);
        }
        if let Some(client) = sessions.get_mut(slot) {
            client.stalls += 1;
        }
        self.paused.push_back(token);
    }

    /// Whether the cause for which a publisher was paused has cleared.
    pub(super) fn may_resume(
        &mut self,
        token: Token,
        sessions: &SessionTable,
        queues: &Queues<'_>,
    ) -> bool {
        let Some(publisher) = sessions.publisher(ConnSlot::of(token)) else { return true };
        match publisher.pause_reason() {
            Some(PauseReason::InterestBacklog) => !queues.mail.has_backlog(),
            Some(PauseReason::JetStreamBacklog) => !self.is_throttled(token),
            Some(PauseReason::FullMailboxes(full)) => queues.full_mailboxes(*full).is_empty(),
            Some(PauseReason::SlowRecipients) => {
                let feed = self.feeds.entry(PublisherId { shard: queues.mail.shard, token });
                let Some(fill) = feed.assess(queues) else {
                    feed.pacing.on_healthy(queues.now);
                    return true;
                };
                let marks = ringmesh_conn::watermarks::marks(&queues.options.outbound);
                feed.pacing.resumes(fill, sent(publisher), &marks, queues.now)
            }
            Some(
                PauseReason::Cooldown(_)
                | PauseReason::RateLimit { .. }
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

    /// Records what a publisher's shard or server should know. Returns whether that is news.
    pub(super) fn tell(&mut self, publisher: PublisherId, fill: Option<Fill>) -> bool {
        let earlier = std::mem::replace(&mut self.feeds.entry(publisher).told, fill);
        if earlier.is_none() && fill.is_some() {
            self.told.insert(publisher);
        }
        earlier != fill
    }

    /// Lowers or withdraws the reports whose recipients have caught up, and returns the new ones. A
    /// report rises only with a message of its publisher, so that the reports cannot outnumber
    /// those.
    pub(super) fn revise_reports(
        &mut self,
        queues: &Queues<'_>,
    ) -> Vec<(PublisherId, Option<Fill>)> {
        let mut revised = Vec::new();
        self.told.retain(|publisher| {
            let Some(feed) = self.feeds.get_mut(*publisher) else { return false };
            let fill = feed.assess(queues);
            if fill < feed.told {
                feed.told = fill;
                revised.push((*publisher, fill));
            }
            feed.told.is_some()
        });
        revised
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
