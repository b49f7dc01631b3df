//! `http_users` and `metrics_prefix`: the options of the monitoring port that nats-server lacks.

use ringmesh_base::duration::quote;

use crate::keys::decode;
use crate::syntax::tree::{ConfigError, Node, Value};

/// Who may use the monitoring port, and how its metrics are named. A reload can change both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MonitoringOptions {
    /// `http_users`. If there are none, the port requires no login.
    pub users: Vec<HttpUser>,
    /// `metrics_prefix`: replaces `gnatsd` and `jetstream` at the start of metric names.
    pub metrics_prefix: Option<String>,
}

/// A user of the monitoring port.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("HttpUser {{ name: {name:?}, .. }}")] // Omits the secrets.
pub struct HttpUser {
    /// The name, which is not empty and has no colon.
    pub name: String,
    /// The password in plaintext, or its bcrypt hash. It is not empty.
    pub password: String,
}

/// Parses `http_users`. An empty list is an error, because it would leave the port open.
pub(crate) fn users(node: &Node) -> Result<Vec<HttpUser>, ConfigError> {
    let items = match &node.value {
        Value::Array(items) if !items.is_empty() => items,
        _ => {
            return Err(node.error(
                "http_users must list at least one {user: NAME, password: SECRET}: \
                 remove it to allow access without a login",
            ));
        }
    };
    let mut users: Vec<HttpUser> = Vec::new();
    for item in items {
        let user = user(item)?;
        if users.iter().any(|earlier| earlier.name == user.name) {
            return Err(item.error(format!("http_users has {} twice", quote(&user.name))));
        }
        users.push(user);
    }
    Ok(users)
}

fn user(node: &Node) -> Result<HttpUser, ConfigError> {
    let mut user = HttpUser { name: String::new(), password: String::new() };
    for (key, value) in node.entries() {
        match key.to_lowercase().as_str() {
            "user" | "username" => user.name = decode(value)?,
            "pass" | "password" => user.password = decode(value)?,
            // An unknown key is allowed if the file uses it as a variable, as in `$key`.
            _ if value.used => {}
            _ => {
                let text = format!("unknown field {}: use user and password", quote(key));
                return Err(value.error(text));
            }
        }
    }
    if user.name.is_empty() || user.password.is_empty() {
        return Err(node.error("each entry of http_users needs a user and a password"));
    }
    if user.name.contains(':') {
        return Err(node.error("HTTP does not allow a colon in a user name: remove it"));
    }
    Ok(user)
}

/// Parses `metrics_prefix`. As with `-prefix` of the NATS Prometheus exporter, an underscore
/// follows the prefix in metric names. `nats` and `nats_` mean the same.
pub(crate) fn metrics_prefix(node: &Node) -> Result<String, ConfigError> {
    let text: String = decode(node)?;
    let prefix = text.strip_suffix('_').unwrap_or(&text);
    let is_valid = prefix.starts_with(|first: char| first.is_ascii_alphabetic())
        && prefix.chars().all(|character| character.is_ascii_alphanumeric() || character == '_');
    if !is_valid {
        return Err(node.error(
            "metrics_prefix must be a letter followed by letters, digits and underscores, \
             such as \"nats\"",
        ));
    }
    Ok(prefix.to_owned())
}
