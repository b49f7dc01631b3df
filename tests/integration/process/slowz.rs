//! `/slowz`: which connection fell behind, on which subjects, and why.

use std::net::{Shutdown, TcpStream};

use ringmesh_test_support::client::{await_interest, encode_pub};
use ringmesh_test_support::netns::{Namespace, Veth, available};
use ringmesh_test_support::{Broker, Client, Kind, Listener, TIMEOUT, eventually, poll};
use serde_json::Value;

/// Stalls begin at 512 KiB. No timer closes a connection.
const LIMITS: &str = "max_pending: 8MB\nwrite_deadline: 1h\nping_max: 1000\n";

#[test]
fn a_client_that_stops_reading_stalls_and_becomes_a_slow_consumer() {
    let accounts = "accounts { A { users: [{ user: ann, password: pw }] } }";
    let broker = Broker::new(&format!("{LIMITS}{accounts}"));
    let at_start = broker.monitor("/slowz")["incidents"].take();
    assert!(at_start.as_array().unwrap().iter().all(|incident| incident["type"] == "pause"));
    let mut stalled = broker.client_with(r#""user":"ann","pass":"pw","name":"<sleepy>""#);
    stalled.subscribe(">");
    stalled.flush();
    let slowz = || broker.monitor("/slowz");
    let closed = publish_until(&mut broker.login("ann", "pw"), "slow_consumer", slowz);
    assert_eq!(closed["reason"], "Slow Consumer (Pending Bytes)");
    assert_eq!(closed["cause"], "receiver", "{closed}");
    let subjects: Vec<_> = closed["subjects"].as_array().unwrap().iter().collect();
    assert_eq!(
        subjects.iter().map(|entry| &entry["subject"]).collect::<Vec<_>>(),
        ["heavy", "light"]
    );
    let mut incidents = slowz()["incidents"].as_array().unwrap().clone();
    // On a busy machine, this takes long enough for a lag to be reported too, or a pause.
    incidents.retain(|incident| incident["type"] != "lag" && incident["type"] != "pause");
    assert_eq!([&incidents[0]["type"], &incidents[1]["type"]], ["slow_consumer", "stall"]);
    let port = stalled.socket().local_addr().unwrap().port();
    for incident in incidents {
        let names = ["kind", "name", "authorized_user", "account"].map(|key| &incident[key]);
        assert_eq!(names, ["Client", "<sleepy>", "ann", "A"]);
        assert!(incident["port"] == port && incident["pending_bytes"].as_u64() > Some(512 << 10));
    }
}

#[test]
fn a_publisher_that_waits_is_named_with_its_subscriber() {
    let broker = Broker::sharded("write_deadline: 1h, max_pending_total: 256MB");
    let mut archive = broker.client_with(r#""name":"archive""#);
    archive.subscribe("prices");
    archive.flush();
    let mut exchange = broker.client_with(r#""name":"exchange""#);
    let message = encode_pub("prices", "", &[b'x'; 4_000]);
    let socket = exchange.socket().try_clone().unwrap();
    let feed = std::thread::spawn(move || while exchange.try_send(&message).is_ok() {});
    let held = poll(|| {
        (0..20).for_each(|_| _ = archive.message());
        let incidents = broker.monitor("/slowz")["incidents"].take();
        incidents.as_array()?.iter().find(|incident| incident["type"] == "held").cloned()
    });
    socket.shutdown(Shutdown::Both).unwrap();
    feed.join().unwrap();
    let held = held.expect("an incident");
    assert_eq!([&held["kind"], &held["name"]], ["Client", "exchange"]);
    assert_eq!([&held["waits_for"]["kind"], &held["waits_for"]["name"]], ["Client", "archive"]);
    assert!(held["lag_us"].as_u64() >= Some(1_000_000), "{held}");
    broker.await_log(r#"Client "exchange" has been held for"#);
    broker.await_log(&format!(r#"of Client cid:{} "archive""#, held["waits_for"]["cid"]));
}

#[test]
fn a_route_to_a_stopped_server_stalls() {
    let start = |name: &str, routes: &str| {
        let cluster = format!("cluster {{ name: c, listen: {{route}}, routes: [{routes}] }}");
        Broker::new(&format!("{LIMITS}server_name: {name}\n{cluster}"))
    };
    let near = start("near", "");
    let far = start("far", &format!("nats://{}", near.address(Listener::Route)));
    let (mut publisher, mut subscriber) = (near.client(), far.client());
    subscriber.subscribe("heavy");
    await_interest(&mut publisher, &mut subscriber);
    far.signal("STOP");
    let stall = publish_until(&mut publisher, "stall", || near.monitor("/slowz"));
    assert_eq!([&stall["kind"], &stall["name"]], ["Router", "far"]);
    // If the route was measured as slow first, the write in progress alone can exceed its mark.
    for pending in stall["subjects"].as_array().unwrap() {
        assert_eq!([&pending["account"], &pending["subject"]], ["$G", "heavy"], "{stall}");
    }
}

#[test]
fn a_route_sheds_only_the_account_that_fills_it() {
    let start = |name: &str, routes: &str| {
        let cluster = format!(
            "cluster {{ name: c, listen: {{route}}, pool_size: 1, write_deadline: 1h, \
             routes: [{routes}] }}"
        );
        let accounts = "accounts { A { users: [{ user: ann, password: pw }] }, \
                        B { users: [{ user: bob, password: pw }] } }";
        let limits = format!("{LIMITS}max_pending_total: 16MB");
        Broker::new(&format!("{limits}\nserver_name: {name}\n{cluster}\n{accounts}"))
    };
    let near = start("near", "");
    let far = start("far", &format!("nats://{}", near.address(Listener::Route)));
    let [(mut ann, _far_ann), (mut bob, mut far_bob)] = ["ann", "bob"].map(|user| {
        let (mut publisher, mut subscriber) = (near.login(user, "pw"), far.login(user, "pw"));
        subscriber.subscribe("feed");
        await_interest(&mut publisher, &mut subscriber);
        (publisher, subscriber)
    });
    far.signal("STOP");
    // Pausing does not help against publishers that send one message each.
    let mut publishers = Vec::new();
    let shed = poll(|| {
        let mut publisher = near.login("ann", "pw");
        publisher.publish("feed", vec![b'x'; 1_000_000]);
        publishers.push(publisher);
        let incidents = near.monitor("/slowz")["incidents"].take();
        incidents.as_array()?.iter().find(|incident| incident["type"] == "shed").cloned()
    });
    let shed = shed.expect("the route sheds");
    assert_eq!([&shed["kind"], &shed["name"], &shed["account"]], ["Router", "far", "A"]);
    assert!(shed["shed_msgs"].as_u64() > Some(0), "{shed}");
    near.await_log("sheds messages of account A");
    assert!(near.monitor("/varz")["slow_consumer_stats"]["routes"].as_u64() > Some(0));
    // The request is shed, but it has a responder. A status would arrive before the next message.
    ann.subscribe("inbox");
    ann.flush();
    let connz = || near.monitor("/connz?user=ann&auth=true&sort=cid&limit=1");
    let published = || connz()["connections"][0]["in_msgs"].as_u64().unwrap();
    let before = published();
    ann.publish_with_reply("feed", "inbox", "");
    // The request may pause its sender, which would then not respond to a flush.
    eventually("the server to read the request", || published() > before);
    let mut other = near.login("ann", "pw");
    other.publish("inbox", "next");
    assert_eq!(ann.message().text(), "next");
    bob.publish("feed", "kept");
    bob.flush();
    far.signal("CONT");
    assert_eq!(far_bob.message().text(), "kept");
}

#[test]
fn a_cut_cable_is_attributed_to_the_network() {
    if !available("a cut cable") {
        return;
    }
    let (near, far) = (Namespace::new(), Namespace::new());
    let cable = Veth::new(&near, "10.96.0.1", &far, "10.96.0.2");
    let args = ["-a", "0.0.0.0", "-m", "-1"];
    let broker = near.enter(|| Broker::with_args(Kind::DEFAULT, LIMITS, &args));
    let stream = far.enter(|| TcpStream::connect(("10.96.0.1", broker.port)).unwrap());
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut subscriber = Client::login(stream, "");
    subscriber.subscribe(">");
    subscriber.flush();
    cable.cut();
    let mut publisher = Client::login(near.enter(|| broker.dial(Listener::Client)), "");
    let slowz = || near.enter(|| broker.monitor("/slowz"));
    let closed = publish_until(&mut publisher, "slow_consumer", slowz);
    assert_eq!(closed["cause"], "network", "{closed}");
}

/// Publishes half a megabyte at a time, four fifths of it on `heavy`, until there is an incident
/// of this type.
#[track_caller]
fn publish_until(publisher: &mut Client, r#type: &str, slowz: impl Fn() -> Value) -> Value {
    let found = poll(|| {
        for _ in 0..4 {
            publisher.publish("heavy", vec![b'x'; 100_000]);
            (0..5).for_each(|_| publisher.publish("light", [b'x'; 5_000]));
        }
        publisher.flush();
        slowz()["incidents"].as_array()?.iter().find(|found| found["type"] == r#type).cloned()
    });
    found.unwrap_or_else(|| panic!("no {type} in {}", slowz()))
}
