//! JetStream in a supercluster.

use ringmesh_test_support::client::{Client, Message, await_interest};
use ringmesh_test_support::layout::ringmesh;
use ringmesh_test_support::{Kind, eventually, poll};
use serde_json::{Value, json};

use super::supercluster::Cluster;
use super::{Site, await_gateways};

/// Starts servers with 1, 2, ... shards, each with a store of its own.
fn cluster(name: &str, size: usize, others: &[&Site], options: &str) -> Cluster {
    let kinds: Vec<_> = (0..size).map(ringmesh).collect();
    Cluster::start(name, &kinds, others, &format!("jetstream {{ store_dir: {{dir}}, {options} }}"))
}

/// Starts `east` and `west` with two servers each, and waits until all have their gateway. A
/// response that lacks one is lost.
fn two_clusters(options: [&str; 2]) -> [Cluster; 2] {
    let east = cluster("east", 2, &[], options[0]);
    let west = cluster("west", 2, &[&east.0[0]], options[1]);
    east.0.iter().zip(&west.0).for_each(|(one, other)| await_gateways(one, other));
    [east, west]
}

fn await_members(site: &Site, count: usize) {
    eventually("a formed JetStream", || {
        site.monitor_json("/healthz")["status"] == "ok"
            && site.monitor_json("/jsz")["meta_cluster"]["cluster_size"] == count
    });
}

/// Repeats a request only if no server has received it.
#[track_caller]
fn request(client: &mut Client, subject: &str, payload: &str) -> Message {
    poll(|| Some(client.request(subject, payload)).filter(|reply| !reply.is_no_responders()))
        .expect("a responder")
}

/// Repeats an idempotent API request while an election or a stalled server makes it fail.
#[track_caller]
fn call(client: &mut Client, endpoint: &str, body: &Value) -> Value {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let mut response = Value::Null;
    let succeeded = poll(|| {
        response = request(client, &format!("$JS.API.{endpoint}"), &body).json();
        response["error"].is_null().then_some(())
    });
    assert!(succeeded.is_some(), "{endpoint}: {response}");
    response
}

fn bucket(cluster: &str) -> Value {
    let placement = json!({ "cluster": cluster });
    json!({ "name": "KV_B", "subjects": ["$KV.B.>"], "allow_direct": true, "placement": placement })
}

fn create_consumer(client: &mut Client, name: &str, deliver_subject: Option<&str>) {
    let config = json!({
        "durable_name": name,
        "ack_policy": "explicit",
        "ack_wait": 3_600_000_000_000_u64,
        "deliver_subject": deliver_subject,
    });
    let body = json!({ "stream_name": "KV_B", "config": config });
    call(client, &format!("CONSUMER.CREATE.KV_B.{name}"), &body);
}

#[test]
fn clusters_share_their_streams() {
    let [east, west] = two_clusters([""; 2]);
    let without_jetstream = Site::start(ringmesh(1), "north", &[&east.0[0], &west.0[0]], "");
    for site in east.0.iter().chain(&west.0) {
        await_members(site, 4);
        await_gateways(site, &without_jetstream);
    }
    let sites = east.0.iter().chain(&west.0).chain([&without_jetstream]);
    let mut clients: Vec<_> = sites.map(Site::client).collect();
    let client = &mut west.0[1].client();
    assert_eq!(call(client, "STREAM.CREATE.KV_B", &bucket("east"))["cluster"]["name"], "east");
    create_consumer(client, "pull", None);
    create_consumer(client, "push", Some("pushed"));
    let pushed = client.subscribe("pushed");

    for (seq, other) in (1..).zip(&mut clients) {
        let value = format!("value {seq}");
        assert_eq!(request(other, "$KV.B.key", &value).json()["seq"], seq);
        assert_eq!(request(other, "$JS.API.DIRECT.GET.KV_B.$KV.B.key", "").text(), value);
        assert_eq!(call(other, "STREAM.INFO.KV_B", &Value::Null)["state"]["messages"], seq);
        let pulled = request(other, "$JS.API.CONSUMER.MSG.NEXT.KV_B.pull", "");
        assert_eq!((&*pulled.subject, pulled.text()), ("$KV.B.key", value.clone()));
        request(other, pulled.reply.as_deref().unwrap(), "+ACK");
        assert_eq!(client.message_of(pushed).text(), value);
    }
    assert_eq!(call(client, "CONSUMER.INFO.KV_B.pull", &Value::Null)["ack_floor"]["stream_seq"], 5);

    // A new subscription gives the pull request a gateway prefix.
    let waiting = client.subscribe("waiting");
    client.publish_with_reply("$JS.API.CONSUMER.MSG.NEXT.KV_B.pull", "waiting", "");
    eventually("a waiting pull", || {
        call(client, "CONSUMER.INFO.KV_B.pull", &Value::Null)["num_waiting"] == 1
    });
    request(client, "$KV.B.key", "late");
    assert_eq!(client.message_of(waiting).text(), "late");

    call(client, "STREAM.UPDATE.KV_B", &bucket("west"));
    eventually("a completed move", || {
        let cluster = call(client, "STREAM.INFO.KV_B", &Value::Null)["cluster"].take();
        cluster["name"] == "west" && cluster["desired"].is_null()
    });
    assert_eq!(call(&mut clients[0], "STREAM.INFO.KV_B", &Value::Null)["state"]["messages"], 6);
}

#[test]
fn another_domain_keeps_its_own_buckets() {
    let [east, west] = two_clusters(["domain: east", "domain: west"]);
    east.0[0].broker.await_log("JetStream is not shared with gateway \"west\"");
    let (mut one, mut other) = (east.0[0].client(), west.0[0].client());
    call(&mut one, "STREAM.CREATE.KV_B", &bucket("east"));
    call(&mut other, "STREAM.CREATE.KV_B", &bucket("west"));
    assert_stays_local(&mut one, &mut other);
    let info = poll(|| {
        let info = request(&mut one, "$JS.west.API.STREAM.INFO.KV_B", "").json();
        info["error"].is_null().then_some(info)
    });
    let info = info.expect("the other domain responds");
    assert_eq!((&info["cluster"]["name"], &info["state"]["messages"]), (&json!("west"), &json!(0)));
}

/// A nats-server with JetStream starts only with a configured route, so both servers get one.
fn nats_server_cluster(name: &str, others: &[&Site]) -> Cluster {
    let remotes: Vec<_> = others.iter().map(|other| other.remote("")).collect();
    let start = |number: usize, route: &str| {
        let text = format!(
            "server_name: {name}{number}\njetstream {{ store_dir: {{dir}} }}\n\
             cluster {{ name: {name}, listen: \"127.0.0.1:-1\", routes: [\"nats://{route}\"] }}\n\
             gateway {{ name: {name}, listen: \"127.0.0.1:-1\", gateways: [{}] }}",
            remotes.join(", ")
        );
        Site::run(Kind::NatsServer, &text)
    };
    let first = start(0, "127.0.0.1:1");
    let second = start(1, &first.logged("Listening for route connections on "));
    Cluster(vec![first, second])
}

/// Whether [`request`] works on a nats-server. With gateways, 2.10.7 drops a request to `$JS.API`
/// that precedes the interest, and does not report that there are no responders.
fn nats_server_reports_missing_jetstream() -> bool {
    Kind::NatsServer.is_at_least("2.10.26")
}

/// Uses a bucket of `east` from a new cluster without JetStream, which it returns.
fn use_bucket_from(kind: Kind, east: &Cluster) -> Site {
    await_members(&east.0[0], 2);
    let north = Site::start(kind, "north", &[&east.0[0]], "");
    east.0.iter().for_each(|site| await_gateways(site, &north));
    let client = &mut north.client();
    call(client, "STREAM.CREATE.KV_B", &bucket("east"));
    create_consumer(client, "pull", None);
    assert_eq!(request(client, "$KV.B.key", "value").json()["seq"], 1);
    assert_eq!(request(client, "$JS.API.DIRECT.GET.KV_B.$KV.B.key", "").text(), "value");
    let pulled = request(client, "$JS.API.CONSUMER.MSG.NEXT.KV_B.pull", "");
    request(client, pulled.reply.as_deref().unwrap(), "+ACK");
    north
}

#[test]
#[ignore = "slow"]
fn a_cluster_without_jetstream_uses_the_streams_of_nats_server() {
    use_bucket_from(ringmesh(1), &nats_server_cluster("east", &[]));
}

#[test]
#[ignore = "slow"]
fn a_tenant_cannot_pose_as_the_jetstream_of_nats_server() {
    if !nats_server_reports_missing_jetstream() {
        return;
    }
    let east = cluster("east", 2, &[], "");
    let north = use_bucket_from(Kind::NatsServer, &east);
    let mut client = north.client();
    client.subscribe("$NRG.AE._meta_");
    client.subscribe("mark");
    client.flush();
    for site in &east.0 {
        let mut other = site.client();
        eventually("the interest has crossed", || !other.has_no_responders("mark"));
    }
    // A new cluster is opened only while the supercluster has a single JetStream.
    let south = Site::start(Kind::NatsServer, "south", &[&east.0[0]], "");
    east.0.iter().for_each(|site| await_gateways(site, &south));
    assert_eq!(request(&mut south.client(), "$KV.B.key", "value").json()["stream"], "KV_B");
}

#[test]
#[ignore = "slow"]
fn nats_servers_use_our_streams_until_they_have_jetstream_themselves() {
    if !nats_server_reports_missing_jetstream() {
        return;
    }
    let east = cluster("east", 2, &[], "");
    let north = use_bucket_from(Kind::NatsServer, &east);
    let _west = nats_server_cluster("west", &[&east.0[0]]);
    let mut client = north.client();
    eventually("the bucket is withdrawn", || client.has_no_responders("$KV.B.key"));
}

#[test]
#[ignore = "slow"]
fn a_nats_server_cluster_with_jetstream_receives_no_jetstream_traffic() {
    let east = cluster("east", 2, &[], "");
    let mut client = east.0[0].client();
    call(&mut client, "STREAM.CREATE.KV_B", &bucket("east"));
    let west = nats_server_cluster("west", &[&east.0[0]]);
    east.0[0].broker.await_log("both Ringmesh and nats-server have JetStream");
    assert_stays_local(&mut client, &mut west.0[0].client());
    assert!(west.0[0].client().has_no_responders("$KV.B.key"));
}

/// Checks that a wildcard subscriber behind the gateway misses a write to the bucket.
fn assert_stays_local(publisher: &mut Client, remote: &mut Client) {
    let all = remote.subscribe("*.B.*");
    await_interest(publisher, remote);
    assert_eq!(request(publisher, "$KV.B.key", "value").json()["seq"], 1);
    // Repetitions take the fast path.
    (0..3).for_each(|_| publisher.publish("$O.B.chunk", ""));
    publisher.publish("after.B.key", "");
    assert_eq!(remote.message_of(all).subject, "after.B.key");
}
