//! What the replicas of one group must contain, computed without the code under test.
//!
//! Every write creates a version, whose id it stores in the table. Versions form a tree, because
//! deposed leaders write too. The committed ones must form a single path.

use std::collections::BTreeMap;

use ringmesh_storage::{Message, Partition, blocking};

#[derive(Default)]
pub(super) struct Model {
    versions: Vec<Version>,
    /// The committed versions, oldest first.
    path: Vec<usize>,
    /// The length of `path` that clients know of.
    pub(super) acknowledged: usize,
    /// The version at each log index.
    indexes: BTreeMap<u64, Option<usize>>,
}

#[derive(Clone, Default)]
struct Version {
    parent: Option<usize>,
    depth: usize,
    /// The version that wrote each live message, and the size of its body.
    messages: BTreeMap<u64, (usize, usize)>,
}

impl Model {
    /// Appends a message, and removes one if there are more than `messages_max`.
    pub(super) fn write(
        &mut self,
        partition: &Partition,
        bytes: usize,
        messages_max: usize,
    ) -> usize {
        let id = self.versions.len();
        let parent = version_of(partition);
        let mut version = parent.map(|parent| self.versions[parent].clone()).unwrap_or_default();
        version.parent = parent;
        version.depth += 1;
        let seq = version.depth as u64;
        let subject = format!("s.{}", id % 7);
        let body = &body(id, bytes);
        let subject = subject.as_bytes();
        partition.append(Message {
            seq,
            time: seq,
            subject,
            header_len: 0,
            expires: 0,
            flags: 0,
            body,
        });
        version.messages.insert(seq, (id, bytes));
        if version.messages.len() > messages_max {
            let seq = *version.messages.keys().nth(id % 3 * messages_max / 3).unwrap();
            version.messages.remove(&seq);
            partition.remove(seq);
        }
        partition.put(b"version", &id.to_le_bytes());
        self.versions.push(version);
        id
    }

    pub(super) fn acknowledge(&mut self, version: usize) {
        self.on_committed(Some(version));
        self.acknowledged = self.acknowledged.max(self.versions[version].depth);
    }

    fn on_committed(&mut self, mut next: Option<usize>) {
        let mut extension = Vec::new();
        while let Some(id) = next.filter(|id| self.versions[*id].depth > self.path.len()) {
            extension.push(id);
            next = self.versions[id].parent;
        }
        if let Some(id) = next {
            assert_eq!(self.path[self.versions[id].depth - 1], id, "two histories have committed");
        }
        self.path.extend(extension.into_iter().rev());
    }

    /// The number of writes that a partition holds.
    pub(super) fn depth(&self, partition: &Partition) -> usize {
        version_of(partition).map_or(0, |id| self.versions[id].depth)
    }

    /// Checks a partition that holds only committed state.
    pub(super) fn check_version(&mut self, partition: &Partition, index: Option<u64>) {
        let version = version_of(partition);
        self.on_committed(version);
        if let Some(index) = index {
            assert_eq!(*self.indexes.entry(index).or_insert(version), version, "at index {index}");
        }
    }

    /// Returns false if the partition has lost messages.
    pub(super) fn check_messages(&self, partition: &Partition) -> bool {
        let Some(id) = version_of(partition) else { return true };
        let expected = &self.versions[id].messages;
        let mut found = Vec::new();
        for (seq, (id, bytes)) in expected {
            if !blocking(|| partition.read_body(*seq, &mut found)) {
                assert!(!partition.lost().is_empty(), "message {seq} is missing");
                return false;
            }
            assert!(found == body(*id, *bytes), "message {seq} differs");
        }
        assert_eq!(partition.totals().messages, expected.len() as u64);
        true
    }

    /// Lets the history continue from the state of a new leader, which must be a prefix of it.
    pub(super) fn continue_from(&mut self, partition: &Partition) {
        self.on_committed(version_of(partition));
        let depth = self.depth(partition);
        self.path.truncate(depth);
        self.acknowledged = self.acknowledged.min(depth);
        self.indexes.clear();
    }

    /// A forced reconfiguration may lose committed writes.
    pub(super) fn forget_history(&mut self) {
        *self = Self { versions: std::mem::take(&mut self.versions), ..Self::default() };
    }
}

fn version_of(partition: &Partition) -> Option<usize> {
    partition.value(b"version").map(|id| usize::from_le_bytes(id.try_into().unwrap()))
}

pub(super) fn body(id: usize, bytes: usize) -> Vec<u8> {
    let mut body =
        (id as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes().repeat(bytes / 8 + 1);
    body.truncate(bytes);
    body
}
