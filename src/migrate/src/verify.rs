//! Compares a copy with its origin.

use roaring::RoaringTreemap;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::api::{PATIENCE, POLL_INTERVAL, System};
use crate::consumers::Consumer;
use crate::error::{Error, Result};
use crate::info::{Config, ConsumerInfo, StreamInfo};
use crate::message::Message;
use crate::plan::{Move, Stream};
use crate::transfer::Snapshot;
use crate::{Migration, staging};

/// What a complete copy has, and must still have once it is open.
pub(crate) struct Copied {
    pub(crate) last_seq: u64,
    pub(crate) consumers: Vec<Consumer>,
}

/// Whether a message may have expired by now, allowing for a difference between the clocks.
pub(crate) fn may_expire(message: &Message, config: &Config) -> bool {
    expiry(message, config) <= crate::now()
}

fn expiry(message: &Message, config: &Config) -> u64 {
    const SKEW: u64 = 10_000_000_000;
    let ttl = message.header("Nats-TTL").filter(|ttl| *ttl != "never");
    let schedule = message.header("Nats-Schedule").filter(|_| config.has("allow_msg_schedules"));
    match config.number("max_age") {
        _ if ttl.or(schedule).is_some() => 0,
        0 => u64::MAX,
        age => message.time.saturating_add(age).saturating_sub(SKEW),
    }
}

/// The digests of the messages that were read from the origin, in 24 bytes each.
#[derive(Default)]
pub(crate) struct Manifest {
    /// The sequence, digest and earliest expiry of each message.
    entries: Vec<(u64, u64, u64)>,
    /// Whether a message has an id that is still in the duplicate window.
    has_recent_ids: bool,
}

impl Manifest {
    pub(crate) fn add(&mut self, message: &Message, config: &Config) {
        self.entries.push((message.seq, message.digest(), expiry(message, config)));
        let window = config.number("duplicate_window");
        self.has_recent_ids |= message.header("Nats-Msg-Id").is_some()
            && message.time.saturating_add(window) > crate::now();
    }

    /// Reads the copy back, and compares it up to `last_seq`.
    pub(crate) async fn check(
        self,
        migration: &Migration,
        step: &Move,
        last_seq: u64,
    ) -> Result<()> {
        let (destination, name) = (&migration.destination, step.name());
        let copy = staging::await_replicas(destination, name).await?;
        let mut snapshot = Snapshot::open(destination, name, false).await?;
        let mut entries = self.entries.into_iter().peekable();
        let mut missing = Vec::new();
        while let Some(message) = snapshot.next().await? {
            migration.report.advance(message.size());
            missing.extend(std::iter::from_fn(|| entries.next_if(|entry| entry.0 < message.seq)));
            let digest = entries.next().map(|(_, digest, _)| digest);
            if message.seq <= last_seq && digest != Some(message.digest()) {
                return Err(Error::diverged(format!("message {} differs", message.seq)));
            }
        }
        let now = crate::now();
        // What a schedule or a lagging source adds to the copy may displace older messages.
        let has_grown = snapshot.state.last_seq > last_seq && may_grow(&step.origin.info);
        let lost = missing.into_iter().chain(entries).find(|(_, _, expiry)| *expiry > now);
        if let Some((seq, ..)) = lost.filter(|_| !has_grown) {
            return Err(Error::diverged(format!("message {seq} is missing")));
        }
        if snapshot.state.last_seq < last_seq {
            return Err(Error::diverged("the copy ends too early"));
        }
        // nats-server does not learn message ids from a restore, but its followers do, unless
        // the stream is a mirror. A new leader may not know all consumers yet, so one is elected
        // only where they do not decide which messages are kept.
        if self.has_recent_ids && destination.is_nats_server() {
            if copy.config.number("num_replicas") > 1
                && !copy.config.has("mirror")
                && step.target.has_limits_retention()
            {
                let call = format!("STREAM.LEADER.STEPDOWN.{name}");
                // A repeated request could hand the stream back to its first leader.
                destination.call_once::<Value>(&call, &json!({}), PATIENCE / 6).await?;
                staging::await_replicas(destination, name).await?;
            } else if !step.target.has("mirror") {
                let text = "nats-server recognizes its recent message ids only after a restart";
                migration.report.note(name, text);
            }
        }
        Ok(())
    }
}

/// Whether a copy of the stream may gain messages before any application uses it.
pub(crate) fn may_grow(origin: &StreamInfo) -> bool {
    origin.config.generates_messages()
        || origin.links().any(|link| link.has("lag") || link.has("error") || link.has("external"))
}

/// The sequences that have a message.
pub(crate) async fn sequences(system: &System, name: &str) -> Result<RoaringTreemap> {
    /// A longer list makes a response too large for a server.
    const LISTED_MAX: u64 = 1_000_000;
    let mut state = system.stream(name).await?.state;
    if (1..=LISTED_MAX).contains(&state.holes()) {
        let (call, body) = (format!("STREAM.INFO.{name}"), json!({"deleted_details": true}));
        state = system.call::<StreamInfo>(&call, &body).await?.state;
    }
    let mut seqs = RoaringTreemap::new();
    if state.holes() <= LISTED_MAX {
        seqs.insert_range(state.start()..state.last_seq + 1);
        seqs -= state.deleted.iter().collect::<RoaringTreemap>();
    }
    if seqs.len() != state.messages {
        seqs.clear();
        let mut snapshot = Snapshot::open(system, name, false).await?;
        while let Some(message) = snapshot.next().await? {
            seqs.insert(message.seq);
        }
    }
    Ok(seqs)
}

/// Whether the same messages lie ahead. The sequences may differ where messages were deleted.
fn has_same_position(copy: &ConsumerInfo, origin: &ConsumerInfo) -> bool {
    copy.delivered.stream_seq == origin.delivered.stream_seq
        || (copy.num_pending == origin.num_pending
            && crate::replay::counts_messages(&origin.config))
}

/// Waits until the copy has each lasting consumer, in the state that was read from the origin.
pub(crate) async fn consumers(migration: &Migration, step: &Move, read: &[Consumer]) -> Result<()> {
    let (stream, deadline) = (step.name(), Instant::now() + PATIENCE / 3);
    // The servers at the destination move these consumers themselves.
    let is_sourcing = |config: &Config| config.text("ack_policy") == "flow_control";
    for origin in step.origin.consumers.iter().filter(|origin| !origin.is_transient()) {
        let name = &origin.name;
        let Some(wanted) = read.iter().find(|wanted| wanted.config.name() == name) else {
            continue;
        };
        let copy = loop {
            let copy = migration.destination.find_consumer(stream, name).await?.filter(|copy| {
                let pending = wanted.state.pending.len() as u64;
                let has_position = copy.delivered.stream_seq == wanted.state.delivered.stream_seq
                    || has_same_position(copy, origin);
                let has_pending = copy.num_ack_pending == pending
                    || (copy.num_ack_pending < pending && step.target.expires_messages());
                (has_position && has_pending) || is_sourcing(&copy.config)
            });
            match copy {
                Some(copy) => break copy,
                None if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
                None => return Err(Error::diverged(format!("the consumer {name} differs"))),
            }
        };
        for key in wanted.config.missing_in(&copy.config) {
            migration.report.loss(stream, format!("the setting {key} of {name}"));
        }
    }
    Ok(())
}

/// Whether a stream without the mark is a finished copy, to which nothing has happened since.
pub(crate) async fn is_finished(
    migration: &Migration,
    origin: &Stream,
    target: &Config,
    copy: &StreamInfo,
) -> Result<bool> {
    let (state, name) = (&origin.info.state, target.name());
    // Each bookmark may have taken a new sequence.
    let ends = state.last_seq..=state.last_seq + target.sources().count() as u64;
    if !target.missing_in(&copy.config).is_empty()
        || !(ends.contains(&copy.state.last_seq) || target.generates_messages())
        || !(copy.state.messages == state.messages || target.expires_messages())
    {
        return Ok(false);
    }
    for seq in [state.first_seq, state.last_seq] {
        if let Some(message) = migration.origin.next_message(name, seq).await? {
            let found = migration.destination.message(name, message.seq).await?;
            if !found.map_or_else(
                || may_expire(&message, target),
                |found| found.digest() == message.digest(),
            ) {
                return Ok(false);
            }
        }
    }
    let copies = migration.destination.consumers(name).await?;
    let lasting = origin.consumers.iter().filter(|consumer| !consumer.is_transient());
    Ok(lasting.filter(|consumer| !consumer.config.has("sourcing")).all(|consumer| {
        copies.iter().any(|copy| {
            copy.name == consumer.name
                && (target.expires_messages()
                    || (has_same_position(copy, consumer)
                        && (copy.num_ack_pending == consumer.num_ack_pending
                            || (copy.num_ack_pending < consumer.num_ack_pending
                                && state.holes() > 0
                                && target.has_limits_retention()))))
        })
    }))
}
