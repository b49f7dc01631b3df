//! Enforces a user's permissions on one connection.
//!
//! The rules are shared by all of a user's connections, but two things depend on what a connection
//! has done:
//!
//! - Whether its deliveries must be checked. A user that is denied `orders.secret` may still
//!   subscribe to `orders.*`. From then on, each delivery to the connection is checked against the
//!   deny list, and a denied message is *withheld*. Connections without such a subscription skip
//!   that work.
//! - Which reply subjects it may publish to. With `allow_responses`, each request that it receives
//!   permits a response, even if the publish rules do not.
//!
//! The `Enforcement` is `Compatible` by default, which accepts what nats-server accepts. With
//! `strict_permissions` it is `Strict`, which also closes indirect ways to a subject. For example,
//! a user with a deny list then gets nothing under `$MQTT.`.

use std::sync::Arc;

use ringmesh_base::ids::AccountId;
use ringmesh_base::pool::Holding;
use ringmesh_base::subject;
use ringmesh_ring::Time;

use super::namespace::Namespace;
use super::replies::Replies;
use super::{Enforcement, Permissions, namespace};

/// Enforces a user's permissions on one connection.
pub struct Guard {
    permissions: Arc<Permissions>,
    enforcement: Enforcement,
    /// Whether deliveries must be checked, because an accepted subscription may match a denied
    /// subject.
    is_filtered: bool,
    /// The reply subjects that the connection may publish to; `None` without `allow_responses`.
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
    /// The guard of a connection that has just logged in. With `allow_responses`, `memory` gives the
    /// holding that is charged for unanswered requests.
    #[must_use]
    pub fn new(
        permissions: Arc<Permissions>,
        enforcement: Enforcement,
        memory: impl FnOnce() -> Holding,
    ) -> Self {
        let replies =
            permissions.rules().responses.map(|responses| Replies::new(responses, memory()));
        Self { permissions, enforcement, is_filtered: false, replies }
    }

    /// Takes over the unanswered requests of the connection's `earlier` guard, unless
    /// `allow_responses` has changed. Otherwise any change of permissions would deny their
    /// responses.
    pub fn succeed(&mut self, earlier: Self) {
        if self.permissions.rules().responses == earlier.permissions.rules().responses {
            self.replies = earlier.replies;
        }
    }

    /// The user's permissions.
    #[must_use]
    pub const fn permissions(&self) -> &Arc<Permissions> {
        &self.permissions
    }

    /// Whether the connection may publish to `subject`. A response counts against the number of
    /// responses that `allow_responses` permits for its request.
    pub fn publish(&mut self, subject: &[u8], now: Time) -> Publishing {
        if self.permissions.may_publish(subject) {
            return Publishing::Allowed;
        }
        let is_response = self.replies.as_mut().is_some_and(|replies| replies.take(subject, now));
        if is_response { Publishing::Response } else { Publishing::Denied }
    }

    /// Whether a denied publish may be the response to a request that was forgotten for lack of
    /// memory. It returns true once for each such request.
    pub fn take_eviction(&mut self) -> bool {
        self.replies.as_mut().is_some_and(Replies::take_eviction)
    }

    /// Returns whether a subscription is allowed. If part of an allowed subscription is denied,
    /// deliveries are checked from now on.
    pub fn subscribe(&mut self, filter: &[u8], queue: Option<&[u8]>) -> bool {
        let may = self.permissions.may_subscribe(filter, queue);
        // A subject under one of these prefixes can be an alias of a denied subject, although it
        // does not match the deny list. For example, `$MQTT.msgs.foo` carries the messages of
        // `foo`. Such deliveries are always checked.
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
        self.is_filtered
            && (self.permissions.withholds(subject, queue) || self.withholds_alias(subject, queue))
    }

    /// Whether a subject is an alias, with a gateway, domain or MQTT prefix, of a subject that the
    /// user may not receive.
    fn withholds_alias(&self, subject: &[u8], queue: Option<&[u8]>) -> bool {
        if !namespace::may_have_prefix(subject) {
            return false;
        }
        let permissions = &*self.permissions;
        let subject = namespace::normalize(subject);
        let topic = namespace::mqtt_topic(&subject);
        if permissions.withholds(topic.unwrap_or(&subject), queue) {
            return true;
        }
        // MQTT's session state and JetStream responses can contain messages of any topic, and a
        // subscription to `>` matches them.
        if topic.is_none() && permissions.withholds_mqtt_state(&subject, None) {
            return true;
        }
        // With strict enforcement, a user that has any deny list gets nothing under `$MQTT.`. A
        // user with only an allow list gets the alias of a topic only if it may subscribe to the
        // topic itself.
        self.enforcement == Enforcement::Strict
            && namespace::has_mqtt_prefix(&subject)
            && (!permissions.rules().subscribe.deny.is_empty()
                || topic.is_some_and(|topic| !permissions.may_receive(topic, queue)))
    }

    /// Whether the user could make a subscription that receives this subject. This authorizes the
    /// delivery of stored MQTT messages, which does not go through such a subscription.
    #[must_use]
    pub fn may_receive(&self, subject: &[u8]) -> bool {
        self.permissions.may_receive(subject, None)
    }

    /// Whether a message may be sent to the leaf node or hub of this connection.
    #[must_use]
    pub fn may_forward(&self, subject: &[u8], reply: Option<&[u8]>, queue: Option<&[u8]>) -> bool {
        let permissions = &*self.permissions;
        let subject = namespace::strip_gateway_prefix(subject);
        if !permissions.may_receive(subject, queue) {
            return false;
        }
        match self.enforcement {
            Enforcement::Compatible => namespace::mqtt_topic(subject).is_none_or(|topic| {
                !permissions.withholds(topic, queue)
                    || permissions.rules().subscribe.allows_mqtt_by_name()
            }),
            // The peer's JetStream reads the wildcards of a request as a filter.
            Enforcement::Strict => {
                permissions.may_subscribe(subject, queue)
                    && namespace::mqtt_topic(subject)
                        .is_none_or(|topic| permissions.may_receive(topic, queue))
                    && !permissions.withholds_mqtt_state(subject, reply)
            }
        }
    }

    /// Whether a response to `reply` is allowed only if the request is
    /// [recorded](Self::note_request).
    #[must_use]
    pub fn tracks_reply(&self, reply: &[u8]) -> bool {
        // An older nats-server in the cluster lets its clients name an API request as the reply
        // subject. The API has the same subjects in every account.
        self.replies.is_some()
            && !self.permissions.may_publish(reply)
            && !matches!(Namespace::of(AccountId::GLOBAL, reply), Namespace::JetStreamApi(_))
    }

    /// Records a request that the connection has sent to itself. That permits a response only if
    /// the user could also receive on the reply subject. Otherwise a client could gain the right to
    /// publish anywhere, by naming that subject as the reply of its own request.
    pub fn note_own_request(&mut self, reply: &[u8], now: Time) {
        // A client cannot choose a reserved reply subject such as `_R_.…`, so a server has set it.
        if subject::is_reserved_reply(reply) || self.permissions.may_receive(reply, None) {
            self.note_request(reply, now);
        }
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
