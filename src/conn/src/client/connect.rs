//! CONNECT: client options and authentication.

use base::close::CloseReason;
use base::ids::ConnSlot;
use base::work;
use proto::client::ParseError;
use proto::connect::Connect;

use super::context::ClientContext;
use crate::{Disconnect, Parts};

pub(super) fn on_connect(
    ctx: &mut impl ClientContext,
    slot: ConnSlot,
    json: &[u8],
) -> Result<(), Disconnect> {
    // A repeated CONNECT replaces the previous login.
    ctx.reset_login(slot);
    let Parts { now, options, sessions, .. } = ctx.parts();
    let Some(client) = sessions.get_mut(slot) else { return Ok(()) };
    let mut connect = client.take_last_connect();
    if let Err(error) = connect.update(json) {
        ctx.log_error(slot, error);
        return Err(ParseError::BadArguments.into());
    }
    client.describe(&mut connect);
    if connect.account_used {
        return Err(CloseReason::AuthenticationFailure.into());
    }
    let headers = connect.headers && options.headers;
    client.connect(&connect, headers, now);
    if let Some(link) = ctx.links_mut().at_mut(slot) {
        link.headers = headers;
    }
    let refusal = refusal(&connect, headers);
    ctx.authenticate_client(slot, connect, refusal)
}

/// Removes the existing subscriptions before a repeated CONNECT, over several turns if necessary.
/// Returns whether the CONNECT can proceed.
pub(super) fn may_connect(ctx: &mut impl ClientContext, slot: ConnSlot) -> bool {
    let Some(client) = ctx.sessions().get(slot) else { return false };
    if !client.has_connected() {
        return true;
    }
    for id in client.sids.first_ids(ctx.affordable(work::CHANGE)) {
        ctx.end_subscription(slot, id);
        ctx.spend_change();
    }
    let is_free = ctx.sessions().get(slot).is_some_and(|client| client.sids.is_empty());
    if !is_free {
        ctx.await_turn(slot);
    }
    is_free
}

/// Why a CONNECT is invalid regardless of its credentials.
fn refusal(connect: &Connect, headers: bool) -> Option<CloseReason> {
    if !(0..=1).contains(&connect.protocol) {
        Some(CloseReason::BadClientProtocolVersion)
    } else if connect.no_responders && !headers {
        Some(CloseReason::NoRespondersRequiresHeaders)
    } else {
        None
    }
}
