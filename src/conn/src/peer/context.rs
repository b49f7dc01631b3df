//! What the server-to-server protocols need from their shard.

use base::ids::ConnSlot;
use ring::OwnedSocket;
use routing::mailbox::ListenerKind;
use routing::router::{InterestKey, Peer};

use super::interest::{InterestSource, InterestTables};
use crate::Context;

/// What the server-to-server protocols need from their shard.
pub trait PeerContext: Context {
    /// The interest that this shard advertises.
    fn interest(&self) -> &InterestTables;

    /// Sets or removes a connection's entry in the directory of every shard.
    fn set_peer(&mut self, slot: ConnSlot, peer: Option<Peer>);

    /// Applies a change to the total interest, and sends it to gateways and leaf nodes.
    fn update_total_interest(&mut self, key: InterestKey<'_>, change: i32, source: InterestSource);

    /// Allocates a connection id that is unique within the server.
    fn next_connection_id(&self) -> u64;

    /// Whether the shard takes no new connections of a kind.
    fn has_stopped(&self, kind: ListenerKind) -> bool;

    /// Closes a socket that has no session.
    fn close_socket(&mut self, socket: OwnedSocket);

    /// Starts receiving on a connection. Returns false if it is already receiving.
    fn arm(&mut self, slot: ConnSlot) -> bool;

    /// Pauses a connection until an account that may be loaded later has an id. Returns whether
    /// it did; the operation must then stay unconsumed.
    fn await_account(&mut self, slot: ConnSlot, name: Option<&[u8]>) -> bool;
}
