//! The clients of a consumer continue at once after its leader has crashed.

use ringmesh_base::subject;
use ringmesh_storage::Health;

use super::*;
use crate::stream::Stream;
use crate::streams::Stop;

fn watcher() -> Server {
    let mut server = Server::replicated();
    watch(&mut server);
    server
}

fn watch(server: &mut Server) {
    let config = json!({
        "name": "W", "deliver_subject": "in.watch", "ack_policy": "none", "max_deliver": 1,
        "mem_storage": true, "num_replicas": 1, "flow_control": true, "idle_heartbeat": 5 * SECOND,
    });
    server.call("CONSUMER.CREATE.S.W", &json!({"stream_name": "S", "config": config}));
}

/// Crashes the leader, and runs a successor with the same log for 20 ms.
pub(super) fn fail_over(server: Server) -> Server {
    let Server { sim, process } = server;
    process.ring.kill();
    let mut server = Server { process: Process::start_clustered(&sim), sim };
    server.run_until_idle();
    server.advance(SECOND / 50);
    server
}

#[test]
fn a_watcher_continues_without_a_gap() {
    let mut server = watcher();
    server.publish(["s.a"; 2]);
    let mut server = fail_over(server);
    server.publish(["s.a"]);
    let sent = server.take_sent("in.watch");
    assert_eq!(sent.len(), 2, "{sent:?}");
    assert!(sent[0].body.contains("Nats-Last-Consumer: 2\r\n"), "{sent:?}");
    assert!(sent[1].reply.starts_with("$JS.ACK.S.W.1.3.3."), "{sent:?}");
}

#[test]
fn a_watcher_learns_of_a_delivery_that_was_recorded_but_not_sent() {
    let mut server = watcher();
    server.process.is_cut_off = true;
    server.process.send("s.a", "");
    server.run();
    server.process.sync(&server.sim);
    assert_eq!(server.take_sent("in.watch"), []);
    let sent = fail_over(server).take_sent("in.watch");
    assert!(sent.len() == 1 && sent[0].body.contains("Nats-Last-Consumer: 1\r\n"), "{sent:?}");
}

#[test]
fn the_successor_delivers_a_message_whose_commit_the_leader_has_not_seen() {
    for config in [
        json!({"deliver_subject": "in.pull.push", "ack_policy": "none"}),
        json!({"deliver_subject": "in.pull.push", "ack_policy": "explicit"}),
        json!({"ack_policy": "none"}),
    ] {
        let mut server = Server::replicated();
        server.consumer("C", &config);
        server.request("CONSUMER.MSG.NEXT.S.C", &json!(1));
        server.run_until_idle();
        server.process.is_cut_off = true;
        server.process.send("s.a", "");
        server.run();
        server.process.sync(&server.sim);
        assert_eq!(server.take_deliveries("in.pull."), []);
        assert_eq!(fail_over(server).pull("C", 1), [(1, 1)], "{config}");
    }
}

#[test]
fn the_successor_ends_long_pull_requests() {
    let mut server = Server::replicated();
    server.consumer("C", &json!({}));
    let request = json!({"batch": 1, "expires": 30 * SECOND, "idle_heartbeat": 15 * SECOND});
    for _ in 0..50 {
        server.request("CONSUMER.MSG.NEXT.S.C", &request);
        server.publish(["s.a"]);
    }
    let waiting = server.request("CONSUMER.MSG.NEXT.S.C", &request);
    server.run_until_idle();
    let mut server = fail_over(server);
    let sent = server.take_sent("in.pull.");
    assert!(sent.len() <= 10, "the subjects of ended requests accumulate: {}", sent.len());
    let status = sent.iter().find(|sent| sent.subject == format!("in.pull.{waiting}")).unwrap();
    assert!(status.body.contains("409 Leadership Change"));
    // The client may have pulled again with the same inbox, and that request may be lost too.
    assert_eq!(fail_over(server).take_sent("in.pull."), sent);
}

/// A new leader that has yet to load most of its consumers, the last of which are the durable `Y`
/// and the ordered `Z`.
fn loading_leader() -> Server {
    let mut server = Server::replicated();
    for name in ["A", "B", "C", "D", "E", "F", "Y"] {
        server.consumer(name, &json!({}));
    }
    let config = json!({"name": "Z", "ack_policy": "none", "mem_storage": true, "num_replicas": 1});
    server.call("CONSUMER.CREATE.S.Z", &json!({"stream_name": "S", "config": config}));
    server.publish(["s.a"]);
    server.process.jetstream.core.visits_max = 1;
    server.process.reload(0);
    assert_eq!(server.process.jetstream.streams[0].consumers.slot_of("Y"), None);
    server
}

#[test]
fn a_leader_that_loads_knows_all_its_consumers() {
    let mut server = loading_leader();
    let Stream { consumers, log, .. } = &server.process.jetstream.streams[0];
    assert_eq!(consumers.visible(log), 8);
    assert_eq!(
        ["A", "Y", "missing"].map(|name| consumers.contains(log, name)),
        [true, true, false]
    );
    let filters = server.process.bus.subscriptions.iter().flatten();
    let pull = b"$JS.API.CONSUMER.MSG.NEXT.S.Y";
    assert_eq!(filters.filter(|(filter, _)| subject::matches(filter, pull)).count(), 1);
    server.request("CONSUMER.MSG.NEXT.S.missing", &json!(1));
    server.request("CONSUMER.MSG.NEXT.S.Y", &json!(1));
    server.run_until_idle();
    let sent = server.take_sent("in.pull.");
    assert_eq!(sent.iter().filter_map(Sent::delivery).collect::<Vec<_>>(), [(1, 1)]);
    assert_eq!(sent.iter().filter(|sent| sent.body.starts_with("NATS/1.0 503")).count(), 1);
}

#[test]
fn a_leader_that_steps_down_while_it_loads_ends_the_queued_pulls() {
    for (consumer, status) in [
        ("Y", "409 Leadership Change"),
        ("Z", "408 Request Timeout\r\nNats-Pending-Messages: 7\r\n"),
    ] {
        let mut server = loading_leader();
        server.request(&format!("CONSUMER.MSG.NEXT.S.{consumer}"), &json!(7));
        let Process { jetstream, bus, .. } = &mut server.process;
        jetstream.stop(jetstream.streams[0].group, Stop::LeadershipChange, bus);
        let sent = server.take_sent("in.pull.");
        assert!(sent.len() == 1 && sent[0].body.contains(status), "{consumer}: {sent:?}");
    }
}

/// A stream with an ordered consumer, and its request for 7 messages and 5,000 bytes.
fn ordered_reader() -> Server {
    let mut server = Server::replicated();
    let config = json!({"name": "R", "ack_policy": "none", "mem_storage": true, "num_replicas": 1});
    server.call("CONSUMER.CREATE.S.R", &json!({"stream_name": "S", "config": config}));
    let request = json!({"batch": 7, "max_bytes": 5000, "expires": 30 * SECOND, "idle_heartbeat": 5 * SECOND});
    server.request("CONSUMER.MSG.NEXT.S.R", &request);
    server.run_until_idle();
    server
}

fn assert_expired(server: &mut Server, messages: u64) -> String {
    let sent = server.take_sent("in.pull.");
    let status = format!("408 Request Timeout\r\nNats-Pending-Messages: {messages}\r\n");
    assert!(sent.len() == 1 && sent[0].body.contains(&status), "{sent:?}");
    sent[0].body.clone()
}

#[test]
fn an_ordered_reader_sees_a_leader_change_as_the_expiry_of_its_request() {
    for reason in [Stop::LeadershipChange, Stop::Shutdown] {
        let mut server = ordered_reader();
        server.publish(["s.a"; 2]);
        assert_eq!(server.take_deliveries("in.pull.").len(), 2);
        let Process { jetstream, bus, .. } = &mut server.process;
        jetstream.stop(jetstream.streams[0].group, reason, bus);
        assert_expired(&mut server, 5);
    }
    let mut server = fail_over(ordered_reader());
    assert!(assert_expired(&mut server, 7).contains("Nats-Pending-Bytes: 5000\r\n"));
}

#[test]
fn a_watcher_that_is_created_under_load_continues() {
    let mut server = Server::replicated();
    server.process.jetstream.core.health = Health::Congested;
    watch(&mut server);
    assert_eq!(fail_over(server).take_sent("in.watch").len(), 1);
}

#[test]
fn a_watcher_writes_nothing_to_a_failed_disk() {
    let sim = SimWorld::with(SimOptions::default());
    let mut server = Server { process: Process::start_clustered(&sim), sim };
    server.configure("CREATE", &json!({}));
    watch(&mut server);
    let error = ringmesh_storage::Error::Corruption {
        path: "wal".into(),
        offset: 0,
        reason: String::new(),
    };
    server.process.jetstream.set_health(Health::Failed(error), &mut server.process.bus);
    let deletion = server.request("CONSUMER.DELETE.S.W", &Value::Null);
    server.process.confirm_barriers();
    assert!(!server.process.jetstream.streams[0].messages.has_uncommitted());
    assert_eq!(server.response(deletion).unwrap()["success"], true);
}
