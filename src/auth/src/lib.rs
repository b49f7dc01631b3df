//! Authentication, accounts and permissions: who a peer is, and what it may do.
//!
//! The crate makes decisions and leaves the networking to its callers. It builds on `base`, `proto`
//! and the certificates of `transport`. `config` and `server` construct its types from the
//! configuration, `shard` and `mesh` authenticate connections with them, and `routing` applies the
//! permissions to each delivery.
//!
//! # Logging in
//!
//! [`Authenticator::check`] turns [`Credentials`] into a [`Verdict`]. Each listener has its own
//! authenticator. An accepted peer gets an [`Identity`]: its account, permissions, limits and
//! expiry.
//!
//! A plaintext secret is compared at once. Checking a bcrypt hash takes about 100 ms and would
//! stall the shard. The verdict is then a [`HashJob`], which the caller runs on a worker thread.
//! After a reload, the caller [rechecks](Authenticator::recheck) every client against the new
//! authenticator. The caller also enforces the authentication timeout.
//!
//! # Modules
//!
//! | item | contents |
//! |---|---|
//! | [`account`] | the account table, with each account's limits, imports and mappings |
//! | [`permissions`] | publish and subscribe rules, and on whose authority a message is sent |
//! | [`jwt`], [`Trust`] | operator mode: decoding JWTs, and admitting users by them |
//! | [`callout`] | authentication by an external service |
//! | [`UserKey`] | the credentials with which this server logs in to another |
//!
//! # Invariants
//!
//! - Secrets are compared in constant time and never logged.
//! - An account keeps its id for the life of the process, across reloads.
//! - A message that a rule denies never reaches the user, whatever wildcard or queue group it has
//!   subscribed with.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

pub mod account;
pub mod callout;
mod certificate;
mod connect_times;
mod connection_types;
pub mod jwt;
mod nkey;
mod operator;
pub mod permissions;
mod rate_limit;
mod template;
mod user_file;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use nkeys::KeyPair;
use ringmesh_base::ids::AccountId;
use ringmesh_ring::WallTime;
use ringmesh_transport::tls::VerifiedCertificate;
use smart_default::SmartDefault;
use subtle::ConstantTimeEq;

use crate::permissions::Permissions;
use callout::{Delegation, Role};
pub use certificate::{CertificateError, CertificatePolicy};
pub use connection_types::ConnectionTypes;
pub use nkey::{SignatureError, is_public_user_key, nonce};
pub use operator::{JwtAccount, JwtRejection, Trust};
pub use rate_limit::RateLimit;
pub use user_file::{NoUserKey, UserKey};

/// How clients authenticate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthConfig {
    /// The required credentials.
    pub method: AuthMethod,
    /// The user that a client without any credentials becomes: one of [`AuthMethod::Users`], with
    /// a plaintext password. It has no effect with the other methods.
    pub no_auth_user: Option<String>,
    /// Admit clients whose CONNECT has no credentials to the global account. Set when only the
    /// system account has users.
    pub allows_anonymous: bool,
    /// Permissions of clients that are not in a user list.
    pub permissions: Option<Arc<Permissions>>,
    /// The authentication timeout.
    pub timeout: Duration,
}

/// An authentication method.
#[derive(Clone, Default, PartialEq, Eq, derive_more::Debug)]
pub enum AuthMethod {
    /// No authentication.
    #[default]
    None,
    /// A single user. An empty name disables authentication.
    User(User),
    /// A plaintext or bcrypt token. An empty token disables authentication.
    #[debug("Token")]
    Token(String),
    /// A user list. An empty list has no user that could log in.
    Users(Vec<User>),
    /// Operator mode: a user JWT, signed by one of the accounts that the `Trust` lists.
    #[debug("Jwts")]
    Jwts(Trust),
}

/// A configured user.
#[derive(Clone, Default, PartialEq, Eq, derive_more::Debug)]
#[debug("User {{ name: {name:?}, .. }}")] // Omits the secrets.
pub struct User {
    /// The case-sensitive name, or the public nkey.
    pub name: String,
    /// The user signs the nonce, and has no password.
    pub has_nkey: bool,
    /// The password in plaintext, or its bcrypt hash. If it is empty, the client must send no
    /// password.
    pub password: String,
    /// The account that the user belongs to.
    pub account: AccountId,
    /// The user's permissions; `None` allows everything.
    pub permissions: Option<Arc<Permissions>>,
    /// The allowed connection types.
    pub connection_types: ConnectionTypes,
    /// A certificate is the user's only credential, so its name alone never logs it in.
    pub needs_certificate: bool,
    /// What each of the user's connections may publish.
    pub rate_limit: RateLimit,
}

/// The credentials of a connection, from CONNECT and from TLS. An empty string counts as absent.
///
/// The default is a TCP client without credentials.
#[derive(Clone, Copy, SmartDefault, derive_more::Debug)]
#[debug("Credentials {{ user: {user:?}, .. }}")] // Omits the secrets.
pub struct Credentials<'a> {
    /// `user`
    pub user: Option<&'a str>,
    /// `pass`
    pub pass: Option<&'a str>,
    /// `auth_token`
    pub token: Option<&'a str>,
    /// `nkey`
    pub nkey: Option<&'a str>,
    /// `sig`
    pub signature: Option<&'a str>,
    /// `jwt`
    pub jwt: Option<&'a str>,
    /// The client certificate, if the listener trusts it.
    pub certificate: Option<VerifiedCertificate<'a>>,
    /// The nonce sent in INFO.
    pub nonce: Option<&'a str>,
    /// The kind of the client's connection.
    #[default(ConnectionTypes::STANDARD)]
    pub connection: ConnectionTypes,
    /// The client's address.
    #[default(IpAddr::V4(Ipv4Addr::UNSPECIFIED))]
    pub address: IpAddr,
    /// The current time.
    #[default(WallTime::UNIX_EPOCH)]
    pub now: WallTime,
}

/// An authenticated identity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The user name; `None` for anonymous and token clients.
    pub user: Option<Box<str>>,
    /// The name in the user's JWT; empty without one.
    pub display_name: Box<str>,
    /// The account that the user belongs to.
    pub account: AccountId,
    /// The tags in the user's JWT.
    pub tags: Vec<Box<str>>,
    /// The key that has signed the user's JWT, if it has one.
    pub issuer: Option<Box<str>>,
    /// The user's permissions; `None` allows everything.
    pub permissions: Option<Arc<Permissions>>,
    /// The permissions lack an allow entry whose template could not be expanded for this user.
    pub has_dropped_allow_entry: bool,
    /// User and account limits, in addition to the server's.
    pub limits: SessionLimits,
    /// When the authentication expires.
    pub expiry: Option<Expiry>,
}

/// Connection limits from the user or account.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SessionLimits {
    /// Maximum payload in bytes.
    pub payload: Option<u32>,
    /// Maximum subscriptions.
    pub subscriptions: Option<u32>,
    /// Maximum publish rate.
    pub rate: RateLimit,
}

impl SessionLimits {
    /// The lower of each limit.
    #[must_use]
    pub fn min(self, other: Self) -> Self {
        let lower = |one: Option<u32>, other| one.into_iter().chain(other).min();
        Self {
            payload: lower(self.payload, other.payload),
            subscriptions: lower(self.subscriptions, other.subscriptions),
            rate: self.rate.min(other.rate),
        }
    }

    /// Whether the publish rate is the only limit that differs. A peer is never told its rate
    /// limit, so such a change needs no new handshake.
    #[must_use]
    pub fn differs_only_in_rate(self, other: Self) -> bool {
        self != other && Self { rate: other.rate, ..self } == other
    }
}

/// The expiry of a client's authentication.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expiry {
    /// The expiry time.
    pub at: WallTime,
    /// The account expires, rather than the user.
    pub is_account: bool,
    /// When the user expires, even if the account does so first.
    pub user_at: Option<WallTime>,
}

/// The credentials that a client has presented, kept so that it can be checked again after a
/// reload.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Login {
    /// `user`
    pub user: Option<Box<str>>,
    /// `pass`
    pub pass: Option<Box<str>>,
    /// `auth_token`
    pub token: Option<Box<str>>,
    /// `nkey`
    pub nkey: Option<Box<str>>,
    /// `sig`
    pub signature: Option<Box<str>>,
    /// `jwt`, in operator mode
    pub jwt: Option<Box<str>>,
    /// The user JWT that an auth callout has issued for these credentials, in operator mode. It
    /// decides the client's rights, whereas `jwt` only leads to the service.
    pub issued_jwt: Option<Box<str>>,
    /// Whether a JWT that an auth callout has issued for these credentials has named the user.
    pub is_named_by_callout: bool,
}

/// The result of authentication.
#[derive(Debug)]
pub enum Verdict {
    /// Authenticated.
    Accepted(Identity),
    /// Invalid credentials.
    Rejected,
    /// Rejected because of the nonce signature.
    Unsigned(SignatureError),
    /// Rejected because of the JWT.
    Untrusted(JwtRejection),
    /// Rejected because of the certificate.
    Uncertified(CertificateError),
    /// Pending a bcrypt comparison, which must not run on a shard.
    Hash(HashJob),
}

/// The result of reauthenticating a client after a reload.
#[derive(Debug)]
pub enum Recheck {
    /// Nothing that affects the client has changed.
    Unchanged,
    /// The credentials are still valid, possibly with new permissions.
    Valid(Identity),
    /// The user is no longer in this account, or must now log in differently, for example with a
    /// certificate. Reconnecting may succeed.
    Moved,
    /// The credentials are no longer valid.
    Invalid,
    /// The user JWT was revoked.
    Revoked,
    /// The user or account JWT has expired.
    Expired {
        /// The account JWT expired.
        is_account: bool,
    },
    /// Pending a bcrypt comparison.
    Hash(HashJob),
}

/// A bcrypt secret to compare.
#[derive(Clone, derive_more::Debug)]
#[debug("HashJob {{ identity: {identity:?}, .. }}")] // Omits the secrets.
pub struct HashJob {
    hash: Arc<str>,
    secret: Box<str>,
    identity: Identity,
}

/// Checks the credentials of the clients of one listener.
pub struct Authenticator {
    rule: Rule,
    certificates: CertificatePolicy,
    /// Whether any user logs in with an nkey.
    has_nkeys: bool,
    /// The identity of a client without credentials.
    anonymous: Option<Anonymous>,
    /// Permissions of clients that are not in a user list.
    permissions: Option<Arc<Permissions>>,
    timeout: Duration,
    /// Which clients must be authorized by an auth callout service.
    delegation: Option<Delegation>,
}

impl Authenticator {
    /// Expects a validated configuration: names are unique and `no_auth_user` exists.
    #[must_use]
    pub fn new(config: AuthConfig) -> Self {
        let rule = Rule::new(config.method);
        let anonymous = match (&rule, config.no_auth_user) {
            (Rule::Users(_), Some(name)) => Some(Anonymous::User(name.into())),
            (Rule::Users(_), None) if config.allows_anonymous => Some(Anonymous::Global),
            (Rule::None | Rule::User(..) | Rule::Token(_) | Rule::Jwts(_), _) | (_, None) => None,
        };
        let has_nkeys = matches!(&rule, Rule::Users(users) if users.values().any(Entry::has_nkey));
        let AuthConfig { permissions, timeout, .. } = config;
        let certificates = CertificatePolicy::default();
        Self { rule, certificates, has_nkeys, anonymous, permissions, timeout, delegation: None }
    }

    /// Sets which clients must be authorized by an auth callout service.
    #[must_use]
    pub fn delegating(self, delegation: Option<Delegation>) -> Self {
        Self { delegation, ..self }
    }

    /// Which clients must be authorized by an auth callout service.
    #[must_use]
    pub const fn delegation(&self) -> Option<&Delegation> {
        self.delegation.as_ref()
    }

    /// The account whose callout service must authorize this client, if any. As in nats-server,
    /// unknown and rejected users go to the callout too. In operator mode, only a client with a
    /// valid JWT goes to a callout, and that is its own account's service.
    #[must_use]
    pub fn callout_account(
        &self,
        presented: &Credentials<'_>,
        verdict: &Verdict,
    ) -> Option<AccountId> {
        if let (Rule::Jwts(trust), Verdict::Accepted(identity)) = (&self.rule, verdict) {
            return trust.delegates(identity).then_some(identity.account);
        }
        let delegation = self.delegation.as_ref()?;
        self.is_delegated(delegation, presented, verdict).then_some(delegation.account)
    }

    /// Whether a reload asks the callout service again about a client that the service has
    /// admitted, instead of closing the client. It does so only in operator mode.
    ///
    /// The request repeats the credentials of the login. If those were good for one use, the
    /// service may take the repetition for theft and block the user. Services are written for
    /// nats-server, so we repeat only the credentials that nats-server repeats.
    #[must_use]
    pub fn repeats_callout(&self, client: &callout::CalloutClient) -> bool {
        let Rule::Jwts(trust) = &self.rule else { return false };
        let Login { pass, token, is_named_by_callout, .. } = &client.login;
        // nats-server forgets a client's token when the service names the user. Unless there is a
        // password too, as with MQTT, the service could then only refuse the client.
        let has = |secret: &Option<Box<str>>| secret.as_ref().is_some_and(|text| !text.is_empty());
        if *is_named_by_callout && has(token) && !has(pass) {
            return false;
        }
        // nats-server also forgets the JWT that has led to the service, unless that JWT is an MQTT
        // client's password.
        trust.sentinel.is_some()
            || [ConnectionTypes::MQTT, ConnectionTypes::MQTT_WS].contains(&client.connection)
    }

    /// The account that the resolver should look up before we reject this client, because its JWT
    /// is unknown or out of date here.
    #[must_use]
    pub fn account_to_look_up(
        &self,
        presented: &Credentials<'_>,
        verdict: &Verdict,
    ) -> Option<Box<str>> {
        let (Rule::Jwts(trust), Verdict::Untrusted(reason)) = (&self.rule, verdict) else {
            return None;
        };
        trust.account_to_look_up(presented.jwt?, reason)
    }

    /// Authenticates with a callout-issued JWT whose signature is already verified.
    #[must_use]
    pub fn check_signed(&self, presented: &Credentials<'_>) -> Verdict {
        match &self.rule {
            Rule::Jwts(trust) => {
                trust.admit(presented).map_or_else(Verdict::Untrusted, Verdict::Accepted)
            }
            Rule::None | Rule::User(..) | Rule::Token(_) | Rule::Users(_) => Verdict::Rejected,
        }
    }

    /// Whether the callout service decides on this client, in place of our own `verdict`.
    fn is_delegated(
        &self,
        delegation: &Delegation,
        presented: &Credentials<'_>,
        verdict: &Verdict,
    ) -> bool {
        let is_exempt = |name: &str| delegation.role_of(name) == Role::Service;
        if self.known_user(presented).is_some_and(is_exempt) {
            return false;
        }
        match verdict {
            Verdict::Accepted(identity) => {
                // A client goes to the callout only if `allowed_accounts` covers its account. A
                // leaf node goes there whatever its account.
                [ConnectionTypes::LEAFNODE, ConnectionTypes::LEAFNODE_WS]
                    .contains(&presented.connection)
                    || delegation.covers(identity.account)
            }
            // If the callout covers the user's account, the service decides, and we need not check
            // the hash.
            Verdict::Hash(job) => delegation.covers(job.identity.account),
            Verdict::Rejected
            | Verdict::Unsigned(_)
            | Verdict::Untrusted(_)
            | Verdict::Uncertified(CertificateError::UnknownUser) => true,
            // The service cannot overrule the listener's demand for a trusted certificate.
            Verdict::Uncertified(CertificateError::Missing) => false,
        }
    }

    /// The credentials of the `no_auth_user`, if a client becomes that user because it has
    /// presented none. On a listener that maps certificates, no client does.
    #[must_use]
    pub fn implied_credentials(&self, presented: &Credentials<'_>) -> Option<Credentials<'_>> {
        let Some(Anonymous::User(name)) = &self.anonymous else { return None };
        let is_anonymous = presented.is_empty()
            && self.key_of(presented).is_none()
            && !self.maps_certificate(presented);
        is_anonymous.then(|| self.credentials_of(name))
    }

    /// The configured user that the client claims to be.
    fn known_user<'a>(&'a self, presented: &Credentials<'a>) -> Option<&'a str> {
        if let Some(user) = self.certificate_user(presented).ok()? {
            return Some(user);
        }
        let name = match (self.key_of(presented), &self.anonymous) {
            (Some(key), _) => key,
            (None, Some(Anonymous::User(name))) if presented.is_empty() => name,
            (None, _) => presented.user?,
        };
        let is_only = matches!(&self.rule, Rule::User(only, _) if **only == *name);
        (is_only || self.rule.user(name).is_some()).then_some(name)
    }

    /// Whether clients must authenticate within the [`timeout`](Self::timeout).
    #[must_use]
    pub fn required(&self) -> bool {
        !matches!(self.rule, Rule::None) || self.delegation.is_some()
    }

    /// Whether the first operation must be CONNECT (`auth_required` in INFO). Otherwise a client
    /// that omits it is checked with empty credentials.
    #[must_use]
    pub fn connect_required(&self) -> bool {
        self.required() && matches!(self.anonymous, None | Some(Anonymous::Global))
    }

    /// Whether INFO has a nonce for clients to sign.
    #[must_use]
    pub fn wants_nonce(&self) -> bool {
        self.has_nkeys || self.wants_jwt()
    }

    /// Whether clients authenticate by JWT. Otherwise their JWTs are ignored.
    #[must_use]
    pub const fn wants_jwt(&self) -> bool {
        matches!(self.rule, Rule::Jwts(_))
    }

    /// The JWT that a client logs in with: its own, or else `default_sentinel`.
    ///
    /// `None` outside operator mode. A client that has a JWT sends it to every server, so a server
    /// that does not use JWTs must ignore it.
    #[must_use]
    pub fn login_jwt(&self, presented: Option<Box<str>>) -> Option<Box<str>> {
        let Rule::Jwts(trust) = &self.rule else { return None };
        trust.or_sentinel(presented)
    }

    /// The authentication timeout.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Whether a configured user may publish to a subject in an account. `None` if the
    /// configuration lists no user of that name.
    #[must_use]
    pub fn user_may_publish(&self, user: &str, account: AccountId, subject: &[u8]) -> Option<bool> {
        let Rule::Users(users) = &self.rule else { return None };
        let entry = users.get(user)?;
        let is_permitted =
            entry.permissions.as_ref().is_none_or(|permissions| permissions.may_publish(subject));
        Some(entry.account == account && is_permitted)
    }

    /// Checks a client again after a reload. `earlier` is the previous authenticator, which
    /// admitted the client to `account`.
    ///
    /// As in nats-server, a named user stays connected only if it is in [`AuthMethod::Users`], or
    /// is the single user that replaces the list. A reload without authentication changes
    /// disconnects no one. If the client's certificate has selected its user, the caller must pass
    /// that user as `credentials.user`.
    #[must_use]
    pub fn recheck(
        &self,
        earlier: &Self,
        credentials: &Credentials<'_>,
        account: AccountId,
    ) -> Recheck {
        // The client logged in under another certificate policy, so it has to connect again.
        if (self.certificates.is_required && !earlier.certificates.is_required)
            || self.maps_certificate(credentials) != earlier.maps_certificate(credentials)
        {
            return Recheck::Moved;
        }
        if let (Rule::Jwts(now), Rule::Jwts(before)) = (&self.rule, &earlier.rule) {
            return now.recheck(before, credentials, account);
        }
        // A client without credentials is rechecked as the user that it became under the earlier
        // configuration.
        let is_anonymous = credentials.is_empty() && earlier.key_of(credentials).is_none();
        let credentials = match &earlier.anonymous {
            Some(Anonymous::User(name)) if is_anonymous => {
                let Credentials { connection, certificate, .. } = *credentials;
                Credentials { connection, certificate, ..earlier.credentials_of(name) }
            }
            Some(Anonymous::Global) if is_anonymous => {
                let same = matches!(self.anonymous, Some(Anonymous::Global));
                return if same { self.keep(earlier, "") } else { Recheck::Moved };
            }
            Some(Anonymous::User(_) | Anonymous::Global) | None => *credentials,
        };
        let name = earlier.key_of(&credentials).or(credentials.user).unwrap_or_default();
        let kind = credentials.connection;
        let is_allowed = self.rule.user(name).is_none_or(|entry| entry.connections.allow(kind));
        // The secret that the client has proved is still the right one, so skip the check, which
        // may cost a bcrypt comparison.
        if is_allowed && self.rule.requires_same_credentials(&earlier.rule, name) {
            return self.keep(earlier, name);
        }
        // A named user must still be in a user list, with the same account. The exception is a
        // reload that replaces the list with a single user, against whom `check` then tests the
        // client.
        let is_only_user = matches!((&self.rule, &earlier.rule), (Rule::User(..), Rule::Users(_)));
        if !name.is_empty() && !is_only_user && !self.rule.has_user(name, account) {
            return Recheck::Moved;
        }
        match self.check(&credentials) {
            Verdict::Accepted(identity) if identity.account == account => Recheck::Valid(identity),
            Verdict::Accepted(_) => Recheck::Moved,
            Verdict::Rejected
            | Verdict::Unsigned(_)
            | Verdict::Untrusted(_)
            | Verdict::Uncertified(_) => Recheck::Invalid,
            Verdict::Hash(job) => Recheck::Hash(job),
        }
    }

    /// The result for a client whose credentials the reload has not affected. Its permissions or
    /// limits may still have changed.
    fn keep(&self, earlier: &Self, name: &str) -> Recheck {
        let now = self.identity(name);
        let before = earlier.identity(name);
        if now.permissions == before.permissions && now.limits == before.limits {
            return Recheck::Unchanged;
        }
        Recheck::Valid(now)
    }

    /// The identity of a client that has logged in as this user.
    fn identity(&self, name: &str) -> Identity {
        match &self.rule {
            Rule::Users(users) => match users.get_key_value(name) {
                Some((name, entry)) => entry.identity(name),
                None => self.default_identity(),
            },
            Rule::User(name, _) => Identity { user: Some(name.clone()), ..self.default_identity() },
            Rule::None | Rule::Token(_) | Rule::Jwts(_) => self.default_identity(),
        }
    }

    /// The identity of a client that is not in a user list.
    fn default_identity(&self) -> Identity {
        Identity { permissions: self.permissions.clone(), ..Identity::default() }
    }

    /// The implicit credentials of the `no_auth_user`, with its configured password.
    fn credentials_of<'a>(&'a self, name: &'a str) -> Credentials<'a> {
        let named = Credentials { user: Some(name), ..Credentials::default() };
        match self.rule.user(name).map(|entry| &entry.secret) {
            Some(Secret::Plaintext(password)) => Credentials { pass: Some(password), ..named },
            Some(Secret::Nkey(_)) => Credentials { nkey: Some(name), ..Credentials::default() },
            Some(Secret::Bcrypt(_)) | None => named,
        }
    }

    /// The client's nkey. It is ignored unless some user has one.
    fn key_of<'a>(&self, credentials: &Credentials<'a>) -> Option<&'a str> {
        credentials.nkey.filter(|key| !key.is_empty() && self.has_nkeys)
    }

    /// Whether a client may omit CONNECT. As in nats-server, that requires a `no_auth_user` that is
    /// not an nkey. The client is still subject to [`check`](Self::check).
    #[must_use]
    pub fn allows_implicit_login(&self, connection: ConnectionTypes) -> bool {
        match &self.anonymous {
            Some(Anonymous::User(name)) if self.rule.user(name).is_some_and(Entry::has_nkey) => {
                false
            }
            Some(anonymous) => matches!(self.admit(anonymous, connection), Verdict::Accepted(_)),
            None => matches!(self.rule, Rule::None),
        }
    }

    /// Authenticates a client.
    #[must_use]
    pub fn check(&self, credentials: &Credentials<'_>) -> Verdict {
        let password = credentials.pass.unwrap_or_default();
        match self.certificate_user(credentials) {
            Err(error) => return Verdict::Uncertified(error),
            // If the certificate maps to a user that has a password, the client needs both.
            Ok(Some(name)) => {
                let check = |entry: &Entry| entry.secret.check(password, entry.identity(name));
                return self.rule.user(name).map_or(Verdict::Rejected, check);
            }
            Ok(None) => {}
        }
        if let Some(key) = self.key_of(credentials) {
            return self.check_signature(key, credentials);
        }
        let name = credentials.user.unwrap_or_default();
        if let Some(anonymous) = &self.anonymous
            && credentials.is_empty()
        {
            return self.admit(anonymous, credentials.connection);
        }
        match &self.rule {
            Rule::None => Verdict::Accepted(self.default_identity()),
            Rule::User(only, secret) if **only == *name => {
                secret.check(password, self.identity(name))
            }
            Rule::User(..) => Verdict::Rejected,
            Rule::Token(secret) => {
                secret.check(credentials.token.unwrap_or_default(), self.default_identity())
            }
            Rule::Jwts(trust) => {
                trust.check(credentials).map_or_else(Verdict::Untrusted, Verdict::Accepted)
            }
            Rule::Users(users) => match users.get(name) {
                Some(entry) if !entry.connections.allow(credentials.connection) => {
                    Verdict::Rejected
                }
                Some(entry) if entry.needs_certificate => {
                    Verdict::Unsigned(SignatureError::NoCertificate)
                }
                Some(entry) => entry.secret.check(password, entry.identity(name)),
                None => Verdict::Rejected,
            },
        }
    }

    /// Authenticates by nkey, ignoring any user name.
    fn check_signature(&self, name: &str, credentials: &Credentials<'_>) -> Verdict {
        let entry = self.rule.user(name);
        let entry = entry.filter(|entry| entry.connections.allow(credentials.connection));
        let Some((entry, Secret::Nkey(key))) = entry.map(|entry| (entry, &entry.secret)) else {
            return Verdict::Rejected;
        };
        // As in nats-server, the `no_auth_user` needs no signature.
        if matches!(&self.anonymous, Some(Anonymous::User(open)) if **open == *name) {
            return Verdict::Accepted(entry.identity(name));
        }
        match nkey::verify(key, credentials.nonce, credentials.signature) {
            Ok(()) => Verdict::Accepted(entry.identity(name)),
            Err(error) => Verdict::Unsigned(error),
        }
    }

    /// Admits a client without credentials. A `no_auth_user` with a bcrypt password never matches
    /// in nats-server, so it is rejected here too.
    fn admit(&self, anonymous: &Anonymous, connection: ConnectionTypes) -> Verdict {
        match anonymous {
            Anonymous::Global => Verdict::Accepted(self.default_identity()),
            Anonymous::User(name) => match self.rule.user(name) {
                Some(entry)
                    if entry.connections.allow(connection)
                        && !matches!(entry.secret, Secret::Bcrypt(_)) =>
                {
                    Verdict::Accepted(entry.identity(name))
                }
                Some(_) | None => Verdict::Rejected,
            },
        }
    }
}

impl Login {
    /// These credentials, to be stored with the connection. `None` if they are empty.
    #[must_use]
    pub fn kept(self) -> Option<Box<Self>> {
        (self.nkey.is_some() || self.jwt.is_some() || !self.credentials().is_empty())
            .then(|| Box::new(self))
    }

    /// Borrows the credentials for a check.
    #[must_use]
    pub fn credentials(&self) -> Credentials<'_> {
        Credentials {
            user: self.user.as_deref(),
            pass: self.pass.as_deref(),
            token: self.token.as_deref(),
            nkey: self.nkey.as_deref(),
            signature: self.signature.as_deref(),
            jwt: self.jwt.as_deref(),
            ..Credentials::default()
        }
    }
}

impl Credentials<'_> {
    /// Whether there is no user, password or token. An nkey or a JWT does not count.
    fn is_empty(&self) -> bool {
        [self.user, self.pass, self.token].iter().flatten().all(|text| text.is_empty())
    }
}

impl HashJob {
    /// Whether another job has the same hash and the same secret, and so the same outcome.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        let own = self.secret.as_bytes();
        let theirs = other.secret.as_bytes();
        self.hash == other.hash && own.ct_eq(theirs).into()
    }

    /// Verifies the secret, which takes about 100 ms. A malformed hash never matches.
    #[must_use]
    pub fn is_right(&self) -> bool {
        bcrypt::verify(self.secret.as_bytes(), &self.hash).unwrap_or(false)
    }

    /// The user being authenticated; `None` for a token.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        self.identity.user.as_deref()
    }

    /// The client's identity, for use after successful verification.
    #[must_use]
    pub fn into_identity(self) -> Identity {
        self.identity
    }
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.credentials().fmt(f)
    }
}

impl fmt::Debug for Authenticator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authenticator").field("required", &self.required()).finish_non_exhaustive()
    }
}

/// A compiled [`AuthMethod`], with an empty name or token normalised to `None`.
enum Rule {
    None,
    User(Box<str>, Secret),
    Token(Secret),
    Users(BTreeMap<Box<str>, Entry>),
    Jwts(Trust),
}

/// A user of a list.
struct Entry {
    secret: Secret,
    account: AccountId,
    permissions: Option<Arc<Permissions>>,
    connections: ConnectionTypes,
    needs_certificate: bool,
    rate_limit: RateLimit,
}

impl Entry {
    /// `None` for an invalid nkey, which then matches no client.
    fn new(user: User) -> Option<(Box<str>, Self)> {
        let secret = if user.has_nkey {
            Secret::Nkey(Box::new(KeyPair::from_public_key(&user.name).ok()?))
        } else {
            Secret::new(&user.password)
        };
        let User { name, account, permissions, needs_certificate, rate_limit, .. } = user;
        let connections = user.connection_types;
        let entry =
            Self { secret, account, permissions, connections, needs_certificate, rate_limit };
        Some((name.into(), entry))
    }

    const fn has_nkey(&self) -> bool {
        matches!(self.secret, Secret::Nkey(_))
    }

    fn identity(&self, name: &str) -> Identity {
        let permissions = self.permissions.clone();
        let user = Some(name.into());
        let limits = SessionLimits { rate: self.rate_limit, ..SessionLimits::default() };
        Identity { user, account: self.account, permissions, limits, ..Identity::default() }
    }
}

impl Rule {
    fn new(method: AuthMethod) -> Self {
        match method {
            AuthMethod::User(user) if !user.name.is_empty() => {
                Self::User(user.name.into(), Secret::new(&user.password))
            }
            AuthMethod::Token(token) if !token.is_empty() => Self::Token(Secret::new(&token)),
            AuthMethod::Users(users) => {
                Self::Users(users.into_iter().filter_map(Entry::new).collect())
            }
            AuthMethod::Jwts(trust) => Self::Jwts(trust),
            AuthMethod::None | AuthMethod::User(_) | AuthMethod::Token(_) => Self::None,
        }
    }

    /// The user of this name, if the rule is a user list.
    fn user(&self, name: &str) -> Option<&Entry> {
        match self {
            Self::Users(users) => users.get(name),
            Self::None | Self::User(..) | Self::Token(_) | Self::Jwts(_) => None,
        }
    }

    fn has_user(&self, name: &str, account: AccountId) -> bool {
        self.user(name).is_some_and(|entry| entry.account == account)
    }

    /// Whether this user's required credentials and account are unchanged.
    fn requires_same_credentials(&self, earlier: &Self, name: &str) -> bool {
        match (self, earlier) {
            (Self::None, Self::None) => true,
            (Self::User(only, secret), Self::User(before, earlier)) => {
                only == before && secret.is_same(earlier)
            }
            (Self::Token(secret), Self::Token(earlier)) => secret.is_same(earlier),
            (Self::Users(_), Self::Users(_)) => match (self.user(name), earlier.user(name)) {
                (Some(now), Some(before)) => {
                    now.secret.is_same(&before.secret)
                        && now.account == before.account
                        && now.needs_certificate == before.needs_certificate
                }
                (Some(_) | None, _) => false,
            },
            (Self::None | Self::User(..) | Self::Token(_) | Self::Users(_) | Self::Jwts(_), _) => {
                false
            }
        }
    }
}

/// The identity of a client without credentials.
enum Anonymous {
    /// The `no_auth_user`.
    User(Box<str>),
    /// No user, in the global account; see `AuthConfig::allows_anonymous`.
    Global,
}

/// A secret that a client must know.
enum Secret {
    Plaintext(Box<str>),
    Bcrypt(Arc<str>),
    /// The public key that verifies the nonce signature.
    Nkey(Box<KeyPair>),
}

impl Secret {
    /// Whether the configured values are identical.
    fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Plaintext(one), Self::Plaintext(other)) => one == other,
            (Self::Bcrypt(one), Self::Bcrypt(other)) => one == other,
            // The key is the user name, which the caller has matched.
            (Self::Nkey(_), Self::Nkey(_)) => true,
            (Self::Plaintext(_) | Self::Bcrypt(_) | Self::Nkey(_), _) => false,
        }
    }

    fn new(text: &str) -> Self {
        if is_bcrypt(text) { Self::Bcrypt(text.into()) } else { Self::Plaintext(text.into()) }
    }

    fn check(&self, secret: &str, identity: Identity) -> Verdict {
        match self {
            Self::Plaintext(expected) if expected.as_bytes().ct_eq(secret.as_bytes()).into() => {
                Verdict::Accepted(identity)
            }
            Self::Plaintext(_) | Self::Nkey(_) => Verdict::Rejected,
            Self::Bcrypt(hash) => {
                Verdict::Hash(HashJob { hash: Arc::clone(hash), secret: secret.into(), identity })
            }
        }
    }
}

/// Whether a secret is given as a hash: `^\$2[abxy]\$\d{2}\$`.
#[must_use]
pub fn is_bcrypt(text: &str) -> bool {
    matches!(
        text.as_bytes(),
        [b'$', b'2', b'a' | b'b' | b'x' | b'y', b'$', b'0'..=b'9', b'0'..=b'9', b'$', ..]
    )
}

#[cfg(test)]
mod tests;
