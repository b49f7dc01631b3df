//! The consumers that mirrors and sources create on their origin stream.
//!
//! With limits retention they are ephemeral and hidden from clients. With interest or work queue
//! retention they are durable and acknowledge through flow control, so that no message is removed
//! before the other stream has stored it.

use ringmesh_proto::headers;
use ringmesh_routing::router::Delivered;

use super::Consumer;
use super::config::AckPolicy;
use super::state::Change;
use crate::core::Core;
use crate::stream::headers::number;

impl Consumer {
    /// Handles a flow control response. Returns the messages that it acknowledges, or `None` if it
    /// is not the response that the consumer awaits.
    pub(crate) fn on_flow_message(
        &mut self,
        core: &mut Core,
        message: &Delivered,
    ) -> Option<Vec<u64>> {
        if !self.push.as_mut()?.on_flow_response(&message.subject) {
            return None;
        }
        if self.config.ack_policy != AckPolicy::FlowControl {
            return Some(Vec::new());
        }
        let block = &message.body[..message.header_len as usize];
        let last = headers::value(block, b"Nats-Last-Stream").and_then(number).unwrap_or(0);
        let acked = self.state.unacked_up_to(last);
        self.record(core, Change::AckedUpTo { seq: last, at: core.date() });
        Some(acked)
    }
}
