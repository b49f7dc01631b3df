//! Auth callout: an external service decides whether a client may log in.
//!
//! 1. [`Callout::build_request`] describes the client in a JWT that this server signs, and encrypts
//!    it if the service has an xkey. The request names a freshly generated user key.
//! 2. The caller publishes the request on `$SYS.REQ.USER.AUTH`, and waits for the response.
//! 3. [`Callout::verify_response`] turns the response into an [`Admission`] or a [`Denial`]. The
//!    response must be for this server and for that user key, so it cannot be replayed for another
//!    login.
//!
//! The cryptography takes several hundred microseconds, and must not run on a shard.
//!
//! Invariant: client credentials appear in requests but never in logs.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use data_encoding::{BASE32_NOPAD, BASE64};
use nkeys::{KeyPair, XKey};
use ringmesh_base::ids::AccountId;
use ringmesh_base::subject;
use ringmesh_proto::quote::Quoted;
use ringmesh_proto::redact;
use ringmesh_ring::WallTime;
use ringmesh_transport::tls::TlsAcceptor;
use rustls_pki_types::CertificateDer;
use serde_json::{Map, Value, json};
use sha2::{Digest, Sha512_256};

use super::operator::{compile, connection_types, contains, seconds};
use super::{ConnectionTypes, Expiry, Login, RateLimit, SessionLimits};
use crate::jwt::{self, AuthorizationResponse, Jwt, JwtError, User};
use crate::permissions::{Permissions, Rules};

/// The subject on which the server sends its requests. Clients of the service's account may not
/// publish to it, or they could forge requests.
pub const SUBJECT: &str = "$SYS.REQ.USER.AUTH";
/// The subjects on which the service responds.
const RESPONSES: &str = "$SYS._INBOX.>";
/// The header with the server's public xkey.
const KEY_HEADER: &str = "Nats-Server-Xkey";
/// The prefix of an encrypted payload.
const ENCRYPTED_PREFIX: &[u8] = b"xkv1";

/// Selects the clients that are subject to the callout.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Delegation {
    /// The account in which the service runs.
    pub account: AccountId,
    /// Users that bypass the callout, by name or nkey, including the service itself.
    pub exempt: Vec<Box<str>>,
    /// Accounts that use the callout; empty for all.
    pub accounts: Vec<AccountId>,
    /// The accounts that the service may assign.
    pub target_accounts: BTreeSet<AccountId>,
}

/// What a user of the service's account has to do with the callout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The user is in `auth_users`, and may receive requests and respond to them.
    Service,
    /// Any other user. It could read passwords in the requests, and lock a client out by responding
    /// before the service does.
    Bystander,
}

/// The server's signing nkey and encryption xkey.
#[derive(Clone)]
pub struct ServerKeys {
    signing: KeyPair,
    sealing: XKey,
}

/// Server metadata included in requests.
#[derive(Clone, Debug, Default)]
pub struct ServerDetails {
    /// The server's name.
    pub name: String,
    /// Where the server listens.
    pub host: String,
    /// The compatible nats-server version.
    pub version: String,
    /// The server's cluster; empty where there is none.
    pub cluster: String,
    /// `server_tags`
    pub tags: Vec<String>,
}

/// The configuration of one callout service.
pub struct Callout {
    /// The name of the service's account.
    pub account: String,
    /// The public keys that may sign a response. Outside operator mode, that is only `issuer`.
    pub signers: Vec<String>,
    /// In operator mode, the accounts that the service may assign, where `*` stands for all. `None`
    /// outside operator mode.
    pub target_accounts: Option<Vec<Box<str>>>,
    /// The service's public xkey; `None` disables encryption.
    pub xkey: Option<String>,
    /// The keys of this server.
    pub keys: Arc<ServerKeys>,
    /// Server metadata.
    pub server: ServerDetails,
}

/// The client to authenticate.
#[derive(derive_more::Debug)]
#[debug("CalloutClient {{ cid: {cid:?}, .. }}")] // Omits the secrets.
pub struct CalloutClient {
    /// The connection id.
    pub cid: u64,
    /// The client's address.
    pub address: IpAddr,
    /// The kind of the client's connection.
    pub connection: ConnectionTypes,
    /// The client's credentials.
    pub login: Login,
    /// The nonce of the client's INFO.
    pub nonce: Option<Box<str>>,
    /// `name` of CONNECT.
    pub name: Box<str>,
    /// The MQTT client id; empty for other protocols.
    pub mqtt_id: Box<str>,
    /// `lang` of CONNECT.
    pub lang: Box<str>,
    /// `version` of CONNECT.
    pub version: Box<str>,
    /// `protocol` of CONNECT.
    pub protocol: u8,
    /// The TLS session, if any.
    pub tls: Option<CalloutClientTls>,
}

/// The client's TLS session.
pub struct CalloutClientTls {
    /// The TLS version, such as `1.3`.
    pub version: &'static str,
    /// The cipher suite.
    pub cipher: &'static str,
    /// The certificates that the client presented. The handshake has not verified all of them.
    pub certificates: Vec<CertificateDer<'static>>,
    /// The TLS configuration of the client's listener, unless a reload has removed that.
    pub acceptor: Option<TlsAcceptor>,
}

/// An authorization request.
pub struct AuthRequest {
    /// A one-time user nkey that binds the response to this request.
    user: Box<str>,
    /// How many bytes of the body are headers.
    pub header_len: u32,
    /// Headers and payload.
    pub body: Vec<u8>,
}

/// A successful callout result.
#[derive(Debug, PartialEq, Eq)]
pub struct Admission {
    /// The assigned account.
    pub account: Box<str>,
    /// The user name.
    pub user: Box<str>,
    /// Whether the service has chosen that name. Otherwise the client has claimed it.
    pub is_named: bool,
    /// The tags in the user JWT.
    pub tags: Vec<Box<str>>,
    /// The user's permissions; `None` allows everything.
    pub permissions: Option<Arc<Permissions>>,
    /// The user's payload, subscription and rate limits.
    pub limits: SessionLimits,
    /// When the authorization expires.
    pub expiry: Option<Expiry>,
    /// In operator mode, the user JWT, which determines everything but the name.
    pub jwt: Option<Box<str>>,
}

/// Why a callout response does not admit the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Denial {
    /// The response is empty.
    Empty,
    /// Decryption failed.
    Decryption,
    /// The response or its user JWT cannot be decoded.
    Jwt(JwtError),
    /// The response claims are invalid.
    Claims(&'static str),
    /// The response is for another client, or another server. The text says which, for the log.
    Misdirected(&'static str),
    /// The signing key is unknown.
    Signer,
    /// The response claims to be issued for this account, which is not the service's account.
    ResponseAccount(Box<str>),
    /// The service rejected the client with this error.
    Refused(Box<str>),
    /// The user JWT is invalid.
    User(&'static str),
    /// The user JWT has the wrong subject.
    OtherUser {
        /// The request's user nkey.
        expected: Box<str>,
        /// The JWT's subject.
        found: Box<str>,
    },
    /// The connection type is not allowed.
    ConnectionType,
    /// `issuer_account` is set outside operator mode.
    IssuerAccount,
    /// The service may not put users in this account.
    Account(Box<str>),
    /// The user JWT has the wrong issuer.
    Issuer {
        /// The configured issuer.
        expected: Box<str>,
        /// The JWT's issuer.
        found: Box<str>,
    },
}

impl Delegation {
    /// Whether the callout applies to an account. It always applies to the global account, which
    /// unknown users default to.
    pub(super) fn covers(&self, account: AccountId) -> bool {
        account == AccountId::GLOBAL || self.accounts.is_empty() || self.accounts.contains(&account)
    }

    /// The role of a configured user, by its name or nkey.
    #[must_use]
    pub fn role_of(&self, user: &str) -> Role {
        Role::of(user, &self.exempt)
    }

    /// Adds the deny entries of `role` if `account` is the service's account.
    #[must_use]
    pub fn limit(
        &self,
        account: AccountId,
        role: Role,
        permissions: Option<Arc<Permissions>>,
    ) -> Option<Arc<Permissions>> {
        if account == self.account { Some(role.limit(permissions)) } else { permissions }
    }
}

impl Role {
    pub(super) fn of(user: &str, auth_users: &[Box<str>]) -> Self {
        if auth_users.iter().any(|name| **name == *user) { Self::Service } else { Self::Bystander }
    }

    /// Denies the parts of the exchange between server and service that are not for this role.
    pub(super) fn limit(self, permissions: Option<Arc<Permissions>>) -> Arc<Permissions> {
        let mut rules = permissions.map_or_else(Rules::default, |own| own.rules().clone());
        let deny = |list: &mut Vec<String>, filter: &str| {
            if !list.iter().any(|entry| entry == filter) {
                list.push(filter.to_owned());
            }
        };
        deny(&mut rules.publish.deny, SUBJECT);
        if self == Self::Bystander {
            deny(&mut rules.publish.deny, RESPONSES);
            deny(&mut rules.subscribe.deny, SUBJECT);
            deny(&mut rules.subscribe.deny, RESPONSES);
        }
        Arc::new(Permissions::new(rules))
    }
}

/// Whether `permissions` have the deny entries of a [`Role::Bystander`], and those cover `filter`.
#[must_use]
pub fn is_denied_to_bystander(permissions: &Permissions, filter: &[u8]) -> bool {
    let denied = &permissions.rules().subscribe.deny;
    let exchange = [SUBJECT, RESPONSES];
    exchange.iter().any(|part| subject::covers(part.as_bytes(), filter))
        && exchange.iter().all(|part| denied.iter().any(|entry| entry == part))
}

impl Default for ServerKeys {
    /// Generates new keys.
    fn default() -> Self {
        Self { signing: KeyPair::new_server(), sealing: XKey::new() }
    }
}

impl ServerKeys {
    /// The server's id: its public key.
    #[must_use]
    pub fn id(&self) -> String {
        self.signing.public_key()
    }
}

/// Why the service cannot be asked about a client.
#[derive(Debug)]
pub enum RequestError {
    /// The listener would now refuse the client's handshake, for example because the certificate
    /// has expired or a reload has removed its CA. The service would take the client for verified.
    UntrustedCertificate,
    /// A key cannot be used.
    Key(nkeys::error::Error),
}

impl From<nkeys::error::Error> for RequestError {
    fn from(error: nkeys::error::Error) -> Self {
        Self::Key(error)
    }
}

impl Callout {
    /// Builds an authorization request that expires after `timeout`.
    ///
    /// # Errors
    /// The listener no longer trusts the client's certificate, or a key cannot be used.
    pub fn build_request(
        &self,
        callout_client: &CalloutClient,
        now: WallTime,
        timeout: Duration,
    ) -> Result<AuthRequest, RequestError> {
        let user = KeyPair::new_user().public_key();
        let id = self.keys.id();
        let mut nats = json!({
            "server_id": self.server_id(&id),
            "user_nkey": user,
            "client_info": callout_client.info(),
            "connect_opts": callout_client.options(),
            "type": "authorization_request",
            "version": 2,
        });
        if let Some(tls) = &callout_client.tls {
            nats["client_tls"] = tls.claims(now)?;
        }
        let mut claims = json!({
            "aud": "nats-authorization-request",
            "exp": seconds(now + timeout),
            "iat": seconds(now),
            "iss": id,
            "sub": if self.has_operator() { Some(&self.account) } else { self.signers.first() },
            "nats": nats,
        });
        claims["jti"] =
            BASE32_NOPAD.encode(&Sha512_256::digest(claims.to_string().as_bytes())).into();
        let signed = jwt::sign(&self.keys.signing, &claims)?;
        let mut body = signed.into_bytes();
        let mut header_len = 0;
        if let Some(key) = &self.xkey {
            let sealed = self.keys.sealing.seal(&body, &XKey::from_public_key(key)?)?;
            let own = self.keys.sealing.public_key();
            let headers = format!("NATS/1.0\r\n{KEY_HEADER}: {own}\r\n\r\n");
            header_len = u32::try_from(headers.len()).unwrap_or_default();
            body = [headers.into_bytes(), sealed].concat();
        }
        Ok(AuthRequest { user: user.into(), header_len, body })
    }

    fn server_id(&self, id: &str) -> Value {
        let ServerDetails { name, host, version, cluster, tags } = &self.server;
        let mut server = json!({ "name": name, "host": host, "id": id, "version": version });
        if !cluster.is_empty() {
            server["cluster"] = json!(cluster);
        }
        if !tags.is_empty() {
            server["tags"] = json!(tags);
        }
        if self.xkey.is_some() {
            server["xkey"] = self.keys.sealing.public_key().into();
        }
        server
    }

    /// Verifies a response, with checks in nats-server's order.
    ///
    /// # Errors
    /// The reason why the client may not log in.
    pub fn verify_response(
        &self,
        pending: &AuthRequest,
        callout_client: &CalloutClient,
        response: &[u8],
        now: WallTime,
    ) -> Result<Admission, Denial> {
        if response.is_empty() {
            return Err(Denial::Empty);
        }
        let opened = self.open(response)?;
        let text = std::str::from_utf8(opened.as_deref().unwrap_or(response));
        let text = text.map_err(|_| Denial::Jwt(JwtError::Malformed))?;
        let response = Jwt::<AuthorizationResponse>::decode(text).map_err(|error| match error {
            JwtError::Key => Denial::Claims("Subject must be a user public key"),
            error => Denial::Jwt(error),
        })?;
        response.validate(seconds(now)).map_err(|error| Denial::Claims(error.as_str()))?;
        if response.subject != pending.user {
            return Err(Denial::Misdirected("expected user"));
        }
        if *response.audience != *self.keys.id() {
            return Err(Denial::Misdirected("server"));
        }
        let named = &*response.claims.issuer_account;
        if self.has_operator() && !named.is_empty() && named != self.account {
            return Err(Denial::ResponseAccount(named.into()));
        }
        // Encryption does not replace this check: a service whose signing key has been withdrawn
        // still has the xkey.
        if !self.has_signer(&response.issuer) {
            return Err(Denial::Signer);
        }
        if !response.claims.error.is_empty() {
            return Err(Denial::Refused(response.claims.error));
        }
        self.admit(pending, callout_client, &response.claims.jwt, now)
    }

    const fn has_operator(&self) -> bool {
        self.target_accounts.is_some()
    }

    fn has_signer(&self, key: &str) -> bool {
        self.signers.iter().any(|signer| *signer == *key)
    }

    /// Decrypts a response; `None` if it is plaintext.
    fn open(&self, response: &[u8]) -> Result<Option<Vec<u8>>, Denial> {
        let Some(key) = &self.xkey else { return Ok(None) };
        if !response.starts_with(ENCRYPTED_PREFIX) {
            return Ok(None);
        }
        let opened =
            XKey::from_public_key(key).and_then(|key| self.keys.sealing.open(response, &key));
        opened.map(Some).map_err(|_| Denial::Decryption)
    }

    /// Validates the user JWT of a response.
    fn admit(
        &self,
        pending: &AuthRequest,
        callout_client: &CalloutClient,
        jwt: &str,
        now: WallTime,
    ) -> Result<Admission, Denial> {
        let user = Jwt::<User>::decode(jwt).map_err(Denial::Jwt)?;
        user.validate(seconds(now)).map_err(|error| Denial::User(error.as_str()))?;
        let rights = &user.claims.rights;
        let permissions = compile(rights, rights.r#pub.clone(), rights.sub.clone());
        let permissions =
            permissions.map_err(|_| Denial::User("its permissions contain an invalid subject"))?;
        if user.subject != pending.user {
            let expected = pending.user.clone();
            let found = user.subject;
            return Err(Denial::OtherUser { expected, found });
        }
        // Only operator mode has `target_accounts`. The checks after this are for the other mode,
        // in which the JWT's audience names the account.
        if let Some(target_accounts) = &self.target_accounts {
            return self.admit_by_jwt(target_accounts, callout_client, user, jwt);
        }
        if !connection_types(&rights.allowed_connection_types).allow(callout_client.connection) {
            return Err(Denial::ConnectionType);
        }
        if !rights.src.is_empty()
            && !rights.src.iter().any(|network| contains(network, callout_client.address))
        {
            return Err(Denial::User("it does not allow this address"));
        }
        if !user.claims.issuer_account.is_empty() {
            return Err(Denial::IssuerAccount);
        }
        if !self.has_signer(&user.issuer) {
            let expected = self.signers.concat().into();
            return Err(Denial::Issuer { expected, found: user.issuer });
        }
        let expires_at =
            super::connect_times::expiry(rights, user.validity.expires_at, seconds(now))
                .map_err(Denial::User)?;
        let rate = RateLimit::from_tags(&user.claims.tags)
            .map_err(|invalid| Denial::User(invalid.as_str()))?;
        // A JWT omits a limit of zero. But services written for a nats-server that ignored
        // the limits commonly omit them all, and do not mean to admit a client that can do nothing.
        let has_limits = [rights.subs, rights.data, rights.payload] != [0; 3];
        let limit = |value: i64| u32::try_from(value).ok().filter(|_| has_limits);
        Ok(Admission {
            account: user.audience,
            is_named: !user.name.is_empty(),
            user: callout_client.user_name(user.name),
            permissions,
            limits: SessionLimits {
                payload: limit(rights.payload),
                subscriptions: limit(rights.subs),
                rate,
            },
            expiry: Expiry::first(expires_at, None),
            tags: user.claims.tags,
            jwt: None,
        })
    }

    /// Operator mode: checks only that the account is allowed. The authenticator then validates the
    /// JWT against that account.
    fn admit_by_jwt(
        &self,
        target_accounts: &[Box<str>],
        callout_client: &CalloutClient,
        user: Jwt<User>,
        jwt: &str,
    ) -> Result<Admission, Denial> {
        let account: Box<str> = user.issuer_account().into();
        if !target_accounts.iter().any(|allowed| **allowed == *account || **allowed == *"*") {
            return Err(Denial::Account(account));
        }
        Ok(Admission {
            account,
            is_named: !user.name.is_empty(),
            user: callout_client.user_name(user.name),
            permissions: None,
            limits: SessionLimits::default(),
            expiry: None,
            tags: user.claims.tags,
            jwt: Some(jwt.into()),
        })
    }

    /// The log message for a denial.
    #[must_use]
    pub fn explain(&self, denial: &Denial) -> String {
        let account = Quoted(self.account.as_bytes());
        match denial {
            Denial::Empty => {
                format!("Auth callout violation: \"no reason supplied\" on account {account}")
            }
            Denial::Decryption => {
                format!("Error decrypting auth callout response on account {account}")
            }
            Denial::Jwt(error) => capitalized(&error.to_string()),
            Denial::Claims(what) => {
                format!("Authorization response had validation errors: {what}")
            }
            Denial::Misdirected(expected) => {
                format!("Auth callout violation: auth callout response is not for {expected}")
            }
            Denial::Signer => {
                let key = if self.has_operator() {
                    "an unscoped signing key of the service's account"
                } else {
                    "the configured issuer"
                };
                format!(
                    "Auth callout signing key is unknown: sign every response, encrypted or not, \
                     with {key}"
                )
            }
            Denial::ResponseAccount(key) => {
                let key: String = key.chars().take(64).collect();
                format!("Auth callout response issuer account {key:?} is not the callout account")
            }
            Denial::Refused(reason) => {
                /// Maximum characters logged.
                const LEN_MAX: usize = 256;
                let is_text = |letter: &char| !letter.is_control();
                let reason: String = reason.chars().filter(is_text).take(LEN_MAX).collect();
                format!("Auth callout service returned an error: {reason}")
            }
            Denial::User(what) => format!("Error validating user JWT: {what}"),
            Denial::OtherUser { expected, found } => format!(
                "Expected authorized user of \"{expected}\" but got \"{found}\" on account {account}"
            ),
            Denial::ConnectionType => {
                format!("Authorized user on account {account} using invalid connection type")
            }
            Denial::Account(other) => format!(
                "Account \"{other}\" not permitted as valid account option for auth callout for account {account}"
            ),
            Denial::IssuerAccount => format!(
                "Error non operator mode account {account}: attempted to use issuer_account"
            ),
            Denial::Issuer { expected, found } => format!(
                "Wrong issuer for auth callout response on account {account}, expected \
                 \"{expected}\" got \"{found}\""
            ),
        }
    }
}

/// Uppercases the first character.
fn capitalized(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

impl CalloutClient {
    /// The identity that the client claims to have. A token is redacted.
    fn claimed(&self) -> String {
        let Login { nkey, user, token, .. } = &self.login;
        let texts = [nkey, user].into_iter().flatten().map(|text| (**text).to_owned());
        let key = self.jwt().map(|jwt| jwt.subject.into());
        let secret = token.iter().filter(|token| !token.is_empty());
        let secret = secret.map(|_| redact::REDACTED.to_owned());
        texts.chain(key).chain(secret).find(|text| !text.is_empty()).unwrap_or_default()
    }

    /// The user name that the service has assigned, or else the name that the client claims.
    fn user_name(&self, name: Box<str>) -> Box<str> {
        if name.is_empty() { self.claimed().into() } else { name }
    }

    /// The client's JWT, whose signature was already verified.
    fn jwt(&self) -> Option<Jwt<User>> {
        Jwt::decode_again(self.login.jwt.as_deref()?).ok()
    }

    fn info(&self) -> Value {
        let (kind, protocol) = match self.connection {
            ConnectionTypes::LEAFNODE | ConnectionTypes::LEAFNODE_WS => ("Leafnode", ""),
            ConnectionTypes::WEBSOCKET => ("Client", "websocket"),
            ConnectionTypes::MQTT | ConnectionTypes::MQTT_WS => ("Client", "mqtt"),
            _ => ("Client", "nats"),
        };
        let mut info = Map::new();
        info.insert("host".into(), self.address.to_string().into());
        info.insert("id".into(), self.cid.into());
        info.insert("kind".into(), kind.into());
        // If the client has signed the nonce, pass it on, so that the service can verify the
        // signature.
        let nonce = if self.login.signature.is_some() { self.nonce.as_deref() } else { None };
        let user = self.claimed();
        let jwt = self.jwt();
        for (key, text) in [
            ("user", &*user),
            ("name_tag", jwt.as_ref().map_or("", |jwt| &jwt.name)),
            ("name", &self.name),
            ("type", protocol),
            ("mqtt_id", &self.mqtt_id),
            ("nonce", nonce.unwrap_or_default()),
        ] {
            insert_if_set(&mut info, key, text);
        }
        info.into()
    }

    fn options(&self) -> Value {
        let presented = self.login.credentials();
        // An MQTT client sends its JWT as the password. Outside operator mode the login has no
        // separate JWT, so we pass the password as the JWT if it is one.
        let is_mqtt = matches!(self.connection, ConnectionTypes::MQTT | ConnectionTypes::MQTT_WS);
        let is_jwt = |text: &&str| is_mqtt && Jwt::<User>::decode(text).is_ok();
        let jwt = presented.jwt.or_else(|| presented.pass.filter(is_jwt));
        let mut options = Map::new();
        options.insert("protocol".into(), self.protocol.into());
        for (key, text) in [
            ("jwt", jwt),
            ("nkey", presented.nkey),
            ("sig", presented.signature),
            ("auth_token", presented.token),
            ("user", presented.user),
            ("pass", presented.pass),
            ("name", Some(&*self.name)),
            ("lang", Some(&*self.lang)),
            ("version", Some(&*self.version)),
        ] {
            insert_if_set(&mut options, key, text.unwrap_or_default());
        }
        options.into()
    }
}

fn insert_if_set(object: &mut Map<String, Value>, key: &str, text: &str) {
    if !text.is_empty() {
        object.insert(key.to_owned(), text.into());
    }
}

impl CalloutClientTls {
    /// The request's `client_tls`. It has only the certificates on a verified path, because a
    /// client can append any other certificate to those that it presents.
    fn claims(&self, now: WallTime) -> Result<Value, RequestError> {
        let mut claims = json!({ "version": self.version, "cipher": self.cipher });
        let Some(acceptor) = &self.acceptor else { return Ok(claims) };
        let path = acceptor.verified_path(&self.certificates, now.since_epoch());
        let path = path.ok_or(RequestError::UntrustedCertificate)?;
        let chain: Vec<String> = path.iter().map(|der| pem(der)).collect();
        if !chain.is_empty() {
            claims["verified_chains"] = json!([chain]);
        }
        Ok(claims)
    }
}

/// PEM-encodes a DER certificate.
fn pem(certificate: &[u8]) -> String {
    /// Bytes of a line of 64 characters.
    const LINE: usize = 48;
    let lines: String = certificate.chunks(LINE).map(|line| BASE64.encode(line) + "\n").collect();
    format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
}

impl fmt::Debug for ServerKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerKeys").field("id", &self.id()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A callout, the service's keys and a client.
    fn service(is_encrypted: bool) -> (Callout, KeyPair, XKey, CalloutClient) {
        let issuer = KeyPair::new_account();
        let sealing = XKey::new();
        let callout = Callout {
            account: "AUTH".to_owned(),
            signers: vec![issuer.public_key()],
            target_accounts: None,
            xkey: is_encrypted.then(|| sealing.public_key()),
            keys: Arc::default(),
            server: ServerDetails { name: "S".to_owned(), ..ServerDetails::default() },
        };
        let login =
            Login { user: Some("ann".into()), pass: Some("secret".into()), ..Login::default() };
        let callout_client = CalloutClient {
            mqtt_id: Box::default(),
            cid: 7,
            address: IpAddr::from([127, 0, 0, 1]),
            connection: ConnectionTypes::STANDARD,
            login,
            nonce: Some("nonce".into()),
            name: "n".into(),
            lang: Box::default(),
            version: Box::default(),
            protocol: 1,
            tls: Some(CalloutClientTls {
                version: "1.3",
                cipher: "C",
                certificates: Vec::new(),
                acceptor: None,
            }),
        };
        (callout, issuer, sealing, callout_client)
    }

    const NOW: WallTime = WallTime::from_unix_nanos(1_000_000_000_000);

    fn claims(jwt: &str) -> Value {
        let body = jwt.split('.').nth(1).unwrap();
        let body = data_encoding::BASE64URL_NOPAD.decode(body.as_bytes()).unwrap();
        serde_json::from_slice(&body).unwrap()
    }

    /// A response that admits the request's user with `rights`.
    fn response(issuer: &KeyPair, request: &Value, rights: &Value) -> String {
        let key = issuer.public_key();
        let user = &request["nats"]["user_nkey"];
        let mut nats = json!({"type": "user", "version": 2});
        nats.as_object_mut().unwrap().extend(rights.as_object().unwrap().clone());
        let jwt = json!({"iss": key, "sub": user, "aud": "APP", "exp": 2000, "nats": nats});
        let nats = json!({
            "type": "authorization_response", "version": 2, "jwt": jwt::sign(issuer, &jwt).unwrap(),
        });
        let all = json!({"iss": key, "sub": user, "aud": request["iss"], "nats": nats});
        jwt::sign(issuer, &all).unwrap()
    }

    #[test]
    fn response_assigns_an_account() {
        let (callout, issuer, _, callout_client) = service(false);
        let pending = callout.build_request(&callout_client, NOW, Duration::from_secs(2)).unwrap();
        assert_eq!(pending.header_len, 0);
        let request = claims(std::str::from_utf8(&pending.body).unwrap());
        assert_eq!((&request["exp"], &request["sub"]), (&json!(1002), &json!(callout.signers[0])));
        assert_eq!(request["nats"]["connect_opts"]["pass"], "secret");
        assert_eq!(request["nats"]["client_info"].get("nonce"), None, "nothing was signed");
        assert_eq!(request["nats"]["client_tls"], json!({"version": "1.3", "cipher": "C"}));
        let pem = pem(&[1; 49]);
        assert_eq!(pem.lines().map(str::len).collect::<Vec<_>>(), [27, 64, 4, 25]);

        let rights = json!({"pub": {"allow": ["x"]}, "src": ["127.0.0.0/8"], "payload": 3});
        let payload = response(&issuer, &request, &rights);
        let admission =
            callout.verify_response(&pending, &callout_client, payload.as_bytes(), NOW).unwrap();
        assert_eq!((&*admission.account, &*admission.user), ("APP", "ann"));
        assert_eq!(
            admission.limits,
            SessionLimits { payload: Some(3), subscriptions: Some(0), ..Default::default() }
        );
        assert!(!admission.permissions.unwrap().may_publish(b"y"));
        assert_eq!(admission.expiry.unwrap().at, WallTime::from_unix_nanos(2_000_000_000_000));

        let rights = json!({"src": ["10.0.0.0/8"]});
        let payload = response(&issuer, &request, &rights);
        let denial = callout
            .verify_response(&pending, &callout_client, payload.as_bytes(), NOW)
            .unwrap_err();
        assert_eq!(
            callout.explain(&denial),
            "Error validating user JWT: it does not allow this address"
        );
        let another = callout.build_request(&callout_client, NOW, Duration::from_secs(2)).unwrap();
        let denial = callout
            .verify_response(&another, &callout_client, payload.as_bytes(), NOW)
            .unwrap_err();
        assert_eq!(denial, Denial::Misdirected("expected user"));
    }

    #[test]
    fn requests_and_responses_are_encrypted() {
        let (callout, issuer, sealing, callout_client) = service(true);
        let pending = callout.build_request(&callout_client, NOW, Duration::from_secs(2)).unwrap();
        let (headers, sealed) = pending.body.split_at(pending.header_len as usize);
        let headers = std::str::from_utf8(headers).unwrap();
        let server = headers.strip_prefix("NATS/1.0\r\nNats-Server-Xkey: ").unwrap();
        let server = XKey::from_public_key(server.trim_end()).unwrap();
        let request = sealing.open(sealed, &server).unwrap();
        let request = claims(std::str::from_utf8(&request).unwrap());
        let payload = response(&issuer, &request, &json!({}));
        let sealed = sealing.seal(payload.as_bytes(), &server).unwrap();
        let verify_response =
            |response: &[u8]| callout.verify_response(&pending, &callout_client, response, NOW);
        assert!(verify_response(&sealed).is_ok() && verify_response(payload.as_bytes()).is_ok());
        let strange = XKey::new().seal(payload.as_bytes(), &server).unwrap();
        assert_eq!(verify_response(&strange), Err(Denial::Decryption));
    }

    #[test]
    fn malformed_responses_do_not_panic_or_leak_secrets() {
        let (callout, _, _, callout_client) = service(true);
        let pending = callout.build_request(&callout_client, NOW, Duration::from_secs(2)).unwrap();
        for response in [&b""[..], b"x", b"xkv1", b"xkv1012345678901234567890123456789", b"\xff.."]
        {
            let denial =
                callout.verify_response(&pending, &callout_client, response, NOW).unwrap_err();
            assert!(!callout.explain(&denial).is_empty());
        }
        assert_eq!(format!("{callout_client:?}"), "CalloutClient { cid: 7, .. }");
        assert!(format!("{:?}", callout.keys).ends_with(", .. }"));
    }
}
