//! The part of a session that only a client has that speaks MQTT.

use std::collections::VecDeque;
use std::time::Duration;

use ring::Time;

use crate::proto::mqtt::record::Record;
use crate::proto::mqtt::{Answer, Qos};

/// See the module's documentation.
#[derive(Debug, Default)]
pub struct Mqtt {
    /// The part that outlives the connection, unless the client wants it otherwise.
    pub record: Record,
    /// Its place in the stream of sessions.
    pub saved_at: u64,
    /// The client's name in subjects.
    pub hash: Box<str>,
    /// It says something at least as often; zero for no such promise.
    pub keep_alive: Duration,
    /// The message that others get when it is lost.
    pub will: Option<Will>,
    /// Answers of streams for which everything else waits.
    pub awaited: Option<Awaited>,
    /// Messages that came in and are not acknowledged, in their order.
    pub arrivals: VecDeque<Arrival>,
    /// Messages that were there before it subscribed, as far as it has not got them.
    pub retained: VecDeque<Retained>,
    /// One of these is being read.
    pub reads_retained: bool,
    /// Answers that streams owe it, and since when they have given none.
    pub owed: u32,
    /// See `owed`.
    pub owed_since: Time,
    /// A timer looks at that.
    pub is_timed: bool,
}

/// Messages of a client that may wait for their answers, and answers that streams may owe it.
const OPEN_MAX: u32 = 1024;

impl Mqtt {
    /// Whether the client must wait for streams before it says more.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        let is_full = self.owed >= OPEN_MAX || self.arrivals.len() >= OPEN_MAX as usize;
        self.awaited.is_some() || is_full
    }
}

/// Answers without which a session does not go on.
#[derive(Debug)]
pub struct Awaited {
    /// How many are missing.
    pub left: u32,
    /// The next step.
    pub then: Then,
}

/// The next step of a session.
#[derive(Debug)]
pub enum Then {
    /// The streams are there: the session is looked for.
    Load {
        /// The number of copies that were asked for.
        copies: u8,
    },
    /// It was found, or was not.
    Restore,
    /// It is written down: the client is let in.
    Greet {
        /// The session was there before.
        is_known: bool,
    },
    /// The client gets this packet.
    Say(Vec<u8>),
}

/// A message that came in.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// The id of its packet.
    pub id: u16,
    /// The answer that it gets.
    pub answer: Answer,
    /// It is stored.
    pub is_done: bool,
}

/// Messages that are read one after the other.
#[derive(Clone, Debug)]
pub struct Retained {
    /// The filter in the client's subscription.
    pub filter: Box<str>,
    /// The subjects.
    pub subject: Box<str>,
    /// How surely they arrive at the most.
    pub qos: Qos,
    /// The sequence from which to look for the next one.
    pub next: u64,
    /// Later messages come as they are published.
    pub until: Time,
}

/// A message of a client, under its subject.
#[derive(Clone, Debug, Default)]
pub struct Will {
    /// The configured user whose permission it depends on; set when it is authorized.
    pub user: Option<Box<str>>,
    /// Where it is published.
    pub subject: Box<str>,
    /// How surely it arrives.
    pub qos: Qos,
    /// Those who subscribe later get it, too.
    pub is_retained: bool,
    /// The message.
    pub payload: Box<[u8]>,
}
