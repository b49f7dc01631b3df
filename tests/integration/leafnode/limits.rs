//! Leaf node limits: minimum version, dial timeout and write deadline.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use super::{Hub, start};
use ringmesh_test_support::{Broker, Kind, eventually, on_each_kind, poll};

on_each_kind! {
    server_below_min_version_gets_an_error
    remote_dial_timeout_is_enforced
    a_leaf_node_has_a_write_deadline_of_its_own
}

fn server_below_min_version_gets_an_error(kind: Kind) {
    let hub = Hub::start(kind, "min_version: \"2.10.0\"", "");
    for version in ["2.9.21", ""] {
        let mut old = hub.raw(&format!(r#","name":"N","cluster":"N","version":"{version}""#));
        old.await_text("\"connect_info\":true");
        let end = old.read_to_end();
        let error = "-ERR 'connection rejected since minimum version required is \"2.10.0\"'\r\n";
        assert!(end.contains(error), "{version}: {end}");
    }
    hub.raw(r#","name":"N","cluster":"N","version":"2.10.0""#).drain();
}

/// A listener with a full accept backlog, and the connections that fill it.
fn full_listener() -> (TcpListener, Vec<TcpStream>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    rustix::net::listen(&listener, 0).unwrap();
    let address: SocketAddr = listener.local_addr().unwrap();
    let dial = || TcpStream::connect_timeout(&address, Duration::from_millis(200)).ok();
    let fill = std::iter::from_fn(dial).collect();
    (listener, fill)
}

fn remote_dial_timeout_is_enforced(kind: Kind) {
    let (slow, _fill) = full_listener();
    let (quick, _more) = full_listener();
    let [slow, quick] = [slow, quick].map(|listener| {
        let address = listener.local_addr().unwrap();
        (listener, address)
    });
    let text = format!(
        "accounts {{ A {{}} }}\nconnect_error_reports: 1\n\
         leafnodes {{ dial_timeout: 1h, reconnect: 10ms, remotes: [\n\
         {{ url: \"nats-leaf://{}\" }},\n\
         {{ url: \"nats-leaf://{}\", account: A, dial_timeout: 20ms }} ] }}\n",
        slow.1, quick.1
    );
    let (broker, _home) = start(kind, &text, &[]);
    // With the default timeout, each of these dials would take a second.
    let failed = |at: SocketAddr| {
        let log = broker.log();
        let lines = log.lines().filter(|line| line.contains("Error trying to connect as leafnode"));
        lines.filter(|line| line.contains(&at.to_string()) && line.contains("i/o timeout")).count()
    };
    assert!(poll(|| (failed(quick.1) >= 3).then_some(())).is_some(), "{}", broker.log());
    assert_eq!(failed(slow.1), 0, "{}", broker.log());
}

/// The client write deadline is set to an hour.
fn a_leaf_node_has_a_write_deadline_of_its_own(kind: Kind) {
    let own = "write_deadline: 100ms\nwrite_timeout: close";
    let hub = Hub::start(kind, own, "write_deadline: 1h\nmax_pending: 1GB");
    let mut leaf = hub.raw(r#","name":"N","cluster":"N""#);
    leaf.send("LS+ x\r\n");
    leaf.drain();
    let mut client = hub.client();
    client.subscribe("x");
    let closed = poll(|| {
        client.publish("x", vec![b'x'; 500_000]);
        assert_eq!(client.message().payload.len(), 500_000);
        hub.broker.log().contains("Slow Consumer Detected: WriteDeadline of 100ms").then_some(())
    });
    assert!(closed.is_some(), "{}", hub.broker.log());
    hub.broker.await_log("Leafnode connection closed: Slow Consumer (Write Deadline)");
}

#[test]
fn varz_counts_the_subscriptions_of_leaf_nodes() {
    let hub = Broker::new("leafnodes { listen: {leaf} }");
    let count = || hub.monitor("/varz")["subscriptions"].as_u64().unwrap();
    let mut leaf = hub.leaf("");
    leaf.flush();
    let before = count();
    leaf.send_lines("LS+ one\nLS+ two workers 3");
    eventually("both are counted", || count() == before + 2);
    drop(leaf);
    eventually("neither is counted", || count() <= before);
}
