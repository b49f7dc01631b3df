//! The `nats server` commands, which use the system account.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use support::{Cluster, Plan, on_each_layout, skipped};
use support::{nats_cli, poll};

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
        .env("HOME", home.path())
        .env("XDG_CONFIG_HOME", home.path())
        .stdin(Stdio::null())
        .output()
        .unwrap();
    [&output.stdout[..], &output.stderr].map(String::from_utf8_lossy).concat()
}

/// Polls until the output matches, since discovery may still be in progress.
#[track_caller]
fn await_output(cluster: &Cluster, args: &[&str], fits: impl Fn(&str) -> bool) {
    let Some(program) = nats_cli() else {
        skipped(&format!("nats {}: Go is not installed", args.join(" ")));
        return;
    };
    for node in 0..cluster.nodes.len() {
        let mut output = String::new();
        let settled = poll(|| {
            output = nats(&program, cluster, node, args);
            fits(&output).then_some(())
        });
        assert!(settled.is_some(), "nats {args:?} at node {node}: {output}");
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
fn server_ping_is_answered_by_every_node() {
    on_each_layout(3, |layout| {
        let cluster = Plan::new(layout).top(ACCOUNTS).start();
        await_output(&cluster, &["server", "ping", "3"], |output| {
            ["a ", "b ", "c "].iter().all(|name| output.lines().any(|line| line.starts_with(name)))
        });
    });
}

#[test]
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
    support::eventually("a route for the account", || {
        cluster.routez(0)["routes"].as_array().unwrap().iter().any(|it| it["account"] == "S")
    });
}
