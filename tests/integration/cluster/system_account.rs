//! The `nats server` commands, which use the system account.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use ringmesh_test_support::layout::{Layout, ringmesh};
use ringmesh_test_support::{Cluster, Plan, cli_home, on_each_layout};
use ringmesh_test_support::{nats_cli, poll};

const ACCOUNTS: &str = "accounts {
    APP: { users: [{ user: app, password: app }] }
    $SYS: { users: [{ user: sys, password: sys }] }
}";

/// Runs the CLI as a node's system user and returns its output.
fn nats(program: &Path, cluster: &Cluster, node: usize, args: &[&str]) -> String {
    let home = tempfile::tempdir().unwrap();
    let url = format!("nats://sys:sys@{}", cluster.client_address(node));
    let output = Command::new(program)
        .args(["--server", &url, "--timeout", "5s"])
        .args(args)
        .envs(cli_home(home.path()))
        .stdin(Stdio::null())
        .output()
        .unwrap();
    [&output.stdout[..], &output.stderr].map(String::from_utf8_lossy).concat()
}

/// Polls until the output matches, since discovery may still be in progress.
#[track_caller]
fn await_output(cluster: &Cluster, args: &[&str], fits: impl Fn(&str) -> bool) {
    let Some(program) = nats_cli() else { return };
    for node in 0..cluster.nodes.len() {
        let mut output = String::new();
        let reached = poll(|| {
            output = nats(&program, cluster, node, args);
            fits(&output).then_some(())
        });
        assert!(reached.is_some(), "nats {args:?} at node {node}: {output}");
    }
}

/// The lines of a table that begin with this name.
fn rows<'a>(output: &'a str, name: &str) -> Vec<Vec<&'a str>> {
    let cells = |line: &'a str| -> Vec<&'a str> {
        line.split(['│', '|']).map(str::trim).filter(|cell| !cell.is_empty()).collect()
    };
    output.lines().map(cells).filter(|cells| cells.first() == Some(&name)).collect()
}

#[test]
#[ignore = "needs Go"]
fn server_list_shows_every_node() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).top(ACCOUNTS).start();
        await_output(&cluster, &["server", "list", "3"], |output| {
            ["a", "b", "c"].iter().all(|name| {
                let rows = rows(output, name);
                rows.len() == 1 && rows[0].contains(&"mesh")
            })
        });
    });
}

#[test]
fn a_heartbeat_counts_the_subscriptions_that_monitoring_counts() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).top(ACCOUNTS).start();
        let mut client = cluster.client_with(0, "\"user\":\"app\",\"pass\":\"app\"");
        for number in 0..50 {
            client.subscribe(&format!("wanted.{number}"));
        }
        client.flush();
        let mut system = cluster.client_with(0, "\"user\":\"sys\",\"pass\":\"sys\"");
        system.subscribe("answers");
        for node in 0..3 {
            let id = cluster.varz(node)["server_id"].as_str().expect("an id").to_owned();
            // The two counts are not sampled atomically.
            let same = poll(|| {
                system
                    .send(format!("PUB $SYS.REQ.SERVER.{id}.STATSZ answers 0\r\n\r\n").as_bytes());
                let response: Value = serde_json::from_str(&system.message().text()).expect("JSON");
                let reported = response["statsz"]["subscriptions"].as_u64()?;
                (reported >= 50 && cluster.varz(node)["subscriptions"] == reported).then_some(())
            });
            assert!(same.is_some(), "node {node}: {}", cluster.varz(node));
        }
    });
}

#[test]
#[ignore = "needs Go"]
fn server_ping_is_answered_by_every_node() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).top(ACCOUNTS).start();
        await_output(&cluster, &["server", "ping", "3"], |output| {
            ["a ", "b ", "c "].iter().all(|name| output.lines().any(|line| line.starts_with(name)))
        });
    });
}

#[test]
#[ignore = "needs Go"]
fn server_report_connections_shows_the_clients_of_every_node() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).top(ACCOUNTS).start();
        let login = |node| {
            let name = format!("client-of-{node}");
            let fields = format!("\"user\":\"app\",\"pass\":\"app\",\"name\":\"{name}\"");
            cluster.client_with(node, &fields)
        };
        let _clients: Vec<_> = (0..3).map(login).collect();
        await_output(&cluster, &["server", "report", "connections", "3"], |output| {
            (0..3).all(|node| output.contains(&format!("client-of-{node}")))
        });
    });
}

#[test]
#[ignore = "needs Go"]
fn server_report_routes_shows_every_connection() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).top(ACCOUNTS).start();
        await_output(&cluster, &["server", "report", "routes", "3"], |output| {
            // Each node has two peers, with three pooled routes and one system route to each.
            output.matches("rid:").count() == 3 * 2 * 4
        });
    });
}

#[test]
#[ignore = "needs Go"]
fn server_info_and_requests_reach_every_node() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).top(ACCOUNTS).start();
        for name in ["a", "b", "c"] {
            await_output(&cluster, &["server", "info", name], |output| {
                output.contains(&format!("Server information for {name} "))
            });
        }
        for what in ["variables", "connections", "routes", "subscriptions"] {
            await_output(&cluster, &["server", "request", what, "3"], |output| {
                ["a", "b", "c"].iter().all(|name| output.contains(&format!("\"name\":\"{name}\"")))
            });
        }
        await_output(&cluster, &["server", "report", "health", "3"], |output| {
            ["a", "b", "c"].iter().all(|name| rows(output, name).len() == 1)
        });
    });
}

#[test]
fn a_named_system_account_has_its_own_route_despite_no_system_account() {
    let config = "no_system_account: true, system_account: S, accounts { S {} }";
    let cluster = Cluster::new(2, config);
    ringmesh_test_support::eventually("a route for the account", || {
        cluster.routez(0)["routes"].as_array().unwrap().iter().any(|route| route["account"] == "S")
    });
}

/// Three servers with a replicated stream `S` that has the consumers `C` and `D`.
fn cluster_with_consumers() -> Cluster {
    let accounts = ACCOUNTS.replace("APP: {", "APP: { jetstream: enabled,");
    let routes: Vec<_> = (0..3).map(|node| format!("nats://{{{node}}}")).collect();
    let plan = Plan::new(&Layout((0..3).map(ringmesh).collect())).each(|_, node| {
        node.routes.clone_from(&routes);
        node.top = format!("jetstream {{ store_dir: {{dir}} }}\n{accounts}\n");
    });
    let cluster = plan.start();
    cluster.await_jetstream();
    let mut client = cluster.nodes[0].login("app", "app");
    client.js_ok("STREAM.CREATE.S", json!({ "name": "S", "num_replicas": 3 }));
    for name in ["C", "D"] {
        let request = json!({ "stream_name": "S", "config": { "durable_name": name } });
        client.js_ok(&format!("CONSUMER.CREATE.S.{name}"), request);
    }
    client.store("S", 1, "x");
    cluster
}

#[cfg(feature = "jetstream")]
#[test]
#[ignore = "needs Go"]
fn stream_check_and_consumer_check_list_every_replica() {
    let cluster = cluster_with_consumers();
    let is_in_sync = |output: &str, name: &str| {
        let rows = rows(output, name);
        rows.len() == 3 && rows.iter().flatten().all(|cell| !cell.contains("UNSYNCED"))
    };
    await_output(&cluster, &["server", "stream-check"], |output| is_in_sync(output, "S"));
    await_output(&cluster, &["server", "consumer-check"], |output| {
        is_in_sync(output, "C") && is_in_sync(output, "D")
    });
}

#[cfg(feature = "jetstream")]
#[test]
fn statsz_reports_jetstream_usage() {
    let cluster = cluster_with_consumers();
    let mut system = cluster.nodes[0].login("sys", "sys");
    for node in 0..3 {
        let id = cluster.varz(node)["server_id"].take();
        let subject = format!("$SYS.REQ.SERVER.{}.STATSZ", id.as_str().unwrap());
        let stored = poll(|| {
            let response: Value =
                serde_json::from_str(&system.request(&subject, "").text()).ok()?;
            let jetstream = &response["statsz"]["jetstream"];
            (jetstream["stats"]["storage"].as_u64()? > 0).then(|| jetstream.clone())
        });
        let jetstream = stored.expect("the stored message is counted");
        assert_eq!(jetstream["stats"]["ha_assets"], 2, "{jetstream}");
        assert_eq!(jetstream["meta"]["cluster_size"], 3, "{jetstream}");
        assert!(jetstream["config"]["max_storage"].is_u64(), "{jetstream}");
        assert!(jetstream["config"]["store_dir"].is_null(), "{jetstream}");
    }
}
