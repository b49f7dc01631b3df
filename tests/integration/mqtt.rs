//! MQTT clients, on nats-server and Ringmesh.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use ringmesh_test_support::mqtt::{Client, Options, dial, packet, text};
use ringmesh_test_support::tls::{Authority, secure};
use ringmesh_test_support::websocket::{frame, request};
use ringmesh_test_support::{
    Broker, Kind, TIMEOUT, eventually, http, now, on_each_kind, poll, run_nats_py,
};
use serde_json::{Value, json};
use tempfile::TempDir;

on_each_kind! {
    paho_clients_work
    topics_and_subjects_name_the_same_messages
    rejected_clients_get_a_connack_return_code
    malformed_packets_close_the_connection
    messages_are_queued_for_an_offline_session
    messages_of_qos_2_arrive_once
    late_subscribers_receive_retained_messages
    will_is_published_on_connection_loss
    wills_are_published_at_a_shutdown
    a_will_may_have_the_largest_size
    a_client_takes_its_session_over
    permissions_apply_to_converted_subjects
    acknowledged_messages_outlive_a_crash
    max_ack_pending_limits_in_flight_messages
    qos_2_can_be_switched_off
    clients_connect_over_tls_and_websocket
    monitoring_identifies_mqtt_clients
    keep_alive_timeout_closes_the_connection
    options_reach_the_consumers
    clients_get_no_responses_while_jetstream_is_unavailable
    listener_has_its_own_no_auth_user
    leading_wildcards_do_not_match_reserved_topics
    messages_of_qos_1_cross_accounts
    retained_messages_are_sourced_from_another_account
    a_client_id_with_the_hash_of_another_is_rejected
    a_reload_applies_to_new_subscriptions
    sparkplug_births_are_retained_as_certificates
    sparkplug_deaths_are_timestamped
}

/// A broker and its store directory.
struct Server {
    broker: Broker,
    kind: Kind,
    home: TempDir,
}

impl Server {
    /// Starts a broker with additional `mqtt` block and top-level options.
    fn start(kind: Kind, inside: &str, top_level: &str) -> Self {
        let home = tempfile::tempdir().unwrap();
        let store = home.path().join("store");
        let text = format!(
            "server_name: M\njetstream {{ store_dir: {store:?}, max_file: 100MB }}\n\
             mqtt {{ listen: \"127.0.0.1:-1\"\n{inside}\n}}\n{top_level}\n"
        );
        std::fs::write(home.path().join("server.conf"), text).unwrap();
        Self { broker: launch(kind, &home), kind, home }
    }

    fn connect(&self, id: &str) -> Client {
        Client::connect(&self.broker, &Options::new(id))
    }

    fn nats(&self) -> ringmesh_test_support::client::Client {
        self.nats_as("")
    }

    fn nats_as(&self, fields: &str) -> ringmesh_test_support::client::Client {
        let stream = TcpStream::connect(("127.0.0.1", self.broker.port)).unwrap();
        ringmesh_test_support::client::Client::login(stream, fields)
    }

    fn crash(&mut self) {
        self.broker.kill();
        self.broker = launch(self.kind, &self.home);
    }
}

fn launch(kind: Kind, home: &TempDir) -> Broker {
    let path = home.path().join("server.conf");
    Broker::start(kind, &["-c", path.to_str().unwrap(), "-m", "-1"])
}

fn paho_clients_work(kind: Kind) {
    run_nats_py(kind, &["test_mqtt"], &[]);
}

fn topics_and_subjects_name_the_same_messages(kind: Kind) {
    let server = Server::start(kind, "", "");
    let mut mqtt = server.connect("m");
    mqtt.subscribe("a/#", 0);
    mqtt.subscribe("+", 0);
    let mut nats = server.nats();
    nats.subscribe("a.>");
    nats.flush();
    for (topic, subject) in [("a/b", "a.b"), ("a//x.y", "a./.x//y"), ("a/", "a./")] {
        mqtt.publish(topic, "one", (0, 0));
        mqtt.expect(&format!("PUBLISH {topic} one qos 0 id 0"));
        let message = nats.message();
        assert_eq!((&*message.subject, &*message.text()), (subject, "one"));
        assert_eq!(message.headers.as_deref(), Some("NATS/1.0\r\nNmqtt-Pub:0\r\n\r\n"));
        nats.publish(subject, "two");
        mqtt.expect(&format!("PUBLISH {topic} two qos 0 id 0"));
        nats.message();
    }
    // Packets may be pipelined.
    let mut hasty = Client { stream: dial(&server.broker) };
    let subscribe = |id| packet(0x82, &[&[0, id][..], &text("h/x"), &[1]].concat());
    let publish = packet(0x32, &[&text("h/x"), &[0, 3][..], b"x"].concat());
    hasty.send(&[Options::new("h").packet(), subscribe(1), subscribe(2), publish].concat());
    hasty.expect("CONNACK 0 0");
    hasty.expect("SUBACK 1 [1]");
    hasty.expect("SUBACK 2 [1]");
    let mut received = [hasty.receive(), hasty.receive()];
    received.sort();
    assert_eq!(received, ["PUBACK 3", "PUBLISH h/x x qos 1 id 1"]);
    // Both `a/#` and `+` match `a`.
    nats.publish_with_headers("a", &["X: y"], "top");
    mqtt.expect("PUBLISH a top qos 0 id 0");
    mqtt.expect("PUBLISH a top qos 0 id 0");
    let large = "x".repeat(500_000);
    mqtt.publish("a/large", &large, (0, 0));
    mqtt.expect(&format!("PUBLISH a/large {large} qos 0 id 0"));
    mqtt.unsubscribe("a/#");
    mqtt.publish("a/b", "unseen", (0, 0));
    mqtt.expect_nothing();
}

fn rejected_clients_get_a_connack_return_code(kind: Kind) {
    let users = "authorization { user: u, pass: p }";
    let server = Server::start(kind, users, "");
    let check = |options: Options<'_>, response: &str| {
        let mut client = Client { stream: dial(&server.broker) };
        client.send(&options.packet());
        client.expect(response);
        if !response.ends_with(" 0") {
            client.expect("END");
        }
    };
    let login = Some(("u", "p"));
    check(Options { login, ..Options::new("c") }, "CONNACK 0 0");
    check(Options { login, ..Options::new("") }, "CONNACK 0 0");
    check(Options { login, ..Options::new("a/b") }, "CONNACK 0 0");
    check(Options { login, ..Options::persistent("") }, "CONNACK 0 2");
    check(Options { login, ..Options::new("a.b") }, "CONNACK 0 2");
    check(Options { login: Some(("", "p")), ..Options::new("c") }, "CONNACK 0 4");
    check(Options { login: Some(("u", "x")), ..Options::new("c") }, "CONNACK 0 5");
    check(Options::new("c"), "CONNACK 0 5");
    let mut later = Client { stream: dial(&server.broker) };
    later.send(&packet(0x10, &[&text("MQTT"), &[5, 2, 0, 0][..], &text("c")].concat()));
    later.expect("CONNACK 0 1");
    later.expect("END");
}

fn malformed_packets_close_the_connection(kind: Kind) {
    let server = Server::start(kind, "", "");
    for broken in [
        packet(0x30, &text("a/+")),
        packet(0x30, &text("a b")),
        packet(0x82, &[&[0, 1][..], &text(""), &[0]].concat()),
        packet(0x36, &text("a")),
        packet(0x10, &[]),
        packet(0xf0, &[]),
    ] {
        let mut client = server.connect("c");
        client.send(&broken);
        client.expect("END");
    }
    let mut silent = Client { stream: dial(&server.broker) };
    silent.send(&[0xc0, 0]);
    silent.expect("END");
}

fn messages_are_queued_for_an_offline_session(kind: Kind) {
    // Only nats-server needs the timer to redeliver, and a stall makes a short one fire early.
    let ack_wait = if kind == Kind::NatsServer { "1s" } else { "1h" };
    let server = Server::start(kind, &format!("ack_wait: {ack_wait:?}"), "");
    let (mut subscriber, was_there) = Client::resume(&server.broker, &Options::persistent("s"));
    assert!(!was_there);
    subscriber.subscribe("a/#", 1);
    let mut publisher = server.connect("p");
    publisher.publish("a/1", "one", (1, 1));
    publisher.expect("PUBACK 1");
    subscriber.expect("PUBLISH a/1 one qos 1 id 1");
    subscriber.acknowledge(0x40, 1);
    publisher.publish("a", "open", (1, 2));
    publisher.expect("PUBACK 2");
    subscriber.expect("PUBLISH a open qos 1 id 2");
    subscriber.disconnect();
    publisher.publish("a/2", "missed", (1, 3));
    publisher.expect("PUBACK 3");
    publisher.publish("a/2", "gone", (0, 0));
    publisher.expect_nothing();
    // Under load, nats-server may still be closing the previous connection and then closes this one
    // too.
    let back = poll(|| {
        let (mut client, was_there) = Client::resume(&server.broker, &Options::persistent("s"));
        assert!(was_there);
        let shown = client.receive();
        (shown != "END").then_some((client, shown))
    });
    let (mut subscriber, mut shown) = back.unwrap();
    // The order differs from nats-server, which delays redelivery of the unacknowledged message.
    // Further redeliveries may occur meanwhile.
    let mut received = BTreeSet::new();
    loop {
        assert!(shown.ends_with(" again") || shown.contains("missed"), "{shown}");
        received.insert(shown.trim_end_matches(" again").to_owned());
        if received.len() == 2 {
            break;
        }
        shown = subscriber.receive();
    }
    let wanted = ["PUBLISH a open qos 1 id 2", "PUBLISH a/2 missed qos 1 id 3"];
    assert!(received.iter().eq(wanted), "{received:?}");
    subscriber.acknowledge(0x40, 2);
    subscriber.acknowledge(0x40, 3);
    subscriber.disconnect();
    let (_, was_there) = Client::resume(&server.broker, &Options::new("s"));
    assert!(!was_there, "a client that wants a new session gets one");
    let (_, was_there) = Client::resume(&server.broker, &Options::persistent("t"));
    assert!(!was_there);
}

fn messages_of_qos_2_arrive_once(kind: Kind) {
    let server = Server::start(kind, "", "");
    let mut subscriber = server.connect("s");
    subscriber.subscribe("a", 2);
    let mut publisher = server.connect("p");
    publisher.publish("a", "once", (2, 7));
    publisher.expect("PUBREC 7");
    publisher.publish_with(0x0c, "a", "once", 7);
    publisher.expect("PUBREC 7");
    publisher.acknowledge(0x62, 7);
    publisher.expect("PUBCOMP 7");
    publisher.acknowledge(0x62, 7);
    publisher.expect("PUBCOMP 7");
    subscriber.expect("PUBLISH a once qos 2 id 1");
    subscriber.acknowledge(0x50, 1);
    subscriber.expect("PUBREL 1");
    subscriber.acknowledge(0x70, 1);
    publisher.publish("a", "less", (1, 8));
    publisher.expect("PUBACK 8");
    subscriber.expect("PUBLISH a less qos 1 id 2");
}

#[test]
fn a_new_session_does_not_inherit_unreleased_messages() {
    let server = Server::start(Kind::Ringmesh { shards: 4 }, "", "");
    let mut subscriber = server.connect("s");
    subscriber.subscribe("a", 0);
    let mut publisher = server.connect("p");
    publisher.publish("a", "abandoned", (2, 1));
    publisher.expect("PUBREC 1");
    publisher.disconnect();
    let mut publisher = server.connect("p");
    for payload in (0..20).map(|number| number.to_string()) {
        publisher.publish("a", &payload, (2, 1));
        publisher.expect("PUBREC 1");
        publisher.acknowledge(0x62, 1);
        publisher.expect("PUBCOMP 1");
        subscriber.expect(&format!("PUBLISH a {payload} qos 0 id 0"));
    }
}

#[test]
fn clearing_a_retained_message_spares_the_next_one() {
    let server = Server::start(Kind::Ringmesh { shards: 4 }, "", "");
    // Connections are spread over the shards.
    for number in 0..8 {
        let (mut client, topic) = (server.connect(&format!("p{number}")), format!("r/{number}"));
        let clear = packet(0x31, &text(&topic));
        let set = packet(0x33, &[&text(&topic)[..], &[0, 1], b"new"].concat());
        client.send(&[clear, set].concat());
        client.expect("PUBACK 1");
    }
    assert_eq!(server.nats().js_ok("STREAM.INFO.$MQTT_rmsgs", "")["state"]["messages"], 8);
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the server is a process, on the real clock")]
fn a_retained_message_precedes_what_is_published_after_the_suback() {
    let server = Server::start(Kind::Ringmesh { shards: 4 }, "", "");
    let mut publisher = server.connect("p");
    publisher.publish_with(3, "state", "old", 1);
    publisher.expect("PUBACK 1");
    let mut reversed = 0;
    for number in 0..40 {
        let mut subscriber = server.connect(&format!("s{number}"));
        let began = Instant::now();
        subscriber.subscribe("state", 0);
        // On a busy machine, the SUBACK may have stopped waiting.
        let has_waited = began.elapsed() < Duration::from_millis(250);
        publisher.publish_with(0, "state", "new", 0);
        let packets = [subscriber.receive(), subscriber.receive()];
        reversed += usize::from(has_waited && packets[0].contains("new"));
    }
    assert_eq!(reversed, 0);
}

#[test]
fn a_subscription_works_while_the_retained_messages_cannot_be_read() {
    // The request then has a subscriber, but gets no response.
    let mapping = r#"mappings { "$JS.API.STREAM.MSG.GET.$MQTT_rmsgs": void }"#;
    let server = Server::start(Kind::DEFAULT, r#"js_api_timeout: "10m""#, mapping);
    let mut nats = server.nats();
    nats.subscribe("void");
    nats.flush();
    let mut client = server.connect("s");
    client.subscribe("a", 0);
    client.expect_nothing();
    nats.flush();
    assert_eq!(nats.take_all().len(), 1);
}

#[test]
fn retained_messages_are_read_in_batches() {
    const COUNT: usize = 1000;
    let server = Server::start(Kind::DEFAULT, "", "");
    let mut publisher = server.connect("p");
    // Some messages do not match, and one is larger than a batch.
    let payload = |number| if number == 500 { "x".repeat(40_000) } else { format!("m{number}") };
    for number in 0..COUNT {
        publisher.publish_with(1, &format!("r/{number}"), &payload(number), 0);
        publisher.publish_with(1, &format!("other/{number}"), "x", 0);
    }
    publisher.publish_with(3, "last", "x", 1);
    publisher.expect("PUBACK 1");
    let mut nats = server.nats();
    nats.subscribe("$JS.API.STREAM.MSG.GET.$MQTT_rmsgs");
    let mut subscriber = server.connect("s");
    subscriber.subscribe("r/+", 0);
    for number in 0..COUNT {
        subscriber.expect(&format!("PUBLISH r/{number} {} qos 0 id 0 retained", payload(number)));
    }
    nats.flush();
    let requests = nats.take_all().len();
    assert!((1..COUNT / 20).contains(&requests), "{requests} requests");
}

fn late_subscribers_receive_retained_messages(kind: Kind) {
    let server = Server::start(kind, "", "");
    let mut publisher = server.connect("p");
    publisher.publish_with(3, "r/1", "old", 1);
    publisher.expect("PUBACK 1");
    publisher.publish_with(3, "r/1", "new", 2);
    publisher.expect("PUBACK 2");
    publisher.publish_with(3, "r/gone", "gone", 3);
    publisher.expect("PUBACK 3");
    publisher.publish_with(3, "r/gone", "", 4);
    publisher.expect("PUBACK 4");
    publisher.publish_with(1, "r", "top", 0);
    // nats-server stores it asynchronously.
    let mut nats = server.nats();
    let kept = poll(|| {
        let info = nats.request("$JS.API.STREAM.INFO.$MQTT_rmsgs", "").text();
        let info: Value = serde_json::from_str(&info).unwrap();
        (info["state"]["messages"] == 2).then_some(())
    });
    assert!(kept.is_some());
    let mut subscriber = server.connect("s");
    subscriber.subscribe("r/#", 1);
    let mut received = [subscriber.receive(), subscriber.receive()];
    received.sort();
    assert_eq!(
        received,
        ["PUBLISH r top qos 0 id 0 retained", "PUBLISH r/1 new qos 1 id 1 retained"]
    );
    subscriber.acknowledge(0x40, 1);
    publisher.publish_with(3, "r/1", "live", 5);
    publisher.expect("PUBACK 5");
    subscriber.expect("PUBLISH r/1 live qos 1 id 2");
}

fn will_is_published_on_connection_loss(kind: Kind) {
    let server = Server::start(kind, "", "");
    let mut watcher = server.connect("w");
    watcher.subscribe("will/+", 1);
    let options = |will| Options { will: Some(will), ..Options::new("c") };
    let mut polite = Client::connect(&server.broker, &options(("will/1", "no", 1, false)));
    polite.send(&[0xe0, 0]);
    polite.expect("END");
    drop(Client::connect(&server.broker, &options(("will/2", "yes", 1, true))));
    watcher.expect("PUBLISH will/2 yes qos 1 id 1");
    let mut late = server.connect("l");
    late.subscribe("will/2", 0);
    late.expect("PUBLISH will/2 yes qos 0 id 0 retained");
}

fn wills_are_published_at_a_shutdown(kind: Kind) {
    if !kind.is_at_least("2.15.3") {
        return;
    }
    let mut server = Server::start(kind, "js_api_timeout: \"50s\"", "");
    let mut away = Client::connect(&server.broker, &Options::persistent("away"));
    away.subscribe("will", 1);
    away.disconnect();
    let options = Options { will: Some(("will", "gone", 1, true)), ..Options::new("c") };
    let _device = Client::connect(&server.broker, &options);
    server.broker.stop();
    assert!(!server.broker.log().contains("wills may be lost"));
    server.broker = launch(kind, &server.home);
    let mut back = Client::connect(&server.broker, &Options::persistent("away"));
    assert!(back.receive().starts_with("PUBLISH will gone qos 1"));
    let mut late = server.connect("l");
    late.subscribe("will", 0);
    late.expect("PUBLISH will gone qos 0 id 0 retained");
}

fn a_will_may_have_the_largest_size(kind: Kind) {
    let server = Server::start(kind, "", "");
    let mut watcher = server.connect("w");
    watcher.subscribe("will", 0);
    let payload = "x".repeat(65_535);
    let options = Options { will: Some(("will", &payload, 0, false)), ..Options::new("c") };
    drop(Client::connect(&server.broker, &options));
    watcher.expect(&format!("PUBLISH will {payload} qos 0 id 0"));
}

#[test]
#[ignore = "slow"]
fn a_packet_with_very_many_filters_gets_one_acknowledgement() {
    let levels: Vec<u8> = (0..=20_000).map(|index| u8::from(index % 7000 == 1)).collect();
    let (mut subscribe, mut unsubscribe) = (vec![0, 1], vec![0, 2]);
    for (index, qos) in levels.iter().enumerate() {
        subscribe.extend(text(&index.to_string()).into_iter().chain([*qos]));
        unsubscribe.extend(text(&index.to_string()));
    }
    let topics = ["0", "9999", "10000", "20000"];
    for (shards, options) in
        [(1, Options::new("s")), (1, Options::persistent("s")), (2, Options::new("s"))]
    {
        let server = Server::start(Kind::Ringmesh { shards }, "", "");
        let mut client = Client::connect(&server.broker, &options);
        client.send(&[packet(0x82, &subscribe), packet(0xc0, &[])].concat());
        client.expect(&format!("SUBACK 1 {levels:?}"));
        client.expect("PINGRESP");
        for topic in topics {
            client.publish(topic, "x", (0, 0));
            client.expect(&format!("PUBLISH {topic} x qos 0 id 0"));
        }
        client.send(&packet(0xa2, &unsubscribe));
        client.expect("UNSUBACK 2");
        for topic in topics {
            client.publish(topic, "x", (0, 0));
        }
        client.expect_nothing();
        client.subscribe("next", 1);
    }
}

/// The server needs several turns to remove the subscriptions of the closed connection.
#[test]
#[ignore = "slow"]
fn a_session_with_many_filters_resumes_with_its_unacknowledged_messages() {
    let server =
        Server::start(Kind::Ringmesh { shards: 1 }, "ack_wait: \"1h\", max_ack_pending: 10", "");
    let topics: Vec<_> = (0..600).map(|index| index.to_string()).collect();
    let mut device = Client::connect(&server.broker, &Options::persistent("d"));
    let filters = topics.iter().flat_map(|topic| text(topic).into_iter().chain([1]));
    device.send(&packet(0x82, &[0, 1].into_iter().chain(filters).collect::<Vec<_>>()));
    device.expect(&format!("SUBACK 1 {:?}", vec![1; topics.len()]));
    let mut publisher = server.connect("p");
    let mut publish = |payload| {
        topics.iter().for_each(|topic| publisher.publish(topic, payload, (1, 1)));
        topics.iter().for_each(|_| publisher.expect("PUBACK 1"));
    };
    publish("on");
    topics.iter().for_each(|_| assert!(device.receive().contains(" on ")));
    device.disconnect();
    eventually("the end of the subscriptions", || {
        server.broker.monitor("/subsz")["num_subscriptions"].as_u64() < Some(300)
    });
    publish("off");
    let (mut device, _) = Client::resume(&server.broker, &Options::persistent("d"));
    let mut seen = BTreeSet::new();
    while seen.len() < topics.len() {
        let shown = device.receive();
        let words: Vec<_> = shown.split(' ').collect();
        assert!(!seen.insert(words[1].to_owned()) || words[2] == "on", "{shown} comes first");
    }
}

fn a_client_takes_its_session_over(kind: Kind) {
    let server = Server::start(kind, "", "");
    let mut ids = (0..).map(|number| format!("c{number}"));
    let second = poll(|| {
        let id = ids.next().unwrap();
        let mut first = Client::connect(&server.broker, &Options::persistent(&id));
        first.subscribe("a", 1);
        let started = now();
        let (second, was_there) = Client::resume(&server.broker, &Options::persistent(&id));
        assert!(was_there);
        first.expect("END");
        // Two clients with one id must not evict each other in a loop.
        let mut third = Client { stream: dial(&server.broker) };
        third.send(&Options::persistent(&id).packet());
        let is_refused = third.receive() == "END";
        assert!(is_refused || now() - started >= Duration::from_secs(1), "within the cooldown");
        is_refused.then_some(second)
    });
    let mut second = second.expect("a refused takeover");
    second.publish("a", "still here", (1, 1));
    let mut received = [second.receive(), second.receive()];
    received.sort();
    assert_eq!(received, ["PUBACK 1", "PUBLISH a still here qos 1 id 1"]);
}

fn permissions_apply_to_converted_subjects(kind: Kind) {
    let users = "authorization { users: [ {user: a, password: p}, {user: u, password: p, permissions: { \
                 publish: \"out.>\", subscribe: { allow: [\"in.>\", \"ok\", \"ok.>\"], deny: \"in.secret\" } }} ] }";
    let server = Server::start(kind, "", &format!("max_sub_tokens: 3\n{users}"));
    let login = |user| Options { login: Some((user, "p")), ..Options::new(user) };
    let mut client = Client::connect(&server.broker, &login("u"));
    let wants = |client: &mut Client, filter: &str, response: &str| {
        client.send(&packet(0x82, &[&[0, 1][..], &text(filter), &[1]].concat()));
        client.expect(&format!("SUBACK 1 [{response}]"));
    };
    wants(&mut client, "other", "128");
    wants(&mut client, "in/#", "128");
    wants(&mut client, "ok/#", "1");
    wants(&mut client, "in/+", "1");
    wants(&mut client, "$MQTT/sub/x", "128");
    wants(&mut client, "in/+/1", "1");
    wants(&mut client, "in/+/1/2", "128");
    let mut all = Client::connect(&server.broker, &login("a"));
    all.subscribe("#", 1);
    // A denied publish is acknowledged and dropped.
    client.publish("forbidden", "x", (1, 5));
    client.expect("PUBACK 5");
    client.publish("out/1", "x", (1, 6));
    client.expect("PUBACK 6");
    all.expect("PUBLISH out/1 x qos 1 id 1");
    all.publish("in/secret", "x", (1, 7));
    all.publish("in/open", "x", (1, 8));
    client.expect("PUBLISH in/open x qos 1 id 1");
}

fn acknowledged_messages_outlive_a_crash(kind: Kind) {
    let mut server = Server::start(kind, "", "");
    let mut subscriber = Client::connect(&server.broker, &Options::persistent("s"));
    subscriber.subscribe("a", 2);
    subscriber.disconnect();
    let mut publisher = Client::connect(&server.broker, &Options::persistent("p"));
    publisher.publish("a", "first", (1, 1));
    publisher.expect("PUBACK 1");
    publisher.publish("a", "second", (2, 2));
    publisher.expect("PUBREC 2");
    publisher.publish_with(3, "kept", "third", 3);
    publisher.expect("PUBACK 3");
    server.crash();
    let (mut publisher, was_there) = Client::resume(&server.broker, &Options::persistent("p"));
    assert!(was_there);
    publisher.acknowledge(0x62, 2);
    publisher.expect("PUBCOMP 2");
    let (mut subscriber, was_there) = Client::resume(&server.broker, &Options::persistent("s"));
    assert!(was_there);
    // Ringmesh avoids the low ids, which a session without saved ids may hold from a nats-server.
    let id = if kind == Kind::NatsServer { 1 } else { 61_441 };
    subscriber.expect(&format!("PUBLISH a first qos 1 id {id}"));
    subscriber.expect(&format!("PUBLISH a second qos 2 id {}", id + 1));
    publisher.subscribe("kept", 1);
    publisher.expect("PUBLISH kept third qos 1 id 1 retained");
}

#[test]
fn the_name_of_a_stream_lifts_no_storage_limit() {
    let accounts = "accounts { A { jetstream { max_file: 4KB }, users: [ { user: a } ] } }
        no_auth_user: a";
    let server = Server::start(Kind::Ringmesh { shards: 1 }, "", accounts);
    let mut client = server.nats();
    for (name, subject) in [("$MQTT_sess", "a"), ("$MQTT_out", "b")] {
        let config = serde_json::json!({"name": name, "subjects": [subject]});
        client.js_ok(&format!("STREAM.CREATE.{name}"), config);
        let response = client.request(subject, &"x".repeat(5000)).json();
        assert_eq!(response["error"]["err_code"], 10002, "{name}");
    }
}

#[test]
fn a_backlog_that_fills_the_account_can_be_drained() {
    let accounts = "accounts { A { jetstream { max_file: 4KB }, users: [ { user: a } ] } }
        no_auth_user: a";
    let server = Server::start(Kind::Ringmesh { shards: 1 }, "max_ack_pending: 1", accounts);
    let mut subscriber = Client::connect(&server.broker, &Options::persistent("s"));
    subscriber.subscribe("a", 2);
    subscriber.disconnect();
    let mut publisher = server.nats();
    let mut store = || {
        publisher.send(b"HPUB $MQTT.msgs.a reply 25 26\r\nNATS/1.0\r\nNmqtt-Pub:2\r\n\r\nx\r\n");
        publisher.js_ok("STREAM.INFO.$MQTT_msgs", "")["state"]["messages"].clone()
    };
    let mut backlog = 0;
    while store() == backlog + 1 {
        backlog += 1;
    }
    assert!((10..100).contains(&backlog), "{backlog}");

    let (mut subscriber, _) = Client::resume(&server.broker, &Options::persistent("s"));
    let mut packets = BTreeSet::new();
    while packets.len() < 2 * backlog {
        let received = subscriber.receive();
        let id: u16 = received.rsplit(' ').next().unwrap().parse().expect(&received);
        let head = if received.starts_with("PUBLISH a x qos 2") { 0x50 } else { 0x70 };
        subscriber.send(&packet(head, &id.to_be_bytes()));
        assert!(packets.insert(received));
    }
}

#[test]
fn the_id_of_a_message_that_is_purged_during_its_delivery_is_released() {
    let server = Server::start(Kind::Ringmesh { shards: 1 }, "", "");
    let mut subscriber = Client::connect(&server.broker, &Options::persistent("s"));
    subscriber.subscribe("a", 2);
    let mut publisher = server.connect("p");
    publisher.publish("a", "m", (2, 1));
    publisher.expect("PUBREC 1");
    publisher.acknowledge(0x62, 1);
    subscriber.expect("PUBLISH a m qos 2 id 1");
    subscriber.disconnect();
    server.nats().js_ok("STREAM.PURGE.$MQTT_msgs", "");
    let (mut subscriber, _) = Client::resume(&server.broker, &Options::persistent("s"));
    subscriber.expect("PUBREL 1");
}

#[test]
fn unfinished_qos_2_deliveries_keep_their_ids_and_their_qos_after_a_crash() {
    const DELIVERY: &str = "PUBLISH a m qos 2 id 2";
    let mut server = Server::start(Kind::SHARDED, "ack_wait: 1s", "");
    let mut publisher = server.connect("p");
    let mut publish = |flags, topic| {
        publisher.publish_with(flags, topic, "m", 1);
        publisher.expect("PUBREC 1");
        publisher.acknowledge(0x62, 1);
        publisher.expect("PUBCOMP 1");
    };
    publish(5, "kept");
    let mut subscriber = Client::connect(&server.broker, &Options::persistent("s"));
    subscriber.subscribe("a", 2);
    subscriber.subscribe("kept", 2);
    subscriber.expect("PUBLISH kept m qos 2 id 1 retained");
    publish(4, "a");
    subscriber.expect(DELIVERY);
    server.crash();

    let (mut subscriber, _) = Client::resume(&server.broker, &Options::persistent("s"));
    // A retained message is not sent again, so only its id is released.
    subscriber.expect("PUBREL 1");
    subscriber.acknowledge(0x70, 1);
    subscriber.send(&packet(0x82, &[&[0, 9][..], &text("a"), &[1]].concat()));
    // The other message comes after each `ack_wait`, until the server has its PUBREC.
    let receive_until = |subscriber: &mut Client, last: &str| loop {
        let received = subscriber.receive();
        if received.starts_with(last) {
            break;
        }
        assert!(received.starts_with(DELIVERY), "{received}");
    };
    receive_until(&mut subscriber, "SUBACK");
    receive_until(&mut subscriber, DELIVERY);
    subscriber.acknowledge(0x50, 2);
    receive_until(&mut subscriber, "PUBREL 2");
}

fn max_ack_pending_limits_in_flight_messages(kind: Kind) {
    let server = Server::start(kind, "max_ack_pending: 2", "");
    let mut client = server.connect("c");
    client.subscribe("a", 1);
    let mut publisher = server.connect("p");
    for id in 1..=3 {
        publisher.publish("a", &id.to_string(), (1, id));
        publisher.expect(&format!("PUBACK {id}"));
    }
    client.expect("PUBLISH a 1 qos 1 id 1");
    client.expect("PUBLISH a 2 qos 1 id 2");
    client.expect_nothing();
    client.acknowledge(0x40, 1);
    client.expect("PUBLISH a 3 qos 1 id 3");
}

fn qos_2_can_be_switched_off(kind: Kind) {
    let options = "reject_qos2_publish: true, downgrade_qos2_subscribe: true";
    let server = Server::start(kind, options, "");
    let mut client = server.connect("c");
    client.send(&packet(0x82, &[&[0, 1][..], &text("a"), &[2]].concat()));
    client.expect("SUBACK 1 [1]");
    client.publish("a", "x", (2, 1));
    client.expect("END");
    let mut other = Client { stream: dial(&server.broker) };
    let will = Some(("a", "x", 2, false));
    other.send(&Options { will, ..Options::new("o") }.packet());
    other.expect("CONNACK 0 16");
    other.expect("END");
}

fn clients_connect_over_tls_and_websocket(kind: Kind) {
    let ca = Authority::new();
    let websocket = "websocket { listen: \"127.0.0.1:-1\", no_tls: true }";
    let users = "authorization { users: [ {user: t, password: p, allowed_connection_types: [MQTT]}, \
                 {user: w, password: p, allowed_connection_types: [MQTT_WS]} ] }";
    let server = Server::start(kind, &ca.block(""), &format!("{websocket}\n{users}"));
    let login = |user| Options { login: Some((user, "p")), ..Options::new("c") }.packet();
    for (user, response) in [("t", "CONNACK 0 0"), ("w", "CONNACK 0 5")] {
        let mut client = Client { stream: secure(dial(&server.broker), &ca.client(None)) };
        client.send(&login(user));
        client.expect(response);
    }
    let log = server.broker.log();
    let (_, rest) = log.split_once("Listening for websocket clients on ws://").unwrap();
    for (user, response) in [("w", [0x20, 2, 0, 0]), ("t", [0x20, 2, 0, 5])] {
        let mut stream = TcpStream::connect(rest.lines().next().unwrap().trim()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let request = request("GET", "").replacen("GET /", "GET /mqtt", 1);
        stream.write_all(request.as_bytes()).unwrap();
        let mut accepted = Vec::new();
        while !accepted.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).unwrap();
            accepted.extend(byte);
        }
        let accepted = String::from_utf8(accepted).unwrap().to_lowercase();
        assert!(accepted.contains("sec-websocket-protocol: mqtt"), "{accepted}");
        let mut client = Client { stream };
        client.send(&frame(0x82, &login(user)));
        let mut received = [0; 6];
        client.stream.read_exact(&mut received).unwrap();
        assert_eq!(received[..2], [0x82, 4], "a frame of four bytes");
        assert_eq!(received[2..], response, "{user}");
    }
}

fn monitoring_identifies_mqtt_clients(kind: Kind) {
    let server = Server::start(kind, "max_ack_pending: 7, ack_wait: \"30s\"", "");
    let _client = server.connect("c");
    let _other = server.connect("d");
    let get = |path| {
        let stream = TcpStream::connect(server.broker.monitor_address()).unwrap();
        http::get(stream, path).unwrap()
    };
    let found = get("/connz?mqtt_client=c");
    let [one] = &found["connections"].as_array().unwrap()[..] else { panic!("{found}") };
    assert_eq!((&one["type"], &one["mqtt_client"]), (&"mqtt".into(), &"c".into()));
    let mqtt = &get("/varz")["mqtt"];
    assert_eq!((&mqtt["host"], &mqtt["max_ack_pending"]), (&"127.0.0.1".into(), &7.into()));
    assert_eq!(mqtt["ack_wait"], 30_000_000_000_u64);
}

fn keep_alive_timeout_closes_the_connection(kind: Kind) {
    let server = Server::start(kind, "", "");
    let mut client =
        Client::connect(&server.broker, &Options { keep_alive: 1, ..Options::new("c") });
    client.expect("END");
}

fn options_reach_the_consumers(kind: Kind) {
    let options = "ack_wait: \"7s\", max_ack_pending: 5, consumer_memory_storage: true, \
                   consumer_inactive_threshold: \"1h\"";
    let server = Server::start(kind, options, "");
    server.connect("c").subscribe("a", 1);
    let mut client = Client::connect(&server.broker, &Options::persistent("d"));
    client.subscribe("a", 1);
    let mut nats = server.nats();
    let list = nats.request("$JS.API.CONSUMER.LIST.$MQTT_msgs", "").text();
    let list: Value = serde_json::from_str(&list).unwrap();
    let config = &list["consumers"][0]["config"];
    assert_eq!(config["ack_wait"], 7_000_000_000_u64, "{list}");
    assert_eq!((&config["max_ack_pending"], &config["mem_storage"]), (&5.into(), &true.into()));
    assert_eq!(config["inactive_threshold"], 3_600_000_000_000_u64);
}

fn clients_get_no_responses_while_jetstream_is_unavailable(kind: Kind) {
    let refused = |text: &str, why: &str| {
        let home = tempfile::tempdir().unwrap();
        std::fs::write(home.path().join("server.conf"), format!("server_name: M\n{text}")).unwrap();
        let broker = launch(kind, &home);
        let mut client = Client { stream: dial(&broker) };
        client.send(&Options::new("c").packet());
        client.expect("END");
        broker.await_log(why);
    };
    let cluster = "cluster { name: c, listen: \"127.0.0.1:-1\" }";
    let mqtt = "mqtt { listen: \"127.0.0.1:-1\"";
    refused(&format!("{mqtt}, js_api_timeout: \"100ms\" }}\n{cluster}"), "timeout");
    let store = tempfile::tempdir().unwrap();
    let jetstream = format!("jetstream {{ store_dir: {:?} }}", store.path());
    let why = "replicas > 1 not supported in non-clustered mode";
    refused(&format!("{mqtt}, stream_replicas: 3 }}\n{jetstream}"), why);
    let accounts = "accounts { A { users: [ {user: a} ] } }\nno_auth_user: a";
    let why = "JetStream not enabled for account";
    refused(&format!("{mqtt} }}\n{jetstream}\n{accounts}"), why);
    let system = format!("system_account: A\n{accounts}");
    refused(&format!("{mqtt} }}\n{jetstream}\n{system}"), why);
}

fn listener_has_its_own_no_auth_user(kind: Kind) {
    let users = "authorization { users: [ {user: a, password: p}, \
                 {user: guest, password: p, permissions: { subscribe: \"open\" }} ] }";
    let server = Server::start(kind, "no_auth_user: guest", users);
    let mut client = server.connect("c");
    client.subscribe("open", 0);
    client.send(&packet(0x82, &[&[0, 1][..], &text("closed"), &[0]].concat()));
    client.expect("SUBACK 1 [128]");
}

/// Mutated sessions close at most their own connection.
#[test]
#[ignore = "slow"]
fn broker_survives_malformed_input() {
    let server = Server::start(Kind::SHARDED, "", "max_payload: 16K");
    let mut random = fastrand::Rng::with_seed(11);
    for number in 0..3_000 {
        let id = format!("c{}", number % 7);
        let will = Some(("w", "gone", 1, true));
        let mut stream =
            Options { will, keeps_session: number % 2 == 0, ..Options::new(&id) }.packet();
        for _ in 0..random.usize(1..6) {
            stream.extend(match random.u8(..6) {
                0 => packet(0x82, &[&[0, 1][..], &text("a/#"), &[random.u8(..3)]].concat()),
                1 => packet(0xa2, &[&[0, 2][..], &text("a/#")].concat()),
                2 => packet(0x33, &[&text("a/b"), &[0, 3][..], b"kept"].concat()),
                3 => packet(0x34, &[&text("a"), &[0, 4][..], b"once"].concat()),
                4 => vec![*random.choice(&[0x40, 0x50, 0x62, 0x70]).unwrap(), 2, 0, random.u8(..8)],
                _ => {
                    packet(0x30, &[&text("a/c"), &vec![b'x'; random.usize(..20_000)][..]].concat())
                }
            });
        }
        for _ in 0..random.usize(..3) {
            ringmesh_test_support::mutate(&mut stream, &mut random);
        }
        let mut socket = dial(&server.broker);
        let written = socket.write_all(&stream);
        if written.is_ok() && number % 3 > 0 && socket.shutdown(Shutdown::Write).is_ok() {
            // Drain until the server closes.
            let _ = std::io::copy(&mut socket, &mut std::io::sink());
        }
    }
    let mut client = server.connect("fine");
    client.subscribe("still/here", 2);
    client.publish("still/here", "yes", (1, 1));
    let mut received = [client.receive(), client.receive()];
    received.sort();
    assert_eq!(received, ["PUBACK 1", "PUBLISH still/here yes qos 1 id 1"]);
    assert!(!server.broker.log().contains("panicked"), "{}", server.broker.log());
}

/// Identical streams allow data to migrate between the servers.
#[test]
fn streams_are_those_of_nats_server() {
    let [reference, ours] = [Kind::NatsServer, Kind::Ringmesh { shards: 1 }].map(|kind| {
        let server = Server::start(kind, "", "");
        let mut client = Client::connect(&server.broker, &Options::persistent("c"));
        client.subscribe("a/#", 2);
        let mut nats = server.nats();
        ["$MQTT_sess", "$MQTT_msgs", "$MQTT_rmsgs", "$MQTT_qos2in", "$MQTT_out"].map(|stream| {
            let info = nats.request(&format!("$JS.API.STREAM.INFO.{stream}"), "").text();
            let info: Value = serde_json::from_str(&info).unwrap();
            let mut config = info["config"].clone();
            config.as_object_mut().unwrap().remove("metadata");
            if stream == "$MQTT_rmsgs" {
                // Ringmesh enables it for tombstones.
                config["allow_msg_ttl"].take();
            }
            config
        })
    });
    assert_eq!(reference, ours);
}

fn leading_wildcards_do_not_match_reserved_topics(kind: Kind) {
    let server = Server::start(kind, "", "");
    let (mut publisher, mut subscriber) = (server.connect("p"), server.connect("s"));
    if kind != Kind::NatsServer {
        publisher.publish_with(3, "$a/b", "retained", 1);
        publisher.expect("PUBACK 1");
    }
    publisher.publish_with(3, "a/b", "retained", 2);
    publisher.expect("PUBACK 2");
    // nats-server indexes a retained message some time after it has acknowledged it.
    eventually("the retained message", || {
        let mut probe = server.connect("probe");
        probe.subscribe("a/b", 0);
        probe.send(&packet(0xc0, &[]));
        probe.receive() != "PINGRESP"
    });
    // Live copies must not reach the subscription that follows.
    publisher.expect_nothing();
    subscriber.subscribe("+/+", 1);
    subscriber.expect("PUBLISH a/b retained qos 1 id 1 retained");
    publisher.publish("$a/b", "x", (1, 3));
    publisher.publish("a/b", "x", (1, 4));
    subscriber.expect("PUBLISH a/b x qos 1 id 2");
}

fn messages_of_qos_1_cross_accounts(kind: Kind) {
    let accounts = "accounts {
      A { jetstream: enabled, users: [{user: a, password: p}], mappings { t: u }
          exports: [{service: t}, {stream: news}] }
      B { jetstream: enabled, users: [{user: b, password: p}]
          imports: [{service: {account: A, subject: t}}, {stream: {account: A, subject: news}}] }
    }";
    let server = Server::start(kind, "", accounts);
    let [mut a, mut b] = ["a", "b"].map(|user| {
        Client::connect(&server.broker, &Options { login: Some((user, "p")), ..Options::new(user) })
    });
    a.subscribe("u", 1);
    b.publish("t", "request", (1, 1));
    b.expect("PUBACK 1");
    a.expect("PUBLISH u request qos 1 id 1");
    if kind != Kind::NatsServer {
        b.subscribe("news", 1);
        a.publish("news", "event", (1, 1));
        b.expect("PUBLISH news event qos 0 id 0");
    }
}

fn retained_messages_are_sourced_from_another_account(kind: Kind) {
    let accounts = r#"accounts {
        A { jetstream: on, users: [{user: a, password: x}]
            exports: [{service: "$JS.API.>", response_type: stream}, {stream: "to.>"}] }
        B { jetstream: on, users: [{user: b, password: x}]
            imports: [{service: {account: A, subject: "$JS.API.>"}, to: "A.API.>"}
                      {stream: {account: A, subject: "to.>"}}] }
    }"#;
    let server = Server::start(kind, "", accounts);
    let [mut a, mut b] = ["a", "b"].map(|user| {
        Client::connect(&server.broker, &Options { login: Some((user, "x")), ..Options::new("c") })
    });
    let mut nats = server.nats_as(r#""user":"b","pass":"x""#);
    let mut config = nats.js_ok("STREAM.INFO.$MQTT_rmsgs", "")["config"].take();
    let external = json!({"api": "A.API", "deliver": "to"});
    config["sources"] = json!([{"name": "$MQTT_rmsgs", "external": external}]);
    nats.js_ok("STREAM.UPDATE.$MQTT_rmsgs", config);
    let mut await_retained = |count: u64| {
        eventually("the change is sourced", || {
            nats.js_ok("STREAM.INFO.$MQTT_rmsgs", "")["state"]["messages"] == count
        });
    };
    a.publish_with(1, "r", "kept", 0);
    await_retained(1);
    // nats-server indexes it asynchronously, and may delete a tombstone before it is sourced.
    if kind == Kind::NatsServer {
        return;
    }
    b.subscribe("r", 0);
    b.expect("PUBLISH r kept qos 0 id 0 retained");
    a.publish_with(1, "r", "", 0);
    await_retained(0);
}

fn a_client_id_with_the_hash_of_another_is_rejected(kind: Kind) {
    let server = Server::start(kind, "", "");
    Client::connect(&server.broker, &Options::persistent("cid-03579431")).disconnect();
    let mut client = Client { stream: dial(&server.broker) };
    client.send(&Options::persistent("cid-09191235").packet());
    client.expect("CONNACK 0 2");
}

fn a_reload_applies_to_new_subscriptions(kind: Kind) {
    let config =
        "server_name: M\njetstream { store_dir: {dir} }\nmqtt { listen: {mqtt}, ack_wait: 7s }";
    let broker = Broker::with_args(kind, config, &["-m", "-1"]);
    broker.reload(&config.replace("7s", "9s"));
    // A shard responds to a monitoring request after it has applied the reload.
    broker.monitor("/jsz");
    Client::connect(&broker, &Options::persistent("c")).subscribe("a", 1);
    let list = broker.client().js_ok("CONSUMER.LIST.$MQTT_msgs", "");
    assert_eq!(list["consumers"][0]["config"]["ack_wait"], 9_000_000_000_u64, "{list}");
}

fn sparkplug_births_are_retained_as_certificates(kind: Kind) {
    let users = r#"authorization { users: [
        { user: host, password: p }
        { user: node, password: p, permissions: { publish: "spBv1//0.g.>" } }
    ] }"#;
    let server = Server::start(kind, "", users);
    let connect = |user, id| {
        Client::connect(&server.broker, &Options { login: Some((user, "p")), ..Options::new(id) })
    };
    let (mut node, mut host) = (connect("node", "n"), connect("host", "h"));
    host.subscribe("$sparkplug/#", 0);
    // A denied birth, and topics that are not births.
    for topic in ["other/NBIRTH/n", "g/NDATA/n", "g/NBIRTH", "g/DBIRTH/n/d/x"] {
        node.publish(&format!("spBv1.0/{topic}"), "no", (0, 0));
    }
    let births = ["spBv1.0/g/NBIRTH/n", "spBv1.0/g/DBIRTH/n/d"];
    let certificates = births
        .map(|topic| format!("PUBLISH $sparkplug/certificates/{topic} born qos 0 id 0 retained"));
    for (birth, certificate) in births.iter().zip(&certificates) {
        node.publish(birth, "born", (0, 0));
        host.expect(certificate);
    }
    // Its acknowledgement shows that the earlier retained messages are stored.
    node.publish_with(3, "spBv1.0/g/NDATA/n", "x", 1);
    node.expect("PUBACK 1");
    let mut late = connect("host", "l");
    late.subscribe("$sparkplug/#", 0);
    assert_eq!(BTreeSet::from([late.receive(), late.receive()]), certificates.into());
    late.expect_nothing();
}

fn sparkplug_deaths_are_timestamped(kind: Kind) {
    const TOPIC: &str = "spBv1.0/g/NDEATH/n";
    let server = Server::start(kind, "", "");
    let mut host = server.connect("h");
    host.subscribe(TOPIC, 0);
    // Field 1 is the timestamp, and field 2 a metric.
    for payload in ["\x08\x01\x12\x01m", "\x12\x01m"] {
        let options = Options { will: Some((TOPIC, payload, 0, false)), ..Options::new("n") };
        drop(Client::connect(&server.broker, &options));
        let mut received = [0; 4 + TOPIC.len() + 10];
        host.stream.read_exact(&mut received).unwrap();
        let mut fields = received[4 + TOPIC.len()..].to_vec();
        if payload.starts_with('\x12') {
            fields.rotate_left(3);
        }
        assert_eq!((fields[0], &fields[7..]), (8, &b"\x12\x01m"[..]), "{payload:?}");
        let millis = fields[1..7].iter().rfold(0_u64, |sum, byte| sum << 7 | u64::from(byte & 127));
        let seconds = (millis / 1000).try_into().unwrap();
        assert!(ringmesh_test_support::jwt::now().abs_diff(seconds) < 3600, "{millis}");
    }
    let mut node = server.connect("p");
    for malformed in ["\x08", "\x12\x7fm", "\x0d\x01", "\x09\x01", "\x0b", "\x12éééééé"] {
        node.publish(TOPIC, malformed, (0, 0));
        host.expect(&format!("PUBLISH {TOPIC} {malformed} qos 0 id 0"));
    }
    if kind != Kind::NatsServer {
        node.publish(TOPIC, "", (0, 0));
        host.expect(&format!("PUBLISH {TOPIC}  qos 0 id 0"));
    }
}
