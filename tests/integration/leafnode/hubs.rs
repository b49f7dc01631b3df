//! The server under test as a leaf node of nats-server and Ringmesh hubs.

use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;

use data_encoding::BASE64URL_NOPAD;
use nkeys::KeyPair;
use serde_json::{Value, json};

use super::{Hub, Leaf, client_of, http, start};
use ringmesh_test_support::client::{Client, await_interest};
use ringmesh_test_support::ports::Port;
use ringmesh_test_support::tls::Authority;
use ringmesh_test_support::{Kind, on_each_kind, poll};

on_each_kind! {
    messages_and_requests_cross
    a_stream_has_a_mirror_at_the_other_side
    a_queue_group_is_served_once
    the_account_of_a_remote_is_joined_to_that_of_its_user
    leaf_node_reconnects_to_a_restarted_hub
    a_server_may_be_a_leaf_node_and_a_hub
    an_isolated_leaf_node_reaches_the_hub_of_its_hub
    remote_can_be_isolated_or_request_isolation
    monitoring_reports_the_hub
    messages_denied_by_the_hub_are_not_forwarded
    two_servers_that_dial_each_other_keep_one_connection
    two_servers_that_dial_each_other_at_once_agree
    leaf_node_authenticates_with_an_nkey
    leaf_node_authenticates_with_a_jwt
    an_account_has_as_many_leaf_nodes_as_its_jwt_allows
    a_server_with_an_operator_is_a_leaf_node_and_a_hub
    a_hub_is_reached_by_tls
    remote_deny_lists_filter_messages
    mappings_apply_after_remote_deny_lists
    leaf_node_identifies_itself_to_the_hub
    malformed_hub_input_closes_the_connection
    leaf_node_learns_connect_urls_from_the_hub
    message_over_the_hub_max_payload_is_not_forwarded
}

pub(super) const HUBS: [Kind; 2] = [Kind::NatsServer, Kind::SHARDED];
const RECONNECT: &str = "reconnect: \"50ms\"";

/// The kinds of hub that have the options of this release of nats-server.
fn hubs_since(release: &str) -> impl Iterator<Item = Kind> {
    HUBS.into_iter().filter(move |hub| hub.is_at_least(release))
}

fn leaf(kind: Kind, hub: &Hub) -> Leaf {
    hub.leaf_of(kind, "SP", "", "", RECONNECT)
}

/// Sends numbered messages and checks that each arrives once.
#[track_caller]
pub(super) fn count(from: &mut Client, to: &mut Client, subject: &str) {
    const MESSAGES: usize = 500;
    let sid = to.subscribe(subject);
    await_interest(from, to);
    for number in 0..MESSAGES {
        from.publish(subject, number.to_string());
    }
    await_interest(from, to);
    let texts: Vec<_> =
        to.take_all().iter().map(ringmesh_test_support::client::Message::text).collect();
    let expected: Vec<_> = (0..MESSAGES).map(|number| number.to_string()).collect();
    assert_eq!(texts, expected);
    to.unsubscribe(sid);
    to.flush();
}

fn messages_and_requests_cross(kind: Kind) {
    for hub in HUBS {
        // nats-server compresses by default.
        let compression = if hub == Kind::NatsServer { "compression: s2_auto" } else { "" };
        let hub = Hub::start(hub, compression, "");
        let leaf = leaf(kind, &hub);
        super::cross(&mut hub.client(), &mut leaf.client());
        count(&mut hub.client(), &mut leaf.client(), "a.b");
        count(&mut leaf.client(), &mut hub.client(), "a.b");
        let (mut here, mut there) = (hub.client(), leaf.client());
        assert!(here.request("nobody", "?").is_no_responders());
        assert!(there.request("nobody", "?").is_no_responders());
    }
}

fn a_stream_has_a_mirror_at_the_other_side(kind: Kind) {
    for hub in HUBS {
        let homes = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
        let [far, near] = [("HUB", &homes[0]), ("LEAF", &homes[1])].map(|(name, home)| {
            format!("jetstream {{ domain: {name}, store_dir: {:?} }}", home.path())
        });
        let hub = Hub::start(hub, "", &far);
        let leaf = hub.leaf_of(kind, "SP", "", "", &format!("{near}\n"));
        let (mut here, mut there) = (hub.client(), leaf.client());
        await_interest(&mut here, &mut there);
        let made = here.request("$JS.API.STREAM.CREATE.S", r#"{"name":"S","subjects":["s"]}"#);
        assert!(made.text().contains("\"created\""), "{}", made.text());
        assert!(here.request("s", "one").text().contains("\"seq\":1"));
        let mirror = r#"{"name":"M","mirror":{"name":"S","external":{"api":"$JS.HUB.API"}}}"#;
        let made = there.request("$JS.API.STREAM.CREATE.M", mirror);
        assert!(made.text().contains("\"created\""), "{}", made.text());
        let info = poll(|| {
            let info = there.request("$JS.API.STREAM.INFO.M", "").text();
            info.contains("\"messages\":1").then_some(info)
        });
        assert!(info.is_some(), "the message does not come");
    }
}

fn a_queue_group_is_served_once(kind: Kind) {
    for hub in HUBS {
        let hub = Hub::start(hub, "", "");
        let leaf = leaf(kind, &hub);
        let (mut one, mut two) = (hub.client(), hub.client());
        let mut far = leaf.client();
        one.queue_subscribe("work", "q");
        two.queue_subscribe("work", "q");
        await_interest(&mut far, &mut one);
        await_interest(&mut far, &mut two);
        for _ in 0..100 {
            far.publish("work", "up");
        }
        await_interest(&mut far, &mut one);
        await_interest(&mut far, &mut two);
        assert_eq!(one.take_all().len() + two.take_all().len(), 100);
        // Each side prefers its local queue members.
        let mut near = leaf.client();
        near.queue_subscribe("work", "q");
        await_interest(&mut far, &mut near);
        await_interest(&mut one, &mut near);
        for _ in 0..100 {
            far.publish("work", "near");
            one.publish("work", "home");
        }
        await_interest(&mut far, &mut near);
        await_interest(&mut one, &mut near);
        await_interest(&mut one, &mut two);
        await_interest(&mut far, &mut one);
        await_interest(&mut far, &mut two);
        assert!(near.take_all().iter().all(|message| message.text() == "near"));
        let home = [one.take_all(), two.take_all()].concat();
        assert!(home.len() == 100 && home.iter().all(|message| message.text() == "home"));
    }
}

const ACCOUNTS: &str = "accounts {
  A { users: [{ user: a, password: pa }] }
  B { users: [{ user: b, password: pb }] }
}";

fn the_account_of_a_remote_is_joined_to_that_of_its_user(kind: Kind) {
    for hub in HUBS {
        let hub = Hub::start(hub, "", ACCOUNTS);
        let leaf = hub.leaf_of(kind, "SP", "a:pa@", "account: B", ACCOUNTS);
        let mut here = client_of(&hub.broker, r#""user":"a","pass":"pa""#);
        let mut there = client_of(&leaf.broker, r#""user":"b","pass":"pb""#);
        count(&mut here, &mut there, "x");
        count(&mut there, &mut here, "x");
        let strangers = [
            client_of(&hub.broker, r#""user":"b","pass":"pb""#),
            client_of(&leaf.broker, r#""user":"a","pass":"pa""#),
        ];
        for mut stranger in strangers {
            stranger.subscribe(">");
            stranger.flush();
            await_interest(&mut here, &mut there);
            await_interest(&mut there, &mut here);
            stranger.flush();
            assert!(stranger.take_all().is_empty());
        }
    }
}

fn leaf_node_reconnects_to_a_restarted_hub(kind: Kind) {
    for of in HUBS {
        let port = Port::reserve();
        let address = port.address();
        let mut hub = Hub::start_at(of, &address, "", "");
        let leaf = leaf(kind, &hub);
        let mut there = leaf.client();
        let kept = there.subscribe("kept");
        count(&mut hub.client(), &mut there, "x");
        for _ in 0..2 {
            hub.broker.kill();
            hub = Hub::start_at(of, &address, "", "");
            let mut here = hub.client();
            count(&mut here, &mut there, "x");
            count(&mut there, &mut here, "x");
            here.publish("kept", "once");
            await_interest(&mut here, &mut there);
            let texts: Vec<_> =
                there.take_all().iter().map(|message| (message.sid, message.text())).collect();
            assert_eq!(texts, [(kept, "once".to_owned())]);
        }
    }
}

/// Each client gets each message once, wherever in the chain it was published.
fn a_server_may_be_a_leaf_node_and_a_hub(kind: Kind) {
    for of in HUBS {
        let top = Hub::start(of, "", "");
        let url = format!("nats-leaf://{}", top.leaf_address());
        let remotes = format!("remotes: [{{ url: {url:?} }}]\n{RECONNECT}");
        let middle = Hub::start(kind, &remotes, "");
        middle.broker.await_log("Leafnode connection created for account");
        let (left, right) = (middle.leaf("", ""), middle.leaf("", ""));
        let mut all = [top.client(), middle.client(), left.client(), right.client()];
        for client in &mut all {
            client.subscribe("news");
            client.queue_subscribe("news", "q");
        }
        ringmesh_test_support::client::await_interest_all(&mut all);
        for from in 0..all.len() {
            for _ in 0..20 {
                all[from].publish("news", from.to_string());
            }
            ringmesh_test_support::client::await_interest_all(&mut all);
            let counts = all.each_mut().map(|client| client.take_all().len());
            assert_eq!(counts.iter().sum::<usize>(), 100, "{from}: {counts:?}");
            assert!(counts.iter().all(|count| *count >= 20), "{from}: {counts:?}");
        }
    }
}

fn an_isolated_leaf_node_reaches_the_hub_of_its_hub(kind: Kind) {
    // The leaf node is a nats-server, and older releases have no `request_isolation`.
    if !Kind::NatsServer.is_at_least("2.12.0") {
        return;
    }
    for of in HUBS {
        let top = Hub::start(of, "", "");
        let url = format!("nats-leaf://{}", top.leaf_address());
        let remotes = format!("remotes: [{{ url: {url:?} }}]\n{RECONNECT}");
        let middle = Hub::start(kind, &remotes, "server_name: MIDDLE");
        let alone = middle.leaf("", "request_isolation: true");
        // It receives only its hub's interest, and the hub forwards its messages.
        let mut all = middle.client();
        all.subscribe(">");
        await_interest(&mut alone.client(), &mut all);
        let [mut above, mut below] = [top.client(), alone.client()];
        above.subscribe("up");
        below.subscribe("down");
        await_interest(&mut all, &mut above);
        await_interest(&mut all, &mut below);
        below.publish("up", "");
        assert_eq!(above.message().subject, "up");
        if kind.is_at_least("2.15.4") {
            await_interest(&mut above, &mut all);
            above.publish("down", "top");
            await_interest(&mut above, &mut all);
            all.publish("down", "middle");
            assert_eq!(below.message().text(), "middle");
        }
    }
}

fn remote_can_be_isolated_or_request_isolation(kind: Kind) {
    for (option, asks) in [("isolate_leafnode_interest", false), ("request_isolation", true)] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("nats-leaf://{}", listener.local_addr().unwrap());
        let remotes = format!("remotes: [{{ url: {url:?}, {option}: true }}]");
        let own = Hub::start(kind, &remotes, "server_name: M");
        let mut hub = greet(&listener, INFO);
        let connect = hub.await_text("\r\n");
        assert_eq!(connect.contains("\"isolate\":true"), asks, "{connect}");
        hub.send(JOINED);
        hub.await_text("LS+ $LDS.");
        let mut leaf = own.raw(r#","name":"N","cluster":"N""#);
        leaf.send("LS+ far\r\n");
        leaf.drain();
        let mut client = own.client();
        client.subscribe("near");
        client.flush();
        let received = hub.await_text("LS+ near\r\n");
        assert_eq!(received.contains("LS+ far\r\n"), asks, "{received}");
    }
}

fn monitoring_reports_the_hub(kind: Kind) {
    for hub in HUBS {
        let hub = Hub::start(hub, "", "");
        let url = format!("nats-leaf://{}", hub.leaf_address());
        let remotes = format!("leafnodes {{ remotes: [ {{ url: {url:?} }} ] }}");
        let text = format!("server_name: SP\n{remotes}\n");
        let (broker, _home) = start(kind, &text, &["-m", "-1"]);
        let monitor_json =
            |path: &str| http::get(TcpStream::connect(broker.monitor_address()).unwrap(), path);
        let (mut here, mut there) = (hub.client(), client_of(&broker, ""));
        here.subscribe("wanted");
        await_interest(&mut there, &mut here);
        let all = monitor_json("/leafz?subs=1").unwrap();
        let leaf = &all["leafs"][0];
        assert_eq!((&all["leafnodes"], &leaf["name"]), (&1.into(), &"HUB".into()), "{all}");
        assert_eq!((&leaf["is_spoke"], &leaf["account"]), (&true.into(), &"$G".into()), "{all}");
        assert!(leaf["subscriptions_list"].as_array().unwrap().contains(&"wanted".into()), "{all}");
        let varz = monitor_json("/varz").unwrap();
        assert_eq!(varz["leafnodes"], 1);
        let remote = &varz["leaf"]["remotes"][0];
        assert_eq!(
            (&remote["local_account"], &remote["urls"][0]),
            (&"$G".into(), &hub.leaf_address().into())
        );
        drop(hub);
        broker.await_log(" - Remote: HUB");
        broker.await_log("Error trying to connect as leafnode to remote server \"127.0.0.1:");
        assert!(
            poll(|| (monitor_json("/varz").unwrap()["leafnodes"] == 0).then_some(())).is_some()
        );
    }
}

fn messages_denied_by_the_hub_are_not_forwarded(kind: Kind) {
    for hub in HUBS {
        let hub = Hub::start(hub, "", super::RESTRICTED);
        let leaf = hub.leaf_of(kind, "SP", "a:pa@", "", RECONNECT);
        let user = r#""user":"b","pass":"pb""#;
        let (mut here, mut talker) = (client_of(&hub.broker, user), client_of(&hub.broker, user));
        let mut there = leaf.client();
        here.subscribe("*.x");
        there.subscribe("secret");
        there.subscribe("open");
        await_interest(&mut talker, &mut there);
        await_interest(&mut there, &mut here);
        there.publish("down.x", "no");
        there.publish("up.x", "yes");
        talker.publish("secret", "no");
        talker.publish("open", "yes");
        await_interest(&mut talker, &mut there);
        await_interest(&mut there, &mut here);
        let subjects = |client: &mut Client| -> Vec<String> {
            client.take_all().into_iter().map(|message| message.subject).collect()
        };
        assert_eq!(
            (subjects(&mut here), subjects(&mut there)),
            (vec!["up.x".into()], vec!["open".into()])
        );
        assert!(!leaf.broker.log().contains("Leafnode connection closed"), "{}", leaf.broker.log());
    }
}

/// Two connections would form a loop; none would partition the servers.
fn two_servers_that_dial_each_other_keep_one_connection(kind: Kind) {
    // 2.10.7 has no `first_info_timeout`.
    for of in hubs_since("2.10.26") {
        // A held connection that timed out would count as closed, too.
        let dialling = |address: &str| {
            let remote = format!("url: \"nats-leaf://{address}\", first_info_timeout: \"10m\"");
            format!("remotes: [{{ {remote} }}]\n{RECONNECT}")
        };
        // The relay holds the second connection until the first is up: nats-server has no
        // tie-break for simultaneous dials, and may close the one that Ringmesh keeps.
        let relay = ringmesh_test_support::relay::Relay::new();
        let own = Hub::start(kind, &dialling(&relay.address.to_string()), "server_name: OWN");
        let other = Hub::start(of, &dialling(&own.leaf_address()), "");
        let (mut here, mut there) = (own.client(), other.client());
        count(&mut here, &mut there, "first");
        relay.forward_to(&other.leaf_address());
        let noticed =
            |hub: &Hub| hub.broker.log().contains("Loop detected for leafnode account=\"$G\"");
        assert!(poll(|| (noticed(&own) && noticed(&other)).then_some(())).is_some());
        count(&mut here, &mut there, "x");
        count(&mut there, &mut here, "x");
        [&own, &other].iter().for_each(|hub| hub.broker.await_log("Leafnode connection closed"));
        let both = [&own, &other].map(|hub| hub.broker.log());
        assert!(
            both.iter().all(|log| log.matches("Leafnode connection closed").count() == 1),
            "{both:?}"
        );
    }
}

/// The names decide which connection stays.
fn two_servers_that_dial_each_other_at_once_agree(kind: Kind) {
    if kind == Kind::NatsServer {
        return;
    }
    for (name, end) in [("A", "-ERR 'Loop detected"), ("Z", "LS+ $LDS.")] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("nats-leaf://{}", listener.local_addr().unwrap());
        let own = Hub::start(kind, &format!("remotes: [{{ url: {url:?} }}]"), "server_name: M");
        let mut hub = greet(&listener, INFO);
        hub.await_text("CONNECT");
        let mut leaf = own.raw(&format!(r#","name":{name:?},"cluster":{name:?}"#));
        leaf.drain();
        hub.send(JOINED.replace("\"proto\"", &format!("\"cluster\":{name:?},\"proto\"")));
        hub.await_text(end);
    }
}

/// A server without a `server_name` names no cluster, so the ids decide. An id begins with `N`.
#[test]
fn two_unnamed_servers_that_dial_each_other_at_once_agree() {
    for (id, end) in [("A", "-ERR 'Loop detected"), ("Z", "LS+ $LDS.")] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("nats-leaf://{}", listener.local_addr().unwrap());
        let inside =
            format!("listen: \"127.0.0.1:-1\", compression: off, remotes: [{{ url: {url:?} }}]");
        let (broker, _home) = start(Kind::DEFAULT, &format!("leafnodes {{ {inside} }}"), &[]);
        let own = Hub { broker, _home };
        let mut hub = greet(&listener, INFO);
        hub.await_text("CONNECT");
        let mut leaf = own.raw(&format!(r#","name":{id:?}"#));
        leaf.drain();
        hub.send(JOINED.replace("NX", id));
        hub.await_text(end);
    }
}

fn leaf_node_authenticates_with_an_nkey(kind: Kind) {
    let key = KeyPair::new_user();
    let (seed, public) = (key.seed().unwrap(), key.public_key());
    // 2.10.7 has no `nkey` for leaf nodes.
    for hub in hubs_since("2.10.26") {
        let users = format!("authorization {{ nkey: {public}, account: A }}");
        let hub = Hub::start(hub, &users, ACCOUNTS);
        let leaf = hub.leaf_of(kind, "SP", "", &format!("nkey: {seed}"), RECONNECT);
        let mut here = client_of(&hub.broker, r#""user":"a","pass":"pa""#);
        count(&mut here, &mut leaf.client(), "x");
        count(&mut leaf.client(), &mut here, "x");
    }
}

/// An operator with one account, which has a user.
struct Realm {
    account: String,
    /// The part of a configuration that makes a server trust the operator.
    trust: String,
    /// The file with the user's credentials.
    creds: PathBuf,
    _home: tempfile::TempDir,
}

impl Realm {
    fn new(leafs_max: i32) -> Self {
        let [operator, account, user] =
            [KeyPair::new_operator(), KeyPair::new_account(), KeyPair::new_user()];
        let limits = json!({"subs": -1, "data": -1, "payload": -1, "imports": -1, "exports": -1,
                            "wildcards": true, "conn": -1, "leaf": leafs_max});
        let of_operator = jwt(&operator, &operator, &json!({"type": "operator", "version": 2}));
        let claims = json!({"type": "account", "version": 2, "limits": limits});
        let of_account = jwt(&operator, &account, &claims);
        let claims = json!({"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1});
        let parts = [
            ("NATS USER JWT", jwt(&account, &user, &claims)),
            ("USER NKEY SEED", user.seed().unwrap()),
        ];
        let parts = parts.map(|(name, text)| {
            format!("-----BEGIN {name}-----\n{text}\n------END {name}------\n\n")
        });
        let home = tempfile::tempdir().unwrap();
        let creds = home.path().join("leaf.creds");
        std::fs::write(&creds, parts.concat()).unwrap();
        let account = account.public_key();
        let trust = format!(
            "operator: {of_operator}\nresolver: MEMORY\nresolver_preload {{ {account}: {of_account} }}"
        );
        Self { account, trust, creds, _home: home }
    }

    /// A leaf node that authenticates with the user's JWT.
    fn leaf(&self, kind: Kind, hub: &Hub, name: &str) -> Leaf {
        hub.leaf_of(kind, name, "", &format!("credentials: {:?}", self.creds), "")
    }
}

fn leaf_node_authenticates_with_a_jwt(kind: Kind) {
    for hub in HUBS {
        let realm = Realm::new(-1);
        let hub = Hub::start(hub, "", &realm.trust);
        let (one, two) = (realm.leaf(kind, &hub, "ONE"), realm.leaf(Kind::NatsServer, &hub, "TWO"));
        count(&mut one.client(), &mut two.client(), "x");
        count(&mut two.client(), &mut one.client(), "x");
    }
}

fn an_account_has_as_many_leaf_nodes_as_its_jwt_allows(kind: Kind) {
    let realm = Realm::new(1);
    let hub = Hub::start(kind, "", &realm.trust);
    let _one = realm.leaf(Kind::NatsServer, &hub, "ONE");
    // A leaf node logs its connection before the hub has admitted it.
    ringmesh_test_support::eventually("the first leaf node", || {
        hub.broker.monitor("/leafz")["leafnodes"] == 1
    });
    let two = realm.leaf(Kind::NatsServer, &hub, "TWO");
    two.broker.await_log("maximum account active connections exceeded");
}

/// Its own clients authenticate with JWTs, and leaf connections carry their traffic.
fn a_server_with_an_operator_is_a_leaf_node_and_a_hub(kind: Kind) {
    for first in HUBS {
        let realm = Realm::new(-1);
        let first = Hub::start(first, "", &realm.trust);
        let url = format!("nats-leaf://{}", first.leaf_address());
        let (account, creds) = (&realm.account, &realm.creds);
        let remote = format!("{{ url: {url:?}, account: {account}, credentials: {creds:?} }}");
        let second = Hub::start(kind, &format!("remotes: [ {remote} ]"), &realm.trust);
        let near = realm.leaf(Kind::NatsServer, &first, "NEAR");
        let far = realm.leaf(Kind::NatsServer, &second, "FAR");
        count(&mut near.client(), &mut far.client(), "x");
        count(&mut far.client(), &mut near.client(), "x");
    }
}

fn jwt(issuer: &KeyPair, subject: &KeyPair, nats: &Value) -> String {
    let claims = json!({"jti": "X", "iat": 1, "iss": issuer.public_key(), "name": "n",
                        "sub": subject.public_key(), "nats": nats});
    let head = json!({"typ": "JWT", "alg": "ed25519-nkey"});
    let [head, claims] =
        [head, claims].map(|part| BASE64URL_NOPAD.encode(part.to_string().as_bytes()));
    let signed = format!("{head}.{claims}");
    format!("{signed}.{}", BASE64URL_NOPAD.encode(&issuer.sign(signed.as_bytes()).unwrap()))
}

fn a_hub_is_reached_by_tls(kind: Kind) {
    let ca = Authority::new();
    let trust = format!("tls {{ ca_file: {:?} }}", ca.path("ca.pem"));
    let shows = ca.block("");
    for of in HUBS {
        let first = trust.replace('{', "{ handshake_first: true,");
        for (demands, block) in
            [("", &trust), ("verify: true", &shows), ("handshake_first: true", &first)]
        {
            let hub = Hub::start(of, &ca.block(demands), "");
            let leaf = hub.leaf_of(kind, "SP", "", block, RECONNECT);
            count(&mut hub.client(), &mut leaf.client(), "x");
            let body = "x".repeat(900_000);
            let (mut here, mut there) = (hub.client(), leaf.client());
            here.subscribe("up");
            await_interest(&mut there, &mut here);
            there.publish("up", &body);
            assert!(here.message().text() == body);
        }
    }
    // The leaf node does not trust this certificate's CA.
    let hub = Hub::start(Kind::NatsServer, &ca.block(""), "");
    let leaf = hub.leaf_of(kind, "SP", "", "", RECONNECT);
    leaf.broker.await_log("TLS leafnode handshake error");
    leaf.broker.await_log("Leafnode connection closed: TLS Handshake Failure");
}

fn remote_deny_lists_filter_messages(kind: Kind) {
    for hub in HUBS {
        let hub = Hub::start(hub, "", "");
        let denied = "deny_imports: [\"in.>\"], deny_exports: out";
        let leaf = hub.leaf_of(kind, "SP", "", denied, RECONNECT);
        let (mut here, mut there) = (hub.client(), leaf.client());
        for client in [&mut here, &mut there] {
            for subject in ["in.*", "in.x", "out", "both"] {
                client.subscribe(subject);
            }
        }
        await_interest(&mut here, &mut there);
        await_interest(&mut there, &mut here);
        let mut got = |from_here: bool| {
            let [from, to] =
                if from_here { [&mut here, &mut there] } else { [&mut there, &mut here] };
            for subject in ["in.x", "out", "both"] {
                from.publish(subject, "x");
            }
            await_interest(from, to);
            from.take_all();
            to.take_all().into_iter().map(|message| message.subject).collect::<Vec<_>>()
        };
        assert_eq!(got(true), ["out", "both"]);
        if kind.is_at_least("2.15.3") {
            assert_eq!(got(false), ["in.x", "in.x", "both"]);
        }
    }
}

fn mappings_apply_after_remote_deny_lists(kind: Kind) {
    for hub in HUBS {
        let hub = Hub::start(hub, "", "");
        let mapped = "mappings { \"dev.*\": \"in.$1\" }";
        let leaf = hub.leaf_of(kind, "SP", "", "deny_imports: \"in.>\"", mapped);
        let (mut here, mut there) = (hub.client(), leaf.client());
        there.subscribe("dev.*");
        there.subscribe("in.*");
        await_interest(&mut here, &mut there);
        here.publish("in.a", "denied");
        here.publish("dev.b", "mapped");
        await_interest(&mut here, &mut there);
        let received = there.take_all();
        let received: Vec<_> =
            received.iter().map(|message| (&*message.subject, message.text())).collect();
        assert_eq!(received, [("in.b", "mapped".to_owned())]);
    }
}

/// A scripted hub.
struct FakeHub {
    listener: TcpListener,
    leaf: Leaf,
}

impl FakeHub {
    fn start(kind: Kind, remote: &str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("nats-leaf://a:p@{}", listener.local_addr().unwrap());
        let remotes = format!("remotes: [ {{ url: {url:?}\n{remote} }} ]\n{RECONNECT}");
        let text = format!("server_name: SP\nleafnodes {{ {remotes} }}\n");
        let (broker, _home) = start(kind, &text, &[]);
        Self { listener, leaf: Leaf { broker, _home } }
    }

    /// Accepts the next connection and sends `first`.
    fn greet(&self, first: &str) -> Client {
        greet(&self.listener, first)
    }
}

fn greet(listener: &TcpListener, first: &str) -> Client {
    let (stream, _) = listener.accept().unwrap();
    let mut raw = Client::new(stream);
    raw.send(first);
    raw
}

const INFO: &str = "INFO {\"server_id\":\"NX\",\"server_name\":\"F\",\"proto\":3,\"headers\":true,\
                    \"max_payload\":1048576,\"client_id\":7,\"nonce\":\"n\",\"compression\":\"off\",\
                    \"info_on_connect\":true}\r\n";
const JOINED: &str = "INFO {\"server_id\":\"NX\",\"server_name\":\"F\",\"proto\":3,\"headers\":true,\
                      \"max_payload\":1048576,\"client_id\":7,\"info_on_connect\":true,\
                      \"connect_info\":true,\"remote_account\":\"A\"}\r\n";

fn leaf_node_identifies_itself_to_the_hub(kind: Kind) {
    let hub = FakeHub::start(kind, "deny_imports: \"in.>\"");
    let mut raw = hub.greet(INFO);
    let output = raw.await_text("\r\n");
    let (before, rest) = output.split_once("\"server_id\":\"").unwrap();
    let (_, tail) = rest.split_once('"').unwrap();
    let release = kind.release();
    assert_eq!(before, format!(r#"CONNECT {{"version":"{release}","user":"a","pass":"p","#));
    let expected = ",\"name\":\"SP\",\"cluster\":\"SP\",\"headers\":true,\"deny_pub\":[\"in.\\u003e\"],\
                    \"compress_mode\":\"off\",\"remote_account\":\"$G\",\"protocol\":3";
    let extensions = match kind {
        Kind::NatsServer => "",
        Kind::Ringmesh { .. } | Kind::RingmeshOnEpoll { .. } => {
            ",\"ringmesh\":true,\"ringmesh_trails\":true,\"ringmesh_session\":\"new\""
        }
    };
    assert_eq!(tail, format!("{expected}{extensions}}}\r\n"));
    raw.send(JOINED);
    raw.await_text("LS+ $LDS.");
    let mut client = hub.leaf.client();
    client.subscribe("x");
    client.flush();
    raw.await_text("LS+ x\r\n");
    raw.send("LMSG x 2\r\nhi\r\nLS+ up\r\nPING\r\n");
    raw.await_text("PONG\r\n");
    assert_eq!(client.message().text(), "hi");
    client.publish_with_reply("up", "r", "yes");
    raw.await_text("LMSG up r 3\r\nyes\r\n");
}

/// After invalid input or a timeout, the leaf node disconnects and redials.
fn malformed_hub_input_closes_the_connection(kind: Kind) {
    let hub = FakeHub::start(kind, "");
    let left = |mut raw: Client, expected: &str| {
        let rest = raw.read_to_end();
        assert!(rest.contains(expected), "{rest}");
    };
    left(hub.greet("LMSG a 2\r\nhi\r\n"), "");
    left(hub.greet("INFO {\"client_id\":7}\r\n"), "");
    hub.leaf.broker.await_log("attempted to connect to wrong port");
    left(hub.greet("INFO {\r\n"), "");
    left(hub.greet(""), "");
    left(hub.greet(INFO), "-ERR 'Stale Leaf Node Connection - Closing'\r\n");
    let mut raw = hub.greet(INFO);
    raw.await_text("CONNECT");
    raw.send("FOO\r\n");
    left(raw, "");
    let mut raw = hub.greet(INFO);
    raw.await_text("CONNECT");
    raw.send(JOINED);
    raw.drain();
}

fn leaf_node_learns_connect_urls_from_the_hub(kind: Kind) {
    let hub = FakeHub::start(kind, "");
    let second = TcpListener::bind("127.0.0.1:0").unwrap();
    second.set_nonblocking(true).unwrap();
    let urls = format!("\"leafnode_urls\":[\"{}\"],\"nonce\"", second.local_addr().unwrap());
    let mut raw = hub.greet(&INFO.replace("\"nonce\"", &urls));
    raw.await_text("CONNECT");
    drop(raw);
    let (stream, _) = poll(|| second.accept().ok()).expect("a dial to the second address");
    stream.set_nonblocking(false).unwrap();
    let mut raw = Client::new(stream);
    raw.send(INFO);
    raw.await_text("\"user\":\"a\",\"pass\":\"p\"");
}

/// nats-server differs: the hub closes the connection, dropping the messages after the large one.
fn message_over_the_hub_max_payload_is_not_forwarded(kind: Kind) {
    if kind == Kind::NatsServer {
        return;
    }
    for hub in HUBS {
        let hub = Hub::start(hub, "", "max_payload: 1000");
        let leaf = leaf(kind, &hub);
        let (mut here, mut there) = (hub.client(), leaf.client());
        here.subscribe("x");
        await_interest(&mut there, &mut here);
        for size in [1000, 1001, 1000] {
            there.publish("x", vec![b'x'; size]);
        }
        await_interest(&mut there, &mut here);
        assert_eq!(here.take_all().len(), 2);
        assert!(!leaf.broker.log().contains("Leafnode connection closed"), "{}", leaf.broker.log());
    }
}
