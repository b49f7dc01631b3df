//! Messages from leaf nodes and hubs.

use base::close::{CloseReason, ErrorText};
use base::ids::ConnSlot;
use proto::route::Routed;
use routing::router::Origin;

use super::context::LeafContext;
use crate::peer::{Dialect, Frame, read_message};
use crate::{Disconnect, Ingested, Policy};

/// Enforces the payload limit, then frames and publishes an `LMSG`. Returns the bytes consumed.
pub(super) fn read_publish(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    message: &Routed<'_>,
    line_len: usize,
    bytes: &[u8],
) -> Result<usize, Disconnect> {
    if message.size > ctx.publish_limits(slot).max_payload && !is_replication(ctx, slot, message) {
        return Err(CloseReason::MaxPayloadExceeded.into());
    }
    read_message(ctx, slot, Dialect::Leaf, message, line_len, bytes, |ctx, frame| {
        on_message(ctx, slot, frame)
    })
}

/// Passes a complete leaf node message to the publish pipeline.
pub fn on_message(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    frame: &Frame<'_>,
) -> Result<(), Disconnect> {
    let routed = frame.routed;
    ctx.count_in(slot, 1, routed.size.into());
    let Some(session) = ctx.sessions().get(slot) else { return Ok(()) };
    let policy = if is_replication(ctx, slot, routed) {
        Policy::EXTENSION
    } else if ctx.leafs().is_outbound(slot) {
        Policy::HUB
    } else {
        Policy::LEAF
    };
    let Some(leaf) = ctx.links().at(slot).and_then(|link| link.kind.leaf()) else {
        return Ok(());
    };
    let cluster = leaf.cluster_name.clone();
    let origin =
        Origin::Leaf { slot, cluster: cluster.as_deref(), groups: Some(routed.queues.raw()) };
    let Some(message) = frame.message(session.account, origin, policy) else {
        ctx.refuse(slot, ErrorText::InvalidPublishSubject);
        return Ok(());
    };
    match ctx.ingest(slot, policy, &message) {
        Ingested::Published { .. } | Ingested::Dropped => Ok(()),
        Ingested::Fatal => Err(Disconnect { reason: CloseReason::ProtocolViolation, error: None }),
    }
}

/// Whether a message is replication traffic on a connection that extends JetStream.
fn is_replication(ctx: &impl LeafContext, slot: ConnSlot, message: &Routed<'_>) -> bool {
    let leaf = || ctx.sessions().get(slot)?.state.leaf();
    message.subject.first() == Some(&b'$')
        && message.reply.is_none()
        && message.header_len.is_none()
        && leaf().is_some_and(|leaf| leaf.replicates(message.subject))
}
