//! Publish rate limits. At one byte per second a message holds back its successor for longer than
//! any test runs, so counts show the limit without a clock.

use std::net::Shutdown;

use ringmesh_test_support::client::encode_pub;
use ringmesh_test_support::jwt::Operator;
use ringmesh_test_support::{
    Broker, Client, Listener, await_interest, credentials, eventually, mqtt,
};
use serde_json::json;

const SIZE: usize = 1000;

/// An account with the users `slow` and `free`.
fn config(account_limit: &str, user_limit: &str) -> String {
    format!(
        "accounts {{ A {{
           limits {{ {account_limit} }}
           users: [{{ user: free, password: p }}, {{ user: slow, password: p\n{user_limit} }}]
         }} }}\n"
    )
}

fn subscribed(mut client: Client) -> Client {
    client.subscribe("data");
    client.flush();
    client
}

/// Sends three equal messages, which would qualify for the fast path.
fn send_three(publisher: &mut Client) {
    publisher.send(encode_pub("data", "", &[b'x'; SIZE]).repeat(3));
}

/// Asserts that one message has passed, and that its connection waits.
#[track_caller]
fn assert_held(broker: &Broker, subscriber: &mut Client) {
    eventually("a connection is throttled", || {
        let metrics =
            ringmesh_test_support::http::text(broker.dial(Listener::Monitor), "/metrics").unwrap();
        String::from_utf8(metrics).unwrap().lines().any(|line| {
            line.starts_with("ringmesh_throttled_seconds_total{")
                && line.rsplit(' ').next().unwrap().parse::<f64>().unwrap() > 0.0
        })
    });
    subscriber.message();
    subscriber.flush();
    assert_eq!(subscriber.take_all().len(), 0);
}

#[test]
fn invalid_limits_are_refused_with_their_position() {
    for (limit, error) in [
        ("rate_limit { msgs: 0 }", "rate_limit.msgs must be positive"),
        ("rate_limit { bytes: -1 }", "rate_limit.bytes must be positive"),
        ("rate_limit { messages: 5 }", "messages"),
        ("rate_limit: 5", ""),
    ] {
        for config in [config(limit, ""), config("", limit)] {
            let Err(log) = Broker::try_new(&config) else { panic!("accepted: {config}") };
            assert!(log.contains("server.conf:") && log.contains(error), "{log}");
        }
    }
}

#[test]
fn a_burst_arrives_complete_and_in_order_although_its_sender_has_closed() {
    let broker = Broker::new(&config("rate_limit { msgs: 200 }", ""));
    let mut subscriber = subscribed(broker.login("free", "p"));
    let mut publisher = broker.login("slow", "p");
    // Some payloads are too large to be parsed in place, and all exceed a paused client's buffer.
    let payloads: Vec<_> = (0..300)
        .map(|number| format!("{number}:").repeat(if number % 50 == 0 { 20_000 } else { 100 }))
        .collect();
    for payload in &payloads {
        publisher.publish("data", payload);
    }
    publisher.socket().shutdown(Shutdown::Write).unwrap();
    for (number, payload) in payloads.iter().enumerate() {
        assert!(subscriber.message().text() == *payload, "message {number}");
    }
}

#[test]
fn a_reload_limits_and_releases_an_open_connection() {
    let limit = "rate_limit { bytes: 1 }";
    let generous = "rate_limit { bytes: 1GB }";
    for limited in [config(limit, generous), config(generous, limit)] {
        let broker = Broker::new(&config("", ""));
        let mut subscriber = subscribed(broker.login("free", "p"));
        let mut publisher = broker.login("slow", "p");
        send_three(&mut publisher);
        subscriber.messages(3);

        broker.reload(&limited);
        // The shards answer this request after they have applied the reload.
        broker.monitor("/connz");
        send_three(&mut publisher);
        assert_held(&broker, &mut subscriber);
        let connections = broker.monitor("/connz")["connections"].clone();
        let is_throttled = [0, 1].map(|index| connections[index]["throttled"].is_string());
        assert_eq!(is_throttled, [false, true], "{connections}");

        // The limit is per connection.
        let mut other = broker.login("slow", "p");
        other.publish("data", "other");
        assert_eq!(subscriber.message().text(), "other");

        broker.reload(&config("", ""));
        subscriber.messages(2);
        publisher.flush();
    }
}

#[test]
fn a_new_connection_takes_over_the_debt_of_a_closed_one_after_its_login() {
    let broker = Broker::sharded(&config("", "rate_limit { bytes: 1 }"));
    let mut subscriber = subscribed(broker.login("free", "p"));
    broker.login("slow", "p").publish("data", [b'x'; SIZE]);
    eventually("it has closed", || broker.monitor("/connz")["num_connections"] == 1);
    let mut second = broker.login("slow", "p");
    second.flush();
    send_three(&mut second);
    assert_held(&broker, &mut subscriber);
}

#[test]
fn mqtt_clients_are_limited() {
    let config = |limit: &str| {
        format!(
            "{}\nmqtt {{ listen: {{mqtt}} }}\nno_auth_user: slow
             authorization {{ users: [{{ user: slow, password: p\n{limit} }}] }}",
            super::JETSTREAM
        )
    };
    let broker = Broker::new(&config("rate_limit { bytes: 1 }"));
    let mut subscriber = subscribed(broker.client());
    let mut device = mqtt::Client::connect(&broker, &mqtt::Options::new("device"));
    for _ in 0..3 {
        device.publish("data", &"x".repeat(SIZE), (0, 0));
    }
    assert_held(&broker, &mut subscriber);
    broker.reload(&config(""));
    subscriber.messages(2);
}

#[test]
fn leaf_nodes_are_limited_and_stay_connected_across_a_reload() {
    let config = |limit: &str| config(limit, "") + "leafnodes { listen: {leaf} }";
    let broker = Broker::new(&config("rate_limit { bytes: 1 }"));
    let mut subscriber = subscribed(broker.login("free", "p"));
    let mut leaf = broker.leaf(&credentials("slow", "p"));
    for _ in 0..3 {
        leaf.publish("data", "x".repeat(SIZE));
    }
    assert_held(&broker, &mut subscriber);
    broker.reload(&config(""));
    subscriber.messages(2);
    await_interest(&mut leaf, &mut subscriber);
}

#[test]
fn jwt_tags_set_limits() {
    let tree = Operator::new();
    let config = |tags: &[&str]| {
        let account = tree.account_jwt(&tree.account, "A", &json!({"tags": tags}));
        tree.config(&[(&tree.account, account)])
    };
    let login = |broker: &Broker, tags: &[&str]| {
        let jwt = tree.user_jwt(&tree.account, &json!({}), &json!({"tags": tags}));
        broker.connect(Listener::Client).jwt_handshake(&jwt, &tree.user)
    };
    let limit = ["ringmesh.rate_bytes:1"];

    let broker = Broker::new(&config(&[]));
    let error = login(&broker, &["ringmesh.rate_msgs:many"]).unwrap_err();
    assert!(error.contains("Authorization Violation"), "{error}");
    let mut subscriber = subscribed(login(&broker, &[]).unwrap());
    let mut publisher = login(&broker, &limit).unwrap();
    send_three(&mut publisher);
    assert_held(&broker, &mut subscriber);

    let broker = Broker::new(&config(&limit));
    let mut subscriber = subscribed(login(&broker, &[]).unwrap());
    let mut publisher = login(&broker, &[]).unwrap();
    send_three(&mut publisher);
    assert_held(&broker, &mut subscriber);
    broker.reload(&config(&[]));
    subscriber.messages(2);
    publisher.flush();
}
