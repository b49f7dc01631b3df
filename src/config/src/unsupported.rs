//! nats-server keys that Ringmesh does not support, with remedies.
//!
//! A file that starts nats-server should start Ringmesh too, so most of these keys are ignored with
//! a warning. A key that guards access or data is rejected instead. For example, ignoring
//! `jetstream.tpm` would store messages unencrypted although the operator expects encryption. A
//! value that turns the feature off, such as `false`, is always accepted.

use ringmesh_auth::jwt;
use ringmesh_base::duration::quote;

use super::syntax::tree::{ConfigError, Map, Node, Value, in_file_order};

/// The classification of an unhandled key.
pub(super) enum KeyStatus {
    /// The value disables the unsupported feature.
    Disabled,
    /// The value enables a feature that the server can run without.
    Ignored(ConfigError),
    /// The value enables a feature that the server must not run without.
    Refused(ConfigError),
    /// Unknown to nats-server too.
    Unknown,
}

/// Classifies a key; `name` is its lowercase form.
pub(super) fn classify(list: &[Unsupported], key: &str, name: &str, node: &Node) -> KeyStatus {
    match list.iter().find(|refused| refused.keys.contains(&name)) {
        None => KeyStatus::Unknown,
        Some(refused) if is_off(&node.value, refused.empty_is_off) => KeyStatus::Disabled,
        Some(refused) if refused.has_switch && is_switched_off(node) => KeyStatus::Disabled,
        Some(ignored) if ignored.is_optional => {
            let text = format!("{} is ignored: {}", quote(key), ignored.remedy);
            KeyStatus::Ignored(node.warning(&text))
        }
        Some(refused) => {
            let text = format!("{} is not supported yet: {}", quote(key), refused.remedy);
            KeyStatus::Refused(node.error(text))
        }
    }
}

/// The errors for post-quantum keys and account hashes, wherever in `map` they are.
pub(super) fn values(map: &Map) -> Vec<ConfigError> {
    let mut errors = Vec::new();
    for (key, node) in in_file_order(map) {
        // The source of a mapping and the account of a preloaded JWT are keys.
        errors.extend(check_text(key).err().map(|text| node.error(text)));
        errors.extend(values_of(node));
    }
    errors
}

fn values_of(node: &Node) -> Vec<ConfigError> {
    match &node.value {
        Value::Text(text) => {
            check_text(text).err().into_iter().map(|why| node.error(why)).collect()
        }
        Value::Array(items) => items.iter().flat_map(values_of).collect(),
        Value::Map(map) => values(map),
        Value::Bool(_) | Value::Integer(_) | Value::Float(_) | Value::Date(_) => Vec::new(),
    }
}

fn check_text(text: &str) -> Result<(), String> {
    if jwt::is_post_quantum(text) { Err(jwt::POST_QUANTUM.into()) } else { check_subject(text) }
}

/// Rejects `{{account-hash()}}` and its relatives. They are valid literal tokens, so a deny entry
/// that has such a function would silently deny nothing.
pub(super) fn check_subject(subject: &str) -> Result<(), String> {
    let mut calls = subject.split("{{").skip(1).filter_map(|rest| rest.split_once('('));
    let found = calls.find(|(name, _)| name.trim().to_lowercase().starts_with("account-hash"));
    let Some((name, _)) = found else { return Ok(()) };
    let name = quote(name.trim());
    Err(format!("{name} is not supported yet: write the account's hash into the subject"))
}

/// Unsupported keys and their remedy.
pub(super) struct Unsupported {
    keys: &'static [&'static str],
    remedy: &'static str,
    /// An empty block disables the feature, rather than enabling it with defaults.
    empty_is_off: bool,
    /// `enabled: false` in the block disables the feature.
    has_switch: bool,
    /// The key is ignored with a warning. Otherwise it keeps the server from starting.
    is_optional: bool,
}

const fn not_yet(keys: &'static [&'static str], remedy: &'static str) -> Unsupported {
    Unsupported { keys, remedy, empty_is_off: true, has_switch: false, is_optional: false }
}

const fn ignored(keys: &'static [&'static str], remedy: &'static str) -> Unsupported {
    Unsupported { is_optional: true, ..not_yet(keys, remedy) }
}

/// For features that an empty block enables.
const fn not_yet_even_if_empty(keys: &'static [&'static str], remedy: &'static str) -> Unsupported {
    Unsupported { empty_is_off: false, ..not_yet(keys, remedy) }
}

/// Whether the value disables the feature.
fn is_off(value: &Value, empty_is_off: bool) -> bool {
    match value {
        Value::Bool(boolean) => !boolean,
        Value::Integer(number) => *number == 0,
        Value::Text(text) => text.is_empty() || text.eq_ignore_ascii_case("disabled"),
        Value::Array(items) => items.is_empty(),
        Value::Map(map) => empty_is_off && map.is_empty(),
        Value::Float(_) | Value::Date(_) => false,
    }
}

fn is_switched_off(node: &Node) -> bool {
    node.entries().into_iter().any(|(key, node)| {
        let is_switch = ["enabled", "enable"].iter().any(|name| key.eq_ignore_ascii_case(name));
        is_switch && matches!(node.value, Value::Bool(false))
    })
}

pub(super) const TOP_LEVEL: &[Unsupported] = &[
    not_yet_even_if_empty(
        &["ocsp"],
        "remove it, responses are not stapled; ocsp_peer checks peers",
    ),
    ignored(
        &["syslog", "remote_syslog"],
        "use log_file, or let the service manager collect standard error",
    ),
    ignored(&["prof_port", "prof_block_rate"], "remove it, and use perf"),
    not_yet(&["proxies"], "remove it, trusted proxies are not enforced"),
    not_yet(&["allowed_algorithms"], "remove it, only Ed25519 keys are accepted"),
];

pub(super) const AUTHORIZATION: &[Unsupported] =
    &[not_yet(&["proxy_required"], "remove it, clients connect directly")];

pub(super) const USER: &[Unsupported] =
    &[not_yet(&["proxy_required"], "remove it, clients connect directly")];

/// Unsupported keys of an account.
pub(super) const ACCOUNT: &[Unsupported] =
    &[ignored(&["nkey"], "remove it, the account is known by its name")];

/// Unsupported keys of the `gateway` block.
pub(super) const GATEWAY: &[Unsupported] =
    &[ignored(&["write_deadline", "write_timeout"], "remove it, the top-level setting applies")];

/// Unsupported keys of `remotes` in the `leafnodes` block.
pub(super) const LEAF_REMOTES: &[Unsupported] = &[ignored(
    &["jetstream_cluster_migrate", "js_cluster_migrate"],
    "remove it, leaders do not move when a hub is lost",
)];

/// Unsupported keys of the `jetstream` block.
pub(super) const JETSTREAM: &[Unsupported] = &[
    not_yet(&["tpm"], "set key from an environment variable"),
    ignored(
        &["request_queue_limit", "info_queue_limit"],
        "use max_buffered_msgs, which limits each account's queued requests and messages",
    ),
];

/// Unsupported keys of the authorization block of a cluster.
pub(super) const ROUTE_AUTHORIZATION: &[Unsupported] =
    &[not_yet(&["proxy_required"], "remove it, servers connect directly")];

/// Keys that a `tls` block does not support. Some work in other `tls` blocks, and get here only
/// where the block's own parser has not taken them.
pub(super) const TLS: &[Unsupported] = &[
    ignored(
        &["verify_and_map", "verify_cert_and_check_known_urls"],
        "remove it, it applies only to accepted connections",
    ),
    ignored(
        &["handshake_first", "first", "immediate"],
        "remove it, between servers the handshake comes first",
    ),
    ignored(&["connection_rate_limit"], "remove it, only listeners are rate limited"),
    ignored(&["ocsp_peer"], "remove it, as in nats-server it checks only clients and leaf nodes"),
    not_yet(
        &["cert_store", "cert_match_by", "cert_match", "cert_match_skip_invalid", "ca_certs_match"],
        "use cert_file and key_file",
    ),
];
