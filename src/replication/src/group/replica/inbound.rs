//! Handles the messages that a replica receives from other replicas of its group.
//!
//! Raft's own messages go to the `Consensus`, after the checks here. The others are our additions,
//! for follower reads, snapshot transfers, deferred syncs and hibernation. They go to the modules
//! for those.
//!
//! A sender need not be in the membership that this replica knows. A new replica, for example,
//! knows no members at all until it has a snapshot. Such a sender is remembered as a *guest*, so
//! that responses can reach it.
//!
//! A message for another replica id or another epoch is dropped. The replicas that a group has left
//! behind must not disturb it.

use bytes::Bytes;

use super::Replica;
use crate::group::consensus::{Kind, Message, RaftRole};
use crate::group::frame::Header;
use crate::group::shard::Shard;
use crate::group::wire::{Body, Envelope, Transfer};
use crate::group::{DiskHealth, Failure, Member};

impl Replica {
    pub(in crate::group) fn handle_message(
        &mut self,
        header: &Header,
        envelope: Envelope,
        payload: Bytes,
        shard: &mut Shard,
    ) {
        let Envelope { epoch, to, from, partition, term, body, .. } = envelope;
        if self.failure.is_some() || to.0 != self.id() || epoch != self.hard.identity.epoch {
            return;
        }
        if !self.takeover.is_active() {
            return;
        }
        // If we gave up on our leader when its link went down, and the link is back, follow that
        // leader again.
        self.recall_leader(shard);
        let guest = Member { replica: from, node: header.from.node, partition };
        let from = self.locate(from.0).unwrap_or_else(|| self.admit_guest(guest));
        let is_from_leader = self.consensus.leader() == from.replica.0;
        match body {
            Body::Raft(_) if self.ignored.contains(&from.replica) => {}
            // A newer server version has written an entry that this version cannot apply.
            Body::Raft(body) if body.has_unknown_entry() => {
                if term >= self.consensus.term() {
                    self.fail(Failure::InvalidEntry, shard);
                }
            }
            Body::Raft(body) => {
                let Some(mut message) = body.into_message(payload) else { return };
                message.from = from.replica.0;
                message.to = to.0;
                message.term = term;
                // A vote or an acknowledgement must not count if the hash of the sender's log shows
                // a different history.
                if !self.is_foreign(&from, &message, shard) {
                    self.handle_raft(message, header.boot_id, shard);
                }
            }
            Body::Hibernate { commit } if is_from_leader && term == self.consensus.term() => {
                self.election.on_final_commit(commit);
                self.hibernate();
            }
            Body::NotLeader if is_from_leader && term >= self.consensus.term() => {
                self.forget_leader(shard);
            }
            // The leader has found that our log is not part of its history.
            Body::Diverged if is_from_leader && term == self.consensus.term() => {
                self.handle_mismatch(shard);
            }
            Body::Unsure { commit } if self.is_leader() && term == self.consensus.term() => {
                self.handle_unsure_follower(&from, header.boot_id, commit, shard);
            }
            // A response to an earlier process may lack entries that we have acknowledged since.
            Body::LogEnd { boot_id, index }
                if is_from_leader && term == self.consensus.term() && boot_id == shard.boot_id =>
            {
                self.deferral.on_log_end(term, index);
            }
            Body::Hibernate { .. }
            | Body::NotLeader
            | Body::Diverged
            | Body::Unsure { .. }
            | Body::LogEnd { .. } => {}
            Body::Retired { last } => self.handle_retirement(from.replica, last),
            Body::Wake => self.handle_wake(&from, shard),
            Body::ReadRequest { token } => self.handle_read_request(from, term, token),
            Body::ReadIndex { token, index, position } => {
                self.handle_read_index(token, index, term, position);
            }
            Body::Transfer(id, message) => match message {
                Transfer::Request { .. } | Transfer::Ack { .. } | Transfer::Done => {
                    self.handle_receiver_message(from, term, (id, message), payload, shard);
                }
                Transfer::Chunk { .. } | Transfer::Sent { .. } => {
                    self.handle_sender_message(&from, (id, message), payload);
                }
                // Either side can abort a transfer.
                Transfer::Abort => {
                    let abort = (id, Transfer::Abort);
                    self.handle_receiver_message(from, term, abort, Bytes::new(), shard);
                    self.handle_sender_message(&from, (id, message), payload);
                }
            },
        }
    }

    fn admit_guest(&mut self, guest: Member) -> Member {
        if self.guests.len() == GUESTS_MAX {
            let leader = self.consensus.leader();
            // The oldest guest makes room, unless it is the leader, whom responses must still
            // reach.
            self.guests.remove(usize::from(self.guests[0].replica.0 == leader));
        }
        self.guests.push(guest);
        guest
    }

    /// Answers a replica that is looking for its leader: with a heartbeat if this replica leads,
    /// and otherwise with `NotLeader`.
    fn handle_wake(&mut self, from: &Member, shard: &mut Shard) {
        if !self.is_leader() {
            self.send(from, Body::NotLeader, shard);
            self.election.on_peer_started(self.consensus.role(), self.consensus.term());
        } else if self.membership.member(from.replica.0).is_some() {
            self.wake();
            self.consensus.ping();
        }
    }

    fn handle_raft(&mut self, message: Message, boot_id: u64, shard: &mut Shard) {
        if !self.consensus.is_acceptable(&message) {
            return;
        }
        if message.term > self.consensus.term() {
            // We are about to be deposed, so we first put the changes that the stream has already
            // made into the log. There they may still commit, whereas changes outside the log
            // always force a rollback.
            self.propose(shard);
        }
        let outcome = if message.is_from_leader() && message.term >= self.consensus.term() {
            self.handle_leader_message(message, boot_id, shard)
        } else if matches!(message.kind, Kind::Vote | Kind::PreVote) {
            self.handle_vote_request(message, shard);
            Ok(())
        } else if self.is_vote_for_us(&message) {
            self.handle_vote(message, shard)
        } else {
            self.consensus.step(message)
        };
        match outcome {
            Ok(()) => self.observe_role(shard),
            Err(failure) => self.fail(failure, shard),
        }
    }

    fn handle_leader_message(
        &mut self,
        mut message: Message,
        boot_id: u64,
        shard: &mut Shard,
    ) -> Result<(), Failure> {
        let consensus = &mut self.consensus;
        if (consensus.term(), consensus.leader(), consensus.role())
            != (message.term, message.from, RaftRole::Follower)
        {
            consensus.follow(message.term, message.from);
            self.observe_role(shard);
        }
        // We want the leader's own commit index. A heartbeat has it in `index`, because Raft caps a
        // heartbeat's `commit` at what this follower has acknowledged.
        let is_append = message.kind == Kind::Append;
        self.election
            .on_leader_contact(boot_id, if is_append { message.commit } else { message.index });
        self.wake();
        match message.kind {
            Kind::Heartbeat if self.needs_snapshot() || self.consensus.is_in_unsure_term() => {
                self.report_if_unsure(shard);
                // A snapshot will replace our log, or the leader takes the log for longer than it
                // is. So the commit index and the hash do not apply to it. We only want the leader
                // to get its response.
                message.commit = 0;
                message.position = None;
                self.consensus.step(message)?;
            }
            // Until the snapshot is installed, we can neither append entries nor campaign.
            _ if self.needs_snapshot() => {}
            Kind::Snapshot => self.handle_snapshot_offer(&message)?,
            Kind::TimeoutNow => self.election.on_timeout_now(),
            _ if is_append && !message.entries.is_empty() && self.is_overloaded(shard) => {}
            Kind::Append => {
                self.trim_to_disk_room(&mut message, shard);
                self.consensus.step(message)?;
            }
            _ => self.consensus.step(message)?,
        }
        Ok(())
    }

    /// Cuts an append off at the first entry that the disk has no room for. Even an append that has
    /// lost all its entries is acknowledged, so the leader learns where this log ends.
    fn trim_to_disk_room(&self, append: &mut Message, shard: &mut Shard) {
        let last_index = self.last_index();
        // Raft rejects an append that leaves a gap.
        if append.index > last_index || !self.is_kept_from_margin() {
            return;
        }
        let refused = append.entries.iter().position(|entry| {
            let is_known =
                entry.index <= last_index && self.consensus.has_entry(entry.index, entry.term);
            !is_known && !shard.disk_room.admit_entry(entry)
        });
        if let Some(at) = refused {
            append.entries.truncate(at);
        }
    }

    /// Whether the shard's [`DiskRoom`](crate::group::disk_room::DiskRoom) applies. The metadata
    /// group may always use the margin, because it commits the deletions of streams.
    pub(super) fn is_kept_from_margin(&self) -> bool {
        self.partition.is_durable() && !self.is_watched
    }

    /// Whether to drop incoming entries to limit memory. The leader sends them again later. A
    /// replica that has nothing to write or apply is never overloaded, because it may need further
    /// entries before its backlog can commit.
    fn is_overloaded(&self, shard: &Shard) -> bool {
        let is_behind = self.applied < self.committed() || !self.writes.is_empty();
        self.health(shard) == DiskHealth::Failed
            || (is_behind && shard.backlog_bytes() > shard.limits.backlog_bytes)
    }
}

/// The most senders outside the membership whose location a replica remembers.
const GUESTS_MAX: usize = 8;
