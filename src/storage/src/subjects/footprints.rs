//! The footprints of the messages that one layer of a subject index has added, by sequence.
//!
//! A [`Footprint`] has what a partition's counters need to know about a message, such as its size.
//! With it, the message can be removed without being read from disk. That is only an optimization,
//! so any footprint may be missing.

use crate::types::Footprint;

/// A map whose keys arrive in ascending order, and mostly without gaps.
#[derive(Debug, Default)]
pub(super) struct Footprints {
    /// For each run of consecutive sequences, the first one and its position in `packed`.
    runs: Vec<(u64, usize)>,
    packed: Vec<u32>,
    /// The sequence after the last.
    end: u64,
}

impl Footprints {
    /// Adds a footprint. It is dropped if `seq` is not above all earlier sequences, which happens
    /// when a repair inserts an old message.
    pub(super) fn push(&mut self, seq: u64, footprint: Footprint) {
        if seq < self.end {
            return;
        }
        if seq > self.end || self.runs.is_empty() {
            self.runs.push((seq, self.packed.len()));
        }
        self.packed.push(footprint.pack());
        self.end = seq + 1;
    }

    pub(super) fn get(&self, seq: u64) -> Option<Footprint> {
        let next = self.runs.partition_point(|(first, _)| *first <= seq);
        let (first, _) = self.runs[next.checked_sub(1)?];
        let packed = self.run(next - 1).get(usize::try_from(seq - first).ok()?)?;
        Footprint::unpack((*packed).into())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, Footprint)> {
        let runs = self.runs.iter().enumerate();
        runs.flat_map(|(index, (first, _))| (*first..).zip(self.run(index)))
            .filter_map(|(seq, packed)| Some((seq, Footprint::unpack((*packed).into())?)))
    }

    pub(super) const fn heap_bytes(&self) -> usize {
        self.runs.capacity() * size_of::<(u64, usize)>() + self.packed.capacity() * size_of::<u32>()
    }

    fn run(&self, index: usize) -> &[u32] {
        let end = self.runs.get(index + 1).map_or(self.packed.len(), |(_, start)| *start);
        &self.packed[self.runs[index].1..end]
    }
}
