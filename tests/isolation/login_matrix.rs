//! Every combination of listener, certificate, credential and kind of user, against a model: the
//! right credential logs in to the right account, and nothing else logs in.

use nkeys::KeyPairType;
use ringmesh_test_support::client::Transport;
use ringmesh_test_support::jwt::{Operator, key};
use ringmesh_test_support::tls::{Authority, secure};
use ringmesh_test_support::websocket::WebSocket;
use ringmesh_test_support::{Broker, Client, Listener, credentials, mqtt};
use serde_json::json;

use Credential::{Bearer, Jwt, Nkey, Nothing, Password, Token};
use Tls::{Map, Off, Verify};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Tls {
    Off,
    Verify,
    Map,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Protocol {
    Nats,
    Mqtt,
    Leaf,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Method {
    Users,
    Token,
    WebSocketToken,
    Operator,
}

/// The contents of CONNECT. `is_genuine` is false if another key has made the signature.
#[derive(Clone, Copy, Debug)]
enum Credential {
    Nothing,
    Password(&'static str, &'static str),
    Token(&'static str),
    Nkey { is_genuine: bool },
    Jwt { is_genuine: bool },
    Bearer { is_genuine: bool },
}

const CREDENTIALS: &[Credential] = &[
    Nothing,
    Password("plain", "p"),
    Password("plain", "wrong"),
    Password("plain", ""),
    Password("hashed", "p"),
    Password("hashed", HASH),
    Password("CN=cert", ""),
    Password("CN=both", "p"),
    Password("CN=both", ""),
    Password("tcp", "p"),
    Password("unknown", "p"),
    Token("t"),
    Token("wrong"),
    Nkey { is_genuine: true },
    Nkey { is_genuine: false },
    Jwt { is_genuine: true },
    Jwt { is_genuine: false },
    Bearer { is_genuine: true },
    Bearer { is_genuine: false },
];

/// The bcrypt hash of `p`.
const HASH: &str = "$2b$04$abcdefghijklmnopqrstuudMegMbPN37MbpdEfAtP66w1z0RBCtLG";

#[derive(Clone, Copy, Debug)]
struct Setup {
    method: Method,
    /// Indexed by [`Protocol`].
    native: [Tls; 3],
    websocket: Tls,
}

#[derive(Clone, Copy, Debug)]
struct Attempt {
    protocol: Protocol,
    is_websocket: bool,
    /// The common name of the client certificate.
    certificate: Option<&'static str>,
    credential: Credential,
}

/// The account that the attempt must end up in.
fn model(setup: Setup, attempt: Attempt) -> Option<&'static str> {
    let Attempt { protocol, is_websocket, certificate, credential } = attempt;
    let tls = match (protocol, is_websocket, setup.websocket) {
        (Protocol::Nats, true, tls) | (Protocol::Mqtt, true, tls @ Map) => tls,
        _ => setup.native[protocol as usize],
    };
    if tls != Off && certificate.is_none() {
        return None;
    }
    // MQTT cannot sign a nonce, and carries tokens and JWTs in its password.
    let can_sign = protocol != Protocol::Mqtt;
    let password = match credential {
        Password(_, password) => password,
        Token(_) | Jwt { .. } | Bearer { .. } if !can_sign => "other",
        _ => "",
    };
    match (setup.method, credential) {
        (Method::WebSocketToken, _) if !is_websocket => Some("$G"),
        (Method::Token | Method::WebSocketToken, Token("t")) => Some("$G"),
        (Method::Operator, Bearer { is_genuine: true }) => Some("JWT"),
        (Method::Operator, Jwt { is_genuine: true }) if can_sign => Some("JWT"),
        (Method::Users, Nkey { is_genuine }) if can_sign => is_genuine.then_some("KEY"),
        (Method::Users, _) if tls == Map => {
            matches!((certificate?, password), ("cert", "") | ("both", "p")).then_some("CERT")
        }
        (Method::Users, Password("plain" | "hashed", "p")) => Some("PASS"),
        (Method::Users, Password("tcp", "p")) if !is_websocket => Some("PASS"),
        (Method::Users, Password("CN=both", "p")) => Some("CERT"),
        _ => None,
    }
}

struct Fixture {
    broker: Broker,
    authority: Authority,
    operator: Operator,
}

impl Fixture {
    fn new(setup: Setup) -> Self {
        let (authority, operator) = (Authority::new(), Operator::new());
        for name in ["cert", "both", "stranger"] {
            authority.sign(name, Vec::new());
        }
        let block = |tls| match tls {
            Off => String::new(),
            Verify => authority.block("verify: true, timeout: 50"),
            Map => authority.block("verify_and_map: true, timeout: 50"),
        };
        let [client, mqtt, leaf] = setup.native.map(block);
        let mut websocket =
            if setup.websocket == Off { "no_tls: true\n".into() } else { block(setup.websocket) };
        let (nkey, timeout) = (operator.user.public_key(), "authorization { timeout: 50 }");
        let users = match setup.method {
            Method::Users => format!(
                r#"{timeout}
                accounts {{
                  PASS {{ jetstream: on, users: [
                    {{user: plain, password: p}}, {{user: hashed, password: "{HASH}"}},
                    {{user: tcp, password: p, connection_types: [STANDARD, MQTT, LEAFNODE]}} ] }}
                  CERT {{ jetstream: on, users: [
                    {{user: "CN=cert"}}, {{user: "CN=both", password: p}} ] }}
                  KEY {{ jetstream: on, users: [{{nkey: {nkey}}}] }}
                }}"#
            ),
            Method::Token => "authorization { token: t, timeout: 50 }".into(),
            Method::WebSocketToken => {
                websocket += "authorization { token: t }";
                timeout.into()
            }
            Method::Operator => {
                let account = operator.usual_account(&json!({"limits": {"disk_storage": -1}}));
                operator.config(&[(&operator.account, account)]) + timeout
            }
        };
        let broker = Broker::new(&format!(
            "server_name: hub\n jetstream {{ store_dir: {{dir}} }}\n {users}\n {client}
             mqtt {{ listen: {{mqtt}}\n {mqtt} }}
             leafnodes {{ listen: {{leaf}}\n {leaf} }}
             websocket {{ listen: {{websocket}}\n {websocket} }}"
        ));
        Self { broker, authority, operator }
    }

    fn connect(&self, attempt: Attempt) -> Client {
        let (listener, path) = match attempt.protocol {
            Protocol::Nats => (Listener::Client, "/"),
            Protocol::Mqtt => (Listener::Mqtt, "/mqtt"),
            Protocol::Leaf => (Listener::Leaf, "/leafnode"),
        };
        let greeted = |client: Client| {
            if attempt.protocol == Protocol::Mqtt { client } else { client.read_info() }
        };
        let socket =
            self.broker.dial(if attempt.is_websocket { Listener::WebSocket } else { listener });
        socket.set_nodelay(true).unwrap();
        match (
            attempt.is_websocket,
            attempt.certificate.map(|name| self.authority.client(Some(name))),
        ) {
            (false, None) => greeted(Client::new(socket)),
            (false, Some(tls)) => greeted(Client::new(socket)).start_tls(&tls),
            (true, None) => greeted(upgrade(socket, path)),
            (true, Some(tls)) => greeted(upgrade(secure(socket, &tls), path)),
        }
    }

    fn jwt(&self, credential: Credential) -> String {
        let forger = key(KeyPairType::Account, 99);
        let is_forged = matches!(credential, Bearer { is_genuine: false });
        let signer = if is_forged { &forger } else { &self.operator.account };
        let rights = json!({"bearer_token": matches!(credential, Bearer { .. })});
        self.operator.user_jwt(signer, &json!({}), &rights)
    }

    fn is_mqtt_accepted(&self, attempt: Attempt) -> bool {
        let (jwt, nkey) = (self.jwt(attempt.credential), self.operator.user.public_key());
        let login = match attempt.credential {
            Nothing => None,
            Password(user, password) => Some((user, password)),
            Token(token) => Some(("any", token)),
            Nkey { .. } => Some((&*nkey, "")),
            Jwt { .. } | Bearer { .. } => Some(("any", &*jwt)),
        };
        let mut client = self.connect(attempt);
        client.send(mqtt::Options { login, ..mqtt::Options::new("") }.packet());
        client.bytes(4).is_some_and(|connack| connack == [0x20, 2, 0, 0])
    }

    fn account(&self, attempt: Attempt) -> Option<String> {
        let client = self.connect(attempt);
        let sign = |is_genuine| match (client.info.get("nonce"), is_genuine) {
            (None, _) => String::new(),
            (Some(_), true) => client.sign_nonce(&self.operator.user),
            (Some(_), false) => client.sign_nonce(&key(KeyPairType::User, 99)),
        };
        let (jwt, nkey) = (self.jwt(attempt.credential), self.operator.user.public_key());
        let fields = match attempt.credential {
            Nothing => String::new(),
            Password(user, password) => credentials(user, password),
            Token(token) => format!(r#""auth_token":"{token}""#),
            Nkey { is_genuine } => format!(r#""nkey":"{nkey}","sig":"{}""#, sign(is_genuine)),
            Jwt { is_genuine } => format!(r#""jwt":"{jwt}","sig":"{}""#, sign(is_genuine)),
            Bearer { .. } => format!(r#""jwt":"{jwt}""#),
        };
        let is_leaf = attempt.protocol == Protocol::Leaf;
        let mut client =
            if is_leaf { client.leaf_handshake(&fields) } else { client.handshake(&fields) }
                .ok()?;
        client.await_info(|info| info["remote_account"].is_string());
        let account = client.info["remote_account"].as_str().unwrap();
        Some(account.replace(&self.operator.account.public_key(), "JWT"))
    }
}

fn upgrade(stream: impl Transport, path: &str) -> Client {
    Client::new(WebSocket::connect_at(stream, path, ""))
}

fn check(method: Method, native: [Tls; 3], websocket: Tls) {
    let setup = Setup { method, native, websocket };
    let fixture = Fixture::new(setup);
    let protocols = [Protocol::Nats, Protocol::Mqtt, Protocol::Leaf];
    for (protocol, is_websocket) in
        protocols.into_iter().flat_map(|protocol| [(protocol, false), (protocol, true)])
    {
        let certificates: &[_] = match (is_websocket, websocket, native[protocol as usize]) {
            (true, Off, _) | (false, _, Off) => &[None],
            (true, ..) => &[Some("cert"), Some("both"), Some("stranger")],
            (false, ..) => &[None, Some("cert"), Some("both"), Some("stranger")],
        };
        for &certificate in certificates {
            for &credential in CREDENTIALS {
                let attempt = Attempt { protocol, is_websocket, certificate, credential };
                let (expected, case) = (model(setup, attempt), (setup, attempt));
                if protocol == Protocol::Mqtt {
                    assert_eq!(fixture.is_mqtt_accepted(attempt), expected.is_some(), "{case:?}");
                } else {
                    assert_eq!(fixture.account(attempt).as_deref(), expected, "{case:?}");
                }
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn users_with_mapping_on_one_listener() {
    check(Method::Users, [Map, Off, Off], Off);
    check(Method::Users, [Off, Map, Off], Off);
    check(Method::Users, [Off, Off, Map], Off);
    check(Method::Users, [Off; 3], Map);
}

#[test]
#[ignore = "slow"]
fn users_with_mutual_tls_on_every_listener() {
    check(Method::Users, [Verify, Map, Map], Verify);
    check(Method::Users, [Map, Verify, Verify], Map);
}

#[test]
#[ignore = "slow"]
fn tokens() {
    check(Method::Token, [Off; 3], Off);
    check(Method::Token, [Off, Verify, Verify], Off);
    check(Method::WebSocketToken, [Off; 3], Off);
}

#[test]
#[ignore = "slow"]
fn jwts() {
    check(Method::Operator, [Off; 3], Off);
    check(Method::Operator, [Map, Off, Verify], Off);
}
