//! Leaf nodes together with wildcards, permissions, mappings, imports and gateways.

use super::listener;
use ringmesh_test_support::client::{Client, await_interest, await_interest_all};
use ringmesh_test_support::{Broker, Kind, Listener, eventually, on_each_kind};

on_each_kind! {
    subjects_with_wildcards_cross
    a_hub_request_reaches_a_service_behind_a_leaf_cluster_once
    queue_permissions_do_not_disconnect_a_leaf_node
    permissions_apply_to_the_subject_before_its_mapping
    a_mapped_message_reaches_the_queue_groups_of_its_new_subject
    loop_detection_ignores_permissions
    a_restricted_leaf_node_responds_across_a_gateway
    a_remote_may_deny_all_exports
    a_leaf_node_sends_what_it_may_not_receive
    a_connection_is_listed_only_after_its_handshake
    websocket_no_auth_user_admits_leaf_nodes
    leaf_nodes_cause_connection_events
}

/// A hub with the unrestricted user `a` and the user `l` with these permissions.
fn restricting(kind: Kind, permissions: &str, more: &str) -> Broker {
    let users =
        format!("{{user: a, password: p}}, {{user: l, password: p, permissions: {permissions}}}");
    Broker::with_config(
        kind,
        &format!("{}authorization {{ users: [{users}] }}\n{more}", listener()),
    )
}

fn remote(hub: &Broker, login: &str, more: &str) -> String {
    let url = format!("nats-leaf://{login}{}", hub.address(Listener::Leaf));
    format!("leafnodes {{ remotes: [{{ url: {url:?}\n{more} }}] }}\n")
}

fn subjects(client: &mut Client) -> Vec<String> {
    client.take_all().into_iter().map(|message| message.subject).collect()
}

fn subjects_with_wildcards_cross(kind: Kind) {
    let hub = Broker::with_config(kind, &listener());
    let leaf = Broker::with_config(kind, &remote(&hub, "", ""));
    for (from, to) in [(&hub, &leaf), (&leaf, &hub)] {
        let (mut from, mut to) = (from.client(), to.client());
        to.subscribe("a.>");
        await_interest(&mut from, &mut to);
        ["a.b", "a.*", "a.>"].iter().for_each(|subject| from.publish(subject, ""));
        await_interest(&mut from, &mut to);
        assert_eq!(subjects(&mut to), ["a.b", "a.*", "a.>"]);
    }
}

fn a_hub_request_reaches_a_service_behind_a_leaf_cluster_once(kind: Kind) {
    let hub = Broker::with_config(kind, &listener());
    let member = |name: &str, routes: &str| {
        let config = format!(
            "server_name: {name}\n{}cluster {{ name: C, listen: \"127.0.0.1:-1\", routes: [{routes}] }}
             accounts {{
               A {{ users: [{{user: a, password: p}}], exports: [{{service: job}}] }}
               B {{ users: [{{user: b, password: p}}], imports: [{{service: {{account: A, subject: job}}}}] }}
             }}",
            remote(&hub, "", "account: B")
        );
        Broker::with_config(kind, &config)
    };
    let first = member("S0", "");
    let second = member("S1", &format!("\"nats-route://{}\"", first.address(Listener::Route)));
    let mut workers = [&first, &second].map(|member| member.login("a", "p"));
    let mut members = [&first, &second].map(|member| member.login("b", "p"));
    let mut requester = hub.client();
    workers[0].queue_subscribe("job", "workers");
    await_interest_all(&mut workers);
    members.iter_mut().for_each(|member| await_interest(&mut requester, member));
    (0..10).for_each(|_| requester.publish_with_reply("job", "r", ""));
    members.iter_mut().for_each(|member| await_interest(&mut requester, member));
    await_interest_all(&mut workers);
    workers[0].messages(10);
    workers[0].flush();
    assert!(workers[0].take_all().is_empty());
}

fn queue_permissions_do_not_disconnect_a_leaf_node(kind: Kind) {
    let rules =
        r#"{ subscribe: { allow: ["_INBOX.>", "secret", "jobs a"], deny: "secret workers" } }"#;
    let hub = restricting(kind, rules, "");
    let leaf = Broker::with_config(kind, &remote(&hub, "l:p@", ""));
    let (mut here, mut there) = (hub.login("a", "p"), leaf.client());
    there.queue_subscribe("secret", "workers");
    await_interest(&mut here, &mut there);
    if kind != Kind::NatsServer {
        there.queue_subscribe("jobs", "b");
        let allowed = there.queue_subscribe("jobs", "a");
        await_interest(&mut here, &mut there);
        here.publish("secret", "");
        here.publish("jobs", "");
        await_interest(&mut here, &mut there);
        assert_eq!(
            there.take_all().iter().map(|message| message.sid).collect::<Vec<_>>(),
            [allowed]
        );
        let mut scripted = hub.leaf(r#""user":"l","pass":"p","name":"N""#);
        scripted.send("LS+ secret workers 1\r\n");
        scripted.drain();
    }
    assert!(!leaf.log().contains("Leafnode connection closed"), "{}", leaf.log());
}

/// A nats-server hub closes the connection of a leaf node that announces these subscriptions.
#[test]
fn a_permitted_queue_group_keeps_the_connection_to_a_nats_server_hub() {
    let rules = r#"{ subscribe: ["_INBOX.>", "jobs.> workers"] }"#;
    let hub = restricting(Kind::NatsServer, rules, "http: \"127.0.0.1:-1\"");
    let leaf = Broker::new(&remote(&hub, "l:p@", ""));
    let (mut here, mut there) = (hub.login("a", "p"), leaf.client());
    await_interest(&mut here, &mut there);
    there.queue_subscribe("jobs.print", "workers");
    there.queue_subscribe("jobs.*", "workers");
    await_interest(&mut here, &mut there);
    assert!(!hub.log().contains("Violation"), "{}", hub.log());
    let subscriptions = hub.monitor("/leafz?subs=1")["leafs"][0]["subscriptions_list"].to_string();
    assert!(subscriptions.contains("$LDS.") && !subscriptions.contains("jobs"), "{subscriptions}");
}

fn permissions_apply_to_the_subject_before_its_mapping(kind: Kind) {
    let rules = "{ publish: { allow: [old, alias], deny: secret } }";
    let strict = if kind == Kind::NatsServer { "" } else { "strict_permissions: true" };
    let hub =
        restricting(kind, rules, &format!("mappings {{ old: new, alias: secret }}\n{strict}"));
    let mut here = hub.login("a", "p");
    here.subscribe("new");
    if kind != Kind::NatsServer {
        here.subscribe("secret");
    }
    here.flush();
    let mut leaf = hub.leaf(r#""user":"l","pass":"p","name":"N""#);
    leaf.send("LMSG alias 0\r\n\r\nLMSG old 0\r\n\r\n");
    assert_eq!(here.message().subject, "new");
}

fn a_mapped_message_reaches_the_queue_groups_of_its_new_subject(kind: Kind) {
    let hub = Broker::with_config(kind, &format!("{}mappings {{ old: new }}", listener()));
    let mut worker = hub.client();
    worker.queue_subscribe("new", "workers");
    worker.flush();
    let mut leaf = hub.leaf(r#""name":"N""#);
    leaf.send("LMSG old 0\r\n\r\n");
    assert_eq!(worker.message().subject, "new");
}

fn loop_detection_ignores_permissions(kind: Kind) {
    let hub = restricting(kind, "{ publish: \"u.>\", subscribe: \"u.>\" }", "");
    let [mut one, mut other] = ["ONE", "OTHER"].map(|name| {
        hub.leaf(&format!(r#""user":"l","pass":"p","name":"{name}","cluster":"{name}""#))
    });
    one.send("LS+ $LDS.ofanotherserver\r\n");
    other.await_text("LS+ $LDS.ofanotherserver\r\n");
}

fn a_restricted_leaf_node_responds_across_a_gateway(kind: Kind) {
    let gateway = |name: &str, remotes: &str| {
        format!(
            "server_name: {name}\naccounts {{ SYS {{}} }}\nsystem_account: SYS
             gateway {{ name: {name}, listen: \"127.0.0.1:-1\", gateways: [{remotes}] }}"
        )
    };
    let rules = "{ publish: \"_INBOX.>\", subscribe: [job, \"_INBOX.>\"] }";
    let hub = restricting(kind, rules, &gateway("HUB", ""));
    let url = format!("{{ name: HUB, url: \"nats://{}\" }}", hub.address(Listener::Gateway));
    let far = restricting(kind, rules, &gateway("FAR", &url));
    let leaf = Broker::with_config(kind, &remote(&hub, "l:p@", ""));
    let (mut requester, mut worker, mut spy) =
        (far.login("a", "p"), leaf.client(), hub.login("a", "p"));
    worker.subscribe("job");
    spy.subscribe(">");
    await_interest(&mut requester, &mut spy);
    await_interest(&mut worker, &mut requester);
    await_interest(&mut requester, &mut worker);
    requester.subscribe("_INBOX.new");
    requester.publish_with_reply("job", "_INBOX.new", "");
    assert_eq!(worker.message().reply.as_deref(), Some("_INBOX.new"));
    worker.publish("_INBOX.new", "done");
    assert_eq!(requester.message().text(), "done");

    // Wildcards cross gateways too, and no subscriber has seen the reply's prefix.
    requester.publish("a.*", "");
    let seen = std::iter::repeat_with(|| spy.message().subject);
    let seen: Vec<_> = seen.take_while(|subject| subject != "a.*").collect();
    assert!(
        kind == Kind::NatsServer || !seen.iter().any(|subject| subject.starts_with("_GR_")),
        "{seen:?}"
    );
}

fn a_leaf_node_sends_what_it_may_not_receive(kind: Kind) {
    if !kind.is_at_least("2.15.3") {
        return;
    }
    // The deny list, more options of the hub, a subscription there and one at the leaf node.
    for (denied, more, above, below) in [
        (">", "", "s.*", "s.*"),
        ("s.x", "", "z", "s.*"),
        ("s.x workers", "", "s.x workers", "z"),
        ("s.x", "jetstream { store_dir: {dir} }", "z", "z"),
    ] {
        let by_hub = (format!("{{ subscribe: {{ deny: {denied:?} }} }}"), String::new());
        let by_remote = ("{}".to_owned(), format!("deny_imports: {denied:?}"));
        let takes_imports = !denied.contains(' ');
        for (rules, option) in
            [Some(by_hub), takes_imports.then_some(by_remote)].into_iter().flatten()
        {
            let hub = restricting(kind, &rules, more);
            let leaf = Broker::with_config(kind, &remote(&hub, "l:p@", &option));
            let (mut here, mut there) = (hub.login("a", "p"), leaf.client());
            there.subscribe(below);
            there.flush();
            here.send_lines(&format!("SUB s.x 901\nSUB {above} 902\nSUB end 903"));
            here.flush();
            eventually("the interest has arrived", || {
                there.publish("end", "");
                there.flush();
                here.flush();
                !here.take_all().is_empty()
            });
            there.publish("s.x", "");
            there.publish("end", "last");
            there.flush();
            let mut received = std::iter::repeat_with(|| here.message());
            let first =
                received.find(|message| message.subject == "s.x" || message.text() == "last");
            assert_eq!(first.unwrap().subject, "s.x", "{rules} {option}: {above}, {below}");
        }
    }
}

fn a_connection_is_listed_only_after_its_handshake(kind: Kind) {
    let hub = Broker::with_args(kind, &listener(), &["-m", "-1"]);
    let _greeted = hub.connect(Listener::Leaf);
    let _joined = hub.leaf(r#""name":"N""#);
    eventually("the leaf node is counted", || hub.monitor("/varz")["leafnodes"] == 1);
    let leafz = hub.monitor("/leafz");
    assert_eq!(leafz["leafnodes"], 1, "{leafz}");
    assert_eq!(leafz["leafs"][0]["name"], "N");
    eventually("neither is a client", || hub.monitor("/varz")["connections"] == 0);
}

fn a_remote_may_deny_all_exports(kind: Kind) {
    let hub = Broker::with_config(kind, &listener());
    let leaf = Broker::with_config(kind, &remote(&hub, "", "deny_exports: \">\""));
    let (mut here, mut there) = (hub.client(), leaf.client());
    here.subscribe("up");
    there.subscribe("down");
    await_interest(&mut here, &mut there);
    here.publish("down", "");
    assert_eq!(there.message().subject, "down");
    if kind != Kind::NatsServer {
        assert!(there.request("up", "").is_no_responders());
    }
}

fn websocket_no_auth_user_admits_leaf_nodes(kind: Kind) {
    let websocket = "websocket { listen: {websocket}, no_tls: true, no_auth_user: a }";
    let hub = restricting(kind, "{ publish: x }", websocket);
    let url = format!("ws://{}", hub.address(Listener::WebSocket));
    let leaf = Broker::with_config(kind, &format!("leafnodes {{ remotes: [{{ url: {url:?} }}] }}"));
    await_interest(&mut hub.login("a", "p"), &mut leaf.client());
    assert!(hub.connect(Listener::Leaf).leaf_handshake(r#""name":"N""#).is_err());
}

fn leaf_nodes_cause_connection_events(kind: Kind) {
    let accounts = "accounts { A { users: [{user: a, password: p}] }
                    SYS { users: [{user: s, password: p}] } }\nsystem_account: SYS";
    let hub = Broker::with_config(kind, &format!("{}{accounts}", listener()));
    let mut system = hub.login("s", "p");
    let sids =
        ["CONNECT", "DISCONNECT"].map(|event| system.subscribe(&format!("$SYS.ACCOUNT.A.{event}")));
    system.flush();
    drop(hub.leaf(r#""user":"a","pass":"p","name":"N""#));
    for sid in sids {
        assert_eq!(system.message_of(sid).json()["client"]["kind"], "Leafnode");
    }
}
