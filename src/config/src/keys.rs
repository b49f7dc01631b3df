//! Reads the keys of a parsed configuration file into `Settings`.
//!
//! A `ConfigReader` visits the top-level keys in the order of the file. The module of each block,
//! such as `cluster` or `mqtt`, adds the methods that read that block. An invalid value does not
//! stop the reader: it records the error and goes on, so that the user sees all errors at once.
//! Defaults and the checks between options come later, in `settings`.
//!
//! Error messages follow nats-server's, except that they name types in everyday words and may add a
//! remedy.

use std::collections::BTreeMap;
use std::time::Duration;

use ringmesh_base::duration::{self, quote};
use ringmesh_base::jetstream::AckFormat;
use serde::Deserialize;
use serde::de::{self, Deserializer};

use super::accounts::GLOBAL_ACCOUNT;
use super::io::Io;
use super::log_format::LogFormat;
use super::monitoring;
use super::operator::OperatorKeys;
use super::options::{BusyPoll, QueueBalance, Shards, SubBarrier, WriteTimeout};
use super::redact::redact;
use super::repeats;
use super::settings::{NAME_HAS_SPACES, Settings, split_host_port};
use super::syntax::tree::{ConfigError, Map, Node, Position, Value, ValueKind, in_file_order};
use super::syslog::SyslogReceiver;
use super::tls;
use super::unsupported::{self, KeyStatus, Unsupported};
use super::walk;

/// Accumulates the settings, errors and warnings of a file.
#[derive(Debug, Default)]
pub(super) struct ConfigReader {
    pub(super) settings: Settings,
    pub(super) errors: Vec<ConfigError>,
    /// The warnings that nats-server has too. They fail the configuration test (`-t`), as they do
    /// in nats-server.
    pub(super) warnings: Vec<ConfigError>,
    /// Warnings about settings that have no effect here. They do not fail `-t`.
    pub(super) ignored: Vec<ConfigError>,
    /// Warnings about values that are hardly meant. They do not fail `-t`, and are printed with
    /// errors too, which they may explain.
    pub(super) suspicious: Vec<ConfigError>,
    /// Warnings about settings that behave differently here. Only `-t` prints them, and succeeds.
    pub(super) differences: Vec<ConfigError>,
    /// Where the `cluster` block is, for warnings about it as a whole.
    pub(super) cluster_position: Option<Position>,
    /// The operator mode keys, whose JWTs are decoded after all other keys are read.
    pub(super) operator: OperatorKeys,
    /// Whether one of `errors` is about a key of operator mode, such as `resolver_preload`, in a
    /// file that names no operator.
    pub(super) lacks_operator: bool,
}

/// Applies all keys of a file on top of `settings`.
pub(super) fn read(mut root: Map, settings: Settings) -> ConfigReader {
    let mut reader = ConfigReader { settings, ..ConfigReader::default() };
    repeats::merge_spellings(repeats::TOP, &mut root);
    let unsupported = walk::check_all(&mut reader, &root);
    // The parser of such a value would call it malformed, or accept it with another meaning.
    if !unsupported.is_empty() {
        reader.errors.extend(unsupported);
        return reader;
    }
    reader.note_lost_logins(&root);
    for (key, node) in in_file_order(&root) {
        reader.top_level(key, node);
    }
    reader.note_differences(&root);
    reader
}

impl ConfigReader {
    fn top_level(&mut self, key: &str, node: &Node) {
        let name = key.to_lowercase();
        match name.as_str() {
            "listen" => {
                if let Some(Listen { host, port }) = self.take(listen(node)) {
                    self.settings.host = Some(host);
                    self.settings.port = Some(port);
                }
            }
            "host" | "net" => self.set(node, |s| &mut s.host),
            "port" => self.set(node, |s| &mut s.port),
            "client_advertise" => self.set(node, |s| &mut s.client_advertise),
            "http" => {
                if let Some(Listen { host, port }) = self.take(listen(node)) {
                    self.settings.http_host = Some(host);
                    self.settings.http_port = Some(port);
                }
            }
            "https" => {
                if let Some(Listen { host, port }) = self.take(listen(node)) {
                    self.settings.http_host = Some(host);
                    self.settings.https_port = Some(port);
                }
            }
            "https_port" => self.set(node, |s| &mut s.https_port),
            "http_port" | "monitor_port" => self.set(node, |s| &mut s.http_port),
            "http_base_path" => self.set(node, |s| &mut s.http_base_path),
            "http_users" => {
                self.settings.monitoring.users =
                    self.take(monitoring::users(node)).unwrap_or_default();
            }
            "metrics_prefix" => {
                self.settings.monitoring.metrics_prefix =
                    self.take(monitoring::metrics_prefix(node));
            }

            "debug" => self.set(node, |s| &mut s.debug),
            "trace" => self.set(node, |s| &mut s.trace),
            "trace_verbose" => {
                self.set(node, |s| &mut s.trace_verbose);
                // This key and `trace_headers` also set `trace` to their own value.
                self.settings.trace = self.settings.trace_verbose.or(self.settings.trace);
            }
            "trace_headers" => {
                self.set(node, |s| &mut s.trace_headers);
                self.settings.trace = self.settings.trace_headers.or(self.settings.trace);
            }
            "logtime" => self.set(node, |s| &mut s.logtime),
            "logtime_utc" => self.set(node, |s| &mut s.logtime_utc),
            "log_format" => self.settings.log_format = self.take(word(node, LogFormat::parse)),
            "logfile" | "log_file" => self.set(node, |s| &mut s.log_file),
            "logfile_size_limit" | "log_size_limit" => self.set(node, |s| &mut s.log_size_limit),
            "logfile_max_num" | "log_max_num" => self.set(node, |s| &mut s.log_max_num),
            "syslog" => self.set(node, |s| &mut s.syslog),
            "remote_syslog" => {
                let parse = |url| SyslogReceiver::parse(url).map_err(|text| node.error(text));
                self.settings.remote_syslog = self.take(decode(node).and_then(parse)).flatten();
            }
            "max_traced_msg_len" => self.set(node, |s| &mut s.max_traced_msg_len),
            "pidfile" | "pid_file" => self.set(node, |s| &mut s.pid_file),
            "ports_file_dir" => self.set(node, |s| &mut s.ports_file_dir),
            "connect_error_reports" => self.set(node, |s| &mut s.connect_error_reports),
            "reconnect_error_reports" => self.set(node, |s| &mut s.reconnect_error_reports),

            "max_connections" | "max_conn" => self.set(node, |s| &mut s.max_connections),
            "max_subscriptions" | "max_subs" => self.set(node, |s| &mut s.max_subscriptions),
            "max_sub_tokens" | "max_subscription_tokens" => {
                self.settings.max_sub_tokens = self.take(tokens_max(key, node));
            }
            "max_connect_line" => {
                self.settings.max_connect_line = self.take(small_number(key, node));
            }
            "max_control_line" => {
                self.settings.max_control_line = self.take(small_number(key, node));
            }
            "max_payload" => self.settings.max_payload = self.take(small_number(key, node)),
            "max_pending" => self.set(node, |s| &mut s.max_pending),
            "max_closed_clients" => self.set(node, |s| &mut s.max_closed_clients),

            "ping_interval" => self.settings.ping_interval = self.duration("ping_interval", node),
            "ping_max" => self.set(node, |s| &mut s.ping_max),
            "write_deadline" => {
                self.settings.write_deadline = self.duration("write_deadline", node);
            }
            "write_timeout" => self.set(node, |s| &mut s.write_timeout),
            "lame_duck_duration" => {
                self.settings.lame_duck_duration = self.take(lame_duck_duration(node));
            }
            "lame_duck_grace_period" => {
                self.settings.lame_duck_grace_period = self.take(lame_duck_grace_period(node));
            }
            "no_fast_producer_stall" => self.set(node, |s| &mut s.no_fast_producer_stall),
            "stall_for_slow_consumers" => self.set(node, |s| &mut s.stall_for_slow_consumers),

            "server_name" => self.settings.server_name = self.take(server_name(node)),
            "server_tags" => {
                if let Some(tags) = self.take(tags(node)) {
                    self.settings.server_tags = tags;
                }
            }
            "server_metadata" => {
                if let Some(metadata) = self.take(metadata(node)) {
                    self.settings.server_metadata = metadata;
                }
            }
            "proxy_protocol" => self.set(node, |s| &mut s.proxy_protocol),
            "no_header_support" => self.set(node, |s| &mut s.no_header_support),
            "disable_sublist_cache" | "no_sublist_cache" => {
                self.set(node, |s| &mut s.disable_sublist_cache);
            }

            "authorization" => self.authorization(node),
            "no_auth_user" => self.set(node, |s| &mut s.no_auth_user),
            "accounts" => self.accounts(node),
            "default_js_domain" => self.set(node, |s| &mut s.default_js_domain),
            "feature_flags" => self.feature_flags(node),
            "mappings" | "maps" => self.settings.mappings = self.mappings(node),
            "system_account" | "system" => match &node.value {
                Value::Text(name) if name == GLOBAL_ACCOUNT => self.errors.push(node.error(
                    "system_account \"$G\" is not supported yet: name an account of its own",
                )),
                Value::Text(name) => self.settings.system_account = Some(name.clone()),
                _ => self.errors.push(node.error("system account name must be a string")),
            },
            "no_system_account" | "no_system" | "no_sys_acc" => {
                self.set(node, |s| &mut s.no_system_account);
            }
            "cluster" => self.cluster(node),
            "websocket" | "ws" => self.websocket(node),
            "mqtt" => self.mqtt(node),
            "leafnodes" | "leaf" => self.leafnodes(node),
            "gateway" => self.gateway(node),
            "tls" => self.client_tls(node),
            "ocsp" => self.settings.stapling = self.take(super::ocsp::stapling(node)),
            "ocsp_cache" => self.settings.ocsp_cache = self.take(super::ocsp::cache(node)),
            "allow_non_tls" => self.set(node, |s| &mut s.allow_non_tls),

            "jetstream" => self.server_jetstream(node),
            "store_dir" | "storedir" => self.set(node, |s| &mut s.jetstream.store_dir),

            // Options that nats-server does not have.
            "shards" => self.settings.shards = self.take(word(node, Shards::parse)),
            "busy_poll" => self.settings.busy_poll = self.take(word(node, BusyPoll::parse)),
            "shard_cpus" => self.settings.shard_cpus = self.shard_cpus(node),
            "lock_memory" => self.set(node, |s| &mut s.lock_memory),
            "unix_socket" => self.settings.unix_socket = self.unix_socket(node),
            "io" => self.settings.io = self.take(word(node, Io::parse)),
            "max_pending_total" => self.set(node, |s| &mut s.max_pending_total),
            "resume" => self.set(node, |s| &mut s.resume),
            "failover_after" => self.settings.failover_after = self.take(failover_after(node)),
            "queue_balance" => self.set(node, |s| &mut s.queue_balance),
            "sub_barrier" => self.set(node, |s| &mut s.sub_barrier),
            "strict_permissions" => self.set(node, |s| &mut s.strict_permissions),

            name => {
                if !self.operator(name, node) {
                    self.unknown(key, name, node, unsupported::TOP_LEVEL);
                }
            }
        }
    }

    /// Decodes a value into `slot`, which is unchanged on error.
    pub(super) fn set<'de, T: Deserialize<'de>>(
        &mut self,
        node: &'de Node,
        slot: impl FnOnce(&mut Settings) -> &mut Option<T>,
    ) {
        if let Some(value) = self.take(decode(node)) {
            *slot(&mut self.settings) = Some(value);
        }
    }

    /// Reads `feature_flags`. Only `js_ack_fc_v2` has an effect. nats-server's other flags select
    /// details of its own replication, and it ignores unknown flags, so any other flag only causes
    /// a warning.
    fn feature_flags(&mut self, node: &Node) {
        if self.take(decode::<BTreeMap<String, bool>>(node)).is_none() {
            return;
        }
        for (name, flag) in node.entries() {
            let is_on = matches!(decode(flag), Ok(true));
            if name == AckFormat::FLAG {
                self.settings.ack_format = if is_on { AckFormat::V2 } else { AckFormat::V1 };
            } else if is_on {
                let remedy = if name == "js_api_reply_v2" {
                    "mirrors and sources get their replies on \"$JSC.R.*\", so allow that subject \
                     wherever permissions name longer subjects below \"$JSC.R\""
                } else {
                    "remove it"
                };
                let text = format!("feature flag {} is ignored: {remedy}", quote(name));
                self.ignored.push(flag.warning(&text));
            }
        }
    }

    /// Returns the value, or records the error and returns `None`.
    pub(super) fn take<T>(&mut self, result: Result<T, ConfigError>) -> Option<T> {
        result.map_err(|error| self.errors.push(error)).ok()
    }

    /// Decodes a value. If it has the wrong type, records the error and returns the default.
    pub(super) fn read<'de, T: Deserialize<'de> + Default>(&mut self, node: &'de Node) -> T {
        self.take(decode(node)).unwrap_or_default()
    }

    pub(super) fn tls(&mut self, node: &Node, side: tls::Side) -> Option<tls::TlsOptions> {
        let read = tls::read(node, side, &mut self.ignored);
        let options = self.take(read)?;
        if side == tls::Side::Clients && options.certificates.is_empty() {
            self.errors.push(node.error(tls::NO_CERTIFICATE));
        }
        Some(options)
    }

    /// Parses the top-level `tls` block. Whether that needs a certificate depends on the flags and
    /// on `allow_non_tls`, so the settings check it later.
    fn client_tls(&mut self, node: &Node) {
        let read = tls::read(node, tls::Side::Clients, &mut self.ignored);
        self.settings.tls = self.take(read);
        // A path that is empty, usually because a variable is, must not pass for a proxy's block.
        if self.settings.tls.as_ref().is_some_and(|tls| tls.certificates.is_empty())
            && node.entries().iter().any(|(key, _)| key.eq_ignore_ascii_case("cert_file"))
        {
            self.errors.push(node.error(tls::NO_CERTIFICATE));
        }
        self.settings.tls_position = Some(node.position.clone());
    }

    /// Parses a duration into nanoseconds. A bare number means seconds and produces a warning.
    pub(super) fn duration(&mut self, field: &str, node: &Node) -> Option<i64> {
        if let Value::Text(text) = &node.value {
            let parsed = duration::parse(text);
            return self
                .take(parsed.map_err(|e| node.error(format!("error parsing {field}: {e}"))));
        }
        let reason = format!("{field} should be converted to a duration");
        self.warnings.push(field_warning(node, field, &reason));
        let seconds: i64 = self.take(decode(node))?;
        Some(seconds.saturating_mul(1_000_000_000))
    }

    /// Handles a key that no reader has matched. `name` is `key` in lowercase.
    ///
    /// `list` has the keys of nats-server that Ringmesh does not support in this block. Any other
    /// key is an error, unless the file refers to it as a variable (`used`).
    pub(super) fn unknown(&mut self, key: &str, name: &str, node: &Node, list: &[Unsupported]) {
        match unsupported::classify(list, key, name, node) {
            KeyStatus::Disabled => {}
            KeyStatus::Ignored(warning) => self.ignored.push(warning),
            KeyStatus::Refused(error) => self.errors.push(error),
            KeyStatus::Unknown if node.used => {}
            KeyStatus::Unknown => {
                self.errors.push(node.error(format!("unknown field {}", quote(&redact(key)))));
            }
        }
    }
}

pub(super) fn decode<'de, T: Deserialize<'de>>(node: &'de Node) -> Result<T, ConfigError> {
    T::deserialize(node).map_err(|error| error.or_at(node))
}

/// Reads an option that is also a flag, with the flag's parser. A number or a boolean is a word
/// too, as in `shards: 4` and `busy_poll: off`.
fn word<T>(node: &Node, parse: fn(&str) -> Result<T, String>) -> Result<T, ConfigError> {
    let parsed = match &node.value {
        Value::Text(text) => parse(text),
        Value::Integer(_) | Value::Bool(_) | Value::Date(_) => parse(&node.value.to_string()),
        Value::Float(_) | Value::Array(_) | Value::Map(_) => {
            return Err(node.wrong_kind("expected a string"));
        }
    };
    parsed.map_err(|text| node.error(text))
}

/// A warning about a value that is valid but probably unintended.
pub(super) fn field_warning(node: &Node, field: &str, reason: &str) -> ConfigError {
    node.error(format!("invalid use of field {}: {reason}", quote(field)))
}

pub(super) struct Listen {
    pub(super) host: String,
    pub(super) port: i64,
}

pub(super) fn listen(node: &Node) -> Result<Listen, ConfigError> {
    match &node.value {
        Value::Integer(port) => Ok(Listen { host: String::new(), port: *port }),
        Value::Text(text) => {
            let (host, port) = split_host_port(text).map_err(|_| {
                node.error(format!("could not parse address string {}", quote(&redact(text))))
            })?;
            let port = port.parse().map_err(|_| {
                node.error(format!("could not parse port {}", quote(&redact(port))))
            })?;
            Ok(Listen { host: host.to_owned(), port })
        }
        _ => Err(node.wrong_kind("expected port or host:port")),
    }
}

fn server_name(node: &Node) -> Result<String, ConfigError> {
    let name: String = decode(node)?;
    if name.contains(' ') {
        return Err(node.error(NAME_HAS_SPACES));
    }
    Ok(name)
}

fn tokens_max(key: &str, node: &Node) -> Result<u8, ConfigError> {
    match decode::<i64>(node)? {
        ..=0 => Err(node.error(format!("{key} value can not be negative"))),
        number => u8::try_from(number).map_err(|_| node.error(format!("{key} value is too big"))),
    }
}

/// Parses a number that must be below 2^31.
fn small_number(key: &str, node: &Node) -> Result<i64, ConfigError> {
    match decode(node)? {
        number if number > i64::from(i32::MAX) => {
            Err(node.error(format!("{key} value is too big")))
        }
        number => Ok(number),
    }
}

fn lame_duck_duration(node: &Node) -> Result<i64, ConfigError> {
    let text: String = decode(node)?;
    let nanos = duration::parse(&text)
        .map_err(|e| node.error(format!("error parsing lame_duck_duration: {e}")))?;
    if nanos < 30_000_000_000 {
        return Err(node.error(format!(
            "invalid lame_duck_duration of {}, minimum is 30 seconds",
            duration::show_signed(nanos)
        )));
    }
    Ok(nanos)
}

fn failover_after(node: &Node) -> Result<Duration, ConfigError> {
    let nanos = decode::<String>(node).ok().and_then(|text| duration::parse(&text).ok());
    let nanos = nanos.and_then(|nanos| u64::try_from(nanos).ok()).filter(|nanos| *nanos > 0);
    nanos
        .map(Duration::from_nanos)
        .ok_or_else(|| node.error("failover_after must be a positive duration such as \"30s\""))
}

fn lame_duck_grace_period(node: &Node) -> Result<i64, ConfigError> {
    let text: String = decode(node)?;
    let nanos = duration::parse(&text)
        .map_err(|e| node.error(format!("error parsing lame_duck_grace_period: {e}")))?;
    if nanos < 0 {
        return Err(node.error("invalid lame_duck_grace_period, needs to be positive"));
    }
    Ok(nanos)
}

/// Parses a string or an array into unique lowercase tags.
fn tags(node: &Node) -> Result<Vec<String>, ConfigError> {
    let mut tags = Vec::new();
    let mut add = |text: &str| {
        let tag = text.trim().to_lowercase();
        if !tag.is_empty() && !tags.contains(&tag) {
            tags.push(tag);
        }
    };
    match &node.value {
        Value::Text(text) => add(text),
        Value::Array(items) => {
            for item in items {
                let Value::Text(text) = &item.value else {
                    return Err(item.not_a(ValueKind::String));
                };
                add(text);
            }
        }
        _ => return Err(node.wrong_kind("error parsing tags: expected a string or a list")),
    }
    Ok(tags)
}

fn metadata(node: &Node) -> Result<BTreeMap<String, String>, ConfigError> {
    match &node.value {
        Value::Map(_) => decode(node),
        _ => Err(node.wrong_kind("error parsing metadata: expected a block")),
    }
}

impl<'de> Deserialize<'de> for WriteTimeout {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match <&str>::deserialize(deserializer)? {
            "default" => Ok(Self::Default),
            "close" => Ok(Self::Close),
            "retry" => Ok(Self::Retry),
            _ => Err(de::Error::custom("write_timeout must be 'default', 'close' or 'retry'")),
        }
    }
}

impl<'de> Deserialize<'de> for QueueBalance {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match <&str>::deserialize(deserializer)? {
            "skip_stuck" => Ok(Self::SkipStuck),
            "least_requests" => Ok(Self::LeastRequests),
            "nearest" => Ok(Self::Nearest),
            "random" => Ok(Self::Random),
            _ => Err(de::Error::custom(
                "queue_balance must be 'skip_stuck', 'random', 'least_requests' or 'nearest'",
            )),
        }
    }
}

impl<'de> Deserialize<'de> for SubBarrier {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match <&str>::deserialize(deserializer)? {
            "local" => Ok(Self::Local),
            "cluster" => Ok(Self::Cluster),
            _ => Err(de::Error::custom("sub_barrier must be 'local' or 'cluster'")),
        }
    }
}
