//! The Raft groups of one shard.
//!
//! Consensus comes from the `raft` library, which only the module `consensus` uses. This module
//! connects the library to partitions, the WAL, time and the transport.
//!
//! A shard can have thousands of groups, so they share what they can: one fsync per turn, one frame
//! per destination, and one failure detector per pair of shards. A group that has been idle for a
//! second *hibernates*, and then costs neither timers nor messages. A turn therefore looks only at
//! the replicas that have input, and a tick of 50 ms only at the replicas that are awake.
//!
//! The host may change a group's partition only while its leader serves. See also
//! `docs/internals/raft.md`.

mod consensus;
mod disk_room;
mod entry_queues;
mod frame;
mod hard_state;
mod history;
mod inspect;
mod links;
mod membership;
mod meter;
mod replica;
mod shard;
#[cfg(test)]
mod tests;
mod timeouts;
mod types;
mod wire;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem;
use std::time::Duration;

use bytes::Bytes;
use ringmesh_ring::Time;
use ringmesh_storage::{Gather, Partition, PartitionId};

use hard_state::HardState;
pub use hard_state::is_only_copy;
pub(crate) use inspect::apply_log;
use replica::Replica;
use shard::Shard;
pub use types::*;
use wire::{Body, Envelope};

/// Drives the Raft groups of one shard.
///
/// One turn of the host:
/// 1. Pass input: [`handle_frame`](Self::handle_frame), the store's completions, then
///    [`on_loaded`](Self::on_loaded) and [`set_disk_health`](Self::set_disk_health).
/// 2. Call [`poll`](Self::poll) and handle the [events](Self::poll_event).
/// 3. Mutate serving partitions, and report them with [`on_dirty`](Self::on_dirty).
/// 4. Call [`end_turn`](Self::end_turn), handle the events again, and call
///    [`end_store_turn`](Self::end_store_turn).
/// 5. Send the [frames](Self::take_frames), and sleep until [`next_deadline`](Self::next_deadline).
///
/// Shards that share a group exchange heartbeats by themselves. Calls that name an unknown group
/// do nothing. All times are monotonic.
pub struct Groups {
    shard: Shard,
    replicas: BTreeMap<GroupId, Box<Replica>>,
    partitions: BTreeMap<PartitionId, GroupId>,
    /// Replicas with new input or unfinished work.
    active: VecDeque<GroupId>,
    /// Replicas with changes to propose.
    dirty: Vec<GroupId>,
    /// Replicas that are not hibernating, and so need ticks.
    awake: BTreeSet<GroupId>,
    /// Replicas that have not had the current tick yet.
    ticking: Vec<GroupId>,
    next_tick: Time,
    ticks: u64,
}

impl Groups {
    /// Creates a shard without groups.
    pub fn new(config: Config, now: Time) -> Self {
        Self {
            shard: Shard::new(config, now),
            replicas: BTreeMap::new(),
            partitions: BTreeMap::new(),
            active: VecDeque::new(),
            dirty: Vec::new(),
            awake: BTreeSet::new(),
            ticking: Vec::new(),
            next_tick: now,
            ticks: 0,
        }
    }

    /// The identity that a recovered partition has persisted, if any.
    pub fn identity(partition: &Partition) -> Option<Identity> {
        let stored = partition.is_durable().then(|| partition.hard_state())?;
        Some(HardState::parse(&stored).ok()??.identity)
    }

    /// Starts a replica, replacing any other replica of its group on this shard.
    ///
    /// If the partition has persisted the same identity, the replica resumes. If the partition has
    /// persisted another replica id in the same epoch, as after damage to the WAL, the replica
    /// ignores the old log and votes. It joins as a new member, and fetches only the messages that
    /// it lacks.
    ///
    /// If a damaged partition is started under its old id, the replica reports
    /// [`Failure::LogLost`], and only `force` can make it run again.
    ///
    /// # Errors
    ///
    /// If the persisted state is invalid, or belongs to an earlier epoch.
    pub fn start(&mut self, config: ReplicaConfig, partition: Partition) -> Result<(), Failure> {
        let predecessor = self.take(config.group);
        let id = partition.id();
        let mut replica = Box::new(Replica::start(&config, partition, &mut self.shard)?);
        if let Some(predecessor) = predecessor {
            replica.succeed(&predecessor);
        }
        self.partitions.insert(id, config.group);
        self.replicas.insert(config.group, replica);
        self.activate(config.group);
        Ok(())
    }

    /// Stops a replica, with [`Event::Stopped`] if it serves. The caller removes the partition.
    pub fn remove(&mut self, group: GroupId) {
        self.take(group);
    }

    fn take(&mut self, group: GroupId) -> Option<Box<Replica>> {
        let mut replica = self.replicas.remove(&group)?;
        replica.resign(&mut self.shard);
        self.partitions.remove(&replica.partition_id());
        self.awake.remove(&group);
        Some(replica)
    }

    /// Makes the local replica the only member of its group, after the group has lost its quorum
    /// for good. The replica continues in the higher `epoch` and under the id `replica`, which may
    /// be new. Its whole log commits. Entries that only other replicas had are lost. Does
    /// nothing if the replica already has that epoch.
    pub fn force(&mut self, group: GroupId, replica: ReplicaId, epoch: u64) {
        self.update(group, |local, shard| local.force(replica, epoch, shard));
    }

    /// Moves the local replica into the `epoch` that another replica has been
    /// [forced](Self::force) into. It joins under the new id `replica`, and keeps its messages. If
    /// they are not provably the survivor's history, it reports [`Failure::Superseded`].
    pub fn rejoin(&mut self, group: GroupId, replica: ReplicaId, epoch: u64) {
        self.update(group, |local, shard| local.rejoin(replica, epoch, shard));
    }

    /// The last term and index of the log with which a [joining](Role::Joining) replica can still
    /// be forced. `None` if the replica is durable, or has never had a complete state.
    ///
    /// Terms of different epochs cannot be compared. A log from an earlier epoch therefore reports
    /// term 0 and its commit index, and ranks below every log of the current epoch.
    pub fn fallback(&self, group: GroupId) -> Option<(u64, u64)> {
        self.replicas.get(&group)?.fallback()
    }

    /// `None` unless the replica is volatile and complete, and an election is overdue.
    pub(crate) fn evidence(&self, group: GroupId) -> Option<Evidence> {
        self.replicas.get(&group)?.evidence()
    }

    /// Makes a replica that has [evidence](Self::evidence) ignore its peers, until it gets another
    /// [target](Self::set_target).
    pub(crate) fn pause(&mut self, group: GroupId) {
        self.update(group, Replica::pause);
    }

    pub(crate) fn is_paused(&self, group: GroupId) -> bool {
        self.replicas.get(&group).is_some_and(|replica| replica.is_paused())
    }

    /// Whether the replica has taken over, and does not serve because no other replica votes yet.
    pub(crate) fn awaits_second_voter(&self, group: GroupId) -> bool {
        self.replicas.get(&group).is_some_and(|replica| replica.awaits_second_voter())
    }

    /// Prepares a clean exit. The volatile replicas stop for good, and tell their peers where their
    /// logs end. The durable replicas stop deferring their syncs.
    pub(crate) fn retire(&mut self) {
        self.shard.is_shutting_down = true;
        for replica in self.replicas.values_mut() {
            replica.update_deferral(&self.shard);
            replica.retire(&mut self.shard);
        }
    }

    /// Sets the membership that this replica works toward whenever it leads. It is not persisted:
    /// set it on every replica, and again after a restart. [`Event::TargetReached`] follows on the
    /// leader, once per target and term, even if nothing had to change.
    pub fn set_target(&mut self, group: GroupId, target: Target) {
        self.update(group, |replica, _| replica.set_target(target));
    }

    /// Lets a replica count as [keeping up](Status::keeps_up) until a leader shows otherwise. Call
    /// it for a group that has just been created, and so has nothing to catch up on.
    pub(crate) fn assume_current(&mut self, group: GroupId) {
        self.update(group, |replica, _| replica.assume_current());
    }

    /// Makes the replica drop the Raft messages of `members`, in place of any earlier such list.
    /// Like the target, the list is not persisted.
    pub(crate) fn ignore(&mut self, group: GroupId, members: Vec<ReplicaId>) {
        self.update(group, |replica, shard| replica.ignore(members, shard));
    }

    /// Lets unsure voters elect a leader without `voters`, which an operator has given up, in place
    /// of any earlier such list. The commits that only `voters` still have are then lost. The list
    /// is not persisted.
    pub(crate) fn elect_without(&mut self, group: GroupId, voters: Vec<ReplicaId>) {
        self.update(group, |replica, _| replica.elect_without(voters));
    }

    /// Lets the pending writes commit, and then transfers the leadership to `to`, or else to the
    /// most current voter. Returns false if this replica does not lead, or if no such voter is
    /// reachable.
    pub fn transfer_leadership(&mut self, group: GroupId, to: Option<ReplicaId>) -> bool {
        self.update(group, |replica, shard| replica.transfer_leadership(to, shard)) == Some(true)
    }

    /// Requests confirmation that this replica still leads. Returns the number of the request, or
    /// `None` if the replica is not serving.
    ///
    /// The request is confirmed once [`Event::ReadConfirmed`] reports at least that number. All
    /// calls of a turn share one round trip. A sole voter returns 0, which is confirmed already.
    pub fn read_index(&mut self, group: GroupId) -> Option<u64> {
        let replica = self.replicas.get_mut(&group)?;
        let number = replica.read_index()?;
        if number > 0 {
            self.activate(group);
        }
        Some(number)
    }

    /// Begins a read on a replica that does not lead, and returns the number of the request.
    ///
    /// The request is confirmed once [`Event::FollowerReadConfirmed`] reports at least that number.
    /// All calls of a turn share one round trip. The request is repeated, across elections too, for
    /// as long as it takes.
    pub fn follower_read(&mut self, group: GroupId) -> Option<u64> {
        self.update(group, |replica, _| replica.follower_read())
    }

    /// Whether the replica has all commits although its partner is away, because they are the
    /// group's only two voters.
    pub fn is_current_alone(&self, group: GroupId, now: Time) -> bool {
        // After a freeze, a read can arrive before the poll that updates the shard's time.
        now < self.shard.in_touch_until
            && self
                .replicas
                .get(&group)
                .is_some_and(|replica| replica.is_current_alone(&self.shard))
    }

    /// Whether a replica that does not serve has only committed state, and was less than about a
    /// second behind when it last heard from a leader.
    pub fn is_recent(&self, group: GroupId) -> bool {
        self.replicas.get(&group).is_some_and(|replica| replica.is_recent())
    }

    /// Whether the group could be committing entries that the local replica does not get.
    pub(crate) fn may_miss_commits(&self, group: GroupId) -> bool {
        self.replicas.get(&group).is_none_or(|replica| replica.may_miss_commits(&self.shard))
    }

    /// Sets the time from which this server may be missing changes of the catalog. No replica is
    /// [current alone](Self::is_current_alone) after that.
    pub(crate) fn set_in_touch_until(&mut self, deadline: Time, now: Time) {
        if mem::replace(&mut self.shard.in_touch_until, deadline) <= now && now < deadline {
            self.activate_readers();
        }
    }

    /// Sets whether a complete replica without a leader confirms its
    /// [follower reads](Self::follower_read) by itself, although they may be stale. Leaders then
    /// also announce each commit at once, if their followers read.
    pub fn allow_stale_reads(&mut self, is_allowed: bool) {
        if !mem::replace(&mut self.shard.allows_stale_reads, is_allowed) && is_allowed {
            self.activate_readers();
        }
    }

    /// Marks a group whose state the host also reads on followers, like the metadata group.
    ///
    /// Its followers emit [`Event::Applied`], its commit index is announced and persisted at once,
    /// and it may use the reserved space of a full disk.
    pub fn watch(&mut self, group: GroupId) {
        self.update(group, |replica, _| replica.watch());
    }

    /// Reports that a serving partition has been mutated. Cheap and idempotent.
    pub fn on_dirty(&mut self, partition: PartitionId) {
        let Some(group) = self.partitions.get(&partition) else { return };
        if self
            .replicas
            .get_mut(group)
            .is_some_and(|replica| !mem::replace(&mut replica.is_dirty, true))
        {
            self.dirty.push(*group);
        }
    }

    /// Reports that disk I/O of a partition has completed, so that its replica can continue.
    /// `Store::take_ready` lists those partitions.
    pub fn on_loaded(&mut self, partition: PartitionId) {
        if let Some(group) = self.partitions.get(&partition) {
            self.activate(*group);
        }
    }

    /// Reports the health of this shard's store.
    pub fn set_disk_health(&mut self, health: DiskHealth) {
        let previous = mem::replace(&mut self.shard.health, health);
        if health != previous {
            self.shard.links.set_condition(health, self.shard.is_shutting_down);
            // The disk has become full, stalled or failed, or has recovered from that. Its state
            // decides whether a leader hands over to another replica, so hibernating leaders must
            // notice too.
            if health.max(previous) >= DiskHealth::Full {
                self.wake_leaders();
            }
        }
    }

    /// Ends the turn of `store`, and limits what followers accept in the next turn to its free
    /// space. If a follower has refused entries that did not fit, the store becomes full.
    pub fn end_store_turn(&mut self, store: &mut ringmesh_storage::Store, now: Time) {
        store.set_unapplied_bytes(self.shard.durable_backlog.total());
        store.end_turn(now);
        self.shard.disk_room.renew(store);
        let (is_read_only, exhausted) = (store.is_read_only(), store.exhausted_partitions());
        if self.shard.is_store_read_only != is_read_only || self.shard.exhausted != exhausted {
            (self.shard.is_store_read_only, self.shard.exhausted) = (is_read_only, exhausted);
            self.wake_leaders();
        }
    }

    /// Reports a server's shard count. Optional: frames carry it, and unknown servers are probed.
    pub fn set_node(&mut self, node: NodeId, shards: u32) {
        self.shard.links.set_shards(node, shards);
    }

    /// Exchanges heartbeats with a shard. That ends within 30 s, unless a group has a member there.
    pub(crate) fn watch_link(&mut self, address: Address) {
        self.shard.links.watch(address);
    }

    /// When the last frame from a shard arrived.
    pub(crate) fn last_contact(&self, address: Address) -> Option<Time> {
        self.shard.links.last_contact(address)
    }

    /// Reports that the connection to a server has closed, which speeds up failover.
    pub fn on_disconnect(&mut self, node: NodeId) {
        self.shard.links.on_disconnect(node);
    }

    /// Sets about how many bytes one turn may send to each shard of a server; by default, four
    /// frames. At 0 the transport is backlogged: snapshots and all but a few small entries are held
    /// back, but heartbeats, votes and acknowledgements are not.
    pub fn set_credit(&mut self, node: NodeId, bytes: usize) {
        self.shard.links.set_credit(node, bytes);
    }

    /// Changes [`Limits::apply_bytes`] for the following turns.
    pub fn set_apply_bytes(&mut self, bytes: u64) {
        self.shard.limits.apply_bytes = bytes;
    }

    /// Changes [`Limits::cache_bytes`] and [`Limits::backlog_bytes`].
    pub fn set_memory_limits(&mut self, cache_bytes: u64, backlog_bytes: u64) {
        self.shard.limits.cache_bytes = cache_bytes;
        self.shard.limits.backlog_bytes = backlog_bytes;
    }

    /// Handles a frame from another shard. The frame itself names its sender. Malformed input is
    /// dropped.
    pub fn handle_frame(&mut self, now: Time, frame: Bytes) {
        self.shard.now = now;
        let mut messages = Vec::new();
        let Some(header) = self.shard.links.handle_frame(now, frame, &mut messages) else { return };
        for mut message in messages {
            if let Some(envelope) = Envelope::parse(&mut message) {
                self.update(envelope.group, |replica, shard| {
                    replica.handle_message(&header, envelope, message, shard);
                });
            }
        }
    }

    /// Whether a frame has only the requests and responses of [follower
    /// reads](Self::follower_read), and makes no replica apply an entry. The only events that it
    /// can cause confirm reads, in groups for which `may_confirm` holds.
    pub fn has_only_reads(&self, mut frame: &[u8], may_confirm: impl Fn(GroupId) -> bool) -> bool {
        let is_read = |mut message: &[u8]| match Envelope::parse(&mut message) {
            Some(Envelope { body: Body::ReadRequest { .. }, .. }) => true,
            Some(Envelope { body: Body::ReadIndex { index, .. }, group, .. }) => {
                self.replicas.get(&group).is_some_and(|replica| index <= replica.applied())
                    && may_confirm(group)
            }
            Some(_) | None => false,
        };
        let header = frame::Header::parse(&mut frame);
        if !header.is_some_and(|header| self.shard.links.is_unchanged(header)) {
            return false;
        }
        while !frame.is_empty() {
            if !frame::take_control_message(&mut frame).is_some_and(is_read) {
                return false;
            }
        }
        true
    }

    /// Runs timers, and commits and applies what the input of this turn allows.
    pub fn poll(&mut self, now: Time) {
        self.shard.now = now;
        self.shard.budget = self.shard.limits.apply_bytes;
        if now >= self.next_tick && self.needs_ticks() {
            // We count one tick, however late it is. Otherwise a pause of this shard would look
            // like silence of its peers.
            self.next_tick = now + TICK;
            self.tick();
        }
        for group in self.ticking.split_off(self.ticking.len().saturating_sub(TICKS_PER_POLL)) {
            self.update(group, Replica::tick);
        }
        self.resume_waiting();
        for _ in 0..self.active.len().min(REPLICAS_PER_POLL) {
            if let Some(group) = self.active.pop_front() {
                self.advance(group);
            }
        }
    }

    /// Proposes one entry for each dirty partition, then does the same as [`poll`](Self::poll).
    pub fn end_turn(&mut self, now: Time) {
        let mut dirty = mem::take(&mut self.dirty);
        for group in dirty.drain(..) {
            self.update(group, |replica, shard| {
                replica.is_dirty = false;
                replica.propose(shard);
            });
        }
        self.dirty = dirty;
        self.poll(now);
    }

    /// The next event.
    pub fn poll_event(&mut self) -> Option<Event> {
        let event = self.shard.events.pop_front()?;
        // The host may use the partition until it has seen this event. Only from now on may the
        // replica roll back uncommitted changes and apply the entries of a new leader.
        if let Event::Stopped(group) = event {
            self.update(group, |replica, _| replica.on_stopped_polled());
        } else if let Event::Draining(group) = event {
            self.update(group, |replica, _| replica.on_draining_polled());
        }
        Some(event)
    }

    /// Appends the frames to send. The transport may lose them, but must not reorder them.
    pub fn take_frames(&mut self, frames: &mut Vec<(Address, Gather)>) {
        self.shard.links.take_frames(self.shard.now, frames);
    }

    /// When the next turn is due. If work is left over, the time has already passed.
    pub fn next_deadline(&self) -> Option<Time> {
        let shard = &self.shard;
        let has_work = !(self.active.is_empty()
            && self.dirty.is_empty()
            && self.ticking.is_empty()
            && shard.events.is_empty())
            || shard.links.has_work()
            || (!shard.queued_snapshots.is_empty() && shard.can_start_snapshot());
        if has_work { Some(Time::ZERO) } else { self.needs_ticks().then_some(self.next_tick) }
    }

    /// Transfers all leaderships away and stops campaigning.
    pub fn shut_down(&mut self) {
        self.shard.is_shutting_down = true;
        self.shard.links.set_condition(self.shard.health, true);
        self.wake_leaders();
    }

    /// Whether no leadership transfer is in progress any more.
    pub fn is_shut_down(&self) -> bool {
        let is_done = |replica: &Replica| {
            !replica.is_leader() || !(replica.is_active || replica.is_transferring_leadership())
        };
        self.replicas.values().all(|replica| is_done(replica))
    }

    /// Whether the host may mutate the group's partition.
    pub fn is_serving(&self, group: GroupId) -> bool {
        self.replicas.get(&group).is_some_and(|replica| replica.is_serving())
    }

    /// Whether the replica serves its committed state, because its disk has no room for its log.
    /// That holds from [`Event::Serving`] to [`Event::Stopped`], which discards all changes.
    pub fn awaits_room(&self, group: GroupId) -> bool {
        self.replicas.get(&group).is_some_and(|replica| replica.awaits_room)
    }

    /// Whether this replica leads, and has emitted [`Event::TargetReached`] for the last target.
    pub fn has_reached_target(&self, group: GroupId) -> bool {
        self.replicas.get(&group).is_some_and(|replica| replica.has_reached_target())
    }

    /// Whether the host should hold back writes to the group until [`Event::Committed`].
    pub fn is_congested(&self, group: GroupId) -> bool {
        self.replicas.get(&group).is_some_and(|replica| replica.is_congested(&self.shard))
    }

    /// Whether the leader's disk is full, or a disk that its quorum needs. The host should then
    /// refuse everything but removals, which can commit by using the disk's reserved space.
    pub fn is_full(&self, group: GroupId) -> bool {
        self.replicas.get(&group).is_some_and(|replica| replica.is_full(&self.shard))
    }

    /// The group's leader, as far as the local replica knows.
    pub fn leader(&self, group: GroupId) -> Option<Member> {
        self.replicas.get(&group)?.leader()
    }

    /// The state of the local replica.
    pub fn status(&self, group: GroupId) -> Option<Status> {
        Some(self.replicas.get(&group)?.status(&self.shard))
    }

    /// Changes a replica, and has it advanced in the next poll.
    fn update<T>(
        &mut self,
        group: GroupId,
        change: impl FnOnce(&mut Replica, &mut Shard) -> T,
    ) -> Option<T> {
        let replica = self.replicas.get_mut(&group)?;
        if !mem::replace(&mut replica.is_active, true) {
            self.active.push_back(group);
        }
        Some(change(replica, &mut self.shard))
    }

    fn activate(&mut self, group: GroupId) {
        self.update(group, |_, _| ());
    }

    fn advance(&mut self, group: GroupId) {
        let Some(replica) = self.replicas.get_mut(&group) else { return };
        replica.is_active = replica.advance(&mut self.shard);
        if replica.is_active {
            self.active.push_back(group);
        }
        if replica.needs_ticks() {
            self.awake.insert(group);
        } else {
            self.awake.remove(&group);
        }
    }

    /// Activates the leaders that have held entries back for a congested link or a follower's slow
    /// disk, and the leaders that wait for their chance to send a snapshot.
    fn resume_waiting(&mut self) {
        if self.shard.links.take_relieved() {
            for group in mem::take(&mut self.shard.throttled) {
                self.activate(group);
            }
        }
        if self.shard.can_start_snapshot() {
            for _ in 0..self.shard.limits.transfers.max(1) {
                let Some(group) = self.shard.queued_snapshots.pop_first() else { break };
                self.activate(group);
            }
        }
    }

    fn needs_ticks(&self) -> bool {
        !self.awake.is_empty() || self.shard.links.needs_ticks()
    }

    fn tick(&mut self) {
        self.shard.links.tick(self.shard.now);
        // When the state of another shard changes, for example because it is down, hibernating
        // replicas may have to wake up.
        let changed = self.shard.links.take_changed();
        if !changed.is_empty() {
            for (group, replica) in &mut self.replicas {
                replica.on_links_changed(&changed, &mut self.shard);
                if replica.needs_ticks() {
                    self.awake.insert(*group);
                }
            }
        }
        self.ticks += 1;
        if self.ticks.is_multiple_of(SWEEP_TICKS) {
            let links = &mut self.shard.links;
            let members = self.replicas.values().flat_map(|replica| replica.others());
            let mut needed = BTreeSet::new();
            needed.extend(members.map(|member| links.address(member)));
            links.retain(&needed);
        }
        // If some replicas have not had the previous tick yet, this tick is skipped. The timers of
        // an overloaded shard thus run slower, instead of piling up.
        if self.ticking.is_empty() {
            self.ticking.extend(&self.awake);
        }
    }

    fn activate_readers(&mut self) {
        let readers = self.replicas.values().filter(|replica| replica.has_pending_reads());
        for group in readers.map(|replica| replica.group()).collect::<Vec<_>>() {
            self.activate(group);
        }
    }

    fn wake_leaders(&mut self) {
        let leaders = self.replicas.values().filter(|replica| replica.is_leader());
        for group in leaders.map(|replica| replica.group()).collect::<Vec<_>>() {
            self.update(group, |replica, _| replica.wake());
        }
    }
}

/// The resolution of all timers.
const TICK: Duration = Duration::from_millis(50);
/// Links that no group needs any more are dropped every 30 s.
const SWEEP_TICKS: u64 = 600;
/// This limit and the next keep a turn short when thousands of groups wake at once.
const TICKS_PER_POLL: usize = 256;
const REPLICAS_PER_POLL: usize = 512;
