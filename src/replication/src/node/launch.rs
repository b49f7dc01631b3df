//! Decides whether a replica that the catalog assigns to this shard may run, and starts it.
//!
//! A replica id must never run with less state than it has synced, or it could vote twice in a term
//! and forget entries that its group relies on. A replica that may have lost only unsynced entries
//! knows that, and runs as [unsure](crate::Status::unsure). The hard case is an assigned replica
//! for which the store has no partition: is it new, or was its disk wiped?
//!
//! The assignment's start permit tells the two apart. It usually names the boot id that the server
//! had when the replica was placed. If we still run under that boot id, the replica cannot have run
//! before, and starts empty. If the server has restarted since, it may have run. Whenever that
//! cannot be ruled out, the replica is reported as lost, and the controller adds a replacement
//! under a new id.
//!
//! A permit can also be `AnyBoot`: the leader of a new group has had no acknowledgement from the
//! replica, so the group does not rely on it. The catalog withdraws that permit only after the
//! replica's first acknowledgement. If the replica's disk is rolled back in between, that goes
//! unnoticed here.
//!
//! When a group is forced, its survivor becomes the only voter of a new epoch.

use ringmesh_storage::{Partition, PartitionId};

use super::shard::Shard;
use crate::catalog::{Assignment, Loss, Replica, Seed, StartPermit};
use crate::group::{Groups, Identity, Member, ReplicaConfig, Role};
use crate::protocol::{FeedState, Position};

/// The state of an assigned replica.
#[derive(Clone, Debug)]
pub(super) enum Run {
    Running(Partition),
    /// The replica neither runs nor counts as lost until the local catalog has caught up with the
    /// metadata leader, or until the replica has a start permit.
    Waiting,
    Lost(Loss),
}

/// Starts a replica that is not running, unless it must wait or is lost.
///
/// Until the catalog is current, it may be older than what an earlier run of this server has acted
/// on. A partition that does not match such a catalog proves nothing, so the replica waits.
pub(super) fn launch(
    shard: &mut Shard,
    feed: &FeedState,
    assignment: &Assignment,
    replica: &Replica,
) -> Run {
    let Member { replica: id, partition, .. } = replica.member;
    let wanted = Identity { group: assignment.group, replica: id, epoch: assignment.epoch };
    let stored = shard.store.partition(PartitionId(partition)).filter(Partition::is_durable);
    let lost = |loss| if feed.is_current { Run::Lost(loss) } else { Run::Waiting };
    let is_survivor = assignment.seed == Seed::Survivor(id);
    // Each pattern has the identity that is stored in the partition, if any, and the partition.
    match stored.map(|partition| (Groups::identity(&partition), partition)) {
        // The group is forced to continue from this replica, which has not entered the new epoch
        // yet. It may do so even if it is damaged.
        Some((old, partition)) if is_survivor && old.is_none_or(|old| old.epoch < wanted.epoch) => {
            match force(shard, wanted, &partition) {
                true => Run::Running(partition),
                false => Run::Lost(Loss::Wiped),
            }
        }
        Some((_, partition)) if partition.is_damaged() => Run::Lost(Loss::Damaged),
        Some((Some(old), partition)) if old == wanted => {
            start(shard, wanted, Vec::new(), partition)
        }
        // The partition holds the state of another replica or epoch.
        Some((Some(_), _)) => lost(Loss::Damaged),
        // In the remaining cases, there is no stored Raft state. `Deferred` means that the server
        // was offline when the replica was placed, and the controller has yet to issue a permit. A
        // survivor never starts empty, because the group is to continue from its data.
        Some((None, _)) | None if replica.permit == StartPermit::Deferred => Run::Waiting,
        Some((None, _)) | None
            if is_survivor || !may_start_empty(shard, feed, assignment, replica) =>
        {
            lost(Loss::Wiped)
        }
        Some((None, partition)) => start(shard, wanted, founders(assignment, replica), partition),
        None => {
            let partition = create(shard, PartitionId(partition), assignment.spec.durable);
            start(shard, wanted, founders(assignment, replica), partition)
        }
    }
}

/// Starts a stored partition as the only voter of a new epoch. Returns false if it is unusable.
pub(super) fn force(shard: &mut Shard, wanted: Identity, partition: &Partition) -> bool {
    let old = Groups::identity(partition);
    // If the partition's Raft state is invalid, starting it under a new id discards that state and
    // keeps the data.
    let blank = Identity { epoch: old.map_or(0, |old| old.epoch), ..wanted };
    let mut attempts = old.into_iter().chain([blank]);
    if !attempts
        .any(|identity| shard.groups.start(config(identity, Vec::new()), partition.clone()).is_ok())
    {
        return false;
    }
    shard.groups.force(wanted.group, wanted.replica, wanted.epoch);
    true
}

pub(super) fn config(identity: Identity, founders: Vec<Member>) -> ReplicaConfig {
    let Identity { group, replica, epoch } = identity;
    ReplicaConfig { group, replica, epoch, founders }
}

/// How much of the log a running replica has. `None` if it is of no use without a snapshot.
pub(super) fn running_position(shard: &Shard, assignment: &Assignment) -> Option<Position> {
    let status = shard.groups.status(assignment.group)?;
    let revision = assignment.revision;
    if status.role == Role::Joining {
        let last = shard.groups.fallback(assignment.group)?;
        return Some(Position { last, revision, ..Position::default() });
    }
    Some(Position {
        last: status.persisted,
        applied: status.applied,
        revision,
        voters: status.voters,
    })
}

/// How much of the log a damaged replica has. `None` if nothing usable is left of it.
pub(super) fn stored_position(
    shard: &Shard,
    member: Member,
    assignment: &Assignment,
) -> Option<Position> {
    let Assignment { epoch, revision, .. } = *assignment;
    let partition = shard.store.partition(PartitionId(member.partition))?;
    let index = partition.last_index().max(partition.applied());
    let term = partition.term(index).unwrap_or_else(|| partition.annotation().term);
    let has_state = index > 0 && !partition.has_partial_snapshot();
    // A stored epoch above the assignment's `epoch` means that the catalog has forgotten that
    // epoch. This happens in a rescue. The replica's terms cannot be compared with the other
    // replicas' terms, so term 0 makes it the last choice as a survivor.
    let is_foreign = Groups::identity(&partition).is_some_and(|stored| stored.epoch > epoch);
    let term = if is_foreign { 0 } else { term };
    has_state.then(|| Position { last: (term, index), revision, ..Position::default() })
}

/// Whether a replica without a partition may start empty, because its group is not known to rely on
/// any state that it had.
fn may_start_empty(
    shard: &Shard,
    feed: &FeedState,
    assignment: &Assignment,
    replica: &Replica,
) -> bool {
    // A server may crash after an assignment has committed and before it has created its replica.
    // If a majority did so, calling their replicas lost would leave the new group without a quorum.
    let is_forming = assignment.spec.durable && !assignment.is_formed;
    let is_permitted = match replica.permit {
        StartPermit::Boot(boot) => boot == shard.options.boot_id || (is_forming && feed.is_current),
        StartPermit::AnyBoot => feed.is_current,
        StartPermit::Deferred | StartPermit::Spent => false,
    };
    // A catalog that was rescued continues from a copy that may be outdated, and may show a permit
    // that was withdrawn since. So the permit counts only if the catalog has had no rescue since it
    // issued this partition id.
    feed.ids.is_current(replica.member.partition) && is_permitted
}

/// The initial voters of a group that starts empty. The list is empty for a replica that is not
/// among them, which learns the membership from its leader.
fn founders(assignment: &Assignment, replica: &Replica) -> Vec<Member> {
    match &assignment.seed {
        Seed::Founders(founders) if founders.contains(&replica.member) => founders.clone(),
        Seed::Founders(_) | Seed::Survivor(_) => Vec::new(),
    }
}

fn create(shard: &mut Shard, id: PartitionId, is_durable: bool) -> Partition {
    if is_durable {
        return shard.store.create(id);
    }
    let partition = Partition::volatile(id);
    shard.store.attach(&partition);
    partition
}

fn start(
    shard: &mut Shard,
    identity: Identity,
    founders: Vec<Member>,
    partition: Partition,
) -> Run {
    match shard.groups.start(config(identity, founders), partition.clone()) {
        Ok(()) => Run::Running(partition),
        Err(_) => Run::Lost(Loss::Damaged),
    }
}
