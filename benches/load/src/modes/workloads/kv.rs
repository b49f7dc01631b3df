//! A key-value bucket with a history of one: puts, and direct gets.

use super::jetstream::{Stream, check_pub_ack, describe, reject_subscribe_server};
use super::{Description, Payload, Requesters, sweep, unexpected, unique_token};
use crate::args::{KvArgs, PublishArgs};
use crate::client::Client;
use crate::error::Fault;
use crate::modes::Bench;
use crate::report::Report;
use crate::uring::Workload;
use crate::wire::{Message, encode_pub};
use serde_json::json;

/// Measures the time from an operation's due time to its response, for gets and puts separately.
///
/// # Errors
/// If io_uring or JetStream is unavailable, or a connection fails.
pub(crate) fn run(args: &KvArgs) -> Result<Report, Fault> {
    let KvArgs { publish: PublishArgs { ref common, ref stream, connections }, keys, gets } = *args;
    reject_subscribe_server(common)?;
    let stream = describe(&common.payload, stream);
    let load = format!("{stream}, {connections} clients, {keys} keys, {gets} % gets");
    let cpu_key = "cpu_per_request_us";
    let description = Description { mode: "kv", load, connections, cpu_key };
    sweep(common, description, |bench| Bucket::set_up(bench, args))
}

/// Each value begins with the index of its key, so that a get can be checked.
struct Bucket {
    stream: Stream,
    requesters: Requesters,
    payload: Payload,
    /// `$KV.<bucket>`.
    prefix: String,
    keys: u64,
    gets_percent: u64,
    puts: u64,
}

impl Bucket {
    fn set_up(bench: &Bench, args: &KvArgs) -> Result<(Self, Vec<Client>), Fault> {
        let bucket = format!("LOAD_{}", unique_token());
        let prefix = format!("$KV.{bucket}");
        let config = json!({
            "subjects": [format!("{prefix}.>")], "max_msgs_per_subject": 1, "discard": "new",
            "allow_direct": true, "allow_rollup_hdrs": true, "deny_delete": true,
        });
        let stream = Stream::create(bench, &args.publish.stream, format!("KV_{bucket}"), config)?;
        let (keys, gets_percent) = (u64::from(args.keys), u64::from(args.gets));
        let mut payload = Payload::new(&args.publish.common);
        stream.fill(keys, &mut payload, |key| format!("{prefix}.{key}"))?;
        let (requesters, clients) = Requesters::dial(&bench.server, args.publish.connections)?;
        Ok((Self { stream, requesters, payload, prefix, keys, gets_percent, puts: 0 }, clients))
    }

    /// Spreads the gets evenly over every 100 operations.
    fn is_get(&self, number: u64) -> bool {
        number % 100 * self.gets_percent % 100 < self.gets_percent
    }

    /// A uniformly distributed key, by Fibonacci hashing.
    fn key(&self, number: u64) -> u64 {
        (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % self.keys
    }
}

impl Workload for Bucket {
    fn kinds(&self) -> &'static [&'static str] {
        match self.gets_percent {
            0 => &["put"],
            100 => &["get"],
            _ => &["get", "put"],
        }
    }

    fn kind(&self, number: u64) -> usize {
        if self.is_get(number) { 0 } else { self.kinds().len() - 1 }
    }

    fn sender(&self, number: u64) -> usize {
        self.requesters.sender(number)
    }

    fn encode(&mut self, number: u64, out: &mut Vec<u8>) {
        let key = self.key(number);
        let (subject, value) = if self.is_get(number) {
            (format!("$JS.API.DIRECT.GET.{}.{}.{key}", self.stream.name, self.prefix), &[][..])
        } else {
            self.puts += 1;
            (format!("{}.{key}", self.prefix), self.payload.numbered(key))
        };
        encode_pub(out, subject.as_bytes(), Some(self.requesters.inbox(number)), value);
    }

    fn handle(
        &mut self,
        connection: usize,
        message: &Message<'_>,
        _: &mut Vec<u8>,
    ) -> Result<Option<u64>, Fault> {
        let number = self.requesters.number(connection, message)?;
        if !self.is_get(number) {
            check_pub_ack(message)?;
        } else if self.payload.number(message)? != self.key(number) {
            return Err(unexpected(message));
        }
        Ok(Some(number))
    }

    fn verify(&self, _: u64) -> Result<(), Fault> {
        self.stream.verify(self.keys, self.keys + self.puts)
    }
}
