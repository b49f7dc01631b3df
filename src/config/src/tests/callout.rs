//! The `auth_callout` block.

use super::{diagnostics, options};

const ISSUER: &str = "ACFIRY65OQE7DFP5KLNS2PF2LVZMUZYJX4OZIEQ36N2IQANUB5XVYYOU";
const XKEY: &str = "XDRELFMNUWC7RQBNVCGQPT7VJZFQH44JPCAP2POPIZFK4RGZIDGU6HWF";

#[test]
fn parses_auth_callout() {
    let text = format!(
        "accounts {{ A {{}}, B {{}} }}\nauthorization {{ auth_callout {{ issuer: {ISSUER}, account: A, \
         auth_users: [a, b], xkey: {XKEY}, allowed_accounts: [B] }} }}"
    );
    let callout = options(&text).unwrap().authorization.callout.unwrap();
    assert_eq!((&*callout.issuer, &*callout.account), (ISSUER, "A"));
    assert_eq!((&*callout.users[1], callout.xkey.as_deref()), ("b", Some(XKEY)));
    assert_eq!(callout.accounts, ["B"]);
    let short = format!("authorization {{ auth_hook {{ issuer: {ISSUER}, users: [a] }} }}");
    assert_eq!(options(&short).unwrap().authorization.callout.unwrap().account, "$G");
}

#[test]
fn callout_errors_have_positions() {
    let missing = "Authorization callouts require";
    for (callout, expected) in [
        ("{ }", format!("x.conf:1:16: {missing} an issuer to be specified")),
        ("5", "x.conf:1:16: Expected authorization callout to be a map/struct, got 5".into()),
        (
            "{ issuer: b }",
            "x.conf:1:31: Expected callout user to be a valid public account nkey, got \"b\""
                .into(),
        ),
        ("{ issuer: I }", format!("x.conf:1:31: {missing} authorized users to be specified")),
        (
            "{ issuer: I, auth_users: [] }",
            format!("x.conf:1:97: {missing} authorized users to be specified"),
        ),
        (
            "{ issuer: I, auth_users: a }",
            "x.conf:1:97: Expected auth_users field to be an array, got a".into(),
        ),
        (
            "{ issuer: I, users: [a], xkey: b }",
            "x.conf:1:109: Expected callout xkey to be a valid public xkey, got \"b\"".into(),
        ),
        (
            "{ issuer: I, users: [a], foo: 3 }",
            "x.conf:1:109: Unknown field \"foo\" parsing authorization callout".into(),
        ),
    ] {
        let text = format!("authorization {{ auth_callout {callout} }}");
        assert_eq!(diagnostics(&text.replace('I', ISSUER)), expected, "{callout}");
    }
    let text = format!(
        "authorization {{ auth_callout {{ issuer: {ISSUER}, users: [a], allowed_accounts: [Z] }} }}"
    );
    let expected = "auth_callout allowed account \"Z\" not found in configured accounts";
    assert_eq!(options(&text).unwrap_err(), expected);
}
