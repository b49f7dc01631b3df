//! No sequence of replication messages makes a member panic, or leaves a journal that it cannot
//! recover.
//!
//! The member starts as a follower at index 1 and term 1 of group 7, with members 2 and 3. Each
//! frame is a message. Its tag holds the turns that follow (5 bits) and two flags.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ringmesh::base::fields::{Fields};
use ringmesh_fuzz::replica::{Store, frames};

/// The member id of the server name `n1`.
const OWN_ID: u64 = 0x676b_8bb8_4ce7_267d;
const ENTRY_RECORD: u8 = 9;
const SERVE_CLIENTS: u8 = 32;
const RESTART: u8 = 64;

fuzz_target!(|input: &[u8]| {
    let mut entry = vec![0, 7, 1, 1, 1, 0, 3];
    for (id, name) in [(OWN_ID, b"n1"), (2, b"n2"), (3, b"n3")] {
        Fields(&mut entry).number(id).number(1).bytes(name);
    }
    let store = Store::with_records([(ENTRY_RECORD, &entry[..])].into_iter());
    let open = || store.open(true).expect("the member recovers its own journal");
    let mut replica = open();
    for (tag, message) in frames(input) {
        replica.receive(message);
        replica.run(tag % 32);
        if tag & SERVE_CLIENTS != 0 {
            replica.serve_clients();
        }
        if tag & RESTART != 0 {
            replica = open();
        }
    }
    open().run(2);
});
