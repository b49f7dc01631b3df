//! Consumers by which other streams copy this one, for mirrors and sources.
//!
//! Most live as long as the other stream listens, and no client sees them. Where messages leave the stream once
//! they are acknowledged, the consumer is kept: answers to its flow control are its acknowledgements, so that
//! nothing goes before the other stream has it.

use super::config::{AckPolicy, ConsumerConfig};
use crate::jetstream::JetStream;
use crate::jetstream::api::Request;
use crate::jetstream::core::{Core, Outside};
use crate::jetstream::error::ApiError;
use crate::jetstream::json::Stamp;
use crate::jetstream::mirror::config::hash;
use crate::jetstream::stream::Stream;
use crate::jetstream::stream::config::Retention;
use crate::jetstream::stream::headers::number;
use crate::proto::headers;
use crate::routing::router::Delivered;

impl JetStream {
    /// Makes of a request for such a consumer what fits the stream; leaves others alone.
    pub(crate) fn prepare_feed(
        &mut self,
        request: &Request<'_>,
        place: u32,
        config: &mut ConsumerConfig,
    ) -> Result<(), ApiError> {
        if !config.direct && !config.sourcing {
            return Ok(());
        }
        let stream = &self.streams[place as usize];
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
            // Each try asks for the same name.
            config.name = format!("{}-{}", config.name, self.core.random_name(8));
            return Ok(());
        }
        config.direct = false;
        config.durable_name.clone_from(&config.name);
        config.ack_policy = AckPolicy::FlowControl;
        (config.ack_wait, config.max_deliver, config.inactive_threshold) = (0, 0, 0);
        if let Some(slot) = stream.names.get(&*config.name) {
            // It goes on where it was.
            let before = &stream.consumers[*slot as usize].config;
            config.deliver_policy = before.deliver_policy;
            config.opt_start_seq = before.opt_start_seq;
            config.opt_start_time = before.opt_start_time;
        }
        Ok(())
    }
}

impl Stream {
    /// The text that tells the stream from a later one of its name.
    pub(crate) fn identity(&self) -> String {
        hash(&Stamp(self.created).to_string())
    }

    /// Takes the answer to a consumer's flow control.
    pub(crate) fn on_flow_answer(
        &mut self,
        core: &mut Core,
        out: &mut dyn Outside,
        slot: u32,
        message: &Delivered,
    ) {
        let consumer = &mut self.consumers[slot as usize];
        if !consumer.on_flow_answer(&message.subject) {
            return;
        }
        if consumer.config.ack_policy == AckPolicy::FlowControl {
            let block = &message.body[..message.header_len as usize];
            let last = headers::value(block, b"Nats-Last-Stream").and_then(number).unwrap_or(0);
            let settled = consumer.settle_up_to(last);
            consumer.ack_floor.last_active = Stamp(core.now);
            settled.iter().for_each(|seq| consumer.log_settled(core, *seq));
            self.release(core, &settled);
        }
        self.serve(slot, core, out);
    }
}
