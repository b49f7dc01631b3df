//! The server under test as the hub of nats-server and scripted leaf nodes.

#[cfg(feature = "mqtt")]
mod boundaries;
mod clusters;
mod combinations;
mod compression;
#[cfg(feature = "mqtt")]
mod domains;
#[cfg(feature = "mqtt")]
mod extension;
#[cfg(feature = "jetstream")]
mod fences;
mod handshake;
mod hubs;
mod limits;
mod liveness;
mod multiple_remotes;
mod proxy;
mod reload;
#[cfg(feature = "mqtt")]
mod streams;
mod websocket;

use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use ringmesh_test_support::client::{Client, await_interest};
use ringmesh_test_support::tls::Authority;
use ringmesh_test_support::{Broker, Kind, chart_options, http, on_each_kind, poll};

on_each_kind! {
    messages_and_requests_cross_in_both_directions
    no_responders_is_reported_on_both_sides
    queue_group_prefers_non_leaf_members
    leaf_nodes_reach_each_other
    an_isolated_leaf_node_gets_nothing_from_others
    a_large_message_crosses
    a_leaf_node_joins_the_account_of_its_user
    leaf_account_does_not_bypass_authentication
    mappings_and_service_imports_apply_to_leaf_nodes
    permissions_apply_to_leaf_nodes
    leaf_nodes_connect_by_tls
    monitoring_lists_leaf_nodes
    interest_sent_to_a_leaf_node_excludes_its_own
    leaf_messages_list_queue_groups
    reconnecting_server_replaces_its_old_connection
    loops_are_noticed
    malformed_lines_close_only_their_connection
}

/// Unsupported options fail startup with their location and a remedy.
#[test]
fn unsupported_options_are_rejected_with_their_location() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("server.conf");
    let check = |text: &str, location: &str, remedy: &str| {
        std::fs::write(&path, text).unwrap();
        let output = Kind::Ringmesh { shards: 1 }.run(&["-c", path.to_str().unwrap()], home.path());
        let contents = [&output.stderr[..], &output.stdout].map(String::from_utf8_lossy).concat();
        assert!(!output.status.success(), "{text}: {contents}");
        let location = format!("{}:{location}", path.display());
        assert!(contents.contains(&location) && contents.contains(remedy), "{text}: {contents}");
    };
    let proxy =
        "leafnodes { remotes: [ { url: \"nats://h\"\n proxy { url: \"socks5://p\" } } ] }\n";
    check(proxy, "2:", "proxy URL scheme must be http or https");
    let old = "leafnodes { port: 7422\n min_version: 2.7.9 }\n";
    check(old, "2:", "the minimum version should be at least 2.8.0");
    let account = "\nleafnodes { port: 7422, authorization { account: X } }\n";
    check(account, "2:", "cannot find local account \"X\"");
}

/// The name is embedded in route operations within the hub's cluster.
#[test]
fn member_that_leaves_beside_a_nats_server_causes_no_loss_and_no_duplicate() {
    let hub = Hub::start(Kind::Ringmesh { shards: 4 }, "", "");
    let leaf = hub.leaf("", "");
    crate::cluster::queues::check_members_that_leave(|| hub.client(), leaf.client());
}

#[test]
fn cluster_name_cannot_inject_protocol_lines() {
    let hub = Hub::start(Kind::Ringmesh { shards: 1 }, "", "");
    for name in ["A B", "A\\r\\nPING", "A\\tB", "A\\u0000"] {
        let mut leaf = hub.raw(&format!(r#","name":"ONE","cluster":"{name}""#));
        leaf.await_text("cluster name cannot contain spaces");
    }
}

/// Its pending output is bounded and other connections are unaffected.
#[test]
fn a_leaf_node_that_reads_nothing_is_closed_as_a_slow_consumer() {
    let hub = Hub::start(Kind::SHARDED, "write_deadline: 200ms", "max_pending: 2MB");
    let mut leaf = hub.raw("");
    leaf.send("LS+ x\r\nPING\r\n");
    leaf.await_text("PONG\r\n");
    let mut client = hub.client();
    client.subscribe("x");
    let closed = poll(|| {
        client.publish("x", vec![b'x'; 500_000]);
        assert_eq!(client.message().payload.len(), 500_000);
        hub.broker.log().contains("Slow Consumer Detected").then_some(())
    });
    assert!(closed.is_some(), "{}", hub.broker.log());
    hub.broker.await_log("Leafnode connection closed: Slow Consumer (Write Deadline)");
}

/// Whichever shard has the publisher, in the leaf node's account or one that it imports from.
#[test]
fn a_full_leaf_node_connection_slows_its_publishers_and_loses_nothing() {
    // The leaf node reads nothing, so it counts as silent after two seconds, and its queue would
    // then grow until it sheds. `cluster.max_pending` prevents that, for leaf nodes too.
    let accounts = "max_pending: 2MB\nmax_pending_total: 64MB\nwrite_deadline: 1h\n\
        cluster { name: hub, listen: \"127.0.0.1:-1\", max_pending: 4MB }\naccounts {\n\
        A { users: [{ user: a, password: a }], exports: [{ stream: x }] }\n\
        B { users: [{ user: b, password: b }]\n\
            imports: [{ stream { account: A, subject: x } }] } }";
    for user in ["a", "b"] {
        let hub = Hub::start(Kind::SHARDED, "", accounts);
        let mut leaf = hub.raw(r#","user":"b","pass":"b""#);
        leaf.send("LS+ x\r\nPING\r\n");
        leaf.await_text("PONG\r\n");
        let is_done = Arc::new(AtomicBool::new(false));
        let names = ["one", "two"];
        let publishers = names.map(|name| {
            let login = format!(r#""user":"{user}","pass":"{user}","name":"{name}""#);
            let (mut publisher, is_done) = (client_of(&hub.broker, &login), Arc::clone(&is_done));
            // The publisher also has a recipient that keeps up.
            publisher.subscribe(name);
            std::thread::spawn(move || {
                let mut sent = 0;
                while !is_done.load(Ordering::Relaxed) {
                    publisher.publish(name, "");
                    publisher.message();
                    publisher.publish("x", vec![b'x'; 250_000]);
                    sent += 1;
                }
                publisher.publish("x", format!("sent {sent}"));
                publisher.flush();
            })
        });
        for name in names {
            hub.broker.await_log(&format!(r#"Client "{name}" has been held for"#));
        }
        is_done.store(true, Ordering::Relaxed);
        let (mut sent, mut received) = (Vec::new(), 0);
        while sent.len() < names.len() {
            if leaf.await_text("\r\n").starts_with("LMSG x") {
                let payload = leaf.await_text("\r\n");
                match payload.strip_prefix("sent ") {
                    Some(count) => sent.push(count.trim().parse::<usize>().unwrap()),
                    None => received += 1,
                }
            }
        }
        assert_eq!(received, sent.iter().sum::<usize>());
        // Besides the queue, the socket's buffers and a mailbox hold some messages.
        assert!(received * 250_000 < 32 << 20, "{received} messages");
        publishers.into_iter().for_each(|publisher| publisher.join().unwrap());
        assert_eq!(hub.broker.monitor("/varz")["slow_consumers"], 0);
    }
}

/// The requester decides how much is sent, so it could otherwise stop a service for all accounts.
#[test]
fn a_service_does_not_wait_for_the_leaf_node_of_an_account_that_imports_it() {
    const COUNT: usize = 100;
    let accounts = "max_pending: 2MB\nwrite_deadline: 1h\naccounts {\n\
        A { users: [{ user: a, password: a }], exports: [{ service: x }] }\n\
        B { users: [{ user: b, password: b }]\n\
            imports: [{ service { account: A, subject: x } }] } }";
    let hub = Hub::start(Kind::Ringmesh { shards: 1 }, "", accounts);
    let mut service = client_of(&hub.broker, r#""user":"a","pass":"a""#);
    service.subscribe("x");
    service.subscribe("status");
    service.flush();
    let mut leaf = hub.raw(r#","user":"b","pass":"b""#);
    leaf.send("LS+ inbox\r\n");
    for _ in 0..COUNT {
        leaf.send("LMSG x inbox 0\r\n\r\n");
        let request = service.message();
        service.publish("status", "");
        service.publish(request.reply.as_deref().unwrap(), vec![b'x'; 250_000]);
        service.message();
    }
    assert_eq!(hub.broker.monitor("/varz")["stalled_clients"], 0);
    (0..COUNT).for_each(|_| _ = leaf.await_text("xxxxxxxx\r\n"));
}

/// A hub and the directory of its configuration.
struct Hub {
    broker: Broker,
    _home: tempfile::TempDir,
}

impl Hub {
    fn start(kind: Kind, inside: &str, top_level: &str) -> Self {
        Self::start_at(kind, "127.0.0.1:-1", inside, top_level)
    }

    /// Starts a hub on a fixed address, for restart tests.
    fn start_at(kind: Kind, address: &str, inside: &str, top_level: &str) -> Self {
        let listen = format!("listen: {address:?}\ncompression: off\n{}", chart_options());
        let text = format!("server_name: HUB\nleafnodes {{\n{listen}\n{inside}\n}}\n{top_level}\n");
        let (broker, home) = start(kind, &text, &["-m", "-1"]);
        Self { broker, _home: home }
    }

    fn leaf_address(&self) -> String {
        let log = self.broker.log();
        let (_, rest) = log.split_once("Listening for leafnode connections on ").unwrap();
        rest.lines().next().unwrap().trim().to_owned()
    }

    /// A nats-server leaf node of this hub. Like most, it has no `server_name`.
    fn leaf(&self, login: &str, remote: &str) -> Leaf {
        self.leaf_of(Kind::NatsServer, "", login, remote, "")
    }

    fn leaf_of(&self, kind: Kind, name: &str, login: &str, remote: &str, more: &str) -> Leaf {
        let url = format!("nats-leaf://{login}{}", self.leaf_address());
        let remote = format!("{{ url: {url:?}\n{remote} }}");
        let (inside, top_level) = if more.contains('{') { ("", more) } else { (more, "") };
        let leafnodes = format!("leafnodes {{ remotes: [ {remote} ]\n{inside} }}\n");
        let text = format!("{}{leafnodes}{top_level}\n", server_name(name));
        let (broker, _home) = start(kind, &text, &[]);
        broker.await_log("Leafnode connection created for account");
        Leaf { broker, _home }
    }

    /// Connects to the leaf node listener and reads INFO.
    fn greeted(&self) -> Client {
        let mut raw = Client::new(TcpStream::connect(self.leaf_address()).unwrap());
        let info = raw.await_text("\r\n");
        assert!(info.starts_with("INFO {") && info.contains("\"nonce\":"), "{info}");
        raw
    }

    /// A scripted leaf node.
    fn raw(&self, connect: &str) -> Client {
        let mut raw = self.greeted();
        raw.send(format!("CONNECT {{\"headers\":true,\"protocol\":3{connect}}}\r\n"));
        raw
    }

    fn client(&self) -> Client {
        client_of(&self.broker, "")
    }
}

struct Leaf {
    broker: Broker,
    _home: tempfile::TempDir,
}

impl Leaf {
    fn client(&self) -> Client {
        client_of(&self.broker, "")
    }
}

fn start(kind: Kind, text: &str, args: &[&str]) -> (Broker, tempfile::TempDir) {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("server.conf");
    std::fs::write(&path, text).unwrap();
    let args = [&["-c", path.to_str().unwrap()], args].concat();
    (Broker::start(kind, &args), home)
}

/// The `leafnodes` block of a hub.
fn listener() -> String {
    format!("leafnodes {{ listen: \"127.0.0.1:-1\", compression: off\n{} }}\n", chart_options())
}

/// The line that names a server; none for an empty name.
fn server_name(name: &str) -> String {
    if name.is_empty() { String::new() } else { format!("server_name: {name}\n") }
}

fn client_of(broker: &Broker, login: &str) -> Client {
    broker.client_with(login)
}

fn messages_and_requests_cross_in_both_directions(kind: Kind) {
    let hub = Hub::start(kind, "", "");
    let leaf = hub.leaf("", "");
    cross(&mut hub.client(), &mut leaf.client());
}

/// Messages and requests reach the other client, in both directions.
fn cross(one: &mut Client, other: &mut Client) {
    {
        for (from, to) in [(0, 1), (1, 0)] {
            let mut both = [&mut *one, &mut *other];
            let [from, to] = both.get_disjoint_mut([from, to]).unwrap();
            let sid = to.subscribe("greet.*");
            await_interest(from, to);
            from.publish("greet.you", "hello");
            from.publish_with_headers("greet.all", &["A: b"], "hi");
            let message = to.message_of(sid);
            assert_eq!((&*message.subject, &*message.text()), ("greet.you", "hello"));
            let message = to.message_of(sid);
            assert_eq!(message.headers.as_deref(), Some("NATS/1.0\r\nA: b\r\n\r\n"));
            assert_eq!(message.text(), "hi");
            to.unsubscribe(sid);
            let service = to.subscribe("service");
            await_interest(from, to);
            from.subscribe("_INBOX.mine");
            from.publish_with_reply("service", "_INBOX.mine", "?");
            let question = to.message_of(service);
            to.publish(question.reply.as_deref().unwrap(), "answer");
            assert_eq!(from.message().text(), "answer");
            to.unsubscribe(service);
            to.flush();
        }
    }
}

fn no_responders_is_reported_on_both_sides(kind: Kind) {
    let hub = Hub::start(kind, "", "");
    let leaf = hub.leaf("", "");
    let (mut here, mut there) = (hub.client(), leaf.client());
    await_interest(&mut here, &mut there);
    assert!(here.request("nobody", "?").is_no_responders());
    assert!(there.request("nobody", "?").is_no_responders());
}

fn queue_group_prefers_non_leaf_members(kind: Kind) {
    let hub = Hub::start(kind, "", "");
    let leaf = hub.leaf("", "");
    let (mut here, mut there) = (hub.client(), leaf.client());
    let (mut member, mut requester) = (hub.client(), hub.client());
    there.queue_subscribe("work", "q");
    await_interest(&mut requester, &mut there);
    for _ in 0..10 {
        requester.publish("work", "far");
    }
    assert!(there.messages(10).iter().all(|message| message.text() == "far"));
    member.queue_subscribe("work", "q");
    here.subscribe("work");
    await_interest(&mut requester, &mut member);
    await_interest(&mut requester, &mut here);
    for _ in 0..10 {
        requester.publish("work", "near");
    }
    assert!(member.messages(10).iter().all(|message| message.text() == "near"));
    assert_eq!(here.messages(10).len(), 10);
    await_interest(&mut requester, &mut there);
    assert!(there.take_all().is_empty(), "the group was served at the hub");
    // A client of the leaf node prefers the queue member there.
    let mut far = leaf.client();
    await_interest(&mut far, &mut there);
    for _ in 0..10 {
        far.publish("work", "own");
    }
    assert!(there.messages(10).iter().all(|message| message.text() == "own"));
    await_interest(&mut far, &mut member);
    assert!(member.take_all().is_empty(), "the group was served behind the leaf node");
    assert_eq!(here.messages(10).len(), 10);
}

fn leaf_nodes_reach_each_other(kind: Kind) {
    let hub = Hub::start(kind, "", "");
    let (one, two) = (hub.leaf("", ""), hub.leaf("", ""));
    let (mut from, mut to) = (one.client(), two.client());
    to.subscribe("a");
    to.queue_subscribe("a", "q");
    await_interest(&mut from, &mut to);
    from.publish("a", "over the hub");
    assert!(to.messages(2).iter().all(|message| message.text() == "over the hub"));
    await_interest(&mut from, &mut to);
    assert!(to.take_all().is_empty(), "each subscription gets it once");
}

fn an_isolated_leaf_node_gets_nothing_from_others(kind: Kind) {
    let hub = Hub::start(kind, "", "");
    let mut alone = hub.raw(r#","name":"ONE","cluster":"ONE","isolate":true"#);
    let mut other = hub.raw(r#","name":"TWO","cluster":"TWO""#);
    other.await_text("LS+ $LDS.");
    alone.send("LS+ x\r\n");
    other.await_text("LS+ x\r\n");
    other.send("LMSG x 2\r\nhi\r\n");
    other.send("LS+ y\r\n");
    other.drain();
    let received = alone.drain();
    assert!(!received.contains("LS+ y"), "{received}");
    if kind.is_at_least("2.15.4") {
        assert!(!received.contains("LMSG"), "{received}");
    }
}

fn a_large_message_crosses(kind: Kind) {
    let hub = Hub::start(kind, "", "");
    let leaf = hub.leaf("", "");
    let (mut here, mut there) = (hub.client(), leaf.client());
    here.subscribe("up");
    there.subscribe("down");
    await_interest(&mut here, &mut there);
    await_interest(&mut there, &mut here);
    let body = "x".repeat(900_000);
    here.publish("down", &body);
    there.publish("up", &body);
    assert!(here.message().text() == body && there.message().text() == body);
}

fn a_leaf_node_joins_the_account_of_its_user(kind: Kind) {
    let accounts = "accounts {\n A { users: [{ user: a, password: pa }] }\n \
                    B { users: [{ user: b, password: pb }] }\n}";
    let hub = Hub::start(kind, "", accounts);
    let leaf = hub.leaf("a:pa@", "");
    let mut here = client_of(&hub.broker, r#""user":"a","pass":"pa""#);
    let mut other_account = client_of(&hub.broker, r#""user":"b","pass":"pb""#);
    let mut there = leaf.client();
    other_account.subscribe(">");
    here.subscribe("x");
    await_interest(&mut there, &mut here);
    there.publish("x", "for a");
    assert_eq!(here.message().text(), "for a");
    other_account.flush();
    assert!(other_account.take_all().is_empty());
    let refused = hub.raw(r#","user":"a","pass":"no""#).read_to_end();
    assert!(refused.contains("-ERR 'Authorization Violation'\r\n"), "{refused}");
    // The listener's users replace the server's.
    let own = "authorization { users: [{ user: l, password: pl, account: B }] }";
    let hub = Hub::start(kind, own, accounts);
    let mut raw = hub.raw(r#","user":"l","pass":"pl","name":"N","cluster":"N""#);
    assert!(raw.await_text("\r\n").contains(r#""remote_account":"B""#));
    let refused = hub.raw(r#","user":"a","pass":"pa""#).read_to_end();
    assert!(refused.contains("-ERR 'Authorization Violation'\r\n"), "{refused}");
}

fn leaf_account_does_not_bypass_authentication(kind: Kind) {
    let users = "accounts { A { users: [{ user: a, password: p }] }, B {} }";
    let alone = "accounts { B {} }\nauthorization { user: a, password: p }";
    let token = "accounts { B {} }\nauthorization { token: t }";
    let by_name = r#","user":"a","pass":"p""#;
    for (server, right, account) in
        [(users, by_name, "A"), (alone, by_name, "$G"), (token, r#","auth_token":"t""#, "$G")]
    {
        let hub = Hub::start(kind, "authorization { account: B }", server);
        for wrong in ["", r#","user":"a","pass":"no""#, r#","auth_token":"no""#] {
            let refused = hub.raw(wrong).read_to_end();
            assert!(refused.contains("-ERR 'Authorization Violation'\r\n"), "{server}: {refused}");
        }
        let info = hub.raw(right).await_text("\r\n");
        assert!(info.contains(&format!("\"remote_account\":{account:?}")), "{server}: {info}");
    }
    // Without authentication, leaf nodes bind to that account.
    let hub = Hub::start(kind, "authorization { account: B }", "accounts { B {} }");
    for any in ["", by_name] {
        assert!(hub.raw(any).await_text("\r\n").contains("\"remote_account\":\"B\""));
    }
}

fn mappings_and_service_imports_apply_to_leaf_nodes(kind: Kind) {
    let accounts = "accounts {
      A { users: [{ user: a, password: pa }], mappings: { old: new },
          imports: [{ service: { account: B, subject: stock }, to: shop }] }
      B { users: [{ user: b, password: pb }], exports: [{ service: stock }] }
    }";
    let hub = Hub::start(kind, "", accounts);
    let leaf = hub.leaf("a:pa@", "");
    let mut service = client_of(&hub.broker, r#""user":"b","pass":"pb""#);
    let mut here = client_of(&hub.broker, r#""user":"a","pass":"pa""#);
    let mut there = leaf.client();
    service.subscribe("stock");
    service.flush();
    here.subscribe("new");
    await_interest(&mut there, &mut here);
    there.publish("old", "mapped");
    let message = here.message();
    assert_eq!((&*message.subject, &*message.text()), ("new", "mapped"));
    there.subscribe("_INBOX.mine");
    await_interest(&mut here, &mut there);
    there.publish_with_reply("shop", "_INBOX.mine", "?");
    let question = service.message();
    service.publish(question.reply.as_deref().unwrap(), "seven");
    assert_eq!(there.message().text(), "seven");
}

const RESTRICTED: &str = r#"authorization { users: [
  { user: a, password: pa, permissions: { publish: { allow: ["up.>", "_INBOX.>", "$LDS.>"] }, subscribe: { deny: "secret" } } }
  { user: b, password: pb } ] }"#;

fn permissions_apply_to_leaf_nodes(kind: Kind) {
    let hub = Hub::start(kind, "", RESTRICTED);
    let mut here = client_of(&hub.broker, r#""user":"b","pass":"pb""#);
    here.subscribe(">");
    here.flush();
    let leaf = hub.leaf("a:pa@", "");
    let mut there = leaf.client();
    there.subscribe(">");
    await_interest(&mut here, &mut there);
    here.publish("secret", "no");
    here.publish("open", "yes");
    // The wildcard also receives the probes of `await_interest`.
    let mut subjects = std::iter::repeat_with(|| there.message().subject);
    assert_eq!(subjects.find(|subject| !subject.starts_with("_INBOX.")).unwrap(), "open");
    let raw = |name: &str| {
        let connect = format!(r#","user":"a","pass":"pa","name":"{name}","cluster":"{name}""#);
        let mut raw = hub.raw(&connect);
        let info = raw.await_text("\r\n");
        assert!(info.contains(r#""import":{"deny":["secret"]}"#), "{info}");
        assert!(info.contains(r#""export":{"allow":["up."#), "{info}");
        raw
    };
    let mut one = raw("R1");
    one.send("LS+ secret\r\n");
    one.await_text("-ERR 'Permissions Violation for Subscription to \"secret\"'\r\n");
    one.read_to_end();
    let mut two = raw("R2");
    two.send("LMSG down 2\r\nhi\r\n");
    two.await_text("-ERR 'Permissions Violation for Publish to \"down\"'\r\n");
    two.read_to_end();
}

fn leaf_nodes_connect_by_tls(kind: Kind) {
    let ca = Authority::new();
    let hub = Hub::start(kind, &ca.block(""), "");
    let trust = format!("tls {{ ca_file: {:?} }}", ca.path("ca.pem"));
    let leaf = hub.leaf("", &trust);
    let (mut here, mut there) = (hub.client(), leaf.client());
    await_interest(&mut here, &mut there);
    await_interest(&mut there, &mut here);
}

fn monitoring_lists_leaf_nodes(kind: Kind) {
    let hub = Hub::start(kind, "", "");
    let monitor_json = |path: &str| hub.broker.monitor(path);
    assert_eq!(monitor_json("/leafz")["leafs"].as_array().unwrap().len(), 0);
    let mut raw = hub.raw(r#","name":"N2","cluster":"N2""#);
    raw.send("LS+ w\r\nLS+ v q 2\r\n");
    raw.drain();
    let all = monitor_json("/leafz?subs=1");
    let leaf = &all["leafs"][0];
    assert_eq!((&all["leafnodes"], &leaf["name"]), (&1.into(), &"N2".into()), "{all}");
    assert_eq!((&leaf["account"], &leaf["subscriptions"]), (&"$G".into(), &2.into()), "{all}");
    assert_eq!(leaf["subscriptions_list"].as_array().unwrap().len(), 2, "{all}");
    assert_eq!((&leaf["is_spoke"], &leaf["ip"]), (&false.into(), &"127.0.0.1".into()), "{all}");
    assert_eq!(monitor_json("/leafz?acc=X")["leafs"].as_array().unwrap().len(), 0);
    let varz = monitor_json("/varz");
    assert_eq!(varz["leafnodes"], 1);
    let leaf = &varz["leaf"];
    assert_eq!((&leaf["host"], &leaf["auth_timeout"]), (&"127.0.0.1".into(), &2.into()), "{leaf}");
    drop(raw);
    assert!(poll(|| (monitor_json("/varz")["leafnodes"] == 0).then_some(())).is_some());
}

fn interest_sent_to_a_leaf_node_excludes_its_own(kind: Kind) {
    let hub = Hub::start(kind, "", "");
    let mut client = hub.client();
    client.subscribe("before");
    client.flush();
    let mut raw = hub.raw(r#","name":"N","cluster":"N""#);
    let received = raw.await_text("LS+ before\r\n");
    assert!(
        received.starts_with("INFO {") && received.contains(r#""connect_info":true"#),
        "{received}"
    );
    let mut other = hub.raw(r#","name":"O","cluster":"O""#);
    raw.send("LS+ own\r\n");
    other.await_text("LS+ own\r\n");
    raw.drain();
    let own = client.subscribe("own");
    client.flush();
    raw.await_text("LS+ own\r\n");
    client.unsubscribe(own);
    client.flush();
    raw.await_text("LS- own\r\n");
    for weight in 1..3 {
        client.queue_subscribe("work", "q");
        client.flush();
        raw.await_text(&format!("LS+ work q {weight}\r\n"));
    }
    client.subscribe("twice");
    let again = client.subscribe("twice");
    client.unsubscribe(again);
    client.subscribe("last");
    client.flush();
    let received = raw.await_text("LS+ last\r\n");
    assert_eq!(received, "LS+ twice\r\nLS+ last\r\n");
    // Disconnecting withdraws its interest.
    drop(raw);
    other.await_text("LS- own\r\n");
}

fn leaf_messages_list_queue_groups(kind: Kind) {
    let hub = Hub::start(kind, "", "");
    let mut raw = hub.raw(r#","name":"N","cluster":"N""#);
    raw.send("LS+ >\r\nLS+ up q 3\r\n");
    raw.drain();
    let mut client = hub.client();
    client.publish_with_reply("x", "r", "hi");
    client.publish("up", "hi");
    client.publish_with_reply("up", "r", "hi");
    raw.await_text("LMSG x r 2\r\nhi\r\nLMSG up | q 2\r\nhi\r\nLMSG up + r q 2\r\nhi\r\n");
    let plain = client.subscribe("bar");
    let member = client.queue_subscribe("bar", "q");
    client.flush();
    raw.await_text("LS+ bar q 1\r\n");
    // Only groups that are named get the message.
    raw.send("LMSG bar 3\r\none\r\nLMSG bar | q 3\r\ntwo\r\nHMSG bar + r q 12 15\r\nNATS/1.0\r\n\r\nred\r\n");
    let texts = |client: &mut Client, sid, count| -> Vec<String> {
        (0..count).map(|_| client.message_of(sid).text()).collect()
    };
    assert_eq!(texts(&mut client, plain, 3), ["one", "two", "red"]);
    assert_eq!(texts(&mut client, member, 2), ["two", "red"]);
    client.flush();
    assert!(client.take_all().is_empty());
}

fn reconnecting_server_replaces_its_old_connection(kind: Kind) {
    let hub = Hub::start(kind, "", "");
    let connect = r#","name":"N","cluster":"N","server_id":"NX","remote_account":"L""#;
    let mut first = hub.raw(connect);
    first.drain();
    let mut second = hub.raw(connect);
    second.drain();
    let end = first.read_to_end();
    assert!(end.contains("-ERR 'Duplicate Remote LeafNode Connection'\r\n"), "{end}");
    second.drain();
}

/// After a NAT has dropped the old connection, only the leaf node knows that it is gone.
#[test]
fn an_unnamed_leaf_node_that_reconnects_is_not_sent_its_own_interest() {
    let hub = Hub::start(Kind::SHARDED, "", "");
    let connect = |account| hub.raw(&format!(r#","name":"NX","remote_account":"{account}""#));
    let mut old = connect("L");
    old.send("LS+ $LDS.own\r\n");
    connect("OTHER").await_text("LS+ $LDS.own\r\n");
    let received = connect("L").drain();
    assert!(!received.contains("$LDS.own"), "{received}");
}

fn loops_are_noticed(kind: Kind) {
    let hub = Hub::start(kind, "", "");
    let mut raw = hub.raw(r#","name":"N","cluster":"N""#);
    raw.await_text("LS+ $LDS.");
    let id = raw.await_text("\r\n");
    assert_eq!(id.trim().len(), 22);
    raw.send(format!("LS+ $LDS.{id}"));
    let error = "-ERR 'Loop detected for leafnode account=\"$G\". \
                 Delaying attempt to reconnect for 30s'\r\n";
    let end = raw.read_to_end();
    assert!(end.contains(error), "{end}");
}

fn malformed_lines_close_only_their_connection(kind: Kind) {
    let hub = Hub::start(kind, "", "max_payload: 1000");
    let mut witness = hub.client();
    witness.subscribe("safe");
    witness.flush();
    let first = |line: &str| {
        let stream = TcpStream::connect(hub.leaf_address()).unwrap();
        let mut raw = Client::new(stream);
        raw.await_text("\r\n");
        raw.send(line);
        raw.read_to_end()
    };
    for line in ["LS+ a\r\n", "LMSG a 2\r\nhi\r\n", "PING\r\n", "LS- a\r\n"] {
        assert!(first(line).contains("-ERR 'Authorization Violation'"), "{line}");
    }
    let client = first("CONNECT {\"lang\":\"go\",\"version\":\"1\"}\r\n");
    assert!(client.contains("-ERR 'attempted to connect to leaf node port'"), "{client}");
    let spaced = first("CONNECT {\"name\":\"N\",\"cluster\":\"a b\"}\r\n");
    assert!(spaced.contains("-ERR 'cluster name cannot contain spaces'"), "{spaced}");
    for (line, error) in [
        ("SUB a 1\r\n", ""),
        ("LMSG a 1001\r\n", "Maximum Payload Violation"),
        ("LMSG a 2\r\nhigh\r\n", ""),
        ("LMSG a\r\n", ""),
        ("LS+ a b c d e\r\n", ""),
        ("LMSG a | q 99999999999\r\n", ""),
        ("HMSG a 9 2\r\nhi\r\n", ""),
    ] {
        let mut raw = hub.raw(r#","name":"D","cluster":"D""#);
        raw.drain();
        raw.send(line);
        let end = raw.read_to_end();
        assert!(end.contains(error), "{line}: {end}");
    }
    // Parsing is independent of fragmentation, and a huge queue weight is valid.
    let mut raw = hub.raw(r#","name":"D","cluster":"D""#);
    let contents =
        "LS+ far q 999999999\r\nLMSG safe + r q 5\r\nhello\r\nLS- far q\r\nLS- never\r\n";
    for byte in contents.chars() {
        raw.send(byte.to_string());
    }
    raw.drain();
    let message = witness.message();
    assert_eq!((message.text(), message.reply.as_deref()), ("hello".to_owned(), Some("r")));
}
