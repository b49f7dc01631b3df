//! `compression` of connections between servers.
//!
//! The value is a mode such as `s2_fast`, a boolean, or a block with `mode` and `rtt_thresholds`.
//! The mode `s2_auto` compresses harder as a connection's round-trip time grows, and the thresholds
//! are the times at which it moves to the next level.

use std::time::Duration;

use ringmesh_base::duration::{self, quote};
use ringmesh_transport::{Compression, Mode};

use super::keys::decode;
use super::syntax::tree::{ConfigError, Node, Value, ValueKind};

/// One threshold per compression level.
const RTT_THRESHOLDS_MAX: usize = 4;

/// Unvalidated compression settings.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct CompressionSettings {
    mode: Option<String>,
    /// `rtt_thresholds`, in nanoseconds.
    rtt_thresholds: Vec<i64>,
}

impl CompressionSettings {
    /// Parses a mode, a boolean, or a map with mode and thresholds. The mode is validated at
    /// startup, as in nats-server.
    pub(super) fn read(&mut self, node: &Node) -> Result<(), ConfigError> {
        match &node.value {
            Value::Text(mode) => self.mode = Some(mode.clone()),
            Value::Bool(on) => self.mode = Some(if *on { "on" } else { "off" }.into()),
            Value::Map(_) => {
                for (key, value) in node.entries() {
                    match key.to_lowercase().as_str() {
                        "mode" => self.mode = Some(decode(value)?),
                        "rtt_thresholds" | "thresholds" | "rtts" | "rtt" => {
                            self.rtt_thresholds = thresholds(value)?;
                        }
                        // The file refers to this key as a variable.
                        _ if value.used => {}
                        _ => return Err(value.error(format!("unknown field {}", quote(key)))),
                    }
                }
            }
            _ => {
                return Err(
                    node.wrong_kind("field \"compression\" should be a boolean or a structure")
                );
            }
        }
        Ok(())
    }

    /// Validates the settings, falling back to `defaults`.
    pub(super) fn validate(&self, defaults: Compression) -> Result<Compression, String> {
        let Some(text) = self.mode.as_ref().filter(|text| !text.is_empty()) else {
            return Ok(defaults);
        };
        let mode =
            text.parse().map_err(|_| format!("unsupported compression mode {}", quote(text)))?;
        let has_own = mode == Mode::Auto && !self.rtt_thresholds.is_empty();
        let thresholds =
            if has_own { ascending(text, &self.rtt_thresholds)? } else { defaults.thresholds };
        Ok(Compression { mode, thresholds })
    }
}

fn thresholds(node: &Node) -> Result<Vec<i64>, ConfigError> {
    let Value::Array(items) = &node.value else { return Err(node.not_a(ValueKind::List)) };
    items
        .iter()
        .map(|item| {
            let Value::Text(text) = &item.value else { return Err(item.not_a(ValueKind::String)) };
            duration::parse(text).map_err(|error| node.error(error))
        })
        .collect()
}

/// Checks that thresholds ascend. Zero skips a level; trailing zeros are dropped.
fn ascending(mode: &str, given: &[i64]) -> Result<Vec<Duration>, String> {
    let mode = quote(mode);
    let shown = || {
        let shown: Vec<_> = given.iter().map(|nanos| duration::show_signed(*nanos)).collect();
        format!("[{}]", shown.join(" "))
    };
    let mut times: Vec<Duration> = Vec::new();
    for nanos in given {
        let time = Duration::from_nanos(u64::try_from(*nanos).unwrap_or(0));
        if !time.is_zero() && times.iter().any(|earlier| time < *earlier) {
            return Err(format!("RTT threshold values {} should be in ascending order", shown()));
        }
        times.push(time);
    }
    while times.last().is_some_and(Duration::is_zero) {
        times.pop();
    }
    match times.len() {
        0 => Err(format!("compression mode {mode} requires at least one RTT threshold")),
        1..=RTT_THRESHOLDS_MAX => Ok(times),
        _ => Err(format!(
            "compression mode {mode} should have no more than {RTT_THRESHOLDS_MAX} RTT thresholds: \
             {}",
            shown()
        )),
    }
}
