//! The gateway protocol, tested with scripted peers.

use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use super::{Site, await_gateways, two};
use ringmesh_test_support::client::{Client, await_interest};
use ringmesh_test_support::ports::Port;
use ringmesh_test_support::{Kind, on_each_kind};

on_each_kind! {
    interest_is_propagated_to_gateways
    gateway_messages_list_queue_groups
    reply_subject_gets_a_gateway_prefix
    clients_and_unknown_gateways_are_rejected
    gateway_name_mismatch_closes_the_connection
    malformed_lines_close_only_their_connection
    clients_cannot_use_the_gateway_reply_prefix
    remote_queue_delivery_prefers_the_lowest_rtt
    advertised_address_is_sent_to_gateways
}

/// The INFO of a server of the cluster `X`.
const INFO: &str = r#"{"server_id":"NX","server_name":"X1","version":"2.15.1","proto":3,"go":"","host":"127.0.0.1","port":1,"headers":true,"max_payload":1048576,"gateway":"X","gateway_nrp":true,"gateway_iom":true}"#;

/// Connects and reads INFO.
fn dial(site: &Site) -> Client {
    let mut peer = Client::new(TcpStream::connect(site.address()).unwrap());
    let info = peer.await_text("\r\n");
    assert!(info.starts_with("INFO {") && info.contains(r#""gateway":"A""#), "{info}");
    assert!(info.contains(r#""gateway_iom":true"#), "{info}");
    peer
}

/// Connects and completes the handshake.
fn join(site: &Site) -> Client {
    let mut peer = dial(site);
    peer.send(format!("CONNECT {{\"name\":\"NX\",\"gateway\":\"X\"}}\r\nINFO {INFO}\r\n"));
    peer
}

/// Like [`join`], with a cluster name and an advertised address. Also returns the received text.
fn join_as(site: &Site, cluster: &str, at: &str) -> (Client, String) {
    let mut peer = dial(site);
    let info = INFO.replace("NX", &format!("N{cluster}"));
    let info = info.replace("\"gateway\":\"X\"", &format!("\"gateway\":\"{cluster}\""));
    let info =
        info.replace('}', &format!(",\"gateway_url\":\"{at}\",\"gateway_urls\":[\"{at}\"]}}"));
    peer.send(format!(
        "CONNECT {{\"name\":\"N{cluster}\",\"gateway\":\"{cluster}\"}}\r\nINFO {info}\r\n"
    ));
    let text = peer.drain();
    (peer, text)
}

/// Accepts the server's outbound connection and completes the handshake.
fn accept(listener: &TcpListener) -> Client {
    let mut peer = Client::new(listener.accept().unwrap().0);
    peer.send(format!("INFO {INFO}\r\n"));
    let connect = peer.await_text("PING\r\n");
    assert!(connect.starts_with("CONNECT {") && connect.contains(r#""gateway":"A""#));
    peer.send("PONG\r\n");
    peer
}

/// The cluster `A`, which dials the peer.
fn site_beside(kind: Kind, listener: &TcpListener) -> Site {
    let at = listener.local_addr().unwrap();
    let inside =
        format!("listen: \"127.0.0.1:-1\"\ngateways: [ {{ name: X, url: \"nats://{at}\" }} ]");
    let text = format!("server_name: A1\ngateway {{ name: A\n{inside} }}\n");
    Site::run(kind, &text)
}

fn interest_is_propagated_to_gateways(kind: Kind) {
    let site = Site::start(kind, "A", &[], "");
    let mut client = site.client();
    client.subscribe("before");
    client.queue_subscribe("bar", "q");
    client.flush();
    let mut peer = join(&site);
    let received = peer.await_text("RS+ $G before\r\n") + &peer.drain();
    assert!(received.contains("RS+ $G bar q 1\r\n"), "{received}");
    assert!(received.contains(r#""gateway_cmd":2,"gateway_cmd_payload":"JEc=""#), "{received}");
    let sid = client.subscribe("baz");
    client.flush();
    peer.await_text("RS+ $G baz\r\n");
    client.subscribe("baz");
    client.unsubscribe(sid);
    client.queue_subscribe("bar", "q");
    let last = client.subscribe("last");
    client.flush();
    assert_eq!(peer.await_text("RS+ $G last\r\n"), "RS+ $G last\r\n");
    client.unsubscribe(last);
    client.flush();
    peer.await_text("RS- $G last\r\n");
}

fn gateway_messages_list_queue_groups(kind: Kind) {
    let site = Site::start(kind, "A", &[], "");
    let mut client = site.client();
    let plain = client.subscribe("bar");
    let member = client.queue_subscribe("bar", "q");
    client.flush();
    let mut peer = join(&site);
    peer.await_text("RS+ $G bar\r\n");
    peer.send("RMSG $G bar 3\r\none\r\nRMSG $G bar | q 3\r\ntwo\r\n");
    peer.send("HMSG $G bar + r q 12 15\r\nNATS/1.0\r\n\r\nred\r\nRMSG $X bar 2\r\nno\r\n");
    peer.drain();
    let texts = |client: &mut Client, sid, count| -> Vec<String> {
        (0..count).map(|_| client.message_of(sid).text()).collect()
    };
    assert_eq!(texts(&mut client, plain, 3), ["one", "two", "red"]);
    assert_eq!(texts(&mut client, member, 2), ["two", "red"]);
    client.flush();
    assert!(client.take_all().is_empty());
}

fn advertised_address_is_sent_to_gateways(kind: Kind) {
    let inside = "listen: \"127.0.0.1:-1\"\nadvertise: \"gate.example.com:5\"";
    let site = Site::start_with(kind, "A", inside, &[], "");
    let info = Client::new(TcpStream::connect(site.address()).unwrap()).await_text("\r\n");
    assert!(info.contains(r#""gateway_url":"gate.example.com:5""#), "{info}");
}

/// An unreachable implicit gateway is dropped after three attempts.
#[test]
fn connect_retries_and_backoff_follow_the_options() {
    let (port, refused) = (Port::reserve(), Port::reserve());
    let inside = "listen: \"127.0.0.1:-1\"\nconnect_retries: 2\nconnect_backoff: true";
    let site = Site::start_with(Kind::Ringmesh { shards: 1 }, "A", inside, &[], "debug: true");
    let since = ringmesh_test_support::now();
    let (peer, _) = join_as(&site, "X", &port.address());
    site.broker.await_log("(attempt 1)");
    drop(peer);
    site.broker.await_log("(attempt 3)");
    // Backoff of one second, then two.
    assert!(since.elapsed() >= Duration::from_secs(3));
    let knows_x = || join_as(&site, "Y", &refused.address()).1.contains(r#""gateway":"X""#);
    assert!(
        ringmesh_test_support::poll(|| (!knows_x()).then_some(())).is_some(),
        "{}",
        site.broker.log()
    );
    let to_x = format!("gateway \"X\" ({})", port.address());
    let dials = site.broker.log().matches(&format!("Connecting to implicit {to_x}")).count();
    assert_eq!(dials, 3, "{}", site.broker.log());
}

#[test]
fn a_discovered_url_leads_only_to_the_servers_that_were_advertised() {
    let [configured, discovered] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let site = site_beside(Kind::DEFAULT, &configured);
    let own = Client::new(TcpStream::connect(site.address()).unwrap()).await_text("\r\n");
    assert!(own.contains(r#""ringmesh_servers":["N"#), "{own}");
    let greet = |listener: &TcpListener, info: &str| {
        let mut peer = Client::new(listener.accept().unwrap().0);
        peer.send(format!("INFO {info}\r\n"));
        peer
    };
    let at = discovered.local_addr().unwrap();
    let members = format!(r#","gateway_urls":["{at}"],"ringmesh_servers":["NX","NY"]}}"#);
    greet(&configured, &INFO.replace('}', &members)).await_text("PING\r\n");
    // The stranger's cluster has the expected name.
    assert_eq!(greet(&discovered, &INFO.replace("NX", "NZ")).read_to_end(), "");
    // A configured URL introduces any server.
    greet(&configured, &INFO.replace("NX", "NZ")).await_text("CONNECT");
    greet(&discovered, &INFO.replace("NX", "NY")).await_text("CONNECT");
}

#[test]
fn configured_urls_are_gossiped_with_ids_while_their_cluster_is_connected() {
    let configured = TcpListener::bind("127.0.0.1:0").unwrap();
    let site = site_beside(Kind::DEFAULT, &configured);
    let at = configured.local_addr().unwrap();
    let members = format!(r#","gateway_urls":["{at}"],"ringmesh_servers":["NX"]}}"#);
    let mut peer = Client::new(configured.accept().unwrap().0);
    peer.send(format!("INFO {}\r\n", INFO.replace('}', &members)));
    peer.await_text("PING\r\n");
    peer.send("PONG\r\n");
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let other = other.local_addr().unwrap().to_string();
    let has_ids = || join_as(&site, "Y", &other).1.contains(r#""ringmesh_servers":["NX"]"#);
    let gossiped = ringmesh_test_support::poll(|| has_ids().then_some(()));
    assert!(gossiped.is_some(), "{}", site.broker.log());
}

/// A nats-server advertises its cluster's URLs, but no ids.
#[test]
fn a_url_without_ids_introduces_a_server_only_at_its_first_dial() {
    let [configured, discovered] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let _site = site_beside(Kind::DEFAULT, &configured);
    let urls = format!(r#","gateway_urls":["{}"]}}"#, discovered.local_addr().unwrap());
    let greet = |listener: &TcpListener, id: &str, end: &str| {
        let mut peer = Client::new(listener.accept().unwrap().0);
        peer.send(format!("INFO {}\r\n", INFO.replace("NX", id).replace('}', end)));
        peer
    };
    greet(&configured, "NX", &urls).await_text("PING\r\n");
    greet(&discovered, "NY", "}").await_text("PING\r\n");
    greet(&configured, "NX", "}").await_text("PING\r\n");
    assert_eq!(greet(&discovered, "NZ", &urls).read_to_end(), "", "a stranger");
    greet(&configured, "NX", "}").await_text("PING\r\n");
    greet(&discovered, "NX", "}").await_text("CONNECT");
}

#[test]
fn a_gossiped_url_leads_to_the_gossiped_servers_after_a_failed_dial() {
    let [configured, gossiped] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let _site = site_beside(Kind::DEFAULT, &configured);
    let at = gossiped.local_addr().unwrap();
    let gossip = format!(r#""gateway_cmd":1,"gateway_urls":["{at}"],"ringmesh_servers":["NY"]"#);
    let mut peer = accept(&configured);
    peer.send(format!("INFO {{\"server_id\":\"NX\",\"gateway\":\"X\",{gossip}}}\r\n"));
    peer.drain();
    drop(peer);
    let greet = |listener: &TcpListener, id: &str| {
        let mut peer = Client::new(listener.accept().unwrap().0);
        peer.send(format!("INFO {}\r\n", INFO.replace("NX", id)));
        peer
    };
    assert_eq!(greet(&gossiped, "NZ").read_to_end(), "");
    greet(&configured, "NX").await_text("CONNECT");
    greet(&gossiped, "NY").await_text("CONNECT");
}

fn reply_subject_gets_a_gateway_prefix(kind: Kind) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let site = site_beside(kind, &listener);
    let mut out = accept(&listener);
    let mut back = join(&site);
    let account = r#"{"gateway":"X","gateway_cmd":2,"gateway_cmd_payload":"JEc="}"#;
    out.send(format!("INFO {account}\r\nINFO {}\r\n", account.replace(":2", ":3")));
    out.send("RS+ $G svc\r\nRS+ $G work\r\nRS+ $G work q 1\r\n");
    out.drain();
    let mut client = site.client();
    client.subscribe("inb.*");
    client.publish_with_reply("svc", "inb.1", "hi");
    let line = out.await_text("hi\r\n");
    let routed_reply =
        line.strip_prefix("RMSG $G svc ").unwrap().strip_suffix(" 2\r\nhi\r\n").unwrap();
    // The first hash is that of the cluster.
    assert!(routed_reply.starts_with("_GR_.NUmM6c.") && routed_reply.ends_with(".inb.1"), "{line}");
    assert_eq!(routed_reply.len(), "_GR_.NUmM6c.P6govl.inb.1".len());
    back.send(format!("RMSG $G {routed_reply} 3\r\nyes\r\n"));
    let response = client.message();
    assert_eq!((&*response.subject, &*response.text()), ("inb.1", "yes"));
    client.publish("work", "hi");
    client.publish_with_reply("work", "old", "hi");
    out.await_text("RMSG $G work | q 2\r\nhi\r\nRMSG $G work + old q 2\r\nhi\r\n");
    // In the reverse direction, the local responder sees the reply subject without a prefix.
    let service = client.subscribe("here");
    client.flush();
    back.await_text("RS+ $G here\r\n");
    back.send("RMSG $G here _GR_.Dglu96.abcdef.ask.7 1\r\n?\r\n");
    let question = client.message_of(service);
    assert_eq!(question.reply.as_deref(), Some("ask.7"));
    client.publish("ask.7", "well");
    out.await_text("RMSG $G _GR_.Dglu96.abcdef.ask.7 4\r\nwell\r\n");
}

fn clients_and_unknown_gateways_are_rejected(kind: Kind) {
    let site = Site::start(kind, "A", &[], "");
    let mut client = dial(&site);
    client.send("CONNECT {\"lang\":\"go\",\"version\":\"1\"}\r\n");
    let end = client.read_to_end();
    assert!(end.contains("-ERR 'attempted to connect to gateway port'\r\n"), "{end}");
    let inside = "listen: \"127.0.0.1:-1\"\nreject_unknown_cluster: true";
    let closed = Site::start_with(kind, "A", inside, &[], "");
    let end = join(&closed).read_to_end();
    assert!(end.contains("-ERR 'Connection to gateway \"A\" rejected'\r\n"), "{end}");
    let inside = "listen: \"127.0.0.1:-1\"\nauthorization { user: g, password: s3cret }";
    let locked = Site::start_with(kind, "A", inside, &[], "");
    let end = join(&locked).read_to_end();
    assert!(end.contains("-ERR 'Authorization Violation'\r\n"), "{end}");
    let mut peer = dial(&locked);
    let connect = r#"{"user":"g","pass":"s3cret","name":"NX","gateway":"X"}"#;
    peer.send(format!("CONNECT {connect}\r\nINFO {INFO}\r\n"));
    peer.drain();
}

fn gateway_name_mismatch_closes_the_connection(kind: Kind) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let site = site_beside(kind, &listener);
    for (info, error) in [
        (
            INFO.replace(r#""gateway":"X""#, r#""gateway":"Y""#),
            r#"Connection from "A" rejected, wanted to connect to "X", this is "Y""#,
        ),
        (
            r#"{"server_id":"NX","server_name":"X1"}"#.to_owned(),
            r#"Attempt to connect to gateway "X" using wrong port"#,
        ),
        (INFO.replace("X1", "A1"), ""),
    ] {
        // The server redials each time.
        let mut peer = Client::new(listener.accept().unwrap().0);
        peer.send(format!("INFO {info}\r\n"));
        let end = peer.read_to_end();
        assert!(end.contains(error), "{info}: {end}");
        assert!(!error.is_empty() || !end.contains("CONNECT"), "{info}: {end}");
    }
    site.broker.await_log("Remote server has a duplicate name: \"A1\"");
    accept(&listener).drain();
}

fn malformed_lines_close_only_their_connection(kind: Kind) {
    let site = Site::start(kind, "A", &[], "");
    let mut witness = site.client();
    witness.subscribe("safe");
    witness.flush();
    for line in ["RS+ $G a\r\n", "RMSG $G a 2\r\nhi\r\n", "PING\r\n", "INFO {}\r\n"] {
        let mut peer = dial(&site);
        peer.send(line);
        let end = peer.read_to_end();
        assert!(end.contains("-ERR 'Authorization Violation'"), "{line}: {end}");
    }
    for line in [
        "XYZ\r\n",
        "RMSG $G a\r\n",
        "RMSG $G a 2\r\nhigh\r\n",
        "RMSG $G a | q 99999999999\r\n",
        "HMSG $G a 9 2\r\nhi\r\n",
        "RS+ $G a\r\n",
        "INFO {\r\n",
    ] {
        let mut peer = join(&site);
        peer.drain();
        peer.send(line);
        peer.read_to_end();
    }
    // Parsing is independent of fragmentation.
    let mut peer = join(&site);
    peer.drain();
    for byte in "RMSG $G safe + r q 5\r\nhello\r\nPONG\r\n".chars() {
        peer.send(byte.to_string());
    }
    peer.drain();
    let message = witness.message();
    assert_eq!((message.text(), message.reply.as_deref()), ("hello".to_owned(), Some("r")));
}

fn clients_cannot_use_the_gateway_reply_prefix(kind: Kind) {
    let [a, _b] = two([kind, Kind::NatsServer], "");
    let mut client = a.client();
    client.publish("_GR_.b2oh2L.P6govl.x", "no");
    assert!(client.errors()[0].contains("Permissions Violation"));
    a.broker.await_log("Publish Violation - Subject \"_GR_.b2oh2L.P6govl.x\"");
}

/// Its pending output is bounded and other connections are unaffected.
#[test]
fn a_gateway_that_reads_nothing_is_closed_as_a_slow_consumer() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = listener.local_addr().unwrap();
    let list = format!("gateways: [ {{ name: X, url: \"nats://{at}\" }} ]");
    let text = format!(
        "server_name: A1\nwrite_deadline: 1s\ngateway {{ name: A, listen: \"127.0.0.1:-1\"\n{list} }}\n"
    );
    let site = Site::run(Kind::SHARDED, &text);
    let mut peer = accept(&listener);
    peer.send("RS+ $G x\r\n");
    peer.drain();
    let mut clients = [site.client(), site.client()];
    let [from, to] = &mut clients;
    to.subscribe("x");
    await_interest(from, to);
    let closed = ringmesh_test_support::poll(|| {
        from.publish("x", vec![b'x'; 500_000]);
        assert_eq!(to.message().payload.len(), 500_000);
        site.broker.log().contains("Slow Consumer Detected").then_some(())
    });
    assert!(closed.is_some(), "{}", site.broker.log());
    // It is dialled again.
    accept(&listener).drain();
}

/// A gateway may buffer more than a client.
#[test]
fn briefly_paused_cluster_loses_no_messages() {
    const COUNT: usize = 40;
    let kind = Kind::SHARDED;
    let b = Site::start(kind, "B", &[], "");
    let a = Site::start(kind, "A", &[&b], "max_pending: 2MB");
    await_gateways(&a, &b);
    let (mut from, mut to) = (a.client(), b.client());
    to.subscribe("x");
    await_interest(&mut from, &mut to);
    b.broker.signal("STOP");
    (0..COUNT).for_each(|_| from.publish("x", vec![b'x'; 500_000]));
    from.flush();
    b.broker.signal("CONT");
    assert!(to.messages(COUNT).iter().all(|message| message.payload.len() == 500_000));
}

/// A delayed PONG gives a peer the higher RTT.
fn remote_queue_delivery_prefers_the_lowest_rtt(kind: Kind) {
    let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let urls = listeners.each_ref().map(|listener| listener.local_addr().unwrap());
    let text = format!(
        "server_name: A1\ngateway {{ name: A, listen: \"127.0.0.1:-1\", gateways: [\n\
         {{ name: X, url: \"nats://{}\" }}, {{ name: Y, url: \"nats://{}\" }} ] }}\n",
        urls[0], urls[1]
    );
    let site = Site::run(kind, &text);
    let [mut far, mut near] =
        listeners.each_ref().map(|listener| Client::new(listener.accept().unwrap().0));
    far.send(format!("INFO {INFO}\r\n"));
    far.await_text("PING\r\n");
    let since = ringmesh_test_support::now();
    let info = INFO.replace("\"X\"", "\"Y\"").replace("X1", "Y1").replace("NX", "NY");
    near.send(format!("INFO {info}\r\n"));
    near.await_text("PING\r\n");
    near.send("PONG\r\n");
    near.drain();
    let taken = ringmesh_test_support::now() - since;
    std::thread::park_timeout(taken + Duration::from_millis(20));
    far.send("PONG\r\n");
    for (peer, name) in [(&mut far, "X"), (&mut near, "Y")] {
        let begins = r#""gateway_cmd":2,"gateway_cmd_payload":"JEc=""#;
        peer.send(format!("INFO {{\"gateway\":{name:?},{begins}}}\r\n"));
        peer.send("RS+ $G work q 1\r\nRS+ $G work\r\n");
        peer.drain();
    }
    let mut client = site.client();
    for _ in 0..5 {
        client.publish("work", "hi");
        near.await_text("RMSG $G work | q 2\r\nhi\r\n");
        far.await_text("RMSG $G work 2\r\nhi\r\n");
    }
}

/// A peer may gossip any number of clusters, but concurrent dials are limited.
#[test]
fn gossip_flood_does_not_block_clients() {
    let site = Site::start(Kind::Ringmesh { shards: 1 }, "A", &[], "");
    let mut peer = join(&site);
    peer.drain();
    for number in 0..5000 {
        let urls = r#""gateway_urls":["127.0.0.1:1"],"gateway_cmd":1"#;
        peer.send(format!("INFO {{\"server_id\":\"NX\",\"gateway\":\"N{number}\",{urls}}}\r\n"));
    }
    peer.drain();
    let mut clients = [site.client(), site.client()];
    let [from, to] = &mut clients;
    await_interest(from, to);
    assert_eq!(site.monitor_json("/varz")["connections"], 2);
}
