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

/// Takes every block of the holder's disk as soon as it is free, for five seconds.
fn keep_full(cluster: &mut Cluster) {
    keep_disk_full(cluster, HOLDER);
}

fn keep_disk_full(cluster: &mut Cluster, server: usize) {
    cluster.world.run_until(5 * SECOND, |world| {
        world.machines[server].disk.set_free_space(Some(0));
        false
    });
}

fn start_on_full_disk(cluster: &mut Cluster) {
    cluster.world.machines[HOLDER].disk.set_free_space(Some(0));
    cluster.world.machines[HOLDER].start_with_shards(&mut cluster.world.sim, 1);
    keep_full(cluster);
}

/// More keys than a starved store has memory to remove.
const KEYS: u64 = 1500;

fn bucket(max_age_seconds: u64) -> Cluster {
    bucket_on(Cluster::with_shards(vec![1; 3], ""), "b", max_age_seconds)
}

fn bucket_on(mut cluster: Cluster, server: &str, max_age_seconds: u64) -> Cluster {
    let mut config = on(server);
    (config["subjects"], config["max_age"]) =
        (json!(["s.*"]), json!(max_age_seconds * 1_000_000_000));
    cluster.create("S", config);
    for key in 1..=KEYS {
        cluster.send(APP, &Message::new(format!("s.{key:032}"), "x"));
    }
    cluster.run_for(20 * SECOND);
    cluster
}

fn get_by_key(cluster: &mut Cluster, key: u64) -> Value {
    cluster.call("STREAM.MSG.GET.S", &json!({ "last_by_subj": format!("s.{key:032}") }))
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

#[test]
fn a_read_only_stream_expires_only_what_fits_into_memory_and_is_readable() {
    const COUNT: u64 = 600;
    let mut cluster = Cluster::with_shards(vec![1; 3], "");
    let mut config = on("b");
    (config["subjects"], config["max_age"]) = (json!(["s.*"]), json!(20_000_000_000_u64));
    config["allow_msg_ttl"] = json!(true);
    cluster.create("S", config);
    cluster.put_durable("S", "IDLE", json!({}));
    for subject in [format!("s.{:032}", 0), "s.twice".to_owned()] {
        let headers = "Nats-TTL: never\r\n".to_owned();
        cluster.send(APP, &Message { headers, ..Message::new(subject, "x") });
    }
    for seq in 1..=COUNT {
        cluster.send(APP, &Message::new(format!("s.{seq:032}"), "x"));
    }
    cluster.send(APP, &Message::new("s.twice", "x"));
    cluster.run_for(3 * SECOND);
    exhaust(&mut cluster);
    for _ in 0..200 {
        cluster.world.machines[HOLDER].disk.set_free_space(Some(0));
        cluster.run_for(100 * MILLISECOND);
    }
    let left = cluster.messages("S");
    assert!((4..COUNT).contains(&left), "{left} messages are left");
    assert_eq!(get_by_key(&mut cluster, COUNT)["error"]["err_code"], 10037);
    assert_eq!(get_by_key(&mut cluster, 0)["message"]["seq"], 1);
    // The newest matches have expired, but an older one has not.
    for filter in ["s.*", "s.twice"] {
        cluster.ok("STREAM.MSG.GET.S", &json!({ "last_by_subj": filter }));
    }

    cluster.world.machines[HOLDER].disk.set_free_space(None);
    cluster.run_for(3 * SECOND);
    assert_eq!(cluster.messages("S"), 2);
}

#[test]
fn all_replicas_finish_a_purge_that_exceeds_their_memory_on_full_disks() {
    const COUNT: u64 = 1500;
    let mut cluster = Cluster::with_shards(vec![1; 3], "");
    cluster.create("S", json!({ "subjects": ["s.*"], "num_replicas": 3 }));
    for seq in 1..=COUNT {
        cluster.send(APP, &Message::new(format!("s.{seq:032}"), "x"));
    }
    cluster.await_messages(&[COUNT; 3]);
    cluster.run_for(3 * SECOND);
    cluster.world.machines.iter().for_each(|machine| machine.disk.set_free_space(Some(40 << 10)));
    cluster.run_for(SECOND);
    let erasure = cluster.call("STREAM.MSG.DELETE.S", &json!({ "seq": 1 }));
    assert_eq!(erasure["error"]["err_code"], 10047, "{erasure}");
    assert_eq!(cluster.ok("STREAM.PURGE.S", &json!({ "keep": 10 }))["purged"], COUNT - 10);
    cluster.await_messages(&[10; 3]);
}

#[test]
#[ignore = "slow"]
fn keys_that_expired_during_a_restart_on_a_full_disk_are_gone_and_the_others_are_readable() {
    let mut cluster = bucket(30);
    cluster.request(APP, &Message::new(format!("s.{:032}", KEYS + 1), "x"));
    cluster.kill(HOLDER);
    cluster.run_for(12 * SECOND);
    start_on_full_disk(&mut cluster);
    assert_eq!(get_by_key(&mut cluster, KEYS + 1)["message"]["seq"], KEYS + 1);
    for key in [1, KEYS] {
        assert_eq!(get_by_key(&mut cluster, key)["error"]["err_code"], 10037, "{key}");
    }
    assert!(cluster.messages("S") > KEYS / 3, "the removals have exceeded the budget");

    cluster.world.machines[HOLDER].disk.set_free_space(None);
    cluster.run_for(3 * SECOND);
    assert_eq!(cluster.messages("S"), 1);
}

#[test]
#[ignore = "slow"]
fn a_purge_without_room_or_memory_leaves_its_stream_readable_also_after_a_restart() {
    let mut cluster = bucket(0);
    cluster.world.machines[HOLDER].disk.set_free_space(Some(0));
    cluster.send(APP, &api("STREAM.PURGE.S", &json!({ "keep": 10 })));
    keep_full(&mut cluster);
    assert_eq!(get_by_key(&mut cluster, KEYS)["message"]["seq"], KEYS);

    cluster.kill(HOLDER);
    start_on_full_disk(&mut cluster);
    assert_eq!(get_by_key(&mut cluster, KEYS)["message"]["seq"], KEYS);
    assert_eq!(get_by_key(&mut cluster, 1)["error"]["err_code"], 10037);
    assert!(cluster.messages("S") > KEYS / 3, "the removals have exceeded the budget");

    cluster.world.machines[HOLDER].disk.set_free_space(None);
    cluster.run_for(3 * SECOND);
    assert_eq!(cluster.messages("S"), 10);
}

#[test]
#[ignore = "slow"]
fn a_purge_without_room_or_memory_stops_neither_another_stream_nor_its_own_deletion() {
    for (servers, holder, name) in [(3, HOLDER, "b"), (1, 0, "a")] {
        let mut cluster = Cluster::with_shards(vec![1; servers], "");
        // The WAL must have room left when the checkpoints have none.
        cluster.kill(holder);
        cluster.world.machines[holder].wal_file_bytes = Some(4 << 20);
        cluster.world.machines[holder].start_with_shards(&mut cluster.world.sim, 1);
        cluster.run_for(5 * SECOND);
        cluster.create("T", on(name));
        cluster.put_durable("T", "W", json!({}));
        (1..=2).for_each(|seq| cluster.store("T", seq, "x"));
        let mut cluster = bucket_on(cluster, name, 0);
        cluster.world.machines[holder].disk.set_free_space(Some(0));
        cluster.send(APP, &api("STREAM.PURGE.S", &json!({ "keep": 10 })));
        keep_disk_full(&mut cluster, holder);
        assert_eq!(get_by_key(&mut cluster, KEYS)["message"]["seq"], KEYS);
        assert_eq!(cluster.call("STREAM.PURGE.S", &Value::Null)["error"]["err_code"], 10047);

        let pull = api("CONSUMER.MSG.NEXT.T.W", &json!({ "no_wait": true }));
        assert_eq!(cluster.request(APP, &pull).text(), "x");
        assert_eq!(cluster.ok("STREAM.PURGE.T", &Value::Null)["purged"], 2);
        cluster.ok("STREAM.DELETE.S", &Value::Null);
        assert_eq!(cluster.ok("STREAM.NAMES", &Value::Null)["streams"], json!(["T"]));
    }
}
