//! A store with flipped bits either fails recovery with an error, or gives a server that serves
//! clients and restarts.
//!
//! Input: up to four flips, each the index of a file and a 16-bit offset.

#![no_main]

use libfuzzer_sys::fuzz_target;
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
    let flips = input.as_chunks().0.iter().take(4);
    let flips = flips.map(|[file, low, high]| (*file, u16::from_le_bytes([*low, *high])));
    let Some(mut server) = server.restart_damaged(flips) else { return };
    serve_clients(&mut server);
    server.restart_damaged(std::iter::empty());
});
