//! Routes the API requests that a server has received, on its first shard.
//!
//! A request goes to the stream's leader if the local catalog has the stream, and otherwise to the
//! metadata leader, whose catalog is authoritative. Creating or updating a stream takes both: the
//! metadata leader commits the change, and the stream's leader responds once it has applied it.
//!
//! The requests that name one stream form a queue, and keep their order. For example, a client
//! sends `STREAM.CREATE` and `CONSUMER.CREATE` without waiting. The two take different paths, so
//! the second stays in the queue until the first has finished. A queue also waits while its
//! stream's leader is unknown. Conversely, a change of the stream waits for the requests before it,
//! or it could overtake them on its way through the metadata leader.
//!
//! An error says that the request has changed nothing, and never will. If a leader is lost while it
//! has a purge, nobody knows yet whether that purge will commit. Such a request gets no response,
//! as from nats-server, and its client's timeout says that the outcome is unknown.
//!
//! A small request can have a large response, so each request is charged the expected size of its
//! response. While the account's quota for responses is used up, requests wait in their queues.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use ringmesh_auth::permissions::Principal;
use ringmesh_base::api::{self, JsOp};
use ringmesh_base::ids::AccountId;
use ringmesh_replication::GroupId;
use ringmesh_ring::Time;
use ringmesh_routing::router::Delivered;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::calls::{Call, Finished, Owner, Target};
use super::context::{Context, HOLD};
use super::envelope::{Forwarded, Method, Outcome};
use super::operations::{Route, is_idempotent, route_of};
use super::{admin, gets, rescue, view};
use crate::api::streams::{LIST_BYTES_MAX, may_ask_for_lists};
use crate::api::{PAGE_BYTES, Request};
use crate::bus::{self, Destination, MessageBus, Subscription};
use crate::error::{NOT_CLUSTERED, STREAM_OFFLINE, TOO_MANY_REQUESTS, UNAVAILABLE};
use crate::json;
use crate::quotas::{Permit, RESPONSE_BYTES_MAX, Resource};
use crate::refusals;

/// The most forwarded requests per account that may await their responses, each of which can be
/// large.
const IN_FLIGHT_MAX: usize = 128;
/// The expected size of a response whose size the catalog cannot predict: a consumer's info, or a
/// page of names.
const UNKNOWN_RESPONSE_BYTES: usize = 1 << 20;
/// The memory of a routed request beside its message.
const OVERHEAD_BYTES: usize = 512;
/// How long a create or update waits for the stream's leader, once the catalog has the change.
/// Other requests wait for a leader for the shorter `HOLD`.
const STARTUP_HOLD: Duration = Duration::from_secs(10);
/// How long a request waits for its response in a cluster, where the response can be lost.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(15);
const STANDALONE_TIMEOUT: Duration = Duration::from_secs(600);

/// The requests that are being routed.
#[derive(Default)]
pub(super) struct Frontend {
    tenants: BTreeMap<AccountId, Tenant>,
    in_flight: BTreeMap<u64, Routed>,
    last_id: u64,
}

#[derive(Default)]
/// The requests of one account.
struct Tenant {
    in_flight: usize,
    /// By stream name. Requests that name no stream share the empty name.
    queues: BTreeMap<Box<str>, RequestQueue>,
    /// The names of the queues whose next request need not wait for requests in flight.
    ready: VecDeque<Box<str>>,
}

#[derive(Default)]
struct RequestQueue {
    waiting: VecDeque<Routed>,
    in_flight: usize,
    /// The part of the account's quota for responses that this queue's requests in flight take.
    responses: Option<Permit>,
    /// The queue is in its tenant's `ready` list.
    is_ready: bool,
    /// A request in flight must finish before the next one starts.
    is_blocked: bool,
    /// The queue's last request found no leader. The time that later requests have spent in the
    /// queue then counts towards their [`HOLD`], so that they do not each wait for the full time.
    is_failing: bool,
}

struct Routed {
    /// The request without its body, which is in `payload`.
    message: Delivered,
    payload: Bytes,
    op: JsOp,
    stream: Box<str>,
    arrived_at: Time,
    /// The expected size of its response.
    response_bytes: usize,
    /// The next request of its queue must wait for it, because it goes through the metadata leader
    /// or has to search for its stream's leader.
    is_blocking: bool,
    /// It no longer counts as in flight, and no longer blocks its queue.
    is_released: bool,
    /// The catalog has its change, or an attempt has ended with an unknown outcome.
    may_take_effect: bool,
    _permit: Permit,
}

impl Frontend {
    /// Handles a request without a domain prefix. Like nats-server, it ignores unknown subjects.
    pub(super) fn handle(
        &mut self,
        mut message: Delivered,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        let Some((op, request)) = Request::parse(&message) else { return };
        let is_admin = message.account == AccountId::SYSTEM;
        let stream: Box<str> = request.stream().into();
        // Ignore a request that another account has sent into the system account through an import,
        // because it would run with the rights of the system account.
        if is_admin && !admin::is_own_request(&message, ctx) {
            return;
        }
        if let Err(error) = admin::check_owner(op, message.account, ctx) {
            return ctx.respond(&message, Err(error), bus);
        }
        // An ordinary account must have JetStream, and we must support the request's API level.
        if !is_admin && let Err(error) = ctx.streams.admit(&request) {
            return ctx.respond(&message, Err(error), bus);
        }
        match route_of(op) {
            // `META.RESCUE` is for this very server, whichever server leads.
            Route::Server => return rescue::handle(&message, ctx, bus),
            Route::Membership | Route::StepDown if !ctx.is_clustered() => {
                return ctx.respond(&message, Err(NOT_CLUSTERED), bus);
            }
            Route::Stream if self.is_local(&message, &stream, ctx) => {
                return ctx.serve(message, bus);
            }
            Route::Stream | Route::StepDown | Route::Catalog | Route::Membership => {}
        }
        let (account, size) = (message.account, message.memory_size() + OVERHEAD_BYTES);
        let quotas = &mut ctx.streams.core.quotas;
        if !quotas.allows(account, Resource::ForwardedBytes, 1) {
            ctx.alerts.on_request_rejected();
            let (core, resource) = (&ctx.streams.core, Resource::ForwardedBytes);
            let error = refusals::refuse(core, account, resource, &TOO_MANY_REQUESTS);
            return ctx.respond(&message, Err(error), bus);
        }
        let permit = quotas.charge(account, Resource::ForwardedBytes, size);
        let response_bytes = response_size(op, &message, &stream, ctx, bus);
        let payload = std::mem::take(&mut message.body).into();
        let routed = Routed {
            message,
            payload,
            op,
            stream,
            arrived_at: ctx.now,
            response_bytes,
            is_blocking: false,
            is_released: false,
            may_take_effect: false,
            _permit: permit,
        };
        self.tenants.entry(account).or_default().push(routed);
        self.advance(account, ctx);
    }

    /// Handles a request under `$JS.<domain>.API.`.
    pub(super) fn handle_prefixed(
        &mut self,
        mut message: Delivered,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        let prefix = format!("$JS.{}.API.", ctx.options().domain);
        let Some(rest) = message.subject.strip_prefix(prefix.as_bytes()) else { return };
        // A write to a bucket is no API request. Publish it without the prefix, for the bucket's
        // stream to store.
        if rest.starts_with(b"$KV.") || rest.starts_with(b"$OBJ.") {
            message.subject = rest.into();
            return republish(&message, bus);
        }
        message.subject = [b"$JS.API.", rest].concat().into();
        message.subscription = Subscription::Api.id();
        let Some(call) = api::resolve(message.account, &message.subject) else { return };
        // A stream subscribes by itself to pull requests, consumer resets and direct gets, so these
        // three are not queued here. The code below takes them to their stream.
        if !call.jetstream().is_some_and(JsOp::is_served_by_asset) {
            return self.handle(message, ctx, bus);
        }
        let name = call.names[0].unwrap_or_default();
        if ctx.streams.stream_named(message.account, name).is_some() {
            ctx.serve(message, bus);
        } else if call.jetstream() == Some(JsOp::DirectGet) {
            gets::route(message, ctx, bus);
        } else if !ctx.options().requires_domain_prefix {
            // The stream is not on this shard. Publish the request without the prefix, as the
            // client could have done. It then follows the same path as the client's subscription to
            // the reply subject, and cannot overtake that subscription.
            republish(&message, bus);
        } else if let Some(group) = find(message.account, name, ctx) {
            // The cluster has members of another domain, so a request must not be published without
            // the prefix. Send it straight to the stream's leader.
            let is_pull = call.jetstream() == Some(JsOp::ConsumerNext);
            if let Err(mut message) = forward_with_reply(message, group, Owner::Nobody, ctx) {
                // The account has too many forwarded requests in progress. A pull expects error 429
                // as a status, and a reset as an API response.
                if is_pull {
                    message.subscription = Subscription::Consumer.id();
                }
                ctx.with_streams(bus, |streams, bus| streams.reject(&message, bus));
            }
        }
    }

    /// Whether the request can skip routing: a standalone server leads the stream on this shard,
    /// and no earlier request for the stream is queued or in flight.
    fn is_local(&self, message: &Delivered, name: &str, ctx: &Context) -> bool {
        let tenant = self.tenants.get(&message.account);
        !ctx.is_clustered()
            && tenant.is_none_or(|tenant| !tenant.queues.contains_key(name))
            && ctx.streams.stream_named(message.account, name).is_some()
    }

    /// Starts the waiting requests of an account that may go now.
    fn advance(&mut self, account: AccountId, ctx: &mut Context) {
        let Some(tenant) = self.tenants.get_mut(&account) else { return };
        while tenant.in_flight < IN_FLIGHT_MAX
            && ctx.streams.core.quotas.allows(account, Resource::ResponseBytes, 1)
            && let Some(name) = tenant.ready.pop_front()
        {
            let queue = tenant.queues.get_mut(&name).expect("a ready queue exists");
            queue.is_ready = false;
            let mut routed = queue.waiting.pop_front().expect("a ready queue has a request");
            let responses = queue.responses.get_or_insert_with(|| {
                ctx.streams.core.quotas.charge(account, Resource::ResponseBytes, 0)
            });
            responses.resize(responses.amount() + routed.response_bytes);
            self.last_id += 1;
            let since = if queue.is_failing { routed.arrived_at } else { ctx.now };
            routed.start(self.last_id, since + HOLD, ctx);
            tenant.in_flight += 1;
            queue.in_flight += 1;
            queue.is_blocked = routed.is_blocking;
            tenant.schedule(name);
            self.in_flight.insert(self.last_id, routed);
        }
        if tenant.in_flight == 0 && tenant.queues.is_empty() {
            self.tenants.remove(&account);
        }
    }

    /// Handles the outcome of forwarding a request to a leader: responds to the client, or forwards
    /// the request to the next leader.
    pub(super) fn on_finished(
        &mut self,
        id: u64,
        finished: &Finished,
        ctx: &mut Context,
        bus: &mut dyn MessageBus,
    ) {
        let Some(mut routed) = self.in_flight.remove(&id) else { return };
        let (account, payload) = (routed.message.account, &finished.payload);
        routed.may_take_effect |= finished.is_in_doubt && routed.op.changes().is_some();
        match finished.outcome {
            Outcome::Proceed(group, version) => {
                // After a mere lookup, nothing can have happened yet.
                routed.may_take_effect = version > 0;
                // Version 0 means that the metadata leader has only looked the stream up. Otherwise
                // the request creates or updates the stream, whose leader may not have started yet.
                let hold = if version == 0 { HOLD } else { STARTUP_HOLD };
                let call = routed.to_call(id, Some((group, version)), ctx.now + hold, ctx);
                let replicas = postcard::from_bytes(payload).unwrap_or_default();
                ctx.with_calls(|calls, network| calls.start_with_replicas(call, replicas, network));
                self.in_flight.insert(id, routed);
                return;
            }
            // The stream has been deleted while the request was on its way. Ask the metadata
            // leader, which knows whether a stream of that name exists now.
            Outcome::Retry(_) if matches!(route_of(routed.op), Route::Stream | Route::StepDown) => {
                let call = routed.to_call(id, None, ctx.now + HOLD, ctx);
                ctx.with_calls(|calls, network| calls.start(call, network));
                self.in_flight.insert(id, routed);
                return;
            }
            // The stream's leader can still refuse to confirm a creation or update, for example
            // because its backlog is full. That does not undo the change in the catalog.
            Outcome::Done(_)
                if routed.may_take_effect
                    && matches!(routed.op, JsOp::StreamCreate | JsOp::StreamUpdate)
                    && is_error(payload) =>
            {
                routed.log_doubt(&String::from_utf8_lossy(payload), ctx);
            }
            Outcome::Done(header_len) => {
                let is_valid = payload
                    .strip_suffix(b"\r\n")
                    .is_some_and(|content| content.len() >= header_len as usize);
                if is_valid && let Some(reply) = routed.message.reply.as_deref() {
                    bus::publish(
                        bus,
                        Destination::response(account, reply),
                        None,
                        header_len,
                        payload,
                    );
                }
            }
            // Mirrors, sources and MQTT sessions treat the error like a timeout, and recover sooner
            // with it.
            Outcome::Retry(_) | Outcome::Unavailable
                if routed.may_take_effect
                    && !matches!(routed.message.principal, Principal::Source | Principal::Mqtt) =>
            {
                routed.log_doubt("no leader has confirmed it", ctx);
            }
            Outcome::Retry(_) | Outcome::Unavailable => {
                routed.message.body = routed.payload.as_ref().into();
                let is_offline = routed.op == JsOp::StreamInfo
                    && find(account, &routed.stream, ctx)
                        .is_some_and(|group| view::is_offline(group, ctx));
                let error = if is_offline { STREAM_OFFLINE } else { UNAVAILABLE };
                ctx.respond(&routed.message, Err(error), bus);
            }
        }
        self.release(&mut routed, finished.outcome == Outcome::Unavailable, ctx);
    }

    /// Lets other requests proceed while this request waits for something slow: the erasure of a
    /// message waits for the disk, which may be full, and the deletion of a stream may wait for a
    /// silent server.
    pub(super) fn on_accepted(&mut self, id: u64, ctx: &mut Context) {
        if let Some(mut routed) = self.in_flight.remove(&id) {
            self.release(&mut routed, false, ctx);
            self.in_flight.insert(id, routed);
        }
    }

    /// Starts the requests that have waited for this one. `has_failed` means that it found no
    /// leader, or lost its leader.
    fn release(&mut self, routed: &mut Routed, has_failed: bool, ctx: &mut Context) {
        if std::mem::replace(&mut routed.is_released, true) {
            return;
        }
        let account = routed.message.account;
        let tenant = self.tenants.get_mut(&account).expect("it has a request in flight");
        tenant.in_flight -= 1;
        let queue = tenant.queues.get_mut(&routed.stream).expect("it has a request in flight");
        queue.in_flight -= 1;
        if let Some(responses) = &mut queue.responses {
            responses.resize(responses.amount() - routed.response_bytes);
        }
        if routed.is_blocking {
            (queue.is_blocked, queue.is_failing) = (false, has_failed);
        }
        tenant.schedule(routed.stream.clone());
        self.advance(account, ctx);
    }
}

impl Tenant {
    fn push(&mut self, routed: Routed) {
        let name = routed.stream.clone();
        self.queues.entry(name.clone()).or_default().waiting.push_back(routed);
        self.schedule(name);
    }

    /// Makes a queue ready if its next request may start, or removes it if it is idle.
    fn schedule(&mut self, name: Box<str>) {
        let queue = self.queues.get_mut(&name).expect("the queue exists");
        let Some(next) = queue.waiting.front() else {
            if queue.in_flight == 0 {
                self.queues.remove(&name);
            }
            return;
        };
        // A change of the stream goes through the metadata leader, and could take effect before the
        // earlier requests that are on their way to the stream's leader.
        let would_overtake =
            queue.in_flight > 0 && !name.is_empty() && route_of(next.op) == Route::Catalog;
        // A stream may have only as much in flight as its account has left, in requests and in
        // bytes. For example, a stream alone stops at 64 of the 128 requests, because 64 are left
        // then. (The account's totals include the stream's own part, so the sums below count that
        // part twice.) A stream that does not respond thus cannot block the account's other
        // streams.
        let has_its_bytes = queue.responses.as_ref().is_some_and(|responses| {
            responses.amount() + responses.account_total() >= RESPONSE_BYTES_MAX
        });
        let has_its_share = queue.in_flight > 0
            && (has_its_bytes || queue.in_flight + self.in_flight >= IN_FLIGHT_MAX);
        if !queue.is_ready && !queue.is_blocked && !would_overtake && !has_its_share {
            queue.is_ready = true;
            self.ready.push_back(name);
        }
    }
}

impl Routed {
    fn start(&mut self, id: u64, hold_until: Time, ctx: &mut Context) {
        let is_for_stream = matches!(route_of(self.op), Route::Stream | Route::StepDown);
        let group =
            if is_for_stream { find(self.message.account, &self.stream, ctx) } else { None };
        self.is_blocking = !self.stream.is_empty()
            && !group.is_some_and(|group| {
                ctx.with_calls(|calls, network| calls.knows_leader(group, network))
            });
        let call = self.to_call(id, group.map(|group| (group, 0)), hold_until, ctx);
        ctx.with_calls(|calls, network| calls.start(call, network));
    }

    /// Logs why the request gets no response.
    fn log_doubt(&self, reason: &str, ctx: &Context) {
        let Delivered { account, subject, .. } = &self.message;
        if ctx.streams.core.refusals.is_due(*account, "unknown outcome", ctx.now) {
            tracing::warn!(
                "JetStream request {:?} of account {:?} may take effect, and is unanswered: {:?}",
                String::from_utf8_lossy(subject),
                ctx.account_name(*account),
                reason.trim_end(),
            );
        }
    }

    /// The call that takes the request to its leader. `stream` is the stream's group and the
    /// version of the definition that the request needs, or `None` for the metadata leader.
    fn to_call(
        &self,
        id: u64,
        stream: Option<(GroupId, u64)>,
        hold_until: Time,
        ctx: &Context,
    ) -> Call {
        let request = Forwarded::new(&self.message, &ctx.streams.core.accounts, &ctx.cluster);
        let (target, method) = if let Some((group, version)) = stream {
            let from_catalog = match self.op {
                JsOp::StreamInfo => view::alternates(group, ctx),
                JsOp::StreamStepDown | JsOp::ConsumerStepDown => {
                    let body = &self.payload[self.message.header_len as usize..];
                    serde_json::json!(admin::candidates(body, ctx))
                }
                _ => Value::Null,
            };
            (Target::Leader(group), Method::Stream { group, version, from_catalog, request })
        } else {
            (Target::Metadata, Method::Catalog(request))
        };
        Call {
            target,
            method,
            payload: self.payload.clone(),
            owner: Owner::Frontend(id),
            // The second step of a create or update is safe to repeat. The change has committed,
            // and the stream's leader only reports the result.
            is_idempotent: is_idempotent(self.op)
                || (stream.is_some() && matches!(self.op, JsOp::StreamCreate | JsOp::StreamUpdate)),
            hold_until,
            timeout: if ctx.is_clustered() { CLUSTER_TIMEOUT } else { STANDALONE_TIMEOUT },
            _permit: None,
        }
    }
}

/// Whether an API response without headers reports an error.
fn is_error(response: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct Response {
        error: Option<IgnoredAny>,
    }
    serde_json::from_slice(response).is_ok_and(|Response { error }| error.is_some())
}

/// Estimates the size of the response to a request, in bytes.
fn response_size(
    op: JsOp,
    message: &Delivered,
    stream: &str,
    ctx: &Context,
    bus: &dyn MessageBus,
) -> usize {
    let account = message.account;
    let info = || find(account, stream, ctx).map_or(0, |group| ctx.index.info_bytes(group));
    let body = &message.body[message.header_len as usize..];
    let bytes = match op {
        JsOp::StreamList => {
            let streams = ctx.index.account(ctx.account_name(account));
            streams.map_or(0, |streams| streams.info_bytes).min(PAGE_BYTES)
        }
        // The stream's leader may have more memory than this server, and so allow longer lists.
        JsOp::StreamInfo if may_ask_for_lists(body) => LIST_BYTES_MAX,
        JsOp::StreamInfo | JsOp::StreamSnapshot => info(),
        JsOp::ConsumerList => PAGE_BYTES,
        // The message is encoded in Base64.
        JsOp::MessageGet => bus.max_payload() as usize / 3 * 4,
        JsOp::ConsumerInfo | JsOp::ConsumerReset | JsOp::ConsumerNames | JsOp::StreamNames => {
            UNKNOWN_RESPONSE_BYTES
        }
        // Other responses repeat at most the request.
        _ => json::escaped_len(body),
    };
    // One stream that does not respond must not take the whole quota.
    bytes.min(RESPONSE_BYTES_MAX / 4)
}

pub(super) fn find(account: AccountId, name: &str, ctx: &Context) -> Option<GroupId> {
    ctx.node.catalog().find(ctx.account_name(account), name).map(|assignment| assignment.group)
}

fn republish(message: &Delivered, bus: &mut dyn MessageBus) {
    let to = Destination::new(message.principal, message.account, &message.subject);
    bus::publish(bus, to, message.reply.as_deref(), message.header_len, &message.body);
}

/// Forwards a pull or a direct get, to which the stream responds by itself. Returns the message if
/// it has no reply subject, or if too many of its account's requests are in progress.
pub(super) fn forward_with_reply(
    message: Delivered,
    group: GroupId,
    owner: Owner,
    ctx: &mut Context,
) -> Result<(), Box<Delivered>> {
    let mut request = Forwarded::new(&message, &ctx.streams.core.accounts, &ctx.cluster);
    let size = message.memory_size() + OVERHEAD_BYTES;
    let permit = ctx.streams.core.quotas.acquire(message.account, Resource::ForwardedBytes, size);
    if permit.is_none() {
        refusals::note(&ctx.streams.core, message.account, Resource::ForwardedBytes);
    }
    if message.reply.is_none() || permit.is_none() {
        return Err(Box::new(message));
    }
    request.reply = message.reply;
    let call = Call {
        target: Target::Leader(group),
        method: Method::Stream { group, version: 0, from_catalog: Value::Null, request },
        payload: message.body.into(),
        owner,
        is_idempotent: false,
        hold_until: ctx.now + HOLD,
        timeout: HOLD,
        _permit: permit,
    };
    ctx.with_calls(|calls, network| calls.start(call, network));
    Ok(())
}
