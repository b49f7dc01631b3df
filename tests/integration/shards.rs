//! Leaf nodes, gateways and MQTT clients on every shard.
//!
//! Each listener assigns its connections round-robin, so [`SHARDS`] consecutive connections cover
//! all shards. The tests confirm that with the per-shard metrics of `/metrics`.

use ringmesh_test_support::client::{
    Client, await_interest, await_interest_all, exchange_all, new_inbox,
};
use ringmesh_test_support::mqtt::{self, Options};
use ringmesh_test_support::{Broker, Kind, Listener, http, poll};

const SHARDS: usize = 3;
const LEAFNODES: &str = "leafnodes { listen: \"127.0.0.1:-1\", compression: off }\n";
const MQTT: &str =
    "server_name: M\njetstream { store_dir: {dir} }\nmqtt { listen: {mqtt}, ack_wait: 1h }";

fn start(config: &str) -> Broker {
    Broker::with_args(Kind::Ringmesh { shards: SHARDS.try_into().unwrap() }, config, &["-m", "-1"])
}

/// Waits until a metric is positive on at least `shards` shards.
#[track_caller]
fn await_spread(broker: &Broker, metric: &str, shards: usize) {
    let prefix = format!("ringmesh_{metric}{{shard=");
    let samples = || -> Vec<String> {
        let text = http::text(broker.dial(Listener::Monitor), "/metrics").unwrap();
        let text = String::from_utf8(text).unwrap();
        text.lines().filter(|line| line.starts_with(&prefix)).map(str::to_owned).collect()
    };
    let is_spread = || samples().iter().filter(|line| !line.ends_with(" 0")).count() >= shards;
    assert!(poll(|| is_spread().then_some(())).is_some(), "{:?}", samples());
}

/// One scripted leaf node per shard, all of the same cluster.
fn leaf_cluster(hub: &Broker, cluster: &str, fields: &str) -> [Client; SHARDS] {
    std::array::from_fn(|number| {
        hub.leaf(&format!(r#""name":"{cluster}{number}","cluster":"{cluster}"{fields}"#))
    })
}

/// Sends lines on each connection, and waits until all shards have processed them. Returns what
/// each connection has received meanwhile.
fn send_on_each(leafs: &mut [Client], lines: &str) -> Vec<String> {
    let send = |leaf: &mut Client| {
        leaf.send(lines);
        leaf.drain()
    };
    let first: Vec<String> = leafs.iter_mut().map(send).collect();
    leafs.iter_mut().zip(first).map(|(leaf, text)| text + &leaf.drain()).collect()
}

fn count(received: &[String], text: &str) -> Vec<usize> {
    received.iter().map(|output| output.matches(text).count()).collect()
}

#[test]
fn interest_and_messages_never_return_to_their_leaf_cluster() {
    let hub = start(LEAFNODES);
    let (mut east, mut west) = (leaf_cluster(&hub, "EAST", ""), leaf_cluster(&hub, "WEST", ""));
    let received = send_on_each(&mut east, "LS+ x\r\nLS+ work q 2\r\n");
    assert_eq!(count(&received, "LS+ x"), [0; SHARDS]);
    let received = send_on_each(&mut west, "LS+ x\r\nLS+ work q 1\r\n");
    assert_eq!(count(&received, "LS+ x"), [1; SHARDS]);
    assert_eq!(count(&received, "LS+ work q 6"), [1; SHARDS]);

    let lines = "LMSG x 0\r\n\r\n".to_owned() + &"LMSG work | q 0\r\n\r\n".repeat(50);
    assert_eq!(count(&send_on_each(&mut east, &lines), "LMSG"), [0; SHARDS]);
    await_spread(&hub, "leaf_connections", SHARDS);
    let received = send_on_each(&mut west, "");
    assert_eq!(count(&received, "LMSG x"), [SHARDS; SHARDS]);
    let shares = count(&received, "LMSG work | q");
    assert!(shares.iter().sum::<usize>() == 50 * SHARDS && !shares.contains(&0), "{shares:?}");

    drop(east);
    for leaf in &mut west {
        leaf.await_text("LS- x\r\n");
    }
}

#[test]
fn hubs_and_isolated_leaf_nodes_stay_apart_across_shards() {
    let hub = start(LEAFNODES);
    for (name, fields) in [("H", r#","is_hub":true"#), ("I", r#","isolate":true"#)] {
        let connect = |number| format!(r#""name":"{name}","cluster":"{name}{number}"{fields}"#);
        let mut leafs: [Client; SHARDS] = std::array::from_fn(|number| hub.leaf(&connect(number)));
        let received = send_on_each(&mut leafs, &format!("LS+ {name}\r\n"));
        assert_eq!(count(&received, &format!("LS+ {name}")), [0; SHARDS]);
        let received = send_on_each(&mut leafs, &format!("LMSG {name} 0\r\n\r\n"));
        assert_eq!(count(&received, "LMSG"), [0; SHARDS]);
    }
}

#[test]
fn remotes_are_spread_over_the_shards() {
    let hubs: [Broker; SHARDS] = std::array::from_fn(|_| Broker::new(LEAFNODES));
    let remote =
        |hub: &Broker| format!("{{ url: \"nats-leaf://{}\" }}", hub.address(Listener::Leaf));
    let leaf =
        start(&format!("leafnodes {{ remotes: [{}] }}", hubs.each_ref().map(remote).join(",")));
    await_spread(&leaf, "leaf_connections", SHARDS);
    for hub in &hubs {
        exchange_all(&mut [hub.client(), leaf.client()], 10, "a hub and its leaf node");
    }
}

#[test]
fn a_loop_through_another_shard_is_detected() {
    let hub = start(LEAFNODES);
    let mut first = hub.connect(Listener::Leaf);
    first.send("CONNECT {\"name\":\"FIRST\",\"cluster\":\"FIRST\"}\r\n");
    first.await_text("LS+ $LDS.");
    let id = first.await_text("\r\n");
    for mut leaf in leaf_cluster(&hub, "OTHER", "") {
        leaf.send(format!("LS+ $LDS.{id}"));
        leaf.await_text("Loop detected");
    }
}

#[test]
fn routes_and_websocket_clients_use_all_shards_beside_leaf_nodes() {
    let member = |name: &str, routes: &str| {
        start(&format!(
            "server_name: {name}\n{LEAFNODES}websocket {{ listen: {{websocket}}, no_tls: true }}\n\
             cluster {{ name: HUBS, pool_size: 9, listen: \"127.0.0.1:-1\", routes: [{routes}] }}"
        ))
    };
    let first = member("H0", "");
    let websocket = |_| first.connect(Listener::WebSocket).handshake("").unwrap();
    let mut clients: Vec<Client> = (0..SHARDS).map(websocket).collect();
    await_spread(&first, "connections", SHARDS);
    let second = member("H1", &format!("\"nats-route://{}\"", first.address(Listener::Route)));
    for hub in [&first, &second] {
        await_spread(hub, "route_connections", SHARDS);
    }
    clients.push(second.client());
    exchange_all(&mut clients, 10, "WebSocket clients and routes");

    // One leaf cluster, with a member on every shard of both hubs.
    let mut leafs: Vec<Client> = leaf_cluster(&first, "EDGE", "").into();
    leafs.extend(leaf_cluster(&second, "EDGE", ""));
    send_on_each(&mut leafs, "LS+ y\r\nLS+ y q 1\r\n");
    let mut members = [&first, &second].map(Broker::client);
    await_interest_all(&mut members);
    let received = send_on_each(&mut leafs, "LMSG y | q 4\r\nleaf\r\n");
    for member in &mut members {
        (0..10).for_each(|_| member.publish("y", "CLIENT"));
        member.publish("y", "last");
    }
    let mut served = 0;
    for (leaf, mut text) in leafs.iter_mut().zip(received) {
        while text.matches("last\r\n").count() < members.len() {
            text += &leaf.await_text("last\r\n");
        }
        assert_eq!((text.matches("CLIENT").count(), text.matches("leaf\r\n").count()), (20, 0));
        served += text.matches("LMSG y | q").count();
    }
    assert_eq!(served, 22);
}

#[test]
fn gateways_on_every_shard_carry_requests_and_queue_groups() {
    let site = |name: &str, remotes: &str| {
        let gateway = format!("name: {name}, listen: \"127.0.0.1:-1\", gateways: [{remotes}]");
        start(&format!("server_name: {name}\ngateway {{ {gateway} }}"))
    };
    let center = site("CENTER", "");
    let remote =
        format!("{{ name: CENTER, url: \"nats://{}\" }}", center.address(Listener::Gateway));
    let names = ["A", "B", "C"];
    let sites = names.map(|name| site(name, &remote));
    for (site, name) in sites.iter().zip(names) {
        site.await_log("Outbound gateway connection to \"CENTER\"");
        center.await_log(&format!("Outbound gateway connection to \"{name}\""));
    }
    let mut far = sites.each_ref().map(Broker::client);
    let mut one = center.client();
    // The only client is on one shard. A gateway that had to redial may have skipped another.
    for client in &mut far {
        await_interest(client, &mut one);
        await_interest(&mut one, client);
    }
    await_spread(&center, "in_msgs_total", 2);
    await_spread(&center, "out_msgs_total", 2);

    let mut near: [Client; SHARDS] = std::array::from_fn(|_| center.client());
    for here in &mut near {
        for there in &mut far {
            request_with_a_new_inbox(here, there);
            request_with_a_new_inbox(there, here);
        }
    }
    for member in &mut far {
        member.queue_subscribe("work", "q");
    }
    for publisher in &mut near {
        far.iter_mut().for_each(|member| await_interest(publisher, member));
        (0..10).for_each(|_| publisher.publish("work", ""));
        far.iter_mut().for_each(|member| await_interest(publisher, member));
        assert_eq!(far.iter_mut().map(|member| member.take_all().len()).sum::<usize>(), 10);
    }
}

/// The response may overtake the interest in its subject, and must arrive once.
fn request_with_a_new_inbox(requester: &mut Client, responder: &mut Client) {
    let (subject, inbox) = (new_inbox(), new_inbox());
    responder.subscribe(&subject);
    await_interest(requester, responder);
    requester.subscribe(&inbox);
    requester.publish_with_reply(&subject, &inbox, "?");
    assert_eq!(responder.message().reply.as_ref(), Some(&inbox));
    responder.publish(&inbox, "!");
    await_interest(responder, requester);
    assert_eq!(requester.take_all().len(), 1);
}

#[test]
fn mqtt_clients_of_all_shards_reach_each_other() {
    let broker = start(MQTT);
    let mut clients: [mqtt::Client; SHARDS] = std::array::from_fn(|number| {
        mqtt::Client::connect(&broker, &Options::new(&format!("c{number}")))
    });
    await_spread(&broker, "connections", SHARDS);
    clients.iter_mut().for_each(|client| client.subscribe("t", 0));
    for from in 0..SHARDS {
        clients[from].publish("t", "hi", (0, 0));
        clients.iter_mut().for_each(|client| client.expect("PUBLISH t hi qos 0 id 0"));
    }
    clients.iter_mut().for_each(mqtt::Client::expect_nothing);
}

#[test]
fn an_mqtt_session_moves_between_shards_with_its_packet_ids() {
    let broker = start(MQTT);
    let mut publisher = mqtt::Client::connect(&broker, &Options::new("publisher"));
    for id in ["a", "b", "c"] {
        let options = Options::persistent(id);
        let mut old = mqtt::Client::connect(&broker, &options);
        old.subscribe(id, 1);
        for packet in [1, 2] {
            publisher.publish(id, "m", (1, packet));
            publisher.expect(&format!("PUBACK {packet}"));
            old.expect(&format!("PUBLISH {id} m qos 1 id {packet}"));
        }
        old.acknowledge(0x40, 1);
        old.expect_nothing();
        let (mut new, is_present) = mqtt::Client::resume(&broker, &options);
        assert!(is_present);
        old.expect("END");
        new.expect(&format!("PUBLISH {id} m qos 1 id 2 again"));
    }
}

/// The old connection's cleanup on one shard races with the new one's setup on the next.
#[test]
fn an_mqtt_client_can_reconnect_at_once() {
    let broker = start(MQTT);
    for number in 0..20 {
        let id = format!("c{number}");
        let mut old = mqtt::Client::connect(&broker, &Options::new(&id));
        let mut new = mqtt::Client { stream: mqtt::dial(&broker) };
        old.send(&[0xe0, 0]);
        new.send(&Options::new(&id).packet());
        new.expect("CONNACK 0 0");
        new.subscribe("t", 1);
    }
}

#[test]
fn a_trace_reaches_a_subscription_that_directly_precedes_it() {
    let broker = start("");
    for number in 0..10 * SHARDS {
        let mut client = broker.client();
        let headers = format!("NATS/1.0\r\nNats-Trace-Dest: t.{number}\r\n\r\n");
        let len = headers.len();
        client.send(format!("SUB t.{number} 1\r\nHPUB x {len} {len}\r\n{headers}\r\n"));
        assert_eq!(client.message().subject, format!("t.{number}"));
    }
}

/// The will waits in a mailbox behind other messages, which the new connection must not overtake.
#[test]
fn an_mqtt_will_precedes_the_messages_of_the_next_connection() {
    let broker = Broker::with_config(Kind::Ringmesh { shards: 4 }, MQTT);
    let connect = |options: &Options<'_>| mqtt::Client::connect(&broker, options);
    let mut clients: [Client; 4] = std::array::from_fn(|_| broker.client());
    let [_, publisher, _, observer] = &mut clients;
    observer.subscribe("status");
    for _ in 0..50 {
        // A limit disables the fast path.
        let sid = observer.subscribe("bulk");
        observer.unsubscribe_after(sid, u32::MAX >> 1);
    }
    observer.flush();
    for (id, closes_first) in [("a", false), ("b", true)] {
        let _first = connect(&Options::new(&format!("{id}0")));
        let will = Some(("status", "offline", 0, false));
        let mut old = connect(&Options { will, ..Options::new(id) });
        publisher.send("PUB bulk 0\r\n\r\n".repeat(1_000));
        if closes_first {
            old.stream.shutdown(std::net::Shutdown::Write).unwrap();
            old.expect("END");
        }
        let mut new = connect(&Options::new(id));
        new.publish("status", "online", (0, 0));
        for expected in ["offline", "online"] {
            let text = observer.await_text("line\r\n");
            assert_eq!(text.lines().last(), Some(expected));
        }
        let _last = connect(&Options::new(&format!("{id}3")));
    }
}

/// Several shards know a subscription, but only one of them stores its subject.
#[test]
#[ignore = "slow"]
fn a_subscription_costs_little_on_the_other_shards() {
    const COUNT: u64 = 100_000;
    let config = |routes: &str| format!("cluster {{ name: C, listen: {{route}}, {routes} }}");
    // The shard of a route also counts the clients of the others. Resident memory includes
    // what the allocator keeps of the queues in between, which varies from run to run. The bounds
    // leave room for that, and are far below the cost of a copy on every shard.
    for (is_routed, bytes_max) in [(true, 1040), (false, 1500)] {
        let peer = Broker::with_config(Kind::DEFAULT, &config(""));
        let routes = format!("routes: [\"nats://{}\"]", peer.address(Listener::Route));
        let broker = Broker::with_config(Kind::Ringmesh { shards: 8 }, &config(&routes));
        let mut probe = broker.client();
        let mut client = if is_routed { peer.client() } else { broker.client() };
        await_interest(&mut probe, &mut client);
        let before = broker.rss();
        for number in 0..COUNT {
            match number % 4 {
                0 => client.subscribe(&format!("devices.{number}")),
                1 => client.subscribe(&format!("_INBOX.{number:022}.*")),
                2 => client.subscribe(&format!("fleet.*.{number}.engine.oil.>")),
                _ => client.queue_subscribe(&format!("jobs.{number}"), &format!("group-{number}")),
            };
            if number % 10_000 == 9_999 {
                await_interest(&mut probe, &mut client);
            }
        }
        let bytes = broker.rss().saturating_sub(before) / COUNT;
        assert!(bytes <= bytes_max, "{bytes} bytes each; behind a route: {is_routed}");
    }
}
