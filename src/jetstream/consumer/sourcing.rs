//! The consumers that mirrors and sources create on their origin stream.
//!
//! With limits retention they are ephemeral and hidden from clients. With interest or work queue
//! retention they are durable and acknowledge through flow control, so that no message is removed
//! before the other stream has stored it.

use super::config::{AckPolicy, ConsumerConfig};
use crate::jetstream::JetStream;
use crate::jetstream::api::Request;
use crate::jetstream::core::{Core, MessageBus};
use crate::jetstream::error::ApiError;
use crate::jetstream::json::Stamp;
use crate::jetstream::mirror::config::hash;
use crate::jetstream::stream::Stream;
use crate::jetstream::stream::config::Retention;
use crate::jetstream::stream::headers::number;
use crate::proto::headers;
use crate::routing::router::Delivered;

impl JetStream {
    /// Adapts the configuration of a sourcing consumer to the stream. Others are left unchanged.
    pub(crate) fn prepare_sourcing(
        &mut self,
        request: &Request<'_>,
        stream_slot: u32,
        config: &mut ConsumerConfig,
    ) -> Result<(), ApiError> {
        if !config.direct && !config.sourcing {
            return Ok(());
        }
        let stream = &self.streams[stream_slot as usize];
        let identity = stream.identity();
        let block = &request.message.body[..request.message.header_len as usize];
        let expected = headers::value(block, b"Nats-Stream-Identity").unwrap_or_default();
        if !expected.is_empty() && *expected != *identity.as_bytes() {
            let text = format!("consumer's stream identity does not match: {identity}");
            return Err(ApiError::new(400, 10225, text));
        }
        request.identity.replace(identity);
        if !config.direct || !config.sourcing || config.name.is_empty() {
            return Ok(());
        }
        if stream.config.retention == Retention::Limits {
            // Retries reuse the name, so make it unique.
            config.name = format!("{}-{}", config.name, self.core.random_name(8));
            return Ok(());
        }
        config.direct = false;
        config.durable_name.clone_from(&config.name);
        config.ack_policy = AckPolicy::FlowControl;
        (config.ack_wait, config.max_deliver, config.inactive_threshold) = (0, 0, 0);
        if let Some(slot) = stream.names.get(&*config.name) {
            // Resume the existing consumer, whose start options are immutable.
            let before = &stream.consumers[*slot as usize].config;
            config.deliver_policy = before.deliver_policy;
            config.opt_start_seq = before.opt_start_seq;
            config.opt_start_time = before.opt_start_time;
        }
        Ok(())
    }
}

impl Stream {
    /// A hash that distinguishes this stream from a recreated one of the same name.
    pub(crate) fn identity(&self) -> String {
        hash(&Stamp(self.created).to_string())
    }

    /// Handles a flow control response, which may also acknowledge messages.
    pub(crate) fn on_flow_response(
        &mut self,
        core: &mut Core,
        out: &mut dyn MessageBus,
        slot: u32,
        message: &Delivered,
    ) {
        let consumer = &mut self.consumers[slot as usize];
        if !consumer.on_flow_response(&message.subject) {
            return;
        }
        if consumer.config.ack_policy == AckPolicy::FlowControl {
            let block = &message.body[..message.header_len as usize];
            let last = headers::value(block, b"Nats-Last-Stream").and_then(number).unwrap_or(0);
            let acked = consumer.ack_up_to(last);
            consumer.ack_floor.last_active = Stamp(core.now);
            acked.iter().for_each(|seq| consumer.log_acked(core, *seq));
            self.release(core, &acked);
        }
        self.serve(slot, core, out);
    }
}
