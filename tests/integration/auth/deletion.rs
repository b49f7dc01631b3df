//! What becomes of the streams of an account that the operator deletes.

use serde_json::json;

use super::operator_options::login;
use super::resolvers::await_login;
use ringmesh_test_support::jwt::{Operator, jwt, now};
use ringmesh_test_support::{Broker, Cluster, Listener, eventually, http};

fn config(tree: &Operator) -> String {
    let resolver = "resolver { type: full, dir: {dir}, allow_delete: true }";
    tree.config(&[]).replace("resolver: MEMORY", resolver) + "jetstream { store_dir: {dir} }\n"
}

fn check_deletion(tree: &Operator, servers: &[&Broker]) {
    let mut tool = login(servers[0], &tree.system, &json!({})).unwrap();
    let mut send = |verb: &str, subject, issued_at: i64, claims| {
        let token = jwt(&tree.operator, subject, "A", &json!({ "iat": issued_at }), claims);
        let response = tool.request(&format!("$SYS.REQ.CLAIMS.{verb}"), &token).json();
        assert_eq!(response["data"]["code"], 200, "{response}");
    };
    let connect = || {
        for server in servers {
            await_login(server, &tree.account);
        }
        login(servers[0], &tree.account, &json!({})).unwrap()
    };
    let name = tree.account.public_key();
    let has_series = |server: &Broker| {
        let page = http::text(server.dial(Listener::Monitor), "/metrics").unwrap();
        String::from_utf8(page).unwrap().contains(&name)
    };
    let account = json!({"type": "account", "version": 2, "limits": {
        "subs": -1, "data": -1, "payload": -1, "conn": -1,
        "mem_storage": -1, "disk_storage": -1, "streams": -1, "consumer": -1,
    }});
    send("UPDATE", &tree.account, now() - 30, &account);
    let mut client = connect();
    for storage in ["memory", "file"] {
        let config = json!({
            "name": storage, "storage": storage, "max_bytes": 1000, "num_replicas": servers.len(),
        });
        client.js_ok(&format!("STREAM.CREATE.{storage}"), config);
        client.store(storage, 1, "kept");
    }
    assert!(has_series(servers[0]));

    let deletion = json!({"version": 2, "accounts": [name]});
    send("DELETE", &tree.operator, now() - 20, &deletion);
    for server in servers {
        eventually("the release of the account's memory and series", || {
            let jsz = server.monitor("/jsz");
            ["memory", "reserved_memory", "accounts"].iter().all(|key| jsz[key] == 0)
                && jsz["streams"] == 1
                && jsz["reserved_storage"] == 1000
                && !has_series(server)
        });
    }

    send("UPDATE", &tree.account, now() - 10, &account);
    let mut client = connect();
    assert_eq!(client.js_ok("STREAM.NAMES", "")["streams"], json!(["file"]));
    client.store("file", 2, "added");

    send("DELETE", &tree.operator, now() - 5, &deletion);
    client.await_text("Account Authentication Expired");
}

fn check_purge(tree: &Operator, server: &Broker) {
    assert_eq!(server.monitor("/jsz")["reserved_storage"], 1000);
    let mut tool = login(server, &tree.system, &json!({})).unwrap();
    tool.js_ok(&format!("ACCOUNT.PURGE.{}", tree.account.public_key()), "");
    eventually("the purge", || server.monitor("/jsz")["reserved_storage"] == 0);
}

#[test]
fn a_deleted_account_keeps_only_its_file_streams() {
    let tree = Operator::new();
    let mut broker = Broker::sharded(&config(&tree));
    check_deletion(&tree, &[&broker]);
    broker.stop();
    broker.restart();
    // The server is ready for clients before it has opened its streams.
    eventually("health", || broker.monitor("/healthz")["status"] == "ok");
    assert_eq!(broker.monitor("/jsz")["streams"], 1);
    check_purge(&tree, &broker);
}

#[test]
fn a_deleted_account_keeps_only_its_file_streams_in_a_cluster() {
    let tree = Operator::new();
    let cluster = Cluster::new(3, &config(&tree));
    cluster.await_jetstream();
    check_deletion(&tree, &cluster.nodes.iter().map(|node| &**node).collect::<Vec<_>>());
    check_purge(&tree, &cluster.nodes[0]);
}
