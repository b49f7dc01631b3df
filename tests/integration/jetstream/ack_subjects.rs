//! The two formats of acknowledgement and flow control subjects, and the flag `js_ack_fc_v2`.

use ringmesh_proto::route::node_hash;
use ringmesh_test_support::{
    Broker, Client, Cluster, Kind, Listener, Message, await_interest, eventually, on_each_kind,
};
use serde_json::json;

on_each_kind! {
    the_flag_selects_the_format_and_both_are_accepted
    an_allow_rule_applies_to_the_format_as_written
    an_acknowledgement_reaches_only_the_stream_of_its_domain
    an_importer_acknowledges_and_mirrors_under_exports_of_the_new_format
    a_stream_of_the_same_name_behind_a_leaf_node_does_not_answer
    an_importers_stream_of_the_same_name_does_not_answer
}

const JETSTREAM: &str = "jetstream { store_dir: {dir} }";
const FLAG: &str = "feature_flags { js_ack_fc_v2: true }";

/// Creates a stream with the consumer `C`, and stores `count` messages.
fn fill(client: &mut Client, stream: &str, replicas: u8, count: u64) {
    let config = json!({"name": stream, "num_replicas": replicas});
    client.js_ok(&format!("STREAM.CREATE.{stream}"), config);
    let config = json!({"durable_name": "C", "ack_policy": "explicit"});
    let request = json!({"stream_name": stream, "config": config});
    client.js_ok(&format!("CONSUMER.CREATE.{stream}.C"), request);
    (1..=count).for_each(|seq| client.store(stream, seq, "x"));
}

/// Pulls a message of `S` through an API prefix, and returns its acknowledgement subject.
fn pull(client: &mut Client, api: &str) -> String {
    let mut reply = None;
    eventually("a delivery", || {
        let request = format!("{api}.CONSUMER.MSG.NEXT.S.C");
        reply = Some(client.request(&request, r#"{"batch":1,"no_wait":true}"#))
            .filter(|message| message.status().is_none())
            .and_then(|message: Message| message.reply);
        reply.is_some()
    });
    reply.unwrap()
}

/// Sends an acknowledgement until it is confirmed.
fn acknowledge(client: &mut Client, subject: &str) {
    eventually("a confirmation", || client.request(subject, "").status().is_none());
}

fn unacked(client: &mut Client, stream: &str) -> u64 {
    client.js_ok(&format!("CONSUMER.INFO.{stream}.C"), "")["num_ack_pending"].as_u64().unwrap()
}

fn the_flag_selects_the_format_and_both_are_accepted(kind: Kind) {
    let scope = format!("_.{}.", node_hash("$G"));
    for (flag, issued) in [("", ""), (FLAG, scope.as_str())] {
        let broker = Broker::with_args(kind, &format!("{JETSTREAM}\n{flag}"), &["-m", "-1"]);
        assert_eq!(broker.monitor("/varz")["feature_flags"]["js_ack_fc_v2"], !flag.is_empty());
        let mut client = broker.client();
        fill(&mut client, "S", 1, 3);
        for (before, after) in [("", ""), (scope.as_str(), ""), (scope.as_str(), ".more")] {
            let subject = pull(&mut client, "$JS.API");
            let fields = subject.strip_prefix(&format!("$JS.ACK.{issued}S.C.")).expect(&subject);
            assert!(client.has_no_responders(&format!("$JS.ACK._.another0.S.C.{fields}")));
            assert!(client.has_no_responders(&format!("$JS.ACK.far{}S.C.{fields}", &scope[1..])));
            assert_eq!(unacked(&mut client, "S"), 1);
            acknowledge(&mut client, &format!("$JS.ACK.{before}S.C.{fields}{after}"));
            eventually("it is acknowledged", || unacked(&mut client, "S") == 0);
        }
    }
}

/// A server with the unrestricted user `a`, and the user `w` with these publish permissions.
fn restricting(kind: Kind, flag: &str, rules: &str) -> (Broker, Client, Client) {
    let users = format!(
        "{{user: a, password: p}}, {{user: w, password: p, permissions: {{publish: {rules}}}}}"
    );
    let config = format!("{JETSTREAM}\n{flag}\nauthorization {{ users: [{users}] }}");
    let broker = Broker::with_config(kind, &config);
    let (mut admin, worker) = (broker.login("a", "p"), broker.login("w", "p"));
    fill(&mut admin, "S", 1, 1);
    (broker, admin, worker)
}

fn is_refused(client: &mut Client, subject: &str) -> bool {
    client.publish(subject, "");
    client.errors().concat().contains("Permissions Violation")
}

fn an_allow_rule_applies_to_the_format_as_written(kind: Kind) {
    let rules = r#"{allow: "$JS.ACK.*.*.S.C.>", deny: "$JS.ACK.S.>"}"#;
    let (_broker, mut admin, mut worker) = restricting(kind, FLAG, rules);
    let subject = pull(&mut admin, "$JS.API");
    assert!(is_refused(&mut worker, "$JS.ACK.S.C.1.1.1.1.0"));
    acknowledge(&mut worker, &subject);
    eventually("it is acknowledged", || unacked(&mut admin, "S") == 0);
}

#[test]
fn the_other_format_does_not_bypass_a_deny_rule() {
    let long = format!("$JS.ACK._.{}.S.C.1.1.1.1.0", node_hash("$G"));
    for (flag, denied) in [("", "$JS.ACK.S.>"), (FLAG, "$JS.ACK.*.*.S.>")] {
        let rules = format!("{{deny: {denied:?}}}");
        let (_broker, mut admin, mut worker) = restricting(Kind::DEFAULT, flag, &rules);
        pull(&mut admin, "$JS.API");
        for subject in ["$JS.ACK.S.C.1.1.1.1.0", &long, &format!("{long}.more")] {
            assert!(is_refused(&mut worker, subject), "{subject} under {denied}");
        }
        assert!(!is_refused(&mut worker, "$JS.ACK.OTHER.C.1.1.1.1.0"));
        assert_eq!(unacked(&mut admin, "S"), 1);
    }
}

/// Stores in `S` more than a flow control window, and waits until the mirror `M` has it all.
fn overflow_the_window(origin: &mut Client, mirror: &mut Client, first: u64) {
    let last = first + 11;
    (first..=last).for_each(|seq| origin.store("S", seq, &"x".repeat(500_000)));
    eventually("the mirror has caught up", || {
        mirror.js_ok("STREAM.INFO.M", "")["state"]["last_seq"] == last
    });
}

fn an_acknowledgement_reaches_only_the_stream_of_its_domain(kind: Kind) {
    let site = |name: &str, leafnodes: &str| {
        let jetstream = format!("jetstream {{ store_dir: {{dir}}, domain: {name} }}");
        let config =
            format!("server_name: {name}\n{jetstream}\n{FLAG}\nleafnodes {{ {leafnodes} }}");
        Broker::with_config(kind, &config)
    };
    let hub = site("hub", "listen: {leaf}");
    let mut above = hub.client();
    fill(&mut above, "S", 1, 1);
    let url = format!("nats-leaf://{}", hub.address(Listener::Leaf));
    let leaf = site("edge", &format!("remotes: [{{ url: {url:?} }}]"));
    let mut below = leaf.client();
    // The subjects of the first format for this stream begin like those of the hub's domain.
    fill(&mut below, "hub", 1, 1);
    below.js_ok("STREAM.CREATE.S", json!({"name": "S", "subjects": ["local"]}));
    let config = json!({"durable_name": "C", "ack_policy": "explicit"});
    below.js_ok("CONSUMER.CREATE.S.C", json!({"stream_name": "S", "config": config}));
    below.store("local", 1, "x");
    await_interest(&mut below, &mut above);

    pull(&mut below, "$JS.API");
    let remote = pull(&mut below, "$JS.hub.API");
    assert!(remote.starts_with("$JS.ACK.hub."), "{remote}");
    acknowledge(&mut below, &remote);
    eventually("it is acknowledged", || unacked(&mut above, "S") == 0);
    assert_eq!(unacked(&mut below, "S"), 1);

    let mirror = json!({"name": "S", "external": {"api": "$JS.hub.API"}});
    below.js_ok("STREAM.CREATE.M", json!({"name": "M", "mirror": mirror}));
    overflow_the_window(&mut above, &mut below, 2);
}

/// Creates a stream `S` that lacks the consumer `C`.
fn create_namesake(client: &mut Client) {
    client.js_ok("STREAM.CREATE.S", json!({"name": "S", "subjects": ["local"]}));
    let config = json!({"durable_name": "D", "ack_policy": "explicit"});
    client.js_ok("CONSUMER.CREATE.S.D", json!({"stream_name": "S", "config": config}));
}

/// Sends a request, and asserts that `S` of `client` does not answer it with a status.
fn assert_no_status(client: &mut Client, subject: &str) {
    client.subscribe("answers");
    client.publish_with_reply(subject, "answers", "");
    assert_eq!(client.message().status(), None, "{subject}");
    // The stream handles its requests in order, so its status would precede this status.
    client.publish_with_reply("$JS.API.CONSUMER.MSG.NEXT.S.D", "answers", r#"{"no_wait":true}"#);
    assert_eq!(client.message().status(), Some(404), "{subject}");
}

fn a_stream_of_the_same_name_behind_a_leaf_node_does_not_answer(kind: Kind) {
    let site = |name: &str, leafnodes: &str| {
        let jetstream = format!("jetstream {{ store_dir: {{dir}}, domain: {name} }}");
        let config = format!("server_name: {name}\n{jetstream}\nleafnodes {{ {leafnodes} }}");
        Broker::with_config(kind, &config)
    };
    let hub = site("hub", "listen: {leaf}");
    let url = format!("nats-leaf://{}", hub.address(Listener::Leaf));
    let leaf = site("edge", &format!("remotes: [{{ url: {url:?} }}]"));
    let (mut above, mut below) = (hub.client(), leaf.client());
    fill(&mut above, "S", 1, 1);
    create_namesake(&mut below);
    let ack = pull(&mut below, "$JS.hub.API");
    await_interest(&mut above, &mut below);
    await_interest(&mut below, &mut above);
    assert_no_status(&mut below, &ack);
    assert!(below.request("$JS.API.CONSUMER.MSG.NEXT.S.C", "").is_no_responders());
}

fn an_importers_stream_of_the_same_name_does_not_answer(kind: Kind) {
    let accounts = r#"accounts {
        A { jetstream: enabled, users: [{user: a, password: p}], exports: [
          {service: "$JS.API.CONSUMER.MSG.NEXT.S.C", response_type: stream}
        ] }
        B { jetstream: enabled, users: [{user: b, password: p}], imports: [
          {service: {account: A, subject: "$JS.API.CONSUMER.MSG.NEXT.S.C"}}
        ] }
    }"#;
    let broker = Broker::with_config(kind, &format!("{JETSTREAM}\n{accounts}"));
    let (mut exporter, mut importer) = (broker.login("a", "p"), broker.login("b", "p"));
    fill(&mut exporter, "S", 1, 1);
    create_namesake(&mut importer);
    assert_no_status(&mut importer, "$JS.API.CONSUMER.MSG.NEXT.S.C");
}

fn an_importer_acknowledges_and_mirrors_under_exports_of_the_new_format(kind: Kind) {
    let accounts = r#"accounts {
        A { jetstream: enabled, users: [{user: a, password: p}], exports: [
          {service: "$JS.API.CONSUMER.>", response_type: stream}, {stream: "to.b.>"}
          {service: "$JS.ACK.*.*.S.>"}, {service: "$JS.FC.*.*.S.>"}
        ] }
        B { jetstream: enabled, users: [{user: b, password: p}], imports: [
          {service: {account: A, subject: "$JS.API.CONSUMER.>"}, to: "a.CONSUMER.>"}
          {stream: {account: A, subject: "to.b.>"}}
          {service: {account: A, subject: "$JS.ACK.*.*.S.>"}}
          {service: {account: A, subject: "$JS.FC.*.*.S.>"}}
        ] }
    }"#;
    let broker = Broker::with_config(kind, &format!("{JETSTREAM}\n{FLAG}\n{accounts}"));
    let (mut exporter, mut importer) = (broker.login("a", "p"), broker.login("b", "p"));
    fill(&mut exporter, "S", 1, 1);
    let subject = pull(&mut importer, "a");
    assert!(subject.starts_with(&format!("$JS.ACK._.{}.S.C.", node_hash("A"))), "{subject}");
    acknowledge(&mut importer, &subject);
    eventually("it is acknowledged", || unacked(&mut exporter, "S") == 0);

    let mirror = json!({"name": "S", "external": {"api": "a", "deliver": "to.b"}});
    importer.js_ok("STREAM.CREATE.M", json!({"name": "M", "mirror": mirror}));
    overflow_the_window(&mut exporter, &mut importer, 2);
}

#[test]
fn every_member_of_a_cluster_takes_the_new_format() {
    let cluster = Cluster::new(3, &format!("{JETSTREAM}\n{FLAG}"));
    cluster.await_jetstream();
    let mut clients = cluster.clients();
    fill(&mut clients[0], "S", 3, 3);
    for client in &mut clients {
        let subject = pull(client, "$JS.API");
        assert!(subject.starts_with("$JS.ACK._."), "{subject}");
        acknowledge(client, &subject);
    }
    eventually("all are acknowledged", || unacked(&mut clients[0], "S") == 0);
}

#[test]
fn changing_the_flag_needs_a_restart() {
    let broker = Broker::new(JETSTREAM);
    let error = broker.try_reload(&format!("{JETSTREAM}\n{FLAG}")).unwrap_err();
    assert!(error.contains("feature_flags"), "{error}");
}
