//! Authorization of MQTT operations.
//!
//! MQTT clients have the same permissions as NATS clients, applied to the subject that a topic
//! translates to. MQTT 3.1.1 cannot reject a PUBLISH, so a denied PUBLISH is logged and dropped.

use ringmesh_base::ids::ConnSlot;
use ringmesh_base::subject;
use ringmesh_conn::{Policy, Sender};
use ringmesh_mqtt::{Will, subjects};
use ringmesh_proto::encode::Violation;

use super::account_at;
use crate::drivers::{Authorizer, MqttDriver};
use crate::owners::{Connections, Context};

/// Applies the account's subject mappings to a will, and authorizes it. Returns `None` if the will
/// is denied.
///
/// The will is published later, when its connection and that connection's permissions no longer
/// exist, so the check must happen now.
pub(super) fn authorize_will(
    authorizer: &mut Authorizer<'_>,
    slot: ConnSlot,
    mut will: Will,
) -> Option<Will> {
    let account = account_at(authorizer.conns, slot)?;
    if let Some(mapped) = authorizer.cx.map_in(account, will.subject.as_bytes()) {
        will.subject = String::from_utf8_lossy(&mapped).into();
    }
    will.user = retaining_user(authorizer.cx, authorizer.conns, slot, &will.subject);
    let sender = Sender { slot, account, policy: Policy::CLIENT };
    let subject = will.subject.as_bytes();
    authorizer.is_authorized(sender, subject).then_some(will)
}

impl MqttDriver<'_> {
    /// Authorizes a QoS 2 message before it is stored to await its PUBREL. A check at the PUBREL
    /// alone is not enough: another user could take over the session with the same client id, and
    /// release the message with greater permissions.
    pub(super) fn authorize_qos2(&mut self, slot: ConnSlot, subject: &str) -> bool {
        let Some(account) = account_at(self.conns, slot) else { return false };
        let mapped = self.cx.map_in(account, subject.as_bytes());
        let subject = mapped.as_ref().map_or(subject.as_bytes(), |mapped| mapped.as_bytes());
        let sender = Sender { slot, account, policy: Policy::CLIENT };
        let is_authorized = self.authorizer().is_authorized(sender, subject);
        if !is_authorized {
            self.conns.log(self.cx).violation(slot, Violation::Publish(subject), b"");
        }
        is_authorized
    }

    /// Checks a new or restored subscription against the client's limits and permissions.
    pub(super) fn authorize_filter(&mut self, slot: ConnSlot, filter: &str) -> bool {
        if self
            .conns
            .sessions
            .get(slot)
            .is_none_or(|client| self.conns.is_at_subscription_limit(self.cx, client))
        {
            self.recorder().log_subscription_limit(slot);
            return false;
        }
        let limit = self.cx.options.limits.max_sub_tokens;
        if limit > 0 && subject::token_count(filter.as_bytes()) > limit {
            self.conns.log(self.cx).violation(
                slot,
                Violation::TooManyTokens(filter.as_bytes()),
                b"",
            );
            return false;
        }
        // The MQTT filter `a/#` also matches `a`, so both `a.>` and `a` must be permitted.
        for subject in subjects(filter).map(str::as_bytes) {
            if !self.authorizer().may_subscribe(slot, subject, None) {
                self.conns.log(self.cx).violation(
                    slot,
                    Violation::Subscription { subject, queue: None },
                    b"",
                );
                return false;
            }
        }
        true
    }
}

/// The user name to store with a retained message; `None` unless the client is a configured user
/// who may publish to `subject`.
///
/// If a reload takes that permission away from the user, the message is no longer delivered.
pub(super) fn retaining_user(
    cx: &Context,
    conns: &Connections,
    slot: ConnSlot,
    subject: &str,
) -> Option<Box<str>> {
    // The connection may have closed while the shard handled an earlier part of its input.
    let client = conns.sessions.get(slot)?;
    let user = &client.metadata.as_ref()?.user;
    let may = cx.options.auth.user_may_publish(user, client.account, subject.as_bytes())?;
    // The name is stored in a header, which a control character could break.
    (may && !user.contains(char::is_control)).then(|| user.clone())
}
