//! The sending side of snapshot transfers and repairs.
//!
//! The leader sends a snapshot to a replica that cannot catch up from the log. Any replica sends a
//! repair to a peer that has lost messages to corruption. Both start with the receiver's request,
//! which says what it already has. A transfer then has three stages:
//!
//! 1. *Queued*: it waits until this replica has applied enough, and until the shard has fewer than
//!    its limit of running transfers.
//! 2. *Running*: chunks are read from the live partition and sent, with at most 16 unacknowledged.
//! 3. *Sent*: it waits for the receiver to report that it has installed everything.
//!
//! The sender never repeats a chunk. After any problem the transfer is dropped, and the receiver
//! sends a new request for what it still lacks.
//!
//! A follower with a full disk gets only the removals, which never complete its snapshot. If more
//! messages are removed, the sender drops the transfer after 5 s, and the follower asks again.
//!
//! A `Charge` is a share of one of the shard's limits, and dropping it gives the share back.

use std::collections::VecDeque;

use bytes::Bytes;
use ringmesh_storage::{SendProgress, SnapshotSender};

use super::Replica;
use crate::group::Member;
use crate::group::frame::Priority;
use crate::group::history::{self, Position};
use crate::group::meter::Charge;
use crate::group::shard::Shard;
use crate::group::wire::{Body, Envelope, Source, Transfer};

/// A snapshot or repair that this replica is sending.
pub(super) struct Outgoing {
    pub(super) to: Member,
    id: u64,
    pub(super) is_repair: bool,
    /// The lowest log index that the receiver accepts for the snapshot.
    index_min: u64,
    /// Set if the snapshot was started for a follower that [takes only
    /// removals](Replica::takes_only_removals): [`Replica::removed_count`] at that time.
    removals: Option<u64>,
    stage: Stage,
    sent_chunks: u64,
    /// The sizes of the chunks in flight.
    window: VecDeque<Charge>,
    /// Ticks of 50 ms since the receiver's last acknowledgement.
    silent_ticks: u32,
    /// Ticks since the request arrived.
    ticks: u32,
}

enum Stage {
    Queued { request: Bytes },
    Running { sender: Box<SnapshotSender>, snapshot_hash: u64, _slot: Charge },
    Sent,
}

impl Outgoing {
    /// Whether the receiver will continue with the log after this transfer.
    pub(super) const fn is_whole_snapshot(&self) -> bool {
        !self.is_repair && self.removals.is_none()
    }
}

impl Replica {
    pub(super) fn handle_receiver_message(
        &mut self,
        from: Member,
        term: u64,
        (id, message): (u64, Transfer),
        payload: Bytes,
        shard: &mut Shard,
    ) {
        let at = self.outgoing.iter().position(|transfer| transfer.to == from && transfer.id == id);
        match (message, at) {
            (Transfer::Request { index_min, is_repair, position }, _) => {
                // A new request replaces any earlier transfer to that replica.
                self.outgoing.retain(|transfer| transfer.to != from);
                self.discard_queued_chunks(&from, shard);
                let may_send = is_repair || (self.is_leader() && term == self.consensus.term());
                if !may_send || self.membership.member(from.replica.0).is_none() {
                    return self.send(&from, Body::Transfer(id, Transfer::Abort), shard);
                }
                // The receiver keeps the messages that it has, so both replicas must have the same
                // history, and we check the receiver's position against our log. The sender of a
                // repair may be behind the receiver, so it skips the check for a position that it
                // has not committed.
                let is_known =
                    |position: &Position| !is_repair || position.index <= self.committed();
                // `lacks` means that the position is certainly not in our log. `has_forgotten`
                // means that it is too old to compare. The receiver may then have another history,
                // which a snapshot would destroy, so we refuse a snapshot in that case too.
                let is_foreign =
                    |position| self.lacks(position) || (!is_repair && self.has_forgotten(position));
                if position.filter(is_known).is_some_and(is_foreign) {
                    let refusal = if is_repair {
                        Body::Transfer(id, Transfer::Abort)
                    } else {
                        Body::Diverged
                    };
                    return self.send(&from, refusal, shard);
                }
                let stage = Stage::Queued { request: payload };
                let window = VecDeque::new();
                let transfer = Outgoing {
                    to: from,
                    id,
                    is_repair,
                    index_min,
                    removals: None,
                    stage,
                    sent_chunks: 0,
                    window,
                    silent_ticks: 0,
                    ticks: 0,
                };
                self.queue_transfer(transfer);
            }
            (Transfer::Ack { chunks, is_probe }, Some(at)) => {
                let transfer = &mut self.outgoing[at];
                transfer.silent_ticks = 0;
                let sent = transfer.sent_chunks;
                while transfer.window.len() as u64 > sent.saturating_sub(chunks) {
                    transfer.window.pop_front();
                }
                // A probe asks how many chunks we have sent. The answer is queued behind the
                // chunks, so the receiver notices even if the last chunks were lost.
                if is_probe {
                    self.send_bulk(
                        &from,
                        (id, Transfer::Sent { chunks: sent }),
                        Bytes::new(),
                        shard,
                    );
                }
            }
            // The receiver still waits for a transfer that we have dropped.
            (Transfer::Ack { is_probe: true, .. }, None) => {
                self.send(&from, Body::Transfer(id, Transfer::Abort), shard);
            }
            // The receiver has given up, so other groups can use the transfer's slot.
            (Transfer::Abort, Some(at)) => drop(self.outgoing.remove(at)),
            (Transfer::Done, Some(at)) => {
                let done = self.outgoing.remove(at);
                self.unfinished_transfers.remove(&from.node);
                if !done.is_repair {
                    self.consensus.end_snapshot(from.replica.0, true);
                }
            }
            _ => {}
        }
    }

    /// Drops the unsent chunks of an earlier transfer, which the receiver would ignore. A window of
    /// 4 MiB would delay the next transfer by more than 3 s on a link of 10 Mbit/s.
    fn discard_queued_chunks(&mut self, to: &Member, shard: &mut Shard) {
        if self.unfinished_transfers.remove(&to.node) {
            shard.links.discard_bulk(to, |mut head| {
                Envelope::parse(&mut head).is_some_and(|envelope| envelope.group == self.group())
            });
        }
    }

    fn queue_transfer(&mut self, transfer: Outgoing) {
        if !transfer.is_repair {
            self.wake();
            // The receiver knows that the log has committed up to `index_min`, which a new leader
            // may not have learned yet.
            self.consensus.adopt_commit(transfer.index_min);
            self.consensus.begin_snapshot(transfer.to.replica.0, self.committed());
        }
        self.outgoing.push(transfer);
    }

    fn send_bulk(
        &self,
        to: &Member,
        (id, message): (u64, Transfer),
        data: Bytes,
        shard: &mut Shard,
    ) {
        let head = self.envelope(to, self.consensus.term(), Body::Transfer(id, message));
        shard.links.send_to(to, self.group(), Priority::Bulk, [head, data].into_iter());
    }

    pub(super) fn advance_outgoing(&mut self, shard: &mut Shard) {
        if self.outgoing.is_empty() {
            return;
        }
        self.unblock_snapshots(shard);
        // A replica that has itself lost messages starts no snapshot until it is repaired. It could
        // not tell the receiver which of those messages were removed.
        let awaits_repair = self.awaits_repair();
        for mut transfer in std::mem::take(&mut self.outgoing) {
            let is_deferred = awaits_repair
                && !transfer.is_repair
                && matches!(transfer.stage, Stage::Queued { .. });
            if is_deferred || self.advance_transfer(&mut transfer, shard).is_some() {
                self.outgoing.push(transfer);
            } else {
                self.send(&transfer.to, Body::Transfer(transfer.id, Transfer::Abort), shard);
            }
        }
    }

    /// Breaks a deadlock between a snapshot and the leader's uncommitted changes. A snapshot may
    /// hold only committed state, so its chunks wait for those changes to commit. But if the quorum
    /// needs the snapshot's receiver, they cannot commit before the snapshot is complete. The
    /// leader then rolls the changes back. Their entries stay in the log, and are applied when they
    /// commit.
    fn unblock_snapshots(&mut self, shard: &mut Shard) {
        // The ticks for which entries have waited without any commit. A wait of one tick is normal.
        let stalled_ticks = self.leadership.stalled_ticks;
        if stalled_ticks < 2 || !self.outgoing.iter().any(Outgoing::is_whole_snapshot) {
            return;
        }
        let can_acknowledge = |member: &Member| self.can_acknowledge(member, shard);
        let is_blocked =
            stalled_ticks >= STALLED_TICKS || !self.membership.has_quorum(can_acknowledge);
        // `speculative` is set while the partition has changes that have not committed.
        if !is_blocked || self.speculative.is_none() {
            return;
        }
        // JetStream must stop changing the partition before the rollback. It does so only when it
        // has polled the `Stopped` event, so the rollback may be left to a later call.
        self.stop_serving(shard);
        if self.service.is_idle() {
            self.roll_back();
            self.apply(shard);
        }
    }

    /// Starts a queued transfer when it may, and sends its next chunks. Returns `None` if the
    /// transfer has failed.
    fn advance_transfer(&mut self, outgoing: &mut Outgoing, shard: &mut Shard) -> Option<()> {
        if let Stage::Queued { request } = &outgoing.stage {
            // A replica that needs a snapshot itself, or has failed, has no state to send.
            if self.needs_snapshot() || self.failure.is_some() {
                return None;
            }
            // The state that we send must be as new as the receiver demands. It must also include
            // what we had applied before any rollback, and the current membership.
            let index_min =
                outgoing.index_min.max(self.consensus.log().applied()).max(self.membership.index);
            if self.applied < index_min && outgoing.is_repair && outgoing.ticks >= BEHIND_TICKS {
                // We are behind the requester, and may not catch up for a long time. We refuse, so
                // that it asks another replica.
                return None;
            }
            if self.applied < index_min
                || !self.has_synced_log()
                || !self.suits_receiver(outgoing, shard)
            {
                return Some(());
            }
            let slot = match outgoing.is_repair {
                true if shard.can_start_repair() => shard.repairs.charge(1),
                // The next tick tries again.
                true => return Some(()),
                false if shard.can_start_snapshot() => shard.snapshots.charge(1),
                false => {
                    shard.queued_snapshots.insert(self.group());
                    return Some(());
                }
            };
            let mut sender = self.partition.send_snapshot(request).ok()?;
            let mut snapshot_hash = history::UNKNOWN;
            if !outgoing.is_repair {
                if self.takes_only_removals(&outgoing.to, shard) {
                    outgoing.removals = Some(self.removed_count());
                    sender.limit_to_removals();
                }
                snapshot_hash = self.consensus.hash(sender.index())?;
                self.consensus.begin_snapshot(outgoing.to.replica.0, sender.index());
            }
            self.unfinished_transfers.insert(outgoing.to.node);
            outgoing.stage =
                Stage::Running { sender: Box::new(sender), snapshot_hash, _slot: slot };
        }
        self.send_chunks(outgoing, shard)
    }

    /// Whether the state of the receiver's link and disk lets a transfer start or go on.
    fn suits_receiver(&self, outgoing: &Outgoing, shard: &Shard) -> bool {
        if !outgoing.is_repair && self.takes_only_removals(&outgoing.to, shard) {
            outgoing.removals.is_some() || matches!(outgoing.stage, Stage::Queued { .. })
        } else {
            outgoing.removals.is_none() && !self.is_unavailable(&outgoing.to, shard)
        }
    }

    fn send_chunks(&self, outgoing: &mut Outgoing, shard: &mut Shard) -> Option<()> {
        if !self.suits_receiver(outgoing, shard) {
            return Some(());
        }
        while let Stage::Running { sender, snapshot_hash, .. } = &mut outgoing.stage
            && outgoing.window.len() < WINDOW_CHUNKS
            && shard.budget > 0
        {
            // Even beyond the shard's limit, each transfer may have one chunk in flight. With
            // nothing in flight, it would get no acknowledgement that resumes it.
            if !shard.can_send_chunk() && !outgoing.window.is_empty() {
                break;
            }
            let snapshot_hash = *snapshot_hash;
            let bytes_max = shard.limits.chunk_bytes.min(shard.limits.catchup_bytes);
            let chunk = match sender.poll(usize::try_from(bytes_max).unwrap_or(usize::MAX)) {
                SendProgress::Chunk(chunk) => chunk,
                SendProgress::Last(chunk) => {
                    outgoing.stage = Stage::Sent;
                    chunk
                }
                SendProgress::Pending => break,
                SendProgress::Aborted => return None,
            };
            // Every chunk is charged as a full chunk. A chunk that only describes messages which
            // the receiver has is small, but takes as much work to produce.
            shard.budget = shard.budget.saturating_sub(bytes_max.max(1));
            outgoing.window.push_back(shard.catchup.charge(chunk.len() as u64));
            // Tell the receiver how new the chunk's data can be. We name no commit beyond our
            // durable log, because a majority's power failure could undo that commit.
            let durable = self.committed().min(self.consensus.persisted());
            let commit = if outgoing.is_repair {
                self.partition.removals_index()
            } else {
                // A snapshot that we received ourselves may have left data from beyond our commit
                // index.
                durable.max(self.hard.snapshot_index_min)
            };
            let source = Source { commit, position: self.position_up_to(durable), snapshot_hash };
            let message = Transfer::Chunk { number: outgoing.sent_chunks, source };
            self.send_bulk(&outgoing.to, (outgoing.id, message), chunk, shard);
            outgoing.sent_chunks += 1;
        }
        Some(())
    }

    pub(super) fn tick_outgoing(&mut self, shard: &Shard) {
        for mut transfer in std::mem::take(&mut self.outgoing) {
            transfer.silent_ticks += 1;
            transfer.ticks = transfer.ticks.saturating_add(1);
            let is_outdated = transfer.removals.is_some_and(|count| count != self.removed_count())
                && matches!(transfer.stage, Stage::Sent)
                && transfer.window.is_empty()
                && transfer.ticks >= REMOVALS_TICKS;
            if transfer.silent_ticks < SILENT_TICKS
                && !is_outdated
                && self.suits_receiver(&transfer, shard)
            {
                self.outgoing.push(transfer);
            }
        }
    }
}

/// The limit on unacknowledged chunks of one transfer.
pub(super) const WINDOW_CHUNKS: usize = 16;
/// A transfer is dropped after 5 s without an ack. The receiver probes every 500 ms.
const SILENT_TICKS: u32 = 100;
/// A follower with a full disk gets new removals every 5 s.
pub(super) const REMOVALS_TICKS: u32 = 100;
/// A replica refuses a repair if it has not caught up with the requester after 500 ms.
const BEHIND_TICKS: u32 = 10;
/// After 5 s without a commit, we assume that the quorum needs the snapshot's receiver, even if
/// enough other members seem reachable.
const STALLED_TICKS: u32 = 100;
