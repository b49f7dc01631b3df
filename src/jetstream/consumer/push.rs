//! Push consumers: interest, idle heartbeats and flow control.

use super::config::AckPolicy;
use super::{Consumer, StreamRef};
use crate::base::ids::AccountId;
use crate::jetstream::bus::{Destination, MessageBus};
use crate::jetstream::core::Core;

/// Delivery state specific to push consumers.
#[derive(Debug)]
pub(crate) struct Push {
    /// Whether the deliver subject has interest.
    pub(crate) is_bound: bool,
    /// When the last message or heartbeat was sent.
    pub(crate) last_sent: u64,
    /// The flow control window, in bytes.
    window: u64,
    /// Bytes sent and not yet confirmed.
    unconfirmed: u64,
    /// The reply subject of the outstanding flow control request, and the bytes it covers.
    flow_request: Option<(Box<[u8]>, u64)>,
}

const WINDOW_INITIAL: u64 = 2 << 20;
const WINDOW_MAX: u64 = 32 << 20;

impl Default for Push {
    fn default() -> Self {
        Self {
            is_bound: false,
            last_sent: 0,
            window: WINDOW_INITIAL,
            unconfirmed: 0,
            flow_request: None,
        }
    }
}

impl Push {
    /// Whether the flow control window is exhausted.
    pub(crate) fn is_stalled(&self) -> bool {
        self.unconfirmed >= self.window
    }
}

impl Consumer {
    /// Whether this is a push consumer with interest in its deliver subject.
    pub(crate) fn has_push_interest(&self, bus: &mut dyn MessageBus, account: AccountId) -> bool {
        let group = Some(self.config.deliver_group.as_bytes()).filter(|group| !group.is_empty());
        let subject = self.config.deliver_subject.as_bytes();
        self.push.is_some() && bus.has_interest(account, subject, group)
    }

    /// Accounts for a delivery, and requests flow control once half the window is used.
    pub(crate) fn charge_window(
        &mut self,
        core: &mut Core,
        bus: &mut dyn MessageBus,
        stream: StreamRef<'_>,
        bytes: u64,
    ) {
        let flow_control = self.config.flow_control;
        let needs_ack = self.config.ack_policy == AckPolicy::FlowControl && self.is_full();
        let Some(push) = &mut self.push else { return };
        push.last_sent = core.now;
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
        bus: &mut dyn MessageBus,
        stream: StreamRef<'_>,
    ) {
        let StreamRef { account, name: stream } = stream;
        let Some(push) = self.push.as_mut().filter(|push| push.flow_request.is_none()) else {
            return;
        };
        let id = core.random_name(8);
        let reply: Box<[u8]> = format!("$JS.FC.{stream}.{}.{id}", self.name).into_bytes().into();
        push.flow_request = Some((reply.clone(), push.unconfirmed));
        let to = Destination::response(account, self.config.deliver_subject.as_bytes());
        core.send_status_with_reply(bus, to, Some(&reply), "100 FlowControl Request", "");
    }

    /// Handles a flow control response. Returns whether it matches the outstanding request.
    pub(crate) fn on_flow_response(&mut self, subject: &[u8]) -> bool {
        let Some(push) = &mut self.push else { return false };
        let Some((_, bytes)) =
            push.flow_request.take_if(|(flow_request, _)| **flow_request == *subject)
        else {
            return false;
        };
        push.unconfirmed = push.unconfirmed.saturating_sub(bytes);
        push.window = (push.window * 2).min(WINDOW_MAX);
        true
    }

    /// Sends an idle heartbeat if one is due.
    pub(crate) fn send_heartbeat(
        &mut self,
        core: &mut Core,
        bus: &mut dyn MessageBus,
        stream: StreamRef<'_>,
    ) {
        let interval = self.config.idle_heartbeat.unsigned_abs();
        let last = self.last_sequence_headers();
        let Some(push) = &mut self.push else { return };
        if interval == 0 || !push.is_bound || push.last_sent.saturating_add(interval) > core.now {
            return;
        }
        push.last_sent = core.now;
        let stalled = push.flow_request.as_ref().filter(|_| push.unconfirmed >= push.window);
        let stalled = stalled.map_or_else(String::new, |(subject, _)| {
            format!("Nats-Consumer-Stalled: {}\r\n", String::from_utf8_lossy(subject))
        });
        let to = Destination::response(stream.account, self.config.deliver_subject.as_bytes());
        core.send_status(bus, to, "100 Idle Heartbeat", &(last + &stalled));
        if self.config.ack_policy == AckPolicy::FlowControl && !self.pending.is_empty() {
            self.request_flow_control(core, bus, stream);
        }
    }

    /// The `Nats-Last-Consumer` and `Nats-Last-Stream` headers.
    pub(crate) fn last_sequence_headers(&self) -> String {
        let delivered = self.delivered;
        format!(
            "Nats-Last-Consumer: {}\r\nNats-Last-Stream: {}\r\n",
            delivered.consumer_seq, delivered.stream_seq
        )
    }

    /// When the next heartbeat is due.
    pub(crate) fn next_heartbeat(&self) -> u64 {
        let interval = self.config.idle_heartbeat.unsigned_abs();
        match &self.push {
            Some(push) if interval > 0 && push.is_bound => push.last_sent.saturating_add(interval),
            Some(_) | None => u64::MAX,
        }
    }
}
