//! Leaf nodes of a clustered hub: interest and messages cross the hub's routes.

use super::{Leaf, client_of, listener, start};
use ringmesh_test_support::client::{Client, await_interest, exchange_all};
use ringmesh_test_support::{Broker, Kind, chart_options, on_each_kind};

on_each_kind! {
    #[ignore = "slow"]
    leaf_nodes_of_two_hubs_reach_everyone_once
    #[ignore = "slow"]
    leaf_nodes_that_are_a_cluster_reach_everyone_once
    a_queue_group_behind_two_hubs_is_served_once
    client_interest_survives_a_leaf_node_unsubscribe
    non_hub_member_distinguishes_leaf_and_client_interest
    late_member_receives_leaf_interest
    leaf_node_fails_over_to_another_hub
}

/// A cluster of hubs.
pub(super) struct Cluster(Vec<(Broker, tempfile::TempDir)>);

impl Cluster {
    pub(super) fn start(kinds: &[Kind]) -> Self {
        let mut cluster = Self(Vec::new());
        kinds.iter().for_each(|kind| cluster.join(*kind, &listener()));
        cluster
    }

    fn join(&mut self, kind: Kind, leafnodes: &str) {
        let routes = self.0.first().map(|(first, _)| {
            let port = logged_port(first, "Listening for route connections on ");
            format!("routes: [ \"nats-route://127.0.0.1:{port}\" ]")
        });
        let text = format!(
            "{leafnodes}\n\
             cluster {{ name: HUBS, listen: \"127.0.0.1:-1\"\n{}\n{} }}\n",
            routes.unwrap_or_default(),
            chart_options()
        );
        self.0.push(start(kind, &text, &[]));
    }

    pub(super) fn client(&self, hub: usize) -> Client {
        client_of(&self.0[hub].0, "")
    }

    /// A nats-server leaf node of one hub, with nothing but its remote in its configuration.
    fn leaf(&self, hub: usize) -> Leaf {
        self.leaf_of(Kind::NatsServer, hub, "")
    }

    /// A remote with the address of one of the hubs.
    pub(super) fn remote(&self, hub: usize) -> String {
        let port = logged_port(&self.0[hub].0, "Listening for leafnode connections on ");
        format!("{{ url: \"nats-leaf://127.0.0.1:{port}\" }}")
    }

    fn leaf_of(&self, kind: Kind, hub: usize, more: &str) -> Leaf {
        let remote = self.remote(hub);
        let text = format!("leafnodes {{ remotes: [ {remote} ] }}\n{more}\n");
        let (broker, _home) = start(kind, &text, &[]);
        broker.await_log("Leafnode connection created for account");
        Leaf { broker, _home }
    }

    /// Two servers of another cluster, each of which dials a hub of its own.
    fn leafs_of_a_cluster(&self, kinds: [Kind; 2]) -> [Leaf; 2] {
        let cluster = "name: SPOKES, listen: \"127.0.0.1:-1\"";
        let first = self.leaf_of(kinds[0], 0, &format!("cluster {{ {cluster} }}"));
        let port = logged_port(&first.broker, "Listening for route connections on ");
        let routes = format!("routes: [ \"nats-route://127.0.0.1:{port}\" ]");
        let more = format!("cluster {{ {cluster}\n{routes} }}");
        let second = self.leaf_of(kinds[1], 1, &more);
        [first, second]
    }
}

/// The port after `text` in the log.
fn logged_port(broker: &Broker, text: &str) -> u16 {
    broker.await_log(text);
    let log = broker.log();
    let (_, rest) = log.split_once(text).unwrap();
    rest.lines().next().unwrap().rsplit(':').next().unwrap().trim().parse().unwrap()
}

/// The pairs of hub kinds to test.
fn pairs(kind: Kind) -> [[Kind; 2]; 3] {
    [[kind, kind], [kind, Kind::NatsServer], [Kind::NatsServer, kind]]
}

fn leaf_nodes_of_two_hubs_reach_everyone_once(kind: Kind) {
    for kinds in pairs(kind) {
        check_everyone(kinds, [Kind::NatsServer; 2]);
    }
}

fn leaf_nodes_that_are_a_cluster_reach_everyone_once(kind: Kind) {
    for kinds in pairs(kind) {
        check_everyone([Kind::NatsServer; 2], kinds);
    }
    check_everyone([kind; 2], [kind; 2]);
}

/// Checks ordered, exactly-once delivery among the clients of two hubs, a leaf node on each, and a
/// leaf cluster.
fn check_everyone(hubs: [Kind; 2], spokes: [Kind; 2]) {
    const EACH: usize = 50;
    let cluster = Cluster::start(&hubs);
    let alone = [cluster.leaf(0), cluster.leaf(1)];
    let together = cluster.leafs_of_a_cluster(spokes);
    let mut clients = vec![cluster.client(0), cluster.client(1)];
    clients.extend(alone.iter().chain(&together).map(Leaf::client));
    exchange_all(&mut clients, EACH, &format!("hubs {hubs:?}, spokes {spokes:?}"));
}

fn a_queue_group_behind_two_hubs_is_served_once(kind: Kind) {
    const MESSAGES: usize = 100;
    for kinds in pairs(kind) {
        let hubs = Cluster::start(&kinds);
        let (one, two) = (hubs.leaf(0), hubs.leaf(1));
        let mut clients = vec![hubs.client(0), hubs.client(1), one.client(), two.client()];
        let mut member = two.client();
        member.queue_subscribe("work", "q");
        for client in &mut clients {
            await_interest(client, &mut member);
            (0..MESSAGES).for_each(|_| client.publish("work", "far"));
            await_interest(client, &mut member);
            assert_eq!(member.take_all().len(), MESSAGES, "{kinds:?}");
        }
        // A queue member on a hub is preferred over one on a leaf node.
        let mut near = hubs.client(0);
        near.queue_subscribe("work", "q");
        for client in &mut clients[..3] {
            await_interest(client, &mut near);
            (0..MESSAGES).for_each(|_| client.publish("work", "near"));
            await_interest(client, &mut near);
            await_interest(client, &mut member);
            let (at_hub, at_leaf) = (near.take_all().len(), member.take_all().len());
            assert_eq!(at_hub + at_leaf, MESSAGES, "{kinds:?}");
            // Over a route, an older release cannot tell a client's interest from the interest of
            // an unnamed leaf node.
            if kinds.iter().all(|hub| hub.is_at_least("2.15.0")) {
                assert_eq!(at_leaf, 0, "{kinds:?}");
            }
        }
    }
}

fn client_interest_survives_a_leaf_node_unsubscribe(kind: Kind) {
    pairs(kind).iter().for_each(|kinds| check_shared_subjects(&Cluster::start(kinds)));
}

fn non_hub_member_distinguishes_leaf_and_client_interest(kind: Kind) {
    let mut hubs = Cluster(Vec::new());
    hubs.join(kind, "");
    hubs.join(Kind::NatsServer, &listener());
    check_shared_subjects(&hubs);
}

/// A hub client and a leaf node subscribe to the same subject and unsubscribe in turn.
fn check_shared_subjects(hubs: &Cluster) {
    let leaf = hubs.leaf(1);
    let (mut from, mut hub_client, mut leaf_client) =
        (hubs.client(0), hubs.client(1), leaf.client());
    let sid = leaf_client.subscribe("x");
    await_interest(&mut from, &mut leaf_client);
    hub_client.subscribe("x");
    await_interest(&mut from, &mut hub_client);
    leaf_client.unsubscribe(sid);
    await_interest(&mut from, &mut leaf_client);
    from.publish("x", "still wanted");
    assert_eq!(hub_client.message().text(), "still wanted");
    leaf_client.subscribe("y");
    await_interest(&mut from, &mut leaf_client);
    let sid = hub_client.subscribe("y");
    await_interest(&mut from, &mut hub_client);
    hub_client.unsubscribe(sid);
    await_interest(&mut from, &mut hub_client);
    from.publish("y", "still wanted");
    assert_eq!(leaf_client.message().text(), "still wanted");
}

fn late_member_receives_leaf_interest(kind: Kind) {
    for later in [kind, Kind::NatsServer] {
        let mut hubs = Cluster::start(&[kind]);
        let leaf = hubs.leaf(0);
        let mut leaf_client = leaf.client();
        leaf_client.subscribe("x");
        await_interest(&mut hubs.client(0), &mut leaf_client);
        hubs.join(later, &listener());
        let mut from = hubs.client(1);
        await_interest(&mut from, &mut leaf_client);
        from.publish("x", "hello");
        assert_eq!(leaf_client.message().text(), "hello");
    }
}

/// Only one hub is configured.
fn leaf_node_fails_over_to_another_hub(kind: Kind) {
    for other in [kind, Kind::NatsServer] {
        let advertising = "leafnodes { listen: \"127.0.0.1:-1\", compression: off }";
        let mut hubs = Cluster(Vec::new());
        hubs.join(kind, advertising);
        let leaf = hubs.leaf(0);
        hubs.join(other, advertising);
        let mut leaf_client = leaf.client();
        await_interest(&mut hubs.client(1), &mut leaf_client);
        drop(hubs.0.remove(0));
        await_interest(&mut hubs.client(0), &mut leaf_client);
        await_interest(&mut leaf_client, &mut hubs.client(0));
    }
}
