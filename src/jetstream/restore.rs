//! Streams that are made of backups, which a client sends piece by piece.
//!
//! Until all of it has come the stream is hidden. A stream whose backup breaks off is removed again, also after a
//! restart in between.
//!
//! Bound: pieces that come without waiting for answers.

use serde::{Deserialize, Serialize};

use super::JetStream;
use super::api::{Answer, Client, Request, answer, write_answer};
use super::archive::{Part, StoredConsumer, StoredMessage, StoredState};
use super::config::StreamConfig;
use super::consumer::Progress;
use super::core::{Core, Outside, SECOND, subscribe};
use super::error::{
    ApiError, BAD_REQUEST, NAME_TAKEN_FOR_RESTORE, STORAGE_MAX, STREAM_NAME_MISMATCH,
    TOO_MANY_REQUESTS,
};
use super::headers::{Ttl, Wishes, ttl};
use super::jobs::{JOBS_MAX, Job, MESSAGE, PIECE, Step};
use super::json::{self, Stamp};
use super::messages::{Body, Incoming, message_size};
use super::snapshot::Completed;
use super::sources::read_header;
use super::stream::{NEVER, Stream};
use super::unpack::Unpacker;
use crate::ids::{AccountId, SubscriptionId};
use crate::journal::{Place, Position};
use crate::router::Delivered;
use crate::subject::Subject;

/// A stream on its way back.
pub(super) struct Restore {
    account: AccountId,
    /// The stream's place.
    stream: u32,
    client: Client,
    pub(super) subscription: Option<SubscriptionId>,
    state: StoredState,
    unpacker: Unpacker,
    /// A message that the disk had no time for.
    kept: Option<StoredMessage>,
    /// Where to say that a piece was read.
    replies: Vec<Box<[u8]>>,
    /// The client has sent everything.
    is_sent: bool,
    /// The end of the backup was read.
    is_read: bool,
    bytes: u64,
    started: u64,
    heard: u64,
    pub(super) armed: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RestoreRequest {
    config: StreamConfig,
    state: StoredState,
}

/// The reason why a backup is not read any further.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pause {
    /// Others have their turn.
    Turn,
    /// The disk is busy.
    Disk,
    /// All that came was read.
    Input,
}

#[derive(Serialize)]
struct RestoreAnswer<'a> {
    deliver_subject: &'a str,
}

#[derive(Serialize)]
struct Begun<'a> {
    stream: &'a str,
    client: &'a Client,
}

/// How long a client may take for the next piece.
const PATIENCE: u64 = 5 * SECOND;
/// How soon a disk that is busy is asked again.
const REST: u64 = SECOND / 200;
/// Bytes that may wait to be read.
const WAITING_MAX: usize = 16 << 20;

fn failed(text: impl std::fmt::Display) -> ApiError {
    ApiError::new(500, 10062, format!("restore failed: {text}"))
}

impl JetStream {
    pub(super) fn restore_stream(
        &mut self,
        request: &Request<'_>,
        out: &mut dyn Outside,
    ) -> Answer {
        if json::is_empty(request.body) {
            return Err(BAD_REQUEST);
        }
        let account = request.message.account;
        let RestoreRequest { mut config, state } = json::read(request.body)?;
        if config.name.is_empty() {
            request.stream().clone_into(&mut config.name);
        }
        if config.name != request.stream() {
            return Err(STREAM_NAME_MISMATCH);
        }
        let config = config.check(false, &|name| self.config_of(account, name))?;
        self.check_replicas(account, &config)?;
        self.check_name(account, &config.name, NAME_TAKEN_FOR_RESTORE)?;
        self.check_place(account, &config, 0)?;
        if !state.is_possible() {
            return Err(failed("invalid stream state"));
        }
        if self.jobs.restores.len() >= JOBS_MAX {
            return Err(TOO_MANY_REQUESTS);
        }
        let stream = self.insert_stream(account, config)?;
        self.begin_restore(request.client(), stream, state, out)
    }

    /// Refuses a name that a stream has, also one that is on its way back.
    pub(super) fn check_name(
        &self,
        account: AccountId,
        name: &str,
        error: ApiError,
    ) -> Result<(), ApiError> {
        let restored = self.jobs.restores.iter().map(|(_, restore)| restore.stream as usize);
        let mut restored = restored.filter_map(|place| self.streams.get(place));
        let is_it = |it: &Stream| it.account == account && it.config.name == name;
        if self.find(account, name).is_some() || restored.any(is_it) { Err(error) } else { Ok(()) }
    }

    fn begin_restore(
        &mut self,
        client: Client,
        place: u32,
        state: StoredState,
        out: &mut dyn Outside,
    ) -> Answer {
        let core = &mut self.core;
        let stream = &mut self.streams[place as usize];
        stream.is_whole = false;
        let account = std::mem::take(&mut stream.account_name);
        stream.log_config(core, &account);
        let (account, name) = (stream.account, &stream.config.name);
        let begun = Begun { stream: name, client: &client };
        let subject = format!("ADVISORY.STREAM.RESTORE_CREATE.{name}");
        core.advise(out, account, (&subject, "advisory.v1.restore_create"), &begun);
        let entry = self.jobs.restores.vacant_entry();
        let slot = u32::try_from(entry.key()).unwrap_or(u32::MAX);
        let inbox = format!("$JS.SNAPSHOT.RESTORE.{name}.{}", core.random_name(22));
        entry.insert(Restore {
            account,
            stream: place,
            client,
            subscription: subscribe(out, account, &inbox, None, super::RESTORES + slot),
            state,
            unpacker: Unpacker::new(),
            kept: None,
            replies: Vec::new(),
            is_sent: false,
            is_read: false,
            bytes: 0,
            started: core.now,
            heard: core.now,
            armed: 0,
        });
        self.jobs.wake(Job::Restore(slot));
        answer(&RestoreAnswer { deliver_subject: &inbox })
    }

    /// Takes a piece of a backup; an empty one says that there are no more.
    pub(super) fn on_piece(&mut self, slot: u32, message: Delivered, out: &mut dyn Outside) {
        let Some(restore) = self.jobs.restores.get_mut(slot as usize) else { return };
        let piece = &message.body[message.header_len as usize..message.body.len() - 2];
        restore.heard = self.core.now;
        restore.bytes += piece.len() as u64;
        restore.is_sent |= piece.is_empty();
        restore.unpacker.feed(piece);
        let is_too_much = restore.unpacker.waiting() > WAITING_MAX;
        match message.reply {
            None => self.end_restore(slot, Err(failed("a chunk has no reply subject")), out),
            Some(reply) => {
                restore.replies.push(reply);
                if is_too_much {
                    let error = failed("chunks come without waiting for answers");
                    return self.end_restore(slot, Err(error), out);
                }
                self.jobs.wake(Job::Restore(slot));
            }
        }
    }

    pub(super) fn go_on_with_restore(&mut self, slot: u32, out: &mut dyn Outside) -> Step {
        let Some(restore) = self.jobs.restores.get_mut(slot as usize) else { return Step::Over };
        let stream = &mut self.streams[restore.stream as usize];
        let now = self.core.now;
        let result = match restore.read(&mut self.core, stream) {
            Ok(Pause::Turn) => return Step::More,
            Ok(Pause::Disk) => return Step::Waits(now + REST),
            Ok(Pause::Input) if restore.is_sent && restore.is_read => Ok(()),
            Ok(Pause::Input) if restore.is_sent => Err(failed("EOF")),
            Ok(Pause::Input) if restore.heard + PATIENCE <= now => {
                Err(failed("no chunk came for too long"))
            }
            Ok(Pause::Input) => {
                for reply in restore.replies.drain(..) {
                    self.core.send(out, restore.account, &reply, b"\r\n");
                }
                return Step::Waits(restore.heard + PATIENCE);
            }
            Err(error) => Err(error),
        };
        self.end_restore(slot, result, out);
        Step::Over
    }

    /// Lets clients see the stream, or removes it.
    fn end_restore(&mut self, slot: u32, result: Result<(), ApiError>, out: &mut dyn Outside) {
        let mut restore = self.jobs.restores.remove(slot as usize);
        if let Some(id) = restore.subscription {
            out.unsubscribe(id);
        }
        let (place, account) = (restore.stream, restore.account);
        let name = self.streams[place as usize].config.name.clone();
        let text = result.as_ref().err().map_or("", |error| &*error.description).to_owned();
        let answer = match result {
            Ok(()) => {
                self.open_restored(&restore, out);
                self.describe_stream(place)
            }
            Err(error) => {
                self.remove_stream(place, out);
                Err(error)
            }
        };
        let last = restore.replies.pop();
        for reply in restore.replies {
            self.core.send(out, account, &reply, b"\r\n");
        }
        if let Some(reply) = last {
            // All of the stream must be on disk.
            self.core.mark = Position(0);
            self.core.reply(out, account, &reply, &write_answer("stream_create", &answer));
        }
        let completed = Completed {
            stream: &name,
            start: Stamp(restore.started),
            end: Stamp(self.core.now),
            bytes: Some(restore.bytes),
            client: &restore.client,
            error: &text,
        };
        let subject = format!("ADVISORY.STREAM.RESTORE_COMPLETE.{name}");
        self.core.advise(out, account, (&subject, "advisory.v1.restore_complete"), &completed);
    }

    fn open_restored(&mut self, restore: &Restore, out: &mut dyn Outside) {
        let Self { core, streams, accounts, .. } = self;
        let stream = &mut streams[restore.stream as usize];
        stream.messages.skip_to(restore.state.last_seq);
        stream.log_last(core);
        let Stream { consumers, messages, .. } = stream;
        for (_, consumer) in consumers {
            consumer.count_pending(messages);
            consumer.log_state(core);
        }
        stream.enforce_all(core);
        stream.expire(core);
        stream.arm(core);
        stream.is_whole = true;
        let account = &mut accounts[restore.account.index()];
        stream.log_config(core, &account.name);
        account.streams.insert(stream.config.name.as_str().into(), restore.stream);
        stream.open(core, out, &account.name);
    }
}

impl Restore {
    /// Reads on, as far as what has come and a turn's work allow.
    fn read(&mut self, core: &mut Core, stream: &mut Stream) -> Result<Pause, ApiError> {
        let mut work = 0;
        while work < PIECE {
            let part = match self.kept.take() {
                Some(message) => Part::Message(message),
                None => match self.unpacker.next().map_err(failed)? {
                    Some(part) => part,
                    None => return Ok(Pause::Input),
                },
            };
            work += MESSAGE;
            match part {
                Part::End => {
                    self.is_read = true;
                    return Ok(Pause::Input);
                }
                Part::State(state) if !state.is_possible() => {
                    return Err(failed("invalid stream state"));
                }
                Part::State(state) => {
                    self.state = state;
                    stream.messages.skip_to(state.first_seq.saturating_sub(1));
                }
                Part::Made { name, .. } if name != stream.config.name => {
                    return Err(failed("stream names do not match"));
                }
                Part::Made { created, .. } => {
                    stream.created = created;
                    stream.messages.skip_to(self.state.first_seq.saturating_sub(1));
                }
                Part::Consumer(consumer) => stream.put_back_consumer(core, *consumer)?,
                Part::Removed(seq) => drop(stream.take(core, seq)),
                Part::Message(message) => {
                    work += message.body.len();
                    let checked = stream.check_space(core, &message);
                    if checked == Err(TOO_MANY_REQUESTS) {
                        self.kept = Some(message);
                        return Ok(Pause::Disk);
                    }
                    checked?;
                    stream.put_back(core, message)?;
                }
            }
        }
        Ok(Pause::Turn)
    }
}

impl Stream {
    fn check_space(&self, core: &Core, message: &StoredMessage) -> Result<(), ApiError> {
        let len = message.body.len() - 2;
        let size = message_size(
            self.config.storage,
            message.subject.len(),
            message.header_len as usize,
            len,
        );
        if self.is_full_of_bytes(core, size) {
            return Err(STORAGE_MAX);
        }
        self.check_disk(core, size)
    }

    /// Stores a message under the sequence and the time that it had.
    fn put_back(&mut self, core: &mut Core, message: StoredMessage) -> Result<(), ApiError> {
        let StoredMessage { seq, time, subject, header_len, body } = message;
        // Publishers may name many subjects by a wildcard, which is stored like any other.
        Subject::parse(&subject)
            .map_err(|error| failed(format!("subject of message {seq} {error}")))?;
        if seq <= self.messages.last_seq {
            return Err(failed(format!("message sequence {seq} out of order")));
        }
        let wishes = Wishes::of(&body[..header_len as usize]);
        let expires = match wishes.ttl.filter(|_| self.config.allow_msg_ttl).map(ttl) {
            Some(Ok(Ttl::Nanos(nanos))) => time.saturating_add(nanos),
            Some(Ok(Ttl::Never)) => NEVER,
            Some(Err(_)) | None => 0,
        };
        if expires != 0 && expires <= core.now {
            self.messages.skip_to(seq);
            return Ok(());
        }
        if let Some((key, progress)) = wishes.source.and_then(read_header) {
            let progress = super::sources::SourceProgress { told_by: seq, ..progress };
            core.forget(self.progresses.note(&key, progress));
        }
        let id = wishes.msg_id.unwrap_or_default();
        let window = self.config.duplicate_window.unsigned_abs();
        if !id.is_empty() && time.saturating_add(window) > core.now {
            self.ids.insert(time, id, seq);
        }
        self.last_msg_id = id.into();
        self.messages.skip_to(seq - 1);
        let is_marker = wishes.marker.is_some();
        let (subject, body, place) = (&*subject, Body::Borrowed(&body), Place::default());
        self.put(core, Incoming { time, subject, header_len, expires, is_marker, body, place });
        Ok(())
    }

    fn put_back_consumer(
        &mut self,
        core: &mut Core,
        consumer: StoredConsumer,
    ) -> Result<(), ApiError> {
        let StoredConsumer { name, created, config, state } = consumer;
        let bad = |text: &str| failed(format!("failed to add consumer \"{name}\": {text}"));
        if !super::config::is_name(&name) || self.names.contains_key(&*name) {
            return Err(bad("its name cannot be"));
        }
        let config = config.check(&self.config, false).map_err(|error| bad(&error.description))?;
        let slot = self.insert_consumer(core, &name, config);
        let consumer = &mut self.consumers[slot as usize];
        consumer.restore(Progress::from(state));
        if created > 0 {
            consumer.created = created;
        }
        Ok(())
    }
}
