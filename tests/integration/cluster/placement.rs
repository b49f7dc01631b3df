//! Where the streams of a cluster live: placement, scaling, administration and lost servers.

use serde_json::{Value, json};
use support::layout::{Layout, ringmesh};
use support::{Client, Cluster, Plan, eventually, poll};

const ACCOUNTS: &str = "accounts {
    A { jetstream: enabled, users: [{ user: a, password: p }] }
    L { jetstream { max_file: 10000 }, users: [{ user: l, password: p }] }
    SYS { users: [{ user: sys, password: p }] }
}
system_account: SYS
no_auth_user: a";

/// Servers `a`, `b`, ... with 1, 2 and 4 shards. Each has its name as a tag, and the first two share
/// a zone.
fn start(nodes: usize, options: &str) -> Cluster {
    let routes: Vec<_> = (0..nodes).map(|node| format!("nats://{{{node}}}")).collect();
    let plan = Plan::new(&Layout((0..nodes).map(ringmesh).collect())).each(|index, node| {
        node.routes.clone_from(&routes);
        node.top = format!(
            "jetstream {{ store_dir: {{dir}}, {options} }}\nserver_tags: [{}, \"az:{}\"]\n{ACCOUNTS}\n",
            node.name,
            index.max(1)
        );
    });
    let cluster = plan.start();
    for node in &cluster.nodes {
        eventually("a formed cluster", || {
            node.try_monitor("/healthz").is_some_and(|it| it["status"] == "ok")
                && node.monitor("/jsz")["meta_cluster"]["cluster_size"] == nodes
        });
    }
    cluster
}

/// Repeats a request while an election or a stalled server makes it fail.
#[track_caller]
fn call(client: &mut Client, endpoint: &str, body: &Value) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let is_transient = |it: &Value| {
        it["error"]["err_code"] == 10008 || it["error"].to_string().contains("peer offline")
    };
    poll(|| Some(client.js(endpoint, &body)).filter(|it| !is_transient(it)))
        .expect("JetStream is available")
}

#[track_caller]
fn configure(client: &mut Client, action: &str, name: &str, mut config: Value) -> Option<u64> {
    config["name"] = json!(name);
    call(client, &format!("STREAM.{action}.{name}"), &config)["error"]["err_code"].as_u64()
}

/// Stores message number `seq`, exactly once.
#[track_caller]
fn publish(client: &mut Client, stream: &str, seq: u64) {
    let id = format!("Nats-Msg-Id: {seq}");
    let ack = poll(|| {
        Some(client.request_with_headers(stream, &[&id], "x")).filter(|it| !it.is_no_responders())
    });
    assert_eq!(ack.expect("a leader").json()["seq"], seq);
}

/// The sorted servers of a stream, once its membership is stable and all of them are current.
#[track_caller]
fn servers(client: &mut Client, stream: &str) -> Vec<String> {
    let stable = poll(|| {
        let cluster =
            call(client, &format!("STREAM.INFO.{stream}"), &Value::Null)["cluster"].take();
        let replicas = cluster["replicas"].as_array().cloned().unwrap_or_default();
        let names = replicas.iter().map(|it| &it["name"]).chain([&cluster["leader"]]);
        let mut names: Vec<String> =
            names.map(|it| it.as_str().map(Into::into)).collect::<Option<_>>()?;
        names.sort();
        (cluster["desired"].is_null() && replicas.iter().all(|it| it["current"] == true))
            .then_some(names)
    });
    stable.expect("a stable membership")
}

fn await_messages(cluster: &Cluster, counts: &[u64]) {
    eventually("the replicas' messages", || {
        cluster
            .nodes
            .iter()
            .zip(counts)
            .all(|(node, count)| node.monitor("/jsz")["messages"] == *count)
    });
}

fn on(tag: &str) -> Value {
    json!({ "placement": { "tags": [tag] } })
}

#[test]
fn placement_honours_tags_zones_and_limits() {
    let cluster = start(3, "unique_tag: az, limits { max_ha_assets: 2 }");
    let mut clients = cluster.clients();
    assert_eq!(configure(&mut clients[0], "CREATE", "C", on("c")), None);
    (1..).zip(&mut clients).for_each(|(seq, client)| publish(client, "C", seq));
    await_messages(&cluster, &[0, 0, 3]);
    let client = &mut clients[1];
    assert_eq!(configure(client, "CREATE", "X", on("nowhere")), Some(10005));
    assert_eq!(
        configure(client, "CREATE", "X", json!({ "num_replicas": 3 })),
        Some(10005),
        "two zones"
    );
    // Only server c is in the second zone, so it is the first to reach its limit.
    let results = ["P", "Q", "R", "S"]
        .map(|name| configure(client, "CREATE", name, json!({ "num_replicas": 2 })));
    assert_eq!((results[0], results[3]), (None, Some(10005)));
    assert!(servers(client, "P").contains(&"c".to_owned()));
}

#[test]
fn a_stream_scales_and_moves_with_its_messages_and_consumers() {
    // A window of one byte allows one chunk at a time.
    let cluster = start(3, "max_outstanding_catchup: 1");
    let mut client = cluster.client(1);
    assert_eq!(configure(&mut client, "CREATE", "S", on("a")), None);
    call(
        &mut client,
        "CONSUMER.CREATE.S.C",
        &json!({ "stream_name": "S", "config": { "durable_name": "C" } }),
    );
    publish(&mut client, "S", 1);
    for (seq, (config, names, counts)) in (2..).zip([
        (json!({ "num_replicas": 3 }), &["a", "b", "c"][..], [2, 2, 2]),
        (on("c"), &["c"], [0, 0, 3]),
        (on("b"), &["b"], [0, 4, 0]),
    ]) {
        assert_eq!(configure(&mut client, "UPDATE", "S", config), None);
        assert_eq!(servers(&mut client, "S"), names);
        publish(&mut client, "S", seq);
        await_messages(&cluster, &counts);
    }
    assert_eq!(call(&mut client, "CONSUMER.INFO.S.C", &Value::Null)["num_pending"], 4);
}

#[test]
fn operators_move_leaders_and_replicas_and_purge_accounts() {
    let cluster = start(3, "");
    let (mut client, mut system) = (cluster.client(0), cluster.nodes[1].login("sys", "p"));
    assert_eq!(configure(&mut client, "CREATE", "S", json!({ "num_replicas": 2 })), None);
    publish(&mut client, "S", 1);
    let before = servers(&mut client, "S");
    assert_eq!(
        call(&mut client, "STREAM.PEER.REMOVE.S", &json!({ "peer": "z" }))["error"]["err_code"],
        10040
    );
    assert_eq!(
        call(&mut client, "STREAM.PEER.REMOVE.S", &json!({ "peer": before[0] }))["success"],
        true
    );
    eventually("another replica", || !servers(&mut client, "S").contains(&before[0]));

    let elected = client.subscribe("$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.S");
    let leader = |client: &mut Client| {
        call(client, "STREAM.INFO.S", &Value::Null)["cluster"]["leader"].take()
    };
    let first = leader(&mut client);
    eventually("a step-down", || {
        call(&mut client, "STREAM.LEADER.STEPDOWN.S", &Value::Null)["success"] == true
    });
    while client.message_of(elected).json()["leader"] == first {}
    publish(&mut client, "S", 2);

    assert_eq!(
        call(&mut system, "SERVER.EVACUATE", &json!({ "peer": before[1] }))["success"],
        true
    );
    eventually("an evacuated server", || !servers(&mut client, "S").contains(&before[1]));
    publish(&mut client, "S", 3);
    assert_eq!(call(&mut system, "ACCOUNT.PURGE.A", &Value::Null)["initiated"], true);
    await_messages(&cluster, &[0, 0, 0]);
    assert_eq!(call(&mut client, "STREAM.INFO.S", &Value::Null)["error"]["err_code"], 10059);
}

#[test]
fn every_evacuation_request_moves_a_replica() {
    let cluster = start(3, "");
    let (mut client, mut system) = (cluster.client(0), cluster.nodes[1].login("sys", "p"));
    assert_eq!(configure(&mut client, "CREATE", "S", json!({ "num_replicas": 2 })), None);
    let consumer = json!({ "stream_name": "S", "config": { "durable_name": "C" } });
    call(&mut client, "CONSUMER.CREATE.S.C", &consumer);
    let await_move = |client: &mut Client, from: &String| {
        eventually("another replica", || !servers(client, "S").contains(from));
    };
    for api in ["STREAM.PEER.EVACUATE.S", "CONSUMER.PEER.EVACUATE.S.C", "CONSUMER.PEER.REMOVE.S.C"]
    {
        let peer = servers(&mut client, "S").remove(0);
        // The catalog may not have recorded the end of the previous move yet.
        eventually(api, || {
            call(&mut client, api, &json!({ "peer": peer }))["success"] == true
                || !servers(&mut client, "S").contains(&peer)
        });
        await_move(&mut client, &peer);
    }

    let (server, api) = (servers(&mut client, "S").remove(0), "ACCOUNT.STREAM.MOVE.A.S");
    for wrong in [json!({ "cluster": "x" }), json!({ "domain": "x" }), json!({ "tags": ["x"] })] {
        let mut request = wrong.clone();
        request["server"] = json!(server);
        assert!(call(&mut system, api, &request)["error"].is_object(), "{wrong}");
    }
    eventually(api, || {
        call(&mut system, api, &json!({ "server": server }))["error"].is_null()
            || !servers(&mut client, "S").contains(&server)
    });
    await_move(&mut client, &server);

    let replica = poll(|| {
        let info = call(&mut client, "STREAM.INFO.S", &Value::Null);
        Some(info["cluster"]["replicas"][0].clone()).filter(Value::is_object)
    });
    let replica = replica.expect("a follower");
    let request = json!({ "peer_id": replica["peer"] });
    assert_eq!(call(&mut system, "SERVER.EVACUATE", &request)["success"], true);
    await_move(&mut client, &replica["name"].as_str().unwrap().to_owned());
    let unknown = call(&mut system, "SERVER.REMOVE", &json!({ "peer_id": "unknown" }));
    assert_eq!(unknown["error"]["err_code"], 10044);
    eventually("a removal", || call(&mut system, "SERVER.REMOVE", &request)["success"] == true);
}

#[test]
fn account_limits_count_every_replica_on_every_server() {
    let cluster = start(3, "");
    let mut client = cluster.nodes[0].login("l", "p");
    let reserving = |bytes: u64| json!({ "num_replicas": 3, "max_bytes": bytes });
    assert_eq!(configure(&mut client, "CREATE", "S", reserving(4000)), Some(10047));
    assert_eq!(configure(&mut client, "CREATE", "S", json!({ "num_replicas": 3 })), None);
    assert_eq!(client.request("S", &"x".repeat(3000)).json()["seq"], 1);
    assert_eq!(call(&mut client, "INFO", &Value::Null)["storage"], 3 * 3031);
    for tag in ["a", "b", "c"] {
        assert_eq!(configure(&mut client, "CREATE", tag, on(tag)), None);
        eventually("the usage of other servers", || {
            call(&mut client, &format!("STREAM.PURGE.{tag}"), &Value::Null);
            client.request(tag, &"x".repeat(1000)).json()["error"]["err_code"] == 10002
        });
    }
}

#[test]
fn a_minority_serves_its_own_streams_and_can_be_rescued() {
    let mut cluster = start(3, "");
    let mut client = cluster.client(0);
    assert_eq!(configure(&mut client, "CREATE", "ONE", on("a")), None);
    assert_eq!(
        configure(&mut client, "CREATE", "ALL", json!({ "num_replicas": 3, "allow_direct": true })),
        None
    );
    publish(&mut client, "ALL", 1);
    // The survivor must know that the first message has committed.
    publish(&mut client, "ALL", 2);
    await_messages(&cluster, &[2, 2, 2]);
    (1..3).for_each(|node| cluster.kill(node));

    let health = |query: &str| cluster.nodes[0].monitor(&format!("/healthz{query}"));
    eventually("an unhealthy server", || health("?details=true").to_string().contains("'A > ALL'"));
    assert_eq!(health("?js-server-only=true")["status"], "ok");
    publish(&mut client, "ONE", 1);
    assert_eq!(client.js_ok("STREAM.INFO.ONE", "")["state"]["messages"], 1);
    for endpoint in ["STREAM.NAMES", "STREAM.PURGE.ALL"] {
        assert_eq!(client.js(endpoint, "")["error"]["err_code"], 10008, "{endpoint}");
    }
    eventually("a direct get", || {
        client.request("$JS.API.DIRECT.GET.ALL", r#"{"seq":1}"#).text() == "x"
    });

    let mut system = cluster.nodes[0].login("sys", "p");
    system.js_ok("META.RESCUE", json!({ "quorum_needed": 1 }));
    for peer in ["b", "c"] {
        assert_eq!(call(&mut system, "SERVER.REMOVE", &json!({ "peer": peer }))["success"], true);
    }
    publish(&mut client, "ALL", 3);
    assert_eq!(cluster.nodes[0].monitor("/raftz")["SYS"]["_meta_"]["state"], "LEADER");
}
