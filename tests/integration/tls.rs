//! Clients that speak TLS, on the real nats-server first and then on Ringmesh.
//!
//! They are raw sockets with `rustls` on top, so that a test sees what leaves in clear and what does not.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::sync::Arc;

use rcgen::SanType;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use support::tls::{Authority, TlsStream, secure};
use support::{Broker, Kind, TIMEOUT, http, on_each_kind};

on_each_kind! {
    only_the_first_info_is_plaintext
    a_plain_client_gets_nothing_where_tls_is_required
    tls_handshake_times_out
    tls_can_be_optional
    handshake_first_starts_tls_before_info
    handshake_first_falls_back_to_info
    tls_handshakes_are_rate_limited
    verify_requires_client_certificates
    certificate_is_mapped_to_a_user
    only_pinned_certificates_are_accepted
    reload_rotates_certificates
    monitoring_reports_tls_details
    monitoring_is_served_over_https
    tls_flags_match_the_config_options
}

/// Writes a configuration with the server's certificate, these lines in its block and those behind it.
fn configure(authority: &Authority, inside: &str, behind: &str) -> PathBuf {
    let path = authority.path("server.conf");
    std::fs::write(&path, format!("{}{behind}\n", authority.block(inside))).unwrap();
    path
}

fn start(authority: &Authority, kind: Kind, inside: &str, behind: &str) -> Broker {
    let path = configure(authority, inside, behind);
    Broker::start(kind, &["-c", path.to_str().unwrap()])
}

fn connect(broker: &Broker) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", broker.port)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

/// A line, byte by byte: what follows may be for another reader.
fn line(stream: &mut impl Read) -> std::io::Result<String> {
    let mut text = Vec::new();
    while !text.ends_with(b"\n") {
        let mut byte = [0];
        if stream.read(&mut byte)? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        text.extend(byte);
    }
    Ok(String::from_utf8(text).unwrap())
}

/// Says hello; what the server answers to the PING behind it.
fn hello(stream: &mut (impl Read + Write), connect: &str) -> std::io::Result<String> {
    write!(stream, "CONNECT {{\"verbose\":false,\"protocol\":1{connect}}}\r\nPING\r\n")?;
    line(stream)
}

/// INFO in clear, and then TLS.
fn enter(broker: &Broker, config: &Arc<ClientConfig>, say: &str) -> std::io::Result<TlsStream> {
    let mut stream = connect(broker);
    let info = line(&mut stream)?;
    assert!(info.starts_with("INFO "), "{info}");
    let mut stream = secure(stream, config);
    let answer = hello(&mut stream, say)?;
    if answer == "PONG\r\n" { Ok(stream) } else { Err(std::io::Error::other(answer)) }
}

fn only_the_first_info_is_plaintext(kind: Kind) {
    let authority = Authority::new();
    let broker = start(&authority, kind, "", "");
    broker.await_log("TLS required for client connections");
    let mut stream = connect(&broker);
    let info = line(&mut stream).unwrap();
    assert!(info.contains("\"tls_required\":true") && !info.contains("tls_available"), "{info}");

    let mut stream = secure(stream, &authority.client(None));
    assert_eq!(hello(&mut stream, "").unwrap(), "PONG\r\n");
    assert!(line(&mut stream).unwrap().contains("\"connect_info\":true"));
    // Small and large messages, there and back.
    for size in [0, 1, 5000, 300_000] {
        let body = vec![b'x'; size];
        write!(stream, "SUB big 1\r\nUNSUB 1 1\r\nPUB big {size}\r\n").unwrap();
        stream.write_all(&body).unwrap();
        stream.write_all(b"\r\n").unwrap();
        assert_eq!(line(&mut stream).unwrap(), format!("MSG big 1 {size}\r\n"));
        let mut back = vec![0; size + 2];
        stream.read_exact(&mut back).unwrap();
        assert!(back[..size] == body && &back[size..] == b"\r\n", "{size}");
    }
}

fn a_plain_client_gets_nothing_where_tls_is_required(kind: Kind) {
    let authority = Authority::new();
    let broker = start(&authority, kind, "", "");
    let mut stream = connect(&broker);
    line(&mut stream).unwrap();
    stream.write_all(b"CONNECT {}\r\nPING\r\n").unwrap();
    assert_eq!(rest(stream), "");
}

/// Reads to the end of the stream, which may be a reset.
fn rest(mut stream: impl Read) -> String {
    let mut text = Vec::new();
    match stream.read_to_end(&mut text) {
        Ok(_) => {}
        Err(error) => assert_ne!(error.kind(), ErrorKind::WouldBlock, "the server holds on"),
    }
    String::from_utf8_lossy(&text).into_owned()
}

fn tls_handshake_times_out(kind: Kind) {
    let authority = Authority::new();
    let broker = start(&authority, kind, "timeout: 0.3", "debug: true");
    let mut stream = connect(&broker);
    line(&mut stream).unwrap();
    assert_eq!(rest(stream), "");
    broker.await_log("i/o timeout");
}

fn tls_can_be_optional(kind: Kind) {
    let authority = Authority::new();
    for first in ["", "handshake_first: \"50ms\""] {
        let broker = start(&authority, kind, first, "allow_non_tls: true");
        broker.await_log("TLS available for client connections");
        let mut stream = connect(&broker);
        let info = line(&mut stream).unwrap();
        let is_choice = info.contains("\"tls_available\":true") && !info.contains("tls_required");
        assert!(is_choice, "{first}: {info}");
        assert_eq!(hello(&mut stream, "").unwrap(), "PONG\r\n");
        enter(&broker, &authority.client(None), "").unwrap();
    }
}

fn handshake_first_starts_tls_before_info(kind: Kind) {
    let authority = Authority::new();
    let broker = start(&authority, kind, "handshake_first: true, timeout: 0.5", "");
    broker.await_log(
        "Clients that are not using \"TLS Handshake First\" option will fail to connect",
    );
    let mut stream = secure(connect(&broker), &authority.client(None));
    let info = line(&mut stream).unwrap();
    assert!(info.contains("\"tls_required\":true"), "{info}");
    assert_eq!(hello(&mut stream, "").unwrap(), "PONG\r\n");
    assert_eq!(rest(connect(&broker)), "", "nothing comes in clear");
}

fn handshake_first_falls_back_to_info(kind: Kind) {
    let authority = Authority::new();
    let broker = start(&authority, kind, "handshake_first: auto", "");
    enter(&broker, &authority.client(None), "").unwrap();
    let broker = start(&authority, kind, "handshake_first: \"10s\", timeout: 15", "");
    let mut stream = secure(connect(&broker), &authority.client(None));
    assert!(line(&mut stream).unwrap().starts_with("INFO "));
}

fn tls_handshakes_are_rate_limited(kind: Kind) {
    let authority = Authority::new();
    let broker = start(&authority, kind, "connection_rate_limit: 3", "");
    let streams: Vec<_> = (0..7).map(|_| connect(&broker)).collect();
    let mut refused = 0;
    for mut stream in streams {
        assert!(line(&mut stream).unwrap().starts_with("INFO "));
        let mut stream = secure(stream, &authority.client(None));
        refused += usize::from(hello(&mut stream, "").is_err());
    }
    assert_eq!(refused, 4);
    broker.await_log("Rejected 4 connections due to TLS rate limiting");
}

fn verify_requires_client_certificates(kind: Kind) {
    let authority = Authority::new();
    authority.sign("ann", Vec::new());
    let broker = start(&authority, kind, "verify: true", "");
    let mut stream = connect(&broker);
    assert!(line(&mut stream).unwrap().contains("\"tls_verify\":true"));
    assert!(enter(&broker, &authority.client(None), "").is_err());
    broker.await_log("TLS handshake error: tls: client didn't provide a certificate");
    enter(&broker, &authority.client(Some("ann")), "").unwrap();
    let stranger = Authority::new();
    stranger.sign("ann", Vec::new());
    std::fs::copy(stranger.path("ann.pem"), authority.path("bob.pem")).unwrap();
    std::fs::copy(stranger.path("ann.key"), authority.path("bob.key")).unwrap();
    assert!(enter(&broker, &authority.client(Some("bob")), "").is_err());
}

fn certificate_is_mapped_to_a_user(kind: Kind) {
    let authority = Authority::new();
    authority.sign("cn1", vec![SanType::Rfc822Name("ann@x.test".try_into().unwrap())]);
    authority.sign("bob", Vec::new());
    authority.sign("eve", Vec::new());
    let users = "accounts { A { users: [ { user: \"ann@x.test\" } ] }, B { users: [ { user: \"CN=bob\" }, \
                 { user: \"CN=cn1\" } ] } }";
    let broker = start(&authority, kind, "verify_and_map: true", users);
    for (name, account) in [("cn1", "A"), ("bob", "B")] {
        let mut stream = enter(&broker, &authority.client(Some(name)), "").unwrap();
        let info = line(&mut stream).unwrap();
        assert!(info.contains(&format!("\"remote_account\":\"{account}\"")), "{name}: {info}");
    }
    // Its name in CONNECT does not count, its password does.
    enter(&broker, &authority.client(Some("bob")), ",\"user\":\"ann@x.test\"").unwrap();
    let refused = enter(&broker, &authority.client(Some("bob")), ",\"pass\":\"x\"");
    assert_eq!(refused.err().unwrap().to_string(), "-ERR 'Authorization Violation'\r\n");
    assert!(enter(&broker, &authority.client(Some("eve")), "").is_err());
}

fn only_pinned_certificates_are_accepted(kind: Kind) {
    let authority = Authority::new();
    let pin = |certificate: CertificateDer<'_>| {
        use sha2::Digest as _;
        let (_, it) = x509_parser::parse_x509_certificate(&certificate).unwrap();
        let digest = sha2::Sha256::digest(it.public_key().raw);
        digest.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
    };
    let (ann, bob) = (authority.sign("ann", Vec::new()), authority.sign("bob", Vec::new()));
    let broker =
        start(&authority, kind, &format!("verify: true, pinned_certs: [{}]", pin(ann)), "");
    let ann = enter(&broker, &authority.client(Some("ann")), "").unwrap();
    assert!(enter(&broker, &authority.client(Some("bob")), "").is_err());
    broker.await_log("certificate not pinned");
    // A client whose key is no longer on the list is cut off.
    configure(&authority, &format!("verify: true, pinned_certs: [{}]", pin(bob)), "");
    broker.signal("HUP");
    broker.await_log("Reloaded: 1 pinned_certs");
    broker.await_log("Reloaded server configuration");
    rest(ann);
    enter(&broker, &authority.client(Some("bob")), "").unwrap();
}

fn reload_rotates_certificates(kind: Kind) {
    let authority = Authority::new();
    let broker = start(&authority, kind, "", "");
    let shown = |stream: &TlsStream| stream.conn.peer_certificates().unwrap()[0].clone();
    let mut before = enter(&broker, &authority.client(None), "").unwrap();
    let renewed = authority.sign("server", vec![SanType::IpAddress([127, 0, 0, 1].into())]);
    assert_ne!(shown(&before), renewed);
    broker.signal("HUP");
    broker.await_log("Reloaded: tls = enabled");
    broker.await_log("Reloaded server configuration");
    assert_eq!(shown(&enter(&broker, &authority.client(None), "").unwrap()), renewed);
    // The earlier client goes on.
    line(&mut before).unwrap();
    before.write_all(b"PING\r\n").unwrap();
    assert_eq!(line(&mut before).unwrap(), "PONG\r\n");
    // A certificate that is none changes nothing.
    std::fs::write(authority.path("server.pem"), "none").unwrap();
    broker.signal("HUP");
    broker.await_log("Failed to reload server configuration");
    enter(&broker, &authority.client(None), "").unwrap();
}

fn monitoring_reports_tls_details(kind: Kind) {
    let authority = Authority::new();
    authority.sign("ann", Vec::new());
    let broker = start(&authority, kind, "verify: true, timeout: 3", "http: \"127.0.0.1:-1\"");
    let _ann = enter(&broker, &authority.client(Some("ann")), "").unwrap();
    let ask = |path: &str| broker.monitor(path);
    let varz = ask("/varz");
    let told = ["tls_required", "tls_verify", "tls_timeout", "auth_timeout"].map(|key| &varz[key]);
    assert_eq!(format!("{told:?}").replace("Number(4.0)", "Number(4)").matches("true").count(), 2);
    assert_eq!(varz["tls_timeout"].as_f64(), Some(3.0));
    assert_eq!(varz["auth_timeout"].as_f64(), Some(4.0));
    let connz = ask("/connz?auth=1");
    let client = &connz["connections"][0];
    assert_eq!(client["tls_version"], "1.3", "{client}");
    assert_eq!(client["tls_peer_certs"][0]["subject"], "CN=ann", "{client}");
    let suite = client["tls_cipher_suite"].as_str().unwrap();
    assert!(suite.starts_with("TLS_") && suite.contains("_SHA"), "{suite}");
    assert!(ask("/connz")["connections"][0]["tls_peer_certs"].is_null());
}

/// On a machine with one processor the ring does not poll at all.
#[test]
fn the_server_sleeps_between_the_messages_of_encrypted_clients() {
    let authority = Authority::new();
    let broker = start(&authority, Kind::Ringmesh { shards: 1 }, "", "http: \"127.0.0.1:-1\"");
    let mut stream = enter(&broker, &authority.client(None), "").unwrap();
    line(&mut stream).unwrap();
    for _ in 0..2000 {
        stream.write_all(b"PING\r\n").unwrap();
        assert_eq!(line(&mut stream).unwrap(), "PONG\r\n");
    }
    let text =
        http::text(TcpStream::connect(broker.monitor_address()).unwrap(), "/metrics").unwrap();
    let text = String::from_utf8(text).unwrap();
    assert!(text.contains("ringmesh_spins_total{shard=\"0\"} 0\n"), "{text}");
}

fn monitoring_is_served_over_https(kind: Kind) {
    let authority = Authority::new();
    let broker = start(&authority, kind, "verify: true", "https: \"127.0.0.1:-1\"");
    let dial = || {
        let log = broker.log();
        let (_, rest) = log.split_once("Starting https monitor on ").unwrap();
        let stream = TcpStream::connect(rest.lines().next().unwrap().trim()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
    };
    // It asks for no certificate, whatever clients must show.
    let body = http::fetch(secure(dial(), &authority.client(None)), "/varz").unwrap();
    let varz: serde_json::Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(varz["tls_cert_not_after"], "4096-01-01T00:00:00Z");
    let renewed = authority.sign("server", vec![SanType::IpAddress([127, 0, 0, 1].into())]);
    broker.signal("HUP");
    broker.await_log("Reloaded server configuration");
    let mut stream = secure(dial(), &authority.client(None));
    stream.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.contains("{\"status\":\"ok\"}"), "{answer}");
    assert_eq!(stream.conn.peer_certificates().unwrap()[0], renewed);
    // Without TLS there is nothing to read.
    let plain = http::text(dial(), "/varz").unwrap_or_default();
    assert!(!String::from_utf8_lossy(&plain).contains("server_id"));
}

fn tls_flags_match_the_config_options(kind: Kind) {
    let authority = Authority::new();
    authority.sign("ann", Vec::new());
    let [cert, key, ca] = ["server.pem", "server.key", "ca.pem"]
        .map(|name| authority.path(name).to_str().unwrap().to_owned());
    let args = ["--tls", "--tlscert", &cert, "--tlskey", &key, "--tlsverify", "--tlscacert", &ca];
    let broker = Broker::start(kind, &args);
    assert!(enter(&broker, &authority.client(None), "").is_err());
    enter(&broker, &authority.client(Some("ann")), "").unwrap();

    let path = configure(&authority, "", "");
    let broker = Broker::start(kind, &["-c", path.to_str().unwrap(), "--tls=false"]);
    let mut stream = connect(&broker);
    assert!(!line(&mut stream).unwrap().contains("tls_required"));
    assert_eq!(hello(&mut stream, "").unwrap(), "PONG\r\n");
    for (args, said) in [
        (&["--tls"][..], "TLS Server certificate must be present and valid"),
        (&["--tlscert", &cert], "TLS Server private key must be present and valid"),
    ] {
        let output = kind.run(args, authority.home.path());
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(text.contains(said) && output.status.code() == Some(1), "{text}");
    }
}
