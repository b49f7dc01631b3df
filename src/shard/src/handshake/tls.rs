//! TLS handshakes of accepted connections.
//!
//! ```text
//!            INFO in plaintext, or deferred
//!  accepted ───────────▶ Awaited ── 0x16 ──▶ InProgress ── complete ──▶ session
//!                           └── other input, if TLS is optional ───────────▲
//! ```
//!
//! `0x16` is the first byte of a TLS handshake. With `ocsp_peer`, a complete handshake is
//! `Checking` until [`revocation`](super::revocation) has accepted the client's certificates.
//!
//! One handshake costs as much CPU time as hundreds of messages. Its steps therefore run on worker
//! threads, so that a connection storm delays no message. Without workers, as in simulations, they
//! run inline.
//!
//! A connection is paused while a worker has its input. In TLS 1.3 a client sends its first data
//! together with its last handshake message, so a sensor can connect, publish and close before the
//! worker has run. Without the pause, the EOF would close the connection and discard that message.
//!
//! Invariant: during the handshake only TLS records are queued for the client, and at most two
//! short reads are buffered: one on a worker and one waiting for it.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use foldhash::quality::FixedState;
use hashbrown::HashMap;
use ringmesh_base::close::{CloseReason, ErrorText};
use ringmesh_base::ids::{ConnSlot, known};
use ringmesh_conn::{
    ClientTls, ConnectionKind, Disconnect, EngineOptions, PauseReason, ReadState, Timer,
};
use ringmesh_ring::{Time, Token};
use ringmesh_routing::outbound::{ReceiveMode, Wire};
use ringmesh_transport::Transport;
use ringmesh_transport::tls::ocsp::Role;
use ringmesh_transport::tls::{self, HandshakeFirst, Tls, TlsError};

use crate::NO_CONNECTION;
use crate::drivers::{Handshaker, Reloader};
use crate::owners::{Connections, Context};

/// The first byte of a TLS connection.
const HANDSHAKE_RECORD: u8 = 0x16;
/// The response to plaintext on a WebSocket listener with TLS.
const HTTPS_REQUIRED: &[u8] =
    b"HTTP/1.0 400 Bad Request\r\n\r\nThis port requires TLS: use a wss:// URL.\n";
/// The window of the handshake rate limit, and the interval of its warning.
const RATE_WINDOW: Duration = Duration::from_secs(1);

/// A fixed-window handshake rate limiter, shared by all shards.
#[derive(Debug, Default)]
pub struct HandshakeRate {
    /// The window's start in milliseconds, and in the low 20 bits its number of handshakes.
    window: AtomicU64,
    /// Connections rejected since the last warning.
    refused: AtomicU32,
}

impl HandshakeRate {
    /// Counts a handshake. Returns whether it exceeds the limit.
    fn is_exceeded(&self, now: Time, limit: u32) -> bool {
        const COUNT_BITS: u32 = 20;
        const COUNT: u64 = (1 << COUNT_BITS) - 1;
        let now = now.nanos() / 1_000_000;
        let next = |packed: u64| {
            let since = packed >> COUNT_BITS;
            let count = packed & COUNT;
            let is_over = packed == 0 || now.saturating_sub(since) >= 1000;
            Some(if is_over {
                now << COUNT_BITS | 1
            } else {
                since << COUNT_BITS | (count + 1).min(COUNT)
            })
        };
        // Relaxed: the counter synchronizes nothing.
        let before = self.window.try_update(Ordering::Relaxed, Ordering::Relaxed, next);
        let after = next(before.unwrap_or_else(|packed| packed)).unwrap_or_default();
        after & COUNT > u64::from(limit)
    }
}

/// One handshake step, for a worker thread.
pub struct HandshakeStep {
    /// The client.
    token: Token,
    address: IpAddr,
    tls: Box<Tls>,
    /// The bytes that arrived.
    wire: Vec<u8>,
    /// The time left until the handshake deadline.
    time_left: Duration,
}

/// The outcome of a step.
pub struct HandshakeStepDone {
    pub(crate) token: Token,
    tls: Box<Tls>,
    /// Application data that followed the handshake.
    plaintext: Vec<u8>,
    error: Option<TlsError>,
}

impl HandshakeStep {
    /// The client's address.
    #[must_use]
    pub const fn address(&self) -> IpAddr {
        self.address
    }

    /// Whether the handshake has timed out, if the step has `waited` this long.
    #[must_use]
    pub fn is_late(&self, waited: Duration) -> bool {
        waited > self.time_left
    }

    /// Runs the step, unless it has `waited` past the deadline; a timer then closes the connection.
    #[must_use]
    pub fn run(mut self, waited: Duration) -> HandshakeStepDone {
        let mut plaintext = Vec::new();
        let is_late = self.is_late(waited);
        let opened = if is_late {
            Ok(())
        } else {
            self.tls.open(&mut Vec::new(), &self.wire, &mut plaintext)
        };
        HandshakeStepDone { token: self.token, tls: self.tls, plaintext, error: opened.err() }
    }
}

/// What a step of a handshake leaves for the reader of the connection to do.
#[must_use]
pub(crate) enum TlsProgress {
    /// Nothing: the handshake goes on, or has failed.
    Pending,
    /// TLS is optional and the peer does not use it. Its input is to be read as it is.
    Plaintext,
    /// The connection was paused while a worker had its state, and needs more input now.
    Unpaused,
    /// The session has begun.
    Complete {
        /// Application data that came with the end of the handshake.
        plaintext: Vec<u8>,
        /// Records that arrived while a worker had the state.
        undecoded: Vec<u8>,
    },
}

/// Submits a step to a worker without blocking.
pub type HandshakeOffload = Box<dyn Fn(HandshakeStep) + Send>;

/// Handshakes in progress.
pub(crate) struct Handshakes {
    entries: HashMap<ConnSlot, Entry, FixedState>,
    pub(crate) offload: Option<HandshakeOffload>,
}

struct Entry {
    stage: Stage,
    /// INFO has been sent in plaintext.
    has_sent_info: bool,
    due: Time,
}

enum Stage {
    /// Nothing has arrived.
    Awaited,
    /// The handshake has started.
    InProgress {
        /// The TLS state; `None` while a worker has it.
        tls: Option<Box<Tls>>,
        /// Bytes that arrived meanwhile.
        waiting: Vec<u8>,
    },
    /// The control plane checks the client's certificates for revocation. The connection is
    /// paused, so that an EOF does not discard what the client has sent before it.
    Checking {
        tls: Box<Tls>,
        /// Bytes that arrived meanwhile.
        waiting: Vec<u8>,
    },
}

impl Handshakes {
    pub(crate) fn new(seed: u64) -> Self {
        let entries = HashMap::with_hasher(FixedState::with_seed(seed));
        Self { entries, offload: None }
    }

    /// Whether a connection is in its handshake.
    pub(crate) fn has(&self, slot: ConnSlot) -> bool {
        self.entries.contains_key(&slot)
    }

    /// The state of a connection that the caller knows to be in its handshake.
    #[track_caller]
    fn known_mut(&mut self, slot: ConnSlot) -> Option<&mut Entry> {
        known(self.entries.get_mut(&slot), slot)
    }

    /// Drops the state of a connection.
    pub(crate) fn remove(&mut self, slot: ConnSlot) {
        self.entries.remove(&slot);
    }
}

impl Handshaker<'_> {
    /// The TLS options of a connection's listener.
    fn tls_at(&self, slot: ConnSlot) -> Option<Arc<ClientTls>> {
        let client = self.conns.sessions.known(slot)?;
        self.cx.options.tls_of(client.kind).cloned()
    }

    /// Prepares the handshake of an accepted connection. Returns false if its listener has no TLS.
    pub(crate) fn expect_handshake(&mut self, token: Token) -> bool {
        let slot = ConnSlot::of(token);
        let Some(tls) = self.tls_at(slot) else { return false };
        if let Some(link) = self.conns.links.known_mut(slot) {
            link.wire = Wire::Handshaking;
        }
        let has_sent_info = tls.first == HandshakeFirst::No;
        let due = self.cx.now + tls.timeout;
        let entry = Entry { stage: Stage::Awaited, has_sent_info, due };
        self.logins.handshakes.entries.insert(slot, entry);
        self.conns.timers.schedule(due, token, Timer::Handshake);
        if let HandshakeFirst::Within(delay) = tls.first {
            self.conns.timers.schedule(self.cx.now + delay, token, Timer::TlsFirstFallback);
        }
        // If TLS is optional, the client may never start a handshake, so `begin_handshake` applies
        // the rate limit instead.
        if !tls.is_optional {
            self.reject_if_rate_limited(slot, &tls);
        }
        true
    }

    /// Closes a connection that exceeds the handshake rate limit. Returns whether it did.
    fn reject_if_rate_limited(&mut self, slot: ConnSlot, tls: &ClientTls) -> bool {
        let is_refused =
            tls.rate > 0 && self.cx.shared.handshakes.is_exceeded(self.cx.now, tls.rate);
        if is_refused {
            // Relaxed: the count is only logged.
            if self.cx.shared.handshakes.refused.fetch_add(1, Ordering::Relaxed) == 0 {
                self.conns.timers.schedule(
                    self.cx.now + RATE_WINDOW,
                    NO_CONNECTION,
                    Timer::Throttled,
                );
            }
            let error = Some(ErrorText::ConnectionThrottling);
            self.closer()
                .close(slot, Disconnect { reason: CloseReason::TlsHandshakeFailure, error });
        }
        is_refused
    }

    /// The `handshake_first` fallback: sends INFO to a client that has not started TLS.
    pub(crate) fn on_tls_first_timeout(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        if let Some(entry) = self.logins.handshakes.entries.get_mut(&slot)
            && matches!(entry.stage, Stage::Awaited)
            && !std::mem::replace(&mut entry.has_sent_info, true)
        {
            self.send_info(slot);
        }
    }

    /// Handles the handshake timeout. If TLS is optional, a silent client continues in plaintext.
    pub(crate) fn on_tls_timeout(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        let is_optional = self.tls_at(slot).is_none_or(|tls| tls.is_optional);
        let Some(entry) = self.logins.handshakes.known_mut(slot) else { return };
        // The client has done its part, and the revocation check has a timeout of its own.
        if matches!(entry.stage, Stage::Checking { .. }) {
            return;
        }
        if matches!(entry.stage, Stage::Awaited) && entry.has_sent_info && is_optional {
            return self.continue_plaintext(token);
        }
        match self.conns.sessions.get(slot).map(|session| (session.kind, session.peer)) {
            Some((ConnectionKind::WebSocket, peer)) => {
                tracing::error!("websocket: TLS handshake error from {peer}: i/o timeout");
            }
            _ => self.conns.log_incomplete_handshake(self.cx, slot, "i/o timeout"),
        }
        self.closer().close(slot, CloseReason::TlsHandshakeFailure.into());
    }

    fn continue_plaintext(&mut self, token: Token) {
        let slot = ConnSlot::of(token);
        let entry = self.logins.handshakes.entries.remove(&slot);
        if let Some(link) = self.conns.links.known_mut(slot) {
            link.wire = Wire::Plaintext;
        }
        if entry.is_some_and(|entry| !entry.has_sent_info) {
            self.send_info(slot);
        }
        self.begin_session(token);
    }

    /// Handles the input of a connection that is in its handshake.
    pub(crate) fn feed_tls_handshake(&mut self, token: Token, bytes: &[u8]) -> TlsProgress {
        let slot = ConnSlot::of(token);
        let Some(entry) = self.logins.handshakes.known_mut(slot) else {
            return TlsProgress::Pending;
        };
        if let Some(link) = self.conns.links.known_mut(slot) {
            link.receive_mode = ReceiveMode::HANDSHAKE;
        }
        match &mut entry.stage {
            Stage::Awaited => self.begin_handshake(token, bytes),
            Stage::Checking { waiting, .. } => {
                waiting.extend_from_slice(bytes);
                TlsProgress::Pending
            }
            Stage::InProgress { tls, waiting } => {
                if let Some(tls) = tls.take() {
                    let time_left = entry.due - self.cx.now;
                    return self.advance_handshake(token, tls, bytes.to_vec(), time_left);
                }
                waiting.extend_from_slice(bytes);
                TlsProgress::Pending
            }
        }
    }

    /// Starts the handshake. If TLS is optional, the first byte selects TLS or plaintext.
    fn begin_handshake(&mut self, token: Token, bytes: &[u8]) -> TlsProgress {
        let slot = ConnSlot::of(token);
        let Some(options) = self.tls_at(slot) else {
            // A reload has switched TLS off meanwhile.
            self.continue_plaintext(token);
            return TlsProgress::Plaintext;
        };
        let Some(entry) = self.logins.handshakes.known_mut(slot) else {
            return TlsProgress::Pending;
        };
        let is_plaintext = bytes.first() != Some(&HANDSHAKE_RECORD);
        // With `handshake_first`, plaintext is allowed only once we have fallen back to sending
        // INFO.
        if is_plaintext && options.is_optional && entry.has_sent_info {
            self.continue_plaintext(token);
            return TlsProgress::Plaintext;
        }
        if is_plaintext
            && self
                .conns
                .sessions
                .get(slot)
                .is_some_and(|session| session.kind == ConnectionKind::WebSocket)
        {
            self.conns.send_static(slot, HTTPS_REQUIRED);
            return self.fail_handshake(slot, &TlsError::NotTls);
        }
        match Tls::accept(&options.acceptor) {
            Ok(tls) => {
                entry.stage = Stage::InProgress { tls: None, waiting: Vec::new() };
                let time_left = entry.due - self.cx.now;
                if options.is_optional && self.reject_if_rate_limited(slot, &options) {
                    return TlsProgress::Pending;
                }
                let tls = Box::new(tls);
                let wire = bytes.to_vec();
                self.advance_handshake(token, tls, wire, time_left)
            }
            Err(error) => self.fail_handshake(slot, &error),
        }
    }

    /// Runs the next step, and pauses the connection until its result has been applied.
    fn advance_handshake(
        &mut self,
        token: Token,
        tls: Box<Tls>,
        wire: Vec<u8>,
        time_left: Duration,
    ) -> TlsProgress {
        let slot = ConnSlot::of(token);
        let Some(client) = self.conns.sessions.known_mut(slot) else { return TlsProgress::Pending };
        client.publisher.pause(PauseReason::Login);
        let step = HandshakeStep { token, address: client.peer.ip(), tls, wire, time_left };
        // After a PROXY header a multishot receive may be armed, which would keep adding to
        // `waiting` while the worker runs.
        self.conns.stop_receiving(slot);
        match &self.logins.handshakes.offload {
            Some(offload) => {
                offload(step);
                TlsProgress::Pending
            }
            None => self.on_handshake_step(step.run(Duration::ZERO)),
        }
    }

    /// Applies the result of a handshake step.
    pub(crate) fn on_handshake_step(&mut self, done: HandshakeStepDone) -> TlsProgress {
        let HandshakeStepDone { token, mut tls, plaintext, error } = done;
        if !self.conns.links.is_live(token) || !self.logins.handshakes.has(ConnSlot::of(token)) {
            return TlsProgress::Pending;
        }
        let slot = ConnSlot::of(token);
        let has_output = match &error {
            // A peer that does not use TLS gets no alert.
            Some(error) => *error != TlsError::NotTls,
            // If the handshake is complete, or waits only for the revocation check, its last
            // records are sent later, together with the session's first output.
            None => tls.is_handshaking() && !tls.awaits_clearance(),
        };
        if has_output {
            self.conns.links.touch(slot);
            if let Some((link, pool)) = self.conns.links.known_with_pool(slot) {
                let mut block = pool.block(0);
                tls.take_output(&mut block);
                link.queue.append_block(pool, block);
            }
        }
        if let Some(error) = error {
            return self.fail_handshake(slot, &error);
        }
        let Some(entry) = self.logins.handshakes.known_mut(slot) else {
            return TlsProgress::Pending;
        };
        let Stage::InProgress { tls: stored, waiting } = &mut entry.stage else {
            return TlsProgress::Pending;
        };
        let waiting = std::mem::take(waiting);
        if let Some(check) = tls.take_peer_check() {
            entry.stage = Stage::Checking { tls, waiting };
            self.conns.request_peer_check(self.cx, token, check);
            return TlsProgress::Pending;
        }
        if !tls.is_handshaking() {
            let has_sent_info = entry.has_sent_info;
            return self.finish_tls_handshake(token, tls, has_sent_info, plaintext, waiting);
        }
        if waiting.is_empty() {
            *stored = Some(tls);
            if let Some(publisher) = self.conns.sessions.known_publisher_mut(slot) {
                publisher.state = ReadState::Ready;
            }
            TlsProgress::Unpaused
        } else {
            let time_left = entry.due - self.cx.now;
            self.advance_handshake(token, tls, waiting, time_left)
        }
    }

    /// Applies the result of a client's revocation check.
    pub(crate) fn on_client_checked(&mut self, token: Token, is_cleared: bool) -> TlsProgress {
        let slot = ConnSlot::of(token);
        if !is_cleared {
            return self.fail_handshake(slot, &TlsError::NotCleared(Role::Client));
        }
        let entry = self.logins.handshakes.entries.remove(&slot);
        let Some(Entry { stage: Stage::Checking { mut tls, waiting }, has_sent_info, .. }) = entry
        else {
            unreachable!("a connection stays in this stage until its check ends")
        };
        let mut plaintext = Vec::new();
        match tls.clear_peer().and_then(|()| tls.open(&mut Vec::new(), &[], &mut plaintext)) {
            Ok(()) => self.finish_tls_handshake(token, tls, has_sent_info, plaintext, waiting),
            Err(error) => self.fail_handshake(slot, &error),
        }
    }

    /// Starts the session.
    fn finish_tls_handshake(
        &mut self,
        token: Token,
        tls: Box<Tls>,
        has_sent_info: bool,
        plaintext: Vec<u8>,
        undecoded: Vec<u8>,
    ) -> TlsProgress {
        let slot = ConnSlot::of(token);
        self.logins.handshakes.remove(slot);
        // A reload may have changed `pinned_certs` during the handshake.
        if self.tls_at(slot).is_some_and(|options| !satisfies_pins(&tls, &options.pins)) {
            return self.fail_handshake(slot, &TlsError::NotPinned);
        }
        let Some(link) = self.conns.links.known_mut(slot) else { return TlsProgress::Pending };
        // From here on, whatever is in the queue gets encrypted, so no handshake record may be left
        // there. A well-behaved client cannot have finished without receiving them all.
        if link.queue.has_work() {
            self.closer().close(slot, CloseReason::TlsHandshakeFailure.into());
            self.closer().abort(slot);
            return TlsProgress::Pending;
        }
        link.wire = Wire::Sealed(Box::new(Transport::from(tls)));
        let Some(client) = self.conns.sessions.known_mut(slot) else { return TlsProgress::Pending };
        client.is_tls_first = !has_sent_info && client.kind == ConnectionKind::Client;
        client.publisher.state = ReadState::Ready;
        self.on_transport_ready(token, !has_sent_info);
        self.conns.links.touch(slot);
        TlsProgress::Complete { plaintext, undecoded }
    }

    fn fail_handshake(&mut self, slot: ConnSlot, error: &TlsError) -> TlsProgress {
        if *error == TlsError::NotTls {
            self.conns.log_incomplete_handshake(self.cx, slot, error);
        } else {
            self.conns.log(self.cx).error(slot, format_args!("TLS handshake error: {error}"));
        }
        self.closer().close(slot, CloseReason::TlsHandshakeFailure.into());
        TlsProgress::Pending
    }
}

impl Context {
    /// Whether INFO is withheld on accept, because of the protocol or `handshake_first`.
    pub(crate) fn defers_info(&self, kind: ConnectionKind) -> bool {
        let tls = self.options.tls_of(kind);
        kind.profile().peer_sends_first || tls.is_some_and(|tls| tls.first != HandshakeFirst::No)
    }

    /// Logs the number of rate-limited connections.
    pub(crate) fn log_throttled(&self) {
        let refused = self.shared.handshakes.refused.swap(0, Ordering::Relaxed);
        tracing::warn!("Rejected {refused} connections due to TLS rate limiting");
    }
}

impl Connections {
    /// Logs a peer that does not complete TLS. Among clients that is usually a health check or a
    /// port scan, but among leaf nodes a mismatch of `handshake_first`.
    pub(crate) fn log_incomplete_handshake(
        &self,
        cx: &Context,
        slot: ConnSlot,
        cause: impl fmt::Display,
    ) {
        if self.sessions.get(slot).is_some_and(|session| session.kind.is_leaf()) {
            self.log(cx).error(slot, format_args!("TLS leafnode handshake error: {cause}"));
        } else {
            self.log(cx).debug(slot, format_args!("TLS handshake error: {cause}"));
        }
    }

    /// The TLS state of a connection, if it has any.
    pub(crate) fn tls_session(&self, slot: ConnSlot) -> Option<&Tls> {
        self.links.at(slot)?.wire.transport()?.tls_layer()
    }

    /// Fails if a connection with unparsed input is in its TLS handshake. TLS yields no data
    /// before the handshake is complete, so that input arrived in clear.
    pub(crate) fn reject_plaintext(&self, cx: &Context, slot: ConnSlot) -> Result<(), Disconnect> {
        if !self.tls_session(slot).is_some_and(Tls::is_handshaking) {
            return Ok(());
        }
        self.log(cx).error(slot, "TLS handshake error: plaintext received before the handshake");
        Err(Disconnect { reason: CloseReason::TlsHandshakeFailure, error: None })
    }
}

impl Reloader<'_> {
    /// The two sets of pinned certificates that can apply to a connection: the set of its listener,
    /// and for a protocol that is tunnelled over WebSocket, the set of that protocol's own
    /// listener. Connections that we dial to a hub are not covered, since they reconnect when their
    /// pins change.
    fn pins_of<'a>(&self, slot: ConnSlot, options: &'a EngineOptions) -> [&'a [String]; 2] {
        let of = |kind| options.tls_of(kind).map_or(&[][..], |tls| &tls.pins);
        match self.conns.sessions.get(slot) {
            Some(client) if client.is_tunnelled() => {
                [of(ConnectionKind::WebSocket), of(client.kind.native())]
            }
            Some(client) => [of(client.kind.native()), &[]],
            None if self.conns.sessions.is_route(slot) => {
                [options.routes.tls.as_ref().map_or(&[][..], |tls| &tls.pins), &[]]
            }
            None => [&[], &[]],
        }
    }

    /// Closes connections of every kind whose key is no longer pinned.
    pub(crate) fn recheck_pins(&mut self, earlier: &EngineOptions) {
        let is_unpinned = |slot: &ConnSlot| {
            let Some(tls) = self.conns.tls_session(*slot) else { return false };
            let sets = self.pins_of(*slot, &self.cx.options);
            sets != self.pins_of(*slot, earlier)
                && !sets.iter().all(|pins| satisfies_pins(tls, pins))
        };
        let unpinned: Vec<_> =
            self.conns.links.iter().map(|(slot, _)| slot).filter(is_unpinned).collect();
        for slot in unpinned {
            self.closer().close(slot, CloseReason::TlsHandshakeFailure.into());
        }
    }

    /// Closes the inbound routes and gateways whose certificate lacks a newly required name.
    pub(crate) fn recheck_server_names(&mut self, earlier: &EngineOptions) {
        let is_refused = |slot: &ConnSlot| {
            let [now, before] = [&*self.cx.options, earlier].map(|options| {
                if self.conns.sessions.is_route(*slot) {
                    return options.routes.tls.as_ref()?.names.as_ref();
                }
                self.conns.sessions.get(*slot).filter(|session| session.kind.is_gateway())?;
                options.gateways.as_ref()?.names.as_ref()
            });
            if now == before {
                return false;
            }
            let Some(names) = now else { return false };
            let certificate = self.conns.tls_session(*slot).and_then(Tls::client_certificate);
            certificate.is_some_and(|certificate| !names.admit(certificate.der()))
        };
        let refused: Vec<_> =
            self.conns.links.iter().map(|(slot, _)| slot).filter(is_refused).collect();
        for slot in refused {
            self.closer().close(slot, CloseReason::AuthenticationFailure.into());
        }
    }
}

/// Whether the peer's key is pinned. An empty set allows any peer.
fn satisfies_pins(tls: &Tls, pins: &[String]) -> bool {
    pins.is_empty()
        || tls
            .peer_certificates()
            .first()
            .is_some_and(|certificate| tls::is_pinned(certificate, pins))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handshake_rate_limit_resets_every_second() {
        let rate = HandshakeRate::default();
        let passed = |at: u64| {
            // A realistic clock value, to exercise the packing.
            let now = Time::ZERO + Duration::from_secs(1 << 31) + Duration::from_millis(at);
            (0..7).map(|_| usize::from(!rate.is_exceeded(now, 3))).sum::<usize>()
        };
        assert_eq!([passed(5000), passed(5999), passed(6000), passed(9000)], [3, 0, 3, 3]);
    }
}
