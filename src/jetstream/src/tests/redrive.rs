//! `CONSUMER.REDRIVE`.

use serde_json::{Value, json};

use super::{SECOND, Server};

impl Server {
    /// The counts `redriven` and `remaining` of a redrive of the consumer `C`.
    fn redrive(&mut self, body: &Value) -> [u64; 2] {
        let response = self.call("CONSUMER.REDRIVE.S.C", body);
        ["redriven", "remaining"].map(|field| response[field].as_u64().unwrap())
    }

    /// Pulls one message at a time, and responds to each with `ack`.
    fn work(&mut self, ack: &str) {
        while let [(seq, _)] = self.pull("C", 1)[..] {
            self.ack("C", seq, ack);
        }
    }
}

#[test]
fn exhausted_messages_get_all_their_deliveries_again_also_after_a_restart() {
    let mut server = Server::new(&json!({"retention": "workqueue"}));
    server.publish(["s.a", "s.b", "s.c"]);
    server.consumer("C", &json!({"max_deliver": 2, "max_ack_pending": 2}));
    server.work("-NAK");
    assert_eq!(server.redrive(&Value::Null), [2, 1]);
    assert_eq!(server.redrive(&Value::Null), [0, 1]);
    let mut server = server.restart();
    server.publish(["s.d"]);
    assert_eq!(server.pull("C", 9), [(1, 1), (2, 1)]);
    let info = server.info();
    assert_eq!([&info["num_pending"], &info["delivered"]["stream_seq"]], [1, 3]);
    server.ack("C", 1, "-NAK");
    assert_eq!(server.pull("C", 9), [(1, 2)]);
    // No pull request follows this last NAK.
    server.ack("C", 1, "-NAK");
    server.ack("C", 2, "+ACK");
    assert_eq!(server.redrive(&Value::Null), [2, 0]);
    server.work("+ACK");
    assert_eq!(server.seqs(), [0; 0]);
    assert_eq!(server.info()["ack_floor"]["stream_seq"], 4);
}

#[test]
fn only_messages_that_the_consumer_has_finished_can_be_named() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.a", "s.a", "s.other", "s.a", "s.a"]);
    let mut config = json!({"deliver_policy": "by_start_sequence", "opt_start_seq": 2});
    config["filter_subject"] = json!("s.a");
    server.consumer("C", &config);
    server.work("+ACK");
    server.call("STREAM.MSG.DELETE.S", &json!({"seq": 4}));
    server.publish(["s.a", "s.a", "s.a"]);
    assert_eq!(server.pull("C", 2), [(6, 1), (7, 1)]);
    assert_eq!(server.redrive(&json!({"seqs": []})), [0, 0]);
    assert_eq!(server.redrive(&json!({"seqs": [8, 6, 5, 4, 3, 2, 2, 1, 0, u64::MAX]})), [2, 0]);
    assert_eq!(server.pull("C", 2), [(2, 1), (5, 1)]);
    for (seq, floor) in [(2, 5), (6, 6), (7, 7), (5, 7)] {
        server.ack("C", seq, "+ACK");
        assert_eq!(server.info()["ack_floor"]["stream_seq"], floor);
    }
}

#[test]
fn a_redrive_takes_one_message_per_key() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.a", "s.a", "s.b"]);
    let metadata = json!({"ringmesh.order_by": "subject"});
    server.consumer("C", &json!({"metadata": metadata, "max_deliver": 1, "ack_wait": 99 * SECOND}));
    server.work("-NAK");
    server.publish(["s.b"]);
    assert_eq!(server.pull_seqs(), [4]);
    assert_eq!(server.redrive(&Value::Null), [1, 2]);
    server.publish(["s.a"]);
    let mut server = server.restart();
    assert_eq!(server.pull_seqs(), [1]);
    server.ack("C", 1, "+ACK");
    assert_eq!(server.redrive(&json!({"seqs": [2, 3, 5]})), [1, 1]);
    assert_eq!(server.pull_seqs(), [2]);
    server.ack("C", 2, "+ACK");
    assert_eq!(server.pull_seqs(), [5]);
}

#[test]
fn invalid_requests_are_refused() {
    let mut server = Server::new(&json!({}));
    server.consumer("C", &json!({}));
    server.consumer("N", &json!({"ack_policy": "none"}));
    for (consumer, body, code) in
        [("C", json!({"seq": 1}), 10025), ("N", Value::Null, 10003), ("X", Value::Null, 10014)]
    {
        let response = server.try_call(&format!("CONSUMER.REDRIVE.S.{consumer}"), &body);
        assert_eq!(response["error"]["err_code"], code, "{response}");
    }
}
