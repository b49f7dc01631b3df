//! The clock of a session: its heartbeats, when it dials, and when it gives up.
//!
//! A connection can fail in two ways. If its socket reports an error or the end of the input, the
//! session has an *outage*, which lasts until a frame arrives on a new connection, or until the
//! window is over. If it only falls *silent*, the peer may be paused, TCP may recover by itself, or
//! the path may be dead for good. The connection is then kept while a new one is tried, and
//! whichever works first carries on.

use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_ring::Time;

/// The interval at which each side sends a frame, whether or not it has data.
const HEARTBEAT: Duration = Duration::from_secs(2);
/// The silence after which a new connection is tried: two heartbeats are missing.
const SILENCE: Duration = Duration::from_secs(5);
/// How long a running peer may take to come back once the network works: the rest of a connect
/// timeout, and a handshake.
const COMEBACK: Duration = Duration::from_secs(2);
/// The bounds of the interval between the starts of two attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// The delay of the first probe after a reset. The peer is usually back by then.
const PROBE_DELAY: Duration = Duration::from_millis(100);

/// What one side of a session does about a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// This side has dialled the connection, and dials again.
    Dials,
    /// This side waits for the peer. Meanwhile it connects to the peer's listener, only to see
    /// whether the same process is still there.
    Probes,
    /// This side waits, and has no address at which to look for the peer.
    Waits,
}

/// How a connection has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loss {
    /// The reason with which the link closes unless the session is resumed.
    pub reason: CloseReason,
    /// The other end has closed the connection, as opposed to a reset or a timeout.
    pub is_orderly: bool,
}

/// What a session needs when its timer fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// Dial the peer, and [report](super::Resumable::on_attempt_failed) a failure.
    Attempt,
    /// The window is over: close the link.
    Expiry(CloseReason),
}

pub(super) struct Recovery {
    pub(super) role: Role,
    /// The longest fault that the session outlasts.
    pub(super) window: Duration,
    heard_at: Time,
    heartbeat_at: Time,
    outage: Option<Outage>,
    /// The earliest start of the next attempt; `None` while one is in progress.
    attempt_at: Option<Time>,
    /// When the latest attempt started.
    attempted_at: Time,
    /// The attempts since the connection last worked.
    failures: u32,
    /// Scales the backoff, so that sessions which fail together do not dial together.
    jitter: f64,
}

struct Outage {
    since: Time,
    loss: Loss,
    /// A new connection is in place, but no frame has arrived on it yet.
    is_reconnected: bool,
    /// A dial has not reached the peer's host.
    is_unreachable: bool,
}

impl Recovery {
    /// `random` is a number from 0 to 1.
    pub(super) fn new(role: Role, window: Duration, random: f64, now: Time) -> Self {
        Self {
            role,
            window,
            heard_at: now,
            heartbeat_at: now + HEARTBEAT,
            outage: None,
            attempt_at: Some(now),
            attempted_at: now,
            failures: 0,
            jitter: 0.5 + random / 2.0,
        }
    }

    /// When the current outage began.
    pub(super) fn outage_since(&self) -> Option<Time> {
        self.outage.as_ref().map(|outage| outage.since)
    }

    /// Whether the session has no connection that it could send on.
    pub(super) fn is_down(&self) -> bool {
        self.outage.as_ref().is_some_and(|outage| !outage.is_reconnected)
    }

    pub(super) const fn on_input(&mut self, now: Time) {
        self.heard_at = now;
        if self.outage.is_none() {
            self.failures = 0;
        }
    }

    /// Records a failure, which both directions of a socket may report. Returns whether it begins
    /// an outage.
    pub(super) fn on_loss(&mut self, now: Time, loss: Loss) -> bool {
        if let Some(outage) = &mut self.outage {
            outage.loss.is_orderly &= loss.is_orderly;
            outage.is_reconnected = false;
            return false;
        }
        self.outage =
            Some(Outage { since: now, loss, is_reconnected: false, is_unreachable: false });
        if self.role == Role::Probes && !loss.is_orderly {
            self.attempt_at = self.attempt_at.map(|_| now + PROBE_DELAY);
        }
        true
    }

    pub(super) fn on_reconnected(&mut self, now: Time) {
        self.heard_at = now;
        if let Some(outage) = &mut self.outage {
            outage.loss.is_orderly = false;
            outage.is_reconnected = true;
        }
    }

    /// Records a frame. Returns the length of the outage that it ends, if any.
    pub(super) fn on_frame(&mut self) -> Option<Duration> {
        let outage = self.outage.take_if(|outage| outage.is_reconnected)?;
        self.failures = 0;
        Some(self.heard_at.since(outage.since))
    }

    pub(super) fn on_attempt_ended(&mut self) {
        let doubled = BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(self.failures));
        self.failures = self.failures.saturating_add(1);
        self.attempt_at = Some(self.attempted_at + doubled.min(BACKOFF_MAX).mul_f64(self.jitter));
    }

    pub(super) const fn on_unreachable(&mut self) {
        if let Some(outage) = &mut self.outage {
            outage.is_unreachable = true;
        }
    }

    /// Whether the session has a reason to dial.
    pub(super) fn needs_attempt(&self, now: Time) -> bool {
        self.needs_attempt_from().is_some_and(|at| at <= now)
    }

    fn needs_attempt_from(&self) -> Option<Time> {
        match self.role {
            Role::Dials | Role::Probes if self.is_down() => Some(Time::ZERO),
            Role::Dials => Some(self.heard_at + SILENCE),
            Role::Probes | Role::Waits => None,
        }
    }

    fn next_attempt_at(&self) -> Option<Time> {
        Some(self.needs_attempt_from()?.max(self.attempt_at?))
    }

    fn expires_at(&self) -> Option<Time> {
        let outage = self.outage.as_ref()?;
        // A network does not close a connection in an orderly way. The kernel does that for a
        // process that was killed, and a proxy for a connection that the peer can replace at once.
        // A side that cannot probe has no other sign of its peer's death. Neither has one whose
        // dials go unanswered, because the peer's address has gone with it, as a pod's does. That
        // side must have read the end of the input: a broken pipe can follow a reset too, and a
        // reset and unanswered dials are what a network fault looks like.
        let has_vanished = outage.is_unreachable && outage.loss.reason == CloseReason::ClientClosed;
        let is_probably_dead = outage.loss.is_orderly && (self.role == Role::Waits || has_vanished);
        let window = if is_probably_dead { Duration::ZERO } else { self.window };
        Some(outage.since + window + COMEBACK)
    }

    /// Whether a timeout must be ignored, because a fault may be why the peer has not reacted:
    /// during an outage, and until `waited` exceeds the window.
    pub(super) fn excuses(&self, waited: Duration) -> bool {
        self.outage.is_some() || waited < self.window + COMEBACK
    }

    /// Whether a heartbeat is due. If so, starts the next interval.
    pub(super) fn take_heartbeat(&mut self, now: Time) -> bool {
        let is_due = self.heartbeat_at <= now;
        if is_due {
            self.heartbeat_at = now + HEARTBEAT;
        }
        is_due
    }

    pub(super) fn poll(&mut self, now: Time) -> Option<Due> {
        if self.expires_at().is_some_and(|at| at <= now) {
            return self.outage.as_ref().map(|outage| Due::Expiry(outage.loss.reason));
        }
        self.next_attempt_at().filter(|at| *at <= now)?;
        self.attempt_at = None;
        self.attempted_at = now;
        Some(Due::Attempt)
    }

    /// When a heartbeat or [`poll`](Self::poll) is next due.
    pub(super) fn deadline(&self) -> Time {
        self.next_attempt_at()
            .into_iter()
            .chain(self.expires_at())
            .fold(self.heartbeat_at, Time::min)
    }
}
