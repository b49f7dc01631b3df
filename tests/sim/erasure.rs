//! Erase requests in the API's front end.

use std::time::Duration;

use crate::jetstream::{Harness, Publish};

#[test]
fn pending_erasures_do_not_block_other_requests() {
    const ERASURES: usize = 200;
    let mut server = Harness::default();
    let account = server.tenants[0];
    server.request(account, b"$JS.API.STREAM.CREATE.S", br#"{"name":"S"}"#);
    let mut send = |subject: &str, reply: &str, payload: &str| {
        let (subject, reply, payload) = (subject.as_bytes(), reply.as_bytes(), payload.as_bytes());
        server.enqueue(account, Publish { subject, reply: Some(reply), headers: &[], payload });
    };
    (0..ERASURES).for_each(|_| send("S", "ignored", "secret"));
    // The requests behind an update are routed, like those to another shard.
    send("$JS.API.STREAM.UPDATE.S", "ignored", r#"{"name":"S","max_msgs":1000}"#);
    for seq in 1..=ERASURES {
        send("$JS.API.STREAM.MSG.DELETE.S", "in.erased", &format!(r#"{{"seq":{seq}}}"#));
    }
    send("$JS.API.STREAM.INFO.S", "in.info", "");
    let received: Vec<_> = (0..10).flat_map(|_| server.advance(Duration::ZERO)).collect();
    assert_eq!(received.len(), ERASURES + 1);
    let first = String::from_utf8_lossy(&received[0].body);
    assert!(first.contains(r#""messages":0,"#), "{first}");
}
