//! The journal records of streams and consumers, and their replay on recovery and on followers.
//!
//! Records describe effects, not requests. Replay sees them in journal order, but
//! [compaction](super::compaction) moves live records past newer ones, and obsolete records may
//! still be present. So the last record of an object wins, and a tombstone must outlive its target.

use std::collections::BTreeMap;
use std::sync::Arc;

use ring::Time;

use super::format::Kind;
use super::losses::Losses;
use crate::auth::account::Accounts;
use crate::base::fields::{Fields, Reader};
use crate::base::ids::AccountId;
use crate::jetstream::cluster::GroupRecords;
use crate::jetstream::consumer::Consumer;
use crate::jetstream::consumer::config::ConsumerConfig;
use crate::jetstream::consumer::state::{Change, Progress};
use crate::jetstream::core::Core;
use crate::jetstream::mirror::config::{SourceProgress, read_header};
use crate::jetstream::stream::Stream;
use crate::jetstream::stream::config::{Storage, StreamConfig};
use crate::jetstream::stream::headers::PublishHeaders;
use crate::jetstream::stream::index::{Body, Incoming};
use crate::jetstream::stream::tasks::Intent;
use crate::jetstream::{JetStream, JetStreamOptions};
use crate::storage::{Journal, Lost, Position, RecordKind, RecordLocation, Span, Visitor};

/// No stream reaches this sequence: requests can skip at most half of the range.
const SEQ_MAX: u64 = u64::MAX / 4 * 3;

/// A follower frees a larger index over several turns when it is purged.
const REMOVED_AT_ONCE_MAX: u64 = 1024;

/// The fewest changes between two checkpoints of a consumer.
const CHANGES_MIN: usize = 1024;

/// Writes down that the message of a record is gone.
fn log_removal(journal: &mut Journal, stream: u32, seq: u64, message: Position) {
    journal.append(RecordKind(Kind::Removed as u8), |out| {
        Fields(out).number(stream.into()).number(seq).number(message.0);
    });
}

/// Streams that are made of records: those of the journal at a start, or those of the member of the
/// group that leads.
#[derive(Default)]
pub(crate) struct Replay {
    /// The places of streams, by their numbers.
    pub(crate) places: BTreeMap<u32, u32>,
    /// Messages that are gone, but for an older record of them: by streams, with their sequences.
    removed_copies: Vec<(u32, u64, Position)>,
    /// Obsolete records that compaction may drop.
    pub(crate) obsolete: Vec<Position>,
}

/// JetStream on its way back from a journal.
pub struct Recovery {
    jetstream: JetStream,
    replay: Replay,
    /// Records of a group of servers.
    group: GroupRecords,
    losses: Losses,
}

impl Recovery {
    /// Begins without streams.
    #[must_use]
    pub fn new(
        options: Arc<JetStreamOptions>,
        accounts: Arc<Accounts>,
        seed: u64,
        now: Time,
    ) -> Self {
        let group = GroupRecords::new(options.is_replicated);
        let mut jetstream = JetStream::new(options, seed, now);
        jetstream.accounts.resize_with(accounts.len(), crate::jetstream::Account::default);
        jetstream.core.accounts = accounts;
        Self { jetstream, replay: Replay::default(), group, losses: Losses::default() }
    }

    /// Everything was read: what happens from now on is written to the journal.
    #[must_use]
    pub fn finish(self, mut journal: Journal) -> JetStream {
        let Self { mut jetstream, replay, group, losses } = self;
        losses.log(&jetstream.streams);
        let Replay { places, removed_copies, obsolete } = replay;
        if !jetstream.core.options.is_replicated {
            group.detach(&mut journal);
        } else if let Some(committed) = group.committed() {
            journal.join_group(committed);
        }
        for at in obsolete.into_iter().filter(|at| *at > Position(0)) {
            journal.mark_obsolete(at);
        }
        for (id, seq, copy) in removed_copies {
            log_removal(&mut journal, id, seq, copy);
        }
        let is_replicated = jetstream.core.options.is_replicated;
        jetstream.core.journal = Some(journal);
        if is_replicated {
            jetstream.replay = Some(Replay { places, ..Replay::default() });
            jetstream.join_group(group);
        } else {
            jetstream.take_over();
        }
        jetstream
    }
}

impl Replay {
    /// The state of streams that were served.
    pub(crate) fn of(streams: &slab::Slab<Stream>) -> Self {
        let places = streams.iter().map(|(_, stream)| (stream.id, stream.slot)).collect();
        Self { places, ..Self::default() }
    }

    pub(crate) fn take(
        &mut self,
        jetstream: &mut JetStream,
        location: RecordLocation,
        kind: Kind,
        body: &[u8],
    ) -> Result<(), String> {
        let (at, mut fields) = (location.at, Reader(body));
        let id = fields.small()?;
        if kind == Kind::StreamDeleted {
            self.take_end(jetstream, id);
            return Ok(());
        }
        let found = self.stream_of(jetstream, id, at)?;
        if kind == Kind::Stream {
            return self.take_stream(jetstream, at, found, &mut fields);
        }
        let JetStream { core, streams, .. } = jetstream;
        let (stream, obsolete) = (&mut streams[found as usize], &mut self.obsolete);
        match kind {
            Kind::Message => stream.take_message(location, &mut fields, obsolete)?,
            Kind::Removed => {
                let seq = fields.number()?;
                stream.take_removed(seq, obsolete);
                if let Some(copy) = stream.messages.superseded.remove(&seq) {
                    self.removed_copies.push((id, seq, copy));
                }
            }
            Kind::First => {
                let first = fields.number()?;
                obsolete.push(std::mem::replace(&mut stream.first_at, at));
                stream.take_first(core, first, obsolete);
                stream.messages.skip_to(first.saturating_sub(1));
            }
            Kind::Last => {
                stream.messages.skip_to(fields.number()?);
                obsolete.push(std::mem::replace(&mut stream.last_at, at));
            }
            Kind::Source => {
                let (key, seq, identity) = (fields.text()?, fields.number()?, fields.text()?);
                let progress =
                    SourceProgress { seq, identity: identity.into(), recorded_by: 0, at };
                obsolete.push(stream.source_tracker.update(key, progress));
            }
            Kind::Consumer => stream.take_consumer(core, at, &mut fields, obsolete)?,
            Kind::ConsumerDeleted => {
                let _since_and_until = (fields.number()?, fields.number()?);
                stream.take_consumer_end(fields.small()?, obsolete);
            }
            Kind::Delivered
            | Kind::Advanced
            | Kind::Acked
            | Kind::AckedUpTo
            | Kind::Delayed
            | Kind::InProgress
            | Kind::Exhausted
            | Kind::Purged => stream.take_change(at, kind, &mut fields, obsolete)?,
            Kind::Stream | Kind::StreamDeleted | Kind::Entry | Kind::Vote => {}
        }
        Ok(())
    }

    /// Takes over a change that another server has decided, and writes it down here. Places in
    /// journals are each server's own.
    pub(crate) fn repeat(
        &mut self,
        jetstream: &mut JetStream,
        kind: Kind,
        body: &[u8],
    ) -> Result<(), String> {
        let mut fields = Reader(body);
        let id = fields.small()?;
        let JetStream { core, streams, .. } = jetstream;
        let stream = self.places.get(&id).and_then(|place| streams.get_mut(*place as usize));
        match (kind, stream) {
            (Kind::Removed, Some(stream)) => {
                let seq = fields.number()?;
                if let (Some(stored), Some(journal)) = (stream.messages.get(seq), &mut core.journal)
                {
                    let copy = stream.messages.superseded.remove(&seq);
                    for at in copy.into_iter().chain([stored.location.at]) {
                        log_removal(journal, id, seq, at);
                    }
                    stream.take_removed(seq, &mut self.obsolete);
                }
            }
            (Kind::StreamDeleted, Some(stream)) => {
                core.log_tombstone(kind, id, stream.since, |_| {});
                self.take_end(jetstream, id);
            }
            (Kind::ConsumerDeleted, Some(stream)) => {
                let _since_and_until = (fields.number()?, fields.number()?);
                let consumer = fields.small()?;
                if let Some(slot) = stream.consumers.slot_of_id(consumer) {
                    core.log_tombstone(kind, id, stream.consumers[slot].since, |fields| {
                        fields.number(consumer.into());
                    });
                    stream.take_consumer_end(consumer, &mut self.obsolete);
                }
            }
            (Kind::Removed | Kind::StreamDeleted | Kind::ConsumerDeleted, None) => {}
            (Kind::Entry | Kind::Vote, _) => return Err("Raft state is not replicated".into()),
            _ => {
                let Some(journal) = &mut core.journal else { return Ok(()) };
                let location =
                    journal.append(RecordKind(kind as u8), |out| out.extend_from_slice(body));
                let result = self.take(jetstream, location, kind, body);
                if let (Err(_), Some(journal)) = (&result, &mut jetstream.core.journal) {
                    // Recovery would fail on it, too.
                    journal.retract(location);
                }
                result?;
            }
        }
        self.obsolete.drain(..).for_each(|at| jetstream.core.mark_obsolete(at));
        Ok(())
    }

    /// A stream was deleted.
    fn take_end(&mut self, jetstream: &mut JetStream, id: u32) {
        let Some(place) = self.places.remove(&id) else { return };
        let mut stream = jetstream.streams.remove(place as usize);
        stream.take_first(&mut jetstream.core, u64::MAX, &mut self.obsolete);
        self.obsolete.extend(stream.records());
        let names = &mut jetstream.accounts[stream.account.index()].streams;
        // The name may belong to a younger stream.
        if names.get(&*stream.config.name) == Some(&place) {
            names.remove(&*stream.config.name);
        }
    }

    /// The place of a stream by its number. Its configuration may come later.
    fn stream_of(
        &mut self,
        jetstream: &mut JetStream,
        id: u32,
        at: Position,
    ) -> Result<u32, String> {
        if let Some(place) = self.places.get(&id) {
            return Ok(*place);
        }
        let JetStream { core, streams, .. } = jetstream;
        let entry = streams.vacant_entry();
        let place = u32::try_from(entry.key()).map_err(|error| error.to_string())?;
        let config = StreamConfig { storage: Storage::File, ..StreamConfig::default() };
        let stream = entry.insert(Stream::new(core, place, AccountId::SYSTEM, config));
        (stream.id, stream.since) = (id, at);
        core.reserve_id(id);
        self.places.insert(id, place);
        Ok(place)
    }

    fn take_stream(
        &mut self,
        jetstream: &mut JetStream,
        at: Position,
        place: u32,
        fields: &mut Reader<'_>,
    ) -> Result<(), String> {
        let (account, created, is_complete) = (fields.text()?, fields.number()?, fields.number()?);
        let config: StreamConfig =
            serde_json::from_slice(fields.bytes()?).map_err(|error| error.to_string())?;
        let intents = read_intents(fields)?;
        let JetStream { core, streams, accounts, .. } = jetstream;
        let stream = &mut streams[place as usize];
        if config.name.is_empty() {
            return Err("a stream has no name".into());
        }
        // A record that changes the name or the account must not leave a dangling index entry.
        let names = &mut accounts[stream.account.index()].streams;
        if names.get(&*stream.config.name) == Some(&place) {
            names.remove(&*stream.config.name);
        }
        if let Some(id) = core.accounts.find(account.as_bytes()) {
            stream.account = id;
            accounts[id.index()].streams.insert(config.name.as_str().into(), place);
        } else if stream.config.name.is_empty() {
            tracing::warn!("Stream {} is not served: there is no account {account}", config.name);
        }
        stream.messages.skip_to(config.first_seq.saturating_sub(1));
        stream.configure(core, config);
        (stream.account_name, stream.created) = (account.into(), created);
        (stream.is_complete, stream.tasks.intents) = (is_complete > 0, intents);
        self.obsolete.push(std::mem::replace(&mut stream.config_at, at));
        Ok(())
    }
}

impl JetStream {
    /// Begins to decide what happens to streams that were made of records.
    pub(crate) fn take_over(&mut self) {
        self.remove_partial_streams();
        self.remove_remains();
        let Self { streams, core, .. } = self;
        for (_, stream) in streams {
            stream.drop_disabled_state();
            stream.charge_account(core);
            if stream.is_served() {
                stream.expire(core);
                stream.arm(core);
            }
            stream.resume_tasks(core);
        }
    }

    /// Forgets streams of which nothing was found but that something of them had gone.
    fn remove_remains(&mut self) {
        self.streams.retain(|_, stream| {
            let is_known = !stream.config.name.is_empty();
            if !is_known && !stream.messages.is_empty() {
                tracing::error!(
                    "{} messages of a stream are kept, but not served: its name is lost",
                    stream.messages.len()
                );
            }
            is_known || !stream.messages.is_empty()
        });
    }

    /// Removes streams that were made of backups when the server ended.
    fn remove_partial_streams(&mut self) {
        let Self { core, streams, accounts, .. } = self;
        streams.retain(|_, stream| {
            if !stream.is_complete {
                stream.log_deleted(core);
                accounts[stream.account.index()].streams.remove(&*stream.config.name);
            }
            stream.is_complete
        });
    }
}

impl Visitor for Recovery {
    fn record(
        &mut self,
        location: RecordLocation,
        kind: RecordKind,
        body: &[u8],
    ) -> Result<(), String> {
        let known = Kind::of(kind).ok_or_else(|| format!("its kind {} is not known", kind.0))?;
        if matches!(known, Kind::Entry | Kind::Vote) {
            return self.group.take(location.at, known, body, &mut self.replay.obsolete);
        }
        self.group.note(kind, body);
        self.replay.take(&mut self.jetstream, location, known, body)?;
        let id = Reader(body).small()?;
        if self.losses.is_open(id)
            && let Some(place) = self.replay.places.get(&id)
        {
            let last_seq = self.jetstream.streams[*place as usize].messages.last_seq;
            self.losses.note(id, last_seq, known == Kind::Message);
        }
        Ok(())
    }

    fn lost(&mut self, lost: Lost) {
        self.losses.begin(lost.up_to.0 - lost.after.0, &self.jetstream.streams);
    }
}

impl Stream {
    fn take_message(
        &mut self,
        location: RecordLocation,
        fields: &mut Reader<'_>,
        obsolete: &mut Vec<Position>,
    ) -> Result<(), String> {
        let (seq, time, expires) = (fields.number()?, fields.number()?, fields.number()?);
        let header_len = fields.small()?;
        let (subject, body) = (fields.bytes()?, fields.bytes()?);
        if header_len as usize + 2 > body.len() || !(1..=SEQ_MAX).contains(&seq) {
            return Err(format!("message {seq} of stream {} cannot be", self.config.name));
        }
        if let Some(before) = self.messages.move_to(seq, location) {
            obsolete.push(before);
            self.messages.superseded.insert(seq, before);
            return Ok(());
        }
        let is_marker = self.take_headers(time, seq, &body[..header_len as usize], obsolete);
        let body = Body::Borrowed(body);
        let message = Incoming { time, subject, header_len, expires, is_marker, body, location };
        self.index(seq, message);
        Ok(())
    }

    /// Learns what the headers of a message tell of others. Says whether it is a marker.
    fn take_headers(
        &mut self,
        time: u64,
        seq: u64,
        block: &[u8],
        obsolete: &mut Vec<Position>,
    ) -> bool {
        let is_newest = seq > self.messages.last_seq;
        if block.is_empty() {
            if is_newest && !self.last_msg_id.is_empty() {
                self.last_msg_id = Box::default();
            }
            return false;
        }
        let headers = PublishHeaders::of(block);
        let id = headers.msg_id.unwrap_or_default();
        if !id.is_empty() {
            self.expire_ids(time);
            self.ids.insert(time, id, seq);
        }
        if is_newest {
            if let Some((key, progress)) = headers.source.and_then(read_header) {
                let progress = SourceProgress { recorded_by: seq, ..progress };
                obsolete.push(self.source_tracker.observe(&self.config, &key, progress));
            }
            self.last_msg_id = id.into();
        }
        headers.marker.is_some()
    }

    /// A message has gone. How far a source is that only it told stands in another record.
    fn take_removed(&mut self, seq: u64, obsolete: &mut Vec<Position>) {
        obsolete.extend(self.unindex(seq).map(|stored| stored.location.at));
    }

    /// Removes the messages below `first`.
    fn take_first(&mut self, core: &mut Core, first: u64, obsolete: &mut Vec<Position>) {
        if first > self.messages.last_seq && self.messages.len() > REMOVED_AT_ONCE_MAX {
            self.unindex_all(core);
            if core.journal.is_none() {
                // Recovery has no turns, and must not accumulate purged indexes.
                let mut purged = core.purged.pop().unwrap_or_default();
                while purged.free_some(|at| obsolete.push(at)) {}
            }
        }
        let gone: Vec<u64> = self.messages.seqs_from(0).take_while(|seq| *seq < first).collect();
        gone.into_iter().for_each(|seq| self.take_removed(seq, obsolete));
    }

    fn take_consumer(
        &mut self,
        core: &mut Core,
        at: Position,
        fields: &mut Reader<'_>,
        obsolete: &mut Vec<Position>,
    ) -> Result<(), String> {
        let (id, created, name) = (fields.small()?, fields.number()?, fields.text()?);
        let config: ConsumerConfig =
            serde_json::from_slice(fields.bytes()?).map_err(|error| error.to_string())?;
        let progress: Progress =
            serde_json::from_slice(fields.bytes()?).map_err(|error| error.to_string())?;
        let slot = if let Some(slot) = self.consumers.slot_of_id(id) {
            self.consumers.configure(slot, config);
            slot
        } else {
            let slot = self.insert_consumer(core, id, name, config);
            self.consumers[slot].since = at;
            slot
        };
        let consumer = &mut self.consumers[slot];
        (consumer.created, consumer.persisted_in) = (created, Some(self.id));
        consumer.restore(progress);
        obsolete.append(&mut consumer.records);
        consumer.records.push(at);
        core.reserve_id(id);
        Ok(())
    }

    fn take_consumer_end(&mut self, id: u32, obsolete: &mut Vec<Position>) {
        let slot = self.consumers.slot_of_id(id);
        if let Some(mut consumer) = slot.and_then(|slot| self.consumers.remove(slot)) {
            obsolete.append(&mut consumer.records);
        }
    }

    fn take_change(
        &mut self,
        at: Position,
        kind: Kind,
        fields: &mut Reader<'_>,
        obsolete: &mut Vec<Position>,
    ) -> Result<(), String> {
        let (id, change) = (fields.small()?, read_change(kind, fields)?);
        match self.consumers.slot_of_id(id) {
            Some(slot) => {
                self.consumers[slot].records.push(at);
                self.consumers[slot].apply(change);
            }
            None => obsolete.push(at),
        }
        Ok(())
    }

    /// Where everything of the stream but its messages is written down.
    fn records(&self) -> Vec<Position> {
        let consumers = self.consumers.iter().flat_map(|it| it.records.iter().copied());
        let sources = self.source_tracker.records();
        consumers.chain(sources).chain(self.own_records()).collect()
    }

    const fn own_records(&self) -> [Position; 3] {
        [self.config_at, self.first_at, self.last_at]
    }

    /// Writes down what the stream is, and in which account.
    pub(crate) fn log_config(&mut self, core: &mut Core, account: &str) {
        if *self.account_name != *account {
            self.account_name = account.into();
        }
        self.relog_config(core);
    }

    /// Logs the configuration and the unfinished removals, for the same account as before.
    pub(crate) fn relog_config(&mut self, core: &mut Core) {
        if self.is_persisted {
            let at = core.log(Kind::Stream, self.id, |fields| {
                let config = serde_json::to_vec(&self.config).unwrap_or_default();
                fields.bytes(self.account_name.as_bytes()).number(self.created);
                fields.number(self.is_complete.into()).bytes(&config);
                write_intents(fields, &self.tasks.intents);
            });
            if self.since == Position(0) {
                self.since = at;
            }
            core.mark_obsolete(std::mem::replace(&mut self.config_at, at));
        }
    }

    /// Writes down again the states whose records are in a span.
    pub(crate) fn log_states_in(&mut self, core: &mut Core, span: Span) {
        if span.contains(self.config_at) {
            self.relog_config(core);
        }
        if span.contains(self.first_at) {
            self.log_first(core);
        }
        if span.contains(self.last_at) {
            self.log_last(core);
        }
        for (key, progress) in self.source_tracker.written_in(span) {
            self.log_progress(core, &key, progress);
        }
        for consumer in self.consumers.iter_mut() {
            let place = consumer.records.partition_point(|at| *at <= span.after);
            if consumer.records.get(place).is_some_and(|at| span.contains(*at)) {
                consumer.log_state(core);
            }
        }
    }

    /// Writes down that the stream is gone, and forgets what it was.
    pub(crate) fn log_deleted(&mut self, core: &mut Core) {
        if self.is_persisted {
            core.log_tombstone(Kind::StreamDeleted, self.id, self.since, |_| {});
            self.records().into_iter().for_each(|at| core.mark_obsolete(at));
        }
        core.purged.push(self.messages.take_all());
    }

    /// Writes down a message. Returns where.
    pub(crate) fn log_message(
        &self,
        core: &mut Core,
        seq: u64,
        message: &Incoming<'_>,
    ) -> Option<RecordLocation> {
        let journal = core.journal.as_mut().filter(|_| self.is_persisted)?;
        Some(journal.append(RecordKind(Kind::Message as u8), |out| {
            let mut fields = Fields(out);
            fields.number(self.id.into()).number(seq);
            fields.number(message.time).number(message.expires);
            fields.number(message.header_len.into());
            fields.bytes(message.subject).bytes(&message.body);
        }))
    }

    /// Writes down that a message is gone. One that was the first goes with the others before the
    /// new first one.
    pub(crate) fn log_removed(&mut self, core: &mut Core, seq: u64, message: Position) {
        let Some(journal) = core.journal.as_mut().filter(|_| self.is_persisted) else {
            return;
        };
        if seq < self.messages.first_seq() {
            if !std::mem::replace(&mut self.has_new_first, true) {
                core.first_seq_dirty.push(self.slot);
            }
        } else {
            let copy = self.messages.superseded.remove(&seq);
            for at in copy.into_iter().chain([message]) {
                log_removal(journal, self.id, seq, at);
            }
            self.removed_at = journal.appended();
        }
        core.mark_obsolete(message);
        if seq == self.messages.last_seq {
            self.log_last(core);
        }
    }

    /// Writes down which message is the first now, if that has changed.
    pub(crate) fn log_new_first(&mut self, core: &mut Core) {
        if std::mem::take(&mut self.has_new_first) && core.journal.is_some() {
            self.log_first(core);
            self.removed_at = self.first_at;
        }
    }

    fn log_first(&mut self, core: &mut Core) {
        let at = core.log(Kind::First, self.id, |fields| {
            fields.number(self.messages.first_seq().max(1));
        });
        core.mark_obsolete(std::mem::replace(&mut self.first_at, at));
    }

    /// Writes down how far the stream has got with a source, as no message tells it.
    pub(crate) fn log_progress(
        &mut self,
        core: &mut Core,
        key: &str,
        mut progress: SourceProgress,
    ) {
        if self.is_persisted && core.journal.is_some() {
            progress.at = core.log(Kind::Source, self.id, |fields| {
                fields.bytes(key.as_bytes()).number(progress.seq);
                fields.bytes(progress.identity.as_bytes());
            });
        }
        core.mark_obsolete(self.source_tracker.update(key, progress));
    }

    /// Writes down the last sequence, as no message tells it.
    pub(crate) fn log_last(&mut self, core: &mut Core) {
        if self.is_persisted && core.journal.is_some() {
            let at = core.log(Kind::Last, self.id, |fields| {
                fields.number(self.messages.last_seq);
            });
            core.mark_obsolete(std::mem::replace(&mut self.last_at, at));
        }
    }
}

impl Consumer {
    /// Logs a change that has been applied, if the consumer is persisted.
    pub(crate) fn log(&mut self, core: &mut Core, change: Change) {
        let Some(stream) = self.persisted_in else { return };
        let (kind, numbers): (Kind, &[u64]) = match change {
            Change::Delivered { seq, deliveries, at } => {
                (Kind::Delivered, &[seq, deliveries.into(), at])
            }
            Change::Advanced { seq, consumer_seq, at } => {
                (Kind::Advanced, &[seq, consumer_seq, at])
            }
            Change::Acked { seq, at } => (Kind::Acked, &[seq, at]),
            Change::AckedUpTo { seq, at } => (Kind::AckedUpTo, &[seq, at]),
            Change::Delayed { seq, until } => (Kind::Delayed, &[seq, until]),
            Change::InProgress { seq, at } => (Kind::InProgress, &[seq, at]),
            Change::Exhausted { seq } => (Kind::Exhausted, &[seq]),
            Change::Purged { first } => (Kind::Purged, &[first]),
        };
        let at = core.log(kind, stream, |fields| {
            fields.number(self.id.into());
            for number in numbers {
                fields.number(*number);
            }
        });
        self.records.push(at);
        // The interval grows with the state, so checkpoints add a constant cost per change.
        if self.records.len() > CHANGES_MIN.max(2 * self.state_len()) {
            self.log_state(core);
        }
    }

    /// Writes down what the consumer is, and where. Records that were written of it before are
    /// forgotten.
    pub(crate) fn log_state(&mut self, core: &mut Core) {
        let Some(stream) = self.persisted_in else { return };
        let at = core.log(Kind::Consumer, stream, |fields| {
            let config = serde_json::to_vec(&*self.config).unwrap_or_default();
            let progress = serde_json::to_vec(&self.progress()).unwrap_or_default();
            fields.number(self.id.into()).number(self.created).bytes(self.name.as_bytes());
            fields.bytes(&config).bytes(&progress);
        });
        self.records.drain(..).for_each(|at| core.mark_obsolete(at));
        self.records.push(at);
        if self.since == Position(0) {
            self.since = at;
        }
    }

    /// Writes down that the consumer is gone.
    pub(crate) fn log_deleted(&mut self, core: &mut Core) {
        let Some(stream) = self.persisted_in else { return };
        core.log_tombstone(Kind::ConsumerDeleted, stream, self.since, |fields| {
            fields.number(self.id.into());
        });
        self.records.drain(..).for_each(|at| core.mark_obsolete(at));
    }
}

/// Decodes what [`Consumer::log`] has written after the consumer's id.
fn read_change(kind: Kind, fields: &mut Reader<'_>) -> Result<Change, String> {
    let seq = fields.number()?;
    Ok(match kind {
        Kind::Delivered => {
            Change::Delivered { seq, deliveries: fields.small()?, at: fields.number()? }
        }
        Kind::Advanced => {
            Change::Advanced { seq, consumer_seq: fields.number()?, at: fields.number()? }
        }
        Kind::Acked => Change::Acked { seq, at: fields.number()? },
        Kind::AckedUpTo => Change::AckedUpTo { seq, at: fields.number()? },
        Kind::Delayed => Change::Delayed { seq, until: fields.number()? },
        Kind::InProgress => Change::InProgress { seq, at: fields.number()? },
        Kind::Exhausted => Change::Exhausted { seq },
        Kind::Purged => Change::Purged { first: seq },
        other => return Err(format!("{other:?} is not a change of a consumer")),
    })
}

fn write_intents(fields: &mut Fields<'_>, intents: &[Intent]) {
    for intent in intents {
        match intent {
            Intent::Purge { filter, below } => fields.number(0).bytes(filter).number(*below),
            Intent::Limits => fields.number(1),
            Intent::Interest => fields.number(2),
        };
    }
}

/// Decodes the rest of a configuration record.
fn read_intents(fields: &mut Reader<'_>) -> Result<Vec<Intent>, String> {
    let mut intents = Vec::new();
    while !fields.0.is_empty() {
        intents.push(match fields.number()? {
            0 => Intent::Purge { filter: fields.bytes()?.into(), below: fields.number()? },
            1 => Intent::Limits,
            2 => Intent::Interest,
            other => return Err(format!("unknown removal {other}")),
        });
    }
    Ok(intents)
}
