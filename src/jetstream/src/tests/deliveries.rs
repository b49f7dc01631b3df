//! A delivery waits until its leader is confirmed and, if it is counted, until it is recorded.

use ringmesh_base::ids::AccountId;

use super::*;
use crate::quotas::Resource;
use crate::streams::Stop;

fn stop(server: &mut Server) {
    let Process { jetstream, bus, .. } = &mut server.process;
    jetstream.stop(jetstream.streams[0].group, Stop::LeadershipChange, bus);
}

#[test]
fn a_deposed_leader_redelivers_nothing() {
    for config in [json!({"deliver_subject": "in.pull.push"}), json!({})] {
        let mut server = Server::replicated();
        server.consumer("C", &config);
        server.request("CONSUMER.MSG.NEXT.S.C", &json!({"batch": 100}));
        server.publish(["s.a"; 2]);
        assert_eq!(server.take_deliveries("in.pull."), [(1, 1), (2, 1)]);
        server.process.is_cut_off = true;
        server.sim.advance(Duration::from_secs(31));
        server.run();
        stop(&mut server);
        assert_eq!(server.take_deliveries("in.pull."), []);
    }
}

#[test]
fn any_response_without_a_change_waits_for_a_quorum() {
    let mut server = Server::replicated();
    server.process.is_cut_off = true;
    server.process.send_with(b"s.a", "NATS/1.0\r\nNats-Expected-Stream: OTHER\r\n\r\n", "");
    let rejected = server.process.last_request();
    server.run();
    assert_eq!(server.response(rejected), None);
    server.process.is_cut_off = false;
    server.process.confirm_barriers();
    assert_eq!(server.response(rejected).unwrap()["error"]["err_code"], 10060);
}

#[test]
fn a_first_delivery_needs_a_quorum_but_no_commit() {
    for ack_policy in ["explicit", "none"] {
        let mut server = Server::replicated();
        server.consumer("C", &json!({"deliver_subject": "to", "ack_policy": ack_policy}));
        server.publish(["s.a"]);
        // The turn of the commit ends.
        server.turn();
        server.process.is_cut_off = true;
        server.process.bus.add_interest("to");
        server.run();
        assert_eq!(server.take_sent("to"), []);
        server.process.is_cut_off = false;
        server.process.confirm_barriers();
        assert_eq!(server.take_deliveries("to"), [(1, 1)]);
    }
}

#[test]
fn the_delivery_of_a_new_message_shares_its_log_entry() {
    let mut server = Server::replicated();
    server.consumer("C", &json!({"deliver_subject": "in.push", "max_deliver": 1}));
    let before = server.process.jetstream.streams[0].messages.applied();
    server.publish(["s.a"]);
    assert_eq!(server.take_deliveries("in.push"), [(1, 1)]);
    assert_eq!(server.process.jetstream.streams[0].messages.applied(), before + 1);
}

#[test]
fn a_confirmation_from_before_a_pause_is_repeated() {
    let mut server = Server::replicated();
    server.consumer("C", &json!({}));
    server.publish(["s.a"]);
    server.process.is_cut_off = true;
    server.request("CONSUMER.MSG.NEXT.S.C", &json!(1));
    server.sim.advance(Duration::from_secs(9));
    server.turn();
    server.process.is_cut_off = false;
    server.process.confirm_barriers();
    assert_eq!(server.take_sent("in.pull."), []);
    // However slow the link, there is no third round.
    server.sim.advance(Duration::from_secs(9));
    server.turn();
    assert_eq!(server.take_deliveries("in.pull."), [(1, 1)]);
}

#[test]
fn counted_deliveries_wait_for_their_record() {
    let mut server = Server::new(&json!({}));
    server.consumer("ONCE", &json!({"max_deliver": 1}));
    server.consumer("C", &json!({}));
    server.publish(["s.a"]);
    server.request("CONSUMER.MSG.NEXT.S.ONCE", &json!(1));
    assert_eq!(server.take_sent("in.pull."), []);
    server.request("CONSUMER.MSG.NEXT.S.C", &json!(1));
    assert_eq!(server.take_deliveries("in.pull."), [(1, 1)], "other consumers do not wait");
    server.run_until_idle();
    assert_eq!(server.take_deliveries("in.pull."), [(1, 1)]);

    server.ack("C", 1, "-NAK");
    server.request("CONSUMER.MSG.NEXT.S.C", &json!(1));
    assert_eq!(server.take_sent("in.pull."), []);
    server.run_until_idle();
    assert_eq!(server.take_deliveries("in.pull."), [(1, 2)]);
}

#[test]
fn an_acknowledgement_is_confirmed_after_a_held_redelivery() {
    let mut server = Server::replicated();
    server.consumer("C", &json!({"deliver_subject": "in.push"}));
    server.publish(["s.a"]);
    server.process.is_cut_off = true;
    server.sim.advance(Duration::from_secs(31));
    server.run();
    server.ack("C", 1, "+ACK");
    server.sim.advance(Duration::from_secs(1));
    server.run();
    server.process.bus.sent.clear();
    server.process.is_cut_off = false;
    server.run_until_idle();
    let sent: Vec<_> = server.process.bus.sent.iter().map(Sent::delivery).collect();
    assert_eq!(sent, [Some((1, 2)), None]);
}

#[test]
fn a_status_follows_the_deliveries_of_its_request() {
    let mut server = Server::replicated();
    server.consumer("C", &json!({}));
    server.publish(["s.a"; 2]);
    server.request("CONSUMER.MSG.NEXT.S.C", &json!({"batch": 5, "no_wait": true}));
    server.run_until_idle();
    let sent: Vec<_> = server.take_sent("in.pull.").iter().map(Sent::delivery).collect();
    assert_eq!(sent, [Some((1, 1)), Some((2, 1)), None]);
}

#[test]
fn a_request_whose_deliveries_are_dropped_learns_of_the_leader_change() {
    for batch in [1, 2] {
        let mut server = Server::replicated();
        server.consumer("C", &json!({}));
        server.publish(["s.a"]);
        server.request("CONSUMER.MSG.NEXT.S.C", &json!(batch));
        stop(&mut server);
        let sent = server.take_sent("in.pull.");
        assert!(sent.len() == 1 && sent[0].body.contains("409 Leadership Change"), "{sent:?}");
    }
}

#[test]
fn an_abandoned_request_takes_no_message() {
    let mut server = Server::replicated();
    server.consumer("C", &json!({}));
    let abandoned = server.request("CONSUMER.MSG.NEXT.S.C", &json!(1));
    server.process.bus.remove_interest(&format!("in.pull.{abandoned}"));
    server.publish(["s.a"]);
    assert_eq!(server.take_sent("in.pull."), []);
    assert_eq!(server.pull("C", 1), [(1, 1)]);
}

#[test]
fn held_deliveries_are_bounded_and_shared() {
    let mut server = Server::replicated();
    for name in ["A", "B", "C"] {
        server.consumer(name, &json!({}));
    }
    for _ in 0..100 {
        server.process.send("s.a", &"x".repeat(50_000));
    }
    server.run_until_idle();
    server.process.is_cut_off = true;
    let mut held = vec![0];
    for name in ["A", "B", "C"] {
        server.request(&format!("CONSUMER.MSG.NEXT.S.{name}"), &json!(100));
        server.run();
        let quotas = &server.process.jetstream.core.quotas;
        held.push(quotas.used(AccountId::GLOBAL, Resource::HeldDeliveryBytes));
    }
    let is_share = |pair: &[usize]| (1_000_000..2_200_000).contains(&(pair[1] - pair[0]));
    assert!(held.windows(2).all(is_share), "{held:?}");
    server.process.is_cut_off = false;
    server.run_until_idle();
    assert_eq!(server.take_deliveries("in.pull.").len(), 300);
}

#[test]
fn a_slow_subscriber_gets_one_held_delivery_at_a_time() {
    let mut server = Server::replicated();
    server.consumer("C", &json!({"deliver_subject": "in.push"}));
    server.process.bus.is_slow = true;
    server.publish(["s.a"]);
    server.publish(["s.a"; 10]);
    server.advance(SECOND / 100);
    assert_eq!(server.take_deliveries("in.push"), [(1, 1), (2, 1)]);
    server.process.bus.is_slow = false;
    server.advance(SECOND / 100);
    assert_eq!(server.take_deliveries("in.push").len(), 9);
}

#[test]
fn the_creation_of_a_push_consumer_is_confirmed_before_its_first_delivery() {
    for mut server in [Server::new(&json!({})), Server::replicated()] {
        server.publish(["s.a"; 3]);
        server.consumer("C", &json!({"deliver_subject": "in.push"}));
        let sent: Vec<_> = server.process.bus.sent.iter().map(Sent::delivery).collect();
        assert_eq!(sent, [None, Some((1, 1)), Some((2, 1)), Some((3, 1))]);
    }
}
