//! Reads the consumers of nats-server before 2.15.
//!
//! A consumer's info says how far it has delivered and how far it has been acknowledged. If
//! deliveries are pending or have been repeated, we also need to know which, and only a snapshot of
//! the stream says that. A snapshot is a tar archive of the files on the stream's leader. The
//! consumers' files come after all messages, so the whole stream has to be read.
//!
//! Only the cutover may take such a snapshot, because the applications have stopped by then. While
//! a snapshot is being sent, nats-server 2.10 and 2.11 refuse to delete messages, and a work queue
//! keeps the jobs that are acknowledged meanwhile.
//!
//! The messages of the snapshot are [kept](Kept) for the copy if they fit into memory.

use std::collections::BTreeMap;

use ringmesh_base::backup::block::{Record, hasher};
use ringmesh_base::backup::legacy::{BLOCK, ConsumerFile, TarHeader, pax_path};
use roaring::RoaringTreemap;
use serde_json::{Value, json};

use crate::api::{RESPONSE_TIMEOUT, System};
use crate::consumers::{Consumer, Pending, Progress};
use crate::error::{Error, Kind, Result};
use crate::info::{ConsumerInfo, StreamInfo};
use crate::message::Message;
use crate::plan::Stream;
use crate::scan::{self, Kept};
use crate::transfer::Download;

/// The error code of a failed snapshot request, for example while another snapshot is in progress.
const SNAPSHOT_FAILED: u16 = 10064;
/// The error of a request for a snapshot that names no valid subject to send it to.
const INVALID_DELIVER_SUBJECT: u16 = 10015;
/// The most bytes of a file that is held in memory.
/// That is more than a block of nats-server with a message of the largest `max_payload`.
const FILE_MAX: u64 = 256 << 20;

/// The consumers of a stream, in the form in which a snapshot of nats-server 2.15 has them.
/// `origin` is the NATS system that the stream is copied from.
///
/// A consumer whose pending deliveries cannot be read goes back to its acknowledgement floor. It
/// then repeats the messages above the floor instead of losing any.
///
/// With `keeps`, it also returns the stream's messages if it has come by them.
pub(crate) async fn consumers(
    origin: &System,
    stream: &Stream,
    keeps: bool,
) -> Result<(Vec<Consumer>, Option<Kept>)> {
    if !needs_snapshot(stream) {
        return Ok((from_infos(stream, BTreeMap::new()), None));
    }
    let name = stream.info.name();
    let (mut state, mut present) = (stream.info.state.clone(), None);
    if keeps {
        let (info, listed) = scan::list(origin, name).await?;
        state = info.state;
        present = listed;
    }
    let (files, messages) = read_files(origin, &stream.info, present.as_ref()).await?;
    // If a message is corrupt or has been removed meanwhile, leave it to the server to say so.
    let is_complete = present.is_some_and(|present| present.len() == messages.len() as u64);
    Ok((from_infos(stream, files), is_complete.then_some(Kept { state, messages })))
}

/// The consumers of a stream by their infos, and by the state `files` that some of them have.
pub(crate) fn from_infos(
    stream: &Stream,
    mut files: BTreeMap<String, ConsumerFile>,
) -> Vec<Consumer> {
    let consumers = stream.consumers.iter().map(|info| {
        let mut config = info.config.clone();
        config.set("name", &*info.name);
        Consumer { config, state: progress(info, files.remove(&info.name)) }
    });
    consumers.collect()
}

/// Fails if [`consumers()`] needs a snapshot that permissions deny. It starts no snapshot: it sends
/// an invalid request, and the server's refusal proves that the request was permitted.
pub(crate) async fn check_permission(origin: &System, stream: &Stream) -> Result<()> {
    if !needs_snapshot(stream) {
        return Ok(());
    }
    let call = format!("STREAM.SNAPSHOT.{}", stream.info.name());
    let request = json!({"deliver_subject": ""});
    match origin.call_once::<Value>(&call, &request, RESPONSE_TIMEOUT / 6).await {
        Err(error) if error.kind == Kind::Api(INVALID_DELIVER_SUBJECT) => Ok(()),
        result => result.map(drop),
    }
}

/// Whether reading the consumers means receiving the whole stream.
pub(crate) fn needs_snapshot(stream: &Stream) -> bool {
    stream.consumers.iter().any(|info| info.has_details() && is_in_snapshot(&stream.info, info))
}

/// Whether the stream's leader has the consumer's state in a file.
pub(crate) fn is_in_snapshot(stream: &StreamInfo, consumer: &ConsumerInfo) -> bool {
    let is_on_leader = match (&stream.cluster, &consumer.cluster) {
        (Some(stream), Some(consumer)) => consumer.includes(&stream.leader),
        (None, _) | (_, None) => true,
    };
    is_on_leader && stream.config.has_file_storage() && !consumer.config.has("mem_storage")
}

/// Combines a consumer's info with its state file. If the two do not account for the same number of
/// pending deliveries, the consumer goes back to its ack floor.
fn progress(info: &ConsumerInfo, file: Option<ConsumerFile>) -> Progress {
    let ack_floor = info.ack_floor.clone();
    let mut state =
        Progress { delivered: info.delivered.clone(), ack_floor, ..Progress::default() };
    // Use the file only if it agrees with the info. It may come from a follower that is behind.
    if let Some(file) = file.filter(|file| file.delivered.0 == info.delivered.consumer_seq) {
        state.redelivered = file.redelivered.into_iter().collect();
        let pending = |(seq, sequence, timestamp)| (seq, Pending { sequence, timestamp });
        state.pending = file.pending.into_iter().map(pending).collect();
        // The file can still list deliveries of messages that the stream has removed.
        if state.pending.len() as u64 > info.num_ack_pending {
            state.pending.retain(|seq, _| *seq > info.ack_floor.stream_seq);
        }
    }
    if state.pending.len() as u64 != info.num_ack_pending {
        state.pending.clear();
        if info.num_ack_pending > 0 {
            state.delivered = info.ack_floor.clone();
            state.redelivered.clear();
        }
    }
    state
}

/// The state files in a snapshot, by consumer, and the messages with the `wanted` sequences.
async fn read_files(
    origin: &System,
    stream: &StreamInfo,
    wanted: Option<&RoaringTreemap>,
) -> Result<(BTreeMap<String, ConsumerFile>, Vec<Message>)> {
    let invalid = |why: &str| Error::failed(format!("origin: cannot read a snapshot: {why}"));
    // The blocks have deleted messages too, so the stream's size says little about the snapshot's.
    let share = origin.reserve(stream.state.bytes.max(8 << 20)).await;
    let mut download = match Download::open(origin, stream.name(), true, Some(share)).await {
        Err(error) if error.kind == Kind::Api(SNAPSHOT_FAILED) => Err(Error::unavailable(error)),
        result => result,
    }?;
    let (mut files, mut messages, mut long_name) = (BTreeMap::new(), Vec::new(), None);
    loop {
        let block = download.take(BLOCK).await?.first_chunk().expect("a block was taken");
        let Some(header) = TarHeader::parse(block).map_err(invalid)? else {
            return Ok((files, messages));
        };
        let len = usize::try_from(header.size).ok().filter(|_| header.size <= FILE_MAX);
        let len = len.ok_or_else(|| invalid("a file is too long"))?;
        let content = &download.take(len.next_multiple_of(BLOCK)).await?[..len];
        let name = long_name.take().unwrap_or(header.name);
        let consumer = name.strip_prefix("obs/").and_then(|rest| rest.strip_suffix("/o.dat"));
        // A PAX extended header, which has the name of the next file.
        if header.kind == b'x' {
            long_name = pax_path(content);
        } else if name == "errors.txt" {
            let text = String::from_utf8_lossy(content);
            return Err(Error::unavailable(format!("origin: a snapshot broke off: {text}")));
        } else if let Some(consumer) = consumer {
            let file = ConsumerFile::parse(content).ok_or_else(|| invalid(&name))?;
            files.insert(consumer.to_owned(), file);
        } else if let Some(wanted) = wanted
            && let Some(number) =
                name.strip_prefix("msgs/").and_then(|rest| rest.strip_suffix(".blk"))
        {
            read_block(content, &format!("{}-{number}", stream.name()), wanted, &mut messages);
        }
    }
}

/// Appends the `wanted` messages of a block, up to its first corrupt record.
fn read_block(mut block: &[u8], name: &str, wanted: &RoaringTreemap, messages: &mut Vec<Message>) {
    let hasher = hasher(name);
    while let Some(record) = Record::parse_verified(block, &hasher) {
        block = &block[record.len..];
        let seq = record.seq();
        if record.is_message()
            && wanted.contains(seq)
            && messages.last().is_none_or(|last| last.seq < seq)
        {
            let (headers, payload) = record.body.split_at(record.headers().len());
            let (subject, headers, payload) =
                (record.subject.into(), headers.into(), payload.into());
            messages.push(Message { seq, time: record.time, subject, headers, payload });
        }
    }
}
