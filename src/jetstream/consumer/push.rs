//! Sending to a subject of the consumer's: whether a subscriber is there, heartbeats and flow control.

use super::Consumer;
use super::config::AckPolicy;
use crate::base::ids::AccountId;
use crate::jetstream::core::{Core, Outside};

/// The state of a push consumer's recipient, as far as the consumer knows it.
#[derive(Debug)]
pub(crate) struct Push {
    /// Whether a recipient is there.
    pub(crate) is_awake: bool,
    /// When something was sent last.
    pub(crate) heard: u64,
    /// Bytes that may be sent without an answer.
    window: u64,
    /// Bytes that were.
    open: u64,
    /// The question that waits for its answer, and the bytes that it answers for.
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
    /// Whether nothing may be sent before an answer comes.
    pub(crate) fn is_stalled(&self) -> bool {
        self.open >= self.window
    }
}

impl Consumer {
    /// Whether a subscriber listens to the subject that messages are sent to.
    pub(crate) fn has_recipient(&self, out: &mut dyn Outside, account: AccountId) -> bool {
        let group = Some(self.config.deliver_group.as_bytes()).filter(|group| !group.is_empty());
        let subject = self.config.deliver_subject.as_bytes();
        self.push.is_some() && out.is_wanted(account, subject, group)
    }

    /// Counts what was sent, and asks for an answer when half of what may be open is.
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

    /// Asks the recipient how far it is, unless it was asked before.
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

    /// The recipient has read up to a question. Says whether it was the one that is open.
    pub(crate) fn on_flow_answer(&mut self, subject: &[u8]) -> bool {
        let Some(push) = &mut self.push else { return false };
        let Some((_, bytes)) = push.asked.take_if(|(asked, _)| **asked == *subject) else {
            return false;
        };
        push.open = push.open.saturating_sub(bytes);
        push.window = (push.window * 2).min(WINDOW_MAX);
        true
    }

    /// Says that the consumer is alive, when nothing else did for the interval of heartbeats.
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

    /// The headers that say where the consumer is.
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
