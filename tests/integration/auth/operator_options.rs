//! Operator mode: resolver options, pushed accounts and time restrictions.

use nkeys::{KeyPair, KeyPairType};
use serde_json::{Value, json};

use ringmesh_test_support::jwt::{Operator, jwt, key, merge, now};
use ringmesh_test_support::{Broker, Client, Kind, Listener, on_each_kind};

on_each_kind! {
    clients_without_a_jwt_get_the_default_sentinel
    only_users_of_pinned_accounts_log_in
    users_log_in_only_at_their_connect_times
    an_account_imports_its_own_connz_from_the_system_account
}

const VIOLATION: &str = "-ERR 'Authorization Violation'";

/// Logs in as a user without limits, to whose claims `rights` are added.
pub(super) fn login(broker: &Broker, account: &KeyPair, rights: &Value) -> Result<Client, String> {
    let mut claims = json!({"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1});
    merge(&mut claims, rights);
    let user = key(KeyPairType::User, 6);
    broker
        .connect(Listener::Client)
        .jwt_handshake(&jwt(account, &user, "ann", &json!({}), &claims), &user)
}

fn with_account(tree: &Operator, claims: &Value) -> String {
    tree.config(&[(&tree.account, tree.account_jwt(&tree.account, "Acme", claims))])
}

fn user_info(client: &mut Client) -> Value {
    client.request("$SYS.REQ.USER.INFO", "").json()["data"].take()
}

fn clients_without_a_jwt_get_the_default_sentinel(kind: Kind) {
    let tree = Operator::new();
    let rights = json!({"bearer_token": true, "pub": {"deny": ["secret"]}});
    let sentinel = tree.user_jwt(&tree.account, &json!({}), &rights);
    let config = with_account(&tree, &json!({})) + &format!("default_sentinel: {sentinel}");
    let broker = Broker::with_config(kind, &config);
    for fields in ["", r#""jwt":"a password""#] {
        let mut client = broker.client_with(fields);
        assert_eq!(user_info(&mut client)["account"], tree.account.public_key());
        client.publish("secret", "");
        assert_eq!(client.errors().len(), 1, "its permissions apply");
    }
    let unknown = key(KeyPairType::Account, 9);
    assert_eq!(login(&broker, &unknown, &json!({})).err().as_deref(), Some(VIOLATION));
}

fn only_users_of_pinned_accounts_log_in(kind: Kind) {
    let tree = Operator::new();
    let accounts = with_account(&tree, &json!({}));
    let config =
        |pinned: &KeyPair| format!("{accounts}resolver_pinned_accounts: [{}]", pinned.public_key());
    let broker = Broker::with_config(kind, &config(&tree.account));
    let mut client = login(&broker, &tree.account, &json!({})).unwrap();
    broker.reload(&config(&key(KeyPairType::Account, 9)));
    client.await_text(VIOLATION);
    assert_eq!(login(&broker, &tree.account, &json!({})).err().as_deref(), Some(VIOLATION));
    login(&broker, &tree.system, &json!({})).unwrap();
}

fn users_log_in_only_at_their_connect_times(kind: Kind) {
    const HOUR: i64 = 3600;
    let tree = Operator::new();
    let broker = Broker::with_config(kind, &with_account(&tree, &json!({})));
    let time = |hours: i64| {
        let second = (now() + hours * HOUR) % (24 * HOUR);
        format!("{:02}:{:02}:{:02}", second / HOUR, second / 60 % 60, second % 60)
    };
    let between = |start, end| {
        let times = json!([{"start": time(start), "end": time(end)}]);
        login(&broker, &tree.account, &json!({"times": times, "times_location": "UTC"}))
    };
    assert_eq!(between(1, 2).err().as_deref(), Some(VIOLATION));
    let info = user_info(&mut between(-1, 2).unwrap());
    assert_eq!(info["user_name"], "ann");
    let seconds = info["expires"].as_i64().expect("the session ends") / 1_000_000_000;
    assert!((HOUR..=2 * HOUR).contains(&seconds), "{info}");
}

fn an_account_imports_its_own_connz_from_the_system_account(kind: Kind) {
    let tree = Operator::new();
    let import = |of: &KeyPair, local: &str| {
        json!({
            "type": "service", "account": tree.system.public_key(), "local_subject": local,
            "subject": format!("$SYS.REQ.ACCOUNT.{}.CONNZ", of.public_key()),
        })
    };
    let imports = [import(&tree.account, "own"), import(&tree.system, "other")];
    let broker = Broker::with_config(kind, &with_account(&tree, &json!({"imports": imports})));
    let mut client = login(&broker, &tree.account, &json!({})).unwrap();
    assert_eq!(client.request("own", "").json()["data"]["num_connections"], 1);
    assert!(client.request("other", "").is_no_responders());
}

#[test]
fn a_full_resolver_starts_empty_and_monitors_pushed_accounts() {
    let tree = Operator::new();
    let config = tree.config(&[]);
    let (operator, _) = config.split_once("resolver: MEMORY").unwrap();
    let mut broker = Broker::sharded(&format!("{operator}resolver {{ type: full, dir: {{dir}} }}"));
    let mut admin = login(&broker, &tree.system, &json!({})).unwrap();
    let mut push = |jwt: String| {
        let response = admin.request("$SYS.REQ.CLAIMS.UPDATE", &jwt).json();
        assert_eq!(response["data"]["code"], 200, "{response}");
    };
    push(tree.account_jwt(
        &tree.system,
        "SYS",
        &json!({"signing_keys": [tree.signer.public_key()]}),
    ));
    push(tree.account_jwt(&tree.account, "Acme", &json!({})));

    let name = tree.account.public_key();
    let listed = broker.monitor("/accountz");
    assert!(listed["accounts"].as_array().unwrap().contains(&json!(name)), "{listed}");
    // Every shard has applied the push before it responds to this.
    broker.monitor("/connz");
    let _client = login(&broker, &tree.account, &json!({})).unwrap();
    assert_eq!(broker.monitor(&format!("/connz?acc={name}"))["num_connections"], 1);
    assert!(broker.monitor("/accstatz").to_string().contains(&name));

    broker.restart();
    login(&broker, &tree.signer, &json!({"issuer_account": tree.system.public_key()})).unwrap();
}

#[test]
fn a_refused_reload_does_not_change_the_trusted_operator() {
    let tree = Operator::new();
    let (operator, account) = (key(KeyPairType::Operator, 8), key(KeyPairType::Account, 9));
    let other = Operator { operator, account, ..Operator::new() };
    let config = |tree: &Operator, tls: &str| {
        let resolver = "resolver { type: full, dir: {dir} }";
        with_account(tree, &json!({})).replace("resolver: MEMORY", resolver)
            + &format!("cluster {{ name: c, listen: \"127.0.0.1:-1\"\n {tls} }}")
    };
    let broker = Broker::sharded(&config(&tree, ""));
    let mut admin = login(&broker, &tree.system, &json!({})).unwrap();
    // This passes the parser, and fails when the certificates are loaded.
    let log = broker.try_reload(&config(&other, "tls {}")).unwrap_err();
    assert!(log.contains("needs cert_file"), "{log}");

    let pushed = tree.account_jwt(&key(KeyPairType::Account, 10), "New", &json!({}));
    assert_eq!(admin.request("$SYS.REQ.CLAIMS.UPDATE", &pushed).json()["data"]["code"], 200);
    // Every shard has applied the push before it responds to this.
    broker.monitor("/connz");
    assert_eq!(login(&broker, &other.account, &json!({})).err().as_deref(), Some(VIOLATION));
    login(&broker, &tree.account, &json!({})).unwrap();
}
