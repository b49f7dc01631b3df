//! The claims that a server acts on. The names are those of the JWTs; others are skipped.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};

use super::{Claims, Invalid, Jwt, Revocations, validate};

/// Claims of an operator, who says which accounts there are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Operator {
    /// Further keys that may sign accounts.
    pub signing_keys: Vec<Box<str>>,
    /// The key of the system account.
    pub system_account: Box<str>,
    /// The oldest version of a server that will do.
    pub assert_server_version: Box<str>,
    /// Only signing keys count, those of operators and accounts themselves do not.
    pub strict_signing_key_usage: bool,
}

/// Claims of an account, which says who its users are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Account {
    /// Limits of its clients.
    pub limits: AccountLimits,
    /// Further keys that may sign users.
    pub signing_keys: Vec<SigningKey>,
    /// Users that are out, with the time up to which their JWTs were made; `*` is all users.
    pub revocations: Revocations,
    /// Permissions of users that have none.
    pub default_permissions: Rights,
    /// Subjects for other accounts.
    pub exports: Vec<Export>,
    /// Subjects of other accounts.
    pub imports: Vec<Import>,
    /// Other names for subjects.
    pub mappings: BTreeMap<String, Vec<Destination>>,
    /// The service that decides about log-ins instead.
    pub authorization: Authorization,
    /// The subscriber for messages that their senders have chosen to be traced.
    pub trace: Option<Trace>,
    /// Words for templates.
    pub tags: Vec<Box<str>>,
}

/// A subscriber for messages that their senders have chosen to be traced.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct Trace {
    pub dest: Box<str>,
    pub sampling: u8,
}

/// Limits of an account: below zero is none, and what is not said is nothing.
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
    /// Those of JetStream, for all streams together.
    #[serde(flatten)]
    pub jetstream: JetStreamLimits,
    /// The same by the number of copies of a stream, such as `R3`; they hold instead.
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
    /// Users have the rights that their JWTs say.
    Plain(Box<str>),
    /// Users have the rights that stand here.
    Scoped {
        /// The key.
        key: Box<str>,
        /// The rights.
        #[serde(default = "unlimited", deserialize_with = "template")]
        template: Box<Rights>,
    },
}

impl SigningKey {
    /// The public key.
    #[must_use]
    pub fn key(&self) -> &str {
        match self {
            Self::Plain(key) | Self::Scoped { key, .. } => key,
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

/// A service that decides about log-ins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Authorization {
    /// The users that it runs as; without any there is no such service.
    pub auth_users: Vec<Box<str>>,
    /// Further accounts in which it may put users; `*` is any.
    pub allowed_accounts: Vec<Box<str>>,
    /// Its public key for sealed requests; empty for requests in clear.
    pub xkey: Box<str>,
}

/// The answer of such a service: the JWT of the user that a client becomes, or why it may not log in.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct AuthorizationResponse {
    pub jwt: Box<str>,
    pub error: Box<str>,
    pub issuer_account: Box<str>,
}

/// Subjects that other accounts may import.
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

/// Subjects of another account.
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
    /// Its rights; none where its signing key says them.
    #[serde(flatten)]
    pub rights: Rights,
    /// The account, where a signing key has signed for it.
    pub issuer_account: Box<str>,
    /// Words for templates.
    pub tags: Vec<Box<str>>,
}

/// Permissions and limits of users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct Rights {
    pub r#pub: Lists,
    pub sub: Lists,
    pub resp: Option<Answers>,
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

/// Subjects that are allowed, and some that are not.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct Lists {
    pub allow: Vec<String>,
    pub deny: Vec<String>,
}

/// Answers that a user may give to requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[allow(missing_docs, reason = "the names are those of the JWT")]
pub struct Answers {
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

/// Accounts that an operator takes out of the directories of servers.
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
        validate::account(token)
    }
}

impl Claims for User {
    const TYPE: &str = "user";
    const SUBJECT: char = 'U';
    const ISSUERS: &[char] = &['A'];

    fn validate(token: &Jwt<Self>) -> Result<(), Invalid> {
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

/// Rights of a scoped signing key. `nsc` leaves out limits that are none, and in users' JWTs those that are 0.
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

/// Networks in a list, or in one text with commas.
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
