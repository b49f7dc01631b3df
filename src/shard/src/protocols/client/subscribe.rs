//! SUB and UNSUB, with their permission and limit checks.

use ringmesh_auth::permissions::Rule;
use ringmesh_auth::permissions::namespace::Namespace;
use ringmesh_base::close::ErrorText;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::subject::{self, Filter, Name};
use ringmesh_proto::encode::Violation;
use ringmesh_routing::router::{InterestKey, fence, is_trail};

use crate::drivers::ClientDriver;

/// Whether only servers may join a queue group. That includes the fence groups, and names that
/// other servers would take for the trail of a message.
fn is_reserved_group(name: &[u8]) -> bool {
    [subject::RESERVED_QUEUE, subject::API_QUEUE].iter().any(|group| name == group.as_bytes())
        || fence::is_group(name)
        || is_trail(name)
}

impl ClientDriver<'_> {
    pub(super) fn on_subscribe(
        &mut self,
        slot: ConnSlot,
        subject: &[u8],
        queue: Option<&[u8]>,
        sid: &[u8],
    ) {
        let now = self.cx.now;
        let Some(client) = self.conns.sessions.known_mut(slot) else { return };
        client.publisher.active_at = now;
        let account = client.account;
        let is_restricted = client.permissions.is_some();
        // The servers' own queue groups and their Raft traffic are closed to every client, even to
        // a client without any restrictions.
        let is_reserved = queue.is_some_and(is_reserved_group)
            || Namespace::of(account, subject) == Namespace::Replication;
        // nats-server reserves `_sys_` too, so that refusal needs no explanation.
        if is_reserved && queue != Some(subject::RESERVED_QUEUE.as_bytes()) {
            self.recorder().log_rule(slot, subject, Rule::ServerOnly);
        }
        if is_reserved || (is_restricted && !self.authorizer().may_subscribe(slot, subject, queue))
        {
            return self.responder().deny(slot, Violation::Subscription { subject, queue }, sid);
        }
        let limits = &self.cx.options.limits;
        if limits.max_sub_tokens > 0 && subject::token_count(subject) > limits.max_sub_tokens {
            return self.responder().deny(slot, Violation::TooManyTokens(subject), sid);
        }
        if self
            .conns
            .sessions
            .known(slot)
            .is_some_and(|client| self.conns.is_at_subscription_limit(self.cx, client))
        {
            self.recorder().log_subscription_limit(slot);
            return self.responder().refuse(slot, ErrorText::MaxSubscriptionsExceeded);
        }
        // A SUB with a sid that is already in use changes nothing, and is not an error.
        if self.subscriptions().find_subscription(slot, sid).is_none() {
            let queue = queue.map(Name::parse).transpose();
            let (Ok(subject), Ok(queue)) = (Filter::parse(subject), queue) else {
                return self.responder().refuse(slot, ErrorText::InvalidSubject);
            };
            let key = InterestKey { account, subject, queue };
            self.subscriptions().subscribe_client(slot, key, sid);
            // A client, such as an account server, can act as a resolver too.
            self.subscriptions().detect_resolver(slot, key, 0, 1);
        }
        self.responder().acknowledge(slot);
    }

    /// Handles UNSUB. The subscription ends once it has had `max` messages in total, which is at
    /// once if `max` is 0.
    pub(super) fn on_unsubscribe(&mut self, slot: ConnSlot, sid: &[u8], max: u64) {
        let now = self.cx.now;
        let Some(client) = self.conns.sessions.known_mut(slot) else { return };
        client.publisher.active_at = now;
        if let Some(id) = self.subscriptions().find_subscription(slot, sid) {
            self.subscriptions().unsubscribe_client(slot, id, max);
        }
        self.responder().acknowledge(slot);
    }
}
