//! Keeps the replicas of one shard in line with the catalog's committed assignments.
//!
//! Information flows both ways. Shard 0 feeds this shard the assignments that mention it, and
//! `reconcile` starts, replaces or stops the local replica to match. In return, the shard reports
//! what only it can know to the controller on the metadata leader: that a replica is lost, or that
//! a group has reached its target membership. A report is derived from the current state, and is
//! repeated until a new assignment shows its effect.
//!
//! For example, a stream moves away from this server. The first new assignment marks our replica as
//! leaving, and it keeps running. The group's leader changes the membership and reports that. The
//! next assignment no longer mentions us, so the replica stops, and its partition is *unclaimed*.
//!
//! The *sweep* deletes an unclaimed partition only if the catalog has issued its id, because then
//! its removal must have committed. Any other partition may belong to a stream that the catalog has
//! forgotten. It is kept, and reported as *unknown* if it may have messages.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use ringmesh_ring::Time;
use ringmesh_storage::{Partition, PartitionId};

use super::abandoned;
use super::launch::{self, Run};
use super::reports::{Reports, Topic};
use super::shard::Shard;
use super::{Event, StopReason, Unhealthy};
use crate::catalog::{Assignment, Loss, Replica, Seed, StartPermit, is_managed, shard_of};
use crate::group::{self, Address, DiskHealth, GroupId, Member, ReplicaId, Role, Target};
use crate::protocol::{Control, FeedState, Inquiry, Kind, Position, Report, Update};

/// The assignments that mention this shard.
#[derive(Debug)]
pub(super) struct Replicas {
    entries: BTreeMap<GroupId, Entry>,
    /// Assignments to reconcile. `None` means that the assignment was deleted.
    incoming: BTreeMap<GroupId, Option<Rc<Assignment>>>,
    /// How complete and how recent the assignments from shard 0 are.
    feed: FeedState,
    /// When the shard first caught up with a current catalog.
    synced_at: Option<Time>,
    /// The groups of the running replicas.
    running: BTreeMap<PartitionId, GroupId>,
    /// The running replicas of groups that lost their data and have restarted empty. The controller
    /// must be told of their first message, because from then on the old data cannot simply be
    /// restored.
    blank: BTreeSet<PartitionId>,
    /// Groups to reconcile again once the catalog is current: their replica is in [`Run::Waiting`],
    /// or they have an abandoned replica that we have not inspected yet.
    waiting: BTreeSet<GroupId>,
    /// Groups with a single replica that has started, but does not handle requests yet. Such a
    /// group needs no other server, so `is_recovered` waits for it.
    starting: BTreeSet<GroupId>,
    /// Hosted groups that are blocked, or have a server for only one of several replicas.
    depleted: BTreeSet<GroupId>,
    /// Stored partitions that no assignment mentions.
    unclaimed: BTreeSet<u64>,
    /// Stored partitions with messages whose ids the catalog has not issued.
    unknown: BTreeSet<u64>,
    needs_sweep: bool,
    /// The replicas that have stopped because their history differs from their leader's.
    diverged: BTreeSet<ReplicaId>,
    pub(super) reports: Reports,
}

#[derive(Debug)]
struct Entry {
    assignment: Rc<Assignment>,
    /// `None` if the shard only keeps the data of a lost replica.
    replica: Option<(Member, Run)>,
}

impl Replicas {
    pub(super) fn new(shard: &Shard) -> Self {
        let stored = shard.store.partitions().into_iter().map(|partition| partition.id().0);
        Self {
            entries: BTreeMap::new(),
            incoming: BTreeMap::new(),
            feed: FeedState::default(),
            synced_at: None,
            running: BTreeMap::new(),
            blank: BTreeSet::new(),
            waiting: BTreeSet::new(),
            starting: BTreeSet::new(),
            depleted: BTreeSet::new(),
            // The other partitions hold the server's identity and metadata. No assignment mentions
            // them, and they must never be swept.
            unclaimed: stored.filter(|id| is_managed(*id)).collect(),
            unknown: BTreeSet::new(),
            needs_sweep: false,
            diverged: BTreeSet::new(),
            reports: Reports::default(),
        }
    }

    pub(super) fn on_update(&mut self, update: Update) {
        self.incoming.extend(
            update.changes.into_iter().map(|(group, assignment)| (group, assignment.map(Rc::new))),
        );
        self.feed = update.state;
        // While assignments are missing, a partition that is in use could look unclaimed.
        self.needs_sweep = self.feed.is_complete;
        if self.feed.is_current {
            for group in std::mem::take(&mut self.waiting) {
                let assignment = self.entries.get(&group).map(|entry| Rc::clone(&entry.assignment));
                self.incoming.entry(group).or_insert(assignment);
            }
        }
    }

    pub(super) fn poll(&mut self, shard: &mut Shard) {
        for _ in 0..CHANGES_PER_TURN {
            let Some((group, assignment)) = self.incoming.pop_first() else { break };
            self.reconcile(shard, group, assignment);
        }
        if self.needs_sweep && self.incoming.is_empty() {
            self.sweep(shard);
        }
        self.reports.poll(shard);
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        let has_work = self.needs_sweep || !self.incoming.is_empty();
        if has_work { Some(Time::ZERO) } else { self.reports.next_deadline() }
    }

    pub(super) fn handle_event(&mut self, shard: &mut Shard, event: &group::Event) {
        let event = match *event {
            group::Event::Serving(group) => {
                self.starting.remove(&group);
                // The log that the replica has just applied may have had the group's first message,
                // which must be reported.
                self.report(shard, group);
                Event::Serving(group)
            }
            group::Event::Stopped(group) => {
                self.report(shard, group);
                Event::Stopped(group, StopReason::LeadershipLost)
            }
            group::Event::Draining(group) => Event::Draining(group),
            group::Event::Committed(group) => Event::Committed(group),
            group::Event::ReadConfirmed(group, read) => Event::ReadConfirmed(group, read),
            group::Event::FollowerReadConfirmed(group, read) => {
                Event::FollowerReadConfirmed(group, read)
            }
            group::Event::LeaderChanged(group, leader) => {
                Event::LeaderChanged(group, leader.map(|member| member.node))
            }
            group::Event::SpaceChanged(group) => Event::SpaceChanged(group),
            group::Event::QuorumLost(group) => Event::QuorumLost(group),
            group::Event::TargetReached(group) | group::Event::MembersHeard(group) => {
                return self.report(shard, group);
            }
            group::Event::Failed(group, failure) => return self.on_failure(shard, group, failure),
            group::Event::DataLost(group) => {
                let Some(assignment) = self.get(group) else { return };
                return tracing::error!(
                    "JetStream stream {assignment} has lost messages that no replica has"
                );
            }
            group::Event::MayHaveForgotten(group) => {
                let Some(assignment) = self.get(group) else { return };
                return tracing::warn!(
                    "JetStream stream {assignment} continues after a majority of its servers has \
                     stopped with unsynced writes. If they have lost power, it may have lost the \
                     messages of its last sync_interval, and assigns their sequences again"
                );
            }
            group::Event::Yielding(group, follower) => {
                let Some(assignment) = self.get(group) else { return };
                return tracing::warn!(
                    "JetStream stream {assignment} yields its leadership to server '{}', whose \
                     disk is full, and discards the unacknowledged messages for which no quorum \
                     has room: free disk space there, or purge the stream",
                    shard.server_name(follower.node).unwrap_or_default()
                );
            }
            group::Event::Applied(_) => return,
        };
        shard.events.push(event);
    }

    /// Called when a partition has new changes. If its group has restarted empty, reports the
    /// group's first message as soon as that message is proposed.
    pub(super) fn on_dirty(&mut self, shard: &Shard, partition: PartitionId) {
        if self.blank.contains(&partition)
            && let Some(group) = self.group_of(partition)
        {
            self.report(shard, group);
        }
    }

    pub(super) fn unknown_partitions(&self) -> usize {
        self.unknown.len()
    }

    /// Responds to the controller's questions about how much of the log some replicas have. A
    /// replica whose state we do not know yet is left out, so the controller keeps waiting for it.
    pub(super) fn handle_probes(
        &self,
        shard: &mut Shard,
        from: Address,
        probes: Vec<(GroupId, ReplicaId)>,
    ) {
        let respond = |(group, replica)| {
            let position = self.position(shard, group, replica)?;
            let is_unsure = is_unsure(shard, group)?;
            Some((group, Report::Position { replica, position, is_unsure }))
        };
        let reports: Vec<_> = probes.into_iter().filter_map(respond).collect();
        if !reports.is_empty() {
            shard.send(from, Kind::Control, &Control::Reports(reports));
        }
    }

    /// Responds to a controller that prepares takeovers. A replica without evidence is left out.
    pub(super) fn handle_inquiries(
        &mut self,
        shard: &mut Shard,
        from: Address,
        inquiries: Vec<(GroupId, u64, Inquiry)>,
    ) {
        let respond = |(group, revision, inquiry)| {
            let entry =
                self.entries.get(&group).filter(|entry| entry.assignment.revision == revision)?;
            let replica = entry.replica.as_ref().map(|(member, _)| member.replica)?;
            if inquiry == Inquiry::Pause {
                shard.groups.pause(group);
                self.report(shard, group);
            }
            let evidence = shard.groups.evidence(group)?;
            Some((group, Report::Evidence { replica, revision, evidence }))
        };
        let reports: Vec<_> = inquiries.into_iter().filter_map(respond).collect();
        if !reports.is_empty() {
            shard.send(from, Kind::Control, &Control::Reports(reports));
        }
    }

    pub(super) fn get(&self, group: GroupId) -> Option<&Rc<Assignment>> {
        self.entries
            .get(&group)
            .filter(|entry| entry.replica.is_some())
            .map(|entry| &entry.assignment)
    }

    pub(super) fn assignments(&self) -> impl Iterator<Item = &Rc<Assignment>> {
        self.assignments_from(GroupId(0))
    }

    pub(super) fn assignments_from(&self, first: GroupId) -> impl Iterator<Item = &Rc<Assignment>> {
        let entries = self.entries.range(first..).map(|(_, entry)| entry);
        entries.filter(|entry| entry.replica.is_some()).map(|entry| &entry.assignment)
    }

    pub(super) fn partition(&self, group: GroupId) -> Option<&Partition> {
        let (_, run) = self.entries.get(&group)?.replica.as_ref()?;
        match run {
            Run::Running(partition) => Some(partition),
            Run::Waiting | Run::Lost(_) => None,
        }
    }

    pub(super) fn group_of(&self, partition: PartitionId) -> Option<GroupId> {
        self.running.get(&partition).copied()
    }

    pub(super) const fn synced_at(&self) -> Option<Time> {
        self.synced_at
    }

    /// Whether the shard has started everything that it can start without other servers.
    pub(super) fn is_recovered(&self) -> bool {
        self.feed.is_recovered && self.incoming.is_empty() && self.starting.is_empty()
    }

    /// The assignment and the status of the local replica of `group`, or why that replica does not
    /// run.
    pub(super) fn running(
        &self,
        shard: &Shard,
        group: GroupId,
    ) -> Result<(&Assignment, group::Status), Unhealthy> {
        let Entry { assignment, replica } = self.entries.get(&group).ok_or(Unhealthy::Behind)?;
        match replica {
            Some((_, Run::Running(_))) => {
                Ok((assignment, shard.groups.status(group).ok_or(Unhealthy::Behind)?))
            }
            Some((_, Run::Waiting)) | None => Err(Unhealthy::Behind),
            Some((member, Run::Lost(_))) if self.diverged.contains(&member.replica) => {
                Err(Unhealthy::Diverged)
            }
            Some((_, Run::Lost(_))) => Err(Unhealthy::Lost),
        }
    }

    /// The hosted groups that can wait although no server is absent.
    pub(super) const fn depleted(&self) -> &BTreeSet<GroupId> {
        &self.depleted
    }

    /// Applies a new version of a group's assignment, or its deletion if `new` is `None`.
    fn reconcile(&mut self, shard: &mut Shard, group: GroupId, new: Option<Rc<Assignment>>) {
        let old = self.entries.remove(&group);
        // Release all partitions of the old assignment. Those that the new assignment mentions too
        // are claimed again below, and the rest are left to the sweep.
        let old_claims = old.iter().flat_map(|entry| entry.assignment.members());
        self.unclaimed.extend(
            old_claims.filter(|member| is_local(shard, member)).map(|member| member.partition),
        );
        let has_new_definition = old
            .as_ref()
            .zip(new.as_ref())
            .is_some_and(|(old, new)| old.assignment.version != new.version);
        for record in old.iter().flat_map(|entry| &entry.assignment.abandoned) {
            self.reports.update(Topic::Abandoned(record.member.partition), group, None);
        }
        let had_conflict = old.as_ref().is_some_and(|entry| entry.assignment.has_conflict());
        let is_first_sight = old.is_none();
        let current = old.and_then(|entry| entry.replica);
        self.depleted.remove(&group);
        let Some(assignment) = new else {
            self.stop(shard, group, current, StopReason::Deleted);
            return self.reports.clear(group);
        };
        let replica = self.transition(shard, &assignment, current);
        // A group that this shard finds at its start, or that has formed without this replica, may
        // already have many messages.
        if is_first_sight && self.synced_at.is_some() && !assignment.is_formed {
            shard.groups.assume_current(group);
        }
        let has_one_server = assignment.spec.replicas > 1 && assignment.target().count() == 1;
        if replica.is_some() && (assignment.is_blocked || has_one_server) {
            self.depleted.insert(group);
        }
        if let Some((_, Run::Running(partition))) = &replica {
            match assignment.is_blank {
                true => self.blank.insert(partition.id()),
                false => self.blank.remove(&partition.id()),
            };
        }
        self.inspect_abandoned(shard, &assignment);
        if !had_conflict && let Some(record) = assignment.conflicts().next() {
            let conflict = Unhealthy::TwoHistories(record.server.clone());
            tracing::error!("JetStream stream {assignment} {conflict}");
        }
        let mut claims = assignment.members().filter(|member| is_local(shard, member)).peekable();
        if claims.peek().is_some() {
            for member in claims {
                self.unclaimed.remove(&member.partition);
                self.unknown.remove(&member.partition);
            }
            self.entries.insert(group, Entry { assignment: Rc::clone(&assignment), replica });
        }
        shard.groups.ignore(group, assignment.removed_replicas().collect());
        shard.groups.elect_without(group, assignment.given_up_voters().collect());
        let voters: Vec<_> = assignment.target().map(|replica| replica.member).collect();
        if !voters.is_empty() {
            let target = Target { version: assignment.revision, voters, learners: Vec::new() };
            shard.groups.set_target(group, target);
        }
        if has_new_definition {
            shard.events.push(Event::DefinitionChanged(group));
        }
        self.report(shard, group);
    }

    fn inspect_abandoned(&mut self, shard: &Shard, assignment: &Assignment) {
        for record in assignment.abandoned.iter().filter(|record| is_local(shard, &record.member)) {
            if self.feed.is_current {
                let report = abandoned::inspect(shard, assignment, record);
                let topic = Topic::Abandoned(record.member.partition);
                self.reports.update(topic, assignment.group, report);
            } else {
                // We report nothing yet. When the controller registers this server, it may decide
                // to continue the group from this replica.
                self.waiting.insert(assignment.group);
            }
        }
    }

    /// Keeps, stops or starts the local replica, so that it matches the assignment.
    ///
    /// If the group has lost its quorum and this replica was chosen as the survivor, the replica is
    /// forced. Any other replica that keeps its partition in the new epoch rejoins.
    fn transition(
        &mut self,
        shard: &mut Shard,
        assignment: &Assignment,
        current: Option<(Member, Run)>,
    ) -> Option<(Member, Run)> {
        let group = assignment.group;
        let wanted = assignment
            .replica_on(shard.view.node)
            .filter(|replica| is_local(shard, &replica.member));
        let is_survivor = |member: Member| assignment.seed == Seed::Survivor(member.replica);
        // A rescued catalog can go back to an earlier epoch.
        let is_later_epoch = |shard: &Shard| {
            shard
                .groups
                .status(group)
                .is_some_and(|status| status.identity.epoch < assignment.epoch)
        };
        match (current, wanted.map(|replica| replica.member)) {
            (Some((old, run @ (Run::Running(_) | Run::Lost(_)))), Some(new)) if old == new => {
                Some((new, run))
            }
            (Some((old, run @ Run::Running(_))), Some(new))
                if old.partition == new.partition
                    && (is_survivor(new) || is_later_epoch(shard)) =>
            {
                match is_survivor(new) {
                    true => shard.groups.force(group, new.replica, assignment.epoch),
                    false => shard.groups.rejoin(group, new.replica, assignment.epoch),
                }
                Some((new, run))
            }
            (current, _) => {
                self.stop(shard, group, current, StopReason::LeadershipLost);
                wanted.map(|replica| (replica.member, self.start(shard, assignment, replica)))
            }
        }
    }

    fn start(&mut self, shard: &mut Shard, assignment: &Assignment, replica: &Replica) -> Run {
        let run = launch::launch(shard, &self.feed, assignment, replica);
        match &run {
            Run::Running(partition) => {
                self.running.insert(partition.id(), assignment.group);
                if assignment.replicas.len() == 1 {
                    self.starting.insert(assignment.group);
                }
            }
            Run::Waiting => _ = self.waiting.insert(assignment.group),
            // A replica in memory is lost at every restart, which deserves no warning.
            Run::Lost(_) if !assignment.spec.durable => {}
            Run::Lost(_) => tracing::warn!("JetStream replica of {assignment} has lost state"),
        }
        run
    }

    fn stop(
        &mut self,
        shard: &mut Shard,
        group: GroupId,
        replica: Option<(Member, Run)>,
        reason: StopReason,
    ) {
        self.waiting.remove(&group);
        self.starting.remove(&group);
        let Some((_, Run::Running(partition))) = replica else { return };
        if shard.events.is_serving(group) {
            shard.events.push(Event::Stopped(group, reason));
        }
        shard.events.push(Event::Removed(group));
        shard.groups.remove(group);
        self.running.remove(&partition.id());
        self.blank.remove(&partition.id());
        // A partition in memory is deleted with its replica. A partition on disk is left to the
        // sweep, because the assignment may still mention it, for example as abandoned.
        if !partition.is_durable() {
            shard.remove_later(partition.id().0);
        }
    }

    /// Stops a replica that cannot continue, and reports it as lost, so that it is replaced.
    fn on_failure(&mut self, shard: &mut Shard, group: GroupId, failure: group::Failure) {
        let Some(entry) = self.entries.get_mut(&group) else { return };
        let Some((member, run)) = entry.replica.take() else { return };
        tracing::error!("JetStream replica of {} has stopped: {failure}", entry.assignment);
        if failure == group::Failure::Diverged {
            shard.divergences += 1;
            if entry.assignment.spec.durable {
                tracing::error!(
                    "JetStream replica of {} will be rebuilt, and partition {:016x} kept as an \
                     abandoned replica. It may have acknowledged writes that the stream has lost, \
                     if a server was started on an earlier copy of its store",
                    entry.assignment,
                    member.partition
                );
                self.diverged.insert(member.replica);
            }
        }
        let loss = if entry.assignment.spec.durable { Loss::Damaged } else { Loss::Wiped };
        entry.replica = Some((member, Run::Lost(loss)));
        self.stop(shard, group, Some((member, run)), StopReason::LeadershipLost);
        self.report(shard, group);
    }

    /// Works out what the controller has yet to learn about a group, and queues or withdraws the
    /// report.
    fn report(&mut self, shard: &Shard, group: GroupId) {
        match self.entries.get(&group).and_then(|entry| entry.news(shard)) {
            Some((Report::Lost(id, _), is_urgent)) if self.diverged.contains(&id) => {
                self.reports.set(group, Report::Diverged(id), is_urgent);
            }
            Some((report, is_urgent)) => self.reports.set(group, report, is_urgent),
            None => self.reports.clear(group),
        }
    }

    /// How much of the log the replica `id` has. `None` if this shard cannot tell yet, and
    /// `Some(None)` if the replica has no usable state.
    fn position(&self, shard: &Shard, group: GroupId, id: ReplicaId) -> Option<Option<Position>> {
        let Entry { assignment, replica: local } = self.entries.get(&group)?;
        let replica = assignment.replica(id).filter(|replica| is_local(shard, &replica.member))?;
        // If a leaving server has departed, a response can give up that server's replica. But a
        // group with a leader needs no such help. The server may even be that leader, and be cut
        // off from the controller alone. Nor does a group without losses respond, in case our
        // catalog does not show the removal yet.
        let is_on_leaving_server = |replica: &Replica| {
            replica.may_have_data() && shard.view.leaving.contains(&replica.member.node)
        };
        let may_give_up =
            !assignment.has_losses() || assignment.replicas.iter().any(is_on_leaving_server);
        // Until the replica has applied what it knows to be committed, its voters may be several
        // changes old, and the departed servers may be a majority of the present voters.
        let is_unsettled = |status: group::Status| {
            status.leader.is_some()
                || (status.role != Role::Joining && status.applied < status.commit)
        };
        if may_give_up && shard.groups.status(group).is_some_and(is_unsettled) {
            return None;
        }
        match local {
            Some((member, Run::Running(_))) if *member == replica.member => {
                Some(launch::running_position(shard, assignment))
            }
            Some(_) | None => (replica.loss == Some(Loss::Damaged))
                .then(|| launch::stored_position(shard, replica.member, assignment)),
        }
    }

    /// Deletes the partitions whose removal has committed. Partitions whose ids the catalog has
    /// never issued are kept.
    fn sweep(&mut self, shard: &mut Shard) {
        self.needs_sweep = false;
        let is_removed = |id: &u64| self.feed.ids.is_allocated(*id);
        let removed: Vec<_> = self.unclaimed.iter().copied().filter(is_removed).collect();
        for partition in removed {
            self.unclaimed.remove(&partition);
            if shard
                .store
                .partition(PartitionId(partition))
                .is_some_and(|partition| partition.is_durable())
            {
                shard.remove_later(partition);
            }
        }
        if self.feed.is_current {
            // What is still unclaimed has an id that the catalog has not issued. An outdated
            // catalog may yet learn of that id, so only a current catalog makes the partition
            // unknown.
            self.synced_at.get_or_insert(shard.now);
            for partition in std::mem::take(&mut self.unclaimed) {
                let stored = shard.store.partition(PartitionId(partition));
                if stored.as_ref().is_some_and(abandoned::may_have_messages) {
                    self.unknown.insert(partition);
                    tracing::error!("JetStream {}: {partition:016x}", Unhealthy::UnknownReplica);
                }
            }
        }
    }
}

impl Entry {
    /// What this replica has to report to the controller, and whether that is urgent.
    fn news(&self, shard: &Shard) -> Option<(Report, bool)> {
        let assignment = &self.assignment;
        let (member, run) = self.replica.as_ref()?;
        if let Run::Lost(loss) = run {
            return Some((Report::Lost(member.replica, *loss), true));
        }
        // This report ends the pause, so it waits for the next retry. The takeover has usually
        // committed by then.
        if shard.groups.is_paused(assignment.group) {
            return Some((Report::Paused { revision: assignment.revision }, false));
        }
        if assignment.is_blank
            && matches!(run, Run::Running(partition) if abandoned::was_written(partition))
        {
            return Some((Report::Written { epoch: assignment.epoch }, true));
        }
        // The replicas of a new group have permits until the controller hears that the group has
        // started. A *latecomer*, a replica that has not acknowledged any entry yet, keeps its
        // permit longer. The leader reports which replicas it has not heard from, so that the
        // controller can withdraw the permits of the others.
        let is_unformed = assignment.spec.durable && !assignment.is_formed;
        let has_latecomers =
            assignment.replicas.iter().any(|replica| replica.permit == StartPermit::AnyBoot);
        // The first report of a new group can wait for the next retry. By then all its replicas
        // have usually responded, so one report is enough.
        let is_urgent = assignment.is_reconfiguring() || has_latecomers;
        if (is_unformed || has_latecomers)
            && let Some(replicas) = self.unheard_replicas(shard)
            && assignment.has_stale_permits(&replicas)
        {
            return Some((Report::Unheard { epoch: assignment.epoch, replicas }, is_urgent));
        }
        let has_reached = (assignment.is_reconfiguring() || is_unformed)
            && shard.groups.has_reached_target(assignment.group);
        let has_lost_messages =
            matches!(run, Run::Running(partition) if !partition.lost().is_empty());
        let Assignment { epoch, revision, .. } = **assignment;
        let report = Report::Reached { epoch, revision, has_lost_messages };
        has_reached.then_some((report, is_urgent))
    }

    /// The replicas that have not acknowledged any entry to the local replica. `None` unless the
    /// local replica leads, and has committed an entry of its term.
    fn unheard_replicas(&self, shard: &Shard) -> Option<Vec<ReplicaId>> {
        let status = shard.groups.status(self.assignment.group);
        let members =
            status.filter(|status| status.role == Role::Leader && status.current)?.members;
        let is_heard =
            |id| members.iter().any(|peer| peer.member.replica == id && peer.matched > 0);
        let ids = self.assignment.replicas.iter().map(|replica| replica.member.replica);
        Some(ids.filter(|id| !is_heard(*id)).collect())
    }
}

/// Whether the group's replica may have forgotten entries that it has acknowledged, or still could.
/// `None` if that is about to change, so that a recovery would give the replica up too early.
fn is_unsure(shard: &Shard, group: GroupId) -> Option<bool> {
    let Some(status) = shard.groups.status(group) else { return Some(false) };
    if status.unsure {
        // A leader makes the replica sure again.
        status.leader.is_none().then_some(true)
    } else if status.synced {
        Some(false)
    } else {
        // A replica syncs its log when it learns of a loss, unless its disk has failed.
        (shard.disk_health() == DiskHealth::Failed).then_some(true)
    }
}

fn is_local(shard: &Shard, member: &Member) -> bool {
    member.node == shard.view.node
        && shard_of(member.partition, shard.options.shards) == shard.options.shard
}

const CHANGES_PER_TURN: usize = 128;
