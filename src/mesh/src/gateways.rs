//! Gateway gossip. A server that discovers a remote cluster announces it to its own cluster, so
//! that every member connects to it.
//!
//! The mesh only relays these announcements; it does not dial gateways.

use std::collections::BTreeMap;

use ringmesh_base::ids::ConnId;
use ringmesh_proto::gateway_handshake::GOSSIP;
use ringmesh_proto::route_info::RouteInfo;

use super::event::Action;
use super::state::{Mesh, Step};
use super::urls::sanitize_urls;

/// The remote clusters, by name.
pub type RemoteGateways = BTreeMap<String, RemoteGateway>;

/// What a server gossips about a remote cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteGateway {
    /// The cluster's gateway addresses, as `host:port`.
    pub urls: Vec<String>,
    /// The ids of servers that listen there; empty unless the sender is in touch with the cluster.
    pub servers: Vec<String>,
}

impl Mesh {
    /// Replaces the known gateways and gossips the new or changed ones.
    pub(super) fn handle_gateways(&mut self, known: RemoteGateways, step: &mut Step<'_>) {
        let before = std::mem::replace(&mut self.gateways, known);
        let is_new =
            |(name, gateway): &(&String, &RemoteGateway)| before.get(*name) != Some(*gateway);
        for (name, gateway) in self.gateways.iter().filter(is_new) {
            for conn in self.remotes.values().filter_map(|remote| remote.first_pooled()) {
                self.gossip_gateway(conn, name, gateway, step);
            }
        }
    }

    /// Sends all known gateways to a peer.
    pub(super) fn gossip_gateways(&self, conn: ConnId, step: &mut Step<'_>) {
        for (name, gateway) in &self.gateways {
            self.gossip_gateway(conn, name, gateway, step);
        }
    }

    fn gossip_gateway(
        &self,
        conn: ConnId,
        name: &str,
        gateway: &RemoteGateway,
        step: &mut Step<'_>,
    ) {
        let info = RouteInfo {
            // A different id marks the INFO as not describing this server.
            server_id: format!("GW{}", self.options.server_id),
            gateway: name.to_owned(),
            gateway_urls: gateway.urls.clone(),
            ringmesh_servers: gateway.servers.clone(),
            gateway_cmd: GOSSIP,
            ..RouteInfo::default()
        };
        let mut bytes = Vec::new();
        info.encode(&mut bytes);
        step.out.push(Action::Send { conn, bytes });
    }
}

/// Handles gateway gossip from a peer.
pub(super) fn handle_gateway_gossip(info: &RouteInfo, step: &mut Step<'_>) {
    let urls = sanitize_urls(&info.gateway_urls);
    if info.gateway_cmd == GOSSIP && !urls.is_empty() {
        let gateway = RemoteGateway { urls, servers: info.ringmesh_servers.clone() };
        step.out.push(Action::Gateway { name: info.gateway.clone(), gateway });
    }
}
