//! Stream snapshots: backups that are sent to a client in acknowledged chunks.
//!
//! The stream keeps running meanwhile. The snapshot copies the consumers' state when it starts, and
//! then reads the messages in *steps* of about 256 KiB, between which the shard does other work. It
//! omits messages that are added after the start, or that are removed before it reaches them.
//!
//! The client's window bounds the unacknowledged chunks: by default 8 MiB, or 64 chunks of 128 KiB.
//!
//! A leader changes its stream before the change has committed, and its responses wait in the
//! stream's outbox until then. The first chunk waits for the response to the request, and for the
//! commit of the state that was copied. So a backup never has a change that a crash can undo.

use std::rc::Rc;
use std::time::Duration;

use ringmesh_base::backup::Record;
use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_ring::Time;
use ringmesh_routing::router::Delivered;
use ringmesh_storage::Pending;
use serde::{Deserialize, Serialize};

use super::archive::{self, ConsumerState, StoredState};
use super::compressor::Compressor;
use crate::api::handle::ReadHandle;
use crate::api::streams::StreamState;
use crate::api::{ApiResult, Client, Request, json_response};
use crate::bus::{Destination, PublishOutcome, Subscription};
use crate::consumer::config::{ConsumerConfig, is_valid_deliver_subject};
use crate::consumer::table::Consumers;
use crate::core::{Core, Job};
use crate::error::{BAD_REQUEST, DELIVER_NOT_VALID, TOO_MANY_REQUESTS};
use crate::jobs::{MESSAGE_OVERHEAD, STEP_BYTES, Step};
use crate::json::{self, Stamp};
use crate::operation::GatedBus;
use crate::outbox::{Body, Outgoing, Position};
use crate::quotas::{Permit, Resource};
use crate::refusals;
use crate::stream::Stream;
use crate::stream::bodies::{LoadedMessage, Reader, Wait};
use crate::stream::config::StreamConfig;
use crate::streams::Streams;

/// A snapshot in progress.
pub(crate) struct Snapshot {
    /// Counts towards the account's limit of concurrent snapshots, until it is dropped.
    _permit: Permit,
    /// Charges the memory of `consumers` to the account.
    memory: Permit,
    /// The snapshot's index in the shard's table of snapshots.
    slot: u32,
    account: AccountId,
    /// The stream's index in the shard's table of streams, and its id. Another stream may take over
    /// the index, and then the id differs.
    stream: (u32, u32),
    /// The stream's last change when its state and consumers were copied. Nothing is sent until
    /// that change has committed.
    change_id: ringmesh_storage::ChangeId,
    /// A place in the stream's outbox behind the response to the request. No chunk is sent until
    /// the outbox has passed it.
    response: Option<Position>,
    name: String,
    client: Client,
    /// The deliver subject.
    deliver: Box<[u8]>,
    /// The prefix of the chunks' reply subjects.
    ack_prefix: String,
    pub(crate) subscription: Option<SubscriptionId>,
    /// The size of a chunk, in bytes.
    chunk: usize,
    /// How many more chunks may be sent before the client must acknowledge one.
    credits: usize,
    /// The number of full chunks sent so far.
    sent: u64,
    consumers: Vec<(Rc<str>, ConsumerConfig, ConsumerState)>,
    /// The next sequence to read, and the last sequence to include.
    next: u64,
    last: u64,
    /// The compressor has been given the whole archive.
    is_encoded: bool,
    /// With `jsck`: how many ranges of messages the stream had lost to corruption when the snapshot
    /// began. If the number grows, the snapshot fails.
    lost_before: Option<usize>,
    /// This step's `read` stopped at a message that must first be loaded from disk, or has not
    /// committed yet.
    is_blocked: bool,
    compressor: Compressor,
    /// Compressed bytes that were not sent yet.
    compressed: Vec<u8>,
    started: Time,
    /// When a chunk was last sent or acknowledged.
    last_activity: Time,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct SnapshotRequest {
    deliver_subject: String,
    no_consumers: bool,
    chunk_size: i64,
    window_size: i64,
    /// Fail instead of skipping a message whose checksum is wrong.
    jsck: bool,
}

#[derive(Serialize)]
struct SnapshotResponse<'a> {
    config: &'a StreamConfig,
    state: StreamState,
}

#[derive(Serialize)]
struct SnapshotAdvisory<'a> {
    stream: &'a str,
    state: StreamState,
    client: &'a Client,
}

/// The advisory for a completed snapshot or restore.
#[derive(Serialize)]
pub(crate) struct CompletedAdvisory<'a> {
    pub(crate) stream: &'a str,
    pub(crate) start: Stamp,
    pub(crate) end: Stamp,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) bytes: Option<u64>,
    pub(crate) client: &'a Client,
    #[serde(skip_serializing_if = "str::is_empty")]
    pub(crate) error: &'a str,
}

/// How long a client may take to subscribe, and to acknowledge a chunk.
const INTEREST_TIMEOUT: Duration = Duration::from_secs(2);
const ACK_TIMEOUT: Duration = Duration::from_secs(5);
/// The polling interval while the deliver subject has no interest.
const INTEREST_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The backoff after sending to a slow subscriber.
const SLOW_BACKOFF: Duration = Duration::from_millis(2);
const CHUNK_DEFAULT: i64 = 128 << 10;
const WINDOW_DEFAULT: i64 = 8 << 20;

pub(crate) fn begin(
    mut handle: ReadHandle<'_>,
    request: &Request<'_>,
    bus: &mut GatedBus<'_>,
) -> ApiResult {
    if json::is_empty(request.body) {
        return Err(BAD_REQUEST);
    }
    let (stream, core, jobs) = handle.for_snapshot()?;
    let params: SnapshotRequest = json::read(request.body, &core.options)?;
    if !is_valid_deliver_subject(params.deliver_subject.as_bytes()) {
        return Err(DELIVER_NOT_VALID);
    }
    // Check only that some quota is left. The copy of the consumers may overdraw it, so that even a
    // very large stream can be backed up.
    for resource in [Resource::Snapshots, Resource::BackupBytes] {
        if !core.quotas.allows(stream.account, resource, 1) {
            return Err(refusals::refuse(core, stream.account, resource, &TOO_MANY_REQUESTS));
        }
    }
    let entry = jobs.snapshots.vacant_entry();
    let slot = u32::try_from(entry.key()).expect("slots fit in u32");
    let client = request.client(&core.accounts);
    let snapshot = Snapshot::new(core, bus, slot, stream, &params, client);
    let advisory = SnapshotAdvisory {
        stream: &stream.config.name,
        state: StreamState::of(stream),
        client: &snapshot.client,
    };
    let subject = format!("ADVISORY.STREAM.SNAPSHOT_CREATE.{}", stream.config.name);
    core.send_advisory(bus, stream.account, &subject, "advisory.v1.snapshot_create", &advisory);
    entry.insert(snapshot);
    jobs.wake(Job::Snapshot(slot));
    let response = json_response(&SnapshotResponse {
        config: &stream.config,
        state: StreamState::of(stream),
    })?;
    // A restore request repeats this response.
    let request_max = json::BODY_MAX.min(bus.max_payload() as usize);
    if response.len() > request_max {
        let (account, name) = (&stream.account_name, &stream.config.name);
        tracing::warn!(
            "To restore the backup of '{account} > {name}', shorten the stream's configuration in \
             it: a request may have {request_max} bytes"
        );
    }
    Ok(response)
}

impl Streams {
    /// Handles the acknowledgement of a chunk.
    pub(crate) fn on_snapshot_ack(&mut self, slot: u32, message: &Delivered) {
        let Some(snapshot) = self.jobs.snapshots.get_mut(slot as usize) else { return };
        // A late acknowledgement may be for an earlier snapshot that had the same slot.
        if message.subject.starts_with(snapshot.ack_prefix.as_bytes()) {
            snapshot.credits += 1;
            snapshot.last_activity = self.core.now;
            self.jobs.wake(Job::Snapshot(slot));
        }
    }

    /// Runs one step of the snapshot in `slot`. Ends the snapshot if it is complete or has failed.
    pub(crate) fn step_snapshot(&mut self, slot: u32, bus: &mut GatedBus<'_>) -> Step {
        let Some(snapshot) = self.jobs.snapshots.get_mut(slot as usize) else { return Step::Done };
        let (stream_slot, id) = snapshot.stream;
        let stream = self.streams.get_mut(stream_slot as usize).filter(|stream| stream.id == id);
        let result = match stream {
            Some(_) if self.core.ledger.is_disabled(snapshot.account) => {
                Err("503 JetStream not enabled for account")
            }
            Some(stream) => snapshot.step(&mut self.core, bus, stream),
            None => Err("500 stream was deleted or has changed its leader"),
        };
        let status = match result {
            Ok(Step::Done) if snapshot.sent > 0 => "204",
            Ok(Step::Done) => "",
            Ok(step) => return step,
            Err(status) => status,
        };
        let snapshot = self.jobs.snapshots.remove(slot as usize);
        snapshot.end(&mut self.core, bus, status);
        Step::Done
    }
}

impl Snapshot {
    fn new(
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        slot: u32,
        stream: &Stream,
        params: &SnapshotRequest,
        client: Client,
    ) -> Self {
        let or = |size: i64, default| if size == 0 { default } else { size };
        let chunk = or(params.chunk_size, CHUNK_DEFAULT).clamp(1 << 10, 1 << 20);
        let window = or(params.window_size, WINDOW_DEFAULT).clamp(chunk, 32 << 20);
        let name = stream.config.name.clone();
        let ack_prefix = format!("$JS.SNAPSHOT.ACK.{name}.{}.", core.random_name(22));
        let subject = format!("{ack_prefix}>");
        let consumers = if params.no_consumers {
            Vec::new()
        } else {
            stored_consumers(&stream.consumers, core)
        };
        let messages = &stream.messages;
        let state = StoredState {
            messages: messages.len(),
            bytes: messages.bytes(),
            first_seq: messages.first_seq(),
            last_seq: messages.last_seq(),
            consumer_count: consumers.len() as u64,
            ancestor: Some(stream.ancestor()),
        };
        let mut compressor = Compressor::default();
        archive::begin(&mut compressor.piece, core.date(), &state);
        let copied = consumers.iter().map(|(name, _, state)| {
            let consumer = stream.consumers.slot_of(name).map(|slot| &stream.consumers[slot]);
            state.memory_size() + consumer.map_or(0, |consumer| consumer.permit.amount())
        });
        let copied: usize = copied.sum();
        if copied > core.quotas.memory().account_limit(0, 0) {
            let account = &stream.account_name;
            tracing::warn!(
                "Restoring the backup of '{account} > {name}' needs a server with more memory: \
                 its consumers take {} MiB, and an account may use half of the memory",
                copied >> 20
            );
        }
        core.spend_work(copied / 64);
        Self {
            _permit: core.quotas.charge(stream.account, Resource::Snapshots, 1),
            memory: core.quotas.charge(stream.account, Resource::BackupBytes, copied),
            slot,
            account: stream.account,
            stream: (stream.slot, stream.id),
            change_id: messages.change_id(),
            response: None,
            name,
            client,
            deliver: params.deliver_subject.as_bytes().into(),
            ack_prefix,
            subscription: bus.subscribe(
                stream.account,
                &subject,
                None,
                Subscription::Snapshot(slot),
            ),
            chunk: usize::try_from(chunk).unwrap_or(STEP_BYTES),
            credits: usize::try_from(window / chunk).unwrap_or(1),
            sent: 0,
            consumers,
            next: state.first_seq,
            last: state.last_seq,
            is_encoded: false,
            lost_before: params.jsck.then(|| messages.lost().len()),
            is_blocked: false,
            compressor,
            compressed: Vec::new(),
            started: core.now,
            last_activity: core.now,
        }
    }

    /// Encodes and sends the next chunks. The error is a status line.
    fn step(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        stream: &mut Stream,
    ) -> Result<Step, &'static str> {
        // `begin` has returned by the first step, so the response is in the outbox by now, or has
        // been sent. The outbox's present end therefore lies behind that response.
        let outbox = &stream.commits.outbox;
        let has_responded = outbox.has_passed(*self.response.get_or_insert_with(|| outbox.end()));
        // `visible` is the proof that the copied state has committed, which `send_visible` demands.
        let visible = if has_responded { stream.visible(0, self.change_id) } else { None };
        let Some(visible) = visible else {
            stream.log.park(core, Wait::Commit, Reader::Job(Job::Snapshot(self.slot)));
            return Ok(Step::Blocked(None));
        };
        // Wait for a subscription to exactly this subject. The client's wildcard inbox would match
        // earlier, before the client is ready for the chunks.
        if !bus.has_literal_interest(self.account, &self.deliver, None) {
            // Only the first chunk waits for a subscriber. After that, no interest means that the
            // client has gone.
            let is_late = self.sent > 0 || core.now >= self.started + INTEREST_TIMEOUT;
            let next = core.now + INTEREST_POLL_INTERVAL;
            return if is_late { Err("408 No Interest") } else { Ok(Step::Blocked(Some(next))) };
        }
        self.compressor.collect(&mut self.compressed).map_err(|error| {
            tracing::warn!("The backup of stream {} has failed: {error}", self.name);
            "500 cannot compress the backup"
        })?;
        self.is_blocked = false;
        if self.compressed.len() < self.chunk && !self.is_encoded && !self.compressor.is_full() {
            self.read(core, stream)?;
        }
        let mut used = 0;
        while self.compressed.len() - used >= self.chunk && self.credits > 0 {
            let chunk = &self.compressed[used..used + self.chunk];
            used += chunk.len();
            self.sent += 1;
            self.credits -= 1;
            self.last_activity = core.now;
            let reply = format!("{}{}.{}", self.ack_prefix, chunk.len(), self.sent);
            let body = [chunk, b"\r\n"].concat();
            let to = Destination::response(self.account, &self.deliver);
            let message = Outgoing {
                to,
                reply: Some(reply.as_bytes()),
                header_len: 0,
                body: Body::Borrowed(&body),
            };
            if bus.send_visible(visible, message) == PublishOutcome::Slow {
                self.compressed.drain(..used);
                return Ok(Step::Blocked(Some(core.now + SLOW_BACKOFF)));
            }
        }
        self.compressed.drain(..used);
        if self.compressed.len() >= self.chunk && self.credits == 0 {
            let until = self.last_activity + ACK_TIMEOUT;
            let is_late = until <= core.now;
            return if is_late {
                Err("408 No Flow Response")
            } else {
                Ok(Step::Blocked(Some(until)))
            };
        }
        // `read` has asked to be woken when the next message is readable.
        if self.is_blocked && self.compressed.len() < self.chunk {
            return Ok(Step::Blocked(None));
        }
        if self.compressor.is_full() || (self.is_encoded && !self.compressor.is_idle()) {
            let wait = Wait::Disk(Pending::UNSPECIFIED);
            stream.log.park(core, wait, Reader::Job(Job::Snapshot(self.slot)));
            return Ok(Step::Blocked(None));
        }
        if !self.is_encoded || self.compressed.len() >= self.chunk {
            return Ok(Step::More);
        }
        // Less than a chunk remains. It has no reply subject, so the client does not acknowledge
        // it.
        if !self.compressed.is_empty() {
            self.compressed.extend_from_slice(b"\r\n");
            let to = Destination::response(self.account, &self.deliver);
            let message =
                Outgoing { to, reply: None, header_len: 0, body: Body::Borrowed(&self.compressed) };
            bus.send_visible(visible, message);
        }
        Ok(Step::Done)
    }

    /// Compresses the next consumers and messages.
    fn read(&mut self, core: &mut Core, stream: &mut Stream) -> Result<(), &'static str> {
        let mut work = 0;
        while work < STEP_BYTES {
            if let Some((name, config, state)) = self.consumers.pop() {
                archive::write_consumer(
                    &mut self.compressor.piece,
                    core.date(),
                    &name,
                    config,
                    state,
                );
                work = self.compressor.piece.len().max(work + MESSAGE_OVERHEAD * 4);
                continue;
            }
            // All consumers are in the archive, so release their memory and the account's charge.
            self.consumers.shrink_to_fit();
            self.memory.resize(0);
            match self.read_message(core, stream) {
                Ok(Some(size)) => work += size + MESSAGE_OVERHEAD,
                Ok(None) => {
                    Record::END.encode(&mut self.compressor.piece);
                    self.is_encoded = true;
                    break;
                }
                Err(wait) => {
                    stream.log.park(core, wait, Reader::Job(Job::Snapshot(self.slot)));
                    self.is_blocked = true;
                    break;
                }
            }
        }
        if self.lost_before.is_some_and(|before| stream.messages.lost().len() > before) {
            return Err("500 corrupt message");
        }
        self.compressor.end_piece(&stream.messages, &mut self.compressed);
        Ok(())
    }

    /// Adds the next message to the archive. Returns its size, or `None` at the end.
    fn read_message(&mut self, core: &mut Core, stream: &Stream) -> Result<Option<usize>, Wait> {
        let next = stream.messages.next_from(self.next)?;
        let Some(meta) = next.filter(|meta| meta.seq <= self.last) else { return Ok(None) };
        // False if the message was lost to corruption. It is then left out.
        if stream.read_body(core, &meta)? {
            let found = LoadedMessage { stored: &meta, body: &core.body };
            let (headers, payload) = (found.headers(), found.payload());
            Record { name: &meta.subject, time: meta.time, seq: meta.seq, headers, payload }
                .encode(&mut self.compressor.piece);
        }
        self.next = meta.seq + 1;
        Ok(Some(meta.body_len as usize))
    }

    /// Sends the final status and publishes the advisory. An empty `status` is a success that is
    /// reported with an empty message, for a snapshot smaller than one chunk.
    fn end(self, core: &mut Core, bus: &mut GatedBus<'_>, status: &str) {
        if let Some(id) = self.subscription {
            bus.unsubscribe(id);
        }
        if status.is_empty() {
            bus.signal(self.account, &self.deliver);
        } else {
            core.send_status(bus, Destination::response(self.account, &self.deliver), status, "");
        }
        let error = status.split_once(' ').map_or("", |(_, text)| text);
        let completed = CompletedAdvisory {
            stream: &self.name,
            start: Stamp(core.clocks().wall_at(self.started)),
            end: Stamp(core.date()),
            bytes: None,
            client: &self.client,
            error,
        };
        let subject = format!("ADVISORY.STREAM.SNAPSHOT_COMPLETE.{}", self.name);
        core.send_advisory(
            bus,
            self.account,
            &subject,
            "advisory.v1.snapshot_complete",
            &completed,
        );
    }
}

/// Copies the state of all consumers except direct consumers.
fn stored_consumers(
    consumers: &Consumers,
    core: &Core,
) -> Vec<(Rc<str>, ConsumerConfig, ConsumerState)> {
    let known = consumers.iter().filter(|consumer| !consumer.config.direct);
    let stored = known.map(|consumer| {
        (
            Rc::clone(&consumer.name),
            (*consumer.config).clone(),
            ConsumerState::from(consumer.state.backup_progress(core.clocks())),
        )
    });
    stored.collect()
}
