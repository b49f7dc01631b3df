//! `/jsz`: JetStream statistics.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Source;
use super::format::{is_false, time};
use super::query::Query;
use crate::base::report::{JetStreamReport, JetStreamRequest, ReportRequest, ShardReport};

/// The error for a leader-only request on a server that is not the leader.
pub const NOT_LEADER: &str = "filtered response: not leader";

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
    account: String,
    /// Whether only the JetStream leader responds.
    leader_only: bool,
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
        query.boolean("direct-consumers")?;
        let config = query.boolean("config")?;
        query.int("offset")?;
        query.int("limit")?;
        let leader_only = query.boolean("leader-only")?;
        query.boolean("raft")?;
        query.boolean("stream-leader-only")?;
        let account = query.text("acc").into();
        Ok(Self { accounts, streams, consumers, config, account, leader_only })
    }

    /// Rejects a leader-only request unless this server is the JetStream leader.
    ///
    /// # Errors
    /// [`NOT_LEADER`].
    pub(super) async fn check_leader(&self, source: &impl Source) -> Result<(), String> {
        let request = ReportRequest {
            jetstream: Some(JetStreamRequest::default()),
            ..ReportRequest::default()
        };
        if self.leader_only
            && !find_report(&source.reports(request).await).is_some_and(|it| it.leads)
        {
            return Err(NOT_LEADER.into());
        }
        Ok(())
    }
}

/// Builds the response.
pub(super) async fn jsz(source: &impl Source, params: Params) -> Jsz {
    let Params { accounts, streams, consumers, config, account, .. } = params;
    let accounts = accounts || streams || consumers || !account.is_empty();
    let streams = streams || consumers;
    let request =
        JetStreamRequest { accounts, streams, consumers, config, account, ..Default::default() };
    let request = ReportRequest { jetstream: Some(request), ..ReportRequest::default() };
    let report = find_report(&source.reports(request).await);
    let has_streams = report.is_some();
    let report = report.unwrap_or_default();
    Jsz {
        stats: Stats::new(&report),
        server_id: source.details().server_id.clone(),
        now: time(source.now()),
        disabled: !has_streams,
        config: Config::new(&report),
        limits: has_streams.then_some(Limits { default_max_consumers: 100_000 }),
        streams: report.streams,
        consumers: report.consumers,
        messages: report.messages,
        bytes: report.bytes,
        meta_cluster: report.meta_cluster,
        total: report.accounts,
        account_details: report.details,
    }
}

/// The report of the shard that runs JetStream.
pub(super) fn find_report(reports: &[ShardReport]) -> Option<JetStreamReport> {
    reports.iter().find_map(|report| report.jetstream.clone())
}

/// The `/jsz` response.
#[derive(Debug, Serialize)]
pub(super) struct Jsz {
    #[serde(flatten)]
    stats: Stats,
    server_id: String,
    now: String,
    #[serde(skip_serializing_if = "is_false")]
    disabled: bool,
    config: Config,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<Limits>,
    streams: u64,
    consumers: u64,
    messages: u64,
    bytes: u64,
    #[serde(skip_serializing_if = "Value::is_null")]
    meta_cluster: Value,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    account_details: Vec<Value>,
    total: u64,
}

/// The `jetstream` section of `/varz`; empty if JetStream is disabled.
#[derive(Debug, Default, Serialize)]
pub(super) struct Summary {
    #[serde(skip_serializing_if = "Option::is_none")]
    config: Option<Config>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stats: Option<Stats>,
    #[serde(skip_serializing_if = "Option::is_none")]
    limits: Option<Limits>,
}

impl Summary {
    pub(super) fn new(reports: &[ShardReport]) -> Self {
        let Some(report) = find_report(reports) else { return Self::default() };
        Self {
            config: Some(Config::new(&report)),
            stats: Some(Stats::new(&report)),
            limits: Some(Limits { default_max_consumers: 100_000 }),
        }
    }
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
            ha_assets: 0,
            api: Api { level: report.level, total: report.requests, errors: report.refusals },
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
    /// Writes to file storage are always durable before they are acknowledged.
    #[serde(skip_serializing_if = "is_false")]
    sync_always: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    domain: String,
    #[serde(skip_serializing_if = "is_false")]
    strict: bool,
}

impl Config {
    fn new(report: &JetStreamReport) -> Self {
        let is_on = report.level > 0;
        Self {
            max_memory: report.max_memory,
            max_storage: report.max_storage,
            store_dir: report.store_dir.clone(),
            sync_always: is_on,
            domain: report.domain.clone(),
            strict: is_on,
        }
    }
}

#[derive(Debug, Serialize)]
struct Limits {
    default_max_consumers: u64,
}
