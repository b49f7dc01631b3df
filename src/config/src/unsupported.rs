//! nats-server keys that Ringmesh does not support, with remedies.
//!
//! A file that starts nats-server should start Ringmesh too, so most of these keys are ignored with
//! a warning. A key that guards access or data is rejected instead. For example, ignoring
//! `jetstream.tpm` would store messages unencrypted although the operator expects encryption. A
//! value that turns the feature off, such as `false`, is always accepted.

use ringmesh_auth::jwt;
use ringmesh_base::duration::quote;

use super::syntax::tree::{ConfigError, Node, Value};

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
    let key = quote(key);
    let found = list.iter().find_map(|entry| match entry {
        Unsupported::Refused { keys, remedy } => keys.contains(&name).then(|| {
            KeyStatus::Refused(node.error(format!("{key} is not supported yet: {remedy}")))
        }),
        Unsupported::IgnoredIn(block) => ignored_keys()
            .find(|row| row.block == *block && row.names.split(',').any(|other| other == name))
            .map(|row| {
                KeyStatus::Ignored(node.warning(&format!("{key} is ignored: {}", row.reason)))
            }),
    });
    match found {
        None => KeyStatus::Unknown,
        Some(_) if is_off(&node.value) => KeyStatus::Disabled,
        Some(status) => status,
    }
}

/// A row of the table of options about a key that has no effect.
struct IgnoredKey {
    block: &'static str,
    /// The key and its aliases, separated by commas.
    names: &'static str,
    reason: &'static str,
}

/// Reads the table from which the reference is generated too, so that the two cannot disagree.
fn ignored_keys() -> impl Iterator<Item = IgnoredKey> {
    let mut block = "";
    include_str!("../options.txt").lines().filter_map(move |line| {
        if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            block = name;
        }
        let (names, reason) = line.strip_prefix('-')?.split_once(" | ")?;
        Some(IgnoredKey { block, names, reason })
    })
}

/// Rejects post-quantum keys and account hashes.
pub(super) fn check_text(text: &str) -> Result<(), String> {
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

/// Keys that a block does not support.
pub(super) enum Unsupported {
    /// These keys keep the server from starting.
    Refused { keys: &'static [&'static str], remedy: &'static str },
    /// The keys that `options.txt` lists as ignored in the block of this name.
    IgnoredIn(&'static str),
}

const fn not_yet(keys: &'static [&'static str], remedy: &'static str) -> Unsupported {
    Unsupported::Refused { keys, remedy }
}

/// Whether the value disables the feature.
fn is_off(value: &Value) -> bool {
    match value {
        Value::Bool(boolean) => !boolean,
        Value::Integer(number) => *number == 0,
        Value::Text(text) => text.is_empty() || text.eq_ignore_ascii_case("disabled"),
        Value::Array(items) => items.is_empty(),
        Value::Map(map) => map.is_empty(),
        Value::Float(_) | Value::Date(_) => false,
    }
}

pub(super) const TOP_LEVEL: &[Unsupported] = &[
    Unsupported::IgnoredIn(""),
    not_yet(&["proxies"], "remove it, trusted proxies are not enforced"),
    not_yet(&["allowed_algorithms"], "remove it, only Ed25519 keys are accepted"),
];

pub(super) const AUTHORIZATION: &[Unsupported] =
    &[not_yet(&["proxy_required"], "remove it, clients connect directly")];

pub(super) const USER: &[Unsupported] =
    &[not_yet(&["proxy_required"], "remove it, clients connect directly")];

/// Unsupported keys of an account.
pub(super) const ACCOUNT: &[Unsupported] = &[Unsupported::IgnoredIn("accounts")];

/// Unsupported keys of an account's `jetstream` block.
pub(super) const ACCOUNT_JETSTREAM: &[Unsupported] =
    &[Unsupported::IgnoredIn("accounts.jetstream")];

/// Unsupported keys of the `gateway` block.
pub(super) const GATEWAY: &[Unsupported] = &[Unsupported::IgnoredIn("gateway")];

/// Unsupported keys of `remotes` in the `leafnodes` block.
pub(super) const LEAF_REMOTES: &[Unsupported] = &[Unsupported::IgnoredIn("leafnodes.remotes")];

/// Unsupported keys of the `jetstream` block.
pub(super) const JETSTREAM: &[Unsupported] = &[
    Unsupported::IgnoredIn("jetstream"),
    not_yet(&["tpm"], "set key from an environment variable"),
];

/// Unsupported keys of the authorization block of a cluster.
pub(super) const ROUTE_AUTHORIZATION: &[Unsupported] =
    &[not_yet(&["proxy_required"], "remove it, servers connect directly")];

/// Keys that a `tls` block does not support. Some work in other `tls` blocks, and get here only
/// where the block's own parser has not taken them.
pub(super) const TLS: &[Unsupported] = &[
    Unsupported::IgnoredIn("tls"),
    not_yet(
        &["cert_store", "cert_match_by", "cert_match", "cert_match_skip_invalid", "ca_certs_match"],
        "use cert_file and key_file",
    ),
];
