//! Stream restore from a backup that a client uploads in chunks.
//!
//! The stream is created before the upload begins, in the catalog. The stream is hidden until the
//! restore completes, and is deleted if the restore fails or the server restarts.
//!
//! A backup is untrusted input: its messages and consumers pass the same limits as new messages and
//! consumers. The restore runs as a background job that does a bounded amount of work in each turn
//! of the event loop, and unacknowledged chunks are limited in number and size.

use std::time::Duration;

use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_base::limits::STORED_HEADERS_MAX;
use ringmesh_base::subject::Subject;
use ringmesh_ring::{Time, WallTime};
use ringmesh_routing::router::Delivered;
use serde::{Deserialize, Serialize};

use super::archive::{
    Entry, MESSAGE_TOO_LONG, SEQUENCE_MAX, StoredConsumer, StoredMessage, StoredState,
};
use super::snapshot::CompletedAdvisory;
use super::unpack::{Unpacked, Unpacker};
use crate::api::handle::StreamHandle;
use crate::api::streams::describe;
use crate::api::{ApiResult, Client, Request, encode_response, json_response};
use crate::bus::Subscription;
use crate::consumer::state::Progress;
use crate::consumer::table::Consumers;
use crate::core::{Core, Event, Job, Timer};
use crate::error::{
    ACCOUNT_MAX, ApiError, HEADERS_TOO_LARGE, INSUFFICIENT, NAME_TAKEN_FOR_RESTORE, NOT_ENABLED,
    STORAGE_MAX, TOO_MANY_REQUESTS,
};
use crate::jobs::{Jobs, MESSAGE_OVERHEAD, STEP_BYTES, Step};
use crate::json::{self, Stamp};
use crate::limits::Demand;
use crate::mirror::config::read_header;
use crate::operation::GatedBus;
use crate::quotas::{CONSUMER_BYTES_MAX, Permit, Resource};
use crate::refusals;
use crate::stream::Stream;
use crate::stream::config::{ConsumerLimits, StreamConfig};
use crate::stream::headers::{PublishHeaders, Ttl, ttl};
use crate::stream::lineage::Lineage;
use crate::stream::log::MessageLog;
use crate::stream::messages::{Expires, Incoming, message_size};
use crate::stream::publish::Appender;
use crate::streams::Streams;
use crate::time::span;

/// A restore in progress.
pub(crate) struct Restore {
    /// Counts towards the account's limit of concurrent restores, until it is dropped.
    _permit: Permit,
    /// Charges the memory of the restored consumers' pending deliveries, until the restore ends.
    memory: Permit,
    /// The subject that receives the chunks.
    inbox: String,
    /// The server's `max_payload` when the restore began.
    max_payload: usize,
    /// The part of `memory` for the consumers that have been read completely.
    consumer_bytes: usize,
    /// How many consumers have been *reconciled* since the end of the archive: they drop their
    /// state for messages that the backup lacks, and count their pending messages.
    reconciled: u32,
    account: AccountId,
    /// The stream's index in the shard's table of streams.
    pub(crate) stream: u32,
    client: Client,
    pub(crate) subscription: Option<SubscriptionId>,
    /// The configuration against which the consumers are validated. It has no subjects, because an
    /// update may have added a subject that covers a consumer's deliver subject. It has no
    /// `consumer_limits` either, or an older durable consumer would inherit an `inactive_threshold`
    /// and be deleted.
    parent: StreamConfig,
    state: StoredState,
    unpacker: Unpacker,
    /// The message to store next, as soon as the disk accepts it.
    next_message: Option<StoredMessage>,
    /// The reply subjects of unacknowledged chunks.
    replies: Vec<Box<[u8]>>,
    /// The client has sent everything.
    is_sent: bool,
    /// The end of the backup was read.
    is_read: bool,
    bytes: u64,
    started: WallTime,
    last_activity: Time,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RestoreRequest {
    state: StoredState,
}

/// Why a restore step stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pause {
    /// The restore has done as much work as it may in this turn of the event loop.
    Turn,
    /// The disk is busy.
    Disk,
    /// More input is needed.
    Input,
}

#[derive(Serialize)]
struct RestoreResponse<'a> {
    deliver_subject: &'a str,
}

#[derive(Serialize)]
struct RestoreAdvisory<'a> {
    stream: &'a str,
    client: &'a Client,
}

/// The timeout for the client's next chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(5);
/// The retry interval while the disk is busy.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// The limit on buffered compressed bytes.
/// Clients await the response to each chunk, or keep a window of a few megabytes.
const WAITING_MAX: usize = 16 << 20;
/// Chunks that may wait for their responses.
/// Clients have a few in flight at most.
const CHUNKS_MAX: usize = 1024;
/// The longest error description, in characters. A description may quote the archive.
const ERROR_MAX: usize = 1024;

fn failed(text: impl std::fmt::Display) -> ApiError {
    let text = text.to_string();
    ApiError::new(500, 10062, format!("restore failed: {text:.ERROR_MAX$}"))
}

/// Handles `STREAM.RESTORE` for a stream that was just created for it, and responds with the
/// subject to which the client must send the chunks.
pub(crate) fn begin(
    mut handle: StreamHandle<'_>,
    request: &Request<'_>,
    bus: &mut GatedBus<'_>,
) -> ApiResult {
    let account = request.message.account;
    let (stream, core, jobs) = handle.for_restore()?;
    // A stream has this deadline only while it waits for its upload to begin. Without the deadline,
    // this is an ordinary stream of the same name, or another request is already restoring it.
    if stream.restore_deadline.take().is_none() {
        return Err(NAME_TAKEN_FOR_RESTORE);
    }
    let group = stream.group;
    let checked = json::read_lenient(request.body).and_then(|RestoreRequest { state }| {
        if !state.is_valid() {
            return Err(failed("invalid stream state"));
        }
        let permit = core.quotas.acquire(account, Resource::Restores, 1);
        let refuse = || refusals::refuse(core, account, Resource::Restores, &TOO_MANY_REQUESTS);
        Ok((state, permit.ok_or_else(refuse)?))
    });
    let (state, permit) = checked.inspect_err(|_| core.events.push(Event::RestoreFailed(group)))?;
    let client = request.client(&core.accounts);
    let name = &stream.config.name;
    let advisory = RestoreAdvisory { stream: name, client: &client };
    let subject = format!("ADVISORY.STREAM.RESTORE_CREATE.{name}");
    core.send_advisory(bus, account, &subject, "advisory.v1.restore_create", &advisory);
    let entry = jobs.restores.vacant_entry();
    let slot = u32::try_from(entry.key()).expect("slots fit in u32");
    let inbox = format!("$JS.SNAPSHOT.RESTORE.{name}.{}", core.random_name(22));
    let max_payload = bus.max_payload() as usize;
    entry.insert(Restore {
        _permit: permit,
        memory: core.quotas.charge(account, Resource::BackupBytes, 0),
        inbox: inbox.clone(),
        max_payload,
        consumer_bytes: 0,
        reconciled: 0,
        account,
        stream: stream.slot,
        client,
        subscription: bus.subscribe(account, &inbox, None, Subscription::Restore(slot)),
        parent: StreamConfig {
            subjects: Vec::new(),
            consumer_limits: ConsumerLimits::default(),
            ..stream.config.clone()
        },
        state,
        // Allow more than `max_payload`, because servers add headers to the messages that they
        // store.
        unpacker: Unpacker::new(max_payload + STORED_HEADERS_MAX as usize, core.quotas.memory()),
        next_message: None,
        replies: Vec::new(),
        is_sent: false,
        is_read: false,
        bytes: 0,
        started: core.date(),
        last_activity: core.now,
    });
    jobs.wake(Job::Restore(slot));
    json_response(&RestoreResponse { deliver_subject: &inbox })
}

impl Streams {
    /// Ends the restore of a stream that this shard stops serving.
    pub(crate) fn abort_restore(&mut self, stream_slot: u32, bus: &mut GatedBus<'_>) {
        let found = self.jobs.restores.iter().find(|(_, restore)| restore.stream == stream_slot);
        if let Some(slot) = found.and_then(|(key, _)| u32::try_from(key).ok()) {
            self.end_restore(slot, Err(failed("the stream's leader has changed")), bus);
            // `end_restore` has held back its response until the catalog deletes the stream. This
            // shard will no longer serve the stream by then, so send the response now.
            bus.on_catalog_commit(
                &mut self.streams[stream_slot as usize].log.commits.after_restore,
            );
        }
    }

    /// The restore that a chunk is for. Its slot may have been reused while the chunk was queued.
    fn restore_of<'a>(jobs: &'a mut Jobs, slot: u32, chunk: &Delivered) -> Option<&'a mut Restore> {
        let restore = jobs.restores.get_mut(slot as usize);
        restore.filter(|restore| {
            restore.account == chunk.account && *restore.inbox.as_bytes() == chunk.subject[..]
        })
    }

    /// Handles a chunk that was rejected under overload. The restore is aborted, since it would
    /// otherwise continue with a gap.
    pub(crate) fn on_chunk_rejected(
        &mut self,
        slot: u32,
        chunk: &Delivered,
        bus: &mut GatedBus<'_>,
    ) {
        let Some(restore) = Self::restore_of(&mut self.jobs, slot, chunk) else { return };
        restore.replies.extend(chunk.reply.clone());
        self.end_restore(slot, Err(TOO_MANY_REQUESTS), bus);
    }

    /// Handles a chunk. An empty one ends the upload.
    pub(crate) fn on_restore_chunk(
        &mut self,
        slot: u32,
        message: Delivered,
        bus: &mut GatedBus<'_>,
    ) {
        let Some(restore) = Self::restore_of(&mut self.jobs, slot, &message) else { return };
        let chunk = &message.body[message.header_len as usize..message.body.len() - 2];
        restore.last_activity = self.core.now;
        restore.bytes += chunk.len() as u64;
        restore.is_sent |= chunk.is_empty();
        if !restore.is_read {
            restore.unpacker.feed(chunk);
        }
        let is_over_limit =
            restore.unpacker.waiting() > WAITING_MAX || restore.replies.len() >= CHUNKS_MAX;
        match message.reply {
            None => self.end_restore(slot, Err(failed("a chunk has no reply subject")), bus),
            Some(reply) => {
                restore.replies.push(reply);
                if is_over_limit {
                    refusals::note_bound(&self.core, restore.account, "unacknowledged chunks");
                    let error = failed("too many unacknowledged chunks");
                    return self.end_restore(slot, Err(error), bus);
                }
                self.jobs.wake(Job::Restore(slot));
            }
        }
    }

    /// Applies the next part of the upload. The chunks are acknowledged only once all of them have
    /// been applied, which keeps the client from sending faster than the disk writes.
    pub(crate) fn step_restore(&mut self, slot: u32, bus: &mut GatedBus<'_>) -> Step {
        let Some(restore) = self.jobs.restores.get_mut(slot as usize) else { return Step::Done };
        let stream = &mut self.streams[restore.stream as usize];
        let now = self.core.now;
        if !restore.replies.is_empty() {
            // The client is waiting for the server, so its timeout does not run.
            restore.last_activity = now;
        }
        let read = restore.read(&mut self.core, stream);
        let result = match read {
            Ok(Pause::Turn) => return Step::More,
            Ok(Pause::Disk) => return Step::Blocked(Some(now + RETRY_INTERVAL)),
            Ok(Pause::Input) if restore.is_sent && restore.is_read => Ok(()),
            Ok(Pause::Input) if restore.is_sent => Err(failed("EOF")),
            Ok(Pause::Input) if restore.last_activity + CHUNK_TIMEOUT <= now => {
                Err(failed("the transfer is stalled: timed out waiting for a chunk"))
            }
            Ok(Pause::Input) => {
                for reply in restore.replies.drain(..) {
                    bus.signal(restore.account, &reply);
                }
                return Step::Blocked(Some(restore.last_activity + CHUNK_TIMEOUT));
            }
            Err(error) => Err(error),
        };
        self.end_restore(slot, result, bus);
        Step::Done
    }

    /// Makes the stream visible on success, or requests its deletion on failure.
    fn end_restore(&mut self, slot: u32, result: Result<(), ApiError>, bus: &mut GatedBus<'_>) {
        let mut restore = self.jobs.restores.remove(slot as usize);
        self.core.timers.cancel(Timer::Job(Job::Restore(slot)));
        if let Some(id) = restore.subscription {
            bus.unsubscribe(id);
        }
        let (stream_slot, account) = (restore.stream, restore.account);
        let name = self.streams[stream_slot as usize].config.name.clone();
        let text = result.as_ref().err().map_or("", |error| &*error.description).to_owned();
        let response = match result {
            Ok(()) => {
                self.open_restored(&restore, bus);
                describe(&self.streams[stream_slot as usize], &self.core)
            }
            Err(error) => {
                let owner = &self.core.accounts.get(account).name;
                tracing::warn!("Stream restore failed for '{owner} > {name}': {text:?}");
                self.core
                    .events
                    .push(Event::RestoreFailed(self.streams[stream_slot as usize].group));
                Err(error)
            }
        };
        // The last chunk gets the result as its response. Earlier chunks get an empty response.
        let last = restore.replies.pop();
        for reply in restore.replies {
            bus.signal(account, &reply);
        }
        if let Some(reply) = last {
            bus.reply(account, &reply, &encode_response("stream_create", &response));
        }
        let completed = CompletedAdvisory {
            stream: &name,
            start: Stamp(restore.started),
            end: Stamp(self.core.date()),
            bytes: Some(restore.bytes),
            client: &restore.client,
            error: &text,
        };
        let subject = format!("ADVISORY.STREAM.RESTORE_COMPLETE.{name}");
        self.core.send_advisory(bus, account, &subject, "advisory.v1.restore_complete", &completed);
        let stream = &mut self.streams[stream_slot as usize];
        // Delay the responses until the catalog has made the stream visible or has deleted it.
        bus.await_catalog(&mut stream.log.commits.after_restore);
    }

    fn open_restored(&mut self, restore: &Restore, bus: &mut GatedBus<'_>) {
        let (core, stream) = (&mut self.core, &mut self.streams[restore.stream as usize]);
        stream.log.is_complete = true;
        // A backup in the older format has restored the creation time, and with it the identity.
        if !restore.unpacker.has_raw_blocks() {
            let last_seq = stream.messages.last_seq();
            stream.log.lineage = Some(Lineage { ancestor: restore.state.ancestor, last_seq });
        }
        stream.reaper().expire(core);
        stream.arm(core);
        // Restart the consumers' inactivity thresholds, because no client could use them during the
        // upload.
        stream.consumers.iter_mut().for_each(|consumer| consumer.active_at = core.now);
        stream.save_definition();
        stream.open(core, bus);
        stream.send_action_advisory(core, bus, "CREATED", "create");
        core.events.push(Event::Restored(stream.group));
    }
}

impl Restore {
    /// Applies buffered entries of the archive until it has to stop, and returns why. After the end
    /// of the archive, it reconciles the consumers, and then returns `Pause::Input`.
    fn read(&mut self, core: &mut Core, stream: &mut Stream) -> Result<Pause, ApiError> {
        if core.ledger.is_disabled(self.account) {
            return Err(NOT_ENABLED);
        }
        let mut work = 0;
        loop {
            if stream.is_write_blocked(core)
                || stream.is_congested(core)
                || stream.tasks.is_running()
            {
                return Ok(Pause::Disk);
            }
            if let Some(message) = self.next_message.take() {
                stream.check_disk(core, stored_size(&stream.log, &message))?;
                restore_message(core, &mut stream.appender(), message)?;
            } else if self.is_read {
                // No consumer is removed during a restore, so their slots are consecutive.
                let consumer = stream.consumers.get_mut(self.reconciled);
                let Some(consumer) = consumer else { return Ok(Pause::Input) };
                self.reconciled += 1;
                // Estimate the cost of saving and reconciling the consumer from the size of its
                // state.
                work += consumer.permit.amount()
                    + MESSAGE_OVERHEAD
                        * (consumer.state.pending_count() + consumer.state.redelivered_count());
                consumer.log_state(core);
                stream.runner().reconcile(core, self.reconciled - 1);
            } else {
                let step = self.unpacker.step().map_err(failed)?;
                let Some(Unpacked { entry, bytes }) = step else { return Ok(Pause::Input) };
                work += MESSAGE_OVERHEAD + bytes;
                if let Some(entry) = entry {
                    self.apply(core, stream, entry)?;
                } else {
                    self.charge_consumers(core)?;
                }
            }
            if work >= STEP_BYTES || core.is_budget_spent() {
                return Ok(Pause::Turn);
            }
        }
    }

    /// Charges the state of the consumers so far, including the consumer that is being read.
    fn charge_consumers(&mut self, core: &Core) -> Result<(), ApiError> {
        if self.memory.try_resize(self.consumer_bytes + self.unpacker.consumer_bytes()) {
            return Ok(());
        }
        Err(refusals::refuse(core, self.account, Resource::BackupBytes, &ACCOUNT_MAX))
    }

    fn apply(
        &mut self,
        core: &mut Core,
        stream: &mut Stream,
        entry: Entry,
    ) -> Result<(), ApiError> {
        match entry {
            Entry::End => {
                self.is_read = true;
                // The newest messages may have been deleted before the backup. Their sequences must
                // not be used again.
                stream.messages.skip_to(self.state.last_seq);
            }
            Entry::State(state) if !state.is_valid() => {
                return Err(failed("invalid stream state"));
            }
            Entry::State(state) => {
                self.state = state;
                stream.messages.skip_to(state.first_seq.saturating_sub(1));
            }
            Entry::Created { name, .. } if name != stream.config.name => {
                return Err(failed("stream names do not match"));
            }
            Entry::Created { created, .. } => {
                stream.log.created = WallTime::from_unix_nanos(created);
                stream.messages.skip_to(self.state.first_seq.saturating_sub(1));
            }
            Entry::Consumer(consumer) => {
                let bytes = consumer.state.memory_size();
                if bytes > CONSUMER_BYTES_MAX {
                    refusals::note_bound(core, self.account, "the state of one consumer");
                    return Err(failed("the state of a consumer exceeds 1 GiB"));
                }
                self.consumer_bytes += bytes;
                self.charge_consumers(core)?;
                stream.consumers.restore(core, &stream.log, &self.parent, *consumer)?;
            }
            Entry::Removed(seq) => drop(stream.contents().take(core, seq)),
            // A copy of nats-server's storage blocks may still contain deleted messages.
            Entry::Message(message)
                if self.unpacker.has_raw_blocks() && message.seq < self.state.first_seq => {}
            Entry::Message(message) => {
                let len = message.body.len() - 2;
                if len - message.header_len as usize > self.max_payload {
                    return Err(failed(MESSAGE_TOO_LONG));
                }
                if message.seq >= SEQUENCE_MAX || i64::try_from(message.time).is_err() {
                    return Err(failed("message sequence or timestamp out of range"));
                }
                // `max_msg_size` does not apply: it may have been lowered after the publish.
                if message.header_len > STORED_HEADERS_MAX {
                    return Err(HEADERS_TOO_LARGE);
                }
                self.next_message = Some(message);
            }
        }
        Ok(())
    }
}

fn stored_size(log: &MessageLog, message: &StoredMessage) -> u64 {
    let StoredMessage { subject, header_len, body, .. } = message;
    message_size(log.config.storage, subject.len(), *header_len as usize, body.len() - 2)
}

/// When a message with these headers expires. An invalid TTL counts as none.
fn restored_expiry(log: &MessageLog, headers: &PublishHeaders<'_>, time: WallTime) -> Expires {
    match headers.ttl.map(ttl) {
        Some(Ok(Ttl::After(ttl))) if log.config.allow_msg_ttl => Expires::after(time, ttl),
        Some(Ok(Ttl::Never)) => Expires::Never,
        Some(Ok(Ttl::After(_)) | Err(_)) | None => Expires::ByAge,
    }
}

/// Stores a message of a backup, unless it has expired.
fn restore_message(
    core: &mut Core,
    target: &mut Appender<'_>,
    message: StoredMessage,
) -> Result<(), ApiError> {
    let headers = PublishHeaders::of(&message.body[..message.header_len as usize]);
    // Skip an expired message, but use up its sequence. If it is also out of order, fall through,
    // so that `check_restored` rejects the backup.
    if let Expires::At(date) = restored_expiry(target.log(), &headers, message.date())
        && date <= core.date()
        && message.seq > target.log().messages.last_seq()
    {
        target.log().messages.skip_to(message.seq);
        return Ok(());
    }
    let (account, before) = (target.log().account, target.log().source_tracker.permit.amount());
    check_restored(core, target, &message)?;
    // A forged backup could name ever more sources, whose progress outlives their messages.
    let resource = Resource::SourceProgressBytes;
    let has_grown = target.log().source_tracker.permit.amount() > before;
    if has_grown && target.log().config.mirror.is_none() && core.quotas.free(account, resource) == 0
    {
        return Err(refusals::refuse(core, account, resource, &ACCOUNT_MAX));
    }
    store_restored(core, target, message)
}

/// Validates a message of a backup, or of a store that is being converted.
///
/// If the message was copied from another stream, its header names that source and the sequence
/// there. We record both, so that sourcing resumes after that message.
pub(crate) fn check_restored(
    core: &Core,
    target: &mut Appender<'_>,
    message: &StoredMessage,
) -> Result<(), ApiError> {
    let StoredMessage { seq, ref subject, header_len, ref body, .. } = *message;
    // A stored subject may contain wildcards.
    Subject::parse(subject).map_err(|error| failed(format!("subject of message {seq} {error}")))?;
    if seq <= target.log().messages.last_seq() {
        return Err(failed(format!("message sequence {seq} out of order")));
    }
    let headers = PublishHeaders::of(&body[..header_len as usize]);
    if target.log().config.allow_msg_schedules
        && headers.schedule.is_some_and(|pattern| !pattern.is_empty())
    {
        target.contents.schedules.check(
            target.log(),
            &headers,
            subject,
            message.date().min(core.date()),
        )?;
    }
    if let Some((key, progress)) = headers.source.and_then(read_header)
        && target.log().source_tracker.admits(&target.log().config, &key, &progress)
    {
        target.contents.log.set_source_progress(&key, progress);
    }
    Ok(())
}

/// Stores a [checked](check_restored) message with its original sequence and timestamp.
pub(crate) fn store_restored(
    core: &mut Core,
    target: &mut Appender<'_>,
    message: StoredMessage,
) -> Result<(), ApiError> {
    let bytes = stored_size(target.log(), &message);
    let time = message.date();
    let StoredMessage { seq, subject, header_len, body, .. } = message;
    let headers = PublishHeaders::of(&body[..header_len as usize]);
    let expires = restored_expiry(target.log(), &headers, time);
    let id = headers.msg_id.unwrap_or_default();
    let window = span(target.log().config.duplicate_window);
    let tracks_id = !id.is_empty() && !window.is_zero() && time + window > core.date();
    let (log, demand) = (target.log(), Demand { bytes, ids: usize::from(tracks_id) });
    let mut admission = log
        .admit(core, demand)
        .inspect_err(|_| log.note_shortage(core, demand))
        .map_err(|error| if error == INSUFFICIENT { STORAGE_MAX } else { error })?;
    if tracks_id {
        target.contents.ids.insert(target.contents.log.table(), time.min(core.date()), id, seq);
    }
    target.intake.set_last_msg_id(target.contents.log, id.into());
    target.log().messages.skip_to(seq - 1);
    let is_marker = headers.marker.is_some();
    let (subject, body) = (&*subject, &body.into());
    let message = Incoming { time, subject, header_len, expires, is_marker, body };
    target.contents.put(core, message, &mut admission);
    target.reaper().enforce(core, subject);
    target.reaper().enforce_totals(core);
    Ok(())
}

impl Consumers {
    fn restore(
        &mut self,
        core: &mut Core,
        log: &MessageLog,
        parent: &StreamConfig,
        consumer: StoredConsumer,
    ) -> Result<(), ApiError> {
        let StoredConsumer { name, created, mut config, state } = consumer;
        let bad = |text: &str| failed(format!("failed to add consumer \"{name}\": {text}"));
        if !crate::stream::config::is_name(&name) || self.slot_of(&name).is_some() {
            return Err(bad("invalid or duplicate name"));
        }
        if !state.is_valid() {
            return Err(bad("invalid consumer state"));
        }
        let rejected = |error: ApiError| bad(&error.description);
        // Put the name into the configuration, so that the checks below validate it and compare it
        // with `durable_name`.
        config.name.clone_from(&name);
        core.ledger.limit_consumer(log.account, parent, &mut config).map_err(rejected)?;
        let config = config.check(parent, false).map_err(rejected)?;
        // The consumers of mirrors and sources are exempt from the stream's `max_consumers`, as
        // they were at their creation. They are not exempt from the account's limit, because a
        // backup can be forged.
        let limit =
            core.ledger.limits_of(log.account, &log.config).map_err(rejected)?.max_consumers;
        let is_full = usize::try_from(limit).is_ok_and(|max| max > 0 && self.len() >= max);
        // `add` grants the exemption to `Principal::Source`, but not to `Principal::User`. So we
        // pass `Source` only while the account's limit has not been reached.
        let creator = if is_full { Principal::User } else { Principal::Source };
        let slot = self.add(core, log, &name, config, creator).map_err(rejected)?;
        let consumer = &mut self[slot];
        consumer.state.restore_backup(Progress::from(state), core.clocks());
        if created > 0 {
            consumer.created = WallTime::from_unix_nanos(created);
        }
        Ok(())
    }
}
