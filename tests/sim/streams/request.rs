//! The clients' requests: their wire format, and what their responses mean for the model.

use data_encoding::BASE64;
use serde_json::{Value, json};

use super::client::{Message, Response};
use super::model::{Ack, Delivery, Kind, Phase, Removal, Span, Spec, Stream, Tick};

/// A request about one stream. Consumers, subjects, writes and removals are indexes into the model.
#[derive(Clone, Debug)]
pub enum Request {
    Create,
    Delete,
    Info,
    Scale(usize),
    StepDown,
    /// A step-down in favour of this server.
    TransferLeadership(String),
    RemovePeer(String),
    Publish(usize),
    Get(u64),
    GetLast(usize),
    DirectGet(usize),
    Remove(usize),
    CreateConsumer(usize),
    ConsumerInfo(usize),
    Pull {
        consumer: usize,
        batch: usize,
    },
    /// A pull request with heartbeats that outlasts most faults.
    LongPull(usize),
    /// A subscription to a push consumer.
    Listen(usize),
    /// In a work queue, it may also be a removal.
    Ack {
        consumer: usize,
        delivery: Delivery,
        ack: Ack,
        removal: Option<usize>,
    },
    /// A request of the system account, by its subject after `$JS.API.`.
    System(&'static str, Value),
    /// A request that the model does not follow.
    Api(String, Value),
}

/// The body of a response, or its JetStream error code or status code.
pub type Outcome = Result<Value, u64>;

const UNAVAILABLE: u64 = 10008;
const STREAM_NOT_FOUND: u64 = 10059;
const CONSUMER_NOT_FOUND: u64 = 10014;
pub const MESSAGE_NOT_FOUND: u64 = 10037;
/// The status of a direct get that finds nothing.
pub const NOT_FOUND: u64 = 404;
const WRONG_LAST_SEQUENCE: u64 = 10071;

const MILLISECOND: u64 = 1_000_000;

impl Request {
    pub fn encode(&self, stream: &Stream) -> Message {
        let name = &stream.name;
        let on_stream = |verb: &str, body| api(&format!("STREAM.{verb}.{name}"), &body);
        let on_consumer = |verb: &str, index: usize, body| {
            api(&format!("CONSUMER.{verb}.{name}.{}", stream.consumers[index].name), &body)
        };
        match self {
            Self::Create => on_stream("CREATE", config(name, stream.spec)),
            Self::Delete => on_stream("DELETE", Value::Null),
            Self::Info => on_stream("INFO", Value::Null),
            Self::Scale(replicas) => {
                on_stream("UPDATE", config(name, Spec { replicas: *replicas, ..stream.spec }))
            }
            Self::StepDown => on_stream("LEADER.STEPDOWN", Value::Null),
            Self::TransferLeadership(to) => {
                on_stream("LEADER.STEPDOWN", json!({ "placement": { "preferred": to } }))
            }
            Self::RemovePeer(peer) => on_stream("PEER.REMOVE", json!({ "peer": peer })),
            Self::Publish(id) => publication(stream, *id),
            Self::Get(seq) => on_stream("MSG.GET", json!({ "seq": seq })),
            Self::GetLast(subject) => {
                on_stream("MSG.GET", json!({ "last_by_subj": stream.messages.subject(*subject) }))
            }
            Self::DirectGet(subject) => api(
                &format!("DIRECT.GET.{name}.{}", stream.messages.subject(*subject)),
                &Value::Null,
            ),
            Self::Remove(id) => match stream.messages.removal(*id) {
                Removal::Message(seq) => {
                    on_stream("MSG.DELETE", json!({ "seq": seq, "no_erase": id % 4 != 0 }))
                }
                Removal::Purge { below, subject } => {
                    let filter =
                        subject.map(|index| stream.messages.subject(index)).unwrap_or_default();
                    on_stream("PURGE", json!({ "seq": below.unwrap_or(0), "filter": filter }))
                }
            },
            Self::CreateConsumer(index) => {
                on_consumer("CREATE", *index, consumer_config(stream, *index))
            }
            Self::ConsumerInfo(index) => on_consumer("INFO", *index, Value::Null),
            Self::Pull { consumer, batch } => {
                let body = json!({ "batch": batch, "expires": 500 * MILLISECOND });
                on_consumer("MSG.NEXT", *consumer, body)
            }
            Self::LongPull(consumer) => {
                let (expires, heartbeat) = (15_000 * MILLISECOND, 2_000 * MILLISECOND);
                let body = json!({ "batch": 8, "expires": expires, "idle_heartbeat": heartbeat });
                on_consumer("MSG.NEXT", *consumer, body)
            }
            Self::Listen(consumer) => Message::new(deliver_subject(stream, *consumer), ""),
            Self::Api(subject, body) => api(subject, body),
            Self::Ack { delivery, ack, .. } => acknowledgement(delivery, *ack),
            Self::System(subject, body) => api(subject, body),
        }
    }

    /// Records what may happen from now on.
    pub fn on_sent(&self, stream: &mut Stream, now: Tick) {
        match self {
            Self::Delete => {
                stream.relax();
                stream.phase = Phase::Deleting;
            }
            Self::Scale(replicas) => stream.on_scaling(*replicas),
            Self::Publish(id) => stream.messages.on_attempt(now, *id),
            Self::Ack { consumer, delivery, ack, .. } => {
                stream.consumers[*consumer].on_ack_sent(now, delivery.seq, *ack);
            }
            _ => {}
        }
    }

    /// Checks and records a successful response.
    pub fn on_success(&self, stream: &mut Stream, span: Span, body: &Value) {
        let is_strict = stream.is_strict();
        let Stream { messages, consumers, keys, phase, .. } = stream;
        let number = |value: &Value| value.as_u64().unwrap_or_else(|| panic!("{self:?}: {body}"));
        match self {
            Self::Create if *phase == Phase::Creating => *phase = Phase::Live,
            Self::Delete => *phase = Phase::Deleted,
            Self::Info => messages.on_info(span, number(&body["state"]["last_seq"])),
            Self::Publish(id) => messages.on_stored(span.received, *id, number(&body["seq"])),
            Self::Get(_) | Self::GetLast(_) => {
                let text = |field: &str| body["message"][field].as_str().unwrap();
                let (seq, payload) = (number(&body["message"]["seq"]), text("data").as_bytes());
                messages.on_found(span, seq, text("subject"), &BASE64.decode(payload).unwrap());
                if let Self::GetLast(subject) = self {
                    keys[*subject].on_read(span, seq);
                }
            }
            Self::Remove(id) | Self::Ack { removal: Some(id), .. } => {
                messages.on_removed(span, *id)
            }
            Self::CreateConsumer(index) => {
                _ = consumers[*index].created.get_or_insert(span.received)
            }
            Self::ConsumerInfo(index) if is_strict => {
                consumers[*index].on_info(span, body, messages)
            }
            _ => {}
        }
    }

    /// Checks and records an error.
    pub fn on_error(&self, stream: &mut Stream, span: Span, code: u64, description: &str) {
        let name = &stream.name;
        match (self, code) {
            (Self::Delete, STREAM_NOT_FOUND) => stream.phase = Phase::Deleted,
            (Self::Publish(id), _) => {
                stream.messages.on_rejected(*id);
                if code == WRONG_LAST_SEQUENCE {
                    let revision = description.rsplit(' ').next().unwrap().parse().unwrap();
                    let write = &stream.messages.writes[*id];
                    assert!(write.expected != Some(revision), "{name}: write {id} is rejected");
                    stream.keys[write.subject].on_read(span, revision);
                }
            }
            (Self::Remove(id), UNAVAILABLE) => stream.messages.on_removal_refused(*id),
            (Self::Api(..), _) => {}
            // Requests are sent only once the creation of their stream is confirmed.
            (_, STREAM_NOT_FOUND) => assert!(!stream.is_strict(), "{name} is lost: {self:?}"),
            (Self::ConsumerInfo(index), CONSUMER_NOT_FOUND) => {
                let existed = stream.consumers[*index].created.is_some_and(|at| at < span.sent);
                assert!(!(existed && stream.is_strict()), "{name}: consumer {index} is lost");
            }
            (Self::Get(seq), MESSAGE_NOT_FOUND) => stream.messages.on_missing(span, *seq),
            (Self::GetLast(subject), MESSAGE_NOT_FOUND) => stream.keys[*subject].on_read(span, 0),
            _ => {}
        }
    }
}

/// The outcome of a response that is no delivery, and the description of its error.
pub fn parse(response: &Response) -> (Outcome, String) {
    if let Some(status) = response.status {
        return (Err(status), String::new());
    }
    if response.payload.is_empty() {
        return (Ok(Value::Null), String::new());
    }
    let body: Value = serde_json::from_slice(&response.payload).unwrap();
    let Some(error) = body.get("error") else { return (Ok(body), String::new()) };
    let code = error["err_code"].as_u64().or_else(|| error["code"].as_u64());
    (Err(code.unwrap()), error["description"].as_str().unwrap_or_default().to_owned())
}

fn api(subject: &str, body: &Value) -> Message {
    let payload = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
    Message { subject: format!("$JS.API.{subject}"), payload, ..Message::default() }
}

fn config(name: &str, spec: Spec) -> Value {
    let mut config = json!({
        "name": name,
        "subjects": [format!("{name}.*")],
        "storage": if spec.is_memory { "memory" } else { "file" },
        "compression": if spec.is_compressed && !spec.is_memory { "s2" } else { "none" },
        "num_replicas": spec.replicas,
        "allow_direct": true,
        "duplicate_window": 3_600_000 * MILLISECOND,
    });
    if let (Some(max), Kind::Log | Kind::WorkQueue) = (spec.max_msgs, spec.kind) {
        config["max_msgs"] = json!(max);
    }
    match spec.kind {
        Kind::Log => {}
        Kind::DeadLetters => config["subjects"] = json!([format!("{name}.>")]),
        Kind::WorkQueue | Kind::Outbox => {
            config["retention"] = json!("workqueue");
            // A run can have several queues of workers. Each is created right after the stream of its
            // dead letters, which no other queue may share.
            let number: usize = name[1..].parse().unwrap();
            if let Some(previous) = number.checked_sub(1) {
                config["metadata"] =
                    json!({ "ringmesh.dead_letter_prefix": format!("S{previous}") });
            }
        }
        Kind::Mirror(origin) => config["mirror"] = json!({ "name": format!("S{origin}") }),
        Kind::Source(origin) => config["sources"] = json!([{ "name": format!("S{origin}") }]),
        Kind::KeyValue(history) => config["max_msgs_per_subject"] = json!(history),
    }
    if spec.kind.origin().is_some() {
        config["subjects"] = json!([]);
    }
    config
}

fn deliver_subject(stream: &Stream, consumer: usize) -> String {
    format!("push.{}.{}", stream.name, stream.consumers[consumer].name)
}

fn consumer_config(stream: &Stream, index: usize) -> Value {
    let consumer = &stream.consumers[index];
    let mut config = json!({
        "durable_name": consumer.name,
        "ack_policy": "explicit",
        "ack_wait": 1_000 * MILLISECOND,
        "max_ack_pending": 32,
    });
    if consumer.is_push {
        config["deliver_subject"] = json!(deliver_subject(stream, index));
        config["deliver_group"] = json!("workers");
    }
    if let Some(subject) = consumer.filter {
        config["filter_subject"] = json!(stream.messages.subject(subject));
    }
    if let Some(max) = consumer.max_deliver {
        config["max_deliver"] = json!(max);
    }
    json!({ "stream_name": stream.name, "config": config })
}

fn publication(stream: &Stream, id: usize) -> Message {
    let write = &stream.messages.writes[id];
    let headers = [
        write.has_id.then(|| format!("Nats-Msg-Id: {id}\r\n")),
        write.expected.map(|seq| format!("Nats-Expected-Last-Subject-Sequence: {seq}\r\n")),
    ];
    Message {
        subject: stream.messages.subject(write.subject),
        headers: headers.into_iter().flatten().collect(),
        payload: write.payload.clone(),
    }
}

fn acknowledgement(delivery: &Delivery, ack: Ack) -> Message {
    let payload = match ack {
        Ack::Done => "+ACK".to_owned(),
        Ack::Term => "+TERM".to_owned(),
        Ack::InProgress => "+WPI".to_owned(),
        Ack::Nak(delay) => format!("-NAK {}", json!({ "delay": delay.as_nanos() })),
    };
    Message { subject: delivery.reply.clone(), payload: payload.into(), ..Message::default() }
}
