//! Preconditions of the `raft` library, which panics on input that no correct replica produces.
//!
//! These checks keep the process alive. They do not make Raft tolerate a malicious member.

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, Raft, StateRole};

use super::log::Log;

/// Whether a message is possible for the receiver's role, term and log.
pub(super) fn is_acceptable(raft: &Raft<Log>, message: &Message) -> bool {
    // Term 0 marks a local message, which bypasses the library's own term checks.
    if message.term == 0 {
        return false;
    }
    let log = &raft.raft_log;
    match message.get_msg_type() {
        _ if is_from_leader(message) => {
            // For a deposed leader the library only responds with the current term.
            let may_lead = [INVALID_ID, message.from].contains(&raft.leader_id);
            message.term < raft.term
                || ((message.term > raft.term || may_lead) && has_valid_terms(message))
        }
        MessageType::MsgAppendResponse => {
            raft.state != StateRole::Leader
                || message.term != raft.term
                || message.index <= log.last_index()
        }
        // A candidate requests votes only after persisting its log, and must not win before.
        MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse => {
            log.persisted == log.last_index()
        }
        _ => true,
    }
}

/// Whether only leaders send this type of message.
pub(super) fn is_from_leader(message: &Message) -> bool {
    use MessageType::{MsgAppend, MsgHeartbeat, MsgSnapshot, MsgTimeoutNow};
    matches!(message.get_msg_type(), MsgAppend | MsgHeartbeat | MsgSnapshot | MsgTimeoutNow)
}

fn has_valid_terms(message: &Message) -> bool {
    if !matches!(message.get_msg_type(), MessageType::MsgAppend | MessageType::MsgSnapshot) {
        return true;
    }
    let entries = message.entries.iter().map(|entry| entry.term);
    // The library reports term 0 for an index outside the log, so term 0 would match there.
    (message.log_term == 0) == (message.index == 0)
        && [message.log_term.max(1)].into_iter().chain(entries).chain([message.term]).is_sorted()
}
