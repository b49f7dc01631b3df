//! Push consumers: interest, idle heartbeats and flow control.
//!
//! A push consumer is *bound* while its deliver subject has a subscriber, and delivers only then.
//! An unbound consumer waits in the shard's `Unbound` index, where a new subscription finds it.
//!
//! With flow control, the consumer stops when a *window* of bytes is unconfirmed. The window starts
//! at 2 MiB. After 1 MiB the consumer sends a flow control request, which the client answers when
//! it has read that far. Each answer confirms the bytes before the request and doubles the window,
//! up to 32 MiB.
//!
//! `Consumer::window` is unrelated to that window. It sends the consumer's messages in order, some
//! of which are held.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_ring::Time;

use super::config::{AckPolicy, HEARTBEAT_OF_FLOW_ACKS};
use super::held::{CONFIRMATION_TIME_MAX, Needs};
use super::{Consumer, StreamRef};
use crate::bus::{Destination, MessageBus};
use crate::core::Core;
use crate::operation::GatedBus;
use crate::time::span;

/// Delivery state specific to push consumers.
#[derive(Debug)]
pub(crate) struct Push {
    /// Whether the deliver subject has interest.
    pub(crate) is_bound: bool,
    /// The account's subscription counter (`MessageBus::generation`) at the last check for
    /// interest. No new check is needed until the counter changes.
    generation: Option<u64>,
    /// When the last message or heartbeat was sent.
    pub(crate) last_sent: Time,
    /// Nothing has been sent since a leader change, so a heartbeat is due at once.
    pub(super) owes_heartbeat: bool,
    /// The flow control window, in bytes.
    window: u64,
    /// Bytes sent and not yet confirmed.
    unconfirmed: u64,
    /// The reply subject of the outstanding flow control request, and the bytes it covers.
    flow_request: Option<(Box<[u8]>, u64)>,
    /// When that request was sent.
    flow_requested_at: Time,
}

/// The push consumers that wait for a subscriber, by account and deliver subject.
#[derive(Debug, Default)]
pub(crate) struct Unbound {
    waiting: BTreeMap<AccountId, BTreeMap<Box<[u8]>, BTreeSet<Slots>>>,
    /// The subjects that have been added (1) and removed (-1), for the other shards.
    pub(crate) changes: Vec<(AccountId, Box<[u8]>, i32)>,
}

/// A stream's slot, a consumer's slot in that stream, and the consumer's unique id. The consumer
/// may be [closing](super::closing), and another consumer may then have the same slots.
pub(crate) type Slots = (u32, u32, u32);

impl Unbound {
    /// The consumers that deliver to `subject`.
    pub(crate) fn on_subject(
        &self,
        account: AccountId,
        subject: &[u8],
    ) -> impl Iterator<Item = Slots> {
        self.waiting
            .get(&account)
            .and_then(|subjects| subjects.get(subject))
            .into_iter()
            .flatten()
            .copied()
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = Slots> {
        self.waiting.values().flat_map(BTreeMap::values).flatten().copied()
    }

    fn insert(&mut self, account: AccountId, stream: u32, consumer: &Consumer) {
        let subject = consumer.config.deliver_subject.as_bytes();
        let consumers = self.waiting.entry(account).or_default().entry(subject.into()).or_default();
        if consumers.is_empty() {
            self.changes.push((account, subject.into(), 1));
        }
        consumers.insert((stream, consumer.slot, consumer.id));
    }

    /// Removes a consumer, if present. Call it before its deliver subject changes.
    pub(crate) fn remove(&mut self, account: AccountId, stream: u32, consumer: &Consumer) {
        let subject = consumer.config.deliver_subject.as_bytes();
        if let Some(subjects) = self.waiting.get_mut(&account)
            && let Some(consumers) = subjects.get_mut(subject)
            && consumers.remove(&(stream, consumer.slot, consumer.id))
            && consumers.is_empty()
        {
            subjects.remove(subject);
            self.changes.push((account, subject.into(), -1));
        }
    }
}

const WINDOW_INITIAL: u64 = 2 << 20;
const WINDOW_MAX: u64 = 32 << 20;

impl Default for Push {
    fn default() -> Self {
        Self {
            is_bound: false,
            generation: None,
            last_sent: Time::ZERO,
            owes_heartbeat: false,
            window: WINDOW_INITIAL,
            unconfirmed: 0,
            flow_request: None,
            flow_requested_at: Time::ZERO,
        }
    }
}

impl Push {
    /// Whether the flow control window is exhausted.
    pub(crate) fn is_stalled(&self) -> bool {
        self.unconfirmed >= self.window
    }

    /// Handles a flow control response. Returns whether it matches the outstanding request.
    pub(super) fn on_flow_response(&mut self, subject: &[u8]) -> bool {
        let Some((_, bytes)) = self.flow_request.take_if(|(request, _)| **request == *subject)
        else {
            return false;
        };
        self.unconfirmed = self.unconfirmed.saturating_sub(bytes);
        self.window = (self.window * 2).min(WINDOW_MAX);
        true
    }
}

impl Consumer {
    /// Whether this is a push consumer with interest in its deliver subject. As in nats-server, a
    /// wildcard subscription or one outside the deliver group does not count: its owner would
    /// consume the messages of an absent client.
    pub(crate) fn has_push_interest(&self, bus: &dyn MessageBus, account: AccountId) -> bool {
        let group = Some(self.config.deliver_group.as_bytes()).filter(|group| !group.is_empty());
        let subject = self.config.deliver_subject.as_bytes();
        self.push.is_some() && bus.has_literal_interest(account, subject, group)
    }

    /// Resumes a push consumer if its deliver subject has interest, and suspends it otherwise.
    pub(crate) fn bind(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        account: AccountId,
        stream: u32,
    ) {
        if !self.has_push_interest(&**bus, account) {
            return self.unbind(core, account, stream);
        }
        core.unbound.remove(account, stream, self);
        if let Some(push) = &mut self.push {
            (push.is_bound, push.last_sent) = (true, core.now);
        }
        self.wake(core, stream);
    }

    /// Suspends a push consumer until its deliver subject gets a subscription.
    pub(super) fn unbind(&mut self, core: &mut Core, account: AccountId, stream: u32) {
        let Some(push) = &mut self.push else { return };
        if std::mem::take(&mut push.is_bound) {
            self.active_at = core.now;
        }
        core.unbound.insert(account, stream, self);
    }

    /// Suspends a push consumer whose subscriber has left.
    pub(super) fn check_binding(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        account: AccountId,
        stream: u32,
    ) {
        let Some(push) = self.push.as_mut().filter(|push| push.is_bound) else { return };
        let generation = bus.generation(account);
        if push.generation.replace(generation) != Some(generation)
            && !self.has_push_interest(&**bus, account)
        {
            self.unbind(core, account, stream);
        }
    }

    /// Accounts for a delivery, and requests flow control once half the window is used.
    pub(crate) fn charge_window(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        stream: StreamRef<'_>,
        bytes: u64,
    ) {
        let flow_control = self.config.flow_control;
        // With this ack policy, the response to flow control is also the acknowledgement. A
        // consumer at `max_ack_pending` must ask for it, however little of the window is used.
        let needs_ack = self.config.ack_policy == AckPolicy::FlowControl && self.state.is_full();
        let Some(push) = &mut self.push else { return };
        push.last_sent = core.now;
        push.owes_heartbeat = false;
        if !flow_control {
            return;
        }
        push.unconfirmed += bytes;
        if push.unconfirmed > push.window / 2 || needs_ack {
            self.request_flow_control(core, bus, stream);
        }
    }

    /// Sends a flow control request, unless one is outstanding.
    fn request_flow_control(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        stream: StreamRef<'_>,
    ) {
        let Some(push) = self.push.as_mut().filter(|push| push.flow_request.is_none()) else {
            return;
        };
        let id = core.random_name(8);
        let reply: Box<[u8]> = format!("$JS.FC.{}{id}", self.address).into_bytes().into();
        push.flow_request = Some((reply.clone(), push.unconfirmed));
        push.flow_requested_at = core.now;
        let to = Destination::response(stream.account, self.config.deliver_subject.as_bytes());
        let status = ("100 FlowControl Request", "");
        self.window.send_status(core, bus, (to, Some(&reply)), status, Needs::Order);
    }

    /// Probes the subscriber with a flow control request. Returns whether a request has been
    /// unanswered for two seconds. Interest alone proves nothing, because the interest of a server
    /// that has vanished lasts until its routes time out.
    pub(crate) fn is_subscriber_silent(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        stream: StreamRef<'_>,
    ) -> bool {
        const SILENCE_MAX: Duration = Duration::from_secs(2);
        self.request_flow_control(core, bus, stream);
        self.push.as_ref().is_some_and(|push| push.flow_requested_at + SILENCE_MAX <= core.now)
    }

    /// Forgets what was sent to a previous subscriber, which will never confirm it.
    pub(crate) fn reset_flow_control(&mut self) {
        if let Some(push) = &mut self.push {
            (push.unconfirmed, push.flow_request) = (0, None);
        }
    }

    /// Sends an idle heartbeat if one is due.
    pub(crate) fn send_heartbeat(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        stream: StreamRef<'_>,
    ) {
        let Some(due) = self.next_heartbeat().filter(|due| *due <= core.now) else { return };
        let last = self.last_sequence_headers();
        let Some(push) = &mut self.push else { return };
        push.last_sent = core.now;
        push.owes_heartbeat = false;
        if !self.window.is_empty() {
            // Skip the heartbeat, since held messages are about to be sent. If they are stuck, the
            // missing heartbeat tells the client so.
            return;
        }
        // A heartbeat that is very late suggests that this process was paused, and another leader
        // may have moved the consumer on. Only then is the leader confirmed first: confirming every
        // heartbeat would keep the Raft groups of idle streams from hibernating.
        let is_doubtful = core.options.is_replicated && core.now - due > CONFIRMATION_TIME_MAX;
        let needs = if is_doubtful { Needs::Leadership } else { Needs::Order };
        // Repeat the subject of an outstanding flow control request. The request or its response
        // may have been lost, and the consumer sends no further request until it is answered.
        let stalled = push.flow_request.as_ref().map_or_else(String::new, |(subject, _)| {
            format!("Nats-Consumer-Stalled: {}\r\n", String::from_utf8_lossy(subject))
        });
        let to = Destination::response(stream.account, self.config.deliver_subject.as_bytes());
        let status = ("100 Idle Heartbeat", &*(last + &stalled));
        self.window.send_status(core, bus, (to, None), status, needs);
        if self.awaits_flow_ack() {
            self.request_flow_control(core, bus, stream);
        }
    }

    /// Whether messages are pending that the client acknowledges only by answering a flow control
    /// request. An idle consumer must then ask, or its last messages would stay unacknowledged.
    fn awaits_flow_ack(&self) -> bool {
        self.config.ack_policy == AckPolicy::FlowControl && self.state.pending_count() > 0
    }

    /// The `Nats-Last-Consumer` and `Nats-Last-Stream` headers.
    pub(crate) fn last_sequence_headers(&self) -> String {
        // The stream sequence includes messages that the filters have skipped.
        let last = self.state.cursor.start().saturating_sub(1);
        format!(
            "Nats-Last-Consumer: {}\r\nNats-Last-Stream: {}\r\n",
            self.state.delivered.consumer_seq, last
        )
    }

    /// When the next heartbeat is due.
    pub(crate) fn next_heartbeat(&self) -> Option<Time> {
        let push =
            self.push.as_ref().filter(|push| self.config.idle_heartbeat != 0 && push.is_bound)?;
        // The request for the acknowledgement of a burst follows a heartbeat. With heartbeats a
        // minute apart, a work queue would otherwise keep the burst for that minute.
        let is_early = self.awaits_flow_ack() && push.flow_request.is_none();
        let interval =
            span(if is_early { HEARTBEAT_OF_FLOW_ACKS } else { self.config.idle_heartbeat });
        Some(if push.owes_heartbeat { push.last_sent } else { push.last_sent + interval })
    }
}
