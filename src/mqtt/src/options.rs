//! MQTT options.

use std::time::Duration;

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
