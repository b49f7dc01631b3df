//! Dead letters. The tests play the target stream.

use ringmesh_base::limits::MAX_PAYLOAD_DEFAULT;
use serde_json::{Value, json};

use super::bus::Sent;
use super::{SECOND, Server};

const STORED: &str = r#"{"stream":"DEAD","seq":1}"#;
const REJECTED: &str = r#"{"error":{"code":503,"description":"full"},"stream":"DEAD","seq":0}"#;

/// A work queue. With the prefix `in.dead`, its copies have interest on the test bus.
fn queue(prefix: &str) -> Value {
    json!({"retention": "workqueue", "metadata": {"ringmesh.dead_letter_prefix": prefix}})
}

fn config() -> Value {
    json!({"metadata": {"ringmesh.dead_letter": "true"}, "max_deliver": 1, "ack_wait": 9 * SECOND})
}

fn hops_header(hops: u64) -> String {
    format!("NATS/1.0\r\nRingmesh-Dead-Hops: {hops}\r\n\r\n")
}

/// A work queue whose consumer has delivered its only message.
fn delivered(config: &Value) -> Server {
    let mut server = Server::new(&queue("in.dead"));
    server.consumer("C", config);
    server.publish(["s.a"]);
    assert_eq!(server.pull_seqs(), [1]);
    server
}

impl Server {
    fn copies(&mut self) -> Vec<Sent> {
        self.advance(SECOND / 100);
        self.take_sent("in.dead.")
    }

    #[track_caller]
    fn copy(&mut self) -> Sent {
        let [copy] = self.copies().try_into().expect("one copy");
        copy
    }

    fn reply(&mut self, copy: &Sent, body: &str) {
        self.process.send(&copy.reply, body);
        self.run_until_idle();
    }

    /// Stores a message as if it were the copy that another consumer has made.
    fn store_copy(&mut self, hops: u64) {
        self.process.send_with_reply(b"s.a", "$JS.DEAD.secret.1.0.1.1", &hops_header(hops), "x");
    }

    /// The stored and the blocked dead letters.
    fn dead_letter_counts(&self) -> (u64, u64) {
        let metrics = self.process.jetstream.streams[0].consumers[0].dead_letter_metrics().unwrap();
        (metrics.total, metrics.blocked)
    }
}

#[test]
fn every_kind_of_failure_is_copied_without_a_pull_request() {
    for (ack, reason) in
        [("+TERM no use", "terminated: no use"), ("-NAK", "max_deliver"), ("+WPI", "max_deliver")]
    {
        let mut server = delivered(&config());
        server.ack("C", 1, ack);
        if ack == "+WPI" {
            server.advance(9 * SECOND);
        }
        let copy = server.copy();
        assert_eq!(copy.subject, "in.dead.s.a");
        assert!(copy.body.ends_with(&format!("Reason: {reason}\r\n\r\nx\r\n")), "{copy:?}");
        assert_eq!(server.seqs(), [1]);
        server.reply(&copy, STORED);
        assert_eq!((server.seqs(), server.dead_letter_counts()), (vec![], (1, 0)));
        assert_eq!(server.info()["num_ack_pending"], 0);
    }
}

#[test]
fn a_copy_waits_for_the_commit_of_its_failure() {
    let mut server = Server::replicated();
    let mut stream = queue("in.dead");
    stream["num_replicas"] = json!(3);
    stream["retention"] = json!("limits");
    server.configure("UPDATE", &stream);
    server.consumer("C", &config());
    server.publish(["s.a"]);
    assert_eq!(server.pull_seqs(), [1]);
    server.process.is_cut_off = true;
    server.ack("C", 1, "+TERM");
    server.run();
    assert_eq!(server.take_sent("in.dead."), []);
    server.process.is_cut_off = false;
    server.copy();
}

#[test]
fn retries_repeat_the_same_copy_until_it_is_stored() {
    let mut config = config();
    config["max_deliver"] = json!(5);
    let mut server = delivered(&config);
    server.ack("C", 1, "+TERM first");
    let first = server.copy();
    for ignored in ["", "{}", "done", r#"{"stream":"DEAD"}"#] {
        server.reply(&first, ignored);
    }
    for ignored in ["-NAK", "+WPI", "+TERM second"] {
        server.ack("C", 1, ignored);
    }
    assert_eq!((server.pull_seqs(), server.dead_letter_counts()), (vec![], (0, 0)));
    server.advance(SECOND);
    assert_eq!(server.copy(), first);
    server.reply(&first, REJECTED);
    assert_eq!((server.copies(), server.dead_letter_counts()), (vec![], (0, 1)));
    server.advance(2 * SECOND);
    assert_eq!(server.copy(), first);
    // The failure is replayed from a change, and after the update from a checkpoint.
    for description in ["a", "b"] {
        server = server.restart();
        assert_eq!(server.copy().body, first.body);
        config["description"] = json!(description);
        server.consumer("C", &config);
    }
    server.advance(60 * SECOND);
    let last = server.copy();
    assert_eq!(server.pull_seqs(), [0; 0]);
    server.reply(&first, STORED);
    assert_eq!(server.seqs(), [1], "the reply subject of a former leader is void");
    server.reply(&last, STORED);
    assert_eq!((server.seqs(), server.dead_letter_counts()), (vec![], (1, 0)));
}

#[test]
fn a_late_ack_or_a_removal_ends_the_attempts() {
    for is_removed in [false, true] {
        let mut server = delivered(&config());
        server.ack("C", 1, "-NAK");
        server.copy();
        if is_removed {
            server.call("STREAM.PURGE.S", &Value::Null);
        } else {
            server.ack("C", 1, "+ACK");
        }
        server.advance(60 * SECOND);
        assert_eq!((server.copies(), server.dead_letter_counts()), (vec![], (0, 0)));
    }
}

#[test]
fn a_missing_target_or_prefix_stalls_the_consumer_until_the_stream_is_updated() {
    for stream in [queue("absent"), json!({"retention": "workqueue"})] {
        let mut config = config();
        config["max_ack_pending"] = json!(1);
        let mut server = delivered(&config);
        server.configure("UPDATE", &stream);
        server.publish(["s.b"]);
        server.ack("C", 1, "+TERM");
        assert_eq!((server.pull_seqs(), server.dead_letter_counts()), (vec![], (0, 1)));
        server.configure("UPDATE", &queue("in.dead"));
        let copy = server.copy();
        server.reply(&copy, STORED);
        assert_eq!(server.pull_seqs(), [2]);
    }
}

#[test]
fn a_consumer_gets_dead_letters_only_where_its_stream_names_a_prefix() {
    let mut server = Server::new(&json!({}));
    let number = server.request("CONSUMER.CREATE.S.C", &Server::consumer_request("C", &config()));
    server.run_until_idle();
    assert_eq!(server.response(number).unwrap()["error"]["err_code"], 10012);
}

#[test]
fn without_the_option_or_after_eight_hops_a_failure_has_its_usual_effect() {
    for (ack, left) in [("+TERM", &[][..]), ("-NAK", &[1])] {
        let mut server = delivered(&config());
        server.ack("C", 1, ack);
        server.copy();
        server.consumer("C", &json!({"max_deliver": 1}));
        assert_eq!((server.copies(), &*server.seqs()), (vec![], left));
        assert_eq!(server.info()["num_ack_pending"], 0);

        let mut server = Server::new(&queue("in.dead"));
        server.consumer("C", &config());
        server.store_copy(8);
        server.store_copy(7);
        assert_eq!(server.pull_seqs(), [1, 2]);
        [1, 2].into_iter().for_each(|seq| server.ack("C", seq, ack));
        let copy = server.copy();
        assert!(copy.body.contains("\nRingmesh-Dead-Hops: 8\r"), "{copy:?}");
        server.reply(&copy, STORED);
        assert_eq!(server.seqs(), left);
    }
}

#[test]
fn a_key_is_released_by_the_stored_copy() {
    let mut config = config();
    config["metadata"]["ringmesh.order_by"] = json!("subject");
    let mut server = delivered(&config);
    server.publish(["s.a"]);
    server.ack("C", 1, "-NAK");
    let copy = server.copy();
    assert_eq!(server.pull_seqs(), [0; 0]);
    server.reply(&copy, STORED);
    assert_eq!(server.pull_seqs(), [2]);
}

#[test]
fn a_failed_message_is_due_again_after_a_restore() {
    let mut server = delivered(&config());
    server.ack("C", 1, "-NAK");
    server.copy();
    server.restore_own_backup();
    let copy = server.copy();
    server.reply(&copy, STORED);
    assert_eq!(server.seqs(), [0; 0]);
}

#[test]
fn a_terminated_message_stays_failed_in_a_backup() {
    let mut server = delivered(&json!({"metadata": {"ringmesh.dead_letter": "true"}}));
    server.ack("C", 1, "+TERM no use");
    let before = server.copy();
    server.restore_own_backup();
    let after = server.copy();
    assert_eq!(after.body, before.body, "the id and the reason are the same");
    server.advance(60 * SECOND);
    assert_eq!(server.pull_seqs(), [0; 0]);
}

#[test]
fn a_term_copies_a_message_that_was_exhausted_before_the_option_was_set() {
    let mut server = delivered(&json!({"max_deliver": 1}));
    server.ack("C", 1, "-NAK");
    assert_eq!(server.pull_seqs(), [0; 0]);
    server.consumer("C", &config());
    server.ack("C", 1, "+TERM");
    let copy = server.copy();
    server.reply(&copy, STORED);
    assert_eq!(server.seqs(), [0; 0]);
}

#[test]
fn a_publisher_cannot_exempt_its_message() {
    let repeated = "NATS/1.0\r\nRingmesh-Dead-Hops: 8\nA: 1\r\nRingmesh-Dead-Hops:9\r\n\r\n";
    for headers in [&hops_header(8), &hops_header(u64::MAX), repeated] {
        let mut server = Server::new(&queue("in.dead"));
        server.consumer("C", &config());
        server.process.send_with(b"s.a", headers, "x");
        assert_eq!(server.pull_seqs(), [1]);
        server.ack("C", 1, "+TERM");
        let copy = server.copy();
        assert!(copy.body.contains("\nRingmesh-Dead-Hops: 1\r"), "{copy:?}");
    }
}

/// A work queue that has terminated its first message, whose successor waits for the same key.
fn blocked_by(payload: &str) -> Server {
    let mut config = config();
    config["max_deliver"] = json!(5);
    config["max_ack_pending"] = json!(1);
    config["metadata"]["ringmesh.order_by"] = json!("subject");
    let mut server = Server::new(&queue("in.dead"));
    server.consumer("C", &config);
    server.process.send("s.a", payload);
    server.publish(["s.a"]);
    assert_eq!(server.pull_seqs(), [1]);
    server.ack("C", 1, "+TERM");
    server
}

#[test]
fn a_message_whose_copy_is_refused_for_its_size_is_set_aside() {
    for code in [10054, 10097] {
        let mut server = blocked_by("x");
        let copy = server.copy();
        let refusal = json!({"error": {"err_code": code}});
        server.reply(&copy, &refusal.to_string());
        assert_eq!(server.dead_letter_counts(), (0, 0));
        server.advance(60 * SECOND);
        let mut server = server.restart();
        assert_eq!((server.copies(), server.pull_seqs()), (vec![], vec![2]));
        server.ack("C", 2, "+ACK");
        assert_eq!(server.call("CONSUMER.REDRIVE.S.C", &Value::Null)["redriven"], 1);
        assert_eq!((server.pull_seqs(), server.seqs()), (vec![1], vec![1]));
    }
}

#[test]
fn only_a_copy_beyond_max_payload_is_set_aside_without_a_reply() {
    for (spare, next) in [(0, &[2][..]), (1000, &[])] {
        let mut server = blocked_by(&"x".repeat(MAX_PAYLOAD_DEFAULT as usize - spare));
        for seconds in [1, 2, 4] {
            assert_eq!(server.copies().len(), 1);
            server.advance(seconds * SECOND);
        }
        assert_eq!((&*server.pull_seqs(), server.seqs()), (next, vec![1, 2]));
    }
}

#[test]
fn a_list_confirms_the_options() {
    let mut server = delivered(&config());
    let list = server.call("CONSUMER.LIST.S", &Value::Null);
    assert_eq!(list["consumers"][0]["config"]["metadata"]["_nats.ringmesh"], "dead_letter");
}
