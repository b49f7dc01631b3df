//! Property: an account that imports every request which, by the API table, changes no stream,
//! cannot change, move or stall the exporter's streams, whatever it sends and whichever server is
//! down. It keeps to its own limits on memory and storage. It learns nothing beyond its imports,
//! and the exporter nothing about its clients. What the exporter deletes leaves every disk.
//!
//! The requests come from [`ENDPOINTS`], so a new endpoint is attacked without a change here.

use ringmesh_base::api::{ENDPOINTS, Object, Operation, Scope};
use ringmesh_test_support::client::new_inbox;
use ringmesh_test_support::{
    Broker, Client, Cluster, TIMEOUT, eventually, files_containing, now, poll,
};
use serde_json::{Value, json};

/// The growth of a server's peak memory that an account with limits of 4 MB may cause.
const MEMORY_GROWTH_MAX: u64 = 200 << 20;

/// Account A's limit on each kind of storage.
const LIMIT: u64 = 4 << 20;

/// The JetStream endpoints as patterns without `$JS.API.`, and whether the importer gets them.
fn endpoints() -> impl Iterator<Item = (&'static str, bool)> {
    ENDPOINTS.iter().filter_map(|endpoint| {
        let Operation::JetStream(op) = endpoint.operation else { return None };
        let is_harmless = matches!(op.changes(), None | Some(Object::Consumer));
        let call = endpoint.pattern.strip_prefix("$JS.API.")?;
        Some((call, is_harmless && endpoint.scope == Scope::Tenant))
    })
}

/// Account A imports these calls of account B under `b.`, and the deliveries under `to.a.`.
fn config<'a>(calls: impl Iterator<Item = &'a str>) -> String {
    let mut exports = vec![json!({"stream": "to.a.>"})];
    let mut imports = vec![json!({"stream": {"account": "B", "subject": "to.a.>"}})];
    for call in calls {
        let subject = format!("$JS.API.{call}");
        exports.push(json!({ "service": subject }));
        let service = json!({"account": "B", "subject": subject});
        imports.push(json!({"service": service, "to": format!("b.{call}")}));
    }
    let user = |name: &str| json!([{"user": name, "password": "p"}]);
    let limits = json!({"max_mem": LIMIT, "max_file": LIMIT});
    let accounts = json!({
        "A": {"jetstream": limits, "users": user("a"), "imports": imports},
        "B": {"jetstream": "enabled", "users": user("b"), "exports": exports},
    });
    // A double-quoted `$JS` is no variable. Indentation keeps `{"` apart from the placeholders.
    format!("jetstream {{ store_dir: {{dir}} }}\naccounts: {accounts:#}")
}

fn external() -> Value {
    json!({"api": "b", "deliver": "to.a"})
}

/// Sends every request, in A's own account and across the import, with the names of B's objects.
fn attack(client: &mut Client, peers: &[String]) {
    let options = json!({
        "ringmesh.order_by": "subject", "ringmesh.dead_letter": "true",
        "ringmesh.redeliver_on_disconnect": "1s",
    });
    let consumer = json!({"durable_name": "mine", "ack_policy": "explicit", "metadata": options});
    let create = json!({"stream_name": "VAULT", "config": consumer});
    let mut bodies = vec![
        json!({}),
        json!({"seq": 1}),
        json!({"name": "VAULT", "subjects": ["vault"], "max_msgs": 1}),
        json!({"seqs": [1, 2]}),
        create.clone(),
    ];
    for peer in peers {
        bodies.push(json!({ "peer": peer }));
        bodies.push(json!({"placement": {"preferred": peer}}));
    }
    // A reply subject without a subscriber, because some requests have no response or a late one.
    let reply = new_inbox();
    for (pattern, _) in endpoints() {
        let call = pattern.replacen('*', "VAULT", 1).replacen('*', "mine", 1).replace('>', "vault");
        // The previous endpoint may have deleted the consumer, and this one would then do nothing.
        client.publish_with_reply("b.CONSUMER.CREATE.VAULT.mine", &reply, create.to_string());
        for body in &bodies {
            for prefix in ["b", "$JS.API"] {
                client.publish_with_reply(&format!("{prefix}.{call}"), &reply, body.to_string());
            }
        }
    }
    client.flush();
}

/// Gives account A a stream on every server, with an info that is far larger than its request.
fn create_hoard(client: &mut Client) -> Vec<String> {
    // Each character takes six bytes in a response.
    let metadata = json!({"key": "<".repeat(120_000)});
    let names: Vec<_> = (0..12).map(|number| format!("H{number}")).collect();
    for name in &names {
        let stream = json!({"name": name, "storage": "memory", "metadata": metadata});
        client.js_ok(&format!("STREAM.CREATE.{name}"), stream);
    }
    names
}

/// Overfills A's streams, and repeats every request that lists something without reading the
/// responses. Returns the bytes that are stored.
fn exhaust(client: &mut Client, hoard: &[String], meanwhile: impl FnOnce()) -> u64 {
    let payload = "x".repeat(10_000);
    hoard.iter().cycle().take(1500).for_each(|name| client.publish(name, &payload));
    for (pattern, _) in endpoints().filter(|(pattern, is_read)| *is_read && !pattern.contains('*'))
    {
        (0..32)
            .for_each(|_| client.publish_with_reply(&format!("$JS.API.{pattern}"), "nobody", ""));
    }
    meanwhile();
    // The requests that name no stream keep their order, so this response shows that all lists have
    // had their memory. It follows 32 complete lists of 8 MB, each of which may take a while.
    let inbox = new_inbox();
    let sid = client.subscribe(&inbox);
    client.publish_with_reply("$JS.API.STREAM.LIST", &inbox, "");
    let deadline = now() + 5 * TIMEOUT;
    let list = client.message_within(sid, 5 * TIMEOUT).expect("the lists end").json();
    // Error 10008 is the server's own timeout, which a busy machine can reach.
    let is_list = list["error"].is_null() && list["streams"].is_array();
    assert!(is_list || list["error"]["err_code"] == 10008, "{}", list["error"]);
    // After that error, or a list without a slow server's streams, the servers are still at work.
    for name in hoard {
        let info = format!("$JS.API.STREAM.INFO.{name}");
        let mut is_back = || {
            let response = client.request_within(&info, "", TIMEOUT)?;
            response.json()["error"].is_null().then_some(())
        };
        while poll(&mut is_back).is_none() {
            assert!(now() < deadline, "the lists do not end");
        }
    }
    let bytes = |name: &String| {
        client.js_ok(&format!("STREAM.INFO.{name}"), "")["state"]["bytes"].as_u64().unwrap()
    };
    hoard.iter().map(bytes).sum()
}

/// The parts of B's stream that only B may change.
fn vault(owner: &mut Client) -> Value {
    let info = owner.js_ok("STREAM.INFO.VAULT", "");
    json!([info["config"], info["created"], info["state"]["messages"], info["cluster"]["leader"]])
}

#[test]
#[ignore = "slow"]
fn an_importer_changes_only_consumers() {
    let imported = endpoints().filter(|(_, is_imported)| *is_imported).map(|(call, _)| call);
    // On a busy machine, an unoptimised server spends seconds on each stream of the hoard. With the
    // default timeout, every attempt to create one would cost the leader its role.
    let config = config(imported).replace("jetstream {", "jetstream { failure_timeout: 10s,");
    let mut cluster = Cluster::new(3, &config);
    let peers: Vec<_> = cluster.nodes.iter().map(|node| node.plan.name.to_string()).collect();
    let mut owner = cluster.nodes[0].login("b", "p");
    eventually("JetStream", || !owner.request("$JS.API.INFO", "").is_no_responders());
    let metadata = json!({"ringmesh.dead_letter_prefix": "dead"});
    let stream = json!({"name": "VAULT", "subjects": ["vault"], "metadata": metadata});
    let info = owner.js_ok("STREAM.CREATE.VAULT", stream);
    let home = peers.iter().position(|peer| info["cluster"]["leader"] == **peer).unwrap();
    let other = (home + 1) % 3;
    let mut owner = cluster.nodes[other].login("b", "p");
    (1..=10).for_each(|seq| owner.store("vault", seq, "precious"));
    let before = vault(&mut owner);
    owner.js_ok("STREAM.CREATE.SHARED", json!({"name": "SHARED", "num_replicas": 3}));

    let mut attacker = cluster.nodes[other].login("a", "p");
    attacker.js_ok(
        "STREAM.CREATE.COPY",
        json!({"name": "COPY", "sources": [{"name": "VAULT", "external": external()}]}),
    );
    let hoard = create_hoard(&mut attacker);
    let memory: Vec<_> = cluster.nodes.iter().map(|node| node.peak_rss()).collect();
    let progress = || (1..=10).for_each(|seq| owner.store("SHARED", seq, "progress"));
    let stored = exhaust(&mut attacker, &hoard, progress);
    assert!(stored <= LIMIT + LIMIT / 4, "{stored} bytes");
    for (node, before) in cluster.nodes.iter().zip(memory) {
        assert!(node.peak_rss() - before < MEMORY_GROWTH_MAX, "{} bytes", node.peak_rss());
    }

    for is_down in [false, true] {
        if is_down {
            cluster.stop(home);
            // The catalog is most willing to give up a replica whose server counts as offline.
            eventually("the server counts as offline", || {
                let info = owner.js_ok("STREAM.INFO.SHARED", "");
                let mut replicas = info["cluster"]["replicas"].as_array().into_iter().flatten();
                replicas.any(|replica| replica["offline"] == true)
            });
        }
        attack(&mut attacker, &peers);
        if is_down {
            cluster.restart(home);
        }
        // The requests about one stream keep their order, so these responses end the attack.
        for call in ["CONSUMER.PEER.EVACUATE", "CONSUMER.PEER.REMOVE"] {
            let body = json!({"peer": peers[home]});
            let response = attacker.request_when_available(&format!("b.{call}.VAULT.mine"), body);
            assert_eq!(response["error"]["err_code"], 10003, "{call}");
        }
        assert_eq!(vault(&mut owner), before, "with the stream's server down: {is_down}");
    }
    owner.store("vault", 11, "progress");
    eventually("the source", || attacker.js_ok("STREAM.INFO.COPY", "")["state"]["messages"] == 11);
    erase(&cluster, &mut owner);
}

/// Deletes B's replicated stream, whose last message must then leave the files of every server.
fn erase(cluster: &Cluster, owner: &mut Client) {
    const SECRET: &str = "personal-data";
    let holders = || {
        let stores = cluster.nodes.iter().map(|node| node.dir());
        stores.filter(|store| !files_containing(store, SECRET.as_bytes()).is_empty()).count()
    };
    owner.store("SHARED", 11, SECRET);
    eventually("every replica has the message", || holders() == cluster.nodes.len());
    owner.js_ok("STREAM.DELETE.SHARED", "");
    eventually("no file has the message", || holders() == 0);
}

#[test]
fn an_importer_does_not_move_a_leader() {
    let cluster = Cluster::new(2, &config(["CONSUMER.>"].into_iter()));
    let [mut importer, mut owner] = ["a", "b"].map(|user| cluster.nodes[0].login(user, "p"));
    eventually("JetStream", || !owner.request("$JS.API.INFO", "").is_no_responders());
    owner.js_ok("STREAM.CREATE.S", json!({"name": "S", "num_replicas": 2}));
    owner
        .js_ok("CONSUMER.CREATE.S.C", json!({"stream_name": "S", "config": {"durable_name": "C"}}));
    let response = importer.request_when_available("b.CONSUMER.LEADER.STEPDOWN.S.C", "");
    assert_eq!(response["error"]["err_code"], 10003, "{response}");
}

#[test]
fn a_mirror_reads_only_what_is_imported() {
    let broker = Broker::new(&config(["CONSUMER.CREATE.S.*.data.*"].into_iter()));
    let [mut importer, mut owner] = ["a", "b"].map(|user| broker.login(user, "p"));
    owner.js_ok("STREAM.CREATE.S", json!({"name": "S", "subjects": ["data.>"]}));
    owner.store("data.public", 1, "");
    owner.store("data.private.salary", 2, "");
    for (name, filter) in [("ALLOWED", "data.*"), ("WIDER", "data.>")] {
        let mirror = json!({"name": "S", "filter_subject": filter, "external": external()});
        importer.js_ok(&format!("STREAM.CREATE.{name}"), json!({"name": name, "mirror": mirror}));
    }
    eventually("the copy", || importer.js_ok("STREAM.INFO.ALLOWED", "")["state"]["messages"] == 1);
    let wider = importer.js_ok("STREAM.INFO.WIDER", "");
    assert_eq!(wider["state"]["messages"], 0);
    assert_eq!(wider["mirror"]["error"]["err_code"], 10003, "{wider}");
}

#[test]
fn an_exporter_does_not_purge_through_a_source() {
    let broker = Broker::new(&config(["CONSUMER.>"].into_iter()));
    let [mut importer, mut owner] = ["a", "b"].map(|user| broker.login(user, "p"));
    let origin = json!({"name": "S", "subjects": ["theirs.>"], "allow_rollup_hdrs": true});
    owner.js_ok("STREAM.CREATE.S", origin);
    let source = json!({"name": "S", "filter_subject": "theirs.>", "external": external()});
    let all =
        json!({"name": "ALL", "subjects": ["own"], "allow_rollup_hdrs": true, "sources": [source]});
    importer.js_ok("STREAM.CREATE.ALL", all);
    importer.store("own", 1, "");
    owner.request_with_headers("theirs.a", &["Nats-Rollup: all"], "");
    let mut state = || importer.js_ok("STREAM.INFO.ALL", "")["state"].take();
    eventually("the copy", || state()["last_seq"] == 2);
    assert_eq!(state()["messages"], 2);
}

#[test]
fn an_exporter_learns_only_the_account_of_a_requester() {
    let broker = Broker::new(&config(["CONSUMER.>"].into_iter()));
    let [mut importer, mut owner] = ["a", "b"].map(|user| broker.login(user, "p"));
    owner.js_ok("STREAM.CREATE.S", json!({"name": "S"}));
    let mut auditor = broker.login("b", "p");
    auditor.subscribe("$JS.EVENT.ADVISORY.API");
    auditor.flush();
    importer.request("b.CONSUMER.NAMES.S", "");
    let mirror = json!({"name": "S", "external": external()});
    importer.js_ok("STREAM.CREATE.M", json!({"name": "M", "mirror": mirror}));
    for requester in ["a client", "a mirror"] {
        let mut client = auditor.message().json()["client"].take();
        client.as_object_mut().unwrap().remove("rtt");
        assert_eq!(client, json!({"acc": "A"}), "{requester}");
    }
}
