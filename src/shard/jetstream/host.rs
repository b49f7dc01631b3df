//! Hosts JetStream on a shard: feeds it queued messages at the end of a turn and publishes its
//! output.
//!
//! A turn's messages are stored before any is delivered, and its responses to a client share one
//! send. Messages that JetStream publishes to itself are handled in the next turn.

use std::time::Duration;

use ring::{FileOutcome, Time, Token};

use super::inbox::{Inbox, Ingress, PublisherId};
use crate::auth::permissions::Principal;
use crate::base::ids::{AccountId, SubscriptionId};
use crate::base::report::{JetStreamReport, JetStreamRequest, Step};
use crate::base::work;
use crate::jetstream::{JetStream, MessageBus, Participation, PublishOutcome};
use crate::routing::mailbox::ShardMessage;
use crate::routing::router::{Delivered, InterestKey, Message, Origin, Requester, WITH_CRLF};
use crate::shard::Engine;
use crate::shard::scheduling::full_routes::FullRoutes;

/// JetStream and its input queues.
#[derive(Default)]
pub(crate) struct JetStreamHost {
    /// `None` on other shards, and while JetStream is running with a borrow of the engine.
    jetstream: Option<Box<JetStream>>,
    inbox: Inbox,
    /// Rejections are not logged again before this time.
    quiet_until: Time,
    /// Batches are limited to [`STEP`] until this time.
    steps_until: Time,
}

/// Messages per turn while the shard also has core NATS traffic, to bound its latency.
const STEP: usize = 128;
/// How long the limit applies after the last core NATS delivery.
const STEPS_FOR: Duration = Duration::from_millis(20);
/// The backlog above which the limit is lifted, because publishers can outpace it.
const WAITING_MAX: usize = 2048;
/// The most messages that a turn processes, which is more than a turn can read.
const BACKLOG: usize = 16_384;
/// Extra budget per message while the backlog is twice that. Ordinary publications then drain
/// faster than a route, which is never throttled, can add them; expensive requests gain nothing.
const CATCH_UP_WORK: u64 = 1_000;
/// The shortest interval between two warnings about rejected messages.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

fn is_request(message: &Delivered) -> bool {
    message.subject.starts_with(b"$JS.API.")
}

/// Whether an account's messages stay queued. A small request can have a large response, so they
/// also wait while the account's backlog fills a route.
fn is_blocked(jetstream: &JetStream, full_routes: &FullRoutes, account: AccountId) -> bool {
    jetstream.is_blocked(account) || full_routes.contains(account)
}

impl JetStreamHost {
    /// Lets the journal write from the ring's registered pool.
    pub(crate) fn set_registered_pool(&mut self, pool: &ring::RegisteredPool) {
        if let Some(jetstream) = &mut self.jetstream {
            jetstream.set_registered_pool(pool);
        }
    }

    /// JetStream's next timer.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.jetstream.as_ref()?.next_deadline()
    }

    /// A report for monitoring.
    pub(crate) fn report(&self, request: &JetStreamRequest) -> Option<JetStreamReport> {
        self.jetstream.as_ref().map(|jetstream| jetstream.report(request))
    }

    /// Whether all state is persisted, so that shutdown can complete.
    pub(crate) fn is_durable(&self) -> bool {
        self.jetstream.as_ref().is_none_or(|it| it.is_durable())
    }

    /// How many messages this turn handles.
    fn step(&self, now: Time) -> usize {
        let waiting = self.inbox.len();
        if now < self.steps_until && waiting <= WAITING_MAX { waiting.min(STEP) } else { waiting }
    }

    /// Whether any queued message can be processed now.
    pub(crate) fn has_messages(&self, full_routes: &FullRoutes) -> bool {
        let Some(jetstream) = &self.jetstream else { return false };
        self.inbox.has_work(|account| is_blocked(jetstream, full_routes, account))
    }

    /// Whether nothing is left for another turn.
    pub(crate) fn is_idle(&self, full_routes: &FullRoutes) -> bool {
        !self.has_messages(full_routes) && self.jetstream.as_ref().is_none_or(|it| it.is_idle())
    }
}

impl Engine {
    /// Starts JetStream on this shard.
    pub fn start_jetstream(&mut self, jetstream: JetStream) {
        self.jetstream_host.jetstream = Some(Box::new(jetstream));
        self.router.take_new_interest(|_, _| {});
        if let Some(options) = &self.options.jetstream {
            self.jetstream_host.inbox = Inbox::new(options.inbox_limits);
        }
        self.update_jetstream_accounts();
        if self.options.jetstream.as_ref().is_none_or(|options| !options.is_replicated) {
            self.with_jetstream(|jetstream, engine| jetstream.serve(true, engine));
        }
    }

    /// Handles the completion of a file operation.
    pub(crate) fn file_completed(&mut self, token: Token, outcome: FileOutcome) {
        if let Some(jetstream) = &mut self.jetstream_host.jetstream {
            jetstream.complete(token, outcome);
        }
    }

    /// Passes the current limits, accounts and cluster name to JetStream.
    pub(crate) fn update_jetstream_accounts(&mut self) {
        let JetStreamHost { jetstream, inbox, .. } = &mut self.jetstream_host;
        if let (Some(jetstream), Some(options)) = (jetstream, &self.options.jetstream) {
            jetstream.set_limits(options);
            inbox.set_limits(options.inbox_limits);
        }
        let accounts = std::sync::Arc::clone(&self.options.accounts);
        let cluster = std::sync::Arc::clone(&self.options.cluster_name);
        self.with_jetstream(|jetstream, engine| {
            jetstream.set_cluster_name(&cluster);
            jetstream.set_accounts(&accounts, engine);
        });
    }

    /// Queues the copies of one message that the router has made for JetStream.
    pub(crate) fn enqueue_for_jetstream(&mut self, origin: &Origin<'_>) {
        let is_shared = origin.provenance().is_multiplexed();
        let ingress = if is_shared { Ingress::Shared } else { Ingress::Local };
        let client = origin.client().filter(|_| self.router.inbox.iter().any(is_request));
        let requester = client.and_then(|slot| self.requester(slot));
        let requester = requester.map(|it| Box::new(Requester { permissions: None, ..it }));
        for mut message in self.router.inbox.extract_if(.., |it| it.subscription >= WITH_CRLF) {
            let account = message.account;
            message.requester.clone_from(&requester);
            if self.jetstream_host.inbox.push(message, ingress) {
                self.router.load.congested = Some(account);
            }
        }
    }

    /// Queues a message of another account. Its publisher is not throttled, or an importer could
    /// stall the exporter.
    pub(crate) fn enqueue_imported(&mut self, message: Delivered) {
        self.jetstream_host.inbox.push(message, Ingress::Shared);
    }

    /// Makes a publisher wait for the congested queue of `account`.
    pub(crate) fn throttle(&mut self, publisher: PublisherId, account: AccountId) {
        if self.jetstream_host.inbox.throttle(publisher, account) {
            self.notify_throttled(publisher, true);
        }
    }

    fn notify_throttled(&mut self, publisher: PublisherId, is_throttled: bool) {
        let PublisherId { shard, token } = publisher;
        if shard == self.mail.shard {
            self.backpressure.set_throttled(token, is_throttled);
        } else {
            self.mail.post(shard, ShardMessage::Throttle { publisher: token, is_throttled });
        }
    }

    fn respond_to_rejected(&mut self, jetstream: &mut JetStream) {
        for message in self.jetstream_host.inbox.take_rejected() {
            if self.jetstream_host.quiet_until <= self.now {
                self.jetstream_host.quiet_until = self.now + WARNING_INTERVAL;
                tracing::warn!(
                    "JetStream is rejecting messages of account {}: its queue has reached \
                     max_buffered_msgs or max_buffered_size",
                    self.options.accounts.label(message.account)
                );
            }
            jetstream.reject(&message, self);
        }
    }

    /// Sets this server's role in the JetStream cluster.
    pub(crate) fn serve_streams(&mut self, part: Participation) {
        self.with_jetstream(|jetstream, engine| jetstream.set_participation(part, engine));
    }

    pub(crate) fn require_domain_prefix(&mut self, required: bool) {
        self.with_jetstream(|jetstream, engine| jetstream.require_domain_prefix(required, engine));
    }

    /// Terminates pending pull requests before shutdown.
    pub(crate) fn terminate_pulls(&mut self) {
        self.with_jetstream(|jetstream, engine| jetstream.shut_down(engine));
    }

    /// Moves JetStream out of the engine for a call that borrows both.
    fn with_jetstream(&mut self, act: impl FnOnce(&mut JetStream, &mut Self)) {
        if let Some(mut jetstream) = self.jetstream_host.jetstream.take() {
            act(&mut jetstream, self);
            self.jetstream_host.jetstream = Some(jetstream);
        }
    }

    /// Runs JetStream for one turn: queued messages, deliveries and timers.
    pub(crate) fn run_jetstream(&mut self) {
        let Some(mut jetstream) = self.jetstream_host.jetstream.take() else { return };
        jetstream.begin_turn(self.now);
        if self.has_delivered() {
            self.jetstream_host.steps_until = self.now + STEPS_FOR;
        }
        while let Some(message) = self.jetstream_host.inbox.pop_replication() {
            jetstream.handle(message, self);
        }
        self.respond_to_rejected(&mut jetstream);
        // Messages queued during the loop wait for the next turn, as does the rest once the budget
        // is spent.
        self.router.work += work::take_incurred();
        let before = self.router.work;
        let (mut visits, mut budget) = (0, self.options.work_per_turn);
        for _ in 0..self.jetstream_host.step(self.now).min(BACKLOG) {
            let waits = |account| is_blocked(&jetstream, &self.backpressure.full_routes, account);
            let Some(message) = self.jetstream_host.inbox.pop(waits) else { break };
            jetstream.handle(message, self);
            visits += jetstream.take_visits() + work::take_incurred();
            if self.jetstream_host.inbox.len() > 2 * BACKLOG {
                budget += CATCH_UP_WORK;
            }
            if self.router.work.saturating_sub(before) + visits > budget {
                break;
            }
        }
        self.jetstream_host.inbox.end_quantum();
        for publisher in self.jetstream_host.inbox.take_released() {
            self.notify_throttled(publisher, false);
        }
        jetstream.end_turn(self);
        jetstream.take_visits();
        work::take_incurred();
        jetstream.take_ops(self.now, &mut self.ops);
        self.jetstream_host.jetstream = Some(jetstream);
    }
}

impl MessageBus for Engine {
    fn subscribe(&mut self, key: InterestKey<'_>, id: u32) -> SubscriptionId {
        self.announce(key, 1);
        self.subscribe_internal(id, key)
    }

    fn unsubscribe(&mut self, id: SubscriptionId) {
        self.unsubscribe_internal(id);
    }

    fn discard_queued(&mut self, account: AccountId, id: u32) {
        self.jetstream_host.inbox.discard(account, id);
    }

    fn has_interest(&mut self, account: AccountId, subject: &[u8], queue: Option<&[u8]>) -> bool {
        Principal::Delivery.may_address(account, subject)
            && (self.router.has_interest_in(account, subject, queue)
                || self.is_imported_advisory(account, subject))
    }

    fn has_literal_interest(
        &self,
        account: AccountId,
        subject: &[u8],
        queue: Option<&[u8]>,
    ) -> bool {
        Principal::Delivery.may_address(account, subject)
            && self.router.has_subscription_to(account, subject, queue)
    }

    fn take_new_interest(&mut self, visit: &mut dyn FnMut(AccountId, &[u8])) {
        self.router.take_new_interest(visit);
    }

    fn generation(&self, account: AccountId) -> u64 {
        self.router.generation(account)
    }

    fn publish(&mut self, message: &Message<'_>) -> PublishOutcome {
        self.router.load.clear();
        let mut delivery = self.publish_internal(message);
        if self.is_imported_advisory(message.account, message.subject) {
            delivery.add(&self.export_advisory(message));
        }
        self.note_full_routes(message.account);
        let is_backlogged = self.is_backlogged(message.account);
        let fills_inbox =
            self.router.load.congested.is_some_and(|it| self.jetstream_host.inbox.is_full(it));
        if delivery.has_no_recipient() {
            PublishOutcome::NoInterest
        } else if fills_inbox || is_backlogged || self.router.load.all_slow() {
            PublishOutcome::Slow
        } else {
            PublishOutcome::Queued
        }
    }

    fn is_backlogged(&self, account: AccountId) -> bool {
        self.backpressure.full_routes.contains(account)
    }

    fn max_payload(&self) -> u32 {
        self.options.limits.max_payload
    }

    fn record_trace_event(&mut self, trace: u32, step: Option<Step>) {
        self.add_to_trace(trace, step.into_iter().collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_limited_beside_core_traffic_unless_the_backlog_is_large() {
        let message = Delivered {
            subscription: WITH_CRLF,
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
        let fill = |inbox: &mut Inbox, len| {
            while inbox.len() < len {
                inbox.push(message.clone(), Ingress::Local);
            }
        };
        let mut jetstream_host = JetStreamHost::default();
        fill(&mut jetstream_host.inbox, 1000);
        assert_eq!(jetstream_host.step(now), 1000, "nobody waits");
        jetstream_host.steps_until = now + STEPS_FOR;
        assert_eq!(jetstream_host.step(now), STEP);
        assert_eq!(jetstream_host.step(now + STEPS_FOR), 1000, "the others have gone");
        fill(&mut jetstream_host.inbox, WAITING_MAX + 1);
        assert_eq!(
            jetstream_host.step(now),
            WAITING_MAX + 1,
            "what publishers can feed has a bound"
        );
    }
}
