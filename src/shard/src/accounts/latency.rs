//! Latency tracking of exported services.
//!
//! The requester's shard measures a sampled request, and marks its reply subject with the suffix
//! `.<hash>.T`. The shard or server that delivers it reports its own measurement on
//! `$SYS.LATENCY.M2.<hash>`, as nats-server does, and the two are merged. A responder that no
//! server reports on, such as a stream, is missing from the metric.
//!
//! Bounds: beyond [`MEASUREMENTS_MAX`], or an importer's share of it, requests are not sampled.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use auth::account::imports::{LatencyTracking, ServiceImport};
use auth::permissions::{Principal, namespace};
use base::ids::{AccountId, ConnSlot};
use base::subject::{Subject, SubjectBuf};
use conn::Timer;
use hashlink::LinkedHashMap;
use proto::encode::CRLF;
use proto::headers;
use proto::route::node_hash;
use ring::Time;
use routing::router::{Delivered, InterestKey, Message, Origin};
use serde_json::Value;

use super::latency_metric::{Metric, ResponderReport, Status, TracingHeaders, sampled_headers};
use super::request_info::Disclosure;
use super::responses::{Name, RESPONSES, name_of};
use crate::{Engine, NO_CONNECTION};

/// The internal subscription id for the reports of responders.
pub(crate) const REPORTS: u32 = RESPONSES - 5;
const REPORT_PREFIX: &str = "$SYS.LATENCY.M2.";
/// Requests that a shard measures at once, as the requester's and as the responder's.
const MEASUREMENTS_MAX: usize = 4096;
/// Those from one importer to one exporter.
const SHARE_MAX: usize = 512;
/// The interval at which timeouts and abandoned requests are found.
const SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// How long a response waits for the report of its responder.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest reply subject whose delivery is noted; those of servers have about 30 bytes.
const REPLY_BYTES_MAX: usize = 64;

/// The measurements in progress.
#[derive(Default)]
pub(crate) struct ServiceLatency {
    /// This shard's token in reply subjects; empty until first use.
    hash: String,
    /// By exporter and request.
    requests: BTreeMap<(AccountId, Name), Measurement>,
    /// The number of `requests` by importer and exporter.
    shares: BTreeMap<(AccountId, AccountId), usize>,
    /// When tracked requests were delivered, by account and reply subject, oldest first.
    deliveries: LinkedHashMap<(AccountId, Box<[u8]>), Time>,
    is_sweep_scheduled: bool,
}

/// A request that is measured.
struct Measurement {
    tracking: Arc<LatencyTracking>,
    metric: Metric,
    importer: AccountId,
    /// The requester's reply subject, if it had a subscription for that.
    inbox: Option<SubjectBuf>,
    sent_at: Time,
    /// The timeout of the response, and then that of the responder's report.
    due: Time,
    responded_at: Option<Time>,
    responder: Option<Metric>,
}

/// Whether a subject is the reply subject of a measured request.
#[inline]
pub(crate) fn is_tracked(subject: &[u8]) -> bool {
    subject.ends_with(b".T") && namespace::strip_gateway_prefix(subject).starts_with(b"_R_.")
}

impl Engine {
    /// Starts to measure a request if it is sampled. Returns its reply subject for the exporter.
    #[cold]
    pub(super) fn measure_request(
        &mut self,
        (slot, request): (ConnSlot, &Message<'_>),
        (exporter, service): (AccountId, &ServiceImport),
        reply: Option<SubjectBuf>,
    ) -> Option<SubjectBuf> {
        let Some(tracking) = service.latency.clone() else { return reply };
        let Some(header) = self.sample(&tracking, request, exporter) else { return reply };
        let by = Disclosure::Account { by: request.account };
        let disclosure = if service.shares_client_info { Disclosure::Client } else { by };
        let metric = Metric::of_request(self.client_json(slot, disclosure), header, self.now);
        let Some(reply) = reply else {
            self.publish_metric(exporter, &tracking, metric, Status::NoReplySubject);
            return None;
        };
        // Pulls and fast batches have reply subjects of their own shape.
        let is_plain = reply.split(|byte| *byte == b'.').map(<[u8]>::len).eq([3, 6, 6]);
        let Some(name) = name_of(&reply).filter(|_| is_plain) else { return Some(reply) };
        let importer = request.account;
        let inbox = request.reply.filter(|it| self.router.has_interest(importer, it));
        let measurement = Measurement {
            tracking,
            metric,
            importer,
            inbox: inbox.map(Into::into),
            sent_at: self.now,
            due: self.now + service.responses.threshold,
            responded_at: None,
            responder: None,
        };
        if self.service_latency.requests.insert((exporter, name), measurement).is_none() {
            *self.service_latency.shares.entry((importer, exporter)).or_default() += 1;
        }
        self.schedule_latency_sweep();
        self.subscribe_to_reports();
        let hash = self.service_latency.hash.as_bytes();
        Some(SubjectBuf::new([reply.as_bytes(), b".", hash, b".T"].concat()).unwrap_or(reply))
    }

    /// The tracing headers for the metric, if the request is to be measured.
    fn sample(
        &mut self,
        tracking: &LatencyTracking,
        request: &Message<'_>,
        exporter: AccountId,
    ) -> Option<TracingHeaders> {
        let ServiceLatency { requests, shares, .. } = &self.service_latency;
        let share = shares.get(&(request.account, exporter)).copied().unwrap_or(0);
        let is_trace_only = request.traced.is_some_and(|it| it.is_trace_only);
        if requests.len() >= MEASUREMENTS_MAX || share >= SHARE_MAX || is_trace_only {
            return None;
        }
        let is_drawn = tracking.sampling.is_some_and(|percent| self.random.u8(..100) < percent);
        is_drawn.then(TracingHeaders::new).or_else(|| sampled_headers(request.headers()))
    }

    fn subscribe_to_reports(&mut self) {
        if !self.service_latency.hash.is_empty() {
            return;
        }
        let hash = node_hash(&format!("{}/{}", self.options.server_id, self.mail.shard.0));
        let subject = format!("{REPORT_PREFIX}{hash}");
        let key = InterestKey::plain(AccountId::SYSTEM, subject.as_bytes());
        let key = key.expect("a hash is alphanumeric");
        self.announce(key, 1);
        self.subscribe_internal(REPORTS, key);
        self.service_latency.hash = hash;
    }

    /// Notes that a tracked request was delivered to a connection of this shard.
    #[cold]
    pub(crate) fn note_tracked_delivery(&mut self, account: AccountId, reply: &[u8]) {
        let (deliveries, reply) =
            (&mut self.service_latency.deliveries, namespace::strip_gateway_prefix(reply));
        if reply.len() <= REPLY_BYTES_MAX {
            if deliveries.len() >= MEASUREMENTS_MAX {
                deliveries.pop_front();
            }
            deliveries.insert((account, reply.into()), self.now);
        }
    }

    /// Reports on a connection's response to a tracked request, ahead of that response.
    #[cold]
    pub(crate) fn report_tracked_response(&mut self, slot: ConnSlot, response: &Message<'_>) {
        let reply = namespace::strip_gateway_prefix(response.subject);
        let key = (response.account, reply.into());
        let Some(delivered_at) = self.service_latency.deliveries.remove(&key) else { return };
        let req_id = String::from_utf8_lossy(reply).into_owned();
        let hash = req_id.rsplit('.').nth(1).unwrap_or_default();
        // A leaf node can choose the reply subject.
        if !hash.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return;
        }
        let Ok(subject) = SubjectBuf::new(format!("{REPORT_PREFIX}{hash}")) else { return };
        let responder = self.client_json(slot, Disclosure::Client);
        let m2 = Metric::of_response(responder, self.now.since(delivered_at), self.now);
        let account = self.options.accounts.name(response.account).to_owned();
        let body = serde_json::to_vec(&ResponderReport { account, req_id, m2 });
        self.publish_json(AccountId::SYSTEM, &subject, &body.unwrap_or_default());
    }

    /// Handles a responder's report.
    pub(crate) fn on_latency_report(&mut self, message: &Delivered) {
        let payload = headers::strip(&message.body, message.header_len);
        let Ok(report) = serde_json::from_slice::<ResponderReport>(payload) else { return };
        let exporter = self.options.accounts.find(report.account.as_bytes());
        let name = name_of(namespace::strip_gateway_prefix(report.req_id.as_bytes()));
        let Some(key) = exporter.zip(name) else { return };
        let Some(measurement) = self.service_latency.requests.get_mut(&key) else { return };
        measurement.responder.get_or_insert(report.m2);
        if measurement.responded_at.is_some() {
            self.finish_measurement(key, Status::Responded);
        }
    }

    /// Records the response to a measured request.
    #[cold]
    pub(super) fn measure_response(&mut self, key: (AccountId, Name)) {
        let Some(measurement) = self.service_latency.requests.get_mut(&key) else { return };
        (measurement.responded_at, measurement.due) = (Some(self.now), self.now + REPORT_TIMEOUT);
        if measurement.responder.is_some() {
            self.finish_measurement(key, Status::Responded);
        }
    }

    /// Publishes the metric of a request, if it is measured.
    pub(super) fn finish_measurement(&mut self, key: (AccountId, Name), status: Status) {
        let state = &mut self.service_latency;
        let Some(measurement) = state.requests.remove(&key) else { return };
        let Measurement { tracking, mut metric, importer, sent_at, .. } = measurement;
        state.shares.entry((importer, key.0)).and_modify(|share| *share -= 1);
        if let Some(at) = measurement.responded_at {
            metric.add_response(at.since(sent_at), measurement.responder);
        }
        self.publish_metric(key.0, &tracking, metric, status);
    }

    /// Finishes the measurements that have timed out or lost their requester.
    pub(crate) fn sweep_measurements(&mut self) {
        self.service_latency.is_sweep_scheduled = false;
        let mut ended = Vec::new();
        for (key, it) in &self.service_latency.requests {
            let is_abandoned = |inbox: &SubjectBuf| !self.router.has_interest(it.importer, inbox);
            let status = match (it.responded_at, it.due <= self.now) {
                (Some(_), is_due) => is_due.then_some(Status::Responded),
                (None, true) => Some(Status::TimedOut),
                (None, false) => {
                    it.inbox.as_ref().is_some_and(is_abandoned).then_some(Status::RequesterGone)
                }
            };
            ended.extend(status.map(|status| (*key, status)));
        }
        for (key, status) in ended {
            self.finish_measurement(key, status);
        }
        self.service_latency.shares.retain(|_, share| *share > 0);
        if !self.service_latency.requests.is_empty() {
            self.schedule_latency_sweep();
        }
    }

    fn schedule_latency_sweep(&mut self) {
        if !std::mem::replace(&mut self.service_latency.is_sweep_scheduled, true) {
            self.timers.schedule(self.now + SWEEP_INTERVAL, NO_CONNECTION, Timer::ServiceLatency);
        }
    }

    fn client_json(&self, slot: ConnSlot, disclosure: Disclosure) -> Value {
        serde_json::from_slice(&self.request_info(slot, disclosure)).unwrap_or_default()
    }

    fn publish_metric(
        &mut self,
        exporter: AccountId,
        tracking: &LatencyTracking,
        metric: Metric,
        status: Status,
    ) {
        /// The length of a NUID.
        const ID_LEN: usize = 22;
        let id = (0..ID_LEN).map(|_| self.random.alphanumeric()).collect();
        self.publish_json(exporter, &tracking.results, &metric.encode(status, id, self.now));
    }

    fn publish_json(&mut self, account: AccountId, subject: &Subject, json: &[u8]) {
        self.publish_internal(&Message {
            account,
            subject,
            reply: None,
            header_len: None,
            body: &[json, CRLF].concat(),
            block: None,
            origin: Origin::Internal,
            // A tenant chooses the subject of its metrics.
            principal: Principal::Delivery,
            traced: None,
        });
    }
}
