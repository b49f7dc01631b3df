//! Per-shard MQTT state.

use std::rc::Rc;

use base::ids::{AccountId, ConnSlot};
use proto::route::node_hash;
use routing::router::Delivered;

use super::session::Mqtt;

/// The state shared by the MQTT connections of a shard.
#[derive(Default)]
pub struct MqttState {
    /// The node hash of this shard, computed on first use.
    pub(super) name: Rc<str>,
    /// A scratch buffer for message bodies.
    pub(super) body: Vec<u8>,
    /// The hash of the server's name, which all shards store as the origin of what they persist.
    pub(super) origin: Rc<str>,
    /// The connection whose packet is being handled. Backpressure from the messages that the
    /// server publishes on its behalf applies to it.
    pub(super) publisher: Option<ConnSlot>,
    /// Accounts in which this shard has subscribed to responses.
    pub(super) subscribed: Vec<AccountId>,
    /// Accounts whose streams are known to exist.
    pub(super) ready: Vec<AccountId>,
    /// The default replica count of new streams.
    pub(super) replicas: u8,
    /// Responses received in this turn.
    pub(super) responses: Vec<Delivered>,
    /// Clients that disconnected in this turn.
    pub(super) disconnected: Vec<Disconnected>,
}

impl MqttState {
    pub fn new(replicas: u8, server_name: &str) -> Self {
        Self { replicas, origin: node_hash(server_name).into(), ..Self::default() }
    }

    /// Queues a JetStream response for the end of the turn.
    pub fn queue_response(&mut self, response: Delivered) {
        self.responses.push(response);
    }

    /// Whether no work is queued.
    pub const fn is_idle(&self) -> bool {
        self.responses.is_empty() && self.disconnected.is_empty()
    }
}

/// A disconnected client, to be cleaned up at the end of the turn.
pub(super) struct Disconnected {
    pub(super) account: AccountId,
    pub(super) mqtt: Box<Mqtt>,
    /// The acknowledgement subjects of its unacknowledged deliveries.
    pub(super) acks: Vec<Box<[u8]>>,
    /// Whether it still held the session, rather than being taken over.
    pub(super) held_session: bool,
}
