//! Reloads of the server's JetStream limits, and health checks of single streams.

use ringmesh_test_support::{Broker, Kind, on_each_kind};
use serde_json::json;

on_each_kind! {
    a_reload_raises_the_storage_limits
    an_idle_batch_is_abandoned_after_the_configured_timeout
    healthz_checks_the_stream_and_consumer_that_it_names
}

fn config(options: &str) -> String {
    format!("jetstream {{ store_dir: {{dir}}, {options} }}")
}

fn a_reload_raises_the_storage_limits(kind: Kind) {
    let broker = Broker::with_config(kind, &config("max_file: 1MB, max_mem: 1MB"));
    let mut client = broker.client();
    let mut create = |storage: &str| {
        let stream = json!({"name": storage, "storage": storage, "max_bytes": 2 << 20});
        client.js(&format!("STREAM.CREATE.{storage}"), stream)["error"]["err_code"].as_u64()
    };
    assert_eq!([create("file"), create("memory")], [Some(10047), Some(10028)]);
    broker.reload(&config("max_file: 4MB, max_mem: 4MB"));
    ringmesh_test_support::eventually("the new limits apply", || create("file").is_none());
    assert_eq!(create("memory"), None);
    let log = broker.try_reload(&config("max_file: 1MB, max_mem: 4MB")).unwrap_err();
    assert!(log.contains("not supported for decreasing jetstream max memory and store"), "{log}");
}

#[test]
fn a_reload_applies_consumer_limits_and_names_the_option_that_it_refuses() {
    let broker = Broker::new(&config("key: secret"));
    for (options, error) in [
        ("key: secret, domain: d", "JetStreamDomain: old=, new=d"),
        ("key: another_secret", "JetStreamKey: "),
        ("key: secret, max_file: 1GB", "JetStreamMaxStore: "),
    ] {
        let log = broker.try_reload(&config(options)).unwrap_err();
        assert!(log.contains(error) && !log.contains("secret"), "{log}");
    }
    broker.reload(&config("key: secret, limits { max_ack_pending: 5 }"));
    // A shard responds to a monitoring request after it has applied the reload.
    broker.monitor("/jsz");
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.S", json!({"name": "S", "storage": "memory"}));
    let consumer = json!({"stream_name": "S", "config": {"name": "C", "ack_policy": "explicit"}});
    assert_eq!(client.js_ok("CONSUMER.CREATE.S.C", consumer)["config"]["max_ack_pending"], 5);
}

fn an_idle_batch_is_abandoned_after_the_configured_timeout(kind: Kind) {
    let broker = Broker::with_config(kind, &config("limits { batch { timeout: \"50ms\" } }"));
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.S", json!({"name": "S", "allow_atomic": true}));
    client.subscribe("$JS.EVENT.ADVISORY.STREAM.BATCH_ABANDONED.S");
    client.flush();
    client.publish_message("S", "", &["Nats-Batch-Id: a", "Nats-Batch-Sequence: 1"], b"");
    assert_eq!(client.message().json()["reason"], "timeout");
}

#[test]
fn open_batches_are_limited_over_all_streams_of_a_shard() {
    let limits = config("limits { batch { max_inflight_total: 1, timeout: \"1h\" } }");
    let broker = Broker::with_config(Kind::Ringmesh { shards: 1 }, &limits);
    let mut client = broker.client();
    let [first, second] = ["A", "B"].map(|name| {
        client.js_ok(&format!("STREAM.CREATE.{name}"), json!({"name": name, "allow_atomic": true}));
        client.request_with_headers(name, &["Nats-Batch-Id: a", "Nats-Batch-Sequence: 1"], "")
    });
    assert_eq!(first.text(), "");
    assert_eq!(second.json()["error"]["err_code"], 10210);
}

fn healthz_checks_the_stream_and_consumer_that_it_names(kind: Kind) {
    let broker = Broker::with_args(kind, &config(""), &["-m", "-1"]);
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    let consumer = json!({"durable_name": "C", "ack_policy": "explicit"});
    client.js_ok("CONSUMER.CREATE.S.C", json!({"stream_name": "S", "config": consumer}));
    for (query, error) in [
        ("account=$G&stream=S&consumer=C", None),
        ("account=$G&stream=X&js-server-only=true", None),
        ("account=X", Some(r#"JetStream account "X" not found"#)),
        ("account=$G&stream=X", Some(r#"JetStream stream "X" not found on account "$G""#)),
        (
            "account=$G&stream=S&consumer=X",
            Some(r#"JetStream consumer "X" not found for stream "S" on account "$G""#),
        ),
    ] {
        assert_eq!(broker.monitor(&format!("/healthz?{query}"))["error"].as_str(), error);
    }
    let health = broker.monitor("/healthz?account=$G&stream=X&details=true");
    assert_eq!((&health["status"], &health["errors"][0]["stream"]), (&json!("error"), &json!("X")));
}

#[test]
fn a_temporary_store_is_warned_of_and_a_new_relative_one_has_a_limit() {
    let dir = tempfile::tempdir().unwrap();
    for (args, is_temporary) in [(&[][..], true), (&["-sd", "new/store"], false)] {
        let mut command = Kind::DEFAULT.command();
        command.args(["-js", "-a", "127.0.0.1", "-p", "-1", "-m", "-1"]).args(args);
        let mut broker =
            Broker::spawn(Kind::DEFAULT, command.current_dir(dir.path()).env("TMPDIR", dir.path()));
        broker.await_ready().unwrap();
        assert_eq!(broker.log().contains("Temporary storage directory"), is_temporary);
        assert!(broker.monitor("/jsz")["config"]["max_storage"].as_u64().unwrap() < 1 << 60);
    }
}
