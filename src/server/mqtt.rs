//! The options of MQTT, made into what shards need.

use std::sync::Arc;

use crate::auth::ConnectionTypes;
use crate::base::report::MqttSettings;
use crate::config::{MqttOptions, Options};
use crate::conn::mqtt::MqttRules;

use super::facts::{DerivedOptions, TLS_TIMEOUT_DEFAULT};
use super::log_ins::authenticator;

/// How clients connect that speak MQTT.
pub(super) fn rules(options: &Options, known: &DerivedOptions) -> Option<Arc<MqttRules>> {
    let mqtt = options.mqtt.as_ref()?;
    Some(Arc::new(MqttRules {
        auth: Arc::new(authenticator(options, &known.accounts, ConnectionTypes::MQTT)),
        tls: known.tls.mqtt.clone(),
        ack_wait: mqtt.ack_wait,
        max_ack_pending: mqtt.max_ack_pending,
        api_timeout: mqtt.api_timeout,
        replicas: mqtt.stream_replicas,
        keeps_consumers_in_memory: mqtt.keeps_consumers_in_memory,
        consumer_inactive_threshold: mqtt.consumer_inactive_threshold,
        rejects_qos2: mqtt.rejects_qos2,
        downgrades_qos2: mqtt.downgrades_qos2,
    }))
}

/// The same for the monitor.
pub(super) fn settings(mqtt: &MqttOptions, known: &DerivedOptions) -> MqttSettings {
    let tls = known.tls.mqtt.as_deref();
    let tls_timeout = mqtt.tls.as_ref().map(|tls| tls.timeout.as_secs_f64());
    MqttSettings {
        host: mqtt.host.clone(),
        port: mqtt.port,
        no_auth_user: mqtt.log_in.no_auth_user.clone().unwrap_or_default(),
        auth_timeout: mqtt.log_in.timeout.unwrap_or_default().as_secs_f64(),
        tls_map: tls.is_some_and(|tls| tls.maps_users),
        tls_timeout: tls_timeout.unwrap_or(TLS_TIMEOUT_DEFAULT),
        tls_pinned_certs: tls.map_or_else(Vec::new, |tls| tls.pins.clone()),
        ack_wait: mqtt.ack_wait,
        max_ack_pending: mqtt.max_ack_pending,
        tls_cert_not_after: tls.and_then(|tls| tls.not_after),
    }
}
