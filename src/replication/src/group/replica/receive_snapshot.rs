//! The receiving side of snapshot transfers and repairs.
//!
//! The receiver drives both snapshots and repairs:
//!
//! 1. It sends a request that says what it already has.
//! 2. It installs the chunks in order, and acknowledges them.
//! 3. Every 500 ms it *probes* the sender, which responds with the number of chunks that it has
//!    sent.
//!
//! If the sender says "20 chunks" and only 18 have arrived, the transfer has lost some. The
//! receiver then sends a new request, and gets only what is still missing. A transfer that is
//! merely slow never times out.
//!
//! The replica keeps its log and its vote until a snapshot is complete, so it can still help to
//! elect a leader. It acknowledges the snapshot only once a checkpoint has made it durable.
//!
//! Chunks go straight into the partition, and a checkpoint makes them durable. The replica's field
//! `hard` is its persistent Raft state. Two replicas can have different histories, for example
//! after a disk was rolled back.

use std::collections::VecDeque;

use bytes::Bytes;
use ringmesh_storage::{InstallProgress, LogMark, SnapshotReceiver};

use super::send_snapshot::{REMOVALS_TICKS, WINDOW_CHUNKS};
use super::{Replica, open_log};
use crate::group::consensus::Message;
use crate::group::frame::Priority;
use crate::group::history;
use crate::group::membership::Membership;
use crate::group::shard::Shard;
use crate::group::wire::{Body, INDEX_MAX, Source, Transfer};
use crate::group::{DiskHealth, Event, Failure, Member};

pub(super) struct Incoming {
    from: Member,
    id: u64,
    is_repair: bool,
    stage: Stage,
    /// Chunks that are not installed yet.
    chunks: VecDeque<(Bytes, Source)>,
    installed_chunks: u64,
    ticks: u32,
    silent_ticks: u32,
}

enum Stage {
    /// The leader has offered a snapshot that this replica needs.
    Offered,
    Receiving(Box<SnapshotReceiver>),
    /// All chunks are in the partition, and the snapshot waits to become durable. The `LogMark`
    /// numbers the partition's last write, which must reach the disk first.
    Installing(LogMark),
    /// The transfer starts over at the next tick.
    Failed,
    /// The disk had no room for the rest. The transfer starts over when it has room again,
    /// or when the leader may have new removals.
    Refused,
}

impl Incoming {
    const fn new(from: Member, id: u64, is_repair: bool, stage: Stage) -> Self {
        let chunks = VecDeque::new();
        Self { from, id, is_repair, stage, chunks, installed_chunks: 0, ticks: 0, silent_ticks: 0 }
    }
}

impl Replica {
    /// Whether the replica cannot apply log entries until it has installed a snapshot.
    pub(super) fn needs_snapshot(&self) -> bool {
        !self.hard.has_joined
            || self.incoming.as_ref().is_some_and(|incoming| !incoming.is_repair)
            || self.partition.has_partial_snapshot()
    }

    pub(super) fn is_installing(&self) -> bool {
        self.incoming
            .as_ref()
            .is_some_and(|incoming| matches!(incoming.stage, Stage::Installing(_)))
    }

    pub(super) fn handle_snapshot_offer(&mut self, offer: &Message) -> Result<(), Failure> {
        // The offer is declined, and answered, if the log already has the snapshot's last entry.
        if !self.consensus.decline_snapshot(offer)?
            && let Some(leader) = self.leader()
        {
            self.raise_snapshot_index(offer.index);
            self.incoming = Some(Box::new(Incoming::new(leader, 0, false, Stage::Offered)));
        }
        Ok(())
    }

    /// Persists which history a chunk comes from and how new it may be, before the partition holds
    /// any of its data.
    ///
    /// For example, a chunk reflects index 900, and the replica restarts before the snapshot is
    /// complete. It must not then take the rest from a state at index 850, or from another history.
    /// The partition would hold a mixture that no replica has ever had.
    fn record_source(&mut self, source: &Source) {
        let hard = &mut self.hard;
        let known = hard.snapshot_position.map_or(0, |position| position.index);
        let position = source.position.filter(|position| position.index > known);
        if position.is_some() || source.commit > hard.snapshot_index_min {
            hard.snapshot_position = position.or(hard.snapshot_position);
            hard.snapshot_index_min = hard.snapshot_index_min.max(source.commit);
            self.save();
        }
    }

    /// Persists that the replica accepts no snapshot older than `index`.
    fn raise_snapshot_index(&mut self, index: u64) {
        if index > self.hard.snapshot_index_min {
            self.hard.snapshot_index_min = index;
            self.save();
        }
    }

    /// Cancels snapshot transfers, but not repairs. Snapshots come from the leader, so they end
    /// with its term. A snapshot that only waits to become durable needs no sender, and is kept.
    pub(super) fn cancel_snapshot_transfers(&mut self) {
        self.outgoing.retain(|transfer| transfer.is_repair);
        if !self.is_installing() {
            self.incoming.take_if(|incoming| !incoming.is_repair);
        }
    }

    pub(super) fn handle_sender_message(
        &mut self,
        from: &Member,
        (id, message): (u64, Transfer),
        payload: Bytes,
    ) {
        let Some(incoming) =
            self.incoming.as_mut().filter(|incoming| incoming.id == id && incoming.from == *from)
        else {
            return;
        };
        if !matches!(incoming.stage, Stage::Receiving(_)) {
            return;
        }
        incoming.silent_ticks = 0;
        let received = incoming.installed_chunks + incoming.chunks.len() as u64;
        match message {
            Transfer::Chunk { number, source }
                if number == received
                    && source.commit <= INDEX_MAX
                    && incoming.chunks.len() < WINDOW_CHUNKS =>
            {
                incoming.chunks.push_back((payload, source));
                if let Some(repair) = &mut self.repair {
                    repair.on_chunk(from);
                }
            }
            Transfer::Sent { chunks } if chunks == received => {}
            // A chunk is missing or invalid, or the sender has sent more than the window allows.
            _ => incoming.stage = Stage::Failed,
        }
    }

    pub(super) fn advance_incoming(&mut self, shard: &mut Shard) {
        if !self.needs_snapshot() {
            self.update_repair(shard);
        }
        // A repair may have been interrupted, and the sender may be gone with the only other copy.
        // A checkpoint for each chunk would keep the whole shard busy during a long repair.
        if !self.is_receiving() {
            self.partition.request_repair_checkpoint();
        }
        let is_offered =
            self.incoming.as_ref().is_some_and(|incoming| matches!(incoming.stage, Stage::Offered));
        if is_offered || (self.incoming.is_none() && self.needs_snapshot()) {
            self.request_snapshot(shard);
        } else if self.incoming.is_none() && self.repair.is_some() {
            self.request_repair(shard);
        }
        if self.is_receiving() {
            self.install_chunks(shard);
        }
        if let Some(Stage::Installing(mark)) =
            self.incoming.as_ref().map(|incoming| &incoming.stage)
            && self.is_persisted(*mark)
        {
            self.finish_snapshot(shard);
        }
    }

    fn is_receiving(&self) -> bool {
        self.incoming.as_ref().is_some_and(|incoming| matches!(incoming.stage, Stage::Receiving(_)))
    }

    fn request_snapshot(&mut self, shard: &mut Shard) {
        // If this replica has led the group, the stream's code may still be using the partition.
        if !self.service.is_idle() {
            return;
        }
        let Some(leader) = self.leader() else { return };
        // Undo the changes that this replica made as leader, and that have not committed.
        if self.speculative.is_some() {
            self.roll_back();
        }
        self.repair = None;
        self.outgoing.clear();
        // The snapshot replaces the log, so it must include everything that the log has committed.
        self.raise_snapshot_index(self.committed());
        let receiver = self.partition.begin_snapshot();
        if self.has_fallback() && !self.partition.has_partial_snapshot() {
            self.removed_before_snapshot = self.removed_count();
        }
        self.applied = self.partition.committed();
        self.replay.clear();
        self.request(leader, receiver, false, shard);
    }

    pub(super) fn request(
        &mut self,
        from: Member,
        receiver: SnapshotReceiver,
        is_repair: bool,
        shard: &mut Shard,
    ) {
        let id = shard.rng.u64(..);
        // The sender's state must be at least this new. For a repair, a peer that is behind us
        // could send messages that have since been deleted.
        let index_min =
            if is_repair { self.partition.applied() } else { self.hard.snapshot_index_min };
        let position = self.committed_position();
        let body = Body::Transfer(id, Transfer::Request { index_min, is_repair, position });
        let head = self.envelope(&from, self.consensus.term(), body);
        let parts = [head, receiver.request()].into_iter();
        shard.links.send_to(&from, self.group(), Priority::Control, parts);
        self.incoming = Some(Box::new(Incoming::new(
            from,
            id,
            is_repair,
            Stage::Receiving(Box::new(receiver)),
        )));
    }

    fn install_chunks(&mut self, shard: &mut Shard) {
        let mut incoming = self.incoming.take().expect("the caller has checked the stage");
        let before = incoming.installed_chunks;
        let mut is_complete = false;
        let mut snapshot_hash = history::UNKNOWN;
        while let (Stage::Receiving(receiver), Some((chunk, source))) =
            (&mut incoming.stage, incoming.chunks.front())
            && shard.budget > 0
            && !is_complete
        {
            if incoming.is_repair {
                receiver.expect_removals(source.commit);
            } else {
                self.record_source(source);
                snapshot_hash = source.snapshot_hash;
                receiver.set_hash(snapshot_hash);
            }
            let may_use_margin = !self.is_kept_from_margin();
            let admit = &mut |growth| may_use_margin || shard.disk_room.admit_growth(growth);
            match receiver.apply(chunk, &mut shard.budget, admit) {
                Ok(InstallProgress::Chunk) => {
                    incoming.chunks.pop_front();
                    incoming.installed_chunks += 1;
                }
                Ok(InstallProgress::More) => shard.budget = 0,
                Ok(InstallProgress::Pending) => break,
                Ok(InstallProgress::Complete) => is_complete = true,
                Ok(InstallProgress::Refused) => {
                    incoming.stage = Stage::Refused;
                    incoming.chunks.clear();
                    self.send(&incoming.from, Body::Transfer(incoming.id, Transfer::Abort), shard);
                }
                Err(error) => {
                    tracing::warn!(
                        "Raft group {:016x} restarts a transfer: {error}",
                        self.group().0
                    );
                    incoming.stage = Stage::Failed;
                }
            }
        }
        if incoming.installed_chunks > before {
            let ack = Transfer::Ack { chunks: incoming.installed_chunks, is_probe: false };
            self.send(&incoming.from, Body::Transfer(incoming.id, ack), shard);
        }
        match (is_complete, incoming.is_repair) {
            (false, _) => self.incoming = Some(incoming),
            (true, false) => self.restore(incoming, snapshot_hash, shard),
            (true, true) => {
                self.send(&incoming.from, Body::Transfer(incoming.id, Transfer::Done), shard);
                self.finish_repair(&incoming.from, shard);
            }
        }
    }

    /// Restarts Raft from a snapshot that is completely installed. Nothing is acknowledged until
    /// the snapshot is durable.
    fn restore(&mut self, mut incoming: Box<Incoming>, hash: u64, shard: &mut Shard) {
        incoming.stage = Stage::Installing(self.log_mark());
        incoming.chunks.clear();
        self.incoming = Some(incoming);
        let membership = Membership::parse(&self.partition.annotation().data);
        // A snapshot below our commit index would undo committed entries. The request has ruled
        // that out, so such a snapshot is invalid.
        let is_recent = self.partition.committed() >= self.committed();
        let (Some(membership), Ok(log), true) =
            (membership, open_log(&self.partition, hash, shard), is_recent)
        else {
            return self.fail(Failure::InvalidEntry, shard);
        };
        // Raft restarts from `hard`, which has the current term and vote: the replica runs
        // `persist` just before it handles transfers. `hard` does not name the leader, so carry
        // that over.
        let leader = self.consensus.leader();
        self.membership = membership;
        self.applied = log.applied();
        self.restart_node(log, shard);
        if self.failure.is_none() {
            self.consensus.follow(self.consensus.term(), leader);
            self.observe_role(shard);
        }
    }

    fn finish_snapshot(&mut self, shard: &mut Shard) {
        let Some(incoming) = self.incoming.take() else { return };
        self.hard.has_joined = true;
        self.hard.commit = self.applied;
        // The membership in the snapshot supersedes the membership with which the group began.
        self.hard.membership = Membership::default();
        // The chunks may have brought removals from entries that our log lacks so far. A volatile
        // replica must be able to name their history if it has to rejoin.
        if self.partition.is_durable() {
            self.hard.snapshot_position = None;
        }
        // A damaged log may have lost entries. The snapshot has replaced that log.
        if self.partition.is_damaged() {
            self.partition.clear_damage();
        }
        self.save();
        self.send(&incoming.from, Body::Transfer(incoming.id, Transfer::Done), shard);
        self.consensus.acknowledge_committed();
        if self.is_watched {
            shard.events.push_back(Event::Applied(self.group()));
        }
        self.update_repair(shard);
    }

    pub(super) fn tick_incoming(&mut self, shard: &mut Shard) {
        let Some(incoming) = &mut self.incoming else { return };
        incoming.ticks = incoming.ticks.wrapping_add(1);
        incoming.silent_ticks = incoming.silent_ticks.saturating_add(1);
        // This is only for repairs. A snapshot comes from the leader, whose failure the election
        // timers notice.
        let is_silent = incoming.silent_ticks >= REPAIR_SILENT_TICKS
            || shard.links.peer(&incoming.from).is_down;
        match incoming.stage {
            Stage::Offered => {}
            Stage::Failed if incoming.is_repair => {
                // We pause before the next request, so that we do not flood a peer that refuses.
                self.incoming.take_if(|incoming| incoming.ticks.is_multiple_of(PROBE_TICKS));
            }
            Stage::Failed => incoming.stage = Stage::Offered,
            Stage::Refused => {
                if shard.health != DiskHealth::Full || incoming.silent_ticks >= REMOVALS_TICKS {
                    incoming.stage = Stage::Failed;
                }
            }
            Stage::Receiving(_) if incoming.is_repair && is_silent => self.incoming = None,
            Stage::Receiving(_) | Stage::Installing(_) => {
                if incoming.ticks.is_multiple_of(PROBE_TICKS) {
                    let ack = Transfer::Ack { chunks: incoming.installed_chunks, is_probe: true };
                    let from = incoming.from;
                    let body = Body::Transfer(incoming.id, ack);
                    self.send(&from, body, shard);
                }
            }
        }
    }
}

/// The receiver of a transfer probes the sender every 500 ms.
const PROBE_TICKS: u32 = 10;
/// A repair turns to the next peer after 10 s without a response.
pub(super) const REPAIR_SILENT_TICKS: u32 = 200;
