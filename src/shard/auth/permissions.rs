//! Permissions of users, checked when their clients publish and subscribe.

use std::sync::Arc;

use crate::auth::permissions::{Guard, Permissions, Publishing};
use crate::base::ids::{AccountId, ConnSlot};
use crate::base::subject::Name;
use crate::proto::encode::Violation;
use crate::routing::sublist::Subscription;
use crate::shard::Engine;

impl Engine {
    /// The client is another user now, or its user has other permissions.
    pub(crate) fn set_permissions(
        &mut self,
        slot: ConnSlot,
        permissions: Option<Arc<Permissions>>,
    ) {
        if let Some(client) = self.sessions.get_mut(slot) {
            client.permissions.clone_from(&permissions);
            // Its last message was permitted by the old ones.
            client.publisher.invalidate_publish_cache();
        }
        let seed = self.seed;
        if let Some(link) = self.links.at_mut(slot) {
            link.guard = permissions.map(|permissions| Box::new(Guard::new(permissions, seed)));
        }
    }

    /// Whether a client with permissions may subscribe.
    pub(crate) fn may_subscribe(
        &mut self,
        slot: ConnSlot,
        filter: &[u8],
        queue: Option<&[u8]>,
    ) -> bool {
        let guard = self.links.at_mut(slot).and_then(|link| link.guard.as_mut());
        guard.is_none_or(|guard| guard.subscribe(filter, queue))
    }

    /// Whether a client with permissions may publish in its account. Only what it may publish always is
    /// remembered as its last line.
    pub(crate) fn may_publish(
        &mut self,
        slot: ConnSlot,
        account: AccountId,
        subject: &[u8],
    ) -> bool {
        let verdict = self.router.may_publish(&mut self.links, slot, account, subject);
        if verdict != Publishing::Allowed
            && let Some(publisher) = self.sessions.publisher_mut(slot)
        {
            publisher.invalidate_publish_cache();
        }
        verdict != Publishing::Denied
    }

    /// Ends the subscriptions that a client's new permissions do not allow, and tells it.
    pub(crate) fn recheck_subscriptions(&mut self, slot: ConnSlot) {
        let Some(client) = self.sessions.get(slot) else { return };
        let account = client.account;
        for id in client.sids.ids() {
            let Some(subscription) = self.router.subscriptions.get(id.index()) else { continue };
            let Subscription { subject, queue, sid, .. } = subscription;
            let (subject, queue, sid) = (subject.clone(), queue.clone(), sid.clone());
            let (subject, queue) = (subject.as_bytes(), queue.as_deref().map(Name::as_bytes));
            if !self.may_subscribe(slot, subject, queue) {
                self.end_subscription(slot, id);
                self.deny(slot, Violation::Removed { subject, queue, sid: &sid }, &sid);
            }
        }
        // Kept lines of publishers lead to those that might get their messages before.
        self.router.invalidate(account);
    }
}
