//! Authorization of MQTT operations.
//!
//! MQTT clients have the same permissions as NATS clients, applied to the subject that a topic
//! translates to. MQTT 3.1.1 cannot reject a PUBLISH, so a denied one is logged and dropped.

use base::ids::{AccountId, ConnSlot};
use base::subject;
use proto::encode::Violation;
use proto::headers;
use proto::mqtt::sparkplug;
use routing::router::Message;

use super::context::{MqttContext, account_at};
use super::retained::{ORIGIN_HEADER, SOURCE_HEADER};
use super::session::Will;
use super::subscribe::subjects;
use crate::{Ingested, Policy, Sender};

/// Submits a PUBLISH to the publish pipeline, which maps it, authorizes it under the client
/// policy and delivers it. The caller may store or retain it only if it was published.
pub(super) fn authorize_and_publish(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    message: &Message<'_>,
) -> Ingested {
    ctx.ingest(slot, Policy::CLIENT, message)
}

/// Maps and authorizes a will while its connection, and so its permissions, still exist.
pub(super) fn authorize_will(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    mut will: Will,
) -> Option<Will> {
    let account = account_at(ctx, slot)?;
    if let Some(mapped) = ctx.map_in(account, will.subject.as_bytes()) {
        will.subject = String::from_utf8_lossy(&mapped).into();
    }
    will.user = retaining_user(ctx, slot, &will.subject);
    let sender = Sender { slot, account, policy: Policy::CLIENT };
    ctx.is_authorized(sender, will.subject.as_bytes()).then_some(will)
}

/// Authorizes a QoS 2 message before it is stored. Another user with the same client id could
/// otherwise release it with its own permissions.
pub(super) fn authorize_qos2(ctx: &mut impl MqttContext, slot: ConnSlot, subject: &str) -> bool {
    let Some(account) = account_at(ctx, slot) else { return false };
    let mapped = ctx.map_in(account, subject.as_bytes());
    let subject = mapped.as_ref().map_or(subject.as_bytes(), |it| it.as_bytes());
    let is_authorized =
        ctx.is_authorized(Sender { slot, account, policy: Policy::CLIENT }, subject);
    if !is_authorized {
        ctx.log_violation(slot, Violation::Publish(subject), b"");
    }
    is_authorized
}

/// Checks a new or restored subscription against the client's limits and permissions.
pub(super) fn authorize_filter(ctx: &mut impl MqttContext, slot: ConnSlot, filter: &str) -> bool {
    if ctx.sessions().get(slot).is_none_or(|client| ctx.is_at_subscription_limit(client)) {
        ctx.log_subscription_limit(slot);
        return false;
    }
    let limit = ctx.options().limits.max_sub_tokens;
    if limit > 0 && subject::token_count(filter.as_bytes()) > limit {
        ctx.log_violation(slot, Violation::TooManyTokens(filter.as_bytes()), b"");
        return false;
    }
    for subject in subjects(filter).map(str::as_bytes) {
        if !ctx.may_subscribe(slot, subject, None) {
            ctx.log_violation(slot, Violation::Subscription { subject, queue: None }, b"");
            return false;
        }
    }
    true
}

/// The configured user on whose permission a retained message depends.
pub(super) fn retaining_user(
    ctx: &impl MqttContext,
    slot: ConnSlot,
    subject: &str,
) -> Option<Box<str>> {
    let client = ctx.sessions().get(slot)?;
    let user = &client.metadata.as_ref()?.user;
    let may = ctx.options().auth.user_may_publish(user, client.account, subject.as_bytes())?;
    (may && !user.contains(char::is_control)).then(|| user.clone())
}

/// Whether the publisher of a retained message has since lost its permission for the topic. The
/// permission for a Sparkplug birth covers its certificate.
pub(super) fn is_revoked(
    ctx: &impl MqttContext,
    account: AccountId,
    subject: &str,
    block: &[u8],
) -> bool {
    let header = |name: &str| headers::value(block, name.as_bytes());
    // A message that was sourced from another stream names a user of that stream's account.
    if header("Nats-Stream-Source").is_some() {
        return false;
    }
    let Some(user) = header(SOURCE_HEADER).map(String::from_utf8_lossy) else { return false };
    // Another server may have users that this one does not know.
    let is_local = header(ORIGIN_HEADER) == Some(ctx.state().origin.as_bytes());
    let is_denied = |subject: &[u8]| {
        ctx.options().auth.user_may_publish(&user, account, subject).map_or(is_local, |may| !may)
    };
    is_denied(subject.as_bytes()) && sparkplug::birth_of(subject.as_bytes()).is_none_or(is_denied)
}
