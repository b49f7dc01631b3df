//! The consumers that mirrors and sources create on their origin stream.
//!
//! With limits retention they are ephemeral and hidden from clients. With interest or work queue
//! retention they are durable and acknowledge through flow control, so that no message is removed
//! before the other stream has stored it.

use proto::headers;
use routing::router::Delivered;

use super::config::AckPolicy;
use super::state::Change;
use crate::core::Core;
use crate::json::Stamp;
use crate::mirror::config::hash;
use crate::operation::GatedBus;
use crate::stream::Stream;
use crate::stream::headers::number;

impl Stream {
    /// A hash that distinguishes this stream from a recreated one of the same name.
    pub(crate) fn identity(&self) -> String {
        hash(&Stamp(self.created).to_string())
    }

    /// Handles a flow control response, which may also acknowledge messages.
    pub(crate) fn on_flow_response(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        slot: u32,
        message: &Delivered,
    ) {
        let consumer = &mut self.consumers[slot];
        if !consumer.on_flow_response(&message.subject) {
            return;
        }
        if consumer.config.ack_policy == AckPolicy::FlowControl {
            let block = &message.body[..message.header_len as usize];
            let last = headers::value(block, b"Nats-Last-Stream").and_then(number).unwrap_or(0);
            let acked = consumer.unacked_up_to(last);
            consumer.record(core, Change::AckedUpTo { seq: last, at: core.date() });
            self.release(core, &acked);
        }
        self.serve(slot, core, bus);
    }
}
