//! Messages between replicas: a postcard [`Envelope`], followed by a payload.
//!
//! This replaces the library's protobuf encoding, whose decoder has unbounded recursion
//! (RUSTSEC-2024-0437). No peer input reaches that decoder. Proposals have no encoding.
//!
//! New variants go at the end of [`Body`]. A receiver ignores messages that it cannot parse.

use bytes::{Buf, Bytes};
use raft::CAMPAIGN_TRANSFER;
use raft::eraftpb::{Message, MessageType};
use serde::{Deserialize, Serialize};

use super::log::{self, KIND_MEMBERSHIP};
use super::{GroupId, ReplicaId};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Envelope {
    pub(super) group: GroupId,
    pub(super) epoch: u64,
    pub(super) to: ReplicaId,
    pub(super) from: ReplicaId,
    /// Locates the sender, which the receiver's membership may not include yet.
    pub(super) partition: u64,
    pub(super) term: u64,
    pub(super) body: Body,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Body {
    /// The payload is the data of the entries.
    Raft(RaftBody),
    /// The leader stops sending heartbeats.
    Hibernate {
        commit: u64,
    },
    /// Requests a heartbeat from the leader, or `NotLeader`.
    Wake,
    /// The sender does not lead, or no longer.
    NotLeader,
    Transfer(u64, Transfer),
    /// Requests the leader's commit index, for a read on the sender.
    ReadRequest {
        token: u64,
    },
    /// The response to that. The entry at `index` has the term of the envelope.
    ReadIndex {
        token: u64,
        index: u64,
    },
}

/// A message of the snapshot transfer or repair with the given id, which the receiver picks.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Transfer {
    /// Requests a transfer of the state as of `index_min` or later. The payload says what the
    /// receiver has.
    Request { index_min: u64, is_repair: bool },
    /// The payload is chunk `number`, read from a state no newer than `commit`.
    Chunk { number: u64, commit: u64 },
    /// Acknowledges chunks. With `is_probe` it requests `Sent` or `Abort`.
    Ack { chunks: u64, is_probe: bool },
    /// The sender has sent this many chunks. The message is queued behind them, so it reveals the
    /// loss of the last ones.
    Sent { chunks: u64 },
    /// The sender has no such transfer.
    Abort,
    /// The receiver has installed everything.
    Done,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RaftBody {
    kind: u8,
    log_term: u64,
    index: u64,
    commit: u64,
    commit_term: u64,
    reject: bool,
    reject_hint: u64,
    /// The ReadIndex number of a heartbeat, or 1 for the vote request of a leadership transfer.
    context: u64,
    /// The term, kind and length of each entry.
    entries: Vec<(u64, u8, usize)>,
}

impl Envelope {
    /// Splits the envelope off a message, leaving the payload.
    pub(super) fn parse(message: &mut Bytes) -> Option<Self> {
        let head = &message[..message.len().min(ENVELOPE_BYTES_MAX)];
        let (envelope, rest) = postcard::take_from_bytes::<Self>(head).ok()?;
        message.advance(head.len() - rest.len());
        (envelope.from.0 != 0 && envelope.from != envelope.to && envelope.term <= INDEX_MAX)
            .then_some(envelope)
    }

    pub(super) fn encode(&self) -> Bytes {
        postcard::to_extend(self, Vec::with_capacity(96)).expect("an envelope serializes").into()
    }
}

impl RaftBody {
    /// Returns `None` for a message type that replicas do not exchange.
    pub(super) fn new(message: &Message) -> Option<Self> {
        let kind = (0..).zip(KINDS).find(|(_, kind)| *kind == message.get_msg_type())?.0;
        let (index, log_term) = if message.get_msg_type() == MessageType::MsgSnapshot {
            let metadata = message.get_snapshot().get_metadata();
            (metadata.index, metadata.term)
        } else {
            (message.index, message.log_term)
        };
        let context = match <[u8; 8]>::try_from(&message.context[..]) {
            Ok(number) => u64::from_le_bytes(number),
            Err(_) => u64::from(message.context == CAMPAIGN_TRANSFER),
        };
        let entries = message.entries.iter();
        let entries =
            entries.map(|entry| (entry.term, log::kind_of(entry), entry.data.len())).collect();
        let Message { commit, commit_term, reject, reject_hint, .. } = *message;
        Some(Self {
            kind,
            log_term,
            index,
            commit,
            commit_term,
            reject,
            reject_hint,
            context,
            entries,
        })
    }

    /// Whether a newer version has written one of the entries.
    pub(super) fn has_unknown_entry(&self) -> bool {
        self.entries.iter().any(|(_, kind, _)| *kind > KIND_MEMBERSHIP)
    }

    /// The message without sender, recipient and term. `None` if it is malformed.
    pub(super) fn into_message(self, mut payload: Bytes) -> Option<Message> {
        let Self { kind, log_term, index, commit, commit_term, reject, reject_hint, .. } = self;
        if index.max(commit).max(reject_hint) > INDEX_MAX {
            return None;
        }
        let msg_type = *KINDS.get(usize::from(kind))?;
        let context = match msg_type {
            _ if self.context == 0 => Bytes::new(),
            MessageType::MsgRequestVote => Bytes::from_static(CAMPAIGN_TRANSFER),
            _ => Bytes::copy_from_slice(&self.context.to_le_bytes()),
        };
        let mut message = Message { msg_type, log_term, index, context, ..Message::default() };
        message.commit = commit;
        message.commit_term = commit_term;
        message.reject = reject;
        message.reject_hint = reject_hint;
        for (index, (term, kind, length)) in (index + 1..).zip(self.entries) {
            let data = (length <= payload.len()).then(|| payload.split_to(length))?;
            message.entries.push(log::to_raft(storage::Entry { index, term, kind, data }));
        }
        Some(message)
    }
}

/// The message types that replicas exchange, indexed by wire code.
const KINDS: [MessageType; 10] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgSnapshot,
    MessageType::MsgTimeoutNow,
];

/// The highest valid term or index. It keeps arithmetic on peer input from overflowing.
pub(super) const INDEX_MAX: u64 = 1 << 62;
/// Bounds the number of entries in a message.
const ENVELOPE_BYTES_MAX: usize = 256 << 10;
