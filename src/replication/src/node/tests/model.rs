//! What clients have been promised. It shares no code with the nodes.

use std::collections::BTreeMap;

use ringmesh_storage::{Partition, blocking};

use crate::GroupId;

#[derive(Default)]
pub(super) struct Model {
    /// The streams whose creation was acknowledged, and whose deletion was not requested.
    pub(super) streams: BTreeMap<GroupId, String>,
    /// The streams whose deletion was acknowledged.
    pub(super) deleted: Vec<GroupId>,
    histories: BTreeMap<GroupId, History>,
    pub(super) next_value: u64,
}

#[derive(Default)]
struct History {
    acknowledged: BTreeMap<u64, u64>,
    /// Whether the test has exceeded the faults that the stream must survive. Even then, writes
    /// may only be lost together with the epoch, or with a voter that an operator has given up.
    may_lose: bool,
    epoch: u64,
}

impl Model {
    pub(super) fn on_created(&mut self, group: GroupId, name: String) {
        assert!(!self.streams.values().any(|other| *other == name), "{name} was created twice");
        self.streams.insert(group, name);
    }

    pub(super) fn allow_loss(&mut self, group: GroupId) {
        self.histories.entry(group).or_default().may_lose = true;
    }

    pub(super) fn on_acknowledged(&mut self, group: GroupId, epoch: u64, seq: u64, value: u64) {
        if let Some(history) = self.history(group, epoch) {
            let old = history.acknowledged.insert(seq, value);
            assert_eq!(old, None, "sequence {seq} of {group:x?} was acknowledged twice");
        }
    }

    /// A leader that was elected without a voter begins to serve, with messages up to `last_seq`.
    pub(super) fn on_voter_given_up(&mut self, group: GroupId, last_seq: u64) {
        if let Some(history) = self.histories.get_mut(&group).filter(|history| history.may_lose) {
            history.acknowledged.retain(|seq, _| *seq <= last_seq);
        }
    }

    pub(super) fn acknowledged(&self, group: GroupId) -> usize {
        self.histories.get(&group).map_or(0, |history| history.acknowledged.len())
    }

    pub(super) fn check(&mut self, group: GroupId, epoch: u64, partition: &Partition) {
        let mut body = Vec::new();
        for (seq, value) in &self.history(group, epoch).unwrap().acknowledged {
            let exists = blocking(|| partition.read_body(*seq, &mut body));
            assert!(exists && body == value.to_le_bytes(), "{group:x?} has lost sequence {seq}");
        }
    }

    fn history(&mut self, group: GroupId, epoch: u64) -> Option<&mut History> {
        let history = self.histories.entry(group).or_default();
        if history.may_lose && epoch > history.epoch {
            history.acknowledged.clear();
        }
        history.epoch = history.epoch.max(epoch);
        (!history.may_lose || epoch == history.epoch).then_some(history)
    }
}
