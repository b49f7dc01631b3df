//! Resolvers that exchange account JWTs over routes, gateways and leaf node connections.
//!
//! The `interval` is an hour, so whatever arrives here does so because a link has come up.

use nkeys::{KeyPair, KeyPairType};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::operator_options::login;
use super::resolvers::await_login;
use ringmesh_test_support::client::await_interest_all;
use ringmesh_test_support::jwt::{Operator, jwt, key, now};
use ringmesh_test_support::relay::Relay;
use ringmesh_test_support::{Broker, Client, Kind, Listener, await_interest, eventually};

const FULL: &str = r#"resolver { type: full, dir: {dir}, interval: "1h" }"#;
const CACHE: &str = "resolver { type: cache, dir: {dir} }";
const HUB: &str = "leafnodes { listen: {leaf} }";
const REVOKED: &str = "User Authentication Revoked";

/// An operator whose servers reach each other through a relay, which at first forwards nothing.
struct World {
    tree: Operator,
    relay: Relay,
    home: TempDir,
}

impl World {
    fn new() -> Self {
        Self { tree: Operator::new(), relay: Relay::new(), home: tempfile::tempdir().unwrap() }
    }

    /// A server that starts with the system account, and with `known` as the usual account's JWT.
    fn server(&self, kind: Kind, resolver: &str, known: Option<&str>, more: &str) -> Broker {
        let known = known.map(|jwt| (&self.tree.account, jwt.to_owned()));
        let config = self.tree.config(known.as_slice()).replace("resolver: MEMORY", resolver);
        Broker::with_config(kind, &(config + more))
    }

    /// A JWT of the usual account, and a later JWT that revokes all its users.
    fn jwts(&self) -> [String; 2] {
        [json!({}), json!({"revocations": {"*": now() + 3600}})]
            .map(|claims| self.tree.account_jwt(&self.tree.account, "A", &claims))
    }

    fn user(&self, account: &KeyPair) -> String {
        let claims = json!({"type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1});
        jwt(account, &self.tree.user, "link", &json!({}), &claims)
    }

    /// Connects these accounts to the hub behind the relay.
    fn remotes(&self, accounts: &[&KeyPair]) -> String {
        let remote = |account: &&KeyPair| {
            let path = self.home.path().join(account.public_key());
            let credentials = format!(
                "-----BEGIN NATS USER JWT-----\n{}\n------END NATS USER JWT------\n\n\
                 -----BEGIN USER NKEY SEED-----\n{}\n------END USER NKEY SEED------\n",
                self.user(account),
                self.tree.user.seed().unwrap()
            );
            if !path.exists() {
                std::fs::write(&path, credentials).unwrap();
            }
            let url = format!("nats://{}", self.relay.address);
            json!({"url": url, "account": account.public_key(), "credentials": path})
        };
        format!("leafnodes {{ remotes: {} }}\n", accounts.iter().map(remote).collect::<Value>())
    }

    /// The settings of a server that listens, and of a server that dials it through the relay.
    fn ends(&self, link: Listener) -> [String; 2] {
        let url = format!("\"nats://{}\"", self.relay.address);
        match link {
            Listener::Route => ["", &url]
                .map(|url| format!("cluster {{ name: C, listen: {{route}}, routes: [{url}] }}")),
            Listener::Gateway => [
                "gateway { name: A, listen: {gateway} }".into(),
                format!(
                    "gateway {{ name: B, listen: {{gateway}}\n\
                     gateways: [{{ name: A, url: {url} }}] }}"
                ),
            ],
            _ => [HUB.into(), self.remotes(&[&self.tree.system])],
        }
    }

    /// A leaf node of `account` that claims to have a full resolver.
    fn responder(&self, hub: &Broker, account: &KeyPair) -> Client {
        let leaf = hub.connect(Listener::Leaf);
        let signature = leaf.sign_nonce(&self.tree.user);
        let fields = format!(r#""jwt":"{}","sig":"{signature}""#, self.user(account));
        let mut leaf = leaf.leaf_handshake(&fields).unwrap();
        leaf.send_lines("LS+ $SYS.REQ.CLAIMS.PACK responder 1\nLS+ $SYS.REQ.ACCOUNT.>");
        leaf
    }
}

/// Checks both directions of a link: the server that is out of date dials, and it is dialled.
fn catches_up(link: Listener, resolver: &str, kind: Kind, other: Kind) {
    for stale in [0, 1] {
        let world = World::new();
        let [old, revoking] = world.jwts();
        let ends = world.ends(link);
        let servers = [0, 1].map(|end| {
            if end == stale {
                world.server(kind, resolver, Some(&old), &ends[end])
            } else {
                world.server(other, FULL, Some(&revoking), &ends[end])
            }
        });
        let mut client = login(&servers[stale], &world.tree.account, &json!({})).unwrap();
        world.relay.forward_to(&servers[0].address(link));
        client.await_text(REVOKED);
        for server in &servers {
            assert!(login(server, &world.tree.account, &json!({})).is_err());
        }
    }
}

#[test]
fn a_missed_revocation_arrives_over_a_leaf_node_connection() {
    catches_up(Listener::Leaf, FULL, Kind::DEFAULT, Kind::DEFAULT);
}

#[test]
fn a_missed_deletion_arrives_over_a_route() {
    let (ours, theirs) = (Kind::DEFAULT, Kind::NatsServer);
    let resolver = r#"resolver { type: full, dir: {dir}, interval: "200ms", allow_delete: true }"#;
    for kinds in [[ours, ours], [ours, theirs], [theirs, ours]] {
        if !kinds.iter().all(|kind| kind.is_at_least("2.15.4")) {
            continue;
        }
        let world = World::new();
        let tree = &world.tree;
        let [known, _] = world.jwts();
        let ends = world.ends(Listener::Route);
        let servers =
            [0, 1].map(|end| world.server(kinds[end], resolver, Some(&known), &ends[end]));
        let mut client = login(&servers[1], &tree.account, &json!({})).unwrap();
        let claims = json!({"version": 2, "accounts": [tree.account.public_key()]});
        let request = jwt(&tree.operator, &tree.operator, "D", &json!({}), &claims);
        let mut tool = login(&servers[0], &tree.system, &json!({})).unwrap();
        assert_eq!(tool.request("$SYS.REQ.CLAIMS.DELETE", &request).json()["data"]["code"], 200);
        world.relay.forward_to(&servers[0].address(Listener::Route));
        client.await_text("Account Authentication Expired");
        let name = format!("{}.jwt.deleted", tree.account.public_key());
        for server in &servers {
            assert_eq!(std::fs::read_to_string(server.dir().join(&name)).unwrap(), request);
        }
    }
}

#[test]
fn a_cache_learns_of_a_missed_revocation() {
    catches_up(Listener::Leaf, CACHE, Kind::DEFAULT, Kind::DEFAULT);
}

/// The hub lacks the account, as it does after a deletion that the cache has missed.
#[test]
#[ignore = "slow"]
fn a_cache_asks_again_after_each_ttl_and_removes_a_file_that_its_hub_lacks() {
    let world = World::new();
    let tree = &world.tree;
    let [old, revoking] = world.jwts();
    let hub = world.server(Kind::DEFAULT, FULL, None, HUB);
    let cache = r#"resolver { type: cache, dir: {dir}, ttl: "2s", timeout: "500ms" }"#;
    let edge = world.server(Kind::DEFAULT, cache, None, &world.remotes(&[&tree.system]));
    let name = format!("{}.jwt", tree.account.public_key());
    std::fs::write(edge.dir().join(&name), old).unwrap();
    let mut client = login(&edge, &tree.account, &json!({})).unwrap();
    world.relay.forward_to(&hub.address(Listener::Leaf));
    eventually("the removal of the file", || !edge.dir().join(&name).exists());
    std::fs::write(hub.dir().join(&name), revoking).unwrap();
    client.await_text(REVOKED);
}

#[test]
#[ignore = "slow"]
fn a_missed_revocation_arrives_from_nats_server_over_every_kind_of_link() {
    for link in [Listener::Leaf, Listener::Route, Listener::Gateway] {
        catches_up(link, FULL, Kind::SHARDED, Kind::NatsServer);
    }
}

#[test]
fn a_leaf_cluster_asks_its_hub_again_after_an_outage() {
    let world = World::new();
    let tree = &world.tree;
    let [old, revoking] = world.jwts();
    let mut hub = world.server(Kind::DEFAULT, FULL, Some(&old), HUB);
    world.relay.forward_to(&hub.address(Listener::Leaf));
    let member = |routes: &str| {
        let cluster = format!("cluster {{ name: C, listen: {{route}}, routes: [{routes}] }}");
        world.server(Kind::DEFAULT, FULL, None, &(world.remotes(&[&tree.system]) + &cluster))
    };
    let first = member("");
    let second = member(&format!("\"nats://{}\"", first.address(Listener::Route)));
    let clients = [&first, &second].map(|edge| await_login(edge, &tree.account));
    world.relay.cut();
    await_login(&hub, &tree.system).request("$SYS.REQ.CLAIMS.UPDATE", &revoking);
    // Otherwise the links would resume, and deliver the push.
    hub.kill();
    hub.restart();
    world.relay.forward_to(&hub.address(Listener::Leaf));
    for mut client in clients {
        client.await_text(REVOKED);
    }
}

#[test]
fn a_cache_loads_the_account_of_a_leaf_node_in_another_region() {
    let world = World::new();
    let tree = &world.tree;
    let [valid, _] = world.jwts();
    let [listening, dialling] = world.ends(Listener::Gateway);
    let mut hub = world.server(Kind::DEFAULT, FULL, Some(&valid), &format!("{HUB}\n{listening}"));
    let region = world.server(Kind::SHARDED, CACHE, None, &dialling);
    world.relay.forward_to(&hub.address(Listener::Gateway));
    await_interest_all(&mut [&hub, &region].map(|end| await_login(end, &tree.system)));
    let file = region.dir().join(format!("{}.jwt", tree.account.public_key()));
    assert!(!file.exists());
    let _leaf = world.responder(&hub, &tree.account);
    eventually("the account's file", || file.exists());
    hub.kill();
    login(&region, &tree.account, &json!({})).unwrap();
}

/// The hub has not loaded the file, so only a lookup finds it.
#[test]
fn a_remote_looks_its_account_up_at_the_hub() {
    let world = World::new();
    let tree = &world.tree;
    let hub = world.server(Kind::DEFAULT, FULL, None, HUB);
    let [valid, _] = world.jwts();
    std::fs::write(hub.dir().join(format!("{}.jwt", tree.account.public_key())), valid).unwrap();
    world.relay.forward_to(&hub.address(Listener::Leaf));
    let remotes = world.remotes(&[&tree.system, &tree.account]);
    let _edge = world.server(Kind::DEFAULT, FULL, None, &remotes);
    let mut system = await_login(&hub, &tree.system);
    let leafz = format!("$SYS.REQ.SERVER.{}.LEAFZ", system.info["server_id"].as_str().unwrap());
    eventually("both remotes", || system.request(&leafz, "").json()["data"]["leafnodes"] == 2);
}

#[test]
fn a_lookup_ends_when_every_server_has_answered() {
    let world = World::new();
    let resolver = r#"resolver { type: full, dir: {dir}, timeout: "1h" }"#;
    let [hub, edge] =
        world.ends(Listener::Leaf).map(|end| world.server(Kind::DEFAULT, resolver, None, &end));
    let refusal = || login(&edge, &world.tree.account, &json!({})).unwrap_err();
    assert_eq!(refusal(), "-ERR 'Authorization Violation'", "there is nobody to ask");
    world.relay.forward_to(&hub.address(Listener::Leaf));
    let [mut near, mut far] = [&edge, &hub].map(|end| await_login(end, &world.tree.system));
    await_interest(&mut near, &mut far);
    assert_eq!(refusal(), "-ERR 'Authorization Violation'");
}

#[test]
fn a_tenants_leaf_node_cannot_feed_a_resolver() {
    let world = World::new();
    let tree = &world.tree;
    let [valid, _] = world.jwts();
    let hub = world.server(Kind::DEFAULT, FULL, Some(&valid), HUB);
    let mut tenant = world.responder(&hub, &tree.account);
    let mut heard = tenant.ping();
    // An account server is asked, and so shows the inbox, which a tenant would have to guess.
    let mut system = await_login(&hub, &tree.system);
    system.queue_subscribe("$SYS.REQ.CLAIMS.PACK", "responder");
    let inbox = system.message().reply.unwrap();
    let other = key(KeyPairType::Account, 8);
    let signed = tree.account_jwt(&other, "B", &json!({}));
    let packed = format!("{}|{signed}", other.public_key());
    tenant.publish(&inbox, &packed);
    tenant.publish("$SYS.REQ.CLAIMS.UPDATE", &signed);
    heard += &tenant.ping();
    assert!(login(&hub, &other, &json!({})).is_err());
    heard += &tenant.ping();
    assert!(!heard.contains("MSG"), "{heard}");

    system.publish(&inbox, &packed);
    await_login(&hub, &other);
}

#[test]
fn a_push_closes_only_the_leaf_nodes_beyond_its_limit() {
    let world = World::new();
    let tree = &world.tree;
    let [valid, _] = world.jwts();
    let hub = world.server(Kind::DEFAULT, FULL, Some(&valid), HUB);
    let [mut first, mut second] = [(); 2].map(|()| world.responder(&hub, &tree.account));
    let limited = tree.account_jwt(&tree.account, "A", &json!({"limits": {"leaf": 1}}));
    await_login(&hub, &tree.system).request("$SYS.REQ.CLAIMS.UPDATE", &limited);
    second.await_text("maximum account active connections exceeded");
    first.flush();
}
