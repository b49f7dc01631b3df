//! The stream API: create, update, info, list, purge and delete.

use std::rc::Rc;

use serde::{Deserialize, Serialize, Serializer};

use super::{ApiResult, Completion, Page, PageRequest, Request, json_response, success};
use crate::base::ids::AccountId;
use crate::base::subject;
use crate::jetstream::JetStream;
use crate::jetstream::bus::{Destination, MessageBus, STREAMS};
use crate::jetstream::cluster::ClusterInfo;
use crate::jetstream::core::Core;
use crate::jetstream::error::{
    ACCOUNT_MAX, ApiError, BAD_REQUEST, CONSUMERS_MAX, MAX_BYTES_MISSING, MEMORY_MAX,
    MIRROR_CHANGED, NOT_EMPTY, SEALED, STORAGE_MAX, STREAM_BYTES_MAX, STREAM_NAME_IN_USE,
    STREAM_NAME_MISMATCH, STREAM_NOT_FOUND, STREAMS_MAX, SUBJECTS_OVERLAP,
};
use crate::jetstream::json::{self, Stamp, is_default};
use crate::jetstream::limits::bytes_max;
use crate::jetstream::mirror::upstream::SourceInfo;
use crate::jetstream::quotas::{Resource, metadata_size};
use crate::jetstream::stream::Stream;
use crate::jetstream::stream::config::{Storage, StreamConfig};
use crate::jetstream::stream::filters::OverlapIndex;

/// Page sizes of list responses.
pub(crate) const NAMES_PER_PAGE: usize = 1024;
pub(crate) const INFOS_PER_PAGE: usize = 256;
const SUBJECTS_PER_PAGE: usize = 100_000;
/// Sequences listed for `deleted_details`; `num_deleted` is always exact.
const DELETED_MAX: usize = 100_000;
/// The hard limit on streams per account; each takes a few kilobytes.
const STREAMS_MAX_COUNT: usize = 100_000;

#[derive(Serialize)]
pub(crate) struct StreamState {
    messages: u64,
    bytes: u64,
    first_seq: u64,
    first_ts: Stamp,
    last_seq: u64,
    last_ts: Stamp,
    #[serde(skip_serializing_if = "is_default")]
    num_subjects: usize,
    /// Message counts by subject.
    #[serde(skip_serializing_if = "is_default", serialize_with = "by_subject")]
    subjects: Vec<(Rc<[u8]>, usize)>,
    #[serde(skip_serializing_if = "is_default")]
    num_deleted: u64,
    #[serde(skip_serializing_if = "is_default")]
    deleted: Vec<u64>,
    consumer_count: usize,
}

fn by_subject<S: Serializer>(
    subjects: &[(Rc<[u8]>, usize)],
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
    cluster: Option<ClusterInfo<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mirror: Option<SourceInfo<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    sources: Vec<SourceInfo<'a>>,
    /// The stream and its mirrors; empty if it has none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    alternates: Vec<Alternate<'a>>,
    ts: Stamp,
    #[serde(skip_serializing_if = "is_default")]
    did_create: bool,
}

/// A stream with the same messages.
#[derive(Serialize)]
struct Alternate<'a> {
    name: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    domain: &'a str,
    cluster: &'a str,
}

#[derive(Serialize)]
struct StreamAdvisory<'a> {
    stream: &'a str,
    action: &'a str,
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

impl Stream {
    pub(crate) fn state(&self) -> StreamState {
        let messages = &self.messages;
        let first_seq = messages.first_seq();
        let span = if messages.is_empty() { 0 } else { messages.last_seq + 1 - first_seq };
        StreamState {
            messages: messages.len(),
            bytes: messages.bytes,
            first_seq,
            first_ts: Stamp(messages.first().map_or(0, |(_, stored)| stored.time)),
            last_seq: messages.last_seq,
            last_ts: Stamp(messages.last_time),
            num_subjects: messages.subject_count(),
            subjects: Vec::new(),
            num_deleted: span - messages.len(),
            deleted: Vec::new(),
            consumer_count: self.consumer_count(),
        }
    }

    fn info<'a>(&'a self, core: &'a Core) -> StreamInfo<'a> {
        let upstreams = |is_mirror| {
            let upstreams = self.upstreams.values().filter(move |it| it.is_mirror == is_mirror);
            upstreams.map(|upstream| upstream.info(core.now))
        };
        StreamInfo {
            page: None,
            config: self.config.with_server_metadata(),
            created: Stamp(self.created),
            state: self.state(),
            domain: &core.options.domain,
            cluster: core.options.is_replicated.then(|| core.cluster_info('S', &self.config)),
            mirror: upstreams(true).next(),
            sources: upstreams(false).collect(),
            alternates: Vec::new(),
            ts: Stamp(core.now),
            did_create: false,
        }
    }

    pub(super) fn purge_response(&self) -> ApiResult {
        json_response(&Purged { success: true, purged: self.tasks.purged })
    }

    /// Rejects new consumer limits that existing consumers would violate.
    fn check_consumers(&self, config: &StreamConfig) -> Result<(), ApiError> {
        let (old, new) = (&self.config.consumer_limits, &config.consumer_limits);
        let is_changed = |old: i64, new: i64| new > 0 && new != old;
        if !is_changed(old.inactive_threshold, new.inactive_threshold)
            && !is_changed(old.max_ack_pending, new.max_ack_pending)
        {
            return Ok(());
        }
        let is_over = |value: i64, max: i64| max > 0 && value > max;
        let consumers = self.consumers.iter();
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

    /// The lowest deleted sequences after the first message. A gap may span 2^63 of them.
    fn deleted(&self) -> Vec<u64> {
        let messages = &self.messages;
        let ends = messages.seqs_from(0).skip(1).map(|next| next - 1).chain([messages.last_seq]);
        let gaps = messages.seqs_from(0).zip(ends).inspect(|_| messages.charge(1));
        gaps.flat_map(|(seq, end)| (seq..end).map(|it| it + 1)).take(DELETED_MAX).collect()
    }
}

/// Decodes a stream configuration and the `pedantic` flag.
fn read_config(request: &Request<'_>) -> Result<(StreamConfig, bool), ApiError> {
    if request.body.trim_ascii().is_empty() {
        return Err(STREAM_NAME_MISMATCH);
    }
    let mut value = json::parse(request.body)?;
    let pedantic = value.as_object_mut().and_then(|fields| fields.remove("pedantic"));
    Ok((json::from_value(value)?, pedantic.is_some_and(|value| value == true)))
}

/// Checks that the subject and the body name the same stream.
fn check_name(request: &Request<'_>, config: &StreamConfig) -> Result<(), ApiError> {
    if config.name == request.stream() { Ok(()) } else { Err(STREAM_NAME_MISMATCH) }
}

impl JetStream {
    /// The slot of the stream named in the subject.
    pub(crate) fn stream_of(&self, request: &Request<'_>) -> Result<u32, ApiError> {
        self.find(request.message.account, request.stream()).ok_or(STREAM_NOT_FOUND)
    }

    pub(crate) fn create_stream(
        &mut self,
        request: &Request<'_>,
        bus: &mut dyn MessageBus,
    ) -> ApiResult {
        let account = request.message.account;
        let (config, pedantic) = read_config(request)?;
        check_name(request, &config)?;
        if config.mirror_direct && config.mirror.is_none() {
            return Err(ApiError::config("stream has no mirror but does have mirror direct"));
        }
        let config = config.check(pedantic, &|name| self.config_of(account, name))?;
        if config.sealed {
            return Err(ApiError::config("stream configuration for create can not be sealed"));
        }
        self.check_replicas(account, &config)?;
        if let Some(stream_slot) = self.find(account, &config.name) {
            let stream = &self.streams[stream_slot as usize];
            if stream.config != config {
                return Err(STREAM_NAME_IN_USE);
            }
            return json_response(&StreamInfo { did_create: true, ..stream.info(&self.core) });
        }
        self.check_name(account, &config.name, STREAM_NAME_IN_USE)?;
        self.check_resources(account, &config, 0)?;
        let name = config.name.clone();
        let stream_slot = self.insert_stream(account, config)?;
        let account = &mut self.accounts[account.index()];
        self.streams[stream_slot as usize].open(&mut self.core, bus, &account.name);
        account.streams.insert(name.into(), stream_slot);
        self.send_stream_advisory(stream_slot, "CREATED", "create", bus);
        let stream = &self.streams[stream_slot as usize];
        json_response(&StreamInfo { did_create: true, ..stream.info(&self.core) })
    }

    /// Inserts a stream without making it visible to clients.
    pub(crate) fn insert_stream(
        &mut self,
        account: AccountId,
        config: StreamConfig,
    ) -> Result<u32, ApiError> {
        if self.accounts[account.index()].streams.len() >= STREAMS_MAX_COUNT {
            return Err(STREAMS_MAX);
        }
        let entry = self.streams.vacant_entry();
        let stream_slot = u32::try_from(entry.key()).map_err(|_| STREAMS_MAX)?;
        let stream = entry.insert(Stream::new(&mut self.core, stream_slot, account, config));
        stream.log_config(&mut self.core, &self.accounts[account.index()].name);
        Ok(stream_slot)
    }

    /// The stream's info as a response.
    pub(crate) fn describe_stream(&self, stream_slot: u32) -> ApiResult {
        json_response(&self.streams[stream_slot as usize].info(&self.core))
    }

    /// The configuration of an account's stream.
    pub(crate) fn config_of(&self, account: AccountId, name: &str) -> Option<&StreamConfig> {
        let config = &self.streams[self.find(account, name)? as usize].config;
        // Source validation walks these lists.
        self.core.charge((1 + config.sources.len()) * (1 + config.subjects.len()));
        Some(config)
    }

    /// Checks account limits, subject overlap and the storage reservation. `before` is the number
    /// of bytes that the stream has already reserved.
    pub(crate) fn check_resources(
        &self,
        account: AccountId,
        config: &StreamConfig,
        before: u64,
    ) -> Result<(), ApiError> {
        self.check_account_limits(account, config)?;
        let others = self.streams.iter().map(|(_, stream)| stream);
        let others = others.filter(|it| it.account == account && it.config.name != config.name);
        let index = OverlapIndex::new(&config.subjects);
        let overlaps = index.overlaps(others.flat_map(|other| &other.config.subjects));
        self.core.charge(self.streams.len() + index.budget.visits());
        if overlaps? {
            return Err(SUBJECTS_OVERLAP);
        }
        let wanted = config.reserved().saturating_sub(before);
        let same = self.streams.iter().filter(|(_, it)| it.config.storage == config.storage);
        let reserved: u64 = same.map(|(_, it)| it.config.reserved()).sum();
        let options = &self.core.options;
        let (max, error) = match config.storage {
            Storage::Memory => (options.max_memory, MEMORY_MAX),
            Storage::File => (options.max_storage, STORAGE_MAX),
        };
        let is_full = wanted > 0 && reserved.saturating_add(wanted) > max;
        if is_full || max == 0 { Err(error) } else { Ok(()) }
    }

    fn send_stream_advisory(
        &mut self,
        stream_slot: u32,
        subject: &str,
        action: &str,
        bus: &mut dyn MessageBus,
    ) {
        let stream = &self.streams[stream_slot as usize];
        let name = &stream.config.name;
        let subject = format!("ADVISORY.STREAM.{subject}.{name}");
        let advisory = StreamAdvisory { stream: name, action };
        self.core.send_advisory(
            bus,
            stream.account,
            &subject,
            "advisory.v1.stream_action",
            &advisory,
        );
    }

    pub(crate) fn update_stream(
        &mut self,
        request: &Request<'_>,
        bus: &mut dyn MessageBus,
    ) -> ApiResult {
        let (config, pedantic) = read_config(request)?;
        let account = request.message.account;
        let mut config = config.check(pedantic, &|name| self.config_of(account, name))?;
        check_name(request, &config)?;
        let stream_slot = self.stream_of(request)?;
        self.check_replicas(account, &config)?;
        let stream = &self.streams[stream_slot as usize];
        // Removing `mirror` is allowed: it promotes the mirror to an ordinary stream.
        if config.mirror.is_some() && config.mirror != stream.config.mirror {
            return Err(MIRROR_CHANGED);
        }
        config.check_update(&stream.config)?;
        stream.check_consumers(&config)?;
        let before = stream.config.reserved();
        self.check_resources(account, &config, before)?;
        let stream = &mut self.streams[stream_slot as usize];
        let must_resubscribe = stream.config.subjects != config.subjects
            || stream.config.allow_direct != config.allow_direct;
        let has_new_subject_limit =
            stream.config.max_msgs_per_subject != config.max_msgs_per_subject;
        // A different replica count may move the stream to another tier.
        stream.release_bytes(&mut self.core);
        stream.configure(&self.core, config);
        self.core.ledger.add(stream.account, &stream.config, stream.messages.bytes);
        let account = &self.accounts[account.index()].name;
        let was_atomic = self.core.set_atomic(true);
        stream.log_config(&mut self.core, account);
        stream.enforce_limits(&mut self.core, has_new_subject_limit);
        stream.end_atomic(&mut self.core, was_atomic);
        if must_resubscribe {
            stream.subscribe(bus, self.core.options.requires_domain_prefix);
        }
        if !stream.config.mirror_direct || stream.config.mirror.is_none() {
            stream.serve_origin_gets(&self.core, bus, false);
        }
        stream.start_sourcing(&mut self.core, bus, account);
        stream.expire(&mut self.core);
        stream.arm(&mut self.core);
        self.send_stream_advisory(stream_slot, "UPDATED", "modify", bus);
        self.complete_after_tasks(request, stream_slot, Completion::StreamUpdated, bus)
    }

    pub(crate) fn delete_stream(
        &mut self,
        request: &Request<'_>,
        bus: &mut dyn MessageBus,
    ) -> ApiResult {
        if !json::is_empty(request.body) {
            return Err(NOT_EMPTY);
        }
        let stream_slot = self.stream_of(request)?;
        self.send_stream_advisory(stream_slot, "DELETED", "delete", bus);
        self.remove_stream(stream_slot, bus);
        success()
    }

    pub(crate) fn remove_stream(&mut self, stream_slot: u32, bus: &mut dyn MessageBus) {
        let mut stream = self.streams.remove(stream_slot as usize);
        self.accounts[stream.account.index()].streams.remove(&*stream.config.name);
        stream.release_bytes(&mut self.core);
        stream.log_deleted(&mut self.core);
        bus.discard_queued(stream.account, STREAMS + stream.slot);
        stream.unsubscribe(bus);
        stream.stop_sourcing(&mut self.core, bus);
        for consumer in stream.consumers.iter() {
            self.core.unbound.remove(stream.account, stream_slot, consumer);
            for pull in &consumer.waiting {
                let to = Destination::response(stream.account, &pull.reply);
                self.core.send_status(bus, to, "409 Consumer Deleted", "");
            }
        }
    }

    /// The account's streams whose subjects overlap `filter`, sorted by name.
    fn streams_with<'a>(
        &'a self,
        account: AccountId,
        filter: &'a str,
    ) -> impl Iterator<Item = (&'a str, &'a Stream)> {
        let streams = self.accounts[account.index()].streams.iter();
        let has = move |stream: &Stream| {
            self.core.charge(1 + stream.config.subjects.len() * filter.len().div_ceil(64));
            let overlaps =
                |subject: &String| subject::overlap(subject.as_bytes(), filter.as_bytes());
            filter.is_empty() || stream.config.subjects.iter().any(overlaps)
        };
        streams
            .map(|(name, stream_slot)| (&**name, &self.streams[*stream_slot as usize]))
            .filter(move |(_, stream)| has(stream))
    }

    pub(crate) fn stream_names(&self, request: &Request<'_>) -> ApiResult {
        #[derive(Serialize)]
        struct Names<'a> {
            #[serde(flatten)]
            page: Page,
            streams: Option<Vec<&'a str>>,
        }
        let params: PageRequest = json::read_optional(request.body)?;
        let all = self.streams_with(request.message.account, &params.subject);
        let names: Vec<_> = all.map(|(name, _)| name).collect();
        let page = Page::new(names.len(), params.offset, NAMES_PER_PAGE);
        let streams = Some(page.of(names)).filter(|names| !names.is_empty());
        json_response(&Names { page, streams })
    }

    pub(crate) fn stream_list(&self, request: &Request<'_>) -> ApiResult {
        #[derive(Serialize)]
        struct List<'a> {
            #[serde(flatten)]
            page: Page,
            streams: Vec<StreamInfo<'a>>,
        }
        let params: PageRequest = json::read_optional(request.body)?;
        let all: Vec<_> =
            self.streams_with(request.message.account, &params.subject).map(|(_, it)| it).collect();
        let mut page = Page::new(all.len(), params.offset, INFOS_PER_PAGE);
        let streams = page.of(all).into_iter();
        let streams = streams
            .map(|stream| StreamInfo { config: stream.config.clone(), ..stream.info(&self.core) });
        let streams = page.fill(streams, json::encoded_len);
        json_response(&List { page, streams })
    }

    /// The stream and its mirrors. Only reported in a cluster.
    fn alternates(&self, account: AccountId, name: &str) -> Vec<Alternate<'_>> {
        if !self.core.options.is_replicated {
            return Vec::new();
        }
        let streams = self.streams_with(account, "").map(|(_, stream)| &stream.config);
        let is_mirror = |it: &StreamConfig| it.mirror.as_ref().is_some_and(|it| it.name == name);
        let same = streams.filter(|it| it.name == name || is_mirror(it));
        let (domain, cluster) = (&*self.core.options.domain, &*self.core.view.cluster);
        let all: Vec<_> = same
            .map(|it| Alternate { name: &it.name, domain, cluster })
            .take(NAMES_PER_PAGE)
            .collect();
        if all.len() > 1 { all } else { Vec::new() }
    }

    pub(crate) fn stream_info(
        &mut self,
        request: &Request<'_>,
        bus: &mut dyn MessageBus,
    ) -> ApiResult {
        let params: InfoRequest = json::read_optional(request.body)?;
        let stream_slot = self.stream_of(request)?;
        if !params.subjects_filter.is_empty() {
            let offset = usize::try_from(params.offset).unwrap_or(0);
            let page = offset..offset.saturating_add(SUBJECTS_PER_PAGE);
            let stream = &mut self.streams[stream_slot as usize];
            stream.list_subjects(&mut self.core, params.subjects_filter.as_bytes(), page);
        }
        self.complete_after_tasks(request, stream_slot, Completion::StreamInfo, bus)
    }

    pub(super) fn stream_info_response(
        &mut self,
        request: &Request<'_>,
        stream_slot: u32,
    ) -> ApiResult {
        let params: InfoRequest = json::read_optional(request.body)?;
        let listing = std::mem::take(&mut self.streams[stream_slot as usize].tasks.listing);
        let stream = &self.streams[stream_slot as usize];
        let mut info = stream.info(&self.core);
        info.cluster = Some(self.core.cluster_info('S', &stream.config));
        info.alternates = self.alternates(request.message.account, &stream.config.name);
        let mut page = Page { total: 0, offset: 0, limit: 0 };
        if params.deleted_details {
            info.state.deleted = stream.deleted();
        }
        if !listing.subjects.is_empty() {
            page = Page::new(listing.total, params.offset, SUBJECTS_PER_PAGE);
            info.state.subjects = page.fill(listing.subjects.into_iter(), |(name, _)| name.len());
        }
        info.page = Some(page);
        json_response(&info)
    }

    pub(crate) fn purge_stream(
        &mut self,
        request: &Request<'_>,
        bus: &mut dyn MessageBus,
    ) -> ApiResult {
        let params: PurgeRequest = json::read_optional(request.body)?;
        let stream_slot = self.stream_of(request)?;
        let stream = &mut self.streams[stream_slot as usize];
        if stream.config.sealed {
            return Err(SEALED);
        }
        if stream.config.deny_purge {
            return Err(ApiError::new(500, 10110, "stream purge not permitted"));
        }
        if params.seq > 0 && params.keep > 0 {
            return Err(BAD_REQUEST);
        }
        stream.purge(&mut self.core, params.filter.as_bytes(), params.seq, params.keep);
        self.complete_after_tasks(request, stream_slot, Completion::Purged, bus)
    }

    /// Checks a new or updated stream against its account's limits.
    fn check_account_limits(
        &self,
        account: AccountId,
        config: &StreamConfig,
    ) -> Result<(), ApiError> {
        let ledger = &self.core.ledger;
        let limits = ledger.limits_of(account, config)?;
        let before = self.config_of(account, &config.name).map_or(0, metadata_size);
        let growth = metadata_size(config).saturating_sub(before);
        if !self.core.quotas.allows(account, Resource::MetadataBytes, growth) {
            return Err(ACCOUNT_MAX);
        }
        let has_tiers = ledger.tiers(account).is_some();
        let streams = self.streams.iter().map(|(_, stream)| stream);
        let others = streams
            .filter(|it| it.account == account && it.config.name != config.name)
            .filter(|it| !has_tiers || it.config.num_replicas == config.num_replicas);
        let is_full = |max: i64| max > 0 && others.clone().count() as u64 >= max.unsigned_abs();
        if is_full(limits.max_streams) {
            return Err(STREAMS_MAX);
        }
        if limits.max_consumers > 0 && config.max_consumers > limits.max_consumers {
            return Err(CONSUMERS_MAX);
        }
        if limits.max_bytes_required && config.max_bytes <= 0 {
            return Err(MAX_BYTES_MISSING);
        }
        let (longest, full) = match config.storage {
            Storage::Memory => (limits.memory_max_stream_bytes, MEMORY_MAX),
            Storage::File => (limits.storage_max_stream_bytes, STORAGE_MAX),
        };
        if longest > 0 && config.max_bytes > longest {
            return Err(STREAM_BYTES_MAX);
        }
        let same = others.filter(|it| it.config.storage == config.storage);
        let sum: u64 = same.map(|it| it.config.reserved()).fold(0, u64::saturating_add);
        // An unlimited stream needs at least one unreserved byte.
        let wanted = sum.saturating_add(config.reserved().max(1));
        let max = u64::try_from(bytes_max(&limits, config.storage));
        if max.is_ok_and(|max| wanted > max) { Err(full) } else { Ok(()) }
    }
}
