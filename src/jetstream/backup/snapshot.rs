//! Stream snapshots: backups sent to a client in acknowledged chunks.
//!
//! A snapshot omits messages that are added after it starts, or removed before it reaches them.
//!
//! The client's window bounds the unacknowledged chunks.

use std::rc::Rc;

use serde::{Deserialize, Serialize};

use super::archive::{self, ConsumerState, StoredState};
use crate::base::ids::{AccountId, SubscriptionId};
use crate::base::subject;
use crate::jetstream::JetStream;
use crate::jetstream::api::streams::StreamState;
use crate::jetstream::api::{Answer, Client, Request, answer};
use crate::jetstream::consumer::config::ConsumerConfig;
use crate::jetstream::core::{Core, Destination, Outside, SECOND, Sent, publish, subscribe};
use crate::jetstream::error::{BAD_REQUEST, DELIVER_NOT_VALID, TOO_MANY_REQUESTS};
use crate::jetstream::jobs::{Job, MESSAGE, PIECE, Step};
use crate::jetstream::json::{self, Stamp};
use crate::jetstream::quotas::{Permit, Resource};
use crate::jetstream::stream::Stream;
use crate::jetstream::stream::bodies::{Found, Read, Reader};
use crate::jetstream::stream::config::StreamConfig;
use crate::routing::router::Delivered;
use crate::transport::Level;
use crate::transport::s2::Encoder;

/// A snapshot in progress.
pub(crate) struct Snapshot {
    _permit: Permit,
    /// Covers `consumers`.
    memory: Permit,
    slot: u32,
    account: AccountId,
    /// The stream's slot and id.
    stream: (u32, u32),
    name: String,
    client: Client,
    /// The deliver subject.
    deliver: Box<[u8]>,
    /// The prefix of the chunks' reply subjects.
    answers: String,
    pub(crate) subscription: Option<SubscriptionId>,
    chunk: usize,
    /// The remaining window, in chunks.
    room: usize,
    sent: u64,
    consumers: Vec<(Rc<str>, ConsumerConfig, ConsumerState)>,
    /// The next sequence, and the last one.
    next: u64,
    last: u64,
    is_written: bool,
    fails_on_corruption: bool,
    /// It is blocked on a disk read.
    waits: bool,
    encoder: Encoder,
    plain: Vec<u8>,
    /// Compressed bytes that were not sent yet.
    sealed: Vec<u8>,
    started: u64,
    /// When a chunk was last sent or acknowledged.
    heard: u64,
    pub(crate) armed: u64,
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
struct SnapshotAnswer<'a> {
    config: &'a StreamConfig,
    state: StreamState,
}

#[derive(Serialize)]
struct Begun<'a> {
    stream: &'a str,
    state: StreamState,
    client: &'a Client,
}

/// The advisory for a completed snapshot or restore.
#[derive(Serialize)]
pub(crate) struct Completed<'a> {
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
const INTEREST_PATIENCE: u64 = 2 * SECOND;
const ANSWER_PATIENCE: u64 = 5 * SECOND;
/// The polling interval while the deliver subject has no interest.
const LOOK_AGAIN: u64 = SECOND / 20;
/// The backoff after sending to a slow subscriber.
const REST: u64 = SECOND / 500;
const CHUNK_USUAL: i64 = 128 << 10;
const WINDOW_USUAL: i64 = 8 << 20;

impl JetStream {
    pub(crate) fn snapshot_stream(
        &mut self,
        request: &Request<'_>,
        out: &mut dyn Outside,
    ) -> Answer {
        if json::is_empty(request.body) {
            return Err(BAD_REQUEST);
        }
        let place = self.stream_of(request)?;
        let wish: SnapshotRequest = json::read(request.body)?;
        if !subject::is_valid_literal(wish.deliver_subject.as_bytes()) {
            return Err(DELIVER_NOT_VALID);
        }
        // The copy of the consumers may overdraw its quota, so that any one stream can be backed
        // up.
        let allows = |resource| self.core.quotas.allows(request.message.account, resource, 1);
        if !allows(Resource::Snapshots) || !allows(Resource::BackupBytes) {
            return Err(TOO_MANY_REQUESTS);
        }
        let stream = &self.streams[place as usize];
        let entry = self.jobs.snapshots.vacant_entry();
        let slot = u32::try_from(entry.key()).unwrap_or(u32::MAX);
        let client = request.client();
        let snapshot = Snapshot::new(&mut self.core, out, (slot, stream), &wish, client);
        let begun =
            Begun { stream: &stream.config.name, state: stream.state(), client: &snapshot.client };
        let subject = format!("ADVISORY.STREAM.SNAPSHOT_CREATE.{}", stream.config.name);
        self.core.advise(out, stream.account, (&subject, "advisory.v1.snapshot_create"), &begun);
        entry.insert(snapshot);
        self.jobs.wake(Job::Snapshot(slot));
        answer(&SnapshotAnswer { config: &stream.config, state: stream.state() })
    }

    /// Handles the acknowledgement of a chunk.
    pub(crate) fn on_piece_taken(&mut self, slot: u32, message: &Delivered) {
        let Some(snapshot) = self.jobs.snapshots.get_mut(slot as usize) else { return };
        if message.subject.starts_with(snapshot.answers.as_bytes()) {
            snapshot.room += 1;
            snapshot.heard = self.core.now;
            self.jobs.wake(Job::Snapshot(slot));
        }
    }

    pub(crate) fn go_on_with_snapshot(&mut self, slot: u32, out: &mut dyn Outside) -> Step {
        let Some(snapshot) = self.jobs.snapshots.get_mut(slot as usize) else { return Step::Over };
        let (place, life) = snapshot.stream;
        let stream = self.streams.get(place as usize).filter(|stream| stream.life == life);
        let result = match stream {
            Some(_) if self.core.shares.is_disabled(snapshot.account) => {
                Err("503 JetStream not enabled for account")
            }
            Some(stream) => snapshot.step(&mut self.core, out, stream),
            None => Err("500 stream is gone"),
        };
        let status = match result {
            Ok(Step::Over) if snapshot.sent > 0 => "204",
            Ok(Step::Over) => "",
            Ok(step) => return step,
            Err(status) => status,
        };
        let snapshot = self.jobs.snapshots.remove(slot as usize);
        snapshot.end(&mut self.core, out, status);
        Step::Over
    }
}

impl Snapshot {
    fn new(
        core: &mut Core,
        out: &mut dyn Outside,
        (slot, stream): (u32, &Stream),
        wish: &SnapshotRequest,
        client: Client,
    ) -> Self {
        let or = |size: i64, usual| if size == 0 { usual } else { size };
        let chunk = or(wish.chunk_size, CHUNK_USUAL).clamp(1 << 10, 1 << 20);
        let window = or(wish.window_size, WINDOW_USUAL).clamp(chunk, 32 << 20);
        let name = stream.config.name.clone();
        let answers = format!("$JS.SNAPSHOT.ACK.{name}.{}.", core.random_name(22));
        let subject = format!("{answers}>");
        let consumers = if wish.no_consumers { Vec::new() } else { stream.stored_consumers() };
        let messages = &stream.messages;
        let state = StoredState {
            messages: messages.len(),
            bytes: messages.bytes,
            first_seq: messages.first_seq(),
            last_seq: messages.last_seq,
            consumer_count: consumers.len() as u64,
        };
        let mut plain = Vec::new();
        archive::begin(&mut plain, core.now, &state);
        let copied = consumers.iter().map(|(name, _, state)| {
            let consumer = stream.names.get(name).map(|slot| &stream.consumers[*slot as usize]);
            state.memory_size() + consumer.map_or(0, |it| it.permit.amount())
        });
        let copied: usize = copied.sum();
        core.charge(copied / 64);
        Self {
            _permit: core.quotas.charge(stream.account, Resource::Snapshots, 1),
            memory: core.quotas.charge(stream.account, Resource::BackupBytes, copied),
            slot,
            account: stream.account,
            stream: (stream.place, stream.life),
            name,
            client,
            deliver: wish.deliver_subject.as_bytes().into(),
            answers,
            subscription: subscribe(
                out,
                stream.account,
                &subject,
                None,
                crate::jetstream::SNAPSHOTS + slot,
            ),
            chunk: usize::try_from(chunk).unwrap_or(PIECE),
            room: usize::try_from(window / chunk).unwrap_or(1),
            sent: 0,
            consumers,
            next: state.first_seq,
            last: state.last_seq,
            is_written: false,
            fails_on_corruption: wish.jsck,
            waits: false,
            encoder: Encoder::new(),
            plain,
            sealed: Vec::new(),
            started: core.now,
            heard: core.now,
            armed: 0,
        }
    }

    /// Encodes and sends the next chunks. The error is a status line.
    fn step(
        &mut self,
        core: &mut Core,
        out: &mut dyn Outside,
        stream: &Stream,
    ) -> Result<Step, &'static str> {
        // A client's wildcard inbox subscription matches before it has subscribed for the chunks.
        if !out.is_named(self.account, &self.deliver) {
            let is_late = self.sent > 0 || core.now >= self.started + INTEREST_PATIENCE;
            let next = core.now + LOOK_AGAIN;
            return if is_late { Err("408 No Interest") } else { Ok(Step::Waits(next)) };
        }
        if self.sealed.len() < self.chunk && !self.is_written {
            self.read(core, stream)?;
        }
        let mut used = 0;
        while self.sealed.len() - used >= self.chunk && self.room > 0 {
            let chunk = &self.sealed[used..used + self.chunk];
            used += chunk.len();
            self.sent += 1;
            self.room -= 1;
            self.heard = core.now;
            let reply = format!("{}{}.{}", self.answers, chunk.len(), self.sent);
            let body = [chunk, b"\r\n"].concat();
            let to = (self.account, &*self.deliver, Some(reply.as_bytes()));
            let dest = Destination::response(to.0, to.1);
            if publish(out, dest, to.2, 0, &body) == Sent::Slow {
                self.sealed.drain(..used);
                return Ok(Step::Waits(core.now + REST));
            }
        }
        self.sealed.drain(..used);
        if self.sealed.len() >= self.chunk && self.room == 0 {
            let until = self.heard + ANSWER_PATIENCE;
            let is_late = until <= core.now;
            return if is_late { Err("408 No Flow Response") } else { Ok(Step::Waits(until)) };
        }
        if self.waits && self.sealed.len() < self.chunk {
            return Ok(Step::Waits(u64::MAX));
        }
        if !self.is_written || self.sealed.len() >= self.chunk {
            return Ok(Step::More);
        }
        if !self.sealed.is_empty() {
            self.sealed.extend_from_slice(b"\r\n");
            core.send(out, self.account, &self.deliver, &self.sealed);
        }
        Ok(Step::Over)
    }

    /// Compresses the next consumers and messages.
    fn read(&mut self, core: &mut Core, stream: &Stream) -> Result<(), &'static str> {
        let mut work = 0;
        self.waits = false;
        while work < PIECE {
            if let Some((name, config, state)) = self.consumers.pop() {
                archive::write_consumer(&mut self.plain, core.now, &name, config, state);
                work = self.plain.len().max(work + MESSAGE * 4);
                continue;
            }
            self.consumers.shrink_to_fit();
            self.memory.resize(0);
            let next = stream.messages.from(self.next).next();
            let Some((seq, stored)) = next.filter(|(seq, _)| *seq <= self.last) else {
                archive::end(&mut self.plain);
                self.is_written = true;
                break;
            };
            match core.read_body(&stream.messages, (seq, &stored)) {
                Read::Here => {
                    let found = Found { stored: &stored, body: &core.body };
                    let head = (&*stored.subject, stored.time, seq);
                    archive::write_entry(&mut self.plain, head, found.headers(), found.payload());
                }
                Read::Later => {
                    core.wait_for(&stored, Reader::Job(Job::Snapshot(self.slot)));
                    self.waits = true;
                    break;
                }
                Read::Damaged if self.fails_on_corruption => return Err("500 corrupt message"),
                Read::Damaged => {}
            }
            work += stored.body_len as usize + MESSAGE;
            self.next = seq + 1;
        }
        if !self.plain.is_empty() {
            self.encoder.seal(Level::Fast, [&*self.plain], &mut self.sealed);
            self.plain.clear();
        }
        Ok(())
    }

    /// Sends the final status and publishes the advisory.
    fn end(self, core: &mut Core, out: &mut dyn Outside, status: &str) {
        if let Some(id) = self.subscription {
            out.unsubscribe(id);
        }
        if status.is_empty() {
            core.send(out, self.account, &self.deliver, b"\r\n");
        } else {
            core.send_status(out, (self.account, &self.deliver), status, "");
        }
        let error = status.split_once(' ').map_or("", |(_, text)| text);
        let completed = Completed {
            stream: &self.name,
            start: Stamp(self.started),
            end: Stamp(core.now),
            bytes: None,
            client: &self.client,
            error,
        };
        let subject = format!("ADVISORY.STREAM.SNAPSHOT_COMPLETE.{}", self.name);
        core.advise(out, self.account, (&subject, "advisory.v1.snapshot_complete"), &completed);
    }
}

impl Stream {
    /// Copies the state of all consumers except direct ones.
    fn stored_consumers(&self) -> Vec<(Rc<str>, ConsumerConfig, ConsumerState)> {
        let consumers = self.consumers.iter().map(|(_, consumer)| consumer);
        let known = consumers.filter(|consumer| !consumer.config.direct);
        let stored = known.map(|it| {
            (Rc::clone(&it.name), (*it.config).clone(), ConsumerState::from(it.progress()))
        });
        stored.collect()
    }
}
