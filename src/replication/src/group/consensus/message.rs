//! The Raft messages that replicas exchange, and their translation from and to the `raft` library's
//! type.
//!
//! Our messages add a `position` to the library's: an index with a hash of the sender's whole log
//! up to there. The receiver compares it with its own hash, and so notices two logs that differ
//! although their indexes and terms agree.

use bytes::Bytes;
use raft::CAMPAIGN_TRANSFER;
use raft::eraftpb::{self, MessageType};
use ringmesh_storage::Entry;
use serde::{Deserialize, Serialize};

use super::{Consensus, log};
use crate::group::history::Position;

/// A message between two replicas. The fields that serde skips are sent too, in the envelope that
/// wraps the message on the wire.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::group) struct Message {
    pub(in crate::group) kind: Kind,
    #[serde(skip)]
    pub(in crate::group) from: u64,
    #[serde(skip)]
    pub(in crate::group) to: u64,
    #[serde(skip)]
    pub(in crate::group) term: u64,
    /// A log index, whose meaning depends on `kind`:
    ///
    /// - In an append, the entry before the appended entries.
    /// - In a vote request or a snapshot, the last entry.
    /// - In a response, the entry that the response concerns.
    /// - In a heartbeat, the leader's commit index, from which the follower learns how far it lags.
    ///   `commit` cannot tell it that, because Raft caps `commit` at the follower's last known
    ///   entry.
    pub(in crate::group) index: u64,
    /// The term of the entry at `index`, or at `reject_hint`.
    pub(in crate::group) log_term: u64,
    pub(in crate::group) commit: u64,
    pub(in crate::group) commit_term: u64,
    pub(in crate::group) reject: bool,
    pub(in crate::group) reject_hint: u64,
    /// In a heartbeat and its response, the number of the ReadIndex request that they confirm. In a
    /// vote request, 1 if a leadership transfer has caused the election. Otherwise 0.
    pub(in crate::group) context: u64,
    /// A point of the sender's history that the receiver compares with its own: at `index` for an
    /// append, its acknowledgement and a snapshot, and at the commit index for a heartbeat and a
    /// granted vote.
    pub(in crate::group) position: Option<Position>,
    /// Whether the sender [is unsure](Consensus::is_unsure), which matters in a vote.
    pub(in crate::group) is_unsure: bool,
    #[serde(skip)]
    pub(in crate::group) entries: Vec<Entry>,
}

/// The types of message that replicas exchange. Proposals are not among them, because only the
/// leader proposes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::group) enum Kind {
    #[default]
    Append,
    AppendResponse,
    Vote,
    VoteResponse,
    PreVote,
    PreVoteResponse,
    Heartbeat,
    HeartbeatResponse,
    /// Offers a snapshot. A follower that needs it requests the data.
    Snapshot,
    /// Requests a campaign, to transfer the leadership.
    TimeoutNow,
}

impl Message {
    /// Whether only leaders send this type of message.
    pub(in crate::group) const fn is_from_leader(&self) -> bool {
        matches!(self.kind, Kind::Append | Kind::Heartbeat | Kind::Snapshot | Kind::TimeoutNow)
    }

    /// Returns `None` for a type that replicas do not exchange.
    pub(super) fn from_raft(message: eraftpb::Message, sender: &Consensus) -> Option<Self> {
        let (kind, _) = KINDS.into_iter().find(|(_, msg_type)| *msg_type == message.msg_type)?;
        let eraftpb::Message { from, to, term, commit, commit_term, reject, reject_hint, .. } =
            message;
        let snapshot = message.get_snapshot().get_metadata();
        let log_term = if kind == Kind::Snapshot { snapshot.term } else { message.log_term };
        let index = if kind == Kind::Snapshot { snapshot.index } else { message.index };
        let compared = match kind {
            _ if reject => None,
            Kind::Append | Kind::AppendResponse | Kind::Snapshot => Some(index),
            Kind::Heartbeat => Some(commit),
            Kind::VoteResponse | Kind::PreVoteResponse => Some(sender.committed()),
            Kind::Vote | Kind::PreVote | Kind::HeartbeatResponse | Kind::TimeoutNow => None,
        };
        // The library's context is the 8-byte number of a ReadIndex request, the text
        // `CAMPAIGN_TRANSFER`, or empty.
        let context = match <[u8; 8]>::try_from(&message.context[..]) {
            Ok(number) => u64::from_le_bytes(number),
            Err(_) => u64::from(message.context == CAMPAIGN_TRANSFER),
        };
        Some(Self {
            kind,
            from,
            to,
            term,
            index: if kind == Kind::Heartbeat { sender.committed() } else { index },
            log_term,
            commit,
            commit_term,
            reject,
            reject_hint,
            context,
            position: compared.and_then(|index| sender.position(index)),
            is_unsure: sender.is_unsure(),
            entries: message.entries.into_iter().map(log::from_raft).collect(),
        })
    }

    pub(super) fn into_raft(self) -> eraftpb::Message {
        let context = match self.kind {
            _ if self.context == 0 => Bytes::new(),
            Kind::Vote => Bytes::from_static(CAMPAIGN_TRANSFER),
            _ => Bytes::copy_from_slice(&self.context.to_le_bytes()),
        };
        let known = KINDS.into_iter().find(|(kind, _)| *kind == self.kind);
        let (_, msg_type) = known.expect("every kind is listed");
        eraftpb::Message {
            msg_type,
            from: self.from,
            to: self.to,
            term: self.term,
            index: self.index,
            log_term: self.log_term,
            commit: self.commit,
            commit_term: self.commit_term,
            reject: self.reject,
            reject_hint: self.reject_hint,
            context,
            entries: self.entries.into_iter().map(log::to_raft).collect(),
            ..Default::default()
        }
    }
}

const KINDS: [(Kind, MessageType); 10] = [
    (Kind::Append, MessageType::MsgAppend),
    (Kind::AppendResponse, MessageType::MsgAppendResponse),
    (Kind::Vote, MessageType::MsgRequestVote),
    (Kind::VoteResponse, MessageType::MsgRequestVoteResponse),
    (Kind::PreVote, MessageType::MsgRequestPreVote),
    (Kind::PreVoteResponse, MessageType::MsgRequestPreVoteResponse),
    (Kind::Heartbeat, MessageType::MsgHeartbeat),
    (Kind::HeartbeatResponse, MessageType::MsgHeartbeatResponse),
    (Kind::Snapshot, MessageType::MsgSnapshot),
    (Kind::TimeoutNow, MessageType::MsgTimeoutNow),
];
