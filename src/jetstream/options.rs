//! JetStream configuration.

use std::path::PathBuf;

use crate::storage::Encryption;

/// Server-wide limits on consumer configurations; 0 means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsumerLimits {
    /// Unacknowledged messages per consumer.
    pub max_ack_pending: i64,
    /// Messages per pull request.
    pub max_request_batch: i64,
}

/// Limits of each account's queue of requests and publications; both are at least 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InboxLimits {
    /// `max_buffered_msgs`.
    pub messages: usize,
    /// `max_buffered_size`, including about 130 bytes of overhead per message.
    pub bytes: usize,
}

impl InboxLimits {
    /// Half of each limit, rounded up.
    #[must_use]
    pub const fn halved(self) -> Self {
        Self { messages: self.messages.div_ceil(2), bytes: self.bytes.div_ceil(2) }
    }
}

impl Default for InboxLimits {
    fn default() -> Self {
        Self { messages: 1_000_000, bytes: 128 << 20 }
    }
}

/// The `jetstream` configuration block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JetStreamOptions {
    /// Total bytes of memory streams.
    pub max_memory: u64,
    /// Total bytes of file streams.
    pub max_storage: u64,
    /// Limits of what may wait to be processed.
    pub inbox_limits: InboxLimits,
    /// The storage directory.
    pub store_dir: PathBuf,
    /// The JetStream domain; empty if there is none.
    pub domain: String,
    /// The cluster has members of another domain, so API requests must carry the domain prefix.
    pub requires_domain_prefix: bool,
    /// Limits on consumer configurations.
    pub consumer_limits: ConsumerLimits,
    /// Streams are replicated across the cluster by a Raft group.
    pub is_replicated: bool,
    /// The name reported as `leader` in responses.
    pub server_name: String,
    /// Encryption at rest.
    pub encryption: Option<Encryption>,
}
