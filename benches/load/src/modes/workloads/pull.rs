//! A JetStream pull consumer that several workers share. They acknowledge every message.

use super::jetstream::describe;
use super::publish::Publishers;
use super::{Description, dial, sweep, unexpected, unique_token};
use crate::args::{PublishArgs, PullArgs};
use crate::client::Client;
use crate::error::Fault;
use crate::modes::Bench;
use crate::report::Report;
use crate::uring::Workload;
use crate::wire::{Message, encode_pub};

const CONSUMER: &str = "workers";

/// Measures the time from a message's due time at the publisher to its delivery to a worker.
///
/// # Errors
/// If io_uring or JetStream is unavailable, or a connection fails.
pub(crate) fn run(args: &PullArgs) -> Result<Report, Fault> {
    let PullArgs { publish: PublishArgs { ref common, ref stream, connections }, workers, batch } =
        *args;
    let stream = describe(&common.payload, stream);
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
        let next_subject = publishers.stream.create_consumer(CONSUMER, args.workers)?;
        let server = bench.subscribe_server(&args.publish.common.payload)?;
        let (token, mut workers) = (unique_token(), Vec::new());
        for index in 0..args.workers {
            let worker = Worker { inbox: format!("_INBOX.{token}.{index}"), pending: 0 };
            clients.push(dial(&server, "a worker", &worker.inbox)?);
            workers.push(worker);
        }
        // A server drops pull requests whose inbox has no interest, which may still be propagating.
        crate::modes::pause_after_set_up();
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
    /// A new leader forgets the pull requests, and the workers have no heartbeats to notice that.
    fn can_fail_over(&self) -> bool {
        false
    }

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
        self.publishers.stream.verify_consumer(CONSUMER, count)
    }
}
