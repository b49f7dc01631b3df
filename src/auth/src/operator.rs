//! Logins in operator mode, where users are not listed in the configuration.
//!
//! The server trusts an operator, the operator signs account JWTs, and an account signs user JWTs.
//! The accounts here have already been checked against the operator. A login checks the last two
//! links: the user JWT must be signed by a key of a known account, and the client must sign the
//! server's nonce with the user's key. A *bearer* token skips the second check.
//!
//! A user's permissions and limits come from its own JWT, unless the account has signed it with a
//! scoped signing key. The key's template then applies, and the user JWT must have none.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use nkeys::KeyPair;
use ringmesh_base::ids::AccountId;
use ringmesh_base::subject::is_valid_filter;
use ringmesh_ring::WallTime;

use super::account::{Accounts, Discovery};
use super::callout::Role;
use super::connect_times;
use super::nkey::{self, SignatureError};
use super::template::TemplateContext;
use super::{ConnectionTypes, Credentials, Expiry, Identity, RateLimit, Recheck, SessionLimits};
use crate::jwt::{
    Account, Invalid, Jwt, JwtError, Lists, Rights, Signer, SigningKey, User, Validity,
};
use crate::permissions::{self, Permissions, Responses, Rules};

/// The trusted accounts.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Trust {
    /// All accounts. Only those with a JWT are trusted.
    accounts: Arc<Accounts>,
    /// The only accounts, beside the system account, whose users may log in. Empty for all.
    pinned: BTreeSet<Box<str>>,
    /// The user JWT that is assumed for clients that send no JWT.
    pub(super) sentinel: Option<Box<str>>,
}

/// An account that an operator has signed.
#[derive(Debug)]
pub struct JwtAccount {
    /// The account's JWT.
    pub jwt: Jwt<Account>,
    /// The period in which both this JWT and its operator's are valid.
    validity: Validity,
    /// Permissions of users that have none.
    permissions: Option<Arc<Permissions>>,
}

/// Why a user JWT was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JwtRejection {
    /// There is no JWT.
    Missing,
    /// The token cannot be decoded as a user JWT.
    Invalid(JwtError),
    /// The JWT fails validation.
    User(Invalid),
    /// No such account is known.
    UnknownAccount,
    /// The user's account is not in `resolver_pinned_accounts`.
    NotPinned,
    /// The time of day is not allowed.
    ConnectTimes(&'static str),
    /// The account did not sign the JWT.
    UnknownIssuer,
    /// The account's identity key has signed the JWT, despite `strict_signing_key_usage`.
    IdentityKey,
    /// The JWT sets permissions or limits although its signing key is scoped.
    HasOwnRights,
    /// The JWT of the user's account or operator is outside its validity period.
    Account(Invalid),
    /// The account disallows bearer tokens.
    IsBearer,
    /// The connection type is not allowed.
    ConnectionType,
    /// The nonce is not signed with the user's key.
    Signature(SignatureError),
    /// The account has revoked the JWT.
    Revoked,
    /// The source address is not allowed.
    Address,
    /// The JWT's permissions contain an invalid subject.
    Permissions,
}

impl fmt::Display for JwtRejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Invalid(error) => return write!(f, "User JWT not valid: {error}"),
            Self::Signature(error) => return error.fmt(f),
            Self::User(error) => return write!(f, "User JWT no longer valid: {error}"),
            Self::Missing => "Authentication requires a user JWT",
            Self::UnknownAccount => "Account JWT lookup error: account missing",
            Self::NotPinned => "Account not listed as operator pinned account",
            Self::ConnectTimes(reason) => return write!(f, "User JWT is refused: {reason}"),
            Self::UnknownIssuer | Self::IdentityKey => "User JWT issuer is not known",
            Self::HasOwnRights => {
                "User JWT is not valid: scoped users require no permissions or limits set"
            }
            Self::Account(Invalid::Expired) => "Account JWT has expired",
            Self::Account(error) => return write!(f, "Account JWT not valid: {error}"),
            Self::IsBearer => "Account does not allow bearer tokens",
            Self::ConnectionType => "Connection type not allowed",
            Self::Revoked => "User authentication revoked",
            Self::Address => "User JWT does not allow this address",
            Self::Permissions => "User JWT generated invalid permissions",
        })
    }
}

/// Whether the signatures of the user JWT and the nonce still have to be verified.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Signatures {
    Checked,
    Unchecked,
}

impl PartialEq for JwtAccount {
    /// Compares signatures rather than claims, because a reload compares the account of every
    /// client. The validity and the strictness also depend on the operator.
    fn eq(&self, other: &Self) -> bool {
        self.jwt.signature == other.jwt.signature
            && self.validity == other.validity
            && self.jwt.claims.strict_signing_key_usage == other.jwt.claims.strict_signing_key_usage
    }
}

impl Eq for JwtAccount {}

impl Trust {
    /// Trusts these accounts.
    #[must_use]
    pub fn new(accounts: Arc<Accounts>) -> Self {
        Self { accounts, pinned: BTreeSet::new(), sentinel: None }
    }

    fn account(&self, id: AccountId) -> Option<&JwtAccount> {
        (id.index() < self.accounts.len()).then(|| self.accounts.get(id).jwt.as_deref())?
    }

    /// The account to look up, if a newer JWT of that account might admit the user that was
    /// rejected.
    pub(super) fn account_to_look_up(&self, jwt: &str, reason: &JwtRejection) -> Option<Box<str>> {
        // An account whose JWT has expired here may have been renewed.
        let may_help = matches!(reason, JwtRejection::UnknownAccount | JwtRejection::Account(_));
        if !may_help || self.accounts.discovery == Discovery::Configured {
            return None;
        }
        let user = Jwt::<User>::decode_again(jwt).ok()?;
        let key = user.issuer_account();
        let is_system = key == self.accounts.name(AccountId::SYSTEM);
        (self.pinned.is_empty() || is_system || self.pinned.contains(key)).then(|| key.into())
    }

    /// Admits only users of these accounts and of the system account, unless the set is empty.
    #[must_use]
    pub fn with_pinned_accounts(self, pinned: BTreeSet<Box<str>>) -> Self {
        Self { pinned, ..self }
    }

    /// Sets the user JWT of clients that send none.
    #[must_use]
    pub fn with_sentinel(self, sentinel: Option<Box<str>>) -> Self {
        Self { sentinel, ..self }
    }

    /// The client's JWT, or the sentinel if the client has presented nothing that decodes as a JWT.
    /// An MQTT client's password takes the place of the JWT, and may be any text.
    pub(super) fn or_sentinel(&self, presented: Option<Box<str>>) -> Option<Box<str>> {
        let Some(sentinel) = &self.sentinel else { return presented };
        let is_jwt = |text: &str| Jwt::<User>::decode_again(text).is_ok();
        Some(presented.filter(|text| is_jwt(text)).unwrap_or_else(|| sentinel.clone()))
    }

    /// Whether `resolver_pinned_accounts` lets the account's users log in. An empty list lets all
    /// accounts in.
    fn is_pinned(&self, id: AccountId, account: &JwtAccount) -> bool {
        self.pinned.is_empty()
            || id == AccountId::SYSTEM
            || self.pinned.contains(&account.jwt.subject)
    }

    /// Returns the identity of a client that logs in. Verifying the signatures of the JWT and the
    /// nonce takes about 100 µs.
    pub(super) fn check(&self, credentials: &Credentials<'_>) -> Result<Identity, JwtRejection> {
        self.identity(credentials, Signatures::Unchecked)
    }

    /// Whether the account's auth callout applies to this user. An account has a callout if it
    /// lists `auth_users`. Those users run the callout service, and are exempt.
    pub(super) fn delegates(&self, identity: &Identity) -> bool {
        let Some(account) = self.account(identity.account) else { return false };
        let exempt = &account.jwt.claims.authorization.auth_users;
        !exempt.is_empty() && !identity.user.as_ref().is_some_and(|user| exempt.contains(user))
    }

    /// Authenticates with a callout-issued JWT whose signature is already verified.
    pub(super) fn admit(&self, credentials: &Credentials<'_>) -> Result<Identity, JwtRejection> {
        self.identity(credentials, Signatures::Checked)
    }

    /// Reauthenticates a client that `earlier` admitted, without verifying signatures again.
    pub(super) fn recheck(
        &self,
        earlier: &Self,
        credentials: &Credentials<'_>,
        id: AccountId,
    ) -> Recheck {
        let now = self.account(id).filter(|account| self.is_pinned(id, account));
        if now.is_some() && now == earlier.account(id) {
            return Recheck::Unchanged;
        }
        match self.identity(credentials, Signatures::Checked) {
            // The client may stay connected only if the template of its scoped key is unchanged, as
            // in nats-server.
            Ok(identity)
                if identity.account == id && self.scope(&identity) == earlier.scope(&identity) =>
            {
                Recheck::Valid(identity)
            }
            // The user's account or template has changed, or the account has dropped the key that
            // signed the user.
            Ok(_) | Err(JwtRejection::UnknownIssuer | JwtRejection::IdentityKey) => Recheck::Moved,
            Err(JwtRejection::Revoked) => Recheck::Revoked,
            Err(JwtRejection::User(Invalid::Expired)) => Recheck::Expired { is_account: false },
            Err(JwtRejection::Account(Invalid::Expired)) => Recheck::Expired { is_account: true },
            Err(_) => Recheck::Invalid,
        }
    }

    /// The template of the key that has signed a user, if that key is scoped.
    fn scope(&self, identity: &Identity) -> Option<&Rights> {
        let mut keys = self.account(identity.account)?.jwt.claims.signing_keys.iter();
        match keys.find(|key| Some(key.key()) == identity.issuer.as_deref())? {
            SigningKey::Unscoped(_) => None,
            SigningKey::Scoped { template, .. } => Some(template),
        }
    }

    /// Validates a user JWT and builds its identity. The checks run in nats-server's order, so that
    /// both servers give the same reason for a rejection.
    fn identity(
        &self,
        presented: &Credentials<'_>,
        signatures: Signatures,
    ) -> Result<Identity, JwtRejection> {
        let text = presented.jwt.filter(|text| !text.is_empty()).ok_or(JwtRejection::Missing)?;
        let user = match signatures {
            Signatures::Unchecked => Jwt::<User>::decode(text),
            Signatures::Checked => Jwt::decode_again(text),
        }
        .map_err(JwtRejection::Invalid)?;
        let now = seconds(presented.now);
        user.validate(now).map_err(JwtRejection::User)?;
        let id = self.accounts.find(user.issuer_account().as_bytes());
        let found = id.and_then(|id| Some((id, self.account(id)?)));
        let (id, account) = found.ok_or(JwtRejection::UnknownAccount)?;
        if !self.is_pinned(id, account) {
            return Err(JwtRejection::NotPinned);
        }
        let rights = account.rights_of(&user)?;
        let limits = &account.jwt.claims.limits;
        account.validity.check(now).map_err(JwtRejection::Account)?;
        if rights.bearer_token && limits.disallow_bearer {
            return Err(JwtRejection::IsBearer);
        }
        if !connection_types(&rights.allowed_connection_types).allow(presented.connection) {
            return Err(JwtRejection::ConnectionType);
        }
        if !rights.bearer_token && signatures == Signatures::Unchecked {
            let key = KeyPair::from_public_key(&user.subject);
            let key = key.map_err(|_| JwtRejection::Invalid(JwtError::Key))?;
            nkey::verify(&key, presented.nonce, presented.signature)
                .map_err(JwtRejection::Signature)?;
        }
        account.admit(&user, rights, presented.address)?;
        let expires_at = connect_times::expiry(rights, user.validity.expires_at, now)
            .map_err(JwtRejection::ConnectTimes)?;
        let (permissions, has_dropped_allow_entry) = account.permissions_of(&user, rights)?;
        let user_rate = RateLimit::from_tags(&user.claims.tags).map_err(JwtRejection::User)?;
        let account_rate =
            RateLimit::from_tags(&account.jwt.claims.tags).map_err(JwtRejection::Account)?;
        let auth_users = &account.jwt.claims.authorization.auth_users;
        let permissions = if auth_users.is_empty() {
            permissions
        } else {
            Some(Role::of(&user.subject, auth_users).limit(permissions))
        };
        Ok(Identity {
            permissions,
            has_dropped_allow_entry,
            limits: SessionLimits {
                payload: least(rights.payload, limits.payload),
                subscriptions: least(rights.subs, limits.subs),
                rate: user_rate.min(account_rate),
            },
            expiry: Expiry::first(expires_at, account.validity.expires_at),
            account: id,
            user: Some(user.subject),
            display_name: user.name,
            tags: user.claims.tags,
            issuer: Some(user.issuer),
        })
    }
}

impl JwtAccount {
    /// An account of a validated JWT, whose users may log in during `validity`.
    ///
    /// # Errors
    /// The default permissions contain an invalid subject.
    pub fn new(jwt: Jwt<Account>, validity: Validity) -> Result<Self, &'static str> {
        let default = &jwt.claims.default_permissions;
        let permissions = compile(default, default.r#pub.clone(), default.sub.clone())
            .map_err(|InvalidSubject| "default permissions with an invalid subject")?;
        Ok(Self { permissions, jwt, validity })
    }

    /// The rights of a user: its own, or the template of the scoped key that has signed it.
    fn rights_of<'a>(&'a self, user: &'a Jwt<User>) -> Result<&'a Rights, JwtRejection> {
        let rejection = if user.issuer == self.jwt.subject {
            JwtRejection::IdentityKey
        } else {
            JwtRejection::UnknownIssuer
        };
        match self.jwt.signer_of(user).ok_or(rejection)? {
            Signer::Unscoped => Ok(&user.claims.rights),
            Signer::Scoped(_) if user.claims.rights != Rights::default() => {
                Err(JwtRejection::HasOwnRights)
            }
            Signer::Scoped(template) => {
                template.validate().map(|()| template).map_err(JwtRejection::User)
            }
        }
    }

    /// Checks revocation and the source address.
    fn admit(
        &self,
        user: &Jwt<User>,
        rights: &Rights,
        address: IpAddr,
    ) -> Result<(), JwtRejection> {
        if self.jwt.claims.revocations.contains(user) {
            return Err(JwtRejection::Revoked);
        }
        if !rights.src.is_empty() && !rights.src.iter().any(|network| contains(network, address)) {
            return Err(JwtRejection::Address);
        }
        Ok(())
    }

    /// A user's permissions, and whether the expansion of templates has dropped an allow entry.
    fn permissions_of(
        &self,
        user: &Jwt<User>,
        rights: &Rights,
    ) -> Result<(Option<Arc<Permissions>>, bool), JwtRejection> {
        // `rights_of` returns either the user's own rights or a scoped key's template. Only
        // templates are expanded.
        let is_scoped = !std::ptr::eq(rights, &raw const user.claims.rights);
        let [mut publish, mut subscribe] = [&rights.r#pub, &rights.sub].map(Clone::clone);
        let mut has_dropped_allow_entry = false;
        if is_scoped {
            let context = TemplateContext { user, account: &self.jwt };
            for lists in [&mut publish, &mut subscribe] {
                let expansion = context.expand(lists).ok_or(JwtRejection::Permissions)?;
                has_dropped_allow_entry |= expansion.has_dropped_allow_entry;
                *lists = expansion.lists;
            }
        }
        let own = compile(rights, publish, subscribe)
            .map_err(|InvalidSubject| JwtRejection::Permissions)?;
        Ok((own.or_else(|| self.permissions.clone()), has_dropped_allow_entry))
    }
}

impl Expiry {
    /// The earlier of two expiry times in Unix seconds.
    pub(super) fn first(user: Option<i64>, account: Option<i64>) -> Option<Self> {
        let time = |seconds: i64| {
            WallTime::from_unix_nanos(u64::try_from(seconds).unwrap_or(0).saturating_mul(NANOS))
        };
        let user_at = user.map(time);
        let of = |seconds: Option<i64>, is_account| {
            Some(Self { at: time(seconds?), is_account, user_at })
        };
        let both = [of(user, false), of(account, true)];
        both.into_iter().flatten().min_by_key(|expiry| expiry.at)
    }
}

const NANOS: u64 = 1_000_000_000;

pub(super) fn seconds(now: WallTime) -> i64 {
    i64::try_from(now.unix_nanos() / NANOS).unwrap_or(i64::MAX)
}

/// A permission entry is not a valid subject filter.
#[derive(Debug)]
pub(super) struct InvalidSubject;

/// Compiles permissions; `None` if they are unrestricted.
pub(super) fn compile(
    rights: &Rights,
    publish: Lists,
    subscribe: Lists,
) -> Result<Option<Arc<Permissions>>, InvalidSubject> {
    let subjects = publish.allow.iter().chain(&publish.deny);
    let are_valid = subjects.into_iter().all(|entry| is_valid_filter(entry.as_bytes()))
        && subscribe.allow.iter().chain(&subscribe.deny).all(|entry| is_subscription(entry));
    if !are_valid {
        return Err(InvalidSubject);
    }
    let lists = |Lists { allow, deny }| permissions::Lists { allow, deny };
    let responses = rights.resp.as_ref().map(|resp| Responses {
        max: if resp.max == 0 { Responses::DEFAULT.max } else { resp.max },
        expires_nanos: match resp.ttl {
            0 => Responses::DEFAULT.expires_nanos,
            nanos => nanos,
        },
    });
    let rules = Rules { publish: lists(publish), subscribe: lists(subscribe), responses };
    Ok((rules != Rules::default()).then(|| Arc::new(Permissions::new(rules))))
}

/// Whether `text` is a filter, optionally followed by a queue group.
pub(super) fn is_subscription(text: &str) -> bool {
    let mut context = text.split(' ');
    let [subject, queue] = [context.next(), context.next()];
    let is_valid = |word: Option<&str>| word.is_none_or(|word| is_valid_filter(word.as_bytes()));
    is_valid(subject) && is_valid(queue) && context.next().is_none()
}

/// The lower of two limits, where negative means unlimited.
fn least(one: i64, other: i64) -> Option<u32> {
    let limits = [one, other].into_iter().filter(|limit| *limit >= 0);
    limits.min().map(|limit| u32::try_from(limit).unwrap_or(u32::MAX))
}

/// Parses case-insensitive connection types. Unknown names allow nothing.
pub(super) fn connection_types(names: &[String]) -> ConnectionTypes {
    if names.is_empty() {
        return ConnectionTypes::ALL;
    }
    let known = names.iter().filter_map(|name| ConnectionTypes::named(&name.to_uppercase()));
    known.fold(ConnectionTypes::NONE, ConnectionTypes::with)
}

/// Whether an address lies in a network such as `10.0.0.0/8`.
pub(super) fn contains(network: &str, address: IpAddr) -> bool {
    network.parse::<IpNet>().is_ok_and(|network| network.contains(&address.to_canonical()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_cidr_blocks() {
        for (network, address, expected) in [
            ("10.0.0.0/8", "10.1.2.3", true),
            ("10.0.0.0/8", "11.1.2.3", false),
            ("10.0.0.0/8", "::ffff:10.1.2.3", true),
            ("0.0.0.0/0", "1.2.3.4", true),
            ("::/0", "::1", true),
            ("::1/128", "::1", true),
            ("::1/128", "::2", false),
            ("10.1.2.3/32", "10.1.2.3", true),
            ("10.1.2.3/33", "10.1.2.3", false),
            ("10.1.2.3", "10.1.2.3", false),
            ("x/8", "10.1.2.3", false),
            ("10.0.0.0/8", "::1", false),
        ] {
            assert_eq!(contains(network, address.parse().unwrap()), expected, "{network}");
        }
    }

    #[test]
    fn earliest_expiry_wins() {
        let first = |user, account| {
            Expiry::first(user, account)
                .map(|expiry| (expiry.at.unix_nanos() / NANOS, expiry.is_account))
        };
        assert_eq!(first(None, None), None);
        assert_eq!(first(Some(5), None), Some((5, false)));
        assert_eq!(first(Some(5), Some(3)), Some((3, true)));
        assert_eq!(first(Some(i64::MAX), None).map(|expiry| expiry.1), Some(false));
    }
}
