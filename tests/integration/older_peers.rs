//! Ringmesh beside the oldest nats-server that it supports.
//!
//! `.ci/nightly older` runs the other tests of mixed clusters, leaf nodes and gateways with that
//! version too.

use std::process::Command;

use ringmesh_test_support::{
    Broker, Client, Kind, Listener, await_interest, eventually, oldest_nats_server,
};

/// Starts the old server; `None` if it cannot be installed.
fn old_server(config: &str) -> Option<Broker> {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("old.conf");
    std::fs::write(&file, format!("listen: \"127.0.0.1:-1\"\n{config}")).unwrap();
    let mut command = Command::new(oldest_nats_server()?);
    let mut server = Broker::spawn(Kind::NatsServer, command.arg("-c").arg(file));
    server.await_ready().unwrap();
    Some(server)
}

/// The configuration of a cluster member that accepts leaf nodes.
fn member(seed: Option<&Broker>) -> String {
    let routes: Vec<_> =
        seed.iter().map(|seed| format!("nats://{}", seed.address(Listener::Route))).collect();
    format!(
        "cluster {{ name: mesh, listen: \"127.0.0.1:-1\", routes: {routes:?} }}
         leafnodes {{ listen: \"127.0.0.1:-1\" }}"
    )
}

fn leaf(server: &Broker, name: &str, cluster: &str) -> Client {
    server.leaf(&format!(r#""name":"{name}","cluster":"{cluster}""#))
}

/// The subscribers of one subject leave in every order. The old server has a single entry for all
/// of them, which must last exactly as long as the last one.
#[test]
#[ignore = "needs Go"]
fn interest_of_clients_and_leaf_nodes_lasts_until_the_last_one_leaves() {
    let Some(old) = old_server(&member(None)) else { return };
    let new = Broker::sharded(&member(Some(&old)));
    for (near, far) in [(&old, &new), (&new, &old)] {
        let mut publisher = far.client();
        let mut subscribers = [near.client(), leaf(near, "a", "edge"), leaf(near, "b", "")];
        for (number, order) in [[0, 1, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]].iter().enumerate() {
            for group in ["", "workers"] {
                let subject = format!("service.{number}{group}");
                let mut sids = [0; 3];
                for &index in order {
                    sids[index] = subscribers[index].queue_subscribe(&subject, group);
                    subscribers[index].flush();
                }
                for &index in order {
                    await_interest(&mut publisher, &mut subscribers[0]);
                    assert!(!publisher.has_no_responders(&subject), "{subject} before {index}");
                    if index == 0 {
                        subscribers[0].unsubscribe(sids[0]);
                    } else {
                        subscribers[index].send_lines(format!("LS- {subject} {group}").trim_end());
                    }
                    subscribers[index].flush();
                }
                eventually(&format!("the end of {subject}"), || {
                    publisher.has_no_responders(&subject)
                });
            }
        }
    }
    assert!(!new.log().contains("Protocol Violation"), "{}", new.log());
}

/// The route does not tell from which leaf node cluster interest comes, so only the origin of the
/// message keeps it from returning there.
#[test]
#[ignore = "needs Go"]
fn messages_do_not_return_to_their_leaf_node_cluster() {
    let Some(old) = old_server(&member(None)) else { return };
    let new = Broker::new(&member(Some(&old)));
    for (subject, near, far) in [("down", &old, &new), ("up", &new, &old)] {
        let mut sender = leaf(near, &format!("sender-{subject}"), "edge");
        let mut sibling = leaf(far, &format!("sibling-{subject}"), "edge");
        let mut client = far.client();
        sibling.subscribe(subject);
        sibling.flush();
        client.subscribe(subject);
        await_interest(&mut sender, &mut client);
        sender.publish(subject, "once");
        await_interest(&mut sender, &mut client);
        assert_eq!(client.take_all().len(), 1, "{subject}");
        sibling.flush();
        assert!(sibling.take_all().is_empty(), "{subject}");
    }
}

#[test]
#[ignore = "needs Go"]
fn gateways_and_leaf_nodes_carry_requests_both_ways() {
    let gateway = |name: &str, more: &str| {
        format!("gateway {{ name: {name}, listen: \"127.0.0.1:-1\"\n{more} }}")
    };
    // The Helm chart writes `no_advertise`.
    let hub = "leafnodes { listen: \"127.0.0.1:-1\", no_advertise: true }";
    let leaf_of = |hub: &Broker| {
        format!("leafnodes {{ remotes: [{{ url: \"nats://{}\" }}] }}", hub.address(Listener::Leaf))
    };
    let Some(old_site) = old_server(&gateway("old", "")) else { return };
    let url = old_site.address(Listener::Gateway);
    let remote = format!("gateways: [{{ name: old, url: \"nats://{url}\" }}]");
    let new_site = Broker::new(&gateway("new", &remote));
    let (old_hub, new_hub) = (old_server(hub).unwrap(), Broker::new(hub));
    let (new_leaf, old_leaf) =
        (Broker::new(&leaf_of(&old_hub)), old_server(&leaf_of(&new_hub)).unwrap());
    for (old, new) in [(old_site, new_site), (old_hub, new_leaf), (old_leaf, new_hub)] {
        for (near, far) in [(&old, &new), (&new, &old)] {
            let (mut client, mut service) = (near.client(), far.client());
            let replies = client.subscribe("replies");
            service.queue_subscribe("service", "workers");
            await_interest(&mut client, &mut service);
            await_interest(&mut service, &mut client);
            client.publish_with_reply("service", "replies", "?");
            let reply = service.message().reply.unwrap();
            service.publish_with_headers(&reply, &["Answer: 42"], "");
            assert_eq!(client.message_of(replies).header("Answer"), Some("42"));
        }
    }
}

/// The dashboard has a subscription there, which nats-server would report as an unknown account.
#[test]
#[ignore = "needs Go"]
fn no_system_account_is_advertised_if_there_is_none() {
    let config = |seed| format!("no_system_account: true\n{}", member(seed));
    let Some(old) = old_server(&config(None)) else { return };
    let new = Broker::new(&config(Some(&old)));
    await_interest(&mut old.client(), &mut new.client());
    eventually("the whole pool", || new.monitor("/routez")["num_routes"].as_u64() >= Some(3));
    assert!(!old.log().contains("Unknown account"), "{}", old.log());
}
