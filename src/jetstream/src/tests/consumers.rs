//! Which consumers a message reaches, and what that costs.

use ringmesh_ring::Time;

use super::*;

#[test]
fn the_cost_of_a_message_does_not_depend_on_other_consumers() {
    for retention in ["limits", "interest", "workqueue"] {
        let cost = |consumers: usize| {
            let mut server = Server::new(&json!({"retention": retention, "storage": "memory"}));
            for number in 0..consumers {
                server.consumer(
                    &format!("C{number}"),
                    &json!({"filter_subject": format!("s.{number}.*")}),
                );
            }
            let last = consumers - 1;
            server.process.send(&format!("s.{last}.x"), "");
            server.request(&format!("CONSUMER.MSG.NEXT.S.C{last}"), &json!(1));
            server.ack(&format!("C{last}"), 1, "+ACK");
            assert_eq!(server.seqs().len(), usize::from(retention == "limits"));
            server.take_visits()
        };
        assert_eq!(cost(2), cost(100), "{retention}");
    }
}

#[test]
fn a_message_that_matches_two_filters_of_a_consumer_counts_once() {
    let mut server = Server::new(&json!({}));
    let config = json!({"filter_subjects": ["s.eu.*", "s.*.paid"]});
    server.consumer("before", &config);
    server.publish(["s.eu.paid", "s.us.paid", "s.us.new", "s.eu.new", "s.eu.paid"]);
    server.consumer("after", &config);
    server.call("STREAM.MSG.DELETE.S", &json!({"seq": 5}));
    for name in ["before", "after"] {
        assert_eq!(server.call(&format!("CONSUMER.INFO.S.{name}"), &Value::Null)["num_pending"], 3);
        assert_eq!(server.pull(name, 9), [(1, 1), (2, 1), (4, 1)]);
    }
    let covered = Server::consumer_request("C", &json!({"filter_subjects": ["s.a.*", "s.>"]}));
    assert_eq!(server.try_call("CONSUMER.CREATE.S.C", &covered)["error"]["err_code"], 10138);
}

#[test]
fn a_filter_update_changes_what_is_delivered_and_retained() {
    let mut server = Server::new(&json!({"retention": "interest"}));
    server.consumer("C", &json!({"filter_subject": "s.*"}));
    server.consumer("D", &json!({"filter_subject": "s.c"}));
    server.publish(["s.a", "s.b", "s.c"]);
    assert_eq!(server.consumer("C", &json!({"filter_subject": "s.a"}))["num_pending"], 1);
    let mut server = server.restart();
    server.publish(["s.b", "s.a"]);
    assert_eq!(server.seqs(), [1, 3, 5]);
    assert_eq!(server.pull("C", 9), [(1, 1), (5, 1)]);
}

#[test]
fn a_paused_consumer_ends_a_no_wait_request() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.a"]);
    server.consumer("C", &json!({"pause_until": "2199-01-01T00:00:00Z"}));
    server.request("CONSUMER.MSG.NEXT.S.C", &json!({"no_wait": true}));
    assert!(server.take_sent("in.pull.")[0].body.contains("404"));
}

#[test]
fn the_end_of_a_pause_is_announced_once() {
    let mut server = Server::new(&json!({}));
    let subject = "$JS.EVENT.ADVISORY.CONSUMER.PAUSE.S.C";
    server.process.bus.add_interest(subject);
    let until = crate::json::Stamp(server.process.jetstream.core.date() + Duration::from_secs(2));
    server.consumer("C", &json!({"pause_until": until}));
    (0..5).for_each(|_| server.advance(SECOND));
    let sent = server.take_sent(subject);
    let paused: Vec<_> =
        sent.iter().map(|message| message.body.contains("\"paused\":true")).collect();
    assert_eq!(paused, [true, false]);
}

#[test]
fn the_inactivity_threshold_starts_after_the_last_ack_wait() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.a"]);
    server.consumer("C", &json!({"ack_wait": 10 * SECOND, "inactive_threshold": 4 * SECOND}));
    assert_eq!(server.pull("C", 1), [(1, 1)]);
    (0..12).for_each(|_| server.advance(SECOND));
    server.call("CONSUMER.INFO.S.C", &Value::Null);
    (0..4).for_each(|_| server.advance(SECOND));
    assert_eq!(server.try_call("CONSUMER.INFO.S.C", &Value::Null)["error"]["err_code"], 10014);
}

#[test]
fn a_rollup_without_interest_still_removes_older_messages() {
    let mut server = Server::new(&json!({"retention": "interest", "allow_rollup_hdrs": true}));
    server.consumer("C", &json!({"filter_subject": "s.a"}));
    server.publish(["s.a"]);
    server.process.send_with(b"s.b", "NATS/1.0\r\nNats-Rollup: all\r\n\r\n", "");
    assert!(server.seqs().is_empty());
}

#[test]
fn a_new_subscription_wakes_only_the_consumers_that_deliver_to_it() {
    let mut server = Server::new(&json!({"storage": "memory"}));
    for number in 0..50 {
        server.consumer(&format!("C{number}"), &json!({"deliver_subject": format!("to.{number}")}));
    }
    server.publish(["s.a"]);
    server.process.bus.add_interest("other");
    assert_eq!(server.turn(), 0);
    server.process.bus.add_interest("to.7");
    server.run_until_idle();
    assert_eq!(server.take_sent("to.").len(), 1);
    // Deleted consumers and streams must leave no entry behind.
    server.call("CONSUMER.DELETE.S.C8", &Value::Null);
    server.request("STREAM.DELETE.S", &Value::Null);
    assert_eq!(server.process.jetstream.core.unbound.all().count(), 0);
}

#[test]
fn a_new_deliver_subject_receives_the_unacknowledged_messages() {
    let mut server = Server::new(&json!({}));
    server.process.bus.add_interest("to.old");
    server.consumer("C", &json!({"deliver_subject": "to.old"}));
    server.publish(["s.a", "s.a"]);
    server.process.bus.remove_interest("to.old");
    server.publish(["s.a"]);
    server.consumer("C", &json!({"deliver_subject": "to.new"}));
    server.process.bus.add_interest("to.new");
    server.run_until_idle();
    let delivered: Vec<_> = server.take_sent("to.new").iter().filter_map(Sent::delivery).collect();
    assert_eq!(delivered, [(1, 2), (2, 2), (3, 1)]);
}

#[test]
fn a_sparse_wildcard_consumer_reads_a_stream_in_linear_time() {
    let cost = |keys: usize| {
        let mut server = Server::new(&json!({"storage": "memory"}));
        server.publish((0..keys).map(|key| format!("s.{}.{key}", key % 40)));
        let config =
            json!({"filter_subject": "s.7.*", "deliver_subject": "to", "ack_policy": "none"});
        server.consumer("C", &config);
        server.process.bus.add_interest("to");
        let cost: u64 = server.run_until_idle().iter().sum();
        assert_eq!(server.take_sent("to").len(), keys / 40);
        cost
    };
    let (small, large) = (cost(2000), cost(8000));
    assert!(large < 5 * small, "{small} {large}");
}

#[test]
fn a_replicated_stream_leaves_time_for_a_repair_before_it_skips_corrupt_messages() {
    // A read from the page cache finds the corruption in the middle of a round of deliveries.
    for (replicas, cached_rate, at_once, later) in
        [(1, 0, &[(2, 1)][..], &[][..]), (3, 0, &[], &[(2, 1)]), (3, 10_000, &[], &[(2, 1)])]
    {
        let mut server = Server::cold(&("<corrupt>".to_owned() + &"x".repeat(100_000)));
        let disk = server.process.ring.disk();
        disk.set_cached_rate(cached_rate);
        for (path, _) in disk.files() {
            let at = disk.content(&path).windows(9).position(|window| window == b"<corrupt>");
            at.into_iter().for_each(|at| disk.damage(&path, at));
        }
        server.publish(["s.b"]);
        server.consumer("C", &json!({}));
        // The API of a standalone server accepts only one replica.
        let jetstream = &mut server.process.jetstream;
        let (stream, core) = (&mut jetstream.streams[0], &mut jetstream.core);
        stream.log.release_bytes(core);
        stream.log.config.num_replicas = replicas;
        stream.log.charge_bytes(core);
        assert_eq!(server.pull("C", 2), at_once, "{replicas} replicas");
        server.advance(SECOND / 10);
        assert_eq!(server.pull("C", 2), later, "{replicas} replicas");
    }
}

#[test]
fn a_search_across_a_long_gap_pauses_and_resumes() {
    let mut server = Server::new(&json!({"storage": "memory"}));
    server.publish((0..2000).map(|key| format!("s.a.{key}")));
    server.consumer("C", &json!({"filter_subject": "s.a.*", "deliver_policy": "new"}));
    server.publish(std::iter::repeat_n("s.b", 9000).chain(["s.a.0"]));
    assert_eq!(server.pull("C", 9), [(11_001, 1)]);
}

#[test]
fn messages_longer_than_a_segment_survive_a_restart() {
    let mut server = Server::new(&json!({}));
    let lengths = [1_500_000, 10, 2_500_000];
    for length in lengths {
        server.process.send("s.a", &"x".repeat(length));
        server.run_until_idle();
        server = server.restart();
    }
    server.process.send("s.a", &"x".repeat(1_200_000));
    server.publish(["s.a"]);
    let server = server.restart();
    let found: Vec<_> = (1..=5).map(|seq| server.process.payload(0, seq).len()).collect();
    assert_eq!(found, [1_500_000, 10, 2_500_000, 1_200_000, 1]);
}

#[test]
fn a_delete_marker_at_startup_does_not_move_consumers() {
    let config = json!({"allow_msg_ttl": true, "subject_delete_marker_ttl": SECOND});
    let mut server = Server::new(&config);
    server.consumer("C", &json!({}));
    server.process.send_with(b"s.expiring", "NATS/1.0\r\nNats-TTL: 1s\r\n\r\n", "");
    server.publish(["s.a", "s.b"]);
    server.sim.advance(Duration::from_secs(2));
    let mut server = server.restart();
    assert_eq!(server.pull("C", 9), [(2, 1), (3, 1), (4, 1)]);
}

#[test]
fn an_acknowledgement_without_a_recorded_delivery_is_not_confirmed() {
    let mut server = Server::new(&json!({}));
    server.consumer("C", &json!({}));
    server.publish(["s.a"]);
    for body in ["+ACK", "+TERM"] {
        server.ack("C", 1, body);
        server.run_until_idle();
        assert_eq!(server.response(server.process.last_request()), None, "{body}");
    }
    assert_eq!(server.pull("C", 1), [(1, 1)]);
}

#[test]
fn a_pull_from_another_cluster_needs_interest_only_after_a_grace_period() {
    use ringmesh_base::ids::AccountId;

    use crate::consumer::pull::{Pull, PullRequest};
    let mut server = Server::new(&json!({}));
    let Process { jetstream, bus, .. } = &mut server.process;
    for (inbox, seconds, has_interest) in [("gone", 1, true), ("gone", 3, false), ("in.1", 3, true)]
    {
        let reply = format!("_GR_.aaaaaa.bbbbbb.{inbox}");
        let pull = Pull::new(PullRequest::default(), reply.as_bytes(), Time::ZERO);
        let now = Time::ZERO + Duration::from_secs(seconds);
        let found =
            jetstream.operate(None, bus, |_, bus| pull.has_interest(bus, AccountId::GLOBAL, now));
        assert_eq!(found, has_interest, "{inbox} {seconds}");
    }
}
