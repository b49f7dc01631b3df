//! Stream behaviour that depends on time or on other clients, which the API scripts cannot compare.

use ringmesh_test_support::{Broker, Client, Kind, eventually, on_each_kind};
use serde_json::{Value, json};

on_each_kind! {
    a_file_stream_rejects_a_message_above_32_mib
    enabling_ttls_expires_mirrored_messages
    a_message_without_interest_sets_the_last_timestamp
    a_mirror_reports_an_invalid_response_from_its_origin
    jsz_shows_that_an_idle_push_consumer_has_lost_its_subscriber
}

const CONFIG: &str = "jetstream { store_dir: {dir} }";

fn info(client: &mut Client, stream: &str) -> Value {
    client.js_ok(&format!("STREAM.INFO.{stream}"), "")
}

fn enabling_ttls_expires_mirrored_messages(kind: Kind) {
    let broker = Broker::with_config(kind, CONFIG);
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.S", json!({"name": "S", "allow_msg_ttl": true}));
    let mut mirror = json!({"name": "M", "mirror": {"name": "S"}});
    client.js_ok("STREAM.CREATE.M", &mirror);
    // A stall can let a message expire in the origin before it is copied.
    eventually("a message with a TTL is copied", || {
        client.request_idempotent("S", &["Nats-TTL: 1s"], "");
        info(&mut client, "M")["state"]["messages"] != 0
    });
    let last = client.request_idempotent("S", &["Nats-TTL: 1h"], "").json()["seq"].clone();
    eventually("all is copied", || info(&mut client, "M")["state"]["last_seq"] == last);
    mirror["allow_msg_ttl"] = json!(true);
    client.js_ok("STREAM.UPDATE.M", &mirror);
    eventually("the short TTLs expire", || info(&mut client, "M")["state"]["messages"] == 1);
}

fn a_message_without_interest_sets_the_last_timestamp(kind: Kind) {
    let broker = Broker::with_config(kind, CONFIG);
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.S", json!({"name": "S", "retention": "interest"}));
    let before = info(&mut client, "S")["state"]["last_ts"].clone();
    client.store("S", 1, "");
    assert_ne!(info(&mut client, "S")["state"]["last_ts"], before);
}

fn a_mirror_reports_an_invalid_response_from_its_origin(kind: Kind) {
    let broker = Broker::with_config(kind, CONFIG);
    let (mut client, mut origin) = (broker.client(), broker.client());
    origin.subscribe("other.API.CONSUMER.>");
    origin.flush();
    let mirror = json!({"name": "S", "external": {"api": "other.API"}});
    client.js_ok("STREAM.CREATE.M", json!({"name": "M", "mirror": mirror}));
    // The second request follows the handling of the first response.
    for _ in 0..2 {
        let request = origin.message();
        origin.publish(&request.reply.unwrap(), r#"{"name":"C"}"#);
    }
    eventually("the error is reported", || info(&mut client, "M")["mirror"]["error"].is_object());
}

fn jsz_shows_that_an_idle_push_consumer_has_lost_its_subscriber(kind: Kind) {
    let broker = Broker::with_args(kind, CONFIG, &["-m", "-1"]);
    let (mut client, mut subscriber) = (broker.client(), broker.client());
    subscriber.subscribe("out");
    subscriber.flush();
    client.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    let config = json!({"durable_name": "C", "deliver_subject": "out"});
    client.js_ok("CONSUMER.CREATE.S.C", json!({"stream_name": "S", "config": config}));
    let is_bound = || {
        let jsz = broker.monitor("/jsz?accounts=1&streams=1&consumers=1");
        jsz["account_details"][0]["stream_detail"][0]["consumer_detail"][0]["push_bound"] == true
    };
    eventually("the consumer is bound", is_bound);
    drop(subscriber);
    eventually("the consumer is unbound", || !is_bound());
}

#[test]
fn audit_advisories_describe_the_client_on_every_shard() {
    let broker = Broker::with_config(Kind::Ringmesh { shards: 4 }, CONFIG);
    let mut auditor = broker.client();
    auditor.subscribe("$JS.EVENT.ADVISORY.API");
    auditor.flush();
    for name in ["A", "B", "C", "D"] {
        let mut client = broker.client_with(&format!(r#""name":"{name}","lang":"go""#));
        client.js_ok(&format!("STREAM.CREATE.{name}"), json!({"name": name}));
        let advisory = auditor.message().json();
        let fields = ["acc", "host", "name", "lang"].map(|field| &advisory["client"][field]);
        assert_eq!(fields, ["$G", "127.0.0.1", name, "go"]);
    }
}

#[test]
fn a_mirror_on_the_shard_of_its_origin_serves_direct_gets() {
    let broker = Broker::with_config(Kind::Ringmesh { shards: 1 }, CONFIG);
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.S", json!({"name": "S", "allow_direct": true}));
    let mirror = json!({"name": "M", "mirror": {"name": "S"}, "mirror_direct": true});
    client.js_ok("STREAM.CREATE.M", mirror);
    client.store("S", 1, "");
    eventually("the mirror responds", || {
        client.request("$JS.API.DIRECT.GET.S.S", "").header("Nats-Stream") == Some("M")
    });
}

fn a_file_stream_rejects_a_message_above_32_mib(kind: Kind) {
    let broker = Broker::with_config(kind, &format!("{CONFIG}\nmax_payload: 33MB"));
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    let error = client.request("S", &"x".repeat(32 << 20)).json()["error"].take();
    assert_eq!(error, json!({"code": 503, "err_code": 10077, "description": "message too large"}));
    client.store("S", 1, "x");
}

/// Stores 24 messages of 1 MB in stream `S`, and requests them all. Also returns the inbox's sid.
fn request_large_batch(broker: &Broker) -> (Client, u32) {
    let mut client = broker.client();
    client
        .js_ok("STREAM.CREATE.S", json!({"name": "S", "storage": "memory", "allow_direct": true}));
    let payload = "x".repeat(1_000_000);
    (1..=24).for_each(|seq| client.store("S", seq, &payload));
    let sid = client.subscribe("inbox");
    client.publish_with_reply("$JS.API.DIRECT.GET.S", "inbox", r#"{"seq":1,"batch":100}"#);
    (client, sid)
}

#[test]
fn a_batched_get_continues_after_its_pauses_and_fits_max_pending() {
    let broker = Broker::new(&format!("{CONFIG}\nmax_pending: 20MB"));
    let (mut client, sid) = request_large_batch(&broker);
    let mut received = 0;
    let end = loop {
        let message = client.message_of(sid);
        if message.status() == Some(204) {
            break message;
        }
        received += 1;
        assert_eq!(message.header("Nats-Sequence"), Some(&*received.to_string()));
    };
    // A client that is starved of CPU time gets fewer.
    assert!((17..=21).contains(&received), "{received}");
    assert_eq!(end.header("Nats-Num-Pending"), Some(&*(24 - received).to_string()));
}

#[test]
fn a_batched_get_ends_with_a_status_when_its_stream_is_deleted() {
    let broker = Broker::new(CONFIG);
    let (mut client, sid) = request_large_batch(&broker);
    client.publish_with_reply("$JS.API.STREAM.DELETE.S", "elsewhere", "");
    let status =
        std::iter::repeat_with(|| client.message_of(sid)).find_map(|message| message.status());
    // On a slow disk the batch can finish first.
    assert!(matches!(status, Some(409 | 204)), "{status:?}");
}
