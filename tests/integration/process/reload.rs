//! Configuration reload.

use super::{on_each_broker, text};
use ringmesh_test_support::Listener;
use ringmesh_test_support::{Broker, Kind, poll};

#[test]
fn a_reload_needs_a_file() {
    on_each_broker(|kind| {
        let broker = Broker::start(kind, &[] as &[&str]);
        broker.signal("HUP");
        broker.await_log(
            "[ERR] Failed to reload server configuration: can only reload config when a file is \
             provided using -c or --config",
        );
    });
}

#[test]
fn reload_is_atomic() {
    on_each_broker(|kind| {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.conf");
        let write = |config: &str| std::fs::write(&path, config).unwrap();
        write("max_payload: 100\n");
        let broker = Broker::start(kind, &[text("-c"), text(&path)]);
        let mut client = broker.connect(Listener::Client);

        write("max_payload: 200\nmax_subscriptions: 5\n");
        broker.signal("HUP");
        broker.await_log(
            "[ERR] Failed to reload server configuration: config reload not supported for \
             MaxSubs: old=0, new=5",
        );
        write("max_payload: 200\nnonsense: 1\n");
        broker.signal("HUP");
        broker.await_log("x.conf:2:1: unknown field \"nonsense\"");
        client.send("PUB a 50\r\n");
        client.send(format!("{}\r\nPING\r\n", "x".repeat(50)));
        client.await_text("PONG\r\n");

        write("max_payload: 40\n");
        broker.signal("HUP");
        broker.await_log("[INF] Reloaded: max_payload = 40");
        broker.await_log("[INF] Reloaded server configuration (sha256:");
        client.send("PUB a 50\r\n");
        client.await_text("-ERR 'Maximum Payload Violation'\r\n");
    });
}

#[test]
fn a_reload_that_removes_a_user_or_changes_its_password_closes_it() {
    on_each_broker(|kind| {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.conf");
        let users = |list: &str| {
            std::fs::write(&path, format!("authorization {{ users: [ {list} ] }}\n")).unwrap();
        };
        users("{user: ann, pass: a}, {user: bob, pass: b}");
        let broker = Broker::start(kind, &[text("-c"), text(&path)]);
        let mut ann = broker.connect(Listener::Client);
        ann.send("CONNECT {\"verbose\":false,\"user\":\"ann\",\"pass\":\"a\"}\r\nPING\r\n");
        ann.await_text("PONG\r\n");
        let mut bob = broker.connect(Listener::Client);
        bob.send("CONNECT {\"verbose\":false,\"user\":\"bob\",\"pass\":\"b\"}\r\nPING\r\n");
        bob.await_text("PONG\r\n");

        users("{user: ann, pass: a}");
        broker.signal("HUP");
        assert_eq!(bob.read_to_eof(), "");
        ann.send("PING\r\n");
        ann.await_text("PONG\r\n");
        broker.await_log("[INF] Reloaded: authorization users");

        users("{user: ann, pass: changed}");
        broker.signal("HUP");
        ann.await_text("-ERR 'Authorization Violation'\r\n");
        ann.read_to_eof();
    });
}

#[test]
#[expect(clippy::print_stderr, reason = "a failure shows the case")]
#[ignore = "slow"]
fn reload_keeps_clients_with_valid_credentials() {
    let named = ",\"user\":\"u\",\"pass\":\"p\"";
    let token = ",\"auth_token\":\"t\"";
    let user = |password: &str| format!("[ {{user: u, password: \"{password}\"}} ]");
    let users = |password: &str| format!("authorization {{ users: {} }}", user(password));
    let account = |name: &str, password: &str| {
        format!("accounts {{ {name}: {{ users: {} }} }}", user(password))
    };
    let by_token = |token: &str| format!("authorization {{ token: \"{token}\" }}");
    let open = || "max_payload: 1000".to_owned();
    let single = || "authorization { user: u, password: p }".to_owned();
    let anonymous = |config: String| format!("{config}\nno_auth_user: u");
    let (stays, leaves, refused) = (After::Stays, After::Leaves, After::Refused);
    let cases = [
        (open(), by_token("t"), token, stays),
        (open(), by_token("x"), token, refused),
        (open(), users("p"), named, stays),
        (open(), users("q"), named, refused),
        (open(), users("p"), "", refused),
        (open(), single(), named, leaves),
        (open(), account("A", "p"), named, leaves),
        (single(), users("p"), named, stays),
        (single(), open(), named, leaves),
        (users("p"), users(P_HASH), named, stays),
        (users("p"), users(T_HASH), named, refused),
        (users(P_HASH), users("p"), named, stays),
        (users("p"), open(), named, leaves),
        (users("p"), single(), named, stays),
        (by_token("t"), by_token(T_HASH), token, stays),
        (by_token("t"), by_token(P_HASH), token, refused),
        (by_token(T_HASH), by_token("t"), token, stays),
        (by_token("t"), open(), token, stays),
        (account("A", "p"), account("A", P_HASH), named, stays),
        (account("A", P_HASH), account("A", "p"), named, stays),
        (account("A", "p"), account("B", "p"), named, leaves),
        (account("A", "p"), open(), named, leaves),
        (anonymous(account("A", "p")), anonymous(account("A", P_HASH)), "", stays),
        (anonymous(account("A", "p")), anonymous(account("A", "q")), "", refused),
        (anonymous(account("A", "p")), anonymous(account("B", "p")), "", leaves),
    ];
    on_each_broker(|kind| {
        for (before, after, credentials, expected) in &cases {
            eprintln!("{kind}: {before} to {after} with {credentials:?}");
            reload_with_a_client(kind, [before, after], credentials, *expected);
        }
    });
}

/// Low-cost bcrypt hashes of `p` and `t`.
const P_HASH: &str = "$2b$04$abcdefghijklmnopqrstuudMegMbPN37MbpdEfAtP66w1z0RBCtLG";
const T_HASH: &str = "$2b$04$abcdefghijklmnopqrstuueS/Ms9iFHHLj0u1TUrroHJNenyIHvcm";

/// The effect of a reload on a client.
#[derive(Clone, Copy)]
enum After {
    Stays,
    /// Closed without an error.
    Leaves,
    Refused,
}

fn reload_with_a_client(
    kind: Kind,
    [before, after]: [&str; 2],
    credentials: &str,
    expected: After,
) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("x.conf");
    std::fs::write(&path, before).unwrap();
    let broker = Broker::start(kind, &[text("-c"), text(&path), "-D".to_owned()]);
    let mut client = broker.connect(Listener::Client);
    client.send(format!("CONNECT {{\"verbose\":false{credentials}}}\r\nPING\r\n"));
    client.await_text("PONG\r\n");
    std::fs::write(&path, after).unwrap();
    broker.signal("HUP");
    broker.await_log("[INF] Reloaded server configuration (sha256:");
    match expected {
        After::Stays => {
            // A barrier: this bcrypt check is queued after the reload's.
            let mut next = broker.connect(Listener::Client);
            next.send(format!("CONNECT {{\"verbose\":false{credentials}}}\r\nPING\r\n"));
            next.read_until("PONG\r\n");
            client.send("PING\r\n");
            client.await_text("PONG\r\n");
        }
        After::Leaves => {
            assert_eq!(client.read_to_eof(), "");
            broker.await_log("Client connection closed: Client Closed");
        }
        After::Refused => {
            client.await_text("-ERR 'Authorization Violation'\r\n");
            assert_eq!(client.read_to_eof(), "");
            broker.await_log("Client connection closed: Authentication Failure");
        }
    }
}

/// The server subscribes in each account: to system requests, and to the responses of a service
/// that the account exports. No gauge shows these subscriptions, but the counters of `/subsz` do.
#[test]
fn replaced_accounts_leave_none_of_the_servers_subscriptions_behind() {
    let with_tenant = |number: usize| {
        format!(
            "accounts {{
                A {{
                    users: [{{ user: a, password: a }}]
                    imports: [{{ service: {{ account: T{number}, subject: work }} }}]
                }}
                T{number} {{ users: [{{ user: t, password: t }}], exports: [{{ service: work }}] }}
            }}"
        )
    };
    let broker = Broker::new(&with_tenant(0));
    let subscriptions = || {
        let subsz = broker.monitor("/subsz");
        subsz["num_inserts"].as_u64().unwrap() - subsz["num_removes"].as_u64().unwrap()
    };
    broker.reload(&with_tenant(1));
    let before = subscriptions();
    // Accounts that return need these subscriptions again.
    for next in [2, 0, 1, 3] {
        let (mut requester, mut tenant) = (broker.login("a", "a"), broker.login("t", "t"));
        assert!(!tenant.request("$SYS.REQ.USER.INFO", "").payload.is_empty());
        tenant.subscribe("work");
        tenant.flush();
        requester.subscribe("inbox");
        requester.publish_with_reply("work", "inbox", "");
        let request = tenant.message();
        tenant.publish(&request.reply.unwrap(), "done");
        assert_eq!(requester.message().subject, "inbox");
        drop((requester, tenant));
        broker.reload(&with_tenant(next));
    }
    let is_level = poll(|| (subscriptions() <= before).then_some(())).is_some();
    assert!(is_level, "{} subscriptions instead of {before}", subscriptions());
}
