//! From CONNECT to CONNACK, and the end of a connection.
//!
//! ```text
//!  log-in ─▶ streams are there ─▶ session is read ─▶ and written down ─▶ CONNACK, subscriptions
//! ```

use std::time::Duration;

use serde_json::json;

use crate::base::close::CloseReason;
use crate::base::ids::{AccountId, ConnSlot};
use crate::conn::{Disconnect, PauseReason, ProtocolState, Timer};
use crate::proto::connect::Connect;
use crate::proto::mqtt::record::Record;
use crate::proto::mqtt::{self, Connack, Qos, topic};
use crate::proto::route::node_hash;

use super::context::{MqttContext, account_at, mqtt_mut, session_at};
use super::disconnect::remove_consumers;
use super::jetstream::{
    Failure, Purpose, Reply, ask_api, fail_mqtt, hear_streams, mqtt_name, publish_headed, reply_for,
};
use super::read::{break_off, check_keep_alive};
use super::retained::read_retained;
use super::session::{Awaited, Mqtt, Then, Will};
use super::state::{CONTESTED, SessionKey};
use super::subscribe::restore_subscriptions;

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

/// A client introduces itself.
pub(super) fn on_mqtt_connect(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    packet: &mqtt::Connect<'_>,
) -> Result<(), Disconnect> {
    let is_exact = packet.will.is_some_and(|will| will.qos == Qos::ExactlyOnce);
    if is_exact && ctx.options().mqtt.as_ref().is_some_and(|rules| rules.rejects_qos2) {
        ctx.write(slot, |out| mqtt::connack(out, Connack::Will));
        return Err(break_off(ctx, slot, "server does not accept QoS2 for Will messages"));
    }
    let id = match packet.client_id {
        "" => random_text(ctx),
        id => id.into(),
    };
    let now = ctx.now();
    let (origin, mut connect) = (mqtt_name(ctx).to_string(), login_of(packet));
    let Some(client) = ctx.sessions_mut().client_mut(slot) else { return Ok(()) };
    client.state = ProtocolState::Mqtt(Box::new(Mqtt {
        hash: node_hash(&id).into(),
        record: Record { origin, id, is_clean: packet.is_clean, ..Record::default() },
        keep_alive: Duration::from_secs(packet.keep_alive.into()),
        will: packet.will.and_then(|will| will_of(&will)),
        ..Mqtt::default()
    }));
    client.describe(&mut connect);
    client.connect(&connect, true, now);
    ctx.check_login(slot, connect)
}

/// A name that nothing else has.
pub(super) fn random_text(ctx: &mut impl MqttContext) -> String {
    std::iter::repeat_with(|| ctx.random().alphanumeric()).take(22).collect()
}

/// A client has logged in: its session is looked for, and meanwhile it waits.
pub(crate) fn establish_session(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let Some(key) = session_key(ctx, slot) else { return };
    if key.0 == AccountId::SYSTEM {
        // Nothing would answer.
        return fail_mqtt(ctx, slot, "JetStream not enabled for account (10039)");
    }
    let will = session_at(ctx, slot).and_then(|(_, mqtt)| mqtt.will.as_ref());
    if will.is_some_and(|will| will.payload.len() > ctx.publish_limits(slot).max_payload as usize) {
        ctx.log_error(slot, "maximum payload exceeded by the will");
        return ctx.close(slot, CloseReason::MaxPayloadExceeded.into());
    }
    let (account, token) = (key.0, ctx.links().token(slot));
    if let Some(earlier) = live_session(ctx, &key) {
        let now = ctx.now();
        if ctx.state_mut().is_contested(&key, now) {
            // Two devices with one name would throw each other out without an end.
            await_streams(ctx, slot, 1, Then::Restore);
            return ctx.schedule(now + CONTESTED, token, Timer::Contested);
        }
        ctx.state_mut().contested.push((now, key.clone()));
        replace_session(ctx, earlier);
    }
    ctx.state_mut().sessions.insert(key, token);
    hear_streams(ctx, account);
    if ctx.state().ready.contains(&account) {
        load_session(ctx, slot);
    } else {
        make_streams(ctx, slot, account);
    }
}

/// The account of a client, and its name in subjects.
fn session_key(ctx: &impl MqttContext, slot: ConnSlot) -> Option<SessionKey> {
    let (client, mqtt) = session_at(ctx, slot)?;
    Some((client.account, mqtt.hash.clone()))
}

/// The connection of this shard that has a session.
fn live_session(ctx: &impl MqttContext, key: &SessionKey) -> Option<ConnSlot> {
    let token = *ctx.state().sessions.get(key)?;
    ctx.links().is_live(token).then(|| ConnSlot::of(token))
}

/// A client has no right to its session any more, or never had.
pub(crate) fn close_duplicate(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let reason = CloseReason::DuplicateClientId;
    ctx.close(slot, Disconnect { reason, error: None });
}

/// Another connection has taken the session over.
fn replace_session(ctx: &mut impl MqttContext, slot: ConnSlot) {
    if let Some((client, mqtt)) = session_at(ctx, slot) {
        let (label, id) = (ctx.label(client), &mqtt.record.id);
        let why = "since both have the same client ID";
        tracing::warn!("{label} - Replacing old client {id:?} {why}");
    }
    close_duplicate(ctx, slot);
}

/// A session was written down by another shard or another server.
pub(super) fn taken_over(
    ctx: &mut impl MqttContext,
    account: AccountId,
    hash: &str,
    reply: &Reply,
) {
    let Some(slot) = live_session(ctx, &(account, hash.into())) else { return };
    let is_later = |it: &mut Mqtt| it.saved_at > 0 && reply.seq > it.saved_at;
    if reply.error.is_none() && mqtt_mut(ctx, slot).is_some_and(is_later) {
        replace_session(ctx, slot);
    }
}

/// Lets a session wait for answers.
pub(super) fn await_streams(ctx: &mut impl MqttContext, slot: ConnSlot, left: u32, then: Then) {
    if let Some(client) = ctx.sessions_mut().client_mut(slot) {
        client.publisher.pause(PauseReason::Streams);
        if let Some(mqtt) = client.state.mqtt_mut() {
            mqtt.awaited = Some(Awaited { left, then });
        }
    }
}

/// Sees to it that an account has the streams.
fn make_streams(ctx: &mut impl MqttContext, slot: ConnSlot, account: AccountId) {
    let Some(rules) = &ctx.options().mqtt else { return };
    let copies = rules.copies.unwrap_or(ctx.state().copies);
    let streams = streams(copies);
    let left = u32::try_from(streams.len()).unwrap_or(0);
    await_streams(ctx, slot, left, Then::Load { copies });
    for stream in streams {
        let reply = reply_for(ctx, slot, Purpose::Step, copies.into());
        let call = format!("STREAM.CREATE.{}", stream["name"].as_str().unwrap_or_default());
        ask_api(ctx, account, &call, Some(&reply), &stream.to_string());
    }
}

fn load_session(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let Some(account) = account_at(ctx, slot) else { return };
    await_streams(ctx, slot, 1, Then::Restore);
    let Some(hash) = mqtt_mut(ctx, slot).map(|mqtt| mqtt.hash.clone()) else { return };
    let reply = reply_for(ctx, slot, Purpose::Step, 0);
    let body = json!({ "last_by_subj": format!("$MQTT.sess.{hash}") }).to_string();
    ask_api(ctx, account, "STREAM.MSG.GET.$MQTT_sess", Some(&reply), &body);
}

/// An answer came that a session waits for.
pub(super) fn on_step(ctx: &mut impl MqttContext, slot: ConnSlot, attempt: u16, reply: &Reply) {
    if !is_for_step(ctx, slot, attempt) {
        return;
    }
    if let Some(error) = &reply.error
        && !is_harmless(ctx, slot, error)
    {
        return fail_step(ctx, slot, error);
    }
    let Some(client) = ctx.sessions_mut().client_mut(slot) else { return };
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
            ctx.state_mut().ready.push(account);
            load_session(ctx, slot);
        }
        Some(Then::Restore) => restore_session(ctx, slot, account, reply),
        Some(Then::Greet { is_known }) => greet_mqtt(ctx, slot, is_known),
        Some(Then::Say(packet)) => {
            ctx.write(slot, |out| out.extend_from_slice(&packet));
            read_retained(ctx, slot);
        }
        None => {}
    }
}

/// Whether an answer is for what a session waits for now, and not for streams with more copies than there can be.
fn is_for_step(ctx: &mut impl MqttContext, slot: ConnSlot, attempt: u16) -> bool {
    let awaited = mqtt_mut(ctx, slot).and_then(|mqtt| mqtt.awaited.as_ref());
    awaited.is_some_and(|awaited| match awaited.then {
        Then::Load { copies } => attempt == u16::from(copies),
        Then::Restore | Then::Greet { .. } | Then::Say(_) => attempt == 0,
    })
}

/// Whether a session goes on although JetStream has not done what it was asked for.
fn is_harmless(ctx: &mut impl MqttContext, slot: ConnSlot, error: &Failure) -> bool {
    let awaited = mqtt_mut(ctx, slot).and_then(|mqtt| mqtt.awaited.as_ref());
    match awaited.map(|awaited| &awaited.then) {
        Some(Then::Load { .. }) => error.err_code == NAME_IN_USE,
        Some(Then::Restore) => error.err_code == NO_MESSAGE,
        Some(Then::Greet { .. } | Then::Say(_)) | None => false,
    }
}

fn fail_step(ctx: &mut impl MqttContext, slot: ConnSlot, error: &Failure) {
    let Some(client) = ctx.sessions().client(slot) else { return };
    let account = client.account;
    let awaited = client.state.mqtt().and_then(|mqtt| mqtt.awaited.as_ref());
    let makes_streams = awaited.is_some_and(|it| matches!(it.then, Then::Load { .. }));
    let are_many = TOO_MANY_COPIES.contains(&error.err_code);
    if makes_streams && are_many && ask_for_fewer_copies(ctx) {
        return make_streams(ctx, slot, account);
    }
    ctx.state_mut().ready.retain(|ready| *ready != account);
    fail_mqtt(ctx, slot, &format!("{} ({})", error.description, error.err_code));
}

/// Fewer copies are made of the streams. Says whether that is possible.
fn ask_for_fewer_copies(ctx: &mut impl MqttContext) -> bool {
    let is_ours = ctx.options().mqtt.as_ref().is_some_and(|rules| rules.copies.is_none());
    let is_possible = is_ours && ctx.state().copies > 1;
    ctx.state_mut().copies -= u8::from(is_possible);
    is_possible
}

/// A session was read, if there is one.
fn restore_session(ctx: &mut impl MqttContext, slot: ConnSlot, account: AccountId, reply: &Reply) {
    let found = reply.message.as_ref();
    let earlier = found.and_then(|it| serde_json::from_slice::<Record>(&it.payload()).ok());
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
    mqtt.saved_at = found.map_or(0, |message| message.seq);
    let mut is_known = false;
    if let Some(mut earlier) = earlier {
        earlier.sanitize(&mqtt.hash);
        if earlier.id != mqtt.record.id {
            return fail_mqtt(ctx, slot, "another client ID has the same hash");
        }
        is_known = !earlier.is_clean && !mqtt.record.is_clean;
        if is_known {
            let origin = std::mem::take(&mut mqtt.record.origin);
            mqtt.record = Record { origin, ..earlier };
        } else {
            remove_consumers(ctx, account, &earlier);
        }
    }
    await_streams(ctx, slot, 1, Then::Greet { is_known });
    save_session(ctx, slot, account);
}

/// Writes a session down; an answer comes.
pub(super) fn save_session(ctx: &mut impl MqttContext, slot: ConnSlot, account: AccountId) {
    let reply = reply_for(ctx, slot, Purpose::Step, 0);
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
    // Other servers hear of it by this subject.
    let reply = reply.replace(".AN.", &format!(".SP.{}.", mqtt.hash));
    let subject = format!("$MQTT.sess.{}", mqtt.hash);
    let before = mqtt.saved_at.to_string();
    let record = serde_json::to_vec(&mqtt.record).unwrap_or_default();
    let headers = [("Nats-Expected-Last-Subject-Sequence", &*before)];
    publish_headed(ctx, account, &subject, Some(&reply), &headers, &record);
}

/// Lets a client in.
fn greet_mqtt(ctx: &mut impl MqttContext, slot: ConnSlot, is_known: bool) {
    let Some(key) = session_key(ctx, slot) else { return };
    let absent = ctx.state_mut().absent.get_mut(&key.0).and_then(|it| it.remove(&key.1));
    let absent = absent.filter(|_| is_known);
    if let Some(link) = ctx.links_mut().at_mut(slot) {
        link.mqtt = Some(absent.unwrap_or_default());
    }
    check_keep_alive(ctx, ctx.links().token(slot));
    ctx.write(slot, |out| mqtt::connack(out, Connack::Accepted { is_known }));
    restore_subscriptions(ctx, slot);
}

/// Lets a client's bytes wait, if too much is missing.
pub(super) fn pause_mqtt(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let Some(client) = ctx.sessions_mut().client_mut(slot) else { return };
    if client.state.mqtt().is_some_and(|mqtt| mqtt.is_waiting()) {
        client.publisher.pause(PauseReason::Streams);
    }
}

/// Goes on with a client whose bytes waited for streams, if nothing is missing any more.
pub(super) fn resume_mqtt(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let Some(client) = ctx.sessions().client(slot) else { return };
    let waits = client.state.mqtt().is_some_and(|mqtt| mqtt.is_waiting());
    if !waits && client.publisher.pause_reason() == Some(&PauseReason::Streams) {
        ctx.resume(slot);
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
