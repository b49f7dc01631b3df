//! The `authorization` block for clients, routes and gateways.
//!
//! The block has the same keys at the top level, in `cluster` and in `gateway`, so one function
//! parses it into a `Block`. Each caller then rejects what its kind of connection does not support,
//! such as a list of users for routes. An invalid value does not stop the reading: `take` records
//! the error and returns `None`.

pub(super) mod callout;
pub(super) mod listener;
pub(super) mod lost;
pub(super) mod permissions;

use std::sync::Arc;

use ringmesh_auth::permissions::Permissions;
use ringmesh_auth::{ConnectionTypes, is_public_user_key};
use ringmesh_base::duration;

use super::cluster::permissions::{RoutePermissions, route_permissions};
use super::keys::{ConfigReader, decode, field_warning};
use super::options::User;
use super::syntax::tree::{ConfigError, Node, Value, ValueKind};
use super::unsupported;
use callout::CalloutOptions;
use permissions::apply_default_permissions;

/// A parsed `authorization` block.
#[derive(Default)]
pub(super) struct Block {
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
    pub(super) token: Option<String>,
    pub(super) users: Option<Vec<User>>,
    pub(super) timeout_seconds: Option<f64>,
    /// Permissions of users that have none of their own.
    pub(super) default_permissions: Option<Arc<Permissions>>,
    /// Route permissions, which only the block of a cluster may have.
    pub(super) permissions: Option<RoutePermissions>,
    /// `auth_callout` of clients.
    pub(super) callout: Option<CalloutOptions>,
    /// Whether the block of a cluster or gateway contains `auth_callout`, which is an error.
    pub(super) has_callout: bool,
}

/// The connections that a block is for.
#[derive(Clone, Copy)]
pub(super) enum AuthScope<'a> {
    Clients,
    /// Routes or gateways, with the node at which to report errors.
    Routes(&'a Node),
}

impl ConfigReader {
    /// Parses the top-level `authorization` block, which applies to clients.
    pub(super) fn authorization(&mut self, node: &Node) {
        let errors_before = self.errors.len();
        let Some(block) = self.authorization_block(node, AuthScope::Clients) else { return };
        self.settings.has_authorization = true;
        if self.errors.len() == errors_before
            && let Err(error) = self.check_account_conflicts(&block, node)
        {
            self.errors.push(error);
        }
        let s = &mut self.settings;
        s.user = block.user;
        s.password = block.password;
        s.token = block.token;
        s.lists_users |= block.users.is_some();
        s.users = block.users;
        s.permissions = block.default_permissions;
        s.callout = block.callout;
        s.auth_timeout_seconds = block.timeout_seconds.or(s.auth_timeout_seconds);
    }

    pub(super) fn authorization_block(&mut self, node: &Node, of: AuthScope<'_>) -> Option<Block> {
        if !matches!(node.value, Value::Map(_)) {
            self.errors.push(node.not_a(ValueKind::Block));
            return None;
        }
        let mut block = Block::default();
        for (key, value) in node.entries() {
            self.authorization_key(&mut block, of, key, value);
        }
        apply_default_permissions(
            block.users.as_deref_mut().unwrap_or_default(),
            block.default_permissions.as_ref(),
        );
        Some(block)
    }

    fn authorization_key(&mut self, block: &mut Block, of: AuthScope<'_>, key: &str, node: &Node) {
        let name = key.to_lowercase();
        match (name.as_str(), of) {
            ("user" | "username", _) => block.user = self.take(decode(node)),
            ("pass" | "password", _) => block.password = self.take(decode(node)),
            ("token", _) => block.token = self.take(decode(node)),
            ("timeout", _) => block.timeout_seconds = self.auth_timeout(key, node),
            ("users", _) => block.users = Some(self.users(node, |text| node.error(text))),
            (
                "default_permission" | "default_permissions" | "permissions",
                AuthScope::Routes(cluster),
            ) => {
                block.permissions = route_permissions(self, node, cluster);
            }
            ("default_permission" | "default_permissions" | "permissions", AuthScope::Clients) => {
                block.default_permissions = self.user_permissions(node);
            }
            ("auth_callout" | "auth_hook", AuthScope::Routes(_)) => block.has_callout = true,
            ("auth_callout" | "auth_hook", AuthScope::Clients) => {
                block.callout = self.callout(node)
            }
            (name, AuthScope::Clients) => self.unknown(key, name, node, unsupported::AUTHORIZATION),
            (name, AuthScope::Routes(_)) => {
                self.unknown(key, name, node, unsupported::ROUTE_AUTHORIZATION)
            }
        }
    }

    fn auth_timeout(&mut self, key: &str, node: &Node) -> Option<f64> {
        let context = "error parsing authorization config, 'timeout'";
        let seconds = self.take(timeout_seconds(node, context))?;
        if seconds > AUTH_TIMEOUT_SECONDS_HIGH {
            let reason = format!(
                "timeout of {} ({seconds:.6} seconds) is high, consider keeping it under 60 \
                 seconds. possibly caused by unquoted duration; use '1m' instead of 1m, for example",
                node.value
            );
            self.warnings.push(field_warning(node, key, &reason));
        }
        Some(seconds)
    }

    /// Parses a user list. `wrong` builds the error for a value that is not an array.
    pub(super) fn users(
        &mut self,
        node: &Node,
        wrong: impl Fn(String) -> ConfigError,
    ) -> Vec<User> {
        let Value::Array(entries) = &node.value else {
            let text = not_a_user_list(&node.value);
            self.errors.push(wrong(text));
            return Vec::new();
        };
        let mut users = Vec::with_capacity(entries.len());
        for entry in entries {
            users.extend(self.user(entry));
        }
        users
    }

    /// Parses one entry of a user list. An error about the entry as a whole, such as a missing
    /// name, is reported at the position of its last value.
    fn user(&mut self, node: &Node) -> Option<User> {
        if !matches!(node.value, Value::Map(_)) {
            let text = not_a_user(&node.value);
            self.errors.push(node.error(text));
            return None;
        }
        let errors_before = self.errors.len();
        let mut user = User::default();
        let mut nkey = String::new();
        let mut last = node;
        for (key, value) in node.entries() {
            last = value;
            let name = key.to_lowercase();
            match name.as_str() {
                "user" | "username" => user.user = self.read(value),
                "pass" | "password" => user.password = self.read(value),
                "nkey" => nkey = self.read(value),
                "allowed_connection_types" | "connection_types" | "clients" => {
                    user.connection_types = self.take(connection_types(value)).unwrap_or_default();
                }
                "permission" | "permissions" | "authorization" => {
                    user.permissions = self.user_permissions(value);
                }
                "rate_limit" => user.rate_limit = self.rate_limit(value),
                _ => self.unknown(key, &name, value, unsupported::USER),
            }
        }
        if !nkey.is_empty() {
            if let Err(text) = check_nkey(&nkey, &user.user, &user.password) {
                self.errors.push(last.error(text));
                return None;
            }
            user.user = nkey;
            user.has_nkey = true;
        }
        if user.user.is_empty() {
            // A name of the wrong type has been reported already.
            if self.errors.len() == errors_before {
                self.errors.push(last.error("User entry requires a user"));
            }
            return None;
        }
        Some(user)
    }
}

/// The message for a `users` that is no list.
pub(super) fn not_a_user_list(value: &Value) -> String {
    format!("Expected users field to be an array, got {}", in_place_of_user(value))
}

/// The message for an entry of `users` that is no block.
pub(super) fn not_a_user(value: &Value) -> String {
    format!("Expected user entry to be a map/struct, got {}", in_place_of_user(value))
}

/// A string there is usually `name:password`, so it is not shown.
fn in_place_of_user(value: &Value) -> String {
    if matches!(value, Value::Text(_)) {
        "a string: write users: [{user: NAME, password: SECRET}]".to_owned()
    } else {
        value.to_string()
    }
}

/// Rejects a password without a user name, which would leave the listener open.
pub(super) fn check_password(block: &str, user: &str, password: &str) -> Result<(), String> {
    if user.is_empty() && !password.is_empty() {
        return Err(format!(
            "{block} authorization has a password but no user: add a user, or remove the password"
        ));
    }
    Ok(())
}

/// An nkey user must not have a name or password.
pub(super) fn check_nkey(nkey: &str, name: &str, password: &str) -> Result<(), &'static str> {
    if !is_public_user_key(nkey) {
        return Err("Not a valid public nkey for a user");
    }
    if !name.is_empty() || !password.is_empty() {
        return Err("Nkey users do not take usernames or passwords");
    }
    Ok(())
}

/// Parses case-insensitive connection types; an empty list allows all.
fn connection_types(node: &Node) -> Result<ConnectionTypes, ConfigError> {
    const CONTEXT: &str = "error parsing allowed connection types: expected a string";
    let name = |node: &Node| match &node.value {
        Value::Text(name) => Ok(name.to_uppercase()),
        _ => Err(node.wrong_kind(CONTEXT)),
    };
    let names = match &node.value {
        Value::Text(name) => vec![name.to_uppercase()],
        Value::Array(items) => items.iter().map(name).collect::<Result<_, _>>()?,
        _ => return Err(node.wrong_kind(&format!("{CONTEXT} or a list"))),
    };
    if names.is_empty() {
        return Ok(ConnectionTypes::ALL);
    }
    let mut types = ConnectionTypes::NONE;
    let mut unknown = Vec::new();
    for name in names {
        match ConnectionTypes::named(&name) {
            Some(named) => types = types.with(named),
            None => unknown.push(duration::quote(&name)),
        }
    }
    if unknown.is_empty() {
        return Ok(types);
    }
    Err(node.error(format!("invalid connection types [{}]", unknown.join(" "))))
}

/// Above this an authentication timeout is probably a mistake.
const AUTH_TIMEOUT_SECONDS_HIGH: f64 = 60.0;

/// A timeout in seconds: a number of them, or a duration.
pub(super) fn timeout_seconds(node: &Node, context: &str) -> Result<f64, ConfigError> {
    #[expect(clippy::cast_precision_loss, reason = "a timeout needs no 53 bits")]
    match &node.value {
        Value::Integer(seconds) => Ok(*seconds as f64),
        Value::Float(seconds) => Ok(*seconds),
        Value::Text(text) => {
            let nanos = duration::parse(text).map_err(|e| node.error(format!("{context} {e}")))?;
            Ok(nanos as f64 / 1e9)
        }
        Value::Bool(_) | Value::Date(_) | Value::Array(_) | Value::Map(_) => {
            Err(node.error(format!("{context} wrong type")))
        }
    }
}
