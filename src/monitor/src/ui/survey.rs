//! `/ui/data`: puts one question to all servers, and returns their answers side by side.
//!
//! The dashboard's page polls this endpoint. Answers are cached, so that several viewers share one
//! request to each server.
//!
//! One hung server must not freeze the whole dashboard. The response therefore waits at most 500 ms
//! from when a question was asked. If a server has not answered by then, the response contains that
//! server's previous answer, the age of that answer, and the time for which the question has been
//! waiting.

use std::rc::Rc;
use std::time::Duration;

use ringmesh_base::report::MetricsRequest;
use ringmesh_ring::{Clocks, Time};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::timeout;

use super::answer;
use super::cache::{Entry, Key};
use super::question::Question;
use crate::query::Query;
use crate::{ContentType, HttpReply, Monitor};

/// How long a response waits for an answer, counted from when the question was asked.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// The size limit of the answers in one response.
const RESPONSE_BYTES_MAX: usize = 8 << 20;

/// A server that the dashboard shows.
#[derive(Clone, Debug)]
pub(super) struct Server {
    pub(super) name: String,
    /// Empty if only JetStream knows the server.
    pub(super) id: String,
    pub(super) is_ringmesh: bool,
    is_connected: bool,
}

impl Monitor {
    /// Serves `/ui/data`. The parameter `server` restricts it to the servers of that name.
    pub(crate) async fn survey(self: &Rc<Self>, query: &Query) -> HttpReply {
        let question = match Question::from_query(query) {
            Ok(question) => question,
            Err(text) => return HttpReply::bad_request(text),
        };
        let mut servers = self.servers().await;
        let only = query.text("server");
        servers.retain(|server| only.is_empty() || server.name == only);
        let watch = |server: &Server| {
            server.is_connected.then(|| self.watch(server.clone(), question.clone()))
        };
        // All questions are sent before the first answer is awaited.
        let watched: Vec<_> = servers.iter().map(watch).collect();
        let mut rows = Vec::new();
        let mut room = RESPONSE_BYTES_MAX;
        for (server, receiver) in servers.iter().zip(watched) {
            let entry = match receiver {
                Some(receiver) => wait_for_answer(receiver).await,
                None => Entry::default(),
            };
            rows.push(row(server, entry, &mut room));
        }
        let own_name = json!(self.source.details().server_name);
        let body = format!("{{\"server\":{own_name},\"servers\":[{}]}}", rows.join(","));
        HttpReply { status: 200, kind: ContentType::PrivateJson, body }
    }

    /// Watches a server's answer to a question. Asks the server, unless its last answer is still
    /// fresh or the question is already in flight.
    pub(super) fn watch(
        self: &Rc<Self>,
        server: Server,
        question: Question,
    ) -> watch::Receiver<Entry> {
        let key = Key {
            server_name: server.name.clone(),
            server_id: server.id.clone(),
            question: question.clone(),
        };
        let monitor = Rc::clone(self);
        self.dashboard.cache.watch(key, async move {
            if server.id != monitor.source.details().server_id {
                return monitor.ask(&server, question).await;
            }
            let answer = timeout(monitor.limits.response_timeout, monitor.answer(&question)).await;
            answer.unwrap_or_else(|_| Err("the shards did not respond in time".into()))
        })
    }

    pub(super) fn own_server(&self) -> Server {
        let details = self.source.details();
        Server {
            name: details.server_name.clone(),
            id: details.server_id.clone(),
            is_ringmesh: true,
            is_connected: true,
        }
    }

    /// This server, the members of its cluster, and the other members of its JetStream, which may
    /// be behind gateways or leaf node connections, or offline.
    async fn servers(&self) -> Vec<Server> {
        let mut servers = vec![self.own_server()];
        let mut members = self.source.mesh().unwrap_or_default().members;
        // A server that has restarted can appear twice: connected under its new id, and missing
        // under its old id. Sort connected members first, so that the old entry is skipped.
        members.sort_by_key(|member| member.actual == 0);
        for member in members {
            // `actual` is the number of routes to the member.
            let is_connected = member.actual > 0;
            let is_replaced = servers.iter().any(|server| server.name == member.name);
            // List a disconnected member only if it has a name that is not listed yet.
            if is_connected || !(is_replaced || member.name.is_empty()) {
                let is_ringmesh = member.ringmesh;
                servers.push(Server {
                    name: member.name,
                    id: member.id,
                    is_ringmesh,
                    is_connected,
                });
            }
        }
        // If a shard hangs, the servers found so far must still be listed.
        let pages =
            timeout(ANSWER_TIMEOUT, answer::pages(&*self.source, MetricsRequest::Members)).await;
        for (name, is_connected) in pages.into_iter().flatten().flat_map(|page| page.members) {
            if !servers.iter().any(|server| server.name == name) {
                servers.push(Server { name, id: String::new(), is_ringmesh: true, is_connected });
            }
        }
        servers
    }
}

/// The entry once its answer has arrived, or once it has been in flight for too long.
async fn wait_for_answer(mut receiver: watch::Receiver<Entry>) -> Entry {
    let asked_at = receiver.borrow().asked_at;
    if let Some(asked_at) = asked_at {
        let left = ANSWER_TIMEOUT.saturating_sub(Clocks::read().now.since(asked_at));
        #[expect(clippy::let_underscore_must_use, reason = "the previous answer then stands")]
        let _ = timeout(left, receiver.wait_for(|entry| entry.asked_at.is_none())).await;
    }
    receiver.borrow().clone()
}

/// Encodes a server with its answer, which is JSON already. `room` is the bytes that the response
/// has left for answers. An answer that does not fit is replaced by an error.
fn row(server: &Server, entry: Entry, room: &mut usize) -> String {
    let now = Clocks::read().now;
    let millis = |since: Time| u64::try_from(now.since(since).as_millis()).unwrap_or(u64::MAX);
    let answer = entry.answer.map(|answer| {
        let data = answer?;
        *room = room.checked_sub(data.len()).ok_or_else(answer::too_large)?;
        Ok::<_, Rc<str>>(data)
    });
    let head = json!({
        "name": server.name,
        "ringmesh": server.is_ringmesh,
        "connected": server.is_connected,
        "waiting_ms": entry.asked_at.map(millis),
        "age_ms": answer.is_some().then(|| millis(entry.answered_at)),
        "error": answer.as_ref().and_then(|answer| answer.as_ref().err()).map(|text| &**text),
    });
    let data = answer.as_ref().and_then(|answer| answer.as_deref().ok()).unwrap_or("null");
    // Insert the answer as text, which saves parsing it and encoding it again.
    let head = head.to_string();
    let members = head.strip_prefix('{').expect("the head is an object");
    format!("{{\"data\":{data},{members}")
}
