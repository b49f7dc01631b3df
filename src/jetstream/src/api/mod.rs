//! The `$JS.API.` requests that a stream's leader handles: dispatch to the handlers, and encoding
//! of responses.
//!
//! A handler gets the parsed `Request` and a handle to the one stream or consumer that the subject
//! names, and returns JSON or an error. This module adds the `type` field, sends the response and
//! publishes the audit advisory.
//!
//! The *node* is the layer above, which routes each request to its stream's leader. It decides some
//! requests itself, such as the deletion of a stream, and uses this module only to respond.
//!
//! A handler may start a task that outlasts one turn of the event loop, such as a large purge. The
//! request is then *suspended*, and a `Completion` says which response to build when the task has
//! finished. A get request that must wait for the disk or for a commit is parked instead, and later
//! starts again, or continues if it is in the middle of a batch.
//!
//! Responses go through a `GatedBus`, which holds them back until the stream's changes have
//! committed.

pub(super) mod consumer_requests;
pub(super) mod consumers;
pub(super) mod handle;
pub(super) mod messages;
pub(super) mod streams;

use std::cell::{Cell, RefCell};

use ringmesh_auth::account::Accounts;
use ringmesh_base::api::{self, Call, JsOp, Object};

use ringmesh_proto::headers;
use ringmesh_routing::router::{ClientDetails, Delivered};
use serde::Serialize;

use self::handle::{ConsumerHandle, ReadHandle, StreamHandle};
use self::messages::GetRequest;
use super::backup::{restore, snapshot};
use super::bus::{Destination, MessageBus};
use super::core::Core;
use super::error::{API_LEVEL, ApiError, NOT_ENABLED, STORAGE_MAX, UNAVAILABLE};
use super::json::{self, is_default};
use super::operation::GatedBus;
use super::refusals;
use super::stream::Stream;
use super::stream::config;
use super::stream::headers::has_level;
use super::stream::messages::COUNT_WAIT;
use super::stream::select::Selected;
use super::streams::Streams;

/// The bytes of JSON that count as one unit of a turn's work budget when they are parsed or built.
const JSON_BYTES_PER_VISIT: usize = 2;
/// The longest `Nats-Request-Info` header that advisories repeat. It is limited because a snapshot
/// or a restore keeps the header in memory while it runs.
const DISCLOSED_BYTES_MAX: usize = 16 << 10;
/// A page of a list response ends with the entry that reaches this size. A full page of 256 infos
/// fits unless they average 16 KiB, where about 1 KiB is usual.
pub(crate) const PAGE_BYTES: usize = 4 << 20;

/// A parsed API request.
pub(crate) struct Request<'a> {
    pub(crate) message: &'a Delivered,
    pub(crate) call: Call<'a>,
    pub(crate) body: &'a [u8],
    /// The `Nats-Stream-Identity` to return, if the handler sets one.
    pub(crate) identity: RefCell<String>,
    /// Set if the response has to wait for the tasks of the stream in this slot.
    suspended: Cell<Option<(u32, Completion)>>,
    /// The messages of a get request, if it needs a search or a subject scan.
    selected: Option<Selected>,
    /// The body of a get request, if that search has parsed it.
    get: Cell<Option<GetRequest>>,
}

/// The response to build once a stream's tasks have finished.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Completion {
    Success,
    Purged,
    StreamUpdated,
    StreamInfo,
    /// The info of the consumer in this slot.
    ConsumerInfo(u32),
    /// The info of the consumer in this slot, with its new start sequence.
    ConsumerReset(u32, u64),
    /// The result of a `ConsumerRedrive` request.
    Redriven,
    /// Dispatch a get request again, now that its subject scan has selected the messages.
    Get,
}

impl Completion {
    /// Builds the response, or suspends the request if the stream's tasks have not finished.
    fn after_tasks(
        self,
        stream: &mut Stream,
        core: &mut Core,
        request: &Request<'_>,
        bus: &mut GatedBus<'_>,
    ) -> ApiResult {
        if stream.tasks.is_running() {
            request.suspended.set(Some((stream.slot, self)));
            // This result is never sent: `finish_request` sees `suspended`, and ignores it.
            return Ok(Vec::new());
        }
        match self {
            Self::Success => success(),
            Self::Get => unreachable!("a get request is dispatched again"),
            Self::Redriven => json_response(&stream.tasks.redriven),
            Self::Purged => streams::complete_purge(stream, core, request),
            Self::StreamUpdated => streams::describe(stream, core),
            Self::StreamInfo => streams::complete_info(stream, core, request),
            Self::ConsumerInfo(slot) => {
                json_response(&consumers::ConsumerInfo::new(stream, core, bus, slot))
            }
            Self::ConsumerReset(slot, seq) => {
                consumer_requests::reset_response(stream, core, bus, slot, seq)
            }
        }
    }
}

/// A request that waits for the tasks that it has started.
pub(crate) struct SuspendedRequest {
    message: Delivered,
    identity: String,
    stream: u32,
    completion: Completion,
}

impl SuspendedRequest {
    pub(crate) fn into_message(self) -> Delivered {
        self.message
    }
}

impl<'a> Request<'a> {
    pub(crate) fn parse(message: &'a Delivered) -> Option<(JsOp, Self)> {
        let call = api::resolve(message.account, &message.subject)?;
        let body = &message.body[message.header_len as usize..message.body.len() - 2];
        let (identity, suspended) = (RefCell::default(), Cell::new(None));
        Some((
            call.jetstream()?,
            Self { message, call, body, identity, suspended, selected: None, get: Cell::new(None) },
        ))
    }

    /// The stream named in the subject.
    pub(crate) fn stream(&self) -> &str {
        self.call.names[0].unwrap_or_default()
    }

    /// The header block, which may be empty.
    pub(crate) fn headers(&self) -> &[u8] {
        &self.message.body[..self.message.header_len as usize]
    }

    /// The requesting client, for advisories.
    pub(crate) fn client(&self, accounts: &Accounts) -> Client {
        let block = &self.message.body[..self.message.header_len as usize];
        let disclosed = headers::value(block, headers::REQUEST_INFO.as_bytes());
        if let Some(disclosed) = disclosed {
            let disclosed = Some(disclosed).filter(|json| json.len() <= DISCLOSED_BYTES_MAX);
            let fields = disclosed.and_then(|json| serde_json::from_slice(json).ok());
            return Client::Disclosed(fields.unwrap_or_default());
        }
        let requester = self.message.requester.clone().unwrap_or_default();
        Client::Own {
            id: requester.cid,
            acc: accounts.name(self.message.account).into(),
            user: requester.user,
            details: requester.details,
            kind: "Client",
        }
    }

    /// Sends an encoded response, with the stream's identity if the request has succeeded.
    fn respond(&self, bus: &mut GatedBus<'_>, is_ok: bool, response: &[u8]) {
        let Some(reply) = &self.message.reply else { return };
        let identity = self.identity.borrow();
        let mut text =
            if is_ok && !identity.is_empty() { identity_block(&identity) } else { Vec::new() };
        let header_len = u32::try_from(text.len()).unwrap_or(0);
        text.extend_from_slice(response);
        bus.send(Destination::response(self.message.account, reply), header_len, &text);
    }

    /// The consumer named in the subject; empty if there is none.
    pub(crate) fn consumer(&self) -> &str {
        self.call.names[1].unwrap_or_default()
    }
}

/// A JSON response without its `type` field, or an error.
pub(crate) type ApiResult = Result<Vec<u8>, ApiError>;

/// Serializes a successful response.
pub(crate) fn json_response(value: &impl Serialize) -> ApiResult {
    let mut out = Vec::new();
    json::write(&mut out, value);
    Ok(out)
}

#[derive(Serialize)]
struct Success {
    success: bool,
}

pub(crate) fn success() -> ApiResult {
    json_response(&Success { success: true })
}

/// The offset and subject filter of a list request.
#[derive(Debug, Default, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PageRequest {
    pub(crate) offset: i64,
    pub(crate) subject: String,
}

/// The paging fields of a list response.
#[derive(Serialize)]
pub(crate) struct Page {
    pub(crate) total: usize,
    pub(crate) offset: usize,
    pub(crate) limit: usize,
}

impl Page {
    pub(crate) fn new(total: usize, offset: i64, limit: usize) -> Self {
        Self { total, offset: usize::try_from(offset).unwrap_or(0).min(total), limit }
    }

    /// Returns the entries of `list` that belong to this page.
    pub(crate) fn of<T>(&self, mut list: Vec<T>) -> Vec<T> {
        list.drain(..self.offset.min(list.len()));
        list.truncate(self.limit);
        list
    }

    /// Collects the page's entries until they reach [`PAGE_BYTES`]. A page that ends early reports
    /// its length as `limit`, because some clients add `limit` to the offset to get the next page.
    pub(crate) fn fill<T>(
        &mut self,
        entries: impl Iterator<Item = T>,
        size: impl Fn(&T) -> usize,
    ) -> Vec<T> {
        let (mut page, mut bytes) = (Vec::new(), 0);
        for entry in entries {
            bytes += size(&entry);
            page.push(entry);
            if bytes >= PAGE_BYTES {
                self.limit = page.len();
                break;
            }
        }
        page
    }
}

/// A header block with `Nats-Stream-Identity`.
pub(crate) fn identity_block(identity: &str) -> Vec<u8> {
    format!("NATS/1.0\r\nNats-Stream-Identity: {identity}\r\n\r\n").into_bytes()
}

impl Streams {
    /// Dispatches an API request. Like nats-server, it ignores subjects that name no API operation.
    pub(crate) fn on_request(&mut self, message: &Delivered, bus: &mut GatedBus<'_>) {
        let Some((op, mut request)) = Request::parse(message) else { return };
        self.core.spend_work(request.body.len() / JSON_BYTES_PER_VISIT);
        // Some get requests, such as `last_by_subj` with a wildcard, must first scan the stream's
        // subjects to select their messages. That scan is a task, and may take several turns.
        if let Some(selection) = self.start_selection(op, &mut request) {
            let slot = match selection {
                Ok(slot) => slot,
                // Not a failure: the request must wait for the disk first.
                Err((slot, wait)) => return self.park_request(slot, wait, message, bus),
            };
            let tasks = &mut self.streams[slot as usize].tasks;
            if tasks.is_running() {
                return self.suspend_request(&request, slot, Completion::Get);
            }
            request.selected = Some(std::mem::take(&mut tasks.selected));
        }
        self.dispatch(op, &request, bus);
    }

    fn suspend_request(&mut self, request: &Request<'_>, stream: u32, completion: Completion) {
        let (message, identity) = (request.message.clone(), request.identity.take());
        self.streams[stream as usize].tasks.has_request = true;
        self.backlogs.suspend(stream, SuspendedRequest { message, identity, stream, completion });
    }

    fn dispatch(&mut self, op: JsOp, request: &Request<'_>, bus: &mut GatedBus<'_>) {
        match op {
            JsOp::ConsumerNext | JsOp::ConsumerReset => self.on_consumer_request(op, request, bus),
            JsOp::DirectGet => self.on_direct_get(request, bus),
            _ => self.on_tenant_request(op, request, bus),
        }
    }

    /// Handles a request that gets a regular API response, in JSON with a `type` field.
    fn on_tenant_request(&mut self, op: JsOp, request: &Request<'_>, bus: &mut GatedBus<'_>) {
        let result = match self.admit(request) {
            Err(error) => Err(error),
            Ok(()) if op == JsOp::MessageGet => {
                match messages::get(self.read_handle(request), request) {
                    Ok(result) => result,
                    Err((slot, wait)) => {
                        return self.park_request(slot, wait, request.message, bus);
                    }
                }
            }
            Ok(()) => {
                // An info waits apart from the stream's backlog, so that publishes go on meanwhile.
                if op == JsOp::StreamInfo
                    && let Some(slot) = self.find(request.message.account, request.stream())
                    && let Err(pending) =
                        self.streams[slot as usize].messages.await_count(self.core.now, COUNT_WAIT)
                {
                    return self.park_request(slot, pending.into(), request.message, bus);
                }
                self.call(op, request, bus)
            }
        };
        self.finish_request(op, request, result, bus);
    }

    /// Responds to a request whose tasks have finished.
    pub(crate) fn resume_request(&mut self, suspended: &SuspendedRequest, bus: &mut GatedBus<'_>) {
        let SuspendedRequest { message, identity, stream, completion } = suspended;
        let Some((op, mut request)) = Request::parse(message) else { return };
        request.identity.replace(identity.clone());
        if matches!(completion, Completion::Get) {
            let tasks = &mut self.streams[*stream as usize].tasks;
            request.selected = Some(std::mem::take(&mut tasks.selected));
            return self.dispatch(op, &request, bus);
        }
        let stream = &mut self.streams[*stream as usize];
        let result = completion.after_tasks(stream, &mut self.core, &request, bus);
        self.finish_request(op, &request, result, bus);
    }

    /// Sends the response and the audit advisory, unless the request is suspended.
    fn finish_request(
        &mut self,
        op: JsOp,
        request: &Request<'_>,
        result: ApiResult,
        bus: &mut GatedBus<'_>,
    ) {
        let message = request.message;
        if let Some((stream, completion)) = request.suspended.take() {
            return self.suspend_request(request, stream, completion);
        }
        if let Err(error) = &result {
            refusals::note_error(&self.core, message.account, error);
        }
        let response = encode_response(response_type(op), &result);
        self.core.spend_work(response.len() / JSON_BYTES_PER_VISIT);
        request.respond(bus, result.is_ok(), &response);
        // Send no audit advisory for a fetched message, because its subscribers may not be allowed
        // to read the stream. Resets are not audited either.
        if (op == JsOp::MessageGet && result.is_ok()) || op == JsOp::ConsumerReset {
            return;
        }
        if let Some(account) = self.accounts.get_mut(message.account.index()) {
            account.requests += 1;
            account.errors += u64::from(result.is_err());
        }
        self.audit(request, &response[..response.len() - 2], bus);
    }

    /// Checks that the account has JetStream and that the required API level is supported.
    pub(crate) fn admit(&self, request: &Request<'_>) -> Result<(), ApiError> {
        if !self.is_enabled(request.message.account) {
            return Err(NOT_ENABLED);
        }
        let block = &request.message.body[..request.message.header_len as usize];
        if has_level(block, config::LEVEL) { Ok(()) } else { Err(API_LEVEL) }
    }

    /// Calls a handler with a handle that permits only what the operation may change. Operations
    /// without a handler here get `UNAVAILABLE`, but the node decides those and does not forward
    /// them.
    fn call(&mut self, op: JsOp, request: &Request<'_>, bus: &mut GatedBus<'_>) -> ApiResult {
        self.check_room(op, request)?;
        match op.changes() {
            None => read(op, self.read_handle(request), request, bus),
            Some(Object::Consumer) => {
                change_consumer(op, self.consumer_handle(request), request, bus)
            }
            Some(Object::Stream) => change_stream(op, self.stream_handle(request), request, bus),
            Some(Object::Cluster) => Err(UNAVAILABLE),
        }
    }

    /// Refuses a request whose effect a stream would discard, because its disk has no room.
    fn check_room(&self, op: JsOp, request: &Request<'_>) -> Result<(), ApiError> {
        let slot = self.find(request.message.account, request.stream());
        let stream = slot.map(|slot| &self.streams[slot as usize]);
        let Some(stream) = stream.filter(|stream| stream.log.is_read_only) else { return Ok(()) };
        let consumer = stream.consumers.slot_of(request.consumer());
        let is_refused = match op {
            JsOp::StreamPurge | JsOp::MessageDelete => true,
            // `resize_consumer` decides on these, once their configuration is known.
            JsOp::ConsumerCreate | JsOp::DurableCreate => false,
            _ => {
                op.changes() == Some(Object::Consumer)
                    && consumer.is_some_and(|slot| stream.consumers[slot].awaits_room(&stream.log))
            }
        };
        if is_refused { Err(STORAGE_MAX) } else { Ok(()) }
    }

    /// Responds to a request that the node has decided, with its audit advisory.
    pub(crate) fn respond(
        &mut self,
        message: &Delivered,
        result: ApiResult,
        bus: &mut dyn MessageBus,
    ) {
        if let Some((op, request)) = Request::parse(message) {
            self.operate(None, bus, |streams, bus| {
                streams.finish_request(op, &request, result, bus)
            });
        }
    }

    /// Publishes the API audit advisory.
    fn audit(&mut self, request: &Request<'_>, response: &[u8], bus: &mut GatedBus<'_>) {
        let message = request.message;
        if !bus.has_interest(message.account, b"$JS.EVENT.ADVISORY.API", None) {
            return;
        }
        let audit = Audit {
            server: &self.core.options.server_name.clone(),
            client: request.client(&self.core.accounts),
            subject: &String::from_utf8_lossy(&message.subject),
            request: &String::from_utf8_lossy(request.body),
            response: &String::from_utf8_lossy(response),
        };
        let (subject, kind) = ("ADVISORY.API", "advisory.v1.api_audit");
        self.core.send_advisory(bus, message.account, subject, kind, &audit);
    }
}

fn read(
    op: JsOp,
    handle: ReadHandle<'_>,
    request: &Request<'_>,
    bus: &mut GatedBus<'_>,
) -> ApiResult {
    match op {
        JsOp::StreamInfo => streams::info(handle, request, bus),
        JsOp::StreamSnapshot => snapshot::begin(handle, request, bus),
        JsOp::ConsumerNames => consumers::names(handle, request),
        JsOp::ConsumerList => consumers::list(handle, request, bus),
        JsOp::ConsumerInfo => consumers::info(handle, request, bus),
        _ => Err(UNAVAILABLE),
    }
}

fn change_consumer(
    op: JsOp,
    handle: ConsumerHandle<'_>,
    request: &Request<'_>,
    bus: &mut GatedBus<'_>,
) -> ApiResult {
    match op {
        JsOp::ConsumerCreate => consumers::create(handle, request, false, bus),
        JsOp::DurableCreate => consumers::create(handle, request, true, bus),
        JsOp::ConsumerDelete => consumers::delete(handle, request, bus),
        JsOp::ConsumerPause => consumers::pause(handle, request, bus),
        JsOp::ConsumerUnpin => consumers::unpin(handle, request, bus),
        JsOp::ConsumerRedrive => consumers::redrive(handle, request, bus),
        _ => Err(UNAVAILABLE),
    }
}

fn change_stream(
    op: JsOp,
    handle: StreamHandle<'_>,
    request: &Request<'_>,
    bus: &mut GatedBus<'_>,
) -> ApiResult {
    match op {
        JsOp::StreamCreate => streams::confirm_creation(handle, bus),
        JsOp::StreamUpdate => streams::confirm_update(handle, request, bus),
        JsOp::StreamPurge => streams::purge(handle, request, bus),
        JsOp::StreamRestore => restore::begin(handle, request, bus),
        JsOp::MessageDelete => messages::delete(handle, request),
        _ => Err(UNAVAILABLE),
    }
}

/// The error response for a stream or consumer request in the system account, which has no streams.
/// It ends with CR LF.
#[must_use]
pub fn system_account_rejection(op: JsOp) -> Vec<u8> {
    let kind = if op == JsOp::AccountInfo { response_type(op) } else { "system" };
    encode_response(kind, &Err(NOT_ENABLED))
}

/// Encodes a response with its `type` field and a trailing CR LF.
pub(crate) fn encode_response(kind: &str, result: &ApiResult) -> Vec<u8> {
    let mut text = Vec::with_capacity(512);
    text.extend_from_slice(b"{\"type\":\"io.nats.jetstream.api.v1.");
    text.extend_from_slice(kind.as_bytes());
    text.extend_from_slice(b"_response\"");
    match result {
        Ok(fields) => {
            // `fields` is a JSON object. Unless it is `{}`, append it without its braces.
            if fields.len() > 2 {
                text.push(b',');
                text.extend_from_slice(&fields[1..fields.len() - 1]);
            }
        }
        Err(error) => {
            text.extend_from_slice(b",\"error\":");
            json::write(&mut text, error);
            text.extend_from_slice(error_fields(kind).as_bytes());
        }
    }
    text.extend_from_slice(b"}\r\n");
    text
}

/// The zero-valued fields that nats-server includes in an error response.
fn error_fields(kind: &str) -> &'static str {
    match kind {
        "stream_purge" => r#","purged":0"#,
        "consumer_reset" => r#","reset_seq":0"#,
        "consumer_pause" => r#","paused":false,"pause_until":"0001-01-01T00:00:00Z""#,
        "stream_info" => r#","total":0,"offset":0,"limit":0"#,
        "stream_names" => r#","total":0,"offset":0,"limit":0,"streams":null"#,
        "stream_list" => r#","total":0,"offset":0,"limit":0,"streams":[]"#,
        "consumer_names" | "consumer_list" => r#","total":0,"offset":0,"limit":0,"consumers":[]"#,
        _ => "",
    }
}

/// Whether a request was published in `account` rather than imported into it.
///
/// Every server adds `Nats-Request-Info` when a request crosses a service import. The whole header
/// `block` is searched and every occurrence must agree, so neither a duplicate nor a malformed
/// preceding line can hide the server's header.
pub(crate) fn originates_in(block: &[u8], account: &str) -> bool {
    const HEADER: &[u8] = b"Nats-Request-Info:";
    #[derive(serde::Deserialize)]
    struct RequestInfo {
        acc: String,
    }
    memchr::memmem::find_iter(block, HEADER).all(|at| {
        let value = block[at + HEADER.len()..].split(|byte| *byte == b'\n').next();
        serde_json::from_slice::<RequestInfo>(value.unwrap_or_default())
            .is_ok_and(|info| info.acc == account)
    })
}

/// The schema name in the `type` field of a response.
pub(crate) fn response_type(op: JsOp) -> &'static str {
    match op {
        JsOp::AccountInfo => "account_info",
        JsOp::StreamCreate => "stream_create",
        JsOp::StreamUpdate => "stream_update",
        JsOp::StreamNames => "stream_names",
        JsOp::StreamList => "stream_list",
        JsOp::StreamInfo => "stream_info",
        JsOp::StreamDelete => "stream_delete",
        JsOp::StreamPurge => "stream_purge",
        JsOp::MessageGet => "stream_msg_get",
        JsOp::MessageDelete => "stream_msg_delete",
        JsOp::StreamSnapshot => "stream_snapshot",
        JsOp::StreamRestore => "stream_restore",
        JsOp::StreamStepDown => "stream_leader_stepdown",
        JsOp::StreamPeerRemove => "stream_remove_peer",
        JsOp::StreamPeerEvacuate => "stream_evacuate_peer",
        JsOp::StreamCancelMove => "stream_cancel_move",
        JsOp::ConsumerCreate => "consumer_create",
        JsOp::DurableCreate => "consumer_create",
        JsOp::ConsumerNames => "consumer_names",
        JsOp::ConsumerList => "consumer_list",
        JsOp::ConsumerInfo => "consumer_info",
        JsOp::ConsumerDelete => "consumer_delete",
        JsOp::ConsumerPause => "consumer_pause",
        JsOp::ConsumerUnpin => "consumer_unpin",
        JsOp::ConsumerRedrive => "consumer_redrive",
        JsOp::ConsumerStepDown => "consumer_leader_stepdown",
        JsOp::ConsumerPeerRemove => "consumer_remove_peer",
        JsOp::ConsumerPeerEvacuate => "consumer_evacuate_peer",
        JsOp::MetaStepDown => "meta_leader_stepdown",
        JsOp::MetaRescue => "meta_rescue",
        JsOp::MetaFinalize => "meta_upgrade_finalize",
        JsOp::ServerRemove => "meta_server_remove",
        JsOp::ServerEvacuate => "meta_server_evacuate",
        JsOp::AccountPurge => "account_purge",
        JsOp::AccountStreamMove => "stream_update",
        JsOp::AccountStreamCancelMove => "stream_cancel_move",
        JsOp::ConsumerReset => "consumer_reset",
        JsOp::ConsumerNext | JsOp::DirectGet => {
            unreachable!("streams and consumers write their own responses")
        }
    }
}

#[derive(Serialize)]
struct Audit<'a> {
    server: &'a str,
    client: Client,
    subject: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    request: &'a str,
    response: &'a str,
}

/// The `client` field of advisories.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum Client {
    /// A client of the advisory's account.
    Own {
        #[serde(skip_serializing_if = "is_default")]
        id: u64,
        acc: Box<str>,
        #[serde(skip_serializing_if = "str::is_empty")]
        user: Box<str>,
        #[serde(flatten)]
        details: ClientDetails,
        kind: &'static str,
    },
    /// What an import has disclosed about a client of another account.
    Disclosed(serde_json::Map<String, serde_json::Value>),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_forged_header_does_not_hide_the_importing_account() {
        let info = |account: &str| format!("Nats-Request-Info: {{\"acc\":\"{account}\"}}\r\n");
        let check =
            |lines: &str| originates_in(format!("NATS/1.0\r\n{lines}\r\n").as_bytes(), "SYS");
        assert!(check("") && check(&info("SYS")));
        for prefix in ["", "X", "\r\n", "Nats-Request-Info:", &info("SYS")] {
            assert!(!check(&format!("{prefix}{}", info("A"))), "{prefix}");
        }
    }
}
