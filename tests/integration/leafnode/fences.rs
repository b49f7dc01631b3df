//! A hub sends a publish to each interested member of a leaf cluster. The stream there stores one.

use serde_json::json;
use support::client::{Client, await_interest, credentials};
use support::layout::ringmesh;
use support::relay::{Direction, Flow, Relay};
use support::{Broker, Listener, eventually};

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

#[test]
fn a_copy_that_a_hub_has_delayed_is_not_stored_by_the_next_leader() {
    let hub = member("hub", 1, None, HUB);
    let relay = Relay::new();
    relay.forward_to(&hub.address(Listener::Leaf));
    let first = edge(0, None, &hub.address(Listener::Leaf));
    let second = edge(1, Some(&first), &relay.address.to_string());
    let mut admin = first.client();
    eventually("a formed JetStream", || {
        [&first, &second].iter().all(|server| server.monitor("/healthz")["status"] == "ok")
    });
    admin.js_ok("STREAM.CREATE.S", json!({ "name": "S", "subjects": ["in.*"], "num_replicas": 2 }));
    lead(&mut admin, "edge0");
    // This server learns of the fence from the initial sync of a route.
    let late = member("hub", 0, Some(&hub), HUB);
    let mut publisher = late.client();
    let mut subscriber = second.client();
    let sid = subscriber.subscribe("in.direct");
    await_interest(&mut publisher, &mut subscriber);
    await_interest(&mut publisher, &mut admin);

    relay.set_flow(Direction::Back, Flow::Stall);
    assert_eq!(publisher.request("in.direct", "once").json()["seq"], 1);
    lead(&mut admin, "edge1");
    relay.set_flow(Direction::Back, Flow::Pass);
    assert_eq!(subscriber.message_of(sid).text(), "once");
    await_interest(&mut publisher, &mut subscriber);
    assert_eq!(publisher.request("in.direct", "next").json()["seq"], 2);

    let mut exporter = hub.client_with(&credentials("b", "p"));
    exporter.publish("exported", "imported");
    eventually("the imported message", || {
        admin.js_ok("STREAM.INFO.S", "")["state"]["messages"] == 3
    });
}
