//! Permissions hold for every spelling of a subject and on every listener, and the server does not
//! act as a confused deputy.

use ringmesh_test_support::{Broker, Client, Cluster, await_interest, credentials, mqtt};
use serde_json::{Value, json};

const JETSTREAM: &str = "jetstream { store_dir: {dir}, domain: hub }\n mqtt { listen: {mqtt} }";
const STRICT: &str = "strict_permissions: true";
const PURGE: &str = "$JS.API.STREAM.PURGE.VAULT";
const DOMAIN_PURGE: &str = "$JS.hub.API.STREAM.PURGE.VAULT";
const GATEWAY_PREFIX: &str = "_GR_.aaaaaa.bbbbbb.";

/// Account A has the users `a` and `limited`. A and C import services of B.
fn config(features: &str, permissions: &Value) -> String {
    format!(
        "{features}
        leafnodes {{ listen: {{leaf}} }}
        system_account: SYS
        accounts {{
            A {{ jetstream: enabled
                users: [{{ user: a, password: p }}
                        {{ user: limited, password: p, permissions: {permissions} }}]
                imports: [{{ service: {{ account: B, subject: help }} }}] }}
            B {{ users: [{{ user: b, password: p }}], exports: [{{ service: help }}]
                imports: [{{ service: {{ account: HIDDEN, subject: inner }}, to: help }}] }}
            C {{ users: [{{ user: c, password: p }}]
                imports: [{{ service: {{ account: B, subject: help }} }}] }}
            HIDDEN {{ exports: [{{ service: inner }}] }}
            SYS {{ users: [{{ user: sys, password: p }}] }}
        }}"
    )
}

fn deny(subjects: &[&str]) -> Value {
    json!({"publish": {"deny": subjects}})
}

fn subscriber(broker: &Broker, user: &str, filter: &str) -> Client {
    let mut client = broker.login(user, "p");
    client.subscribe(filter);
    client.flush();
    client
}

fn device<'a>(id: &'a str, user: &'a str) -> mqtt::Options<'a> {
    mqtt::Options { login: Some((user, "p")), ..mqtt::Options::persistent(id) }
}

/// Starts a broker whose stream VAULT holds one message, and logs in its owner.
fn with_vault(permissions: &Value) -> (Broker, Client) {
    start_vault(&config(JETSTREAM, permissions))
}

fn with_strict_vault(permissions: &Value) -> (Broker, Client) {
    start_vault(&strict_config(permissions))
}

fn strict_config(permissions: &Value) -> String {
    config(&format!("{JETSTREAM}\n{STRICT}"), permissions)
}

fn start_vault(config: &str) -> (Broker, Client) {
    let broker = Broker::new(config);
    let mut owner = broker.login("a", "p");
    let vault = json!({
        "name": "VAULT", "subjects": ["vault.>", "$KV.vault.>"], "storage": "memory",
        "allow_rollup_hdrs": true, "allow_msg_schedules": true,
    });
    owner.js_ok("STREAM.CREATE.VAULT", vault);
    owner.request("vault.secret", "secret");
    (broker, owner)
}

#[track_caller]
fn assert_vault_intact(owner: &mut Client) {
    // What a request causes can take several turns; each round trip is at least one.
    for _ in 0..4 {
        let state = &owner.js_ok("STREAM.INFO.VAULT", "")["state"];
        assert_eq!([&state["messages"], &state["last_seq"]], [1, 1]);
    }
}

#[track_caller]
fn assert_violation(client: &mut Client) {
    let errors = client.errors();
    assert!(errors.len() == 1 && errors[0].contains("Permissions Violation"), "{errors:?}");
}

#[test]
fn a_domain_prefix_does_not_bypass_a_deny_rule() {
    let (broker, mut owner) = with_strict_vault(&deny(&["$JS.API.STREAM.>", "$KV.>"]));
    let mut client = broker.login("limited", "p");
    let mut leaf = broker.leaf(&credentials("limited", "p"));
    for subject in [DOMAIN_PURGE, "$JS.hub.API.$KV.vault.key"] {
        client.publish(subject, "");
        assert_violation(&mut client);
        leaf.publish(subject, "");
        leaf.flush();
        let topic = subject.replace('.', "/");
        let options = device(if subject == DOMAIN_PURGE { "one" } else { "two" }, "limited");
        let will = Some((&*topic, "{}", 0, false));
        let mut publisher = mqtt::Client::connect(&broker, &mqtt::Options { will, ..options });
        publisher.publish(&topic, "", (0, 0));
        publisher.expect_nothing();
        // The takeover triggers the will.
        mqtt::Client::resume(&broker, &options);
        assert_vault_intact(&mut owner);
    }
    assert_eq!(client.request("$JS.hub.API.INFO", "").json()["domain"], "hub");
}

#[test]
fn a_response_is_neither_executed_nor_stored() {
    let (broker, mut owner) = with_vault(&json!({"publish": ["$JS.ACK.>", "$JS.API.*.*.>"]}));
    let work = json!({"name": "WORK", "allow_direct": true, "storage": "memory"});
    owner.js_ok("STREAM.CREATE.WORK", work);
    let consumer = json!({"durable_name": "C", "ack_policy": "explicit"});
    owner.js_ok("CONSUMER.CREATE.WORK.C", json!({"stream_name": "WORK", "config": consumer}));
    owner.request("WORK", "");
    for mut worker in [broker.login("limited", "p"), broker.leaf(&credentials("limited", "p"))] {
        for reply in [PURGE, DOMAIN_PURGE, "vault.new", "$JS.hub.API.$KV.vault.key"] {
            worker.publish_with_reply("$JS.ACK.WORK.C.1.0.0.1.0", reply, "+WPI");
            worker.publish_with_reply("$JS.API.CONSUMER.MSG.NEXT.WORK.C", reply, "1");
            worker.publish_with_reply("$JS.API.DIRECT.GET.WORK", reply, r#"{"seq":1}"#);
            assert!(worker.errors().iter().all(|error| error.contains("with Reply")));
            assert_vault_intact(&mut owner);
        }
    }
}

#[test]
fn deliveries_republishes_and_sources_do_not_reach_the_api() {
    let (broker, mut owner) = with_vault(&json!({}));
    for (name, target) in [("PLAIN", PURGE), ("DOMAIN", DOMAIN_PURGE)] {
        let mut observer = subscriber(&broker, "a", target);
        let republish = json!({"src": name, "dest": target});
        owner
            .js_ok(&format!("STREAM.CREATE.{name}"), json!({"name": name, "republish": republish}));
        owner.request(name, "");
        let push = json!({"stream_name": name, "config": {"deliver_subject": target}});
        assert_eq!(owner.js(&format!("CONSUMER.CREATE.{name}"), push)["error"]["err_code"], 10112);
        let snapshot =
            owner.js(&format!("STREAM.SNAPSHOT.{name}"), json!({"deliver_subject": target}));
        assert_eq!(snapshot["error"]["err_code"], 10015);
        assert_vault_intact(&mut owner);
        observer.flush();
        assert_eq!(observer.take_all(), []);
    }
    let sources = [DOMAIN_PURGE, "vault"].map(|api| json!({"name": "X", "external": {"api": api}}));
    owner.js_ok("STREAM.CREATE.COPY", json!({"name": "COPY", "sources": sources}));
    assert_vault_intact(&mut owner);
}

#[test]
fn api_subjects_are_rejected_as_replies_and_trace_destinations() {
    let broker = Broker::new(&config("", &json!({})));
    let mut client = broker.login("sys", "p");
    for target in [PURGE, "$JS.FC.S.C.x", "$SYS.REQ.SERVER.X.RELOAD", "$RM.D.all.1", "$MQTT.sess.x"]
    {
        // The repetition would take the cached path.
        for _ in 0..2 {
            client.publish_with_reply("x", target, "");
            assert_violation(&mut client);
        }
        client.publish_with_headers("x", &[&format!("Nats-Trace-Dest: {target}")], "");
        assert_violation(&mut client);
    }
}

#[test]
fn stream_headers_do_not_reach_denied_subjects() {
    let secret = json!({"deny": "vault.secret"});
    let (broker, mut owner) = with_strict_vault(&json!({"publish": secret, "subscribe": secret}));
    let mut client = broker.login("limited", "p");
    let schedule = "Nats-Schedule: @at 2000-01-01T00:00:00Z";
    let target = "Nats-Schedule-Target: vault.out";
    for (subject, headers) in [
        ("vault.*", &["Nats-Rollup: sub"][..]),
        ("vault.own", &[schedule, "Nats-Schedule-Target: vault.secret"]),
        ("vault.own", &[schedule, "X: y\nNats-Schedule-Target: vault.secret"]),
        ("vault.own", &[schedule, target, "Nats-Schedule-Source: vault.secret"]),
    ] {
        client.publish_with_headers(subject, headers, "");
        assert_violation(&mut client);
    }
    assert_vault_intact(&mut owner);
    assert_eq!(client.request_with_headers("vault.own", &[schedule, target], "").json()["seq"], 2);
}

#[test]
fn a_gateway_prefix_does_not_bypass_a_deny_rule() {
    let broker = Broker::new(&config("", &deny(&["private"])));
    // Only servers receive prefixed subjects.
    let mut observer = broker.leaf(&(credentials("a", "p") + r#","name":"O","cluster":"O""#));
    observer.send("LS+ _GR_.>\r\n");
    observer.drain();
    let mut leaf = broker.leaf(&credentials("limited", "p"));
    for subject in ["private", &format!("{GATEWAY_PREFIX}private"), PURGE, "inbox"] {
        leaf.publish(&format!("{GATEWAY_PREFIX}{subject}"), "");
    }
    observer.await_text("LMSG ");
    assert_eq!(observer.await_text(" "), format!("{GATEWAY_PREFIX}inbox "));
}

#[test]
fn an_unauthorized_trace_destination_does_not_reach_the_next_server() {
    let cluster = Cluster::new(2, &config("", &deny(&["private"])));
    let (near, far) = (&cluster.nodes[0], &cluster.nodes[1]);
    let assert_untraced = |message: &ringmesh_test_support::Message| {
        assert!(!message.headers.as_ref().unwrap().contains("private"), "{message:?}");
    };
    let (mut client, mut receiver) = (near.login("a", "p"), subscriber(far, "a", "ok"));
    await_interest(&mut client, &mut receiver);
    let mut leaf = near.leaf(&credentials("limited", "p"));
    leaf.publish_with_headers("ok", &["Nats-Trace-Dest: private"], "");
    assert_untraced(&receiver.message());
    near.await_log("Publish Violation on \"private\"");

    let mut service = subscriber(far, "b", "help");
    await_interest(&mut near.login("b", "p"), &mut service);
    for decoy in ["X: y\nNats-Trace-Dest: decoy", "Nats-Trace-Dest:", "Nats-Trace-Dest: a.*"] {
        client.publish_message("help", "ok", &[decoy, "Nats-Trace-Dest: private"], b"");
        let request = service.message();
        assert_untraced(&request);
        await_interest(&mut service, &mut near.login("b", "p"));
        service.publish_with_headers(&request.reply.unwrap(), &["Nats-Trace-Dest: private"], "");
        assert_untraced(&receiver.message());
    }
}

#[test]
fn a_trace_ends_at_the_first_import_that_does_not_allow_it() {
    let broker = Broker::new(&config("", &json!({})));
    let mut client = subscriber(&broker, "a", "trace");
    client.publish_with_headers("help", &["Nats-Trace-Dest: trace"], "");
    let trace = client.message().text();
    assert!(trace.contains(r#""acc":"B""#) && !trace.contains("HIDDEN"), "{trace}");
}

#[test]
fn request_info_cannot_be_forged() {
    let broker = Broker::new(&config("", &json!({})));
    let mut service = subscriber(&broker, "b", "help");
    let leaf = broker.leaf(&credentials("b", "p"));
    for mut sender in [broker.login("b", "p"), broker.login("a", "p"), leaf] {
        for name in ["Nats-Request-Info", "nats-request-info", "X: y\nNats-Request-Info"] {
            sender.publish_with_headers("help", &[&format!(r#"{name}: {{"acc":"FORGED"}}"#)], "");
            let headers = service.message().headers.unwrap();
            assert!(!headers.contains("FORGED"), "{headers}");
        }
    }
}

#[test]
fn mqtt_storage_is_closed_to_every_kind_of_client() {
    let private = json!({"deny": "private"});
    let broker = Broker::new(&strict_config(&json!({"publish": private, "subscribe": private})));
    let mut publisher = mqtt::Client::connect(&broker, &device("one", "limited"));
    let mut client = subscriber(&broker, "limited", "$MQTT.>");
    let mut leaf = broker.leaf(&credentials("limited", "p"));
    let mut observer = subscriber(&broker, "a", "$MQTT.*.private");
    for subject in ["$MQTT.rmsgs.private", "$MQTT.msgs.private", "$MQTT.sess.private"] {
        publisher.publish(&subject.replace('.', "/"), "forged", (0, 0));
        publisher.expect_nothing();
        client.publish(subject, "forged");
        assert_violation(&mut client);
        leaf.publish(subject, "forged");
        leaf.flush();
    }
    let mut owner = mqtt::Client::connect(&broker, &device("two", "a"));
    owner.publish("private", "secret", (1, 1));
    assert_eq!(observer.message().text(), "secret");
    await_interest(&mut observer, &mut client);
    assert_eq!(client.take_all(), []);
}

#[test]
fn by_default_a_client_sees_no_denied_topic_in_the_state_of_mqtt_sessions() {
    let broker = Broker::new(&config(JETSTREAM, &json!({"subscribe": {"deny": "private"}})));
    let mut monitor = subscriber(&broker, "limited", ">");
    let mut device = mqtt::Client::connect(&broker, &device("one", "limited"));
    device.subscribe("public", 1);
    device.publish("private", "secret", (2, 1));
    device.expect("PUBREC 1");
    device.publish("public", "end", (0, 0));
    device.expect("PUBLISH public end qos 0 id 0");
    let mut messages = std::iter::repeat_with(|| monitor.message());
    let found = messages.find(|message| message.text() == "end" || message.text() == "secret");
    assert_eq!(found.unwrap().text(), "end");
}

#[test]
fn a_forged_mqtt_session_grants_no_subscription() {
    let broker = Broker::new(&config(JETSTREAM, &json!({"subscribe": ["public"]})));
    let mut owner = subscriber(&broker, "a", "$MQTT.sess.>");
    mqtt::Client::connect(&broker, &device("twin", "limited")).disconnect();
    let consumer = json!({"durable_name": "x", "deliver_subject": "private"});
    let record = json!({"id": "twin", "subs": {"public": 1}, "cons": {"public": consumer}});
    // An unrestricted leaf node may store sessions.
    let mut leaf = broker.leaf(&credentials("a", "p"));
    leaf.publish(&owner.message().subject, record.to_string());
    leaf.flush();
    let (mut twin, is_resumed) = mqtt::Client::resume(&broker, &device("twin", "limited"));
    assert!(is_resumed);
    leaf.publish("private", "secret");
    leaf.publish("public", "news");
    twin.expect("PUBLISH public news qos 0 id 0");
}

#[test]
fn a_retained_message_is_withheld_once_its_publisher_loses_permission() {
    let broker = Broker::new(&config(JETSTREAM, &json!({})));
    let mut publisher = mqtt::Client::connect(&broker, &device("one", "limited"));
    for topic in ["t/revoked", "t/kept"] {
        publisher.publish_with(0b011, topic, "x", 1);
        publisher.expect("PUBACK 1");
    }
    broker.reload(&config(JETSTREAM, &deny(&["t.revoked"])));
    let mut reader = mqtt::Client::connect(&broker, &device("two", "a"));
    reader.subscribe("t/+", 0);
    reader.expect("PUBLISH t/kept x qos 0 id 0 retained");
}

#[test]
fn system_users_can_neither_send_nor_receive_replication_messages() {
    let cluster = Cluster::new(2, &config("jetstream { store_dir: {dir} }", &json!({})));
    let mut system = subscriber(&cluster.nodes[0], "sys", "*.D.>");
    system.queue_subscribe("*.D.>", "group");
    let leader = || {
        cluster.nodes.iter().find(|node| node.log().contains("JetStream cluster metadata leader"))
    };
    ringmesh_test_support::eventually("a JetStream leader", || leader().is_some());
    let mut tenant = leader().unwrap().login("a", "p");
    ringmesh_test_support::eventually("a replicated stream", || {
        let response =
            tenant.request("$JS.API.STREAM.CREATE.S", r#"{"name":"S","num_replicas":2}"#);
        !response.is_no_responders() && response.json()["error"].is_null()
    });
    system.subscribe("$RM.>");
    assert_violation(&mut system);
    system.publish("$RM.STREAMS", "");
    assert_violation(&mut system);
    assert_eq!(system.take_all(), []);
}

#[test]
fn pending_service_requests_do_not_displace_those_of_another_account() {
    let broker = Broker::with_config(
        ringmesh_test_support::Kind::Ringmesh { shards: 1 },
        &config("", &json!({})),
    );
    let mut service = subscriber(&broker, "b", "help");
    let mut victim = subscriber(&broker, "c", "inbox");
    victim.publish_with_reply("help", "inbox", "");
    let request = service.message();
    let mut flooder = subscriber(&broker, "a", "inbox");
    for _ in 0..17 {
        flooder.send("PUB help inbox 0\r\n\r\n".repeat(1000));
        service.messages(1000);
    }
    service.publish(&request.reply.unwrap(), "response");
    assert_eq!(victim.message().text(), "response");
}

#[test]
fn a_denied_qos2_message_is_not_released_by_the_next_user_of_the_client_id() {
    let broker = Broker::new(&config(JETSTREAM, &deny(&["private"])));
    let mut observer = subscriber(&broker, "a", "*");
    let mut attacker = mqtt::Client::connect(&broker, &device("one", "limited"));
    attacker.publish("private", "forged", (2, 1));
    attacker.expect("PUBREC 1");
    attacker.disconnect();
    let (mut victim, _) = mqtt::Client::resume(&broker, &device("one", "a"));
    victim.publish("public", "own", (2, 1));
    victim.expect("PUBREC 1");
    victim.acknowledge(0x62, 1);
    assert_eq!(observer.message().subject, "public");
}

#[test]
fn a_republished_message_is_not_taken_for_a_response_to_an_mqtt_session() {
    let (broker, mut owner) = with_vault(&deny(&[PURGE]));
    let mut observer = subscriber(&broker, "limited", "$MQTT.JSA.*.AN.*");
    let mut victim = mqtt::Client::connect(&broker, &device("one", "a"));
    let dest = observer.message().subject;
    let mut attacker = broker.login("limited", "p");
    attacker
        .js_ok("STREAM.CREATE.R", json!({"name": "R", "republish": {"src": "R", "dest": dest}}));
    let headers = format!("NATS/1.0\r\nNmqtt-Subject:{PURGE}\r\n\r\n");
    let headers = data_encoding::BASE64.encode(headers.as_bytes());
    attacker.request("R", &json!({"message": {"hdrs": headers}}).to_string());
    victim.expect_nothing();
    assert!(observer.take_all().iter().all(|response| !response.text().contains(&headers)));
    assert_vault_intact(&mut owner);
}

#[test]
fn mqtt_internals_do_not_disclose_a_denied_topic_to_a_leaf_node() {
    let broker = Broker::new(&strict_config(&json!({"subscribe": {"deny": "private"}})));
    let mut leaf = broker.leaf(&credentials("limited", "p"));
    leaf.subscribe(">");
    leaf.flush();
    let mut reader = mqtt::Client::connect(&broker, &device("one", "a"));
    reader.subscribe("private", 1);
    let mut publisher = mqtt::Client::connect(&broker, &device("two", "a"));
    publisher.publish("private", "secret", (2, 1));
    publisher.expect("PUBREC 1");
    publisher.acknowledge(0x62, 1);
    reader.expect("PUBLISH private secret qos 1 id 1");
    publisher.publish("end", "", (0, 0));
    let mut subjects = std::iter::repeat_with(|| leaf.message().subject);
    assert_eq!(
        subjects.find(|subject| subject == "end" || subject.starts_with("$MQTT.")).unwrap(),
        "end"
    );
}

#[test]
fn a_gateway_prefix_on_a_reply_does_not_divert_the_messages_of_others() {
    let broker = Broker::new(&config("", &json!({"publish": "ok"})));
    let mut victim = subscriber(&broker, "a", "*");
    let mut leaf = broker.leaf(&credentials("limited", "p"));
    leaf.publish_with_reply("ok", &format!("{GATEWAY_PREFIX}private"), "");
    victim.message();
    victim.publish("private", "");
    victim.publish("end", "");
    assert_eq!(victim.message().subject, "private");
}

#[test]
fn a_subscribe_deny_rule_covers_deliver_subjects_and_domain_prefixes() {
    let (broker, mut owner) = with_vault(&json!({"subscribe": {"deny": ["out", "$KV.>"]}}));
    let mut client = subscriber(&broker, "limited", "*");
    client.subscribe("$JS.hub.>");
    client.flush();
    let mut reader = subscriber(&broker, "a", "out");
    let push = json!({"stream_name": "VAULT", "config": {"deliver_subject": "out"}});
    owner.js_ok("CONSUMER.CREATE.VAULT", push);
    reader.message();
    owner.request("$JS.hub.API.$KV.vault.key", "secret");
    owner.publish("end", "");
    assert_eq!(client.message().subject, "end");
}

#[test]
fn wildcards_and_rollups_do_not_widen_a_permission() {
    let denied = ["$JS.API.DIRECT.GET.VAULT.vault.secret", "$KV.vault.secret"];
    let (broker, mut owner) = with_strict_vault(&deny(&denied));
    let mut client = broker.login("limited", "p");
    for api in ["$JS.API", "$JS.hub.API"] {
        client.publish(&format!("{api}.DIRECT.GET.VAULT.vault.*"), "");
        assert_violation(&mut client);
        client.publish(&format!("{api}.DIRECT.GET.VAULT.vault.own.*"), "");
        assert!(client.errors().is_empty());
    }
    client.publish_with_headers("$KV.vault.own", &["Nats-Rollup: all"], "");
    assert_violation(&mut client);
    assert_vault_intact(&mut owner);
}

/// Creates the bucket `B` with the keys `public` and `secret`, in that order.
fn create_bucket(owner: &mut Client) {
    let bucket = json!({
        "name": "KV_B", "subjects": ["$KV.B.>"], "storage": "memory",
        "allow_direct": true, "allow_rollup_hdrs": true,
    });
    owner.js_ok("STREAM.CREATE.KV_B", bucket);
    owner.request("$KV.B.public", "shown");
    owner.request("$KV.B.secret", "hidden");
}

#[test]
fn by_default_a_rollup_in_a_bucket_stays_within_the_permitted_keys() {
    let allow = ["$KV.B.public", "$KV.B.own.*", "$JS.hub.API.$KV.B.public"];
    let broker = Broker::new(&config(JETSTREAM, &json!({"publish": allow})));
    let (mut owner, mut client) = (broker.login("a", "p"), broker.login("limited", "p"));
    create_bucket(&mut owner);
    for (subject, header) in [
        ("$KV.B.public", "Nats-Rollup: all"),
        ("$KV.B.public", "Nats-Rollup:ALL"),
        ("$JS.hub.API.$KV.B.public", "Nats-Rollup: all"),
        ("$KV.B.own.>", "Nats-Rollup: sub"),
        ("$KV.B.public", "Nats-Schedule-Target: $KV.B.secret"),
    ] {
        client.publish_with_headers(subject, &[header], "");
        assert_violation(&mut client);
    }
    let purge = ["KV-Operation: PURGE", "Nats-Rollup: sub"];
    assert_eq!(client.request_with_headers("$KV.B.public", &purge, "").json()["seq"], 3);
    assert_eq!(owner.js_ok("STREAM.INFO.KV_B", "")["state"]["messages"], 2);
}

#[test]
fn by_default_no_get_returns_a_denied_key() {
    let direct = "$JS.API.DIRECT.GET.KV_B";
    let broker = Broker::new(&config(JETSTREAM, &deny(&[&format!("{direct}.$KV.B.secret")])));
    let mut client = broker.login("limited", "p");
    create_bucket(&mut broker.login("a", "p"));
    for (subject, body) in [
        (&*format!("{direct}.$KV.B.*"), ""),
        ("$JS.hub.API.DIRECT.GET.KV_B.>", ""),
        (direct, r#"{"multi_last":["$KV.B.>"]}"#),
        (direct, r#"{"seq":1,"batch":2}"#),
        ("$JS.API.STREAM.MSG.GET.KV_B", r#"{"seq":2,"next_by_subj":"$KV.*.*"}"#),
    ] {
        client.publish_with_reply(subject, "inbox", body);
        assert_violation(&mut client);
    }
    assert_eq!(client.request(&format!("{direct}.$KV.B.public"), "").text(), "shown");
    assert_eq!(client.request(direct, r#"{"last_by_subj":"$KV.B.public"}"#).text(), "shown");
    assert_eq!(client.request(direct, r#"{"seq":1}"#).text(), "shown");
    let forged = ["ringmesh-withhold: other"];
    assert_eq!(client.request_with_headers(direct, &forged, r#"{"seq":2}"#).status(), Some(403));
    assert_eq!(client.js("STREAM.MSG.GET.KV_B", r#"{"seq":1}"#)["message"]["seq"], 1);
    assert_eq!(client.js("STREAM.MSG.GET.KV_B", r#"{"seq":2}"#)["error"]["code"], 403);
    let watcher = json!({"stream_name": "KV_B", "config": {"filter_subject": "$KV.B.>"}});
    client.js_ok("CONSUMER.CREATE.KV_B.W.$KV.B.>", watcher);
}

#[test]
fn the_keys_of_an_imported_bucket_are_protected_under_their_local_names() {
    let imports = json!([
        {"service": {"account": "B", "subject": "$KV.B.>"}, "to": "keys.>"},
        {"service": {"account": "B", "subject": "$JS.API.>"}, "to": "far.>"},
    ]);
    let limited = deny(&["keys.secret", "far.DIRECT.GET.KV_B.$KV.B.secret"]);
    let users =
        format!("{{ user: a, password: p }}, {{ user: l, password: p, permissions: {limited} }}");
    let broker = Broker::new(&importing(&imports).replace("{ user: a, password: p }", &users));
    create_bucket(&mut broker.login("b", "p"));
    let mut client = broker.login("l", "p");
    client.publish_with_headers("keys.public", &["Nats-Rollup: all"], "");
    assert_violation(&mut client);
    client.publish_with_reply("far.DIRECT.GET.KV_B.$KV.B.*", "inbox", "");
    assert_violation(&mut client);
    assert_eq!(client.request("far.DIRECT.GET.KV_B", r#"{"seq":2}"#).status(), Some(403));
    let ack = client.request_with_headers("keys.public", &["Nats-Rollup: sub"], "");
    assert_eq!(ack.json()["seq"], 3);
}

#[test]
fn a_user_cannot_grant_itself_a_subject_by_naming_it_as_reply() {
    let permissions = json!({
        "publish": {"allow": ["ok"], "deny": ["denied"]},
        "subscribe": ["ok", "inbox", "denied", "$KV.>"],
        "allow_responses": true,
    });
    let broker = Broker::new(&config(STRICT, &permissions));
    let mut client = subscriber(&broker, "limited", "ok");
    for reply in ["denied", "unlisted", "$KV.vault.key"] {
        client.publish_with_reply("ok", reply, "");
        assert_violation(&mut client);
        client.publish(reply, "");
        assert_violation(&mut client);
    }
    client.publish_with_reply("ok", "inbox", "");
    assert_eq!(client.message().reply.unwrap(), "inbox");
}

#[test]
fn an_own_request_grants_only_a_reply_subject_that_the_user_may_receive() {
    let permissions =
        json!({"publish": "ok", "subscribe": ["ok", "inbox"], "allow_responses": true});
    let broker = Broker::new(&config("", &permissions));
    let mut client = subscriber(&broker, "limited", "ok");
    for (reply, errors) in [("unlisted", 1), ("inbox", 0)] {
        client.publish_with_reply("ok", reply, "");
        assert_eq!(client.message().reply.unwrap(), reply);
        client.publish(reply, "");
        assert_eq!(client.errors().len(), errors, "{reply}");
    }
}

#[test]
fn a_client_reaches_neither_mqtt_sessions_nor_the_storage_of_a_denied_topic() {
    let private = json!({"deny": "private"});
    let broker =
        Broker::new(&config(JETSTREAM, &json!({"publish": private, "subscribe": private})));
    let mut client = subscriber(&broker, "limited", "$MQTT.*.*");
    for subject in ["$MQTT.rmsgs.private", "$MQTT.msgs.private", "$MQTT.sess.x", "$MQTT.JSA.x"] {
        client.publish(subject, "forged");
        assert_violation(&mut client);
    }
    broker.await_log("clients may publish only to $MQTT.msgs and $MQTT.rmsgs");
    let mut owner = broker.login("a", "p");
    owner.publish("$MQTT.msgs.private", "");
    owner.publish("$MQTT.msgs.public", "");
    assert_eq!(client.message().subject, "$MQTT.msgs.public");
}

#[test]
fn a_subscriber_of_everything_sees_no_denied_topic_in_mqtt_internals() {
    let broker = Broker::new(&config(JETSTREAM, &json!({"subscribe": {"deny": "private"}})));
    let mut client = subscriber(&broker, "limited", "$MQTT.>");
    client.subscribe("end");
    client.flush();
    let mut publisher = mqtt::Client::connect(&broker, &device("one", "a"));
    publisher.publish("private", "secret", (2, 1));
    publisher.expect("PUBREC 1");
    publisher.acknowledge(0x62, 1);
    publisher.expect("PUBCOMP 1");
    publisher.publish("end", "", (0, 0));
    for message in std::iter::repeat_with(|| client.message()).take_while(|it| it.subject != "end")
    {
        let is_response = message.subject.starts_with("$MQTT.JSA.");
        assert!(!is_response && !message.text().contains("secret"), "{}", message.subject);
    }
}

#[test]
fn the_deny_rules_of_a_leaf_node_cover_mqtt_storage_and_the_domain() {
    let lists = json!({"deny": ["private", "$JS.API.STREAM.DELETE.*"]});
    let (broker, mut owner) = with_vault(&json!({"publish": lists, "subscribe": lists}));
    let mut watcher = subscriber(&broker, "a", "$MQTT.msgs.*");
    let mut leaf = broker.leaf(&credentials("limited", "p"));
    leaf.publish_with_reply("$JS.hub.API.STREAM.DELETE.VAULT", "_INBOX.x", "");
    leaf.publish("$MQTT.msgs.private", "");
    leaf.publish("$MQTT.msgs.public", "");
    assert_eq!(watcher.message().subject, "$MQTT.msgs.public");
    assert_vault_intact(&mut owner);
    leaf.subscribe("$MQTT.msgs.*");
    leaf.flush();
    owner.publish("$MQTT.msgs.private", "");
    owner.publish("$MQTT.msgs.public", "");
    assert_eq!(leaf.message().subject, "$MQTT.msgs.public");
}

#[test]
fn the_right_to_respond_opens_no_mqtt_session_to_a_leaf_node() {
    let broker = Broker::new(&strict_config(&json!({"allow_responses": true})));
    let mut leaf = broker.leaf(&credentials("limited", "p"));
    leaf.subscribe("ask");
    leaf.flush();
    let mut requester = broker.leaf(&credentials("a", "p"));
    requester.publish_with_reply("ask", "$MQTT.JSA.x", "");
    let reply = leaf.message().reply.unwrap();
    leaf.publish(&reply, "forged");
    broker.await_log("strict_permissions closes $MQTT.> to clients and restricted leaf nodes");
}

#[test]
fn a_member_without_jetstream_knows_the_domain_of_its_cluster() {
    let cluster = |peer: &str| {
        format!("cluster {{ name: C, listen: {{route}}, routes: [\"nats://{peer}\"] }}")
    };
    let features = format!("server_name: S\n{JETSTREAM}\n{}", cluster("127.0.0.1:1"));
    let store = Broker::new(&config(&features, &json!({})));
    let features = cluster(&store.address(ringmesh_test_support::Listener::Route));
    let member = Broker::new(&config(&features, &deny(&["$JS.API.>"])));
    let mut client = member.login("limited", "p");
    await_interest(&mut client, &mut store.login("a", "p"));
    client.publish(DOMAIN_PURGE, "");
    assert_violation(&mut client);
    client.publish("$JS.edge.API.INFO", "");
    assert_eq!(client.errors(), [""; 0]);
}

/// Account A has these imports of B, which exports everything.
fn importing(imports: &Value) -> String {
    format!(
        "jetstream {{ store_dir: {{dir}} }}
        accounts {{
            A {{ jetstream: enabled, users: [{{ user: a, password: p }}], imports: {imports} }}
            B {{ jetstream: enabled, users: [{{ user: b, password: p }}]
                exports: [{{ service: '>', response_type: stream }}, {{ stream: '>' }}] }}
        }}"
    )
}

#[test]
fn stream_headers_do_not_reach_beyond_an_import() {
    let imports = json!([{"service": {"account": "B", "subject": "vault.*"}}]);
    let broker = Broker::new(&importing(&imports));
    let (mut client, mut owner) = (broker.login("a", "p"), broker.login("b", "p"));
    let vault = json!({"name": "VAULT", "subjects": ["vault.>"], "allow_rollup_hdrs": true, "allow_msg_schedules": true});
    owner.js_ok("STREAM.CREATE.VAULT", vault);
    owner.request("vault.b.secret", "");
    let schedule = "Nats-Schedule: @at 2000-01-01T00:00:00Z";
    let target = "Nats-Schedule-Target: vault.out";
    for (subject, headers) in [
        ("vault.>", &["Nats-Rollup: sub"][..]),
        ("vault.own", &[schedule, "Nats-Schedule-Target: vault.b.secret"]),
        ("vault.own", &[schedule, target, "Nats-Schedule-Source: vault.b.secret"]),
    ] {
        client.publish_with_headers(subject, headers, "");
        assert_violation(&mut client);
    }
    assert_vault_intact(&mut owner);
    assert_eq!(client.request_with_headers("vault.own", &[schedule, target], "").json()["seq"], 2);
}

#[test]
fn mirrors_and_pulls_end_with_their_import() {
    let imports = json!([
        {"service": {"account": "B", "subject": "$JS.API.CONSUMER.>"}, "to": "far.CONSUMER.>"},
        {"stream": {"account": "B", "subject": "deliver.>"}},
    ]);
    let broker = Broker::with_config(
        ringmesh_test_support::Kind::Ringmesh { shards: 1 },
        &importing(&imports),
    );
    let (mut client, mut owner) = (broker.login("a", "p"), broker.login("b", "p"));
    owner.js_ok("STREAM.CREATE.S", json!({"name": "S", "storage": "memory"}));
    let consumer = json!({"durable_name": "C", "ack_policy": "explicit"});
    owner.js_ok("CONSUMER.CREATE.S.C", json!({"stream_name": "S", "config": consumer}));
    owner.request("S", "shared");
    let mirror = json!({"name": "S", "external": {"api": "far", "deliver": "deliver"}});
    client.js_ok("STREAM.CREATE.VAULT", json!({"name": "VAULT", "mirror": mirror}));
    ringmesh_test_support::eventually("a mirrored message", || {
        client.js_ok("STREAM.INFO.VAULT", "")["state"]["messages"] == 1
    });
    let mut puller = subscriber(&broker, "a", "inbox");
    puller.publish_with_reply("far.CONSUMER.MSG.NEXT.S.C", "inbox", "10");
    assert_eq!(puller.message().text(), "shared");

    broker.reload(&importing(&json!([])));
    owner.request("S", "secret");
    assert_vault_intact(&mut client);
    client.publish("inbox", "end");
    assert_eq!(puller.message().text(), "end");
}

#[test]
fn a_system_response_is_not_stored_but_an_advisory_is() {
    let (broker, mut owner) = with_vault(&json!({"publish": "$SYS.REQ.>"}));
    let mut client = subscriber(&broker, "limited", "vault.new");
    for request in ["USER.INFO", "ACCOUNT.PING.CONNZ", "ACCOUNT.PING.STATZ", "SERVER.PING.CONNZ"] {
        client.publish_with_reply(&format!("$SYS.REQ.{request}"), "vault.new", "");
        assert!(client.message().json()["server"].is_object());
        assert_vault_intact(&mut owner);
    }
    let log = json!({"name": "LOG", "subjects": ["$JS.EVENT.ADVISORY.STREAM.DELETED.*"]});
    owner.js_ok("STREAM.CREATE.LOG", log);
    owner.js_ok("STREAM.DELETE.VAULT", "");
    ringmesh_test_support::eventually("the advisory is stored", || {
        owner.js_ok("STREAM.INFO.LOG", "")["state"]["messages"] == 1
    });
}

#[test]
fn a_leaf_node_cannot_show_subscribers_a_denied_subject() {
    let permissions = json!({"publish": {"allow": "ok", "deny": ["admin.>", "$KV.secret.>"]}});
    let broker = Broker::new(&strict_config(&permissions));
    let mut victim = subscriber(&broker, "a", "ok");
    let mut leaf = broker.leaf(&credentials("limited", "p"));
    for prefix in ["", GATEWAY_PREFIX] {
        for shown in ["admin.stop", "$JS.hub.API.$KV.secret.key", "$KV.public.key"] {
            leaf.publish_with_reply("ok", &format!("{prefix}$JS.ACK.S.C.1.1.1.1.0@{shown}"), "");
        }
        assert_eq!(victim.message().subject, "$KV.public.key");
    }
    broker.await_log("remove it from the leaf node's publish deny list");
}

#[test]
fn a_wildcard_in_an_api_request_does_not_widen_an_import() {
    let get = "$JS.API.DIRECT.GET.VAULT.vault.*";
    let imports = json!([{"service": {"account": "B", "subject": get}, "to": "get.*"}]);
    let broker = Broker::new(&importing(&imports));
    let (mut client, mut owner) = (broker.login("a", "p"), broker.login("b", "p"));
    let vault = json!({"name": "VAULT", "subjects": ["vault.>"], "allow_direct": true});
    owner.js_ok("STREAM.CREATE.VAULT", vault);
    owner.request("vault.a", "open");
    owner.request("vault.a.private", "secret");
    assert_eq!(client.request("get.*", "").text(), "open");
    client.publish_with_reply("get.>", "inbox", "");
    assert_violation(&mut client);
}

/// Each request names the generated reply subject of the previous one as its own.
#[test]
#[ignore = "slow"]
fn a_chain_of_pending_requests_does_not_overflow_the_stack() {
    let account = |own: &str, other: &str| {
        format!(
            "{own} {{ users: [{{ user: {own}, password: p }}], exports: [{{ service: {own} }}]
                     imports: [{{ service: {{ account: {other}, subject: {other} }} }}] }}"
        )
    };
    let (a, b) = (account("a", "b"), account("b", "a"));
    let config = format!("leafnodes {{ listen: {{leaf}} }}\n accounts {{ {a}\n {b} }}");
    let broker = Broker::with_config(ringmesh_test_support::Kind::Ringmesh { shards: 1 }, &config);
    let mut leafs = ["a", "b"].map(|user| broker.leaf(&credentials(user, "p")));
    let mut services = ["b", "a"].map(|user| subscriber(&broker, user, user));
    let mut reply = "end".to_owned();
    for side in [0, 1].repeat(2500) {
        leafs[side].publish_with_reply(["b", "a"][side], &reply, "");
        reply = services[side].message().reply.unwrap();
    }
    services[1].publish(&reply, "response");
    services[1].flush();
}
