//! A group's membership, and the steps from one membership to the next.
//!
//! A *voter* counts for the quorum, and a *learner* only receives the log. Voters change only
//! through a *joint configuration*, in which a decision needs a majority of both *halves*: the
//! outgoing voters and the incoming voters. For example, replacing C with D takes three log
//! entries:
//!
//! ```text
//! start    voters A B C
//! step 1   voters A B C, learner D
//! step 2   joint: outgoing A B C, incoming A B D
//! step 3   voters A B D
//! ```
//!
//! Each entry holds the complete new membership. The membership remembers the entry's index, so
//! applying the entry again after a restart has no effect.

use serde::{Deserialize, Serialize};

use super::{Member, ReplicaId, Target, Voters};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Membership {
    /// The log index from which this membership is in force.
    pub(super) index: u64,
    /// The version of the `Target`, the wanted voters and learners, that this is a step toward.
    pub(super) version: u64,
    /// The index at which the group last grew from a single member. A sole member takes shortcuts
    /// in its entries, such as references to its own files, so no entry up to this index may be
    /// sent to another replica.
    pub(super) shared_after: u64,
    /// Ordered by replica id.
    seats: Vec<Seat>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
/// A member and its role.
struct Seat {
    member: Member,
    role: Suffrage,
    /// The member votes in the outgoing half of a joint configuration.
    is_outgoing: bool,
}

/// The role that a member has once a joint configuration has ended, or at once if there is none.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Suffrage {
    Voter,
    Learner,
    Removed,
}

impl Membership {
    pub(super) fn of_voters(index: u64, voters: &[Member]) -> Self {
        let seat = |member: &Member| Seat::new(*member, Suffrage::Voter);
        Self::of_seats(index, 0, voters.iter().map(seat).collect())
    }

    /// Builds a membership from seats in any order. If a replica has several seats, the first
    /// counts. Seats with id 0 are dropped, because the `raft` library uses 0 for "nobody".
    fn of_seats(index: u64, version: u64, mut seats: Vec<Seat>) -> Self {
        seats.retain(|seat| seat.id() != 0);
        seats.sort_by_key(Seat::id);
        seats.dedup_by_key(|seat| seat.id());
        seats.shrink_to_fit();
        Self { index, version, shared_after: 0, seats }
    }

    pub(super) fn members(&self) -> impl Iterator<Item = &Member> {
        self.seats.iter().map(|seat| &seat.member)
    }

    /// The voters of both halves.
    pub(super) fn voters(&self) -> impl Iterator<Item = &Member> {
        self.seats.iter().filter(|seat| seat.votes()).map(|seat| &seat.member)
    }

    pub(super) fn member(&self, id: u64) -> Option<&Member> {
        self.seat(id).map(|seat| &seat.member)
    }

    fn seat(&self, id: u64) -> Option<&Seat> {
        self.seats.binary_search_by_key(&id, Seat::id).ok().map(|at| &self.seats[at])
    }

    pub(super) fn is_voter(&self, id: u64) -> bool {
        self.seat(id).is_some_and(Seat::votes)
    }

    /// Whether the replica still votes after a joint configuration has ended.
    pub(super) fn remains_voter(&self, id: u64) -> bool {
        self.seat(id).is_some_and(|seat| seat.role == Suffrage::Voter)
    }

    /// Whether the replica is a learner after a joint configuration has ended.
    pub(super) fn remains_learner(&self, id: u64) -> bool {
        self.seat(id).is_some_and(|seat| seat.role == Suffrage::Learner)
    }

    pub(super) fn is_only_member(&self, id: ReplicaId) -> bool {
        matches!(&self.seats[..], [seat] if seat.member.replica == id)
    }

    pub(super) fn is_joint(&self) -> bool {
        self.seats.iter().any(|seat| seat.is_outgoing)
    }

    /// Whether the members that satisfy `counts` are a majority of each half.
    pub(super) fn has_quorum(&self, counts: impl Fn(&Member) -> bool) -> bool {
        let is_majority = |is_in_half: fn(&&Seat) -> bool| {
            let half = self.seats.iter().filter(is_in_half);
            2 * half.clone().filter(|seat| counts(&seat.member)).count() > half.count()
        };
        is_majority(|seat| seat.role == Suffrage::Voter)
            && (!self.is_joint() || is_majority(|seat| seat.is_outgoing))
    }

    /// The next step toward `target`: leave a joint configuration, adjust the learners, or enter a
    /// joint configuration. `None` if the target is reached.
    pub(super) fn next(&self, target: &Target) -> Option<Self> {
        if self.is_joint() {
            return Some(self.leave_joint());
        }
        let seats = |members: &[Member], role| -> Vec<Seat> {
            members.iter().map(|member| Seat::new(*member, role)).collect()
        };
        let voters: Vec<Member> = self.voters().copied().collect();
        let learners = seats(&target.learners, Suffrage::Learner);
        // Step 1 of the example above. The first seat of a replica counts, so the current voters
        // stay voters, and only new replicas become learners.
        let prepared = [
            seats(&voters, Suffrage::Voter),
            seats(&target.voters, Suffrage::Learner),
            learners.clone(),
        ];
        let prepared = Self::of_seats(0, target.version, prepared.concat());
        if prepared.seats != self.seats {
            return Some(prepared);
        }
        // Step 2. A current voter that the target does not list at all gets `Removed`.
        let joint =
            [seats(&target.voters, Suffrage::Voter), learners, seats(&voters, Suffrage::Removed)];
        let mut joint = Self::of_seats(0, target.version, joint.concat());
        if joint.seats == self.seats {
            return None;
        }
        for seat in &mut joint.seats {
            seat.is_outgoing = self.is_voter(seat.id());
        }
        joint.is_valid().then_some(joint)
    }

    pub(super) fn leave_joint(&self) -> Self {
        let seats = self.seats.iter().filter(|seat| seat.role != Suffrage::Removed);
        Self::of_seats(
            0,
            self.version,
            seats.map(|seat| Seat::new(seat.member, seat.role)).collect(),
        )
    }

    /// Whether `next` is a legal step: only a joint configuration changes the voters.
    pub(super) fn may_precede(&self, next: &Self) -> bool {
        if self.is_joint() {
            return next.seats == self.leave_joint().seats;
        }
        // Our voters must be the outgoing half if `next` is joint, and otherwise its only voters.
        let Voters { incoming, outgoing } = next.halves();
        let old_voters = if next.is_joint() { outgoing } else { incoming };
        old_voters.into_iter().eq(self.voters().map(|member| member.replica))
    }

    /// The incoming and the outgoing voters.
    pub(super) fn halves(&self) -> Voters {
        let half = |is_in_half: fn(&&Seat) -> bool| {
            self.seats.iter().filter(is_in_half).map(|seat| seat.member.replica).collect()
        };
        Voters {
            incoming: half(|seat| seat.role == Suffrage::Voter),
            outgoing: half(|seat| seat.is_outgoing),
        }
    }

    pub(super) fn is_valid(&self) -> bool {
        self.seats.len() <= MEMBERS_MAX
            && self.seats.is_sorted_by(|a, b| a.id() < b.id())
            && self.seats.iter().any(|seat| seat.role == Suffrage::Voter)
            && self.seats.iter().all(|seat| seat.id() != 0)
            && self.seats.iter().all(|seat| seat.role != Suffrage::Removed || seat.is_outgoing)
    }

    pub(super) fn encode(&self) -> bytes::Bytes {
        postcard::serialize_with_flavor(self, vec![VERSION])
            .expect("a membership serializes")
            .into()
    }

    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        Self::split(bytes).map(|(membership, _)| membership)
    }

    /// Parses a membership, and returns the bytes that follow it too.
    pub(super) fn split(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (&VERSION, bytes) = bytes.split_first()? else { return None };
        let (membership, rest) = postcard::take_from_bytes::<Self>(bytes).ok()?;
        membership.is_valid().then_some((membership, rest))
    }
}

impl Seat {
    const fn new(member: Member, role: Suffrage) -> Self {
        Self { member, role, is_outgoing: false }
    }

    const fn id(&self) -> u64 {
        self.member.replica.0
    }

    fn votes(&self) -> bool {
        self.role == Suffrage::Voter || self.is_outgoing
    }
}

const VERSION: u8 = 1;
/// Far more servers than a full mesh of routes can have.
const MEMBERS_MAX: usize = 4096;
