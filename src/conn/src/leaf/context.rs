//! What leaf node connections need from their shard.

use std::sync::MutexGuard;
use std::time::Duration;

use auth::Identity;
use base::ids::{AccountId, ConnSlot};
use ring::Token;
use routing::router::InterestKey;
use transport::tls::Tls;
use transport::websocket::upgrade::{ClientHandshake, Key};

use super::outbound::HubEvent;
use super::registry::Registry;
use super::state::Leafs;
use crate::Parts;
use crate::peer::{InterestTables, PeerContext};

/// What leaf node connections need from their shard.
pub trait LeafContext: PeerContext {
    /// The per-shard state.
    fn leafs(&self) -> &Leafs;

    /// The per-shard state.
    fn leafs_mut(&mut self) -> &mut Leafs;

    /// Borrows the per-shard state together with the rest of the context.
    fn split_leafs(&mut self) -> (&mut Leafs, &mut InterestTables, Parts<'_>);

    /// Locks the registry that all shards share.
    fn leaf_registry(&self) -> MutexGuard<'_, Registry>;

    /// Sends an event of the remote with this index to the control plane.
    fn emit_hub(&self, index: usize, event: HubEvent);

    /// Notifies JetStream that a hub lets this server extend its own.
    fn on_hub_accepted(&self);

    /// The number of leaf node connections of an account on this shard.
    fn leaf_count_mut(&mut self, account: AccountId) -> &mut u64;

    /// Counts a new outbound connection, as the listener does for inbound ones.
    fn count_connection(&mut self);

    /// Sets the weight of a leaf node's interest, also in the accounts that it imports streams
    /// from. Returns the previous weight.
    fn set_leaf_interest(&mut self, slot: ConnSlot, key: InterestKey<'_>, weight: u32) -> u32;

    /// Propagates an interest change of the leaf nodes of an origin cluster.
    fn propagate_leaf_interest(&mut self, cluster: u32, key: InterestKey<'_>, change: i32);

    /// Binds an outbound connection to its account and permissions.
    fn open_session(&mut self, slot: ConnSlot, identity: Identity);

    /// The TLS state of a connection.
    fn tls_session(&self, slot: ConnSlot) -> Option<&Tls>;

    /// Sends a WebSocket upgrade request.
    fn request_upgrade(&mut self, slot: ConnSlot, handshake: &ClientHandshake, key: &Key);

    /// Publishes the connect event of an outbound connection.
    fn note_connected(&mut self, slot: ConnSlot);

    /// Starts the keepalive.
    fn schedule_first_ping(&mut self, token: Token, interval: Duration);
}
