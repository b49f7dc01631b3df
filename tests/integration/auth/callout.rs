//! Auth callout (`auth_callout`), compared with nats-server.

use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use data_encoding::BASE64URL_NOPAD;
use nkeys::{KeyPair, KeyPairType, XKey};
use rcgen::CertificateParams;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::{Value, json};

use ringmesh_test_support::Event;
use ringmesh_test_support::Listener;
use ringmesh_test_support::client::encode_pub;
use ringmesh_test_support::http;
use ringmesh_test_support::jwt::{Operator, now};
use ringmesh_test_support::mqtt;
use ringmesh_test_support::tls::{Authority, secure};
use ringmesh_test_support::websocket::WebSocket;
use ringmesh_test_support::{Broker, Client, Kind, Message, before_expiry, on_each_kind, poll};

/// The bcrypt hash of `hashed`.
pub(crate) const HASH: &str = "$2a$04$abcdefghijklmnopqrstuu369LYjJlegQeGD0CWsjs58fASePKjWq";

/// The callout service's signing and encryption keys.
#[derive(Clone)]
struct Keys {
    issuer: [u8; 32],
    sealing: Option<[u8; 32]>,
}

impl Keys {
    const PLAINTEXT: Self = Self { issuer: [1; 32], sealing: None };
    const SEALED: Self = Self { issuer: [1; 32], sealing: Some([2; 32]) };

    fn issuer(&self) -> KeyPair {
        KeyPair::new_from_raw(KeyPairType::Account, self.issuer).unwrap()
    }

    /// A server configuration that uses the service, with this authentication timeout.
    fn config(&self, seconds: u32, more: &str) -> String {
        let xkey = self.sealing.map(XKey::new_from_raw).map(|key| key.public_key());
        let xkey = xkey.map_or_else(String::new, |key| format!("xkey: {key}"));
        format!(
            "http: 127.0.0.1:-1
accounts {{
  AUTH {{ users: [
    {{user: auth, password: auth}}, {{user: other, password: other}}
  ] }}
  APP {{ users: [{{user: app, password: app}}, {{user: hashed, password: \"{HASH}\"}}] }}
}}
websocket {{ port: -1, no_tls: true }}
authorization {{
  timeout: {seconds}
  auth_callout {{ issuer: {}, account: AUTH, auth_users: [auth], {xkey} {more} }}
}}
",
            self.issuer().public_key()
        )
    }
}

/// A callout service that records request JWTs and runs until its connection closes.
pub(crate) struct Service {
    pub(crate) requests: Arc<Mutex<Vec<String>>>,
}

impl Service {
    fn start(broker: &Broker, keys: &Keys) -> Self {
        let own = keys.clone();
        Self::run(
            broker,
            |_| login("auth", "auth"),
            keys.sealing,
            move |request| response(&own, request),
        )
    }

    /// Starts a service. `fields` maps the nonce to its CONNECT fields.
    pub(crate) fn run(
        broker: &Broker,
        fields: impl Fn(&str) -> String,
        sealing: Option<[u8; 32]>,
        response: impl Fn(&Value) -> Option<String> + Send + 'static,
    ) -> Self {
        let requests = Arc::new(Mutex::new(Vec::new()));
        let client = broker.connect(Listener::Client);
        let fields = fields(client.info["nonce"].as_str().unwrap_or_default());
        let mut client = client.handshake(fields.trim_start_matches(',')).unwrap();
        client.queue_subscribe("$SYS.REQ.USER.AUTH", "q");
        client.flush();
        // The service runs until the server exits.
        client.socket().set_read_timeout(None).unwrap();
        let received = Arc::clone(&requests);
        std::thread::spawn(move || {
            loop {
                let request = match client.next_event() {
                    Event::Message(request) => request,
                    Event::Closed => return,
                    _ => continue,
                };
                let sender = request.header("Nats-Server-Xkey");
                let sender = sender.map(|key| XKey::from_public_key(key).unwrap());
                let own = sealing.map(XKey::new_from_raw);
                let jwt = match (&own, &sender) {
                    (Some(own), Some(sender)) => own.open(&request.payload, sender).unwrap(),
                    _ => request.payload,
                };
                let jwt = String::from_utf8(jwt).unwrap();
                let response = response(&decode(&jwt));
                received.lock().unwrap().push(jwt);
                let Some(response) = response else { continue };
                let response = match (&own, &sender) {
                    (Some(own), Some(sender)) => own.seal(response.as_bytes(), sender).unwrap(),
                    _ => response.into_bytes(),
                };
                let _ = client.try_send(encode_pub(&request.reply.unwrap(), "", &response));
            }
        });
        Self { requests }
    }
}

/// The `auth_callout` block for [`admit_everyone`]. It needs the user `auth` in the account `AUTH`.
pub(crate) fn block() -> String {
    let issuer = Keys::PLAINTEXT.issuer().public_key();
    format!("auth_callout {{ issuer: {issuer}, account: AUTH, auth_users: [auth] }}")
}

/// Starts a service that admits ordinary users to the account `APP`.
pub(crate) fn admit_everyone(broker: &Broker) -> Service {
    Service::start(broker, &Keys::PLAINTEXT)
}

pub(crate) fn decode(jwt: &str) -> Value {
    let body = jwt.split('.').nth(1).unwrap();
    serde_json::from_slice(&BASE64URL_NOPAD.decode(body.as_bytes()).unwrap()).unwrap()
}

pub(crate) fn sign(issuer: &KeyPair, claims: &Value) -> String {
    let encode = |value: &Value| BASE64URL_NOPAD.encode(value.to_string().as_bytes());
    let header = json!({"typ": "JWT", "alg": "ed25519-nkey"});
    let signed = format!("{}.{}", encode(&header), encode(claims));
    format!("{signed}.{}", BASE64URL_NOPAD.encode(&issuer.sign(signed.as_bytes()).unwrap()))
}

/// The callout response, selected by the user name.
fn response(keys: &Keys, request: &Value) -> Option<String> {
    let (issuer, untrusted) = (keys.issuer(), untrusted_key(KeyPairType::Account));
    let name = request["nats"]["connect_opts"]["user"].as_str().unwrap_or_default();
    let key = &request["nats"]["user_nkey"];
    let mut user = json!({
        "iss": issuer.public_key(), "sub": key, "aud": "APP", "name": "dyn", "iat": now(),
        "nats": {"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1},
    });
    let mut all = json!({
        "iss": issuer.public_key(), "sub": key, "aud": request["iss"], "iat": now(),
        "nats": {"type": "authorization_response", "version": 2},
    });
    change_user(name, &mut user);
    change_response(name, &mut all);
    let [mut user_signer, mut signer] = [&issuer; 2];
    match name {
        "silent" => return None,
        "empty" => return Some(String::new()),
        "noise" => return Some("noise".to_owned()),
        "three parts" => return Some("a.b.c".to_owned()),
        "user by a stranger" | "forged user" => user_signer = &untrusted,
        "answer by a stranger" | "forged answer" => signer = &untrusted,
        _ => {}
    }
    match name {
        "refused" | "neither" => {}
        "no user" => all["nats"]["jwt"] = json!("noise"),
        _ => all["nats"]["jwt"] = json!(sign(user_signer, &user)),
    }
    Some(sign(signer, &all))
}

/// A key that nobody trusts.
fn untrusted_key(kind: KeyPairType) -> KeyPair {
    KeyPair::new_from_raw(kind, [9; 32]).unwrap()
}

/// Modifies the claims of the issued user JWT.
fn change_user(name: &str, user: &mut Value) {
    if name.starts_with("unnamed") {
        user["name"] = json!("");
    }
    match name {
        "rights" | "unnamed with rights" => {
            user["nats"]["pub"] = json!({"allow": ["may.>"], "deny": ["may.not"]});
            user["nats"]["sub"] = json!({"allow": ["may.>", "_INBOX.>"]});
        }
        "no limits" => user["nats"] = json!({"type": "user", "version": 2}),
        "as app" => user["name"] = json!("app"),
        "answers" => user["nats"]["resp"] = json!({"max": 1, "ttl": 0}),
        _ if name.starts_with("until ") => user["exp"] = name["until ".len()..].parse().unwrap(),
        "over" => user["exp"] = json!(now() - 9),
        "early" => user["nbf"] = json!(now() + 99),
        "nowhere" => user["aud"] = json!("NOPE"),
        "no account" => user["aud"] = json!(""),
        "global" => user["aud"] = json!("$G"),
        "system" => user["aud"] = json!("$SYS"),
        "to auth" => user["aud"] = json!("AUTH"),
        "by websocket" => user["nats"]["allowed_connection_types"] = json!(["WEBSOCKET"]),
        "by nothing" => user["nats"]["allowed_connection_types"] = json!(["FOO"]),
        "elsewhere" => user["nats"]["src"] = json!(["10.0.0.0/8"]),
        "bad subject" => user["nats"]["pub"] = json!({"allow": ["a b"]}),
        "bearer" => user["nats"]["bearer_token"] = json!(true),
        "issuer account" => {
            user["nats"]["issuer_account"] =
                json!(untrusted_key(KeyPairType::Account).public_key());
        }
        "user by a stranger" => {
            user["iss"] = json!(untrusted_key(KeyPairType::Account).public_key())
        }
        "of another" => user["sub"] = json!(untrusted_key(KeyPairType::User).public_key()),
        _ => {}
    }
}

/// Modifies the claims of the enclosing response JWT.
fn change_response(name: &str, all: &mut Value) {
    match name {
        "answer by a stranger" => {
            all["iss"] = json!(untrusted_key(KeyPairType::Account).public_key())
        }
        "answer over" => all["exp"] = json!(now() - 9),
        "to nobody" => all["aud"] = json!(""),
        "to an account" => all["aud"] = all["iss"].clone(),
        "to another server" => all["aud"] = json!(untrusted_key(KeyPairType::Server).public_key()),
        "for another" => all["sub"] = json!(untrusted_key(KeyPairType::User).public_key()),
        "for an account" => all["sub"] = all["iss"].clone(),
        "a user's own" => all["nats"]["type"] = json!("user"),
        "refused" | "both" => all["nats"]["error"] = json!("nope sorry"),
        _ => {}
    }
}

const USERS: [&str; 42] = [
    "ok",
    "rights",
    "no limits",
    "unnamed",
    "answers",
    "over",
    "early",
    "nowhere",
    "no account",
    "global",
    "system",
    "to auth",
    "by websocket",
    "by nothing",
    "elsewhere",
    "bad subject",
    "bearer",
    "issuer account",
    "user by a stranger",
    "forged user",
    "answer by a stranger",
    "forged answer",
    "answer over",
    "to nobody",
    "to an account",
    "to another server",
    "for another",
    "of another",
    "for an account",
    "a user's own",
    "refused",
    "neither",
    "both",
    "no user",
    "empty",
    "noise",
    "three parts",
    "silent",
    "app",
    "other",
    "auth",
    "hashed",
];

/// Connects with these CONNECT fields and runs a few operations; returns the responses as one line.
pub(crate) fn run_scenario(broker: &Broker, fields: &str) -> String {
    let mut client = broker.connect(Listener::Client);
    let connect = format!("CONNECT {{\"verbose\":false{fields}}}");
    let mut response = client.first_response(&connect);
    if !response.contains("closed") {
        for line in [
            "SUB _INBOX.a 1\nPUB $SYS.REQ.USER.INFO _INBOX.a 0\n",
            "SUB may.a 2\nPUB may.a 1\nx",
            "SUB b 3\nPUB b 4\nlong",
            "PUB may.not 0\n",
            "PUB $SYS.REQ.USER.AUTH 0\n",
        ] {
            let mut output = client.exchange(line);
            let is_resolved =
                ["MSG ", "-ERR", "<closed>"].iter().any(|marker| output.contains(marker));
            if line.contains("USER.INFO") && !is_resolved {
                // The response is asynchronous and may follow the PONG.
                output += &client.await_text("}}\r\n");
            }
            let output = output.replace("\r\n", " ").replace("\\u003e", ">");
            // nats-server lists the entries of a deny list in a random order.
            let output = output.replace(
                r#""$SYS._INBOX.>","$SYS.REQ.USER.AUTH""#,
                r#""$SYS.REQ.USER.AUTH","$SYS._INBOX.>""#,
            );
            let output = output.split_once("\"data\":").map_or(&*output, |(_, data)| data);
            response.push_str(&format!(" / {output}"));
        }
    }
    response
}

/// Returns all client responses and all callout requests.
fn run_scenarios(kind: Kind, keys: &Keys, more: &str) -> (Vec<String>, Vec<Value>) {
    let server = Broker::with_config(kind, &keys.config(1, more));
    let service = Service::start(&server, keys);
    let mut responses = Vec::new();
    for name in USERS {
        let is_known = ["app", "other", "hashed", "auth"].contains(&name);
        let fields = login(name, if is_known { name } else { "secret" });
        responses.push(format!("{name}: {}", run_scenario(&server, &fields)));
    }
    for fields in [
        login("auth", "wrong"),
        login("other", "wrong"),
        login("hashed", "wrong"),
        r#","auth_token":"token""#.to_owned(),
        String::new(),
        r#","jwt":"x","nkey":"UX","sig":"AA","name":"n","lang":"l","version":"1","protocol":1"#
            .into(),
    ] {
        responses.push(format!("{fields}: {}", run_scenario(&server, &fields)));
    }
    let mut page = server.connect(Listener::WebSocket);
    let connect = format!("CONNECT {{\"verbose\":false{}}}", login("by websocket", "x"));
    responses.push(page.first_response(&connect));
    let requests = service.requests.lock().unwrap();
    (responses, requests.iter().map(|jwt| decode(jwt)).collect())
}

pub(crate) fn login(user: &str, pass: &str) -> String {
    format!(r#","user":"{user}","pass":"{pass}""#)
}

/// Removes the fields that vary by server or by request.
pub(crate) fn without_keys(mut requests: Vec<Value>) -> Vec<Value> {
    for request in &mut requests {
        let id = request["iss"].clone();
        assert_eq!(request["nats"]["server_id"]["id"], id);
        // nats-server reads the clock once for `exp` and again for `iat`, so their difference
        // varies. The unit tests of the callout check ours.
        assert!(request["exp"].as_i64().unwrap() >= request["iat"].as_i64().unwrap());
        for own in ["iss", "iat", "exp", "jti"] {
            request[own].take();
        }
        let nats = &mut request["nats"];
        assert!(nats["user_nkey"].take().as_str().unwrap().starts_with('U'));
        for own in ["id", "name", "version", "xkey"] {
            nats["server_id"].get_mut(own).map(Value::take);
        }
        for own in ["id", "nonce"] {
            nats["client_info"].get_mut(own).map(Value::take);
        }
        // The JWT contains its issue time.
        nats["connect_opts"].get_mut("jwt").map(Value::take);
    }
    requests
}

/// Compares the lines of two runs of the scenarios. An older reference is not asked about the
/// scenarios in `refused`, which Ringmesh must refuse, nor for what later releases have added.
pub(crate) fn assert_same_responses(reference: &[String], ours: &[String], refused: &[&str]) {
    let is_current = Kind::NatsServer.is_at_least("2.15.4");
    let without_name = |line: &str| {
        line.replace(r#","user_name":"dyn""#, "").replace(r#","user_name":"sentinel""#, "")
    };
    let mut wrong = Vec::new();
    for (reference, ours) in reference.iter().zip(ours) {
        let is_refused = refused.iter().any(|name| ours.starts_with(&format!("{name}: ")));
        assert!(!is_refused || ours.ends_with("-ERR 'Authorization Violation' <closed>"), "{ours}");
        if ours.starts_with("no limits: ") {
            assert!(!ours.contains("-ERR"), "a deliberate difference: {ours}");
            continue;
        }
        let is_newer = is_refused
            || ours.contains("$SYS._INBOX.")
            || without_name(reference) == without_name(ours);
        if reference != ours && (is_current || !is_newer) {
            wrong.push(format!("nats-server {reference}\nringmesh    {ours}"));
        }
    }
    assert!(wrong.is_empty(), "{} of {} differ\n{}", wrong.len(), ours.len(), wrong.join("\n"));
}

#[test]
#[ignore = "slow"]
fn callout_responses_are_handled_like_nats_server() {
    for (keys, more) in
        [(Keys::PLAINTEXT, ""), (Keys::SEALED, ""), (Keys::PLAINTEXT, "allowed_accounts: [AUTH]")]
    {
        let (reference, reference_requests) = run_scenarios(Kind::NatsServer, &keys, more);
        let (ours, our_requests) = run_scenarios(Kind::SHARDED, &keys, more);
        let refused = ["by websocket", "elsewhere", "answer by a stranger"];
        assert_same_responses(&reference, &ours, &refused);
        assert_eq!(without_keys(our_requests), without_keys(reference_requests), "{more}");
    }
}

on_each_kind! {
    other_users_of_its_account_neither_read_nor_answer_for_the_service
    callout_authenticates_leaf_nodes
    a_leaf_node_keeps_its_configured_permissions_if_the_service_issues_none
    a_user_of_a_full_account_causes_no_callout
    the_jwt_of_an_mqtt_client_is_passed_on
    the_verified_chain_has_only_the_certification_path
    the_service_judges_a_certificate_that_maps_to_no_user
    unresponsive_callout_service_does_not_delay_other_clients
    only_connect_may_exceed_the_control_line
    client_is_disconnected_when_its_jwt_expires
    a_reload_closes_clients_only_if_it_changes_the_inputs_of_the_callout
}

fn unresponsive_callout_service_does_not_delay_other_clients(kind: Kind) {
    let server = Broker::with_config(kind, &Keys::PLAINTEXT.config(60, ""));
    let _service = Service::start(&server, &Keys::PLAINTEXT);
    let connect = |user| format!("CONNECT {{\"verbose\":false{}}}\nPING", login(user, "x"));
    let mut waiting = Vec::new();
    for _ in 0..50 {
        let mut client = server.connect(Listener::Client);
        client.send_lines(&connect("silent"));
        waiting.push(client);
    }
    let mut exempt = server.bare_client(&login("auth", "auth")[1..]);
    assert_eq!(exempt.exchange("SUB x 1\nPUB x 1\nx"), "MSG x 1 1\r\nx\r\n");
    // Pipelined operations wait for authentication.
    let mut client = server.connect(Listener::Client);
    client.send_lines(&(connect("ok") + "\nSUB x 1\nPUB x 1\nx"));
    assert_eq!(client.read_until("PONG\r\n"), "");
    assert_eq!(client.ping(), "MSG x 1 1\r\nx\r\n");
    let stream = TcpStream::connect(server.monitor_address()).unwrap();
    let connz = http::get(stream, "/connz?auth=1&user=dyn").unwrap();
    let shown = ["account", "authorized_user", "name_tag", "issuer_key"];
    let shown = shown.map(|key| connz["connections"][0][key].as_str());
    assert_eq!(shown, [Some("APP"), Some("dyn"), Some("APP"), Some("APP")], "{connz}");
}

fn other_users_of_its_account_neither_read_nor_answer_for_the_service(kind: Kind) {
    if !kind.is_at_least("2.15.3") {
        return;
    }
    let server = Broker::with_config(kind, &Keys::PLAINTEXT.config(60, ""));
    let mut service = ManualService::start(&server);
    let [mut spy, mut victim] = [(); 2].map(|()| server.connect(Listener::Client));
    spy.send_lines(TOKEN_CONNECT);
    service.respond_to_next("to auth");
    assert_eq!(spy.exchange("SUB $SYS.*.*.* 1\nSUB $SYS.REQ.> q 2"), "");
    assert!(spy.exchange("SUB $SYS.REQ.USER.AUTH 3").contains("Permissions Violation"));
    victim.send_lines(TOKEN_CONNECT);
    let request = service.request();
    let refusal = spy.exchange(&format!("PUB {} 2\nno", request.reply.as_ref().unwrap()));
    assert!(refusal.starts_with("-ERR 'Permissions Violation for Publish"), "{refusal}");
    service.respond(request, "ok");
    victim.flush();
    service.0.flush();
    assert!(!spy.ping().contains("$SYS._INBOX"));
    if kind != Kind::NatsServer {
        server.await_log("only auth_users may use");
    }
}

fn callout_authenticates_leaf_nodes(kind: Kind) {
    let leafnodes = "leafnodes { listen: \"127.0.0.1:-1\" }\n";
    let server = Broker::with_config(kind, &(Keys::PLAINTEXT.config(60, "") + leafnodes));
    let service = Service::start(&server, &Keys::PLAINTEXT);
    server.await_log("Listening for leafnode connections on ");
    let response = |name: &str| {
        let fields = format!(r#""name":"L","server_id":"L"{}"#, login(name, "x"));
        server.connect(Listener::Leaf).leaf_handshake(&fields)
    };
    response("ok").unwrap();
    assert_eq!(response("refused").unwrap_err(), "-ERR 'Authorization Violation'");
    let requests = service.requests.lock().unwrap();
    assert_eq!(decode(&requests[0])["nats"]["client_info"]["kind"], "Leafnode");
}

fn a_leaf_node_keeps_its_configured_permissions_if_the_service_issues_none(kind: Kind) {
    let restricted = "APP { default_permissions { publish: { deny: [secret] } },";
    let config = Keys::PLAINTEXT.config(60, "").replace("APP {", restricted);
    let server = Broker::with_config(kind, &(config + "leafnodes { listen: {leaf} }\n"));
    let _service = admit_everyone(&server);
    for (name, expected) in
        [("app", json!(["secret"])), ("hashed", json!(["secret"])), ("ok", Value::Null)]
    {
        let fields = format!(r#""name":"{name}","server_id":"{name}"{}"#, login(name, name));
        assert_eq!(server.leaf(&fields).info["export"]["deny"], expected, "{name}");
    }
}

fn client_is_disconnected_when_its_jwt_expires(kind: Kind) {
    let server = Broker::with_config(kind, &Keys::SEALED.config(60, ""));
    let _service = Service::start(&server, &Keys::SEALED);
    let mut client = before_expiry(|expiry| {
        let fields = format!(r#""protocol":0{}"#, login(&format!("until {expiry}"), "x"));
        server.connect(Listener::Client).handshake(&fields).ok()
    });
    assert_eq!(client.read_until_closed(), "-ERR 'User Authentication Expired'\r\n<closed>");
}

/// A callout service whose test decides when and how it responds.
struct ManualService(Client);

impl ManualService {
    fn start(server: &Broker) -> Self {
        let mut client = server.login("auth", "auth");
        client.subscribe("$SYS.REQ.USER.AUTH");
        client.flush();
        Self(client)
    }

    fn request(&mut self) -> Message {
        self.0.message()
    }

    /// Sends the response that [`response`] has for the user `name`.
    fn respond(&mut self, request: Message, name: &str) {
        let mut claims = decode(std::str::from_utf8(&request.payload).unwrap());
        let options = &claims["nats"]["connect_opts"];
        assert!(options["auth_token"] == "secret" || options["pass"] == "x", "{options}");
        claims["nats"]["connect_opts"]["user"] = name.into();
        self.0.publish(&request.reply.unwrap(), response(&Keys::PLAINTEXT, &claims).unwrap());
    }

    fn respond_to_next(&mut self, name: &str) {
        let request = self.request();
        self.respond(request, name);
    }

    fn admit(&mut self, mut client: Client) -> Client {
        client.send_lines(TOKEN_CONNECT);
        self.respond_to_next("unnamed");
        client.flush();
        client
    }
}

const TOKEN_CONNECT: &str = r#"CONNECT {"verbose":false,"auth_token":"secret"}"#;

fn a_reload_closes_clients_only_if_it_changes_the_inputs_of_the_callout(kind: Kind) {
    if !kind.is_at_least("2.15.3") {
        return;
    }
    let mut config = Keys::PLAINTEXT.config(60, "");
    let server = Broker::with_config(kind, &config);
    let mut service = ManualService::start(&server);
    for (old, new, is_kept) in [
        ("timeout: 60", "timeout: 61", true),
        ("user: app,", "user: app, permissions: { publish: a },", true),
        ("accounts {", "accounts { NEW {},", true),
        ("password: app", "password: changed", false),
        ("user: app,", "user: app, allowed_connection_types: [MQTT],", false),
        ("NEW {}", "NEW { users: [{user: new, password: new}] }", false),
        ("accounts {", "server_tags: [a]\naccounts {", false),
    ] {
        let mut client = service.admit(server.connect(Listener::Client));
        config = config.replace(old, new);
        server.reload(&config);
        // This login shows that the shards have applied the reload.
        service.admit(server.connect(Listener::Client));
        if is_kept {
            client.flush();
        } else {
            assert!(!client.read_until_closed().contains("-ERR"), "{new}");
        }
        assert!(!service.0.ping().contains("MSG"), "{new}");
    }
}

#[test]
fn a_reload_that_requires_certificates_closes_the_clients() {
    let ca = Authority::new();
    let tls = ca.block("verify: optional, timeout: 60");
    let config = format!("{}allow_non_tls: true\n{tls}", Keys::PLAINTEXT.config(60, ""));
    let server = Broker::new(&config);
    let mut service = ManualService::start(&server);
    let mut client = service.admit(server.connect(Listener::Client));
    server.reload(&config.replace("verify: optional", "verify: true"));
    assert!(client.read_until_closed().ends_with("<closed>"));
}

#[test]
fn a_reload_that_changes_the_inputs_also_ends_a_login_in_progress() {
    let config = Keys::PLAINTEXT.config(60, "");
    let server = Broker::with_config(Kind::DEFAULT, &config);
    let mut service = ManualService::start(&server);
    let mut client = server.connect(Listener::Client);
    client.send_lines(TOKEN_CONNECT);
    let request = service.request();
    server.reload(&(config + "server_tags: [a]"));
    service.respond(request, "ok");
    assert_eq!(client.read_until_closed(), "<closed>");
}

#[test]
fn a_reload_keeps_the_connections_of_a_callout_while_their_account_exists() {
    let more = "leafnodes { listen: {leaf} }\nmqtt { port: -1 }\n\
                server_name: A\njetstream { store_dir: {dir} }\n";
    let config = Keys::PLAINTEXT.config(60, "").replace("APP {", "APP { jetstream: true,") + more;
    let server = Broker::with_config(Kind::SHARDED, &config);
    let service = admit_everyone(&server);
    let options = mqtt::Options { login: Some(("as app", "x")), ..mqtt::Options::new("a") };
    let mut device = mqtt::Client::connect(&server, &options);
    let mut leaf = server.leaf(&format!(r#""name":"L","server_id":"L"{}"#, login("ok", "x")));
    server.reload(&config);
    device.expect_nothing();
    leaf.flush();
    assert_eq!(service.requests.lock().unwrap().len(), 2);
    server.reload(&config.replace("APP {", "ELSE {"));
    device.expect("END");
    assert!(leaf.read_until_closed().ends_with("<closed>"));
    server.write_config(&config.replace("auth_users:", "allowed_accounts: [APP], auth_users:"));
    server.signal("HUP");
    server.await_log(
        "config reload not supported for AuthCallout: a change of authorization.auth_callout",
    );
}

#[test]
fn client_credentials_are_not_logged() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("x.conf");
    std::fs::write(&path, Keys::PLAINTEXT.config(60, "")).unwrap();
    for shards in [1, 2] {
        let args = ["-VV".as_ref(), "-D".as_ref(), "-c".as_ref(), path.as_os_str()];
        let broker = Broker::start(Kind::Ringmesh { shards }, &args);
        let service = Service::start(&broker, &Keys::PLAINTEXT);
        let _client = broker.bare_client(&login("ok", "hunter2")[1..]);
        broker.await_log("$SYS.REQ.USER.AUTH $SYS._INBOX.");
        broker.await_log("[PUB $SYS._INBOX.");
        let log = broker.log();
        let requests = service.requests.lock().unwrap();
        assert!(requests.len() == 1 && !log.contains(&requests[0]), "{log}");
        assert!(!log.contains("hunter2"), "{log}");
    }
}

#[test]
#[ignore = "slow"]
fn pending_callouts_do_not_lock_out_other_clients() {
    const PENDING: usize = 1100;
    let server = Broker::with_config(Kind::Ringmesh { shards: 1 }, &Keys::PLAINTEXT.config(60, ""));
    let service = Service::start(&server, &Keys::PLAINTEXT);
    let connect = format!("CONNECT {{\"verbose\":false{}}}", login("silent", "x"));
    let mut waiting = Vec::new();
    for _ in 0..PENDING {
        let mut client = server.connect(Listener::Client);
        client.send_lines(&connect);
        waiting.push(client);
    }
    poll(|| (service.requests.lock().unwrap().len() == PENDING).then_some(())).unwrap();
    assert!(run_scenario(&server, &login("ok", "x")).contains(r#""user":"dyn""#));
    let mut exempt = server.bare_client(&login("auth", "auth")[1..]);
    assert_eq!(exempt.exchange("SUB x 1\nPUB x 1\nx"), "MSG x 1 1\r\nx\r\n");
}

/// A service on one cluster member authenticates the clients of another.
#[test]
fn callout_requests_cross_routes() {
    let ours = Kind::SHARDED;
    for (one, other) in [(ours, ours), (ours, Kind::NatsServer), (Kind::NatsServer, ours)] {
        let config = |routes: &str| {
            let config = Keys::SEALED.config(1, "");
            let cluster = "cluster { name: C, listen: \"127.0.0.1:-1\", routes: [";
            format!("{config}{cluster}{routes}] }}\n")
        };
        let one = Broker::with_config(one, &config(""));
        one.await_log("Listening for route connections on ");
        let at = one.address(Listener::Route);
        let other = Broker::with_config(other, &config(&format!("\"nats://{at}\"")));
        let _service = Service::start(&one, &Keys::SEALED);
        // The service's interest propagates once the routes are up.
        let entered = poll(|| {
            let response = run_scenario(&other, &login("ok", "x"));
            (!response.contains("closed")).then_some(response)
        });
        assert!(entered.unwrap().contains(r#""user":"dyn","account":"APP""#));
    }
}

#[test]
fn a_refusal_is_published_in_the_account_of_the_service() {
    let broker = Broker::with_config(Kind::DEFAULT, &Keys::PLAINTEXT.config(60, ""));
    let _service = Service::start(&broker, &Keys::PLAINTEXT);
    let mut observer = broker.login("auth", "auth");
    observer.subscribe("$SYS.ACCOUNT.CLIENT.AUTH.ERR");
    observer.flush();
    let credentials = ringmesh_test_support::credentials("empty", "secret");
    assert!(broker.connect(Listener::Client).handshake(&credentials).is_err());
    let event = observer.message();
    assert!(!event.text().contains("secret"));
    let event = event.json();
    assert_eq!(event["client"]["user"], "empty", "{event}");
    assert!(event["reason"].as_str().unwrap().contains("no reason supplied"), "{event}");
}

/// A service may authorize by issuer, so a client must not be able to add certificates.
fn the_verified_chain_has_only_the_certification_path(kind: Kind) {
    let ca = Authority::new();
    let (team, admins) = (ca.intermediate("team"), ca.intermediate("admins"));
    let key = rcgen::KeyPair::generate().unwrap();
    let own = CertificateParams::default().signed_by(&key, &team).unwrap();
    std::fs::write(ca.path("ann.pem"), own.pem() + &admins.pem() + &team.pem()).unwrap();
    std::fs::write(ca.path("ann.key"), key.serialize_pem()).unwrap();
    let websocket = format!("websocket {{ port: -1, {} }}", ca.block("verify: true, timeout: 60"));
    let config = Keys::PLAINTEXT.config(60, "");
    let config = config.replace("websocket { port: -1, no_tls: true }", &websocket);
    let server = Broker::with_config(kind, &config);
    let service = Service::start(&server, &Keys::PLAINTEXT);
    let client = server.connect_tls(Listener::WebSocket, &ca.client(Some("ann")));
    client.handshake(&login("ok", "x")[1..]).unwrap();
    let request = decode(&service.requests.lock().unwrap()[0]);
    let chain = request["nats"]["client_tls"]["verified_chains"][0].as_array().unwrap();
    let der = |pem: &Value| CertificateDer::from_pem_slice(pem.as_str().unwrap().as_bytes());
    let chain: Vec<_> = chain.iter().map(|pem| der(pem).unwrap()).collect();
    let root = CertificateDer::from_pem_file(ca.path("ca.pem")).unwrap();
    assert_eq!(chain, [own.der().clone(), team.der().clone(), root]);
}

/// A server whose WebSocket listener has this `tls` block, and its service.
fn with_websocket_tls(kind: Kind, tls: &str, more: &str) -> (Broker, Service) {
    let config = Keys::PLAINTEXT.config(60, "").replace("no_tls: true", tls);
    let server = Broker::with_config(kind, &(config + more));
    let service = Service::start(&server, &Keys::PLAINTEXT);
    (server, service)
}

#[test]
fn the_service_learns_whether_a_client_has_an_optional_certificate() {
    let ca = Authority::new();
    ca.sign("device", Vec::new());
    let tls = ca.block("verify: optional, timeout: 60");
    let (server, service) = with_websocket_tls(Kind::DEFAULT, &tls, "");
    for name in [None, Some("device")] {
        let client = server.connect_tls(Listener::WebSocket, &ca.client(name));
        client.handshake(&login("ok", "x")[1..]).unwrap();
        let request = decode(&service.requests.lock().unwrap().pop().unwrap());
        assert_eq!(request["nats"]["client_tls"]["verified_chains"].is_array(), name.is_some());
    }
}

fn the_service_judges_a_certificate_that_maps_to_no_user(kind: Kind) {
    let ca = Authority::new();
    ca.sign("device", Vec::new());
    let tls = ca.block("verify_and_map: true, timeout: 60");
    let (server, service) = with_websocket_tls(kind, &tls, "");
    // The service's own name and password do not bypass it.
    for (user, is_admitted) in [("ok", true), ("empty", false), ("auth", true)] {
        let client = server.connect_tls(Listener::WebSocket, &ca.client(Some("device")));
        assert_eq!(client.handshake(&login(user, "auth")[1..]).is_ok(), is_admitted, "{user}");
        let request = decode(&service.requests.lock().unwrap().pop().unwrap());
        assert!(request["nats"]["client_tls"]["verified_chains"][0][0].is_string());
    }
}

/// The WebSocket listener trusts the certificate, or asks for none, but the leaf node listener has
/// another CA.
#[test]
fn the_service_is_not_asked_about_an_untrusted_certificate() {
    let [web, devices] = [(); 2].map(|()| Authority::new());
    web.sign("device", Vec::new());
    let leafnodes =
        format!("leafnodes {{ listen: {{leaf}}, {} }}", devices.block("verify_and_map: true"));
    for tls in ["verify: true, timeout: 60", "timeout: 60"] {
        let (server, service) = with_websocket_tls(Kind::DEFAULT, &web.block(tls), &leafnodes);
        let stream = secure(server.dial(Listener::WebSocket), &web.client(Some("device")));
        let socket = WebSocket::connect_at(stream, "/leafnode", "");
        let leaf = Client::new(socket).read_info();
        assert!(leaf.leaf_handshake(&login("ok", "x")[1..]).is_err());
        server.await_log("present a trusted certificate");
        assert!(service.requests.lock().unwrap().is_empty());
    }
}

fn only_connect_may_exceed_the_control_line(kind: Kind) {
    const TOO_LONG: &str = "maximum control line exceeded";
    if !kind.is_at_least("2.15.4") {
        return;
    }
    let config = Keys::PLAINTEXT.config(60, "");
    let server = Broker::with_config(kind, &config);
    let _service = admit_everyone(&server);
    let connect =
        |listener, len| server.connect(listener).handshake(&login("ok", &"x".repeat(len))[1..]);
    for listener in [Listener::Client, Listener::WebSocket] {
        let mut client = connect(listener, 65_000).unwrap();
        client.send_lines(&format!("SUB {} 1", "x".repeat(5000)));
        client.await_text(TOO_LONG);
    }
    for (setting, max) in [
        ("max_connect_line: 0", 65_536),
        ("max_connect_line: 100000", 100_000),
        ("max_connect_line: 1000", 1000),
        ("max_control_line: 2000", 2000),
    ] {
        server.reload(&(config.clone() + setting));
        connect(Listener::Client, max - 500).unwrap();
        let mut client = server.connect(Listener::Client);
        client.send(format!("CONNECT {}", "x".repeat(max + 1)));
        client.await_text(TOO_LONG);
    }
}

#[test]
fn max_connect_line_admits_the_long_login_of_a_leaf_node() {
    let more = "max_connect_line: 200000\nleafnodes { listen: {leaf} }\n";
    let server = Broker::new(&(Keys::PLAINTEXT.config(60, "") + more));
    let service = admit_everyone(&server);
    let fields = format!(r#""name":"L","server_id":"L"{}"#, login("ok", &"x".repeat(150_000)));
    let _leaf = server.leaf(&fields);
    assert_eq!(service.requests.lock().unwrap().len(), 1);
}

#[test]
fn the_report_of_a_refused_login_is_short() {
    let server = Broker::new(&Keys::PLAINTEXT.config(60, ""));
    let _service = admit_everyone(&server);
    let fields = format!(r#""name":"{}"{}"#, "n".repeat(60_000), login("refused", "x"));
    assert!(server.connect(Listener::Client).handshake(&fields).is_err());
    let name = poll(|| {
        server.monitor("/connz?state=closed")["connections"][0]["name"].as_str().map(str::len)
    });
    assert_eq!(name, Some(256));
}

#[test]
fn the_log_cuts_the_user_name_of_a_refused_login() {
    let server = Broker::new("authorization { user: a, password: a }\n");
    let fields = login(&"n".repeat(2000), "x");
    assert!(server.connect(Listener::Client).handshake(&fields[1..]).is_err());
    server.await_log(&format!("User \"{}\"", "n".repeat(256)));
}

#[test]
fn the_log_cuts_the_user_name_of_an_admitted_login() {
    let server = Broker::new(&Keys::PLAINTEXT.config(60, ""));
    let _service = admit_everyone(&server);
    // The service names no user, so the client keeps the name that it has claimed.
    let name = format!("unnamed{}", "n".repeat(60_000));
    let mut client = server.login(&name, "x");
    // The server logs an excessive payload with the client's identity.
    client.send("PUB a 99999999\r\n");
    server.await_log(&format!("/user:{}\"", &name[..256]));
}

fn a_user_of_a_full_account_causes_no_callout(kind: Kind) {
    let config = Keys::PLAINTEXT.config(60, "").replace("APP {", "APP { limits { max_conn: 1 },");
    let server = Broker::with_config(kind, &config);
    let service = Service::start(&server, &Keys::PLAINTEXT);
    let _first = server.login("app", "app");
    let second = server.connect(Listener::Client).handshake(&login("app", "app")[1..]);
    assert!(second.err().unwrap().contains("maximum account active connections exceeded"));
    assert_eq!(service.requests.lock().unwrap().len(), 1);
}

fn the_jwt_of_an_mqtt_client_is_passed_on(kind: Kind) {
    let more = "server_name: A\njetstream { store_dir: {dir} }\nmqtt { port: -1 }\n";
    let config = Keys::PLAINTEXT.config(60, "").replace("APP {", "APP { jetstream: true,") + more;
    let server = Broker::with_config(kind, &config);
    let service = Service::start(&server, &Keys::PLAINTEXT);
    let tree = Operator::new();
    let jwt = tree.user_jwt(&tree.account, &json!({}), &json!({}));
    for (password, expected) in [(&*jwt, json!(jwt)), ("secret", Value::Null)] {
        let options = mqtt::Options { login: Some(("ok", password)), ..mqtt::Options::new("a") };
        mqtt::Client::connect(&server, &options).disconnect();
        let request = decode(&service.requests.lock().unwrap().pop().unwrap());
        assert_eq!(request["nats"]["connect_opts"]["jwt"], expected);
        let client = &request["nats"]["client_info"];
        assert_eq!([&client["type"], &client["mqtt_id"]], ["mqtt", "a"], "{client}");
    }
}

#[test]
fn the_service_sees_only_a_client_without_credentials_as_the_no_auth_user() {
    let server = Broker::new(&(Keys::PLAINTEXT.config(60, "") + "no_auth_user: app\n"));
    let service = admit_everyone(&server);
    for (fields, expected) in [
        (r#""name":"guest""#, json!(["app", "app"])),
        (r#""user":"app""#, json!(["app", null])),
        (r#""auth_token":"secret""#, json!([null, null])),
    ] {
        server.connect(Listener::Client).handshake(fields).unwrap();
        let request = decode(&service.requests.lock().unwrap().pop().unwrap());
        let options = &request["nats"]["connect_opts"];
        assert_eq!(json!([options["user"], options["pass"]]), expected, "{fields}");
    }
}

#[test]
fn the_service_decides_on_a_client_that_omits_connect() {
    let server = Broker::new(&(Keys::PLAINTEXT.config(60, "") + "no_auth_user: app\n"));
    let is_allowed = Arc::new(AtomicBool::new(false));
    let allows = Arc::clone(&is_allowed);
    let respond = move |request: &Value| {
        let name = if allows.load(Ordering::Relaxed) { "rights" } else { "empty" };
        let mut request = request.clone();
        request["nats"]["connect_opts"]["user"] = name.into();
        response(&Keys::PLAINTEXT, &request)
    };
    let _service = Service::run(&server, |_| login("auth", "auth"), None, respond);
    let refused = server.connect(Listener::Client).ping();
    assert_eq!(refused, "-ERR 'Authorization Violation'\r\n<closed>");
    is_allowed.store(true, Ordering::Relaxed);
    let mut client = server.connect(Listener::Client);
    assert_eq!(client.ping(), "");
    assert!(client.exchange("PUB other 0\n").contains("Permissions Violation"));
}
