//! Zero-copy sends are attempted for non-loopback peers and disabled per connection once the kernel
//! reports a copy.
//!
//! The kernel always copies between local sockets, even on a NIC's address. A client on that
//! address therefore exercises the attempt, the notification and the fallback.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, TcpStream};

use ringmesh_test_support::{Broker, Client, Kind};

/// Above the zero-copy threshold.
const PAYLOAD_LEN: usize = 100_000;

/// An address of this machine that is not loopback.
fn own_address() -> Option<Ipv4Addr> {
    let routes = std::fs::read_to_string("/proc/net/fib_trie").ok()?;
    let mut last = None;
    for line in routes.lines().map(str::trim) {
        if let Some(address) = line.strip_prefix("|-- ") {
            last = address.parse::<Ipv4Addr>().ok();
        } else if line.starts_with("/32 host LOCAL")
            && let Some(own) = last.filter(|address| !address.is_loopback())
        {
            return Some(own);
        }
    }
    None
}

/// The value of a counter of the only shard.
fn counter(broker: &Broker, host: IpAddr, name: &str) -> u64 {
    let port: u16 = broker.monitor_address().rsplit(':').next().unwrap().parse().unwrap();
    let mut socket = TcpStream::connect((host, port)).unwrap();
    socket.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").unwrap();
    let mut text = String::new();
    socket.read_to_string(&mut text).unwrap();
    let label = format!("ringmesh_{name}_total{{shard=\"0\"}} ");
    let value = text.lines().find_map(|line| line.strip_prefix(&label));
    value.unwrap_or_else(|| panic!("no {name} in {text}")).parse().unwrap()
}

/// Receives large messages on `host`; returns the number of zero-copy sends attempted and the
/// number that the kernel copied.
fn tried_and_copied(host: IpAddr) -> (u64, u64) {
    let args = ["-a", "0.0.0.0", "-m", "-1"];
    let broker = Broker::start(Kind::Ringmesh { shards: 1 }, &args);
    let connect = || Client::login(TcpStream::connect((host, broker.port)).unwrap(), "");
    let (mut subscriber, mut publisher) = (connect(), connect());
    subscriber.subscribe("big");
    subscriber.flush();
    for number in 0..5_u8 {
        let payload = vec![b'a' + number; PAYLOAD_LEN];
        publisher.publish("big", &payload);
        assert!(subscriber.message().payload == payload);
    }
    let counted = |name| counter(&broker, host, name);
    (counted("zero_copy_sends"), counted("zero_copy_copied"))
}

#[test]
fn zero_copy_is_disabled_when_the_kernel_copies() {
    match own_address() {
        Some(own) => assert_eq!(tried_and_copied(IpAddr::V4(own)), (1, 1)),
        None => ringmesh_test_support::skipped("sends without copying: no address but loopback"),
    }
}

#[test]
fn zero_copy_is_not_attempted_on_loopback() {
    assert_eq!(tried_and_copied(IpAddr::V4(Ipv4Addr::LOCALHOST)), (0, 0));
}
