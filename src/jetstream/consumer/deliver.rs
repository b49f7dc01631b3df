//! Message delivery for push and pull consumers, and consumer timers.
//!
//! A consumer delivers a bounded number of messages per turn, and backs off while its subscriber is
//! slow.

use serde::Serialize;

use super::config::{AckPolicy, PriorityPolicy};
use super::pull::Pin;
use super::{Consumer, Pick};
use crate::auth::permissions::Principal;
use crate::base::ids::AccountId;
use crate::jetstream::core::{Core, Destination, MESSAGE_VISITS, Outside, Sent, publish};
use crate::jetstream::stream::Stream;
use crate::jetstream::stream::bodies::{Found, Read, Reader};
use crate::jetstream::stream::index::Stored;
use crate::jetstream::stream::publish::{extend_headers, line};

/// Messages that a consumer delivers before yielding.
const SERVED_A_TURN: usize = 256;
/// The backoff after delivering to a slow subscriber, in nanoseconds.
const REST: u64 = 2_000_000;

/// Whether the delivery loop continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Went {
    /// There may be more.
    On,
    /// Nothing can be delivered now.
    Nowhere,
}

/// The next message to deliver.
struct Next {
    /// The index of the pull request that receives it; `None` for a push consumer.
    taker: Option<usize>,
    seq: u64,
    deliveries: u32,
    stored: Stored,
}

/// The body of NAK, TERM and max-deliveries advisories, and of the ack metric.
#[derive(Serialize)]
pub(crate) struct MessageNews<'a> {
    pub(crate) stream: &'a str,
    pub(crate) consumer: &'a str,
    #[serde(skip_serializing_if = "crate::jetstream::json::is_default")]
    pub(crate) consumer_seq: u64,
    pub(crate) stream_seq: u64,
    #[serde(skip_serializing_if = "crate::jetstream::json::is_default")]
    pub(crate) ack_time: u64,
    pub(crate) deliveries: u32,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(crate) reason: &'a str,
}

/// The body of pinned and unpinned advisories.
#[derive(Serialize)]
pub(crate) struct PinNews<'a> {
    pub(crate) stream: &'a str,
    pub(crate) consumer: &'a str,
    pub(crate) group: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(crate) pinned_id: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(crate) reason: &'a str,
}

impl Stream {
    /// Delivers a consumer's available messages, within the turn's budget.
    pub(crate) fn serve(&mut self, slot: u32, core: &mut Core, out: &mut dyn Outside) {
        let place = self.place;
        let Some(consumer) = self.consumers.get_mut(slot as usize) else { return };
        consumer.is_ready = false;
        if core.shares.is_disabled(self.account) {
            return;
        }
        let mut settled = Vec::new();
        if !consumer.is_paused(core.now) && consumer.slow_until <= core.now {
            let mut served = 0;
            while self.deliver_one(slot, core, out, &mut settled) == Went::On {
                served += 1;
                core.charge(1 + self.consumers[slot as usize].waiting.len() / 32);
                if served == SERVED_A_TURN || core.is_turn_over() {
                    self.consumers[slot as usize].wake(core, place, slot as usize);
                    break;
                }
            }
        }
        if !settled.is_empty() {
            self.consumers[slot as usize].log_passed(core);
        }
        self.release(core, &settled);
        let consumer = &mut self.consumers[slot as usize];
        consumer.end_impatient(core, out, self.account);
        consumer.arm(core, place);
    }

    /// Selects the next message and reads its body into `core.body`.
    fn find_next(
        &mut self,
        slot: u32,
        core: &mut Core,
        out: &mut dyn Outside,
    ) -> Result<Next, Went> {
        let consumer = &mut self.consumers[slot as usize];
        let taker = match &consumer.push {
            Some(push) if !push.is_awake || push.is_stalled() => return Err(Went::Nowhere),
            Some(_) => None,
            None => Some(consumer.next_taker().ok_or(Went::Nowhere)?),
        };
        // Timers fire up to a millisecond late, when the client has already abandoned the request.
        if let Some(taker) = taker
            && consumer.waiting[taker].is_over(core.now)
        {
            consumer.end_pull(core, out, self.account, taker, "408 Request Timeout");
            return Err(Went::On);
        }
        let (seq, deliveries, stored) = match consumer.pick(&self.messages) {
            Pick::Nothing => return Err(Went::Nowhere),
            Pick::Exhausted { seq, deliveries } => {
                let names = (self.account, &*self.config.name);
                consumer.tell_exhausted(core, out, names, seq, deliveries);
                return Err(Went::On);
            }
            Pick::Message { seq, deliveries, stored } => (seq, deliveries, stored),
        };
        if let Some(at) = consumer.is_early(core.now, stored.time) {
            consumer.slow_until = at;
            return Err(Went::Nowhere);
        }
        match core.read_body(&self.messages, (seq, &stored)) {
            Read::Here => Ok(Next { taker, seq, deliveries, stored }),
            Read::Later => {
                // Register only once, although the consumer may run again before the read
                // completes.
                if std::mem::replace(&mut consumer.waits_for, stored.place.at) != stored.place.at {
                    core.wait_for(&stored, Reader::Consumer(self.place, slot));
                }
                Err(Went::Nowhere)
            }
            Read::Damaged => {
                let (name, reader) = (&self.config.name, &consumer.name);
                tracing::error!("Message {seq} of stream {name} is damaged: {reader} skips it");
                consumer.skip(seq);
                Err(Went::On)
            }
        }
    }

    fn deliver_one(
        &mut self,
        slot: u32,
        core: &mut Core,
        out: &mut dyn Outside,
        settled: &mut Vec<u64>,
    ) -> Went {
        let Next { taker, seq, deliveries, stored } = match self.find_next(slot, core, out) {
            Ok(next) => next,
            Err(went) => return went,
        };
        let (account, name) = (self.account, &*self.config.name);
        let consumer = &mut self.consumers[slot as usize];
        if let Some(taker) = taker
            && consumer.has_lost_pin(taker)
        {
            consumer.end_pull(core, out, account, taker, "423 Nats-Wrong-Pin-Id");
            return Went::On;
        }
        if let Some(taker) = taker
            && consumer.is_pinned_next(taker)
            && !consumer.waiting[taker].is_wanted(out, account)
        {
            return consumer.lose_recipient(core, self.place, Some(taker));
        }
        let (reply, size) = consumer.address(core, (seq, &stored), deliveries);
        if let Some(taker) = taker
            && consumer.waiting[taker].bytes_left.is_some_and(|left| left < size)
        {
            core.scratch = reply;
            consumer.end_pull(core, out, account, taker, "409 Message Size Exceeds MaxBytes");
            return Went::On;
        }
        let pin = taker.and_then(|taker| consumer.pin_for(taker, core, out, (account, name)));
        let to = match taker {
            Some(taker) => &*consumer.waiting[taker].reply,
            None => consumer.config.deliver_subject.as_bytes(),
        };
        let found = Found { stored: &stored, body: &core.body };
        let sent = consumer.send(out, (account, to, &reply), found, pin.as_deref());
        core.scratch = reply;
        if sent == Sent::Nobody {
            return consumer.lose_recipient(core, self.place, taker);
        }
        consumer.note_delivered(seq, deliveries, core.now);
        consumer.note_pace(core.now, stored.time, size);
        if consumer.config.ack_policy == AckPolicy::None {
            settled.push(seq);
        } else {
            consumer.log_delivered(core, seq, deliveries);
        }
        match taker {
            Some(taker) => consumer.note_taken(core, out, account, taker, size),
            None => consumer.note_sent(core, out, (account, name), size),
        }
        if sent == Sent::Slow {
            consumer.slow_until = core.now + REST;
            return Went::Nowhere;
        }
        Went::On
    }
}

/// The size of a headers-only delivery, including `Nats-Msg-Size`.
fn headers_size(stored: &Stored) -> usize {
    const EMPTY: usize = "NATS/1.0\r\n\r\n".len();
    const LINE: usize = "Nats-Msg-Size: 0\r\n".len();
    let payload = stored.body_len - 2 - stored.header_len;
    let more_digits = payload.checked_ilog10().unwrap_or(0) as usize;
    (stored.header_len as usize).max(EMPTY) + LINE + more_digits
}

impl Consumer {
    /// Builds `<ack subject>@<original subject>` in the scratch buffer, which the caller must put
    /// back. Also returns the delivery's size for byte limits.
    fn address(
        &self,
        core: &mut Core,
        (seq, stored): (u64, &Stored),
        deliveries: u32,
    ) -> (Vec<u8>, u64) {
        let mut reply = std::mem::take(&mut core.scratch);
        reply.clear();
        self.write_ack_subject(&mut reply, (seq, stored), deliveries);
        let sent = if self.config.headers_only {
            headers_size(stored)
        } else {
            stored.body_len as usize - 2
        };
        let size = (stored.subject.len() + reply.len() + sent) as u64;
        reply.push(b'@');
        reply.extend_from_slice(&stored.subject);
        (reply, size)
    }

    /// Publishes a delivery, applying `headers_only` and the pin id.
    fn send(
        &self,
        out: &mut dyn Outside,
        (account, to, reply): (AccountId, &[u8], &[u8]),
        found: Found<'_>,
        pin: Option<&str>,
    ) -> Sent {
        let principal = if self.push.is_some() { Principal::Delivery } else { Principal::Response };
        let dest = Destination::new(principal, account, to);
        let headers_only = self.config.headers_only;
        if !headers_only && pin.is_none() {
            let header_len = found.stored.header_len;
            return publish(out, dest, Some(reply), header_len, found.body);
        }
        let mut body = Vec::with_capacity(found.body.len() + 64);
        let payload = found.payload();
        let header_len = extend_headers(&mut body, found.headers(), |lines| {
            if headers_only {
                line(lines, "Nats-Msg-Size", &payload.len().to_string());
            }
            if let Some(pin) = pin {
                line(lines, "Nats-Pin-Id", pin);
            }
        });
        body.extend_from_slice(if headers_only { b"" } else { payload });
        body.extend_from_slice(b"\r\n");
        publish(out, dest, Some(reply), header_len, &body)
    }

    /// Charges a delivery to a pull request, then completes or requeues it.
    fn note_taken(
        &mut self,
        core: &mut Core,
        out: &mut dyn Outside,
        account: AccountId,
        taker: usize,
        size: u64,
    ) {
        let pull = &mut self.waiting[taker];
        pull.left -= 1;
        pull.sent += 1;
        pull.heard = core.now;
        if let Some(left) = &mut pull.bytes_left {
            *left -= size;
        }
        if pull.left > 0 {
            return self.rotate(taker);
        }
        self.active_at = core.now;
        if pull.bytes_left.is_some_and(|left| left > 0) {
            self.end_pull(core, out, account, taker, "409 Batch Completed");
        } else {
            self.waiting.remove(taker);
        }
    }

    /// Ends a pull request with a status and its remaining message and byte counts.
    pub(crate) fn end_pull(
        &mut self,
        core: &mut Core,
        out: &mut dyn Outside,
        account: AccountId,
        taker: usize,
        status: &str,
    ) {
        if let Some(pull) = self.waiting.remove(taker) {
            core.send_status(out, (account, &pull.reply), status, &pull.rest());
        }
    }

    /// Ends `no_wait` requests if no message is available.
    fn end_impatient(&mut self, core: &mut Core, out: &mut dyn Outside, account: AccountId) {
        if self.available() > 0 || !self.waiting.iter().any(|pull| pull.no_wait) {
            return;
        }
        self.waiting.retain(|pull| {
            if pull.is_impatient() {
                core.send_status(out, (account, &pull.reply), "404 No Messages", "");
            }
            !pull.is_impatient()
        });
    }

    /// Handles a delivery without interest: drops the pull request or suspends the push consumer.
    fn lose_recipient(&mut self, core: &mut Core, stream: u32, taker: Option<usize>) -> Went {
        match taker {
            Some(taker) => {
                self.waiting.remove(taker);
                Went::On
            }
            None => {
                self.fall_asleep(core, stream);
                Went::Nowhere
            }
        }
    }

    /// Suspends a push consumer until its deliver subject has interest again.
    pub(crate) fn fall_asleep(&mut self, core: &mut Core, stream: u32) {
        if let Some(push) = &mut self.push {
            push.is_awake = false;
            self.active_at = core.now;
            core.asleep.push((stream, self.slot));
        }
    }

    /// The pin id for a delivery. If the group is not pinned yet, pins it to this request.
    fn pin_for(
        &mut self,
        taker: usize,
        core: &mut Core,
        out: &mut dyn Outside,
        (account, stream): (AccountId, &str),
    ) -> Option<Box<str>> {
        if self.config.priority_policy != PriorityPolicy::PinnedClient {
            return None;
        }
        let group = self.waiting[taker].group.clone();
        if let Some(pin) = self.pin_of(&group) {
            return Some(pin.id.clone());
        }
        let id: Box<str> = core.random_name(22).into();
        self.waiting[taker].id = id.clone();
        let until = core.now + self.config.priority_timeout.unsigned_abs();
        let news =
            PinNews { stream, consumer: &self.name, group: &group, pinned_id: &id, reason: "" };
        let subject = format!("ADVISORY.CONSUMER.PINNED.{stream}.{}", self.name);
        core.advise(out, account, (&subject, "advisory.v1.consumer_group_pinned"), &news);
        self.pins.push(Pin { group, id: id.clone(), since: core.now, until });
        Some(id)
    }

    /// Unpins a priority group and publishes the advisory.
    pub(crate) fn unpin(
        &mut self,
        core: &mut Core,
        out: &mut dyn Outside,
        (account, stream): (AccountId, &str),
        group: &str,
        reason: &str,
    ) {
        let before = self.pins.len();
        self.pins.retain(|pin| *pin.group != *group);
        if self.pins.len() == before {
            return;
        }
        let news = PinNews { stream, consumer: &self.name, group, pinned_id: "", reason };
        let subject = format!("ADVISORY.CONSUMER.UNPINNED.{stream}.{}", self.name);
        core.advise(out, account, (&subject, "advisory.v1.consumer_group_unpinned"), &news);
    }

    fn tell_exhausted(
        &self,
        core: &mut Core,
        out: &mut dyn Outside,
        (account, stream): (AccountId, &str),
        stream_seq: u64,
        deliveries: u32,
    ) {
        let news = MessageNews {
            stream,
            consumer: &self.name,
            consumer_seq: 0,
            stream_seq,
            ack_time: 0,
            deliveries,
            reason: "",
        };
        let subject = format!("ADVISORY.CONSUMER.MAX_DELIVERIES.{stream}.{}", self.name);
        core.advise(out, account, (&subject, "advisory.v1.max_deliver"), &news);
    }

    /// Schedules the consumer's timer for its earliest deadline.
    pub(crate) fn arm(&mut self, core: &mut Core, stream: u32) {
        let mut at = self.next_due().unwrap_or(u64::MAX).min(self.next_beat());
        core.charge(self.waiting.len() / 8);
        for pull in &self.waiting {
            at = at.min(pull.deadline());
        }
        for pin in &self.pins {
            at = at.min(pin.until);
        }
        if self.is_paused(core.now) {
            at = at.min(self.config.pause_until.0);
        }
        if self.slow_until > core.now {
            at = at.min(self.slow_until);
        }
        at = at.min(self.idle_end(core.now));
        let due = self.due_key(stream);
        core.arm(&mut self.armed, at, due);
    }

    /// When the inactivity threshold expires.
    fn idle_end(&self, now: u64) -> u64 {
        let threshold = self.config.inactive_threshold.unsigned_abs();
        let is_used = match &self.push {
            Some(push) => push.is_awake,
            None => !self.waiting.is_empty(),
        };
        if threshold == 0 {
            u64::MAX
        } else if is_used {
            // Check periodically, because loss of interest is not signalled.
            now.saturating_add(threshold)
        } else {
            // A pull client may still be processing its unacknowledged messages.
            let is_open = self.push.is_none() && !self.pending.is_empty();
            let last = if is_open { self.last_ack_deadline() } else { 0 };
            self.active_at.max(last).saturating_add(threshold)
        }
    }

    /// Handles the consumer's timer. Returns whether it is inactive and must be deleted.
    pub(crate) fn on_due(
        &mut self,
        core: &mut Core,
        out: &mut dyn Outside,
        (account, stream): (AccountId, &str),
        place: u32,
    ) -> bool {
        self.armed = 0;
        self.expire_acks(core.now);
        self.expire_pulls(core, out, account);
        let over: Vec<Box<str>> = self
            .pins
            .iter()
            .filter(|pin| pin.until <= core.now)
            .map(|it| it.group.clone())
            .collect();
        for group in over {
            self.unpin(core, out, (account, stream), &group, "timeout");
        }
        if self.push.as_ref().is_some_and(|push| push.is_awake) && !self.has_recipient(out, account)
        {
            self.fall_asleep(core, place);
        }
        self.beat(core, out, (account, stream));
        self.idle_end(core.now) <= core.now
    }

    /// Ends pull requests that expired or lost interest, and sends idle heartbeats to the rest.
    fn expire_pulls(&mut self, core: &mut Core, out: &mut dyn Outside, account: AccountId) {
        core.charge(self.waiting.len() * MESSAGE_VISITS);
        let last = self.last_lines();
        let active_at = &mut self.active_at;
        // As in nats-server, any request's timer also ends `no_wait` requests that are blocked only
        // by `max_ack_pending`. Clients rely on this.
        let is_due = self.waiting.iter().any(|pull| pull.deadline() <= core.now);
        self.waiting.retain_mut(|pull| {
            let to = (account, &*pull.reply);
            if pull.is_over(core.now) {
                core.send_status(out, to, "408 Request Timeout", &pull.rest());
                *active_at = core.now;
                return false;
            }
            if is_due && pull.is_impatient() {
                core.send_status(out, to, "404 No Messages", "");
                *active_at = core.now;
                return false;
            }
            if pull.heartbeat > 0 && pull.heard + pull.heartbeat <= core.now {
                pull.heard = core.now;
                return core.send_status(out, to, "100 Idle Heartbeat", &last) != Sent::Nobody;
            }
            pull.is_wanted(out, account)
        });
    }
}
