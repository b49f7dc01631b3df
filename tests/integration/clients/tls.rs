//! nats-py, async-nats and the `nats` CLI over TLS and WebSocket.

use std::process::{Command, Stdio};

use async_nats::{ConnectError, ConnectOptions};
use futures_util::StreamExt;
use ringmesh_test_support::tls::Authority;
use ringmesh_test_support::{Broker, Kind, TIMEOUT, cli_home, nats_cli, on_each_kind, run_nats_py};

on_each_kind! {
    nats_py_speaks_tls
    async_nats_speaks_tls
    #[ignore = "needs Go"]
    nats_cli_speaks_tls
}

/// Starts a server that requires both a client certificate and a password.
fn start(kind: Kind, ca: &Authority, inside: &str) -> Broker {
    ca.sign("ann", Vec::new());
    let (block, path) = (ca.block("verify: true"), ca.path("server.conf"));
    let text = format!(
        "{}authorization {{ users: [ {{ user: ann, password: secret }} ] }}\n\
         websocket {{ listen: \"127.0.0.1:-1\"\n{block} }}\n",
        ca.block(&format!("verify: true, {inside}"))
    );
    std::fs::write(&path, text).unwrap();
    Broker::start(kind, &["-c", path.to_str().unwrap()])
}

/// The WebSocket URL: `wss://127.0.0.1:port`.
fn websocket(broker: &Broker) -> String {
    let log = broker.log();
    let (_, rest) = log.split_once("Listening for websocket clients on ").unwrap();
    rest.lines().next().unwrap().trim().to_owned()
}

fn nats_py_speaks_tls(kind: Kind) {
    let ca = Authority::new();
    let broker = start(kind, &ca, "");
    let first = start(kind, &ca, "handshake_first: true");
    let [secure, first] =
        [&broker, &first].map(|server| format!("tls://ann:secret@127.0.0.1:{}", server.port));
    let more = [
        ("SECURE", secure.as_ref()),
        ("TLS_FIRST", first.as_ref()),
        ("CERTIFICATES", ca.home.path().as_os_str()),
    ];
    run_nats_py(kind, &["test_tls"], &more);
}

fn async_nats_speaks_tls(kind: Kind) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let ca = Authority::new();
        let broker = start(kind, &ca, "");
        let first = start(kind, &ca, "handshake_first: true");
        let own = || {
            let options = ConnectOptions::with_user_and_password("ann".into(), "secret".into());
            options.add_root_certificates(ca.path("ca.pem"))
        };
        let known = || own().add_client_certificate(ca.path("ann.pem"), ca.path("ann.key"));
        let tls = |broker: &Broker| format!("tls://127.0.0.1:{}", broker.port);
        round_trip(known().connect(tls(&broker)).await).await;
        round_trip(known().tls_first().connect(tls(&first)).await).await;
        round_trip(known().connect(websocket(&broker)).await).await;
        assert!(own().connect(tls(&broker)).await.is_err(), "it has no certificate");
    });
}

/// Round-trips many small messages and a large one.
async fn round_trip(connected: Result<async_nats::Client, ConnectError>) {
    let client = connected.unwrap();
    let mut subscription = client.subscribe("talk").await.unwrap();
    for number in 0..1000 {
        client.publish("talk", number.to_string().into()).await.unwrap();
    }
    client.publish("talk", vec![b'x'; 1_000_000].into()).await.unwrap();
    for number in 0..1000 {
        let message = tokio::time::timeout(TIMEOUT, subscription.next()).await.unwrap().unwrap();
        assert_eq!(message.payload, number.to_string());
    }
    let large = tokio::time::timeout(TIMEOUT, subscription.next()).await.unwrap().unwrap();
    assert_eq!(large.payload.len(), 1_000_000);
}

fn nats_cli_speaks_tls(kind: Kind) {
    let Some(program) = nats_cli() else { return };
    let ca = Authority::new();
    let broker = start(kind, &ca, "");
    let first = start(kind, &ca, "handshake_first: true");
    let home = tempfile::tempdir().unwrap();
    let run = |server: &str, more: &[&str]| {
        let mut command = Command::new(&program);
        let [ca_file, cert, key] = ["ca.pem", "ann.pem", "ann.key"].map(|name| ca.path(name));
        command.args(["--server", server, "--user", "ann", "--password", "secret"]);
        command
            .arg("--tlsca")
            .arg(ca_file)
            .arg("--tlscert")
            .arg(cert)
            .arg("--tlskey")
            .arg(key)
            .args(more);
        command.envs(cli_home(home.path())).stdin(Stdio::null());
        let output = command.output().unwrap();
        let printed = [&output.stdout[..], &output.stderr].map(String::from_utf8_lossy).concat();
        assert!(output.status.success(), "nats {server} {more:?}: {printed}");
        printed
    };
    let tls = |broker: &Broker| format!("tls://127.0.0.1:{}", broker.port);
    let check = super::CHECK_CONNECTION;
    assert!(run(&tls(&broker), check).contains("OK Connection OK"));
    assert!(run(&websocket(&broker), check).contains("OK Connection OK"));
    assert!(run(&tls(&first), &["--tlsfirst", "rtt", "1"]).contains("tls://127.0.0.1"));
    let bench = ["bench", "pub", "a", "--msgs", "5000", "--size", "1024", "--no-progress"];
    assert!(run(&tls(&broker), &bench).contains("msgs/sec"));
}
