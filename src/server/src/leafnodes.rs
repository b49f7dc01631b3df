//! Turns the `leafnodes` block of the configuration into the rules by which shards accept leaf
//! nodes: the credentials, the certificates, and the INFO that a leaf node is greeted with.

use std::sync::Arc;

use ringmesh_auth::ConnectionTypes;
use ringmesh_config::{LeafWriteOptions, Options};
use ringmesh_conn::WriteLimit;
use ringmesh_conn::leaf::LeafnodeRules;
use ringmesh_proto::info::ServerInfo;
use ringmesh_proto::leaf_handshake::LeafInfo;

use super::authenticators::authenticator;
use super::cluster::client_urls;
use super::derived::{DerivedOptions, advertised};

/// The rules for incoming leaf node connections; `None` if the server accepts none. `info` is the
/// INFO for clients, from which the server's identity is copied.
pub(super) fn rules(
    options: &Options,
    info: &ServerInfo,
    derived: &DerivedOptions,
) -> Option<Arc<LeafnodeRules>> {
    let leafnodes = options.leafnodes.as_ref()?;
    let tls = derived.tls.leafnodes.clone();
    let auth = Arc::new(authenticator(options, &derived.accounts, ConnectionTypes::LEAFNODE));
    // `authorization.account` applies only when no authentication is required.
    let account = match &leafnodes.account {
        Some(name) if !auth.required() => derived.accounts.find(name.as_bytes()),
        _ => None,
    };
    let advertise = leafnodes.advertise.as_ref();
    let (host, port) = advertised(advertise, &leafnodes.host, leafnodes.port);
    // Advertise the URLs of the whole cluster, or this server's own if there are none.
    let of_cluster = &derived.cluster.urls.leafnodes;
    let urls =
        if of_cluster.is_empty() { client_urls(options).leafnodes } else { of_cluster.clone() };
    // WebSocket URLs are advertised as they are to clients: only in a cluster, and not with
    // `cluster.no_advertise`. Behind an ingress, leaf nodes would otherwise dial a pod's address.
    let ws_urls = derived.cluster.urls.websocket.clone();
    // The ids say who listens at the URLs. Without URLs, the ids would only cause a new INFO to
    // every leaf node whenever a server joins or leaves.
    let has_urls = !urls.is_empty() || !ws_urls.is_empty();
    let servers = if has_urls { derived.cluster.server_ids(&info.server_id) } else { Vec::new() };
    let info = LeafInfo {
        server_id: info.server_id.clone(),
        server_name: info.server_name.clone(),
        git_commit: info.git_commit.clone(),
        host,
        port,
        headers: info.headers,
        // Always set, because a leaf node must send CONNECT even without credentials.
        auth_required: true,
        tls_required: tls.is_some(),
        tls_verify: leafnodes.tls.as_ref().is_some_and(|tls| tls.verify.is_required()),
        max_payload: info.max_payload,
        jetstream: info.jetstream,
        cluster: derived.cluster.name.clone(),
        domain: info.domain.clone(),
        leafnode_urls: urls,
        ws_connect_urls: ws_urls,
        ringmesh_servers: servers,
        ..LeafInfo::own()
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

/// The write limits of leaf connections, if they differ from those of clients.
pub(super) fn write_limit(options: &Options) -> Option<WriteLimit> {
    let own = options.leaf_write_limit;
    let timeout = own.timeout.unwrap_or(options.write_timeout);
    (own != LeafWriteOptions::default()).then(|| WriteLimit {
        deadline: own.deadline.unwrap_or(options.write_deadline),
        policy: super::derived::write_policy(timeout),
    })
}
