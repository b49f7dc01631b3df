//! The effects of options that no test of a feature covers.

use std::io::Read;
use std::net::TcpListener;
use std::sync::Arc;

use ringmesh_test_support::jwt::Operator;
use ringmesh_test_support::ports::Port;
use ringmesh_test_support::tls::{Authority, secure};
use ringmesh_test_support::websocket::{WebSocket, upgrade};
use ringmesh_test_support::{Broker, Client, Kind, Listener, eventually, on_each_kind};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{CipherSuite, ClientConfig, NamedGroup, RootCertStore};
use serde_json::json;

on_each_kind! {
    trace_verbose_includes_the_system_account
    the_sublist_cache_can_be_disabled
    trusted_keys_replace_the_operator
    the_system_account_can_be_disabled
    tags_and_metadata_identify_the_server
    authorization_timeouts_close_silent_connections
    an_account_has_default_permissions_and_mappings
    tls_options_restrict_the_handshake
    insecure_accepts_an_unknown_authority
    first_info_timeout_closes_a_silent_hub
    websocket_options_apply_to_the_upgrade
    websocket_advertise_overrides_the_connect_url
    a_token_is_accepted_from_a_cookie
    jetstream_block_sets_limits_and_can_be_disabled
    expired_messages_leave_a_delete_marker
    a_deliver_group_shares_the_messages
    a_backup_can_omit_consumers
}

const HTTP: &str = "http: \"127.0.0.1:-1\"";
const JETSTREAM: &str = "jetstream { store_dir: {dir} }";

fn trace_verbose_includes_the_system_account(kind: Kind) {
    let broker = Broker::with_config(kind, "trace_verbose: true");
    broker.await_log("[SUB $SYS.REQ.SERVER.PING.VARZ");
}

#[test]
fn logtime_utc_ignores_the_time_zone() {
    let hour = |is_utc: bool| {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("server.conf");
        std::fs::write(&path, format!("listen: \"127.0.0.1:-1\"\nlogtime_utc: {is_utc}")).unwrap();
        let mut command = Kind::DEFAULT.command();
        let broker = Broker::spawn(Kind::DEFAULT, command.arg("-c").arg(path).env("TZ", "ZZZ-6"));
        broker.await_log("Server is ready");
        let log = broker.log();
        let time = log.lines().last().unwrap().split(' ').nth(2).unwrap();
        time[..2].parse::<u8>().unwrap()
    };
    let (utc, local) = (hour(true), hour(false));
    // An hour may begin between the two starts.
    assert!(matches!((local + 24 - utc) % 24, 6 | 7), "{utc} and {local}");
}

fn the_sublist_cache_can_be_disabled(kind: Kind) {
    for is_disabled in [false, true] {
        let config = format!("{HTTP}\nno_sys_acc: true, disable_sublist_cache: {is_disabled}");
        let broker = Broker::with_config(kind, &config);
        let mut client = broker.client();
        client.subscribe("a.*");
        for subject in ["a.b", "a.c"].repeat(10) {
            client.publish(subject, "");
            client.message();
        }
        assert_eq!(broker.monitor("/subsz")["num_cache"] == 0, is_disabled);
    }
}

/// Covers `http_port` and `https_port`.
#[test]
fn monitoring_ports_start_listeners() {
    let ca = Authority::new();
    let path = ca.path("server.conf");
    for scheme in ["http", "https"] {
        std::fs::write(&path, format!("{scheme}_port: -1\n{}", ca.block(""))).unwrap();
        let broker = Broker::start(Kind::DEFAULT, &["-c", path.to_str().unwrap()]);
        broker.await_log(&format!("Starting {scheme} monitor on"));
    }
}

/// Each shard keeps its share of the limit.
#[test]
fn max_closed_clients_limits_connz() {
    let kind = Kind::Ringmesh { shards: 1 };
    let broker = Broker::with_config(kind, &format!("{HTTP}\nmax_closed_clients: 1"));
    for name in ["first", "second"] {
        drop(broker.client_with(&format!(r#""name":"{name}""#)));
        eventually("only the last client is listed", || {
            let closed = broker.monitor("/connz?state=closed");
            closed["total"] == 1 && closed["connections"][0]["name"] == name
        });
    }
}

/// The peer reads all the time, but too slowly to finish a batch within the deadline.
#[test]
fn write_timeout_close_closes_a_slow_reader() {
    const LIMIT: &str = "write_deadline: \"500ms\", write_timeout: close";
    for (top_level, inside) in [(LIMIT, ""), ("", LIMIT)] {
        let leafnodes = format!("leafnodes {{ listen: {{leaf}}, compression: off\n{inside} }}");
        let broker = Broker::new(&format!("{top_level}\n{leafnodes}"));
        let mut reader = if inside.is_empty() { broker.client() } else { broker.leaf("") };
        reader.exchange(if inside.is_empty() { "SUB a 1" } else { "LS+ a" });
        let mut publisher = broker.client();
        std::thread::spawn(move || {
            let message = format!("PUB a 1000000\r\n{}\r\n", "x".repeat(1_000_000));
            // Less than `max_pending`, which would close the reader before the deadline.
            let _ = (0..40).try_for_each(|_| publisher.try_send(&message));
        });
        eventually("a slow consumer", || {
            let _ = reader.socket().read(&mut [0; 4096]);
            broker.log().contains("WriteDeadline of 500ms exceeded")
        });
    }
}

fn trusted_keys_replace_the_operator(kind: Kind) {
    let tree = Operator::new();
    let config = tree.config(&[(&tree.account, tree.usual_account(&json!({})))]);
    let operator = config.lines().find(|line| line.starts_with("operator:")).unwrap();
    let keys = format!("trusted_keys: [{}]", tree.operator.public_key());
    let broker = Broker::with_config(kind, &config.replace(operator, &keys));
    let user = tree.user_jwt(&tree.account, &json!({}), &json!({}));
    assert!(broker.connect(Listener::Client).jwt_handshake(&user, &tree.user).is_ok());
    assert!(broker.connect(Listener::Client).handshake("").is_err());
}

fn the_system_account_can_be_disabled(kind: Kind) {
    for is_disabled in [false, true] {
        let broker = Broker::with_config(kind, &format!("no_system_account: {is_disabled}"));
        let response = broker.client().request("$SYS.REQ.USER.INFO", "");
        assert_eq!(response.is_no_responders(), is_disabled);
    }
}

fn tags_and_metadata_identify_the_server(kind: Kind) {
    let config = "server_tags: [eu], server_metadata { rack: r7 }, system_account: SYS\n\
        accounts { SYS { users: [{user: sys, password: p}] } }";
    let broker = Broker::with_config(kind, config);
    let response = broker.login("sys", "p").request("$SYS.REQ.SERVER.PING", r#"{"tags":["eu"]}"#);
    let server = &response.json()["server"];
    assert_eq!((&server["tags"], &server["metadata"]["rack"]), (&json!(["eu"]), &json!("r7")));
}

fn authorization_timeouts_close_silent_connections(kind: Kind) {
    const SHORT: &str = "authorization { user: a, password: p, timeout: 0.05 }";
    const LONG: &str = "authorization { user: a, password: p, timeout: 3600 }";
    let broker = Broker::with_config(kind, SHORT);
    broker.connect(Listener::Client).await_text("Authentication Timeout");
    let config = format!(
        "{LONG}\nleafnodes {{ listen: {{leaf}}, compression: off, {SHORT} }}\n\
         websocket {{ listen: {{websocket}}, no_tls: true, {SHORT} }}"
    );
    let broker = Broker::with_config(kind, &config);
    broker.connect(Listener::Leaf).await_text("Authentication Timeout");
    WebSocket::connect(broker.dial(Listener::WebSocket), "").await_text("Authentication Timeout");
}

/// Shows that configured timeouts replace the defaults, without measuring time: the connections
/// with long timeouts are still open when one with the longest default has timed out.
#[test]
fn long_timeouts_outlast_the_defaults() {
    const LOGIN: &str = "authorization { user: a, password: p, timeout: 3600 }";
    let hub = TcpListener::bind("127.0.0.1:0").unwrap();
    let remote = url(&hub.local_addr().unwrap().to_string());
    let clients = Broker::new(&format!("{LOGIN}\n{}", websocket("handshake_timeout: \"1h\"")));
    let others = Broker::new(&format!(
        "{}\nleafnodes {{ listen: {{leaf}}, compression: off, {LOGIN}\n\
         remotes: [{{ {remote}, first_info_timeout: \"1h\" }}] }}",
        websocket(&format!("handshake_timeout: \"1h\", {LOGIN}"))
    ));
    let mut upgraded = others.dial(Listener::WebSocket);
    upgrade(&mut upgraded, "GET", "");
    let silent = [
        ("authorization.timeout", clients.dial(Listener::Client)),
        ("websocket.handshake_timeout", clients.dial(Listener::WebSocket)),
        ("websocket.authorization.timeout", upgraded),
        ("leafnodes.authorization.timeout", others.dial(Listener::Leaf)),
        ("first_info_timeout", hub.accept().unwrap().0),
    ];
    let clock = Broker::new(&websocket(""));
    Client::new(clock.dial(Listener::WebSocket)).read_to_end();
    for (option, mut socket) in silent {
        socket.set_nonblocking(true).unwrap();
        let end = socket.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        assert_eq!(end, Err(std::io::ErrorKind::WouldBlock), "{option}");
    }
}

fn an_account_has_default_permissions_and_mappings(kind: Kind) {
    let config = "cluster { name: C, listen: {route} }\naccounts { A {\n\
        users: [{user: a, password: p}], default_permissions { publish { deny: secret } }\n\
        mappings { a: [{dest: here, weight: 100, cluster: C}, {dest: other, weight: 100}] } } }";
    let broker = Broker::with_config(kind, config);
    let mut client = broker.login("a", "p");
    client.subscribe("*");
    client.publish("a", "");
    assert_eq!(client.message().subject, "here");
    client.publish("secret", "");
    assert!(client.errors().concat().contains("Permissions Violation"));
}

fn tls_options_restrict_the_handshake(kind: Kind) {
    let ca = Authority::new();
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca.path("ca.pem")).unwrap()).unwrap();
    let builder =
        ClientConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into());
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS12]).unwrap();
    let client = Arc::new(builder.with_root_certificates(roots).with_no_client_auth());
    let negotiate = |options: &str| {
        let [cert, key] = ["server.pem", "server.key"].map(|name| ca.path(name));
        let certs = format!("certs: [{{ cert_file: {cert:?}, key_file: {key:?} }}]");
        let config = format!("tls {{ {certs}, handshake_first: true, timeout: 60\n{options} }}");
        let broker = Broker::with_config(kind, &config);
        let mut stream = secure(broker.dial(Listener::Client), &client);
        stream.conn.complete_io(&mut stream.sock).ok()?;
        let group = stream.conn.negotiated_key_exchange_group()?.name();
        Some((stream.conn.negotiated_cipher_suite()?.suite(), group))
    };
    let options = "cipher_suites: [TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256]\n\
        curve_preferences: [CurveP256]";
    let suite = CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256;
    assert_eq!(negotiate(options), Some((suite, NamedGroup::secp256r1)));
    assert_eq!(negotiate("min_version: \"1.3\""), None);
}

/// A leaf node that retries quickly. `remote` holds the keys of its remote.
fn leaf_config(remote: &str) -> String {
    format!("leafnodes {{ reconnect: \"10ms\", remotes: [{{ {remote} }}] }}")
}

/// A hub whose leaf nodes redial as soon as it is killed. With sessions, they would first wait 30 s
/// for it to come back.
fn hub_without_sessions(inside: &str) -> Broker {
    Broker::new(&format!("resume: false\nleafnodes {{ listen: {{leaf}}\n{inside} }}"))
}

fn url(address: &str) -> String {
    format!("url: \"nats://{address}\"")
}

fn insecure_accepts_an_unknown_authority(kind: Kind) {
    let ca = Authority::new();
    let hub = Broker::new(&format!("{HTTP}\nleafnodes {{ listen: {{leaf}}\n{} }}", ca.block("")));
    let remote = format!("{}, tls {{ insecure: true }}", url(&hub.address(Listener::Leaf)));
    let _leaf = Broker::with_config(kind, &format!("leafnodes {{ remotes: [{{ {remote} }}] }}"));
    eventually("a leaf node", || hub.monitor("/leafz")["leafnodes"] == 1);
}

fn first_info_timeout_closes_a_silent_hub(kind: Kind) {
    let hub = TcpListener::bind("127.0.0.1:0").unwrap();
    let remote = url(&hub.local_addr().unwrap().to_string());
    let config = format!("leafnodes {{ remotes: [{{ {remote}, first_info_timeout: \"50ms\" }}] }}");
    let _leaf = Broker::with_config(kind, &config);
    Client::new(hub.accept().unwrap().0).read_to_end();
}

#[test]
fn failed_dials_are_reported_at_intervals() {
    let mut hub = hub_without_sessions("");
    let config = leaf_config(&url(&hub.address(Listener::Leaf)));
    let reconnecting = Broker::new(&format!("reconnect_error_reports: 3\n{config}"));
    reconnecting.await_log("JetStream using domains");
    hub.kill();
    // The listener of the killed hub may still accept connections.
    let closed = Port::reserve();
    let config = leaf_config(&url(&closed.address()));
    let connecting = Broker::new(&format!("connect_error_reports: 3\n{config}"));
    for leaf in [reconnecting, connecting] {
        leaf.await_log("(attempt 3)");
        assert!(!leaf.log().contains("(attempt 2)"), "{}", leaf.log());
    }
}

#[test]
fn no_randomize_dials_urls_in_order() {
    let ports: Vec<_> = (0..6).map(|_| Port::reserve()).collect();
    let urls: Vec<_> = ports.iter().map(|port| format!("nats://{}", port.address())).collect();
    let config = leaf_config(&format!("urls: {urls:?}, no_randomize: true"));
    let leaf = Broker::new(&format!("connect_error_reports: 1\n{config}"));
    for (attempt, port) in (1..).zip(&ports) {
        leaf.await_log(&format!("{:?} (attempt {attempt})", port.address()));
    }
}

#[test]
fn leaf_nodes_dial_advertised_addresses_unless_disabled() {
    let port = Port::reserve();
    let advertised = port.address();
    for (of_hub, of_remote, is_dialled) in [
        ("", "", true),
        ("no_advertise: true", "", false),
        ("", "ignore_discovered_servers: true", false),
    ] {
        let mut hub = hub_without_sessions(&format!("advertise: {advertised:?}\n{of_hub}"));
        let remote = format!("{}\n{of_remote}", url(&hub.address(Listener::Leaf)));
        let leaf = Broker::new(&leaf_config(&remote));
        leaf.await_log("JetStream using domains");
        hub.kill();
        leaf.await_log("(attempt 3)");
        assert_eq!(leaf.log().contains(&advertised), is_dialled, "{}", leaf.log());
    }
}

fn websocket(inside: &str) -> String {
    format!("websocket {{ listen: {{websocket}}, no_tls: true\n{inside} }}")
}

fn websocket_options_apply_to_the_upgrade(kind: Kind) {
    let broker = Broker::with_config(kind, &websocket("same_origin: true, headers { X-Rack: r7 }"));
    let response = |lines| upgrade(&mut broker.dial(Listener::WebSocket), "GET", lines);
    assert!(response("").contains("X-Rack: r7\r\n"));
    assert!(response("Origin: http://example.org\r\n").starts_with("HTTP/1.1 403"));

    let broker = Broker::with_config(kind, &websocket("handshake_timeout: \"50ms\""));
    Client::new(broker.dial(Listener::WebSocket)).read_to_end();
}

fn websocket_advertise_overrides_the_connect_url(kind: Kind) {
    let node = |inside: &str, routes: &str| {
        let cluster = format!("cluster {{ name: C, listen: {{route}}, routes: [{routes}] }}");
        Broker::with_config(kind, &format!("{cluster}\n{}", websocket(inside)))
    };
    let first = node("advertise: \"example.org:443\"", "");
    let second = node("", &format!("\"nats://{}\"", first.address(Listener::Route)));
    eventually("the advertised address", || {
        let info = WebSocket::connect(second.dial(Listener::WebSocket), "").await_text("\r\n");
        info.contains("example.org:443")
    });
}

fn a_token_is_accepted_from_a_cookie(kind: Kind) {
    const TOKEN: &str = "authorization { token: secret, timeout: 60 }";
    for (top_level, inside) in [(TOKEN, ""), ("", TOKEN)] {
        let listener = websocket(&format!("token_cookie: t\n{inside}"));
        let broker = Broker::with_config(kind, &format!("{top_level}\n{listener}"));
        for (token, response) in [("secret", "PONG"), ("wrong", "Authorization Violation")] {
            let cookie = format!("Cookie: t={token}\r\n");
            let mut client = WebSocket::connect(broker.dial(Listener::WebSocket), &cookie);
            client.send_frame(0x82, b"CONNECT {\"verbose\":false}\r\nPING\r\n");
            client.await_text(response);
        }
    }
}

fn jetstream_block_sets_limits_and_can_be_disabled(kind: Kind) {
    let config = "jetstream { store_dir: {dir}, max_memory_store: 1MB, max_file_store: 2MB }";
    let broker = Broker::with_config(kind, config);
    let mut client = broker.client();
    for (storage, megabytes, fits) in [("memory", 2, false), ("file", 3, false), ("file", 2, true)]
    {
        let stream = json!({"name": "S", "storage": storage, "max_bytes": megabytes << 20});
        assert_eq!(client.js("STREAM.CREATE.S", stream)["error"].is_null(), fits, "{storage}");
    }
    let broker = Broker::with_config(kind, "jetstream { store_dir: {dir}, enabled: false }");
    let response = broker.client().request("$JS.API.STREAM.CREATE.S", r#"{"name":"S"}"#);
    assert!(!response.text().contains("did_create"));
}

fn expired_messages_leave_a_delete_marker(kind: Kind) {
    let broker = Broker::with_config(kind, JETSTREAM);
    let mut client = broker.client();
    let stream = json!({
        "name": "S", "max_age": 1_000_000_000, "allow_msg_ttl": true,
        "subject_delete_marker_ttl": 3_600_000_000_000_u64,
    });
    client.js_ok("STREAM.CREATE.S", stream);
    let sid = client.subscribe("out");
    let consumer = json!({"deliver_subject": "out", "opt_start_seq": 2, "deliver_policy": "by_start_sequence"});
    client.js_ok("CONSUMER.CREATE.S", json!({"stream_name": "S", "config": consumer}));
    client.publish("S", "expires");
    let marker = std::iter::repeat_with(|| client.message_of(sid))
        .find(|message| message.payload.is_empty());
    assert_eq!(marker.unwrap().header("Nats-Marker-Reason"), Some("MaxAge"));
}

fn a_deliver_group_shares_the_messages(kind: Kind) {
    let broker = Broker::with_config(kind, JETSTREAM);
    let (mut client, mut workers) = (broker.client(), broker.client());
    client.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    workers.queue_subscribe("out", "group");
    workers.queue_subscribe("out", "group");
    workers.flush();
    let consumer = json!({"durable_name": "C", "deliver_subject": "out", "deliver_group": "group"});
    client.js_ok("CONSUMER.CREATE.S.C", json!({"stream_name": "S", "config": consumer}));
    for payload in ["1", "2", "3"] {
        client.request("S", payload);
        assert_eq!(workers.message().text(), payload);
    }
}

fn a_backup_can_omit_consumers(kind: Kind) {
    let broker = Broker::with_config(kind, JETSTREAM);
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    client
        .js_ok("CONSUMER.CREATE.S.C", json!({"stream_name": "S", "config": {"durable_name": "C"}}));
    client.request("S", "stored");
    let sid = client.subscribe("backup");
    let request = json!({"deliver_subject": "backup", "no_consumers": true});
    let backup = client.js_ok("STREAM.SNAPSHOT.S", request);
    let mut chunks = Vec::new();
    while chunks.last().is_none_or(|chunk: &Vec<u8>| !chunk.is_empty()) {
        let chunk = client.message_of(sid);
        if let Some(reply) = &chunk.reply {
            client.publish(reply, "");
        }
        chunks.push(chunk.payload);
    }
    client.js_ok("STREAM.DELETE.S", "");
    let request = json!({"config": backup["config"], "state": backup["state"]});
    let restore = client.js_ok("STREAM.RESTORE.S", request);
    let sid = client.subscribe("restored");
    for chunk in chunks {
        client.publish_with_reply(restore["deliver_subject"].as_str().unwrap(), "restored", chunk);
        client.message_of(sid);
    }
    let state = &client.js_ok("STREAM.INFO.S", "")["state"];
    assert_eq!((&state["messages"], &state["consumer_count"]), (&json!(1), &json!(0)));
}
