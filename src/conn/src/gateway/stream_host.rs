//! Decides whether JetStream's subjects cross the gateways to nats-servers.
//!
//! Ringmesh and nats-server cannot form one JetStream. If both have JetStream, a request to delete
//! a stream must stay on its side, or both would execute it. But if only one product has JetStream,
//! the clients of the other clusters depend on reaching it.
//!
//! A nats-server's gateway INFO does not say whether its cluster has JetStream. Its interest does:
//! every server with JetStream subscribes to the Raft group of the metadata. So each outbound
//! gateway reports a [`StreamHost`] once it has seen that subscription, or all of the system
//! account's interest without it. Until then nothing crosses to or from that cluster.

use std::collections::BTreeSet;

use ringmesh_base::ids::AccountId;
use ringmesh_proto::route::Interest;

/// Whether `interest` comes from nats-server's metadata group. `account` is the id of its account.
///
/// Only a system account counts, under our name for it or the default name. Any tenant can
/// subscribe to the same subject, and would otherwise cut all accounts off from their streams.
pub(super) fn is_metadata_group(interest: &Interest<'_>, account: Option<AccountId>) -> bool {
    interest.subject == b"$NRG.AE._meta_"
        && (account == Some(AccountId::SYSTEM) || matches!(interest.account, Some(b"$SYS")))
}

/// Which product runs JetStream in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamHost {
    /// The cluster has no JetStream.
    Nobody,
    /// Ringmesh servers.
    Ringmesh,
    /// At least one nats-server.
    NatsServer,
}

/// The clusters with whose nats-servers a server exchanges JetStream's subjects. `remotes` has the
/// names and hosts of the clusters that have been reported.
pub fn open_clusters(has_jetstream: bool, remotes: &[(&str, StreamHost)]) -> BTreeSet<String> {
    let exists = |wanted| remotes.iter().any(|(_, host)| *host == wanted);
    // With two JetStreams, even a cluster without any stays closed, because its nats-servers would
    // send each request to both.
    if exists(StreamHost::NatsServer) && (has_jetstream || exists(StreamHost::Ringmesh)) {
        return BTreeSet::new();
    }
    remotes.iter().map(|(name, _)| (*name).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::StreamHost::{NatsServer, Nobody, Ringmesh};
    use super::*;

    #[test]
    fn gateways_are_open_unless_both_products_have_jetstream() {
        for (has_jetstream, [east, west], count) in [
            (true, [Nobody, Ringmesh], 2),
            (false, [Nobody, NatsServer], 2),
            (true, [Nobody, NatsServer], 0),
            (false, [Ringmesh, NatsServer], 0),
        ] {
            let open = open_clusters(has_jetstream, &[("east", east), ("west", west)]);
            assert_eq!(open.len(), count, "{has_jetstream} {east:?} {west:?}");
        }
    }
}
