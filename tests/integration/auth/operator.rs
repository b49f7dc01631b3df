//! Operator mode: JWT accounts and users, compared with nats-server.

use std::io::{Read, Write};

use nkeys::{KeyPair, KeyPairType};
use serde_json::{Value, json};

use ringmesh_test_support::jwt::{Operator, jwt, key, merge, now};
use ringmesh_test_support::ports::Port;
use ringmesh_test_support::websocket::WebSocket;
use ringmesh_test_support::{Broker, Kind, before_expiry, on_each_kind};
use ringmesh_test_support::{Client, Listener};

on_each_kind! {
    jwt_permissions_are_enforced
    a_role_without_limits_has_none
    a_changed_role_disconnects_its_users
    user_info_has_only_the_expiry_of_the_user
    a_user_that_requires_a_proxy_is_rejected
    a_name_with_a_space_allows_nothing
    reload_revokes_users
    users_get_an_error_when_their_account_is_removed
    jwt_expiry_is_enforced
    account_connection_limit_is_enforced
    jwt_imports_and_exports_take_effect
    websocket_jwt_is_accepted_from_a_cookie
    accounts_are_pushed_to_a_running_server
    servers_of_a_cluster_have_the_same_accounts
    accounts_are_deleted_where_that_is_allowed
}

/// Connects and returns a CONNECT line with the JWT and the nonce signed by `signer`.
pub(crate) fn greet(broker: &Broker, jwt: &str, signer: Option<&KeyPair>) -> (Client, String) {
    let client = broker.connect(Listener::Client);
    assert_eq!(client.info["auth_required"], true);
    let signature =
        signer.map(|key| format!(",\"sig\":\"{}\"", client.sign_nonce(key))).unwrap_or_default();
    let connect = format!("{{\"verbose\":false,\"protocol\":1,\"jwt\":\"{jwt}\"{signature}}}");
    (client, format!("CONNECT {connect}"))
}

/// Authenticates and returns the INFO that names the account.
fn login(broker: &Broker, jwt: &str, signer: &KeyPair) -> (Client, String) {
    let (mut client, connect) = greet(broker, jwt, Some(signer));
    client.send_lines(&connect);
    assert_eq!(client.ping(), "");
    let info = client.read_until("\r\n");
    (client, info)
}

/// User JWTs by name, each with whether the nonce is signed.
fn users(tree: &Operator) -> Vec<(&'static str, String, bool)> {
    let Operator { account, signer, scope, user, .. } = tree;
    let (none, now) = (json!({}), now());
    let untrusted = key(KeyPairType::Account, 9);
    let user_with = |rights: Value| tree.user_jwt(account, &none, &rights);
    let good = user_with(json!({}));
    let (head, signature) = good.rsplit_once('.').unwrap();
    let changed =
        format!("{head}.{}{}", if signature.starts_with('A') { 'B' } else { 'A' }, &signature[1..]);
    let responses = json!({"pub": {"allow": ["a"]}, "resp": {"max": 1, "ttl": 0}});
    let tags = json!({"tags": ["team:red", "team:blue"]});
    vec![
        ("signed by the account", good.clone(), true),
        ("no signature", good.clone(), false),
        ("signed by a signing key", tree.user_jwt(signer, &none, &none), true),
        ("in scope", tree.user_jwt(scope, &none, &tags), true),
        ("in scope, without the tag", tree.user_jwt(scope, &none, &none), true),
        ("in scope, with limits", tree.user_jwt(scope, &none, &json!({"subs": -1})), true),
        ("signed by a stranger", tree.user_jwt(&untrusted, &none, &none), true),
        (
            "of an unknown account",
            jwt(&untrusted, user, "x", &none, &json!({"type": "user", "version": 2})),
            true,
        ),
        ("over", tree.user_jwt(account, &json!({"exp": now - 9}), &none), true),
        ("not yet", tree.user_jwt(account, &json!({"nbf": now + 99}), &none), true),
        (
            "not over",
            tree.user_jwt(account, &json!({"exp": now + 99, "nbf": now - 9}), &none),
            true,
        ),
        ("bearer", user_with(json!({"bearer_token": true})), false),
        ("from here", user_with(json!({"src": ["127.0.0.0/8"]})), true),
        ("from here, as a text", user_with(json!({"src": "10.0.0.0/8,127.0.0.0/8"})), true),
        ("from elsewhere", user_with(json!({"src": ["10.0.0.0/8"]})), true),
        ("by MQTT", user_with(json!({"allowed_connection_types": ["MQTT"]})), true),
        (
            "by known ways",
            user_with(json!({"allowed_connection_types": ["FOO", "standard"]})),
            true,
        ),
        ("by unknown ways", user_with(json!({"allowed_connection_types": ["FOO"]})), true),
        ("may publish", user_with(json!({"pub": {"allow": ["ann.>"]}})), true),
        ("may answer", user_with(responses), true),
        ("may not subscribe", user_with(json!({"sub": {"deny": ["Acme.>"]}})), true),
        ("a wrong subject", user_with(json!({"pub": {"allow": ["a b"]}})), true),
        ("small messages", user_with(json!({"payload": 4})), true),
        ("few subscriptions", user_with(json!({"subs": 1})), true),
        ("no messages", user_with(json!({"payload": 0})), true),
        ("changed", changed, true),
        ("cut", good[..good.len() / 2].to_owned(), true),
        ("noise", "eyJ".to_owned(), true),
        ("nothing", String::new(), true),
        ("an account's", tree.account_jwt(account, "Acme", &none), true),
        (
            "signed by the operator",
            jwt(&tree.operator, user, "x", &none, &json!({"type": "user", "version": 2})),
            true,
        ),
        ("null", user_with(json!({"tags": null, "src": null, "resp": null})), true),
    ]
}

/// Joins a response into one line, keeping only the client-specific fields of INFO.
fn without_info(output: &str) -> String {
    let line = |line: &str| match line.strip_prefix("INFO ") {
        None => line.to_owned(),
        Some(info) => {
            let info: Value = serde_json::from_str(info).unwrap();
            format!("INFO {} {}", info["max_payload"], info["remote_account"])
        }
    };
    output.split("\r\n").map(line).collect::<Vec<_>>().join(" ")
}

/// The response to each user JWT.
fn responses(kind: Kind, tree: &Operator, config: &str) -> Vec<String> {
    let server = Broker::with_config(kind, config);
    let mut responses = Vec::new();
    for (name, jwt, is_signed) in users(tree) {
        let (mut client, connect) = greet(&server, &jwt, is_signed.then_some(&tree.user));
        let mut response = format!("{name}: {}", without_info(&client.first_response(&connect)));
        if !response.contains("closed") {
            for line in [
                "SUB Acme.x 1",
                "SUB b 2",
                "SUB c 3",
                "PUB ann.red.1 1\nx",
                "PUB ann.blue.1 1\nx",
                "PUB secret 1\nx",
                "PUB b 5\nhello",
            ] {
                let output = without_info(&client.exchange(line));
                response.push_str(&format!(" / {output}"));
            }
        }
        responses.push(response);
    }
    responses
}

#[test]
fn jwt_validation_matches_nats_server() {
    let tree = Operator::new();
    let config = tree.config(&[(&tree.account, tree.usual_account(&json!({})))]);
    let reference = responses(Kind::NatsServer, &tree, &config);
    let ours = responses(Kind::Ringmesh { shards: 1 }, &tree, &config);
    let pairs = reference.iter().zip(&ours).filter(|(reference, ours)| reference != ours);
    let wrong: Vec<_> = pairs
        .map(|(reference, ours)| format!("nats-server {reference}\nringmesh    {ours}"))
        .collect();
    assert!(
        wrong.is_empty(),
        "{} of {} differ\n{}",
        wrong.len(),
        reference.len(),
        wrong.join("\n")
    );
}

fn jwt_permissions_are_enforced(kind: Kind) {
    let tree = Operator::new();
    let config = tree.config(&[(&tree.account, tree.usual_account(&json!({})))]);
    let server = Broker::with_config(kind, &config);
    let jwt = tree.user_jwt(&tree.scope, &json!({}), &json!({"tags": ["team:red"]}));
    let (mut client, info) = login(&server, &jwt, &tree.user);
    let account = tree.account.public_key();
    assert!(info.contains("\"max_payload\":100,"), "{info}");
    assert!(info.contains(&format!("\"remote_account\":\"{account}\"")), "{info}");
    let denied = "-ERR 'Permissions Violation for Publish to \"other\"'\r\n";
    assert_eq!(client.exchange("PUB other 0\n"), denied);
    assert_eq!(
        client.exchange("SUB ann.red.x 1\nPUB ann.red.x 1\nx"),
        "MSG ann.red.x 1 1\r\nx\r\n"
    );
    let user = tree.user.public_key();
    server.await_log(&format!("\"{account}/Acme/jwt:{user}\" - Publish Violation"));
}

/// A server whose account has one scoped signing key with this template.
fn with_role(tree: &Operator, kind: Kind, template: &Value) -> Broker {
    let scope = tree.scope.public_key();
    let scope = json!({"kind": "user_scope", "key": scope, "role": "r", "template": template});
    let account = tree.usual_account(&json!({ "signing_keys": [scope] }));
    Broker::with_config(kind, &tree.config(&[(&tree.account, account)]))
}

/// `nsc edit signing-key --role` writes a template without them.
fn a_role_without_limits_has_none(kind: Kind) {
    let tree = Operator::new();
    let none = json!({});
    let jwt = tree.user_jwt(&tree.scope, &none, &none);
    let server = with_role(&tree, kind, &json!({"pub": {"allow": ["x"]}, "sub": {}}));
    let (mut client, info) = login(&server, &jwt, &tree.user);
    assert!(info.contains("\"max_payload\":1048576,"), "{info}");
    assert_eq!(client.exchange("SUB x 1\nPUB x 1\nx"), "MSG x 1 1\r\nx\r\n");
    let server = with_role(&tree, kind, &json!({"pub": {}, "sub": {}, "payload": 0}));
    let (_, info) = login(&server, &jwt, &tree.user);
    assert!(info.contains("\"max_payload\":0,"), "{info}");
}

fn a_name_with_a_space_allows_nothing(kind: Kind) {
    let tree = Operator::new();
    let template =
        json!({"pub": {"allow": ["a.{{name()}}", "x"]}, "sub": {"allow": ["a.{{name()}}", "x"]}});
    let server = with_role(&tree, kind, &template);
    let account = tree.account.public_key();
    let rights = json!({"type": "user", "version": 2, "issuer_account": account});
    let jwt = jwt(&tree.scope, &tree.user, "un bar", &json!({}), &rights);
    let (mut client, _) = login(&server, &jwt, &tree.user);
    assert_eq!(client.exchange("SUB x 1\nPUB x 1\nx"), "MSG x 1 1\r\nx\r\n");
    let refused = client.exchange("SUB a.un bar 2");
    assert!(refused.starts_with("-ERR 'Permissions Violation for Subscription"), "{refused}");
}

fn reload_revokes_users(kind: Kind) {
    let tree = Operator::new();
    let config = |claims: &Value| tree.config(&[(&tree.account, tree.usual_account(claims))]);
    let server = Broker::with_config(kind, &config(&json!({})));
    let none = json!({});
    let jwts = [&tree.account, &tree.signer].map(|signer| tree.user_jwt(signer, &none, &none));
    let [mut own, mut signed] = jwts.each_ref().map(|jwt| login(&server, jwt, &tree.user).0);
    server.reload(&config(&json!({"signing_keys": []})));
    assert_eq!(signed.read_until_closed(), "<closed>");
    assert_eq!(own.ping().replace("PING\r\n", ""), "");
    let mut revoked = json!({"revocations": {}});
    revoked["revocations"][tree.user.public_key()] = json!(now());
    server.reload(&config(&revoked));
    assert_eq!(own.read_until_closed(), "-ERR 'User Authentication Revoked'\r\n<closed>");
    let (mut again, connect) = greet(&server, &jwts[0], Some(&tree.user));
    assert_eq!(again.first_response(&connect), "-ERR 'Authorization Violation' <closed>");
}

/// nats-server sends this error only within a second of authentication.
fn users_get_an_error_when_their_account_is_removed(kind: Kind) {
    if kind == Kind::NatsServer {
        return;
    }
    let tree = Operator::new();
    let none = json!({});
    let server =
        Broker::with_config(kind, &tree.config(&[(&tree.account, tree.usual_account(&none))]));
    let jwt = tree.user_jwt(&tree.account, &none, &none);
    let (mut client, _) = login(&server, &jwt, &tree.user);
    server.reload(&tree.config(&[]));
    assert_eq!(client.read_until_closed(), "-ERR 'Authorization Violation'\r\n<closed>");
}

fn jwt_expiry_is_enforced(kind: Kind) {
    let tree = Operator::new();
    let other = key(KeyPairType::Account, 7);
    let rights = json!({"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1});
    let member = jwt(&other, &tree.user, "bob", &json!({}), &rights);
    let (_server, mut clients) = before_expiry(|expiry| {
        let short = tree.account_until(&other, "Short", expiry, &json!({}));
        let usual = tree.usual_account(&json!({}));
        let server =
            Broker::with_config(kind, &tree.config(&[(&tree.account, usual), (&other, short)]));
        let user = tree.user_jwt(&tree.account, &json!({"exp": expiry}), &json!({}));
        let login = |jwt| server.connect(Listener::Client).jwt_handshake(jwt, &tree.user).ok();
        let clients = [login(&user)?, login(&member)?];
        Some((server, clients))
    });
    for (client, expired) in clients.iter_mut().zip(["User", "Account"]) {
        let end = client.read_until_closed();
        assert!(
            end.ends_with(&format!("-ERR '{expired} Authentication Expired'\r\n<closed>")),
            "{end}"
        );
    }
}

fn account_connection_limit_is_enforced(kind: Kind) {
    let tree = Operator::new();
    let limits = json!({"limits": {"conn": 2}});
    let config = tree.config(&[(&tree.account, tree.usual_account(&limits))]);
    let server = Broker::with_config(kind, &config);
    let jwt = tree.user_jwt(&tree.account, &json!({}), &json!({}));
    let (one, _) = login(&server, &jwt, &tree.user);
    let (_two, _) = login(&server, &jwt, &tree.user);
    let third = || {
        let (mut client, connect) = greet(&server, &jwt, Some(&tree.user));
        client.first_response(&connect)
    };
    assert_eq!(third(), "-ERR 'maximum account active connections exceeded' <closed>");
    drop(one);
    ringmesh_test_support::eventually("the closed connection's slot", || third().is_empty());
}

fn jwt_imports_and_exports_take_effect(kind: Kind) {
    let tree = Operator::new();
    let other = key(KeyPairType::Account, 7);
    let exports = json!({"exports": [
        {"name": "s", "subject": "st.>", "type": "stream"},
        {"name": "q", "subject": "sv.*", "type": "service"},
        {"name": "p", "subject": "private.>", "type": "stream", "token_req": true},
    ]});
    let from = tree.account.public_key();
    let activation = jwt(
        &tree.account,
        &other,
        "private.a",
        &json!({}),
        &json!({
            "type": "activation", "version": 2, "subject": "private.a", "kind": "stream",
        }),
    );
    let imports = json!({"imports": [
        {"subject": "st.>", "account": from, "type": "stream", "local_subject": "in.>"},
        {"subject": "sv.a", "account": from, "type": "service", "local_subject": "ask"},
        {"subject": "private.a", "account": from, "type": "stream", "token": activation},
        {"subject": "private.b", "account": from, "type": "stream"},
    ]});
    let config = tree.config(&[
        (&tree.account, tree.usual_account(&exports)),
        (&other, tree.account_jwt(&other, "Other", &imports)),
    ]);
    let server = Broker::with_config(kind, &config);
    let jwt_of = tree.user_jwt(&tree.account, &json!({}), &json!({}));
    let (mut service, _) = login(&server, &jwt_of, &tree.user);
    let rights = json!({"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1});
    let member = jwt(&other, &tree.user, "bob", &json!({}), &rights);
    let (mut member, _) = login(&server, &member, &tree.user);
    assert_eq!(service.exchange("SUB sv.* 1"), "");
    assert_eq!(member.exchange("SUB in.> 1\nSUB private.* 2\nSUB r 3"), "");
    service.send_lines("PUB st.x 1\na\nPUB private.b 1\nb\nPUB private.a 1\nc");
    assert_eq!(member.read_until("\r\nc\r\n"), "MSG in.x 1 1\r\na\r\nMSG private.a 2 1");
    member.send_lines("PUB ask r 2\nhi");
    service.read_until("hi\r\n");
}

fn websocket_jwt_is_accepted_from_a_cookie(kind: Kind) {
    let tree = Operator::new();
    let config = tree.config(&[(&tree.account, tree.usual_account(&json!({})))])
        + "websocket { listen: \"127.0.0.1:-1\", no_tls: true, jwt_cookie: j }\n";
    let server = Broker::with_config(kind, &config);
    let bearer = tree.user_jwt(&tree.account, &json!({}), &json!({"bearer_token": true}));
    let signer = tree.user_jwt(&tree.account, &json!({}), &json!({}));
    for (jwt, expected) in [(bearer, "PONG"), (signer, "-ERR 'Authorization Violation'")] {
        let stream = server.dial(Listener::WebSocket);
        let mut page = WebSocket::connect(stream, &format!("Cookie: j={jwt}\r\n"));
        page.write_all(b"CONNECT {\"verbose\":false}\r\nPING\r\n").unwrap();
        let mut received = String::new();
        while !received.contains(expected) {
            let mut chunk = [0; 4096];
            let length = page.read(&mut chunk).unwrap();
            assert!(length > 0, "{received}");
            received.push_str(&String::from_utf8_lossy(&chunk[..length]));
        }
    }
}

/// Sends a request and returns the response without the server metadata.
fn request(client: &mut Client, subject: &str, body: &str) -> String {
    client.send_lines(&format!("PUB {subject} in {}\n{body}", body.len()));
    let mut lines = std::iter::repeat_with(|| client.read_until("\r\n"));
    let head = lines.find(|line| line != "PING").unwrap();
    let length: usize = head.rsplit(' ').next().unwrap().parse().unwrap();
    let response = client.read_until("\r\n");
    assert_eq!(response.len(), length, "{head}");
    match serde_json::from_str::<Value>(&response) {
        Ok(mut response) => {
            assert!(response["server"]["id"].is_string(), "{response}");
            response.as_object_mut().unwrap().remove("server");
            response.to_string()
        }
        Err(_) => response,
    }
}

/// A system account client subscribed to replies on `in`.
fn system_client(tree: &Operator, broker: &Broker) -> Client {
    let rights = json!({"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1});
    let tool = jwt(&tree.system, &tree.user, "tool", &json!({}), &rights);
    let (mut tool, _) = login(broker, &tool, &tree.user);
    assert_eq!(tool.exchange("SUB in 1"), "");
    tool
}

/// A joining server syncs the existing accounts, and pushed JWTs reach both servers.
fn servers_of_a_cluster_have_the_same_accounts(kind: Kind) {
    let tree = Operator::new();
    let port = Port::reserve();
    for other in [Kind::NatsServer, Kind::SHARDED] {
        let home = tempfile::tempdir().unwrap();
        let start = |kind, name: &str, cluster: &str| {
            let config = tree.with_directory(&home.path().join(name), "200ms");
            let cluster = format!("cluster {{ name: C, {cluster} }}");
            Broker::with_config(kind, &format!("server_name: {name}\n{config}\n{cluster}\n"))
        };
        let first = start(other, "one", &format!("listen: {:?}", port.address()));
        let user = tree.user_jwt(&tree.account, &json!({}), &json!({}));
        let pushed = tree.usual_account(&json!({}));
        let response =
            request(&mut system_client(&tree, &first), "$SYS.REQ.CLAIMS.UPDATE", &pushed);
        assert!(response.contains("jwt updated"), "{response}");
        let dialling =
            format!("listen: \"127.0.0.1:-1\", routes: [ \"nats://{}\" ]", port.address());
        let second = start(kind, "two", &dialling);
        let file = home.path().join("two").join(format!("{}.jwt", tree.account.public_key()));
        let found = ringmesh_test_support::poll(|| {
            std::fs::read_to_string(&file).ok().filter(|stored| *stored == pushed)
        });
        assert!(found.is_some(), "{other}: {}", second.log());
        // Accounts take effect shortly after they are persisted.
        let client = ringmesh_test_support::poll(|| {
            let (mut client, connect) = greet(&second, &user, Some(&tree.user));
            client.send_lines(&connect);
            client.ping().is_empty().then_some(client)
        });
        let mut client = client.expect("the user may come in");

        let mut revoked = json!({"revocations": {}});
        revoked["revocations"][tree.user.public_key()] = json!(now());
        let newer = tree.usual_account(&revoked);
        request(&mut system_client(&tree, &first), "$SYS.REQ.CLAIMS.UPDATE", &newer);
        let output = client.read_until_closed();
        assert!(output.ends_with("-ERR 'User Authentication Revoked'\r\n<closed>"), "{output}");
    }
}

/// As `nsc push --prune` does it.
fn accounts_are_deleted_where_that_is_allowed(kind: Kind) {
    let tree = Operator::new();
    let (account, system) = (tree.account.public_key(), tree.system.public_key());
    let by = tree.operator.public_key();
    let delete = |signer: &KeyPair, data: Value| {
        let mut claims = json!({"type": "generic", "version": 2});
        merge(&mut claims, &data);
        jwt(signer, &tree.operator, "D", &json!({}), &claims)
    };
    for (allowed, is_hard) in [(false, false), (true, false), (true, true)] {
        let home = tempfile::tempdir().unwrap();
        let config = tree.with_directory(home.path(), "2m");
        let hard = if is_hard { ", hard_delete: true" } else { "" };
        let options = format!("allow_delete: {allowed}{hard}");
        let config = config.replace("allow_delete: false", &options);
        let server = Broker::with_config(kind, &config);
        let mut tool = system_client(&tree, &server);
        let pushed = tree.usual_account(&json!({}));
        request(&mut tool, "$SYS.REQ.CLAIMS.UPDATE", &pushed);
        let user = tree.user_jwt(&tree.account, &json!({}), &json!({}));
        let (mut client, _) = login(&server, &user, &tree.user);
        let mut send_request = |data: Value| {
            request(&mut tool, "$SYS.REQ.CLAIMS.DELETE", &delete(&tree.operator, data))
        };
        let failed = |why: &str| {
            let description = format!("delete accounts request by {by} failed - {why}");
            json!({"error": {"code": 500, "description": description}}).to_string()
        };
        let good = json!({"accounts": [account]});
        if !allowed {
            assert_eq!(send_request(good), failed("delete must be enabled in server config"));
            continue;
        }
        assert_eq!(send_request(json!({})), failed("malformed request"));
        assert_eq!(send_request(json!({"accounts": ["A"]})), failed("malformed request"));
        let refused = failed("not allowed to delete system account");
        assert_eq!(send_request(json!({"accounts": [system]})), refused);
        assert_eq!(client.ping(), "");
        let done = json!({"data": {"code": 200, "message": "deleted 1 accounts"}});
        assert_eq!(send_request(good.clone()), done.to_string());
        let output = client.read_until_closed();
        assert!(output.ends_with("-ERR 'Account Authentication Expired'\r\n<closed>"), "{output}");
        assert_eq!(home.path().join(format!("{account}.jwt.deleted")).exists(), !is_hard);
        assert!(!home.path().join(format!("{account}.jwt")).exists());
        assert_eq!(send_request(good), done.to_string(), "a repeated request");
        let mut later = super::callout::decode(&pushed);
        later["iat"] = json!(now());
        let changed = super::callout::sign(&tree.operator, &later);
        for (token, is_enabled) in [(pushed, false), (changed, true)] {
            // After a hard delete, nats-server takes the deleted JWT back.
            if is_hard && !is_enabled && kind == Kind::NatsServer {
                continue;
            }
            request(&mut tool, "$SYS.REQ.CLAIMS.UPDATE", &token);
            let session = server.connect(Listener::Client).jwt_handshake(&user, &tree.user);
            assert_eq!(session.is_ok(), is_enabled);
        }
    }
}

fn accounts_are_pushed_to_a_running_server(kind: Kind) {
    let tree = Operator::new();
    let home = tempfile::tempdir().unwrap();
    let directory = home.path().join("jwt");
    let server = Broker::with_config(kind, &tree.with_directory(&directory, "2m"));
    let mut tool = system_client(&tree, &server);
    let (account, system) = (tree.account.public_key(), tree.system.public_key());
    let lookup = format!("$SYS.REQ.ACCOUNT.{account}.CLAIMS.LOOKUP");
    assert_eq!(request(&mut tool, &lookup, ""), "");

    let failed = "jwt update resulted in error - ";
    let wrong = json!({"error": {
        "account": "n/a", "code": 500, "description": format!("{failed}expected 3 chunks"),
    }});
    assert_eq!(request(&mut tool, "$SYS.REQ.CLAIMS.UPDATE", "noise"), wrong.to_string());
    let pushed = tree.usual_account(&json!({}));
    let of_another = format!("$SYS.REQ.ACCOUNT.{system}.CLAIMS.UPDATE");
    let response = request(&mut tool, &of_another, &pushed);
    assert!(response.contains("subject does not match jwt content"), "{response}");

    let done = json!({"data": {"account": account, "code": 200, "message": "jwt updated"}});
    assert_eq!(request(&mut tool, "$SYS.REQ.CLAIMS.UPDATE", &pushed), done.to_string());
    assert_eq!(std::fs::read_to_string(directory.join(format!("{account}.jwt"))).unwrap(), pushed);
    assert_eq!(request(&mut tool, &lookup, ""), pushed);
    let listed = request(&mut tool, "$SYS.REQ.CLAIMS.LIST", "");
    assert!(listed.contains(&account) && listed.contains(&system), "{listed}");
    let user = tree.user_jwt(&tree.account, &json!({}), &json!({}));
    let (mut client, _) = login(&server, &user, &tree.user);

    let mut revoked = json!({"revocations": {}});
    revoked["revocations"][tree.user.public_key()] = json!(now());
    let subject = format!("$SYS.REQ.ACCOUNT.{account}.CLAIMS.UPDATE");
    let newer = tree.usual_account(&revoked);
    assert_eq!(request(&mut tool, &subject, &newer), done.to_string());
    assert_eq!(client.read_until_closed(), "-ERR 'User Authentication Revoked'\r\n<closed>");
    tool.send_lines("PUB $SYS.REQ.CLAIMS.PACK in 0\n");
    let mut packed = Vec::new();
    while packed.last().is_none_or(|line: &String| !line.is_empty()) {
        tool.read_until("\r\n");
        packed.push(tool.read_until("\r\n"));
    }
    assert!(packed.contains(&format!("{account}|{newer}")) && packed.len() == 3, "{packed:?}");
}

fn a_changed_role_disconnects_its_users(kind: Kind) {
    let (tree, none) = (Operator::new(), json!({}));
    let base = tree.config(&[(&tree.account, "ACCOUNT_JWT".to_owned())]);
    let config = |payload: u32, name: &str| {
        let template = json!({"pub": {}, "sub": {}, "payload": payload});
        let key = tree.scope.public_key();
        let scope = json!({"kind": "user_scope", "key": key, "role": "r", "template": template});
        let account = tree.account_jwt(&tree.account, name, &json!({ "signing_keys": [scope] }));
        base.replace("ACCOUNT_JWT", &account)
    };
    let server = Broker::with_config(kind, &config(5, "A"));
    let (mut scoped, _) = login(&server, &tree.user_jwt(&tree.scope, &none, &none), &tree.user);
    let (mut other, _) = login(&server, &tree.user_jwt(&tree.account, &none, &none), &tree.user);
    server.reload(&config(5, "B"));
    assert_eq!(without_info(&scoped.ping()), "");
    server.reload(&config(50, "B"));
    scoped.read_until_closed();
    assert!(!other.ping().contains("<closed>"));
}

fn user_info_has_only_the_expiry_of_the_user(kind: Kind) {
    let (tree, none) = (Operator::new(), json!({}));
    let account = tree.account_until(&tree.account, "Acme", now() + 9000, &none);
    let server = Broker::with_config(kind, &tree.config(&[(&tree.account, account)]));
    for (standard, expires) in [(json!({}), false), (json!({"exp": now() + 90_000}), true)] {
        let jwt = tree.user_jwt(&tree.account, &standard, &none);
        let mut client = server.connect(Listener::Client).jwt_handshake(&jwt, &tree.user).unwrap();
        let info = client.request("$SYS.REQ.USER.INFO", "").json();
        assert_eq!(info["data"].get("expires").is_some(), expires, "{info}");
    }
}

fn a_user_that_requires_a_proxy_is_rejected(kind: Kind) {
    let (tree, none) = (Operator::new(), json!({}));
    let config = tree.config(&[(&tree.account, tree.usual_account(&none))]);
    let server = Broker::with_config(kind, &(config + "http: 127.0.0.1:-1"));
    let jwt = tree.user_jwt(&tree.account, &none, &json!({"proxy_required": true}));
    let refused = server.connect(Listener::Client).jwt_handshake(&jwt, &tree.user);
    assert!(refused.err().unwrap().contains("Authorization Violation"));
    ringmesh_test_support::eventually("the reason is reported", || {
        server.monitor("/connz?state=closed").to_string().contains("Proxy Required")
    });
}

#[test]
fn a_push_is_in_effect_on_all_shards_when_it_is_acknowledged() {
    let (tree, home, none) = (Operator::new(), tempfile::tempdir().unwrap(), json!({}));
    let config = tree.with_directory(home.path(), "2m");
    let server = Broker::with_config(Kind::Ringmesh { shards: 4 }, &config);
    let mut tool = super::operator_options::login(&server, &tree.system, &none).unwrap();
    let mut push = |subject: &str| {
        let rights = json!({"default_permissions": {"pub": {"deny": [subject]}}});
        let jwt = tree.account_jwt(&tree.account, "Acme", &rights);
        assert_eq!(tool.request("$SYS.REQ.CLAIMS.UPDATE", &jwt).json()["data"]["code"], 200);
    };
    push("first");
    let jwt = tree.user_jwt(&tree.account, &none, &none);
    let mut clients: Vec<_> = (0..4).map(|_| login(&server, &jwt, &tree.user).0).collect();
    for round in 0..8 {
        push(&format!("s{round}"));
        for client in &mut clients {
            let response = client.exchange(&format!("PUB s{round} 0\n"));
            assert!(response.contains("Permissions Violation"), "round {round}: {response}");
        }
    }
}
