//! From CONNECT to CONNACK.
//!
//! The steps are: authenticate, claim the session, create the account's streams, load the session,
//! persist it, create its consumers, send CONNACK, and restore subscriptions. The connection is
//! paused meanwhile.
//!
//! A client id has one session, which one connection *holds* at a time. A new connection takes it
//! over: it evicts an earlier connection on this server directly, and a connection on another
//! server closes when it sees the new record being saved. Each save is conditional on the record
//! that was loaded, so two connections cannot both succeed.

use std::time::Duration;

use ringmesh_base::ids::{AccountId, ShardSet};
use ringmesh_base::secrets::Secrets;
use ringmesh_proto::mqtt::record::Record;
use ringmesh_proto::mqtt::{AckKind, Connack, Connect, Packet, Qos, acknowledge, connack};
use ringmesh_proto::route::node_hash;
use serde_json::json;

use crate::pending::{Purpose, Step};
use crate::registry::{Claim, PROTECTED_WHILE_LOADING, TAKEOVER_COOLDOWN};
use crate::request::consumers_of;
use crate::response::{Failure, NO_MESSAGE, WRONG_LAST_SEQUENCE};
use crate::session::{Phase, random_id};
use crate::{
    Action, Close, Env, KeepAlive, Node, Options, PART_FILTERS, Registry, Reply, Request, Session,
    Timer, Will,
};

/// The JetStream error for a stream that exists with another configuration.
const NAME_IN_USE: u32 = 10058;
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
    // Deleting a retained message leaves a tombstone, which has a TTL.
    retained["allow_msg_ttl"] = true.into();
    [
        stream("$MQTT_sess", "$MQTT.sess.>", "limits", 1, "old"),
        stream("$MQTT_msgs", "$MQTT.msgs.>", "interest", -1, "old"),
        retained,
        stream("$MQTT_qos2in", "$MQTT.qos2.in.>", "limits", 1, "new"),
        stream("$MQTT_out", "$MQTT.out.>", "interest", -1, "old"),
    ]
}

/// What an authenticated client waits for before CONNACK.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Handshake {
    /// Its place in the line of connections with this client id. Earlier connections may have
    /// unread input, and a takeover now would discard what they have published.
    Queued,
    /// The timer that closes the connection, because the session was taken over a moment ago.
    Flapping,
    /// The shard of the session's previous holder, which has to close that connection.
    Evicting,
    /// The creation of the streams, in this attempt with `replicas` replicas. `differs` is set if
    /// one of them already exists with another configuration.
    Creating { replicas: u8, differs: bool },
    /// The stored record. `conflicts` counts how often another write has changed the record before
    /// this connection could save it.
    Loading { conflicts: u8 },
    /// The removal of what earlier sessions have left: consumers that the new record will not name,
    /// and staged QoS 2 messages.
    Discarding { conflicts: u8, session_present: bool },
    /// The acknowledgement of the new record.
    Saving { conflicts: u8, session_present: bool },
    /// The creation of the record's consumers, and the deletion of the consumers that the record
    /// lists as `retired`, because the session no longer uses them.
    Reconciling { session_present: bool },
}

/// Why a packet closes its connection.
#[derive(Debug, PartialEq, Eq)]
pub struct Rejection {
    /// The CONNACK to send first, if the protocol defines one.
    pub connack: Option<Connack>,
    /// The text for the log.
    pub why: &'static str,
}

/// Checks that a packet may come at this point of a connection.
///
/// # Errors
/// If the first packet is not CONNECT, or if a later packet is.
#[inline]
pub fn check_packet(packet: &Packet<'_>, is_first: bool) -> Result<(), Rejection> {
    let why = match packet {
        Packet::Connect(_) if is_first => return Ok(()),
        Packet::Connect(_) => "received a second CONNECT packet",
        _ if is_first => "the first packet should be a CONNECT",
        _ => return Ok(()),
    };
    Err(Rejection { connack: None, why })
}

/// The credentials of a CONNECT, in the form of a NATS client's CONNECT. The password may also be a
/// token or a JWT.
#[must_use]
pub fn credentials(packet: &Connect<'_>) -> ringmesh_proto::connect::Connect {
    let password = packet.password.map(|bytes| Box::<str>::from(String::from_utf8_lossy(bytes)));
    ringmesh_proto::connect::Connect {
        verbose: false,
        pedantic: false,
        headers: true,
        user: packet.user.map(Into::into),
        pass: password.clone(),
        auth_token: password.clone(),
        jwt: password,
        ..ringmesh_proto::connect::Connect::default()
    }
}

impl Session {
    /// Handles CONNECT. The caller checks its [`credentials`], and then calls
    /// [`on_authenticated`](Self::on_authenticated).
    ///
    /// # Errors
    /// If the will has QoS 2 and the options reject that.
    pub fn connect(
        packet: &Connect<'_>,
        options: &Options,
        node: &Node,
        secrets: &mut Secrets,
    ) -> Result<Self, Rejection> {
        if options.rejects_qos2 && packet.will.is_some_and(|will| will.qos == Qos::ExactlyOnce) {
            let why = "server does not accept QoS2 for Will messages";
            return Err(Rejection { connack: Some(Connack::Will), why });
        }
        let id = match packet.client_id {
            "" => random_id(secrets),
            id => id.into(),
        };
        let origin = node.origin().to_string();
        Ok(Self {
            hash: node_hash(&id).into(),
            record: Record { origin, id, is_clean: packet.is_clean, ..Record::default() },
            keep_alive: Duration::from_secs(packet.keep_alive.into()),
            will: packet.will.as_ref().and_then(Will::of),
            ..Self::default()
        })
    }

    /// Starts to load the session, taking it over from any other connection. `max_payload` is the
    /// limit of the authenticated user, in bytes.
    pub fn on_authenticated(
        &mut self,
        env: &mut Env<'_>,
        registry: &mut Registry,
        max_payload: u32,
    ) {
        if !matches!(self.phase, Phase::Authenticating) {
            return;
        }
        if env.account == AccountId::SYSTEM {
            // The system account has no JetStream, so requests would time out.
            return self.fail(env, "JetStream not enabled for account (10039)");
        }
        if self.will.as_ref().is_some_and(|will| will.payload.len() > max_payload as usize) {
            return env.push(Action::Close(Close::OversizedWill));
        }
        self.claim(env, registry);
    }

    /// Handles [`Timer::Queued`].
    pub fn on_queue_timer(&mut self, env: &mut Env<'_>, registry: &mut Registry) {
        if matches!(self.phase, Phase::Connecting(Handshake::Queued)) {
            self.claim(env, registry);
        }
    }

    fn claim(&mut self, env: &mut Env<'_>, registry: &mut Registry) {
        let key = self.key(env.account);
        if let Some(delay) = registry.queue(&key, env.conn, env.now) {
            self.phase = Phase::Connecting(Handshake::Queued);
            return env.push(Action::SetTimer { at: env.now + delay, timer: Timer::Queued });
        }
        let claim = registry.claim(key.clone(), env.conn, env.now);
        // If this connection now holds the session, later connections wait in `Queued` while it
        // loads. The wait is limited, because the load may never succeed.
        registry.protect(&key, env.conn, env.now + PROTECTED_WHILE_LOADING);
        match claim {
            Claim::Vacant => self.prepare(env),
            Claim::Succeeds(earlier) => {
                env.push(Action::Evict(earlier));
                if earlier.shard == env.conn.shard {
                    self.prepare(env);
                } else {
                    self.phase = Phase::Connecting(Handshake::Evicting);
                    // A barrier is a round trip to the other shard, which answers after it has
                    // handled the eviction. The handshake then goes on with `prepare`.
                    env.push(Action::Barrier(ShardSet::of(earlier.shard)));
                }
            }
            Claim::Flapping => {
                // Two devices with the same client id would otherwise evict each other in a tight
                // loop.
                self.phase = Phase::Connecting(Handshake::Flapping);
                env.push(Action::SetTimer {
                    at: env.now + TAKEOVER_COOLDOWN,
                    timer: Timer::Flapping,
                });
            }
        }
    }

    /// Loads the session, after creating the account's streams if necessary.
    pub(crate) fn prepare(&mut self, env: &mut Env<'_>) {
        // Subscribe to JetStream's responses. `ready` lists the accounts whose streams this shard
        // has already created or found.
        env.node.listen(env.conn.shard, env.account, env.actions);
        if env.node.ready.contains(&env.account) {
            self.load(env, 0);
        } else {
            let replicas = env.options.replicas.unwrap_or(env.node.replicas);
            self.create_streams(env, replicas);
        }
    }

    /// Creates the account's streams unless they exist.
    fn create_streams(&mut self, env: &mut Env<'_>, replicas: u8) {
        self.phase = Phase::Connecting(Handshake::Creating { replicas, differs: false });
        for stream in streams(replicas) {
            let call = format!("STREAM.CREATE.{}", stream["name"].as_str().unwrap_or_default());
            let request = Request::api(call, stream.to_string());
            self.requests.send(env, Purpose::Step(Step::CreateStream), request);
        }
    }

    pub(crate) fn on_stream_created(&mut self, env: &mut Env<'_>, reply: &Reply) {
        let Phase::Connecting(Handshake::Creating { replicas, differs }) = &mut self.phase else {
            return;
        };
        let Some(error) = &reply.error else { return };
        // A replica count that the operator has configured is never lowered.
        let may_lower = *replicas > 1 && env.options.replicas.is_none();
        if error.err_code == NAME_IN_USE {
            *differs = true;
        } else if may_lower && TOO_MANY_REPLICAS.contains(&error.err_code) {
            // Try again with fewer replicas. Do not remember the lower count for other connections,
            // because a tenant can forge this error.
            let lower = *replicas - 1;
            self.requests.cancel_all();
            self.create_streams(env, lower);
        } else {
            self.fail_step(env, error);
        }
    }

    fn load(&mut self, env: &mut Env<'_>, conflicts: u8) {
        self.phase = Phase::Connecting(Handshake::Loading { conflicts });
        let body = json!({ "last_by_subj": self.record_subject(env.domain) }).to_string();
        let request = Request::api("STREAM.MSG.GET.$MQTT_sess", body);
        self.requests.send(env, Purpose::Step(Step::LoadRecord), request);
    }

    /// Resumes or discards the stored session, if any.
    pub(crate) fn on_loaded(&mut self, env: &mut Env<'_>, reply: &Reply) {
        let Phase::Connecting(Handshake::Loading { conflicts }) = self.phase else { return };
        if let Some(error) = reply.error.as_ref().filter(|error| error.err_code != NO_MESSAGE) {
            return self.fail_step(env, error);
        }
        let found = reply.message.as_ref();
        self.record_seq = found.map_or(0, |message| message.seq);
        let earlier =
            found.and_then(|message| serde_json::from_slice::<Record>(&message.payload()).ok());
        let mut session_present = false;
        if let Some(mut earlier) = earlier {
            earlier.sanitize(&self.hash);
            if earlier.id != self.record.id {
                env.send(|out| connack(out, Connack::ClientId));
                return self.fail(env, "another client ID has the same hash");
            }
            // The earlier session had stopped using these consumers, but may not have deleted them.
            // Any beyond the first part stay retired in the new record.
            for name in std::iter::from_fn(|| earlier.retired.pop_first()).take(PART_FILTERS) {
                self.delete_consumer(env, &name);
            }
            session_present = !earlier.is_clean && !self.record.is_clean;
            if session_present {
                let origin = std::mem::take(&mut self.record.origin);
                self.record = Record { origin, ..earlier };
            } else {
                // Only mark the old consumers for deletion. A connection on another server may use
                // them until the new record is saved.
                let names = consumers_of(&earlier).map(|consumer| consumer.durable_name.clone());
                self.record.retired = names.collect();
                self.record.retired.append(&mut earlier.retired);
            }
        }
        if !session_present {
            self.discard_staged(env);
        }
        self.phase = Phase::Connecting(Handshake::Discarding { conflicts, session_present });
    }

    /// Loads the record again if `error` says that it has changed during the handshake. The last
    /// writes of the previous connection can arrive late, if that was on another shard or server.
    pub(crate) fn reload_after_conflict(&mut self, env: &mut Env<'_>, error: &Failure) -> bool {
        let Phase::Connecting(Handshake::Saving { conflicts, .. }) = self.phase else {
            return false;
        };
        if error.err_code != WRONG_LAST_SEQUENCE || conflicts == CONFLICTS_MAX {
            return false;
        }
        let Record { origin, id, is_clean, .. } = std::mem::take(&mut self.record);
        self.record = Record { origin, id, is_clean, ..Record::default() };
        self.record_seq = 0;
        self.load(env, conflicts + 1);
        true
    }

    /// Starts the step after `finished`, all of whose requests have succeeded.
    pub(crate) fn continue_handshake(&mut self, env: &mut Env<'_>, finished: Handshake) {
        match finished {
            Handshake::Creating { differs, .. } => {
                if !env.node.ready.contains(&env.account) {
                    env.node.ready.push(env.account);
                }
                // Changing `stream_replicas` does not change existing streams, so look up their
                // replica count in order to warn of a difference.
                if differs && let Some(configured) = env.options.replicas {
                    let request = Request::api("STREAM.INFO.$MQTT_sess", "");
                    self.requests.send(env, Purpose::Inspect(configured), request);
                }
                self.load(env, 0);
            }
            Handshake::Discarding { conflicts, session_present } => {
                self.phase = Phase::Connecting(Handshake::Saving { conflicts, session_present });
                self.save(env);
            }
            Handshake::Saving { session_present, .. } => {
                self.reconciled_at = Some(env.now);
                env.node.on_session_started(&self.key(env.account));
                self.reconcile_record(env, String::new(), session_present);
            }
            Handshake::Reconciling { session_present } => {
                self.forget_deleted();
                match self.next_consumer.take() {
                    Some(from) => self.reconcile_record(env, from, session_present),
                    None => self.accept(env, session_present),
                }
            }
            Handshake::Queued
            | Handshake::Flapping
            | Handshake::Evicting
            | Handshake::Loading { .. } => {
                unreachable!("no response ends {finished:?} without starting another step")
            }
        }
    }

    /// Starts the next part of deleting the retired consumers, and of creating the consumers of the
    /// record from the key `from` on. Every consumer is created again, because it may have expired,
    /// or the earlier request to create it may have been lost.
    fn reconcile_record(&mut self, env: &mut Env<'_>, from: String, session_present: bool) {
        self.phase = Phase::Connecting(Handshake::Reconciling { session_present });
        if !self.delete_retired(env) {
            self.next_consumer = Some(from);
            return;
        }
        let consumers = self.record.consumers.range(from..);
        self.next_consumer = consumers.clone().nth(PART_FILTERS).map(|(key, _)| key.clone());
        let is_last = self.next_consumer.is_none();
        let part = consumers.take(PART_FILTERS).map(|(_, consumer)| consumer);
        let releases = self.record.releases.as_ref().filter(|_| is_last);
        for request in part.chain(releases).map(Request::create_consumer) {
            self.requests.send(env, Purpose::Step(Step::CreateConsumer), request);
        }
        if is_last && self.has_qos2() {
            self.load_ids(env);
        }
    }

    /// Sends CONNACK and restores the session's subscriptions.
    fn accept(&mut self, env: &mut Env<'_>, session_present: bool) {
        let consumers = std::mem::take(&mut self.consumers);
        // A persistent session saves its QoS 2 packet ids. `released` has the saved ids whose
        // messages will not be delivered again. The client gets a PUBREL for each, so that the id
        // can be reused.
        let (resumption, released) =
            (!self.record.is_clean).then(|| self.resumption(&consumers)).unzip();
        env.push(Action::Open { session_present, resumption });
        // The connection was not read during the handshake, so its idle time starts now.
        if let KeepAlive::Until(due) = self.check_keep_alive(env.now, env.now) {
            env.push(Action::SetTimer { at: due, timer: Timer::KeepAlive });
        }
        env.send(|out| {
            connack(out, Connack::Accepted { session_present });
            released.into_iter().flatten().for_each(|id| acknowledge(out, AckKind::Released, id));
        });
        self.restore_subscriptions(env, "");
    }

    /// Handles the PubAck of a record that another shard or server has saved for this session. If
    /// that record is newer than ours, another connection has taken the session over.
    pub fn on_foreign_record(&mut self, env: &mut Env<'_>, reply: &Reply) {
        // Ignore it until this connection has saved its own record. That save is conditional, and
        // will detect the conflict.
        let has_saved = self.is_accepted()
            || matches!(self.phase, Phase::Connecting(Handshake::Reconciling { .. }));
        if has_saved && reply.error.is_none() && reply.seq > self.record_seq {
            self.yield_to_successor(env);
        }
    }

    /// Closes the connection, because a later connection has taken over the session.
    pub(crate) fn yield_to_successor(&mut self, env: &mut Env<'_>) {
        self.phase = Phase::Replaced;
        self.requests.cancel_all();
        env.push(Action::Close(Close::Replaced));
    }
}
