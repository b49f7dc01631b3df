//! A hub or a cluster member sends a publish to each interested server. A stream stores one copy.
//!
//! These scenarios need nats-server or a leaf node, which the simulation lacks. They stall a link
//! and choose the leader themselves, so they set a `failure_timeout` that outlasts the stall.

use ringmesh_test_support::client::{Client, await_interest, credentials};
use ringmesh_test_support::layout::ringmesh;
use ringmesh_test_support::relay::{Direction, Flow, Relay};
use ringmesh_test_support::{Broker, Kind, Listener, eventually};
use serde_json::json;

/// The leaf nodes join `A`, whose permissions name a queue group. `B` exports a stream to it.
const HUB: &str = "accounts {
    A {
      users: [
        { user: a, password: p }
        { user: leaf, password: p, permissions { subscribe { deny: [ 'in.* other' ] } } }
      ]
      imports: [ { stream { account: B, subject: exported }, to: in.imported } ]
    }
    B { users: [ { user: b, password: p } ], exports: [ { stream: exported } ] }
  }
  no_auth_user: a
  leafnodes { listen: {leaf}, authorization { timeout: 30 } }";

fn member(cluster: &str, number: usize, seed: Option<&Broker>, more: &str) -> Broker {
    let routes =
        Vec::from_iter(seed.map(|seed| format!("nats://{}", seed.address(Listener::Route))));
    let config = format!(
        "server_name: {cluster}{number}\n\
         cluster {{ name: {cluster}, listen: {{route}}, routes: {routes:?} }}\n{more}"
    );
    Broker::with_args(ringmesh(number), &config, &["-m", "-1"])
}

fn edge(number: usize, seed: Option<&Broker>, hub: &str) -> Broker {
    let more = format!(
        "jetstream {{ store_dir: {{dir}}, domain: edge, failure_timeout: 10s }}\n\
         leafnodes {{ remotes: [ {{ url: \"nats-leaf://leaf:p@{hub}\" }} ] }}"
    );
    member("edge", number, seed, &more)
}

fn lead(admin: &mut Client, server: &str) {
    eventually("the preferred leader", || {
        let is_leader = admin.js_ok("STREAM.INFO.S", "")["cluster"]["leader"] == server;
        if !is_leader {
            admin.js("STREAM.LEADER.STEPDOWN.S", json!({ "placement": { "preferred": server } }));
        }
        is_leader
    });
}

/// Creates the stream `S` on the two servers of the cluster `edge`, and lets the first one lead it.
fn create_stream(servers: [&Broker; 2]) -> Client {
    let mut admin = servers[0].client();
    eventually("a formed JetStream", || {
        servers.iter().all(|server| server.monitor("/healthz")["status"] == "ok")
    });
    admin.js_ok("STREAM.CREATE.S", json!({ "name": "S", "subjects": ["in.*"], "num_replicas": 2 }));
    lead(&mut admin, "edge0");
    admin
}

/// Delays the copy for a subscriber of `second` in the relay until that server leads the stream.
fn delay_a_copy(admin: &mut Client, origin: &Broker, second: &Broker, relay: &Relay) {
    let mut publisher = origin.client();
    let mut subscriber = second.client();
    let sid = subscriber.subscribe("in.direct");
    await_interest(&mut publisher, &mut subscriber);
    await_interest(&mut publisher, admin);

    relay.set_flow(Direction::Back, Flow::Stall);
    assert_eq!(publisher.request("in.direct", "once").json()["seq"], 1);
    lead(admin, "edge1");
    relay.set_flow(Direction::Back, Flow::Pass);
    assert_eq!(subscriber.message_of(sid).text(), "once");
    await_interest(&mut publisher, &mut subscriber);
    assert_eq!(publisher.request("in.direct", "next").json()["seq"], 2);

    // A new subject is no new election, so a message that is in transit meanwhile is stored.
    relay.set_flow(Direction::Back, Flow::Stall);
    publisher.publish("in.direct", "in transit");
    publisher.flush();
    let config = json!({ "name": "S", "subjects": ["in.*", "more"], "num_replicas": 2 });
    admin.js_ok("STREAM.UPDATE.S", config);
    relay.set_flow(Direction::Back, Flow::Pass);
    assert_eq!(publisher.request("in.direct", "last").json()["seq"], 4);
}

#[test]
fn a_copy_that_a_nats_server_hub_has_delayed_is_not_stored_by_the_next_leader() {
    let hub = Broker::with_args(Kind::NatsServer, HUB, &[]);
    let relay = Relay::new();
    relay.forward_to(&hub.address(Listener::Leaf));
    let first = edge(0, None, &hub.address(Listener::Leaf));
    let second = edge(1, Some(&first), &relay.address.to_string());
    let mut admin = create_stream([&first, &second]);
    delay_a_copy(&mut admin, &hub, &second, &relay);
}

#[test]
fn publishes_in_transit_from_a_nats_server_hub_are_stored_if_they_cannot_repeat_a_write() {
    let hub = Broker::with_args(Kind::NatsServer, HUB, &[]);
    let relay = Relay::new();
    relay.forward_to(&hub.address(Listener::Leaf));
    let first = edge(0, None, &relay.address.to_string());
    let second = edge(1, Some(&first), &relay.address.to_string());
    let mut publisher = hub.client();
    let _subscribers = [&first, &second].map(|server| {
        let mut subscriber = server.client();
        subscriber.subscribe("in.*");
        await_interest(&mut publisher, &mut subscriber);
        subscriber
    });
    let await_messages = |admin: &mut Client, count: u64| {
        relay.set_flow(Direction::Back, Flow::Pass);
        eventually("the messages in transit", || {
            admin.js_ok("STREAM.INFO.S", "")["state"]["messages"] == count
        });
    };

    // An empty stream has had no leader that could have stored anything.
    relay.set_flow(Direction::Back, Flow::Stall);
    publisher.send(b"PUB in.a reply 0\r\n\r\n");
    publisher.flush();
    let mut admin = create_stream([&first, &second]);
    await_messages(&mut admin, 1);

    relay.set_flow(Direction::Back, Flow::Stall);
    publisher.publish("in.a", "not acknowledged");
    publisher.send(b"HPUB in.a reply 28 28\r\nNATS/1.0\r\nNats-Msg-Id: 1\r\n\r\n\r\n");
    publisher.flush();
    lead(&mut admin, "edge1");
    await_messages(&mut admin, 3);
}

#[test]
fn a_copy_that_a_nats_server_member_has_delayed_is_not_stored_by_the_next_leader() {
    // No server can dial an address that it has learned, so each route is a configured one.
    let config = |name: &str, routes: &[String], more: &str| {
        let routes = Vec::from_iter(routes.iter().map(|address| format!("nats://{address}")));
        format!(
            "server_name: {name}\n{more}\n\
             cluster {{ name: edge, listen: {{route}}, advertise: \"127.0.0.1:1\", routes: {routes:?} }}"
        )
    };
    let jetstream = "jetstream { store_dir: {dir}, failure_timeout: 10s }";
    let start = |number: usize, routes: &[String]| {
        let config = config(&format!("edge{number}"), routes, jetstream);
        Broker::with_args(ringmesh(number), &config, &["-m", "-1"])
    };
    let origin = Broker::with_args(Kind::NatsServer, &config("origin", &[], ""), &[]);
    let relay = Relay::new();
    relay.forward_to(&origin.address(Listener::Route));
    let first = start(0, &[origin.address(Listener::Route)]);
    let second = start(1, &[first.address(Listener::Route), relay.address.to_string()]);
    let mut admin = create_stream([&first, &second]);
    delay_a_copy(&mut admin, &origin, &second, &relay);
}

#[test]
fn a_copy_that_a_hub_has_delayed_is_not_stored_by_the_next_leader() {
    let hub = member("hub", 1, None, HUB);
    let relay = Relay::new();
    relay.forward_to(&hub.address(Listener::Leaf));
    let first = edge(0, None, &hub.address(Listener::Leaf));
    let second = edge(1, Some(&first), &relay.address.to_string());
    let mut admin = create_stream([&first, &second]);
    // This server learns of the fence from the initial sync of a route.
    let late = member("hub", 0, Some(&hub), HUB);
    delay_a_copy(&mut admin, &late, &second, &relay);

    let mut exporter = hub.client_with(&credentials("b", "p"));
    exporter.publish("exported", "imported");
    eventually("the imported message", || {
        admin.js_ok("STREAM.INFO.S", "")["state"]["messages"] == 5
    });
}
