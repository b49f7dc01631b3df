//! PUB and HPUB: where a client's message enters the server.
//!
//! `on_publish` gets a parsed control line. It checks the size against `max_payload`, waits for the
//! rest of the payload if necessary, and passes the message to the publish pipeline
//! (`ingest_with`), which authorizes and delivers it.
//!
//! Clients often send many publishes in a row, so `on_publish` loops over them, and looks up the
//! client's settings only once. If two consecutive control lines are identical, it caches the line
//! and returns. The caller then handles further repeats on the fast path (`publish_repeated`).

use std::sync::Arc;

use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::{Disconnect, Ingested, Policy, Sender};
use ringmesh_proto::client::{self, ClientOp, ParseError, Publish, PublishLimits};
use ringmesh_proto::encode::CRLF;
use ringmesh_ring::Block;
use ringmesh_routing::router::{Message, Origin};

use crate::drivers::ClientDriver;
use crate::pipeline::Stages;
use crate::telemetry::protocol_trace::Direction;

/// What consecutive messages of a client have in common.
struct Publisher {
    stages: Stages,
    limits: PublishLimits,
    echo: bool,
    /// The client has a rate limit. That is checked before each protocol operation, so the loop in
    /// `on_publish` must return after each message.
    is_rate_limited: bool,
}

impl ClientDriver<'_> {
    /// Handles the PUB or HPUB at the start of `bytes`, and those that follow it directly, until
    /// the client has used its share of the shard's time. `publish` is the first control line,
    /// which takes `line_len` bytes. Returns the bytes consumed, or 0 if more input is needed.
    pub(super) fn on_publish<'a>(
        &mut self,
        slot: ConnSlot,
        mut publish: Publish<'a>,
        mut line_len: usize,
        bytes: &'a [u8],
    ) -> Result<usize, Disconnect> {
        let Some(publisher) = self.publisher(slot) else { return Ok(0) };
        let account = publisher.stages.sender.account;
        let mut previous_line: &[u8] = &[];
        let mut used = 0;
        loop {
            let (line, rest) = bytes[used..].split_at(line_len);
            if let Err(error) = publish.check(&publisher.limits) {
                if matches!(error, ParseError::PayloadTooLarge { .. }) {
                    self.pipeline().trace_too_large(slot, &publish, rest);
                }
                return Err(self.conns.reject_line(self.cx, slot, error, &bytes[used..]));
            }
            let size = publish.size as usize;
            let len = size + CRLF.len();
            let Some(body) = rest.get(..len) else {
                return Ok(used + self.conns.await_payload(self.cx, slot, line, rest, len)?);
            };
            if self.cx.options.trace.is_some() {
                self.conns.tracer(self.cx).line(slot, line);
            }
            self.conns.check_payload_end(self.cx, slot, line_len + size, &rest[size..])?;
            let ingested = self.publish_message(&publisher, &publish, body, None);
            // The fast path skips every stage but delivery, and does not check the rate limit.
            let is_cached = line == previous_line
                && matches!(ingested, Ingested::Published { is_plain: true, .. })
                && !publisher.is_rate_limited
                && self.authorizer().may_keep_publishing(slot, publish.subject)
                && self.conns.cache_line(self.cx, slot, line, publish.size, Some(account));
            previous_line = line;
            used += line_len + len;
            if is_cached
                || publisher.is_rate_limited
                || self.conns.sessions.is_paused(slot)
                || self.flow_control().is_share_used()
            {
                return Ok(used);
            }
            let next = client::next(&bytes[used..], self.cx.options.limits.max_control_line);
            let client::Step::Op { op: ClientOp::Publish(next), line_len: next_len } = next else {
                return Ok(used);
            };
            publish = next;
            line_len = next_len;
        }
    }

    #[inline]
    fn publisher(&self, slot: ConnSlot) -> Option<Publisher> {
        let client = self.conns.sessions.known(slot)?;
        let sender = Sender { slot, account: client.account, policy: Policy::CLIENT };
        Some(Publisher {
            stages: Stages::of(self.cx, self.conns, sender),
            limits: self.conns.publish_limits(self.cx, slot),
            echo: client.options.echo,
            is_rate_limited: client.rate_limiter.is_some(),
        })
    }

    /// Publishes a complete message. `body` holds the headers, payload and CRLF.
    #[inline(always)]
    fn publish_message(
        &mut self,
        publisher: &Publisher,
        publish: &Publish<'_>,
        body: &[u8],
        block: Option<&Arc<Block>>,
    ) -> Ingested {
        let Sender { slot, account, policy } = publisher.stages.sender;
        let Publish { subject, reply, header_len, size } = *publish;
        if self.cx.options.trace.is_some() {
            self.conns.tracer(self.cx).payload(slot, Direction::In, body, header_len.unwrap_or(0));
        }
        self.recorder().count_in(slot, 1, size.into());
        let message = Message {
            account,
            subject,
            reply,
            header_len,
            body,
            block,
            origin: Origin::Client { slot, echo: publisher.echo },
            principal: policy.principal,
            traced: None,
        };
        self.pipeline().ingest_with(&publisher.stages, &message)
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
            && let Some(publisher) = self.publisher(slot)
        {
            let size = publish.size as usize;
            self.conns.check_payload_end(self.cx, slot, line.len() + size, &body[size..])?;
            self.publish_message(&publisher, &publish, body, Some(body));
        }
        Ok(())
    }
}
