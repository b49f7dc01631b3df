//! Enters this shard's plain interest in the index, in order with the interest that it posts.
//!
//! A change of the index shows at once, so it can overtake interest in a mailbox. That
//! matters in two cases:
//!
//! - A client subscribes to a filter that does not fit the index, and then ends a subscription that
//!   has covered it. For a moment, other shards would see neither.
//! - A stream's leader joins its fence group, and then subscribes plainly. A shard that saw only
//!   the latter would send it messages without the group, which it drops.
//!
//! While such interest is unread, the second change therefore follows it through the mailboxes, and
//! the last shard to read the change applies it. Other additions never wait, or a response could be
//! faster than the interest in its inbox.

use std::sync::Arc;

use ringmesh_base::ids::{ShardId, ShardSet};
use ringmesh_routing::mailbox::{IndexChange, ShardMessage, Side};
use ringmesh_routing::router::{AsKey, InterestKey};

use crate::drivers::Subscriptions;

/// Has further references while the mailboxes hold new interest of this shard.
#[derive(Default)]
pub(crate) struct Unread(Arc<()>);

impl Unread {
    /// Whether the next change of the index may be deferred.
    pub(super) fn is_pending(&mut self) -> bool {
        Arc::get_mut(&mut self.0).is_none()
    }
}

impl Subscriptions<'_> {
    /// Notes that new interest has just been posted, which the index must not overtake.
    pub(super) fn mark_unread(&mut self) {
        let unread = &self.routing.unread.0;
        let guard = || ShardMessage::ControlBarrier(Arc::<()>::clone(unread));
        self.cx.mail.post_all(self.cx.mail.others(), guard);
    }

    /// Enters a change of [indexed](ringmesh_routing::router::Router::is_indexed) interest.
    pub(super) fn index(&mut self, side: Side, key: InterestKey<'_>, change: i32) {
        let unread = &mut self.routing.unread;
        if !unread.is_pending() || (change > 0 && !self.routing.router.has_fence(key)) {
            return self.apply_to_index(self.cx.mail.shard, side, key, change);
        }
        let unread = (change > 0).then(|| Arc::clone(&unread.0));
        let deferred = Arc::new(IndexChange { side, key: key.share(), change, unread });
        self.flow.backpressure.note_interest();
        let message = || ShardMessage::IndexChange(Arc::clone(&deferred));
        self.cx.mail.post_all(self.cx.mail.others(), message);
    }

    /// Handles a change that shard `from` has deferred.
    pub(crate) fn on_index_change(&mut self, from: ShardId, deferred: Arc<IndexChange>) {
        if let Some(deferred) = Arc::into_inner(deferred) {
            self.apply_to_index(from, deferred.side, deferred.key.key(), deferred.change);
        }
    }

    fn apply_to_index(&mut self, shard: ShardId, side: Side, key: InterestKey<'_>, change: i32) {
        let waiting = self.routing.router.index_interest(shard, side, key, change);
        // The subscriber's own shard has seen the subscription.
        for other in waiting.without(ShardSet::of(shard)).iter() {
            if other == self.cx.mail.shard {
                self.routing.router.note_new_interest(key.share());
            } else {
                self.flow.backpressure.note_interest();
                self.cx.mail.post(other, ShardMessage::NewInterest(key.share()));
            }
        }
    }
}
