//! How a server notices that a link is down, and reports that to a probe.

use ringmesh_test_support::ports::Port;
use ringmesh_test_support::{Broker, Kind, Listener, eventually, on_each_kind};

use super::clusters::Cluster;

on_each_kind! {
    leaf_nodes_have_their_own_pings
    gateways_have_their_own_pings
    readiness_follows_the_enabled_remotes
}

const PINGS: &str = "listen: \"127.0.0.1:-1\", ping_interval: \"100ms\", ping_max: 3";
/// With these settings, a silent peer would outlast the test.
const CLIENT_PINGS: &str = "ping_interval: \"1h\", ping_max: 100000";
const READY: &str = "/healthz?leaf-remotes-connected=true";

fn leaf_nodes_have_their_own_pings(kind: Kind) {
    check_pings(kind, "leafnodes { compression: off", Listener::Leaf, "CONNECT {}");
}

fn gateways_have_their_own_pings(kind: Kind) {
    let handshake = r#"CONNECT {"name":"NX","gateway":"X"}
INFO {"server_id":"NX","gateway":"X","gateway_nrp":true,"gateway_iom":true}"#;
    check_pings(kind, "gateway { name: A", Listener::Gateway, handshake);
}

fn check_pings(kind: Kind, block: &str, listener: Listener, handshake: &str) {
    if !kind.is_at_least("2.15.3") {
        return;
    }
    let broker = Broker::with_config(kind, &format!("{block}, {PINGS} }}\n{CLIENT_PINGS}"));
    let mut peer = broker.connect(listener);
    peer.send_lines(handshake);
    let received = peer.read_to_end();
    assert!(received.contains("Stale Connection"), "{received}");
}

fn remotes(list: &str) -> String {
    format!("leafnodes {{ reconnect: \"50ms\", remotes: [{list}] }}")
}

fn is_ready(site: &Broker) -> bool {
    site.monitor(READY)["status"] == "ok"
}

fn readiness_follows_the_enabled_remotes(kind: Kind) {
    if !kind.is_at_least("2.15.3") {
        return;
    }
    let mut hub = Broker::with_config(kind, "leafnodes { listen: {leaf} }");
    let closed = Port::reserve();
    let config = |is_disabled: bool| {
        let live = format!("{{ url: \"nats://{}\" }}", hub.address(Listener::Leaf));
        let url = format!("nats://site:secret@{}", closed.address());
        remotes(&format!("{live}, {{ url: {url:?}, disabled: {is_disabled} }}"))
    };
    let site = Broker::with_args(kind, &config(false), &["-m", "-1"]);
    let errors = || site.monitor(&format!("{READY}&details=true"))["errors"].clone();
    eventually("one remote is connected", || errors().as_array().unwrap().len() == 1);
    let error = errors()[0]["error"].to_string();
    assert!(error.contains(&closed.address()) && !error.contains("secret"), "{error}");
    assert_eq!(site.monitor("/healthz")["status"], "ok");
    site.reload(&config(true));
    eventually("the site is ready", || is_ready(&site));
    hub.stop();
    eventually("the site is cut off", || !is_ready(&site));
}

#[test]
fn a_standby_is_ready_only_while_another_remote_is_connected() {
    let cluster = Cluster::start(&[Kind::DEFAULT; 2]);
    let [active, standby] = [0, 1].map(|node| cluster.remote(node));
    let site = Broker::with_args(Kind::DEFAULT, &remotes(&active), &["-m", "-1"]);
    eventually("the remote is connected", || is_ready(&site));
    site.reload(&remotes(&format!("{active}, {standby}")));
    site.await_log("standing by");
    eventually("the standby counts", || is_ready(&site));
    site.reload(&remotes(&standby));
    assert!(!is_ready(&site) || site.monitor("/leafz")["leafnodes"] == 1);
}
