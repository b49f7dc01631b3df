//! Derives WebSocket options for shards and monitoring.
//!
//! Each shard gets one `WebSocketRules`, with the checks for the HTTP upgrade, the INFO to send,
//! and an authenticator for each protocol that can run over WebSocket: NATS, MQTT and leaf nodes.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::ConnectionTypes;
use ringmesh_config::Options;
use ringmesh_conn::WebSocketRules;
use ringmesh_proto::info::{InfoTemplate, ServerInfo};
use ringmesh_transport::websocket::upgrade::Rules;

use super::authenticators::authenticator;
use super::cluster::client_urls;
use super::derived::{DerivedOptions, advertised, without};

/// The default upgrade timeout, which keeps idle clients from holding a connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Derives the listener options of the shards. `info` is the INFO for TCP clients. Returns `None`
/// if there is no `websocket` block.
pub(super) fn rules(
    options: &Options,
    info: &ServerInfo,
    derived: &DerivedOptions,
) -> Option<Arc<WebSocketRules>> {
    let websocket = options.websocket.as_ref()?;
    let tls = derived.tls.websockets.clone();
    let auth_for = |connection| Arc::new(authenticator(options, &derived.accounts, connection));
    let auth = auth_for(ConnectionTypes::WEBSOCKET);
    let (host, port) = advertised(websocket.advertise.as_ref(), &websocket.host, websocket.port);
    // In lame duck mode, leave this server's own URLs out of INFO, so that clients reconnect
    // elsewhere.
    let own = if info.lame_duck { client_urls(options).websocket } else { Vec::new() };
    let info = ServerInfo {
        host,
        port,
        // Set even if anonymous clients are admitted, as in nats-server.
        auth_required: auth.required(),
        tls_required: tls.is_some(),
        tls_available: tls.is_some(),
        connect_urls: without(&derived.cluster.urls.websocket, &own),
        ..info.clone()
    };
    Some(Arc::new(WebSocketRules {
        rules: Rules {
            compression: websocket.compression,
            same_origin: websocket.same_origin,
            allowed_origins: websocket.allowed_origins.clone(),
            headers: websocket.headers.clone(),
            is_secure: tls.is_some(),
            mqtt: options.mqtt.is_some(),
            leafnodes: options.leafnodes.is_some(),
            cookies: websocket.cookies.clone(),
        },
        tls,
        info: InfoTemplate::new(&info),
        timeout: websocket.handshake_timeout.unwrap_or(REQUEST_TIMEOUT),
        auth,
        mqtt_auth: options.mqtt.is_some().then(|| auth_for(ConnectionTypes::MQTT_WS)),
        leaf_auth: options.leafnodes.is_some().then(|| auth_for(ConnectionTypes::LEAFNODE_WS)),
        ping_interval: websocket.ping_interval,
    }))
}
