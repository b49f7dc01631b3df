//! MQTT 3.1.1 clients.
//!
//! | module | responsibility |
//! |---|---|
//! | `read` | packet dispatch and keep-alive |
//! | `connect` | CONNECT, authentication, session restore and takeover |
//! | `authorize` | authorization of publishes, wills, subscriptions and retained messages |
//! | `publish` | PUBLISH and the QoS 1 and 2 acknowledgement flows |
//! | `subscribe`, `retained` | subscriptions, their consumers, and retained messages |
//! | `sparkplug` | Sparkplug B birth certificates and death timestamps |
//! | `disconnect` | wills and session cleanup |
//! | `jetstream` | requests to the backing streams |
//! | `barrier` | responses that wait for other shards |
//! | `session`, `state`, `registry` | per-connection, per-shard and server-wide state |
//!
//! Sessions, retained messages and QoS 1 and 2 messages are stored in streams with the names and
//! formats of nats-server. The streams are reached by request and response, so they can live on
//! any shard or server. Outbound PUBLISH packets are encoded by the router.

mod authorize;
mod barrier;
mod connect;
mod context;
mod disconnect;
mod jetstream;
mod options;
mod publish;
mod read;
mod registry;
mod retained;
mod scans;
mod session;
mod sparkplug;
mod state;
mod subscribe;

pub use options::MqttRules;
pub use session::{Continuation, Mqtt, PendingAck, PendingStep, Will};

pub use barrier::on_barrier_done;
pub use connect::{close_duplicate, establish_session, replace_session};
pub use context::MqttContext;
pub use disconnect::{detach_session, finish_disconnects, on_undelivered};
pub use jetstream::{is_response, on_request_timeout, process_responses};
pub use publish::store_imported;
pub use read::{check_keep_alive, max_packet_len, read_packet, reject_connect};
pub use registry::Registry;
pub use retained::read_retained;
pub use state::MqttState;
