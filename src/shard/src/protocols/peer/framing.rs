//! Message framing of the server-to-server protocols.

use std::sync::Arc;

use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::Disconnect;
use ringmesh_conn::peer::Frame;
use ringmesh_proto::encode::CRLF;
use ringmesh_proto::route::Routed;
use ringmesh_ring::Block;

use crate::owners::{Connections, Context};

impl Connections {
    /// Frames the message at the start of `bytes`. `routed` is its control line, of `line_len`
    /// bytes.
    ///
    /// Returns the message if it is complete, and the bytes consumed. A small incomplete message
    /// consumes nothing, and is parsed again when more input has arrived. A large incomplete
    /// message moves to a buffer of its own, and is later completed by
    /// [`frame_assembled`](Self::frame_assembled).
    #[inline]
    pub(crate) fn frame_message<'a>(
        &mut self,
        cx: &Context,
        slot: ConnSlot,
        routed: &'a Routed<'a>,
        line_len: usize,
        bytes: &'a [u8],
    ) -> Result<(Option<Frame<'a>>, usize), Disconnect> {
        let (line, rest) = bytes.split_at(line_len);
        let size = routed.size as usize;
        let len = size + CRLF.len();
        let Some(body) = rest.get(..len) else {
            return Ok((None, self.await_payload(cx, slot, line, rest, len)?));
        };
        self.check_payload_end(cx, slot, line_len + size, &rest[size..])?;
        let frame = Frame { routed, body, block: None };
        self.tracer(cx).received(slot, line, &frame);
        Ok((Some(frame), line_len + len))
    }

    /// Frames a message whose body was assembled from several reads. `routed` is its parsed `line`.
    pub(crate) fn frame_assembled<'a>(
        &self,
        cx: &Context,
        slot: ConnSlot,
        routed: &'a Routed<'a>,
        line: &[u8],
        body: &'a Arc<Block>,
    ) -> Result<Frame<'a>, Disconnect> {
        let size = routed.size as usize;
        self.check_payload_end(cx, slot, line.len() + size, &body[size..])?;
        let frame = Frame { routed, body, block: Some(body) };
        self.tracer(cx).received(slot, line, &frame);
        Ok(frame)
    }
}
