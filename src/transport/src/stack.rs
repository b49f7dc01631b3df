//! The layers of one connection, between its socket and its protocol.
//!
//! ```text
//! protocol bytes ── seal ─▶ S2 or WebSocket ─▶ TLS ─▶ wire bytes
//! protocol bytes ◀─ open ── S2 or WebSocket ◀─ TLS ◀─ wire bytes
//! ```
//!
//! Every layer is optional, and S2 or WebSocket framing can be added while the connection runs. For
//! example, a route completes its TLS handshake and exchanges INFO, and only then turns on S2. Data
//! between two layers passes through buffers in `Scratch`, which all connections of a shard share,
//! so an idle connection holds no such buffer.

use std::fmt;
use std::time::Duration;

use ringmesh_base::ids::AccountId;
use ringmesh_ring::Time;

use super::adaptive::AdaptiveLevel;
use super::s2::{Decoder, Encoder, Progress, S2Error};
use super::tls::{RECORD_BYTES, Tls, TlsError};
use super::websocket::upgrade::Cookies;
use super::websocket::{Deflate, FrameError, Limits, WebSocket};
use super::{Compression, Level, Mode};

/// Scratch buffers and tables shared by all connections of a shard. No connection depends on what
/// they hold between calls.
#[derive(Default)]
pub struct Scratch {
    encoder: Encoder,
    /// Data between TLS and the layer above it, in either direction.
    staging: Vec<u8>,
    /// The buffer for in-place TLS decryption.
    decrypt_buffer: Vec<u8>,
    deflate: Deflate,
}

/// The capacity that `staging` keeps between calls: the most that one iteration of the event loop
/// seals.
const STAGING_CAPACITY_MAX: usize = 512 << 10;

/// The transport layers of one connection.
#[derive(Default)]
pub struct Transport {
    tls: Option<Box<Tls>>,
    s2: Option<Box<S2>>,
    websocket: Option<Box<WebSocket>>,
    counts: TransportCounts,
}

struct S2 {
    decoder: Decoder,
    /// The requested level.
    level: Level,
    /// Lowers the level when its CPU cost is not justified. Only with `s2_auto`.
    adaptive: Option<AdaptiveLevel>,
}

impl S2 {
    fn level(&self) -> Level {
        self.adaptive.as_ref().map_or(self.level, |adaptive| adaptive.level(self.level))
    }
}

/// Byte counts on both sides of a transport, from which the compression ratio follows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransportCounts {
    /// Wire bytes received.
    pub wire_in: u64,
    /// Plaintext bytes received.
    pub protocol_in: u64,
    /// Plaintext bytes sent.
    pub protocol_out: u64,
    /// Wire bytes sent, including the handshake.
    pub wire_out: u64,
}

/// A fatal transport error.
#[derive(Clone, Debug, PartialEq)]
pub enum TransportError {
    /// The TLS layer failed.
    Tls(TlsError),
    /// The S2 stream is invalid, or expands to more bytes than `Transport::set_budget` allows.
    S2(S2Error),
    /// The peer violated the WebSocket protocol.
    Frames(FrameError),
}

impl Transport {
    /// A transport without layers.
    #[must_use]
    pub fn plaintext() -> Self {
        Self::default()
    }

    /// A transport that starts with TLS.
    #[must_use]
    pub fn tls(tls: Tls) -> Self {
        Self { tls: Some(Box::new(tls)), ..Self::default() }
    }

    /// Whether the peer sent a TLS `close_notify` or a WebSocket Close frame.
    #[must_use]
    pub fn peer_has_closed(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.peer_has_closed())
            || self.websocket.as_ref().is_some_and(|websocket| websocket.peer_has_closed())
    }

    /// Enables WebSocket framing. Output that is already sealed is unaffected.
    pub fn frame(&mut self, websocket: WebSocket) {
        self.websocket = Some(Box::new(websocket));
    }

    /// Sets the size limit for compressed WebSocket messages.
    pub fn set_message_limits(&mut self, limits: Limits) {
        if let Some(websocket) = &mut self.websocket {
            websocket.set_limits(limits);
        }
    }

    /// Lets a WebSocket reuse the compressed output of its account's other connections.
    pub fn set_account(&mut self, account: AccountId) {
        if let Some(websocket) = &mut self.websocket {
            websocket.account = Some(account);
        }
    }

    /// Credentials from the cookies of the WebSocket handshake.
    #[must_use]
    pub fn cookies(&self) -> Option<&Cookies> {
        self.websocket.as_ref().map(|websocket| websocket.cookies())
    }

    /// Sets the WebSocket Close frame, unless one is already set.
    pub fn set_close_frame(&mut self, status: u16, text: &str) {
        if let Some(websocket) = &mut self.websocket {
            websocket.set_close_frame(status, text);
        }
    }

    /// Whether a WebSocket Close frame has yet to be sent.
    #[must_use]
    pub fn has_pending_close(&self) -> bool {
        self.websocket.as_ref().is_some_and(|websocket| websocket.has_pending_close())
    }

    /// The TLS layer, if there is one.
    #[must_use]
    pub fn tls_layer(&self) -> Option<&Tls> {
        self.tls.as_deref()
    }

    /// The TLS layer, for its revocation check.
    pub fn tls_layer_mut(&mut self) -> Option<&mut Tls> {
        self.tls.as_deref_mut()
    }

    /// Whether there are no layers, so that data need not be copied.
    #[must_use]
    pub const fn is_passthrough(&self) -> bool {
        self.tls.is_none() && self.s2.is_none() && self.websocket.is_none()
    }

    /// The outbound compression level, or `None` without S2.
    #[must_use]
    pub fn level(&self) -> Option<Level> {
        self.s2.as_ref().map(|s2| s2.level())
    }

    /// Whether the TLS handshake is in progress.
    #[must_use]
    pub fn is_handshaking(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_handshaking())
    }

    /// Whether [`take_output`](Self::take_output) has output.
    #[must_use]
    pub fn wants_write(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.wants_write())
            || self.websocket.as_ref().is_some_and(|websocket| websocket.wants_write())
    }

    /// Appends the layers' own output: handshake data, control frames and, after an error, the TLS
    /// alert.
    pub fn take_output(&mut self, wire: &mut Vec<u8>) {
        let before = wire.len();
        self.write_frames(wire, WebSocket::take_output);
        if let Some(tls) = &mut self.tls {
            tls.take_output(wire);
        }
        self.counts.wire_out += (wire.len() - before) as u64;
    }

    /// The byte counts so far.
    #[must_use]
    pub const fn counts(&self) -> TransportCounts {
        self.counts
    }

    /// Decodes `wire` and appends the protocol bytes to `decoded`.
    ///
    /// Decompression is incremental. On [`Progress::Paused`], consume the output and call again
    /// with empty input.
    ///
    /// # Errors
    /// If the input is invalid. The connection must be closed.
    pub fn open(
        &mut self,
        scratch: &mut Scratch,
        wire: &[u8],
        decoded: &mut Vec<u8>,
    ) -> Result<Progress, TransportError> {
        self.counts.wire_in += wire.len() as u64;
        let before = decoded.len();
        if let Some(websocket) = &mut self.websocket {
            let Scratch { staging, decrypt_buffer, deflate, .. } = scratch;
            let frames = match &mut self.tls {
                None => wire,
                Some(tls) => {
                    staging.clear();
                    tls.open(decrypt_buffer, wire, staging)?;
                    staging
                }
            };
            let progress = websocket.open(deflate, frames, decoded)?;
            self.counts.protocol_in += (decoded.len() - before) as u64;
            return Ok(progress);
        }
        let progress = match (&mut self.tls, &mut self.s2) {
            (None, None) => {
                decoded.extend_from_slice(wire);
                Progress::Done
            }
            (Some(tls), None) => {
                tls.open(&mut scratch.decrypt_buffer, wire, decoded)?;
                Progress::Done
            }
            (None, Some(s2)) => s2.decoder.open(wire, decoded)?,
            (Some(tls), Some(s2)) => {
                scratch.staging.clear();
                tls.open(&mut scratch.decrypt_buffer, wire, &mut scratch.staging)?;
                s2.decoder.open(&scratch.staging, decoded)?
            }
        };
        self.counts.protocol_in += (decoded.len() - before) as u64;
        Ok(progress)
    }

    /// Buffers S2 input that arrives while [`open`](Self::open) is paused. WebSocket input needs no
    /// such call: `open` queues it behind the buffered data.
    ///
    /// # Errors
    /// If the input is invalid. The connection must be closed.
    pub fn keep(&mut self, scratch: &mut Scratch, wire: &[u8]) -> Result<(), TransportError> {
        self.counts.wire_in += wire.len() as u64;
        match (&mut self.tls, &mut self.s2) {
            (None, Some(s2)) => s2.decoder.keep(wire),
            (Some(tls), Some(s2)) => {
                scratch.staging.clear();
                tls.open(&mut scratch.decrypt_buffer, wire, &mut scratch.staging)?;
                s2.decoder.keep(&scratch.staging);
            }
            (_, None) => debug_assert!(false, "only S2 keeps"),
        }
        Ok(())
    }

    /// The number of buffered input bytes.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        let websocket_bytes =
            self.websocket.as_ref().map_or(0, |websocket| websocket.buffered_bytes());
        self.s2.as_ref().map_or(websocket_bytes, |s2| s2.decoder.buffered_bytes())
    }

    /// Encodes `unsealed` and appends it to `wire`. Output must be sent in the order it was sealed.
    /// Check [`seal_error`](Self::seal_error) before sending it.
    pub fn seal<'a>(
        &mut self,
        scratch: &mut Scratch,
        unsealed: impl IntoIterator<Item = &'a [u8]>,
        wire: &mut Vec<u8>,
    ) {
        let before = wire.len();
        let mut protocol_out = 0;
        let unsealed = unsealed.into_iter().inspect(|slice| protocol_out += slice.len() as u64);
        match (&mut self.websocket, &mut self.tls, &self.s2) {
            (Some(websocket), None, _) => websocket.seal(&mut scratch.deflate, unsealed, wire),
            (Some(websocket), Some(tls), _) => {
                scratch.staging.clear();
                websocket.seal(&mut scratch.deflate, unsealed, &mut scratch.staging);
                tls.seal(&scratch.staging, wire);
            }
            (None, None, None) => unsealed.for_each(|slice| wire.extend_from_slice(slice)),
            (None, None, Some(s2)) => scratch.encoder.seal(s2.level(), unsealed, wire),
            (None, Some(tls), None) => seal_slices(tls, &mut scratch.staging, unsealed, wire),
            (None, Some(tls), Some(s2)) => {
                scratch.staging.clear();
                scratch.encoder.seal(s2.level(), unsealed, &mut scratch.staging);
                tls.seal(&scratch.staging, wire);
                scratch.staging.clear();
                scratch.staging.shrink_to(STAGING_CAPACITY_MAX);
            }
        }
        self.counts.protocol_out += protocol_out;
        self.counts.wire_out += (wire.len() - before) as u64;
    }

    /// Why output was lost. Nothing more is sealed, and the connection must be closed.
    #[must_use]
    pub fn seal_error(&self) -> Option<&TlsError> {
        self.tls.as_ref()?.seal_error()
    }

    /// Enables S2 in both directions.
    ///
    /// `leftover` is input that was already read past the last uncompressed line. It is
    /// decompressed into `decoded`. The peer's input may expand to at most `byte_budget` bytes
    /// until [`set_budget`](Self::set_budget) is called.
    ///
    /// # Errors
    /// If `leftover` is not valid S2.
    pub fn compress(
        &mut self,
        level: Level,
        byte_budget: usize,
        leftover: &[u8],
        decoded: &mut Vec<u8>,
    ) -> Result<Progress, TransportError> {
        let mut s2 = S2 { decoder: Decoder::new(byte_budget), level, adaptive: None };
        let before = decoded.len();
        let progress = s2.decoder.open(leftover, decoded)?;
        self.counts.protocol_in += (decoded.len() - before) as u64;
        // `open` ran without S2 when `leftover` arrived, and so has counted these compressed bytes
        // as protocol bytes. Take them out again.
        self.counts.protocol_in -= (leftover.len() as u64).min(self.counts.protocol_in);
        self.s2 = Some(Box::new(s2));
        Ok(progress)
    }

    /// Takes over the compression settings and the counts from `previous`, when a link between
    /// servers continues on a new socket. Both directions start a new S2 stream. The peer has
    /// already logged in, so its input has no budget.
    pub fn succeed(&mut self, previous: Self) {
        self.s2 = previous.s2.map(|s2| Box::new(S2 { decoder: Decoder::new(usize::MAX), ..*s2 }));
        self.counts.wire_in += previous.counts.wire_in;
        self.counts.protocol_in += previous.counts.protocol_in;
        self.counts.protocol_out += previous.counts.protocol_out;
        self.counts.wire_out += previous.counts.wire_out;
    }

    /// Sets the compression level for later calls of `seal`. If `is_adaptive`, a lower level is
    /// used while the CPU cost is not justified. Has no effect without S2.
    pub(crate) fn set_level(&mut self, level: Level, is_adaptive: bool) {
        if let Some(s2) = &mut self.s2 {
            s2.level = level;
            if is_adaptive != s2.adaptive.is_some() {
                s2.adaptive = is_adaptive.then(AdaptiveLevel::default);
            }
        }
    }

    /// Selects the level for a new RTT measurement.
    pub fn choose_level(&mut self, compression: &Compression, rtt: Duration) {
        self.set_level(compression.level(rtt), compression.mode == Mode::Auto);
    }

    /// Records that sealing the bytes counted since `before` took `elapsed`.
    pub fn record_compression(&mut self, now: Time, before: TransportCounts, elapsed: Duration) {
        let protocol = self.counts.protocol_out - before.protocol_out;
        let wire = self.counts.wire_out - before.wire_out;
        if let Some(s2) = &mut self.s2
            && let Some(adaptive) = &mut s2.adaptive
        {
            adaptive.record(now, s2.level, protocol, wire, elapsed);
        }
    }

    /// Sets how many more bytes S2 input may expand to. The limit keeps a peer that has not logged
    /// in from causing much work, and is `usize::MAX` for an authenticated peer.
    pub fn set_budget(&mut self, byte_budget: usize) {
        if let Some(s2) = &mut self.s2 {
            s2.decoder.set_budget(byte_budget);
        }
    }

    /// Appends the WebSocket Close frame and the TLS `close_notify`, as applicable.
    pub fn close(&mut self, wire: &mut Vec<u8>) {
        self.write_frames(wire, WebSocket::close);
        if let Some(tls) = &mut self.tls {
            tls.close(wire);
        }
    }
}

impl Transport {
    /// Appends WebSocket control frames, encrypted if TLS is enabled.
    fn write_frames(&mut self, wire: &mut Vec<u8>, write: fn(&mut WebSocket, &mut Vec<u8>)) {
        let Some(websocket) = &mut self.websocket else { return };
        match &mut self.tls {
            None => write(websocket, wire),
            Some(tls) => {
                let mut frames = Vec::new();
                write(websocket, &mut frames);
                if !frames.is_empty() {
                    tls.seal(&frames, wire);
                }
            }
        }
    }
}

/// Coalesces small slices into fewer TLS records. Slices that fill a record are not copied.
fn seal_slices<'a>(
    tls: &mut Tls,
    run: &mut Vec<u8>,
    unsealed: impl Iterator<Item = &'a [u8]>,
    wire: &mut Vec<u8>,
) {
    run.clear();
    for slice in unsealed {
        if slice.len() < RECORD_BYTES {
            run.extend_from_slice(slice);
            continue;
        }
        if !run.is_empty() {
            tls.seal(run, wire);
            run.clear();
        }
        tls.seal(slice, wire);
    }
    if !run.is_empty() {
        tls.seal(run, wire);
    }
    run.clear();
    run.shrink_to(STAGING_CAPACITY_MAX);
}

impl From<FrameError> for TransportError {
    fn from(error: FrameError) -> Self {
        Self::Frames(error)
    }
}

impl From<Box<Tls>> for Transport {
    fn from(tls: Box<Tls>) -> Self {
        Self { tls: Some(tls), ..Self::default() }
    }
}

impl From<TlsError> for TransportError {
    fn from(error: TlsError) -> Self {
        Self::Tls(error)
    }
}

impl From<S2Error> for TransportError {
    fn from(error: S2Error) -> Self {
        Self::S2(error)
    }
}

impl fmt::Display for TransportError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tls(error) => error.fmt(f),
            Self::S2(error) => error.fmt(f),
            Self::Frames(error) => error.fmt(f),
        }
    }
}

impl std::error::Error for TransportError {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::tests::TestCa;
    use crate::tls::{TlsAcceptor, TlsConnector};

    /// Two servers' ends of one route.
    struct Route {
        scratch: Scratch,
        near: Transport,
        far: Transport,
    }

    impl Route {
        fn plaintext() -> Self {
            let near = Transport::plaintext();
            let far = Transport::plaintext();
            Self { scratch: Scratch::default(), near, far }
        }

        fn tls() -> Self {
            let ca = TestCa::new();
            let options = ca.options(&["a.test"]);
            let near = Tls::connect(&TlsConnector::new(&options).unwrap(), "a.test").unwrap();
            let far = Tls::accept(&TlsAcceptor::new(&options).unwrap()).unwrap();
            let near = Transport::tls(near);
            let far = Transport::tls(far);
            let mut route = Self { scratch: Scratch::default(), near, far };
            while route.near.wants_write() || route.far.wants_write() {
                let mut there = Vec::new();
                let mut back = Vec::new();
                let mut decoded = Vec::new();
                route.near.take_output(&mut there);
                let opened = route.far.open(&mut route.scratch, &there, &mut decoded);
                assert_eq!(opened, Ok(Progress::Done));
                route.far.take_output(&mut back);
                let opened = route.near.open(&mut route.scratch, &back, &mut decoded);
                assert_eq!(opened, Ok(Progress::Done));
                assert!(decoded.is_empty());
            }
            assert!(!route.near.is_handshaking() && !route.far.is_handshaking());
            route
        }

        /// Seals `unsealed` at the near end and returns the wire bytes.
        fn seal(&mut self, unsealed: &[u8]) -> Vec<u8> {
            let mut wire = Vec::new();
            // Three-byte slices imitate a queue of small messages.
            self.near.seal(&mut self.scratch, unsealed.chunks(3), &mut wire);
            wire
        }

        fn open(&mut self, wire: &[u8]) -> Result<Vec<u8>, TransportError> {
            let mut decoded = Vec::new();
            let mut progress = self.far.open(&mut self.scratch, wire, &mut decoded)?;
            while progress == Progress::Paused {
                progress = self.far.open(&mut self.scratch, &[], &mut decoded)?;
            }
            Ok(decoded)
        }
    }

    #[test]
    fn websocket_output_is_counted() {
        for mut route in [Route::plaintext(), Route::tls()] {
            let before = route.near.counts().wire_out;
            let agreed = crate::websocket::upgrade::Negotiated::default();
            route.near.frame(WebSocket::new(agreed, b"HTTP".to_vec(), Limits { message_max: 0 }));
            let mut wire = Vec::new();
            route.near.take_output(&mut wire);
            wire.extend(route.seal(b"PING\r\n"));
            let counts = route.near.counts();
            assert_eq!((counts.protocol_out, counts.wire_out - before), (6, wire.len() as u64));
        }
    }

    #[test]
    fn large_slices_are_sealed_in_order_without_coalescing() {
        let mut route = Route::tls();
        let bytes: Vec<u8> = (0..200_000_u32).map(|n| n.to_le_bytes()[0]).collect();
        let mut seal = |lens: &[usize]| {
            let mut rest = &bytes[..];
            let mut wire = Vec::new();
            let slices = lens.iter().map(|len| rest.split_off(..*len).unwrap());
            route.near.seal(&mut route.scratch, slices, &mut wire);
            (route.open(&wire).unwrap(), route.scratch.staging.capacity())
        };
        assert_eq!(seal(&[48 << 10]), (bytes[..48 << 10].to_vec(), 0));
        let (opened, _) = seal(&[5, 16 << 10, 7, 9, 50_000, 1]);
        assert_eq!(opened, bytes[..22 + (16 << 10) + 50_000]);
    }

    /// Enables S2 on one end and returns the decompressed `leftover`.
    fn switch(end: &mut Transport, level: Level, budget: usize, leftover: &[u8]) -> Vec<u8> {
        let mut decoded = Vec::new();
        assert_eq!(end.compress(level, budget, leftover, &mut decoded), Ok(Progress::Done));
        decoded
    }

    #[test]
    fn reader_switches_to_s2_after_the_last_uncompressed_line() {
        for mut route in [Route::plaintext(), Route::tls()] {
            let info = b"INFO {\"compression\":\"s2_fast\"}\r\n";
            let mut wire = route.seal(info);
            switch(&mut route.near, Level::Fast, usize::MAX, b"");
            assert_eq!(route.near.level(), Some(Level::Fast));
            wire.extend(route.seal(b"PING\r\n"));

            // All of it arrives in one read, and the reader learns from the line that it must
            // switch.
            let opened = route.open(&wire).unwrap();
            let (line, leftover) = opened.split_at(info.len());
            assert_eq!(line, info);
            let decoded = switch(&mut route.far, Level::Fast, usize::MAX, leftover);
            assert_eq!(decoded, b"PING\r\n");
            assert_eq!(route.far.counts().protocol_in, info.len() as u64 + 6);

            // A flush that is split inside a chunk.
            let wire = route.seal(b"PONG\r\n");
            let (first, second) = wire.split_at(wire.len() / 2);
            let mut decoded = route.open(first).unwrap();
            decoded.extend(route.open(second).unwrap());
            assert_eq!(decoded, b"PONG\r\n");
        }
    }

    #[test]
    fn uncompressed_text_after_the_switch_is_refused() {
        let mut route = Route::plaintext();
        let switched = route.far.compress(Level::Fast, usize::MAX, b"PING\r\n", &mut Vec::new());
        assert_eq!(switched, Err(TransportError::S2(S2Error::NoIdentifier)));
    }

    #[test]
    fn a_level_changes_from_one_flush_to_the_next() {
        for mut route in [Route::plaintext(), Route::tls()] {
            switch(&mut route.near, Level::Uncompressed, usize::MAX, b"");
            switch(&mut route.far, Level::Best, usize::MAX, b"");
            let text = b"RMSG $G orders.eu 5\r\nhello\r\n".repeat(2000);
            let mut lengths = Vec::new();
            for level in [Level::Uncompressed, Level::Fast, Level::Best] {
                route.near.set_level(level, false);
                let wire = route.seal(&text);
                lengths.push(wire.len());
                assert!(route.open(&wire).as_ref() == Ok(&text), "{level:?}");
            }
            assert!(lengths[0] > text.len() && lengths[1] * 50 < text.len(), "{lengths:?}");
            let near = route.near.counts();
            let far = route.far.counts();
            assert_eq!(near.protocol_out, 3 * text.len() as u64);
            assert_eq!((near.protocol_out, near.wire_out), (far.protocol_in, far.wire_in));
        }
    }

    #[test]
    fn unauthenticated_peer_has_a_decompression_budget() {
        let mut route = Route::tls();
        switch(&mut route.near, Level::Fast, usize::MAX, b"");
        switch(&mut route.far, Level::Fast, 1000, b"");
        let wire = route.seal(&[b'x'; 900]);
        assert_eq!(route.open(&wire).map(|decoded| decoded.len()), Ok(900));
        let wire = route.seal(&[b'x'; 900]);
        let over = TransportError::S2(S2Error::OverBudget { left: 100 });
        assert_eq!(route.open(&wire), Err(over));
    }
}
