//! A disk on which another program takes every block that becomes free.

use serde_json::{Value, json};

use super::{APP, Cluster, MILLISECOND, Message, SECOND, api, on};

/// The server that has the stream.
const HOLDER: usize = 1;

/// Keeps the holder's disk full for three seconds, while a client keeps its log busy.
fn exhaust(cluster: &mut Cluster) {
    let pause = api("CONSUMER.PAUSE.S.IDLE", &json!({}));
    for _ in 0..600 {
        cluster.world.machines[HOLDER].disk.set_free_space(Some(0));
        cluster.send(APP, &pause);
        cluster.run_for(5 * MILLISECOND);
    }
}

fn assert_serves_only_reads(cluster: &mut Cluster) {
    assert_eq!(cluster.messages("S"), 3);
    assert_eq!(cluster.ok("STREAM.MSG.GET.S", &json!({ "seq": 1 }))["message"]["seq"], 1);
    assert_eq!(cluster.direct_get("S", 3).text(), "x");
    assert_eq!(cluster.consumer_info("S", "W")["num_pending"], 3);

    let reader = cluster.put_consumer("S", "R", &json!({ "name": "R", "ack_policy": "explicit" }));
    assert_eq!(reader["num_pending"], 3, "{reader}");
    let pull = |name| api(&format!("CONSUMER.MSG.NEXT.S.{name}"), &json!({ "no_wait": true }));
    assert_eq!(cluster.request(APP, &pull("R")).text(), "x");
    assert!(cluster.request(APP, &pull("W")).status.is_some(), "its progress would be lost");

    let durable = json!({ "stream_name": "S", "config": { "durable_name": "NEW" } });
    let changes = [
        Message::new("S", "refused"),
        api("STREAM.PURGE.S", &Value::Null),
        api("STREAM.MSG.DELETE.S", &json!({ "seq": 1 })),
        api("CONSUMER.DELETE.S.W", &Value::Null),
        api("CONSUMER.CREATE.S.NEW", &durable),
    ];
    for change in changes {
        let response = cluster.request(APP, &change).json();
        assert_eq!(response["error"]["err_code"], 10047, "{}: {response}", change.subject);
    }
}

#[test]
fn a_disk_without_room_for_its_log_serves_reads_also_after_a_restart_and_then_resumes() {
    let mut cluster = Cluster::with_shards(vec![1; 3], "");
    let mut config = on("b");
    config["allow_direct"] = json!(true);
    cluster.create("S", config);
    (1..=3).for_each(|seq| cluster.store("S", seq, "x"));
    cluster.put_durable("S", "W", json!({}));
    cluster.put_durable("S", "IDLE", json!({}));

    exhaust(&mut cluster);
    assert_serves_only_reads(&mut cluster);

    cluster.kill(HOLDER);
    cluster.world.machines[HOLDER].disk.set_free_space(Some(0));
    cluster.world.machines[HOLDER].start_with_shards(&mut cluster.world.sim, 1);
    cluster.run_for(5 * SECOND);
    assert_serves_only_reads(&mut cluster);

    cluster.world.machines[HOLDER].disk.set_free_space(None);
    cluster.run_for(3 * SECOND);
    cluster.store("S", 4, "x");
    assert_eq!(cluster.consumer_info("S", "W")["num_pending"], 4);
    assert_eq!(cluster.ok("CONSUMER.NAMES.S", &Value::Null)["consumers"], json!(["IDLE", "W"]));
}
