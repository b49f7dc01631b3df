//! `syslog` and `remote_syslog`, with receivers in the test.

use std::io::{BufRead as _, BufReader};
use std::net::{TcpListener, UdpSocket};
use std::os::unix::net::UnixDatagram;

use ringmesh_test_support::{Broker, Kind, TIMEOUT, on_each_kind, poll};

on_each_kind! {
    lines_reach_a_receiver_in_the_format_of_nats_server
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
    // Far more lines than the socket and the log's queue hold.
    let has_given_up = poll(|| {
        (0..3000).for_each(|_| client.flush());
        broker.log().contains("Cannot reach syslog").then_some(())
    });
    assert!(has_given_up.is_some());
    broker.await_log("log lines dropped");
    assert!(broker.stop().success());
}
