//! Tells the metadata leader what this server's abandoned replicas hold.
//!
//! An abandoned replica may have the only copy of acknowledged writes, so its partition is kept.
//! Only its own server can look into that partition. The metadata leader uses the report to decide
//! whether to forget the replica, restore it, or leave the choice to an operator.
//!
//! A stream's assignment has a record for each abandoned replica, with the last epoch in which the
//! replica took part, and a `Standing`, which says why the replica is kept.

use ringmesh_storage::{Partition, PartitionId};

use super::shard::Shard;
use crate::catalog::{Abandoned, Assignment, Standing};
use crate::group::Groups;
use crate::protocol::{Finding, Report};

/// The report that this shard should send about one of its abandoned replicas. `None` if the report
/// would not change the catalog.
pub(super) fn inspect(
    shard: &Shard,
    assignment: &Assignment,
    record: &Abandoned,
) -> Option<Report> {
    let Abandoned { member, epoch, standing, .. } = *record;
    let stored = shard.store.partition(PartitionId(member.partition)).filter(may_have_messages);
    // A partition stores the epoch of its replica. If that is later than the record's epoch, the
    // replica has taken part in an epoch that the catalog has lost.
    let finding = match stored.as_ref().map(Groups::identity) {
        None => Finding::Nothing,
        Some(Some(identity)) if identity.epoch > epoch => Finding::LaterEpoch,
        Some(_) => Finding::Messages,
    };
    // What the metadata leader would do with the report:
    //
    // - `Nothing`: it forgets the empty replica.
    // - A `Blank` replica was believed to be empty. Messages make it `Awaited`.
    // - The group was believed to have all entries of a `Copied` replica. A later epoch disproves
    //   that. Otherwise the leader drops the copy, but only once the group has all its replicas
    //   again.
    // - In the other standings, the catalog already assumes that the replica has messages.
    let has_effect = match (finding, standing) {
        (Finding::Nothing, _) | (_, Standing::Blank) | (Finding::LaterEpoch, Standing::Copied) => {
            true
        }
        (Finding::Messages, Standing::Copied) => !assignment.is_reconfiguring(),
        (_, Standing::Awaited | Standing::Conflicting | Standing::GivenUp) => false,
    };
    has_effect.then_some(Report::Found { partition: member.partition, epoch, finding })
}

/// Whether a message was ever appended to the state of a partition.
pub(super) fn was_written(partition: &Partition) -> bool {
    partition.totals().last_time != 0
}

/// Like [`was_written`], for a partition on which no replica runs. Nothing applies the log of such
/// a partition, so its unapplied entries count as messages, and so does damage.
pub(super) fn may_have_messages(partition: &Partition) -> bool {
    was_written(partition) || partition.last_index() > partition.applied() || partition.is_damaged()
}
