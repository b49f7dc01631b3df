//! What routes need from their shard.

use std::net::SocketAddr;
use std::sync::Arc;

use base::ids::{AccountId, ConnSlot, SubscriptionId};
use base::report::SubscriptionReport;
use ring::Token;
use routing::router::{InterestKey, LostRoute};
use routing::sublist::{Owner, Subscription};

use super::event::RouteEvent;
use super::session::Route;
use super::state::Routes;
use crate::peer::{InterestTables, PeerContext};
use crate::{Disconnect, EngineOptions, Input, Parts};

/// What routes need from their shard.
pub trait RouteContext: PeerContext {
    /// The per-shard state.
    fn routes(&self) -> &Routes;

    /// The per-shard state.
    fn routes_mut(&mut self) -> &mut Routes;

    /// Borrows the per-shard state together with the rest of the context.
    fn split_routes(&mut self) -> (&mut Routes, &mut InterestTables, Parts<'_>);

    /// The current options, without borrowing the context.
    fn shared_options(&self) -> Arc<EngineOptions>;

    // Control plane.

    /// Sends an event to the control plane.
    fn emit_route(&self, event: RouteEvent);

    /// Starts a connection attempt.
    fn dial(&mut self, id: u64, address: SocketAddr, tls_name: Option<String>);

    /// Describes a subscription for monitoring.
    fn subscription_report(&self, subscription: &Subscription, cid: u64) -> SubscriptionReport;

    // Input.

    /// Borrows the shard's buffer for decoded input, together with the rest of the context.
    fn decode_buffer(&mut self) -> (&mut Vec<u8>, Parts<'_>);

    /// Returns that buffer after it was taken.
    fn recycle_decode_buffer(&mut self, buffer: Vec<u8>);

    /// Handles decoded input, and buffers what is left.
    fn read(&mut self, slot: ConnSlot, bytes: &[u8]);

    /// Closes the connection on an error, and otherwise bounds its buffered input.
    fn finish_read(&mut self, slot: ConnSlot, outcome: Result<(), Disconnect>);

    /// Requests more input, unless the connection is paused.
    fn receive_next(&mut self, slot: ConnSlot);

    /// Cancels the pending receive.
    fn stop_receiving(&mut self, slot: ConnSlot);

    /// Caches a control line for the repeated-publish fast path. `None` clears the cache.
    fn cache_line(&mut self, slot: ConnSlot, line: &[u8], size: u32, account: Option<AccountId>);

    // Interest and barriers.

    /// Propagates an interest change of route peers.
    fn propagate_route_interest(&mut self, key: InterestKey<'_>, change: i32);

    /// Sets the interest of leaf nodes behind a route. Returns the previous weight.
    fn set_routed_leaf_interest(
        &mut self,
        slot: ConnSlot,
        origin: Option<&[u8]>,
        key: InterestKey<'_>,
        weight: u32,
    ) -> u32;

    /// Propagates the removal of a subscription that was received over a route.
    fn remove_route_interest(&mut self, owner: Owner, key: InterestKey<'_>, weight: u32);

    /// Shares the interest of a lost route with the other shards.
    fn post_lost_route(&mut self, lost: &Arc<LostRoute>);

    /// Records that a barrier round no longer waits for one of its routes.
    fn leave_barrier_round(&mut self, round: Token);

    // Closing.

    /// Whether the shard is shutting down.
    fn is_shutting_down(&self) -> bool;

    /// Releases the buffered input of a closed route.
    fn drop_input(&mut self, input: &mut Input);

    /// Removes the subscriptions of a closed route, over several turns if necessary.
    fn tear_down_route(&mut self, slot: ConnSlot, ids: Vec<SubscriptionId>, route: Box<Route>);
}
