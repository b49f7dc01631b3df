//! Snapshot transfers and repairs from the leader to the other replica.

use bytes::Bytes;
use ringmesh_storage::{Export, Exported, Import, Imported, PartitionId, Pending};

use crate::check::{Check, Tolerance};
use crate::coverage::count_if;
use crate::group::{Group, index};
use crate::server::{PowerCut, Server};

pub(crate) struct Transfer {
    pub(crate) to: usize,
    pub(crate) is_snapshot: bool,
    export: Export,
    import: Import,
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
            && !receiver.is_importing()
        {
            return;
        }
        let import =
            if is_snapshot { Some(receiver.begin_snapshot()) } else { receiver.begin_repair(0) };
        let Some(import) = import else { return };
        let export = sender.export(&import.request()).expect("a valid request");
        let chunk_bytes = 64 << self.random.u32(..10);
        self.transfer =
            Some(Transfer { to, is_snapshot, export, import, chunk: None, chunk_bytes });
    }

    /// Moves one chunk, or a part of it.
    pub(crate) fn continue_transfer(&mut self, servers: &[Server; 2]) -> Result<(), PowerCut> {
        let Some(mut transfer) = self.transfer.take() else { return Ok(()) };
        let chunk = match transfer.chunk.take() {
            Some(chunk) => chunk,
            None => match transfer.export.poll(transfer.chunk_bytes) {
                Exported::Chunk(chunk) | Exported::Last(chunk) => chunk,
                Exported::Aborted => return Ok(()),
                Exported::Pending => {
                    self.transfer = Some(transfer);
                    return Ok(());
                }
            },
        };
        let result = transfer.import.apply(&chunk, &mut self.random.u64(..20_000));
        if !transfer.is_snapshot {
            self.replicas[transfer.to].repaired_at = self.commit;
        }
        servers.iter().try_for_each(Server::check_power)?;
        match result {
            Ok(Imported::Chunk) => self.transfer = Some(transfer),
            Ok(Imported::More | Imported::Pending) => {
                self.transfer = Some(Transfer { chunk: Some(chunk), ..transfer });
            }
            Ok(Imported::Complete) if transfer.is_snapshot => self.on_snapshot(&transfer),
            Ok(Imported::Complete) => count_if(true, "repair"),
            Err(error) => assert_eq!(error.0, "the import was cancelled"),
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
        if sender.has_uncommitted() || sender.is_applying() || sender.is_importing() {
            return Ok(());
        }
        self.copied_seq = self.copied_seq.max(sender.committed_seq());
        let copy = servers[1 - from].store(id).create(id);
        let mut import = copy.begin_snapshot();
        let mut export = sender.export(&import.request()).expect("a valid request");
        let mut progress = Imported::Chunk;
        while progress != Imported::Complete {
            let chunk = servers[from].read(self.id, || match export.poll(4096) {
                Exported::Chunk(chunk) | Exported::Last(chunk) => Ok(Some(chunk)),
                Exported::Pending => Err(Pending),
                Exported::Aborted => Ok(None),
            })?;
            let Some(chunk) = chunk else {
                assert!(self.replicas[from].may_lose, "only corruption can abort the export");
                import = copy.begin_snapshot();
                export = sender.export(&import.request()).expect("a valid request");
                continue;
            };
            progress = servers[1 - from].read(id, || {
                let progress = import.apply(&chunk, &mut { u64::MAX }).expect("a valid chunk");
                if progress == Imported::Pending { Err(Pending) } else { Ok(progress) }
            })?;
        }
        count_if(!copy.lost().is_empty(), "snapshot with losses");
        let ahead = (!copy.is_consistent()).then(|| &self.log[self.commit].1);
        let tolerance = Tolerance { ahead, may_lose: self.replicas[from].may_lose };
        let server = &mut servers[1 - from];
        let mut check = Check { server, partition: &copy, random: &mut self.random };
        check.run(&self.log[index(export.index())].1, tolerance)?;
        server.store(id).remove(id);
        Ok(())
    }

    fn on_snapshot(&mut self, transfer: &Transfer) {
        let (partition, replica) = (self.partition(transfer.to), &mut self.replicas[transfer.to]);
        count_if(true, "snapshot");
        assert_eq!(partition.applied(), transfer.export.index());
        assert_eq!(partition.annotation(), transfer.export.annotation());
        replica.matched = index(partition.applied());
        replica.durable.0 = replica.durable.0.min(replica.matched);
        if self.is_durable {
            replica.snapshot_mark = partition.log_mark();
            replica.writes = [(replica.snapshot_mark, replica.matched, replica.durable.1)].into();
        }
    }
}
