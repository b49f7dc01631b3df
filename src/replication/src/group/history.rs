//! The running hash, by which replicas notice that their logs hold different histories.
//!
//! Raft identifies an entry by its index and term, and assumes that no replica forgets. A disk that
//! is restored from a backup breaks that. For example, A leads term 3 and commits entry 12 together
//! with B, while C is down. A is restored to a copy from term 2, and wins term 3 again with C's
//! vote. It then appends a different entry 12 in term 3, and Raft cannot tell the two apart. Every
//! entry therefore has a hash of the log up to it, in two halves:
//!
//! - The low half is a running CRC-32C of the entries, which each replica computes for itself.
//! - The high half is a random id of the *leadership* that appended the entry, which is one
//!   replica's time as leader. The id is drawn for the empty entry that begins a term, so two
//!   leaderships differ even if they share their term.
//!
//! The log keeps the hash with each entry. Once entries are compacted, only the high half of their
//! hashes remains, in a [`Lineage`].
//!
//! The lineage is stored in the annotation of the partition.

use bytes::Bytes;
use ringmesh_storage::{Entry, extend_crc};
use serde::{Deserialize, Serialize};

use super::membership::Membership;

/// A point in a history: an index, and the running hash there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Position {
    pub(super) index: u64,
    pub(super) hash: u64,
}

impl Position {
    /// Returns `None` if the hash names no leadership, like [`UNKNOWN`].
    pub(super) fn new(index: u64, hash: u64) -> Option<Self> {
        (leadership(hash) != 0).then_some(Self { index, hash })
    }
}

/// The latest leaderships in the history that a partition has applied, oldest first. Each has the
/// index of its first entry, and its id. The lineage is stored after the membership in the
/// partition's annotation, and so is part of every checkpoint and snapshot.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Lineage(Vec<(u64, u32)>);

impl Lineage {
    /// The lineage in an annotation's data; empty if it has none.
    pub(super) fn of_annotation(data: &[u8]) -> Self {
        let rest = Membership::split(data).map(|(_, rest)| rest);
        rest.and_then(|rest| postcard::from_bytes(rest).ok()).unwrap_or_default()
    }

    /// The data of an annotation.
    pub(super) fn encode_annotation(&self, membership: &Membership) -> Bytes {
        let data = membership.encode().to_vec();
        postcard::serialize_with_flavor(self, data).expect("a lineage serializes").into()
    }

    /// Adds an applied entry.
    pub(super) fn record(&mut self, entry: &Entry) {
        let id = leadership(entry.hash);
        if self.0.last().is_none_or(|(_, last)| *last != id) {
            self.0.push((entry.index, id));
            self.0.drain(..self.0.len().saturating_sub(LEADERSHIPS_MAX));
        }
    }

    /// Whether our entry at `position.index` comes from a different leadership than the one in
    /// `position.hash`. We must have applied that index. False if the lineage does not reach back
    /// that far.
    pub(super) fn contradicts(&self, position: Position) -> bool {
        let own = self.0.iter().rfind(|(first, _)| *first <= position.index);
        own.is_some_and(|(_, id)| *id != leadership(position.hash))
    }

    /// Whether the entry at `index` is older than all leaderships that the lineage still has room
    /// for.
    pub(super) fn has_forgotten(&self, index: u64) -> bool {
        self.0.len() == LEADERSHIPS_MAX && self.0.first().is_some_and(|&(first, _)| index < first)
    }
}

/// The running hash after `entry`. An empty entry begins a leadership, whose id must be in the high
/// half of its `hash`; the `hash` of any other entry is ignored.
pub(super) fn extend(previous: u64, entry: &Entry) -> u64 {
    let id = leadership(if entry.data.is_empty() { entry.hash } else { previous });
    let mut head = [entry.kind; 9];
    head[..8].copy_from_slice(&entry.term.to_le_bytes());
    let checksum = u32::try_from(previous & u64::from(u32::MAX)).expect("32 bits");
    let checksum = extend_crc(extend_crc(checksum, &head), &entry.data);
    of_leadership(id) | u64::from(checksum)
}

/// A hash with the id of a new leadership. A process leads a group at most once per term.
pub(super) fn begin_leadership(boot_id: u64, term: u64) -> u64 {
    of_leadership(fastrand::Rng::with_seed(boot_id ^ term.rotate_left(32)).u32(1..))
}

pub(super) fn leadership(hash: u64) -> u32 {
    u32::try_from(hash >> 32).expect("32 bits")
}

pub(super) fn of_leadership(id: u32) -> u64 {
    u64::from(id) << 32
}

/// The hash of an empty log. It also stands in for the hash of a state in memory whose log is gone.
pub(super) const UNKNOWN: u64 = 0;
/// The most leaderships in a lineage. If a replica has missed more than this and needs a snapshot,
/// its history cannot be compared with the leader's. It then counts as divergent, so that its data
/// is kept.
const LEADERSHIPS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(index: u64, hash: u64, data: &'static [u8]) -> Entry {
        Entry { index, term: 2, kind: 0, hash, data: Bytes::from_static(data) }
    }

    #[test]
    fn the_hash_depends_on_the_leadership_and_on_all_earlier_entries() {
        let hash = |boot_id, first, second| {
            let start = extend(UNKNOWN, &entry(1, begin_leadership(boot_id, 2), b""));
            extend(extend(start, &entry(2, 0, first)), &entry(3, 0, second))
        };
        assert_ne!(hash(1, b"a", b"b"), hash(2, b"a", b"b"));
        assert_ne!(hash(1, b"a", b"b"), hash(1, b"c", b"b"));
        assert_ne!(hash(1, b"a", b"b"), hash(1, b"b", b"a"));
    }

    #[test]
    fn a_lineage_judges_only_the_leaderships_that_it_remembers() {
        let mut lineage = Lineage::default();
        for id in 1..=100 {
            lineage.record(&entry(u64::from(id) * 10, of_leadership(id), b""));
        }
        for (index, id, contradicts) in
            [(995, 99, false), (1000, 99, true), (989, 99, true), (370, 1, true), (369, 1, false)]
        {
            let position = Position { index, hash: of_leadership(id) };
            assert_eq!(lineage.contradicts(position), contradicts, "{index} of {id}");
        }
    }
}
