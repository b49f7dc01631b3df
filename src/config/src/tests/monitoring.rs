//! `http_users` and `metrics_prefix`.

use super::{diagnostics, options};

#[test]
fn monitoring_options_are_parsed_and_passwords_are_redacted() {
    let text = "http_users: [{user: ops, password: hidden}], metrics_prefix: nats_";
    let monitoring = options(text).unwrap().monitoring;
    assert_eq!(monitoring.users[0].password, "hidden");
    assert_eq!(monitoring.metrics_prefix.as_deref(), Some("nats"));
    assert!(!format!("{monitoring:?}").contains("hidden"));
}

#[test]
fn a_mistake_never_leaves_the_monitoring_port_open() {
    for (text, error) in [
        ("http_users: []", "at least one"),
        ("http_users: {user: a, password: b}", "at least one"),
        ("http_users: [a]", "needs a user and a password"),
        ("http_users: [{user: a}]", "needs a user and a password"),
        ("http_users: [{user: a, passwd: b}]", "unknown field \"passwd\""),
        ("http_users: [{user: \"a:b\", password: c}]", "colon"),
        ("http_users: [{user: a, password: b}, {user: a, password: c}]", "twice"),
        ("metrics_prefix: \"\"", "must be a letter"),
        ("metrics_prefix: \"a-b\"", "must be a letter"),
    ] {
        let found = diagnostics(text);
        assert!(found.starts_with("x.conf:1:") && found.contains(error), "{text}: {found}");
    }
}
