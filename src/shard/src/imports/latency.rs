//! Latency tracking of exported services.
//!
//! The metric of a request has two parts, which may be measured on different shards or servers:
//!
//! 1. The requester's shard samples the request and starts a `Measurement`. It appends `.<hash>.T`
//!    to the reply subject, where the hash identifies this shard.
//! 2. The shard or server that delivers the request sees the `.T`, and notes the time. When its
//!    client responds, it sends a *report* with its own timing to `$SYS.LATENCY.M2.<hash>`, as
//!    nats-server does.
//! 3. When the requester's shard has both the response and the report, the metric is finished.
//!
//! Nobody reports for some responders, such as a stream. The metric is then finished one second
//! after the response, without the responder's part.
//!
//! Bounds: an importer's measurements have a limit in bytes, which its exporters share. Further
//! requests are served, but not measured.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use hashlink::LinkedHashMap;
use ringmesh_auth::account::imports::LatencyTracking;
use ringmesh_auth::permissions::namespace;
use ringmesh_base::ids::{AccountId, ShardId};
use ringmesh_base::memory::{Bound, ProcessMemory};
use ringmesh_base::pool::Holding;
use ringmesh_base::subject::SubjectBuf;
use ringmesh_proto::route::node_hash;
use ringmesh_ring::Time;
use ringmesh_routing::router::Message;

use super::latency_metric::{Metric, Status, TracingHeaders, sampled_headers};
use super::responses::{Name, name_of};

const REPORT_PREFIX: &str = "$SYS.LATENCY.M2.";
/// The estimated size of a measurement with its report, excluding the strings of its requester.
const MEASUREMENT_BYTES: usize = 3 << 10;
/// A sweep visits this many measurements, and then lets the shard work for `SWEEP_PAUSE`.
const SWEEP_STEP: usize = 1024;
const SWEEP_PAUSE: Duration = Duration::from_millis(10);
/// How often a *sweep* looks for requests that have timed out, or whose requester has unsubscribed
/// from its inbox.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// How long a response waits for the report of its responder.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest reply subject whose delivery is noted. The reply subjects that servers generate have
/// about 30 bytes.
const REPLY_BYTES_MAX: usize = 64;

/// Identifies a measured request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) exporter: AccountId,
    pub(super) name: Name,
}

/// The measurements in progress.
#[derive(Default)]
pub(super) struct ServiceLatency {
    /// This shard's token in reply subjects; empty until first use.
    hash: String,
    requests: BTreeMap<Key, Measurement>,
    /// The memory of `requests` by importer and exporter.
    shares: BTreeMap<(AccountId, AccountId), Holding>,
    /// When tracked requests were delivered, by account and reply subject, oldest first.
    deliveries: LinkedHashMap<(AccountId, Box<[u8]>), Time>,
    is_sweep_scheduled: bool,
    /// Where a sweep that has paused continues.
    sweep_from: Option<Key>,
}

/// A request that is measured.
struct Measurement {
    request: Sampled,
    sent_at: Time,
    /// The deadline for the response, and after the response, for the responder's report.
    due: Time,
    responded_at: Option<Time>,
    responder: Option<Metric>,
}

/// Whether a subject is the reply subject of a measured request.
#[inline]
pub(crate) fn is_tracked(subject: &[u8]) -> bool {
    subject.ends_with(b".T") && namespace::strip_gateway_prefix(subject).starts_with(b"_R_.")
}

/// A request that has been sampled.
pub(super) struct Sampled {
    pub(super) tracking: Arc<LatencyTracking>,
    pub(super) metric: Metric,
    pub(super) importer: AccountId,
    /// The requester's reply subject, if the requester has a subscription for it.
    pub(super) inbox: Option<SubjectBuf>,
    pub(super) timeout: Duration,
    /// The size of the strings that the requester has chosen.
    pub(super) text_bytes: usize,
}

/// A metric to publish in the exporting account.
pub(super) struct Finished {
    pub(super) exporter: AccountId,
    pub(super) tracking: Arc<LatencyTracking>,
    pub(super) metric: Metric,
    pub(super) status: Status,
}

/// A tracked request that a connection of this shard has answered.
pub(super) struct Answered {
    /// The subject on which the requester's shard expects the report.
    pub(super) report_to: SubjectBuf,
    pub(super) req_id: String,
    pub(super) delivered_at: Time,
}

/// The random token that identifies a request in its generated reply subject, which has the shape
/// `_R_.<6 bytes>.<6 bytes>`.
///
/// Pulls and fast batches have reply subjects of other shapes. They give `None`, and are not
/// measured.
pub(super) fn measurable_name(reply: &[u8]) -> Option<Name> {
    let has_usual_shape = reply.split(|byte| *byte == b'.').map(<[u8]>::len).eq([3, 6, 6]);
    if has_usual_shape { name_of(reply) } else { None }
}

impl ServiceLatency {
    /// The tracing headers for the metric, if the request is to be measured.
    pub(super) fn sample(
        tracking: &LatencyTracking,
        request: &Message<'_>,
        random: &mut Rng,
    ) -> Option<TracingHeaders> {
        if request.traced.is_some_and(|traced| traced.is_trace_only) {
            return None;
        }
        // An export samples a percentage of its requests. A request that is not drawn is still
        // measured if its own tracing headers say that its trace is sampled.
        let is_drawn = tracking.sampling.is_some_and(|percent| random.u8(..100) < percent);
        is_drawn.then(TracingHeaders::new).or_else(|| sampled_headers(request.headers()))
    }

    /// Whether there is no memory to measure another request between two accounts.
    pub(super) fn is_full(&self, importer: AccountId, exporter: AccountId) -> bool {
        self.shares.get(&(importer, exporter)).is_some_and(Holding::is_full)
    }

    /// Starts a measurement. Returns the time of a sweep to schedule, unless one is scheduled.
    /// `memory` gives the holding for a new pair of importer and exporter.
    pub(super) fn start(
        &mut self,
        key: Key,
        request: Sampled,
        now: Time,
        memory: impl FnOnce() -> Holding,
    ) -> Option<Time> {
        // A measurement outlives an evicted request, whose random name can be drawn again.
        self.finish(key, Status::TimedOut);
        let share = self.shares.entry((request.importer, key.exporter)).or_insert_with(memory);
        share.add(MEASUREMENT_BYTES + request.text_bytes);
        let due = now + request.timeout;
        let measurement =
            Measurement { request, sent_at: now, due, responded_at: None, responder: None };
        self.requests.insert(key, measurement);
        self.next_sweep(now)
    }

    /// The subject on which this shard must subscribe to reports. Only the first call returns it.
    pub(super) fn first_subscription(&mut self, server_id: &str, shard: ShardId) -> Option<String> {
        if !self.hash.is_empty() {
            return None;
        }
        self.hash = node_hash(&format!("{server_id}/{}", shard.0));
        Some(format!("{REPORT_PREFIX}{}", self.hash))
    }

    /// Marks a reply subject, so that the responder's shard sends its report to this shard.
    pub(super) fn mark(&self, reply: SubjectBuf) -> SubjectBuf {
        SubjectBuf::new([reply.as_bytes(), b".", self.hash.as_bytes(), b".T"].concat())
            .unwrap_or(reply)
    }

    /// Notes that a tracked request was delivered to a connection of this shard. The shard keeps
    /// as many notes as an importer can have measurements. Without its note, a metric only lacks
    /// the responder's part.
    pub(super) fn note_delivery(
        &mut self,
        account: AccountId,
        reply: &[u8],
        now: Time,
        memory: ProcessMemory,
    ) {
        let reply = namespace::strip_gateway_prefix(reply);
        if reply.len() <= REPLY_BYTES_MAX {
            if self.deliveries.len() >= memory.limit(Bound::LatencySamples) / MEASUREMENT_BYTES {
                self.deliveries.pop_front();
            }
            self.deliveries.insert((account, reply.into()), now);
        }
    }

    /// Removes the delivery that a response on `subject` answers.
    pub(super) fn take_delivery(&mut self, account: AccountId, subject: &[u8]) -> Option<Answered> {
        let reply = namespace::strip_gateway_prefix(subject);
        let delivered_at = self.deliveries.remove(&(account, reply.into()))?;
        let req_id = String::from_utf8_lossy(reply).into_owned();
        // The reply subject ends with `.<hash>.T`.
        let hash = req_id.rsplit('.').nth(1).unwrap_or_default();
        // A leaf node can choose the reply subject, and must not be able to steer our report to an
        // arbitrary subject of the system account.
        if !hash.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return None;
        }
        let report_to = SubjectBuf::new(format!("{REPORT_PREFIX}{hash}")).ok()?;
        Some(Answered { report_to, req_id, delivered_at })
    }

    /// Records the responder's report, which finishes the measurement if the response has arrived.
    pub(super) fn on_report(&mut self, key: Key, report: Metric) -> Option<Finished> {
        let measurement = self.requests.get_mut(&key)?;
        measurement.responder.get_or_insert(report);
        measurement.responded_at?;
        self.finish(key, Status::Responded)
    }

    /// Records the response, which finishes the measurement if the responder has reported.
    pub(super) fn on_response(&mut self, key: Key, now: Time) -> Option<Finished> {
        let measurement = self.requests.get_mut(&key)?;
        measurement.responded_at = Some(now);
        measurement.due = now + REPORT_TIMEOUT;
        measurement.responder.as_ref()?;
        self.finish(key, Status::Responded)
    }

    /// Ends the measurement of a request, if there is one.
    pub(super) fn finish(&mut self, key: Key, status: Status) -> Option<Finished> {
        let measurement = self.requests.remove(&key)?;
        let Sampled { tracking, mut metric, importer, text_bytes, .. } = measurement.request;
        let share = self.shares.get_mut(&(importer, key.exporter)).expect("it was charged");
        share.release(MEASUREMENT_BYTES + text_bytes);
        if let Some(at) = measurement.responded_at {
            metric.add_response(at.since(measurement.sent_at), measurement.responder);
        }
        Some(Finished { exporter: key.exporter, tracking, metric, status })
    }

    /// Ends the measurements that have timed out or lost their requester.
    pub(super) fn sweep(
        &mut self,
        now: Time,
        mut has_interest: impl FnMut(AccountId, &[u8]) -> bool,
    ) -> Vec<Finished> {
        self.is_sweep_scheduled = false;
        let mut ended = Vec::new();
        let mut rest = self
            .sweep_from
            .map_or_else(|| self.requests.range::<Key, _>(..), |from| self.requests.range(from..));
        for (key, Measurement { request, responded_at, due, .. }) in rest.by_ref().take(SWEEP_STEP)
        {
            let is_abandoned = |inbox: &SubjectBuf| !has_interest(request.importer, inbox);
            let status = match (responded_at, *due <= now) {
                (Some(_), is_due) => is_due.then_some(Status::Responded),
                (None, true) => Some(Status::TimedOut),
                (None, false) => request
                    .inbox
                    .as_ref()
                    .is_some_and(is_abandoned)
                    .then_some(Status::RequesterGone),
            };
            ended.extend(status.map(|status| (*key, status)));
        }
        self.sweep_from = rest.next().map(|(key, _)| *key);
        let finished =
            ended.into_iter().filter_map(|(key, status)| self.finish(key, status)).collect();
        self.shares.retain(|_, share| !share.is_empty());
        finished
    }

    /// The time of a sweep to schedule; `None` if one is scheduled or nothing is measured.
    pub(super) fn next_sweep(&mut self, now: Time) -> Option<Time> {
        if self.is_sweep_scheduled || self.requests.is_empty() {
            return None;
        }
        self.is_sweep_scheduled = true;
        Some(now + if self.sweep_from.is_some() { SWEEP_PAUSE } else { SWEEP_INTERVAL })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Key = Key { exporter: AccountId(5), name: *b"abcdef" };
    const TIMEOUT: Duration = Duration::from_secs(5);

    fn measuring() -> ServiceLatency {
        let subject = || SubjectBuf::new("a".to_owned()).unwrap();
        let request = Sampled {
            tracking: Arc::new(LatencyTracking { results: subject(), sampling: Some(100) }),
            metric: Metric::default(),
            importer: AccountId::GLOBAL,
            inbox: Some(subject()),
            timeout: TIMEOUT,
            text_bytes: 0,
        };
        let mut latency = ServiceLatency::default();
        assert!(latency.start(KEY, request, Time::ZERO, Holding::default).is_some());
        latency
    }

    #[test]
    fn response_and_report_finish_a_measurement_in_either_order() {
        let mut latency = measuring();
        assert!(latency.on_response(KEY, Time::ZERO).is_none());
        assert!(latency.on_report(KEY, Metric::default()).is_some());
        let mut latency = measuring();
        assert!(latency.on_report(KEY, Metric::default()).is_none());
        assert!(latency.on_response(KEY, Time::ZERO).is_some());
    }

    #[test]
    fn sweep_ends_late_and_abandoned_measurements() {
        for (has_response, elapsed, has_interest, expected) in [
            (false, SWEEP_INTERVAL, true, None),
            (false, SWEEP_INTERVAL, false, Some(Status::RequesterGone)),
            (false, TIMEOUT, true, Some(Status::TimedOut)),
            (true, SWEEP_INTERVAL, false, None),
            (true, REPORT_TIMEOUT, true, Some(Status::Responded)),
        ] {
            let mut latency = measuring();
            if has_response {
                latency.on_response(KEY, Time::ZERO);
            }
            let now = Time::ZERO + elapsed;
            let finished = latency.sweep(now, |_, _| has_interest);
            assert_eq!(finished.first().map(|finished| finished.status), expected);
            assert_eq!(latency.next_sweep(now).is_some(), expected.is_none());
        }
    }
}
