//! What must not cross a leaf node connection: the messages of other sites, MQTT topics beyond an
//! allow list, and responses that an alias would turn into API requests.

use ringmesh_test_support::{
    Broker, Client, Kind, Listener, await_interest, credentials, eventually, mqtt, on_each_kind,
};
use serde_json::{Value, json};

on_each_kind! {
    isolation_holds_across_routes_and_stream_imports
    isolated_leaf_nodes_reach_each_other_through_a_service_import
    allow_lists_hold_below_mqtt
    only_requests_enter_an_api_through_an_alias
    an_import_on_the_way_does_not_make_a_delivery_a_request
    a_permission_to_respond_opens_no_alias
    a_mirror_deletes_its_consumer_through_an_alias
    a_hub_speaks_only_for_the_account_of_its_connection
}

/// B imports the stream `sales` and the service `price` from A.
const SHARING: &str = "accounts {
    A { users: [{user: a, password: p}], exports: [{stream: sales}, {service: price}] }
    B { users: [{user: b, password: p}]
        imports: [{stream: {account: A, subject: sales}}, {service: {account: A, subject: price}}] }
}";

/// A reaches its own API as `own.>`, and the API of B as `far.>` and, through C, as `chain.>`.
const ALIASES: &str = r#"jetstream { store_dir: {dir}, domain: hub }
accounts {
    A { jetstream: on, mappings { "own.>": "$JS.API.>" }
        users: [{user: a, password: p}
                {user: worker, password: p, permissions {allow_responses: true}}]
        imports: [{service: {account: B, subject: "$JS.API.>"}, to: "far.>"}
                  {service: {account: C, subject: "chain.>"}}] }
    B { jetstream: on, users: [{user: b, password: p}], exports: [{service: "$JS.API.>"}] }
    C { exports: [{service: "chain.>"}]
        imports: [{service: {account: B, subject: "$JS.API.>"}, to: "chain.>"}] }
}"#;

fn hub(kind: Kind, config: &str) -> Broker {
    let config = format!("{}{config}", super::listener());
    Broker::with_args(kind, &config, &["-m", "-1"])
}

fn two_hubs(kind: Kind) -> [Broker; 2] {
    let member = |routes: &str| {
        let cluster = format!("name: C, listen: \"127.0.0.1:-1\", routes: [{routes}]");
        hub(kind, &format!("{SHARING}\ncluster {{ {cluster} }}"))
    };
    let first = member("");
    let second = member(&format!("\"nats-route://{}\"", first.address(Listener::Route)));
    [first, second]
}

fn edge(kind: Kind, hub: &Broker, config: &str) -> Broker {
    let url = format!("nats://a:p@{}", hub.address(Listener::Leaf));
    Broker::with_config(kind, &format!("leafnodes {{ remotes: [{{ url: {url:?} }}] }}\n{config}"))
}

/// A scripted leaf node that has asked for isolation.
fn isolated(hub: &Broker, user: &str, name: &str) -> Client {
    hub.leaf(&format!(r#"{},"name":"{name}","isolate":true"#, credentials(user, "p")))
}

/// Waits until each hub has what the other has sent so far in account A.
fn settle([one, other]: &[Broker; 2]) {
    let [mut one, mut other] = [one, other].map(|hub| hub.login("a", "p"));
    await_interest(&mut one, &mut other);
    await_interest(&mut other, &mut one);
}

#[track_caller]
fn await_remedy(kind: Kind, broker: &Broker, text: &str) {
    if kind != Kind::NatsServer {
        broker.await_log(text);
    }
}

fn isolation_holds_across_routes_and_stream_imports(kind: Kind) {
    if !kind.is_at_least("2.15.4") {
        return;
    }
    let hubs = two_hubs(kind);
    let mut sites = Vec::new();
    for hub in &hubs {
        for user in ["a", "a", "b"] {
            let mut site = isolated(hub, user, &format!("S{}", sites.len()));
            site.subscribe("sales");
            site.flush();
            sites.push(site);
        }
    }
    let mut office = hubs[1].login("a", "p");
    office.subscribe("sales");
    office.flush();
    settle(&hubs);
    let mut north = isolated(&hubs[0], "a", "north");
    // Repeated control lines take the fast path of a route.
    north.send("LMSG sales 5\r\nnorth\r\n".repeat(20));
    north.flush();
    office.messages(20);
    office.publish("sales", "office");
    for site in &mut sites {
        assert_eq!(site.message().text(), "office");
    }
    await_remedy(kind, &hubs[1], "an isolated leaf node connection gets no messages");
}

#[test]
fn a_queue_message_passes_isolated_members_and_does_not_circle_among_them() {
    for shards in [1, 3] {
        let hubs = two_hubs(Kind::Ringmesh { shards });
        let join = |mut site: Client| {
            site.send("LS+ jobs workers 1\r\n");
            site.flush();
            site
        };
        let mut barred = [0, 1, 2, 3].map(|n| join(isolated(&hubs[n % 2], "a", &format!("S{n}"))));
        settle(&hubs);
        let mut north = isolated(&hubs[0], "a", "north");
        north.send("LMSG jobs | workers 0\r\n\r\n".repeat(20));
        north.flush();
        // A message that still circled would end up at the member that joins next.
        (0..3).for_each(|_| settle(&hubs));
        let mut open = join(hubs[1].leaf(&credentials("a", "p")));
        settle(&hubs);
        north.send("LMSG jobs | workers 3\r\nnew\r\n".repeat(50));
        for _ in 0..50 {
            let received = open.await_text("new\r\n");
            assert_eq!(received.matches("LMSG jobs").count(), 1, "{received}");
        }
        assert!(barred.iter_mut().all(|site| !site.drain().contains("LMSG")));
    }
}

fn isolated_leaf_nodes_reach_each_other_through_a_service_import(kind: Kind) {
    let hub = hub(kind, SHARING);
    let [mut service, mut requester] = ["a", "b"].map(|user| isolated(&hub, user, user));
    service.subscribe("price");
    service.flush();
    requester.subscribe("inbox");
    requester.publish_with_reply("price", "inbox", "");
    let reply = service.message().reply.unwrap();
    service.publish(&reply, "7");
    assert_eq!(requester.message().text(), "7");
}

fn allow_lists_hold_below_mqtt(kind: Kind) {
    if !kind.is_at_least("2.15.2") {
        return;
    }
    let hub = hub(
        kind,
        r#"server_name: H, jetstream { store_dir: {dir} }, mqtt { listen: {mqtt} }, no_auth_user: a
        authorization { users: [{user: a, password: p}
            {user: site, password: p, permissions {publish: "shop.>", subscribe: "shop.>"}}] }"#,
    );
    let mut site = hub.leaf(&credentials("site", "p"));
    site.subscribe(">");
    site.flush();
    let mut device = mqtt::Client::connect(&hub, &mqtt::Options::new("device"));
    device.publish("alarm/pin", "secret", (1, 1));
    device.expect("PUBACK 1");
    device.publish("shop/end", "", (0, 0));
    assert_eq!(site.message().subject, "shop.end");

    let mut observer = hub.client();
    observer.subscribe("$MQTT.msgs.door");
    observer.flush();
    site.publish("$MQTT.msgs.door", "forged");
    site.subscribe("$MQTT.msgs.door");
    // An older leaf node does both in good faith, so Ringmesh keeps its connection.
    assert_eq!(site.errors().is_empty(), kind != Kind::NatsServer);
    observer.publish("$MQTT.msgs.door", "own");
    assert_eq!(observer.message().text(), "own");
    await_remedy(kind, &hub, "a leaf node's permissions also apply below $MQTT");
}

/// Logs in, and creates the stream `name` with one message.
fn stock(hub: &Broker, user: &str, name: &str) -> Client {
    let mut owner = hub.login(user, "p");
    let config = json!({"name": name, "storage": "memory", "retention": "workqueue"});
    owner.js_ok(&format!("STREAM.CREATE.{name}"), config);
    owner.store(name, 1, "");
    owner
}

fn only_requests_enter_an_api_through_an_alias(kind: Kind) {
    if !kind.is_at_least("2.15.3") {
        return;
    }
    let hub = hub(kind, ALIASES);
    let mut site = hub.leaf(&credentials("a", "p"));
    site.subscribe("inbox");
    for (alias, user) in [("own", "a"), ("far", "b"), ("chain", "b")] {
        stock(&hub, user, alias);
        let purge = format!("{alias}.STREAM.PURGE.{alias}");
        site.publish(&purge, "");
        for reply in ["$JS.ACK.S.C.1.1.1.1.0", "_GR_.aaaaaa.bbbbbb.$JS.FC.S.C.x"] {
            site.publish_with_reply(&purge, reply, "");
        }
        site.publish_with_reply(&purge, "inbox", "");
        assert_eq!(site.message().json()["purged"], 1, "{alias}");
    }
    await_remedy(kind, &hub, "a mapping or import does not lead a response");
}

fn an_import_on_the_way_does_not_make_a_delivery_a_request(kind: Kind) {
    if !kind.is_at_least("2.15.3") {
        return;
    }
    let top = hub(kind, ALIASES);
    stock(&top, "b", "S");
    let url = format!("nats://a:p@{}", top.address(Listener::Leaf));
    let config = format!(
        r#"leafnodes {{ listen: {{leaf}}, compression: off
                        remotes: [{{ url: {url:?}, account: UP }}] }}
        accounts {{
            UP {{ users: [{{user: up, password: p}}], exports: [{{service: "far.>"}}] }}
            DOWN {{ users: [{{user: down, password: p}}]
                    imports: [{{service: {{account: UP, subject: "far.>"}}}}] }}
        }}"#
    );
    let middle = Broker::with_config(kind, &config);
    await_interest(&mut middle.login("up", "p"), &mut top.login("a", "p"));
    let mut site = middle.leaf(&credentials("down", "p"));
    site.subscribe("inbox");
    site.publish_with_reply("far.STREAM.PURGE.S", "$JS.ACK.S.C.1.1.1.1.0", "");
    site.publish_with_reply("far.STREAM.PURGE.S", "inbox", "");
    assert_eq!(site.message().json()["purged"], 1);
}

fn a_permission_to_respond_opens_no_alias(kind: Kind) {
    if !kind.is_at_least("2.15.3") {
        return;
    }
    let hub = hub(kind, ALIASES);
    let mut owner = stock(&hub, "b", "S");
    let [mut requester, mut worker] = ["a", "worker"].map(|user| hub.login(user, "p"));
    worker.subscribe("job");
    worker.flush();
    requester.publish_with_reply("job", "$JS.EVENT.ADVISORY.API", "");
    assert!(requester.errors()[0].contains("Permissions Violation for Publish with Reply"));
    requester.publish_with_reply("job", "chain.STREAM.PURGE.S", "");
    let reply = worker.message().reply.unwrap();
    worker.publish(&reply, "");
    worker.flush();
    assert_eq!(owner.js_ok("STREAM.PURGE.S", "")["purged"], 1);
}

fn a_mirror_deletes_its_consumer_through_an_alias(kind: Kind) {
    let hub = hub(kind, ALIASES);
    let edge = edge(kind, &hub, "jetstream { store_dir: {dir}, domain: edge }");
    let mut owner = stock(&hub, "a", "S");
    let mut client = edge.client();
    await_interest(&mut client, &mut owner);
    let mirror = json!({"name": "S", "external": {"api": "own"}});
    client.js_ok("STREAM.CREATE.M", json!({"name": "M", "mirror": mirror}));
    eventually("the copy", || client.js_ok("STREAM.INFO.M", "")["state"]["messages"] == 1);
    client.js_ok("STREAM.DELETE.M", "");
    eventually("the deletion", || owner.js_ok("STREAM.INFO.S", "")["state"]["consumer_count"] == 0);
}

fn a_hub_speaks_only_for_the_account_of_its_connection(kind: Kind) {
    if !kind.is_at_least("2.15.3") {
        return;
    }
    let hub = hub(kind, SHARING);
    let edge = edge(kind, &hub, "");
    let mut service = edge.client();
    service.subscribe("price");
    await_interest(&mut hub.login("a", "p"), &mut service);
    let mut requester = hub.login("b", "p");
    requester.publish_with_reply("price", "inbox", "");
    let request = service.message();
    let info: Value = serde_json::from_str(request.header("Nats-Request-Info").unwrap()).unwrap();
    assert_eq!(info["acc"], "$G");
}
