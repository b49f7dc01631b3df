//! Steps of the wall clock: dates follow them, and intervals do not.

use ringmesh_ring::Ring;

use super::*;
use crate::json::Stamp;

const MINUTE: u64 = 60 * SECOND;
const HOUR: u64 = 60 * MINUTE;

impl Server {
    fn step_clock(&mut self, hours: i64) {
        self.sim.step_wall_clock(self.process.ring.ip(), hours * 3_600_000);
        self.finish_expiry();
    }

    /// Lets expiry read what it needs from the disk.
    fn finish_expiry(&mut self) {
        (0..4).for_each(|_| self.advance(SECOND / 100));
    }

    /// Restarts, with a step of the clock while the server is down.
    fn restart_stepped(self, hours: i64) -> Self {
        self.sim.step_wall_clock(self.process.ring.ip(), hours * 3_600_000);
        let mut server = self.restart();
        server.advance(SECOND / 100);
        server
    }

    fn date(&self) -> u64 {
        self.process.ring.clocks().wall.unix_nanos()
    }

    fn last_time(&self) -> u64 {
        self.process.jetstream.streams[0].messages.last_time().unix_nanos()
    }
}

#[test]
fn timestamps_follow_a_step_in_either_direction() {
    for hours in [5, -5] {
        let mut server = Server::new(&json!({}));
        server.publish(["s.a"]);
        server.step_clock(hours);
        server.publish(["s.a"]);
        assert!(server.last_time().abs_diff(server.date()) < SECOND);
        let start = Stamp::from_unix_nanos(server.date() - MINUTE);
        server.consumer("C", &json!({"deliver_policy": "by_start_time", "opt_start_time": start}));
        let expected: &[_] = if hours > 0 { &[(2, 1)] } else { &[(1, 1), (2, 1)] };
        assert_eq!(server.pull("C", 9), expected);
    }
}

#[test]
fn a_small_step_back_keeps_timestamps_in_order() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.a"]);
    let first = server.last_time();
    server.sim.step_wall_clock(server.process.ring.ip(), -500);
    server.run_until_idle();
    server.publish(["s.a"]);
    assert_eq!(server.last_time(), first);
}

#[test]
fn max_age_follows_a_step_in_either_direction() {
    let mut server = Server::new(&json!({"max_age": HOUR}));
    server.publish(["s.a"]);
    server.step_clock(-5);
    server.advance(2 * HOUR);
    assert_eq!(server.seqs(), [1]);
    server.step_clock(5);
    assert!(server.seqs().is_empty());
}

#[test]
fn expiry_resumes_once_a_message_from_the_future_is_gone() {
    let mut server = Server::new(&json!({"max_age": HOUR}));
    server.publish(["s.a"]);
    server.step_clock(-1_000);
    server.publish(["s.a"]);
    server.advance(2 * HOUR);
    server.finish_expiry();
    server.call("STREAM.MSG.DELETE.S", &json!({"seq": 1, "no_erase": true}));
    server.advance(HOUR);
    server.finish_expiry();
    assert!(server.seqs().is_empty());
}

#[test]
fn messages_survive_a_start_with_a_clock_that_is_corrected_later() {
    let mut server = Server::new(&json!({"max_age": HOUR})).restart_stepped(-720);
    server.step_clock(720);
    server.publish(["s.a"]);
    assert_eq!(server.restart_stepped(0).seqs(), [1]);
}

#[test]
fn a_step_does_not_move_the_ack_wait() {
    for hours in [5, -5] {
        let mut server = Server::new(&json!({}));
        server.publish(["s.a"]);
        server.consumer("C", &json!({"ack_wait": MINUTE}));
        assert_eq!(server.pull("C", 1), [(1, 1)]);
        server.step_clock(hours);
        server.advance(MINUTE / 2);
        assert_eq!(server.pull("C", 1), []);
        server.advance(MINUTE / 2);
        assert_eq!(server.pull("C", 1), [(1, 2)]);
    }
}

#[test]
fn persisted_waits_are_bounded_by_their_length() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.a", "s.a"]);
    server.consumer("C", &json!({"ack_wait": MINUTE}));
    assert_eq!(server.pull("C", 2), [(1, 1), (2, 1)]);
    server.ack("C", 2, "-NAK 2m");
    server.run_until_idle();
    let mut server = server.restart_stepped(-5);
    assert_eq!(server.pull("C", 2), []);
    server.advance(MINUTE);
    assert_eq!(server.pull("C", 2), [(1, 2)]);
    server.ack("C", 1, "+ACK");
    server.advance(MINUTE);
    assert_eq!(server.pull("C", 2), [(2, 2)]);
}

#[test]
fn a_pause_ends_with_a_step_past_its_date() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.a"]);
    server.consumer("C", &json!({"pause_until": Stamp::from_unix_nanos(server.date() + HOUR)}));
    server.request("CONSUMER.MSG.NEXT.S.C", &json!({"batch": 1}));
    server.step_clock(-5);
    server.advance(2 * HOUR);
    assert!(server.take_sent("in.pull.").is_empty());
    server.step_clock(5);
    (0..8).for_each(|_| drop(server.run_until_idle()));
    assert_eq!(server.take_sent("in.pull.")[0].delivery(), Some((1, 1)));
}
