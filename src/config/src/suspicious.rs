//! Warns of values that are valid, but that their author has hardly meant.
//!
//! Such a value keeps the meaning that it has on nats-server. A server that has run with
//! `store_dir: "~/nats"` has its streams in a directory named `~`, and must find them there.

use ringmesh_base::duration::quote;

use crate::keys::ConfigReader;
use crate::syntax::TYPOGRAPHIC_QUOTES;
use crate::syntax::tree::{Node, Value};

impl ConfigReader {
    /// Adds the warning, if any, for a value of `key`, which has the name `name`.
    pub(crate) fn note_suspicious(&mut self, key: &str, name: &str, node: &Node) {
        let doubt = match &node.value {
            // The value may be a password, so the warning does not quote it.
            Value::Text(text)
                if text.starts_with(TYPOGRAPHIC_QUOTES) && text.ends_with(TYPOGRAPHIC_QUOTES) =>
            {
                Some(
                    "has typographic quotes, which are part of the value: use \"straight\" ones"
                        .into(),
                )
            }
            Value::Text(text) if text.starts_with('\u{a0}') || text.ends_with('\u{a0}') => {
                Some("has a no-break space, which is part of the value: use a plain one".into())
            }
            Value::Text(text) if PATHS.contains(&name) => unexpanded(text),
            Value::Integer(number @ 1..)
                if number % MILLION == 0 && DURATIONS.iter().any(|end| name.ends_with(end)) =>
            {
                let minutes = number / MILLION;
                Some(format!(
                    "is {number} seconds, because without quotes m means million: write \
                     \"{minutes}m\" for minutes"
                ))
            }
            Value::Text(_)
            | Value::Integer(_)
            | Value::Float(_)
            | Value::Bool(_)
            | Value::Date(_)
            | Value::Array(_)
            | Value::Map(_) => None,
        };
        self.suspicious.extend(doubt.map(|doubt| node.warning(&format!("{} {doubt}", quote(key)))));
    }
}

/// The warning about a path that a shell would have expanded.
pub(crate) fn unexpanded(path: &str) -> Option<String> {
    let part = path.split('/').enumerate().find_map(|(index, part)| {
        ((index == 0 && part.starts_with(['~', '$'])) || part.contains("${")).then_some(part)
    })?;
    Some(format!(
        "is not expanded, so {} is taken literally: write the absolute path, and move any files \
         that are already there",
        quote(part)
    ))
}

const MILLION: i64 = 1_000_000;

/// The endings of the keys that take a duration.
const DURATIONS: &[&str] = &[
    "after",
    "cleanup",
    "clockskew",
    "deadline",
    "delay",
    "duration",
    "expiration",
    "expires",
    "interval",
    "period",
    "reconnect",
    "sync",
    "threshold",
    "time",
    "timeout",
    "ttl",
    "unset",
    "wait",
    "window",
];

/// The keys that take a path and, as in nats-server, do not expand it.
const PATHS: &[&str] = &[
    "ca_file",
    "cert_file",
    "dir",
    "key_file",
    "local_store",
    "log_file",
    "logfile",
    "operator",
    "pid_file",
    "pidfile",
    "ports_file_dir",
    "store",
    "store_dir",
    "storedir",
];
