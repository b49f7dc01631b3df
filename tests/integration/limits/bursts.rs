//! Bursts of requests and events that a large deployment produces are served completely.

use std::time::Duration;

use ringmesh_test_support::{Broker, Kind, eventually};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const CONFIG: &str = "
    system_account: S
    accounts {
        S { users: [{ user: s, password: p }] }
        A { users: [{ user: a, password: p }]
            imports: [{ service: { account: B, subject: work } }] }
        B { users: [{ user: b, password: p }], exports: [{ service: work }] }
    }
";

#[test]
#[ignore = "slow"]
fn every_system_request_of_a_burst_is_answered() {
    const COUNT: usize = 1500;
    let broker = Broker::sharded(CONFIG);
    for (user, subject) in [
        ("a", "REQ.ACCOUNT.PING.CONNZ"),
        ("a", "REQ.USER.INFO"),
        ("s", "REQ.ACCOUNT.A.CONNZ"),
        ("s", "REQ.SERVER.PING"),
        ("s", "DEBUG.SUBSCRIBERS"),
    ] {
        let mut client = broker.login(user, "p");
        client.subscribe("back");
        client.send(format!("PUB $SYS.{subject} back 0\r\n\r\n").repeat(COUNT));
        for response in client.messages(COUNT) {
            assert!(response.json().get("error").is_none(), "{subject}: {}", response.text());
        }
    }
}

#[test]
#[ignore = "slow"]
fn every_connection_of_a_removed_user_has_a_disconnect_event() {
    const COUNT: usize = 1100;
    // The usual soft limit is 1,024 open files.
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).unwrap();
    let broker = Broker::new(CONFIG);
    let mut watcher = broker.login("s", "p");
    watcher.subscribe("$SYS.ACCOUNT.A.DISCONNECT");
    watcher.flush();
    let _clients: Vec<_> = (0..COUNT).map(|_| broker.login("a", "p")).collect();
    broker.reload(&CONFIG.replace("user: a", "user: z"));
    assert_eq!(watcher.messages(COUNT).len(), COUNT);
}

#[test]
#[ignore = "slow"]
fn a_deep_backlog_of_service_requests_loses_none() {
    const COUNT: usize = 25_000;
    let broker = Broker::new(CONFIG);
    let mut service = broker.login("b", "p");
    service.subscribe("work");
    service.flush();
    let mut client = broker.login("a", "p");
    client.subscribe("back");
    client.send("PUB work back 0\r\n\r\n".repeat(COUNT));
    service.messages(COUNT);
    client.flush();
    assert_eq!(client.take_all().len(), 0, "requests got status 503");
}

#[test]
#[ignore = "slow"]
fn a_service_may_respond_to_the_oldest_request_of_a_deep_backlog() {
    let rules = "user: b, permissions: { allow_responses: true }";
    let broker = Broker::new(&CONFIG.replace("user: b", rules));
    let mut service = broker.login("b", "p");
    service.subscribe("work");
    service.flush();
    let mut client = broker.login("a", "p");
    client.subscribe("back");
    client.send("PUB work back 0\r\n\r\n".repeat(70_000));
    let reply = service.messages(70_000).remove(0).reply.unwrap();
    service.send(format!("PUB {reply} 2\r\nok\r\n"));
    assert_eq!(client.messages(1)[0].text(), "ok");
}

#[test]
#[ignore = "slow"]
fn every_request_of_a_burst_has_a_latency_metric() {
    const COUNT: usize = 2500;
    let export = "service: work, latency: { sampling: 100, subject: metrics }";
    let broker = Broker::new(&CONFIG.replace("service: work", export));
    let [mut service, mut watcher] = ["work", "metrics"].map(|subject| {
        let mut client = broker.login("b", "p");
        client.subscribe(subject);
        client.flush();
        client
    });
    let mut client = broker.login("a", "p");
    client.subscribe("back");
    client.send("PUB work back 0\r\n\r\n".repeat(COUNT));
    service.messages(COUNT);
    drop(client);
    assert!(watcher.messages(COUNT).iter().all(|metric| metric.json()["status"] == 408));
}

#[test]
#[ignore = "slow"]
fn a_trace_lists_every_subscriber() {
    const COUNT: usize = 5000;
    let broker = Broker::new("");
    let mut client = broker.client();
    client.subscribe("trace");
    for sid in 0..COUNT {
        client.send(format!("SUB wide s{sid}\r\n"));
    }
    let headers = "NATS/1.0\r\nNats-Trace-Dest: trace\r\nNats-Trace-Only: true\r\n\r\n";
    client.send(format!("HPUB wide {0} {0}\r\n{headers}\r\n", headers.len()));
    assert_eq!(client.messages(1)[0].json()["events"].as_array().unwrap().len(), 1 + COUNT);
}

#[test]
#[ignore = "slow"]
fn closed_connections_list_their_subscriptions_while_there_is_room() {
    let broker = Broker::with_config(Kind::Ringmesh { shards: 1 }, "http: \"127.0.0.1:-1\"");
    let close = |count: usize, sid_prefix: &str| {
        let mut client = broker.client();
        for sid in 0..count {
            client.send(format!("SUB s {sid_prefix}{sid}\r\n"));
        }
        client.flush();
    };
    let listed = || -> Vec<usize> {
        let closed = broker.monitor("/connz?state=closed&subs=1");
        let connections = closed["connections"].as_array().unwrap().iter();
        connections.map(|it| it["subscriptions_list"].as_array().map_or(0, Vec::len)).collect()
    };
    close(2000, "");
    eventually("all are listed", || listed() == [2000]);
    close(9000, &"x".repeat(4000));
    eventually("the log names the limit", || broker.log().contains("of closed connections"));
    // 32 MiB hold nearly 8,000 of these subscriptions.
    eventually("the list is cut short", || matches!(listed()[..], [0, 7900..8000]));
    close(2000, "");
    eventually("the older list has made room", || listed() == [0, 0, 2000]);
}

/// Each trace has 3 MB of events on each shard, which wait for the events of the other shards.
#[test]
#[ignore = "slow"]
fn unfinished_traces_take_bounded_memory() {
    let broker = Broker::with_config(Kind::Ringmesh { shards: 4 }, "");
    let mut clients = [(); 4].map(|()| {
        let mut client = broker.client_with(&format!(r#""name":"{}""#, "x".repeat(3000)));
        for sid in 0..1000 {
            client.send(format!("SUB wide {sid}\r\n"));
        }
        client.flush();
        client
    });
    let before = broker.rss();
    let headers = "NATS/1.0\r\nNats-Trace-Dest: trace\r\nNats-Trace-Only: true\r\n\r\n";
    for client in &mut clients {
        client.send(format!("HPUB wide {0} {0}\r\n{headers}\r\n", headers.len()).repeat(60));
    }
    for client in &mut clients {
        client.flush();
    }
    assert!(broker.peak_rss() < before + (250 << 20), "{} bytes", broker.peak_rss());

    // With 9 MB of events on one shard, a trace reaches the limit however fast the shards are.
    for sid in 1000..3000 {
        clients[0].send(format!("SUB wide {sid}\r\n"));
    }
    clients[0].send(format!("HPUB wide {0} {0}\r\n{headers}\r\n", headers.len()));
    broker.await_log("has reached the limit on control backlog");

    for client in &mut clients {
        client.send("SUB narrow a\r\nSUB narrow b\r\n");
        client.flush();
    }
    let mut tracer = broker.client();
    let sid = tracer.subscribe("later");
    // Until the earlier traces have been published, a new trace may be cut short or dropped.
    eventually("a later trace is complete", || {
        tracer.publish_with_headers(
            "narrow",
            &["Nats-Trace-Dest: later", "Nats-Trace-Only: true"],
            "",
        );
        let trace = tracer.message_within(sid, Duration::from_millis(200));
        trace.is_some_and(|trace| trace.json()["events"].as_array().unwrap().len() == 1 + 8)
    });
}
