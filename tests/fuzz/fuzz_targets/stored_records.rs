//! A damaged store either fails recovery with an error, or gives a server that serves clients and
//! restarts. Most changes come with a valid checksum, so that they reach the decoders.
//!
//! Input: up to three changes, each a file or frame, a 16-bit offset and the bits to flip.

#![no_main]

use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use ringmesh_fuzz::damage::Damage;
use ringmesh_fuzz::jetstream::Harness;

const REQUESTS: [(&str, &str); 8] = [
    ("$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#),
    ("$JS.API.CONSUMER.CREATE.S.C", r#"{"stream_name":"S","config":{"durable_name":"C"}}"#),
    ("S", "one"),
    ("S", "two"),
    ("$JS.API.CONSUMER.MSG.NEXT.S.C", "1"),
    ("$JS.API.STREAM.MSG.GET.S", r#"{"seq":2}"#),
    ("$JS.API.STREAM.PURGE.S", r#"{"keep":1}"#),
    ("$JS.API.STREAM.INFO.S", ""),
];

fn serve_clients(server: &mut Harness) {
    for (subject, payload) in REQUESTS {
        server.request(server.tenants[0], subject.as_bytes(), payload.as_bytes());
    }
}

fuzz_target!(|input: &[u8]| {
    let mut server = Harness::default();
    serve_clients(&mut server);
    // The state is then in the manifest and in segments, and later changes are in the WAL.
    for _ in 0..4 {
        server.request(server.tenants[0], b"S", &[b'x'; 200]);
    }
    server.advance(Duration::from_secs(2));
    server.request(server.tenants[0], b"$JS.API.CONSUMER.MSG.NEXT.S.C", b"1");
    server.request(server.tenants[0], b"S", b"three");
    let damage = input.as_chunks().0.iter().take(3).map(|&[index, low, high, mask]| {
        let offset = u16::from_le_bytes([low, high]);
        if mask % 8 == 0 {
            Damage::Flip { file: index, offset }
        } else {
            Damage::Forge { frame: index, offset, mask }
        }
    });
    let Some(mut server) = server.restart_damaged(damage) else { return };
    serve_clients(&mut server);
    server.restart_damaged(std::iter::empty());
});
