//! Checks a peer's message before the `raft` library sees it.
//!
//! The library panics on some input that no correct replica produces. It also trusts that an index
//! and a term identify an entry, which is false after a server was restored from a backup: two
//! different entries can then both be "index 12, term 3". So each entry also has a running hash,
//! and a replica stops as diverged if the leader's hash differs from its own.
//!
//! These checks keep the process alive, and keep another history out of the log. They do not make
//! Raft tolerate a malicious member.

use super::{Consensus, Kind, Message, NO_LEADER};
use crate::group::{Failure, history};

/// Whether a message is possible for the receiver's role, term and log.
pub(super) fn is_acceptable(receiver: &Consensus, message: &Message) -> bool {
    // Term 0 marks a local message, which bypasses the library's own term checks.
    if message.term == 0 {
        return false;
    }
    let term = receiver.term();
    match message.kind {
        Kind::Append | Kind::Heartbeat | Kind::Snapshot | Kind::TimeoutNow => {
            // A message from an earlier term is harmless: the library only responds with the
            // current term. In the current term, there can be no second leader.
            let may_lead = [NO_LEADER, message.from].contains(&receiver.leader());
            message.term < term || ((message.term > term || may_lead) && has_valid_terms(message))
        }
        // A follower cannot acknowledge an entry that this leader does not have. Only a leader acts
        // on these responses, and only on those of its own term.
        Kind::AppendResponse => {
            !receiver.is_leader() || message.term != term || message.index <= receiver.last_index()
        }
        // A vote could make the receiver leader, and the library requires a new leader's whole log
        // to be on disk. A candidate persists its log before it requests votes, so this drops no
        // response that it waits for.
        Kind::VoteResponse | Kind::PreVoteResponse => receiver.persisted() == receiver.last_index(),
        Kind::Vote | Kind::PreVote | Kind::HeartbeatResponse => true,
    }
}

/// Checks a heartbeat.
///
/// A leader announces a commit index only up to what this replica has acknowledged, so a higher
/// index means that this replica has lost entries. The heartbeat's `position` has the leader's hash
/// at the commit index, which must equal this replica's hash there.
pub(super) fn check_heartbeat(receiver: &Consensus, heartbeat: &Message) -> Result<(), Failure> {
    if heartbeat.commit > receiver.last_index() {
        return Err(Failure::LogLost);
    }
    match heartbeat.position.zip(receiver.position(heartbeat.commit)) {
        Some((leaders, own)) if leaders != own => Err(Failure::Diverged),
        Some(_) | None => Ok(()),
    }
}

/// Checks the entry that an append follows, or that a snapshot ends with.
pub(super) fn check_base(receiver: &Consensus, message: &Message) -> Result<(), Failure> {
    let Some(position) = message.position else { return Ok(()) };
    check_entry(receiver, message.index, message.log_term, position.hash)
}

/// Computes the hashes of an append's entries, and checks them against those in the log.
pub(super) fn chain_entries(receiver: &Consensus, append: &mut Message) -> Result<(), Failure> {
    check_base(receiver, append)?;
    // If our log lacks the entry that the append follows, the library rejects the append, and the
    // hashes are not needed.
    let Some(mut hash) = receiver.hash(append.index) else { return Ok(()) };
    if !receiver.has_entry(append.index, append.log_term) {
        return Ok(());
    }
    for entry in &mut append.entries {
        hash = history::extend(hash, entry);
        entry.hash = hash;
        check_entry(receiver, entry.index, entry.term, hash)?;
    }
    Ok(())
}

/// Compares an entry of the current leader with the receiver's entry at the same index. Raft allows
/// them to differ only if their terms differ and the receiver's entry is not committed.
fn check_entry(receiver: &Consensus, index: u64, term: u64, hash: u64) -> Result<(), Failure> {
    let differs = receiver.position(index).is_some_and(|own| own.hash != hash);
    if differs && (index <= receiver.committed() || receiver.has_entry(index, term)) {
        return Err(Failure::Diverged);
    }
    Ok(())
}

/// Whether terms never decrease from the preceding entry, through the message's entries, to the
/// sender's current term.
fn has_valid_terms(message: &Message) -> bool {
    if !matches!(message.kind, Kind::Append | Kind::Snapshot) {
        return true;
    }
    let entries = message.entries.iter().map(|entry| entry.term);
    // Only index 0 may have term 0. The library reports term 0 for an index outside the log, so a
    // message that claimed term 0 there would seem to match our log.
    (message.log_term == 0) == (message.index == 0)
        && [message.log_term.max(1)].into_iter().chain(entries).chain([message.term]).is_sorted()
}
