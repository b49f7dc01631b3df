//! However often its deadline changes, an owner has one timer.

use super::*;

fn timers(server: &Server) -> usize {
    server.process.jetstream.core.timers.len()
}

fn expire_pulls(count: usize) {
    let mut server = Server::new(&json!({"storage": "memory"}));
    server.consumer("C", &json!({"inactive_threshold": 3600 * SECOND}));
    let mut work = Vec::new();
    for _ in 0..count {
        server.request("CONSUMER.MSG.NEXT.S.C", &json!({"expires": SECOND / 100}));
        work.push(server.take_visits());
        server.advance(SECOND / 50);
        assert_eq!(server.take_sent("in.pull.").len(), 1);
        assert_eq!(timers(&server), 1);
    }
    assert_eq!(work[1], work[count - 1]);
    server.call("CONSUMER.DELETE.S.C", &Value::Null);
    assert_eq!(timers(&server), 0);
}

#[test]
fn expired_pull_requests_leave_no_timers() {
    expire_pulls(200);
}

#[test]
fn naks_with_decreasing_delays_move_one_timer() {
    let mut server = Server::new(&json!({"storage": "memory"}));
    server.consumer("C", &json!({"ack_wait": 3600 * SECOND}));
    server.publish(["s.a"]);
    assert_eq!(server.pull("C", 1), [(1, 1)]);
    for seconds in (1..200).rev() {
        server.ack("C", 1, &format!("-NAK {seconds}s"));
        assert_eq!(timers(&server), 1);
    }
    server.advance(2 * SECOND);
    assert_eq!(server.pull("C", 1), [(1, 2)]);
    server.request("STREAM.DELETE.S", &Value::Null);
    assert_eq!(timers(&server), 0);
}

#[test]
#[ignore = "creates 100,000 pull requests"]
fn nightly_a_hundred_thousand_expired_pull_requests_leave_no_timers() {
    expire_pulls(100_000);
}
