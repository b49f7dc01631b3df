//! A message bus without a router.

use std::collections::BTreeSet;

use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_base::report::Step;
use ringmesh_routing::router::{InterestKey, InternalId, Message};

use crate::bus::{MessageBus, PublishOutcome};

/// A message bus that records subscriptions and responses.
#[derive(Default)]
pub(crate) struct TestBus {
    /// Everything that was published.
    pub(crate) sent: Vec<Sent>,
    /// Subjects with a subscriber, besides `in.>`, and those that are new.
    interest: BTreeSet<String>,
    new_interest: Vec<String>,
    /// Subjects whose subscriber has left, also under `in.`.
    gone: BTreeSet<String>,
    generation: u64,
    pub(super) subscriptions: Vec<Option<(Box<[u8]>, InternalId)>>,
    /// The highest sequence that a client was sent.
    pub(super) delivered: u64,
    /// Requests to a domain that is absent.
    pub(super) undeliverable: usize,
    /// A route is full.
    pub(super) is_backlogged: bool,
    /// The subscribers of deliveries are falling behind.
    pub(super) is_slow: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Sent {
    pub(crate) subject: String,
    pub(crate) reply: String,
    pub(crate) body: String,
}

impl Sent {
    /// The stream sequence and delivery count, if it is a delivery.
    pub(crate) fn delivery(&self) -> Option<(u64, u32)> {
        let mut tokens = self.reply.strip_prefix("$JS.ACK.")?.split('.').skip(2);
        let count = tokens.next()?.parse().ok()?;
        Some((tokens.next()?.parse().ok()?, count))
    }
}

impl TestBus {
    pub(crate) fn add_interest(&mut self, subject: &str) {
        self.interest.insert(subject.to_owned());
        self.new_interest.push(subject.to_owned());
        self.generation += 1;
    }

    pub(crate) fn remove_interest(&mut self, subject: &str) {
        self.interest.remove(subject);
        self.gone.insert(subject.to_owned());
        self.generation += 1;
    }
}

impl MessageBus for TestBus {
    fn subscribe(&mut self, want: InterestKey<'_>, id: InternalId) -> SubscriptionId {
        self.subscriptions.push(Some((want.subject.into(), id)));
        SubscriptionId::at(self.subscriptions.len() - 1)
    }

    fn unsubscribe(&mut self, id: SubscriptionId) {
        self.subscriptions[id.index()] = None;
    }

    fn has_interest(&mut self, _: AccountId, subject: &[u8], _: Option<&[u8]>) -> bool {
        let is_gone = self.gone.contains(&*String::from_utf8_lossy(subject));
        (subject.starts_with(b"in.") && !is_gone)
            || subject.starts_with(b"$JS.EVENT.ADVISORY.CONSUMER.MAX_")
            || self.interest.contains(&*String::from_utf8_lossy(subject))
    }

    fn has_literal_interest(&self, _: AccountId, subject: &[u8], _: Option<&[u8]>) -> bool {
        subject.starts_with(b"in.") || self.interest.contains(&*String::from_utf8_lossy(subject))
    }

    fn take_new_interest(&mut self, visit: &mut dyn FnMut(AccountId, &[u8])) {
        self.new_interest
            .drain(..)
            .for_each(|subject| visit(AccountId::GLOBAL, subject.as_bytes()));
    }

    fn generation(&self, _: AccountId) -> u64 {
        self.generation
    }

    fn publish(&mut self, message: &Message<'_>) -> PublishOutcome {
        let subject = std::str::from_utf8(message.subject).unwrap();
        if subject.starts_with("$JS.absent.") {
            self.undeliverable += 1;
            return PublishOutcome::NoInterest;
        }
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let reply = message.reply.map(|reply| text(reply)).unwrap_or_default();
        let sent = Sent { subject: subject.to_owned(), reply, body: text(message.body) };
        self.delivered = self.delivered.max(sent.delivery().map_or(0, |(seq, _)| seq));
        let is_slow = self.is_slow && sent.delivery().is_some();
        self.sent.push(sent);
        if is_slow { PublishOutcome::Slow } else { PublishOutcome::Queued }
    }

    fn is_backlogged(&self, _: AccountId) -> bool {
        self.is_backlogged
    }

    fn record_trace_event(&mut self, _: u32, _: Option<Step>) {}
}
