//! Reads the state of the origin's consumers, and cleans up after the consumers of mirrors and
//! sources.
//!
//! A *job* is a message of a work queue, or a delivery that a worker has yet to acknowledge.
//!
//! A consumer's info has its positions, but does not say which messages are pending. Those come
//! from a snapshot of the stream. Where the snapshot omits them, as in a nats-server cluster, the
//! cutover *probes* the consumer instead, which needs the operator's consent.
//!
//! When a stream mirrors or sources an interest stream or a work queue, it has a durable *sourcing
//! consumer* on that upstream, which is restored like any other consumer. At the destination, the
//! mirror or source either *claims* that consumer by using it, or creates a consumer with another
//! name. In the second case the restored consumer must be deleted, or it would retain messages for
//! ever.
//!
//! A `step` is the move of one stream.

use std::collections::BTreeMap;

use futures_util::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::api::System;
use crate::error::{Error, Result};
use crate::info::{Config, ConsumerInfo, Cursor, StreamInfo};
use crate::message::Message;
use crate::plan::{Method, Move, Stream};
use crate::scan::{Kept, Reader};
use crate::transfer::Snapshot;
use crate::{Migration, legacy, pending, verify};

/// The deliver subject with which the consumer of a mirror or source is restored. A mirror or
/// source sets a new subject whenever it connects, so a consumer that still has this subject has
/// not been claimed.
const UNCLAIMED: &str = "$JS.S.unclaimed";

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
    /// A consumer with `ringmesh.order_by` delivers the messages of each key one at a time. These
    /// are the keys whose messages it has passed over, to deliver them later.
    #[serde(rename = "ringmesh_backlogs", skip_serializing_if = "Vec::is_empty")]
    pub(crate) backlogs: Vec<Value>,
    /// The real state of a consumer that has `backlogs`. The other fields then describe it as of
    /// its ack floor, which is all that nats-server can restore.
    #[serde(rename = "ringmesh_exact", skip_serializing)]
    pub(crate) exact: Option<Box<Self>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub(crate) struct Pending {
    pub(crate) sequence: u64,
    /// When the ack wait began. A NAK delay moves this so that the wait ends with the delay.
    pub(crate) timestamp: u64,
}

impl Consumer {
    /// Uses the state that only Ringmesh can restore, if there is one.
    pub(crate) fn into_exact(mut self) -> Self {
        if let Some(exact) = self.state.exact.take() {
            self.state = *exact;
        }
        self
    }

    /// The nanoseconds until a pending message is redelivered. `None` unless a NAK or `backoff` has
    /// made that wait longer than the `ack_wait` of a new delivery.
    pub(crate) fn postponed_for(&self, seq: u64) -> Option<u64> {
        let ack_wait = self.config.number("ack_wait");
        let redeliveries = self.state.redelivered.get(&seq).copied().unwrap_or(0);
        let steps = self.config.get("backoff").as_array().into_iter().flatten();
        let reached = steps.zip(0..=redeliveries).last();
        let wait = reached.and_then(|(step, _)| step.as_u64()).unwrap_or(ack_wait);
        let due = self.state.pending.get(&seq)?.timestamp.saturating_add(wait);
        Some(due.saturating_sub(crate::now())).filter(|delay| *delay > ack_wait)
    }

    /// Moves the positions up to where a new consumer would start. nats-server silently ignores
    /// a restored state that is further back.
    pub(crate) fn start_at(&mut self, first_seq: u64) {
        let state = &mut self.state;
        let floor = first_seq.max(self.config.number("opt_start_seq")).saturating_sub(1);
        state.pending.retain(|seq, _| *seq > floor);
        state.redelivered.retain(|seq, _| *seq > floor);
        // The ack floor must stay below the first pending message.
        let ceiling = state.pending.keys().next().map_or(u64::MAX, |first| first - 1);
        state.ack_floor.stream_seq = state.ack_floor.stream_seq.max(floor).min(ceiling);
        state.delivered.stream_seq = state.delivered.stream_seq.max(state.ack_floor.stream_seq);
        // Renumber the pending deliveries in stream order. When the delivery with the lowest
        // consumer sequence is acknowledged, nats-server moves the ack floor to it. The floor could
        // otherwise pass an earlier message that has a higher number because it was redelivered.
        let mut numbers: Vec<u64> = state.pending.values().map(|entry| entry.sequence).collect();
        numbers.sort_unstable();
        for (pending, number) in state.pending.values_mut().zip(numbers) {
            pending.sequence = number;
        }
    }

    /// Whether the consumer is done with a message that its filters accept.
    pub(crate) fn has_finished(&self, seq: u64) -> bool {
        let Progress { delivered, pending, redelivered, .. } = &self.state;
        // With key backlogs, any message above the ack floor may still be waiting for its key.
        let end = if self.state.backlogs.is_empty() { delivered } else { &self.state.ack_floor };
        // A message that is in `redelivered` but not pending has reached `max_deliver`. It was
        // never acknowledged, so a work queue or an interest stream keeps it.
        seq <= end.stream_seq && !pending.contains_key(&seq) && !redelivered.contains_key(&seq)
    }

    /// Whether the consumer may have given up on some messages at `max_deliver`, without the state
    /// saying which.
    ///
    /// Such messages are normally listed in `redelivered`. An empty list proves nothing if
    /// `max_deliver` is 1, because no message is ever redelivered then, or if `info` counts
    /// redelivered messages that the snapshot has left out.
    pub(crate) fn may_have_given_up(&self, info: &ConsumerInfo) -> bool {
        let limit = self.config.number("max_deliver");
        self.state.redelivered.is_empty()
            && self.state.backlogs.is_empty()
            && (limit == 1 || (limit > 1 && info.num_redelivered > 0))
    }
}

/// Reports the consumer state that a cutover would lose if it ran now.
pub(crate) fn foresee_losses(migration: &Migration, step: &Move) {
    let (origin, stream) = (&migration.origin, &step.origin.info);
    for info in step.origin.consumers.iter().filter(|info| !info.is_transient()) {
        let is_reported = reports_pending(origin, stream, info);
        if !is_reported && info.has_open_jobs() {
            report_probe(migration, step, info);
        }
        let has_counts = info.config.number("max_deliver") > 1 && info.num_redelivered > 0;
        // The delivery counts are lost if the snapshot omits them. They are also lost if the stream
        // is copied while the applications run (`Live`), instead of being restored from a snapshot.
        if has_counts && (!is_reported || step.method == Method::Live) {
            report_counts(migration, step, &info.name);
        }
    }
    if origin.is_legacy() && step.method == Method::Live && legacy::needs_snapshot(&step.origin) {
        let text = "while deliveries are pending, the cutover reads all of it to find them";
        migration.report.note(step.name(), text);
    }
}

/// Whether a snapshot of `stream` lists the pending deliveries of a consumer.
pub(crate) fn reports_pending(origin: &System, stream: &StreamInfo, info: &ConsumerInfo) -> bool {
    if origin.is_legacy() {
        return legacy::is_in_snapshot(stream, info);
    }
    // A stream's info names a cluster even on a single leaf node. A consumer's does not.
    !(origin.is_nats_server() && info.cluster.is_some())
}

fn report_probe(migration: &Migration, step: &Move, info: &ConsumerInfo) {
    let text = format!(
        "when the {} pending messages of {} are due, which the origin does not report. To find \
         them, the cutover ends their NAK delays, at the origin too. Let the workers finish them \
         first",
        info.num_ack_pending, info.name
    );
    migration.report.loss(step.name(), text);
}

pub(crate) fn report_counts(migration: &Migration, step: &Move, consumer: &str) {
    let text = format!("the delivery counts of {consumer}: its max_deliver starts over");
    migration.report.loss(step.name(), text);
}

/// The consumers of a stream that applications have stopped using, configured for the destination.
///
/// With `keeps`, it also returns the stream's messages if it has come by them.
pub(crate) async fn read(
    migration: &Migration,
    step: &Move,
    keeps: bool,
) -> Result<(Vec<Consumer>, Option<Kept>)> {
    let (origin, name) = (&migration.origin, step.name());
    let keeps = keeps && Kept::has_room_for(&step.origin.info.state);
    let (saved, kept) = if origin.is_legacy() {
        legacy::consumers(origin, &step.origin, keeps).await?
    } else {
        from_snapshot(origin, &step.origin, keeps).await?
    };
    // A `direct` consumer is the server's own temporary reader for a mirror or source, and is not
    // copied.
    let infos = step.origin.consumers.iter().filter(|info| !info.config.has("direct"));
    let reads = stream::iter(infos).map(|info| async {
        let Some(mut consumer) =
            saved.iter().find(|saved| saved.config.name() == info.name).cloned()
        else {
            if info.is_transient() {
                return Ok(None);
            }
            return Err(Error::unavailable(format!("a snapshot lacks the consumer {}", info.name)));
        };
        if !migration.destination.is_nats_server() {
            consumer = consumer.into_exact();
        }
        consumer.config = migration.adapt(&info.config);
        consumer.config.set("name", &*info.name);
        if info.is_sourcing() {
            consumer.config.set("deliver_subject", UNCLAIMED);
        }
        // Move the consumer of a mirror or source back to its ack floor. A mirror or source skips
        // whatever its consumer reports as delivered, and nats-server reports the restored state.
        // But a mirror or source that was full has not stored everything that was delivered, and
        // would lose those messages.
        if info.config.is_flow_controlled() {
            let ack_floor = consumer.state.ack_floor;
            let delivered = ack_floor.clone();
            consumer.state = Progress { delivered, ack_floor, ..Progress::default() };
        }
        // The consumer has pending deliveries, but the snapshot does not list them.
        if consumer.state.pending.is_empty() && info.has_open_jobs() {
            if origin.is_nats_server() {
                // The plan has usually asked for consent already. Ask again, because a leader
                // change may have made the probe necessary only since then.
                report_probe(migration, step, info);
                migration.report.check_consent()?;
                consumer.state = probe(origin, name, &info.name).await?;
            } else {
                let (consumer, floor) = (&info.name, info.ack_floor.stream_seq);
                let text = format!("the acknowledgements of {consumer} after sequence {floor}");
                migration.report.loss(name, text);
            }
        }
        if info.config.number("max_deliver") > 1 && consumer.may_have_given_up(info) {
            report_counts(migration, step, &info.name);
        }
        Ok(Some(consumer))
    });
    let consumers: Vec<_> = reads.buffered(8).try_collect().await?;
    Ok((consumers.into_iter().flatten().collect(), kept))
}

/// The consumers as a snapshot has them, and with `keeps` perhaps the messages.
async fn from_snapshot(
    origin: &System,
    stream: &Stream,
    keeps: bool,
) -> Result<(Vec<Consumer>, Option<Kept>)> {
    // The consumers come first in a snapshot, but a MiB or more of messages arrives with them. So
    // take none if it would say no more than the infos do.
    let is_in_info = |info: &ConsumerInfo| {
        // With a `max_deliver` of 1, an info hides the messages that the consumer has given up.
        let has_details = info.has_details() || info.config.number("max_deliver") == 1;
        origin.is_nats_server() && !(has_details && reports_pending(origin, &stream.info, info))
    };
    if stream.consumers.iter().all(is_in_info) {
        return Ok((legacy::from_infos(stream, BTreeMap::new()), None));
    }
    let share = origin.reserve(if keeps { stream.info.state.bytes } else { 256 << 10 }).await;
    let mut snapshot = Snapshot::open(origin, stream.info.name(), true, Some(share)).await?;
    let (consumers, state) = (std::mem::take(&mut snapshot.consumers), snapshot.state.clone());
    if !keeps {
        return Ok((consumers, None));
    }
    Ok((consumers, Some(Kept::read(Reader::Snapshot(Box::new(snapshot)), state).await?)))
}

/// Compares the sourcing consumers of a stream's copy with the origin's. Returns the names of the
/// restored consumers that no mirror or source has claimed, and the consumers that mirrors and
/// sources have created instead.
pub(crate) fn find_unclaimed<'a>(
    origin: &[ConsumerInfo],
    copy: &'a [ConsumerInfo],
) -> (Vec<&'a str>, Vec<&'a ConsumerInfo>) {
    let sourcing = copy.iter().filter(|info| info.is_sourcing());
    let (restored, created): (Vec<_>, Vec<_>) =
        sourcing.partition(|info| origin.iter().any(|old| old.name == info.name));
    let unclaimed =
        restored.into_iter().filter(|info| info.config.text("deliver_subject") == UNCLAIMED);
    (unclaimed.map(|info| &*info.name).collect(), created)
}

/// The consumers of the origin's mirrors and sources that a stream's copy no longer has.
pub(crate) fn find_deleted<'a>(
    origin: &'a [ConsumerInfo],
    copy: &'a [ConsumerInfo],
) -> impl Iterator<Item = &'a ConsumerInfo> {
    origin.iter().filter(|old| old.is_sourcing() && !copy.iter().any(|info| info.name == old.name))
}

/// Whether a work queue keeps `job` only because it precedes the start of a mirror or source.
///
/// For example, the queue's only consumer belongs to a source that started at sequence 100. Nobody
/// will ever acknowledge job 40. (A *flow-controlled* consumer belongs to a mirror or source.)
pub(crate) fn is_passed_over(step: &Move, job: &Message) -> bool {
    let readers = || step.origin.consumers.iter().filter(|info| info.config.accepts(&job.subject));
    step.target.text("retention") == "workqueue"
        && readers().next().is_some()
        && readers()
            .all(|info| info.config.is_flow_controlled() && job.seq < info.first_unacknowledged())
}

/// Removes the jobs of a work queue that a mirror or source has already copied, but that no
/// consumer will ever acknowledge.
///
/// Such jobs are left when the restored consumer of that mirror or source is replaced. A mirror or
/// source that is full does not acknowledge what it has copied, and its new consumer starts after
/// those jobs. nats-server also keeps the jobs that the new consumer acknowledged while both
/// consumers existed. A job that another consumer's filter accepts is left for that consumer.
pub(crate) async fn remove_copied_jobs(migration: &Migration, step: &Move) -> Result<()> {
    if step.target.text("retention") != "workqueue" {
        return Ok(());
    }
    let all = migration.destination.consumers(step.name()).await?;
    let (_, created) = find_unclaimed(&step.origin.consumers, &all);
    // A killed run may have deleted a consumer without removing its jobs.
    for old in find_deleted(&step.origin.consumers, &all) {
        remove_jobs_copied_by(migration, step, old, &created).await?;
    }
    Ok(())
}

/// Removes the jobs that `old` had not acknowledged, up to the first job that its successor has not
/// acknowledged. The successor is a consumer in `created` with the same filters.
async fn remove_jobs_copied_by(
    migration: &Migration,
    step: &Move,
    old: &ConsumerInfo,
    created: &[&ConsumerInfo],
) -> Result<()> {
    let (destination, name) = (&migration.destination, step.name());
    let others = || step.origin.consumers.iter().filter(|info| info.name != old.name);
    let first = old.first_unacknowledged();
    let successors = created.iter().filter(|new| {
        let keys = ["filter_subject", "filter_subjects"];
        keys.iter().all(|key| new.config.get(key) == old.config.get(key))
    });
    let ends = successors.map(|new| new.first_unacknowledged());
    let Some(end) = ends.min().filter(|end| *end > first) else { return Ok(()) };
    // A consumer that starts by time never copied the jobs before that time. If it has acknowledged
    // nothing, we cannot tell where those jobs end, so delete none.
    let is_first_unknown = old.config.has("opt_start_time") && old.ack_floor.stream_seq == 0;
    if is_first_unknown || step.target.has("deny_delete") {
        let text = format!("may keep jobs before sequence {end} that another stream has copied");
        migration.report.note(name, text);
        return Ok(());
    }
    for seq in verify::sequences(destination, name).await? {
        if (first..end).contains(&seq)
            && let Some(job) = destination.message(name, seq).await?
            && old.config.accepts(&job.subject)
            && !others().any(|other| other.config.accepts(&job.subject))
        {
            destination.delete_message(name, seq).await?;
        }
    }
    Ok(())
}

/// Finds the pending deliveries of a consumer whose snapshot has only its ack floor. This restarts
/// their ack wait at the origin, and so needs the operator's consent.
async fn probe(origin: &System, stream: &str, name: &str) -> Result<Progress> {
    let present = verify::sequences(origin, stream).await?;
    let info = origin.consumer(stream, name).await?;
    let found = pending::find(origin, stream, &info, &present, |_| None).await? & present;
    let numbers = info.ack_floor.consumer_seq + 1..;
    let pending = numbers.map(|sequence| Pending { sequence, timestamp: crate::now() });
    Ok(Progress {
        pending: found.into_iter().zip(pending).collect(),
        delivered: info.delivered,
        ack_floor: info.ack_floor,
        ..Progress::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unclaimed_consumer_is_found_although_its_origin_has_reconnected() {
        let info = |(name, subject): (&str, &str)| ConsumerInfo {
            name: name.to_owned(),
            config: Config::of(&serde_json::json!({"sourcing": true, "deliver_subject": subject})),
            ..ConsumerInfo::default()
        };
        let origin = [("replaced", "$JS.S.a"), ("kept", "$JS.S.b")].map(info);
        let copy = [("replaced", UNCLAIMED), ("kept", "$JS.S.c"), ("new", "$JS.S.d")].map(info);
        let (unclaimed, created) = find_unclaimed(&origin, &copy);
        assert_eq!(unclaimed, ["replaced"]);
        assert_eq!(created.iter().map(|info| &info.name).collect::<Vec<_>>(), ["new"]);
    }

    #[test]
    fn a_delivery_is_postponed_by_a_nak_or_by_its_step_of_the_backoff() {
        const HOUR: u64 = 3_600_000_000_000;
        let config = serde_json::json!({"ack_wait": HOUR, "backoff": [HOUR, 3 * HOUR, 5 * HOUR]});
        for (ahead, redeliveries, hours) in
            [(0, 0, None), (7, 0, Some(8)), (0, 1, Some(3)), (0, 9, Some(5))]
        {
            let mut consumer = Consumer { config: Config::of(&config), ..Consumer::default() };
            let timestamp = crate::now() + ahead * HOUR;
            consumer.state.pending.insert(1, Pending { sequence: 1, timestamp });
            consumer.state.redelivered.insert(1, redeliveries);
            assert_eq!(consumer.postponed_for(1).map(|delay| delay.div_ceil(HOUR)), hours);
        }
    }

    #[test]
    fn pending_deliveries_are_numbered_in_the_order_of_the_stream() {
        let mut consumer = Consumer::default();
        consumer.state.delivered = Cursor { consumer_seq: 9, stream_seq: 7 };
        for (seq, sequence) in [(3, 9), (5, 5), (7, 7)] {
            consumer.state.pending.insert(seq, Pending { sequence, timestamp: 0 });
        }
        consumer.start_at(1);
        assert!(consumer.state.pending.values().map(|pending| pending.sequence).eq([5, 7, 9]));
    }
}
