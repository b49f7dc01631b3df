//! JetStream in the shard that has it: messages go in when a turn ends, and come out as the server's own.
//!
//! Messages that a turn brought are stored before anything of them is delivered, and answers of one turn
//! for a client leave in one send. Work that follows from answers (a copy that another stream takes) is for
//! the next turn.

use std::collections::VecDeque;
use std::time::Duration;

use ring::{FileOutcome, Time, Token};

use crate::ids::{AccountId, ConnSlot, SubscriptionId};
use crate::jetstream::{JetStream, Outside, Part, Sent};
use crate::permissions::Principal;
use crate::report::{JetStreamReport, JetStreamRequest, Step};
use crate::router::{Delivered, InterestKey, Message, Requester, WITH_LINE_END};

use super::Engine;

/// A shard's part of JetStream.
#[derive(Default)]
pub(super) struct Storing {
    /// They are not in their place while they handle messages.
    jetstream: Option<Box<JetStream>>,
    /// Messages for it, in the order in which they came.
    inbox: VecDeque<Delivered>,
    /// Until when it takes short steps, because others are served beside it.
    steps_until: Time,
}

/// Messages of a turn for JetStream while others are served beside it: they wait that long at the most.
const STEP: usize = 128;
/// How long others are expected to go on.
const STEPS_FOR: Duration = Duration::from_millis(20);
/// When more messages than this wait, they are handled at once: publishers may bring more in a turn than a step.
const WAITING_MAX: usize = 2048;

impl Storing {
    /// When something of it is due.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        self.jetstream.as_ref()?.next_deadline()
    }

    /// A report for monitoring.
    pub(super) fn report(&self, request: &JetStreamRequest) -> Option<JetStreamReport> {
        self.jetstream.as_ref().map(|jetstream| jetstream.report(request))
    }

    /// Whether a server that ends has written everything down.
    pub(super) fn is_durable(&self) -> bool {
        self.jetstream.as_ref().is_none_or(|it| it.is_durable())
    }

    /// How many messages this turn handles.
    fn step(&self, now: Time) -> usize {
        let waiting = self.inbox.len();
        if now < self.steps_until && waiting <= WAITING_MAX { waiting.min(STEP) } else { waiting }
    }

    /// Whether messages wait for it.
    pub(super) fn has_messages(&self) -> bool {
        !self.inbox.is_empty()
    }

    /// Whether nothing is left for another turn.
    pub(super) fn is_at_rest(&self) -> bool {
        self.inbox.is_empty() && self.jetstream.as_ref().is_none_or(|it| it.is_at_rest())
    }
}

impl Engine {
    /// Begins to answer requests for streams; this is the shard that has them.
    pub fn store(&mut self, jetstream: JetStream) {
        self.storing.jetstream = Some(Box::new(jetstream));
        self.tell_jetstream_accounts();
        if self.options.jetstream.as_ref().is_none_or(|options| !options.is_grouped) {
            self.with_jetstream(|jetstream, engine| jetstream.serve(true, engine));
        }
    }

    /// An operation on a file is over.
    pub(super) fn file_completed(&mut self, token: Token, outcome: FileOutcome) {
        if let Some(jetstream) = &mut self.storing.jetstream {
            jetstream.complete(token, outcome);
        }
    }

    /// Tells which accounts there are.
    pub(super) fn tell_jetstream_accounts(&mut self) {
        let accounts = std::sync::Arc::clone(&self.options.accounts);
        let cluster = std::sync::Arc::clone(&self.options.cluster_name);
        self.with_jetstream(|jetstream, engine| {
            jetstream.set_cluster_name(&cluster);
            jetstream.set_accounts(&accounts, engine);
        });
    }

    /// Sets aside the messages that JetStream will get when the turn ends. All of them were published by
    /// this client, if by one of this shard.
    pub(super) fn hand_to_jetstream(&mut self, client: Option<ConnSlot>) {
        if self.router.inbox.is_empty() {
            return;
        }
        let is_ours = |one: &mut Delivered| one.subscription >= WITH_LINE_END;
        let from = self.storing.inbox.len();
        self.storing.inbox.extend(self.router.inbox.extract_if(.., is_ours));
        let is_request = |one: &Delivered| one.subject.starts_with(b"$JS.API.");
        if !self.storing.inbox.range(from..).any(is_request) {
            return;
        }
        let Some(requester) = client.and_then(|slot| self.requester(slot)) else { return };
        let requester = Requester { permissions: None, ..requester };
        for one in self.storing.inbox.range_mut(from..).filter(|one| is_request(one)) {
            one.requester = Some(requester.clone());
        }
    }

    /// Learns which part this server may have in the streams of its cluster.
    pub(super) fn serve_streams(&mut self, part: Part) {
        self.with_jetstream(|jetstream, engine| jetstream.take_part(part, engine));
    }

    pub(super) fn require_domain_prefix(&mut self, required: bool) {
        self.with_jetstream(|jetstream, engine| jetstream.require_domain_prefix(required, engine));
    }

    /// Tells clients that wait for messages that the server ends.
    pub(super) fn dismiss_pulls(&mut self) {
        self.with_jetstream(|jetstream, engine| jetstream.dismiss_pulls(engine));
    }

    /// JetStream sends by way of the engine, so it stands beside it meanwhile.
    fn with_jetstream(&mut self, act: impl FnOnce(&mut JetStream, &mut Self)) {
        if let Some(mut jetstream) = self.storing.jetstream.take() {
            act(&mut jetstream, self);
            self.storing.jetstream = Some(jetstream);
        }
    }

    /// Stores and delivers what the turn has brought, and does what is due.
    pub(super) fn run_jetstream(&mut self) {
        let Some(mut jetstream) = self.storing.jetstream.take() else { return };
        jetstream.begin_turn(self.now);
        if self.has_delivered() {
            self.storing.steps_until = self.now + STEPS_FOR;
        }
        // Copies that other streams take come behind, and are for the next turn. So is the rest, once
        // answers have cost as much as a turn may.
        let before = self.router.work;
        let mut looked = 0;
        for _ in 0..self.storing.step(self.now) {
            let Some(message) = self.storing.inbox.pop_front() else { break };
            jetstream.handle(message, self);
            looked += jetstream.take_visits();
            if self.router.work.saturating_sub(before) + looked > self.options.work_a_turn {
                break;
            }
        }
        jetstream.end_turn(self);
        jetstream.take_visits();
        jetstream.take_ops(self.now, &mut self.ops);
        self.storing.jetstream = Some(jetstream);
    }
}

impl Outside for Engine {
    fn subscribe(&mut self, key: InterestKey<'_>, id: u32) -> SubscriptionId {
        self.announce(key, 1);
        self.subscribe_internal(id, key)
    }

    fn unsubscribe(&mut self, id: SubscriptionId) {
        if let Some(subscription) = self.router.unsubscribe(id) {
            self.internal_subscriptions -= 1;
            self.announce(subscription.key(), -1);
        }
    }

    fn is_wanted(&mut self, account: AccountId, subject: &[u8], queue: Option<&[u8]>) -> bool {
        Principal::Delivery.may_address(account, subject)
            && self.router.has_interest_in(account, subject, queue)
    }

    fn is_named(&self, account: AccountId, subject: &[u8]) -> bool {
        Principal::Delivery.may_address(account, subject)
            && self.router.has_subscription_to(account, subject)
    }

    fn generation(&self, account: AccountId) -> u64 {
        self.router.generation(account)
    }

    fn publish(&mut self, message: &Message<'_>) -> Sent {
        self.router.load.clear();
        let delivery = self.publish_internal(message);
        if delivery.has_no_recipient() {
            Sent::Nobody
        } else if self.router.load.all_slow() {
            Sent::Slow
        } else {
            Sent::Taken
        }
    }

    fn tell_way(&mut self, trace: u32, step: Option<Step>) {
        self.add_to_trace(trace, step.into_iter().collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_take_short_steps_beside_others_unless_too_much_waits() {
        let message = Delivered {
            subscription: WITH_LINE_END,
            account: AccountId::GLOBAL,
            subject: Box::default(),
            reply: None,
            header_len: 0,
            body: Box::default(),
            requester: None,
            principal: Principal::User,
            traced: None,
        };
        let now = Time::from_nanos(1);
        let mut storing =
            Storing { inbox: vec![message.clone(); 1000].into(), ..Storing::default() };
        assert_eq!(storing.step(now), 1000, "nobody waits");
        storing.steps_until = now + STEPS_FOR;
        assert_eq!(storing.step(now), STEP);
        assert_eq!(storing.step(now + STEPS_FOR), 1000, "the others have gone");
        storing.inbox.resize(WAITING_MAX + 1, message);
        assert_eq!(storing.step(now), WAITING_MAX + 1, "what publishers can feed has a bound");
    }
}
