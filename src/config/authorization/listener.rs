//! Log-ins at a listener beside that of clients: a user or a token of its own, and who those are that show none.

use std::fmt;
use std::time::Duration;

use super::{check_password, timeout_seconds};
use crate::config::keys::{Reading, decode};
use crate::config::options::Options;
use crate::config::settings::validate_no_auth_user;
use crate::config::syntax::tree::{Node, Value};

/// See the module's documentation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnLogIn {
    /// `authorization`: the user or the token that these clients show instead of the server's.
    pub credentials: Option<OwnCredentials>,
    /// `authorization.timeout`: how long these clients may take to log in.
    pub timeout: Option<Duration>,
    /// `no_auth_user`: who one of these clients is that gives no credentials.
    pub no_auth_user: Option<String>,
}

/// Credentials that clients of a listener must show.
#[derive(Clone, PartialEq, Eq)]
pub enum OwnCredentials {
    /// The name and the password of the only user.
    User(String, String),
    /// A token.
    Token(String),
}

/// Without the secrets.
impl fmt::Debug for OwnCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(name, _) => f.debug_tuple("User").field(name).finish_non_exhaustive(),
            Self::Token(_) => f.write_str("Token"),
        }
    }
}

/// The same as it stands in the file.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct OwnLogInSettings {
    user: String,
    password: String,
    token: String,
    timeout_seconds: f64,
    pub(crate) no_auth_user: String,
}

impl Reading {
    /// Reads the `authorization` of the block `within`, which has one user or a token; lists of users are the server's.
    pub(crate) fn own_log_in(
        &mut self,
        settings: &mut OwnLogInSettings,
        within: &str,
        node: &Node,
    ) {
        if !matches!(node.value, Value::Map(_)) {
            return self.errors.push(node.not_a("map[string]interface {}"));
        }
        for (key, value) in node.entries() {
            match key.to_lowercase().as_str() {
                "user" | "username" => settings.user = self.take(decode(value)).unwrap_or_default(),
                "pass" | "password" => {
                    settings.password = self.take(decode(value)).unwrap_or_default();
                }
                "token" => settings.token = self.take(decode(value)).unwrap_or_default(),
                "timeout" => {
                    let context = "error parsing authorization config, 'timeout'";
                    let seconds = self.take(timeout_seconds(value, context));
                    settings.timeout_seconds = seconds.unwrap_or_default();
                }
                "users" => self.errors.push(value.error(format!(
                    "{within} authorization has one user or a token: list users in the server's \
                     authorization or accounts, they hold here, too",
                ))),
                name => self.unknown(key, name, value, &[]),
            }
        }
    }
}

impl OwnLogInSettings {
    /// Checks them against the log-ins of the server.
    pub(crate) fn checked(self, within: &str, options: &Options) -> Result<OwnLogIn, String> {
        let no_auth_user = Some(self.no_auth_user).filter(|name| !name.is_empty());
        validate_no_auth_user(no_auth_user.as_ref(), options)?;
        let has_users = options.operator.is_some() || options.users().next().is_some();
        for (what, text) in [("username", &self.user), ("token", &self.token)] {
            if has_users && !text.is_empty() {
                return Err(format!(
                    "{within} authentication {what} not compatible with presence of users/nkeys: \
                     remove it, the users of the server hold here, too"
                ));
            }
        }
        // As with nats-server, a token counts more than a user.
        let credentials = if !self.token.is_empty() {
            Some(OwnCredentials::Token(self.token))
        } else {
            check_password(within, &self.user, &self.password)?;
            let has_user = !self.user.is_empty();
            has_user.then_some(OwnCredentials::User(self.user, self.password))
        };
        let timeout = Duration::try_from_secs_f64(self.timeout_seconds);
        let timeout = timeout.ok().filter(|timeout| !timeout.is_zero());
        Ok(OwnLogIn { credentials, timeout, no_auth_user })
    }
}
