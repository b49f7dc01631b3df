//! Remotes that a reload adds, changes and removes, and leaf nodes that a hub's reload closes.

use ringmesh_test_support::{
    Broker, Client, Kind, Layout, Listener, Plan, await_interest, eventually, on_each_kind,
};

on_each_kind! {
    a_reload_adds_disables_and_removes_remotes
    a_remote_can_deny_all_subjects
    changed_permissions_apply_to_the_open_connection
}

fn hub() -> Broker {
    Broker::new("leafnodes { listen: {leaf} }")
}

fn remotes(hub: &Broker, options: &str) -> String {
    let url = format!("nats-leaf://{}", hub.address(Listener::Leaf));
    format!("leafnodes {{ remotes: [ {{ url: {url:?}\n{options} }} ] }}")
}

fn leaf_ids(hub: &Broker) -> Vec<u64> {
    let leafz = hub.monitor("/leafz");
    leafz["leafs"].as_array().unwrap().iter().map(|leaf| leaf["id"].as_u64().unwrap()).collect()
}

fn subjects(client: &mut Client) -> Vec<String> {
    client.take_all().into_iter().map(|message| message.subject).collect()
}

fn a_reload_adds_disables_and_removes_remotes(kind: Kind) {
    let (hub, leaf) = (hub(), Broker::with_config(kind, "server_name: L"));
    let reload = |config: &str| leaf.reload(&format!("server_name: L\n{config}"));
    let (mut above, mut below) = (hub.client(), leaf.client());
    below.subscribe("early");
    below.flush();
    for removal in [remotes(&hub, "disabled: true"), String::new()] {
        reload(&remotes(&hub, ""));
        await_interest(&mut above, &mut below);
        eventually("the earlier interest arrives", || !above.has_no_responders("early"));
        let connected = leaf_ids(&hub);
        reload(&(remotes(&hub, "") + "\nmax_payload: 4KB"));
        await_interest(&mut above, &mut below);
        assert_eq!(leaf_ids(&hub), connected, "an unchanged remote stays connected");
        reload(&removal);
        eventually("the remote is disconnected", || leaf_ids(&hub).is_empty());
    }
}

/// nats-server rejects the change.
#[test]
fn a_changed_remote_reconnects_with_its_new_options() {
    let hub = hub();
    let leaf = Broker::new(&remotes(&hub, ""));
    let (mut above, mut below) = (hub.client(), leaf.client());
    above.subscribe("up.*");
    await_interest(&mut below, &mut above);
    let before = leaf_ids(&hub);
    leaf.reload(&remotes(&hub, "deny_exports: up.secret"));
    leaf.await_log("Leafnode connection closed: Remote Reconfigured");
    eventually("it reconnects", || matches!(leaf_ids(&hub)[..], [id] if id != before[0]));
    await_interest(&mut below, &mut above);
    eventually("the interest is back", || !below.has_no_responders("up.probe"));
    below.publish("up.secret", "");
    below.publish("up.open", "");
    await_interest(&mut below, &mut above);
    let mut received = subjects(&mut above);
    received.retain(|subject| subject != "up.probe");
    assert_eq!(received, ["up.open"]);
}

/// `kind` is the leaf node's.
fn changed_permissions_apply_to_the_open_connection(kind: Kind) {
    let config = |more: &str| {
        format!(
            "leafnodes {{ listen: {{leaf}} }}
             accounts {{ A {{ users: [{{ user: app, password: p }}, {{ user: site, password: p
                 permissions {{ publish: [up.kept, up.{more}]
                               subscribe: [down.kept, down.{more}] }}
             }}] }} }}"
        )
    };
    let hub = Broker::sharded(&config("old"));
    let url = format!("nats-leaf://site:p@{}", hub.address(Listener::Leaf));
    let remote = format!("leafnodes {{ remotes: [{{ url: {url:?} }}] }}");
    let leaf = Broker::with_args(kind, &remote, &["-m", "-1"]);
    let (mut above, mut below) = (hub.login("app", "p"), leaf.client());
    // Publishes on the three subjects, and returns those that arrive.
    let crossing = |from: &mut Client, to: &mut Client, side: &str| {
        ["old", "new", "kept"].iter().for_each(|name| from.publish(&format!("{side}.{name}"), "x"));
        let arriving = std::iter::repeat_with(|| to.message());
        let subjects = arriving.filter(|message| message.text() == "x").map(|it| it.subject);
        subjects.take_while(|subject| !subject.ends_with("kept")).collect::<Vec<_>>()
    };
    for name in ["old", "new", "kept"] {
        above.subscribe(&format!("up.{name}"));
        below.subscribe(&format!("down.{name}"));
    }
    eventually("the interest", || {
        hub.monitor("/leafz?subs=1").to_string().contains("down.kept")
            && hub.monitor("/leafz?subs=1").to_string().contains("down.old")
            && leaf.monitor("/leafz?subs=1").to_string().contains("up.kept")
            && leaf.monitor("/leafz?subs=1").to_string().contains("up.old")
    });
    assert_eq!(crossing(&mut below, &mut above, "up"), ["up.old"]);
    let connected = leaf_ids(&hub);
    hub.reload(&config("new"));
    // A nats-server learns its permissions only in the handshake.
    let is_told = kind != Kind::NatsServer;
    for (is_up, side) in [(true, "up"), (false, "down")] {
        let (from, to) = if is_up { (&mut below, &mut above) } else { (&mut above, &mut below) };
        let expected = Vec::from_iter(is_told.then(|| format!("{side}.new")));
        eventually("the new permissions", || crossing(from, to, side) == expected);
    }
    assert!(!leaf.monitor("/leafz?subs=1").to_string().contains("up.old"));
    assert_eq!(leaf_ids(&hub), connected);
}

/// nats-server keeps the connection, with its old limits.
#[test]
fn a_hub_says_why_a_reload_closes_a_leaf_node() {
    let config = |accounts: &str| {
        format!(
            "leafnodes {{ listen: {{leaf}} }}\nsystem_account: SYS
             accounts {{ SYS {{ users: [{{ user: sys, password: p }}] }}\n{accounts} }}"
        )
    };
    let hub = Broker::new(&config("A { users: [{ user: site, password: p }] }"));
    let mut system = hub.login("sys", "p");
    let [connects, disconnects] =
        ["CONNECT", "DISCONNECT"].map(|event| system.subscribe(&format!("$SYS.ACCOUNT.A.{event}")));
    system.flush();
    let url = format!("nats-leaf://site:p@{}", hub.address(Listener::Leaf));
    let _leaf =
        Broker::new(&format!("leafnodes {{ reconnect: 10ms, remotes: [{{ url: {url:?} }}] }}"));
    let users = "users: [{ user: site, password: p }]";
    for (accounts, reason) in [
        (format!("A {{ {users}, limits {{ max_payload: 4096 }} }}"), "Limits Changed"),
        (format!("A {{ limits {{ max_payload: 4096 }} }}, B {{ {users} }}"), "Login Changed"),
    ] {
        system.message_of(connects);
        hub.reload(&config(&accounts));
        hub.await_log(&format!("Leafnode connection closed: {reason}"));
        assert_eq!(system.message_of(disconnects).json()["reason"], reason);
    }
    assert!(!hub.log().contains("Client Closed"), "{}", hub.log());
}

/// The interest table of leaf nodes is built at that reload, and must count each subscriber once.
#[test]
fn the_first_remote_learns_all_earlier_interest() {
    for shards in [1, 3] {
        learn_the_interest_of_a_cluster(Kind::Ringmesh { shards });
    }
}

fn learn_the_interest_of_a_cluster(kind: Kind) {
    let (hub, mut cluster) = (hub(), Plan::new(&Layout(vec![kind; 2])).start());
    let mut clients = [cluster.client(0), cluster.client(0), cluster.client(1)];
    let sids = clients.each_mut().map(|client| client.subscribe("early"));
    let [first, _, routed] = &mut clients;
    routed.subscribe("routed");
    await_interest(first, routed);
    cluster.reload(0, |plan| plan.top = remotes(&hub, "hub: true"));
    let mut above = hub.client();
    for subject in ["early", "routed"] {
        eventually(subject, || !above.has_no_responders(subject));
    }
    for (client, sid) in clients.iter_mut().zip(sids) {
        client.unsubscribe(sid);
    }
    eventually("the interest ends", || above.has_no_responders("early"));
    let announced = || hub.monitor("/leafz?subs=1").to_string();
    eventually("it is withdrawn", || !announced().contains("early"));
    assert!(!announced().contains("$SYS.REQ.USER.INFO"));
}

/// Until that reload, the shards of a lone server have told each other nothing.
#[test]
fn the_first_remote_learns_the_interest_of_every_shard() {
    let (hub, leaf) = (hub(), Broker::with_config(Kind::Ringmesh { shards: 3 }, ""));
    let mut clients: Vec<_> = (0..6).map(|_| leaf.client()).collect();
    let subscribe = |(at, client): (usize, &mut Client)| {
        let sids = [client.subscribe(&format!("early.{at}")), client.subscribe("early.all")];
        client.flush();
        sids
    };
    let sids: Vec<_> = clients.iter_mut().enumerate().map(subscribe).collect();
    leaf.reload(&remotes(&hub, ""));
    let announced = || hub.monitor("/leafz?subs=1").to_string().matches("early.").count();
    eventually("all subjects", || announced() == 7);
    for (at, (client, sids)) in clients.iter_mut().zip(sids).enumerate() {
        sids.into_iter().for_each(|sid| client.unsubscribe(sid));
        client.flush();
        eventually("one subject fewer", || announced() == if at < 5 { 6 - at } else { 0 });
    }
}

#[test]
fn a_rejected_reload_names_the_key() {
    let config = "jetstream { store_dir: {dir} }
        mqtt { listen: {mqtt}, js_api_timeout: 1s }
        websocket { listen: {websocket}, no_tls: true, compression: true }
        leafnodes { listen: {leaf}, authorization { user: a, password: secret } }
        gateway { name: A, listen: {gateway}, connect_retries: 1 }";
    let broker = Broker::new(config);
    for (old, new, key) in [
        ("1s", "2s", "mqtt.js_api_timeout"),
        ("compression: true", "compression: false", "websocket.compression"),
        ("secret", "hidden", "leafnodes.authorization"),
        ("retries: 1", "retries: 2", "gateway.connect_retries"),
    ] {
        let log = broker.try_reload(&config.replace(old, new)).unwrap_err();
        assert!(log.contains(&format!("a change of {key} needs a restart")), "{log}");
        assert!(!log.contains(['{', '}']) && !log.contains("hidden"), "{log}");
    }
}

fn a_remote_can_deny_all_subjects(kind: Kind) {
    let hub = hub();
    let leaf = Broker::with_config(kind, &remotes(&hub, "deny_exports: \">\""));
    let (mut above, mut below) = (hub.client(), leaf.client());
    above.subscribe("up");
    below.subscribe("down");
    await_interest(&mut above, &mut below);
    assert!(below.request("up", "").is_no_responders());
    above.publish("down", "");
    assert_eq!(below.message().subject, "down");

    let closed = Broker::with_config(kind, &remotes(&hub, "deny_imports: \">\""));
    closed.await_log("JetStream using domains");
    let mut isolated = closed.client();
    isolated.subscribe("isolated");
    assert!(above.request("isolated", "").is_no_responders());
    eventually("both stay connected", || leaf_ids(&hub).len() == 2);
    assert!(subjects(&mut above).is_empty());
}
