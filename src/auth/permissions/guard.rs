//! The state that one connection adds to its user's permissions.

use std::sync::Arc;

use ring::Time;

use super::Permissions;
use super::replies::Replies;
use crate::base::subject;

/// See the module's documentation.
pub struct Guard {
    permissions: Arc<Permissions>,
    /// A subscription was accepted of which a part is denied.
    is_filtered: bool,
    replies: Option<Replies>,
}

/// Whether something may be published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Publishing {
    /// Yes, until the permissions change.
    Allowed,
    /// Yes, as the answer to a request.
    Answer,
    /// No.
    Denied,
}

impl Guard {
    /// The guard of a connection that has just logged in; `seed` keeps a peer from choosing reply
    /// subjects that collide.
    #[must_use]
    pub fn new(permissions: Arc<Permissions>, seed: u64) -> Self {
        let replies = permissions.rules().responses.map(|responses| Replies::new(responses, seed));
        Self { permissions, is_filtered: false, replies }
    }

    /// The user's permissions.
    #[must_use]
    pub const fn permissions(&self) -> &Arc<Permissions> {
        &self.permissions
    }

    /// Whether the connection may publish there.
    pub fn publish(&mut self, subject: &[u8], now: Time) -> Publishing {
        if self.permissions.may_publish(subject) {
            return Publishing::Allowed;
        }
        let is_answer = self.replies.as_mut().is_some_and(|replies| replies.take(subject, now));
        if is_answer { Publishing::Answer } else { Publishing::Denied }
    }

    /// Whether the connection may subscribe. If so, what is denied of it is withheld from now on.
    pub fn subscribe(&mut self, filter: &[u8], queue: Option<&[u8]>) -> bool {
        let may = self.permissions.may_subscribe(filter, queue);
        let is_aliased = [&b"$MQTT.>"[..], b"_GR_.>"].iter().any(|it| subject::overlap(it, filter));
        self.is_filtered |= may && (is_aliased || self.permissions.overlaps_denied(filter));
        may
    }

    /// Whether there may be messages that [`withholds`](Self::withholds) names.
    #[must_use]
    pub const fn is_filtered(&self) -> bool {
        self.is_filtered
    }

    /// Whether a message is not for a subscription of this connection, which stands in that queue group.
    #[must_use]
    pub fn withholds(&self, subject: &[u8], queue: Option<&[u8]>) -> bool {
        let permissions = &*self.permissions;
        // MQTT session state and JetStream responses embed messages of any topic.
        let is_mqtt_state =
            || subject.starts_with(b"$MQTT.") && !permissions.rules().subscribe.deny.is_empty();
        self.is_filtered
            && (permissions.withholds(subject, queue)
                || permissions.withholds_alias(subject, queue)
                || is_mqtt_state())
    }

    /// Whether an answer to that reply subject needs a request that was [noted](Self::note_request).
    #[must_use]
    pub fn awaits_answer(&self, reply: &[u8]) -> bool {
        self.replies.is_some() && !self.permissions.may_publish(reply)
    }

    /// A request was delivered to the connection.
    pub fn note_request(&mut self, reply: &[u8], now: Time) {
        if self.awaits_answer(reply)
            && let Some(replies) = &mut self.replies
        {
            replies.expect(reply, now);
        }
    }
}
