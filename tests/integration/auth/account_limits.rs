//! The `limits` of a configured account.

use support::{Broker, Kind, Listener, credentials, on_each_kind};

on_each_kind! {
    account_limits_are_enforced
}

const TOO_MANY: &str = "-ERR 'maximum account active connections exceeded'";

fn config(limits: &str) -> String {
    format!(
        "leafnodes {{ listen: {{leaf}} }}
        no_auth_user: a
        accounts {{
            A {{ users: [{{ user: a, password: p }}], limits {{ {limits} }} }}
            B {{ users: [{{ user: b, password: p }}] }}
        }}"
    )
}

fn account_limits_are_enforced(kind: Kind) {
    let broker = Broker::with_config(kind, &config("max_conn: 1, max_subs: 1, max_payload: 4"));
    let mut client = broker.login("a", "p");
    let second = broker.connect(Listener::Client).handshake(&credentials("a", "p"));
    assert_eq!(second.err().as_deref(), Some(TOO_MANY));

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
    let broker = Broker::new(&config("max_connections: 0, max_leafnodes: 0"));
    let leaf = broker.connect(Listener::Leaf).leaf_handshake(&credentials("a", "p"));
    assert_eq!(leaf.err().as_deref(), Some(TOO_MANY));
    assert!(broker.connect(Listener::Client).ping().contains(TOO_MANY));
}

#[test]
fn a_reload_applies_account_limits_to_connected_clients() {
    let broker = Broker::new(&config("max_subs: 1"));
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
