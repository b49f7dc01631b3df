//! Hubs that are members of a cluster: what one of them hears from its leaf nodes reaches those of the others, too.

use super::{Leaf, client_of, start};
use support::client::{Client, await_interest, exchange_all};
use support::{Broker, Kind, on_each_kind};

on_each_kind! {
    leaf_nodes_of_two_hubs_reach_everyone_once
    leaf_nodes_that_are_a_cluster_reach_everyone_once
    a_queue_group_behind_two_hubs_is_served_once
    client_interest_survives_a_leaf_node_unsubscribe
    non_hub_member_distinguishes_leaf_and_client_interest
    late_member_receives_leaf_interest
    leaf_node_fails_over_to_another_hub
}

const LEAFNODES: &str = "leafnodes { listen: \"127.0.0.1:-1\", compression: off }";

/// Members of a cluster that are hubs.
pub(super) struct Cluster(Vec<(Broker, tempfile::TempDir)>);

impl Cluster {
    pub(super) fn start(kinds: &[Kind]) -> Self {
        let mut cluster = Self(Vec::new());
        kinds.iter().for_each(|kind| cluster.join(*kind, LEAFNODES));
        cluster
    }

    fn join(&mut self, kind: Kind, leafnodes: &str) {
        let routes = self.0.first().map(|(first, _)| {
            let port = port_behind(first, "Listening for route connections on ");
            format!("routes: [ \"nats-route://127.0.0.1:{port}\" ]")
        });
        let text = format!(
            "server_name: H{}\n{leafnodes}\n\
             cluster {{ name: HUBS, listen: \"127.0.0.1:-1\"\n{} }}\n",
            self.0.len(),
            routes.unwrap_or_default()
        );
        self.0.push(start(kind, &text, &[]));
    }

    pub(super) fn client(&self, hub: usize) -> Client {
        client_of(&self.0[hub].0, "")
    }

    /// A real server that dials one of the hubs; `more` is the rest of its configuration.
    fn leaf(&self, hub: usize, name: &str, more: &str) -> Leaf {
        self.leaf_of(Kind::NatsServer, hub, name, more)
    }

    /// A remote with the address of one of the hubs.
    pub(super) fn remote(&self, hub: usize) -> String {
        let port = port_behind(&self.0[hub].0, "Listening for leafnode connections on ");
        format!("{{ url: \"nats-leaf://127.0.0.1:{port}\" }}")
    }

    fn leaf_of(&self, kind: Kind, hub: usize, name: &str, more: &str) -> Leaf {
        let remote = self.remote(hub);
        let text = format!("server_name: {name}\nleafnodes {{ remotes: [ {remote} ] }}\n{more}\n");
        let (broker, _home) = start(kind, &text, &[]);
        broker.await_log("Leafnode connection created for account");
        Leaf { broker, _home }
    }

    /// Two servers of another cluster, each of which dials a hub of its own.
    fn leafs_of_a_cluster(&self, kinds: [Kind; 2]) -> [Leaf; 2] {
        let cluster = "name: SPOKES, listen: \"127.0.0.1:-1\"";
        let first = self.leaf_of(kinds[0], 0, "S0", &format!("cluster {{ {cluster} }}"));
        let port = port_behind(&first.broker, "Listening for route connections on ");
        let routes = format!("routes: [ \"nats-route://127.0.0.1:{port}\" ]");
        let more = format!("cluster {{ {cluster}\n{routes} }}");
        let second = self.leaf_of(kinds[1], 1, "S1", &more);
        [first, second]
    }
}

/// The port that a line of the log names.
fn port_behind(broker: &Broker, text: &str) -> u16 {
    broker.await_log(text);
    let log = broker.log();
    let (_, rest) = log.split_once(text).unwrap();
    rest.lines().next().unwrap().rsplit(':').next().unwrap().trim().parse().unwrap()
}

/// The other member of each pair of hubs.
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

/// All clients of two hubs, of a leaf node at each, and of a cluster of leaf nodes get all messages of all of them, in
/// order and once.
fn check_everyone(hubs: [Kind; 2], spokes: [Kind; 2]) {
    const EACH: usize = 50;
    let cluster = Cluster::start(&hubs);
    let alone = [cluster.leaf(0, "ONE", ""), cluster.leaf(1, "TWO", "")];
    let together = cluster.leafs_of_a_cluster(spokes);
    let mut clients = vec![cluster.client(0), cluster.client(1)];
    clients.extend(alone.iter().chain(&together).map(Leaf::client));
    exchange_all(&mut clients, EACH, &format!("hubs {hubs:?}, spokes {spokes:?}"));
}

fn a_queue_group_behind_two_hubs_is_served_once(kind: Kind) {
    const MESSAGES: usize = 100;
    for kinds in pairs(kind) {
        let hubs = Cluster::start(&kinds);
        let (one, two) = (hubs.leaf(0, "ONE", ""), hubs.leaf(1, "TWO", ""));
        let mut clients = vec![hubs.client(0), hubs.client(1), one.client(), two.client()];
        let mut member = two.client();
        member.queue_subscribe("work", "q");
        for client in &mut clients {
            await_interest(client, &mut member);
            (0..MESSAGES).for_each(|_| client.publish("work", "far"));
            await_interest(client, &mut member);
            assert_eq!(member.take_all().len(), MESSAGES, "{kinds:?}");
        }
        // A member at a hub is nearer than one behind a leaf node.
        let mut near = hubs.client(0);
        near.queue_subscribe("work", "q");
        for client in &mut clients[..3] {
            await_interest(client, &mut near);
            (0..MESSAGES).for_each(|_| client.publish("work", "near"));
            await_interest(client, &mut near);
            await_interest(client, &mut member);
            assert_eq!(
                (near.take_all().len(), member.take_all().len()),
                (MESSAGES, 0),
                "{kinds:?}"
            );
        }
    }
}

fn client_interest_survives_a_leaf_node_unsubscribe(kind: Kind) {
    pairs(kind).iter().for_each(|kinds| check_shared_subjects(&Cluster::start(kinds)));
}

fn non_hub_member_distinguishes_leaf_and_client_interest(kind: Kind) {
    let mut hubs = Cluster(Vec::new());
    hubs.join(kind, "");
    hubs.join(Kind::NatsServer, LEAFNODES);
    check_shared_subjects(&hubs);
}

/// The same subject is wanted by a client of the second hub and behind its leaf node: each gives it up in turn.
fn check_shared_subjects(hubs: &Cluster) {
    let leaf = hubs.leaf(1, "ONE", "");
    let (mut from, mut beside, mut behind) = (hubs.client(0), hubs.client(1), leaf.client());
    let sid = behind.subscribe("x");
    await_interest(&mut from, &mut behind);
    beside.subscribe("x");
    await_interest(&mut from, &mut beside);
    behind.unsubscribe(sid);
    await_interest(&mut from, &mut behind);
    from.publish("x", "still wanted");
    assert_eq!(beside.message().text(), "still wanted");
    behind.subscribe("y");
    await_interest(&mut from, &mut behind);
    let sid = beside.subscribe("y");
    await_interest(&mut from, &mut beside);
    beside.unsubscribe(sid);
    await_interest(&mut from, &mut beside);
    from.publish("y", "still wanted");
    assert_eq!(behind.message().text(), "still wanted");
}

fn late_member_receives_leaf_interest(kind: Kind) {
    for later in [kind, Kind::NatsServer] {
        let mut hubs = Cluster::start(&[kind]);
        let leaf = hubs.leaf(0, "ONE", "");
        let mut behind = leaf.client();
        behind.subscribe("x");
        await_interest(&mut hubs.client(0), &mut behind);
        hubs.join(later, LEAFNODES);
        let mut from = hubs.client(1);
        await_interest(&mut from, &mut behind);
        from.publish("x", "hello");
        assert_eq!(behind.message().text(), "hello");
    }
}

/// It knows only one of them from its configuration.
fn leaf_node_fails_over_to_another_hub(kind: Kind) {
    for other in [kind, Kind::NatsServer] {
        let mut hubs = Cluster::start(&[kind]);
        let leaf = hubs.leaf(0, "ONE", "");
        hubs.join(other, LEAFNODES);
        let mut behind = leaf.client();
        await_interest(&mut hubs.client(1), &mut behind);
        drop(hubs.0.remove(0));
        await_interest(&mut hubs.client(0), &mut behind);
        await_interest(&mut behind, &mut hubs.client(0));
    }
}
