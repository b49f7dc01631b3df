//! Operator mode, in which JWTs define the accounts (`operator`, `resolver`, `resolver_preload`).
//!
//! An account JWT becomes an `AccountOptions` in two steps:
//!
//! 1. It is *checked* once: signatures, issuer and claims. The result is a `CheckedAccount`.
//! 2. It is *resolved* whenever the time or other accounts may have changed the outcome: whether
//!    the JWT is valid now, whether its activation tokens are, and whether its exporters still
//!    export what it imports.
//!
//! For example, an activation token expires at 12:00. The resolution at 11:00 enables the import
//! and sets `outdated_at` to 12:00. The server resolves again at that time, which removes the
//! import without verifying any signature again.
//!
//! An account with an invalid JWT does not stop the server. It is logged, and accepts no users.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::JwtAccount;
use ringmesh_auth::account::imports::{LatencyTracking, ResponsePolicy};
use ringmesh_auth::account::mapping::{Mapping, WeightedDestination};
use ringmesh_auth::account::{AccountLimits, MsgTrace, StorageLimits};
use ringmesh_auth::jwt::{self, Activation, Claims as _, Jwt, Operator, Signer, Validity};
use ringmesh_base::duration::quote;
use ringmesh_base::files::decode_text;
use ringmesh_base::subject;

use super::accounts::AccountOptions;
use super::accounts::imports::{Export, Import, Kind, link_some};
use super::authorization::lost::LostLogin;
use super::keys::{ConfigReader, decode};
use super::options::Options;
use super::resolver::Resolver;
use super::syntax::parser::Inputs;
use super::syntax::tree::{ConfigError, Node, Value};
use super::tls::{Side, TlsOptions};
use super::unsupported;

/// The raw operator mode keys.
#[derive(Debug, Default)]
pub(super) struct OperatorKeys {
    operators: Vec<Node>,
    /// Public keys of operators without their JWTs.
    trusted: Vec<Box<str>>,
    /// `resolver`, and where it is set.
    resolver: Option<(Node, Resolver)>,
    resolver_tls: Option<TlsOptions>,
    /// Accounts by name.
    preload: Vec<(String, Node)>,
    sentinel: Option<Node>,
    /// `resolver_pinned_accounts`, and where it is set.
    pinned: Option<(Node, BTreeSet<Box<str>>)>,
}

/// Unvalidated operator settings.
#[derive(Clone, Debug, Default)]
pub(super) struct OperatorSettings {
    options: OperatorOptions,
    /// The accounts of `resolver_preload`.
    accounts: Vec<AccountOptions>,
    /// Whether a resolver is required, and none is configured.
    lacks_resolver: bool,
    /// A deferred error, such as a failed server version assertion.
    error: Option<String>,
    /// The keys of the system accounts that the operators name.
    system_accounts: Vec<String>,
    /// Lines for the log.
    pub(super) notices: Vec<String>,
}

/// Operator mode options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperatorOptions {
    /// Those `signers` whose operator has `strict_signing_key_usage`. The accounts that they sign
    /// inherit that claim.
    pub strict_signers: BTreeSet<Box<str>>,
    /// The public keys that may sign accounts, with the validity period of their operator.
    pub signers: BTreeMap<Box<str>, Validity>,
    /// The source of account JWTs.
    pub resolver: Resolver,
    /// `resolver_tls`: for an account server with an `https` URL.
    pub resolver_tls: Option<TlsOptions>,
    /// The JWTs of the operators.
    pub operators: Vec<String>,
    /// The JWTs of `resolver_preload`. Their signatures have been verified.
    pub preload: Vec<String>,
    /// [`ResolvedAccounts::outdated_at`] of the accounts that are in force.
    pub outdated_at: Option<i64>,
    /// `default_sentinel`: the user JWT of clients that send none.
    pub sentinel: Option<Box<str>>,
    /// `resolver_pinned_accounts`: the only accounts, beside the system account, whose users may
    /// log in. Empty for all.
    pub pinned_accounts: BTreeSet<Box<str>>,
}

/// An account JWT after the checks that depend neither on the time nor on other accounts. These
/// checks verify signatures, which is slow, so they run once per JWT and not at every resolution.
#[derive(Clone, Debug)]
pub struct CheckedAccount {
    /// The account without its imports. An invalid one has no `jwt`.
    options: AccountOptions,
    /// The period in which the account is valid, or why it never is.
    validity: Result<Validity, String>,
    /// The activation token of each import, if it has one.
    activations: Vec<Option<Jwt<Activation>>>,
}

/// The accounts that a set of JWTs defines at one time.
#[derive(Debug, Default)]
pub struct ResolvedAccounts {
    /// One entry for each JWT. An invalid account has no users, imports or exports.
    pub accounts: Vec<AccountOptions>,
    /// Log lines about invalid accounts and imports.
    pub notices: Vec<String>,
    /// The Unix second at which a token becomes valid or expires, which outdates this result.
    pub outdated_at: Option<i64>,
    /// The index in `accounts`, by public key.
    pub positions: BTreeMap<String, usize>,
}

/// The state of one run of [`OperatorOptions::update`].
struct Resolution<'a> {
    system_account: &'a str,
    now: i64,
    result: &'a mut ResolvedAccounts,
}

impl ConfigReader {
    /// Parses an operator mode key. Returns `false` for other keys.
    pub(super) fn operator(&mut self, name: &str, node: &Node) -> bool {
        match name {
            "operator" | "operators" | "root" | "roots" | "root_operator" | "root_operators" => {
                match &node.value {
                    Value::Text(text) if text.is_empty() => {}
                    Value::Text(_) => self.operator.operators.push(node.clone()),
                    Value::Array(items) => self.operator.operators.extend(items.iter().cloned()),
                    _ => self.errors.push(
                        node.wrong_kind("error parsing operators: expected a string or a list"),
                    ),
                }
            }
            "trusted" | "trusted_keys" => {
                let nodes = node.items();
                let keys = nodes.iter().filter_map(|node| self.take(trusted_key(node)));
                self.operator.trusted = keys.collect();
            }
            "resolver" | "account_resolver" | "accounts_resolver" => {
                self.operator.resolver = self.resolver(node).map(|it| (node.clone(), it));
            }
            "resolver_tls" => self.operator.resolver_tls = self.tls(node, Side::Outbound),
            "default_sentinel" => self.operator.sentinel = Some(node.clone()),
            "resolver_pinned_accounts" => {
                let nodes = node.items();
                let keys = nodes.iter().filter_map(|node| self.take(pinned_key(node))).collect();
                self.operator.pinned = Some((node.clone(), keys));
            }
            "resolver_preload" => {
                if !matches!(node.value, Value::Map(_)) {
                    let text = "preload should be a map of account_public_key:account_jwt";
                    self.errors.push(node.error(text));
                }
                let entries = node.entries().into_iter();
                let entries = entries.map(|(name, entry)| (name.clone(), entry.clone()));
                self.operator.preload.extend(entries);
            }
            _ => return false,
        }
        true
    }

    /// Decodes the JWTs, after all keys are parsed.
    pub(super) fn load_jwts(&mut self, inputs: &Inputs<'_>) {
        let keys = std::mem::take(&mut self.operator);
        let sentinel = keys.sentinel.as_ref().and_then(|node| self.take(sentinel(node))).flatten();
        let (operators, texts): (Vec<Jwt<Operator>>, Vec<String>) =
            keys.operators.iter().filter_map(|node| self.take(operator(node, inputs))).unzip();
        let accounts: Vec<(&Node, Jwt<jwt::Account>)> = keys
            .preload
            .iter()
            .filter_map(|(name, node)| Some((node, self.take(account(name, node))?)))
            .collect();
        // The server is not in operator mode, so report any setting that only makes sense in that
        // mode.
        if keys.operators.is_empty() && keys.trusted.is_empty() {
            let unused = keys.unused_without_operator();
            self.lacks_operator = unused.is_some();
            // nats-server starts with this resolver, so a file with other logins may have one.
            if let Some((node, Resolver::Url(_))) = &keys.resolver {
                self.settings.lost_logins.push(LostLogin::of_resolver(node));
            }
            let sentinel = if sentinel.is_some() { keys.sentinel.as_ref() } else { None };
            let text = "default sentinel requires operators and accounts";
            return self.errors.extend(unused.or_else(|| sentinel.map(|node| node.error(text))));
        }
        let is_both = !keys.operators.is_empty() && !keys.trusted.is_empty();
        let conflict = "conflicting options for 'TrustedKeys' and 'TrustedOperators'";
        let named = operators.iter().map(|operator| operator.claims.system_account.to_string());
        let resolver = keys.resolver.map(|(_, it)| it).or_else(|| account_server(&operators));
        // nats-server starts with `trusted_keys` alone, although it then knows no account.
        let has_only_keys = resolver.is_none() && operators.is_empty() && accounts.is_empty();
        let strict =
            || operators.iter().filter(|operator| operator.claims.strict_signing_key_usage);
        let mut settings = OperatorSettings {
            lacks_resolver: resolver.is_none() && !has_only_keys,
            options: OperatorOptions {
                strict_signers: strict().flat_map(signers).map(|(key, _)| key).collect(),
                signers: operators
                    .iter()
                    .flat_map(signers)
                    .chain(keys.trusted.into_iter().map(|key| (key, Validity::default())))
                    .collect(),
                resolver: resolver.unwrap_or_default(),
                resolver_tls: keys.resolver_tls,
                operators: texts,
                sentinel,
                pinned_accounts: keys.pinned.map(|(_, keys)| keys).unwrap_or_default(),
                ..OperatorOptions::default()
            },
            error: is_both
                .then(|| conflict.to_owned())
                .or_else(|| operators.iter().find_map(version_error)),
            system_accounts: named.filter(|key| !key.is_empty()).collect(),
            notices: operators.iter().flat_map(log_lines).collect(),
            ..OperatorSettings::default()
        };
        if strict().any(|operator| operator.claims.signing_keys.contains(&operator.subject)) {
            let text = "With strict_signing_key_usage, an operator's own key signs no account, \
                        although it is listed as a signing key: use another signing key";
            settings.notices.push(text.into());
        }
        if has_only_keys {
            let text = "No resolver is configured for trusted_keys, so no user can log in";
            settings.notices.push(text.into());
        }
        let text = |node: &Node| match &node.value {
            Value::Text(text) => Some(text.clone()),
            _ => None,
        };
        settings.options.preload = accounts.iter().filter_map(|(node, _)| text(node)).collect();
        let system = &mut self.settings.system_account;
        *system = system.take().or_else(|| settings.system_accounts.first().cloned());
        // Only the memory resolver takes all its accounts from the configuration. Any other
        // resolver supplies the accounts itself.
        if settings.options.resolver == Resolver::Memory {
            let jwts = accounts.iter().map(|(_, jwt)| jwt);
            settings.define_accounts(jwts, system.as_deref().unwrap_or_default());
        }
        self.settings.operator = Some(settings);
    }
}

impl OperatorKeys {
    /// The error for a key that is set although there is no operator.
    fn unused_without_operator(&self) -> Option<ConfigError> {
        let no_effect = |key, node: &Node| {
            node.error(format!("{key} has no effect without an operator: name one"))
        };
        let preload = self.preload.first().map(|(_, node)| no_effect("resolver_preload", node));
        let pinned = self.pinned.as_ref().filter(|(_, keys)| !keys.is_empty());
        let pinned = pinned.map(|(node, _)| no_effect("resolver_pinned_accounts", node));
        let resolver = self.resolver.as_ref().filter(|(_, it)| it.directory().is_some());
        preload.or(pinned).or_else(|| resolver.map(|(node, _)| no_effect("resolver", node)))
    }
}

impl CheckedAccount {
    /// The accounts that this one imports from.
    pub fn exporters(&self) -> impl Iterator<Item = &str> {
        self.options
            .jwt
            .iter()
            .flat_map(|account| &account.jwt.claims.imports)
            .map(|import| &*import.account)
    }
}

impl OperatorOptions {
    /// Returns the accounts that the JWTs define at `now`, in Unix seconds.
    pub fn accounts<'a>(
        &self,
        checked: impl Iterator<Item = &'a CheckedAccount> + Clone,
        system_account: &str,
        now: i64,
    ) -> ResolvedAccounts {
        let mut resolved = ResolvedAccounts::default();
        self.update(&mut resolved, checked, system_account, now);
        resolved
    }

    /// Resolves the accounts in `checked`, adds them to `result` or replaces them there, and
    /// returns their indices. Other accounts are left as they are, so `checked` must also include
    /// every importer of an account whose JWT has changed.
    pub fn update<'a>(
        &self,
        result: &mut ResolvedAccounts,
        checked: impl Iterator<Item = &'a CheckedAccount> + Clone,
        system_account: &str,
        now: i64,
    ) -> Vec<usize> {
        let mut resolution = Resolution { system_account, now, result };
        let indices: Vec<usize> =
            checked.clone().map(|account| resolution.insert(account)).collect();
        // All accounts are inserted first, because activation tokens are checked against exporters.
        checked.zip(&indices).for_each(|(account, index)| resolution.activate(*index, account));
        let problems = link_some(&mut result.accounts, &result.positions, &indices).into_iter();
        result.notices.extend(problems.map(|(name, text)| format!("Account {name}: {text}")));
        indices
    }

    /// Checks an account's JWT for [`accounts`](Self::accounts).
    #[must_use]
    pub fn check_account(&self, jwt: &Jwt<jwt::Account>) -> CheckedAccount {
        let bare = || AccountOptions { name: jwt.subject.to_string(), ..Default::default() };
        let mut options = options_of(jwt).unwrap_or_else(|_| bare());
        let validity = self.check(jwt).and_then(|validity| {
            let mut jwt = jwt.clone();
            jwt.claims.strict_signing_key_usage |= self.strict_signers.contains(&jwt.issuer);
            // Keep the JWT even outside its validity period. A login checks the period itself, and
            // can then tell the client that the account has expired.
            options.jwt = Some(Arc::new(JwtAccount::new(jwt, validity)?));
            Ok(validity)
        });
        let activations = if validity.is_ok() {
            jwt.claims.imports.iter().map(|import| Jwt::decode_again(&import.token).ok()).collect()
        } else {
            Vec::new()
        };
        CheckedAccount { options, validity, activations }
    }

    /// What remains of a deleted account: an expired JWT, so that its clients get an expiry error.
    #[must_use]
    pub fn deleted_account(&self, mut jwt: Jwt<jwt::Account>) -> CheckedAccount {
        // Any time in the past will do.
        jwt.validity.expires_at = Some(1);
        let mut checked = self.check_account(&jwt);
        checked.options.jetstream = false;
        checked.options.is_deleted = true;
        checked
    }

    /// A system account without limits, for a full resolver that does not have the account's JWT
    /// yet. `key` is the account's public key.
    ///
    /// The account admits the users that were signed with `key` itself, so that such a user can
    /// push the JWT.
    #[must_use]
    pub fn bootstrap_account(&self, key: &str) -> Option<CheckedAccount> {
        // The JWT that we make up below has no signature. `check_account` only requires a trusted
        // issuer. The real JWT may turn out to be a strict operator's, so assume that it is.
        let issuer = self.strict_signers.iter().chain(self.signers.keys()).next()?;
        if !jwt::is_public_key(key, &['A']) {
            return None;
        }
        let limits = jwt::AccountLimits {
            subs: -1,
            payload: -1,
            conn: -1,
            leaf: -1,
            ..jwt::AccountLimits::default()
        };
        Some(self.check_account(&Jwt {
            issuer: issuer.clone(),
            subject: key.into(),
            audience: Box::default(),
            name: Box::default(),
            issued_at: 0,
            validity: Validity::default(),
            signature: Box::default(),
            claims: jwt::Account { limits, ..jwt::Account::default() },
        }))
    }

    /// Checks the issuer and the claims of an account's JWT. Returns the period in which both it
    /// and its operator are valid.
    ///
    /// # Errors
    /// The reason why the JWT is not valid at any time.
    pub fn check(&self, jwt: &Jwt<jwt::Account>) -> Result<Validity, String> {
        let operator =
            self.signers.get(&jwt.issuer).ok_or("Account JWT not signed by trusted operator")?;
        options_of(jwt)?;
        jwt::Account::validate(jwt).map_err(|error| format!("validation errors: [{error}]"))?;
        Ok(jwt.validity.intersect(*operator))
    }
}

impl Resolution<'_> {
    /// Stores an account without its imports. Returns its index.
    fn insert(&mut self, checked: &CheckedAccount) -> usize {
        let ResolvedAccounts { accounts, positions, .. } = self.result;
        let account = checked.options.clone();
        let index = *positions.entry(account.name.clone()).or_insert(accounts.len());
        match accounts.get_mut(index) {
            Some(earlier) => *earlier = account,
            None => accounts.push(account),
        }
        index
    }

    /// Gives the account at `index` its imports or, if the account is not valid now, removes its
    /// exports and records the reason.
    fn activate(&mut self, index: usize, checked: &CheckedAccount) {
        let mut account = std::mem::take(&mut self.result.accounts[index]);
        if let Err(reason) = self.enable(&mut account, checked) {
            account.exports.clear();
            self.result.notices.push(format!("Account {} is disabled: {reason}", account.name));
            account.problem = Some(reason);
        }
        self.result.accounts[index] = account;
    }

    /// Gives an account that is valid now its imports.
    fn enable(
        &mut self,
        account: &mut AccountOptions,
        checked: &CheckedAccount,
    ) -> Result<(), String> {
        let validity = checked.validity.clone()?;
        self.watch(validity);
        validity.check(self.now).map_err(|error| format!("account or operator {error}"))?;
        let imports = checked.options.jwt.iter().flat_map(|account| &account.jwt.claims.imports);
        for (claims, token) in imports.zip(&checked.activations) {
            let is_activated = token.as_ref().is_some_and(|token| self.is_activated(claims, token));
            account.imports.push(import(claims, is_activated));
        }
        if account.name == self.system_account {
            add_system_exports(&mut account.exports);
        }
        Ok(())
    }

    /// Makes sure that `outdated_at` is no later than the next time at which `validity` begins or
    /// ends.
    fn watch(&mut self, validity: Validity) {
        let next = validity.next_transition(self.now);
        self.result.outdated_at = self.result.outdated_at.into_iter().chain(next).min();
    }

    /// Whether an import's activation token is in force. If it is not, only that import is
    /// disabled. The exporter can revoke the token at any time, and must not be able to disable the
    /// whole importing account that way.
    fn is_activated(&mut self, import: &jwt::Import, token: &Jwt<Activation>) -> bool {
        self.watch(token.validity);
        let index = self.result.positions.get(&import.account);
        let exporter = index.and_then(|index| self.result.accounts[*index].jwt.as_ref());
        let Some(exporter) = exporter.map(|account| &account.jwt) else { return false };
        let revokes = |export: &jwt::Export| {
            export.r#type == import.r#type
                && export.revocations.contains(token)
                && subject::overlap(export.subject.as_bytes(), import.remote_subject().as_bytes())
        };
        if !matches!(exporter.signer_of(token), Some(Signer::Unscoped)) {
            self.result.notices.push(format!(
                "Account {}: the key {} cannot activate the import of {}: issue the token with an \
                 unscoped signing key of the exporter",
                token.subject,
                token.issuer,
                quote(import.remote_subject())
            ));
            return false;
        }
        token.validate(self.now).is_ok() && !exporter.claims.exports.iter().any(revokes)
    }
}

impl OperatorSettings {
    /// Resolves the accounts of the memory resolver.
    fn define_accounts<'a>(
        &mut self,
        jwts: impl Iterator<Item = &'a Jwt<jwt::Account>>,
        system_account: &str,
    ) {
        let checked: Vec<_> = jwts.map(|jwt| self.options.check_account(jwt)).collect();
        let now = jiff::Timestamp::now().as_second();
        let resolved = self.options.accounts(checked.iter(), system_account, now);
        self.accounts = resolved.accounts;
        self.options.outdated_at = resolved.outdated_at;
        self.notices.extend(resolved.notices);
    }

    /// Rejects options that conflict with operator mode, with nats-server's messages.
    pub(super) fn into_options(self, options: &mut Options) -> Result<(), String> {
        if self.lacks_resolver {
            return Err("operators require an account resolver to be configured: set resolver: \
                        MEMORY, and the accounts in resolver_preload"
                .into());
        }
        if !options.accounts.is_empty() {
            return Err("operators do not allow Accounts to be configured directly".into());
        }
        // A single user or token is harmless: clients still need a JWT.
        if options.users().next().is_some() {
            return Err("operators do not allow users to be configured directly".into());
        }
        if options.authorization.callout.is_some() {
            return Err(
                "operators do not allow authorization callouts to be configured directly".into()
            );
        }
        if options.no_auth_user.is_some() {
            return Err("no_auth_user not compatible with Trusted Operator".into());
        }
        let named = &self.system_accounts;
        if !named.is_empty() && !named.contains(&options.system_account) {
            return Err("system_account in config and operator JWT must be identical".into());
        }
        if matches!(self.options.resolver, Resolver::Url(_)) && !self.options.preload.is_empty() {
            let text = "resolver preloads only available for writeable resolver types";
            return Err(format!("{text} MEM/DIR/CACHE_DIR"));
        }
        if let Some(error) = self.error {
            return Err(error);
        }
        options.operator = Some(self.options);
        options.accounts = self.accounts;
        Ok(())
    }
}

/// The default resolver: the account server of the only operator.
fn account_server(operators: &[Jwt<Operator>]) -> Option<Resolver> {
    let [operator] = operators else { return None };
    let base = operator.claims.account_server_url.trim_end_matches('/');
    Resolver::of_url(&format!("{base}/accounts"))
}

/// Decodes an operator JWT, given inline or as a path.
fn operator(node: &Node, inputs: &Inputs<'_>) -> Result<(Jwt<Operator>, String), ConfigError> {
    let wrong = |reason: &str| node.error(format!("error parsing operator JWT: {reason}"));
    let Value::Text(text) = &node.value else { return Err(wrong("expected a text")) };
    // Every JWT starts with these characters, the base64 encoding of `{"` and a letter.
    let text = if text.starts_with("eyJ") {
        text.clone()
    } else {
        let bytes = (inputs.read_file)(text).map_err(|error| wrong(&error))?;
        // The file may also hold the operator's seed.
        jwt::undecorated(&decode_text(&bytes)).to_owned()
    };
    let jwt = Jwt::decode(&text).map_err(|error| wrong(&error.to_string()))?;
    Operator::validate(&jwt).map_err(|error| wrong(error.as_str()))?;
    Ok((jwt, text))
}

/// Reads the public key of an operator.
fn trusted_key(node: &Node) -> Result<Box<str>, ConfigError> {
    match &node.value {
        Value::Text(key) if jwt::is_public_key(key, &['O']) => Ok(key.as_str().into()),
        Value::Text(key) => {
            let key = quote(key);
            let text = format!("trust key {key} required to be a valid public operator nkey");
            Err(node.error(text))
        }
        _ => Err(node.wrong_kind("error parsing trusted: expected a string")),
    }
}

/// Reads a key of `resolver_pinned_accounts`.
fn pinned_key(node: &Node) -> Result<Box<str>, ConfigError> {
    let key: String = decode(node)?;
    if jwt::is_public_key(&key, &['A']) {
        return Ok(key.into());
    }
    let key = quote(&key);
    Err(node.error(format!("pinned account key {key} is not a valid public account nkey")))
}

/// Reads `default_sentinel`; `None` if it is empty. Clients do not have its private key, so it must
/// be a bearer token. If it may have been issued with a scoped signing key, that key's template
/// decides at each login whether it is a bearer token.
fn sentinel(node: &Node) -> Result<Option<Box<str>>, ConfigError> {
    let text: String = decode(node)?;
    if text.is_empty() {
        return Ok(None);
    }
    let user = Jwt::<jwt::User>::decode(&text);
    let user = user
        .map_err(|error| node.error(format!("default sentinel JWT not valid: {error}")))?
        .claims;
    let may_be_scoped = !user.issuer_account.is_empty() && user.rights == jwt::Rights::default();
    if !user.rights.bearer_token && !may_be_scoped {
        return Err(node.error("default sentinel must be a bearer token"));
    }
    Ok(Some(text.into()))
}

/// Adds the services through which an account monitors itself, unless an export covers them.
fn add_system_exports(exports: &mut Vec<Export>) {
    for subject in ["$SYS.REQ.ACCOUNT.*.CONNZ", "$SYS.REQ.ACCOUNT.*.STATZ"] {
        let covers = |export: &Export| {
            export.kind == Kind::Service
                && subject::covers(export.subject.as_bytes(), subject.as_bytes())
        };
        if !exports.iter().any(covers) {
            exports.push(export(&jwt::Export {
                subject: subject.into(),
                r#type: "service".into(),
                response_type: "stream".into(),
                account_token_position: 4,
                ..jwt::Export::default()
            }));
        }
    }
}

/// Reads the JWT of an account.
fn account(name: &str, node: &Node) -> Result<Jwt<jwt::Account>, ConfigError> {
    let Value::Text(text) = &node.value else {
        return Err(node.error("preload map value should be a string JWT"));
    };
    let jwt = Jwt::<jwt::Account>::decode(text)
        .map_err(|error| node.error(format!("invalid account JWT: {error}")))?;
    if *jwt.subject == *name {
        return Ok(jwt);
    }
    Err(node.error(format!("invalid account JWT: its subject is {}", jwt.subject)))
}

/// The keys that may sign an operator's accounts.
fn signers(operator: &Jwt<Operator>) -> impl Iterator<Item = (Box<str>, Validity)> {
    let keys = operator.claims.signing_keys.iter().chain([&operator.subject]);
    keys.filter(|key| !operator.claims.strict_signing_key_usage || **key != operator.subject)
        .map(|key| (key.clone(), operator.validity))
}

/// The startup log lines for an operator, in nats-server's format.
fn log_lines(operator: &Jwt<Operator>) -> [String; 4] {
    let time = |seconds| match jiff::Timestamp::from_second(seconds) {
        Ok(time) if seconds > 0 => time.strftime("%Y-%m-%d %H:%M:%S %z UTC").to_string(),
        Ok(_) | Err(_) => "Never".to_owned(),
    };
    [
        "Trusted Operators".to_owned(),
        format!("  Operator: {}", quote(&operator.name)),
        format!("  Issued  : {}", time(operator.issued_at)),
        format!("  Expires : {}", time(operator.validity.expires_at.unwrap_or_default())),
    ]
}

/// The error if the server is older than `assert_server_version`.
fn version_error(operator: &Jwt<Operator>) -> Option<String> {
    let wanted = &operator.claims.assert_server_version;
    let parts = |version: &str| -> Option<Vec<u32>> {
        version.trim_start_matches('v').split('.').map(|part| part.parse().ok()).collect()
    };
    if wanted.is_empty() {
        return None;
    }
    let Some(numbers) = parts(wanted).filter(|numbers| numbers.len() == 3) else {
        return Some(format!("operator {} expects version {wanted}", operator.subject));
    };
    let own = parts(ringmesh_proto::info::COMPATIBLE_VERSION)?;
    let mut pairs = ["major", "minor", "update"].into_iter().zip(numbers.into_iter().zip(own));
    let (part, (wanted, own)) = pairs.find(|(_, (wanted, own))| wanted != own)?;
    (wanted > own).then(|| {
        let operator = &operator.subject;
        format!(
            "operator {operator} expected {part} version {wanted} > server {part} version {own}"
        )
    })
}

/// The account without its users and imports.
fn options_of(jwt: &Jwt<jwt::Account>) -> Result<AccountOptions, String> {
    let claims = &jwt.claims;
    let exported = claims.exports.iter().map(|export| &export.subject);
    let imported = claims
        .imports
        .iter()
        .flat_map(|import| [&import.subject, &import.to, &import.local_subject]);
    let mapped = claims.mappings.values().flatten().map(|destination| &destination.subject);
    for subject in exported.chain(imported).chain(claims.mappings.keys()).chain(mapped) {
        unsupported::check_subject(subject)?;
    }
    let is_wrong = |export: &&jwt::Export| !subject::is_valid_filter(export.subject.as_bytes());
    if let Some(export) = claims.exports.iter().find(is_wrong) {
        return Err(format!("invalid subject {} in an export", quote(&export.subject)));
    }
    claims.exports.iter().try_for_each(|export| latency(export).map(drop))?;
    let mappings = claims.mappings.iter().map(|(source, all)| mapping(source, all));
    let mappings = mappings.collect::<Result<_, _>>();
    let jwt::AccountLimits { jetstream, tiered_limits, .. } = &claims.limits;
    let tiers = tiered_limits.iter().filter_map(|(name, limits)| {
        let replicas = name.strip_prefix('R')?.parse().ok()?;
        Some((replicas, storage_limits(limits)))
    });
    let has_any =
        |limits: &jwt::JetStreamLimits| limits.mem_storage != 0 || limits.disk_storage != 0;
    Ok(AccountOptions {
        name: jwt.subject.to_string(),
        jetstream: has_any(jetstream) || tiered_limits.values().any(has_any),
        storage: storage_limits(jetstream),
        tiers: tiers.collect(),
        limits: AccountLimits {
            // A negative limit means unlimited, and becomes `None`.
            connections: u32::try_from(claims.limits.conn).ok(),
            leafs: u32::try_from(claims.limits.leaf).ok(),
            ..AccountLimits::default()
        },
        mappings: mappings?,
        exports: claims.exports.iter().map(export).collect(),
        msg_trace: claims.trace.as_ref().and_then(msg_trace),
        ..AccountOptions::default()
    })
}

fn storage_limits(limits: &jwt::JetStreamLimits) -> StorageLimits {
    // For these limits, unlike the others, 0 means unlimited.
    let or_none = |limit: i64| if limit == 0 { -1 } else { limit };
    StorageLimits {
        max_memory: limits.mem_storage,
        max_storage: limits.disk_storage,
        max_streams: limits.streams,
        max_consumers: limits.consumer,
        max_ack_pending: or_none(limits.max_ack_pending),
        memory_max_stream_bytes: or_none(limits.mem_max_stream_bytes),
        storage_max_stream_bytes: or_none(limits.disk_max_stream_bytes),
        max_bytes_required: limits.max_bytes_required,
    }
}

fn msg_trace(claims: &jwt::Trace) -> Option<MsgTrace> {
    let sampling = if claims.sampling == 0 { 100 } else { claims.sampling.min(100) };
    let is_usable = subject::is_valid_literal(claims.dest.as_bytes());
    is_usable.then(|| MsgTrace { dest: claims.dest.clone(), sampling })
}

fn mapping(source: &str, all: &[jwt::Destination]) -> Result<Mapping, String> {
    let wrong = |reason: &str| format!("Error adding mapping for {} : {reason}", quote(source));
    if !subject::is_valid_filter(source.as_bytes()) {
        return Err(wrong("invalid subject"));
    }
    let to = |destination: &jwt::Destination| WeightedDestination {
        subject: destination.subject.clone(),
        weight: if destination.weight == 0 { 100 } else { destination.weight },
        cluster: destination.cluster.clone(),
    };
    let all: Vec<WeightedDestination> = all.iter().map(to).collect();
    Mapping::new(source, &all).map_err(|reason| wrong(&reason))
}

fn export(claims: &jwt::Export) -> Export {
    let threshold = u64::try_from(claims.response_threshold).ok().filter(|nanos| *nanos > 0);
    Export {
        kind: Kind::of(&claims.r#type),
        subject: claims.subject.clone(),
        accounts: Vec::new(),
        needs_token: claims.token_req,
        token_position: Some(claims.account_token_position).filter(|position| *position > 0),
        allow_trace: claims.allow_trace,
        latency: latency(claims).ok().flatten().map(Arc::new),
        responses: ResponsePolicy {
            is_streamed: ["stream", "chunked"].contains(&&*claims.response_type.to_lowercase()),
            threshold: threshold
                .map_or_else(|| ResponsePolicy::default().threshold, Duration::from_nanos),
        },
    }
}

/// As in nats-server, only services with single responses are measured.
fn latency(claims: &jwt::Export) -> Result<Option<LatencyTracking>, String> {
    let latency = &claims.service_latency;
    if latency.is_null() {
        return Ok(None);
    }
    let sampling = latency["sampling"].as_i64().filter(|percent| *percent != 0);
    let tracking = LatencyTracking::new(latency["results"].as_str().unwrap_or_default(), sampling);
    let tracking = tracking.map_err(|reason| format!("service latency: {reason}"))?;
    let is_single = ["", "singleton"].contains(&&*claims.response_type.to_lowercase());
    Ok((is_single && Kind::of(&claims.r#type) == Kind::Service).then_some(tracking))
}

/// An import with its remote and local subjects.
fn import(claims: &jwt::Import, is_activated: bool) -> Import {
    let jwt::Import { subject, to, local_subject, .. } = claims;
    let kind = Kind::of(&claims.r#type);
    // `local_subject` wins if it is set. The older field `to` depends on the kind. For a stream it
    // is a prefix: `to: a` imports `b` as `a.b`. For a service it is the exporter's subject, and
    // `subject` is then the local subject.
    let local = match (kind, &**local_subject, &**to) {
        (Kind::Stream, "", "") | (Kind::Service, "", _) => subject.clone(),
        (Kind::Stream, "", prefix) => format!("{}.{subject}", prefix.trim_end_matches('.')),
        (_, local, _) => local.to_owned(),
    };
    Import {
        kind,
        account: claims.account.clone(),
        subject: claims.remote_subject().to_owned(),
        local,
        has_wildcard_prefix: kind == Kind::Stream && subject::has_wildcard(to.as_bytes()),
        shares_client_info: claims.share,
        allow_trace: claims.allow_trace,
        is_activated,
    }
}
