//! The shard's implementation of [`MqttContext`].

use std::sync::{MutexGuard, PoisonError};

use auth::account::imports::ResponsePolicy;
use base::ids::{AccountId, ConnSlot};
use base::subject::{Subject, SubjectBuf};
use conn::Sender;
use conn::mqtt::{MqttContext, MqttState, Registry};
use conn::peer::touch_shards;
use proto::encode::Violation;
use routing::router::{InterestKey, Message};

use crate::Engine;
use crate::imports::responses::ImportedRequest;

impl MqttContext for Engine {
    #[inline]
    fn state(&self) -> &MqttState {
        &self.mqtt
    }

    #[inline]
    fn state_mut(&mut self) -> &mut MqttState {
        &mut self.mqtt
    }

    fn registry(&self) -> MutexGuard<'_, Registry> {
        self.shared.mqtt.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn publish_for(&mut self, slot: ConnSlot, message: &Message<'_>) {
        let shards = self.deliver(self.links.token(slot), false, message).shards;
        self.backpressure.note_shards(shards);
        touch_shards(self, slot, shards);
    }

    #[inline]
    fn subscribe_inbox(&mut self, id: u32, key: InterestKey<'_>) {
        self.announce(key, 1);
        self.subscribe_internal(id, key);
    }

    #[inline]
    fn import_system_reply(&mut self, request: &Message<'_>, reply: &Subject) -> SubjectBuf {
        self.expect_response(
            AccountId::SYSTEM,
            ResponsePolicy::default(),
            ImportedRequest::of(request, reply),
        )
    }

    #[inline]
    fn map_in(&mut self, account: AccountId, subject: &[u8]) -> Option<SubjectBuf> {
        Self::map_in(self, account, subject)
    }

    #[inline]
    fn is_authorized(&mut self, sender: Sender, subject: &[u8]) -> bool {
        self.authorize_subject(sender, subject, subject).is_ok()
    }

    #[inline]
    fn pause_if_slow(&mut self, slot: ConnSlot) {
        Self::pause_if_slow(self, slot);
    }

    #[inline]
    fn log_violation(&self, slot: ConnSlot, violation: Violation<'_>, sid: &[u8]) {
        Self::log_violation(self, slot, violation, sid);
    }
}
