//! Decides whether a session is connected, suspected or away, when it dials, and when it ends.
//!
//! A *session* is the byte stream of a route, gateway or leaf node connection (a *link*) between
//! two Ringmesh servers. It can continue on a new TCP connection without losing a byte. The
//! *window* is the option `resume_window`: how long the session waits for its peer. A side is
//! *deaf* if it has waited in vain for a reply, and says so in its frames, in case only one
//! direction has failed.
//!
//! No sign tells a dead peer from a faulty network, because proxies turn resets into orderly closes
//! and accept connections for servers that are gone. So the session waits for its peer, unless the
//! peer rejects it or another server answers in the peer's place. When nats-server would have
//! closed the link, the link goes *away*: the rest of the server treats it as closed, so that
//! nobody else waits. An *attempt* is one dial of the peer.
//!
//! ```text
//!               the socket fails,                  2 s after the failure, a refused dial,
//!               or a reply is overdue              a timeout, or a window of silence
//!   connected ───────────────────────▶ suspected ──────────────────────────────────────▶ away
//!       ▲                                  │                                            │    │
//!       └─────────── the fault ends ───────┴────────────────────────────────────────────┘    ▼
//!                                                                  ends after another window
//! ```
//!
//! For example, a connection is reset at second 0, and the window is 30 s. The link is suspected
//! and dials at once, goes away at second 2, and ends at second 32 unless a dial succeeds. What
//! ends a fault depends on its `Symptom`.
//!
//! Silence counts only while the peer owes a reply: to data, or to a heartbeat. An idle link
//! therefore needs few heartbeats, and its first message finds out within two seconds whether the
//! peer is still there. A silent connection is kept while a new one is tried, because the peer may
//! only be paused.

use std::time::Duration;

use ringmesh_base::close::CloseReason;
use ringmesh_base::report::LinkHealth;
use ringmesh_ring::Time;

/// How long a reply may take, besides the round trip. The peer may
/// [delay](super::ACKNOWLEDGE_DELAY) it by a third of this.
const PATIENCE: Duration = Duration::from_millis(1500);
/// How soon the dialling side sends a heartbeat once data has stopped arriving.
///
/// A server that only receives awaits no reply, so it could not otherwise tell a dead connection
/// from a peer that has nothing more to send.
const FIRST_HEARTBEAT: Duration = Duration::from_secs(2);
/// How long a failed link may take to resume before it goes away: a connect timeout and a retry.
const AWAY_AFTER: Duration = Duration::from_secs(2);
/// How long the peer has left once another server has answered, besides the round trip.
const HEAD_START: Duration = Duration::from_secs(1);
/// The bounds of the interval between the starts of two attempts.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// What one side of a session does about a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// This side has dialled the connection, and dials again.
    Dials,
    /// This side waits for the peer. Meanwhile it connects to the peer's listener, only to learn of
    /// a refusal or of a new process there. JetStream's streams fail over as soon as this side
    /// learns of either.
    Probes,
    /// This side waits, and has no address at which to look for the peer.
    Waits,
}

/// What a session needs when its timer fires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    /// Dial the peer, and [report](Recovery::on_attempt_ended) a failure.
    Attempt,
    /// The link has gone away. nats-server would have closed it for this reason.
    Away(CloseReason),
    /// The link is no longer away.
    Back,
    /// The peer's time is up: close the link.
    Expiry(CloseReason),
}

/// The fault handling of one side of a session.
pub struct Recovery {
    pub(super) role: Role,
    pub(super) window: Duration,
    /// The duration of the session's handshake, which is at least one round trip.
    round_trip: Duration,
    heard_at: Time,
    /// When the peer last acknowledged new data.
    progress_at: Time,
    /// Since when the peer has owed a reply, and has sent nothing.
    awaited_since: Option<Time>,
    /// Data has arrived since the last heartbeat.
    pub(super) has_had_data: bool,
    /// The peer's latest frame says that it hears nothing.
    is_peer_deaf: bool,
    fault: Option<Fault>,
    /// The shard has been told that the link is away.
    is_away: bool,
    /// The earliest start of the next attempt; `None` while one is in progress.
    attempt_at: Option<Time>,
    /// When the latest attempt started.
    attempted_at: Time,
    /// The attempts since the connection last worked.
    failures: u32,
    /// Scales the backoff, so that sessions which fail together do not dial together.
    jitter: f64,
}

struct Fault {
    since: Time,
    symptom: Symptom,
    /// The reason with which the link closes unless it recovers.
    reason: CloseReason,
    /// When the link goes away.
    away_at: Time,
    /// When the session ends; `None` until the link has gone away.
    ends_at: Option<Time>,
    /// Another server has answered a dial, and is ready to take the peer's place.
    has_rival: bool,
}

/// What is wrong with the connection, which determines what ends the fault.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Symptom {
    /// One side hears nothing. Input ends the fault.
    Silent,
    /// The peer sends frames, but has let a timeout pass without reading. Only progress helps.
    Stalled,
    /// The socket has failed. Only a new connection helps.
    Failed,
    /// A new connection is in place. Its first frame ends the fault.
    Replaced,
}

impl Recovery {
    /// `round_trip` is an upper estimate, and `random` is a number from 0 to 1.
    #[must_use]
    pub fn new(role: Role, window: Duration, round_trip: Duration, random: f64, now: Time) -> Self {
        Self {
            role,
            window,
            round_trip,
            heard_at: now,
            progress_at: now,
            awaited_since: None,
            has_had_data: false,
            is_peer_deaf: false,
            fault: None,
            is_away: false,
            attempt_at: Some(now),
            attempted_at: now,
            failures: 0,
            jitter: 0.5 + random / 2.0,
        }
    }

    /// The link's state. It changes to or from away only when `poll` returns the matching [`Due`].
    #[must_use]
    pub const fn health(&self) -> LinkHealth {
        match (self.is_away, &self.fault) {
            (true, _) => LinkHealth::Away,
            (false, Some(_)) => LinkHealth::Suspected,
            (false, None) => LinkHealth::Connected,
        }
    }

    /// When the current fault began.
    #[must_use]
    pub fn fault_since(&self) -> Option<Time> {
        self.fault.as_ref().map(|fault| fault.since)
    }

    /// Whether the connection has failed, and no other has replaced it yet.
    #[must_use]
    pub fn is_down(&self) -> bool {
        self.symptom() == Some(Symptom::Failed)
    }

    /// Whether [another server](Self::on_other_server) has answered during the current fault.
    #[must_use]
    pub fn has_rival(&self) -> bool {
        self.fault.as_ref().is_some_and(|fault| fault.has_rival)
    }

    fn symptom(&self) -> Option<Symptom> {
        self.fault.as_ref().map(|fault| fault.symptom)
    }

    /// The current fault, which begins `now` with `symptom` if there is none.
    fn begin_fault(&mut self, now: Time, symptom: Symptom) -> &mut Fault {
        let (reason, away_at) = (CloseReason::StaleConnection, now + self.window);
        self.fault.get_or_insert(Fault {
            since: now,
            symptom,
            reason,
            away_at,
            ends_at: None,
            has_rival: false,
        })
    }

    fn end_fault(&mut self) {
        self.fault = None;
        self.failures = 0;
    }

    pub(super) fn on_input(&mut self, now: Time) {
        self.heard_at = now;
        // Any input shows that the peer is alive, so the wait for a reply starts anew. The wait
        // ends only in `on_frame`, when the peer has acknowledged all output.
        self.awaited_since = self.awaited_since.map(|_| now);
        // Input proves only one direction. If the peer is deaf, the other direction still fails.
        if self.symptom() == Some(Symptom::Silent) && !self.is_peer_deaf {
            self.end_fault();
        }
    }

    /// Records that this side has sent something to which the peer must reply.
    pub(super) fn await_reply(&mut self, now: Time) {
        self.awaited_since.get_or_insert(now);
    }

    /// Records the header of a frame. Returns the length of the fault, if this is the first frame
    /// on a new connection.
    pub(super) fn on_frame(&mut self, frame: Evidence) -> Option<Duration> {
        self.is_peer_deaf = frame.is_deaf;
        self.awaited_since = self.awaited_since.filter(|_| !frame.is_complete);
        if frame.has_progress {
            self.progress_at = self.heard_at;
        }
        let mut resumed_after = None;
        match self.symptom() {
            None if frame.is_deaf => _ = self.begin_fault(self.heard_at, Symptom::Silent),
            Some(Symptom::Silent) if !frame.is_deaf => self.end_fault(),
            Some(Symptom::Stalled) if frame.has_progress => self.end_fault(),
            Some(Symptom::Replaced) => {
                resumed_after = self.fault_since().map(|since| self.heard_at.since(since));
                self.end_fault();
            }
            None | Some(Symptom::Silent | Symptom::Stalled | Symptom::Failed) => {}
        }
        resumed_after
    }

    /// Records that the connection has failed, or is about to be replaced. Input that is left on
    /// the old connection is still processed.
    ///
    /// Returns whether this is the first connection to fail during the fault.
    pub fn on_loss(&mut self, now: Time, reason: CloseReason) -> bool {
        let is_first = !matches!(self.symptom(), Some(Symptom::Failed | Symptom::Replaced));
        let fault = self.begin_fault(now, Symptom::Failed);
        fault.symptom = Symptom::Failed;
        fault.away_at = fault.away_at.min(now + AWAY_AFTER);
        if is_first {
            fault.reason = reason;
        }
        is_first
    }

    /// Records that the PING limit or the write deadline has passed. The link goes away, unless the
    /// peer has acknowledged data in the last `interval`: a slow link is not a faulty link. Returns
    /// whether this timeout is what makes the link go away.
    pub fn on_timeout(&mut self, now: Time, interval: Duration, reason: CloseReason) -> bool {
        if self.is_away || now.since(self.progress_at) < interval {
            return false;
        }
        let fault = self.begin_fault(now, Symptom::Stalled);
        fault.reason = reason;
        fault.away_at = now;
        true
    }

    /// Records that a dial was refused. That says nothing while the connection still exists,
    /// because the peer may only have closed its listener.
    pub fn on_refusal(&mut self, now: Time) {
        if let Some(fault) = self.fault.as_mut().filter(|fault| fault.symptom == Symptom::Failed) {
            fault.away_at = fault.away_at.min(now);
        }
    }

    /// Records that another server has answered a dial. The peer gets a last chance, because the
    /// network may just have recovered, and only the peer can take the data that the session has
    /// kept for it. Returns whether the session ends unless the peer uses that chance.
    pub fn on_other_server(&mut self, now: Time) -> bool {
        let is_replaceable = self.is_away || self.is_down();
        let Some(fault) = self.fault.as_mut().filter(|_| is_replaceable) else { return false };
        fault.has_rival = true;
        let ends_at = now + HEAD_START + self.round_trip;
        if fault.ends_at.is_none_or(|planned| ends_at < planned) {
            fault.ends_at = Some(ends_at);
            // The attempt in progress may have been lost before the network recovered.
            self.attempt_at = Some(now);
        }
        true
    }

    pub(super) fn on_reconnected(&mut self, now: Time) {
        self.heard_at = now;
        self.awaited_since = Some(now);
        self.is_peer_deaf = false;
        self.begin_fault(now, Symptom::Replaced).symptom = Symptom::Replaced;
    }

    /// Records the end of an attempt, and delays the next one.
    pub fn on_attempt_ended(&mut self) {
        let doubled = BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(self.failures));
        self.failures = self.failures.saturating_add(1);
        self.attempt_at = Some(self.attempted_at + doubled.min(BACKOFF_MAX).mul_f64(self.jitter));
    }

    /// When the peer's reply is overdue, and the link becomes suspected.
    fn overdue_at(&self) -> Option<Time> {
        Some(self.awaited_since? + PATIENCE + self.round_trip)
    }

    /// When this side gives up on its input, and wants a new connection.
    pub(super) fn deaf_at(&self) -> Option<Time> {
        Some(self.overdue_at()? + PATIENCE + self.round_trip)
    }

    /// When an idle link sends a heartbeat. Half a window leaves the dialling side time to replace
    /// a connection that only the peer knows to have failed. The accepting side waits a little
    /// longer, so that one heartbeat and its reply serve both sides.
    pub(super) fn heartbeat_at(&self) -> Option<Time> {
        let idle = (self.window / 2).max(PATIENCE);
        let delay = match self.role {
            _ if self.awaited_since.is_some() => return None,
            Role::Dials if self.has_had_data => idle.min(FIRST_HEARTBEAT),
            Role::Dials => idle,
            Role::Probes | Role::Waits => idle + PATIENCE + self.round_trip,
        };
        Some(self.heard_at + delay)
    }

    /// From when the session has a reason to dial. `Time::ZERO` means at once, and `None` that it
    /// has no reason.
    pub(super) fn needs_attempt_from(&self) -> Option<Time> {
        match self.role {
            Role::Dials | Role::Probes if self.is_down() => Some(Time::ZERO),
            Role::Dials if self.is_peer_deaf => Some(Time::ZERO),
            Role::Dials => self.deaf_at(),
            Role::Probes | Role::Waits => None,
        }
    }

    fn next_attempt_at(&self) -> Option<Time> {
        Some(self.needs_attempt_from()?.max(self.attempt_at?))
    }

    /// Advances the fault, and returns one thing that is due.
    pub(super) fn poll(&mut self, now: Time) -> Option<Due> {
        if self.overdue_at().is_some_and(|at| at <= now) {
            self.begin_fault(self.awaited_since.unwrap_or(now), Symptom::Silent);
        }
        if let Some(fault) = self.fault.as_mut().filter(|fault| fault.away_at <= now) {
            fault.ends_at.get_or_insert(now + self.window);
        }
        // The link is away exactly while its fault has an `ends_at`. Compare that with what the
        // caller was last told, `is_away`, and report any change.
        let end = self.fault.as_ref().and_then(|fault| Some((fault.ends_at?, fault.reason)));
        match (std::mem::replace(&mut self.is_away, end.is_some()), end) {
            (false, Some((_, reason))) => return Some(Due::Away(reason)),
            (true, Some((at, reason))) if at <= now => return Some(Due::Expiry(reason)),
            (true, None) => return Some(Due::Back),
            (true, Some(_)) | (false, None) => {}
        }
        self.next_attempt_at().filter(|at| *at <= now)?;
        self.attempt_at = None;
        self.attempted_at = now;
        Some(Due::Attempt)
    }

    /// When [`poll`](Self::poll) is next due.
    pub(super) fn deadline(&self) -> Option<Time> {
        let ends_at = self.fault.as_ref().and_then(|fault| fault.ends_at);
        let change_at = match &self.fault {
            // `poll` has yet to report that the link has gone away or is back.
            _ if self.is_away != ends_at.is_some() => Some(Time::ZERO),
            Some(fault) => Some(ends_at.unwrap_or(fault.away_at)),
            None => self.overdue_at(),
        };
        change_at.into_iter().chain(self.next_attempt_at()).min()
    }
}

/// What the header of a frame says about the peer.
#[derive(Clone, Copy)]
pub(super) struct Evidence {
    /// The peer has acknowledged all output.
    pub(super) is_complete: bool,
    /// The peer has acknowledged new output, or has none left to acknowledge and sends data.
    pub(super) has_progress: bool,
    /// The peer has waited in vain for a reply from this side.
    pub(super) is_deaf: bool,
}
