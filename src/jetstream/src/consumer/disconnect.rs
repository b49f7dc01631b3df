//! Redelivery on disconnect: the option `ringmesh.redeliver_on_disconnect`.
//!
//! When a worker crashes, its messages normally wait out the whole `ack_wait`. With this option
//! they are redelivered after a shorter grace period.
//!
//! The leader does not know which connection *holds* a message, that is, owes its acknowledgement.
//! Loss of interest is no sign either: clients unsubscribe their inbox while the application still
//! works on a batch. Deliveries therefore carry [`HOLDER_HEADER`], which tells the worker's server
//! to remember them until they are acknowledged. When the connection closes, that server sends
//! `-GONE` for each delivery that is left.

use std::borrow::Cow;
use std::time::Duration;

use ringmesh_base::subject::Name;
use ringmesh_routing::outbound::{HELD_BY_PULL, HELD_BY_PUSH, HOLDER_HEADER};
use ringmesh_storage::Meta;

use super::Consumer;
use super::state::Change;
use crate::core::Core;

/// The [`HOLDER_HEADER`] of one delivery.
pub(super) struct HolderHeader {
    pub(super) value: Cow<'static, str>,
    /// The bytes that the header adds to the delivery. They count towards a pull's `max_bytes`.
    pub(super) len: usize,
}

impl Consumer {
    /// The header that tells the recipient's server which connection holds a delivery.
    ///
    /// `None` if the consumer does not have the option, or if the header would take the delivery
    /// above `max_payload`. A leaf node that received such an oversized delivery would close its
    /// connection, and do so again at every redelivery.
    pub(super) fn holder_header(&self, stored: &Meta, max_payload: u32) -> Option<HolderHeader> {
        self.options.redeliver_on_disconnect?;
        let value: Cow<'_, str> = match &*self.config.deliver_group {
            _ if self.push.is_none() => HELD_BY_PULL.into(),
            "" => HELD_BY_PUSH.into(),
            // Nobody can join such a group, and a line break in its name would forge headers.
            group if Name::parse(group.as_bytes()).is_err() => return None,
            group => format!("{HELD_BY_PUSH} {group}").into(),
        };
        let line = HOLDER_HEADER.len() + ": \r\n".len() + value.len();
        // Such a delivery has a header block anyway, and leaves the payload out, so the size of the
        // stored message does not matter.
        if self.config.headers_only {
            return Some(HolderHeader { value, len: line });
        }
        let len = if stored.header_len == 0 { line + "NATS/1.0\r\n\r\n".len() } else { line };
        let size = stored.body_len as usize - "\r\n".len();
        (size + len <= max_payload as usize).then_some(HolderHeader { value, len })
    }

    /// Handles `-GONE` for the `deliveries`-th delivery of a message: shortens its ack wait to the
    /// grace period.
    pub(super) fn on_holder_gone(&mut self, core: &mut Core, seq: u64, deliveries: u32) {
        let Some(grace) = self.options.redeliver_on_disconnect else { return };
        // Ignore `-GONE` for an earlier delivery. The message has gone to another worker since, and
        // that worker must get its full ack wait.
        let is_current = deliveries == self.state.delivery_count(seq);
        if is_current && self.state.ack_wait_end(seq).is_some_and(|end| core.now + grace < end) {
            // Use a delay above zero, so that the consumer's timer handles the message. With no
            // delay it would be queued at once, and `max_deliver` would be checked only when a
            // worker next pulls.
            let delay = grace.max(Duration::from_nanos(1));
            self.record(core, Change::Delayed { seq, at: core.date(), delay });
        }
    }
}
