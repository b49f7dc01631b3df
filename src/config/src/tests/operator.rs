//! Operator mode. The real server runs on such configurations in
//! `tests/integration/auth/operator.rs`.

use nkeys::{KeyPair, KeyPairType};
use ringmesh_test_support::jwt::sign;
use serde_json::{Value, json};

use super::*;

fn key(kind: KeyPairType) -> KeyPair {
    KeyPair::new_from_raw(kind, [1; 32]).unwrap()
}

fn jwt(issuer: &KeyPair, subject: &KeyPair, nats: &Value) -> String {
    let iss = issuer.public_key();
    let sub = subject.public_key();
    sign(issuer, &json!({"iss": iss, "sub": sub, "name": "N", "nats": nats}))
}

/// An operator with these claims in addition to the defaults.
fn operator(extra: &Value) -> String {
    let mut claims = json!({"type": "operator", "version": 2});
    claims.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    let operator = key(KeyPairType::Operator);
    format!("operator: {}\n", jwt(&operator, &operator, &claims))
}

/// One account with these claims in addition to the defaults.
fn preload(issuer: &KeyPair, extra: &Value) -> String {
    let mut claims = json!({"type": "account", "version": 2});
    claims.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    let account = key(KeyPairType::Account);
    let jwt = jwt(issuer, &account, &claims);
    format!("resolver: MEMORY\nresolver_preload: {{\n {}: {jwt}\n}}\n", account.public_key())
}

#[test]
fn accounts_are_those_of_the_operator() {
    let signer = key(KeyPairType::Operator);
    let claims = json!({
        "limits": {"disk_storage": 5, "conn": 3, "exports": 1},
        "mappings": {"a": [{"subject": "b"}]},
        "exports": [{"subject": "x", "type": "stream"}],
    });
    let text = operator(&json!({})) + &preload(&signer, &claims);
    let loaded = load_text(text.as_bytes()).unwrap();
    let [account] = &loaded.options.accounts[..] else { panic!("one account") };
    assert_eq!(account.name, key(KeyPairType::Account).public_key());
    assert!(account.jetstream && account.jwt.is_some() && loaded.options.auth_required());
    assert_eq!((account.storage.max_storage, account.mappings.len()), (5, 1));

    let stranger = KeyPair::new_operator();
    let text = operator(&json!({})) + &preload(&stranger, &claims);
    let loaded = load_text(text.as_bytes()).unwrap();
    assert!(loaded.options.accounts[0].jwt.is_none());
    let notice = loaded.notices.last().unwrap();
    assert!(notice.ends_with("Account JWT not signed by trusted operator"), "{notice}");
}

#[test]
fn an_operator_may_be_known_by_its_key_alone() {
    let signer = key(KeyPairType::Operator);
    let rest = preload(&signer, &json!({}));
    for text in ["trusted: K\n", "trusted_keys: [K]\n"] {
        let text = text.replace('K', &signer.public_key()) + &rest;
        let options = load_text(text.as_bytes()).unwrap().options;
        assert!(options.accounts[0].jwt.is_some() && options.auth_required(), "{text}");
    }
}

#[test]
fn invalid_account_jwt_accepts_no_users() {
    let signer = key(KeyPairType::Operator);
    let to = |subject: &str| json!({"subject": subject, "weight": 60});
    for (claims, expected) in [
        (json!({"mappings": {"a": [to("b"), to("c")]}}), "total weight needs to be <= 100"),
        (json!({"exports": [{"subject": "a..b", "type": "stream"}]}), "invalid subject \"a..b\""),
    ] {
        let text = operator(&json!({})) + &preload(&signer, &claims);
        let loaded = load_text(text.as_bytes()).unwrap();
        assert!(loaded.options.accounts[0].jwt.is_none());
        let notice = loaded.notices.last().unwrap();
        assert!(notice.contains(expected), "{notice}");
    }
}

#[test]
fn accepts_memory_resolver_block_with_a_password() {
    let signer = key(KeyPairType::Operator);
    let accounts = preload(&signer, &json!({})).replace("MEMORY", "{ type: mem }");
    let text = operator(&json!({})) + &accounts + "authorization { user: a, password: b }";
    let loaded = load_text(text.as_bytes()).unwrap();
    assert!(loaded.options.accounts[0].jwt.is_some());
}

#[test]
fn options_conflicting_with_operator_mode_are_rejected() {
    let signer = key(KeyPairType::Operator);
    let defaults = || preload(&signer, &json!({}));
    let minimal = || operator(&json!({}));
    let mut wrong = Vec::new();
    for (text, expected) in [
        (minimal(), "operators require an account resolver to be configured"),
        (
            minimal() + &defaults() + "accounts { A {} }",
            "operators do not allow Accounts to be conf",
        ),
        (
            minimal() + &defaults() + "authorization { users: [ {user: a, password: b} ] }",
            "operators do not allow users to be configured directly",
        ),
        (minimal() + &defaults() + "no_auth_user: a", "no_auth_user not compatible with Trusted"),
        (
            operator(&json!({"system_account": "AB"})) + &defaults() + "system_account: AC",
            "system_account in config and operator JWT must be identical",
        ),
        (
            operator(&json!({"assert_server_version": "2.16.0"})) + &defaults(),
            "expected minor version 16 > server minor version 15",
        ),
        ("operator: eyJ".into(), "text:1:0: error parsing operator JWT: expected 3 chunks"),
        ("operator: o.jwt".into(), "text:1:0: error parsing operator JWT: open o.jwt: no such"),
        ("trusted: O5".into(), "text:1:0: trust key \"O5\" required to be a valid public operator"),
        (
            format!("trusted: {}\n", key(KeyPairType::Operator).public_key())
                + &operator(&json!({}))
                + &defaults(),
            "conflicting options for 'TrustedKeys' and 'TrustedOperators'",
        ),
        (
            "operator: 5".into(),
            "text:1:0: error parsing operators: expected a string or a list, got a number",
        ),
        (defaults(), "text:3:2: resolver_preload has no effect without an operator"),
        (
            minimal() + "default_sentinel: x",
            "text:2:1: default sentinel JWT not valid: expected 3 chunks",
        ),
        (minimal() + "resolver_pinned_accounts: x", "text:2:1: pinned account key \"x\" is not a"),
        (minimal() + "resolver_preload { A: b }", "text:2:20: invalid account JWT: "),
        (
            minimal() + "resolver { type: full }",
            "text:2:1: dir has no value and needs to point to a",
        ),
        (
            minimal() + "resolver { type: full, dir: d, hard_delete: true }",
            "text:2:1: hard_delete has no effect without delete",
        ),
    ] {
        let error = load_text(text.as_bytes()).unwrap_err();
        if !error.contains(expected) {
            wrong.push(format!("{expected}\n{error}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn trusted_keys_without_a_resolver_admit_nobody() {
    let text = format!("trusted_keys: [{}]", key(KeyPairType::Operator).public_key());
    let loaded = load_text(text.as_bytes()).unwrap();
    assert!(loaded.options.auth_required());
    assert!(loaded.notices.last().unwrap().ends_with("no user can log in"));
}

#[test]
fn a_reload_cannot_remove_the_operator() {
    let signer = key(KeyPairType::Operator);
    let rest = preload(&signer, &json!({}));
    let keys = format!("trusted: {}\n", signer.public_key());
    for (trust, field) in [(operator(&json!({})), "TrustedOperators"), (keys, "TrustedKeys")] {
        let error = reloaded(&[], &(trust + &rest), &rest).unwrap_err();
        assert_eq!(error, format!("config reload not supported for {field}: old=true, new=false"));
    }
}
