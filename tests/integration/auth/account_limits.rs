//! The `limits` of a configured account.

use ringmesh_test_support::{
    Broker, Kind, Listener, await_interest, credentials, on_each_kind, poll,
};

on_each_kind! {
    account_limits_are_enforced
    connection_limits_count_all_servers
}

const TOO_MANY: &str = "-ERR 'maximum account active connections exceeded'";

fn config(limits: &str) -> String {
    format!(
        "leafnodes {{ listen: {{leaf}} }}
        no_auth_user: a
        accounts {{
            A {{ users: [{{ user: a, password: p }}], limits {{ {limits} }} }}
            B {{ users: [{{ user: b, password: p }}] }}
            $SYS {{ users: [{{ user: sys, password: p }}] }}
        }}"
    )
}

fn account_limits_are_enforced(kind: Kind) {
    let broker = Broker::with_config(kind, &config("max_conn: 1, max_subs: 1, max_payload: 4"));
    let mut client = broker.login("a", "p");
    let second = broker.connect(Listener::Client).handshake(&credentials("a", "p"));
    assert_eq!(second.err().as_deref(), Some(TOO_MANY));
    broker.await_log(" - maximum account active connections exceeded");

    client.subscribe("one");
    client.publish("one", "fits");
    assert_eq!(client.message().text(), "fits");
    client.subscribe("two");
    assert_eq!(client.errors(), ["-ERR 'maximum subscriptions exceeded'"]);
    client.publish("one", "too long");
    client.await_text("-ERR 'Maximum Payload Violation'");

    let mut other = broker.login("b", "p");
    other.publish("one", "other accounts are not limited");
    other.flush();
}

#[test]
fn neither_leaf_nodes_nor_clients_without_connect_bypass_account_limits() {
    let broker = Broker::sharded(&config("max_connections: 0, max_leafnodes: 0"));
    let leaf = broker.connect(Listener::Leaf).leaf_handshake(&credentials("a", "p"));
    assert_eq!(leaf.err().as_deref(), Some(TOO_MANY));
    assert!(broker.connect(Listener::Client).ping().contains(TOO_MANY));
}

#[test]
fn a_reload_applies_account_limits_to_connected_clients() {
    let broker = Broker::sharded(&config("max_subs: 1"));
    let mut client = broker.login("a", "p");
    client.subscribe("one");
    client.flush();
    broker.reload(&config("max_subs: 2"));
    // A shard responds to a monitoring request after it has applied the reload.
    broker.monitor("/connz");
    client.subscribe("two");
    client.flush();

    broker.reload(&config("max_conn: 0"));
    client.await_text(TOO_MANY);
}

fn connection_limits_count_all_servers(kind: Kind) {
    for other in [Kind::DEFAULT, Kind::NatsServer] {
        let start = |kind, routes: &str| {
            let cluster = format!("cluster {{ name: C, listen: {{route}}, routes: [{routes}] }}");
            let config = config("max_connections: 1, max_leafnodes: 1");
            let config = config.replace("{leaf}", "{leaf}, compression: off");
            Broker::with_config(kind, &format!("{config}\n{cluster}"))
        };
        let mut first = start(other, "");
        let second = start(kind, &format!("\"nats://{}\"", first.address(Listener::Route)));
        let fields = credentials("a", "p");
        let client = |broker: &Broker| broker.connect(Listener::Client).handshake(&fields);
        let leaf = |broker: &Broker| broker.connect(Listener::Leaf).leaf_handshake(&fields);

        let mut events = second.login("sys", "p");
        events.subscribe("$SYS.SERVER.ACCOUNT.A.CONNS");
        await_interest(&mut first.login("sys", "p"), &mut events);

        let _connections = (client(&first).unwrap(), leaf(&first).unwrap());
        while events.message().json()["total_conns"] != 2 {}
        // These messages follow the advisory on its route, and the request follows them.
        await_interest(&mut first.login("sys", "p"), &mut events);
        events.request("$SYS.REQ.USER.INFO", "");
        assert_eq!(client(&second).err().as_deref(), Some(TOO_MANY));
        if kind == Kind::NatsServer {
            // It keeps the counts of a lost server for minutes.
            continue;
        }
        assert_eq!(leaf(&second).err().as_deref(), Some(TOO_MANY));
        first.kill();
        assert!(poll(|| client(&second).ok()).is_some(), "its connections no longer count");
    }
}

#[test]
fn clients_beyond_the_limit_of_all_servers_are_closed() {
    let broker = Broker::sharded(&config("max_connections: 2"));
    let (mut client, mut system) = (broker.login("a", "p"), broker.login("sys", "p"));
    let count = r#"{"server":{"id":"OTHER"},"acc":"A","conns":2,"leafnodes":0}"#;
    system.publish("$SYS.SERVER.ACCOUNT.A.CONNS", count);
    client.await_text(TOO_MANY);
}
