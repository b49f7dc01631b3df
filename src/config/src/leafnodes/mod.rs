//! The `leafnodes {}` block: the listener for leaf nodes, and the `remotes` that this server dials.
//!
//! The block is first read into `LeafnodeSettings`, the values as the user wrote them. An invalid
//! value does not stop the reading: `take` records the error and returns `None`. Once the accounts
//! are known, the settings are validated into the listener's `LeafnodeOptions` and, separately, the
//! remotes, because a server may have either without the other.

pub(super) mod proxy;
pub(super) mod remotes;

use std::time::Duration;

use ringmesh_base::duration::quote;
use ringmesh_proto::leaf_handshake::Version;
use ringmesh_transport::{Compression, Mode};

use super::accounts::GLOBAL_ACCOUNT;
use super::authorization::{
    check_nkey, check_password, not_a_user, not_a_user_list, timeout_seconds,
};
use super::compression::CompressionSettings;
use super::keys::{ConfigReader, decode};
use super::listen_address::ListenAddress;
use super::options::{Advertise, Options, WriteTimeout};
use super::pings::PingOptions;
use super::syntax::tree::{ConfigError, Node, Position, Value, ValueKind};
use super::tls::{Side, TlsOptions, default_auth_timeout};
use super::unsupported;
use remotes::{LeafRemote, ParentSettings, RemoteSettings, into_remotes, positive};

/// The lowest value of `min_version`. Leaf nodes before 2.8.0 do not understand the error with
/// which they would be refused.
const MIN_VERSION: Version = Version([2, 8, 0]);

/// Options of the leaf node listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeafnodeOptions {
    /// `host`, or the host of `listen`.
    pub host: String,
    /// `port`, or the port of `listen`; 0 picks an ephemeral port.
    pub port: u16,
    /// Whether a port is configured. Otherwise leaf nodes connect only to `unix_socket`.
    pub listens_on_tcp: bool,
    /// `unix_socket` (Ringmesh only).
    pub unix_socket: Option<crate::UnixSocket>,
    /// `advertise`: the address advertised to leaf nodes.
    pub advertise: Option<Advertise>,
    /// `no_advertise`: advertise no URLs.
    pub no_advertise: bool,
    /// `tls`
    pub tls: Option<TlsOptions>,
    /// `authorization`: leaf node users. If empty, the server's users apply.
    pub users: Vec<LeafnodeUser>,
    /// Whether `authorization` has a `users` list, even if an empty one. Such a listener is never
    /// open, although the server's may be.
    pub lists_users: bool,
    /// `authorization.account`: the account to bind to when no authentication is required.
    pub account: Option<String>,
    /// `isolate_leafnode_interest`: pass neither interest nor messages between leaf nodes.
    pub are_isolated: bool,
    /// `authorization.timeout`: the time to log in.
    pub auth_timeout: Option<Duration>,
    /// `compression`.
    pub compression: Compression,
    /// `min_version`: older servers are refused.
    pub min_version: Option<Version>,
}

impl LeafnodeOptions {
    /// How long a leaf node has to log in: by default 2 s, or 1 s more than its TLS handshake.
    #[must_use]
    pub fn effective_auth_timeout(&self) -> Duration {
        self.auth_timeout.unwrap_or_else(|| default_auth_timeout(self.tls.as_ref()))
    }
}

/// Write timeout overrides for leaf node connections. `None` is no override.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeafWriteOptions {
    /// `write_deadline`
    pub deadline: Option<Duration>,
    /// `write_timeout`
    pub timeout: Option<WriteTimeout>,
}

/// A user that leaf nodes log in as.
#[derive(Clone, Default, PartialEq, Eq, derive_more::Debug)]
#[debug("LeafnodeUser {{ name: {name:?}, .. }}")] // Omits the secrets.
pub struct LeafnodeUser {
    /// The name, or the public key.
    pub name: String,
    /// The password, plaintext or bcrypt.
    pub password: String,
    /// `name` is a public nkey, and there is no password.
    pub has_nkey: bool,
    /// The account that the connection binds to.
    pub account: String,
    /// `rate_limit` (Ringmesh only): what each of the user's connections may publish.
    pub rate_limit: ringmesh_auth::RateLimit,
}

/// Unvalidated leaf node settings.
#[derive(Clone, Debug, Default)]
pub(super) struct LeafnodeSettings {
    address: ListenAddress,
    unix_socket: Option<crate::UnixSocket>,
    advertise: Option<String>,
    no_advertise: bool,
    tls: Option<TlsOptions>,
    /// The `user`, `password` and `account` directly in `authorization`. The name is empty if there
    /// is no such user, and the account may be set even then.
    user: LeafnodeUser,
    users: Vec<LeafnodeUser>,
    lists_users: bool,
    auth_timeout_seconds: f64,
    compression: CompressionSettings,
    are_isolated: bool,
    remotes: Vec<RemoteSettings>,
    /// `reconnect`, in nanoseconds like the other durations here.
    reconnect: Option<i64>,
    dial_timeout: Option<i64>,
    write_deadline: Option<i64>,
    write_timeout: Option<WriteTimeout>,
    pub(super) pings: PingOptions,
    min_version: Option<Version>,
    /// The block's position, for errors.
    position: Option<Position>,
}

impl ConfigReader {
    /// Reads the block into the settings.
    pub(super) fn leafnodes(&mut self, node: &Node) {
        if !matches!(node.value, Value::Map(_)) {
            return self.errors.push(node.wrong_kind("Expected map to define a leafnode"));
        }
        let position = Some(node.position.clone());
        let mut settings = LeafnodeSettings { position, ..LeafnodeSettings::default() };
        for (key, value) in node.entries() {
            self.leafnode_key(&mut settings, key, value);
        }
        self.settings.leafnodes = Some(settings);
    }

    fn leafnode_key(&mut self, settings: &mut LeafnodeSettings, key: &str, node: &Node) {
        let name = key.to_lowercase();
        match name.as_str() {
            "listen" | "host" | "net" | "port" => {
                self.listen_address(&mut settings.address, &name, node);
            }
            "unix_socket" => settings.unix_socket = self.unix_socket(node),
            "advertise" | "leafnode_advertise" => settings.advertise = self.take(decode(node)),
            "no_advertise" => settings.no_advertise = self.read(node),
            "isolate_leafnode_interest" | "isolate" => settings.are_isolated = self.read(node),
            "tls" => settings.tls = self.tls(node, Side::Clients),
            "authorization" | "authentication" => self.leafnode_login(settings, node),
            "remotes" => settings.remotes = self.leaf_remotes(node),
            "reconnect" | "reconnect_delay" | "reconnect_interval" => {
                settings.reconnect = self.duration(key, node);
            }
            "dial_timeout" => settings.dial_timeout = self.duration(key, node),
            "write_deadline" => settings.write_deadline = self.duration(key, node),
            "write_timeout" => settings.write_timeout = self.take(decode(node)),
            "ping_interval" => settings.pings.interval = self.ping_interval(node),
            "ping_max" => settings.pings.max = self.ping_max(node),
            "min_version" | "minimum_version" => settings.min_version = self.min_version(node),
            "compression" => self.errors.extend(settings.compression.read(node).err()),
            name => self.unknown(key, name, node, &[]),
        }
    }

    fn min_version(&mut self, node: &Node) -> Option<Version> {
        let text: String = self.take(decode(node))?;
        let problem = match Version::parse(&text) {
            None => "invalid leafnode's minimum version: invalid semver".to_owned(),
            Some(version) if version < MIN_VERSION => {
                format!("the minimum version should be at least {MIN_VERSION}")
            }
            version => return version,
        };
        self.errors.push(node.error(problem));
        None
    }

    fn leafnode_login(&mut self, settings: &mut LeafnodeSettings, node: &Node) {
        if !matches!(node.value, Value::Map(_)) {
            return self.errors.push(node.not_a(ValueKind::Block));
        }
        let mut nkey = None;
        for (key, value) in node.entries() {
            match key.to_lowercase().as_str() {
                "timeout" => {
                    let context = "error parsing authorization config, 'timeout'";
                    let seconds = self.take(timeout_seconds(value, context));
                    settings.auth_timeout_seconds = seconds.unwrap_or_default();
                }
                "users" => match &value.value {
                    Value::Array(entries) => {
                        settings.lists_users = true;
                        for entry in entries {
                            let user = self.leafnode_user(entry);
                            settings.users.extend(user);
                        }
                    }
                    other => {
                        let text = not_a_user_list(other);
                        self.errors.push(value.error(text));
                    }
                },
                "nkey" => nkey = Some(value),
                _ => self.leafnode_user_key(&mut settings.user, key, value),
            }
        }
        self.leafnode_nkey(&mut settings.user, nkey);
        let single = &settings.user;
        if !single.name.is_empty() && !settings.users.is_empty() {
            let text = "can not have a single user/pass and a users array";
            self.errors.push(node.error(text));
        }
    }

    fn leafnode_user(&mut self, node: &Node) -> Option<LeafnodeUser> {
        if !matches!(node.value, Value::Map(_)) {
            let text = not_a_user(&node.value);
            self.errors.push(node.error(text));
            return None;
        }
        let errors_before = self.errors.len();
        let mut user = LeafnodeUser::default();
        let mut nkey = None;
        for (key, value) in node.entries() {
            match key.to_lowercase().as_str() {
                "nkey" => nkey = Some(value),
                _ => self.leafnode_user_key(&mut user, key, value),
            }
        }
        self.leafnode_nkey(&mut user, nkey);
        if user.name.is_empty() {
            // If the name is missing because `user` or `nkey` was invalid, that error is enough.
            if self.errors.len() == errors_before {
                self.errors.push(node.error("User entry requires a user"));
            }
            return None;
        }
        Some(user)
    }

    fn leafnode_user_key(&mut self, user: &mut LeafnodeUser, key: &str, node: &Node) {
        match key.to_lowercase().as_str() {
            "user" | "username" => user.name = self.read(node),
            "pass" | "password" => user.password = self.read(node),
            "account" => user.account = self.read(node),
            "rate_limit" => user.rate_limit = self.rate_limit(node),
            // Leaf node users have the same unsupported keys as the `authorization` of routes.
            name => self.unknown(key, name, node, unsupported::ROUTE_AUTHORIZATION),
        }
    }

    /// Applies `nkey` after the user's other keys, to detect conflicts.
    fn leafnode_nkey(&mut self, user: &mut LeafnodeUser, node: Option<&Node>) {
        let Some(node) = node else { return };
        let nkey: String = self.read(node);
        match check_nkey(&nkey, &user.name, &user.password) {
            Ok(()) => {
                user.name = nkey;
                user.has_nkey = true;
            }
            Err(text) => self.errors.push(node.error(text)),
        }
    }
}

impl LeafnodeSettings {
    /// The enabled and the disabled remotes.
    pub(super) fn take_remotes(
        &mut self,
        options: &Options,
    ) -> Result<(Vec<LeafRemote>, Vec<LeafRemote>), String> {
        let remotes = std::mem::take(&mut self.remotes);
        let parent = ParentSettings {
            reconnect: self.reconnect,
            dial_timeout: self.dial_timeout,
            are_isolated: self.are_isolated,
        };
        into_remotes(remotes, &parent, options)
    }

    /// The write timeout overrides.
    pub(super) fn writes(&self) -> LeafWriteOptions {
        LeafWriteOptions { deadline: positive(self.write_deadline), timeout: self.write_timeout }
    }

    /// Validates and applies defaults; `None` without a port or a Unix socket. Errors start with
    /// the block's position.
    pub(super) fn into_options(self, options: &Options) -> Result<Option<LeafnodeOptions>, String> {
        let at = self.position.clone();
        self.validate(options).map_err(|error| ConfigError::describe(at, error))
    }

    fn validate(self, options: &Options) -> Result<Option<LeafnodeOptions>, String> {
        let address = self.address.validate(options)?;
        let listens_on_tcp = address.is_some();
        if !listens_on_tcp && self.unix_socket.is_none() {
            return Ok(None);
        }
        if let (Some(own), Some(clients)) = (&self.unix_socket, &options.unix_socket)
            && own.path == clients.path
        {
            return Err("clients already use this unix_socket: give leaf nodes another path".into());
        }
        let (host, port) = address.unwrap_or_else(|| (options.host.clone(), 0));
        let advertise = |text: String| {
            Advertise::parse(&text).map_err(|error| format!("Unable to get leafnode URLs: {error}"))
        };
        let account = Some(self.user.account.clone()).filter(|account| !account.is_empty());
        check_password("leafnode", &self.user.name, &self.user.password)?;
        if self.user.name.is_empty() && self.user.rate_limit != ringmesh_auth::RateLimit::default()
        {
            return Err(
                "leafnode authorization has a rate_limit but no user: move it into a user, \
                        or into the limits of an account"
                    .into(),
            );
        }
        let mut users = self.users;
        users.extend(Some(self.user).filter(|user| !user.name.is_empty()));
        if options.operator.is_some() {
            // Leaf nodes authenticate by JWT, and accounts may change at runtime.
            check_operator_mode(&users, account.as_deref())?;
        } else {
            check_users(&mut users, options)?;
            check_account(account.as_deref(), options)?;
        }
        Ok(Some(LeafnodeOptions {
            host,
            port,
            listens_on_tcp,
            unix_socket: self.unix_socket,
            advertise: self.advertise.filter(|text| !text.is_empty()).map(advertise).transpose()?,
            no_advertise: self.no_advertise || !listens_on_tcp,
            tls: self.tls,
            users,
            lists_users: self.lists_users,
            account,
            are_isolated: self.are_isolated,
            auth_timeout: Duration::try_from_secs_f64(self.auth_timeout_seconds)
                .ok()
                .filter(|timeout| !timeout.is_zero()),
            compression: self.compression.validate(Compression::of(Mode::Auto))?,
            min_version: self.min_version,
        }))
    }
}

/// In operator mode, only JWTs define users and their accounts.
fn check_operator_mode(users: &[LeafnodeUser], account: Option<&str>) -> Result<(), String> {
    if !users.is_empty() {
        return Err("operator mode does not allow specifying users in leafnode config".into());
    }
    match account {
        Some(_) => Err(
            "operator mode does not allow specifying an account in leafnode config: leave it out"
                .into(),
        ),
        None => Ok(()),
    }
}

/// Checks that users are unique and that their accounts exist.
fn check_users(users: &mut [LeafnodeUser], options: &Options) -> Result<(), String> {
    for at in 0..users.len() {
        let name = users[at].name.clone();
        if users[..at].iter().any(|user| user.name == name) {
            let name = quote(&name);
            return Err(format!("duplicate user {name} detected in leafnode authorization"));
        }
        if users[at].account.is_empty() {
            users[at].account = GLOBAL_ACCOUNT.into();
        }
        check_account(Some(&users[at].account), options)?;
    }
    Ok(())
}

fn check_account(account: Option<&str>, options: &Options) -> Result<(), String> {
    match account.filter(|name| !is_account(name, options)) {
        Some(name) => {
            let name = quote(name);
            Err(format!("cannot find local account {name} specified in leafnode authorization"))
        }
        None => Ok(()),
    }
}

/// Whether the account exists.
pub(super) fn is_account(name: &str, options: &Options) -> bool {
    name == GLOBAL_ACCOUNT
        || name == options.system_account
        || options.accounts.iter().any(|account| account.name == name)
}
