//! A connection's state: its phase, its requests in flight and its timeouts.

use std::time::Duration;

use base::ids::AccountId;
use base::secrets::Secrets;
use proto::mqtt::record::Record;
use ring::Time;

use crate::handshake::Handshake;
use crate::publish::Inbound;
use crate::request::EXPECTED_SEQUENCE;
use crate::response::{Failure, Purpose};
use crate::scans::RetainedScans;
use crate::{Action, Close, Env, Reply, Request, SessionKey, Tag, Timer, Will};

/// The limit on unsent acknowledgements, and on requests in flight, per connection.
pub(crate) const IN_FLIGHT_MAX: usize = 1024;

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
    /// The session handles packets.
    Open,
    /// `packet`, a SUBACK or UNSUBACK, waits for `remaining` responses from JetStream.
    Persisting { remaining: u32, packet: Vec<u8> },
    /// `packet`, a SUBACK, UNSUBACK or PINGRESP, waits for `remaining` shards to pass a barrier.
    Synchronizing { remaining: u32, packet: Vec<u8> },
}

/// A session's JetStream requests in flight.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    in_flight: usize,
    /// The start of the timeout: the last response, or the first request after being idle.
    waiting_since: Time,
    /// Whether the request timer is running.
    has_timer: bool,
    /// A purge is in flight. Input waits, because a publish takes a shorter path to its stream and
    /// could be purged.
    is_purging: bool,
}

impl Requests {
    /// Registers a request and returns its reply subject.
    pub(crate) fn begin(&mut self, env: &mut Env<'_>, purpose: Purpose, number: u16) -> String {
        if self.in_flight == 0 {
            self.waiting_since = env.now;
        }
        self.in_flight += 1;
        if !std::mem::replace(&mut self.has_timer, true) {
            let due = self.waiting_since + env.options.api_timeout;
            env.push(Action::SetTimer(due, Timer::Request));
        }
        let tag = Tag { purpose, number }.encode(env.conn.token);
        format!("$MQTT.JSA.{}.AN.{tag}", env.node.name())
    }

    /// Registers and sends a request.
    pub(crate) fn send(
        &mut self,
        env: &mut Env<'_>,
        purpose: Purpose,
        number: u16,
        request: Request<'static>,
    ) {
        let reply = Some(self.begin(env, purpose, number));
        env.push(Action::Request { request, reply });
    }

    /// Blocks the session until all its requests have finished. The next request is a purge.
    pub(crate) const fn block_for_purge(&mut self) {
        self.is_purging = true;
    }

    fn finish(&mut self, now: Time) {
        self.in_flight = self.in_flight.saturating_sub(1);
        self.waiting_since = now;
        self.is_purging &= self.in_flight > 0;
    }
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
        (account, self.hash.clone())
    }

    /// Whether input must pause until JetStream or another shard responds.
    #[inline]
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        !matches!(self.phase, Phase::Authenticating | Phase::Open)
            || self.requests.is_purging
            || self.requests.in_flight >= IN_FLIGHT_MAX
            || self.inbound.is_full()
    }

    /// Whether CONNACK has been sent.
    pub(crate) const fn is_accepted(&self) -> bool {
        !matches!(self.phase, Phase::Authenticating | Phase::Connecting(_))
    }

    /// Handles the response to one of the session's requests. Acknowledgements that it completes
    /// are left for [`next_ack`](Self::next_ack).
    pub fn on_reply(&mut self, env: &mut Env<'_>, tag: Tag, reply: &Reply) {
        self.requests.finish(env.now);
        if !self.requests.is_purging
            && let Some(subject) = self.inbound.cleared.take()
        {
            env.notify(Request::tombstone(&subject));
        }
        let Tag { purpose, number } = tag;
        match purpose {
            Purpose::Step if self.is_accepted() => self.on_change_persisted(env, number, reply),
            Purpose::Step => self.on_handshake_reply(env, number, reply),
            Purpose::Stored => self.on_stored(env, number, reply),
            Purpose::Released => self.on_staged_loaded(env, number, reply),
            Purpose::Completed => self.on_released_stored(env, number, reply),
            Purpose::Unstaged => self.on_unstaged(env, number, reply),
            Purpose::Retained => self.on_retained(env, reply),
            Purpose::Purged => {
                if let Some(error) = &reply.error {
                    self.fail(env, &error.description);
                }
            }
            Purpose::Inspected => {
                let current = reply.config.as_ref().map(|config| config.num_replicas);
                if let Some(current) = current.filter(|current| *current != i64::from(number)) {
                    env.push(Action::ReplicaMismatch { current, configured: number });
                }
            }
        }
    }

    /// Counts a response that a SUBACK or UNSUBACK waits for.
    fn on_change_persisted(&mut self, env: &mut Env<'_>, attempt: u16, reply: &Reply) {
        // A response with a number is left over from an attempt to create the streams.
        let (Phase::Persisting { remaining, packet }, 0) = (&mut self.phase, attempt) else {
            return;
        };
        if let Some(error) = &reply.error {
            return self.fail_step(env, error);
        }
        // Only the acknowledgement of the record has a sequence.
        if reply.seq > 0 {
            self.record_seq = reply.seq;
        }
        *remaining -= 1;
        if *remaining == 0 {
            let packet = std::mem::take(packet);
            self.send_after_barrier(env, packet);
        }
    }

    /// Handles PINGREQ.
    pub fn on_ping(&mut self, env: &mut Env<'_>) {
        let mut packet = Vec::new();
        proto::mqtt::pong(&mut packet);
        self.send_after_barrier(env, packet);
    }

    /// Sends a packet once the other shards have processed the connection's operations.
    pub(crate) fn send_after_barrier(&mut self, env: &mut Env<'_>, packet: Vec<u8>) {
        let shards = std::mem::take(env.touched_shards);
        if shards.is_empty() {
            self.phase = Phase::Open;
            env.push(Action::Send(packet));
            self.continue_scans(env);
        } else {
            self.phase = Phase::Synchronizing { remaining: shards.len(), packet };
            env.push(Action::Barrier(shards));
        }
    }

    /// Handles one shard's acknowledgement of a barrier.
    pub fn on_barrier(&mut self, env: &mut Env<'_>) {
        match &mut self.phase {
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
            | Phase::Open
            | Phase::Persisting { .. } => {}
        }
    }

    /// The subject of the session's record. As in nats-server, it names the domain if there is one.
    pub(crate) fn record_subject(&self, domain: &str) -> String {
        match domain {
            "" => format!("$MQTT.sess.{}", self.hash),
            domain => format!("$MQTT.sess.{domain}.{}", self.hash),
        }
    }

    /// Persists the record, unless another connection has changed it. The current phase must count
    /// the response.
    pub(crate) fn save(&mut self, env: &mut Env<'_>) {
        let reply = self.requests.begin(env, Purpose::Step, 0);
        // Other servers subscribe to this subject to detect takeovers.
        let reply = Some(reply.replace(".AN.", &format!(".SP.{}.", self.hash)));
        let request = Request::Store {
            subject: self.record_subject(env.domain),
            headers: vec![(EXPECTED_SEQUENCE, self.record_seq.to_string().into())],
            payload: serde_json::to_vec(&self.record).unwrap_or_default().into(),
        };
        env.push(Action::Request { request, reply });
    }

    /// Closes the connection if its requests have timed out; otherwise rearms the timer as needed.
    pub fn on_request_timer(&mut self, env: &mut Env<'_>) {
        let due = self.requests.waiting_since + env.options.api_timeout;
        if self.requests.in_flight == 0 {
            self.requests.has_timer = false;
        } else if env.now < due {
            env.push(Action::SetTimer(due, Timer::Request));
        } else {
            self.fail(env, "timeout: JetStream does not answer");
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
    pub(crate) fn fail_step(&self, env: &mut Env<'_>, error: &Failure) {
        let account = env.account;
        env.node.ready.retain(|ready| *ready != account);
        self.fail(env, &format!("{} ({})", error.description, error.err_code));
    }

    /// Closes the connection after a JetStream failure.
    pub(crate) fn fail(&self, env: &mut Env<'_>, why: &str) {
        let prefix = if self.is_accepted() { "" } else { "unable to connect: " };
        env.push(Action::Close(Close::Failed(format!("{prefix}{why}"))));
    }
}

/// A random identifier of the length of a NUID.
pub(crate) fn random_id(secrets: &mut Secrets) -> String {
    secrets.name(22)
}
