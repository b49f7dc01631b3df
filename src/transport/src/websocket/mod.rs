//! WebSocket framing (RFC 6455), without I/O.
//!
//! For NATS, frames just carry a byte stream, and their boundaries have no meaning. The payload of
//! an uncompressed frame is therefore passed on as it arrives, without waiting for the end of the
//! frame. A compressed message is collected first and then inflated at once, so that a connection
//! needs no decompressor of its own. Pings and Close frames are answered here.
//!
//! `wire` always holds the encoded form.
//!
//! Invariant: at most one compressed message is buffered, no message inflates beyond
//! [`Limits::message_max`], and the output of one call is bounded.

mod deflate;
#[cfg(test)]
mod tests;
pub mod upgrade;

use std::fmt;

pub use deflate::Deflate;
use ringmesh_base::ids::AccountId;

use super::Progress;

/// Bounds on what a peer sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of a compressed message, both before and after inflation.
    pub message_max: usize,
}

/// One end of a WebSocket connection after the handshake.
pub struct WebSocket {
    limits: Limits,
    /// The account of the peer, once it has logged in.
    pub(super) account: Option<AccountId>,
    /// Whether `permessage-deflate` was negotiated.
    compresses: bool,
    /// Whether inbound frames must be masked.
    is_masked: bool,
    /// The RNG state for masking keys, if outbound frames are masked.
    mask_seed: Option<u64>,
    /// Maximum outbound frame payload. Some browsers are slow with large frames.
    frame_max: usize,
    /// The partially received frame header.
    header: [u8; HEADER_MAX],
    header_len: u8,
    frame: Option<Frame>,
    /// Whether the current message is compressed; `None` between messages.
    message: Option<bool>,
    /// The compressed message being reassembled.
    compressed: Vec<u8>,
    /// Input that has not been decoded yet.
    buffered: Vec<u8>,
    /// The payload of a control frame.
    control: Vec<u8>,
    /// The pending handshake response and Pong frames.
    outgoing: Vec<u8>,
    /// The state of the outbound Close frame.
    close_frame: CloseFrame,
    peer_has_closed: bool,
    cookies: upgrade::Cookies,
}

/// The frame whose payload is being received.
#[derive(Clone, Copy)]
struct Frame {
    kind: Kind,
    is_final: bool,
    /// The bytes of the payload that have not arrived yet.
    missing: u64,
    mask: [u8; 4],
    /// Which byte of the mask is next.
    phase: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Data,
    Ping,
    Pong,
    Close,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum CloseFrame {
    #[default]
    None,
    /// The payload to send: a status code and reason, or empty.
    Pending(Vec<u8>),
    Sent,
}

/// A protocol violation, with nats-server's error text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameError {
    status: u16,
    text: String,
}

/// Maximum frame header size.
const HEADER_MAX: usize = 14;
/// Maximum control frame payload.
const CONTROL_MAX: u64 = 125;
/// Messages up to this size are sent uncompressed.
const COMPRESSED_MIN: usize = 64;

const FINAL: u8 = 0x80;
const COMPRESSED: u8 = 0x40;
const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PONG: u8 = 10;

/// Close status codes (RFC 6455, section 7.4.1).
const PROTOCOL_ERROR: u16 = 1002;
const BAD_TEXT: u16 = 1007;
const TOO_LARGE: u16 = 1009;

impl FrameError {
    fn new(text: impl Into<String>) -> Self {
        Self { status: PROTOCOL_ERROR, text: text.into() }
    }
}

impl fmt::Display for FrameError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "read error: {}", self.text)
    }
}

impl WebSocket {
    /// Creates a connection with the negotiated parameters. `response` is sent before any frame.
    #[must_use]
    pub fn new(negotiated: upgrade::Negotiated, response: Vec<u8>, limits: Limits) -> Self {
        Self {
            limits,
            account: None,
            compresses: negotiated.compresses,
            is_masked: negotiated.is_masked,
            mask_seed: negotiated.mask_seed,
            frame_max: if negotiated.has_small_frames { BROWSER_FRAME_MAX } else { usize::MAX },
            header: [0; HEADER_MAX],
            header_len: 0,
            frame: None,
            message: None,
            compressed: Vec::new(),
            buffered: Vec::new(),
            control: Vec::new(),
            outgoing: response,
            close_frame: CloseFrame::None,
            peer_has_closed: false,
            cookies: negotiated.cookies,
        }
    }

    /// Buffers frames that arrived together with the upgrade response.
    pub fn keep(&mut self, frames: Vec<u8>) {
        self.buffered = frames;
    }

    /// Credentials that came with the handshake.
    #[must_use]
    pub const fn cookies(&self) -> &upgrade::Cookies {
        &self.cookies
    }

    /// Whether a Close frame has yet to be sent.
    #[must_use]
    pub const fn has_pending_close(&self) -> bool {
        matches!(self.close_frame, CloseFrame::Pending(_))
    }

    /// Whether the peer sent a Close frame.
    #[must_use]
    pub const fn peer_has_closed(&self) -> bool {
        self.peer_has_closed
    }

    /// Whether [`take_output`](Self::take_output) has output.
    #[must_use]
    pub const fn wants_write(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Replaces the limits.
    pub const fn set_limits(&mut self, limits: Limits) {
        self.limits = limits;
    }

    /// Decodes `wire` and appends the payload to `decoded`. If decompression reaches the output
    /// limit, pauses and buffers the remaining input for the next call.
    ///
    /// # Errors
    /// On a protocol violation. [`close`](Self::close) then reports it to the peer.
    pub fn open(
        &mut self,
        deflate: &mut Deflate,
        wire: &[u8],
        decoded: &mut Vec<u8>,
    ) -> Result<Progress, FrameError> {
        if self.buffered.is_empty() {
            let rest = self.open_some(deflate, wire, decoded)?;
            self.buffered.extend_from_slice(rest);
        } else {
            let mut buffered = std::mem::take(&mut self.buffered);
            buffered.extend_from_slice(wire);
            let rest = self.open_some(deflate, &buffered, decoded)?.len();
            buffered.drain(..buffered.len() - rest);
            if rest > 0 {
                self.buffered = buffered;
            }
        }
        Ok(if self.buffered.is_empty() { Progress::Done } else { Progress::Paused })
    }

    /// The number of buffered input bytes.
    #[must_use]
    pub const fn buffered_bytes(&self) -> usize {
        self.buffered.len()
    }

    /// Decodes frames, and returns the input that remains.
    ///
    /// A few kilobytes of compressed messages can inflate to megabytes. So decoding stops once the
    /// output exceeds the input by [`STEP`], which uncompressed frames never do.
    fn open_some<'a>(
        &mut self,
        deflate: &mut Deflate,
        mut wire: &'a [u8],
        decoded: &mut Vec<u8>,
    ) -> Result<&'a [u8], FrameError> {
        let limit = decoded.len() + wire.len() + STEP;
        while !wire.is_empty() && decoded.len() < limit {
            let opened = match self.frame.take() {
                None => self.read_header(&mut wire),
                Some(frame) => self.read_payload(frame, &mut wire, decoded),
            };
            let ended = opened.and_then(|()| self.end_frame(deflate, decoded));
            ended.inspect_err(|error| {
                self.close_frame = CloseFrame::Pending(status(error.status, &error.text));
            })?;
            if self.peer_has_closed {
                return Ok(&[]);
            }
        }
        Ok(wire)
    }

    /// Consumes input until a frame header is complete.
    fn read_header(&mut self, wire: &mut &[u8]) -> Result<(), FrameError> {
        while let Some((byte, rest)) = wire.split_first() {
            self.header[usize::from(self.header_len)] = *byte;
            self.header_len += 1;
            *wire = rest;
            if self.header_len >= 2 && usize::from(self.header_len) == header_len(self.header[1]) {
                self.header_len = 0;
                self.frame = Some(self.parse_header()?);
                return Ok(());
            }
        }
        Ok(())
    }

    fn parse_header(&mut self) -> Result<Frame, FrameError> {
        let [first, second, ref rest @ ..] = self.header;
        let is_masked = second & 0x80 != 0;
        // Lengths 126 and 127 announce a 16-bit and a 64-bit length (RFC 6455, section 5.2).
        let missing = match second & 0x7f {
            126 => u64::from(u16::from_be_bytes([rest[0], rest[1]])),
            127 => rest[..8].iter().fold(0, |number, byte| number << 8 | u64::from(*byte)),
            small => u64::from(small),
        };
        let mut mask = [0; 4];
        if is_masked {
            mask.copy_from_slice(&self.header[header_len(second) - 4..header_len(second)]);
        }
        if self.is_masked && !is_masked {
            return Err(FrameError::new("mask bit missing"));
        }
        if first & 0x30 != 0 {
            return Err(FrameError::new("RSV2 and RSV3 must be clear"));
        }
        let is_final = first & FINAL != 0;
        let is_compressed = first & COMPRESSED != 0;
        if is_compressed && !self.compresses {
            let text = "compressed frame received without negotiated permessage-deflate";
            return Err(FrameError::new(text));
        }
        let kind = self.kind(first & 0x0f, is_final, is_compressed, missing)?;
        Ok(Frame { kind, is_final, missing, mask, phase: 0 })
    }

    /// Checks that a frame with this opcode and a payload of `len` bytes is allowed now, and
    /// classifies it. For a message's first frame, also records whether the message is compressed.
    fn kind(
        &mut self,
        opcode: u8,
        is_final: bool,
        is_compressed: bool,
        len: u64,
    ) -> Result<Kind, FrameError> {
        // Opcode 0 continues a message. 1 (text) and 2 (binary) start one, and are treated alike.
        let kind = match opcode {
            0 if self.message.is_none() || is_compressed => {
                return Err(FrameError::new("invalid continuation frame"));
            }
            0 => return Ok(Kind::Data),
            1 | 2 if self.message.is_some() => {
                return Err(FrameError::new(
                    "new message started before final frame for previous message was received",
                ));
            }
            1 | 2 => {
                self.message = Some(is_compressed);
                return Ok(Kind::Data);
            }
            8 => Kind::Close,
            9 => Kind::Ping,
            10 => Kind::Pong,
            unknown => return Err(FrameError::new(format!("unknown opcode {unknown}"))),
        };
        if len > CONTROL_MAX {
            return Err(FrameError::new(
                "control frame length bigger than maximum allowed of 125 bytes",
            ));
        }
        if !is_final {
            return Err(FrameError::new("control frame does not have final bit set"));
        }
        Ok(kind)
    }

    /// Consumes the available part of a frame's payload.
    fn read_payload(
        &mut self,
        mut frame: Frame,
        wire: &mut &[u8],
        decoded: &mut Vec<u8>,
    ) -> Result<(), FrameError> {
        let len = usize::try_from(frame.missing).unwrap_or(usize::MAX).min(wire.len());
        let (now, rest) = wire.split_at(len);
        *wire = rest;
        let out = match frame.kind {
            Kind::Data if self.message == Some(true) => {
                if self.compressed.len() + len > self.limits.message_max {
                    return Err(too_large());
                }
                &mut self.compressed
            }
            Kind::Data => decoded,
            Kind::Ping | Kind::Pong | Kind::Close => &mut self.control,
        };
        let from = out.len();
        out.extend_from_slice(now);
        frame.phase = unmask(&mut out[from..], frame.mask, frame.phase);
        frame.missing -= len as u64;
        self.frame = Some(frame);
        Ok(())
    }

    /// Handles the current frame if it is complete.
    fn end_frame(
        &mut self,
        deflate: &mut Deflate,
        decoded: &mut Vec<u8>,
    ) -> Result<(), FrameError> {
        let Some(frame) = self.frame.take_if(|frame| frame.missing == 0) else { return Ok(()) };
        match frame.kind {
            Kind::Data if frame.is_final => {
                if self.message.take() == Some(true) {
                    let compressed = std::mem::take(&mut self.compressed);
                    deflate.inflate(compressed, decoded, self.limits.message_max)?;
                }
            }
            Kind::Data => {}
            Kind::Ping => {
                if self.outgoing.len() > OUTGOING_MAX {
                    return Err(FrameError::new("too many pings without reading the answers"));
                }
                let payload = std::mem::take(&mut self.control);
                let mask = next_mask(&mut self.mask_seed);
                write_frame(&mut self.outgoing, FINAL | PONG, &payload, mask);
            }
            Kind::Pong => self.control = Vec::new(),
            Kind::Close => {
                let payload = std::mem::take(&mut self.control);
                check_close(&payload)?;
                self.peer_has_closed = true;
                // Answer with the peer's own status code (RFC 6455, section 5.5.1).
                self.close_frame = CloseFrame::Pending(payload);
            }
        }
        Ok(())
    }

    /// Appends pending control frames, then `unsealed` as one binary message.
    pub fn seal<'a>(
        &mut self,
        deflate: &mut Deflate,
        unsealed: impl IntoIterator<Item = &'a [u8]>,
        wire: &mut Vec<u8>,
    ) {
        self.take_output(wire);
        let mut slices = unsealed.into_iter().peekable();
        let Some(first) = slices.next() else { return };
        // A busy queue hands over one full block at a time, which need not be gathered.
        if !self.compresses && slices.peek().is_none() {
            return self.write_message(BINARY, first, wire);
        }
        let buffer = &mut deflate.uncompressed;
        buffer.clear();
        std::iter::once(first).chain(slices).for_each(|slice| buffer.extend_from_slice(slice));
        let compresses = self.compresses && buffer.len() > COMPRESSED_MIN;
        match compresses.then(|| deflate.deflate(self.account)).flatten() {
            Some(compressed) => self.write_message(BINARY | COMPRESSED, compressed, wire),
            None => self.write_message(BINARY, &deflate.uncompressed, wire),
        }
        deflate.trim();
    }

    /// Appends the frames of a message, or none if it is empty. `first` has the opcode and the
    /// compression bit.
    fn write_message(&mut self, mut first: u8, payload: &[u8], wire: &mut Vec<u8>) {
        let count = payload.len().div_ceil(self.frame_max);
        for (at, fragment) in payload.chunks(self.frame_max).enumerate() {
            let last = if at + 1 == count { FINAL } else { 0 };
            let mask = next_mask(&mut self.mask_seed);
            write_frame(wire, first | last, fragment, mask);
            // Only the first frame has the opcode and the compression bit; the rest are
            // continuations.
            first = 0;
        }
    }

    /// Appends the pending handshake response and Pong frames.
    pub fn take_output(&mut self, wire: &mut Vec<u8>) {
        wire.extend_from_slice(&self.outgoing);
        self.outgoing = Vec::new();
    }

    /// Sets the Close frame, unless one is already set.
    pub fn set_close_frame(&mut self, code: u16, text: &str) {
        if self.close_frame == CloseFrame::None {
            self.close_frame = CloseFrame::Pending(status(code, text));
        }
    }

    /// Appends the Close frame. Nothing may be sealed afterwards.
    pub fn close(&mut self, wire: &mut Vec<u8>) {
        self.take_output(wire);
        if let CloseFrame::Pending(payload) =
            std::mem::replace(&mut self.close_frame, CloseFrame::Sent)
        {
            let mask = next_mask(&mut self.mask_seed);
            write_frame(wire, FINAL | CLOSE, &payload, mask);
        }
    }
}

/// Browsers get frames of at most this size.
const BROWSER_FRAME_MAX: usize = 4096;
/// Maximum bytes of pending Pong frames. Only a peer that sends 500 Pings without reading reaches
/// it.
const OUTGOING_MAX: usize = 64 << 10;

/// Decoding pauses once the output exceeds the input by this many bytes.
const STEP: usize = 256 << 10;

fn too_large() -> FrameError {
    FrameError { status: TOO_LARGE, text: "maximum payload exceeded".to_owned() }
}

/// The payload of a close frame.
fn status(code: u16, text: &str) -> Vec<u8> {
    let mut payload = code.to_be_bytes().to_vec();
    // Truncate the reason at a character boundary to fit a control frame.
    let max = CONTROL_TEXT_MAX.min(text.len());
    let end = (0..=max).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
    payload.extend_from_slice(&text.as_bytes()[..end]);
    payload
}

/// The 125 bytes of a control frame, minus two for the status code.
const CONTROL_TEXT_MAX: usize = 123;

fn check_close(payload: &[u8]) -> Result<(), FrameError> {
    let [high, low, text @ ..] = payload else {
        let is_empty = payload.is_empty();
        let error = || FrameError::new("close frame payload cannot be 1 byte");
        return if is_empty { Ok(()) } else { Err(error()) };
    };
    let code = u16::from_be_bytes([*high, *low]);
    // The other codes are unassigned, or must never be sent, such as 1005 and 1006.
    if !matches!(code, 1000..=1003 | 1007..=1014 | 3000..=4999) {
        return Err(FrameError::new(format!("invalid close status code {code}")));
    }
    if std::str::from_utf8(text).is_err() {
        let text = "invalid utf8 body in close frame".to_owned();
        return Err(FrameError { status: BAD_TEXT, text });
    }
    Ok(())
}

/// The length of a frame header, given its second byte.
const fn header_len(second: u8) -> usize {
    let length = match second & 0x7f {
        126 => 2,
        127 => 8,
        _ => 0,
    };
    2 + length + if second & 0x80 == 0 { 0 } else { 4 }
}

fn write_frame(wire: &mut Vec<u8>, first: u8, payload: &[u8], mask: Option<[u8; 4]>) {
    wire.push(first);
    let len = payload.len();
    let masked = if mask.is_some() { 0x80 } else { 0 };
    match (u8::try_from(len), u16::try_from(len)) {
        (Ok(small @ ..=125), _) => wire.push(small | masked),
        (_, Ok(medium)) => {
            wire.push(126 | masked);
            wire.extend_from_slice(&medium.to_be_bytes());
        }
        (_, Err(_)) => {
            wire.push(127 | masked);
            wire.extend_from_slice(&(len as u64).to_be_bytes());
        }
    }
    wire.extend_from_slice(&mask.unwrap_or_default()[..if mask.is_some() { 4 } else { 0 }]);
    let from = wire.len();
    wire.extend_from_slice(payload);
    if let Some(mask) = mask {
        unmask(&mut wire[from..], mask, 0);
    }
}

/// The next masking key, if masking is enabled. Masking stops old proxies from parsing payloads as
/// requests; it provides no confidentiality.
const fn next_mask(state: &mut Option<u64>) -> Option<[u8; 4]> {
    let Some(number) = state else { return None };
    *number ^= *number << 13;
    *number ^= *number >> 7;
    *number ^= *number << 17;
    let [a, b, c, d, ..] = number.to_le_bytes();
    Some([a, b, c, d])
}

/// Applies `mask`, starting at its byte `phase`. Returns the next phase.
fn unmask(bytes: &mut [u8], mut mask: [u8; 4], phase: usize) -> usize {
    let next = (phase + bytes.len()) % 4;
    mask.rotate_left(phase);
    let wide = u64::from_ne_bytes([
        mask[0], mask[1], mask[2], mask[3], mask[0], mask[1], mask[2], mask[3],
    ]);
    let (chunks, rest) = bytes.as_chunks_mut::<8>();
    for chunk in chunks {
        *chunk = (u64::from_ne_bytes(*chunk) ^ wide).to_ne_bytes();
    }
    rest.iter_mut().zip(mask.iter().cycle()).for_each(|(byte, mask)| *byte ^= mask);
    next
}
