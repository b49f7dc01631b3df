//! Mesh formation, recovery and membership changes, and the URLs advertised to clients.

use std::collections::BTreeSet;

use serde_json::Value;

use ringmesh_test_support::client::await_interest_all;
use ringmesh_test_support::poll;
use ringmesh_test_support::{Client, Cluster, Plan, on_each_layout};

#[track_caller]
fn assert_connected(cluster: &Cluster) {
    await_interest_all(&mut cluster.clients());
}

/// The deduplicated `connect_urls` of an INFO.
fn connect_urls(info: &Value) -> BTreeSet<String> {
    let urls = info["connect_urls"].as_array().into_iter().flatten();
    urls.map(|url| url.as_str().unwrap().to_owned()).collect()
}

/// Waits until a client's `connect_urls` are exactly these nodes.
#[track_caller]
fn await_connect_urls(cluster: &Cluster, client: &mut Client, nodes: &[usize]) {
    let wanted: BTreeSet<_> = nodes.iter().map(|node| cluster.client_address(*node)).collect();
    client.await_info(|info| connect_urls(info) == wanted);
}

#[test]
fn any_member_can_be_the_bootstrap_server() {
    on_each_layout(3, |layout| {
        // A chain: the last node bootstraps from one that has only just joined.
        let plan = Plan::new(layout).each(|index, node| {
            if index == 2 {
                node.routes = vec!["nats://{1}".to_owned()];
            }
        });
        assert_connected(&plan.start());
    });
}

#[test]
fn nodes_that_all_dial_each_other_keep_one_set_of_connections() {
    on_each_layout(3, |layout| {
        let everybody = ["{0}", "{1}", "{2}"].map(|address| format!("nats://{address}"));
        let plan = Plan::new(layout).each(|_, node| node.routes = everybody.to_vec());
        assert_connected(&plan.start());
    });
}

#[test]
fn schemes_and_names_in_route_urls_are_understood() {
    on_each_layout(3, |layout| {
        let plan = Plan::new(layout).each(|index, node| {
            let urls = ["", "nats-route://{0}", "nats://localhost:{0.port}/"];
            node.routes = urls[index..=index].iter().map(|url| (*url).to_owned()).collect();
            node.routes.retain(|url| !url.is_empty());
        });
        assert_connected(&plan.start());
    });
}

#[test]
fn new_node_connects_to_every_member() {
    on_each_layout(4, |layout| {
        let mut plan = Plan::new(layout);
        let newcomer = plan.nodes.pop().unwrap();
        let mut cluster = plan.start();
        let mut old = cluster.clients();
        for client in &mut old {
            client.subscribe("hello");
        }
        cluster.join(newcomer);
        cluster.await_full_mesh();
        // The new node receives existing interest.
        let mut client = cluster.client(3);
        old.iter_mut().for_each(|old| ringmesh_test_support::await_interest(&mut client, old));
        client.publish("hello", "x");
        old.iter_mut().for_each(|old| assert_eq!(old.message().text(), "x"));
    });
}

#[test]
fn mesh_recovers_after_any_node_is_killed_and_restarted() {
    on_each_layout(3, |layout| {
        let mut cluster = Plan::new(layout).start();
        for node in 0..3 {
            let id = cluster.varz(node)["server_id"].clone();
            cluster.kill(node);
            cluster.await_full_mesh();
            cluster.restart(node);
            cluster.await_full_mesh();
            assert_ne!(cluster.varz(node)["server_id"], id, "a new process has a new id");
            assert_connected(&cluster);
        }
    });
}

#[test]
fn interest_is_resent_after_a_restart() {
    on_each_layout(3, |layout| {
        let mut cluster = Plan::new(layout).start();
        for node in [0, 2] {
            let mut subscriber = cluster.client(1);
            let plain = subscriber.subscribe("before");
            let queued = subscriber.queue_subscribe("before", "group");
            cluster.kill(node);
            cluster.await_full_mesh();
            // A subscription removed while a node is down must not reappear after its restart.
            let gone = subscriber.subscribe("gone");
            subscriber.flush();
            subscriber.unsubscribe(gone);
            cluster.restart(node);
            cluster.await_full_mesh();
            let mut publisher = cluster.client(node);
            ringmesh_test_support::await_interest(&mut publisher, &mut subscriber);
            publisher.publish("before", "x");
            subscriber.message_of(plain);
            subscriber.message_of(queued);
            assert!(publisher.request("gone", "?").is_no_responders());
        }
    });
}

#[test]
fn graceful_shutdown_leaves_the_remaining_mesh_intact() {
    on_each_layout(3, |layout| {
        let mut cluster = Plan::new(layout).start();
        cluster.stop(1);
        cluster.await_full_mesh();
        cluster.restart(1);
        cluster.await_full_mesh();
        assert_connected(&cluster);
    });
}

#[test]
fn clients_receive_connect_urls() {
    on_each_layout(3, |layout| {
        let mut plan = Plan::new(layout);
        let newcomer = plan.nodes.pop().unwrap();
        let mut cluster = plan.start();
        let mut clients = [cluster.client(0), cluster.client(1)];
        for client in &mut clients {
            await_connect_urls(&cluster, client, &[0, 1]);
        }
        cluster.join(newcomer);
        for client in &mut clients {
            await_connect_urls(&cluster, client, &[0, 1, 2]);
        }
        await_connect_urls(&cluster, &mut cluster.client(2), &[0, 1, 2]);
        cluster.kill(2);
        for client in &mut clients {
            await_connect_urls(&cluster, client, &[0, 1]);
        }
        cluster.restart(2);
        for client in &mut clients {
            await_connect_urls(&cluster, client, &[0, 1, 2]);
        }
    });
}

#[test]
fn client_advertise_overrides_the_connect_url() {
    on_each_layout(2, |layout| {
        let plan = Plan::new(layout).each(|index, node| {
            if index == 1 {
                node.top = "client_advertise: \"public.example:4333\"".to_owned();
            }
        });
        let cluster = plan.start();
        let first = cluster.client_address(0);
        for mut client in cluster.clients() {
            let wanted = BTreeSet::from([first.clone(), "public.example:4333".to_owned()]);
            client.await_info(|info| connect_urls(info) == wanted);
        }
    });
}

#[test]
fn no_advertise_omits_connect_urls() {
    on_each_layout(3, |layout| {
        let plan = Plan::new(layout).each(|index, node| {
            if index == 1 {
                node.cluster = "no_advertise: true".to_owned();
            }
        });
        let cluster = plan.start();
        let mut clients = cluster.clients();
        // The node is not advertised and advertises no others.
        await_connect_urls(&cluster, &mut clients[0], &[0, 2]);
        await_connect_urls(&cluster, &mut clients[2], &[0, 2]);
        await_interest_all(&mut clients);
        assert_eq!(clients[1].info.get("connect_urls"), None, "{}", clients[1].info);
    });
}

#[test]
fn gracefully_stopped_server_is_not_reported_missing_and_may_rejoin() {
    on_each_layout(3, |layout| {
        let mut cluster = Plan::new(layout).start();
        cluster.stop(2);
        for node in [0, 1] {
            let is_content = || {
                let routez = cluster.routez(node);
                // nats-server does not report missing links.
                let missing = routez.get("missing_links").is_none_or(|missing| *missing == 0);
                (missing && cluster.links(node).len() == 1).then_some(())
            };
            assert!(poll(is_content).is_some(), "{node}: {}", cluster.routez(node));
        }
        cluster.restart(2);
        cluster.await_full_mesh();
    });
}

#[test]
fn a_new_server_at_a_discovered_address_joins_only_when_it_is_introduced() {
    let mut cluster = Cluster::new(3, "");
    cluster.kill(0);
    cluster.kill(1);
    // Nothing tells the restarted server from a stranger, as long as the seed is down.
    cluster.restart(1);
    cluster.nodes[2].await_log("Not connecting to server \"b\"");
    assert!(cluster.links(1).is_empty() && cluster.links(2).is_empty());
    cluster.restart(0);
    cluster.await_full_mesh();
}

#[cfg(feature = "jetstream")]
#[test]
fn jetstream_forms_although_no_server_can_dial_its_own_entry() {
    use ringmesh_test_support::Broker;
    use ringmesh_test_support::ports::Port;

    let (listeners, public) =
        ([(); 2].map(|()| Port::reserve()), [(); 2].map(|()| Port::reserve()));
    let servers = [0, 1].map(|index| {
        let [listen, own, other] =
            [&listeners[index], &public[index], &listeners[1 - index]].map(Port::address);
        Broker::new(&format!(
            "server_name: s{index}, jetstream {{ store_dir: {{dir}} }}
             cluster {{ name: C, listen: {listen}, advertise: \"{own}\"
                        routes: [\"nats://{own}\", \"nats://{other}\"] }}"
        ))
    });
    let mut client = servers[0].client();
    client.js_ok("STREAM.CREATE.S", serde_json::json!({"name": "S", "num_replicas": 2}));
}

#[test]
fn lame_duck_leaves_connect_urls_and_still_forwards_messages() {
    on_each_layout(3, |layout| {
        let plan =
            Plan::new(layout).top("lame_duck_grace_period: \"10s\"\nlame_duck_duration: \"30s\"");
        let cluster = plan.start();
        let mut clients = cluster.clients();
        clients.iter_mut().for_each(|client| await_connect_urls(&cluster, client, &[0, 1, 2]));
        clients[0].subscribe("still");
        clients[1].subscribe("still");
        cluster.nodes[1].signal("USR2");
        await_connect_urls(&cluster, &mut clients[0], &[0, 2]);
        await_connect_urls(&cluster, &mut clients[2], &[0, 2]);
        let own = cluster.client_address(1);
        clients[1].await_info(|info| {
            let urls = info["connect_urls"].as_array().expect("where else to go");
            info["ldm"] == true && urls.len() == 2 && urls.iter().all(|url| *url != *own)
        });
        await_interest_all(&mut clients);
        clients[2].publish("still", "here");
        assert_eq!(clients[1].message().text(), "here");
        clients[1].publish("still", "too");
        // There is no order between publishers.
        let mut received = clients[0].messages(2);
        received.sort_by_key(|message| message.text());
        assert_eq!(
            received.iter().map(|message| message.text()).collect::<Vec<_>>(),
            ["here", "too"]
        );
    });
}

#[test]
fn a_lame_duck_keeps_its_routes_until_its_last_client_is_gone() {
    on_each_layout(2, |layout| {
        let plan =
            Plan::new(layout).top("lame_duck_grace_period: \"1s\"\nlame_duck_duration: \"30s\"");
        let mut cluster = plan.start();
        let _clients = [0, 1, 2].map(|_| cluster.client(1));
        cluster.nodes[1].signal("USR2");
        cluster.nodes[1].await_log("Initiating Shutdown...");
        let log = cluster.nodes[1].log();
        cluster.nodes[1].wait_exit();
        let (_, closing) = log.split_once("Closing existing clients").expect("it has clients");
        let (closing, _) = closing.split_once("Initiating Shutdown...").expect("it stops then");
        assert!(!closing.contains("Router connection closed"), "{closing}");
    });
}

#[test]
fn lame_duck_without_clients_exits_immediately() {
    on_each_layout(2, |layout| {
        let mut cluster = Plan::new(layout).start();
        cluster.nodes[1].signal("USR2");
        cluster.nodes[1].wait_exit();
        cluster.await_full_mesh();
    });
}

#[test]
fn reload_adds_and_removes_routes() {
    on_each_layout(3, |layout| {
        // The third node is alone at first.
        let mut plan = Plan::new(layout);
        plan.nodes[2].routes.clear();
        let mut cluster = plan.launch();
        cluster.await_links(&[(2, [].into()), (1, [("a".to_owned(), 4)].into())]);
        cluster.reload(2, |node| node.routes = vec!["nats://{1}".to_owned()]);
        cluster.await_full_mesh();
        assert_connected(&cluster);
    });
}

#[test]
fn monitoring_lists_every_route_connection() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).start();
        assert_connected(&cluster);
        let ids: Vec<_> = (0..3).map(|node| cluster.varz(node)["server_id"].clone()).collect();
        for node in 0..3 {
            let routez = cluster.routez(node);
            assert_eq!(routez["server_id"], ids[node]);
            assert_eq!(routez["server_name"], cluster.nodes[node].plan.name);
            assert_eq!(routez["num_routes"], 8);
            for route in routez["routes"].as_array().unwrap() {
                check_route(route, &ids);
            }
            // Only one end of a connection has dialled.
            let varz = cluster.varz(node);
            assert_eq!(varz["routes"], 8);
            assert_eq!(varz["remotes"], 2);
            assert_eq!(varz["cluster"]["name"], "mesh");
            assert_eq!(varz["cluster"]["cluster_port"], cluster.nodes[node].ports.cluster.number);
            assert_eq!(varz["cluster"]["pool_size"], 3);
        }
        let urls = cluster.varz(2)["cluster"]["urls"].clone();
        assert_eq!(urls, serde_json::json!([cluster.route_address(0)]));
    });
}

#[track_caller]
fn check_route(route: &Value, ids: &[Value]) {
    assert!(ids.contains(&route["remote_id"]), "{route}");
    for flag in ["did_solicit", "is_configured"] {
        assert!(route[flag].is_boolean(), "{flag} in {route}");
    }
    for text in ["remote_name", "ip", "start", "last_activity", "uptime", "idle", "compression"] {
        assert!(route[text].is_string(), "{text} in {route}");
    }
    let numbers = [
        "rid",
        "port",
        "pending_size",
        "in_msgs",
        "out_msgs",
        "in_bytes",
        "out_bytes",
        "subscriptions",
    ];
    for number in numbers {
        assert!(route[number].is_u64(), "{number} in {route}");
    }
}

#[test]
fn route_rtt_is_measured() {
    on_each_layout(2, |layout| {
        let cluster = Plan::new(layout).cluster("ping_interval: \"1s\"").start();
        for node in 0..2 {
            let measured = poll(|| {
                let routez = cluster.routez(node);
                let routes = routez["routes"].as_array().unwrap();
                routes.iter().all(|route| route["rtt"].is_string()).then_some(())
            });
            assert!(measured.is_some(), "{}", cluster.routez(node));
        }
    });
}
