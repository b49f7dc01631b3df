//! Message tracing (`Nats-Trace-Dest`), on nats-server and Ringmesh.

use std::net::TcpStream;

use ringmesh_test_support::client::{Client, await_interest};
use ringmesh_test_support::{Broker, Kind, on_each_kind};
use serde_json::Value;

on_each_kind! {
    each_stage_records_a_trace_event
    trace_only_messages_are_not_delivered
    streams_record_trace_events
    each_import_of_a_chain_reports_its_own_subject
    traceparent_enables_tracing
    a_message_that_names_an_origin_account_is_not_traced
    the_egress_to_a_leaf_node_of_another_account_names_it
    route_import_permissions_apply_to_trace_destinations
    a_trace_names_the_expectation_that_failed
    traces_cross_leaf_nodes_routes_and_gateways
}

/// A server and its configuration directory.
struct Site {
    broker: Broker,
    _home: tempfile::TempDir,
}

impl Site {
    fn start(kind: Kind, text: &str) -> Self {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("server.conf");
        let store = home.path().to_str().unwrap();
        std::fs::write(&path, text.replace("STORE", store)).unwrap();
        let broker = Broker::start(kind, &["-c", path.to_str().unwrap()]);
        Self { broker, _home: home }
    }

    fn client(&self, name: &str, user: &str) -> Client {
        let stream = TcpStream::connect(("127.0.0.1", self.broker.port)).unwrap();
        let login = format!(
            "\"name\":\"{name}\",\"user\":\"{user}\",\"pass\":\"x\",\"no_responders\":true"
        );
        Client::login(stream, &login)
    }

    /// The address after `text` in the log.
    fn address(&self, text: &str) -> String {
        self.broker.await_log(text);
        let log = self.broker.log();
        log.split_once(text).unwrap().1.lines().next().unwrap().trim().to_owned()
    }
}

const ACCOUNTS: &str = "
    server_name: one
    jetstream { store_dir: \"STORE\" }
    accounts {
      A {
        jetstream: enabled
        users: [ { user: a, password: x }
                 { user: few, password: x, permissions: { publish: { deny: [shh, to.no] }, subscribe: { deny: hid.den } } } ]
        exports: [ {service: open, allow_trace: true}, {service: shut}, {stream: news}, {stream: more} ]
        mappings: { old: new }
        msg_trace: { dest: chosen, sampling: 100 }
      }
      B {
        users: [ { user: b, password: x } ]
        imports: [ {service: {account: A, subject: open}, to: ask.open}, {service: {account: A, subject: shut}, to: ask.shut}
                   {stream: {account: A, subject: news}, to: in.news, allow_trace: true}, {stream: {account: A, subject: more}, to: in.more} ]
      }
    }
";

/// Summarizes a trace's hop and events. Events after the first come from different shards, in any
/// order.
fn summarize(event: &Value) -> String {
    let hop = event["request"]["header"]["Nats-Trace-Hop"][0].as_str();
    let mut steps: Vec<_> = event["events"].as_array().unwrap().iter().map(step).collect();
    steps[1..].sort();
    let hop = hop.map(|hop| format!("#{hop} ")).unwrap_or_default();
    hop + &steps.join(", ")
}

fn step(step: &Value) -> String {
    let names = [
        "type", "name", "acc", "hop", "stream", "from", "to", "subj", "subject", "sub", "queue",
        "error",
    ];
    let texts = names.iter().filter_map(|name| step[name].as_str());
    let unwanted = step["nointerest"].as_bool().filter(|is_set| *is_set).map(|_| "unwanted");
    texts.chain(unwanted).collect::<Vec<_>>().join(" ")
}

/// Publishes a message traced to `to.me` and returns its trace.
fn trace(from: &mut Client, collector: &mut Client, subject: &str, headers: &[&str]) -> String {
    let headers = [&["Nats-Trace-Dest: to.me"], headers].concat();
    from.publish_with_headers(subject, &headers, "hi");
    let event = collector.message();
    assert_eq!(event.subject, "to.me");
    let event: Value = serde_json::from_str(&event.text()).unwrap();
    let size =
        headers.iter().map(|line| line.len() + 2).sum::<usize>() + "NATS/1.0\r\n\r\nhi".len();
    assert_eq!(event["request"]["msgsize"], size);
    assert_eq!(event["server"]["name"], "one");
    summarize(&event)
}

fn each_stage_records_a_trace_event(kind: Kind) {
    let site = Site::start(kind, ACCOUNTS);
    let [mut a, mut few, mut listener] =
        [("pub", "a"), ("few", "few"), ("ears", "a")].map(|(name, user)| site.client(name, user));
    let mut importer = site.client("far", "b");
    let mut subscriber = site.client("sub", "a");
    for subject in ["foo", "new", "open", "shut"] {
        subscriber.subscribe(subject);
    }
    subscriber.queue_subscribe("foo", "group");
    few.subscribe("hid.*");
    importer.subscribe("in.>");
    listener.subscribe("to.*");
    for client in [&mut few, &mut importer, &mut subscriber, &mut listener] {
        client.flush();
    }
    for (subject, expected) in [
        ("foo", "in pub A foo, eg sub foo, eg sub foo group"),
        ("old", "in pub A old, eg sub new, sm new"),
        ("nobody", "in pub A nobody"),
        (
            "hid.den",
            "in pub A hid.den, eg few hid.* Not delivered because subscription denies this subject",
        ),
        ("news", "in pub A news, eg far B news, se B in.news"),
        ("more", "in pub A more, se B in.more"),
    ] {
        assert_eq!(trace(&mut a, &mut listener, subject, &[]), expected, "{subject}");
    }
    let mut refused = Client::new(TcpStream::connect(("127.0.0.1", site.broker.port)).unwrap());
    refused
        .send("CONNECT {\"user\":\"few\",\"pass\":\"x\",\"headers\":true,\"verbose\":false}\r\n");
    let traced_pub = |dest: &str, subject: &str| {
        let headers = format!("NATS/1.0\r\nNats-Trace-Dest: {dest}\r\n\r\n");
        let len = headers.len();
        format!("HPUB {subject} {len} {len}\r\n{headers}\r\n")
    };
    refused.send(traced_pub("to.me", "shh"));
    let denied = "Permissions Violation for Publish to \"shh\"";
    assert!(refused.drain().contains(denied));
    let event = serde_json::from_str(&listener.message().text()).unwrap();
    assert_eq!(summarize(&event), format!("in A shh {denied}"));
    // The publisher needs publish permission for the trace destination.
    refused.send(traced_pub("to.no", "foo"));
    assert!(refused.drain().contains("Permissions Violation for Publish to \"to.no\""));
    assert_eq!(
        trace(&mut a, &mut listener, "foo", &[]),
        "in pub A foo, eg sub foo, eg sub foo group"
    );

    let mut collector = site.client("ears", "b");
    collector.subscribe("to.me");
    collector.flush();
    let open = trace(&mut importer, &mut collector, "ask.open", &[]);
    assert_eq!(open, "in far B ask.open, eg sub A open, si A ask.open open");
    assert_eq!(
        trace(&mut importer, &mut collector, "ask.shut", &[]),
        "in far B ask.shut, si A ask.shut shut"
    );
    // A request from another shard may arrive after its trace.
    let mut dest = |subject: &str| {
        let mut message = subscriber.message();
        while message.subject != subject {
            message = subscriber.message();
        }
        let headers = message.headers.unwrap();
        headers.split_once("Nats-Trace-Dest: ").unwrap().1.lines().next().unwrap().to_owned()
    };
    assert!(dest("open").starts_with("_R_."), "the response path to the requesting account");
    assert_eq!(dest("shut"), "trace disabled");
}

fn trace_only_messages_are_not_delivered(kind: Kind) {
    const TRACE_ONLY: &[&str] = &["Nats-Trace-Only: true"];
    let site = Site::start(kind, ACCOUNTS);
    let [mut a, mut listener, mut subscriber] =
        ["pub", "ears", "sub"].map(|name| site.client(name, "a"));
    let mut importer = site.client("far", "b");
    subscriber.subscribe(">");
    listener.subscribe("to.me");
    importer.subscribe("in.>");
    for client in [&mut subscriber, &mut listener, &mut importer] {
        client.flush();
    }
    assert_eq!(trace(&mut a, &mut listener, "foo", TRACE_ONLY), "in pub A foo, eg sub >");
    assert_eq!(
        trace(&mut a, &mut listener, "news", TRACE_ONLY),
        "in pub A news, eg far B news, eg sub >, se B in.news"
    );
    // Nor is a trace-only message with an invalid destination delivered.
    a.publish_with_headers("foo", &["Nats-Trace-Dest: to.*", TRACE_ONLY[0]], "hi");
    a.publish("foo", "a real one");
    await_interest(&mut a, &mut subscriber);
    let received = subscriber.take_all();
    let received: Vec<_> = received
        .iter()
        .filter(|message| message.subject == "foo" || message.subject == "news")
        .collect();
    assert_eq!(received.iter().map(|message| message.text()).collect::<Vec<_>>(), ["a real one"]);
    importer.flush();
    assert!(importer.take_all().is_empty());
}

fn streams_record_trace_events(kind: Kind) {
    let site = Site::start(kind, ACCOUNTS);
    let [mut a, mut listener] = ["pub", "ears"].map(|name| site.client(name, "a"));
    listener.subscribe("to.me");
    listener.flush();
    for (name, more) in [
        ("S", r#""subjects":["s.>"],"subject_transform":{"src":"s.old","dest":"s.new"}"#),
        ("I", r#""subjects":["i.>"],"retention":"interest","allow_atomic":true"#),
    ] {
        let config = format!("{{\"name\":\"{name}\",{more}}}");
        let response = a.request(&format!("$JS.API.STREAM.CREATE.{name}"), &config);
        assert!(response.text().contains("\"did_create\":true"), "{}", response.text());
    }
    let probe = "Nats-Trace-Only: true";
    let wrong = "Nats-Expected-Stream: other";
    for (subject, headers, expected) in [
        ("s.a", &[][..], "in pub A s.a, js S s.a"),
        ("s.a", &[probe], "in pub A s.a, js S s.a"),
        ("s.old", &[], "in pub A s.old, js S s.new"),
        ("i.a", &[], "in pub A i.a, js I i.a unwanted"),
        ("s.a", &["Nats-Msg-Id: 1"], "in pub A s.a, js S s.a"),
        ("s.a", &["Nats-Msg-Id: 1"], "in pub A s.a, js S msgid is duplicate"),
    ] {
        assert_eq!(
            trace(&mut a, &mut listener, subject, headers),
            expected,
            "{subject} {headers:?}"
        );
    }
    if kind.is_at_least("2.15.4") {
        let batch = [probe, "Nats-Batch-Id: b", "Nats-Batch-Sequence: 1"];
        let refused = trace(&mut a, &mut listener, "i.a", &batch);
        assert!(refused.ends_with("does not support trace-only messages"), "{refused}");
    }
    // The error text matches the response to the publisher.
    let refused = trace(&mut a, &mut listener, "s.a", &[wrong]);
    assert!(refused.starts_with("in pub A s.a, js S ") && refused.contains("stream"), "{refused}");
    let state = a.request("$JS.API.STREAM.INFO.S", "").text();
    assert!(state.contains("\"messages\":3,"), "neither the probe nor the refused ones: {state}");
    let stored = a.request("$JS.API.STREAM.MSG.GET.S", "{\"seq\":1}").text();
    let stored: Value = serde_json::from_str(&stored).unwrap();
    let headers =
        data_encoding::BASE64.decode(stored["message"]["hdrs"].as_str().unwrap().as_bytes());
    let headers = String::from_utf8(headers.unwrap()).unwrap();
    assert_eq!(
        headers, "NATS/1.0\r\nNats-Trace-Dest: trace disabled\r\n\r\n",
        "nothing is told when it is read"
    );
}

fn traceparent_enables_tracing(kind: Kind) {
    let site = Site::start(kind, ACCOUNTS);
    let [mut a, mut listener] = ["pub", "ears"].map(|name| site.client(name, "a"));
    listener.subscribe("chosen");
    listener.flush();
    a.publish_with_headers("one", &["traceparent: 00-1-2-00"], "");
    a.publish_with_headers("two", &["TraceParent: 00-1-2-01"], "");
    a.publish_with_headers(
        "three",
        &["Nats-Trace-Dest: trace disabled", "traceparent: 00-1-2-01"],
        "",
    );
    a.publish_with_headers("four", &["traceparent: 00-1-2-01"], "");
    let summaries = listener.messages(2);
    let summaries: Vec<_> = summaries
        .iter()
        .map(|message| summarize(&serde_json::from_str(&message.text()).unwrap()))
        .collect();
    assert_eq!(summaries, ["in pub A two", "in pub A four"]);
}

/// A leaf node, the two members of its hub's cluster, and a cluster behind a gateway.
fn traces_cross_leaf_nodes_routes_and_gateways(kind: Kind) {
    for [inner, outer] in [[kind, Kind::NatsServer], [Kind::NatsServer, kind], [kind, kind]] {
        check_multi_hop_traces(inner, outer);
    }
}

fn check_multi_hop_traces(inner: Kind, outer: Kind) {
    const ANY: &str = "listen: \"127.0.0.1:-1\"";
    const USERS: &str =
        "system_account: S\naccounts { S {}, U { users: [ {user: u, password: x} ] } }\n";
    let far =
        Site::start(outer, &format!("server_name: far\n{USERS}gateway {{ name: FAR\n{ANY} }}"));
    let gateway = far.address("Listening for gateways connections on ");
    let hub = format!(
        "server_name: hub\n{USERS}cluster {{ name: HUB\n{ANY} }}\nleafnodes {{ {ANY} }}\n\
         gateway {{ name: HUB\n{ANY}\ngateways: [ {{ name: FAR, url: \"nats://{gateway}\" }} ] }}"
    );
    let hub = Site::start(inner, &hub);
    let route = hub.address("Listening for route connections on ");
    let member = format!(
        "server_name: member\n{USERS}cluster {{ name: HUB\n{ANY}\nroutes: [ \"nats://{route}\" ] }}\nleafnodes {{ {ANY} }}\n\
         gateway {{ name: HUB\n{ANY}\ngateways: [ {{ name: FAR, url: \"nats://{gateway}\" }} ] }}"
    );
    let member = Site::start(outer, &member);
    let leafs = hub.address("Listening for leafnode connections on ");
    let leaf = format!(
        "server_name: leaf\n{USERS}leafnodes {{ remotes: [ {{ account: U, url: \"nats://u:x@{leafs}\" }} ] }}"
    );
    let leaf = Site::start(outer, &leaf);

    let mut at_leaf = leaf.client("pub", "u");
    let mut others =
        [("h", &hub), ("m", &member), ("f", &far)].map(|(name, site)| site.client(name, "u"));
    for other in &mut others {
        other.subscribe("foo");
        await_interest(&mut at_leaf, other);
        other.take_all();
    }
    at_leaf.subscribe("to.me");
    for other in &mut others {
        await_interest(other, &mut at_leaf);
    }
    at_leaf.take_all();
    for probe in [true, false] {
        let only = format!("Nats-Trace-Only: {probe}");
        at_leaf.publish_with_headers("foo", &["Nats-Trace-Dest: to.me", &only], "hi");
        let mut summaries: Vec<_> = at_leaf
            .messages(4)
            .iter()
            .map(|event| summarize(&serde_json::from_str(&event.text()).unwrap()))
            .collect();
        summaries.sort();
        // Hop ids depend on the order and the shards of the connections.
        let all = summaries.join(",") + ",";
        let hop = |egress: &str| all.split(egress).nth(1).unwrap().split(',').next().unwrap();
        let (to_hub, to_member, to_far) = (hop("eg hub "), hop("eg member "), hop("eg far "));
        let extends = |hop: &str| hop.starts_with(&format!("{to_hub}."));
        assert!(to_member != to_far && extends(to_member) && extends(to_far), "{all}");
        let mut expected = [
            format!("in pub U foo, eg hub {to_hub}"),
            format!("#{to_hub} in leaf U foo, eg far {to_far}, eg h foo, eg member {to_member}"),
            format!("#{to_member} in hub U foo, eg m foo"),
            format!("#{to_far} in hub U foo, eg f foo"),
        ];
        expected.sort();
        assert_eq!(summaries, expected, "{inner} between {outer}");
        for other in &mut others {
            await_interest(&mut at_leaf, other);
            assert_eq!(other.take_all().len(), usize::from(!probe), "{inner} between {outer}");
        }
        at_leaf.take_all();
    }
}

fn each_import_of_a_chain_reports_its_own_subject(kind: Kind) {
    let config = "no_auth_user: a
        accounts {
          A { users: [{user: a}], imports: [{service: {account: B, subject: two}, to: one}] }
          B {
            exports: [{service: two, allow_trace: true}]
            imports: [{service: {account: C, subject: three}, to: two}]
          }
          C { exports: [{service: three, allow_trace: true}] }
        }";
    let broker = Broker::with_config(kind, config);
    let mut client = broker.client();
    let traces = client.subscribe("traces");
    client.publish_with_headers("one", &["Nats-Trace-Dest: traces"], "");
    let trace = client.message_of(traces).json();
    let imports = trace["events"].as_array().unwrap().iter().filter(|event| event["type"] == "si");
    let mut steps: Vec<_> =
        imports.map(|import| [&import["from"], &import["to"]].map(Value::as_str)).collect();
    steps.sort_unstable();
    assert_eq!(steps, [["one", "two"], ["two", "three"]].map(|pair| pair.map(Some)));
}

fn the_egress_to_a_leaf_node_of_another_account_names_it(kind: Kind) {
    let config = "leafnodes { listen: \"127.0.0.1:-1\" }
        accounts {
          A { users: [{user: a, password: x}], imports: [{service: {account: B, subject: work}}] }
          B { users: [{user: b, password: x}], exports: [{service: work, allow_trace: true}] }
        }";
    let hub = Site::start(kind, config);
    let address = hub.address("Listening for leafnode connections on ");
    let leaf = format!("leafnodes {{ remotes: [ {{ url: \"nats://b:x@{address}\" }} ] }}");
    let leaf = Broker::with_config(kind, &leaf);
    let mut worker = leaf.client();
    worker.subscribe("work");
    await_interest(&mut hub.client("probe", "b"), &mut worker);
    let mut client = hub.client("pub", "a");
    let traces = client.subscribe("traces");
    client.publish_with_headers("work", &["Nats-Trace-Dest: traces"], "");
    let mut hops = std::iter::repeat_with(|| client.message_of(traces).json());
    let first = hops.find(|trace| trace["events"][0]["name"] == "pub").unwrap();
    let egress = first["events"].as_array().unwrap().iter().find(|event| event["type"] == "eg");
    assert_eq!(egress.unwrap()["acc"], "B");
}

fn a_message_that_names_an_origin_account_is_not_traced(kind: Kind) {
    let broker = Broker::with_config(kind, "");
    let mut client = broker.client();
    client.subscribe(">");
    let headers = ["Nats-Trace-Only: true", "Nats-Trace-Dest: t", "Nats-Trace-Origin-Account: B"];
    client.publish_with_headers("probe", &headers, "");
    client.publish_with_headers("message", &headers[1..], "");
    let delivered = client.message();
    assert_eq!(delivered.subject, "message");
    assert_eq!(delivered.header("Nats-Trace-Dest"), Some("trace disabled"));
    broker.await_log("Nats-Trace-Origin-Account");
    // As the next server receives a message whose trace the first has disabled.
    let disabled = ["Nats-Trace-Dest: trace disabled", "traceparent: 00-1-2-01"];
    client.publish_with_headers("next", &[headers[0], headers[2], disabled[0], disabled[1]], "");
    assert_eq!(client.message().subject, "next");
}

fn route_import_permissions_apply_to_trace_destinations(kind: Kind) {
    let cluster = |rest: &str| {
        format!("http: 127.0.0.1:-1\ncluster {{ name: C, listen: 127.0.0.1:-1, {rest} }}")
    };
    let guarded = Broker::with_config(kind, &cluster("permissions { import: { deny: [secret] } }"));
    // nats-server reports that it is ready before it has chosen this port.
    guarded.await_log("Listening for route connections");
    let port = guarded.monitor("/varz")["cluster"]["cluster_port"].take();
    let other =
        Broker::with_config(kind, &cluster(&format!("routes: [\"nats://127.0.0.1:{port}\"]")));
    let (mut publisher, mut subscriber) = (other.client(), guarded.client());
    let work = subscriber.subscribe("work");
    await_interest(&mut publisher, &mut subscriber);
    publisher.publish_with_headers("work", &["Nats-Trace-Dest: secret"], "denied");
    publisher.publish_with_headers("work", &["Nats-Trace-Dest: traces"], "permitted");
    assert_eq!(subscriber.message_of(work).text(), "permitted");
    guarded.await_log("Publish Violation - Subject \"secret\"");
}

fn a_trace_names_the_expectation_that_failed(kind: Kind) {
    let site = Site::start(kind, "jetstream { store_dir: \"STORE\" }");
    let mut client = site.broker.client();
    client.request("$JS.API.STREAM.CREATE.S", r#"{"name": "S", "subjects": ["s"]}"#);
    client.request_with_headers("s", &["Nats-Msg-Id: a"], "");
    let traces = client.subscribe("traces");
    for (header, expected) in [
        ("Nats-Expected-Last-Sequence: 7", "last sequence mismatch: 7 vs 1"),
        ("Nats-Expected-Last-Subject-Sequence: 7", "last sequence by subject mismatch: 7 vs 1"),
        ("Nats-Expected-Last-Msg-Id: b", r#"last msgid mismatch: "b" vs "a""#),
    ] {
        client.publish_with_headers("s", &["Nats-Trace-Dest: traces", header], "");
        let trace = client.message_of(traces).json();
        let event = trace["events"].as_array().unwrap().iter().find(|event| event["type"] == "js");
        assert_eq!(event.unwrap()["error"], expected);
    }
}
