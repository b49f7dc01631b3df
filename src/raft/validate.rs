//! Preconditions of the `raft` library, which panics on input that no correct member produces.
//!
//! These checks keep the process alive. They do not make Raft tolerate a malicious member.

use raft::eraftpb::{Entry, Message, MessageType};
use raft::{INVALID_ID, Raft, StateRole};

use super::log::Log;
use super::{INDEX_MAX, PersistentState, StepError};

/// Checks the state that a member starts from. Returns the term of its last entry.
pub(super) fn stored_state(state: &PersistentState) -> Result<u64, &'static str> {
    let (mut index, mut term) = state.before;
    if index == 0 || term == 0 || state.commit < index {
        return Err("the log has no valid start");
    }
    for entry in &state.entries {
        if index.checked_add(1) != Some(entry.index) || entry.term < term {
            return Err("log entries are out of order");
        }
        (index, term) = (entry.index, entry.term);
    }
    if state.commit > index || index.max(term).max(state.vote.term) > INDEX_MAX {
        return Err("a term or index is out of range");
    }
    if state.peers.contains_key(&INVALID_ID) {
        return Err("a member has no id");
    }
    Ok(term)
}

/// Accepts only messages that are possible for the receiver's role, term and log.
pub(super) fn message(raft: &Raft<Log>, message: &Message) -> Result<(), StepError> {
    let Message { to, from, term, index, commit, reject_hint, .. } = *message;
    require(to == raft.id && from != to && from != INVALID_ID, "wrong sender or recipient")?;
    // Term 0 marks a local message, which bypasses the library's own term checks.
    let highest = term.max(index).max(commit).max(reject_hint);
    require(term > 0 && highest <= INDEX_MAX, "a term or index is out of range")?;
    match message.get_msg_type() {
        MessageType::MsgAppend
        | MessageType::MsgHeartbeat
        | MessageType::MsgSnapshot
        | MessageType::MsgTimeoutNow => leader_message(raft, message),
        MessageType::MsgAppendResponse if raft.state == StateRole::Leader && term == raft.term => {
            require(index <= raft.raft_log.last_index(), "it acknowledges entries beyond the log")
        }
        MessageType::MsgAppendResponse
        | MessageType::MsgHeartbeatResponse
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse => Ok(()),
        _ => require(false, "members do not send this message type"),
    }
}

fn leader_message(raft: &Raft<Log>, message: &Message) -> Result<(), StepError> {
    if message.term < raft.term {
        // The library only notifies the deposed leader of the current term.
        return Ok(());
    }
    let may_lead = message.term > raft.term || [INVALID_ID, message.from].contains(&raft.leader_id);
    require(may_lead, "another member leads in this term")?;
    let log = &raft.raft_log;
    // The library reports term 0 for an index outside the log, so term 0 would match there.
    let terms = 1..=message.term;
    match message.get_msg_type() {
        MessageType::MsgHeartbeat if message.commit > log.last_index() => Err(StepError::LogLost),
        MessageType::MsgSnapshot => {
            let meta = message.get_snapshot().get_metadata();
            require(terms.contains(&meta.term), "invalid snapshot term")?;
            let is_known = meta.index < log.committed || log.match_term(meta.index, meta.term);
            if is_known { Ok(()) } else { Err(StepError::MissingSnapshot) }
        }
        MessageType::MsgAppend => {
            let entries = message.get_entries();
            let all = std::iter::once(message.log_term).chain(entries.iter().map(|it| it.term));
            require(terms.contains(&message.log_term) && all.is_sorted(), "invalid entry terms")?;
            let conflicts = |entry: &Entry| {
                (log.first_index()..=log.committed).contains(&entry.index)
                    && !log.match_term(entry.index, entry.term)
            };
            require(!entries.iter().any(conflicts), "it contradicts committed entries")
        }
        _ => Ok(()),
    }
}

fn require(condition: bool, reason: &str) -> Result<(), StepError> {
    if condition { Ok(()) } else { Err(StepError::Invalid(reason.into())) }
}
