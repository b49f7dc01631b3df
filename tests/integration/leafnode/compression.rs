//! Leaf node compression, for every mode and server kind.

use std::net::TcpStream;

use ringmesh_test_support::client::await_interest;
use ringmesh_test_support::{Kind, on_each_kind};
use ringmesh_transport::{Level, Scratch, Transport};

use super::hubs::{HUBS, count};
use super::{Hub, http};

on_each_kind! {
    #[ignore = "slow"]
    compression_mode_is_negotiated
    compressed_data_may_directly_follow_the_handshake
    peer_that_cannot_compress_is_disconnected
}

const FAR: &str = "{ mode: s2_auto, rtt_thresholds: [0s, 0s, 100s] }";

/// The hub's mode, the leaf node's mode and the hub's negotiated mode.
const MODES: [(&str, &str, &str); 8] = [
    ("off", "s2_auto", "off"),
    ("s2_fast", "accept", "s2_fast"),
    ("accept", "s2_best", "s2_best"),
    ("accept", "accept", "off"),
    ("s2_auto", "s2_auto", "s2_uncompressed"),
    ("true", "off", "off"),
    (FAR, "s2_fast", "s2_better"),
    ("not_supported", "s2_fast", "not supported"),
];

fn compression_mode_is_negotiated(kind: Kind) {
    for of in HUBS {
        for (theirs, own, expected) in MODES {
            let hub = Hub::start(of, &format!("compression: {theirs}"), "");
            let leaf = hub.leaf_of(kind, "SP", "", &format!("compression: {own}"), "");
            let (mut here, mut there) = (hub.client(), leaf.client());
            await_interest(&mut here, &mut there);
            let monitor_json =
                || http::get(TcpStream::connect(hub.broker.monitor_address()).unwrap(), "/leafz");
            let mode = monitor_json().unwrap()["leafs"][0]["compression"].clone();
            // `s2_auto` picks its level by RTT: uncompressed on the same host.
            let is_auto = (theirs, own) == ("s2_auto", "s2_auto");
            assert!(is_auto || mode == expected, "{mode} of {theirs} and {own} with {of}");
            count(&mut here, &mut there, "x");
            count(&mut there, &mut here, "x");
            let body = "ten bytes ".repeat(90_000);
            here.subscribe("large");
            await_interest(&mut there, &mut here);
            there.publish("large", &body);
            assert!(here.message().text() == body);
        }
    }
}

/// Unlike nats-server, Ringmesh accepts compressed data before its handshake response.
fn compressed_data_may_directly_follow_the_handshake(kind: Kind) {
    if kind == Kind::NatsServer {
        return;
    }
    let hub = Hub::start(kind, "compression: s2_auto", "");
    let mut client = hub.client();
    client.subscribe("x");
    client.flush();
    let (mut near, mut scratch) = (Transport::plaintext(), Scratch::default());
    let _ = near.compress(Level::Fast, usize::MAX, b"", &mut Vec::new()).unwrap();
    let mut input = b"INFO {\"compression\":\"s2_fast\"}\r\n".to_vec();
    let lines = b"CONNECT {\"name\":\"N\",\"cluster\":\"N\"}\r\nLMSG x 2\r\nhi\r\n";
    near.seal(&mut scratch, [&lines[..]], &mut input);
    for cut in [input.len(), input.len() / 2, 3] {
        let mut raw = hub.greeted();
        for chunk in input.chunks(cut) {
            raw.send(chunk);
        }
        assert_eq!(client.message().text(), "hi");
    }
}

fn peer_that_cannot_compress_is_disconnected(kind: Kind) {
    let hub = Hub::start(kind, "compression: s2_auto", "");
    let agreed = "INFO {\"compression\":\"s2_fast\"}\r\n";
    let mut uncompressed = hub.greeted();
    uncompressed.send(agreed);
    uncompressed.await_text("S2sTwO");
    uncompressed.send("CONNECT {\"name\":\"N\",\"cluster\":\"N\"}\r\n");
    uncompressed.read_to_end();
    let mut unknown = hub.greeted();
    unknown.send(agreed.replace("s2_fast", "zstd"));
    unknown.read_to_end();
}
