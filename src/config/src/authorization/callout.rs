//! `auth_callout`: delegates authentication to an external service.

use nkeys::XKey;
use ringmesh_auth::jwt::is_public_key;
use ringmesh_base::duration::quote;

use crate::accounts::GLOBAL_ACCOUNT;
use crate::keys::{ConfigReader, decode};
use crate::options::Options;
use crate::syntax::tree::{ConfigError, Node, Value};

/// Auth callout options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CalloutOptions {
    /// `issuer`: the public key with which the service signs.
    pub issuer: String,
    /// `account`: where the service runs.
    pub account: String,
    /// `auth_users`: users that bypass the callout.
    pub users: Vec<String>,
    /// `xkey`: the service's public key for encrypted requests.
    pub xkey: Option<String>,
    /// `allowed_accounts`: accounts that use the callout; empty for all.
    pub accounts: Vec<String>,
}

impl ConfigReader {
    /// Reads the block, and records its errors. `None` if it is not a block, or lacks a valid
    /// `issuer` or `auth_users`.
    pub(crate) fn callout(&mut self, node: &Node) -> Option<CalloutOptions> {
        if !matches!(node.value, Value::Map(_)) {
            self.errors.push(node.wrong_value("Expected authorization callout to be a map/struct"));
            return None;
        }
        let mut callout =
            CalloutOptions { account: GLOBAL_ACCOUNT.to_owned(), ..CalloutOptions::default() };
        let errors_before = self.errors.len();
        let mut last = node;
        for (key, value) in node.entries() {
            last = value;
            match key.to_lowercase().as_str() {
                "issuer" => {
                    callout.issuer = self.take(public_key(value, "account")).unwrap_or_default();
                }
                "account" | "acc" => callout.account = self.read(value),
                "auth_users" | "users" => {
                    callout.users = self.take(names(value, "auth_users")).unwrap_or_default();
                }
                "xkey" | "key" => callout.xkey = self.take(public_key(value, "xkey")),
                "allowed_accounts" => {
                    callout.accounts =
                        self.take(names(value, "allowed accounts")).unwrap_or_default();
                }
                // An unknown key is allowed if the configuration uses it as a variable (`$key`).
                _ if value.used => {}
                _ => {
                    let text =
                        format!("Unknown field {} parsing authorization callout", quote(key));
                    self.errors.push(value.error(text));
                }
            }
        }
        let missing = match (callout.issuer.is_empty(), callout.users.is_empty()) {
            (true, _) => "an issuer to be specified",
            (false, true) => "authorized users to be specified",
            (false, false) => return Some(callout),
        };
        // An invalid value has left its field empty too, and already has an error of its own.
        if self.errors.len() == errors_before {
            self.errors.push(last.error(format!("Authorization callouts require {missing}")));
        }
        None
    }
}

/// Parses a public account nkey or xkey.
fn public_key(node: &Node, kind: &str) -> Result<String, ConfigError> {
    let key: String = decode(node)?;
    let (who, what, is_right) = if kind == "xkey" {
        ("xkey", "xkey", XKey::from_public_key(&key).is_ok())
    } else {
        ("user", "account nkey", is_public_key(&key, &['A']))
    };
    if is_right {
        return Ok(key);
    }
    let key = quote(&key);
    Err(node.error(format!("Expected callout {who} to be a valid public {what}, got {key}")))
}

fn names(node: &Node, field: &str) -> Result<Vec<String>, ConfigError> {
    match &node.value {
        Value::Array(items) => items.iter().map(decode).collect(),
        _ => Err(node.wrong_value(&format!("Expected {field} field to be an array"))),
    }
}

/// Checks that every allowed account exists.
pub(crate) fn validate(options: &Options) -> Result<(), String> {
    let Some(callout) = &options.authorization.callout else { return Ok(()) };
    let is_missing = |name: &&String| {
        **name != GLOBAL_ACCOUNT && !options.accounts.iter().any(|account| account.name == **name)
    };
    let missing = callout.accounts.iter().filter(is_missing).map(|name| {
        format!("auth_callout allowed account {} not found in configured accounts", quote(name))
    });
    let missing: Vec<_> = missing.collect();
    if missing.is_empty() { Ok(()) } else { Err(missing.join("\n")) }
}
