//! The shard's implementation of the contexts in which protocol handlers run.

mod client;
mod gateway;
mod leaf;
mod mqtt;
mod peer;
mod route;

use std::fmt;

use base::close::ErrorText;
use base::ids::{AccountId, ConnId, ConnSlot, ShardId, ShardSet, SubscriptionId};
use base::report::AccountReport;
use base::stats::Counters;
use conn::{
    Context, Disconnect, EngineOptions, Ingested, Label, Parts, Policy, Session, SessionTable,
    Timer,
};
use proto::client::PublishLimits;
use proto::connect::Connect;
use proto::encode::Violation;
use ring::{Time, Token};
use routing::mailbox::ShardMessage;
use routing::outbound::LinkTable;
use routing::router::{Delivery, InterestKey, Message, Router};

use super::Engine;

/// Borrows the [`Parts`] of an engine, leaving its other fields available.
macro_rules! parts {
    ($engine:expr) => {
        ::conn::Parts {
            now: $engine.now,
            options: &$engine.options,
            sessions: &mut $engine.sessions,
            links: &mut $engine.links,
            router: &mut $engine.router,
            counters: &mut $engine.counters,
        }
    };
}
pub(super) use parts;

impl Context for Engine {
    #[inline]
    fn now(&self) -> Time {
        self.now
    }

    #[inline]
    fn options(&self) -> &EngineOptions {
        &self.options
    }

    #[inline]
    fn sessions(&self) -> &SessionTable {
        &self.sessions
    }

    #[inline]
    fn sessions_mut(&mut self) -> &mut SessionTable {
        &mut self.sessions
    }

    #[inline]
    fn links(&self) -> &LinkTable {
        &self.links
    }

    #[inline]
    fn links_mut(&mut self) -> &mut LinkTable {
        &mut self.links
    }

    #[inline]
    fn router(&self) -> &Router {
        &self.router
    }

    #[inline]
    fn router_mut(&mut self) -> &mut Router {
        &mut self.router
    }

    #[inline]
    fn counters_mut(&mut self) -> &mut Counters {
        &mut self.counters
    }

    #[inline]
    fn random(&mut self) -> &mut fastrand::Rng {
        &mut self.random
    }

    #[inline]
    fn parts(&mut self) -> Parts<'_> {
        parts!(self)
    }

    #[inline]
    fn authenticate(&mut self, slot: ConnSlot, connect: Connect) -> Result<(), Disconnect> {
        Self::authenticate(self, slot, connect)
    }

    #[inline]
    fn ingest(&mut self, slot: ConnSlot, policy: Policy, message: &Message<'_>) -> Ingested {
        Self::ingest(self, slot, policy, message)
    }

    #[inline]
    fn publish_internal(&mut self, message: &Message<'_>) -> Delivery {
        Self::publish_internal(self, message)
    }

    #[inline]
    fn publish_limits(&self, slot: ConnSlot) -> PublishLimits {
        Self::publish_limits(self, slot)
    }

    #[inline]
    fn account_stats_mut(&mut self, account: AccountId) -> &mut AccountReport {
        self.account_counters.of(account)
    }

    #[inline]
    fn count_in(&mut self, slot: ConnSlot, messages: u64, bytes: u64) {
        Self::count_in(self, slot, messages, bytes);
    }

    #[inline]
    fn await_payload(
        &mut self,
        slot: ConnSlot,
        line: &[u8],
        rest: &[u8],
        len: usize,
    ) -> Result<usize, Disconnect> {
        Self::await_payload(self, slot, line, rest, len)
    }

    #[inline]
    fn check_payload_end(
        &self,
        slot: ConnSlot,
        at: usize,
        behind: &[u8],
    ) -> Result<(), Disconnect> {
        Self::check_payload_end(self, slot, at, behind)
    }

    #[inline]
    fn may_subscribe(&mut self, slot: ConnSlot, filter: &[u8], queue: Option<&[u8]>) -> bool {
        Self::may_subscribe(self, slot, filter, queue)
    }

    #[inline]
    fn is_at_subscription_limit(&self, client: &Session) -> bool {
        Self::is_at_subscription_limit(self, client)
    }

    #[inline]
    fn find_subscription(&self, slot: ConnSlot, sid: &[u8]) -> Option<SubscriptionId> {
        Self::find_subscription(self, slot, sid)
    }

    #[inline]
    fn subscribe_client(&mut self, slot: ConnSlot, key: InterestKey<'_>, sid: &[u8]) {
        Self::subscribe_client(self, slot, key, sid);
    }

    #[inline]
    fn end_subscription(&mut self, slot: ConnSlot, id: SubscriptionId) {
        Self::end_subscription(self, slot, id);
    }

    #[inline]
    fn send(&mut self, slot: ConnSlot, write: impl FnOnce(&mut Vec<u8>)) {
        Self::send(self, slot, write);
    }

    #[inline]
    fn send_static(&mut self, slot: ConnSlot, bytes: &'static [u8]) {
        Self::send_static(self, slot, bytes);
    }

    #[inline]
    fn refuse(&mut self, slot: ConnSlot, text: ErrorText) {
        Self::refuse(self, slot, text);
    }

    #[inline]
    fn deny(&mut self, slot: ConnSlot, violation: Violation<'_>, sid: &[u8]) {
        Self::deny(self, slot, violation, sid);
    }

    #[inline]
    fn on_ping(&mut self, slot: ConnSlot) {
        Self::on_ping(self, slot);
    }

    #[inline]
    fn on_pong(&mut self, slot: ConnSlot) {
        Self::on_pong(self, slot);
    }

    #[inline]
    fn close(&mut self, slot: ConnSlot, end: Disconnect) {
        Self::close(self, slot, end);
    }

    #[inline]
    fn schedule(&mut self, at: Time, token: Token, timer: Timer) {
        self.timers.schedule(at, token, timer);
    }

    #[inline]
    fn spend(&mut self, work: u64) {
        self.budget.spend(work);
    }

    #[inline]
    fn spend_change(&mut self) {
        self.budget.spend_change();
    }

    #[inline]
    fn await_turn(&mut self, slot: ConnSlot) {
        Self::await_turn(self, slot);
    }

    #[inline]
    fn resume(&mut self, slot: ConnSlot) {
        Self::resume(self, slot);
    }

    #[inline]
    fn shard(&self) -> ShardId {
        self.mail.shard
    }

    #[inline]
    fn other_shards(&self) -> ShardSet {
        self.mail.others()
    }

    #[inline]
    fn conn_id(&self, slot: ConnSlot) -> ConnId {
        ConnId { shard: self.mail.shard, token: self.links.token(slot) }
    }

    #[inline]
    fn post_barrier(&mut self, shards: ShardSet, token: Token) {
        self.mail.post_all(shards, || ShardMessage::Barrier { token, hops: 0 });
    }

    fn evict(&mut self, conn: ConnId) {
        if conn.shard == self.mail.shard {
            self.on_evicted(conn.token);
        } else {
            self.mail.post(conn.shard, ShardMessage::Evict(conn.token));
        }
    }

    #[inline]
    fn label<'a>(&'a self, client: &'a Session) -> Label<'a> {
        Self::label(self, client)
    }

    #[inline]
    fn log_error(&self, slot: ConnSlot, text: impl fmt::Display) {
        Self::log_error(self, slot, text);
    }

    #[inline]
    fn log_notice(&self, slot: ConnSlot, text: &str) {
        Self::log_notice(self, slot, text);
    }

    #[inline]
    fn log_debug(&self, slot: ConnSlot, text: impl fmt::Display) {
        Self::log_debug(self, slot, text);
    }

    #[inline]
    fn log_subscription_limit(&mut self, slot: ConnSlot) {
        Self::log_subscription_limit(self, slot);
    }

    #[inline]
    fn trace_line(&self, slot: ConnSlot, bytes: &[u8]) {
        Self::trace_line(self, slot, bytes);
    }
}
