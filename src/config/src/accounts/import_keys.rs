//! Reads the `exports` and `imports` lists of an account.
//!
//! This module checks only the form of each entry, because the account that an import names may
//! come later in the file. The sibling module `imports` matches the imports with the exports once
//! all accounts have been read.
//!
//! As in nats-server, an unknown key is accepted if the file refers to it as a variable (`used`).
//! `ConfigReader::take` records an error and returns `None`, so that reading can go on.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::account::imports::{LatencyTracking, ResponsePolicy};
use ringmesh_base::duration::{self, quote};
use ringmesh_base::subject;

use super::imports::{Export, Import, Kind};
use crate::keys::{ConfigReader, decode};
use crate::syntax::tree::{ConfigError, Node, Value};

impl ConfigReader {
    pub(crate) fn exports(&mut self, node: &Node) -> Vec<Export> {
        let exports = self.shared_items(node, "Export", export);
        exports.into_iter().map(|(_, export)| export).collect()
    }

    pub(crate) fn imports(&mut self, node: &Node) -> Vec<Import> {
        let mut imports: Vec<Import> = Vec::new();
        for (item, import) in self.shared_items(node, "Import", import) {
            match imports.iter().find(|other| import.conflicts_with(other)) {
                None => imports.push(import),
                Some(Import { account, subject, .. }) => {
                    let local = quote(&import.local);
                    let account = quote(account);
                    let subject = quote(subject);
                    self.errors.push(item.error(format!(
                        "Duplicate service import subject {local}, previously used in import for \
                         account {account}, subject {subject}"
                    )));
                }
            }
        }
        imports
    }

    /// Parses a list of exports or imports with `read`, which returns `None` for an item that has
    /// neither `stream` nor `service`. Such items are skipped.
    fn shared_items<'a, T>(
        &mut self,
        node: &'a Node,
        what: &str,
        read: fn(&Node) -> Result<Option<T>, ConfigError>,
    ) -> Vec<(&'a Node, T)> {
        let Value::Array(items) = &node.value else {
            self.errors.push(node.wrong_kind(&format!("{what}s should be an array")));
            return Vec::new();
        };
        let mut found = Vec::new();
        for item in items {
            if matches!(item.value, Value::Map(_)) {
                found.extend(self.take(read(item)).flatten().map(|shared| (item, shared)));
            } else {
                self.errors.push(
                    item.wrong_kind(&format!("{what} Items should be a map with type entry")),
                );
            }
        }
        found
    }
}

fn export(node: &Node) -> Result<Option<Export>, ConfigError> {
    let mut shared: Option<(Kind, String)> = None;
    let mut accounts = Vec::new();
    let mut token_position = None;
    let mut responses = ResponsePolicy::default();
    let mut allow_trace = false;
    let mut tracking = None;
    for (key, value) in node.entries() {
        let name = key.to_lowercase();
        if let Some(directive) = directive_of_services(&name)
            && matches!(shared, Some((Kind::Stream, _)))
        {
            return Err(value.error(format!("Detected {directive} directive on non-service")));
        }
        match name.as_str() {
            "stream" | "service" => {
                let Value::Text(subject) = &value.value else {
                    return Err(value.wrong_kind(&format!("Expected {name} name to be string")));
                };
                if let Some((before, _)) = shared {
                    let before = before.name();
                    let subject = quote(subject);
                    let text = format!("Detected {name} {subject} but already saw a {before}");
                    return Err(value.error(text));
                }
                shared = Some((Kind::of(&name), subject.clone()));
            }
            "accounts" => accounts = decode(value)?,
            "account_token_position" => {
                token_position =
                    usize::try_from(decode::<i64>(value)?).ok().filter(|position| *position > 0);
            }
            "response" | "response_type" => responses.is_streamed = response(value)?,
            "threshold" | "response_threshold" | "response_max_time" | "response_time" => {
                responses.threshold = threshold(value)?;
            }
            "latency" => tracking = Some(Arc::new(latency(value)?)),
            "allow_trace" => allow_trace = decode(value)?,
            _ if value.used => {}
            _ => return Err(value.error(format!("unknown field {}", quote(key)))),
        }
    }
    if tracking.is_some() && (responses.is_streamed || matches!(shared, Some((Kind::Stream, _)))) {
        return Err(node.error("Error adding service latency sampling: bad service response type"));
    }
    let export = |(kind, subject)| Export {
        latency: tracking,
        kind,
        subject,
        accounts,
        needs_token: false,
        token_position,
        responses,
        allow_trace,
    };
    Ok(shared.map(export))
}

/// Parses `latency`: a subject, or a map with `subject` and `sampling`.
fn latency(node: &Node) -> Result<LatencyTracking, ConfigError> {
    let mut results = None;
    let mut percent = Some(100);
    match &node.value {
        Value::Text(subject) => results = Some(subject.clone()),
        Value::Map(_) => {}
        other => {
            let text = "Expected latency entry to be a map/struct or string, got";
            return Err(node.error(format!("{text} {}", other.kind())));
        }
    }
    for (key, value) in node.entries() {
        match (key.to_lowercase().as_str(), &value.value) {
            ("subject", _) => results = Some(decode(value)?),
            ("sampling", Value::Text(text)) if text.eq_ignore_ascii_case("headers") => {
                percent = None
            }
            ("sampling", Value::Text(text)) => {
                let failed =
                    |error| value.error(format!("Failed to parse latency sample: {error}"));
                percent = Some(text.trim_end_matches('%').parse().map_err(failed)?);
            }
            ("sampling", _) => percent = Some(decode(value)?),
            _ if value.used => {}
            _ => return Err(value.error(format!("unknown field {}", quote(key)))),
        }
    }
    let results = results.ok_or_else(|| node.error("Latency subject required, but missing"))?;
    LatencyTracking::new(&results, percent).map_err(|reason| node.error(reason))
}

/// The name that error messages use for a service-only key.
fn directive_of_services(key: &str) -> Option<&'static str> {
    match key {
        "latency" => Some("latency"),
        "allow_trace" => Some("allow_trace"),
        "response" | "response_type" | "threshold" | "response_threshold" | "response_max_time"
        | "response_time" => Some("response"),
        _ => None,
    }
}

/// Returns whether the response type allows multiple responses per request.
fn response(node: &Node) -> Result<bool, ConfigError> {
    let kind: String = decode(node)?;
    match kind.to_lowercase().as_str() {
        "single" | "singleton" => Ok(false),
        "stream" | "chunk" | "chunked" => Ok(true),
        _ => Err(node.error(format!("Unknown response type: {}", quote(&kind)))),
    }
}

fn threshold(node: &Node) -> Result<Duration, ConfigError> {
    let wrong = |found: &str| {
        let expected = "Expected response threshold to be a parseable time duration, got";
        node.error(format!("{expected} {found}"))
    };
    let Value::Text(text) = &node.value else { return Err(wrong(&node.value.kind().to_string())) };
    let nanos = duration::parse(text).ok().and_then(|nanos| u64::try_from(nanos).ok());
    nanos.map(Duration::from_nanos).ok_or_else(|| wrong(&quote(text)))
}

fn import(node: &Node) -> Result<Option<Import>, ConfigError> {
    let mut shared: Option<(Kind, String, String)> = None;
    let mut to = None::<String>;
    let mut prefix = None::<String>;
    let mut shares_client_info = false;
    let mut allow_trace = false;
    for (key, value) in node.entries() {
        match key.to_lowercase().as_str() {
            name @ ("stream" | "service") => {
                if let Some((before, ..)) = shared {
                    let before = before.name();
                    return Err(value.error(format!("Detected {name} but already saw a {before}")));
                }
                let (account, subject) = origin(name, value)?;
                shared = Some((Kind::of(name), account, subject));
            }
            "to" => to = Some(decode(value)?),
            "prefix" => prefix = Some(decode(value)?),
            "share" => shares_client_info = decode(value)?,
            "allow_trace" if matches!(shared, Some((Kind::Service, ..))) => {
                return Err(value.error("Detected allow_trace directive on a non-stream"));
            }
            "allow_trace" => allow_trace = decode(value)?,
            _ if value.used => {}
            _ => return Err(value.error(format!("unknown field {}", quote(key)))),
        }
    }
    let Some((kind, account, subject)) = shared else { return Ok(None) };
    let prefix = if kind == Kind::Stream { prefix } else { None };
    let has_wildcard_prefix =
        prefix.as_ref().is_some_and(|prefix| subject::has_wildcard(prefix.as_bytes()));
    let local = match (to, prefix) {
        (Some(_), Some(_)) => {
            return Err(node.error("Stream import can not have a 'prefix' and a 'to' property"));
        }
        (Some(to), None) => to,
        (None, Some(prefix)) => format!("{}.{subject}", prefix.trim_end_matches('.')),
        (None, None) => subject.clone(),
    };
    Ok(Some(Import {
        kind,
        account,
        subject,
        local,
        has_wildcard_prefix,
        shares_client_info,
        allow_trace,
        is_activated: false,
    }))
}

/// Parses the exporting account and the subject of an import.
fn origin(name: &str, node: &Node) -> Result<(String, String), ConfigError> {
    if !matches!(node.value, Value::Map(_)) {
        let kind = if name == "stream" { "Stream" } else { "Service" };
        return Err(node.wrong_kind(&format!("{kind} entry should be an account map")));
    }
    let mut account = String::new();
    let mut subject = String::new();
    for (key, value) in node.entries() {
        match key.to_lowercase().as_str() {
            "account" => account = decode(value)?,
            "subject" => subject = decode(value)?,
            _ => {}
        }
    }
    if account.is_empty() || subject.is_empty() {
        return Err(node.error("Expect an account name and a subject"));
    }
    Ok((account, subject))
}
