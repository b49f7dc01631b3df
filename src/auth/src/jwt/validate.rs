//! Checks a token whose signature is already verified: is it valid now, are its claims consistent,
//! has the right key signed it, and has it been revoked?
//!
//! An account can sign its users with its own *identity key*, or with one of its *signing keys*. A
//! signing key can be *scoped*: it then has a template of permissions and limits, which applies to
//! every user that it signs.

use std::collections::BTreeMap;
use std::fmt;

use nkeys::XKey;
use ringmesh_base::subject;
use serde::Deserialize;

use super::{
    Account, Activation, AuthorizationResponse, Claims, Import, JetStreamLimits, Jwt, POST_QUANTUM,
    Rights, SigningKey, is_post_quantum, is_public_key,
};

/// Why a correctly signed token is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invalid {
    /// `exp` has passed.
    Expired,
    /// `nbf` is in the future.
    NotYetValid,
    /// The user has `proxy_required`.
    ProxyRequired,
    /// The claims are inconsistent, or contain a restriction that this server cannot enforce.
    Claims(&'static str),
}

impl Invalid {
    /// The reason, for logs and API responses.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Expired => "claim is expired",
            Self::NotYetValid => "claim is not yet valid",
            Self::ProxyRequired => {
                "proxy connection required, and trusted proxies are not supported yet"
            }
            Self::Claims(reason) => reason,
        }
    }
}

impl fmt::Display for Invalid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A validity period in Unix seconds. It includes `not_before`, and ends at the start of
/// `expires_at`. The default is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Validity {
    /// `nbf`
    pub not_before: i64,
    /// `exp`
    pub expires_at: Option<i64>,
}

impl Validity {
    /// Checks that `now` lies in the period.
    ///
    /// # Errors
    /// `now` is before or after the period.
    pub fn check(self, now: i64) -> Result<(), Invalid> {
        if self.expires_at.is_some_and(|end| now >= end) {
            Err(Invalid::Expired)
        } else if now < self.not_before {
            Err(Invalid::NotYetValid)
        } else {
            Ok(())
        }
    }

    /// The period in which both are valid.
    #[must_use]
    pub fn intersect(self, other: Self) -> Self {
        Self {
            not_before: self.not_before.max(other.not_before),
            expires_at: self.expires_at.into_iter().chain(other.expires_at).min(),
        }
    }

    /// The first second after `now` at which the result of [`check`](Self::check) changes.
    #[must_use]
    pub fn next_transition(self, now: i64) -> Option<i64> {
        self.expires_at.into_iter().chain([self.not_before]).filter(|at| *at > now).min()
    }
}

/// The keys whose tokens are revoked, or `*` for all keys. Each has a time, and tokens that were
/// issued up to that time are revoked.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub struct Revocations(BTreeMap<Box<str>, i64>);

impl Revocations {
    /// Each key, or `*`, with the Unix second up to which its tokens are revoked.
    pub fn iter(&self) -> impl Iterator<Item = (&str, i64)> {
        self.0.iter().map(|(key, until)| (&**key, *until))
    }

    /// Whether the token is revoked.
    #[must_use]
    pub fn contains<C>(&self, token: &Jwt<C>) -> bool {
        let mut times = [&*token.subject, "*"].into_iter().filter_map(|key| self.0.get(key));
        times.any(|until| token.issued_at <= *until)
    }
}

/// The key with which an account has signed a token.
#[derive(Clone, Copy, Debug)]
pub enum Signer<'a> {
    /// The account's identity key or an unscoped signing key.
    Unscoped,
    /// A scoped signing key, with its template.
    Scoped(&'a Rights),
}

impl<C: Claims> Jwt<C> {
    /// Validates the claims and the validity period at `now`, in Unix seconds. Whether the issuer
    /// is trusted is up to the caller.
    ///
    /// # Errors
    /// The first violation.
    pub fn validate(&self, now: i64) -> Result<(), Invalid> {
        C::validate(self)?;
        self.validity.check(now)
    }

    /// The entity on whose behalf the token claims to be issued: `issuer_account`, or else `iss`.
    #[must_use]
    pub fn issuer_account(&self) -> &str {
        match self.claims.issuer_account() {
            "" => &self.issuer,
            account => account,
        }
    }
}

impl Jwt<Account> {
    /// The key of this account that has signed `token` on the account's behalf, if any.
    /// Under `strict_signing_key_usage`, the identity key does not qualify.
    #[must_use]
    pub fn signer_of<C: Claims>(&self, token: &Jwt<C>) -> Option<Signer<'_>> {
        if *token.issuer_account() != *self.subject {
            return None;
        }
        self.signer(&token.issuer)
    }

    /// The keys that may sign more than users. A scoped key is handed to whoever issues the users
    /// of one role, and must not open the account's exports or answer its auth callout.
    pub fn unscoped_keys(&self) -> impl Iterator<Item = &str> {
        let keys = self.claims.signing_keys.iter().map(SigningKey::key).chain([&*self.subject]);
        keys.filter(|key| matches!(self.signer(key), Some(Signer::Unscoped)))
    }

    fn signer(&self, issuer: &str) -> Option<Signer<'_>> {
        if *issuer == *self.subject {
            return (!self.claims.strict_signing_key_usage).then_some(Signer::Unscoped);
        }
        match self.claims.signing_keys.iter().find(|key| key.key() == issuer)? {
            SigningKey::Unscoped(_) => Some(Signer::Unscoped),
            SigningKey::Scoped { template, .. } => Some(Signer::Scoped(template)),
        }
    }
}

impl Import {
    /// The subject in the exporting account. The legacy form of a service import has it in `to`.
    #[must_use]
    pub fn remote_subject(&self) -> &str {
        let is_legacy =
            self.r#type == "service" && self.local_subject.is_empty() && !self.to.is_empty();
        if is_legacy { &self.to } else { &self.subject }
    }

    /// Checks what can be checked without the exporter's JWT and without a clock.
    fn validate(&self, importer: &str) -> Result<(), Invalid> {
        require(is_kind(&self.r#type), "invalid import type")?;
        let remote = self.remote_subject().as_bytes();
        require(subject::is_valid_filter(remote), "invalid subject in an import")?;
        // An activation token is the exporter's permission to import a private export. Whether this
        // export needs one is in the exporter's JWT, so a missing token is no error here.
        if self.token.is_empty() {
            return Ok(());
        }
        let token = Jwt::<Activation>::decode(&self.token)
            .map_err(|_| Invalid::Claims("import contains an invalid activation token"))?;
        Activation::validate(&token)?;
        require(
            *token.subject == *importer,
            "activation token doesn't match account it is being included in",
        )?;
        require(
            token.issuer_account() == self.account,
            "activation token doesn't match account in import",
        )?;
        require(token.claims.kind == self.r#type, "activation token is for another import type")?;
        require(
            subject::covers(token.claims.subject.as_bytes(), remote),
            "activation token does not cover the subject",
        )
    }
}

impl Rights {
    /// Rejects restrictions that this server cannot enforce.
    ///
    /// # Errors
    /// The first such restriction.
    pub fn validate(&self) -> Result<(), Invalid> {
        if self.proxy_required {
            return Err(Invalid::ProxyRequired);
        }
        Ok(())
    }
}

pub(super) fn account(token: &Jwt<Account>) -> Result<(), Invalid> {
    let Account { limits, imports, exports, .. } = &token.claims;
    // If `public_key` were ignored, the identity key that it has retired could still sign users.
    require(token.claims.public_key.is_empty(), POST_QUANTUM)?;
    let xkey = &*token.claims.authorization.xkey;
    require(!is_post_quantum(xkey), POST_QUANTUM)?;
    require(
        xkey.is_empty() || XKey::from_public_key(xkey).is_ok(),
        "the xkey of the auth callout is not a valid public xkey",
    )?;
    // A negative limit means unlimited.
    let allows =
        |limit: i64, count: usize| usize::try_from(limit).ok().is_none_or(|max| count <= max);
    require(
        allows(limits.imports, imports.len()),
        "the account contains more imports than allowed by the operator",
    )?;
    require(
        allows(limits.exports, exports.len()),
        "the account contains more exports than allowed by the operator",
    )?;
    require(
        limits.tiered_limits.is_empty() || limits.jetstream == JetStreamLimits::default(),
        "JetStream limits and tiered JetStream limits are mutually exclusive",
    )?;
    require(
        !token.claims.strict_signing_key_usage || !token.claims.signing_keys.is_empty(),
        "strict_signing_key_usage leaves no key that can sign: add a signing key",
    )?;
    if let Some(trace) = &token.claims.trace {
        require(subject::is_valid_literal(trace.dest.as_bytes()), "invalid trace destination")?;
    }
    for export in exports {
        require(is_kind(&export.r#type), "invalid export type")?;
        // As in nats-server, `wildcards` applies only together with a limit on the exports.
        require(
            limits.wildcards
                || limits.exports < 0
                || !subject::has_wildcard(export.subject.as_bytes()),
            "the account contains wildcard exports that are not allowed by the operator",
        )?;
        // The position counts from 1, and 0 means that it is not set.
        if let Some(index) = export.account_token_position.checked_sub(1) {
            let is_wildcard = export.subject.split('.').nth(index) == Some("*");
            require(is_wildcard, "account_token_position must point to a * token")?;
        }
    }
    imports.iter().try_for_each(|import| import.validate(&token.subject))
}

pub(super) fn activation(token: &Jwt<Activation>) -> Result<(), Invalid> {
    require(
        subject::is_valid_filter(token.claims.subject.as_bytes()),
        "invalid subject in an activation token",
    )
}

pub(super) fn authorization_response(token: &Jwt<AuthorizationResponse>) -> Result<(), Invalid> {
    let AuthorizationResponse { jwt, error, .. } = &token.claims;
    require(is_public_key(&token.audience, &['N']), "Audience must be a server public key")?;
    require(!error.is_empty() || !jwt.is_empty(), "Error or Jwt is required")?;
    require(error.is_empty() || jwt.is_empty(), "Only Error or Jwt can be set")
}

fn is_kind(name: &str) -> bool {
    matches!(name, "stream" | "service")
}

pub(super) const fn require(condition: bool, reason: &'static str) -> Result<(), Invalid> {
    if condition { Ok(()) } else { Err(Invalid::Claims(reason)) }
}
