//! From CONNECT to CONNACK.
//!
//! The steps are: authenticate, create the account's streams, load the session, persist it, send
//! CONNACK, and restore subscriptions. The connection is paused while it waits for JetStream.

use routing::outbound::LinkKind;
use std::time::Duration;

use base::close::CloseReason;
use base::ids::{AccountId, ConnSlot, ShardSet};
use proto::connect::Connect;
use proto::mqtt::record::Record;
use proto::mqtt::{self, Connack, Qos, topic};
use proto::route::node_hash;
use serde_json::json;

use super::barrier::{await_shards, send_after_barrier};
use super::context::{MqttContext, account_at, mqtt_mut, session_at};
use super::disconnect::remove_consumers;
use super::jetstream::{
    Failure, NO_MESSAGE, Purpose, Reply, begin_request, fail, publish_with_headers, request_api,
    subscribe_responses,
};
use super::publish::discard_staged;
use super::read::{check_keep_alive, protocol_violation};
use super::registry::{Claim, SessionKey, TAKEOVER_COOLDOWN};
use super::session::{Continuation, Mqtt, PendingStep, Will};
use super::subscribe::restore_subscriptions;
use crate::{Disconnect, PauseReason, ProtocolState, Timer};

/// JetStream error codes that are expected during setup.
const NAME_IN_USE: u32 = 10058;
const WRONG_LAST_SEQUENCE: u32 = 10071;
/// How often a connecting client reloads a session record that has changed meanwhile.
const CONFLICTS_MAX: u8 = 3;
/// Error codes for a replica count that the cluster cannot satisfy.
const TOO_MANY_REPLICAS: [u32; 3] = [10005, 10023, 10074];

/// The configurations of the streams that back MQTT in an account.
fn streams(replicas: u8) -> [serde_json::Value; 5] {
    let stream = |name: &str, subject: &str, retention: &str, per_subject: i8, discard: &str| {
        json!({
            "name": name, "subjects": [subject], "retention": retention, "storage": "file",
            "max_msgs_per_subject": per_subject, "discard": discard,
            "discard_new_per_subject": discard == "new", "num_replicas": replicas,
        })
    };
    let mut retained = stream("$MQTT_rmsgs", "$MQTT.rmsgs.>", "limits", 1, "old");
    // Tombstones expire.
    retained["allow_msg_ttl"] = true.into();
    [
        stream("$MQTT_sess", "$MQTT.sess.>", "limits", 1, "old"),
        stream("$MQTT_msgs", "$MQTT.msgs.>", "interest", -1, "old"),
        retained,
        stream("$MQTT_qos2in", "$MQTT.qos2.in.>", "limits", 1, "new"),
        stream("$MQTT_out", "$MQTT.out.>", "interest", -1, "old"),
    ]
}

/// Handles CONNECT and starts authentication.
pub(super) fn on_connect(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    packet: &mqtt::Connect<'_>,
) -> Result<(), Disconnect> {
    let has_qos2_will = packet.will.is_some_and(|will| will.qos == Qos::ExactlyOnce);
    if has_qos2_will && ctx.options().mqtt.as_ref().is_some_and(|rules| rules.rejects_qos2) {
        ctx.send(slot, |out| mqtt::connack(out, Connack::Will));
        return Err(protocol_violation(ctx, slot, "server does not accept QoS2 for Will messages"));
    }
    let id = match packet.client_id {
        "" => random_id(ctx),
        id => id.into(),
    };
    let now = ctx.now();
    let (origin, mut connect) = (ctx.state().origin.to_string(), credentials_of(packet));
    let Some(client) = ctx.sessions_mut().get_mut(slot) else { return Ok(()) };
    client.state = ProtocolState::Mqtt(Box::new(Mqtt {
        hash: node_hash(&id).into(),
        record: Record { origin, id, is_clean: packet.is_clean, ..Record::default() },
        keep_alive: Duration::from_secs(packet.keep_alive.into()),
        will: packet.will.and_then(|will| will_of(&will)),
        ..Mqtt::default()
    }));
    client.describe(&mut connect);
    client.connect(&connect, true, now);
    ctx.authenticate(slot, connect)
}

/// A random identifier of the length of a NUID.
pub(super) fn random_id(ctx: &mut impl MqttContext) -> String {
    std::iter::repeat_with(|| ctx.random().alphanumeric()).take(22).collect()
}

/// Starts to load the session of an authenticated client, taking it over from any other connection.
pub fn establish_session(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let Some(key) = session_key(ctx, slot) else { return };
    if key.0 == AccountId::SYSTEM {
        // The system account has no JetStream, so requests would time out.
        return fail(ctx, slot, "JetStream not enabled for account (10039)");
    }
    let will = session_at(ctx, slot).and_then(|(_, mqtt)| mqtt.will.as_ref());
    if will.is_some_and(|will| will.payload.len() > ctx.publish_limits(slot).max_payload as usize) {
        ctx.log_error(slot, "maximum payload exceeded by the will");
        return ctx.close(slot, CloseReason::MaxPayloadExceeded.into());
    }
    let (conn, now) = (ctx.conn_id(slot), ctx.now());
    let claim = ctx.registry().claim(key, conn, now);
    match claim {
        Claim::Vacant => {}
        Claim::Succeeds(earlier) => {
            ctx.evict(earlier);
            if earlier.shard != conn.shard {
                return await_shards(ctx, slot, ShardSet::of(earlier.shard), Continuation::Prepare);
            }
        }
        Claim::Flapping => {
            // Two devices with the same client id would otherwise evict each other in a tight loop.
            await_responses(ctx, slot, 1, Continuation::Restore);
            return ctx.schedule(now + TAKEOVER_COOLDOWN, conn.token, Timer::MqttFlapping);
        }
    }
    prepare_session(ctx, slot);
}

/// Loads the session, after creating the account's streams if necessary.
fn prepare_session(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let Some(account) = account_at(ctx, slot) else { return };
    subscribe_responses(ctx, account);
    if ctx.state().ready.contains(&account) {
        load_session(ctx, slot);
    } else {
        let replicas = ctx.options().mqtt.as_ref().and_then(|rules| rules.replicas);
        let replicas = replicas.unwrap_or_else(|| ctx.state().replicas);
        create_streams(ctx, slot, account, replicas);
    }
}

fn session_key(ctx: &impl MqttContext, slot: ConnSlot) -> Option<SessionKey> {
    let (client, mqtt) = session_at(ctx, slot)?;
    Some((client.account, mqtt.hash.clone()))
}

/// The connection on this shard that holds a session.
fn live_session(ctx: &impl MqttContext, key: &SessionKey) -> Option<ConnSlot> {
    let holder = ctx.registry().holder(key)?;
    (holder.shard == ctx.shard()).then(|| ConnSlot::of(holder.token))
}

/// Closes a connection because another one holds its client id.
pub fn close_duplicate(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let reason = CloseReason::DuplicateClientId;
    ctx.close(slot, Disconnect { reason, error: None });
}

/// Closes the previous holder of a session after a takeover.
pub fn replace_session(ctx: &mut impl MqttContext, slot: ConnSlot) {
    if let Some((client, mqtt)) = session_at(ctx, slot) {
        let (label, id) = (ctx.label(client), &mqtt.record.id);
        let why = "since both have the same client ID";
        tracing::warn!("{label} - Replacing old client {id:?} {why}");
    }
    close_duplicate(ctx, slot);
}

/// Detects a takeover from the acknowledgement of a session record that another shard or server has
/// persisted.
pub(super) fn on_session_persisted(
    ctx: &mut impl MqttContext,
    account: AccountId,
    hash: &str,
    reply: &Reply,
) {
    let Some(slot) = live_session(ctx, &(account, hash.into())) else { return };
    // A client that is still connecting meets the conflict when it persists its own record.
    let is_accepted = ctx.links().at(slot).is_some_and(|link| link.kind.mqtt().is_some());
    let is_later = |it: &mut Mqtt| is_accepted && reply.seq > it.record_seq;
    if reply.error.is_none() && mqtt_mut(ctx, slot).is_some_and(is_later) {
        replace_session(ctx, slot);
    }
}

/// Pauses a connection until `remaining` responses have arrived.
pub(super) fn await_responses(
    ctx: &mut impl MqttContext,
    slot: ConnSlot,
    remaining: u32,
    then: Continuation,
) {
    if let Some(client) = ctx.sessions_mut().get_mut(slot) {
        client.publisher.pause(PauseReason::JetStream);
        if let Some(mqtt) = client.state.mqtt_mut() {
            mqtt.step = Some(PendingStep { remaining, then });
        }
    }
}

/// Creates the account's streams unless they exist.
fn create_streams(ctx: &mut impl MqttContext, slot: ConnSlot, account: AccountId, replicas: u8) {
    let streams = streams(replicas);
    let remaining = u32::try_from(streams.len()).unwrap_or(0);
    await_responses(ctx, slot, remaining, Continuation::Load { replicas });
    for stream in streams {
        let reply = begin_request(ctx, slot, Purpose::Step, replicas.into());
        let call = format!("STREAM.CREATE.{}", stream["name"].as_str().unwrap_or_default());
        request_api(ctx, account, &call, Some(&reply), &stream.to_string());
    }
}

/// Requests the replica count of streams that exist with another configuration, because
/// `stream_replicas` does not change them.
fn inspect_streams(ctx: &mut impl MqttContext, slot: ConnSlot, account: AccountId) {
    if let Some(replicas) = ctx.options().mqtt.as_ref().and_then(|rules| rules.replicas) {
        let reply = begin_request(ctx, slot, Purpose::Inspected, replicas.into());
        request_api(ctx, account, "STREAM.INFO.$MQTT_sess", Some(&reply), "");
    }
}

/// Warns if the session stream does not have the `configured` number of replicas.
pub(super) fn on_inspected(ctx: &impl MqttContext, slot: ConnSlot, configured: u16, reply: &Reply) {
    let current = reply.config.as_ref().map(|config| config.num_replicas);
    if let Some(current) = current.filter(|it| *it != i64::from(configured))
        && let Some(client) = ctx.sessions().get(slot)
    {
        let account = ctx.options().accounts.name(client.account);
        tracing::warn!(
            "MQTT sessions stream replicas mismatch: current is {current} but configuration is \
             {configured} for '{account} > $MQTT_sess'"
        );
    }
}

fn load_session(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let Some(account) = account_at(ctx, slot) else { return };
    await_responses(ctx, slot, 1, Continuation::Restore);
    let Some(hash) = mqtt_mut(ctx, slot).map(|mqtt| mqtt.hash.clone()) else { return };
    let reply = begin_request(ctx, slot, Purpose::Step, 0);
    let body = json!({ "last_by_subj": record_subject(ctx, account, &hash) }).to_string();
    request_api(ctx, account, "STREAM.MSG.GET.$MQTT_sess", Some(&reply), &body);
}

/// The subject of a session's record. As in nats-server, it names the domain if there is one.
fn record_subject(ctx: &impl MqttContext, account: AccountId, hash: &str) -> String {
    match ctx.options().mqtt_domain(account) {
        "" => format!("$MQTT.sess.{hash}"),
        domain => format!("$MQTT.sess.{domain}.{hash}"),
    }
}

/// Handles a response to the pending step, and continues after the last one.
pub(super) fn on_step(ctx: &mut impl MqttContext, slot: ConnSlot, attempt: u16, reply: &Reply) {
    if !is_for_step(ctx, slot, attempt) {
        return;
    }
    if let Some(error) = &reply.error
        && !is_expected_error(ctx, slot, error)
    {
        return fail_step(ctx, slot, error);
    }
    let Some(client) = ctx.sessions_mut().get_mut(slot) else { return };
    let account = client.account;
    let Some(mqtt) = client.state.mqtt_mut() else { return };
    let Some(step) = &mut mqtt.step else { return };
    if reply.seq > 0 {
        mqtt.record_seq = reply.seq;
    }
    step.remaining -= 1;
    if step.remaining > 0 {
        return;
    }
    match mqtt.step.take().map(|step| step.then) {
        Some(Continuation::Prepare) => prepare_session(ctx, slot),
        Some(Continuation::Load { .. }) => {
            ctx.state_mut().ready.push(account);
            if reply.error.is_some() {
                inspect_streams(ctx, slot, account);
            }
            load_session(ctx, slot);
        }
        Some(Continuation::Restore) => restore_session(ctx, slot, account, reply),
        Some(Continuation::Accept { session_present }) => accept(ctx, slot, session_present),
        Some(Continuation::Send(packet)) => send_after_barrier(ctx, slot, packet),
        None => {}
    }
}

/// Whether a response belongs to the pending step, not to an earlier attempt with more replicas.
fn is_for_step(ctx: &mut impl MqttContext, slot: ConnSlot, attempt: u16) -> bool {
    let step = mqtt_mut(ctx, slot).and_then(|mqtt| mqtt.step.as_ref());
    step.is_some_and(|step| match step.then {
        Continuation::Load { replicas } => attempt == u16::from(replicas),
        Continuation::Prepare
        | Continuation::Restore
        | Continuation::Accept { .. }
        | Continuation::Send(_) => attempt == 0,
    })
}

/// Whether the pending step can continue despite an error.
fn is_expected_error(ctx: &mut impl MqttContext, slot: ConnSlot, error: &Failure) -> bool {
    let step = mqtt_mut(ctx, slot).and_then(|mqtt| mqtt.step.as_ref());
    match step.map(|step| &step.then) {
        Some(Continuation::Load { .. }) => error.err_code == NAME_IN_USE,
        Some(Continuation::Restore) => error.err_code == NO_MESSAGE,
        Some(Continuation::Prepare | Continuation::Accept { .. } | Continuation::Send(_))
        | None => false,
    }
}

fn fail_step(ctx: &mut impl MqttContext, slot: ConnSlot, error: &Failure) {
    let Some(client) = ctx.sessions().get(slot) else { return };
    let account = client.account;
    let step = client.state.mqtt().and_then(|mqtt| mqtt.step.as_ref());
    let is_default = ctx.options().mqtt.as_ref().is_some_and(|rules| rules.replicas.is_none());
    // A tenant can forge this error, so the lower count applies to this attempt only.
    if let Some(Continuation::Load { replicas: replicas @ 2.. }) = step.map(|step| &step.then)
        && is_default
        && TOO_MANY_REPLICAS.contains(&error.err_code)
    {
        let fewer = replicas - 1;
        return create_streams(ctx, slot, account, fewer);
    }
    if error.err_code == WRONG_LAST_SEQUENCE && discard_loaded(ctx, slot) {
        return load_session(ctx, slot);
    }
    ctx.state_mut().ready.retain(|ready| *ready != account);
    fail(ctx, slot, &format!("{} ({})", error.description, error.err_code));
}

/// Discards the record that a connecting client has loaded. The last writes of its previous
/// connection can arrive later if that was on another shard or server. Returns whether to retry.
fn discard_loaded(ctx: &mut impl MqttContext, slot: ConnSlot) -> bool {
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return false };
    let step = mqtt.step.as_ref();
    let is_connecting = step.is_some_and(|it| matches!(it.then, Continuation::Accept { .. }));
    if !is_connecting || mqtt.conflicts == CONFLICTS_MAX {
        return false;
    }
    let Record { origin, id, is_clean, .. } = std::mem::take(&mut mqtt.record);
    mqtt.record = Record { origin, id, is_clean, ..Record::default() };
    (mqtt.record_seq, mqtt.conflicts) = (0, mqtt.conflicts + 1);
    true
}

/// Resumes or discards the stored session, if any, and persists the result.
fn restore_session(ctx: &mut impl MqttContext, slot: ConnSlot, account: AccountId, reply: &Reply) {
    let found = reply.message.as_ref();
    let earlier = found.and_then(|it| serde_json::from_slice::<Record>(&it.payload()).ok());
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
    mqtt.record_seq = found.map_or(0, |message| message.seq);
    let mut session_present = false;
    if let Some(mut earlier) = earlier {
        earlier.sanitize(&mqtt.hash);
        if earlier.id != mqtt.record.id {
            ctx.send(slot, |out| mqtt::connack(out, Connack::ClientId));
            return fail(ctx, slot, "another client ID has the same hash");
        }
        session_present = !earlier.is_clean && !mqtt.record.is_clean;
        if session_present {
            let origin = std::mem::take(&mut mqtt.record.origin);
            mqtt.record = Record { origin, ..earlier };
        } else {
            remove_consumers(ctx, account, &earlier);
        }
    }
    if !session_present {
        discard_staged(ctx, slot);
    }
    await_responses(ctx, slot, 1, Continuation::Accept { session_present });
    save_session(ctx, slot, account);
}

/// Persists the session record. The acknowledgement counts towards the pending step.
pub(super) fn save_session(ctx: &mut impl MqttContext, slot: ConnSlot, account: AccountId) {
    let reply = begin_request(ctx, slot, Purpose::Step, 0);
    let Some(mqtt) = mqtt_mut(ctx, slot) else { return };
    // Other servers subscribe to this subject to detect takeovers.
    let reply = reply.replace(".AN.", &format!(".SP.{}.", mqtt.hash));
    let (hash, before) = (mqtt.hash.clone(), mqtt.record_seq.to_string());
    let record = serde_json::to_vec(&mqtt.record).unwrap_or_default();
    let subject = record_subject(ctx, account, &hash);
    let headers = [("Nats-Expected-Last-Subject-Sequence", &*before)];
    publish_with_headers(ctx, account, &subject, Some(&reply), &headers, &record);
}

/// Sends CONNACK and restores the session's subscriptions.
fn accept(ctx: &mut impl MqttContext, slot: ConnSlot, session_present: bool) {
    let Some(key) = session_key(ctx, slot) else { return };
    let offline = ctx.registry().take_ids(&key);
    let offline = offline.filter(|_| session_present);
    if let Some(link) = ctx.links_mut().at_mut(slot) {
        link.kind = LinkKind::Mqtt(offline.unwrap_or_default());
    }
    check_keep_alive(ctx, ctx.links().token(slot));
    ctx.send(slot, |out| mqtt::connack(out, Connack::Accepted { session_present }));
    restore_subscriptions(ctx, slot);
}

/// Pauses a connection that has a pending step or too many requests in flight.
pub(super) fn pause_if_blocked(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let Some(client) = ctx.sessions_mut().get_mut(slot) else { return };
    if client.state.mqtt().is_some_and(|mqtt| mqtt.is_blocked()) {
        client.publisher.pause(PauseReason::JetStream);
    }
}

/// Resumes a connection that no longer has to wait for JetStream.
pub(super) fn resume_if_unblocked(ctx: &mut impl MqttContext, slot: ConnSlot) {
    let Some(client) = ctx.sessions().get(slot) else { return };
    let waits = client.state.mqtt().is_some_and(|mqtt| mqtt.is_blocked());
    if !waits && client.publisher.pause_reason() == Some(&PauseReason::JetStream) {
        ctx.resume(slot);
    }
}

/// The credentials of a CONNECT. Its password may be a token or a JWT as well.
fn credentials_of(packet: &mqtt::Connect<'_>) -> Connect {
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
