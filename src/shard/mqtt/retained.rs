//! Messages that were there before a client subscribed: read from their stream one after the other.

use std::time::Duration;

use serde_json::json;

use crate::base::ids::{AccountId, ConnSlot};
use crate::conn::Timer;
use crate::conn::mqtt::Retained;
use crate::proto::headers;
use crate::proto::mqtt::{PublishHead, Qos, topic};
use crate::routing::router::mqtt::{FLAGS_HEADER, RETAINED};
use crate::shard::Engine;

use super::ask::{Purpose, Reply, Stored};
use super::subscribe::subjects;

/// How long a client rests that does not keep up.
const REST: Duration = Duration::from_millis(5);
/// The configured user that published a retained message.
pub(super) const SOURCE_HEADER: &str = "Nmqtt-RSource";
/// The server and shard that accepted it.
pub(super) const ORIGIN_HEADER: &str = "Nmqtt-ROrigin";

impl Engine {
    /// The configured user on whose permission a retained message depends.
    pub(super) fn retaining_user(&self, slot: ConnSlot, subject: &str) -> Option<Box<str>> {
        let client = self.sessions.client(slot)?;
        let user = &client.about.as_ref()?.user;
        let may = self.options.auth.user_may_publish(user, client.account, subject.as_bytes())?;
        (may && !user.contains(char::is_control)).then(|| user.clone())
    }

    /// Whether the publisher of a retained message has since lost its permission for the topic.
    fn is_revoked(&self, account: AccountId, subject: &str, block: &[u8]) -> bool {
        let header = |name: &str| headers::value(block, name.as_bytes());
        let Some(user) = header(SOURCE_HEADER).map(String::from_utf8_lossy) else { return false };
        // Another server may have users that this one does not know.
        let is_local = header(ORIGIN_HEADER) == Some(self.mqtt.name.as_bytes());
        let may = self.options.auth.user_may_publish(&user, account, subject.as_bytes());
        may.map_or(is_local, |may| !may)
    }

    /// A client has subscribed: it wants the messages that are there.
    pub(super) fn want_retained(&mut self, slot: ConnSlot, filter: &str, qos: Qos) {
        let until = self.now;
        let Some(mqtt) = self.mqtt_mut(slot) else { return };
        for subject in subjects(filter) {
            let wanted =
                Retained { filter: filter.into(), subject: subject.into(), qos, next: 1, until };
            // The first one is being read.
            match mqtt.retained.iter_mut().skip(1).find(|it| it.subject == wanted.subject) {
                Some(before) => *before = wanted,
                None => mqtt.retained.push_back(wanted),
            }
        }
    }

    /// Asks for the next message.
    pub(crate) fn read_retained(&mut self, slot: ConnSlot) {
        let Some(client) = self.sessions.client(slot) else { return };
        let account = client.account;
        let Some(mqtt) = client.state.mqtt().filter(|mqtt| !mqtt.reads_retained) else { return };
        let Some(Retained { subject, next, .. }) = mqtt.retained.front() else { return };
        let body = json!({ "seq": next, "next_by_subj": format!("{RETAINED}{subject}") });
        let is_slow =
            |link: &crate::routing::outbound::Link| link.is_slow(account, &self.router.marks);
        if self.links.at(slot).is_some_and(is_slow) {
            let token = self.links.token(slot);
            return self.timers.schedule(self.now + REST, token, Timer::ReadRetained);
        }
        let reply = self.reply_for(slot, Purpose::Retained, 0);
        if let Some(mqtt) = self.mqtt_mut(slot) {
            mqtt.reads_retained = true;
        }
        self.ask_api(account, "STREAM.MSG.GET.$MQTT_rmsgs", Some(&reply), &body.to_string());
    }

    /// A message came, or there are no more.
    pub(super) fn on_retained(&mut self, slot: ConnSlot, reply: &Reply) {
        let Some(mqtt) = self.mqtt_mut(slot) else { return };
        mqtt.reads_retained = false;
        let Some(wanted) = mqtt.retained.front_mut() else { return };
        match &reply.message {
            Some(message) if message.nanos() <= wanted.until.nanos() => {
                wanted.next = message.seq + 1;
                let qos = wanted.qos;
                self.write_retained(slot, message, qos);
            }
            _ => drop(mqtt.retained.pop_front()),
        }
        self.read_retained(slot);
    }

    fn write_retained(&mut self, slot: ConnSlot, message: &Stored, most: Qos) {
        let Some(subject) = message.subject.strip_prefix(RETAINED) else { return };
        let block = message.headers();
        if self.account_at(slot).is_none_or(|account| self.is_revoked(account, subject, &block)) {
            return;
        }
        let Some((link, pool)) = self.links.writer(slot) else { return };
        let permissions = link.guard.as_ref().map(|guard| guard.permissions());
        if permissions.is_some_and(|it| !it.may_subscribe(subject.as_bytes(), None)) {
            return;
        }
        let (payload, mut name) = (message.payload(), Vec::new());
        if payload.is_empty() || !topic::write(subject.as_bytes(), &mut name) {
            return;
        }
        let flags = headers::value(&block, FLAGS_HEADER.as_bytes()).and_then(|it| it.first());
        let qos = flags.and_then(|flags| Qos::from_bits(flags.wrapping_sub(b'0') >> 1 & 3));
        let qos = qos.unwrap_or_default().min(most);
        // No stream waits for its acknowledgement.
        let number = link.mqtt.as_mut().filter(|_| qos > Qos::AtMostOnce).map(|it| it.number(b""));
        let id = match number {
            None => 0,
            Some(Some((id, _))) => id,
            Some(None) => return,
        };
        let head = PublishHead {
            topic: &name,
            qos,
            is_retained: true,
            is_repeated: false,
            id,
            size: payload.len(),
        };
        link.queue.write(pool, head.len_max() + payload.len(), |out| {
            head.encode(out);
            out.extend_from_slice(&payload);
        });
        link.count_out(1, payload.len() as u64);
    }
}
