//! The driver of MQTT connections. It feeds their [`Session`]s and applies the actions.
//!
//! | module | responsibility |
//! |---|---|
//! | `read` | packets from the client |
//! | `parts` | SUBSCRIBE, UNSUBSCRIBE and other work that may take several turns |
//! | `lifecycle` | login, timers, takeover and disconnect |
//! | `publish` | the path of a PUBLISH or will, and the delivery of retained messages |
//! | `authorize` | permissions for wills, staged messages and subscriptions |
//! | `jetstream` | carries requests to the backing streams, and their responses back |
//!
//! The rest of the crate uses only what this file defines or exports. `absent.rs` has the same
//! items, for a build without the `mqtt` feature.
//!
//! A `Session` is a state machine without I/O. [`MqttDriver::drive`] calls it with one event, such
//! as a SUBSCRIBE, and the session pushes `Action`s: send this packet, add this subscription, make
//! this JetStream request. An action can close the connection, so the session is borrowed only
//! during the call, and is looked up again for each action.

mod authorize;
mod jetstream;
mod lifecycle;
mod parts;
mod publish;
mod read;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{MutexGuard, PoisonError};

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{AccountId, ConnId, ConnSlot};
use ringmesh_conn::{PauseReason, Timer};
use ringmesh_mqtt::{Action, Close, Disconnected, Env, FollowUps, MqttAdapter, Node, Session};
use ringmesh_ring::Time;
use ringmesh_routing::router::{Delivered, InterestKey};

pub(crate) use jetstream::on_undelivered;
pub(crate) use lifecycle::{detach_session, on_torn_down, reject_connect};
pub(crate) use publish::store_imported;
pub(crate) use read::missing;
pub(crate) use ringmesh_mqtt::Registry;

use self::parts::Unfinished;
use crate::Shared;
use crate::drivers::MqttDriver;
use crate::owners::Connections;
use ringmesh_routing::mailbox::ShardMessage;

/// The state shared by the MQTT connections of a shard.
pub(crate) struct MqttState {
    /// The shard's state as a client of JetStream, such as its name in reply subjects.
    node: Node,
    /// A scratch buffer for message bodies.
    body: Vec<u8>,
    /// A scratch buffer for actions.
    actions: Vec<Action>,
    /// The connection whose packet is being handled. Backpressure from the messages that the
    /// server publishes on its behalf applies to it.
    publisher: Option<ConnSlot>,
    /// The acknowledgements and other follow-up work that this turn's deliveries have queued.
    follow_ups: FollowUps,
    /// Responses received in this turn.
    responses: Vec<Delivered>,
    /// Clients that disconnected in this turn.
    disconnected: Vec<Disconnected>,
    /// The NAKs of closed connections that still have subscriptions; see [`on_torn_down`].
    held_naks: BTreeMap<ConnSlot, Disconnected>,
    /// In round-robin order.
    unfinished: VecDeque<Unfinished>,
}

impl MqttState {
    pub(crate) fn new(replicas: u8, server_name: &str) -> Self {
        Self {
            node: Node::new(replicas, server_name),
            body: Vec::new(),
            actions: Vec::new(),
            publisher: None,
            follow_ups: FollowUps::default(),
            responses: Vec::new(),
            disconnected: Vec::new(),
            held_naks: BTreeMap::new(),
            unfinished: VecDeque::new(),
        }
    }

    /// Keeps NAKs until the closed connection in `slot` [has no subscriptions](on_torn_down).
    fn hold_naks(
        &mut self,
        slot: ConnSlot,
        account: AccountId,
        naks: impl IntoIterator<Item = ringmesh_mqtt::Request<'static>>,
    ) {
        let empty = || Disconnected {
            account,
            will: None,
            naks: Vec::new(),
            jobs: Vec::new(),
            remains: None,
        };
        for nak in naks {
            self.held_naks.entry(slot).or_insert_with(empty).naks.push(nak);
        }
    }

    /// Takes JetStream's responses to MQTT out of `inbox`, for the end of the turn.
    pub(crate) fn take_responses(&mut self, inbox: &mut Vec<Delivered>) {
        self.responses.extend(inbox.extract_if(.., |message| ringmesh_mqtt::is_response(message)));
    }

    /// When the shard must next send or repeat a JetStream request that no connection waits for,
    /// such as the request that stores a will.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.node.next_deadline()
    }

    /// Whether no work is queued.
    pub(crate) fn is_idle(&self) -> bool {
        self.follow_ups.is_empty()
            && self.responses.is_empty()
            && self.disconnected.is_empty()
            && self.unfinished.is_empty()
    }
}

impl MqttDriver<'_> {
    /// Calls a connection's session and applies the actions. Returns `None` if there is no session.
    fn drive<T>(
        &mut self,
        slot: ConnSlot,
        call: impl FnOnce(&mut Session, &mut Env<'_>) -> T,
    ) -> Option<T> {
        let client = self.conns.sessions.get_mut(slot)?;
        let account = client.account;
        let session = client.state.mqtt_mut()?;
        let mut env = Env {
            now: self.cx.now,
            wall: self.cx.wall,
            conn: ConnId { shard: self.cx.mail.shard, token: self.conns.links.token(slot) },
            account,
            domain: self.cx.options.mqtt_domain(account),
            has_peers: self.cx.options.has_peers(),
            options: &self.cx.options.mqtt.as_ref()?.sessions,
            node: &mut self.services.mqtt.node,
            link: self.conns.links.at_mut(slot).and_then(MqttAdapter::link_of),
            secrets: &mut self.cx.secrets,
            touched_shards: &mut client.publisher.touched_shards,
            other_shards: self.cx.mail.others(),
            actions: &mut self.services.mqtt.actions,
        };
        let outcome = call(session, &mut env);
        if !self.services.mqtt.actions.is_empty() {
            self.pause_if_blocked(slot);
            let mut actions = std::mem::take(&mut self.services.mqtt.actions);
            for action in actions.drain(..) {
                self.apply(slot, account, action);
            }
            self.services.mqtt.actions = actions;
        }
        Some(outcome)
    }

    fn apply(&mut self, slot: ConnSlot, account: AccountId, action: Action) {
        // An earlier action may have closed the connection. JetStream requests must still go out
        // then, but nothing that needs the session.
        let outlives = matches!(action, Action::Request { .. } | Action::Listen { .. });
        if !outlives && session_mut(self.conns, slot).is_none() {
            return;
        }
        match action {
            Action::Send(packet) => self.conns.send(slot, |out| out.extend_from_slice(&packet)),
            Action::Request { request, reply } => {
                jetstream::send(&mut self.pipeline(), account, &request, Some(&reply))
            }
            Action::Listen { id, subject } => {
                jetstream::listen(&mut self.pipeline(), account, id, &subject)
            }
            Action::Subscribe { subject, sid } => {
                if let Ok(key) = InterestKey::plain(account, subject.as_bytes()) {
                    self.subscriptions().subscribe_client(slot, key, &sid);
                }
            }
            Action::Unsubscribe(sid) => {
                if let Some(id) = self.subscriptions().find_subscription(slot, &sid) {
                    self.subscriptions().end_subscription(slot, id);
                }
            }
            Action::Evict(ConnId { shard, token }) => {
                if shard != self.cx.mail.shard {
                    self.cx.mail.post(shard, ShardMessage::Evict(token));
                } else if self.conns.links.is_live(token) {
                    self.replace_session(ConnSlot::of(token));
                }
            }
            Action::Barrier(shards) => {
                let token = self.conns.links.token(slot);
                self.barriers().post_barrier(shards, token);
            }
            Action::SetTimer { at, timer } => {
                self.conns.timers.schedule(at, self.conns.links.token(slot), Timer::Mqtt(timer));
            }
            Action::Open { session_present, resumption } => {
                let Some(session) = session_mut(self.conns, slot) else { return };
                let key = session.key(account);
                let conn = self.conns.conn_id(self.cx, slot);
                registry(&self.cx.shared).on_accepted(&key, conn, self.cx.now);
                // Take the packet ids that the client's previous connection has left. If its
                // session was discarded, take them all the same, so that they are freed.
                let kept = registry(&self.cx.shared).take_ids(&key);
                let mut ids =
                    if session_present { kept.unwrap_or_default() } else { Box::default() };
                if let Some(resumption) = resumption {
                    ids.resume(resumption);
                }
                if let Some(link) = self.conns.links.at_mut(slot) {
                    MqttAdapter::attach(link, ids, self.services.mqtt.follow_ups.clone());
                }
            }
            // A resumed session gets a stored subscription back only if its permissions still allow
            // the filter.
            Action::Reauthorize { filter, qos } => {
                if self.authorize_filter(slot, &filter) {
                    self.drive(slot, |session, env| session.restore(env, &filter, qos));
                }
            }
            // A QoS 2 message is published only now that the client has sent its PUBREL.
            Action::Publish(released) => self.publish_released(slot, &released),
            Action::Deliver(retained) => self.deliver_retained(slot, account, &retained),
            Action::ReadRetained => self.read_retained(slot),
            Action::Yield => {
                let conn = self.conns.links.token(slot);
                self.services.mqtt.unfinished.push_back(Unfinished::Session(conn));
            }
            Action::ReplicaMismatch { current, configured } => {
                let account = self.cx.options.accounts.name(account);
                tracing::warn!(
                    "MQTT sessions stream replicas mismatch: current is {current} but configuration is \
                 {configured} for '{account} > $MQTT_sess'"
                );
            }
            Action::Log(text) => self.conns.log(self.cx).error(slot, text),
            Action::Close(Close::Failed(why)) => {
                let end = read::protocol_violation(self.cx, self.conns, slot, why);
                self.closer().close(slot, end);
            }
            Action::Close(Close::OversizedWill) => {
                self.conns.log(self.cx).error(slot, "maximum payload exceeded by the will");
                self.closer().close(slot, CloseReason::MaxPayloadExceeded.into());
            }
            Action::Close(Close::Replaced) => self.replace_session(slot),
        }
    }

    /// Pauses a connection whose session waits for JetStream or another shard.
    fn pause_if_blocked(&mut self, slot: ConnSlot) {
        // An action of the session may have closed the connection.
        let Some(client) = self.conns.sessions.get_mut(slot) else { return };
        if client.state.mqtt().is_some_and(Session::is_blocked) {
            client.publisher.pause(PauseReason::JetStream);
        }
    }

    /// Resumes a connection whose session no longer waits.
    fn resume_if_unblocked(&mut self, slot: ConnSlot) {
        // The connection may have closed while it waited.
        let Some(client) = self.conns.sessions.get(slot) else { return };
        let waits = client.state.mqtt().is_some_and(Session::is_blocked);
        if !waits && client.publisher.pause_reason() == Some(&PauseReason::JetStream) {
            self.conns.wake(slot);
        }
    }
}

fn session_mut(conns: &mut Connections, slot: ConnSlot) -> Option<&mut Session> {
    conns.sessions.get_mut(slot)?.state.mqtt_mut()
}

fn account_at(conns: &Connections, slot: ConnSlot) -> Option<AccountId> {
    conns.sessions.get(slot).map(|client| client.account)
}

/// Locks the registry, which knows for all shards which connection holds each session.
///
/// Do not apply an action while the lock is held. The action may close a session, which takes the
/// same lock and would deadlock.
fn registry(shared: &Shared) -> MutexGuard<'_, Registry> {
    shared.mqtt.lock().unwrap_or_else(PoisonError::into_inner)
}
