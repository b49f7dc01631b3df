//! The INFO that is sent to inbound leaf nodes.

use auth::permissions::{Lists, Permissions};
use base::ids::{AccountId, ConnSlot};
use proto::leaf_handshake::{LeafBinding, LeafInfo};
use proto::route_info::SubjectRules;
use transport::Mode;

use super::compression::is_websocket;
use super::context::LeafContext;

/// Sends the first INFO to a leaf node.
pub fn send_info(ctx: &mut impl LeafContext, slot: ConnSlot) {
    let Some(session) = ctx.sessions().get(slot) else { return };
    let nonce = session.nonce.as_deref().map(ToOwned::to_owned);
    let mode = ctx.options().leafnodes.as_ref().map(|rules| rules.compression.mode);
    let mode = if is_websocket(ctx, slot) { Some(Mode::Off) } else { mode };
    let mode = mode.filter(|mode| *mode != Mode::NotSupported).map(Mode::as_str);
    write_info(ctx, slot, |info| (info.nonce, info.compression) = (nonce, mode));
}

/// Resends INFO to all inbound leaf nodes.
pub fn resend_info(ctx: &mut impl LeafContext) {
    for slot in ctx.leafs().joined.clone() {
        if !ctx.leafs().is_outbound(slot) {
            write_info(ctx, slot, |_| {});
        }
    }
}

pub(super) fn write_info(
    ctx: &mut impl LeafContext,
    slot: ConnSlot,
    complete: impl FnOnce(&mut LeafInfo),
) {
    let Some(rules) = &ctx.options().leafnodes else { return };
    let Some(session) = ctx.sessions().get(slot) else { return };
    let mut info = LeafInfo { client_id: session.cid, ..rules.info.clone() };
    if let Some(limit) = session.limits.payload {
        // The leaf node can then drop an oversized message instead of losing its connection.
        info.max_payload = info.max_payload.min(limit);
    }
    complete(&mut info);
    ctx.send(slot, |out| info.encode(out));
}

/// The INFO fields that carry a leaf node's account and permissions.
pub(super) fn login_info(
    ctx: &impl LeafContext,
    account: AccountId,
    permissions: Option<&Permissions>,
) -> LeafBinding {
    let name = ctx.options().accounts.name(account);
    let mut joined = LeafBinding::to(name, account == AccountId::SYSTEM);
    if let Some(rules) = permissions.map(Permissions::rules) {
        (joined.import, joined.export) = (lists(&rules.subscribe), lists(&rules.publish));
    }
    joined
}

fn lists(lists: &Lists) -> SubjectRules {
    let Lists { mut allow, deny } = lists.clone();
    if !allow.is_empty() {
        allow.push("$LDS.>".to_owned());
    }
    SubjectRules { allow, deny }
}
