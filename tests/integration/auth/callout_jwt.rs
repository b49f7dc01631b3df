//! Auth callout in operator mode, compared with nats-server.

use data_encoding::BASE64URL_NOPAD;
use nkeys::{KeyPair, KeyPairType, XKey};
use serde_json::{Value, json};

use super::callout::{
    Service, assert_same_responses, decode, login, run_scenario, sign, without_keys,
};
use ringmesh_test_support::jwt::{Operator, jwt, key, merge, now};
use ringmesh_test_support::tls::Authority;
use ringmesh_test_support::{Broker, Client, Kind, Listener, Message, poll};

/// An operator with a callout service in `AUTH` that assigns clients to `APP`.
struct Fixture {
    tree: Operator,
    auth: KeyPair,
    other: KeyPair,
    service: KeyPair,
    /// The user that every client initially connects as.
    sentinel: KeyPair,
    sealing: Option<[u8; 32]>,
}

impl Fixture {
    fn new(sealing: Option<[u8; 32]>) -> Self {
        Self {
            tree: Operator::new(),
            auth: key(KeyPairType::Account, 20),
            other: key(KeyPairType::Account, 21),
            service: key(KeyPairType::User, 22),
            sentinel: key(KeyPairType::User, 23),
            sealing,
        }
    }

    fn config(&self) -> String {
        let xkey = self.sealing.map(|key| XKey::new_from_raw(key).public_key());
        let scope = json!({"kind": "user_scope", "key": self.other.public_key()});
        let authorization = json!({ "signing_keys": [scope], "authorization": {
            "auth_users": [self.service.public_key()],
            "allowed_accounts": [self.tree.account.public_key()],
            "xkey": xkey.unwrap_or_default(),
        }});
        let auth = self.tree.account_jwt(&self.auth, "AUTH", &authorization);
        let signer = json!({ "signing_keys": [self.tree.signer.public_key()] });
        let app = self.tree.account_jwt(&self.tree.account, "APP", &signer);
        let other = self.tree.account_jwt(&self.other, "OTHER", &json!({}));
        let accounts = [(&self.auth, auth), (&self.tree.account, app), (&self.other, other)];
        format!("{}authorization {{ timeout: 1 }}\n", self.tree.config(&accounts))
    }

    /// The JWT of a user of `AUTH`.
    fn user(&self, user: &KeyPair, name: &str, rights: &Value) -> String {
        let mut all = json!({"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1});
        merge(&mut all, rights);
        jwt(&self.auth, user, name, &json!({}), &all)
    }

    fn start_service(&self, broker: &Broker) -> Service {
        let (auth, other, app, signer) = (
            KeyPair::from_seed(&self.auth.seed().unwrap()).unwrap(),
            KeyPair::from_seed(&self.other.seed().unwrap()).unwrap(),
            KeyPair::from_seed(&self.tree.account.seed().unwrap()).unwrap(),
            KeyPair::from_seed(&self.tree.signer.seed().unwrap()).unwrap(),
        );
        let shown = |nonce: &str| {
            let jwt = self.user(&self.service, "service", &json!({}));
            let signature = BASE64URL_NOPAD.encode(&self.service.sign(nonce.as_bytes()).unwrap());
            format!(r#","jwt":"{jwt}","sig":"{signature}""#)
        };
        Service::run(broker, shown, self.sealing, move |request| {
            response(request, [&auth, &other, &app, &signer])
        })
    }
}

fn response(request: &Value, [auth, other, app, signing]: [&KeyPair; 4]) -> Option<String> {
    let name = request["nats"]["connect_opts"]["user"].as_str().unwrap_or_default();
    let key = &request["nats"]["user_nkey"];
    let (mut user_signer, mut signer) = (app, auth);
    let mut rights = json!({"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1});
    let mut standard = json!({"sub": key, "name": "dyn", "iat": now()});
    match name {
        "silent" => return None,
        "elsewhere" => user_signer = other,
        "at home" => user_signer = auth,
        "by a signing key" => {
            user_signer = signing;
            rights["issuer_account"] = json!(app.public_key());
        }
        "by a stranger" => {
            user_signer = other;
            rights["issuer_account"] = json!(app.public_key());
        }
        "answer of another" => signer = app,
        "answer of a scoped key" => signer = other,
        "rights" => rights["pub"] = json!({"allow": ["may.>"]}),
        "narrowed" => rights["sub"] = json!({"allow": ["may.>"]}),
        "over" => standard["exp"] = json!(now() - 9),
        "unnamed" => standard["name"] = json!(""),
        "by websocket" => rights["allowed_connection_types"] = json!(["WEBSOCKET"]),
        _ => {}
    }
    standard["iss"] = user_signer.public_key().into();
    standard["nats"] = rights;
    let mut nats = json!({"type": "authorization_response", "version": 2});
    if name == "for another account" {
        nats["issuer_account"] = json!(app.public_key());
    }
    if name == "refused" {
        nats["error"] = json!("no");
    } else {
        nats["jwt"] = sign(user_signer, &standard).into();
    }
    let all = json!({
        "iss": signer.public_key(), "sub": key, "aud": request["iss"], "iat": now(), "nats": nats,
    });
    Some(sign(signer, &all))
}

const USERS: [&str; 15] = [
    "answer of a scoped key",
    "ok",
    "unnamed",
    "rights",
    "by a signing key",
    "at home",
    "elsewhere",
    "by a stranger",
    "answer of another",
    "for another account",
    "over",
    "by websocket",
    "refused",
    "silent",
    "",
];

fn run_scenarios(kind: Kind, fixture: &Fixture) -> (Vec<String>, Vec<Value>) {
    let server = Broker::with_config(kind, &fixture.config());
    let service = fixture.start_service(&server);
    let bearer = json!({"bearer_token": true, "pub": {"deny": [">"]}, "sub": {"deny": [">"]}});
    let sentinel = format!(r#","jwt":"{}""#, fixture.user(&fixture.sentinel, "sentinel", &bearer));
    let mut responses = Vec::new();
    for name in USERS {
        let fields = format!("{sentinel}{}", login(name, "secret"));
        let response = run_scenario(&server, &fields);
        responses.push(format!("{name}: {response}"));
    }
    if fixture.sealing.is_none() {
        server.await_log("is not the callout account");
    }
    // Without a signature there is no callout.
    let unsigned = fixture.user(&fixture.sentinel, "unsigned", &json!({}));
    responses.push(run_scenario(&server, &format!(r#","jwt":"{unsigned}""#)));
    let requests = service.requests.lock().unwrap();
    (responses, requests.iter().map(|jwt| decode(jwt)).collect())
}

#[test]
fn operator_mode_callout_responses_are_handled_like_nats_server() {
    for sealing in [None, Some([7; 32])] {
        let fixture = Fixture::new(sealing);
        let (reference, reference_requests) = run_scenarios(Kind::NatsServer, &fixture);
        let (ours, our_requests) = run_scenarios(Kind::SHARDED, &fixture);
        let refused =
            ["by websocket", "answer of another", "answer of a scoped key", "for another account"];
        assert_same_responses(&reference, &ours, &refused);
        assert_eq!(without_keys(our_requests), without_keys(reference_requests));
    }
}

#[test]
fn in_operator_mode_a_reload_asks_the_service_again_only_with_a_default_sentinel() {
    let fixture = Fixture::new(None);
    let config = fixture.config().replace("{ timeout: 1 }", "{ timeout: 60 }");
    let server = Broker::with_config(Kind::DEFAULT, &config);
    let service = fixture.start_service(&server);
    let sentinel = fixture.user(&fixture.sentinel, "sentinel", &json!({}));
    let connect = || {
        let client = server.connect(Listener::Client);
        client.jwt_handshake(&sentinel, &fixture.sentinel).unwrap()
    };
    let mut closed = connect();
    closed.flush();
    server.reload(&config);
    assert_eq!(closed.read_until_closed(), "<closed>");

    let bearer = fixture.user(&fixture.sentinel, "sentinel", &json!({"bearer_token": true}));
    let config = format!("{config}default_sentinel: {bearer}\n");
    server.reload(&config);
    let mut client = connect();
    let first = decode(&service.requests.lock().unwrap()[1]);
    // The second request shows that the server has applied the response to the first.
    for index in [2, 3] {
        server.reload(&config);
        let again = decode(&poll(|| service.requests.lock().unwrap().get(index).cloned()).unwrap());
        for part in ["client_info", "connect_opts"] {
            assert_eq!(again["nats"][part], first["nats"][part]);
        }
    }
    client.flush();
    // A repeated CONNECT must not inherit the issued JWT, which would bypass the service.
    client.send_lines("CONNECT {}");
    client.flush();
    assert_eq!(service.requests.lock().unwrap().len(), 5);
}

/// A server with a `default_sentinel`, and a service whose test decides when and how it responds.
struct ManualService {
    fixture: Fixture,
    config: String,
    server: Broker,
    client: Client,
}

const CONNECT: &str = r#"CONNECT {"verbose":false,"user":"ann","pass":"secret"}"#;

impl ManualService {
    fn start(kind: Kind, websocket: &str) -> Self {
        let fixture = Fixture::new(None);
        let bearer = fixture.user(&fixture.sentinel, "sentinel", &json!({"bearer_token": true}));
        let config = fixture.config().replace("{ timeout: 1 }", "{ timeout: 600 }")
            + &format!("default_sentinel: {bearer}\nwebsocket {{ port: -1, {websocket} }}\n");
        let server = Broker::with_config(kind, &config);
        let user = fixture.user(&fixture.service, "service", &json!({}));
        let mut client =
            server.connect(Listener::Client).jwt_handshake(&user, &fixture.service).unwrap();
        client.subscribe("$SYS.REQ.USER.AUTH");
        client.flush();
        Self { fixture, config, server, client }
    }

    fn request(&mut self) -> Message {
        self.client.message()
    }

    /// Sends the response that [`response`] has for the user `name`.
    fn respond(&mut self, request: Message, name: &str) {
        let mut claims = decode(std::str::from_utf8(&request.payload).unwrap());
        claims["nats"]["connect_opts"]["user"] = name.into();
        let Fixture { auth, other, tree, .. } = &self.fixture;
        let response = response(&claims, [auth, other, &tree.account, &tree.signer]);
        self.client.publish(&request.reply.unwrap(), response.unwrap());
    }

    fn respond_to_next(&mut self, name: &str) {
        let request = self.request();
        self.respond(request, name);
    }

    fn admit(&mut self, mut client: Client) -> Client {
        client.send_lines(CONNECT);
        self.respond_to_next("ok");
        client.flush();
        client
    }

    fn connect(&mut self) -> Client {
        self.admit(self.server.connect(Listener::Client))
    }

    fn reload(&self) {
        self.server.reload(&self.config);
    }
}

/// nats-server cannot run this scenario: it ends a reload only once the service has responded, so
/// a second reload never overlaps the first reload's request.
#[test]
fn a_reload_asks_the_service_again_on_the_open_connection() {
    for (kind, last) in [(Kind::DEFAULT, "refused"), (Kind::SHARDED, "at home")] {
        let mut service = ManualService::start(kind, "no_tls: true");
        let mut client = service.connect();
        service.reload();
        let request = service.request();
        client.send_lines("SUB other 1\nSUB may.a 2\nPUB other 0\n");
        assert_eq!(client.message().sid, 1);
        // The response to the first reload's request does not settle this second reload.
        service.reload();
        service.respond(request, "narrowed");
        client.await_text("Permissions Violation for Subscription to \"other\"");
        client.await_text("\r\n");
        client.publish("may.a", "");
        assert_eq!(client.message().sid, 2);
        service.respond_to_next(last);
        assert_eq!(client.read_until_closed(), "<closed>");
    }
}

#[test]
fn a_reload_does_not_repeat_the_token_of_a_named_user() {
    let mut service = ManualService::start(Kind::DEFAULT, "no_tls: true");
    let mut client = service.server.connect(Listener::Client);
    client.send_lines(r#"CONNECT {"verbose":false,"auth_token":"once"}"#);
    service.respond_to_next("ok");
    client.flush();
    service.reload();
    assert_eq!(client.read_until_closed(), "<closed>");
    assert!(!service.client.ping().contains("MSG"));
}

#[test]
fn a_reload_during_a_login_asks_the_service_again() {
    let mut service = ManualService::start(Kind::DEFAULT, "no_tls: true");
    let mut client = service.connect();
    service.reload();
    let outdated = service.request();
    // A new login does not wait for the check of the earlier login, nor take its result.
    client.send_lines(CONNECT);
    let request = service.request();
    service.reload();
    service.respond(outdated, "refused");
    service.respond(request, "ok");
    let recheck = service.request();
    client.flush();
    service.respond(recheck, "refused");
    assert_eq!(client.read_until_closed(), "<closed>");
}

#[test]
fn a_reload_closes_the_clients_of_a_silent_service_without_an_error() {
    let mut service = ManualService::start(Kind::DEFAULT, "no_tls: true");
    let clients = [(); 2].map(|()| service.connect());
    service.server.reload(&service.config.replace("timeout: 600", "timeout: 0.1"));
    for mut client in clients {
        assert_eq!(client.read_until_closed(), "<closed>");
    }
}

#[test]
fn several_shards_ask_about_one_client_at_a_time_after_a_reload() {
    let mut service = ManualService::start(Kind::SHARDED, "no_tls: true");
    let mut clients = [(); 4].map(|()| service.connect());
    service.reload();
    for _ in &clients {
        let recheck = service.request();
        // Another shard's check would arrive before the request for this login.
        let mut newcomer = service.server.connect(Listener::Client);
        newcomer.send_lines(&CONNECT.replace('}', r#","name":"new"}"#));
        let claims = decode(std::str::from_utf8(&service.request().payload).unwrap());
        assert_eq!(claims["nats"]["connect_opts"]["name"], "new");
        service.respond(recheck, "ok");
    }
    for client in &mut clients {
        client.flush();
    }
}

#[test]
fn a_reload_does_not_ask_the_service_about_a_certificate_whose_ca_is_gone() {
    let [before, after] = [(); 2].map(|()| Authority::new());
    before.sign("device", Vec::new());
    let tls = |ca: &Authority| ca.block("verify: true, timeout: 60");
    let mut service = ManualService::start(Kind::DEFAULT, &tls(&before));
    let client = service.server.connect_tls(Listener::WebSocket, &before.client(Some("device")));
    let mut client = service.admit(client);
    service.server.reload(&service.config.replace(&tls(&before), &tls(&after)));
    assert_eq!(client.read_until_closed(), "<closed>");
    assert!(!service.client.ping().contains("MSG"));
}
