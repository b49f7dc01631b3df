//! What the replicas of a shard share.
//!
//! The replicas of a shard share its limits on memory and transfers, and a `Meter` sums what they
//! all use of one limit.

use std::collections::{BTreeSet, VecDeque};

use ringmesh_ring::Time;
use ringmesh_storage::PartitionId;

use super::disk_room::DiskRoom;
use super::links::Links;
use super::meter::Meter;
use super::timeouts::Timeouts;
use super::{Config, DiskHealth, Event, GroupId, Limits, NodeId};

/// What the Raft groups of one shard share: the time, the limits and the links to other shards.
pub(super) struct Shard {
    pub(super) node: NodeId,
    /// Differs for every start of the process, so that peers notice a restart.
    pub(super) boot_id: u64,
    pub(super) now: Time,
    pub(super) limits: Limits,
    pub(super) timeouts: Timeouts,
    pub(super) links: Links,
    /// The events that the caller has yet to poll.
    pub(super) events: VecDeque<Event>,
    pub(super) rng: fastrand::Rng,
    pub(super) logger: slog::Logger,
    pub(super) health: DiskHealth,
    /// See [`Store::is_read_only`](ringmesh_storage::Store::is_read_only).
    pub(super) is_store_read_only: bool,
    /// See [`Store::exhausted_partitions`](ringmesh_storage::Store::exhausted_partitions). The
    /// metadata is never among them, because it has no messages to remove.
    pub(super) exhausted: BTreeSet<PartitionId>,
    pub(super) disk_room: DiskRoom,
    /// The server is shutting down.
    pub(super) is_shutting_down: bool,
    /// From then on, the server may be missing changes of the catalog; see `replica::lone_reads`.
    pub(super) in_touch_until: Time,
    /// See [`Groups::allow_stale_reads`](super::Groups::allow_stale_reads).
    pub(super) allows_stale_reads: bool,
    /// The bytes that the current poll may still apply, install from a snapshot, or send in a
    /// snapshot.
    pub(super) budget: u64,
    /// Bytes of Raft log entries that are applied, but still in memory.
    pub(super) cache: Meter,
    /// Bytes of Raft log entries that are not applied yet, in the groups that are stored on disk.
    pub(super) durable_backlog: Meter,
    /// The same for the groups in memory.
    pub(super) volatile_backlog: Meter,
    /// Bytes of unacknowledged chunks.
    pub(super) catchup: Meter,
    /// The number of snapshots that are being sent.
    pub(super) snapshots: Meter,
    /// The number of repairs that are being sent. They have their own limit and do not queue behind
    /// snapshots, because a leader does not serve until it is repaired.
    pub(super) repairs: Meter,
    /// Leaders that hold entries back until a link or a follower's disk has caught up.
    pub(super) throttled: BTreeSet<GroupId>,
    /// Groups that wait for `snapshots` or `catchup` to fall below its limit.
    pub(super) queued_snapshots: BTreeSet<GroupId>,
}

impl Shard {
    pub(super) fn new(config: Config, now: Time) -> Self {
        Self {
            node: config.address.node,
            boot_id: config.boot_id,
            now,
            timeouts: Timeouts::new(config.limits.failure_timeout),
            links: Links::new(&config),
            limits: config.limits,
            events: VecDeque::new(),
            rng: fastrand::Rng::with_seed(config.seed),
            logger: slog::Logger::root(slog::Discard, slog::o!()),
            health: DiskHealth::Ok,
            is_store_read_only: false,
            exhausted: BTreeSet::new(),
            disk_room: DiskRoom::unlimited(),
            is_shutting_down: false,
            in_touch_until: Time::ZERO,
            allows_stale_reads: false,
            budget: 0,
            cache: Meter::default(),
            durable_backlog: Meter::default(),
            volatile_backlog: Meter::default(),
            catchup: Meter::default(),
            snapshots: Meter::default(),
            repairs: Meter::default(),
            throttled: BTreeSet::new(),
            queued_snapshots: BTreeSet::new(),
        }
    }

    /// Bytes of Raft log entries that are not applied yet.
    pub(super) fn backlog_bytes(&self) -> u64 {
        self.durable_backlog.total() + self.volatile_backlog.total()
    }

    pub(super) fn can_start_snapshot(&self) -> bool {
        self.snapshots.total() < self.limits.transfers.max(1) as u64 && self.can_send_chunk()
    }

    pub(super) fn can_start_repair(&self) -> bool {
        self.repairs.total() < self.limits.transfers.max(1) as u64
    }

    pub(super) fn can_send_chunk(&self) -> bool {
        self.catchup.total() < self.limits.catchup_bytes.max(1)
    }
}
