//! Stream imports: which subscriptions get shadows in the exporting account.

use ringmesh_auth::account::Accounts;
use ringmesh_base::ids::{AccountId, SubscriptionId};
use ringmesh_conn::SessionTable;
use ringmesh_routing::router::{OriginClusters, Router};
use ringmesh_routing::sublist::{Importer, Owner};

/// On whose behalf the shadows of a subscription receive messages; `None` if a subscription of this
/// `owner` gets no shadows.
///
/// Other servers and shards create the shadows for their own subscribers. Among the subscribers
/// inside the server, only JetStream streams get shadows, because the server's APIs must not be
/// reachable from another account.
pub(super) fn importer(sessions: &SessionTable, owner: Owner) -> Option<Importer> {
    match owner {
        // The subscriptions of a closed connection outlive its session until their teardown.
        Owner::Client(slot) => sessions.get(slot).map(|_| Importer::Client(slot)),
        Owner::Leaf(slot) => {
            let cluster = sessions.get(slot)?.state.leaf()?.cluster;
            Some(Importer::Leaf(slot, OriginClusters::of_shadows(cluster)))
        }
        Owner::Internal(id) => id.is_stream().then_some(Importer::Stream(id)),
        Owner::Import(_)
        | Owner::Route(_)
        | Owner::RouteLeafs(..)
        | Owner::Gateway(_)
        | Owner::Shard(_)
        | Owner::ShardRoutes(_)
        | Owner::ShardRouteLeafs(..)
        | Owner::ShardLeafs(..)
        | Owner::ShardGateway(..) => None,
    }
}

/// The subscriptions whose shadows a reload has to rebuild.
pub(super) fn affected_by_reload(
    router: &Router,
    before: &Accounts,
    after: &Accounts,
) -> Vec<SubscriptionId> {
    // Account ids are stable, and a new account has no earlier subscriptions.
    let pairs = before.iter().zip(after.iter());
    let changed = pairs.filter(|((_, old), (_, new))| old.streams != new.streams);
    let changed: Vec<AccountId> = changed.map(|((id, _), _)| id).collect();
    if changed.is_empty() {
        return Vec::new();
    }
    // Leave out the subscriptions that are themselves shadows (`Owner::Import`). The rebuild
    // removes them, and may give their ids to other subscriptions.
    let originals = router.subscriptions.iter().filter(|(_, subscription)| {
        changed.binary_search(&subscription.account).is_ok()
            && !matches!(subscription.owner, Owner::Import(_))
    });
    originals.map(|(index, _)| SubscriptionId::at(index)).collect()
}
