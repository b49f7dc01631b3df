//! Hostile values in JetStream requests, message headers and backups.

use ringmesh_test_support::{Client, eventually, poll};
use serde_json::{Value, json};

use super::{check, mutations};

/// Sends a request without waiting: some have no response, and some have many.
fn send(client: &mut Client, endpoint: &str, body: &Value) {
    client.publish_with_reply(&format!("$JS.API.{endpoint}"), "response", body.to_string());
}

/// Creates stream S with one message.
fn create_stream(client: &mut Client) {
    let config = json!({
        "name": "S", "subjects": ["s.>"], "allow_direct": true, "allow_msg_ttl": true,
        "allow_atomic": true, "allow_msg_schedules": true, "allow_rollup_hdrs": true,
        "republish": {"src": "s.>", "dest": "copy.>"},
        "metadata": {"ringmesh.dead_letter_prefix": "dead"},
    });
    client.js_ok("STREAM.CREATE.S", config);
    client.store("s.a", 1, "m");
}

fn stream_configs() -> Vec<Value> {
    let transform = json!({"src": "s.*", "dest": "t.$1"});
    let external = json!({"api": "api", "deliver": "deliver"});
    let mut configs = vec![json!({
        "name": "S", "description": "d", "subjects": ["s.*"],
        "metadata": {"?": "v", "ringmesh.dead_letter_prefix": "dead"},
        "retention": "limits", "subject_transform": transform,
        "republish": {"src": "t.*", "dest": "copy.$1"},
    })];
    for source in [
        json!({"name": "O", "filter_subject": "f", "external": external}),
        json!({"name": "O", "subject_transforms": [transform]}),
        json!({"name": "O", "consumer": {"name": "C", "deliver_subject": "d"}}),
    ] {
        configs.push(json!({"name": "S", "sources": [source]}));
        configs.push(json!({"name": "S", "mirror": source, "mirror_direct": true}));
    }
    configs
}

#[test]
#[ignore = "slow"]
fn stream_configuration() {
    check(|node, value| {
        let mut client = node.login("a", "p");
        for template in stream_configs() {
            for config in mutations(&template, value) {
                if client.js_when_available("STREAM.CREATE.S", &config).get("error").is_none() {
                    client.publish("s.a", "m");
                    client.js_ok("STREAM.DELETE.S", "");
                }
            }
            client.js_ok("STREAM.CREATE.S", &template);
            // An update shares its validation with a creation.
            if ringmesh_test_support::is_full() {
                for config in mutations(&template, value) {
                    send(&mut client, "STREAM.UPDATE.S", &config);
                }
            }
            client.js_ok("STREAM.DELETE.S", "");
        }
    });
}

#[test]
#[ignore = "slow"]
fn requests_and_headers() {
    let push = json!({"stream_name": "S", "action": "create", "config": {
        "name": "C", "durable_name": "C", "description": "d", "filter_subject": "s.*",
        "deliver_subject": "d", "deliver_group": "", "sample_freq": "100", "metadata": {"?": "v"},
    }});
    let pull = json!({"stream_name": "S", "config": {
        "durable_name": "C", "filter_subjects": ["s.a", "s.b"], "ack_policy": "explicit",
        "priority_groups": ["g"], "priority_policy": "pinned_client",
    }});
    check(|node, value| {
        let mut client = node.login("a", "p");
        create_stream(&mut client);
        for template in [&push, &pull] {
            for request in mutations(template, value) {
                send(&mut client, "CONSUMER.DELETE.S.C", &json!({}));
                client.js_when_available("CONSUMER.CREATE.S.C", request);
            }
            client.js_when_available("CONSUMER.DELETE.S.C", "");
            client.js_ok("CONSUMER.CREATE.S.C", template);
        }
        send_requests(&mut client, value);
        send_headers(&mut client, value);
        client.js_ok("STREAM.DELETE.S", "");
    });
}

fn send_requests(client: &mut Client, value: &str) {
    let placement = json!({"cluster": "mesh", "tags": ["t"], "preferred": "a"});
    let mut requests = vec![
        ("CONSUMER.MSG.NEXT.S.C", json!({"group": "g", "id": "", "no_wait": true})),
        ("CONSUMER.MSG.NEXT.S.C", json!({"?": 1})),
        ("CONSUMER.MSG.NEXT.S.C", json!({"batch": ""})),
        ("CONSUMER.UNPIN.S.C", json!({"group": ""})),
        ("CONSUMER.PAUSE.S.C", json!({"pause_until": ""})),
        ("CONSUMER.NAMES.S", json!({"subject": ""})),
        ("STREAM.CREATE.P", json!({"name": "P", "placement": placement})),
        ("STREAM.NAMES", json!({"subject": ""})),
        ("STREAM.LIST", json!({"subject": ""})),
        ("STREAM.INFO.S", json!({"subjects_filter": ""})),
        ("STREAM.PEER.REMOVE.S", json!({"peer": ""})),
        ("STREAM.SNAPSHOT.S", json!({"deliver_subject": ""})),
    ];
    for endpoint in ["STREAM.MSG.GET.S", "DIRECT.GET.S"] {
        requests.push((endpoint, json!({"multi_last": [""]})));
        for field in ["last_by_subj", "next_by_subj", "start_time"] {
            requests.push((endpoint, json!({ field: "" })));
        }
    }
    requests.push(("STREAM.PURGE.S", json!({"filter": ""})));
    for (endpoint, template) in requests {
        mutations(&template, value).iter().for_each(|request| send(client, endpoint, request));
    }
    client.publish("$JS.ACK.S.C.1.1.1.1.0", format!("+TERM {value}"));
}

fn send_headers(client: &mut Client, value: &str) {
    let schedule = ["Nats-Schedule: @at 2020-01-01T00:00:00Z", "Nats-Schedule-Target: s.t"];
    let batch = ["Nats-Batch-Id: b", "Nats-Batch-Sequence: 1", "Nats-Batch-Commit: 1"];
    let names = "Msg-Id TTL Rollup Incr Counter-Sources Stream-Source Scheduler Schedule-Next \
                 Expected-Stream Expected-Last-Msg-Id Expected-Last-Subject-Sequence-Subject \
                 Request-Info Required-Api-Level Marker-Reason";
    let scheduled = "Schedule Schedule-Target Schedule-Source Schedule-TTL Schedule-Time-Zone";
    for (names, others) in [
        (names, &[][..]),
        (scheduled, &schedule),
        ("Batch-Id Batch-Sequence Batch-Commit", &batch),
        ("Trace-Dest Trace-Hop Trace-Only", &["Nats-Trace-Dest: trace"]),
    ] {
        for name in names.split(' ') {
            // The first header of a name takes precedence.
            let header = format!("Nats-{name}: {value}");
            let headers = [&[&*header], others].concat();
            client.publish_message(&format!("s.{name}"), "response", &headers, b"m");
        }
    }
    client.errors();
}

#[test]
#[ignore = "slow"]
fn consumer_options_dead_letters_and_redrive() {
    let request = |metadata: &Value| {
        let config = json!({"durable_name": "C", "ack_policy": "explicit", "metadata": metadata});
        json!({"stream_name": "S", "config": config})
    };
    let options = json!({
        "ringmesh.order_by": "subject", "ringmesh.dead_letter": "true",
        "ringmesh.redeliver_on_disconnect": "1s",
    });
    check(|node, value| {
        let mut client = node.login("a", "p");
        create_stream(&mut client);
        client.js_ok("STREAM.CREATE.DEAD", json!({"name": "DEAD", "subjects": ["dead.>"]}));
        let mut variants = mutations(&options, value);
        variants.push(json!({"ringmesh.order_by": format!("prefix:{value}")}));
        variants.push(json!({format!("ringmesh.{value}"): "v"}));
        for metadata in &variants {
            if client
                .js_when_available("CONSUMER.CREATE.S.C", request(metadata))
                .get("error")
                .is_none()
            {
                terminate_next(&mut client, "");
                client.js_ok("CONSUMER.DELETE.S.C", "");
            }
        }
        client.js_ok("CONSUMER.CREATE.S.C", request(&options));
        terminate_next(&mut client, value);
        let names = "Dead-Stream Dead-Consumer Dead-Sequence Dead-Deliveries Dead-Reason Dead-Hops \
                     Original-Nats-TTL Holder";
        for name in names.split(' ') {
            // A value can make the header block invalid, so the stream may reject the message.
            let header = format!("Ringmesh-{name}: {value}");
            let ack = client.request_with_headers(&format!("s.{name}"), &[&header], "m");
            if ack.json().get("error").is_none() {
                terminate_next(&mut client, "");
            }
        }
        eventually("a dead letter", || {
            client.js_ok("STREAM.INFO.DEAD", "")["state"]["messages"] != 0
        });
        for body in [json!({"seqs": [value]}), json!({ value: [1] }), json!(value)] {
            send(&mut client, "CONSUMER.REDRIVE.S.C", &body);
        }
        client.js_ok("CONSUMER.REDRIVE.S.C", json!({"seqs": [0, 1, 2, u64::MAX]}));
        client.publish("$JS.ACK.S.C.1.1.1.1.0", format!("-GONE {value}"));
        client.js_ok("STREAM.DELETE.S", "");
        client.js_ok("STREAM.DELETE.DEAD", "");
    });
}

/// Pulls a message from consumer C, and terminates it with this text.
fn terminate_next(client: &mut Client, text: &str) {
    let message = client.request_idempotent("$JS.API.CONSUMER.MSG.NEXT.S.C", &[], "1");
    client.request_idempotent(&message.reply.expect("a delivery"), &[], &format!("+TERM {text}"));
}

/// A backup of one message and one consumer, in uncompressed S2 chunks.
fn archive(backup: &Value) -> Vec<u8> {
    let text = |field: &str| backup[field].as_str().unwrap();
    let state = json!({"messages": 1, "first_seq": 1, "last_seq": 1, "consumer_count": 1});
    let consumer = json!({"config": backup["consumer"], "state": {}});
    let mut archive = b"NATSARC1".to_vec();
    for (name, seq, headers, body) in [
        ("state.json", 0, "", &*state.to_string()),
        (&format!("consumers/{}", text("name")), 0, "", &consumer.to_string()),
        (text("subject"), 1, text("headers"), "m"),
        ("", 0, "", ""),
    ] {
        for mut number in [name.len(), 0, seq, headers.len(), body.len()] {
            while number >= 0x80 {
                archive.push(number.to_le_bytes()[0] | 0x80);
                number >>= 7;
            }
            archive.push(number.to_le_bytes()[0]);
        }
        archive.extend([name, headers, body].concat().bytes());
    }
    let mut framed = b"\xff\x06\0\0S2sTwO".to_vec();
    for chunk in archive.chunks(1 << 16) {
        let checksum = crc32c::crc32c(chunk).rotate_right(15).wrapping_add(0xa282_ead8);
        framed.extend((u32::try_from(chunk.len() + 4).unwrap() << 8 | 1).to_le_bytes());
        framed.extend(checksum.to_le_bytes());
        framed.extend(chunk);
    }
    framed
}

/// Restores stream S, reads from it and deletes it. Returns whether the backup was accepted.
fn restore(client: &mut Client, backup: &Value) -> bool {
    let response = client
        .js_when_available("STREAM.RESTORE.S", json!({"config": backup["stream"], "state": {}}));
    let Some(subject) = response["deliver_subject"].as_str() else { return false };
    // The response waits only a second for the interest in that subject.
    let chunk = archive(backup);
    let ack = poll(|| {
        Some(client.request_with_headers(subject, &[], &chunk))
            .filter(|reply| !reply.is_no_responders())
    });
    let is_restored = ack.expect("a responder").payload.is_empty()
        && client.request(subject, "").json().get("error").is_none();
    send(client, "DIRECT.GET.S", &json!({"seq": 1}));
    client.js_when_available("STREAM.DELETE.S", "");
    is_restored
}

#[test]
#[ignore = "slow"]
fn backups() {
    let template = json!({
        "stream": {
            "name": "S", "subjects": ["s.*"], "allow_direct": true,
            "sources": [{"name": "O", "filter_subject": "f"}],
        },
        "name": "C", "consumer": {"durable_name": "C", "deliver_subject": "d", "filter_subject": ""},
        "subject": "s.a", "headers": "",
    });
    check(|node, value| {
        let mut client = node.login("a", "p");
        assert!(restore(&mut client, &template));
        for backup in mutations(&template, value) {
            restore(&mut client, &backup);
        }
    });
}
