//! The shard's part in the exchange of account JWTs between resolvers.
//!
//! Every full resolver takes pack requests in one queue group of the system account. A connection
//! that subscribes in that group is a *resolver link*: it leads to at least one other resolver. The
//! shard reports these connections to the control plane, which synchronizes over each of them.
//!
//! Interest in any other account does not count, so a tenant's leaf node is never asked for JWTs.

use std::collections::BTreeSet;

use ringmesh_auth::permissions::Principal;
use ringmesh_base::ids::{AccountId, ConnId, ConnSlot};
use ringmesh_base::subject::{Name, Subject};
use ringmesh_base::system::{PACK_QUEUE, PACK_SUBJECT, ResolverLink};
use ringmesh_proto::encode::CRLF;
use ringmesh_ring::Token;
use ringmesh_routing::router::{Delivery, InterestKey, Message, Origin};

use crate::ShardEvent;
use crate::drivers::{Pipeline, Subscriptions};

/// The resolver links of one shard.
#[derive(Default)]
pub(crate) struct ResolverLinks(BTreeSet<ConnSlot>);

impl Subscriptions<'_> {
    /// Reports a resolver link if that is what a connection's interest shows, whose weight has
    /// changed from `before` to `after`.
    #[inline]
    pub(crate) fn detect_resolver(
        &mut self,
        slot: ConnSlot,
        key: InterestKey<'_>,
        before: u32,
        after: u32,
    ) {
        if key.account == AccountId::SYSTEM
            && before == 0
            && after > 0
            && key.subject.as_bytes() == PACK_SUBJECT.as_bytes()
            && key.queue.is_some_and(|queue| queue.as_bytes() == PACK_QUEUE.as_bytes())
        {
            self.peers.resolvers.0.insert(slot);
            self.report_resolver(slot, ResolverLink::Up);
        }
    }

    /// Reports that a connection closes, if it is a resolver link.
    pub(crate) fn forget_resolver(&mut self, slot: ConnSlot) {
        if self.peers.resolvers.0.remove(&slot) {
            self.report_resolver(slot, ResolverLink::Closed);
        }
    }

    fn report_resolver(&self, slot: ConnSlot, change: ResolverLink) {
        let conn = ConnId { shard: self.cx.mail.shard, token: self.conns.links.token(slot) };
        self.cx.emit(ShardEvent::ResolverLink(conn, change));
    }
}

impl Pipeline<'_> {
    /// Sends a pack request over one resolver link.
    pub(crate) fn request_pack(&mut self, link: Token, reply: &[u8], digest: &[u8]) {
        // The link may have closed since the control plane chose it.
        if !self.conns.links.is_live(link) {
            return;
        }
        let body = [digest, CRLF].concat();
        let message = request(PACK_SUBJECT.as_bytes(), reply, &body);
        let group = Name::from_static(PACK_QUEUE);
        let (router, links) = (&mut self.routing.router, &mut self.conns.links);
        let outcome = router.publish_to_member(links, ConnSlot::of(link), group, &message);
        self.conns.tracer(self.cx).forwarded(&mut self.routing.router.forwarded);
        for id in outcome.exhausted {
            self.subscriptions().end_exhausted(id);
        }
    }

    /// Asks all resolvers for the JWT of the account with the public key `account`.
    pub(crate) fn request_account(&mut self, account: &str, reply: &[u8]) -> Delivery {
        let subject = format!("$SYS.REQ.ACCOUNT.{account}.CLAIMS.LOOKUP");
        let message = request(subject.as_bytes(), reply, CRLF);
        self.conns.tracer(self.cx).own_message(&message);
        self.publish_internal(&message)
    }
}

fn request<'a>(subject: &'a [u8], reply: &'a [u8], body: &'a [u8]) -> Message<'a> {
    let (subject, reply) = Subject::with_reply(subject, Some(reply))
        .expect("the control plane composes these subjects of validated keys and of numbers");
    Message {
        account: AccountId::SYSTEM,
        subject,
        reply,
        header_len: None,
        body,
        block: None,
        origin: Origin::Internal,
        principal: Principal::Server,
        traced: None,
    }
}
