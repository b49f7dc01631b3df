//! Publishes the event of a message trace.
//!
//! A message with a `Nats-Trace-Dest` header, or a sampled `traceparent`, is traced: the shard
//! records each step that it takes on this server. This module encodes those steps in nats-server's
//! JSON, and publishes them to the trace's destination.

use std::collections::BTreeMap;

use ringmesh_auth::permissions::Principal;
use ringmesh_base::json::is_default;
use ringmesh_base::report::{MessageTrace, Step};
use ringmesh_proto::headers;
use ringmesh_ring::Time;
use serde::Serialize;

use super::encoding::Encoding;
use super::event::Action;
use super::request::json;
use super::server_info::ServerInfo;
use super::state::{Events, publication};

/// A message's trace on this server.
#[derive(Serialize)]
struct TraceEvent<'a> {
    server: ServerInfo<'a>,
    request: Request,
    /// The number of servers that the message was forwarded to.
    #[serde(skip_serializing_if = "is_default")]
    hops: usize,
    events: &'a [Step],
}

/// The headers and the size of the traced message.
#[derive(Serialize)]
struct Request {
    header: BTreeMap<String, Vec<String>>,
    msgsize: u32,
}

impl Events {
    /// Publishes a trace to its destination.
    pub(super) fn publish_trace(&mut self, now: Time, trace: &MessageTrace, out: &mut Vec<Action>) {
        let mut header = BTreeMap::<_, Vec<_>>::new();
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        for (name, value) in headers::pairs(&trace.headers) {
            header.entry(text(name)).or_default().push(text(value));
        }
        let event = TraceEvent {
            server: self.stamper.stamp(now),
            request: Request { header, msgsize: trace.size },
            hops: trace.steps.iter().filter(|step| step.is_hop()).count(),
            events: &trace.steps,
        };
        let body = Encoding::negotiate(&trace.headers).encode(json(&event));
        out.push(publication(Principal::Delivery, trace.account, &trace.dest, body));
    }
}
