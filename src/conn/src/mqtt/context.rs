//! The context of the MQTT handlers.

use std::sync::MutexGuard;

use base::ids::{AccountId, ConnSlot};
use base::subject::{Subject, SubjectBuf};
use proto::encode::Violation;
use routing::router::{InterestKey, Message};

use super::registry::Registry;
use super::session::Mqtt;
use super::state::MqttState;
use crate::{Context, Sender, Session};

/// What a shard offers to the MQTT handlers.
pub trait MqttContext: Context {
    /// The MQTT state of this shard.
    fn state(&self) -> &MqttState;

    /// The MQTT state of this shard.
    fn state_mut(&mut self) -> &mut MqttState;

    /// Locks the registry that all shards share.
    fn registry(&self) -> MutexGuard<'_, Registry>;

    /// Publishes an internal message on behalf of a connection, which is subject to backpressure
    /// from it.
    fn publish_for(&mut self, slot: ConnSlot, message: &Message<'_>);

    /// Adds an internal subscription and propagates its interest.
    fn subscribe_inbox(&mut self, id: u32, key: InterestKey<'_>);

    /// Returns a reply subject in the system account that forwards one response to `reply` in the
    /// account of the request.
    fn import_system_reply(&mut self, request: &Message<'_>, reply: &Subject) -> SubjectBuf;

    /// Applies the subject mappings of an account. Returns `None` if none matches.
    fn map_in(&mut self, account: AccountId, subject: &[u8]) -> Option<SubjectBuf>;

    /// Runs the authorization stage of the publish pipeline on a mapped subject.
    fn is_authorized(&mut self, sender: Sender, subject: &[u8]) -> bool;

    /// Applies backpressure to a publisher whose recipients are congested.
    fn pause_if_slow(&mut self, slot: ConnSlot);

    /// Logs a permissions violation without reporting it to the peer.
    fn log_violation(&self, slot: ConnSlot, violation: Violation<'_>, sid: &[u8]);
}

/// The common and the MQTT state of a connection.
pub(super) fn session_at(ctx: &impl MqttContext, slot: ConnSlot) -> Option<(&Session, &Mqtt)> {
    let client = ctx.sessions().get(slot)?;
    Some((client, client.state.mqtt()?))
}

/// The MQTT state of a connection.
pub(super) fn mqtt_mut(ctx: &mut impl MqttContext, slot: ConnSlot) -> Option<&mut Mqtt> {
    ctx.sessions_mut().get_mut(slot)?.state.mqtt_mut()
}

pub(super) fn account_at(ctx: &impl MqttContext, slot: ConnSlot) -> Option<AccountId> {
    ctx.sessions().get(slot).map(|client| client.account)
}
