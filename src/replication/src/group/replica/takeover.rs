//! A volatile replica's part in a takeover, which `controller::takeover` describes and proves.
//!
//! The proof needs logs that have stopped growing. A replica that is *paused* or *retired*
//! therefore ignores its peers, and does not campaign. To Raft, that is a network partition.
//!
//! The replica that takes over is the only voter of its epoch. It does not serve until the group
//! has a second voter, or it would acknowledge writes that its own restart would lose.

use std::collections::BTreeMap;

use super::Replica;
use crate::group::consensus::{KIND_MEMBERSHIP, NO_LEADER};
use crate::group::history::Position;
use crate::group::membership::Membership;
use crate::group::shard::Shard;
use crate::group::wire::Body;
use crate::group::{Evidence, ReplicaId};

#[derive(Default)]
pub(super) struct Takeover {
    participation: Participation,
    /// Where our log ended when the replica last paused, or when it retired.
    last_index: u64,
    /// The last entry of each member that has retired.
    retired: BTreeMap<ReplicaId, Position>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Participation {
    #[default]
    Active,
    /// The controller relies on the end of our log, until the group gets another target.
    Paused,
    /// The replica was forced while it was paused, and has not served since.
    TakingOver,
    /// The server is shutting down, and the other replicas rely on the end of our log.
    Retired,
}

impl Takeover {
    pub(super) fn is_active(&self) -> bool {
        matches!(self.participation, Participation::Active | Participation::TakingOver)
    }

    /// Asserts the proof's premise that the log of a paused or retired replica does not grow.
    pub(super) fn check_log(&self, last_index: u64) {
        assert!(self.is_active() || last_index == self.last_index, "an inactive log has changed");
    }

    pub(super) fn on_forced(&mut self) {
        if self.participation == Participation::Paused {
            self.participation = Participation::TakingOver;
        }
    }

    pub(super) fn on_serving(&mut self) {
        if self.participation == Participation::TakingOver {
            self.participation = Participation::Active;
        }
    }
}

impl Replica {
    /// See [`Groups::evidence`](crate::group::Groups::evidence).
    pub(in crate::group) fn evidence(&self) -> Option<Evidence> {
        let is_leaderless = self.consensus.leader() == NO_LEADER && self.election.is_overdue();
        let is_usable = self.failure.is_none() && !self.needs_snapshot();
        if self.partition.is_durable() || !is_leaderless || !is_usable {
            return None;
        }
        let mut memberships = vec![self.membership.halves()];
        for index in self.applied.max(self.membership.index) + 1..=self.last_index() {
            // An entry that has arrived in this turn is not cached yet.
            let entry = self.consensus.log().cached(index)?;
            if entry.kind == KIND_MEMBERSHIP {
                memberships.push(Membership::parse(&entry.data)?.halves());
            }
        }
        let retired = (self.takeover.retired.iter())
            .filter(|(_, last)| !self.lacks(**last) && !self.has_forgotten(**last));
        Some(Evidence {
            last: (self.consensus.last_term(), self.last_index()),
            is_paused: self.is_paused(),
            members: self.membership.members().map(|member| member.replica).collect(),
            memberships,
            retired: retired.map(|(id, _)| *id).collect(),
        })
    }

    pub(in crate::group) fn pause(&mut self, shard: &mut Shard) {
        if self.takeover.is_active() && self.evidence().is_some() {
            self.takeover.participation = Participation::Paused;
            self.takeover.last_index = self.last_index();
            self.resign(shard);
        }
    }

    pub(in crate::group) fn is_paused(&self) -> bool {
        self.takeover.participation == Participation::Paused
    }

    /// See [`Groups::awaits_second_voter`](crate::group::Groups::awaits_second_voter).
    pub(in crate::group) fn awaits_second_voter(&self) -> bool {
        self.takeover.participation == Participation::TakingOver
            && self.is_sole_voter()
            && self.target.as_ref().is_none_or(|target| target.voters.len() > 1)
    }

    pub(super) fn resume(&mut self) {
        if self.is_paused() {
            self.takeover.participation = Participation::Active;
            self.wake();
        }
    }

    /// Stops a volatile replica for good, and tells the other members where its log ends.
    pub(in crate::group) fn retire(&mut self, shard: &mut Shard) {
        if self.partition.is_durable() || self.is_alone() || self.failure.is_some() {
            return;
        }
        self.takeover.participation = Participation::Retired;
        self.takeover.last_index = self.last_index();
        self.resign(shard);
        if let Some(last) = self.consensus.position(self.last_index()) {
            self.broadcast(|| Body::Retired { last }, shard);
        }
        // Chunks that have arrived already could complete a snapshot, and so extend the log.
        self.incoming = None;
    }

    pub(super) fn handle_retirement(&mut self, from: ReplicaId, last: Position) {
        self.takeover.retired.insert(from, last);
        self.takeover.retired.retain(|id, _| self.membership.member(id.0).is_some());
    }
}
