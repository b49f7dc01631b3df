//! JetStream data for `/metrics` and the dashboard.
//!
//! A shard may host thousands of streams and consumers. Describing them all in one turn of its
//! event loop would delay its clients, so the monitor asks for one page at a time. It first lists
//! the streams, and then asks for the *children* (consumers and sources) of the streams that it
//! wants to show. A stream is identified by the id of its Raft group.

use std::ops::Range;
use std::time::Duration;

use serde::Serialize;

use super::{JetStreamAccount, JetStreamReport};
use crate::recent::Percentiles;

/// Requests one page from each shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MetricsRequest {
    /// Asks for the stream replicas, without their consumers and sources. The list has one entry
    /// per shard: the group at which that shard continues, or `None` once the shard is done. It is
    /// empty for the first page.
    Streams(Vec<Option<u64>>),
    /// Asks for consumers and sources. Each entry is a stream's group, and the most consumers and
    /// sources to report for that stream.
    Children(Vec<(u64, usize)>),
    /// Asks for consumers. Each entry is a stream's group, and a range of positions in that
    /// stream's consumers, sorted by name.
    Consumers(Vec<(u64, Range<usize>)>),
    /// The streams of all servers. Only the first shard has the catalog, and responds.
    Catalog {
        /// [`MetricsPage::next`] of the previous page; 0 for the first.
        after: u64,
    },
    /// The servers that share JetStream. Only the first shard responds.
    Members,
}

/// One page of a shard.
#[derive(Clone, Debug, Default)]
pub struct MetricsPage {
    /// The totals of the page's replicas. The first page adds the settings and API counters.
    pub totals: JetStreamReport,
    /// The problems of the page's replicas.
    pub health: ReplicaHealth,
    /// The shard's store, on its first page.
    pub store: Option<StoreMetrics>,
    /// The state of the server, on the first page of the first shard.
    pub server: Option<ServerMetrics>,
    /// The replicas.
    pub streams: Vec<StreamMetrics>,
    /// The requested consumers and sources of the streams that the shard leads, by group.
    pub children: Vec<(u64, Children)>,
    /// The requested part of the catalog.
    pub placements: Vec<Placement>,
    /// The name of each member, and whether it sends heartbeats.
    pub members: Vec<(String, bool)>,
    /// The cursor of the next page; `None` on the last one.
    pub next: Option<u64>,
}

/// Where the replicas of a stream belong, whether or not their servers run.
#[derive(Clone, Debug, Serialize)]
pub struct Placement {
    /// The stream's account.
    pub account: String,
    /// The stream's name.
    pub name: String,
    /// The configured number of replicas.
    pub replicas: usize,
    /// Whether the stream is stored in files.
    pub is_durable: bool,
    /// The names of the servers that have a replica.
    pub servers: Vec<String>,
}

/// Counts the problems of all replicas, including replicas for which `/metrics` has no separate
/// series.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicaHealth {
    /// Replicas that know no leader, or whose stream has failed to start.
    pub leaderless: u64,
    /// Streams that this server leads, and that have a replica that is offline or missing.
    pub under_replicated: u64,
    /// Streams that wait for another server, or have only one of several copies.
    pub waiting: u64,
    /// Streams that lost their quorum for good and were forced to continue, possibly without some
    /// of their messages.
    pub forced: u64,
    /// Replicas that wait for an operator's decision: their stream has lost its majority, has
    /// replicas with conflicting messages, or is unknown to the catalog.
    pub undecided: u64,
    /// Replicas that have been found to differ from their leader since the server started.
    pub diverged: u64,
    /// Messages that are lost to corruption.
    pub lost_messages: u64,
    /// The highest lag of any follower of the streams that this server leads, in log entries.
    pub lag_max: u64,
}

impl ReplicaHealth {
    /// Adds the counts of another page.
    pub fn merge(&mut self, other: &Self) {
        self.leaderless += other.leaderless;
        self.under_replicated += other.under_replicated;
        self.waiting += other.waiting;
        self.forced += other.forced;
        self.undecided += other.undecided;
        self.diverged += other.diverged;
        self.lost_messages = self.lost_messages.saturating_add(other.lost_messages);
        self.lag_max = self.lag_max.max(other.lag_max);
    }
}

/// The state of one shard's store.
#[derive(Clone, Copy, Debug)]
pub struct StoreMetrics {
    /// One of [`Self::STATES`].
    pub state: &'static str,
    /// The age of the oldest WAL write in flight; zero without one.
    pub fsync_pending: Duration,
    /// The size of the WAL's files.
    pub wal_bytes: u64,
    /// The number of reads for which the shard's thread had to block on the disk.
    pub blocking_reads: u64,
    /// The requests and messages that the shard has refused because of an account's quota.
    pub quota_refusals: u64,
}

impl StoreMetrics {
    /// The states of a store.
    ///
    /// Writers pause while it is `congested`, and new data is rejected while it is `full`.
    /// `stalled` means that a write to the disk has taken several seconds, and `failed` that
    /// nothing becomes durable until a restart.
    pub const STATES: [&str; 5] = ["ok", "congested", "stalled", "full", "failed"];
}

/// What only the first shard knows.
#[derive(Clone, Debug, Default)]
pub struct ServerMetrics {
    /// Whether the server follows a metadata leader, and has caught up with it.
    pub is_metadata_current: bool,
    /// Members of the cluster that send no heartbeats.
    pub offline_servers: u64,
    /// The name, usage and limits of up to `METRICS_ACCOUNTS_MAX` accounts.
    pub accounts: Vec<(String, JetStreamAccount)>,
}

/// One replica of a stream.
#[derive(Clone, Debug, Default)]
pub struct StreamMetrics {
    /// The id of the stream's group. Older streams have lower ids.
    pub group: u64,
    /// The stream's account.
    pub account: String,
    /// The stream's name.
    pub name: String,
    /// The name of the server that leads the stream; empty if there is none.
    pub leader: String,
    /// The name of the stream's Raft group; empty if it is not replicated.
    pub raft_group: String,
    /// The configured number of replicas.
    pub replicas: usize,
    /// The number of stored messages.
    pub messages: u64,
    /// The total size of the stored messages.
    pub bytes: u64,
    /// The first sequence.
    pub first_seq: u64,
    /// The last sequence.
    pub last_seq: u64,
    /// The number of the stream's consumers.
    pub consumer_count: u64,
    /// What only the leader knows; `None` on a follower.
    pub led: Option<LeaderMetrics>,
}

/// What only the leader of a stream knows.
#[derive(Clone, Debug, Default)]
pub struct LeaderMetrics {
    /// The number of subjects when they were last counted, if they have been.
    pub subjects: Option<u64>,
    /// `max_msgs`; -1 for no limit.
    pub max_messages: i64,
    /// `max_bytes`; -1 for no limit.
    pub max_bytes: i64,
    /// The other replicas.
    pub followers: Vec<FollowerMetrics>,
    /// The number of the stream's sources; 1 for a mirror.
    pub source_count: u64,
    /// The publishes that were rejected for lack of room since this server became the leader.
    pub rejected_total: u64,
    /// The commits of the last minute, if there were any.
    pub commit_latency: Option<Percentiles>,
    /// What keeps the stream's applications from working.
    pub faults: StreamFaults,
    /// The sources and consumers; empty until [`MetricsRequest::Children`] requests them.
    pub children: Children,
}

/// What keeps applications from working although a stream has a leader and all its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct StreamFaults {
    /// Why the last publish was rejected, if the stream still has no room for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rejection: Option<String>,
    /// The sources from which the stream cannot copy. A mirror's origin counts as a source.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub broken_sources: Option<BrokenSources>,
    /// The dead letters that could not be stored yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub blocked_letters: Option<BlockedLetters>,
}

impl StreamFaults {
    /// Whether the stream has no fault.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The names and error texts in the faults, which tenants may have chosen.
    pub fn texts(&self) -> impl Iterator<Item = &str> {
        let source = self.broken_sources.iter().flat_map(|first| [&first.origin, &first.error]);
        let consumer = self.blocked_letters.iter().map(|first| &first.consumer);
        self.rejection.iter().chain(source).chain(consumer).map(String::as_str)
    }
}

/// The broken sources of a stream, with the details of the first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BrokenSources {
    /// How many there are.
    pub count: u64,
    /// Whether the stream is a mirror.
    pub is_mirror: bool,
    /// The name of the origin stream.
    pub origin: String,
    /// Why nothing is copied.
    pub error: String,
}

/// The dead letters that a stream's consumers have tried to store, and so far could not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BlockedLetters {
    /// How many all consumers have.
    pub count: u64,
    /// The name of the first consumer that has some.
    pub consumer: String,
}

/// A follower, as its leader sees it.
#[derive(Clone, Debug, Serialize)]
pub struct FollowerMetrics {
    /// The name of the follower's server.
    pub name: String,
    /// The number of committed log entries that the follower lacks.
    pub lag: u64,
    /// Whether the follower is a voter that keeps up.
    #[serde(rename = "current")]
    pub is_current: bool,
    /// Whether the follower has stopped responding.
    #[serde(rename = "offline")]
    pub is_offline: bool,
}

/// The first sources and consumers of a stream.
#[derive(Clone, Debug, Default)]
pub struct Children {
    /// The stream's sources, or its mirror's origin.
    pub sources: Vec<SourceMetrics>,
    /// The stream's consumers by name.
    pub consumers: Vec<ConsumerMetrics>,
}

/// A source of a stream, or the origin of a mirror.
#[derive(Clone, Debug, Default)]
pub struct SourceMetrics {
    /// Whether this is the origin of a mirror.
    pub is_mirror: bool,
    /// The origin's name, API prefix and deliver prefix.
    pub labels: [String; 3],
    /// Messages pending at the origin.
    pub lag: u64,
    /// The time since the origin last sent anything; `None` if it never has.
    pub silence: Option<Duration>,
}

/// A consumer.
#[derive(Clone, Debug, Default)]
pub struct ConsumerMetrics {
    /// The consumer's name.
    pub name: String,
    /// The beginning of the consumer's description.
    pub description: String,
    /// The last delivery.
    pub delivered: ConsumerPosition,
    /// The acknowledgement floor.
    pub ack_floor: ConsumerPosition,
    /// Messages that await an acknowledgement.
    pub ack_pending: u64,
    /// Unacknowledged messages that were delivered more than once.
    pub redelivered: u64,
    /// Waiting pull requests.
    pub waiting: u64,
    /// Messages that are not delivered yet.
    pub pending: u64,
    /// `None` unless the consumer has the option `ringmesh.dead_letter`.
    pub dead_letters: Option<DeadLetterMetrics>,
    /// Whether `pause_until` keeps it from delivering.
    pub is_paused: bool,
    /// How long its messages wait.
    pub delays: ConsumerDelays,
}

/// How long the workers of a consumer take, and how long its messages wait for them.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ConsumerDelays {
    /// The times from delivery to acknowledgement in the last minute, if there were any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ack_latency: Option<Percentiles>,
    /// The message that a worker has had for the longest time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_job: Option<OldestJob>,
    /// The age of the oldest undelivered message, or the time for which a redelivery has been due.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub oldest_pending_us: Option<u64>,
}

/// A message that is delivered, but not acknowledged.
#[derive(Clone, Debug, Serialize)]
pub struct OldestJob {
    /// The message's sequence.
    pub stream_seq: u64,
    /// The time since its latest delivery.
    pub age_us: u64,
    /// The id of the pull request that got it, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pull: Option<String>,
}

/// The dead letters of a consumer.
#[derive(Clone, Copy, Debug, Default)]
pub struct DeadLetterMetrics {
    /// Copies that a stream has confirmed since this server became the leader.
    pub total: u64,
    /// Messages that are still waiting after a failed attempt to store their copy.
    pub blocked: u64,
    /// Messages that were left in their stream, because their copy is too large for its target.
    pub oversized: u64,
}

/// A position of a consumer.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConsumerPosition {
    /// The consumer sequence.
    pub consumer_seq: u64,
    /// The stream sequence.
    pub stream_seq: u64,
    /// The time since the last delivery or acknowledgement; `None` without one.
    pub age: Option<Duration>,
}

/// The most accounts for which `/metrics` has separate series.
pub const METRICS_ACCOUNTS_MAX: usize = 1000;
/// The work after which a page ends. A replica or a consumer is one unit, about a microsecond.
pub const METRICS_PAGE_WORK: usize = 256;
