//! What the other layers need to know about JetStream: its options and its peers.
//!
//! These types are here so that connections, the mesh and the configuration do not depend on the
//! JetStream crate.
//!
//! A leaf node that extends its hub's JetStream holds streams of the hub's cluster, but never votes
//! in the metadata group.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use smart_default::SmartDefault;

/// Server-wide limits on consumer configurations; 0 means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConsumerLimits {
    /// Unacknowledged messages per consumer.
    pub max_ack_pending: i64,
    /// Messages per pull request.
    pub max_request_batch: i64,
}

/// Server-wide limits on streams and their batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, SmartDefault)]
pub struct StreamLimits {
    /// The longest `duplicate_window`, in nanoseconds; 0 means unlimited.
    pub duplicate_window: i64,
    /// Consumers of a stream, unless the stream or its account sets a limit.
    #[default(100_000)]
    pub default_max_consumers: usize,
    /// Messages per atomic batch.
    #[default(1000)]
    pub batch_messages: u64,
    /// Open atomic batches per stream, and likewise open fast batches. `None` allows 50 atomic and
    /// 1,000 fast batches.
    pub batches_per_stream: Option<usize>,
    /// Open batches of each kind per account, on each shard (event loop thread). `None` allows
    /// 1,000 atomic and 50,000 fast batches.
    pub batches_per_account: Option<usize>,
    /// How long a batch waits for its next message.
    #[default(Duration::from_secs(10))]
    pub batch_timeout: Duration,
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

/// `direct_gets`: what a replica must know before it answers a direct get.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DirectGets {
    /// That it has every acknowledged write.
    #[default]
    Confirmed,
    /// That it has the puts of its server's own clients. Without a quorum, it answers regardless.
    Local,
}

/// The format of acknowledgement and flow control subjects. A server accepts both formats. The
/// feature flag `js_ack_fc_v2` selects the format that its consumers issue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum AckFormat {
    /// `$JS.ACK.<stream>.<consumer>.…` and `$JS.FC.<stream>.<consumer>.…`.
    #[default]
    V1,
    /// Like `V1`, but with `<domain>.<account hash>` before the stream's name. Streams that have
    /// the same name in different domains or accounts then get different subjects.
    V2,
}

impl AckFormat {
    /// The name of the feature flag that selects [`V2`](Self::V2).
    pub const FLAG: &str = "js_ack_fc_v2";

    /// The tokens of a subject in this format, from the stream's name on.
    pub fn fields(self, subject: &[u8]) -> impl Iterator<Item = &[u8]> {
        let prefix_tokens = match self {
            Self::V1 => 2,
            Self::V2 => 4,
        };
        subject.split(|byte| *byte == b'.').skip(prefix_tokens)
    }
}

/// The `jetstream` configuration block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JetStreamOptions {
    /// Total bytes of memory streams.
    pub max_memory: u64,
    /// The memory that the messages of memory streams may take together with their indexes; `None`
    /// is unlimited.
    pub max_footprint: Option<u64>,
    /// The bytes for the caches and buffers of all shards; `None` is unlimited. The value at
    /// startup applies. See [`MemoryShare`](crate::memory::MemoryShare).
    pub memory_budget: Option<u64>,
    /// Total bytes of file streams.
    pub max_storage: u64,
    /// The limits of each account's queue of requests and publishes that JetStream has yet to
    /// process.
    pub inbox_limits: InboxLimits,
    /// The storage directory.
    pub store_dir: PathBuf,
    /// The JetStream domain; empty if there is none.
    pub domain: String,
    /// The cluster has members of another domain, so API requests must carry the domain prefix.
    pub requires_domain_prefix: bool,
    /// Limits on consumer configurations.
    pub consumer_limits: ConsumerLimits,
    /// Limits on streams and batches.
    pub stream_limits: StreamLimits,
    /// Whether `sync_interval` is a duration, so that a PubAck can precede its fsync.
    pub defers_syncs: bool,
    /// `direct_gets`.
    pub direct_gets: DirectGets,
    /// `strict: false`: requests may have unknown fields.
    pub ignores_unknown_fields: bool,
    /// The format of the acknowledgement and flow control subjects that consumers issue.
    pub ack_format: AckFormat,
    /// Whether the server shares JetStream with other servers: it is a member of a cluster, or a
    /// leaf node that extends its hub's JetStream.
    pub is_replicated: bool,
    /// Whether the server extends a hub. The value at startup applies.
    pub extends_hub: bool,
    /// Local accounts that have a leaf node remote, unless the hub has confirmed that it puts that
    /// connection into the hub's account of the same name.
    ///
    /// While this server extends the hub's JetStream, these accounts get no JetStream, because they
    /// would reach the streams of the wrong account.
    pub unconfirmed_accounts: Vec<String>,
    /// The name reported as `leader` in responses.
    pub server_name: String,
    /// The server's id, for advisories.
    pub server_id: String,
    /// `server_tags`, which placement matches.
    pub tags: Vec<String>,
    /// The replicas of a stream differ in their tag with this prefix; empty for no constraint.
    pub unique_tag: String,
    /// The replicated streams that this server may host; 0 means unlimited.
    pub max_ha_assets: usize,
    /// Unacknowledged bytes of all snapshot transfers from this server.
    pub max_outstanding_catchup: usize,
    /// The silence after which another server counts as failed.
    pub failure_timeout: Duration,
    /// The store is encrypted at rest. Only the storage engine gets the key.
    pub is_encrypted: bool,
    /// `defer_to_nats_server`: the server is healthy while nats-server members store the streams.
    pub defers_to_nats_server: bool,
    /// The configuration has neither accounts nor an operator, so all users are in the global
    /// account.
    pub is_single_tenant: bool,
}

/// The other servers of the cluster and the remote clusters, as the routes and gateways show them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Peers {
    /// The names of the connected Ringmesh servers that have JetStream in this domain.
    pub members: BTreeSet<String>,
    /// The names of the connected nats-server members that serve this domain's API.
    pub nats_servers: BTreeSet<String>,
    /// Configured or discovered servers and remote clusters that are not connected, as the log
    /// names them.
    pub absent: Vec<String>,
    /// The remote clusters whose gateway ends at a server with JetStream in this domain.
    pub clusters: BTreeSet<String>,
    /// This server has a `gateway` block.
    pub has_gateways: bool,
    /// This server has a domain, and JetStream servers outside it are connected.
    pub has_other_domains: bool,
}

/// What leaf node connections need to know of this server's JetStream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExtensionStatus {
    /// The server extends a hub, and never votes in the metadata group.
    pub is_observer: bool,
    /// The id of the server's JetStream cluster, which is never disclosed to clients or tenants.
    pub cluster: Option<u64>,
}

/// The first tokens of the subjects on which the servers of a domain replicate.
#[must_use]
pub fn replication_prefix(domain: &str) -> String {
    format!("$RM.D{domain}")
}
