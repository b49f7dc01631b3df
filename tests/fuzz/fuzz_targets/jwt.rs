//! Correctly signed JWTs with arbitrary claims go through validation, account resolution and
//! login. Nothing panics, and a login always has a valid chain of trust.
//!
//! The input is a JSON array of claim sets. `@O`, `@A`, `@B`, `@S` and `@U` stand for public keys,
//! and `@T` for the preceding token. Each set is signed with the key in its `iss`.

#![no_main]

use std::sync::LazyLock;
use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use nkeys::{KeyPair, KeyPairType};
use ringmesh_auth::account::Accounts;
use ringmesh_auth::jwt::{self, Claims, Jwt, Validity};
use ringmesh_auth::{AuthConfig, AuthMethod, Authenticator, Credentials, Trust, Verdict};
use ringmesh_config::OperatorOptions;
use serde_json::Value;

/// Unix seconds.
const NOW: i64 = 500;
const TOKENS_MAX: usize = 8;
/// `@T` could otherwise grow tokens exponentially.
const NESTED_BYTES_MAX: usize = 2048;

static KEYS: LazyLock<[(&str, KeyPair); 5]> = LazyLock::new(|| {
    use KeyPairType::{Account, Operator, User};
    [("@O", Operator), ("@A", Account), ("@B", Account), ("@S", Account), ("@U", User)].map(
        |(name, kind)| {
            (
                name,
                KeyPair::new_from_raw(kind, [name.as_bytes()[1]; 32]).expect("any seed is valid"),
            )
        },
    )
});

fuzz_target!(|input: &[u8]| {
    match serde_json::from_slice::<Vec<Value>>(input) {
        Ok(sets) => check(&sets),
        Err(_) => validate::<jwt::User>(&String::from_utf8_lossy(input)),
    }
});

fn check(sets: &[Value]) {
    let mut tokens: Vec<String> = Vec::new();
    for claims in sets.iter().take(TOKENS_MAX) {
        let previous = tokens.last().filter(|token| token.len() <= NESTED_BYTES_MAX);
        tokens.extend(sign(claims, previous.map_or("", String::as_str)));
    }
    let mut accounts: Vec<Jwt<jwt::Account>> =
        tokens.iter().filter_map(|token| Jwt::decode_again(token).ok()).collect();
    // A resolver holds one JWT for each account.
    accounts.sort_by(|one, other| one.subject.cmp(&other.subject));
    accounts.dedup_by(|one, other| one.subject == other.subject);
    let auth = authenticator(&accounts);
    for token in &tokens {
        validate::<jwt::Operator>(token);
        validate::<jwt::Deletion>(token);
        validate::<jwt::AuthorizationResponse>(token);
        let mut credentials = Credentials { jwt: Some(token), ..Credentials::default() };
        credentials.now = credentials.now + Duration::from_secs(NOW.unsigned_abs());
        let Verdict::Accepted(_) = auth.check(&credentials) else { continue };
        let user = Jwt::<jwt::User>::decode_again(token).expect("it has logged in");
        let account = accounts.iter().find(|account| *account.subject == *user.issuer_account());
        let account = account.expect("its account exists");
        assert_eq!(*account.issuer, *KEYS[0].1.public_key());
        let mut keys = account.claims.signing_keys.iter().map(jwt::SigningKey::key);
        assert!(user.issuer == account.subject || keys.any(|key| *key == *user.issuer));
        assert!(!account.claims.revocations.contains(&user));
        assert!(!account.claims.limits.disallow_bearer, "no nonce was signed");
        for Validity { not_before, expires_at } in [user.validity, account.validity] {
            assert!((not_before..=expires_at.unwrap_or(NOW)).contains(&NOW));
        }
    }
}

fn sign(claims: &Value, previous: &str) -> Option<String> {
    let (_, issuer) = KEYS.iter().find(|(name, _)| claims["iss"] == *name)?;
    let text = KEYS
        .iter()
        .fold(claims.to_string(), |text, (name, key)| text.replace(name, &key.public_key()));
    jwt::sign(issuer, &serde_json::from_str(&text.replace("@T", previous)).ok()?).ok()
}

fn validate<C: Claims>(text: &str) {
    if let Ok(token) = Jwt::<C>::decode(text) {
        assert!(token.validate(NOW).is_err() || token.validity.not_before <= NOW);
    }
}

fn authenticator(jwts: &[Jwt<jwt::Account>]) -> Authenticator {
    let signers = [(KEYS[0].1.public_key().into(), Validity::default())].into();
    let operator = OperatorOptions { signers, ..OperatorOptions::default() };
    let checked: Vec<_> = jwts.iter().map(|jwt| operator.check_account(jwt)).collect();
    let resolved = operator.accounts(checked.iter(), "", NOW);
    assert!(resolved.outdated_at.is_none_or(|at| at > NOW), "the control loop would spin");
    let mut ids = Accounts::new("$SYS");
    for account in resolved.accounts {
        let id = ids.add(&account.name, false);
        ids.set_jwt(id, account.jwt);
    }
    Authenticator::new(AuthConfig {
        method: AuthMethod::Jwts(Trust::new(ids.into())),
        no_auth_user: None,
        allows_anonymous: false,
        permissions: None,
        timeout: Duration::ZERO,
    })
}
