//! Only an unrestricted leaf node of the system account takes part in the hub's JetStream.

use ringmesh_test_support::client::Client;
use ringmesh_test_support::{Broker, Listener, credentials, eventually};
use serde_json::json;

const CONFIG: &str = r#"
    jetstream { store_dir: {dir} }
    leafnodes { listen: {leaf}, authorization { timeout: 30 } }
    system_account: SYS
    accounts {
      SYS {
        users: [
          { user: sys, password: p }
          { user: restricted, password: p, permissions { publish { deny: x } } }
        ]
        imports: [ { stream { account: A, subject: "*.D.>" } } ]
      }
      A {
        users: [ { user: a, password: p } ]
        jetstream: enabled
        exports: [ { stream: "*.D.>" } ]
      }
    }"#;
const AS_SYSTEM: &str = r#""ringmesh_extension":{"is_system":true}"#;
const AS_TENANT: &str = r#""ringmesh_extension":{"is_system":false}"#;
/// A subject that passes for a server's heartbeats.
const FORGED: &str = "$RM.D.all.forged";

/// A cluster of two. All connections end at the first server.
fn hub() -> [Broker; 2] {
    let start = |name: &str, routes: &str| {
        let cluster = format!("cluster {{ name: hub, listen: {{route}}, routes: [ {routes} ] }}");
        Broker::new(&format!("server_name: {name}\n{cluster}\n{CONFIG}"))
    };
    let first = start("one", "");
    let second = start("two", &format!("\"nats://{}\"", first.address(Listener::Route)));
    eventually("a formed JetStream", || first.monitor("/healthz")["status"] == "ok");
    [first, second]
}

/// Connects, claims membership whatever the verdict, and subscribes. Returns the verdict too.
fn leaf(hub: &Broker, user: &str, name: &str, fields: &str) -> (Client, String) {
    let login = credentials(user, "p");
    let mut leaf = hub.leaf(&format!(r#"{login},"name":"{name}","cluster":"{name}",{fields}"#));
    leaf.await_info(|info| info["connect_info"] == true);
    let verdict = leaf.info["ringmesh_extension"].as_str().unwrap_or_default().to_owned();
    leaf.send_lines("INFO {\"ringmesh_member\":\"\"}\nLS+ $RM.>\nLS+ $KV.>\nLS+ end");
    leaf.flush();
    (leaf, verdict)
}

fn publish(hub: &Broker, user: &str, subject: &str) {
    let mut client = hub.login(user, "p");
    client.publish(subject, "");
    client.flush();
}

/// The subjects that a leaf node receives before one with `prefix`.
fn subjects_until(leaf: &mut Client, prefix: &str) -> Vec<String> {
    let subjects = std::iter::repeat_with(|| leaf.message().subject);
    subjects.take_while(|subject| !subject.starts_with(prefix)).collect()
}

#[test]
fn only_an_unrestricted_system_leaf_node_exchanges_replication_messages() {
    let [hub, _other] = hub();
    let (mut trusted, verdict) = leaf(&hub, "sys", "trusted", AS_SYSTEM);
    assert_eq!(verdict, "accepted");
    trusted.send_lines("LS+ mark");
    trusted.flush();
    let with = |field: &str| format!("{AS_SYSTEM},{field}");
    let cases = [
        ("sys", r#""jetstream":true"#.to_owned(), ""),
        ("sys", AS_TENANT.to_owned(), "other_account"),
        ("sys", with(r#""domain":"other""#), "other_domain"),
        ("sys", with(r#""deny_pub":["x"]"#), "restricted"),
        ("sys", with(r#""is_hub":true"#), "restricted"),
        ("restricted", AS_SYSTEM.to_owned(), "restricted"),
        ("a", AS_SYSTEM.to_owned(), "other_account"),
        ("a", AS_TENANT.to_owned(), "accepted"),
    ];
    for (number, (user, fields, expected)) in cases.into_iter().enumerate() {
        let (mut leaf, verdict) = leaf(&hub, user, &format!("n{number}"), &fields);
        assert_eq!(verdict, expected, "{user} {fields}");
        // The tenant's message also reaches the system account through its import.
        leaf.send(format!("LMSG {FORGED} 0\r\n\r\nLMSG _GR_.aaaaaa.bbbbbb.{FORGED} 0\r\n\r\n"));
        leaf.flush();
        publish(&hub, "sys", "mark");
        let seen = subjects_until(&mut trusted, "mark");
        assert!(seen.iter().all(|line| !line.contains("forged")), "{user} {fields}: {seen:?}");
        // A heartbeat is published while the leaf node is subscribed.
        subjects_until(&mut trusted, "$RM.D.all.");
        publish(&hub, user, "end");
        assert_eq!(subjects_until(&mut leaf, "end"), [""; 0], "{user} {fields}");
    }

    // The same message does pass between trusted leaf nodes.
    let (mut second, _) = leaf(&hub, "sys", "second", AS_SYSTEM);
    second.send(format!("LMSG {FORGED} 0\r\n\r\n"));
    second.flush();
    publish(&hub, "sys", "mark");
    assert!(subjects_until(&mut trusted, "mark").contains(&FORGED.to_owned()));
}

#[test]
fn a_tenant_leaf_node_cannot_claim_to_extend_jetstream() {
    let [hub, _other] = hub();
    let mut client = hub.login("a", "p");
    client.js_ok("STREAM.CREATE.KV_B", json!({ "name": "KV_B", "subjects": ["$KV.B.>"] }));
    let (mut leaf, _) = leaf(&hub, "a", "edge", AS_TENANT);
    leaf.send(format!("INFO {{\"ringmesh_member\":\"{}\"}}\r\n", "0".repeat(64)));
    leaf.send("LMSG $KV.B.key 0\r\n\r\n");
    leaf.flush();
    assert!(leaf.info["ringmesh_member"].is_null());
    client.store("$KV.B.key", 1, "secret");
    client.publish("end", "");
    assert_eq!(subjects_until(&mut leaf, "end"), [""; 0]);
}
