//! The routing of JetStream API requests, where the order of events matters.

use std::time::Duration;

use crate::members::Members;

const TIMEOUT: Duration = Duration::from_secs(10);

#[test]
fn deferred_stream_info_keeps_its_alternates() {
    let mut members = Members::default();
    let mirror = r#"{"name":"M","mirror":{"name":"S"}}"#;
    members.request(0, "$JS.API.STREAM.CREATE.M", mirror, TIMEOUT).unwrap();
    members.request(0, "s.a", "one", TIMEOUT).unwrap();
    // Only the requests to a known leader are in flight together.
    members.request(0, "$JS.API.STREAM.INFO.S", "", TIMEOUT).unwrap();
    let listing = r#"{"subjects_filter":">"}"#;
    members.send(0, "$JS.API.STREAM.PURGE.S", r#"{"filter":"s.*"}"#);
    let inbox = members.send(0, "$JS.API.STREAM.INFO.S", listing).unwrap();
    members.send(0, "$JS.API.CONSUMER.NAMES.S", "");
    let info = members.await_response(&inbox, TIMEOUT).unwrap();
    assert!(info.contains("\"alternates\":["), "{info}");
}

#[test]
fn stopped_server_takes_no_requests_after_a_peer_has_left() {
    let mut members = Members::default();
    let server = &mut members.servers[0];
    server.stop();
    server.set_peers(["n1".to_owned()].into_iter());
    assert!(!server.is_subscribed(server.tenants[0], b"$JS.API.STREAM.NAMES"));
}

#[test]
fn servers_take_direct_gets_only_while_they_run_and_are_current() {
    let mut members = Members::default();
    let config = r#"{"name":"S","subjects":["s.*"],"num_replicas":3,"allow_direct":true}"#;
    members.request(0, "$JS.API.STREAM.UPDATE.S", config, TIMEOUT).unwrap();
    members.await_response("in.nobody", Duration::from_secs(1));
    for (index, server) in members.servers.iter_mut().enumerate().take(2) {
        assert!(server.is_subscribed(server.tenants[0], b"$JS.API.DIRECT.GET.S"));
        if index == 0 {
            server.stop();
        }
        // A server that runs by itself receives no packets.
        for _ in 0..300 {
            server.advance(Duration::from_millis(50));
        }
        assert!(!server.is_subscribed(server.tenants[0], b"$JS.API.DIRECT.GET.S"));
    }
}
