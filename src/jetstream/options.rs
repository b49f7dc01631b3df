//! Resources that JetStream may use.

use std::path::PathBuf;

use crate::journal::Encryption;

/// The most that any consumer may ask for; 0 for no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsumerLimits {
    /// Messages that wait for their acknowledgements.
    pub max_ack_pending: i64,
    /// Messages in answer to one request.
    pub max_request_batch: i64,
}

/// Limits of this server, and of each account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JetStreamOptions {
    /// Bytes of messages in memory.
    pub max_memory: u64,
    /// Bytes of messages in files.
    pub max_storage: u64,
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
