//! Restores an uncompressed archive of either format, uses the stream, and recovers it after a
//! crash. Nothing panics, and a failed restore leaves no stream.

#![no_main]

use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use ringmesh_fuzz::jetstream::{Harness, Publish};
use ringmesh_transport::Level;
use ringmesh_transport::s2::Encoder;

/// The input's length selects one, so that a seed is just an archive.
const CONFIGS: [&str; 5] = [
    r#""max_age":60000000000,"allow_msg_ttl":true,"subject_delete_marker_ttl":1000000000"#,
    r#""storage":"memory","max_msgs_per_subject":1,"max_bytes":500"#,
    r#""retention":"workqueue""#,
    r#""allow_msg_schedules":true,"allow_msg_ttl":true,"allow_rollup_hdrs":true"#,
    r#""allow_msg_counter":true"#,
];

const REQUESTS: [(&str, &str); 8] = [
    ("s.a", "new"),
    ("$JS.API.STREAM.INFO.S", r#"{"subjects_filter":">"}"#),
    ("$JS.API.STREAM.MSG.GET.S", r#"{"seq":1,"next_by_subj":">"}"#),
    ("$JS.API.CONSUMER.LIST.S", ""),
    ("$JS.API.CONSUMER.MSG.NEXT.S.C", r#"{"batch":10,"no_wait":true}"#),
    ("$JS.ACK.S.C.1.1.1.0.0", "+ACK"),
    ("$JS.API.STREAM.SNAPSHOT.S", r#"{"deliver_subject":"in.snapshot"}"#),
    ("$JS.API.CONSUMER.RESET.S.C", ""),
];

fuzz_target!(|archive: &[u8]| {
    let mut harness = Harness::default();
    let account = harness.tenants[0];
    let is_restored = restore(&mut harness, archive);
    assert_eq!(has_stream(&mut harness), is_restored);
    if is_restored {
        for (subject, payload) in REQUESTS {
            harness.request(account, subject.as_bytes(), payload.as_bytes());
            harness.advance(Duration::from_secs(10));
        }
    }
    let is_durable = is_restored && !config_for(archive).contains("memory");
    assert_eq!(has_stream(&mut harness.restart()), is_durable);
});

fn config_for(archive: &[u8]) -> &'static str {
    CONFIGS[archive.len() % CONFIGS.len()]
}

fn has_stream(harness: &mut Harness) -> bool {
    let names = harness.request(harness.tenants[0], b"$JS.API.STREAM.NAMES", b"");
    names.expect("a response").contains(r#"["S"]"#)
}

/// Returns whether the server reported success.
fn restore(harness: &mut Harness, archive: &[u8]) -> bool {
    let account = harness.tenants[0];
    let request = format!(r#"{{"config":{{"subjects":["s.>"],{}}}}}"#, config_for(archive));
    let response = harness.request(account, b"$JS.API.STREAM.RESTORE.S", request.as_bytes());
    let response = response.expect("a response");
    let subject =
        response.split('"').find(|part| part.starts_with("$JS.")).expect(&response).as_bytes();
    let mut encoder = Encoder::new();
    for uncompressed in archive.chunks(archive.len() / 3 + 1) {
        let mut payload = Vec::new();
        encoder.seal(Level::Fast, [uncompressed], &mut payload);
        let chunk = Publish { subject, reply: Some(b"in.chunk"), headers: &[], payload: &payload };
        harness.publish(account, chunk);
    }
    harness.request(account, subject, b"").is_some_and(|response| response.contains(r#""config":"#))
}
