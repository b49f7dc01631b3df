use ringmesh_base::close::CloseReason;
use ringmesh_conn::{ClientLimits, EngineOptions};

use crate::testing::Rig;

fn with_limits(change: impl FnOnce(&mut ClientLimits)) -> Rig {
    let mut options = EngineOptions::default();
    change(&mut options.limits);
    Rig::new(options)
}

#[test]
fn a_subscription_ends_at_its_maximum() {
    let mut rig = Rig::new(EngineOptions::default());
    let [subscriber, publisher] = [rig.add_client(), rig.add_client()];
    rig.client_sends(subscriber, "CONNECT {\"verbose\":false}\r\nSUB a.* 7\r\nUNSUB 7 2\r\n")
        .unwrap();
    rig.client_sends(
        publisher,
        "PUB a.1 1\r\nx\r\nPUB b 0\r\n\r\nPUB a.2 r 1\r\ny\r\nPUB a.3 0\r\n\r\n",
    )
    .unwrap();

    assert_eq!(rig.output(subscriber), "MSG a.1 7 1\r\nx\r\nMSG a.2 7 r 1\r\ny\r\n");
    assert!(rig.routing.router.subscriptions.is_empty());
}

#[test]
fn an_incomplete_message_is_left_for_the_next_read() {
    let mut rig = Rig::new(EngineOptions::default());
    let client = rig.add_client();
    assert_eq!(rig.client_sends(client, "PING\r\nPUB a 5\r\nhel").unwrap(), "PING\r\n".len());
    assert_eq!(rig.output(client), "PONG\r\n");
    assert_eq!(rig.telemetry.counters.in_msgs, 0);
}

#[test]
fn a_verbose_client_gets_its_ok_before_its_own_message() {
    let mut rig = Rig::new(EngineOptions::default());
    let client = rig.add_client();
    rig.client_sends(client, "CONNECT {\"verbose\":true}\r\nSUB a 1\r\nPUB a 0\r\n\r\n").unwrap();
    assert_eq!(rig.output(client), "+OK\r\n+OK\r\n+OK\r\nMSG a 1 0\r\n\r\n");
}

#[test]
fn a_request_without_a_responder_gets_status_503() {
    let mut rig = Rig::new(EngineOptions::default());
    let client = rig.add_client();
    let connect = r#"CONNECT {"verbose":false,"headers":true,"no_responders":true}"#;
    rig.client_sends(client, &format!("{connect}\r\nSUB inbox 1\r\nPUB help inbox 0\r\n\r\n"))
        .unwrap();
    let output = rig.output(client);
    assert!(output.starts_with("HMSG inbox 1 ") && output.contains("NATS/1.0 503"), "{output}");
}

#[test]
fn a_subscription_beyond_the_limit_is_refused_without_a_disconnect() {
    let mut rig = with_limits(|limits| limits.max_subscriptions = 1);
    let client = rig.add_client();
    rig.client_sends(client, "CONNECT {\"verbose\":false}\r\nSUB a 1\r\nSUB b 2\r\n").unwrap();
    assert_eq!(rig.output(client), "-ERR 'maximum subscriptions exceeded'\r\n");
    assert_eq!(rig.routing.router.subscriptions.len(), 1);
}

#[test]
fn an_oversized_message_is_refused_before_its_payload_arrives() {
    let mut rig = with_limits(|limits| limits.max_payload = 4);
    let client = rig.add_client();
    let end = rig.client_sends(client, "PUB a 5\r\n").unwrap_err();
    assert_eq!(end.reason, CloseReason::MaxPayloadExceeded);
}

#[test]
fn messages_ahead_of_an_oversized_or_incomplete_one_are_published() {
    for (last, is_fatal) in [("PUB a 5\r\n", true), ("PUB a 4\r\nhe", false)] {
        let mut rig = with_limits(|limits| limits.max_payload = 4);
        let client = rig.add_client();
        let ahead = "CONNECT {\"verbose\":false}\r\nSUB * 1\r\nPUB a 0\r\n\r\nPUB b 0\r\n\r\n";
        let used = rig.client_sends(client, &format!("{ahead}{last}"));
        assert_eq!(used.ok(), (!is_fatal).then_some(ahead.len()));
        assert!(rig.output(client).starts_with("MSG a 1 0\r\n\r\nMSG b 1 0\r\n\r\n"));
    }
}
