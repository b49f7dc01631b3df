//! `/metrics` stays valid whatever is requested and however things are named.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::{Command, Stdio};

use ringmesh_test_support::{Broker, Listener, http, python, root};
use serde_json::json;

/// The name and labels of a series.
type Series = (String, BTreeMap<String, String>);

/// Parses a page with the parser of the Prometheus project.
fn parse(page: &[u8]) -> Result<Vec<Series>, String> {
    let mut command = Command::new(python());
    command.arg(root().join("tests/python/parse_metrics.py"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(page).unwrap();
    let output = child.wait_with_output().unwrap();
    if !output.status.success() {
        return Err(String::from_utf8_lossy(&output.stderr).into_owned());
    }
    Ok(serde_json::from_slice(&output.stdout).unwrap())
}

#[test]
#[ignore = "slow"]
fn the_parser_rejects_invalid_pages() {
    let gauge = |name: &str, labels: &str| {
        format!("# HELP {name} help\n# TYPE {name} gauge\n{name}{{{labels}}} 1\n")
    };
    let valid = gauge("a", r#"k="v""#);
    assert_eq!(parse(valid.as_bytes()).unwrap().len(), 1);
    for (page, error) in [
        (gauge("gnatsd_varz_http_req_stats_ui/streams", r#"k="v""#), "ValueError"),
        (gauge("a", r#"k="v"w""#), "ValueError"),
        (gauge("a", "k=\"v\nw\""), "ValueError"),
        (format!("{valid}a{{k=\"v\"}} 2\n"), "duplicate series"),
        (format!("{valid}{}{}", gauge("b", ""), gauge("a", "")), "duplicate metric"),
    ] {
        let found = parse(page.as_bytes()).unwrap_err();
        assert!(found.contains(error), "{page}: {found}");
    }
}

#[test]
fn metrics_are_valid_after_every_request_and_with_hostile_names() {
    /// Valid as the name of a server, an account, a stream and a consumer.
    const NAME: &str = "a\"},x=\"é#{";
    const TEXT: &str = "a\\\"} 1\n# TYPE b gauge\r\n\\n\u{2028}\\";
    let account = format!("{NAME}\\z");
    let broker = Broker::new(&format!(
        "server_name: '{NAME}'
         server_metadata {{ 'a/b': '1', 'a-b': '2' }}
         jetstream {{ store_dir: {{dir}} }}
         accounts {{
             '{NAME}': {{ jetstream: on, users: [{{user: u, password: p}}] }}
             '{account}': {{ users: [{{user: v, password: p}}] }}
         }}"
    ));
    let _other = broker.login("v", "p");
    let mut client =
        broker.client_with(&format!(r#""user":"u","pass":"p","name":{}"#, json!(TEXT)));
    client.js_ok(&format!("STREAM.CREATE.{NAME}"), json!({"name": NAME, "subjects": ["s"]}));
    let config = json!({"durable_name": NAME, "ack_policy": "explicit", "description": TEXT});
    let request = json!({"stream_name": NAME, "config": config});
    client.js_ok(&format!("CONSUMER.CREATE.{NAME}.{NAME}"), request);
    // These sources differ only in their filters, which are not labels.
    let sources = ["a", "b"].map(|filter| json!({"name": NAME, "filter_subject": filter}));
    client.js_ok("STREAM.CREATE.SOURCED", json!({"name": "SOURCED", "sources": sources}));
    client.js_ok("STREAM.CREATE.MIRROR", json!({"name": "MIRROR", "mirror": {"name": NAME}}));
    client.request("s", "hello");

    let get = |path: &str| http::text(broker.dial(Listener::Monitor), path).unwrap();
    // The index supplies the endpoints, so that new ones are covered too.
    let index = String::from_utf8(get("/")).unwrap();
    let links = index.split("href=\"./").skip(1).filter_map(|rest| rest.split('"').next());
    let links: Vec<_> = links.collect();
    assert!(links.contains(&"varz") && links.len() > 10, "{index}");
    let unlisted = ["subscriptionsz", "raftz", "ui", "ui/", "ui/app.js", "ui/data", "metrics"];
    let unknown = ["nope", "ui/nope", "ui_data", "varz/x", "/varz", "a%22%0A%7B", "1-2.3"];
    for path in links.into_iter().chain(unlisted).chain(unknown) {
        get(&format!("/{path}"));
        get(&format!("/{path}?acc=%22%0A%5C&subs=1&consumers=1"));
    }

    let page = get("/metrics");
    let series =
        parse(&page).unwrap_or_else(|error| panic!("{error}\n{}", String::from_utf8_lossy(&page)));
    for (name, label, value) in [
        ("gnatsd_varz_server_name", "value", NAME),
        ("gnatsd_accstatz_current_connections", "account", &account),
        ("jetstream_stream_last_seq", "stream_name", NAME),
        ("jetstream_stream_source_lag", "source_name", NAME),
        ("jetstream_stream_mirror_lag", "mirror_name", NAME),
        ("jetstream_consumer_num_pending", "account", NAME),
        ("jetstream_consumer_num_pending", "consumer_name", NAME),
        ("jetstream_consumer_num_pending", "consumer_desc", TEXT),
    ] {
        let is_intact = |(found, labels): &Series| {
            found == name && labels.get(label).is_some_and(|found| found == value)
        };
        assert!(series.iter().any(is_intact), "no {name} with {label}={value:?}");
    }
    assert!(series.iter().any(|(name, _)| name == "gnatsd_varz_http_req_stats_ui_data"));
}
