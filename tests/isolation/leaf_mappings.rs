//! What a mapping opens to the other side of a leaf node connection.

use ringmesh_test_support::{Broker, Listener, await_interest};
use serde_json::json;

const HUB: &str = r#"
    jetstream { store_dir: {dir} }
    leafnodes { listen: {leaf} }
    mappings { "sensor.>": "$KV.state.>", "site.>": ">", "key.*.*": "$1.state.$2" }"#;

#[test]
fn a_mapping_opens_only_the_bucket_that_it_names() {
    let hub = Broker::new(HUB);
    let mut client = hub.client();
    client.js_ok("STREAM.CREATE.KV_state", json!({"name": "KV_state", "subjects": ["$KV.>"]}));
    let mut leaf = hub.leaf("");
    for subject in ["$KV.state.a", "site.$KV.state.b", "key.$KV.c", "sensor.d"] {
        leaf.publish(subject, "value");
    }
    leaf.flush();
    client.store("$KV.state.e", 2, "value");
    let info = client.js_ok("STREAM.INFO.KV_state", json!({"subjects_filter": ">"}));
    assert_eq!(info["state"]["subjects"], json!({"$KV.state.d": 1, "$KV.state.e": 1}));
    hub.await_log("Refused \"$KV.state.a\": the subjects of JetStream and of MQTT sessions");
    hub.await_log("Refused \"$KV.state.b\": a mapping leads from a leaf node connection");
}

#[test]
fn a_mapping_opens_only_the_calls_that_it_names() {
    let hub = Broker::new("leafnodes { listen: {leaf} }");
    let edge = Broker::new(&format!(
        r#"jetstream {{ store_dir: {{dir}} }}
        leafnodes {{ remotes: [{{ url: "nats://{}" }}] }}
        mappings {{ "info.*": "$JS.API.STREAM.INFO.$1", "site.>": ">" }}"#,
        hub.address(Listener::Leaf)
    ));
    let mut owner = edge.client();
    owner.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    let mut client = hub.client();
    await_interest(&mut client, &mut owner);
    client.publish_with_reply("site.$JS.API.STREAM.DELETE.S", "reply", "");
    edge.await_log("Refused \"$JS.API.STREAM.DELETE.S\": a mapping leads");
    assert_eq!(client.request("info.S", "").json()["config"]["name"], "S");
}
