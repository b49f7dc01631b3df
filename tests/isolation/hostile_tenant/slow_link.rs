//! Property: on a slow link between servers, the responses to one account neither hold up another
//! account nor pile up in memory.
//!
//! The link is stopped until the responses are waiting, so the tests compare their order and
//! content, and no times. Heartbeats and log entries take the same route, so whatever bounds the
//! bytes ahead of a response bounds those ahead of them too.

use std::time::Duration;

use ringmesh_test_support::relay::{Direction, Flow, Relay};
use ringmesh_test_support::{Client, Cluster, Kind, Layout, Plan};
use serde_json::json;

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

/// The servers on either side of the relay. The streams are on the far one.
const FAR: usize = 0;
const NEAR: usize = 1;

/// What the responses to an account's forwarded requests may hold, as in docs/jetstream.md.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// [`Direction::Back`] of the relay carries the responses.
fn start() -> (Cluster, Relay) {
    let relay = Relay::new();
    // Each shard schedules its own traffic, so only streams of the same shard compete.
    let plan = Plan::new(&Layout(vec![Kind::Ringmesh { shards: 1 }; 2])).top(CONFIG);
    let plan = plan.each(|index, node| {
        if index == FAR {
            node.top.push_str("server_tags: [far]");
        } else {
            node.routes = vec![format!("nats://{}", relay.address)];
            // With a dead address, the far server cannot dial around the relay.
            node.cluster = "advertise: \"127.0.0.1:1\"".to_owned();
        }
    });
    let cluster = plan.launch();
    relay.forward_to(cluster.route_address(FAR));
    cluster.await_full_mesh();
    (cluster, relay)
}

fn create_stream(client: &mut Client, name: &str) {
    let config = json!({"name": name, "placement": {"tags": ["far"]}});
    client.js_ok(&format!("STREAM.CREATE.{name}"), config);
    // Until its leader is known, the requests about a stream are forwarded one at a time.
    client.js_ok(&format!("STREAM.INFO.{name}"), "");
}

/// Asks `count` times for the last message of stream S, with responses on `response.a`.
fn request_messages(client: &mut Client, count: usize) {
    client.subscribe("response.*");
    for _ in 0..count {
        let body = r#"{"last_by_subj":"S"}"#;
        client.publish_with_reply("$JS.API.STREAM.MSG.GET.S", "response.a", body);
    }
}

/// Sends a request, and waits until the server of `auditor` has served it, and so also the requests
/// of the account that were forwarded before it.
fn request_info(client: &mut Client, stream: &str, reply: &str, auditor: &mut Client) {
    // The stopped link withholds acknowledgements, so a small window may never admit the request.
    // The test then goes on with fewer responses waiting, which can only hide a defect.
    const PATIENCE: Duration = Duration::from_secs(2);
    let sid = auditor.subscribe("$JS.EVENT.ADVISORY.API");
    auditor.flush();
    let subject = format!("$JS.API.STREAM.INFO.{stream}");
    client.publish_with_reply(&subject, reply, "");
    let mut advisories = std::iter::from_fn(|| auditor.message_within(sid, PATIENCE));
    advisories.find(|advisory| advisory.json()["subject"] == subject);
}

#[test]
fn a_response_overtakes_the_backlog_of_another_account() {
    // The permits of A cover all of them at once.
    const REQUESTS: usize = 16;
    let (cluster, relay) = start();
    let [mut far_a, mut far_b] = ["a", "b"].map(|user| cluster.nodes[FAR].login(user, "p"));
    let [mut attacker, mut victim] = ["a", "b"].map(|user| cluster.nodes[NEAR].login(user, "p"));
    create_stream(&mut attacker, "S");
    create_stream(&mut victim, "S");
    far_a.store("S", 1, &"x".repeat(100_000));

    relay.set_flow(Direction::Back, Flow::Stall);
    request_messages(&mut attacker, REQUESTS);
    request_info(&mut attacker, "S", "nobody", &mut far_a);
    request_info(&mut victim, "S", "response.b", &mut far_b);
    relay.set_flow(Direction::Back, Flow::Pass);

    let responses = attacker.messages(REQUESTS + 1);
    let ahead = responses.iter().position(|response| response.subject == "response.b").unwrap();
    assert!(ahead < REQUESTS / 2, "{ahead} responses to A precede the one to B");
}

#[test]
fn responses_are_built_only_with_a_permit() {
    const REQUESTS: usize = 64;
    // The near server cannot know that the message is small. This is `max_payload` in Base64.
    const POSSIBLE_BYTES: usize = (1 << 20) / 3 * 4;
    let (cluster, relay) = start();
    let [mut far, mut attacker] = [FAR, NEAR].map(|node| cluster.nodes[node].login("a", "p"));
    create_stream(&mut attacker, "S");
    create_stream(&mut attacker, "IDLE");
    far.store("S", 1, "");

    relay.set_flow(Direction::Back, Flow::Stall);
    request_messages(&mut attacker, REQUESTS);
    request_info(&mut attacker, "IDLE", "nobody", &mut far);
    // Only the responses that the far server holds by now have the first message.
    far.store("S", 2, "");
    relay.set_flow(Direction::Back, Flow::Pass);

    let responses = attacker.messages(REQUESTS);
    let held = responses.iter().filter(|response| response.json()["message"]["seq"] == 1).count();
    assert!(held * POSSIBLE_BYTES <= RESPONSE_BYTES_MAX, "{held} responses at once");
}
