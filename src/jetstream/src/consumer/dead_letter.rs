//! Dead letters: the option `ringmesh.dead_letter`.
//!
//! With this option, a message that workers cannot process is moved to another stream instead of
//! being dropped. A message that reaches `max_deliver` or is terminated has *failed*. The leader
//! records the [`Failure`], and once that has committed publishes a copy, the *dead letter*, like
//! any other publisher, under the [prefix](crate::stream::options) of its stream. The PubAck of the
//! copy acknowledges the original. Until then the original is pending, without a deadline.
//!
//! For example, the prefix is `dead`, and message 7 on `orders.new` is terminated. The leader
//! publishes it to `dead.orders.new`, and retries after 1, 2, 4 and up to 30 seconds until a stream
//! confirms the copy. Only then does message 7 count as acknowledged.
//!
//! A copy that is too large for its target can never be stored. If the consumer kept trying, any
//! publisher could fill `max_ack_pending` with large messages. The original is therefore *set
//! aside*: it stays in its stream as an *exhausted* message, like a message that reaches
//! `max_deliver` without this option. It blocks no other message, and an operator can *redrive* it,
//! that is, have the consumer deliver it again.
//!
//! # Invariants
//!
//! - Every attempt, by any leader, gives the copy the same `Nats-Msg-Id`, because the id consists
//!   of committed state only. The target stream therefore stores it once within its duplicate
//!   window.
//! - No client of Ringmesh can publish to the reply subject of a copy, or use it as its own
//!   ([`Namespace::DeadLetterAck`]). Nor can a leaf node that is not trusted with it. The consumer
//!   can therefore trust a PubAck on that subject, and a stream can trust that a message with that
//!   reply subject is a copy.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use ringmesh_auth::permissions::Principal;
use ringmesh_auth::permissions::namespace::Namespace;
use ringmesh_base::ids::AccountId;
use ringmesh_base::report::DeadLetterMetrics;
use ringmesh_base::throttle::Throttle;
use ringmesh_proto::headers;
use ringmesh_ring::{Time, WallTime};
use ringmesh_routing::router::Delivered;
use ringmesh_storage::Partition;
use serde::{Deserialize, Serialize};

use super::Consumer;
use super::state::{Change, Progress};
use super::table::Consumers;
use crate::bus::{Destination, Subscription};
use crate::core::{Core, MESSAGE_VISITS};
use crate::error::{ApiError, Cause, HEADERS_TOO_LARGE, MESSAGE_TOO_LARGE};
use crate::operation::GatedBus;
use crate::outbox::{Body, Outgoing};
use crate::quotas::{Permit, Resource};
use crate::stream::bodies::{LoadedMessage, Wait};
use crate::stream::headers::{extend_headers, line, number};
use crate::stream::log::MessageLog;
use crate::time::unix_nanos;

/// The most copies of one consumer that may await their PubAck, and their total size in bytes. The
/// last copy may take the total above that size.
const IN_FLIGHT_MAX: usize = 64;
const IN_FLIGHT_BYTES_MAX: usize = 8 << 20;
/// The delay between the first attempt and the second. It doubles with each attempt, up to the
/// maximum.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(30);
/// A copy that exceeds `max_payload` counts as too large after this many attempts without a reply.
/// Such a copy can reach any stream of the cluster, but a leaf node connection drops it without an
/// error.
const OVERSIZED_ATTEMPTS: u32 = 3;
/// The shortest time between two warnings of one kind about one consumer.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// A message that has already been copied this many times is not copied again. This ends cycles in
/// which streams send their dead letters to each other.
const HOPS_MAX: u64 = 8;
/// How many bytes are kept of the text of a TERM or of an error.
const TEXT_BYTES_MAX: usize = 256;
/// The memory of a failure, not counting its text, in bytes.
const FAILURE_BYTES: usize = 128;
const HOPS: &str = "Ringmesh-Dead-Hops";
/// The beginning of a copy's reply subject. It must lie below `$JS.`, which tells other servers
/// that the copy is no user's request. Suppose that a hub imports or maps `js.>` as the JetStream
/// API, and a stream on its leaf node has the dead letter prefix `js.STREAM.PURGE`. With any other
/// reply subject, the hub would execute the copy, although no publish permission has applied to it.
const REPLY_PREFIX: &str = "$JS.DEAD.";

/// The persistent record of a failed message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Failure {
    /// The date of the failure. It distinguishes the failures of a message that is redriven.
    #[serde(with = "unix_nanos")]
    pub(crate) at: WallTime,
    /// The text of the TERM; `None` if the message has reached `max_deliver`.
    pub(crate) term: Option<Box<str>>,
}

impl Failure {
    /// Whether the text could come from a TERM. A forged backup could otherwise add headers to the
    /// copy.
    pub(crate) fn is_valid(&self) -> bool {
        self.term.as_deref().is_none_or(|text| printable(text.as_bytes()) == text)
    }

    pub(crate) fn memory_size(&self) -> usize {
        FAILURE_BYTES + self.term.as_deref().map_or(0, str::len)
    }
}

/// A failed message, and this leader's attempts to copy it.
#[derive(Debug)]
struct Letter {
    failure: Failure,
    attempts: u32,
    /// The time of the next attempt, at which an attempt in flight also times out.
    due: Time,
    /// Whether an attempt has failed, so that the letter counts in the `blocked` metric.
    is_blocked: bool,
}

/// The failed messages of one consumer. Each is in either `queue` or `in_flight`.
#[derive(Debug)]
pub(super) struct DeadLetters {
    letters: BTreeMap<u64, Letter>,
    /// The due time and sequence of each message that waits for its next attempt.
    queue: BTreeSet<(Time, u64)>,
    /// The size of each copy that awaits its PubAck, by sequence.
    in_flight: BTreeMap<u64, usize>,
    /// The unguessable prefix of the copies' reply subjects. `None` while the consumer is not
    /// subscribed.
    inbox: Option<String>,
    metrics: DeadLetterMetrics,
    /// Why an attempt has failed.
    blocked: Warning,
    /// Why a message was set aside.
    oversized: Warning,
    /// Charges the memory of the failures to the account's quota.
    permit: Permit,
}

/// A log message whose rate is limited.
#[derive(Debug, Default)]
struct Warning {
    throttle: Throttle,
    /// The text, until it is logged.
    text: Option<String>,
}

impl Warning {
    fn raise(&mut self, seq: u64, problem: &str, now: Time) {
        if self.throttle.admit(now, WARNING_INTERVAL) {
            self.text = Some(format!("message {seq}: {problem}"));
        }
    }
}

impl DeadLetters {
    pub(super) fn new(account: &Permit) -> Self {
        Self {
            letters: BTreeMap::new(),
            queue: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            inbox: None,
            metrics: DeadLetterMetrics::default(),
            blocked: Warning::default(),
            oversized: Warning::default(),
            permit: account.sibling(Resource::FailureBytes),
        }
    }

    pub(super) fn insert(&mut self, seq: u64, failure: Failure) {
        self.remove(seq);
        self.permit.resize(self.permit.amount() + failure.memory_size());
        self.letters
            .insert(seq, Letter { failure, attempts: 0, due: Time::ZERO, is_blocked: false });
        self.queue.insert((Time::ZERO, seq));
    }

    pub(super) fn remove(&mut self, seq: u64) {
        let Some(letter) = self.letters.remove(&seq) else { return };
        self.queue.remove(&(letter.due, seq));
        self.in_flight.remove(&seq);
        self.metrics.blocked -= u64::from(letter.is_blocked);
        self.permit.resize(self.permit.amount() - letter.failure.memory_size());
    }

    /// Forgets all letters. The shard of `partition` frees their memory over the next turns.
    pub(super) fn discard(&mut self, partition: &Partition) {
        partition.discard(std::mem::take(&mut self.letters));
        partition.discard(std::mem::take(&mut self.queue));
        self.in_flight.clear();
        self.metrics.blocked = 0;
        self.permit.resize(0);
    }

    pub(super) fn contains(&self, seq: u64) -> bool {
        self.letters.contains_key(&seq)
    }

    pub(super) fn len(&self) -> usize {
        self.letters.len()
    }

    pub(super) fn save(&self, seqs: RangeInclusive<u64>, progress: &mut Progress) {
        let letters = self.letters.range(seqs);
        progress.failures = letters.map(|(seq, letter)| (*seq, letter.failure.clone())).collect();
    }

    /// Makes every letter due at once. Used when the prefix or the option has changed, or when
    /// replies may have been missed.
    pub(super) fn retry_all(&mut self) {
        self.in_flight.clear();
        self.queue = self.letters.keys().map(|seq| (Time::ZERO, *seq)).collect();
        for letter in self.letters.values_mut() {
            letter.attempts = 0;
            letter.due = Time::ZERO;
        }
    }

    /// The message whose copy is to be sent now.
    pub(super) fn next_due(&self, now: Time) -> Option<u64> {
        let (_, seq) = self.queue.first().filter(|(due, _)| *due <= now)?;
        let has_room = self.in_flight.len() < IN_FLIGHT_MAX
            && self.in_flight.values().sum::<usize>() < IN_FLIGHT_BYTES_MAX;
        has_room.then_some(*seq)
    }

    /// When the next copy times out or is retried. An attempt that is already due needs no timer:
    /// it waits for room, a commit or a disk read, and each of those wakes the consumer.
    pub(super) fn next_deadline(&self, now: Time) -> Option<Time> {
        let timeouts = self.in_flight.keys().map(|seq| self.letters[seq].due);
        timeouts.chain(self.queue.first().map(|(due, _)| *due)).filter(|due| *due > now).min()
    }

    /// Starts an attempt with a copy of `size` bytes.
    fn start(&mut self, seq: u64, size: usize, now: Time) {
        let letter = self.letters.get_mut(&seq).expect("a queued message has failed");
        self.queue.remove(&(letter.due, seq));
        letter.due = now + (RETRY_MIN * (1 << letter.attempts.min(8))).min(RETRY_MAX);
        letter.attempts = letter.attempts.saturating_add(1);
        self.in_flight.insert(seq, size);
    }

    /// Records that the attempt in flight for `seq`, if any, has failed, and queues the next
    /// attempt.
    fn fail(&mut self, seq: u64, problem: &str, now: Time) {
        if self.in_flight.remove(&seq).is_none() {
            return;
        }
        let letter = self.letters.get_mut(&seq).expect("a message in flight has failed");
        self.queue.insert((letter.due, seq));
        self.blocked.raise(seq, problem, now);
        self.metrics.blocked += u64::from(!std::mem::replace(&mut letter.is_blocked, true));
    }

    /// A message whose copy exceeds `max_payload`, and whose last attempt has had no reply in time.
    fn next_oversized(&self, max_payload: u32, now: Time) -> Option<u64> {
        self.in_flight.iter().find_map(|(seq, size)| {
            let Letter { attempts, due, .. } = self.letters[seq];
            (*size > max_payload as usize && attempts >= OVERSIZED_ATTEMPTS && due <= now)
                .then_some(*seq)
        })
    }

    /// Ends the attempts that have had no reply in time.
    fn expire(&mut self, now: Time) {
        let late = self.in_flight.keys().filter(|seq| self.letters[*seq].due <= now);
        for seq in late.copied().collect::<Vec<_>>() {
            self.fail(seq, "no stream has confirmed its copy", now);
        }
    }
}

/// The fields of a copy's reply subject,
/// `$JS.DEAD.<secret>.<stream slot>.<consumer slot>.<sequence>.<date of the failure>`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ReplySubject {
    pub(crate) stream: u32,
    consumer: u32,
    seq: u64,
    at: WallTime,
}

impl ReplySubject {
    pub(crate) fn parse(subject: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(subject).ok()?.strip_prefix(REPLY_PREFIX)?;
        let mut tokens = text.split('.').skip(1);
        Some(Self {
            stream: tokens.next()?.parse().ok()?,
            consumer: tokens.next()?.parse().ok()?,
            seq: tokens.next()?.parse().ok()?,
            at: WallTime::from_unix_nanos(tokens.next()?.parse().ok()?),
        })
    }
}

/// The reply of the stream that has received a copy.
#[derive(Default, Deserialize)]
#[serde(default)]
struct PubAck {
    stream: String,
    seq: u64,
    error: Option<Refusal>,
}

/// Why a stream has refused a copy, with the printable part of its description.
#[derive(Deserialize)]
#[serde(from = "ApiError")]
enum Refusal {
    /// The copy's subject, headers or body are too large.
    Size(String),
    /// The error concerns the stream, which would refuse the next copy too.
    Stream(String),
}

impl From<ApiError> for Refusal {
    fn from(error: ApiError) -> Self {
        let is_about_size =
            [MESSAGE_TOO_LARGE.err_code, HEADERS_TOO_LARGE.err_code].contains(&error.err_code);
        let problem = printable(error.description.as_bytes());
        if is_about_size { Self::Size(problem) } else { Self::Stream(problem) }
    }
}

/// Adapts the error for a publish with the reply subject `reply`, if that publish is a copy.
///
/// The consumer that sent the copy must tell a copy that can never be stored from a stream that has
/// a temporary problem. Two errors about the size of a message share their codes with unrelated
/// errors, so in the reply to a copy they get the code of [`MESSAGE_TOO_LARGE`].
pub(crate) fn recode(mut error: ApiError, account: AccountId, reply: &[u8]) -> ApiError {
    if matches!(error.cause(), Some(Cause::RecordTooLarge | Cause::InvalidSubject(_)))
        && Namespace::of(account, reply) == Namespace::DeadLetterAck
    {
        error.err_code = MESSAGE_TOO_LARGE.err_code;
    }
    error
}

/// Removes `Ringmesh-Dead-Hops` from a message that a stream receives, unless it is a copy.
/// Otherwise a publisher could exempt its message from becoming a dead letter.
pub(crate) fn strip_forged_hops(message: &mut Delivered) {
    let block = &message.body[..message.header_len as usize];
    let is_copy = |reply: &[u8]| Namespace::of(message.account, reply) == Namespace::DeadLetterAck;
    if headers::value(block, HOPS.as_bytes()).is_some()
        && !message.reply.as_deref().is_some_and(is_copy)
    {
        let (header_len, body) = headers::without(&message.body, message.header_len, HOPS);
        message.header_len = header_len;
        message.body = body.into();
    }
}

/// The beginning of a text from a peer, without control characters.
fn printable(text: &[u8]) -> String {
    // Read more than the maximum, because removing control characters shortens the text.
    let text = String::from_utf8_lossy(&text[..text.len().min(4 * TEXT_BYTES_MAX)]);
    let mut text = text.replace(char::is_control, "");
    while text.len() > TEXT_BYTES_MAX {
        text.pop();
    }
    text
}

/// What a copy says about its original.
struct Origin<'a> {
    stream: &'a str,
    consumer: &'a str,
    deliveries: u32,
    hops: u64,
    failure: &'a Failure,
}

/// Encodes the copy of a message, with its CR LF. Returns the header length and the body.
fn encode_copy(message: LoadedMessage<'_>, origin: &Origin<'_>) -> (u32, Vec<u8>) {
    let Origin { stream, consumer, deliveries, hops, failure } = origin;
    let seq = message.stored.seq;
    let reason = match &failure.term {
        Some(text) => format!("terminated: {text}"),
        None => "max_deliver".to_owned(),
    };
    let mut body = Vec::with_capacity(message.body.len() + 512);
    let header_len = extend_headers(&mut body, b"", |lines| {
        line(
            lines,
            "Nats-Msg-Id",
            &format!("{stream}.{consumer}.{seq}.{}", failure.at.unix_nanos()),
        );
        line(lines, "Ringmesh-Dead-Stream", stream);
        line(lines, "Ringmesh-Dead-Consumer", consumer);
        line(lines, "Ringmesh-Dead-Sequence", &seq.to_string());
        line(lines, "Ringmesh-Dead-Deliveries", &deliveries.to_string());
        line(lines, HOPS, &(hops + 1).to_string());
        line(lines, "Ringmesh-Dead-Reason", &reason);
        for original in headers::lines(message.headers()).filter(|line| !line.is_empty()) {
            // Rename the original's `Nats-` headers, so that the target does not apply an
            // expectation, a TTL or a roll-up again. Rename its `Ringmesh-Dead-` headers too, or a
            // publisher could forge the headers above.
            let has_prefix = |prefix: &[u8]| {
                let start = original.trim_ascii_start().get(..prefix.len());
                start.is_some_and(|start| start.eq_ignore_ascii_case(prefix))
            };
            if has_prefix(b"Nats-") || has_prefix(b"Ringmesh-Dead-") {
                lines.extend_from_slice(b"Ringmesh-Original-");
                lines.extend_from_slice(original.trim_ascii_start());
            } else {
                lines.extend_from_slice(original);
            }
            lines.extend_from_slice(b"\r\n");
        }
    });
    body.extend_from_slice(message.payload());
    body.extend_from_slice(b"\r\n");
    (header_len, body)
}

impl Consumer {
    /// The consumer's dead letter counters. `None` unless the consumer has the option.
    pub(crate) fn dead_letter_metrics(&self) -> Option<DeadLetterMetrics> {
        let metrics = self.state.dead_letters.as_ref().map(|dead| dead.metrics);
        self.options.dead_letter.then(|| metrics.unwrap_or_default())
    }

    /// Records the TERM of a message as a failure. Returns false if the message gets no copy, in
    /// which case the TERM acknowledges it.
    pub(super) fn fail_on_term(&mut self, core: &mut Core, seq: u64, text: &[u8]) -> bool {
        if self.state.has_failed(seq) {
            // Keep the first record, because the `Nats-Msg-Id` of the copy contains its date.
            return true;
        }
        let is_unacked = self.state.is_unacked(seq);
        if !self.options.dead_letter || !is_unacked {
            return false;
        }
        let mut text = printable(text);
        let permit = &self.state.dead_letters_mut().permit;
        if !permit.allows(permit.amount() + FAILURE_BYTES + text.len()) {
            // The account's quota is spent. The failure must be recorded, so only its text is lost.
            text.clear();
        }
        self.record(core, Change::Failed { seq, at: core.date(), term: Some(&text) });
        true
    }

    /// Gives up on a copy that is too large. Even after a TERM, the original is not acknowledged.
    fn set_aside(&mut self, core: &mut Core, seq: u64, problem: &str) {
        let dead = self.state.dead_letters_mut();
        dead.metrics.oversized += 1;
        dead.oversized.raise(seq, problem, core.now);
        self.record(core, Change::Exhausted { seq });
    }

    /// Notes that the consumer's subscriptions were removed.
    pub(crate) fn close_dead_letters(&mut self) {
        if let Some(dead) = &mut self.state.dead_letters {
            dead.inbox = None;
            dead.retry_all();
        }
    }

    /// Subscribes to the PubAcks of copies, if the consumer has the option or has had failures.
    /// Subscribing before the first failure gives the interest time to spread.
    pub(crate) fn open_dead_letters(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
    ) {
        if !self.options.dead_letter && self.state.dead_letters.is_none() {
            return;
        }
        if self.state.dead_letters_mut().inbox.is_none() {
            let inbox =
                format!("{REPLY_PREFIX}{}.{}.{}.", core.random_name(22), log.slot, self.slot);
            let id = bus.subscribe(
                log.account,
                &format!("{inbox}*.*"),
                None,
                Subscription::DeadLetterAck,
            );
            self.subscriptions.extend(id);
            self.state.dead_letters_mut().inbox = Some(inbox);
            self.wake(core, log.slot);
        }
    }

    /// Sends the copies that are due, until the work budget of this event loop iteration is spent.
    /// Returns the terminated messages that turn out to need no copy, and now count as
    /// acknowledged.
    pub(crate) fn send_dead_letters(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &mut MessageLog,
    ) -> Vec<u64> {
        self.open_dead_letters(core, bus, log);
        if self.state.dead_letters.is_none() {
            return Vec::new();
        }
        let max_payload = bus.max_payload();
        while let Some(seq) = self.state.dead_letters_mut().next_oversized(max_payload, core.now) {
            self.set_aside(core, seq, "its copy exceeds max_payload, and was not confirmed");
            self.wake(core, log.slot);
        }
        self.state.dead_letters_mut().expire(core.now);
        let mut acked = Vec::new();
        while let Some(seq) = self.state.dead_letters_mut().next_due(core.now) {
            if let Err(wait) = self.send_dead_letter(core, bus, log, seq, &mut acked) {
                self.park(core, log, wait);
                break;
            }
            core.spend_work(4 * MESSAGE_VISITS);
            if core.is_budget_spent() {
                self.wake(core, log.slot);
                break;
            }
        }
        self.log_dead_letter_warnings(log);
        acked
    }

    fn log_dead_letter_warnings(&mut self, log: &MessageLog) {
        let dead = self.state.dead_letters_mut();
        for (text, consequence) in [
            (dead.blocked.text.take(), "keeps trying"),
            (dead.oversized.text.take(), "leaves the message in its stream for a redrive"),
        ] {
            let Some(text) = text else { continue };
            let prefix = log.config.dead_letter_prefix();
            let place = prefix.map(|prefix| format!(" under '{prefix}.>'")).unwrap_or_default();
            tracing::warn!(
                "JetStream consumer '{} > {} > {}' cannot store a dead letter{place}, and \
                 {consequence}: {text}",
                log.account_name,
                log.config.name,
                self.name,
            );
        }
    }

    /// Makes one attempt to copy message `seq`. A message that turns out to need no copy may be
    /// added to `acked`. An `Err` is no failure: it says what the consumer must wait for first.
    fn send_dead_letter(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
        seq: u64,
        acked: &mut Vec<u64>,
    ) -> Result<(), Wait> {
        // The outbox keeps the stream's output until the changes before it have committed. Wait
        // while it is full: if nothing commits, the retries of all consumers would otherwise pile
        // up there.
        if log.commits.outbox.memory_size() >= IN_FLIGHT_BYTES_MAX {
            return Err(Wait::Commit);
        }
        // If the stream has removed the original meanwhile, there is nothing left to copy.
        let Some(stored) = log.messages.get(seq)? else {
            self.state.mark_acked(seq);
            self.log_removed(core, seq);
            self.wake(core, log.slot);
            return Ok(());
        };
        let is_intact = log.read_uncommitted_body(core, &stored)?;
        let message = LoadedMessage { stored: &stored, body: &core.body };
        let block = if is_intact { message.headers() } else { b"" };
        let hops = headers::value(block, HOPS.as_bytes()).and_then(number).unwrap_or(0);
        let failure = self.state.dead_letters_mut().letters[&seq].failure.clone();
        if !self.options.dead_letter || hops >= HOPS_MAX {
            // The option was removed, or the message has too many hops. The failure has the effect
            // that it would have had without the option.
            if failure.term.is_some() {
                self.state.mark_acked(seq);
                self.log_removed(core, seq);
                acked.push(seq);
            } else {
                self.record(core, Change::Exhausted { seq });
            }
            self.wake(core, log.slot);
            return Ok(());
        }
        let prefix = log.config.dead_letter_prefix();
        let subject = [prefix.unwrap_or_default().as_bytes(), b".", &stored.subject].concat();
        let problem = if !is_intact {
            Some("it is corrupt")
        } else if prefix.is_none() {
            Some("its stream no longer has ringmesh.dead_letter_prefix")
        } else if !bus.has_interest(log.account, &subject, None) {
            Some("no stream of the account has its subject")
        } else {
            None
        };
        if let Some(problem) = problem {
            let dead = self.state.dead_letters_mut();
            // Send nothing, but count a failed attempt, so that the next attempt is delayed.
            dead.start(seq, 0, core.now);
            dead.fail(seq, problem, core.now);
            return Ok(());
        }
        let origin = Origin {
            stream: &log.config.name,
            consumer: &self.name,
            deliveries: self.state.delivery_count(seq),
            hops,
            failure: &failure,
        };
        let (header_len, body) = encode_copy(message, &origin);
        let dead = self.state.dead_letters_mut();
        let inbox = dead.inbox.as_ref().expect("the consumer is subscribed");
        let reply = format!("{inbox}{seq}.{}", failure.at.unix_nanos());
        let to = Destination::new(Principal::Delivery, log.account, &subject);
        bus.request(Outgoing {
            to,
            reply: Some(reply.as_bytes()),
            header_len,
            body: Body::Borrowed(&body),
        });
        dead.start(seq, body.len() - "\r\n".len(), core.now);
        Ok(())
    }
}

impl Consumers {
    /// Repeats all attempts at once, because the stream in this slot has a new prefix.
    pub(crate) fn retry_dead_letters(&mut self, core: &mut Core, stream: u32) {
        core.spend_work(self.len());
        for consumer in self.iter_mut() {
            if let Some(dead) = &mut consumer.state.dead_letters {
                dead.retry_all();
                consumer.wake(core, stream);
            }
        }
    }

    /// Handles the reply to a copy. Returns the message that now counts as acknowledged.
    ///
    /// A reply that is neither a PubAck nor a JetStream error is ignored. Ringmesh keeps its own
    /// clients from publishing to the reply subject, but a connected nats-server does not.
    pub(crate) fn on_dead_letter_reply(
        &mut self,
        core: &mut Core,
        log: &MessageLog,
        message: &Delivered,
    ) -> Option<u64> {
        let ReplySubject { consumer, seq, at, .. } = ReplySubject::parse(&message.subject)?;
        let consumer = self.get_mut(consumer)?;
        let dead = consumer.state.dead_letters.as_mut()?;
        // The slots may have been reused, or the message redriven, while the reply was queued.
        let is_current =
            dead.inbox.as_ref().is_some_and(|inbox| message.subject.starts_with(inbox.as_bytes()))
                && dead.letters.get(&seq).is_some_and(|letter| letter.failure.at == at);
        if !is_current {
            return None;
        }
        let payload = &message.body[message.header_len as usize..];
        core.spend_work(payload.len() / 16);
        match serde_json::from_slice(payload).unwrap_or_default() {
            PubAck { error: Some(refusal), .. } => {
                match refusal {
                    Refusal::Size(problem) => consumer.set_aside(core, seq, &problem),
                    Refusal::Stream(problem) => dead.fail(seq, &problem, core.now),
                }
                consumer.wake(core, log.slot);
                consumer.log_dead_letter_warnings(log);
            }
            PubAck { stream, seq: 1.., .. } if !stream.is_empty() => {
                dead.metrics.total += 1;
                consumer.state.mark_acked(seq);
                consumer.log_removed(core, seq);
                consumer.wake(core, log.slot);
                return Some(seq);
            }
            PubAck { .. } => {}
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use ringmesh_storage::Meta;

    use super::*;
    use crate::quotas::Quotas;

    #[test]
    fn a_copy_disarms_the_headers_of_its_original() {
        let block = "NATS/1.0 503\r\nA: 1\r\nnats-ttl: 1\r\nB: 2\nNats-Rollup: all\r\n\r\n\
                     Ringmesh-Dead-Stream: X\r\n\r\n";
        let body = format!("{block}payload\r\n");
        let stored = Meta {
            seq: 7,
            time: 0,
            subject: b"s.a"[..].into(),
            header_len: u32::try_from(block.len()).unwrap(),
            body_len: u32::try_from(body.len()).unwrap(),
            expires: 0,
            flags: 0,
        };
        let failure = Failure {
            at: WallTime::from_unix_nanos(9),
            term: Some(printable(b"bad\r\nNats-TTL: 1").into()),
        };
        let origin =
            Origin { stream: "S", consumer: "C", deliveries: 2, hops: 0, failure: &failure };
        let message = LoadedMessage { stored: &stored, body: body.as_bytes() };
        let (header_len, copy) = encode_copy(message, &origin);
        let (block, payload) = std::str::from_utf8(&copy).unwrap().split_at(header_len as usize);
        let expected = [
            "NATS/1.0",
            "Nats-Msg-Id: S.C.7.9",
            "Ringmesh-Dead-Stream: S",
            "Ringmesh-Dead-Consumer: C",
            "Ringmesh-Dead-Sequence: 7",
            "Ringmesh-Dead-Deliveries: 2",
            "Ringmesh-Dead-Hops: 1",
            "Ringmesh-Dead-Reason: terminated: badNats-TTL: 1",
            "A: 1",
            "Ringmesh-Original-nats-ttl: 1",
            "B: 2",
            "Ringmesh-Original-Nats-Rollup: all",
            "Ringmesh-Original-Ringmesh-Dead-Stream: X",
            "\r\n",
        ];
        assert_eq!((block, payload), (&*expected.join("\r\n"), "payload\r\n"));
    }

    #[test]
    fn every_error_about_the_size_of_a_copy_is_recognized_by_its_code() {
        let too_long = ringmesh_base::subject::Subject::parse(&[b'a'; 1 << 17]).unwrap_err();
        for cause in [Cause::RecordTooLarge, Cause::InvalidSubject(too_long)] {
            let error = ApiError::from(cause);
            let for_reply = |reply| recode(error.clone(), AccountId::GLOBAL, reply);
            assert!(matches!(for_reply(b"$JS.DEAD.x.0.0.1.1").into(), Refusal::Size(_)));
            assert_eq!(for_reply(b"_INBOX.x"), error);
        }
    }

    #[test]
    fn a_text_is_cut_between_characters() {
        assert_eq!(printable("€".repeat(1000).as_bytes()), "€".repeat(TEXT_BYTES_MAX / 3));
    }

    #[test]
    fn retries_back_off_and_copies_in_flight_are_bounded() {
        let mut quotas = Quotas::default();
        let mut dead = DeadLetters::new(&quotas.charge(AccountId::GLOBAL, Resource::KeyBytes, 0));
        dead.insert(1, Failure { at: WallTime::UNIX_EPOCH, term: None });
        let mut now = Time::ZERO;
        for seconds in [1, 2, 4, 8, 16, 30, 30] {
            assert_eq!(dead.next_due(now), Some(1));
            dead.start(1, 0, now);
            assert_eq!(dead.next_deadline(now), Some(now + Duration::from_secs(seconds)));
            now = now + Duration::from_secs(seconds);
            dead.expire(now);
        }
        assert_eq!(dead.metrics.blocked, 1);
        for (size, most) in [(1, IN_FLIGHT_MAX), (1 << 20, 8)] {
            (1..=100)
                .for_each(|seq| dead.insert(seq, Failure { at: WallTime::UNIX_EPOCH, term: None }));
            while let Some(seq) = dead.next_due(now) {
                dead.start(seq, size, now);
            }
            assert_eq!(dead.in_flight.len(), most);
        }
        dead.discard(&Partition::volatile(ringmesh_storage::PartitionId(1)));
        assert_eq!(quotas.used(AccountId::GLOBAL, Resource::FailureBytes), 0);
    }
}
