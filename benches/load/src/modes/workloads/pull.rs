//! A JetStream pull consumer that several workers share. They acknowledge every message.

use super::jetstream::describe;
use super::publish::Publishers;
use super::{Description, dial, sweep, unexpected, unique_token};
use crate::args::{PublishArgs, PullArgs};
use crate::client::Client;
use crate::error::Fault;
use crate::modes::Bench;
use crate::report::Report;
use crate::sys::SECOND_NS;
use crate::uring::Workload;
use crate::wire::{Message, encode_pub};
use serde_json::json;

const CONSUMER: &str = "workers";
/// Long enough that a redelivery is a duplicate, and not the result of a slow run.
const ACK_WAIT_NS: u64 = 3600 * SECOND_NS;

/// Measures the time from a message's due time at the publisher to its delivery to a worker.
///
/// # Errors
/// If io_uring or JetStream is unavailable, or a connection fails.
pub(crate) fn run(args: &PullArgs) -> Result<Report, Fault> {
    let PullArgs { publish: PublishArgs { ref common, ref stream, connections }, workers, batch } =
        *args;
    let stream = describe(common, stream);
    let description = Description {
        mode: "js-pull",
        load: format!("{stream}, {connections} publishers, {workers} workers, batch {batch}"),
        connections: connections + workers,
        cpu_key: "cpu_per_message_us",
    };
    sweep(common, description, |bench| Pull::set_up(bench, args))
}

struct Pull {
    publishers: Publishers,
    /// Their connections follow those of the publishers.
    workers: Vec<Worker>,
    batch: u32,
    next_subject: String,
}

struct Worker {
    inbox: String,
    /// Messages requested and not yet delivered.
    pending: u32,
}

impl Pull {
    fn set_up(bench: &Bench, args: &PullArgs) -> Result<(Self, Vec<Client>), Fault> {
        let (publishers, mut clients) = Publishers::set_up(bench, &args.publish)?;
        let stream = &publishers.stream;
        let config = json!({
            "durable_name": CONSUMER, "ack_policy": "explicit", "ack_wait": ACK_WAIT_NS,
            "max_ack_pending": -1, "max_waiting": 4 * args.workers,
        });
        let request = json!({ "stream_name": stream.name, "config": config });
        stream
            .api()?
            .request(&format!("CONSUMER.CREATE.{}.{CONSUMER}", stream.name), &request)
            .map_err(|fault| Fault::Usage(format!("cannot create a consumer: {fault}")))?;
        let next_subject = format!("$JS.API.CONSUMER.MSG.NEXT.{}.{CONSUMER}", stream.name);
        let server = bench.subscribe_server(&args.publish.common.payload)?;
        let (token, mut workers) = (unique_token(), Vec::new());
        for index in 0..args.workers {
            let worker = Worker { inbox: format!("_INBOX.{token}.{index}"), pending: 0 };
            clients.push(dial(&server, "a worker", &worker.inbox)?);
            workers.push(worker);
        }
        // A server drops pull requests whose inbox has no interest, which may still be propagating.
        crate::modes::settle();
        for (worker, client) in
            workers.iter_mut().zip(&mut clients[args.publish.connections as usize..])
        {
            let mut out = Vec::new();
            worker.refill(&next_subject, args.batch, &mut out);
            client.send_all(&out)?;
        }
        Ok((Self { publishers, workers, batch: args.batch, next_subject }, clients))
    }
}

impl Worker {
    /// Requests more messages once half of the batch has arrived, as client libraries do.
    fn refill(&mut self, next_subject: &str, batch: u32, out: &mut Vec<u8>) {
        if self.pending <= batch / 2 {
            let request = format!(r#"{{"batch":{}}}"#, batch - self.pending);
            let inbox = Some(self.inbox.as_bytes());
            encode_pub(out, next_subject.as_bytes(), inbox, request.as_bytes());
            self.pending = batch;
        }
    }
}

impl Workload for Pull {
    fn sender(&self, number: u64) -> usize {
        self.publishers.sender(number)
    }

    fn encode(&mut self, number: u64, out: &mut Vec<u8>) {
        self.publishers.encode(number, out);
    }

    fn handle(
        &mut self,
        connection: usize,
        message: &Message<'_>,
        out: &mut Vec<u8>,
    ) -> Result<Option<u64>, Fault> {
        let Some(index) = connection.checked_sub(self.publishers.requesters.count as usize) else {
            return self.publishers.handle(connection, message, out).map(|_| None);
        };
        let number = self.publishers.payload.number(message)?;
        encode_pub(out, message.reply().ok_or_else(|| unexpected(message))?, None, b"+ACK");
        let worker = &mut self.workers[index];
        worker.pending -= 1;
        worker.refill(&self.next_subject, self.batch, out);
        Ok(Some(number))
    }

    fn verify(&self, count: u64) -> Result<(), Fault> {
        self.publishers.verify(count)?;
        let stream = &self.publishers.stream;
        let counts = [
            ("/delivered/consumer_seq", count),
            ("/ack_floor/stream_seq", count),
            ("/num_ack_pending", 0),
        ];
        stream.await_counts(&format!("CONSUMER.INFO.{}.{CONSUMER}", stream.name), &counts)
    }
}
