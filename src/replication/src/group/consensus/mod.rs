//! The only module that uses the `raft` library.
//!
//! [`Consensus`] owns the library's node, and no type of the library appears in its interface. Its
//! first `impl` block uses the library as it is documented. The second holds every *departure* from
//! that: a call that the library leaves public but does not expect, or a write to one of its
//! fields. Other users of the library have not tested those, so each departure has a safety
//! argument, and asserts that argument's premises.
//!
//! The arguments rest on the source of `raft` 0.7.0, which `Cargo.toml` pins. Check each of them
//! again before changing that version.
//!
//! Raft assumes that no replica forgets, but a disk may be restored from a backup. Two different
//! entries can then have the same index and term. To notice that, every entry has a running hash,
//! which the library carries in the entry's `context` field. See `history`.
//!
//! Assertions here concern the caller and this crate's own state. Whatever a peer controls is
//! checked first, by [`validate`] or in the method itself, and never panics.

#![expect(clippy::disallowed_types, reason = "this module drives the library")]

mod configuration;
mod log;
mod message;
mod validate;

use bytes::Bytes;
use raft::eraftpb::{self, MessageType};
use raft::{INVALID_ID, ProgressState, RaftState, RawNode, SnapshotStatus, StateRole};
use ringmesh_storage::Entry;

pub(super) use self::log::{Durability, KIND_CHANGES, KIND_MEMBERSHIP, Log};
pub(super) use self::message::{Kind, Message};
use super::Failure;
use super::hard_state::HardState;
use super::history::{self, Position};
use super::membership::Membership;
use super::shard::Shard;
use super::wire::INDEX_MAX;

/// The Raft state machine of one replica.
pub(super) struct Consensus {
    node: RawNode<Log>,
    /// Goes into the hash of each term that this replica leads. If a restored disk makes it lead
    /// the same term twice, the two histories then have different hashes.
    boot_id: u64,
    /// See [`is_unsure`](Self::is_unsure).
    sure_from_term: u64,
    /// The term at the last check of the invariants.
    checked_term: u64,
    /// The commit index at the last check of the invariants.
    checked_commit: u64,
}

/// The role of a replica in its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RaftRole {
    Follower,
    PreCandidate,
    Candidate,
    Leader,
}

/// What a leader knows of a member.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    pub(super) flow: Flow,
    /// The last index that the member has acknowledged.
    pub(super) matched: u64,
    /// The index of the next entry to send.
    pub(super) next: u64,
    /// The commit index that the member has reported.
    pub(super) committed: u64,
    /// The index of the snapshot that the member is waiting for, or 0.
    pub(super) pending_snapshot: u64,
    /// Whether the member gets no entries until it responds.
    pub(super) is_paused: bool,
}

/// How a leader sends entries to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flow {
    /// The leader searches for the last common entry, one message at a time.
    Probe,
    /// The leader streams entries.
    Replicate,
    /// The member gets no entries until it has installed a snapshot.
    Snapshot,
}

/// A batch of output. [`Consensus::store`] its entries, and return it with
/// [`Consensus::finish_ready`] before any further input.
pub(super) struct Ready {
    /// The highest read number that a quorum has confirmed in this batch, or 0.
    pub(super) confirmed_read: u64,
    pub(super) entries: Vec<Entry>,
    /// A leader's messages, which need not wait for its entries to be durable.
    pub(super) messages: Vec<Message>,
    /// The messages that must wait until this batch and all earlier ones are durable.
    pub(super) persisted_messages: Vec<Message>,
    batch: raft::Ready,
}

/// The library's documented interface.
impl Consensus {
    /// Starts as a follower without a leader.
    pub(super) fn start(
        hard: &HardState,
        membership: &Membership,
        mut log: Log,
        shard: &Shard,
    ) -> Result<Self, Failure> {
        let last = log.last();
        // Only a damaged log ends before the commit index. Such a replica starts only so that it
        // can be forced to continue as the group's sole voter.
        let commit = hard.commit.min(last.index).max(log.applied());
        // Entries up to this index date from when the group had one member. They may refer to that
        // member's files, so the log never sends them.
        log.shared_after = membership.shared_after;
        if last.index.max(last.term).max(hard.term) > INDEX_MAX || hard.term == 0 {
            return Err(Failure::InvalidState);
        }
        let id = hard.identity.replica.0;
        // If the stored term is older than the last entry's term, we do not know how we voted in
        // that later term. Record a vote for ourselves, so that we cannot vote twice.
        let vote = if hard.term < last.term { id } else { hard.vote };
        let term = hard.term.max(last.term);
        let hard_state = eraftpb::HardState { term, vote, commit, ..Default::default() };
        log.set_initial_state(RaftState::new(hard_state, configuration::state(membership)));
        let config = raft::Config {
            id,
            applied: log.applied(),
            election_tick: shard.timeouts.replica_silence_ticks() as usize,
            heartbeat_tick: HEARTBEAT_TICKS,
            max_size_per_msg: shard.limits.frame_bytes as u64 / 2,
            max_inflight_msgs: CATCHUP_WINDOW_MESSAGES,
            check_quorum: true,
            pre_vote: true,
            skip_bcast_commit: true,
            ..raft::Config::default()
        };
        let node = RawNode::new(&config, log, &shard.logger).map_err(|_| Failure::InvalidState)?;
        let sure_from_term = hard.syncs.sure_from_term;
        Ok(Self {
            node,
            boot_id: shard.boot_id,
            sure_from_term,
            checked_term: term,
            checked_commit: commit,
        })
    }

    pub(super) fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// The candidate that has this replica's vote in the current term, or 0.
    pub(super) fn vote(&self) -> u64 {
        self.node.raft.vote
    }

    /// The id of the leader, or [`NO_LEADER`].
    pub(super) fn leader(&self) -> u64 {
        self.node.raft.leader_id
    }

    pub(super) fn role(&self) -> RaftRole {
        match self.node.raft.state {
            StateRole::Follower => RaftRole::Follower,
            StateRole::PreCandidate => RaftRole::PreCandidate,
            StateRole::Candidate => RaftRole::Candidate,
            StateRole::Leader => RaftRole::Leader,
        }
    }

    pub(super) fn is_leader(&self) -> bool {
        self.role() == RaftRole::Leader
    }

    pub(super) fn log(&self) -> &Log {
        self.node.store()
    }

    pub(super) fn first_index(&self) -> u64 {
        self.node.raft.raft_log.first_index()
    }

    pub(super) fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    pub(super) fn last_term(&self) -> u64 {
        self.node.raft.raft_log.last_term()
    }

    pub(super) fn committed(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// The last index that is durable on this replica.
    pub(super) fn persisted(&self) -> u64 {
        self.node.raft.raft_log.persisted
    }

    /// The term of the entry at [`persisted`](Self::persisted).
    pub(super) fn persisted_term(&self) -> u64 {
        // A checkpoint may have dropped the entry before Raft has learned that its successors are
        // durable too.
        self.node.raft.raft_log.term(self.persisted()).unwrap_or_else(|_| self.last_term())
    }

    /// Whether the replica may lack entries that it has acknowledged; see `replica::deferral`.
    ///
    /// Only durable entries count. An entry that has arrived since a vote was cast is not durable
    /// yet when that vote leaves in a [`Ready`], and so cannot make the vote look sure.
    pub(super) fn is_unsure(&self) -> bool {
        self.sure_from_term > 0 && self.persisted_term() < self.sure_from_term
    }

    /// Whether the replica is unsure, and still in the term in which it has crashed. That term's
    /// leader may believe that the replica has entries which it has forgotten.
    pub(super) fn is_in_unsure_term(&self) -> bool {
        self.term() < self.sure_from_term
    }

    /// Records that the replica has all entries again that it may have forgotten.
    pub(super) const fn become_sure(&mut self) {
        self.sure_from_term = 0;
    }

    pub(super) fn has_entry(&self, index: u64, term: u64) -> bool {
        self.node.raft.raft_log.match_term(index, term)
    }

    /// The hash over all entries up to `index`, if the log still has that entry or begins right
    /// after it.
    pub(super) fn hash(&self, index: u64) -> Option<u64> {
        let unstable = self.node.raft.raft_log.unstable();
        match index.checked_sub(unstable.offset) {
            Some(at) => unstable.entries.get(usize::try_from(at).ok()?).map(log::hash_of),
            None => self.log().entry_id(index).map(|id| id.hash),
        }
    }

    /// Like [`hash`](Self::hash), in the form that replicas compare.
    pub(super) fn position(&self, index: u64) -> Option<Position> {
        Position::new(index, self.hash(index)?)
    }

    pub(super) fn has_applied_current_term(&self) -> bool {
        self.node.raft.apply_to_current_term()
    }

    /// Whether a leader's log may have a membership entry that is not applied.
    pub(super) fn has_pending_membership(&self) -> bool {
        self.node.raft.has_pending_conf()
    }

    /// The number of ReadIndex rounds that await a quorum.
    pub(super) fn pending_reads(&self) -> usize {
        self.node.raft.pending_read_count()
    }

    pub(super) fn progress(&self, id: u64) -> Option<Progress> {
        let progress = self.node.raft.prs().get(id)?;
        Some(Progress {
            flow: match progress.state {
                ProgressState::Probe => Flow::Probe,
                ProgressState::Replicate => Flow::Replicate,
                ProgressState::Snapshot => Flow::Snapshot,
            },
            matched: progress.matched,
            next: progress.next_idx,
            committed: progress.committed_index,
            pending_snapshot: progress.pending_snapshot,
            is_paused: progress.is_paused(),
        })
    }

    /// Whether a peer's message is possible for this replica's role, term and log.
    pub(super) fn is_acceptable(&self, message: &Message) -> bool {
        validate::is_acceptable(self, message)
    }

    /// Handles a peer's message. It ignores one that is not acceptable, as well as snapshot offers
    /// and requests to campaign, which have methods of their own.
    ///
    /// # Errors
    /// If the leader's message shows that this replica's log is not what the leader takes it for.
    /// The log is then unchanged.
    pub(super) fn step(&mut self, mut message: Message) -> Result<(), Failure> {
        if !self.is_acceptable(&message) {
            return Ok(());
        }
        let is_current = message.term >= self.term();
        match message.kind {
            Kind::Snapshot | Kind::TimeoutNow => return Ok(()),
            Kind::AppendResponse if self.is_stale_rejection(&message) => return Ok(()),
            Kind::Append if is_current => validate::chain_entries(self, &mut message)?,
            Kind::Heartbeat if is_current => validate::check_heartbeat(self, &message)?,
            Kind::Append
            | Kind::Heartbeat
            | Kind::AppendResponse
            | Kind::HeartbeatResponse
            | Kind::Vote
            | Kind::VoteResponse
            | Kind::PreVote
            | Kind::PreVoteResponse => {}
        }
        self.step_library(message.into_raft());
        Ok(())
    }

    /// Handles a vote or pre-vote request. Returns whether it was granted.
    pub(super) fn step_vote_request(&mut self, mut request: Message) -> bool {
        assert!(matches!(request.kind, Kind::Vote | Kind::PreVote), "{:?}", request.kind);
        let is_transfer = request.kind == Kind::Vote && request.context == 1;
        if is_transfer
            && request.log_term == self.term()
            && self.may_abandon_entries_after(request.index)
        {
            request.index = self.last_index();
        }
        // The library appends its response to `msgs`, so the response will be at this index.
        let sent = self.node.raft.msgs.len();
        self.step(request).is_ok()
            && self.node.raft.msgs.get(sent).is_some_and(|response| !response.reject)
    }

    fn step_library(&mut self, message: eraftpb::Message) {
        #[expect(clippy::let_underscore_must_use, reason = "refuses only removed members")]
        let _ = self.node.step(message);
        self.hash_first_entry();
        self.check_invariants();
    }

    /// Sends heartbeats now, if this replica leads.
    pub(super) fn ping(&mut self) {
        self.node.ping();
    }

    /// Starts a ReadIndex round, which [`Ready::confirmed_read`] reports under `number`.
    pub(super) fn read_index(&mut self, number: u64) {
        self.node.read_index(number.to_le_bytes().to_vec());
    }

    /// Starts a leadership transfer. A repeated request is ignored.
    pub(super) fn transfer_leadership(&mut self, to: u64) {
        self.node.transfer_leader(to);
    }

    /// Ends a member's wait for a snapshot, which it has installed or else has to be offered again.
    pub(super) fn end_snapshot(&mut self, id: u64, is_installed: bool) {
        let status = if is_installed { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.node.report_snapshot(id, status);
    }

    /// Sets whether a leader announces a new commit index at once, or with its next message.
    pub(super) fn set_announces_commits(&mut self, announces: bool) {
        self.node.skip_bcast_commit(!announces);
    }

    /// Limits the unacknowledged append messages to a member.
    pub(super) fn set_window(&mut self, id: u64, messages: usize) {
        self.node.raft.adjust_max_inflight_msgs(id, messages);
    }

    pub(super) fn has_ready(&self) -> bool {
        self.node.has_ready()
    }

    pub(super) fn take_ready(&mut self) -> Option<Ready> {
        if !self.has_ready() {
            return None;
        }
        let mut batch = self.node.ready();
        assert!(batch.snapshot().is_empty(), "the library never installs a snapshot");
        // We need not wait for the read index to be applied, because a leader that serves has
        // already applied everything up to its commit index, and more.
        let reads = batch.take_read_states().into_iter();
        let reads = reads.map(|read| read.request_ctx.try_into().map_or(0, u64::from_le_bytes));
        let export = |messages: Vec<eraftpb::Message>| {
            messages.into_iter().filter_map(|message| Message::from_raft(message, self)).collect()
        };
        Some(Ready {
            confirmed_read: reads.max().unwrap_or(0),
            entries: batch.take_entries().into_iter().map(log::from_raft).collect(),
            messages: export(batch.take_messages()),
            persisted_messages: export(batch.take_persisted_messages()),
            batch,
        })
    }

    /// Writes consecutive entries of a [`Ready`] to the log.
    pub(super) fn store(&mut self, entries: &[Entry], durability: Durability) {
        self.node.mut_store().append(entries, durability);
    }

    /// Returns the number to pass to [`on_persisted`](Self::on_persisted) when the writes of the
    /// batch are durable.
    pub(super) fn finish_ready(&mut self, ready: Ready) -> u64 {
        assert_eq!(self.log().last().index, self.last_index(), "all entries are stored");
        let number = ready.batch.number();
        self.node.advance_append_async(ready.batch);
        number
    }

    /// Reports that the batches up to `number` are durable.
    pub(super) fn on_persisted(&mut self, number: u64) {
        self.node.on_persist_ready(number);
        self.check_invariants();
    }

    /// See [`Log::evict`].
    pub(super) fn evict(&mut self, index: u64, bytes_max: u64) {
        self.node.mut_store().evict(index, bytes_max);
    }

    /// Whether a follower has been waiting for entries from the WAL since the last call.
    pub(super) fn take_is_loading(&mut self) -> bool {
        self.log().take_is_loading()
    }

    /// Gives up the log, so that a new `Consensus` can start with it. This instance must not be
    /// used afterwards.
    pub(super) fn take_log(&mut self) -> Log {
        std::mem::take(self.node.mut_store())
    }

    fn check_invariants(&mut self) {
        let term = self.term();
        let committed = self.committed();
        let applied = self.log().applied();
        let last = self.last_index();
        assert!(term >= self.checked_term, "the term fell from {} to {term}", self.checked_term);
        assert!(
            committed >= self.checked_commit,
            "the commit index fell from {} to {committed}",
            self.checked_commit
        );
        assert!(
            applied <= committed && committed <= last,
            "applied {applied}, committed {committed}, last {last}"
        );
        assert!(self.persisted() <= last, "persisted {}, last {last}", self.persisted());
        self.checked_term = term;
        self.checked_commit = committed;
    }
}

/// The departures from the library.
impl Consensus {
    /// Runs a leader's timers: heartbeats and check-quorum.
    ///
    /// Departure: other roles are never ticked, because the library's random timeouts cannot be
    /// seeded for simulations, and ignore the state of the links between servers. The caller
    /// decides when to [`campaign`](Self::campaign). A follower that knows a leader rejects vote
    /// requests (the leader's *lease*) until [`step_down`](Self::step_down) makes it forget that
    /// leader.
    ///
    /// Safety argument: Raft's safety does not depend on timing, and no read relies on a lease.
    pub(super) fn tick_leader(&mut self) {
        assert!(self.is_leader(), "the library's election timer must not run");
        self.node.tick();
        self.check_invariants();
    }

    /// Gives the followers a whole check-quorum period to respond, after the group has hibernated
    /// (sent no heartbeats because it was idle).
    ///
    /// Departure: resets the library's timer. Safety argument: as for
    /// [`tick_leader`](Self::tick_leader).
    pub(super) fn restart_quorum_check(&mut self) {
        assert!(self.is_leader(), "only a leader checks its quorum");
        self.node.raft.election_elapsed = 0;
    }

    /// Starts a pre-vote or, at the leader's request, an election that ignores leases.
    ///
    /// Departure: in a leadership transfer, `step` ignores the leader's request to campaign, and
    /// this method recreates the request once the caller is ready. Safety argument: that is the
    /// same as a delayed message, and any voter may campaign at any time. The assertion is the
    /// library's own condition for becoming leader.
    pub(super) fn campaign(&mut self, is_transfer: bool) {
        assert_eq!(self.persisted(), self.last_index(), "a candidate's log is durable");
        if is_transfer {
            self.step_library(self.local_message(MessageType::MsgTimeoutNow));
        } else {
            self.node.campaign().expect("starting a campaign does not fail");
            self.hash_first_entry();
            self.check_invariants();
        }
    }

    /// Becomes a follower without a leader in the current term.
    ///
    /// Departure: the library does this only when check-quorum fails. Safety argument: the term,
    /// the vote and the log stay, so this has the same effect as a restart. A former leader has
    /// voted for itself in this term, and a campaign begins a new term, so it cannot lead this term
    /// again.
    pub(super) fn step_down(&mut self) {
        self.follow(self.term(), NO_LEADER);
    }

    /// Becomes a follower of `leader`, which must have sent a leader's message in `term`.
    ///
    /// Departure: the library would do this while it handles that message, which the caller may
    /// drop or answer itself. Safety argument: it is the same transition. A term has one leader,
    /// so that knowledge never goes stale, and the vote is reset only in a higher term.
    pub(super) fn follow(&mut self, term: u64, leader: u64) {
        assert!(term >= self.term(), "term {term} is over");
        assert_ne!(leader, self.node.raft.id, "a replica does not follow itself");
        let vote = if term == self.term() { self.vote() } else { INVALID_ID };
        self.node.raft.become_follower(term, leader);
        assert_eq!(self.vote(), vote, "a vote lasts for exactly its term");
    }

    /// Ends a leadership transfer that takes too long.
    ///
    /// Departure: the library would wait for its check-quorum period. Safety argument: a transfer
    /// is only a hint to campaign, and the successor still needs a quorum in a higher term.
    pub(super) fn abort_transfer(&mut self) {
        self.node.raft.abort_leader_transfer();
    }

    /// Appends an entry to a leader's log, and sends it.
    ///
    /// Departure: this bypasses `RawNode::propose`, which copies the data and decodes membership
    /// entries as protobuf. Safety argument: two of its checks bear on safety, and both are
    /// asserted here: only a leader appends, and at most one membership change is pending. That
    /// the change is a legal step is checked by [`apply_membership`](Self::apply_membership). The
    /// library's refusal during a leadership transfer only helps the successor to catch up.
    pub(super) fn append(&mut self, kind: u8, data: Bytes) {
        assert!(self.is_leader(), "only a leader appends");
        assert!(!data.is_empty(), "only the first entry of a term is empty");
        let last = self.last_index();
        if kind == KIND_MEMBERSHIP {
            assert!(!self.has_pending_membership(), "one membership change at a time");
            self.node.raft.pending_conf_index = last + 1;
        }
        let mut entry = Entry { index: last + 1, term: self.term(), kind, hash: 0, data };
        entry.hash = history::extend(self.hash(last).expect("the last entry is known"), &entry);
        let is_appended = self.node.raft.append_entry(&mut [log::to_raft(entry)]);
        assert!(is_appended, "the library has no limit on uncommitted entries");
        self.node.raft.bcast_append();
    }

    /// Hashes the empty entry that the library appends when it wins an election.
    ///
    /// Departure: edits the library's copy of that entry. Safety argument: only `context` changes,
    /// which the library never reads, and the entry has not been in a [`Ready`] yet.
    fn hash_first_entry(&mut self) {
        let Some(last) = self.node.raft.raft_log.unstable_entries().last() else { return };
        // This runs after every message. Usually no election was won, and the entry has its hash.
        if !last.context.is_empty() {
            return;
        }
        assert!(self.is_leader() && last.data.is_empty(), "all other entries have a hash");
        let mut entry = log::from_raft(last.clone());
        entry.hash = history::begin_leadership(self.boot_id, entry.term);
        let previous = self.hash(entry.index - 1).expect("it was the last entry");
        entry.hash = history::extend(previous, &entry);
        let entry = log::to_raft(entry);
        let raft = &mut self.node.raft;
        // The library may already have copied the entry into messages for the followers.
        let sent = raft.msgs.iter_mut().flat_map(|message| message.entries.iter_mut());
        for copy in sent.filter(|copy| copy.context.is_empty()) {
            copy.context = entry.context.clone();
        }
        *raft.raft_log.unstable.entries.last_mut().expect("it was just read") = entry;
    }

    /// Sends a member the entries that it lacks, unless it is paused.
    ///
    /// Departure: the library sends only in reaction to a proposal or a response, and the caller
    /// also does when a window opens or a read of the WAL ends. Safety argument: a leader may send
    /// any part of its log at any time.
    pub(super) fn send_entries(&mut self, id: u64) {
        assert!(self.is_leader() && id != self.node.raft.id, "a leader sends to its followers");
        self.node.raft.send_append(id);
    }

    /// Whether a follower has rejected an append because it lacks an entry that it has already
    /// acknowledged. Either the acknowledgement has overtaken the rejection, or the follower has
    /// lost its log, which the next heartbeat reveals.
    ///
    /// Departure: while it probes, the library would go back to entries before `matched`, and send
    /// them again or, if they are compacted, a snapshot (tikv/raft-rs#557). Such a rejection is
    /// dropped instead. Safety argument: any message may be lost.
    fn is_stale_rejection(&self, response: &Message) -> bool {
        if !response.reject || !self.is_leader() || response.term != self.term() {
            return false;
        }
        let Some(Progress { matched, .. }) = self.progress(response.from) else { return false };
        // The last entry that the logs may have in common, as the library would compute it.
        let common = match response.log_term {
            0 => response.reject_hint,
            term => self.node.raft.raft_log.find_conflict_by_term(response.reject_hint, term).0,
        };
        response.index <= matched || common < matched
    }

    /// Forgets that a member has acknowledged the entries after `index`, and searches for the end
    /// of its log again.
    ///
    /// Departure: the library lowers `matched` only when it wins an election. Safety argument: that
    /// has the same effect as the loss of the acknowledgements. The commit index never falls.
    pub(super) fn forget_acknowledgements(&mut self, id: u64, index: u64) {
        assert!(self.is_leader() && id != self.node.raft.id, "a leader tracks its followers");
        let progress = self.node.raft.mut_prs().get_mut(id).expect("the follower is a member");
        if progress.matched <= index {
            return;
        }
        // The search begins at the old `matched`, because most crashes lose nothing.
        if progress.state != ProgressState::Snapshot {
            progress.become_probe();
        }
        progress.matched = index;
        self.send_entries(id);
    }

    /// Asks a voter to campaign at once, although it lacks some of this leader's entries.
    ///
    /// Departure: the library first sends a successor the whole log. Safety argument: any voter may
    /// campaign at any time, and it wins only if it has all committed entries.
    pub(super) fn request_campaign(&mut self, id: u64) {
        assert!(self.is_leader() && id != self.node.raft.id, "a leader asks one of its followers");
        self.node.raft.send_timeout_now(id);
    }

    /// Whether this replica leads, and would vote for a follower whose log ends at `index`.
    ///
    /// Departure: the library votes only for a log that is as long as its own. With two replicas, a
    /// follower that has no room for the leader's last entries could then never replace them.
    /// Safety argument: the follower has an entry of this term, so all that it lacks is from this
    /// term too. While this replica leads, nobody else can have committed those entries with its
    /// help, and its own commit index shows that it has not. The vote ends its term. So it votes as
    /// if it had sent those entries but not yet written them, which Raft allows a leader.
    pub(super) fn may_abandon_entries_after(&self, index: u64) -> bool {
        self.is_leader() && index >= self.committed() && self.has_entry(index, self.term())
    }

    /// Ends the probing of members that have acknowledged the whole log. The library ends a probe
    /// only when an acknowledgement advances `matched`, and theirs cannot advance any further.
    ///
    /// Departure: edits the progress. Safety argument: only flow control changes. The commit index
    /// depends on `matched` alone, which only acknowledgements move.
    pub(super) fn end_complete_probes(&mut self) {
        assert!(self.is_leader(), "only a leader tracks progress");
        let last = self.last_index();
        for (_, progress) in self.node.raft.mut_prs().iter_mut() {
            if progress.state == ProgressState::Probe && progress.matched == last {
                progress.become_replicate();
            }
        }
    }

    /// Sends a member no entries until it has the snapshot at `index`, or
    /// [`end_snapshot`](Self::end_snapshot) is called.
    ///
    /// Departure: edits the progress, because here the receiver requests its snapshot. Safety
    /// argument: as for [`end_complete_probes`](Self::end_complete_probes).
    pub(super) fn begin_snapshot(&mut self, id: u64, index: u64) {
        assert!(self.is_leader(), "only a leader sends snapshots");
        if let Some(progress) = self.node.raft.mut_prs().get_mut(id) {
            progress.become_snapshot(index);
        }
    }

    /// Offers a snapshot to a follower that could catch up from the log.
    ///
    /// Departure: edits the progress, as the library does when a follower asks for a snapshot.
    /// Safety argument: a leader may offer its applied state at any time.
    pub(super) fn offer_snapshot(&mut self, id: u64) {
        let applied = self.log().applied();
        let progress = self.node.raft.mut_prs().get_mut(id).expect("the follower is a member");
        progress.become_probe();
        progress.pending_request_snapshot = applied;
        self.send_entries(id);
        // If the library has made no offer, a request that stayed would block all appends.
        let progress = self.node.raft.mut_prs().get_mut(id).expect("the follower is a member");
        progress.pending_request_snapshot = 0;
    }

    /// Raises a leader's commit index to an index that a follower in its term knows to be
    /// committed. Otherwise a new leader could be stuck: the follower accepts no snapshot below
    /// that index, and if the quorum needs this follower, the leader cannot commit anything until
    /// the follower has a snapshot.
    ///
    /// Departure: moves the commit index without counting acknowledgements. Safety argument: the
    /// follower has learnt the index in this term or an earlier one, so by Leader Completeness
    /// this log has the committed entries up to it. A rolled-back disk voids that property, so the
    /// caller first compares the follower's [`Position`]. An index beyond the log is ignored.
    pub(super) fn adopt_commit(&mut self, index: u64) {
        assert!(self.is_leader(), "a follower's log may hold entries that are not committed");
        if index <= self.last_index() {
            self.node.raft.raft_log.commit_to(index);
            self.check_invariants();
        }
    }

    /// Commits the entries that a group's only member has persisted.
    ///
    /// Departure: the library commits earlier entries only with an entry of the leader's term, for
    /// which a full disk has no room. Safety argument: that rule keeps another leader from
    /// overwriting them. The only member wins every election itself, with this log.
    pub(super) fn commit_persisted(&mut self) {
        self.adopt_commit(self.persisted());
    }

    /// Raises a follower's commit index to the index with which the leader of `term` has answered a
    /// read. `position` is the leader's hash at that index, if the leader still knows it.
    ///
    /// Departure: the library learns of commits only from appends and heartbeats. Safety argument:
    /// by Log Matching, a log that has this entry equals the leader's up to it. A term that was
    /// used twice voids that property, so the hashes are compared too. Any other log is left alone.
    pub(super) fn commit_for_read(&mut self, index: u64, term: u64, position: Option<Position>) {
        let differs =
            position.zip(self.position(index)).is_some_and(|(leaders, own)| leaders != own);
        if !differs && self.node.raft.raft_log.maybe_commit(index, term) {
            self.check_invariants();
        }
    }

    /// Declines the current leader's snapshot offer, if this replica's log already reaches the
    /// snapshot's index. Returns false if the snapshot is needed.
    ///
    /// Departure: an offer has no data and no membership, so the library must never install it,
    /// and it is answered here. Safety argument: the offered index is committed, and by Log
    /// Matching a log with the same entry there has the same prefix. The library's own shortcut is
    /// the same. The response acknowledges committed entries only, once they are durable.
    ///
    /// # Errors
    /// If the offer contradicts the log.
    pub(super) fn decline_snapshot(&mut self, offer: &Message) -> Result<bool, Failure> {
        assert!(offer.term == self.term() && offer.from == self.leader(), "the leader offers");
        validate::check_base(self, offer)?;
        if offer.index >= self.committed() && !self.has_entry(offer.index, offer.log_term) {
            return Ok(false);
        }
        let index = offer.index.min(self.last_index());
        self.node.raft.raft_log.commit_to(index);
        self.check_invariants();
        self.acknowledge_committed();
        Ok(true)
    }

    /// Acknowledges the committed entries to the leader, as after a snapshot that the caller has
    /// installed and [started](Self::start) from.
    ///
    /// Departure: constructs the response. Safety argument: committed entries are in the log of
    /// every leader of this term or a later one, so the claim that the logs match up to there is
    /// true. Like any follower's message, it waits until the log is durable.
    pub(super) fn acknowledge_committed(&mut self) {
        assert!(!self.is_leader(), "a leader's messages do not wait for its disk");
        let mut response = self.local_message(MessageType::MsgAppendResponse);
        std::mem::swap(&mut response.from, &mut response.to);
        response.index = self.committed();
        response.commit = self.committed();
        self.node.raft.msgs.push(response);
    }

    /// A message from the leader to this replica.
    fn local_message(&self, msg_type: MessageType) -> eraftpb::Message {
        let from = self.leader();
        let to = self.node.raft.id;
        eraftpb::Message { msg_type, from, to, term: self.term(), ..Default::default() }
    }

    /// Records that the partition has applied the entry at `index`.
    ///
    /// Departure: the caller reads committed entries from the [`Log`], within its own budget, and
    /// the library hands out placeholders. Safety argument: the assertion admits exactly the
    /// entries that the library would have handed out, and the log asserts their order.
    pub(super) fn on_applied(&mut self, index: u64) {
        let applicable = self.committed().min(self.persisted());
        assert!(index <= applicable, "entry {index} is applied, but only {applicable} may be");
        self.node.mut_store().on_applied(index);
    }

    /// Tells the library of the entries that are applied, their membership changes included.
    pub(super) fn finish_applying(&mut self) {
        let applied = self.log().applied();
        self.node.advance_apply_to(applied);
        self.check_invariants();
    }

    /// Puts a committed membership in force. A leader that it removes must have stepped down,
    /// which the library leaves to its caller.
    ///
    /// Departure: an entry holds the whole membership, and the library's changes are derived from
    /// it. Safety argument: voters change only by entering or leaving a joint configuration, or
    /// the entry is refused. A change of learners is applied one member at a time, and no quorum
    /// counts learners.
    ///
    /// # Errors
    /// If `next` is not a legal step from `current`.
    pub(super) fn apply_membership(
        &mut self,
        current: &Membership,
        next: &Membership,
    ) -> Result<(), Failure> {
        assert!(!self.is_leader() || next.is_voter(self.node.raft.id), "a leader is a voter");
        self.node.mut_store().shared_after = next.shared_after;
        for change in configuration::changes(current, next).ok_or(Failure::InvalidEntry)? {
            self.node.raft.apply_conf_change(&change).map_err(|_| Failure::InvalidEntry)?;
        }
        self.check_invariants();
        Ok(())
    }

    /// Frees the memory that an idle replica does not need.
    ///
    /// Departure: shrinks a buffer of the library. Safety argument: its contents stay.
    pub(super) fn shrink(&mut self) {
        self.node.mut_store().shrink();
        self.node.raft.maybe_free_inflight_buffers();
        self.node.raft.raft_log.unstable.entries.shrink_to_fit();
    }
}

/// The leader's id while none is known.
pub(super) const NO_LEADER: u64 = INVALID_ID;
/// The limit on unacknowledged append messages to a follower that is catching up.
pub(super) const CATCHUP_WINDOW_MESSAGES: usize = 8;
/// The links between servers detect failures, so Raft's heartbeats are needed only to repeat lost
/// messages. Five ticks are 250 ms.
const HEARTBEAT_TICKS: usize = 5;
