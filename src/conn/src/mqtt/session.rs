//! Per-connection MQTT state.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use proto::mqtt::record::Record;
use proto::mqtt::{AckKind, Qos};
use ring::Time;

use super::scans::RetainedScans;

/// The state of an MQTT connection from CONNECT on.
#[derive(Debug, Default)]
pub struct Mqtt {
    /// The persisted session, which outlives the connection unless it is a clean session.
    pub record: Record,
    /// The stream sequence of the record; 0, as in JetStream's expected-sequence header, if there
    /// is none.
    pub record_seq: u64,
    /// How often the record has changed between being loaded and being persisted.
    pub conflicts: u8,
    /// The hash of the client id, used in subjects.
    pub hash: Box<str>,
    /// The keep-alive period; zero disables it.
    pub keep_alive: Duration,
    /// The message to publish after an ungraceful disconnect.
    pub will: Option<Will>,
    /// The step for which the connection is paused.
    pub step: Option<PendingStep>,
    /// Unsent acknowledgements, in the order of the publishes.
    pub pending_acks: VecDeque<PendingAck>,
    /// The packet ids of retained messages for which neither of their two streams has responded.
    /// Each has two requests in flight.
    pub(super) retaining: Vec<u16>,
    /// A purge is in flight. Input waits, because a publish takes a shorter path to its stream and
    /// could be purged.
    pub(super) is_purging: bool,
    /// The subject whose retained message is being purged.
    pub(super) cleared: Option<Box<str>>,
    /// The packet ids of the QoS 2 messages that this connection has staged and not released.
    pub(super) staged: BTreeSet<u16>,
    /// Unfinished scans for retained messages.
    pub(super) retained: RetainedScans,
    /// Whether a retained message is being read.
    pub reads_retained: bool,
    /// JetStream requests in flight.
    pub in_flight: u32,
    /// The start of the request timeout: the last response, or the first request after being idle.
    pub waiting_since: Time,
    /// Whether the request timer is running.
    pub has_timer: bool,
}

/// The limit on unsent acknowledgements, and on requests in flight, per connection.
const IN_FLIGHT_MAX: u32 = 1024;

impl Mqtt {
    /// Whether input must pause until JetStream responds.
    #[must_use]
    pub fn is_blocked(&self) -> bool {
        let is_full =
            self.in_flight >= IN_FLIGHT_MAX || self.pending_acks.len() >= IN_FLIGHT_MAX as usize;
        self.step.is_some() || self.is_purging || is_full
    }
}

/// A group of JetStream requests, or a barrier, that blocks the session.
#[derive(Debug)]
pub struct PendingStep {
    /// Outstanding responses.
    pub remaining: u32,
    /// The action after the last response.
    pub then: Continuation,
}

/// The action that follows a [`PendingStep`].
#[derive(Debug)]
pub enum Continuation {
    /// The previous holder of the session is closed: set up the streams.
    Prepare,
    /// The streams exist: load the session.
    Load {
        /// The replica count of this attempt.
        replicas: u8,
    },
    /// The lookup has finished: resume or replace the session.
    Restore,
    /// The session is persisted: send CONNACK.
    Accept {
        /// The Session Present flag.
        session_present: bool,
    },
    /// Send this encoded SUBACK, UNSUBACK or PINGRESP, once the other shards have caught up.
    Send(Vec<u8>),
}

/// The unsent acknowledgement of an inbound PUBLISH.
#[derive(Clone, Copy, Debug)]
pub struct PendingAck {
    /// The packet id.
    pub id: u16,
    /// PUBACK or PUBREC.
    pub kind: AckKind,
    /// Whether it can be sent.
    pub is_done: bool,
}

/// A will message.
#[derive(Clone, Debug, Default)]
pub struct Will {
    /// The configured user whose permission it depends on; set when it is authorized.
    pub user: Option<Box<str>>,
    /// The translated topic.
    pub subject: Box<str>,
    /// The QoS.
    pub qos: Qos,
    /// The RETAIN flag.
    pub is_retained: bool,
    /// The payload.
    pub payload: Box<[u8]>,
}
