//! Compares a copy with its origin.
//!
//! A `Move`, here called `step`, is the plan for one stream, and its `target` is the configuration
//! that the copy gets in the end. A *transient* consumer, such as an ordered consumer, ends with
//! its client, and is not compared.
//!
//! There are three comparisons. `Manifest` records a digest of each message as it is read from the
//! origin, and checks the copy against those digests. `compare_sequences` checks that both sides
//! have the same set of sequences. `compare_consumers` checks each consumer's position and pending
//! messages.
//!
//! Both systems keep running, so not every difference is an error. A message may be missing on
//! either side if it may have expired, if its work queue or interest stream no longer needs it, or
//! if a newer message may have displaced it.

use futures_util::{StreamExt, TryStreamExt, stream};
use jiff::SignedDuration;
use roaring::RoaringTreemap;
use tokio::time::{Instant, sleep};

use crate::api::{PIPELINE, POLL_INTERVAL, RESPONSE_TIMEOUT, System};
use crate::consumers::Consumer;
use crate::error::{Error, Kind, Result};
use crate::info::{Config, ConsumerInfo, StreamInfo, StreamState, nanos};
use crate::message::Message;
use crate::plan::{Method, Move, Stream};
use crate::scan::{self, Reader};
use crate::transfer::Snapshot;
use crate::{Migration, pending, staging};

/// What a complete copy has, and must still have once it has been opened for applications.
pub(crate) struct Copied {
    pub(crate) last_seq: u64,
    pub(crate) consumers: Vec<Consumer>,
}

/// Whether a message may have expired by now, allowing for a difference between the clocks.
pub(crate) fn may_expire(message: &Message, config: &Config) -> bool {
    expiry(message, config) <= crate::now()
}

/// The earliest date at which a server may remove a message because of its age.
fn expiry(message: &Message, config: &Config) -> u64 {
    const SKEW: u64 = 10_000_000_000;
    // A schedule is replaced or removed when it fires.
    if message.header("Nats-Schedule").is_some() && config.has("allow_msg_schedules") {
        return 0;
    }
    let header = message.header("Nats-TTL");
    // Such a message is exempt from `max_age` too, even in a stream without `allow_msg_ttl`.
    if header.is_some_and(|ttl| ttl.eq_ignore_ascii_case("never")) {
        return u64::MAX;
    }
    let ttl = header.map(ttl_nanos);
    let max_age = Some(config.number("max_age")).filter(|age| *age > 0);
    let age = ttl.into_iter().chain(max_age).min();
    age.map_or(u64::MAX, |age| message.time.saturating_add(age).saturating_sub(SKEW))
}

/// The value of a `Nats-TTL` header: seconds or a duration. Anything else counts as elapsed.
fn ttl_nanos(text: &str) -> u64 {
    let seconds = text.parse().or_else(|_| text.parse().map(|ttl: SignedDuration| ttl.as_secs()));
    u64::try_from(seconds.unwrap_or(0)).unwrap_or(0).saturating_mul(1_000_000_000)
}

/// The digests of the messages that were read from the origin. It takes 24 bytes per message.
#[derive(Default)]
pub(crate) struct Manifest {
    entries: Vec<Expected>,
    /// Whether a message has an id that is still in the duplicate window.
    pub(crate) has_recent_ids: bool,
}

struct Expected {
    seq: u64,
    digest: u64,
    /// The earliest time at which the destination may remove the message.
    expiry: u64,
}

impl Manifest {
    pub(crate) fn add(&mut self, message: &Message, config: &Config) {
        let expiry = expiry(message, config);
        self.entries.push(Expected { seq: message.seq, digest: message.digest(), expiry });
        let window = config.number("duplicate_window");
        self.has_recent_ids |= message.header("Nats-Msg-Id").is_some()
            && message.time.saturating_add(window) > crate::now();
    }

    /// Adds a message that the destination may remove at any time.
    pub(crate) fn add_removable(&mut self, message: &Message) {
        self.entries.push(Expected { seq: message.seq, digest: message.digest(), expiry: 0 });
    }

    /// Reads the copy back, and compares it up to `last_seq`.
    pub(crate) async fn check(
        self,
        migration: &Migration,
        step: &Move,
        last_seq: u64,
    ) -> Result<()> {
        let (destination, name) = (&migration.destination, step.name());
        let share = destination
            .reserve(staging::await_replicas(destination, name).await?.state.bytes)
            .await;
        let mut snapshot = Snapshot::open(destination, name, false, Some(share)).await?;
        let mut entries = self.entries.into_iter().peekable();
        let mut missing = Vec::new();
        while let Some(message) = snapshot.next().await? {
            migration.report.advance(message.size());
            missing.extend(std::iter::from_fn(|| entries.next_if(|entry| entry.seq < message.seq)));
            let digest = entries.next().map(|entry| entry.digest);
            if message.seq <= last_seq && digest != Some(message.digest()) {
                return Err(Error::diverged(format!("message {} differs", message.seq)));
            }
        }
        let now = crate::now();
        // An absent message is lost, unless it may have expired, or newer messages may have pushed
        // it out of the copy.
        let has_grown = snapshot.state.last_seq > last_seq && may_displace(step);
        let lost = missing.into_iter().chain(entries).find(|entry| entry.expiry > now);
        if !has_grown && let Some(Expected { seq, .. }) = lost {
            return Err(Error::diverged(format!("message {seq} is missing")));
        }
        if snapshot.state.last_seq < last_seq {
            return Err(Error::diverged("the copy ends too early"));
        }
        Ok(())
    }
}

/// Whether a copy of the stream may gain messages before any application uses it.
///
/// Such messages are advisories, or come from schedules or delete markers, or from a link that
/// lags, has failed or is external, and so may have more to fetch.
pub(crate) fn may_grow(origin: &StreamInfo) -> bool {
    origin.config.generates_messages()
        || origin.links().any(|link| link.has("lag") || link.has("error") || link.has("external"))
}

/// Whether the copy may lose old messages, because a schedule or a lagging source adds new messages
/// that displace them.
fn may_displace(step: &Move) -> bool {
    may_grow(&step.origin.info)
        && (step.target.has_size_limit() || step.target.has("allow_rollup_hdrs"))
}

/// The sequences that have a message.
pub(crate) async fn sequences(system: &System, name: &str) -> Result<RoaringTreemap> {
    let (info, listed) = scan::list(system, name).await?;
    if let Some(seqs) = listed {
        return Ok(seqs);
    }
    let (mut reader, mut seqs) =
        (Reader::without_payloads(system, &info).await?, RoaringTreemap::new());
    while let Some(message) = reader.next().await? {
        seqs.insert(message.seq);
    }
    Ok(seqs)
}

/// Whether two consumers have the same messages left to deliver. Their positions may differ by
/// deleted sequences.
fn has_same_position(copy: &ConsumerInfo, origin: &ConsumerInfo) -> bool {
    copy.delivered.stream_seq == origin.delivered.stream_seq
        || (copy.num_pending == origin.num_pending
            && crate::replay::counts_messages(&origin.config))
}

/// Waits until the copy has the origin's sequences on all replicas, and until each consumer that is
/// not transient has the state that was read from the origin. Digests were compared before.
pub(crate) async fn state(migration: &Migration, step: &Move, copied: &Copied) -> Result<()> {
    staging::await_replicas(&migration.destination, step.name()).await?;
    let deadline = Instant::now() + RESPONSE_TIMEOUT / 3;
    loop {
        let compared = async {
            compare_consumers(migration, step, &copied.consumers).await?;
            compare_sequences(migration, step, copied).await
        };
        match compared.await {
            // A cluster elects the leaders of restored consumers after it has responded.
            Err(error)
                if matches!(error.kind, Kind::Diverged | Kind::Unavailable)
                    && Instant::now() < deadline =>
            {
                sleep(2 * POLL_INTERVAL).await;
            }
            result => return result,
        }
    }
}

/// Fails if only one side has a message, unless that message may have expired, or been consumed or
/// displaced.
async fn compare_sequences(migration: &Migration, step: &Move, copied: &Copied) -> Result<()> {
    let (origin, destination, name) = (&migration.origin, &migration.destination, step.name());
    let ours = destination.stream(name).await?.state;
    let theirs = origin.stream(name).await?.state;
    if ours.last_seq < copied.last_seq {
        return Err(Error::diverged("the copy ends too early"));
    }
    let summary = |state: &StreamState| (state.start(), state.last_seq, state.messages);
    let keeps_all = step.target.has_limits_retention();
    // Either side may have generated messages since.
    let has_grown = ours.last_seq.max(theirs.last_seq) > copied.last_seq && may_displace(step);
    // Skip a stream with very many deleted sequences if the totals agree. Listing them would
    // prolong the applications' downtime, and they were compared when the copy was read back.
    let is_too_long = ours.holes() > origin.listed_max(&theirs).min(100_000)
        && summary(&ours) == summary(&theirs);
    if keeps_all && (has_grown || is_too_long) {
        return Ok(());
    }
    let present = sequences(destination, name).await?;
    let mut different = &present ^ sequences(origin, name).await?;
    // Ignore what either side has stored since the plan read the origin's state.
    different.remove_range(step.origin.info.state.last_seq + 1..);
    let checks = stream::iter(different).map(|seq| {
        let is_extra = present.contains(seq);
        async move {
            let holder = if is_extra { destination } else { origin };
            let Some(message) = holder.message(name, seq).await? else { return Ok(()) };
            if may_expire(&message, &step.target)
                || is_consumed(&message, step, &copied.consumers)
                || has_grown
            {
                return Ok(());
            }
            let how = if is_extra { "is gone at the origin" } else { "is missing" };
            Err(Error::diverged(format!("message {seq} {how}")))
        }
    });
    let lanes = usize::try_from((1 << 20) / theirs.mean_size().max(1)).unwrap_or(PIPELINE);
    checks.buffer_unordered(lanes.clamp(1, PIPELINE)).try_collect().await
}

/// Whether a work queue or an interest stream no longer needs a message. nats-server may keep such
/// a message for minutes.
///
/// The consumers of mirrors and sources (`is_flow_controlled`) do not count here. Their positions
/// are checked with the streams that they feed.
fn is_consumed(message: &Message, step: &Move, consumers: &[Consumer]) -> bool {
    let mut readers =
        consumers.iter().filter(|consumer| consumer.config.accepts(&message.subject)).peekable();
    // A work queue keeps a message that no consumer matches, whereas an interest stream drops it.
    let is_unread_job = step.target.text("retention") == "workqueue" && readers.peek().is_none();
    let is_transient = |consumer: &Consumer| {
        let mut infos = step.origin.consumers.iter();
        infos.any(|info| info.name == consumer.config.name() && info.is_transient())
    };
    !step.target.has_limits_retention()
        && !is_unread_job
        && readers.all(|consumer| {
            consumer.has_finished(message.seq)
                || consumer.config.is_flow_controlled()
                || is_transient(consumer)
        })
}

/// Fails unless each consumer that is not transient has a copy with the position and the pending
/// messages in `read`. Settings that a copy lacks are reported as losses.
async fn compare_consumers(migration: &Migration, step: &Move, read: &[Consumer]) -> Result<()> {
    let (destination, stream) = (&migration.destination, step.name());
    let mut with_pending = Vec::new();
    for origin in step.origin.consumers.iter().filter(|origin| !origin.is_transient()) {
        let name = &origin.name;
        let wanted = read.iter().find(|wanted| wanted.config.name() == name);
        let wanted = wanted.expect("every lasting consumer was read");
        let Some(copy) = destination.find_consumer(stream, name).await? else {
            // A mirror or source has created this consumer, and replaces it with another if the
            // account has a different name at the destination. So it may be gone once the copy is
            // open, and no longer marked as unfinished.
            if origin.is_sourcing() && !staging::is_marked(&destination.stream(stream).await?) {
                continue;
            }
            return Err(Error::diverged(format!("the consumer {name} is missing")));
        };
        if step.target.number("num_replicas") > 1 && !copy.is_replicated() {
            return Err(Error::unavailable(format!("the consumer {name} lacks a replica")));
        }
        for key in wanted.config.missing_in(&copy.config) {
            // A source chooses a new deliver subject and start whenever it connects.
            if !origin.is_sourcing() {
                migration.report.loss(stream, format!("the setting {key} of {name}"));
            }
        }
        // This consumer feeds a mirror or source, so the servers at the destination advance it
        // themselves, and its position may differ.
        if copy.config.is_flow_controlled() {
            continue;
        }
        let (position, expected) = (copy.delivered.stream_seq, wanted.state.delivered.stream_seq);
        if position != expected && !has_same_position(&copy, origin) {
            let text = format!("the consumer {name} is at {position} instead of {expected}");
            return Err(Error::diverged(text));
        }
        if copy.num_ack_pending > 0 || !wanted.state.pending.is_empty() {
            with_pending.push((wanted, copy));
        }
    }
    if with_pending.is_empty() {
        return Ok(());
    }
    // Consumer info only counts the pending messages. A backup of the copy says which they are.
    let share = destination.reserve(256 << 10).await;
    let saved = std::mem::take(
        &mut Snapshot::open(destination, stream, true, Some(share)).await?.consumers,
    );
    let saved: Vec<_> = saved.into_iter().map(Consumer::into_exact).collect();
    // This is read last, so that a delivery which has expired meanwhile is not missed.
    let present = sequences(destination, stream).await?;
    for (wanted, copy) in with_pending {
        let existing = |consumer: &Consumer| -> RoaringTreemap {
            consumer.state.pending.keys().filter(|seq| present.contains(**seq)).collect()
        };
        let (name, expected) = (&copy.name, existing(wanted));
        let saved = saved.iter().find(|saved| saved.config.name() == name);
        let is_same = match saved.filter(|saved| !saved.state.pending.is_empty()) {
            Some(saved) => existing(saved) == expected,
            // The backup of a nats-server cluster may omit them, so probe for them with NAKs.
            None if copy.num_ack_pending > 0 && destination.is_nats_server() => {
                let delay = |seq| wanted.postponed_for(seq);
                let found = pending::find(destination, stream, &copy, &present, delay).await?;
                found & &present == expected
            }
            None => copy.num_ack_pending == expected.len(),
        };
        if !is_same {
            return Err(Error::diverged(format!(
                "the {} pending messages of {name} are not the origin's {}",
                copy.num_ack_pending,
                expected.len()
            )));
        }
    }
    Ok(())
}

/// The sequence up to which the stream of `step` has copied `upstream` at the origin. `None` unless
/// `upstream` is a work queue or an interest stream, which removes what has been copied.
fn position_in(step: &Move, upstream: &Move) -> Option<u64> {
    if upstream.target.has_limits_retention() {
        return None;
    }
    let info = &step.origin.info;
    let links = info.links().filter(|link| link.name() == upstream.name() && !link.has("external"));
    let position = |link: &Config| match info.mirror {
        Some(_) => info.state.last_seq,
        None => link.number("seq"),
    };
    links.map(position).min()
}

/// Fails if a stream that has already moved lacks a message that another stream has yet to copy
/// from it.
pub(crate) async fn upstreams(migration: &Migration, moves: &[Move]) -> Result<()> {
    for step in moves.iter().filter(|step| step.method != Method::Done) {
        for opened in moves.iter().filter(|other| other.method == Method::Done) {
            upstream(migration, step, opened).await?;
        }
    }
    Ok(())
}

/// Fails if `opened`, the copy of a work queue or interest stream that an earlier run has opened,
/// lacks a message that `step` has yet to take from it.
///
/// For example, `step` has copied the work queue up to 10 at the origin. An earlier attempt's copy
/// of `step` took 11 from `opened`, which removed it. That copy was then deleted, so the
/// destination no longer has message 11 anywhere.
async fn upstream(migration: &Migration, step: &Move, opened: &Move) -> Result<()> {
    let name = opened.name();
    let Some(position) = position_in(step, opened) else { return Ok(()) };
    let mut missing =
        sequences(&migration.origin, name).await? - sequences(&migration.destination, name).await?;
    missing.remove_range(..=position);
    for seq in missing {
        let Some(message) = migration.origin.message(name, seq).await? else { continue };
        let mut upstreams = step.target.upstreams();
        if !may_expire(&message, &opened.target)
            && upstreams.any(|link| link.name() == name && link.accepts(&message.subject))
        {
            return Err(Error::failed(format!(
                "{name} has moved already, and no longer has message {seq}, which {} needs. Unless \
                 an application has used {name} already, delete it at the destination and run this \
                 again",
                step.name()
            )));
        }
    }
    Ok(())
}

/// Whether a stream at the destination that is not [marked as unfinished](staging::MARK) looks like
/// a finished copy that has not been used since.
///
/// The cutover then checks its [`state`], as for any other copy.
pub(crate) async fn is_finished(
    migration: &Migration,
    origin: &Stream,
    target: &Config,
    copy: &StreamInfo,
) -> Result<bool> {
    let (state, name) = (&origin.info.state, target.name());
    // To restore the position of a source, the tool may have stored and deleted one message in the
    // copy (see `crate::sources`). Each such message has taken a sequence.
    let ends = state.last_seq..=state.last_seq + target.sources().count() as u64;
    // The two sides need not remove consumed messages at the same time.
    let may_shrink =
        target.expires_messages() || !target.has_limits_retention() || target.records_events();
    if !target.missing_in(&copy.config).is_empty()
        || !(ends.contains(&copy.state.last_seq) || target.generates_messages())
        || !(copy.state.messages == state.messages || may_shrink)
    {
        return Ok(false);
    }
    // Compare the first and the last message as a sample.
    for seq in [state.first_seq, state.last_seq] {
        // Each side has stored advisories of its own since the copy was made.
        let is_later = |message: &Message| {
            target.records_events() && Some(message.time) > nanos(&copy.created)
        };
        if let Some(message) = migration.origin.next_message(name, seq).await?
            && !is_later(&message)
        {
            let found = migration.destination.message(name, message.seq).await?;
            if !found.map_or_else(
                || {
                    may_expire(&message, target)
                        || !target.has_limits_retention()
                        || target.records_events()
                },
                |found| found.digest() == message.digest(),
            ) {
                return Ok(false);
            }
        }
    }
    // Each consumer must have a copy. Unless messages expire, which can change a consumer on either
    // side, the copy must have the same position and number of pending messages. It may have fewer
    // pending if the origin has deleted messages (`messages < last_seq`), because a pending message
    // may be among those.
    let copies = migration.destination.consumers(name).await?;
    let lasting = origin.consumers.iter().filter(|consumer| !consumer.is_transient());
    Ok(lasting.filter(|consumer| !consumer.is_sourcing()).all(|consumer| {
        copies.iter().any(|copy| {
            copy.name == consumer.name
                && (target.expires_messages()
                    || (has_same_position(copy, consumer)
                        && (copy.num_ack_pending == consumer.num_ack_pending
                            || (copy.num_ack_pending < consumer.num_ack_pending
                                && state.messages < state.last_seq))))
        })
    }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_message_with_a_ttl_must_be_present_until_that_has_elapsed() {
        const SECOND: u64 = 1_000_000_000;
        for (ttl, max_age, seconds) in [
            ("3600", 0, 3600),
            ("1h0m0s", 0, 3600),
            ("1m30.5s", 0, 90),
            ("1h", 60, 60),
            ("x", 0, 0),
        ] {
            let message = Message {
                seq: 1,
                time: 10 * SECOND,
                subject: "a".into(),
                headers: format!("NATS/1.0\r\nNats-TTL: {ttl}\r\n\r\n").into_bytes(),
                payload: Vec::new(),
            };
            let config = serde_json::from_value(json!({"max_age": max_age * SECOND})).unwrap();
            assert_eq!(expiry(&message, &config), seconds * SECOND, "{ttl}");
        }
    }

    #[test]
    fn a_message_that_never_expires_must_be_present_beyond_max_age() {
        let headers = b"NATS/1.0\r\nNats-TTL: Never\r\n\r\n".to_vec();
        let message =
            Message { seq: 1, time: 1, subject: "a".into(), headers, payload: Vec::new() };
        for allows_ttl in [true, false] {
            let config = json!({"max_age": 1, "allow_msg_ttl": allows_ttl});
            assert!(!may_expire(&message, &serde_json::from_value(config).unwrap()));
        }
    }
}
