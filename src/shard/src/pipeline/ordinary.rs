//! A shortcut through the pipeline for a client's *ordinary* messages: those that nothing maps,
//! imports or traces, and whose subjects and headers are not reserved.
//!
//! What the other stages would decide depends only on the client and its account then. It is
//! decided once for all consecutive messages of a read, whatever their subjects, sizes and headers.

use ringmesh_auth::permissions::namespace::may_have_prefix;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::{HeaderSupport, INLINE_MESSAGE_MAX, Policy, Sender};
use ringmesh_proto::client::{self, ClientOp, Publish};
use ringmesh_proto::encode::CRLF;
use ringmesh_proto::headers;
use ringmesh_routing::router::{Message, Origin};

use crate::drivers::Pipeline;

/// Whether a subject is neither reserved nor the reply subject of an import.
#[inline]
const fn is_ordinary(subject: &[u8]) -> bool {
    !may_have_prefix(subject) && !matches!(subject, [b'_', b'R', ..])
}

/// The body of the message at the start of `rest`, if it is complete and the message is ordinary.
#[inline]
fn ordinary_body<'a>(publish: &Publish<'_>, rest: &'a [u8]) -> Option<&'a [u8]> {
    let body = rest.get(..publish.size as usize + CRLF.len())?;
    let has_directives = |len: u32| headers::has_nats_directives(&body[..len as usize]);
    let is_ordinary = body.ends_with(CRLF)
        && body.len() <= INLINE_MESSAGE_MAX
        && is_ordinary(publish.subject)
        && publish.reply.is_none_or(|reply| is_ordinary(reply))
        && !publish.header_len.is_some_and(has_directives);
    is_ordinary.then_some(body)
}

impl Pipeline<'_> {
    /// Publishes the leading ordinary messages of `bytes`, within the budget. `publish` is the
    /// first control line, which takes `line_len` bytes. Returns the bytes consumed; 0 if the first
    /// message needs [`ingest`](Self::ingest).
    pub(crate) fn ingest_ordinary<'a>(
        &mut self,
        slot: ConnSlot,
        mut publish: Publish<'a>,
        mut line_len: usize,
        bytes: &'a [u8],
    ) -> usize {
        let Some(client) = self.conns.sessions.get(slot) else { return 0 };
        let account = client.account;
        let rules = self.cx.options.accounts.get(account);
        let needs_pipeline = client.options.verbose
            || client.options.pedantic
            || client.rate_limiter.is_some()
            || self.cx.options.trace.is_some()
            || !rules.mappings.is_empty()
            || !rules.services.is_empty()
            || rules.msg_trace.is_some()
            || !self.routing.router.replies.is_empty();
        if needs_pipeline {
            return 0;
        }
        let is_restricted = client.permissions.is_some();
        // Strict enforcement relates a reply subject to the sender's permissions.
        let checks_replies = is_restricted && self.cx.is_strict();
        let takes_no_responders = client.options.headers == HeaderSupport::NoResponders;
        let origin = Origin::Client { slot, echo: client.options.echo };
        let sender = Sender { slot, account, policy: Policy::CLIENT };
        let limits = self.conns.publish_limits(self.cx, slot);
        let token = self.conns.links.token(slot);
        let mut previous_line: &[u8] = &[];
        let mut rest = bytes;
        while let Some(body) = ordinary_body(&publish, &rest[line_len..])
            && publish.check(&limits).is_ok()
            && !(checks_replies && publish.reply.is_some())
        {
            let Publish { subject, reply, header_len, size } = publish;
            let line = &rest[..line_len];
            // A line that repeats may qualify for the fast path. The permission check comes after
            // it is cached, because it removes a line that must not stay there.
            let is_repeated = header_len.is_none()
                && line == previous_line
                && self.conns.cache_line(self.cx, slot, line, size, Some(account));
            if is_restricted && !self.authorizer().may_publish(slot, account, subject) {
                break;
            }
            self.recorder().count_in(slot, 1, size.into());
            let message = Message {
                account,
                subject,
                reply,
                header_len,
                body,
                block: None,
                origin,
                principal: Policy::CLIENT.principal,
                traced: None,
            };
            let wants_responders = takes_no_responders && reply.is_some();
            let delivery = self.deliver(token, wants_responders, &message);
            if delivery.has_no_recipient() {
                self.on_no_subscriber(slot, wants_responders, &message);
            }
            self.finish_ingest(sender, delivery.shards);
            previous_line = line;
            rest = &rest[line_len + body.len()..];
            if is_repeated
                || self.conns.sessions.is_paused(slot)
                || self.flow_control().is_share_used()
            {
                break;
            }
            match client::next(rest, self.cx.options.limits.max_control_line) {
                client::Step::Op { op: ClientOp::Publish(next), line_len: next_len } => {
                    publish = next;
                    line_len = next_len;
                }
                client::Step::Op { .. } | client::Step::Incomplete | client::Step::Failed(_) => {
                    break;
                }
            }
        }
        bytes.len() - rest.len()
    }
}
