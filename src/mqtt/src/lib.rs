//! MQTT 3.1.1 sessions, as sans-I/O state machines.
//!
//! A [`Session`] is the state of one connection from CONNECT on. Its methods take a parsed packet,
//! a JetStream response or a timer, and push [`Action`]s into an [`Env`]. The shard applies them in
//! order once the method has returned, because an action can close any connection. The shard also
//! owns sockets, permissions and the publish pipeline, and `proto` has the codec. The router passes
//! deliveries to a connection's [`MqttAdapter`], without going through its session.
//!
//! Two terms recur. The *record* is the stored form of a session: its filters and the JetStream
//! consumers that serve them. The *link* (`MqttLink`) holds the packet ids of a connection's
//! unacknowledged deliveries.
//!
//! Sessions, retained messages and QoS 1 and 2 messages are stored in streams with the names and
//! formats of nats-server. The streams are reached by [`Request`] and [`Reply`], so they can live
//! on any shard or server. The handshake is:
//!
//! ```text
//! CONNECT ▶ authenticating ▶ (evicting) ▶ (creating streams) ▶ loading ▶ (discarding) ▶ saving
//!                 └▶ flapping ▶ closed                            ▲────── conflict ───────┤
//!                                                              CONNACK ◀ (reconciling) ◀──┘
//! ```
//!
//! Steps in parentheses are not always needed. *Evicting* closes an earlier connection with the
//! same client id. A client is *flapping* if another connection took its session over less than a
//! second ago. *Discarding* removes what earlier sessions have left, and *reconciling* creates the
//! record's consumers. A *conflict* means that another connection has saved the record since it was
//! loaded.
//!
//! Any request or response can be lost, so each request has a deadline and may be repeated. The
//! exceptions are the JetStream acknowledgements that follow a client's PUBACK or PUBCOMP, and the
//! NAKs of a closing connection. They ask for no response: if one is lost, the consumer redelivers
//! after its `ack_wait`.
//!
//! | module | responsibility |
//! |---|---|
//! | `handshake` | CONNECT, takeover, loading and saving the session, CONNACK |
//! | `session` | phases, responses, waits for other shards, and timeouts |
//! | `pending`, `jobs` | unanswered requests, and requests that outlive their session |
//! | `publish`, `outbound` | the QoS 1 and 2 exchanges with publishers, and with subscribers |
//! | `delivery`, `link` | the encoding of deliveries, and the packets that await acknowledgement |
//! | `packet_ids` | the packet ids of QoS 2 deliveries, which outlive a connection |
//! | `releases` | QoS 2 messages that outlive their publisher's connection |
//! | `subscribe` | subscriptions and their consumers |
//! | `retained`, `scans` | retained messages |
//! | `disconnect` | wills and session cleanup |
//! | `request`, `response` | the formats of JetStream requests and responses |
//! | `node`, `registry` | the state of a shard, and of the whole server |
//!
//! A QoS 0 message that is not retained does not touch its session. For other messages, the session
//! returns reply subjects and acknowledgements directly, so no payload is copied into an action.
//!
//! Invariant: after SUBACK, UNSUBACK or PINGRESP, the client's earlier subscriptions are active on
//! every shard, and its earlier messages are queued for every local recipient.
//!
//! Invariant: a consumer is in the stored record before it is created, and until it is deleted.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), warn(clippy::let_underscore_must_use, clippy::unused_result_ok))]

mod action;
mod delivery;
mod disconnect;
mod handshake;
mod jobs;
mod link;
mod node;
mod outbound;
mod packet_ids;
mod pending;
mod publish;
mod registry;
mod releases;
mod request;
mod response;
mod retained;
mod scans;
mod session;
mod subscribe;

#[cfg(test)]
mod tests;

pub use action::{Action, Close, Env};
pub use delivery::{FollowUp, FollowUps, MqttAdapter, published_qos};
pub use disconnect::{Disconnected, Remains, Will};
pub use handshake::{Rejection, check_packet, credentials};
pub use jobs::{Attempt, Job};
pub use link::{MqttLink, Resumption};
pub use node::Node;
pub use publish::{Released, Replies, Stage};
pub use registry::{Registry, SessionKey};
pub use request::{Header, Request, qos_header, write_message};
pub use response::{JobTag, Recipient, Reply, Tag, is_response};
pub use retained::Retained;
pub use ringmesh_base::mqtt::{Options, Timer};
pub use session::{KeepAlive, Session};
pub use subscribe::{Change, PART_FILTERS, subject_filter, subjects};
