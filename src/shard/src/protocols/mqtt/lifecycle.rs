//! The events in the life of an MQTT connection, other than its packets.

use std::sync::Arc;

use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::{ConnId, ConnSlot};
use ringmesh_conn::Disconnect;
use ringmesh_mqtt::{Disconnected, KeepAlive, MqttAdapter, Session, Timer};
use ringmesh_proto::mqtt::{Connack, connack};
use ringmesh_ring::Token;

use super::authorize::authorize_will;
use super::publish::{publish_will, read_retained};
use super::{drive, jetstream, registry, resume_if_unblocked};
use crate::Engine;

/// Starts to load the session of an authenticated client.
pub(crate) fn establish_session(engine: &mut Engine, slot: ConnSlot) {
    let max_payload = engine.publish_limits(slot).max_payload;
    let shared = Arc::clone(&engine.shared);
    drive(engine, slot, |session, env| {
        session.on_authenticated(env, &mut registry(&shared), max_payload);
    });
}

/// Reports an authentication failure in CONNACK. Other errors just close the connection.
pub(crate) fn reject_connect(engine: &mut Engine, slot: ConnSlot, text: ErrorText) {
    let client = engine.sessions.get(slot);
    let is_connecting =
        client.is_some_and(|client| !client.is_open() && client.state.mqtt().is_some());
    if is_connecting && text == ErrorText::AuthorizationViolation {
        engine.send(slot, |out| connack(out, Connack::Refused));
    }
}

/// Handles a shard's acknowledgement of a barrier.
pub(crate) fn on_barrier_done(engine: &mut Engine, slot: ConnSlot) {
    drive(engine, slot, Session::on_barrier);
    resume_if_unblocked(engine, slot);
}

/// Handles a timer of a connection that is still open.
pub(crate) fn on_timer(engine: &mut Engine, token: Token, timer: Timer) {
    let slot = ConnSlot::of(token);
    match timer {
        Timer::KeepAlive => check_keep_alive(engine, token),
        Timer::Flapping => close_duplicate(engine, slot),
        Timer::Request => {
            drive(engine, slot, Session::on_request_timer);
            resume_if_unblocked(engine, slot);
        }
        Timer::Ids => {
            drive(engine, slot, Session::on_ids_timer);
        }
        Timer::Retained => read_retained(engine, slot),
    }
}

/// Closes a connection that has been idle for too long, or rearms the timer.
fn check_keep_alive(engine: &mut Engine, token: Token) {
    let slot = ConnSlot::of(token);
    let Some(client) = engine.sessions.get(slot) else { return };
    let Some(session) = client.state.mqtt() else { return };
    // A paused connection is not read, so it cannot be considered idle.
    let last_read_at = if client.is_paused() { engine.now } else { client.publisher.last_read_at };
    match session.check_keep_alive(engine.now, last_read_at) {
        KeepAlive::Disabled => {}
        KeepAlive::Until(due) => {
            engine.timers.schedule(due, token, ringmesh_conn::Timer::Mqtt(Timer::KeepAlive))
        }
        KeepAlive::Expired => engine.close(slot, CloseReason::ReadError.into()),
    }
}

/// Closes a connection because another one holds its client id.
fn close_duplicate(engine: &mut Engine, slot: ConnSlot) {
    engine.close(slot, Disconnect { reason: CloseReason::DuplicateClientId, error: None });
}

/// Closes the previous holder of a session after a takeover.
pub(crate) fn replace_session(engine: &mut Engine, slot: ConnSlot) {
    if let Some(client) = engine.sessions.get(slot)
        && let Some(session) = client.state.mqtt()
    {
        let label = engine.label(client);
        let id = session.client_id();
        tracing::warn!("{label} - Replacing old client {id:?} since both have the same client ID");
    }
    close_duplicate(engine, slot);
}

/// Detaches the session from a closing connection. A close can happen during a publish, so
/// everything that publishes is left to [`finish_disconnects`].
pub(crate) fn detach_session(engine: &mut Engine, slot: ConnSlot) {
    let Some(client) = engine.sessions.get_mut(slot) else { return };
    let account = client.account;
    let Some(session) = client.state.take_mqtt() else { return };
    let link = engine.links.at_mut(slot).and_then(MqttAdapter::detach);
    let conn = ConnId { shard: engine.mail.shard, token: engine.links.token(slot) };
    session.hand_over_releases(&mut engine.mqtt.node, account, conn.token);
    let closed = session.close(&mut registry(&engine.shared), account, conn, link);
    if let Some(mut closed) = closed {
        closed.will = closed.will.and_then(|will| authorize_will(engine, slot, will));
        engine.mqtt.disconnected.push(closed);
    }
}

/// Publishes the wills and cleans up the sessions of the clients that disconnected in this turn.
pub(crate) fn finish_disconnects(engine: &mut Engine) {
    for Disconnected { account, will, naks, jobs } in std::mem::take(&mut engine.mqtt.disconnected)
    {
        if let Some(will) = will {
            publish_will(engine, account, &will);
        }
        for nak in naks {
            jetstream::send(engine, account, &nak, None);
        }
        for job in jobs {
            jetstream::submit(engine, account, job);
        }
    }
}
