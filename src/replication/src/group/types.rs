//! The identifiers, settings, events and status reports of Raft groups.

use std::time::Duration;

use serde::{Deserialize, Serialize};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(Serialize, Deserialize)]
        pub struct $name(pub u64);
    };
}

id! {
    /// Identifies a server.
    NodeId
}
id! {
    /// Identifies a Raft group. Never reused.
    GroupId
}
id! {
    /// The Raft id of a replica: nonzero, unique in its group and never reused. A replica that has
    /// lost state needs a new id, because it may have forgotten votes and acknowledgements.
    ReplicaId
}

/// One shard of one server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Address {
    /// The server.
    pub node: NodeId,
    /// The shard index.
    pub shard: u32,
}

/// A replica and its location.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Member {
    /// The replica's Raft id.
    pub replica: ReplicaId,
    /// The server that hosts the replica.
    pub node: NodeId,
    /// The replica's [`PartitionId`](ringmesh_storage::PartitionId), which determines its shard.
    pub partition: u64,
}

/// The membership that a group should reach.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Target {
    /// Grows with each new target. A leader ignores a target if the group has already acted on a
    /// newer version.
    pub version: u64,
    /// The voters, of which there is at least one. If the leader is not among them, the first voter
    /// that has caught up takes over.
    pub voters: Vec<Member>,
    /// Replicas that receive the log and never vote.
    pub learners: Vec<Member>,
}

/// The settings of one shard.
#[derive(Clone, Debug)]
pub struct Config {
    /// This shard.
    pub address: Address,
    /// The shard count of this server.
    pub shards: u32,
    /// Differs for every start of the process, and is the same for all its shards.
    pub boot_id: u64,
    /// Seeds the election timeouts.
    pub seed: u64,
    /// Resource limits.
    pub limits: Limits,
}

/// The resource limits and the failure timeout of one shard.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Bytes of applied entries that stay in memory for lagging followers.
    pub cache_bytes: u64,
    /// Bytes of entries that are not applied yet. Beyond it leaders report back-pressure and
    /// followers stop accepting entries.
    pub backlog_bytes: u64,
    /// Bytes of entries applied per call of `poll` or `end_turn`.
    pub apply_bytes: u64,
    /// Unacknowledged snapshot bytes over all outgoing transfers (`max_outstanding_catchup`).
    pub catchup_bytes: u64,
    /// The size of one snapshot chunk.
    pub chunk_bytes: u64,
    /// The limit on concurrent outgoing snapshot transfers. The same limit applies separately to
    /// repairs.
    pub transfers: usize,
    /// The size of a frame.
    pub frame_bytes: usize,
    /// The silence after which another shard counts as failed, rounded up to 50 ms. It grows up to
    /// fourfold while that shard's frames arrive late. The other timeouts that can cost a leader
    /// its role are derived from it.
    pub failure_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            cache_bytes: 32 << 20,
            backlog_bytes: 64 << 20,
            apply_bytes: 2 << 20,
            catchup_bytes: 32 << 20,
            chunk_bytes: 256 << 10,
            transfers: 16,
            frame_bytes: 512 << 10,
            failure_timeout: Duration::from_millis(700),
        }
    }
}

/// Describes a local replica to [`Groups::start`](super::Groups::start).
#[derive(Clone, Debug)]
pub struct ReplicaConfig {
    /// The replica's group.
    pub group: GroupId,
    /// The replica's Raft id.
    pub replica: ReplicaId,
    /// Increases, possibly by more than one, whenever the group is forced to continue from one
    /// replica or restarts empty. Replicas of different epochs ignore each other.
    pub epoch: u64,
    /// The initial voters, if the group is new and this replica is one of them; the first campaigns
    /// at once. Empty for a replica that joins an existing group: it neither votes nor campaigns
    /// until it has received a snapshot.
    ///
    /// Ignored if the partition has Raft state. Never pass founders for a replica id that may have
    /// run before and lost its state, such as an in-memory replica after a restart: the replica
    /// could vote twice in one term.
    pub founders: Vec<Member>,
}

/// The identity that a durable partition has persisted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The replica's group.
    pub group: GroupId,
    /// The replica's Raft id.
    pub replica: ReplicaId,
    /// The epoch of the group; see [`ReplicaConfig::epoch`].
    pub epoch: u64,
}

/// The condition of a shard's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DiskHealth {
    /// The disk accepts writes.
    #[default]
    Ok,
    /// The disk is behind. Followers accept no more entries until it has caught up.
    Congested,
    /// The disk has only its reserve left.
    Full,
    /// The disk has stopped completing writes, or takes seconds for each.
    Stalled,
    /// The disk has returned an error.
    Failed,
}

/// What the host must react to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// This replica leads, has applied an entry of its own term, and has lost no messages that a
    /// peer could restore. It is now serving: the host may mutate the partition.
    Serving(GroupId),
    /// The host must stop mutating the partition, and drop the responses that wait for a commit.
    /// The partition is neither rolled back nor changed by another leader's entries until this
    /// event has been polled.
    Stopped(GroupId),
    /// A leadership transfer is about to begin. The host should accept no new requests, so that the
    /// pending requests can commit. So can the changes that the host makes before the next poll.
    /// `Stopped` follows.
    Draining(GroupId),
    /// More of the host's changes to a serving partition have committed.
    Committed(GroupId),
    /// A replica that is not serving has applied entries or a snapshot. Only for groups passed to
    /// [`Groups::watch`](super::Groups::watch).
    Applied(GroupId),
    /// All reads up to this number, from [`Groups::read_index`](super::Groups::read_index), are
    /// confirmed.
    ReadConfirmed(GroupId, u64),
    /// The partition of a replica that does not lead has everything that had committed when the
    /// reads up to this number began; see [`Groups::follower_read`](super::Groups::follower_read).
    FollowerReadConfirmed(GroupId, u64),
    /// [`Groups::is_full`](super::Groups::is_full) has changed for a serving replica.
    SpaceChanged(GroupId),
    /// The known leader has changed.
    LeaderChanged(GroupId, Option<Member>),
    /// This replica leads, and the number of members that have acknowledged an entry to it has
    /// changed.
    MembersHeard(GroupId),
    /// This replica leads, and the committed membership equals the target.
    TargetReached(GroupId),
    /// This replica has known no leader for 5 s, or for 700 ms while it cannot reach a quorum.
    /// Emitted once per outage.
    QuorumLost(GroupId),
    /// This replica leads, and has asked a follower with a full disk to take over, because no
    /// quorum has room for its uncommitted messages.
    Yielding(GroupId, Member),
    /// This replica is elected although a majority of the voters has stopped with unsynced writes.
    /// If those servers have lost power, the log may lack its last commits.
    MayHaveForgotten(GroupId),
    /// The partition has lost messages that no other replica has either, so the leader serves
    /// without them.
    DataLost(GroupId),
    /// The replica has stopped for good, and needs to be replaced under a new replica id.
    Failed(GroupId, Failure),
}

/// Why a replica has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// The replica has lost log entries or votes.
    #[error("the replica has lost part of its Raft log")]
    LogLost,
    /// A committed entry is malformed, or was written by a newer version.
    #[error("a committed entry is invalid or has an unknown format")]
    InvalidEntry,
    /// The replica's persisted Raft state is malformed or inconsistent.
    #[error("the persisted Raft state is invalid")]
    InvalidState,
    /// The replica has entries that contradict its leader's history, as after a disk of the group
    /// was rolled back to an earlier copy. They may be the only copy of acknowledged writes. The
    /// partition has applied none of the leader's entries beyond the point where the histories
    /// split.
    #[error("the replica's history differs from its leader's")]
    Diverged,
    /// The group was forced onto a survivor, and this replica has data of entries that the survivor
    /// may never have had.
    #[error("the stream continues from another replica, so this copy has to be transferred again")]
    Superseded,
}

/// The role of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The replica waits for a snapshot or is receiving one.
    Joining,
    /// The replica receives the log and does not vote.
    Learner,
    /// The replica is a voter that does not lead.
    Follower,
    /// The replica is campaigning.
    Candidate,
    /// The replica leads.
    Leader,
    /// The replica has stopped.
    Failed(Failure),
}

/// The state of a local replica, for monitoring.
#[derive(Clone, Debug)]
pub struct Status {
    /// The replica's identity.
    pub identity: Identity,
    /// The replica's role.
    pub role: Role,
    /// The leader, if one is known.
    pub leader: Option<Member>,
    /// Whether the replica is between [`Event::Serving`] and [`Event::Stopped`].
    pub serving: bool,
    /// Whether the replica knows a leader, has applied what it knows to be committed, and has no
    /// lost messages to repair.
    pub current: bool,
    /// Whether the replica is current, or was at its last comparison with a leader. Unlike
    /// `current`, this stays true during an election, and while the group has no leader.
    pub keeps_up: bool,
    /// Whether the replica has known no leader for 5 s.
    pub has_lost_quorum: bool,
    /// Whether the links to enough members for a quorum are up.
    pub reaches_quorum: bool,
    /// Whether the replica may lack entries that it has acknowledged, because its process has ended
    /// before their fsync. It is not current then.
    pub unsure: bool,
    /// Whether an fsync covers all entries that the replica has acknowledged to other replicas.
    pub synced: bool,
    /// Why the replica syncs before it acknowledges. `None` if it does not, or if its store has no
    /// sync interval, so that it always does.
    pub sync_reason: Option<SyncReason>,
    /// Whether the replica is idle, and has stopped its Raft timers.
    pub hibernating: bool,
    /// The current term.
    pub term: u64,
    /// The commit index.
    pub commit: u64,
    /// The last committed index that is applied.
    pub applied: u64,
    /// The index of the first log entry that is not compacted.
    pub first_index: u64,
    /// The index of the last log entry.
    pub last_index: u64,
    /// The term of the last log entry.
    pub last_term: u64,
    /// The term and the index of the last entry that the replica may acknowledge. A later entry is
    /// still being written.
    pub persisted: (u64, u64),
    /// The voters. There are none while the replica is joining.
    pub voters: Voters,
    /// All members, including this replica.
    pub members: Vec<MemberStatus>,
}

/// Why a replica syncs before it acknowledges, although its store has a sync interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncReason {
    /// The metadata group always does.
    Metadata,
    /// This server is shutting down.
    ShuttingDown,
    /// The replica knows no leader.
    NoLeader,
    /// The replica is [unsure](Status::unsure).
    Unsure,
    /// A member is getting a snapshot or a repair.
    Transfer,
    /// The membership is changing.
    Changing,
    /// The link to a member on this server is down.
    Unreachable(NodeId),
    /// The disk of a member on this server is full, stalled or has failed.
    Unwritable(NodeId),
}

/// The voters of a group, in the two halves of Raft's joint consensus.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Voters {
    /// The current voters or, during a membership change, the new voters.
    pub incoming: Vec<ReplicaId>,
    /// The old voters. Empty unless a membership change is under way.
    pub outgoing: Vec<ReplicaId>,
}

impl Voters {
    /// The voters from before the membership change under way, or else the current voters.
    pub(crate) fn old(&self) -> &[ReplicaId] {
        if self.outgoing.is_empty() { &self.incoming } else { &self.outgoing }
    }

    /// The halves that are not empty. A quorum needs a majority of each.
    pub(crate) fn halves(&self) -> impl Iterator<Item = &[ReplicaId]> {
        [self.incoming.as_slice(), self.outgoing.as_slice()]
            .into_iter()
            .filter(|half| !half.is_empty())
    }
}

/// One member as a local replica sees it.
#[derive(Clone, Debug)]
pub struct MemberStatus {
    /// The member.
    pub member: Member,
    /// Whether the member votes, in either half of a joint configuration.
    pub voter: bool,
    /// The last index known to be in the member's log. Only the leader knows this of other members.
    pub matched: u64,
    /// Whether the member is reachable and has the committed entries. Only the leader knows this of
    /// other members.
    pub current: bool,
    /// The time since the last frame from the member's shard; `None` if none was received.
    pub silence: Option<Duration>,
}

/// What a leaderless volatile replica knows about the commits that it could lack.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Evidence {
    /// The term and the index of the replica's last entry.
    pub(crate) last: (u64, u64),
    /// Whether the replica is [paused](super::Groups::pause).
    pub(crate) is_paused: bool,
    /// The voters and learners of the membership that the replica has applied.
    pub(crate) members: Vec<ReplicaId>,
    /// The voters of that membership, and of each later membership in the replica's log.
    pub(crate) memberships: Vec<Voters>,
    /// The members that have [retired](super::Groups::retire), and whose whole log the replica has.
    pub(crate) retired: Vec<ReplicaId>,
}

/// The [fallback](super::Groups::fallback) of a replica from which a partial snapshot has removed
/// messages. A key may have lost its old value without getting the new value, so this ranks below
/// every log.
pub(crate) const LAST_RESORT: (u64, u64) = (0, 0);
