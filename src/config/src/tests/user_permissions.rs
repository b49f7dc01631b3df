//! User permissions. Error messages are those of nats-server 2.15.1, which omits some positions.

use ringmesh_auth::permissions::{Lists, Responses, Rules};

use super::*;

fn lists(allow: &[&str], deny: &[&str]) -> Lists {
    let texts = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect();
    Lists { allow: texts(allow), deny: texts(deny) }
}

/// The rules of the first user.
fn rules_of(text: &str) -> Option<Rules> {
    let options = options(text).unwrap();
    let (_, user) = options.users().next().unwrap();
    user.permissions.as_ref().map(|permissions| permissions.rules().clone())
}

#[test]
fn parses_every_form_of_permissions() {
    let publish = |publish| Rules { publish, ..Rules::default() };
    let subscribe = |subscribe| Rules { subscribe, ..Rules::default() };
    let responses = |max, seconds: i64| Rules {
        responses: Some(Responses { max, expires_nanos: seconds * 1_000_000_000 }),
        ..Rules::default()
    };
    for (text, expected) in [
        ("", Rules::default()),
        ("publish: a", publish(lists(&["a"], &[]))),
        ("pub: [a, \"b.>\"]", publish(lists(&["a", "b.>"], &[]))),
        ("import: a", publish(lists(&["a"], &[]))),
        ("publish { allow: a, deny: [b, c] }", publish(lists(&["a"], &["b", "c"]))),
        ("publish { allow: [] }", Rules::default()),
        ("publish {}", Rules::default()),
        ("subscribe: \"a q\"", subscribe(lists(&["a q"], &[]))),
        ("sub { deny: \"a.* q\" }", subscribe(lists(&[], &["a.* q"]))),
        ("export: a", subscribe(lists(&["a"], &[]))),
        ("allow_responses: true", responses(1, 120)),
        ("allow_responses: false", Rules::default()),
        ("publish_allow_responses { }", responses(1, 120)),
        ("allow_responses { max: 5, expires: \"1m\" }", responses(5, 60)),
        ("allow_responses { max_msgs: -1, ttl: \"-1s\" }", responses(-1, -1)),
        ("allow_responses { max: 0, expiration: \"0s\" }", responses(1, 120)),
    ] {
        let user = format!("authorization {{ users: [{{user: a, permissions {{ {text} }} }}] }}");
        assert_eq!(rules_of(&user), Some(expected), "{text:?}");
    }
}

#[test]
fn users_inherit_default_permissions() {
    let a = Some(Rules { publish: lists(&["a"], &[]), ..Rules::default() });
    for (text, expected) in [
        ("authorization { users: [{user: a}] }", None),
        ("authorization { users: [{user: a}], default_permissions { publish: a } }", a.clone()),
        ("authorization { permissions { publish: a }, users: [{user: a}] }", a.clone()),
        (
            "authorization { permissions { publish: a }, users: [{user: a, permissions {} }] }",
            Some(Rules::default()),
        ),
        ("accounts { A { users: [{user: a}], default_permissions { publish: a } } }", a),
        (
            "authorization { permissions { publish: a } }\naccounts { A { users: [{user: a}] } }",
            None,
        ),
    ] {
        assert_eq!(rules_of(text), expected, "{text:?}");
    }
}

#[test]
fn default_permissions_apply_to_single_user_and_token_only_if_strict() {
    for text in ["user: a, password: p", "token: t", ""] {
        let text = format!("authorization {{ {text}, permissions {{ publish: a }} }}");
        let text = text.replace("{ ,", "{ ");
        assert_eq!(options(&text).unwrap().authorization.permissions, None);
        let options = options(&format!("{text}\nstrict_permissions: true")).unwrap();
        let permissions = options.authorization.permissions.unwrap();
        assert_eq!(permissions.rules().publish, lists(&["a"], &[]), "{text:?}");
    }
}

#[test]
fn permission_errors_have_positions() {
    let expected = "Expected subject permissions to be a subject, or array of subjects, got";
    for (permissions, position, text) in [
        ("5", 34, "Expected permissions to be a map/struct, got 5".to_owned()),
        ("{ publish: 5 }", 49, format!("{expected} a number")),
        ("{ publish: \"a b\" }", 49, "subject \"a b\" is not a valid subject".to_owned()),
        ("{ subscribe: \"a b c\" }", 49, "subject \"a b c\" is not a valid subject".to_owned()),
        ("{ subscribe: \"a x.\" }", 49, "queue \"x.\" is not a valid queue".to_owned()),
        ("{ publsh: a }", 49, "Unknown field \"publsh\" parsing permissions".to_owned()),
        (
            "{ allow_responses: 5 }",
            49,
            "error parsing response permissions, expected a boolean or a map".to_owned(),
        ),
        (
            "{ allow_responses: {expires: 5} }",
            67,
            "error parsing expires, not a duration string".to_owned(),
        ),
        (
            "{ allow_responses: {expires: x} }",
            67,
            "error parsing expires: time: invalid duration \"x\"".to_owned(),
        ),
        ("{ allow_responses: {max: x} }", 67, "expected a number, got a string".to_owned()),
        (
            "{ allow_responses: {foo: 1} }",
            67,
            "Unknown field \"foo\" parsing permissions".to_owned(),
        ),
    ] {
        let config =
            format!("authorization {{ users: [{{user: a, permissions: {permissions} }}] }}");
        assert_eq!(diagnostics(&config), format!("x.conf:1:{position}: {text}"), "{permissions}");
    }
}

const KEY: &str = "UBEAOWSZPZZBUFLOFYDZTXS4YDCTETOG47VPDTOUMJIINDWFGIK52DYE";

#[test]
fn a_user_may_have_a_key_instead_of_a_name() {
    let options =
        options(&format!("accounts {{ A {{ users: [{{nkey: {KEY}}}] }} }}\nno_auth_user: {KEY}"));
    let options = options.unwrap();
    let (account, user) = options.users().next().unwrap();
    assert_eq!((account, &*user.user, user.has_nkey), ("A", KEY, true));
    assert!(!options.has_plaintext_password());
}

#[test]
fn connection_types_are_named_in_any_case() {
    use ringmesh_auth::ConnectionTypes as Types;
    let standard = Types::STANDARD;
    for (value, expected) in [
        ("standard", standard),
        ("[STANDARD, WebSocket]", standard.with(Types::named("WEBSOCKET").unwrap())),
        ("[]", Types::ALL),
    ] {
        for key in ["allowed_connection_types", "connection_types", "clients"] {
            let text = format!("authorization {{ users: [{{user: a, {key}: {value} }}] }}");
            let options = options(&text).unwrap();
            assert_eq!(options.users().next().unwrap().1.connection_types, expected, "{text}");
        }
    }
}

#[test]
fn nkey_and_connection_type_errors_match_nats_server() {
    let types = "error parsing allowed connection types: expected a string";
    for (user, position, text) in [
        ("nkey: UA", 25, "Not a valid public nkey for a user".to_owned()),
        (&format!("nkey: {KEY}, user: x"), 89, NOT_BOTH.to_owned()),
        (&format!("user: x, nkey: {KEY}"), 34, NOT_BOTH.to_owned()),
        (&format!("nkey: {KEY}, pass: x"), 89, NOT_BOTH.to_owned()),
        ("nkey: \"\"", 25, "User entry requires a user".to_owned()),
        ("user: a, clients: 5", 34, format!("{types} or a list, got a number")),
        ("user: a, clients: [5 ]", 44, format!("{types}, got a number")),
        ("user: a, clients: [B, a, STANDARD]", 34, INVALID_TYPES.to_owned()),
    ] {
        let config = format!("authorization {{ users: [{{{user} }}] }}");
        assert_eq!(diagnostics(&config), format!("x.conf:1:{position}: {text}"), "{user}");
    }
    let twice = format!("authorization {{ users: [{{nkey: {KEY}}}, {{nkey: {KEY}}}] }}");
    assert_eq!(diagnostics(&twice), format!("x.conf:1:0: Duplicate nkey \"{KEY}\" detected"));
}

const NOT_BOTH: &str = "Nkey users do not take usernames or passwords";
const INVALID_TYPES: &str = "invalid connection types [\"B\" \"A\"]";
