//! Whether the cluster's streams are on nats-server members, which Ringmesh cannot replicate with.
//!
//! A server that has met such a member must not found a JetStream cluster of its own as soon as the
//! member is gone, because the member may only be restarting. The server waits until a new Ringmesh
//! server has joined in the member's place, as at the end of a rollout that replaces all members.

use std::collections::BTreeSet;

use ringmesh_base::jetstream::Peers;

/// What a server knows of the nats-server members that have JetStream in its domain.
#[derive(Debug, Default)]
pub(super) enum NatsServers {
    /// There has been none, or they have been replaced.
    #[default]
    None,
    /// Such a member is connected, or may return.
    Seen {
        /// The member that was connected last.
        name: String,
        is_connected: bool,
        /// The Ringmesh members at the time when that member was last connected.
        members: BTreeSet<String>,
    },
}

impl NatsServers {
    /// Applies the current list of connected cluster members. `has_formed` says whether Ringmesh's
    /// own cluster has formed.
    pub(super) fn update(&mut self, peers: &Peers, has_formed: bool) {
        if let Some(name) = peers.nats_servers.first() {
            let members = &peers.members - &peers.nats_servers;
            *self = Self::Seen { name: name.clone(), is_connected: true, members };
        } else if let Self::Seen { is_connected, members, .. } = self {
            *is_connected = false;
            // The nats-servers are gone for good if a new Ringmesh server has arrived, or if the
            // Ringmesh cluster has formed, which shows that they are not among its routes.
            if has_formed || !peers.members.is_subset(members) {
                *self = Self::None;
            }
        }
    }

    pub(super) const fn are_seen(&self) -> bool {
        matches!(self, Self::Seen { .. })
    }

    pub(super) const fn are_connected(&self) -> bool {
        matches!(self, Self::Seen { is_connected: true, .. })
    }

    /// Why JetStream is off on a server without streams, and the operator's choices.
    pub(super) fn off_reason(&self) -> Option<String> {
        let Self::Seen { name, is_connected, .. } = self else { return None };
        Some(if *is_connected {
            format!(
                "JetStream is off here: the nats-server \"{name}\" stores the streams of the \
                 cluster, and this server holds no replica. Replace no further members, and \
                 migrate the streams instead. To serve only clients here, set \
                 jetstream.defer_to_nats_server; to store other streams, set a different domain"
            )
        } else {
            format!(
                "JetStream is off here: the nats-server \"{name}\" has stored the streams of the \
                 cluster, and may return. If it will not, restart the Ringmesh servers"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nats_servers_count_until_a_new_member_replaces_the_last_one() {
        let mut known = NatsServers::default();
        let mut update = |members: &[&str], nats_servers: &[&str]| {
            let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
            let peers = Peers {
                members: names(members),
                nats_servers: names(nats_servers),
                ..Peers::default()
            };
            known.update(&peers, false);
            known.are_seen()
        };
        assert!(update(&[], &["b", "c"]));
        assert!(update(&["b"], &["c"]));
        assert!(update(&["b"], &[]));
        assert!(update(&[], &[]));
        assert!(update(&["b"], &[]), "a member that returns replaces nobody");
        assert!(!update(&["b", "c"], &[]));
    }
}
