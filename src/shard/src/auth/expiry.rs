//! Expiry of user and account JWTs.
//!
//! A connection is closed when the JWT of its user or account expires. Its session has the time of
//! the expiry. A reload can change that time, so the timer's handler checks it again.

use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::Disconnect;
use ringmesh_ring::Token;

use crate::drivers::Watchdog;
use crate::owners::Connections;

impl Connections {
    /// Schedules the end of a session, if its credentials expire.
    pub(crate) fn schedule_expiry(&mut self, token: Token) {
        let client = self.sessions.get(ConnSlot::of(token));
        if let Some(expiry) = client.and_then(|client| client.expiry) {
            self.timers.schedule_expiry(expiry.at, token);
        }
    }
}

impl Watchdog<'_> {
    pub(crate) fn on_expiry_timer(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        match self.conns.sessions.get(slot).and_then(|client| client.expiry) {
            Some(expiry) if expiry.at <= self.cx.wall => {
                self.closer().close(slot, expired(expiry.is_account))
            }
            Some(_) | None => self.conns.schedule_expiry(token),
        }
    }
}

/// The disconnect for an expired user or account.
pub(crate) const fn expired(is_account: bool) -> Disconnect {
    let error = Some(ErrorText::expired(is_account));
    Disconnect { reason: CloseReason::AuthenticationExpired, error }
}
