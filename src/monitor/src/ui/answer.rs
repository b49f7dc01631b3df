//! Computes this server's answers to the dashboard's questions.
//!
//! Most answers are the response of a monitoring endpoint, such as `/varz`. Streams and consumers
//! are sent as *tables* with one short row each.
//!
//! Tenants choose how many streams they have and how long their names are, but must not be able to
//! make an answer too large to send. Long texts and lists are therefore cut. A table has a budget
//! of bytes, which the accounts share equally, and says how many rows it has left out.

use std::cmp::Reverse;
use std::ops::Range;
use std::rc::Rc;

use ringmesh_base::json::is_default;
use ringmesh_base::recent::Percentiles;
use ringmesh_base::report::{
    ConsumerDelays, ConsumerMetrics, FollowerMetrics, JetStreamRequest, METRICS_PAGE_WORK,
    MetricsPage, MetricsRequest, Placement, StreamFaults, StreamMetrics,
};
use ringmesh_ring::WallTime;
use serde::Serialize;
use serde_json::{Value, json};

use super::question::{Question, Topic};
use crate::body::{Body, JsonRenderer, Params};
use crate::format::{SERIALIZABLE, time};
use crate::inventory::{self, Inventory};
use crate::{Monitor, Source, jsz, process};

/// The size limit of an answer. Answers share a route with replication, which they must not delay.
pub(super) const ANSWER_BYTES_MAX: usize = 2 << 20;
/// The budget for the rows of a table.
const TABLE_BYTES_MAX: usize = 1 << 20;
/// The size of a row without its names, rounded up.
const ROW_BYTES: usize = 192;
/// Longer texts are cut. No name of a stream or consumer is longer.
const TEXT_BYTES_MAX: usize = 256;
/// Longer lists are cut. Tables are not: they have a budget of bytes instead.
const LIST_MAX: usize = 1000;
/// The members that the services of an answer share, and likewise the workers of its consumers.
const MEMBERS_MAX: usize = 1500;
/// The size of the latencies that an active stream or consumer adds to its row, rounded up.
const LATENCIES_BYTES: usize = 192;

/// An answer as JSON, or why there is none.
pub(super) type Answer = Result<Rc<str>, Rc<str>>;

impl Monitor {
    /// Answers a question about this server.
    pub(super) async fn answer(&self, question: &Question) -> Answer {
        let source = &*self.source;
        let body = |body, options: Value| async move {
            self.body(body, &options).await.map_err(|refused| refused.to_string())
        };
        let value = match question.topic {
            Topic::Varz => with_disk(body(Body::Varz, Value::Null).await?),
            Topic::Healthz => body(Body::Healthz, Value::Null).await?,
            Topic::Routez => body(Body::Routez, json!({ "ping": true })).await?,
            Topic::Gatewayz => body(Body::Gatewayz, Value::Null).await?,
            Topic::Leafz => body(Body::Leafz, Value::Null).await?,
            Topic::Connz => body(Body::Connz, question.connz_options()).await?,
            Topic::Servicez => {
                let all = body(Body::Servicez, json!({ "members": question.members })).await?;
                select_services(all, question)
            }
            Topic::Slowz => body(Body::Slowz, Value::Null).await?,
            Topic::Latencyz => {
                let mut all = self.dispatch(Params::Latencyz { buckets: true }, JsonRenderer).await;
                let shards = all["shards"].as_array().into_iter().flatten();
                let busy: Value = shards.map(|shard| shard["busy_seconds"].clone()).collect();
                json!({ "now": all["now"].take(), "stages": all["stages"].take(), "busy": busy })
            }
            Topic::Stream => stream(source, question).await,
            Topic::Catalog => {
                let _permit = self.scans.acquire().await;
                return catalog(source, question).await;
            }
            Topic::Streams => {
                let _permit = self.scans.acquire().await;
                return streams(source, question).await;
            }
            Topic::Consumers => {
                let _permit = self.scans.acquire().await;
                return consumers(source, question).await;
            }
        };
        encode_clipped(value)
    }
}

/// Encodes a value after cutting its long texts and lists.
pub(super) fn encode_clipped(mut value: Value) -> Answer {
    clip(&mut value);
    encode(&value)
}

fn encode(value: &impl Serialize) -> Answer {
    let text = serde_json::to_string(value).expect(SERIALIZABLE);
    if text.len() > ANSWER_BYTES_MAX { Err(too_large()) } else { Ok(text.into()) }
}

pub(super) fn too_large() -> Rc<str> {
    "the answer is too large".into()
}

fn clip(value: &mut Value) {
    match value {
        Value::String(text) if text.len() > TEXT_BYTES_MAX => {
            text.replace_range(text.floor_char_boundary(TEXT_BYTES_MAX).., "…");
        }
        Value::Array(items) => {
            items.truncate(LIST_MAX);
            items.iter_mut().for_each(clip);
        }
        Value::Object(members) => {
            // Do not cut the texts of a health check. Each ends with what the operator can do.
            let others = members.iter_mut().filter(|(key, _)| *key != "error" && *key != "waits");
            others.for_each(|(_, member)| clip(member));
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

fn with_disk(mut varz: Value) -> Value {
    let store_dir = varz["jetstream"]["config"]["store_dir"].as_str();
    if let Some(volume) = store_dir.and_then(process::volume) {
        varz["disk"] = json!({ "free": volume.free_bytes, "size": volume.size_bytes });
    }
    varz
}

/// Keeps the services and consumers that match.
fn select_services(mut servicez: Value, question: &Question) -> Value {
    select_groups(&mut servicez["services"], ["account", "subject", "queue"], "members", question);
    select_groups(&mut servicez["consumers"], ["account", "stream", "name"], "workers", question);
    servicez
}

/// Keeps the groups that match in one of their `names`, each with an equal share of `MEMBERS_MAX`
/// in its `list`. The slowest members come first.
fn select_groups(groups: &mut Value, names: [&str; 3], list: &str, question: &Question) {
    let Some(groups) = groups.as_array_mut() else { return };
    groups.retain(|group| {
        let names = names.map(|key| group[key].as_str().unwrap_or(""));
        question.selects(names[0], "") && question.matches(&names)
    });
    let share = (MEMBERS_MAX / groups.len().max(1)).max(1);
    for group in groups {
        if let Some(members) = group.get_mut(list).and_then(Value::as_array_mut) {
            let omitted = members.len().saturating_sub(share);
            members.truncate(share);
            group["members_omitted"] = omitted.into();
        }
    }
}

/// The stream in the format of `/jsz`, which is also how nats-server answers.
async fn stream(source: &dyn Source, question: &Question) -> Value {
    let request = JetStreamRequest {
        accounts: true,
        streams: true,
        config: true,
        consumers: !question.consumer.is_empty(),
        // Only the leader knows a consumer's lag.
        led_only: !question.consumer.is_empty(),
        account: question.account.clone(),
        stream: question.stream.clone(),
        consumer: question.consumer.clone(),
        ..JetStreamRequest::default()
    };
    let details = jsz::report(source, request).await.unwrap_or_default().details;
    let accounts = details.into_iter().map(|(id, account)| {
        json!({ "id": id, "stream_detail": account.streams.into_values().collect::<Value>() })
    });
    json!({ "now": time(source.clocks().wall), "account_details": accounts.collect::<Value>() })
}

/// The rows of a table, and how many matched but did not fit.
#[derive(Serialize)]
struct Table<'a, T> {
    /// An answer may pass through two caches, so only its own time gives exact rates.
    now: String,
    rows: Vec<&'a T>,
    omitted: usize,
}

/// Encodes the first rows of each account that fit into its share of the budget. `names` returns
/// the texts of a row, starting with its account.
fn table<T: Serialize>(
    now: WallTime,
    rows: &[T],
    names: impl Fn(&T) -> Vec<&str>,
    has_latencies: impl Fn(&T) -> bool,
) -> Answer {
    let escaped_len = |byte: u8| match byte {
        ..b' ' => 6,
        b'"' | b'\\' => 2,
        _ => 1,
    };
    let costs = rows.iter().map(|row| {
        let names = names(row);
        let bytes: usize = names.iter().flat_map(|name| name.bytes()).map(escaped_len).sum();
        (names[0], ROW_BYTES + bytes + usize::from(has_latencies(row)) * LATENCIES_BYTES)
    });
    let selected = inventory::share(costs, TABLE_BYTES_MAX);
    let kept = rows.iter().zip(selected).filter_map(|(row, is_kept)| is_kept.then_some(row));
    let kept: Vec<_> = kept.collect();
    encode(&Table { now: time(now), omitted: rows.len() - kept.len(), rows: kept })
}

/// The pages with which the shards respond to a request.
pub(super) async fn pages(
    source: &dyn Source,
    request: MetricsRequest,
) -> impl Iterator<Item = MetricsPage> {
    let reports = source.reports(inventory::request(request)).await;
    reports.into_iter().filter_map(|report| report.jetstream_metrics)
}

async fn catalog(source: &dyn Source, question: &Question) -> Answer {
    let mut rows = Vec::new();
    let mut cursor = Some(0);
    while let Some(after) = cursor {
        let page =
            pages(source, MetricsRequest::Catalog { after }).await.next().unwrap_or_default();
        cursor = page.next;
        let is_wanted = |Placement { account, name, .. }: &Placement| {
            question.selects(account, name) && question.matches(&[account, name])
        };
        rows.extend(page.placements.into_iter().filter(is_wanted));
    }
    let names: fn(&Placement) -> Vec<&str> = |row| {
        [&row.account, &row.name].into_iter().chain(&row.servers).map(String::as_str).collect()
    };
    table(source.clocks().wall, &rows, names, |_| false)
}

#[derive(Serialize)]
struct StreamRow<'a> {
    account: &'a str,
    name: &'a str,
    replicas: usize,
    messages: u64,
    bytes: u64,
    last_seq: u64,
    consumers: u64,
    /// `None` unless this server leads the stream.
    followers: Option<&'a [FollowerMetrics]>,
    #[serde(skip_serializing_if = "Option::is_none")]
    faults: Option<&'a StreamFaults>,
    #[serde(skip_serializing_if = "Option::is_none")]
    commit_latency: Option<Percentiles>,
}

impl<'a> StreamRow<'a> {
    fn new(stream: &'a StreamMetrics) -> Self {
        Self {
            account: &stream.account,
            name: &stream.name,
            replicas: stream.replicas,
            messages: stream.messages,
            bytes: stream.bytes,
            last_seq: stream.last_seq,
            consumers: stream.consumer_count,
            followers: stream.led.as_ref().map(|led| &led.followers[..]),
            faults: stream.led.as_ref().map(|led| &led.faults).filter(|faults| !faults.is_empty()),
            commit_latency: stream.led.as_ref().and_then(|led| led.commit_latency),
        }
    }

    fn names(&self) -> Vec<&str> {
        let followers = self.followers.into_iter().flatten().map(|follower| &*follower.name);
        let faults = self.faults.into_iter().flat_map(StreamFaults::texts);
        [self.account, self.name].into_iter().chain(followers).chain(faults).collect()
    }

    /// Whether this server leads the stream, the stream has no faults, and all of its configured
    /// replicas are online and current.
    fn is_healthy(&self) -> bool {
        self.faults.is_none()
            && self.followers.as_ref().is_some_and(|followers| {
                followers.len() + 1 >= self.replicas
                    && followers.iter().all(|follower| follower.is_current && !follower.is_offline)
            })
    }
}

async fn streams(source: &dyn Source, question: &Question) -> Answer {
    let mut replicas = Inventory::collect_replicas(source).await.streams;
    // A stream's leader reports it (`led` is set). If a stream has no leader, each replica reports
    // it, or it would be missing from the dashboard.
    replicas.retain(|stream| {
        (stream.led.is_some() || stream.leader.is_empty())
            && question.selects(&stream.account, &stream.name)
            && question.matches(&[&stream.account, &stream.name])
    });
    replicas.sort_unstable_by_key(|stream| stream.group);
    let mut rows: Vec<_> = replicas.iter().map(StreamRow::new).collect();
    // Put unhealthy streams first, and then the slowest, because rows at the end are left out if
    // the table is too large.
    rows.sort_by_key(|row| (row.is_healthy(), Reverse(row.commit_latency.map(|all| all.p99_us))));
    table(source.clocks().wall, &rows, StreamRow::names, |row| row.commit_latency.is_some())
}

#[derive(Serialize)]
struct ConsumerRow<'a> {
    account: &'a str,
    stream: &'a str,
    name: String,
    pending: u64,
    ack_pending: u64,
    redelivered: u64,
    waiting: u64,
    delivered: u64,
    /// Seconds since the last delivery.
    idle: Option<u64>,
    /// Messages that the consumer has given up on, but could not yet store as dead letters.
    blocked: u64,
    #[serde(skip_serializing_if = "is_default")]
    paused: bool,
    #[serde(flatten)]
    delays: ConsumerDelays,
}

impl<'a> ConsumerRow<'a> {
    fn new(stream: &'a StreamMetrics, consumer: ConsumerMetrics) -> Self {
        Self {
            account: &stream.account,
            stream: &stream.name,
            name: consumer.name,
            pending: consumer.pending,
            ack_pending: consumer.ack_pending,
            redelivered: consumer.redelivered,
            waiting: consumer.waiting,
            delivered: consumer.delivered.consumer_seq,
            idle: consumer.delivered.age.map(|age| age.as_secs()),
            blocked: consumer.dead_letters.map_or(0, |letters| letters.blocked),
            paused: consumer.is_paused,
            delays: consumer.delays,
        }
    }
}

async fn consumers(source: &dyn Source, question: &Question) -> Answer {
    let mut led = Inventory::collect_replicas(source).await.streams;
    led.retain(|stream| stream.led.is_some() && question.selects(&stream.account, &stream.name));
    led.sort_unstable_by_key(|stream| stream.group);
    let mut rows = Vec::new();
    for batch in batches(led.iter().map(|stream| (stream.group, stream.consumer_count))) {
        let pages = pages(source, MetricsRequest::Consumers(batch)).await;
        for (group, children) in pages.flat_map(|page| page.children) {
            let Ok(index) = led.binary_search_by_key(&group, |stream| stream.group) else {
                continue;
            };
            let found = children.consumers.into_iter();
            let found = found.map(|consumer| ConsumerRow::new(&led[index], consumer));
            rows.extend(
                found.filter(|row| question.matches(&[row.account, row.stream, &row.name])),
            );
        }
    }
    // Put consumers with blocked dead letters first, and then the consumers that lag most, because
    // rows at the end are left out if the table is too large.
    rows.sort_by_key(|row| Reverse((row.blocked > 0, row.pending.saturating_add(row.ack_pending))));
    table(
        source.clocks().wall,
        &rows,
        |row| vec![row.account, row.stream, &row.name],
        |row| row.delays.ack_latency.is_some() || row.ack_pending > 0 || row.pending > 0,
    )
}

/// Splits the consumers of many streams into requests, each small enough for a shard to answer
/// without a pause. An item of `streams` is a stream's group id and its number of consumers.
fn batches(streams: impl Iterator<Item = (u64, u64)>) -> Vec<Vec<(u64, Range<usize>)>> {
    let mut batches: Vec<Vec<_>> = Vec::new();
    let mut room = 0;
    for (group, count) in streams {
        let mut rest = 0..usize::try_from(count).unwrap_or_default();
        while !rest.is_empty() {
            if room == 0 {
                batches.push(Vec::new());
                room = METRICS_PAGE_WORK;
            }
            let taken = rest.len().min(room);
            let batch = batches.last_mut().expect("a batch has room");
            batch.push((group, rest.start..rest.start + taken));
            rest.start += taken;
            room -= taken;
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_cover_every_consumer_with_bounded_work() {
        let batches = batches([(1, 200), (2, 0), (3, 400)].into_iter());
        assert_eq!(
            batches,
            [vec![(1, 0..200), (3, 0..56)], vec![(3, 56..312)], vec![(3, 312..400)]]
        );
    }

    #[test]
    fn an_account_with_hostile_names_neither_inflates_a_table_nor_hides_another() {
        let name = "\u{1}".repeat(255);
        let mut rows = vec![["greedy", name.as_str()]; 5000];
        rows.push(["modest", "S"]);
        let text = table(WallTime::default(), &rows, |row| row.to_vec(), |_| false).unwrap();
        assert!(text.len() <= TABLE_BYTES_MAX && text.contains("modest"));
        let table: Value = serde_json::from_str(&text).unwrap();
        let kept = table["rows"].as_array().unwrap().len();
        assert_eq!(table["omitted"], rows.len() - kept);
    }

    #[test]
    fn services_share_the_limit_of_members() {
        let members = vec![0; MEMBERS_MAX];
        let service = |subject| json!({ "account": "A", "subject": subject, "members": members });
        let all = json!({ "services": (["a.1", "a.2", "b.1"].map(service)) });
        let question = Question { search: "a.".into(), ..Question::about(Topic::Servicez) };
        let half = &members[..MEMBERS_MAX / 2];
        let selected = select_services(all, &question);
        assert_eq!(selected["services"].as_array().unwrap().len(), 2);
        assert_eq!(selected["services"][1]["members"], json!(half));
        assert_eq!(selected["services"][1]["members_omitted"], half.len());
    }

    #[test]
    fn long_texts_and_lists_are_cut() {
        let mut value = json!({ "names": vec![format!("a{}", "é".repeat(500)); 2 * LIST_MAX] });
        clip(&mut value);
        assert_eq!(value, json!({ "names": vec![format!("a{}…", "é".repeat(127)); LIST_MAX] }));
    }
}
