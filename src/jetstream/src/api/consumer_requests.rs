//! Requests addressed to one consumer: pull (`MSG.NEXT`) and `RESET`.
//!
//! An accepted pull request joins the consumer's queue. A rejected request normally gets a status
//! message such as `409 Exceeded MaxWaiting`, not a JSON error. A reset moves the consumer to a
//! given sequence or back to its ack floor, and responds with the consumer's info.
//!
//! A pull's `permit` counts its memory towards the account's quota.

use ringmesh_base::api::JsOp;
use ringmesh_base::duration::show_signed;
use ringmesh_base::ids::AccountId;
use ringmesh_proto::headers;
use ringmesh_routing::router::Delivered;
use serde::{Deserialize, Serialize};

use super::consumers::ConsumerInfo;
use super::handle::ConsumerHandle;
use super::{ApiResult, Request, json_response};
use crate::bus::Destination;
use crate::consumer::Consumer;
use crate::consumer::acks::send_no_responders;
use crate::consumer::config::{DeliverPolicy, PriorityPolicy};
use crate::consumer::pull::{Pull, PullRequest};
use crate::core::Core;
use crate::error::{API_LEVEL, ApiError};
use crate::json;
use crate::operation::GatedBus;
use crate::quotas::Resource;
use crate::refusals;
use crate::stream::headers::has_level;
use crate::stream::messages::Messages;
use crate::stream::{Stream, config};
use crate::streams::Streams;
use crate::time::span;

#[derive(Default, Deserialize)]
#[serde(default)]
struct ResetRequest {
    seq: u64,
}

impl Streams {
    /// Handles `$JS.API.CONSUMER.MSG.NEXT.<stream>.<consumer>` and the matching `RESET` subject.
    pub(crate) fn on_consumer_request(
        &mut self,
        op: JsOp,
        request: &Request<'_>,
        bus: &mut GatedBus<'_>,
    ) {
        let mut handle = self.consumer_handle(request);
        // The stream has been deleted, or has another leader, since the request was routed.
        if handle.stream().is_err() {
            return;
        }
        // A `direct` consumer is hidden from clients.
        let found = handle.get().ok().filter(|(consumer, ..)| !consumer.config.direct);
        let Some((consumer, _, core)) = found else {
            let message = request.message;
            return send_no_responders(&mut self.core, bus, message.account, message);
        };
        let Some(reply) = &request.message.reply else { return };
        if op == JsOp::ConsumerReset {
            let result = self.check_room(op, request);
            let result = result.and_then(|()| reset(self.consumer_handle(request), request, bus));
            return self.finish_request(op, request, result, bus);
        }
        let block = &request.message.body[..request.message.header_len as usize];
        // `has_level` is false if the header `Nats-Required-Api-Level` asks for more than we
        // support.
        let rejected = match (consumer.config.is_push(), has_level(block, config::LEVEL)) {
            (true, _) => "409 Consumer is push based",
            (false, false) => "412 Required Api Level",
            (false, true) => return handle.pull(request.body, reply, bus),
        };
        core.send_status(bus, Destination::response(request.message.account, reply), rejected, "");
    }
}

fn reset(
    mut handle: ConsumerHandle<'_>,
    request: &Request<'_>,
    bus: &mut GatedBus<'_>,
) -> ApiResult {
    let (consumer, ..) = handle.get()?;
    let slot = consumer.slot;
    let (stream, _) = handle.stream()?;
    let seq = stream.consumers[slot].check_reset(request.message, &stream.messages)?;
    let block = &request.message.body[..request.message.header_len as usize];
    // A request with this header gets the stream's identity in the same header of the response.
    if headers::value(block, b"Nats-Stream-Identity").is_some() {
        request.identity.replace(stream.identity());
    }
    handle.reset(request, seq, bus)
}

pub(super) fn reset_response(
    stream: &Stream,
    core: &Core,
    bus: &mut GatedBus<'_>,
    slot: u32,
    reset_seq: u64,
) -> ApiResult {
    #[derive(Serialize)]
    struct Reset<'a> {
        #[serde(flatten)]
        info: ConsumerInfo<'a>,
        reset_seq: u64,
    }
    json_response(&Reset { info: ConsumerInfo::new(stream, core, bus, slot), reset_seq })
}

/// The most pull requests that may wait at a consumer, whatever its `max_waiting`.
/// Some operations walk all of them at once, and the default is 128 times lower.
const WAITING_MAX: usize = 65_536;

/// Why a pull request is refused. It displays as the status line of the response.
#[derive(Debug, thiserror::Error)]
enum PullError {
    #[error("400 Bad Request - {0}")]
    BadRequest(String),
    #[error("404 No Messages")]
    NoMessages,
    #[error("408 Requests Pending")]
    RequestsPending,
    #[error("409 Exceeded MaxRequestBatch of {0}")]
    MaxBatch(i64),
    #[error("409 Exceeded MaxRequestExpires of {}", show_signed(*.0))]
    MaxExpires(i64),
    #[error("409 Exceeded MaxRequestMaxBytes of {0}")]
    MaxBytes(i64),
    #[error("409 Exceeded MaxWaiting")]
    MaxWaiting,
    #[error("423 Nats-Pin-Id mismatch")]
    PinMismatch,
}

impl Consumer {
    /// Validates a pull request and charges it to the account, or sends the status that rejects it.
    pub(crate) fn admit_pull(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        account: AccountId,
        body: &[u8],
        reply: &[u8],
    ) -> Option<Pull> {
        self.active_at = core.now;
        core.spend_work(body.len() / 16);
        let rejected = match self.parse_pull(body) {
            Err(text) => Err(PullError::BadRequest(text)),
            Ok(request) => {
                let has_heartbeat = request.idle_heartbeat > 0;
                let mut checked = self.check_pull(core, &request);
                if matches!(checked, Err(PullError::MaxWaiting | PullError::RequestsPending)) {
                    // The queue may be full of requests whose clients have gone. Only a delivery
                    // would otherwise notice that, and there may be nothing to deliver. So drop
                    // those requests and check again.
                    core.spend_work(self.pulls.waiting.len());
                    self.pulls.waiting.retain(|pull| pull.has_interest(bus, account, core.now));
                    checked = self.check_pull(core, &request);
                }
                if matches!(checked, Err(PullError::MaxWaiting))
                    && self.pulls.waiting.len() >= WAITING_MAX
                {
                    refusals::note_bound(core, account, "pull requests per consumer");
                }
                match checked {
                    // Drop the request silently. A client that expects heartbeats would mistake the
                    // 409 status for a heartbeat.
                    Err(PullError::MaxWaiting) if has_heartbeat => return None,
                    checked => checked.map(|()| request),
                }
            }
        };
        match rejected {
            Err(error) => {
                core.send_status(
                    bus,
                    Destination::response(account, reply),
                    &error.to_string(),
                    "",
                );
                None
            }
            Ok(request) => {
                let is_expired = request.expires < 0;
                let mut pull = Pull::new(request, reply, core.now);
                if is_expired {
                    let to = Destination::response(account, reply);
                    core.send_status(bus, to, "408 Request Timeout", &pull.pending_headers());
                    return None;
                }
                pull.permit = core.quotas.acquire(account, Resource::PullBytes, pull.memory_size());
                if pull.permit.is_none() {
                    refusals::note(core, account, Resource::PullBytes);
                    let to = Destination::response(account, reply);
                    core.send_status(bus, to, &PullError::MaxWaiting.to_string(), "");
                    return None;
                }
                Some(pull)
            }
        }
    }

    /// Parses a pull request. A request that is only a number cannot name a priority group, so it
    /// joins the consumer's first group.
    fn parse_pull(&self, body: &[u8]) -> Result<PullRequest, String> {
        let mut request = PullRequest::parse(body)?;
        if request.is_bare
            && let Some(group) = self.config.priority_groups.first()
        {
            request.group.clone_from(group);
        }
        Ok(request)
    }

    fn check_pull(&mut self, core: &Core, request: &PullRequest) -> Result<(), PullError> {
        let config = &self.config;
        if config.max_batch > 0 && request.batch > config.max_batch {
            return Err(PullError::MaxBatch(config.max_batch));
        }
        if config.max_expires > 0 && request.expires > config.max_expires {
            return Err(PullError::MaxExpires(config.max_expires));
        }
        if config.max_bytes > 0 && request.max_bytes > config.max_bytes {
            return Err(PullError::MaxBytes(config.max_bytes));
        }
        if request.idle_heartbeat > 0 && request.idle_heartbeat > request.expires / 2 {
            return Err(PullError::BadRequest("heartbeat value too large".into()));
        }
        self.check_group(core, request)?;
        if request.no_wait {
            core.spend_work(self.pulls.waiting.len() / 8);
            let requested =
                self.pulls.waiting.iter().map(|pull| pull.left).fold(0, u64::saturating_add);
            let available = self.state.available();
            // With an expiry, even a `no_wait` request joins the queue when nothing is available.
            if available == 0 && request.expires == 0 {
                return Err(PullError::NoMessages);
            }
            // The requests that already wait will take all available messages.
            if available > 0 && available < requested {
                return Err(PullError::RequestsPending);
            }
        }
        let max = usize::try_from(self.config.max_waiting).unwrap_or(0).min(WAITING_MAX);
        if self.pulls.waiting.len() >= max { Err(PullError::MaxWaiting) } else { Ok(()) }
    }

    /// Checks the priority group fields of a request against the consumer's policy. A request from
    /// the client to which its group is pinned also renews the pin.
    fn check_group(&mut self, core: &Core, request: &PullRequest) -> Result<(), PullError> {
        let config = &self.config;
        let bad = |reason: &str| Err(PullError::BadRequest(reason.into()));
        let policy = config.priority_policy;
        let overflows = request.min_pending > 0 || request.min_ack_pending > 0;
        if overflows && policy != PriorityPolicy::Overflow {
            return bad("Not a Overflow Priority consumer");
        }
        if !request.id.is_empty() && policy != PriorityPolicy::PinnedClient {
            return bad("Not a Pinned Client Priority consumer");
        }
        if !(0..=9).contains(&request.priority) {
            return bad("Priority must be between 0 and 9");
        }
        if policy == PriorityPolicy::None {
            return Ok(());
        }
        if request.group.is_empty() {
            return bad("Priority Group missing");
        }
        if !config.priority_groups.contains(&request.group) {
            return bad("Invalid Priority Group");
        }
        if request.id.is_empty() {
            return Ok(());
        }
        let until = core.now + span(config.priority_timeout);
        let pin = self.pulls.pins.iter_mut().find(|pin| *pin.group == *request.group);
        match pin {
            Some(pin) if *pin.id == *request.id => {
                pin.until = until;
                Ok(())
            }
            Some(_) => Err(PullError::PinMismatch),
            None => Ok(()),
        }
    }

    /// Validates a reset request. Returns the target sequence, or 0 for the ack floor.
    fn check_reset(&self, request: &Delivered, messages: &Messages) -> Result<u64, ApiError> {
        let rejected =
            |text: &str| Err(ApiError::new(400, 10204, format!("invalid reset: {text}")));
        let (block, body) = request.body.split_at(request.header_len as usize);
        if !has_level(block, config::LEVEL) {
            return Err(API_LEVEL);
        }
        let ResetRequest { seq } = json::read_optional_lenient(&body[..body.len() - 2])?;
        // A reset must not go back beyond the start that the deliver policy sets. For `Last`, `New`
        // and `LastPerSubject` the configuration does not say where that start was.
        match self.config.deliver_policy {
            _ if seq == 0 => Ok(seq),
            DeliverPolicy::All => Ok(seq),
            DeliverPolicy::ByStartTime => {
                let time = self.config.opt_start_time.unwrap_or_default().wall();
                let start = ringmesh_storage::blocking(|| messages.first_at(time));
                if seq >= start { Ok(seq) } else { rejected("below start time") }
            }
            DeliverPolicy::ByStartSequence if seq >= self.config.opt_start_seq => Ok(seq),
            DeliverPolicy::ByStartSequence => rejected("below start seq"),
            DeliverPolicy::Last | DeliverPolicy::New | DeliverPolicy::LastPerSubject => {
                rejected("not allowed")
            }
        }
    }
}
