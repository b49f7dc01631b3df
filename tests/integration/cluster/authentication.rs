//! Route authentication: passwords, certificates and names.

use std::collections::BTreeMap;

use ringmesh_test_support::certificates::{Authority, self_signed};
use ringmesh_test_support::client::await_interest_all;
use ringmesh_test_support::poll;
use ringmesh_test_support::{Cluster, Kind, Layout, NodePlan, Plan, on_each_layout};

/// A minimum-cost bcrypt hash of `secret`.
fn hashed(secret: &str) -> String {
    bcrypt::hash(secret, 4).unwrap()
}

/// Checks that messages flow between all nodes.
#[track_caller]
fn assert_connected(cluster: &Cluster) {
    await_interest_all(&mut cluster.clients());
}

/// Waits until the rejection is logged and neither side has a route.
#[track_caller]
fn await_refused(cluster: &Cluster, acceptor_log: &str, dialler_log: &str) {
    let rejected = cluster.nodes.len() - 1;
    cluster.nodes[0].await_log(acceptor_log);
    cluster.nodes[rejected].await_log(dialler_log);
    cluster.await_links(&[(0, links(&[("b", 4)])), (rejected, links(&[]))]);
}

fn links(links: &[(&str, usize)]) -> BTreeMap<String, usize> {
    links.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect()
}

fn authorization(password: &str) -> String {
    format!("authorization {{ user: route, password: {password:?}, timeout: 5 }}")
}

/// The last node dials the first one with this user and password.
fn dialling_with(plan: Plan, userinfo: &str) -> Plan {
    plan.each(|_, node| {
        for route in &mut node.routes {
            *route = route.replace("nats://", &format!("nats://{userinfo}@"));
        }
    })
}

#[test]
fn routes_with_passwords_form_a_cluster() {
    on_each_layout(3, |layout| {
        let plan = Plan::new(layout).cluster(&authorization("s3cret"));
        assert_connected(&dialling_with(plan, "route:s3cret").start());
    });
}

#[test]
fn route_password_may_be_stored_as_a_hash() {
    on_each_layout(3, |layout| {
        let plan = Plan::new(layout).each(|index, node| {
            // Implicit routes send the node's own password, so it cannot be a hash.
            let password = if index == 0 { hashed("s3cret") } else { "s3cret".to_owned() };
            node.cluster = authorization(&password);
        });
        assert_connected(&dialling_with(plan, "route:s3cret").start());
    });
}

#[test]
fn both_spellings_of_route_credentials_are_the_same() {
    on_each_layout(2, |layout| {
        let plan = Plan::new(layout).each(|index, node| {
            node.cluster = [
                "authorization { username: route, pass: s3cret }",
                "authorization { user: route, password: s3cret }",
            ][index]
                .to_owned();
        });
        assert_connected(&dialling_with(plan, "route:s3cret").start());
    });
}

#[test]
fn wrong_passwords_are_refused_and_logged() {
    on_each_layout(3, |layout| {
        for wrong in ["route:no", "nobody:s3cret", ""] {
            let plan = Plan::new(layout).cluster(&authorization("s3cret"));
            let plan = dialling_with(plan, "route:s3cret").each(|index, node| {
                let userinfo = if wrong.is_empty() { String::new() } else { format!("{wrong}@") };
                if index == 2 {
                    node.routes = vec![format!("nats://{userinfo}{{0}}")];
                }
            });
            let cluster = plan.launch();
            await_refused(&cluster, "authentication error", "Authorization Violation");
        }
    });
}

#[test]
fn hash_is_rejected_as_a_password() {
    on_each_layout(2, |layout| {
        let hash = hashed("s3cret");
        let plan = Plan::new(layout).cluster(&authorization(&hash)).each(|index, node| {
            if index == 1 {
                let hash = hash.replace('$', "%24").replace('/', "%2F");
                node.routes = vec![format!("nats://route:{hash}@{{0}}")];
            }
        });
        let cluster = plan.launch();
        cluster.nodes[1].await_log("Authorization Violation");
        cluster.await_links(&[(0, links(&[])), (1, links(&[]))]);
    });
}

#[test]
fn routes_with_tls_form_a_cluster() {
    on_each_layout(3, |layout| {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::new(dir.path(), "authority");
        let plan = Plan::new(layout).each(|_, node| {
            let hosts = ["127.0.0.1", "localhost"];
            node.cluster = ca.tls(dir.path(), &node.name, &hosts);
        });
        let cluster = plan.start();
        assert_connected(&cluster);
        assert_eq!(cluster.varz(0)["cluster"]["tls_required"], true);
        assert_eq!(cluster.varz(0)["cluster"]["tls_verify"], true);
    });
}

/// Certificates as from `openssl req -x509`; each server trusts the others' individually.
#[test]
fn self_signed_certificates_form_a_cluster() {
    on_each_layout(3, |layout| {
        let dir = tempfile::tempdir().unwrap();
        let tls = self_signed(dir.path(), 3, &["127.0.0.1", "localhost"]);
        let plan = Plan::new(layout).each(|index, node| node.cluster.clone_from(&tls[index]));
        assert_connected(&plan.start());
    });
}

#[test]
fn tls_passwords_and_compression_go_together() {
    on_each_layout(3, |layout| {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::new(dir.path(), "authority");
        let plan = Plan::new(layout).each(|_, node| {
            let tls = ca.tls(dir.path(), &node.name, &["localhost"]);
            node.cluster = [&tls, &authorization("s3cret"), "compression: s2_fast"].join("\n");
        });
        // The certificates have only a DNS name. Gossip carries only IP addresses, so implicit
        // routes take the TLS server name from the configured routes.
        let plan = plan.each(|index, node| {
            if index > 0 {
                node.routes = vec!["nats://route:s3cret@localhost:{0.port}".to_owned()];
            }
        });
        assert_connected(&plan.start());
    });
}

#[test]
fn untrusted_certificates_are_rejected_and_logged() {
    on_each_layout(3, |layout| {
        let dir = tempfile::tempdir().unwrap();
        let ours = Authority::new(dir.path(), "ours");
        let theirs = Authority::new(dir.path(), "theirs");
        let plan = Plan::new(layout).each(|index, node| {
            let ca = if index == 2 { &theirs } else { &ours };
            node.cluster = ca.tls(dir.path(), &node.name, &["127.0.0.1"]);
        });
        let cluster = plan.launch();
        await_refused(&cluster, "TLS route handshake error", "TLS route handshake error");
    });
}

#[test]
fn certificates_for_another_host_are_refused_and_logged() {
    on_each_layout(2, |layout| {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::new(dir.path(), "authority");
        let plan = Plan::new(layout).each(|_, node| {
            node.cluster = ca.tls(dir.path(), &node.name, &["elsewhere.example"]);
        });
        let cluster = plan.launch();
        cluster.nodes[1].await_log("TLS route handshake error");
        cluster.await_links(&[(0, links(&[])), (1, links(&[]))]);
    });
}

#[test]
fn node_without_tls_is_rejected() {
    on_each_layout(3, |layout| {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::new(dir.path(), "authority");
        let plan = Plan::new(layout).each(|index, node| {
            if index < 2 {
                node.cluster = ca.tls(dir.path(), &node.name, &["127.0.0.1"]);
            }
        });
        let cluster = plan.launch();
        await_refused(&cluster, "TLS route handshake error", "Router connection closed");
    });
}

#[test]
fn a_node_of_another_cluster_is_refused_and_logged() {
    on_each_layout(3, |layout| {
        let plan = Plan::new(layout).each(|index, node| {
            if index == 2 {
                node.cluster_name = Some("other".to_owned());
            }
        });
        let cluster = plan.launch();
        let refused = "cluster name \"other\" does not match \"mesh\"";
        await_refused(&cluster, refused, refused);
    });
}

#[test]
fn nodes_without_a_cluster_name_agree_on_one() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).each(|_, node| node.cluster_name = None).start();
        let name = |node| cluster.varz(node)["cluster"]["name"].clone();
        let agreed = poll(|| (name(0) == name(1) && name(1) == name(2)).then_some(()));
        assert!(agreed.is_some(), "{} {} {}", name(0), name(1), name(2));
        assert_connected(&cluster);
    });
}

#[test]
#[ignore = "slow"]
fn a_configured_cluster_name_wins_wherever_it_is() {
    on_each_layout(3, |layout| {
        // nats-server still marks an adopted name as dynamic, so a name learned indirectly is only
        // certain to win if it sorts last.
        for (named, chosen) in [(0, "0"), (1, "zzzz"), (2, "zzzz")] {
            let plan = Plan::new(layout).each(|index, node| {
                node.cluster_name = (index == named).then(|| chosen.to_owned());
            });
            let cluster = plan.start();
            let agreed = poll(|| {
                (0..3).all(|node| cluster.varz(node)["cluster"]["name"] == chosen).then_some(())
            });
            assert!(agreed.is_some(), "with the name at {named}");
            assert_connected(&cluster);
        }
    });
}

#[test]
fn a_second_node_of_the_same_name_is_refused_and_logged() {
    on_each_layout(3, |layout| {
        let plan = Plan::new(layout).each(|index, node| {
            if index == 2 {
                node.name = "a".to_owned();
            }
        });
        let cluster = plan.launch();
        await_refused(&cluster, "duplicate name", "Router connection closed");
    });
}

#[test]
fn a_node_that_dials_itself_stops_doing_so() {
    on_each_layout(2, |layout| {
        let plan = Plan::new(layout).each(|index, node| {
            if index == 0 {
                node.routes = vec!["nats://{0}".to_owned(), "nats://localhost:{0.port}".to_owned()];
            }
        });
        let cluster = plan.start();
        assert_connected(&cluster);
    });
}

#[test]
fn route_password_is_rotated_by_two_rolling_restarts() {
    let dial_with = |node: &mut NodePlan, passwords: &[&str]| {
        let urls = |password| (0..3).map(move |to| format!("nats://route:{password}@{{{to}}}"));
        node.routes = passwords.iter().flat_map(urls).collect();
        node.cluster = authorization(passwords[passwords.len() - 1]);
    };
    let layout = Layout(vec![Kind::DEFAULT; 3]);
    let mut cluster = Plan::new(&layout).each(|_, node| dial_with(node, &["old"])).start();
    for passwords in [&["old", "new"][..], &["new"]] {
        for node in 0..3 {
            cluster.stop(node);
            let mut plan = cluster.nodes[node].plan.clone();
            dial_with(&mut plan, passwords);
            let addresses = [0, 1, 2].map(|node| cluster.route_address(node).to_owned());
            cluster.nodes[node].rewrite(plan, &addresses);
            cluster.restart(node);
            cluster.await_full_mesh();
            assert_connected(&cluster);
        }
    }
}

#[test]
fn a_gossiped_server_may_have_only_its_own_name_and_address_in_its_certificate() {
    on_each_layout(3, |layout| {
        let dir = tempfile::tempdir().unwrap();
        let ca = Authority::new(dir.path(), "authority");
        let plan = Plan::new(layout).each(|index, node| {
            let name = if index == 0 { "localhost" } else { "member.example" };
            node.cluster = ca.tls(dir.path(), &node.name, &[name, "127.0.0.1"]);
            if index > 0 {
                node.routes = vec!["nats://localhost:{0.port}".to_owned()];
                node.cluster += "\nconnect_retries: 5";
            }
        });
        assert_connected(&plan.start());
    });
}
