//! JetStream monitoring data.

use serde_json::Value;

/// Selects the details of a [`JetStreamReport`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "each is an option of a request")]
pub struct JetStreamRequest {
    /// Per-account details.
    pub accounts: bool,
    /// Their streams.
    pub streams: bool,
    /// The streams' consumers.
    pub consumers: bool,
    /// The streams' configurations.
    pub config: bool,
    /// Of this account only; empty for all.
    pub account: String,
    /// A stream of that account whose existence is checked; empty for none.
    pub stream: String,
    /// Likewise a consumer of that stream.
    pub consumer: String,
}

/// The first of the account, stream and consumer of a [`JetStreamRequest`] that does not exist.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MissingAsset {
    /// The account is unknown, or has no JetStream.
    Account,
    /// The stream.
    Stream,
    /// The consumer.
    Consumer,
}

/// Server-wide JetStream statistics.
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
    pub refusals: u64,
    /// Streams.
    pub streams: u64,
    /// Consumers.
    pub consumers: u64,
    /// Messages.
    pub messages: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The API level.
    pub level: u64,
    /// The memory limit, in bytes.
    pub max_memory: u64,
    /// The file storage limit, in bytes.
    pub max_storage: u64,
    /// The storage directory.
    pub store_dir: String,
    /// The domain; empty for none.
    pub domain: String,
    /// Per-account details, in nats-server's format.
    pub details: Vec<Value>,
    /// The replica group, in nats-server's format; null on a standalone server.
    pub meta_cluster: Value,
    /// Whether this server is the leader.
    pub leads: bool,
    /// Why JetStream is unavailable; empty if it is available.
    pub problem: &'static str,
    /// What the request names, but does not exist.
    pub missing: Option<MissingAsset>,
}
