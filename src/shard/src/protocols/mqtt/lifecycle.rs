//! The events in the life of an MQTT connection, other than its packets.
//!
//! `drive` passes an MQTT session an event and carries out its actions. (`conns.sessions` is
//! something else: the table of connections of every protocol.) The *registry*, which all shards
//! share, records which connection holds each client id. When a second connection uses the same id,
//! it *takes over* the session, and the first connection is closed.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::{ConnId, ConnSlot};
use ringmesh_conn::Disconnect;
use ringmesh_mqtt::{Disconnected, KeepAlive, MqttAdapter, Session, Timer};
use ringmesh_proto::mqtt::{Connack, connack};
use ringmesh_ring::Token;

use super::authorize::authorize_will;
use super::parts::Unfinished;
use super::{jetstream, registry};
use crate::drivers::{Closer, MqttDriver};
use crate::owners::Connections;

impl MqttDriver<'_> {
    /// Starts to load the session of an authenticated client.
    pub(crate) fn on_authenticated(&mut self, slot: ConnSlot) -> Result<(), Disconnect> {
        self.notifier().note_connected(slot)?;
        let max_payload = self.conns.publish_limits(self.cx, slot).max_payload;
        let shared = Arc::clone(&self.cx.shared);
        self.drive(slot, |session, env| {
            session.on_authenticated(env, &mut registry(&shared), max_payload);
        });
        Ok(())
    }

    /// Handles a shard's acknowledgement of a barrier.
    pub(crate) fn on_barrier_done(&mut self, slot: ConnSlot) {
        self.drive(slot, Session::on_barrier);
        self.resume_if_unblocked(slot);
    }

    /// Handles a timer of a connection that is still open.
    pub(crate) fn on_timer(&mut self, token: Token, timer: Timer) {
        let slot = ConnSlot::of(token);
        match timer {
            Timer::KeepAlive => self.check_keep_alive(token),
            // Two clients keep taking the session from each other, and this one is refused.
            Timer::Flapping => self.close_duplicate(slot),
            // CONNECT waits until earlier connections with the same client id have been read.
            Timer::Queued => {
                let shared = Arc::clone(&self.cx.shared);
                self.drive(slot, |session, env| {
                    session.on_queue_timer(env, &mut registry(&shared))
                });
            }
            Timer::Request => {
                self.drive(slot, Session::on_request_timer);
                self.resume_if_unblocked(slot);
            }
            // The packet ids of the session's QoS 2 deliveries have yet to be saved.
            Timer::Ids => {
                self.drive(slot, Session::on_ids_timer);
            }
            Timer::Retained => self.read_retained(slot),
        }
    }

    /// Closes a connection that has been idle for too long, or rearms the timer.
    fn check_keep_alive(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        // Closing a connection does not cancel its timers.
        let Some(client) = self.conns.sessions.get(slot) else { return };
        let Some(session) = client.state.mqtt() else { return };
        // A paused connection is not read, so it cannot be considered idle.
        let last_read_at =
            if client.is_paused() { self.cx.now } else { client.publisher.last_read_at };
        match session.check_keep_alive(self.cx.now, last_read_at) {
            KeepAlive::Disabled => {}
            KeepAlive::Until(due) => {
                self.conns.timers.schedule(due, token, ringmesh_conn::Timer::Mqtt(Timer::KeepAlive))
            }
            KeepAlive::Expired => self.closer().close(slot, CloseReason::ReadError.into()),
        }
    }

    /// Closes a connection because another connection holds its client id.
    fn close_duplicate(&mut self, slot: ConnSlot) {
        self.closer()
            .close(slot, Disconnect { reason: CloseReason::DuplicateClientId, error: None });
    }

    /// Closes the previous holder of a session after a takeover.
    pub(crate) fn replace_session(&mut self, slot: ConnSlot) {
        if let Some(client) = self.conns.sessions.get(slot)
            && let Some(session) = client.state.mqtt()
        {
            let label = self.conns.log(self.cx).label(client);
            let id = session.client_id();
            tracing::warn!(
                "{label} - Replacing old client {id:?} since both have the same client ID"
            );
        }
        self.close_duplicate(slot);
    }

    /// Carries out [`CloseMqttClients`](crate::ShardCommand::CloseMqttClients), and returns its
    /// response.
    pub(crate) fn close_clients(&mut self, window: Option<usize>) -> bool {
        // Each account has its own window, so that unavailable streams hold up no other account.
        let mut used = BTreeMap::new();
        let mut slots = Vec::new();
        for (slot, client) in self.conns.sessions.iter() {
            if client.state.mqtt().is_none() {
                continue;
            }
            let jobs = || self.services.mqtt.node.job_count(client.account);
            let used: &mut usize = used.entry(client.account).or_insert_with(jobs);
            if window.is_none_or(|window| *used < window) {
                *used += 1;
                slots.push(slot);
            }
        }
        for slot in &slots {
            self.closer().close(*slot, CloseReason::ServerShutdown.into());
        }
        let mqtt = &self.services.mqtt;
        slots.is_empty()
            && mqtt.next_deadline().is_none()
            && mqtt.held_naks.is_empty()
            && mqtt.is_idle()
    }

    /// Publishes the wills and cleans up the sessions of the clients that disconnected in this
    /// turn.
    pub(crate) fn finish_disconnects(&mut self) {
        for Disconnected { account, will, naks, jobs, remains } in
            std::mem::take(&mut self.services.mqtt.disconnected)
        {
            if let Some(will) = will {
                self.publish_will(account, &will);
            }
            // Return the unacknowledged deliveries, which would otherwise wait for `ack_wait`.
            for nak in naks {
                jetstream::send(&mut self.pipeline(), account, &nak, None);
            }
            // These JetStream requests delete the state of a clean session.
            for job in jobs {
                jetstream::submit(&mut self.pipeline(), account, job);
            }
            let rest = remains.map(|remains| Unfinished::Closed(account, remains));
            self.services.mqtt.unfinished.extend(rest);
        }
    }
}

/// Reports an authentication failure in CONNACK. Other errors just close the connection.
pub(crate) fn reject_connect(conns: &mut Connections, slot: ConnSlot, text: ErrorText) {
    let client = conns.sessions.get(slot);
    let is_connecting =
        client.is_some_and(|client| !client.is_open() && client.state.mqtt().is_some());
    if is_connecting && text == ErrorText::AuthorizationViolation {
        conns.send(slot, |out| connack(out, Connack::Refused));
    }
}

/// Detaches the MQTT session from a closing connection. The `Closer` cannot call the MQTT driver,
/// so the will and everything else that publishes is left to [`MqttDriver::finish_disconnects`].
pub(crate) fn detach_session(closer: &mut Closer<'_>, slot: ConnSlot) {
    // Every connection passes here when it closes, including routes and NATS clients.
    let Some(client) = closer.conns.sessions.get_mut(slot) else { return };
    let account = client.account;
    let Some(session) = client.state.take_mqtt() else { return };
    let link = closer.conns.links.at_mut(slot).and_then(MqttAdapter::detach);
    let conn = ConnId { shard: closer.cx.mail.shard, token: closer.conns.links.token(slot) };
    // The shard takes over the client's QoS 2 messages that are still being stored after PUBREL.
    session.leave_releases(&mut closer.services.mqtt.node, account, conn.token);
    let closed = session.close(&mut registry(&closer.cx.shared), account, conn, link);
    if let Some(mut closed) = closed {
        closed.will =
            closed.will.and_then(|will| authorize_will(&mut closer.authorizer(), slot, will));
        closer.services.mqtt.hold_naks(slot, account, std::mem::take(&mut closed.naks));
        closer.services.mqtt.disconnected.push(closed);
    }
}

/// Releases the NAKs of a closed connection whose last subscription has been removed.
///
/// When hundreds of devices disconnect at once, that takes several turns. An earlier NAK would make
/// the consumer redeliver to the closed connection. The message would then wait for `ack_wait`, and
/// newer messages would reach the resumed session first.
pub(crate) fn on_torn_down(closer: &mut Closer<'_>, slot: ConnSlot) {
    let mqtt = &mut closer.services.mqtt;
    mqtt.disconnected.extend(mqtt.held_naks.remove(&slot));
}
