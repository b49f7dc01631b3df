//! Turns the `mqtt` block of the configuration into the rules by which shards serve MQTT clients.

use std::sync::Arc;

use ringmesh_auth::ConnectionTypes;
use ringmesh_config::Options;
use ringmesh_conn::MqttRules;

use super::authenticators::authenticator;
use super::derived::DerivedOptions;

/// The credentials, certificates and session settings for MQTT clients; `None` without an `mqtt`
/// block. `derived` supplies the accounts and the loaded certificates.
pub(super) fn rules(options: &Options, derived: &DerivedOptions) -> Option<Arc<MqttRules>> {
    let mqtt = options.mqtt.as_ref()?;
    Some(Arc::new(MqttRules {
        auth: Arc::new(authenticator(options, &derived.accounts, ConnectionTypes::MQTT)),
        tls: derived.tls.mqtt.clone(),
        js_domain: mqtt.js_domain.clone(),
        sessions: ringmesh_base::mqtt::Options {
            ack_wait: mqtt.ack_wait,
            max_ack_pending: mqtt.max_ack_pending,
            api_timeout: mqtt.api_timeout,
            replicas: mqtt.stream_replicas,
            keeps_consumers_in_memory: mqtt.keeps_consumers_in_memory,
            consumer_inactive_threshold: mqtt.consumer_inactive_threshold,
            rejects_qos2: mqtt.rejects_qos2,
            downgrades_qos2: mqtt.downgrades_qos2,
        },
    }))
}
