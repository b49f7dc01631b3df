//! The messages of one stream: which write has which sequence, and what may have removed it.

use std::collections::BTreeMap;

use ringmesh_ring::sim::Rng;

use super::{Remains, Span, Tick, Watermark};

pub struct Messages {
    pub name: String,
    pub(super) is_strict: bool,
    /// A limit may remove a message that this many others follow.
    retained: Option<u64>,
    /// A write's id is its index.
    pub writes: Vec<Write>,
    /// Write ids by sequence.
    pub stored: BTreeMap<u64, usize>,
    pub last_seq: Watermark,
    /// Every removal that was requested, and when it was confirmed.
    removals: Vec<(Removal, Option<Tick>)>,
    /// When each sequence was first known to be removed.
    removed: BTreeMap<u64, Tick>,
}

pub struct Write {
    pub subject: usize,
    pub payload: Vec<u8>,
    /// Whether it has a message id, so that it may be retried.
    pub has_id: bool,
    /// The expected last sequence of its subject.
    pub expected: Option<u64>,
    pub sent: Tick,
    /// The attempts that have not been rejected.
    pub attempts: u32,
    /// Its sequence, and when that was first revealed.
    pub revealed: Option<(u64, Tick)>,
}

#[derive(Clone, Copy, Debug)]
pub enum Removal {
    Message(u64),
    /// A purge below a sequence, or of everything.
    Purge {
        below: Option<u64>,
        subject: Option<usize>,
    },
}

impl Messages {
    pub(super) fn new(name: &str, retained: Option<u64>) -> Self {
        let (name, (writes, stored, last_seq, removals, removed)) =
            (name.to_owned(), Default::default());
        Self { name, is_strict: true, retained, writes, stored, last_seq, removals, removed }
    }

    /// Makes a write whose payload starts with its id.
    pub fn new_write(&mut self, subject: usize, len: usize, rng: &mut Rng) -> &mut Write {
        let mut payload = format!("{} {} ", self.writes.len(), self.name).into_bytes();
        while payload.len() < len {
            payload.extend_from_slice(&rng.any().to_le_bytes());
        }
        let (expected, revealed) = (None, None);
        let (has_id, sent, attempts) = (false, Tick::MAX, 0);
        self.writes.push(Write { subject, payload, has_id, expected, sent, attempts, revealed });
        self.writes.last_mut().unwrap()
    }

    pub fn on_attempt(&mut self, now: Tick, id: usize) {
        let write = &mut self.writes[id];
        write.sent = write.sent.min(now);
        write.attempts += 1;
    }

    pub fn on_rejected(&mut self, id: usize) {
        // The removed peer of a lossy stream may respond as well, until it learns of its removal.
        if !self.is_strict {
            return;
        }
        let write = &mut self.writes[id];
        write.attempts -= 1;
        let is_stored = write.attempts == 0 && write.revealed.is_some();
        assert!(!is_stored, "{}: write {id} was stored, and then rejected", self.name);
    }

    /// A PubAck, a get or a delivery has revealed the sequence of a write.
    pub fn on_stored(&mut self, now: Tick, id: usize, seq: u64) {
        let (name, write) = (&self.name, &mut self.writes[id]);
        if self.is_strict {
            assert!(write.attempts > 0, "{name}: write {id} was rejected, but is at {seq}");
            let (first, _) = *write.revealed.get_or_insert((seq, now));
            assert!(first == seq, "{name}: write {id} is at both {first} and {seq}");
            let other = *self.stored.entry(seq).or_insert(id);
            assert!(other == id, "{name}: sequence {seq} was write {other}, and is now {id}");
            let used = self.last_seq.at(write.sent);
            assert!(seq > used, "{name}: write {id} is at {seq}, but was sent after {used}");
        }
        self.last_seq.raise(now, seq);
    }

    /// A get or a delivery has returned a message.
    pub fn on_found(&mut self, span: Span, seq: u64, subject: &str, payload: &[u8]) {
        let name = &self.name;
        let id = payload.split(|byte| *byte == b' ').next().map(String::from_utf8_lossy);
        let id = id.and_then(|id| id.parse::<usize>().ok()).filter(|id| {
            let write = self.writes.get(*id);
            write.is_some_and(|write| {
                write.payload == payload && self.subject(write.subject) == subject
            })
        });
        let id = id.unwrap_or_else(|| panic!("{name}: nobody has published what is at {seq}"));
        let was_removed = self.removed.get(&seq).is_some_and(|at| *at < span.sent);
        assert!(!(was_removed && self.is_strict), "{name}: removed message {seq} is back");
        self.on_stored(span.received, id, seq);
    }

    /// A get has not found a message.
    pub fn on_missing(&mut self, span: Span, seq: u64) {
        if self.is_strict && seq <= self.last_seq.at(span.sent) {
            assert!(self.may_be_removed(seq), "{}: message {seq} is lost", self.name);
            self.removed.entry(seq).or_insert(span.received);
        }
    }

    pub fn on_info(&mut self, span: Span, last_seq: u64) {
        if self.is_strict {
            self.last_seq.observe(span, last_seq, format_args!("{}: last_seq", self.name));
        }
    }

    /// Records a removal before it is requested, and returns its id.
    pub fn new_removal(&mut self, removal: Removal) -> usize {
        self.removals.push((removal, None));
        self.removals.len() - 1
    }

    pub fn removal(&self, id: usize) -> Removal {
        self.removals[id].0
    }

    /// A removal has got an error, so it must never take effect.
    pub fn on_removal_refused(&mut self, id: usize) {
        self.removals[id].0 = Removal::Message(0);
    }

    pub fn on_removed(&mut self, span: Span, id: usize) {
        self.removals[id].1 = Some(span.received);
        let removed = match self.removal(id) {
            Removal::Message(seq) => vec![seq],
            Removal::Purge { below, subject } => (1..=self.last_seq.at(span.sent))
                .filter(|seq| below.is_none_or(|below| *seq < below))
                .filter(|seq| {
                    subject.is_none() || self.write_at(*seq).map(|write| write.subject) == subject
                })
                .collect(),
        };
        for seq in removed {
            self.removed.entry(seq).or_insert(span.received);
        }
    }

    /// A get has returned `last` as the last message of a subject.
    pub fn on_last(&self, span: Span, subject: usize, last: u64) {
        if !self.is_strict {
            return;
        }
        for (seq, id) in self.stored.range(last + 1..) {
            let write = &self.writes[*id];
            let was_known = write.revealed.is_some_and(|(_, at)| at < span.sent);
            let is_missed = write.subject == subject && was_known && !self.may_be_removed(*seq);
            assert!(!is_missed, "{}: a get goes back from {seq} to {last}", self.name);
        }
    }

    /// See [`Stream::rewind`](super::Stream::rewind).
    pub(super) fn rewind(&mut self, now: Tick, moment: Tick, found: Remains) {
        self.last_seq.rewind(moment);
        self.last_seq.raise(now, found.kept_seq);
        let (name, kept, last) = (&self.name, self.last_seq.latest(), found.last_seq);
        assert!(kept <= last, "{name}: a power failure has set it back from {kept} to {last}");
        for (seq, id) in self.stored.split_off(&(kept + 1)) {
            let write = &mut self.writes[id];
            write.revealed = None;
            if seq > last {
                // The write is lost, so its message id must be free, and it must not return.
                (write.attempts, write.sent) = (0, Tick::MAX);
            }
        }
        // Such an update may have succeeded, on a revision whose write is no longer known.
        for write in self.writes.iter_mut().filter(|write| write.revealed.is_none()) {
            write.expected.take_if(|revision| *revision > kept);
        }
        self.removed.retain(|_, at| *at < moment);
        // The next messages get these sequences, and nobody has asked for their removal.
        for (removal, _) in &mut self.removals {
            if matches!(*removal, Removal::Message(seq) if seq > last) {
                *removal = Removal::Message(0);
            }
        }
    }

    pub fn may_be_removed(&self, seq: u64) -> bool {
        self.retained.is_some_and(|retained| seq + retained <= self.writes.len() as u64)
            || self.may_be_deleted(seq)
    }

    /// Whether a request may have removed a message.
    pub fn may_be_deleted(&self, seq: u64) -> bool {
        let covers = |(removal, confirmed): &(Removal, Option<Tick>)| match *removal {
            Removal::Message(removed) => removed == seq,
            Removal::Purge { below, subject } => {
                below.is_none_or(|below| seq < below)
                    && self.write_at(seq).is_none_or(|write| {
                        subject.is_none_or(|subject| subject == write.subject)
                            && confirmed.is_none_or(|at| write.sent < at)
                    })
            }
        };
        self.removals.iter().any(covers)
    }

    pub fn write_at(&self, seq: u64) -> Option<&Write> {
        self.stored.get(&seq).map(|id| &self.writes[*id])
    }

    pub fn subject(&self, index: usize) -> String {
        format!("{}.{index}", self.name)
    }
}
