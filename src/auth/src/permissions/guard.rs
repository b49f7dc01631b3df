//! The state that one connection adds to its user's permissions.

use std::sync::Arc;

use base::subject;
use ring::Time;

use super::replies::Replies;
use super::{Permissions, namespace};

/// Enforces a user's permissions on one connection.
pub struct Guard {
    permissions: Arc<Permissions>,
    /// An accepted subscription overlaps the deny list.
    is_filtered: bool,
    replies: Option<Replies>,
}

/// The result of a publish check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Publishing {
    /// Allowed until the permissions change.
    Allowed,
    /// Allowed as a response to a received request.
    Response,
    /// Denied.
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

    /// Whether the connection may publish to `subject`. A response uses up part of its request's
    /// allowance.
    pub fn publish(&mut self, subject: &[u8], now: Time) -> Publishing {
        if self.permissions.may_publish(subject) {
            return Publishing::Allowed;
        }
        let is_response = self.replies.as_mut().is_some_and(|replies| replies.take(subject, now));
        if is_response { Publishing::Response } else { Publishing::Denied }
    }

    /// Checks a subscription, and enables delivery filtering if part of it is denied.
    pub fn subscribe(&mut self, filter: &[u8], queue: Option<&[u8]>) -> bool {
        let may = self.permissions.may_subscribe(filter, queue);
        // Subjects under these prefixes can stand for a denied subject without overlapping the deny
        // list, so their deliveries are always checked.
        let is_aliased = [&b"$MQTT.>"[..], b"_GR_.>", b"$JS.*.API.>"]
            .iter()
            .any(|alias| subject::overlap(alias, filter));
        self.is_filtered |= may && (is_aliased || self.permissions.overlaps_denied(filter));
        may
    }

    /// Whether deliveries must be checked with [`withholds`](Self::withholds).
    #[must_use]
    pub const fn is_filtered(&self) -> bool {
        self.is_filtered
    }

    /// Whether delivery to a subscription in `queue` is denied.
    #[must_use]
    pub fn withholds(&self, subject: &[u8], queue: Option<&[u8]>) -> bool {
        let permissions = &*self.permissions;
        // MQTT session state and JetStream responses embed messages of any topic.
        let is_mqtt_state =
            || subject.starts_with(b"$MQTT.") && !permissions.rules().subscribe.deny.is_empty();
        self.is_filtered
            && (permissions.withholds(subject, queue)
                || permissions.withholds_alias(subject, queue)
                || namespace::split_domain(subject)
                    .is_some_and(|(_, local)| permissions.withholds(&local, queue))
                || is_mqtt_state())
    }

    /// Whether responding to `reply` requires a [recorded](Self::note_request) request.
    #[must_use]
    pub fn tracks_reply(&self, reply: &[u8]) -> bool {
        self.replies.is_some() && !self.permissions.may_publish(reply)
    }

    /// Records a delivered request, which permits responses to it.
    pub fn note_request(&mut self, reply: &[u8], now: Time) {
        if self.tracks_reply(reply)
            && let Some(replies) = &mut self.replies
        {
            replies.expect(reply, now);
        }
    }
}
