//! Network faults: latency, stalls, blackholes, partitions, low bandwidth and NAT.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use ringmesh_test_support::client::{await_interest_all, encode_pub};
use ringmesh_test_support::layout::{self, layouts, on_each};
use ringmesh_test_support::netns::{Namespace, Switch, Veth, available};
use ringmesh_test_support::node::Host;
use ringmesh_test_support::relay::{Direction, Flow, Relay};
use ringmesh_test_support::{Cluster, Layout, Plan, await_interest, on_each_layout};
use ringmesh_test_support::{Kind, eventually, poll};
use serde_json::{Value, json};

/// Detects an unresponsive peer within about two seconds.
const FAST_PINGS: &str = "ping_interval: \"1s\"\nping_max: 1";

/// Two nodes; the second dials the first through a relay.
fn with_relay(layout: &Layout, cluster_lines: &str) -> (Cluster, Relay) {
    relayed(Plan::new(layout).cluster(cluster_lines))
}

fn relayed(plan: Plan) -> (Cluster, Relay) {
    let relay = Relay::new();
    let plan = plan.each(|index, node| {
        if index == 1 {
            node.routes = vec![format!("nats://{}", relay.address)];
        }
    });
    let cluster = plan.launch();
    relay.forward_to(cluster.route_address(0));
    cluster.await_full_mesh();
    (cluster, relay)
}

/// Waits until every route of both nodes shows this compression.
#[track_caller]
fn await_compression(cluster: &Cluster, level: &str) {
    let shown = |node| {
        let routez = cluster.routez(node);
        let routes = routez["routes"].as_array().unwrap().iter();
        routes.map(|route| route["compression"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let reached =
        poll(|| [0, 1].into_iter().flat_map(shown).all(|shown| shown == level).then_some(()));
    assert!(reached.is_some(), "wanted {level}, have {:?} and {:?}", shown(0), shown(1));
}

/// Automatic compression at `s2_better` for any RTT above 10 ms, however busy the machine is.
const BETTER_WHEN_RELAYED: &str = r#"
    compression: { mode: s2_auto, rtt_thresholds: ["0ms", "10ms", "1m"] }
    ping_interval: "500ms", ping_max: 120"#;

/// A busy machine adds to any RTT, so this relies only on lower bounds. The unit tests of
/// `ringmesh_transport` have the level for each RTT.
#[test]
fn automatic_compression_follows_rtt() {
    on_each_layout(2, |layout| {
        let (cluster, relay) =
            with_relay(layout, "compression: s2_auto\nping_interval: \"500ms\"\nping_max: 120");
        relay.set_round_trip(Duration::from_millis(150));
        await_compression(&cluster, "s2_best");
        await_interest_all(&mut cluster.clients());
        relay.set_round_trip(Duration::ZERO);
        for node in 0..2 {
            eventually("a lower level", || busiest_compression(&cluster, node) != "s2_best");
        }
        await_interest_all(&mut cluster.clients());
    });
}

#[test]
fn thresholds_of_automatic_compression_are_those_configured() {
    on_each_layout(2, |layout| {
        let (cluster, relay) = with_relay(layout, BETTER_WHEN_RELAYED);
        // The default thresholds would select `s2_fast`.
        relay.set_round_trip(Duration::from_millis(20));
        await_compression(&cluster, "s2_better");
    });
}

/// The compression level of the route with the most traffic.
fn busiest_compression(cluster: &Cluster, node: usize) -> String {
    let routez = cluster.routez(node);
    let routes = routez["routes"].as_array().unwrap().iter();
    let busiest = routes.max_by_key(|route| route["out_bytes"].as_u64()).unwrap();
    busiest["compression"].as_str().unwrap().to_owned()
}

#[test]
fn automatic_compression_adapts_to_compressibility() {
    // nats-server considers only RTT, so it can only be the remote end.
    let layouts: Vec<_> =
        layouts(2).into_iter().filter(|layout| layout.0[0] != Kind::NatsServer).collect();
    on_each(&layouts, |layout| {
        let (cluster, relay) = with_relay(layout, BETTER_WHEN_RELAYED);
        relay.set_round_trip(Duration::from_millis(50));
        let (mut publisher, mut subscriber) = (cluster.client(0), cluster.client(1));
        subscriber.subscribe("bulk");
        await_interest(&mut publisher, &mut subscriber);
        let mut random = fastrand::Rng::with_seed(11);
        // Send one at a time: repeated random data would be compressible.
        let noise: Vec<u8> = (0..400_000).map(|_| random.u8(..)).collect();
        let text = "{\"name\":\"Ringmesh\",\"kind\":\"broker\"}\n".repeat(10_000).into_bytes();
        await_compression(&cluster, "s2_better");
        for (body, level) in [(&noise, "s2_uncompressed"), (&text, "s2_better")] {
            let reached = poll(|| {
                publisher.publish("bulk", body);
                assert!(subscriber.message().payload == **body, "{layout}: a body differs");
                (busiest_compression(&cluster, 0) == level).then_some(())
            });
            let shown = busiest_compression(&cluster, 0);
            assert!(reached.is_some(), "{layout}: wanted {level}, have {shown}");
        }
    });
}

#[test]
fn pong_can_wait_for_cluster_wide_interest_propagation() {
    // This option is specific to Ringmesh.
    let layouts: Vec<_> = layouts(2)
        .into_iter()
        .filter(|layout| layout.0.iter().all(|kind| *kind != Kind::NatsServer))
        .collect();
    on_each(&layouts, |layout| {
        let relay = Relay::new();
        let cluster = Plan::new(layout)
            .top("sub_barrier: cluster")
            .each(|index, node| {
                if index == 1 {
                    node.routes = vec![format!("nats://{}", relay.address)];
                }
            })
            .launch();
        relay.forward_to(cluster.route_address(0));
        cluster.await_full_mesh();
        relay.set_round_trip(Duration::from_millis(40));
        let (mut near, mut far) = (cluster.client(0), cluster.client(1));
        for number in 0..10 {
            let subject = format!("fresh.{number}");
            let sid = far.subscribe(&subject);
            far.flush();
            near.publish(&subject, number.to_string());
            near.flush();
            assert_eq!(far.message_of(sid).text(), number.to_string());
            far.unsubscribe(sid);
            far.flush();
            assert!(near.request(&subject, "?").is_no_responders(), "{layout}");
        }
    });
}

#[test]
fn high_latency_causes_no_loss_or_reordering() {
    on_each_layout(2, |layout| {
        const MESSAGES: usize = 20_000;
        let (cluster, relay) = with_relay(layout, "");
        relay.set_round_trip(Duration::from_millis(100));
        let mut clients = cluster.clients();
        let sid = clients[0].subscribe("far");
        await_interest_all(&mut clients);
        let [near, far] = &mut clients[..] else { unreachable!("two clients") };
        std::thread::scope(|scope| {
            scope.spawn(|| {
                for number in 0..MESSAGES {
                    far.publish("far", number.to_string());
                }
            });
            for number in 0..MESSAGES {
                assert_eq!(near.message_of(sid).text(), number.to_string());
            }
        });
    });
}

#[test]
#[ignore = "slow"]
fn stalled_route_is_closed_and_reconnects() {
    stall_a_route(Plan::without_sessions);
}

#[test]
#[ignore = "slow"]
fn stalled_route_with_a_session_is_closed_and_reconnects() {
    stall_a_route(|plan| plan);
}

/// Stalls all routes between two servers.
fn stall_a_route(configure: fn(Plan) -> Plan) {
    on_each_layout(2, |layout| {
        let (cluster, relay) =
            relayed(configure(Plan::new(layout).cluster("write_deadline: \"2s\"")));
        let mut publisher = cluster.client(0);
        let (mut near, mut far) = (cluster.client(0), cluster.client(1));
        near.subscribe("bulk");
        far.subscribe("bulk");
        await_interest(&mut publisher, &mut near);
        await_interest(&mut publisher, &mut far);
        let routes = cluster.route_ids(0);
        relay.set_flow(Direction::Back, Flow::Stall);
        // Exceed the combined capacity of all buffers on the path.
        let body = vec![b'x'; 500_000];
        let mut sent = 0;
        // The peer redials at once, so the number of routes may never be seen to drop.
        eventually("the stalled route to close", || {
            if sent < 100 {
                publisher.publish("bulk", &body);
                // A subscriber that keeps up is served while the route is stuck.
                assert_eq!(near.message().payload.len(), body.len());
                sent += 1;
            }
            !routes.is_subset(&cluster.route_ids(0))
        });
        cluster.nodes[0].await_log("Slow Consumer");
        let open = routes.intersection(&cluster.route_ids(0)).count();
        assert_eq!(open, routes.len() - 1, "only the route with a backlog is closed");
        relay.set_flow(Direction::Back, Flow::Pass);
        cluster.await_full_mesh();
        await_interest_all(&mut cluster.clients());
    });
}

/// Whichever shard has the route, and whether JetStream produces the messages or a client that has
/// no other recipient.
#[cfg(feature = "jetstream")]
#[test]
#[ignore = "slow"]
fn producers_wait_for_a_stalled_route() {
    const BODY: usize = 1_000_000;
    const REQUESTS: usize = 400;
    let relay = Relay::new();
    let store = tempfile::tempdir().unwrap();
    ringmesh_test_support::establish_store(store.path());
    let plan = Plan::new(&Layout(vec![Kind::SHARDED; 2]));
    let plan =
        plan.cluster("write_deadline: 10m\nmax_pending: 8MB").each(|index, node| match index {
            0 => node.top = format!("jetstream {{ store_dir: {:?} }}", store.path()),
            _ => node.routes = vec![format!("nats://{}", relay.address)],
        });
    let cluster = plan.launch();
    relay.forward_to(cluster.route_address(0));
    cluster.await_full_mesh();
    let (mut near, mut far) = (cluster.client(0), cluster.client(1));
    eventually("JetStream", || {
        let response = near.request("$JS.API.STREAM.NAMES", "");
        !response.is_no_responders() && response.json().get("error").is_none()
    });
    near.js_ok("STREAM.CREATE.S", r#"{"name":"S","storage":"memory","allow_direct":true}"#);
    near.request("S", &"x".repeat(BODY));
    far.subscribe("sink");
    await_interest(&mut near, &mut far);
    relay.set_flow(Direction::Back, Flow::Stall);
    near.send(encode_pub("$JS.API.DIRECT.GET.S.S", "sink", b"").repeat(REQUESTS));
    // Consecutive connections are on different shards.
    let publishers = [0, 1].map(|_| cluster.client(0)).map(|mut publisher| {
        std::thread::spawn(move || {
            let message = encode_pub("sink", "", &vec![b'x'; BODY]);
            let mut sent = 0;
            while sent < REQUESTS / 2 && publisher.try_send(&message).is_ok() {
                sent += 1;
            }
            sent
        })
    });
    let progress = || cluster.varz(0)["out_bytes"].as_u64();
    eventually("all producers to wait", || {
        let before = progress();
        std::thread::park_timeout(Duration::from_millis(300));
        cluster.varz(0)["stalled_clients"].as_u64() >= Some(2) && progress() == before
    });
    let peak = cluster.nodes[0].peak_rss();
    assert!(peak < 190 << 20, "{peak} bytes");
    drop(far);
    relay.set_flow(Direction::Back, Flow::Pass);
    assert_eq!(publishers.map(|publisher| publisher.join().unwrap()), [REQUESTS / 2; 2]);
    near.js_ok("STREAM.INFO.S", "");
}

#[test]
fn silent_route_is_closed_and_reconnects() {
    on_each_layout(2, |layout| {
        let (cluster, relay) = relayed(Plan::new(layout).cluster(FAST_PINGS));
        let routes = [0, 1].map(|node| cluster.route_ids(node));
        for way in [Direction::Out, Direction::Back] {
            relay.set_flow(way, Flow::Drop);
        }
        // The first node may dial past the relay before the second has given up its routes.
        eventually("all routes to close", || {
            (0..2).all(|node| routes[node].is_disjoint(&cluster.route_ids(node)))
        });
        // The node that notices first closes, and the other one sees that.
        eventually("the reason in a log", || {
            cluster.nodes.iter().any(|node| node.log().contains("Stale Connection"))
        });
        for way in [Direction::Out, Direction::Back] {
            relay.set_flow(way, Flow::Pass);
        }
        cluster.await_full_mesh();
        await_interest_all(&mut cluster.clients());
    });
}

#[test]
#[ignore = "slow"]
fn route_with_a_one_way_partition_is_closed_and_reconnects() {
    on_each_layout(2, |layout| {
        for way in [Direction::Out, Direction::Back] {
            let (cluster, relay) = relayed(Plan::new(layout).cluster(FAST_PINGS));
            let routes = [0, 1].map(|node| cluster.route_ids(node));
            relay.set_flow(way, Flow::Drop);
            // The second node redials at once, so it may never be seen without a route.
            eventually("all routes to close", || {
                (0..2).all(|node| routes[node].is_disjoint(&cluster.route_ids(node)))
            });
            relay.set_flow(way, Flow::Pass);
            cluster.await_full_mesh();
            await_interest_all(&mut cluster.clients());
        }
    });
}

/// Puts each node in its own network namespace, on one bridge.
fn on_a_switch(layout: &Layout, lines: &str) -> (Plan, Switch) {
    let switch = Switch::new(layout.0.len());
    let plan = Plan::new(layout).cluster(lines).each(|index, node| {
        let space = std::sync::Arc::clone(&switch.spaces[index]);
        node.home = Some(Host { space, address: Switch::address(index) });
    });
    (plan, switch)
}

#[test]
#[ignore = "slow"]
fn mesh_recovers_after_a_network_partition() {
    if !available("a cut cable") {
        return;
    }
    on_each_layout(3, |layout| {
        let (plan, switch) = on_a_switch(layout, FAST_PINGS);
        // Implicit routes are dialled only once, so configure those that must recover.
        let everybody = ["{0}", "{1}", "{2}"].map(|address| format!("nats://{address}"));
        let cluster = plan.each(|_, node| node.routes = everybody.to_vec()).start();
        let mut clients = cluster.clients();
        clients[2].subscribe("news");
        await_interest_all(&mut clients);
        for cut in [2, 0] {
            switch.cables[cut].cut();
            let others: Vec<_> = (0..3).filter(|node| *node != cut).collect();
            let name = |node: usize| cluster.nodes[node].plan.name.clone();
            let pair = |one: usize, other: usize| (one, BTreeMap::from([(name(other), 4)]));
            cluster.await_links(&[
                (cut, BTreeMap::new()),
                pair(others[0], others[1]),
                pair(others[1], others[0]),
            ]);
            // The nodes that are still connected keep working.
            await_interest_all(
                &mut others.iter().map(|node| cluster.client(*node)).collect::<Vec<_>>(),
            );
            switch.cables[cut].heal();
            cluster.await_full_mesh();
            await_interest_all(&mut clients);
        }
        clients[0].publish("news", "healed");
        assert_eq!(clients[2].message().text(), "healed");
    });
}

#[test]
fn low_bandwidth_route_is_not_treated_as_stalled() {
    if !available("a narrow link") {
        return;
    }
    on_each_layout(2, |layout| {
        // 12 MB take some five seconds at 20 Mbit/s: several deadlines, each with progress.
        const MESSAGES: usize = 120;
        let (plan, switch) = on_a_switch(layout, "write_deadline: \"1s\"");
        if !switch.cables[0].limit(20) {
            return;
        }
        let cluster = plan.start();
        let (mut publisher, mut subscriber) = (cluster.client(0), cluster.client(1));
        subscriber.subscribe("bulk");
        await_interest(&mut publisher, &mut subscriber);
        let mut random = fastrand::Rng::with_seed(3);
        let body: Vec<u8> = (0..100_000).map(|_| random.u8(..)).collect();
        publisher.send(encode_pub("bulk", "", &body).repeat(MESSAGES));
        for number in 0..MESSAGES {
            assert!(subscriber.message().payload == body, "message {number} differs");
        }
        cluster.await_full_mesh();
        let log = cluster.nodes[0].log();
        assert!(!log.contains("Router connection closed: Slow"), "the route was closed");
    });
}

#[cfg(feature = "jetstream")]
#[test]
fn a_snapshot_crosses_a_link_on_which_a_full_frame_takes_longer_than_a_failover() {
    if !available("a narrow link") {
        return;
    }
    on_each(&[Layout((0..2).map(layout::ringmesh).collect())], |layout| {
        let (plan, switch) = on_a_switch(layout, "compression: off");
        if !switch.cables[0].limit(4) {
            return;
        }
        let cluster = plan.top("jetstream { store_dir: {dir} }").start();
        let mut client = cluster.client(0);
        let mut config = json!({ "name": "S", "subjects": ["s"], "storage": "memory" });
        let created = client.js_ok("STREAM.CREATE.S", &config);
        let is_leader =
            |node: &usize| created["cluster"]["leader"] == *cluster.nodes[*node].plan.name;
        let mut client = cluster.client((0..2).find(is_leader).unwrap());
        (1..=100).for_each(|seq| client.store("s", seq, &"x".repeat(20_000)));
        config["num_replicas"] = 2.into();
        client.js_ok("STREAM.UPDATE.S", &config);
        let is_complete = |node: &ringmesh_test_support::node::Node| {
            let report = node.try_monitor("/jsz?streams=true").unwrap_or_default();
            report["account_details"][0]["stream_detail"][0]["state"]["messages"] == 100
        };
        let complete = poll(|| cluster.nodes.iter().all(is_complete).then_some(()));
        assert!(complete.is_some(), "the new replica has not caught up");
    });
}

#[test]
fn node_behind_nat_is_reached_at_its_advertised_address() {
    if !available("an address behind NAT") {
        return;
    }
    on_each_layout(3, |layout| {
        // The last node is behind NAT.
        let (plan, switch) = on_a_switch(&Layout(layout.0[..2].to_vec()), "");
        let (router, private) = (&switch.spaces[0], Namespace::new());
        let _cable = Veth::new(router, "10.98.0.1", &private, "10.98.0.2");
        let inwards = Relay::between(router, &Switch::address(0), router);
        let outwards = Relay::between(router, "10.98.0.1", router);
        let mut cluster = plan.start();
        outwards.forward_to(cluster.route_address(0));
        let mut hidden = Plan::new(layout).nodes.pop().unwrap();
        hidden.home = Some(Host { space: private, address: "10.98.0.2".to_owned() });
        hidden.routes = vec![format!("nats://{}", outwards.address)];
        hidden.cluster = format!("advertise: \"{}\"", inwards.address);
        let hidden = cluster.join(hidden);
        inwards.forward_to(cluster.route_address(hidden));
        // The second node discovers it by gossip and dials the advertised address.
        cluster.await_full_mesh();
        await_interest_all(&mut cluster.clients());
    });
}

/// A link-local address needs the name of an interface, which no other host has.
#[test]
fn connect_urls_are_reachable_from_other_hosts() {
    if !available("addresses of a wildcard") {
        return;
    }
    for host in ["::", "0.0.0.0"] {
        let hosts = |kind| {
            let (plan, switch) = on_a_switch(&Layout(vec![kind; 2]), "");
            for address in ["169.254.7.7/16", "fd00:95::1/64", "fe80::7/64"] {
                switch.spaces[0].ip(&format!("addr add {address} dev lo")).unwrap();
            }
            let cluster = plan.each(|_, node| node.top = format!("host: \"{host}\"")).start();
            poll(|| {
                let urls = cluster.varz(1)["connect_urls"].as_array()?.clone();
                let host =
                    |url: &Value| url.as_str()?.rsplit_once(':').map(|parts| parts.0.to_owned());
                let hosts: BTreeSet<_> = urls.iter().filter_map(host).collect();
                hosts.contains("[fd00:95::1]").then_some(hosts)
            })
        };
        let ours = hosts(layout::ringmesh(0)).expect("an address of the first node");
        assert!(!ours.iter().any(|host| host.contains("fe80")), "{host}: {ours:?}");
    }
}
