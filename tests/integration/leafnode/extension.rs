//! Leaf nodes that extend the JetStream of their hub.

use std::io::{BufRead, BufReader, Write};
use std::time::Duration;

use ringmesh_test_support::client::{Client, Message, await_interest, new_inbox};
use ringmesh_test_support::jwt::Operator;
use ringmesh_test_support::layout::ringmesh;
use ringmesh_test_support::mqtt::{Client as Device, Options};
use ringmesh_test_support::{Broker, Kind, Listener, eventually, poll};
use serde_json::{Value, json};

const ACCOUNTS: &str = "accounts {
    SYS { users: [ { user: sys, password: p } ] }
    A {
      users: [ { user: a, password: p } ]
      jetstream: enabled
      exports: [ { service: '$JS.API.>' } ]
    }
    B {
      users: [ { user: b, password: p } ]
      imports: [ { service { account: A, subject: '$JS.API.>' } } ]
    }
  }
  system_account: SYS
  no_auth_user: a";
const WILL_EXTEND: &str = "extension_hint: will_extend";
const LISTENER: &str = "leafnodes { listen: {leaf}, authorization { timeout: 30 } }";

fn config(name: &str, jetstream: &str, more: &str) -> String {
    format!(
        "server_name: {name}\n{ACCOUNTS}\njetstream {{ store_dir: {{dir}}, {jetstream} }}\n{more}"
    )
}

fn start(kind: Kind, config: &str) -> Broker {
    Broker::with_args(kind, config, &["-m", "-1"])
}

/// Starts servers with 1, 2, ... shards. `more` completes the configuration of each.
fn cluster(
    name: &str,
    size: usize,
    jetstream: &str,
    more: impl Fn(usize) -> String,
) -> Vec<Broker> {
    let mut servers: Vec<Broker> = Vec::new();
    for number in 0..size {
        let seed = servers.first().map(|seed| format!("nats://{}", seed.address(Listener::Route)));
        let routes = Vec::from_iter(seed);
        let block = format!("cluster {{ name: {name}, listen: {{route}}, routes: {routes:?} }}");
        let more = format!("{block}\n{}", more(number));
        servers
            .push(start(ringmesh(number), &config(&format!("{name}{number}"), jetstream, &more)));
    }
    servers
}

fn hubs(jetstream: &str) -> Vec<Broker> {
    let hubs = cluster("hub", 2, jetstream, |_| LISTENER.into());
    await_members(&hubs, 2);
    hubs
}

/// A remote of `account` that logs in as `user`, and tries the servers in order.
fn remote(user: &str, account: &str, servers: [&Broker; 2]) -> String {
    let mut urls = servers
        .map(|server| format!("nats-leaf://{user}:p@{}", server.address(Listener::Leaf)))
        .to_vec();
    urls.dedup();
    format!("{{ urls: {urls:?}, account: {account}, no_randomize: true }}")
}

fn leafnodes(remotes: &[String]) -> String {
    format!("leafnodes {{ reconnect: 1, remotes: [ {} ] }}", remotes.join("\n"))
}

/// Remotes for the system account and the tenants, which may prefer different servers.
fn remotes(system: &Broker, tenant: &Broker) -> String {
    leafnodes(&[
        remote("sys", "SYS", [system, tenant]),
        remote("a", "A", [tenant, system]),
        remote("b", "B", [tenant, system]),
    ])
}

/// The error code of a request for the names of account A's streams, if any.
fn api_error(server: &Broker) -> Value {
    server.client().js("STREAM.NAMES", "")["error"]["err_code"].take()
}

#[track_caller]
fn await_members<'a>(servers: impl IntoIterator<Item = &'a Broker>, count: usize) {
    for server in servers {
        eventually("a formed JetStream", || {
            server.monitor("/healthz")["status"] == "ok"
                && server.monitor("/jsz")["meta_cluster"]["cluster_size"] == count
        });
    }
}

fn create(server: &Broker, name: &str, replicas: usize, placement: &Value) -> Value {
    let config = json!({
        "name": format!("KV_{name}"),
        "subjects": [format!("$KV.{name}.>")],
        "allow_direct": true,
        "num_replicas": replicas,
        "placement": placement,
    });
    server.client().js_ok(&format!("STREAM.CREATE.KV_{name}"), config)["cluster"].take()
}

fn messages(server: &Broker, name: &str) -> Value {
    server.client().js_ok(&format!("STREAM.INFO.KV_{name}"), "")["state"]["messages"].take()
}

/// Makes a request, and leaves its subscription open so that a second response would be noticed.
///
/// During an election the request gets a status or no response. Each attempt has an inbox of its
/// own, so the late response to an earlier one does not count as a second.
#[track_caller]
fn request_once(client: &mut Client, subject: &str, headers: &[&str], payload: &str) -> Message {
    let response = poll(|| {
        let inbox = new_inbox();
        let sid = client.subscribe(&inbox);
        client.publish_message(subject, &inbox, headers, payload.as_bytes());
        let response = client.message_within(sid, Duration::from_secs(3));
        let response = response.filter(|response| response.status().is_none());
        if response.is_none() {
            client.unsubscribe(sid);
            client.flush();
            while client.message_within(sid, Duration::ZERO).is_some() {}
        }
        response
    });
    response.expect("a response")
}

/// Writes, reads and consumes a new bucket on each server, and checks that nothing happens twice.
fn use_everywhere(servers: &[&Broker], name: &str) {
    // A delivery that an election drops is repeated after this second.
    let config =
        json!({ "durable_name": "c", "ack_policy": "explicit", "ack_wait": 1_000_000_000 });
    let body = json!({ "stream_name": format!("KV_{name}"), "config": config });
    servers[0].client().js_ok(&format!("CONSUMER.CREATE.KV_{name}.c"), body);
    let mut clients: Vec<_> = servers.iter().map(|server| server.client()).collect();
    for (seq, client) in (1..).zip(&mut clients) {
        let (key, value) = (format!("$KV.{name}.{seq}"), format!("value {seq}"));
        let id = format!("Nats-Msg-Id: {seq}");
        assert_eq!(request_once(client, &key, &[&id], &value).json()["seq"], seq);
        let get = format!("$JS.API.DIRECT.GET.KV_{name}.{key}");
        assert_eq!(request_once(client, &get, &[], "").text(), value);
        let pull = format!("$JS.API.CONSUMER.MSG.NEXT.KV_{name}.c");
        let delivery = request_once(client, &pull, &[], "");
        assert_eq!(delivery.text(), value);
        request_once(client, &delivery.reply.unwrap(), &[], "+ACK");
        for subject in ["$JS.API.STREAM.NAMES", "$JS.hub.API.STREAM.NAMES"] {
            request_once(client, subject, &[], "");
        }
    }
    // A duplicate would be ahead of these messages.
    ringmesh_test_support::client::await_interest_all(&mut clients);
    clients.iter_mut().for_each(|client| assert_eq!(client.take_all(), []));
    assert_eq!(messages(servers[0], name), servers.len());
}

#[test]
#[ignore = "slow"]
fn a_leaf_cluster_extends_its_hub_and_outlives_it() {
    let mut hubs = hubs("domain: hub");
    let remotes = |number: usize| remotes(&hubs[number % 2], &hubs[number / 2]);
    let mut leaves = cluster("edge", 3, &format!("domain: hub, {WILL_EXTEND}"), remotes);
    await_members(hubs.iter().chain(&leaves), 5);
    assert_eq!(create(&hubs[0], "E", 3, &json!({ "cluster": "edge" }))["name"], "edge");
    assert_eq!(create(&leaves[1], "H", 2, &json!({ "cluster": "hub" }))["name"], "hub");
    let all: Vec<_> = hubs.iter().chain(&leaves).collect();
    ["E", "H"].into_iter().for_each(|name| use_everywhere(&all, name));

    hubs.iter_mut().for_each(Broker::kill);
    leaves[2].restart();
    leaves[2].client().store("$KV.E.offline", 6, "");
    assert_eq!(messages(&leaves[0], "E"), 6);
    // A request that is sent to the lost leader has an unknown outcome, and gets no response.
    eventually("no leader", || leaves[0].monitor("/jsz")["meta_cluster"]["leader"].is_null());
    let refused = leaves[0].client().js("STREAM.CREATE.X", json!({ "name": "X" }));
    assert_eq!(refused["error"]["err_code"], 10008, "{refused}");

    hubs.iter_mut().for_each(Broker::restart);
    await_members(hubs.iter().chain(&leaves), 5);
    hubs[1].client().store("$KV.E.online", 7, "");
    leaves[2].client().store("$KV.H.online", 6, "");
    assert_eq!(create(&leaves[2], "N", 3, &Value::Null)["name"], "edge");
    let leader = leaves[0].monitor("/jsz")["meta_cluster"]["leader"].take();
    assert!(leader.as_str().is_none_or(|name| !name.starts_with("edge")), "{leader}");
}

#[test]
#[ignore = "slow"]
fn spokes_reach_each_other_through_the_hub() {
    // Replication is not subject to `max_payload`.
    let small = "max_payload: 4096";
    let hubs = cluster("hub", 2, "domain: hub", |_| format!("{LISTENER}\n{small}"));
    let mut spokes = [0, 1].map(|number| {
        let remotes = remotes(&hubs[number], &hubs[1 - number]);
        let more = format!("{remotes}\n{small}\nserver_tags: [ site{number} ]");
        let jetstream = format!("domain: hub, {WILL_EXTEND}");
        start(ringmesh(number + 1), &config(&format!("spoke{number}"), &jetstream, &more))
    });
    await_members(hubs.iter().chain(&spokes), 4);
    assert_eq!(create(&spokes[0], "S", 1, &json!({ "tags": ["site1"] }))["leader"], "spoke1");
    use_everywhere(&spokes.iter().chain(&hubs).collect::<Vec<_>>(), "S");
    (5..10).for_each(|seq| spokes[0].client().store("$KV.S.large", seq, &"x".repeat(4000)));

    spokes[1].restart();
    spokes[0].client().store("$KV.S.restarted", 10, "");
    let mut client = spokes[0].client();
    let mut config = client.js_ok("STREAM.INFO.KV_S", "")["config"].take();
    config["placement"] = json!({ "cluster": "hub" });
    client.js_ok("STREAM.UPDATE.KV_S", config);
    eventually("a completed move", || {
        let cluster = client.js_ok("STREAM.INFO.KV_S", "")["cluster"].take();
        cluster["name"] == "hub" && cluster["desired"].is_null()
    });
    assert_eq!(messages(&hubs[0], "S"), 10);
}

#[test]
fn a_formerly_standalone_leaf_node_shares_imports_and_mqtt_sessions() {
    const MQTT: &str = "mqtt { listen: {mqtt}, stream_replicas: 1 }";
    let hubs = cluster("hub", 2, "", |_| format!("{LISTENER}\n{MQTT}"));
    let more = format!("{}\n{MQTT}", remotes(&hubs[0], &hubs[0]));
    let mut leaf = start(ringmesh(1), &config("edge", "", &more));
    leaf.write_config(&config("edge", WILL_EXTEND, &more));
    leaf.restart();
    await_members(hubs.iter().chain([&leaf]), 3);

    // A wildcard subscriber draws the request across, where the same import exists.
    let (mut importer, mut other) = (leaf.login("b", "p"), hubs[0].login("b", "p"));
    let requests = other.subscribe("$JS.API.>");
    let responses = importer.subscribe("responses");
    eventually("a request that crosses", || {
        importer.publish_with_reply("$JS.API.STREAM.NAMES", "responses", "");
        let code = importer.message_of(responses).json()["error"]["err_code"].take();
        assert!(code.is_null() || code == 10008, "{code}");
        other.flush();
        other.message_within(requests, Duration::ZERO).is_some()
    });
    other.js_ok("STREAM.NAMES", "");
    await_interest(&mut other, &mut importer);
    assert_eq!(importer.take_all(), []);

    create(&hubs[0], "H", 1, &Value::Null);
    leaf.client().store("$KV.H.key", 1, "");
    let mut device = Device::connect(&leaf, &Options::persistent("roaming"));
    device.subscribe("news", 1);
    device.disconnect();
    assert!(Device::resume(&hubs[1], &Options::persistent("roaming")).1);
}

#[test]
fn a_leaf_node_with_streams_keeps_them() {
    let hubs = hubs("");
    create(&hubs[0], "H", 1, &Value::Null);
    let remotes = remotes(&hubs[0], &hubs[0]);
    let mut leaf = start(ringmesh(1), &config("edge", "", &remotes));
    leaf.await_log("JetStream is not extended to the hub");
    create(&leaf, "L", 1, &Value::Null);
    leaf.client().store("$KV.L.key", 1, "");

    let extending = config("edge", WILL_EXTEND, &remotes);
    assert!(leaf.try_reload(&extending).unwrap_err().contains("extension_hint"));
    leaf.restart();
    leaf.await_log("this server has had streams of its own");
    await_members([&leaf], 1);
    await_members(&hubs, 2);
    leaf.client().store("$KV.L.key", 2, "");
    await_interest(&mut leaf.client(), &mut hubs[0].client());
    for (server, name) in [(&leaf, "KV_L"), (&hubs[0], "KV_H")] {
        assert_eq!(server.client().js_ok("STREAM.NAMES", "")["streams"], json!([name]));
    }
}

#[test]
fn a_leaf_cluster_without_the_hint_has_its_own_jetstream() {
    const REMEDY: &str = "set extension_hint: will_extend";
    let mut hubs = hubs("");
    create(&hubs[0], "H", 1, &Value::Null);
    let remotes = remotes(&hubs[0], &hubs[0]);
    hubs[0].kill();
    let leaves = cluster("edge", 2, "", |_| remotes.clone());
    await_members(&leaves, 2);
    hubs[0].restart();
    leaves.iter().for_each(|leaf| leaf.await_log(REMEDY));
    assert_eq!(create(&leaves[0], "L", 2, &Value::Null)["name"], "edge");
    assert_eq!(leaves[1].client().js_ok("STREAM.NAMES", "")["streams"], json!(["KV_L"]));
    await_members(&hubs, 2);
    assert_eq!(leaves[0].log().matches(REMEDY).count(), 1);
}

#[test]
fn an_account_bound_to_another_name_has_no_jetstream() {
    let mut hubs = hubs("");
    let hub = [&hubs[0]; 2];
    let with_tenant = |tenant: String| {
        config("edge", WILL_EXTEND, &leafnodes(&[remote("sys", "SYS", hub), tenant]))
    };
    let [matching, other, rejected] =
        ["a", "b", "nobody"].map(|user| with_tenant(remote(user, "A", hub)));
    let mut leaf = start(ringmesh(1), &matching);
    await_members(hubs.iter().chain([&leaf]), 3);
    eventually("a confirmed account", || api_error(&leaf).is_null());
    create(&hubs[0], "S", 1, &json!({ "cluster": "edge" }));
    leaf.client().store("$KV.S.key", 1, "secret");
    let assert_withheld = |leaf: &Broker| {
        eventually("a withheld account", || api_error(leaf) == 10039);
        let mut client = leaf.client();
        let refused = client.js("STREAM.CREATE.X", json!({ "name": "X" }));
        assert_eq!(refused["error"]["err_code"], 10039, "{refused}");
        // The stream on this server is out of reach, too.
        for subject in ["$JS.API.DIRECT.GET.KV_S.$KV.S.key", "$KV.S.key"] {
            eventually("no responders", || client.request(subject, "").is_no_responders());
        }
    };

    leaf.write_config(&other);
    leaf.restart();
    leaf.await_log("the hub binds it to account \"B\"");
    await_members([&leaf], 3);
    assert_withheld(&leaf);

    // The namesake's request reaches the stream's server, which discloses it to nobody.
    let mut spy = leaf.client();
    spy.subscribe("$JS.EVENT.>");
    spy.flush();
    assert_eq!(
        hubs[0].client().js_when_available("STREAM.INFO.KV_S", "")["error"]["err_code"],
        10039
    );
    assert_eq!(api_error(&leaf), 10039);
    spy.flush();
    assert!(spy.take_all().is_empty());

    leaf.write_config(
        &other.replace("account: A, no_randomize", "account: A, disabled: true, no_randomize"),
    );
    leaf.restart();
    await_members([&leaf], 3);
    assert_withheld(&leaf);

    // A remote that has never connected confirms nothing.
    leaf.write_config(&rejected);
    leaf.restart();
    await_members([&leaf], 3);
    assert_withheld(&leaf);

    leaf.write_config(&matching);
    leaf.restart();
    await_members([&leaf], 3);
    eventually("a confirmed account", || api_error(&leaf).is_null());

    // The confirmation has been persisted.
    hubs.iter_mut().for_each(Broker::kill);
    leaf.restart();
    leaf.client().store("$KV.S.key", 2, "");

    // The hub revokes it by binding the same user to another account.
    let swapped = ACCOUNTS.replace("user: a,", "user: c,").replace("user: b,", "user: a,");
    // A reload could send the leaf node to the other hub, which still has the old binding.
    hubs[0].write_config(&hub_config(&swapped));
    hubs.iter_mut().for_each(Broker::restart);
    assert_withheld(&leaf);
}

/// The configuration of the first of `hubs("")`, with other accounts.
fn hub_config(accounts: &str) -> String {
    let more = format!("cluster {{ name: hub, listen: {{route}}, routes: [] }}\n{LISTENER}");
    config("hub0", "", &more).replace(ACCOUNTS, accounts)
}

#[test]
fn another_hub_receives_no_proof_of_membership() {
    let hubs = hubs("");
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let foreign =
        format!("{{ url: \"nats-leaf://{}\", account: A }}", listener.local_addr().unwrap());
    let remotes = leafnodes(&[remote("sys", "SYS", [&hubs[0]; 2]), foreign]);
    let leaf = start(ringmesh(1), &config("edge", WILL_EXTEND, &remotes));
    await_members([&leaf], 3);

    // It accepts an extension, as if it were the real hub. Earlier connections may have timed out.
    let mut info = json!({
        "server_id": "OTHER", "server_name": "other", "client_id": 5, "version": "2.12.0",
        "proto": 1, "headers": true, "max_payload": 1024, "jetstream": true, "nonce": "abc",
        "info_on_connect": true,
    });
    let first = format!("INFO {info}\r\n");
    info["connect_info"] = true.into();
    info["remote_account"] = "A".into();
    info["ringmesh_extension"] = "accepted".into();
    let handshake = || {
        let (mut socket, _) = listener.accept().unwrap();
        let mut lines = BufReader::new(socket.try_clone().unwrap()).lines().map_while(Result::ok);
        socket.write_all(first.as_bytes()).ok()?;
        let mut received = vec![lines.next()?];
        socket.write_all(format!("INFO {info}\r\nPING\r\n").as_bytes()).ok()?;
        received.extend(lines.find(|line| line == "PONG" || line.contains("ringmesh_member")));
        (received.len() == 2).then_some(received)
    };
    let received = poll(handshake).expect("a handshake");
    assert!(!received[0].contains("ringmesh_extension") && received[1] == "PONG", "{received:?}");
    leaf.await_log("its hosts, ports and paths are not those of the system account's remote");
    assert_eq!(api_error(&leaf), 10039);
}

#[test]
#[ignore = "slow"]
fn a_member_without_the_hint_stays_out_and_says_why() {
    let hubs = hubs("");
    let remotes = remotes(&hubs[0], &hubs[0]);
    let leaves = cluster("edge", 2, WILL_EXTEND, |_| remotes.clone());
    await_members(hubs.iter().chain(&leaves), 4);
    create(&leaves[0], "E", 2, &Value::Null);
    leaves[0].client().store("$KV.E.key", 1, "");

    let seed = leaves[0].address(Listener::Route);
    let more = format!(
        "cluster {{ name: edge, listen: {{route}}, routes: [ \"nats://{seed}\" ] }}\n{remotes}"
    );
    let mut odd = start(ringmesh(0), &config("odd", "", &more));
    odd.await_log("this one needs it too");
    assert_ne!(odd.monitor("/healthz")["status"], "ok");
    await_members(hubs.iter().chain(&leaves), 4);
    leaves[1].client().store("$KV.E.key", 2, "");

    odd.write_config(&config("odd", WILL_EXTEND, &more));
    odd.restart();
    await_members([&odd], 5);
    assert_eq!(messages(&odd, "E"), 2);
}

#[test]
fn a_refused_leaf_node_logs_the_reason_and_waits() {
    let cases = [
        (Kind::NatsServer, config("hub", "", LISTENER), "the hub is a nats-server"),
        (ringmesh(0), config("hub", "", LISTENER), "the hub is not a cluster"),
        (ringmesh(0), config("hub", "domain: other", LISTENER), "the domains differ"),
        (ringmesh(0), format!("{ACCOUNTS}\n{LISTENER}"), "the hub has no JetStream"),
    ];
    for (kind, hub, reason) in cases {
        let hub = start(kind, &hub);
        let spoke = start(ringmesh(0), &config("spoke", WILL_EXTEND, &remotes(&hub, &hub)));
        spoke.await_log(&format!("JetStream is not extended: {reason}"));
        assert_ne!(spoke.monitor("/healthz")["status"], "ok");
    }
}

#[test]
fn a_leaf_node_extends_its_hub_in_operator_mode() {
    let (tree, none) = (Operator::new(), json!({}));
    let limits = json!({ "limits": { "disk_storage": -1, "streams": -1, "consumer": -1 } });
    let trust = tree.config(&[(&tree.account, tree.account_jwt(&tree.account, "A", &limits))]);
    let start_trusting = |name: &str, jetstream: &str, more: &str| {
        start(ringmesh(1), &config(name, jetstream, more).replace(ACCOUNTS, &trust))
    };
    let hub = |name: &str, routes: &str| {
        let cluster = format!("cluster {{ name: hub, listen: {{route}}, routes: [ {routes} ] }}");
        start_trusting(name, "", &format!("{cluster}\n{LISTENER}"))
    };
    let first = hub("hub0", "");
    let second = hub("hub1", &format!("\"nats://{}\"", first.address(Listener::Route)));
    let home = tempfile::tempdir().unwrap();
    let remotes = [&tree.system, &tree.account].map(|account| {
        let (name, seed) = (account.public_key(), tree.user.seed().unwrap());
        let jwt = tree.user_jwt(account, &none, &json!({ "issuer_account": "" }));
        let parts = [("NATS USER JWT", jwt), ("USER NKEY SEED", seed)].map(|(name, text)| {
            format!("-----BEGIN {name}-----\n{text}\n------END {name}------\n\n")
        });
        let (path, at) = (home.path().join(&name), first.address(Listener::Leaf));
        std::fs::write(&path, parts.concat()).unwrap();
        format!("{{ url: \"nats-leaf://{at}\", account: {name}, credentials: {path:?} }}")
    });
    let leaf = start_trusting("edge", WILL_EXTEND, &leafnodes(&remotes));
    await_members([&first, &second, &leaf], 3);

    let jwt = tree.user_jwt(&tree.account, &none, &none);
    let [mut near, mut far] = [&leaf, &second]
        .map(|server| server.connect(Listener::Client).jwt_handshake(&jwt, &tree.user).unwrap());
    eventually("a confirmed account", || near.js("STREAM.NAMES", "")["error"].is_null());
    let created = near.js_ok("STREAM.CREATE.S", json!({ "name": "S" }));
    assert_eq!(created["cluster"]["leader"], "edge");
    far.store("S", 1, "");
}

#[test]
fn extension_hint_is_validated() {
    let remote = |more: &str| {
        format!("leafnodes {{ remotes: [ {{ url: \"nats://h\", account: SYS, {more} }} ] }}")
    };
    for (hint, more, expected) in [
        ("extension_hint: maybe", String::new(), "expected 'will_extend' or 'no_extend'"),
        (WILL_EXTEND, String::new(), "needs a remote for the system account"),
        (WILL_EXTEND, remote("}, { url: \"nats://i\", account: SYS"), "only one unrestricted"),
        (WILL_EXTEND, remote("deny_imports: x"), "without deny lists"),
        (WILL_EXTEND, remote("") + "\ndefault_js_domain { \"$G\": \"\" }", "default_js_domain"),
    ] {
        let log = Broker::try_new(&config("edge", hint, &more)).err().expect(expected);
        assert!(log.contains(expected), "{log}");
    }
}
