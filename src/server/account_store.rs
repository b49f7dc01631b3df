//! The full account resolver (`resolver { type: full }`), which `nsc push` updates at runtime.
//!
//! Each account is stored as `<public key>.jwt`. The most recently issued JWT wins.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ring::file::{Disk as _, FileOp, FileOutcome, LocalDisk};
use sha2::{Digest as _, Sha256};

use crate::auth::jwt::{self, Jwt};
use crate::base::files;
use crate::config::{AccountDeletion, AccountDirectory, CheckedAccount, OperatorOptions, Options};
use crate::server::events::{ClaimsRequest, ClaimsResponse, ResolverSyncOptions};

use super::control::wall_clock;

/// The extension of an account's file.
const EXTENSION: &str = "jwt";
/// The extension after a soft delete.
const DELETED: &str = "jwt.deleted";

/// A directory of account JWTs and its in-memory copy.
#[derive(Debug)]
pub(super) struct AccountStore {
    directory: AccountDirectory,
    /// By public key.
    accounts: BTreeMap<Box<str>, Stored>,
    /// Tombstones with the issue time of each deleted JWT, so that a sync cannot restore it.
    deleted: BTreeMap<Box<str>, i64>,
    /// Accounts deleted since startup, kept as expired JWTs so that their clients get an expiry
    /// error.
    expired: BTreeMap<Box<str>, CheckedAccount>,
    /// The log lines of the last resolution, which the next one does not repeat.
    notices: BTreeSet<String>,
}

/// An account JWT: encoded, decoded and checked.
#[derive(Debug)]
struct Stored {
    text: Box<str>,
    jwt: Jwt<jwt::Account>,
    checked: CheckedAccount,
}

impl Stored {
    fn new(operator: &OperatorOptions, jwt: Jwt<jwt::Account>, text: &str) -> Self {
        Self { text: text.trim().into(), checked: operator.check_account(&jwt), jwt }
    }
}

impl AccountStore {
    /// Loads the directory and adds `resolver_preload` to it. Invalid files are logged and skipped.
    ///
    /// # Errors
    /// The directory cannot be read or written.
    fn open(operator: &OperatorOptions) -> Result<Option<Self>, String> {
        let Some(directory) = operator.directory.clone() else { return Ok(None) };
        let path = &directory.path;
        let failed = |error: &io::Error| files::open_error(path, error);
        DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(|it| failed(&it))?;
        tracing::info!("Managing all jwt in exclusive directory {}", path.display());
        let (mut accounts, mut deleted) = (BTreeMap::new(), BTreeMap::new());
        for entry in fs::read_dir(path).map_err(|it| failed(&it))? {
            let path = entry.map_err(|it| failed(&it))?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let Some((account, extension @ (EXTENSION | DELETED))) = name.split_once('.') else {
                continue;
            };
            match read(operator, &path, account) {
                Ok(stored) if extension == DELETED => {
                    deleted.insert(account.into(), stored.jwt.issued_at);
                }
                Ok(stored) => drop(accounts.insert(account.into(), stored)),
                Err(reason) => tracing::error!("{} is not used: {reason}", path.display()),
            }
        }
        let (expired, notices) = Default::default();
        let mut store = Self { directory, accounts, deleted, expired, notices };
        for text in &operator.preload {
            store.preload(operator, text)?;
        }
        Ok(Some(store))
    }

    /// Stores a JWT of `resolver_preload`, unless it was deleted since. Invalid claims of one
    /// account do not keep the server from serving the others.
    fn preload(&mut self, operator: &OperatorOptions, text: &str) -> Result<(), String> {
        let jwt = Jwt::<jwt::Account>::decode(text).map_err(|error| error.to_string())?;
        if let Err(reason) = operator.check(&jwt) {
            tracing::error!("Account {} is not preloaded: {reason}", jwt.subject);
        } else if !self.is_deleted(&jwt) {
            self.save(operator, jwt, text)?;
        }
        Ok(())
    }

    fn is_deleted(&self, jwt: &Jwt<jwt::Account>) -> bool {
        self.deleted.get(&jwt.subject).is_some_and(|at| *at >= jwt.issued_at)
    }

    /// Handles a request. Returns the response and whether any account changed.
    pub(super) fn handle(
        &mut self,
        operator: &OperatorOptions,
        system_account: &str,
        request: ClaimsRequest,
    ) -> (ClaimsResponse, bool) {
        let response = match request {
            ClaimsRequest::Lookup { account } => {
                let text = self.accounts.get(&*account).map(|it| it.text.as_bytes().to_vec());
                ClaimsResponse::Payloads(vec![text.unwrap_or_default()])
            }
            ClaimsRequest::List => {
                ClaimsResponse::Accounts(self.accounts.keys().map(ToString::to_string).collect())
            }
            ClaimsRequest::Pack { digest } => {
                let line =
                    |(account, it): (_, &Stored)| format!("{account}|{}", it.text).into_bytes();
                let has_all = digest == self.digest();
                let missing = self.accounts.iter().filter(|_| !has_all).map(line);
                // An empty message terminates the pack.
                ClaimsResponse::Payloads(missing.chain([Vec::new()]).collect())
            }
            ClaimsRequest::Delete { jwt } => {
                let result = self.delete(operator, system_account, &jwt);
                let has_changed = result.as_ref().is_ok_and(|count| *count > 0);
                return (ClaimsResponse::Deleted(result), has_changed);
            }
            ClaimsRequest::Digest => ClaimsResponse::Payloads(vec![self.digest().to_vec()]),
            ClaimsRequest::Merge { accounts } => {
                let mut has_changed = false;
                for packed in &accounts {
                    match self.merge(operator, packed) {
                        Ok(is_new) => has_changed |= is_new,
                        Err(reason) => {
                            tracing::warn!("Cannot store a synchronized account JWT: {reason}");
                        }
                    }
                }
                return (ClaimsResponse::Payloads(Vec::new()), has_changed);
            }
            ClaimsRequest::Update { account, jwt } => {
                let (subject, result) = self.update(operator, account.as_deref(), &jwt);
                let has_changed = matches!(result, Ok(true));
                let result = result.map(|_| "jwt updated");
                let account = subject.map_or_else(|| "n/a".to_owned(), String::from);
                return (ClaimsResponse::Updated { account, result }, has_changed);
            }
        };
        (response, false)
    }

    /// Stores a pushed JWT. Returns its subject and whether it changed the store.
    fn update(
        &mut self,
        operator: &OperatorOptions,
        named: Option<&str>,
        text: &str,
    ) -> (Option<Box<str>>, Result<bool, String>) {
        let jwt = match Jwt::<jwt::Account>::decode(text) {
            Ok(jwt) => jwt,
            Err(error) => return (None, Err(error.to_string())),
        };
        let account = jwt.subject.clone();
        if named.is_some_and(|named| named != &*account) {
            return (Some(account), Err("subject does not match jwt content".into()));
        }
        (Some(account), self.save(operator, jwt, text))
    }

    /// Stores a JWT from another server if it is newer.
    fn merge(&mut self, operator: &OperatorOptions, packed: &str) -> Result<bool, String> {
        let (account, text) = packed.split_once('|').ok_or("its name is missing")?;
        let jwt = Jwt::<jwt::Account>::decode(text).map_err(|error| error.to_string())?;
        if *account != *jwt.subject {
            return Err("subject does not match jwt content".into());
        }
        // Break ties in issue time by content, so that all servers converge.
        let is_known = |it: &Stored| (it.jwt.issued_at, &*it.text) >= (jwt.issued_at, text.trim());
        if self.is_deleted(&jwt) || self.accounts.get(account).is_some_and(is_known) {
            return Ok(false);
        }
        self.save(operator, jwt, text)
    }

    /// Deletes the accounts listed in an operator-signed request. Returns how many existed.
    fn delete(
        &mut self,
        operator: &OperatorOptions,
        system_account: &str,
        text: &str,
    ) -> Result<usize, String> {
        let jwt = Jwt::<jwt::Deletion>::decode(text);
        let by = jwt.as_ref().map_or("", |jwt| &*jwt.subject).to_owned();
        let failed = |why: &str| format!("delete accounts request by {by} failed - {why}");
        let jwt = jwt.map_err(|error| failed(&error.to_string()))?;
        if self.directory.deletion == AccountDeletion::Refused {
            return Err(failed("delete must be enabled in server config"));
        }
        let now = unix_now();
        jwt.validate(now).map_err(|error| failed(error.as_str()))?;
        if operator.signers.get(&jwt.issuer).is_none_or(|validity| validity.check(now).is_err()) {
            return Err(failed("not trusted"));
        }
        let named = jwt.claims.accounts.ok_or_else(|| failed("malformed request"))?;
        if !named.iter().all(|account| jwt::is_public_key(account, &['A'])) {
            return Err(failed("malformed request"));
        }
        if named.iter().any(|account| **account == *system_account) {
            return Err(failed("not allowed to delete system account"));
        }
        let mut count = 0;
        for account in named {
            count += usize::from(self.delete_one(operator, &account)?);
        }
        Ok(count)
    }

    fn delete_one(&mut self, operator: &OperatorOptions, account: &str) -> Result<bool, String> {
        let Some(stored) = self.accounts.get(account) else { return Ok(false) };
        let path = self.path(account);
        if self.directory.deletion == AccountDeletion::Soft {
            write(&path.with_extension(DELETED), &stored.text)?;
        }
        if let FileOutcome::Done { result: Err(error) } =
            LocalDisk.run(FileOp::Remove { path: path.clone() })
        {
            return Err(format!("remove {}: {error}", path.display()));
        }
        if let Some((account, Stored { mut jwt, .. })) = self.accounts.remove_entry(account) {
            self.deleted.insert(account.clone(), jwt.issued_at);
            // Clear the signature so that shards see the JWT as changed.
            (jwt.validity.expires_at, jwt.signature) = (Some(1), Box::default());
            self.expired.insert(account, operator.check_account(&jwt));
        }
        Ok(true)
    }

    /// The timing of synchronization with other servers.
    pub(super) const fn resolver_sync_options(&self) -> ResolverSyncOptions {
        let AccountDirectory { interval, timeout, .. } = self.directory;
        ResolverSyncOptions { interval, timeout }
    }

    /// Opens the configured directory, if any, and loads its accounts into `options`.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub(super) fn apply(options: &mut Options) -> Result<Option<Self>, String> {
        let mut store = options.operator.as_ref().map(Self::open).transpose()?.flatten();
        if let Some(store) = &mut store {
            store.define_accounts(options);
        }
        Ok(store)
    }

    /// Replaces the accounts in `options` with the stored ones, and logs those that are invalid.
    pub(super) fn define_accounts(&mut self, options: &mut Options) {
        let system = &*options.system_account;
        // An unreadable file may hold revocations, so only a missing one is substituted.
        let is_missing = !self.accounts.contains_key(system) && !self.path(system).exists();
        let operator = options.operator.as_ref().filter(|_| is_missing);
        let bootstrap = operator.and_then(|operator| operator.bootstrap_account(system));
        let stored = self.accounts.values().map(|it| &it.checked);
        let notices = define(options, stored.chain(self.expired.values()).chain(&bootstrap));
        for notice in notices.iter().filter(|notice| !self.notices.contains(*notice)) {
            tracing::warn!("{notice}");
        }
        self.notices = notices.into_iter().collect();
    }

    /// Persists a JWT and then caches it, unless it is stale. Returns whether it was stored.
    ///
    /// # Errors
    /// The JWT is invalid, the store is full, or the write failed.
    fn save(
        &mut self,
        operator: &OperatorOptions,
        jwt: Jwt<jwt::Account>,
        text: &str,
    ) -> Result<bool, String> {
        operator.check(&jwt)?;
        let before = self.accounts.get(&jwt.subject);
        let is_known = |before: &Stored| {
            before.jwt.issued_at > jwt.issued_at || before.jwt.signature == jwt.signature
        };
        if before.is_some_and(is_known) {
            return Ok(false);
        }
        let is_full = self.directory.accounts_max.is_some_and(|max| self.accounts.len() >= max);
        if before.is_none() && is_full {
            return Err("jwt store is full".into());
        }
        let text = text.trim();
        write(&self.path(&jwt.subject), text)?;
        self.expired.remove(&jwt.subject);
        self.accounts.insert(jwt.subject.clone(), Stored::new(operator, jwt, text));
        Ok(true)
    }

    fn path(&self, account: &str) -> PathBuf {
        self.directory.path.join(account).with_extension(EXTENSION)
    }

    /// An order-independent hash of all JWTs.
    fn digest(&self) -> [u8; 32] {
        let mut all = [0; 32];
        for stored in self.accounts.values() {
            let one = Sha256::digest(stored.text.as_bytes());
            all.iter_mut().zip(one).for_each(|(all, one)| *all ^= one);
        }
        all
    }
}

/// Resolves the accounts of the memory resolver again.
pub(super) fn define_preloaded_accounts(options: &mut Options) {
    let Some(operator) = &options.operator else { return };
    let jwts = operator.preload.iter().filter_map(|text| Jwt::decode_again(text).ok());
    let checked: Vec<_> = jwts.map(|jwt| operator.check_account(&jwt)).collect();
    for notice in define(options, checked.iter()) {
        tracing::warn!("{notice}");
    }
}

/// Completes once the wall clock has reached a Unix second; never for `None`.
pub(super) async fn outdated(at: Option<i64>) {
    let Some(at) = at else { return std::future::pending().await };
    // Timers are monotonic, whereas the wall clock may be set.
    while unix_now() < at {
        let elapsed = Duration::from_nanos(wall_clock().nanos() % 1_000_000_000);
        tokio::time::sleep(Duration::from_secs(1).saturating_sub(elapsed)).await;
    }
}

/// Replaces the accounts in `options`. Returns log lines about invalid accounts and imports.
fn define<'a>(
    options: &mut Options,
    checked: impl Iterator<Item = &'a CheckedAccount> + Clone,
) -> Vec<String> {
    let Some(operator) = &mut options.operator else { return Vec::new() };
    let resolved = operator.accounts(checked, &options.system_account, unix_now());
    (options.accounts, operator.outdated_at) = (resolved.accounts, resolved.outdated_at);
    resolved.notices
}

fn unix_now() -> i64 {
    (wall_clock().nanos() / 1_000_000_000).cast_signed()
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    match LocalDisk.run(FileOp::Replace { path: path.into(), bytes: text.into() }) {
        FileOutcome::Done { result: Err(error) } => {
            Err(format!("open {}: {error}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Reads the JWT of an account.
fn read(operator: &OperatorOptions, path: &Path, account: &str) -> Result<Stored, String> {
    let text = fs::read_to_string(path).map_err(|error| files::os_error(&error))?;
    let jwt = Jwt::<jwt::Account>::decode(&text).map_err(|error| error.to_string())?;
    if *account == *jwt.subject {
        Ok(Stored::new(operator, jwt, &text))
    } else {
        Err(format!("its subject is {}", jwt.subject))
    }
}

#[cfg(test)]
mod tests {
    use nkeys::{KeyPair, KeyPairType};
    use serde_json::json;

    use super::*;
    use crate::auth::jwt::tests::{header, sign};

    fn key(kind: KeyPairType, number: u8) -> KeyPair {
        KeyPair::new_from_raw(kind, [number; 32]).unwrap()
    }

    /// The JWT of an account that this operator has signed at this time.
    fn account(number: u8, operator: &KeyPair, time: i64) -> String {
        let subject = key(KeyPairType::Account, number).public_key();
        let claims = json!({"type": "account", "version": 2});
        let iss = operator.public_key();
        sign(operator, &header(), &json!({"iss": iss, "sub": subject, "iat": time, "nats": claims}))
    }

    #[test]
    fn persists_only_accounts_of_the_trusted_operator() {
        let home = tempfile::tempdir().unwrap();
        let [ours, theirs] = [1, 2].map(|number| key(KeyPairType::Operator, number));
        let directory = AccountDirectory {
            path: home.path().join("a/jwt"),
            accounts_max: Some(2),
            ..AccountDirectory::default()
        };
        let options = OperatorOptions {
            signers: [(ours.public_key().into(), jwt::Validity::default())].into(),
            directory: Some(directory.clone()),
            preload: vec![account(1, &ours, 5)],
            ..OperatorOptions::default()
        };
        let mut store = AccountStore::open(&options).unwrap().unwrap();
        let mut update = |text: &str| store.update(&options, None, text).1;
        assert_eq!(update(&account(2, &ours, 5)), Ok(true));
        assert_eq!(update(&account(2, &ours, 5)), Ok(false), "it is there");
        assert_eq!(update(&account(2, &ours, 4)), Ok(false), "it is older");
        assert_eq!(update(&account(3, &ours, 5)), Err("jwt store is full".into()));
        let foreign = update(&account(2, &theirs, 9)).unwrap_err();
        assert_eq!(foreign, "Account JWT not signed by trusted operator");

        fs::write(directory.path.join("AB.jwt"), account(3, &ours, 5)).unwrap();
        fs::write(directory.path.join("notes.txt"), "x").unwrap();
        let mut again = AccountStore::open(&options).unwrap().unwrap();
        assert_eq!(again.digest(), store.digest());
        let (mut options, mut names) =
            (Options { operator: Some(options), ..Options::default() }, Vec::new());
        again.define_accounts(&mut options);
        names.extend(options.accounts.iter().map(|account| account.name.clone()));
        assert_eq!(names, again.accounts.keys().map(ToString::to_string).collect::<Vec<_>>());
        assert_eq!(names.len(), 2);
    }
}
