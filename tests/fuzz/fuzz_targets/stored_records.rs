//! A journal with arbitrary records either fails recovery with an error, or gives a server that
//! serves clients and restarts.
//!
//! Input: flags (1: cluster member, 2: flip a bit), the offset of that bit, and a frame per record.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ringmesh_fuzz::replica::{Store, frames};

fuzz_target!(|input: &[u8]| {
    let [flags, low, high, records @ ..] = input else { return };
    let store = Store::with_records(frames(records));
    if flags & 2 != 0 {
        store.corrupt(u16::from_le_bytes([*low, *high]));
    }
    for _ in 0..2 {
        let Some(mut replica) = store.open(flags & 1 != 0) else { return };
        replica.run(3);
        replica.serve_clients();
    }
});
