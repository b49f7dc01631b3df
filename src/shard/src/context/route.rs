//! The shard's implementation of [`RouteContext`].

use std::net::SocketAddr;
use std::sync::Arc;

use base::ids::{AccountId, ConnSlot, SubscriptionId};
use base::report::SubscriptionReport;
use conn::peer::InterestTables;
use conn::route::{Route, RouteContext, RouteEvent, Routes};
use conn::{Disconnect, EngineOptions, Input, Parts};
use ring::Token;
use routing::mailbox::ShardMessage;
use routing::router::{InterestKey, LostRoute};
use routing::sublist::{Owner, Subscription};

use super::parts;
use crate::subscriptions::teardown::EndedSession;
use crate::{Engine, ShardEvent};

impl RouteContext for Engine {
    #[inline]
    fn routes(&self) -> &Routes {
        &self.routes
    }

    #[inline]
    fn routes_mut(&mut self) -> &mut Routes {
        &mut self.routes
    }

    #[inline]
    fn split_routes(&mut self) -> (&mut Routes, &mut InterestTables, Parts<'_>) {
        (&mut self.routes, &mut self.interest, parts!(self))
    }

    #[inline]
    fn shared_options(&self) -> Arc<EngineOptions> {
        Arc::clone(&self.options)
    }

    #[inline]
    fn emit_route(&self, event: RouteEvent) {
        self.emit(ShardEvent::Route(event));
    }

    #[inline]
    fn dial(&mut self, id: u64, address: SocketAddr, tls_name: Option<String>) {
        Self::dial(self, id, address, tls_name);
    }

    #[inline]
    fn subscription_report(&self, subscription: &Subscription, cid: u64) -> SubscriptionReport {
        Self::subscription_report(self, subscription, cid)
    }

    #[inline]
    fn decode_buffer(&mut self) -> (&mut Vec<u8>, Parts<'_>) {
        (&mut self.memory.plain, parts!(self))
    }

    #[inline]
    fn recycle_decode_buffer(&mut self, buffer: Vec<u8>) {
        self.memory.put_back_plain(buffer);
    }

    #[inline]
    fn read(&mut self, slot: ConnSlot, bytes: &[u8]) {
        Self::read(self, slot, bytes);
    }

    #[inline]
    fn finish_read(&mut self, slot: ConnSlot, outcome: Result<(), Disconnect>) {
        Self::finish_read(self, slot, outcome);
    }

    #[inline]
    fn receive_next(&mut self, slot: ConnSlot) {
        Self::receive_next(self, slot);
    }

    #[inline]
    fn stop_receiving(&mut self, slot: ConnSlot) {
        Self::stop_receiving(self, slot);
    }

    #[inline]
    fn cache_line(&mut self, slot: ConnSlot, line: &[u8], size: u32, account: Option<AccountId>) {
        Self::cache_line(self, slot, line, size, account);
    }

    #[inline]
    fn propagate_route_interest(&mut self, key: InterestKey<'_>, change: i32) {
        Self::propagate_route_interest(self, key, change);
    }

    #[inline]
    fn set_routed_leaf_interest(
        &mut self,
        slot: ConnSlot,
        origin: Option<&[u8]>,
        key: InterestKey<'_>,
        weight: u32,
    ) -> u32 {
        Self::set_routed_leaf_interest(self, slot, origin, key, weight)
    }

    #[inline]
    fn remove_route_interest(&mut self, owner: Owner, key: InterestKey<'_>, weight: u32) {
        Self::remove_route_interest(self, owner, key, weight);
    }

    #[inline]
    fn post_lost_route(&mut self, lost: &Arc<LostRoute>) {
        self.mail.post_all(self.mail.others(), || ShardMessage::LostRoute(Arc::clone(lost)));
    }

    #[inline]
    fn leave_barrier_round(&mut self, round: Token) {
        Self::leave_barrier_round(self, round);
    }

    #[inline]
    fn is_shutting_down(&self) -> bool {
        self.accepting.is_shutting_down()
    }

    #[inline]
    fn drop_input(&mut self, input: &mut Input) {
        Self::drop_input(self, input);
    }

    #[inline]
    fn tear_down_route(&mut self, slot: ConnSlot, ids: Vec<SubscriptionId>, route: Box<Route>) {
        self.tear_down(slot, ids, EndedSession::Route { route, removed: Vec::new() });
    }
}
