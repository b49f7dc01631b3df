//! The `jetstream {}` block.
//!
//! The block is first read into `JetStreamSettings`, the values as the user wrote them. These
//! become a `JetStreamConfig` once the machine's memory is known, on which several defaults depend.
//!
//! This module also decides whether a leaf node extends its hub's JetStream. If so, replication
//! runs over the leaf node remote of the system account.

use std::collections::BTreeSet;
use std::time::Duration;

use ringmesh_base::duration::{self, quote};
use ringmesh_base::encryption::{Algorithm, Encryption};
use ringmesh_base::jetstream::{DirectGets, InboxLimits, StreamLimits};
use ringmesh_base::store_dir::locate;

use super::default_js_domain::is_reserved_domain;
use super::keys::{ConfigReader, decode};
use super::settings::positive;
use super::syntax::tree::{ConfigError, Node, Value};
use super::unsupported;
use super::{Feature, LeafRemote, Options, RouteUrl};

/// Unvalidated JetStream settings.
#[derive(Clone, Debug, Default)]
pub(super) struct JetStreamSettings {
    pub(super) enabled: Option<bool>,
    pub(super) store_dir: Option<String>,
    max_memory: Option<i64>,
    max_storage: Option<i64>,
    max_buffered_msgs: Option<i64>,
    max_buffered_size: Option<i64>,
    domain: Option<String>,
    will_extend: Option<bool>,
    strict: Option<bool>,
    defer_to_nats_server: Option<bool>,
    max_ack_pending: Option<i64>,
    max_request_batch: Option<i64>,
    max_ha_assets: Option<i64>,
    duplicate_window: Option<i64>,
    default_max_consumers: Option<i64>,
    batch_messages: Option<i64>,
    batches_per_stream: Option<i64>,
    batches_total: Option<i64>,
    batch_timeout: Option<i64>,
    unique_tag: Option<String>,
    max_outstanding_catchup: Option<i64>,
    failure_timeout: Option<Duration>,
    sync_interval: Option<Duration>,
    direct_gets: Option<DirectGets>,
    key: Option<String>,
    previous_key: Option<String>,
    cipher: Algorithm,
}

/// Server-level JetStream options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JetStreamConfig {
    /// `store_dir`, usually with `/jetstream` appended; see [`locate`].
    pub store_dir: String,
    /// `max_memory_store`: bytes of messages in memory.
    pub max_memory: u64,
    /// The memory that the messages of memory streams may take together with their indexes: 75 % of
    /// what the machine or the cgroup has, or `max_memory_store` if that is more.
    pub max_footprint: u64,
    /// The bytes for the caches and buffers of storage and replication: a quarter of what the
    /// machine or the cgroup has.
    pub memory_budget: u64,
    /// `max_file_store` in bytes; `None` is 75 % of the available disk space.
    pub max_storage: Option<u64>,
    /// `max_buffered_msgs` and `max_buffered_size`.
    pub inbox_limits: InboxLimits,
    /// `domain`; empty for none.
    pub domain: String,
    /// `extension_hint`: true for `will_extend`, false for `no_extend`, and `None` if it is unset,
    /// in which case the server does not extend either.
    pub will_extend: Option<bool>,
    /// `strict: false`: requests may have unknown fields.
    pub ignores_unknown_fields: bool,
    /// The server's limit of each consumer's `max_ack_pending`; 0 for none.
    pub max_ack_pending: i64,
    /// The server's limit of each consumer's `max_batch`; 0 for none.
    pub max_request_batch: i64,
    /// `duplicate_window`, `default_max_consumers` and `batch` in `limits`.
    pub stream_limits: StreamLimits,
    /// `limits.max_ha_assets`: the replicated streams that this server may host; 0 for no limit.
    pub max_ha_assets: usize,
    /// `unique_tag`, in lowercase: the replicas of a stream differ in their tag with this prefix.
    pub unique_tag: String,
    /// `max_outstanding_catchup`: unacknowledged bytes of all snapshot transfers from this server.
    pub max_outstanding_catchup: usize,
    /// `failure_timeout`: the silence after which another server counts as failed.
    pub failure_timeout: Duration,
    /// `sync_interval`: how long an acknowledged write to a file stream may go without an
    /// fsync. With `None` (the option is unset or `always`), a write is synced before it is
    /// acknowledged.
    pub sync_interval: Option<Duration>,
    /// `direct_gets`: whether a replica confirms that it is current before it answers.
    pub direct_gets: DirectGets,
    /// `key`, `prev_key` and `cipher`: encryption at rest.
    pub encryption: Option<Encryption>,
    /// `defer_to_nats_server`: the server is healthy while nats-server members store the streams.
    pub defers_to_nats_server: bool,
}

impl JetStreamSettings {
    /// Applies defaults for a machine with `memory_bytes`. `None` if JetStream is disabled.
    pub(super) fn into_config(self, memory_bytes: u64) -> Option<JetStreamConfig> {
        if !self.enabled.unwrap_or(false) {
            return None;
        }
        let stream_limits = self.stream_limits();
        let limit = |number: Option<i64>| number.and_then(|number| u64::try_from(number).ok());
        let given = |text: Option<String>| text.filter(|text| !text.is_empty());
        let root = given(self.store_dir).map_or_else(
            || std::env::temp_dir().join("nats"),
            |path| format!("{}/", path.trim_end_matches('/')).into(),
        );
        let encryption = given(self.key).map(|key| Encryption {
            algorithm: self.cipher,
            key: key.into(),
            previous: given(self.previous_key).map(Into::into),
        });
        let default = InboxLimits::default();
        let default_memory = memory_bytes / 4 * 3;
        let max_memory = limit(self.max_memory).unwrap_or(default_memory);
        let memory_budget = memory_bytes / 4;
        let budget = usize::try_from(memory_budget).unwrap_or(usize::MAX);
        Some(JetStreamConfig {
            inbox_limits: InboxLimits {
                messages: positive(self.max_buffered_msgs).unwrap_or(default.messages),
                bytes: positive(self.max_buffered_size)
                    .unwrap_or_else(|| default.bytes.min(budget / 2)),
            },
            store_dir: locate(&root).to_string_lossy().into_owned(),
            max_memory,
            max_footprint: max_memory.max(default_memory),
            memory_budget,
            max_storage: limit(self.max_storage),
            domain: self.domain.unwrap_or_default(),
            will_extend: self.will_extend,
            ignores_unknown_fields: self.strict == Some(false),
            max_ack_pending: self.max_ack_pending.unwrap_or_default(),
            max_request_batch: self.max_request_batch.unwrap_or_default(),
            stream_limits,
            max_ha_assets: positive(self.max_ha_assets).unwrap_or_default(),
            unique_tag: self.unique_tag.unwrap_or_default().trim().to_lowercase(),
            max_outstanding_catchup: positive(self.max_outstanding_catchup)
                .unwrap_or_else(|| (budget / 4).min(64 << 20)),
            failure_timeout: self.failure_timeout.unwrap_or(Duration::from_millis(700)),
            sync_interval: self.sync_interval,
            direct_gets: self.direct_gets.unwrap_or_default(),
            encryption,
            defers_to_nats_server: self.defer_to_nats_server.unwrap_or(false),
        })
    }

    fn stream_limits(&self) -> StreamLimits {
        let default = StreamLimits::default();
        StreamLimits {
            duplicate_window: positive(self.duplicate_window).unwrap_or(default.duplicate_window),
            default_max_consumers: match self.default_max_consumers {
                // Unlimited, as a number that every client can read from `/jsz`.
                Some(..0) => i32::MAX as usize,
                limit => positive(limit).unwrap_or(default.default_max_consumers),
            },
            batch_messages: positive(self.batch_messages).unwrap_or(default.batch_messages),
            batches_per_stream: positive(self.batches_per_stream),
            batches_per_account: positive(self.batches_total),
            batch_timeout: positive(self.batch_timeout)
                .map_or(default.batch_timeout, Duration::from_nanos),
        }
    }
}

impl Options {
    /// Whether this server extends the JetStream of a hub. That gives the hub the data of all
    /// accounts, so, unlike nats-server, this server requires an explicit `extension_hint:
    /// will_extend`.
    #[must_use]
    pub fn extends_jetstream(&self) -> bool {
        self.jetstream.as_ref().is_some_and(|jetstream| jetstream.will_extend == Some(true))
    }

    /// Whether this server's JetStream, if enabled, has peers: over routes, or at its hub.
    #[must_use]
    pub fn has_replicated_jetstream(&self) -> bool {
        self.has_routes() || self.extends_jetstream()
    }

    /// Whether a remote leads to the hub whose JetStream this server extends. It does if it has the
    /// same hosts, ports and paths as the system account's remote. We cannot go by what a hub says
    /// about its identity, because another hub could claim the same.
    #[must_use]
    pub fn is_extension_remote(&self, remote: &LeafRemote) -> bool {
        let locations = |remote: &LeafRemote| -> BTreeSet<String> {
            remote.urls.iter().map(RouteUrl::location).collect()
        };
        self.extends_jetstream()
            && self.system_remotes().any(|system| locations(system) == locations(remote))
    }

    /// Rejects `will_extend` unless exactly one remote can carry replication to the hub. It also
    /// rules out a gateway, and an empty `default_js_domain`.
    pub(super) fn validate_extension(&self) -> Result<(), String> {
        let obstacle = if !self.extends_jetstream() {
            return Ok(());
        } else if !self.has_system_account() || self.system_remotes().next().is_none() {
            "needs a remote for the system account, without deny lists, isolation or hub"
        } else if self.system_remotes().count() > 1 {
            "allows only one unrestricted remote for the system account: list the servers of one \
             hub in its urls"
        } else if self.gateway.is_some() {
            "cannot be combined with a gateway"
        } else if self.default_js_domain.values().any(String::is_empty) {
            "cannot be combined with an empty default_js_domain"
        } else {
            return Ok(());
        };
        Err(format!("jetstream extension_hint \"will_extend\" {obstacle}"))
    }

    /// The remotes that could carry replication messages: the remotes of the system account that
    /// have no deny lists, no isolation and no `hub: true`.
    fn system_remotes(&self) -> impl Iterator<Item = &LeafRemote> {
        self.leaf_remotes.iter().filter(|remote| {
            remote.account == self.system_account
                && remote.deny_imports.is_empty()
                && remote.deny_exports.is_empty()
                && !(remote.is_hub || remote.is_isolated || remote.requests_isolation)
        })
    }
}

impl ConfigReader {
    /// Parses the top-level `jetstream`: a boolean, `enabled` or `disabled`, or a block.
    pub(super) fn server_jetstream(&mut self, node: &Node) {
        self.jetstream_value(node);
        if self.settings.jetstream.enabled == Some(true) && !Feature::JetStream.is_built() {
            let missing = Feature::JetStream.missing("JetStream");
            self.errors.push(node.error(format!("{missing}, or remove `jetstream`")));
        }
    }

    fn jetstream_value(&mut self, node: &Node) {
        let enabled = match &node.value {
            Value::Bool(boolean) => Ok(*boolean),
            Value::Text(text) => match text.to_lowercase().as_str() {
                "enabled" | "enable" => Ok(true),
                "disabled" | "disable" => Ok(false),
                _ => Err(node.error(format!(
                    "expected 'enabled' or 'disabled' for string value, got '{text}'"
                ))),
            },
            Value::Map(_) => {
                self.settings.jetstream.enabled = Some(true);
                for (key, value) in node.entries() {
                    self.jetstream_key(key, value);
                }
                return;
            }
            Value::Integer(_) | Value::Float(_) | Value::Date(_) | Value::Array(_) => {
                Err(node.wrong_kind("expected map, bool or string to define JetStream"))
            }
        };
        if let Some(enabled) = self.take(enabled) {
            self.settings.jetstream.enabled = Some(enabled);
        }
    }

    fn jetstream_key(&mut self, key: &str, node: &Node) {
        match key.to_lowercase().as_str() {
            "enabled" | "enable" => self.set(node, |s| &mut s.jetstream.enabled),
            "store_dir" | "storedir" | "store" => {
                self.set(node, |s| &mut s.jetstream.store_dir);
            }
            "max_memory_store" | "max_mem_store" | "max_mem" => {
                self.settings.jetstream.max_memory = self.take(storage_size(node));
            }
            "max_file_store" | "max_file" => {
                self.settings.jetstream.max_storage = self.take(storage_size(node))
            }
            "domain" => self.settings.jetstream.domain = self.take(domain(node)),
            "extension_hint" => {
                self.settings.jetstream.will_extend = self.take(will_extend(node)).flatten();
            }
            "key" | "ek" | "encryption_key" => self.set(node, |s| &mut s.jetstream.key),
            "prev_key" | "prev_ek" | "prev_encryption_key" => {
                self.set(node, |s| &mut s.jetstream.previous_key);
            }
            "cipher" => {
                if let Some(cipher) = self.take(cipher(node)) {
                    self.settings.jetstream.cipher = cipher;
                }
            }
            "sync_interval" | "sync" => {
                self.settings.jetstream.sync_interval = self.sync_interval(node);
            }
            "direct_gets" => self.settings.jetstream.direct_gets = self.take(direct_gets(node)),
            // The key is ignored, but checked as in nats-server.
            "max_concurrent_io" if !matches!(node.value, Value::Integer(4..=8192)) => {
                self.errors.push(node.error("max_concurrent_io must be between 4 and 8192"));
            }
            "max_buffered_msgs" => self.set(node, |s| &mut s.jetstream.max_buffered_msgs),
            "max_buffered_size" => {
                self.settings.jetstream.max_buffered_size = self.take(storage_size(node))
            }
            "unique_tag" => self.set(node, |s| &mut s.jetstream.unique_tag),
            "max_outstanding_catchup" => {
                self.settings.jetstream.max_outstanding_catchup = self.take(storage_size(node));
            }
            "failure_timeout" => {
                self.settings.jetstream.failure_timeout = self.take(failure_timeout(node));
            }
            "limits" if matches!(node.value, Value::Map(_)) => {
                for (key, value) in node.entries() {
                    self.jetstream_limit(key, value);
                }
            }
            "defer_to_nats_server" => self.set(node, |s| &mut s.jetstream.defer_to_nats_server),
            "strict" => self.set(node, |s| &mut s.jetstream.strict),
            name => self.unknown(key, name, node, unsupported::JETSTREAM),
        }
    }

    /// `None` for `always`, and for an interval that is not positive.
    fn sync_interval(&mut self, node: &Node) -> Option<Duration> {
        if matches!(&node.value, Value::Text(text) if text.eq_ignore_ascii_case("always")) {
            return None;
        }
        let nanos = u64::try_from(self.duration("sync_interval", node)?).ok()?;
        (nanos > 0).then(|| Duration::from_nanos(nanos))
    }

    fn jetstream_limit(&mut self, key: &str, node: &Node) {
        match key.to_lowercase().as_str() {
            "max_ack_pending" => self.set(node, |s| &mut s.jetstream.max_ack_pending),
            "max_ha_assets" => self.set(node, |s| &mut s.jetstream.max_ha_assets),
            "max_request_batch" => self.set(node, |s| &mut s.jetstream.max_request_batch),
            "default_max_consumers" => self.set(node, |s| &mut s.jetstream.default_max_consumers),
            "duplicate_window" => {
                self.settings.jetstream.duplicate_window = self.duration("duplicate_window", node);
            }
            "batch" if matches!(node.value, Value::Map(_)) => {
                for (key, value) in node.entries() {
                    self.batch_limit(key, value);
                }
            }
            "batch" => self.errors.push(node.error("expected a map to define batch limits")),
            name => self.unknown(key, name, node, &[]),
        }
    }

    fn batch_limit(&mut self, key: &str, node: &Node) {
        match key.to_lowercase().as_str() {
            "max_msgs" => self.set(node, |s| &mut s.jetstream.batch_messages),
            "max_inflight_per_stream" => self.set(node, |s| &mut s.jetstream.batches_per_stream),
            "max_inflight_total" => self.set(node, |s| &mut s.jetstream.batches_total),
            "timeout" => self.settings.jetstream.batch_timeout = self.duration("timeout", node),
            name => self.unknown(key, name, node, &[]),
        }
    }
}

/// Parses `failure_timeout`. The lower bound of 300 ms is three heartbeats.
fn failure_timeout(node: &Node) -> Result<Duration, ConfigError> {
    let bounds = Duration::from_millis(300)..=Duration::from_secs(60);
    let text = decode::<String>(node).ok();
    let nanos = text.and_then(|text| u64::try_from(duration::parse(&text).ok()?).ok());
    nanos.map(Duration::from_nanos).filter(|timeout| bounds.contains(timeout)).ok_or_else(|| {
        node.error("failure_timeout must be a duration between \"300ms\" and \"1m\"")
    })
}

fn direct_gets(node: &Node) -> Result<DirectGets, ConfigError> {
    let name: String = decode(node)?;
    match name.to_lowercase().as_str() {
        "confirmed" => Ok(DirectGets::Confirmed),
        "local" => Ok(DirectGets::Local),
        _ => Err(node.error(format!(
            "expected 'confirmed' or 'local' for direct_gets, got {}",
            quote(&name)
        ))),
    }
}

fn cipher(node: &Node) -> Result<Algorithm, ConfigError> {
    let name: String = decode(node)?;
    match name.to_lowercase().as_str() {
        "chacha" | "chachapoly" => Ok(Algorithm::ChaCha20Poly1305),
        "aes" => Ok(Algorithm::Aes256Gcm),
        _ => Err(node.error(format!("Unknown cipher type: {}", quote(&name)))),
    }
}

fn will_extend(node: &Node) -> Result<Option<bool>, ConfigError> {
    let hint: String = decode(node)?;
    match hint.to_lowercase().as_str() {
        "" => Ok(None),
        "will_extend" => Ok(Some(true)),
        "no_extend" => Ok(Some(false)),
        _ => Err(node.error(format!(
            "expected 'will_extend' or 'no_extend' for extension_hint, got {}",
            quote(&hint)
        ))),
    }
}

/// Reads a number of bytes, which may also be a string, because JSON has no other way to write a
/// unit. As in nats-server, `"1G"` is 1,024³ bytes although a bare `1G` is 1,000³, and `""` is 0.
fn storage_size(node: &Node) -> Result<i64, ConfigError> {
    let Value::Text(text) = &node.value else { return decode(node) };
    if text.is_empty() {
        return Ok(0);
    }
    let in_unit = |(unit, shift): (char, u32)| {
        text.strip_suffix(unit)?.parse::<i64>().ok()?.checked_mul(1 << shift)
    };
    [('K', 10), ('M', 20), ('G', 30), ('T', 40)].into_iter().find_map(in_unit).ok_or_else(|| {
        node.error(format!(
            "invalid size {}: a size in quotes is a whole number and K, M, G or T, such as \"10G\"",
            quote(text)
        ))
    })
}

fn domain(node: &Node) -> Result<String, ConfigError> {
    let name: String = decode(node)?;
    let is_token = |byte: u8| !matches!(byte, b'.' | b'*' | b'>' | b' ' | b'\t');
    if !name.bytes().all(is_token) {
        let text =
            format!("invalid domain name {}: it must be a single subject token", quote(&name));
        return Err(node.error(text));
    }
    if is_reserved_domain(&name) {
        let text = format!("invalid domain name {}: it is reserved, choose another", quote(&name));
        return Err(node.error(text));
    }
    Ok(name)
}
