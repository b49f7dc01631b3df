//! WebSocket frames, with and without `permessage-deflate`. Neither the division of the stream into
//! reads nor that of a message into frames may change the payload, the error or the response.
//!
//! The first byte of an input holds options. The rest is a stream of frames or, with
//! [`IS_MESSAGE`], the payload of one message.

#![no_main]

use libfuzzer_sys::fuzz_target;
use ringmesh_transport::Progress;
use ringmesh_transport::websocket::upgrade::Negotiated;
use ringmesh_transport::websocket::{Deflate, FrameError, Limits, WebSocket};

/// Option: `permessage-deflate` is negotiated.
const COMPRESSES: u8 = 1;
/// Option: the input is a payload, which the target puts into frames.
const IS_MESSAGE: u8 = 2;
/// Option: the limit on a message is low enough for short inputs to exceed it.
const HAS_LOW_LIMIT: u8 = 4;

fuzz_target!(|input: &[u8]| {
    let Some((&options, bytes)) = input.split_first() else { return };
    if options & IS_MESSAGE == 0 {
        let whole = open(options, bytes, usize::MAX);
        for read_len in [1, 7, bytes.len() / 2 + 1] {
            assert_eq!(open(options, bytes, read_len), whole, "reads of {read_len} bytes");
        }
    } else {
        let is_compressed = options & COMPRESSES != 0;
        let whole = open(options, &frames(bytes, is_compressed, usize::MAX), usize::MAX);
        if !is_compressed {
            assert_eq!((&*whole.payload, &whole.error), (bytes, &None));
        }
        assert!(!is_compressed || whole.payload.len() <= limits(options).message_max);
        for frame_len in [1, 7, 126] {
            let wire = frames(bytes, is_compressed, frame_len);
            assert_eq!(open(options, &wire, usize::MAX), whole, "frames of {frame_len} bytes");
        }
    }
});

#[derive(Debug, Default, PartialEq)]
struct Outcome {
    payload: Vec<u8>,
    error: Option<FrameError>,
    /// The Pong and Close frames for the peer.
    response: Vec<u8>,
}

const fn limits(options: u8) -> Limits {
    Limits { message_max: if options & HAS_LOW_LIMIT == 0 { 1 << 20 } else { 100 } }
}

/// Decodes `wire` as a connection does: up to its end, an error or the peer's Close frame.
fn open(options: u8, wire: &[u8], read_len: usize) -> Outcome {
    let mut negotiated = Negotiated::default();
    negotiated.compresses = options & COMPRESSES != 0;
    let mut socket = WebSocket::new(negotiated, Vec::new(), limits(options));
    let mut deflate = Deflate::default();
    let mut outcome = Outcome::default();
    for read in wire.chunks(read_len) {
        let mut progress = socket.open(&mut deflate, read, &mut outcome.payload);
        while progress == Ok(Progress::Paused) {
            progress = socket.open(&mut deflate, &[], &mut outcome.payload);
        }
        outcome.error = progress.err();
        if outcome.error.is_some() || socket.peer_has_closed() {
            break;
        }
    }
    socket.close(&mut outcome.response);
    outcome
}

/// Encodes a binary message as masked frames of up to `frame_len` bytes (RFC 6455, section 5.2).
/// Pong frames come between them, and an empty continuation frame ends the message.
fn frames(payload: &[u8], is_compressed: bool, frame_len: usize) -> Vec<u8> {
    const MASK: [u8; 4] = [0x37, 0xfa, 0x21, 0x3d];
    let mut wire = Vec::new();
    let mut push = |first: u8, payload: &[u8]| {
        wire.push(first);
        match payload.len() {
            len @ ..126 => wire.push(0x80 | len as u8),
            len @ ..0x1_0000 => {
                wire.push(0x80 | 126);
                wire.extend((len as u16).to_be_bytes());
            }
            len => {
                wire.push(0x80 | 127);
                wire.extend((len as u64).to_be_bytes());
            }
        }
        wire.extend(MASK);
        wire.extend(payload.iter().zip(MASK.iter().cycle()).map(|(byte, mask)| byte ^ mask));
    };
    let mut fragments = payload.chunks(frame_len);
    push(if is_compressed { 0x42 } else { 0x02 }, fragments.next().unwrap_or_default());
    for fragment in fragments {
        push(0x8a, b"!");
        push(0x00, fragment);
    }
    push(0x80, b"");
    wire
}
