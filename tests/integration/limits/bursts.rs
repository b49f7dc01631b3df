//! Bursts of requests and events that a large deployment produces are served completely.

use ringmesh_test_support::Broker;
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
