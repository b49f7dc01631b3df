//! Frames: the units in which a shard sends the messages of all its Raft groups to another shard.
//!
//! One frame carries many small messages. A message that is too large is split into *fragments*
//! over several frames, so that a log entry of 10 MiB does not hold up the heartbeats and votes
//! behind it. Each priority has at most one message that is partly sent.
//!
//! A frame is a version byte, a postcard [`Header`], and fragments. A fragment is a byte with its
//! priority and the flags `FIRST` and `LAST`, a little-endian `u32` length, and that many bytes.

use std::collections::VecDeque;

use bytes::{Buf, Bytes};
use ringmesh_storage::Gather;
use serde::{Deserialize, Serialize};

use super::{Address, DiskHealth};

/// The priority class of a message. A group's messages keep their order within a class, and a class
/// overtakes the classes that are listed after it. In a frame, an entry can have
/// [any priority](super::entry_queues).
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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) from: Address,
    /// The number of shards of the sending server.
    pub(super) shards: u32,
    /// Random for each start of the sending process, so that the receiver notices a restart.
    pub(super) boot_id: u64,
    /// Numbers the frames to this destination, so that the receiver notices a lost frame.
    pub(super) sequence: u64,
    pub(super) health: DiskHealth,
    /// The sending server is shutting down.
    pub(super) is_shutting_down: bool,
    /// One of the sender's Raft groups has a member on the receiving shard.
    pub(super) wants_heartbeats: bool,
}

impl Header {
    /// Splits the header off a frame.
    pub(super) fn parse(frame: &mut impl Buf) -> Option<Self> {
        let (&VERSION, rest) = frame.chunk().split_first()? else { return None };
        let (header, rest) = postcard::take_from_bytes::<Self>(rest).ok()?;
        frame.advance(frame.remaining() - rest.len());
        (header.from.shard < header.shards).then_some(header)
    }

    /// Starts a frame.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut frame = Vec::with_capacity(FRAME_BYTES_MIN);
        frame.push(VERSION);
        postcard::serialize_with_flavor(self, frame).expect("a header serializes")
    }
}

/// Outgoing messages that keep their order. Large parts are shared with the log, not copied.
#[derive(Default)]
pub(super) struct Queue {
    /// The unsent bytes of all messages, in order. One message may consist of several parts.
    parts: VecDeque<Bytes>,
    /// The unsent bytes of each message.
    lengths: VecDeque<usize>,
    bytes: usize,
    /// An earlier frame has taken the beginning of the first message.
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

    /// Drops the messages whose first part satisfies `is_obsolete`, unless they are partly sent.
    pub(super) fn discard(&mut self, is_obsolete: impl Fn(&[u8]) -> bool) {
        let Self { mut parts, lengths, is_mid_message, .. } = std::mem::take(self);
        self.is_mid_message = is_mid_message;
        for (at, mut length) in lengths.into_iter().enumerate() {
            let mut count = 0;
            while length > 0 {
                length -= parts[count].len();
                count += 1;
            }
            let is_kept = (at == 0 && is_mid_message) || count == 0 || !is_obsolete(&parts[0]);
            let message = parts.drain(..count);
            if is_kept {
                self.push(message);
            }
        }
    }

    /// The unsent bytes of the first message.
    pub(super) fn first_bytes(&self) -> usize {
        self.lengths.front().copied().unwrap_or(0)
    }

    /// Moves messages into `frame` until it has `frame_bytes`.
    pub(super) fn fill(&mut self, priority: Priority, frame: &mut Gather, frame_bytes: usize) {
        while self.fill_one(priority, frame, frame_bytes) {}
    }

    /// Moves as much of the first message into `frame` as fits. Returns whether that completes it.
    pub(super) fn fill_one(
        &mut self,
        priority: Priority,
        frame: &mut Gather,
        frame_bytes: usize,
    ) -> bool {
        let Some(&length) = self.lengths.front() else { return false };
        let free = frame_bytes.saturating_sub(frame.len() + FRAGMENT_HEADER_BYTES);
        // If the message does not fit and this frame is more than half full, the message waits for
        // the next frame. It may fit there whole, which saves the receiver a copy.
        if length > free && free < frame_bytes / 2 {
            return false;
        }
        let taken = length.min(free);
        let first = if self.is_mid_message { 0 } else { FIRST };
        self.is_mid_message = taken < length;
        let last = if self.is_mid_message { 0 } else { LAST };
        frame.extend_from_slice(&[priority as u8 | first | last]);
        frame.extend_from_slice(&u32::try_from(taken).expect("frames are small").to_le_bytes());
        self.take(taken, frame);
        if self.is_mid_message {
            self.lengths[0] -= taken;
        } else {
            self.lengths.pop_front();
        }
        !self.is_mid_message
    }

    fn take(&mut self, mut bytes: usize, frame: &mut Gather) {
        self.bytes -= bytes;
        while bytes > 0 {
            let part = &mut self.parts[0];
            let taken = bytes.min(part.len());
            frame.share(part, 0..taken);
            part.advance(taken);
            bytes -= taken;
            if part.is_empty() {
                self.parts.pop_front();
            }
        }
    }
}

/// The partly received message of each priority. Its fragments are not copied until the last
/// fragment has arrived. The total size is then known, so they are copied only once.
#[derive(Default)]
pub(super) struct Reassembly([Option<Gather>; Priority::ALL.len()]);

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
            // `data` is a slice, which keeps its whole frame in memory. If it is less than a
            // quarter of the frame, we copy it, unless it is a complete `Control` message. Log
            // entries and partial messages may be kept for long.
            let is_small = length < frame_bytes / 4;
            if flags & FIRST != 0 && flags & LAST != 0 {
                // A complete message. Any partial message has lost its end, so discard that.
                *partial = None;
                let must_copy = is_small && priority != Priority::Control;
                messages.push(if must_copy { Bytes::copy_from_slice(&data) } else { data });
                continue;
            }
            if flags & FIRST != 0 {
                *partial = Some(Gather::default());
            }
            // Drop a message that grows too large. Its remaining fragments then find no partial
            // message, and are ignored.
            partial.take_if(|message| message.len() + length > message_bytes_max(priority));
            match partial {
                Some(message) if is_small => message.extend_from_slice(&data),
                Some(message) => message.share(&data, 0..length),
                None => {}
            }
            if flags & LAST != 0
                && let Some(message) = partial.take()
            {
                messages.push(message.to_vec().into());
            }
        }
    }
}

/// Splits the first fragment off `fragments`, if that fragment is a whole `Control` message.
pub(super) fn take_control_message<'a>(fragments: &mut &'a [u8]) -> Option<&'a [u8]> {
    fragments.try_get_u8().ok().filter(|flags| *flags == Priority::Control as u8 | FIRST | LAST)?;
    let length = fragments.try_get_u32_le().ok()? as usize;
    fragments.split_off(..length)
}

pub(super) const fn message_bytes_max(priority: Priority) -> usize {
    match priority {
        Priority::Control | Priority::Bulk => 16 << 20,
        // One log entry holds all of a stream's changes from one iteration of the event loop, which
        // may include an atomic batch.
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
