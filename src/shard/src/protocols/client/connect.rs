//! CONNECT: client options and authentication.

use ringmesh_base::ids::ConnSlot;
use ringmesh_base::work;
use ringmesh_conn::Disconnect;
use ringmesh_conn::client::{CheckedConnect, Verdict, check_connect};
use ringmesh_proto::client::ParseError;

use crate::Engine;

pub(super) fn on_connect(
    engine: &mut Engine,
    slot: ConnSlot,
    json: &[u8],
) -> Result<(), Disconnect> {
    // A repeated CONNECT replaces the previous login.
    engine.rechecks.remove(slot);
    engine.leave_account(slot);
    let Some(client) = engine.sessions.get_mut(slot) else { return Ok(()) };
    let CheckedConnect { mut connect, headers, verdict } =
        match check_connect(client.take_last_connect(), json, engine.options.headers) {
            Ok(checked) => checked,
            Err(error) => {
                engine.log_error(slot, error);
                return Err(ParseError::BadArguments.into());
            }
        };
    // The report of a closed connection names the client even if its CONNECT is rejected.
    client.describe(&mut connect);
    let refusal = match verdict {
        Verdict::Valid => None,
        Verdict::RejectAfterLogin(reason) => Some(reason),
        Verdict::Reject(reason) => return Err(reason.into()),
    };
    client.connect(&connect, headers, engine.now);
    if let Some(link) = engine.links.at_mut(slot) {
        link.headers = headers;
    }
    engine.authenticate_client(slot, connect, refusal)
}

/// Removes the existing subscriptions before a repeated CONNECT, over several turns if necessary.
/// Returns whether the CONNECT can proceed.
pub(super) fn may_connect(engine: &mut Engine, slot: ConnSlot) -> bool {
    let Some(client) = engine.sessions.get(slot) else { return false };
    if !client.has_connected() {
        return true;
    }
    for id in client.sids.first_ids(engine.budget.messages(work::CHANGE)) {
        engine.end_subscription(slot, id);
        engine.budget.spend_change();
    }
    let is_free = engine.sessions.get(slot).is_some_and(|client| client.sids.is_empty());
    if !is_free {
        engine.await_turn(slot);
    }
    is_free
}
