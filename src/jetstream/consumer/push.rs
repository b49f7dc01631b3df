//! Push consumers: interest, idle heartbeats and flow control.

use super::Consumer;
use super::config::AckPolicy;
use crate::base::ids::AccountId;
use crate::jetstream::core::{Core, Outside};

/// Delivery state specific to push consumers.
#[derive(Debug)]
pub(crate) struct Push {
    /// Whether the deliver subject has interest.
    pub(crate) is_awake: bool,
    /// When the last message or heartbeat was sent.
    pub(crate) heard: u64,
    /// The flow control window, in bytes.
    window: u64,
    /// Bytes sent and not yet confirmed.
    open: u64,
    /// The reply subject of the outstanding flow control request, and the bytes it covers.
    asked: Option<(Box<[u8]>, u64)>,
}

const WINDOW_FIRST: u64 = 2 << 20;
const WINDOW_MAX: u64 = 32 << 20;

impl Default for Push {
    fn default() -> Self {
        Self { is_awake: false, heard: 0, window: WINDOW_FIRST, open: 0, asked: None }
    }
}

impl Push {
    /// Whether the flow control window is exhausted.
    pub(crate) fn is_stalled(&self) -> bool {
        self.open >= self.window
    }
}

impl Consumer {
    /// Whether this is a push consumer with interest in its deliver subject.
    pub(crate) fn has_recipient(&self, out: &mut dyn Outside, account: AccountId) -> bool {
        let group = Some(self.config.deliver_group.as_bytes()).filter(|group| !group.is_empty());
        let subject = self.config.deliver_subject.as_bytes();
        self.push.is_some() && out.is_wanted(account, subject, group)
    }

    /// Accounts for a delivery, and requests flow control once half the window is used.
    pub(crate) fn note_sent(
        &mut self,
        core: &mut Core,
        out: &mut dyn Outside,
        (account, stream): (AccountId, &str),
        bytes: u64,
    ) {
        let flow_control = self.config.flow_control;
        let needs_ack = self.config.ack_policy == AckPolicy::FlowControl && self.is_full();
        let Some(push) = &mut self.push else { return };
        push.heard = core.now;
        if !flow_control {
            return;
        }
        push.open += bytes;
        if push.open > push.window / 2 || needs_ack {
            self.ask_recipient(core, out, (account, stream));
        }
    }

    /// Sends a flow control request, unless one is outstanding.
    fn ask_recipient(
        &mut self,
        core: &mut Core,
        out: &mut dyn Outside,
        (account, stream): (AccountId, &str),
    ) {
        let Some(push) = self.push.as_mut().filter(|push| push.asked.is_none()) else { return };
        let id = core.random_name(8);
        let reply: Box<[u8]> = format!("$JS.FC.{stream}.{}.{id}", self.name).into_bytes().into();
        push.asked = Some((reply.clone(), push.open));
        let to = (account, self.config.deliver_subject.as_bytes(), Some(&*reply));
        core.send_status_with_reply(out, to, "100 FlowControl Request", "");
    }

    /// Handles a flow control response. Returns whether it matches the outstanding request.
    pub(crate) fn on_flow_answer(&mut self, subject: &[u8]) -> bool {
        let Some(push) = &mut self.push else { return false };
        let Some((_, bytes)) = push.asked.take_if(|(asked, _)| **asked == *subject) else {
            return false;
        };
        push.open = push.open.saturating_sub(bytes);
        push.window = (push.window * 2).min(WINDOW_MAX);
        true
    }

    /// Sends an idle heartbeat if one is due.
    pub(crate) fn beat(
        &mut self,
        core: &mut Core,
        out: &mut dyn Outside,
        (account, stream): (AccountId, &str),
    ) {
        let interval = self.config.idle_heartbeat.unsigned_abs();
        let last = self.last_lines();
        let Some(push) = &mut self.push else { return };
        if interval == 0 || !push.is_awake || push.heard.saturating_add(interval) > core.now {
            return;
        }
        push.heard = core.now;
        let stalled = push.asked.as_ref().filter(|_| push.open >= push.window);
        let stalled = stalled.map_or_else(String::new, |(subject, _)| {
            format!("Nats-Consumer-Stalled: {}\r\n", String::from_utf8_lossy(subject))
        });
        let to = (account, self.config.deliver_subject.as_bytes());
        core.send_status(out, to, "100 Idle Heartbeat", &(last + &stalled));
        if self.config.ack_policy == AckPolicy::FlowControl && !self.pending.is_empty() {
            self.ask_recipient(core, out, (account, stream));
        }
    }

    /// The `Nats-Last-Consumer` and `Nats-Last-Stream` headers.
    pub(crate) fn last_lines(&self) -> String {
        let place = self.delivered;
        format!(
            "Nats-Last-Consumer: {}\r\nNats-Last-Stream: {}\r\n",
            place.consumer_seq, place.stream_seq
        )
    }

    /// When the next heartbeat is due.
    pub(crate) fn next_beat(&self) -> u64 {
        let interval = self.config.idle_heartbeat.unsigned_abs();
        match &self.push {
            Some(push) if interval > 0 && push.is_awake => push.heard.saturating_add(interval),
            Some(_) | None => u64::MAX,
        }
    }
}
