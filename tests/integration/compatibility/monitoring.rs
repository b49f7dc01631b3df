//! HTTP monitoring responses.

use ringmesh_test_support::{Broker, Kind};
use serde_json::Value;

use super::run::{Server, both};

fn body(response: &str) -> Value {
    let (_, body) = response.split_once("\r\n\r\n").expect("a body");
    serde_json::from_str(body).unwrap_or_else(|error| panic!("{error}: {response}"))
}

/// The paths of all values, each with its type; numbers are all one type.
fn shape(prefix: &str, value: &Value, found: &mut Vec<String>) {
    let kind = match value {
        Value::Object(map) => {
            for (key, value) in map {
                shape(&format!("{prefix}/{key}"), value, found);
            }
            "object"
        }
        Value::Array(_) => "array",
        Value::Number(_) => "number",
        Value::String(_) => "text",
        Value::Bool(_) => "boolean",
        Value::Null => "null",
    };
    found.push(format!("{prefix} {kind}"));
}

/// A tool that decodes into a fixed structure fails when a field is missing.
#[test]
fn no_field_is_missing_in_monitoring() {
    // Keyed by nats-server's feature flags, of which Ringmesh has only one.
    const FLAGS: &str = "/feature_flags/";
    let dir = tempfile::tempdir().unwrap();
    let servers = both("server_name: one", &["-m", "-1"], dir.path());
    for path in ["/varz", "/connz", "/subsz", "/routez", "/accountz", "/accstatz", "/healthz"] {
        let [reference, ours] = servers.each_ref().map(|server| {
            let mut found = Vec::new();
            shape("", &body(&server.http(path)), &mut found);
            found
        });
        let missing: Vec<_> = reference
            .iter()
            .filter(|field| !ours.contains(field) && !field.starts_with(FLAGS))
            .collect();
        assert!(missing.is_empty(), "{path} lacks {missing:?}");
    }
}

#[test]
fn a_token_is_reported_as_a_redacted_user() {
    for kind in [Kind::NatsServer, Kind::DEFAULT] {
        let broker = Broker::with_args(kind, "authorization { token: secret }", &["-m", "-1"]);
        let _client = broker.client_with(r#""auth_token":"secret""#);
        let connz = broker.monitor("/connz?auth=1");
        assert_eq!(connz["connections"][0]["authorized_user"], "[REDACTED]", "{kind}");
    }
}

/// Scripts and browsers do not always percent-encode URLs.
#[test]
fn unescaped_request_targets_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let servers = both("server_name: one", &["-m", "-1"], dir.path());
    for target in [
        "/subsz?subs=1&test=foo.>",
        "/subsz?subs=1&test=foo.*",
        "/subsz?subs=1&test=\"a\"",
        "/connz?auth=1&user=a\"b",
        "/connz?user=a|b\\c^d`e{f}",
        "/connz?user=é",
        "/connz?sort=<b>",
        "/varz\"",
        "/a<b>",
    ] {
        let [reference, ours] = servers.each_ref().map(|server| {
            let response = Server::http(server, target);
            let status = response.lines().next().unwrap().to_owned();
            let (_, body) = response.split_once("\r\n\r\n").unwrap();
            // JSON bodies contain timestamps and ids.
            (status, if body.starts_with('{') { "JSON".to_owned() } else { body.to_owned() })
        });
        assert_eq!(ours, reference, "{target}");
    }
}
