//! The data behind `/jsz` and the JetStream checks of `/healthz`.
//!
//! The monitor sends a `JetStreamRequest` to every shard. Each shard answers with a
//! `JetStreamReport` about the streams that it hosts, and the monitor merges those reports.

use std::collections::BTreeMap;

use serde_json::Value;

/// Selects the details of a [`JetStreamReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is an option of a request")]
pub struct JetStreamRequest {
    /// Include the details of each account.
    pub accounts: bool,
    /// Include the accounts' streams.
    pub streams: bool,
    /// Include the streams' consumers.
    pub consumers: bool,
    /// Include the streams' configurations.
    pub config: bool,
    /// Include only the streams that this server leads.
    pub led_only: bool,
    /// Include the state of the Raft groups.
    pub raft: bool,
    /// Include the failed health checks of the streams.
    pub health: bool,
    /// The only account to report; empty for all.
    pub account: String,
    /// The stream of that account to check or describe; empty for all.
    pub stream: String,
    /// A consumer of that stream. The shard checks that it exists, and describes no other consumer.
    /// If empty, the shard describes all consumers.
    pub consumer: String,
    /// If set, asks for one page of stream descriptions and nothing else.
    ///
    /// A page has as many streams as a shard can describe in one iteration of its event loop. The
    /// vector says where each shard continues. It is empty in the request for the first page. After
    /// that it has one entry per shard: the [`next_page`](JetStreamReport::next_page) of that
    /// shard's last report, which is `None` once the shard is done.
    pub page: Option<Vec<Option<u64>>>,
}

/// The first of the account, stream and consumer of a [`JetStreamRequest`] that a shard or a server
/// does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MissingAsset {
    /// The account is unknown, or has no JetStream.
    Account,
    /// There is no replica of such a stream here.
    Stream,
    /// The stream has no such consumer.
    Consumer,
}

/// A failed health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JetStreamProblem {
    /// The account and name of the stream; `None` for the disk or the metadata group.
    pub stream: Option<(String, String)>,
    /// The description.
    pub error: String,
}

/// An account's usage and limits, and what the account has on this server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JetStreamAccount {
    /// Bytes of messages in memory, in all replicas of the cluster.
    pub memory: u64,
    /// Bytes of messages in files, in all replicas of the cluster.
    pub storage: u64,
    /// The account's memory limit; -1 for none.
    pub max_memory: i64,
    /// The account's file storage limit; -1 for none.
    pub max_storage: i64,
    /// API requests.
    pub requests: u64,
    /// API errors.
    pub errors: u64,
    /// The account's streams by name, in nats-server's format.
    pub streams: BTreeMap<String, Value>,
}

/// The JetStream statistics of one shard or, once merged, of the server. They cover the replicas of
/// leaders and followers alike.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JetStreamReport {
    /// Bytes of messages in memory.
    pub memory: u64,
    /// Bytes of messages in files.
    pub storage: u64,
    /// Memory reserved by the streams' `max_bytes`.
    pub reserved_memory: u64,
    /// File storage reserved by the streams' `max_bytes`.
    pub reserved_storage: u64,
    /// Accounts with JetStream enabled.
    pub accounts: u64,
    /// API requests.
    pub requests: u64,
    /// API errors.
    pub errors: u64,
    /// Streams.
    pub streams: u64,
    /// Streams that this server leads.
    pub streams_led: u64,
    /// Replicated Raft groups, the metadata group included.
    pub ha_assets: u64,
    /// Consumers.
    pub consumers: u64,
    /// Messages.
    pub messages: u64,
    /// The total size of the stored messages.
    pub bytes: u64,
    /// The API level.
    pub level: u64,
    /// The format level in use. It is 0 until the cluster has formed.
    pub format_level: u32,
    /// The highest format level that this version supports.
    pub supported_format_level: u32,
    /// The memory limit, in bytes.
    pub max_memory: u64,
    /// The file storage limit, in bytes.
    pub max_storage: u64,
    /// `max_ha_assets`; 0 for no limit.
    pub max_ha_assets: u64,
    /// The limit on a stream's consumers, if neither the stream nor its account sets a limit.
    pub default_max_consumers: u64,
    /// The limits on the configurations of consumers.
    pub consumer_limits: crate::jetstream::ConsumerLimits,
    /// `unique_tag`; empty for none.
    pub unique_tag: String,
    /// The storage directory.
    pub store_dir: String,
    /// Whether `sync_interval` is `always`.
    pub syncs_always: bool,
    /// `strict`: whether unknown fields in requests are rejected.
    pub is_strict: bool,
    /// The domain; empty for none.
    pub domain: String,
    /// Details by account name.
    pub details: BTreeMap<String, JetStreamAccount>,
    /// The metadata group, in nats-server's format; null on a standalone server.
    pub meta_cluster: Value,
    /// Raft groups by account and group name, in nats-server's format.
    pub raft_groups: BTreeMap<String, BTreeMap<String, Value>>,
    /// Whether this server is the metadata leader of a cluster.
    pub leads: bool,
    /// Why JetStream is off although it is configured. That fails every kind of health check.
    pub off_reason: Option<String>,
    /// The failed health checks.
    pub problems: Vec<JetStreamProblem>,
    /// For each stream that waits for another server, a text with the stream, that server and the
    /// operator's choices. A wait alone fails no health check.
    pub waits: Vec<String>,
    /// What the request names, but is not here.
    pub missing: Option<MissingAsset>,
    /// The id of the Raft group at which the shard's next [page](JetStreamRequest::page) begins;
    /// `None` on its last page.
    pub next_page: Option<u64>,
}

impl JetStreamReport {
    /// Adds the report of a later shard. The settings, the metadata group and each account's usage
    /// and limits stay as in `self`, the report of the first shard.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        self.memory += other.memory;
        self.storage += other.storage;
        self.reserved_memory = self.reserved_memory.saturating_add(other.reserved_memory);
        self.reserved_storage = self.reserved_storage.saturating_add(other.reserved_storage);
        self.requests += other.requests;
        self.errors += other.errors;
        self.streams += other.streams;
        self.streams_led += other.streams_led;
        self.ha_assets += other.ha_assets;
        self.consumers += other.consumers;
        self.messages += other.messages;
        self.bytes += other.bytes;
        for (name, account) in other.details {
            let sum = self.details.entry(name).or_default();
            sum.requests += account.requests;
            sum.errors += account.errors;
            sum.streams.extend(account.streams);
        }
        for (account, groups) in other.raft_groups {
            self.raft_groups.entry(account).or_default().extend(groups);
        }
        self.problems.extend(other.problems);
        self.waits.extend(other.waits);
        // Only one shard has the stream, so the shard that has found the most decides.
        self.missing = self.missing.zip(other.missing).map(|(own, other)| own.max(other));
        self
    }
}
