//! Nothing that clients receive reveals a change that a crash can still undo.

use super::*;

#[test]
fn responses_and_republished_messages_wait_for_the_changes_that_they_reveal() {
    let config = json!({"allow_direct": true, "republish": {"src": "s.>", "dest": "copy.>"}});
    let mut server = Server::new(&config);
    server.publish(["s.a"]);
    server.process.bus.sent.clear();

    server.process.send("s.b", "");
    server.process.send_with(b"s.b", "NATS/1.0\r\nNats-Expected-Last-Sequence: 1\r\n\r\n", "");
    server.request("STREAM.MSG.DELETE.S", &json!({"seq": 1}));
    server.request("STREAM.MSG.GET.S", &json!({"seq": 1}));
    server.request("DIRECT.GET.S", &json!({"seq": 1}));
    for _ in 0..2 {
        server.request("CONSUMER.CREATE.S.C", &Server::consumer_request("C", &json!({})));
    }
    for api in ["STREAM.INFO.S", "CONSUMER.INFO.S.C"] {
        server.request(api, &Value::Null);
    }
    assert_eq!(server.process.bus.sent, []);
    server.run_until_idle();
    assert_eq!(server.take_sent("copy.b").len(), 1);
    assert_eq!(server.take_sent("in.answer.").len(), 9);
}

#[test]
fn memory_streams_do_not_wait_for_the_disk() {
    let mut server = Server::new(&json!({}));
    server.call("STREAM.CREATE.M", &json!({"name": "M", "storage": "memory"}));
    server.process.send("s.a", "");
    let info = server.request("STREAM.INFO.M", &Value::Null);
    assert!(server.response(info).is_some());
}

#[test]
fn a_response_does_not_overtake_one_that_was_held() {
    let mut server = Server::new(&json!({}));
    server.process.send("s.a", "");
    let first = server.request("STREAM.INFO.S", &Value::Null);
    server.process.sync(&server.sim);
    server.turn();
    let second = server.request("STREAM.INFO.S", &Value::Null);
    assert!(server.response(first).is_some() && server.response(second).is_some());
}

#[test]
fn only_async_persistence_acknowledges_before_the_sync() {
    for (mode, is_immediate) in [("default", false), ("async", true)] {
        let mut server = Server::new(&json!({"persist_mode": mode}));
        server.process.send("s.a", "");
        assert_eq!(server.response(server.process.last_request()).is_some(), is_immediate);
    }
}

#[test]
#[ignore = "slow"]
fn a_cold_stream_waits_for_the_disk_without_blocking_the_shard() {
    let sim = SimWorld::with(SimOptions::default());
    let mut server = Server { process: Process::start_tiny(&sim), sim };
    let config = json!({"max_msgs": 2000, "max_msgs_per_subject": 2, "allow_direct": true, "allow_rollup_hdrs": true});
    server.configure("CREATE", &config);
    (0..10).for_each(|_| server.publish((0..1000).map(|key| format!("s.{key}"))));
    (0..3).for_each(|_| server.advance(10 * SECOND));
    server.process.ring.kill();
    server.process = Process::start_tiny(&server.sim);
    server.run_until_idle();
    let before = server.process.store.stats().blocking_reads;
    server.publish(["s.500", "s.new"]);
    server.process.send_with(b"s.600", "NATS/1.0\r\nNats-Rollup: sub\r\n\r\n", "");
    server.call("DIRECT.GET.S.s.700", &Value::Null);
    server.call("STREAM.MSG.GET.S", &json!({"next_by_subj": "s.800", "seq": 1}));
    server.call("STREAM.MSG.DELETE.S", &json!({"seq": 8900, "no_erase": true}));
    server.consumer("C", &json!({"filter_subject": "s.*", "deliver_policy": "last_per_subject"}));
    assert_eq!(server.pull("C", 900).len(), 900);
    server.call("STREAM.PURGE.S", &json!({"keep": 10}));
    assert_eq!(server.call("STREAM.INFO.S", &Value::Null)["state"]["messages"], 10);
    assert_eq!(server.process.store.stats().blocking_reads, before);
}

#[test]
fn message_ids_and_ttls_survive_a_restart() {
    let mut server = Server::new(&json!({"allow_msg_ttl": true, "max_msgs": 2}));
    let send = |server: &mut Server, header: &str| {
        server.process.send_with(b"s.a", &format!("NATS/1.0\r\n{header}\r\n\r\n"), "");
        server.run_until_idle();
        server.response(server.process.last_request()).unwrap()
    };
    for header in ["Nats-Msg-Id: evicted", "Nats-TTL: 5s", "Nats-Msg-Id: last"] {
        send(&mut server, header);
    }
    let mut server = server.restart();
    assert_eq!(send(&mut server, "Nats-Msg-Id: evicted")["seq"], 1);
    server.advance(6 * SECOND);
    assert_eq!(server.seqs(), [3]);
    assert_eq!(send(&mut server, "Nats-Expected-Last-Msg-Id: last")["seq"], 4);
}

#[test]
fn deleted_sequences_are_listed() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.a"; 300]);
    let deleted = [2, 3, 70, 299, 300];
    for seq in deleted {
        server.call("STREAM.MSG.DELETE.S", &json!({"seq": seq, "no_erase": true}));
    }
    let info = server.call("STREAM.INFO.S", &json!({"deleted_details": true}));
    assert_eq!(info["state"]["deleted"], json!(deleted));
}

#[test]
fn a_key_that_changes_faster_than_it_commits_can_be_watched() {
    for limit in ["max_msgs_per_subject", "max_msgs"] {
        let mut server = Server::new(&json!({limit: 1}));
        server.consumer("C", &json!({"deliver_subject": "in.watch"}));
        server.process.send("s.a", "");
        for _ in 0..100 {
            assert!(server.process.bus.delivered <= committed_seq(&server));
            server.turn();
            server.process.send("s.a", "");
        }
        assert!(server.process.bus.delivered > 50, "{limit}");
        server.run_until_idle();
        let deliveries = server.take_sent("in.watch");
        let seqs: Vec<_> = deliveries.iter().filter_map(Sent::delivery).collect();
        assert!(seqs.is_sorted_by(|a, b| a.0 < b.0) && seqs.ends_with(&[(101, 1)]), "{seqs:?}");
        seqs.iter().for_each(|(seq, _)| server.ack("C", *seq, "+ACK"));
        let info = server.call("CONSUMER.INFO.S.C", &Value::Null);
        assert_eq!([&info["num_pending"], &info["num_ack_pending"]], [0, 0]);
    }
}

fn committed_seq(server: &Server) -> u64 {
    server.process.jetstream.streams[0].messages.committed_seq()
}

#[test]
fn a_publish_waits_for_the_rebuild_of_the_subject_index() {
    let sim = SimWorld::with(SimOptions::default());
    let mut server = Server { process: Process::start_tiny(&sim), sim };
    server.configure("CREATE", &json!({"max_msgs_per_subject": 10_000}));
    for _ in 0..40 {
        (0..100).for_each(|_| server.process.send("s.a", &"x".repeat(200)));
        server.run_until_idle();
    }
    (0..3).for_each(|_| server.advance(10 * SECOND));
    let disk = server.process.ring.disk();
    let (index, _) =
        disk.files().into_iter().find(|file| file.0.extension() == Some("idx".as_ref())).unwrap();
    server.process.ring.kill();
    server.sim.ring_at([10, 0, 0, 1].into()).disk().damage(&index, 0);
    server.process = Process::start_tiny(&server.sim);
    let before = server.process.store.stats().blocking_reads;
    server.process.send("s.a", "");
    server.run_until_idle();
    assert_eq!(server.response(server.process.last_request()).unwrap()["seq"], 4001);
    let stats = server.process.store.stats();
    assert_eq!((stats.index_failures, stats.blocking_reads), (1, before));
}

#[test]
fn a_key_that_changes_faster_than_it_commits_can_be_read() {
    let gets = [
        ("DIRECT.GET.S.s.a", Value::Null),
        ("DIRECT.GET.S.s.*", Value::Null),
        ("DIRECT.GET.S", json!({"next_by_subj": "s.a"})),
        ("DIRECT.GET.S", json!({"multi_last": ["s.a"]})),
        ("DIRECT.GET.S", json!({"seq": 1, "batch": 2})),
    ];
    for (api, body) in gets {
        let mut server = Server::new(&json!({"max_msgs_per_subject": 1, "allow_direct": true}));
        server.process.send("s.a", "first");
        let get = server.request(api, &body);
        for _ in 0..100 {
            assert!(server.response(get).is_none() || committed_seq(&server) > 0);
            server.process.send("s.a", "later");
            server.turn();
        }
        let mut sent = server.process.bus.sent.iter();
        let response = sent.find(|message| message.subject == format!("in.answer.{get}"));
        assert!(
            response.is_some_and(|response| response.body.ends_with("first\r\n")),
            "{api} {body}"
        );
    }
}

#[test]
fn a_get_that_waited_for_the_disk_does_not_reveal_an_uncommitted_removal() {
    for body in [json!({"seq": 1}), json!({"seq": 1, "batch": 1})] {
        let mut server = Server::cold(&"x".repeat(100_000));
        ringmesh_storage::blocking(|| server.process.jetstream.streams[0].messages.get(1));
        let get = server.request("DIRECT.GET.S", &body);
        server.request("STREAM.MSG.DELETE.S", &json!({"seq": 1, "no_erase": true}));
        server.complete_reads();
        assert_eq!(server.response(get), None, "{body}");
        server.run_until_idle();
        assert!(server.response(get).is_some(), "{body}");
    }
}

#[test]
fn a_get_among_several_keys_does_not_reveal_an_uncommitted_removal() {
    let mut server = Server::new(&json!({"max_msgs_per_subject": 1, "allow_direct": true}));
    server.publish(["s.a", "s.b"]);
    server.request("STREAM.MSG.DELETE.S", &json!({"seq": 2, "no_erase": true}));
    let get = server.request("DIRECT.GET.S.s.*", &Value::Null);
    assert_eq!(server.response(get), None);
    server.run_until_idle();
    assert!(server.response(get).is_some());
}

#[test]
fn an_erasure_includes_the_id_of_the_last_message() {
    let mut server = Server::new(&json!({}));
    server.process.send_with(b"s.a", "NATS/1.0\r\nNats-Msg-Id: secret\r\n\r\n", "");
    server.call("STREAM.MSG.DELETE.S", &json!({"seq": 1}));
    let disk = server.process.ring.disk();
    for (path, _) in disk.files() {
        assert_eq!(memchr::memmem::find(&disk.content(&path), b"secret"), None, "{path:?}");
    }
}

#[test]
fn an_erasure_is_confirmed_while_later_ones_arrive() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.a"; 1000]);
    let first = server.request("STREAM.MSG.DELETE.S", &json!({"seq": 1}));
    for seq in 2..=1000 {
        server.sim.advance(Duration::from_millis(1));
        let last = server.request("STREAM.MSG.DELETE.S", &json!({"seq": seq}));
        server.turn();
        assert_eq!(server.response(last), None);
        if server.response(first).is_some() {
            return;
        }
    }
    panic!("the first erasure is never confirmed");
}

#[test]
fn the_deletion_of_a_consumer_is_revealed_only_after_its_commit() {
    let mut server = Server::new(&json!({}));
    server.consumer("C", &json!({}));
    server.request("CONSUMER.MSG.NEXT.S.C", &json!({"batch": 1}));
    server.process.bus.sent.clear();
    server.request("CONSUMER.DELETE.S.C", &Value::Null);
    server.ack("C", 1, "+ACK");
    assert_eq!(server.process.bus.sent, []);
    server.run_until_idle();
    assert!(server.take_sent("in.pull.")[0].body.contains("409 Consumer Deleted"));
    assert_eq!(server.take_sent("in.answer.").len(), 2);
}

#[test]
fn a_backup_and_its_response_wait_for_the_commit() {
    let mut server = Server::new(&json!({}));
    server.process.bus.sent.clear();
    server.process.send("s.a", "");
    server.request("STREAM.SNAPSHOT.S", &json!({"deliver_subject": "in.chunks"}));
    server.process.jetstream.end_turn(&mut server.process.bus);
    assert_eq!(server.process.bus.sent, []);
    server.run_until_idle();
    let sent = &server.process.bus.sent;
    assert!(sent[1].body.contains("stream_snapshot_response") && sent[2].subject == "in.chunks");
}
