//! The `accounts` block.
//!
//! Users of the `authorization` block belong to the global account. User names are unique across
//! all accounts.

pub(super) mod import_keys;
pub(crate) mod imports;
pub(super) mod jetstream;
pub(super) mod mappings;
pub(super) mod msg_trace;

use std::collections::BTreeSet;
use std::sync::Arc;

use ringmesh_auth::JwtAccount;
use ringmesh_auth::account::imports::{ServiceImport, StreamImport};
use ringmesh_auth::account::mapping::Mapping;
use ringmesh_auth::account::{AccountLimits, MsgTrace, StorageLimits, Tiers};
use ringmesh_base::duration::quote;
use ringmesh_base::subject::Name;

use super::authorization::Block;
use super::authorization::permissions::apply_default_permissions;
use super::keys::{ConfigReader, decode};
use super::options::User;
use super::settings::Settings;
use super::syntax::tree::{ConfigError, Node, Value, ValueKind};
use super::unsupported;
use imports::{Export, Import};

/// A configured account. The global and system accounts exist without an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AccountOptions {
    /// The account's name, which is never `$G`.
    pub name: String,
    /// `users`; names are unique across accounts.
    pub users: Vec<User>,
    /// `jetstream`: JetStream is enabled for the account.
    pub jetstream: bool,
    /// JetStream limits.
    pub storage: StorageLimits,
    /// Limits by replica count. If present, they replace `storage`.
    pub tiers: Tiers,
    /// `limits`
    pub limits: AccountLimits,
    /// `mappings`, in the order of the file.
    pub mappings: Vec<Mapping>,
    /// The `imports` of streams that have been matched with another account's export.
    pub streams: Vec<Arc<StreamImport>>,
    /// The `imports` of services that have been matched with another account's export.
    pub services: Vec<Arc<ServiceImport>>,
    /// `msg_trace`: destination and sampling rate for distributed message tracing.
    pub msg_trace: Option<MsgTrace>,
    /// The account JWT, in operator mode.
    pub jwt: Option<Arc<JwtAccount>>,
    /// Why the account's JWT is not in force, if it is invalid or outside its validity period.
    pub problem: Option<String>,
    /// The operator has deleted the account from the resolver.
    pub is_deleted: bool,
    /// `exports`: the streams and services that other accounts may import.
    pub exports: Vec<Export>,
    /// The `imports` that have not been matched with an export yet, or for which that has failed.
    pub imports: Vec<Import>,
}

/// The account of clients that are not assigned to any other account.
pub const GLOBAL_ACCOUNT: &str = "$G";

/// The system account unless `system_account` names another one.
pub(crate) const SYSTEM_ACCOUNT_DEFAULT: &str = "$SYS";

impl ConfigReader {
    pub(super) fn accounts(&mut self, node: &Node) {
        self.settings.accounts.clear();
        match &node.value {
            Value::Array(names) => {
                let mut known = BTreeSet::new();
                for name in names {
                    self.account_name(name, &mut known);
                }
            }
            Value::Map(_) => {
                let users = self.settings.users.iter().flatten();
                let mut users = users.map(|user| user.user.clone()).collect();
                for (name, entry) in node.entries() {
                    // A key that the file uses as a variable (`$NAME`) is not an account.
                    if !entry.used {
                        self.account(name, entry, &mut users);
                    }
                }
            }
            Value::Text(_)
            | Value::Integer(_)
            | Value::Float(_)
            | Value::Bool(_)
            | Value::Date(_) => self.errors.push(node.not_a(ValueKind::Block)),
        }
        // After an error an account or export may be missing, so its importers would fail too.
        if self.errors.is_empty() {
            self.resolve_imports(node);
        }
    }

    /// Parses an entry of the list form of `accounts`, which gives only a name.
    fn account_name(&mut self, node: &Node, known: &mut BTreeSet<String>) {
        let Some(name) = self.take(decode::<String>(node)) else { return };
        let accounts = &mut self.settings.accounts;
        if let Err(error) = check_name(&name, node) {
            self.errors.push(error);
        } else if !known.insert(name.clone()) {
            self.errors.push(node.error(format!("Duplicate Account Entry: {name}")));
        } else {
            accounts.push(AccountOptions { name, ..AccountOptions::default() });
        }
    }

    /// Parses an account. `users` holds the user names so far.
    fn account(&mut self, name: &str, node: &Node, users: &mut BTreeSet<String>) {
        if !matches!(node.value, Value::Map(_)) {
            self.errors.push(node.error("Expected map entries for accounts"));
            return;
        }
        if let Err(error) = check_name(name, node) {
            self.errors.push(error);
            return;
        }
        let mut account = AccountOptions { name: name.to_owned(), ..AccountOptions::default() };
        let mut users_at = node;
        let mut default = None;
        for (key, value) in node.entries() {
            match key.to_lowercase().as_str() {
                "users" => {
                    users_at = value;
                    self.settings.lists_users = true;
                    account.users = self.users(value, ConfigError::without_position);
                }
                "mappings" | "maps" => account.mappings = self.mappings(value),
                "exports" => account.exports = self.exports(value),
                "imports" => account.imports = self.imports(value),
                "jetstream" => self.account_jetstream(&mut account, value),
                "limits" => account.limits = self.account_limits(value),
                "msg_trace" | "trace_dest" => self.account_msg_trace(&mut account, key, value),
                "default_permissions" => default = self.user_permissions(value),
                name => self.unknown(key, name, value, unsupported::ACCOUNT),
            }
        }
        apply_default_permissions(&mut account.users, default.as_ref());
        if let Err(error) = self.check_account(&account, users_at, users) {
            self.errors.push(error);
        }
        self.settings.accounts.push(account);
    }

    /// Parses `limits`. A negative limit is unlimited, and 0 allows nothing.
    fn account_limits(&mut self, node: &Node) -> AccountLimits {
        let mut limits = AccountLimits::default();
        if !matches!(node.value, Value::Map(_)) {
            self.errors.push(node.wrong_value("Expected account limits to be a map/struct"));
        }
        for (key, value) in node.entries() {
            let limit = match key.to_lowercase().as_str() {
                "max_connections" | "max_conn" => &mut limits.connections,
                "max_leafnodes" | "max_leafs" => &mut limits.leafs,
                "max_subscriptions" | "max_subs" => &mut limits.session.subscriptions,
                "max_payload" | "max_pay" => &mut limits.session.payload,
                "rate_limit" => {
                    limits.session.rate = self.rate_limit(value);
                    continue;
                }
                // The file uses this key as a variable (`$NAME`), so it is not an unknown field.
                _ if value.used => continue,
                _ => {
                    let text = format!("Unknown field {} parsing account limits", quote(key));
                    self.errors.push(value.error(text));
                    continue;
                }
            };
            *limit = self.take(decode::<i64>(value)).and_then(|max| u32::try_from(max).ok());
        }
        limits
    }

    /// Rejects an account's users if `authorization` has a single user or a token, or if a name is
    /// already in `users`. Adds the names to `users`. Errors point at `users_at`.
    fn check_account(
        &self,
        account: &AccountOptions,
        users_at: &Node,
        users: &mut BTreeSet<String>,
    ) -> Result<(), ConfigError> {
        if account.users.is_empty() {
            return Ok(());
        }
        let given = |text: &Option<String>| text.as_ref().is_some_and(|text| !text.is_empty());
        if given(&self.settings.user) {
            return Err(users_at.error("Can not have a single user/pass and accounts"));
        }
        if given(&self.settings.token) {
            return Err(users_at.error("Can not have a token and accounts"));
        }
        match account.users.iter().find(|user| !users.insert(user.user.clone())) {
            Some(user) => Err(users_at.error(duplicate(user))),
            None => Ok(()),
        }
    }

    /// Rejects an `authorization` block that conflicts with itself, or with the users of the
    /// accounts that have been read so far. `check_account` covers the accounts that come later in
    /// the file.
    pub(super) fn check_account_conflicts(
        &self,
        block: &Block,
        node: &Node,
    ) -> Result<(), ConfigError> {
        let given = |text: &Option<String>| text.as_ref().is_some_and(|text| !text.is_empty());
        if (given(&block.user) || given(&block.password)) && given(&block.token) {
            return Err(node.error("Cannot have a user/pass and token"));
        }
        if block.users.is_none() && self.settings.account_users().next().is_none() {
            return Ok(());
        }
        if given(&block.user) {
            return Err(node.error("Can not have a single user/pass and a users array"));
        }
        if given(&block.token) {
            return Err(node.error("Can not have a token and a users array"));
        }
        let users = self.settings.account_users().chain(block.users.iter().flatten());
        match repeated(users) {
            Some(user) => Err(node.error(duplicate(user))),
            None => Ok(()),
        }
    }
}

impl Settings {
    /// The users of all accounts but the global one.
    pub(super) fn account_users(&self) -> impl Iterator<Item = &User> {
        self.accounts.iter().flat_map(|account| &account.users)
    }
}

fn check_name(name: &str, node: &Node) -> Result<(), ConfigError> {
    if name == GLOBAL_ACCOUNT {
        return Err(node.error(format!("{} is a Reserved Account", quote(name))));
    }
    let invalid = |error| node.error(format!("account name {} {error}: rename it", quote(name)));
    Name::parse(name.as_bytes()).map(drop).map_err(invalid)
}

/// Finds a duplicate user name or nkey.
fn repeated<'a>(users: impl Iterator<Item = &'a User>) -> Option<&'a User> {
    let mut users: Vec<&User> = users.collect();
    users.sort_unstable_by_key(|user| &user.user);
    users.windows(2).find(|pair| pair[0].user == pair[1].user).map(|pair| pair[0])
}

fn duplicate(user: &User) -> String {
    let what = if user.has_nkey { "nkey" } else { "user" };
    format!("Duplicate {what} {} detected", quote(&user.user))
}
