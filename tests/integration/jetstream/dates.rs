//! Dates at the ends of their range, which applications use for "from the start" and "for ever".

use ringmesh_test_support::{Broker, Kind, eventually};
use serde_json::json;

const EPOCH: &str = "1970-01-01T00:00:00Z";
const LAST: &str = "9999-12-31T23:59:59Z";

#[test]
fn the_first_and_the_last_date_work_in_every_field() {
    let mut broker = Broker::with_config(Kind::DEFAULT, "jetstream { store_dir: {dir} }");
    let mut client = broker.client();
    let config = json!({
        "name": "S", "subjects": ["s.*"], "allow_direct": true, "allow_msg_schedules": true,
    });
    client.js_ok("STREAM.CREATE.S", config);
    client.store("s.a", 1, "x");
    let dates = ["0001-01-01T00:00:00Z", "1969-12-31T23:59:59Z", EPOCH, LAST];
    for (number, date) in dates.into_iter().enumerate() {
        let is_past = date != LAST;
        let mut get = |body: serde_json::Value| {
            client.request("$JS.API.DIRECT.GET.S", &body.to_string()).status()
        };
        assert_eq!(get(json!({"start_time": date})), (!is_past).then_some(404), "{date}");
        let up_to = json!({"multi_last": ["s.a"], "up_to_time": date});
        assert_eq!(get(up_to), is_past.then_some(404), "{date}");
        let config = json!({"deliver_policy": "by_start_time", "opt_start_time": date});
        let info = client.js_ok("CONSUMER.CREATE.S", json!({"stream_name": "S", "config": config}));
        assert_eq!(info["config"]["opt_start_time"], date);
        assert_eq!(info["num_pending"], u64::from(is_past), "{date}");
        let name = format!("M{number}");
        let config = json!({"name": name, "mirror": {"name": "S", "opt_start_time": date}});
        client.js_ok(&format!("STREAM.CREATE.{name}"), config);
        eventually("the mirror has caught up", || {
            client.js_ok(&format!("STREAM.INFO.{name}"), "")["state"]["messages"]
                == u64::from(is_past)
        });
    }
    let schedule = [&format!("Nats-Schedule: @at {LAST}"), "Nats-Schedule-Target: s.a"];
    assert_eq!(client.request_with_headers("s.b", &schedule, "").json()["seq"], 2);
    let config = json!({"durable_name": "C"});
    client.js_ok("CONSUMER.CREATE.S.C", json!({"stream_name": "S", "config": config}));
    let paused = client.js_ok("CONSUMER.PAUSE.S.C", json!({"pause_until": LAST}));
    // Go's durations are signed, and its clients reject a response with a larger number.
    assert_eq!(paused["pause_remaining"], i64::MAX);
    broker.restart();
    let info = broker.client().js_ok("CONSUMER.INFO.S.C", "");
    assert_eq!(info["config"]["pause_until"], LAST);
    assert_eq!((&info["paused"], &info["pause_remaining"]), (&json!(true), &json!(i64::MAX)));
}

#[test]
fn utc_and_the_local_zone_need_no_database() {
    // A database with one unrelated zone takes the place of the system's.
    let zones = tempfile::tempdir().unwrap();
    std::fs::write(zones.path().join("Other"), "TZif").unwrap();
    let store = tempfile::tempdir().unwrap();
    let mut command = Kind::DEFAULT.command();
    command.env("TZDIR", zones.path()).args(["-a", "127.0.0.1", "-p", "-1", "-js", "-sd"]);
    let mut broker = Broker::spawn(Kind::DEFAULT, command.arg(store.path()));
    broker.await_ready().unwrap();
    let mut client = broker.client();
    let config = json!({"name": "S", "subjects": ["s.*"], "allow_msg_schedules": true});
    client.js_ok("STREAM.CREATE.S", config);
    for (zone, is_known) in [("UTC", true), ("Local", true), ("Europe/Berlin", false)] {
        let header = format!("Nats-Schedule-Time-Zone: {zone}");
        let schedule = ["Nats-Schedule: 0 0 9 * * *", "Nats-Schedule-Target: s.a", &header];
        let response = client.request_with_headers("s.b", &schedule, "").json();
        assert_eq!(response["error"].is_null(), is_known, "{zone}: {response}");
    }
}
