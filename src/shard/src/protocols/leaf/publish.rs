//! Messages from leaf nodes and hubs.
//!
//! Hubs and this server's own leaf nodes both send `LMSG`, but they are trusted differently, which
//! the message's `Policy` expresses. A leaf node that violates its publish permissions is
//! disconnected.
//!
//! The connection of a leaf node that extends its hub's JetStream also carries replication traffic,
//! to which `max_payload` does not apply.

use ringmesh_auth::permissions::Rule;
use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::leaf::is_offered_request;
use ringmesh_conn::{ConnectionKind, Disconnect, Ingested, Policy};
use ringmesh_proto::route::Routed;
use ringmesh_routing::router::Origin;
use ringmesh_routing::router::fence::Fencing;

use super::Frame;
use crate::drivers::LeafDriver;

impl LeafDriver<'_> {
    /// Enforces the payload limit, and publishes an `LMSG` if its payload has arrived in full.
    /// Returns the bytes consumed.
    pub(super) fn read_publish(
        &mut self,
        slot: ConnSlot,
        message: &Routed<'_>,
        line_len: usize,
        bytes: &[u8],
    ) -> Result<usize, Disconnect> {
        if message.size > self.conns.publish_limits(self.cx, slot).max_payload
            && !self.is_replication(slot, message)
        {
            return Err(CloseReason::MaxPayloadExceeded.into());
        }
        let (frame, used) = self.conns.frame_message(self.cx, slot, message, line_len, bytes)?;
        if let Some(frame) = frame {
            self.on_message(slot, &frame)?;
        }
        Ok(used)
    }

    /// Passes a complete leaf node message to the publish pipeline.
    pub(crate) fn on_message(
        &mut self,
        slot: ConnSlot,
        frame: &Frame<'_>,
    ) -> Result<(), Disconnect> {
        let routed = frame.routed;
        self.recorder().count_in(slot, 1, routed.size.into());
        let Some(session) = self.conns.sessions.known(slot) else { return Ok(()) };
        let policy = if self.is_replication(slot, routed) {
            Policy::EXTENSION
        } else if session.kind == ConnectionKind::OutboundLeaf {
            Policy::HUB
        } else {
            Policy::LEAF
        };
        let Some(leaf) = self.conns.links.known(slot).and_then(|link| link.kind.leaf()) else {
            return Ok(());
        };
        let cluster = leaf.cluster_name.clone();
        // Only a hub names fence groups in its messages. `cluster` is the name of a leaf node's
        // cluster, and is `None` exactly if the peer is a hub.
        let fencing = Fencing::of(slot, leaf.is_ringmesh && cluster.is_none());
        // Servers take API requests and direct gets in queue groups. A leaf node that was offered
        // only `$JS.API.>` cannot name those groups, so its request is for all of them.
        let is_for_all = is_offered_request(session, routed.subject) && !routed.queues_only;
        let groups = (!is_for_all).then(|| routed.queues.raw());
        // Such a message is a second copy, meant only for queue groups. Plain subscribers must not
        // get it again.
        let is_redirected = routed.queues_only;
        let with_hub = groups.filter(|_| cluster.is_none()).and_then(|groups| {
            self.routing.router.name_hub(self.conns.links.token(slot), groups, is_redirected)
        });
        let groups = with_hub.as_deref().or(groups);
        let origin =
            Origin::Leaf { slot, cluster: cluster.as_deref(), groups, is_redirected, fencing };
        let Some(message) = frame.message(session.account, origin, policy) else {
            self.recorder().log_rule(slot, routed.subject, Rule::SubjectBounds);
            self.responder().refuse(slot, ErrorText::InvalidPublishSubject);
            return Ok(());
        };
        match self.pipeline().ingest(slot, policy, &message) {
            Ingested::Published { .. } | Ingested::Dropped => Ok(()),
            Ingested::Fatal => {
                Err(Disconnect { reason: CloseReason::ProtocolViolation, error: None })
            }
        }
    }

    /// Whether a message is replication traffic on a connection that extends JetStream.
    fn is_replication(&self, slot: ConnSlot, message: &Routed<'_>) -> bool {
        let leaf = || self.conns.sessions.known(slot)?.state.leaf();
        message.subject.first() == Some(&b'$')
            && message.reply.is_none()
            && message.header_len.is_none()
            && leaf().is_some_and(|leaf| leaf.replicates(message.subject))
    }
}
