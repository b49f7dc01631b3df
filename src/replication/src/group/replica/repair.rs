//! Fetches messages that this replica has lost to corruption from the other replicas.
//!
//! The replica asks its peers in turn for the lost ranges. A peer is *exhausted* when a complete
//! pass over the ranges has brought nothing from it. Only when every other member is exhausted does
//! the replica *accept* the loss, and report it. A member that is down might have the only good
//! copy, so it keeps the repair open.
//!
//! For example, A has lost messages 100 to 150. B has 100 to 120 and has lost the rest, and C is
//! down. A gets 100 to 120 from B. It asks B again and gets nothing, so B is exhausted. A then
//! waits for C.
//!
//! A request holds a limited number of ranges, called a *page*, so each peer has a cursor. The peer
//! responds with a transfer in chunks.

use std::collections::{BTreeMap, BTreeSet};

use super::Replica;
use super::receive_snapshot::REPAIR_SILENT_TICKS;
use crate::group::shard::Shard;
use crate::group::{Event, Member, ReplicaId};

/// Inclusive ranges of sequences, ascending and disjoint.
type Ranges = Vec<(u64, u64)>;

#[derive(Default)]
pub(super) struct Repair {
    /// What was lost when the search began.
    ranges: Ranges,
    /// Per peer, the sequence at which the next request starts, or [`SEARCHED`].
    cursors: BTreeMap<ReplicaId, u64>,
    /// The peers that had none of the lost messages when we last asked them for all ranges.
    exhausted: BTreeSet<ReplicaId>,
    /// Counts the requests, so that each request goes to the next peer.
    attempts: usize,
    /// What was lost when the last request was sent.
    requested: Ranges,
    /// The first sequence that the last request left out.
    next_page: Option<u64>,
    /// Ticks since the last chunk from a peer that is not exhausted.
    idle_ticks: u32,
}

impl Repair {
    pub(super) fn on_chunk(&mut self, from: &Member) {
        if !self.exhausted.contains(&from.replica) {
            self.idle_ticks = 0;
        }
    }

    fn covers(&self, ranges: &Ranges) -> bool {
        ranges.iter().all(|range| contains(&self.ranges, *range))
    }

    fn cursor(&self, peer: &Member) -> u64 {
        self.cursors.get(&peer.replica).copied().unwrap_or(0)
    }
}

impl Replica {
    /// The lost ranges that a peer may still have.
    pub(super) fn unrepaired_ranges(&self) -> Ranges {
        let ranges = self.partition.lost().into_iter().map(|lost| (lost.first, lost.last));
        ranges.filter(|range| !contains(&self.hard.accepted_losses, *range)).collect()
    }

    /// Whether this replica has lost messages, and a peer that does not itself need a snapshot may
    /// still have them.
    ///
    /// Meanwhile, a leader makes no membership change, which could remove the last intact copy.
    ///
    /// Nor does it send snapshots. Suppose that the leader has lost 100 to 150, and that follower B
    /// has missed the removal of 120. The leader's snapshot cannot say which messages in that range
    /// were removed, so B would keep 120. A later repair from B would bring 120 back to the leader.
    pub(super) fn awaits_repair(&self) -> bool {
        let ranges = self.unrepaired_ranges();
        if ranges.is_empty() {
            return false;
        }
        // If no search for these ranges has begun, any peer may have them.
        let Some(repair) = self.repair.as_ref().filter(|repair| repair.covers(&ranges)) else {
            return true;
        };
        let target = self.current_target();
        self.others().any(|member| {
            // We wait indefinitely only for voters that are also in `target`, the membership to
            // which the group is changing, if any. A replica that is being removed may be gone for
            // good.
            let is_permanent = self.membership.is_voter(member.replica.0)
                && target.is_none_or(|target| target.voters.contains(member));
            (is_permanent || repair.idle_ticks < IDLE_TICKS_MAX)
                && !repair.exhausted.contains(&member.replica)
                // A peer to which we are sending a snapshot does not count.
                && !self
                    .outgoing
                    .iter()
                    .any(|outgoing| outgoing.to == *member && !outgoing.is_repair)
        })
    }

    /// Starts, restarts or ends the repair, according to what is lost now.
    pub(super) fn update_repair(&mut self, shard: &mut Shard) {
        let ranges = self.unrepaired_ranges();
        if ranges.is_empty() {
            self.repair = None;
            return;
        }
        let mut repair = self.repair.take().unwrap_or_default();
        if !repair.covers(&ranges) {
            // More has been lost since the search began. Cancel the transfer and start over.
            self.incoming = None;
            *repair = Repair { ranges, ..Repair::default() };
        }
        if !self.others().all(|member| repair.exhausted.contains(&member.replica)) {
            self.repair = Some(repair);
            return;
        }
        // Every peer is exhausted, so accept the loss.
        let lost = self.partition.lost();
        self.hard.accepted_losses = lost.iter().map(|lost| (lost.first, lost.last)).collect();
        self.save();
        shard.events.push_back(Event::DataLost(self.group()));
    }

    pub(super) fn request_repair(&mut self, shard: &mut Shard) {
        let Some(mut repair) = self.repair.take() else { return };
        let candidates: Vec<Member> = (self.others().copied())
            .filter(|member| repair.cursor(member) != SEARCHED && !shard.links.peer(member).is_down)
            .collect();
        if !candidates.is_empty() {
            repair.attempts += 1;
            let peer = candidates[repair.attempts % candidates.len()];
            // The ranges after the cursor may have been removed or repaired meanwhile. Then we
            // start again from the first range.
            let receiver = self.partition.begin_repair(repair.cursor(&peer));
            if let Some(receiver) = receiver.or_else(|| self.partition.begin_repair(0)) {
                repair.requested = self.unrepaired_ranges();
                repair.next_page = receiver.next_page();
                self.request(peer, receiver, true, shard);
            }
        }
        self.repair = Some(repair);
    }

    pub(super) fn tick_repair(&mut self) {
        let Some(repair) = &mut self.repair else { return };
        repair.idle_ticks = repair.idle_ticks.saturating_add(1);
        if repair.idle_ticks.is_multiple_of(RETRY_TICKS) {
            // We ask the exhausted peers again. One of them may have been repaired since, from a
            // replica that we cannot reach.
            repair.cursors.retain(|_, cursor| *cursor != SEARCHED);
        }
        if repair.idle_ticks == IDLE_TICKS_MAX {
            tracing::warn!(
                "Raft group {:016x} has corrupt messages that no reachable replica can repair; \
                 start its absent servers, or remove them from the stream",
                self.group().0
            );
        }
    }

    /// Ends one repair transfer. If it has brought any messages, the same page is requested again.
    /// Otherwise the peer's cursor moves to the next page.
    pub(super) fn finish_repair(&mut self, peer: &Member, shard: &mut Shard) {
        self.partition.request_repair_checkpoint();
        let remaining = self.unrepaired_ranges();
        match &mut self.repair {
            Some(repair) if repair.requested == remaining => {
                repair.cursors.insert(peer.replica, repair.next_page.unwrap_or(SEARCHED));
                if repair.next_page.is_none() {
                    repair.exhausted.insert(peer.replica);
                }
            }
            Some(repair) => _ = repair.exhausted.remove(&peer.replica),
            None => {}
        }
        self.update_repair(shard);
    }
}

/// Whether one of `ranges` includes all of `from..=to`.
fn contains(ranges: &[(u64, u64)], (from, to): (u64, u64)) -> bool {
    ranges
        .get(ranges.partition_point(|&(_, last)| last < to))
        .is_some_and(|&(first, _)| first <= from)
}

/// The cursor of a peer that has been searched to the end.
const SEARCHED: u64 = u64::MAX;
/// Exhausted peers are searched again every 5 s while no other peer sends anything.
const RETRY_TICKS: u32 = 100;
/// After 20 s without progress, a leader no longer waits for learners and leaving voters.
const IDLE_TICKS_MAX: u32 = 2 * REPAIR_SILENT_TICKS;
