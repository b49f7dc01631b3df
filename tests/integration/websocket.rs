//! WebSocket clients, on nats-server and Ringmesh.

use std::io::{Read, Write};
use std::net::TcpStream;

use ringmesh_test_support::Listener;
use ringmesh_test_support::tls::{Authority, secure};
use ringmesh_test_support::websocket::{WebSocket, deflated, frame, upgrade};
use ringmesh_test_support::{Broker, Kind, on_each_kind};

on_each_kind! {
    protocol_works_over_websocket_frames
    compression_applies_to_responses
    highly_compressed_burst_is_accepted
    upgrade_may_follow_a_rejected_http_request
    cookies_log_in
    close_frame_carries_the_reason
    monitoring_identifies_websocket_clients
    websocket_works_over_tls
    handshake_timeout_bounds_the_tls_handshake
    listener_has_its_own_credentials
    listener_has_its_own_no_auth_user
    listener_has_its_own_ping_interval
    clients_receive_websocket_connect_urls
    the_log_names_the_client_behind_a_proxy
}

type Client = WebSocket<TcpStream>;

fn start(kind: Kind, inside: &str, top_level: &str) -> (Broker, tempfile::TempDir) {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("server.conf");
    let text =
        format!("websocket {{ listen: \"127.0.0.1:-1\", no_tls: true\n{inside}\n}}\n{top_level}\n");
    std::fs::write(&path, text).unwrap();
    (Broker::start(kind, &["-c", path.to_str().unwrap()]), home)
}

fn connect(broker: &Broker, lines: &str) -> Client {
    WebSocket::connect(broker.dial(Listener::WebSocket), lines)
}

fn protocol_works_over_websocket_frames(kind: Kind) {
    let (broker, _home) = start(kind, "", "");
    let mut client = connect(&broker, "");
    let info = client.await_text("\r\n");
    assert!(info.starts_with("INFO {") && !info.contains("tls_required"), "{info}");
    client.send_frame(0x82, b"CONNECT {\"verbose\":false}\r\nSUB a 1\r\nPI");
    client.send_frame(0x81, b"NG\r\n");
    client.await_text("PONG\r\n");
    // A large message in three frames, with a ping between them.
    let body = "x".repeat(100_000);
    client.send_frame(0x02, format!("PUB a {}\r\n", body.len()).as_bytes());
    client.send_frame(0x00, &body.as_bytes()[..50_000]);
    client.send_frame(0x89, b"still there?");
    client.send_frame(0x80, format!("{}\r\n", &body[50_000..]).as_bytes());
    assert_eq!(client.await_text("still there?"), "still there?");
    assert!(client.await_text(&format!("{body}\r\n")).starts_with("MSG a 1 100000\r\n"));
    // Messages reach a TCP client, and the close frame is echoed.
    let mut plaintext = TcpStream::connect(("127.0.0.1", broker.port)).unwrap();
    plaintext.write_all(b"CONNECT {}\r\nPUB a 2\r\nhi\r\n").unwrap();
    client.await_text("MSG a 1 2\r\nhi\r\n");
    client.send_frame(0x88, &[3, 232, b'b', b'y', b'e']);
    while client.read_frame() {}
    assert_eq!(client.end, Some((1000, "bye".to_owned())));
}

fn compression_applies_to_responses(kind: Kind) {
    let (broker, _home) = start(kind, "compression: true", "");
    let mut client = connect(
        &broker,
        "Sec-WebSocket-Extensions: permessage-deflate; client_max_window_bits\r\n",
    );
    client.await_text("\r\n");
    assert!(client.was_compressed);
    let body = "abc".repeat(30_000);
    let text =
        format!("CONNECT {{\"verbose\":false}}\r\nSUB a 1\r\nPUB a {}\r\n{body}\r\n", body.len());
    client.send_frame(0xc2, &deflated(text.as_bytes()));
    client.await_text(&format!("MSG a 1 {}\r\n{body}\r\n", body.len()));
}

fn highly_compressed_burst_is_accepted(kind: Kind) {
    let (broker, _home) = start(kind, "compression: true", "");
    let mut client = connect(&broker, "Sec-WebSocket-Extensions: permessage-deflate\r\n");
    client.send_frame(0x82, b"CONNECT {\"verbose\":false}\r\nSUB a 1\r\nPING\r\n");
    client.await_text("PONG\r\n");
    let body = "x".repeat(100_000);
    let message = deflated(format!("PUB a {}\r\n{body}\r\n", body.len()).as_bytes());
    client.stream.write_all(&frame(0xc2, &message).repeat(100)).unwrap();
    for _ in 0..100 {
        client.await_text(&format!("MSG a 1 {}\r\n{body}\r\n", body.len()));
    }
}

fn upgrade_may_follow_a_rejected_http_request(kind: Kind) {
    let (broker, _home) = start(kind, "allowed_origins: [\"http://a.test\"]", "");
    let mut stream = broker.dial(Listener::WebSocket);
    for (method, lines, response) in [
        ("POST", "", "HTTP/1.1 405 Method Not Allowed"),
        ("GET", "Origin: http://b.test\r\n", "HTTP/1.1 403 Forbidden"),
    ] {
        assert!(upgrade(&mut stream, method, lines).starts_with(response), "{response}");
        let mut body = vec![0; response.len() - "HTTP/1.1 405 ".len() + 1];
        stream.read_exact(&mut body).unwrap();
    }
    let response = upgrade(&mut stream, "GET", "Origin: http://A.test\r\n");
    assert!(response.starts_with("HTTP/1.1 101 "), "{response}");
    broker.await_log("websocket handshake error: request method must be GET");
}

const USERS: &str = "authorization { users: [ { user: ann, password: secret } ] }";

fn cookies_log_in(kind: Kind) {
    let (broker, _home) = start(kind, "user_cookie: u, pass_cookie: p", USERS);
    let mut client = connect(&broker, "Cookie: u=ann; p=secret\r\n");
    client.send_frame(0x82, b"CONNECT {\"verbose\":false}\r\nPING\r\n");
    client.await_text("PONG\r\n");
    assert!(!broker.log().contains("secret"));
}

fn close_frame_carries_the_reason(kind: Kind) {
    let (broker, _home) = start(kind, "", USERS);
    let mut client = connect(&broker, "");
    client.send_frame(0x82, b"CONNECT {\"user\":\"bob\"}\r\nPING\r\n");
    client.await_text("-ERR 'Authorization Violation'\r\n");
    while client.read_frame() {}
    assert_eq!(client.end, Some((1008, "Authentication Failure".to_owned())));
}

fn monitoring_identifies_websocket_clients(kind: Kind) {
    let (broker, _home) = start(kind, "compression: true", "http: \"127.0.0.1:-1\"");
    let mut client = connect(&broker, "");
    client.send_frame(0x82, b"CONNECT {\"verbose\":false}\r\nPING\r\n");
    client.await_text("PONG\r\n");
    let monitor_json = |path: &str| broker.monitor(path);
    assert_eq!(monitor_json("/connz")["connections"][0]["type"], "websocket");
    let websocket = &monitor_json("/varz")["websocket"];
    assert_eq!((&websocket["no_tls"], &websocket["compression"]), (&true.into(), &true.into()));
    assert_eq!(websocket["host"], "127.0.0.1");
}

fn websocket_works_over_tls(kind: Kind) {
    let ca = Authority::new();
    ca.sign("ann", Vec::new());
    let path = ca.path("server.conf");
    let users = "authorization { users: [ { user: \"CN=ann\" }, { user: bob, password: p } ] }";
    let block = ca.block("verify_and_map: true");
    std::fs::write(
        &path,
        format!("websocket {{ listen: \"127.0.0.1:-1\", compression: true\n{block} }}\n{users}"),
    )
    .unwrap();
    let broker = Broker::start(kind, &["-c", path.to_str().unwrap()]);
    broker.await_log("Listening for websocket clients on wss://");
    let enter = |shows: Option<&str>, lines: &str| {
        WebSocket::connect(secure(broker.dial(Listener::WebSocket), &ca.client(shows)), lines)
    };
    let mut client = enter(Some("ann"), "Sec-WebSocket-Extensions: permessage-deflate\r\n");
    let info = client.await_text("\r\n");
    assert!(info.contains("\"tls_required\":true"), "{info}");
    client.send_frame(0x82, b"CONNECT {\"verbose\":false,\"protocol\":1}\r\nSUB a 1\r\nPING\r\n");
    client.await_text("PONG\r\n");
    let body = "abc".repeat(100_000);
    client.send_frame(0xc2, &deflated(format!("PUB a {}\r\n{body}\r\n", body.len()).as_bytes()));
    client.await_text(&format!("MSG a 1 {}\r\n{body}\r\n", body.len()));
    // A certificate-mapped user has no password, so it cannot connect without a certificate.
    let mut plaintext = TcpStream::connect(("127.0.0.1", broker.port)).unwrap();
    plaintext.write_all(b"CONNECT {\"user\":\"CN=ann\"}\r\nPING\r\n").unwrap();
    let mut output = String::new();
    plaintext.read_to_string(&mut output).unwrap();
    assert!(output.ends_with("-ERR 'Authorization Violation'\r\n"), "{output}");
}

/// Sends CONNECT with these fields and returns the error, if any.
fn handshake_timeout_bounds_the_tls_handshake(kind: Kind) {
    let ca = Authority::new();
    let tls = ca.block("timeout: 3600");
    let config = format!("websocket {{ listen: {{websocket}}, handshake_timeout: 1\n{tls} }}");
    let broker = Broker::with_config(kind, &config);
    let mut silent = broker.dial(Listener::WebSocket);
    silent.read_to_end(&mut Vec::new()).expect("the server closes the connection");
}

fn log_in(stream: &mut (impl Read + Write), fields: &str) -> String {
    write!(stream, "CONNECT {{\"verbose\":false{fields}}}\r\nPING\r\n").unwrap();
    let mut output = Vec::new();
    while !output.ends_with(b"PONG\r\n") && !output.ends_with(b"Violation'\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        output.extend(byte);
    }
    let output = String::from_utf8(output).unwrap();
    let lines = output.lines().filter(|line| !line.starts_with("INFO ") && *line != "PONG");
    lines.collect()
}

const REFUSED: &str = "-ERR 'Authorization Violation'";

fn listener_has_its_own_credentials(kind: Kind) {
    for (own, servers, by_websocket, by_tcp) in [
        ("token: t", "", ",\"auth_token\":\"t\"", ""),
        (
            "user: u, password: p",
            "token: s",
            ",\"user\":\"u\",\"pass\":\"p\"",
            ",\"auth_token\":\"s\"",
        ),
    ] {
        let (broker, _home) = start(
            kind,
            &format!("authorization {{ {own}, timeout: 3 }}"),
            &format!("authorization {{ {servers} }}"),
        );
        let tcp = || TcpStream::connect(("127.0.0.1", broker.port)).unwrap();
        assert_eq!(log_in(&mut tcp(), by_tcp), "", "{own}");
        assert_eq!(log_in(&mut connect(&broker, ""), by_websocket), "", "{own}");
        assert_eq!(log_in(&mut connect(&broker, ""), by_tcp), REFUSED, "{own}");
        let mut client = connect(&broker, "");
        assert!(client.await_text("\r\n").contains("\"auth_required\":true"));
    }
}

fn listener_has_its_own_no_auth_user(kind: Kind) {
    let users = "authorization { users: [ { user: page, password: p, permissions: { publish: a } }, \
                 { user: ann, password: p } ] }";
    let (broker, _home) = start(kind, "no_auth_user: page", users);
    let mut client = connect(&broker, "");
    assert_eq!(log_in(&mut client, ""), "");
    client.send_frame(0x82, b"PUB b 0\r\n\r\n");
    client.await_text("-ERR 'Permissions Violation for Publish to \"b\"'\r\n");
    let mut tcp = TcpStream::connect(("127.0.0.1", broker.port)).unwrap();
    assert_eq!(log_in(&mut tcp, ""), REFUSED, "it holds for WebSockets only");
}

fn listener_has_its_own_ping_interval(kind: Kind) {
    let (broker, _home) = start(kind, "ping_interval: \"100ms\"", "");
    let mut client = connect(&broker, "");
    client.send_frame(0x82, b"CONNECT {\"verbose\":false}\r\n");
    for _ in 0..3 {
        client.await_text("PING\r\n");
        client.send_frame(0x82, b"PONG\r\n");
    }
}

fn clients_receive_websocket_connect_urls(kind: Kind) {
    let cluster = |routes: &str| {
        format!("cluster {{ name: c, listen: \"127.0.0.1:-1\", routes: [{routes}] }}")
    };
    let (one, _home) = start(kind, "", &cluster(""));
    let mut client = connect(&one, "");
    client.send_frame(0x82, b"CONNECT {\"verbose\":false,\"protocol\":1}\r\nPING\r\n");
    client.await_text("PONG\r\n");
    let route = format!("\"nats://{}\"", one.address(Listener::Route));
    let (other, _home) = start(kind, "", &cluster(&route));
    let mut urls = [&one, &other]
        .map(|broker| broker.dial(Listener::WebSocket).peer_addr().unwrap().to_string());
    urls.sort();
    let advertised = loop {
        let info = client.await_text("\r\n");
        if let Some((_, rest)) = info.split_once("\"connect_urls\":[") {
            break rest.split(']').next().unwrap().replace('"', "");
        }
    };
    let mut advertised: Vec<_> = advertised.split(',').collect();
    advertised.sort_unstable();
    assert_eq!(advertised, urls);
}

fn the_log_names_the_client_behind_a_proxy(kind: Kind) {
    let (broker, _home) = start(kind, "", USERS);
    // A list of addresses is ignored.
    for address in ["192.0.2.8, 192.0.2.9", "192.0.2.7"] {
        let mut client = connect(&broker, &format!("X-Forwarded-For: {address}\r\n"));
        assert_eq!(log_in(&mut client, ",\"user\":\"x\""), REFUSED);
    }
    broker.await_log("192.0.2.7/127.0.0.1:");
    assert!(!broker.log().contains("192.0.2.8"));
}
