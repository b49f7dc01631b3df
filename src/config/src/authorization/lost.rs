//! Refuses a configuration that names a login for a listener, but would leave it open.
//!
//! A login is *lost* if its value is empty, as with `token: $SECRET` when the variable is, or if a
//! later block of the same name replaces it. That alone is no error: a flag or the users of an
//! account may protect the listener all the same. So each loss is noted while the file and the
//! flags are read, and is checked against the final options.

use ringmesh_base::duration::quote;

use crate::keys::ConfigReader;
use crate::options::Options;
use crate::repeats::{TOP, name_of};
use crate::syntax::tree::{ConfigError, Map, Node, Value, in_file_order};

/// A login that the configuration names, but that has no effect.
#[derive(Clone, Debug)]
pub(crate) struct LostLogin {
    listener: Listener,
    error: ConfigError,
}

/// Whom a login is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Listener {
    Clients,
    Routes,
    Gateways,
    LeafNodes,
    WebSocket,
    Mqtt,
}

impl LostLogin {
    /// A flag whose value is empty, usually because a shell variable is.
    pub(crate) fn of_empty_flag(flag: &str) -> Self {
        let listener = Listener::Clients;
        let text =
            format!("flag -{flag} is empty, {}: give it a value, or leave it out", listener.risk());
        Self { listener, error: ConfigError::without_position(text) }
    }

    /// Fails if nothing else protects the listener.
    pub(crate) fn check(&self, options: &Options) -> Result<(), String> {
        if self.listener.is_open(options) { Err(self.error.to_string()) } else { Ok(()) }
    }
}

impl Listener {
    /// The listener that the logins in a top-level key are for.
    fn of(name: &str) -> Option<Self> {
        Some(match name {
            "authorization" | "accounts" | "operator" | "trusted" => Self::Clients,
            "cluster" => Self::Routes,
            "gateway" => Self::Gateways,
            "leafnodes" => Self::LeafNodes,
            "websocket" => Self::WebSocket,
            "mqtt" => Self::Mqtt,
            _ => return None,
        })
    }

    /// Whether the listener exists and admits anyone. TLS between servers is always mutual, so it
    /// counts as a login. Listeners without logins of their own use those of clients.
    fn is_open(self, options: &Options) -> bool {
        let admits_any_client = options.authorization.callout.is_none()
            && (!options.auth_required() || options.allows_anonymous());
        match self {
            Self::Clients => admits_any_client,
            Self::Routes => options.cluster.as_ref().is_some_and(|cluster| {
                cluster.port.is_some() && cluster.authorization.is_none() && cluster.tls.is_none()
            }),
            Self::Gateways => (options.gateway.as_ref())
                .is_some_and(|gateway| gateway.login.is_none() && gateway.tls.is_none()),
            Self::LeafNodes => (options.leafnodes.as_ref())
                .is_some_and(|leafnodes| leafnodes.users.is_empty() && admits_any_client),
            Self::WebSocket => (options.websocket.as_ref())
                .is_some_and(|websocket| websocket.auth.credentials.is_none() && admits_any_client),
            Self::Mqtt => (options.mqtt.as_ref())
                .is_some_and(|mqtt| mqtt.auth.credentials.is_none() && admits_any_client),
        }
    }

    fn risk(self) -> String {
        let who = match self {
            Self::Clients => "clients",
            Self::Routes => "routes",
            Self::Gateways => "gateways",
            Self::LeafNodes => "leaf nodes",
            Self::WebSocket => "WebSocket clients",
            Self::Mqtt => "MQTT clients",
        };
        format!("so {who} would need no login")
    }
}

impl ConfigReader {
    /// Notes the logins that the file loses. The settings must still be those of the flags.
    pub(crate) fn note_lost_logins(&mut self, root: &Map) {
        for (key, node) in in_file_order(root) {
            let name = name_of(TOP, key);
            if let Some(listener) = Listener::of(&name) {
                self.lost_logins(listener, key, &name, node);
            }
        }
    }

    fn lost_logins(&mut self, listener: Listener, key: &str, name: &str, node: &Node) {
        let mut lose = |text: String| {
            self.settings.lost_logins.push(LostLogin { listener, error: node.error(text) });
        };
        let is_empty = matches!(&node.value, Value::Text(text) if text.is_empty());
        let (cause, remedy) = match &node.variable {
            Some(variable) => (format!(", because ${variable} is"), "set the variable"),
            None => (String::new(), "give it a value"),
        };
        let key = quote(key);
        if is_empty && matches!(name, "user" | "token" | "operator") {
            lose(format!("{key} is empty{cause}, {}: {remedy}, or remove it", listener.risk()));
        }
        if let Some(earlier) = node.replaced.iter().find(|earlier| names_login(name, earlier)) {
            lose(format!(
                "{key} replaces the one at {}, {}: merge the two, or remove one",
                earlier.position,
                listener.risk()
            ));
        }
        // A user may have no password, for example to be mapped from a certificate. But nobody
        // takes a password from a variable in order to have none.
        let has_flag = listener == Listener::Clients
            && self.settings.password.as_ref().is_some_and(|password| !password.is_empty());
        if is_empty && name == "password" && node.variable.is_some() && !has_flag {
            let text = format!(
                "{key} is empty{cause}, so a user's name would be enough to log in: {remedy}, or \
                 remove the key"
            );
            self.errors.push(node.error(text));
        }
        if let (Value::Array(users), "users") = (&node.value, name) {
            users.iter().for_each(|user| self.lost_logins(listener, name, name, user));
        }
        for (key, child) in node.entries() {
            self.lost_logins(listener, key, &name_of(name, key), child);
        }
    }
}

/// Whether a value, which has the name `name`, makes some peers log in.
pub(crate) fn names_login(name: &str, node: &Node) -> bool {
    match &node.value {
        Value::Text(text) => {
            !text.is_empty() && matches!(name, "user" | "token" | "nkey" | "operator" | "trusted")
        }
        Value::Array(items) => {
            !items.is_empty() && matches!(name, "users" | "operator" | "trusted")
        }
        Value::Map(map) => map.iter().any(|(key, child)| {
            let child_name = name_of(name, key);
            (child_name == "tls" && matches!(name, "cluster" | "gateway"))
                || child_name == "auth_callout"
                || names_login(&child_name, child)
        }),
        Value::Integer(_) | Value::Float(_) | Value::Bool(_) | Value::Date(_) => false,
    }
}
