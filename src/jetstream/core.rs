//! State shared by all streams and consumers.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use ring::Time;
use slab::Slab;

use super::bus::{Destination, MessageBus, PublishOutcome, publish};
use super::consumer::push::Unbound;
use super::json::{self, Stamp};
use super::limits::Ledger;
use super::options::JetStreamOptions;
use super::quotas::{Permit, Quotas, Resource, Unsynced};
use super::store::format::Kind;
use super::stream::bodies::Readers;
use super::stream::index::MessageIndex;
use crate::auth::account::Accounts;
use crate::auth::permissions::Principal;
use crate::base::fields::Fields;
use crate::base::ids::AccountId;
use crate::base::report::Step;
use crate::base::timer::Wheel;
use crate::proto::encode::single_line;
use crate::storage::{AppendError, Journal, Position, RecordKind};

/// The owner of a timer. The id detects reuse of a slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
}

/// The clock, timers, journal and accounting that streams and consumers share.
pub(crate) struct Core {
    pub(crate) options: Arc<JetStreamOptions>,
    /// The wall clock, in nanoseconds.
    pub(crate) now: u64,
    pub(crate) random: fastrand::Rng,
    pub(crate) timers: Wheel<Timer>,
    /// Expired timers that did not fit into their turn.
    pub(crate) expired: VecDeque<Timer>,
    /// Stream and consumer slots that may have messages to deliver, without duplicates.
    pub(crate) ready: Vec<(u32, u32)>,
    /// Push consumers whose deliver subject has no interest.
    pub(crate) unbound: Unbound,
    /// Streams with unfinished tasks or a backlog, in round-robin order.
    pub(crate) busy: VecDeque<u32>,
    /// All accounts, with their imports and exports.
    pub(crate) accounts: Arc<Accounts>,
    /// Cluster membership, as reported to clients.
    pub(crate) view: View,
    /// Storage usage and limits.
    pub(crate) ledger: Ledger,
    pub(crate) quotas: Quotas,
    pub(crate) unsynced: Unsynced,
    /// Bytes of all state records appended so far; see [`Core::charge_state`].
    pub(crate) state_bytes: u64,
    /// The stream that owns each mirror or source link, by link number.
    pub(crate) upstream_owners: Slab<u32>,
    /// Reusable buffers for outgoing messages and for the last body read.
    pub(crate) scratch: Vec<u8>,
    pub(crate) body: Vec<u8>,
    /// `None` during recovery.
    pub(crate) journal: Option<Journal>,
    /// The journal position before the current message. Its response is held if the journal has
    /// advanced since. Set it to 0 to also wait for earlier records.
    pub(crate) reply_barrier: Position,
    /// Responses whose records are not committed yet, in journal order.
    held: VecDeque<HeldReply>,
    /// Readers blocked on disk I/O.
    pub(crate) readers: Readers,
    /// Indexes of purged and deleted streams, freed incrementally over later turns.
    pub(crate) purged: Vec<MessageIndex>,
    /// Streams whose first sequence has advanced since it was last persisted.
    pub(crate) first_seq_dirty: Vec<u32>,
    /// Work charged to the current turn, in subject visits.
    pub(crate) visited: Rc<Cell<u64>>,
    /// The trace event of the current message, if it is traced.
    pub(crate) trace_event: Option<Step>,
    last_id: u32,
}

/// The work budget of one event loop turn, in subject visits.
const VISITS_PER_TURN: u64 = 20_000;
/// Subject visits after which a request that searches once per message starts no further search.
pub(crate) const VISITS_PER_REQUEST: u64 = 1_000_000;
/// The cost of sending or removing a message, in subject visits.
pub(crate) const MESSAGE_VISITS: usize = 4;
/// Bytes of a state record that cost as much to encode as one subject visit.
const STATE_BYTES_PER_VISIT: u64 = 32;

/// A response held until the journal is committed up to `until`.
struct HeldReply {
    until: Position,
    principal: Principal,
    account: AccountId,
    subject: Box<[u8]>,
    header_len: u32,
    body: Box<[u8]>,
    _permit: Permit,
}

/// The base-62 alphabet of nats-server's name hashes.
pub(crate) const BASE62: &[u8; 62] =
    b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

impl Core {
    /// Whether the turn's work budget is exhausted.
    pub(crate) fn is_budget_spent(&self) -> bool {
        self.visited.get() > VISITS_PER_TURN
    }

    /// Charges work to the current turn. The unit is one subject visit,
    /// [`crate::base::work::SUBJECT`].
    pub(crate) fn charge(&self, visits: usize) {
        self.visited.set(self.visited.get() + visits as u64);
    }

    pub(crate) fn new(options: Arc<JetStreamOptions>, seed: u64, now: Time) -> Self {
        let ledger = Ledger::new(options.consumer_limits);
        Self {
            options,
            now: now.nanos(),
            random: fastrand::Rng::with_seed(seed),
            timers: Wheel::new(now),
            expired: VecDeque::new(),
            ready: Vec::new(),
            unbound: Unbound::default(),
            busy: VecDeque::new(),
            accounts: Arc::default(),
            view: View::default(),
            ledger,
            quotas: Quotas::default(),
            unsynced: Unsynced::default(),
            state_bytes: 0,
            upstream_owners: Slab::new(),
            scratch: Vec::new(),
            body: Vec::new(),
            journal: None,
            reply_barrier: Position(0),
            held: VecDeque::new(),
            readers: Readers::default(),
            purged: Vec::new(),
            first_seq_dirty: Vec::new(),
            visited: Rc::default(),
            trace_event: None,
            last_id: 0,
        }
    }

    /// Inherits the journal, accounts and id counter of the state that this one replaces.
    pub(crate) fn inherit(&mut self, before: Self) {
        let Self { accounts, journal, purged, last_id, now, view, .. } = before;
        self.ledger.set_limits(&accounts);
        (self.accounts, self.journal, self.purged) = (accounts, journal, purged);
        (self.last_id, self.now, self.view) = (last_id, now, view);
    }

    /// Allocates a unique stream or consumer id.
    pub(crate) fn next_id(&mut self) -> u32 {
        self.last_id = self.last_id.wrapping_add(1);
        self.last_id
    }

    /// Reserves an id found during replay.
    pub(crate) fn reserve_id(&mut self, id: u32) {
        self.last_id = self.last_id.max(id);
    }

    /// Appends a record for the stream with id `stream`. Returns position 0 if there is no journal.
    pub(crate) fn log(
        &mut self,
        kind: Kind,
        stream: u32,
        write: impl FnOnce(&mut Fields<'_>),
    ) -> Position {
        match &mut self.journal {
            None => Position(0),
            Some(journal) => {
                journal
                    .append(RecordKind(kind as u8), |out| {
                        let start = out.len();
                        let mut fields = Fields(out);
                        fields.number(stream.into());
                        write(&mut fields);
                        let len = (out.len() - start) as u64;
                        self.state_bytes += len;
                        self.visited.set(self.visited.get() + len / STATE_BYTES_PER_VISIT);
                    })
                    .at
            }
        }
    }

    /// Appends a tombstone for an object whose oldest record is at `since`.
    pub(crate) fn log_tombstone(
        &mut self,
        kind: Kind,
        stream: u32,
        since: Position,
        write: impl FnOnce(&mut Fields<'_>),
    ) {
        if let Some(journal) = &mut self.journal {
            let until = journal.appended();
            journal.append(RecordKind(kind as u8), |out| {
                let mut fields = Fields(out);
                fields.number(stream.into()).number(since.0.saturating_sub(1)).number(until.0);
                write(&mut fields);
            });
        }
    }

    /// Starts or ends a sequence of records that a crash cannot separate. Returns the previous
    /// setting, for the caller to restore.
    pub(crate) fn set_atomic(&mut self, is_atomic: bool) -> bool {
        self.journal.as_mut().is_some_and(|journal| journal.set_atomic(is_atomic))
    }

    /// Marks the record at `at` as obsolete. Position 0 is ignored.
    pub(crate) fn mark_obsolete(&mut self, at: Position) {
        if let Some(journal) = self.journal.as_mut().filter(|_| at > Position(0)) {
            journal.mark_obsolete(at);
        }
    }

    /// Frees a bounded number of purged messages.
    pub(crate) fn free_purged(&mut self) {
        let Self { purged, journal, .. } = self;
        let Some(messages) = purged.last_mut() else { return };
        let has_more = messages.free_some(|at| {
            if let Some(journal) = journal.as_mut().filter(|_| at > Position(0)) {
                journal.mark_obsolete(at);
            }
        });
        if !has_more {
            purged.pop();
        }
    }

    /// Starts handling a message. Its responses wait for the records that it appends.
    pub(crate) fn begin_message(&mut self) {
        self.reply_barrier = self.journal.as_ref().map_or(Position(0), Journal::appended);
    }

    /// Makes the response to the current message wait for earlier records too, because it reveals
    /// their effects. Reads still work if the disk is full or has failed, and may never sync.
    pub(crate) fn await_all_writes(&mut self) {
        if self.will_sync() {
            self.reply_barrier = Position(0);
        }
    }

    /// Whether appended records can be expected to become durable.
    pub(crate) fn will_sync(&self) -> bool {
        let accepts = self.journal.as_ref().map(|journal| journal.accepts(0));
        matches!(accepts, Some(Ok(()) | Err(AppendError::Busy)))
    }

    /// Responds to the current message once its effects are durable.
    pub(crate) fn reply(
        &mut self,
        bus: &mut dyn MessageBus,
        account: AccountId,
        subject: &[u8],
        body: &[u8],
    ) {
        self.send_when_durable(bus, Destination::response(account, subject), 0, body);
    }

    /// Sends a message once the effects of the current one are durable.
    pub(crate) fn send_when_durable(
        &mut self,
        bus: &mut dyn MessageBus,
        to: Destination<'_>,
        header_len: u32,
        body: &[u8],
    ) {
        if let Some(journal) = &self.journal {
            let until = journal.appended();
            if until > self.reply_barrier && until > journal.committed() {
                let Destination { principal, account, subject } = to;
                let size = size_of::<HeldReply>() + subject.len() + body.len();
                let permit = self.quotas.charge(account, Resource::HeldReplyBytes, size);
                let (subject, body) = (subject.into(), body.into());
                self.held.push_back(HeldReply {
                    until,
                    principal,
                    account,
                    subject,
                    header_len,
                    body,
                    _permit: permit,
                });
                return;
            }
        }
        // A commit earlier in this turn must not let it overtake held responses.
        self.release_replies(bus);
        publish(bus, to, None, header_len, body);
    }

    /// Sends the held responses whose records are now committed.
    pub(crate) fn release_replies(&mut self, bus: &mut dyn MessageBus) {
        let Some(committed) = self.journal.as_ref().map(Journal::committed) else { return };
        while self.held.front().is_some_and(|held| held.until <= committed)
            && let Some(held) = self.held.pop_front()
        {
            let HeldReply { principal, account, subject, header_len, body, .. } = held;
            publish(bus, Destination::new(principal, account, &subject), None, header_len, &body);
        }
    }

    /// A random base-62 identifier.
    pub(crate) fn random_name(&mut self, len: usize) -> String {
        let random = &mut self.random;
        (0..len).map(|_| char::from(BASE62[random.usize(..BASE62.len())])).collect()
    }

    /// Schedules a timer for `at`, unless `armed` shows that an earlier one is pending.
    pub(crate) fn arm(&mut self, armed: &mut Option<u64>, at: u64, due: Timer) {
        if at != u64::MAX && armed.is_none_or(|pending| at < pending) {
            *armed = Some(at);
            self.timers.schedule(Time::from_nanos(at), due);
        }
    }

    /// Sends a message without headers immediately. `body` must end with CR LF.
    pub(crate) fn send(
        &self,
        bus: &mut dyn MessageBus,
        account: AccountId,
        subject: &[u8],
        body: &[u8],
    ) -> PublishOutcome {
        publish(bus, Destination::response(account, subject), None, 0, body)
    }

    /// Sends a replication message to other servers.
    pub(crate) fn replicate(&self, bus: &mut dyn MessageBus, subject: &[u8], body: &[u8]) {
        let to = Destination::new(Principal::Server, AccountId::SYSTEM, subject);
        publish(bus, to, None, 0, body);
    }

    /// Sends a status message. `status` follows `NATS/1.0 `; `headers` holds complete lines.
    pub(crate) fn send_status(
        &mut self,
        bus: &mut dyn MessageBus,
        to: Destination<'_>,
        status: &str,
        headers: &str,
    ) -> PublishOutcome {
        self.send_status_with_reply(bus, to, None, status, headers)
    }

    pub(crate) fn send_status_with_reply(
        &mut self,
        bus: &mut dyn MessageBus,
        to: Destination<'_>,
        reply: Option<&[u8]>,
        status: &str,
        headers: &str,
    ) -> PublishOutcome {
        self.scratch.clear();
        self.scratch.extend_from_slice(b"NATS/1.0 ");
        // The description of an error may quote the request.
        single_line(&mut self.scratch, status.as_bytes());
        for part in ["\r\n", headers, "\r\n"] {
            self.scratch.extend_from_slice(part.as_bytes());
        }
        let len = u32::try_from(self.scratch.len()).unwrap_or(u32::MAX);
        self.scratch.extend_from_slice(b"\r\n");
        publish(bus, to, reply, len, &self.scratch)
    }

    /// Publishes an advisory under `$JS.EVENT.` if there is interest. `kind` is the schema name
    /// after `io.nats.jetstream.`.
    pub(crate) fn send_advisory(
        &mut self,
        bus: &mut dyn MessageBus,
        account: AccountId,
        subject: &str,
        kind: &str,
        what: &impl serde::Serialize,
    ) {
        let subject = format!("$JS.EVENT.{subject}");
        if !bus.has_interest(account, subject.as_bytes(), None) {
            return;
        }
        let id = self.random_name(22);
        let advisory = Advisory {
            r#type: format!("io.nats.jetstream.{kind}"),
            id: &id,
            timestamp: Stamp(self.now),
            what,
            domain: &self.options.domain,
        };
        let mut body = Vec::new();
        json::write(&mut body, &advisory);
        body.extend_from_slice(b"\r\n");
        let to = Destination::new(Principal::Delivery, account, subject.as_bytes());
        publish(bus, to, None, 0, &body);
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

/// Identifies a job by its slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Job {
    Snapshot(u32),
    Restore(u32),
}

/// The Raft group, as reported in API responses.
#[derive(Debug, Default)]
pub(crate) struct View {
    /// The name of the cluster.
    pub(crate) cluster: Box<str>,
    /// The leader, unless it is this server.
    pub(crate) leader: Option<Box<str>>,
    /// When this server became the leader.
    pub(crate) since: u64,
    pub(crate) others: Vec<Replica>,
}

/// A follower, as seen by the leader.
#[derive(Debug)]
pub(crate) struct Replica {
    pub(crate) name: Box<str>,
    pub(crate) last_seen: u64,
    /// Its lag, in log entries.
    pub(crate) lag: u64,
}
