//! What a key-value get and put cost, in reads and lookups.

use std::sync::Arc;

use ringmesh_auth::account::{Accounts, GLOBAL};
use ringmesh_storage::{Options, blocking};

use super::*;

const KEYS: u64 = 1500;
/// A cache that holds the subject index, but not the messages.
const SMALL_CACHE: u64 = 128 << 10;

/// The work of one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Costs {
    lookups: u64,
    inline_reads: u64,
    has_read: bool,
}

/// A bucket whose keys have their full history, and whose index is on disk and cached.
fn bucket(cache_bytes: u64, history: u64, extra: &Value) -> Server {
    let sim = SimWorld::with(SimOptions::default());
    let mut accounts = Accounts::default();
    accounts.add(GLOBAL, true);
    // The scrubber would read too.
    let scrub_delay = Duration::from_secs(3600);
    let options = |seed| Options { cache_bytes, scrub_delay, ..Options::new("store".into(), seed) };
    let mut server =
        Server { process: Process::start_for(&sim, options, &Arc::new(accounts)), sim };
    server.process.ring.disk().set_cached_rate(10_000);
    let mut config = json!({
        "max_msgs_per_subject": history,
        "discard": "new",
        "allow_direct": true,
        "allow_msg_ttl": true,
    });
    config.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    server.configure("CREATE", &config);
    for number in 0..KEYS {
        server.process.send(&format!("s.{}", number % (KEYS / history)), &"x".repeat(200));
    }
    server.run_until_idle();
    (0..3).for_each(|_| server.advance(30 * SECOND));
    let messages = &server.process.jetstream.streams[0].messages;
    (0..KEYS).for_each(|key| _ = blocking(|| messages.subject(format!("s.{key}").as_bytes())));
    server
}

/// The costs of handling one message, which must not have to wait.
fn costs(server: &mut Server, subject: &str, headers: &str, body: &str) -> Costs {
    let disk = server.process.ring.disk();
    let before = disk.counts();
    let lookups = server.process.store.stats().subject_lookups;
    server.process.send_with(subject.as_bytes(), headers, body);
    let stream = &server.process.jetstream.streams[0];
    assert!(!stream.tasks.is_busy && stream.readers.is_empty(), "{subject} waits");
    Costs {
        lookups: server.process.store.stats().subject_lookups - lookups,
        inline_reads: disk.counts().cache_hits - before.cache_hits,
        has_read: disk.counts().read_bytes > before.read_bytes,
    }
}

fn get(server: &mut Server, key: u64) -> Costs {
    let costs = costs(server, &format!("$JS.API.DIRECT.GET.S.s.{key}"), "", "");
    let response = server.response(server.process.last_request()).unwrap();
    assert!(response.as_str().unwrap().contains(&format!("Nats-Subject: s.{key}\r\n")));
    server.turn();
    costs
}

const ONE_LOOKUP: Costs = Costs { lookups: 1, inline_reads: 0, has_read: false };

#[test]
fn a_get_looks_its_key_up_once_and_reads_only_if_the_bucket_exceeds_the_cache() {
    let one_read = Costs { inline_reads: 1, has_read: true, ..ONE_LOOKUP };
    for (cache_bytes, expected) in [(32 << 20, ONE_LOOKUP), (SMALL_CACHE, one_read)] {
        let mut server = bucket(cache_bytes, 1, &json!({}));
        // The first messages were cached while the bucket was small.
        for key in (700..1400).step_by(50).cycle().take(28) {
            assert_eq!(get(&mut server, key), expected, "{key} with {cache_bytes}");
        }
    }
}

#[test]
fn an_overwrite_looks_its_key_up_once_and_reads_nothing() {
    let cases = [
        (1, json!({})),
        (5, json!({})),
        (1, json!({"max_bytes": 1 << 20, "max_msgs": KEYS})),
        (1, json!({"compression": "s2", "republish": {"src": "s.>", "dest": "copy.>"}})),
    ];
    for (history, extra) in cases {
        let mut server = bucket(SMALL_CACHE, history, &extra);
        server.consumer("WATCH", &json!({"deliver_policy": "new"}));
        for round in 0..3 {
            for key in (0..KEYS / history).step_by(37) {
                let subject = format!("s.{key}");
                let headers = ["NATS/1.0\r\nNats-TTL: 1h\r\n\r\n", "", "NATS/1.0\r\nA: b\r\n\r\n"];
                let costs = costs(&mut server, &subject, headers[round], &"y".repeat(round * 90));
                assert_eq!(costs, ONE_LOOKUP, "{subject} of {history} in {extra}");
            }
            server.run_until_idle();
        }
        let stream = &server.process.jetstream.streams[0];
        let metas =
            server.seqs().into_iter().filter_map(|seq| blocking(|| stream.messages.get(seq)));
        let sizes = metas.map(|meta| stream.messages.size_of(&meta.subject, meta.footprint()));
        let bytes: u64 = sizes.sum();
        assert_eq!((stream.messages.len(), stream.messages.bytes()), (KEYS, bytes));
        assert_eq!(stream.charged_bytes, bytes);
    }
}

#[test]
fn a_conditional_put_costs_no_more() {
    let mut server = bucket(SMALL_CACHE, 1, &json!({}));
    let headers = "NATS/1.0\r\nNats-Expected-Last-Subject-Sequence: 1001\r\n\r\n";
    assert_eq!(costs(&mut server, "s.1000", headers, "new"), ONE_LOOKUP);
    server.run_until_idle();
    assert_eq!(server.response(server.process.last_request()).unwrap()["seq"], KEYS + 1);
}

#[test]
fn an_overwrite_drops_the_ttl_of_a_message_that_it_has_not_read() {
    let mut server = Server::new(&json!({"max_msgs_per_subject": 1, "allow_msg_ttl": true}));
    let has_ttl = |server: &Server| {
        let key = crate::stream::table::Key::Expiry(1).encode();
        server.process.jetstream.streams[0].messages.value(&key).is_some()
    };
    server.process.send_with(b"s.a", "NATS/1.0\r\nNats-TTL: 1h\r\n\r\n", "");
    assert!(has_ttl(&server));
    server.publish(["s.a"]);
    assert!(!has_ttl(&server));
}
