//! Messages from routes.
//!
//! The publisher's server has already authorized the message, and has chosen the queue groups that
//! this server must serve. `on_message` turns the fields of the `RMSG` or `LMSG` line into a
//! `Message`, whose `Origin` names those groups and keeps the message from being forwarded to
//! another route.

use ringmesh_auth::permissions::Rule;
use ringmesh_auth::permissions::namespace::Namespace;
use ringmesh_base::api;
use ringmesh_base::ids::ConnSlot;
use ringmesh_base::subject::{self, Name};
use ringmesh_conn::Policy;
use ringmesh_conn::peer::Frame;
use ringmesh_conn::route::RoutePhase;
use ringmesh_proto::route::Routed;
use ringmesh_routing::router::Origin;
use ringmesh_routing::router::fence::Fencing;

use super::interest::account_of;
use crate::drivers::RouteDriver;

impl RouteDriver<'_> {
    /// Passes a complete route message to the publish pipeline.
    pub(crate) fn on_message(&mut self, slot: ConnSlot, frame: &Frame<'_>) {
        let routed = frame.routed;
        self.recorder().count_in(slot, 1, routed.size.into());
        let Some(route) = self.conns.sessions.known_route_mut(slot) else { return };
        route.publisher.active_at = self.cx.now;
        // Messages are dropped until the handshake is complete, as are those of unknown accounts.
        if route.phase != RoutePhase::Registered {
            return;
        }
        let Some(account) = account_of(self.cx, self.conns, slot, routed.account) else { return };
        self.telemetry.accounts.of(account).from_routes.count(1, routed.size.into());
        // The peer knows only our interest in all consumers of a stream.
        if self.cx.options.routes.import.excludes_consumer(routed.subject) {
            return;
        }
        let groups = routed.queues.raw();
        let leaf_cluster = routed.origin.and_then(|name| Name::new(name).ok());
        // A Ringmesh peer names fence groups in its messages. A nats-server does not, so its
        // messages count as delayed until it has answered a PING that followed the election.
        let names_fences = self.conns.links.known(slot).is_some_and(|link| link.kind.is_ringmesh());
        // A redirected message was meant for a queue member that has left. It is only for the named
        // groups, and not for plain subscribers.
        let is_redirected = routed.queues_only;
        let fencing = Fencing::of(slot, names_fences);
        let origin = Origin::Route { groups, is_redirected, leaf_cluster, fencing };
        let Some(message) = frame.message(account, origin, Policy::ROUTE) else {
            return self.cx.log_withheld(account, routed.subject, Rule::SubjectBounds);
        };
        self.pipeline().ingest(slot, Policy::ROUTE, &message);
    }

    /// Caches a control line, so that a fast path can route the next message with an identical line
    /// without parsing it. The fast path serves only ordinary messages; any other clears the cache.
    pub(super) fn cache_control_line(&mut self, slot: ConnSlot, routed: &Routed<'_>, line: &[u8]) {
        let has_gateway_prefix =
            |subject: &[u8]| subject::without_gateway_prefix(subject).is_some();
        let crosses =
            has_gateway_prefix(routed.subject) || routed.reply.is_some_and(has_gateway_prefix);
        let is_ordinary = routed.header_len.is_none() && !routed.has_queue_list && !crosses;
        let account = account_of(self.cx, self.conns, slot, routed.account).filter(|account| {
            is_ordinary
                && !api::addresses_consumers(routed.subject)
                && Namespace::of(*account, routed.subject) != Namespace::Replication
        });
        self.conns.cache_line(self.cx, slot, line, routed.size, account);
    }
}
