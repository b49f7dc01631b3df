//! Reads the state of the origin's consumers.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::api::{PATIENCE, System};
use crate::error::{Error, Kind, Result};
use crate::info::{Config, ConsumerInfo, Cursor};
use crate::plan::Move;
use crate::transfer::Snapshot;
use crate::{Migration, verify};

/// A consumer as a backup has it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Consumer {
    pub(crate) config: Config,
    pub(crate) state: Progress,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Progress {
    pub(crate) delivered: Cursor,
    pub(crate) ack_floor: Cursor,
    /// The unacknowledged deliveries, by stream sequence.
    pub(crate) pending: BTreeMap<u64, Pending>,
    /// The number of redeliveries, by stream sequence.
    pub(crate) redelivered: BTreeMap<u64, u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Pending {
    sequence: u64,
    timestamp: u64,
}

impl Consumer {
    /// Moves the positions up to where a new consumer would start. nats-server silently ignores
    /// a restored state that is further back.
    pub(crate) fn start_at(&mut self, first_seq: u64) {
        let state = &mut self.state;
        let floor = first_seq.max(self.config.number("opt_start_seq")).saturating_sub(1);
        state.pending.retain(|seq, _| *seq > floor);
        state.redelivered.retain(|seq, _| *seq > floor);
        let ceiling = state.pending.keys().next().map_or(u64::MAX, |first| first - 1);
        state.ack_floor.stream_seq = state.ack_floor.stream_seq.max(floor).min(ceiling);
        state.delivered.stream_seq = state.delivered.stream_seq.max(state.ack_floor.stream_seq);
    }

    /// Whether `max_deliver` may have ended some deliveries, whose messages the stream keeps.
    pub(crate) fn may_have_given_up(&self, info: &ConsumerInfo) -> bool {
        let limit = self.config.number("max_deliver");
        self.state.redelivered.is_empty() && (limit == 1 || (limit > 1 && info.num_redelivered > 0))
    }
}

/// The consumers of a stream that stands still, configured for the destination.
pub(crate) async fn read(migration: &Migration, step: &Move) -> Result<Vec<Consumer>> {
    let (origin, name) = (&migration.origin, step.name());
    if step.origin.consumers.is_empty() {
        return Ok(Vec::new());
    }
    let saved = Snapshot::open(origin, name, true).await?.consumers;
    let mut consumers = Vec::new();
    for info in step.origin.consumers.iter().filter(|info| !info.config.has("direct")) {
        let Some(mut consumer) =
            saved.iter().find(|saved| saved.config.name() == info.name).cloned()
        else {
            if info.is_transient() {
                continue;
            }
            return Err(Error::unavailable(format!("a snapshot lacks the consumer {}", info.name)));
        };
        consumer.config = migration.adapt(&info.config);
        consumer.config.set("name", &*info.name);
        let is_summary = consumer.state.pending.is_empty() && info.num_ack_pending > 0;
        let takes_acks = matches!(info.config.text("ack_policy"), "explicit" | "all");
        if is_summary && takes_acks && !info.is_transient() {
            consumer.state = probe(origin, step, &info.name).await?;
        }
        if info.config.number("max_deliver") > 1 && consumer.may_have_given_up(info) {
            migration.report.loss(name, format!("the delivery counts of {}", info.name));
        }
        consumers.push(consumer);
    }
    Ok(consumers)
}

/// Finds the pending deliveries of a consumer in a nats-server cluster, whose backups omit them.
///
/// The acknowledgement "in progress" extends the deadline of a pending delivery, which shows in
/// `delivered.last_active`, and does nothing otherwise. Bisection finds the sequences that react.
async fn probe(origin: &System, step: &Move, name: &str) -> Result<Progress> {
    let stream = step.name();
    let live = verify::sequences(origin, stream).await?;
    let start = origin.consumer(stream, name).await?;
    let range = start.ack_floor.stream_seq + 1..=start.delivered.stream_seq;
    let candidates: Vec<u64> = live.iter().filter(|seq| range.contains(seq)).collect();
    let mut found = Vec::new();
    let mut groups: Vec<&[u64]> = candidates.chunks(64).rev().collect();
    if candidates.len() as u64 == start.num_ack_pending {
        found.clone_from(&candidates);
    }
    let mut last_active = start.delivered.last_active.clone();
    while (found.len() as u64) < start.num_ack_pending
        && let Some(group) = groups.pop()
        && let Some((last, others)) = group.split_last()
    {
        let subject = |seq: &u64| format!("$JS.ACK.{stream}.{name}.1.{seq}.1.1.0");
        for seq in others {
            origin.client.publish(subject(seq), "+WPI".into()).await.map_err(Error::unavailable)?;
        }
        origin.request(&subject(last), b"+WPI".into(), PATIENCE / 6).await?;
        let now = origin.consumer(stream, name).await?.delivered;
        if now.consumer_seq != start.delivered.consumer_seq {
            let text = format!("the consumer {name} still delivers: stop its workers");
            return Err(Error::new(Kind::OriginChanged, text));
        }
        if now.last_active != last_active && others.is_empty() {
            found.push(*last);
        } else if now.last_active != last_active {
            let (low, high) = group.split_at(group.len() / 2);
            groups.extend([high, low]);
        }
        last_active = now.last_active;
    }
    // Deliveries of deleted messages are counted until their deadline, and do not matter.
    let is_complete =
        found.len() as u64 == start.num_ack_pending || !range.clone().all(|seq| live.contains(seq));
    if !is_complete || origin.consumer(stream, name).await?.ack_floor != start.ack_floor {
        return Err(Error::unavailable(format!("the pending messages of {name} are unclear")));
    }
    let numbers = start.ack_floor.consumer_seq + 1..;
    let pending = numbers.map(|sequence| Pending { sequence, timestamp: crate::now() });
    Ok(Progress {
        pending: found.into_iter().zip(pending).collect(),
        delivered: start.delivered,
        ack_floor: start.ack_floor,
        redelivered: BTreeMap::new(),
    })
}
