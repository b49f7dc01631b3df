//! Property: on a slow link between servers, the responses to one account do not hold up another.
//!
//! The link is stopped until both accounts have responses waiting, so the test compares their order
//! and no times. Heartbeats and log entries take the same route, so whatever bounds the bytes ahead
//! of a response bounds those ahead of them too.

use serde_json::json;
use support::relay::{Direction, Flow, Relay};
use support::{Client, Kind, Layout, Plan};

/// Account A imports B's response, so that one connection sees the order of all responses.
const CONFIG: &str = r#"
    jetstream { store_dir: {dir} }
    accounts {
        A {
            jetstream: enabled, users: [{user: a, password: p}]
            imports: [{stream: {account: B, subject: "response.b"}}]
        }
        B {
            jetstream: enabled, users: [{user: b, password: p}]
            exports: [{stream: "response.b"}]
        }
    }
"#;

/// The large responses that A asks for. Its permits cover all of them at once.
const REQUESTS: usize = 16;

/// Sends a request from `client`, and waits until the server of `auditor` has served it, and with
/// it the client's earlier requests about the stream.
fn request_info(client: &mut Client, reply: &str, auditor: &mut Client) {
    auditor.subscribe("$JS.EVENT.ADVISORY.API");
    auditor.flush();
    client.publish_with_reply("$JS.API.STREAM.INFO.S", reply, "");
    while auditor.message().json()["subject"] != "$JS.API.STREAM.INFO.S" {}
}

#[test]
fn a_response_overtakes_the_backlog_of_another_account() {
    let relay = Relay::new();
    // Each shard schedules its own traffic, so only streams of the same shard compete.
    let plan = Plan::new(&Layout(vec![Kind::Ringmesh { shards: 1 }; 2])).top(CONFIG);
    let plan = plan.each(|index, node| {
        if index == 0 {
            node.top.push_str("server_tags: [far]");
        } else {
            node.routes = vec![format!("nats://{}", relay.address)];
            // With a dead address, the first node cannot dial around the relay.
            node.cluster = "advertise: \"127.0.0.1:1\"".to_owned();
        }
    });
    let cluster = plan.launch();
    relay.forward_to(cluster.route_address(0));
    cluster.await_full_mesh();
    let [mut far_a, mut far_b] = ["a", "b"].map(|user| cluster.nodes[0].login(user, "p"));
    let [mut attacker, mut victim] = ["a", "b"].map(|user| cluster.nodes[1].login(user, "p"));
    for client in [&mut attacker, &mut victim] {
        client.js_ok("STREAM.CREATE.S", json!({"name": "S", "placement": {"tags": ["far"]}}));
        // Until its leader is known, the requests about a stream are forwarded one at a time.
        client.js_ok("STREAM.INFO.S", "");
    }
    far_a.store("S", 1, &"x".repeat(300_000));
    attacker.subscribe("response.*");
    attacker.flush();

    relay.set_flow(Direction::Back, Flow::Stall);
    for _ in 0..REQUESTS {
        attacker.publish_with_reply("$JS.API.STREAM.MSG.GET.S", "response.a", r#"{"seq":1}"#);
    }
    request_info(&mut attacker, "nobody", &mut far_a);
    request_info(&mut victim, "response.b", &mut far_b);
    relay.set_flow(Direction::Back, Flow::Pass);

    let responses = attacker.messages(REQUESTS + 1);
    let ahead = responses.iter().position(|response| response.subject == "response.b").unwrap();
    assert!(ahead < REQUESTS / 2, "{ahead} responses to A precede the one to B");
}
