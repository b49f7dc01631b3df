//! Keeps a new push consumer from delivering before its client has the response to the creation.
//!
//! If another shard has forwarded the request, the response returns through that shard, while
//! deliveries go straight to the subscriber and could overtake it. The consumer therefore waits
//! until that shard confirms that it has published (*relayed*) the response. A pull consumer need
//! not wait, because its client pulls only after the response.

use ringmesh_routing::router::Delivered;

use super::{Announcement, Consumer};
use crate::bus::{MessageBus, Waiter};
use crate::operation::GatedBus;
use crate::stream::log::MessageLog;
use crate::streams::Streams;

impl Consumer {
    /// Suspends a new push consumer if another shard will publish the response to `request`.
    pub(crate) fn await_relay(
        &mut self,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
        request: &Delivered,
    ) {
        let waiter = Waiter { group: log.group, slot: self.slot, id: self.id };
        if self.push.is_some()
            && let Some(reply) = request.reply.as_deref()
            && bus.await_relay(request.account, reply, waiter)
        {
            self.announcement = Announcement::Relayed;
        }
    }
}

impl Streams {
    /// Resumes a consumer once the response to its creation has been published, or the wait for
    /// that has been given up.
    pub(crate) fn on_relayed(&mut self, waiter: Waiter, bus: &mut dyn MessageBus) {
        let Some(stream) = self.stream(waiter.group).map(|stream| stream.slot) else { return };
        self.apply(stream, bus, |stream, core, _| {
            let consumer = stream.consumers.get_mut(waiter.slot);
            if let Some(consumer) = consumer.filter(|consumer| consumer.id == waiter.id) {
                consumer.announcement = Announcement::Sent;
                consumer.wake(core, stream.log.slot);
            }
        });
    }
}
