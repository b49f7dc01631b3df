//! A replicated partition. An omniscient stand-in for Raft keeps the true log and its states.
//!
//! An entry commits once the leader has it on disk, so every fsync matters. Only a replica that has
//! all committed entries on disk can become the leader.

use std::collections::VecDeque;

use bytes::Bytes;
use fastrand::Rng;
use ringmesh_storage::{Applied, ChangeId, Entry, LogMark, Partition, PartitionId};

use crate::check::{Check, Tolerance};
use crate::coverage::count_if;
use crate::model::Model;
use crate::server::{PowerCut, Server};
use crate::transfer::Transfer;

pub(crate) struct Group {
    pub(crate) id: PartitionId,
    pub(crate) is_durable: bool,
    /// Server 0 is its only member, so entries may refer to segments. Server 1 gets only snapshots.
    pub(crate) is_alone: bool,
    /// The entries and the states after them, by index. Index 0 is the empty state.
    pub(crate) log: Vec<Step>,
    pub(crate) commit: usize,
    pub(crate) leader: Option<Leader>,
    pub(crate) replicas: [Replica; 2],
    pub(crate) transfer: Option<Transfer>,
    /// Other partitions have had the messages up to here, so erasure does not reach every copy.
    pub(crate) copied_seq: u64,
    subjects: u32,
    /// One in this many appends demands a sync, and as many change the hard state.
    sync_period: u8,
    term: u64,
    pub(crate) random: Rng,
}

pub(crate) struct Step {
    entry: Entry,
    pub(crate) model: Model,
}

/// What a replica promises to keep: the entries up to an index, and a hard state.
#[derive(Clone, Copy, Default)]
pub(crate) struct Promise {
    pub(crate) index: usize,
    pub(crate) hard_state: u64,
}

pub(crate) struct Leader {
    pub(crate) server: usize,
    first_index: usize,
    /// The speculative state.
    model: Model,
    /// The change ids of its uncommitted entries.
    change_ids: VecDeque<(usize, ChangeId)>,
}

#[derive(Default)]
pub(crate) struct Replica {
    pub(crate) partition: Option<Partition>,
    /// The replica's log equals the true one up to here.
    pub(crate) matched: usize,
    pub(crate) durable: Promise,
    /// The promises that it makes once their marks are durable.
    pub(crate) writes: VecDeque<(LogMark, Promise)>,
    pub(crate) hard_state: u64,
    /// The replica must not append entries until the snapshot of this mark is durable.
    pub(crate) snapshot_mark: LogMark,
    pub(crate) may_lose: bool,
    /// The end of its log at the last start.
    recovered_index: u64,
}

impl Group {
    pub(crate) fn new(id: PartitionId, is_durable: bool, seed: u64) -> Self {
        let mut random = Rng::with_seed(seed);
        Self {
            id,
            is_durable,
            is_alone: is_durable && random.u8(..3) == 0,
            log: vec![Step {
                entry: Entry { index: 0, term: 0, kind: 0, hash: 0, data: Bytes::new() },
                model: Model::default(),
            }],
            commit: 0,
            copied_seq: 0,
            leader: None,
            replicas: Default::default(),
            transfer: None,
            subjects: [1, 8, 1000][random.usize(..3)],
            sync_period: if random.bool() { 4 } else { 30 },
            term: 0,
            random,
        }
    }

    pub(crate) fn partition(&self, at: usize) -> Partition {
        self.replicas[at].partition.clone().expect("the server is running")
    }

    pub(crate) fn leads(&self, at: usize) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.server == at)
    }

    pub(crate) fn is_serving(&self, at: usize) -> bool {
        let first_index = self.leader.as_ref().map_or(0, |leader| leader.first_index);
        self.leads(at) && self.partition(at).applied() >= first_index as u64
    }

    /// Opens or creates the replica after a start, and checks that it has kept its promises.
    pub(crate) fn recover(&mut self, at: usize, server: &mut Server) -> Result<(), PowerCut> {
        let is_damaged = server.has_found_damage;
        let replica = &mut self.replicas[at];
        let store = server.store(self.id);
        let partition = if self.is_durable {
            if store.partition(self.id).is_none() && replica.may_lose && is_damaged {
                replica.durable = Promise::default();
            }
            store.partition(self.id).unwrap_or_else(|| store.create(self.id))
        } else {
            *replica = Replica::default();
            let partition = Partition::volatile(self.id);
            store.attach(&partition);
            partition
        };
        count_if(partition.has_partial_snapshot(), "recovery of a partial snapshot");
        partition.set_replicated(!self.is_alone || at == 1);
        replica.partition = Some(partition.clone());
        assert!(partition.applied() <= self.commit as u64, "an uncommitted state was persisted");
        if self.is_durable {
            self.recover_log(at, &partition, server)?;
        }
        self.check(at, server)
    }

    fn recover_log(
        &mut self,
        at: usize,
        partition: &Partition,
        server: &mut Server,
    ) -> Result<(), PowerCut> {
        let replica = &mut self.replicas[at];
        if partition.is_damaged() {
            assert!(replica.may_lose, "the log is damaged");
            count_if(true, "damaged log");
            replica.durable = Promise::default();
            partition.clear_damage();
        }
        assert!(partition.first_index() <= partition.applied() + 1, "the log has a gap");
        replica.recovered_index = partition.last_index();
        let mut matched = index(partition.applied());
        while let Some(Step { entry: expected, .. }) = self.log.get(matched + 1) {
            if partition.term(expected.index) != Some(expected.term) {
                break;
            }
            let range = expected.index..expected.index + 1;
            let entries = server.read(self.id, || partition.entries(range.clone(), 1))?;
            assert!(entries == [expected.clone()], "entry {} differs", expected.index);
            matched += 1;
        }
        let hard_state = (*partition.hard_state()).try_into().map_or(0, u64::from_le_bytes);
        assert!(
            matched >= replica.durable.index,
            "{matched} of {} entries remain",
            replica.durable.index
        );
        assert!(hard_state >= replica.durable.hard_state, "the hard state was lost");
        // Raft acts on whatever it recovers, so that has to be durable.
        replica.matched = matched;
        replica.durable = Promise { index: matched, hard_state };
        replica.writes = Default::default();
        replica.snapshot_mark = Default::default();
        Ok(())
    }

    pub(crate) fn on_crash(&mut self, at: usize) {
        self.transfer = None;
        self.leader.take_if(|leader| leader.server == at);
        self.replicas[at].partition = None;
    }

    pub(crate) fn depose(&mut self) {
        let Some(leader) = self.leader.take() else { return };
        let partition = self.partition(leader.server);
        let committed = partition.committed();
        assert!(partition.rollback() <= committed);
        count_if(partition.applied() < committed, "rollback to a checkpoint");
        count_if(partition.is_applying(), "rollback during a checkpoint");
        assert!(
            partition.committed_change_id() == partition.change_id() || partition.is_applying()
        );
    }

    /// Elects the replica if it is eligible. Its log becomes the true one.
    pub(crate) fn elect(&mut self, at: usize) {
        let replica = &self.replicas[at];
        let partition = self.partition(at);
        let has_committed = !self.is_durable || replica.durable.index >= self.commit;
        let may_lead = at == 0 || !(replica.may_lose || self.is_alone);
        if self.leader.is_some() || !has_committed || partition.has_partial_snapshot() || !may_lead
        {
            return;
        }
        let last = replica.matched.max(self.commit);
        self.log.truncate(last + 1);
        for replica in &mut self.replicas {
            replica.matched = replica.matched.min(last);
            replica.durable.index = replica.durable.index.min(last);
            for (_, promise) in &mut replica.writes {
                promise.index = promise.index.min(last);
            }
        }
        self.term += 1;
        self.transfer = None;
        let model = self.log[last].model.clone();
        self.push(Bytes::new(), model.clone());
        self.leader =
            Some(Leader { server: at, first_index: last + 1, model, change_ids: VecDeque::new() });
    }

    fn push(&mut self, data: Bytes, model: Model) {
        let index = self.log.len() as u64;
        let kind = self.random.u8(..);
        self.log.push(Step { entry: Entry { index, term: self.term, kind, hash: 0, data }, model });
    }

    pub(crate) fn mutate(&mut self, at: usize, count: u32) {
        let partition = self.partition(at);
        let leader = self.leader.as_mut().expect("it is serving");
        for _ in 0..count {
            leader.model.mutate(&partition, self.subjects, &mut self.random);
        }
    }

    pub(crate) fn propose(&mut self, at: usize) {
        let partition = self.partition(at);
        let Some(data) = partition.take_changes(self.log.len() as u64) else { return };
        let leader = self.leader.as_mut().expect("only a leader has changes");
        leader.change_ids.push_back((self.log.len(), partition.change_id()));
        let model = leader.model.clone();
        self.push(data, model);
        self.append(at);
    }

    pub(crate) fn accepts_entries(&self, at: usize) -> bool {
        let partition = self.partition(at);
        !partition.has_partial_snapshot()
            && !self
                .transfer
                .as_ref()
                .is_some_and(|transfer| transfer.to == at && transfer.is_snapshot)
            && (!self.is_durable || partition.durable_mark() >= self.replicas[at].snapshot_mark)
    }

    /// Appends the entries that the replica lacks, and sometimes changes its hard state.
    pub(crate) fn append(&mut self, at: usize) {
        if self.leader.is_none() || !self.accepts_entries(at) || (self.is_alone && at == 1) {
            return;
        }
        let partition = self.partition(at);
        let replica = &mut self.replicas[at];
        let entries: Vec<_> =
            self.log[replica.matched + 1..].iter().map(|step| step.entry.clone()).collect();
        replica.matched += entries.len();
        if self.is_durable && !entries.is_empty() {
            // A sync interval applies only to unreplicated entries. The replica makes its promise
            // once they are durable, so the choice changes only when they are synced.
            if self.random.u8(..self.sync_period) == 0 {
                partition.append_entries(&entries);
            } else {
                partition.append_unreplicated(&entries);
            }
            if self.random.u8(..self.sync_period) == 0 {
                replica.hard_state += 1;
                partition.set_hard_state(replica.hard_state.to_le_bytes().to_vec().into());
            }
            let hard_state = (*partition.hard_state()).try_into().map_or(0, u64::from_le_bytes);
            replica
                .writes
                .push_back((partition.log_mark(), Promise { index: replica.matched, hard_state }));
        }
    }

    pub(crate) fn acknowledge(&mut self, at: usize) {
        let partition = self.partition(at);
        let replica = &mut self.replicas[at];
        if !self.is_durable {
            replica.durable.index = replica.matched;
        }
        while let Some(&(mark, promise)) = replica.writes.front()
            && mark <= partition.durable_mark()
        {
            replica.durable = promise;
            replica.writes.pop_front();
        }
    }

    /// Commits some of what the leader has on disk.
    pub(crate) fn advance_commit(&mut self) {
        let Some(leader) = &self.leader else { return };
        let first = leader.first_index.max(self.commit);
        let last = self.replicas[leader.server].durable.index;
        if first <= last {
            self.commit = self.random.usize(first..=last).max(self.random.usize(first..=last));
        }
    }

    /// Applies committed entries from the replica's own log, while the budget lasts.
    pub(crate) fn apply(
        &mut self,
        at: usize,
        server: &mut Server,
        mut budget: u64,
    ) -> Result<(), PowerCut> {
        let partition = self.partition(at);
        let mut last_read = None;
        while self.accepts_entries(at) && budget > 0 {
            let next = index(partition.committed()) + 1;
            if next > self.commit.min(self.replicas[at].matched) {
                break;
            }
            let entry = &self.log[next].entry;
            // A replica keeps its entry across retries. Reading it again takes turns, in which the
            // data that the apply has waited for may be evicted.
            if self.is_durable && last_read.replace(next) != Some(next) {
                let read =
                    server.read(self.id, || partition.entries(entry.index..entry.index + 1, 1))?;
                if index(partition.committed()) + 1 != next {
                    continue;
                }
                assert!(read == [entry.clone()], "entry {next} differs");
            }
            partition.set_annotation(entry.index, entry.term, vec![entry.kind].into());
            match partition.apply(entry.index, &entry.data, &mut budget).expect("a valid entry") {
                Applied::Done => partition.commit(entry.index),
                Applied::More => {}
                Applied::Pending => server.wait_ready(self.id)?,
            }
            server.check_power()?;
        }
        self.check_change_ids(at, &partition);
        Ok(())
    }

    fn check_change_ids(&mut self, at: usize, partition: &Partition) {
        let Some(leader) = self.leader.as_mut().filter(|leader| leader.server == at) else {
            return;
        };
        leader.change_ids.retain(|(index, change_id)| {
            let is_committed = *index as u64 <= partition.committed();
            assert_eq!(*change_id <= partition.committed_change_id(), is_committed);
            !is_committed
        });
    }

    /// Compares the replica with the model, unless it is between two states.
    pub(crate) fn check(&mut self, at: usize, server: &mut Server) -> Result<(), PowerCut> {
        let partition = self.partition(at);
        if partition.has_partial_snapshot() || partition.is_applying() {
            return Ok(());
        }
        let Step { entry, model: committed } = &self.log[index(partition.committed())];
        let annotation = partition.annotation();
        assert_eq!((annotation.index, annotation.term), (entry.index, entry.term));
        assert_eq!(partition.committed_seq(), committed.last_seq);
        let leader = if self.is_serving(at) { self.leader.as_ref() } else { None };
        let ahead = (!partition.is_consistent()).then(|| &self.log[self.commit].model);
        let tolerance = Tolerance { ahead, may_lose: self.replicas[at].may_lose };
        let mut check = Check { server, partition: &partition, random: &mut self.random };
        check.run(leader.map_or(committed, |leader| &leader.model), tolerance)
    }

    /// The replica must have no uncommitted changes, which would hold its checkpoint back.
    pub(crate) fn check_erasures(
        &mut self,
        at: usize,
        server: &mut Server,
    ) -> Result<(), PowerCut> {
        let partition = self.partition(at);
        if partition.has_partial_snapshot()
            || partition.is_applying()
            || partition.has_uncommitted()
        {
            return Ok(());
        }
        // Unapplied entries that may refer to segment files keep those files.
        let referring = if self.is_alone { u64::MAX } else { self.replicas[at].recovered_index };
        if self.is_durable && partition.applied() < referring.min(partition.last_index()) {
            return Ok(());
        }
        let mut model = self.log[index(partition.committed())].model.clone();
        model.erased.retain(|stored| stored.meta.seq > self.copied_seq);
        Check { server, partition: &partition, random: &mut self.random }.erasures(&model)
    }
}

pub(crate) fn index(index: u64) -> usize {
    usize::try_from(index).expect("a short log")
}
