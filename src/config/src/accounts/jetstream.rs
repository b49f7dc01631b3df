//! Reads `jetstream` in an account's block: a boolean, `enabled` or `disabled`, or a block of
//! limits, which also enables JetStream.

use ringmesh_auth::account::StorageLimits;
use ringmesh_base::duration::quote;

use super::AccountOptions;
use crate::keys::ConfigReader;
use crate::syntax::tree::{ConfigError, Node, Value};
use crate::unsupported;

impl ConfigReader {
    pub(crate) fn account_jetstream(&mut self, account: &mut AccountOptions, node: &Node) {
        let enabled = match &node.value {
            Value::Bool(boolean) => Ok(*boolean),
            Value::Text(text) => match text.to_lowercase().as_str() {
                "enabled" | "enable" => Ok(true),
                "disabled" | "disable" => Ok(false),
                _ => {
                    Err(format!("Expected 'enabled' or 'disabled' for string value, got '{text}'"))
                }
            },
            Value::Map(_) => {
                // nats-server reports only the first error.
                let limits = &mut account.storage;
                let mut wrong = node.entries().into_iter().filter_map(|(k, v)| limit(limits, k, v));
                self.errors.extend(wrong.next());
                for (key, value) in node.entries() {
                    if key.eq_ignore_ascii_case("cluster_traffic") {
                        self.unknown(key, "cluster_traffic", value, unsupported::ACCOUNT_JETSTREAM);
                    }
                }
                Ok(true)
            }
            other @ (Value::Integer(_) | Value::Float(_) | Value::Date(_) | Value::Array(_)) => {
                Err(format!(
                    "Expected map, bool or string to define JetStream, got {}",
                    other.kind()
                ))
            }
        };
        match enabled {
            Ok(enabled) => account.jetstream = enabled,
            Err(text) => self.errors.push(ConfigError::without_position(text)),
        }
    }
}

/// Parses one key into `limits`, and returns the error, if any. An unknown key is no error if the
/// file refers to it as a variable (`used`).
fn limit(limits: &mut StorageLimits, key: &str, node: &Node) -> Option<ConfigError> {
    let value = &node.value;
    let field = match key.to_lowercase().as_str() {
        "max_memory" | "max_mem" | "mem" | "memory" => &mut limits.max_memory,
        "max_store" | "max_file" | "max_disk" | "store" | "disk" => &mut limits.max_storage,
        "max_streams" | "streams" => &mut limits.max_streams,
        "max_consumers" | "consumers" => &mut limits.max_consumers,
        "mem_max_stream_bytes" | "memory_max_stream_bytes" => &mut limits.memory_max_stream_bytes,
        "disk_max_stream_bytes" | "store_max_stream_bytes" => &mut limits.storage_max_stream_bytes,
        "max_ack_pending" => &mut limits.max_ack_pending,
        "max_bytes_required" | "max_stream_bytes" | "max_bytes" => {
            let Value::Bool(boolean) = value else {
                return Some(
                    node.error(format!(
                        "Expected a parseable bool for {}, got {value}",
                        quote(key)
                    )),
                );
            };
            limits.max_bytes_required = *boolean;
            return None;
        }
        // The key is checked so that nats-server's files load, but it has no effect.
        "cluster_traffic" => {
            let fine = matches!(value, Value::Text(text) if text == "system" || text == "owner");
            let text = "Expected 'system' or 'owner' string value for";
            return (!fine).then(|| node.error(format!("{text} {}, got {value}", quote(key))));
        }
        _ if node.used => return None,
        _ => return Some(node.error(format!("unknown field {}", quote(key)))),
    };
    let Value::Integer(number) = value else {
        return Some(
            node.error(format!("Expected a parseable size for {}, got {value}", quote(key))),
        );
    };
    *field = *number;
    None
}
