//! `syslog` and `remote_syslog`, with receivers in the test.

use std::io::{BufRead as _, BufReader};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::net::{UnixDatagram, UnixListener};

use ringmesh_test_support::{Broker, Kind, TIMEOUT, eventually, on_each_kind, poll};

on_each_kind! {
    lines_reach_a_receiver_in_the_format_of_nats_server
    a_unix_socket_gets_the_local_format
}

/// Checks the next message that says that the server is ready.
fn check_ready(broker: &Broker, mut receive: impl FnMut() -> String) {
    let message = std::iter::repeat_with(&mut receive).find(|it| it.contains("ready")).unwrap();
    let words: Vec<&str> = message.splitn(4, ' ').collect();
    assert!(words[0].starts_with("<5>20") && words[0].contains('T'), "{message}");
    assert!(words[2].ends_with(&format!("[{}]:", broker.pid())), "{message}");
    assert_eq!(words[3], "Server is ready\n");
}

fn lines_reach_a_receiver_in_the_format_of_nats_server(kind: Kind) {
    let start = |url: String| {
        Broker::spawn(kind, kind.command().args(["-a", "127.0.0.1", "-p", "-1", "-r", &url]))
    };
    let mut buffer = [0; 4096];

    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    check_ready(&start(format!("udp://{}", socket.local_addr().unwrap())), || {
        let length = socket.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    });

    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let broker = start(format!("tcp://{}", listener.local_addr().unwrap()));
    let mut lines = accept(&listener);
    check_ready(&broker, || lines.next().unwrap() + "\n");
}

fn accept(listener: &TcpListener) -> impl Iterator<Item = String> + use<> {
    listener.set_nonblocking(true).unwrap();
    let (stream, _) = poll(|| listener.accept().ok()).expect("the server does not connect");
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    BufReader::new(stream).lines().map(Result::unwrap)
}

fn a_unix_socket_gets_the_local_format(kind: Kind) {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("log");
    let listener = UnixListener::bind(&path).unwrap();
    listener.set_nonblocking(true).unwrap();
    let url = format!("unix://{}", path.display());
    let broker =
        Broker::spawn(kind, kind.command().args(["-a", "127.0.0.1", "-p", "-1", "-r", &url]));
    let (stream, _) = poll(|| listener.accept().ok()).expect("the server does not connect");
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    let line = lines.find(|line| line.ends_with("Server is ready")).unwrap();
    // As in `<5>Jan  8 19:00:00 ringmesh[1]: Server is ready`.
    let words: Vec<&str> = line.split_whitespace().collect();
    assert!(words[0].starts_with("<5>") && words[0].len() == 6, "{line:?}");
    assert!(words[3].ends_with(&format!("[{}]:", broker.pid())), "{line:?}");
}

#[test]
fn a_udp_receiver_that_goes_away_is_noticed_and_used_again() {
    // While a UDP socket is connected elsewhere, it keeps its port but refuses the server's lines.
    // Only a socket that was bound to a port by number keeps it when it is disconnected.
    let socket = poll(|| {
        let free = UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        UdpSocket::bind(free).ok()
    });
    let socket = socket.unwrap();
    socket.set_nonblocking(true).unwrap();
    let address = socket.local_addr().unwrap();
    let broker = Broker::new("trace: true");
    let mut client = broker.client();
    let mut await_received = |subject: &str| {
        eventually("the receiver gets a line", || {
            client.publish(subject, "");
            let mut buffer = [0; 4096];
            let receive = || {
                let length = socket.recv(&mut buffer).ok()?;
                Some(String::from_utf8_lossy(&buffer[..length]).into_owned())
            };
            std::iter::from_fn(receive).any(|line| line.contains(subject))
        });
    };
    broker.write_config(&format!("trace: true, remote_syslog: \"udp://{address}\""));
    broker.signal("HUP");
    await_received("before");

    socket.connect(address).unwrap();
    broker.client().publish("meanwhile", "");
    broker.await_log("PUB meanwhile");

    rustix::net::connect_unspec(&socket).unwrap();
    await_received("after");
    assert_eq!(broker.log().matches("Cannot reach syslog").count(), 1, "{}", broker.log());
}

#[test]
fn a_failed_start_says_why_on_standard_error_wherever_the_log_goes() {
    let home = tempfile::tempdir().unwrap();
    let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let url = format!("udp://{}", receiver.local_addr().unwrap());
    for [flag, value] in [["-r", &url], ["-l", "server.log"]] {
        let arguments = ["-a", "127.0.0.1", "-p", &port, flag, value];
        let output = Kind::Ringmesh { shards: 1 }.run(&arguments, home.path());
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(printed.contains("address already in use"), "{flag}: {printed}");
        assert_eq!(output.status.code(), Some(1));
    }
    let log = std::fs::read_to_string(home.path().join("server.log")).unwrap();
    assert!(log.contains("[FTL] Error listening on port"), "{log}");
}

#[test]
fn without_a_receiver_the_log_goes_to_standard_error() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("log");
    let config = format!("syslog: true, remote_syslog: \"unix://{}\", trace: true", path.display());
    let broker = Broker::new(&config);
    assert_eq!(broker.log().matches("Cannot reach syslog").count(), 1, "{}", broker.log());

    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_nonblocking(true).unwrap();
    let mut client = broker.client();
    let received = poll(|| {
        client.flush();
        socket.recv(&mut [0; 4096]).ok()
    });
    assert!(received.is_some(), "the receiver is not used once it is back");
}

#[test]
fn a_receiver_that_reads_nothing_stalls_no_client() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("log");
    let mut broker = Broker::new("trace: true");
    let _deaf = UnixDatagram::bind(&path).unwrap();
    broker.write_config(&format!("trace: true, remote_syslog: \"unix://{}\"", path.display()));
    broker.signal("HUP");
    let mut client = broker.client();
    // Far more lines than the socket and the log's queue hold. With a round trip for each, a busy
    // machine would not fill the queue before the server gives up on the receiver.
    let has_given_up = poll(|| {
        client.send("PUB a 0\r\n\r\n".repeat(3000));
        client.flush();
        broker.log().contains("Cannot reach syslog").then_some(())
    });
    assert!(has_given_up.is_some());
    broker.await_log("log lines dropped");
    assert!(broker.stop().success());
}
