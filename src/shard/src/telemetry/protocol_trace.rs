//! Protocol tracing (`trace`), in nats-server's format.
//!
//! Tracing is for debugging only: it disables the fast path and allocates.
//!
//! On connections between servers, interest and messages are traced in both directions. Handshakes
//! are left out because they carry secrets, and the heartbeats of routes and the replication of
//! streams because they would drown everything else.

use std::fmt;

use ringmesh_auth::callout;
use ringmesh_auth::permissions::namespace::Namespace;
use ringmesh_base::close::ErrorText;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::subject::{self, Name, Subject};
use ringmesh_conn::peer::Frame;
use ringmesh_conn::{EngineOptions, Label, Session, SessionTable, TraceOptions};
use ringmesh_proto::encode::{self, Violation};
use ringmesh_proto::quote::{Quoted, Unquoted};
use ringmesh_proto::route::{RouteOp, Routed};
use ringmesh_proto::{client, redact};
use ringmesh_routing::outbound::{Link, LinkTable};
use ringmesh_routing::router::{Forwarded, InterestKey, InternalId, Message, Offer, Router};
use ringmesh_routing::sublist::Owner;

use crate::owners::{Connections, Context};

/// The log prefix of the *internal client*, which stands for the server's own subscriptions and
/// messages.
const SYSTEM: &str = "SYSTEM";

/// The direction of a protocol operation, such as `PUB` or `PING`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Direction {
    /// From a peer.
    In,
    /// To a peer.
    Out,
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::In => "<<-",
            Self::Out => "->>",
        })
    }
}

/// Logs the operations of a shard's connections, if tracing is enabled.
#[derive(Clone, Copy)]
pub(crate) struct Tracer<'a> {
    pub(super) sessions: &'a SessionTable,
    pub(super) options: &'a EngineOptions,
}

impl Connections {
    /// The protocol trace of these connections.
    #[inline]
    pub(crate) fn tracer<'a>(&'a self, cx: &'a Context) -> Tracer<'a> {
        Tracer { sessions: &self.sessions, options: &cx.options }
    }
}

impl<'a> Tracer<'a> {
    /// Like [`Connections::tracer`], for a caller that writes to a link meanwhile.
    pub(crate) const fn new(sessions: &'a SessionTable, options: &'a EngineOptions) -> Self {
        Self { sessions, options }
    }

    /// The trace of a route, gateway or leaf node connection. It does not borrow the connection.
    #[inline]
    pub(crate) fn link(self, slot: ConnSlot) -> LinkTracer {
        LinkTracer(self.options.trace.and_then(|options| Some((self.label_at(slot)?, options))))
    }

    #[cold]
    fn label_at(self, slot: ConnSlot) -> Option<String> {
        match self.sessions.route(slot) {
            Some(route) => Some(format!("{} - rid:{}", route.peer, route.rid)),
            None => Some(self.label(self.sessions.get(slot)?).to_string()),
        }
    }

    /// Logs an operation of another server that is not a message. `line` is its control line.
    #[inline]
    pub(crate) fn operation(self, slot: ConnSlot, op: &RouteOp<'_>, line: &[u8]) {
        // The PING and PONG of a route are its heartbeats, which are left out.
        let is_shown = matches!(op, RouteOp::Interest(_) | RouteOp::Err(_))
            || (matches!(op, RouteOp::Ping | RouteOp::Pong) && !self.sessions.is_route(slot));
        if is_shown {
            self.link(slot).line(Direction::In, line);
        }
    }

    /// Logs a message from another server. `line` is its control line.
    #[inline]
    pub(crate) fn received(self, slot: ConnSlot, line: &[u8], frame: &Frame<'_>) {
        let Routed { subject, header_len, .. } = *frame.routed;
        if self.options.trace.is_some() && !self.is_replication(slot, frame.routed) {
            let body = (frame.body, header_len.unwrap_or(0));
            self.link(slot).message(Direction::In, line, subject, body);
        }
    }

    fn is_replication(self, slot: ConnSlot, routed: &Routed<'_>) -> bool {
        let account = match (routed.account, self.sessions.route(slot)) {
            (Some(name), _) => self.options.accounts.find(name),
            (None, Some(route)) => route.account,
            (None, None) => self.sessions.get(slot).map(|session| session.account),
        };
        account
            .is_some_and(|account| Namespace::of(account, routed.subject) == Namespace::Replication)
    }

    /// Logs and removes the messages that the router has queued for other servers.
    #[inline]
    pub(crate) fn forwarded(self, messages: &mut Vec<Forwarded>) {
        if messages.is_empty() {
            return;
        }
        for Forwarded { slot, subject, line, body, header_len } in std::mem::take(messages) {
            self.link(slot).message(Direction::Out, &line, &subject, (&body, header_len));
        }
    }

    /// Logs the first control line in `bytes`, which a client has sent.
    pub(crate) fn line(self, slot: ConnSlot, bytes: &[u8]) {
        if self.options.trace.is_none() {
            return;
        }
        // Routes have no `Session`, unlike all other connections, and are not traced here.
        let Some(client) = self.sessions.get(slot) else { return };
        let Some((verb, args)) = client::verb_and_args(bytes) else { return };
        let name = Unquoted(verb);
        let unquoted = Unquoted(args);
        match verb {
            b"INFO" | b"+OK" | b"-ERR" => {}
            b"PING" | b"PONG" => self.write(client, format_args!("{} [{name}]", Direction::In)),
            b"CONNECT" => {
                let shown = redact::connect(args);
                self.write(client, format_args!("{} [{name} {}]", Direction::In, Unquoted(&shown)));
            }
            _other => self.write(client, format_args!("{} [{name} {unquoted}]", Direction::In)),
        }
    }

    /// Logs the headers and the payload of a message; `body` ends with its line end.
    pub(crate) fn payload(
        self,
        slot: ConnSlot,
        direction: Direction,
        body: &[u8],
        header_len: u32,
    ) {
        if self.options.trace.is_none() {
            return;
        }
        if let Some(client) = self.sessions.get(slot) {
            self.payload_of(&self.label(client), direction, body, header_len);
        }
    }

    fn payload_of(
        self,
        who: &dyn fmt::Display,
        direction: Direction,
        body: &[u8],
        header_len: u32,
    ) {
        if let Some(shown) =
            self.options.trace.and_then(|options| shown_payload(options, body, header_len))
        {
            tracing::trace!("{who} - {direction} MSG_PAYLOAD: [{shown}]");
        }
    }

    /// Logs an outbound PING, PONG or `+OK`.
    pub(crate) fn control(self, slot: ConnSlot, response: &str) {
        self.write_at(slot, format_args!("{} [{response}]", Direction::Out));
    }

    /// Logs an `-ERR`.
    pub(crate) fn error(self, slot: ConnSlot, error: ErrorText) {
        self.write_at(slot, format_args!("{} [-ERR {error}]", Direction::Out));
    }

    /// Logs the `-ERR` of a permissions violation.
    pub(crate) fn violation(self, slot: ConnSlot, violation: Violation<'_>) {
        if self.options.trace.is_none() {
            return;
        }
        let text = encode::violation_text(violation);
        self.write_at(slot, format_args!("{} [-ERR {}]", Direction::Out, Unquoted(&text)));
    }

    /// Logs a subscription of the internal client.
    pub(crate) fn own_subscription(self, id: InternalId, key: InterestKey<'_>) {
        if self.options.trace.is_some_and(|options| options.verbose) {
            let subject = Unquoted(key.subject);
            let queue = Unquoted(key.queue.map(Name::as_bytes).unwrap_or_default());
            let sid = if let InternalId::System(number) = id {
                number.to_string()
            } else {
                format!("{id:?}")
            };
            tracing::trace!("{SYSTEM} - {} [SUB {subject} {queue} {sid}]", Direction::In);
        }
    }

    /// Logs a message of the internal client.
    pub(crate) fn own_message(self, message: &Message<'_>) {
        if self.options.trace.is_some_and(|options| options.verbose) {
            let subject = Unquoted(message.subject);
            let reply = Unquoted(message.reply.map(Subject::as_bytes).unwrap_or_default());
            let size = message.body.len() - encode::CRLF.len();
            tracing::trace!("{SYSTEM} - {} [PUB {subject} {reply} {size}]", Direction::In);
            if !has_secrets(message.subject) {
                let header_len = message.header_len.unwrap_or(0);
                self.payload_of(&SYSTEM, Direction::In, message.body, header_len);
            }
        }
    }

    /// Logs that a subscription has ended.
    pub(crate) fn ended(self, client: &Session, sid: &[u8]) {
        self.write(client, format_args!("<-> [DELSUB {}]", Unquoted(sid)));
    }

    /// Logs the deliveries to clients of the message that the router has just published. `offers`
    /// lists the subscriptions that were offered the message, including any that refused it.
    pub(crate) fn deliveries(
        self,
        message: &Message<'_>,
        offers: &[Offer],
        router: &Router,
        links: &LinkTable,
    ) {
        // A message with the header `Nats-Trace-Only` is routed, but never delivered.
        if self.options.trace.is_none() || message.is_trace_only() {
            return;
        }
        for offer in offers.iter().filter(|offer| offer.refusal.is_none()) {
            let subscription = router.subscriptions.get(offer.subscription.index());
            let Some(subscription) = subscription else { continue };
            let Owner::Client(slot) = subscription.owner else { continue };
            // The client may have closed, because its subscriptions are removed only later.
            let Some(client) = self.sessions.get(slot) else { continue };
            let headers = links.at(slot).is_some_and(|link: &Link| link.headers);
            self.delivery(client, message, &subscription.sid, headers);
        }
    }

    /// Logs a delivery as its recipient gets it. `headers` says whether the recipient supports
    /// headers.
    fn delivery(self, client: &Session, message: &Message<'_>, sid: &[u8], headers: bool) {
        let header_len = message.header_len.unwrap_or(0);
        let shown_len = if headers { header_len } else { 0 };
        let body = if headers { message.body } else { &message.body[header_len as usize..] };
        let size = body.len() - encode::CRLF.len();
        let (subject, reply) =
            subject::delivered_as(message.subject, message.reply.map(Subject::as_bytes));
        let words: Vec<&[u8]> = [subject, sid].into_iter().chain(reply).collect();
        let words = words.join(&b' ');
        let words = Unquoted(&words);
        let out = Direction::Out;
        if shown_len > 0 {
            self.write(client, format_args!("{out} [HMSG {words} {shown_len} {size}]"));
        } else {
            self.write(client, format_args!("{out} [MSG {words} {size}]"));
        }
        if !has_secrets(message.subject) {
            self.payload_of(&self.label(client), out, body, shown_len);
        }
    }

    fn write_at(self, slot: ConnSlot, text: fmt::Arguments<'_>) {
        if let Some(client) = self.sessions.get(slot) {
            self.write(client, text);
        }
    }

    fn write(self, client: &Session, text: fmt::Arguments<'_>) {
        if self.options.trace.is_some() {
            tracing::trace!("{} - {text}", self.label(client));
        }
    }

    fn label(self, client: &'a Session) -> Label<'a> {
        Label { client, accounts: &self.options.accounts }
    }
}

/// Logs the operations of one connection between servers. It holds the connection's log prefix and
/// the trace options, or `None` if tracing is off.
pub(crate) struct LinkTracer(Option<(String, TraceOptions)>);

impl LinkTracer {
    /// Logs a control line that is not part of a handshake.
    #[inline]
    fn line(&self, direction: Direction, line: &[u8]) {
        if let Some((label, _)) = &self.0 {
            tracing::trace!("{label} - {direction} [{}]", Unquoted(line.trim_ascii_end()));
        }
    }

    /// Logs the outbound control line that `encode` appends.
    #[inline]
    pub(crate) fn sent(&self, encode: impl FnOnce(&mut Vec<u8>)) {
        if self.0.is_some() {
            let mut line = Vec::new();
            encode(&mut line);
            self.line(Direction::Out, &line);
        }
    }

    fn message(&self, direction: Direction, line: &[u8], subject: &[u8], body: (&[u8], u32)) {
        self.line(direction, line);
        if let Some((label, options)) = &self.0
            && !has_secrets(subject)
            && let Some(shown) = shown_payload(*options, body.0, body.1)
        {
            tracing::trace!("{label} - {direction} MSG_PAYLOAD: [{shown}]");
        }
    }
}

/// The quoted part of a body that the options allow in the log; `None` if that part is empty.
fn shown_payload(options: TraceOptions, body: &[u8], header_len: u32) -> Option<String> {
    /// The empty line that ends headers, and the line end before it.
    const HEADERS_END: usize = "\r\n\r\n".len();
    let shown = if options.headers_only {
        &body[..(header_len as usize).saturating_sub(HEADERS_END)]
    } else {
        &body[..body.len() - encode::CRLF.len()]
    };
    if shown.is_empty() {
        return None;
    }
    // Nothing is cut off if the limit is 0, which means unlimited, or if the text fits.
    if !(1..shown.len()).contains(&options.payload_bytes_max) {
        return Some(Quoted(shown).to_string());
    }
    let cut = Quoted(&shown[..options.payload_bytes_max]).to_string();
    Some(format!("{}...\"", cut.strip_suffix('"').unwrap_or(&cut)))
}

/// Whether a message is an auth callout request, which contains credentials.
fn has_secrets(subject: &[u8]) -> bool {
    subject == callout::SUBJECT.as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_limit_the_payload_that_is_shown() {
        for (payload_bytes_max, headers_only, body, header_len, expected) in [
            (0, false, "hello\r\n", 0, Some(r#""hello""#)),
            (5, false, "hello\r\n", 0, Some(r#""hello""#)),
            (4, false, "hello\r\n", 0, Some(r#""hell...""#)),
            (0, false, "\r\n", 0, None),
            (0, true, "hello\r\n", 0, None),
            (0, true, "NATS/1.0\r\n\r\nhello\r\n", 12, Some(r#""NATS/1.0""#)),
        ] {
            let options = TraceOptions { payload_bytes_max, headers_only, verbose: false };
            assert_eq!(shown_payload(options, body.as_bytes(), header_len).as_deref(), expected);
        }
    }
}
