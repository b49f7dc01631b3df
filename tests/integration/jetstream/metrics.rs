//! JetStream in `/metrics`, and the alert rules in `docs/examples`.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::process::{Command, Output, Stdio};

use ringmesh_test_support::{Broker, Client, Cluster, Listener, eventually, http, poll, root};
use serde_json::{Value, json};

const CONFIG: &str = "server_name: one, jetstream { store_dir: {dir} }";

struct Scrape(String);

impl Scrape {
    fn of(broker: &Broker) -> Self {
        let body = http::text(broker.dial(Listener::Monitor), "/metrics").unwrap();
        Self(String::from_utf8(body).unwrap())
    }

    /// The values of a metric whose labels contain `labels`, rounded towards zero.
    fn values(&self, name: &str, labels: &str) -> Vec<i64> {
        let prefix = format!("{name}{{");
        let lines =
            self.0.lines().filter(|line| line.starts_with(&prefix) && line.contains(labels));
        let whole = |line: &str| line.rsplit(' ').next()?.split('.').next()?.parse().ok();
        lines.map(|line| whole(line).unwrap()).collect()
    }

    fn sum(&self, name: &str) -> i64 {
        self.values(name, "").iter().sum()
    }
}

fn add_consumer(client: &mut Client, stream: &str, name: &str) {
    let config =
        json!({"durable_name": name, "ack_policy": "explicit", "description": "a \"b\"\n"});
    let request = json!({"stream_name": stream, "config": config});
    client.js_ok(&format!("CONSUMER.CREATE.{stream}.{name}"), request);
}

/// A server with the stream `S`, its consumer `C`, its mirror `M` and three messages.
fn populated() -> (Broker, Client) {
    let broker = Broker::sharded(CONFIG);
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.S", json!({"name": "S", "subjects": ["s.*"], "max_msgs": 9}));
    client.js_ok("STREAM.CREATE.M", json!({"name": "M", "mirror": {"name": "S"}}));
    add_consumer(&mut client, "S", "C");
    for seq in 1..=3 {
        assert_eq!(client.request("s.a", "hello").json()["seq"], seq);
    }
    (broker, client)
}

#[test]
fn metrics_follow_streams_consumers_and_the_disk() {
    let (broker, mut client) = populated();
    let before = Scrape::of(&broker);
    let stream = r#"server_name="one",cluster="",domain="",meta_leader="",is_meta_leader="true",account="$G",account_name="$G",account_id="$G",stream_name="S",stream_leader="one",is_stream_leader="true",stream_raft_group="""#;
    for (name, value) in [
        ("jetstream_stream_total_messages", 3),
        ("jetstream_stream_last_seq", 3),
        ("jetstream_stream_limit_messages", 9),
        ("jetstream_stream_limit_bytes", -1),
        ("jetstream_consumer_num_pending", 3),
        ("jetstream_consumer_num_ack_pending", 0),
    ] {
        assert_eq!(before.values(name, stream), [value], "{name} in {}", before.0);
    }
    assert_eq!(before.values("jetstream_stream_mirror_lag", r#"mirror_name="S""#).len(), 1);
    assert_eq!(before.values("ringmesh_store_state", r#"state="failed""#), [0, 0]);
    assert_eq!(before.sum("jetstream_server_total_streams"), 2);
    assert_eq!(before.sum("ringmesh_jetstream_metadata_current"), 1);
    assert!(before.sum("ringmesh_store_free_bytes") > 0);

    assert_eq!(client.request("$JS.API.CONSUMER.MSG.NEXT.S.C", "").text(), "hello");
    assert_eq!(client.request("s.b", "hello").json()["seq"], 4);
    let after = Scrape::of(&broker);
    assert_eq!(after.values("jetstream_stream_total_messages", stream), [4]);
    assert_eq!(after.values("jetstream_consumer_num_ack_pending", stream), [1]);
    assert_eq!(after.values("jetstream_consumer_delivered_stream_seq", stream), [1]);
    for name in [
        "jetstream_account_storage_used",
        "gnatsd_varz_jetstream_stats_storage",
        "ringmesh_fsync_latency_seconds_count",
        "ringmesh_commit_latency_seconds_count",
    ] {
        eventually(name, || Scrape::of(&broker).sum(name) > before.sum(name));
    }
}

#[test]
#[ignore = "slow"]
fn series_are_bounded_and_totals_are_not() {
    let broker = Broker::new(CONFIG);
    let mut client = broker.client();
    for name in (0..1010).map(|number| format!("S{number}")) {
        client.js_ok(&format!("STREAM.CREATE.{name}"), json!({"name": name, "storage": "memory"}));
    }
    (0..505).for_each(|number| add_consumer(&mut client, "S0", &format!("C{number}")));
    add_consumer(&mut client, "S1", "C");
    let scrape = Scrape::of(&broker);
    assert_eq!(scrape.sum("jetstream_server_total_streams"), 1010);
    assert_eq!(scrape.sum("jetstream_server_total_consumers"), 506);
    assert_eq!(scrape.values("jetstream_stream_last_seq", "").len(), 1000);
    assert_eq!(scrape.values("jetstream_consumer_num_pending", "").len(), 501);
    assert_eq!(scrape.values("ringmesh_jetstream_metrics_omitted", ""), [0, 10, 5, 0]);
}

#[test]
#[ignore = "slow"]
fn one_account_cannot_crowd_out_another_or_inflate_the_responses() {
    let account =
        |name| format!("{name} {{ jetstream: on, users: [{{user: {name}, password: p}}] }}");
    let broker =
        Broker::new(&format!("{CONFIG}, accounts {{ {}, {} }}", account("a"), account("b")));
    let create = |client: &mut Client, name: &str, consumers: usize| {
        client.js_ok(&format!("STREAM.CREATE.{name}"), json!({"name": name, "storage": "memory"}));
        (0..consumers).for_each(|number| add_consumer(client, name, &format!("{number}{name}")));
    };
    // With its escapes, such a name counts twice, and a consumer four times.
    let mut greedy = broker.login("a", "p");
    for number in 0..510 {
        create(
            &mut greedy,
            &format!("{number}{}", "\"".repeat(240)),
            if number < 2 { 260 } else { 0 },
        );
    }
    create(&mut broker.login("b", "p"), "S", 2);

    let scrape = Scrape::of(&broker);
    let counts = |name| {
        ["a", "b"].map(|account| scrape.values(name, &format!("account=\"{account}\"")).len())
    };
    assert_eq!(counts("jetstream_stream_last_seq"), [499, 1]);
    assert_eq!(counts("jetstream_consumer_num_pending"), [499, 2]);
    assert_eq!(scrape.values("ringmesh_jetstream_metrics_omitted", ""), [0, 11, 21, 0]);
}

#[test]
fn metrics_show_the_loss_of_a_replica_and_of_the_quorum() {
    let mut cluster = Cluster::new(3, "jetstream { store_dir: {dir} }");
    let mut client = cluster.client(0);
    let config = json!({"name": "S", "num_replicas": 3}).to_string();
    let created = poll(|| {
        let response = client.request("$JS.API.STREAM.CREATE.S", &config);
        response.text().contains("\"created\"").then_some(())
    });
    created.expect("the stream is created");
    let sum = |cluster: &Cluster, nodes: usize, name: &str| -> i64 {
        (0..nodes).map(|node| Scrape::of(&cluster.nodes[node]).sum(name)).sum()
    };
    eventually("all replicas have the message", || {
        client.publish("S", "hello");
        client.flush();
        (0..3).all(|node| Scrape::of(&cluster.nodes[node]).sum("jetstream_stream_last_seq") > 0)
    });
    let name = "ringmesh_jetstream_under_replicated_streams";
    eventually("no replica is missing", || sum(&cluster, 3, name) == 0);

    cluster.kill(2);
    eventually("a replica is missing", || sum(&cluster, 2, name) == 1);
    eventually("a server is offline", || {
        sum(&cluster, 1, "ringmesh_jetstream_offline_servers") == 1
    });
    cluster.kill(1);
    eventually("no leader", || sum(&cluster, 1, "ringmesh_jetstream_leaderless_streams") == 1);
    eventually("a wait", || sum(&cluster, 1, "ringmesh_jetstream_waiting_streams") == 1);
    eventually("no quorum", || sum(&cluster, 1, "ringmesh_jetstream_metadata_current") == 0);
}

/// The faults that the dashboard is told of a stream, or null.
fn faults(broker: &Broker, stream: &str) -> Value {
    let mut survey = broker.monitor(&format!("/ui/data?topic=streams&stream={stream}"));
    survey["servers"][0]["data"]["rows"][0]["faults"].take()
}

#[test]
fn a_stream_is_reported_while_it_has_no_room_for_a_rejected_publish() {
    let limits = "accounts { A { jetstream { max_mem: 4096 }, users: [{user: a, password: p}] } }";
    let broker = Broker::sharded(&format!("{CONFIG}\n{limits}\nno_auth_user: a"));
    let mut client = broker.client();
    let rejecting = || Scrape::of(&broker).sum("ringmesh_stream_rejecting");
    let large = "x".repeat(3000);

    // Publishers provoke these errors on purpose.
    let config = json!({
        "name": "K", "discard": "new", "max_msgs_per_subject": 1, "discard_new_per_subject": true,
        "max_msg_size": 100,
    });
    client.js_ok("STREAM.CREATE.K", config);
    client.request("K", "");
    for payload in ["", &large] {
        assert!(client.request("K", payload).json()["error"].is_object());
    }
    assert_eq!(Scrape::of(&broker).sum("ringmesh_stream_rejected_total"), 0);

    for (mut config, error) in [
        (json!({"name": "N", "max_msgs": 1}), "maximum messages exceeded"),
        (json!({"name": "B", "max_bytes": 4096}), "maximum bytes exceeded"),
        (json!({"name": "A", "storage": "memory"}), "resource limits exceeded for account"),
    ] {
        let name = config["name"].as_str().unwrap().to_owned();
        config["discard"] = "new".into();
        client.js_ok(&format!("STREAM.CREATE.{name}"), config);
        client.store(&name, 1, &large);
        assert_eq!(rejecting(), 0);
        assert_eq!(client.request(&name, &large).json()["error"]["description"], error);
        assert_eq!(rejecting(), 1);
        eventually("the dashboard knows", || faults(&broker, &name)["rejection"] == error);
        client.js_ok(&format!("STREAM.PURGE.{name}"), "");
        assert_eq!(rejecting(), 0);
    }
    assert_eq!(Scrape::of(&broker).sum("ringmesh_stream_rejected_total"), 3);
}

#[test]
fn a_mirror_or_source_is_reported_until_it_copies() {
    let broker = Broker::sharded(CONFIG);
    let mut client = broker.client();
    let broken = |stream: &str| {
        let label = format!("stream_name={stream:?}");
        Scrape::of(&broker).values("ringmesh_stream_broken_sources", &label).iter().sum::<i64>()
    };
    client.js_ok("STREAM.CREATE.M", json!({"name": "M", "mirror": {"name": "S"}}));
    let far = json!({"name": "F", "external": {"api": "$JS.far.API"}});
    client.js_ok("STREAM.CREATE.T", json!({"name": "T", "sources": [{"name": "S"}, far]}));
    eventually("all are broken", || (broken("M"), broken("T")) == (1, 2));
    let missing =
        json!({"count": 1, "is_mirror": true, "origin": "S", "error": "stream not found"});
    eventually("the dashboard knows", || faults(&broker, "M")["broken_sources"] == missing);
    client.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    eventually("only the unreachable one is broken", || (broken("M"), broken("T")) == (0, 1));
    eventually("the dashboard knows", || {
        faults(&broker, "T")["broken_sources"]["error"] == "the origin does not respond"
    });
}

#[test]
fn a_mirror_whose_flow_control_is_denied_is_reported() {
    let hub =
        Broker::new("jetstream { store_dir: {dir}, domain: hub }, leafnodes { listen: {leaf} }");
    let mut origin = hub.client();
    origin.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    (1..=12).for_each(|seq| origin.store("S", seq, &"x".repeat(500_000)));
    let url = format!("nats-leaf://{}", hub.address(Listener::Leaf));
    let remote = format!("{{ url: {url:?}, deny_exports: '$JS.FC.>' }}");
    let broker = Broker::new(&format!("{CONFIG}\nleafnodes {{ remotes: [{remote}] }}"));
    let mirror = json!({"name": "S", "external": {"api": "$JS.hub.API"}});
    broker.client().js_ok("STREAM.CREATE.M", json!({"name": "M", "mirror": mirror}));
    eventually("the stall is reported", || {
        faults(&broker, "M")["broken_sources"]["error"].to_string().contains("$JS.FC.>")
    });
}

#[test]
fn every_alert_rule_finds_its_metrics_with_and_without_the_prefix_of_the_chart() {
    let file = std::fs::read_to_string(root().join("docs/examples/alerts.yml")).unwrap();
    let rules: Vec<_> = file.split("- alert: ").skip(1).collect();
    assert!(rules.len() > 10);
    for setting in ["", "metrics_prefix: nats"] {
        let cluster = Cluster::new(1, &format!("jetstream {{ store_dir: {{dir}} }}\n{setting}"));
        // A service has metrics from its first request on.
        let mut member = cluster.nodes[0].client();
        member.queue_subscribe("price", "pricing");
        member.publish_with_reply("price", "inbox", "");
        member.flush();
        let scrape = Scrape::of(&cluster.nodes[0]);
        let exported =
            scrape.0.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
        let exported: BTreeSet<_> = exported.collect();
        for rule in &rules {
            // A rule may name a metric with several prefixes, one by one or as `(gnatsd|nats)_x`.
            // One of them must be exported.
            let mut found = BTreeMap::new();
            let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && letter != '_';
            for word in rule.replace("(gnatsd|nats)_", "both_").split(is_separator) {
                let (prefixes, name) = match word.trim_end_matches("_bucket").split_once('_') {
                    Some(("both", name)) => (vec!["gnatsd", "nats"], name),
                    Some((prefix @ ("ringmesh" | "jetstream" | "gnatsd" | "nats"), name)) => {
                        (vec![prefix], name)
                    }
                    _ => continue,
                };
                *found.entry(name.to_owned()).or_insert(false) |=
                    prefixes.iter().any(|prefix| exported.contains(&*format!("{prefix}_{name}")));
            }
            assert!(found.values().all(|is_found| *is_found), "{setting}: {found:?} in {rule}");
        }
    }
}

fn promtool(args: &[&str], input: &str) -> Output {
    let mut command = Command::new("promtool");
    command.args(args).current_dir(root().join("docs/examples"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    child.wait_with_output().unwrap()
}

#[test]
fn promtool_accepts_the_rules_and_the_metrics() {
    if !ringmesh_test_support::has_program("promtool") {
        return;
    }
    for args in [["check", "rules", "alerts.yml"], ["test", "rules", "alerts.test.yml"]] {
        let output = promtool(&args, "");
        assert!(output.status.success(), "{output:?}");
    }
    let (broker, _client) = populated();
    let output = promtool(&["check", "metrics"], &Scrape::of(&broker).0);
    // Status 3 is for style, and the exporter's names break some conventions.
    assert!(matches!(output.status.code(), Some(0 | 3)), "{output:?}");
    let problems = String::from_utf8_lossy(&output.stderr);
    assert!(!problems.lines().any(|line| line.starts_with("ringmesh_")), "{problems}");
}
