//! Builders for operator, account and user JWTs.

use std::path::Path;

use data_encoding::BASE64URL_NOPAD;
use nkeys::{KeyPair, KeyPairType};
use serde_json::{Value, json};

/// An operator with its accounts.
pub struct Operator {
    pub operator: KeyPair,
    pub system: KeyPair,
    pub account: KeyPair,
    /// A signing key of the account.
    pub signer: KeyPair,
    /// A scoped signing key of the account.
    pub scope: KeyPair,
    pub user: KeyPair,
}

impl Default for Operator {
    fn default() -> Self {
        Self::new()
    }
}

impl Operator {
    pub fn new() -> Self {
        Self {
            operator: key(KeyPairType::Operator, 1),
            system: key(KeyPairType::Account, 2),
            account: key(KeyPairType::Account, 3),
            signer: key(KeyPairType::Account, 4),
            scope: key(KeyPairType::Account, 5),
            user: key(KeyPairType::User, 6),
        }
    }

    /// The configuration, as `nsc generate config --mem-resolver` writes it.
    pub fn config(&self, accounts: &[(&KeyPair, String)]) -> String {
        let system = self.system.public_key();
        let claims = json!({"type": "operator", "version": 2, "system_account": system});
        // nats-server refuses a reload that changes the operator's JWT, if only in its time.
        let issued = json!({"iat": 1_700_000_000});
        let operator = jwt(&self.operator, &self.operator, "O", &issued, &claims);
        let own = self.account_jwt(&self.system, "SYS", &json!({}));
        let mut config = format!(
            "// Operator \"O\"\noperator: {operator}\n\nsystem_account: {system}\n\n\
             resolver: MEMORY\n\nresolver_preload: {{\n  // Account \"SYS\"\n  {system}: {own}\n"
        );
        for (account, jwt) in accounts {
            config.push_str(&format!("\n  {}: {jwt}\n", account.public_key()));
        }
        config + "\n}\n"
    }

    /// The configuration, as `nsc generate config --nats-resolver` writes it.
    pub fn with_directory(&self, directory: &Path, interval: &str) -> String {
        let resolver = format!(
            "resolver {{\n type: full\n dir: {directory:?}\n allow_delete: false\n interval: \"{interval}\"\n timeout: \"1.9s\"\n}}"
        );
        self.config(&[]).replace("resolver: MEMORY", &resolver)
    }

    /// An account JWT: unlimited defaults merged with `claims`.
    pub fn account_jwt(&self, account: &KeyPair, name: &str, claims: &Value) -> String {
        self.account_until(account, name, 0, claims)
    }

    pub fn account_until(&self, account: &KeyPair, name: &str, end: i64, claims: &Value) -> String {
        let mut all = json!({
            "type": "account", "version": 2, "default_permissions": {"pub": {}, "sub": {}},
            "limits": {"subs": -1, "data": -1, "payload": -1, "imports": -1, "exports": -1,
                       "wildcards": true, "conn": -1, "leaf": -1},
        });
        merge(&mut all, claims);
        let end = if end == 0 { json!({}) } else { json!({ "exp": end }) };
        jwt(&self.operator, account, name, &end, &all)
    }

    /// The account with both of its signing keys.
    pub fn usual_account(&self, claims: &Value) -> String {
        let template = json!({
            "pub": {"allow": ["{{name()}}.{{tag(team)}}.>"]}, "sub": {"deny": ["{{account-name()}}.x"]},
            "subs": 2, "data": -1, "payload": 100, "allowed_connection_types": ["STANDARD"],
        });
        let scope = json!({
            "kind": "user_scope", "key": self.scope.public_key(), "role": "r", "template": template,
        });
        let mut all = json!({
            "signing_keys": [self.signer.public_key(), scope],
            "default_permissions": {"pub": {"deny": "secret"}, "sub": {}},
        });
        all["default_permissions"]["pub"]["deny"] = json!(["secret"]);
        merge(&mut all, claims);
        self.account_jwt(&self.account, "Acme", &all)
    }

    /// A user JWT. `standard` holds top-level claims and `rights` those under `nats`.
    pub fn user_jwt(&self, signer: &KeyPair, standard: &Value, rights: &Value) -> String {
        let mut all = json!({"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1});
        if signer.public_key() == self.scope.public_key() {
            all = json!({"type": "user", "version": 2});
        }
        if signer.public_key() != self.account.public_key() {
            all["issuer_account"] = json!(self.account.public_key());
        }
        merge(&mut all, rights);
        jwt(signer, &self.user, "ann", standard, &all)
    }
}

pub fn key(kind: KeyPairType, number: u8) -> KeyPair {
    KeyPair::new_from_raw(kind, [number; 32]).unwrap()
}

/// Merges two JSON objects recursively.
pub fn merge(into: &mut Value, from: &Value) {
    for (key, value) in from.as_object().unwrap() {
        match into.get_mut(key) {
            Some(inner) if inner.is_object() && value.is_object() => merge(inner, value),
            Some(_) | None => into[key] = value.clone(),
        }
    }
}

pub fn jwt(
    issuer: &KeyPair,
    subject: &KeyPair,
    name: &str,
    standard: &Value,
    nats: &Value,
) -> String {
    let mut claims = json!({
        "jti": "X", "iat": now() - 60, "iss": issuer.public_key(), "name": name,
        "sub": subject.public_key(), "nats": nats,
    });
    merge(&mut claims, standard);
    sign(issuer, &claims)
}

/// Signs exactly these claims.
pub fn sign(key: &KeyPair, claims: &Value) -> String {
    let encode = |bytes: &[u8]| BASE64URL_NOPAD.encode(bytes);
    let header = json!({"typ": "JWT", "alg": "ed25519-nkey"});
    let [header, claims] = [&header, claims].map(|part| encode(part.to_string().as_bytes()));
    let signed = format!("{header}.{claims}");
    format!("{signed}.{}", encode(&key.sign(signed.as_bytes()).unwrap()))
}

#[allow(clippy::disallowed_methods, reason = "JWTs end by the real clock")]
pub fn now() -> i64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    i64::try_from(now.as_secs()).unwrap()
}
