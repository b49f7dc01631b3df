//! The `websocket` block.

use super::*;

#[test]
fn validates_websocket_options() {
    let refused =
        |inside: &str| options(&format!("websocket {{ port: 1, {inside} }}")).unwrap_err();
    let insecure = "x.conf:1:0: websocket requires TLS configuration: ";
    assert!(refused("compression: on").starts_with(insecure));
    let reserved = "x.conf:1:0: websocket: invalid header \"Host\" not allowed";
    assert_eq!(refused("no_tls: true, headers { Host: a }"), reserved);
    let origin = "x.conf:1:0: unable to parse allowed origin: parse \"a\": invalid URI for request";
    assert_eq!(refused("no_tls: true, origins: [a]"), origin);
    let actual = "websocket { listen: \"h:5\", no_tls: true, compress: on, same_origin: on, \
                user_cookie: u, handshake_timeout: 3, headers { a: b }, advertise: \"x:1\" }";
    let websocket = options(actual).unwrap().websocket.unwrap();
    assert_eq!((&*websocket.host, websocket.port), ("h", 5));
    assert!(websocket.compression && websocket.same_origin && websocket.tls.is_none());
    assert_eq!((&*websocket.cookies.user, websocket.headers.len()), ("u", 1));
    assert_eq!(websocket.handshake_timeout, Some(Duration::from_secs(3)));
    assert_eq!(websocket.advertise.unwrap().port, Some(1));
    assert_eq!(options("websocket { no_tls: true }").unwrap().websocket, None);
}

#[test]
fn parses_authentication_overrides() {
    let websocket = |inside: &str, behind: &str| {
        let text = format!("websocket {{ port: 1, no_tls: true, {inside} }}\n{behind}");
        options(&text).map(|options| options.websocket.unwrap())
    };
    let one = websocket("authorization { user: u, pass: secret, timeout: 3 }", "").unwrap();
    let user = ListenerCredentials::User("u".into(), "secret".into());
    assert_eq!(
        (&one.auth.credentials, one.auth.timeout),
        (&Some(user), Some(Duration::from_secs(3)))
    );
    assert!(!format!("{one:?}").contains("secret"));
    let both = websocket("authorization { user: u, token: t }", "").unwrap();
    assert_eq!(both.auth.credentials, Some(ListenerCredentials::Token("t".into())));
    let often = websocket("ping_interval: \"5s\"", "").unwrap();
    assert_eq!(often.ping_interval, Some(Duration::from_secs(5)));
    let users = "authorization { users: [ { user: a } ] }";
    assert_eq!(
        websocket("no_auth_user: a", users).unwrap().auth.no_auth_user.as_deref(),
        Some("a")
    );
    for (inside, behind, reason) in [
        ("no_auth_user: a", "", "no_auth_user: \"a\" present, but users/nkeys are not defined"),
        ("no_auth_user: b", users, "no_auth_user: \"b\" not present as user or nkey in"),
        (
            "authorization { user: u }",
            users,
            "websocket authentication username not compatible with presence of users/nkeys: remove",
        ),
        (
            "authorization { token: t }",
            users,
            "websocket authentication token not compatible with presence of users/nkeys: remove",
        ),
    ] {
        let refused = websocket(inside, behind).unwrap_err();
        assert!(refused.starts_with(&format!("x.conf:1:0: {reason}")), "{inside}: {refused}");
    }
    let refused = websocket("jwt_cookie: j", "").unwrap_err();
    let reason = "x.conf:1:35: trusted operators or trusted keys configuration is required";
    assert!(refused.starts_with(reason), "{refused}");
    let wrong = diagnostics("websocket { authorization { users: [] } }");
    assert!(
        wrong.starts_with("x.conf:1:28: websocket authorization has one user or a token: list")
    );
}
