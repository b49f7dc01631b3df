//! MQTT sessions are available on every cluster member.

use ringmesh_test_support::layout::{Layout, on_each};
use ringmesh_test_support::mqtt::{Client, Options, dial};
use ringmesh_test_support::{Cluster, Plan};
use ringmesh_test_support::{Kind, await_interest, eventually, poll, scaled};

/// Connects once JetStream is available.
#[track_caller]
fn connect(cluster: &Cluster, node: usize, id: &str) -> (Client, bool) {
    let connected = poll(|| {
        let mut client = Client { stream: dial(&cluster.nodes[node]) };
        client.send(&Options::persistent(id).packet());
        let response = client.receive();
        response.ends_with(" 0").then_some((client, response == "CONNACK 1 0"))
    });
    connected.unwrap_or_else(|| panic!("node {node} accepts no connections"))
}

#[test]
fn sessions_move_between_servers() {
    let reference = Kind::NatsServer;
    let layouts = [
        Layout(vec![Kind::DEFAULT; 3]),
        Layout(vec![Kind::SHARDED, reference, reference, reference]),
        // This one only validates the test.
        Layout(vec![reference; 3]),
    ];
    on_each(&layouts[..scaled(2, 3)], |layout| {
        let routes = ["nats://{0}", "nats://{1}", "nats://{2}"].map(str::to_owned);
        let plan = Plan::new(layout).each(|_, node| node.routes = routes.to_vec());
        // An election would make a client reconnect, and repeat deliveries. The simulation moves
        // sessions on replicated streams.
        let mqtt = "mqtt { listen: {mqtt}, stream_replicas: 1 }";
        let cluster = plan.top("jetstream { store_dir: {dir} }").top(mqtt).start();
        let (mut subscriber, was_there) = connect(&cluster, 0, "s");
        assert!(!was_there);
        subscriber.subscribe("a/#", 1);
        subscriber.disconnect();
        // Until the session's consumers learn that the subscriber has left, they deliver to its old
        // server. The next connection would then get the message as a redelivery, with DUP set.
        let mut observer = cluster.client(1);
        eventually("the session's consumers are unbound", || {
            let list = observer.js_ok("CONSUMER.LIST.$MQTT_msgs", "");
            let consumers = list["consumers"].as_array().unwrap();
            !consumers.is_empty() && consumers.iter().all(|info| info["push_bound"] != true)
        });
        let (mut publisher, _) = connect(&cluster, 1, "p");
        publisher.publish("a/b", "while away", (1, 1));
        publisher.expect("PUBACK 1");
        let (mut subscriber, was_there) = connect(&cluster, 2, "s");
        assert!(was_there, "{layout}");
        subscriber.expect("PUBLISH a/b while away qos 1 id 1");
        subscriber.acknowledge(0x40, 1);
        // Session takeover closes one of the two connections, also across servers.
        let (mut again, was_there) = connect(&cluster, 0, "s");
        assert!(was_there, "{layout}");
        subscriber.expect("END");
        publisher.publish("a", "to one", (1, 2));
        publisher.expect("PUBACK 2");
        again.expect("PUBLISH a to one qos 1 id 1");
    });
}

#[test]
fn streams_with_other_replicas_than_configured_are_logged() {
    let routes = ["nats://{0}", "nats://{1}"].map(str::to_owned);
    let plan = Plan::new(&Layout(vec![Kind::DEFAULT; 2])).each(|index, node| {
        let replicas = index + 1;
        node.routes = routes.to_vec();
        node.top = format!(
            "jetstream {{ store_dir: {{dir}} }}
             mqtt {{ listen: \"127.0.0.1:-1\", stream_replicas: {replicas} }}\n"
        );
    });
    let cluster = plan.start();
    let _clients = [connect(&cluster, 0, "a"), connect(&cluster, 1, "b")];
    cluster.nodes[1].await_log("replicas mismatch: current is 1 but configuration is 2");
}

#[test]
#[ignore = "slow"]
fn a_shutdown_publishes_wills_and_ends_even_without_a_quorum() {
    let routes = ["nats://{0}", "nats://{1}", "nats://{2}"].map(str::to_owned);
    let plan =
        Plan::new(&Layout(vec![Kind::CONTAINER; 3])).each(|_, node| node.routes = routes.to_vec());
    let mut cluster = plan.top("jetstream { store_dir: {dir} }\nmqtt { listen: {mqtt} }").start();
    let _devices = [(0, "first"), (1, "last")].map(|(node, id)| {
        let options = Options { will: Some((id, "gone", 1, true)), ..Options::new(id) };
        let connected = poll(|| {
            let mut client = Client { stream: dial(&cluster.nodes[node]) };
            client.send(&options.packet());
            client.receive().ends_with(" 0").then_some(client)
        });
        connected.expect("JetStream becomes available")
    });
    let mut watcher = cluster.client(2);
    watcher.subscribe("first");
    await_interest(&mut cluster.client(0), &mut watcher);
    cluster.stop(0);
    assert_eq!(watcher.message().text(), "gone");
    cluster.kill(2);
    cluster.nodes[1].signal("TERM");
    cluster.nodes[1].await_log("MQTT wills may be lost");
    cluster.nodes[1].wait_exit();
}
