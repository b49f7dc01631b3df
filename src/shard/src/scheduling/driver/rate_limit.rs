//! Pauses connections that exceed their publish rate limit.
//!
//! A message is never refused for the limit. It is delivered and charged, which can put the
//! connection in debt. At 100 messages per second, a connection that is 10 messages over its limit
//! has a debt of 100 ms, and is not read for that long.
//!
//! The debt is checked before the next operation, not after the message that caused it. So a
//! connection with nothing more to send is never paused. And a connection that is paused for
//! another reason cannot escape its debt, because the check runs again whenever the connection
//! resumes.

use std::time::Duration;

use ringmesh_base::ids::ConnSlot;
use ringmesh_conn::{PauseReason, Timer};

use crate::drivers::FlowControl;

/// The shortest pause, so that a connection just above its limit does not pause for every message.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// The longest pause before the debt is checked again, so that a new limit soon takes effect and
/// monitoring shows a long wait while it lasts.
const PAUSE_MAX: Duration = Duration::from_millis(250);

impl FlowControl<'_> {
    /// Pauses a connection that is in debt. Returns whether it did.
    #[cold]
    pub(crate) fn pause_if_over_rate(&mut self, slot: ConnSlot) -> bool {
        let since = self.cx.now;
        let Some(client) = self.conns.sessions.known_mut(slot) else { return false };
        let debt = client.rate_limiter.as_mut().and_then(|limiter| limiter.time_in_debt(since));
        let Some(debt) = debt else { return false };
        let until = since + debt.clamp(PAUSE_MIN, PAUSE_MAX);
        client.publisher.pause(PauseReason::RateLimit { since, until });
        self.conns.timers.schedule(until, self.conns.links.token(slot), Timer::RateLimit);
        true
    }

    /// Resumes a connection whose pause has ended.
    pub(crate) fn on_rate_pause_end(&mut self, slot: ConnSlot) {
        // Closing a connection does not cancel its timers.
        let Some(client) = self.conns.sessions.get_mut(slot) else { return };
        let waited = match client.publisher.pause_reason() {
            Some(PauseReason::RateLimit { since, until }) if *until <= self.cx.now => {
                self.cx.now - *since
            }
            Some(_) | None => return,
        };
        client.throttled += waited;
        // The peer's PONGs and keep-alives are queued behind its messages, so the pause must not
        // count as silence.
        client.publisher.last_read_at = self.cx.now;
        self.telemetry.accounts.of(client.account).throttled += waited;
        self.conns.wake(slot);
    }
}
