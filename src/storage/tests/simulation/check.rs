//! Compares a partition with the model, through non-blocking reads only.

use std::collections::BTreeMap;
use std::ops::Bound;

use fastrand::Rng;
use ringmesh_storage::{Partition, Pending, Scan, SubjectState, Totals, Visit};

use crate::coverage::count_if;
use crate::model::{MARKER_BYTES, Model};
use crate::server::{PowerCut, Server};

/// The messages that a replica may lack.
#[derive(Clone, Copy, Default)]
pub(crate) struct Tolerance<'a> {
    /// A transfer has brought the replica removals, up to this state at most.
    pub(crate) ahead: Option<&'a Model>,
    /// The replica's disk was damaged, so it may report messages as lost.
    pub(crate) may_lose: bool,
}

pub(crate) struct Check<'a> {
    pub(crate) server: &'a mut Server,
    pub(crate) partition: &'a Partition,
    pub(crate) random: &'a mut Rng,
}

enum Interrupted {
    PowerCut,
    /// A read or the scrubber has dropped messages, perhaps some that were already seen.
    Loss,
}

impl Check<'_> {
    pub(crate) fn run(&mut self, model: &Model, tolerance: Tolerance<'_>) -> Result<(), PowerCut> {
        loop {
            match self.compare(model, tolerance) {
                Ok(()) => return Ok(()),
                Err(Interrupted::PowerCut) => return Err(PowerCut),
                Err(Interrupted::Loss) => {}
            }
        }
    }

    fn compare(&mut self, model: &Model, tolerance: Tolerance<'_>) -> Result<(), Interrupted> {
        let blocking_reads = self.server.store(self.partition.id()).stats().blocking_reads;
        let mut table = BTreeMap::new();
        self.partition
            .for_each(b"", &mut |key, value| drop(table.insert(key.to_vec(), value.to_vec())));
        assert_eq!(table, model.table);
        let present = self.messages(model, tolerance)?;
        let lost = self.partition.lost();
        assert!(tolerance.may_lose || lost.is_empty(), "lost without damage: {lost:?}");
        self.totals(&present);
        self.subjects(&present)?;
        (0..2).try_for_each(|_| self.lookups(&present))?;
        assert_eq!(self.server.store(self.partition.id()).stats().blocking_reads, blocking_reads);
        Ok(())
    }

    fn read<T>(
        &mut self,
        mut read: impl FnMut(&Partition) -> Result<T, Pending>,
    ) -> Result<T, Interrupted> {
        let lost = self.partition.lost();
        let value = self.server.read(self.partition.id(), || read(self.partition));
        let value = value.map_err(|PowerCut| Interrupted::PowerCut)?;
        if lost == self.partition.lost() { Ok(value) } else { Err(Interrupted::Loss) }
    }

    /// Reads every message, and returns the part of the model that exists.
    fn messages(&mut self, model: &Model, tolerance: Tolerance<'_>) -> Result<Model, Interrupted> {
        let mut present = Model { messages: BTreeMap::new(), ..model.clone() };
        let mut from = 0;
        let mut body = Vec::new();
        while let Some(meta) = self.read(|partition| partition.next_from(from))? {
            let stored = model.messages.get(&meta.seq);
            let stored = stored.unwrap_or_else(|| panic!("{meta:?} should not exist"));
            assert_eq!(meta, stored.meta);
            if self.read(|partition| partition.read_body(meta.seq, &mut body))? {
                assert!(body == stored.body, "wrong body of {meta:?}");
                present.messages.insert(meta.seq, stored.clone());
            }
            from = meta.seq + 1;
        }
        let lost = self.partition.lost();
        for seq in model.messages.keys().filter(|seq| !present.messages.contains_key(seq)) {
            let is_lost = lost.iter().any(|lost| (lost.first..=lost.last).contains(seq));
            let is_removed = tolerance.ahead.is_some_and(|ahead| !ahead.messages.contains_key(seq));
            assert!(is_lost || is_removed, "message {seq} is missing; lost: {lost:?}");
        }
        Ok(present)
    }

    fn totals(&self, model: &Model) {
        let metas = || model.messages.values().map(|stored| &stored.meta);
        let expected = Totals {
            messages: metas().count() as u64,
            bytes: metas().map(|meta| meta.subject.len() as u64 + u64::from(meta.body_len)).sum(),
            with_headers: metas().filter(|meta| meta.header_len > 0).count() as u64,
            first_seq: metas().next().map_or(0, |meta| meta.seq),
            last_seq: model.last_seq,
            last_time: model.last_time,
        };
        assert_eq!(self.partition.totals(), expected);
    }

    fn subjects(&mut self, model: &Model) -> Result<(), Interrupted> {
        let mut expected = BTreeMap::<Vec<u8>, SubjectState>::new();
        for (&seq, stored) in &model.messages {
            let new = SubjectState { count: 0, first: seq, last: seq };
            let state = expected.entry(stored.meta.subject.to_vec()).or_insert(new);
            state.count += 1;
            state.last = seq;
        }
        let mut found = Vec::<(Vec<u8>, SubjectState)>::new();
        self.read(|partition| {
            let after = found.last().map(|(subject, _)| subject.clone());
            let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            partition.subjects(from, &mut |subject, state| {
                found.push((subject.to_vec(), state));
                Visit::Next
            })
        })?;
        assert_eq!(found, expected.clone().into_iter().collect::<Vec<_>>());
        assert_eq!(self.read(Partition::subject_count)?, found.len() as u64);
        let subject = format!("s.{}", self.random.u32(..8)).into_bytes();
        assert_eq!(
            self.read(|partition| partition.subject(&subject))?,
            expected.get(&subject).copied()
        );
        Ok(())
    }

    /// Every other read, around one random message.
    fn lookups(&mut self, model: &Model) -> Result<(), Interrupted> {
        let all = &model.messages;
        let Some(near) = self.random.choice(all.values()).map(|stored| &stored.meta) else {
            return Ok(());
        };
        let seq = near.seq + self.random.u64(..3) - 1;
        let subject = &*near.subject;
        let after = || all.range(seq..).map(|(key, _)| key);
        let before = || all.range(..=seq).map(|(key, _)| key);
        let has_subject = |seq: &&u64| *all[*seq].meta.subject == *subject;
        assert_eq!(
            self.read(|partition| partition.get(seq))?,
            all.get(&seq).map(|stored| stored.meta.clone())
        );
        assert_eq!(self.read(|partition| partition.contains(seq))?, all.contains_key(&seq));
        assert_eq!(self.read(|partition| partition.next_seq(seq))?, after().next().copied());
        assert_eq!(
            self.read(|partition| partition.find_back(seq, 1, &mut |_| true))?,
            before().next_back().copied()
        );
        assert_eq!(self.read(|partition| partition.count_from(seq))?, after().count() as u64);
        let n = self.random.usize(1..all.len() + 2);
        assert_eq!(
            self.read(|partition| partition.nth_newest(n as u64))?,
            all.keys().nth_back(n - 1).copied()
        );
        let time = near.time + self.random.u64(..2);
        let first = all.keys().find(|seq| all[*seq].meta.time >= time).copied();
        assert_eq!(
            self.read(|partition| partition.first_at(time))?,
            first.unwrap_or(model.last_seq + 1)
        );
        assert_eq!(
            self.read(|partition| partition.subject_next(subject, seq))?,
            after().find(has_subject).copied()
        );
        assert_eq!(
            self.read(|partition| partition.subject_prev(subject, seq))?,
            before().rfind(has_subject).copied()
        );
        let oldest = all.keys().find(has_subject).map(|seq| (*seq, all[seq].meta.footprint()));
        assert_eq!(self.read(|partition| partition.oldest_of(subject))?, oldest);
        let count = after().filter(has_subject).count() as u64;
        assert_eq!(self.read(|partition| partition.subject_count_from(subject, seq))?, count);
        assert_eq!(self.scan(seq, subject)?, after().find(has_subject).copied());
        Ok(())
    }

    fn scan(&mut self, mut from: u64, subject: &[u8]) -> Result<Option<u64>, Interrupted> {
        self.read(|partition| {
            loop {
                match partition.scan(from, 7, &mut |_, other| other == subject) {
                    Scan::Found(meta) => return Ok(Some(meta.seq)),
                    Scan::End => return Ok(None),
                    Scan::Paused(next) => from = next,
                    Scan::Pending(next) => {
                        from = next;
                        return Err(Pending::UNSPECIFIED);
                    }
                }
            }
        })
    }

    /// Waits for the erasures, and searches every file for what they have erased.
    pub(crate) fn erasures(&mut self, model: &Model) -> Result<(), PowerCut> {
        let markers = model
            .erased
            .iter()
            .filter_map(|stored| Some((stored.meta.seq, stored.body.get(..MARKER_BYTES)?)));
        let markers: Vec<_> = markers.collect();
        if markers.is_empty() {
            return Ok(());
        }
        count_if(true, "erasure");
        self.server.run_until("the erasure ends", |_| !self.partition.has_pending_erasure())?;
        for (path, _) in self.server.disk.files() {
            let content = self.server.disk.content(&path);
            for (seq, marker) in &markers {
                let is_found = memchr::memmem::find(&content, marker).is_some();
                assert!(!is_found, "{} holds erased message {seq}", path.display());
            }
        }
        Ok(())
    }
}
