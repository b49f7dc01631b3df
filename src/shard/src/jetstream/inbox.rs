//! The messages that wait for JetStream: one bounded FIFO queue per account.
//!
//! Publishers can be faster than JetStream. The accounts take turns of 32 messages, so one
//! account's backlog does not delay the others. As an account's queue grows, its publishers are
//! *throttled*: their connections are not read until the queue has drained. Routes and gateways
//! carry other accounts too, so the server at their other end is first asked to throttle the
//! account's publishers.
//!
//! | an account's queue holds | effect |
//! |---|---|
//! | half its [`InboxLimits`], 16,384 messages or 16 MiB | publishers are throttled |
//! | its limits | routes and gateways are paused, unless they carry Raft traffic |
//! | [`HEADROOM`] more | messages are rejected |
//!
//! A route, a gateway or the exporter of a stream import also serves others, which one account
//! must not be able to stop. So it waits at most [`SHARED_PATIENCE`] for a queue that stands still.
//!
//! When a dequeued message is for a stream that cannot take it yet, the stream keeps it in a
//! [`StreamBacklog`] of its own. The same thresholds apply to that backlog, but only for publishes
//! to that stream. While a stream is stuck, a publish with a reply subject is rejected at the limit
//! instead of throttled. Throttling would also stop the connection's publishes to healthy streams.
//! A rejection is safe here, because the reply tells the publisher about it.
//!
//! Replication messages and rejected messages have separate queues, which every run of JetStream
//! drains completely.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ringmesh_auth::account::Accounts;
use ringmesh_base::ids::AccountId;
use ringmesh_base::jetstream::InboxLimits;
use ringmesh_base::memory::MemoryShare;
use ringmesh_jetstream::{JetStream, StreamBacklog};
use ringmesh_ring::Time;
use ringmesh_routing::router::{Congestion, Delivered, InternalId, JetStreamSubscription};

use crate::scheduling::PublisherId;

/// Throttling starts at this queue size at the latest. One iteration of the event loop reads less
/// than this, so publishers are not throttled while JetStream keeps up.
const THROTTLE_AT: InboxLimits = InboxLimits { messages: 16_384, bytes: 16 << 20 };
/// Bytes beyond the limit for messages that were in flight when their publishers were throttled.
const HEADROOM: usize = 128 << 20;
/// How many messages of one account are dequeued (*served*) before the next account's.
const QUANTUM: usize = 32;

/// As long as a client may read nothing by default.
const SHARED_PATIENCE: Duration = Duration::from_secs(10);

/// The position of a throttled publisher's last message.
struct ThrottledPublisher {
    /// How many messages had been served when the queue or backlog last moved, and when that was.
    progress: (u64, Time),
    /// The publisher was released because nothing moved. It is remembered until something does, or
    /// its next message would throttle it again.
    has_given_up: bool,
    /// The value that the queue's `served` reaches when that message is dequeued.
    position: u64,
    /// The stream that the publisher waits for, and the position in its backlog.
    stream: Option<(Congested, u64)>,
}

/// A stream whose backlog throttles a publisher.
#[derive(Clone, Copy)]
struct Congested {
    subscription: InternalId,
    /// The publish had a reply subject, so the publisher would learn of a rejection.
    has_reply: bool,
}

const fn reaches(backlog: &StreamBacklog, limits: InboxLimits) -> bool {
    backlog.messages >= limits.messages || backlog.bytes >= limits.bytes
}

#[derive(Default)]
struct Queue {
    messages: VecDeque<Delivered>,
    bytes: usize,
    /// Messages dequeued so far.
    served: u64,
    /// For each removed subscription, by id, the value of `served` up to which its queued messages
    /// are discarded.
    discarded: BTreeMap<InternalId, u64>,
    /// The stream, if any, for which [`Inbox::push`] has last advised throttling.
    congested: Option<Congested>,
}

impl Queue {
    fn reaches(&self, limits: InboxLimits) -> bool {
        self.messages.len() >= limits.messages || self.bytes >= limits.bytes
    }
}

/// The per-account queues of messages that wait for JetStream.
#[derive(Default)]
pub(crate) struct Inbox {
    limits: InboxLimits,
    memory: MemoryShare,
    /// Indexed by account.
    queues: Vec<Queue>,
    /// Accounts with queued messages; the first is being served.
    active: VecDeque<AccountId>,
    /// Messages served since that account became the first.
    streak: usize,
    /// Messages in all `queues`.
    len: usize,
    replication: VecDeque<Delivered>,
    rejected: Vec<Delivered>,
    throttled: BTreeMap<(PublisherId, Congestion), ThrottledPublisher>,
    /// The streams' backlogs as of JetStream's last run, by the subscription id of the stream.
    backlogs: BTreeMap<InternalId, StreamBacklog>,
}

impl Inbox {
    pub(crate) fn new(limits: InboxLimits) -> Self {
        Self { limits, ..Self::default() }
    }

    /// Throttles publishers earlier, to stay within the shard's part of the memory budget.
    pub(crate) const fn set_memory(&mut self, memory: MemoryShare) {
        self.memory = memory;
    }

    /// Changes the limits. Queued messages stay.
    pub(crate) const fn set_limits(&mut self, limits: InboxLimits) {
        self.limits = limits;
    }

    /// Frees the spare capacity of the accounts that are not active, which can be megabytes each.
    pub(crate) fn shrink_inactive(&mut self, accounts: &Accounts) {
        for ((account, _), queue) in accounts.iter().zip(&mut self.queues) {
            if !accounts.is_active(account) {
                queue.messages.shrink_to_fit();
            }
        }
    }

    /// Replaces the backlogs of the streams.
    pub(crate) fn set_backlogs(&mut self, backlogs: impl Iterator<Item = StreamBacklog>) {
        self.backlogs.clear();
        self.backlogs.extend(backlogs.map(|backlog| (backlog.subscription, backlog)));
    }

    /// Messages queued for all accounts.
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Whether anything can be processed now. `is_blocked` says whether an account's messages must
    /// stay queued, for example because JetStream cannot take them yet.
    pub(crate) fn has_work(&self, is_blocked: impl Fn(AccountId) -> bool) -> bool {
        !self.replication.is_empty()
            || !self.rejected.is_empty()
            || self.active.iter().any(|account| !is_blocked(*account))
    }

    /// Whether there are messages, none was rejected, and `test` holds for all of them.
    pub(crate) fn has_only(&self, test: impl Fn(&Delivered) -> bool) -> bool {
        let queues = self.active.iter().map(|account| &self.queues[account.index()]);
        (self.len > 0 || !self.replication.is_empty())
            && self.rejected.is_empty()
            && self.replication.iter().chain(queues.flat_map(|queue| &queue.messages)).all(test)
    }

    /// The size of a queue or backlog at which its publishers are throttled.
    fn high_water(&self) -> InboxLimits {
        let InboxLimits { messages, bytes } = self.limits.halved();
        InboxLimits {
            messages: messages.min(THROTTLE_AT.messages),
            bytes: bytes.min(self.memory.scale_len(THROTTLE_AT.bytes)),
        }
    }

    /// Whether the limits are reached, either by an account's queue, or by the backlog of the
    /// stream for which [`push`](Self::push) has last advised throttling.
    pub(crate) fn is_full(&self, account: AccountId) -> bool {
        let Some(queue) = self.queues.get(account.index()) else { return false };
        let backlog = queue.congested.and_then(|stream| self.backlogs.get(&stream.subscription));
        queue.reaches(self.limits) || backlog.is_some_and(|backlog| reaches(backlog, self.limits))
    }

    /// Queues or rejects a message. Returns whether its publisher should be throttled.
    pub(crate) fn push(&mut self, message: Delivered) -> bool {
        if JetStream::is_replication(&message) {
            self.replication.push_back(message);
            return false;
        }
        let account = message.account;
        let high_water = self.high_water();
        if self.queues.len() <= account.index() {
            self.queues.resize_with(account.index() + 1, Queue::default);
        }
        let queue = &mut self.queues[account.index()];
        let stream =
            Congested { subscription: message.subscription, has_reply: message.reply.is_some() };
        let backlog =
            self.backlogs.get(&stream.subscription).filter(|backlog| backlog.account == account);
        let bytes = queue.bytes + backlog.map_or(0, |backlog| backlog.bytes);
        let messages = queue.messages.len() + backlog.map_or(0, |backlog| backlog.messages);
        // False for a publish with a reply subject to a stuck stream, which is rejected at the
        // limit instead of throttled.
        let may_wait = !(stream.has_reply && backlog.is_some_and(|backlog| backlog.is_stuck));
        let is_rejected = if may_wait {
            bytes >= self.limits.bytes.saturating_add(HEADROOM)
        } else {
            messages >= self.limits.messages || bytes >= self.limits.bytes
        };
        if is_rejected {
            self.rejected.push(Delivered { header_len: 0, body: Box::default(), ..message });
        } else {
            if queue.messages.is_empty() {
                self.active.push_back(account);
            }
            queue.bytes += message.memory_size();
            queue.messages.push_back(message);
            self.len += 1;
        }
        let is_congested = may_wait && backlog.is_some_and(|backlog| reaches(backlog, high_water));
        let throttles = is_congested || queue.reaches(high_water);
        if throttles {
            queue.congested = is_congested.then_some(stream);
        }
        throttles
    }

    /// Dequeues the next message of an account that is not blocked.
    pub(crate) fn pop(&mut self, is_blocked: impl Fn(AccountId) -> bool) -> Option<Delivered> {
        if self.streak >= QUANTUM {
            self.end_quantum();
        }
        let skipped = self.active.iter().position(|account| !is_blocked(*account))?;
        if skipped > 0 {
            self.active.rotate_left(skipped);
            self.streak = 0;
        }
        let queue = &mut self.queues[self.active[0].index()];
        let mut message = queue.messages.pop_front().expect("active accounts have messages");
        queue.bytes -= message.memory_size();
        queue.served += 1;
        if queue.discarded.get(&message.subscription).is_some_and(|last| queue.served <= *last) {
            message.subscription = JetStreamSubscription::Discarded.id();
        }
        self.len -= 1;
        self.streak += 1;
        if queue.messages.is_empty() {
            queue.messages.shrink_to(THROTTLE_AT.messages);
            queue.discarded.clear();
            self.active.pop_front();
            self.streak = 0;
        }
        Some(message)
    }

    /// Marks the queued messages of a subscription as discarded, without scanning the queue.
    pub(super) fn discard(&mut self, account: AccountId, subscription: InternalId) {
        if let Some(queue) = self.queues.get_mut(account.index())
            && !queue.messages.is_empty()
        {
            queue.discarded.insert(subscription, queue.served + queue.messages.len() as u64);
        }
    }

    /// Moves the account that is being served behind the others.
    pub(crate) fn end_quantum(&mut self) {
        if std::mem::take(&mut self.streak) > 0 {
            self.active.rotate_left(1);
        }
    }

    pub(crate) fn pop_replication(&mut self) -> Option<Delivered> {
        self.replication.pop_front()
    }

    /// The messages rejected since the last call, without their bodies.
    pub(crate) fn take_rejected(&mut self) -> Vec<Delivered> {
        std::mem::take(&mut self.rejected)
    }

    /// Throttles a publisher as [`push`](Self::push) advised. Returns false if it already was.
    pub(crate) fn throttle(
        &mut self,
        publisher: PublisherId,
        cause: Congestion,
        now: Time,
    ) -> bool {
        let queue = &self.queues[cause.account.index()];
        let position = queue.served + queue.messages.len() as u64;
        let stream = queue.congested.and_then(|stream| {
            let backlog = self.backlogs.get(&stream.subscription)?;
            // Any message in the account's queue may still enter this backlog ahead of the
            // publisher's last message, so count them all.
            Some((stream, backlog.served + (backlog.messages + queue.messages.len()) as u64))
        });
        if let Some(throttled) = self.throttled.get_mut(&(publisher, cause)) {
            throttled.position = position;
            throttled.stream = stream;
            return false;
        }
        let progress = (queue.served, now);
        let throttled = ThrottledPublisher { progress, has_given_up: false, position, stream };
        self.throttled.insert((publisher, cause), throttled);
        true
    }

    /// When [`take_released`](Self::take_released) must be called even if nothing moves.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let waiting = self.throttled.iter();
        waiting
            .filter(|((_, cause), throttled)| cause.is_shared && !throttled.has_given_up)
            .map(|(_, throttled)| throttled.progress.1 + SHARED_PATIENCE)
            .min()
    }

    /// Removes and returns the throttled publishers that may continue.
    pub(crate) fn take_released(&mut self, now: Time) -> Vec<(PublisherId, Congestion)> {
        let mut released = Vec::new();
        if self.throttled.is_empty() {
            return released;
        }
        let low_water = self.high_water().halved();
        self.throttled.retain(|&(publisher, cause), throttled| {
            let queue = &self.queues[cause.account.index()];
            let stream = throttled.stream.and_then(|(stream, position)| {
                Some((stream, position, self.backlogs.get(&stream.subscription)?))
            });
            // A paused route delays other accounts, so it goes on as soon as there is room.
            let mark = if cause.is_full { self.limits } else { low_water };
            // Release a publisher once its own last message has been served, even if the queue is
            // still long. Other publishers can keep the queue above the low-water mark, which would
            // starve this one. But once a quarter of the headroom is in use, keep the publisher
            // waiting, or its next messages could use up the rest and be rejected.
            let bytes_max = self.limits.bytes.saturating_add(HEADROOM / 4);
            let is_served = queue.served >= throttled.position && queue.bytes < bytes_max;
            let waits_for_stream = stream.is_some_and(|(stream, position, backlog)| {
                let is_served = backlog.served >= position && backlog.bytes < bytes_max;
                let is_exempt = stream.has_reply && backlog.is_stuck;
                reaches(backlog, mark) && !is_served && !is_exempt
            });
            let waits = (queue.reaches(mark) && !is_served) || waits_for_stream;

            let served = stream.map_or(queue.served, |(_, _, backlog)| backlog.served);
            let has_moved = served != throttled.progress.0;
            if has_moved {
                throttled.progress = (served, now);
            }
            if throttled.has_given_up {
                return waits && !has_moved;
            }
            throttled.has_given_up =
                cause.is_shared && now - throttled.progress.1 >= SHARED_PATIENCE;
            if !waits || throttled.has_given_up {
                released.push((publisher, cause));
            }
            waits
        });
        released
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_base::ids::ShardId;
    use ringmesh_ring::Token;

    use super::*;

    const A: AccountId = AccountId(2);
    const B: AccountId = AccountId(3);
    const LOCAL: Congestion =
        Congestion { account: A, published_in: A, is_shared: false, is_full: false };
    const SHARED: Congestion = Congestion { is_shared: true, ..LOCAL };
    const PUBLISHER: PublisherId = PublisherId { shard: ShardId(0), token: Token::new(1, 1) };
    const START: Time = Time::ZERO;

    fn message(account: AccountId) -> Delivered {
        Delivered {
            subscription: JetStreamSubscription::Api.id(),
            account,
            subject: Box::default(),
            reply: None,
            header_len: 0,
            body: Box::default(),
            requester: None,
            traced: None,
            principal: ringmesh_auth::permissions::Principal::User,
        }
    }

    #[test]
    fn a_backlog_delays_another_account_by_one_quantum_at_most() {
        let mut inbox = Inbox::default();
        for account in [A; 1000].into_iter().chain([B]) {
            inbox.push(message(account));
        }
        let mut served = std::iter::from_fn(|| inbox.pop(|_| false));
        assert_eq!(served.position(|message| message.account == B), Some(QUANTUM));
        assert!(!inbox.has_work(|account| account == A));
        inbox.push(message(B));
        assert_eq!(inbox.pop(|account| account == A).map(|message| message.account), Some(B));
    }

    #[test]
    fn the_backlog_of_a_stream_holds_up_only_its_own_publishers() {
        let mut inbox = Inbox::new(InboxLimits { messages: 100, ..InboxLimits::default() });
        let subscription = JetStreamSubscription::Stream(0).id();
        let silent = Delivered { subscription, ..message(A) };
        let request = Delivered { reply: Some(Box::default()), ..silent.clone() };
        let [first, second] =
            [1, 2].map(|index| PublisherId { shard: ShardId(0), token: Token::new(index, 1) });
        let backlog = StreamBacklog {
            subscription,
            account: A,
            messages: 100,
            bytes: 0,
            served: 0,
            is_stuck: false,
        };
        inbox.set_backlogs([backlog].into_iter());
        assert!(!inbox.push(message(A)));
        assert!(inbox.push(silent) && inbox.throttle(first, LOCAL, START));
        assert!(inbox.push(request.clone()) && inbox.throttle(second, LOCAL, START));
        assert!(inbox.take_rejected().is_empty() && inbox.take_released(START).is_empty());

        inbox.set_backlogs([StreamBacklog { is_stuck: true, ..backlog }].into_iter());
        assert_eq!(inbox.take_released(START), [(second, LOCAL)]);
        assert!(!inbox.push(request));
        assert_eq!(inbox.take_rejected().len(), 1);
        inbox.set_backlogs(std::iter::empty());
        assert_eq!(inbox.take_released(START), [(first, LOCAL)]);
    }

    /// An inbox whose queue for `A` is beyond its limit.
    fn overfull() -> Inbox {
        let mut inbox = Inbox::new(InboxLimits { messages: 4, ..InboxLimits::default() });
        (0..5).for_each(|_| _ = inbox.push(message(A)));
        assert!(inbox.is_full(A) && inbox.take_rejected().is_empty());
        inbox
    }

    #[test]
    fn a_publisher_that_keeps_a_queue_full_starves_nobody() {
        let mut inbox = overfull();
        assert!(inbox.throttle(PUBLISHER, LOCAL, START));
        for _ in 0..5 {
            assert_eq!(inbox.take_released(START), []);
            inbox.pop(|_| false);
            inbox.push(message(A));
        }
        assert_eq!(inbox.take_released(START), [(PUBLISHER, LOCAL)]);
    }

    #[test]
    fn a_route_is_paused_only_while_the_queue_is_at_its_limit() {
        let (mut inbox, full) = (overfull(), Congestion { is_full: true, ..SHARED });
        assert!(inbox.throttle(PUBLISHER, SHARED, START) && inbox.throttle(PUBLISHER, full, START));
        (0..2).for_each(|_| _ = inbox.pop(|_| false));
        assert_eq!(inbox.take_released(START), [(PUBLISHER, full)]);
    }

    #[test]
    fn a_queue_that_stands_still_does_not_stop_a_route_or_an_exporter_for_good() {
        let mut inbox = overfull();
        assert!(
            inbox.throttle(PUBLISHER, LOCAL, START) && inbox.throttle(PUBLISHER, SHARED, START)
        );
        let end = START + SHARED_PATIENCE;
        assert_eq!(inbox.next_deadline(), Some(end));
        assert_eq!(inbox.take_released(end), [(PUBLISHER, SHARED)]);
        assert!(!inbox.throttle(PUBLISHER, SHARED, end) && inbox.next_deadline().is_none());
        inbox.pop(|_| false);
        assert_eq!(inbox.take_released(end), []);
        assert!(inbox.throttle(PUBLISHER, SHARED, end), "it waits again once the queue moves");
    }
}
