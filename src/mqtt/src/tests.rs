//! Sessions against scripted JetStream responses, without a shard.

mod losses;

use std::collections::VecDeque;
use std::time::Duration;

use data_encoding::BASE64;
use ringmesh_base::ids::{AccountId, ConnId, ShardId, ShardSet};
use ringmesh_base::secrets::Secrets;
use ringmesh_proto::mqtt::{AckKind, Connack, Packet, Publish, Qos, Step, next};
use ringmesh_ring::{Time, Token, WallTime};
use ringmesh_routing::router::{Delivered, InternalId};
use serde_json::{Value, json};

use crate::link::{MqttLink, Resumption};
use crate::session::REPEATS_MAX;
use crate::*;

/// CONNECT for the client id `dev`, with a persistent session and a keep-alive of 60 seconds.
const CONNECT: &[u8] = b"\x10\x0f\0\x04MQTT\x04\x00\0\x3c\0\x03dev";
/// CONNECT for `dev`, with a clean session and the QoS 2 will `bye` on the topic `w`.
const CONNECT_WITH_WILL: &[u8] = b"\x10\x17\0\x04MQTT\x04\x16\0\0\0\x03dev\0\x01w\0\x03bye";
const PINGREQ: &[u8] = b"\xc0\0";
const LOAD: &str = "STREAM.MSG.GET.$MQTT_sess";
const SAVE: &str = "$MQTT.sess.";
const FIND_STAGED: &str = "STREAM.MSG.GET.$MQTT_qos2in";
const PURGE_STAGED: &str = "STREAM.PURGE.$MQTT_qos2in";

fn packet(bytes: &[u8]) -> Packet<'_> {
    let Step::Packet(packet, _) = next(bytes, 1024) else { panic!("invalid packet") };
    packet
}

fn options() -> Options {
    Options {
        ack_wait: Duration::from_secs(30),
        max_ack_pending: 1024,
        api_timeout: Duration::from_secs(5),
        replicas: None,
        keeps_consumers_in_memory: false,
        consumer_inactive_threshold: Duration::ZERO,
        rejects_qos2: false,
        downgrades_qos2: false,
    }
}

fn error(code: u32) -> Value {
    json!({ "error": { "code": 400, "err_code": code, "description": "no" } })
}

fn stored_record(record: &Value) -> Value {
    json!({ "message": { "seq": 4, "data": BASE64.encode(record.to_string().as_bytes()) } })
}

fn conn(shard: u16, index: u32) -> ConnId {
    ConnId { shard: ShardId(shard), token: Token::new(index, 1) }
}

fn failed(why: &str) -> Action {
    Action::Close(Close::Failed(why.into()))
}

/// A session, and the part of a shard that it needs.
struct Rig {
    session: Session,
    now: Time,
    account: AccountId,
    has_peers: bool,
    options: Options,
    node: Node,
    link: Box<MqttLink>,
    secrets: Secrets,
    touched_shards: ShardSet,
    /// The bytes sent to the client.
    sent: Vec<u8>,
    /// The unanswered requests, with their reply subjects.
    requests: VecDeque<(Request<'static>, String)>,
    /// All other actions.
    actions: Vec<Action>,
}

impl Rig {
    fn new(connect: &[u8]) -> Self {
        let Packet::Connect(connect) = packet(connect) else { panic!("not a CONNECT") };
        let node = Node::new(3, "server");
        let mut secrets = Secrets::simulated(1);
        Self {
            session: Session::connect(&connect, &options(), &node, &mut secrets).unwrap(),
            now: Time::from_nanos(1_000_000_000),
            account: AccountId::GLOBAL,
            has_peers: true,
            options: options(),
            node,
            link: Box::default(),
            secrets,
            touched_shards: ShardSet::NONE,
            sent: Vec::new(),
            requests: VecDeque::new(),
            actions: Vec::new(),
        }
    }

    /// A session that waits for its record, in an account whose streams exist.
    fn loading(connect: &[u8], registry: &mut Registry) -> Self {
        let mut rig = Self::new(connect);
        rig.node.ready.push(rig.account);
        rig.authenticate(registry);
        rig
    }

    /// A new session after CONNACK.
    fn open(connect: &[u8], registry: &mut Registry) -> Self {
        let mut rig = Self::loading(connect, registry);
        rig.respond(LOAD, &error(10037));
        rig.respond(FIND_STAGED, &error(10037));
        rig.respond(SAVE, &json!({ "seq": 1 }));
        rig.sent.clear();
        rig.actions.clear();
        rig
    }

    fn call<T>(&mut self, call: impl FnOnce(&mut Session, &mut Env<'_>) -> T) -> T {
        let mut actions = Vec::new();
        let mut env = Env {
            now: self.now,
            wall: WallTime::from_unix_nanos(1_700_000_000_000_000_000),
            conn: conn(0, 7),
            account: self.account,
            domain: "",
            has_peers: self.has_peers,
            options: &self.options,
            node: &mut self.node,
            link: Some(&mut self.link),
            secrets: &mut self.secrets,
            touched_shards: &mut self.touched_shards,
            other_shards: ShardSet::NONE,
            actions: &mut actions,
        };
        let outcome = call(&mut self.session, &mut env);
        for action in actions {
            match action {
                Action::Send(packet) => self.sent.extend(packet),
                Action::Request { request, reply } => self.requests.push_back((request, reply)),
                other => self.actions.push(other),
            }
        }
        outcome
    }

    fn authenticate(&mut self, registry: &mut Registry) {
        self.call(|session, env| session.on_authenticated(env, registry, 1024));
    }

    /// Answers the oldest request, whose call or subject must start with `expected`.
    #[track_caller]
    fn respond(&mut self, expected: &str, body: &Value) {
        let (request, reply) = self.requests.pop_front().expect("a request is in flight");
        let name = request.name();
        assert!(name.starts_with(expected), "{name} instead of {expected}");
        self.respond_to(&reply, body);
    }

    fn respond_to(&mut self, reply: &str, body: &Value) {
        let response = self.response(reply, body);
        let Some(Recipient::Requester { conn: token, tag }) = Recipient::of(&response, &self.node)
        else {
            panic!("{reply} names no requester");
        };
        assert_eq!(token, conn(0, 7).token);
        self.call(|session, env| session.on_reply(env, tag, &Reply::of(&response)));
    }

    fn response(&self, subject: &str, body: &Value) -> Delivered {
        Delivered {
            subscription: InternalId::MqttResponses,
            account: self.account,
            subject: subject.as_bytes().into(),
            reply: None,
            header_len: 0,
            body: body.to_string().into_bytes().into(),
            requester: None,
            traced: None,
            principal: ringmesh_auth::permissions::Principal::Response,
        }
    }

    fn subscribe(&mut self, filter: &str, qos: Qos) {
        self.call(|session, env| {
            let mut change = Change::subscribe(9);
            session.subscribe(env, &mut change, &subject_filter(filter).unwrap(), qos);
            session.commit(env, change);
        });
    }

    /// Ends the current scan for retained messages.
    fn find_no_retained(&mut self) {
        self.call(|session, env| session.read_retained(env, false));
        self.respond("STREAM.MSG.GET.$MQTT_rmsgs", &error(10037));
    }

    fn acks(&mut self) -> Vec<(AckKind, u16)> {
        std::iter::from_fn(|| self.session.next_ack()).collect()
    }
}

#[test]
fn connect_creates_the_streams_and_saves_the_session_before_connack() {
    let mut rig = Rig::new(CONNECT);
    rig.authenticate(&mut Registry::default());
    for stream in ["sess", "msgs", "rmsgs", "qos2in", "out"] {
        rig.respond(&format!("STREAM.CREATE.$MQTT_{stream}"), &json!({}));
    }
    rig.respond(LOAD, &error(10037));
    rig.respond(FIND_STAGED, &json!({ "message": { "seq": 3 } }));
    rig.respond(PURGE_STAGED, &json!({}));
    assert!(rig.session.is_blocked() && rig.sent.is_empty());
    rig.respond(SAVE, &json!({ "seq": 1 }));
    assert_eq!(rig.sent, b"\x20\x02\0\0");
    assert!(!rig.session.is_blocked() && rig.requests.is_empty());
    let keep_alive =
        Action::SetTimer { at: rig.now + Duration::from_secs(90), timer: Timer::KeepAlive };
    let open = Action::Open { session_present: false, resumption: Some(Resumption::default()) };
    assert!(rig.actions.ends_with(&[open, keep_alive]));
}

#[test]
fn a_session_subscribes_resumes_and_ends_in_parts() {
    /// Answers and resumes a session until it is open. Returns its requests and restored filters.
    fn finish(rig: &mut Rig) -> (usize, usize) {
        let (mut requests, mut restored) = (0, 0);
        loop {
            let is_restored = |action: &&Action| matches!(action, Action::Reauthorize { .. });
            let part = rig.actions.iter().filter(is_restored).count();
            assert!(part.max(rig.requests.len()) <= PART_FILTERS);
            restored += part;
            let actions = std::mem::take(&mut rig.actions);
            if actions.contains(&Action::Yield) {
                rig.call(Session::on_turn);
            } else if actions.contains(&Action::ReadRetained) {
                rig.find_no_retained();
            } else if rig.session.is_blocked() {
                assert!(rig.sent.is_empty(), "the acknowledgement follows the last part");
                requests += usize::from(rig.requests[0].0.name().starts_with("CONSUMER."));
                rig.respond("", &json!({ "seq": 5 }));
            } else {
                return (requests, restored);
            }
        }
    }
    for count in [4, 400] {
        let names = || (0..count).map(|number| format!("t{number}"));
        let mut registry = Registry::default();
        let mut rig = Rig::open(CONNECT, &mut registry);
        rig.call(|session, env| {
            let mut change = Change::subscribe(9);
            names().for_each(|name| session.subscribe(env, &mut change, &name, Qos::AtLeastOnce));
            session.commit(env, change);
        });
        assert_eq!(finish(&mut rig), (count, 0));
        assert!(rig.sent.ends_with(&[&[0, 9][..], &vec![1; count]].concat()));

        let record = stored_record(&json!(rig.session.record));
        let [mut resumed, mut cleaned] = [CONNECT, CONNECT_WITH_WILL].map(|connect| {
            let mut rig = Rig::loading(connect, &mut Registry::default());
            rig.respond(LOAD, &record);
            rig
        });
        assert_eq!([finish(&mut resumed), finish(&mut cleaned)], [(count, count), (count, 0)]);
        resumed.sent.clear();
        resumed.call(|session, env| {
            names().for_each(|name| session.unsubscribe(env, &name));
            session.commit(env, Change::unsubscribe(10));
        });
        assert_eq!(finish(&mut resumed), (count, 0));

        rig.session.record.is_clean = true;
        let closed = rig.session.close(&mut registry, rig.account, conn(0, 7), Some(rig.link));
        let Disconnected { mut jobs, mut remains, .. } = closed.unwrap();
        assert!(jobs.len() <= PART_FILTERS);
        while remains.as_mut().is_some_and(|remains| remains.take_part(&mut jobs)) {}
        assert_eq!(jobs.len(), count + 1, "each consumer is deleted, and the record");
    }
}

#[test]
fn subscribing_again_right_after_connect_needs_no_write_and_no_consumer() {
    let mut first = Rig::open(CONNECT, &mut Registry::default());
    first.subscribe("a", Qos::AtLeastOnce);
    let record = stored_record(&json!(first.session.record));
    let (accepted, refused) = (json!({ "seq": 5 }), error(10026));
    for (seconds, creation, qos, requests) in [
        (0, &accepted, Qos::AtLeastOnce, 0),
        (60, &accepted, Qos::AtLeastOnce, 2),
        (0, &refused, Qos::AtLeastOnce, 2),
        (0, &accepted, Qos::AtMostOnce, 2),
    ] {
        let mut rig = Rig::loading(CONNECT, &mut Registry::default());
        rig.respond(LOAD, &record);
        rig.respond(SAVE, &accepted);
        rig.respond("CONSUMER.", creation);
        rig.now = rig.now + Duration::from_secs(seconds);
        rig.subscribe("a", qos);
        (0..requests).for_each(|_| rig.respond("", &accepted));
        rig.find_no_retained();
        assert!(rig.requests.is_empty() && rig.sent.ends_with(&[0, 9, qos.bits()]));
    }
}

#[test]
fn stored_record_decides_the_connack() {
    let persistent = json!({ "id": "dev", "subs": { "a": 0, "$MQTT.sess.>": 0 } });
    let cases: [(&[u8], Value, &[u8]); 4] = [
        (CONNECT, persistent.clone(), b"\x20\x02\x01\0"),
        (CONNECT_WITH_WILL, persistent, b"\x20\x02\0\0"),
        (CONNECT, json!({ "id": "dev", "clean": true }), b"\x20\x02\0\0"),
        (CONNECT, json!({ "id": "other" }), b"\x20\x02\0\x02"),
    ];
    for (connect, record, connack) in cases {
        let mut rig = Rig::loading(connect, &mut Registry::default());
        rig.respond(LOAD, &stored_record(&record));
        while !rig.requests.is_empty() {
            rig.respond("", &json!({ "seq": 5 }));
        }
        assert_eq!(rig.sent, connack, "{record}");
        rig.actions.retain(|action| matches!(action, Action::Reauthorize { .. }));
        let restored = (connack[2] == 1)
            .then(|| Action::Reauthorize { filter: "a".into(), qos: Qos::AtMostOnce });
        assert_eq!(rig.actions, Vec::from_iter(restored), "{record}");
    }
}

#[test]
fn connect_must_be_the_first_packet_and_only_that() {
    for (bytes, is_first, is_ok) in [
        (CONNECT, true, true),
        (CONNECT, false, false),
        (PINGREQ, true, false),
        (PINGREQ, false, true),
    ] {
        assert_eq!(check_packet(&packet(bytes), is_first).is_ok(), is_ok);
    }
}

#[test]
fn unacceptable_clients_are_closed_before_any_request() {
    let Packet::Connect(connect) = packet(CONNECT_WITH_WILL) else { panic!("not a CONNECT") };
    let mut rig = Rig::new(CONNECT);
    rig.options.rejects_qos2 = true;
    let rejection = Session::connect(&connect, &rig.options, &rig.node, &mut rig.secrets);
    assert_eq!(rejection.unwrap_err().connack, Some(Connack::Will));

    let no_jetstream = failed("unable to connect: JetStream not enabled for account (10039)");
    for (account, max_payload, close) in [
        (AccountId::SYSTEM, 3, no_jetstream),
        (AccountId::GLOBAL, 2, Action::Close(Close::OversizedWill)),
    ] {
        let mut rig = Rig::new(CONNECT_WITH_WILL);
        rig.account = account;
        rig.call(|session, env| {
            session.on_authenticated(env, &mut Registry::default(), max_payload)
        });
        assert_eq!(rig.actions, [close]);
        assert!(rig.requests.is_empty());
    }
}

#[test]
fn takeover_waits_for_the_previous_shard_and_a_second_one_is_refused() {
    let mut registry = Registry::default();
    let mut rig = Rig::new(CONNECT);
    registry.claim(rig.session.key(rig.account), conn(1, 2), rig.now);
    rig.authenticate(&mut registry);
    assert_eq!(rig.actions, [Action::Evict(conn(1, 2)), Action::Barrier(ShardSet::of(ShardId(1)))]);
    rig.respond_to("$MQTT.JSA.n.AN.0_7_1", &json!({}));
    assert!(rig.requests.is_empty(), "a response does not stand in for the barrier");
    rig.call(Session::on_barrier);
    assert_eq!(rig.requests.len(), 5);

    let third = Rig::loading(CONNECT, &mut registry);
    let due = third.now + Duration::from_secs(1);
    assert_eq!(third.actions, [Action::SetTimer { at: due, timer: Timer::Flapping }]);
    assert!(third.session.is_blocked());
}

#[test]
fn late_responses_to_an_attempt_with_more_replicas_are_ignored() {
    let mut rig = Rig::new(CONNECT);
    rig.authenticate(&mut Registry::default());
    for _ in 0..5 {
        rig.respond("STREAM.CREATE", &error(10005));
    }
    for _ in 0..5 {
        rig.respond("STREAM.CREATE", &error(10058));
    }
    rig.respond(LOAD, &error(1));
    assert_eq!(rig.actions.pop(), Some(failed("unable to connect: no (1)")));
    assert!(rig.node.ready.is_empty());
}

#[test]
fn conflicting_record_is_reloaded_three_times() {
    let mut rig = Rig::loading(CONNECT, &mut Registry::default());
    for _ in 0..4 {
        rig.respond(LOAD, &stored_record(&json!({ "id": "dev" })));
        rig.respond(SAVE, &error(10071));
    }
    assert_eq!(rig.actions.pop(), Some(failed("unable to connect: no (10071)")));
    assert!(rig.sent.is_empty() && rig.requests.is_empty());
}

#[test]
fn only_a_later_foreign_record_replaces_an_accepted_session() {
    for (is_open, seq, is_replaced) in [(true, 2, true), (true, 1, false), (false, 2, false)] {
        let start = if is_open { Rig::open } else { Rig::loading };
        let mut rig = start(CONNECT, &mut Registry::default());
        let reply = Reply::of(&rig.response("a", &json!({ "seq": seq })));
        rig.call(|session, env| session.on_foreign_record(env, &reply));
        assert_eq!(rig.actions.contains(&Action::Close(Close::Replaced)), is_replaced);
    }
}

#[test]
fn a_lone_server_tells_its_other_shards_only_of_new_sessions() {
    let (persistent, clean) = (json!({ "id": "dev" }), json!({ "id": "dev", "clean": true }));
    for (has_peers, record, expected) in [
        (true, &persistent, [true, true]),
        (false, &persistent, [false, false]),
        (false, &clean, [true, false]),
    ] {
        let mut rig = Rig::loading(CONNECT, &mut Registry::default());
        rig.has_peers = has_peers;
        rig.respond(LOAD, &stored_record(record));
        let mut announced = Vec::new();
        let mut finish = |rig: &mut Rig| {
            while let Some((request, reply)) = rig.requests.pop_front() {
                if request.name().starts_with(SAVE) {
                    announced.push(reply.contains(".SP."));
                }
                rig.respond_to(&reply, &json!({ "seq": 5 }));
            }
        };
        finish(&mut rig);
        rig.subscribe("a", Qos::AtMostOnce);
        finish(&mut rig);
        assert_eq!(announced, expected, "{has_peers}, {record}");
    }
}

#[test]
fn unanswered_request_times_out() {
    let mut rig = Rig::loading(CONNECT, &mut Registry::default());
    let due = rig.now + rig.options.api_timeout;
    rig.actions.clear();
    rig.call(Session::on_request_timer);
    rig.now = due;
    rig.call(Session::on_request_timer);
    let timeout = failed("unable to connect: timeout: JetStream does not answer");
    assert_eq!(rig.actions, [Action::SetTimer { at: due, timer: Timer::Request }, timeout]);
}

#[test]
fn later_responses_do_not_extend_the_deadline_of_a_request() {
    let mut rig = Rig::open(CONNECT, &mut Registry::default());
    let publish = Publish { qos: Qos::AtLeastOnce, id: 1, payload: b"x", ..Publish::default() };
    rig.call(|session, env| session.on_published(env, "a", &publish, None));
    for id in 2..7 {
        rig.now = rig.now + Duration::from_secs(1);
        let packet = Publish { id, ..publish };
        let replies = rig.call(|session, env| session.on_published(env, "a", &packet, None));
        rig.respond_to(&replies.store.unwrap(), &json!({ "seq": id }));
    }
    rig.call(Session::on_request_timer);
    assert_eq!(rig.actions.pop(), Some(failed("timeout: JetStream does not answer")));
    assert_eq!(rig.acks(), []);
}

#[test]
fn a_refused_consumer_fails_a_subscribe_but_no_later_connect() {
    let mut rig = Rig::open(CONNECT, &mut Registry::default());
    rig.subscribe("a", Qos::AtLeastOnce);
    let record = serde_json::to_value(&rig.session.record).unwrap();
    rig.respond(SAVE, &json!({ "seq": 2 }));
    rig.respond("CONSUMER.DURABLE.CREATE", &error(10026));
    assert_eq!(rig.actions.pop(), Some(failed("no (10026)")));

    let unavailable = json!({ "error": { "code": 503, "err_code": 10008 } });
    for (response, is_accepted) in [(error(10026), true), (unavailable, false)] {
        let mut rig = Rig::loading(CONNECT, &mut Registry::default());
        rig.respond(LOAD, &stored_record(&record));
        rig.respond(SAVE, &json!({ "seq": 5 }));
        rig.respond("CONSUMER.DURABLE.CREATE", &response);
        assert_eq!(rig.sent == b"\x20\x02\x01\0", is_accepted);
    }
}

#[test]
fn suback_waits_for_consumers_the_record_and_other_shards() {
    let mut rig = Rig::open(CONNECT, &mut Registry::default());
    rig.subscribe("a/#", Qos::ExactlyOnce);
    rig.touched_shards = ShardSet::of(ShardId(1));
    assert_eq!(rig.requests.len(), 1, "the record names a consumer before it exists");
    rig.respond(SAVE, &json!({ "seq": 2 }));
    rig.call(Session::on_barrier);
    for stream in ["msgs", "msgs", "out"] {
        rig.respond(&format!("CONSUMER.DURABLE.CREATE.$MQTT_{stream}"), &json!({}));
    }
    assert!(rig.session.is_blocked() && rig.sent.is_empty());
    rig.call(Session::on_barrier);
    for _ in ["a.>", "a"] {
        assert!(rig.session.is_blocked() && rig.sent.is_empty());
        rig.find_no_retained();
    }
    assert_eq!(rig.sent, b"\x90\x03\0\x09\x02");

    rig.actions.clear();
    rig.call(|session, env| {
        session.unsubscribe(env, "a/#");
        session.commit(env, Change::unsubscribe(10));
    });
    assert!(matches!(rig.actions[..], [Action::Unsubscribe(_), _, _, Action::Unsubscribe(_)]));
    rig.respond(SAVE, &json!({ "seq": 3 }));
    rig.respond("CONSUMER.DELETE", &json!({}));
    rig.respond("CONSUMER.DELETE", &error(10014));
    assert!(rig.sent.ends_with(b"\xb0\x02\0\x0a"));
}

#[test]
fn pubacks_keep_the_order_of_the_publishes() {
    let mut rig = Rig::open(CONNECT, &mut Registry::default());
    let plain = Publish { qos: Qos::AtLeastOnce, id: 2, payload: b"x", ..Publish::default() };
    let retained = Publish { id: 1, is_retained: true, ..plain };
    let first = rig.call(|session, env| session.on_published(env, "a", &retained, None));
    let second = rig.call(|session, env| session.on_published(env, "a", &plain, None));
    rig.session.on_denied(&Publish { id: 3, ..plain });
    for reply in [&second.store, &first.store, &first.store] {
        rig.respond_to(reply.as_ref().unwrap(), &json!({ "seq": 1 }));
        assert_eq!(rig.acks(), []);
    }
    rig.respond_to(&first.retain.unwrap(), &json!({ "seq": 1 }));
    assert_eq!(rig.acks(), [1, 2, 3].map(|id| (AckKind::Acknowledged, id)));
}

#[test]
fn qos_2_message_is_staged_once_and_completed_after_it_is_unstaged() {
    let mut rig = Rig::open(CONNECT, &mut Registry::default());
    let publish = Publish { qos: Qos::ExactlyOnce, id: 1, payload: b"x", ..Publish::default() };
    let stage = rig.call(|session, env| session.stage(env, "a", &publish)).unwrap();
    assert!(rig.call(|session, env| session.stage(env, "a", &publish)).is_none());
    assert_eq!(rig.acks(), []);
    rig.respond_to(&stage.reply, &json!({ "seq": 8 }));
    assert_eq!(rig.acks(), [(AckKind::Received, 1); 2]);

    let Request::Store { headers, .. } = stage.request else { panic!("not stored") };
    let mut block = Vec::new();
    write_message(&mut block, &headers, b"");
    let message = json!({ "seq": 8, "hdrs": BASE64.encode(&block), "data": BASE64.encode(b"x") });
    rig.call(|session, env| session.on_pubrel(env, 1));
    rig.respond("STREAM.MSG.GET.$MQTT_qos2in", &json!({ "message": message }));
    let Some(Action::Publish(released)) = rig.actions.pop() else { panic!("not released") };
    assert_eq!((&*released.subject, released.packet()), ("a", publish));
    let replies =
        rig.call(|session, env| session.on_published(env, "a", &publish, Some(&released)));
    rig.respond_to(&replies.store.unwrap(), &json!({ "seq": 1 }));
    assert!(rig.sent.is_empty());
    rig.respond(PURGE_STAGED, &json!({}));
    assert_eq!(rig.sent, b"\x70\x02\0\x01");
}

#[test]
fn qos_2_message_is_unstaged_if_it_is_stored_after_its_publisher_has_left() {
    let stored = json!({ "seq": 1 });
    for (retained, is_unstaged) in [(stored.clone(), true), (error(10047), false)] {
        let mut rig = Rig::open(CONNECT, &mut Registry::default());
        rig.call(|session, env| session.on_pubrel(env, 1));
        rig.respond(FIND_STAGED, &json!({ "message": { "seq": 8, "data": "eA==" } }));
        let Some(Action::Publish(released)) = rig.actions.pop() else { panic!("not released") };
        let publish = Publish { is_retained: true, ..released.packet() };
        let replies =
            rig.call(|session, env| session.on_published(env, "a", &publish, Some(&released)));
        rig.session.leave_releases(&mut rig.node, rig.account, conn(0, 7).token);
        for (reply, body) in [(replies.retain, &retained), (replies.store, &stored)] {
            assert_eq!(rig.node.next_deadline(), None);
            let response = rig.response(&reply.unwrap(), body);
            let Some(Recipient::Requester { conn: token, tag }) =
                Recipient::of(&response, &rig.node)
            else {
                panic!("no requester");
            };
            rig.node.on_late_reply(rig.now, rig.account, (token, tag), &Reply::of(&response));
        }
        let attempt = rig.node.poll_jobs(rig.now, Duration::from_secs(5));
        let purge = Request::purge("$MQTT_qos2in", "$MQTT.qos2.in.dev.1", 8);
        let is_purge = matches!(attempt, Some(Attempt::Send { request, .. }) if *request == purge);
        assert_eq!(is_purge, is_unstaged);
    }
}

#[test]
fn qos_2_messages_are_published_in_order_if_their_loads_are_answered_in_reverse() {
    let mut rig = Rig::open(CONNECT, &mut Registry::default());
    for id in 1..=3 {
        rig.call(|session, env| session.on_pubrel(env, id));
    }
    while let Some((_, reply)) = rig.requests.pop_back() {
        rig.respond_to(&reply, &json!({ "message": { "seq": 8 } }));
    }
    let id_of = |action: &Action| match action {
        Action::Publish(released) => Some(released.packet().id),
        _ => None,
    };
    assert_eq!(rig.actions.iter().filter_map(id_of).collect::<Vec<_>>(), [1, 2, 3]);
}

#[test]
fn pubrel_waits_for_an_unavailable_stream_but_not_for_a_lost_message() {
    const FIND: &str = "STREAM.MSG.GET.$MQTT_msgs";
    let mut rig = Rig::open(CONNECT, &mut Registry::default());
    rig.subscribe("a", Qos::ExactlyOnce);
    while let Some((_, reply)) = rig.requests.pop_front() {
        rig.respond_to(&reply, &json!({ "seq": 2 }));
    }
    let consumer = &rig.session.record.consumers.values().next().unwrap().durable_name;
    let ack = format!("$JS.ACK.$MQTT_msgs.{consumer}.1.7.1.0.0");
    let (id, _) = rig.link.number(Some(ack.as_bytes()), Qos::ExactlyOnce).unwrap();
    rig.call(|session, env| session.on_pubrec(env, id));
    rig.respond("$MQTT.out.pubrel", &json!({ "seq": 1 }));
    rig.sent.clear();

    let await_find = |rig: &mut Rig| {
        for _ in 0..=REPEATS_MAX + 1 {
            rig.requests.clear();
            rig.now = rig.now + rig.options.api_timeout;
            rig.call(Session::on_request_timer);
            if rig.requests.front().is_some_and(|(request, _)| request.name().starts_with(FIND)) {
                break;
            }
        }
        assert_eq!(rig.sent, b"");
    };
    // The first lookup gets no response.
    await_find(&mut rig);
    for (response, sent) in [
        (error(10118), &b""[..]),
        (json!({ "message": { "seq": 7 } }), b""),
        (error(10037), b"\x62\x02\x00\x01"),
    ] {
        await_find(&mut rig);
        rig.respond(FIND, &response);
        assert_eq!(rig.sent, sent);
    }
}

#[test]
fn retained_scan_skips_reserved_topics_and_waits_for_a_slow_client() {
    let mut rig = Rig::open(CONNECT_WITH_WILL, &mut Registry::default());
    rig.subscribe("#", Qos::AtMostOnce);
    assert_eq!(rig.actions.pop(), Some(Action::ReadRetained));
    rig.call(|session, env| session.read_retained(env, true));
    assert!(matches!(rig.actions.pop(), Some(Action::SetTimer { timer: Timer::Retained, .. })));
    for (subject, is_delivered) in [("$a", false), ("b", true)] {
        rig.actions.clear();
        rig.call(|session, env| session.read_retained(env, false));
        let subject = format!("$MQTT.rmsgs.{subject}");
        let headers = BASE64.encode(b"NATS/1.0\r\nNmqtt-RFlags:1\r\n\r\n");
        let message = json!({ "subject": subject, "hdrs": headers, "data": "eA==" });
        rig.respond("STREAM.MSG.GET.$MQTT_rmsgs", &json!({ "message": message }));
        assert_eq!(matches!(rig.actions[0], Action::Deliver(_)), is_delivered);
    }
}

#[test]
fn suback_waits_only_briefly_for_retained_messages() {
    let mut rig = Rig::open(CONNECT_WITH_WILL, &mut Registry::default());
    rig.subscribe("a", Qos::AtMostOnce);
    for (millis, is_sent) in [(0, false), (249, false), (1, true)] {
        rig.now = rig.now + Duration::from_millis(millis);
        rig.call(|session, env| session.read_retained(env, false));
        assert_eq!((!rig.sent.is_empty(), rig.session.is_blocked()), (is_sent, !is_sent));
    }
    assert_eq!(rig.requests.len(), 1);
}

#[test]
fn retained_scan_waits_for_packet_ids() {
    let mut rig = Rig::open(CONNECT_WITH_WILL, &mut Registry::default());
    rig.subscribe("+", Qos::AtLeastOnce);
    rig.respond(SAVE, &json!({ "seq": 2 }));
    rig.respond("CONSUMER.", &json!({}));
    let ids: Vec<_> =
        (0..65_000).map(|_| rig.link.number(None, Qos::AtLeastOnce).unwrap().0).collect();
    rig.call(|session, env| session.read_retained(env, false));
    assert!(rig.requests.is_empty());
    assert!(matches!(rig.actions.pop(), Some(Action::SetTimer { timer: Timer::Retained, .. })));
    for id in ids {
        rig.link.on_puback(id);
    }
    rig.call(|session, env| session.read_retained(env, false));
    rig.respond("STREAM.MSG.GET.$MQTT_rmsgs", &error(10037));
}

#[test]
fn a_retained_message_of_nats_server_2_10_is_decoded() {
    let encode = |text: &str| BASE64.encode(text.as_bytes());
    let sourced = "NATS/1.0\r\nNats-Stream-Source: S 1 > >\r\n\r\n";
    for (headers, record, expected) in [
        ("", r#"{"origin":"n","topic":"a","msg":"b24=","flags":3}"#, Some(Qos::AtLeastOnce)),
        (sourced, r#"{"msg":"b24=","flags":1}"#, Some(Qos::AtMostOnce)),
        ("", r#"{"origin":"n","topic":"a","flags":1}"#, None),
        ("", "on", None),
    ] {
        let mut rig = Rig::open(CONNECT_WITH_WILL, &mut Registry::default());
        rig.subscribe("a", Qos::AtLeastOnce);
        rig.respond(SAVE, &json!({ "seq": 2 }));
        rig.respond("CONSUMER.", &json!({}));
        rig.actions.clear();
        rig.call(|session, env| session.read_retained(env, false));
        let message =
            json!({ "subject": "$MQTT.rmsgs.a", "hdrs": encode(headers), "data": encode(record) });
        rig.respond("STREAM.MSG.GET.$MQTT_rmsgs", &json!({ "message": message }));
        let found = match rig.actions.first() {
            Some(Action::Deliver(retained)) => Some((&retained.payload[..], retained.qos)),
            _ => None,
        };
        assert_eq!(found, expected.map(|qos| (&b"on"[..], qos)), "{record}");
    }
}

#[test]
fn close_returns_deliveries_and_deletes_only_a_clean_session_that_is_still_held() {
    let mut registry = Registry::default();
    let mut rig = Rig::open(CONNECT_WITH_WILL, &mut registry);
    let takeover = Reply::of(&rig.response("a", &json!({ "seq": 2 })));
    rig.call(|session, env| session.on_foreign_record(env, &takeover));
    let closed = rig.session.close(&mut registry, rig.account, conn(0, 7), Some(rig.link));
    assert_eq!(closed.unwrap().jobs, [], "the successor on another server cleans up");

    for (connect, closing, jobs, keeps_ids) in [
        (CONNECT, conn(0, 7), 0, true),
        (CONNECT_WITH_WILL, conn(0, 7), 1, false),
        (CONNECT_WITH_WILL, conn(0, 6), 0, false),
    ] {
        let mut registry = Registry::default();
        let rig = Rig::open(connect, &mut registry);
        let key = rig.session.key(rig.account);
        let mut link = Box::<MqttLink>::default();
        link.number(Some(b"$JS.ACK.$MQTT_msgs.c.1.1.1.1.0"), Qos::AtLeastOnce);
        link.number(Some(b"$JS.ACK.ORDERS.c.1.1.1.1.0"), Qos::AtLeastOnce);
        let closed = rig.session.close(&mut registry, rig.account, closing, Some(link)).unwrap();
        assert!(matches!(closed.naks[..], [Request::Ack { body: b"-NAK\r\n", .. }]));
        assert_eq!(closed.jobs.len(), jobs);
        assert_eq!(closed.will.is_some(), connect == CONNECT_WITH_WILL);
        assert_eq!(registry.take_ids(&key).is_some(), keeps_ids);
    }
}
