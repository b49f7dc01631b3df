//! Gateway events for the control plane, including discovered URLs.
//!
//! The shards own the gateway connections, but the control plane decides which clusters to dial and
//! when to retry. These events tell it how each connection has fared, and which other clusters the
//! peers have announced.

use ringmesh_base::close::CloseReason;
use ringmesh_base::ids::ConnId;
use ringmesh_proto::gateway_handshake::GOSSIP;
use ringmesh_proto::route_info::RouteInfo;
use ringmesh_routing::mailbox::Inbound;

use crate::peer::KnownServers;

/// The maximum number of URLs accepted from one INFO. Any one of them suffices to reach the
/// cluster.
const URLS_MAX: usize = 64;

/// The maximum length of a cluster name or URL, in bytes. DNS allows a host name 255.
const TEXT_MAX: usize = 300;

/// A gateway event for the control plane.
#[derive(Debug)]
pub enum GatewayEvent {
    /// An outbound connection attempt failed.
    Failed {
        /// The name of the remote cluster.
        name: String,
        /// The cause.
        error: String,
    },
    /// An outbound gateway was registered.
    OutboundRegistered {
        /// The name of the remote cluster.
        name: String,
        /// The remote server has JetStream, and shares it with this server.
        is_member: bool,
    },
    /// The interest of an outbound gateway has shown who runs JetStream in its cluster.
    StreamHost {
        /// The name of the remote cluster.
        name: String,
        /// The product that stores its streams.
        host: super::StreamHost,
    },
    /// An outbound gateway closed.
    OutboundClosed {
        /// The name of the remote cluster.
        name: String,
        /// Why the gateway closed.
        reason: CloseReason,
    },
    /// The session of an outbound gateway has a fault.
    Failover {
        /// The name of the remote cluster.
        name: String,
        /// What has happened.
        event: crate::peer::FailoverEvent,
    },
    /// An inbound gateway was registered.
    InboundRegistered {
        /// The name of the remote cluster.
        name: String,
        /// The connection.
        conn: ConnId,
    },
    /// An inbound gateway closed.
    InboundClosed {
        /// The name of the remote cluster.
        name: String,
    },
    /// A peer advertised gateway URLs.
    Discovered(Inbound<GatewayUrls>),
}

/// The gateway URLs of a remote cluster, from an INFO.
#[derive(Debug)]
pub struct GatewayUrls {
    /// The name of the remote cluster.
    pub name: String,
    /// The addresses of its gateway listeners.
    pub urls: Vec<String>,
    /// The servers that listen there.
    pub servers: KnownServers,
    /// The list is complete: it comes from a member of that cluster, not from gossip.
    pub is_complete: bool,
}

impl GatewayUrls {
    /// The bytes that this event counts for in the control plane's queue.
    pub fn size(&self) -> usize {
        self.urls.iter().chain(self.servers.ids()).map(String::len).sum::<usize>() + TEXT_MAX
    }

    /// The usable URLs of an INFO, if it has any.
    pub(super) fn of(info: RouteInfo) -> Option<Self> {
        let RouteInfo {
            gateway: name,
            gateway_urls: mut urls,
            gateway_cmd,
            server_id,
            ringmesh_servers,
            ..
        } = info;
        let is_complete = gateway_cmd != GOSSIP;
        let servers = if is_complete {
            KnownServers::advertised(&server_id, ringmesh_servers)
        } else {
            KnownServers::Partial(ringmesh_servers.into())
        };
        urls.retain(|url| is_usable(url));
        urls.truncate(URLS_MAX);
        (is_usable(&name) && !urls.is_empty()).then_some(Self { name, urls, servers, is_complete })
    }
}

/// Whether a name or URL is safe to gossip.
fn is_usable(text: &str) -> bool {
    !text.is_empty() && text.len() <= TEXT_MAX && !text.contains([' ', '\t', '\r', '\n', '\0'])
}
