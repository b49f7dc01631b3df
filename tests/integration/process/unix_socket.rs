//! Unix sockets for clients and leaf nodes, as `docs/operate/latency-tuning.md` configures them.

use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use ringmesh_test_support::{Broker, Client, await_interest, credentials, root};

const USERS: &str = "authorization { users: [{ user: ann, password: secret }] }";

/// The section's configuration, with its sockets in `dir`.
fn example(dir: &Path) -> String {
    let text = std::fs::read_to_string(root().join("docs/operate/latency-tuning.md")).unwrap();
    let (_, section) = text.split_once("## Unix sockets").unwrap();
    let (_, rest) = section.split_once("```conf\n").unwrap();
    rest.split_once("```").unwrap().0.replace("/run/ringmesh", dir.to_str().unwrap())
}

fn login(dir: &Path, password: &str) -> Result<Client, String> {
    let socket = UnixStream::connect(dir.join("clients.sock")).unwrap();
    // The test client only reads and writes, which works on any stream socket.
    let socket = TcpStream::from(OwnedFd::from(socket));
    Client::new(socket).read_info().handshake(&credentials("ann", password))
}

/// The largest payload would be sent without a copy over TCP.
#[track_caller]
fn assert_delivers(publisher: &mut Client, subscriber: &mut Client) {
    let sid = subscriber.subscribe("data");
    await_interest(publisher, subscriber);
    for size in [1, 1 << 20] {
        let payload: Vec<u8> = (0..=250).cycle().take(size).collect();
        publisher.publish("data", &payload);
        assert!(subscriber.message_of(sid).payload == payload, "{size} bytes");
    }
    subscriber.unsubscribe(sid);
    subscriber.flush();
}

#[test]
fn clients_and_leaf_nodes_log_in_and_exchange_messages() {
    for io in ["auto", "epoll"] {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path();
        let hub = Broker::new(&format!("{}{USERS}\nio: {io}", example(dir)));
        let mode = dir.join("clients.sock").metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o660);
        assert!(login(dir, "wrong").unwrap_err().contains("Authorization Violation"));
        let mut local = login(dir, "secret").unwrap();
        let mut remote = hub.login("ann", "secret");
        assert_delivers(&mut local, &mut remote);
        assert_delivers(&mut remote, &mut local);
        let connz = hub.monitor("/connz");
        let connections = connz["connections"].as_array().unwrap().iter();
        assert!(
            connections.rev().map(|found| found["unix_socket"] == true).take(2).eq([false, true])
        );

        let url = format!("unix://ann:secret@{}/leafs.sock", dir.display());
        let edge = Broker::new(&format!("leafnodes {{ remotes: [{{ url: {url:?} }}] }}\nio: {io}"));
        let mut at_edge = edge.client();
        assert_delivers(&mut at_edge, &mut local);
        assert_delivers(&mut local, &mut at_edge);
        assert_eq!(hub.monitor("/leafz")["leafs"][0]["unix_socket"], true);
    }
}

#[test]
fn only_a_stale_socket_is_replaced() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("clients.sock");
    let config = format!("unix_socket: {path:?}\n{USERS}");
    let refusal = || Broker::try_new(&config).err().unwrap();

    let mut broker = Broker::new(&config);
    assert!(refusal().contains("another process listens on it"));
    login(home.path(), "secret").unwrap();

    broker.kill();
    // The kernel releases a dead process's io_uring listeners asynchronously.
    ringmesh_test_support::eventually("the socket is stale", || {
        UnixStream::connect(&path).is_err()
    });
    assert!(path.exists());
    broker.restart();
    login(home.path(), "secret").unwrap();
    broker.stop();
    assert!(!path.exists());

    std::fs::write(&path, "data").unwrap();
    assert!(refusal().contains("it is not a socket"));
    assert_eq!(std::fs::read(&path).unwrap(), b"data");
}

const GO_CLIENT: &str = "github.com/nats-io/nats.go@v1.56.0";

#[test]
#[ignore = "downloads and compiles the Go client"]
fn nightly_the_go_example_connects() {
    if !ringmesh_test_support::has_program("go") {
        return;
    }
    let home = tempfile::tempdir().unwrap();
    let dir = home.path();
    let _broker = Broker::new(&example(dir));
    let program = std::fs::read_to_string(root().join("docs/examples/unix-socket.go")).unwrap();
    let program = program.replace("/run/ringmesh", dir.to_str().unwrap());
    std::fs::write(dir.join("main.go"), program).unwrap();
    let go = |args: &[&str]| {
        let output = Command::new("go")
            .args(args)
            .env("CGO_ENABLED", "0")
            .current_dir(dir)
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    go(&["mod", "init", "example"]);
    go(&["get", GO_CLIENT]);
    // With the flags of `scripts/tools cli`, most packages are in the build cache already.
    assert!(go(&["run", "-gcflags=all=-l -dwarf=false", "."]).starts_with("round trip "));
}
