//! Services that decide about log-ins where accounts and users have JWTs: on the real nats-server first, then here.

use data_encoding::BASE64URL_NOPAD;
use nkeys::{KeyPair, KeyPairType, XKey};
use serde_json::{Value, json};

use super::callout::{Service, decode, login, scene, sign, without_keys};
use support::jwt::{Operator, jwt, key, merge, now};
use support::{Broker, Kind};

/// An operator whose account `AUTH` has a service, and `APP` the clients that it lets in.
struct World {
    tree: Operator,
    auth: KeyPair,
    other: KeyPair,
    service: KeyPair,
    /// Any client begins as this user.
    sentinel: KeyPair,
    sealing: Option<[u8; 32]>,
}

impl World {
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
        let authorization = json!({ "authorization": {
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
            answer(request, [&auth, &other, &app, &signer])
        })
    }
}

fn answer(request: &Value, [auth, other, app, signing]: [&KeyPair; 4]) -> Option<String> {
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
        "rights" => rights["pub"] = json!({"allow": ["may.>"]}),
        "over" => standard["exp"] = json!(now() - 9),
        "unnamed" => standard["name"] = json!(""),
        "by websocket" => rights["allowed_connection_types"] = json!(["WEBSOCKET"]),
        _ => {}
    }
    standard["iss"] = user_signer.public_key().into();
    standard["nats"] = rights;
    let mut nats = json!({"type": "authorization_response", "version": 2});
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

const USERS: [&str; 13] = [
    "ok",
    "unnamed",
    "rights",
    "by a signing key",
    "at home",
    "elsewhere",
    "by a stranger",
    "answer of another",
    "over",
    "by websocket",
    "refused",
    "silent",
    "",
];

fn scenes(kind: Kind, world: &World) -> (Vec<String>, Vec<Value>) {
    let server = Broker::with_config(kind, &world.config());
    let service = world.start_service(&server);
    let bearer = json!({"bearer_token": true, "pub": {"deny": [">"]}, "sub": {"deny": [">"]}});
    let sentinel = format!(r#","jwt":"{}""#, world.user(&world.sentinel, "sentinel", &bearer));
    let mut answers = Vec::new();
    for name in USERS {
        let fields = format!("{sentinel}{}", login(name, "secret"));
        // nats-server goes on to name the first user, too.
        let answer = scene(&server, &fields).replace(",\"user_name\":\"sentinel\"", "");
        answers.push(format!("{name}: {answer}"));
    }
    // The service is not asked: the signature is missing.
    let unsigned = world.user(&world.sentinel, "unsigned", &json!({}));
    answers.push(scene(&server, &format!(r#","jwt":"{unsigned}""#)));
    let requests = service.requests.lock().unwrap();
    (answers, requests.iter().map(|jwt| decode(jwt)).collect())
}

#[test]
fn operator_mode_callout_responses_are_handled_like_nats_server() {
    for sealing in [None, Some([7; 32])] {
        let world = World::new(sealing);
        let (real, real_requests) = scenes(Kind::NatsServer, &world);
        let (ours, our_requests) = scenes(Kind::Ringmesh { shards: 2 }, &world);
        let pairs = real.iter().zip(&ours).filter(|(real, ours)| real != ours);
        // That kind of connection is not allowed; nats-server does not look.
        let pairs = pairs.filter(|(real, _)| !real.starts_with("by websocket"));
        let wrong: Vec<_> =
            pairs.map(|(real, ours)| format!("nats-server {real}\nringmesh    {ours}")).collect();
        assert!(wrong.is_empty(), "{} of {} differ\n{}", wrong.len(), real.len(), wrong.join("\n"));
        assert_eq!(without_keys(our_requests), without_keys(real_requests));
    }
}
