//! An ordered consumer without acknowledgements waits for no quorum, and seldom causes a write.

use super::*;
use crate::consumer::Announcement;

/// A replicated stream with two messages, and such a consumer `C` that has delivered nothing.
fn start(mut config: Value) -> Server {
    let mut server = Server::replicated();
    server.publish(["s.a", "s.b"]);
    (config["ack_policy"], config["max_deliver"]) = (json!("none"), json!(1));
    (config["mem_storage"], config["num_replicas"]) = (json!(true), json!(1));
    server.call("CONSUMER.CREATE.S.C", &json!({"stream_name": "S", "config": config}));
    server
}

/// Like [`start`], once the consumer has delivered both messages.
fn caught_up() -> Server {
    let mut server = start(json!({"deliver_subject": "to"}));
    server.process.bus.add_interest("to");
    server.run_until_idle();
    assert_eq!(server.take_deliveries("to"), [(1, 1), (2, 1)]);
    server
}

#[test]
fn a_reader_gets_committed_messages_without_a_quorum_or_a_write() {
    for config in [json!({}), json!({"deliver_subject": "to"})] {
        let mut server = start(config.clone());
        let read = |server: &mut Server| {
            server.process.bus.add_interest("to");
            server.request("CONSUMER.MSG.NEXT.S.C", &json!(2));
            server.run();
            [server.take_deliveries("in.pull."), server.take_deliveries("to")].concat()
        };
        // A new leader must know the size of the largest pull request.
        server.request("CONSUMER.MSG.NEXT.S.C", &json!({"batch": 2, "max_bytes": 1}));
        server.run_until_idle();
        let logged_bytes = server.process.logged_bytes;
        server.process.is_cut_off = true;
        assert_eq!(read(&mut server), [(1, 1), (2, 1)], "{config}");
        assert_eq!(server.process.logged_bytes, logged_bytes, "{config}");
        server.process.send("s.a", "");
        assert_eq!(read(&mut server), [], "{config}");
        server.process.is_cut_off = false;
        assert_eq!(read(&mut server), [(3, 1)], "{config}");
    }
}

#[test]
fn a_successor_repeats_only_the_deliveries_that_had_no_occasion_to_be_recorded() {
    type Occasion = fn(&mut Server);
    type Deliveries = &'static [(u64, u32)];
    let cases: [(&str, Occasion, Deliveries); 4] = [
        ("none", |server| server.advance(SECOND / 2), &[(1, 1), (2, 1)]),
        ("time", |server| server.advance(SECOND), &[]),
        ("another write", |server| drop(server.consumer("D", &json!({}))), &[]),
        (
            "a hand-over",
            |server| {
                let Process { jetstream, bus, .. } = &mut server.process;
                jetstream.drain(jetstream.streams[0].group, bus);
            },
            &[],
        ),
    ];
    for (name, occasion, repeated) in cases {
        let mut server = caught_up();
        occasion(&mut server);
        server.run_until_idle();
        let mut server = failover::fail_over(server);
        server.process.bus.add_interest("to");
        server.run_until_idle();
        assert_eq!(server.take_deliveries("to"), repeated, "{name}");
    }
}

#[test]
fn a_successor_that_numbers_the_deliveries_differently_shows_a_gap() {
    let mut server = failover::fail_over(caught_up());
    server.call("STREAM.MSG.DELETE.S", &json!({"seq": 2, "no_erase": true}));
    server.publish(["s.b"]);
    server.process.bus.add_interest("to");
    server.run_until_idle();
    let info = server.call("CONSUMER.INFO.S.C", &Value::Null);
    assert_eq!(info["delivered"]["stream_seq"], 3);
    assert_ne!(info["delivered"]["consumer_seq"], 2, "the client has had two other deliveries");
}

#[test]
fn a_watcher_is_not_left_waiting_for_an_uncommitted_message() {
    let mut server = start(json!({"deliver_subject": "to"}));
    // Otherwise the consumer's first round would wait behind the PubAck.
    server.process.jetstream.streams[0].consumers[0].announcement = Announcement::Sent;
    server.process.is_cut_off = true;
    server.process.send("s.c", "");
    server.process.bus.add_interest("to");
    server.run();
    assert_eq!(server.take_deliveries("to"), [(1, 1)]);
    server.process.is_cut_off = false;
    server.run_until_idle();
    assert_eq!(server.take_deliveries("to"), [(2, 1), (3, 1)]);
}

#[test]
fn a_watcher_gets_each_value_of_a_key_that_changes_during_a_commit() {
    let mut server = caught_up();
    server.configure("UPDATE", &json!({"num_replicas": 3, "max_msgs_per_subject": 1}));
    server.process.is_cut_off = true;
    for _ in 0..3 {
        server.process.send("s.a", "");
        server.run();
    }
    assert_eq!(server.take_deliveries("to"), []);
    server.process.is_cut_off = false;
    server.run_until_idle();
    assert_eq!(server.take_deliveries("to"), [(3, 1), (4, 1), (5, 1)]);
}
