//! How a new leader tells a consumer's clients what they have missed.
//!
//! A leader that has crashed cannot notify its clients, so the next leader does it:
//!
//! - Waiting pull requests were lost in the crash. The new leader sends their clients
//!   `409 Leadership Change`, so that they pull again at once instead of waiting for two missed
//!   heartbeats. To make that possible, every leader records the reply subjects (*inboxes*) of pull
//!   requests that ask for heartbeats. Clients that pull continuously reuse their inbox, so few
//!   requests cause a write.
//! - The former leader may have recorded a delivery but not sent it. With `ack_policy: none`, the
//!   message is never redelivered. Such a push consumer therefore sends a heartbeat at once, from
//!   which an ordered client sees the gap.
//!
//! A request that waits in the backlog of a busy stream is not recorded yet. A leader that steps
//! down ends such requests itself. If it crashes instead, the inboxes that it has inherited cover
//! the clients that have just pulled again. So those inboxes stay recorded after their 409.
//!
//! The client of an ordered consumer must not get that 409. On nats-server such a consumer does not
//! move with its stream's leader, so the Go client passes the 409 to the application as an error,
//! and some applications exit. So its pull requests end as if they had expired, with 408 and the
//! numbers of messages and bytes that are left. The client subtracts those from what it expects,
//! and pulls again.
//!
//! A new leader does not know what is left, so it reports the size of the largest request that the
//! consumer has had. With smaller numbers, a client might think that messages are still to come,
//! and not pull again. A huge constant would not do either: the JavaScript client adds any excess
//! to its next request, and would be sent the whole stream at once.

use std::collections::BTreeSet;

use ringmesh_base::api::JsOp;
use ringmesh_base::ids::AccountId;
use ringmesh_routing::router::Delivered;
use serde::{Deserialize, Serialize};

use super::Consumer;
use super::config::AckPolicy;
use super::persist::decode_definition;
use super::pull::{EXPIRED, Pull, PullRequest, pending_headers};
use super::table::Consumers;
use crate::api::Request;
use crate::bus::{Destination, Subscription};
use crate::codec;
use crate::core::{Core, MESSAGE_VISITS};
use crate::operation::GatedBus;
use crate::stream::log::MessageLog;
use crate::stream::table::Key;

/// The status of a request whose stream gets another leader.
pub(crate) const LEADERSHIP_CHANGE: &str = "409 Leadership Change";
/// The status of a request whose server shuts down.
pub(crate) const SERVER_SHUTDOWN: &str = "409 Server Shutdown";

/// The most reply subjects that a consumer records, and the longest in bytes. A client whose reply
/// subject is not recorded notices a leader change by its missed heartbeats.
const INBOXES_MAX: usize = 1024;
const INBOX_BYTES_MAX: usize = 256;
/// How many reply subjects of ended requests may stay recorded, plus one for each waiting request.
const ENDED_MAX: usize = 8;

/// The reply subjects in a consumer's [`Key::Inboxes`].
#[derive(Debug, Default)]
pub(super) struct Inboxes {
    subjects: BTreeSet<Box<[u8]>>,
    /// A former leader recorded the subjects, and their clients have not been notified yet.
    is_inherited: bool,
}

/// The largest batch and the largest `max_bytes` that an ordered consumer has been asked for. It is
/// stored under [`Key::LargestPull`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PullSize {
    messages: u64,
    /// 0 if the requests have no `max_bytes`.
    bytes: u64,
}

impl Pull {
    /// Whether the request's reply subject is recorded while it waits.
    pub(crate) fn is_recorded(&self) -> bool {
        self.heartbeat.is_some() && self.reply.len() <= INBOX_BYTES_MAX
    }
}

impl Consumers {
    /// Ends `message` with `status` if it is a pull request. The message has waited in the backlog
    /// of a stream that now stops.
    pub(crate) fn end_queued_pull(
        &self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        log: &MessageLog,
        message: &Delivered,
        status: &str,
    ) {
        if !matches!(Subscription::of(message), Subscription::Consumer | Subscription::Api) {
            return;
        }
        let Some((JsOp::ConsumerNext, request)) = Request::parse(message) else { return };
        let Some(reply) = &message.reply else { return };
        core.spend_work(MESSAGE_VISITS);
        let to = Destination::response(log.account, reply);
        if is_hidden(status, log.commits.is_replicated)
            && self.is_ordered(log, request.consumer())
            && let Ok(pull) = PullRequest::parse(request.body)
        {
            let headers = Pull::new(pull, reply, core.now).pending_headers();
            core.send_status(bus, to, EXPIRED, &headers);
        } else {
            core.send_status(bus, to, status, "");
        }
    }

    /// Whether the stream has an ordered consumer of this name, even if it is not loaded yet.
    fn is_ordered(&self, log: &MessageLog, name: &str) -> bool {
        if let Some(slot) = self.slot_of(name) {
            return self[slot].config.is_ordered();
        }
        let value = log.messages.value(&Key::Consumer(name).encode()).unwrap_or_default();
        decode_definition(name, &value).is_ok_and(|(_, config)| config.is_ordered())
    }
}

impl Consumer {
    /// Prepares a consumer that a new leader has loaded from the stream's table, the replicated
    /// key-value map in which the former leader has recorded the inboxes.
    pub(super) fn take_over(&mut self, core: &Core) {
        let Some(persistence) = &self.persistence else { return };
        let value = persistence.table.value(&Key::Inboxes(&self.name).encode()).unwrap_or_default();
        for subject in codec::series(&value).flatten() {
            self.inboxes.subjects.insert(subject);
            self.inboxes.is_inherited = true;
        }
        if self.config.is_ordered() {
            let value = persistence.table.value(&Key::LargestPull(&self.name).encode());
            self.largest_pull = value.and_then(|value| codec::series(&value).flatten().next());
        }
        if let Some(push) = &mut self.push {
            push.owes_heartbeat =
                core.options.is_replicated && self.config.ack_policy == AckPolicy::None;
        }
    }

    /// Ends the pull requests that waited at the former leader.
    pub(crate) fn end_inherited_pulls(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        account: AccountId,
    ) {
        if !std::mem::take(&mut self.inboxes.is_inherited) {
            return;
        }
        let (status, headers) = self.status_of_lost_pulls(LEADERSHIP_CHANGE);
        for subject in &self.inboxes.subjects {
            core.spend_work(MESSAGE_VISITS);
            let to = Destination::response(account, subject);
            core.send_status_when_committed(bus, to, status, &headers);
        }
    }

    /// Whether this is an ordered consumer that must not show `status` to its client. Its pull
    /// requests then end with 408, as if they had expired.
    pub(super) fn hides(&self, status: &str) -> bool {
        // Only a replicated stream records `largest_pull`, and only such a stream outlives a
        // shutdown.
        self.config.is_ordered() && is_hidden(status, self.largest_pull.is_some())
    }

    /// The status and headers that end a pull request whose remaining message and byte counts are
    /// unknown, for example because it waited at the former leader.
    pub(super) fn status_of_lost_pulls<'a>(&self, status: &'a str) -> (&'a str, String) {
        match self.largest_pull.filter(|_| self.hides(status)) {
            Some(PullSize { messages, bytes }) => (EXPIRED, pending_headers(messages, bytes)),
            None => (status, String::new()),
        }
    }

    /// Records the size of a new request to an ordered consumer, if it is the largest so far.
    pub(crate) fn record_pull_size(&mut self, pull: &Pull) {
        let Some(persistence) = self.persistence.as_ref().filter(|_| self.config.is_ordered())
        else {
            return;
        };
        let before = self.largest_pull.unwrap_or_default();
        let largest = PullSize {
            messages: before.messages.max(pull.left),
            bytes: before.bytes.max(pull.bytes_left.unwrap_or(0)),
        };
        if largest != before {
            self.largest_pull = Some(largest);
            persistence.table.put(&Key::LargestPull(&self.name).encode(), &codec::encode(&largest));
        }
    }

    /// Records the reply subject of a new request that [`is_recorded`](Pull::is_recorded).
    pub(crate) fn record_inbox(&mut self, core: &Core, reply: &[u8]) {
        let Some(persistence) = &self.persistence else { return };
        let subjects = &mut self.inboxes.subjects;
        if subjects.contains(reply) {
            return;
        }
        let key = Key::Inboxes(&self.name).encode();
        let mut value = Vec::new();
        // The subjects of ended requests stay in the stored list. Append until the list has about
        // twice as many subjects as there are waiting requests, and then rewrite it with only the
        // subjects of waiting requests. Longer lists are rewritten less often, so the cost per
        // request is constant.
        if subjects.len() < INBOXES_MAX.min(2 * self.pulls.waiting.len() + ENDED_MAX) {
            subjects.insert(reply.into());
            codec::append(&mut value, &reply);
            persistence.table.extend(&key, &value);
        } else {
            core.spend_work(self.pulls.waiting.len());
            let recorded = self.pulls.waiting.iter().rev().filter(|pull| pull.is_recorded());
            *subjects = recorded.take(INBOXES_MAX / 2).map(|pull| pull.reply.clone()).collect();
            for subject in subjects.iter() {
                codec::append(&mut value, subject);
            }
            persistence.table.put(&key, &value);
        }
    }
}

/// Whether the client of an ordered consumer must not see `status`.
fn is_hidden(status: &str, is_replicated: bool) -> bool {
    status == LEADERSHIP_CHANGE || (status == SERVER_SHUTDOWN && is_replicated)
}
