//! Caching of permission checks.
//!
//! A check costs about as much as delivering a small message. Each account's sublist has a bounded
//! cache of matches by subject, and that cache therefore also records who may publish to a subject
//! and which subscribers may receive it. Denials are not cached.
//!
//! A link without a guard may do anything.
//!
//! Invariant: a change of permissions calls [`Router::invalidate`] before the next message.

use ringmesh_auth::permissions::Publishing;
use ringmesh_base::ids::{AccountId, ConnSlot};

use super::{Message, Router};
use crate::outbound::LinkTable;
use crate::sublist::Owner;

impl Router {
    /// Whether a client may publish to a subject of its account.
    pub fn may_publish(
        &mut self,
        links: &mut LinkTable,
        slot: ConnSlot,
        account: AccountId,
        subject: &[u8],
    ) -> Publishing {
        let guard = links.at_mut(slot).and_then(|link| link.guard.as_mut());
        let Some(guard) = guard else { return Publishing::Allowed };
        let user = guard.permissions().id();
        let known = self.sublists[account].publishers(subject);
        if known.as_ref().is_some_and(|known| known.contains(user)) {
            return Publishing::Allowed;
        }
        // `Publishing::Response` permits only this one response, so only `Allowed` is cached.
        let verdict = guard.publish(subject, self.now);
        if let Some(known) = known
            && verdict == Publishing::Allowed
        {
            known.add(user);
        }
        verdict
    }

    /// Caches which subscribers may receive the subject of the message that was just delivered.
    pub(super) fn cache_permitted(&mut self, links: &LinkTable, message: &Message<'_>) {
        let Self { sublists, subscriptions, .. } = self;
        sublists[message.account].cache_permissions(|member, queue| {
            let owner = subscriptions.get(member.id.index()).map(|subscription| subscription.owner);
            // Only the subscriptions of clients are checked here. All others count as permitted.
            let Some(Owner::Client(slot)) = owner else { return true };
            let guard = links.at(slot).and_then(|link| link.guard.as_ref());
            guard.is_none_or(|guard| !guard.withholds(message.subject, queue))
        });
    }
}
