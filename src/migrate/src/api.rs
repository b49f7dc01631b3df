//! Requests to the JetStream API of one system.
//!
//! A `System` is the tool's connection to the origin or the destination. Most calls are repeated
//! for up to a minute, so that an election does not fail the migration.
//!
//! A leaf node connection may lie between our server and the streams. nats-server closes it if a
//! message exceeds `max_payload`, even a response, and that would cut off the applications too. So
//! we then ask for nothing that could be that large: see [`System::may_overflow`].

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::budget::Share;
use crate::client::{Client, Subscriber};
use crate::error::{Error, Kind, Result};
use crate::info::{Config, ConsumerInfo, StreamInfo, StreamState, nanos};
use crate::message::Message;
use crate::scan;
use crate::wire::Delivery;

pub(crate) const STREAM_NOT_FOUND: u16 = 10059;
/// A stream has rejected a message, for example because it is at its limit.
pub(crate) const STORE_FAILED: u16 = 10077;
const CONSUMER_NOT_FOUND: u16 = 10014;
const MESSAGE_NOT_FOUND: u16 = 10037;
/// The errors of a cluster that has no leader at the moment, or is busy.
const TEMPORARY: [u16; 4] = [10008, 10118, 10119, 10167];
/// The API level from which a request for a snapshot may choose its window.
const LEVEL_WINDOW: u64 = 3;
/// The API level of nats-server 2.15, which introduced the backup format and `seq` for sources.
const LEVEL_CURRENT: u64 = 5;
/// How long a system may fail to respond. It is long enough for a leader election.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Requests that are in flight at once for one task.
pub(crate) const PIPELINE: usize = 32;
/// The most bytes that one transfer asks to have in flight.
pub(crate) const WINDOW_MAX: usize = 8 << 20;

/// The origin or the destination.
pub(crate) struct System {
    /// "origin" or "destination", for error messages.
    pub(crate) role: &'static str,
    pub(crate) client: Rc<Client>,
    prefix: String,
    /// The API level, which is 0 for nats-server 2.10.
    level: u64,
    /// Whether a leaf node connection that limits the size of messages may lie between the
    /// connected server and the streams.
    is_relayed: bool,
}

#[derive(Deserialize)]
struct Outcome {
    error: Option<ApiError>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ApiError {
    code: u16,
    err_code: u16,
    description: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Page {
    total: usize,
    streams: Option<Vec<String>>,
    consumers: Option<Vec<String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StoredMessage {
    subject: String,
    seq: u64,
    time: String,
    hdrs: String,
    data: String,
}

impl System {
    pub(crate) const fn new(role: &'static str, client: Rc<Client>, prefix: String) -> Self {
        Self { role, client, prefix, level: 0, is_relayed: false }
    }

    /// Whether this is nats-server before 2.15. Such a server's snapshots are copies of its files,
    /// and it does not report the positions of sources.
    pub(crate) const fn is_legacy(&self) -> bool {
        self.level < LEVEL_CURRENT
    }

    /// Whether we choose the window of a snapshot. Otherwise it is 8 MiB.
    pub(crate) const fn takes_window(&self) -> bool {
        self.level >= LEVEL_WINDOW
    }

    pub(crate) fn is_nats_server(&self) -> bool {
        self.client.server.borrow().go.starts_with("go")
    }

    /// The cluster of the connected server, or `None` if JetStream is reached through a domain or
    /// prefix, and so may be in another cluster.
    pub(crate) fn topology(&self) -> Option<Topology> {
        let name = self.client.server.borrow().cluster.clone();
        let topology = if name.is_empty() { Topology::Standalone } else { Topology::Cluster(name) };
        (self.prefix == "$JS.API").then_some(topology)
    }

    /// Whether a response with one of the stream's messages could close a leaf node connection.
    pub(crate) fn may_overflow(&self, stream: &StreamInfo) -> bool {
        let limit = Some(stream.config.number("max_msg_size")).filter(|limit| *limit > 0);
        let largest = stream.state.bytes.min(limit.unwrap_or(u64::MAX));
        self.is_relayed && largest > largest_fetched(self.client.max_payload())
    }

    /// The most deleted sequences to ask for. A longer list would not fit in a response, or would
    /// be larger than the stream.
    pub(crate) fn listed_max(&self, state: &StreamState) -> u64 {
        // Half of `max_payload` leaves room for the rest of the info, and for further deletions.
        let room = if self.is_relayed { self.client.max_payload() as u64 / 2 } else { 8 << 20 };
        let digits = u64::from(state.last_seq.max(1).ilog10()) + 1;
        room.min(state.bytes.max(64 << 10)) / (digits + 1)
    }

    /// Waits until the budget has room to download messages of this total size.
    pub(crate) async fn reserve(&self, bytes: u64) -> Share {
        // Base64 and the protocol add to the size.
        let bytes = usize::try_from(bytes.saturating_add(bytes / 2 + (64 << 10)));
        self.client.downlink.reserve(bytes.unwrap_or(usize::MAX).min(WINDOW_MAX)).await
    }

    /// How long the first attempt waits for a message on an idle link.
    pub(crate) const fn first_wait(&self) -> Duration {
        // A cluster drops requests during an election, so it should not be long. But of a message
        // that crosses a leaf node connection, we see nothing until all of it has crossed.
        Duration::from_secs(if self.is_relayed { 10 } else { 1 })
    }

    pub(crate) fn subject(&self, call: &str) -> String {
        format!("{}.{call}", self.prefix)
    }

    /// Subscribes to a new inbox.
    pub(crate) fn inbox(&self) -> Result<(String, Subscriber)> {
        let inbox = self.client.new_inbox();
        let subscriber = self.client.subscribe(&inbox)?;
        Ok((inbox, subscriber))
    }

    /// Sends a request to any subject, once. It fails after the link has been idle for `limit`.
    pub(crate) async fn request(
        &self,
        subject: &str,
        body: &[u8],
        limit: Duration,
    ) -> Result<Delivery> {
        let mut response =
            self.client.request(subject, body).map_err(|error| error.about(self.role))?;
        let response = self.receive(&mut response, subject, limit).await?;
        if response.status().is_some_and(|status| status.starts_with("503")) {
            return Err(Error::unavailable(format!("{}: {subject}: no responders", self.role)));
        }
        Ok(response)
    }

    /// The next message of a subscription. It fails after the link has been idle for `limit`.
    pub(crate) async fn receive(
        &self,
        from: &mut Subscriber,
        what: &str,
        limit: Duration,
    ) -> Result<Delivery> {
        let message =
            self.client.wait(limit, from.next()).await.ok_or_else(|| self.silence(what))?;
        message.map_err(|error| error.about(self.role))
    }

    /// The error for a response that has not come. A denied request gets no response, so a
    /// permissions violation explains the silence.
    pub(crate) fn silence(&self, what: &str) -> Error {
        match &*self.client.denial.borrow() {
            Some(denial) => Error::failed(format!("{}: {denial}", self.role)),
            None => Error::unavailable(format!("{}: no response to {what}", self.role)),
        }
    }

    /// Fails if the user may not publish to one of `subjects` or subscribe to one of `filters`.
    /// Nothing else may use the connection meanwhile, because any new violation counts.
    ///
    /// It publishes `+WPI` to each subject. That is not a valid API request, and as an
    /// acknowledgement it only means "in progress", so it changes no data.
    pub(crate) async fn check_permissions(
        &self,
        subjects: Vec<String>,
        filters: Vec<String>,
    ) -> Result<()> {
        self.client.denial.take();
        for filter in filters {
            drop(self.client.subscribe(&filter)?);
        }
        for subject in subjects {
            self.client.publish(&subject, None, b"+WPI")?;
        }
        // The server reports any violation before it answers this request.
        self.apply("INFO", &Value::Null).await?;
        let is_denied = self.client.denial.borrow().is_some();
        if is_denied { Err(self.silence("a test of permissions")) } else { Ok(()) }
    }

    /// Parses a response of the API.
    pub(crate) fn parse<T: DeserializeOwned>(&self, call: &str, response: &[u8]) -> Result<T> {
        let role = self.role;
        let invalid = |error| Error::failed(format!("{role}: invalid response to {call}: {error}"));
        let outcome: Outcome = serde_json::from_slice(response).map_err(invalid)?;
        let Some(ApiError { code, err_code, description }) = outcome.error else {
            return serde_json::from_slice(response).map_err(invalid);
        };
        let is_temporary = code == 429 || TEMPORARY.contains(&err_code);
        let kind = if is_temporary { Kind::Unavailable } else { Kind::Api(err_code) };
        Err(Error::new(kind, format!("{role}: {call}: {description} ({err_code})")))
    }

    /// Calls the API once. A `body` of null is sent as no body.
    pub(crate) async fn call_once<T: DeserializeOwned>(
        &self,
        call: &str,
        body: &Value,
        limit: Duration,
    ) -> Result<T> {
        let body = if body.is_null() { Vec::new() } else { body.to_string().into_bytes() };
        let response = self.request(&self.subject(call), &body, limit).await?;
        self.parse(call, &response.payload)
    }

    /// Makes an idempotent call, and repeats it while the system is unavailable.
    pub(crate) async fn call<T: DeserializeOwned>(&self, call: &str, body: &Value) -> Result<T> {
        let (mut limit, mut spent) = (self.first_wait(), Duration::ZERO);
        loop {
            let start = Instant::now();
            match self.call_once(call, body, limit).await {
                Err(error) if error.kind == Kind::Unavailable && spent < RESPONSE_TIMEOUT => {}
                result => return result,
            }
            // Time during which the link was busy with other data does not count.
            spent += start.elapsed().min(limit) + POLL_INTERVAL;
            limit = (limit * 2).min(RESPONSE_TIMEOUT / 4);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Like [`call`](Self::call), for a request whose response is of no interest.
    pub(crate) async fn apply(&self, call: &str, body: &Value) -> Result<()> {
        self.call::<Value>(call, body).await.map(drop)
    }

    /// Asks for the API level, and refuses nats-server before 2.10.
    pub(crate) async fn read_level(&mut self) -> Result<()> {
        let server = self.client.server.borrow().clone();
        let role = self.role;
        // No response can mean an election, or that there is no JetStream at all. Keep trying for a
        // minute only if the connected server says that it has JetStream.
        let first = self.call_once::<Value>("INFO", &Value::Null, RESPONSE_TIMEOUT / 4).await;
        let account = match first {
            Err(error) if error.kind == Kind::Unavailable && server.jetstream => {
                self.call("INFO", &Value::Null).await?
            }
            first => first.map_err(|error| error.about("JetStream is not available"))?,
        };
        self.level = account["api"]["level"].as_u64().unwrap_or(0);
        let version = server.version;
        let numbers: Vec<u64> = version.split('.').map_while(|part| part.parse().ok()).collect();
        let is_elsewhere =
            !server.jetstream || account["domain"].as_str().unwrap_or("") != server.domain;
        // Earlier releases accept any size from a leaf node.
        self.is_relayed = is_elsewhere && numbers >= vec![2, 11, 12];
        // With a domain or API prefix, the version belongs to the server that we are connected to,
        // which need not be the server with the streams.
        if self.level == 0 && self.topology().is_some() && numbers < vec![2, 10] {
            let text = format!("the {role} has version {version}: upgrade it to 2.10 first");
            return Err(Error::failed(text));
        }
        Ok(())
    }

    async fn names(&self, call: &str) -> Result<BTreeSet<String>> {
        let mut names = Vec::new();
        loop {
            let page: Page = self.call(call, &json!({"offset": names.len()})).await?;
            let more = page.streams.or(page.consumers).unwrap_or_default();
            let is_last = more.is_empty() || names.len() + more.len() >= page.total;
            names.extend(more);
            if is_last {
                return Ok(names.into_iter().collect());
            }
        }
    }

    /// The streams whose names pass `filter`, sorted by name. This does not use `STREAM.LIST`,
    /// which omits streams that have no leader at the moment.
    pub(crate) async fn streams(&self, filter: impl Fn(&str) -> bool) -> Result<Vec<StreamInfo>> {
        let names = self.names("STREAM.NAMES").await?;
        let infos = stream::iter(&names).filter(|name| std::future::ready(filter(name)));
        let infos = infos.map(|name| self.find_stream(name)).buffered(PIPELINE);
        Ok(infos.try_collect::<Vec<_>>().await?.into_iter().flatten().collect())
    }

    pub(crate) async fn stream(&self, name: &str) -> Result<StreamInfo> {
        self.call(&format!("STREAM.INFO.{name}"), &Value::Null).await
    }

    pub(crate) async fn find_stream(&self, name: &str) -> Result<Option<StreamInfo>> {
        unless(STREAM_NOT_FOUND, self.stream(name).await)
    }

    pub(crate) async fn update_stream(&self, config: &Config) -> Result<()> {
        self.apply(&format!("STREAM.UPDATE.{}", config.name()), &json!(config)).await
    }

    pub(crate) async fn delete_stream(&self, name: &str) -> Result<()> {
        unless(STREAM_NOT_FOUND, self.apply(&format!("STREAM.DELETE.{name}"), &Value::Null).await)
            .map(drop)
    }

    /// The consumers of a stream, by name.
    pub(crate) async fn consumers(&self, stream: &str) -> Result<Vec<ConsumerInfo>> {
        let names = self.names(&format!("CONSUMER.NAMES.{stream}")).await?;
        let infos = stream::iter(&names).map(|name| self.find_consumer(stream, name));
        let infos: Vec<_> = infos.buffered(PIPELINE).try_collect().await?;
        Ok(infos.into_iter().flatten().collect())
    }

    pub(crate) async fn consumer(&self, stream: &str, name: &str) -> Result<ConsumerInfo> {
        self.call(&format!("CONSUMER.INFO.{stream}.{name}"), &Value::Null).await
    }

    pub(crate) async fn find_consumer(
        &self,
        stream: &str,
        name: &str,
    ) -> Result<Option<ConsumerInfo>> {
        unless(CONSUMER_NOT_FOUND, self.consumer(stream, name).await)
    }

    /// Creates or updates a consumer.
    pub(crate) async fn put_consumer(&self, stream: &str, config: &Config) -> Result<ConsumerInfo> {
        let call = format!("CONSUMER.CREATE.{stream}.{}", config.name());
        self.call(&call, &json!({"stream_name": stream, "config": config})).await
    }

    pub(crate) async fn delete_consumer(&self, stream: &str, name: &str) -> Result<()> {
        let call = format!("CONSUMER.DELETE.{stream}.{name}");
        unless(CONSUMER_NOT_FOUND, self.apply(&call, &Value::Null).await).map(drop)
    }

    /// The first message at or after `seq`.
    pub(crate) async fn next_message(&self, stream: &str, seq: u64) -> Result<Option<Message>> {
        self.next_match(stream, ">", seq).await
    }

    /// The first message at or after `seq` that matches `filter`.
    pub(crate) async fn next_match(
        &self,
        stream: &str,
        filter: &str,
        seq: u64,
    ) -> Result<Option<Message>> {
        if self.is_relayed {
            let info = self.stream(stream).await?;
            if self.may_overflow(&info) {
                return scan::find(self, &info, filter, seq).await;
            }
        }
        match self.fetch(stream, filter, seq, true).await? {
            Some(message) => scan::confirm(self, stream, message).await.map(Some),
            None => Ok(None),
        }
    }

    /// Like [`next_match`](Self::next_match), but always by a request, which is sent once unless it
    /// `repeats`. The subject is [not exact](scan::confirm).
    pub(crate) async fn fetch(
        &self,
        stream: &str,
        filter: &str,
        seq: u64,
        repeats: bool,
    ) -> Result<Option<Message>> {
        #[derive(Deserialize)]
        struct Response {
            message: StoredMessage,
        }
        let call = format!("STREAM.MSG.GET.{stream}");
        let body = json!({"seq": seq.max(1), "next_by_subj": filter});
        let response = if repeats {
            self.call(&call, &body).await
        } else {
            self.call_once(&call, &body, 2 * self.first_wait()).await
        };
        let Some(Response { message }) = unless(MESSAGE_NOT_FOUND, response)? else {
            return Ok(None);
        };
        let decode = |text: &str| data_encoding::BASE64.decode(text.as_bytes());
        Ok(Some(Message {
            seq: message.seq,
            time: nanos(&message.time).unwrap_or(0),
            headers: decode(&message.hdrs).map_err(Error::failed)?,
            payload: decode(&message.data).map_err(Error::failed)?,
            subject: message.subject.into(),
        }))
    }

    pub(crate) async fn message(&self, stream: &str, seq: u64) -> Result<Option<Message>> {
        Ok(self.next_message(stream, seq).await?.filter(|message| message.seq == seq))
    }

    /// Deletes a message, if it still exists.
    pub(crate) async fn delete_message(&self, stream: &str, seq: u64) -> Result<()> {
        let call = format!("STREAM.MSG.DELETE.{stream}");
        match self.apply(&call, &json!({"seq": seq, "no_erase": true})).await {
            // Servers have several error codes for a message that is gone.
            Err(_) if self.message(stream, seq).await?.is_none() => Ok(()),
            result => result,
        }
    }
}

pub(crate) enum Topology {
    Standalone,
    Cluster(String),
}

/// The size of the largest message whose JSON response, with Base64 and a long subject, fits into
/// `max_payload`.
pub(crate) const fn largest_fetched(max_payload: usize) -> u64 {
    max_payload.saturating_sub(16 << 10) as u64 / 4 * 3
}

/// Turns the API error with `err_code` into `Ok(None)`. Other errors pass through.
fn unless<T>(err_code: u16, result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind == Kind::Api(err_code) => Ok(None),
        result => result.map(Some),
    }
}
