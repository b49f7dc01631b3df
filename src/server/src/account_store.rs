//! The account JWTs of the full, cache and URL resolvers, which change while the server runs.
//!
//! A JWT arrives by a push (`nsc push`), by a lookup, or by a sync with another server. The store
//! keeps the most recently issued JWT of each account in memory. The full and cache resolvers also
//! write it to their directory, as `<public key>.jwt`. An account stays in memory when a cache
//! evicts its file. The cache and URL resolvers are *on demand*: they load an account only when it
//! is first needed.
//!
//! The directory is also a source of accounts: an operator may provision them as files, before or
//! after the start, and may mount them read-only. So a start deletes no file, and the store does
//! not write a JWT that is in its file already.
//!
//! Storing a JWT does not yet affect clients. The JWT must also be resolved, which yields the
//! account's entry in `Options`, with its imports checked against the exporters. When an account
//! changes, its importers are therefore resolved again too.
//!
//! An older JWT must not undo a revocation or a deletion by accident. For example, the operator
//! deletes account A, whose JWT was issued at 10:00, while server 2 is down. Server 2 returns and
//! offers its old copy in a sync. The store has a [`Tombstone`], and refuses the copy. Its own pack
//! has the operator's request, from which server 2 learns of the deletion.
//!
//! [`AccountStore::judge`] decides on every JWT that is offered. Only the files that a start finds
//! are loaded whatever their age, which is how an operator rolls an account back.

mod tombstone;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use ringmesh_auth::jwt::{self, Jwt};
use ringmesh_base::files;
use ringmesh_config::{
    AccountDeletion, AccountDirectory, CheckedAccount, OperatorOptions, Options, ResolvedAccounts,
    Resolver,
};
use ringmesh_ring::Clocks;
use ringmesh_ring::file::{Disk as _, FileOp, FileOutcome, LocalDisk};
use ringmesh_system_account::{ClaimsRequest, ClaimsResponse, ResolverApi, ResolverSyncOptions};
use sha2::{Digest as _, Sha256};

use self::tombstone::Tombstone;
use super::delete_requests::{DeleteRequest, DeleteRequests};

/// The extension of an account's file.
const EXTENSION: &str = "jwt";
/// The extension of the file in which a soft delete keeps the operator's request.
const DELETED: &str = "jwt.deleted";
/// Marks the line of a deleted account in a pack: `-<public key>|<request>`, as in nats-server.
const DELETED_PREFIX: char = '-';
/// The bytes of deletions after which a pack leaves the rest to later packs. Each line has the
/// whole request, so one request for 1,000 accounts takes 80 MB, which would overflow a link.
const PACK_DELETED_BYTES_MAX: usize = 4 << 20;

/// The loaded account JWTs, and their directory.
#[derive(Debug, Default)]
pub(super) struct AccountStore {
    resolver: Resolver,
    /// The loaded JWTs, by the account's public key.
    accounts: BTreeMap<Box<str>, Stored>,
    /// The XOR of the SHA-256 hashes of the loaded JWTs, which resolvers compare in a sync.
    digest: [u8; 32],
    /// The tombstones of deleted accounts. A tombstone has no effect while its account is loaded.
    deleted: BTreeMap<Box<str>, Tombstone>,
    delete_requests: DeleteRequests,
    /// Shuffles the deletions of a pack.
    packs_sent: u64,
    /// Accounts deleted since startup, kept as expired JWTs so that their clients get an expiry
    /// error.
    expired: BTreeMap<Box<str>, CheckedAccount>,
    /// The warnings from the last time that all accounts were resolved. They are not logged again.
    notices: BTreeSet<String>,
    /// The accounts that import from each account.
    importers: BTreeMap<Box<str>, BTreeSet<Box<str>>>,
    /// Accounts that have changed since they were last resolved.
    changed: BTreeSet<Box<str>>,
    /// The index of each account in the options.
    positions: BTreeMap<String, usize>,
    /// The files that a cache may evict, with the Unix times at which the store found or wrote
    /// them, oldest first. A preloaded account is never among them: without its file, the next
    /// start would use the preloaded JWT, which may be from before a revocation.
    cached: VecDeque<(i64, Box<str>)>,
    /// The accounts of `resolver_preload`.
    preloaded: BTreeSet<Box<str>>,
}

/// An account JWT: encoded, decoded and checked.
#[derive(Debug)]
struct Stored {
    text: Box<str>,
    jwt: Jwt<jwt::Account>,
    checked: CheckedAccount,
    /// Whether the operator still has the key that signed the JWT.
    is_trusted: bool,
}

impl Stored {
    fn new(operator: &OperatorOptions, jwt: Jwt<jwt::Account>, text: &str) -> Self {
        let is_trusted = operator.signers.contains_key(&jwt.issuer);
        Self { text: text.trim().into(), checked: operator.check_account(&jwt), jwt, is_trusted }
    }
}

/// The result of [`recency`].
type Recency = (i64, Option<i64>, usize);

/// How a JWT has reached the store.
#[derive(Clone, Copy)]
pub(super) enum Origin {
    /// An operator has pushed it.
    Push,
    /// Another full resolver has sent it in a sync.
    Sync,
    /// A lookup or `resolver_preload` has supplied a copy of it.
    Copy,
}

/// What becomes of a JWT that is offered to the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Stored,
    /// The store has this very JWT, or has deleted it.
    Unchanged,
    /// The store has, or has deleted, a more recent JWT that was issued at this Unix second.
    Outdated(i64),
    /// The operator has deleted the account at this Unix second, and the JWT is no later.
    Deleted(i64),
}

impl AccountStore {
    /// Loads the directory and adds `resolver_preload` to it. Invalid files are logged and skipped.
    /// On a reload, `earlier` is the store that this one replaces.
    ///
    /// # Errors
    /// The directory cannot be read or written.
    fn open(operator: &OperatorOptions, earlier: Option<&Self>) -> Result<Option<Self>, String> {
        if operator.resolver == Resolver::Memory {
            return Ok(None);
        }
        let preload = operator.preload.iter().map(|text| decode(text));
        let preload = preload.collect::<Result<Vec<_>, _>>()?;
        let preloaded = preload.iter().map(|jwt| jwt.subject.clone()).collect();
        let mut store = Self { resolver: operator.resolver.clone(), preloaded, ..Self::default() };
        // A hard delete leaves no file, so only the earlier store knows of it.
        for (account, tombstone) in earlier.into_iter().flat_map(|earlier| &earlier.deleted) {
            if matches!(tombstone, Tombstone::Local(..)) {
                store.deleted.insert(account.clone(), tombstone.clone());
            }
        }
        if let Some(AccountDirectory { path, .. }) = operator.resolver.directory() {
            store.load(operator, path, earlier).map_err(|error| files::open_error(path, &error))?;
        }
        if let Some(earlier) = earlier {
            store.inherit(operator, earlier)?;
        }
        for (jwt, text) in preload.into_iter().zip(&operator.preload) {
            // Invalid claims of one account do not keep the server from serving the others.
            match operator.check(&jwt) {
                Ok(_) => drop(store.save(operator, jwt, text, Origin::Copy)?),
                Err(reason) => {
                    tracing::error!("Account {} is not preloaded: {reason}", jwt.subject)
                }
            }
        }
        Ok(Some(store))
    }

    /// Takes over the JWTs that the `earlier` store has loaded on demand. A preloaded account that
    /// has lost its file gets the file back, or the preloaded JWT would replace a more recent JWT.
    fn inherit(&mut self, operator: &OperatorOptions, earlier: &Self) -> Result<(), String> {
        for (account, Stored { jwt, text, .. }) in &earlier.accounts {
            let is_preloaded = self.preloaded.contains(account);
            if !self.contains(account) && (is_preloaded || earlier.resolver.is_on_demand()) {
                if let Some(path) = self.path(account).filter(|_| is_preloaded) {
                    write(&path, text)?;
                }
                self.insert(Stored::new(operator, jwt.clone(), text));
            }
        }
        Ok(())
    }

    /// Decides whether a JWT replaces the JWT that its account has, or had when it was deleted.
    fn judge(&self, jwt: &Jwt<jwt::Account>, text: &str, origin: Origin) -> Outcome {
        // The thief of a signing key can date a JWT years ahead. Once the operator has withdrawn
        // that key, the JWT must not keep the genuine JWTs out.
        let loaded = self.accounts.get(&jwt.subject).filter(|loaded| loaded.is_trusted);
        let Some(loaded) = loaded else {
            let tombstone = self.deleted.get(&jwt.subject);
            return tombstone.map_or(Outcome::Stored, |tombstone| tombstone.judge(jwt, origin));
        };
        if loaded.jwt.signature == jwt.signature {
            return Outcome::Unchanged;
        }
        let (offered, known) = (recency(jwt), recency(&loaded.jwt));
        let replaces = match origin {
            // Of two pushes from one second the last counts, even if it lifts a revocation.
            Origin::Push => jwt.issued_at >= loaded.jwt.issued_at,
            // Break ties by content, so that all servers converge.
            Origin::Sync => (offered, text.trim()) > (known, &*loaded.text),
            Origin::Copy => offered >= known,
        };
        if replaces { Outcome::Stored } else { Outcome::Outdated(loaded.jwt.issued_at) }
    }

    fn load(
        &mut self,
        operator: &OperatorOptions,
        directory: &Path,
        earlier: Option<&Self>,
    ) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
        let which = if self.resolver.is_on_demand() { "some" } else { "all" };
        tracing::info!("Managing {which} jwt in exclusive directory {}", directory.display());
        let mut found = Vec::new();
        let mut jwts = Vec::new();
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let Some((account, extension @ (EXTENSION | DELETED))) = name.split_once('.') else {
                continue;
            };
            let loaded = if extension == DELETED {
                self.load_tombstone(&path, account)
            } else {
                read(operator, &path, account).map(|stored| {
                    let modified_at = fs::metadata(&path).and_then(|file| file.modified()).ok();
                    found.extend(self.may_evict(account).then(|| (modified_at, account.into())));
                    jwts.push(stored);
                })
            };
            if let Err(reason) = loaded {
                tracing::error!("{} is not used: {reason}", path.display());
            }
        }
        // An account can have both files, and the directory lists them in any order.
        for stored in jwts {
            match earlier {
                Some(earlier) => self.reload_file(operator, earlier, stored),
                None => self.insert(stored),
            }
        }
        found.sort();
        let now = unix_now();
        self.cached = found.into_iter().map(|(_, account)| (now, account)).collect();
        Ok(())
    }

    /// Loads the JWT of a file that a reload has found, unless a push of that JWT would fail for
    /// its age. A job that restores last week's files must not undo today's revocation.
    /// The file stays as it is, so that a restart can roll the account back.
    fn reload_file(&mut self, operator: &OperatorOptions, earlier: &Self, file: Stored) {
        let account = &file.jwt.subject;
        let known = earlier.accounts.get(account);
        let is_outdated = match known {
            Some(known) => {
                known.jwt.issued_at > file.jwt.issued_at && operator.check(&known.jwt).is_ok()
            }
            None => matches!(
                self.judge(&file.jwt, &file.text, Origin::Push),
                Outcome::Outdated(_) | Outcome::Deleted(_)
            ),
        };
        if !is_outdated {
            return self.insert(file);
        }
        tracing::warn!(
            "The file of account {account} is ignored, because its JWT of {} has been replaced or \
             deleted since: update or remove the file, or a restart rolls the account back",
            date(file.jwt.issued_at)
        );
        if let Some(known) = known {
            self.insert(Stored::new(operator, known.jwt.clone(), &known.text));
        }
    }

    /// Reads the file of a deleted account. Its signer need not be trusted any more, or the
    /// rotation of a signing key would undo the deletion.
    fn load_tombstone(&mut self, path: &Path, account: &str) -> Result<(), String> {
        let text = fs::read_to_string(path).map_err(|error| files::os_error(&error))?;
        let tombstone = match self.delete_requests.decode(&text) {
            Ok(request) => {
                self.delete_requests.insert(&request);
                Tombstone::Signed(request)
            }
            Err(reason) => {
                Tombstone::Local(recency(&Jwt::decode_again(&text).map_err(|_| reason)?), None)
            }
        };
        self.deleted.entry(account.into()).or_insert(tombstone);
        Ok(())
    }

    fn may_evict(&self, account: &str) -> bool {
        matches!(self.resolver, Resolver::Cache(_)) && !self.preloaded.contains(account)
    }

    /// Removes the files of a cache that have outlived its `ttl`, or else the oldest file if the
    /// cache exceeds its `limit`. A directory that was provisioned with more files than that thus
    /// keeps its size.
    fn evict(&mut self) {
        let Resolver::Cache(directory) = &self.resolver else { return };
        let is_stale = |(at, _): &&(i64, _)| directory.ttl.is_some_and(|ttl| age(*at) > ttl);
        let is_full = directory.accounts_max.is_some_and(|max| self.cached.len() > max);
        let count = self.cached.iter().take_while(is_stale).count().max(is_full.into());
        let evicted: Vec<_> = self.cached.drain(..count).map(|(_, account)| account).collect();
        for path in evicted.iter().filter_map(|account| self.path(account)) {
            remove(&path).unwrap_or_else(|error| tracing::warn!("{error}"));
        }
    }

    /// Removes an account's file from a cache if the file has reached the `ttl`. A cache that has
    /// missed the account's deletion would otherwise load the account again at every start.
    pub(super) fn evict_if_stale(&mut self, account: &str) {
        let Resolver::Cache(AccountDirectory { ttl: Some(ttl), .. }) = self.resolver else {
            return;
        };
        let stale = self.cached.iter().position(|(at, name)| **name == *account && age(*at) >= ttl);
        if let Some((index, path)) = stale.zip(self.path(account)) {
            self.cached.remove(index);
            remove(&path).unwrap_or_else(|error| tracing::warn!("{error}"));
        }
    }

    /// Loads a JWT in place of the account's earlier JWT, and updates `importers` to its imports.
    fn insert(&mut self, stored: Stored) {
        let account = stored.jwt.subject.clone();
        let earlier = self.accounts.get(&account).into_iter();
        for exporter in earlier.flat_map(|stored| stored.checked.exporters()) {
            if self
                .importers
                .get_mut(exporter)
                .is_some_and(|importers| importers.remove(&account) && importers.is_empty())
            {
                self.importers.remove(exporter);
            }
        }
        for exporter in stored.checked.exporters() {
            self.importers.entry(exporter.into()).or_default().insert(account.clone());
        }
        self.expired.remove(&account);
        self.deleted.remove(&account);
        self.changed.insert(account.clone());
        self.toggle_digest(&stored.text);
        if let Some(earlier) = self.accounts.insert(account, stored) {
            self.toggle_digest(&earlier.text);
        }
    }

    /// The public keys of the loaded accounts.
    pub(super) fn names(&self) -> Vec<String> {
        self.accounts.keys().map(ToString::to_string).collect()
    }

    /// The JWT in an account's file, if somebody else has put it there and it is news to the store.
    pub(super) fn newer_file(&self, operator: &OperatorOptions, account: &str) -> Option<String> {
        // The name comes from a peer, and becomes part of a path.
        let path = self.path(account).filter(|_| jwt::is_public_key(account, &['A']))?;
        let Stored { jwt, text, .. } = read(operator, &path, account).ok()?;
        let is_newer = self.judge(&jwt, &text, Origin::Copy) == Outcome::Stored;
        (is_newer && operator.check(&jwt).is_ok()).then(|| text.into())
    }

    /// Whether the JWT of an account is loaded.
    pub(super) fn contains(&self, account: &str) -> bool {
        self.accounts.contains_key(account)
    }

    /// The encoded JWT of an account.
    pub(super) fn token(&self, account: &str) -> Option<String> {
        self.accounts.get(account).map(|stored| jwt::undecorated(&stored.text).to_owned())
    }

    fn has_file(&self, account: &str) -> bool {
        self.path(account).is_some_and(|path| path.exists())
    }

    /// Handles a request. Changes take effect with [`define_changed`](Self::define_changed).
    ///
    /// `is_loading` says whether a lookup is about to add an account. That lookup may have got its
    /// JWT before the request was made, so a push or a deletion must not pass the account over.
    pub(super) fn handle(
        &mut self,
        operator: &OperatorOptions,
        system_account: &str,
        request: ClaimsRequest,
        is_loading: &dyn Fn(&str) -> bool,
    ) -> ClaimsResponse {
        match request {
            ClaimsRequest::Lookup { account } => {
                let loaded = self.accounts.get(&*account).map(|stored| stored.text.to_string());
                let text = loaded.or_else(|| self.newer_file(operator, &account));
                ClaimsResponse::Payloads(vec![text.unwrap_or_default().into_bytes()])
            }
            ClaimsRequest::List => ClaimsResponse::Accounts(self.names()),
            ClaimsRequest::Pack { digest } => {
                let line = |(account, stored): (_, &Stored)| {
                    format!("{account}|{}", stored.text).into_bytes()
                };
                let mut pack = Vec::new();
                // Another server syncs with us, and has sent the hash of its JWTs. If our hash
                // differs, we send it a pack.
                if digest != self.digest {
                    pack.extend(self.accounts.iter().map(line));
                    pack.extend(self.pack_deletions(operator, system_account));
                }
                // An empty message terminates the pack.
                pack.push(Vec::new());
                ClaimsResponse::Payloads(pack)
            }
            ClaimsRequest::Delete { jwt } => {
                ClaimsResponse::Deleted(self.delete(operator, system_account, &jwt, is_loading))
            }
            ClaimsRequest::Digest => ClaimsResponse::Payloads(vec![self.digest.to_vec()]),
            ClaimsRequest::Merge { accounts } => {
                // A peer with another operator offers nothing but untrusted JWTs, at each sync.
                let failures: Vec<_> = accounts
                    .iter()
                    .filter_map(|packed| match packed.strip_prefix(DELETED_PREFIX) {
                        Some(packed) => self.merge_deletion(operator, system_account, packed).err(),
                        None => self.merge(operator, packed).err(),
                    })
                    .collect();
                if let Some(reason) = failures.first() {
                    let count = failures.len();
                    tracing::warn!("Cannot store {count} synchronized account JWTs: {reason}");
                }
                ClaimsResponse::Payloads(Vec::new())
            }
            ClaimsRequest::Update { account, jwt } => {
                let decoded = decode(&jwt);
                let subject = decoded.as_ref().map_or("n/a", |jwt| &*jwt.subject).to_owned();
                let result = decoded.and_then(|decoded| {
                    if account.is_some_and(|named| *named != *subject) {
                        return Err("subject does not match jwt content".into());
                    }
                    self.update(operator, decoded, &jwt, is_loading(&subject))
                });
                ClaimsResponse::Updated { account: subject, result }
            }
        }
    }

    /// Stores a pushed JWT, and returns the message for the response.
    fn update(
        &mut self,
        operator: &OperatorOptions,
        jwt: Jwt<jwt::Account>,
        text: &str,
        is_loading: bool,
    ) -> Result<&'static str, String> {
        let (account, issued_at) = (jwt.subject.clone(), jwt.issued_at);
        let is_known = self.contains(&account) || self.expired.contains_key(&account);
        // The cache and URL resolvers ignore a push for an account that they do not have. They
        // look it up when it is needed.
        if (!self.resolver.is_on_demand() || is_known || is_loading || self.has_file(&account))
            && let outcome = self.save(operator, jwt, text, Origin::Push)?
            && let Some(reason) = self.explain_refusal(&account, issued_at, outcome)
        {
            tracing::warn!("A push for account {account} is refused: {reason}");
            return Err(reason);
        }
        Ok(match (self.contains(&account), matches!(self.resolver, Resolver::Cache(_))) {
            (true, false) => "jwt updated",
            (true, true) => "jwt updated cache",
            (false, false) => "jwt update skipped",
            (false, true) => "jwt update cache skipped",
        })
    }

    /// Why a push has failed, if it has, and what the operator can do.
    fn explain_refusal(&self, account: &str, issued_at: i64, outcome: Outcome) -> Option<String> {
        let issued_at = date(issued_at);
        let known_at = match outcome {
            Outcome::Stored | Outcome::Unchanged => return None,
            Outcome::Outdated(known_at) => date(known_at),
            Outcome::Deleted(deleted_at) => {
                return Some(format!(
                    "the JWT was issued at {issued_at}, and its account was deleted at {}. Issue \
                     it again after that time. If that time is wrong, remove {account}.{DELETED} \
                     and reload, on all servers at once",
                    date(deleted_at)
                ));
            }
        };
        let which = if self.contains(account) { "stored" } else { "deleted" };
        let remedy = match self.path(account) {
            Some(path) => format!("write it to {} and restart", path.display()),
            None => "put it on the account server and restart".to_owned(),
        };
        Some(format!(
            "the JWT was issued at {issued_at}, and is older than the {which} JWT of {known_at}. \
             Issue it again after that time, or roll back: {remedy}, on all servers at once"
        ))
    }

    /// Stores a JWT from another server if it is newer.
    fn merge(&mut self, operator: &OperatorOptions, packed: &str) -> Result<Outcome, String> {
        let (account, text) = packed.split_once('|').ok_or("its name is missing")?;
        // Most JWTs of a pack are loaded already, and verifying their signatures would be slow.
        if self.accounts.get(account).is_some_and(|stored| *stored.text == *text.trim()) {
            return Ok(Outcome::Unchanged);
        }
        self.save(operator, decode_for(account, text)?, text, Origin::Sync)
    }

    /// The lines of a pack that prove deletions. If they do not all fit, each pack has another
    /// sample. A server that still has a deleted account has another digest, and gets more packs.
    fn pack_deletions(&mut self, operator: &OperatorOptions, system_account: &str) -> Vec<Vec<u8>> {
        self.packs_sent += 1;
        let now = unix_now();
        let mut proofs = Vec::new();
        for (account, tombstone) in &self.deleted {
            if let Tombstone::Signed(request) = tombstone
                && !self.contains(account)
                && request.check(operator, system_account, now).is_ok()
            {
                proofs.push((account, &request.text));
            }
        }
        fastrand::Rng::with_seed(self.packs_sent).shuffle(&mut proofs);
        let mut bytes = 0;
        let fitting = proofs.into_iter().take_while(|(_, text)| {
            bytes += text.len();
            bytes <= PACK_DELETED_BYTES_MAX
        });
        fitting.map(|(account, text)| format!("{DELETED_PREFIX}{account}|{text}").into()).collect()
    }

    /// Applies a deletion that another server has proof of, unless this server allows none.
    fn merge_deletion(
        &mut self,
        operator: &OperatorOptions,
        system_account: &str,
        packed: &str,
    ) -> Result<(), String> {
        if self.deletion() == AccountDeletion::Refused {
            return Ok(());
        }
        let (account, text) = packed.split_once('|').ok_or("its name is missing")?;
        let request = self.delete_requests.decode(text)?;
        request.check(operator, system_account, unix_now())?;
        if !request.accounts.contains(account) {
            return Err("the request to delete it is for other accounts".into());
        }
        let was_loaded = self.contains(account);
        self.delete_one(operator, account, &request)?;
        if was_loaded && !self.contains(account) {
            let at = date(request.issued_at);
            tracing::info!("Deleted account {account}, as its operator requested at {at}");
        }
        Ok(())
    }

    /// Deletes the accounts that an operator-signed request lists. Returns the number of listed
    /// accounts, even if some were already gone, so that a repeated request gets the same response.
    fn delete(
        &mut self,
        operator: &OperatorOptions,
        system_account: &str,
        text: &str,
        is_loading: &dyn Fn(&str) -> bool,
    ) -> Result<usize, String> {
        let jwt = Jwt::<jwt::Deletion>::decode(text);
        let by = jwt.as_ref().map_or("", |jwt| &*jwt.subject).to_owned();
        let failed = |why: &str| format!("delete accounts request by {by} failed - {why}");
        let jwt = jwt.map_err(|error| failed(&error.to_string()))?;
        if self.deletion() == AccountDeletion::Refused {
            return Err(failed("delete must be enabled in server config"));
        }
        let now = unix_now();
        jwt.validate(now).map_err(|error| failed(error.as_str()))?;
        let request = DeleteRequest::new(jwt, text).map_err(|why| failed(&why))?;
        request.check(operator, system_account, now).map_err(failed)?;
        for account in &request.accounts {
            self.delete_one(operator, account, &request)?;
            // The JWT that is on its way is unknown, but it was issued before this request.
            if is_loading(account) {
                let tombstone = Tombstone::Local((request.issued_at, None, 0), None);
                self.deleted.entry(account.clone()).or_insert(tombstone);
            }
        }
        let kept: Vec<_> =
            request.accounts.iter().filter_map(|key| self.accounts.get(key)).collect();
        let deleted = request.accounts.len() - kept.len();
        let Some(latest) = kept.iter().max_by_key(|stored| stored.jwt.issued_at) else {
            return Ok(deleted);
        };
        let reason = format!(
            "deleted {deleted} accounts, failed for {} - the JWT of {} was issued at {}, after \
             the request. Sign the request again after that time",
            kept.len(),
            latest.jwt.subject,
            date(latest.jwt.issued_at)
        );
        tracing::warn!("A deletion is incomplete: {reason}");
        Err(reason)
    }

    /// Deletes an account, unless its JWT is later than the request.
    fn delete_one(
        &mut self,
        operator: &OperatorOptions,
        account: &str,
        request: &Arc<DeleteRequest>,
    ) -> Result<(), String> {
        self.delete_requests.insert(request);
        // The next login would find a file that has not been loaded yet.
        if !self.contains(account)
            && let Some(Ok(stored)) = self.path(account).map(|path| read(operator, &path, account))
        {
            self.insert(stored);
        }
        let is_superseded = match (self.accounts.get(account), self.deleted.get(account)) {
            (Some(stored), _) => stored.is_trusted && stored.jwt.issued_at > request.issued_at,
            (None, Some(tombstone)) => tombstone.supersedes(request),
            (None, None) => false,
        };
        let Some(path) = self.path(account).filter(|_| !is_superseded) else { return Ok(()) };
        let is_soft = self.deletion() == AccountDeletion::Soft;
        // Even without the account, the tombstone is needed: a third server may still offer it.
        if is_soft {
            let tombstone = path.with_extension(DELETED);
            if let Err(error) = write(&tombstone, &request.text) {
                // A full disk must not keep an account alive. The account's JWT serves as a
                // tombstone too, but is no proof for other servers after a restart.
                tracing::error!("The request to delete {account} is not stored: {error}");
                #[expect(clippy::let_underscore_must_use, reason = "the loss is logged above")]
                let _ = fs::rename(&path, tombstone);
            }
            self.deleted.insert(account.into(), Tombstone::Signed(Arc::clone(request)));
        }
        if !self.contains(account) {
            return Ok(());
        }
        remove(&path)?;
        self.cached.retain(|(_, cached)| **cached != *account);
        if let Some((account, Stored { mut jwt, text, .. })) = self.accounts.remove_entry(account) {
            self.toggle_digest(&text);
            // Clear the signature so that shards see the JWT as changed.
            let signature = Some(std::mem::take(&mut jwt.signature));
            if !is_soft {
                self.deleted.insert(account.clone(), Tombstone::Local(recency(&jwt), signature));
            }
            self.changed.insert(account.clone());
            self.expired.insert(account, operator.deleted_account(jwt));
        }
        Ok(())
    }

    fn deletion(&self) -> AccountDeletion {
        self.resolver.directory().map_or(AccountDeletion::Refused, |directory| directory.deletion)
    }

    /// The system requests that the resolver serves.
    pub(super) const fn api(&self) -> ResolverApi {
        match self.resolver {
            Resolver::Full(AccountDirectory { interval, timeout, .. }) => {
                ResolverApi::Full(ResolverSyncOptions { interval, timeout })
            }
            Resolver::Cache(_) => ResolverApi::Cache,
            Resolver::Memory | Resolver::Url(_) => ResolverApi::Updates,
        }
    }

    /// Opens the configured resolver, unless it is the memory resolver, and loads its accounts into
    /// `options`. On a reload, `earlier` is the store that this one replaces.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub(super) fn apply(
        options: &mut Options,
        earlier: Option<&Self>,
    ) -> Result<Option<Self>, String> {
        let Some(operator) = &options.operator else { return Ok(None) };
        let Some(mut store) = Self::open(operator, earlier)? else { return Ok(None) };
        store.define_accounts(options);
        Ok(Some(store))
    }

    /// Resolves the changed accounts and their importers, and updates them in `options`. Returns
    /// their indices in `options.accounts`.
    pub(super) fn define_changed(&mut self, options: &mut Options) -> Vec<usize> {
        let Some(operator) = &mut options.operator else { return Vec::new() };
        let changed = std::mem::take(&mut self.changed);
        let importers = changed.iter().filter_map(|account| self.importers.get(account)).flatten();
        let importers: BTreeSet<_> =
            importers.filter(|account| !changed.contains(*account)).collect();
        // Importers are resolved first. If a change closes an import cycle, the changed account
        // then loses its import, and the others keep theirs.
        let checked = importers.into_iter().chain(&changed).filter_map(|account| {
            self.accounts
                .get(account)
                .map(|stored| &stored.checked)
                .or_else(|| self.expired.get(account))
        });
        let checked: Vec<_> = checked.collect();
        let mut resolved = ResolvedAccounts {
            accounts: std::mem::take(&mut options.accounts),
            positions: std::mem::take(&mut self.positions),
            outdated_at: operator.outdated_at,
            notices: Vec::new(),
        };
        let system = &options.system_account;
        let indices = operator.update(&mut resolved, checked.into_iter(), system, unix_now());
        resolved.notices.iter().for_each(|notice| tracing::warn!("{notice}"));
        options.accounts = resolved.accounts;
        operator.outdated_at = resolved.outdated_at;
        self.positions = resolved.positions;
        indices
    }

    /// Replaces the accounts in `options` with the stored ones, and logs those that are invalid.
    pub(super) fn define_accounts(&mut self, options: &mut Options) {
        let system = &*options.system_account;
        // A full resolver that lacks the system account's JWT uses a stand-in, so that the operator
        // can log in and push the JWT. If the file exists but is unreadable, there is no stand-in:
        // the file may revoke users whom the stand-in would admit.
        let has_file = self.has_file(system);
        let is_missing = !self.resolver.is_on_demand() && !self.contains(system) && !has_file;
        let bootstrap = match &options.operator {
            Some(operator) if is_missing => operator.bootstrap_account(system),
            _ => None,
        };
        let stored = self.accounts.values().map(|stored| &stored.checked);
        let (notices, positions) =
            define(options, stored.chain(self.expired.values()).chain(&bootstrap));
        for notice in notices.iter().filter(|notice| !self.notices.contains(*notice)) {
            tracing::warn!("{notice}");
        }
        self.notices = notices.into_iter().collect();
        self.positions = positions;
        self.changed.clear();
    }

    /// Writes a JWT to its file and then loads it, if [`judge`](Self::judge) says so. If that adds
    /// a file to a cache, the cache gives up others.
    ///
    /// # Errors
    /// The JWT is invalid, the store is full, or the write failed.
    pub(super) fn save(
        &mut self,
        operator: &OperatorOptions,
        jwt: Jwt<jwt::Account>,
        text: &str,
        origin: Origin,
    ) -> Result<Outcome, String> {
        operator.check(&jwt)?;
        let outcome = self.judge(&jwt, text, origin);
        // Pushing the JWT in force again repairs an outdated file, which the next start would load.
        if matches!((origin, outcome), (Origin::Push, Outcome::Unchanged))
            && self.contains(&jwt.subject)
            && let Some(path) = self.path(&jwt.subject)
            && let Ok(file) = fs::read_to_string(&path)
            && Jwt::<jwt::Account>::decode_again(&file)
                .is_ok_and(|old| old.issued_at < jwt.issued_at)
        {
            write(&path, text.trim())?;
        }
        if outcome != Outcome::Stored {
            return Ok(outcome);
        }
        let file = self.path(&jwt.subject).and_then(|path| fs::read_to_string(path).ok());
        let needs_write = file.as_ref().is_none_or(|file| file.trim() != text.trim());
        if let Resolver::Full(AccountDirectory { accounts_max: Some(max), .. }) = self.resolver
            && !self.contains(&jwt.subject)
            && needs_write
            && self.accounts.len() >= max
        {
            return Err("jwt store is full".into());
        }
        let text = text.trim();
        if let Some(path) = self.path(&jwt.subject).filter(|_| needs_write) {
            write(&path, text)?;
        }
        if self.may_evict(&jwt.subject) {
            self.cached.retain(|(_, account)| *account != jwt.subject);
            self.cached.push_back((unix_now(), jwt.subject.clone()));
            if file.is_none() {
                self.evict();
            }
        }
        self.insert(Stored::new(operator, jwt, text));
        Ok(outcome)
    }

    fn path(&self, account: &str) -> Option<PathBuf> {
        Some(self.resolver.directory()?.path.join(account).with_extension(EXTENSION))
    }

    /// Adds a JWT to the digest, or removes it again.
    fn toggle_digest(&mut self, text: &str) {
        let hash = Sha256::digest(text.as_bytes());
        self.digest.iter_mut().zip(hash).for_each(|(digest, hash)| *digest ^= hash);
    }
}

/// Orders the JWTs of one account by their time of issue, and then by their latest revocation and
/// their number of revocations. The time has whole seconds, so a script can edit an account and
/// revoke a user at the same time. A server that has only the edit must not undo the revocation.
fn recency(jwt: &Jwt<jwt::Account>) -> Recency {
    let revocations = || jwt.claims.revocations.iter().map(|(_, until)| until);
    (jwt.issued_at, revocations().max(), revocations().count())
}

/// Keeps each JWT of the memory resolver that a reload would replace with an older JWT, unless its
/// signing key is withdrawn. A reload with an outdated file would otherwise undo a revocation.
pub(super) fn keep_later_preloads(options: &mut Options, earlier: &Options) {
    let (Some(operator), Some(earlier)) = (&mut options.operator, &earlier.operator) else {
        return;
    };
    if operator.resolver != Resolver::Memory || operator.preload == earlier.preload {
        return;
    }
    let decode = |text: &str| Jwt::<jwt::Account>::decode_again(text).ok();
    let in_force: BTreeMap<_, _> = (earlier.preload.iter())
        .filter_map(|text| decode(text).map(|jwt| (jwt.subject.clone(), (jwt, text))))
        .collect();
    let mut preload = operator.preload.clone();
    for text in &mut preload {
        if let Some(offered) = decode(text)
            && let Some((known, known_text)) = in_force.get(&offered.subject)
            && known.issued_at > offered.issued_at
            && operator.check(known).is_ok()
        {
            tracing::warn!(
                "Account {} keeps its JWT of {}, because resolver_preload has an older JWT: issue \
                 that JWT again, or restart to roll back",
                known.subject,
                date(known.issued_at)
            );
            text.clone_from(known_text);
        }
    }
    if preload != operator.preload {
        operator.preload = preload;
        define_preloaded_accounts(options);
    }
}

/// Resolves the accounts of the memory resolver again.
pub(super) fn define_preloaded_accounts(options: &mut Options) {
    let Some(operator) = &options.operator else { return };
    let jwts = operator.preload.iter().filter_map(|text| Jwt::decode_again(text).ok());
    let checked: Vec<_> = jwts.map(|jwt| operator.check_account(&jwt)).collect();
    let (notices, _) = define(options, checked.iter());
    for notice in notices {
        tracing::warn!("{notice}");
    }
}

/// Completes when the accounts must be resolved again. That is when the wall clock reaches the Unix
/// second `at`, or when the clock has been stepped back since it was last `checked`, because a step
/// back can make an expired JWT valid again.
pub(super) async fn outdated(at: Option<i64>, checked: &mut Clocks) {
    loop {
        let clocks = crate::read_clocks();
        let expected = std::mem::replace(checked, clocks).wall_at(clocks.now);
        let date = clocks.wall.since_epoch();
        if clocks.wall < expected || at.is_some_and(|at| at <= date.as_secs().cast_signed()) {
            return;
        }
        // Setting the wall clock wakes no timer, so the clock is checked at every full second.
        let elapsed = Duration::from_nanos(date.subsec_nanos().into());
        tokio::time::sleep(Duration::from_secs(1).saturating_sub(elapsed)).await;
    }
}

/// Replaces the accounts in `options`. Returns log lines about invalid accounts and imports, and
/// the index of each account.
fn define<'a>(
    options: &mut Options,
    checked: impl Iterator<Item = &'a CheckedAccount> + Clone,
) -> (Vec<String>, BTreeMap<String, usize>) {
    let Some(operator) = &mut options.operator else { return Default::default() };
    let resolved = operator.accounts(checked, &options.system_account, unix_now());
    options.accounts = resolved.accounts;
    operator.outdated_at = resolved.outdated_at;
    (resolved.notices, resolved.positions)
}

/// A Unix second as messages show it.
fn date(at: i64) -> String {
    format!("{} ({at})", Timestamp::from_second(at).unwrap_or(Timestamp::MAX))
}

/// The time since the Unix second `at`.
fn age(at: i64) -> Duration {
    Duration::from_secs(u64::try_from(unix_now() - at).unwrap_or(0))
}

fn unix_now() -> i64 {
    crate::read_clocks().wall.since_epoch().as_secs().cast_signed()
}

fn write(path: &Path, text: &str) -> Result<(), String> {
    match LocalDisk.run(FileOp::Replace { path: path.into(), bytes: text.into() }) {
        FileOutcome::Done { result: Err(error) } => {
            Err(format!("open {}: {error}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Removes a file. A missing one is not an error, because a cache may have evicted it already.
fn remove(path: &Path) -> Result<(), String> {
    match LocalDisk.run(FileOp::Remove { path: path.into() }) {
        FileOutcome::Done { result: Err(error) } if path.exists() => {
            Err(format!("remove {}: {error}", path.display()))
        }
        _ => Ok(()),
    }
}

/// Reads the JWT of an account.
fn read(operator: &OperatorOptions, path: &Path, account: &str) -> Result<Stored, String> {
    let bytes = fs::read(path).map_err(|error| files::os_error(&error))?;
    let text = files::decode_text(&bytes);
    Ok(Stored::new(operator, decode_for(account, &text)?, &text))
}

fn decode(text: &str) -> Result<Jwt<jwt::Account>, String> {
    Jwt::decode(text).map_err(|error| error.to_string())
}

/// Decodes a JWT that must be this account's.
pub(super) fn decode_for(account: &str, text: &str) -> Result<Jwt<jwt::Account>, String> {
    let jwt = decode(text)?;
    if *jwt.subject == *account { Ok(jwt) } else { Err(format!("its subject is {}", jwt.subject)) }
}

#[cfg(test)]
mod tests {
    use nkeys::{KeyPair, KeyPairType};
    use ringmesh_test_support::jwt::sign;
    use serde_json::json;

    use super::*;

    fn key(kind: KeyPairType, number: u8) -> KeyPair {
        KeyPair::new_from_raw(kind, [number; 32]).unwrap()
    }

    /// The JWT of an account that this operator has signed at this time.
    fn account(number: u8, operator: &KeyPair, time: i64) -> String {
        let subject = key(KeyPairType::Account, number).public_key();
        let claims = json!({"type": "account", "version": 2});
        let iss = operator.public_key();
        sign(operator, &json!({"iss": iss, "sub": subject, "iat": time, "nats": claims}))
    }

    #[test]
    fn a_push_resolves_only_its_account_and_the_importers() {
        let home = tempfile::tempdir().unwrap();
        let signer = key(KeyPairType::Operator, 1);
        let exporter = key(KeyPairType::Account, 1).public_key();
        let with = |number, time, field: &str, entry| {
            let subject = key(KeyPairType::Account, number).public_key();
            let limits = json!({"imports": -1, "exports": -1});
            let claims = json!({"type": "account", "version": 2, "limits": limits, field: [entry]});
            let iss = signer.public_key();
            sign(&signer, &json!({"iss": iss, "sub": subject, "iat": time, "nats": claims}))
        };
        let import = json!({"type": "stream", "subject": "news", "account": exporter});
        let mut preload: Vec<_> = (3..50).map(|number| account(number, &signer, 1)).collect();
        preload.push(with(2, 1, "imports", import));
        let operator = OperatorOptions {
            signers: [(signer.public_key().into(), jwt::Validity::default())].into(),
            resolver: Resolver::Full(AccountDirectory {
                path: home.path().into(),
                ..AccountDirectory::default()
            }),
            preload,
            ..OperatorOptions::default()
        };
        let mut options = Options { operator: Some(operator.clone()), ..Options::default() };
        let mut store = AccountStore::apply(&mut options, None).unwrap().unwrap();
        let exporting = with(1, 1, "exports", json!({"type": "stream", "subject": "news"}));
        for (text, resolved, imports) in
            [(exporting, 2, 1), (account(7, &signer, 2), 1, 1), (account(1, &signer, 2), 2, 0)]
        {
            assert_eq!(push(&mut store, &operator, &text), Ok(()));
            assert_eq!(store.define_changed(&mut options).len(), resolved);
            assert_eq!(
                options.accounts.iter().flat_map(|account| &account.streams).count(),
                imports
            );
            let mut all = options.clone();
            AccountStore::apply(&mut all, None).unwrap();
            assert!(all.accounts.iter().all(|account| options.accounts.contains(account)));
            assert_eq!(all.accounts.len(), options.accounts.len());
        }
    }

    fn trusting(signer: &KeyPair, resolver: Resolver) -> OperatorOptions {
        let signers = [(signer.public_key().into(), jwt::Validity::default())].into();
        OperatorOptions { signers, resolver, ..OperatorOptions::default() }
    }

    fn push(
        store: &mut AccountStore,
        operator: &OperatorOptions,
        text: &str,
    ) -> Result<(), String> {
        store.update(operator, decode(text)?, text, false).map(drop)
    }

    /// A request to delete the accounts with these numbers.
    fn deletion(signer: &KeyPair, numbers: &[u8], time: i64) -> Arc<DeleteRequest> {
        let names: Vec<_> = numbers.iter().map(|number| name(*number)).collect();
        let iss = signer.public_key();
        let claims = json!({"version": 2, "accounts": names});
        let claims = json!({"iss": iss, "sub": iss, "iat": time, "nbf": time, "nats": claims});
        DeleteRequests::default().decode(&sign(signer, &claims)).unwrap()
    }

    fn name(number: u8) -> String {
        key(KeyPairType::Account, number).public_key()
    }

    /// A full resolver that allows deletions, and preloads account 1 with a JWT from second 10.
    fn deleting(signer: &KeyPair, home: &Path) -> (OperatorOptions, AccountStore) {
        let deletion = AccountDeletion::Soft;
        let directory = AccountDirectory { path: home.into(), deletion, ..Default::default() };
        let mut operator = trusting(signer, Resolver::Full(directory));
        operator.preload.push(account(1, signer, 10));
        let store = AccountStore::open(&operator, None).unwrap().unwrap();
        (operator, store)
    }

    #[test]
    fn a_synchronized_deletion_needs_the_operators_request() {
        let home = tempfile::tempdir().unwrap();
        let [signer, stranger] = [1, 2].map(|number| key(KeyPairType::Operator, number));
        let (operator, mut store) = deleting(&signer, home.path());
        let valid = deletion(&signer, &[1], 10);
        for (case, proof) in [
            ("unsigned", &valid.text[..=valid.text.rfind('.').unwrap()]),
            ("the account's JWT", &account(1, &signer, 20)),
            ("untrusted", &deletion(&stranger, &[1], 20).text),
            ("another account", &deletion(&signer, &[2], 20).text),
            ("with the system account", &deletion(&signer, &[1, 9], 20).text),
            ("not yet valid", &deletion(&signer, &[1], unix_now() + 999).text),
            ("older than the JWT", &deletion(&signer, &[1], 9).text),
            ("valid", &valid.text),
        ] {
            let accounts = vec![format!("-{}|{proof}", name(1))];
            store.handle(&operator, &name(9), ClaimsRequest::Merge { accounts }, &|_| false);
            assert_eq!(store.contains(&name(1)), case != "valid", "{case}");
            assert_eq!(store.deleted.is_empty(), case != "valid", "{case}");
        }
    }

    #[test]
    fn a_deletion_outlives_a_restart_but_not_a_later_jwt() {
        let home = tempfile::tempdir().unwrap();
        let signer = key(KeyPairType::Operator, 1);
        let (operator, mut store) = deleting(&signer, home.path());
        let request = deletion(&signer, &[1, 2], 20);
        assert_eq!(store.delete(&operator, "", &request.text, &|_| false), Ok(2));
        let (_, mut store) = deleting(&signer, home.path());
        assert_eq!((store.names().len(), store.pack_deletions(&operator, "").len()), (0, 2));
        for number in [1, 2] {
            let error = push(&mut store, &operator, &account(number, &signer, 20)).unwrap_err();
            assert!(error.contains("was deleted at 1970-01-01T00:00:20Z"), "{error}");
            assert!(error.contains(".jwt.deleted and reload"), "{error}");
        }
        push(&mut store, &operator, &account(1, &signer, 21)).unwrap();
        let error = store.delete(&operator, "", &request.text, &|_| false).unwrap_err();
        assert!(error.starts_with("deleted 1 accounts, failed for 1"), "{error}");
        let (_, mut store) = deleting(&signer, home.path());
        assert_eq!((store.names().len(), store.pack_deletions(&operator, "").len()), (1, 1));
    }

    #[test]
    fn a_deletion_holds_although_its_request_cannot_be_written() {
        let home = tempfile::tempdir().unwrap();
        let signer = key(KeyPairType::Operator, 1);
        let (operator, mut store) = deleting(&signer, home.path());
        fs::create_dir(home.path().join(format!("{}.{DELETED}.new", name(1)))).unwrap();
        let request = deletion(&signer, &[1, 2], 20);
        assert_eq!(store.delete(&operator, "", &request.text, &|_| false), Ok(2));
        let (_, store) = deleting(&signer, home.path());
        assert_eq!((store.names().len(), store.deleted.len()), (0, 2));
    }

    #[test]
    fn packs_share_the_lines_of_a_large_deletion() {
        let home = tempfile::tempdir().unwrap();
        let signer = key(KeyPairType::Operator, 1);
        let (operator, mut store) = deleting(&signer, home.path());
        let request = deletion(&signer, &(2..=255).collect::<Vec<_>>(), 20);
        for account in &request.accounts {
            store.deleted.insert(account.clone(), Tombstone::Signed(Arc::clone(&request)));
        }
        let mut sent = BTreeSet::new();
        for _ in 0..10 {
            let pack = store.pack_deletions(&operator, "");
            assert!(pack.len() < request.accounts.len());
            sent.extend(pack);
        }
        assert_eq!(sent.len(), request.accounts.len());
    }

    #[test]
    fn an_older_jwt_replaces_the_jwt_of_a_withdrawn_key() {
        let home = tempfile::tempdir().unwrap();
        let [withdrawn, signer] = [1, 2].map(|number| key(KeyPairType::Operator, number));
        let (operator, mut store) = deleting(&withdrawn, home.path());
        push(&mut store, &operator, &account(1, &withdrawn, 99)).unwrap();
        let (_, store) = deleting(&signer, home.path());
        assert_eq!(store.token(&name(1)), Some(account(1, &signer, 10)));
    }

    #[test]
    fn a_reload_ignores_an_outdated_file() {
        let home = tempfile::tempdir().unwrap();
        let [signer, successor] = [1, 2].map(|number| key(KeyPairType::Operator, number));
        let (operator, mut store) = deleting(&signer, home.path());
        let new = account(1, &signer, 20);
        push(&mut store, &operator, &new).unwrap();
        store.delete_one(&operator, &name(2), &deletion(&signer, &[2], 20)).unwrap();
        for number in [1, 2] {
            fs::write(store.path(&name(number)).unwrap(), account(number, &signer, 15)).unwrap();
        }
        store = AccountStore::open(&operator, Some(&store)).unwrap().unwrap();
        assert_eq!([1, 2].map(|number| store.token(&name(number))), [Some(new.clone()), None]);

        let path = store.path(&name(1)).unwrap();
        push(&mut store, &operator, &new).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), new, "a push repairs the file");

        let genuine = account(1, &successor, 15);
        fs::write(&path, &genuine).unwrap();
        let rotated = trusting(&successor, operator.resolver);
        store = AccountStore::open(&rotated, Some(&store)).unwrap().unwrap();
        assert_eq!(store.token(&name(1)), Some(genuine), "the later JWT has lost its key");
    }

    #[test]
    fn an_outdated_push_fails_and_names_a_way_to_roll_back() {
        let signer = key(KeyPairType::Operator, 1);
        let name = key(KeyPairType::Account, 1).public_key();
        let [old, new] = [60, 120].map(|time| account(1, &signer, time));
        for resolver in [Resolver::Full, Resolver::Cache] {
            for is_deleted in [false, true] {
                let home = tempfile::tempdir().unwrap();
                let directory = AccountDirectory { path: home.path().into(), ..Default::default() };
                let mut operator = trusting(&signer, resolver(directory));
                operator.preload.push(old.clone());
                let mut store = AccountStore::open(&operator, None).unwrap().unwrap();
                push(&mut store, &operator, &new).unwrap();
                if is_deleted {
                    store.delete_one(&operator, &name, &deletion(&signer, &[1], 120)).unwrap();
                }
                assert_eq!(push(&mut store, &operator, &new), Ok(()), "a repetition is no error");
                let error = push(&mut store, &operator, &old).unwrap_err();
                let path = store.path(&name).unwrap();
                for part in ["T00:01:00Z", "T00:02:00Z", path.to_str().unwrap()] {
                    assert!(error.contains(part), "{error}");
                }
                store = AccountStore::open(&operator, Some(&store)).unwrap().unwrap();
                assert_eq!(store.token(&name), (!is_deleted).then(|| new.clone()));
                fs::write(path, &old).unwrap();
                store = AccountStore::open(&operator, Some(&store)).unwrap().unwrap();
                assert_eq!(store.token(&name), (!is_deleted).then(|| new.clone()));
                store = AccountStore::open(&operator, None).unwrap().unwrap();
                assert_eq!(store.token(&name).as_ref(), Some(&old));
            }
        }
    }

    #[test]
    fn a_lookup_in_progress_does_not_undo_a_push_or_a_deletion() {
        let home = tempfile::tempdir().unwrap();
        let signer = key(KeyPairType::Operator, 1);
        let deletion = AccountDeletion::Soft;
        let directory =
            AccountDirectory { path: home.path().into(), deletion, ..Default::default() };
        let operator = trusting(&signer, Resolver::Cache(directory));
        let mut store = AccountStore::open(&operator, None).unwrap().unwrap();
        let names = [1, 2].map(|number| key(KeyPairType::Account, number).public_key());
        let new = account(1, &signer, 2);
        store.update(&operator, decode(&new).unwrap(), &new, true).unwrap();
        let iss = signer.public_key();
        let claims = json!({"type": "generic", "version": 2, "accounts": [names[1]]});
        let request = sign(&signer, &json!({"iss": iss, "sub": iss, "iat": 2, "nats": claims}));
        store.delete(&operator, "", &request, &|_| true).unwrap();
        for old in [1, 2].map(|number| account(number, &signer, 1)) {
            store.save(&operator, decode(&old).unwrap(), &old, Origin::Copy).unwrap();
        }
        assert_eq!(names.map(|name| store.token(&name)), [Some(new), None]);
    }

    #[test]
    fn an_older_jwt_does_not_undo_a_revocation() {
        let home = tempfile::tempdir().unwrap();
        let signer = key(KeyPairType::Operator, 1);
        let directory = AccountDirectory { path: home.path().into(), ..Default::default() };
        let operator = trusting(&signer, Resolver::Full(directory));
        let name = key(KeyPairType::Account, 1).public_key();
        let claims = json!({"type": "account", "version": 2, "revocations": {"*": 5}});
        let iss = signer.public_key();
        let revoking = sign(&signer, &json!({"iss": iss, "sub": name, "iat": 5, "nats": claims}));
        let mut store = AccountStore::open(&operator, None).unwrap().unwrap();
        push(&mut store, &operator, &account(1, &signer, 5)).unwrap();
        assert_eq!(store.merge(&operator, &format!("{name}|{revoking}")), Ok(Outcome::Stored));
        for old in [4, 5].map(|time| account(1, &signer, time)) {
            store.merge(&operator, &format!("{name}|{old}")).unwrap();
            store.save(&operator, decode(&old).unwrap(), &old, Origin::Copy).unwrap();
            let preloading = OperatorOptions { preload: vec![old.clone()], ..operator.clone() };
            fs::remove_file(store.path(&name).unwrap()).unwrap();
            store = AccountStore::open(&preloading, Some(&store)).unwrap().unwrap();
            assert_eq!(fs::read_to_string(store.path(&name).unwrap()).unwrap(), revoking);
            fs::write(store.path(&name).unwrap(), &old).unwrap();
            assert_eq!(store.newer_file(&operator, &name), None);
            assert_eq!(store.token(&name).as_ref(), Some(&revoking));
        }
        assert_eq!(store.digest[..], Sha256::digest(&revoking)[..]);
    }

    #[test]
    fn a_cache_evicts_files_only_for_an_account_that_it_has_fetched() {
        let home = tempfile::tempdir().unwrap();
        let signer = key(KeyPairType::Operator, 1);
        for number in 1..=3 {
            let path = home.path().join(key(KeyPairType::Account, number).public_key() + ".jwt");
            fs::write(&path, account(number, &signer, 1)).unwrap();
            fs::File::open(path).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        }
        let directory = AccountDirectory {
            path: home.path().into(),
            accounts_max: Some(2),
            ttl: Some(Duration::from_secs(3600)),
            ..AccountDirectory::default()
        };
        let mut operator = trusting(&signer, Resolver::Cache(directory));
        operator.preload.push(account(4, &signer, 1));
        let mut store = AccountStore::open(&operator, None).unwrap().unwrap();
        let files = || fs::read_dir(home.path()).unwrap().count();
        assert_eq!((store.names().len(), files()), (4, 4));
        for (number, seconds_later, expected) in [(5, 0, 4), (6, 3601, 2)] {
            store.cached.iter_mut().for_each(|(at, _)| *at -= seconds_later);
            let text = account(number, &signer, 1);
            store.save(&operator, decode(&text).unwrap(), &text, Origin::Copy).unwrap();
            assert_eq!(files(), expected);
            assert!(store.has_file(&key(KeyPairType::Account, 4).public_key()), "it is preloaded");
        }
    }

    #[test]
    fn a_push_and_a_deletion_apply_to_a_file_that_is_not_loaded_yet() {
        let home = tempfile::tempdir().unwrap();
        let signer = key(KeyPairType::Operator, 1);
        let directory = AccountDirectory { path: home.path().into(), ..Default::default() };
        let operator = trusting(&signer, Resolver::Cache(directory));
        let mut store = AccountStore::open(&operator, None).unwrap().unwrap();
        let names = [1, 2].map(|number| key(KeyPairType::Account, number).public_key());
        for (name, number) in names.iter().zip(1..) {
            fs::write(store.path(name).unwrap(), account(number, &signer, 1)).unwrap();
            assert!(store.newer_file(&operator, name).is_some());
        }
        push(&mut store, &operator, &account(1, &signer, 2)).unwrap();
        store.delete_one(&operator, &names[1], &deletion(&signer, &[2], 1)).unwrap();
        assert!(names.iter().all(|name| store.newer_file(&operator, name).is_none()));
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
            resolver: Resolver::Full(directory.clone()),
            preload: vec![account(1, &ours, 5)],
            ..OperatorOptions::default()
        };
        let mut store = AccountStore::open(&options, None).unwrap().unwrap();
        let mut update = |text: &str| push(&mut store, &options, text);
        assert_eq!(update(&account(2, &ours, 5)), Ok(()));
        assert_eq!(update(&account(3, &ours, 5)), Err("jwt store is full".into()));
        let foreign = update(&account(2, &theirs, 9)).unwrap_err();
        assert_eq!(foreign, "Account JWT not signed by trusted operator");

        fs::write(directory.path.join("AB.jwt"), account(3, &ours, 5)).unwrap();
        fs::write(directory.path.join("notes.txt"), "x").unwrap();
        let mut again = AccountStore::open(&options, None).unwrap().unwrap();
        assert_eq!(again.digest, store.digest);
        let mut options = Options { operator: Some(options), ..Options::default() };
        let mut names = Vec::new();
        again.define_accounts(&mut options);
        names.extend(options.accounts.iter().map(|account| account.name.clone()));
        assert_eq!(names, again.accounts.keys().map(ToString::to_string).collect::<Vec<_>>());
        assert_eq!(names.len(), 2);
    }
}
