//! The message API: `STREAM.MSG.GET`, `STREAM.MSG.DELETE` and direct get.
//!
//! A follower can serve direct gets too. Its `Stream` is then a reader (`is_reader`). A get that a
//! follower cannot serve goes to `unserved_gets`, from where it is routed again.
//!
//! A get has up to three stages. If it has wildcards, `Stream::plan` may start a subject scan that
//! selects the sequences. Then the bodies are read, which can park the request until the disk read
//! completes. Finally the responses are sent. A batched direct get keeps its place across waits, in
//! a `BatchedGet`; other gets simply start again.
//!
//! The response to a direct get leaves at once if it reveals only committed changes, and is
//! otherwise held until the commit. Removals count too: "not found" for a key that was just deleted
//! must wait, because a crash could bring the key back. A `Visible` is the proof that a response
//! may leave at once, so `None` in its place means that the response must be held.

use std::collections::VecDeque;

use data_encoding::BASE64;
use ringmesh_auth::permissions::gets::is_withheld;
use ringmesh_base::api::JsOp;
use ringmesh_base::backup::Record;
use ringmesh_base::mqtt::FOLLOWING_HEADER;
use ringmesh_base::subject;
use ringmesh_routing::outbound::ADOPTED_BYTES_MIN;
use ringmesh_routing::router::Delivered;
use ringmesh_storage::{ChangeId, Meta, Pending, Scan};
use serde::{Deserialize, Serialize};

use super::handle::{ReadHandle, StreamHandle};
use super::{ApiResult, Request, json_response, success};
use crate::bus::{Destination, MessageBus, PublishOutcome, Subscription};
use crate::core::{Core, MESSAGE_VISITS};
use crate::date::Date;
use crate::error::{ApiError, BAD_REQUEST, NO_MESSAGE, SEALED};
use crate::json::{self, Stamp};
use crate::operation::GatedBus;
use crate::outbox::{BodyBuf, Outgoing};
use crate::refusals;
use crate::stream::Stream;
use crate::stream::bodies::{Batch, BatchedGet, LoadedMessage, Reader, Wait};
use crate::stream::commit::Visible;
use crate::stream::config::LEVEL;
use crate::stream::get_flow::{Flow, Next};
use crate::stream::headers::{extend_headers, has_level, number_line, write_origin_headers};
use crate::stream::select::{Query, Selected, Selection};
use crate::streams::Streams;
use crate::time::stored_at;

/// The body of a get request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(super) struct GetRequest {
    seq: u64,
    last_by_subj: String,
    next_by_subj: String,
    start_time: Option<Date>,
    no_hdr: bool,
    batch: i64,
    max_bytes: i64,
    multi_last: Vec<String>,
    up_to_seq: u64,
    up_to_time: Option<Date>,
}

impl GetRequest {
    fn is_single(&self) -> bool {
        self.batch == 0
            && self.max_bytes == 0
            && self.multi_last.is_empty()
            && self.up_to_seq == 0
            && self.up_to_time.is_none()
    }

    /// Whether the request says where to start: by sequence, subject or time.
    fn has_start(&self) -> bool {
        let by_subject = !self.last_by_subj.is_empty() || !self.next_by_subj.is_empty();
        self.seq > 0 || by_subject || self.start_time.is_some()
    }

    /// Whether its selectors can be combined.
    fn is_valid(&self) -> bool {
        let by_many = !self.multi_last.is_empty();
        let by_last = !self.last_by_subj.is_empty();
        let by_time = self.start_time.is_some();
        let by_next = !self.next_by_subj.is_empty();
        (self.has_start() || by_many)
            && !(by_last && (self.seq > 0 || by_next || by_time || by_many || self.batch > 0))
            && !(by_next && by_many)
            && !(self.up_to_seq > 0 && self.up_to_time.is_some())
            && !(by_time && self.seq > 0)
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct DeleteRequest {
    pub(super) seq: u64,
    pub(super) no_erase: bool,
}

/// Whether the body of a `STREAM.MSG.DELETE` request asks to overwrite the message on disk, as it
/// does unless it sets `no_erase`.
pub(crate) fn is_erasure(body: &[u8]) -> bool {
    json::read_lenient::<DeleteRequest>(body).is_ok_and(|params| !params.no_erase)
}

#[derive(Serialize)]
struct GetResponse<'a> {
    message: MessageInfo<'a>,
    /// See [`FOLLOWING_HEADER`].
    #[serde(skip_serializing_if = "String::is_empty")]
    following: String,
}

#[derive(Serialize)]
struct MessageInfo<'a> {
    subject: &'a str,
    seq: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    hdrs: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    data: String,
    time: Stamp,
}

/// The default batch size, and the limit on subjects matched by `multi_last`.
/// nats-server has the same limit.
const RESULTS_MAX: usize = 1024;
/// The most messages of a batch, whose sequences are collected at once and kept while the get
/// waits. nats-server also ends batches early, by bytes, so a client must continue in any case
/// while the end of a batch reports pending messages.
const BATCH_MAX: usize = 32_768;
/// The default and maximum bytes per batch.
const BYTES_MAX: usize = 64 << 20;

/// The effort to spend on searching for the next match at once. If that is not enough, the search
/// continues in the background, in steps.
const SEARCH_EFFORT_MAX: usize = 1024;

/// The most bytes of a message and of those that follow it in its response. A leaf node connection
/// carries that much even with a low `max_payload`.
const FOLLOWING_BYTES_MAX: usize = 32 << 10;

/// Why a direct get has no messages yet.
enum NoResult {
    /// The status line of the response.
    Status(&'static str),
    Wait(Wait),
}

impl From<Pending> for NoResult {
    fn from(pending: Pending) -> Self {
        Self::Wait(Wait::Disk(pending))
    }
}

/// How a get finds its messages.
enum Plan {
    /// By a lookup, when it is served.
    Lookup,
    /// A short search has found its message, or that there is none.
    Found(Option<u64>),
    Scan(Selection),
}

impl Request<'_> {
    /// The body of a get request.
    fn get_params(&self) -> Result<GetRequest, ApiError> {
        self.get.take().map_or_else(|| json::read_lenient(self.body), Ok)
    }
}

const NOT_FOUND: NoResult = NoResult::Status("404 Message Not Found");
const TOO_MANY_REQUESTS: &str = "429 Too Many Requests";

impl Stream {
    fn plan(&self, params: &GetRequest) -> Result<Plan, Pending> {
        let (filters, query) = if !params.multi_last.is_empty() {
            let mut filters: Vec<Box<[u8]>> =
                params.multi_last.iter().map(|filter| filter.as_bytes().into()).collect();
            filters.sort_unstable();
            filters.dedup();
            let (from, up_to) = (params.seq, self.up_to(params)?);
            (filters, Query::LastPerSubject { from, up_to, max: RESULTS_MAX })
        } else if subject::has_wildcard(params.last_by_subj.as_bytes()) && params.batch <= 0 {
            let filter = params.last_by_subj.as_bytes();
            if let found @ Some(_) = self.messages.recent_matching(filter)? {
                return Ok(Plan::Found(found));
            }
            (vec![filter.into()], Query::Last)
        } else if params.batch > 0 && !params.next_by_subj.is_empty() {
            let from = self.start_of(params)?;
            let (max, _) = limits(params);
            (vec![params.next_by_subj.as_bytes().into()], Query::Next { from, max })
        } else if subject::has_wildcard(params.next_by_subj.as_bytes()) {
            let (filters, from) =
                (vec![params.next_by_subj.as_bytes().into()], self.start_of(params)?);
            match self.messages.search(from, &filters, SEARCH_EFFORT_MAX) {
                Scan::Found(meta) => return Ok(Plan::Found(Some(meta.seq))),
                Scan::End => return Ok(Plan::Found(None)),
                // Waiting for this read loses no work, and unlike a task delays no other request.
                Scan::Pending(next) if next <= from.max(self.messages.first_seq()) => {
                    return Err(Pending::UNSPECIFIED);
                }
                Scan::Paused(next) | Scan::Pending(next) => {
                    return Ok(Plan::Scan(Selection::first(filters, next)));
                }
            }
        } else {
            return Ok(Plan::Lookup);
        };
        Ok(Plan::Scan(Selection::new(filters, query)))
    }

    /// The lowest sequence that a request selects.
    fn start_of(&self, params: &GetRequest) -> Result<u64, Pending> {
        params.start_time.map_or(Ok(params.seq), |start| self.messages.first_at(start.wall()))
    }

    /// Whether this is a follower that must not serve reads now, because it has applied only part
    /// of a log entry or lacks messages.
    fn is_unreadable(&self) -> bool {
        self.is_reader && !self.messages.is_readable()
    }

    /// The highest sequence that a `multi_last` request selects.
    fn up_to(&self, params: &GetRequest) -> Result<u64, Pending> {
        Ok(if let Some(time) = params.up_to_time {
            self.messages.first_at(time.wall())?.saturating_sub(1)
        } else if params.up_to_seq > 0 {
            params.up_to_seq
        } else {
            self.messages.last_seq()
        })
    }

    /// The message that a request for a single message selects. `selected` is the result of the
    /// search or subject scan, if the request needed one. The error means that a disk read must
    /// complete first.
    fn find(
        &self,
        core: &Core,
        params: &GetRequest,
        selected: Option<&Selected>,
    ) -> Result<Option<Meta>, Pending> {
        let messages = &self.messages;
        let seq = if let Some(selected) = selected {
            selected.seqs.first().copied()
        } else if !params.last_by_subj.is_empty() {
            messages.last_matching(params.last_by_subj.as_bytes())?
        } else if !params.next_by_subj.is_empty() {
            let filters = [params.next_by_subj.as_bytes().into()];
            return messages.next_matching(self.start_of(params)?, &filters);
        } else if params.start_time.is_some() {
            messages.next_seq(self.start_of(params)?)?
        } else {
            Some(params.seq)
        };
        let found = seq.map_or(Ok(None), |seq| messages.get(seq))?;
        let Some(meta) = found.as_ref().filter(|meta| self.log.is_overdue(meta, core.date()))
        else {
            return Ok(found);
        };
        // "Not found" is the answer only if no live message can match instead.
        let may_have_other = if params.last_by_subj.is_empty() {
            !params.next_by_subj.is_empty() || params.start_time.is_some()
        } else {
            // With TTLs, an older message can outlive a newer one. Copies from another stream
            // keep a TTL of `never` even if this stream allows none.
            let config = &self.log.config;
            (config.allow_msg_ttl || config.mirror.is_some() || !config.sources.is_empty())
                && (subject::has_wildcard(params.last_by_subj.as_bytes())
                    || messages.subject(&meta.subject)?.is_some_and(|state| state.count > 1))
        };
        Ok(found.filter(|_| may_have_other))
    }

    /// Responds to a direct get. For a batched get, this sends as much as it can and parks the
    /// rest.
    fn serve_get(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        to: Destination<'_>,
        params: &GetRequest,
        request: &Request<'_>,
    ) -> Result<(), NoResult> {
        let selected = request.selected.as_ref();
        let (seqs, batch) = if !params.has_start() && params.multi_last.is_empty() {
            return Err(NoResult::Status("408 Empty Request"));
        } else if !params.is_valid() {
            return Err(NoResult::Status("408 Bad Request"));
        } else if !params.multi_last.is_empty() {
            // There is no selection if `may_need_scan` did not recognise the request.
            let selected = selected.ok_or(NoResult::Status("408 Bad Request"))?;
            self.find_last_per_subject(params, selected)?
        } else if params.batch > 0 {
            self.find_batch(params, selected)?
        } else {
            return self.get_one(core, bus, to, params, request);
        };
        // The pending counts in the response headers reveal all messages of the stream, so the
        // response must wait if the newest message has not committed.
        let is_committed = self.is_visible(self.messages.last_seq());
        let get = BatchedGet {
            account: to.account,
            reply: to.subject.into(),
            stream: (self.slot, self.id),
            seqs,
            // The change that must have committed before a response leaves. If all messages have
            // committed, only a removal can still be undone.
            change_id: if is_committed {
                self.commits.removed_at
            } else {
                self.messages.change_id()
            },
            has_held: false,
            no_headers: params.no_hdr,
            batch,
            flow: Flow::new(bus.max_pending()),
        };
        self.continue_get(core, bus, Box::new(get));
        Ok(())
    }

    /// Responds to a direct get of one message. It keeps no state, so after a wait it starts over.
    fn get_one(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        to: Destination<'_>,
        params: &GetRequest,
        request: &Request<'_>,
    ) -> Result<(), NoResult> {
        let meta = self.find(core, params, request.selected.as_ref())?.ok_or(NOT_FOUND)?;
        if is_withheld(request.headers(), &meta.subject) {
            return Err(NoResult::Status("403 Permissions Violation"));
        }
        core.spend_work(MESSAGE_VISITS);
        // The account's output has filled a route, so the response would only pile up in memory.
        if bus.is_backlogged(to.account) {
            core.send_status(bus, to, TOO_MANY_REQUESTS, "");
            return Ok(());
        }
        // If several messages could have matched, the choice of this message may reveal that
        // another was removed. Say a subject has messages 5 and 9, and 9 was just deleted.
        // Returning 5 as its last message reveals the deletion, so the response must wait for the
        // stream's last removal to commit.
        let key = params.last_by_subj.as_bytes();
        let is_only_candidate = if key.is_empty() {
            params.seq > 0 && params.next_by_subj.is_empty()
        } else {
            self.config.max_msgs_per_subject == 1 && !subject::has_wildcard(key)
        };
        let removals = if is_only_candidate { ChangeId::default() } else { self.removals(params) };
        let visible = self.visible(meta.seq, removals);
        // Held responses take memory. Once the stream holds too many, we park the request instead,
        // and start it again after the commit.
        if visible.is_none() && !self.may_hold_get() {
            return Err(NoResult::Wait(Wait::Commit));
        }
        if !self.read_uncommitted_body(core, &meta)? {
            return Err(NOT_FOUND);
        }
        let found = LoadedMessage { stored: &meta, body: &core.body };
        let response = self.encode_message(&mut core.scratch, found, params.no_hdr, None);
        self.send_get_response(bus, to, &response, visible);
        response.recycle(core);
        Ok(())
    }

    /// The last removal that the response to a get could reveal.
    fn removals(&self, params: &GetRequest) -> ChangeId {
        if params.last_by_subj.is_empty() {
            self.commits.removed_at
        } else {
            self.commits.last_removed_at
        }
    }

    fn find_batch(
        &self,
        params: &GetRequest,
        selected: Option<&Selected>,
    ) -> Result<(VecDeque<u64>, Batch), NoResult> {
        let (max, bytes_left) = limits(params);
        let (found, total) = if let Some(selected) = selected {
            (selected.seqs.iter().copied().collect(), selected.total)
        } else {
            let (mut found, from) = (VecDeque::new(), self.start_of(params)?);
            while found.len() < max
                && let Some(seq) =
                    self.messages.next_seq(found.back().map_or(from, |last| last + 1))?
            {
                found.push_back(seq);
            }
            self.messages.spend_work(found.len());
            (found, self.messages.count_from(from)?)
        };
        if found.is_empty() {
            return Err(NOT_FOUND);
        }
        let left = total.saturating_sub(found.len() as u64);
        let is_capped = left > 0 && params.batch.unsigned_abs() > BATCH_MAX as u64;
        Ok((found, Batch { bytes_left, left, is_capped, last_seq: 0, up_to: None }))
    }

    fn find_last_per_subject(
        &self,
        params: &GetRequest,
        selected: &Selected,
    ) -> Result<(VecDeque<u64>, Batch), NoResult> {
        let all = &selected.seqs;
        if all.len() > RESULTS_MAX {
            return Err(NoResult::Status("413 Too Many Results"));
        }
        if all.is_empty() {
            return Err(NoResult::Status("404 No Results"));
        }
        let (max, bytes_left) = limits(params);
        let found: VecDeque<u64> = all.iter().copied().take(max).collect();
        let (left, up_to) = ((all.len() - found.len()) as u64, Some(self.up_to(params)?));
        Ok((found, Batch { bytes_left, left, is_capped: false, last_seq: 0, up_to }))
    }

    /// Sends the next message of a batched get, unless it is gone.
    fn send_next(
        &mut self,
        core: &mut Core,
        bus: &mut GatedBus<'_>,
        get: &mut BatchedGet,
        seq: u64,
    ) -> Result<Next, Wait> {
        let visible = self.visible_part(get);
        if visible.is_none() && !self.may_hold_get() {
            return Err(Wait::Commit);
        }
        let meta = match self.messages.get(seq)? {
            Some(meta) if self.read_uncommitted_body(core, &meta)? => meta,
            // Another replica may have the message, so the batch ends and reports it as pending.
            Some(_) | None if self.is_unreadable() => {
                get.batch.left += 1;
                return Ok(Next::End);
            }
            // The message was removed while the get was waiting. The rest of the response reveals
            // that, so it must wait for the removal to commit.
            Some(_) | None => {
                get.change_id = get.change_id.max(self.commits.removed_at);
                return Ok(Next::Send);
            }
        };
        let found = LoadedMessage { stored: &meta, body: &core.body };
        let pending = get.batch.left + get.seqs.len() as u64 - 1;
        let progress = Some((pending, get.batch.last_seq));
        let response = self.encode_message(&mut core.scratch, found, get.no_headers, progress);
        let to = Destination::response(get.account, &get.reply);
        let is_slow = self.send_get_response(bus, to, &response, visible);
        // This response is held until all changes so far have committed. The rest of the batch must
        // wait as long, or it would overtake this response.
        if visible.is_none() {
            get.change_id = self.messages.change_id();
            get.has_held = true;
        }
        get.batch.bytes_left = get.batch.bytes_left.saturating_sub(counted_size(&meta));
        get.batch.last_seq = seq;
        let next = get.flow.on_sent(response.body.len(), is_slow);
        response.recycle(core);
        Ok(next)
    }

    /// Permits sending the batch's next response at once. `None` if the response would reveal an
    /// uncommitted change, or overtake an earlier response of the batch that waits for a commit.
    fn visible_part(&self, get: &BatchedGet) -> Option<Visible> {
        if get.has_held && !self.commits.outbox.is_empty() {
            return None;
        }
        self.visible(0, get.change_id)
    }

    /// Continues a batched get until it completes or has to wait.
    fn continue_get(&mut self, core: &mut Core, bus: &mut GatedBus<'_>, mut get: Box<BatchedGet>) {
        while let Some(seq) = get.seqs.front().copied()
            && get.batch.bytes_left > 0
        {
            core.spend_work(MESSAGE_VISITS);
            let may_send = !bus.is_backlogged(get.account);
            match may_send.then(|| self.send_next(core, bus, &mut get, seq)) {
                Some(Ok(next)) => {
                    get.seqs.pop_front();
                    let has_more = !get.seqs.is_empty() && get.batch.bytes_left > 0;
                    match next {
                        Next::Send => {}
                        Next::Pause(pause) if has_more && core.admit_parked_get(self.account) => {
                            return core.pause_get(get, pause);
                        }
                        Next::Pause(_) | Next::End => break,
                    }
                }
                Some(Err(wait)) if core.admit_parked_get(self.account) => {
                    return self.log.park(core, wait, Reader::Batched(get));
                }
                // We can neither send nor wait. If a part of the batch has been sent, we end the
                // batch and report the rest as pending. Otherwise we refuse the request.
                Some(Err(_)) | None if get.batch.last_seq > 0 => break,
                Some(Err(_)) | None => {
                    let to = Destination::response(get.account, &get.reply);
                    core.send_status(bus, to, TOO_MANY_REQUESTS, "");
                    return;
                }
            }
        }
        if get.batch.is_capped && get.seqs.is_empty() {
            refusals::note_bound(core, self.account, "the messages of a batched get");
        }
        let to = Destination::response(get.account, &get.reply);
        self.send_get_response(bus, to, &encode_end(&get), self.visible_part(&get));
    }

    /// Encodes a message with its stream metadata headers. In a batch they include the number of
    /// pending messages and the previous sequence. A short response takes over `scratch`.
    fn encode_message(
        &self,
        scratch: &mut Vec<u8>,
        found: LoadedMessage<'_>,
        no_headers: bool,
        progress: Option<(u64, u64)>,
    ) -> Encoded {
        let Meta { subject, seq, .. } = found.stored;
        // A queue keeps a long response's whole buffer, and counts only its length.
        let len = if no_headers { found.payload().len() } else { found.body.len() };
        let is_long = len >= ADOPTED_BYTES_MIN;
        let mut body = if is_long { Vec::new() } else { std::mem::take(scratch) };
        body.clear();
        body.reserve(len + self.config.name.len() + subject.len() + 256);
        let mut header_len = 0;
        if !no_headers {
            header_len = extend_headers(&mut body, found.headers(), |lines| {
                write_origin_headers(
                    lines,
                    &self.config.name,
                    subject,
                    *seq,
                    stored_at(found.stored),
                );
                if let Some((pending, last_seq)) = progress {
                    number_line(lines, "Nats-Num-Pending", pending);
                    number_line(lines, "Nats-Last-Sequence", last_seq);
                }
            });
        }
        body.extend_from_slice(found.payload());
        body.extend_from_slice(b"\r\n");
        let body = if is_long { BodyBuf::Shared(body.into()) } else { BodyBuf::Reused(body) };
        Encoded { header_len, body }
    }

    /// Sends a response at once if it is `visible`, and otherwise holds it until the stream's
    /// changes so far have committed. Returns whether the recipient is falling behind.
    ///
    /// Waiting for the commit first and reading afterwards would not work: for a key that keeps
    /// changing, there would always be a newer uncommitted value.
    fn send_get_response(
        &mut self,
        bus: &mut GatedBus<'_>,
        to: Destination<'_>,
        Encoded { header_len, body }: &Encoded,
        visible: Option<Visible>,
    ) -> bool {
        let Some(visible) = visible else {
            self.log.commits.held_get_bytes += body.len();
            bus.send(to, *header_len, body);
            return false;
        };
        let message = Outgoing { to, reply: None, header_len: *header_len, body: body.as_body() };
        bus.send_visible(visible, message) == PublishOutcome::Slow
    }
}

/// A response to a direct get.
struct Encoded {
    header_len: u32,
    /// Headers, payload and CR LF.
    body: BodyBuf,
}

impl Encoded {
    /// Keeps the buffer of a short response for the next.
    fn recycle(self, core: &mut Core) {
        if let BodyBuf::Reused(buffer) = self.body {
            core.scratch = buffer;
        }
    }
}

/// Encodes a status message. `lines` are complete header lines.
fn encode_status(status: &str, lines: &str) -> Encoded {
    let body = format!("NATS/1.0 {status}\r\n{lines}\r\n\r\n").into_bytes();
    let header_len = u32::try_from(body.len() - 2).expect("a status is short");
    Encoded { header_len, body: BodyBuf::Reused(body) }
}

/// Encodes the end-of-batch status.
fn encode_end(get: &BatchedGet) -> Encoded {
    let Batch { left, last_seq, up_to, .. } = get.batch;
    let left = left + get.seqs.len() as u64;
    let mut lines = format!("Nats-Num-Pending: {left}\r\nNats-Last-Sequence: {last_seq}\r\n");
    if let Some(up_to) = up_to {
        lines += &format!("Nats-UpTo-Sequence: {up_to}\r\n");
    }
    encode_status("204 EOB", &lines)
}

/// The size of a message as counted against `max_bytes`, which excludes the final CR LF.
fn counted_size(stored: &Meta) -> usize {
    stored.subject.len() + stored.body_len as usize - 2
}

/// A cheap test of whether a request body may contain a wildcard, `multi_last` or `batch`, possibly
/// escaped. Ordinary gets of a single message need no plan.
fn may_need_scan(body: &[u8]) -> bool {
    memchr::memchr3(b'*', b'>', b'\\', body).is_some()
        || body.contains(&b'[')
        || body.windows(5).any(|word| word == b"batch")
}

/// The most messages and the most bytes of a batch.
fn limits(params: &GetRequest) -> (usize, usize) {
    let positive = |number: i64| usize::try_from(number).ok().filter(|number| *number > 0);
    let max = positive(params.batch).unwrap_or(RESULTS_MAX).min(BATCH_MAX);
    (max, positive(params.max_bytes).unwrap_or(BYTES_MAX).min(BYTES_MAX))
}

impl Streams {
    /// Starts the subject scan of a get request. Returns `None` if the request needs no scan, and
    /// otherwise the stream's slot. An error means that the request must first wait for the disk.
    pub(super) fn start_selection(
        &mut self,
        op: JsOp,
        request: &mut Request<'_>,
    ) -> Option<Result<u32, (u32, Wait)>> {
        if !matches!(op, JsOp::MessageGet | JsOp::DirectGet) {
            return None;
        }
        let key = if op == JsOp::DirectGet { request.call.tail } else { None };
        let params = match key {
            Some(key) if !subject::has_wildcard(key.as_bytes()) => return None,
            Some(key) => GetRequest { last_by_subj: key.to_owned(), ..GetRequest::default() },
            None if !may_need_scan(request.body) => return None,
            None => request.get_params().ok()?,
        };
        let stream = if op == JsOp::DirectGet {
            self.direct_get_target(request.message, request.stream())?
        } else {
            self.stream_named(request.message.account, request.stream())?
        };
        let slot = stream.slot;
        let plan = stream.plan(&params);
        if key.is_none() {
            request.get.set(Some(params));
        }
        let mut selection = match plan {
            Ok(Plan::Lookup) => return None,
            Ok(Plan::Found(seq)) => {
                request.selected =
                    Some(Selected { seqs: seq.into_iter().collect(), ..Selected::default() });
                return None;
            }
            Ok(Plan::Scan(selection)) => selection,
            Err(pending) => return Some(Err((slot, Wait::Disk(pending)))),
        };
        // A follower applies no log entries until the get is served, so that the result of the scan
        // stays valid.
        selection.selected.pin = stream.is_reader.then(|| stream.messages.pin());
        self.streams[slot as usize].runner().select(&mut self.core, selection);
        Some(Ok(slot))
    }

    /// Makes a get request wait for the disk or for a commit, if the account's quota allows it.
    pub(super) fn park_request(
        &mut self,
        slot: u32,
        wait: Wait,
        message: &Delivered,
        bus: &mut GatedBus<'_>,
    ) {
        if self.core.admit_parked_get(message.account) {
            // The caller completes the message trace, if there is one, so the parked copy has none.
            let message = Box::new(Delivered { traced: None, ..message.clone() });
            self.streams[slot as usize].log.park(
                &mut self.core,
                wait,
                Reader::Request(message, slot),
            );
        } else {
            self.refuse(message, bus);
        }
    }

    /// Continues a batched get after a wait.
    pub(crate) fn resume_batched_get(&mut self, get: Box<BatchedGet>, bus: &mut dyn MessageBus) {
        let (slot, id) = get.stream;
        if self.streams.get(slot as usize).is_some_and(|stream| stream.id == id) {
            self.apply(slot, bus, |stream, core, bus| stream.continue_get(core, bus, get));
        } else {
            // Without a status the client would wait for the end of the batch.
            let to = Destination::response(get.account, &get.reply);
            self.operate(None, bus, |streams, bus| {
                streams.core.send_status(bus, to, "409 Stream Stopped", "");
            });
        }
    }

    /// The stream that serves a direct get for the stream `name`.
    pub(crate) fn direct_get_target(&self, message: &Delivered, name: &str) -> Option<&Stream> {
        // The slot may have been reused, even by another account, since the request was queued.
        let mirror = if let Subscription::MirrorGet(slot) = Subscription::of(message) {
            self.streams.get(slot as usize).filter(|stream| {
                stream.account == message.account
                    && stream.config.mirror_direct
                    && stream.config.mirror.as_ref().is_some_and(|origin| origin.name == name)
            })
        } else {
            None
        };
        mirror.or_else(|| {
            let named = &self.streams[self.find(message.account, name)? as usize];
            named.config.allow_direct.then_some(named)
        })
    }

    /// Handles `DIRECT.GET`, for a stream that allows it or a mirror that serves its origin's
    /// reads.
    pub(crate) fn on_direct_get(&mut self, request: &Request<'_>, bus: &mut GatedBus<'_>) {
        let Some(reply) = &request.message.reply else { return };
        let to = Destination::response(request.message.account, reply);
        let Some(stream) = self.direct_get_target(request.message, request.stream()) else {
            // A get with a domain prefix arrives whether or not its stream allows it.
            self.core.send_status(bus, to, "503", "");
            return;
        };
        let key = request.call.tail.map(str::as_bytes);
        let body = request.body.trim_ascii();
        let params = request.get_params().ok();
        let block = &request.message.body[..request.message.header_len as usize];
        // `key` is the tail of `DIRECT.GET.<stream>.<key>`, which asks for the last message on that
        // subject. The body of such a request may set only `no_hdr`.
        let params = match (key, params) {
            _ if !has_level(block, LEVEL) => {
                self.core.send_status(bus, to, "412 Required Api Level", "");
                return;
            }
            (_, None) if !body.is_empty() => {
                self.core.send_status(bus, to, "408 Malformed Request", "");
                return;
            }
            (None, params)
                if params.as_ref().is_none_or(|params| *params == GetRequest::default()) =>
            {
                self.core.send_status(bus, to, "408 Empty Request", "");
                return;
            }
            (None, params) => params.unwrap_or_default(),
            (Some(key), params) => {
                let params = params.unwrap_or_default();
                let empty = GetRequest { no_hdr: params.no_hdr, ..GetRequest::default() };
                if params != empty || !subject::is_valid_filter(key) {
                    self.core.send_status(bus, to, "408 Bad Request", "");
                    return;
                }
                GetRequest { last_by_subj: String::from_utf8_lossy(key).into_owned(), ..empty }
            }
        };
        let slot = stream.slot;
        if stream.is_unreadable() {
            return self.unserved_gets.push(request.message.clone());
        }
        let (stream, core) = (&mut self.streams[slot as usize], &mut self.core);
        match stream.serve_get(core, bus, to, &params, request) {
            Ok(()) => {}
            Err(NoResult::Wait(wait)) => self.park_request(slot, wait, request.message, bus),
            // The read has found corrupt messages, which another replica may have.
            Err(NoResult::Status(_)) if stream.is_unreadable() => {
                self.unserved_gets.push(request.message.clone());
            }
            Err(NoResult::Status(status)) => {
                // "Not found" may reveal a removal that a crash can still undo.
                let visible = stream.visible(0, stream.removals(&params));
                stream.send_get_response(bus, to, &encode_status(status, ""), visible);
            }
        }
    }
}

/// Responds to `STREAM.MSG.GET`. The outer `Err` is no failure: it has the stream's slot, and the
/// disk read that the request must wait for.
pub(super) fn get(
    mut handle: ReadHandle<'_>,
    request: &Request<'_>,
) -> Result<ApiResult, (u32, Wait)> {
    let checked = request.get_params().and_then(|params| {
        let (stream, core) = handle.get()?;
        if params.is_valid() && params.is_single() {
            Ok((params, stream, core))
        } else {
            Err(BAD_REQUEST)
        }
    });
    let (params, stream, core) = match checked {
        Ok(checked) => checked,
        Err(error) => return Ok(Err(error)),
    };
    let slot = stream.slot;
    let wait = |pending| (slot, Wait::Disk(pending));
    let found = stream.find(core, &params, request.selected.as_ref()).map_err(wait)?;
    let Some(meta) = found else { return Ok(Err(NO_MESSAGE)) };
    if is_withheld(request.headers(), &meta.subject) {
        return Ok(Err(ApiError::new(403, 10003, "permissions violation")));
    }
    // The response waits for the commit, so the message need not be committed yet.
    if !stream.read_uncommitted_body(core, &meta).map_err(wait)? {
        return Ok(Err(NO_MESSAGE));
    }
    let found = LoadedMessage { stored: &meta, body: &core.body };
    let headers = if params.no_hdr { &[][..] } else { found.headers() };
    let message = MessageInfo {
        subject: &String::from_utf8_lossy(&meta.subject),
        seq: meta.seq,
        hdrs: BASE64.encode(headers),
        data: BASE64.encode(found.payload()),
        time: Stamp(stored_at(&meta)),
    };
    let mut following = Vec::new();
    if ringmesh_proto::headers::contains(request.headers(), FOLLOWING_HEADER) {
        following = encode_following(stream, core, request, &params.next_by_subj, &meta);
    }
    Ok(json_response(&GetResponse { message, following: BASE64.encode(&following) }))
}

/// Encodes the matches after `first`. It stops wherever the next would need a long search or a disk
/// read, which the next request then waits for.
fn encode_following(
    stream: &Stream,
    core: &mut Core,
    request: &Request<'_>,
    filter: &str,
    first: &Meta,
) -> Vec<u8> {
    let (mut out, mut seq) = (Vec::new(), first.seq);
    let filters = [filter.as_bytes().into()];
    let room = FOLLOWING_BYTES_MAX.saturating_sub(counted_size(first));
    // Distant matches cost a search each, so bound the sequences that are passed over too.
    while seq - first.seq < 16 * SEARCH_EFFORT_MAX as u64
        && let Scan::Found(meta) = stream.messages.search(seq + 1, &filters, SEARCH_EFFORT_MAX)
        && out.len() + counted_size(&meta) < room
        && !is_withheld(request.headers(), &meta.subject)
        && matches!(stream.read_uncommitted_body(core, &meta), Ok(true))
    {
        core.spend_work(MESSAGE_VISITS);
        seq = meta.seq;
        let found = LoadedMessage { stored: &meta, body: &core.body };
        let (name, time) = (&*meta.subject, stored_at(&meta).unix_nanos());
        Record { name, time, seq, headers: found.headers(), payload: found.payload() }
            .encode(&mut out);
    }
    out
}

pub(super) fn delete(mut handle: StreamHandle<'_>, request: &Request<'_>) -> ApiResult {
    if json::is_empty(request.body) {
        return Err(BAD_REQUEST);
    }
    let params: DeleteRequest = json::read(request.body, handle.options())?;
    let (stream, core) = handle.get()?;
    if stream.config.sealed {
        return Err(SEALED);
    }
    if stream.config.deny_delete {
        return Err(ApiError::new(500, 10057, "message delete not permitted"));
    }
    // An erasure cannot be undone, and would not finish without space. Nor may a repeated request
    // get "not found" while an earlier erasure is stuck, and its message is still on the disk.
    if !params.no_erase
        && (stream.messages.has_pending_erasure()
            || stream.messages.contains(params.seq) != Ok(false))
    {
        stream.check_disk(core, 0)?;
    }
    // A file stream has errors of its own for a sequence outside its range. A memory stream reports
    // those sequences as not found, below.
    if params.seq > stream.messages.last_seq() && stream.messages.is_durable() {
        return Err(ApiError::new(500, 10057, "stream store EOF"));
    }
    if params.seq < stream.messages.first_seq().max(1) && stream.messages.is_durable() {
        return Err(ApiError::new(500, 10057, "no message found"));
    }
    let taken = if params.no_erase {
        stream.contents().take(core, params.seq)
    } else {
        stream.contents().erase(core, params.seq)
    };
    match taken {
        Some(_) => success(),
        None => Err(ApiError::new(400, 10043, format!("sequence {} not found", params.seq))),
    }
}
