//! Reads a stream's messages, without changing the stream.
//!
//! A snapshot always begins with the first message, and before nats-server 2.15 it also contains
//! deleted messages. A *scan* reads any range, by two other means:
//!
//! - A [direct consumer](crate::direct) delivers in bulk, but only from a stream with limits
//!   retention.
//! - A request for one message works on every stream, but costs the server about ten times as much
//!   as storing the message did. The response is JSON, which is a third larger than the message.
//!
//! Requests take over if a consumer is refused or delivers nothing, so that only costs time. They
//! cannot where a response [may overflow](System::may_overflow) a leaf node connection.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use futures_util::future::join_all;
use roaring::RoaringTreemap;
use serde_json::json;

use crate::api::{PIPELINE, System, WINDOW_MAX};
use crate::budget::Share;
use crate::direct::{self, Content, Deliveries};
use crate::error::{Error, Kind, Result};
use crate::info::{StreamInfo, StreamState};
use crate::message::Message;
use crate::transfer::Snapshot;

/// A consumer is worth creating for this many sequences, or for this many KiB.
const BULK_MIN: u64 = 256;
/// The most requests that a scan has in flight. A cluster drops all requests of all its clients if
/// 10,000 are waiting.
const LANES_MAX: usize = 256;

/// All messages of a stream, by the cheapest means that its server has.
pub(crate) enum Reader<'a> {
    Snapshot(Box<Snapshot<'a>>),
    Scan(Box<Scan<'a>>),
    Kept(std::vec::IntoIter<Message>),
}

impl<'a> Reader<'a> {
    /// Also returns the state at the start. Messages that are removed later may be missing.
    pub(crate) async fn open(
        system: &'a System,
        name: &str,
        share: Share,
    ) -> Result<(Self, StreamState)> {
        // Before nats-server 2.15, a snapshot is a copy of the server's files.
        if system.is_legacy() {
            let info = system.stream(name).await?;
            let scan = Scan::open(system, &info, 1..=info.state.last_seq, share).await?;
            return Ok((Self::Scan(Box::new(scan)), info.state));
        }
        let snapshot = Snapshot::open(system, name, false, Some(share)).await?;
        let state = snapshot.state.clone();
        Ok((Self::Snapshot(Box::new(snapshot)), state))
    }

    /// A reader that may omit the payloads, and add a header.
    pub(crate) async fn without_payloads(system: &'a System, stream: &StreamInfo) -> Result<Self> {
        let share = system.reserve(stream.state.bytes).await;
        // A delivery's own overhead outweighs a small payload.
        if stream.config.has_limits_retention() && stream.state.mean_size() > 512 {
            let scan = Scan::new(system, stream, 1..=stream.state.last_seq, share);
            return Ok(Self::Scan(Box::new(Scan { content: Content::Headers, ..scan })));
        }
        Ok(Self::open(system, stream.name(), share).await?.0)
    }

    /// The next message, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Message>> {
        match self {
            Self::Snapshot(snapshot) => snapshot.next().await,
            Self::Scan(scan) => scan.next().await,
            Self::Kept(messages) => Ok(messages.next()),
        }
    }
}

/// A stream's messages in memory. Some streams must be read to the end before their restore can
/// begin, and would otherwise cross the link twice.
pub(crate) struct Kept {
    pub(crate) state: StreamState,
    pub(crate) messages: Vec<Message>,
}

impl Kept {
    /// Whether a stream is small enough to be kept.
    pub(crate) const fn has_room_for(state: &StreamState) -> bool {
        state.bytes.saturating_add(state.messages.saturating_mul(128)) <= 64 << 20
    }

    /// Reads the rest of a stream that had `state` when `reader` was opened.
    pub(crate) async fn read(mut reader: Reader<'_>, state: StreamState) -> Result<Self> {
        let mut messages = Vec::new();
        while let Some(message) = reader.next().await? {
            messages.push(message);
        }
        Ok(Self { state, messages })
    }
}

/// The messages in a range of sequences.
pub(crate) struct Scan<'a> {
    system: &'a System,
    stream: StreamInfo,
    share: Share,
    content: Content,
    /// The next sequence to read, behind the messages in `ready`.
    next: u64,
    last: u64,
    ready: VecDeque<Message>,
    deliveries: Option<Deliveries>,
    may_use_consumer: bool,
    /// Unset once an answer to flow control has had no effect, as when permissions deny it.
    may_answer: bool,
    /// The sequences that have a message, once requests have begun and if they could be listed.
    present: Option<RoaringTreemap>,
    /// The most requests of the next round; 0 before the first.
    lanes: usize,
    /// The bytes that the next messages are expected to have.
    size: u64,
}

impl<'a> Scan<'a> {
    pub(crate) async fn open(
        system: &'a System,
        stream: &StreamInfo,
        range: RangeInclusive<u64>,
        mut share: Share,
    ) -> Result<Self> {
        if system.may_overflow(stream) {
            // Even a delivery is too large if the leaf node allows more than its hub. So look at
            // the sizes first.
            let scan = Self::new(system, stream, range.clone(), share);
            let mut sizes = Self { content: Content::Headers, ..scan };
            while let Some(message) = sizes.next().await? {
                direct::check_size(system, &message)?;
            }
            share = sizes.share;
        }
        Ok(Self::new(system, stream, range, share))
    }

    fn new(
        system: &'a System,
        stream: &StreamInfo,
        range: RangeInclusive<u64>,
        share: Share,
    ) -> Self {
        Self {
            system,
            stream: stream.clone(),
            share,
            content: Content::Whole,
            next: stream.state.start().max(*range.start()),
            last: *range.end(),
            ready: VecDeque::new(),
            deliveries: None,
            may_use_consumer: stream.config.has_limits_retention(),
            may_answer: true,
            present: None,
            lanes: 0,
            size: stream.state.mean_size(),
        }
    }

    /// The next message, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Message>> {
        while self.ready.is_empty() && self.next <= self.last {
            if let Some(deliveries) = &mut self.deliveries {
                let share = self.may_answer.then_some(&mut self.share);
                if let Some(message) = deliveries.next(self.system, share).await? {
                    self.next = message.seq + 1;
                    return Ok(Some(message).filter(|message| message.seq <= self.last));
                }
                // If this consumer delivered nothing, permissions may be the reason, so do not
                // create another.
                self.may_use_consumer = deliveries.count > 0;
                self.may_answer &= !deliveries.is_stuck;
                self.deliveries = None;
            }
            self.read_on().await?;
        }
        Ok(self.ready.pop_front())
    }

    /// Starts a consumer, or reads a few messages with requests.
    async fn read_on(&mut self) -> Result<()> {
        let may_overflow = self.system.may_overflow(&self.stream);
        let count = self.last + 1 - self.next;
        let is_bulk = count >= BULK_MIN || count.saturating_mul(self.size) >= BULK_MIN << 10;
        if self.may_use_consumer && (is_bulk || may_overflow) {
            match Deliveries::open(self.system, self.stream.name(), self.next, self.content).await {
                Ok(Some(deliveries)) => self.deliveries = Some(deliveries),
                Ok(None) if may_overflow => self.next = self.last + 1,
                Err(error) if may_overflow => return Err(error),
                Ok(None) | Err(_) => self.may_use_consumer = false,
            }
            return Ok(());
        }
        if may_overflow {
            return Err(out_of_reach(self.system, &self.stream));
        }
        self.request().await
    }

    /// Reads the next few messages with concurrent requests. Each *lane* reads one range.
    async fn request(&mut self) -> Result<()> {
        let (system, name) = (self.system, self.stream.name().to_owned());
        if self.lanes == 0 {
            self.lanes = 4;
            // A list of all deleted sequences is not worth it for a small part of the stream.
            let state = &self.stream.state;
            if state.holes() <= self.last + 1 - self.next {
                self.present = list(system, &name).await?.1;
            }
        }
        self.share.try_grow((2 * self.share.bytes()).min(WINDOW_MAX));
        let response = usize::try_from(self.size * 4 / 3 + 512).unwrap_or(usize::MAX);
        let lanes = self.lanes.min(self.share.bytes() / response).max(1);
        let ranges = self.ranges(lanes).await?;
        let stream = &self.stream;
        let reads = ranges.iter().map(|range| async {
            let (mut seq, mut messages) = (*range.start(), Vec::new());
            while range.contains(&seq)
                && let Some(message) = system.fetch(stream.name(), ">", seq, lanes == 1).await?
                && range.contains(&message.seq)
            {
                seq = message.seq + 1;
                messages.push(confirm(system, stream.name(), message).await?);
            }
            Ok::<_, Error>(messages)
        });
        let results = join_all(reads).await;
        self.lanes = (4 * lanes).min(LANES_MAX);
        for (range, result) in ranges.iter().zip(results) {
            match result {
                Ok(messages) => self.ready.extend(messages),
                // The messages may be far larger than expected, so that the server has closed the
                // connection. Repeating all requests would do that again.
                Err(error) if error.kind == Kind::Unavailable && lanes > 1 => {
                    self.lanes = 1;
                    break;
                }
                Err(error) => return Err(error),
            }
            self.next = range.end() + 1;
        }
        let bytes: usize = self.ready.iter().map(Message::size).sum();
        self.size = self.stream.state.mean_size().max((bytes / self.ready.len().max(1)) as u64);
        Ok(())
    }

    /// The ranges for the next round of requests. There is none at the end of the scan.
    async fn ranges(&mut self, lanes: usize) -> Result<Vec<RangeInclusive<u64>>> {
        let last = self.last;
        if let Some(present) = &mut self.present {
            present.remove_range(..self.next);
            let seqs = present.iter().take_while(|seq| *seq <= last).take(lanes);
            let ranges: Vec<_> = seqs.map(|seq| seq..=seq).collect();
            self.next = ranges.first().map_or(last + 1, |range| *range.start());
            return Ok(ranges);
        }
        // This skips any number of deleted sequences.
        let first = self.system.next_message(self.stream.name(), self.next).await?;
        let Some(first) = first.filter(|first| first.seq <= last) else {
            self.next = last + 1;
            return Ok(Vec::new());
        };
        self.next = first.seq + 1;
        self.ready.push_back(first);
        // A lane also receives the first message behind its range, so it should read about eight.
        // With three deleted sequences for each message, those span 32 sequences.
        let state = &self.stream.state;
        let span = 8 * (state.holes() / state.messages.max(1) + 1).min(128);
        let starts = (0..lanes.min(PIPELINE) as u64).map(|lane| self.next + lane * span);
        let starts = starts.take_while(|start| *start <= last);
        Ok(starts.map(|start| start..=last.min(start + span - 1)).collect())
    }
}

/// A stream's info, and the sequences that have a message unless it takes less to read the stream.
pub(crate) async fn list(
    system: &System,
    name: &str,
) -> Result<(StreamInfo, Option<RoaringTreemap>)> {
    let mut info = system.stream(name).await?;
    if info.state.holes() > system.listed_max(&info.state) {
        return Ok((info, None));
    }
    if info.state.holes() > 0 {
        let (call, body) = (format!("STREAM.INFO.{name}"), json!({"deleted_details": true}));
        info = system.call(&call, &body).await?;
    }
    let state = &mut info.state;
    let mut seqs = RoaringTreemap::new();
    seqs.insert_range(state.start()..state.last_seq + 1);
    seqs -= std::mem::take(&mut state.deleted).into_iter().collect::<RoaringTreemap>();
    // A server may cut the list short.
    let is_complete = seqs.len() == state.messages;
    Ok((info, is_complete.then_some(seqs)))
}

/// Returns a message from a JSON response with its exact subject.
///
/// JSON has U+FFFD in place of any byte that is not UTF-8, so `caf\xe9` and `caf\xe8` look the
/// same.
pub(crate) async fn confirm(system: &System, name: &str, message: Message) -> Result<Message> {
    let (subject, seq) = (String::from_utf8_lossy(&message.subject).into_owned(), message.seq);
    if !subject.contains(char::REPLACEMENT_CHARACTER) {
        return Ok(message);
    }
    // If the subject really has that character, the message matches it as a filter.
    if system.fetch(name, &subject, seq, true).await?.is_some_and(|found| found.seq == seq) {
        return Ok(message);
    }
    let stream = system.stream(name).await?;
    if system.is_legacy() && !stream.config.has_limits_retention() {
        return Err(Error::failed(format!(
            "the subject of message {seq} is not UTF-8, and this version of the {} cannot report \
             it. Let the workers finish the message, delete it, or upgrade to 2.15",
            system.role
        )));
    }
    let found = find(system, &stream, ">", seq).await?.filter(|found| found.seq == seq);
    found.ok_or_else(|| Error::unavailable(format!("message {seq} was removed while it was read")))
}

/// The first message at or after `seq` that matches `filter`, without a JSON response.
pub(crate) async fn find(
    system: &System,
    stream: &StreamInfo,
    filter: &str,
    seq: u64,
) -> Result<Option<Message>> {
    if stream.config.has_limits_retention() {
        match direct::find(system, stream, filter, seq).await {
            // The message is too large for a delivery, but a snapshot has it in chunks.
            Err(error) if error.kind == Kind::Diverged && !system.is_legacy() => {}
            result => return result,
        }
    } else if system.is_legacy() {
        return Err(out_of_reach(system, stream));
    }
    // Our caller may have a share of the budget, and so must not wait for another.
    let mut snapshot = Snapshot::open(system, stream.name(), false, None).await?;
    while let Some(message) = snapshot.next().await? {
        if message.seq >= seq
            && ringmesh_base::subject::matches(filter.as_bytes(), &message.subject)
        {
            return Ok(Some(message));
        }
    }
    Ok(None)
}

/// The error for a stream that only requests could read, although their responses may overflow.
fn out_of_reach(system: &System, stream: &StreamInfo) -> Error {
    let (role, max) = (system.role, system.client.max_payload());
    Error::failed(format!(
        "{role}: a large message of {} would close the leaf node connection that it crosses. \
         Connect to the server that has the stream, or set a max_msg_size of at most {} if no \
         message is larger",
        stream.name(),
        crate::api::largest_fetched(max),
    ))
}
