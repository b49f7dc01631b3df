//! Messages between replicas: a postcard [`Envelope`], followed by a payload.
//!
//! This replaces the Raft library's protobuf encoding, whose decoder has unbounded recursion
//! (RUSTSEC-2024-0437). No peer input reaches that decoder. Raft's proposal message has no encoding
//! here, so a follower cannot forward proposals to its leader.
//!
//! Besides Raft's messages, replicas exchange *transfers*: snapshots and repairs.
//!
//! After a disk is restored from a backup, two logs can have different entries with the same index
//! and term. To detect that, some messages carry a `Position`. A position of `None` means that the
//! sender does not know its hash.
//!
//! New variants go at the end of [`Body`]. A receiver ignores messages that it cannot parse.

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};

use super::consensus::{KIND_MEMBERSHIP, Message};
use super::history::{self, Position};
use super::{GroupId, ReplicaId};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Envelope {
    pub(super) group: GroupId,
    /// Increases when the group is forced onto a survivor or restarted empty. Replicas of different
    /// epochs ignore each other.
    pub(super) epoch: u64,
    pub(super) to: ReplicaId,
    pub(super) from: ReplicaId,
    /// The id of the sender's partition, which determines its shard. The receiver needs it to
    /// respond if its own list of members does not include the sender yet.
    pub(super) partition: u64,
    pub(super) term: u64,
    pub(super) body: Body,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Body {
    /// The payload is the data of the entries.
    Raft(RaftBody),
    /// The group is idle, and the leader stops sending heartbeats. `commit` is its final commit
    /// index.
    Hibernate {
        commit: u64,
    },
    /// Requests a heartbeat from the leader, or `NotLeader`.
    Wake,
    /// The sender is not the leader.
    NotLeader,
    Transfer(u64, Transfer),
    /// Requests the leader's commit index, for a read on the sender.
    ReadRequest {
        token: u64,
    },
    /// The response to a `ReadRequest`. The entry at `index` has the term of the envelope.
    ReadIndex {
        token: u64,
        index: u64,
        position: Option<Position>,
    },
    /// The receiver has reported a position that is not in the leader's history, and must stop.
    Diverged,
    /// The sender is volatile, and its server is shutting down. Its log ends at `last` for good.
    Retired {
        last: Position,
    },
    /// The sender is unsure, and may have forgotten the entries after `commit` that it has
    /// acknowledged to this leader. Requests `LogEnd`.
    Unsure {
        commit: u64,
    },
    /// The leader's log ended at `index` when it got `Unsure` from the process `boot_id`. That
    /// entry has the term of the envelope.
    LogEnd {
        boot_id: u64,
        index: u64,
    },
}

/// A message of a snapshot transfer or a repair. It travels with the transfer's id, which the
/// transfer's receiver has picked.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Transfer {
    /// Requests a transfer of the state as of `index_min` or later. The payload says what the
    /// receiver has, and `position` which history that belongs to.
    Request { index_min: u64, is_repair: bool, position: Option<Position> },
    /// The payload is chunk `number`.
    Chunk { number: u64, source: Source },
    /// The receiver has installed this many chunks. With `is_probe`, the sender must respond with
    /// `Sent`, or with `Abort` if it does not know the transfer.
    Ack { chunks: u64, is_probe: bool },
    /// The sender has sent this many chunks. This message is queued behind them, so the receiver
    /// notices even if the last chunks were lost.
    Sent { chunks: u64 },
    /// The sender has no such transfer, or the receiver has no room for the rest.
    Abort,
    /// The receiver has installed everything.
    Done,
}

/// The state that a chunk was read from.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Source {
    /// The state is no newer than this committed index.
    ///
    /// A repair names the sender's removals index. A snapshot must not: its receiver returns the
    /// index in its next request, and the leader then commits its own log up to there. A deposed
    /// leader may have its removals index from a repair by a replica of a later term.
    pub(super) commit: u64,
    /// The history that the state belongs to.
    pub(super) position: Option<Position>,
    /// The running hash at the snapshot's own index.
    pub(super) snapshot_hash: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RaftBody {
    message: Message,
    entries: Vec<EntryHeader>,
}

/// An entry without its data. The receiver computes the hash.
#[derive(Debug, Serialize, Deserialize)]
struct EntryHeader {
    term: u64,
    kind: u8,
    length: usize,
    /// A new leader begins with an empty entry, which carries the id of its leadership. 0 for other
    /// entries.
    leadership: u32,
}

impl Envelope {
    /// Splits the envelope off a message, leaving the payload. `None` if the envelope is invalid.
    pub(super) fn parse(message: &mut impl Buf) -> Option<Self> {
        let head = &message.chunk()[..message.chunk().len().min(ENVELOPE_BYTES_MAX)];
        let (envelope, rest) = postcard::take_from_bytes::<Self>(head).ok()?;
        message.advance(head.len() - rest.len());
        (envelope.from.0 != 0 && envelope.from != envelope.to && envelope.term <= INDEX_MAX)
            .then_some(envelope)
    }

    pub(super) fn encode(&self) -> Bytes {
        postcard::serialize_with_flavor(self, Vec::with_capacity(96))
            .expect("an envelope serializes")
            .into()
    }
}

impl RaftBody {
    /// The data of the message's entries must follow as the payload.
    pub(super) fn new(message: &Message) -> Self {
        let entries = message.entries.iter().map(|entry| EntryHeader {
            term: entry.term,
            kind: entry.kind,
            length: entry.data.len(),
            leadership: if entry.data.is_empty() { history::leadership(entry.hash) } else { 0 },
        });
        Self { message: Message { entries: Vec::new(), ..*message }, entries: entries.collect() }
    }

    /// Whether a newer version has written one of the entries.
    pub(super) fn has_unknown_entry(&self) -> bool {
        self.entries.iter().any(|entry| entry.kind > KIND_MEMBERSHIP)
    }

    /// The message without sender, recipient and term. `None` if it is malformed.
    pub(super) fn into_message(self, mut payload: Bytes) -> Option<Message> {
        let Self { mut message, entries } = self;
        if message.index.max(message.commit).max(message.reject_hint) > INDEX_MAX {
            return None;
        }
        for (index, header) in (message.index + 1..).zip(entries) {
            let EntryHeader { term, kind, length, leadership } = header;
            let data = (length <= payload.len()).then(|| payload.split_to(length))?;
            // This is not the running hash yet. It only passes the leadership id on to the code
            // that computes the running hash.
            let hash = history::of_leadership(leadership);
            message.entries.push(ringmesh_storage::Entry { index, term, kind, hash, data });
        }
        Some(message)
    }
}

/// The highest valid term or index. It keeps arithmetic on peer input from overflowing.
pub(super) const INDEX_MAX: u64 = 1 << 62;
/// Bounds the number of entries in a message.
const ENVELOPE_BYTES_MAX: usize = 256 << 10;
