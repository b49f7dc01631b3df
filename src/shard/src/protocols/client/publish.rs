//! PUB and HPUB. The publish pipeline, entered through `ingest`, authorizes each message.

use std::sync::Arc;

use ringmesh_auth::permissions::namespace;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::{Disconnect, Policy};
use ringmesh_proto::client::{self, ClientOp, ParseError, Publish};
use ringmesh_proto::encode::CRLF;
use ringmesh_ring::Block;
use ringmesh_routing::router::{Message, Origin};

use crate::Engine;
use crate::telemetry::protocol_trace::Direction;

/// Handles the PUB or HPUB at the start of `bytes`. Returns the bytes consumed, or 0 if more input
/// is needed.
pub(super) fn on_publish(
    engine: &mut Engine,
    slot: ConnSlot,
    publish: &Publish<'_>,
    line_len: usize,
    bytes: &[u8],
) -> Result<usize, Disconnect> {
    match engine.ingest_ordinary(slot, *publish, line_len, bytes) {
        0 => {}
        used => return Ok(used),
    }
    let (line, rest) = bytes.split_at(line_len);
    if let Err(error) = publish.check(&engine.publish_limits(slot)) {
        if matches!(error, ParseError::PayloadTooLarge { .. }) {
            engine.trace_too_large(slot, publish, rest);
        }
        return Err(engine.reject_line(slot, error, bytes));
    }
    let len = publish.size as usize + CRLF.len();
    let Some(body) = rest.get(..len) else {
        return engine.await_payload(slot, line, rest, len);
    };
    engine.trace_line(slot, line);
    engine.check_payload_end(slot, line_len + len - CRLF.len(), &rest[len - CRLF.len()..])?;
    cache_publish(engine, slot, publish, line);
    publish_message(engine, slot, publish, body, None);
    Ok(line_len + len)
}

/// Publishes a complete message. `body` holds the headers, payload and CRLF.
fn publish_message(
    engine: &mut Engine,
    slot: ConnSlot,
    publish: &Publish<'_>,
    body: &[u8],
    block: Option<&Arc<Block>>,
) {
    engine.trace_payload(slot, Direction::In, body, publish.header_len.unwrap_or(0));
    engine.count_in(slot, 1, publish.size.into());
    let Some(client) = engine.sessions.get(slot) else { return };
    let message = Message {
        account: client.account,
        subject: publish.subject,
        reply: publish.reply,
        header_len: publish.header_len,
        body,
        block,
        origin: Origin::Client { slot, echo: client.options.echo },
        principal: Policy::CLIENT.principal,
        traced: None,
    };
    engine.ingest(slot, Policy::CLIENT, &message);
}

/// Caches the control line if the message qualifies for the repeated-publish fast path.
fn cache_publish(engine: &mut Engine, slot: ConnSlot, publish: &Publish<'_>, line: &[u8]) {
    let Some(client) = engine.sessions.get(slot) else { return };
    let is_ordinary = !client.options.verbose
        && !client.options.pedantic
        && client.rate_limiter.is_none()
        && publish.header_len.is_none()
        && !namespace::may_have_prefix(publish.subject);
    let account = is_ordinary.then_some(client.account);
    engine.cache_line(slot, line, publish.size, account);
}

/// Publishes a large message whose payload was assembled from several reads.
pub(crate) fn publish_large(
    engine: &mut Engine,
    slot: ConnSlot,
    line: &[u8],
    body: &Arc<Block>,
) -> Result<(), Disconnect> {
    if let client::Step::Op { op: ClientOp::Publish(publish), .. } =
        client::next(line, engine.options.limits.max_control_line)
    {
        let size = publish.size as usize;
        engine.check_payload_end(slot, line.len() + size, &body[size..])?;
        publish_message(engine, slot, &publish, body, Some(body));
    }
    Ok(())
}
