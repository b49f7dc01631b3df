//! Keeps track of the replicas that a group has left behind, and continues from such a replica if
//! it returns.
//!
//! A volume that is not mounted looks exactly like a replaced disk. When the only replica of a
//! stream is missing, the stream restarts empty in a new epoch, and that must be reversible. So the
//! old replica is recorded as abandoned, and the new history is blank until it has a message.
//!
//! For example, a server starts without its volume, and stream S restarts empty. The operator
//! mounts the volume and restarts the server. If nobody has published to S meanwhile, S continues
//! from the old replica, and nothing is lost. Otherwise S has two histories that use the same
//! sequences. That is a *conflict*: both are kept, and an operator chooses.
//!
//! An abandoned replica's `Standing` says why it is kept, and so what happens when it returns:
//!
//! - `Blank`: no message was reported for the replica. It is deleted if it proves to be empty.
//! - `Copied`: the group has all its committed entries. It is deleted once the group is rebuilt.
//! - `Awaited`: the group has continued without the replica, and no operator has agreed to that.
//! - `Conflicting`: the replica and the group each have messages that the other lacks.
//! - `GivenUp`: an operator has let the group continue without it, or it has diverged.

use super::Controller;
use crate::catalog::{
    Abandoned, Assignment, DataLoss, Loss, Phase, Replica, Seed, Stage, Standing,
};
use crate::epoch::Cause;
use crate::group::{GroupId, Member, ReplicaId};
use crate::node::Error;
use crate::protocol::{Action, Decision, Finding};

impl Controller<'_> {
    /// Raises the group's epoch, and records the durable replicas for which `keeps` is true as
    /// abandoned. The other replicas are deleted once the caller has replaced them.
    pub(super) fn begin_epoch(
        &self,
        assignment: &mut Assignment,
        cause: Cause,
        standing: Standing,
        keeps: impl Fn(&Replica) -> bool,
    ) {
        assert_eq!(
            standing == Standing::Copied,
            cause.is_lossless(),
            "a copied replica is deleted"
        );
        cause.record();
        if standing != Standing::Copied {
            // Some replicas were to be deleted because the current history has all their entries.
            // That history may end here, so they must be kept.
            assignment.change_standing(Standing::Copied, Standing::GivenUp);
        }
        if assignment.spec.durable {
            let standing = if assignment.is_blank { Standing::Blank } else { standing };
            self.abandon(assignment, standing, keeps);
        }
        assignment.epoch = self.next_version(assignment.epoch);
        // The old epoch's state ends with it: the reconfiguration that a user could cancel
        // (`origin`), an operator's consent to continue without a majority (`may_force`), and the
        // status flags.
        assignment.origin = None;
        assignment.may_force = false;
        assignment.is_blocked = false;
        assignment.is_restored = false;
    }

    /// Records the replicas for which `keeps` is true as abandoned, unless they are already.
    pub(super) fn abandon(
        &self,
        assignment: &mut Assignment,
        standing: Standing,
        keeps: impl Fn(&Replica) -> bool,
    ) {
        let kept = assignment.replicas.iter().filter(|replica| keeps(replica));
        let records = kept.filter(|replica| !assignment.has_abandoned(replica)).map(|replica| {
            let server = self.catalog().server(replica.member.node);
            Abandoned {
                member: replica.member,
                server: server.map(|server| server.profile.name.clone()).unwrap_or_default(),
                standing,
                epoch: assignment.epoch,
                data_loss: assignment.data_loss,
            }
        });
        let records: Vec<_> = records.collect();
        assignment.abandoned.extend(records);
    }

    /// Marks a divergent replica as damaged, so that it is replaced, and also as abandoned, so that
    /// its data is kept. It may be the only copy of acknowledged writes. Returns false if there is
    /// nothing to change.
    pub(super) fn abandon_divergent(&self, assignment: &mut Assignment, id: ReplicaId) -> bool {
        let mut intact = assignment.replicas.iter_mut().filter(|replica| replica.loss.is_none());
        let Some(replica) = intact.find(|replica| replica.member.replica == id) else {
            return false;
        };
        replica.loss = Some(Loss::Damaged);
        self.abandon(assignment, Standing::GivenUp, |replica| replica.member.replica == id);
        assignment.data_loss = Some(DataLoss::Diverged);
        // If an operator has agreed that the group may continue without its majority, that consent
        // covered only the losses known at the time.
        assignment.may_force = false;
        true
    }

    /// Whether a replica's data is out of reach, and may yet come back.
    pub(super) fn is_away(&self, replica: &Replica) -> bool {
        replica.loss == Some(Loss::Removed) || !self.is_on_online_server(&replica.member)
    }

    fn is_on_online_server(&self, member: &Member) -> bool {
        self.peers.is_online(member.node)
            && self.catalog().server(member.node).is_some_and(|server| !server.is_gone)
    }

    /// Whether an abandoned replica is back, and needs [`review_abandoned`](Self::review_abandoned)
    /// either to continue the group from it or to record a conflict.
    pub(super) fn has_returned(&self, assignment: &Assignment) -> bool {
        assignment.abandoned.iter().any(|record| {
            let is_undecided = record.standing == Standing::Awaited
                || (record.standing == Standing::Conflicting && assignment.is_blank);
            is_undecided && self.is_on_online_server(&record.member)
        })
    }

    /// Continues the group from an abandoned replica that is back, if that discards nothing.
    /// Returns whether it has done so.
    ///
    /// Nothing is discarded if the current history has no message, or if the group has lost its
    /// current replicas and `would_restart_empty` otherwise.
    pub(super) fn review_abandoned(
        &mut self,
        assignment: &mut Assignment,
        would_restart_empty: bool,
    ) -> bool {
        let is_candidate = |record: &&Abandoned| match record.standing {
            Standing::Awaited | Standing::Conflicting => assignment.is_blank || would_restart_empty,
            // The replica seemed empty, but may have messages whose report never reached the
            // catalog. It is still better than nothing.
            Standing::Blank => would_restart_empty,
            Standing::Copied | Standing::GivenUp => false,
        };
        let present =
            assignment.abandoned.iter().filter(|record| self.is_on_online_server(&record.member));
        // Prefer a replica that is known to have messages, and among those the newest epoch.
        let best = present
            .filter(is_candidate)
            .max_by_key(|record| (record.standing != Standing::Blank, record.epoch))
            .cloned();
        if let Some(record) = &best {
            tracing::warn!(
                "JetStream stream {assignment} continues from its replica on '{}', which is back",
                record.server
            );
            self.continue_from(assignment, record, Cause::Returned);
        }
        // A replica that is still awaited becomes a conflict if its server is back, because the
        // group has not continued from it. It also does if it is newer than the replica that we
        // have just continued from: with epoch 1 restored, an absent replica of epoch 2 has other
        // messages under the same sequences.
        let returned = best.as_ref().filter(|best| best.standing != Standing::Blank);
        for record in &mut assignment.abandoned {
            let is_later = returned.is_some_and(|returned| record.epoch > returned.epoch);
            if record.standing == Standing::Awaited
                && (is_later || self.is_on_online_server(&record.member))
            {
                record.standing = Standing::Conflicting;
            }
        }
        best.is_some()
    }

    /// Makes an abandoned replica the only replica of a new epoch. The current replicas are
    /// abandoned, and stay awaited unless an operator has chosen against them.
    fn continue_from(&mut self, assignment: &mut Assignment, from: &Abandoned, cause: Cause) {
        let standing = if cause == Cause::Restored { Standing::GivenUp } else { Standing::Awaited };
        assignment.abandoned.retain(|record| record.member != from.member);
        self.begin_epoch(assignment, cause, standing, |replica| {
            replica.may_have_data() || self.is_away(replica)
        });
        // The replica keeps its server and partition, but gets a new id, as ids are never reused.
        let member = Member { replica: ReplicaId(self.allocate(0)), ..from.member };
        let permit = self.permit_on(member.node);
        assignment.replicas = vec![Replica { member, stage: Stage::Member, loss: None, permit }];
        assignment.seed = Seed::Survivor(member.replica);
        assignment.data_loss = from.data_loss;
        assignment.is_formed = true;
        assignment.is_blank = from.standing == Standing::Blank;
        assignment.is_restored = true;
    }

    /// Resolves a conflict in favour of the current history. The replicas with other histories stay
    /// on their disks.
    pub(crate) fn keep_current(&mut self, group: GroupId) -> Result<(), Error> {
        let mut assignment = self.assignment(group)?;
        if assignment.has_conflict() {
            assignment.change_standing(Standing::Conflicting, Standing::GivenUp);
            assignment.data_loss.get_or_insert(DataLoss::Forced);
            self.save(assignment);
        }
        Ok(())
    }

    /// Carries out what an operator has decided while a server was stopped. That server repeats the
    /// decision until the catalog shows its effect, so a decision that is no longer pending is
    /// ignored.
    pub(super) fn handle_decision(&mut self, decision: Decision) {
        if !decision.is_pending(self.catalog()) {
            return;
        }
        let Decision { group, member, action } = decision;
        let current = self.assignment(group).ok();
        let (mut assignment, is_restored) = match (action, current) {
            (Action::Discard { .. }, Some(assignment)) => (assignment, false),
            (Action::Restore { .. } | Action::Adopt(_), Some(assignment)) => (assignment, true),
            (Action::Adopt(request), None) => {
                let version = self.next_version(0);
                (Assignment { version, ..Assignment::new(group, *request) }, true)
            }
            (Action::Restore { .. } | Action::Discard { .. }, None) => return,
        };
        if is_restored {
            let mut header = self.catalog().header().clone();
            // The catalog may never have known this partition. Its id must count as allocated, so
            // that the partition is deleted with its group.
            header.ids.adopt(member.partition);
            header.phase = Phase::Used;
            self.table.put_header(header);
            // `continue_from` takes a record, which a partition unknown to the catalog does not
            // have. It reads only `member`, `standing` and `data_loss`.
            let from = Abandoned {
                member,
                server: String::new(),
                standing: Standing::GivenUp,
                epoch: assignment.epoch,
                data_loss: Some(DataLoss::Forced),
            };
            self.continue_from(&mut assignment, &from, Cause::Restored);
            assignment.change_standing(Standing::Conflicting, Standing::GivenUp);
        } else {
            assignment.abandoned.retain(|record| record.member != member);
        }
        self.review(assignment);
    }
}

/// Records that the history of `epoch` has a message.
pub(super) fn on_written(assignment: &mut Assignment, epoch: u64) {
    assignment.is_blank &= epoch != assignment.epoch;
    for record in &mut assignment.abandoned {
        if record.epoch == epoch && record.standing == Standing::Blank {
            record.standing = Standing::Awaited;
        }
    }
}

/// Applies a server's report on a partition that was abandoned in `epoch`, and drops the
/// partition's record if it need not be kept any more.
///
/// The report says that the partition has never had a message (`Nothing`), that it has `Messages`,
/// or that it has continued in a `LaterEpoch`, which the catalog has lost.
pub(super) fn on_finding(
    assignment: &mut Assignment,
    partition: u64,
    epoch: u64,
    finding: Finding,
) {
    let is_rebuilt = !assignment.is_reconfiguring();
    assignment.abandoned.retain_mut(|record| {
        if (record.member.partition, record.epoch) != (partition, epoch) {
            return true;
        }
        match (finding, record.standing) {
            (Finding::Nothing, _) => return false,
            (Finding::Messages, Standing::Copied) => return !is_rebuilt,
            (Finding::Messages | Finding::LaterEpoch, Standing::Blank) => {
                record.standing = Standing::Awaited;
            }
            (Finding::LaterEpoch, Standing::Copied) => record.standing = Standing::Conflicting,
            (_, Standing::Awaited | Standing::Conflicting | Standing::GivenUp) => {}
        }
        true
    });
}
