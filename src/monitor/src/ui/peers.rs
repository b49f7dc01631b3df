//! Carries the dashboard's questions and answers between servers.
//!
//! The browser talks to one server, which asks the others over the cluster's own connections. The
//! browser therefore needs no access to the other servers. `audience` says which of them it sees.
//!
//! Each server subscribes to `$RM.UI.<hash of its name>.*` in the system account. To send its
//! question number 7 to server B, server A publishes to `$RM.UI.<hash of B>.ask`, and B answers on
//! `$RM.UI.<hash of A>.7`. Only servers can publish or receive below `$RM.`, and those subjects
//! reach exactly the cluster and the servers that share its JetStream. A nats-server does not know
//! these subjects, and is asked with its `$SYS` requests instead.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use ringmesh_proto::route::node_hash;
use ringmesh_ring::WallTime;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::spawn_local;
use tokio::time::timeout;

use super::answer::{self, ANSWER_BYTES_MAX, Answer};
use super::audience::Audience;
use super::cache::Entry;
use super::question::{Question, Topic};
use super::survey::Server;
use crate::Monitor;

/// The last token of a question's subject.
const ASK: &str = "ask";
/// The size limit of a question. Its parameters are short, but may be escaped.
const REQUEST_BYTES_MAX: usize = 16 << 10;
/// The size of the JSON around an answer, rounded up.
const ENVELOPE_BYTES: usize = 4096;
/// Maximum questions of other servers that wait for their answers.
const SERVING_MAX: usize = 256;
/// The timeout for [`Topic::Varz`]. It is short, so that a lost message does not make a server look
/// silent for long.
const VARZ_TIMEOUT: Duration = Duration::from_secs(3);

/// The questions in flight between this server and others.
pub(super) struct Peers {
    waiting: RefCell<BTreeMap<u64, oneshot::Sender<Answer>>>,
    /// The number of the next question. It starts at the current time in nanoseconds, so that a
    /// late answer to this server's previous process matches no question.
    last_number: Cell<u64>,
    serving: Arc<Semaphore>,
}

impl Peers {
    pub(super) fn new(now: WallTime) -> Self {
        Self {
            waiting: RefCell::default(),
            last_number: Cell::new(now.unix_nanos()),
            serving: Arc::new(Semaphore::new(SERVING_MAX)),
        }
    }
}

/// A question on the wire.
#[derive(Serialize, Deserialize)]
struct Request {
    /// The name of the server that asks.
    from: String,
    number: u64,
    /// The id of the server that is asked, because names need not be unique; empty if unknown.
    to: String,
    /// Whether the monitoring port of the server that asks requires a login.
    has_login: bool,
    /// Whether that port is bound to a loopback address.
    #[serde(default)]
    is_loopback: bool,
    question: Question,
}

impl Request {
    const fn audience(&self) -> Audience {
        match (self.has_login, self.is_loopback) {
            (true, _) => Audience::Login,
            (false, true) => Audience::Host,
            (false, false) => Audience::Network,
        }
    }
}

fn subject(server_name: &str, token: impl std::fmt::Display) -> String {
    format!("$RM.UI.{}.{token}", node_hash(server_name))
}

impl Monitor {
    /// The filter of the system account whose messages belong to
    /// [`on_peer_message`](Self::on_peer_message).
    #[must_use]
    pub fn peer_filter(&self) -> String {
        subject(&self.source.details().server_name, "*")
    }

    /// Handles a question or an answer from another server. Must run inside a tokio `LocalSet`.
    pub fn on_peer_message(self: &Rc<Self>, subject: &[u8], payload: &[u8]) {
        let subject = String::from_utf8_lossy(subject);
        let token = subject.rsplit('.').next().unwrap_or_default();
        if token == ASK {
            return self.serve_peer(payload);
        }
        let mut waiting = self.dashboard.peers.waiting.borrow_mut();
        if let Some(sender) = token.parse().ok().and_then(|number| waiting.remove(&number)) {
            #[expect(clippy::let_underscore_must_use, reason = "the receiver outlives its entry")]
            let _ = sender.send(decode(payload));
        }
    }

    /// Asks another server.
    pub(super) async fn ask(self: &Rc<Self>, server: &Server, question: Question) -> Answer {
        let audience = Audience::of(&*self.source);
        if server.is_ringmesh || audience == Audience::Login {
            return self.exchange(server, question, audience).await;
        }
        // nats-server answers every system request, so the rule is applied here on its behalf.
        if question.topic == Topic::Varz {
            let varz = self.exchange(server, question, audience).await?;
            audience.may_see(Audience::of_nats_server(&varz))?;
            return Ok(varz);
        }
        // That answer is an error for a server that this dashboard may not show.
        let varz = self.watch(server.clone(), Question::about(Topic::Varz));
        settled(varz).await.ok_or("no response")??;
        self.exchange(server, question, audience).await
    }

    /// Sends a question, and waits for its answer.
    async fn exchange(&self, server: &Server, question: Question, audience: Audience) -> Answer {
        let peers = &self.dashboard.peers;
        let from = self.source.details().server_name.clone();
        let number = peers.last_number.replace(peers.last_number.get() + 1);
        let limit =
            if question.topic == Topic::Varz { VARZ_TIMEOUT } else { self.limits.response_timeout };
        if server.is_ringmesh {
            let request = Request {
                from,
                number,
                to: server.id.clone(),
                has_login: audience == Audience::Login,
                is_loopback: audience == Audience::Host,
                question,
            };
            self.source.publish(subject(&server.name, ASK), None, json!(request).to_string());
        } else {
            // If nats-server has no request for this topic, the answer is JSON's `null`.
            let Some((call, options)) = question.for_nats_server() else {
                return Ok("null".into());
            };
            let request = format!("$SYS.REQ.SERVER.{}.{call}", server.id);
            self.source.publish(request, Some(subject(&from, number)), options.to_string());
        }
        let (sender, receiver) = oneshot::channel();
        peers.waiting.borrow_mut().insert(number, sender);
        // The cache of answers runs this future in a task and never cancels it, so the entry in
        // `waiting` is always removed.
        let answer = timeout(limit, receiver).await;
        peers.waiting.borrow_mut().remove(&number);
        answer.ok().and_then(Result::ok).unwrap_or_else(|| Err("no response".into()))
    }

    fn serve_peer(self: &Rc<Self>, payload: &[u8]) {
        if payload.len() > REQUEST_BYTES_MAX {
            return;
        }
        let Ok(request) = serde_json::from_slice::<Request>(payload) else { return };
        // The question is for another server that has our name, and so shares our subject.
        if !request.to.is_empty() && request.to != self.source.details().server_id {
            return;
        }
        let reply = subject(&request.from, request.number);
        let refuse =
            |text: &str| self.source.publish(reply.clone(), None, encode(&Err(text.into())));
        if let Err(text) = request.audience().may_see(Audience::of(&*self.source)) {
            return refuse(text);
        }
        let Ok(permit) = Arc::clone(&self.dashboard.peers.serving).try_acquire_owned() else {
            return refuse("too many questions are in flight");
        };
        // Answer from the cache of this server's own dashboard.
        let entry = self.watch(self.own_server(), request.question);
        let monitor = Rc::clone(self);
        spawn_local(async move {
            if let Some(answer) = settled(entry).await {
                monitor.source.publish(reply, None, encode(&answer));
            }
            drop(permit);
        });
    }
}

/// The answer of an entry, once its question is no longer in flight.
async fn settled(mut entry: watch::Receiver<Entry>) -> Option<Answer> {
    entry.wait_for(|entry| entry.asked_at.is_none()).await.ok()?.answer.clone()
}

/// Wraps an answer as nats-server wraps the response to a system request.
fn encode(answer: &Answer) -> String {
    match answer {
        Ok(data) => format!("{{\"data\":{data}}}"),
        Err(text) => json!({ "error": { "description": **text } }).to_string(),
    }
}

fn decode(payload: &[u8]) -> Answer {
    #[derive(Deserialize)]
    struct Envelope {
        /// Present only in an answer from nats-server.
        server: Option<serde::de::IgnoredAny>,
        data: Option<Value>,
        #[serde(default)]
        error: Value,
    }
    if payload.len() > ANSWER_BYTES_MAX + ENVELOPE_BYTES {
        return Err(answer::too_large());
    }
    let envelope: Envelope = serde_json::from_slice(payload).map_err(|_| "malformed answer")?;
    match envelope.data {
        // Shorten the long texts and lists in an answer from nats-server, as we do in our own
        // answers. Its lists of streams (`account_details`) are the exception: they have no field
        // for the number of omitted rows, so the page could not tell that some are missing.
        Some(data) if envelope.server.is_some() && data.get("account_details").is_none() => {
            answer::encode_clipped(data)
        }
        Some(data) => Ok(data.to_string().into()),
        None => Err(envelope.error["description"].as_str().unwrap_or("empty answer").into()),
    }
}
