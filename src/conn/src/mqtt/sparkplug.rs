//! Sparkplug B awareness: retains birth certificates, and timestamps death messages.

use base::ids::AccountId;
use proto::mqtt::Publish;
use proto::mqtt::sparkplug::{self, CERTIFICATES};
use routing::router::Message;

use super::context::MqttContext;
use super::jetstream::{internal_message, publish, write_message};
use super::publish::retain;
use crate::Policy;

/// Whether a message is a birth. An empty one is not, or it would delete the certificate.
pub(super) fn is_birth(subject: &str, payload: &[u8]) -> bool {
    sparkplug::is_birth(subject.as_bytes()) && !payload.is_empty()
}

/// Retains and publishes the certificate of a birth. `subject` is mapped and authorized: as in
/// nats-server, the permission for a birth covers its certificate.
pub(super) fn publish_certificate(
    ctx: &mut impl MqttContext,
    account: AccountId,
    user: Option<&str>,
    subject: &str,
    birth: &Publish<'_>,
) {
    let (subject, mut body) = (format!("{CERTIFICATES}{subject}"), Vec::new());
    retain(ctx, account, user, &subject, birth, None);
    let header_len = write_message(&mut body, &[], birth.payload);
    let Some(plain) = internal_message(account, subject.as_bytes(), None, &body) else { return };
    publish(ctx, &Message { header_len, ..plain.sent_by(Policy::CLIENT.principal) });
}

/// The payload of a death with the current time; `None` if the message stays as it is.
pub(super) fn stamp_death(
    ctx: &impl MqttContext,
    subject: &str,
    payload: &[u8],
) -> Option<Vec<u8>> {
    sparkplug::stamp_death(subject.as_bytes(), payload, ctx.now().nanos() / 1_000_000)
}
