//! Every restriction in a JWT is enforced or rejected.

use nkeys::{KeyPair, KeyPairType};
use ringmesh_test_support::jwt::{Operator, jwt, key, merge, now};
use ringmesh_test_support::{Broker, Client, Kind, Listener, before_expiry, eventually, mqtt};
use serde_json::{Value, json};

/// A broker with a full resolver.
struct Fixture {
    broker: Broker,
    keys: Operator,
    system: Client,
    issued_at: i64,
}

impl Fixture {
    fn new(config: &str) -> Self {
        let keys = Operator::new();
        let resolver = "resolver { type: full, dir: {dir}, allow_delete: true }";
        let broker =
            Broker::new(&(keys.config(&[]).replace("resolver: MEMORY", resolver) + config));
        let system = login(&broker, &keys.system).unwrap();
        Self { broker, keys, system, issued_at: 0 }
    }

    /// Pushes an account without limits but for `overrides`, which extends the whole claim set.
    fn push(&mut self, account: &KeyPair, overrides: &Value) -> Value {
        let nats = json!({"type": "account", "version": 2, "limits": {
            "subs": -1, "payload": -1, "imports": -1, "exports": -1, "wildcards": true,
            "conn": -1, "leaf": -1,
        }});
        self.issued_at += 1;
        let mut claims = json!({"iat": self.issued_at});
        merge(&mut claims, overrides);
        let token = jwt(&self.keys.operator, account, "A", &claims, &nats);
        self.system.request("$SYS.REQ.CLAIMS.UPDATE", &token).json()
    }
}

fn account(number: u8) -> KeyPair {
    key(KeyPairType::Account, 100 + number)
}

fn bearer(account: &KeyPair) -> String {
    let nats =
        json!({"type": "user", "version": 2, "subs": -1, "payload": -1, "bearer_token": true});
    jwt(account, &key(KeyPairType::User, 1), "u", &json!({}), &nats)
}

fn login(broker: &Broker, account: &KeyPair) -> Result<Client, String> {
    broker.connect(Listener::Client).handshake(&format!(r#""jwt":"{}""#, bearer(account)))
}

fn service_export() -> Value {
    json!([{"subject": "s", "type": "service", "token_req": true}])
}

/// An import of the service `s` of account 0, activated by `signer`.
fn service_import(signer: &KeyPair, importer: &KeyPair, overrides: &Value) -> Value {
    let exporter = account(0).public_key();
    let nats = json!({
        "type": "activation", "version": 2, "subject": "s", "kind": "service",
        "issuer_account": exporter,
    });
    let token = jwt(signer, importer, "t", overrides, &nats);
    json!([{"subject": "s", "type": "service", "account": exporter, "token": token}])
}

/// Publishes a request to `s` and returns whether the service has received it.
fn reaches(client: &mut Client, service: &mut Client) -> bool {
    client.publish("s", "");
    client.flush();
    service.flush();
    !service.take_all().is_empty()
}

fn serve(broker: &Broker) -> Client {
    let mut service = login(broker, &account(0)).unwrap();
    service.subscribe("s");
    service.flush();
    service
}

#[test]
fn an_invalid_account_admits_no_user() {
    let mut fixture = Fixture::new("");
    let exports = json!([{"subject": "a.>", "type": "stream"}]);
    let imports = json!([{"subject": "a", "type": "stream", "account": account(0).public_key()}]);
    let cases = [
        (json!({"nats": {"limits": {"exports": 1}, "exports": exports}}), true),
        (json!({"nats": {"limits": {"imports": 1}, "imports": imports}}), true),
        (json!({"nbf": now() + 999}), false),
        (json!({"exp": now() - 9}), false),
        (json!({"nats": {"limits": {"exports": 0}, "exports": exports}}), false),
        (json!({"nats": {"limits": {"wildcards": false}, "exports": exports}}), true),
        (
            json!({"nats": {"limits": {"wildcards": false, "exports": 1}, "exports": exports}}),
            false,
        ),
        (json!({"nats": {"limits": {"imports": 0}, "imports": imports}}), false),
        (json!({"nats": {"public_key": "APQ2"}}), false),
        (
            json!({"nats": {"exports": [{"subject": "{{account-hash()}}", "type": "stream"}]}}),
            false,
        ),
        (json!({"nats": {"limits": {"data": 100}}}), true),
        (json!({"nats": {"limits": {"disallow_bearer": true}}}), false),
        (json!({"nats": {"exports": [{"subject": "a", "type": "Service"}]}}), false),
    ];
    for (number, (claims, is_valid)) in (0..).zip(cases) {
        fixture.push(&account(number), &claims);
        assert_eq!(login(&fixture.broker, &account(number)).is_ok(), is_valid, "{claims}");
    }
}

#[test]
fn an_operator_outside_its_validity_period_admits_no_user() {
    let keys = Operator::new();
    let (name, token) = (keys.account.public_key(), keys.usual_account(&json!({})));
    for (field, offset, is_valid) in [("exp", 999, true), ("exp", -9, false), ("nbf", 999, false)] {
        let nats = json!({"type": "operator", "version": 2});
        let operator =
            jwt(&keys.operator, &keys.operator, "O", &json!({field: now() + offset}), &nats);
        let broker = Broker::new(&format!(
            "operator: {operator}\n resolver: MEMORY\n resolver_preload {{ {name}: {token} }}"
        ));
        assert_eq!(login(&broker, &keys.account).is_ok(), is_valid, "{field} {offset}");
    }
}

#[test]
fn an_account_that_becomes_strict_loses_the_users_of_its_identity_key() {
    let mut fixture = Fixture::new("");
    fixture.push(&account(0), &json!({}));
    let mut client = serve(&fixture.broker);
    let keys = [0, 1].map(|number| account(number).public_key());
    let strict = json!({"nats": {"strict_signing_key_usage": true, "signing_keys": keys}});
    fixture.push(&account(0), &strict);
    client.read_to_end();
    assert!(login(&fixture.broker, &account(0)).is_err());
    fixture.broker.await_log("issue the user with a signing key");
}

#[test]
fn a_strict_operator_restricts_itself_and_only_its_own_accounts() {
    let [lax, strict, signer] = [1, 2, 3].map(|number| key(KeyPairType::Operator, number));
    let mut nats = json!({"type": "operator", "version": 2});
    let first = jwt(&lax, &lax, "lax", &json!({}), &nats);
    nats["strict_signing_key_usage"] = json!(true);
    nats["signing_keys"] = json!([signer.public_key(), strict.public_key()]);
    let second = jwt(&strict, &strict, "strict", &json!({}), &nats);
    // Who signs the account, and whether its identity key and its signing key can sign users.
    for (operator, expected) in [(lax, [true; 2]), (signer, [false, true]), (strict, [false; 2])] {
        let keys = Operator { operator, ..Operator::new() };
        let (name, token) = (keys.account.public_key(), keys.usual_account(&json!({})));
        let broker = Broker::new(&format!(
            "operator: [{first}, {second}]\n resolver: MEMORY
             resolver_preload {{ {name}: {token} }}"
        ));
        let admitted = [&keys.account, &keys.signer].map(|signer| {
            let user = keys.user_jwt(signer, &json!({}), &json!({}));
            broker.connect(Listener::Client).jwt_handshake(&user, &keys.user).is_ok()
        });
        assert_eq!(admitted, expected);
    }
}

#[test]
fn a_reload_with_an_outdated_preload_does_not_undo_a_revocation() {
    let keys = Operator::new();
    let config = |issued_at: i64, revoked_until: i64| {
        let nats = json!({
            "type": "account", "version": 2, "limits": {"conn": -1, "subs": -1},
            "revocations": {"*": revoked_until},
        });
        let token = jwt(&keys.operator, &keys.account, "A", &json!({"iat": issued_at}), &nats);
        keys.config(&[(&keys.account, token)])
    };
    let broker = Broker::new(&config(3, now() + 999));
    for (issued_at, is_admitted) in [(1, false), (2, false), (3, true)] {
        broker.reload(&config(issued_at, 0));
        assert_eq!(login(&broker, &keys.account).is_ok(), is_admitted, "{issued_at}");
    }
    broker.await_log("restart to roll back");
}

#[test]
fn only_a_valid_activation_opens_a_private_export() {
    let mut fixture = Fixture::new("");
    let (signer, stranger, mut exports) = (account(50), account(51), service_export());
    let scoped = account(52);
    let scope = json!({"kind": "user_scope", "key": scoped.public_key()});
    exports[0]["revocations"] = json!({"*": 100});
    fixture.push(
        &account(0),
        &json!({"nats": {"exports": exports, "signing_keys": [signer.public_key(), scope]}}),
    );
    let mut service = serve(&fixture.broker);
    let cases = [
        (&signer, json!({}), true),
        (&signer, json!({"nats": {"kind": "stream"}}), false),
        (&signer, json!({"nats": {"subject": "other"}}), false),
        (&signer, json!({"nats": {"issuer_account": stranger.public_key()}}), false),
        (&signer, json!({"nats": {"issuer_account": ""}}), false),
        (&signer, json!({"sub": stranger.public_key()}), false),
        (&signer, json!({"nbf": now() + 999}), false),
        (&signer, json!({"exp": now() - 9}), false),
        (&signer, json!({"exp": now() + 999}), true),
        (&signer, json!({"iat": 100}), false),
        (&stranger, json!({}), false),
        (&scoped, json!({}), false),
    ];
    for (number, (signer, claims, is_valid)) in (1..).zip(cases) {
        let importer = account(number);
        fixture.push(
            &importer,
            &json!({"nats": {"imports": service_import(signer, &importer, &claims)}}),
        );
        let client = login(&fixture.broker, &importer);
        assert_eq!(
            client.is_ok_and(|mut client| reaches(&mut client, &mut service)),
            is_valid,
            "{claims}"
        );
    }
}

#[test]
fn activations_begin_and_expire_while_the_server_runs() {
    let keys = Operator::new();
    let [exporter, early, late] = [0, 1, 2].map(account);
    let importer = |key, field: &str| {
        let imports = service_import(&exporter, key, &json!({field: now() + 2}));
        (key, keys.account_jwt(key, "I", &json!({"imports": imports})))
    };
    let broker = Broker::new(&keys.config(&[
        (&exporter, keys.account_jwt(&exporter, "E", &json!({"exports": service_export()}))),
        importer(&early, "exp"),
        importer(&late, "nbf"),
    ]));
    let mut service = serve(&broker);
    let [mut early, mut late] = [&early, &late].map(|key| login(&broker, key).unwrap());
    eventually("the activation begins", || reaches(&mut late, &mut service));
    eventually("the activation expires", || !reaches(&mut early, &mut service));
}

#[test]
fn limits_apply_to_leaf_nodes_and_wills() {
    let mut fixture = Fixture::new(
        "server_name: hub\n jetstream { store_dir: {dir} }
         leafnodes { listen: {leaf} }\n mqtt { listen: {mqtt} }",
    );
    fixture.push(
        &account(0),
        &json!({"nats": {"limits": {"payload": 4, "subs": 1, "disk_storage": -1}}}),
    );
    let token = bearer(&account(0));
    let mut leaf = fixture.broker.leaf(&format!(r#""jwt":"{token}""#));
    leaf.subscribe("a");
    leaf.publish("x", "1234");
    leaf.flush();
    leaf.subscribe("b");
    assert_eq!(leaf.errors(), ["-ERR 'maximum subscriptions exceeded'"]);
    leaf.publish("x", "12345");
    assert_eq!(leaf.errors(), ["-ERR 'Maximum Payload Violation'", "<closed>"]);

    for (payload, is_accepted) in [("1234", true), ("12345", false)] {
        let (login, will) = (Some(("u", &*token)), Some(("x", payload, 0, false)));
        let mut device = mqtt::Client { stream: mqtt::dial(&fixture.broker) };
        device.send(&mqtt::Options { login, will, ..mqtt::Options::new(payload) }.packet());
        assert_eq!(device.receive() == "CONNACK 0 0", is_accepted);
    }
}

#[test]
fn lowered_limits_apply_to_connected_clients() {
    let mut fixture = Fixture::new("");
    for limit in ["subs", "conn"] {
        fixture.push(&account(0), &json!({}));
        let mut client = serve(&fixture.broker);
        fixture.push(&account(0), &json!({"nats": {"limits": {limit: 0}}}));
        let text = client.read_to_end();
        assert!(text.contains("exceeded"), "{limit}: {text}");
    }
}

#[test]
fn a_wildcard_user_name_does_not_widen_a_template() {
    let keys = Operator::new();
    let broker = Broker::new(&keys.config(&[(&keys.account, keys.usual_account(&json!({})))]));
    for (name, tag, is_allowed) in
        [("ann", "team:a", true), ("*", "team:a", false), ("ann", "team:*", false)]
    {
        let token = keys.user_jwt(&keys.scope, &json!({"name": name}), &json!({"tags": [tag]}));
        let mut client =
            broker.connect(Listener::Client).jwt_handshake(&token, &keys.user).unwrap();
        client.publish("ann.a.x", "");
        assert_eq!(client.errors().is_empty(), is_allowed, "{name} {tag}");
    }
}

#[test]
fn a_deletion_needs_no_type_but_must_be_valid() {
    let mut fixture = Fixture::new("");
    fixture.push(&account(0), &json!({}));
    let nats = json!({"version": 2, "accounts": [account(0).public_key()]});
    for (offset, is_deleted) in [(-9, false), (999, true)] {
        let operator = &fixture.keys.operator;
        let token = jwt(operator, operator, "D", &json!({"exp": now() + offset}), &nats);
        let response = fixture.system.request("$SYS.REQ.CLAIMS.DELETE", &token).json();
        assert_eq!(login(&fixture.broker, &account(0)).is_err(), is_deleted, "{response}");
    }
}

/// There are 16^9 paths, so a search that enumerates them never responds.
#[test]
fn cycle_detection_does_not_enumerate_import_paths() {
    let mut accounts: Vec<_> = (0..10).map(account).collect();
    accounts.sort_by_key(KeyPair::public_key);
    for kind in ["stream", "service"] {
        let mut fixture = Fixture::new("");
        let mut imports = Vec::new();
        for account in &accounts {
            let exports = json!([{"subject": ">", "type": kind}]);
            let response =
                fixture.push(account, &json!({"nats": {"imports": imports, "exports": exports}}));
            assert_eq!(response["data"]["code"], 200, "{response}");
            let import = |bits: u8| {
                let subject =
                    [1, 2, 4, 8].map(|bit| if bits & bit == 0 { "*" } else { "a" }).join(".");
                json!({"subject": subject, "type": kind, "account": account.public_key()})
            };
            imports = (0..16).map(import).collect();
        }
        assert!(!fixture.broker.log().contains("Error adding"));
    }
}

#[test]
fn a_probe_can_ask_whether_an_operator_is_valid() {
    let operator = key(KeyPairType::Operator, 1);
    let claims = json!({"type": "operator", "version": 2});
    let broker = before_expiry(|expiry| {
        let token = jwt(&operator, &operator, "O", &json!({"exp": expiry}), &claims);
        let config = format!("operator: {token}\nresolver: MEMORY");
        let broker = Broker::try_with_args(Kind::DEFAULT, &config, &["-m", "-1"]).ok()?;
        (broker.monitor("/healthz?operators-valid=1")["status"] == "ok").then_some(broker)
    });
    eventually("the operator has expired", || {
        broker.monitor("/healthz?operators-valid=1")["error"].to_string().contains("JWT expired at")
    });
    assert_eq!(broker.monitor("/healthz")["status"], "ok");
}
