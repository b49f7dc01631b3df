//! A peer that publishes and closes without waiting for a response loses nothing, whichever
//! listener it uses and whatever its input has to wait for.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;

use ringmesh_test_support::client::{Transport, encode_pub};
use ringmesh_test_support::tls::{Authority, secure};
use ringmesh_test_support::websocket::{WebSocket, frame};
use ringmesh_test_support::{Broker, Kind, Listener, OnPanic, credentials, mqtt, relay};
use rustls::ClientConfig;

use crate::auth::callout;
use crate::ocsp::Pki;

/// The messages of each connection: a few more than `RATE_LIMIT` lets through at once.
const MESSAGES: usize = 105;
const RATE_LIMIT: &str = "password: hashed, rate_limit { msgs: 100 }";
const PASSWORD: &str = "password: hashed";

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Nats,
    Mqtt,
    Leaf,
}

#[derive(Clone, Copy, Debug)]
enum End {
    /// The peer shuts down its output, and reads until the server closes.
    HalfClose,
    /// The peer sends TLS's `close_notify`, and waits for the server to close. Without TLS, it
    /// closes its socket.
    Orderly,
    Reset,
}

/// Each protocol, with its own listener or tunnelled through WebSocket at a path.
const ENTRANCES: [(Protocol, Listener, &str); 6] = [
    (Protocol::Nats, Listener::Client, ""),
    (Protocol::Mqtt, Listener::Mqtt, ""),
    (Protocol::Leaf, Listener::Leaf, ""),
    (Protocol::Nats, Listener::WebSocket, "/"),
    (Protocol::Mqtt, Listener::WebSocket, "/mqtt"),
    (Protocol::Leaf, Listener::WebSocket, "/leafnode"),
];

#[test]
fn input_waits_for_a_handshake_worker() {
    let ca = Authority::new();
    for kind in [Kind::DEFAULT, Kind::CONTAINER] {
        check(&start(kind, &ca.block("timeout: 50"), PASSWORD, ""), Some(&ca.client(None)));
    }
}

#[test]
fn input_waits_for_a_password_hash() {
    let user = format!("password: {:?}", callout::HASH);
    check(&start(Kind::DEFAULT, "", &user, ""), None);
    let ca = Authority::new();
    check(&start(Kind::CONTAINER, &ca.block("timeout: 50"), &user, ""), Some(&ca.client(None)));
}

#[test]
fn input_waits_for_a_callout() {
    let ca = Authority::new();
    for (kind, tls) in [(Kind::CONTAINER, None), (Kind::DEFAULT, Some(ca.client(None)))] {
        let block = if tls.is_some() { ca.block("timeout: 50") } else { String::new() };
        let broker = start(kind, &block, PASSWORD, &callout::block());
        let _service = callout::admit_everyone(&broker);
        check(&broker, tls.as_ref());
    }
}

#[test]
fn input_waits_for_a_revocation_check() {
    let Some(pki) = Pki::new() else { return };
    check(&start(Kind::DEFAULT, &pki.block(""), PASSWORD, ""), Some(&pki.ca.client(Some("good"))));
}

#[test]
fn input_waits_for_the_end_of_a_pause() {
    check(&start(Kind::CONTAINER, "", RATE_LIMIT, ""), None);
    let ca = Authority::new();
    check(&start(Kind::DEFAULT, &ca.block("timeout: 50"), RATE_LIMIT, ""), Some(&ca.client(None)));
}

/// Each connection would otherwise take over the session from one that has yet to publish.
#[test]
fn mqtt_connections_with_one_client_id_take_turns() {
    let broker = start(Kind::DEFAULT, "", PASSWORD, "");
    let mut subscriber = broker.login("reader", "reader");
    subscriber.subscribe("readings");
    subscriber.flush();
    // The first connection of an account creates its streams.
    let options = mqtt::Options { login: Some(("app", "hashed")), ..mqtt::Options::new("first") };
    mqtt::Client::connect(&broker, &options).disconnect();
    let input = input(Protocol::Mqtt, "sensor");
    for _ in 0..10 {
        visit(broker.dial(Listener::Mqtt), (Listener::Mqtt, ""), None, &input, End::Orderly);
    }
    subscriber.messages(10 * MESSAGES);
}

/// Starts a server with every listener, and the user `app` with the settings in `user`.
fn start(kind: Kind, tls: &str, user: &str, authorization: &str) -> Broker {
    let (of_clients, of_websocket) = match tls {
        "" => (String::new(), "no_tls: true"),
        tls => (format!("{tls}allow_non_tls: true"), tls),
    };
    let config = format!(
        "server_name: s\njetstream {{ store_dir: {{dir}} }}\n{of_clients}
         ocsp_cache {{ type: local, local_store: {{dir}} }}
         websocket {{ listen: {{websocket}}\n{of_websocket} }}
         mqtt {{ listen: {{mqtt}}\n{tls} }}
         leafnodes {{ listen: {{leaf}}, compression: off\n{tls} }}
         authorization {{ timeout: 50\n{authorization} }}
         accounts {{
           AUTH {{ users: [{{ user: auth, password: auth }}] }}
           APP {{
             jetstream: enabled
             users: [{{ user: app, {user} }}, {{ user: reader, password: reader }}]
           }}
         }}"
    );
    Broker::with_config(kind, &config)
}

fn check(broker: &Broker, tls: Option<&Arc<ClientConfig>>) {
    let mut subscriber = broker.login("reader", "reader");
    subscriber.subscribe("readings");
    subscriber.flush();
    let mut number = 0;
    for (protocol, listener, path) in ENTRANCES {
        for end in [End::HalfClose, End::Orderly, End::Reset] {
            let is_secure = tls.is_some();
            let _case =
                OnPanic(|| format!("{protocol:?} on {listener:?}, TLS: {is_secure}, {end:?}"));
            number += 1;
            let name = format!("sensor{number}");
            visit(broker.dial(listener), (listener, path), tls, &input(protocol, &name), end);
            assert!(subscriber.messages(MESSAGES).iter().all(|message| message.text() == name));
        }
    }
}

/// A login and the messages, whose payload is `name`.
fn input(protocol: Protocol, name: &str) -> Vec<u8> {
    let connect = |fields: &str| {
        format!("CONNECT {{{fields},{}}}\r\n", credentials("app", "hashed")).into_bytes()
    };
    let (login, message) = match protocol {
        Protocol::Nats => {
            (connect("\"verbose\":false"), encode_pub("readings", "", name.as_bytes()))
        }
        Protocol::Leaf => (
            connect(&format!("\"name\":{name:?}")),
            format!("LMSG readings {}\r\n{name}\r\n", name.len()).into_bytes(),
        ),
        Protocol::Mqtt => (
            mqtt::Options { login: Some(("app", "hashed")), ..mqtt::Options::new(name) }.packet(),
            mqtt::packet(0x30, &[&mqtt::text("readings"), name.as_bytes()].concat()),
        ),
    };
    [login, message.repeat(MESSAGES)].concat()
}

/// Sends `input` as early as the transport allows, and ends the connection.
fn visit(
    mut socket: TcpStream,
    (listener, path): (Listener, &str),
    tls: Option<&Arc<ClientConfig>>,
    input: &[u8],
    end: End,
) {
    socket.set_nodelay(true).unwrap();
    if matches!(listener, Listener::Client | Listener::Leaf) {
        let mut byte = [0];
        while byte != *b"\n" {
            socket.read_exact(&mut byte).unwrap();
        }
    }
    let is_framed = listener == Listener::WebSocket;
    let input = if is_framed { &frame(0x82, input) } else { input };
    if let Some(tls) = tls {
        let mut stream = secure(socket, tls);
        if is_framed {
            stream = WebSocket::connect_at(stream, path, "").stream;
        }
        // Data that is written during the handshake is sent with its last message.
        stream.conn.writer().write_all(input).unwrap();
        stream.flush().unwrap();
        if matches!(end, End::Orderly) {
            stream.conn.send_close_notify();
            stream.flush().unwrap();
            return await_close(stream.socket());
        }
        socket = stream.sock;
    } else {
        if is_framed {
            socket = WebSocket::connect_at(socket, path, "").stream;
        }
        socket.write_all(input).unwrap();
    }
    match end {
        End::HalfClose => {
            socket.shutdown(Shutdown::Write).unwrap();
            await_close(&socket);
        }
        End::Orderly => drop(socket),
        End::Reset => relay::reset(&socket),
    }
}

fn await_close(mut socket: &TcpStream) {
    std::io::copy(&mut socket, &mut std::io::sink()).expect("the server closes in order");
}
