//! A server whose clients want more file descriptors than it has.

use std::net::TcpStream;

use ringmesh_test_support::client::await_interest;
use ringmesh_test_support::{Broker, Listener, eventually};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

const LIMIT: u64 = 128;

fn start(config: &str) -> Broker {
    let broker = Broker::new(config);
    let limit = Rlimit { current: Some(LIMIT), maximum: Some(LIMIT) };
    prlimit(Pid::from_raw(broker.pid().cast_signed()), Resource::Nofile, limit).unwrap();
    broker
}

fn flood(broker: &Broker, listener: Listener) -> Vec<TcpStream> {
    let sockets = (0..LIMIT).map(|_| broker.dial(listener)).collect();
    broker.await_log("Refusing connections");
    sockets
}

#[test]
fn connections_leave_descriptors_for_storage_and_monitoring() {
    let config = "jetstream { store_dir: {dir} }\nhttp: \"127.0.0.1:-1\"\n\
        leafnodes { listen: \"127.0.0.1:-1\", authorization { timeout: 60 } }";
    for listener in [Listener::Client, Listener::Leaf] {
        let broker = start(config);
        let mut client = broker.client();
        let idle = flood(&broker, listener);
        client.js_ok("STREAM.CREATE.S", r#"{"name":"S","subjects":["s"]}"#);
        (1..=4).for_each(|seq| client.store("s", seq, &"x".repeat(500_000)));
        assert_eq!(broker.monitor("/healthz")["status"], "ok");
        drop(idle);
        eventually("clients are admitted again", || {
            broker.dial(Listener::Client).peek(&mut [0]).is_ok_and(|len| len == 1)
        });
    }
}

#[test]
fn clients_leave_descriptors_for_routes() {
    let cluster =
        |routes: &str| format!("cluster {{ name: C, listen: {{route}}, routes: [{routes}] }}");
    let full = start(&cluster(""));
    let mut local = full.client();
    let _idle = flood(&full, Listener::Client);
    // Together these peers need more than the share of routes, so each must return its part. A
    // route to a killed peer keeps its descriptor for up to a second.
    let seed = format!("\"nats://{}\"", full.address(Listener::Route));
    for _ in 0..5 {
        let peer = Broker::new(&cluster(&seed));
        await_interest(&mut peer.client(), &mut local);
    }

    let peer = Broker::new(&cluster(""));
    full.reload(&cluster(&format!("\"nats://{}\"", peer.address(Listener::Route))));
    await_interest(&mut peer.client(), &mut local);
}
