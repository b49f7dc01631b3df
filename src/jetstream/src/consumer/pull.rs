//! Pull requests and priority groups.

use ringmesh_base::ids::AccountId;
use ringmesh_base::subject::without_gateway_prefix;
use serde::Deserialize;

use super::Consumer;
use super::config::PriorityPolicy;
use super::held::{Needs, Window};
use crate::bus::Destination;
use crate::core::Core;
use crate::error::Cause;
use crate::json;
use crate::operation::GatedBus;
use crate::quotas::Permit;

/// Bytes of a priority group or pin id. Valid ones are much shorter.
const NAME_MAX: usize = 64;
/// The shortest heartbeat interval, in nanoseconds, so that an idle pull cannot keep a shard busy.
const HEARTBEAT_MIN: u64 = 10_000_000;
/// How long a pull from another cluster may be ahead of its interest, in nanoseconds.
const GATEWAY_GRACE: u64 = 2_000_000_000;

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
    /// Messages remaining in the batch.
    pub(crate) left: u64,
    /// The request had no batch size, which means one message.
    has_default_batch: bool,
    pub(crate) sent: u64,
    /// What remains of `max_bytes`, if set.
    pub(crate) bytes_left: Option<u64>,
    /// When it expires, if ever.
    pub(crate) expires: Option<u64>,
    /// After its first message, it ends as soon as no more are available.
    pub(crate) no_wait: bool,
    /// It does not wait for a first message either.
    pub(crate) at_once: bool,
    pub(crate) heartbeat: u64,
    received_at: u64,
    /// When it last received a message or heartbeat.
    pub(crate) last_sent: u64,
    pub(crate) group: Box<str>,
    pub(crate) min_pending: u64,
    pub(crate) min_ack_pending: u64,
    pub(crate) id: Box<str>,
    pub(crate) priority: u8,
    /// Covers it once it is queued.
    pub(crate) permit: Option<Permit>,
}

impl Pull {
    pub(crate) fn new(request: PullRequest, reply: &[u8], now: u64) -> Self {
        let nanos = |number: i64| u64::try_from(number).unwrap_or(0);
        let expires = nanos(request.expires);
        Self {
            reply: reply.into(),
            left: nanos(request.batch).max(1),
            has_default_batch: request.batch <= 0,
            sent: 0,
            bytes_left: Some(nanos(request.max_bytes)).filter(|bytes| *bytes > 0),
            expires: (expires > 0).then(|| now.saturating_add(expires)),
            no_wait: request.no_wait,
            at_once: request.no_wait && expires == 0,
            heartbeat: match nanos(request.idle_heartbeat) {
                0 => 0,
                interval => interval.max(HEARTBEAT_MIN),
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
    pub(crate) fn deadline(&self) -> u64 {
        let end = self.expires.unwrap_or(u64::MAX);
        let beat = if self.heartbeat > 0 {
            self.last_sent.saturating_add(self.heartbeat)
        } else {
            u64::MAX
        };
        end.min(beat)
    }

    pub(crate) fn is_expired(&self, now: u64) -> bool {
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
        now: u64,
    ) -> bool {
        match without_gateway_prefix(&self.reply) {
            Some(inbox) => {
                now < self.received_at + GATEWAY_GRACE || bus.has_interest(account, inbox, None)
            }
            None => bus.has_interest(account, &self.reply, None),
        }
    }

    /// Whether its deliveries are routed by a gateway prefix, and so do not fail without interest.
    pub(crate) fn has_gateway_prefix(&self) -> bool {
        without_gateway_prefix(&self.reply).is_some()
    }

    /// Sends the status that ends the request, behind any of its deliveries that are held.
    pub(super) fn end(
        &self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        (account, window): (AccountId, &mut Window),
        status: &str,
        headers: &str,
    ) {
        let to = Destination::response(account, &self.reply);
        if self.sent == 0 {
            core.send_status(bus, to, status, headers);
        } else {
            window.send_status(core, bus, (to, None), (status, headers), Needs::Order);
        }
    }

    /// The `Nats-Pending-*` headers for the unfulfilled part of the request.
    pub(crate) fn pending_headers(&self) -> String {
        let bytes = self.bytes_left.unwrap_or(0);
        let left = if self.has_default_batch { 0 } else { self.left };
        format!("Nats-Pending-Messages: {left}\r\nNats-Pending-Bytes: {bytes}\r\n")
    }
}

/// The client that a priority group is pinned to.
#[derive(Debug)]
pub(crate) struct Pin {
    pub(crate) group: Box<str>,
    pub(crate) id: Box<str>,
    /// The date of the pinning.
    pub(crate) since: u64,
    /// When the pin expires, unless the client pulls again.
    pub(crate) until: u64,
}

impl Consumer {
    /// The index of the pull request to serve next.
    pub(crate) fn next_pull(&self) -> Option<usize> {
        let open = self.waiting.iter().enumerate();
        match self.config.priority_policy {
            PriorityPolicy::None => (!self.waiting.is_empty()).then_some(0),
            PriorityPolicy::Overflow => {
                let (pending, open_acks) = (self.num_pending, self.pending.len() as u64);
                let is_served = |pull: &Pull| {
                    (pull.min_pending == 0 && pull.min_ack_pending == 0)
                        || (pull.min_pending > 0 && pending >= pull.min_pending)
                        || (pull.min_ack_pending > 0 && open_acks >= pull.min_ack_pending)
                };
                open.into_iter().find(|(_, pull)| is_served(pull)).map(|(index, _)| index)
            }
            PriorityPolicy::Prioritized => {
                open.min_by_key(|(index, pull)| (pull.priority, *index)).map(|(index, _)| index)
            }
            PriorityPolicy::PinnedClient => {
                // A request with a stale pin id is selected so that it gets rejected.
                let is_next =
                    |pull: &Pull| !pull.id.is_empty() || self.pin_of(&pull.group).is_none();
                open.into_iter().find(|(_, pull)| is_next(pull)).map(|(index, _)| index)
            }
        }
    }

    /// Whether the request carries a stale pin id.
    pub(crate) fn has_lost_pin(&self, pull_index: usize) -> bool {
        let pull = &self.waiting[pull_index];
        !pull.id.is_empty() && self.pin_of(&pull.group).is_none_or(|pin| pin.id != pull.id)
    }

    /// Whether delivering to the request would pin its group.
    pub(crate) fn is_pinned_next(&self, pull_index: usize) -> bool {
        self.config.priority_policy == PriorityPolicy::PinnedClient
            && self.pin_of(&self.waiting[pull_index].group).is_none()
    }

    pub(crate) fn pin_of(&self, group: &str) -> Option<&Pin> {
        self.pins.iter().find(|pin| *pin.group == *group)
    }

    /// Moves a request to the back of the queue, for round-robin delivery.
    pub(crate) fn rotate(&mut self, index: usize) {
        if self.config.priority_policy != PriorityPolicy::Prioritized
            && let Some(pull) = self.waiting.remove(index)
        {
            self.waiting.push_back(pull);
        }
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
        assert_eq!(Pull::new(PullRequest::default(), b"r", 0).left, 1);
        assert!(batch(r#"{"batch":"#).is_err());
    }
}
