//! Message framing of the server-to-server protocols.

use std::sync::Arc;

use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::Disconnect;
use ringmesh_conn::peer::{Dialect, Frame};
use ringmesh_proto::encode::CRLF;
use ringmesh_proto::route::{RouteOp, Routed, Step};
use ringmesh_ring::Block;

use crate::Engine;

/// Frames the message at the start of `bytes` and passes it to `publish`. `routed` is its control
/// line, of `line_len` bytes.
///
/// Returns the bytes consumed. An incomplete message consumes none, unless it is large enough for
/// a buffer of its own; that one is completed by [`read_assembled`].
#[inline]
pub(crate) fn read_message(
    engine: &mut Engine,
    slot: ConnSlot,
    dialect: Dialect,
    routed: &Routed<'_>,
    line_len: usize,
    bytes: &[u8],
    publish: impl FnOnce(&mut Engine, &Frame<'_>) -> Result<(), Disconnect>,
) -> Result<usize, Disconnect> {
    let (line, rest) = bytes.split_at(line_len);
    let size = routed.size as usize;
    let len = size + CRLF.len();
    let Some(body) = rest.get(..len) else { return engine.await_payload(slot, line, rest, len) };
    if dialect.is_traced() {
        engine.trace_line(slot, line);
    }
    engine.check_payload_end(slot, line_len + size, &rest[size..])?;
    publish(engine, &Frame { routed, body, block: None })?;
    Ok(line_len + len)
}

/// Frames a message whose body was assembled from several reads and passes it to `publish`.
pub(crate) fn read_assembled(
    engine: &mut Engine,
    slot: ConnSlot,
    dialect: Dialect,
    line: &[u8],
    body: &Arc<Block>,
    publish: impl FnOnce(&mut Engine, &Frame<'_>) -> Result<(), Disconnect>,
) -> Result<(), Disconnect> {
    if dialect.is_traced() {
        engine.trace_line(slot, line);
    }
    let Step::Op { op: RouteOp::Message(routed), .. } = dialect.parse(line) else { return Ok(()) };
    let size = routed.size as usize;
    engine.check_payload_end(slot, line.len() + size, &body[size..])?;
    publish(engine, &Frame { routed: &routed, body, block: Some(body) })
}
