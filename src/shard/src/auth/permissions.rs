//! Publish and subscribe permissions.
//!
//! A connection whose user has permissions gets a guard. The guard is kept in the link, because the
//! guard also filters deliveries.
//!
//! A client that repeats a control line such as `PUB ticks 64` takes a *fast path*, which caches
//! that line and skips authorization. So a line is cached only if its verdict lasts, and the cache
//! is cleared when the permissions change.

use std::sync::Arc;

use ringmesh_auth::permissions::{Guard, Permissions, Publishing, Rule};
use ringmesh_base::ids::{AccountId, ConnSlot};
use ringmesh_base::memory::Bound;
use ringmesh_base::subject::Name;
use ringmesh_proto::encode::Violation;
use ringmesh_routing::sublist::Subscription;

use crate::drivers::{Authorizer, LoginDriver, Reloader};

impl Authorizer<'_> {
    /// Whether a client with permissions may subscribe.
    pub(crate) fn may_subscribe(
        &mut self,
        slot: ConnSlot,
        filter: &[u8],
        queue: Option<&[u8]>,
    ) -> bool {
        let guard = self.conns.links.known_mut(slot).and_then(|link| link.guard.as_mut());
        let Some(guard) = guard else { return true };
        if guard.subscribe(filter, queue) {
            return true;
        }
        // Before 2.15.4, nats-server took the filter literally, so that `a.*` allowed `a.>`. Tell
        // an operator who has relied on that why the subscription fails.
        if guard.permissions().may_receive(filter, queue) {
            self.recorder().log_rule(slot, filter, Rule::WideSubscription);
        }
        false
    }

    /// Whether a client may publish to a subject until its permissions change, and not only as far
    /// as `allow_responses` lets it.
    pub(crate) fn may_keep_publishing(&self, slot: ConnSlot, subject: &[u8]) -> bool {
        let permissions = self.conns.sessions.get(slot).and_then(|it| it.permissions.as_ref());
        permissions.is_none_or(|permissions| {
            permissions.rules().responses.is_none() || permissions.may_publish(subject)
        })
    }

    /// Whether a client may publish this message to a subject.
    pub(crate) fn may_publish(
        &mut self,
        slot: ConnSlot,
        account: AccountId,
        subject: &[u8],
    ) -> bool {
        let verdict =
            self.routing.router.may_publish(&mut self.conns.links, slot, account, subject);
        // An eviction is reported only now, because it does no harm to a subscriber that never
        // responds.
        if verdict == Publishing::Denied
            && let Some(guard) = self.conns.links.at_mut(slot).and_then(|link| link.guard.as_mut())
            && guard.take_eviction()
        {
            self.telemetry.note_overflow(self.cx, Bound::ResponsePermissions, account);
        }
        verdict != Publishing::Denied
    }
}

impl LoginDriver<'_> {
    /// Replaces the permissions of a connection.
    pub(crate) fn set_permissions(
        &mut self,
        slot: ConnSlot,
        account: AccountId,
        permissions: Option<Arc<Permissions>>,
    ) {
        let is_same_account = self.conns.sessions.get(slot).is_some_and(|it| it.account == account);
        if let Some(client) = self.conns.sessions.known_mut(slot) {
            client.permissions.clone_from(&permissions);
            // The cached control line was authorized under the old permissions.
            client.publisher.invalidate_publish_cache();
        }
        self.routing.router.departures.forget_client(slot);
        let guard = |permissions| {
            let options = &self.cx.options;
            let memory =
                || self.cx.shared.pools.join(account, Bound::ResponsePermissions, options.memory);
            Box::new(Guard::new(permissions, options.enforcement, memory))
        };
        if let Some(link) = self.conns.links.known_mut(slot) {
            let earlier = std::mem::replace(&mut link.guard, permissions.map(guard));
            if let (Some(guard), Some(earlier)) = (&mut link.guard, earlier)
                && is_same_account
            {
                guard.succeed(*earlier);
            }
        }
    }
}

impl Reloader<'_> {
    /// Removes the subscriptions that new permissions deny, and notifies the client.
    pub(crate) fn recheck_subscriptions(&mut self, slot: ConnSlot) {
        let Some(client) = self.conns.sessions.known(slot) else { return };
        let account = client.account;
        for id in client.sids.ids() {
            let Some(subscription) = self.routing.router.subscriptions.get(id.index()) else {
                continue;
            };
            let Subscription { subject, queue, sid, .. } = subscription;
            let subject = subject.clone();
            let queue = queue.clone();
            let sid = sid.clone();
            let subject = subject.as_bytes();
            let queue = queue.as_deref().map(Name::as_bytes);
            if self.authorizer().may_subscribe(slot, subject, queue) {
                self.subscriptions().announce_limit(id);
            } else {
                self.subscriptions().end_subscription(slot, id);
                self.responder().deny(slot, Violation::Removed { subject, queue, sid: &sid }, &sid);
            }
        }
        // Cached recipient lists reflect the old permissions.
        self.routing.router.invalidate(account);
    }
}
