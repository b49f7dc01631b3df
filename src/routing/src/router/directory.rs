//! A directory of the routes and outbound gateways on all shards of this server.
//!
//! A shard normally finds other servers only through their interest. Gateways need two more
//! lookups. A response with the prefix `_GR_.<cluster>.<server>.` must go to the cluster and server
//! that the prefix names, whatever their interest. And a queue group without a member in this
//! cluster prefers the nearest other cluster. The connection in question may be on any shard, so
//! each shard keeps a copy of this directory, which the other shards update through the mailboxes.
//!
//! The directory is empty on a server without gateways.

use std::time::Duration;

use ringmesh_base::ids::{ConnSlot, ShardId};

use crate::sublist::Owner;

/// A connection to another server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Peer {
    /// A registered route.
    Route {
        /// The hash of the server's id in reply prefixes.
        hash: Box<str>,
        /// The server's name.
        name: Box<str>,
    },
    /// A registered outbound gateway.
    Gateway {
        /// The hash of the cluster's name in reply prefixes.
        hash: Box<str>,
        /// The round-trip time; [`Duration::MAX`] until it is measured.
        rtt: Duration,
    },
}

/// A shard's replica of the directory.
#[derive(Default)]
pub struct Directory {
    routes: Vec<RouteEntry>,
    /// The outbound gateways, in ascending order of round-trip time.
    gateways: Vec<GatewayEntry>,
}

struct RouteEntry {
    shard: ShardId,
    slot: ConnSlot,
    hash: Box<str>,
    name: Box<str>,
}

struct GatewayEntry {
    /// Identifies the gateway, in the same way as in this shard's sublist.
    owner: Owner,
    hash: Box<str>,
    rtt: Duration,
}

impl Directory {
    /// Sets or removes the entry of a connection of `shard`, in the replica of shard `here`.
    /// Returns whether the connection had or has an entry.
    pub fn set(
        &mut self,
        here: ShardId,
        (shard, slot): (ShardId, ConnSlot),
        peer: Option<Peer>,
    ) -> bool {
        let owner =
            if shard == here { Owner::Gateway(slot) } else { Owner::ShardGateway(shard, slot) };
        let before = self.routes.len() + self.gateways.len();
        self.routes.retain(|route| (route.shard, route.slot) != (shard, slot));
        self.gateways.retain(|gateway| gateway.owner != owner);
        match peer {
            Some(Peer::Route { hash, name }) => {
                self.routes.push(RouteEntry { shard, slot, hash, name });
            }
            Some(Peer::Gateway { hash, rtt }) => {
                let index = self.gateways.partition_point(|gateway| gateway.rtt <= rtt);
                self.gateways.insert(index, GatewayEntry { owner, hash, rtt });
            }
            None => return self.routes.len() + self.gateways.len() < before,
        }
        true
    }

    /// The routes to the server with this id hash.
    pub fn routes_to(&self, hash: &[u8]) -> impl Iterator<Item = (ShardId, ConnSlot)> {
        let routes = self.routes.iter().filter(move |route| route.hash.as_bytes() == hash);
        routes.map(|route| (route.shard, route.slot))
    }

    /// Whether another member of this cluster has this name.
    #[must_use]
    pub fn has_member(&self, name: &str) -> bool {
        self.routes.iter().any(|route| *route.name == *name)
    }

    /// The outbound gateways, the nearest first.
    pub(super) fn gateways(&self) -> impl Iterator<Item = Owner> {
        self.gateways.iter().map(|gateway| gateway.owner)
    }

    /// The outbound gateway to the cluster with this name hash.
    pub(super) fn gateway_to(&self, hash: &[u8]) -> Option<Owner> {
        self.gateways
            .iter()
            .find(|gateway| gateway.hash.as_bytes() == hash)
            .map(|gateway| gateway.owner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateways_of_all_shards_are_ordered_by_their_latest_rtt() {
        let here = ShardId(0);
        let there = ShardId(1);
        let slot = ConnSlot::at(7);
        let local = Owner::Gateway(slot);
        let remote = Owner::ShardGateway(there, slot);
        let gateway = |hash: &str, millis| {
            Some(Peer::Gateway { hash: hash.into(), rtt: Duration::from_millis(millis) })
        };
        let mut directory = Directory::default();
        directory.set(here, (here, slot), gateway("A", 20));
        directory.set(here, (there, slot), gateway("B", 10));
        assert_eq!(directory.gateways().collect::<Vec<_>>(), [remote, local]);
        directory.set(here, (there, slot), gateway("B", 30));
        assert_eq!(directory.gateways().collect::<Vec<_>>(), [local, remote]);
        assert!(directory.set(here, (here, slot), None));
        assert!(!directory.set(here, (here, slot), None));
        assert_eq!((directory.gateway_to(b"A"), directory.gateway_to(b"B")), (None, Some(remote)));
    }
}
