//! Whole exchanges against a model of JetStream that loses each request and response in turn.

use std::collections::{BTreeMap, BTreeSet};

use ringmesh_base::subject;
use ringmesh_proto::mqtt::PublishHead;
use ringmesh_proto::mqtt::record::Record;

use super::*;
use crate::delivery::{ACK_HEADER, RELEASE_HEADER};
use crate::link::OnRelease;
use crate::request::{EXPECTED_SEQUENCE, consumers_of};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    LoseRequest,
    LoseResponse,
    /// The request has no effect, and gets error 10008.
    Unavailable,
    /// The client's server dies just before, or just after, the request takes effect.
    CrashBefore,
    CrashAfter,
}

struct Message {
    subject: String,
    headers: Vec<Header<'static>>,
    payload: Vec<u8>,
    time: &'static str,
}

impl Message {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| *key == name).map(|(_, value)| &**value)
    }
}

/// The MQTT streams, which share one sequence here.
struct JetStream {
    messages: BTreeMap<u64, Message>,
    last_seq: u64,
    /// The timestamp of new messages.
    time: &'static str,
    /// The filter and the unacknowledged messages of each consumer.
    consumers: BTreeMap<String, (String, BTreeSet<u64>)>,
    /// The number of the request that meets a fault.
    fault: (usize, Fault),
    requests: usize,
}

impl JetStream {
    fn new(fault: (usize, Fault)) -> Self {
        Self {
            messages: BTreeMap::new(),
            last_seq: 100,
            time: "2020-01-01T00:00:00Z",
            consumers: BTreeMap::new(),
            fault,
            requests: 0,
        }
    }

    /// Returns the response, and whether the requester has crashed.
    fn receive(&mut self, request: Request<'static>) -> (Option<Value>, bool) {
        self.requests += 1;
        let (faulty_request, fault) = self.fault;
        match (self.requests == faulty_request).then_some(fault) {
            None => (Some(self.apply(request)), false),
            Some(Fault::Unavailable) => {
                (Some(json!({ "error": { "code": 503, "err_code": 10008 } })), false)
            }
            Some(fault @ (Fault::LoseRequest | Fault::CrashBefore)) => {
                (None, fault == Fault::CrashBefore)
            }
            Some(fault @ (Fault::LoseResponse | Fault::CrashAfter)) => {
                self.apply(request);
                (None, fault == Fault::CrashAfter)
            }
        }
    }

    fn matching(&self, filter: &str) -> Vec<u64> {
        let matches =
            |message: &Message| subject::matches(filter.as_bytes(), message.subject.as_bytes());
        self.messages.iter().filter(|(_, message)| matches(message)).map(|(seq, _)| *seq).collect()
    }

    fn payloads(&self, filter: &str) -> Vec<&[u8]> {
        self.matching(filter).iter().map(|seq| &*self.messages[seq].payload).collect()
    }

    fn apply(&mut self, request: Request<'static>) -> Value {
        match request {
            Request::Api { call, body, .. } => {
                self.call(&call, &serde_json::from_str(&body).unwrap_or_default())
            }
            Request::Store { subject, headers, payload } => {
                self.store(Message { subject, headers, payload: payload.into(), time: self.time })
            }
            Request::Ack { subject, .. } => {
                let tokens: Vec<_> = std::str::from_utf8(&subject).unwrap().split('.').collect();
                let (_, unacknowledged) = self.consumers.get_mut(tokens[3]).unwrap();
                unacknowledged.remove(&tokens[5].parse().unwrap());
                json!({})
            }
        }
    }

    fn store(&mut self, message: Message) -> Value {
        let last = self.matching(&message.subject).pop().unwrap_or(0);
        let id = message.header("Nats-Msg-Id");
        if message.header(EXPECTED_SEQUENCE).is_some_and(|seq| seq != last.to_string()) {
            return error(10071);
        } else if last > 0 && message.subject.starts_with("$MQTT.qos2.") {
            let description = "maximum messages per subject exceeded";
            return json!({ "error": { "code": 503, "description": description } });
        } else if id.is_some() && self.messages.values().any(|old| old.header("Nats-Msg-Id") == id)
        {
            return json!({ "seq": last });
        } else if message.subject.starts_with(SAVE) || message.subject.starts_with("$MQTT.rmsgs.") {
            self.messages.remove(&last);
        }
        self.last_seq += 1;
        for (filter, unacknowledged) in self.consumers.values_mut() {
            unacknowledged.extend((*filter == message.subject).then_some(self.last_seq));
        }
        self.messages.insert(self.last_seq, message);
        json!({ "seq": self.last_seq })
    }

    fn call(&mut self, call: &str, body: &Value) -> Value {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let seq = body["seq"].as_u64().unwrap_or(0);
        match call.split('.').collect::<Vec<_>>()[..] {
            ["STREAM", "CREATE", _] => {}
            ["STREAM", "MSG", "GET", _] => {
                let mut next = self.matching(&text(&body["next_by_subj"])).into_iter();
                let last = self.matching(&text(&body["last_by_subj"])).pop();
                let Some(seq) = last.or_else(|| next.find(|next| *next >= seq)) else {
                    return error(10037);
                };
                let Message { subject, headers, payload, time } = &self.messages[&seq];
                let mut block = Vec::new();
                write_message(&mut block, headers, b"");
                return json!({ "message": {
                    "subject": subject, "seq": seq, "time": time,
                    "hdrs": BASE64.encode(&block), "data": BASE64.encode(payload),
                } });
            }
            ["STREAM", "MSG", "DELETE", _] => drop(self.messages.remove(&seq)),
            ["STREAM", "PURGE", _] => {
                let purged = self.matching(&text(&body["filter"]));
                self.messages.retain(|at, _| !purged.contains(at) || (seq > 0 && *at >= seq));
            }
            ["CONSUMER", "DURABLE", "CREATE", _, name] => {
                let filter = text(&body["config"]["filter_subject"]);
                let (_, seqs) =
                    self.consumers.entry(name.into()).or_insert((filter, BTreeSet::new()));
                let floor = seqs.first().map_or(self.last_seq, |first| first - 1);
                let floor = json!({ "consumer_seq": 1, "stream_seq": floor });
                return json!({
                    "name": name, "ts": self.time, "delivered": floor, "ack_floor": floor,
                    "num_pending": seqs.len(),
                });
            }
            ["CONSUMER", "DELETE", _, name] if self.consumers.remove(name).is_some() => {}
            ["CONSUMER", "DELETE", ..] => return error(10014),
            _ => panic!("unexpected call {call}"),
        }
        json!({})
    }

    /// Runs a node's jobs until none is left.
    fn run_jobs(&mut self, rig: &mut Rig) {
        while let Some(due) = rig.node.next_deadline() {
            rig.now = due;
            let attempt = rig.node.poll_jobs(due, rig.options.api_timeout);
            let Some(Attempt::Send { request, reply: Some(reply), .. }) = attempt else {
                panic!("{attempt:?}");
            };
            let (Some(body), _) = self.receive(Request::clone(&request)) else { continue };
            let response = rig.response(&reply, &body);
            let Some(Recipient::Job(tag)) = Recipient::of(&response, &rig.node) else {
                panic!("{reply} names no job");
            };
            rig.node.on_job_reply(due, rig.account, tag, &Reply::of(&response));
        }
    }
}

/// A client that follows the standard. Each of its connections is to a new server.
struct Client {
    jetstream: JetStream,
    rig: Rig,
    is_connected: bool,
    /// The consumers and sequences of the deliveries to this connection.
    delivered: BTreeSet<(String, u64)>,
    /// The packet ids of QoS 2 messages that have had no PUBREL.
    unreleased: BTreeSet<u16>,
    /// What the application has received.
    received: Vec<Vec<u8>>,
    /// The first bytes of the acknowledgements for the packet in progress.
    acks: Vec<u8>,
}

impl Client {
    fn new(fault: (usize, Fault)) -> Self {
        Self {
            jetstream: JetStream::new(fault),
            rig: Rig::new(CONNECT),
            is_connected: false,
            delivered: BTreeSet::new(),
            unreleased: BTreeSet::new(),
            received: Vec::new(),
            acks: Vec::new(),
        }
    }

    fn connect(&mut self, packet: &[u8]) {
        while !self.is_connected {
            self.rig = Rig::new(packet);
            self.rig.secrets = Secrets::simulated(self.jetstream.requests as u64);
            self.rig.authenticate(&mut Registry::default());
            self.delivered.clear();
            self.is_connected = true;
            self.run();
        }
    }

    /// Sends a packet on one connection after another, until it is acknowledged.
    fn exchange(&mut self, ack: u8, send: impl Fn(&mut Rig)) {
        self.acks.clear();
        while !self.acks.contains(&ack) {
            self.connect(CONNECT);
            send(&mut self.rig);
            self.run();
            assert!(self.acks.contains(&ack) || !self.is_connected, "no acknowledgement {ack:#x}");
        }
    }

    fn publish(&mut self, payload: &[u8]) {
        let packet = Publish { qos: Qos::ExactlyOnce, id: 1, payload, ..Publish::default() };
        self.exchange(0x50, |rig| {
            let stage = rig.call(|session, env| session.stage(env, "a", &packet)).unwrap();
            rig.requests.push_back((stage.request.into_owned(), stage.reply));
        });
        self.exchange(0x70, |rig| rig.call(|session, env| session.on_pubrel(env, 1)));
    }

    /// Runs until the connection has closed, or nothing is left to do.
    fn run(&mut self) {
        while self.is_connected {
            self.acks.extend(self.rig.acks().iter().map(|_| 0x50));
            if !self.rig.actions.is_empty() {
                let action = self.rig.actions.remove(0);
                self.apply(action);
            } else if !self.rig.sent.is_empty() {
                self.read_packet();
            } else if let Some((request, reply)) = self.rig.requests.pop_front() {
                let (response, has_crashed) = self.jetstream.receive(request);
                self.is_connected = !has_crashed;
                response.inspect(|body| self.rig.respond_to(&reply, body));
            } else if self.deliver() {
            } else if self.rig.session.requests.len() > 0 {
                self.rig.now = self.rig.now + self.rig.options.api_timeout;
                self.rig.call(Session::on_request_timer);
            } else {
                return;
            }
        }
    }

    fn read_packet(&mut self) {
        let packet: Vec<u8> = self.rig.sent.drain(..2 + usize::from(self.rig.sent[1])).collect();
        self.acks.push(packet[0]);
        if let [0x34 | 0x3c, _, 0, 1, _, high, low, ref payload @ ..] = packet[..] {
            let id = u16::from_be_bytes([high, low]);
            if self.unreleased.insert(id) {
                self.received.push(payload.to_vec());
            }
            self.rig.call(|session, env| session.on_pubrec(env, id));
        } else if packet[0] == 0x62 {
            let id = u16::from_be_bytes([packet[2], packet[3]]);
            self.unreleased.remove(&id);
            if let Some(ack) = self.rig.link.on_pubcomp(id) {
                self.jetstream.apply(Request::ack(self.rig.account, ack).unwrap());
            }
            self.rig.call(Session::save_ids);
        }
    }

    /// Sends a message with QoS 2, as the shard does.
    fn send(&mut self, ack: &[u8], payload: &[u8]) {
        let qos = Qos::ExactlyOnce;
        let Some((id, is_duplicate)) = self.rig.link.number(Some(ack), qos) else { return };
        let size = payload.len();
        let head = PublishHead { topic: b"a", qos, is_retained: false, is_duplicate, id, size };
        if self.rig.link.hold(&head, payload) {
            self.rig.call(Session::save_ids);
        } else {
            head.encode(&mut self.rig.sent);
            self.rig.sent.extend(payload);
        }
    }

    fn apply(&mut self, action: Action) {
        match action {
            Action::Close(_) => self.is_connected = false,
            Action::ReadRetained => self.rig.call(|session, env| session.read_retained(env, false)),
            Action::Open { resumption: Some(resumption), .. } => self.rig.link.resume(resumption),
            Action::Deliver(Retained { qos: Qos::ExactlyOnce, payload, .. }) => {
                self.send(b"", &payload)
            }
            Action::Deliver(retained) => self.received.push(retained.payload),
            Action::Publish(released) => {
                let packet = released.packet();
                let replies = self
                    .rig
                    .call(|session, env| session.on_published(env, "a", &packet, Some(&released)));
                let request = Request::store("a", &packet, Some(&released.message_id)).unwrap();
                self.rig.requests.push_back((request.into_owned(), replies.store.unwrap()));
            }
            _ => {}
        }
    }

    /// Makes a delivery, if there is one. PUBRELs go first, which is the order that risks
    /// duplicates.
    fn deliver(&mut self) -> bool {
        let consumers = self.jetstream.consumers.iter();
        let mut all =
            consumers.flat_map(|(name, (_, seqs))| seqs.iter().map(move |seq| (name, *seq)));
        let is_open = self.rig.session.is_accepted();
        let Some((name, seq)) =
            all.find(|(name, seq)| is_open && self.delivered.insert(((*name).clone(), *seq)))
        else {
            return false;
        };
        let ack = format!("$JS.ACK.$MQTT_any.{name}.1.{seq}.1.1.0").into_bytes();
        let message = &self.jetstream.messages[&seq];
        if let Some(id) = message.header(RELEASE_HEADER) {
            let id = id.parse().unwrap();
            let message_ack = message.header(ACK_HEADER).unwrap().as_bytes();
            match self.rig.link.on_release(id, &ack, Some(message_ack)) {
                OnRelease::AckMessage => {
                    self.rig.call(|session, env| session.on_pubrel_delivered(env, id))
                }
                OnRelease::Discard => {
                    drop(self.jetstream.apply(Request::ack(self.rig.account, ack.into()).unwrap()))
                }
                OnRelease::Resend | OnRelease::Wait => {}
            }
        } else {
            self.send(&ack, &message.payload.clone());
        }
        true
    }

    /// Checks that the consumers are those of the stored record, and have nothing left to deliver.
    #[track_caller]
    fn check_consumers(&self, count: usize) {
        let record = self.jetstream.payloads("$MQTT.sess.*")[0];
        let record: Record = serde_json::from_slice(record).unwrap();
        let named: BTreeSet<_> =
            consumers_of(&record).map(|consumer| &consumer.durable_name).collect();
        assert_eq!(named, self.jetstream.consumers.keys().collect());
        assert_eq!(named.len(), count);
        assert!(self.jetstream.consumers.values().all(|(_, seqs)| seqs.is_empty()));
    }
}

/// Runs a scenario with each fault at each of its requests. The scenario returns their number.
fn with_each_fault(faults: &[Fault], scenario: impl Fn((usize, Fault)) -> usize) {
    for number in 1..=scenario((0, Fault::LoseRequest)) {
        for fault in faults {
            let run = std::panic::AssertUnwindSafe(|| scenario((number, *fault)));
            assert!(std::panic::catch_unwind(run).is_ok(), "{fault:?} at request {number}");
        }
    }
}

const LOSSES: [Fault; 3] = [Fault::LoseRequest, Fault::LoseResponse, Fault::Unavailable];
const CRASHES: [Fault; 2] = [Fault::CrashBefore, Fault::CrashAfter];

#[test]
#[ignore = "slow"]
fn qos_2_messages_arrive_once_and_consumers_follow_the_record() {
    with_each_fault(&[&LOSSES[..], &CRASHES].concat(), |fault| {
        let mut client = Client::new(fault);
        client.exchange(0x90, |rig| rig.subscribe("a", Qos::ExactlyOnce));
        client.exchange(0x90, |rig| rig.subscribe("b", Qos::AtLeastOnce));
        client.check_consumers(3);
        client.publish(b"first");
        client.publish(b"second");
        client.exchange(0xb0, |rig| {
            rig.call(|session, env| {
                session.unsubscribe(env, "b");
                session.commit(env, Change::unsubscribe(3));
            });
        });
        assert_eq!(client.received, [&b"first"[..], b"second"]);
        assert!(client.unreleased.is_empty());
        client.check_consumers(2);

        let abandoned =
            Publish { qos: Qos::ExactlyOnce, id: 1, payload: b"x", ..Publish::default() };
        let stage = client.rig.call(|session, env| session.stage(env, "a", &abandoned)).unwrap();
        client.jetstream.apply(stage.request.into_owned());
        client.is_connected = false;
        client.connect(CONNECT_WITH_WILL);
        client.check_consumers(0);
        assert!(client.jetstream.matching("$MQTT.qos2.>").is_empty());
        assert!(client.jetstream.matching("$MQTT.sess.*.ids").is_empty());
        client.jetstream.requests
    });
}

#[test]
#[ignore = "slow"]
fn overlapping_subscriptions_and_retained_messages_keep_their_packet_ids() {
    with_each_fault(&[&LOSSES[..], &CRASHES].concat(), |fault| {
        let mut client = Client::new(fault);
        let kept = Publish { qos: Qos::ExactlyOnce, ..retained(b"kept") };
        client.jetstream.apply(Request::retain("r", &kept, "n", None));
        // The second filter has a consumer for `a` too.
        for filter in ["a", "a/#", "r"] {
            client.exchange(0x90, |rig| rig.subscribe(filter, Qos::ExactlyOnce));
        }
        client.publish(b"first");
        client.publish(b"second");
        client.connect(CONNECT);
        let count = |payload: &[u8]| client.received.iter().filter(|one| *one == payload).count();
        assert_eq!([count(b"first"), count(b"second")], [2, 2]);
        // As in nats-server, a crash ends the delivery of retained messages.
        let (_, kind) = fault;
        assert!(count(b"kept") == 1 || (count(b"kept") == 0 && CRASHES.contains(&kind)));
        assert!(client.unreleased.is_empty());
        client.jetstream.requests
    });
}

#[test]
fn a_lost_save_of_ids_is_sent_again_long_before_its_deadline() {
    let mut client = Client::new((0, Fault::LoseRequest));
    client.exchange(0x90, |rig| rig.subscribe("a", Qos::ExactlyOnce));
    client.send(b"", b"message");
    client.rig.requests.clear();
    let Some(Action::SetTimer { at, timer: Timer::Ids }) = client.rig.actions.pop() else {
        panic!("no timer")
    };
    assert!(at < client.rig.now + client.rig.options.api_timeout / 10);
    client.rig.now = at;
    client.rig.call(Session::on_ids_timer);
    // nats-server answers like this if the first write is only slow.
    let reply = client.rig.requests[0].1.clone();
    client.rig.respond_to(&reply, &error(10164));
    client.run();
    assert_eq!((&client.received[0][..], client.rig.now), (&b"message"[..], at));
}

#[test]
fn only_a_replaced_connection_yields_to_a_conflicting_save_of_ids() {
    let mut client = Client::new((0, Fault::LoseRequest));
    client.exchange(0x90, |rig| rig.subscribe("a", Qos::ExactlyOnce));
    let mut earlier = std::mem::replace(&mut client.rig, Rig::new(CONNECT));
    client.is_connected = false;
    client.connect(CONNECT);
    for is_replaced in [false, true] {
        // The earlier connection has not noticed the takeover, and saves an id.
        earlier.link.number(None, Qos::ExactlyOnce);
        earlier.call(Session::save_ids);
        while let Some((request, reply)) = earlier.requests.pop_front() {
            earlier.respond_to(&reply, &client.jetstream.apply(request));
        }
        assert_eq!(earlier.actions.contains(&Action::Close(Close::Replaced)), is_replaced);
        client.publish(b"message");
        assert!(client.is_connected);
    }
    assert_eq!(client.received.len(), 2);
}

#[test]
fn a_session_whose_deliveries_are_complete_resumes_without_a_pubrel() {
    let mut client = Client::new((0, Fault::LoseRequest));
    let kept = Publish { qos: Qos::ExactlyOnce, ..retained(b"kept") };
    client.jetstream.apply(Request::retain("a", &kept, "n", None));
    client.exchange(0x90, |rig| rig.subscribe("a", Qos::ExactlyOnce));
    for unsubscribes in [false, true] {
        client.publish(b"message");
        if unsubscribes {
            client.exchange(0xb0, |rig| {
                rig.call(|session, env| {
                    session.unsubscribe(env, "a");
                    session.commit(env, Change::unsubscribe(3));
                });
            });
        }
        client.is_connected = false;
        client.acks.clear();
        client.connect(CONNECT);
        assert_eq!(client.acks, [0x20]);
        assert!(client.rig.link.is_idle());
    }
}

#[test]
fn connect_and_a_repeated_subscribe_recreate_a_missing_consumer() {
    let mut client = Client::new((0, Fault::LoseRequest));
    for _ in 0..2 {
        client.exchange(0x90, |rig| rig.subscribe("a", Qos::ExactlyOnce));
        client.check_consumers(2);
        client.jetstream.consumers.clear();
    }
    client.is_connected = false;
    client.connect(CONNECT);
    client.check_consumers(2);
}

fn retained(payload: &[u8]) -> Publish<'_> {
    Publish { qos: Qos::AtLeastOnce, is_retained: true, payload, ..Publish::default() }
}

#[test]
fn a_subscription_gets_each_retained_message_once() {
    with_each_fault(&LOSSES, |fault| {
        let mut client = Client::new(fault);
        for subject in ["r.1", "r.2"] {
            let request = Request::retain(subject, &retained(subject.as_bytes()), "n", None);
            client.jetstream.apply(request);
        }
        client.exchange(0x90, |rig| rig.subscribe("r/+", Qos::AtMostOnce));
        assert_eq!(client.received, [b"r.1", b"r.2"]);
        client.jetstream.requests
    });
}

/// A date between the timestamps that the tests give to earlier and to later messages.
const PUBLISHED_AT: WallTime = WallTime::from_unix_nanos(1_700_000_000_000_000_000);

#[test]
fn a_will_is_stored_and_a_clean_session_is_removed() {
    with_each_fault(&LOSSES, |fault| {
        let mut client = Client::new((0, Fault::LoseRequest));
        client.connect(CONNECT_WITH_WILL);
        client.exchange(0x90, |rig| rig.subscribe("a", Qos::ExactlyOnce));
        let Client { mut jetstream, mut rig, .. } = client;
        jetstream.fault = fault;
        jetstream.requests = 0;
        let mut registry = Registry::default();
        registry.claim(rig.session.key(rig.account), conn(0, 7), rig.now);
        let session = std::mem::take(&mut rig.session);
        let closed = session.close(&mut registry, rig.account, conn(0, 7), Some(Box::default()));
        let mut jobs = closed.unwrap().jobs;
        for (subject, payload) in [("w", &b"bye"[..]), ("cleared", b"")] {
            jetstream.apply(Request::retain(subject, &retained(b"old"), "n", None));
            jobs.push(Job::retain(subject, &retained(payload), "n", None, PUBLISHED_AT));
        }
        jobs.extend(Request::store("w", &retained(b"bye"), Some("id")).map(Job::new));
        for job in jobs {
            rig.node.submit(rig.now, rig.account, job);
        }
        jetstream.run_jobs(&mut rig);
        assert_eq!(jetstream.payloads("$MQTT.rmsgs.w"), [b"bye"]);
        // The tombstone carries the deletion to the streams that source the retained messages.
        assert_eq!(jetstream.payloads("$MQTT.rmsgs.cleared"), [b""]);
        assert_eq!(jetstream.payloads("$MQTT.msgs.>"), [b"bye"]);
        assert!(jetstream.consumers.is_empty() && jetstream.matching("$MQTT.sess.>").is_empty());
        jetstream.requests
    });
}

#[test]
fn a_repeated_will_does_not_replace_a_later_retained_message() {
    let mut rig = Rig::open(CONNECT, &mut Registry::default());
    let mut jetstream = JetStream::new((1, Fault::LoseRequest));
    jetstream.time = "2030-01-01T00:00:00Z";
    jetstream.apply(Request::retain("w", &retained(b"online"), "n", None));
    rig.node.submit(
        rig.now,
        rig.account,
        Job::retain("w", &retained(b"bye"), "n", None, PUBLISHED_AT),
    );
    jetstream.run_jobs(&mut rig);
    assert_eq!(jetstream.payloads("$MQTT.rmsgs.>"), [b"online"]);
}

#[test]
fn unanswered_jobs_are_bounded_in_number_and_in_time() {
    let mut rig = Rig::open(CONNECT, &mut Registry::default());
    for _ in 0..10_000 {
        rig.node.submit(rig.now, rig.account, Job::new(Request::delete_consumer("c")));
    }
    let timeout = rig.options.api_timeout;
    assert_eq!(std::iter::from_fn(|| rig.node.poll_jobs(rig.now, timeout)).count(), 10_000);
    let later = rig.now + Duration::from_secs(600);
    let left: Vec<_> = std::iter::from_fn(|| rig.node.poll_jobs(later, timeout)).collect();
    assert!((8_000..=8_192).contains(&left.len()));
    assert!(left.iter().all(|attempt| matches!(attempt, Attempt::GiveUp { .. })));
    assert_eq!(rig.node.next_deadline(), None);
}
