//! TLS clients, on nats-server and Ringmesh.
//!
//! The tests use `rustls` on raw sockets to observe which bytes are plaintext.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use rcgen::{CertificateParams, SanType, date_time_ymd};
use ringmesh_test_support::tls::{Authority, TlsStream, secure};
use ringmesh_test_support::{Broker, Kind, Listener, TIMEOUT, http, on_each_kind};
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;

on_each_kind! {
    only_the_first_info_is_plaintext
    a_plaintext_client_gets_nothing_where_tls_is_required
    tls_handshake_times_out
    tls_can_be_optional
    a_proxy_can_terminate_tls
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

#[cfg(feature = "mqtt")]
on_each_kind! { mqtt_tls_can_be_optional }

/// Writes a configuration with the server certificate and additional `tls` block and top-level
/// options.
fn configure(ca: &Authority, inside: &str, top_level: &str) -> PathBuf {
    let path = ca.path("server.conf");
    std::fs::write(&path, format!("{}{top_level}\n", ca.block(inside))).unwrap();
    path
}

fn start(ca: &Authority, kind: Kind, inside: &str, top_level: &str) -> Broker {
    let path = configure(ca, inside, top_level);
    Broker::start(kind, &["-c", path.to_str().unwrap()])
}

fn connect(broker: &Broker) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", broker.port)).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

/// Reads a line unbuffered, since the bytes after it may belong to another reader.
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

/// Sends CONNECT and PING; returns the response.
fn hello(stream: &mut (impl Read + Write), connect: &str) -> std::io::Result<String> {
    write!(stream, "CONNECT {{\"verbose\":false,\"protocol\":1{connect}}}\r\nPING\r\n")?;
    line(stream)
}

/// Reads the plaintext INFO, then upgrades to TLS.
fn connect_tls(
    broker: &Broker,
    config: &Arc<ClientConfig>,
    fields: &str,
) -> std::io::Result<TlsStream> {
    let mut stream = connect(broker);
    let info = line(&mut stream)?;
    assert!(info.starts_with("INFO "), "{info}");
    let mut stream = secure(stream, config);
    let response = hello(&mut stream, fields)?;
    if response == "PONG\r\n" { Ok(stream) } else { Err(std::io::Error::other(response)) }
}

fn only_the_first_info_is_plaintext(kind: Kind) {
    let ca = Authority::new();
    let broker = start(&ca, kind, "", "");
    broker.await_log("TLS required for client connections");
    let mut stream = connect(&broker);
    let info = line(&mut stream).unwrap();
    assert!(info.contains("\"tls_required\":true") && !info.contains("tls_available"), "{info}");

    let mut stream = secure(stream, &ca.client(None));
    assert_eq!(hello(&mut stream, "").unwrap(), "PONG\r\n");
    assert!(line(&mut stream).unwrap().contains("\"connect_info\":true"));
    // Round-trip small and large messages.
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

fn a_plaintext_client_gets_nothing_where_tls_is_required(kind: Kind) {
    let ca = Authority::new();
    let broker = start(&ca, kind, "", "");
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
    let ca = Authority::new();
    let broker = start(&ca, kind, "timeout: 0.3", "debug: true");
    let mut stream = connect(&broker);
    line(&mut stream).unwrap();
    assert_eq!(rest(stream), "");
    broker.await_log("i/o timeout");
}

fn tls_can_be_optional(kind: Kind) {
    let ca = Authority::new();
    for first in ["", "handshake_first: \"50ms\""] {
        let broker = start(&ca, kind, first, "allow_non_tls: true");
        broker.await_log("TLS available for client connections");
        let mut stream = connect(&broker);
        let info = line(&mut stream).unwrap();
        let is_choice = info.contains("\"tls_available\":true") && !info.contains("tls_required");
        assert!(is_choice, "{first}: {info}");
        assert_eq!(hello(&mut stream, "").unwrap(), "PONG\r\n");
        connect_tls(&broker, &ca.client(None), "").unwrap();
    }
}

fn a_proxy_can_terminate_tls(kind: Kind) {
    let broker = Broker::with_config(kind, "tls {}\nallow_non_tls: true");
    let mut stream = connect(&broker);
    let info = line(&mut stream).unwrap();
    assert!(info.contains("\"tls_available\":true") && !info.contains("tls_required"), "{info}");
    assert_eq!(hello(&mut stream, r#","tls_required":true"#).unwrap(), "PONG\r\n");
}

fn handshake_first_starts_tls_before_info(kind: Kind) {
    let ca = Authority::new();
    let broker = start(&ca, kind, "handshake_first: true, timeout: 15", "");
    broker.await_log(
        "Clients that are not using \"TLS Handshake First\" option will fail to connect",
    );
    let mut stream = secure(connect(&broker), &ca.client(None));
    let info = line(&mut stream).unwrap();
    assert!(info.contains("\"tls_required\":true"), "{info}");
    assert_eq!(hello(&mut stream, "").unwrap(), "PONG\r\n");
    // Only this server has a short timeout, which a handshake on a busy host could miss.
    let broker = start(&ca, kind, "handshake_first: true, timeout: 0.5", "");
    assert_eq!(rest(connect(&broker)), "", "nothing comes in clear");
}

fn handshake_first_falls_back_to_info(kind: Kind) {
    let ca = Authority::new();
    let broker = start(&ca, kind, "handshake_first: auto", "");
    connect_tls(&broker, &ca.client(None), "").unwrap();
    let broker = start(&ca, kind, "handshake_first: \"10s\", timeout: 15", "");
    let mut stream = secure(connect(&broker), &ca.client(None));
    assert!(line(&mut stream).unwrap().starts_with("INFO "));
}

fn tls_handshakes_are_rate_limited(kind: Kind) {
    let ca = Authority::new();
    let broker = start(&ca, kind, "connection_rate_limit: 3", "");
    let streams: Vec<_> = (0..7).map(|_| connect(&broker)).collect();
    let mut refused = 0;
    for mut stream in streams {
        assert!(line(&mut stream).unwrap().starts_with("INFO "));
        let mut stream = secure(stream, &ca.client(None));
        refused += usize::from(hello(&mut stream, "").is_err());
    }
    assert_eq!(refused, 4);
    broker.await_log("Rejected 4 connections due to TLS rate limiting");
}

fn verify_requires_client_certificates(kind: Kind) {
    let ca = Authority::new();
    ca.sign("ann", Vec::new());
    let broker = start(&ca, kind, "verify: true", "");
    let mut stream = connect(&broker);
    assert!(line(&mut stream).unwrap().contains("\"tls_verify\":true"));
    assert!(connect_tls(&broker, &ca.client(None), "").is_err());
    broker.await_log("TLS handshake error: tls: client didn't provide a certificate");
    connect_tls(&broker, &ca.client(Some("ann")), "").unwrap();
    let untrusted = Authority::new();
    untrusted.sign("ann", Vec::new());
    std::fs::copy(untrusted.path("ann.pem"), ca.path("bob.pem")).unwrap();
    std::fs::copy(untrusted.path("ann.key"), ca.path("bob.key")).unwrap();
    assert!(connect_tls(&broker, &ca.client(Some("bob")), "").is_err());
}

#[test]
fn an_optional_certificate_is_verified_if_it_is_presented() {
    let [ca, untrusted] = [(); 2].map(|()| Authority::new());
    ca.sign("ann", Vec::new());
    untrusted.sign("bob", Vec::new());
    for file in ["bob.pem", "bob.key"] {
        std::fs::copy(untrusted.path(file), ca.path(file)).unwrap();
    }
    let broker = start(&ca, Kind::DEFAULT, "verify: optional", "");
    assert!(!line(&mut connect(&broker)).unwrap().contains("tls_verify"));
    for (name, is_admitted) in [(None, true), (Some("ann"), true), (Some("bob"), false)] {
        assert_eq!(connect_tls(&broker, &ca.client(name), "").is_ok(), is_admitted, "{name:?}");
    }
}

fn certificate_is_mapped_to_a_user(kind: Kind) {
    let ca = Authority::new();
    ca.sign("cn1", vec![SanType::Rfc822Name("ann@x.test".try_into().unwrap())]);
    ca.sign("bob", Vec::new());
    ca.sign("eve", Vec::new());
    let users = "accounts { A { users: [ { user: \"ann@x.test\" } ] }, B { users: [ { user: \"CN=bob\" }, \
                 { user: \"CN=cn1\" } ] } }";
    let broker = start(&ca, kind, "verify_and_map: true", users);
    for (name, account) in [("cn1", "A"), ("bob", "B")] {
        let mut stream = connect_tls(&broker, &ca.client(Some(name)), "").unwrap();
        let info = line(&mut stream).unwrap();
        assert!(info.contains(&format!("\"remote_account\":\"{account}\"")), "{name}: {info}");
    }
    // The user name in CONNECT is ignored, but the password is checked.
    connect_tls(&broker, &ca.client(Some("bob")), ",\"user\":\"ann@x.test\"").unwrap();
    let refused = connect_tls(&broker, &ca.client(Some("bob")), ",\"pass\":\"x\"");
    assert_eq!(refused.err().unwrap().to_string(), "-ERR 'Authorization Violation'\r\n");
    assert!(connect_tls(&broker, &ca.client(Some("eve")), "").is_err());
}

fn only_pinned_certificates_are_accepted(kind: Kind) {
    let ca = Authority::new();
    let pin = |certificate: CertificateDer<'_>| {
        use sha2::Digest as _;
        let (_, parsed) = x509_parser::parse_x509_certificate(&certificate).unwrap();
        let digest = sha2::Sha256::digest(parsed.public_key().raw);
        digest.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
    };
    let (ann, bob) = (ca.sign("ann", Vec::new()), ca.sign("bob", Vec::new()));
    let broker = start(&ca, kind, &format!("verify: true, pinned_certs: [{}]", pin(ann)), "");
    let ann = connect_tls(&broker, &ca.client(Some("ann")), "").unwrap();
    assert!(connect_tls(&broker, &ca.client(Some("bob")), "").is_err());
    broker.await_log("certificate not pinned");
    // A client whose certificate is no longer pinned is disconnected.
    configure(&ca, &format!("verify: true, pinned_certs: [{}]", pin(bob)), "");
    broker.signal("HUP");
    broker.await_log("Reloaded: 1 pinned_certs");
    broker.await_log("Reloaded server configuration");
    rest(ann);
    connect_tls(&broker, &ca.client(Some("bob")), "").unwrap();
}

fn reload_rotates_certificates(kind: Kind) {
    let ca = Authority::new();
    let broker = start(&ca, kind, "", "");
    let shown = |stream: &TlsStream| stream.conn.peer_certificates().unwrap()[0].clone();
    let mut before = connect_tls(&broker, &ca.client(None), "").unwrap();
    let renewed = ca.sign("server", vec![SanType::IpAddress([127, 0, 0, 1].into())]);
    assert_ne!(shown(&before), renewed);
    broker.signal("HUP");
    broker.await_log("Reloaded: tls = enabled");
    broker.await_log("Reloaded server configuration");
    assert_eq!(shown(&connect_tls(&broker, &ca.client(None), "").unwrap()), renewed);
    // The existing client stays connected.
    line(&mut before).unwrap();
    before.write_all(b"PING\r\n").unwrap();
    assert_eq!(line(&mut before).unwrap(), "PONG\r\n");
    // An invalid certificate leaves the current one in use.
    std::fs::write(ca.path("server.pem"), "none").unwrap();
    broker.signal("HUP");
    broker.await_log("Failed to reload server configuration");
    connect_tls(&broker, &ca.client(None), "").unwrap();
}

#[test]
fn a_malformed_private_key_is_not_quoted_in_the_log() {
    let ca = Authority::new();
    let broker = start(&ca, Kind::DEFAULT, "", "");
    let key = std::fs::read_to_string(ca.path("server.key")).unwrap();
    let one_line = key.replace(['\r', '\n'], " ");
    let unterminated = one_line.trim_end_matches([' ', '-']);
    for (text, reason) in
        [(&*one_line, "a PEM section has no END line"), (unterminated, "invalid PEM data")]
    {
        std::fs::write(ca.path("server.key"), text).unwrap();
        broker.signal("HUP");
        broker.await_log(&format!("server.key: {reason}"));
    }
    let secret = key.lines().nth(1).unwrap();
    let (log, bytes) = (broker.log(), format!("{:?}", secret.as_bytes()));
    assert!(!log.contains(secret) && !log.contains(bytes.trim_matches(['[', ']'])), "{log}");
}

/// The files are symlinks through `..data`, which is swapped, as in a Kubernetes secret volume.
#[test]
fn certificates_are_reloaded_when_their_files_change() {
    let ca = Authority::new();
    let publish = |version: &str, files: [&str; 2]| {
        std::fs::create_dir(ca.path(version)).unwrap();
        for (from, to) in files.into_iter().zip(["tls.crt", "tls.key"]) {
            std::fs::copy(ca.path(from), ca.path(version).join(to)).unwrap();
        }
        symlink(version, ca.path("..new")).unwrap();
        std::fs::rename(ca.path("..new"), ca.path("..data")).unwrap();
    };
    publish("..1", ["server.pem", "server.key"]);
    let [cert, key] = ["tls.crt", "tls.key"].map(|name| {
        symlink(format!("..data/{name}"), ca.path(name)).unwrap();
        ca.path(name).display().to_string()
    });
    let config = format!("tls {{ cert_file: {cert:?}, key_file: {key:?}, timeout: 30 }}");
    let broker = Broker::new(&config);
    let connect = || connect_tls(&broker, &ca.client(None), "").unwrap();
    let shown = |stream: &TlsStream| stream.conn.peer_certificates().unwrap()[0].clone();
    let mut before = connect();

    let renewed = ca.sign("renewed", vec![SanType::IpAddress([127, 0, 0, 1].into())]);
    publish("..2", ["renewed.pem", "server.key"]);
    broker.await_log("[ERR] Failed to reload TLS certificates, keeping the old ones");
    assert_eq!(shown(&connect()), shown(&before));

    publish("..3", ["renewed.pem", "renewed.key"]);
    broker.await_log("Reloaded TLS certificates");
    ringmesh_test_support::eventually("the renewed certificate is served", || {
        shown(&connect()) == renewed
    });
    before.write_all(b"PING\r\n").unwrap();
    while line(&mut before).unwrap() != "PONG\r\n" {}
}

#[test]
fn a_certificate_that_peers_would_reject_does_not_replace_a_valid_one() {
    let ca = Authority::new();
    let broker = start(&ca, Kind::DEFAULT, "timeout: 30", "");
    let shown = || {
        let stream = connect_tls(&broker, &ca.client(None), "").unwrap();
        stream.conn.peer_certificates().unwrap()[0].clone()
    };
    let (before, read) = (shown(), |name: &str| std::fs::read_to_string(ca.path(name)).unwrap());
    let sign = |name: &str, not_before, not_after| {
        let mut params = CertificateParams::default();
        params.not_before = not_before;
        params.not_after = not_after;
        ca.sign_with(name, vec![SanType::IpAddress([127, 0, 0, 1].into())], params)
    };
    let install = |name: &str, issuers: &str| {
        std::fs::write(ca.path("server.pem"), read(&format!("{name}.pem")) + issuers).unwrap();
        std::fs::write(ca.path("server.key"), read(&format!("{name}.key"))).unwrap();
    };
    let [epoch, past, future] = [1970, 2000, 2100].map(|year| date_time_ymd(year, 1, 1));
    sign("expired", epoch, past);
    sign("valid", past, future);
    let garbage = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    for (name, issuers, reason) in [
        ("expired", "", "certificate 1 expired on"),
        ("valid", garbage, "certificate 2 is malformed"),
    ] {
        install(name, issuers);
        let reason = format!("tls: {}: {reason}", ca.path("server.pem").display());
        broker.await_log(&format!("keeping the old ones: {reason}"));
        broker.signal("HUP");
        broker.await_log(&format!("Failed to reload server configuration: {reason}"));
        assert_eq!(shown(), before, "{name}");
    }

    // `connect_tls` would fail if it were served too early.
    let soon = epoch + UNIX_EPOCH.elapsed().unwrap() + Duration::from_secs(4);
    let early = sign("early", soon, future);
    install("early", "");
    ringmesh_test_support::eventually("it is served once it is valid", || shown() == early);
}

fn monitoring_reports_tls_details(kind: Kind) {
    let ca = Authority::new();
    ca.sign("ann", Vec::new());
    let broker = start(&ca, kind, "verify: true, timeout: 3", "http: \"127.0.0.1:-1\"");
    let _ann = connect_tls(&broker, &ca.client(Some("ann")), "").unwrap();
    let monitor_json = |path: &str| broker.monitor(path);
    let varz = monitor_json("/varz");
    assert_eq!(varz["tls_required"], true);
    assert_eq!(varz["tls_verify"], true);
    assert_eq!(varz["tls_timeout"].as_f64(), Some(3.0));
    assert_eq!(varz["auth_timeout"].as_f64(), Some(4.0));
    let connz = monitor_json("/connz?auth=1");
    let client = &connz["connections"][0];
    assert_eq!(client["tls_version"], "1.3", "{client}");
    assert_eq!(client["tls_peer_certs"][0]["subject"], "CN=ann", "{client}");
    let suite = client["tls_cipher_suite"].as_str().unwrap();
    assert!(suite.starts_with("TLS_") && suite.contains("_SHA"), "{suite}");
    assert!(monitor_json("/connz")["connections"][0]["tls_peer_certs"].is_null());
}

fn monitoring_is_served_over_https(kind: Kind) {
    let ca = Authority::new();
    let broker = start(&ca, kind, "verify: true", "https: \"127.0.0.1:-1\"");
    let dial = || {
        let log = broker.log();
        let (_, rest) = log.split_once("Starting https monitor on ").unwrap();
        let stream = TcpStream::connect(rest.lines().next().unwrap().trim()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
    };
    // Monitoring does not require a client certificate, even if the client listener does.
    let body = http::fetch(secure(dial(), &ca.client(None)), "/varz").unwrap();
    let varz: serde_json::Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(varz["tls_cert_not_after"], "4096-01-01T00:00:00Z");
    let renewed = ca.sign("server", vec![SanType::IpAddress([127, 0, 0, 1].into())]);
    broker.signal("HUP");
    broker.await_log("Reloaded server configuration");
    let mut stream = secure(dial(), &ca.client(None));
    stream.write_all(b"GET /healthz HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.contains("{\"status\":\"ok\"}"), "{response}");
    assert_eq!(stream.conn.peer_certificates().unwrap()[0], renewed);
    // Without TLS there is nothing to read.
    let plaintext = http::text(dial(), "/varz").unwrap_or_default();
    assert!(!String::from_utf8_lossy(&plaintext).contains("server_id"));
}

fn tls_flags_match_the_config_options(kind: Kind) {
    let ca = Authority::new();
    ca.sign("ann", Vec::new());
    let [cert, key, ca_file] = ["server.pem", "server.key", "ca.pem"]
        .map(|name| ca.path(name).to_str().unwrap().to_owned());
    let args =
        ["--tls", "--tlscert", &cert, "--tlskey", &key, "--tlsverify", "--tlscacert", &ca_file];
    let broker = Broker::start(kind, &args);
    assert!(connect_tls(&broker, &ca.client(None), "").is_err());
    connect_tls(&broker, &ca.client(Some("ann")), "").unwrap();

    let path = configure(&ca, "", "");
    let broker = Broker::start(kind, &["-c", path.to_str().unwrap(), "--tls=false"]);
    let mut stream = connect(&broker);
    assert!(!line(&mut stream).unwrap().contains("tls_required"));
    assert_eq!(hello(&mut stream, "").unwrap(), "PONG\r\n");
    for (args, expected) in [
        (&["--tls"][..], "TLS Server certificate must be present and valid"),
        (&["--tlscert", &cert], "TLS Server private key must be present and valid"),
    ] {
        let output = kind.run(args, ca.home.path());
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(text.contains(expected) && output.status.code() == Some(1), "{text}");
    }
}

#[test]
fn a_user_needs_a_certificate_only_if_a_listener_can_map_one_to_it() {
    let ca = Authority::new();
    let (mapping, plaintext) = (ca.block("verify_and_map: true"), "no_tls: true");
    for (leaf_users, websocket, types, is_accepted) in [
        ("", plaintext, "LEAFNODE", false),
        ("authorization { users: [{user: leaf}] }", plaintext, "LEAFNODE", true),
        ("", plaintext, "LEAFNODE_WS", true),
        ("", &*ca.block("verify: true"), "LEAFNODE_WS", false),
    ] {
        let broker = Broker::new(&format!(
            "leafnodes {{ port: -1, {mapping} {leaf_users} }}\nwebsocket {{ port: -1, {websocket} }}
             authorization {{ users: [{{user: ann, allowed_connection_types: [STANDARD, {types}]}}] }}"
        ));
        let login = broker.connect(Listener::Client).handshake(r#""user":"ann""#);
        assert_eq!(login.is_ok(), is_accepted, "{leaf_users} {websocket} {types}");
    }
}

#[test]
fn plaintext_on_a_secure_websocket_listener_gets_status_400() {
    let ca = Authority::new();
    let broker = Broker::new(&format!("websocket {{ port: -1, {} }}", ca.block("")));
    let mut client = ringmesh_test_support::Client::new(broker.dial(Listener::WebSocket));
    client.send("GET / HTTP/1.1\r\n\r\n");
    assert_eq!(client.line().unwrap().trim_end(), "HTTP/1.0 400 Bad Request");
}

#[test]
fn a_websocket_handshake_that_times_out_is_logged() {
    let tls = Authority::new();
    let block = tls.block("timeout: 0.05");
    let broker = Broker::new(&format!(
        "websocket {{ listen: 127.0.0.1:-1, handshake_timeout: \"50ms\"\n{block} }}"
    ));
    let _silent = broker.dial(Listener::WebSocket);
    broker.await_log("websocket: TLS handshake error from 127.0.0.1:");
}

#[cfg(feature = "migrate")]
#[test]
fn migrate_uses_tls_on_a_websocket_once_it_has_a_tls_option() {
    let ca = Authority::new();
    let jetstream = "jetstream { store_dir: {dir} }\n";
    let destination = Broker::new(jetstream);
    let ca_file = ca.path("ca.pem").display().to_string();
    for (tls, is_secure) in [(ca.block("timeout: 30"), true), ("no_tls: true".into(), false)] {
        let origin =
            Broker::new(&format!("{jetstream}websocket {{ listen: {{websocket}}, {tls} }}"));
        let from = format!("ws://{}", origin.address(Listener::WebSocket));
        let to = destination.url();
        let arguments =
            ["migrate", "--dry-run", "--from", &from, "--from-tlsca", &ca_file, "--to", &to];
        let binary = Kind::Ringmesh { shards: 1 }.binary();
        let output = std::process::Command::new(binary).args(arguments).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.success(), is_secure, "{printed}");
        assert_eq!(printed.contains("TLS"), !is_secure, "{printed}");
    }
}

/// Whether the MQTT listener admits a client without TLS, and one with it.
#[cfg(feature = "mqtt")]
fn mqtt_admits(kind: Kind, inside: &str, top_level: &str) -> [bool; 2] {
    fn admits(mut stream: impl Read + Write, id: &str) -> bool {
        stream.write_all(&ringmesh_test_support::mqtt::Options::new(id).packet()).unwrap();
        let mut connack = [0; 4];
        stream.read_exact(&mut connack).is_ok() && connack == [0x20, 2, 0, 0]
    }
    let ca = Authority::new();
    ca.sign("ann", Vec::new());
    let tls = ca.block(&format!("timeout: 30, {inside}"));
    let config = format!(
        "server_name: s\njetstream {{ store_dir: {{dir}} }}\n\
         mqtt {{ listen: {{mqtt}}, {tls} }}\n{top_level}"
    );
    let broker = Broker::with_config(kind, &config);
    let dial = || broker.dial(Listener::Mqtt);
    [admits(dial(), "plain"), admits(secure(dial(), &ca.client(Some("ann"))), "secure")]
}

#[cfg(feature = "mqtt")]
fn mqtt_tls_can_be_optional(kind: Kind) {
    assert_eq!(mqtt_admits(kind, "", ""), [false, true]);
    if kind.is_at_least("2.15.4") {
        assert_eq!(mqtt_admits(kind, "", "allow_non_tls: true"), [true, true]);
        let avoids_certificate = kind == Kind::NatsServer;
        let admitted = mqtt_admits(kind, "verify: true", "allow_non_tls: true");
        assert_eq!(admitted, [avoids_certificate, true]);
    }
}
