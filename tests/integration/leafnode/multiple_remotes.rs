//! One account of a leaf node, and several hubs.

use super::clusters::Cluster;
use super::hubs::{HUBS, count};
use super::{Hub, Leaf, start};
use ringmesh_test_support::client::{Client, await_interest};
use ringmesh_test_support::{Broker, Kind, on_each_kind, poll};

on_each_kind! {
    an_account_has_several_hubs
    hubs_of_a_leaf_node_stay_isolated
    two_remotes_of_a_cluster_bring_each_message_once
    a_server_is_the_hub_of_those_that_it_dials
    accounts_of_an_unnamed_leaf_node_meet_at_the_hub
}

/// Starts a leaf node and waits for `connected` of its remotes.
fn leaf(kind: Kind, remotes: &[String], connected: usize) -> Leaf {
    let remotes = remotes.join(", ");
    let text = format!("server_name: SP\nleafnodes {{ remotes: [ {remotes} ] }}\n");
    let (broker, _home) = start(kind, &text, &[]);
    let line = "JetStream using domains";
    let is_there = || (broker.log().matches(line).count() >= connected).then_some(());
    assert!(poll(is_there).is_some(), "{}", broker.log());
    Leaf { broker, _home }
}

fn two_hubs(kind: Kind, of: Kind) -> ([Hub; 2], Leaf) {
    let hubs = ["ONE", "TWO"].map(|name| Hub::start(of, "", &format!("server_name: {name}")));
    let remotes =
        hubs.each_ref().map(|hub| format!("{{ url: \"nats-leaf://{}\" }}", hub.leaf_address()));
    let leaf = leaf(kind, &remotes, 2);
    (hubs, leaf)
}

fn an_account_has_several_hubs(kind: Kind) {
    for of in HUBS {
        let (hubs, leaf) = two_hubs(kind, of);
        let mut there = leaf.client();
        for hub in &hubs {
            count(&mut hub.client(), &mut there, "x");
            count(&mut there, &mut hub.client(), "x");
        }
        let mut both = hubs.each_ref().map(Hub::client);
        for client in &mut both {
            client.subscribe("news");
            await_interest(&mut there, client);
        }
        there.publish("news", "for both");
        for client in &mut both {
            await_interest(&mut there, client);
            assert_eq!(client.take_all().len(), 1);
        }
    }
}

/// nats-server differs: it forwards between hubs if the leaf node has a local subscriber.
fn hubs_of_a_leaf_node_stay_isolated(kind: Kind) {
    for of in HUBS {
        let (hubs, leaf) = two_hubs(kind, of);
        let mut there = leaf.client();
        if kind != Kind::NatsServer {
            there.subscribe("x");
        }
        let [mut one, mut two] = hubs.each_ref().map(Hub::client);
        two.subscribe("x");
        await_interest(&mut one, &mut there);
        await_interest(&mut there, &mut two);
        one.publish("x", "not for everyone");
        await_interest(&mut one, &mut there);
        await_interest(&mut there, &mut two);
        assert!(two.take_all().is_empty());
        assert_eq!(there.take_all().len(), usize::from(kind != Kind::NatsServer));
        if kind != Kind::NatsServer {
            leaf.broker.await_log("does not forward messages from one hub to another");
        }
    }
}

/// It forwards between the servers that it dials and their leaf nodes.
fn a_server_is_the_hub_of_those_that_it_dials(kind: Kind) {
    for of in HUBS {
        let below = ["ONE", "TWO"].map(|name| Hub::start(of, "", &format!("server_name: {name}")));
        let remotes = below
            .each_ref()
            .map(|other| format!("{{ url: \"nats-leaf://{}\", hub: true }}", other.leaf_address()));
        let _hub = leaf(kind, &remotes, 2);
        let [mut one, mut two] = below.each_ref().map(Hub::client);
        count(&mut one, &mut two, "x");
        count(&mut two, &mut one, "x");
        let far = below[0].leaf("", "");
        count(&mut far.client(), &mut two, "x");
        count(&mut two, &mut far.client(), "x");
    }
}

/// nats-server differs: it delivers each message twice.
fn two_remotes_of_a_cluster_bring_each_message_once(kind: Kind) {
    if kind == Kind::NatsServer {
        return;
    }
    for of in HUBS {
        let cluster = Cluster::start(&[of, of]);
        let leaf = leaf(kind, &[cluster.remote(0), cluster.remote(1)], 1);
        leaf.broker.await_log("connected to this hub, standing by");
        let mut there = leaf.client();
        let all: &mut [Client] = &mut [cluster.client(0), cluster.client(1)];
        for client in all {
            count(client, &mut there, "x");
            count(&mut there, client, "x");
        }
    }
}

/// A `server_name` would serve as the name of a cluster, to which a hub returns no messages.
fn accounts_of_an_unnamed_leaf_node_meet_at_the_hub(kind: Kind) {
    for of in HUBS {
        let hub = Hub::start(of, "", "");
        let url = format!("nats-leaf://{}", hub.leaf_address());
        let config = format!(
            "accounts {{ A {{ users: [{{ user: a, password: p }}] }}
                         B {{ users: [{{ user: b, password: p }}] }} }}
             leafnodes {{ remotes: [{{ url: {url:?}, account: A }}
                                    {{ url: {url:?}, account: B }}] }}"
        );
        let leaf = Broker::with_config(kind, &config);
        count(&mut leaf.login("a", "p"), &mut leaf.login("b", "p"), "x");
    }
}
