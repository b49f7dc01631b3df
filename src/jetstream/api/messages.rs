//! The message API: `STREAM.MSG.GET`, `STREAM.MSG.DELETE` and direct get.

use std::collections::VecDeque;

use data_encoding::BASE64;
use serde::{Deserialize, Serialize};

use super::{ApiResult, Request, json_response, success};
use crate::base::api::JsOp;
use crate::base::subject;
use crate::jetstream::JetStream;
use crate::jetstream::bus::{Destination, MIRROR_GETS, MessageBus, publish};
use crate::jetstream::core::{Core, MESSAGE_VISITS};
use crate::jetstream::error::{ApiError, BAD_REQUEST, NO_MESSAGE, SEALED, TOO_MANY_REQUESTS};
use crate::jetstream::json::{self, Stamp};
use crate::jetstream::stream::Stream;
use crate::jetstream::stream::bodies::{Batch, BodyRead, DirectGet, LoadedMessage, Reader};
use crate::jetstream::stream::filters::check_scans;
use crate::jetstream::stream::headers::{extend_headers, line, write_origin_headers};
use crate::jetstream::stream::index::{Search, Stored};
use crate::jetstream::stream::select::{Query, Selected, Selection};
use crate::routing::router::Delivered;

/// The body of a get request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct GetRequest {
    seq: u64,
    last_by_subj: String,
    next_by_subj: String,
    start_time: Stamp,
    no_hdr: bool,
    batch: i64,
    max_bytes: i64,
    multi_last: Vec<String>,
    up_to_seq: u64,
    up_to_time: Stamp,
}

impl GetRequest {
    fn is_single(&self) -> bool {
        self.batch == 0
            && self.max_bytes == 0
            && self.multi_last.is_empty()
            && self.up_to_seq == 0
            && self.up_to_time == Stamp::default()
    }

    /// Whether it selects a first message.
    fn has_start(&self) -> bool {
        let by_subject = !self.last_by_subj.is_empty() || !self.next_by_subj.is_empty();
        self.seq > 0 || by_subject || self.start_time != Stamp::default()
    }

    /// Whether its selectors can be combined.
    fn is_valid(&self) -> bool {
        let by_last = !self.last_by_subj.is_empty();
        let by_time = self.start_time != Stamp::default();
        let by_next = !self.next_by_subj.is_empty();
        self.has_start()
            && !(by_last && (self.seq > 0 || by_next || by_time))
            && !(by_time && self.seq > 0)
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct DeleteRequest {
    seq: u64,
    no_erase: Option<bool>,
}

#[derive(Serialize)]
struct GetResponse<'a> {
    message: MessageInfo<'a>,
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
const RESULTS_MAX: usize = 1024;
/// The maximum batch size.
const BATCH_MAX: usize = 32_768;
/// The default and maximum bytes per batch.
const BYTES_MAX: usize = 16 << 20;

/// The effort of a search for the next match before the subjects are scanned in steps instead.
const SEARCH_EFFORT_MAX: usize = 1024;

impl Stream {
    /// The subject scan that a request needs, unless a lookup or a short search suffices.
    fn plan(&self, params: &GetRequest) -> Option<Selection> {
        let (filters, query) = if !params.multi_last.is_empty() {
            let mut filters: Vec<Box<[u8]>> =
                params.multi_last.iter().map(|it| it.as_bytes().into()).collect();
            filters.sort_unstable();
            filters.dedup();
            check_scans(&filters).ok()?;
            let (from, up_to) = (params.seq, self.up_to(params));
            (filters, Query::LastPerSubject { from, up_to, max: RESULTS_MAX })
        } else if subject::has_wildcard(params.last_by_subj.as_bytes()) {
            let filter = params.last_by_subj.as_bytes();
            // A batch ignores this filter.
            if params.batch > 0 || self.messages.recent_matching(filter).is_some() {
                return None;
            }
            (vec![filter.into()], Query::Last)
        } else if subject::has_wildcard(params.next_by_subj.as_bytes()) {
            let (filters, from) =
                (vec![params.next_by_subj.as_bytes().into()], self.start_of(params));
            let search = || self.messages.search(from, &filters, SEARCH_EFFORT_MAX);
            if params.batch <= 0 && !matches!(search(), Search::Paused(_)) {
                return None;
            }
            let max = if params.batch > 0 { limits(params).0 } else { 1 };
            (filters, Query::Next { from, max })
        } else {
            return None;
        };
        Some(Selection::new(filters, query))
    }

    /// The lowest sequence that a request selects.
    fn start_of(&self, params: &GetRequest) -> u64 {
        let time = params.start_time.0;
        if time > 0 { self.messages.first_at(time) } else { params.seq }
    }

    /// The highest sequence that a `multi_last` request selects.
    fn up_to(&self, params: &GetRequest) -> u64 {
        let time = params.up_to_time.0;
        if time > 0 {
            self.messages.first_at(time).saturating_sub(1)
        } else if params.up_to_seq > 0 {
            params.up_to_seq
        } else {
            self.messages.last_seq
        }
    }

    fn find(&self, params: &GetRequest, selected: Option<&Selected>) -> Option<(u64, Stored)> {
        let messages = &self.messages;
        if let Some(selected) = selected {
            let seq = *selected.seqs.first()?;
            return Some((seq, messages.get(seq)?));
        }
        if !params.last_by_subj.is_empty() {
            let seq = messages.last_matching(params.last_by_subj.as_bytes())?;
            return Some((seq, messages.get(seq)?));
        }
        let from = self.start_of(params);
        if !params.next_by_subj.is_empty() {
            return messages.next_matching(from, &[params.next_by_subj.as_bytes().into()]);
        }
        if params.start_time.0 > 0 {
            return messages.from(from).next();
        }
        Some((from, messages.get(from)?))
    }

    /// Selects the messages of a direct get. The error is a status line.
    fn find_all(
        &self,
        to: Destination<'_>,
        params: &GetRequest,
        selected: Option<&Selected>,
    ) -> Result<DirectGet, &'static str> {
        let (seqs, batch) = if !params.multi_last.is_empty() {
            // There is no plan for too many filters.
            self.find_last(params, selected.ok_or("408 Too Many Wildcards")?)?
        } else if !params.has_start() {
            return Err("408 Empty Request");
        } else if !params.is_valid() {
            return Err("408 Bad Request");
        } else if params.batch > 0 {
            self.find_batch(params, selected)?
        } else {
            let (seq, _) = self.find(params, selected).ok_or("404 Message Not Found")?;
            (VecDeque::from([seq]), None)
        };
        let (account, reply, stream) = (to.account, to.subject.into(), (self.slot, self.id));
        Ok(DirectGet { account, reply, stream, seqs, no_headers: params.no_hdr, batch })
    }

    fn find_batch(
        &self,
        params: &GetRequest,
        selected: Option<&Selected>,
    ) -> Result<(VecDeque<u64>, Option<Batch>), &'static str> {
        let (found, total) = if let Some(selected) = selected {
            (self.take_batch(params, selected.seqs.iter().copied()), selected.total)
        } else {
            let filter = params.next_by_subj.as_bytes();
            let filters: Vec<Box<[u8]>> =
                if filter.is_empty() { Vec::new() } else { vec![filter.into()] };
            let next = |seq: u64| Some(self.messages.next_matching(seq, &filters)?.0);
            let from = self.start_of(params);
            let seqs = std::iter::successors(next(from), |seq| next(seq + 1));
            (self.take_batch(params, seqs), self.messages.count_from(from, &filters))
        };
        if found.is_empty() {
            return Err("404 Message Not Found");
        }
        let left = total.saturating_sub(found.len() as u64);
        Ok((found, Some(Batch { left, last_seq: 0, up_to: None })))
    }

    fn find_last(
        &self,
        params: &GetRequest,
        selected: &Selected,
    ) -> Result<(VecDeque<u64>, Option<Batch>), &'static str> {
        let all = &selected.seqs;
        if all.len() > RESULTS_MAX {
            return Err("413 Too Many Results");
        }
        if all.is_empty() {
            return Err("404 No Results");
        }
        let found = self.take_batch(params, all.iter().copied());
        let left = (all.len() - found.len()) as u64;
        Ok((found, Some(Batch { left, last_seq: 0, up_to: Some(self.up_to(params)) })))
    }

    /// The leading messages that fit the request's `batch` and `max_bytes`.
    fn take_batch(&self, params: &GetRequest, seqs: impl Iterator<Item = u64>) -> VecDeque<u64> {
        let (max, mut bytes_left) = limits(params);
        let fits = |seq: &u64| {
            let size = self.messages.get(*seq).map_or(0, |stored| counted_size(&stored));
            let before = bytes_left;
            bytes_left = before.saturating_sub(size);
            before > 0
        };
        seqs.take(max).take_while(fits).collect()
    }

    /// Sends one message with its stream metadata headers.
    fn send_message(
        &self,
        bus: &mut dyn MessageBus,
        seq: u64,
        found: LoadedMessage<'_>,
        get: &DirectGet,
    ) {
        let stored = found.stored;
        let mut body = Vec::with_capacity(found.body.len() + 256);
        let mut header_len = 0;
        if !get.no_headers {
            header_len = extend_headers(&mut body, found.headers(), |lines| {
                write_origin_headers(lines, &self.config.name, &stored.subject, seq, stored.time);
                if let Some(Batch { left, last_seq, .. }) = get.batch {
                    let follow = left + get.seqs.len() as u64 - 1;
                    line(lines, "Nats-Num-Pending", &follow.to_string());
                    line(lines, "Nats-Last-Sequence", &last_seq.to_string());
                }
            });
        }
        body.extend_from_slice(found.payload());
        body.extend_from_slice(b"\r\n");
        let dest = Destination::response(get.account, &get.reply);
        publish(bus, dest, None, header_len, &body);
    }
}

impl DirectGet {
    /// Sends the end-of-batch status.
    fn end(&self, core: &mut Core, bus: &mut dyn MessageBus) {
        let Some(Batch { left, last_seq, up_to }) = self.batch else { return };
        let left = left + self.seqs.len() as u64;
        let mut lines = format!("Nats-Num-Pending: {left}\r\nNats-Last-Sequence: {last_seq}\r\n");
        if let Some(up_to) = up_to {
            lines += &format!("Nats-UpTo-Sequence: {up_to}\r\n");
        }
        core.send_status(bus, Destination::response(self.account, &self.reply), "204 EOB", &lines);
    }
}

/// The size of a message as counted against `max_bytes`.
fn counted_size(stored: &Stored) -> usize {
    stored.subject.len() + stored.body_len as usize - 2
}

/// Whether a request body can have a wildcard or `multi_last`, possibly escaped. This spares plain
/// gets a second parse.
fn may_need_scan(body: &[u8]) -> bool {
    memchr::memchr3(b'*', b'>', b'\\', body).is_some() || body.contains(&b'[')
}

fn limits(params: &GetRequest) -> (usize, usize) {
    let positive = |number: i64| usize::try_from(number).ok().filter(|number| *number > 0);
    let max = positive(params.batch).unwrap_or(RESULTS_MAX).min(BATCH_MAX);
    (max, positive(params.max_bytes).unwrap_or(BYTES_MAX).min(BYTES_MAX))
}

impl JetStream {
    /// Starts the subject scan of a get request, if it needs one. Returns the stream's slot then.
    pub(super) fn start_selection(&mut self, op: JsOp, request: &Request<'_>) -> Option<u32> {
        if !matches!(op, JsOp::MessageGet | JsOp::DirectGet) {
            return None;
        }
        let key = request.call.tail.filter(|_| op == JsOp::DirectGet);
        let params = match key {
            Some(key) if !subject::has_wildcard(key.as_bytes()) => return None,
            Some(key) => GetRequest { last_by_subj: key.to_owned(), ..GetRequest::default() },
            None if !may_need_scan(request.body) => return None,
            None => json::read(request.body.trim_ascii()).ok()?,
        };
        let stream = if op == JsOp::DirectGet {
            self.direct_get_target(request.message, request.stream())?
        } else {
            &self.streams[self.stream_of(request).ok()? as usize]
        };
        let (slot, selection) = (stream.slot, stream.plan(&params)?);
        self.streams[slot as usize].select(&mut self.core, selection);
        Some(slot)
    }

    /// Continues a direct get until it completes or blocks on a disk read.
    pub(crate) fn resume_direct_get(&mut self, mut get: Box<DirectGet>, bus: &mut dyn MessageBus) {
        let Self { core, streams, .. } = self;
        let (stream_slot, id) = get.stream;
        let stream = streams.get(stream_slot as usize).filter(|stream| stream.id == id);
        let Some(stream) = stream else { return };
        while let Some(seq) = get.seqs.front().copied() {
            if bus.is_backlogged(get.account) {
                // A partial batch reports the rest as pending.
                if get.batch.is_some_and(|batch| batch.last_seq > 0) {
                    break;
                }
                let to = Destination::response(get.account, &get.reply);
                core.send_status(bus, to, "429 Too Many Requests", "");
                return;
            }
            if let Some(stored) = stream.messages.get(seq) {
                match core.read_body(&stream.messages, seq, &stored) {
                    BodyRead::Ready => {
                        let found = LoadedMessage { stored: &stored, body: &core.body };
                        stream.send_message(bus, seq, found, &get);
                    }
                    BodyRead::Pending if core.may_wait(stream.account) => {
                        return core.wait_for(&stored, Reader::Direct(get));
                    }
                    BodyRead::Pending => {
                        let to = Destination::response(get.account, &get.reply);
                        core.send_status(bus, to, "429 Too Many Requests", "");
                        return;
                    }
                    BodyRead::Corrupt if get.batch.is_none() => {
                        let to = Destination::response(get.account, &get.reply);
                        core.send_status(bus, to, "500 Message Damaged", "");
                        return;
                    }
                    BodyRead::Corrupt => {}
                }
            }
            core.charge(MESSAGE_VISITS);
            get.seqs.pop_front();
            if let Some(batch) = &mut get.batch {
                batch.last_seq = seq;
            }
        }
        get.end(core, bus);
    }

    /// The requested message, if it must first be read from disk.
    pub(crate) fn missing_message(&mut self, request: &Request<'_>) -> Option<Stored> {
        let params: GetRequest = json::read(request.body).ok()?;
        let stream = &self.streams[self.stream_of(request).ok()? as usize];
        let (seq, stored) = stream
            .find(&params, request.selected.as_ref())
            .filter(|_| params.is_valid() && params.is_single())?;
        let read = self.core.read_body(&stream.messages, seq, &stored);
        (read == BodyRead::Pending && self.core.may_wait(stream.account)).then_some(stored)
    }

    pub(crate) fn get_message(&mut self, request: &Request<'_>) -> ApiResult {
        let params: GetRequest = json::read(request.body)?;
        let stream = &self.streams[self.stream_of(request)? as usize];
        if !params.is_valid() || !params.is_single() {
            return Err(BAD_REQUEST);
        }
        let (seq, stored) = stream.find(&params, request.selected.as_ref()).ok_or(NO_MESSAGE)?;
        match self.core.read_body(&stream.messages, seq, &stored) {
            BodyRead::Ready => {}
            BodyRead::Pending => return Err(TOO_MANY_REQUESTS),
            BodyRead::Corrupt => return Err(ApiError::store("the message is damaged on disk")),
        }
        let found = LoadedMessage { stored: &stored, body: &self.core.body };
        let headers = if params.no_hdr { &[][..] } else { found.headers() };
        json_response(&GetResponse {
            message: MessageInfo {
                subject: &String::from_utf8_lossy(&stored.subject),
                seq,
                hdrs: BASE64.encode(headers),
                data: BASE64.encode(found.payload()),
                time: Stamp(stored.time),
            },
        })
    }

    pub(crate) fn delete_message(&mut self, request: &Request<'_>) -> ApiResult {
        if json::is_empty(request.body) {
            return Err(BAD_REQUEST);
        }
        let params: DeleteRequest = json::read(request.body)?;
        let stream_slot = self.stream_of(request)?;
        let stream = &mut self.streams[stream_slot as usize];
        if stream.config.sealed {
            return Err(SEALED);
        }
        if stream.config.deny_delete {
            return Err(ApiError::new(500, 10057, "message delete not permitted"));
        }
        if params.seq > stream.messages.last_seq && stream.is_persisted {
            return Err(ApiError::new(500, 10057, "stream store EOF"));
        }
        // The payload stays in the journal until compaction. Most clients omit `no_erase` from an
        // ordinary delete, so only an explicit request to erase can be rejected.
        if params.no_erase == Some(false) && stream.is_persisted {
            return Err(ApiError::new(500, 10057, "secure erase is not supported, set no_erase"));
        }
        let taken = stream.take(&mut self.core, params.seq);
        stream.log_new_first(&mut self.core);
        match taken {
            Some(_) => success(),
            None => Err(ApiError::new(400, 10043, format!("sequence {} not found", params.seq))),
        }
    }

    /// The stream that serves a direct get for the stream `name`.
    pub(crate) fn direct_get_target(&self, message: &Delivered, name: &str) -> Option<&Stream> {
        let named = self.find(message.account, name).map(|index| &self.streams[index as usize]);
        named.filter(|stream| stream.config.allow_direct).or_else(|| {
            // The slot may have been reused, even by another account, since the request was queued.
            let index = message.subscription.checked_sub(MIRROR_GETS)?;
            self.streams.get(index as usize).filter(|stream| {
                stream.account == message.account
                    && stream.config.mirror_direct
                    && stream.config.mirror.as_ref().is_some_and(|it| it.name == name)
            })
        })
    }

    /// Handles `DIRECT.GET`, for a stream that allows it or a mirror that serves its origin's
    /// reads.
    pub(crate) fn on_direct_get(&mut self, request: &Request<'_>, bus: &mut dyn MessageBus) {
        let Some(reply) = &request.message.reply else { return };
        let Some(stream) = self.direct_get_target(request.message, request.stream()) else {
            return;
        };
        let key = request.call.tail.map(str::as_bytes);
        let body = request.body.trim_ascii();
        let params = json::read::<GetRequest>(body).ok();
        let to = Destination::response(request.message.account, reply);
        let params = match (key, params) {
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
                let plain = GetRequest { no_hdr: params.no_hdr, ..GetRequest::default() };
                if params != plain || !subject::is_valid_filter(key) {
                    self.core.send_status(bus, to, "408 Bad Request", "");
                    return;
                }
                GetRequest { last_by_subj: String::from_utf8_lossy(key).into_owned(), ..plain }
            }
        };
        match stream.find_all(to, &params, request.selected.as_ref()) {
            Ok(get) => self.resume_direct_get(Box::new(get), bus),
            Err(status) => {
                let slot = stream.slot;
                self.log_first_seqs();
                self.core.begin_message();
                // "Not found" may reveal a removal that a crash can still undo.
                let removed_at = self.streams[slot as usize].removed_at;
                if self.core.journal.as_ref().is_some_and(|it| it.committed() < removed_at) {
                    self.core.await_all_writes();
                }
                let block = format!("NATS/1.0 {status}\r\n\r\n");
                let header_len = u32::try_from(block.len()).unwrap_or(0);
                self.core.send_when_durable(bus, to, header_len, (block + "\r\n").as_bytes());
            }
        }
    }
}
