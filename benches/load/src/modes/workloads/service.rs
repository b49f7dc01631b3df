//! Request-reply: many requesters, and a queue group of responders that echo the payload.

use super::{Description, Payload, Requesters, dial, sweep, unexpected, unique_token};
use crate::args::ServiceArgs;
use crate::error::Fault;
use crate::report::Report;
use crate::uring::Workload;
use crate::wire::{Message, encode_pub};

/// Measures the time from a request's due time to its response.
///
/// # Errors
/// If io_uring is unavailable or a connection fails.
pub(crate) fn run(args: &ServiceArgs) -> Result<Report, Fault> {
    let ServiceArgs { ref common, connections, responders } = *args;
    let size = common.payload.size;
    let description = Description {
        mode: "service",
        load: format!("{size} B each way, {connections} requesters, {responders} responders"),
        connections: connections + responders,
        cpu_key: "cpu_per_request_us",
    };
    sweep(common, description, |bench| {
        let subject = format!("{}.{}", common.payload.subject, unique_token());
        let (requesters, mut clients) = Requesters::dial(&bench.server, connections)?;
        let server = bench.subscribe_server(&common.payload)?;
        for _ in 0..responders {
            clients.push(dial(&server, "a responder", &format!("{subject} responders"))?);
        }
        Ok((Service { subject, requesters, payload: Payload::new(common) }, clients))
    })
}

struct Service {
    subject: String,
    requesters: Requesters,
    payload: Payload,
}

impl Workload for Service {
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
        out: &mut Vec<u8>,
    ) -> Result<Option<u64>, Fault> {
        if !self.requesters.contains(connection) {
            let inbox = message.reply().ok_or_else(|| unexpected(message))?;
            encode_pub(out, inbox, None, message.payload());
            return Ok(None);
        }
        let number = self.requesters.number(connection, message)?;
        if self.payload.number(message)? != number {
            return Err(unexpected(message));
        }
        Ok(Some(number))
    }
}
