//! JetStream requests, which fail if an election interrupts them.
//!
//! During an election API requests fail with error 10008, and publishes get no response. Only a
//! client's first request and its first publish to a subject wait that out, because its server or
//! the stream may have just started. All requests do once the test has stopped a server, broken a
//! link or asked to move a leader, or has called [`Client::expect_elections`].

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;

use crate::client::{Client, Message, new_inbox};
use crate::{Broker, poll};

/// Makes `store` that of a standalone server which has had a stream. Unlike an empty one, it needs
/// no second JetStream server when it joins a cluster.
pub fn establish_store(store: &Path) {
    let broker = Broker::new(&format!("jetstream {{ store_dir: {store:?} }}"));
    let mut client = broker.client();
    client.js_ok("STREAM.CREATE.FIRST", r#"{"name":"FIRST"}"#);
    client.js_ok("STREAM.DELETE.FIRST", "");
}

/// JetStream is temporarily unavailable. The request may have taken effect.
const UNAVAILABLE: u64 = 10008;
/// All servers of a stream seem to be offline.
const OFFLINE: u64 = 10118;
/// Removals, and the error that their repetition gets.
const ALREADY_REMOVED: [(&str, u64); 3] =
    [("STREAM.DELETE.", 10059), ("CONSUMER.DELETE.", 10014), ("SERVER.REMOVE", 10044)];
/// How long a request goes without a response before it is sent again.
const RESEND_INTERVAL: Duration = Duration::from_secs(3);

/// Parts of the names of API endpoints that can move a leader.
const MOVES: [&str; 4] = ["STEPDOWN", "PEER.", "SERVER.", "STREAM.UPDATE."];

thread_local! {
    /// Whether the test on this thread has done something that can cause an election.
    static IS_DISTURBED: Cell<bool> = const { Cell::new(false) };
}

/// Makes all clients of the calling test wait for elections from now on.
pub(crate) fn note_disturbance() {
    IS_DISTURBED.set(true);
}

/// Which requests of a client are repeated while JetStream is unavailable.
#[derive(Default)]
pub(crate) struct Patience {
    has_called: bool,
    stored_subjects: BTreeSet<String>,
    expects_elections: bool,
}

impl Patience {
    fn allows_elections(&self) -> bool {
        self.expects_elections || IS_DISTURBED.get()
    }
}

impl Client {
    /// Repeats this client's requests from now on, because the test stops servers or moves leaders.
    pub fn expect_elections(&mut self) {
        self.patience.expects_elections = true;
    }

    /// Sends one request to `$JS.API.<endpoint>`. `body` is JSON, as a value or as text, or `""`.
    #[track_caller]
    pub fn js(&mut self, endpoint: &str, body: impl Display) -> Value {
        if MOVES.iter().any(|part| endpoint.contains(part)) {
            note_disturbance();
        }
        self.request(&format!("$JS.API.{endpoint}"), &body.to_string()).json()
    }

    /// Like [`Self::js`], but waits for a starting cluster and for expected elections.
    #[track_caller]
    pub fn js_settled(&mut self, endpoint: &str, body: impl Display) -> Value {
        self.repeat_while_unavailable(endpoint, &body.to_string()).0
    }

    /// Like [`Self::js_settled`], and asserts success.
    #[track_caller]
    pub fn js_ok(&mut self, endpoint: &str, body: impl Display) -> Value {
        let (response, is_repeated) = self.repeat_while_unavailable(endpoint, &body.to_string());
        let was_removed = ALREADY_REMOVED.iter().any(|(prefix, code)| {
            is_repeated && endpoint.starts_with(prefix) && response["error"]["err_code"] == *code
        });
        assert!(response.get("error").is_none() || was_removed, "{endpoint}: {response}");
        response
    }

    /// Returns the last response, and whether an earlier attempt may have taken effect.
    #[track_caller]
    fn repeat_while_unavailable(&mut self, endpoint: &str, body: &str) -> (Value, bool) {
        let (mut response, mut is_repeated) = (self.js(endpoint, body), false);
        let is_first = !std::mem::replace(&mut self.patience.has_called, true);
        if self.info["cluster"].is_string() && (is_first || self.patience.allows_elections()) {
            poll(|| {
                let is_unavailable = response["error"]["err_code"] == UNAVAILABLE;
                let is_offline = response["error"]["err_code"] == OFFLINE
                    || response["error"].to_string().contains("peer offline");
                if !is_unavailable && !is_offline {
                    return Some(());
                }
                is_repeated |= is_unavailable;
                response = self.js(endpoint, body);
                None
            });
        }
        (response, is_repeated)
    }

    /// Publishes message number `seq` of a stream, and asserts that it is stored there.
    ///
    /// The message id makes a retry idempotent. A retry cannot hide the loss of an acknowledged
    /// message, because that would lower the sequence.
    #[track_caller]
    pub fn store(&mut self, subject: &str, seq: u64, payload: &str) {
        let id = format!("Nats-Msg-Id: {seq}");
        let is_first = self.patience.stored_subjects.insert(subject.to_owned());
        let ack = if is_first || self.patience.allows_elections() {
            self.request_idempotent(subject, &[&id], payload)
        } else {
            let inbox = new_inbox();
            let sid = self.subscribe(&inbox);
            self.publish_message(subject, &inbox, &[&id], payload.as_bytes());
            let ack = self.message_of(sid);
            self.unsubscribe(sid);
            ack
        };
        assert_eq!(ack.json()["seq"], seq, "{}", ack.text());
    }

    /// Repeats a request while it has no responders or gets no response, as when it is sent to a
    /// former leader. nats-server also drops API requests while it has no leader.
    #[track_caller]
    pub fn request_idempotent(
        &mut self,
        subject: &str,
        headers: &[&str],
        payload: &str,
    ) -> Message {
        let inbox = new_inbox();
        let sid = self.subscribe(&inbox);
        let mut attempts = 0;
        let response = poll(|| {
            attempts += 1;
            self.publish_message(subject, &inbox, headers, payload.as_bytes());
            self.message_within(sid, RESEND_INTERVAL).filter(|reply| !reply.is_no_responders())
        });
        self.unsubscribe(sid);
        if attempts > 1 {
            // Discard the responses to the other attempts.
            self.flush();
            while self.message_within(sid, Duration::ZERO).is_some() {}
        }
        assert!(response.is_some(), "no response to {subject}");
        response.unwrap()
    }
}
