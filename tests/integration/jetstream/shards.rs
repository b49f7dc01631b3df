//! Streams on all shards of one server.

use ringmesh_test_support::{Broker, Client, Kind};
use serde_json::json;

/// Enough streams to reach every shard. Consecutive clients are on consecutive shards, too.
const STREAMS: usize = 8;
const FOUR_SHARDS: Kind = Kind::Ringmesh { shards: 4 };

fn clients(broker: &Broker) -> Vec<Client> {
    (0..4).map(|_| broker.client()).collect()
}

fn create(client: &mut Client, name: &str) {
    client.js_ok(&format!("STREAM.CREATE.{name}"), json!({ "name": name }));
}

#[test]
fn streams_and_consumers_survive_changes_of_the_shard_count() {
    let store = tempfile::tempdir().unwrap();
    let args = ["-js", "-sd", store.path().to_str().unwrap(), "-m", "-1"];
    for (round, shards) in (1..).zip([4, 1, 2]) {
        let mut broker = Broker::start(Kind::Ringmesh { shards }, &args);
        let mut client = broker.client();
        for name in (0..STREAMS).map(|number| format!("S{number}")) {
            if round == 1 {
                create(&mut client, &name);
                let config = json!({ "durable_name": "C", "ack_policy": "explicit" });
                client.js_ok(
                    &format!("CONSUMER.CREATE.{name}.C"),
                    json!({ "stream_name": name, "config": config }),
                );
            }
            assert_eq!(client.request(&name, &round.to_string()).json()["seq"], round, "{name}");
            let pulled = client.request(&format!("$JS.API.CONSUMER.MSG.NEXT.{name}.C"), "1");
            assert_eq!(pulled.text(), round.to_string(), "{name} with {shards} shards");
            client.request(&pulled.reply.unwrap(), "+ACK");
        }
        let (info, jsz) = (client.js_ok("INFO", ""), broker.monitor("/jsz"));
        assert_eq!([&info["streams"], &info["consumers"], &jsz["streams"]], [STREAMS; 3]);
        assert_eq!(
            (&jsz["messages"], &jsz["storage"]),
            (&json!(STREAMS * round), &info["storage"])
        );
        assert_eq!(client.js_ok("STREAM.LIST", "")["streams"].as_array().unwrap().len(), STREAMS);
        broker.kill();
    }
}

#[test]
fn responses_follow_the_interest_of_their_stream_on_every_shard() {
    let broker = Broker::with_config(FOUR_SHARDS, "jetstream { store_dir: {dir} }");
    let mut clients = clients(&broker);
    let names: Vec<_> = (0..STREAMS).map(|number| format!("S{number}")).collect();
    for (at, name) in names.iter().enumerate() {
        create(&mut clients[at % 3], name);
        for (seq, client) in (1..).zip(&mut clients) {
            assert_eq!(client.request(name, "").json()["seq"], seq);
        }
    }
    for (at, name) in names.iter().enumerate() {
        clients[at % 3].js_ok(&format!("STREAM.DELETE.{name}"), "");
        assert!(clients.iter_mut().all(|client| client.request(name, "").is_no_responders()));
    }
}

#[test]
fn pipelined_requests_to_one_stream_keep_their_order() {
    let broker = Broker::with_config(FOUR_SHARDS, "jetstream { store_dir: {dir} }");
    let mut client = broker.client();
    create(&mut client, "FIRST");
    client.subscribe("in");
    let mut requests = vec![
        ("STREAM.INFO.S", "", Some(10059)),
        ("STREAM.CREATE.S", r#"{"name":"S"}"#, None),
        ("CONSUMER.CREATE.S.C", r#"{"stream_name":"S","config":{"durable_name":"C"}}"#, None),
        ("STREAM.DELETE.S", "", None),
        ("CONSUMER.INFO.S.C", "", Some(10059)),
    ];
    // The stream's shard is still busy with these when a deletion could have committed.
    requests.splice(2..2, [requests[2]; 100]);
    for (call, body, _) in &requests {
        client.publish_with_reply(&format!("$JS.API.{call}"), "in", body);
    }
    for (call, _, error) in requests {
        assert_eq!(client.message().json()["error"]["err_code"].as_u64(), error, "{call}");
    }
    assert_eq!(client.take_all(), [], "each request has one response");
}

#[test]
fn storage_limits_hold_across_shards() {
    let config = "jetstream { store_dir: {dir}, max_file: 10000 }\n\
        accounts { A { jetstream { max_file: 3500 }, users: [{ user: a, password: p }] }\n\
        B { jetstream: enabled, users: [{ user: b, password: p }] } }";
    let broker = Broker::with_config(FOUR_SHARDS, config);
    for (user, fitting, error) in [("a", 3, 10002), ("b", 6, 10023)] {
        let mut client = broker.login(user, "p");
        for stream in 0..=fitting {
            let name = format!("S{stream}");
            create(&mut client, &name);
            let ack = client.request(&name, &"x".repeat(1000)).json();
            assert_eq!(
                ack["error"]["err_code"].as_u64(),
                (stream == fitting).then_some(error),
                "{ack}"
            );
        }
    }
}

#[test]
fn another_account_reaches_streams_on_every_shard() {
    let config = r#"jetstream { store_dir: {dir} }
        accounts {
          A { jetstream: enabled, users: [{ user: a, password: p }],
              exports: [{ service: "$JS.API.>", response_type: stream }] }
          B { users: [{ user: b, password: p }],
              imports: [{ service: { account: A, subject: "$JS.API.>" } }] }
        }"#;
    let broker = Broker::with_config(FOUR_SHARDS, config);
    let (mut owner, mut guest) = (broker.login("a", "p"), broker.login("b", "p"));
    for name in (0..4).map(|number| format!("S{number}")) {
        create(&mut guest, &name);
        owner.request(&name, &name);
        guest.js_ok(
            &format!("CONSUMER.CREATE.{name}.C"),
            json!({ "stream_name": name, "config": { "name": "C" } }),
        );
        assert_eq!(guest.request(&format!("$JS.API.CONSUMER.MSG.NEXT.{name}.C"), "1").text(), name);
    }
}

#[test]
fn compression_shrinks_the_segments() {
    let segment_bytes = |compression: &str| {
        let broker = Broker::sharded("jetstream { store_dir: {dir} }");
        let mut client = broker.client();
        client.js_ok("STREAM.CREATE.S", json!({"name": "S", "compression": compression}));
        (0..4).for_each(|_| drop(client.request("S", &"x".repeat(500_000))));
        // An erasure ends with a checkpoint.
        client.js_ok("STREAM.MSG.DELETE.S", json!({"seq": 4}));
        let files = ringmesh_test_support::files_containing(broker.dir(), b"RINGMESH");
        let files = files.into_iter().map(|(file, _)| file);
        let segments = files
            .filter(|file| file.parent().is_some_and(|directory| directory.ends_with("segments")));
        segments.filter_map(|file| Some(file.metadata().ok()?.len())).sum::<u64>()
    };
    let (uncompressed, compressed) = (segment_bytes("none"), segment_bytes("s2"));
    assert!(uncompressed >= 1_500_000 && compressed < 500_000, "{uncompressed} {compressed}");
}

/// A turn describes about 25 streams with a consumer, so each shard needs several pages.
#[test]
fn jsz_describes_every_stream_across_pages_and_shards() {
    let config = "jetstream { store_dir: {dir} }";
    let broker = Broker::with_args(Kind::SHARDED, config, &["-m", "-1"]);
    let mut client = broker.client();
    let names: Vec<_> = (0..130).map(|number| format!("S{number:03}")).collect();
    for name in &names {
        let stream = json!({ "name": name, "storage": "memory" });
        client.js_ok(&format!("STREAM.CREATE.{name}"), stream);
        let consumer = json!({ "stream_name": name, "config": { "durable_name": "C" } });
        client.js_ok(&format!("CONSUMER.CREATE.{name}.C"), consumer);
    }
    let jsz = broker.monitor("/jsz?consumers=1");
    assert_eq!([&jsz["streams"], &jsz["consumers"]], [names.len(); 2], "totals count once");
    let details = jsz["account_details"][0]["stream_detail"].as_array().unwrap();
    let described: Vec<_> = details.iter().map(|stream| stream["name"].as_str().unwrap()).collect();
    assert_eq!(described, names);
    assert!(details.iter().all(|stream| stream["consumer_detail"][0]["name"] == "C"));
}
