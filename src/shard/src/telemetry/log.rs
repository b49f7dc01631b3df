//! Connection log messages, in nats-server's wording.
//!
//! Each is one bounded line. Messages that many clients would repeat are rate-limited.

use std::fmt;
use std::time::Duration;

use base::close::CloseReason;
use base::ids::ConnSlot;
use conn::{Claim, ClientMetadata, Disconnect, Label, Session, member};
use proto::client::ParseError;
use proto::encode::Violation;
use proto::quote::{Plain, Quoted};
use proto::{diagnostics, redact};
use ring::Time;

use crate::Engine;

/// When each rate-limited message was last logged.
#[derive(Default)]
pub(crate) struct LogThrottle {
    max_connections: Option<Time>,
    max_subscriptions: Option<Time>,
}

/// The minimum interval between `max_connections` errors.
const MAX_CONNECTIONS_EVERY: Duration = Duration::from_secs(1);
/// The minimum interval between `max_subscriptions` errors.
const MAX_SUBSCRIPTIONS_EVERY: Duration = Duration::from_secs(2);

/// Whether a message may be logged again. If so, restarts its interval.
fn is_due(last: &mut Option<Time>, now: Time, every: Duration) -> bool {
    let due = last.is_none_or(|at| now - at >= every);
    if due {
        *last = Some(now);
    }
    due
}

impl Engine {
    /// The log prefix of a connection.
    pub(crate) fn label<'a>(&'a self, client: &'a Session) -> Label<'a> {
        Label { client, accounts: &self.options.accounts }
    }

    /// Logs at error level, with the connection's prefix.
    pub(crate) fn log_error(&self, slot: ConnSlot, text: impl fmt::Display) {
        if let Some(client) = self.sessions.get(slot) {
            tracing::error!("{} - {text}", self.label(client));
        }
    }

    /// Logs at info level, with the connection's prefix.
    pub(crate) fn log_notice(&self, slot: ConnSlot, text: &str) {
        if let Some(client) = self.sessions.get(slot) {
            tracing::info!("{} - {text}", self.label(client));
        }
    }

    /// Logs at debug level, with the connection's prefix.
    pub(crate) fn log_debug(&self, slot: ConnSlot, text: impl fmt::Display) {
        if let Some(client) = self.sessions.get(slot) {
            tracing::debug!("{} - {text}", self.label(client));
        }
    }

    /// Logs the close reasons that need no further detail.
    pub(crate) fn log_close(&mut self, slot: ConnSlot, reason: CloseReason) {
        let has_ended = matches!(reason, CloseReason::ClientClosed | CloseReason::ReadError);
        if has_ended && self.handshakes.has(slot) {
            self.log_incomplete_handshake(slot, "EOF");
        }
        let is_full = reason == CloseReason::MaxConnectionsExceeded;
        if is_full
            && !is_due(&mut self.log_throttle.max_connections, self.now, MAX_CONNECTIONS_EVERY)
        {
            return;
        }
        let Some(client) = self.sessions.get(slot) else { return };
        let Some(error) = reason.error() else { return };
        let metadata = client.metadata.as_deref();
        if is_full && client.has_connected() {
            let account = self.options.accounts.label(client.account);
            let who = metadata.and_then(member).map_or_else(String::new, |who| format!(" - {who}"));
            self.log_error(slot, format_args!("{error} - Account:{account}{who}"));
        } else if reason.is_authentication_failure() {
            self.log_error(slot, format_args!("authentication error{}", Who(metadata)));
        } else if is_full
            || reason == CloseReason::BadClientProtocolVersion
            || reason == CloseReason::NoRespondersRequiresHeaders
        {
            self.log_error(slot, error);
        }
    }

    /// Logs that a client has reached its subscription limit.
    pub(crate) fn log_subscription_limit(&mut self, slot: ConnSlot) {
        if is_due(&mut self.log_throttle.max_subscriptions, self.now, MAX_SUBSCRIPTIONS_EVERY) {
            self.log_error(slot, "maximum subscriptions exceeded");
        }
    }

    /// Logs a permissions violation. `sid` applies to subscriptions.
    pub(crate) fn log_violation(&self, slot: ConnSlot, violation: Violation<'_>, sid: &[u8]) {
        let sid = Plain(sid);
        let is_leaf = self.sessions.get(slot).is_some_and(|it| it.kind.is_leaf());
        match violation {
            Violation::Publish(subject) if is_leaf => {
                let (subject, hint) = (Quoted(subject), "Check other side configuration");
                self.log_error(slot, format_args!("Publish Violation on {subject} - {hint}"));
            }
            Violation::Publish(subject) => {
                let subject = Quoted(subject);
                self.log_error(slot, format_args!("Publish Violation - Subject {subject}"));
            }
            Violation::Reply(reply) => {
                let reply = Quoted(reply);
                self.log_error(slot, format_args!("Publish Violation - Reply {reply}"));
            }
            Violation::Subscription { subject, queue } => {
                let queue = queue.map_or_else(String::new, |q| format!(", Queue: {}", Quoted(q)));
                let what = format_args!("Subject {}{queue}, SID {sid}", Quoted(subject));
                self.log_error(slot, format_args!("Subscription Violation - {what}"));
            }
            Violation::Removed { subject, queue, sid } => {
                let queue =
                    queue.map_or_else(String::new, |q| format!(" using queue {}", Quoted(q)));
                let metadata = self.sessions.get(slot).and_then(|client| client.metadata.as_ref());
                let user = metadata.map_or("", |metadata| &metadata.user);
                let (subject, sid, user) = (Quoted(subject), Quoted(sid), Quoted(user.as_bytes()));
                tracing::info!(
                    "Removed sub {subject}{queue} (sid {sid}) for User {user} - not authorized"
                );
            }
            Violation::TooManyTokens(subject) => {
                let what = format_args!("Subject {}, SID {sid}", Quoted(subject));
                self.log_error(
                    slot,
                    format_args!("Subscription Violation Too Many Tokens - {what}"),
                );
            }
        }
    }

    /// Logs that a route has named a subject that `import` does not permit.
    pub(crate) fn log_route_violation(&self, slot: ConnSlot, subject: &[u8]) {
        if let Some(route) = self.sessions.route(slot) {
            tracing::error!("rid:{} - Publish Violation - Subject {}", route.rid, Quoted(subject));
        }
    }

    /// Logs the invalid control line at the start of `bytes`, and returns the disconnect.
    #[cold]
    pub(crate) fn reject_line(
        &self,
        slot: ConnSlot,
        error: ParseError,
        bytes: &[u8],
    ) -> Disconnect {
        match error {
            ParseError::UnknownOperation | ParseError::ControlLineTooLong { .. } => {}
            ParseError::BadArguments
            | ParseError::InvalidSubject(_)
            | ParseError::HeadersNotSupported
            | ParseError::PayloadTooLarge { .. } => self.trace_line(slot, bytes),
        }
        self.log_error(slot, diagnostics::of_line(error, bytes));
        error.into()
    }

    /// Logs a missing CRLF after a payload, at offset `at`, and returns the disconnect.
    #[cold]
    pub(crate) fn reject_payload_end(
        &self,
        slot: ConnSlot,
        error: ParseError,
        at: usize,
        behind: &[u8],
    ) -> Disconnect {
        self.log_error(slot, diagnostics::of_end(at, behind));
        error.into()
    }
}

/// Formats the claimed identity as a suffix: ` - User "ann"`.
struct Who<'a>(Option<&'a ClientMetadata>);

impl fmt::Display for Who<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.and_then(|metadata| metadata.claim.as_ref()) {
            Some(Claim::Nkey(key)) => write!(f, " - Nkey {}", Quoted(key.as_bytes())),
            Some(Claim::User(user)) => write!(f, " - User {}", Quoted(user.as_bytes())),
            Some(Claim::Jwt(key)) => write!(f, " - JWT User {}", Quoted(key.as_bytes())),
            Some(Claim::Token) => write!(f, " - Token {}", Quoted(redact::REDACTED.as_bytes())),
            None => Ok(()),
        }
    }
}
