//! The leaf node handshake, and what servers report about it.

use std::net::TcpListener;

use ringmesh_test_support::{Broker, Client, Kind, Listener, eventually, on_each_kind};

on_each_kind! {
    unnamed_leaf_nodes_do_not_replace_each_other
    a_later_info_with_an_invalid_cluster_name_is_rejected
    a_leaf_node_publishes_events_of_its_hub_connection
}

const HUB: &str = "http: 127.0.0.1:-1\nleafnodes { listen: 127.0.0.1:-1 }";

fn unnamed_leaf_nodes_do_not_replace_each_other(kind: Kind) {
    let hub = Broker::with_config(kind, HUB);
    assert_eq!(hub.connect(Listener::Leaf).info["auth_required"], true);
    let _leafs = [hub.leaf(""), hub.leaf("")];
    eventually("both are connected", || hub.monitor("/varz")["leafnodes"] == 2);
}

fn a_later_info_with_an_invalid_cluster_name_is_rejected(kind: Kind) {
    let hub = Broker::with_config(kind, HUB);
    let mut leaf = hub.leaf("");
    leaf.send_lines("INFO {}\nINFO {\"cluster\":\"a b\"}");
    leaf.await_text("cluster name cannot contain spaces");
}

fn a_leaf_node_publishes_events_of_its_hub_connection(kind: Kind) {
    let port = ringmesh_test_support::ports::Port::reserve();
    let address = port.address();
    let leaf = Broker::with_config(
        kind,
        &format!(
            "accounts {{ SYS {{ users: [{{user: sys, password: sys}}] }}, APP {{}} }}
             system_account: SYS
             leafnodes {{ reconnect: \"50ms\", remotes: [{{url: \"nats://{address}\", account: APP}}] }}"
        ),
    );
    let mut system = leaf.login("sys", "sys");
    let [connects, disconnects] = ["CONNECT", "DISCONNECT"]
        .map(|event| system.subscribe(&format!("$SYS.ACCOUNT.APP.{event}")));
    system.flush();
    let mut hub = Broker::with_config(kind, &format!("leafnodes {{ listen: {address} }}"));
    assert_eq!(system.message_of(connects).json()["client"]["kind"], "Leafnode");
    hub.stop();
    assert_eq!(system.message_of(disconnects).json()["client"]["kind"], "Leafnode");
}

#[test]
fn cluster_no_advertise_does_not_hide_servers_from_leaf_nodes() {
    let first = Broker::new(&format!(
        "{HUB}\ncluster {{ name: C, listen: 127.0.0.1:-1, no_advertise: true }}"
    ));
    let route = first.monitor("/varz")["cluster"]["cluster_port"].take();
    let _second = Broker::new(&format!(
        "{HUB}\ncluster {{ name: C, listen: 127.0.0.1:-1, no_advertise: true, routes: [\"nats://127.0.0.1:{route}\"] }}"
    ));
    eventually("both listeners are advertised", || {
        let urls = first.connect(Listener::Leaf).info["leafnode_urls"].take();
        urls.as_array().is_some_and(|urls| urls.len() == 2)
    });
    assert_eq!(first.connect(Listener::Client).info.get("connect_urls"), None);
    assert_eq!(first.connect(Listener::Leaf).info["ringmesh_servers"].as_array().unwrap().len(), 2);
}

#[test]
fn a_discovered_url_gets_credentials_only_while_its_server_is_advertised() {
    let [configured, discovered] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [first, second] = [&configured, &discovered].map(|listener| listener.local_addr().unwrap());
    let _leaf = Broker::new(&format!(
        "leafnodes {{ reconnect: \"10ms\", remotes: [{{url: \"nats://u:secret@{first}\", \
         first_info_timeout: \"1m\"}}] }}"
    ));
    let greet = |listener: &TcpListener, id: &str, advertised: std::net::SocketAddr| {
        let mut hub = Client::new(listener.accept().unwrap().0);
        let info = serde_json::json!({
            "server_id": id, "client_id": 1, "info_on_connect": true,
            "leafnode_urls": [advertised.to_string()], "ringmesh_servers": ["NX", "NY"],
        });
        hub.send(format!("INFO {info}\r\n"));
        hub
    };
    greet(&configured, "NX", second).await_text("secret");
    assert_eq!(greet(&discovered, "NZ", second).read_to_end(), "", "a stranger");
    greet(&configured, "NX", second).await_text("secret");
    greet(&discovered, "NY", second).await_text("secret");
    // The hub no longer advertises the second server, so the leaf node dials only the first.
    for _ in 0..3 {
        greet(&configured, "NX", first).await_text("secret");
    }
    discovered.set_nonblocking(true).unwrap();
    assert!(discovered.accept().is_err());
}

/// A nats-server advertises its cluster's URLs, but no ids.
#[test]
fn a_url_without_ids_introduces_a_hub_only_at_its_first_dial() {
    let [configured, discovered] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [first, second] = [&configured, &discovered].map(|listener| listener.local_addr().unwrap());
    let _leaf = Broker::new(&format!(
        "leafnodes {{ reconnect: \"10ms\", remotes: [{{url: \"nats://u:secret@{first}\", \
         first_info_timeout: \"1m\"}}] }}"
    ));
    let greet = |listener: &TcpListener, id: &str| {
        let mut hub = Client::new(listener.accept().unwrap().0);
        let info = serde_json::json!({
            "server_id": id, "client_id": 1, "info_on_connect": true,
            "leafnode_urls": [second.to_string()],
        });
        hub.send(format!("INFO {info}\r\n"));
        hub
    };
    let fail_both = || {
        for listener in [&discovered, &configured] {
            drop(listener.accept().unwrap());
        }
    };
    greet(&configured, "NX").await_text("secret");
    greet(&discovered, "NY").await_text("secret");
    greet(&configured, "NX").await_text("secret");
    fail_both();
    greet(&discovered, "NY").await_text("secret");
    greet(&configured, "NX").await_text("secret");
    fail_both();
    assert_eq!(greet(&discovered, "NZ").read_to_end(), "", "a stranger");
}

#[test]
fn a_discovered_host_name_leads_to_a_hub_that_has_restarted() {
    let [configured, discovered] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [first, second] = [&configured, &discovered].map(|listener| listener.local_addr().unwrap());
    let _leaf = Broker::new(&format!(
        "leafnodes {{ reconnect: \"10ms\", remotes: [{{url: \"nats://u:secret@{first}\", \
         first_info_timeout: \"1m\"}}] }}"
    ));
    let greet = |listener: TcpListener, id: &str| {
        let mut hub = Client::new(listener.accept().unwrap().0);
        let info = serde_json::json!({
            "server_id": id, "client_id": 1, "info_on_connect": true,
            "leafnode_urls": [format!("localhost:{}", second.port())], "ringmesh_servers": ["NX"],
        });
        hub.send(format!("INFO {info}\r\n"));
        hub
    };
    greet(configured, "NX").await_text("secret");
    greet(discovered, "NZ").await_text("secret");
}

#[test]
fn both_sides_log_a_mismatch_of_handshake_first() {
    let tls = ringmesh_test_support::tls::Authority::new();
    let block = tls.block("handshake_first: true, timeout: 60");
    let hub = Broker::new(&format!("leafnodes {{ listen: 127.0.0.1:-1\n{block} }}"));
    let url = format!("nats://{}", hub.address(Listener::Leaf));
    let leaf = Broker::new(&format!(
        "leafnodes {{ remotes: [{{url: \"{url}\", first_info_timeout: \"100ms\"}}] }}"
    ));
    leaf.await_log("Leafnode connection closed: Read Error");
    hub.await_log("TLS leafnode handshake error: EOF");
}

#[test]
fn restricted_remotes_are_logged_at_startup() {
    let tree = ringmesh_test_support::jwt::Operator::new();
    let rights = serde_json::json!({"pub": {"deny": ["x"]}});
    let user = tree.user_jwt(&tree.account, &serde_json::json!({}), &rights);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("{user}\n{}\n", tree.user.seed().unwrap())).unwrap();
    let (port, path) = (ringmesh_test_support::ports::Port::reserve(), file.path().display());
    let remote = format!("url: \"nats://{}\", credentials: \"{path}\"", port.address());
    let leaf = Broker::new(&format!(
        "accounts {{ SYS {{}}, APP {{}} }}, system_account: SYS
         leafnodes {{ remotes: [{{{remote}, account: APP}}, {{{remote}, account: SYS, deny_imports: y}}] }}"
    ));
    leaf.await_log("LeafNode Remote for Account APP uses credentials file");
    leaf.await_log("LeafNode Remote for System Account uses credentials file");
    leaf.await_log("Remote for System Account uses restricted import permissions");
    assert!(!leaf.log().contains("restricted export"));
}
