//! The state that all streams and consumers of a shard share: clocks, timers, run queues and
//! quotas.
//!
//! Most methods of streams and consumers take this `Core` as an argument. They find each other by
//! slot. Slots are reused, so a reference that may outlive its target also carries the target's
//! unique id.
//!
//! `Core` also meters work, so that JetStream cannot hold up the shard's other clients. Code calls
//! `Core::spend_work` for what it does, and long loops stop for this turn once
//! `Core::is_budget_spent`. Sending a message costs 4 visits, for example, and the default budget
//! is 20,000.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use ringmesh_auth::account::Accounts;
use ringmesh_auth::permissions::Principal;
use ringmesh_base::calendar::Calendar;
use ringmesh_base::hist::Hist;
use ringmesh_base::ids::AccountId;
use ringmesh_base::jetstream::JetStreamOptions;
use ringmesh_base::report::Step;
use ringmesh_base::secrets::Secrets;
use ringmesh_proto::encode::single_line;
use ringmesh_replication::GroupId;
use ringmesh_ring::{Clocks, Time, WallTime};
use ringmesh_storage::Health;
use slab::Slab;

use super::bus::Destination;
use super::consumer::closing::Closing;
use super::consumer::pacing::QueueRoom;
use super::consumer::push::Unbound;
use super::json::{self, Stamp};
use super::ledger::Ledger;
use super::margin::Margin;
use super::operation::GatedBus;
use super::outbox::BodyBuf;
use super::quotas::Quotas;
use super::refusals::Refusals;
use super::shortage::Shortages;
use super::stream::bodies::Waiting;
use super::timers::Timers;

/// Who a timer belongs to. `stream` and `consumer` are slots, and `id` tells the timer's owner from
/// a later occupant of the same slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    Stream {
        stream: u32,
        id: u32,
    },
    Consumer {
        stream: u32,
        consumer: u32,
        id: u32,
    },
    /// A mirror or source link.
    Upstream {
        stream: u32,
        number: u32,
    },
    Job(Job),
    /// The end of a batched get's pause, by the get's key in [`Core::paused_gets`].
    Get(usize),
}

impl Timer {
    /// The slot of the stream that the timer belongs to, if any.
    pub(crate) const fn stream(self) -> Option<u32> {
        match self {
            Self::Stream { stream, .. }
            | Self::Consumer { stream, .. }
            | Self::Upstream { stream, .. } => Some(stream),
            Self::Job(_) | Self::Get(_) => None,
        }
    }
}

/// The clock, timers and accounting that streams and consumers share.
pub(crate) struct Core {
    pub(crate) options: Arc<JetStreamOptions>,
    /// The monotonic clock. It is for intervals, and is never stored or reported.
    pub(crate) now: Time,
    /// The wall clock time at `now`.
    wall: WallTime,
    /// Not secret: use it only for choices that tenants may safely predict.
    pub(crate) random: fastrand::Rng,
    pub(crate) secrets: Secrets,
    pub(crate) timers: Timers,
    /// The timers that wait for a time on the wall clock, by stream slot and consumer slot.
    pub(crate) calendar: Calendar<(u32, Option<u32>), Timer>,
    /// Expired timers that did not fit into their turn.
    pub(crate) expired: VecDeque<Timer>,
    /// Stream and consumer slots that may have messages to deliver, without duplicates.
    pub(crate) ready: Vec<(u32, u32)>,
    /// Push consumers whose deliver subject has no interest.
    pub(crate) unbound: Unbound,
    pub(crate) closing: Closing,
    /// The slots of the streams that have work left for later turns (requests in progress, or
    /// queued messages), in round-robin order.
    pub(crate) busy: VecDeque<u32>,
    /// All accounts, with their imports and exports.
    pub(crate) accounts: Arc<Accounts>,
    /// Storage usage and limits.
    pub(crate) ledger: Ledger,
    pub(crate) quotas: Quotas,
    pub(crate) refusals: Refusals,
    /// The stream that owns each mirror or source link, by link number.
    pub(crate) upstream_owners: Slab<u32>,
    /// Reusable buffers for outgoing messages and for the last body read.
    pub(crate) scratch: Vec<u8>,
    pub(crate) body: BodyBuf,
    /// The state of the shard's disk.
    pub(crate) health: Health,
    /// Limits what is written while that disk is full.
    pub(crate) margin: Margin,
    /// Logs when messages are refused for lack of room.
    pub(crate) shortages: Shortages,
    /// The largest message that fits on that disk, in bytes.
    pub(crate) message_bytes_max: u64,
    /// The bytes of messages that this turn may still store on that disk.
    pub(crate) available_bytes: u64,
    /// `None` unless the queues of connections have yielded memory to streams and state.
    pub(crate) queue_room: Option<QueueRoom>,
    /// Some output waits for changes that are proposed to Raft only at the end of a turn, so the
    /// event loop must not sleep yet.
    pub(crate) needs_turn: bool,
    /// The number of the next read barrier, a request that a quorum confirm a stream's leader.
    pub(crate) read_barrier: u64,
    /// The current operation is a read that its leader's lease covers, and needs no barrier.
    pub(crate) is_leased_read: bool,
    /// Consumers, gets and snapshots whose disk read or commit has completed, and which wait for
    /// their share of a turn.
    pub(crate) ready_readers: VecDeque<Waiting>,
    /// Until when an account with too many gets that wait for the disk is paused. Completed reads
    /// postpone this time, so it passes only if the disk hangs.
    pub(crate) reads_stuck_at: Option<Time>,
    /// Batched direct gets that have paused between two bursts of responses.
    pub(crate) paused_gets: Slab<Waiting>,
    /// Requests to the replication layer.
    pub(crate) events: Vec<Event>,
    /// Work charged to the current turn, in subject visits.
    pub(crate) visited: Rc<Cell<u64>>,
    /// The work that was done under budgets of their own, and that `visited` has forgotten.
    #[cfg(test)]
    pub(crate) visited_apart: Cell<u64>,
    /// The work budget of the current turn, in subject visits.
    pub(crate) visits_max: u64,
    /// The trace event of the current message, if it is traced.
    pub(crate) trace_event: Option<Step>,
    /// The time from a change of a stream to its commit.
    pub(crate) commit_latency: Hist,
    last_id: u32,
}

/// The work budget of a turn until the shard's event loop sets another, in subject visits.
const VISITS_PER_TURN: u64 = 20_000;
/// A request that runs one search per message starts no further search after this many subject
/// visits.
pub(crate) const VISITS_PER_REQUEST: u64 = 1_000_000;
/// The cost of sending or removing a message, in subject visits.
pub(crate) const MESSAGE_VISITS: usize = 4;

/// A request from a stream to the replication layer. Streams are named by their Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    /// Responses wait for a quorum to confirm the leader (ReadIndex).
    ReadBarrier { group: GroupId, number: u64 },
    /// The stream's durable consumers may differ from their backup in the catalog.
    ConsumersChanged(GroupId),
    /// The stream has found invalid state after it had started, and must be stopped.
    LoadFailed(GroupId),
    /// The stream was restored from a backup.
    Restored(GroupId),
    /// The stream is incomplete and must be deleted.
    RestoreFailed(GroupId),
}

impl Core {
    /// Whether the turn's work budget is exhausted.
    pub(crate) fn is_budget_spent(&self) -> bool {
        self.visited.get() > self.visits_max
    }

    /// Spends some of the current turn's work budget. The unit is one subject visit,
    /// [`ringmesh_base::work::SUBJECT`].
    pub(crate) fn spend_work(&self, visits: usize) {
        self.visited.set(self.visited.get() + visits as u64);
    }

    /// Like [`spend_work`](Self::spend_work), in the estimated nanoseconds of
    /// [`ringmesh_base::work`].
    pub(crate) fn spend_work_nanos(&self, work: u64) {
        self.visited.set(self.visited.get() + work / ringmesh_base::work::SUBJECT);
    }

    /// Ends a part of the turn that has had a budget of its own, and continues to count from
    /// `visited`.
    pub(crate) fn end_own_budget(&self, visited: u64) {
        #[cfg(test)]
        self.visited_apart.update(|visits| visits + self.visited.get());
        self.visited.set(visited);
    }

    pub(crate) fn new(
        options: Arc<JetStreamOptions>,
        mut secrets: Secrets,
        clocks: Clocks,
    ) -> Self {
        let ledger = Ledger::new(options.consumer_limits);
        Self {
            options,
            now: clocks.now,
            wall: clocks.wall,
            random: fastrand::Rng::with_seed(secrets.number()),
            secrets,
            timers: Timers::default(),
            calendar: Calendar::default(),
            expired: VecDeque::new(),
            ready: Vec::new(),
            unbound: Unbound::default(),
            closing: Closing::default(),
            busy: VecDeque::new(),
            accounts: Arc::default(),
            ledger,
            quotas: Quotas::default(),
            refusals: Refusals::default(),
            upstream_owners: Slab::new(),
            scratch: Vec::new(),
            body: BodyBuf::Reused(Vec::new()),
            health: Health::Ok,
            margin: Margin::default(),
            shortages: Shortages::default(),
            message_bytes_max: u64::MAX,
            available_bytes: u64::MAX,
            queue_room: None,
            needs_turn: false,
            read_barrier: 1,
            is_leased_read: false,
            ready_readers: VecDeque::new(),
            reads_stuck_at: None,
            paused_gets: Slab::new(),
            events: Vec::new(),
            visited: Rc::default(),
            #[cfg(test)]
            visited_apart: Cell::new(0),
            visits_max: VISITS_PER_TURN,
            trace_event: None,
            commit_latency: Hist::new(),
            last_id: 0,
        }
    }

    /// The wall clock. It can be stepped either way.
    pub(crate) const fn date(&self) -> WallTime {
        self.wall
    }

    pub(crate) const fn clocks(&self) -> Clocks {
        Clocks { now: self.now, wall: self.wall }
    }

    pub(crate) const fn set_clocks(&mut self, clocks: Clocks) {
        self.now = clocks.now;
        self.wall = clocks.wall;
    }

    /// Allocates a unique stream or consumer id.
    pub(crate) fn next_id(&mut self) -> u32 {
        self.last_id = self.last_id.wrapping_add(1);
        self.last_id
    }

    /// An unguessable base-62 identifier.
    pub(crate) fn random_name(&mut self, len: usize) -> String {
        self.secrets.name(len)
    }

    /// Makes a timer fire no later than `at`. `Time::MAX` means never, and arms nothing.
    pub(crate) fn arm(&mut self, timer: Timer, at: Time) {
        if at != Time::MAX {
            self.timers.arm(timer, at);
        }
    }

    /// Encodes a status message in `scratch`, and returns its header length.
    pub(crate) fn encode_status(&mut self, status: &str, headers: &str) -> u32 {
        self.scratch.clear();
        self.scratch.extend_from_slice(b"NATS/1.0 ");
        // The description of an error may quote the request.
        single_line(&mut self.scratch, status.as_bytes());
        for part in ["\r\n", headers, "\r\n"] {
            self.scratch.extend_from_slice(part.as_bytes());
        }
        let len = u32::try_from(self.scratch.len()).unwrap_or(u32::MAX);
        self.scratch.extend_from_slice(b"\r\n");
        len
    }

    /// Publishes an advisory under `$JS.EVENT.`, if there is interest. `bus` holds it back until
    /// the stream's changes have committed.
    ///
    /// `kind` is the schema name after `io.nats.jetstream.`.
    pub(crate) fn send_advisory(
        &mut self,
        bus: &mut GatedBus<'_>,
        account: AccountId,
        subject: &str,
        kind: &str,
        what: &impl serde::Serialize,
    ) {
        let subject = format!("$JS.EVENT.{subject}");
        // On a leaf node that has joined its hub's JetStream, an account is unconfirmed until the
        // hub has agreed that its name means the same account on both. Until then, requests and
        // streams of a different account with the same name can reach this server. Their advisories
        // must not go to this account's subscribers.
        if !bus.has_interest(account, subject.as_bytes(), None)
            || self.accounts.is_unconfirmed(account)
        {
            return;
        }
        let id = self.random_name(22);
        let advisory = Advisory {
            r#type: format!("io.nats.jetstream.{kind}"),
            id: &id,
            timestamp: Stamp(self.date()),
            what,
            domain: &self.options.domain,
        };
        let mut body = Vec::new();
        json::write(&mut body, &advisory);
        body.extend_from_slice(b"\r\n");
        let to = Destination::new(Principal::Delivery, account, subject.as_bytes());
        bus.send(to, 0, &body);
    }
}

#[derive(serde::Serialize)]
struct Advisory<'a, T> {
    r#type: String,
    id: &'a str,
    timestamp: Stamp,
    #[serde(flatten)]
    what: &'a T,
    #[serde(skip_serializing_if = "str::is_empty")]
    domain: &'a str,
}

/// A snapshot or restore of a stream that is in progress, identified by its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Job {
    Snapshot(u32),
    Restore(u32),
}
