//! Permission behaviour that transcripts cannot cover: reloads, logging and user info.

use ringmesh_test_support::Broker;
use ringmesh_test_support::{Kind, on_each_kind};

on_each_kind! {
    reload_removes_subscriptions_that_are_no_longer_permitted
    user_info_reports_permissions
    permission_violations_are_logged
}

fn users(a: &str, b: &str) -> String {
    let user = |name: &str, own: &str| format!("{{user: {name}, password: p, permissions {own} }}");
    let users = [user("a", a), user("b", b), "{user: c, password: p}".to_owned()];
    format!("authorization {{ users: [ {} ] }}\n", users.join(", "))
}

fn reload_removes_subscriptions_that_are_no_longer_permitted(kind: Kind) {
    let server = Broker::with_config(kind, &users("{}", "{}"));
    let login = |name: &str| server.bare_client(&format!("\"user\":\"{name}\",\"pass\":\"p\""));
    let [mut a, mut b, mut c] = ["a", "b", "c"].map(login);
    for client in [&mut a, &mut b] {
        assert_eq!(client.exchange("SUB foo 1\nSUB foo q 2\nSUB bar.* 3\nSUB baz 4"), "");
    }
    // Repeat the publish so that its match result is cached.
    let line = "PUB bar.x 1\nm\nPUB bar.x 1\nm\nPUB bar.x 1\nm";
    assert_eq!(c.exchange(line), "");
    let got = "MSG bar.x 3 1\r\nm\r\n".repeat(3);
    assert_eq!([a.ping(), b.ping()], [got.clone(), got]);
    assert_eq!(b.exchange("PUB own 0\n\nPUB own 0\n\nPUB own 0\n"), "");

    server.reload(&users(
        "{subscribe: {allow: [baz, \"foo v\"], deny: bar.x}}",
        "{subscribe: {deny: bar.x}, publish: {deny: own}}",
    ));
    let mut ended: Vec<String> = a.ping().lines().map(str::to_owned).collect();
    ended.sort();
    let text = "-ERR 'Permissions Violation for Subscription to";
    assert_eq!(
        ended,
        [
            format!("{text} \"bar.*\" (sid \"3\")'"),
            format!("{text} \"foo\" (sid \"1\")'"),
            format!("{text} \"foo\" using queue \"q\" (sid \"2\")'"),
        ]
    );
    for removed in ["\"bar.*\" (sid \"3\")", "\"foo\" using queue \"q\" (sid \"2\")"] {
        let line = format!("[INF] Removed sub {removed} for User \"a\" - not authorized");
        server.await_log(&line);
    }
    assert_eq!(b.ping(), "");
    assert_eq!(c.exchange(&format!("{line}\nPUB bar.y 1\nm\nPUB baz 1\nm")), "");
    assert_eq!(a.ping(), "MSG baz 4 1\r\nm\r\n");
    assert_eq!(b.ping(), "MSG bar.y 3 1\r\nm\r\nMSG baz 4 1\r\nm\r\n");
    let refused = b.exchange("PUB own 0\n");
    assert_eq!(refused, "-ERR 'Permissions Violation for Publish to \"own\"'\r\n");

    server.reload(&users("{}", "{}"));
    assert_eq!(a.exchange("SUB foo 1"), "");
    assert_eq!(b.exchange("PUB own 0\n"), "");
    assert_eq!(c.exchange(line), "");
    assert_eq!(b.ping(), "MSG bar.x 3 1\r\nm\r\n".repeat(3));
}

fn user_info_reports_permissions(kind: Kind) {
    let lists = "{publish {allow: [\"$SYS.REQ.USER.INFO\", \"a.>\"], deny: a.b}, \
                 subscribe: [\"_INBOX.>\", \"q v\"], allow_responses: true}";
    let asking = "{publish: \"$SYS.>\", allow_responses: {max: -1, expires: \"3s\"}}";
    let server = Broker::with_config(kind, &users(lists, asking));
    for (name, expected) in [
        (
            "a",
            ",\"permissions\":{\"publish\":{\"allow\":[\"$SYS.REQ.USER.INFO\",\"a.>\"],\
             \"deny\":[\"a.b\"]},\"subscribe\":{\"allow\":[\"_INBOX.>\",\"q v\"]},\
             \"responses\":{\"max\":1,\"ttl\":120000000000}}}}",
        ),
        (
            "b",
            ",\"permissions\":{\"publish\":{\"allow\":[\"$SYS.>\"]},\"subscribe\":{},\
             \"responses\":{\"max\":-1,\"ttl\":3000000000}}}}",
        ),
        ("c", "}}"),
    ] {
        let fields = format!("\"user\":\"{name}\",\"pass\":\"p\"");
        let mut client = server.bare_client(&fields);
        client.send_lines("SUB _INBOX.> 1\nPUB $SYS.REQ.USER.INFO _INBOX.a 0\n");
        client.read_until("\"account_name\":\"$G\"");
        // nats-server's lists are unordered.
        let output = client
            .read_until("\r\n")
            .replace("\\u003e", ">")
            .replace("[\"a.>\",\"$SYS.REQ.USER.INFO\"]", "[\"$SYS.REQ.USER.INFO\",\"a.>\"]")
            .replace("[\"q v\",\"_INBOX.>\"]", "[\"_INBOX.>\",\"q v\"]");
        assert_eq!(output, expected, "{name}");
    }
}

fn permission_violations_are_logged(kind: Kind) {
    let server = Broker::with_config(kind, &users("{publish: x, subscribe: x}", "{}"));
    let mut client = server.bare_client("\"user\":\"a\",\"pass\":\"p\"");
    client.exchange("PUB secret 0\n\nSUB foo 1\nSUB foo q 2");
    for line in [
        "- \"$G/user:a\" - Publish Violation - Subject \"secret\"",
        "- \"$G/user:a\" - Subscription Violation - Subject \"foo\", SID 1",
        "- \"$G/user:a\" - Subscription Violation - Subject \"foo\", Queue: \"q\", SID 2",
    ] {
        server.await_log(line);
    }
}
