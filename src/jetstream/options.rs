//! Resources that JetStream may use.

use std::path::PathBuf;

use crate::storage::Encryption;

/// The most that any consumer may ask for; 0 for no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsumerLimits {
    /// Messages that wait for their acknowledgements.
    pub max_ack_pending: i64,
    /// Messages in answer to one request.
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

/// Limits of this server, and of each account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JetStreamOptions {
    /// Bytes of messages in memory.
    pub max_memory: u64,
    /// Bytes of messages in files.
    pub max_storage: u64,
    /// Limits of what may wait to be processed.
    pub inbox_limits: InboxLimits,
    /// Where files lie.
    pub store_dir: PathBuf,
    /// The name of this island of streams; empty for none.
    pub domain: String,
    /// The cluster has members of another domain, so API requests must carry the domain prefix.
    pub is_clustered: bool,
    /// Limits of what consumers may ask for.
    pub consumer_limits: ConsumerLimits,
    /// Servers of the cluster have copies of the same streams, and one of them leads.
    pub is_grouped: bool,
    /// The server's name, which answers show as the leader.
    pub server_name: String,
    /// How files are encrypted.
    pub encryption: Option<Encryption>,
}
