//! Copies a stream while it changes.
//!
//! With a live copy, most messages move while the applications run. The cutover then has little
//! left to do.
//!
//! Only a mirror can append messages with given sequences and timestamps, and the destination
//! cannot reach the origin. So the copy is restored as a mirror of a temporary stream at the
//! destination, its *feed*. For each batch of later messages, the tool restores the feed anew with
//! just that batch, and the mirror copies it from there, through a consumer with a fixed name.
//!
//! For example, the first run restores messages 1 to 1,000 as the copy. The next run finds that the
//! origin has reached 1,200. It restores 1,001 to 1,200 as the feed, waits until the copy has them,
//! reads them back, and records 1,200 as the copy's *watermark*: the sequence up to which it is
//! verified.
//!
//! If the origin stream is itself a mirror, its copy cannot have a feed, because a mirror cannot be
//! pointed at another stream later. Such a copy follows the copy of the mirrored stream instead.

use std::time::Duration;

use futures_util::future::try_join;
use futures_util::{StreamExt, TryStreamExt, stream};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::api::{PIPELINE, POLL_INTERVAL, RESPONSE_TIMEOUT, System};
use crate::consumers::{self, Consumer, Progress};
use crate::error::{Error, Result};
use crate::info::{Config, StreamInfo, StreamState};
use crate::message::Message;
use crate::phases::persist;
use crate::plan::Move;
use crate::scan::{Reader, Scan};
use crate::staging::{self, MARK, VERIFIED, feed_name};
use crate::{Migration, replay, sources, verify, whole};

/// The bytes of one feed, which are held in memory.
const FEED_BYTES: usize = 32 << 20;

/// The sequence up to which `copy` has been verified, if it is a live copy of `origin`. An
/// unfinished copy has its origin's creation time in the metadata key `MARK`.
pub(crate) fn watermark(copy: &StreamInfo, origin: &StreamInfo) -> Option<u64> {
    if copy.config.metadata(MARK) != Some(&origin.created) {
        return None;
    }
    copy.config.metadata(VERIFIED)?.parse().ok()
}

/// The configuration of the live copy. It has no limits on age or count: the tool removes messages
/// when the origin does, so that the copy has whatever the origin has.
fn config(step: &Move) -> Config {
    let mut config = staging::config(&step.target, &step.origin.info.created);
    config.remove(&["subjects", "sources", "subject_transform", "subject_delete_marker_ttl"]);
    config.remove(&["allow_atomic", "allow_batched", "discard", "discard_new_per_subject"]);
    config.remove(&["max_age", "max_msgs", "max_consumers", "consumer_limits"]);
    if config.has("mirror") {
        return config;
    }
    config.remove(&["mirror_direct"]);
    let feed = feed_name(step.name());
    let consumer = json!({"name": "feed", "deliver_subject": format!("{feed}.deliver")});
    config.set("mirror", json!({"name": feed, "consumer": consumer}));
    config
}

async fn set_watermark(migration: &Migration, step: &Move, seq: u64) -> Result<()> {
    let mut config = config(step);
    config.set_metadata(VERIFIED, &seq.to_string());
    migration.destination.update_stream(&config).await
}

/// Makes a new live copy from a snapshot.
pub(crate) async fn start(migration: &Migration, step: &Move) -> Result<()> {
    staging::remove(&migration.destination, step.name()).await?;
    if !step.target.has("mirror") {
        feed(migration, step, &[]).await?;
    }
    let mut consumers = Vec::new();
    for info in step.origin.consumers.iter().filter(|info| !info.is_transient()) {
        // The cutover positions consumers with `CONSUMER.RESET`. A consumer whose deliver policy
        // forbids that must be restored with the stream.
        if !replay::can_reset(&info.config) {
            let mut config = replay::config(&migration.adapt(&info.config));
            config.set("name", &*info.name);
            let mut floor = info.ack_floor.clone();
            if info.num_ack_pending == 0 {
                floor.clone_from(&info.delivered);
            }
            let state =
                Progress { delivered: floor.clone(), ack_floor: floor, ..Progress::default() };
            consumers.push(Consumer { config, state });
        }
    }
    let last_seq =
        whole::transfer(migration, step, &config(step), &mut consumers, &[], None).await?;
    set_watermark(migration, step, last_seq).await
}

/// Replaces the feed with a new feed that has these messages, and waits until the copy has them.
async fn feed(migration: &Migration, step: &Move, messages: &[Message]) -> Result<()> {
    let (destination, name) = (&migration.destination, feed_name(step.name()));
    let mut config = Config::of(&json!({
        "name": name,
        "subjects": [format!("{name}.feed")],
        "retention": "limits",
        "storage": step.target.get("storage"),
        "num_replicas": 1,
        "max_msg_size": -1,
    }));
    if step.target.number("max_bytes") > 0 {
        // The account may require a limit.
        let bytes: usize = messages.iter().map(|message| message.size() + 64).sum();
        config.set("max_bytes", bytes + 1024);
    }
    config.set_metadata(MARK, step.name());
    staging::restore(destination, &config, messages).await?;
    let consumer = Config::of(&json!({
        "name": "feed",
        "durable_name": "feed",
        "deliver_subject": format!("{name}.deliver"),
        "deliver_policy": "all",
        "ack_policy": "flow_control",
        "flow_control": true,
        "idle_heartbeat": 1_000_000_000,
    }));
    destination.stream(&name).await?;
    destination.put_consumer(&name, &consumer).await?;
    let last_seq = messages.last().map_or(0, |last| last.seq);
    await_sequence(destination, step, last_seq, RESPONSE_TIMEOUT / 2).await
}

/// Waits until the copy has reached `last_seq`. Fails if the copy makes no progress for `limit`.
async fn await_sequence(
    destination: &System,
    step: &Move,
    last_seq: u64,
    limit: Duration,
) -> Result<()> {
    let (mut reached, mut since) = (0, Instant::now());
    while reached < last_seq {
        let now = destination.stream(step.name()).await?.state.last_seq;
        if now > reached {
            reached = now;
            since = Instant::now();
        } else if since.elapsed() > limit {
            return Err(Error::diverged(format!("the copy stalls after sequence {reached}")));
        }
        sleep(POLL_INTERVAL / 2).await;
    }
    Ok(())
}

/// Starts to read the messages from `first` to `last`.
async fn scan<'a>(system: &'a System, name: &str, first: u64, last: u64) -> Result<Scan<'a>> {
    let info = system.stream(name).await?;
    let bytes = (last + 1).saturating_sub(first).saturating_mul(info.state.mean_size());
    let share = system.reserve(bytes.min(info.state.bytes)).await;
    Scan::open(system, &info, first..=last, share).await
}

/// Reads the rest of a scan that ends at `last`, or its next [`FEED_BYTES`]. Returns the messages
/// with the last sequence that they cover.
async fn read(scan: &mut Scan<'_>, last: u64) -> Result<(Vec<Message>, u64)> {
    let (mut messages, mut bytes) = (Vec::new(), 0);
    while let Some(message) = scan.next().await? {
        let seq = message.seq;
        bytes += message.size() + 128;
        messages.push(message.without_source_identity());
        if bytes >= FEED_BYTES {
            return Ok((messages, seq));
        }
    }
    Ok((messages, last))
}

/// Fails if the copy has one of `messages` with different contents. A missing message is noticed
/// later, when the cutover compares all sequences.
async fn read_back(destination: &System, name: &str, messages: &[Message]) -> Result<()> {
    let (Some(first), Some(last)) = (messages.first(), messages.last()) else { return Ok(()) };
    let mut scan = scan(destination, name, first.seq, last.seq).await?;
    while let Some(found) = scan.next().await? {
        let index = messages.binary_search_by_key(&found.seq, |message| message.seq);
        if index.is_ok_and(|index| messages[index].digest() != found.digest()) {
            return Err(Error::diverged(format!("message {} differs", found.seq)));
        }
    }
    Ok(())
}

/// Brings a live copy up to `state`, and verifies what it adds. Returns the number of messages.
pub(crate) async fn catch_up(
    migration: &Migration,
    step: &Move,
    state: &StreamState,
) -> Result<usize> {
    let (origin, destination, name) = (&migration.origin, &migration.destination, step.name());
    let copy = destination.find_stream(name).await?.unwrap_or_default();
    let verified = watermark(&copy, &step.origin.info).filter(|seq| *seq <= state.last_seq);
    let mut verified = verified.ok_or_else(|| Error::diverged("the origin has started over"))?;
    // Compare the origin's first message too. A memory stream that has restarted empty keeps its
    // creation time, so the check above would miss it.
    if let Some(first) = origin.next_message(name, 1).await?.filter(|first| first.seq <= verified) {
        let found = destination.message(name, first.seq).await?;
        if found.is_some_and(|found| found.digest() != first.digest()) {
            return Err(Error::diverged("the origin has started over"));
        }
    }
    // Purge the messages that the origin has removed from its front.
    if state.start() > copy.state.start() && copy.state.messages > 0 {
        let seq = state.start().min(copy.state.last_seq + 1);
        destination.apply(&format!("STREAM.PURGE.{name}"), &json!({"seq": seq})).await?;
    }
    if verified == state.last_seq {
        return Ok(0);
    }
    let (mut scan, mut count) = (scan(origin, name, verified + 1, state.last_seq).await?, 0);
    while verified < state.last_seq {
        let (mut messages, end) = read(&mut scan, state.last_seq).await?;
        let real = messages.len();
        // If the origin has deleted the last messages of the range, the copy would never reach
        // `end`, because a mirror's last sequence advances only with a message. So add a
        // placeholder, which the cutover deletes.
        if messages.last().is_none_or(|last| last.seq < end) {
            let time = messages.last().map_or_else(crate::now, |last| last.time);
            messages.push(Message {
                seq: end,
                time,
                subject: feed_name(name).into(),
                ..Message::default()
            });
        }
        if step.target.has("mirror") {
            await_sequence(destination, step, end, RESPONSE_TIMEOUT / 12).await?;
        } else {
            feed(migration, step, &messages).await?;
        }
        read_back(destination, name, &messages[..real]).await?;
        set_watermark(migration, step, end).await?;
        verified = end;
        count += real;
    }
    Ok(count)
}

/// Deletes from the copy what the origin has deleted, and checks that it has all the rest.
pub(crate) async fn reconcile(migration: &Migration, step: &Move) -> Result<()> {
    let (origin, destination, name) = (&migration.origin, &migration.destination, step.name());
    let config = &step.target;
    let ours = destination.stream(name).await?.state;
    let theirs = origin.stream(name).await?.state;
    // Skip the full comparison if the copy must have every message that the origin has, because
    // equal counts then mean equal sequences.
    //
    // A limit per subject can break that. Say the limit is 2, and both have messages 1 and 2 of a
    // subject. The origin deletes 2 and stores 3. The copy still has 2 when it gets 3, so it evicts
    // 1, which the origin keeps. That cannot happen with a limit of 1, or if deletions are denied.
    let is_superset = !config.has("allow_msg_ttl")
        && !config.has("mirror")
        && (config.has("deny_delete") || config.number("max_msgs_per_subject") <= 1);
    let summary = |state: &StreamState| (state.start(), state.last_seq, state.messages);
    if is_superset && summary(&ours) == summary(&theirs) {
        return Ok(());
    }
    let present = verify::sequences(destination, name).await?;
    let wanted = verify::sequences(origin, name).await?;
    for seq in (&wanted - &present).iter().take_while(|seq| *seq <= ours.last_seq) {
        let message = origin.message(name, seq).await?;
        if message.is_some_and(|message| !verify::may_expire(&message, &self::config(step))) {
            return Err(Error::diverged(format!("message {seq} is missing")));
        }
    }
    let start = wanted.min().unwrap_or(u64::MAX).min(ours.last_seq + 1);
    let mut extra = present - wanted;
    if extra.remove_range(..start) > 0 {
        destination.apply(&format!("STREAM.PURGE.{name}"), &json!({"seq": start})).await?;
    }
    // A deletion costs about as much as copying ten messages, so with this many deletions it is
    // faster to copy the stream anew.
    if extra.len() > 10_000 + theirs.messages / 10 {
        return Err(Error::diverged("the origin has deleted much of it"));
    }
    let deletions = stream::iter(extra).map(|seq| destination.delete_message(name, seq));
    deletions.buffer_unordered(PIPELINE).try_collect().await
}

/// Completes the live copy of a stream that no longer changes.
pub(crate) async fn finish(migration: &Migration, step: &Move) -> Result<verify::Copied> {
    let (destination, name, info) = (&migration.destination, step.name(), &step.origin.info);
    let messages = async {
        catch_up(migration, step, &info.state).await?;
        reconcile(migration, step).await?;
        check_positions(destination, step).await
    };
    let ((), (mut consumers, _)) =
        try_join(messages, consumers::read(migration, step, false)).await?;
    // Wait for all replicas first, because a consumer's leader counts the messages of its own
    // replica.
    let last_seq = staging::await_replicas(destination, name).await?.state.last_seq;
    for info in step.origin.consumers.iter().filter(|info| info.is_transient()) {
        consumers.retain(|consumer| consumer.config.name() != info.name);
        migration.report.note(name, "clients must create their ephemeral consumers again");
    }
    for old in destination.consumers(name).await? {
        let is_wanted = consumers.iter().any(|consumer| consumer.config.name() == old.name);
        // A `direct` consumer is the server's own, through which a mirror or source reads.
        if !is_wanted && !old.config.has("direct") {
            destination.delete_consumer(name, &old.name).await?;
        }
    }
    for consumer in &mut consumers {
        consumer.start_at(info.state.start());
        if consumer.config.number("max_deliver") > 1 && !consumer.state.redelivered.is_empty() {
            consumers::report_counts(migration, step, consumer.config.name());
        }
    }
    let replays = stream::iter(&consumers).map(|consumer| {
        // A replay recreates a consumer's state at the destination. An election can interrupt it,
        // so `persist` retries the replay instead of copying the whole stream again.
        persist(migration, name, async || replay::establish(destination, name, consumer).await)
    });
    replays.buffer_unordered(8).try_collect::<()>().await?;
    let copied = verify::Copied { last_seq, consumers };
    verify::state(migration, step, &copied).await?;
    Ok(copied)
}

/// Checks that the copy still has the last message from each stream that it sources.
///
/// A server resumes sourcing after the sequence in that message's `Nats-Stream-Source` header. If
/// the message is gone, a newly restored stream can be given a substitute, but a live copy cannot.
async fn check_positions(destination: &System, step: &Move) -> Result<()> {
    /// How many of the newest messages are searched one by one. For a source that has been idle for
    /// longer, the whole copy is read.
    const RECENT: usize = 256;
    let (name, origin, wanted) = (step.name(), &step.origin.info, &step.positions.seqs);
    let mut found = std::collections::BTreeMap::new();
    for seq in (origin.state.start()..=origin.state.last_seq).rev().take(RECENT) {
        if wanted.keys().all(|key| found.contains_key(key)) {
            break;
        }
        if let Some((key, seq)) =
            destination.message(name, seq).await?.as_ref().and_then(sources::read)
        {
            found.entry(key).or_insert(seq);
        }
    }
    if !wanted.keys().all(|key| found.contains_key(key)) {
        let mut reader =
            Reader::without_payloads(destination, &destination.stream(name).await?).await?;
        while let Some(message) = reader.next().await? {
            found.extend(sources::read(&message));
        }
    }
    if step.positions.unrecorded(|key| found.get(key).copied().unwrap_or(0)).is_empty() {
        return Ok(());
    }
    Err(Error::diverged("the last message of a source has been removed"))
}
