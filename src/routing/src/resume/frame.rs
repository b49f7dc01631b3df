//! The frames of a resumable session: a byte stream between two servers that outlives its TCP
//! connection.
//!
//! A frame is a header, followed by a piece of the route, leaf node or gateway protocol. Each
//! header also acknowledges the bytes received so far. The peer keeps its output until then, so
//! that it can send that output again on a new connection.
//!
//! ```text
//!  bit 63    62..0                63     62            61..0
//!  ┌────────┬────────────────────┬──────┬─────────────┬──────────────────────────────┬──────────┐
//!  │ ending │ length of the data │ deaf │ wants reply │ bytes received from the peer │ data ... │
//!  └────────┴────────────────────┴──────┴─────────────┴──────────────────────────────┴──────────┘
//! ```
//!
//! Both words are big-endian. A frame without data is an acknowledgement or a heartbeat. Data is
//! passed on as it arrives, so the length needs no limit.

const HEADER_BYTES: usize = 16;
const ENDING: u64 = 1 << 63;
const DEAF: u64 = 1 << 63;
const WANTS_REPLY: u64 = 1 << 62;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Header {
    /// The bytes of data that follow.
    pub(super) len: u64,
    /// The bytes of data that the sender has received in the whole session.
    pub(super) received: u64,
    /// The sender is closing the session, which therefore ends with this connection.
    pub(super) is_ending: bool,
    /// The sender expects a reply, but has received nothing for too long. Its own frames still
    /// arrive, so without this flag the receiver would take the connection for healthy.
    pub(super) is_deaf: bool,
    /// The frame is a heartbeat, to which the receiver must respond with a frame of its own.
    pub(super) wants_reply: bool,
}

impl Header {
    pub(super) fn encode(self, out: &mut Vec<u8>) {
        let bit = |is_set, mask| if is_set { mask } else { 0 };
        let flags = bit(self.is_deaf, DEAF) | bit(self.wants_reply, WANTS_REPLY);
        out.extend_from_slice(&(bit(self.is_ending, ENDING) | self.len).to_be_bytes());
        out.extend_from_slice(&(flags | self.received).to_be_bytes());
    }

    fn parse(bytes: [u8; HEADER_BYTES]) -> Self {
        let word = |at: usize| u64::from_be_bytes(std::array::from_fn(|index| bytes[at + index]));
        Self {
            len: word(0) & !ENDING,
            received: word(8) & !(DEAF | WANTS_REPLY),
            is_ending: word(0) & ENDING != 0,
            is_deaf: word(8) & DEAF != 0,
            wants_reply: word(8) & WANTS_REPLY != 0,
        }
    }
}

/// What [`FrameReader::next`] has found.
pub(super) enum Piece<'a> {
    Header(Header),
    /// All or part of a frame's data; never empty.
    Data(&'a [u8]),
}

/// Splits the input of one connection into headers and data, without copying the data.
#[derive(Default)]
pub(super) struct FrameReader {
    header: [u8; HEADER_BYTES],
    header_len: usize,
    /// The data of the current frame that has yet to arrive.
    missing: u64,
}

impl FrameReader {
    /// Takes the next piece from `input`. Returns `None` once all of it is consumed.
    pub(super) fn next<'a>(&mut self, input: &mut &'a [u8]) -> Option<Piece<'a>> {
        if input.is_empty() {
            return None;
        }
        if self.missing > 0 {
            let len = usize::try_from(self.missing).map_or(input.len(), |len| len.min(input.len()));
            self.missing -= len as u64;
            return input.split_off(..len).map(Piece::Data);
        }
        let bytes = input.split_off(..input.len().min(HEADER_BYTES - self.header_len))?;
        self.header[self.header_len..][..bytes.len()].copy_from_slice(bytes);
        self.header_len += bytes.len();
        if self.header_len < HEADER_BYTES {
            return None;
        }
        let header = Header::parse(self.header);
        self.header_len = 0;
        self.missing = header.len;
        Some(Piece::Header(header))
    }
}
