//! The JetStream API, for setting up and verifying workloads.

use super::{Payload, unexpected, unique_token};
use crate::args::{PayloadArgs, Storage, StreamArgs, WorkloadArgs};
use crate::client::{Client, Traffic};
use crate::error::Fault;
use crate::failover::Servers;
use crate::interrupt;
use crate::modes::Bench;
use crate::sys::{self, SECOND_NS};
use crate::wire::{Message, encode_pub};
use serde_json::{Value, json};
use std::io::Write as _;

/// The interval between polls of a count that has not been reached.
const POLL_NS: u64 = 10_000_000;
/// Long enough that a redelivery is a duplicate, and not the result of a slow run.
const ACK_WAIT_NS: u64 = 3600 * SECOND_NS;
/// The most messages in flight while a stream is filled.
const FILL_MESSAGES_MAX: usize = 4000;
/// The most payload bytes in flight while a stream is filled, unless one message has more.
const FILL_BYTES_MAX: usize = 1 << 20;

/// A stream of this run. Dropping it deletes the stream and its consumers.
pub(super) struct Stream {
    pub(super) name: String,
    server: Servers,
    lost_after_ns: u64,
}

impl Stream {
    /// Creates a stream from `config`, which needs only the fields that `args` does not cover.
    ///
    /// # Errors
    /// [`Fault::Usage`] if the server rejects it or has no JetStream.
    pub(super) fn create(
        bench: &Bench,
        args: &StreamArgs,
        name: String,
        mut config: Value,
    ) -> Result<Self, Fault> {
        config["name"] = name.as_str().into();
        config["storage"] = args.storage.name().into();
        config["num_replicas"] = args.replicas.into();
        Api::dial(&bench.server)?
            .request(&format!("STREAM.CREATE.{name}"), &config)
            .map_err(|fault| Fault::Usage(format!("cannot create a JetStream stream: {fault}")))?;
        Ok(Self { name, server: bench.server.clone(), lost_after_ns: bench.lost_after_ns })
    }

    /// Creates a stream with one unique subject below `subject`, which is also returned.
    pub(super) fn create_log(
        bench: &Bench,
        args: &StreamArgs,
        subject: &str,
    ) -> Result<(Self, String), Fault> {
        let token = unique_token();
        let subject = format!("{subject}.{token}");
        let config = json!({ "subjects": [subject] });
        Ok((Self::create(bench, args, format!("LOAD_{token}"), config)?, subject))
    }

    /// Opens a new connection, because an idle one would go stale during the run.
    fn api(&self) -> Result<Api, Fault> {
        Api::dial(&self.server)
    }

    /// Stores `count` messages, each with its number in the payload and a subject from `subject`.
    pub(super) fn fill(
        &self,
        count: u64,
        payload: &mut Payload,
        subject: impl Fn(u64) -> String,
    ) -> Result<(), Fault> {
        let mut api = self.api()?;
        let mut out = Vec::new();
        let window = (FILL_BYTES_MAX / payload.0.len()).clamp(1, FILL_MESSAGES_MAX);
        for first in (0..count).step_by(window) {
            interrupt::check()?;
            let numbers = (first..count).take(window);
            out.clear();
            for number in numbers.clone() {
                let inbox = Some(api.inbox.as_bytes());
                encode_pub(&mut out, subject(number).as_bytes(), inbox, payload.numbered(number));
            }
            api.client.send_all(&out)?;
            for _ in numbers {
                api.client.await_message(check_pub_ack)?;
            }
        }
        Ok(())
    }

    /// Creates a durable pull consumer for `workers` connections that acknowledge every message.
    /// Returns the subject of its pull requests.
    ///
    /// # Errors
    /// [`Fault::Usage`] if the server rejects it.
    pub(super) fn create_consumer(&self, name: &str, workers: u32) -> Result<String, Fault> {
        let config = json!({
            "durable_name": name, "ack_policy": "explicit", "ack_wait": ACK_WAIT_NS,
            "max_ack_pending": -1, "max_waiting": 4 * workers,
        });
        let request = json!({ "stream_name": self.name, "config": config });
        self.api()?
            .request(&format!("CONSUMER.CREATE.{}.{name}", self.name), &request)
            .map_err(|fault| Fault::Usage(format!("cannot create a consumer: {fault}")))?;
        Ok(format!("$JS.API.CONSUMER.MSG.NEXT.{}.{name}", self.name))
    }

    /// Checks that a consumer has delivered `count` messages, and that all are acknowledged.
    pub(super) fn verify_consumer(&self, name: &str, count: u64) -> Result<(), Fault> {
        let counts = [
            ("/delivered/consumer_seq", count),
            ("/ack_floor/stream_seq", count),
            ("/num_ack_pending", 0),
        ];
        self.await_counts(&format!("CONSUMER.INFO.{}.{name}", self.name), &counts)
    }

    /// Checks the stream's message count and last sequence.
    pub(super) fn verify(&self, messages: u64, last_seq: u64) -> Result<(), Fault> {
        let counts = [("/state/messages", messages), ("/state/last_seq", last_seq)];
        self.await_counts(&format!("STREAM.INFO.{}", self.name), &counts)
    }

    /// Polls `endpoint` until each JSON pointer has its count.
    ///
    /// # Errors
    /// [`Fault::Unexpected`] if one still differs after `--lost-after`.
    fn await_counts(&self, endpoint: &str, counts: &[(&str, u64)]) -> Result<(), Fault> {
        let (mut api, deadline) = (self.api()?, sys::now_ns() + self.lost_after_ns);
        loop {
            let info = api.request(endpoint, &json!({}))?;
            let found = |pointer| info.pointer(pointer).unwrap_or(&Value::Null);
            let Some((pointer, count)) = counts.iter().find(|(key, count)| found(key) != count)
            else {
                return Ok(());
            };
            if sys::now_ns() > deadline {
                let found = found(pointer);
                let text = format!("{endpoint} reports {found} for {pointer}, expected {count}");
                return Err(Fault::Unexpected(text));
            }
            sys::sleep_ns(POLL_NS);
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // The server may be the reason why the run ended.
        let endpoint = format!("STREAM.DELETE.{}", self.name);
        if let Err(fault) = self.api().and_then(|mut api| api.request(&endpoint, &Value::Null)) {
            let warning = format!("cannot delete the stream {}: {fault}", self.name);
            // With standard error gone there is nowhere left to warn.
            _ = writeln!(std::io::stderr(), "ringmesh-load: warning: {warning}");
        }
    }
}

/// A connection for blocking requests.
struct Api {
    client: Client,
    inbox: String,
}

impl Api {
    fn dial(server: &Servers) -> Result<Self, Fault> {
        let inbox = format!("_INBOX.{}", unique_token());
        let mut client = Client::dial(server, "a JetStream API client", Traffic::Busy)?;
        client.subscribe(&inbox)?;
        Ok(Self { client, inbox })
    }

    /// Sends a request to `$JS.API.<endpoint>`. A null `body` is sent as an empty payload.
    ///
    /// # Errors
    /// [`Fault::Unexpected`] if the response is an error.
    fn request(&mut self, endpoint: &str, body: &Value) -> Result<Value, Fault> {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        let subject = format!("$JS.API.{endpoint}");
        let mut out = Vec::new();
        encode_pub(&mut out, subject.as_bytes(), Some(self.inbox.as_bytes()), body.as_bytes());
        self.client.send_all(&out)?;
        self.client.await_message(parse_response)
    }
}

fn parse_response(message: &Message<'_>) -> Result<Value, Fault> {
    let response: Value =
        serde_json::from_slice(message.payload()).map_err(|_| unexpected(message))?;
    match response.get("error") {
        Some(error) => Err(Fault::Unexpected(format!("JetStream error {error}"))),
        None => Ok(response),
    }
}

/// # Errors
/// [`Fault::Unexpected`] unless the message acknowledges a publish.
pub(super) fn check_pub_ack(message: &Message<'_>) -> Result<(), Fault> {
    match parse_response(message)?["seq"].as_u64() {
        Some(1..) => Ok(()),
        Some(0) | None => Err(unexpected(message)),
    }
}

/// "128 B, file storage, R1", for the report.
pub(super) fn describe(payload: &PayloadArgs, stream: &StreamArgs) -> String {
    format!("{} B, {} storage, R{}", payload.size, stream.storage.name(), stream.replicas)
}

/// # Errors
/// [`Fault::Usage`] if `--subscribe-server` is set, for modes in which it would have no effect.
pub(super) fn reject_subscribe_server(common: &WorkloadArgs) -> Result<(), Fault> {
    match common.payload.subscribe_server {
        Some(_) => Err(Fault::Usage("--subscribe-server: this mode has no subscribers".into())),
        None => Ok(()),
    }
}

impl Storage {
    fn name(self) -> &'static str {
        match self {
            Self::File => "file",
            Self::Memory => "memory",
        }
    }
}
