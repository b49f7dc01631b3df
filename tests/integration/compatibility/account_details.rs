//! What monitoring and system events say about accounts, operators and JWT users.

use nkeys::KeyPairType;
use serde_json::{Value, json};

use ringmesh_test_support::jwt::{Operator, jwt, key};
use ringmesh_test_support::{Broker, Kind, Listener, on_each_kind, poll};

on_each_kind! {
    monitoring_shows_the_claims_of_operators_accounts_and_users
    monitoring_shows_the_options_of_leaf_nodes
}

fn start(kind: Kind, config: &str) -> Broker {
    Broker::with_args(kind, config, &["-m", "-1"])
}

#[test]
fn accountz_lists_mappings_exports_and_imports_like_nats_server() {
    let config = r#"accounts {
        E { exports: [
            { stream: "news.*", accounts: [ I ] }
            { service: stock, latency { subject: results, sampling: 50 } }
            { service: feed, response: stream }
        ] }
        I {
            mappings { a: b, "c.*": [ { dest: "d.$1", weight: 100, cluster: X }, { dest: "e.$1", weight: 100 } ] }
            imports: [
                { stream: { account: E, subject: "news.*" }, prefix: in }
                { service: { account: E, subject: stock }, to: ask, share: true }
            ]
        }
    }"#;
    let [reference, ours] = [Kind::NatsServer, Kind::DEFAULT].map(|kind| {
        let broker = start(kind, config);
        let detail =
            |name| broker.monitor(&format!("/accountz?acc={name}"))["account_detail"].take();
        let sorted = |list: &Value| {
            let mut list = list.as_array().unwrap().clone();
            // nats-server also lists the implicit imports of the system API.
            list.retain(|entry| entry["account"] != "$SYS");
            list.sort_by_key(|entry| entry["subject"].to_string());
            list
        };
        let (exporter, importer) = (detail("E"), detail("I"));
        (sorted(&exporter["exports"]), sorted(&importer["imports"]), importer["mappings"].clone())
    });
    assert_eq!(ours, reference);
}

fn monitoring_shows_the_claims_of_operators_accounts_and_users(kind: Kind) {
    let (tree, absent) = (Operator::new(), key(KeyPairType::Account, 9));
    let import = json!({"subject": "x", "type": "stream", "account": absent.public_key()});
    let claims = json!({"tags": ["gold"], "revocations": {"*": 1}, "imports": [import]});
    let token = tree.account_jwt(&tree.account, "Acme", &claims);
    let (name, other) = (tree.account.public_key(), &tree.signer);
    let accounts =
        [(&tree.account, token.clone()), (other, tree.account_jwt(other, "X", &json!({})))];
    let broker =
        start(kind, &format!("{}resolver_pinned_accounts: [{name}]", tree.config(&accounts)));
    let login = |account| {
        let claims =
            json!({"type": "user", "version": 2, "subs": -1, "payload": -1, "tags": ["red"]});
        let user = jwt(account, &tree.user, "ann", &json!({}), &claims);
        broker.connect(Listener::Client).jwt_handshake(&user, &tree.user)
    };
    let mut events = login(&tree.system).unwrap();
    events.subscribe(&format!("$SYS.ACCOUNT.{name}.CONNECT"));
    events.flush();
    let _client = login(&tree.account).unwrap();
    assert!(login(other).is_err());

    let event = events.message().json()["client"].take();
    let listed = broker.monitor(&format!("/connz?auth=1&acc={name}"))["connections"][0].take();
    for client in [event, listed] {
        assert_eq!((&client["tags"], &client["issuer_key"]), (&json!(["red"]), &json!(name)));
    }
    let detail = broker.monitor(&format!("/accountz?acc={name}"))["account_detail"].take();
    assert_eq!((&detail["jwt"], &detail["tags"]), (&json!(token), &json!(["gold"])));
    assert_eq!(detail["issuer_key"], tree.operator.public_key());
    assert_eq!(detail["decoded_jwt"]["name"], "Acme");
    assert!(detail["revoked_user"]["*"].is_string() && detail["complete"] == false, "{detail}");
    let varz = broker.monitor("/varz");
    assert_eq!(varz["trusted_operators_claim"][0]["sub"], tree.operator.public_key());
    assert!(varz["trusted_operators_jwt"][0].is_string() && varz["pinned_account_fails"] == 1);
}

fn monitoring_shows_the_options_of_leaf_nodes(kind: Kind) {
    let config = "leafnodes { listen: {leaf} }, websocket { listen: {websocket}, no_tls: true }
        jetstream { store_dir: {dir}, domain: hub }, write_timeout: close
        accounts { $SYS { users: [ { user: sys, password: p } ] } }";
    let hub = start(kind, config);
    let url = format!("ws://{}", hub.address(Listener::WebSocket));
    let remote = format!("{{ url: {url:?}, request_isolation: true, deny_exports: x }}");
    let leaf = start(kind, &format!("leafnodes {{ remotes: [ {remote} ] }}"));
    assert_eq!(leaf.monitor("/varz")["leaf"]["remotes"][0]["deny"], json!({"exports": ["x"]}));
    let listed = poll(|| {
        Some(hub.monitor("/leafz")["leafs"][0].clone()).filter(|leaf| leaf["is_isolated"] == true)
    });
    assert_eq!(listed.unwrap()["websocket"], true);
    assert_eq!(hub.monitor("/varz")["write_timeout"], "close");
    let response = hub.login("sys", "p").request("$SYS.REQ.SERVER.PING", r#"{"domain":"hub"}"#);
    assert_eq!(response.json()["server"]["domain"], "hub");
}
