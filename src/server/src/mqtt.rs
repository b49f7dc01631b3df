//! Derives MQTT options for shards and monitoring.

use std::sync::Arc;

use ringmesh_auth::ConnectionTypes;
use ringmesh_base::report::MqttSettings;
use ringmesh_config::{MqttOptions, Options};
use ringmesh_conn::MqttRules;

use super::authenticators::authenticator;
use super::derived::{DerivedOptions, TLS_TIMEOUT_DEFAULT};

/// Derives the listener options of the shard.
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

/// MQTT settings for /varz.
pub(super) fn settings(mqtt: &MqttOptions, derived: &DerivedOptions) -> MqttSettings {
    let tls = derived.tls.mqtt.as_deref();
    let tls_timeout = mqtt.tls.as_ref().map(|tls| tls.timeout.as_secs_f64());
    MqttSettings {
        host: mqtt.host.clone(),
        port: mqtt.port,
        no_auth_user: mqtt.auth.no_auth_user.clone().unwrap_or_default(),
        auth_timeout: mqtt.auth.timeout.unwrap_or_default().as_secs_f64(),
        tls_map: tls.is_some_and(|tls| tls.maps_users),
        tls_ocsp_peer_verify: crate::tls::has_ocsp_peer(mqtt.tls.as_ref()),
        tls_timeout: tls_timeout.unwrap_or(TLS_TIMEOUT_DEFAULT),
        tls_pinned_certs: tls.map_or_else(Vec::new, |tls| tls.pins.clone()),
        js_domain: mqtt.js_domain.clone(),
        ack_wait: mqtt.ack_wait,
        max_ack_pending: mqtt.max_ack_pending,
        tls_cert_not_after: tls.and_then(|tls| tls.not_after),
    }
}
