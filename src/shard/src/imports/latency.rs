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
//! Bounds: a shard measures at most [`MEASUREMENTS_MAX`] requests at once, and each importer gets
//! only a share of those. Further requests are not sampled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use hashlink::LinkedHashMap;
use ringmesh_auth::account::imports::LatencyTracking;
use ringmesh_auth::permissions::namespace;
use ringmesh_base::ids::{AccountId, ShardId};
use ringmesh_base::subject::SubjectBuf;
use ringmesh_proto::route::node_hash;
use ringmesh_ring::Time;
use ringmesh_routing::router::Message;

use super::latency_metric::{Metric, Status, TracingHeaders, sampled_headers};
use super::responses::{Name, name_of};

const REPORT_PREFIX: &str = "$SYS.LATENCY.M2.";
/// The most requests that a shard measures at once. The same limit applies separately to the
/// deliveries that it notes for other shards' measurements.
const MEASUREMENTS_MAX: usize = 4096;
/// Requests from one importer to one exporter that a shard measures at once. Further requests are
/// served, but not sampled. The sweep visits every measurement, so their number must stay small.
const SHARE_MAX: usize = 512;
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
    /// The number of `requests` by importer and exporter.
    shares: BTreeMap<(AccountId, AccountId), usize>,
    /// When tracked requests were delivered, by account and reply subject, oldest first.
    deliveries: LinkedHashMap<(AccountId, Box<[u8]>), Time>,
    is_sweep_scheduled: bool,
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
        &self,
        tracking: &LatencyTracking,
        request: &Message<'_>,
        exporter: AccountId,
        random: &mut Rng,
    ) -> Option<TracingHeaders> {
        let Self { requests, shares, .. } = self;
        let share = shares.get(&(request.account, exporter)).copied().unwrap_or(0);
        let is_trace_only = request.traced.is_some_and(|traced| traced.is_trace_only);
        if requests.len() >= MEASUREMENTS_MAX || share >= SHARE_MAX || is_trace_only {
            return None;
        }
        // An export samples a percentage of its requests. A request that is not drawn is still
        // measured if its own tracing headers say that its trace is sampled.
        let is_drawn = tracking.sampling.is_some_and(|percent| random.u8(..100) < percent);
        is_drawn.then(TracingHeaders::new).or_else(|| sampled_headers(request.headers()))
    }

    /// Starts a measurement. Returns the time of a sweep to schedule, unless one is scheduled.
    pub(super) fn start(&mut self, key: Key, request: Sampled, now: Time) -> Option<Time> {
        let importer = request.importer;
        let due = now + request.timeout;
        let measurement =
            Measurement { request, sent_at: now, due, responded_at: None, responder: None };
        if self.requests.insert(key, measurement).is_none() {
            *self.shares.entry((importer, key.exporter)).or_default() += 1;
        }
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

    /// Notes that a tracked request was delivered to a connection of this shard.
    pub(super) fn note_delivery(&mut self, account: AccountId, reply: &[u8], now: Time) {
        let reply = namespace::strip_gateway_prefix(reply);
        if reply.len() <= REPLY_BYTES_MAX {
            if self.deliveries.len() >= MEASUREMENTS_MAX {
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
        let Sampled { tracking, mut metric, importer, .. } = measurement.request;
        self.shares.entry((importer, key.exporter)).and_modify(|share| *share -= 1);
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
        for (key, Measurement { request, responded_at, due, .. }) in &self.requests {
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
        let finished =
            ended.into_iter().filter_map(|(key, status)| self.finish(key, status)).collect();
        self.shares.retain(|_, share| *share > 0);
        finished
    }

    /// The time of a sweep to schedule; `None` if one is scheduled or nothing is measured.
    pub(super) fn next_sweep(&mut self, now: Time) -> Option<Time> {
        if self.is_sweep_scheduled || self.requests.is_empty() {
            return None;
        }
        self.is_sweep_scheduled = true;
        Some(now + SWEEP_INTERVAL)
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
        };
        let mut latency = ServiceLatency::default();
        assert!(latency.start(KEY, request, Time::ZERO).is_some());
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
