//! Authentication overrides of the WebSocket and MQTT listeners.
//!
//! The block of such a listener may have its own `authorization` and `no_auth_user`. They are first
//! read as settings, in which an empty string or 0 means unset. Once the server's users are known,
//! the settings are validated into a `ListenerAuth`. In both steps, `within` is the name of the
//! listener's block, for error messages.

use std::time::Duration;

use super::{check_password, timeout_seconds};
use crate::keys::ConfigReader;
use crate::options::Options;
use crate::settings::validate_no_auth_user;
use crate::syntax::tree::{Node, Value, ValueKind};

/// A listener's overrides of the server's authentication options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListenerAuth {
    /// `authorization`: replaces the server's credentials.
    pub credentials: Option<ListenerCredentials>,
    /// `authorization.timeout`: the authentication timeout.
    pub timeout: Option<Duration>,
    /// `no_auth_user`: the user for clients without credentials.
    pub no_auth_user: Option<String>,
}

/// The credentials that a listener requires.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
pub enum ListenerCredentials {
    /// The name and the password of the only user.
    #[debug("User({_0:?}, ..)")]
    User(String, String),
    /// A token.
    #[debug("Token")]
    Token(String),
}

/// The unvalidated form of [`ListenerAuth`].
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ListenerAuthSettings {
    user: String,
    password: String,
    token: String,
    timeout_seconds: f64,
    pub(crate) no_auth_user: String,
}

impl ConfigReader {
    /// Parses `authorization` in the block `within`. It takes a single user or a token, but no user
    /// list.
    pub(crate) fn listener_auth(
        &mut self,
        settings: &mut ListenerAuthSettings,
        within: &str,
        node: &Node,
    ) {
        if !matches!(node.value, Value::Map(_)) {
            return self.errors.push(node.not_a(ValueKind::Block));
        }
        for (key, value) in node.entries() {
            match key.to_lowercase().as_str() {
                "user" | "username" => settings.user = self.read(value),
                "pass" | "password" => settings.password = self.read(value),
                "token" => settings.token = self.read(value),
                "timeout" => {
                    let context = "error parsing authorization config, 'timeout'";
                    let seconds = self.take(timeout_seconds(value, context));
                    settings.timeout_seconds = seconds.unwrap_or_default();
                }
                "users" => self.errors.push(value.error(format!(
                    "{within} authorization has one user or a token: list users in the server's \
                     authorization or accounts, which also apply here",
                ))),
                name => self.unknown(key, name, value, &[]),
            }
        }
    }
}

impl ListenerAuthSettings {
    /// Validates the overrides against the server's users.
    pub(crate) fn validate(self, within: &str, options: &Options) -> Result<ListenerAuth, String> {
        let no_auth_user = Some(self.no_auth_user).filter(|name| !name.is_empty());
        validate_no_auth_user(no_auth_user.as_ref(), options)?;
        let has_users = options.operator.is_some() || options.users().next().is_some();
        for (what, text) in [("username", &self.user), ("token", &self.token)] {
            if has_users && !text.is_empty() {
                return Err(format!(
                    "{within} authentication {what} not compatible with presence of users/nkeys: \
                     remove it, the server's users also apply here"
                ));
            }
        }
        // A token takes precedence over a user, as in nats-server.
        let credentials = if !self.token.is_empty() {
            Some(ListenerCredentials::Token(self.token))
        } else {
            check_password(within, &self.user, &self.password)?;
            let has_user = !self.user.is_empty();
            has_user.then_some(ListenerCredentials::User(self.user, self.password))
        };
        let timeout = Duration::try_from_secs_f64(self.timeout_seconds);
        let timeout = timeout.ok().filter(|timeout| !timeout.is_zero());
        Ok(ListenerAuth { credentials, timeout, no_auth_user })
    }
}
