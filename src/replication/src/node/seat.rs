//! A server's *seat* in its cluster: its persistent identity, and its replica of the metadata
//! group.
//!
//! The `Table` is the catalog as read from this server's replica.
//!
//! The identity has the server's node id and its *membership*: which cluster it belongs to, in
//! which epoch of the metadata group, and under which replica id. A new membership is written
//! before its replica starts.
//!
//! At startup, the seat resumes the metadata replica. If that is damaged or missing, it may have
//! forgotten votes, so the server continues under a new replica id and gets a snapshot from the
//! leader. Later, the seat carries out the steps that other modules decide: founding, joining or
//! leaving a cluster, and a rescue. A rescue starts a higher epoch. The other servers see that
//! epoch in our heartbeats, discard their own catalogs, and join.

use ringmesh_storage::{LogMark, Partition, PartitionId};

use super::launch;
use super::shard::Shard;
use super::{Levels, OpenError};
use crate::bootstrap::{Identity, Step};
use crate::catalog::{self, FORMAT, Table, is_managed};
use crate::epoch::Cause;
use crate::group::{self, GroupId, Groups, Member, NodeId, ReplicaId, Role};
use crate::memory_only::SelfRescue;
use crate::protocol::{self, ClusterMembership, Decision, View};

/// The metadata group. The catalog never allocates this id.
pub(crate) const METADATA: GroupId = GroupId(0);

/// This server's place in its cluster.
pub(super) struct Seat {
    identity: Identity,
    /// A partition that belongs to no group, and stores the identity as its hard state. It shares
    /// the WAL with the metadata replica, so the identity is durable before anything that is done
    /// under it.
    record: Partition,
    /// The position in the WAL that must be durable for the last change of the identity to be
    /// durable.
    mark: LogMark,
    /// The term and index of the last entry that recovery found in a damaged metadata replica.
    last_seen: (u64, u64),
    rng: fastrand::Rng,
}

impl Seat {
    /// Loads the identity, or draws a new one, and starts the metadata replica if the server
    /// belongs to a cluster.
    pub(super) fn open(shard: &mut Shard, table: &mut Table) -> Result<Self, OpenError> {
        let stored = shard.store.partition(IDENTITY);
        let state = stored.as_ref().map(Partition::hard_state).unwrap_or_default();
        if let Some(format) = state.first().filter(|format| **format > FORMAT) {
            return Err(OpenError::Format(u32::from(*format)));
        }
        let mut rng = fastrand::Rng::with_seed(shard.options.seed ^ shard.options.boot_id);
        let fresh = || Identity { node: NodeId(rng.u64(1..)), ..Identity::default() };
        let identity: Identity = catalog::decode(&state).unwrap_or_else(fresh);
        let supported = shard.options.profile.format_level;
        if identity.format_level > supported {
            return Err(OpenError::Level(Levels { used: identity.format_level, supported }));
        }
        let metadata = identity.membership.map(|membership| membership.metadata.partition);
        let partition = metadata.and_then(|id| shard.store.partition(PartitionId(id)));
        // A partition that has neither applied an entry nor stored its Raft identity is as good as
        // missing.
        let partition = partition
            .filter(|partition| partition.applied() > 0 || Groups::identity(partition).is_some());
        let ids: Vec<_> =
            shard.store.partitions().iter().map(|partition| partition.id().0).collect();
        // The partitions of streams are *managed* by the catalog. A cluster member can fetch a lost
        // catalog from its peers, but a standalone server cannot, so it refuses to start.
        let has_streams = identity.is_bound || ids.iter().any(|id| is_managed(*id));
        if !shard.options.clustered && partition.is_none() && has_streams {
            return Err(OpenError::CatalogLost);
        }
        // What is neither a stream, the identity nor the current metadata replica is left over from
        // an earlier metadata replica.
        let is_obsolete = |id: &u64| !is_managed(*id) && *id != IDENTITY.0 && Some(*id) != metadata;
        ids.into_iter().filter(is_obsolete).for_each(|id| shard.remove_later(id));

        let Identity { node, format_level, .. } = identity;
        shard.set_view(View { node, format_level, ..View::default() });
        let record = stored.unwrap_or_else(|| shard.store.create(IDENTITY));
        let mut seat = Self { identity, record, mark: LogMark::default(), last_seen: (0, 0), rng };
        seat.resume(shard, table, partition);
        seat.persist();
        if seat.identity.membership.is_none() {
            // Take a checkpoint, which puts the node id into both copies of the store's manifest
            // file, before anything is stored under that id. If the id were only in the WAL, one
            // corrupt block could make the server draw a new id. The server would then take its own
            // replicas for leftovers of another server, and delete them.
            shard.store.checkpoint_blocking(shard.now);
        }
        Ok(seat)
    }

    pub(super) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Whether the identity may be announced in heartbeats. Peers discard their metadata when they
    /// see a higher epoch, so a crash must not take that epoch back.
    pub(super) fn is_durable(&self) -> bool {
        self.record.durable_mark() >= self.mark
    }

    pub(super) fn last_seen(&self) -> (u64, u64) {
        self.last_seen
    }

    pub(super) fn seed(&mut self) -> u64 {
        self.rng.u64(..)
    }

    /// Records that the cluster has had a stream. The server is then bound.
    pub(super) fn bind(&mut self) {
        self.identity.is_bound = true;
        // The catalog says the same, so nothing has to wait for this write.
        self.record.set_hard_state(protocol::encode(&self.identity));
    }

    /// Records that the cluster uses the format level `level`, so that a version of Ringmesh that
    /// does not support that level refuses this store.
    pub(super) fn raise_format_level(&mut self, level: u32) {
        if level > self.identity.format_level {
            self.identity.format_level = level;
            // The catalog says the same, so nothing has to wait for this write.
            self.record.set_hard_state(protocol::encode(&self.identity));
        }
    }

    /// Whether this server is an observer.
    pub(super) fn is_observer(&self, shard: &Shard) -> bool {
        self.identity.is_observer && shard.options.may_observe
    }

    pub(super) fn become_observer(&mut self) {
        self.identity.is_observer = true;
        self.persist();
    }

    /// Forgets the decisions for which `keeps` is false. A decision is an operator's choice to
    /// restore or discard a replica, made while the server was stopped.
    pub(super) fn retain_decisions(&mut self, keeps: impl FnMut(&Decision) -> bool) {
        self.identity.decisions.retain(keeps);
        self.persist();
    }

    /// Founds, joins or leaves a cluster. Each of these discards the present metadata replica.
    pub(super) fn take_step(&mut self, shard: &mut Shard, table: &mut Table, step: Step) {
        // A former observer that is now configured without its hub keeps the stored flag until this
        // step. Up to here it can still return to the hub, in case the change was a mistake.
        self.identity.is_observer = self.is_observer(shard);
        match step {
            Step::Found => {
                let cluster = (self.rng.u64(1..) ^ shard.options.secret).max(1);
                self.start_empty(shard, table, cluster, 0, true);
            }
            Step::Join { cluster, epoch, is_bound } => {
                self.identity.is_bound = is_bound;
                self.start_empty(shard, table, cluster, epoch, false);
            }
            Step::Leave { is_dissolved } => {
                let discarded = self.discard(shard);
                let list = &mut self.identity.dissolved;
                if is_dissolved && let Some(membership) = discarded {
                    list.push(membership.cluster);
                }
                list.drain(..list.len().saturating_sub(DISSOLVED_MAX));
                if !self.identity.is_bound {
                    // The next cluster may have a lower format level. We can follow it, because no
                    // stream has used the current level.
                    self.identity.format_level = 0;
                }
                self.persist();
                table.clear();
            }
        }
    }

    /// Replaces the metadata replica with an empty replica under a new id.
    pub(super) fn rejoin(&mut self, shard: &mut Shard, table: &mut Table) {
        if let Some(ClusterMembership { cluster, epoch, .. }) = self.identity.membership {
            self.start_empty(shard, table, cluster, epoch, false);
        }
    }

    /// Makes the running metadata replica the only voter of a new epoch.
    pub(super) fn rescue(&mut self, shard: &mut Shard, cause: Cause) {
        if let Some(membership) = self.raise_epoch(cause) {
            shard.groups.force(METADATA, membership.metadata.replica, membership.epoch);
        }
    }

    /// In a cluster without file storage, makes this server the only voter of an epoch above the
    /// epochs of all other servers, so that they all follow.
    pub(super) fn rescue_self(&mut self, shard: &mut Shard, table: &mut Table, plan: SelfRescue) {
        let Some(membership) = &mut self.identity.membership else { return };
        membership.epoch = plan.latest_epoch;
        if plan.has_catalog {
            self.rescue(shard, Cause::CatalogWithoutFiles);
        } else if let Some(raised) = self.raise_epoch(Cause::CatalogWithoutFiles) {
            self.start_empty(shard, table, raised.cluster, raised.epoch, true);
        }
    }

    /// Starts the stored metadata replica. If that is not possible, starts an empty replica.
    fn resume(&mut self, shard: &mut Shard, table: &mut Table, partition: Option<Partition>) {
        let (Some(membership), Some(partition)) = (self.identity.membership, partition) else {
            return self.rejoin(shard, table);
        };
        let stored = Groups::identity(&partition);
        self.last_seen = partition.last_seen().unwrap_or_default();
        // If the identity has a later epoch than the replica, a restart has interrupted a rescue.
        // `force` completes it, by making the replica the only voter.
        let has_started = if stored.is_some_and(|stored| stored.epoch < membership.epoch) {
            launch::force(shard, raft_identity(membership), &partition)
        } else if !partition.is_damaged()
            && stored.is_some()
            && start(shard, membership, &partition)
        {
            true
        } else if !shard.options.clustered && is_alone(&partition) {
            // A standalone server has no leader to fetch the catalog from, so it continues with
            // what is left.
            tracing::error!("JetStream metadata is damaged: its latest changes may be lost");
            let raised = self.raise_epoch(Cause::CatalogDamaged).expect("it has a membership");
            launch::force(shard, raft_identity(raised), &partition)
        } else {
            tracing::warn!("JetStream metadata is damaged, and will be fetched from the leader");
            self.renew(shard, membership, &partition)
        };
        if has_started {
            // A replica that waits for a snapshot keeps its damage flag, because the damaged log
            // still shows how far the catalog had advanced.
            if shard.groups.status(METADATA).is_some_and(|status| status.role != Role::Joining) {
                partition.clear_damage();
            }
            shard.groups.watch(METADATA);
            table.attach(Some(partition));
        } else {
            self.rejoin(shard, table);
        }
    }

    /// Continues under a new replica id. The old catalog stays readable until a snapshot arrives.
    fn renew(
        &mut self,
        shard: &mut Shard,
        mut membership: ClusterMembership,
        partition: &Partition,
    ) -> bool {
        membership.metadata.replica = ReplicaId(self.rng.u64(1..));
        self.identity.membership = Some(membership);
        self.persist();
        start(shard, membership, partition)
    }

    /// Replaces the metadata replica with an empty one under a new id. A founder is the group's
    /// only voter. Any other replica waits for a snapshot from the leader.
    fn start_empty(
        &mut self,
        shard: &mut Shard,
        table: &mut Table,
        cluster: u64,
        epoch: u64,
        is_founder: bool,
    ) {
        self.discard(shard);
        // The high 32 bits are 0, which marks a partition that the catalog does not manage. The low
        // 16 bits are 0, which puts it on shard 0.
        let id = u64::from(self.rng.u32(1..)) << 16;
        let replica = ReplicaId(self.rng.u64(1..));
        let metadata = Member { replica, node: self.identity.node, partition: id };
        let membership = ClusterMembership { cluster, epoch, metadata };
        self.identity.membership = Some(membership);
        self.persist();
        let partition = shard.store.create(PartitionId(id));
        let config = launch::config(
            raft_identity(membership),
            Vec::from_iter(is_founder.then_some(metadata)),
        );
        shard.groups.start(config, partition.clone()).expect("an empty partition is valid");
        shard.groups.watch(METADATA);
        table.attach(Some(partition));
    }

    fn discard(&mut self, shard: &mut Shard) -> Option<ClusterMembership> {
        let membership = self.identity.membership.take()?;
        self.last_seen = (0, 0);
        shard.groups.remove(METADATA);
        shard.remove_later(membership.metadata.partition);
        Some(membership)
    }

    /// Begins a new metadata epoch under a new replica id. The epoch's low bits are random, so if
    /// two servers are rescued at the same time, one has the higher epoch and wins.
    fn raise_epoch(&mut self, cause: Cause) -> Option<ClusterMembership> {
        let membership = self.identity.membership.as_mut()?;
        cause.record();
        let low_bits = u64::from(self.rng.u16(2..));
        // Round up to the next multiple of 2^16, or of 2^24 for an operator's rescue, which thus
        // outranks a concurrent automatic rescue. From epoch 5, the new epoch is `0x1_0000` or
        // `0x100_0000`, plus `low_bits`.
        let skipped = if cause == Cause::CatalogRescued { 0xff_ffff } else { 0xffff };
        membership.epoch = (membership.epoch | skipped).saturating_add(1 + low_bits);
        membership.metadata.replica = ReplicaId(self.rng.u64(1..));
        self.identity.is_observer = false;
        self.persist();
        self.identity.membership
    }

    fn persist(&mut self) {
        let state = protocol::encode(&self.identity);
        if state != self.record.hard_state() {
            self.record.set_hard_state(state);
            self.mark = self.record.log_mark();
        }
    }
}

fn raft_identity(membership: ClusterMembership) -> group::Identity {
    group::Identity {
        group: METADATA,
        replica: membership.metadata.replica,
        epoch: membership.epoch,
    }
}

fn start(shard: &mut Shard, membership: ClusterMembership, partition: &Partition) -> bool {
    let config = launch::config(raft_identity(membership), Vec::new());
    shard.groups.start(config, partition.clone()).is_ok()
}

/// Whether a metadata partition has registered at most one server.
fn is_alone(partition: &Partition) -> bool {
    let mut servers = 0;
    partition.for_each(catalog::SERVER_PREFIX, &mut |_, _| servers += 1);
    servers <= 1
}

/// The partition whose hard state is the server's identity.
pub(crate) const IDENTITY: PartitionId = PartitionId(0);
/// How many dissolved clusters the identity remembers. A cluster without streams dissolves when it
/// yields to another, and heartbeats tell the members that have missed that.
const DISSOLVED_MAX: usize = 8;
