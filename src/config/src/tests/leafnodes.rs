use super::*;

const KEY: &str = "UBEAOWSZPZZBUFLOFYDZTXS4YDCTETOG47VPDTOUMJIINDWFGIK52DYE";
const NOT_BOTH: &str = "Nkey users do not take usernames or passwords";

/// Otherwise the user name alone would authenticate, without a signature.
#[test]
fn nkey_user_rejects_name_and_password() {
    for user in [
        format!("nkey: {KEY}, user: bob"),
        format!("user: bob, nkey: {KEY}"),
        format!("nkey: {KEY}, pass: x"),
    ] {
        for (before, after) in [("", ""), ("users: [{", "}]")] {
            let config =
                format!("leafnodes {{ port: 1, authorization {{ {before}{user}{after} }} }}");
            let position = config.find("nkey").unwrap();
            assert_eq!(
                diagnostics(&config),
                format!("x.conf:1:{position}: {NOT_BOTH}"),
                "{config}"
            );
        }
    }
}

#[test]
fn the_time_to_log_in_follows_the_tls_timeout_of_the_listener() {
    let pem = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(pem.path(), certificate_and_key()).unwrap();
    let path = pem.path().display();
    let tls = format!("tls {{ cert_file: \"{path}\", key_file: \"{path}\", timeout: 4 }}");
    let both = format!("{tls}, authorization {{ timeout: 3 }}");
    for (inside, seconds) in [("", 2), (&tls, 5), (&both, 3)] {
        let text = format!("leafnodes {{ port: 1\n{inside} }}");
        assert_eq!(seconds_to_log_in(&text), seconds, "{inside}");
    }
}

fn seconds_to_log_in(text: &str) -> u64 {
    let options = options(text).unwrap();
    options.leafnodes.as_ref().unwrap().effective_auth_timeout().as_secs()
}

#[test]
fn parses_nkey_user() {
    for user in [format!("nkey: {KEY}"), format!("users: [{{nkey: {KEY}}}]")] {
        let text = format!("leafnodes {{ port: 1, authorization {{ {user} }} }}");
        let leafnodes = options(&text).unwrap().leafnodes.unwrap();
        let [user] = &leafnodes.users[..] else { panic!("{text}: {:?}", leafnodes.users) };
        assert!(user.name == KEY && user.has_nkey && user.password.is_empty(), "{text}");
    }
}

#[test]
fn parses_remotes() {
    let text = "accounts { L {} }\nleafnodes { reconnect: \"3s\", remotes: [
        { url: \"nats-leaf://a:p@hub\", account: L, deny_imports: \"in.>\" }
        { url: \"nats-leaf://x\", disabled: true }
        { urls: [\"tls://one:1\", \"nats://[::1]:2\"], no_randomize: true, first_info_timeout: \"2s\"
          tls { handshake_first: true } } ] }";
    let options = options(text).unwrap();
    assert_eq!(options.leafnodes, None);
    let [one, two] = &options.leaf_remotes[..] else { panic!("{:?}", options.leaf_remotes) };
    assert_eq!((&*one.account, one.urls[0].address()), ("L", "hub:7422".into()));
    assert_eq!(
        (one.urls[0].user.as_deref(), &one.deny_imports[..]),
        (Some("a"), &["in.>".into()][..])
    );
    assert_eq!((&*two.account, two.no_randomize, one.reconnect.as_secs()), ("$G", true, 3));
    assert_eq!((one.first_info_timeout.as_secs(), two.first_info_timeout.as_secs()), (1, 2));
    assert_eq!(two.tls.as_ref().map(|tls| tls.handshake_first), Some(HandshakeFirst::Yes));
    let urls: Vec<_> = two.urls.iter().map(RouteUrl::address).collect();
    assert_eq!(urls, ["one:1", "[::1]:2"]);
}

#[test]
fn only_remotes_with_the_location_of_the_system_remote_extend_jetstream() {
    let cases = [
        ("proxy:443/one", true),
        ("proxy:443/one/", true),
        ("proxy:443/two", false),
        ("proxy:444/one", false),
    ];
    for (location, expected) in cases {
        let text = format!(
            "server_name: edge, accounts {{ SYS {{}}, A {{}} }}, system_account: SYS
            jetstream {{ store_dir: /a, extension_hint: will_extend }}
            leafnodes {{ remotes: [
              {{ url: \"wss://sys:p@proxy:443/one\", account: SYS }}
              {{ url: \"wss://a:p@{location}\", account: A }} ] }}"
        );
        let options = options(&text).unwrap();
        assert_eq!(options.is_extension_remote(&options.leaf_remotes[1]), expected, "{location}");
    }
}

#[test]
fn remote_errors_have_positions() {
    let url = "url: \"nats-leaf://h\"";
    let proxy = |keys: &str| format!("[{{ {url}, proxy {{ {keys} }} }}]");
    for (remotes, error) in [
        ("{}".into(), "Expected remotes field to be an array, got a block".into()),
        ("[x]".into(), "Expected remote leafnode entry to be a map/struct, got x".into()),
        (
            "[{ url: 7 }]".into(),
            "Expected remote leafnode url to be an array or string, got 7".into(),
        ),
        ("[{ url: \"h:1\" }]".into(), "error parsing leafnode url [\"h:1\"]".into()),
        (
            "[{ urls: [\"ws://h\", \"nats://h:1\"] }]".into(),
            "cannot have a mix of websocket and non-websocket urls: [\"ws://h:7422\" \"nats://h:1\"]"
                .into(),
        ),
        (format!("[{{ {url}, foo: 1 }}]"), "unknown field \"foo\"".to_owned()),
        (proxy("x: 1"), "unknown field \"x\"".into()),
        (proxy("timeout: \"1s\""), "proxy URL must be specified".into()),
        (proxy("url: \"p:3128\""), "scheme must be http or https".into()),
        (proxy("url: \"http://\""), "must specify a host".into()),
        (proxy("url: \"http://p\", username: u"), "must both be specified".into()),
        (proxy("url: \"http://p\", timeout: \"-1s\""), "timeout must be >= 0".into()),
        (proxy("url: \"http://p\", tls {}"), "requires an https proxy URL".into()),
        (proxy("url: \"https://p\", tls { ocsp_peer: true }"), "for proxy TLS".into()),
        ("[{ url: \"wss://h\", proxy { url: \"http://p\" } }]".into(), "add a tls block".into()),
        ("[{ url: \"unix:///h\", proxy { url: \"http://p\" } }]".into(), "a unix url".into()),
        (format!("[{{ {url}, tls {{ ocsp_peer: true, insecure: true }} }}]"), "every hub".into()),
        (format!("[{{ {url}, nkey: SU }}]"), "Remote leafnode nkey is not a valid seed".into()),
        (
            format!("[{{ {url}, deny_imports: \"a b\" }}]"),
            "subject \"a b\" is not a valid subject".into(),
        ),
        ("[{ account: \"$G\" }]".into(), "a remote needs a url".into()),
        (
            format!("[{{ {url}, account: X }}]"),
            "cannot find local account \"X\" specified in leafnode remote".into(),
        ),
        (
            format!("[{{ {url} }}, {{ {url} }}]"),
            "duplicate remote urls=[\"nats-leaf://h:7422\"], account=\"$G\"".into(),
        ),
    ] {
        let text = format!("leafnodes {{ remotes: {remotes} }}");
        let mut actual = diagnostics(&text);
        if actual.is_empty() {
            actual = options(&text).unwrap_err();
        }
        assert!(actual.starts_with("x.conf:1:") && actual.contains(&error), "{remotes}: {actual}");
    }
}
