//! What the clients have been promised, from their requests and responses alone. It shares no code
//! with the server.
//!
//! A request without a response may take effect at any later time, or never. A response binds every
//! request that is sent after it has been received.

mod consumer;
mod kv;
mod messages;

use std::collections::BTreeSet;

pub use self::consumer::{Ack, Consumer, Delivery};
pub use self::kv::Register;
pub use self::messages::{Messages, Removal};

/// A position in the total order of the clients' sends and receives.
pub type Tick = u64;

/// When a request was sent, and when its response was received.
#[derive(Clone, Copy, Debug)]
pub struct Span {
    pub sent: Tick,
    pub received: Tick,
}

/// The number of subjects of each stream.
pub const SUBJECTS: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Log,
    WorkQueue,
    /// A bucket with this history depth.
    KeyValue(usize),
    /// A work queue whose only consumer is a mirror, a source or that of the workers.
    Outbox,
    /// A mirror of the stream with this index.
    Mirror(usize),
    Source(usize),
    DeadLetters,
}

impl Kind {
    pub const fn origin(self) -> Option<usize> {
        match self {
            Self::Mirror(origin) | Self::Source(origin) => Some(origin),
            _ => None,
        }
    }

    /// Whether the servers write its messages. An actor checks those.
    pub const fn is_derived(self) -> bool {
        self.origin().is_some() || matches!(self, Self::DeadLetters)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Creating,
    Live,
    Deleting,
    Deleted,
}

/// The configuration of a stream.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    pub kind: Kind,
    /// Ignored for a bucket.
    pub max_msgs: Option<u64>,
    pub is_memory: bool,
    pub is_compressed: bool,
    pub replicas: usize,
}

pub struct Stream {
    pub name: String,
    pub spec: Spec,
    pub phase: Phase,
    pub messages: Messages,
    pub consumers: Vec<Consumer>,
    /// By subject, for a bucket.
    pub keys: [Register; SUBJECTS],
    /// When the last process has ended that had a replica on a failed store.
    pub failed_until: Tick,
    /// A power failure may have set the stream back, and the model has yet to learn how far. It
    /// takes no responses until it is [rewound](Self::rewind).
    pub is_in_doubt: bool,
    /// When it was last rewound.
    pub rewound_at: Option<Tick>,
    /// The lowest replica count that has ever been requested.
    replicas_min: usize,
    /// The servers that may have lost their replica since the cluster was last healthy.
    casualties: BTreeSet<usize>,
    /// The server whose replica may be lost at any time, through corruption or a removal.
    unreliable: Option<usize>,
}

impl Stream {
    pub fn new(name: String, spec: Spec) -> Self {
        let retained = if matches!(spec.kind, Kind::KeyValue(_) | Kind::Outbox) {
            Some(0)
        } else {
            spec.max_msgs
        };
        Self {
            messages: Messages::new(&name, retained),
            name,
            spec,
            phase: Phase::Creating,
            consumers: Vec::new(),
            keys: Default::default(),
            failed_until: 0,
            is_in_doubt: false,
            rewound_at: None,
            replicas_min: spec.replicas,
            casualties: BTreeSet::new(),
            unreliable: None,
        }
    }

    /// Whether it must keep all its promises. Otherwise only its payloads are checked.
    pub const fn is_strict(&self) -> bool {
        self.messages.is_strict
    }

    /// Checks the history so far, and allows any loss from now on.
    pub fn relax(&mut self) {
        self.check_keys();
        self.messages.is_strict = false;
        self.is_in_doubt = false;
    }

    pub const fn exposure(&self) -> Exposure<'_> {
        Exposure { casualties: &self.casualties, quorum: self.replicas_min / 2 + 1 }
    }

    /// Takes back the promises that a power failure may have broken. All others stay binding.
    ///
    /// The stream is as it was at one moment. If it has message 7, that moment is after message 7
    /// was sent. So the stream must also have messages 1 to 6, and each acknowledgement, removal
    /// and consumer that a response had revealed by then.
    pub fn rewind(&mut self, now: Tick, found: Remains) {
        self.check_keys();
        let kept = self.messages.stored.range(..=found.kept_seq);
        let sent = kept.map(|(_, id)| self.messages.writes[*id].sent);
        let moment = sent.fold(found.synced, Tick::max);
        tracing::info!("{} is rewound to tick {moment}: {found:?}", self.name);
        self.messages.rewind(now, moment, found);
        self.keys.iter_mut().for_each(|key| key.rewind(moment));
        self.consumers.iter_mut().for_each(|consumer| consumer.rewind(moment, found.last_seq));
        self.is_in_doubt = false;
        self.rewound_at = Some(now);
    }

    pub fn check_keys(&self) {
        if !self.is_strict() {
            return;
        }
        for (subject, key) in self.keys.iter().enumerate() {
            key.check(subject, &self.messages);
        }
    }

    /// Whether the stream has had only one replica at some time.
    pub const fn was_unreplicated(&self) -> bool {
        self.replicas_min == 1
    }

    pub fn on_scaling(&mut self, replicas: usize) {
        self.replicas_min = self.replicas_min.min(replicas);
        self.check_casualties();
    }

    /// A server has lost its replica, if it had one.
    pub fn on_casualty(&mut self, server: usize) {
        self.casualties.insert(server);
        self.check_casualties();
    }

    pub fn on_unreliable(&mut self, server: usize) {
        self.unreliable = Some(server);
        self.on_casualty(server);
    }

    /// A server has lost data in a way that only a third replica can make up for.
    pub fn on_majority_at_risk(&mut self, server: usize) {
        self.on_casualty(server);
        if self.replicas_min < 3 {
            self.relax();
        }
    }

    pub const fn survives_an_outage(&self) -> bool {
        self.is_strict() && self.replicas_min >= 3
    }

    /// Checks a direct get of a subject's last message; 0 means that there is none.
    pub fn on_direct_get(&mut self, span: Span, subject: usize, seq: u64, is_late: bool) {
        // The cost of checking a key grows exponentially with its concurrent reads.
        if matches!(self.spec.kind, Kind::KeyValue(_)) && !is_late {
            self.keys[subject].on_read(span, seq);
        }
        self.messages.on_last(span, subject, seq);
    }

    /// Every lost replica has been rebuilt.
    pub fn on_healthy(&mut self) {
        self.casualties = self.unreliable.into_iter().collect();
    }

    pub const fn has_unreliable_server(&self) -> bool {
        self.unreliable.is_some()
    }

    /// Half of the replicas have every committed write between them.
    fn check_casualties(&mut self) {
        if self.is_strict() && self.casualties.len() > self.replicas_min / 2 {
            tracing::info!("{} may lose data from now on", self.name);
            self.relax();
        }
    }
}

/// How close a stream is to losing an acknowledged write.
#[derive(Clone, Copy)]
pub struct Exposure<'a> {
    /// The servers that may have lost their replicas.
    pub casualties: &'a BTreeSet<usize>,
    /// How many servers must lose a write for the stream to lose it.
    pub quorum: usize,
}

/// What is known of a stream after a power failure, once no earlier request is on its way.
#[derive(Clone, Copy, Debug)]
pub struct Remains {
    /// What was revealed before this tick has been synced.
    pub synced: Tick,
    /// The last sequence that has been seen to hold the same message as before; 0 if none.
    pub kept_seq: u64,
    /// The stream's last sequence now.
    pub last_seq: u64,
}

/// A number that may only grow, and when each of its values was revealed.
#[derive(Debug, Default)]
pub struct Watermark(Vec<(Tick, u64)>);

impl Watermark {
    pub fn raise(&mut self, now: Tick, value: u64) {
        if value > self.latest() {
            self.0.push((now, value));
        }
    }

    /// The highest value that was revealed before `tick`.
    pub fn at(&self, tick: Tick) -> u64 {
        let known = &self.0[..self.0.partition_point(|(at, _)| *at < tick)];
        known.last().map_or(0, |(_, value)| *value)
    }

    pub fn latest(&self) -> u64 {
        self.at(Tick::MAX)
    }

    /// Forgets the values that were revealed at `moment` or later.
    pub fn rewind(&mut self, moment: Tick) {
        self.0.retain(|(at, _)| *at < moment);
    }

    /// Checks and records the result of a linearizable read.
    pub fn observe(&mut self, span: Span, value: u64, what: std::fmt::Arguments<'_>) {
        let known = self.at(span.sent);
        assert!(value >= known, "{what} went back from {known} to {value}");
        self.raise(span.received, value);
    }
}
