//! Delivery of *ordinary* messages to the most common kind of subscriber: a NATS client of this
//! shard that keeps up, and whose subscription has neither a limit nor a permission to check.
//!
//! The general fan-out gives such a client the same bytes. This loop stops at the first subscriber
//! that needs any decision, and leaves the rest to it.

use ringmesh_auth::permissions::namespace::may_have_prefix;
use ringmesh_base::subject::Subject;
use ringmesh_proto::encode::MsgHead;

use super::publish::{size_of_body, write};
use super::{Message, RecipientLoad};
use crate::outbound::{LinkTable, PendingWatermarks};
use crate::sublist::{Matches, Owner, Subscription};

/// The router state that such a delivery changes.
pub(super) struct OrdinaryFanOut<'a> {
    pub(super) subscriptions: &'a mut slab::Slab<Subscription>,
    pub(super) links: &'a mut LinkTable,
    pub(super) marks: &'a PendingWatermarks,
    pub(super) load: &'a mut RecipientLoad,
}

/// Whether a message means nothing to the server: it is not traced, and neither its subject nor its
/// reply subject is reserved.
#[inline]
pub(super) fn is_ordinary(message: &Message<'_>) -> bool {
    message.traced.is_none()
        && message.origin.is_for_plain()
        && !may_have_prefix(message.subject)
        && !message.reply.map(Subject::as_bytes).is_some_and(may_have_prefix)
}

impl OrdinaryFanOut<'_> {
    /// Delivers an [ordinary](is_ordinary) message to the leading subscriptions of `matches.plain`.
    /// Returns their number.
    #[inline]
    pub(super) fn publish(self, matches: &Matches, message: &Message<'_>) -> usize {
        let Message { account, subject, reply, body, .. } = *message;
        let header_len = message.header_len.unwrap_or(0);
        let size = size_of_body(body);
        for (index, member) in matches.plain.iter().enumerate() {
            let Some(subscription) = self.subscriptions.get_mut(member.id.index()) else {
                return index;
            };
            let Owner::Client(slot) = subscription.owner else { return index };
            if subscription.max > 0 || message.origin.excluded() == Some(slot) {
                return index;
            }
            let Some((link, pool)) = self.links.writer(slot) else { return index };
            let is_guarded = link.guard.as_ref().is_some_and(|guard| {
                (index >= matches.free() && guard.is_filtered())
                    || reply.is_some_and(|reply| guard.tracks_reply(reply))
            });
            if is_guarded
                || link.kind.adapter().is_some()
                || (header_len > 0 && !link.headers)
                || link.is_slow(account, self.marks)
                || link.queue.pending_bytes() + body.len() > self.marks.max
            {
                return index;
            }
            subscription.delivered += 1;
            self.load.note(slot, link, account, false);
            link.count_out(1, size.into());
            let head = MsgHead { subject, sid: &subscription.sid, reply, header_len, size };
            write(&mut link.queue, pool, head.len_max(), |out| head.encode(out), 0, message);
        }
        matches.plain.len()
    }
}
