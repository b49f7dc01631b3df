//! Backups are untrusted input: a restore obeys the same limits as publishers and the API.

use ringmesh_test_support::{Broker, Client};
use ringmesh_transport::Level;
use ringmesh_transport::s2::Encoder;
use serde_json::{Value, json};

use crate::quotas::config;

/// The start of an entry in the current archive format, announcing a body of `len` bytes.
fn entry_header(name: &str, seq: u64, len: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    for mut number in [name.len() as u64, 2, seq, 0, len as u64] {
        while number >= 0x80 {
            bytes.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        bytes.push(number.to_le_bytes()[0]);
    }
    [&bytes, name.as_bytes()].concat()
}

fn message(seq: u64, len: usize) -> Vec<u8> {
    [entry_header("S", seq, len), vec![b'x'; len]].concat()
}

fn consumer(name: &str, config: &str, state: &str) -> Vec<u8> {
    let body = format!(r#"{{"config":{{"ack_policy":"explicit"{config}}},"state":{{{state}}}}}"#);
    [entry_header(&format!("consumers/{name}"), 0, body.len()), body.into_bytes()].concat()
}

fn archive(entries: &[Vec<u8>]) -> Vec<u8> {
    [b"NATSARC1".as_slice(), &entries.concat(), &[0; 5]].concat()
}

fn tar_header(name: &str, len: usize) -> Vec<u8> {
    format!("{name:\0<124}{len:011o}{:\0<122}{:\0<255}", "", "ustar").into_bytes()
}

fn compress(uncompressed: &[u8]) -> Vec<u8> {
    let mut compressed = Vec::new();
    Encoder::new().seal(Level::Fast, [uncompressed], &mut compressed);
    compressed
}

/// Starts to restore stream S, and returns the subject for its chunks.
fn begin(client: &mut Client, config: &Value) -> String {
    let response = client.js_ok("STREAM.RESTORE.S", json!({"config": config}));
    response["deliver_subject"].as_str().unwrap().to_owned()
}

fn restore(client: &mut Client, config: &Value, uncompressed: &[u8]) -> Value {
    let subject = begin(client, config);
    let response = client.request_with_headers(&subject, &[], compress(uncompressed));
    if response.payload.is_empty() { client.request(&subject, "").json() } else { response.json() }
}

#[test]
#[ignore = "slow"]
fn a_backup_beyond_a_limit_is_refused_and_leaves_nothing() {
    let limits = "{max_mem: 10KB, max_file: 10KB, max_consumers: 1, max_ack_pending: 10}";
    let broker = Broker::new(&config("", limits));
    let mut client = broker.login("a", "p");
    let overflowing = format!(r#""delivered":{{"consumer_seq":{}}}"#, u64::MAX);
    let huge_record = [tar_header("msgs/1.blk", 100 << 20), (100_u32 << 20).to_le_bytes().into()];
    let huge_group = format!(r#","deliver_group":"{}""#, "g".repeat(2 << 20));
    let cases = [
        (archive(&[consumer("C", &huge_group, "")]), "configuration is too large"),
        (archive(&[message(1, 6000), message(2, 6000)]), "limits exceeded for account"),
        (archive(&[message(u64::MAX, 1)]), "out of range"),
        (archive(&[entry_header("S", 1, 100 << 20)]), "max_payload"),
        (huge_record.concat(), "max_payload"),
        (archive(&[entry_header("state.json", 0, 100 << 20)]), "too long"),
        (tar_header("meta.inf", 50 << 20), "too long"),
        (archive(&[consumer("C", "", ""), consumer("D", "", "")]), "maximum consumers"),
        (archive(&[consumer("C", r#","max_ack_pending":11"#, "")]), "max ack pending"),
        (archive(&[consumer("C", r#","durable_name":"D""#, "")]), "have to be equal"),
        (archive(&[consumer("C", "", &overflowing)]), "invalid consumer state"),
    ];
    for storage in ["file", "memory"] {
        let stream = json!({"storage": storage});
        for (uncompressed, expected) in &cases {
            let response = restore(&mut client, &stream, uncompressed);
            assert!(response["error"].to_string().contains(expected), "{expected}: {response}");
        }
    }
    // `max_bytes` applies during the restore, so this one never exceeds the account's limit.
    let messages: Vec<_> = (1..=5).map(|seq| message(seq, 4000)).collect();
    let state = &restore(&mut client, &json!({"max_bytes": 5000}), &archive(&messages))["state"];
    assert!(state["messages"] == 1 && state["last_seq"] == 5, "{state}");
}

#[test]
fn updates_before_a_backup_do_not_prevent_its_restore() {
    let broker = Broker::new(&config("", "enabled"));
    let captured = consumer("D", r#","deliver_subject":"d""#, "");
    let uncompressed = archive(&[consumer("C", "", ""), captured, message(1, 100)]);
    let stream = json!({
        "subjects": ["S", "d"], "max_msg_size": 10, "max_consumers": 1,
        "allow_msg_schedules": true, "sealed": true, "discard": "new", "deny_purge": true,
    });
    let state = &restore(&mut broker.login("a", "p"), &stream, &uncompressed)["state"];
    assert!(state["messages"] == 1 && state["consumer_count"] == 2, "{state}");
}

#[test]
#[ignore = "slow"]
fn the_entry_of_a_consumer_may_have_any_length() {
    let broker = Broker::new(&config("", "enabled"));
    let mut client = broker.login("a", "p");
    // The padding makes 1,000 pending messages as long as 270,000.
    let pending = (1..=1000).map(|seq| format!(r#""{seq}":{{"Sequence":{seq:17000}}}"#));
    let delivered = r#""delivered":{"consumer_seq":1000,"stream_seq":1000}"#;
    let state = format!(r#"{delivered},"pending":{{{}}}"#, Vec::from_iter(pending).join(","));
    let messages = (1..=1000).flat_map(|seq| message(seq, 0)).collect();
    restore(&mut client, &json!({}), &archive(&[consumer("C", "", &state), messages]));
    assert_eq!(client.js_ok("CONSUMER.INFO.S.C", "")["num_ack_pending"], 1000);
}

#[test]
fn a_tar_backup_restores_messages_tombstones_and_consumers() {
    let broker = Broker::new(&config("", "enabled"));
    let mut client = broker.login("a", "p");
    // Messages 1 to 3, a tombstone for 2, and a consumer with message 1 pending.
    let tar = include_bytes!("../fuzz/seeds/backup/tar");
    let state = &restore(&mut client, &json!({}), tar)["state"];
    assert!(state["messages"] == 2 && state["last_seq"] == 3, "{state}");
    let consumer = client.js_ok("CONSUMER.INFO.S.C", "");
    assert!(consumer["num_ack_pending"] == 1 && consumer["num_pending"] == 1, "{consumer}");
}

#[test]
fn requests_are_served_while_a_restore_skips_padding() {
    let broker = Broker::new(&config("", "enabled"));
    let mut client = broker.login("a", "p");
    let file = compress(&[tar_header("other", 1 << 19), vec![0; 1 << 19]].concat());
    let subject = begin(&mut client, &json!({}));
    client.subscribe("done");
    // Gigabytes of padding, which take thousands of turns.
    client.publish_with_reply(&subject, "done", file.repeat(1_000_000 / file.len()));
    for _ in 0..3 {
        client.js_ok("INFO", "");
    }
    assert!(client.take_all().is_empty(), "the chunk was unpacked in one go");
}

#[test]
fn restore_and_snapshot_slots_are_per_account() {
    let broker = Broker::new(&config("", "enabled"));
    let [mut a, mut b] = ["a", "b"].map(|user| broker.login(user, "p"));
    let (stream, snapshot) = (json!({"storage": "memory"}), r#"{"deliver_subject":"nobody"}"#);
    restore(&mut a, &stream, &archive(&[]));
    a.subscribe("responses");
    for number in 0..70 {
        let request = json!({"config": stream}).to_string();
        a.publish_with_reply(&format!("$JS.API.STREAM.RESTORE.R{number}"), "responses", request);
        a.publish_with_reply("$JS.API.STREAM.SNAPSHOT.S", "responses", snapshot);
    }
    assert!(a.messages(140).iter().any(|response| response.json()["error"]["code"] == 429));
    assert_eq!(restore(&mut b, &stream, &archive(&[message(1, 1)]))["state"]["messages"], 1);
    b.js_ok("STREAM.SNAPSHOT.S", snapshot);
}

#[test]
fn a_mirrored_work_queue_can_be_restored() {
    let broker = Broker::new(&config("", "enabled"));
    let sourcing =
        r#","sourcing":true,"deliver_subject":"d","flow_control":true,"idle_heartbeat":1000000000"#;
    let uncompressed = archive(&[consumer("MIRROR", sourcing, ""), consumer("WORKER", "", "")]);
    let response =
        restore(&mut broker.login("a", "p"), &json!({"retention": "workqueue"}), &uncompressed);
    assert_eq!(response["state"]["consumer_count"], 2, "{response}");
}

#[test]
fn a_schedule_for_a_former_subject_can_be_restored() {
    let broker = Broker::new(&config("", "enabled"));
    let headers =
        b"NATS/1.0\r\nNats-Schedule: @at 2200-01-01T00:00:00Z\r\nNats-Schedule-Target: old\r\n\
        Nats-Schedule-TTL: 5m\r\n\r\n";
    let header = vec![1, 2, 1, u8::try_from(headers.len()).unwrap(), 0, b'S'];
    let (stream, uncompressed) =
        (json!({"allow_msg_schedules": true}), archive(&[header, headers.into()]));
    let response = restore(&mut broker.login("a", "p"), &stream, &uncompressed);
    assert_eq!(response["state"]["messages"], 1, "{response}");
}

#[test]
fn restored_sourcing_consumers_count_only_against_the_account() {
    let broker = Broker::new(&config("", "{max_consumers: 2}"));
    let mut client = broker.login("a", "p");
    let sourcing =
        r#","sourcing":true,"deliver_subject":"d","flow_control":true,"idle_heartbeat":1000000000"#;
    let all = [consumer("C", "", ""), consumer("M", sourcing, ""), consumer("N", sourcing, "")];
    let stream = json!({"retention": "interest", "max_consumers": 1});
    let response = restore(&mut client, &stream, &archive(&all));
    assert!(response["error"].to_string().contains("maximum consumers"), "{response}");
    let response = restore(&mut client, &stream, &archive(&all[..2]));
    assert_eq!(response["state"]["consumer_count"], 2, "{response}");
}

#[test]
fn origins_prevent_a_restore_only_by_a_cycle() {
    let broker = Broker::new(&config("", "enabled"));
    let mut client = broker.login("a", "p");
    client.js_ok("STREAM.CREATE.A", json!({"name": "A", "max_msg_size": 200}));
    client.js_ok("STREAM.CREATE.B", json!({"name": "B", "sources": [{"name": "A"}]}));
    client.js_ok("STREAM.CREATE.C", json!({"name": "C", "sources": [{"name": "S"}]}));
    let cycle = client.js("STREAM.RESTORE.S", json!({"config": {"mirror": {"name": "C"}}}));
    assert_eq!(cycle["error"]["description"], "detected cycle");
    let stream = json!({"max_msg_size": 100, "sources": [{"name": "A"}, {"name": "B"}]});
    assert_eq!(restore(&mut client, &stream, &archive(&[message(1, 1)]))["state"]["messages"], 1);
}

#[test]
fn defaults_neither_prevent_a_restore_nor_change_its_consumers() {
    let broker = Broker::new("jetstream { store_dir: {dir}, limits { default_max_consumers: 1 } }");
    let mut client = broker.client();
    let stream = json!({
        "allow_msg_counter": true, "allow_msg_ttl": true,
        "subject_delete_marker_ttl": 1_000_000_000,
        "consumer_limits": {"inactive_threshold": 2_000_000_000},
    });
    let consumers = [consumer("C", r#","durable_name":"C""#, ""), consumer("D", "", "")];
    let response = restore(&mut client, &stream, &archive(&consumers));
    assert_eq!(response["config"]["allow_msg_ttl"], true, "{response}");
    assert!(client.js_ok("CONSUMER.INFO.S.C", "")["config"]["inactive_threshold"].is_null());
}

#[test]
fn a_restored_mirror_takes_mirror_direct_from_its_origin() {
    let broker = Broker::new(&config("", "enabled"));
    let mut client = broker.login("a", "p");
    client.js_ok("STREAM.CREATE.A", json!({"name": "A", "allow_direct": true}));
    let response = restore(&mut client, &json!({"mirror": {"name": "A"}}), &archive(&[]));
    assert_eq!(response["config"]["mirror_direct"], true, "{response}");
}
