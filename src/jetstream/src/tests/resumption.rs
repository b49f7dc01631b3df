//! Mirrors, sources and ordered consumers continue after their last message, and must miss none.

use super::*;

#[test]
fn a_consumer_that_its_client_resumes_passes_a_message_only_once_its_removal_has_committed() {
    let ordered = json!({"mem_storage": true, "num_replicas": 1, "ack_policy": "none"});
    let direct = json!({"direct": true, "ack_policy": "none"});
    for mut config in [ordered, direct] {
        for is_purge in [false, true] {
            let mut server = Server::replicated();
            server.publish(["s.a"; 2]);
            config["name"] = json!("C");
            config["deliver_subject"] = json!("to");
            server.call("CONSUMER.CREATE.S.C", &json!({"stream_name": "S", "config": config}));
            // The followers confirm the leader, but have not persisted the removal.
            server.process.is_cut_off = true;
            if is_purge {
                server.request("STREAM.PURGE.S", &json!({"seq": 2}));
            } else {
                server.request("STREAM.MSG.DELETE.S", &json!({"seq": 1, "no_erase": true}));
            }
            server.process.bus.add_interest("to");
            server.run();
            server.process.is_cut_off = false;
            server.process.confirm_barriers();
            assert_eq!(server.take_deliveries("to"), [], "{config}");
            server.run_until_idle();
            assert_eq!(server.take_deliveries("to"), [(2, 1)], "{config}");
        }
    }
}

#[test]
fn an_ordered_consumer_does_not_pass_a_removal_that_a_power_loss_undoes() {
    let mut server = Server::new(&json!({}));
    server.publish(["s.a"; 2]);
    let config = json!({"name": "C", "mem_storage": true, "num_replicas": 1, "ack_policy": "none"});
    server.call("CONSUMER.CREATE.S.C", &json!({"stream_name": "S", "config": config}));
    server.request("STREAM.MSG.DELETE.S", &json!({"seq": 1, "no_erase": true}));
    server.request("CONSUMER.MSG.NEXT.S.C", &json!(1));
    assert_eq!(server.take_deliveries("in.pull."), []);
    assert_eq!(server.restart().seqs(), [1, 2]);
}

/// Plays an origin `O` that keeps its identity when it restarts empty, as one on nats-server does.
struct Origin {
    deliver: String,
    consumer_seq: u64,
}

impl Origin {
    /// Accepts the latest request with a consumer that starts after `start`. Also returns the
    /// requested configuration.
    fn accept(server: &mut Server, start: u64) -> (Self, Value) {
        server.run();
        let request = server.take_sent("$JS.API.CONSUMER.CREATE.O").pop().expect("a request");
        let (_, body) = request.body.split_once("\r\n\r\n").unwrap();
        let config = serde_json::from_str::<Value>(body).unwrap()["config"].take();
        let response = json!({"name": "C", "config": config, "delivered": {"stream_seq": start}});
        let identity = "NATS/1.0\r\nNats-Stream-Identity: same\r\n\r\n";
        server.process.send_with(request.reply.as_bytes(), identity, &response.to_string());
        let deliver = config["deliver_subject"].as_str().unwrap().to_owned();
        (Self { deliver, consumer_seq: 0 }, config)
    }

    /// Delivers messages by sequence and timestamp. The payload of each is its timestamp.
    fn deliver(&mut self, server: &mut Server, messages: &[(u64, u64)]) {
        for (seq, time) in messages {
            self.consumer_seq += 1;
            let reply = format!("$JS.ACK.O.C.1.{seq}.{}.{time}.0@o", self.consumer_seq);
            server.process.send_with_reply(self.deliver.as_bytes(), &reply, "", &time.to_string());
        }
        server.run_until_idle();
    }
}

fn payloads(server: &Server) -> Vec<u64> {
    let payload = |seq| server.process.payload(0, seq).lines().last().unwrap().parse().unwrap();
    server.seqs().into_iter().map(payload).collect()
}

/// A source that has copied three messages, the last with a clock that was stepped back, and has
/// restarted.
fn resuming_source() -> Server {
    let mut server = Server::new(&json!({"sources": [{"name": "O"}]}));
    let (mut origin, _) = Origin::accept(&mut server, 0);
    origin.deliver(&mut server, &[(1, 10), (2, 30), (3, 20)]);
    server.restart()
}

#[test]
fn a_source_copies_the_sequences_that_its_origin_has_reused() {
    let mut server = resuming_source();
    let (mut origin, config) = Origin::accept(&mut server, 0);
    assert_eq!(config["opt_start_time"], "1970-01-01T00:00:00.00000003Z");
    // The clock of the new history steps back too.
    origin.deliver(&mut server, &[(1, 40), (2, 35), (3, 50), (4, 60)]);
    assert_eq!(payloads(&server), [10, 30, 20, 40, 35, 50, 60]);
}

#[test]
fn a_source_that_resumes_by_time_repeats_nothing() {
    let mut server = resuming_source();
    let (mut origin, _) = Origin::accept(&mut server, 1);
    origin.deliver(&mut server, &[(2, 30), (3, 20), (4, 25)]);
    assert_eq!(payloads(&server), [10, 30, 20, 25]);
}

#[test]
fn a_source_resumes_by_sequence_if_its_start_time_has_passed_new_messages() {
    let mut server = resuming_source();
    Origin::accept(&mut server, 4);
    let (mut origin, config) = Origin::accept(&mut server, 3);
    assert_eq!(config["opt_start_seq"], 4);
    origin.deliver(&mut server, &[(4, 25), (5, 40)]);
    assert_eq!(payloads(&server), [10, 30, 20, 25, 40]);
}

#[test]
fn a_mirror_stops_at_a_reused_sequence_of_the_same_identity() {
    let sim = SimWorld::with(SimOptions::default());
    let mut server = Server { process: Process::start(&sim), sim };
    server.call("STREAM.CREATE.M", &json!({"name": "M", "mirror": {"name": "O"}}));
    let (mut origin, _) = Origin::accept(&mut server, 0);
    origin.deliver(&mut server, &[(1, 10), (2, 20)]);
    let mut server = server.restart();
    let (mut origin, _) = Origin::accept(&mut server, 0);
    origin.deliver(&mut server, &[(1, 30), (2, 40), (3, 50)]);
    assert_eq!(payloads(&server), [10, 20]);
    assert_eq!(server.call("STREAM.INFO.M", &Value::Null)["mirror"]["error"]["err_code"], 10029);
}

#[test]
fn a_source_reports_that_its_flow_control_does_not_arrive() {
    let mut server = Server::new(&json!({"sources": [{"name": "O"}]}));
    let (mut origin, _) = Origin::accept(&mut server, 0);
    let error = |server: &mut Server| {
        server.call("STREAM.INFO.S", &Value::Null)["sources"][0]["error"]["err_code"].as_u64()
    };
    let heartbeat = "NATS/1.0 100 Idle Heartbeat\r\nNats-Consumer-Stalled: $JS.FC.O.C.x\r\n\r\n";
    for _ in 0..4 {
        assert_eq!(error(&mut server), None);
        server.process.send_with_reply(origin.deliver.as_bytes(), "", heartbeat, "");
    }
    assert_eq!(error(&mut server), Some(10228));
    origin.deliver(&mut server, &[(1, 10)]);
    assert_eq!(error(&mut server), None);
}
