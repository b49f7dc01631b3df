//! Stream imports: which subscriptions get shadows in the exporting account, and what an imported
//! message may do to the stream that stores it.

use auth::account::Accounts;
use auth::permissions::namespace;
use base::ids::{AccountId, SubscriptionId};
use base::subject;
use conn::SessionTable;
use proto::headers;
use routing::router::{ImportingStream, Message, OriginClusters, Router};
use routing::sublist::{Importer, Owner};

use crate::pipeline::stream_access::StreamAccess;

/// The importer behind a subscription; `None` if its kind does not import. Other servers and
/// shards have their own shadows, and APIs must not be reachable from another account.
pub(super) fn importer(sessions: &SessionTable, owner: Owner) -> Option<Importer> {
    match owner {
        Owner::Client(slot) => sessions.get(slot).map(|_| Importer::Client(slot)),
        Owner::Leaf(slot) => {
            let cluster = sessions.get(slot)?.state.leaf()?.cluster;
            Some(Importer::Leaf(slot, OriginClusters::of_shadows(cluster)))
        }
        Owner::Internal(id) => jetstream::is_stream_id(id).then_some(Importer::Stream(id)),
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
    // Shadows are left out, because their ids are reused while they are rebuilt.
    let originals = router.subscriptions.iter().filter(|(_, subscription)| {
        changed.binary_search(&subscription.account).is_ok()
            && !matches!(subscription.owner, Owner::Import(_))
    });
    originals.map(|(index, _)| SubscriptionId::at(index)).collect()
}

/// The header length and body without a roll-up that is not limited to the message's subject, if it
/// has one. That would purge the importer's own messages, and those of other exporters.
pub(super) fn without_stream_rollup(message: &Message<'_>) -> Option<(u32, Vec<u8>)> {
    const ROLLUP: &str = "Nats-Rollup";
    let header_len = message.header_len?;
    headers::pairs(message.headers())
        .any(|(name, value)| name == ROLLUP.as_bytes() && !value.eq_ignore_ascii_case(b"sub"))
        .then(|| headers::without(message.body, header_len, ROLLUP))
}

/// Whether the headers of an imported message make the stream access only imported subjects.
pub(super) fn stays_within_import(stream: &ImportingStream, block: &[u8]) -> bool {
    let is_imported = |filter: &[u8]| subject::covers(stream.import.local().as_bytes(), filter);
    !headers::has_directives(block)
        || StreamAccess::authorize(&namespace::normalize(&stream.subject), block, |access| {
            match access {
                StreamAccess::Write(filter) => is_imported(&filter),
                StreamAccess::Read(source) => is_imported(source),
            }
        })
}
