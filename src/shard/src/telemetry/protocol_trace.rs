//! Protocol tracing (`trace`), in nats-server's format.
//!
//! For debugging only: it disables the fast path and allocates.

use std::fmt;

use auth::callout;
use base::close::ErrorText;
use base::ids::ConnSlot;
use base::subject::{self, Name, Subject};
use conn::Session;
use proto::encode::{self, Violation};
use proto::quote::{Plain, Quoted};
use proto::{client, redact};
use routing::outbound::Link;
use routing::router::{InterestKey, Message};
use routing::sublist::Owner;

use crate::Engine;

/// The log prefix of the internal client.
const SYSTEM: &str = "SYSTEM";

/// The direction of an operation.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Direction {
    /// From a client.
    In,
    /// To a client.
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

impl Engine {
    /// Logs the control line that `bytes` begin with.
    pub(crate) fn trace_line(&self, slot: ConnSlot, bytes: &[u8]) {
        if self.options.trace.is_none() {
            return;
        }
        let Some(client) = self.sessions.get(slot) else { return };
        let Some((verb, args)) = client::verb_and_args(bytes) else { return };
        let (name, plain) = (Plain(verb), Plain(args));
        match verb {
            b"INFO" | b"+OK" | b"-ERR" => {}
            b"PING" | b"PONG" => self.trace(client, format_args!("{} [{name}]", Direction::In)),
            b"CONNECT" => {
                let shown = redact::connect(args);
                self.trace(client, format_args!("{} [{name} {}]", Direction::In, Plain(&shown)));
            }
            _other => self.trace(client, format_args!("{} [{name} {plain}]", Direction::In)),
        }
    }

    /// Logs the headers and the payload of a message; `body` ends with its line end.
    pub(crate) fn trace_payload(
        &self,
        slot: ConnSlot,
        direction: Direction,
        body: &[u8],
        header_len: u32,
    ) {
        if self.options.trace.is_none() {
            return;
        }
        if let Some(client) = self.sessions.get(slot) {
            self.trace_payload_of(&self.label(client), direction, body, header_len);
        }
    }

    fn trace_payload_of(
        &self,
        who: &dyn fmt::Display,
        direction: Direction,
        body: &[u8],
        header_len: u32,
    ) {
        /// The empty line that ends headers, and the line end before it.
        const HEADERS_END: usize = "\r\n\r\n".len();
        let Some(options) = self.options.trace else { return };
        let shown = if options.headers_only {
            &body[..(header_len as usize).saturating_sub(HEADERS_END)]
        } else {
            &body[..body.len() - encode::CRLF.len()]
        };
        if shown.is_empty() {
            return;
        }
        match shown.get(..options.payload_bytes_max).filter(|cut| !cut.is_empty()) {
            Some(cut) if cut.len() < shown.len() => {
                let cut = Quoted(cut).to_string();
                let cut = cut.strip_suffix('"').unwrap_or(&cut);
                tracing::trace!("{who} - {direction} MSG_PAYLOAD: [{cut}...\"]");
            }
            Some(_) | None => {
                tracing::trace!("{who} - {direction} MSG_PAYLOAD: [{}]", Quoted(shown))
            }
        }
    }

    /// Logs an outbound PING, PONG or `+OK`.
    pub(crate) fn trace_control(&self, slot: ConnSlot, response: &str) {
        self.trace_at(slot, format_args!("{} [{response}]", Direction::Out));
    }

    /// Logs an `-ERR`.
    pub(crate) fn trace_error(&self, slot: ConnSlot, error: ErrorText) {
        self.trace_at(slot, format_args!("{} [-ERR {error}]", Direction::Out));
    }

    /// Logs the `-ERR` of a permissions violation.
    pub(crate) fn trace_violation(&self, slot: ConnSlot, violation: Violation<'_>) {
        if self.options.trace.is_none() {
            return;
        }
        let text = encode::violation_text(violation);
        self.trace_at(slot, format_args!("{} [-ERR {}]", Direction::Out, Plain(&text)));
    }

    /// Logs a subscription of the internal client.
    pub(crate) fn trace_own_subscription(&self, id: u32, key: InterestKey<'_>) {
        if self.options.trace.is_some_and(|options| options.verbose) {
            let (subject, queue) =
                (Plain(key.subject), Plain(key.queue.map(Name::as_bytes).unwrap_or_default()));
            tracing::trace!("{SYSTEM} - {} [SUB {subject} {queue} {id}]", Direction::In);
        }
    }

    /// Logs a message of the internal client.
    pub(crate) fn trace_own_message(&self, message: &Message<'_>) {
        if self.options.trace.is_some_and(|options| options.verbose) {
            let (subject, reply) = (
                Plain(message.subject),
                Plain(message.reply.map(Subject::as_bytes).unwrap_or_default()),
            );
            let size = message.body.len() - encode::CRLF.len();
            tracing::trace!("{SYSTEM} - {} [PUB {subject} {reply} {size}]", Direction::In);
            if !has_secrets(message) {
                let header_len = message.header_len.unwrap_or(0);
                self.trace_payload_of(&SYSTEM, Direction::In, message.body, header_len);
            }
        }
    }

    /// Logs that a subscription has ended.
    pub(crate) fn trace_ended(&self, client: &Session, sid: &[u8]) {
        self.trace(client, format_args!("<-> [DELSUB {}]", Plain(sid)));
    }

    /// Logs the deliveries of the message that was just [delivered](Self::deliver).
    pub(crate) fn trace_deliveries(&mut self, message: &Message<'_>) {
        if self.router.offers.is_empty() {
            return;
        }
        let offers = std::mem::take(&mut self.router.offers);
        let is_logged =
            self.options.trace.is_some() && message.traced.is_none_or(|it| !it.is_trace_only);
        for offer in offers.iter().filter(|offer| is_logged && offer.refusal.is_none()) {
            let subscription = self.router.subscriptions.get(offer.subscription.index());
            let Some(subscription) = subscription else { continue };
            let Owner::Client(slot) = subscription.owner else { continue };
            let Some(client) = self.sessions.get(slot) else { continue };
            let headers = self.links.at(slot).is_some_and(|link: &Link| link.headers);
            self.trace_delivery(client, message, &subscription.sid, headers);
        }
        self.router.offers = offers;
        self.router.offers.clear();
    }

    /// Logs a delivery as its recipient gets it.
    fn trace_delivery(&self, client: &Session, message: &Message<'_>, sid: &[u8], headers: bool) {
        let header_len = message.header_len.unwrap_or(0);
        let shown_len = if headers { header_len } else { 0 };
        let body = if headers { message.body } else { &message.body[header_len as usize..] };
        let size = body.len() - encode::CRLF.len();
        let (subject, reply) =
            subject::delivered_as(message.subject, message.reply.map(Subject::as_bytes));
        let words: Vec<&[u8]> = [subject, sid].into_iter().chain(reply).collect();
        let words = words.join(&b' ');
        let (words, out) = (Plain(&words), Direction::Out);
        if shown_len > 0 {
            self.trace(client, format_args!("{out} [HMSG {words} {shown_len} {size}]"));
        } else {
            self.trace(client, format_args!("{out} [MSG {words} {size}]"));
        }
        if !has_secrets(message) {
            self.trace_payload_of(&self.label(client), out, body, shown_len);
        }
    }

    fn trace_at(&self, slot: ConnSlot, text: fmt::Arguments<'_>) {
        if let Some(client) = self.sessions.get(slot) {
            self.trace(client, text);
        }
    }

    fn trace(&self, client: &Session, text: fmt::Arguments<'_>) {
        if self.options.trace.is_some() {
            tracing::trace!("{} - {text}", self.label(client));
        }
    }
}

/// Whether a message is an auth callout request, which contains credentials.
fn has_secrets(message: &Message<'_>) -> bool {
    message.subject == callout::SUBJECT.as_bytes()
}
