//! Deliveries resume although a subscriber, a request or a response has disappeared.

use super::*;

/// A consumer that waits for the response to a flow control request, and the subject for that.
fn stalled_consumer() -> (Server, String) {
    let mut server = Server::new(&json!({"storage": "memory"}));
    server.process.bus.add_interest("to.old");
    server.consumer("C", &flow_controlled("to.old"));
    server.publish(["s.a"; 3]);
    let sent = server.take_sent("to.old");
    assert_eq!(sent.iter().filter_map(Sent::delivery).count(), 2);
    (server, sent.last().unwrap().reply.clone())
}

fn flow_controlled(to: &str) -> Value {
    json!({"deliver_subject": to, "ack_policy": "flow_control", "max_ack_pending": 2})
}

#[test]
fn heartbeats_repeat_a_lost_flow_control_request() {
    let (mut server, subject) = stalled_consumer();
    server.advance(2 * SECOND);
    let heartbeat = server.take_sent("to.old").remove(0).body;
    assert!(heartbeat.contains(&format!("Nats-Consumer-Stalled: {subject}\r\n")), "{heartbeat}");
}

#[test]
fn a_reset_consumer_requests_flow_control_again() {
    let (mut server, subject) = stalled_consumer();
    server.call("CONSUMER.RESET.S.C", &Value::Null);
    let reply = server.take_sent("to.old").pop().unwrap().reply;
    assert!(reply.starts_with("$JS.FC.") && reply != subject, "{reply}");
}

#[test]
fn a_sourcing_consumer_is_taken_over_only_from_a_silent_subscriber() {
    let mut server = Server::new(&json!({"retention": "workqueue"}));
    let request = |server: &mut Server, to: &str| {
        server.process.bus.add_interest(to);
        let config = json!({
            "name": "JS_SRC_x", "deliver_subject": to, "direct": true, "sourcing": true,
            "flow_control": true, "idle_heartbeat": SECOND,
        });
        let body = json!({"stream_name": "S", "config": config});
        server.process.send("$JS.API.CONSUMER.CREATE.S", &body.to_string());
        server.run_until_idle();
        let response = server.take_sent("in.answer.").pop().unwrap().body;
        !response.contains("error")
    };
    assert!(request(&mut server, "to.old") && !request(&mut server, "to.new"));
    let probe = server.take_sent("to.old").pop().unwrap().reply;
    server.process.send(&probe, "");
    server.advance(3 * SECOND);
    assert!(!request(&mut server, "to.new"), "the subscriber has responded");
    server.advance(3 * SECOND);
    assert!(request(&mut server, "to.new"));
}

#[test]
fn abandoned_pull_requests_do_not_count_towards_max_waiting() {
    let mut server = Server::new(&json!({}));
    server.consumer("C", &json!({"max_waiting": 1}));
    let abandoned = server.request("CONSUMER.MSG.NEXT.S.C", &json!(1));
    server.request("CONSUMER.MSG.NEXT.S.C", &json!(1));
    assert!(server.take_sent("in.pull.")[0].body.contains("409 Exceeded MaxWaiting"));
    server.process.bus.remove_interest(&format!("in.pull.{abandoned}"));
    server.request("CONSUMER.MSG.NEXT.S.C", &json!(1));
    server.publish(["s.a"]);
    assert_eq!(server.take_sent("in.pull.")[0].delivery(), Some((1, 1)));
}

#[test]
fn a_pull_request_ends_with_its_last_byte() {
    let mut server = Server::new(&json!({}));
    server.consumer("C", &json!({"ack_policy": "none"}));
    server.publish(["s.a"; 2]);
    server.request("CONSUMER.MSG.NEXT.S.C", &json!(1));
    server.run_until_idle();
    let size = server.take_sent("in.pull.")[0].reply.len() - "@".len() + "x".len();
    server.request("CONSUMER.MSG.NEXT.S.C", &json!({"batch": 9, "max_bytes": size}));
    server.publish(["s.a"]);
    assert_eq!(server.take_sent("in.pull.").len(), 1, "a message, and no status");
}

#[test]
fn rare_heartbeats_do_not_delay_the_acknowledgement_of_a_burst() {
    let mut server = Server::new(&json!({"storage": "memory"}));
    server.process.bus.add_interest("to.far");
    let mut config = flow_controlled("to.far");
    config["idle_heartbeat"] = json!(60 * SECOND);
    server.consumer("C", &config);
    server.advance(30 * SECOND);
    assert!(server.take_sent("to.far").is_empty());
    server.publish(["s.a"]);
    server.advance(2 * SECOND);
    assert!(server.take_sent("to.far").pop().unwrap().reply.starts_with("$JS.FC."));
    server.advance(30 * SECOND);
    assert!(server.take_sent("to.far").is_empty());
}
