//! The monitoring endpoints name the connection, member or worker that causes a delay.

use std::time::Duration;

use ringmesh_test_support::client::await_interest;
use ringmesh_test_support::{Broker, Client, Listener, poll};
use serde_json::{Value, json};

/// Publishes on `md.eurusd` until the server reports a lag, and returns that incident.
fn publish_until_lag(broker: &Broker, publisher: &mut Client) -> Value {
    // Random bytes, because a link to a server may be compressed.
    let mut random = fastrand::Rng::with_seed(1);
    let found = poll(|| {
        let payload: Vec<u8> = std::iter::repeat_with(|| random.u8(..)).take(4000).collect();
        publisher.publish("md.eurusd", payload);
        publisher.flush();
        let incidents = broker.monitor("/slowz")["incidents"].take();
        incidents.as_array()?.iter().find(|incident| incident["type"] == "lag").cloned()
    });
    let incident = found.expect("a lag is reported");
    assert_eq!(incident["subjects"][0]["subject"], "md.eurusd", "{incident}");
    assert!(incident["lag_us"].as_u64() >= Some(1_000_000), "{incident}");
    incident
}

#[test]
#[ignore = "slow"]
fn a_subscriber_with_a_backlog_in_its_socket_lags() {
    let broker = Broker::new("");
    let mut publisher = broker.client();
    let mut frozen = broker.client_with(r#""name":"frozen""#);
    frozen.subscribe("md.>");
    frozen.flush();
    let incident = publish_until_lag(&broker, &mut publisher);
    assert_eq!([&incident["name"], &incident["cause"]], ["frozen", "receiver"]);
    let first = || broker.monitor("/connz?sort=lag")["connections"][0].take();
    assert!(first()["name"] == "frozen" && first()["lag_us"].as_u64() >= Some(1_000_000));

    frozen.flush();
    poll(|| (first()["lag_us"] == 0).then_some(())).expect("the lag ends");
}

#[test]
#[ignore = "slow"]
fn a_route_to_a_server_that_does_not_read_lags() {
    let start = |name: &str, routes: &str| {
        let cluster = format!("cluster {{ name: c, listen: {{route}}, routes: [{routes}] }}");
        Broker::new(&format!("server_name: {name}\nwrite_deadline: 1h\n{cluster}"))
    };
    let near = start("near", "");
    let far = start("far", &format!("nats://{}", near.address(Listener::Route)));
    let (mut publisher, mut subscriber) = (near.client(), far.client());
    subscriber.subscribe("md.>");
    await_interest(&mut publisher, &mut subscriber);
    far.signal("STOP");
    let incident = publish_until_lag(&near, &mut publisher);
    let first = near.monitor("/routez?sort=lag")["routes"][0].take();
    assert!(first["rid"] == incident["cid"] && first["lag_us"].as_u64() >= Some(1_000_000));
    far.signal("CONT");
}

#[test]
fn a_client_that_only_subscribes_is_the_busiest() {
    let broker = Broker::new("");
    let mut chatty = broker.client_with(r#""name":"chatty""#);
    (0..20).for_each(|_| chatty.publish("ticks", "1"));
    chatty.flush();
    let mut churner = broker.client_with(r#""name":"churner""#);
    let lines = (0..2000).map(|sid| format!("SUB r.{sid}.* {sid}\r\nUNSUB {sid}\r\n"));
    churner.send(lines.collect::<String>());
    churner.flush();
    let listed = broker.monitor("/connz?sort=busy")["connections"].take();
    assert_eq!([&listed[0]["name"], &listed[1]["name"]], ["churner", "chatty"]);
    assert!(listed[0]["busy_us"].as_u64() > listed[1]["busy_us"].as_u64(), "{listed}");
    assert!(listed[0]["shard"].is_u64());
}

#[test]
fn the_system_account_names_the_slow_member_of_a_service() {
    let accounts = "accounts { A { users: [{ user: a, password: a }] }, \
                    SYS { users: [{ user: sys, password: sys }] } }\nsystem_account: SYS";
    let broker = Broker::new(accounts);
    let mut caller = broker.login("a", "a");
    caller.subscribe("inbox.*");
    // Each member is alone in the group when it gets its request.
    let mut members = Vec::new();
    for (name, millis, headers) in
        [("gone", 0, &[][..]), ("slow", 30, &["Nats-Service-Error-Code: 500"][..])]
    {
        let mut member = broker.client_with(&format!(r#""user":"a","pass":"a","name":"{name}""#));
        let sid = member.queue_subscribe("price", "pricing");
        member.flush();
        caller.publish_with_reply("price", &format!("inbox.{name}"), "");
        member.message();
        assert!(member.message_within(sid, Duration::from_millis(millis.max(1))).is_none());
        member.publish_with_headers(&format!("inbox.{name}"), headers, "");
        caller.message();
        if name == "gone" {
            member.unsubscribe(sid);
            member.flush();
        }
        members.push(member);
    }
    let mut admin = broker.login("sys", "sys");
    let mut ask = |page: &str, options: &str| {
        admin.request(&format!("$SYS.REQ.SERVER.PING.{page}"), options).json()["data"].take()
    };
    let service = ask("SERVICEZ", r#"{"members":true}"#)["services"][0].take();
    assert_eq!(service["last_minute"]["count"], 2, "{service}");
    let [member] = &service["members"].as_array().unwrap()[..] else { panic!("{service}") };
    assert_eq!((&member["name"], &member["errors"]), (&"slow".into(), &1.into()));
    assert!(member["p50_us"].as_u64() >= Some(25_000), "{member}");
    assert!(ask("SERVICEZ", "")["services"][0]["members"].is_null());
    assert!(ask("SLOWZ", "")["incidents"].is_array());
    let turns = ask("LATENCYZ", r#"{"buckets":true}"#)["stages"][3]["last_minute"].take();
    assert!(turns["count"].as_u64() > Some(0) && turns["buckets"].is_array(), "{turns}");
}

#[test]
fn a_consumer_names_the_worker_that_has_its_oldest_job() {
    let broker = Broker::new("jetstream { store_dir: {dir} }");
    let mut admin = broker.client();
    admin.js_ok("STREAM.CREATE.JOBS", json!({ "name": "JOBS", "subjects": ["jobs"] }));
    let config =
        json!({ "durable_name": "W", "ack_policy": "explicit", "ack_wait": 3_600_000_000_000_u64 });
    admin.js_ok("CONSUMER.CREATE.JOBS.W", json!({ "stream_name": "JOBS", "config": config }));
    (1..=3).for_each(|seq| admin.store("jobs", seq, "job"));
    let [(mut fast, done), _slow, _later] = ["fast", "slow", "later"].map(|name| {
        let mut worker = broker.client_with(&format!(r#""name":"{name}""#));
        let sid = worker.subscribe(&format!("inbox.{name}"));
        worker.publish_with_reply(
            "$JS.API.CONSUMER.MSG.NEXT.JOBS.W",
            &format!("inbox.{name}"),
            "1",
        );
        let job = worker.message();
        // Many clients do this before they start on the job.
        worker.unsubscribe(sid);
        worker.flush();
        (worker, job)
    });
    fast.request(done.reply.as_deref().unwrap(), "+ACK");

    let stream =
        broker.monitor("/jsz?consumers=1")["account_details"][0]["stream_detail"][0].take();
    assert!(stream["shard"].is_u64() && stream["commit_latency"]["count"].as_u64() >= Some(3));
    let consumer = &stream["consumer_detail"][0];
    assert_eq!(consumer["ack_latency"]["count"], 1, "{consumer}");
    let job = &consumer["oldest_job"];
    assert_eq!((&job["stream_seq"], &job["name"]), (&2.into(), &"slow".into()), "{job}");
    let found = broker.monitor(&format!("/connz?pull={}", job["pull"].as_str().unwrap()));
    assert_eq!((&found["total"], &found["connections"][0]["cid"]), (&1.into(), &job["cid"]));
}

#[test]
fn a_consumer_lists_the_members_of_its_push_group() {
    let broker = Broker::new("jetstream { store_dir: {dir} }");
    let mut admin = broker.client();
    admin.js_ok("STREAM.CREATE.JOBS", json!({ "name": "JOBS", "subjects": ["jobs"] }));
    let config = json!({
        "durable_name": "W", "ack_policy": "explicit", "deliver_subject": "to",
        "deliver_group": "pool",
    });
    admin.js_ok("CONSUMER.CREATE.JOBS.W", json!({ "stream_name": "JOBS", "config": config }));
    let mut bystander = broker.client_with(r#""name":"bystander""#);
    bystander.subscribe("to");
    bystander.flush();
    let mut worker = broker.client_with(r#""name":"sloth""#);
    let sid = worker.queue_subscribe("to", "pool");
    worker.flush();
    for (seq, verdict) in [(1, "+ACK"), (2, "+ACK"), (3, "+TERM")] {
        admin.store("jobs", seq, "job");
        let job = worker.message();
        assert!(worker.message_within(sid, Duration::from_millis(30)).is_none());
        worker.request(job.reply.as_deref().unwrap(), verdict);
    }
    let stream =
        broker.monitor("/jsz?consumers=1")["account_details"][0]["stream_detail"][0].take();
    let listed = broker.monitor("/servicez?members=1")["consumers"][0].take();
    assert_eq!([&listed["stream"], &listed["name"]], ["JOBS", "W"]);
    for workers in [&stream["consumer_detail"][0]["workers"], &listed["workers"]] {
        let [worker] = &workers.as_array().unwrap()[..] else { panic!("{workers}") };
        assert_eq!((&worker["name"], &worker["errors"]), (&"sloth".into(), &1.into()));
        assert!(worker["last_minute"]["count"] == 2 && worker["p50_us"].as_u64() >= Some(25_000));
    }
}

#[test]
#[ignore = "slow"]
#[expect(clippy::disallowed_methods, reason = "the length of the pause is the input")]
fn a_pause_of_the_server_is_an_incident() {
    let broker = Broker::new("");
    let mut client = broker.client();
    client.flush();
    broker.signal("STOP");
    // A shard of an idle server may sleep through a second of it.
    std::thread::sleep(Duration::from_millis(2500));
    broker.signal("CONT");
    let is_found = |incident: &Value| {
        incident["type"] == "pause" && incident["lag_us"].as_u64() >= Some(1_000_000)
    };
    let incidents = || broker.monitor("/slowz")["incidents"].take();
    poll(|| incidents().as_array()?.iter().any(is_found).then_some(())).expect("a pause");
}

#[test]
#[ignore = "slow"]
fn a_ping_finds_the_stopped_subscriber_of_a_light_feed() {
    let broker = Broker::new("");
    let mut publisher = broker.client();
    let mut frozen = broker.client_with(r#""name":"frozen""#);
    frozen.subscribe("ticks");
    frozen.flush();
    let first = || broker.monitor("/connz?sort=lag&ping=1")["connections"][0].take();
    let found = poll(|| {
        publisher.publish("ticks", "1");
        publisher.flush();
        Some(first()).filter(|first| first["lag_us"].as_u64() >= Some(1_000_000))
    });
    assert_eq!(found.expect("a lag is reported")["name"], "frozen");
    // The subscriber's kernel may delay its ACK of the last message.
    let drained = poll(|| Some(first()).filter(|first| first["backlog_bytes"] == 0));
    assert!(drained.expect("no backlog")["lag_us"].as_u64() >= Some(1_000_000));
    frozen.flush();
    poll(|| (first()["lag_us"] == 0).then_some(())).expect("the lag ends");
}
