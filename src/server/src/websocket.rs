//! Derives WebSocket options for shards and monitoring.

use std::sync::Arc;
use std::time::Duration;

use ringmesh_auth::ConnectionTypes;
use ringmesh_base::report::WebSocketSettings;
use ringmesh_config::{Options, WebSocketOptions};
use ringmesh_conn::WebSocketRules;
use ringmesh_proto::info::{InfoTemplate, ServerInfo};
use ringmesh_transport::websocket::upgrade::Rules;

use super::authenticators::authenticator;
use super::cluster::client_urls;
use super::derived::{DerivedOptions, advertised, without};

/// The default upgrade timeout, which keeps idle clients from holding a connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Derives the listener options of the shards. `info` is the INFO for TCP clients.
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
        ping_interval: websocket.ping_interval.unwrap_or(options.ping_interval),
    }))
}

/// WebSocket settings for /varz.
pub(super) fn settings(
    websocket: &WebSocketOptions,
    derived: &DerivedOptions,
) -> WebSocketSettings {
    let tls = derived.tls.websockets.as_deref();
    WebSocketSettings {
        host: websocket.host.clone(),
        port: websocket.port,
        advertise: websocket
            .advertise
            .as_ref()
            .map_or_else(String::new, |advertise| advertise.text.clone()),
        no_auth_user: websocket.auth.no_auth_user.clone().unwrap_or_default(),
        handshake_timeout: websocket.handshake_timeout.unwrap_or_default(),
        auth_timeout: websocket.auth.timeout.unwrap_or_default().as_secs_f64(),
        no_tls: websocket.tls.is_none(),
        tls_map: tls.is_some_and(|tls| tls.maps_users),
        tls_ocsp_peer_verify: crate::tls::has_ocsp_peer(websocket.tls.as_ref()),
        tls_pinned_certs: tls.map_or_else(Vec::new, |tls| tls.pins.clone()),
        same_origin: websocket.same_origin,
        allowed_origins: websocket.allowed_origins.iter().map(ToString::to_string).collect(),
        compression: websocket.compression,
        tls_cert_not_after: tls.and_then(|tls| tls.not_after),
    }
}
