//! Operations on files in flight: the kernel's own reads, writes and flushes, and the worker's for all else.

use io_uring::{opcode, squeue, types};

use crate::file::{Durable, Pages, Worker};
use crate::{Completion, Doorbell, Errno, FileOp, FileOutcome, Outcome, Token};

/// Entries of one operation at the most.
pub(super) const ENTRIES_MAX: usize = 2;

/// An entry, its slot, and its stage.
type Entry = (squeue::Entry, u32, u32);

/// The first entry of an operation.
const WHOLE: u32 = 0;
/// The flush that follows a write. It says something only when the write went well; else the write does.
const FLUSH: u32 = 1;

/// Invariant: the bytes of a slot are here from `prepare` until the completion that gives them back.
pub(super) struct Files {
    slots: Vec<Option<Slot>>,
    free: Vec<u32>,
    worker: Worker,
}

struct Slot {
    token: Token,
    what: What,
}

enum What {
    Write(Pages),
    Read(Pages),
    Flush,
}

impl Files {
    pub(super) const fn new(bell: Doorbell) -> Self {
        Self { slots: Vec::new(), free: Vec::new(), worker: Worker::new(bell) }
    }

    /// How many operations the kernel has.
    pub(super) const fn in_flight(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Leaves all bytes to the kernel, which did not let go of them.
    pub(super) fn leave(&mut self) {
        std::mem::forget(std::mem::take(&mut self.slots));
        self.free.clear();
    }

    /// Appends what the worker has done.
    pub(super) fn take_slow(&mut self, done: &mut Vec<Completion>) {
        self.worker.take(done);
    }

    /// Keeps the bytes and makes the entries of an operation; those that would hold up the turn go to the worker.
    pub(super) fn prepare(
        &mut self,
        token: Token,
        op: FileOp,
        done: &mut Vec<Completion>,
    ) -> [Option<Entry>; ENTRIES_MAX] {
        match op {
            FileOp::Write { file, at, bytes, durable } => {
                let (address, len) = (bytes.as_ptr(), length(&bytes));
                let slot = self.keep(token, What::Write(bytes));
                let fd = types::Fd(file.0);
                let write = opcode::Write::new(fd, address, len).offset(at);
                match durable {
                    Durable::No => [Some((write.build(), slot, WHOLE)), None],
                    Durable::Synced => {
                        [Some((write.rw_flags(libc::RWF_DSYNC).build(), slot, WHOLE)), None]
                    }
                    Durable::Flushed => {
                        // Of the two exactly one completes: a write that fails or falls short takes the flush along.
                        let linked = squeue::Flags::IO_LINK | squeue::Flags::SKIP_SUCCESS;
                        let write = write.build().flags(linked);
                        [Some((write, slot, WHOLE)), Some((flush(fd), slot, FLUSH))]
                    }
                }
            }
            FileOp::Read { file, at, mut bytes } => {
                let (address, len) = (bytes.as_mut_ptr(), length(&bytes));
                let slot = self.keep(token, What::Read(bytes));
                let read = opcode::Read::new(types::Fd(file.0), address, len).offset(at);
                [Some((read.build(), slot, WHOLE)), None]
            }
            FileOp::Flush { file } => {
                let slot = self.keep(token, What::Flush);
                [Some((flush(types::Fd(file.0)), slot, WHOLE)), None]
            }
            slow @ (FileOp::Create { .. }
            | FileOp::Open { .. }
            | FileOp::Close { .. }
            | FileOp::Remove { .. }
            | FileOp::Replace { .. }) => {
                done.extend(self.worker.push(token, slow).err());
                [None, None]
            }
        }
    }

    fn keep(&mut self, token: Token, what: What) -> u32 {
        let slot = Some(Slot { token, what });
        if let Some(at) = self.free.pop() {
            self.slots[at as usize] = slot;
            return at;
        }
        self.slots.push(slot);
        u32::try_from(self.slots.len() - 1).unwrap_or(u32::MAX)
    }

    /// The kernel said how an entry ended.
    pub(super) fn complete(
        &mut self,
        at: u32,
        stage: u32,
        result: i32,
        done: &mut Vec<Completion>,
    ) {
        let Some(Slot { token, what }) = self.slots[at as usize].take() else { return };
        self.free.push(at);
        let count = usize::try_from(result).map_err(|_| Errno(-result));
        let outcome = match what {
            What::Flush => FileOutcome::Done { result: count.map(|_| ()) },
            What::Write(bytes) => {
                // Disks take all of a write; a file system takes less when it is full.
                let whole = |count| {
                    if stage == FLUSH || count == bytes.len() {
                        Ok(())
                    } else {
                        Err(Errno::NO_SPACE)
                    }
                };
                let result = count.and_then(whole);
                FileOutcome::Written { bytes, result }
            }
            What::Read(mut bytes) => {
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
