//! Messages from gateways.
//!
//! The publisher's server has already authorized the message, and has chosen the queue groups that
//! this cluster must serve. `on_message` turns the `Frame`, a parsed `RMSG` line with its body,
//! into a `Message` whose `Origin` names those groups.

use ringmesh_auth::permissions::Rule;
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::Policy;
use ringmesh_conn::peer::Frame;
use ringmesh_routing::router::{Origin, crosses_gateway};

use crate::drivers::GatewayDriver;

impl GatewayDriver<'_> {
    /// Passes a complete gateway message to the publish pipeline.
    pub(crate) fn on_message(&mut self, slot: ConnSlot, frame: &Frame<'_>) {
        let routed = frame.routed;
        self.count_inbound(slot, routed.size.into());
        // An unknown account has no local clients.
        let account = routed.account.and_then(|name| self.cx.options.accounts.find(name));
        let Some(account) = account else { return };
        self.telemetry.accounts.of(account).from_gateways.count(1, routed.size.into());
        let origin =
            Origin::Gateway { groups: routed.queues.raw(), is_redirected: routed.queues_only };
        let Some(message) = frame.message(account, origin, Policy::GATEWAY) else {
            return self.cx.log_withheld(account, routed.subject, Rule::SubjectBounds);
        };
        if !crosses_gateway(&self.conns.links, slot, account, message.subject) {
            return self.cx.log_withheld(account, message.subject, Rule::SeparateJetStream);
        }
        self.pipeline().ingest(slot, Policy::GATEWAY, &message);
    }

    /// Counts an inbound gateway message, whose account may be unknown.
    fn count_inbound(&mut self, slot: ConnSlot, bytes: u64) {
        self.telemetry.counters.in_msgs += 1;
        self.telemetry.counters.in_bytes += bytes;
        if let Some(publisher) = self.conns.sessions.publisher_mut(slot) {
            publisher.count_in(1, bytes);
            publisher.active_at = self.cx.now;
        }
    }
}
