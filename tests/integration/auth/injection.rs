//! CRLF injection: a name must never split a protocol line.

use ringmesh_test_support::Broker;
use ringmesh_test_support::Listener;
use ringmesh_test_support::{Kind, on_each_kind};

on_each_kind! { crlf_in_a_name_cannot_inject_protocol_lines }

/// Valid route and client operations, JSON-escaped.
const LINES: &str = r"\r\nRMSG $G evil 4\r\npwnd\r\nMSG evil 1 4\r\npwnd\r\nPUB evil 4\r\npwnd\r\nSUB evil 9\r\n[1] evil";

/// Parses a client's received operations and returns the message subjects.
fn subjects(mut received: &str) -> Vec<String> {
    let mut subjects = Vec::new();
    while !received.is_empty() {
        let (line, rest) =
            received.split_once("\r\n").unwrap_or_else(|| panic!("half a line: {received:?}"));
        let words: Vec<_> = line.split(' ').collect();
        received = rest;
        if matches!(words[0], "MSG" | "HMSG") {
            let size: usize = words.last().unwrap().parse().expect(line);
            received = rest[size..].strip_prefix("\r\n").expect("the end of a message");
            subjects.push(words[1].to_owned());
        } else {
            assert!(["INFO", "-ERR", "PING", "+OK"].contains(&words[0]), "{line:?}");
        }
    }
    subjects
}

fn crlf_in_a_name_cannot_inject_protocol_lines(kind: Kind) {
    let home = tempfile::tempdir().unwrap();
    // nats-server would wait for more JetStream members.
    let stores = |name: &str| match kind {
        Kind::NatsServer => String::new(),
        _ => format!("jetstream {{ domain: one, store_dir: {:?} }}", home.path().join(name)),
    };
    let cluster = |routes: &str| {
        format!(
            "cluster {{ name: c, listen: \"127.0.0.1:-1\", routes: [{routes}] }}\ndebug: true\n"
        )
    };
    let one =
        Broker::with_config(kind, &format!("server_name: one\n{}{}", cluster(""), stores("one")));
    // nats-server accepts clients before it accepts routes.
    let address = ringmesh_test_support::poll(|| {
        let log = one.log();
        let (_, rest) = log.split_once("Listening for route connections on ")?;
        rest.split_once('\n').map(|(address, _)| address.trim().to_owned())
    })
    .expect("a log line with the address");
    let route = format!("\"nats://{address}\"");
    let other = Broker::with_config(
        kind,
        &format!("server_name: other\n{}{}", cluster(&route), stores("other")),
    );
    let mut witnesses = [&one, &other].map(|server| {
        let mut client = server.bare_client("\"headers\":true");
        assert_eq!(client.exchange("SUB > 1"), "");
        client
    });
    if kind != Kind::NatsServer {
        one.await_log("metadata leader");
    }
    // Wait for interest to propagate before the first injection.
    let mut client = one.bare_client("\"headers\":true,\"no_responders\":true");
    ringmesh_test_support::eventually("the interest of the other server", || {
        client.exchange("PUB ready 0\n");
        witnesses[1].ping().contains("MSG ready ")
    });
    for message in bad_names(kind) {
        let mut injector = one.connect(Listener::Client);
        injector.send_lines("CONNECT {\"verbose\":false}");
        injector.send_lines(&message);
        injector.ping();
    }
    // Injected messages could still be in flight.
    client.exchange("PUB done 0\n");
    for witness in &mut witnesses {
        let received = witness.read_until("MSG done 1 0\r\n\r\n");
        let subjects = subjects(&received);
        assert!(subjects.len() > 5, "{received}");
        assert!(!subjects.iter().any(|subject| subject == "evil"), "{received}");
    }
    for log in [one.log(), other.log()] {
        let forged =
            log.lines().find(|line| line.starts_with("[1] evil") || !line.starts_with('['));
        assert_eq!(forged, None);
    }
}

/// Operations with CRLF inside a name.
fn bad_names(kind: Kind) -> Vec<String> {
    let mut all: Vec<String> =
        ["name", "lang", "version", "user", "pass", "auth_token", "nkey", "jwt"]
            .iter()
            .map(|field| format!("CONNECT {{\"verbose\":false,\"{field}\":\"x{LINES}\"}}"))
            .collect();
    // A lone CR does not end a line, but separates arguments on a route.
    let lines = ["PUB a\rb 2\nhi", "PUB a r\rs 2\nhi", "SUB a\rb 1", "SUB a q\rr 1", "UNSUB 1\r2"];
    if kind != Kind::NatsServer {
        all.extend(lines.map(str::to_owned));
    }
    let mut add_request = |subject: &str, json: String| {
        all.push(format!("SUB _INBOX.x 5\nPUB {subject} _INBOX.x {}\n{json}", json.len()));
    };
    add_request("$JS.API.STREAM.CREATE.S", "{\"name\":\"S\",\"subjects\":[\"s.*\"]}".to_owned());
    for fields in [
        format!("\"name\":\"T{LINES}\",\"subjects\":[\"t\"]"),
        format!("\"name\":\"T\",\"subjects\":[\"t{LINES}\"]"),
        format!(
            "\"name\":\"T\",\"subjects\":[\"t\"],\"republish\":{{\"src\":\"t\",\"dest\":\"x{LINES}\"}}"
        ),
        format!(
            "\"name\":\"T\",\"subjects\":[\"t\"],\"subject_transform\":{{\"src\":\"t\",\"dest\":\"x{LINES}\"}}"
        ),
        format!("\"name\":\"T\",\"subjects\":[\"t\"],\"description\":\"{LINES}\""),
    ] {
        add_request("$JS.API.STREAM.CREATE.T", format!("{{{fields}}}"));
    }
    for (name, fields) in [
        ("c", format!("\"durable_name\":\"c{LINES}\",\"deliver_subject\":\"d\"")),
        ("c", format!("\"durable_name\":\"c\",\"deliver_subject\":\"d{LINES}\"")),
        (
            "c",
            format!(
                "\"durable_name\":\"c\",\"deliver_subject\":\"d\",\"deliver_group\":\"g{LINES}\""
            ),
        ),
        ("c", format!("\"durable_name\":\"c\",\"filter_subject\":\"s.a{LINES}\"")),
        (
            "e",
            format!("\"durable_name\":\"e\",\"deliver_subject\":\"e\",\"description\":\"{LINES}\""),
        ),
    ] {
        let config = format!(
            "{{\"stream_name\":\"S\",\"config\":{{{fields},\"ack_policy\":\"explicit\"}}}}"
        );
        add_request(&format!("$JS.API.CONSUMER.DURABLE.CREATE.S.{name}"), config);
    }
    add_request("$JS.API.DIRECT.GET.S", format!("{{\"last_by_subj\":\"s.a{LINES}\"}}"));
    add_request("$JS.API.STREAM.MSG.GET.S", format!("{{\"last_by_subj\":\"s.a{LINES}\"}}"));
    all.push("PUB s.a 2\nhi".to_owned());
    all
}
