//! `/ui`: a read-only dashboard that polls the other endpoints.
//!
//! Its files are embedded, and its content security policy allows no other origin. `uplot/` has
//! unmodified files from version 1.6.32 of that npm package, so that building needs no npm.

use std::cmp::Reverse;

use base::report::{ConsumerMetrics, FollowerMetrics, StreamMetrics};
use serde_json::{Value, json};

use super::inventory::Inventory;
use super::{HttpReply, Source};

const STREAMS_MAX: usize = 50;
const CONSUMERS_PER_STREAM_MAX: usize = 5;

/// Forbids inline code and other origins, in case a name that a client chose is not escaped.
pub(super) const CONTENT_SECURITY_POLICY: &str =
    "default-src 'self'; img-src data:; base-uri 'none'; form-action 'none'";

/// A file of the dashboard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Asset {
    pub(super) content_type: &'static str,
    pub(super) body: &'static str,
}

impl Asset {
    /// The file at a path relative to the base path.
    pub(super) fn find(path: &str) -> Option<Self> {
        const CSS: &str = "text/css; charset=utf-8";
        const JS: &str = "text/javascript; charset=utf-8";
        let (content_type, body) = match path {
            "/ui" => ("text/html; charset=utf-8", include_str!("index.html")),
            "/ui/style.css" => (CSS, include_str!("style.css")),
            "/ui/app.js" => (JS, include_str!("app.js")),
            "/ui/charts.js" => (JS, include_str!("charts.js")),
            "/ui/view.js" => (JS, include_str!("view.js")),
            "/ui/uplot.css" => (CSS, include_str!("uplot/uPlot.min.css")),
            "/ui/uplot.js" => (JS, include_str!("uplot/uPlot.iife.min.js")),
            _ => return None,
        };
        Some(Self { content_type, body })
    }
}

/// `/ui/streams`: the rows that the page shows. Unlike `/jsz`, its size does not depend on tenants.
pub(super) async fn streams(source: &dyn Source) -> HttpReply {
    let inventory = Inventory::collect(source, STREAMS_MAX, |stream| Reverse(stream.bytes)).await;
    let totals = inventory.totals.as_ref();
    HttpReply::json(&json!({
        "totals": totals.map(|totals| json!({ "streams": totals.streams, "consumers": totals.consumers })),
        "streams": inventory.streams.iter().map(stream_row).collect::<Value>(),
    }))
}

fn stream_row(stream: &StreamMetrics) -> Value {
    let led = stream.led.as_ref();
    let mut consumers: Vec<_> = led.iter().flat_map(|led| &led.children.consumers).collect();
    consumers
        .sort_by_key(|consumer| Reverse(consumer.pending.saturating_add(consumer.ack_pending)));
    consumers.truncate(CONSUMERS_PER_STREAM_MAX);
    let consumer = |ConsumerMetrics { name, pending, ack_pending, .. }: &ConsumerMetrics| json!({ "name": name, "lag": pending, "unacked": ack_pending });
    let follower = |follower: &FollowerMetrics| json!({"name": follower.name, "lag": follower.lag, "offline": follower.is_offline});
    let behind = led.iter().flat_map(|led| &led.followers).filter(|follower| !follower.is_current);
    json!({
        "account": stream.account,
        "name": stream.name,
        "messages": stream.messages,
        "bytes": stream.bytes,
        "replicas": stream.replicas,
        "leader": stream.leader,
        "is_leader": led.is_some(),
        "behind": behind.map(follower).collect::<Value>(),
        "consumer_count": stream.consumer_count,
        "consumers": consumers.into_iter().map(consumer).collect::<Value>(),
    })
}
