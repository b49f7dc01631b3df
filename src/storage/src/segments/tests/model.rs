//! Random operations, crashes, rollbacks and corruption, checked against a map.

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;

use super::{Shard, body};
use crate::segments::{Checkpoint, Reference, SyncMark};
use crate::{Encryption, Message, Meta, Options, Pending, Scan, Settings, Totals, blocking};

#[derive(Clone, Default)]
struct Model {
    messages: BTreeMap<u64, Meta>,
    /// Messages that a repair may insert.
    absent: BTreeMap<u64, Meta>,
    last_seq: u64,
    last_time: u64,
}

struct Run {
    shard: Shard,
    rng: Rng,
    model: Model,
    checkpointed: Model,
    capture: Option<(Checkpoint, Model)>,
    /// The direct writes that recovery would replay.
    references: Vec<(Reference, SyncMark, Vec<Meta>)>,
    may_corrupt: bool,
}

#[test]
fn one_seed() {
    Run::new(0).run();
}

#[test]
#[ignore = "slow"]
fn segments_match_the_model() {
    for seed in ringmesh_ring::sim::seeds(0..40) {
        let result = std::panic::catch_unwind(|| Run::new(seed).run());
        assert!(result.is_ok(), "replay with SEEDS={seed}");
    }
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut options = Options::tiny("/store".into(), seed);
        options.encryption = seed.is_multiple_of(5).then(Encryption::default);
        options.segment_bytes <<= seed % 4 * 2;
        options.cache_bytes >>= seed % 7;
        options.reserve_bytes = 0;
        let shard = Shard::new(options);
        let rng = Rng::with_seed(seed);
        let may_corrupt = seed % 3 == 1;
        Self {
            shard,
            rng,
            model: Default::default(),
            checkpointed: Default::default(),
            capture: Default::default(),
            references: Default::default(),
            may_corrupt,
        }
    }

    fn run(mut self) {
        for _ in 0..1000 {
            match self.rng.u32(..200) {
                0..50 => self.append(),
                50..80 => self.remove(),
                80..120 => self.query(),
                120..170 => self.turn(),
                170..190 => self.checkpoint(),
                190..194 => self.insert(),
                194..198 => self.disturb(),
                198 => self.rollback(),
                _ => self = self.lose_power(),
            }
            self.take_losses();
            assert_eq!(self.shard.segments.totals(), self.model.totals());
            assert_eq!(self.shard.io.take_errors(), []);
        }
        self.finish();
    }

    fn append(&mut self) {
        let rng = &mut self.rng;
        let model = &mut self.model;
        let mut appended = Vec::new();
        for _ in 0..rng.u32(1..20) {
            let gap = [1 << 40, 70_000, 3, 2].get(rng.usize(..200)).unwrap_or(&1);
            model.last_seq += gap;
            model.last_time += rng.u64(..3);
            let meta = Meta {
                seq: model.last_seq,
                time: model.last_time,
                subject: vec![b'a' + rng.u8(..4); rng.usize(1..9)].into(),
                header_len: rng.u32(..2),
                body_len: if rng.u8(..40) == 0 { rng.u32(..3000) } else { rng.u32(..60) },
                expires: rng.u64(..) * rng.u64(..2),
                flags: rng.u8(..),
            };
            self.shard.segments.append(to_message(&meta, &body_of(&meta)));
            model.messages.insert(meta.seq, meta.clone());
            appended.push(meta);
        }
        if self.rng.u8(..10) == 0
            && let Some((reference, mark)) = self.shard.segments.reference(appended[0].seq)
        {
            self.references.push((reference, mark, appended));
        }
    }

    fn remove(&mut self) {
        let is_front = self.rng.u8(..4) == 0;
        let step = self.rng.usize(1..3);
        let from = if is_front { 0 } else { self.some_seq() };
        let seqs = self.model.messages.range(from..).map(|(seq, _)| *seq).step_by(step);
        for seq in seqs.take(self.rng.usize(..25)).chain([from]).collect::<Vec<_>>() {
            let segments = &self.shard.segments;
            let is_erasure = self.rng.u8(..100) == 0;
            let removed = if is_erasure { segments.erase(seq) } else { segments.remove(seq) };
            let expected = self.model.messages.remove(&seq);
            let was_lost = self.take_losses() && removed.is_none();
            assert!(was_lost || removed == expected, "{removed:?}, not {expected:?}");
            if let Some(meta) = expected
                && seq % 4 == 0
            {
                self.model.absent.insert(seq, meta);
            }
        }
    }

    fn insert(&mut self) {
        let from = self.some_seq();
        let metas = self.model.absent.range(from..).map(|(_, meta)| meta.clone());
        let metas: Vec<_> = metas.take(self.rng.usize(..30)).collect();
        let bodies: Vec<_> = metas.iter().map(body_of).collect();
        let messages: Vec<_> =
            metas.iter().zip(&bodies).map(|(meta, body)| to_message(meta, body)).collect();
        self.shard.segments.insert(&messages);
        // A loss during the insertion may have come before or after any of its messages.
        let mut has_lost = self.take_losses();
        while has_lost {
            self.shard.segments.insert(&messages);
            has_lost = self.take_losses();
        }
        self.model.messages.extend(metas.into_iter().map(|meta| (meta.seq, meta)));
    }

    fn query(&mut self) {
        let seq = self.some_seq();
        let n = self.rng.usize(..self.model.messages.len() + 2);
        let time = self.rng.u64(..self.model.last_time + 2);
        let next = |model: &Model| model.messages.range(seq..).next().map(|(_, meta)| meta.clone());
        match self.rng.u8(..10) {
            0 => {
                self.check(|segments| segments.get(seq), |model| model.messages.get(&seq).cloned())
            }
            1 => self.check(|segments| segments.next_from(seq), next),
            2 => self
                .check(|segments| segments.next_seq(seq), |model| next(model).map(|meta| meta.seq)),
            3 => self.check(
                |segments| segments.contains(seq),
                |model| model.messages.contains_key(&seq),
            ),
            4 => self.check(
                |segments| segments.count_from(seq),
                |model| model.messages.range(seq..).count() as u64,
            ),
            5 => self.check(
                |segments| segments.nth_newest(n as u64),
                |model| model.messages.keys().rev().nth(n).copied(),
            ),
            6 => self.check_find_back(seq, n),
            7 => self.check(
                |segments| segments.first_at(time),
                |model| {
                    model
                        .messages
                        .values()
                        .find(|meta| meta.time >= time)
                        .map_or(model.last_seq + 1, |meta| meta.seq)
                },
            ),
            8 => self.check_scan(seq),
            _ => self.check_body(seq),
        }
    }

    /// Searches for the subject of one of the messages that a search always reaches.
    fn check_find_back(&mut self, from: u64, n: usize) {
        let near = self.model.messages.range(..=from).rev().take(1 + n % 31).last();
        let (near, wanted) =
            near.map(|(seq, meta)| (*seq, meta.subject.to_vec())).unwrap_or_default();
        let find = |segments: &super::Segments| {
            let found = segments.find_back(from, usize::MAX, &mut |subject| *subject == *wanted)?;
            // If that message is lost, the search may or may not reach an earlier one.
            Ok(found.filter(|seq| *seq >= near))
        };
        self.check(find, |model| {
            let mut range = model.messages.range(near..=from);
            range.rfind(|(_, meta)| *meta.subject == *wanted).map(|(seq, _)| *seq)
        });
    }

    fn check_scan(&mut self, start: u64) {
        let mut from = start;
        let limit = self.rng.usize(1..40);
        let scan = |segments: &super::Segments| loop {
            match segments.scan(from, limit, &mut |_, subject| subject == b"aaa") {
                Scan::Found(meta) => return Ok(Some(meta)),
                Scan::End => return Ok(None),
                Scan::Paused(seq) => from = seq,
                Scan::Pending(seq) => {
                    from = seq;
                    return Err(Pending::UNSPECIFIED);
                }
            }
        };
        let is_match = |meta: &&Meta| *meta.subject == *b"aaa";
        self.check(scan, |model| {
            model.messages.range(start..).map(|(_, meta)| meta).find(is_match).cloned()
        });
    }

    fn check_body(&mut self, seq: u64) {
        let read = |segments: &super::Segments| {
            let mut body = vec![1];
            Ok(segments.read_body(seq, &mut body)?.then_some(body))
        };
        self.check(read, |model| model.messages.get(&seq).map(body_of));
        let share = |segments: &super::Segments| Ok(segments.share_body(seq)?.map(Vec::from));
        self.check(share, |model| model.messages.get(&seq).map(body_of));
    }

    fn check<T: PartialEq + std::fmt::Debug>(
        &mut self,
        mut read: impl FnMut(&super::Segments) -> Result<T, Pending>,
        expected: impl Fn(&Model) -> T,
    ) {
        let found = match self.rng.u8(..3) {
            0 => blocking(|| read(&self.shard.segments)),
            1 => self.shard.wait(read),
            _ => match read(&self.shard.segments) {
                Ok(found) => found,
                Err(Pending { .. }) => return,
            },
        };
        self.take_losses();
        assert_eq!(found, expected(&self.model));
    }

    /// Completes some operations, in any order.
    fn turn(&mut self) {
        self.shard.io.set_now(self.shard.io.now() + Duration::from_millis(20));
        // With little space, erasures happen in place.
        let is_tight = self.shard.options.seed % 2 == 1;
        self.shard.store.set_free_bytes(if is_tight { 3000 } else { u64::MAX });
        for _ in 0..self.rng.u8(..4) {
            if self.shard.submit() {
                self.shard.complete(self.rng.usize(..self.shard.ops.len()));
            }
        }
    }

    fn checkpoint(&mut self) {
        match self.capture.take() {
            None => {
                let keep_references = self.rng.u8(..8) == 0;
                self.capture =
                    Some((self.shard.segments.checkpoint(keep_references), self.model.clone()));
                self.references.clear();
            }
            Some(_) if self.rng.u8(..10) == 0 => {}
            Some((checkpoint, model)) if checkpoint.is_durable() => {
                self.shard.manifest = checkpoint.state().to_vec();
                self.checkpointed = model;
                self.shard.segments.finish_checkpoint(&checkpoint);
            }
            unfinished => self.capture = unfinished,
        }
    }

    fn disturb(&mut self) {
        let segments = &self.shard.segments;
        match self.rng.u8(..10) {
            0 => {
                segments.clear();
                self.model.messages.clear();
            }
            1 => {
                self.model.last_seq += self.rng.u64(..100);
                segments.skip_to(self.model.last_seq);
            }
            2..4 => {
                let retained_bytes_hint = self.rng.bool().then(|| self.rng.u64(..100_000));
                segments.configure(Settings::from_stored(self.rng.u8(..), retained_bytes_hint));
            }
            _ => {
                let file = self.rng.choice(self.shard.files()).filter(|(_, len)| *len > 0);
                if let Some((path, len)) = file
                    && self.may_corrupt
                {
                    self.shard.disk.damage(&path, self.rng.u64(..len).try_into().unwrap());
                }
            }
        }
    }

    fn rollback(&mut self) {
        self.shard.segments.rollback(&self.shard.manifest);
        self.model = self.checkpointed.clone();
        self.capture = None;
        self.check_references();
    }

    fn lose_power(mut self) -> Self {
        self.shard.submit();
        self.shard.ops.drain(..).for_each(|(_, op)| self.shard.disk.interrupt(op));
        self.shard = self.shard.lose_power();
        self.model = self.checkpointed.clone();
        self.capture = None;
        self.check_references();
        self
    }

    fn check_references(&mut self) {
        for (reference, mark, metas) in self.references.drain(..) {
            let referenced = self.shard.segments.read_reference(&reference).unwrap();
            let found = referenced.messages().skip_while(|message| message.seq < metas[0].seq);
            let bodies: Vec<_> = metas.iter().map(body_of).collect();
            let is_intact =
                found.eq(metas.iter().zip(&bodies).map(|(meta, body)| to_message(meta, body)));
            assert!(is_intact || !mark.is_durable() || self.may_corrupt);
        }
    }

    fn take_losses(&mut self) -> bool {
        let losses = self.shard.segments.take_losses();
        for lost in &losses {
            assert!(self.may_corrupt, "{lost:?}");
            let range = lost.first..=lost.last;
            let metas = self.model.messages.range(range.clone());
            self.model.absent.extend(metas.map(|(seq, meta)| (*seq, meta.clone())));
            self.model.messages.retain(|seq, _| !range.contains(seq));
        }
        !losses.is_empty()
    }

    /// Checks everything, and that nothing leaks.
    fn finish(mut self) {
        self.capture = None;
        self.shard.sleep(Duration::from_secs(10));
        self.shard.quiesce();
        self.shard.sleep(Duration::from_secs(10));
        self.shard.quiesce();
        self.take_losses();
        assert!(!self.shard.segments.has_pending_erasure());
        assert!(self.may_corrupt || self.shard.verify().errors.is_empty());
        self.shard = self.shard.lose_power();
        for seq in self.model.messages.keys().copied().collect::<Vec<_>>() {
            self.check_body(seq);
        }
        self.shard.segments.clear();
        self.shard.quiesce();
        assert_eq!((self.shard.files(), self.shard.store.unflushed_bytes()), (vec![], 0));
    }

    /// A sequence at or near a message.
    fn some_seq(&mut self) -> u64 {
        let seq = self.model.messages.keys().nth(self.rng.usize(..=self.model.messages.len()));
        (seq.unwrap_or(&self.model.last_seq) + self.rng.u64(..5)).saturating_sub(2)
    }
}

impl Model {
    fn totals(&self) -> Totals {
        let metas = || self.messages.values();
        Totals {
            messages: self.messages.len() as u64,
            bytes: metas().map(|meta| meta.subject.len() as u64 + u64::from(meta.body_len)).sum(),
            with_headers: metas().filter(|meta| meta.header_len > 0).count() as u64,
            first_seq: metas().next().map_or(0, |meta| meta.seq),
            last_seq: self.last_seq,
            last_time: self.last_time,
        }
    }
}

/// Half of the bodies compress.
fn body_of(meta: &Meta) -> Vec<u8> {
    let len = meta.body_len as usize;
    if meta.flags < 128 { vec![meta.flags; len] } else { body(meta.seq ^ meta.time, len) }
}

fn to_message<'a>(meta: &'a Meta, body: &'a [u8]) -> Message<'a> {
    let Meta { seq, time, header_len, expires, flags, .. } = *meta;
    Message { seq, time, subject: &meta.subject, header_len, expires, flags, body }
}
