//! The options of leaf nodes, made into what shards need.

use std::sync::Arc;

use crate::auth::ConnectionTypes;
use crate::base::report::LeafnodeSettings;
use crate::config::{LeafWriteOptions, LeafnodeOptions, Options, WriteTimeout};
use crate::conn::WriteLimit;
use crate::conn::leaf::LeafnodeRules;
use crate::proto::info::ServerInfo;
use crate::proto::leaf_handshake::LeafInfo;

use super::cluster::client_urls;
use super::facts::{DerivedOptions, TLS_TIMEOUT_DEFAULT, advertised};
use super::log_ins::authenticator;

/// Seconds that a leaf node has to authenticate unless configured otherwise.
const AUTH_TIMEOUT_DEFAULT: f64 = 2.0;

/// How leaf nodes connect, and what they are told. `info` is that for clients.
pub(super) fn rules(
    options: &Options,
    info: &ServerInfo,
    known: &DerivedOptions,
) -> Option<Arc<LeafnodeRules>> {
    let leafnodes = options.leafnodes.as_ref()?;
    let tls = known.tls.leafnodes.clone();
    let auth = Arc::new(authenticator(options, &known.accounts, ConnectionTypes::LEAFNODE));
    // It holds only where clients need not log in.
    let account = leafnodes.account.as_ref().filter(|_| !auth.required());
    let account = account.and_then(|name| known.accounts.find(name.as_bytes()));
    let advertise = leafnodes.advertise.as_ref();
    let (host, port) = advertised(advertise, &leafnodes.host, leafnodes.port);
    let of_cluster = &known.cluster.urls.leafnodes;
    let urls =
        if of_cluster.is_empty() { client_urls(options).leafnodes } else { of_cluster.clone() };
    let own = client_urls(options).websocket;
    let by_websocket = &known.cluster.urls.websocket;
    let ws_urls = if by_websocket.is_empty() { own } else { by_websocket.clone() };
    let info = LeafInfo {
        server_id: info.server_id.clone(),
        server_name: info.server_name.clone(),
        host,
        port,
        headers: info.headers,
        auth_required: auth.required(),
        tls_required: tls.is_some(),
        tls_verify: leafnodes.tls.as_ref().is_some_and(|tls| tls.verify),
        max_payload: info.max_payload,
        jetstream: info.jetstream,
        cluster: known.cluster.name.clone(),
        domain: options.jetstream.as_ref().map_or_else(String::new, |it| it.domain.clone()),
        leafnode_urls: urls,
        ws_connect_urls: ws_urls,
        ..LeafInfo::default()
    };
    Some(Arc::new(LeafnodeRules {
        auth,
        account,
        tls,
        info,
        are_isolated: leafnodes.are_isolated,
        compression: leafnodes.compression.clone(),
        min_version: leafnodes.min_version,
    }))
}

/// How long bytes may wait for leaf nodes and hubs, where that is not as for clients.
pub(super) fn writes(options: &Options) -> Option<WriteLimit> {
    let own = options.leaf_writes;
    let timeout = own.timeout.unwrap_or(options.write_timeout);
    (own != LeafWriteOptions::default()).then(|| WriteLimit {
        deadline: own.deadline.unwrap_or(options.write_deadline),
        closes_late: timeout == WriteTimeout::Close,
    })
}

/// The same for the monitor.
pub(super) fn settings(leafnodes: &LeafnodeOptions, known: &DerivedOptions) -> LeafnodeSettings {
    let tls = leafnodes.tls.as_ref();
    let tls_timeout = tls.map_or(TLS_TIMEOUT_DEFAULT, |tls| tls.timeout.as_secs_f64());
    let auth_timeout = tls.map_or(AUTH_TIMEOUT_DEFAULT, |_| tls_timeout + 1.0);
    LeafnodeSettings {
        host: leafnodes.host.clone(),
        port: leafnodes.port,
        auth_timeout: leafnodes.auth_timeout.map_or(auth_timeout, |it| it.as_secs_f64()),
        tls_timeout,
        tls_required: tls.is_some(),
        tls_verify: tls.is_some_and(|tls| tls.verify),
        tls_cert_not_after: known.tls.leafnodes.as_ref().and_then(|tls| tls.not_after),
    }
}
