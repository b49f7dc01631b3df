//! The options and timers of MQTT sessions.
//!
//! They are here, and not in the `mqtt` crate, so that the configuration and the connection table
//! also compile in a build without MQTT.

use std::time::Duration;

/// The header with which a scan for retained messages asks `STREAM.MSG.GET` for the matches after
/// the first, too. The response has them in the field `following`, as the Base64 of
/// [records](crate::backup::Record). A server that does not know the header ignores it.
pub const FOLLOWING_HEADER: &str = "Ringmesh-Following";

/// The options of MQTT sessions.
#[derive(Clone, Debug)]
pub struct Options {
    /// The time after which an unacknowledged message is redelivered.
    pub ack_wait: Duration,
    /// Maximum unacknowledged messages per subscription.
    pub max_ack_pending: u16,
    /// The timeout of JetStream requests.
    pub api_timeout: Duration,
    /// The replica count of the streams; `None` chooses it automatically.
    pub replicas: Option<u8>,
    /// Whether consumers use memory storage.
    pub keeps_consumers_in_memory: bool,
    /// The time after which an offline client's consumers are deleted; zero disables this.
    pub consumer_inactive_threshold: Duration,
    /// Reject publishes and wills with QoS 2.
    pub rejects_qos2: bool,
    /// Grant at most QoS 1 to subscriptions.
    pub downgrades_qos2: bool,
}

/// The purpose of a session's timer. Timers are never cancelled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timer {
    /// Checks whether the client has been idle for longer than its keep-alive allows.
    KeepAlive,
    /// Closes the connection as a duplicate, because its client id is flapping.
    Flapping,
    /// Checks whether CONNECT may go on. It waits while earlier connections with the same client id
    /// have input that is yet to be read.
    Queued,
    /// Times out the session's JetStream requests.
    Request,
    /// Tries again to save the packet ids of the session's QoS 2 deliveries in JetStream, so that a
    /// later connection can redeliver each message under the same id.
    Ids,
    /// Resumes the delivery of retained messages to a slow client.
    Retained,
}
