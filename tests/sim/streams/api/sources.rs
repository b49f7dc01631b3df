//! Mirrors and sources across leader changes, and origins that fail.

use serde_json::{Value, json};

use super::{APP, Cluster, FAILOVER, Message, SECOND, on};

#[test]
#[ignore = "slow"]
fn a_source_keeps_its_consumer_when_another_of_the_same_origin_is_added() {
    let mut cluster = Cluster::start(3, "");
    cluster.create("W", json!({ "subjects": ["w.*"], "retention": "workqueue" }));
    let mut sources = Vec::new();
    for (seq, (action, subject)) in (1..).zip([("CREATE", "w.a"), ("UPDATE", "w.b")]) {
        sources.push(json!({ "name": "W", "filter_subject": subject }));
        let config = json!({ "name": "S", "num_replicas": 3, "sources": sources });
        cluster.ok(&format!("STREAM.{action}.S"), &config);
        cluster.store(subject, seq, "x");
        cluster.eventually("a copy", |cluster| cluster.messages("S") == seq);
    }
    cluster.step_down("S");
    cluster.store("w.a", 3, "x");
    cluster.eventually("a copy", |cluster| cluster.messages("S") == 3);
    assert_eq!(cluster.info("W")["state"]["consumer_count"], 2);
    cluster.eventually("an empty queue", |cluster| cluster.messages("W") == 0);
}

#[test]
fn a_step_down_keeps_the_durable_consumer_of_a_mirror() {
    let mut cluster = Cluster::start(3, "");
    let origin = cluster.subscribe(APP, "far.>");
    let mirror = json!({ "name": "O", "external": { "api": "far" } });
    cluster.create("M", json!({ "num_replicas": 3, "mirror": mirror }));
    // An origin with interest retention keeps the requested name, and makes the consumer durable.
    let request = cluster.next(origin);
    let response = json!({ "name": request.json()["config"]["name"] }).to_string();
    cluster.publish(APP, "", &Message::new(request.reply.unwrap(), response));
    cluster.step_down("M");
    assert_eq!(cluster.next(origin).subject, "far.CONSUMER.CREATE.O");
}

#[test]
#[ignore = "slow"]
fn a_new_leader_of_a_mirror_serves_the_gets_of_its_offline_origin() {
    let mut cluster = Cluster::start(4, "");
    let mut origin = on("d");
    origin["allow_direct"] = json!(true);
    cluster.create("O", origin);
    let mirror = json!({
        "num_replicas": 3,
        "placement": { "tags": ["!d"] },
        "mirror": { "name": "O" },
        "mirror_direct": true,
    });
    cluster.create("M", mirror);
    cluster.store("O", 1, "x");
    cluster.await_messages(&[1, 1, 1, 1]);
    cluster.kill(3);
    cluster.run_for(FAILOVER);
    cluster.step_down("M");
    cluster.eventually("a direct get", |cluster| cluster.direct_get("O", 1).text() == "x");
}

/// The mirrors are on different shards, and only one shard has the route that goes away.
#[test]
#[ignore = "slow"]
fn a_mirror_serves_the_gets_of_a_dead_origin_before_the_session_ends() {
    let mut cluster = Cluster::with_shards(vec![3; 3], "");
    let origins = ["O", "P", "Q"];
    for name in origins {
        let (mut origin, mut mirror) = (on("c"), on("a"));
        origin["allow_direct"] = json!(true);
        mirror["mirror"] = json!({ "name": name });
        cluster.create(name, origin);
        cluster.create(&format!("M{name}"), mirror);
        cluster.store(name, 1, "x");
    }
    cluster.run_for(SECOND);
    cluster.kill(2);
    cluster.run_for(20 * SECOND);
    origins.iter().for_each(|name| assert_eq!(cluster.direct_get(name, 1).text(), "x", "{name}"));
}

#[test]
#[ignore = "slow"]
fn a_mirror_that_cannot_store_a_message_stops_serving_the_gets_of_its_origin() {
    let mut cluster = Cluster::start(3, "");
    // On one server, each of the two gets half of the requests.
    let (mut origin, mut mirror) = (on("a"), on("a"));
    origin["allow_direct"] = json!(true);
    mirror["mirror"] = json!({ "name": "O" });
    mirror["max_msg_size"] = json!(1000);
    cluster.create("O", origin);
    cluster.create("M", mirror);
    cluster.store("O", 1, "x");
    cluster.eventually("a copy", |cluster| cluster.messages("M") == 1);
    (2..=20).for_each(|seq| cluster.store("O", seq, &"x".repeat(2000)));
    cluster.eventually("only the origin", |cluster| {
        (0..40).all(|_| cluster.direct_get("O", 20).status.is_none())
    });
}

#[test]
#[ignore = "slow"]
fn a_source_starts_over_with_its_origin_and_a_mirror_acknowledges_nothing_that_it_lacks() {
    let mut cluster = Cluster::start(3, "");
    let origins = [("L", "limits"), ("W", "workqueue"), ("Q", "workqueue")];
    for (name, retention) in origins {
        let mut config = on("c");
        config["storage"] = json!("memory");
        config["retention"] = json!(retention);
        cluster.create(name, config);
    }
    cluster.create("S", json!({ "num_replicas": 3, "sources": [{"name": "L"}, {"name": "W"}] }));
    let mut mirror = on("a");
    mirror["mirror"] = json!({ "name": "Q" });
    cluster.create("M", mirror);
    for (name, _) in origins {
        (1..=3).for_each(|seq| cluster.store(name, seq, "before"));
    }
    cluster.eventually("copies", |cluster| [6, 3] == ["S", "M"].map(|name| cluster.messages(name)));

    cluster.kill(2);
    cluster.run_for(SECOND);
    // The new leader of `S` knows the origins only from its stored progress.
    cluster.step_down("S");
    cluster.restart(2);
    for (name, _) in origins {
        (1..=2).for_each(|seq| cluster.store(name, seq, "after"));
    }
    cluster.eventually("the later copies", |cluster| cluster.messages("S") == 10);
    cluster.eventually("the mirror's error", |cluster| {
        cluster.call("STREAM.INFO.M", &Value::Null)["mirror"]["error"]["err_code"] == 10029
    });
    assert_eq!(cluster.messages("Q"), 2);
}
