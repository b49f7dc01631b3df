//! Accounts have separate subject and stream namespaces on every listener.

use ringmesh_test_support::{Broker, Cluster, Listener, await_interest, credentials, mqtt};
use serde_json::json;

const CONFIG: &str = "
    jetstream { store_dir: {dir} }
    leafnodes { listen: {leaf} }
    mqtt { listen: {mqtt} }
    websocket { listen: {websocket}, no_tls: true }
    accounts {
        A { jetstream: enabled, users: [{ user: a, password: p }] }
        B { jetstream: enabled, users: [{ user: b, password: p }] }
    }
";

#[test]
fn messages_stay_in_their_account_on_every_listener() {
    let broker = Broker::new(CONFIG);
    let [mut a, mut b] = ["a", "b"].map(|user| broker.login(user, "p"));
    for client in [&mut a, &mut b] {
        client.subscribe("x");
        client.flush();
    }
    let login = credentials("a", "p");
    let websocket = broker.connect(Listener::WebSocket).handshake(&login).unwrap();
    for mut publisher in [broker.client_with(&login), websocket, broker.leaf(&login)] {
        publisher.publish_with_headers("x", &["Key: value"], "secret");
        assert_eq!(a.message().header("Key"), Some("value"));
    }
    let options = mqtt::Options { login: Some(("a", "p")), ..mqtt::Options::new("device") };
    let mut device = mqtt::Client::connect(&broker, &options);
    device.publish("x", "secret", (0, 0));
    assert_eq!(a.message().text(), "secret");

    await_interest(&mut broker.login("b", "p"), &mut b);
    assert_eq!(b.take_all(), []);
}

#[test]
fn messages_stay_in_their_account_across_routes() {
    let cluster = Cluster::new(
        2,
        "accounts { A { users: [{ user: a, password: p }] }, B { users: [{ user: b, password: p }] } }",
    );
    let mut pairs = ["a", "b"]
        .map(|user| (user, cluster.nodes[0].login(user, "p"), cluster.nodes[1].login(user, "p")));
    for (_, publisher, subscriber) in &mut pairs {
        subscriber.subscribe("x");
        await_interest(publisher, subscriber);
    }
    for (user, publisher, subscriber) in &mut pairs {
        publisher.publish("x", *user);
        assert_eq!(subscriber.message().text(), *user);
    }
}

#[test]
fn streams_stay_in_their_account_after_reload_and_restart() {
    let mut broker = Broker::new(CONFIG);
    broker.login("a", "p").js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    let check = |broker: &Broker| {
        broker.login("a", "p").js_ok("STREAM.INFO.S", "");
        assert_eq!(broker.login("b", "p").js("STREAM.INFO.S", "")["error"]["code"], 404);
    };
    broker.reload(CONFIG);
    check(&broker);
    broker.stop();
    broker.restart();
    check(&broker);
}

/// JetStream subscribes in a new account at once, possibly before the other shards know of it.
#[test]
#[ignore = "slow"]
fn accounts_can_be_added_while_shards_are_busy() {
    let config = |accounts: usize| {
        let account =
            |n| format!("A{n} {{ jetstream: enabled, users: [{{user: a{n}, password: p}}] }}");
        let accounts: Vec<_> = (0..accounts).map(account).collect();
        format!("jetstream {{ store_dir: {{dir}} }}\n accounts {{ {} }}", accounts.join("\n"))
    };
    let broker =
        Broker::with_config(ringmesh_test_support::Kind::Ringmesh { shards: 8 }, &config(1));
    let mut clients: Vec<_> = (0..8).map(|_| broker.login("a0", "p")).collect();
    for accounts in 2..40 {
        clients.iter_mut().for_each(|client| client.send("SUB s q 1\r\nUNSUB 1\r\n".repeat(200)));
        broker.reload(&config(accounts));
        clients.iter_mut().for_each(ringmesh_test_support::Client::flush);
    }
    broker.login("a38", "p").js_ok("INFO", "");
}
