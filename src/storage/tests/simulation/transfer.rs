//! Snapshot transfers and repairs from the leader to the other replica.

use bytes::Bytes;
use ringmesh_storage::{
    InstallProgress, PartitionId, Pending, SendProgress, SnapshotReceiver, SnapshotSender,
};

use crate::check::{Check, Tolerance};
use crate::coverage::count_if;
use crate::group::{Group, Promise, index};
use crate::server::{PowerCut, Server};

pub(crate) struct Transfer {
    pub(crate) to: usize,
    pub(crate) is_snapshot: bool,
    sending: SnapshotSender,
    receiving: SnapshotReceiver,
    /// The chunk that is being installed.
    chunk: Option<Bytes>,
    chunk_bytes: usize,
}

impl Group {
    /// Starts a transfer, which interrupts the one before.
    pub(crate) fn begin_transfer(&mut self, to: usize, is_snapshot: bool) {
        let receiver = self.partition(to);
        if !self.is_serving(1 - to) || (!is_snapshot && !self.accepts_entries(to)) {
            return;
        }
        // Like Raft, never replace a log that reaches beyond the snapshot.
        let sender = self.partition(1 - to);
        if is_snapshot
            && index(sender.committed()) < self.replicas[to].matched
            && !receiver.has_partial_snapshot()
        {
            return;
        }
        let receiving =
            if is_snapshot { Some(receiver.begin_snapshot()) } else { receiver.begin_repair(0) };
        let Some(receiving) = receiving else { return };
        let sending = sender.send_snapshot(&receiving.request()).expect("a valid request");
        let chunk_bytes = 64 << self.random.u32(..10);
        self.transfer =
            Some(Transfer { to, is_snapshot, sending, receiving, chunk: None, chunk_bytes });
    }

    /// Moves one chunk, or a part of it.
    pub(crate) fn continue_transfer(&mut self, servers: &[Server; 2]) -> Result<(), PowerCut> {
        let Some(mut transfer) = self.transfer.take() else { return Ok(()) };
        let chunk = match transfer.chunk.take() {
            Some(chunk) => chunk,
            None => match transfer.sending.poll(transfer.chunk_bytes) {
                SendProgress::Chunk(chunk) | SendProgress::Last(chunk) => {
                    if !transfer.is_snapshot {
                        let sender = self.partition(1 - transfer.to);
                        transfer.receiving.expect_removals(sender.removals_index());
                    }
                    chunk
                }
                SendProgress::Aborted => return Ok(()),
                SendProgress::Pending => {
                    self.transfer = Some(transfer);
                    return Ok(());
                }
            },
        };
        let result =
            transfer.receiving.apply(&chunk, &mut self.random.u64(..20_000), &mut |_| true);
        servers.iter().try_for_each(Server::check_power)?;
        match result {
            Ok(InstallProgress::Chunk) => self.transfer = Some(transfer),
            Ok(InstallProgress::More | InstallProgress::Pending) => {
                self.transfer = Some(Transfer { chunk: Some(chunk), ..transfer });
            }
            Ok(InstallProgress::Complete) if transfer.is_snapshot => self.on_snapshot(&transfer),
            Ok(InstallProgress::Complete) => count_if(true, "repair"),
            Ok(InstallProgress::Refused) => unreachable!("this receiver takes all messages"),
            Err(error) => assert_eq!(error.0, "the transfer was cancelled"),
        }
        Ok(())
    }

    /// Copies any replica to a new partition on the other server. It must pass its losses on.
    pub(crate) fn check_copy(
        &mut self,
        from: usize,
        id: PartitionId,
        servers: &mut [Server; 2],
    ) -> Result<(), PowerCut> {
        let sender = self.partition(from);
        if sender.has_uncommitted() || sender.is_applying() || sender.has_partial_snapshot() {
            return Ok(());
        }
        self.copied_seq = self.copied_seq.max(sender.committed_seq());
        let copy = servers[1 - from].store(id).create(id);
        let mut receiving = copy.begin_snapshot();
        let mut sending = sender.send_snapshot(&receiving.request()).expect("a valid request");
        let mut progress = InstallProgress::Chunk;
        while progress != InstallProgress::Complete {
            let chunk = servers[from].read(self.id, || match sending.poll(4096) {
                SendProgress::Chunk(chunk) | SendProgress::Last(chunk) => Ok(Some(chunk)),
                SendProgress::Pending => Err(Pending::UNSPECIFIED),
                SendProgress::Aborted => Ok(None),
            })?;
            let Some(chunk) = chunk else {
                assert!(self.replicas[from].may_lose, "only corruption can abort the transfer");
                receiving = copy.begin_snapshot();
                sending = sender.send_snapshot(&receiving.request()).expect("a valid request");
                continue;
            };
            progress = servers[1 - from].read(id, || {
                let progress = receiving
                    .apply(&chunk, &mut { u64::MAX }, &mut |_| true)
                    .expect("a valid chunk");
                if progress == InstallProgress::Pending {
                    Err(Pending::UNSPECIFIED)
                } else {
                    Ok(progress)
                }
            })?;
        }
        count_if(!copy.lost().is_empty(), "snapshot with losses");
        let ahead = (!copy.is_consistent()).then(|| &self.log[self.commit].model);
        let tolerance = Tolerance { ahead, may_lose: self.replicas[from].may_lose };
        let server = &mut servers[1 - from];
        let mut check = Check { server, partition: &copy, random: &mut self.random };
        check.run(&self.log[index(sending.index())].model, tolerance)?;
        server.store(id).remove(id);
        Ok(())
    }

    fn on_snapshot(&mut self, transfer: &Transfer) {
        let partition = self.partition(transfer.to);
        let replica = &mut self.replicas[transfer.to];
        count_if(true, "snapshot");
        assert_eq!(partition.applied(), transfer.sending.index());
        assert_eq!(partition.annotation(), transfer.sending.annotation());
        replica.matched = index(partition.applied());
        replica.durable.index = replica.durable.index.min(replica.matched);
        if self.is_durable {
            replica.snapshot_mark = partition.log_mark();
            let promise = Promise { index: replica.matched, ..replica.durable };
            replica.writes = [(replica.snapshot_mark, promise)].into();
        }
    }
}
