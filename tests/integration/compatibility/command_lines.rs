//! Common command lines from Compose files and scripts.

use std::net::TcpListener;
use std::path::Path;

use super::run::{RINGMESH, Server};
use ringmesh_test_support::certificates::Authority;
use ringmesh_test_support::{Kind, poll};

/// Arguments of the official image; `DIR` stands for a directory of the test.
const LINES: &[&str] = &[
    "-js",
    "-js -m -1",
    "--debug --js",
    "-js -sd DIR -m -1",
    "--jetstream --store_dir=DIR --http_port=-1",
    "-sd DIR",
    "--store_dir=DIR/none -p -1",
    "--auth secret",
    "--user ann --pass secret",
    "--jetstream --user=ann --pass=secret",
    "-c DIR/server.conf",
    "--config DIR/server.conf",
    "-config DIR/server.conf --server_name one",
    "-js --config DIR/server.conf",
    "-c DIR/server.conf -DV",
    "-c DIR/server.conf --http_port -1",
    "--user ann --pass secret -c DIR/server.conf",
    "-D -js -sd DIR -n one -c DIR/server.conf --http_port -1",
    "-D -m -1 -cluster nats://127.0.0.1:-1 -routes nats://127.0.0.1:1",
    "--cluster nats://127.0.0.1:-1 -DV --routes=nats://ruser:secret@127.0.0.1:1",
    "--server_name one --cluster_name demo --cluster nats://127.0.0.1:-1 --http_port -1 -p -1 -c DIR/server.conf",
    "-c=DIR/server.conf --jetstream -sd=DIR --cluster_name=demo --cluster=nats://127.0.0.1:-1/ \
     --routes=nats://ruser:secret@127.0.0.1:1/",
    "--debug --name=one --cluster_name=demo --cluster=nats://127.0.0.1:-1 \
     --routes=nats-route://127.0.0.1:1,nats-route://127.0.0.1:2 --http_port=-1 --js",
    "-js -m -1 --tls --tlscert=DIR/server-cert.pem --tlskey=DIR/server-key.pem --tlscacert=DIR/ca.pem \
     --tlsverify",
];

#[test]
fn command_lines_that_people_use_start_the_same_server() {
    let mut differences = Vec::new();
    for line in LINES {
        // A directory each: Ringmesh refuses to start on a store that nats-server created.
        let dirs = [Kind::NatsServer, RINGMESH].map(|kind| (kind, tempfile::tempdir().unwrap()));
        let [reference, ours] = dirs.each_ref().map(|(kind, dir)| {
            let home = dir.path().to_str().unwrap();
            std::fs::write(dir.path().join("server.conf"), "max_payload: 2MB\n").unwrap();
            Authority::new(dir.path(), "ca").tls(dir.path(), "server", &["127.0.0.1"]);
            let args: Vec<_> =
                line.split_whitespace().map(|arg| arg.replace("DIR", home)).collect();
            Server::start(*kind, &args, dir.path())
        });
        // The cluster fields of INFO may appear slightly later.
        let seen =
            || [&reference, &ours].map(|server| server.as_ref().map(seen).map_err(Clone::clone));
        if poll(|| (seen()[0] == seen()[1]).then_some(())).is_none() {
            differences.push(format!("{line}: {:#?}", seen()));
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

/// The externally visible state of a running server.
fn seen(server: &Server) -> impl PartialEq + std::fmt::Debug + use<> {
    let log = server.log();
    let levels = ["[DBG]", "[TRC]"].map(|level| log.contains(level));
    (server.info(), server.is_monitored(), levels)
}

/// The port may be held by another broker or by any other program.
#[test]
fn port_in_use_fails_startup_with_the_same_error() {
    let dir = tempfile::tempdir().unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let broker =
        Server::start(Kind::NatsServer, &[], dir.path()).unwrap_or_else(|why| panic!("{why}"));
    for port in [silent.local_addr().unwrap().port(), broker.connect().peer_addr().unwrap().port()]
    {
        let [reference, ours] =
            [Kind::NatsServer, RINGMESH].map(|kind| refusal(kind, port, dir.path()));
        assert_eq!(ours, reference);
        assert!(reference.contains("address already in use"), "{reference}");
    }
}

fn refusal(kind: Kind, port: u16, dir: &Path) -> String {
    let output = kind.run(&["-a", "127.0.0.1", "-p", &port.to_string()], dir);
    assert_eq!(output.status.code(), Some(1), "{kind}");
    let printed = String::from_utf8(output.stderr).unwrap();
    let (_, fatal) = printed.split_once("[FTL]").expect("a fatal line");
    fatal.to_owned()
}
