//! The oracle: what every replica of stream `S` and its consumer `C` must hold, derived only from
//! the requests that clients sent and the responses they received.
//!
//! A request without a response may or may not have taken effect. Everything else is exact. The
//! stream must not reach a retention limit.

use std::collections::BTreeSet;

use super::*;
use crate::jetstream::consumer::state::Change;
use crate::jetstream::stream::bodies::BodyRead;

/// A client request, or the message that it stored.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Request {
    pub(super) subject: String,
    pub(super) payload: String,
}

/// A NAK whose delay outlasts every test.
pub(super) const NAK: &str = "-NAK 2h";

/// The contents of one replica.
#[derive(Debug, PartialEq, Eq)]
struct Replica {
    messages: BTreeMap<u64, Request>,
    /// Stored messages that the consumer will not deliver again.
    consumed: BTreeSet<u64>,
    /// Stored messages that await an ack, with their consumer sequences and the start of their ack
    /// wait.
    pending: BTreeMap<u64, (u64, u64)>,
    /// Stored messages with a NAK delay, and when it ends.
    delayed: BTreeMap<u64, u64>,
}

/// The stream sequences that one kind of request applied to.
#[derive(Default)]
struct Outcomes {
    confirmed: BTreeSet<u64>,
    /// Confirmed, or without a response.
    possible: BTreeSet<u64>,
}

impl Outcomes {
    fn record(&mut self, seq: u64, response: Option<&String>) {
        self.possible.insert(seq);
        self.confirmed.extend(response.map(|_| seq));
    }
}

#[derive(Default)]
struct Model {
    acknowledged: BTreeMap<u64, Request>,
    /// Publishes without a response.
    indeterminate: Vec<Request>,
    deletes: Outcomes,
    acks: Outcomes,
    naks: Outcomes,
}

fn seq_in(json: &str) -> u64 {
    serde_json::from_str::<serde_json::Value>(json).unwrap()["seq"].as_u64().unwrap()
}

/// The stream sequence in an ack subject.
pub(super) fn acked_seq(subject: &str) -> u64 {
    subject.split('.').nth(5).unwrap().parse().unwrap()
}

impl Model {
    fn of(cluster: &Cluster) -> Self {
        let mut model = Self::default();
        for (number, request) in cluster.requests.iter().enumerate() {
            let response = cluster.answers.get(&number);
            if response.is_some_and(|it| it.contains("\"error\"")) {
                continue;
            }
            if request.subject == "$JS.API.STREAM.MSG.DELETE.S" {
                model.deletes.record(seq_in(&request.payload), response);
            } else if request.subject.starts_with("$JS.ACK.S.C.") {
                match &*request.payload {
                    "" => model.acks.record(acked_seq(&request.subject), response),
                    NAK => model.naks.record(acked_seq(&request.subject), response),
                    _ => {}
                }
            } else if request.subject.starts_with("s.") {
                let Some(seq) = response.map(|it| seq_in(it)) else {
                    model.indeterminate.push(request.clone());
                    continue;
                };
                let earlier = model.acknowledged.insert(seq, request.clone());
                assert_eq!(earlier, None, "sequence {seq} was acknowledged twice");
            }
        }
        model
    }

    fn verify(&self, replica: &Replica) {
        for (seq, published) in &self.acknowledged {
            match replica.messages.get(seq) {
                Some(stored) => assert_eq!(stored, published, "message {seq} was altered"),
                None => assert!(self.deletes.possible.contains(seq), "message {seq} was lost"),
            }
        }
        let mut indeterminate = self.indeterminate.iter();
        for (seq, stored) in &replica.messages {
            assert!(!self.deletes.confirmed.contains(seq), "deleted message {seq} is back");
            let was_published =
                self.acknowledged.contains_key(seq) || indeterminate.any(|it| it == stored);
            assert!(was_published, "message {seq} is spurious, duplicated or out of order");
            if replica.delayed.contains_key(seq) {
                assert!(self.naks.possible.contains(seq), "message {seq} was never delayed");
            } else {
                assert!(!self.naks.confirmed.contains(seq), "the NAK of message {seq} was lost");
            }
            if replica.consumed.contains(seq) {
                assert!(self.acks.possible.contains(seq), "the consumer skipped message {seq}");
            } else {
                assert!(!self.acks.confirmed.contains(seq), "the ack of message {seq} was lost");
            }
        }
    }
}

impl Cluster {
    /// Checks every replica against the model. Returns the number of acknowledged publishes.
    pub(super) fn check(&mut self) -> usize {
        self.run(Duration::from_millis(500));
        self.run_until("equal replicas", are_equal);
        let model = Model::of(self);
        let numbers: Vec<u8> = self.servers.keys().copied().collect();
        let replicas: Vec<_> = numbers.into_iter().map(|it| self.read_replica(it)).collect();
        for replica in &replicas {
            model.verify(replica);
            assert!(*replica == replicas[0], "the replicas diverged");
        }
        model.acknowledged.len()
    }

    fn read_replica(&mut self, number: u8) -> Replica {
        let jetstream = &self.servers[&number].jetstream;
        let slot = jetstream.find(AccountId::GLOBAL, "S").expect("stream S") as usize;
        let stream = &jetstream.streams[slot];
        let seqs: Vec<u64> = stream.messages.seqs_from(0).collect();
        let (mut consumed, mut pending) = (BTreeSet::new(), BTreeMap::new());
        let mut delayed = BTreeMap::new();
        for consumer in stream.consumers.iter() {
            consumed.extend(seqs.iter().filter(|seq| !consumer.needs(**seq)));
            let progress = consumer.progress();
            pending.extend(progress.pending.iter().map(|(seq, first, at)| (*seq, (*first, *at))));
            delayed.extend(progress.delays);
        }
        pending.retain(|seq, _| stream.messages.contains(*seq));
        delayed.retain(|seq, _| stream.messages.contains(*seq));
        let messages = seqs.iter().map(|seq| (*seq, self.read_message(number, slot, *seq)));
        Replica { messages: messages.collect(), consumed, pending, delayed }
    }

    /// Reads a message from the journal of one server, whatever its role.
    fn read_message(&mut self, number: u8, slot: usize, seq: u64) -> Request {
        for _ in 0..1000 {
            let JetStream { core, streams, .. } =
                &mut self.servers.get_mut(&number).unwrap().jetstream;
            let messages = &streams[slot].messages;
            let stored = messages.get(seq).unwrap();
            if core.read_uncommitted(messages, seq, &stored) == BodyRead::Ready {
                let subject = String::from_utf8_lossy(&stored.subject).into_owned();
                let payload = core.body.strip_suffix(b"\r\n").unwrap().to_vec();
                return Request { subject, payload: String::from_utf8(payload).unwrap() };
            }
            self.run(Duration::from_millis(1));
        }
        panic!("server {number} cannot read message {seq}");
    }
}

/// Plants the same fault in all replicas, so that only the model can reveal it.
fn check_with_fault(fault: fn(&mut crate::jetstream::stream::Stream)) {
    let mut cluster = Cluster::with_stream(1);
    for payload in ["one", "two", "six"] {
        cluster.call("s.a", payload);
    }
    cluster.call(PULL, "3");
    assert_eq!(cluster.check(), 3);
    cluster.servers.values_mut().for_each(|it| fault(&mut it.jetstream.streams[0]));
    cluster.check();
}

#[test]
#[should_panic(expected = "message 2 was lost")]
fn detects_a_lost_message() {
    check_with_fault(|stream| drop(stream.messages.remove(2)));
}

#[test]
#[should_panic(expected = "message 2 was altered")]
fn detects_a_wrong_payload() {
    check_with_fault(|stream| {
        stream.messages.move_to(2, stream.messages.get(1).unwrap().location);
    });
}

#[test]
#[should_panic(expected = "the ack of message 1 was lost")]
fn detects_a_lost_ack() {
    check_with_fault(|stream| stream.consumers[0].next = 1);
}

#[test]
#[should_panic(expected = "the consumer skipped message 3")]
fn detects_a_skipped_delivery() {
    check_with_fault(|stream| {
        stream.consumers[0].apply(Change::Acked { seq: 3, at: 0 });
    });
}
