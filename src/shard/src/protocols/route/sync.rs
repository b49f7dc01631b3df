//! The incremental transfer of all local interest to a route.

use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::peer::SYNC_BATCH_SIZE;
use ringmesh_conn::route::SyncProgress;

use super::interest::{interest_view, write_interest};
use super::ping::send_ping;
use crate::Engine;

/// Starts sending all local interest at the end of the turn.
pub(super) fn start_sync(engine: &mut Engine, slot: ConnSlot) {
    let token = engine.links.token(slot);
    let Some(route) = engine.sessions.route_mut(slot) else { return };
    if !route.interest.is_syncing() {
        engine.routes.syncing.push_back(token);
    }
    route.interest.start_sync(token, &engine.router.origins, engine.options.jetstream.is_some());
}

/// Advances the pending interest syncs by one turn's budget.
pub(crate) fn continue_sync(engine: &mut Engine) {
    let mut remaining = SYNC_BATCH_SIZE;
    while remaining > 0
        && let Some(token) = engine.routes.syncing.pop_front()
    {
        let slot = ConnSlot::of(token);
        // The route may have closed since its last batch, and its slot may have been reused.
        if !engine.links.is_live(token) {
            continue;
        }
        let Some(route) = engine.sessions.route_mut(slot) else { continue };
        let view = interest_view(&engine.interest, &engine.router, &engine.options);
        let mut writer = engine.links.writer(slot);
        let progress = route.interest.continue_sync(&view, &mut remaining, |update| {
            if let Some((link, pool)) = &mut writer {
                engine.counters.interest_announced += 1;
                write_interest(link, pool, &engine.options.accounts, update);
            }
        });
        match progress {
            SyncProgress::Pending => engine.routes.syncing.push_back(token),
            SyncProgress::Complete { rounds } => {
                for round in rounds {
                    send_ping(engine, slot, Some(round));
                }
            }
        }
    }
}
