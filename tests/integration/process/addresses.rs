//! The addresses that listeners bind, and those that a server takes for its own.

use std::net::{TcpListener, TcpStream};
use std::process::Command;

use ringmesh_test_support::netns::{self, Namespace};
use ringmesh_test_support::ports::Port;
use ringmesh_test_support::{Broker, Kind, Listener, eventually, skipped};

const LISTENERS: [Listener; 7] = [
    Listener::Client,
    Listener::Route,
    Listener::Leaf,
    Listener::Gateway,
    Listener::Mqtt,
    Listener::WebSocket,
    Listener::Monitor,
];

fn has_ipv6(what: &str) -> bool {
    let trial = TcpListener::bind("[::1]:0");
    trial.inspect_err(|error| skipped(&format!("{what}: no IPv6: {error}"))).is_ok()
}

/// Starts a server with all listeners on `host`, and asserts which of `127.0.0.1` and `::1` they
/// accept at. The server runs as the trailing arguments of `wrapper`.
fn assert_accepts(wrapper: &[&str], host: &str, expected: [bool; 2]) {
    let dir = tempfile::tempdir().unwrap();
    let at = format!("host: {host:?}, port: -1");
    let config = format!(
        "{at}, server_name: one, http: {:?}, system_account: S, accounts {{ S {{}} }}
         jetstream {{ store_dir: {:?} }}
         cluster {{ name: c, {at}, routes: [\"nats://127.0.0.1:1\"] }}
         gateway {{ name: c, {at} }}
         leafnodes {{ {at} }}
         mqtt {{ {at} }}
         websocket {{ {at}, no_tls: true }}",
        if host.contains(':') { format!("[{host}]:-1") } else { format!("{host}:-1") },
        dir.path().join("store"),
    );
    let path = dir.path().join("server.conf");
    std::fs::write(&path, config).unwrap();
    let mut command = Command::new(wrapper[0]);
    command.args(&wrapper[1..]).arg(Kind::DEFAULT.binary()).args(["--shards", "1", "-c"]).arg(path);
    let mut broker = Broker::spawn(Kind::DEFAULT, &mut command);
    broker.await_ready().unwrap();
    for listener in LISTENERS {
        let port: u16 = broker.address(listener).rsplit(':').next().unwrap().parse().unwrap();
        let accepts = ["127.0.0.1", "::1"].map(|ip| TcpStream::connect((ip, port)).is_ok());
        assert_eq!(accepts, expected, "{listener:?} on {host}");
    }
}

#[test]
fn either_wildcard_accepts_both_families_on_every_listener() {
    if has_ipv6("dual-stack listeners") {
        for host in ["0.0.0.0", "::"] {
            assert_accepts(&["env"], host, [true, true]);
        }
    }
}

#[test]
fn a_wildcard_accepts_ipv4_despite_bindv6only() {
    if !has_ipv6("bindv6only") || !netns::available("bindv6only") {
        return;
    }
    Namespace::new().enter(|| match std::fs::write("/proc/sys/net/ipv6/bindv6only", "1") {
        Ok(()) => assert_accepts(&["env"], "0.0.0.0", [true, true]),
        Err(error) => skipped(&format!("bindv6only: {error}")),
    });
}

#[test]
fn localhost_is_bound_by_ipv4_on_every_listener() {
    let dir = tempfile::tempdir().unwrap();
    let hosts = dir.path().join("hosts");
    std::fs::write(&hosts, "::1 localhost\n127.0.0.1 localhost\n").unwrap();
    let script = r#"mount --bind "$0" /etc/hosts && exec "$@""#;
    let wrapper = ["unshare", "-m", "sh", "-c", script, hosts.to_str().unwrap()];
    let trial = Command::new(wrapper[0]).args(&wrapper[1..]).arg("true").output();
    if !trial.is_ok_and(|output| output.status.success()) {
        return skipped("localhost with two addresses: no mount namespaces");
    }
    if has_ipv6("localhost with two addresses") {
        assert_accepts(&wrapper, "localhost", [true, false]);
    }
}

#[test]
fn members_on_two_addresses_with_one_port_connect_and_skip_themselves() {
    let port = Port::reserve();
    let port = port.number;
    let member = |host: &str, routes: &str| {
        let config = format!(
            "debug: true, cluster {{ name: c, listen: \"{host}:{port}\", routes: [{routes}] }}"
        );
        Broker::new(&config)
    };
    let [first, second] = [1, 2].map(|last| format!("\"nats://127.0.0.{last}:{port}\""));
    // Only the second member knows the other, because `127.0.0.2` is no interface's address.
    let members = [member("127.0.0.1", &first), member("127.0.0.2", &format!("{first}, {second}"))];
    for member in &members {
        eventually("the members are connected", || member.monitor("/varz")["remotes"] == 1);
        assert!(!member.log().contains("leads to this server"), "a member dials itself");
    }
}

#[test]
fn gateways_and_leaf_nodes_dial_their_own_port_on_another_address() {
    let reserved = [Port::reserve(), Port::reserve()];
    let [gateway, leaf] = reserved.each_ref().map(|port| port.number);
    let _hub = Broker::new(&format!(
        "gateway {{ name: a, listen: \"127.0.0.1:{gateway}\" }}
         leafnodes {{ listen: \"127.0.0.1:{leaf}\" }}
         system_account: S, accounts {{ S {{}} }}"
    ));
    let peer = Broker::new(&format!(
        "gateway {{ name: b, listen: \"127.0.0.2:{gateway}\"
                    gateways: [{{ name: a, url: \"nats://127.0.0.1:{gateway}\" }}] }}"
    ));
    eventually("the gateway is connected", || {
        peer.monitor("/gatewayz")["outbound_gateways"]["a"].is_object()
    });
    let edge = Broker::new(&format!(
        "leafnodes {{ listen: \"127.0.0.2:{leaf}\"
                      remotes: [{{ url: \"nats://127.0.0.1:{leaf}\" }}] }}"
    ));
    eventually("the leaf node is connected", || edge.monitor("/leafz")["leafnodes"] == 1);
}

#[test]
fn the_port_of_a_killed_server_is_closed_when_it_has_exited() {
    let port = Port::reserve();
    let mut broker = Broker::start_on(Kind::DEFAULT, port.number.into(), &["--shards", "1"]);
    let address = broker.address(Listener::Client);
    drop(broker.client());
    broker.kill();
    assert!(TcpStream::connect(address).is_err());
}
