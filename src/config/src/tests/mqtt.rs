//! The `mqtt` block.

use super::*;

const STORE: &str = "jetstream { store_dir: d }\n";

fn mqtt(inside: &str, parent: &str) -> Result<MqttOptions, String> {
    options(&format!("mqtt {{ port: 1, {inside} }}\n{STORE}{parent}"))
        .map(|options| options.mqtt.unwrap())
}

#[test]
fn defaults_match_nats_server() {
    let defaults = mqtt("", "").unwrap();
    assert_eq!((defaults.ack_wait.as_secs(), defaults.api_timeout.as_secs()), (30, 5));
    assert_eq!((defaults.max_ack_pending, defaults.stream_replicas), (1024, None));
    let actual = "listen: \"h:5\", ack_wait: \"1s\", max_inflight: 3, api_timeout: \"2s\", \
                stream_replicas: 3, consumer_memory_storage: true, consumer_auto_cleanup: \"1h\", \
                reject_qos2_publish: true, downgrade_qos2_subscribe: true";
    let actual = mqtt(actual, "").unwrap();
    assert_eq!((&*actual.host, actual.port), ("h", 5));
    assert_eq!((actual.ack_wait.as_secs(), actual.api_timeout.as_secs()), (1, 2));
    assert_eq!((actual.max_ack_pending, actual.stream_replicas), (3, Some(3)));
    assert_eq!(actual.consumer_inactive_threshold.as_secs(), 3600);
    assert!(actual.keeps_consumers_in_memory && actual.rejects_qos2 && actual.downgrades_qos2);
    let own = mqtt("authorization { user: u, pass: secret }", "").unwrap();
    let user = ListenerCredentials::User("u".into(), "secret".into());
    assert_eq!(own.auth.credentials, Some(user));
    assert_eq!(options("mqtt {}").unwrap().mqtt, None);
}

#[test]
fn mqtt_errors_have_positions() {
    let alone = options("mqtt { port: 1 }").unwrap_err();
    let reason = "x.conf:1:0: mqtt requires JetStream to be enabled if running in standalone mode:";
    assert!(alone.starts_with(reason), "{alone}");
    let users = "authorization { users: [ { user: a } ] }";
    for (inside, reason) in [
        ("max_ack_pending: 70000", "invalid value 70000, should in [0..65535] range"),
        ("stream: d", "unknown field \"stream\""),
    ] {
        let reader = reader(&format!("mqtt {{ port: 1, {inside} }}"));
        let refused = reader.errors[0].to_string();
        assert!(refused.starts_with(&format!("x.conf:1:16: {reason}")), "{inside}: {refused}");
    }
    for (inside, parent, reason) in [
        ("ack_wait: \"-1s\"", "", "x.conf:1:0: ack wait must be a positive value"),
        ("api_timeout: \"-1s\"", "", "x.conf:1:0: JS API timeout must be a positive value"),
        ("authorization { user: u }", users, "x.conf:1:0: mqtt authentication username not"),
        ("", "cluster { port: 2 }", "x.conf:1:0: mqtt requires server name to be explicitly set"),
    ] {
        let refused = mqtt(inside, parent).unwrap_err();
        assert!(refused.starts_with(reason), "{inside}: {refused}");
    }
}
