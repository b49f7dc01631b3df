//! The JetStream event of a message trace, which a publisher requests with `Nats-Trace-Dest`.
//!
//! A traced message first makes a *dry run* through the publish checks, which stores nothing. The
//! outcome becomes the trace event. The message is then published for real, unless it is
//! *trace-only*: its publisher has set `Nats-Trace-Only` to see where the message would go.

use ringmesh_base::report::Step;
use ringmesh_proto::headers::{self, TRACE_DEST, TRACE_DISABLED};
use ringmesh_routing::router::Delivered;

use super::fast_batch::is_fast;
use super::headers::PublishHeaders;
use super::publish::{Appender, Arrival, Origin};
use super::validate::Validator;
use crate::core::Core;
use crate::error::{ApiError, Cause, MESSAGE_TOO_LARGE, SEALED};
use crate::operation::GatedBus;

/// Makes the dry run, and leaves its outcome in `core.trace_event`. Returns the message for the
/// caller to publish, or `None` if it is trace-only.
pub(super) fn dry_run(
    core: &mut Core,
    bus: &mut GatedBus<'_>,
    target: &mut Appender<'_>,
    incoming: Delivered,
    is_trace_only: bool,
) -> Option<Delivered> {
    let Delivered { subject, header_len, body, .. } = &incoming;
    // A batch would miss the message and see a gap, so a dry run alone would mislead.
    let batch = PublishHeaders::of(&body[..*header_len as usize]).batch;
    let config = &target.log().config;
    let is_in_batch = (config.allow_atomic && batch.is_some_and(|id| !id.is_empty()))
        || (config.allow_batched && is_fast(incoming.reply.as_deref()));
    if is_trace_only && is_in_batch {
        core.trace_event = Some(Step::Stream {
            ts: core.date(),
            stream: config.name.clone(),
            subject: String::new(),
            is_unwanted: false,
            error: "batch publish does not support trace-only messages".to_owned(),
        });
        return None;
    }
    let renamed = target.intake.stored_subject(core, subject).ok().flatten();
    let stored_as = renamed.as_ref().map_or(&**subject, |renamed| renamed.as_bytes());
    let stored_as = String::from_utf8_lossy(stored_as).into_owned();
    let arrival = Arrival {
        subject,
        header_len: *header_len,
        body: body.clone(),
        origin: Origin::Publisher,
        privilege: None,
        // Every dry run sets this, so that `accept` stores nothing.
        is_trace_only: true,
    };
    let accepted = target.accept(core, bus, arrival);
    // A message is *unwanted* if it passes the checks, but interest retention would drop it.
    let (subject, is_unwanted, error) = match &accepted {
        Ok(accepted) if accepted.is_duplicate => {
            (String::new(), false, "msgid is duplicate".to_owned())
        }
        Ok(accepted) => (stored_as, !accepted.is_stored, String::new()),
        Err(error) => (
            String::new(),
            false,
            rejection(target.validator(), error, &incoming, stored_as.as_bytes()),
        ),
    };
    let would_be_stored = error.is_empty();
    let (ts, stream) = (core.date(), target.log().config.name.clone());
    core.trace_event = Some(Step::Stream { ts, stream, subject, is_unwanted, error });
    if !is_trace_only {
        // Later deliveries to consumers must not be traced.
        let (header_len, body) =
            headers::with(&incoming.body, incoming.header_len, TRACE_DEST, TRACE_DISABLED);
        return Some(Delivered { header_len, body: body.into(), traced: None, ..incoming });
    }
    // No real publish follows that could answer the publisher. So an error or a duplicate is
    // reported here. A message that has passed the checks gets no PubAck, which would confirm a
    // sequence that was never stored.
    if !would_be_stored && let Some(reply) = incoming.reply {
        target.intake.send_pub_ack(core, bus, target.log(), &reply, accepted);
    }
    None
}

/// The error text for the trace. It differs from the PubAck's text, which does not say which
/// expectation has failed.
fn rejection(
    validator: Validator<'_>,
    error: &ApiError,
    incoming: &Delivered,
    subject: &[u8],
) -> String {
    let headers = PublishHeaders::of(&incoming.body[..incoming.header_len as usize]);
    let text =
        |value: Option<&[u8]>| String::from_utf8_lossy(value.unwrap_or_default()).into_owned();
    match error.cause() {
        Some(Cause::WrongLastId(found)) => {
            format!("last msgid mismatch: {:?} vs {found:?}", text(headers.last_msg_id))
        }
        Some(Cause::WrongLastSequence(found)) => {
            // A publisher can expect a last sequence of the whole stream (`last_seq`), and a last
            // sequence of the subject (`last_subject_seq`). Both fail with the same error. So
            // repeat the check without `last_seq`: if it passes now, `last_seq` was wrong.
            let of_stream = text(headers.last_seq);
            let rest = PublishHeaders { last_seq: None, source: None, ..headers };
            if validator.check_sequences(&rest, subject, 0, false).is_ok() {
                return format!("last sequence mismatch: {of_stream} vs {found}");
            }
            let of_subject = text(rest.last_subject_seq);
            format!("last sequence by subject mismatch: {of_subject} vs {found}")
        }
        _ if error.err_code == MESSAGE_TOO_LARGE.err_code => "maximum payload exceeded".to_owned(),
        _ if error.err_code == SEALED.err_code => {
            format!("{} ({})", error.description, error.err_code)
        }
        _ => error.description.to_string(),
    }
}
