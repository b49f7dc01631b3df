//! JetStream publishing: many publishers to one stream.

use super::jetstream::{Stream, check_pub_ack, describe, reject_subscribe_server};
use super::{Description, Payload, Requesters, sweep};
use crate::args::PublishArgs;
use crate::client::Client;
use crate::error::Fault;
use crate::modes::Bench;
use crate::report::Report;
use crate::uring::Workload;
use crate::wire::{Message, encode_pub};

/// Measures the time from a message's due time to its PubAck.
///
/// # Errors
/// If io_uring or JetStream is unavailable, or a connection fails.
pub(crate) fn run(args: &PublishArgs) -> Result<Report, Fault> {
    let PublishArgs { ref common, ref stream, connections } = *args;
    reject_subscribe_server(common)?;
    let load = format!("{}, {connections} publishers", describe(&common.payload, stream));
    let cpu_key = "cpu_per_message_us";
    let description = Description { mode: "js-publish", load, connections, cpu_key };
    sweep(common, description, |bench| Publishers::set_up(bench, args))
}

pub(super) struct Publishers {
    pub(super) stream: Stream,
    pub(super) requesters: Requesters,
    pub(super) payload: Payload,
    subject: String,
}

impl Publishers {
    pub(super) fn set_up(bench: &Bench, args: &PublishArgs) -> Result<(Self, Vec<Client>), Fault> {
        let (stream, subject) =
            Stream::create_log(bench, &args.stream, &args.common.payload.subject)?;
        let (requesters, clients) = Requesters::dial(&bench.server, args.connections)?;
        Ok((Self { stream, requesters, payload: Payload::new(&args.common), subject }, clients))
    }
}

impl Workload for Publishers {
    fn sender(&self, number: u64) -> usize {
        self.requesters.sender(number)
    }

    fn encode(&mut self, number: u64, out: &mut Vec<u8>) {
        let inbox = self.requesters.inbox(number);
        encode_pub(out, self.subject.as_bytes(), Some(inbox), self.payload.numbered(number));
    }

    fn handle(
        &mut self,
        connection: usize,
        message: &Message<'_>,
        _: &mut Vec<u8>,
    ) -> Result<Option<u64>, Fault> {
        check_pub_ack(message)?;
        self.requesters.number(connection, message).map(Some)
    }

    fn verify(&self, count: u64) -> Result<(), Fault> {
        self.stream.verify(count, count)
    }
}
