//! No packet from another server makes a server panic or stop serving its clients.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ringmesh_fuzz::jetstream::Harness;

fuzz_target!(|input: &[u8]| {
    let mut server = Harness::default();
    let account = server.tenants[0];
    server.request(account, b"$JS.API.STREAM.CREATE.S", br#"{"name":"S"}"#);
    server.receive_packet(input);
    assert!(server.request(account, b"$JS.API.STREAM.INFO.S", b"").is_some());
});
