//! A connection that the server closes still gets its output, and a stopping server makes way for
//! the next one meanwhile.

use std::time::Duration;

use ringmesh_test_support::tls::Authority;
use ringmesh_test_support::{Broker, Client, Listener, await_interest, credentials};
use serde_json::json;

const PAYLOAD_LEN: usize = 100_000;
/// More messages than the sockets of a connection hold.
const MANY: u8 = 80;
/// Messages that fit into the server's socket, but not into the peer's.
const FEW: u8 = 8;
const ACCOUNTS: &str = "accounts { A { users: [{ user: a, password: a }] }, \
                        S { users: [{ user: s, password: s }] } }\n\
                        system_account: S\nno_auth_user: a\n";

fn subscribed(mut client: Client) -> Client {
    client.subscribe("big");
    client.flush();
    client
}

fn publish(broker: &Broker, count: u8) {
    let mut publisher = broker.client();
    (0..count).for_each(|number| publisher.publish("big", vec![number; PAYLOAD_LEN]));
    publisher.flush();
}

/// Outlasts the second for which a server waits for an EOF.
fn pause() {
    std::thread::park_timeout(Duration::from_millis(1500));
}

/// Reads the messages of `publish`, and sends PINGs, which would make a closed socket reset.
#[track_caller]
fn expect(mut client: Client, count: u8) {
    for number in 0..count {
        drop(client.try_send("PING\r\n"));
        assert!(client.message().payload == vec![number; PAYLOAD_LEN], "message {number}");
    }
}

fn kick(broker: &Broker, client: &Client) {
    let subject = format!("$SYS.REQ.SERVER.{}.KICK", client.info["server_id"].as_str().unwrap());
    broker.login("s", "s").request(&subject, &json!({"cid": client.info["client_id"]}).to_string());
}

#[test]
#[ignore = "slow"]
fn a_shutdown_delivers_the_backlog_over_every_transport() {
    let authority = Authority::new();
    let (block, tls) = (authority.block(""), authority.client(None));
    for (io, count) in [("auto", MANY), ("auto", FEW), ("epoll", MANY), ("epoll", FEW)] {
        let mut broker = Broker::sharded(&format!(
            "io: {io}\nwrite_deadline: 1h\n{ACCOUNTS}{block}allow_non_tls: true\n\
             websocket {{ listen: {{websocket}}\n{block} }}"
        ));
        let clients = [
            broker.connect(Listener::Client).handshake(""),
            broker.connect_tls(Listener::Client, &tls).handshake(""),
            broker.connect_tls(Listener::WebSocket, &tls).handshake(&credentials("a", "a")),
        ];
        let clients = clients.map(|client| subscribed(client.unwrap()));
        publish(&broker, count);
        broker.signal("TERM");
        pause();
        for client in clients {
            expect(client, count);
        }
        assert!(broker.wait_exit().success());
    }
}

#[test]
#[ignore = "slow"]
fn a_kick_and_lame_duck_mode_deliver_the_backlog() {
    let config = format!("write_deadline: 1h\nlame_duck_grace_period: 10ms\n{ACCOUNTS}");
    let mut broker = Broker::new(&config);
    let [kicked, other] = [(); 2].map(|()| subscribed(broker.client()));
    publish(&broker, MANY);
    kick(&broker, &kicked);
    broker.signal("USR2");
    pause();
    expect(kicked, MANY);
    expect(other, MANY);
    assert!(broker.wait_exit().success());
}

#[test]
#[ignore = "slow"]
fn a_leaf_node_empties_its_uplink_before_it_exits() {
    let hub = Broker::new("leafnodes { listen: {leaf}, compression: off }");
    let remote = format!("{{ url: \"nats://{}\" }}", hub.address(Listener::Leaf));
    let mut leaf = Broker::new(&format!("write_deadline: 1h\nleafnodes {{ remotes: [{remote}] }}"));
    let mut subscriber = subscribed(hub.client());
    await_interest(&mut leaf.client(), &mut subscriber);
    hub.signal("STOP");
    publish(&leaf, MANY);
    leaf.signal("TERM");
    pause();
    hub.signal("CONT");
    expect(subscriber, MANY);
    assert!(leaf.wait_exit().success());
}

#[test]
fn a_peer_that_never_reads_is_given_up_at_the_write_deadline() {
    let mut broker = Broker::new("write_deadline: 1h");
    let _stalled = subscribed(broker.client());
    publish(&broker, MANY);
    // The open connection's timer keeps the old deadline, so the client is no slow consumer.
    broker.reload("write_deadline: 100ms");
    assert!(broker.stop().success());
    broker.await_log("may not arrive: write_deadline exceeded");
}

#[cfg(feature = "jetstream")]
#[test]
fn the_next_server_starts_while_the_last_still_delivers() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    let mut old = Broker::sharded(&format!(
        "write_deadline: 1h\nunix_socket: {path:?}\njetstream {{ store_dir: {{dir}} }}\n\
         leafnodes {{ listen: {{leaf}} }}\nwebsocket {{ listen: {{websocket}}, no_tls: true }}"
    ));
    let mut idle = old.client();
    idle.js_ok("STREAM.CREATE.S", json!({"name": "S", "subjects": ["s"]}));
    idle.store("s", 1, "old");
    let slow = subscribed(old.client());
    publish(&old, MANY);
    old.signal("TERM");
    old.await_log("JetStream Shutdown");

    let (config, monitor) = (old.config_path(), old.monitor_address());
    let args = ["-c", config.to_str().unwrap(), "-m", monitor.rsplit(':').next().unwrap()];
    let new = Broker::start_on(ringmesh_test_support::Kind::SHARDED, old.port.into(), &args);
    new.client().store("s", 2, "new");
    expect(slow, MANY);
    assert!(old.wait_exit().success());
    assert!(path.exists(), "the old server has removed the new server's socket");
}
