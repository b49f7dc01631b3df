//! Message delivery for push and pull consumers, and consumer timers.
//!
//! `Consumer::deliver` runs a loop. Each iteration finds a recipient (a waiting pull request or the
//! push subscriber), picks the next message, reads its body, sends it and records the delivery. The
//! loop ends when recipients or messages run out, after 256 iterations, when the work budget of
//! this turn is spent, or when the subscriber falls behind.
//!
//! If the next message is not in the cache or has not committed, the consumer parks until the disk
//! read or the commit.
//!
//! A delivery may also be held. `Needs` says what it waits for: the commit of the delivery's record
//! (`Commit`), a quorum's confirmation that this server still leads (`Leadership`), or only the
//! consumer's earlier held messages (`Order`). The consumer's `window` counts its held messages.
//! [`held`](super::held) explains why each wait is needed.
//!
//! A message is *evicted* when a stream limit removes it. In a bucket with a history of 1, each
//! update of a key could evict the previous update before that has committed, and a watcher would
//! receive nothing. So a consumer that waits for the commit gets a copy, in `cursor.evicted`.
//!
//! With `ringmesh.order_by`, a consumer has `state.keys`. The later messages of a busy key wait.

use std::rc::Rc;
use std::time::Duration;

use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::AccountId;
use ringmesh_ring::Time;
use ringmesh_storage::Meta;
use serde::Serialize;

use super::config::{AckPolicy, PriorityPolicy};
use super::disconnect::HolderHeader;
use super::held::{Kind, Needs, SLOW_BACKOFF};
use super::pull::Pin;
use super::state::Change;
use super::{Announcement, Consumer, Pick, StreamRef};
use crate::bus::{Destination, PublishOutcome};
use crate::core::{Core, MESSAGE_VISITS};
use crate::operation::GatedBus;
use crate::outbox::{Body, Outgoing};
use crate::quotas::Resource;
use crate::refusals;
use crate::stream::bodies::{Evicted, LoadedMessage, Reader, Wait};
use crate::stream::headers::{extend_headers, line, number_line};
use crate::stream::log::MessageLog;
use crate::time::{span, stored_at};

/// Messages that a consumer delivers before yielding.
const DELIVERIES_PER_TURN: usize = 256;
/// How often a consumer that lacks memory or disk space tries again. Any account on any shard can
/// free them, and nothing signals that.
const SHORTAGE_RETRY: Duration = Duration::from_secs(1);

/// Whether the delivery loop continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flow {
    /// There may be more.
    Continue,
    /// Nothing can be delivered now.
    Stop,
}

/// The next message to deliver.
struct Next {
    /// The index of the pull request that receives it; `None` for a push consumer.
    pull_index: Option<usize>,
    seq: u64,
    deliveries: u32,
    stored: Meta,
    /// A limit has already removed the message from the stream, so `num_pending` does not count it.
    is_evicted: bool,
    needs: Needs,
}

/// The body of NAK, TERM and max-deliveries advisories, and of the ack metric.
#[derive(Serialize)]
pub(crate) struct MessageAdvisory<'a> {
    pub(crate) stream: &'a str,
    pub(crate) consumer: &'a str,
    #[serde(skip_serializing_if = "crate::json::is_default")]
    pub(crate) consumer_seq: u64,
    pub(crate) stream_seq: u64,
    #[serde(skip_serializing_if = "crate::json::is_default")]
    pub(crate) ack_time: u64,
    pub(crate) deliveries: u32,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(crate) reason: &'a str,
}

/// The body of pinned and unpinned advisories.
#[derive(Serialize)]
pub(crate) struct PinAdvisory<'a> {
    pub(crate) stream: &'a str,
    pub(crate) consumer: &'a str,
    pub(crate) group: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(crate) pinned_id: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(crate) reason: &'a str,
}

impl Consumer {
    /// Delivers the available messages, within the turn's budget. Returns the sequences that count
    /// as acknowledged because the ack policy is `none`, or `None` if the account has no JetStream.
    /// The caller must record that [progress](super::progress).
    pub(crate) fn deliver(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &mut MessageLog,
    ) -> Option<Vec<u64>> {
        let parent = log.stream_ref();
        self.report_terminated(core, bus, parent, log.slot);
        if core.ledger.is_disabled(log.account) {
            return None;
        }
        self.check_binding(core, bus, log.account, log.slot);
        self.drop_abandoned_pulls(core);
        let is_due = !self.is_paused(core.date())
            && self.pace.delay_end(core.now).is_none()
            && !self.awaits_room(log);
        // A failed disk records no acknowledgement. If a consumer that orders by key carried on, a
        // restart would deliver an acknowledged message again, after later messages of its key.
        let has_failed = log.has_failed(core);
        let may_reorder = self.state.keys.is_some() && has_failed;
        // A failed disk cannot record a redelivery either, so the messages stay pending until the
        // restart.
        if has_failed && self.persistence.is_some() {
            self.state.cancel_redeliveries();
        }
        if self.persistence.is_some() {
            self.state.follow_margin(&core.margin, log);
        }
        let mut acked = Vec::new();
        // `is_leaving` means that another replica is about to take over, and should deliver
        // instead.
        if is_due && !may_reorder && !log.is_leaving(core) && self.is_announced(core, log) {
            let mut served = 0;
            while self.deliver_one(core, bus, log, &mut acked) == Flow::Continue {
                served += 1;
                core.spend_work_nanos(ringmesh_base::work::STREAM_DELIVERY);
                // Choosing a recipient costs more of the budget the more pull requests wait.
                core.spend_work(self.pulls.waiting.len() / 32);
                if served == DELIVERIES_PER_TURN || core.is_budget_spent() {
                    self.wake(core, log.slot);
                    break;
                }
            }
            self.write_staged();
        } else {
            // The consumer cannot deliver now, so it gives up its copy of an evicted message.
            self.state.cursor.evicted = None;
        }
        self.checkpoint_if_due(core);
        Some(acked)
    }

    /// Follows a call of `deliver`, once the stream has applied its retention policy to the
    /// delivered messages. Arms the timer.
    pub(crate) fn end_round(&mut self, core: &mut Core, bus: &mut GatedBus<'_>, log: &MessageLog) {
        if log.config.num_replicas > 1 {
            self.record_skipped(core);
        }
        if self.state.available() == 0 || self.is_paused(core.date()) || self.awaits_room(log) {
            self.pulls.end_drained(core, bus, (log.account, &mut self.window));
        }
        self.arm(core, log.slot);
    }

    /// Whether the response to the consumer's creation has been sent. If not, parks the consumer.
    fn is_announced(&mut self, core: &mut Core, log: &mut MessageLog) -> bool {
        let outbox = &log.commits.outbox;
        let announcement = &mut self.announcement;
        let position = match *announcement {
            Announcement::Sent => return true,
            Announcement::Relayed => return false,
            Announcement::Due => outbox.end(),
            Announcement::Held(position) => position,
        };
        if outbox.has_passed(position) {
            *announcement = Announcement::Sent;
            return true;
        }
        *announcement = Announcement::Held(position);
        self.park(core, log, Wait::Commit);
        false
    }

    /// What the next delivery must wait for, assuming that its message has committed.
    ///
    /// A prompt commit in this very turn (`confirmed_at`) shows that a quorum has just confirmed
    /// the leader. That is enough for a consumer that decides only once the message has committed.
    fn next_needs(&self, core: &Core, log: &MessageLog) -> Needs {
        let is_confirmed =
            log.commits.confirmed_at == Some(core.now) && self.sends_before_recording();
        let only_reads = self.config.only_reads();
        let needs_record = self.is_counted() && self.persistence.is_some() && !only_reads;
        // Say the consumer has skipped message 5 because it was removed, and the removal has not
        // committed. If we sent message 6 and a crash undid the removal, 5 would be back. A client
        // that continues after the last sequence that it has received would never ask for 5.
        let reveals_removal = self.state.cursor.has_passed_removal
            && self.is_resumed_by_client()
            && log.commits.removed_at > log.visible_change_id();
        // A watcher's initial values end with the delivery that reports no pending message. If only
        // uncommitted messages followed this delivery and a crash lost them, the client would wait
        // for ever.
        let uncommitted = log.messages.last_seq().saturating_sub(log.messages.committed_seq());
        let promises_uncommitted = only_reads
            && self.push.is_some()
            && log.commits.is_replicated
            && (1..=uncommitted).contains(&self.state.cursor.num_pending.saturating_sub(1));
        if (needs_record || reveals_removal || promises_uncommitted) && log.awaits_commits(core) {
            Needs::Commit
        } else if log.commits.is_replicated && !is_confirmed && !only_reads {
            Needs::Leadership
        } else {
            Needs::Order
        }
    }

    /// Selects the next recipient and message, and reads the body into `core.body`. If there is
    /// nothing to send, the error says whether the delivery loop should try again.
    fn find_next(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &mut MessageLog,
    ) -> Result<Next, Flow> {
        self.expose_renumbering(core);
        let needs = self.next_needs(core, log);
        let evicted = self
            .state
            .cursor
            .evicted
            .take()
            .filter(|evicted| evicted.meta.seq == self.state.cursor.next);
        let pull_index = match &self.push {
            // The deliver subject has no subscriber, or the subscriber must answer flow control
            // first.
            Some(push) if !push.is_bound || push.is_stalled() => return Err(Flow::Stop),
            Some(_) => None,
            None => {
                Some(self.pulls.next(self.config.priority_policy, &self.state).ok_or(Flow::Stop)?)
            }
        };
        // Check the expiry here too. Timers fire up to a millisecond late, and by then the client
        // has abandoned the request.
        if let Some(pull_index) = pull_index
            && self.pulls.waiting[pull_index].is_expired(core.now)
        {
            self.end_pull(core, bus, log.account, pull_index, "408 Request Timeout");
            return Err(Flow::Continue);
        }
        let is_held = needs != Needs::Order || !self.window.is_empty();
        // The stream's queue of held deliveries is bounded. If there is something to deliver but no
        // room to hold it, wait for a commit to empty the queue.
        let deliveries = &log.commits.deliveries;
        if is_held
            && (self.state.available() > 0 || evicted.is_some())
            && !deliveries.has_room(core, log.account, &self.window, bus)
        {
            self.state.cursor.evicted = evicted;
            return Err(self.park(core, log, Wait::Commit));
        }
        if let Some(evicted) = evicted.filter(|copy| self.may_deliver(core.now, &copy.meta)) {
            return self.next_evicted(core, log, pull_index, evicted, needs);
        }
        let pick = self.pick(core, &log.messages);
        let pick = pick.map_err(|pending| self.park(core, log, pending.into()))?;
        let (seq, deliveries, stored) = match pick {
            Pick::Nothing => return Err(Flow::Stop),
            Pick::OutOfMemory => {
                refusals::note(core, log.account, Resource::PendingBytes);
                core.arm(self.timer_key(log.slot), core.now + SHORTAGE_RETRY);
                return Err(Flow::Stop);
            }
            Pick::OutOfDiskSpace => {
                refusals::note_tight_disk(core, log.account, &log.config.name, &self.name);
                core.arm(self.timer_key(log.slot), core.now + SHORTAGE_RETRY);
                return Err(Flow::Stop);
            }
            // Every remaining message waits for the acknowledgement of an earlier message of its
            // key. A client that acknowledges only complete batches would block itself, so its pull
            // request may have to end early.
            Pick::Blocked => {
                if self.pulls.end_blocked(core, bus, (log.account, &mut self.window)) {
                    self.active_at = core.now;
                }
                return Err(Flow::Stop);
            }
            Pick::Skipped => return Err(Flow::Continue),
            Pick::Removed { seq } => {
                self.log_removed(core, seq);
                return Err(Flow::Continue);
            }
            Pick::Exhausted { seq } => {
                let parent = log.stream_ref();
                self.exhaust(core, bus, parent, seq);
                return Err(Flow::Continue);
            }
            Pick::Message { seq, deliveries, stored } => (seq, deliveries, stored),
        };
        if let Some(at) = self.pace.due_at(&self.config, self.created, core.now, stored_at(&stored))
        {
            self.pace.delay_until(at);
            return Err(Flow::Stop);
        }
        // A held delivery need not wait here for its message to commit: the message and the record
        // of the delivery can commit in the same log entry. A watcher in a cluster holds its
        // delivery for that purpose. If it waited here, later updates of a key could evict each
        // other during the commit, and the watcher would miss them.
        let may_hold = || {
            is_held
                || (self.config.only_reads()
                    && core.options.is_replicated
                    && log.commits.deliveries.has_room(core, log.account, &self.window, bus))
        };
        let shares_entry = !log.is_visible(seq) && !self.sends_before_recording() && may_hold();
        let (found, needs) = if shares_entry && !log.has_failed(core) {
            (log.read_uncommitted_body(core, &stored).map_err(Wait::from), Needs::Commit)
        } else {
            (log.read_body(core, &stored), needs)
        };
        // The search or the read has found corrupt messages, which another replica may restore. A
        // client that was sent a later message would never return to them, so end this round. The
        // stream checks for losses before the next round.
        if log.config.num_replicas > 1 && log.has_new_losses() {
            self.wake(core, log.slot);
            return Err(Flow::Stop);
        }
        match found {
            Ok(true) => Ok(Next { pull_index, seq, deliveries, stored, is_evicted: false, needs }),
            // The body is corrupt.
            Ok(false) => {
                self.skip(seq, &stored.subject);
                Err(Flow::Continue)
            }
            Err(wait) => {
                if wait == Wait::Commit {
                    log.await_commit(seq);
                }
                Err(self.park(core, log, wait))
            }
        }
    }

    /// Selects a message that a limit has evicted, once the message has committed.
    fn next_evicted(
        &mut self,
        core: &mut Core,
        log: &mut MessageLog,
        pull_index: Option<usize>,
        evicted: Rc<Evicted>,
        needs: Needs,
    ) -> Result<Next, Flow> {
        let seq = evicted.meta.seq;
        if !log.is_visible(seq) {
            self.state.cursor.evicted = Some(evicted);
            return Err(self.park(core, log, Wait::Commit));
        }
        core.body.buffer().clone_from(&evicted.body);
        let stored = evicted.meta.clone();
        Ok(Next { pull_index, seq, deliveries: 1, stored, is_evicted: true, needs })
    }

    /// Parks the consumer until `wait` is over. A parked consumer can still run for other reasons,
    /// so this avoids registering it twice.
    pub(super) fn park(&mut self, core: &mut Core, log: &mut MessageLog, wait: Wait) -> Flow {
        if !self.parked.set(wait, true) {
            log.park(core, wait, Reader::Consumer(log.slot, self.slot, wait));
        }
        Flow::Stop
    }

    fn deliver_one(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &mut MessageLog,
        acked: &mut Vec<u64>,
    ) -> Flow {
        let Next { pull_index, seq, deliveries, stored, is_evicted, needs } =
            match self.find_next(core, bus, log) {
                Ok(next) => next,
                Err(flow) => return flow,
            };
        let (account, name) = (log.account, &*log.config.name);
        if let Some(pull_index) = pull_index
            && self.pulls.has_lost_pin(pull_index)
        {
            self.end_pull(core, bus, account, pull_index, "423 Nats-Wrong-Pin-Id");
            return Flow::Continue;
        }
        // Sending normally reveals that a pull request's client has gone. In three cases that is
        // too late or does not work, so check the interest in the reply subject beforehand:
        //
        // - The delivery will be held. One check per request and turn is enough.
        // - The delivery would pin a priority group to this client.
        // - The reply subject is routed through a gateway.
        let is_held = needs != Needs::Order || !self.window.is_empty();
        if let Some(pull_index) = pull_index
            && let pull = &self.pulls.waiting[pull_index]
            && ((is_held && (pull.sent == 0 || pull.last_sent != core.now))
                || self.pulls.is_pinned_next(self.config.priority_policy, pull_index)
                || pull.has_gateway_prefix())
            && !pull.has_interest(bus, account, core.now)
        {
            return self.on_no_interest(core, account, log.slot, Some(pull_index));
        }
        // A message that `CONSUMER.REDRIVE` delivers again also has a delivery count of 1, but it
        // is pending, and is not new.
        let is_new = deliveries == 1 && !self.state.is_pending(seq);
        let left = self.state.cursor.num_pending.saturating_sub(u64::from(is_new && !is_evicted));
        let (reply, size) = self.encode_reply(core, &stored, deliveries, left);
        let holder = self.holder_header(&stored, bus.max_payload());
        let size = size + holder.as_ref().map_or(0, |holder| holder.len as u64);
        if let Some(pull_index) = pull_index
            && self.pulls.waiting[pull_index].bytes_left.is_some_and(|left| left < size)
        {
            core.scratch = reply;
            self.end_pull(core, bus, account, pull_index, "409 Message Size Exceeds MaxBytes");
            return Flow::Continue;
        }
        let pin = pull_index.and_then(|pull_index| {
            self.pin_for(pull_index, core, bus, StreamRef { account, name })
        });
        let to = match pull_index {
            Some(pull_index) => {
                Destination::response(account, &self.pulls.waiting[pull_index].reply)
            }
            None => {
                let subject = self.config.deliver_subject.as_bytes();
                Destination::new(Principal::Delivery, account, subject)
            }
        };
        let found = LoadedMessage { stored: &stored, body: &core.body };
        let rewritten = rewrite_body(found, self.config.headers_only, pin.as_deref(), holder);
        let (header_len, body) = match &rewritten {
            Some((header_len, body)) => (*header_len, Body::Borrowed(body)),
            None => (stored.header_len, core.body.as_body()),
        };
        let message = Outgoing { to, reply: Some(&reply), header_len, body };
        let kind = if is_new { Kind::Delivery } else { Kind::Redelivery };
        let sent = self.window.send(core.now, bus, message, kind, needs);
        core.scratch = reply;
        if sent == PublishOutcome::NoInterest {
            return self.on_no_interest(core, account, log.slot, pull_index);
        }
        let at = core.date();
        let change = match &self.state.keys {
            Some(keys) if is_new => {
                Change::DeliveredWithKey { seq, at, key: keys.key_of(&stored.subject) }
            }
            _ => Change::Delivered { seq, deliveries, at },
        };
        self.state.apply(change, core.clocks());
        if let Some(pull_index) = pull_index {
            self.state.set_pull(seq, self.pulls.waiting[pull_index].pull_id);
        }
        self.state.cursor.num_pending = left;
        // Later deliveries stay behind this delivery, so they need not wait themselves for the
        // removal of a skipped message to commit.
        self.state.cursor.has_passed_removal = false;
        self.pace.on_delivered(&self.config, core.now, stored_at(&stored), size);
        if self.config.ack_policy == AckPolicy::None {
            acked.push(seq);
        } else {
            self.stage(core, change);
        }
        match pull_index {
            Some(pull_index) => {
                let (outlet, policy) = ((account, &mut self.window), self.config.priority_policy);
                if self.pulls.on_delivered(core, bus, outlet, policy, (pull_index, size)) {
                    self.active_at = core.now;
                }
            }
            // This is the flow control window of the push subscriber, not `self.window`.
            None => self.charge_window(core, bus, StreamRef { account, name }, size),
        }
        let unacked =
            (self.config.ack_policy != AckPolicy::None).then(|| self.state.pending_count());
        let room = core.queue_room.as_mut();
        let lacks_room =
            room.is_some_and(|room| self.pace.take_room(room, core.now, size, unacked));
        if sent == PublishOutcome::Slow {
            self.pace.delay_until(core.now + SLOW_BACKOFF);
            return Flow::Stop;
        }
        if lacks_room { Flow::Stop } else { Flow::Continue }
    }
}

/// The header length and the body of a delivery, with `headers_only` and the pin id applied.
/// `holder` is the header that asks the recipient's server to report a disconnect. Returns `None`
/// if the stored body is delivered as it is.
fn rewrite_body(
    found: LoadedMessage<'_>,
    headers_only: bool,
    pin: Option<&str>,
    holder: Option<HolderHeader>,
) -> Option<(u32, Vec<u8>)> {
    if !headers_only && pin.is_none() && holder.is_none() {
        return None;
    }
    let mut body = Vec::with_capacity(found.body.len() + 64);
    let payload = found.payload();
    let header_len = extend_headers(&mut body, found.headers(), |lines| {
        if headers_only {
            number_line(lines, "Nats-Msg-Size", payload.len() as u64);
        }
        if let Some(pin) = pin {
            line(lines, "Nats-Pin-Id", pin);
        }
        if let Some(holder) = holder {
            line(lines, ringmesh_routing::outbound::HOLDER_HEADER, &*holder.value);
        }
    });
    body.extend_from_slice(if headers_only { b"" } else { payload });
    body.extend_from_slice(b"\r\n");
    Some((header_len, body))
}

/// The size of a headers-only delivery, including `Nats-Msg-Size`.
fn headers_size(stored: &Meta) -> usize {
    const EMPTY: usize = "NATS/1.0\r\n\r\n".len();
    const LINE: usize = "Nats-Msg-Size: 0\r\n".len();
    let payload = stored.body_len - 2 - stored.header_len;
    let more_digits = payload.checked_ilog10().unwrap_or(0) as usize;
    (stored.header_len as usize).max(EMPTY) + LINE + more_digits
}

impl Consumer {
    /// Whether the next delivery counts towards `max_deliver` or holds a key, so that a crash or
    /// failover must not forget it. `next_needs` says when such a delivery waits for its record.
    fn is_counted(&self) -> bool {
        // Some clients give an ordered pull consumer a `max_deliver`. Ignore it: those clients
        // notice a repeated delivery at once, but notice a lost delivery only when the next message
        // arrives.
        let is_ordered_pull = self.push.is_none() && self.config.only_reads();
        (self.config.max_deliver > 0 && !is_ordered_pull)
            || self.state.first_redelivery().is_some()
            || self.state.keys.is_some()
    }

    /// Whether the client keeps the position itself, and continues after the last sequence that it
    /// has received. Mirrors, sources and ordered consumers do. For any other consumer, a crash
    /// also moves the position back, so the consumer cannot skip a message that the crash brings
    /// back.
    fn is_resumed_by_client(&self) -> bool {
        self.persistence.is_none()
            || self.config.is_ordered()
            || self.config.ack_policy == AckPolicy::FlowControl
    }

    /// Whether a new message must commit before the consumer decides on its delivery.
    ///
    /// Otherwise the message and the record of its delivery share a log entry. If the leader then
    /// crashes between the commit and the send, the next leader takes the message for delivered.
    /// Without acknowledgements the message would be lost, and a push subscriber such as an MQTT
    /// session would get it late and out of order.
    fn sends_before_recording(&self) -> bool {
        self.persistence.is_some()
            && !self.is_counted()
            && (self.push.is_some() || self.config.ack_policy == AckPolicy::None)
    }

    /// Persists the cursor if it has passed the last delivery and nothing is left to deliver.
    ///
    /// Say the last delivery was message 5, and messages 6 to 9 were passed over. As in
    /// nats-server, a replicated consumer then reports 9 as its last delivered sequence.
    fn record_skipped(&mut self, core: &mut Core) {
        let seq = self.state.cursor.next.saturating_sub(1);
        if self.persistence.is_some()
            && !self.config.is_ordered()
            && self.state.cursor.num_pending == 0
            && self.state.cursor.listed().is_empty()
            && self.state.cursor.evicted.is_none()
            // With `skipped_from`, the cursor may still move back if the filters change.
            && self.state.cursor.skipped_from.is_none()
            && seq > self.state.delivered.stream_seq
        {
            self.record(core, Change::Skipped { seq });
        }
    }

    /// Whether an evicted message may be delivered now: `max_ack_pending` and the pacing allow it,
    /// no initial messages of `last_per_subject` are left to deliver, and the consumer does not
    /// order by key.
    fn may_deliver(&self, now: Time, meta: &Meta) -> bool {
        !self.state.is_full()
            && self.state.cursor.listed().is_empty()
            && self.state.keys.is_none()
            && self.pace.due_at(&self.config, self.created, now, stored_at(meta)).is_none()
    }

    /// Builds `<ack subject>@<original subject>` in the scratch buffer, which the caller must put
    /// back. Also returns the delivery's size for byte limits.
    fn encode_reply(
        &self,
        core: &mut Core,
        stored: &Meta,
        deliveries: u32,
        left: u64,
    ) -> (Vec<u8>, u64) {
        let mut reply = std::mem::take(&mut core.scratch);
        reply.clear();
        self.write_ack_subject(&mut reply, stored, deliveries, left);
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

    /// See [`Pulls::end`](super::pull::Pulls::end).
    pub(super) fn end_pull(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        account: AccountId,
        pull_index: usize,
        status: &str,
    ) {
        self.pulls.end(core, bus, (account, &mut self.window), pull_index, status);
    }

    /// Handles a delivery without interest: drops the pull request or suspends the push consumer.
    fn on_no_interest(
        &mut self,
        core: &mut Core,
        account: AccountId,
        stream: u32,
        pull_index: Option<usize>,
    ) -> Flow {
        match pull_index {
            Some(pull_index) => {
                self.pulls.waiting.remove(pull_index);
                Flow::Continue
            }
            None => {
                self.unbind(core, account, stream);
                Flow::Stop
            }
        }
    }

    /// The pin id for a delivery. If the group is not pinned yet, pins it to this request.
    fn pin_for(
        &mut self,
        pull_index: usize,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        stream: StreamRef<'_>,
    ) -> Option<Box<str>> {
        let StreamRef { account, name: stream } = stream;
        if self.config.priority_policy != PriorityPolicy::PinnedClient {
            return None;
        }
        let group = self.pulls.waiting[pull_index].group.clone();
        if let Some(pin) = self.pulls.pin_of(&group) {
            return Some(pin.id.clone());
        }
        let id: Box<str> = core.random_name(22).into();
        self.pulls.waiting[pull_index].id = id.clone();
        let until = core.now + span(self.config.priority_timeout);
        let advisory =
            PinAdvisory { stream, consumer: &self.name, group: &group, pinned_id: &id, reason: "" };
        let subject = format!("ADVISORY.CONSUMER.PINNED.{stream}.{}", self.name);
        core.send_advisory(bus, account, &subject, "advisory.v1.consumer_group_pinned", &advisory);
        self.pulls.pins.push(Pin { group, id: id.clone(), since: core.date(), until });
        Some(id)
    }

    /// Unpins a priority group and publishes the advisory.
    pub(crate) fn unpin(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        stream: StreamRef<'_>,
        group: &str,
        reason: &str,
    ) {
        let StreamRef { account, name: stream } = stream;
        let before = self.pulls.pins.len();
        self.pulls.pins.retain(|pin| *pin.group != *group);
        if self.pulls.pins.len() == before {
            return;
        }
        let advisory = PinAdvisory { stream, consumer: &self.name, group, pinned_id: "", reason };
        let subject = format!("ADVISORY.CONSUMER.UNPINNED.{stream}.{}", self.name);
        core.send_advisory(
            bus,
            account,
            &subject,
            "advisory.v1.consumer_group_unpinned",
            &advisory,
        );
    }

    /// Stops redelivering a message that has reached `max_deliver`. It can still be acknowledged.
    pub(super) fn exhaust(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        stream: StreamRef<'_>,
        stream_seq: u64,
    ) {
        let deliveries = self.state.delivery_count(stream_seq);
        let change = if self.options.dead_letter {
            Change::Failed { seq: stream_seq, at: core.date(), term: None }
        } else {
            Change::Exhausted { seq: stream_seq }
        };
        self.record(core, change);
        core.spend_work(4 * MESSAGE_VISITS);
        let StreamRef { account, name: stream } = stream;
        let advisory = MessageAdvisory {
            stream,
            consumer: &self.name,
            consumer_seq: 0,
            stream_seq,
            ack_time: 0,
            deliveries,
            reason: "",
        };
        let subject = format!("ADVISORY.CONSUMER.MAX_DELIVERIES.{stream}.{}", self.name);
        core.send_advisory(bus, account, &subject, "advisory.v1.max_deliver", &advisory);
    }

    /// Schedules the consumer's timer for its earliest deadline.
    pub(crate) fn arm(&mut self, core: &mut Core, stream: u32) {
        core.spend_work(self.pulls.waiting.len() / 8);
        if self.is_paused(core.date()) {
            self.was_paused = true;
            let until = self.config.pause_until.wall();
            core.calendar.schedule((stream, Some(self.slot)), until, self.timer_key(stream));
        }
        let deadlines = [
            self.state.next_deadline(),
            self.state.dead_letters.as_ref().and_then(|dead| dead.next_deadline(core.now)),
            self.pulls.next_deadline(),
            self.next_heartbeat(),
            self.pace.delay_end(core.now),
            self.inactive_deadline(core.now),
        ];
        if let Some(at) = deadlines.into_iter().flatten().min() {
            core.arm(self.timer_key(stream), at);
        }
    }

    /// When the inactivity threshold expires, if the consumer has one.
    fn inactive_deadline(&self, now: Time) -> Option<Time> {
        let threshold = span(self.config.inactive_threshold);
        if threshold.is_zero() {
            return None;
        }
        let idle_since = if self.has_demand() {
            // Nothing signals that a client has lost interest, so check again after each threshold.
            now
        } else if self.push.is_none()
            && let Some(last) = self.state.last_deadline()
        {
            // A pull client may still be processing its unacknowledged messages.
            self.active_at.max(last)
        } else {
            self.active_at
        };
        Some(idle_since + threshold)
    }

    /// Handles the consumer's timer. Returns whether it is inactive and must be deleted.
    pub(crate) fn on_timer(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        stream: StreamRef<'_>,
        stream_slot: u32,
    ) -> bool {
        // Messages that do not fit into the budget stay overdue, so the timer fires again in the
        // next turn.
        while let Some(seq) = self.state.expire_next(core.now) {
            if self.push.is_none() {
                // The inactivity threshold starts only once the last ack wait has ended.
                self.active_at = core.now;
            }
            if self.state.has_reached_max_deliver(seq) {
                self.exhaust(core, bus, stream, seq);
            }
            core.spend_work(MESSAGE_VISITS);
            if core.is_budget_spent() {
                break;
            }
        }
        let (headers, awaits_commit) = (self.last_sequence_headers(), self.parked.for_commit);
        let outlet = (stream.account, &mut self.window);
        if self.pulls.expire(core, bus, outlet, &headers, awaits_commit) {
            self.active_at = core.now;
        }
        let expired: Vec<Box<str>> = self
            .pulls
            .pins
            .iter()
            .filter(|pin| pin.until <= core.now)
            .map(|pin| pin.group.clone())
            .collect();
        for group in expired {
            self.unpin(core, bus, stream, &group, "timeout");
        }
        self.check_binding(core, bus, stream.account, stream_slot);
        self.send_heartbeat(core, bus, stream);
        self.inactive_deadline(core.now).is_some_and(|at| at <= core.now)
    }
}
