//! Open-loop load: messages are sent on a fixed schedule, and latency is measured from the
//! scheduled time.
//!
//! A late publisher sends all due messages in one write, as client libraries do. Their queuing time
//! is included in the histogram, which avoids coordinated omission.
//!
//! Invariant: timestamps increase strictly, so duplicates and reordering are detected.

use crate::args::Wait;
use crate::client::{Client, PONG};
use crate::error::Fault;
use crate::failover::Failover;
use crate::interrupt;
use crate::latency::Latencies;
use crate::progress::Progress;
use crate::recorder::{Recorded, Recorder};
use crate::sys::{self, Interest, Poller, SECOND_NS};
use crate::variety::Variety;

/// Maximum bytes per write.
const BURST_BYTES_MAX: usize = 64 << 10;
/// The timestamp at the start of each payload.
const STAMP_BYTES: usize = 8;
/// How often a spinning generator checks the publisher for PINGs.
const PING_CHECK_NS: u64 = 20_000_000;
/// The maximum sleep between timeout checks.
const SLEEP_NS_MAX: u64 = 100_000_000;
/// The sleep while the socket is full.
const BLOCKED_SLEEP_NS: u64 = 200_000;

/// When each message is due.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    start_ns: u64,
    gap_ns: f64,
    /// Messages that are due together.
    burst: u64,
    /// Messages in all.
    pub(crate) count: u64,
}

impl Plan {
    /// `rate` messages a second for `duration_ns`, from `start_ns` on; at least one message.
    pub(crate) fn new(start_ns: u64, rate: f64, duration_ns: u64) -> Self {
        let gap_ns = SECOND_NS as f64 / rate;
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "saturates")]
        let count = ((duration_ns as f64 / gap_ns).round() as u64).max(1);
        Self { start_ns, gap_ns, burst: 1, count }
    }

    /// `count` messages that are all due at the start.
    pub(crate) fn at_once(count: u64) -> Self {
        Self { start_ns: 0, gap_ns: 0.0, burst: 1, count }
    }

    /// The same average rate, in groups of `burst` messages. `burst` must not be zero.
    pub(crate) fn in_bursts(self, burst: u64) -> Self {
        Self { burst, ..self }
    }

    pub(crate) fn starting_at(self, start_ns: u64) -> Self {
        Self { start_ns, ..self }
    }

    /// The time of message `number`, counted from 0; each is computed anew, so that no error adds
    /// up.
    #[inline]
    pub(crate) fn due_ns(&self, number: u64) -> u64 {
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "saturates")]
        let offset = ((number - number % self.burst) as f64 * self.gap_ns) as u64;
        self.start_ns + offset
    }

    /// Messages due before this time warm up: the first tenth.
    fn recorded_from_ns(&self) -> u64 {
        self.due_ns(self.count / 10)
    }

    fn end_ns(&self) -> u64 {
        self.due_ns(self.count)
    }
}

/// A subscriber and the order of its deliveries.
pub(crate) struct Subscriber {
    pub(crate) client: Client,
    stamp: u64,
    disordered: u64,
}

impl Subscriber {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, stamp: 0, disordered: 0 }
    }

    /// Reads once and records; adds the messages that came to `delivered`.
    #[inline]
    fn receive(
        &mut self,
        recorded_from: u64,
        latencies: &mut Recorder,
        delivered: &mut u64,
    ) -> Result<(), Fault> {
        if !self.client.receive()? {
            return Ok(());
        }
        let Self { client, stamp, disordered } = self;
        client.take_messages(|message| {
            let sent = stamp_of(message.payload())?;
            *disordered += u64::from(sent <= *stamp);
            *stamp = sent;
            *delivered += 1;
            let now = sys::now_ns();
            latencies.record(now, now.saturating_sub(sent), sent < recorded_from);
            Ok(())
        })?;
        self.client.answer_pings()
    }
}

fn stamp_of(body: &[u8]) -> Result<u64, Fault> {
    let stamp = body.first_chunk::<STAMP_BYTES>();
    let wrong = || Fault::Protocol("a message that this program did not publish".into());
    stamp.map(|bytes| u64::from_le_bytes(*bytes)).ok_or_else(wrong)
}

/// The messages of one write.
struct Burst<'a> {
    subject: &'a str,
    body: &'a [u8],
    variety: Variety,
    bytes: Vec<u8>,
    written: usize,
    /// Whether the last write was short.
    blocked: bool,
}

impl<'a> Burst<'a> {
    fn new(subject: &'a str, body: &'a [u8], variety: Variety) -> Self {
        Self { subject, body, variety, bytes: Vec::new(), written: 0, blocked: false }
    }

    fn has_capacity(&self) -> bool {
        let fits = self.bytes.len() + self.body.len() <= BURST_BYTES_MAX;
        self.is_empty() || (self.written == 0 && fits)
    }

    fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    fn push(&mut self, number: u64, stamp: u64) {
        let at = self.variety.encode(&mut self.bytes, self.subject, number, self.body);
        self.bytes[at..at + STAMP_BYTES].copy_from_slice(&stamp.to_le_bytes());
    }

    fn send(&mut self, publisher: &mut Client) -> Result<(), Fault> {
        if self.is_empty() {
            return Ok(());
        }
        self.written += publisher.send(&self.bytes[self.written..])?;
        self.blocked = self.written < self.bytes.len() || publisher.has_unsent();
        if !self.blocked {
            self.bytes.clear();
            self.written = 0;
        }
        Ok(())
    }
}

/// How late the generator has sent its messages, apart from the delay that the server has caused.
///
/// A server that stops reading for 50 ms makes every message of that time late. Such messages are
/// *held back*. If they counted as lag, an overloaded server would look like a slow generator.
pub(crate) struct SendLag {
    /// The end of the warm-up.
    recorded_from_ns: u64,
    /// The last time at which the socket could not take a whole burst.
    socket_full_at_ns: Option<u64>,
    /// For each message that was not held back, the time from being due to being sent.
    pub(crate) lags: Latencies,
    /// The number of messages that were overdue while the socket was full.
    pub(crate) held_back: u64,
}

impl SendLag {
    fn new(recorded_from_ns: u64) -> Self {
        Self { recorded_from_ns, socket_full_at_ns: None, lags: Latencies::new(), held_back: 0 }
    }

    fn was_held_back(&self, due_ns: u64) -> bool {
        self.socket_full_at_ns.is_some_and(|full_at_ns| due_ns <= full_at_ns)
    }

    /// The time from which a message's latency counts. When a full socket has room again, all that
    /// fell due meanwhile is sent at once. Counting from that send would hide the server's stall.
    fn counts_from(&self, wait: Wait, due_ns: u64, sent_ns: u64) -> u64 {
        match wait {
            Wait::Sleep if !self.was_held_back(due_ns) => sent_ns,
            Wait::Sleep | Wait::Spin => due_ns,
        }
    }

    #[inline]
    fn record(&mut self, due_ns: u64, sent_ns: u64) {
        if due_ns < self.recorded_from_ns {
            return;
        }
        if self.was_held_back(due_ns) {
            self.held_back += 1;
        } else {
            self.lags.record(sent_ns - due_ns);
        }
    }
}

/// The settings that an open loop needs besides its connections.
pub(crate) struct Pace<'a> {
    pub(crate) subject: &'a str,
    pub(crate) body: &'a [u8],
    pub(crate) variety: Variety,
    pub(crate) rate: f64,
    pub(crate) duration_ns: u64,
    pub(crate) lost_after_ns: u64,
    pub(crate) wait: Wait,
}

/// The result of an open loop.
pub(crate) struct Outcome {
    pub(crate) sent: u64,
    pub(crate) delivered: u64,
    pub(crate) latencies: Recorded,
    pub(crate) send_lag: SendLag,
    pub(crate) failover: Failover,
    /// Why the run ended early, or else messages lost or disordered.
    pub(crate) fault: Option<Fault>,
}

/// Publishes on schedule, and receives until all messages have arrived or the timeout expires.
///
/// # Errors
/// If epoll is unavailable. What goes wrong during the run is in the [`Outcome`].
pub(crate) fn run(
    pace: &Pace<'_>,
    publisher: &mut Client,
    subscribers: &mut [Subscriber],
    latencies: Recorder,
    progress: &Progress,
) -> Result<Outcome, Fault> {
    let mut poller = Poller::new().map_err(Fault::os("epoll"))?;
    let watch = |client: &Client, key| {
        poller.add(client.socket(), key, Interest::Read).map_err(Fault::os("epoll"))
    };
    for (key, subscriber) in subscribers.iter_mut().enumerate() {
        subscriber.disordered = 0;
        watch(&subscriber.client, key)?;
    }
    watch(publisher, subscribers.len())?;
    let plan = Plan::new(sys::now_ns(), pace.rate, pace.duration_ns);
    let mut open_loop = Loop {
        pace,
        plan,
        publisher,
        subscribers,
        burst: Burst::new(pace.subject, pace.body, pace.variety),
        sent: 0,
        delivered: 0,
        stamp: 0,
        ping_checked_ns: 0,
        latencies,
        send_lag: SendLag::new(plan.recorded_from_ns()),
        failover: Failover::new(pace.lost_after_ns),
    };
    loop {
        let turned = open_loop.turn_until_done(&mut poller, progress);
        let Err(fault) = turned else { return Ok(open_loop.outcome(None)) };
        if let Err(fault) = open_loop.fail_over(&poller, fault) {
            return Ok(open_loop.outcome(Some(fault)));
        }
    }
}

struct Loop<'a> {
    pace: &'a Pace<'a>,
    plan: Plan,
    publisher: &'a mut Client,
    subscribers: &'a mut [Subscriber],
    burst: Burst<'a>,
    /// Messages put into bursts.
    sent: u64,
    /// Messages received by all subscribers together.
    delivered: u64,
    /// The last stamp given.
    stamp: u64,
    ping_checked_ns: u64,
    latencies: Recorder,
    send_lag: SendLag,
    failover: Failover,
}

impl Loop<'_> {
    /// Replaces the connection that `fault` has ended. The schedule goes on meanwhile.
    fn fail_over(&mut self, poller: &Poller, fault: Fault) -> Result<(), Fault> {
        let subscribers = self.subscribers.iter_mut().map(|subscriber| &mut subscriber.client);
        let key =
            self.failover.replace(subscribers.chain([&mut *self.publisher]), poller, fault)?;
        if key == self.subscribers.len() {
            // The old server may have taken any part of the burst, so it is not sent again.
            self.burst = Burst::new(self.pace.subject, self.pace.body, self.pace.variety);
        }
        // Messages that were due before now have waited for the failover.
        self.send_lag.socket_full_at_ns = Some(sys::now_ns());
        Ok(())
    }

    fn turn_until_done(&mut self, poller: &mut Poller, progress: &Progress) -> Result<(), Fault> {
        let wanted = self.plan.count * self.subscribers.len() as u64;
        let give_up_ns = self.plan.end_ns() + self.pace.lost_after_ns;
        while self.delivered < wanted || !self.burst.is_empty() {
            let now = sys::now_ns();
            if now > give_up_ns {
                break;
            }
            interrupt::check()?;
            self.publish_due(now)?;
            progress.set(self.sent);
            match self.pace.wait {
                Wait::Spin => self.receive_spinning(poller, now)?,
                Wait::Sleep => self.receive_ready(poller, self.sleep_ns(now))?,
            }
        }
        Ok(())
    }

    fn publish_due(&mut self, now: u64) -> Result<(), Fault> {
        if self.burst.is_empty() && self.publisher.owes_pong() {
            self.answer_ping()?;
        }
        if self.burst.blocked {
            self.send_lag.socket_full_at_ns = Some(now);
        }
        while self.sent < self.plan.count && self.burst.has_capacity() {
            let due = self.plan.due_ns(self.sent);
            if due > now {
                break;
            }
            self.send_lag.record(due, now);
            self.stamp = self.send_lag.counts_from(self.pace.wait, due, now).max(self.stamp + 1);
            self.burst.push(self.sent, self.stamp);
            self.sent += 1;
        }
        self.burst.send(self.publisher)
    }

    /// Between two bursts, so never inside a message.
    fn answer_ping(&mut self) -> Result<(), Fault> {
        if self.publisher.take_pong() {
            self.publisher.send_all(PONG)?;
        }
        Ok(())
    }

    fn sleep_ns(&self, now: u64) -> u64 {
        if !self.burst.is_empty() {
            return BLOCKED_SLEEP_NS;
        }
        if self.sent == self.plan.count {
            return SLEEP_NS_MAX;
        }
        self.plan.due_ns(self.sent).saturating_sub(now).min(SLEEP_NS_MAX)
    }

    /// Polls a single subscriber directly, and several through epoll.
    fn receive_spinning(&mut self, poller: &mut Poller, now: u64) -> Result<(), Fault> {
        if let [only] = &mut *self.subscribers {
            let recorded_from = self.plan.recorded_from_ns();
            only.receive(recorded_from, &mut self.latencies, &mut self.delivered)?;
            if now - self.ping_checked_ns < PING_CHECK_NS {
                return Ok(());
            }
            self.ping_checked_ns = now;
        }
        self.receive_ready(poller, 0)
    }

    fn receive_ready(&mut self, poller: &mut Poller, timeout_ns: u64) -> Result<(), Fault> {
        let recorded_from = self.plan.recorded_from_ns();
        for ready in poller.wait(timeout_ns).map_err(Fault::os("epoll"))? {
            match self.subscribers.get_mut(ready.key) {
                Some(subscriber) => {
                    subscriber.receive(recorded_from, &mut self.latencies, &mut self.delivered)?;
                }
                None => {
                    self.publisher.receive()?;
                    self.publisher.take_messages(|_| Ok(()))?;
                }
            }
        }
        Ok(())
    }

    fn outcome(self, ended_by: Option<Fault>) -> Outcome {
        let wanted = self.plan.count * self.subscribers.len() as u64;
        let disordered: u64 = self.subscribers.iter().map(|one| one.disordered).sum();
        let fault = if ended_by.is_some() {
            ended_by
        } else if self.delivered < wanted {
            Some(Fault::Lost { received: self.delivered, wanted })
        } else if disordered > 0 || self.delivered > wanted {
            Some(Fault::Disordered { messages: disordered.max(self.delivered - wanted) })
        } else {
            None
        };
        let Self { sent, delivered, latencies, send_lag, failover, .. } = self;
        Outcome { sent, delivered, latencies: latencies.finish(), send_lag, failover, fault }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stream::tests::stalled;

    #[test]
    fn a_plan_keeps_its_rate_without_drift() {
        let plan = Plan::new(1000, 3.0, 2 * SECOND_NS);
        assert_eq!(plan.count, 6);
        assert_eq!(plan.due_ns(0), 1000);
        assert_eq!(plan.due_ns(3), 1000 + SECOND_NS);
        assert_eq!(plan.due_ns(3_000_000), 1000 + 1_000_000 * SECOND_NS);
        assert_eq!(Plan::new(0, 0.1, SECOND_NS).count, 1);
    }

    #[test]
    fn a_burst_is_due_with_its_first_message() {
        let plan = Plan::new(0, 10.0, 2 * SECOND_NS).in_bursts(10).starting_at(5);
        assert_eq!([0, 9, 10].map(|number| plan.due_ns(number)), [5, 5, 5 + SECOND_NS]);
    }

    #[test]
    fn the_first_tenth_is_not_recorded() {
        let plan = Plan::new(0, 1000.0, SECOND_NS);
        assert_eq!(plan.recorded_from_ns(), SECOND_NS / 10);
        assert_eq!(plan.end_ns(), SECOND_NS);
    }

    #[test]
    fn a_burst_holds_stamped_messages_side_by_side() {
        let mut burst = Burst::new("a", b"01234567rest", Variety::default());
        burst.push(0, 1);
        burst.push(1, u64::MAX);
        let sent = &burst.bytes;
        let expected = [&b"PUB a 12\r\n"[..], &1u64.to_le_bytes(), b"rest\r\n"].concat();
        assert_eq!(&sent[..expected.len()], expected);
        assert_eq!(stamp_of(&sent[expected.len() + 10..]).unwrap(), u64::MAX);
        assert!(burst.has_capacity() && !burst.is_empty());
    }

    #[test]
    fn a_burst_of_large_messages_holds_one() {
        let mut burst = Burst::new("a", &[b'x'; BURST_BYTES_MAX + 1], Variety::default());
        assert!(burst.has_capacity());
        burst.push(0, 1);
        assert!(!burst.has_capacity());
    }

    #[test]
    fn tls_burst_is_complete_only_when_flushed() {
        let (stream, _silence) = stalled();
        let mut publisher = Client::over(stream);
        let mut burst = Burst::new("a", &[b'x'; 1000], Variety::default());
        while !publisher.has_unsent() {
            burst.push(0, 1);
            burst.send(&mut publisher).unwrap();
            assert_eq!(burst.is_empty(), !publisher.has_unsent());
        }
        assert!(!burst.has_capacity());
    }

    #[test]
    fn a_message_that_waited_for_the_server_is_not_the_generators_lag() {
        let mut send_lag = SendLag::new(100);
        send_lag.record(99, 900);
        send_lag.socket_full_at_ns = Some(1000);
        send_lag.record(100, 1010);
        send_lag.record(1005, 1010);
        assert_eq!((send_lag.held_back, send_lag.lags.len()), (1, 1));
        assert_eq!(send_lag.lags.max_us(), 0.005);
    }

    #[test]
    fn a_sleeping_generator_counts_the_wait_for_a_socket_that_has_room_again() {
        let mut send_lag = SendLag::new(0);
        send_lag.socket_full_at_ns = Some(1000);
        let counts_from = |wait, due_ns| send_lag.counts_from(wait, due_ns, 1010);
        assert_eq!(counts_from(Wait::Sleep, 100), 100);
        assert_eq!(counts_from(Wait::Sleep, 1005), 1010);
        assert_eq!(counts_from(Wait::Spin, 1005), 1005);
    }

    #[test]
    fn a_foreign_message_is_noticed() {
        assert!(stamp_of(b"short").is_err());
    }
}
