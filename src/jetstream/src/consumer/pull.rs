//! Pull requests and priority groups.
//!
//! A client asks a pull consumer for a batch of messages. The request waits as a `Pull` in the
//! consumer's queue, `Pulls`, until its batch is complete, it expires, or its client goes away.
//! Waiting requests normally take turns, one message each. A priority policy changes which request
//! is next. Under `pinned_client`, for example, a group is *pinned* to one client, and only
//! requests with that client's pin id get messages.
//!
//! A delivery may be held. The status that ends a request must not overtake the request's
//! deliveries, so it goes through the consumer's `Window`, which keeps them in order.

use std::collections::VecDeque;
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_base::subject::without_gateway_prefix;
use ringmesh_ring::{Time, WallTime};
use serde::Deserialize;

use super::config::PriorityPolicy;
use super::held::{Needs, Window};
use super::state::AckState;
use crate::bus::{Destination, PublishOutcome};
use crate::core::{Core, MESSAGE_VISITS};
use crate::error::Cause;
use crate::json;
use crate::operation::GatedBus;
use crate::quotas::Permit;

/// The status of a request that has expired.
pub(super) const EXPIRED: &str = "408 Request Timeout";
/// The longest priority group or pin id in a request, in bytes. Valid names are much shorter.
const NAME_MAX: usize = 64;
/// The shortest heartbeat interval, so that an idle pull cannot keep a shard busy.
const HEARTBEAT_MIN: Duration = Duration::from_millis(10);
/// A pull request from another cluster can arrive before the interest in its reply subject does.
/// For this long, the request is assumed to have interest.
const GATEWAY_GRACE: Duration = Duration::from_secs(2);

/// The body of a pull request. Unknown fields are ignored.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct PullRequest {
    pub(crate) batch: i64,
    pub(crate) expires: i64,
    pub(crate) no_wait: bool,
    pub(crate) max_bytes: i64,
    pub(crate) idle_heartbeat: i64,
    pub(crate) group: String,
    pub(crate) min_pending: u64,
    pub(crate) min_ack_pending: u64,
    /// The pin id that the client has received under `pinned_client`; empty if it has none.
    pub(crate) id: String,
    pub(crate) priority: i64,
    /// The body is not JSON, and so cannot name a priority group.
    #[serde(skip)]
    pub(crate) is_bare: bool,
}

impl PullRequest {
    /// Parses JSON or a bare batch size. Anything else requests one message.
    pub(crate) fn parse(body: &[u8]) -> Result<Self, String> {
        let text = body.trim_ascii();
        if text.starts_with(b"{") {
            let request = json::parse(text).and_then(json::from_value::<Self>);
            let request = request.map_err(|error| {
                let text = match error.cause() {
                    Some(Cause::InvalidJson(text)) => text.as_str(),
                    _ => &*error.description,
                };
                text.replace(char::is_control, " ")
            })?;
            if request.group.len().max(request.id.len()) > NAME_MAX {
                return Err("group or id is too long".into());
            }
            return Ok(request);
        }
        let number = std::str::from_utf8(text).ok().and_then(|text| text.parse().ok());
        Ok(Self { batch: number.unwrap_or(1), is_bare: true, ..Self::default() })
    }
}

/// A waiting pull request.
#[derive(Debug)]
pub(crate) struct Pull {
    pub(crate) reply: Box<[u8]>,
    /// Identifies the request in monitoring.
    pub(crate) pull_id: u32,
    /// Messages remaining in the batch.
    pub(crate) left: u64,
    /// The request had no batch size, which means one message.
    has_default_batch: bool,
    /// Messages delivered for this request so far.
    pub(crate) sent: u64,
    /// What remains of `max_bytes`, if set.
    pub(crate) bytes_left: Option<u64>,
    /// When it expires, if ever.
    pub(crate) expires: Option<Time>,
    /// After its first message, the request ends as soon as no more messages are available.
    pub(crate) no_wait: bool,
    /// The request does not wait for a first message either.
    pub(crate) at_once: bool,
    pub(crate) heartbeat: Option<Duration>,
    received_at: Time,
    /// When it last received a message or heartbeat.
    pub(crate) last_sent: Time,
    pub(crate) group: Box<str>,
    pub(crate) min_pending: u64,
    pub(crate) min_ack_pending: u64,
    pub(crate) id: Box<str>,
    /// Under the policy `prioritized`, the request with the lowest value is served first.
    pub(crate) priority: u8,
    /// Charges the request's memory to the account, once the request is queued.
    pub(crate) permit: Option<Permit>,
}

impl Pull {
    pub(crate) fn new(request: PullRequest, reply: &[u8], now: Time) -> Self {
        let nanos = |number: i64| u64::try_from(number).unwrap_or(0);
        let expires = nanos(request.expires);
        Self {
            reply: reply.into(),
            pull_id: ringmesh_routing::outbound::pull_id(reply),
            left: nanos(request.batch).max(1),
            has_default_batch: request.batch <= 0,
            sent: 0,
            bytes_left: Some(nanos(request.max_bytes)).filter(|bytes| *bytes > 0),
            expires: (expires > 0).then(|| now + Duration::from_nanos(expires)),
            no_wait: request.no_wait,
            at_once: request.no_wait && expires == 0,
            heartbeat: match nanos(request.idle_heartbeat) {
                0 => None,
                interval => Some(Duration::from_nanos(interval).max(HEARTBEAT_MIN)),
            },
            received_at: now,
            last_sent: now,
            group: request.group.into(),
            min_pending: request.min_pending,
            min_ack_pending: request.min_ack_pending,
            id: request.id.into(),
            priority: u8::try_from(request.priority).unwrap_or(0),
            permit: None,
        }
    }

    /// The bytes that it occupies while it waits.
    pub(crate) fn memory_size(&self) -> usize {
        size_of::<Self>() + self.reply.len() + self.group.len() + self.id.len()
    }

    /// The time of its expiry or next heartbeat.
    fn deadline(&self) -> Option<Time> {
        self.expires.into_iter().chain(self.next_heartbeat()).min()
    }

    fn next_heartbeat(&self) -> Option<Time> {
        self.heartbeat.map(|interval| self.last_sent + interval)
    }

    pub(crate) fn is_expired(&self, now: Time) -> bool {
        self.expires.is_some_and(|at| at <= now)
    }

    /// Whether it ends when no message is available.
    pub(crate) const fn ends_when_drained(&self) -> bool {
        self.at_once || (self.no_wait && self.sent > 0)
    }

    /// Whether its reply subject still has interest.
    pub(crate) fn has_interest(
        &self,
        bus: &mut GatedBus<'_>,
        account: AccountId,
        now: Time,
    ) -> bool {
        match without_gateway_prefix(&self.reply) {
            Some(inbox) => {
                now < self.received_at + GATEWAY_GRACE || bus.has_interest(account, inbox, None)
            }
            None => bus.has_interest(account, &self.reply, None),
        }
    }

    /// Whether the reply subject has a gateway prefix. Deliveries to it are routed by that prefix,
    /// so publishing them does not reveal that the client has gone.
    pub(crate) fn has_gateway_prefix(&self) -> bool {
        without_gateway_prefix(&self.reply).is_some()
    }

    /// Sends the status that ends the request, behind any of its deliveries that are held.
    fn end(
        &self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        (account, window): Outlet<'_>,
        status: &str,
        headers: &str,
    ) {
        let to = Destination::response(account, &self.reply);
        // Without deliveries there is nothing to overtake, so the status can skip the window.
        if self.sent == 0 {
            core.send_status(bus, to, status, headers);
        } else {
            window.send_status(core, bus, (to, None), (status, headers), Needs::Order);
        }
    }

    /// The `Nats-Pending-*` headers for the unfulfilled part of the request.
    pub(crate) fn pending_headers(&self) -> String {
        let left = if self.has_default_batch { 0 } else { self.left };
        pending_headers(left, self.bytes_left.unwrap_or(0))
    }
}

/// The headers that tell a client how much of a request will not be delivered.
pub(super) fn pending_headers(messages: u64, bytes: u64) -> String {
    format!("Nats-Pending-Messages: {messages}\r\nNats-Pending-Bytes: {bytes}\r\n")
}

/// The client that a priority group is pinned to.
#[derive(Debug)]
pub(crate) struct Pin {
    pub(crate) group: Box<str>,
    pub(crate) id: Box<str>,
    /// The date of the pinning.
    pub(crate) since: WallTime,
    /// When the pin expires, unless the client pulls again.
    pub(crate) until: Time,
}

/// Where a consumer's status messages go: the account, and the window that keeps them behind the
/// consumer's held deliveries.
pub(super) type Outlet<'a> = (AccountId, &'a mut Window);

/// The waiting requests and the pins of a pull consumer.
#[derive(Debug, Default)]
pub(crate) struct Pulls {
    /// The requests, in the order in which they are served unless they have priorities.
    pub(crate) waiting: VecDeque<Pull>,
    pub(crate) pins: Vec<Pin>,
}

impl Pulls {
    /// The index of the request to serve next.
    ///
    /// Under `overflow`, a request with `min_pending` or `min_ack_pending` is served only while the
    /// consumer has at least that many undelivered or unacknowledged messages.
    pub(super) fn next(&self, policy: PriorityPolicy, state: &AckState) -> Option<usize> {
        let mut waiting = self.waiting.iter();
        match policy {
            PriorityPolicy::None => (!self.waiting.is_empty()).then_some(0),
            PriorityPolicy::Overflow => {
                let (pending, open_acks) = (state.cursor.num_pending, state.pending_count() as u64);
                waiting.position(|pull| {
                    (pull.min_pending == 0 && pull.min_ack_pending == 0)
                        || (pull.min_pending > 0 && pending >= pull.min_pending)
                        || (pull.min_ack_pending > 0 && open_acks >= pull.min_ack_pending)
                })
            }
            PriorityPolicy::Prioritized => {
                let first = waiting.enumerate().min_by_key(|(index, pull)| (pull.priority, *index));
                first.map(|(index, _)| index)
            }
            // A request without a pin id waits while its group is pinned. A request with a pin id
            // is selected even if that id is stale, so that the caller can reject it (see
            // `has_lost_pin`).
            PriorityPolicy::PinnedClient => {
                waiting.position(|pull| !pull.id.is_empty() || self.pin_of(&pull.group).is_none())
            }
        }
    }

    /// Whether the request carries a stale pin id.
    pub(super) fn has_lost_pin(&self, index: usize) -> bool {
        let pull = &self.waiting[index];
        !pull.id.is_empty() && self.pin_of(&pull.group).is_none_or(|pin| pin.id != pull.id)
    }

    /// Whether delivering to the request would pin its group.
    pub(super) fn is_pinned_next(&self, policy: PriorityPolicy, index: usize) -> bool {
        policy == PriorityPolicy::PinnedClient && self.pin_of(&self.waiting[index].group).is_none()
    }

    pub(crate) fn pin_of(&self, group: &str) -> Option<&Pin> {
        self.pins.iter().find(|pin| *pin.group == *group)
    }

    /// When a request or a pin expires next, or a heartbeat is due.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        let pins = self.pins.iter().map(|pin| pin.until);
        self.waiting.iter().filter_map(Pull::deadline).chain(pins).min()
    }

    /// Charges a delivery of `size` bytes to a request. Returns whether that completes it.
    pub(super) fn on_delivered(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        outlet: Outlet<'_>,
        policy: PriorityPolicy,
        (index, size): (usize, u64),
    ) -> bool {
        let pull = &mut self.waiting[index];
        pull.left -= 1;
        pull.sent += 1;
        pull.last_sent = core.now;
        if let Some(left) = &mut pull.bytes_left {
            *left -= size;
        }
        if pull.left > 0 && pull.bytes_left != Some(0) {
            // Move the request to the back, so that requests take turns. With priorities, the order
            // of arrival breaks ties and must stay.
            if policy != PriorityPolicy::Prioritized
                && let Some(pull) = self.waiting.remove(index)
            {
                self.waiting.push_back(pull);
            }
            return false;
        }
        // Only a request that leaves part of its `max_bytes` unused gets a status, which tells the
        // client how many bytes remain.
        if pull.bytes_left.is_some_and(|left| left > 0) {
            self.end(core, bus, outlet, index, "409 Batch Completed");
        } else {
            self.waiting.remove(index);
        }
        true
    }

    /// Ends a request with a status and its remaining message and byte counts.
    pub(super) fn end(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        outlet: Outlet<'_>,
        index: usize,
        status: &str,
    ) {
        if let Some(pull) = self.waiting.remove(index) {
            pull.end(core, bus, outlet, status, &pull.pending_headers());
        }
    }

    /// Ends the `no_wait` requests, because no message is available.
    pub(super) fn end_drained(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        (account, window): Outlet<'_>,
    ) {
        self.waiting.retain(|pull| {
            if pull.ends_when_drained() {
                pull.end(core, bus, (account, window), "404 No Messages", "");
            }
            !pull.ends_when_drained()
        });
    }

    /// Ends the requests that must not wait for a busy key: `no_wait` requests, and requests that
    /// already have some messages. Returns whether any request ended.
    ///
    /// A client may collect a whole batch before it acknowledges anything. It would keep the keys
    /// of its messages busy, and so block the rest of its own batch until the request expires.
    pub(super) fn end_blocked(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        (account, window): Outlet<'_>,
    ) -> bool {
        let before = self.waiting.len();
        self.waiting.retain(|pull| {
            let outlet = (account, &mut *window);
            if pull.ends_when_drained() {
                pull.end(core, bus, outlet, "404 No Messages", "");
            } else if pull.sent > 0 {
                pull.end(core, bus, outlet, EXPIRED, &pull.pending_headers());
            } else {
                return true;
            }
            false
        });
        self.waiting.len() < before
    }

    /// Ends the requests that have expired, drops requests whose client has gone, and sends the
    /// heartbeats that are due, with `headers`. Returns whether it has ended any with a status.
    ///
    /// A `no_wait` request can still be queued here, if messages are available but
    /// `max_ack_pending` is reached. As in nats-server, it ends as soon as any request's expiry or
    /// heartbeat is due. Clients rely on this. It stays queued if `awaits_commit` is set, which
    /// says that the consumer has a message for it and only waits for a commit.
    pub(super) fn expire(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        (account, window): Outlet<'_>,
        headers: &str,
        awaits_commit: bool,
    ) -> bool {
        core.spend_work(self.waiting.len() * MESSAGE_VISITS);
        let mut deadlines = self.waiting.iter().filter_map(Pull::deadline);
        let is_due = !awaits_commit && deadlines.any(|at| at <= core.now);
        let mut has_ended = false;
        self.waiting.retain_mut(|pull| {
            let outlet = (account, &mut *window);
            if pull.is_expired(core.now) {
                pull.end(core, bus, outlet, EXPIRED, &pull.pending_headers());
            } else if is_due && pull.ends_when_drained() {
                pull.end(core, bus, outlet, "404 No Messages", "");
            } else if pull.next_heartbeat().is_some_and(|at| at <= core.now) {
                pull.last_sent = core.now;
                let to = Destination::response(account, &pull.reply);
                return core.send_status(bus, to, "100 Idle Heartbeat", headers)
                    != PublishOutcome::NoInterest;
            } else {
                return pull.has_interest(bus, account, core.now);
            }
            has_ended = true;
            false
        });
        has_ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_requests_are_json_or_a_batch_size_that_defaults_to_one() {
        let batch = |body: &str| PullRequest::parse(body.as_bytes()).map(|request| request.batch);
        assert_eq!(batch(""), Ok(1));
        assert_eq!(batch("5"), Ok(5));
        assert_eq!(batch("garbage"), Ok(1));
        assert_eq!(batch(r#"{"batch":3,"group":null,"unknown":1}"#), Ok(3));
        assert_eq!(Pull::new(PullRequest::default(), b"r", Time::ZERO).left, 1);
        assert!(batch(r#"{"batch":"#).is_err());
    }
}
