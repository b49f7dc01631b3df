//! The part of the stream API that a stream's leader serves: info, purge, and the stream's entries
//! in `STREAM.LIST` and `/jsz`.
//!
//! The creation, update or deletion of a stream is decided earlier, in the catalog; see
//! [`node`](crate::node). The leader only confirms a creation or an update to the client.
//!
//! A purge or a listing of subjects may take several turns of the event loop. So `purge` and `info`
//! only start the work, and `complete_purge` and `complete_info` build the responses when it is
//! done.

use ringmesh_base::api::JsOp;
use ringmesh_base::report::JetStreamRequest;
use ringmesh_base::subject;
use ringmesh_replication::GroupId;
use ringmesh_ring::Time;
use ringmesh_routing::router::Delivered;
use ringmesh_storage::{Pending, blocking};
use serde::{Deserialize, Serialize, Serializer};
use serde_json::{Value, json};

use super::handle::{ReadHandle, StreamHandle};
use super::messages::DeleteRequest;
use super::{ApiResult, Completion, PAGE_BYTES, Page, Request, json_response};
use crate::bus::MessageBus;
use crate::consumer::Consumer;
use crate::consumer::table::Consumers;
use crate::core::Core;
use crate::error::{ApiError, BAD_REQUEST, SEALED};
use crate::json::{self, Stamp, is_default};
use crate::mirror::upstream::SourceInfo;
use crate::operation::GatedBus;
use crate::refusals;
use crate::stream::Stream;
use crate::stream::config::StreamConfig;
use crate::stream::consumer_tasks::ConsumerTask;
use crate::stream::messages::Messages;
use crate::streams::Streams;

/// Page sizes of list responses.
pub(crate) const NAMES_PER_PAGE: usize = 1024;
pub(crate) const INFOS_PER_PAGE: usize = 256;
const SUBJECTS_PER_PAGE: usize = 100_000;
/// The most bytes of all lists in a stream's info on any server, because the shard encodes a
/// response at once. It holds a page of subjects of 167 bytes, or two million deleted sequences.
pub(crate) const LIST_BYTES_MAX: usize = 16 << 20;
/// The longest request body that is parsed merely to estimate the size of the response.
const ESTIMATED_BODY_MAX: usize = 256;
/// The most lost sequences that are listed.
/// A single lost range can have more sequences than fit into a response.
const LOST_MAX: usize = 10_000;

#[derive(Serialize)]
pub(crate) struct StreamState {
    messages: u64,
    bytes: u64,
    first_seq: u64,
    first_ts: Stamp,
    last_seq: u64,
    last_ts: Stamp,
    /// Also absent if the subjects have not been counted yet.
    #[serde(skip_serializing_if = "is_default")]
    num_subjects: u64,
    /// Message counts by subject.
    #[serde(skip_serializing_if = "is_default", serialize_with = "by_subject")]
    subjects: Vec<(Box<[u8]>, u64)>,
    #[serde(skip_serializing_if = "is_default")]
    num_deleted: u64,
    #[serde(skip_serializing_if = "is_default")]
    deleted: Vec<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lost: Option<LostData>,
    consumer_count: usize,
}

/// Messages that were dropped because they were corrupt.
#[derive(Serialize)]
struct LostData {
    msgs: Vec<u64>,
    bytes: u64,
}

fn by_subject<S: Serializer>(
    subjects: &[(Box<[u8]>, u64)],
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(subjects.iter().map(|(name, len)| (String::from_utf8_lossy(name), len)))
}

#[derive(Serialize)]
struct StreamInfo<'a> {
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    page: Option<Page>,
    config: StreamConfig,
    created: Stamp,
    state: StreamState,
    #[serde(skip_serializing_if = "str::is_empty")]
    domain: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    cluster: Option<&'a Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mirror: Option<SourceInfo<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sources: Vec<SourceInfo<'a>>,
    /// The stream and its mirrors; absent if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    alternates: Option<&'a Value>,
    ts: Stamp,
    #[serde(skip_serializing_if = "is_default")]
    did_create: bool,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct InfoRequest {
    deleted_details: bool,
    subjects_filter: String,
    offset: i64,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PurgeRequest {
    filter: String,
    seq: u64,
    keep: u64,
}

#[derive(Serialize)]
struct Purged {
    success: bool,
    purged: u64,
}

impl StreamState {
    pub(crate) fn of(stream: &Stream) -> Self {
        Self::new(&stream.messages, stream.consumers.visible(&stream.log))
    }

    /// The state of a replica, which need not be the leader.
    pub(crate) fn new(messages: &Messages, consumer_count: usize) -> Self {
        Self {
            messages: messages.len(),
            bytes: messages.bytes(),
            first_seq: messages.first_seq(),
            first_ts: Stamp(blocking(|| messages.first_time())),
            last_seq: messages.last_seq(),
            last_ts: Stamp(messages.last_time()),
            num_subjects: messages.recent_subject_count().unwrap_or(0),
            subjects: Vec::new(),
            num_deleted: messages.deleted_count(),
            deleted: Vec::new(),
            lost: lost_data(messages),
            consumer_count,
        }
    }
}

fn lost_data(messages: &Messages) -> Option<LostData> {
    let ranges = messages.lost();
    let msgs = ranges.iter().flat_map(|range| range.first..=range.last).take(LOST_MAX).collect();
    let bytes = ranges.iter().map(|range| range.bytes).sum();
    (!ranges.is_empty()).then_some(LostData { msgs, bytes })
}

impl<'a> StreamInfo<'a> {
    fn new(stream: &'a Stream, core: &'a Core) -> Self {
        let upstreams = |is_mirror| {
            let upstreams =
                stream.inputs.sources.links().filter(move |link| link.is_mirror == is_mirror);
            upstreams.map(|upstream| upstream.info(core.now))
        };
        Self {
            page: None,
            config: stream.config.with_server_metadata(),
            created: Stamp(stream.created),
            state: StreamState::of(stream),
            domain: &core.options.domain,
            cluster: stream.view.cluster_info(core),
            mirror: upstreams(true).next(),
            sources: upstreams(false).collect(),
            alternates: None,
            ts: Stamp(core.date()),
            did_create: false,
        }
    }
}

impl Consumers {
    /// Rejects new consumer limits that existing consumers would violate.
    pub(crate) fn check_limits(
        &self,
        old: &StreamConfig,
        config: &StreamConfig,
    ) -> Result<(), ApiError> {
        let (old, new) = (&old.consumer_limits, &config.consumer_limits);
        let is_changed = |old: i64, new: i64| new > 0 && new != old;
        if !is_changed(old.inactive_threshold, new.inactive_threshold)
            && !is_changed(old.max_ack_pending, new.max_ack_pending)
        {
            return Ok(());
        }
        let is_over = |value: i64, max: i64| max > 0 && value > max;
        let consumers = self.iter();
        let wrong: Vec<&str> = consumers
            .filter(|consumer| {
                is_over(consumer.config.inactive_threshold, new.inactive_threshold)
                    || is_over(consumer.config.max_ack_pending, new.max_ack_pending)
            })
            .map(|consumer| &*consumer.name)
            .take(NAMES_PER_PAGE)
            .collect();
        if wrong.is_empty() {
            return Ok(());
        }
        let text = format!("change to limits violates consumers: {}", wrong.join(", "));
        Err(ApiError::new(500, 10069, text))
    }
}

/// The bytes of subjects, and likewise of deleted sequences, that a stream's info may list.
///
/// These lists may exceed [`PAGE_BYTES`] if memory allows, because deleted sequences have no second
/// page, and nats.py asks for only one page of subjects.
pub(super) fn list_bytes_max(core: &Core, lists_both: bool) -> usize {
    let max = if lists_both { LIST_BYTES_MAX / 2 } else { LIST_BYTES_MAX };
    core.quotas.memory().transient_limit().clamp(PAGE_BYTES, max)
}

/// Whether the body of a `STREAM.INFO` may ask for deleted sequences or for several subjects.
pub(crate) fn may_ask_for_lists(body: &[u8]) -> bool {
    body.len() > ESTIMATED_BODY_MAX
        || json::read_optional_lenient(body).is_ok_and(|params: InfoRequest| {
            params.deleted_details || subject::has_wildcard(params.subjects_filter.as_bytes())
        })
}

/// Starts loading from disk what the response to a request will read, so that the handler does not
/// block. Returns `Pending` until that data is cached.
pub(crate) fn prefetch_request(
    messages: &Messages,
    message: &Delivered,
    now: Time,
) -> Result<(), Pending> {
    match Request::parse(message) {
        Some((JsOp::MessageDelete, request)) => {
            let params: DeleteRequest = json::read_lenient(request.body).unwrap_or_default();
            messages.may_remove()?;
            messages.get(params.seq)?;
            if params.no_erase { Ok(()) } else { messages.await_probe(now) }
        }
        Some((JsOp::StreamInfo | JsOp::StreamUpdate | JsOp::StreamSnapshot, _)) => {
            messages.prefetch_state()
        }
        Some(_) | None => Ok(()),
    }
}

impl Streams {
    /// A stream's entry in the response to `STREAM.LIST`. `None` if the stream is not running on
    /// this shard, or is still being restored.
    pub(crate) fn list_entry(&self, group: GroupId) -> Option<Vec<u8>> {
        let stream = self.stream(group).filter(|stream| stream.is_complete)?;
        json_response(&StreamInfo {
            config: stream.config.clone(),
            ..StreamInfo::new(stream, &self.core)
        })
        .ok()
    }

    /// A stream's entry in `/jsz`.
    pub(crate) fn stream_detail(
        &self,
        group: GroupId,
        request: &JetStreamRequest,
        bus: &dyn MessageBus,
    ) -> Option<Value> {
        let stream = self.stream(group).filter(|stream| stream.is_complete)?;
        let info = StreamInfo::new(stream, &self.core);
        let mut detail = json!({
            "name": stream.config.name,
            "created": Stamp(stream.created).to_string(),
            "cluster": stream.view.cluster,
            "state": info.state,
        });
        if let Some(latency) = stream.log.commits.latency.percentiles(self.core.now) {
            detail["commit_latency"] = json!(latency);
        }
        if let Some(mirror) = info.mirror {
            detail["mirror"] = json!(mirror);
        }
        if !info.sources.is_empty() {
            detail["sources"] = json!(info.sources);
        }
        if request.config {
            detail["config"] = json!(stream.config);
        }
        if request.consumers {
            let info = |consumer: &Consumer| {
                let is_bound = consumer.has_push_interest(bus, stream.account);
                let mut info = consumer.info(&self.core, &stream.config.name, is_bound);
                info.cluster = stream
                    .view
                    .cluster_info(&self.core)
                    .map(|cluster| consumer.cluster_info(cluster));
                let mut info = json!(info);
                consumer.add_delays(&self.core, &stream.messages, &mut info);
                info
            };
            let is_selected = |consumer: &&Consumer| {
                request.consumer.is_empty() || *consumer.name == *request.consumer
            };
            let selected = stream.consumers.monitored().filter(is_selected);
            detail["consumer_detail"] = selected.map(info).collect();
        }
        Some(detail)
    }
}

/// Responds to the request that has created a stream, or to a repetition of it. Only the first
/// response comes with an advisory.
pub(super) fn confirm_creation(mut handle: StreamHandle<'_>, bus: &mut GatedBus<'_>) -> ApiResult {
    let (stream, core) = handle.get()?;
    if std::mem::take(&mut stream.is_new) {
        stream.send_action_advisory(core, bus, "CREATED", "create");
    }
    json_response(&StreamInfo { did_create: true, domain: "", ..StreamInfo::new(stream, core) })
}

/// Responds to the request that has updated a stream.
pub(super) fn confirm_update(
    mut handle: StreamHandle<'_>,
    request: &Request<'_>,
    bus: &mut GatedBus<'_>,
) -> ApiResult {
    let (stream, core) = handle.get()?;
    stream.send_action_advisory(core, bus, "UPDATED", "modify");
    handle.complete(request, Completion::StreamUpdated, bus)
}

/// The stream's info as a response.
pub(crate) fn describe(stream: &Stream, core: &Core) -> ApiResult {
    json_response(&StreamInfo::new(stream, core))
}

/// Starts to serve `STREAM.INFO`. If a listing outlasts this turn, the result is
/// empty, and `complete_info` builds the response later.
pub(super) fn info(
    mut handle: ReadHandle<'_>,
    request: &Request<'_>,
    bus: &mut GatedBus<'_>,
) -> ApiResult {
    let params: InfoRequest = json::read_optional(request.body, handle.options())?;
    let offset = usize::try_from(params.offset).unwrap_or(0);
    let page = offset..offset.saturating_add(SUBJECTS_PER_PAGE);
    handle.respond_with_info(request, &params.subjects_filter, page, params.deleted_details, bus)
}

/// Whether the body of `STREAM.INFO` asks for subjects or deleted sequences, or is invalid.
pub(crate) fn needs_listing(body: &[u8]) -> bool {
    let params = json::read_optional_lenient::<InfoRequest>(body);
    !params.is_ok_and(|params| !params.deleted_details && params.subjects_filter.is_empty())
}

pub(super) fn complete_info(stream: &mut Stream, core: &Core, request: &Request<'_>) -> ApiResult {
    let params: InfoRequest = json::read_optional_lenient(request.body)?;
    let listing = std::mem::take(&mut stream.tasks.listing);
    let gaps = std::mem::take(&mut stream.tasks.gaps);
    let mut info = StreamInfo::new(stream, core);
    info.cluster = Some(&stream.view.cluster).filter(|cluster| !cluster.is_null());
    info.alternates = Some(&stream.view.alternates).filter(|alternates| !alternates.is_null());
    let mut page = Page { total: 0, offset: 0, limit: 0 };
    if params.deleted_details {
        info.state.deleted = gaps.into_iter().flatten().collect();
        // A short list serves better than an error: `nats stream gaps` finds the rest by itself.
        if (info.state.deleted.len() as u64) < info.state.num_deleted {
            refusals::note_bound(core, stream.account, "the length of deleted_details");
        }
    }
    if !listing.subjects.is_empty() {
        let limit =
            if listing.bytes_left == 0 { listing.subjects.len() } else { SUBJECTS_PER_PAGE };
        page = Page::new(listing.total, params.offset, limit);
        info.state.subjects = listing.subjects;
    }
    info.page = Some(page);
    json_response(&info)
}

/// Builds the response to a purge.
///
/// If the purge's filter covers all filters of a consumer, and that consumer has nothing left to
/// deliver or to be acknowledged, the consumer moves to the end of the stream. For example, after a
/// purge of `orders.>` no message is left for a consumer of `orders.eu`.
pub(super) fn complete_purge(
    stream: &mut Stream,
    core: &mut Core,
    request: &Request<'_>,
) -> ApiResult {
    let PurgeRequest { filter, .. } = json::read_optional_lenient(request.body)?;
    let purged = stream.tasks.purged;
    if purged > 0 && !filter.is_empty() {
        let task = ConsumerTask::SkipCovered { slot: 0, filter: filter.as_bytes().into() };
        stream.runner().start_consumer_task(core, task);
    }
    json_response(&Purged { success: true, purged })
}

/// Starts a purge. If it outlasts this turn, the result is empty, and `complete_purge` builds the
/// response later.
pub(super) fn purge(
    mut handle: StreamHandle<'_>,
    request: &Request<'_>,
    bus: &mut GatedBus<'_>,
) -> ApiResult {
    let params: PurgeRequest = json::read_optional(request.body, handle.options())?;
    let (stream, core) = handle.get()?;
    if stream.config.sealed {
        return Err(SEALED);
    }
    if stream.config.deny_purge {
        return Err(ApiError::new(500, 10110, "stream purge not permitted"));
    }
    if params.seq > 0 && params.keep > 0 {
        return Err(BAD_REQUEST);
    }
    stream.runner().purge(core, params.filter.as_bytes(), params.seq, params.keep);
    handle.complete(request, Completion::Purged, bus)
}
