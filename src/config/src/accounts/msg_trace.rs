//! An account's `msg_trace`: the destination for distributed tracing events.
//!
//! The value is a subject, or a block such as `{ dest: "trace.out", sampling: "10%" }`. An unknown
//! key in the block is an error, unless it defines a variable that the file refers to as `$key`.
//! The parser sets `used` on such a value.

use ringmesh_auth::account::MsgTrace;
use ringmesh_base::duration::quote;
use ringmesh_base::subject;

use super::AccountOptions;
use crate::keys::ConfigReader;
use crate::syntax::tree::{ConfigError, Node, Value};

impl ConfigReader {
    pub(crate) fn account_msg_trace(
        &mut self,
        account: &mut AccountOptions,
        key: &str,
        node: &Node,
    ) {
        account.msg_trace = self.take(msg_trace(key, node));
    }
}

fn msg_trace(key: &str, node: &Node) -> Result<MsgTrace, ConfigError> {
    let mut dest = None;
    let mut sampling = 100;
    match &node.value {
        Value::Text(_) => dest = Some(subject_of(key, node)?),
        Value::Map(_) => {
            for (name, value) in node.entries() {
                match name.to_lowercase().as_str() {
                    "dest" => dest = Some(subject_of(name, value)?),
                    "sampling" => sampling = percent(name, value)?,
                    _ if value.used => {}
                    _ => {
                        let name = quote(name);
                        let key = quote(key);
                        let text = format!(
                            "Unknown field {name} parsing account message trace map/struct {key}"
                        );
                        return Err(value.error(text));
                    }
                }
            }
        }
        _ => {
            let key = quote(key);
            return Err(node.wrong_kind(&format!(
                "Expected account message trace {key} to be a string or a map/struct"
            )));
        }
    }
    let none = "Trace destination sampling ignored since no destination was set";
    dest.map(|dest| MsgTrace { dest, sampling }).ok_or_else(|| node.error(none))
}

fn subject_of(key: &str, node: &Node) -> Result<Box<str>, ConfigError> {
    let Value::Text(text) = &node.value else {
        let key = quote(key);
        return Err(node.wrong_kind(&format!("Field {key} should be a string")));
    };
    if !subject::is_valid_literal(text.as_bytes()) {
        return Err(node.error(format!("Trace destination {} is not valid", quote(text))));
    }
    Ok(text.as_str().into())
}

/// Parses 1 to 100, with an optional `%`.
fn percent(key: &str, node: &Node) -> Result<u8, ConfigError> {
    let number = match &node.value {
        Value::Integer(number) => *number,
        Value::Text(text) => text.trim_end_matches('%').trim().parse().map_err(|_| {
            node.error(format!("Invalid trace destination sampling value {}", quote(text)))
        })?,
        _ => {
            let key = quote(key);
            return Err(node.wrong_kind(&format!(
                "Trace destination sampling field {key} should be an integer or a percentage"
            )));
        }
    };
    u8::try_from(number).ok().filter(|percent| (1..=100).contains(percent)).ok_or_else(|| {
        node.error(format!(
            "Trace destination sampling value {number} is invalid, needs to be [1..100]"
        ))
    })
}
