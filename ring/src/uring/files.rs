//! The file operations that the io_uring backend has in flight.
//!
//! Reads, writes and flushes are submitted to the kernel. A *slot* owns the buffer of each until
//! its completion. All other operations go to the `Worker`, which runs them with blocking calls on
//! a thread pool. So do small writes to the page cache, which most file systems would pass to a
//! kernel thread anyway.
//!
//! A write that must be flushed takes two linked submission entries. The *stage* of an entry,
//! `PRIMARY` or `FLUSH`, tells which of the two a completion belongs to.

use io_uring::{opcode, squeue, types};
use slab::Slab;

use super::fixed::POOL_INDEX;
use crate::file::{Durable, File, Pages, ThreadPool, Worker};
use crate::{Completion, Doorbell, Errno, FileOp, FileOutcome, Outcome, Token};

/// Maximum submission entries per operation.
pub(super) const ENTRIES_MAX: usize = 2;

/// An entry, its slot, and its stage.
type Entry = (squeue::Entry, u32, u32);

/// The first entry of an operation.
const PRIMARY: u32 = 0;
/// The fsync linked to a write. It produces a completion only if the write succeeded.
const FLUSH: u32 = 1;

/// Invariant: a slot keeps its operation's buffer from `prepare` until `complete` returns the
/// buffer to the caller, because the kernel may access the buffer until then.
pub(super) struct Files {
    slots: Slab<Slot>,
    worker: Worker,
}

struct Slot {
    token: Token,
    file: File,
    pending: Pending,
}

enum Pending {
    Write { at: u64, bytes: Pages, durable: Durable },
    Read { at: u64, bytes: Pages },
    Flush,
}

impl Pending {
    fn into_op(self, file: File) -> FileOp {
        match self {
            Self::Write { at, bytes, durable } => FileOp::Write { file, at, bytes, durable },
            Self::Read { at, bytes } => FileOp::Read { file, at, bytes },
            Self::Flush => FileOp::Flush { file },
        }
    }
}

impl Files {
    pub(super) fn new(bell: Doorbell) -> Self {
        Self { slots: Slab::new(), worker: Worker::new(bell) }
    }

    /// The number of operations in flight in the kernel.
    pub(super) fn in_flight(&self) -> usize {
        self.slots.len()
    }

    /// Leaks all buffers, because the kernel may still access them.
    pub(super) fn leak(&mut self) {
        std::mem::forget(std::mem::take(&mut self.slots));
    }

    pub(super) fn set_pool(&mut self, pool: &ThreadPool) {
        self.worker.set_pool(pool);
    }

    /// Called once per iteration of the event loop. Starts the operations that the kernel has
    /// cancelled, and that `complete` has passed to the worker to run again.
    pub(super) fn begin_turn(&mut self) {
        self.worker.begin_turn();
    }

    /// Appends the worker's completions.
    pub(super) fn take_from_worker(&mut self, done: &mut Vec<Completion>) {
        self.worker.take(done);
    }

    /// Stores an operation's buffer, and returns the entries to submit. There are none if the
    /// operation goes to the worker, or has failed at once. `is_fixed` means that it is a write
    /// from memory that is registered with io_uring as a fixed buffer.
    pub(super) fn prepare(
        &mut self,
        token: Token,
        op: FileOp,
        is_fixed: bool,
        done: &mut Vec<Completion>,
    ) -> [Option<Entry>; ENTRIES_MAX] {
        match op {
            FileOp::Write { file, .. } | FileOp::Read { file, .. } | FileOp::Flush { file }
                if !file.is_open() =>
            {
                let outcome = Outcome::File(op.refused(Errno::BAD_FILE));
                done.push(Completion { token, outcome });
                [None, None]
            }
            op if !is_fixed && op.is_small_buffered_write() => {
                self.worker.push(token, op);
                [None, None]
            }
            FileOp::Write { file, at, bytes, durable } => {
                let address = bytes.as_ptr();
                let len = length(&bytes);
                let slot = self.insert(token, file, Pending::Write { at, bytes, durable });
                let fd = types::Fd(file.fd);
                let flags = if durable == Durable::Synced { libc::RWF_DSYNC } else { 0 };
                let write = if is_fixed {
                    let write = opcode::WriteFixed::new(fd, address, len, POOL_INDEX);
                    write.offset(at).rw_flags(flags).build()
                } else {
                    opcode::Write::new(fd, address, len).offset(at).rw_flags(flags).build()
                };
                // A durable write may bypass the page cache (`O_DIRECT`). The kernel would start
                // such a write on this thread, and can sleep there for the journal, a frozen file
                // system or a full request queue. `ASYNC` makes it use a kernel thread instead.
                let write =
                    if durable == Durable::No { write } else { write.flags(squeue::Flags::ASYNC) };
                match durable {
                    Durable::No | Durable::Synced => [Some((write, slot, PRIMARY)), None],
                    Durable::Flushed => {
                        // Exactly one of the two produces a completion: a failed or short write
                        // cancels the fsync.
                        let linked = squeue::Flags::IO_LINK | squeue::Flags::SKIP_SUCCESS;
                        let write = write.flags(linked);
                        [Some((write, slot, PRIMARY)), Some((flush(fd), slot, FLUSH))]
                    }
                }
            }
            FileOp::Read { file, at, mut bytes } => {
                let address = bytes.as_mut_ptr();
                let len = length(&bytes);
                let slot = self.insert(token, file, Pending::Read { at, bytes });
                let read = opcode::Read::new(types::Fd(file.fd), address, len).offset(at);
                [Some((read.build(), slot, PRIMARY)), None]
            }
            FileOp::Flush { file } => {
                let slot = self.insert(token, file, Pending::Flush);
                [Some((flush(types::Fd(file.fd)), slot, PRIMARY)), None]
            }
            slow @ (FileOp::Create { .. }
            | FileOp::Open { .. }
            | FileOp::CreateEmpty { .. }
            | FileOp::Truncate { .. }
            | FileOp::Rename { .. }
            | FileOp::SyncDirectory { .. }
            | FileOp::RemoveDirectory { .. }
            | FileOp::Job { .. }
            | FileOp::Close { .. }
            | FileOp::Remove { .. }
            | FileOp::Replace { .. }) => {
                self.worker.push(token, slow);
                [None, None]
            }
        }
    }

    fn insert(&mut self, token: Token, file: File, pending: Pending) -> u32 {
        u32::try_from(self.slots.insert(Slot { token, file, pending })).unwrap_or(u32::MAX)
    }

    /// Handles a completion entry of the slot `at`. `result` is the kernel's: a number of bytes, or
    /// a negated `errno`.
    pub(super) fn complete(
        &mut self,
        at: u32,
        stage: u32,
        result: i32,
        done: &mut Vec<Completion>,
    ) {
        let Some(Slot { token, file, pending }) = self.slots.try_remove(at as usize) else {
            return;
        };
        // The kernel starts its workers on demand, and cancels an operation if it cannot start a
        // worker. That is not a disk error, so run the operation again on our pool, whose threads
        // already exist.
        if result == -libc::ECANCELED {
            return self.worker.push_later(token, pending.into_op(file));
        }
        let count = usize::try_from(result).map_err(|_| Errno(-result));
        let outcome = match pending {
            Pending::Flush => FileOutcome::Done { result: count.map(|_| ()) },
            Pending::Write { bytes, .. } => {
                // A short write to a file means that the file system is full. A completion of the
                // linked fsync has no byte count, and implies that the whole write succeeded.
                let check_len = |count| {
                    if stage == FLUSH || count == bytes.len() {
                        Ok(())
                    } else {
                        Err(Errno::NO_SPACE)
                    }
                };
                let result = count.and_then(check_len);
                FileOutcome::Written { bytes, result }
            }
            Pending::Read { mut bytes, .. } => {
                bytes.truncate(count.unwrap_or(0));
                FileOutcome::Read { bytes, result: count.map(|_| ()) }
            }
        };
        done.push(Completion { token, outcome: Outcome::File(outcome) });
    }
}

fn flush(fd: types::Fd) -> squeue::Entry {
    opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build()
}

/// The kernel takes at most 2 GiB at once; buffers here are far smaller.
fn length(bytes: &Pages) -> u32 {
    u32::try_from(bytes.len()).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsRawFd;

    use super::*;
    use crate::file::PAGE;

    #[test]
    fn a_write_for_which_the_kernel_has_no_thread_moves_to_the_pool() {
        let pool = ThreadPool::default();
        pool.start(1).unwrap();
        let mut files = Files::new(Doorbell::new(None));
        files.set_pool(&pool);
        let target = tempfile::NamedTempFile::new().unwrap();
        let file = File::current(target.as_raw_fd());
        let bytes = Pages::from(&[7; PAGE][..]);
        let op = FileOp::Write { file, at: 0, bytes, durable: Durable::Flushed };
        let mut done = Vec::new();
        let [entry, _] = files.prepare(Token::new(0, 0), op, false, &mut done);
        let (_, slot, stage) = entry.unwrap();
        files.complete(slot, stage, -libc::ECANCELED, &mut done);
        files.begin_turn();
        while done.is_empty() {
            std::thread::yield_now();
            files.take_from_worker(&mut done);
        }
        assert!(matches!(&done[0].outcome, Outcome::File(outcome) if outcome.error().is_none()));
        assert_eq!(std::fs::read(target.path()).unwrap(), [7; PAGE]);
    }
}
