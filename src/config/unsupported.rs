//! Keys that nats-server has and this server does not act on yet, with what to do instead.
//!
//! Such a key is refused by name, because a setting that is silently ignored is worse than one that
//! is missing. A value that switches the thing off may stand.

use super::syntax::duration::quote;
use super::syntax::tree::{ConfigError, Node, Value};

/// The outcome for a key that no other code of the configuration knows.
pub(super) enum Answer {
    /// It says nothing, since its value switches off what is not there.
    Fine,
    /// It would be needed.
    Refused(ConfigError),
    /// The peer has no such key either.
    Unknown,
}

/// Looks a key up; `name` is the key in small letters.
pub(super) fn refusal(list: &[NotYet], key: &str, name: &str, node: &Node) -> Answer {
    match list.iter().find(|refused| refused.keys.contains(&name)) {
        None => Answer::Unknown,
        Some(refused) if is_off(&node.value, refused.empty_is_off) => Answer::Fine,
        Some(refused) if refused.has_switch && is_switched_off(node) => Answer::Fine,
        Some(refused) => {
            let text = format!("{} is not supported yet: {}", quote(key), refused.remedy);
            Answer::Refused(node.error(text))
        }
    }
}

/// Keys that the peer knows and we do not act on yet, and what to do without them.
pub(super) struct NotYet {
    keys: &'static [&'static str],
    remedy: &'static str,
    /// An empty block says nothing; of some, the peer takes it as the wish for all that is usual.
    empty_is_off: bool,
    /// In its block the peer has `enabled`, which switches it off whatever else stands there.
    has_switch: bool,
}

const fn not_yet(keys: &'static [&'static str], remedy: &'static str) -> NotYet {
    NotYet { keys, remedy, empty_is_off: true, has_switch: false }
}

/// The same for blocks that act even when there is nothing in them.
const fn not_even_empty(keys: &'static [&'static str], remedy: &'static str) -> NotYet {
    NotYet { keys, remedy, empty_is_off: false, has_switch: false }
}

/// A value that switches something off can stand, since it is off.
fn is_off(value: &Value, empty_is_off: bool) -> bool {
    match value {
        Value::Bool(truth) => !truth,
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

pub(super) const TOP_LEVEL: &[NotYet] = &[
    not_yet(&["default_js_domain"], "remove it, and name the domain in clients"),
    not_even_empty(&["ocsp", "ocsp_cache"], "remove it, and renew certificates in time"),
    not_yet(
        &["resolver", "account_resolver", "accounts_resolver"],
        "use MEMORY with resolver_preload, or the type full with a directory",
    ),
    not_yet(&["resolver_tls"], "remove it, accounts stand in resolver_preload"),
    not_yet(
        &["resolver_pinned_accounts"],
        "remove it, and list only those accounts in resolver_preload",
    ),
    not_yet(&["default_sentinel"], "remove it, and let clients send their JWTs"),
    not_yet(
        &["syslog", "remote_syslog"],
        "use log_file, or let the service manager collect standard error",
    ),
    not_yet(&["prof_port", "prof_block_rate"], "remove it, and use perf"),
    not_yet(&["proxies"], "remove it, clients need not come by a proxy"),
    not_yet(&["feature_flags"], "remove it, no flag has an effect"),
];

pub(super) const AUTHORIZATION: &[NotYet] =
    &[not_yet(&["proxy_required"], "remove it, clients connect directly")];

pub(super) const USER: &[NotYet] =
    &[not_yet(&["proxy_required"], "remove it, clients connect directly")];

/// In an account.
pub(super) const ACCOUNT: &[NotYet] = &[
    not_yet(&["nkey"], "list users with passwords"),
    not_yet(&["limits"], "remove it, the server's limits hold"),
];

/// In the `mqtt` block.
pub(super) const MQTT: &[NotYet] =
    &[not_yet(&["js_domain"], "remove it, this server's streams or those of its cluster serve")];

/// In the `gateway` block.
pub(super) const GATEWAY: &[NotYet] =
    &[not_yet(&["write_deadline", "write_timeout"], "remove it, those of clients hold")];

/// In `gateways` in the `gateway` block.
pub(super) const GATEWAY_REMOTES: &[NotYet] =
    &[not_yet(&["tls"], "remove it, the tls of the gateway block holds for all clusters")];

/// In `remotes` in the `leafnodes` block.
pub(super) const LEAF_REMOTES: &[NotYet] = &[
    not_yet(
        &["jetstream_cluster_migrate", "js_cluster_migrate"],
        "remove it, all members of a cluster have copies of all streams",
    ),
    not_yet(&["proxy"], "remove it, hubs are dialled directly"),
];

/// In the `jetstream` block.
pub(super) const JETSTREAM: &[NotYet] = &[
    not_yet(&["tpm"], "give the key itself, by a variable of the environment"),
    not_yet(&["unique_tag"], "remove it, every member of a cluster stores every stream"),
    not_yet(&["max_outstanding_catchup"], "remove it, the catch-up window is fixed"),
    not_yet(&["extension_hint"], "remove it, no leaf node shares streams"),
    not_even_empty(&["strict"], "remove it, unknown fields are refused"),
    not_yet(
        &["request_queue_limit", "info_queue_limit"],
        "use max_buffered_msgs, which limits each account's queued requests and messages",
    ),
    not_yet(
        &["meta_compact", "meta_compact_size", "meta_compact_sync", "max_concurrent_io"],
        "remove it, nothing of that kind needs to be tuned",
    ),
];

/// In `limits` in the `jetstream` block.
pub(super) const JETSTREAM_LIMITS: &[NotYet] = &[
    not_yet(&["max_ha_assets"], "remove it, all members of a cluster have copies of all streams"),
    not_yet(
        &["duplicate_window", "default_max_consumers", "batch"],
        "remove it, and limit streams one by one",
    ),
];

/// In the authorization block of a cluster.
pub(super) const ROUTE_AUTHORIZATION: &[NotYet] =
    &[not_yet(&["proxy_required"], "remove it, servers connect directly")];

/// In a `tls` block.
pub(super) const TLS: &[NotYet] = &[
    not_yet(&["verify_and_map"], "use verify, servers log in by name and password"),
    not_yet(
        &["verify_cert_and_check_known_urls"],
        "use verify, the names of dialled servers are checked",
    ),
    not_yet(
        &["handshake_first", "first", "immediate"],
        "remove it, between servers the handshake comes first",
    ),
    not_yet(&["connection_rate_limit"], "remove it, handshakes are not counted"),
    not_yet(&["ocsp_peer"], "remove it, and pin or renew certificates"),
    not_yet(
        &["cert_store", "cert_match_by", "cert_match", "cert_match_skip_invalid", "ca_certs_match"],
        "use cert_file and key_file",
    ),
];
