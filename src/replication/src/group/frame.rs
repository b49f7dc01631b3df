//! Frames: messages batched and fragmented for the transport.
//!
//! A frame is a version byte, a postcard [`Header`], and fragments. A fragment is a byte with its
//! priority and the flags `FIRST` and `LAST`, a little-endian `u32` length, and that many bytes.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};

use super::{Address, DiskHealth};

/// The priority class of a message. Messages keep their order within a class, and earlier classes
/// overtake later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Priority {
    /// Heartbeats, votes and acknowledgements.
    Control,
    /// Log entries.
    Entries,
    /// Snapshot chunks.
    Bulk,
}

impl Priority {
    pub(super) const ALL: [Self; 3] = [Self::Control, Self::Entries, Self::Bulk];
}

/// The start of a frame, which describes the sending shard. A frame without fragments is a
/// heartbeat.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) from: Address,
    pub(super) shards: u32,
    pub(super) boot_id: u64,
    /// Counts the frames to this destination, so that it notices a loss.
    pub(super) sequence: u64,
    pub(super) health: DiskHealth,
    pub(super) is_leaving: bool,
    pub(super) wants_heartbeats: bool,
}

impl Header {
    /// Splits the header off a frame.
    pub(super) fn parse(frame: &mut Bytes) -> Option<Self> {
        let (&VERSION, rest) = frame.split_first()? else { return None };
        let (header, rest) = postcard::take_from_bytes::<Self>(rest).ok()?;
        frame.advance(frame.len() - rest.len());
        (header.from.shard < header.shards).then_some(header)
    }

    /// Starts a frame with capacity for `bytes` of fragments.
    pub(super) fn encode(&self, bytes: usize) -> Vec<u8> {
        let mut frame = Vec::with_capacity(HEADER_BYTES_MAX + bytes);
        frame.push(VERSION);
        postcard::to_extend(self, frame).expect("a header serializes")
    }
}

/// The outgoing messages of one priority. Large parts are shared with the log, not copied.
#[derive(Default)]
pub(super) struct Queue {
    parts: VecDeque<Bytes>,
    /// The unsent bytes of each message.
    lengths: VecDeque<usize>,
    bytes: usize,
    is_mid_message: bool,
}

impl Queue {
    pub(super) fn is_empty(&self) -> bool {
        self.lengths.is_empty()
    }

    /// The bytes that the queued messages would take in frames.
    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.lengths.len() * FRAGMENT_HEADER_BYTES
    }

    pub(super) fn push(&mut self, parts: impl IntoIterator<Item = Bytes>) {
        let mut length = 0;
        for part in parts.into_iter().filter(|part| !part.is_empty()) {
            length += part.len();
            self.parts.push_back(part);
        }
        self.lengths.push_back(length);
        self.bytes += length;
    }

    /// Moves messages into `frame` until it has `frame_bytes`.
    pub(super) fn fill(&mut self, priority: Priority, frame: &mut Vec<u8>, frame_bytes: usize) {
        while let Some(&length) = self.lengths.front() {
            let free = frame_bytes.saturating_sub(frame.len() + FRAGMENT_HEADER_BYTES);
            // A message that fits the next frame waits for it, which saves the receiver a copy.
            if length > free && free < frame_bytes / 2 {
                return;
            }
            let taken = length.min(free);
            let first = if self.is_mid_message { 0 } else { FIRST };
            self.is_mid_message = taken < length;
            frame.push(priority as u8 | first | if self.is_mid_message { 0 } else { LAST });
            frame.extend(u32::try_from(taken).expect("frames are small").to_le_bytes());
            self.copy(taken, frame);
            if self.is_mid_message {
                self.lengths[0] -= taken;
            } else {
                self.lengths.pop_front();
            }
        }
    }

    fn copy(&mut self, mut bytes: usize, frame: &mut Vec<u8>) {
        self.bytes -= bytes;
        while bytes > 0 {
            let part = &mut self.parts[0];
            let taken = bytes.min(part.len());
            frame.extend_from_slice(&part[..taken]);
            part.advance(taken);
            bytes -= taken;
            if part.is_empty() {
                self.parts.pop_front();
            }
        }
    }
}

/// The partly received message of each priority.
#[derive(Default)]
pub(super) struct Reassembly([Option<Vec<u8>>; Priority::ALL.len()]);

impl Reassembly {
    /// Appends the messages that `fragments` complete. Stops at the first malformed fragment.
    pub(super) fn parse(&mut self, mut fragments: Bytes, messages: &mut Vec<Bytes>) {
        let frame_bytes = fragments.len();
        while fragments.len() >= FRAGMENT_HEADER_BYTES {
            let flags = fragments.get_u8();
            let length = fragments.get_u32_le() as usize;
            if length > fragments.len() {
                return;
            }
            let data = fragments.split_to(length);
            let Some(&priority) = Priority::ALL.get(usize::from(flags & PRIORITY_MASK)) else {
                return;
            };
            let partial = &mut self.0[priority as usize];
            if flags & FIRST != 0 && flags & LAST != 0 {
                *partial = None;
                // A small message that is retained must not pin a large frame.
                let must_copy = priority != Priority::Control && length < frame_bytes / 4;
                messages.push(if must_copy { Bytes::copy_from_slice(&data) } else { data });
                continue;
            }
            if flags & FIRST != 0 {
                *partial = Some(Vec::new());
            }
            partial.take_if(|message| message.len() + length > message_bytes_max(priority));
            if let Some(message) = partial {
                message.extend_from_slice(&data);
            }
            if flags & LAST != 0
                && let Some(message) = partial.take()
            {
                messages.push(message.into());
            }
        }
    }
}

const fn message_bytes_max(priority: Priority) -> usize {
    match priority {
        Priority::Control | Priority::Bulk => 16 << 20,
        // One entry holds all changes of a turn, which may include an atomic batch.
        Priority::Entries => 2 << 30,
    }
}

const VERSION: u8 = 1;
const HEADER_BYTES_MAX: usize = 48;
const FRAGMENT_HEADER_BYTES: usize = 5;
const PRIORITY_MASK: u8 = 3;
const FIRST: u8 = 0x40;
const LAST: u8 = 0x80;
/// The smallest frame size in which a fragment always fits.
pub(super) const FRAME_BYTES_MIN: usize = 4 * HEADER_BYTES_MAX;
