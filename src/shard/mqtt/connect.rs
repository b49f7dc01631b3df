//! From CONNECT to CONNACK, and the end of a connection.
//!
//! ```text
//!  log-in ─▶ streams are there ─▶ session is read ─▶ and written down ─▶ CONNACK, subscriptions
//! ```

use std::time::Duration;

use ring::Time;
use serde_json::json;

use crate::base::close::CloseReason;
use crate::base::ids::{AccountId, ConnSlot};
use crate::conn::mqtt::{Awaited, Mqtt, Then, Will};
use crate::conn::{Disconnect, PauseReason, ProtocolState, Timer};
use crate::proto::connect::Connect;
use crate::proto::mqtt::record::Record;
use crate::proto::mqtt::{self, Connack, Qos, topic};
use crate::proto::route::node_hash;
use crate::shard::Engine;

use super::ask::{Failure, Purpose, Reply};
use super::{SessionKey, Sessions};

/// The time for which a session that was taken over stays with its client.
const CONTESTED: Duration = Duration::from_secs(1);
/// Errors of JetStream that are none here.
const NO_MESSAGE: u32 = 10037;
const NAME_IN_USE: u32 = 10058;
/// There are fewer servers than the copies that were asked for.
const TOO_MANY_COPIES: [u32; 3] = [10005, 10023, 10074];

/// The streams: names, subjects, and what is different from the others.
fn streams(copies: u8) -> [serde_json::Value; 5] {
    let stream = |name: &str, subject: &str, retention: &str, per_subject: i8, discard: &str| {
        json!({
            "name": name, "subjects": [subject], "retention": retention, "storage": "file",
            "max_msgs_per_subject": per_subject, "discard": discard,
            "discard_new_per_subject": discard == "new", "num_replicas": copies,
        })
    };
    [
        stream("$MQTT_sess", "$MQTT.sess.>", "limits", 1, "old"),
        stream("$MQTT_msgs", "$MQTT.msgs.>", "interest", -1, "old"),
        stream("$MQTT_rmsgs", "$MQTT.rmsgs.>", "limits", 1, "old"),
        stream("$MQTT_qos2in", "$MQTT.qos2.in.>", "limits", 1, "new"),
        stream("$MQTT_out", "$MQTT.out.>", "interest", -1, "old"),
    ]
}

impl Sessions {
    /// Whether a session was taken over a moment ago.
    fn is_contested(&mut self, key: &SessionKey, now: Time) -> bool {
        self.contested.retain(|(at, _)| now - *at < CONTESTED);
        self.contested.iter().any(|(_, other)| other == key)
    }
}

impl Engine {
    /// A client introduces itself.
    pub(super) fn on_mqtt_connect(
        &mut self,
        slot: ConnSlot,
        packet: &mqtt::Connect<'_>,
    ) -> Result<(), Disconnect> {
        let is_exact = packet.will.is_some_and(|will| will.qos == Qos::ExactlyOnce);
        if is_exact && self.options.mqtt.as_ref().is_some_and(|rules| rules.rejects_qos2) {
            self.write(slot, |out| mqtt::connack(out, Connack::Will));
            return Err(self.break_off(slot, "server does not accept QoS2 for Will messages"));
        }
        let id = match packet.client_id {
            "" => self.random_text(),
            id => id.into(),
        };
        let (origin, mut connect) = (self.mqtt_name().to_string(), login_of(packet));
        let Some(client) = self.sessions.client_mut(slot) else { return Ok(()) };
        client.state = ProtocolState::Mqtt(Box::new(Mqtt {
            hash: node_hash(&id).into(),
            record: Record { origin, id, is_clean: packet.is_clean, ..Record::default() },
            keep_alive: Duration::from_secs(packet.keep_alive.into()),
            will: packet.will.and_then(|will| will_of(&will)),
            ..Mqtt::default()
        }));
        client.describe(&mut connect);
        client.connect(&connect, true, self.now);
        self.check_login(slot, connect)
    }

    /// A name that nothing else has.
    pub(super) fn random_text(&mut self) -> String {
        std::iter::repeat_with(|| self.random.alphanumeric()).take(22).collect()
    }

    /// A client has logged in: its session is looked for, and meanwhile it waits.
    pub(crate) fn join_mqtt(&mut self, slot: ConnSlot) {
        let Some(key) = self.session_key(slot) else { return };
        if key.0 == AccountId::SYSTEM {
            // Nothing would answer.
            return self.fail_mqtt(slot, "JetStream not enabled for account (10039)");
        }
        let will = self.session_at(slot).and_then(|(_, mqtt)| mqtt.will.as_ref());
        if will
            .is_some_and(|will| will.payload.len() > self.publish_limits(slot).max_payload as usize)
        {
            self.log_error(slot, "maximum payload exceeded by the will");
            return self.close(slot, CloseReason::MaxPayloadExceeded.into());
        }
        let (account, token) = (key.0, self.links.token(slot));
        if let Some(earlier) = self.live_session(&key) {
            if self.mqtt.is_contested(&key, self.now) {
                // Two devices with one name would throw each other out without an end.
                self.await_streams(slot, 1, Then::Restore);
                return self.timers.schedule(self.now + CONTESTED, token, Timer::Contested);
            }
            self.mqtt.contested.push((self.now, key.clone()));
            self.replace_session(earlier);
        }
        self.mqtt.sessions.insert(key, token);
        self.hear_streams(account);
        if self.mqtt.ready.contains(&account) {
            self.load_session(slot);
        } else {
            self.make_streams(slot, account);
        }
    }

    /// The account of a client, and its name in subjects.
    fn session_key(&self, slot: ConnSlot) -> Option<SessionKey> {
        let (client, mqtt) = self.session_at(slot)?;
        Some((client.account, mqtt.hash.clone()))
    }

    /// The connection of this shard that has a session.
    fn live_session(&self, key: &SessionKey) -> Option<ConnSlot> {
        let token = *self.mqtt.sessions.get(key)?;
        self.links.is_live(token).then(|| ConnSlot::of(token))
    }

    /// A client has no right to its session any more, or never had.
    pub(crate) fn end_duplicate(&mut self, slot: ConnSlot) {
        let reason = CloseReason::DuplicateClientId;
        self.close(slot, Disconnect { reason, error: None });
    }

    /// Another connection has taken the session over.
    fn replace_session(&mut self, slot: ConnSlot) {
        if let Some((client, mqtt)) = self.session_at(slot) {
            let (label, id) = (self.label(client), &mqtt.record.id);
            let why = "since both have the same client ID";
            tracing::warn!("{label} - Replacing old client {id:?} {why}");
        }
        self.end_duplicate(slot);
    }

    /// A session was written down by another shard or another server.
    pub(super) fn taken_over(&mut self, account: AccountId, hash: &str, reply: &Reply) {
        let Some(slot) = self.live_session(&(account, hash.into())) else { return };
        let is_later = |it: &mut Mqtt| it.saved_at > 0 && reply.seq > it.saved_at;
        if reply.error.is_none() && self.mqtt_mut(slot).is_some_and(is_later) {
            self.replace_session(slot);
        }
    }

    /// Lets a session wait for answers.
    pub(super) fn await_streams(&mut self, slot: ConnSlot, left: u32, then: Then) {
        if let Some(client) = self.sessions.client_mut(slot) {
            client.publisher.pause(PauseReason::Streams);
            if let Some(mqtt) = client.state.mqtt_mut() {
                mqtt.awaited = Some(Awaited { left, then });
            }
        }
    }

    /// Sees to it that an account has the streams.
    fn make_streams(&mut self, slot: ConnSlot, account: AccountId) {
        let Some(rules) = &self.options.mqtt else { return };
        let copies = rules.copies.unwrap_or(self.mqtt.copies);
        let streams = streams(copies);
        let left = u32::try_from(streams.len()).unwrap_or(0);
        self.await_streams(slot, left, Then::Load { copies });
        for stream in streams {
            let reply = self.reply_for(slot, Purpose::Step, copies.into());
            let call = format!("STREAM.CREATE.{}", stream["name"].as_str().unwrap_or_default());
            self.ask_api(account, &call, Some(&reply), &stream.to_string());
        }
    }

    fn load_session(&mut self, slot: ConnSlot) {
        let Some(account) = self.account_at(slot) else { return };
        self.await_streams(slot, 1, Then::Restore);
        let Some(hash) = self.mqtt_mut(slot).map(|mqtt| mqtt.hash.clone()) else { return };
        let reply = self.reply_for(slot, Purpose::Step, 0);
        let body = json!({ "last_by_subj": format!("$MQTT.sess.{hash}") }).to_string();
        self.ask_api(account, "STREAM.MSG.GET.$MQTT_sess", Some(&reply), &body);
    }

    /// An answer came that a session waits for.
    pub(super) fn on_step(&mut self, slot: ConnSlot, attempt: u16, reply: &Reply) {
        if !self.is_for_step(slot, attempt) {
            return;
        }
        if let Some(error) = &reply.error
            && !self.is_harmless(slot, error)
        {
            return self.fail_step(slot, error);
        }
        let Some(client) = self.sessions.client_mut(slot) else { return };
        let account = client.account;
        let Some(mqtt) = client.state.mqtt_mut() else { return };
        let Some(awaited) = &mut mqtt.awaited else { return };
        if reply.seq > 0 {
            mqtt.saved_at = reply.seq;
        }
        awaited.left -= 1;
        if awaited.left > 0 {
            return;
        }
        match mqtt.awaited.take().map(|awaited| awaited.then) {
            Some(Then::Load { .. }) => {
                self.mqtt.ready.push(account);
                self.load_session(slot);
            }
            Some(Then::Restore) => self.restore_session(slot, account, reply),
            Some(Then::Greet { is_known }) => self.greet_mqtt(slot, is_known),
            Some(Then::Say(packet)) => {
                self.write(slot, |out| out.extend_from_slice(&packet));
                self.read_retained(slot);
            }
            None => {}
        }
    }

    /// Whether an answer is for what a session waits for now, and not for streams with more copies than there can be.
    fn is_for_step(&mut self, slot: ConnSlot, attempt: u16) -> bool {
        let awaited = self.mqtt_mut(slot).and_then(|mqtt| mqtt.awaited.as_ref());
        awaited.is_some_and(|awaited| match awaited.then {
            Then::Load { copies } => attempt == u16::from(copies),
            Then::Restore | Then::Greet { .. } | Then::Say(_) => attempt == 0,
        })
    }

    /// Whether a session goes on although JetStream has not done what it was asked for.
    fn is_harmless(&mut self, slot: ConnSlot, error: &Failure) -> bool {
        let awaited = self.mqtt_mut(slot).and_then(|mqtt| mqtt.awaited.as_ref());
        match awaited.map(|awaited| &awaited.then) {
            Some(Then::Load { .. }) => error.err_code == NAME_IN_USE,
            Some(Then::Restore) => error.err_code == NO_MESSAGE,
            Some(Then::Greet { .. } | Then::Say(_)) | None => false,
        }
    }

    fn fail_step(&mut self, slot: ConnSlot, error: &Failure) {
        let Some(client) = self.sessions.client(slot) else { return };
        let account = client.account;
        let awaited = client.state.mqtt().and_then(|mqtt| mqtt.awaited.as_ref());
        let makes_streams = awaited.is_some_and(|it| matches!(it.then, Then::Load { .. }));
        let are_many = TOO_MANY_COPIES.contains(&error.err_code);
        if makes_streams && are_many && self.ask_for_fewer_copies() {
            return self.make_streams(slot, account);
        }
        self.mqtt.ready.retain(|ready| *ready != account);
        self.fail_mqtt(slot, &format!("{} ({})", error.description, error.err_code));
    }

    /// Fewer copies are made of the streams. Says whether that is possible.
    fn ask_for_fewer_copies(&mut self) -> bool {
        let is_ours = self.options.mqtt.as_ref().is_some_and(|rules| rules.copies.is_none());
        let is_possible = is_ours && self.mqtt.copies > 1;
        self.mqtt.copies -= u8::from(is_possible);
        is_possible
    }

    /// A session was read, if there is one.
    fn restore_session(&mut self, slot: ConnSlot, account: AccountId, reply: &Reply) {
        let found = reply.message.as_ref();
        let earlier = found.and_then(|it| serde_json::from_slice::<Record>(&it.payload()).ok());
        let Some(mqtt) = self.mqtt_mut(slot) else { return };
        mqtt.saved_at = found.map_or(0, |message| message.seq);
        let mut is_known = false;
        if let Some(mut earlier) = earlier {
            earlier.sanitize(&mqtt.hash);
            if earlier.id != mqtt.record.id {
                return self.fail_mqtt(slot, "another client ID has the same hash");
            }
            is_known = !earlier.is_clean && !mqtt.record.is_clean;
            if is_known {
                let origin = std::mem::take(&mut mqtt.record.origin);
                mqtt.record = Record { origin, ..earlier };
            } else {
                self.remove_consumers(account, &earlier);
            }
        }
        self.await_streams(slot, 1, Then::Greet { is_known });
        self.save_session(slot, account);
    }

    /// Writes a session down; an answer comes.
    pub(super) fn save_session(&mut self, slot: ConnSlot, account: AccountId) {
        let reply = self.reply_for(slot, Purpose::Step, 0);
        let Some(mqtt) = self.mqtt_mut(slot) else { return };
        // Other servers hear of it by this subject.
        let reply = reply.replace(".AN.", &format!(".SP.{}.", mqtt.hash));
        let subject = format!("$MQTT.sess.{}", mqtt.hash);
        let before = mqtt.saved_at.to_string();
        let record = serde_json::to_vec(&mqtt.record).unwrap_or_default();
        let headers = [("Nats-Expected-Last-Subject-Sequence", &*before)];
        self.publish_headed(account, &subject, Some(&reply), &headers, &record);
    }

    /// Lets a client in.
    fn greet_mqtt(&mut self, slot: ConnSlot, is_known: bool) {
        let Some(key) = self.session_key(slot) else { return };
        let absent = self.mqtt.absent.get_mut(&key.0).and_then(|it| it.remove(&key.1));
        let absent = absent.filter(|_| is_known);
        if let Some(link) = self.links.at_mut(slot) {
            link.mqtt = Some(absent.unwrap_or_default());
        }
        self.keep_alive_due(self.links.token(slot));
        self.write(slot, |out| mqtt::connack(out, Connack::Accepted { is_known }));
        self.restore_subscriptions(slot);
    }

    /// Lets a client's bytes wait, if too much is missing.
    pub(super) fn pause_mqtt(&mut self, slot: ConnSlot) {
        let Some(client) = self.sessions.client_mut(slot) else { return };
        if client.state.mqtt().is_some_and(|mqtt| mqtt.is_waiting()) {
            client.publisher.pause(PauseReason::Streams);
        }
    }

    /// Goes on with a client whose bytes waited for streams, if nothing is missing any more.
    pub(super) fn resume_mqtt(&mut self, slot: ConnSlot) {
        let Some(client) = self.sessions.client(slot) else { return };
        let waits = client.state.mqtt().is_some_and(|mqtt| mqtt.is_waiting());
        if !waits && client.publisher.pause_reason() == Some(&PauseReason::Streams) {
            self.resume(slot);
        }
    }
}

/// The credentials of a CONNECT. Its password may be a token or a JWT as well.
fn login_of(packet: &mqtt::Connect<'_>) -> Connect {
    let password = packet.password.map(|it| Box::<str>::from(String::from_utf8_lossy(it)));
    Connect {
        verbose: false,
        pedantic: false,
        headers: true,
        user: packet.user.map(Into::into),
        pass: password.clone(),
        auth_token: password.clone(),
        jwt: password,
        ..Connect::default()
    }
}

fn will_of(will: &mqtt::Publish<'_>) -> Option<Will> {
    let subject = topic::subject(will.topic).ok()?.into();
    let (qos, is_retained, payload) = (will.qos, will.is_retained, will.payload.into());
    Some(Will { subject, qos, is_retained, payload, user: None })
}
