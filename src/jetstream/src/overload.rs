//! JetStream's side of back-pressure: which accounts must wait for the disk, and the responses to
//! messages that the engine's inbox had to reject.

use base::ids::AccountId;
use routing::router::Delivered;

use super::bus::{
    API_ID, CONSUMER_ID, DIRECT_ID, DOMAIN_ID, Destination, MIRROR_GETS, MessageBus, RESTORES,
    SNAPSHOTS, STREAMS, UPSTREAMS,
};
use super::core::Core;
use super::error::TOO_MANY_REQUESTS;
use super::json;
use super::quotas::Resource;
use super::streams::Streams;

impl Core {
    /// See [`Streams::is_blocked`].
    pub(crate) fn is_blocked(&self, account: AccountId) -> bool {
        self.is_write_blocked(account) || !self.quotas.allows(account, Resource::BacklogBytes, 1)
    }

    /// Whether an account must wait for its writes to commit.
    pub(crate) fn is_write_blocked(&self, account: AccountId) -> bool {
        let is_exhausted = |resource| !self.quotas.allows(account, resource, 1);
        is_exhausted(Resource::HeldReplyBytes)
            || is_exhausted(Resource::UncommittedBytes)
            || self.margin.blocks(self.quotas.used(account, Resource::UncommittedBytes))
    }
}

impl Streams {
    /// Whether an account's messages should stay queued until earlier ones have committed,
    /// or until its busy streams have caught up.
    pub(crate) fn is_blocked(&self, account: AccountId) -> bool {
        self.core.is_blocked(account) || self.backlogs.has_orphans(account)
    }

    /// Responds with error 429 to a message that was not queued. Its body is not read.
    pub(crate) fn reject(&mut self, message: &Delivered, bus: &mut dyn MessageBus) {
        if let Some(traced) = message.traced {
            bus.record_trace_event(traced.number, None);
        }
        if (RESTORES..MIRROR_GETS).contains(&message.subscription) {
            return self.on_chunk_rejected(message.subscription - RESTORES, message, bus);
        }
        let Some(reply) = &message.reply else { return };
        match message.subscription {
            API_ID | DOMAIN_ID => {
                let mut body = b"{\"error\":".to_vec();
                json::write(&mut body, &TOO_MANY_REQUESTS);
                body.extend_from_slice(b"}\r\n");
                self.core.send(bus, message.account, reply, &body);
            }
            CONSUMER_ID | DIRECT_ID | MIRROR_GETS..UPSTREAMS => {
                self.core.send_status(
                    bus,
                    Destination::response(message.account, reply),
                    "429 Too Many Requests",
                    "",
                );
            }
            id @ STREAMS..SNAPSHOTS => {
                let stream = self.streams.get((id - STREAMS) as usize);
                if let Some(stream) = stream.filter(|it| it.account == message.account) {
                    stream.send_pub_ack(&mut self.core, reply, Err(TOO_MANY_REQUESTS));
                    self.core.flush(bus);
                }
            }
            // Any response would confirm an acknowledgement or a delivery. Redelivery and gap
            // detection recover these.
            _ => {}
        }
    }
}
