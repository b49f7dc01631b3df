//! The end of a connection: others get the client's will, and streams learn which messages it has not acknowledged.

use crate::base::ids::{AccountId, ConnSlot};
use crate::conn::mqtt::Mqtt;
use crate::proto::mqtt::record::{Consumer, Record};
use crate::routing::outbound::MqttLink;
use crate::shard::Engine;

use super::{SessionKey, Sessions};

/// Offline sessions per account whose packets keep their ids.
const KEPT_MAX: usize = 4096;

impl Sessions {
    /// Remembers the ids of packets for when their client comes back.
    fn keep_ids(&mut self, key: SessionKey, link: Box<MqttLink>) {
        if link.is_idle() {
            return;
        }
        let absent = self.absent.entry(key.0).or_default();
        if absent.len() >= KEPT_MAX {
            absent.pop_first();
        }
        absent.insert(key.1, link);
    }
}

/// A client that has gone; the rest of the work on it is done when the turn ends.
pub(super) struct Left {
    account: AccountId,
    mqtt: Box<Mqtt>,
    /// The subjects by which streams learn of messages that it has not acknowledged.
    acks: Vec<Box<[u8]>>,
    /// Its session is no other connection's.
    is_last: bool,
}

impl Engine {
    /// A client's connection ends.
    pub(crate) fn leave_mqtt(&mut self, slot: ConnSlot) {
        let Some(client) = self.sessions.client_mut(slot) else { return };
        let (account, Some(mut mqtt)) = (client.account, client.state.take_mqtt()) else { return };
        let (key, token) = ((account, mqtt.hash.clone()), self.links.token(slot));
        let is_last = self.mqtt.sessions.get(&key) == Some(&token);
        if is_last {
            self.mqtt.sessions.remove(&key);
        }
        // Without it the client was never let in.
        let Some(link) = self.links.at_mut(slot).and_then(|link| link.mqtt.take()) else { return };
        mqtt.will = mqtt.will.take().and_then(|will| self.authorize_will(slot, will));
        let acks = link.acks().map(Into::into).collect();
        if !mqtt.record.is_clean {
            self.mqtt.keep_ids(key, link);
        }
        self.mqtt.left.push(Left { account, mqtt, acks, is_last });
    }

    /// Ends the sessions of clients that have gone in this turn, as far as they end.
    pub(crate) fn end_mqtt_sessions(&mut self) {
        for Left { account, mut mqtt, acks, is_last } in std::mem::take(&mut self.mqtt.left) {
            if let Some(will) = mqtt.will.take() {
                self.publish_will(account, &will);
            }
            for ack in acks {
                // So the client gets it at once when it comes back.
                self.acknowledge_to(account, &ack, b"-NAK");
            }
            if is_last && mqtt.record.is_clean {
                self.remove_consumers(account, &mqtt.record);
                let body = format!("{{\"seq\":{},\"no_erase\":true}}", mqtt.saved_at);
                self.ask_api(account, "STREAM.MSG.DELETE.$MQTT_sess", None, &body);
            }
        }
    }

    /// Removes the consumers of a session that is over.
    pub(super) fn remove_consumers(&mut self, account: AccountId, record: &Record) {
        for consumer in record.consumers.values() {
            self.remove_consumer(account, "$MQTT_msgs", consumer);
        }
        if let Some(releases) = &record.releases {
            self.remove_consumer(account, "$MQTT_out", releases);
        }
    }

    pub(super) fn remove_consumer(&mut self, account: AccountId, stream: &str, it: &Consumer) {
        let call = format!("CONSUMER.DELETE.{stream}.{}", it.durable_name);
        self.ask_api(account, &call, None, "");
    }
}
