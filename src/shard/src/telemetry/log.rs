//! Connection log messages, in nats-server's wording.
//!
//! Each message is one bounded line. Messages that many clients would repeat are rate-limited.
//!
//! A `Rule` is a reason for which Ringmesh refuses a subject although the configured permissions
//! seem to allow it. The client gets an ordinary permissions violation, and the log has the remedy.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use ringmesh_auth::Identity;
use ringmesh_auth::callout::is_denied_to_bystander;
use ringmesh_auth::permissions::Rule;
use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::memory::Bound;
use ringmesh_base::throttle::Throttle;
use ringmesh_conn::{
    Claim, ClientMetadata, EngineOptions, Label, Session, SessionTable, identity_label,
};
use ringmesh_proto::encode::Violation;
use ringmesh_proto::quote::{Quoted, Unquoted};
use ringmesh_proto::redact;
use ringmesh_ring::Time;

use super::Telemetry;
use crate::owners::{Connections, Context};

/// When each rate-limited message was last logged.
#[derive(Default)]
pub(super) struct LogThrottle {
    max_connections: Throttle,
    max_account_connections: Throttle,
    max_subscriptions: Throttle,
    overflows: BTreeMap<Bound, Throttle>,
}

/// When each rule was last explained. The cell lets a check that changes nothing else log its
/// refusal.
#[derive(Default)]
pub(crate) struct RuleThrottle(RefCell<BTreeMap<Rule, Throttle>>);

/// The minimum interval between `max_connections` errors.
const MAX_CONNECTIONS_EVERY: Duration = Duration::from_secs(1);
/// The minimum interval between `max_subscriptions` errors.
const MAX_SUBSCRIPTIONS_EVERY: Duration = Duration::from_secs(2);
/// The minimum interval between explanations of one rule.
const RULE_EVERY: Duration = Duration::from_secs(10);
/// The minimum interval between warnings about one bound.
const OVERFLOW_EVERY: Duration = Duration::from_secs(10);

impl LogThrottle {
    /// Whether to log a close for this reason now.
    pub(super) fn admits_close(&mut self, reason: CloseReason, now: Time) -> bool {
        let throttle = if reason == CloseReason::MaxConnectionsExceeded {
            &mut self.max_connections
        } else if reason == CloseReason::MaxAccountConnectionsExceeded {
            &mut self.max_account_connections
        } else {
            return true;
        };
        throttle.admit(now, MAX_CONNECTIONS_EVERY)
    }

    /// Whether to log now that a client has reached its subscription limit.
    pub(super) fn admits_subscription_limit(&mut self, now: Time) -> bool {
        self.max_subscriptions.admit(now, MAX_SUBSCRIPTIONS_EVERY)
    }
}

impl Context {
    /// Whether to explain a rule now.
    pub(super) fn admits_rule(&self, rule: Rule) -> bool {
        self.rule_throttle.0.borrow_mut().entry(rule).or_default().admit(self.now, RULE_EVERY)
    }

    /// Logs that a user gets fewer permissions than its template lists, unless that was logged
    /// recently for any user.
    #[cold]
    pub(crate) fn log_dropped_allow_entry(&self, identity: &Identity) {
        if self.admits_rule(Rule::DroppedAllowEntry) {
            let account = self.options.accounts.name(identity.account);
            let user = identity.user.as_deref().unwrap_or_default();
            let remedy = Rule::DroppedAllowEntry.remedy();
            tracing::warn!("Restricted user {user:?} in account {account:?}: {remedy}");
        }
    }

    /// Logs that a rule keeps a message from some or all of its recipients, unless the same rule
    /// was logged recently.
    #[cold]
    pub(crate) fn log_withheld(&self, account: AccountId, subject: &[u8], rule: Rule) {
        if self.admits_rule(rule) {
            let account = self.options.accounts.name(account);
            let subject = Quoted(subject);
            tracing::warn!("Withheld {subject} in account {account:?}: {}", rule.remedy());
        }
    }
}

impl Telemetry {
    /// Counts a request or event of an account for which a bound had no room, and logs the bound.
    #[cold]
    pub(crate) fn note_overflow(&mut self, cx: &Context, bound: Bound, account: AccountId) {
        let Self { counters, log_throttle, .. } = self;
        let (counter, effect) = match bound {
            Bound::ServiceRequests => (&mut counters.evicted_requests, "the oldest fail"),
            Bound::ResponsePermissions => {
                (&mut counters.evicted_requests, "responses to the oldest requests are denied")
            }
            Bound::LatencySamples => (&mut counters.unheard, "requests are not measured"),
            Bound::ControlBacklog => (&mut counters.unheard, "requests and traces are dropped"),
            Bound::ClientEvents => (&mut counters.unheard, "events are dropped"),
            Bound::ClosedSubscriptions => (&mut counters.unheard, "/connz omits some"),
            Bound::LongLogins => (&mut counters.unheard, "the oldest time out early"),
            Bound::Queries | Bound::Relays => (&mut counters.unheard, "requests are refused"),
        };
        *counter += 1;
        if log_throttle.overflows.entry(bound).or_default().admit(cx.now, OVERFLOW_EVERY) {
            let account = cx.options.accounts.label(account);
            tracing::warn!("Account {account} has reached the limit on {}: {effect}", bound.name());
        }
    }
}

/// Writes log messages about a shard's connections.
#[derive(Clone, Copy)]
pub(crate) struct Log<'a> {
    pub(super) sessions: &'a SessionTable,
    pub(super) options: &'a EngineOptions,
}

impl Connections {
    /// The log for messages about these connections.
    #[inline]
    pub(crate) fn log<'a>(&'a self, cx: &'a Context) -> Log<'a> {
        Log { sessions: &self.sessions, options: &cx.options }
    }
}

impl<'a> Log<'a> {
    /// The log prefix of a connection.
    pub(crate) fn label(self, client: &'a Session) -> Label<'a> {
        Label { client, accounts: &self.options.accounts }
    }

    /// Logs at error level, with the connection's prefix.
    pub(crate) fn error(self, slot: ConnSlot, text: impl fmt::Display) {
        if let Some(client) = self.sessions.get(slot) {
            tracing::error!("{} - {text}", self.label(client));
        }
    }

    /// Logs that the TLS handshake with a hub or a gateway that this server has dialled has failed.
    pub(crate) fn outbound_tls_error(self, slot: ConnSlot, error: impl fmt::Display) {
        let is_gateway = self.sessions.get(slot).is_some_and(|session| session.kind.is_gateway());
        let kind = if is_gateway { "gateway" } else { "leafnode" };
        self.error(slot, format_args!("TLS {kind} handshake error: {error}"));
    }

    /// Logs at info level, with the connection's prefix.
    pub(crate) fn notice(self, slot: ConnSlot, text: &str) {
        if let Some(client) = self.sessions.get(slot) {
            tracing::info!("{} - {text}", self.label(client));
        } else if let Some(route) = self.sessions.route(slot) {
            tracing::info!("{} - rid:{} - {text}", route.peer, route.rid);
        }
    }

    /// Logs at debug level, with the connection's prefix.
    pub(crate) fn debug(self, slot: ConnSlot, text: impl fmt::Display) {
        if let Some(client) = self.sessions.get(slot) {
            tracing::debug!("{} - {text}", self.label(client));
        }
    }

    /// Logs the close reasons that need no further detail.
    pub(crate) fn close(self, slot: ConnSlot, reason: CloseReason) {
        let is_full = reason == CloseReason::MaxConnectionsExceeded;
        // A route logs its own close.
        let Some(client) = self.sessions.get(slot) else { return };
        let Some(error) = reason.error() else { return };
        let metadata = client.metadata.as_deref();
        if is_full && client.has_connected() {
            let account = self.options.accounts.label(client.account);
            let who = metadata
                .and_then(identity_label)
                .map_or_else(String::new, |who| format!(" - {who}"));
            self.error(slot, format_args!("{error} - Account:{account}{who}"));
        } else if reason.is_authentication_failure() {
            self.error(slot, format_args!("authentication error{}", Who(metadata)));
        } else if is_full
            || reason == CloseReason::MaxAccountConnectionsExceeded
            || reason == CloseReason::BadClientProtocolVersion
            || reason == CloseReason::NoRespondersRequiresHeaders
        {
            self.error(slot, error);
        }
    }

    /// Logs a permissions violation. `sid` applies to subscriptions.
    pub(crate) fn violation(self, slot: ConnSlot, violation: Violation<'_>, sid: &[u8]) {
        // The configuration does not show the deny entries that an auth callout adds.
        if let Violation::Publish(subject) | Violation::Subscription { subject, .. } = violation
            && let Some(session) = self.sessions.get(slot)
            && let Some(permissions) = &session.permissions
            && is_denied_to_bystander(permissions, subject)
        {
            self.rule(slot, subject, Rule::CalloutExchange);
        }
        let sid = Unquoted(sid);
        let is_leaf = self.sessions.get(slot).is_some_and(|session| session.kind.is_leaf());
        match violation {
            Violation::Publish(subject) if is_leaf => {
                let subject = Quoted(subject);
                let hint = "Check other side configuration";
                self.error(slot, format_args!("Publish Violation on {subject} - {hint}"));
            }
            Violation::Publish(subject) => {
                let subject = Quoted(subject);
                self.error(slot, format_args!("Publish Violation - Subject {subject}"));
            }
            Violation::Reply(reply) => {
                let reply = Quoted(reply);
                self.error(slot, format_args!("Publish Violation - Reply {reply}"));
            }
            Violation::Subscription { subject, queue } => {
                let queue = queue.map_or_else(String::new, |q| format!(", Queue: {}", Quoted(q)));
                let what = format_args!("Subject {}{queue}, SID {sid}", Quoted(subject));
                self.error(slot, format_args!("Subscription Violation - {what}"));
            }
            Violation::Removed { subject, queue, sid } => {
                let queue =
                    queue.map_or_else(String::new, |q| format!(" using queue {}", Quoted(q)));
                let metadata = self.sessions.get(slot).and_then(|client| client.metadata.as_ref());
                let user = metadata.map_or("", |metadata| &metadata.user);
                let subject = Quoted(subject);
                let sid = Quoted(sid);
                let user = Quoted(user.as_bytes());
                tracing::info!(
                    "Removed sub {subject}{queue} (sid {sid}) for User {user} - not authorized"
                );
            }
            Violation::TooManyTokens(subject) => {
                let what = format_args!("Subject {}, SID {sid}", Quoted(subject));
                self.error(slot, format_args!("Subscription Violation Too Many Tokens - {what}"));
            }
        }
    }

    /// Logs why a rule has refused a subject, and the remedy.
    pub(super) fn rule(self, slot: ConnSlot, subject: &[u8], rule: Rule) {
        self.error(slot, format_args!("Refused {}: {}", Quoted(subject), rule.remedy()));
    }

    /// Logs that a route has named a subject that `import` does not permit.
    pub(crate) fn route_violation(self, slot: ConnSlot, subject: &[u8]) {
        if let Some(route) = self.sessions.route(slot) {
            tracing::error!("rid:{} - Publish Violation - Subject {}", route.rid, Quoted(subject));
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_messages_about_limits_are_throttled() {
        let mut throttle = LogThrottle::default();
        for (millis, connections, subscriptions) in
            [(0, true, true), (999, false, false), (1000, true, false), (2000, true, true)]
        {
            let now = Time::ZERO + Duration::from_millis(millis);
            for reason in
                [CloseReason::MaxConnectionsExceeded, CloseReason::MaxAccountConnectionsExceeded]
            {
                assert_eq!(throttle.admits_close(reason, now), connections);
            }
            assert_eq!(throttle.admits_subscription_limit(now), subscriptions);
            assert!(throttle.admits_close(CloseReason::AuthenticationFailure, now));
        }
    }
}
