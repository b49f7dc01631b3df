//! `ocsp_peer` in a `tls` block, and the top-level `ocsp_cache`.
//!
//! With `ocsp_peer`, the server asks an OCSP responder whether a peer's certificate is revoked.
//! `ocsp_cache` keeps the responses, so that not every handshake has to ask. Each option is either
//! a boolean or a block.

use std::path::PathBuf;
use std::time::Duration;

use ringmesh_base::duration::quote;
use ringmesh_transport::tls::ocsp::OcspPolicy;

use super::authorization::timeout_seconds;
use super::keys::decode;
use super::syntax::tree::{ConfigError, Node, Value};

const SAVE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// `ocsp_cache`: where OCSP responses are kept. It applies only if a block has `ocsp_peer`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OcspCacheOptions {
    /// `type` is `local`. With `none`, every handshake asks the responder.
    pub is_enabled: bool,
    /// `local_store`: the directory of the file.
    pub directory: PathBuf,
    /// `preserve_revoked`: remember a revocation after its response has expired.
    pub preserves_revoked: bool,
    /// `save_interval`: how often a changed cache is written.
    pub save_interval: Duration,
}

impl Default for OcspCacheOptions {
    fn default() -> Self {
        Self {
            is_enabled: true,
            directory: "_rc_".into(),
            preserves_revoked: false,
            save_interval: Duration::from_secs(300),
        }
    }
}

/// Parses `ocsp_peer`; `None` if it is off. As in nats-server, a block needs `verify: true`.
pub(super) fn peer(node: &Node) -> Result<Option<OcspPolicy>, ConfigError> {
    let mut is_on = switch("ocsp_peer", node)?.unwrap_or(false);
    let default = OcspPolicy::default();
    let mut policy = default;
    for (key, value) in node.entries() {
        match key.to_lowercase().as_str() {
            "verify" => is_on = decode(value)?,
            "warn_only" => policy.warns_only = decode(value)?,
            "unknown_is_good" => policy.admits_unknown = decode(value)?,
            "allow_when_ca_unreachable" => policy.admits_unreachable = decode(value)?,
            "ca_timeout" => {
                let timeout = seconds(key, value)?.filter(|timeout| !timeout.is_zero());
                policy.timeout = timeout.unwrap_or(default.timeout);
            }
            "allowed_clockskew" => {
                policy.clock_skew = seconds(key, value)?.unwrap_or(default.clock_skew);
            }
            "cache_ttl_when_next_update_unset" => {
                policy.default_lifetime = seconds(key, value)?.unwrap_or(default.default_lifetime);
            }
            _ => return Err(unknown("tls peer", key, value)),
        }
    }
    Ok(is_on.then_some(policy))
}

/// Parses `ocsp_cache`.
pub(super) fn cache(node: &Node) -> Result<OcspCacheOptions, ConfigError> {
    let is_enabled = switch("ocsp_cache", node)?.unwrap_or(true);
    let mut options = OcspCacheOptions { is_enabled, ..OcspCacheOptions::default() };
    for (key, value) in node.entries() {
        match key.to_lowercase().as_str() {
            "type" => {
                options.is_enabled = match decode::<String>(value)?.to_lowercase().as_str() {
                    "local" => true,
                    "none" => false,
                    other => {
                        return Err(value.error(format!(
                            "error parsing OCSP peer cache config, unknown type [{other}]: use \
                             local or none"
                        )));
                    }
                };
            }
            "local_store" => {
                let directory: String = decode(value)?;
                if !directory.is_empty() {
                    options.directory = directory.into();
                }
            }
            "preserve_revoked" => options.preserves_revoked = decode(value)?,
            "save_interval" => {
                options.save_interval =
                    seconds(key, value)?.unwrap_or_default().max(SAVE_INTERVAL_MIN);
            }
            _ => return Err(unknown("OCSP peer cache", key, value)),
        }
    }
    Ok(options)
}

/// The value of the short form; `None` for a block.
fn switch(key: &str, node: &Node) -> Result<Option<bool>, ConfigError> {
    match &node.value {
        Value::Bool(is_on) => Ok(Some(*is_on)),
        Value::Map(_) => Ok(None),
        other => {
            Err(node.error(format!("{key} should be a boolean or a block, got {}", other.kind())))
        }
    }
}

/// A number of seconds, or a duration; `None` if it is negative.
fn seconds(key: &str, node: &Node) -> Result<Option<Duration>, ConfigError> {
    let seconds = timeout_seconds(node, &format!("error parsing '{key}':"))?;
    Ok((seconds >= 0.0).then(|| Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)))
}

fn unknown(block: &str, key: &str, node: &Node) -> ConfigError {
    node.error(format!("error parsing {block} config, unknown field [{}]", quote(key)))
}
