//! What a session sees of its shard, and what it asks the shard to do.
//!
//! A session does no I/O. Each call gets an `Env`, and pushes `Action`s into it, such as "send this
//! packet" or "send this request to JetStream". The shard carries them out in order after the call.

use ringmesh_base::ids::{AccountId, ConnId, ShardSet};
use ringmesh_base::mqtt::{Options, Timer};
use ringmesh_base::secrets::Secrets;
use ringmesh_proto::mqtt::Qos;
use ringmesh_ring::{Time, WallTime};
use ringmesh_routing::router::InternalId;

use crate::link::{MqttLink, Resumption};
use crate::{Node, Released, Request, Retained};

/// The surroundings of a session during one call.
pub struct Env<'a> {
    /// The current time.
    pub now: Time,
    /// The current date.
    pub wall: WallTime,
    /// The session's connection.
    pub conn: ConnId,
    /// The account of the connection.
    pub account: AccountId,
    /// The JetStream domain of the account's streams; empty for none.
    pub domain: &'a str,
    /// Whether routes, gateways or leaf nodes can connect this server to others.
    pub has_peers: bool,
    /// The current options.
    pub options: &'a Options,
    /// The state that the sessions of this shard share.
    pub node: &'a mut Node,
    /// The packet ids of the connection; `None` before CONNACK.
    pub link: Option<&'a mut MqttLink>,
    /// The randomness from which consumers get their names.
    pub secrets: &'a mut Secrets,
    /// The other shards to which the connection has sent something since its last barrier.
    pub touched_shards: &'a mut ShardSet,
    /// All other shards of the server.
    pub other_shards: ShardSet,
    /// The output of the call.
    pub actions: &'a mut Vec<Action>,
}

impl Env<'_> {
    pub(crate) fn push(&mut self, action: Action) {
        self.actions.push(action);
    }

    /// Sends a packet to the client.
    pub(crate) fn send(&mut self, encode: impl FnOnce(&mut Vec<u8>)) {
        let mut packet = Vec::new();
        encode(&mut packet);
        self.push(Action::Send(packet));
    }
}

/// An effect that the shard carries out for a session.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    /// Send an encoded packet to the client.
    Send(Vec<u8>),
    /// Send a request to JetStream.
    Request {
        /// The request.
        request: Request<'static>,
        /// The subject of the response.
        reply: String,
    },
    /// Add an internal subscription for responses in the session's account.
    Listen {
        /// The internal subscription id.
        id: InternalId,
        /// The subject filter.
        subject: String,
    },
    /// Add a subscription of the connection.
    Subscribe {
        /// The subject filter.
        subject: String,
        /// The sid, which tells the router how to encode deliveries.
        sid: Vec<u8>,
    },
    /// Remove the connection's subscription with this sid, if it exists.
    Unsubscribe(Vec<u8>),
    /// Close the connection that had this client id before, on any shard.
    Evict(ConnId),
    /// Call [`Session::on_barrier`](crate::Session::on_barrier) for each of these shards, once it
    /// has processed everything that was posted to it.
    Barrier(ShardSet),
    /// Start a timer.
    SetTimer {
        /// When it is due.
        at: Time,
        /// What to do then.
        timer: Timer,
    },
    /// The handshake has succeeded: let the connection take deliveries.
    Open {
        /// Whether the link continues with the packet ids of the previous connection.
        session_present: bool,
        /// `None` for a clean session.
        resumption: Option<Resumption>,
    },
    /// Authorize a filter of a resumed session. If it is still allowed, call
    /// [`Session::restore`](crate::Session::restore).
    Reauthorize {
        /// The subject filter.
        filter: String,
        /// The QoS that was granted.
        qos: Qos,
    },
    /// Publish a QoS 2 message for which the client has sent PUBREL.
    Publish(Released),
    /// Send a retained message to the client, if permissions allow it.
    Deliver(Retained),
    /// Call [`Session::read_retained`](crate::Session::read_retained). The session cannot call it
    /// directly, because whether the client is slow is known only after the preceding actions.
    ReadRetained,
    /// Calls [`Session::on_turn`](crate::Session::on_turn) after other clients have been served.
    Yield,
    /// Warn that the account's session stream does not have the configured number of replicas.
    ReplicaMismatch {
        /// The replica count of the stream.
        current: i64,
        /// The value of `stream_replicas`.
        configured: u8,
    },
    /// Log this error. The connection stays open.
    Log(String),
    /// Close the connection.
    Close(Close),
}

/// Why a session closes its connection.
#[derive(Debug, PartialEq, Eq)]
pub enum Close {
    /// JetStream has failed or refused a request. The text is for the log.
    Failed(String),
    /// The will is larger than the connection's maximum payload.
    OversizedWill,
    /// A later connection with the same client id has overwritten the session's stored state.
    Replaced,
}
