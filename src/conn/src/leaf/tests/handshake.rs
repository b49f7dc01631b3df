//! The inbound and outbound handshakes, alone and connected to each other.

use CloseReason::{
    AuthenticationFailure, DuplicateRemoteLeafNodeConnection, IncorrectPort, PermissionsChanged,
    ProtocolViolation,
};
use ringmesh_proto::leaf_handshake::ExtensionRequest;
use ringmesh_transport::websocket::upgrade::ClientHandshake;

use super::*;

const CONNECT: &str = "CONNECT {\"name\":\"L\",\"cluster\":\"LC\",\"version\":\"2.15.1\"}\r\n";
const BOUND: &str = r#","connect_info":true,"cluster":"HUB","remote_account":"A""#;

/// A hub's INFO with further fields.
fn info(fields: &str) -> String {
    format!("INFO {{\"client_id\":1,\"info_on_connect\":true{fields}}}\r\n")
}

fn with_mode(name: &'static str, mode: Mode) -> Server {
    Server { compression: Compression::of(mode), ..Server::new(name) }
}

#[test]
fn the_two_machines_agree_over_their_wire_bytes() {
    let hub = Server { permissions: denying(&["secret"], &[]), ..with_mode("HUB", Mode::Best) };
    let mut hub = Endpoint::accept(hub, 0);
    let mut leaf = Endpoint::dial(with_mode("LEAF", Mode::Fast), 0, |remote| {
        remote.connect.deny_pub = vec!["noise".into()];
    });
    exchange(&mut leaf, &mut hub);
    assert_eq!(hub.take_steps(), "INFO s2_best INFO authenticate join(LEAF) INFO advertise");
    assert_eq!(
        leaf.take_steps(),
        "timer(1) INFO seal s2_fast timer(2) CONNECT timer(2) open join(hubs) advertise report event"
    );
    assert_eq!((leaf.closed, hub.closed), (None, None));
    // Each end starts to decompress at the byte where the other started to compress.
    let (sent, consumed) = leaf.compressed_from.unwrap();
    assert_eq!(hub.compressed_from, Some((consumed, sent)));
    assert_eq!((&*leaf.leaf().connect.name, &*hub.leaf().connect.name), ("HUB", "LEAF"));
    assert!(hub.link.unwrap().denied.contains(&"noise".to_owned()));
    assert_eq!(leaf.link.unwrap().max_payload, Some(1024));
    // The leaf node may not publish `secret`, so it does not let the hub subscribe to it.
    let permissions = leaf.session.permissions.unwrap();
    assert!(!permissions.may_subscribe(b"secret", None) && permissions.may_subscribe(b"a", None));
}

#[test]
fn both_ends_compress_or_neither_does() {
    let modes = [Mode::Off, Mode::NotSupported, Mode::Accept, Mode::Auto, Mode::Fast];
    for (leaf_mode, hub_mode) in modes.iter().flat_map(|leaf| modes.map(|hub| (*leaf, hub))) {
        let mut hub = Endpoint::accept(with_mode("HUB", hub_mode), 0);
        let mut leaf = Endpoint::dial(with_mode("LEAF", leaf_mode), 0, |_| {});
        exchange(&mut leaf, &mut hub);
        let expected = leaf_mode.negotiates()
            && hub_mode.negotiates()
            && (leaf_mode.compresses() || hub_mode.compresses());
        for end in [leaf, hub] {
            assert!(end.leaf().has_joined && end.closed.is_none(), "{leaf_mode} to {hub_mode}");
            assert_eq!(end.compressed_from.is_some(), expected, "{leaf_mode} to {hub_mode}");
        }
    }
}

#[test]
fn automatic_compression_is_off_on_the_same_host() {
    for (hub_mode, compresses) in [("s2_auto", false), ("accept", false), ("s2_fast", true)] {
        let mut leaf = Endpoint::dial(with_mode("LEAF", Mode::Auto), 0, |_| {});
        leaf.session.peer = SocketAddr::from(([127, 0, 0, 1], 7422));
        leaf.feed(info(&format!(r#","compression":"{hub_mode}""#)));
        assert_eq!(leaf.compressed_from.is_some(), compresses, "{hub_mode}");
    }
}

#[test]
fn inbound_rejects_an_unacceptable_connect() {
    let long = format!(r#""cluster":"{}""#, "c".repeat(5000));
    for (fields, reason, text) in [
        (r#""lang":"go""#, IncorrectPort, "-ERR"),
        (r#""cluster":"a b""#, ProtocolViolation, "cannot contain spaces"),
        (r#""cluster":"a\u0001""#, ProtocolViolation, "cannot contain spaces"),
        (&long, ProtocolViolation, "too long"),
        (r#""cluster":"HUB""#, CloseReason::ClusterNamesIdentical, "same cluster name"),
        (r#""gateway":"G""#, CloseReason::WrongGateway, "from gateway"),
        (r#""version":"2.9.0""#, CloseReason::MinimumVersionRequired, "\"2.10.0\""),
        ("", CloseReason::MinimumVersionRequired, "\"2.10.0\""),
    ] {
        let server = Server { min_version: Version::parse("2.10.0"), ..Server::new("HUB") };
        let mut hub = Endpoint::accept(server, 0);
        hub.feed(format!("CONNECT {{{fields}}}\r\n"));
        assert_eq!(hub.closed, Some(reason), "{text}");
        assert!(hub.has_sent(text) && hub.take_steps().ends_with("-ERR"), "{text}");
    }
}

#[test]
fn inbound_rejects_input_out_of_order() {
    let offer = "INFO {\"compression\":\"s2_fast\"}\r\n";
    let unreadable = Disconnect::from(ringmesh_proto::client::ParseError::BadArguments).reason;
    for (mode, lines, reason) in [
        (Mode::Fast, &["PING\r\n"][..], AuthenticationFailure),
        (Mode::Fast, &["LS+ a\r\n"], AuthenticationFailure),
        (Mode::Fast, &["LMSG a 0\r\n"], AuthenticationFailure),
        (Mode::Fast, &["SUB a 1\r\n"], AuthenticationFailure),
        (Mode::Fast, &["INFO {\r\n"], AuthenticationFailure),
        (Mode::Fast, &[offer, offer], AuthenticationFailure),
        (Mode::Off, &[offer], AuthenticationFailure),
        (Mode::Fast, &["INFO {\"compression\":\"zip\"}\r\n"], ProtocolViolation),
        (Mode::Fast, &["CONNECT {\r\n"], unreadable),
        (Mode::Fast, &[CONNECT, CONNECT], ProtocolViolation),
        (Mode::Fast, &[CONNECT, "INFO {\"cluster\":\"a b\"}\r\n"], ProtocolViolation),
    ] {
        let mut hub = Endpoint::accept(with_mode("HUB", mode), 0);
        hub.feed(lines.concat());
        assert_eq!((hub.closed, hub.consumed), (Some(reason), lines.concat().len()), "{lines:?}");
    }
}

#[test]
fn inbound_over_websocket_does_not_negotiate_compression() {
    let mut hub = Endpoint::new(with_mode("HUB", Mode::Fast), ConnectionKind::InboundLeaf, 0);
    hub.session.state.init_leaf().is_websocket = true;
    hub.run(|_, session, view, out| {
        send_first_info(session, view, out);
        Ok(())
    });
    assert!(hub.has_sent(r#""compression":"off""#));
    hub.feed("INFO {\"compression\":\"s2_fast\"}\r\n");
    assert_eq!(hub.closed, Some(AuthenticationFailure));
}

#[test]
fn a_reconnect_evicts_its_predecessor_even_at_the_limit() {
    let registry = Arc::default();
    let accept = |slot, connect: &str| {
        let registry = Arc::clone(&registry);
        let server = Server { leafs_max: Some(1), registry, ..Server::new("HUB") };
        let mut hub = Endpoint::accept(server, slot);
        hub.feed(connect);
        hub
    };
    assert_eq!(accept(1, CONNECT).take_steps(), "INFO authenticate join(LC) INFO advertise");
    assert!(accept(2, CONNECT).take_steps().contains("evict(1) join(LC)"));
    let other = accept(3, "CONNECT {\"name\":\"other\"}\r\n");
    assert_eq!(other.closed, Some(CloseReason::MaxAccountConnectionsExceeded));
}

#[test]
fn outbound_starts_tls_and_websocket_before_it_sends_credentials() {
    // Whether this server requires TLS, starts with it and uses WebSocket, and the hub requires it.
    for (setup, steps, learns_urls) in [
        ([false, false, false, false], "timer(1) CONNECT timer(2)", true),
        ([false, false, false, true], "timer(1) tls CONNECT timer(5)", false),
        ([true, false, false, false], "timer(1) tls CONNECT timer(5)", false),
        ([true, true, false, true], "timer(4) tls CONNECT timer(2)", true),
        ([false, false, true, true], "timer(1) upgrade CONNECT timer(2)", true),
        ([true, true, true, false], "timer(4) tls upgrade CONNECT timer(2)", true),
    ] {
        let [is_required, handshake_first, is_websocket, hub_requires] = setup;
        let mut leaf = Endpoint::dial(Server::new("LEAF"), 0, |remote| {
            remote.tls.is_required = is_required;
            remote.tls.handshake_first = handshake_first;
            remote.websocket = is_websocket.then(ClientHandshake::default);
        });
        let urls = r#""leafnode_urls":["tcp"],"ws_connect_urls":["ws"]"#;
        leaf.feed(info(&format!(r#","tls_required":{hub_requires},{urls}"#)));
        assert_eq!(leaf.take_steps(), steps, "{setup:?}");
        let url = learns_urls.then_some(if is_websocket { "ws" } else { "tcp" });
        assert_eq!(leaf.finish().1, Vec::from_iter(url), "{setup:?}");
    }
}

#[test]
fn outbound_takes_only_info_before_required_tls() {
    for line in ["PING\r\n", "-ERR 'Loop detected'\r\n"] {
        let mut leaf = Endpoint::dial(Server::new("LEAF"), 0, |hub| hub.tls.is_required = true);
        leaf.feed(line);
        assert_eq!((leaf.closed, leaf.finish().0), (Some(ProtocolViolation), None), "{line}");
    }
}

#[test]
fn outbound_reacts_to_each_response_of_a_hub() {
    let first = &*info("");
    let bound = &*info(BOUND);
    let restricted = &*info(&format!(r#"{BOUND},"export":{{"deny":["a"]}}"#));
    let invalid = &*info(&format!(r#"{BOUND},"import":{{"allow":["a..b"]}}"#));
    let too_old = "-ERR 'connection rejected since minimum version required is \"3.0.0\"'\r\n";
    for (lines, closed, delay) in [
        (&["PING\r\n", first, first, "PING\r\n", bound, bound, first][..], None, None),
        (&["INFO {\"client_id\":1}\r\n"], Some(IncorrectPort), None),
        (&["INFO {\r\n"], Some(ProtocolViolation), None),
        (&["HTTP/1.1 400\r\n"], Some(ProtocolViolation), None),
        (&[first, "LS+ a\r\n"], Some(ProtocolViolation), None),
        (&[first, invalid], Some(ProtocolViolation), None),
        (&[first, bound, CONNECT], Some(ProtocolViolation), None),
        (&[first, bound, restricted], None, None),
        (&[first, "-ERR 'Authorization Violation'\r\n"], None, None),
        (&[first, too_old], None, Some(5)),
        (&[first, "-ERR 'remote leafnode has same cluster name'\r\n"], None, Some(30)),
        (&[first, bound, "-ERR 'Permissions Violation for Publish'\r\n"], None, Some(30)),
        (&[first, bound, "-ERR 'Loop detected'\r\n"], Some(ProtocolViolation), Some(30)),
    ] {
        let mut leaf = Endpoint::dial(Server::new("LEAF"), 0, |_| {});
        leaf.feed(lines.concat());
        assert_eq!(leaf.consumed, lines.concat().len(), "{lines:?}");
        assert_eq!((leaf.closed, leaf.finish().0), (closed, delay), "{lines:?}");
    }
}

#[test]
fn outbound_times_out_only_in_its_current_step() {
    for (input, second, closed) in [
        (String::new(), 0, None),
        (String::new(), 1, Some(CloseReason::ReadError)),
        (info(""), 1, None),
        (info(""), 2, Some(CloseReason::StaleConnection)),
        (info(r#","compression":"s2_fast""#), 2, Some(CloseReason::ReadError)),
        (info("") + &info(BOUND), 60, None),
    ] {
        let mut leaf = Endpoint::dial(with_mode("LEAF", Mode::Fast), 0, |_| {});
        leaf.feed(&input);
        let slot = leaf.slot();
        let now = Time::ZERO + Duration::from_secs(second);
        leaf.run(|leafs, _, _, out| leafs.outbound(slot).unwrap().on_timeout(now, out));
        assert_eq!(leaf.closed, closed, "{input} at {second}");
    }
}

#[test]
fn a_second_remote_to_the_same_hub_stands_by_until_the_first_closes() {
    let registry = Arc::default();
    let dial = |slot| {
        let server = Server { registry: Arc::clone(&registry), ..Server::new("LEAF") };
        let mut leaf = Endpoint::dial(server, slot, |_| {});
        leaf.feed(info("") + &info(BOUND));
        leaf
    };
    let mut first = dial(1);
    let mut second = dial(2);
    assert_eq!(
        (second.closed, second.finish().0),
        (Some(DuplicateRemoteLeafNodeConnection), Some(30))
    );
    first.finish();
    assert_eq!(dial(3).closed, None);
}

#[test]
fn of_two_clusters_that_dial_each_other_exactly_one_gives_up() {
    for (own, closed) in [("AAA", None), ("ZZZ", Some(ProtocolViolation))] {
        let mut inbound = Endpoint::accept(Server::new(own), 1);
        inbound.feed("CONNECT {\"name\":\"H\",\"cluster\":\"HUB\"}\r\n");
        let server = Server { registry: inbound.server.registry, ..Server::new(own) };
        let mut leaf = Endpoint::dial(server, 2, |_| {});
        leaf.feed(info("") + &info(BOUND));
        assert_eq!((leaf.closed, leaf.has_sent("Loop detected")), (closed, closed.is_some()));
    }
}

/// Connects a leaf node that asks to extend JetStream to a hub that `configure` has changed.
fn extend(account: AccountId, configure: impl FnOnce(&mut Server)) -> (Endpoint, Endpoint) {
    let server = |name| {
        let mut server = Server { account, domain: "d", ..Server::new(name) };
        server.jetstream = JetStreamMode::Replicated;
        server.info.domain = "d".into();
        server
    };
    let mut hub = server("HUB");
    hub.status.cluster = Some(42);
    configure(&mut hub);
    let mut hub = Endpoint::accept(hub, 0);
    let mut leaf = Endpoint::dial(server("LEAF"), 0, |remote| {
        remote.connect.domain = "d".into();
        let is_system = account == AccountId::SYSTEM;
        remote.connect.ringmesh_extension = Some(ExtensionRequest { is_system });
    });
    exchange(&mut leaf, &mut hub);
    (leaf, hub)
}

const fn observer_of(cluster: u64) -> ExtensionStatus {
    ExtensionStatus { is_observer: true, cluster: Some(cluster) }
}

#[test]
fn replication_crosses_only_after_an_accepted_request() {
    type Configure = fn(&mut Server);
    let cases: [(Configure, &str); 6] = [
        (|_| {}, "accepted"),
        (|hub| hub.jetstream = JetStreamMode::Disabled, "no_jet_stream"),
        (|hub| hub.jetstream = JetStreamMode::Standalone, "standalone"),
        (|hub| hub.domain = "other", "other_domain"),
        (|hub| hub.account = ACCOUNT, "other_account"),
        (|hub| hub.permissions = denying(&["a"], &[]), "restricted"),
    ];
    for (configure, verdict) in cases {
        let (mut leaf, mut hub) = extend(AccountId::SYSTEM, configure);
        let is_accepted = verdict == "accepted";
        assert!(hub.has_sent(&format!(r#""ringmesh_extension":"{verdict}""#)), "{verdict}");
        assert_eq!(leaf.take_steps().contains("notify"), is_accepted, "{verdict}");
        // Nothing crosses until the leaf node has become an observer.
        assert!(!hub.leaf().replicates(b"$RM.Dd.x"), "{verdict}");
        leaf.set_status(ExtensionStatus { is_observer: true, cluster: None });
        exchange(&mut leaf, &mut hub);
        for end in [leaf, hub] {
            assert_eq!(end.leaf().replicates(b"$RM.Dd.x"), is_accepted, "{verdict}");
        }
    }
}

#[test]
fn a_leaf_node_checks_an_acceptance_again() {
    let (mut leaf, hub) = extend(AccountId::SYSTEM, |hub| hub.info.domain = "other".into());
    assert!(hub.has_sent("accepted"));
    assert!(!leaf.take_steps().contains("notify") && leaf.leaf().extension.is_none());
}

#[test]
fn an_account_shares_jetstream_only_while_both_ends_prove_the_same_cluster() {
    let (mut leaf, mut hub) = extend(ACCOUNT, |_| {});
    leaf.take_steps();
    hub.take_steps();
    leaf.set_status(observer_of(41));
    exchange(&mut leaf, &mut hub);
    assert_eq!((&*leaf.take_steps(), &*hub.take_steps()), ("INFO", ""));
    assert!(is_local_only(hub.leaf(), ACCOUNT, b"$JS.API.INFO"));

    leaf.set_status(observer_of(42));
    exchange(&mut leaf, &mut hub);
    assert_eq!((&*leaf.take_steps(), &*hub.take_steps()), ("INFO share_api", "INFO share_api"));
    assert!(!is_local_only(hub.leaf(), ACCOUNT, b"$JS.API.INFO"));

    hub.set_status(ExtensionStatus { is_observer: false, cluster: Some(43) });
    assert_eq!(hub.closed, Some(PermissionsChanged));
}

#[test]
fn an_echoed_proof_is_not_valid() {
    let (mut leaf, _) = extend(ACCOUNT, |_| {});
    leaf.take_steps();
    let start = leaf.sent.len();
    leaf.set_status(observer_of(42));
    let proof = leaf.sent.split_off(start);
    leaf.feed(proof);
    assert_eq!(leaf.take_steps(), "INFO");
}
