//! No packet from another server makes a member of a cluster panic or stop responding.
//!
//! The input is sent as a packet. It also describes changes to the cluster's own packets, which
//! pass the checks of the cluster, group and replica ids that random bytes would fail.

#![no_main]

use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use ringmesh_fuzz::members::{Members, Mutation};

/// Entries, reads, an election, membership changes and a snapshot.
const WORKLOAD: [(&str, &str); 9] = [
    ("s.a", "one"),
    ("$JS.API.CONSUMER.CREATE.S.C", r#"{"stream_name":"S","config":{"durable_name":"C"}}"#),
    ("$JS.API.STREAM.LEADER.STEPDOWN.S", ""),
    ("$JS.API.STREAM.UPDATE.S", r#"{"name":"S","subjects":["s.*"],"num_replicas":1}"#),
    ("$JS.API.STREAM.MSG.GET.S", r#"{"seq":1}"#),
    ("$JS.API.STREAM.UPDATE.S", r#"{"name":"S","subjects":["s.*"],"num_replicas":3}"#),
    ("s.b", "two"),
    ("$JS.API.CONSUMER.MSG.NEXT.S.C", ""),
    ("$JS.API.STREAM.LIST", ""),
];

fuzz_target!(|input: &[u8]| {
    let mut members = Members::default();
    members.servers.iter_mut().for_each(|server| server.receive_packet(input));
    let mutation = |&[skip, offset, mask]: &[u8; 3]| Mutation { skip: skip % 32, offset, mask };
    members.mutations = input.as_chunks().0.iter().map(mutation).collect();
    for (subject, payload) in WORKLOAD {
        members.request(0, subject, payload, Duration::from_secs(1));
    }
    // Peers are trusted with the data, so the response may be an error.
    members.mutations.clear();
    assert!(members.request(1, "$JS.API.STREAM.NAMES", "", Duration::from_secs(60)).is_some());
});
