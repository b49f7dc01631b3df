//! Messages from leaf nodes and hubs.

use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::{ConnectionKind, Disconnect, Ingested, Policy};
use ringmesh_proto::route::Routed;
use ringmesh_routing::router::Origin;
use ringmesh_routing::router::fence::Fencing;

use super::{Dialect, Frame, read_message};
use crate::Engine;

/// Enforces the payload limit, then frames and publishes an `LMSG`. Returns the bytes consumed.
pub(super) fn read_publish(
    engine: &mut Engine,
    slot: ConnSlot,
    message: &Routed<'_>,
    line_len: usize,
    bytes: &[u8],
) -> Result<usize, Disconnect> {
    if message.size > engine.publish_limits(slot).max_payload
        && !is_replication(engine, slot, message)
    {
        return Err(CloseReason::MaxPayloadExceeded.into());
    }
    read_message(engine, slot, Dialect::Leaf, message, line_len, bytes, |engine, frame| {
        on_message(engine, slot, frame)
    })
}

/// Passes a complete leaf node message to the publish pipeline.
pub(crate) fn on_message(
    engine: &mut Engine,
    slot: ConnSlot,
    frame: &Frame<'_>,
) -> Result<(), Disconnect> {
    let routed = frame.routed;
    engine.count_in(slot, 1, routed.size.into());
    let Some(session) = engine.sessions.get(slot) else { return Ok(()) };
    let policy = if is_replication(engine, slot, routed) {
        Policy::EXTENSION
    } else if session.kind == ConnectionKind::OutboundLeaf {
        Policy::HUB
    } else {
        Policy::LEAF
    };
    let Some(leaf) = engine.links.at(slot).and_then(|link| link.kind.leaf()) else {
        return Ok(());
    };
    let cluster = leaf.cluster_name.clone();
    // A hub is the peer without an origin cluster.
    let fencing = Fencing::of(slot, leaf.supports_fences && cluster.is_none());
    let groups = Some(routed.queues.raw());
    let origin = Origin::Leaf { slot, cluster: cluster.as_deref(), groups, fencing };
    let Some(message) = frame.message(session.account, origin, policy) else {
        engine.refuse(slot, ErrorText::InvalidPublishSubject);
        return Ok(());
    };
    match engine.ingest(slot, policy, &message) {
        Ingested::Published { .. } | Ingested::Dropped => Ok(()),
        Ingested::Fatal => Err(Disconnect { reason: CloseReason::ProtocolViolation, error: None }),
    }
}

/// Whether a message is replication traffic on a connection that extends JetStream.
fn is_replication(engine: &Engine, slot: ConnSlot, message: &Routed<'_>) -> bool {
    let leaf = || engine.sessions.get(slot)?.state.leaf();
    message.subject.first() == Some(&b'$')
        && message.reply.is_none()
        && message.header_len.is_none()
        && leaf().is_some_and(|leaf| leaf.replicates(message.subject))
}
