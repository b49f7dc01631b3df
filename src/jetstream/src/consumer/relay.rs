//! Keeps a push consumer's first delivery behind the response to a forwarded creation.
//!
//! That response returns through the shard that has forwarded the request, while deliveries go
//! straight to their subscriber. A pull consumer need not wait, because its client pulls only after
//! the response.

use routing::router::Delivered;

use super::Announcement;
use crate::bus::{MessageBus, Waiter};
use crate::operation::GatedBus;
use crate::stream::Stream;
use crate::streams::Streams;

impl Stream {
    /// Suspends a new push consumer if another shard will publish the response to `request`.
    pub(crate) fn await_relay(&mut self, slot: u32, request: &Delivered, bus: &mut GatedBus<'_>) {
        let consumer = &mut self.consumers[slot];
        let waiter = Waiter { group: self.group, slot, id: consumer.id };
        if let Some(reply) = request.reply.as_deref().filter(|_| consumer.push.is_some())
            && bus.await_relay(request.account, reply, waiter)
        {
            consumer.announcement = Announcement::Relayed;
        }
    }
}

impl Streams {
    /// Resumes a consumer whose response has been published, or has been given up.
    pub(crate) fn on_relayed(&mut self, waiter: Waiter, bus: &mut dyn MessageBus) {
        let Some(stream) = self.stream(waiter.group).map(|stream| stream.slot) else { return };
        self.apply(stream, bus, |stream, core, _| {
            let consumer = stream.consumers.get_mut(waiter.slot);
            if let Some(consumer) = consumer.filter(|consumer| consumer.id == waiter.id) {
                consumer.announcement = Announcement::Sent;
                consumer.wake(core, stream.slot);
            }
        });
    }
}
