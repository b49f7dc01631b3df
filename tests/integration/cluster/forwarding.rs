//! Requests that another shard or server serves than the one that has received them.

use ringmesh_test_support::client::new_inbox;
use ringmesh_test_support::eventually;
use serde_json::json;

use super::placement::{configure, on, start};

#[test]
fn the_response_to_a_creation_precedes_the_first_delivery() {
    let cluster = start(3, "");
    assert_eq!(configure(&mut cluster.client(0), "CREATE", "S", on("b")), None);
    cluster.client(0).store("S", 1, "x");
    for mut client in cluster.clients().into_iter().chain(cluster.clients()) {
        let [reply, deliver] = [new_inbox(), new_inbox()];
        client.subscribe(&reply);
        client.subscribe(&deliver);
        client.flush();
        let config = json!({ "deliver_subject": deliver, "ack_policy": "none" });
        let request = json!({ "stream_name": "S", "config": config }).to_string();
        client.publish_with_reply("$JS.API.CONSUMER.CREATE.S", &reply, request);
        assert_eq!(client.message().json()["stream_name"], "S");
        assert_eq!(client.message().text(), "x");
    }
}

#[test]
fn a_get_with_a_domain_prefix_is_told_that_no_replica_serves_it() {
    let mut cluster = start(3, "domain: hub");
    let mut client = cluster.client(0);
    let config = json!({ "num_replicas": 3, "allow_direct": true });
    assert_eq!(configure(&mut client, "CREATE", "S", config), None);
    assert_eq!(configure(&mut client, "CREATE", "INDIRECT", on("a")), None);
    client.store("S", 1, "x");
    let mut get =
        |stream: &str| client.request(&format!("$JS.hub.API.DIRECT.GET.{stream}"), r#"{"seq":1}"#);
    assert_eq!(get("S").text(), "x");
    assert!(get("INDIRECT").is_no_responders() && get("ABSENT").is_no_responders());
    (1..3).for_each(|node| cluster.kill(node));
    eventually("no responders", || get("S").is_no_responders());
}
