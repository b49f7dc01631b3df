//! The JetStream event of a message trace.

use ring::Time;

use super::Stream;
use super::publish::{Arrival, Origin};
use crate::base::report::Step;
use crate::jetstream::bus::MessageBus;
use crate::jetstream::core::Core;
use crate::proto::headers::{self, TRACE_DEST, TRACE_DISABLED};
use crate::routing::router::Delivered;

impl Stream {
    /// Records the outcome of a dry run, then stores the message unless it is trace-only.
    pub(crate) fn ingest_traced(
        &mut self,
        core: &mut Core,
        bus: &mut dyn MessageBus,
        incoming: Delivered,
        is_trace_only: bool,
    ) {
        let Delivered { subject, header_len, body, .. } = &incoming;
        let renamed = self.stored_subject(core, subject).ok().flatten();
        let stored_as = renamed.as_ref().map_or(&**subject, |renamed| renamed.as_bytes());
        let stored_as = String::from_utf8_lossy(stored_as).into_owned();
        let arrival = Arrival {
            subject,
            header_len: *header_len,
            body: body.clone(),
            origin: Origin::Publisher,
            is_trace_only: true,
        };
        let accepted = self.accept(core, arrival);
        let (subject, is_unwanted, error) = match &accepted {
            Ok(accepted) if accepted.is_duplicate => {
                (String::new(), false, "msgid is duplicate".to_owned())
            }
            Ok(accepted) => (stored_as, !accepted.is_stored, String::new()),
            Err(error) => (String::new(), false, error.description.to_string()),
        };
        let would_be_stored = error.is_empty();
        let (ts, stream) = (Time::from_nanos(core.now), self.config.name.clone());
        core.trace_event = Some(Step::Stream { ts, stream, subject, is_unwanted, error });
        if !is_trace_only {
            // Later deliveries to consumers must not be traced.
            let (header_len, body) =
                headers::with(&incoming.body, incoming.header_len, TRACE_DEST, TRACE_DISABLED);
            let incoming = Delivered { header_len, body: body.into(), traced: None, ..incoming };
            self.ingest(core, bus, incoming);
        } else if let Some(reply) = incoming.reply.filter(|_| !would_be_stored) {
            self.send_pub_ack(core, &reply, accepted);
        }
    }
}
