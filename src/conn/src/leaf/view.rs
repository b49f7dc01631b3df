//! What the leaf node state machines know of their server.
//!
//! The state machines get no access to the shard. For each input, the shard builds a `View`: the
//! few options and facts that a handshake needs, for one connection and its account. Tests can
//! build a `View` without a server.

use std::sync::Mutex;

use ringmesh_base::ids::{AccountId, ConnId};
use ringmesh_base::jetstream::ExtensionStatus;
use ringmesh_base::subject::{Name, SharedName};
use ringmesh_proto::leaf_handshake::{LeafInfo, Version};
use ringmesh_ring::Time;
use ringmesh_transport::Compression;

use super::registry::Registry;
use crate::EngineOptions;

/// The server as one connection sees it while it handles one input.
pub struct View<'a> {
    pub(super) now: Time,
    pub(super) conn: ConnId,
    pub(super) server_id: &'a str,
    pub(super) server_name: &'a str,
    /// Empty for a standalone server.
    pub(super) cluster_name: &'a str,
    /// Whether messages may have headers.
    pub(super) headers: bool,
    pub(super) jetstream: JetStreamMode,
    /// The JetStream domain; empty for none.
    pub(super) domain: &'a str,
    /// This server's JetStream cluster and its role there, for a leaf node that asks to join its
    /// hub's JetStream.
    pub(super) extension_status: ExtensionStatus,
    /// `None` if this server accepts no leaf nodes.
    pub(super) listener: Option<Listener<'a>>,
    /// The connection's account, which is meaningless until an inbound peer has authenticated.
    pub(super) account: LocalAccount<'a>,
    pub(super) registry: &'a Mutex<Registry>,
}

/// How this server runs JetStream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JetStreamMode {
    Disabled,
    Standalone,
    Replicated,
}

/// The [`LeafnodeRules`](super::LeafnodeRules) that the handshake applies.
#[derive(Clone, Copy)]
pub(super) struct Listener<'a> {
    /// The interest of one leaf node is not passed on to other leaf nodes.
    pub(super) are_isolated: bool,
    pub(super) compression: &'a Compression,
    pub(super) min_version: Option<Version>,
    pub(super) info: &'a LeafInfo,
}

/// The account to which a connection is bound on this server.
pub(super) struct LocalAccount<'a> {
    pub(super) id: AccountId,
    pub(super) name: &'a str,
    /// The account's limit of leaf nodes, minus those connected to other servers; `None` if there
    /// is no limit.
    pub(super) leafs_max: Option<u32>,
    /// JetStream subjects without a domain prefix cross leaf node connections.
    pub(super) shares_jetstream_api: bool,
    /// This server would store the account's MQTT sessions.
    pub(super) has_local_mqtt_store: bool,
    /// This server answers the account's requests to `$JS.<domain>.API`.
    pub(super) serves_domain: bool,
}

impl<'a> View<'a> {
    /// The view of the connection `conn`, which is bound to the account `id`.
    pub fn new(
        options: &'a EngineOptions,
        registry: &'a Mutex<Registry>,
        extension_status: ExtensionStatus,
        conn: ConnId,
        id: AccountId,
        now: Time,
    ) -> Self {
        let account = options.accounts.get(id);
        let domain = options.own_domain();
        let remote_leafs = account.connections.remote_leafs();
        Self {
            now,
            conn,
            server_id: &options.server_id,
            server_name: &options.server_name,
            cluster_name: &options.cluster_name,
            headers: options.headers,
            jetstream: match &options.jetstream {
                None => JetStreamMode::Disabled,
                Some(jetstream) if jetstream.is_replicated => JetStreamMode::Replicated,
                Some(_) => JetStreamMode::Standalone,
            },
            domain,
            extension_status,
            listener: options.leafnodes.as_ref().map(|rules| Listener {
                are_isolated: rules.are_isolated,
                compression: &rules.compression,
                min_version: rules.min_version,
                info: &rules.info,
            }),
            account: LocalAccount {
                id,
                name: options.accounts.name(id),
                leafs_max: account.leafs_max.map(|max| max.saturating_sub(remote_leafs)),
                shares_jetstream_api: account.shares_jetstream_api(),
                has_local_mqtt_store: options.has_local_mqtt_store(id),
                serves_domain: !domain.is_empty() && !account.delegates_domain(domain),
            },
            registry,
        }
    }

    /// The origin cluster of the leaf node on the connection `cid`, normally the `name` that its
    /// CONNECT gives. The leaf node's messages and interest are never sent back to that cluster.
    ///
    /// A leaf node without a valid name is an origin of its own. If all such leaf nodes shared an
    /// origin, they would count as members of one cluster, between which a hub forwards nothing.
    pub(super) fn origin(&self, name: &str, cid: u64) -> SharedName {
        if let Ok(name) = Name::parse(name.as_bytes()) {
            return name.into();
        }
        let unique = format!("{}:{cid}", self.server_id);
        Name::parse(unique.as_bytes()).expect("a server id is one short word").into()
    }

    /// Whether the connection is bound to the system account.
    pub(super) fn is_system(&self) -> bool {
        self.account.id == AccountId::SYSTEM
    }
}
