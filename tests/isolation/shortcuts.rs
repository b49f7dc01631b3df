//! The publish paths that skip the pipeline, and the server's own publishes on behalf of a user,
//! keep to that user's permissions.

use ringmesh_test_support::client::encode_pub;
use ringmesh_test_support::{Broker, Client};
use serde_json::json;

/// The user `limited` has these permissions, and `full` has no restrictions.
fn config(permissions: &str) -> String {
    format!(
        "jetstream {{ store_dir: {{dir}} }}
        authorization {{ users: [
            {{ user: full, password: p }}
            {{ user: limited, password: p, permissions: {{ {permissions} }} }}
        ] }}"
    )
}

/// The subjects of the messages that have been delivered so far.
fn received(client: &mut Client) -> Vec<String> {
    client.flush();
    client.take_all().into_iter().map(|message| message.subject).collect()
}

#[test]
fn every_message_of_a_read_is_authorized() {
    let broker = Broker::sharded(&config(
        r#"publish: { deny: "app.no" }, subscribe: { deny: "app.hidden" }"#,
    ));
    let mut client = broker.login("limited", "p");
    client.subscribe("app.*");
    // The repetitions admit each subject to the match cache, and each line to the fast path.
    let messages = [
        ("app.yes", "inbox"),
        ("app.no", "inbox"),
        ("app.hidden", "inbox"),
        ("app.yes", "$JS.API.STREAM.PURGE.S"),
        ("app.yes", "_R_.forged"),
    ];
    let read = messages.map(|(subject, reply)| encode_pub(subject, reply, b"").repeat(4)).concat();
    for round in 0..3 {
        client.send(&read);
        assert_eq!(client.errors().len(), 12);
        assert_eq!(received(&mut client), ["app.yes"; 4]);
        // This invalidates no cached result.
        client.subscribe(&format!("other.{round}"));
    }
}

#[test]
fn a_disconnect_is_reported_only_with_the_right_to_acknowledge() {
    let broker = Broker::sharded(&config(r#"publish: { deny: "$JS.ACK.>" }"#));
    let mut owner = broker.login("full", "p");
    owner.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    let metadata = json!({"ringmesh.redeliver_on_disconnect": "20s"});
    let config = json!({"durable_name": "C", "ack_policy": "explicit", "metadata": metadata});
    owner.js_ok("CONSUMER.CREATE.S.C", json!({"stream_name": "S", "config": config}));
    let acks = owner.subscribe("$JS.ACK.>");
    let mut last = None;
    for (seq, user) in (1..).zip(["limited", "full"]) {
        owner.store("S", seq, "job");
        last = broker.login(user, "p").request("$JS.API.CONSUMER.MSG.NEXT.S.C", "1").reply;
    }
    let report = owner.message_of(acks);
    assert_eq!(report.text(), "-GONE");
    assert_eq!(Some(report.subject), last);
    assert_eq!(received(&mut owner), [""; 0]);
}
