//! The PROXY protocol, on nats-server and Ringmesh.

use std::io::{Read, Write};
use std::net::TcpStream;

use ringmesh_test_support::{Broker, Kind, TIMEOUT, http, on_each_kind, read_until_closed};

on_each_kind! {
    client_address_comes_from_the_proxy_header
    invalid_proxy_header_closes_the_connection
}

fn start(kind: Kind) -> (Broker, tempfile::TempDir) {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("server.conf");
    std::fs::write(&path, "proxy_protocol: true\n").unwrap();
    (Broker::start(kind, &["-c", path.to_str().unwrap(), "-m", "-1"]), home)
}

/// A header of version 2 for addresses of the given family.
fn binary(command: u8, family: u8, addresses: &[u8]) -> Vec<u8> {
    let length = u8::try_from(addresses.len()).unwrap();
    let mut header = b"\r\n\r\n\0\r\nQUIT\n".to_vec();
    header.extend_from_slice(&[command, family, 0, length]);
    header.extend_from_slice(addresses);
    header
}

const IPV4: [u8; 12] = [192, 0, 2, 7, 10, 0, 0, 1, 4, 210, 16, 126];

fn client_address_comes_from_the_proxy_header(kind: Kind) {
    let (broker, _home) = start(kind);
    let ipv6 = [[0x20, 1, 0x0d, 0xb8].as_slice(), &[0; 28], &[4, 210, 16, 126]].concat();
    let cases = [
        (b"PROXY TCP4 192.0.2.1 10.0.0.1 56324 4222\r\n".to_vec(), "192.0.2.1"),
        (b"PROXY TCP6 2001:db8::1 2001:db8::2 56324 4222\r\n".to_vec(), "2001:db8::1"),
        (b"PROXY UNKNOWN\r\n".to_vec(), "127.0.0.1"),
        (binary(0x21, 0x11, &IPV4), "192.0.2.7"),
        (binary(0x21, 0x21, &ipv6), "2001:db8::"),
        (binary(0x20, 0x11, &IPV4), "127.0.0.1"),
        (Vec::new(), "127.0.0.1"),
    ];
    for (header, address) in cases {
        for is_cut in [false, true] {
            let mut stream = TcpStream::connect(("127.0.0.1", broker.port)).unwrap();
            stream.set_nodelay(true).unwrap();
            stream.set_read_timeout(Some(TIMEOUT)).unwrap();
            let info = line(&mut stream);
            assert!(info.starts_with("INFO ") && !info.contains("client_ip"), "{info}");
            let connect = b"CONNECT {\"protocol\":1,\"verbose\":false}\r\nPING\r\n";
            let bytes = [&header[..], connect].concat();
            if is_cut {
                bytes.iter().for_each(|byte| stream.write_all(&[*byte]).unwrap());
            } else {
                stream.write_all(&bytes).unwrap();
            }
            // Some servers send INFO once more.
            while line(&mut stream) != "PONG\r\n" {}
            let monitor = TcpStream::connect(broker.monitor_address()).unwrap();
            let connz = http::get(monitor, "/connz").unwrap();
            let newest = connz["connections"].as_array().unwrap().last().unwrap();
            assert_eq!(newest["ip"], address);
            assert!(
                address == "127.0.0.1" || [56324, 1234].contains(&newest["port"].as_u64().unwrap())
            );
        }
    }
}

fn line(stream: &mut TcpStream) -> String {
    let mut line = Vec::new();
    while !line.ends_with(b"\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        line.push(byte[0]);
    }
    String::from_utf8(line).unwrap()
}

fn invalid_proxy_header_closes_the_connection(kind: Kind) {
    let (broker, _home) = start(kind);
    let text = |text: &str| text.as_bytes().to_vec();
    let invalid = "invalid PROXY protocol header: ";
    let cases = [
        (text("PROXY TCP4 2001:db8::1 10.0.0.1 1 2\r\n"), "TCP4 with IPv6 address"),
        (text("PROXY UDP4 192.0.2.1 10.0.0.1 1 2\r\n"), "invalid protocol UDP4"),
        (text("PROXY TCP4 192.0.2.1 10.0.0.1\r\n"), "invalid v1 format"),
        (text("PROXY TCP4 x 10.0.0.1 1 2\r\n"), "invalid address"),
        (text("PROXY TCP4 192.0.2.1 10.0.0.1 99999 2\r\n"), "invalid source port"),
        (text(&"PROXY ".repeat(40)), "v1 line too long"),
        (binary(0x21, 0x12, &IPV4), "only STREAM protocol supported"),
        (binary(0x21, 0x31, &[0; 216]), "unsupported address family 0x30"),
        (binary(0x11, 0x11, &IPV4), "invalid version 0x10"),
        (binary(0x25, 0x11, &IPV4), "unknown PROXY protocol command: 0x05"),
    ];
    for (header, why) in cases {
        let mut stream = TcpStream::connect(("127.0.0.1", broker.port)).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        line(&mut stream);
        stream.write_all(&header).unwrap();
        assert_eq!(read_until_closed(&mut stream), b"", "{why}");
        broker.await_log(why);
    }
    assert!(broker.log().contains("Error reading PROXY protocol header from 127.0.0.1"));
    assert!(broker.log().contains(invalid));
}
