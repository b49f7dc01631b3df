//! Connections over a Unix socket. nats-server has none, so a relay forwards them to its port.

use crate::server::{Server, check, check_fails, runs};
use crate::workloads::{has_io_uring, words};
use std::io;
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::UnixListener;
use std::thread;

#[test]
fn every_kind_of_driver_connects_to_a_unix_socket() {
    let Some(mut server) = Server::start(&[]) else { return };
    // The target directory may be too deep for the 108 bytes of a socket's path.
    let path = std::env::temp_dir().join(format!("ringmesh-load-{}.sock", std::process::id()));
    let listener = UnixListener::bind(&path).unwrap();
    let address = server.url.trim_start_matches("nats://").to_owned();
    thread::spawn(move || relay(&listener, &address));
    server.url = format!("unix://{}", path.display());

    check(&runs(&server, &words("request -n 20"))[0], &[("answered", 20.0)]);
    check(&runs(&server, &words("storm -n 10"))[0], &[("connections", 10.0)]);
    if has_io_uring() {
        let service = words("service -k 2 --responders 2 -n 20 --in-flight 4");
        check(&runs(&server, &service)[0], &[("completed", 20.0)]);
    }
    std::fs::remove_file(&path).unwrap();
    check_fails(&["request", "--server", &server.url], 2, &server.url);
}

fn relay(listener: &UnixListener, address: &str) {
    for client in listener.incoming().map_while(Result::ok) {
        let server = TcpStream::connect(address).unwrap();
        server.set_nodelay(true).unwrap();
        let mut from_server = server.try_clone().unwrap();
        let mut to_client = client.try_clone().unwrap();
        thread::spawn(move || io::copy(&mut from_server, &mut to_client));
        thread::spawn(move || {
            // Either side may close first, which is not the relay's failure.
            let _ = io::copy(&mut &client, &mut &server);
            let _ = server.shutdown(Shutdown::Both);
        });
    }
}
