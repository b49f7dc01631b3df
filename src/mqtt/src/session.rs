//! A connection's state: its phase, its requests in flight and its timeouts.
//!
//! A session is in one `Phase` at a time. While it is `Open`, it handles packets. CONNECT,
//! SUBSCRIBE and UNSUBSCRIBE move it through phases in which input is paused. Most of these phases
//! send some JetStream requests, called *steps*, and end when all have been answered.
//!
//! SUBACK, UNSUBACK and PINGRESP also wait for a barrier through each shard that the connection
//! has sent something to.
//!
//! This file dispatches responses and timeouts, and the handlers are in the modules of their
//! features.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_base::secrets::Secrets;
use ringmesh_proto::mqtt::record::Record;
use ringmesh_ring::Time;

use crate::handshake::Handshake;
use crate::outbound::release;
use crate::packet_ids::IdStore;
use crate::pending::{Pending, Purpose, Requests, Step};
use crate::publish::Inbound;
use crate::request::EXPECTED_SEQUENCE;
use crate::response::{ConsumerInfo, Failure};
use crate::scans::RetainedScans;
use crate::{Action, Change, Close, Env, Reply, Request, SessionKey, Tag, Will};

/// The limit on unsent acknowledgements, and on requests in flight, per connection.
pub(crate) const IN_FLIGHT_MAX: usize = 1024;
/// How often a session repeats a request: for a minute, with the default timeout.
pub(crate) const REPEATS_MAX: u8 = 11;

/// The state of an MQTT connection from CONNECT on.
#[derive(Debug, Default)]
pub struct Session {
    pub(crate) phase: Phase,
    /// The persisted session, which outlives the connection unless it is a clean session.
    pub(crate) record: Record,
    /// The stream sequence of the record; 0, as in JetStream's expected-sequence header, if there
    /// is none.
    pub(crate) record_seq: u64,
    /// The hash of the client id, used in subjects.
    pub(crate) hash: Box<str>,
    /// The keep-alive period; zero disables it.
    pub(crate) keep_alive: Duration,
    /// The message to publish after an ungraceful disconnect.
    pub(crate) will: Option<Will>,
    /// The states of the consumers, by name, as the handshake has found them so far.
    pub(crate) consumers: BTreeMap<String, ConsumerInfo>,
    /// The record's key of the consumer with which the handshake's next part begins; `None` once
    /// the last part has begun.
    pub(crate) next_consumer: Option<String>,
    /// When the handshake saved the record and began to create its consumers; `None` if JetStream
    /// has refused one, or the subscriptions have changed since.
    pub(crate) reconciled_at: Option<Time>,
    /// Saves the packet ids of QoS 2 deliveries, so that the next connection can redeliver each
    /// message under the same id.
    pub(crate) ids: IdStore,
    pub(crate) requests: Requests,
    pub(crate) inbound: Inbound,
    /// Unfinished scans for retained messages.
    pub(crate) scans: RetainedScans,
    /// Whether a retained message is being read.
    pub(crate) reads_retained: bool,
}

/// What a session waits for.
#[derive(Debug, Default)]
pub(crate) enum Phase {
    /// The shard is checking the credentials.
    #[default]
    Authenticating,
    /// The client is authenticated, and CONNACK has not been sent.
    Connecting(Handshake),
    /// CONNACK has been sent. The subscriptions from this filter on wait for a later turn.
    Restoring { from: String },
    /// The session handles packets.
    Open,
    /// The shard passes in the filters of a SUBSCRIBE or UNSUBSCRIBE over several turns.
    Applying,
    /// A SUBSCRIBE or UNSUBSCRIBE waits for the record to be saved.
    Saving(Box<Change>),
    /// A SUBSCRIBE or UNSUBSCRIBE waits for its consumers to be created or deleted.
    Reconciling(Box<Change>),
    /// A SUBSCRIBE or UNSUBSCRIBE waits for a later turn to reconcile its next part.
    BetweenParts(Box<Change>),
    /// `packet`, a SUBACK, UNSUBACK or PINGRESP, waits for `remaining` shards to pass a barrier.
    Synchronizing { remaining: u32, packet: Vec<u8> },
    /// `packet`, a SUBACK, waits for the first retained message of its filters, at most `until`.
    Scanning { packet: Vec<u8>, until: Time },
    /// The connection is closing after a JetStream failure, and acknowledges nothing more.
    Failed,
    /// The connection is closing because another connection has taken over the session.
    Replaced,
}

/// The outcome of a keep-alive check.
#[derive(Debug, PartialEq, Eq)]
pub enum KeepAlive {
    /// The client has disabled keep-alive.
    Disabled,
    /// The connection expires at this time unless it sends something.
    Until(Time),
    /// The connection has been idle for 1.5 keep-alive periods.
    Expired,
}

impl Session {
    /// The client id, which the server has generated if CONNECT had none.
    #[must_use]
    pub fn client_id(&self) -> &str {
        &self.record.id
    }

    /// The session's key in the registry.
    #[must_use]
    pub fn key(&self, account: AccountId) -> SessionKey {
        SessionKey { account, hash: self.hash.clone() }
    }

    /// Whether input must pause until JetStream or another shard responds.
    #[inline]
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        !matches!(self.phase, Phase::Authenticating | Phase::Open)
            || self.requests.len() >= IN_FLIGHT_MAX
            || self.inbound.is_blocked()
    }

    /// Whether CONNACK has been sent.
    pub(crate) const fn is_accepted(&self) -> bool {
        !matches!(self.phase, Phase::Authenticating | Phase::Connecting(_))
    }

    /// Handles the response to one of the session's requests. Acknowledgements that it completes
    /// are left for [`next_ack`](Self::next_ack).
    pub fn on_reply(&mut self, env: &mut Env<'_>, tag: Tag, reply: &Reply) {
        let Some(purpose) = self.requests.purpose(tag) else { return };
        // The confirmation of an ack may be empty, or a status that says that its consumer is gone.
        // Both parse as an error without a code, and both count as success here.
        let is_ack = matches!(purpose, Purpose::AckMessage(_));
        let error = reply.error.as_ref().filter(|error| !is_ack || error.code != 0);
        if purpose.is_repeated() && error.is_some_and(Failure::is_transient) {
            // The request stays pending, and is repeated at its deadline.
            return;
        }
        let Some(Pending { purpose, repeats, .. }) = self.requests.finish(tag) else { return };
        match purpose {
            Purpose::Step(step) => self.on_step(env, step, reply),
            Purpose::Stage(staging) => self.on_staged(env, staging, reply),
            Purpose::CompareStaged(staging) => self.on_staged_compared(env, staging, reply),
            // A different message was staged under the client's packet id, and we have asked to
            // remove it. Close the connection, so that the client sends its own message again.
            Purpose::DiscardStaged => self.fail(env, "a delayed QoS 2 message had the packet id"),
            Purpose::LoadStaged(packet) => self.on_staged_loaded(env, packet, reply),
            Purpose::ReadRetained => self.on_retained(env, reply),
            Purpose::SaveIds(version) => self.on_ids_saved(env, version, repeats, reply),
            Purpose::ReloadIds => self.on_ids_reloaded(env, repeats, reply),
            Purpose::AckMessage(packet) => {
                if let Some(link) = &mut env.link {
                    link.on_confirmed(packet, reply.consumer_seq());
                }
                release(env, packet);
            }
            Purpose::FindUnconfirmed(packet) => self.on_unconfirmed_reply(env, packet, reply),
            Purpose::Inspect(configured) => {
                let current = reply.config.as_ref().map(|config| config.num_replicas);
                if let Some(current) = current.filter(|current| *current != i64::from(configured)) {
                    env.push(Action::ReplicaMismatch { current, configured });
                }
            }
            // The remaining requests tolerate no error.
            _ if error.is_some() => self.fail(env, error.map_or("", |error| &error.description)),
            Purpose::StoreReleased { packet, staged_seq, writes } => {
                // Storing a released message can take several requests. The staged copy is removed
                // only when the last of them has succeeded.
                if !self.requests.waits_for(&writes) {
                    self.unstage_up_to(env, packet, staged_seq);
                }
            }
            Purpose::Unstage(packet) => self.complete(env, packet),
            Purpose::StorePubrel { packet, ack } => self.on_pubrel_stored(env, packet, &ack),
            // Nothing to do here: `next_ack` and `finish_clearing` see that the request has ended.
            Purpose::Store | Purpose::ClearRetained => {}
        }
        self.finish_clearing(env);
    }

    /// Handles a response that the phase waits for, and ends the phase after the last one.
    fn on_step(&mut self, env: &mut Env<'_>, step: Step, reply: &Reply) {
        match step {
            Step::CreateStream => self.on_stream_created(env, reply),
            Step::LoadRecord => self.on_loaded(env, reply),
            Step::FindStaged => self.on_staged_found(env, reply),
            Step::LoadIds => self.on_ids_loaded(env, reply),
            Step::CreateConsumer | Step::DeleteConsumer => self.on_consumer_reply(env, step, reply),
            // Saved packet ids that stay behind only cause a needless PUBREL, so a permanent
            // refusal to purge them does not fail the CONNECT.
            Step::PurgeIds => {
                if let Some(error) = reply.error.as_ref().filter(|error| error.is_transient()) {
                    self.fail_step(env, error);
                }
            }
            Step::SaveRecord | Step::PurgeStaged => match &reply.error {
                Some(error) if self.reload_after_conflict(env, error) => {}
                Some(error) => self.fail_step(env, error),
                None if step == Step::SaveRecord => self.record_seq = reply.seq,
                None => {}
            },
        }
        // When no step is left unanswered, go on to the next phase. That phase may have nothing to
        // request, and then ends at once too, hence the loop.
        while !self.requests.has_steps() {
            match std::mem::take(&mut self.phase) {
                Phase::Connecting(handshake) => self.continue_handshake(env, handshake),
                Phase::Saving(change) => self.reconcile_change(env, change),
                Phase::Reconciling(change) => self.finish_part(env, change),
                other => {
                    self.phase = other;
                    break;
                }
            }
        }
    }

    /// Handles PINGREQ.
    pub fn on_ping(&mut self, env: &mut Env<'_>) {
        let mut packet = Vec::new();
        ringmesh_proto::mqtt::pong(&mut packet);
        self.send_after_barrier(env, packet);
    }

    /// Sends a packet once the other shards have processed the connection's earlier publishes and
    /// subscription changes.
    pub(crate) fn send_after_barrier(&mut self, env: &mut Env<'_>, packet: Vec<u8>) {
        let shards = std::mem::take(env.touched_shards);
        if shards.is_empty() {
            if self.scans.is_unstarted() {
                self.hold_suback(env, packet);
            } else {
                self.phase = Phase::Open;
                env.push(Action::Send(packet));
            }
            self.continue_scans(env);
        } else {
            self.phase = Phase::Synchronizing { remaining: shards.len(), packet };
            env.push(Action::Barrier(shards));
        }
    }

    /// Handles one shard's acknowledgement of a barrier.
    pub fn on_barrier(&mut self, env: &mut Env<'_>) {
        match &mut self.phase {
            // This CONNECT takes over the session. The barrier shows that the previous connection's
            // shard has processed our order to close it.
            Phase::Connecting(Handshake::Evicting) => self.prepare(env),
            Phase::Synchronizing { remaining, packet } => {
                *remaining -= 1;
                if *remaining == 0 {
                    let packet = std::mem::take(packet);
                    self.send_after_barrier(env, packet);
                }
            }
            Phase::Authenticating
            | Phase::Connecting(_)
            | Phase::Restoring { .. }
            | Phase::Open
            | Phase::Applying
            | Phase::Saving(_)
            | Phase::Reconciling(_)
            | Phase::BetweenParts(_)
            | Phase::Scanning { .. }
            | Phase::Failed
            | Phase::Replaced => {}
        }
    }

    /// The subject of the session's record. As in nats-server, it names the domain if there is one.
    pub(crate) fn record_subject(&self, domain: &str) -> String {
        match domain {
            "" => format!("$MQTT.sess.{}", self.hash),
            domain => format!("$MQTT.sess.{domain}.{}", self.hash),
        }
    }

    /// Persists the record, unless another connection has changed it.
    pub(crate) fn save(&mut self, env: &mut Env<'_>) {
        let mut reply = self.requests.begin(env, Purpose::Step(Step::SaveRecord), 0);
        // Put the token `SP` and the session's hash in place of the usual token `AN`. Other servers
        // subscribe to such reply subjects, so the PubAck also tells them that this connection has
        // taken over the session. It reaches every shard too, but the registry decides their
        // takeovers, and they only need to hear of a new session (`Node::on_session_started`).
        let is_new = matches!(
            self.phase,
            Phase::Connecting(Handshake::Saving { session_present: false, .. })
        );
        if env.has_peers || is_new {
            reply = reply.replace(".AN.", &format!(".SP.{}.", self.hash));
        }
        let request = Request::Store {
            subject: self.record_subject(env.domain),
            headers: vec![(EXPECTED_SEQUENCE, self.record_seq.to_string().into())],
            payload: serde_json::to_vec(&self.record).unwrap_or_default().into(),
        };
        env.push(Action::Request { request, reply });
    }

    /// Handles the requests that have missed their deadlines, and rearms the timer as needed.
    pub fn on_request_timer(&mut self, env: &mut Env<'_>) {
        for Pending { purpose, repeats, .. } in self.requests.expire(env) {
            let may_repeat = repeats < REPEATS_MAX;
            match purpose {
                Purpose::ReadRetained if may_repeat => self.request_retained(env, repeats + 1),
                Purpose::SaveIds(_) | Purpose::ReloadIds if may_repeat => {
                    self.write_ids(env, repeats + 1);
                }
                Purpose::StorePubrel { packet, ack } if may_repeat => {
                    self.store_pubrel(env, packet, ack, repeats + 1);
                }
                Purpose::AckMessage(packet) if may_repeat => {
                    self.ack_message(env, packet, repeats + 1)
                }
                // The repeats are used up. If the stream has lost the message, its ack will never
                // be confirmed, so check whether the message still exists. If that check times out
                // too, begin again with the ack.
                Purpose::AckMessage(packet) => self.find_unconfirmed(env, packet),
                Purpose::FindUnconfirmed(packet) => self.ack_message(env, packet, 0),
                // This request only compares replica counts, and the session works without it.
                Purpose::Inspect(_) => {}
                _ => return self.fail(env, "timeout: JetStream does not answer"),
            }
        }
    }

    /// Checks how long the connection has been idle.
    #[must_use]
    pub fn check_keep_alive(&self, now: Time, last_read_at: Time) -> KeepAlive {
        let timeout = self.keep_alive.mul_f64(1.5);
        if timeout.is_zero() {
            KeepAlive::Disabled
        } else if now - last_read_at >= timeout {
            KeepAlive::Expired
        } else {
            KeepAlive::Until(last_read_at + timeout)
        }
    }

    /// Closes the connection after the failure of a request that its phase waits for. The streams
    /// may have been deleted, so the account's next client creates them again.
    pub(crate) fn fail_step(&mut self, env: &mut Env<'_>, error: &Failure) {
        let account = env.account;
        env.node.ready.retain(|ready| *ready != account);
        self.fail(env, &error.to_string());
    }

    /// Closes the connection after a JetStream failure.
    pub(crate) fn fail(&mut self, env: &mut Env<'_>, why: &str) {
        let prefix = if self.is_accepted() { "" } else { "unable to connect: " };
        self.phase = Phase::Failed;
        self.requests.cancel_all();
        env.push(Action::Close(Close::Failed(format!("{prefix}{why}"))));
    }
}

/// A random identifier of the length of a NUID.
pub(crate) fn random_id(secrets: &mut Secrets) -> String {
    secrets.name(22)
}
