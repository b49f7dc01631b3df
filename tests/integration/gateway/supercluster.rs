//! Clusters with several servers, and more than two clusters.

use super::{Site, await_gateways, pairs};
use ringmesh_test_support::client::{Client, await_interest, await_interest_all, exchange_all};
use ringmesh_test_support::tls::Authority;
use ringmesh_test_support::{Kind, chart_options, on_each_kind};

on_each_kind! {
    every_subscriber_receives_each_message_once
    reply_is_routed_to_the_requesting_server
    a_queue_group_prefers_its_own_cluster
    clusters_discover_each_other
    leaf_nodes_reach_other_clusters
    gateways_use_tls_and_authenticate
    #[ignore = "needs Go"]
    tools_find_all_servers
    gateway_fails_over_to_another_server
}

/// A cluster of several servers.
pub(super) struct Cluster(pub(super) Vec<Site>);

impl Cluster {
    pub(super) fn start(name: &str, kinds: &[Kind], others: &[&Site], more: &str) -> Self {
        let mut servers: Vec<Site> = Vec::new();
        let remotes: Vec<_> = others.iter().map(|other| other.remote("")).collect();
        let chart = chart_options();
        for (number, kind) in kinds.iter().enumerate() {
            let routes = servers.first().map_or_else(String::new, |first| {
                let at = first.logged("Listening for route connections on ");
                format!("routes: [ \"nats-route://{at}\" ]")
            });
            let text = format!(
                "server_name: {name}{number}\n\
                 cluster {{ name: {name}, listen: \"127.0.0.1:-1\"\n{routes}\n{chart} }}\n\
                 gateway {{ name: {name}, listen: \"127.0.0.1:-1\"\ngateways: [ {} ] }}\n{more}\n",
                remotes.join(", ")
            );
            servers.push(Site::run(*kind, &text));
        }
        Self(servers)
    }

    fn clients(&self) -> Vec<Client> {
        self.0.iter().map(Site::client).collect()
    }
}

/// Two clusters of two servers, each with both server kinds.
fn two_clusters(kinds: [Kind; 2], more: &str) -> [Cluster; 2] {
    let a = Cluster::start("A", &kinds, &[], more);
    let b = Cluster::start("B", &kinds, &[&a.0[0]], more);
    for server in &a.0 {
        b.0.iter().for_each(|other| await_gateways(server, other));
    }
    [a, b]
}

fn every_subscriber_receives_each_message_once(kind: Kind) {
    const EACH: usize = 30;
    for kinds in pairs(kind) {
        let [a, b] = two_clusters(kinds, "");
        let mut clients = a.clients();
        clients.extend(b.clients());
        exchange_all(&mut clients, EACH, &format!("{kinds:?}"));
    }
}

/// The reply enters the cluster at a different server.
fn reply_is_routed_to_the_requesting_server(kind: Kind) {
    for kinds in pairs(kind) {
        let [a, b] = two_clusters(kinds, "");
        for service in &b.0 {
            let mut service = service.client();
            let sid = service.subscribe("service");
            for requester in &a.0 {
                let mut requester = requester.client();
                await_interest(&mut requester, &mut service);
                for _ in 0..5 {
                    let inbox = ringmesh_test_support::client::new_inbox();
                    let own = requester.subscribe(&inbox);
                    requester.publish_with_reply("service", &inbox, "?");
                    let question = service.message_of(sid);
                    assert_eq!(question.reply.as_deref(), Some(&*inbox));
                    service.publish(&inbox, "yes");
                    assert_eq!(requester.message_of(own).text(), "yes", "{kinds:?}");
                }
            }
        }
    }
}

fn a_queue_group_prefers_its_own_cluster(kind: Kind) {
    for kinds in pairs(kind) {
        let [a, b] = two_clusters(kinds, "");
        let (mut requester, mut near) = (a.0[0].client(), a.0[1].client());
        let mut far = b.clients();
        for member in &mut far {
            member.queue_subscribe("work", "q");
            await_interest(&mut requester, member);
        }
        (0..20).for_each(|_| requester.publish("work", "far"));
        for member in &mut far {
            await_interest(&mut requester, member);
        }
        assert_eq!(
            far.iter_mut().map(|member| member.take_all().len()).sum::<usize>(),
            20,
            "{kinds:?}"
        );
        near.queue_subscribe("work", "q");
        await_interest(&mut requester, &mut near);
        (0..20).for_each(|_| requester.publish("work", "near"));
        assert!(near.messages(20).iter().all(|message| message.text() == "near"), "{kinds:?}");
    }
}

/// Each cluster is configured with one other. Messages cross at most one gateway.
fn clusters_discover_each_other(kind: Kind) {
    for kinds in pairs(kind) {
        let a = Site::start(kinds[0], "A", &[], "");
        let b = Site::start(kinds[1], "B", &[&a], "");
        let c = Site::start(kinds[0], "C", &[&a], "");
        await_gateways(&a, &b);
        await_gateways(&a, &c);
        await_gateways(&b, &c);
        let mut clients = [a.client(), b.client(), c.client()];
        let sids = clients.each_mut().map(|client| client.subscribe("x"));
        await_interest_all(&mut clients);
        for client in &mut clients {
            client.publish("x", "once");
        }
        await_interest_all(&mut clients);
        for (client, sid) in clients.iter_mut().zip(sids) {
            let received = client.take_all();
            assert_eq!(
                received.iter().filter(|message| message.sid == sid).count(),
                3,
                "{kinds:?}"
            );
        }
    }
}

fn leaf_nodes_reach_other_clusters(kind: Kind) {
    for kinds in pairs(kind) {
        let leafnodes = "leafnodes { listen: \"127.0.0.1:-1\", compression: off }\n\
                         accounts { SYS {} }\nsystem_account: SYS";
        let a = Site::start(kinds[0], "A", &[], leafnodes);
        let b = Site::start(kinds[1], "B", &[&a], "");
        await_gateways(&a, &b);
        let at = a.logged("Listening for leafnode connections on ");
        let text = format!(
            "server_name: LEAF\nleafnodes {{ remotes: [ {{ url: \"nats-leaf://{at}\" }} ] }}\n"
        );
        for leaf in [kind, Kind::NatsServer] {
            let leaf = Site::run(leaf, &text);
            leaf.broker.await_log("Leafnode connection created for account");
            let mut clients = [leaf.client(), b.client()];
            await_interest_all(&mut clients);
            for (from, to) in [(0, 1), (1, 0)] {
                let [from, to] = clients.get_disjoint_mut([from, to]).unwrap();
                let service = to.subscribe("service");
                await_interest(from, to);
                let inbox = ringmesh_test_support::client::new_inbox();
                let own = from.subscribe(&inbox);
                from.publish_with_reply("service", &inbox, "?");
                let question = to.message_of(service);
                assert_eq!(question.reply.as_deref(), Some(&*inbox), "{kinds:?}");
                to.publish(&inbox, "yes");
                assert_eq!(from.message_of(own).text(), "yes", "{kinds:?}");
                to.unsubscribe(service);
                to.flush();
            }
        }
    }
}

fn gateways_use_tls_and_authenticate(kind: Kind) {
    let ca = Authority::new();
    let login = "authorization { user: g, password: s3cret }";
    let inside = format!("listen: \"127.0.0.1:-1\"\n{login}\n{}", ca.block(""));
    for kinds in pairs(kind) {
        let a = Site::start_with(kinds[0], "A", &inside, &[], "");
        let b = Site::start_with(kinds[1], "B", &inside, &[&a], "");
        await_gateways(&a, &b);
        let mut clients = [a.client(), b.client()];
        await_interest_all(&mut clients);
        assert_eq!(a.monitor_json("/varz")["gateway"]["tls_required"], true);
    }
}

fn tools_find_all_servers(kind: Kind) {
    let Some(cli) = ringmesh_test_support::nats_cli() else { return };
    let system = "accounts { SYS { users: [{ user: s, password: p }] } }\nsystem_account: SYS";
    for kinds in pairs(kind) {
        let [a, b] = two_clusters(kinds, system);
        let mut clients = [(&a.0[1], &b.0[1]), (&b.0[1], &a.0[1])].map(|(from, to)| {
            let login = r#""user":"s","pass":"p""#;
            await_interest(&mut from.client_as(login), &mut to.client_as(login));
            from.broker.url()
        });
        for url in &mut clients {
            for args in [&["server", "list", "4"][..], &["server", "report", "gateways"]] {
                let args = [&["-s", url, "--user", "s", "--password", "p"], args].concat();
                let output = ringmesh_test_support::run(&cli, &args, std::path::Path::new("/"));
                let printed =
                    [&output.stderr[..], &output.stdout].map(String::from_utf8_lossy).concat();
                for name in ["A0", "A1", "B0", "B1"] {
                    assert!(printed.contains(name), "{kinds:?} {args:?}: no {name} in\n{printed}");
                }
            }
        }
    }
}

/// Only one server's address is configured; that server learns the others' over routes.
fn gateway_fails_over_to_another_server(kind: Kind) {
    for kinds in pairs(kind) {
        let mut b = Cluster::start("B", &kinds, &[], "");
        let a = Site::start(kind, "A", &[&b.0[0]], "");
        for server in &b.0 {
            server.broker.await_log("Outbound gateway connection to \"A\"");
        }
        await_interest(&mut a.client(), &mut b.0[1].client());
        drop(b.0.remove(0));
        let mut clients = [a.client(), b.0[0].client()];
        await_interest_all(&mut clients);
    }
}

#[test]
fn varz_lists_the_discovered_urls_of_a_gateway() {
    let far = Cluster::start("B", &[Kind::DEFAULT; 2], &[], "");
    let near = Site::start(Kind::DEFAULT, "A", &[&far.0[0]], "");
    ringmesh_test_support::eventually("both servers are listed", || {
        let urls = near.monitor_json("/varz")["gateway"]["gateways"][0]["urls"].take();
        urls.as_array().is_some_and(|urls| urls.len() == 2)
    });
}
