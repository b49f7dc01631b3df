//! Recovers groups that have lost so many replicas that Raft cannot replace them.
//!
//! While an assignment has lost replicas, the controller *probes* the intact and the damaged
//! replicas: it asks each how much of the log it has. When all have responded, `judge` decides:
//!
//! - If the intact replicas are still a quorum, Raft replaces the lost replicas by itself.
//! - If at least half of the voters are intact, one of them has every committed entry. The group is
//!   forced: it starts a new epoch with the most advanced of them as its only voter, and loses
//!   nothing.
//! - Otherwise, forcing may lose writes. It happens only if those writes exist nowhere any more,
//!   because the group is volatile or its only replica is damaged, or if an operator has accepted
//!   the loss. If no replica has any data, the group restarts empty instead.
//! - In all other cases the group is blocked, because the replicas that seem lost may be on volumes
//!   that are just not mounted.
//!
//! For example, a file stream with two replicas loses one. Every commit needed both, so the other
//! has everything, and the stream continues. A file stream with three replicas that loses two is
//! blocked: those two may have committed a write that the third has never seen.
//!
//! A replica that is *unsure*, because it has crashed with unsynced writes, counts as intact only
//! if all voters are. It can still be the survivor. If an operator has given up the other voters
//! and a majority remains, that majority elects its latest log by itself. A new epoch would choose
//! the same log, but would copy it again beside each intact copy.
//!
//! A replica that does not respond is awaited, unless it has never started, or `takeover` can prove
//! that a volatile group does not need it.
//!
//! Forcing destroys no intact copy. The other replicas rejoin the group with the messages that they
//! have, except for complete copies on disk, which are abandoned until the group is rebuilt.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringmesh_ring::Time;

use super::Controller;
use super::plan::target_nodes;
use super::takeover::may_need_takeover;
use crate::catalog::{
    Assignment, DataLoss, Loss, Replica, Seed, Stage, Standing, StartPermit, shard_of,
};
use crate::epoch::Cause;
use crate::group::{Address, Evidence, GroupId, LAST_RESORT, Member, NodeId, ReplicaId};
use crate::node::{Wait, WaitCause};
use crate::protocol::Position;

/// The groups that have lost replicas.
#[derive(Debug, Default)]
pub(super) struct Recoveries {
    rounds: BTreeMap<GroupId, Round>,
    timers: BTreeSet<(Time, GroupId)>,
}

/// The responses to the latest probes of one group, and when to probe again.
#[derive(Debug)]
struct Round {
    due: Time,
    positions: Positions,
    /// The replicas whose latest response has said that they are unsure.
    unsure: BTreeSet<ReplicaId>,
    /// The responses to inquiries, which hold only for the assignment's `revision`.
    evidence: BTreeMap<ReplicaId, Evidence>,
    revision: u64,
}

/// How much of the log each replica has reported; `None` if it has no usable state. A replica that
/// has not responded has no entry.
type Positions = BTreeMap<ReplicaId, Option<Position>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The group can recover by itself, or a response is missing.
    Wait,
    /// The lost replicas must return, or an operator must accept the loss.
    Blocked,
    /// Abandon the replicas that an operator has given up, so that the others elect a leader.
    Elect,
    /// Start a new epoch with `survivor` as its only voter.
    Force {
        survivor: ReplicaId,
        cause: Cause,
    },
    RestartEmpty,
}

impl Recoveries {
    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.timers.first().map(|(due, _)| *due)
    }

    /// Discards the responses so far, and probes again at `due`.
    fn schedule(&mut self, group: GroupId, due: Time) {
        let new = || Round {
            due,
            positions: Positions::new(),
            unsure: BTreeSet::new(),
            evidence: BTreeMap::new(),
            revision: 0,
        };
        let round = self.rounds.entry(group).or_insert_with(new);
        self.timers.remove(&(round.due, group));
        self.timers.insert((due, group));
        round.due = due;
        round.positions.clear();
        round.unsure.clear();
        round.evidence.clear();
    }

    pub(super) fn set_unsure(&mut self, group: GroupId, replica: ReplicaId, is_unsure: bool) {
        // The recovery may have ended since the probe.
        let Some(round) = self.rounds.get_mut(&group) else { return };
        if is_unsure {
            round.unsure.insert(replica);
        } else {
            round.unsure.remove(&replica);
        }
    }

    /// The evidence that this round has collected under the assignment's revision.
    pub(super) fn evidence(
        &mut self,
        assignment: &Assignment,
    ) -> Option<&mut BTreeMap<ReplicaId, Evidence>> {
        let round = self.rounds.get_mut(&assignment.group)?;
        if std::mem::replace(&mut round.revision, assignment.revision) != assignment.revision {
            round.evidence.clear();
        }
        Some(&mut round.evidence)
    }

    pub(super) fn is_scheduled(&self, group: GroupId) -> bool {
        self.rounds.contains_key(&group)
    }

    pub(super) fn cancel(&mut self, group: GroupId) {
        if let Some(round) = self.rounds.remove(&group) {
            self.timers.remove(&(round.due, group));
        }
    }
}

impl Controller<'_> {
    /// Schedules probes if the group may need a recovery, and cancels them otherwise.
    pub(super) fn track_recovery(&mut self, assignment: &Assignment) {
        let lost = assignment.replicas.iter().filter(|replica| replica.loss.is_some()).count();
        let former =
            assignment.replicas.iter().filter(|replica| replica.stage != Stage::Joining).count();
        if !self.may_need_recovery(assignment) {
            return self.state.recoveries.cancel(assignment.group);
        }
        // If only a minority is lost, Raft normally replaces it before the first probe is due.
        // Replicas that are still joining do not count towards the size of the group.
        let delay = if 2 * lost >= former { Duration::ZERO } else { PROBE_INTERVAL };
        self.state.recoveries.schedule(assignment.group, self.now + delay);
    }

    fn may_need_recovery(&self, assignment: &Assignment) -> bool {
        assignment.has_losses() || self.awaits_departed(assignment) || may_need_takeover(assignment)
    }

    /// Queues the probes that are due, and schedules their repetition.
    pub(super) fn poll_recoveries(&mut self) {
        for _ in 0..PROBES_PER_TURN {
            let next = self.state.recoveries.timers.first().copied();
            let Some((_, group)) = next.filter(|(due, _)| *due <= self.now) else { return };
            // No review follows if a departed server returns and its replica can stay.
            let assignment =
                self.catalog().get(group).filter(|assignment| self.may_need_recovery(assignment));
            let Some(assignment) = assignment.cloned() else {
                self.state.recoveries.cancel(group);
                continue;
            };
            self.state.recoveries.schedule(group, self.now + PROBE_INTERVAL);
            for member in assignment
                .replicas
                .iter()
                .filter(|replica| replica.may_have_data())
                .map(|replica| replica.member)
            {
                let Some(server) = self.catalog().server(member.node) else { continue };
                let to =
                    Address { node: member.node, shard: shard_of(member.partition, server.shards) };
                self.state.probes.entry(to).or_default().push((group, member.replica));
            }
            self.begin_takeover(&assignment);
        }
    }

    /// Records the response of replica `id` to a probe, and carries out the verdict if there is
    /// one.
    pub(super) fn on_position(
        &mut self,
        current: &Assignment,
        id: ReplicaId,
        position: Option<Position>,
    ) {
        let Some(round) = self.state.recoveries.rounds.get_mut(&current.group) else { return };
        // A replica that has not heard of a removal may still acknowledge the entries of the
        // removed member, so its log may grow beyond this position.
        let is_provisional = current.removed_replicas().next().is_some()
            && position.as_ref().is_some_and(|position| position.revision != current.revision);
        if is_provisional || !current.replica(id).is_some_and(Replica::may_have_data) {
            return;
        }
        round.positions.insert(id, position);
        // A group is also probed if a server has departed, or if it may need a takeover. Without a
        // lost replica, there is nothing to recover from.
        if self.give_up_departed(current) || !current.has_losses() {
            return;
        }
        let mut assignment = current.clone();
        let nodes = target_nodes(current);
        match self.verdict(current) {
            Verdict::Wait => return,
            Verdict::Blocked if current.is_blocked => return,
            Verdict::Blocked => {
                let lost = current.replicas.iter().filter(|replica| replica.loss.is_some());
                let servers = lost.filter_map(|replica| self.catalog().server(replica.member.node));
                let wait = Wait::new(WaitCause::Lost, servers.map(|server| &*server.profile.name));
                tracing::error!("JetStream stream {current} {wait}");
                assignment.is_blocked = true;
                return self.save(assignment);
            }
            Verdict::Elect => return self.abandon_given_up(assignment),
            // If a replica of an earlier epoch is back with its data, the group continues from that
            // replica instead of restarting empty.
            Verdict::RestartEmpty if self.review_abandoned(&mut assignment, true) => {
                return self.review(assignment);
            }
            // Every replica is leaving the group, so there is no server to restart it on.
            Verdict::RestartEmpty if nodes.is_empty() => return,
            Verdict::RestartEmpty => self.restart_empty(&mut assignment, &nodes),
            Verdict::Force { survivor, cause } => {
                let is_departure =
                    cause == Cause::HalfIntact && self.has_given_up_departed(current);
                let cause = if is_departure { Cause::Departed } else { cause };
                self.force_onto(&mut assignment, survivor, cause);
            }
        }
        self.state.recoveries.cancel(current.group);
        self.save(assignment);
    }

    /// Lets a group elect a leader without the replicas that an operator has given up. Those may
    /// have the only copy of a write, so they are abandoned, or their servers would delete them.
    fn abandon_given_up(&mut self, mut assignment: Assignment) {
        let known = assignment.abandoned.len();
        self.abandon(&mut assignment, Standing::GivenUp, |replica| self.is_out_of_reach(replica));
        // The probes go on during the election, and repeat the verdict.
        if assignment.abandoned.len() == known && !assignment.is_blocked {
            return;
        }
        tracing::error!(
            "JetStream stream {assignment} continues without the replicas that were given up. If \
             its other servers have lost power, it may have lost messages"
        );
        assignment.change_standing(Standing::Copied, Standing::GivenUp);
        assignment.data_loss = Some(DataLoss::Forced);
        assignment.is_blocked = false;
        self.save(assignment);
    }

    /// Whether a replica is lost, and its data is in a store that no probe reaches.
    fn is_out_of_reach(&self, replica: &Replica) -> bool {
        !replica.may_have_data() && self.is_away(replica)
    }

    /// Whether the positions of the running round show that `assignment` has no quorum, but a
    /// survivor with every commit.
    pub(super) fn has_lossless_recovery(&self, assignment: &Assignment) -> bool {
        matches!(self.verdict(assignment), Verdict::Force { cause, .. } if cause.is_lossless())
    }

    fn verdict(&self, assignment: &Assignment) -> Verdict {
        let round = &self.state.recoveries.rounds[&assignment.group];
        let unstarted = self.unstarted_replicas(assignment);
        let given_up = (assignment.replicas.iter())
            .filter(|replica| assignment.may_force && self.is_out_of_reach(replica));
        let given_up: Vec<_> = given_up.map(|replica| replica.member.replica).collect();
        judge(assignment, round, &unstarted, &given_up, self.lost_servers(assignment))
    }

    /// The replicas whose servers have been offline since their placement, so that they have no
    /// data. A restored survivor has data without a permit, and a rescued catalog may have
    /// forgotten a permit.
    fn unstarted_replicas(&self, assignment: &Assignment) -> Vec<ReplicaId> {
        let unstarted = assignment.replicas.iter().filter(|replica| {
            replica.permit == StartPermit::Deferred
                && assignment.seed != Seed::Survivor(replica.member.replica)
                && self.catalog().header().ids.is_current(replica.member.partition)
        });
        unstarted.map(|replica| replica.member.replica).collect()
    }

    /// The number of servers that have lost a replica. A server that was wiped twice has had
    /// several node ids, so servers are counted by name.
    fn lost_servers(&self, assignment: &Assignment) -> usize {
        let lost = assignment.replicas.iter().filter(|replica| replica.loss.is_some());
        let names = lost.map(|replica| {
            let server = self.catalog().server(replica.member.node);
            server.map(|server| &server.profile.name).ok_or(replica.member.node)
        });
        names.collect::<BTreeSet<_>>().len()
    }

    /// Begins a new epoch with empty replicas on `nodes`. `may_force` in the assignment says that
    /// an operator has accepted the loss; without it, a file stream gets here only if it is
    /// unreplicated.
    pub(super) fn restart_empty(&mut self, assignment: &mut Assignment, nodes: &[NodeId]) {
        assert!(assignment.may_restart_empty(), "{assignment} needs an operator's consent");
        if assignment.spec.durable && assignment.may_force {
            tracing::error!(
                "JetStream stream {assignment} has lost all replicas, and restarts empty"
            );
        } else if assignment.spec.durable {
            tracing::error!(
                "JetStream stream {assignment} has lost its only replica, and restarts empty. If \
                 its volume is only missing, start its server with that volume"
            );
        } else if !assignment.is_unreplicated() {
            tracing::error!(
                "JetStream stream {assignment} has lost all its copies in memory, and restarts \
                 empty. In a rolling restart, wait for /healthz before stopping the next server"
            );
        }
        self.abandon_replicas(assignment, Cause::Emptied, &[]);
        self.found(assignment, nodes);
        self.refill_later(assignment);
        assignment.is_blank = assignment.spec.durable;
        assignment.data_loss = assignment.spec.durable.then_some(DataLoss::Emptied);
    }

    /// Makes `survivor` the only voter of a new epoch, under a new id. The other intact replicas
    /// rejoin under new ids, and the servers that then lack a replica get an empty replica.
    pub(super) fn force_onto(
        &mut self,
        assignment: &mut Assignment,
        survivor: ReplicaId,
        cause: Cause,
    ) {
        let mut replica = assignment.replica(survivor).expect("it has responded").clone();
        let is_lossless = cause.is_lossless();
        assert!(!is_lossless || replica.loss.is_none(), "a damaged replica may lack commits");
        assert!(
            is_lossless || assignment.may_restart_empty(),
            "{assignment} may lose writes only with an operator's consent"
        );
        let mut nodes = target_nodes(assignment);
        if nodes.is_empty() {
            nodes.push(replica.member.node);
        }
        assignment.replicas.retain(|other| other.member.replica != survivor);
        // A durable replica is unusable while it installs a snapshot, and has no fallback. So a
        // complete copy on disk stays as it is, and its server gets a second partition.
        let positions = &self.state.recoveries.rounds[&assignment.group].positions;
        let is_durable = assignment.spec.durable;
        if !is_durable && !is_lossless {
            match positions.get(&survivor) {
                Some(Some(Position { last: LAST_RESORT, .. })) => tracing::error!(
                    "JetStream stream {assignment} continues from an incomplete copy in memory, \
                     and may have lost any of its messages"
                ),
                Some(_) | None => tracing::warn!(
                    "JetStream stream {assignment} continues from one copy in memory, and may have \
                     lost its last messages"
                ),
            }
        }
        let rejoins = |other: &mut Replica| {
            let is_partial = positions.get(&other.member.replica) == Some(&None);
            // A damaged survivor already has a replacement on its own server, and a server runs
            // only one replica of a group.
            other.member.node != replica.member.node
                && other.loss.is_none()
                && (!is_durable || (is_partial && other.stage != Stage::Leaving))
        };
        let rejoining: Vec<_> = assignment.replicas.extract_if(.., rejoins).collect();
        let copies = assignment.replicas.iter().filter(|other| {
            other.loss.is_none() && matches!(positions.get(&other.member.replica), Some(Some(_)))
        });
        let copies: Vec<_> = copies.map(|other| other.member).collect();
        self.abandon_replicas(assignment, cause, &copies);
        if assignment.spec.durable && !is_lossless {
            tracing::error!(
                "JetStream stream {assignment} continues from one replica, and may have lost messages"
            );
            assignment.data_loss = Some(DataLoss::Forced);
        }
        replica.member.replica = ReplicaId(self.allocate(0));
        replica.stage = Stage::Member;
        replica.loss = None;
        assignment.seed = Seed::Survivor(replica.member.replica);
        assignment.replicas = vec![replica];
        for mut other in rejoining {
            other.member.replica = ReplicaId(self.allocate(0));
            other.stage = Stage::Joining;
            assignment.replicas.push(other);
        }
        self.retarget(assignment, &nodes);
        self.refill_later(assignment);
    }

    /// Schedules another scan of the groups if a new epoch begins with too few replicas. A server
    /// gets no new replica while its old replica is leaving. The epoch may just have dropped that
    /// old replica, so the next scan can use the server.
    fn refill_later(&mut self, assignment: &Assignment) {
        self.state.needs_scan |= assignment.target().count() < assignment.spec.replicas;
    }

    /// Begins a new epoch without the assignment's replicas. Some of them are abandoned. Those are:
    ///
    /// - replicas that we could not ask, because they are offline or were removed;
    /// - damaged replicas that were passed over, for a better survivor or by an operator;
    /// - the intact and complete `copies` besides the survivor, because the survivor may fail or
    ///   turn out corrupt before the group is rebuilt.
    fn abandon_replicas(&self, assignment: &mut Assignment, cause: Cause, copies: &[Member]) {
        let standing = match (cause.is_lossless(), assignment.may_force) {
            (true, _) => Standing::Copied,
            (false, true) => Standing::GivenUp,
            (false, false) => Standing::Awaited,
        };
        self.begin_epoch(assignment, cause, standing, |replica| {
            // `Awaited` means that writes may be lost and no operator has agreed. The epoch then
            // begins only if the damaged replicas have no data left, so they need not be kept.
            let is_passed_over =
                standing != Standing::Awaited && replica.loss == Some(Loss::Damaged);
            is_passed_over || copies.contains(&replica.member) || self.is_away(replica)
        });
        // Whatever else is lost, the survivor's log is at least as recent as these copies.
        for record in &mut assignment.abandoned {
            if record.standing == Standing::GivenUp && copies.contains(&record.member) {
                record.standing = Standing::Copied;
            }
        }
    }
}

/// Decides how a group with lost replicas continues, given the responses to the probes.
/// `lost_servers` is the number of servers that have lost a replica of it.
fn judge(
    assignment: &Assignment,
    Round { positions, unsure, .. }: &Round,
    unstarted: &[ReplicaId],
    given_up: &[ReplicaId],
    lost_servers: usize,
) -> Verdict {
    let replicas = &assignment.replicas;
    // We wait for every response. A silent replica may be the only replica with an acknowledged
    // write.
    if replicas
        .iter()
        .filter(|replica| !unstarted.contains(&replica.member.replica))
        .any(|replica| replica.may_have_data() && !positions.contains_key(&replica.member.replica))
    {
        return Verdict::Wait;
    }
    let states = || positions.iter().filter_map(|(id, position)| Some((*id, position.as_ref()?)));
    let is_intact =
        |id: &ReplicaId| assignment.replica(*id).is_some_and(|replica| replica.loss.is_none());
    // The fallback if no lossless recovery is possible: the replica with the latest log entry, even
    // if it is damaged. An intact replica wins a tie.
    let Some((survivor, _)) = states().max_by_key(|(id, position)| (position.last, is_intact(id)))
    else {
        // No replica has any data. The replicas that are not lost are then replacements, which have
        // not received anything yet.
        return if assignment.may_restart_empty() {
            Verdict::RestartEmpty
        } else {
            Verdict::Blocked
        };
    };
    // A founder is a voter even before it has started. A durable group waits for its vote, because
    // the alternative needs an operator.
    let can_vote =
        |id: &&ReplicaId| is_intact(id) && (assignment.spec.durable || !unstarted.contains(id));
    let is_sure = |id: &ReplicaId| !unsure.contains(id);
    let intact =
        |voters: &[ReplicaId]| voters.iter().filter(can_vote).filter(|id| is_sure(id)).count();
    // A replica that reports no voters needs a snapshot, and has only its fallback.
    let survivors =
        || states().filter(|(id, position)| is_intact(id) && !position.voters.incoming.is_empty());
    // The intact replica that has applied the most entries knows the most recent set of voters.
    let latest = survivors().max_by_key(|(_, position)| position.applied);
    if let Some((_, Position { voters, .. })) = latest {
        // Each set of voters still has an intact majority, or none is lost. So Raft can recover
        // alone.
        if voters.halves().all(|voters| 2 * intact(voters) > voters.len())
            || voters.halves().flatten().all(|id| can_vote(&id))
        {
            return Verdict::Wait;
        }
        // A voter with a partial snapshot cannot be elected, and may have data that the others
        // have forgotten. So the voters that remain must all be complete.
        let is_complete = |id: &&ReplicaId| survivors().any(|(survivor, _)| survivor == **id);
        if voters
            .halves()
            .all(|voters| 2 * voters.iter().filter(is_complete).count() > voters.len())
            && voters.halves().flatten().all(|id| is_complete(&id) || given_up.contains(id))
        {
            return Verdict::Elect;
        }
        // If at least half of a set's voters have survived, every majority includes a survivor. So
        // some survivor has every committed entry.
        let complete = |voters: &[ReplicaId]| {
            survivors().filter(|(id, _)| voters.contains(id) && is_sure(id)).count()
        };
        // The survivors may not have applied the latest membership change. Say a group has grown
        // from A and B to A, B and C, and then loses B and C. A may still report two voters, half
        // of which have survived, although B and C have committed entries without A. So we also
        // count against the configured `size`: at most half that many servers have lost a replica,
        // or at least half that many survivors stay in the group.
        let stays =
            |id: &ReplicaId| assignment.target().any(|replica| replica.member.replica == *id);
        let staying = survivors().filter(|(id, _)| stays(id)).count();
        let size = assignment.spec.replicas;
        if voters.halves().all(|voters| 2 * complete(voters) >= voters.len())
            && (2 * lost_servers <= size || 2 * staying >= size)
            && let Some((survivor, _)) = survivors().max_by_key(|(_, position)| position.last)
        {
            return Verdict::Force { survivor, cause: Cause::HalfIntact };
        }
    }
    // Forcing may lose writes now. That needs no operator if the writes cannot return: the damaged
    // survivor is the stream's only copy, or the stream was in memory.
    let is_only_copy =
        assignment.is_unreplicated() && !is_intact(&survivor) && states().count() == 1;
    let cause = if !assignment.spec.durable {
        Cause::BestCopy
    } else if is_only_copy {
        Cause::DamagedOnlyCopy
    } else if assignment.may_force {
        Cause::AcceptedLoss
    } else {
        return Verdict::Blocked;
    };
    Verdict::Force { survivor, cause }
}

const PROBE_INTERVAL: Duration = Duration::from_millis(500);
const PROBES_PER_TURN: usize = 256;
