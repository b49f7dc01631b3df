//! A request that gets an error takes no effect, then or later.

use serde_json::{Value, json};

use super::{APP, Cluster, FAILOVER, MILLISECOND, SECOND, api, error_code, named, replicas};

#[test]
fn the_update_of_a_stream_without_a_quorum_succeeds() {
    let mut cluster = Cluster::with_shards(vec![1, 2, 2], "");
    cluster.create("S", json!({ "num_replicas": 2, "placement": { "tags": ["!a"] } }));
    (1..=3).for_each(|seq| cluster.store("S", seq, "x"));
    cluster.run_for(SECOND);
    cluster.kill(2);
    cluster.run_for(2 * FAILOVER);
    let config = json!({ "num_replicas": 2, "placement": { "tags": ["!a"] }, "max_msgs": 1 });
    let response = cluster.ok("STREAM.UPDATE.S", &named("S", config));
    assert_eq!([&response["config"]["max_msgs"], &response["state"]["last_seq"]], [1, 3]);
    assert_eq!(error_code(&cluster.call("STREAM.PURGE.S", &Value::Null)), Some(10008));
    cluster.restart(2);
    assert_eq!(cluster.messages("S"), 1);
}

/// The leaders have the request, but its commit must wait until the paused servers continue.
#[test]
#[ignore = "slow"]
fn a_request_that_loses_its_quorum_fails_only_if_it_never_takes_effect() {
    let consumer = json!({ "stream_name": "S", "config": { "durable_name": "NEW" } });
    let requests = [
        ("STREAM.CREATE.T", named("T", replicas(1))),
        ("STREAM.UPDATE.S", named("S", json!({ "num_replicas": 3, "max_msgs": 1 }))),
        ("STREAM.DELETE.S", Value::Null),
        ("STREAM.PURGE.S", Value::Null),
        ("STREAM.MSG.DELETE.S", json!({ "seq": 1 })),
        ("CONSUMER.CREATE.S.NEW", consumer),
        ("CONSUMER.DELETE.S.OLD", Value::Null),
    ];
    let state = |cluster: &mut Cluster| {
        let streams = cluster.ok("STREAM.NAMES", &Value::Null)["streams"].take();
        let consumers = cluster.call("CONSUMER.NAMES.S", &Value::Null)["consumers"].take();
        (
            streams,
            consumers,
            cluster.call("STREAM.INFO.S", &Value::Null)["state"]["messages"].take(),
        )
    };
    for (endpoint, body) in requests {
        for delay in [MILLISECOND, FAILOVER] {
            let mut cluster = Cluster::with_shards(vec![1; 3], "");
            cluster.create("S", replicas(3));
            (1..=2).for_each(|seq| cluster.store("S", seq, "x"));
            cluster.put_durable("S", "OLD", json!({}));
            let before = state(&mut cluster);
            let is_for_catalog = ["CREATE", "UPDATE", "DELETE"]
                .iter()
                .any(|verb| endpoint.starts_with(&format!("STREAM.{verb}")));
            let leader =
                if is_for_catalog { cluster.metadata_leader() } else { cluster.leader("S") };
            let others = (0..3).filter(|server| *server != leader);
            others.clone().for_each(|server| cluster.world.pause(server));
            cluster.run_for(delay);
            let request = cluster.send((APP.0, leader), &api(endpoint, &body));
            cluster.run_for(4 * SECOND);
            let response = cluster.received.iter().find(|found| found.request == request);
            let error = response.and_then(|response| error_code(&response.json()));
            // A leader that knows of the loss refuses, and one that does not cannot tell.
            assert_eq!(error, (delay == FAILOVER).then_some(10008), "{endpoint} after {delay:?}");
            others.for_each(|server| cluster.world.resume(server));
            cluster.run_for(2 * FAILOVER);
            assert!(error.is_none() || state(&mut cluster) == before, "{endpoint} after {delay:?}");
        }
    }
}
