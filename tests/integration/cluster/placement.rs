//! Where the streams of a cluster live: placement, scaling, administration and lost servers.

use std::time::Duration;

use ringmesh_test_support::layout::{Layout, ringmesh};
use ringmesh_test_support::{Client, Cluster, Plan, await_interest, eventually, now, poll};
use serde_json::{Value, json};

const ACCOUNTS: &str = "accounts {
    A { jetstream: enabled, users: [{ user: a, password: p }] }
    L { jetstream { max_file: 10000 }, users: [{ user: l, password: p }] }
    SYS { users: [{ user: sys, password: p }] }
}
system_account: SYS
no_auth_user: a";

/// How long a successful request may have no effect before it is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Servers `a`, `b`, ... with 1, 2 and 4 shards. Each has its name as a tag, and the first two
/// share a zone.
pub(super) fn start(nodes: usize, options: &str) -> Cluster {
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
            node.try_monitor("/healthz").is_some_and(|health| health["status"] == "ok")
                && node.monitor("/jsz")["meta_cluster"]["cluster_size"] == nodes
        });
    }
    cluster
}

#[track_caller]
pub(super) fn call(client: &mut Client, endpoint: &str, body: &Value) -> Value {
    client.js_settled(endpoint, if body.is_null() { String::new() } else { body.to_string() })
}

#[track_caller]
pub(super) fn configure(
    client: &mut Client,
    action: &str,
    name: &str,
    mut config: Value,
) -> Option<u64> {
    config["name"] = json!(name);
    call(client, &format!("STREAM.{action}.{name}"), &config)["error"]["err_code"].as_u64()
}

/// The sorted servers of a stream, once its membership is stable and all of them are current.
#[track_caller]
fn servers(client: &mut Client, stream: &str) -> Vec<String> {
    let stable = poll(|| {
        let cluster =
            call(client, &format!("STREAM.INFO.{stream}"), &Value::Null)["cluster"].take();
        let replicas = cluster["replicas"].as_array().cloned().unwrap_or_default();
        let names = replicas.iter().map(|replica| &replica["name"]).chain([&cluster["leader"]]);
        let mut names: Vec<String> =
            names.map(|name| name.as_str().map(Into::into)).collect::<Option<_>>()?;
        names.sort();
        (cluster["desired"].is_null() && replicas.iter().all(|replica| replica["current"] == true))
            .then_some(names)
    });
    stable.expect("a stable membership")
}

/// Sends a request that moves a replica of `S` off `server`, and waits for the move.
///
/// The request is refused, or has no effect, while the only other server seems offline or the
/// catalog has not recorded the end of the previous move.
#[track_caller]
fn move_off(client: &mut Client, server: &str, mut request: impl FnMut() -> Value) {
    client.expect_elections();
    let (mut due, mut last) = (now(), Value::Null);
    let moved = poll(|| {
        if now() >= due {
            last = request();
            due = now() + if last["error"].is_null() { RETRY_INTERVAL } else { Duration::ZERO };
        }
        servers(client, "S").iter().all(|name| name != server).then_some(())
    });
    assert!(moved.is_some(), "a replica stays on {server}: {last}");
}

pub(super) fn step_down(client: &mut Client, stream: &str) {
    client.expect_elections();
    let leader = |client: &mut Client| {
        call(client, &format!("STREAM.INFO.{stream}"), &Value::Null)["cluster"]["leader"].take()
    };
    let first = leader(client);
    eventually("another leader", || {
        call(client, &format!("STREAM.LEADER.STEPDOWN.{stream}"), &Value::Null);
        let leader = leader(client);
        leader.is_string() && leader != first
    });
}

pub(super) fn await_messages(cluster: &Cluster, counts: &[u64]) {
    eventually("the replicas' messages", || {
        cluster
            .nodes
            .iter()
            .zip(counts)
            .all(|(node, count)| node.monitor("/jsz")["messages"] == *count)
    });
}

pub(super) fn on(tag: &str) -> Value {
    json!({ "placement": { "tags": [tag] } })
}

#[test]
fn placement_honours_tags_zones_and_limits() {
    let cluster = start(3, "unique_tag: az, limits { max_ha_assets: 2 }");
    let mut clients = cluster.clients();
    assert_eq!(configure(&mut clients[0], "CREATE", "C", on("c")), None);
    (1..).zip(&mut clients).for_each(|(seq, client)| client.store("C", seq, "x"));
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
    // The smallest window allows one chunk at a time.
    let cluster = start(3, "max_outstanding_catchup: 1");
    let mut client = cluster.client(1);
    assert_eq!(configure(&mut client, "CREATE", "S", on("a")), None);
    call(
        &mut client,
        "CONSUMER.CREATE.S.C",
        &json!({ "stream_name": "S", "config": { "durable_name": "C" } }),
    );
    client.store("S", 1, "x");
    client.expect_elections();
    for (seq, (config, names, counts)) in (2..).zip([
        (json!({ "num_replicas": 3 }), &["a", "b", "c"][..], [2, 2, 2]),
        (on("c"), &["c"], [0, 0, 3]),
        (on("b"), &["b"], [0, 4, 0]),
    ]) {
        assert_eq!(configure(&mut client, "UPDATE", "S", config), None);
        eventually("the new servers", || servers(&mut client, "S") == names);
        client.store("S", seq, "x");
        await_messages(&cluster, &counts);
    }
    assert_eq!(call(&mut client, "CONSUMER.INFO.S.C", &Value::Null)["num_pending"], 4);
}

#[test]
fn a_consumer_cannot_be_placed_apart_from_the_others_of_its_stream() {
    let cluster = start(2, "");
    let mut client = cluster.client(0);
    assert_eq!(configure(&mut client, "CREATE", "S", json!({ "num_replicas": 2 })), None);
    let replicas = servers(&mut client, "S");
    client.expect_elections();
    let mut add_and_place = |name: &str| {
        let request = json!({ "stream_name": "S", "config": { "durable_name": name } });
        client.js_ok(&format!("CONSUMER.CREATE.S.{name}"), &request);
        let request = json!({ "placement": { "preferred": replicas[0] } });
        call(&mut client, &format!("CONSUMER.LEADER.STEPDOWN.S.{name}"), &request).to_string()
    };
    let alone = add_and_place("C");
    assert!(alone.contains(r#""success":true"#) || alone.contains("already leader"), "{alone}");
    let second = add_and_place("D");
    assert!(second.contains("consumers share the leader of their stream"), "{second}");
    assert_eq!(call(&mut client, "CONSUMER.LEADER.STEPDOWN.S.D", &Value::Null)["success"], true);
}

#[test]
fn operators_move_leaders_and_replicas_and_purge_accounts() {
    let cluster = start(3, "");
    let (mut client, mut system) = (cluster.client(0), cluster.nodes[1].login("sys", "p"));
    assert_eq!(configure(&mut client, "CREATE", "S", json!({ "num_replicas": 2 })), None);
    client.store("S", 1, "x");
    let before = servers(&mut client, "S");
    client.expect_elections();
    system.expect_elections();
    assert_eq!(
        call(&mut client, "STREAM.PEER.REMOVE.S", &json!({ "peer": "z" }))["error"]["err_code"],
        10040
    );
    let (mut observer, request) = (cluster.client(0), json!({ "peer": before[0] }));
    move_off(&mut observer, &before[0], || call(&mut client, "STREAM.PEER.REMOVE.S", &request));

    let elected = client.subscribe("$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.S");
    cluster.clients().iter_mut().for_each(|other| await_interest(other, &mut client));
    let first = call(&mut client, "STREAM.INFO.S", &Value::Null)["cluster"]["leader"].take();
    // A transfer to a stalled server is abandoned.
    eventually("another leader", || {
        call(&mut client, "STREAM.LEADER.STEPDOWN.S", &Value::Null)["success"] == true
            && std::iter::from_fn(|| client.message_within(elected, RETRY_INTERVAL))
                .any(|advisory| advisory.json()["leader"] != first)
    });
    client.store("S", 2, "x");

    let request = json!({ "peer": before[1] });
    move_off(&mut observer, &before[1], || system.js_ok("SERVER.EVACUATE", &request));
    client.store("S", 3, "x");
    assert_eq!(call(&mut system, "ACCOUNT.PURGE.A", &Value::Null)["initiated"], true);
    await_messages(&cluster, &[0, 0, 0]);
    assert_eq!(call(&mut client, "STREAM.INFO.S", &Value::Null)["error"]["err_code"], 10059);
}

#[test]
fn every_evacuation_request_moves_a_replica() {
    let cluster = start(3, "");
    let (mut client, mut system) = (cluster.client(0), cluster.nodes[1].login("sys", "p"));
    assert_eq!(configure(&mut client, "CREATE", "S", json!({ "num_replicas": 2 })), None);
    client.expect_elections();
    system.expect_elections();
    let mut observer = cluster.client(0);
    let peer = servers(&mut client, "S").remove(0);
    let request = json!({ "peer": peer });
    move_off(&mut observer, &peer, || call(&mut client, "STREAM.PEER.EVACUATE.S", &request));

    let (server, api) = (servers(&mut client, "S").remove(0), "ACCOUNT.STREAM.MOVE.A.S");
    for wrong in [json!({ "cluster": "x" }), json!({ "domain": "x" }), json!({ "tags": ["x"] })] {
        let mut request = wrong.clone();
        request["server"] = json!(server);
        assert!(call(&mut system, api, &request)["error"].is_object(), "{wrong}");
    }
    let cancelled = call(&mut system, "ACCOUNT.STREAM.CANCEL_MOVE.A.S", &Value::Null);
    assert_eq!(cancelled["type"], "io.nats.jetstream.api.v1.stream_cancel_move_response");
    move_off(&mut observer, &server, || call(&mut system, api, &json!({ "server": server })));

    let replica = poll(|| {
        let info = call(&mut client, "STREAM.INFO.S", &Value::Null);
        Some(info["cluster"]["replicas"][0].clone()).filter(Value::is_object)
    });
    let replica = replica.expect("a follower");
    let request = json!({ "peer_id": replica["peer"] });
    let name = replica["name"].as_str().unwrap();
    move_off(&mut observer, name, || system.js_ok("SERVER.EVACUATE", &request));
    let unknown = call(&mut system, "SERVER.REMOVE", &json!({ "peer_id": "unknown" }));
    assert_eq!(unknown["error"]["err_code"], 10044);

    let remaining = cluster.nodes.iter().find(|node| node.plan.name != name).unwrap();
    let mut system = remaining.login("sys", "p");
    system.expect_elections();
    eventually("a removal", || {
        call(&mut system, "SERVER.REMOVE", &request);
        remaining.monitor("/jsz")["meta_cluster"]["cluster_size"] == 2
    });
}

#[test]
fn account_limits_count_every_replica_on_every_server() {
    let cluster = start(3, "");
    let mut client = cluster.nodes[0].login("l", "p");
    let reserving = |bytes: u64| json!({ "num_replicas": 3, "max_bytes": bytes });
    assert_eq!(configure(&mut client, "CREATE", "S", reserving(4000)), Some(10047));
    assert_eq!(configure(&mut client, "CREATE", "S", json!({ "num_replicas": 3 })), None);
    client.store("S", 1, &"x".repeat(3000));
    // The sum omits a shard that is slow to reply, and a stream that has no leader.
    eventually("the usage", || call(&mut client, "INFO", &Value::Null)["storage"] == 3 * 3063);
    for tag in ["a", "b", "c"] {
        assert_eq!(configure(&mut client, "CREATE", tag, on(tag)), None);
        eventually("the usage of other servers", || {
            call(&mut client, &format!("STREAM.PURGE.{tag}"), &Value::Null);
            client.request(tag, &"x".repeat(1000)).text().contains("\"err_code\":10002")
        });
    }
}

#[test]
fn a_stream_whose_servers_are_offline_is_reported_and_not_updated() {
    let mut cluster = start(3, "");
    let mut client = cluster.client(0);
    assert_eq!(configure(&mut client, "CREATE", "S", on("c")), None);
    cluster.kill(2);
    // It changes no replicas, in case the metadata leader has not noticed the loss yet.
    let update = json!({ "name": "S", "placement": { "tags": ["c"] } }).to_string();
    for (endpoint, body) in [("STREAM.INFO.S", ""), ("STREAM.UPDATE.S", &*update)] {
        eventually(endpoint, || client.js(endpoint, body)["error"]["err_code"] == 10118);
    }
}

#[test]
fn every_server_reports_the_metadata_group_and_refuses_a_needless_rescue() {
    let cluster = start(3, "");
    for node in &cluster.nodes {
        let mut meta = node.monitor("/jsz")["meta_cluster"].take();
        assert!(meta["snapshot"]["pending_entries"].is_u64(), "{meta}");
        let replicas = meta["replicas"].take();
        assert_eq!(replicas.as_array().map(Vec::len), Some(2), "{replicas}");
    }
    let mut system = cluster.nodes[1].login("sys", "p");
    assert_eq!(system.js("STREAM.NAMES", "")["error"]["err_code"], 10039);
    // A valid request would be applied during an election.
    for (body, code) in [("", 10003), ("[]x", 10025), (r#"{"quorum_needed":4}"#, 10224)] {
        let inbox = format!("responses.{code}");
        let sid = system.subscribe(&inbox);
        system.publish_with_reply("$JS.API.META.RESCUE", &inbox, body);
        let mut servers = [(); 3].map(|()| {
            let response = system.message_of(sid).json();
            assert_eq!(response["error"]["err_code"], code, "{response}");
            response["server"].as_str().unwrap().to_owned()
        });
        servers.sort();
        assert_eq!(servers, ["a", "b", "c"]);
    }
}

#[test]
fn consumers_of_replicated_streams_are_validated_and_reported() {
    let cluster = start(3, "");
    let mut client = cluster.client(0);
    let replicated = json!({ "num_replicas": 3, "subjects": ["s.*"] });
    assert_eq!(configure(&mut client, "CREATE", "S", replicated), None);
    let interest = json!({ "num_replicas": 3, "retention": "interest" });
    assert_eq!(configure(&mut client, "CREATE", "I", interest), None);
    let mut create = |stream: &str, name: &str, config: Value| {
        let request = json!({ "stream_name": stream, "config": config, "action": "create" });
        call(&mut client, &format!("CONSUMER.CREATE.{stream}.{name}"), &request)
    };
    let single = json!({ "durable_name": "C", "num_replicas": 1 });
    assert_eq!(create("I", "C", single)["error"]["err_code"], 10134);
    let ordered = create("S", "O", json!({ "num_replicas": 1, "mem_storage": true }));
    assert!(ordered["cluster"]["leader"].is_string(), "{ordered}");
    assert!(ordered["cluster"]["replicas"].is_null(), "{ordered}");
    for _ in 0..2 {
        assert_eq!(create("S", "E", json!({}))["name"], "E", "a creation is idempotent");
    }
    let filtered =
        json!({ "durable_name": "F", "filter_subject": "s.a", "ack_policy": "explicit" });
    assert_eq!(create("S", "F", filtered)["name"], "F");

    (1..=3).for_each(|seq| client.store("s.b", seq, "x"));
    let mut puller = cluster.client(0);
    puller.subscribe("pulled");
    let has_skipped = |node: usize| {
        let mut report = cluster.nodes[node].monitor("/jsz?acc=A&consumers=true");
        let streams = report["account_details"][0]["stream_detail"].take();
        let streams = streams.as_array().into_iter().flatten();
        let mut consumers =
            streams.filter_map(|stream| stream["consumer_detail"].as_array()).flatten();
        consumers
            .any(|consumer| consumer["name"] == "F" && consumer["delivered"]["stream_seq"] == 3)
    };
    let mut pull = || puller.publish_with_reply("$JS.API.CONSUMER.MSG.NEXT.S.F", "pulled", "1");
    // An election would end a pull request.
    eventually("every replica reports the skipped messages", || {
        pull();
        (0..3).all(has_skipped)
    });
    client.store("s.a", 4, "x");
    eventually("the next message is delivered", || {
        pull();
        call(&mut client, "CONSUMER.INFO.S.F", &Value::Null)["delivered"]["stream_seq"] == 4
    });
}

#[test]
fn memory_consumers_survive_a_leader_change() {
    let cluster = start(3, "");
    let mut client = cluster.client(0);
    assert_eq!(configure(&mut client, "CREATE", "S", json!({ "num_replicas": 3 })), None);
    let config = json!({ "durable_name": "M", "mem_storage": true, "ack_policy": "explicit" });
    client.js_ok("CONSUMER.CREATE.S.M", json!({ "stream_name": "S", "config": config }));
    client.store("S", 1, "x");
    let (mut puller, info) = (cluster.client(0), "CONSUMER.INFO.S.M");
    let pulled = puller.subscribe("pulled");
    puller.publish_with_reply("$JS.API.CONSUMER.MSG.NEXT.S.M", "pulled", "1");
    let ack = puller.message_of(pulled).reply.expect("a delivery");
    // The response to an acknowledgement follows its commit.
    assert_eq!(puller.request(&ack, "+ACK").status(), None);
    step_down(&mut client, "S");
    let after = client.js_ok(info, "");
    assert_eq!(after["config"]["mem_storage"], true, "{after}");
    assert_eq!(after["ack_floor"]["stream_seq"], 1, "{after}");
}

#[test]
fn monitoring_shows_the_subscriptions_and_the_replication_of_streams() {
    let cluster = start(2, "");
    let mut client = cluster.client(0);
    assert_eq!(configure(&mut client, "CREATE", "S", json!({ "num_replicas": 2 })), None);
    client.store("S", 1, "x");
    let sum = |path: &str, pointer: &str| -> u64 {
        let reports = cluster.nodes.iter().map(|node| node.monitor(path));
        reports.filter_map(|report| report.pointer(pointer)?.as_u64()).sum()
    };
    eventually("the leader's subscription", || sum("/subsz?subs=true&test=S", "/total") == 1);
    let replicated = cluster.nodes.iter().any(|node| {
        let accounts = node.monitor("/accstatz?unused=true")["account_statz"].take();
        let is_counted =
            |account: &Value| account["acc"] == "A" && account["sent"]["routes"]["msgs"] != 0;
        accounts.as_array().unwrap().iter().any(is_counted)
    });
    assert!(replicated);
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
    client.store("ALL", 1, "x");
    // The survivor must know that the first message has committed.
    client.store("ALL", 2, "x");
    await_messages(&cluster, &[2, 2, 2]);
    let lost = client.subscribe("$JS.EVENT.ADVISORY.STREAM.QUORUM_LOST.ALL");
    client.flush();
    (1..3).for_each(|node| cluster.kill(node));
    let advisory = client.message_of(lost).json();
    assert_eq!(advisory["type"], "io.nats.jetstream.advisory.v1.stream_quorum_lost");

    let health = |query: &str| cluster.nodes[0].monitor(&format!("/healthz{query}"));
    eventually("an unhealthy server", || health("?details=true").to_string().contains("'A > ALL'"));
    assert_eq!(health("?js-server-only=true")["status"], "ok");
    client.store("ONE", 1, "x");
    assert_eq!(client.js_ok("STREAM.INFO.ONE", "")["state"]["messages"], 1);
    for endpoint in ["STREAM.NAMES", "STREAM.PURGE.ALL"] {
        assert_eq!(client.js(endpoint, "")["error"]["err_code"], 10008, "{endpoint}");
    }
    assert!(client.request("$JS.API.DIRECT.GET.ALL", r#"{"seq":1}"#).is_no_responders());

    let mut system = cluster.nodes[0].login("sys", "p");
    let [rescued, elected, removed] =
        ["SERVER.META_RESCUE", "DOMAIN.LEADER_ELECTED", "SERVER.REMOVED"]
            .map(|event| system.subscribe(&format!("$JS.EVENT.ADVISORY.{event}")));
    system.js_ok("META.RESCUE", json!({ "quorum_needed": 1 }));
    let advisory = system.message_of(rescued).json();
    assert_eq!([&advisory["prev_quorum"], &advisory["new_quorum"]], [2, 1], "{advisory}");
    let advisory = system.message_of(elected).json();
    assert_eq!(advisory["type"], "io.nats.jetstream.advisory.v1.domain_leader_elected");
    for peer in ["b", "c"] {
        system.js_ok("SERVER.REMOVE", json!({ "peer": peer }));
        // A repeated request may repeat the advisory.
        while system.message_of(removed).json()["server"] != peer {}
    }
    client.store("ALL", 3, "x");
    assert_eq!(cluster.nodes[0].monitor("/raftz")["SYS"]["_meta_"]["state"], "LEADER");
}

#[test]
fn a_scale_down_keeps_the_leader() {
    let cluster = start(3, "");
    let mut client = cluster.client(0);
    let leader = |client: &mut Client, name: &str| {
        call(client, &format!("STREAM.INFO.{name}"), &Value::Null)["cluster"]["leader"].take()
    };
    client.expect_elections();
    for name in ["P", "Q", "R"] {
        assert_eq!(configure(&mut client, "CREATE", name, json!({ "num_replicas": 3 })), None);
        servers(&mut client, name);
        let founder = leader(&mut client, name);
        let successor = poll(|| {
            call(&mut client, &format!("STREAM.LEADER.STEPDOWN.{name}"), &Value::Null);
            Some(leader(&mut client, name))
                .filter(|leader| leader.is_string() && *leader != founder)
        });
        assert_eq!(configure(&mut client, "UPDATE", name, json!({ "num_replicas": 1 })), None);
        assert_eq!(successor.unwrap(), *servers(&mut client, name)[0]);
    }
}

#[test]
fn a_leader_that_has_just_lost_its_quorum_names_the_offline_servers() {
    // A busy machine can end the leadership before the request arrives.
    eventually("a placement error", || {
        let mut cluster = start(3, "");
        let leader = cluster.nodes[0].monitor("/jsz")["meta_cluster"]["leader"].take();
        let Some(leader) = ["a", "b", "c"].iter().position(|server| leader == *server) else {
            return false;
        };
        let mut client = cluster.client(leader);
        (0..3).filter(|node| *node != leader).for_each(|node| cluster.kill(node));
        eventually("closed routes", || cluster.routez(leader)["num_routes"] == 0);
        let response = client.js("STREAM.CREATE.S", json!({ "name": "S", "num_replicas": 3 }));
        response["error"]["description"] == "no suitable peers for placement, peer offline"
    });
}

#[test]
fn the_replica_count_of_consumers_follows_their_stream() {
    let cluster = start(3, "");
    let mut client = cluster.client(0);
    assert_eq!(configure(&mut client, "CREATE", "S", json!({ "num_replicas": 3 })), None);
    let config = json!({ "durable_name": "C", "ack_policy": "explicit", "num_replicas": 1 });
    call(&mut client, "CONSUMER.CREATE.S.C", &json!({ "stream_name": "S", "config": config }));
    let interest = json!({ "num_replicas": 3, "retention": "interest" });
    assert_eq!(configure(&mut client, "UPDATE", "S", interest), None);
    client.expect_elections();
    for _ in 0..2 {
        let info = call(&mut client, "CONSUMER.INFO.S.C", &Value::Null);
        assert_eq!(info["config"]["num_replicas"], 3, "{info}");
        call(&mut client, "STREAM.LEADER.STEPDOWN.S", &Value::Null);
    }
    let scaled_down = json!({ "num_replicas": 1, "retention": "interest" });
    assert_eq!(configure(&mut client, "UPDATE", "S", scaled_down), None);
    let info = call(&mut client, "CONSUMER.INFO.S.C", &Value::Null);
    assert_eq!(info["config"]["num_replicas"], 1, "{info}");
}
