//! Nothing that clients receive reveals a change that a crash can still undo.

use super::*;

#[test]
fn responses_and_republished_messages_wait_for_the_changes_that_they_reveal() {
    let config = json!({"allow_direct": true, "republish": {"src": "s.>", "dest": "copy.>"}});
    let mut server = Server::new(&config);
    server.publish(["s.a"]);
    server.process.bus.sent.clear();

    server.process.send("s.b", "", 0);
    server.process.send_with(b"s.b", "NATS/1.0\r\nNats-Expected-Last-Sequence: 1\r\n\r\n", "", 0);
    server.request("STREAM.MSG.DELETE.S", &json!({"seq": 1}));
    server.request("STREAM.MSG.GET.S", &json!({"seq": 1}));
    server.request("DIRECT.GET.S", &json!({"seq": 1}));
    for _ in 0..2 {
        server.request("CONSUMER.CREATE.S.C", &Server::consumer_request("C", &json!({})));
        server.request("STREAM.CREATE.T", &json!({"name": "T"}));
    }
    for api in ["STREAM.INFO.S", "CONSUMER.INFO.S.C", "STREAM.NAMES", "STREAM.LIST", "INFO"] {
        server.request(api, &Value::Null);
    }
    assert_eq!(server.process.bus.sent, []);
    server.settle();
    assert_eq!(server.take_sent("copy.b").len(), 1);
    assert_eq!(server.take_sent("in.answer.").len(), 14);
}

#[test]
fn memory_streams_do_not_wait_for_the_disk() {
    let mut server = Server::new(&json!({}));
    server.call("STREAM.CREATE.M", &json!({"name": "M", "storage": "memory"}));
    server.process.send("s.a", "", 0);
    let info = server.request("STREAM.INFO.M", &Value::Null);
    assert!(server.response(info).is_some());
}

#[test]
fn a_response_does_not_overtake_one_that_was_held() {
    let mut server = Server::new(&json!({}));
    server.process.send("s.a", "", 0);
    let first = server.request("STREAM.INFO.S", &Value::Null);
    server.process.sync(&server.sim);
    let second = server.request("STREAM.INFO.S", &Value::Null);
    assert!(server.response(first).is_some() && server.response(second).is_some());
}
