//! MQTT options.

use std::sync::Arc;
use std::time::Duration;

use crate::auth::Authenticator;
use crate::conn::ClientTls;

/// How clients connect that speak MQTT.
pub struct MqttRules {
    /// Decides which of them may log in.
    pub auth: Arc<Authenticator>,
    /// TLS, where it is used.
    pub tls: Option<Arc<ClientTls>>,
    /// How long a client may take to acknowledge a message before it gets it again.
    pub ack_wait: Duration,
    /// Messages of a subscription that may wait for that.
    pub max_ack_pending: u16,
    /// How long an answer of JetStream may take.
    pub api_timeout: Duration,
    /// Copies of the streams, where that is configured.
    pub copies: Option<u8>,
    /// Consumers are kept in memory.
    pub keeps_consumers_in_memory: bool,
    /// After how long the consumers of absent clients end; zero for never.
    pub consumer_inactive_threshold: Duration,
    /// Clients may not publish with QoS 2,
    pub rejects_qos2: bool,
    /// and subscribe with QoS 1 at the most.
    pub downgrades_qos2: bool,
}
