//! The sync of this server's interest to a newly registered route.
//!
//! There may be a million subjects, so each turn of the event loop sends one batch, and the routes
//! are served in rotation.
//!
//! Two things wait until the sync is complete. One is our PONG to the peer's PING, which the peer
//! takes as proof that it has all our earlier interest. The other is the PING of a barrier round.
//! If that PING overtook the sync, the peer's PONG would end the wait too early.

use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::peer::SYNC_BATCH_SIZE;
use ringmesh_conn::route::SyncProgress;

use super::interest::{interest_view, write_interest};
use super::ping::send_ping;
use crate::drivers::RouteDriver;

impl RouteDriver<'_> {
    /// Starts sending all local interest at the end of the turn.
    pub(super) fn start_sync(&mut self, slot: ConnSlot) {
        let token = self.conns.links.token(slot);
        let Some(route) = self.conns.sessions.known_route_mut(slot) else { return };
        if !route.interest.is_syncing() {
            self.peers.routes.syncing.push_back(token);
        }
        route.interest.start_sync(
            token,
            &self.routing.router.origins,
            self.cx.options.jetstream.is_some(),
        );
    }

    /// Advances the pending interest syncs by one turn's budget.
    pub(crate) fn continue_sync(&mut self) {
        let mut remaining = SYNC_BATCH_SIZE;
        while remaining > 0
            && let Some(token) = self.peers.routes.syncing.pop_front()
        {
            let slot = ConnSlot::of(token);
            // The route may have closed since its last batch, and its slot may have been reused.
            if !self.conns.links.is_live(token) {
                continue;
            }
            let tracer = self.conns.tracer(self.cx).link(slot);
            // A route that is closing still has its link, but no session.
            let Some(route) = self.conns.sessions.route_mut(slot) else { continue };
            let view =
                interest_view(&self.routing.interest, &self.routing.router, &self.cx.options);
            let mut writer = self.conns.links.writer(slot);
            let progress = route.interest.continue_sync(&view, &mut remaining, |update| {
                if let Some((link, pool)) = &mut writer {
                    self.telemetry.counters.interest_announced += 1;
                    write_interest(link, pool, &self.cx.options.accounts, &tracer, update);
                }
            });
            match progress {
                SyncProgress::Pending => self.peers.routes.syncing.push_back(token),
                SyncProgress::Complete { rounds } => {
                    self.send_due_pongs(slot);
                    for round in rounds {
                        send_ping(self.cx, self.conns, slot, Some(round));
                    }
                }
            }
        }
    }
}
