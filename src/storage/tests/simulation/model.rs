//! The reference model: standard maps that share no code with the engine.

use std::collections::BTreeMap;
use std::rc::Rc;

use fastrand::Rng;
use ringmesh_storage::{Message, Meta, Partition, Settings};

/// A partition's state at one index.
#[derive(Clone, Debug, Default)]
pub(crate) struct Model {
    pub(crate) messages: BTreeMap<u64, Rc<Stored>>,
    pub(crate) last_seq: u64,
    pub(crate) last_time: u64,
    pub(crate) table: BTreeMap<Vec<u8>, Vec<u8>>,
    /// Messages that must not remain on disk.
    pub(crate) erased: Vec<Rc<Stored>>,
}

#[derive(Debug)]
pub(crate) struct Stored {
    pub(crate) meta: Meta,
    pub(crate) body: Vec<u8>,
}

/// Bodies start with this many random bytes, which compression leaves alone.
pub(crate) const MARKER_BYTES: usize = 12;
const MESSAGES_MAX: usize = 160;

impl Model {
    /// Makes the same random mutation to the model and to the leader's partition.
    pub(crate) fn mutate(&mut self, partition: &Partition, subjects: u32, random: &mut Rng) {
        let key = vec![b'a' + random.u8(..2), random.u8(..4)];
        let value = vec![random.u8(..); random.usize(..40)];
        match random.u32(..200) {
            _ if self.messages.len() > MESSAGES_MAX => self.remove_some(partition, random),
            0..120 => self.append(partition, subjects, random),
            120..130 => self.remove_some(partition, random),
            130..140 => self.remove_oldest(partition, random),
            140..143 => self.erase(partition, random),
            143 => {
                partition.clear();
                self.messages.clear();
            }
            144..146 => {
                self.last_seq += 1 << random.u32(..40);
                partition.skip_to(self.last_seq);
            }
            146..148 => {
                let retained_bytes_hint = random.bool().then(|| random.u64(..1 << 20));
                partition.configure(Settings {
                    compress: random.bool(),
                    retained_bytes_hint,
                    has_random_reads: random.u8(..4) > 0,
                    is_async: false,
                });
            }
            148..165 => {
                partition.put(&key, &value);
                self.table.insert(key, value);
            }
            165..190 => {
                partition.extend(&key, &value);
                self.table.entry(key).or_default().extend(value);
            }
            _ => {
                partition.delete(&key);
                self.table.remove(&key);
            }
        }
    }

    fn append(&mut self, partition: &Partition, subjects: u32, random: &mut Rng) {
        self.last_seq += if random.u8(..20) == 0 { random.u64(1..600) } else { 1 };
        self.last_time += random.u64(..3);
        let len = match random.u8(..100) {
            0..3 => 0,
            3 => random.usize(2000..20_000),
            _ => random.usize(MARKER_BYTES..200),
        };
        let mut body = vec![b'x'; len];
        random.fill(&mut body[..if len > 0 { MARKER_BYTES.max(len / 4) } else { 0 }]);
        let subject = format!("s.{}", random.u32(..subjects)).into_bytes();
        let body_len = u32::try_from(len).expect("a small body");
        let header_len = if random.u8(..4) == 0 { random.u32(..=body_len) } else { 0 };
        let expires = if random.u8(..8) == 0 { random.u64(..) } else { 0 };
        let seq = self.last_seq;
        let time = self.last_time;
        let flags = random.u8(..);
        partition.append(Message {
            seq,
            time,
            subject: &subject,
            header_len,
            expires,
            flags,
            body: &body,
        });
        let meta =
            Meta { seq, time, subject: subject.into(), header_len, body_len, expires, flags };
        self.messages.insert(seq, Rc::new(Stored { meta, body }));
    }

    /// Removes a run of messages, from the front or anywhere.
    fn remove_some(&mut self, partition: &Partition, random: &mut Rng) {
        let skipped = if random.bool() { 0 } else { random.usize(..=self.messages.len()) };
        let count = if random.u8(..10) == 0 { random.usize(..40) } else { 1 };
        let seqs: Vec<u64> = self.messages.keys().skip(skipped).take(count).copied().collect();
        for seq in seqs {
            let expected = self.messages.remove(&seq).map(|stored| stored.meta.clone());
            assert_eq!(partition.remove(seq), expected);
            assert_eq!(partition.remove(seq), None);
        }
    }

    /// Removes the oldest message of a subject, as an overwrite does.
    fn remove_oldest(&mut self, partition: &Partition, random: &mut Rng) {
        let Some(chosen) = random.choice(self.messages.values()) else { return };
        let subject = Rc::clone(&chosen.meta.subject);
        let mut metas = self.messages.values().map(|stored| &stored.meta);
        let oldest = metas.find(|meta| meta.subject == subject).expect("the subject was chosen");
        let seq = oldest.seq;
        assert_eq!(partition.remove_oldest_of(&subject), Some((seq, oldest.footprint())));
        self.messages.remove(&seq);
    }

    fn erase(&mut self, partition: &Partition, random: &mut Rng) {
        let Some(seq) = random.choice(self.messages.keys().copied()) else { return };
        let stored = self.messages.remove(&seq).expect("it was just chosen");
        assert_eq!(partition.erase(seq).as_ref(), Some(&stored.meta));
        self.erased.push(stored);
    }
}
