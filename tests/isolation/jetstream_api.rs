//! The JetStream API: exact subjects, administrative calls, request bounds and restrictions.

use ringmesh_test_support::client::{encode_pub, new_inbox};
use ringmesh_test_support::{Broker, Client, Cluster, credentials, eventually};
use serde_json::{Value, json};

const ACCOUNTS: &str = r#"
    accounts {
        A {
            jetstream: enabled
            users: [{ user: a, password: p }]
            imports: [{ service: { account: SYS, subject: "$JS.API.>" }, to: "admin.>" }]
        }
        SYS { users: [{ user: sys, password: p }], exports: [{ service: "$JS.API.>" }] }
    }
    system_account: SYS
"#;

/// A server with the stream `S` on `s.>`, extended by the fields of `config`.
fn start(mut config: Value) -> (Broker, Client) {
    let broker = Broker::new("jetstream { store_dir: {dir}, domain: hub }");
    let mut client = broker.client();
    config["name"] = json!("S");
    config["subjects"] = json!(["s.>"]);
    client.js_ok("STREAM.CREATE.S", config);
    (broker, client)
}

fn numbered(pattern: &str, len: usize) -> Vec<String> {
    (0..len).map(|number| pattern.replace('#', &number.to_string())).collect()
}

fn create_consumer(client: &mut Client, config: &Value) -> Value {
    client.js("CONSUMER.CREATE.S.C", json!({"stream_name": "S", "config": config}))
}

#[track_caller]
fn assert_error(response: &Value, code: u16) {
    assert_eq!(response["error"]["err_code"], code, "{:.300}", response.to_string());
}

/// Sends a request that JetStream must ignore. A publish to `S` then serves as a barrier.
#[track_caller]
fn assert_ignored(client: &mut Client, subject: &str, body: &str) {
    let inbox = new_inbox();
    client.subscribe(&inbox);
    client.publish_with_reply(subject, &inbox, body);
    assert!(client.request("s.barrier", "").json()["seq"].as_u64() > Some(0), "{subject}");
    for response in client.take_all() {
        assert!(response.is_no_responders(), "{subject}: {}", response.text());
    }
}

#[test]
fn requests_with_an_extra_token_are_not_executed() {
    let (_broker, mut client) = start(json!({}));
    client.request("s.a", "secret");
    create_consumer(&mut client, &json!({"durable_name": "C"}));
    for prefix in ["$JS.API", "$JS.hub.API"] {
        for (call, body) in [
            ("STREAM.MSG.GET.S", r#"{"seq":1}"#),
            ("STREAM.MSG.DELETE.S", r#"{"seq":1}"#),
            ("STREAM.NAMES", ""),
            ("STREAM.PURGE.S", ""),
            ("CONSUMER.DELETE.S.C", ""),
            ("STREAM.DELETE.S", ""),
        ] {
            assert_ignored(&mut client, &format!("{prefix}.{call}.x"), body);
        }
    }
    client.js_ok("STREAM.MSG.GET.S", r#"{"seq":1}"#);
    client.js_ok("CONSUMER.INFO.S.C", "");
}

#[test]
fn direct_get_by_domain_requires_allow_direct() {
    let (_broker, mut client) = start(json!({}));
    client.request("s.a", "secret");
    assert_ignored(&mut client, "$JS.hub.API.DIRECT.GET.S", r#"{"seq":1}"#);
    assert_ignored(&mut client, "$JS.hub.API.DIRECT.GET.S.s.a", "");
    client.js_ok("STREAM.UPDATE.S", json!({"name": "S", "allow_direct": true}));
    assert_eq!(client.request("$JS.hub.API.DIRECT.GET.S.s.a", "").text(), "secret");
}

#[test]
fn a_durable_consumer_is_updated_only_under_its_own_subject() {
    let (_broker, mut client) = start(json!({}));
    create_consumer(&mut client, &json!({"durable_name": "C"}));
    let request = json!({"stream_name": "S", "config": {"name": "C", "filter_subject": "s.x"}});
    assert_error(&client.js("CONSUMER.CREATE.S", request), 10013);
}

#[test]
fn only_the_system_account_administers_the_cluster() {
    let cluster = Cluster::new(2, &format!("jetstream {{ store_dir: {{dir}} }}\n{ACCOUNTS}"));
    let mut leader = None;
    eventually("a leader", || {
        leader = (0..2).find(|node| {
            let node = &cluster.nodes[*node];
            node.monitor("/jsz")["meta_cluster"]["leader"] == *node.plan.name
        });
        leader.is_some()
    });
    let [mut tenant, mut system] =
        ["a", "sys"].map(|user| cluster.client_with(leader.unwrap(), &credentials(user, "p")));
    tenant.js_ok("STREAM.CREATE.S", json!({"name": "S", "subjects": ["s.>"]}));
    tenant.store("s.first", 1, "");
    for (call, body, code) in [
        ("SERVER.REMOVE", r#"{"peer":"unknown"}"#, 10044),
        ("META.LEADER.STEPDOWN", r#"{"placement":{"preferred":"unknown"}}"#, 10005),
        ("META.UPGRADE.FINALIZE", r#"{"unknown":true}"#, 10038),
    ] {
        for prefix in ["$JS.API", "admin"] {
            assert_ignored(&mut tenant, &format!("{prefix}.{call}"), body);
        }
        assert_error(&system.js_when_available(call, body), code);
    }
    let elsewhere = json!({"name": "T", "placement": {"cluster": "elsewhere"}});
    assert_error(&tenant.js_when_available("STREAM.CREATE.T", elsewhere), 10005);
    let tagged = |name: &str| json!({"name": name, "placement": {"tags": ["eu"]}});
    assert_error(&tenant.js_when_available("STREAM.CREATE.T", tagged("T")), 10005);
    assert_error(&tenant.js_when_available("STREAM.UPDATE.S", tagged("S")), 10005);
    assert_error(
        &tenant.js_when_available("STREAM.RESTORE.T", json!({"config": tagged("T")})),
        10005,
    );
}

#[test]
fn audit_advisories_do_not_disclose_stored_messages() {
    let (_broker, mut client) = start(json!({}));
    client.request("s.a", "secret");
    let audit = client.subscribe("$JS.EVENT.ADVISORY.API");
    client.js_ok("STREAM.MSG.GET.S", r#"{"seq":1}"#);
    client.js_ok("INFO", "");
    assert_eq!(client.message_of(audit).json()["subject"], "$JS.API.INFO");
}

#[test]
#[ignore = "slow"]
fn lists_in_requests_are_bounded_only_by_the_size_of_the_request() {
    let (broker, mut client) = start(json!({"allow_direct": true}));
    client.js_ok("STREAM.CREATE.T", json!({"name": "T", "subjects": numbered("t.#", 4097)}));
    assert_error(&client.js("STREAM.CREATE.U", json!({"name": "U", "subjects": ["t.77"]})), 10065);
    let sources = Vec::from_iter((0..1001).map(|number| json!({"name": format!("O{number}")})));
    client.js_ok("STREAM.CREATE.O1000", json!({"name": "O1000"}));
    client.request("O1000", "");
    client.js_ok("STREAM.CREATE.V", json!({"name": "V", "sources": sources}));
    eventually("the last source", || client.js("STREAM.INFO.V", "")["state"]["messages"] == 1);
    client.request("s.a.4096", "found");
    let filters = numbered("s.*.#", 4097);
    assert_eq!(
        create_consumer(&mut client, &json!({"filter_subjects": filters}))["num_pending"],
        1
    );
    let groups = json!({"priority_policy": "overflow", "priority_groups": numbered("g#", 65)});
    assert_error(&create_consumer(&mut client, &groups), 10003);
    broker.await_log("exceeds the limit on the length of a request");
    let request = json!({"multi_last": filters}).to_string();
    assert_eq!(client.request("$JS.API.DIRECT.GET.S", &request).text(), "found");
}

#[test]
#[ignore = "slow"]
fn deleted_details_of_a_huge_gap_are_capped() {
    let (broker, mut client) = start(json!({}));
    client.js_ok("STREAM.CREATE.M", json!({"name": "M", "mirror": {"name": "S"}}));
    for count in [1, 2] {
        client.request("s.a", "");
        eventually("the mirror", || client.js("STREAM.INFO.M", "")["state"]["messages"] == count);
        client.js_ok("STREAM.PURGE.S", json!({"seq": 1_u64 << 61}));
    }
    let state = &client.js_ok("STREAM.INFO.M", json!({"deleted_details": true}))["state"];
    assert_eq!(state["num_deleted"], (1_u64 << 61) - 2);
    let deleted = state["deleted"].as_array().unwrap();
    assert!((200_000..1_000_000).contains(&deleted.len()), "{}", deleted.len());
    assert!(deleted.iter().zip(2_u64..).all(|(listed, seq)| *listed == seq));
    broker.await_log("exceeds the limit on the length of deleted_details");
}

#[test]
#[ignore = "slow"]
fn pages_are_bounded_in_bytes() {
    let (_broker, mut client) = start(json!({}));
    // Each character takes six bytes in a response.
    let metadata = json!({"key": "<".repeat(120_000)});
    for name in numbered("L#", 7) {
        client.js_ok(&format!("STREAM.CREATE.{name}"), json!({"name": name, "metadata": metadata}));
    }
    let page = client.js_ok("STREAM.LIST", "");
    assert_eq!([&page["total"], &page["limit"]], [8, 6]);
    assert_eq!(page["streams"].as_array().unwrap().len(), 6);
    assert_eq!(
        client.js_ok("STREAM.LIST", r#"{"offset":6}"#)["streams"][0]["config"]["name"],
        "L6"
    );
}

#[test]
fn counters_have_a_bounded_length() {
    let (_broker, mut client) = start(json!({"allow_msg_counter": true}));
    let largest = "9".repeat(1024);
    let mut add = |value: &str| {
        client.request_with_headers("s.a", &[&format!("Nats-Incr: {value}")], "").json()
    };
    assert_eq!(add(&largest)["val"], largest);
    assert_error(&add("1"), 10171);
    assert_eq!(add("0")["val"], largest);
}

#[test]
fn an_erased_message_is_off_the_disk_when_that_is_confirmed() {
    let (broker, mut client) = start(json!({}));
    let is_stored =
        || !ringmesh_test_support::files_containing(broker.dir(), b"top secret").is_empty();
    client.request("s.a", "top secret");
    assert!(is_stored());
    client.js_ok("STREAM.MSG.DELETE.S", r#"{"seq":1,"no_erase":false}"#);
    assert!(!is_stored());
}

#[test]
fn out_of_range_values_do_not_lift_a_restriction() {
    let hour = 3_600_000_000_000_i64;
    let (_broker, mut client) = start(json!({"consumer_limits": {"inactive_threshold": hour}}));
    let info = create_consumer(&mut client, &json!({"inactive_threshold": -9 * hour}));
    assert_eq!(info["config"]["inactive_threshold"], hour);
    let pause = client.js_ok("CONSUMER.PAUSE.S.C", json!({"pause_until": "9000-01-01T00:00:00Z"}));
    assert_eq!(pause["paused"], true);
}

#[test]
fn a_sealed_stream_cannot_be_given_a_max_age() {
    let (_broker, mut client) = start(json!({}));
    let mut info = client.js_ok("STREAM.UPDATE.S", json!({"name": "S", "sealed": true}));
    info["config"]["max_age"] = json!(3_600_000_000_000_i64);
    assert_eq!(client.js_ok("STREAM.UPDATE.S", &info["config"])["config"]["max_age"], 0);
}

#[test]
fn an_update_cannot_change_the_kind_of_a_consumer() {
    let (_broker, mut client) = start(json!({}));
    client.subscribe("d");
    create_consumer(&mut client, &json!({"deliver_subject": "d"}));
    for field in ["direct", "sourcing"] {
        let config = json!({"deliver_subject": "d", field: true});
        assert_error(&create_consumer(&mut client, &config), 10012);
    }
    client.js_ok("CONSUMER.DELETE.S.C", "");
}

#[test]
fn a_queued_message_does_not_reach_the_stream_that_reuses_its_slot() {
    let broker = Broker::with_config(
        ringmesh_test_support::Kind::Ringmesh { shards: 1 },
        r#"jetstream { store_dir: {dir} }
        accounts {
            A {
                jetstream: enabled, users: [{ user: a, password: p }]
                imports: [{ service: { account: B, subject: "$JS.API.>" }, to: "b.>" }]
            }
            B {
                jetstream: enabled, users: [{ user: b, password: p }]
                exports: [{ service: "$JS.API.>" }]
            }
        }"#,
    );
    let mut client = broker.login("a", "p");
    client.subscribe("done");
    for (owner, prefix) in [("b", "b"), ("a", "$JS.API")] {
        client.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
        // One write, so that all of it is queued before the stream is deleted. The publications
        // outlast A's scheduling quantum.
        let burst = [
            encode_pub("$JS.API.STREAM.DELETE.S", "done", b""),
            encode_pub(&format!("{prefix}.STREAM.CREATE.T"), "done", br#"{"name":"T"}"#),
            b"PUB S 0\r\n\r\n".repeat(100),
            encode_pub("$JS.API.INFO", "done", b""),
        ];
        client.send(burst.concat());
        client.messages(3);
        assert_eq!(broker.login(owner, "p").request("T", "").json()["seq"], 1, "{owner}");
    }
}

#[test]
fn an_oversized_response_of_an_origin_is_not_retained() {
    let (_broker, mut client) = start(json!({}));
    let origin = client.subscribe("far.>");
    let mirror = json!({"name": "O", "external": {"api": "far"}});
    client.js_ok("STREAM.CREATE.M", json!({"name": "M", "mirror": mirror}));
    let reply = client.message_of(origin).reply.unwrap();
    let error = json!({"code": 500, "err_code": 1, "description": "x".repeat(100_000)});
    client.publish(&reply, json!({"error": error}).to_string());
    let mirror = client.js_ok("STREAM.INFO.M", "")["mirror"].to_string();
    assert!(mirror.len() < 1_000, "{mirror:.200}");
}

#[test]
fn a_counter_with_too_many_digits_is_logged() {
    for digits in [1024, 1025] {
        let (broker, mut client) = start(json!({"allow_msg_counter": true}));
        let increment = format!("Nats-Incr: {}", "9".repeat(digits));
        client.request_with_headers("s.a", &[&increment], "");
        let response = client.request_with_headers("s.a", &[&increment], "").json();
        assert_eq!(response["error"]["err_code"], 10171);
        broker.await_log("exceeds the limit on the digits of a counter");
    }
}

#[test]
#[ignore = "slow"]
fn a_batched_get_that_is_cut_short_is_logged() {
    let (broker, mut client) = start(json!({"allow_direct": true, "storage": "memory"}));
    client.send("PUB s.a 0\r\n\r\n".repeat(32_768));
    client.request("s.a", "");
    client.subscribe("back");
    client.publish_with_reply("$JS.API.DIRECT.GET.S", "back", r#"{"seq":1,"batch":50000}"#);
    assert_eq!(client.messages(32_769)[32_768].header("Nats-Num-Pending"), Some("1"));
    broker.await_log("exceeds the limit on the messages of a batched get");
}
