//! The JWT claims that the server uses, under their JSON names. Other fields are ignored.
//!
//! There is one struct for each type of token: operator, account, user, activation, auth callout
//! response and deletion. Each implements `Claims`, which says what kinds of key may be its subject
//! and its issuer. The kind of an nkey is its first letter: `O` for an operator, `A` for an account
//! and `U` for a user.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};

use super::{Claims, Invalid, Jwt, Revocations, validate};
use crate::RateLimit;

/// Operator claims.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Operator {
    /// Further keys that may sign accounts.
    pub signing_keys: Vec<Box<str>>,
    /// The base URL of the account server.
    pub account_server_url: Box<str>,
    /// The key of the system account.
    pub system_account: Box<str>,
    /// The minimum server version.
    pub assert_server_version: Box<str>,
    /// Only signing keys may sign; identity keys may not.
    pub strict_signing_key_usage: bool,
}

/// Account claims.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Account {
    /// The post-quantum key that has replaced the identity key; empty if none has.
    pub public_key: Box<str>,
    /// The account's limits.
    pub limits: AccountLimits,
    /// Further keys that may sign users.
    pub signing_keys: Vec<SigningKey>,
    /// Only signing keys may sign; the identity key may not. Whoever trusts the account also sets
    /// this if the account's operator has the claim of the same name.
    pub strict_signing_key_usage: bool,
    /// Revoked users.
    pub revocations: Revocations,
    /// Permissions of users that have none.
    pub default_permissions: Rights,
    /// Exported streams and services.
    pub exports: Vec<Export>,
    /// Imported streams and services.
    pub imports: Vec<Import>,
    /// Subject mappings.
    pub mappings: BTreeMap<String, Vec<Destination>>,
    /// Auth callout options.
    pub authorization: Authorization,
    /// Distributed tracing options.
    pub trace: Option<Trace>,
    /// Tags, which set rate limits, and which permission templates can reference.
    pub tags: Vec<Box<str>>,
}

/// The destination and sampling rate of message traces.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct Trace {
    pub dest: Box<str>,
    pub sampling: u8,
}

/// Account limits. Negative means unlimited; an omitted limit is zero.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct AccountLimits {
    pub subs: i64,
    pub payload: i64,
    pub conn: i64,
    pub leaf: i64,
    pub data: i64,
    pub imports: i64,
    pub exports: i64,
    pub wildcards: bool,
    pub disallow_bearer: bool,
    /// Account-wide JetStream limits.
    #[serde(flatten)]
    pub jetstream: JetStreamLimits,
    /// JetStream limits by replica tier, such as `R3`. They replace `jetstream`.
    pub tiered_limits: BTreeMap<String, JetStreamLimits>,
}

/// Limits of JetStream for an account.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct JetStreamLimits {
    pub mem_storage: i64,
    pub disk_storage: i64,
    pub streams: i64,
    pub consumer: i64,
    pub max_ack_pending: i64,
    pub mem_max_stream_bytes: i64,
    pub disk_max_stream_bytes: i64,
    pub max_bytes_required: bool,
}

/// A key that signs users for its account.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub enum SigningKey {
    /// Permissions and limits come from the user JWT.
    Unscoped(Box<str>),
    /// Permissions and limits come from the key's template.
    Scoped {
        /// The public signing key.
        key: Box<str>,
        /// The permissions and limits of every user that the key signs.
        #[serde(default = "unlimited", deserialize_with = "template")]
        template: Box<Rights>,
    },
}

impl SigningKey {
    /// The public key.
    #[must_use]
    pub fn key(&self) -> &str {
        match self {
            Self::Unscoped(key) | Self::Scoped { key, .. } => key,
        }
    }
}

/// A destination of mapped subjects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct Destination {
    pub subject: String,
    pub weight: u8,
    pub cluster: String,
}

/// An account's auth callout options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Authorization {
    /// The service's users; empty disables the callout.
    pub auth_users: Vec<Box<str>>,
    /// Other accounts that the service may assign; `*` for any.
    pub allowed_accounts: Vec<Box<str>>,
    /// The service's public xkey; empty disables encryption.
    pub xkey: Box<str>,
}

/// An auth callout response: a user JWT or an error.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct AuthorizationResponse {
    pub jwt: Box<str>,
    pub error: Box<str>,
    pub issuer_account: Box<str>,
}

/// A stream or service export.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct Export {
    pub subject: String,
    pub r#type: String,
    pub token_req: bool,
    pub revocations: Revocations,
    pub response_type: String,
    pub response_threshold: i64,
    pub account_token_position: usize,
    pub service_latency: serde_json::Value,
    pub allow_trace: bool,
}

/// A stream or service import.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct Import {
    pub subject: String,
    pub account: String,
    pub token: String,
    pub to: String,
    pub local_subject: String,
    pub r#type: String,
    pub share: bool,
    pub allow_trace: bool,
}

/// Claims of an activation: another account may import subjects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct Activation {
    pub kind: String,
    pub issuer_account: Box<str>,
    pub subject: String,
}

/// Claims of a user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct User {
    /// Permissions and limits; empty under a scoped signing key.
    #[serde(flatten)]
    pub rights: Rights,
    /// The account, where a signing key has signed for it.
    pub issuer_account: Box<str>,
    /// Tags, which set rate limits, and which permission templates can reference.
    pub tags: Vec<Box<str>>,
}

/// Permissions and limits of users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct Rights {
    pub r#pub: Lists,
    pub sub: Lists,
    pub resp: Option<ResponsePermission>,
    pub subs: i64,
    pub data: i64,
    pub payload: i64,
    #[serde(deserialize_with = "networks")]
    pub src: Vec<Box<str>>,
    pub times: Vec<Window>,
    pub times_location: String,
    pub bearer_token: bool,
    pub proxy_required: bool,
    pub allowed_connection_types: Vec<String>,
}

/// Allow and deny lists.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct Lists {
    pub allow: Vec<String>,
    pub deny: Vec<String>,
}

/// The permission to respond to requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct ResponsePermission {
    pub max: i64,
    pub ttl: i64,
}

/// A time of the day in which a user may log in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct Window {
    pub start: String,
    pub end: String,
}

/// An operator's request to delete accounts from resolvers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct Deletion {
    pub accounts: Option<Vec<Box<str>>>,
}

impl Claims for Deletion {
    const TYPE: &str = "generic";
    const SUBJECT: char = 'O';
    const ISSUERS: &[char] = &['O'];

    fn validate(token: &Jwt<Self>) -> Result<(), Invalid> {
        validate::require(token.subject == token.issuer, "not self signed")
    }
}

impl Claims for Operator {
    const TYPE: &str = "operator";
    const SUBJECT: char = 'O';
    const ISSUERS: &[char] = &['O'];

    fn validate(token: &Jwt<Self>) -> Result<(), Invalid> {
        let mut keys = token.claims.signing_keys.iter();
        validate::require(
            keys.all(|key| super::is_public_key(key, Self::ISSUERS)),
            "invalid operator signing key",
        )
    }
}

impl Claims for Account {
    const TYPE: &str = "account";
    const SUBJECT: char = 'A';
    const ISSUERS: &[char] = &['O', 'A'];

    fn validate(token: &Jwt<Self>) -> Result<(), Invalid> {
        RateLimit::from_tags(&token.claims.tags)?;
        validate::account(token)
    }
}

impl Claims for User {
    const TYPE: &str = "user";
    const SUBJECT: char = 'U';
    const ISSUERS: &[char] = &['A'];

    fn validate(token: &Jwt<Self>) -> Result<(), Invalid> {
        RateLimit::from_tags(&token.claims.tags)?;
        token.claims.rights.validate()
    }

    fn issuer_account(&self) -> &str {
        &self.issuer_account
    }
}

impl Claims for Activation {
    const TYPE: &str = "activation";
    const SUBJECT: char = 'A';
    const ISSUERS: &[char] = &['A', 'O'];

    fn validate(token: &Jwt<Self>) -> Result<(), Invalid> {
        validate::activation(token)
    }

    fn issuer_account(&self) -> &str {
        &self.issuer_account
    }
}

impl Claims for AuthorizationResponse {
    const TYPE: &str = "authorization_response";
    const SUBJECT: char = 'U';
    const ISSUERS: &[char] = &['A'];

    fn validate(token: &Jwt<Self>) -> Result<(), Invalid> {
        validate::authorization_response(token)
    }

    fn issuer_account(&self) -> &str {
        &self.issuer_account
    }
}

/// Rights of a scoped signing key that has no template.
fn unlimited() -> Box<Rights> {
    Box::new(Rights { subs: -1, data: -1, payload: -1, ..Rights::default() })
}

/// Deserializes a scoped key's template. An omitted limit is unlimited here, but zero in a user
/// JWT.
fn template<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<Rights>, D::Error> {
    #[derive(Deserialize)]
    struct Template {
        subs: Option<i64>,
        data: Option<i64>,
        payload: Option<i64>,
        #[serde(flatten)]
        rights: Rights,
    }
    let Template { subs, data, payload, rights } = Template::deserialize(deserializer)?;
    let [subs, data, payload] = [subs, data, payload].map(|limit| limit.unwrap_or(-1));
    Ok(Box::new(Rights { subs, data, payload, ..rights }))
}

/// Deserializes CIDR blocks from an array or a comma-separated string.
fn networks<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Box<str>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Form {
        List(Vec<Box<str>>),
        Text(String),
    }
    let list = |text: &str| {
        let parts = text.split(',').map(str::trim);
        parts.filter(|part| !part.is_empty()).map(Into::into).collect()
    };
    Ok(match Form::deserialize(deserializer)? {
        Form::List(list) => list,
        Form::Text(text) => list(&text),
    })
}
