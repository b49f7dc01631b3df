//! `/latencyz`: internal latency by shard and stage. nats-server has no such endpoint.
//!
//! A *stage* is one measured part of the server's work, such as a turn of the event loop, a wait in
//! the mailbox between two shards, or an fsync. Each shard keeps a histogram per stage. The
//! response has each shard's percentiles, and the percentiles of all shards together.

use std::collections::BTreeMap;

use ringmesh_base::hist::Hist;
use ringmesh_base::report::{ReportRequest, ShardReport, Stage};
use serde::Serialize;

use super::Source;
use super::format::time;

/// Builds the response. `buckets` adds the histograms of the whole server.
pub(super) async fn latencyz(source: &dyn Source, buckets: bool) -> Latencyz {
    let request = ReportRequest { latency: true, ..ReportRequest::default() };
    let reports = source.reports(request).await;
    let totals = merged(reports.iter().flat_map(|report| &report.latency));
    let recent = merged(reports.iter().flat_map(|report| &report.latency_last_minute));
    Latencyz {
        server_id: source.details().server_id.clone(),
        now: time(source.clocks().wall),
        stages: StageLatency::list(&totals, &recent, buckets),
        shards: reports.iter().map(ShardLatency::new).collect(),
    }
}

/// Merges the shards' histograms by stage.
fn merged<'a>(hists: impl Iterator<Item = &'a (Stage, Hist)>) -> Vec<(Stage, Hist)> {
    let mut all: BTreeMap<Stage, Hist> = BTreeMap::new();
    for (stage, hist) in hists {
        all.entry(*stage).or_default().merge(hist);
    }
    all.into_iter().collect()
}

/// The `/latencyz` response.
#[derive(Debug, Serialize)]
pub(super) struct Latencyz {
    server_id: String,
    now: String,
    stages: Vec<StageLatency>,
    shards: Vec<ShardLatency>,
}

#[derive(Debug, Serialize)]
struct ShardLatency {
    shard: u16,
    /// The CPU time since the start, without busy polling.
    busy_seconds: f64,
    stages: Vec<StageLatency>,
}

impl ShardLatency {
    fn new(report: &ShardReport) -> Self {
        Self {
            shard: report.shard.0,
            busy_seconds: report.busy.as_secs_f64(),
            stages: StageLatency::list(&report.latency, &report.latency_last_minute, false),
        }
    }
}

#[derive(Debug, Serialize)]
struct StageLatency {
    stage: &'static str,
    #[serde(flatten)]
    since_start: Latency,
    last_minute: Latency,
}

impl StageLatency {
    fn list(totals: &[(Stage, Hist)], recent: &[(Stage, Hist)], buckets: bool) -> Vec<Self> {
        let describe = |(stage, total): &(Stage, Hist)| {
            let recent = recent.iter().find(|(of, _)| of == stage);
            Self {
                stage: stage.name(),
                since_start: Latency::new(total, buckets),
                last_minute: recent
                    .map(|(_, hist)| Latency::new(hist, buckets))
                    .unwrap_or_default(),
            }
        };
        totals.iter().map(describe).collect()
    }
}

/// Percentiles, each at most 1/16 too high. `max_ns` since the start is exact.
#[derive(Debug, Default, Serialize)]
struct Latency {
    count: u64,
    mean_ns: u64,
    p50_ns: u64,
    p90_ns: u64,
    p99_ns: u64,
    p999_ns: u64,
    p9999_ns: u64,
    max_ns: u64,
    /// The upper bound in nanoseconds and the count of each bucket that is not empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    buckets: Vec<(u64, u64)>,
}

impl Latency {
    fn new(hist: &Hist, buckets: bool) -> Self {
        Self {
            count: hist.count(),
            mean_ns: hist.sum_nanos().checked_div(hist.count()).unwrap_or(0),
            p50_ns: hist.percentile_nanos(50.0),
            p90_ns: hist.percentile_nanos(90.0),
            p99_ns: hist.percentile_nanos(99.0),
            p999_ns: hist.percentile_nanos(99.9),
            p9999_ns: hist.percentile_nanos(99.99),
            max_ns: hist.max_nanos(),
            buckets: if buckets { hist.buckets().collect() } else { Vec::new() },
        }
    }
}
