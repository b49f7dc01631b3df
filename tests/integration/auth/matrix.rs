//! The authentication matrix: every method and first operation, on each client transport and the
//! route listener. Responses must match nats-server.

use std::fmt::Write as _;
use std::sync::Arc;

use data_encoding::{BASE64, BASE64URL_NOPAD};
use nkeys::{KeyPair, KeyPairType};
use rcgen::SanType;
use rustls::ClientConfig;

use ringmesh_test_support::tls::Authority;
use ringmesh_test_support::{Broker, Kind};
use ringmesh_test_support::{Client, Listener};

/// The minimum size of the matrix; each cell is one connection.
const CELLS_MIN: usize = 5000;

/// An authentication configuration.
#[derive(Clone)]
struct Case {
    name: &'static str,
    config: String,
    /// Options of the `tls` block.
    tls: &'static str,
    /// Options of the `websocket` block; with `None` the case also runs without TLS and WebSocket.
    websocket: Option<&'static str>,
}

/// WebSocket TLS that maps certificates to users.
const MAPPED: &str = "MAPPED";

fn key(number: u8) -> KeyPair {
    KeyPair::new_from_raw(KeyPairType::User, [number; 32]).unwrap()
}

/// A low-cost bcrypt hash of `p`.
const P_HASH: &str = "$2b$04$abcdefghijklmnopqrstuudMegMbPN37MbpdEfAtP66w1z0RBCtLG";

/// Password users, with connection type restrictions.
const NAMED: &str = "{user: u, password: p}, {user: w, password: p, allowed_connection_types: WEBSOCKET}, \
                     {user: s, password: p, allowed_connection_types: [standard, MQTT]}, {user: e}";

/// NKey users.
fn keys() -> String {
    let [own, socket] = [1, 2].map(|number| key(number).public_key());
    format!("{{nkey: {own}}}, {{nkey: {socket}, connection_types: [WEBSOCKET]}}")
}

fn list(users: &str) -> String {
    format!("authorization {{ users: [ {users} ] }}\n")
}

/// All users, with `user` as the `no_auth_user`.
fn open(user: &str) -> String {
    format!("{}no_auth_user: {user}\n", both())
}

fn both() -> String {
    list(&format!("{NAMED}, {}", keys()))
}

fn only_system() -> String {
    format!("accounts {{ \"$SYS\" {{ users: [ {NAMED} ] }} }}\n")
}

/// Configurations that apply to every transport.
fn cases() -> Vec<Case> {
    let [own, socket] = [1, 2].map(|number| key(number).public_key());
    let over_tcp = [
        ("nothing", String::new()),
        ("a token", "authorization { token: t }\n".to_owned()),
        ("a hashed token", format!("authorization {{ token: \"{P_HASH}\" }}\n")),
        ("one user", "authorization { user: u, password: p }\n".to_owned()),
        ("users", list(NAMED)),
        ("hashed users", list(&format!("{{user: u, password: \"{P_HASH}\"}}"))),
        ("keys", list(&keys())),
        ("users and keys", both()),
        ("open for a user", open("u")),
        ("open for a user of another kind of connection", open("w")),
        ("open for a user of this kind of connection", open("s")),
        ("open for a key", open(&own)),
        ("open for a key of another kind of connection", open(&socket)),
        ("open for a user, no keys", format!("{}no_auth_user: u\n", list(NAMED))),
        (
            "open for a hashed user",
            format!("{}no_auth_user: u\n", list(&format!("{{user: u, password: \"{P_HASH}\"}}"))),
        ),
        (
            "open for a user of an account",
            format!("accounts {{ A {{ users: [ {NAMED}, {} ] }} }}\nno_auth_user: u\n", keys()),
        ),
        ("only the system account", only_system()),
    ];
    let over_tcp =
        over_tcp.into_iter().map(|(name, config)| Case { name, config, tls: "", websocket: None });
    over_tcp.chain(transport_cases()).collect()
}

/// Transport-specific configurations.
fn transport_cases() -> impl Iterator<Item = Case> {
    let own = key(1).public_key();
    let by_certificate = "verify_and_map: true";
    let cases = [
        ("certificates by TLS", both(), by_certificate, ""),
        ("certificates by WebSocket", both(), "", MAPPED),
        ("certificates everywhere", both(), by_certificate, MAPPED),
        ("certificates, open for a user", open("u"), by_certificate, ""),
        ("certificates, open for a user without a password", open("e"), by_certificate, ""),
        ("certificates, open for a key", open(&own), by_certificate, ""),
        ("certificates by WebSocket, open for a user", open("u"), "", MAPPED),
        ("certificates and keys", list(&keys()), by_certificate, MAPPED),
        (
            "certificates and one user",
            "authorization { user: u, password: p }\n".to_owned(),
            by_certificate,
            "",
        ),
        ("a token by WebSocket", String::new(), "", "authorization { token: t }"),
        ("a user by WebSocket", String::new(), "", "authorization { user: u, password: p }"),
        (
            "a user by WebSocket, else a token",
            "authorization { token: t }\n".to_owned(),
            "",
            "authorization { user: u, password: p }",
        ),
        ("open for a user by WebSocket", both(), "", "no_auth_user: w"),
        ("open for another user by WebSocket", open("s"), "", "no_auth_user: u"),
        ("open by WebSocket for a user of other connections", open("u"), "", "no_auth_user: s"),
        ("only the system account, open by WebSocket", only_system(), "", "no_auth_user: u"),
    ];
    let cases = cases.into_iter();
    cases.map(|(name, config, tls, own)| Case { name, config, tls, websocket: Some(own) })
}

/// First messages; a CONNECT may sign the nonce.
fn messages(nonce: &str) -> Vec<(String, String)> {
    let [own, socket, unknown] = [1, 2, 3].map(key);
    let sign = |key: &KeyPair| key.sign(nonce.as_bytes()).unwrap();
    let by_key = |name: &KeyPair, signature: &str| {
        format!("\"nkey\":\"{}\",\"sig\":\"{signature}\"", name.public_key())
    };
    let right = BASE64URL_NOPAD.encode(&sign(&own));
    let decoded = BASE64URL_NOPAD.decode(nonce.as_bytes()).unwrap_or_default();
    let of_bytes = BASE64URL_NOPAD.encode(&own.sign(&decoded).unwrap());
    let connects = [
        ("no credentials", String::new()),
        ("empty ones", "\"user\":\"\",\"pass\":\"\",\"auth_token\":\"\",\"nkey\":\"\"".to_owned()),
        ("a user", "\"user\":\"u\",\"pass\":\"p\"".to_owned()),
        ("a wrong password", "\"user\":\"u\",\"pass\":\"q\"".to_owned()),
        ("no password", "\"user\":\"u\"".to_owned()),
        ("only a password", "\"pass\":\"p\"".to_owned()),
        ("an unknown user", "\"user\":\"x\",\"pass\":\"p\"".to_owned()),
        ("a user without a password", "\"user\":\"e\"".to_owned()),
        ("a user of WebSocket", "\"user\":\"w\",\"pass\":\"p\"".to_owned()),
        ("a user of standard connections", "\"user\":\"s\",\"pass\":\"p\"".to_owned()),
        ("a token", "\"auth_token\":\"t\"".to_owned()),
        ("a token that is hashed", "\"auth_token\":\"p\"".to_owned()),
        ("a user and a token", "\"user\":\"u\",\"pass\":\"p\",\"auth_token\":\"t\"".to_owned()),
        ("a key", by_key(&own, &right)),
        ("a key, other alphabet", by_key(&own, &BASE64.encode(&sign(&own)))),
        ("a key, decoded nonce", by_key(&own, &of_bytes)),
        ("a key, foreign signature", by_key(&own, &BASE64URL_NOPAD.encode(&sign(&unknown)))),
        ("a key, short signature", by_key(&own, "AAAA")),
        ("a key, no base64", by_key(&own, "%%%")),
        ("a key, no signature", format!("\"nkey\":\"{}\"", own.public_key())),
        ("an unknown key", by_key(&unknown, &BASE64URL_NOPAD.encode(&sign(&unknown)))),
        ("a key of WebSocket", by_key(&socket, &BASE64URL_NOPAD.encode(&sign(&socket)))),
        ("an unknown key and a user", "\"nkey\":\"x\",\"user\":\"u\",\"pass\":\"p\"".to_owned()),
        ("only a signature", format!("\"sig\":\"{right}\"")),
        ("a key as a user", format!("\"user\":\"{}\"", own.public_key())),
        ("a JWT", "\"jwt\":\"eyJ\"".to_owned()),
        ("the routes' user", "\"user\":\"r\",\"pass\":\"rp\"".to_owned()),
        ("a text for a truth value", "\"pedantic\":\"yes\"".to_owned()),
        ("a number for a user", "\"user\":5".to_owned()),
    ];
    let mut all: Vec<(String, String)> = connects
        .iter()
        .map(|(name, fields)| {
            let comma = if fields.is_empty() { "" } else { "," };
            ((*name).to_owned(), format!("CONNECT {{\"verbose\":false{comma}{fields}}}"))
        })
        .collect();
    let twice = |first: &str, second: &str| format!("CONNECT {{{first}}}\nCONNECT {{{second}}}");
    let user = "\"verbose\":false,\"user\":\"u\",\"pass\":\"p\"";
    for (name, line) in [
        ("PING", "PING".to_owned()),
        ("SUB", "SUB a 1".to_owned()),
        ("PUB", "PUB a 0\n".to_owned()),
        ("PONG", "PONG".to_owned()),
        ("INFO", "INFO {}".to_owned()),
        ("+OK", "+OK".to_owned()),
        ("broken JSON", "CONNECT {".to_owned()),
        ("CONNECT alone", "CONNECT".to_owned()),
        ("CONNECT null", "CONNECT null".to_owned()),
        ("CONNECT with a list", "CONNECT []".to_owned()),
        ("the same user twice", twice(user, user)),
        ("a user, then another password", twice(user, "\"pass\":\"q\"")),
        ("HTTP", "GET / HTTP/1.1\nHost: x\n".to_owned()),
        ("a line of routes", "RS+ $G a".to_owned()),
        ("noise", "\u{1}\u{2}\u{3}".to_owned()),
    ] {
        all.push((name.to_owned(), line));
    }
    all
}

impl Case {
    /// One response per cell.
    fn responses(&self, kind: Kind, trust: &Trust) -> Vec<String> {
        let cluster = "cluster { name: c, listen: \"127.0.0.1:-1\", \
                       authorization { user: r, password: rp } }\n";
        let mut responses = Vec::new();
        if self.websocket.is_none() {
            let config = format!("{}{cluster}", self.config);
            probe_all(kind, &config, &[Endpoint::Clients, Endpoint::Routes], trust, &mut responses);
        }
        let websocket = match self.websocket.unwrap_or_default() {
            MAPPED => trust.ca.block("timeout: 30\nverify_and_map: true"),
            lines => format!("no_tls: true\n{lines}"),
        };
        let config = format!(
            "{}allow_non_tls: true\n{}websocket {{ listen: \"127.0.0.1:-1\"\n{websocket}\n}}\n",
            self.config,
            trust.ca.block(&format!("timeout: 30\n{}", self.tls))
        );
        let endpoints = [Endpoint::Clients, Endpoint::Tls, Endpoint::WebSockets];
        probe_all(kind, &config, &endpoints, trust, &mut responses);
        responses
    }
}

/// The client certificate and the trusted CA.
struct Trust {
    ca: Authority,
    client: Arc<ClientConfig>,
}

impl Trust {
    /// The certificate maps to two users; the first is restricted to WebSocket.
    fn new() -> Self {
        let ca = Authority::new();
        let names = ["w", "e"].map(|name| SanType::DnsName(name.try_into().unwrap()));
        ca.sign("client", names.into());
        let client = ca.client(Some("client"));
        Self { ca, client }
    }
}

/// Opens one connection per first operation and endpoint.
fn probe_all(
    kind: Kind,
    config: &str,
    endpoints: &[Endpoint],
    trust: &Trust,
    responses: &mut Vec<String>,
) {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), config).unwrap();
    let broker = Broker::start(kind, &["-c".as_ref(), file.path().as_os_str()]);
    for endpoint in endpoints {
        for at in 0..messages("").len() {
            let mut client = endpoint.connect(&broker, &trust.client);
            let info = client.info.to_string();
            let nonce = info.split("\"nonce\":\"").nth(1).and_then(|rest| rest.split('"').next());
            let (name, message) = messages(nonce.unwrap_or_default()).swap_remove(at);
            let mut response = format!("{endpoint:?}, {name}: ");
            if *endpoint != Endpoint::Routes {
                write!(response, "nonce {}, ", nonce.is_some()).unwrap();
                for key in ["auth_required", "tls_required", "tls_available", "tls_verify"] {
                    if info.contains(&format!("\"{key}\":true")) {
                        write!(response, "{key}, ").unwrap();
                    }
                }
            }
            response.push_str(&client.first_response(&message));
            if *endpoint == Endpoint::WebSockets {
                // nats-server sometimes closes before it sends the error.
                response =
                    response.replace("-ERR 'Unknown Protocol Operation' <closed>", "<closed>");
            }
            responses.push(response);
        }
    }
}

#[test]
#[ignore = "slow"]
fn authentication_outcomes_match_nats_server() {
    let (mut cells, mut wrong) = (0, Vec::new());
    let trust = Arc::new(Trust::new());
    for case in cases() {
        let ours = std::thread::spawn({
            let (case, trust) = (case.clone(), Arc::clone(&trust));
            move || case.responses(Kind::Ringmesh { shards: 1 }, &trust)
        });
        let reference = case.responses(Kind::NatsServer, &trust);
        let ours = ours.join().unwrap();
        cells += reference.len();
        for (reference, ours) in
            reference.iter().zip(&ours).filter(|(reference, ours)| reference != ours)
        {
            wrong.push(format!("{}\n  nats-server {reference}\n  ringmesh    {ours}", case.name));
        }
    }
    assert!(wrong.is_empty(), "{} of {cells} differ\n{}", wrong.len(), wrong.join("\n"));
    assert!(cells >= CELLS_MIN, "only {cells} cells");
}

/// A listener and the transport used to reach it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Endpoint {
    Clients,
    Tls,
    /// Over TLS if the server requires it.
    WebSockets,
    Routes,
}

impl Endpoint {
    fn connect(self, broker: &Broker, tls: &Arc<ClientConfig>) -> Client {
        match self {
            Self::Clients => broker.connect(Listener::Client),
            Self::Tls => broker.connect_tls(Listener::Client, tls),
            Self::WebSockets if broker.log().contains("websocket clients on wss") => {
                broker.connect_tls(Listener::WebSocket, tls)
            }
            Self::WebSockets => broker.connect(Listener::WebSocket),
            Self::Routes => broker.connect(Listener::Route),
        }
    }
}
