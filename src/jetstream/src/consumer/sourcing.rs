//! The consumers that mirrors and sources create on their origin stream.
//!
//! With limits retention they are ephemeral and hidden from clients. With interest or work queue
//! retention they are durable and acknowledge through flow control, so that no message is removed
//! before the other stream has stored it.

use ringmesh_proto::headers;
use ringmesh_routing::router::Delivered;

use super::Consumer;
use super::acks::Acked;
use super::config::AckPolicy;
use crate::core::Core;
use crate::stream::headers::number;

impl Consumer {
    /// Handles a flow control response. Returns the messages that it acknowledges, or `None` if it
    /// is not the response that the consumer awaits.
    pub(crate) fn on_flow_message(
        &mut self,
        core: &mut Core,
        message: &Delivered,
    ) -> Option<Acked> {
        if !self.push.as_mut()?.on_flow_response(&message.subject) {
            return None;
        }
        if self.config.ack_policy != AckPolicy::FlowControl {
            return Some(Acked::default());
        }
        let block = &message.body[..message.header_len as usize];
        let last = headers::value(block, b"Nats-Last-Stream").and_then(number).unwrap_or(0);
        Some(self.acknowledge_up_to(core, last, core.date()))
    }
}
