//! MQTT options.

use std::sync::Arc;
use std::time::Duration;

use auth::Authenticator;

use crate::ClientTls;

/// Options of the MQTT listener.
pub struct MqttRules {
    /// Authenticates MQTT clients.
    pub auth: Arc<Authenticator>,
    /// TLS, if enabled.
    pub tls: Option<Arc<ClientTls>>,
    /// The time after which an unacknowledged message is redelivered.
    pub ack_wait: Duration,
    /// Maximum unacknowledged messages per subscription.
    pub max_ack_pending: u16,
    /// The timeout of JetStream requests.
    pub api_timeout: Duration,
    /// The JetStream domain of accounts without a default one; empty for the local domain.
    pub js_domain: String,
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
