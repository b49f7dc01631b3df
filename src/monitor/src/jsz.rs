//! `/jsz`: JetStream statistics.

use ringmesh_auth::account::Accounts;
use ringmesh_base::json::is_default;
use ringmesh_base::report::{
    JetStreamAccount, JetStreamReport, JetStreamRequest, ReportRequest, ShardReport,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::format::time;
use super::query::Query;
use super::{Refused, Source, list_limit};

/// The parameters of a request.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "each is an option of a request")]
pub(super) struct Params {
    accounts: bool,
    streams: bool,
    #[serde(alias = "consumer")]
    consumers: bool,
    config: bool,
    raft: bool,
    account: String,
    /// Whether only the JetStream leader responds.
    leader_only: bool,
    stream_leader_only: bool,
    /// The number of accounts to skip. `limit` is the most accounts to list after those.
    offset: i64,
    limit: i64,
}

impl Params {
    /// Parses the HTTP query.
    ///
    /// # Errors
    /// The error text for an invalid parameter.
    pub(super) fn from_query(query: &Query) -> Result<Self, String> {
        let accounts = query.boolean("accounts")?;
        let streams = query.boolean("streams")?;
        let consumers = query.boolean("consumers")?;
        // This parameter is validated but has no effect.
        query.boolean("direct-consumers")?;
        let config = query.boolean("config")?;
        let offset = query.int("offset")?;
        let limit = query.int("limit")?;
        let leader_only = query.boolean("leader-only")?;
        let raft = query.boolean("raft")?;
        let stream_leader_only = query.boolean("stream-leader-only")?;
        let account = query.text("acc").into();
        Ok(Self {
            accounts,
            streams,
            consumers,
            config,
            raft,
            account,
            leader_only,
            stream_leader_only,
            offset,
            limit,
        })
    }

    /// Rejects a leader-only request unless this server is the JetStream leader.
    ///
    /// # Errors
    /// [`Refused::NotLeader`].
    pub(super) async fn check_leader(&self, source: &dyn Source) -> Result<(), Refused> {
        if self.leader_only
            && !report(source, JetStreamRequest::default()).await.is_some_and(|report| report.leads)
        {
            return Err(Refused::NotLeader);
        }
        Ok(())
    }
}

/// Builds the response.
pub(super) async fn jsz(source: &dyn Source, params: Params) -> Jsz {
    let Params { accounts, streams, consumers, config, account, offset, limit, .. } = params;
    let accounts = accounts || streams || consumers || !account.is_empty();
    let streams = streams || consumers;
    let led_only = params.stream_leader_only;
    let request = JetStreamRequest {
        accounts,
        streams,
        consumers,
        config,
        led_only,
        raft: params.raft,
        account,
        ..Default::default()
    };
    // Get the totals and the accounts first. `add_streams` then fetches the streams in pages.
    let report = report(source, JetStreamRequest { streams: false, ..request.clone() }).await;
    let is_enabled = report.is_some();
    let mut report = report.unwrap_or_default();
    if streams {
        add_streams(&mut report, source, request).await;
        super::workers::name_workers(source, &mut report).await;
    }
    Jsz {
        stats: Stats::new(&report),
        server_id: source.details().server_id.clone(),
        now: time(source.clocks().wall),
        disabled: !is_enabled,
        config: Config::new(&report),
        limits: is_enabled.then(|| Limits::new(&report)),
        format: is_enabled.then_some(Format {
            level: report.format_level,
            supported_level: report.supported_format_level,
        }),
        streams: report.streams,
        // Only a clustered server reports how many streams it leads. 0 omits the field.
        streams_leader: if report.meta_cluster.is_null() { 0 } else { report.streams_led },
        consumers: report.consumers,
        messages: report.messages,
        bytes: report.bytes,
        meta_cluster: report.meta_cluster,
        total: report.accounts,
        account_details: (report.details.into_iter())
            .skip(usize::try_from(offset).unwrap_or(0))
            .take(list_limit(limit))
            .map(|(id, account)| AccountDetail::new(id, account, &source.accounts()))
            .collect(),
    }
}

/// Adds the streams to the accounts of a report, page by page.
async fn add_streams(report: &mut JetStreamReport, source: &dyn Source, request: JetStreamRequest) {
    let mut cursors = Vec::new();
    loop {
        let page = JetStreamRequest { page: Some(std::mem::take(&mut cursors)), ..request.clone() };
        let page = ReportRequest { jetstream: Some(page), ..ReportRequest::default() };
        for ShardReport { shard, jetstream, .. } in source.reports(page).await {
            let Some(page) = jetstream else { continue };
            // `cursors[n]` is where the next page of shard `n` begins, or `None` if that shard is
            // done. Fill in `None` for the shards that have returned no page.
            cursors.resize(shard.index(), None);
            cursors.push(page.next_page);
            for (name, found) in page.details {
                if let Some(account) = report.details.get_mut(&name) {
                    account.streams.extend(found.streams);
                }
            }
        }
        if cursors.iter().all(Option::is_none) {
            return;
        }
    }
}

/// Collects the report of the whole server; `None` if JetStream is disabled.
pub(super) async fn report(
    source: &dyn Source,
    request: JetStreamRequest,
) -> Option<JetStreamReport> {
    let request = ReportRequest { jetstream: Some(request), ..ReportRequest::default() };
    let reports = source.reports(request).await;
    reports.into_iter().filter_map(|report| report.jetstream).reduce(JetStreamReport::merge)
}

/// The `/jsz` response.
#[derive(Debug, Serialize)]
pub(super) struct Jsz {
    #[serde(flatten)]
    stats: Stats,
    server_id: String,
    now: String,
    #[serde(skip_serializing_if = "is_default")]
    disabled: bool,
    config: Config,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<Limits>,
    #[serde(skip_serializing_if = "Option::is_none")]
    format: Option<Format>,
    streams: u64,
    #[serde(skip_serializing_if = "is_default")]
    streams_leader: u64,
    consumers: u64,
    messages: u64,
    bytes: u64,
    #[serde(skip_serializing_if = "Value::is_null")]
    meta_cluster: Value,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    account_details: Vec<AccountDetail>,
    total: u64,
}

/// The level of the disk and wire formats in use, and the highest level that this version supports.
/// After an upgrade, they differ until the operator finalizes it.
#[derive(Debug, Serialize)]
struct Format {
    level: u32,
    supported_level: u32,
}

#[derive(Debug, Serialize)]
struct AccountDetail {
    name: String,
    id: String,
    #[serde(flatten)]
    stats: Stats,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stream_detail: Vec<Value>,
}

impl AccountDetail {
    fn new(id: String, account: JetStreamAccount, accounts: &Accounts) -> Self {
        let stats = Stats {
            memory: account.memory,
            storage: account.storage,
            // nats-server reports the account's limits in the `reserved` fields, and shows -1
            // (unlimited) as `u64::MAX`.
            reserved_memory: account.max_memory.cast_unsigned(),
            reserved_storage: account.max_storage.cast_unsigned(),
            accounts: 0,
            ha_assets: 0,
            api: Api { level: 0, total: account.requests, errors: account.errors },
        };
        Self {
            name: accounts
                .find(id.as_bytes())
                .map_or(&*id, |account| accounts.title(account))
                .to_owned(),
            id,
            stats,
            stream_detail: account.streams.into_values().collect(),
        }
    }
}

/// The `jetstream` section of `/varz`; empty if JetStream is disabled.
#[derive(Debug, Default, Serialize)]
pub(super) struct Summary {
    #[serde(skip_serializing_if = "Option::is_none")]
    config: Option<Config>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stats: Option<Stats>,
    #[serde(skip_serializing_if = "Value::is_null")]
    meta: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<Limits>,
}

impl Summary {
    pub(super) fn new(reports: &[ShardReport]) -> Self {
        let reports = reports.iter().filter_map(|report| report.jetstream.clone());
        let Some(report) = reports.reduce(JetStreamReport::merge) else { return Self::default() };
        Self {
            config: Some(Config::new(&report)),
            stats: Some(Stats::new(&report)),
            limits: Some(Limits::new(&report)),
            meta: report.meta_cluster,
        }
    }
}

/// The `jetstream` section of STATSZ; null if JetStream is disabled. Every server broadcasts it, so
/// it omits the store directory, and only the metadata leader lists its peers.
#[must_use]
pub fn jetstream_statsz(reports: &[ShardReport]) -> Value {
    let mut summary = Summary::new(reports);
    let Some(config) = &mut summary.config else { return Value::Null };
    config.store_dir.clear();
    let leads =
        reports.iter().filter_map(|report| report.jetstream.as_ref()).any(|report| report.leads);
    if !leads && let Some(meta) = summary.meta.as_object_mut() {
        meta.remove("replicas");
    }
    serde_json::json!(summary)
}

#[derive(Debug, Serialize)]
struct Stats {
    memory: u64,
    storage: u64,
    reserved_memory: u64,
    reserved_storage: u64,
    accounts: u64,
    ha_assets: u64,
    api: Api,
}

impl Stats {
    const fn new(report: &JetStreamReport) -> Self {
        Self {
            memory: report.memory,
            storage: report.storage,
            reserved_memory: report.reserved_memory,
            reserved_storage: report.reserved_storage,
            accounts: report.accounts,
            ha_assets: report.ha_assets,
            api: Api { level: report.level, total: report.requests, errors: report.errors },
        }
    }
}

#[derive(Debug, Serialize)]
struct Api {
    level: u64,
    total: u64,
    errors: u64,
}

#[derive(Debug, Serialize)]
struct Config {
    max_memory: u64,
    max_storage: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    store_dir: String,
    /// Whether `sync_interval` is `always`.
    #[serde(skip_serializing_if = "is_default")]
    sync_always: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    domain: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    unique_tag: String,
    #[serde(skip_serializing_if = "is_default")]
    strict: bool,
}

impl Config {
    fn new(report: &JetStreamReport) -> Self {
        Self {
            max_memory: report.max_memory,
            max_storage: report.max_storage,
            store_dir: report.store_dir.clone(),
            sync_always: report.syncs_always,
            domain: report.domain.clone(),
            unique_tag: report.unique_tag.clone(),
            strict: report.is_strict,
        }
    }
}

#[derive(Debug, Serialize)]
struct Limits {
    #[serde(skip_serializing_if = "is_default")]
    max_request_batch: u64,
    #[serde(skip_serializing_if = "is_default")]
    max_ack_pending: u64,
    #[serde(skip_serializing_if = "is_default")]
    max_ha_assets: u64,
    default_max_consumers: u64,
}

impl Limits {
    fn new(report: &JetStreamReport) -> Self {
        Self {
            max_request_batch: report.consumer_limits.max_request_batch.try_into().unwrap_or(0),
            max_ack_pending: report.consumer_limits.max_ack_pending.try_into().unwrap_or(0),
            max_ha_assets: report.max_ha_assets,
            default_max_consumers: report.default_max_consumers,
        }
    }
}
