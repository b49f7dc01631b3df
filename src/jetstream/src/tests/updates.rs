//! What changes to a stream or a consumer do to existing messages and state.

use super::*;

#[test]
fn lower_limits_remove_messages_only_with_discard_old() {
    for limit in ["max_msgs", "max_bytes"] {
        for (discard, kept) in [("new", 3), ("old", usize::from(limit == "max_msgs"))] {
            let mut server = Server::new(&json!({"discard": discard}));
            server.publish(["s.a"; 3]);
            server.configure("UPDATE", &json!({"discard": discard, limit: 1}));
            let mut server = server.restart();
            server.run_until_idle();
            assert_eq!(server.seqs().len(), kept, "{limit} {discard}");
        }
    }
}

#[test]
fn a_change_to_interest_retention_removes_acknowledged_messages() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.a", "s.a", "s.a", "s.b"]);
    for name in ["C", "D"] {
        server.consumer(name, &json!({"filter_subject": "s.a"}));
        server.pull(name, 3);
        server.ack(name, 1, "+ACK");
    }
    server.ack("C", 2, "+ACK");
    server.configure("UPDATE", &json!({"retention": "interest"}));
    assert_eq!(server.seqs(), [2, 3, 4]);
}

#[test]
fn a_reset_releases_the_messages_that_it_skips() {
    let mut server = Server::new(&json!({"retention": "interest"}));
    server.consumer("C", &json!({}));
    server.consumer("D", &json!({"filter_subject": "s.b"}));
    server.publish(["s.a", "s.b", "s.a"]);
    server.call("CONSUMER.RESET.S.C", &json!({"seq": 3}));
    assert_eq!(server.seqs(), [2, 3]);
}

#[test]
fn a_durable_consumer_survives_once_its_inactive_threshold_is_removed() {
    let mut server = Server::new(&json!({}));
    server.consumer("C", &json!({"inactive_threshold": SECOND}));
    server.consumer("C", &json!({}));
    server.advance(10 * SECOND);
    server.call("CONSUMER.INFO.S.C", &Value::Null);
}

#[test]
fn the_removal_of_an_unacknowledged_message_is_reported_unless_it_is_purged() {
    const ADVISORY: &str = "$JS.EVENT.ADVISORY.CONSUMER.MSG_TERMINATED.S.C";
    let mut server = Server::new(&json!({"max_msgs": 4}));
    server.process.bus.add_interest(ADVISORY);
    server.consumer("C", &json!({}));
    server.publish(["s.a", "s.a", "s.a", "s.b"]);
    server.pull("C", 4);
    server.ack("C", 1, "+ACK");
    server.publish(["s.a", "s.a"]);
    server.call("STREAM.MSG.DELETE.S", &json!({"seq": 3, "no_erase": true}));
    server.call("STREAM.PURGE.S", &json!({"filter": "s.b"}));
    let seq = |sent: Sent| serde_json::from_str::<Value>(&sent.body).unwrap()["stream_seq"].clone();
    assert_eq!(server.take_sent(ADVISORY).into_iter().map(seq).collect::<Vec<_>>(), [2, 3]);
}

#[test]
fn a_consumer_that_is_created_paused_says_so() {
    const ADVISORY: &str = "$JS.EVENT.ADVISORY.CONSUMER.PAUSE.S.C";
    let mut server = Server::new(&json!({}));
    server.process.bus.add_interest(ADVISORY);
    server.consumer("C", &json!({"pause_until": "2199-01-01T00:00:00Z"}));
    assert!(server.take_sent(ADVISORY)[0].body.contains(r#""paused":true"#));
}

#[test]
fn a_cumulative_acknowledgement_covers_messages_that_reached_max_deliver() {
    for body in ["+ACK", "+TERM"] {
        let mut server = Server::new(&json!({"retention": "interest"}));
        server.consumer("C", &json!({"ack_policy": "all", "max_deliver": 1, "ack_wait": SECOND}));
        server.publish(["s.a"; 4]);
        server.pull("C", 1);
        server.advance(2 * SECOND);
        server.pull("C", 3);
        server.ack("C", 3, body);
        assert_eq!(server.call("CONSUMER.INFO.S.C", &Value::Null)["ack_floor"]["stream_seq"], 3);
        assert_eq!(server.seqs(), [4], "{body}");
    }
}

#[test]
fn a_new_filter_applies_to_the_messages_that_no_pull_has_passed() {
    let mut server = Server::new(&json!({}));
    server.consumer("C", &json!({"filter_subject": "s.a"}));
    server.publish(["s.b", "s.a"]);
    assert_eq!(server.pull("C", 9), [(2, 1)]);
    server.publish(["s.b", "s.a"]);
    server.consumer("C", &json!({"filter_subject": "s.b"}));
    assert_eq!(server.pull("C", 9), [(3, 1)]);
}

#[test]
fn a_restart_passes_no_message_that_a_new_filter_would_match() {
    let mut server = Server::new(&json!({}));
    server.consumer("C", &json!({"filter_subject": "s.a"}));
    server.publish(["s.b", "s.a"]);
    // An update writes a checkpoint.
    server.consumer("C", &json!({"filter_subject": "s.a", "max_ack_pending": 10}));
    let mut server = server.restart();
    server.run_until_idle();
    server.consumer("C", &json!({"filter_subject": "s.b"}));
    assert_eq!(server.pull("C", 9), [(1, 1)]);
}

#[test]
fn a_purge_passes_only_the_messages_that_it_removes() {
    for (first_kept, expected) in [(2, vec![(2, 1), (3, 1)]), (3, vec![(3, 1)]), (5, vec![])] {
        let mut server = Server::new(&json!({}));
        server.consumer("C", &json!({"filter_subject": "s.a"}));
        server.publish(["s.b", "s.b", "s.b", "s.a"]);
        server.call("STREAM.PURGE.S", &json!({"seq": first_kept}));
        server.consumer("C", &json!({"filter_subject": "s.b"}));
        assert_eq!(server.pull("C", 9), expected, "{first_kept}");
    }
}

#[test]
fn a_consumer_of_the_last_message_passes_nothing_before_a_pull_if_none_matches() {
    for (pulls_first, expected) in [(false, vec![(1, 1), (2, 1)]), (true, vec![])] {
        let mut server = Server::new(&json!({}));
        server.publish(["s.b", "s.b"]);
        server.consumer("C", &json!({"deliver_policy": "last", "filter_subject": "s.a"}));
        if pulls_first {
            assert_eq!(server.pull("C", 9), []);
        }
        server.consumer("C", &json!({"deliver_policy": "last", "filter_subject": "s.b"}));
        assert_eq!(server.pull("C", 9), expected);
    }
}

#[test]
fn a_consumer_of_the_last_message_keeps_its_start_across_a_restart_and_with_replicas() {
    let create = |mut server: Server| {
        server.publish(["s.b", "s.b"]);
        server.consumer("C", &json!({"deliver_policy": "last", "filter_subject": "s.a"}));
        server
    };
    for mut server in [create(Server::new(&json!({}))).restart(), create(Server::replicated())] {
        server.run_until_idle();
        server.consumer("C", &json!({"deliver_policy": "last", "filter_subject": "s.b"}));
        assert_eq!(server.pull("C", 9), [(1, 1), (2, 1)]);
    }
}

#[test]
fn nothing_expires_during_a_restore() {
    let config = json!({"max_age": SECOND, "subject_delete_marker_ttl": 100 * SECOND});
    let mut server = Server::new(&config);
    server.publish(["s.a"]);
    server.process.jetstream.streams[0].log.is_complete = false;
    server.advance(10 * SECOND);
    assert_eq!(server.process.seqs(0), [1]);
}

#[test]
fn a_fired_message_ends_the_schedule_on_its_target() {
    let mut server = Server::new(&json!({"allow_msg_schedules": true}));
    for (name, seconds, target) in [("s.a", 1, "s.b"), ("s.b", 3, "s.c")] {
        let schedule =
            format!("Nats-Schedule: @every {seconds}s\r\nNats-Schedule-Target: {target}");
        server.process.send_with(name.as_bytes(), &format!("NATS/1.0\r\n{schedule}\r\n\r\n"), "");
    }
    server.run_until_idle();
    (0..5).for_each(|_| server.advance(SECOND));
    let info = server.call("STREAM.INFO.S", &json!({"subjects_filter": ">"}));
    let subjects = &info["state"]["subjects"];
    assert!(subjects["s.b"].as_u64() > Some(1) && subjects["s.c"].is_null(), "{subjects}");
}

#[test]
fn a_reset_consumer_of_last_values_gets_no_outdated_values() {
    // The longer start list is stored in pages.
    for keys in [3, 4200] {
        let mut server = Server::new(&json!({}));
        server.publish((0..2 * keys).map(|index| format!("s.{}", index / 2)));
        server
            .consumer("C", &json!({"deliver_policy": "last_per_subject", "filter_subject": "s.*"}));
        assert_eq!(server.pull("C", 2), [(2, 1), (4, 1)]);
        server.ack("C", 2, "");
        assert_eq!(server.call("CONSUMER.RESET.S.C", &Value::Null)["num_pending"], keys - 1);
        let mut server = server.restart();
        server.run_until_idle();
        assert_eq!(server.pull("C", 2), [(4, 1), (6, 1)]);
        server.publish(["s.1"]);
        assert_eq!(server.call("CONSUMER.RESET.S.C", &Value::Null)["num_pending"], keys - 1);
        assert_eq!(server.pull("C", 1), [(6, 1)], "message 4 is outdated by now");
    }
}
