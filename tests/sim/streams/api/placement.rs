//! Where the streams of a cluster live: placement, scaling, administration and lost servers.

use serde_json::{Value, json};

use super::{
    APP, Cluster, FAILOVER, Login, MILLISECOND, Message, NAMES, NO_RESPONDERS, PROPAGATION, SECOND,
    SYSTEM, api, error_code, index_of, named, on, replicas,
};

/// The sorted servers of a stream, once its membership is stable and all of them are current.
#[track_caller]
fn servers(cluster: &mut Cluster, stream: &str) -> Vec<&'static str> {
    let mut names = Vec::new();
    cluster.eventually("a stable membership", |cluster| {
        let group = cluster.call(&format!("STREAM.INFO.{stream}"), &Value::Null)["cluster"].take();
        let followers = group["replicas"].as_array().cloned().unwrap_or_default();
        names = followers.iter().map(|follower| follower["name"].clone()).collect();
        names.push(group["leader"].clone());
        group["leader"].is_string()
            && group["desired"].is_null()
            && followers.iter().all(|follower| follower["current"] == true)
    });
    NAMES.into_iter().filter(|name| names.contains(&json!(name))).collect()
}

/// Sends a request that must move a replica of `S` off `server`, and waits for the move.
#[track_caller]
fn move_off(cluster: &mut Cluster, server: &str, login: Login, endpoint: &str, body: &Value) {
    cluster.ok_as(login, endpoint, body);
    cluster.eventually("a move", |cluster| !servers(cluster, "S").contains(&server));
    // The catalog accepts no other move until it has recorded the end of this one.
    cluster.run_for(SECOND);
}

#[test]
fn placement_honours_tags_zones_and_limits() {
    let mut cluster = Cluster::start(3, "unique_tag: az, limits { max_ha_assets: 2 }");
    cluster.create("C", on("c"));
    (1..).zip(0..3).for_each(|(seq, server)| cluster.store_as(("app", server), "C", seq, "x"));
    cluster.await_messages(&[0, 0, 3]);
    let mut create = |name: &str, config| {
        error_code(&cluster.call(&format!("STREAM.CREATE.{name}"), &named(name, config)))
    };
    assert_eq!(create("X", on("nowhere")), Some(10005));
    assert_eq!(create("X", replicas(3)), Some(10005), "there are only two zones");
    // Only server c is in the second zone, so it is the first to reach its limit.
    let results = ["P", "Q", "R", "S"].map(|name| create(name, replicas(2)));
    assert_eq!((results[0], results[3]), (None, Some(10005)));
    assert!(servers(&mut cluster, "P").contains(&"c"));
}

#[test]
#[ignore = "slow"]
fn a_stream_scales_and_moves_with_its_messages_and_consumers() {
    // The smallest window allows one chunk at a time.
    let mut cluster = Cluster::start(3, "max_outstanding_catchup: 1");
    cluster.create("S", on("a"));
    cluster.put_durable("S", "C", json!({}));
    cluster.store("S", 1, "x");
    for (seq, (config, names, counts)) in (2..).zip([
        (replicas(3), &["a", "b", "c"][..], [2, 2, 2]),
        (on("c"), &["c"], [0, 0, 3]),
        (on("b"), &["b"], [0, 4, 0]),
    ]) {
        cluster.update("S", config);
        cluster.eventually("the new servers", |cluster| servers(cluster, "S") == names);
        cluster.store("S", seq, "x");
        cluster.await_messages(&counts);
    }
    assert_eq!(cluster.consumer_info("S", "C")["num_pending"], 4);
}

#[test]
fn a_consumer_cannot_be_placed_apart_from_the_others_of_its_stream() {
    let mut cluster = Cluster::start(2, "");
    cluster.create("S", replicas(2));
    let mut add_and_move = |name: &str| {
        cluster.put_durable("S", name, json!({}));
        let follower = 1 - cluster.leader("S");
        let request = json!({ "placement": { "preferred": NAMES[follower] } });
        let response = cluster.call(&format!("CONSUMER.LEADER.STEPDOWN.S.{name}"), &request);
        (cluster.leader("S") == follower, response.to_string())
    };
    let (has_moved, response) = add_and_move("C");
    assert!(has_moved && response.contains(r#""success":true"#), "{response}");
    let (has_moved, response) = add_and_move("D");
    assert!(!has_moved && response.contains("share the leader of their stream"), "{response}");
    assert_eq!(cluster.call("CONSUMER.LEADER.STEPDOWN.S.D", &Value::Null)["success"], true);
}

#[test]
#[ignore = "slow"]
fn operators_move_leaders_and_replicas_and_purge_accounts() {
    let mut cluster = Cluster::start(3, "");
    cluster.create("S", replicas(2));
    cluster.store("S", 1, "x");
    let before = servers(&mut cluster, "S");
    let unknown = cluster.call("STREAM.PEER.REMOVE.S", &json!({ "peer": "z" }));
    assert_eq!(error_code(&unknown), Some(10040));
    move_off(&mut cluster, before[0], APP, "STREAM.PEER.REMOVE.S", &json!({ "peer": before[0] }));

    let elected = cluster.subscribe(APP, "$JS.EVENT.ADVISORY.STREAM.LEADER_ELECTED.S");
    let leader = cluster.step_down("S");
    assert_eq!(cluster.next(elected).json()["leader"], NAMES[leader]);
    cluster.store("S", 2, "x");

    move_off(&mut cluster, before[1], SYSTEM, "SERVER.EVACUATE", &json!({ "peer": before[1] }));
    cluster.store("S", 3, "x");
    assert_eq!(cluster.ok_as(SYSTEM, "ACCOUNT.PURGE.APP", &Value::Null)["initiated"], true);
    cluster.await_messages(&[0, 0, 0]);
    assert_eq!(error_code(&cluster.call("STREAM.INFO.S", &Value::Null)), Some(10059));
}

#[test]
#[ignore = "slow"]
fn every_evacuation_request_moves_a_replica() {
    const MOVE: &str = "ACCOUNT.STREAM.MOVE.APP.S";
    let mut cluster = Cluster::start(3, "");
    cluster.create("S", replicas(2));
    let peer = servers(&mut cluster, "S")[0];
    move_off(&mut cluster, peer, APP, "STREAM.PEER.EVACUATE.S", &json!({ "peer": peer }));

    let server = servers(&mut cluster, "S")[0];
    for mut wrong in [json!({"cluster": "x"}), json!({"domain": "x"}), json!({"tags": ["x"]})] {
        wrong["server"] = json!(server);
        assert!(cluster.call_as(SYSTEM, MOVE, &wrong)["error"].is_object(), "{wrong}");
    }
    let cancelled = cluster.call_as(SYSTEM, "ACCOUNT.STREAM.CANCEL_MOVE.APP.S", &Value::Null);
    assert_eq!(cancelled["type"], "io.nats.jetstream.api.v1.stream_cancel_move_response");
    move_off(&mut cluster, server, SYSTEM, MOVE, &json!({ "server": server }));

    let follower = cluster.info("S")["cluster"]["replicas"][0].take();
    let (evacuated, request) = (index_of(&follower["name"]), json!({"peer_id": follower["peer"]}));
    move_off(&mut cluster, NAMES[evacuated], SYSTEM, "SERVER.EVACUATE", &request);
    let unknown = cluster.call_as(SYSTEM, "SERVER.REMOVE", &json!({ "peer_id": "unknown" }));
    assert_eq!(error_code(&unknown), Some(10044));

    let remaining = (evacuated + 1) % 3;
    cluster.ok_as(("sys", remaining), "SERVER.REMOVE", &request);
    cluster.eventually("a removal", |cluster| {
        cluster.report(remaining).meta_cluster["cluster_size"] == 2
    });
}

#[test]
#[ignore = "slow"]
fn account_info_reports_the_reservation_of_every_replica() {
    let mut cluster = Cluster::start(3, "");
    cluster.create("S", json!({ "num_replicas": 3, "max_bytes": 1000 }));
    // The server that responds must have learned of the stream.
    cluster.run_for(SECOND);
    assert_eq!(cluster.call("INFO", &Value::Null)["reserved_storage"], 3000);
}

#[test]
#[ignore = "slow"]
fn account_limits_count_every_replica_on_every_server() {
    const LIMITED: Login = ("limited", 0);
    let mut cluster = Cluster::start(3, "");
    let reserving = json!({ "name": "S", "num_replicas": 3, "max_bytes": 4000 });
    assert_eq!(error_code(&cluster.call_as(LIMITED, "STREAM.CREATE.S", &reserving)), Some(10047));
    cluster.ok_as(LIMITED, "STREAM.CREATE.S", &named("S", replicas(3)));
    cluster.store_as(LIMITED, "S", 1, &"x".repeat(3000));
    // The servers report their usage to each other periodically.
    cluster.run_for(3 * SECOND);
    assert_eq!(cluster.ok_as(LIMITED, "INFO", &Value::Null)["storage"], 3 * 3031);
    for tag in ["a", "b", "c"] {
        cluster.ok_as(LIMITED, &format!("STREAM.CREATE.{tag}"), &named(tag, on(tag)));
        let refused = cluster.request(LIMITED, &Message::new(tag, "x".repeat(1000))).json();
        assert_eq!(error_code(&refused), Some(10002), "{refused}");
    }
}

#[test]
#[ignore = "slow"]
fn a_stream_whose_servers_are_offline_is_reported_and_not_updated() {
    let mut cluster = Cluster::start(3, "");
    cluster.create("S", on("c"));
    cluster.kill(2);
    cluster.run_for(FAILOVER);
    assert_eq!(error_code(&cluster.call("STREAM.INFO.S", &Value::Null)), Some(10118));
    assert_eq!(error_code(&cluster.call("STREAM.UPDATE.S", &named("S", on("c")))), Some(10118));
}

#[test]
#[ignore = "slow"]
fn consumers_of_replicated_streams_are_validated_and_reported() {
    let mut cluster = Cluster::start(3, "");
    cluster.create("S", json!({ "num_replicas": 3, "subjects": ["s.*"] }));
    cluster.create("I", json!({ "num_replicas": 3, "retention": "interest" }));
    let mut create = |stream: &str, name: &str, config: Value| {
        let request = json!({ "stream_name": stream, "config": config, "action": "create" });
        cluster.call(&format!("CONSUMER.CREATE.{stream}.{name}"), &request)
    };
    let single = json!({ "durable_name": "C", "num_replicas": 1 });
    assert_eq!(error_code(&create("I", "C", single)), Some(10134));
    let ordered = create("S", "O", json!({ "num_replicas": 1, "mem_storage": true }));
    assert!(ordered["cluster"]["leader"].is_string(), "{ordered}");
    assert!(ordered["cluster"]["replicas"].is_null(), "{ordered}");
    for _ in 0..2 {
        assert_eq!(create("S", "E", json!({}))["name"], "E", "a creation is idempotent");
    }

    cluster.put_durable("S", "F", json!({ "filter_subject": "s.a" }));
    (1..=3).for_each(|seq| cluster.store("s.b", seq, "skipped"));
    let pull = cluster.send(APP, &api("CONSUMER.MSG.NEXT.S.F", &json!(1)));
    cluster.eventually("every replica reports the skipped messages", |cluster| {
        (0..3).all(|server| {
            let report = cluster.report(server);
            let consumers = report.details["APP"].streams["S"]["consumer_detail"].as_array();
            let mut consumers = consumers.into_iter().flatten();
            consumers.any(|info| info["name"] == "F" && info["delivered"]["stream_seq"] == 3)
        })
    });
    cluster.store("s.a", 4, "wanted");
    assert_eq!(cluster.next(pull).text(), "wanted");
    assert_eq!(cluster.consumer_info("S", "F")["delivered"]["stream_seq"], 4);
}

#[test]
#[ignore = "slow"]
fn a_minority_serves_its_own_streams_and_can_be_rescued() {
    let mut cluster = Cluster::start(3, "");
    cluster.create("ONE", on("a"));
    cluster.create("ALL", json!({ "num_replicas": 3, "allow_direct": true }));
    (1..=2).for_each(|seq| cluster.store("ALL", seq, "x"));
    cluster.await_messages(&[2, 2, 2]);
    let lost = cluster.subscribe(APP, "$JS.EVENT.ADVISORY.STREAM.QUORUM_LOST.ALL");
    (1..3).for_each(|server| cluster.kill(server));
    let advisory = cluster.next(lost).json();
    assert_eq!(advisory["type"], "io.nats.jetstream.advisory.v1.stream_quorum_lost");
    cluster.run_for(FAILOVER);

    cluster.store("ONE", 1, "x");
    assert_eq!(cluster.messages("ONE"), 1);
    for endpoint in ["STREAM.NAMES", "STREAM.PURGE.ALL"] {
        assert_eq!(error_code(&cluster.call(endpoint, &Value::Null)), Some(10008), "{endpoint}");
    }
    assert_eq!(cluster.direct_get("ALL", 1).status, NO_RESPONDERS);

    let [rescued, elected, removed] =
        ["SERVER.META_RESCUE", "DOMAIN.LEADER_ELECTED", "SERVER.REMOVED"]
            .map(|event| cluster.subscribe(SYSTEM, &format!("$JS.EVENT.ADVISORY.{event}")));
    cluster.ok_as(SYSTEM, "META.RESCUE", &json!({ "quorum_needed": 1 }));
    let advisory = cluster.next(rescued).json();
    assert_eq!([&advisory["prev_quorum"], &advisory["new_quorum"]], [2, 1], "{advisory}");
    let advisory = cluster.next(elected).json();
    assert_eq!(advisory["type"], "io.nats.jetstream.advisory.v1.domain_leader_elected");
    cluster.run_for(PROPAGATION);
    for peer in ["b", "c"] {
        cluster.ok_as(SYSTEM, "SERVER.REMOVE", &json!({ "peer": peer }));
        assert_eq!(cluster.next(removed).json()["server"], peer);
    }
    cluster.run_for(FAILOVER);
    cluster.store("ALL", 3, "x");
    assert_eq!(cluster.metadata_leader(), 0);
}

#[test]
#[ignore = "slow"]
fn a_scale_down_keeps_the_leader() {
    let mut cluster = Cluster::start(3, "");
    for name in ["P", "Q", "R"] {
        cluster.create(name, replicas(3));
        let successor = cluster.step_down(name);
        cluster.update(name, replicas(1));
        assert_eq!(servers(&mut cluster, name), [NAMES[successor]]);
    }
}

#[test]
fn a_leader_that_has_just_lost_its_quorum_names_the_offline_servers() {
    let mut cluster = Cluster::start(3, "");
    let leader = cluster.metadata_leader();
    (0..3).filter(|server| *server != leader).for_each(|server| cluster.kill(server));
    // Its routes close, which takes 50 ms for a route that it has accepted. Its leadership has yet
    // to time out.
    cluster.run_for(70 * MILLISECOND);
    let response = cluster.call_as(("app", leader), "STREAM.CREATE.S", &named("S", replicas(3)));
    assert_eq!(response["error"]["description"], "no suitable peers for placement, peer offline");
}

#[test]
#[ignore = "slow"]
fn the_replica_count_of_consumers_follows_their_stream() {
    let mut cluster = Cluster::start(3, "");
    cluster.create("S", replicas(3));
    cluster.put_durable("S", "C", replicas(1));
    cluster.update("S", json!({ "num_replicas": 3, "retention": "interest" }));
    for _ in 0..2 {
        assert_eq!(cluster.consumer_info("S", "C")["config"]["num_replicas"], 3);
        cluster.step_down("S");
    }
    cluster.update("S", json!({ "num_replicas": 1, "retention": "interest" }));
    assert_eq!(cluster.consumer_info("S", "C")["config"]["num_replicas"], 1);
}
