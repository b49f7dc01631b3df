//! The `service_latency` metric, and the tracing headers that select requests for it.
//!
//! The metric is nats-server's JSON for one request to an exported service. The requester's shard
//! creates the metric, and adds the part that the responder's shard has measured.
//!
//! For example, the requester's shard sees the response 10 ms after the request, and the
//! responder's shard 7 ms after the delivery. Each client has a round-trip time of 1 ms to its
//! server. Then `total` is 10 + 1 ms, `service` is 7 - 1 ms, and `system`, the time between the
//! servers, is 10 - 7 ms.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_proto::headers;
use ringmesh_ring::WallTime;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::request_info::format_time;

/// Tracing headers by canonical name.
pub(super) type TracingHeaders = BTreeMap<String, Vec<String>>;

/// The most bytes of tracing headers that a metric repeats. Trace ids take about 100, and the
/// request itself keeps all its headers.
const HEADER_BYTES_MAX: usize = 1024;

/// How a request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Status {
    Responded,
    NoReplySubject,
    RequesterGone,
    NoResponders,
    TimedOut,
}

impl Status {
    const fn code_and_description(self) -> (u16, &'static str) {
        match self {
            Self::Responded => (200, ""),
            Self::NoReplySubject => (400, "Bad Request"),
            Self::RequesterGone => (408, "Request Timeout"),
            Self::NoResponders => (503, "Service Unavailable"),
            Self::TimedOut => (504, "Service Timeout"),
        }
    }
}

/// The metric of one request. Durations are in nanoseconds.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Metric {
    r#type: String,
    id: String,
    timestamp: String,
    status: u16,
    #[serde(skip_serializing_if = "String::is_empty")]
    description: String,
    #[serde(skip_serializing_if = "Value::is_null")]
    requestor: Value,
    #[serde(skip_serializing_if = "Value::is_null")]
    responder: Value,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    header: TracingHeaders,
    start: String,
    service: i64,
    system: i64,
    total: i64,
}

/// What the responder's shard or server sends to the requester's shard, in nats-server's format.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ResponderReport {
    /// The exporting account.
    pub(super) account: String,
    /// The reply subject in that account.
    pub(super) req_id: String,
    /// The responder's part of the metric. The name is nats-server's.
    pub(super) m2: Metric,
}

impl Metric {
    /// The requester's part, for a request that has arrived at `now`.
    pub(super) fn of_request(requestor: Value, header: TracingHeaders, now: WallTime) -> Self {
        let sent_at = now.unix_nanos().saturating_sub(rtt(&requestor).unsigned_abs());
        Self {
            start: format_time(WallTime::from_unix_nanos(sent_at)),
            requestor,
            header,
            ..Self::default()
        }
    }

    /// The responder's part, for a response that has arrived `elapsed` after the delivery.
    pub(super) fn of_response(responder: Value, elapsed: Duration, now: WallTime) -> Self {
        let service = (nanos(elapsed) - rtt(&responder)).max(0);
        let total = nanos(elapsed);
        let start = format_time(now);
        let timestamp = format_time(now);
        Self { status: 200, timestamp, responder, start, service, total, ..Self::default() }
    }

    /// Adds the time from request to response. Without the responder's part, all of it counts as
    /// the service's.
    pub(super) fn add_response(&mut self, elapsed: Duration, responder: Option<Self>) {
        let elapsed = nanos(elapsed);
        self.service = elapsed;
        self.total = elapsed.saturating_add(rtt(&self.requestor));
        if let Some(Self { responder, service, .. }) = responder {
            self.service = service.clamp(0, elapsed);
            self.system = (elapsed - self.service).saturating_sub(rtt(&responder)).max(0);
            self.responder = responder;
        }
    }

    /// The JSON of the finished metric.
    pub(super) fn encode(mut self, status: Status, id: String, now: WallTime) -> Vec<u8> {
        let (code, description) = status.code_and_description();
        "io.nats.server.metric.v1.service_latency".clone_into(&mut self.r#type);
        self.id = id;
        self.timestamp = format_time(now);
        self.status = code;
        self.description = description.into();
        serde_json::to_vec(&self).unwrap_or_default()
    }
}

/// The round-trip time in a client's JSON description, in nanoseconds; 0 if it is unknown.
fn rtt(client: &Value) -> i64 {
    client["rtt"].as_i64().unwrap_or(0).max(0)
}

fn nanos(span: Duration) -> i64 {
    i64::try_from(span.as_nanos()).unwrap_or(i64::MAX)
}

/// The Jaeger, Zipkin or W3C tracing headers in a request's header `block`, if they say that the
/// trace is sampled.
pub(super) fn sampled_headers(block: &[u8]) -> Option<TracingHeaders> {
    let value = |name: &str| {
        let found =
            headers::pairs(block).find(|(key, _)| key.eq_ignore_ascii_case(name.as_bytes()));
        found.map(|(_, value)| String::from_utf8_lossy(value))
    };
    // In Jaeger and W3C headers, the fourth field is a hex number whose lowest bit means "sampled",
    // as in `00-<trace>-<span>-01`.
    let has_flag = |text: &str, separator| {
        let flags =
            text.split(separator).nth(3).and_then(|flags| u8::from_str_radix(flags, 16).ok());
        flags.is_some_and(|flags| flags & 1 == 1)
    };
    let (is_sampled, prefixes): (bool, &[&str]) = if let Some(id) = value("Uber-Trace-Id") {
        (has_flag(&id, ':'), &["Uber-Trace-Id", "Uberctx-"])
    } else if let Some(decision) = value("X-B3-Sampled").or_else(|| value("X-B3-TraceId")) {
        // A trace id without `X-B3-Sampled` counts as sampled.
        (decision != "0", &["X-B3-"])
    } else if let Some(single) = value("B3") {
        // The value is `<trace>-<span>-<sampled>`, or the decision alone.
        (single != "0" && single.split('-').nth(2) != Some("0"), &["B3"])
    } else {
        (has_flag(&value("Traceparent")?, '-'), &["Traceparent", "Tracestate"])
    };
    is_sampled.then(|| select(block, prefixes))
}

fn select(block: &[u8], prefixes: &[&str]) -> TracingHeaders {
    let mut selected = TracingHeaders::new();
    let mut bytes = 0;
    for (name, value) in headers::pairs(block) {
        let name = canonical(name);
        if prefixes.iter().any(|prefix| name.starts_with(prefix)) {
            bytes += name.len() + value.len();
            if bytes > HEADER_BYTES_MAX {
                break;
            }
            selected.entry(name).or_default().push(String::from_utf8_lossy(value).into_owned());
        }
    }
    selected
}

/// A header name with only the first letter of each word in upper case.
fn canonical(name: &[u8]) -> String {
    let mut name = name.to_ascii_lowercase();
    name.split_mut(|byte| *byte == b'-')
        .filter_map(<[u8]>::first_mut)
        .for_each(u8::make_ascii_uppercase);
    String::from_utf8_lossy(&name).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tracing_headers_decide_on_sampling() {
        for (lines, expected) in [
            ("Uber-Trace-Id: a:b:c:1\r\nuberctx-k: v", Some("Uber-Trace-Id Uberctx-K")),
            ("Uber-Trace-Id: a:b:c:2\r\nB3: 1", None),
            ("X-B3-Sampled: 1\r\nX-B3-TraceId: a", Some("X-B3-Sampled X-B3-Traceid")),
            ("X-B3-Sampled: 0\r\nX-B3-TraceId: a", None),
            ("X-B3-TraceId: a", Some("X-B3-Traceid")),
            ("b3: a-b-1-c", Some("B3")),
            ("B3: a-b-0-c", None),
            ("B3: 0", None),
            ("traceparent: 00-a-b-01\r\nOther: x", Some("Traceparent")),
            ("traceparent: 00-a-b-00", None),
            ("Other: x", None),
        ] {
            let found = sampled_headers(format!("NATS/1.0\r\n{lines}\r\n\r\n").as_bytes());
            let names = found.map(|headers| headers.into_keys().collect::<Vec<_>>().join(" "));
            assert_eq!(names.as_deref(), expected, "{lines}");
        }
    }
}
