use nkeys::KeyPairType;
use proptest::prelude::*;
use serde_json::json;

use super::*;

fn encode(value: &Value) -> String {
    BASE64URL_NOPAD.encode(value.to_string().as_bytes())
}

/// A token with these claims, signed with a key.
pub(crate) fn sign(key: &KeyPair, header: &Value, claims: &Value) -> String {
    let signed = format!("{}.{}", encode(header), encode(claims));
    format!("{signed}.{}", BASE64URL_NOPAD.encode(&key.sign(signed.as_bytes()).unwrap()))
}

pub(crate) fn header() -> Value {
    json!({"typ": "JWT", "alg": "ed25519-nkey"})
}

fn claims(account: &KeyPair, user: &KeyPair, nats: &Value) -> Value {
    json!({"iss": account.public_key(), "sub": user.public_key(), "nats": nats})
}

#[test]
fn an_account_with_a_malformed_xkey_is_invalid() {
    let (operator, account) = (KeyPair::new_operator(), KeyPair::new_account());
    for (xkey, is_valid) in [
        (nkeys::XKey::new().public_key(), true),
        (String::new(), true),
        ("X1".to_owned(), false),
        (account.public_key(), false),
    ] {
        let nats = json!({"type": "account", "version": 2, "authorization": {"xkey": xkey}});
        let text = sign(&operator, &header(), &claims(&operator, &account, &nats));
        assert_eq!(Jwt::<Account>::decode(&text).unwrap().validate(0).is_ok(), is_valid, "{xkey}");
    }
}

#[test]
fn decode_checks_signature_type_and_keys() {
    let account = KeyPair::new_account();
    let other = KeyPair::new_account();
    let user = KeyPair::new_user();
    let operator = KeyPair::new_operator();
    let nats = json!({"type": "user", "version": 2, "tags": null, "src": "1.0.0.0/8, ::/0"});
    let decode = |text: &str| Jwt::<User>::decode(text);
    let fits = claims(&account, &user, &nats);
    let good = sign(&account, &header(), &fits);
    let token = decode(&good).unwrap();
    assert_eq!(*token.subject, *user.public_key());
    assert_eq!(token.claims.rights.src, ["1.0.0.0/8".into(), "::/0".into()]);
    let decorated =
        format!("-----BEGIN NATS USER JWT-----\r\n{good}\r\n------END NATS USER JWT------\n");
    assert_eq!(decode(&decorated).unwrap(), token);

    let with = |nats: Value| sign(&account, &header(), &claims(&account, &user, &nats));
    for (text, expected) in [
        (sign(&other, &header(), &fits), JwtError::Signature),
        (good.replacen('.', ".e30", 1), JwtError::Malformed),
        (sign(&account, &json!({"typ": "JWT", "alg": "none"}), &fits), JwtError::Header),
        (with(json!({"type": "account", "version": 2})), JwtError::Kind),
        (with(json!({"type": "user", "version": 3})), JwtError::Version(3)),
        (sign(&operator, &header(), &claims(&operator, &user, &nats)), JwtError::Key),
        (sign(&account, &header(), &claims(&account, &other, &nats)), JwtError::Key),
        (String::new(), JwtError::Malformed),
        ("a.b.c".to_owned(), JwtError::Malformed),
    ] {
        let error = decode(&text).unwrap_err();
        // A part more may also make the claims unreadable.
        let is_claims = matches!(error, JwtError::Claims(_)) && expected == JwtError::Malformed;
        assert!(error == expected || is_claims, "{error:?}, not {expected:?}");
    }
}

#[test]
fn version_1_tokens_are_accepted() {
    let account = KeyPair::new_account();
    let signer = KeyPair::new_account();
    let user = KeyPair::new_user();
    let claims = json!({
        "iss": signer.public_key(), "sub": user.public_key(), "type": "user", "tags": ["a"],
        "issuer_account": account.public_key(), "nats": {"pub": {"allow": ["b"]}, "data": 7},
    });
    let header = json!({"typ": "jwt", "alg": "ed25519"});
    let text = sign(&signer, &header, &claims);
    assert_eq!(Jwt::<User>::decode(&text), Err(JwtError::Signature), "that of version 2");
    let claims = encode(&claims);
    let signature = BASE64URL_NOPAD.encode(&signer.sign(claims.as_bytes()).unwrap());
    let text = format!("{}.{claims}.{signature}", encode(&header));
    let User { rights, issuer_account, tags } = Jwt::<User>::decode(&text).unwrap().claims;
    assert_eq!((*issuer_account).to_owned(), account.public_key());
    assert_eq!((tags, rights.r#pub.allow), (vec!["a".into()], vec!["b".to_owned()]));
    assert_eq!((rights.subs, rights.data, rights.payload), (-1, 7, -1));
    assert_eq!(Jwt::<Account>::decode(&text), Err(JwtError::Kind));
}

proptest! {
    #[test]
    fn no_text_panics(text: String, header: String, claims: String) {
        prop_assert!(Jwt::<User>::decode(&text).is_err());
        let parts = [header, claims, text].map(|part| BASE64URL_NOPAD.encode(part.as_bytes()));
        prop_assert!(Jwt::<User>::decode(&parts.join(".")).is_err());
    }

    #[test]
    #[ignore = "slow"]
    fn no_claims_panic(number: i64, text: String, seed: [u8; 32]) {
        let account = KeyPair::new_from_raw(KeyPairType::Account, seed).unwrap();
        let user = KeyPair::new_user();
        for nats in [
            json!({"type": "user", "version": 2, "subs": number, "src": text, "tags": [text]}),
            json!({"type": "user", "version": 2, "resp": {"max": number, "ttl": number}}),
            json!({"type": "user", "version": 2, "pub": {"allow": text}}),
            json!(text),
            json!(number),
        ] {
            let _ = Jwt::<User>::decode(&sign(&account, &header(), &claims(&account, &user, &nats)));
        }
    }
}

#[test]
fn a_token_is_expired_from_the_second_of_its_exp() {
    let validity = Validity { not_before: 0, expires_at: Some(10) };
    assert_eq!([9, 10].map(|now| validity.check(now).is_ok()), [true, false]);
    assert_eq!([9, 10].map(|now| validity.next_transition(now)), [Some(10), None]);
}
