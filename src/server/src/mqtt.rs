//! Turns the `mqtt` block of the configuration into the rules by which shards serve MQTT clients,
//! and closes those clients at a shutdown.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::ConnectionTypes;
use ringmesh_config::Options;
use ringmesh_conn::MqttRules;
use ringmesh_shard::ShardCommand;
use tokio::time::{sleep, timeout};

use super::authenticators::authenticator;
use super::control::Control;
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

/// Closes the MQTT clients, and waits up to `js_api_timeout` until their wills are stored.
///
/// A shutdown begins with this, because a will needs the streams and the links to other servers.
/// Without its retained will, a device that never comes back would seem to be online for ever.
pub(super) async fn close_clients(control: &Control) {
    /// A shard waits for the answers to only 8,192 requests of an account. If it closed 50,000
    /// clients at once, it would not know when their wills are stored.
    const WINDOW: usize = 2048;
    const INTERVAL: Duration = Duration::from_millis(2);
    let Some(patience) = control.options().mqtt.as_ref().map(|mqtt| mqtt.api_timeout) else {
        return;
    };
    let close = |window| {
        control.query_shards(move |respond| ShardCommand::CloseMqttClients { window, respond })
    };
    let close_gradually = async {
        while close(Some(WINDOW)).await.contains(&false) {
            sleep(INTERVAL).await;
        }
    };
    if timeout(patience, close_gradually).await.is_err() {
        tracing::warn!(
            "MQTT wills may be lost: JetStream has not confirmed them within js_api_timeout ({})",
            ringmesh_base::duration::show(patience)
        );
        // The remaining wills can still reach the subscribers that are online. A stuck shard must
        // not block the shutdown, so wait only briefly.
        #[expect(clippy::let_underscore_must_use, reason = "the loss is logged above")]
        let _ = timeout(Duration::from_millis(500), close(None)).await;
    }
}
