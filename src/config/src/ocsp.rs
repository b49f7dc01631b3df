//! The top-level `ocsp` and `ocsp_cache`, and `ocsp_peer` in a `tls` block.
//!
//! `ocsp` controls the responses that the server staples to its own certificates.
//!
//! With `ocsp_peer`, the server asks an OCSP responder whether a peer's certificate is revoked.
//! `ocsp_cache` keeps the responses, so that not every handshake has to ask. Each option is either
//! a boolean or a block.

use std::path::PathBuf;
use std::time::Duration;

use ringmesh_base::duration::quote;
use ringmesh_transport::tls::ocsp::OcspPolicy;
use smart_default::SmartDefault;

use super::authorization::timeout_seconds;
use super::keys::decode;
use super::syntax::tree::{ConfigError, Node, Value};

const SAVE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// `ocsp_cache`: where OCSP responses are kept. It applies only if a block has `ocsp_peer`.
#[derive(Clone, Debug, PartialEq, Eq, SmartDefault)]
pub struct OcspCacheOptions {
    /// `type` is `local`. With `none`, every handshake asks the responder.
    #[default(true)]
    pub is_enabled: bool,
    /// `local_store`: the directory of the file.
    #[default("_rc_")]
    pub directory: PathBuf,
    /// `preserve_revoked`: remember a revocation after its response has expired.
    pub preserves_revoked: bool,
    /// `save_interval`: how often a changed cache is written.
    #[default(Duration::from_secs(300))]
    pub save_interval: Duration,
}

/// `ocsp`: how the server staples OCSP responses to its certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaplingOptions {
    /// `mode`
    pub mode: StaplingMode,
    /// `url` or `urls`: the responders to ask instead of those that a certificate names.
    pub urls: Vec<String>,
    /// `allowed_clockskew`: how far a responder's clock may be ahead of this server's.
    pub clock_skew: Duration,
    /// Where responses are saved: `ocsp` in `store_dir`, if that is set.
    pub directory: Option<PathBuf>,
}

/// Which certificates are stapled, and what a revocation leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StaplingMode {
    /// Those that must be stapled. The server keeps running if one is revoked.
    Auto,
    /// The same, but the server shuts down.
    Must,
    /// All, and the server shuts down.
    Always,
    /// None.
    Never,
}

impl Default for StaplingOptions {
    fn default() -> Self {
        let clock_skew = OcspPolicy::default().clock_skew;
        Self { mode: StaplingMode::Auto, urls: Vec::new(), clock_skew, directory: None }
    }
}

/// Parses `ocsp`.
pub(super) fn stapling(node: &Node) -> Result<StaplingOptions, ConfigError> {
    const CLOCK_SKEW_MAX: Duration = Duration::from_secs(300);
    let mut options = StaplingOptions::default();
    let is_on = switch("ocsp", node).map_err(|_| {
        node.error(
            "error parsing ocsp config: write true, false or a block such as { mode: always }",
        )
    })?;
    if is_on == Some(false) {
        options.mode = StaplingMode::Never;
    }
    for (key, value) in node.entries() {
        match key.to_lowercase().as_str() {
            "mode" => {
                options.mode = match decode::<String>(value)?.to_lowercase().as_str() {
                    "auto" => StaplingMode::Auto,
                    "must" => StaplingMode::Must,
                    "always" => StaplingMode::Always,
                    "never" => StaplingMode::Never,
                    _ => {
                        return Err(
                            value.error("unsupported ocsp mode: use auto, must, always or never")
                        );
                    }
                };
            }
            "url" | "urls" if matches!(value.value, Value::Array(_)) => {
                options.urls = decode(value)?
            }
            "url" | "urls" => options.urls = vec![decode(value)?],
            "allowed_clockskew" => {
                let skew = seconds(key, value)?.filter(|skew| *skew <= CLOCK_SKEW_MAX);
                options.clock_skew = skew.ok_or_else(|| {
                    value.error("ocsp allowed_clockskew must be between 0 and 5m")
                })?;
            }
            _ => return Err(unknown("ocsp", key, value)),
        }
    }
    Ok(options)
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
        _ => Err(node.wrong_kind(&format!("{key} should be a boolean or a block"))),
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
