//! When the host may change the partition, and what happens to its uncommitted changes afterwards.
//!
//! The host changes the leader's partition directly, ahead of the commit. So the host and Raft must
//! never both be in charge of the partition, and they pass it back and forth:
//!
//! ```text
//! Idle ──▶ Serving ──▶ (Notifying ──▶ Draining) ──▶ Stopping ──▶ Stopped ──▶ Idle
//! ```
//!
//! A leader starts *serving* once it has applied its whole log. When it must stop, it emits
//! `Event::Stopped`, but leaves the partition alone until the host has polled that event.
//!
//! Stopping does not always undo the host's changes. For example, a leader proposes entry 12 and is
//! deposed. If the next leader commits that entry, the partition is already right. Only if the
//! entry is overwritten, or no leader appears, is the partition rolled back.
//!
//! If the disk of a group's only member has no room for the log, the member stops, rolls back, and
//! serves its committed state. When there is room, it stops once more, and applies the entries that
//! were stuck.

use super::Replica;
use crate::group::consensus::NO_LEADER;
use crate::group::shard::Shard;
use crate::group::{DiskHealth, Event};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    /// Raft is in charge of the partition, and may apply entries to it.
    Idle,
    Serving,
    /// The leadership is about to be transferred. [`Event::Draining`] has been emitted but not
    /// polled, so the host may still have state to write for its successor.
    Notifying,
    /// The host knows of the transfer, and the pending writes get time to commit.
    Draining,
    /// [`Event::Stopped`] has been emitted but not polled, so the host may still be using the
    /// partition.
    Stopping,
    /// The host has stopped using the partition. It may have left changes that are in no log entry.
    Stopped,
}

impl Service {
    /// Whether the host has let go of the partition, and Raft has taken it back. This is not yet
    /// true in the state `Stopped`, in which the host's changes may still need a rollback.
    pub(super) fn is_idle(self) -> bool {
        self == Self::Idle
    }
}

/// ReadIndex requests, numbered from 1. One number stands for all reads in one iteration of the
/// event loop.
///
/// Each field is the highest number that has reached a stage: requested by the host, issued to
/// Raft, confirmed by a quorum, and reported to the host.
#[derive(Default)]
pub(super) struct Reads {
    requested: u64,
    issued: u64,
    confirmed: u64,
    reported: u64,
}

impl Reads {
    pub(super) fn on_confirmed(&mut self, number: u64) {
        self.confirmed = self.confirmed.max(number);
    }

    pub(super) const fn is_confirmed(&self, number: u64) -> bool {
        number <= self.confirmed
    }

    pub(super) const fn is_pending(&self) -> bool {
        self.reported < self.requested
    }
}

impl Replica {
    pub(in crate::group) const fn is_serving(&self) -> bool {
        matches!(self.service, Service::Serving | Service::Notifying | Service::Draining)
    }

    /// Whether the host should hold back writes, because too many bytes await their commit: in this
    /// partition, or in the whole shard while this partition has some.
    pub(in crate::group) fn is_congested(&self, shard: &Shard) -> bool {
        let bytes = self.partition.uncommitted_bytes();
        let limit = shard.limits.backlog_bytes;
        bytes > limit / 4 || (bytes > 0 && shard.backlog_bytes() > limit)
    }

    /// Requests confirmation that this replica still leads, and returns the request's number. A
    /// sole voter returns 0, which is confirmed already. `None` if the replica is not serving.
    pub(in crate::group) fn read_index(&mut self) -> Option<u64> {
        if !self.is_serving() {
            return None;
        }
        if self.is_sole_voter() {
            return Some(0);
        }
        self.wake();
        self.reads.requested = self.reads.issued + 1;
        Some(self.reads.requested)
    }

    pub(super) fn advance_service(&mut self, shard: &mut Shard) {
        let group = self.group();
        if self.is_serving() {
            self.advance_reads(shard);
        }
        let transfer = self.leadership.leader_transfer;
        match (self.service, transfer) {
            (Service::Idle, None) if self.can_serve(shard) => {
                self.service = Service::Serving;
                self.awaits_room = self.lacks_room(shard);
                self.takeover.on_serving();
                if self.partition.is_damaged() && !self.awaits_room {
                    // A replica serves with a damaged log only if it was forced to continue alone
                    // after its group lost the quorum. Clients may have seen stream sequences that
                    // the replica has forgotten, so it skips those sequences.
                    self.partition.accept_damage();
                    self.append_changes(shard);
                }
                shard.events.push_back(Event::Serving(group));
            }
            // The replica has lost messages to corruption, and is fetching them from its peers.
            (Service::Serving | Service::Notifying | Service::Draining, _)
                if self.repair.is_some() =>
            {
                self.stop_serving(shard);
            }
            // The disk has failed, so the entries that this leader has proposed can never commit.
            // Stop serving, so that they are rolled back.
            (Service::Serving, _) if self.speculative.is_some() && self.is_read_only(shard) => {
                self.stop_serving(shard);
            }
            (Service::Serving, _) if self.awaits_room != self.lacks_room(shard) => {
                self.stop_serving(shard);
            }
            (Service::Serving, Some(_)) => {
                self.service = Service::Notifying;
                shard.events.push_back(Event::Draining(group));
            }
            (Service::Draining, _) => {
                let is_drained = !self.partition.has_uncommitted() && !self.reads.is_pending();
                let is_late = transfer.is_none_or(|transfer| transfer.ticks >= DRAIN_TICKS);
                // Waiting is pointless if this leader's disk lags behind its followers' disks, or
                // has stalled.
                let is_stuck = self.is_outpaced(shard) || self.health(shard) >= DiskHealth::Stalled;
                if is_drained || is_late || is_stuck {
                    self.propose(shard);
                    // Tell the successor of the last commit. If it is one of two voters and this
                    // server exits, it can serve reads only if it knows that commit.
                    self.consensus.ping();
                    self.stop_serving(shard);
                }
            }
            (
                Service::Idle
                | Service::Serving
                | Service::Notifying
                | Service::Stopping
                | Service::Stopped,
                _,
            ) => {}
        }
    }

    /// Whether the host may start to serve. A leader's log ends with an entry of its own term, so
    /// once that entry is applied, everything earlier is too.
    fn can_serve(&self, shard: &Shard) -> bool {
        // A read-only replica cannot write the first entry of its term, and a restart may have made
        // it forget its commit index. It serves only if it has applied all its durable entries,
        // because any of them may have been acknowledged.
        let persisted = self.consensus.persisted();
        let is_read_only = self.is_read_only(shard);
        let index = if is_read_only { self.committed().max(persisted) } else { self.last_index() };
        self.is_leader()
            && self.applied == index
            && self.repair.is_none()
            && !self.partition.is_applying()
            && !self.awaits_second_voter()
    }

    /// Whether the replica may only serve reads. The only member of a group keeps doing so after
    /// its disk has failed, and while its disk lacks room.
    pub(super) fn is_read_only(&self, shard: &Shard) -> bool {
        (self.is_alone() && self.health(shard) == DiskHealth::Failed)
            || self.lacks_room(shard)
            || self.awaits_room
    }

    /// Whether this is the only member of a group, and its disk has no room for its log, or for
    /// the checkpoint that its removals wait for.
    pub(super) fn lacks_room(&self, shard: &Shard) -> bool {
        (shard.is_store_read_only || shard.exhausted.contains(&self.partition.id()))
            && self.is_alone()
            && self.partition.is_durable()
    }

    fn advance_reads(&mut self, shard: &mut Shard) {
        let group = self.group();
        let reads = &mut self.reads;
        if reads.confirmed > reads.reported {
            reads.reported = reads.confirmed;
            shard.events.push_back(Event::ReadConfirmed(group, reads.confirmed));
        }
        if reads.requested > reads.issued && self.consensus.pending_reads() < READS_MAX {
            reads.issued = reads.requested;
            self.consensus.read_index(reads.issued);
        }
    }

    pub(super) fn stop_serving(&mut self, shard: &mut Shard) {
        if self.is_serving() {
            self.service = Service::Stopping;
            let last = self.reads.requested;
            self.reads = Reads { requested: last, issued: last, confirmed: last, reported: last };
            shard.events.push_back(Event::Stopped(self.group()));
        }
    }

    /// Takes over from an earlier replica of the same group. If the host has not polled the
    /// predecessor's [`Event::Stopped`] yet, this replica must also leave the partition alone until
    /// it has.
    pub(in crate::group) fn succeed(&mut self, predecessor: &Self) {
        if predecessor.service == Service::Stopping {
            self.service = Service::Stopping;
        }
    }

    pub(in crate::group) fn on_draining_polled(&mut self) {
        if self.service == Service::Notifying {
            self.service = Service::Draining;
        }
    }

    pub(in crate::group) fn on_stopped_polled(&mut self) {
        if self.service == Service::Stopping {
            self.service = Service::Stopped;
        }
    }

    /// Rolls back changes that can no longer commit. Returns false in the state `Stopping`, in
    /// which the caller must not apply entries, because the host has yet to learn that it must
    /// stop.
    pub(super) fn roll_back_lost_changes(&mut self, shard: &Shard) -> bool {
        // Whether the host has left changes that are in no log entry, and so cannot commit.
        // `speculative` is the last uncommitted entry that this replica has proposed.
        let is_orphaned = match self.service {
            Service::Serving | Service::Notifying | Service::Draining => return true,
            Service::Stopping => return false,
            Service::Idle => false,
            Service::Stopped => {
                self.partition.has_changes()
                    || (self.speculative.is_none() && self.partition.has_uncommitted())
            }
        };
        self.service = Service::Idle;
        self.awaits_room = false;
        // Without a leader, the changes may never commit. The host may read the partition
        // meanwhile, and must see only committed state.
        let is_abandoned = self.election.is_overdue()
            || self.is_read_only(shard)
            || (self.consensus.leader() == NO_LEADER && !self.reaches_quorum(shard));
        let is_lost = |(index, term)| is_abandoned || !self.consensus.has_entry(index, term);
        if is_orphaned || self.speculative.is_some_and(is_lost) {
            self.roll_back();
        }
        true
    }

    /// Discards the partition's uncommitted changes. Entries that remain in the log are applied
    /// like any others if they commit.
    pub(super) fn roll_back(&mut self) {
        assert_eq!(self.service, Service::Idle, "the host must let go of the partition first");
        self.applied = self.partition.rollback();
        self.speculative = None;
        self.replay.clear();
    }
}

/// A leader that is not drained after 500 ms stops serving anyway.
const DRAIN_TICKS: u32 = 10;
/// The limit on unconfirmed ReadIndex rounds.
const READS_MAX: usize = 16;
