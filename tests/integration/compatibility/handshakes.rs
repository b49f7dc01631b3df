//! Which fields the INFO and CONNECT of each kind of link carry.
//!
//! A peer can tell a missing field from an empty one. For example, nats-server before 2.15 takes a
//! listener for a leaf node listener only if its INFO has `leafnode_urls`, even with no URL in it.

use std::collections::{BTreeMap, BTreeSet};

use ringmesh_test_support::ports::Port;
use ringmesh_test_support::relay::{Direction, Relay};
use ringmesh_test_support::websocket::WebSocket;
use ringmesh_test_support::{Broker, Client, Kind, Listener, await_interest, credentials, poll};
use serde_json::Value;

/// The intended differences: how the name of a message begins, and a field that only nats-server
/// sends in that message.
const ONLY_NATS_SERVER: [(&str, &str); 4] = [
    // No client reads the key. An auth callout service finds it in each request.
    ("client INFO", "xkey"),
    // nats-server would count Ringmesh as a member of its own JetStream cluster.
    ("route INFO", "jetstream"),
    // It repeats `host` and `port`, and only a route reads it.
    ("leaf INFO", "ip"),
    // It depends on how the executable was built.
    ("", "git_commit"),
];

/// Like [`ONLY_NATS_SERVER`], for Ringmesh. Extensions begin with `ringmesh`, and need no entry.
const ONLY_RINGMESH: [(&str, &str); 6] = [
    ("", "git_commit"),
    // A leaf node reads the id of its connection only in the first INFO.
    ("leaf INFO, after a server has joined", "client_id"),
    // A hub reads only `compression` in this INFO.
    ("leaf INFO of the dialler", "api_lvl"),
    ("leaf INFO of the dialler", "auth_required"),
    ("leaf INFO of the dialler", "info_on_connect"),
    ("leaf INFO of the dialler", "leafnode_urls"),
];

const ACCOUNTS: &str = "system_account: SYS
accounts {
  A { users: [{ user: a, password: p }
              { user: limited, password: p, permissions { publish: up, subscribe: down } }] }
  SYS { users: [{ user: sys, password: p }] }
}";

#[test]
fn handshakes_have_the_fields_of_nats_server() {
    compare(Advertise::Yes);
}

/// The Helm chart sets the option for routes and for leaf nodes.
#[test]
fn handshakes_have_the_fields_of_nats_server_with_no_advertise() {
    compare(Advertise::No);
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Advertise {
    Yes,
    No,
}

fn compare(advertise: Advertise) {
    let [reference, ours] = [Kind::NatsServer, Kind::DEFAULT].map(|kind| capture(kind, advertise));
    let mut differences = Vec::new();
    for (message, expected) in &reference.0 {
        let is_listed = |list: &[(&str, &str)], field: &str| {
            list.iter().any(|(start, listed)| message.starts_with(start) && *listed == field)
        };
        let actual = &ours.0[message];
        for field in expected.difference(actual) {
            if !is_listed(&ONLY_NATS_SERVER, field) {
                differences.push(format!("{message}: {field} is missing"));
            }
        }
        for field in actual.difference(expected) {
            if !is_listed(&ONLY_RINGMESH, field) && !field.starts_with("ringmesh") {
                differences.push(format!("{message}: {field} is extra"));
            }
        }
    }
    assert!(differences.is_empty(), "{differences:#?}");
}

/// The names of the fields in each message, by the name of the message.
#[derive(Default)]
struct Fields(BTreeMap<String, BTreeSet<String>>);

impl Fields {
    fn add(&mut self, message: &str, json: &Value) {
        self.0.insert(message.to_owned(), json.as_object().unwrap().keys().cloned().collect());
    }

    /// Adds the INFO with which clients and leaf nodes are greeted, and the INFO after their login.
    fn add_logins(&mut self, hub: &Broker, when: &str) {
        let tunnel = WebSocket::connect_at(hub.dial(Listener::WebSocket), "/leafnode", "");
        for (name, connection) in [
            ("client INFO", hub.connect(Listener::Client)),
            ("client INFO by WebSocket", hub.connect(Listener::WebSocket)),
            ("leaf INFO", hub.connect(Listener::Leaf)),
            ("leaf INFO by WebSocket", Client::new(tunnel).read_info()),
        ] {
            self.add(&format!("{name}, {when}"), &connection.info);
            let login = credentials("limited", "p");
            let is_leaf = name.starts_with("leaf");
            let logged_in = if is_leaf {
                connection.leaf_handshake(&login)
            } else {
                connection.handshake(&login)
            };
            let mut connection = logged_in.unwrap();
            connection.await_info(|info| info["connect_info"] == true);
            self.add(&format!("{name} after CONNECT, {when}"), &connection.info);
        }
    }

    /// Waits for the first recorded `verb` that has the field `marker`, and adds it.
    #[track_caller]
    fn add_recorded(&mut self, message: &str, from: (&Relay, Direction), verb: &str, marker: &str) {
        let (relay, direction) = from;
        // The header of a WebSocket frame may precede the verb.
        let parse = |line: &String| serde_json::from_str(line.split_once(verb)?.1).ok();
        let has_marker = |json: &Value| json.get(marker).is_some();
        let found = poll(|| relay.lines(direction).iter().filter_map(parse).find(has_marker));
        self.add(message, &found.unwrap_or_else(|| panic!("no {message}")));
    }
}

/// Links servers of one kind in every way, and returns what they have sent.
fn capture(kind: Kind, advertise: Advertise) -> Fields {
    let no_advertise = format!("no_advertise: {}", advertise == Advertise::No);
    let jetstream =
        if cfg!(feature = "jetstream") { "jetstream { store_dir: {dir}, domain: d }" } else { "" };
    let hub = |name: &str| {
        format!(
            "server_name: {name}\n{ACCOUNTS}\n{jetstream}
             leafnodes {{ listen: {{leaf}}, {no_advertise} }}
             websocket {{ listen: {{websocket}}, no_tls: true }}\n"
        )
    };
    let member = |name: &str, route: &str, more: &str| {
        format!(
            "{}gateway {{ name: C, listen: {{gateway}} }}
             cluster {{ name: C, listen: {{route}}, routes: [\"nats://{route}\"], {no_advertise}
                        {more} }}",
            hub(name)
        )
    };
    let mut fields = Fields::default();
    fields.add_logins(&Broker::with_config(kind, &hub("alone")), "standalone");

    // With JetStream, a cluster needs a route, even if nobody listens there.
    let nowhere = Port::reserve();
    let first = Broker::with_config(kind, &member("first", &nowhere.address(), ""));
    fields.add_logins(&first, "as the only member");
    let [route, gateway, leaf, compressed, websocket] =
        [Listener::Route, Listener::Gateway, Listener::Leaf, Listener::Leaf, Listener::WebSocket]
            .map(|listener| {
                let relay = Relay::new();
                relay.record();
                relay.forward_to(&first.address(listener));
                relay
            });
    let dialler = |relay| (relay, Direction::Out);
    let acceptor = |relay| (relay, Direction::Back);

    let remote = |relay: &Relay, scheme: &str, options: &str| {
        let url = format!("{scheme}://a:p@{}", relay.address);
        format!("leafnodes {{ remotes: [{{ url: {url:?}, {options} }}] }}")
    };
    let _unnamed = Broker::with_config(kind, &remote(&leaf, "nats", "compression: off"));
    fields.add_recorded("leaf CONNECT", dialler(&leaf), "CONNECT ", "name");
    let _compressing =
        Broker::with_config(kind, &remote(&compressed, "nats", "compression: s2_fast"));
    fields.add_recorded("leaf INFO of the dialler", dialler(&compressed), "INFO ", "compression");
    let options = "compression: off, ws_no_masking: true, deny_imports: x, hub: true";
    let named = format!("server_name: edge\n{jetstream}\n{}", remote(&websocket, "ws", options));
    let _named = Broker::with_config(kind, &named);
    fields.add_recorded("leaf CONNECT by WebSocket", dialler(&websocket), "CONNECT ", "name");

    let (mut client, mut early_leaf) = (first.login("a", "p"), first.leaf(&credentials("a", "p")));
    let second = Broker::with_config(kind, &member("second", &route.address.to_string(), ""));
    await_interest(&mut first.login("a", "p"), &mut second.login("a", "p"));
    if advertise == Advertise::Yes {
        let has_both = |urls: &Value| urls.as_array().is_some_and(|urls| urls.len() == 2);
        client.await_info(|info| has_both(&info["connect_urls"]));
        fields.add("client INFO, after a server has joined", &client.info);
        early_leaf.await_info(|info| has_both(&info["leafnode_urls"]));
        fields.add("leaf INFO, after a server has joined", &early_leaf.info);
    }
    fields.add_logins(&first, "in a cluster");
    fields.add_recorded("route CONNECT", dialler(&route), "CONNECT ", "name");
    fields.add_recorded("route INFO of the dialler", dialler(&route), "INFO ", "route_account");
    fields.add_recorded("route INFO", acceptor(&route), "INFO ", "nonce");

    let remotes = format!("gateways: [{{ name: C, url: \"nats://{}\" }}]", gateway.address);
    let config = format!("{ACCOUNTS}\ngateway {{ name: far, listen: {{gateway}}, {remotes} }}");
    let _far = Broker::with_config(kind, &config);
    fields.add_recorded("gateway CONNECT", dialler(&gateway), "CONNECT ", "gateway");
    fields.add_recorded("gateway INFO of the dialler", dialler(&gateway), "INFO ", "gateway_url");
    fields.add_recorded("gateway INFO", acceptor(&gateway), "INFO ", "gateway_url");
    fields.add_recorded("gateway command", acceptor(&gateway), "INFO ", "gateway_cmd_payload");

    first.reload(&member("first", &nowhere.address(), "permissions { import { deny: x } }"));
    fields.add_recorded("route INFO after a reload", acceptor(&route), "INFO ", "import");
    fields.add_logins(&first, "after a reload");

    if !kind.is_at_least("2.15.4") {
        // 2.15.1 omits an empty list, and so shuts out the leaf nodes of older releases.
        for (_, names) in fields.0.iter_mut().filter(|(name, _)| name.starts_with("leaf INFO")) {
            names.insert("leafnode_urls".to_owned());
        }
    }
    fields
}
