//! PUB and HPUB. The publish pipeline, entered through `ingest`, authorizes each message.

use std::sync::Arc;

use ringmesh_auth::permissions::namespace;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::{Disconnect, Policy};
use ringmesh_proto::client::{self, ClientOp, ParseError, Publish};
use ringmesh_proto::encode::CRLF;
use ringmesh_ring::Block;
use ringmesh_routing::router::{Message, Origin};

use crate::drivers::ClientDriver;
use crate::telemetry::protocol_trace::Direction;

impl ClientDriver<'_> {
    /// Handles the PUB or HPUB at the start of `bytes`. Returns the bytes consumed, or 0 if more input
    /// is needed.
    pub(super) fn on_publish(
        &mut self,
        slot: ConnSlot,
        publish: &Publish<'_>,
        line_len: usize,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        match self.pipeline().ingest_ordinary(slot, *publish, line_len, bytes) {
            0 => {}
            used => return Ok(used),
        }
        let (line, rest) = bytes.split_at(line_len);
        if let Err(error) = publish.check(&self.conns.publish_limits(self.cx, slot)) {
            if matches!(error, ParseError::PayloadTooLarge { .. }) {
                self.pipeline().trace_too_large(slot, publish, rest);
            }
            return Err(self.conns.reject_line(self.cx, slot, error, bytes));
        }
        let len = publish.size as usize + CRLF.len();
        let Some(body) = rest.get(..len) else {
            return self.conns.await_payload(self.cx, slot, line, rest, len);
        };
        self.conns.tracer(self.cx).line(slot, line);
        self.conns.check_payload_end(
            self.cx,
            slot,
            line_len + len - CRLF.len(),
            &rest[len - CRLF.len()..],
        )?;
        self.cache_publish(slot, publish, line);
        self.publish_message(slot, publish, body, None);
        Ok(line_len + len)
    }

    /// Publishes a complete message. `body` holds the headers, payload and CRLF.
    fn publish_message(
        &mut self,
        slot: ConnSlot,
        publish: &Publish<'_>,
        body: &[u8],
        block: Option<&Arc<Block>>,
    ) {
        self.conns.tracer(self.cx).payload(
            slot,
            Direction::In,
            body,
            publish.header_len.unwrap_or(0),
        );
        self.recorder().count_in(slot, 1, publish.size.into());
        let Some(client) = self.conns.sessions.get(slot) else { return };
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
        self.pipeline().ingest(slot, Policy::CLIENT, &message);
    }

    /// Caches the control line if the message qualifies for the repeated-publish fast path.
    fn cache_publish(&mut self, slot: ConnSlot, publish: &Publish<'_>, line: &[u8]) {
        let Some(client) = self.conns.sessions.get(slot) else { return };
        let is_ordinary = !client.options.verbose
            && !client.options.pedantic
            && client.rate_limiter.is_none()
            && publish.header_len.is_none()
            && !namespace::may_have_prefix(publish.subject);
        let account = is_ordinary.then_some(client.account);
        self.conns.cache_line(self.cx, slot, line, publish.size, account);
    }

    /// Publishes a large message whose payload was assembled from several reads.
    pub(crate) fn publish_large(
        &mut self,
        slot: ConnSlot,
        line: &[u8],
        body: &Arc<Block>,
    ) -> Result<(), Disconnect> {
        if let client::Step::Op { op: ClientOp::Publish(publish), .. } =
            client::next(line, self.cx.options.limits.max_control_line)
        {
            let size = publish.size as usize;
            self.conns.check_payload_end(self.cx, slot, line.len() + size, &body[size..])?;
            self.publish_message(slot, &publish, body, Some(body));
        }
        Ok(())
    }
}
