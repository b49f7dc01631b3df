//! The submission and completion queues of one io_uring instance.
//!
//! `Queues` owns the ring, and also the submitter and the two queues, which borrow the ring. These
//! three *views* claim a `'static` lifetime, so `drop` must destroy them before it frees the ring.

use std::io;
use std::mem::ManuallyDrop;
use std::time::Duration;

use io_uring::types::{SubmitArgs, Timespec};
use io_uring::{CompletionQueue, IoUring, SubmissionQueue, Submitter, squeue};

const ENTER_GETEVENTS: u32 = 1;
const ENTER_EXT_ARG: u32 = 1 << 3;
/// Do not count this wait as I/O wait, which tools would show as a busy core (Linux 6.15).
const ENTER_NO_IOWAIT: u32 = 1 << 7;

pub(super) struct Queues {
    pub(super) submitter: ManuallyDrop<Submitter<'static>>,
    pub(super) sq: ManuallyDrop<SubmissionQueue<'static>>,
    pub(super) cq: ManuallyDrop<CompletionQueue<'static>>,
    wait_flags: u32,
    /// Times the kernel was entered.
    pub(super) enters: u64,
    ring: *mut IoUring,
}

impl Queues {
    /// Splits the ring and registers its descriptor, which saves a lookup per system call.
    pub(super) fn new(ring: IoUring) -> Self {
        let no_iowait = ring.params().is_feature_no_iowait();
        let ring = Box::into_raw(Box::new(ring));
        // SAFETY: `ring` was just made by `Box::into_raw` and is freed only in `drop`, after the
        // views; nothing else refers to it.
        let (mut submitter, sq, cq) = unsafe { &mut *ring }.split();
        // Registration is only an optimization.
        let _ = submitter.register_ring_fd();
        Self {
            submitter: ManuallyDrop::new(submitter),
            sq: ManuallyDrop::new(sq),
            cq: ManuallyDrop::new(cq),
            wait_flags: ENTER_EXT_ARG | if no_iowait { ENTER_NO_IOWAIT } else { 0 },
            enters: 0,
            ring,
        }
    }

    /// Whether the kernel has completions that it will post only during an `io_uring_enter`:
    /// deferred work of this thread (*task work*), or completions that did not fit in the queue.
    pub(super) fn wants_enter(&self) -> bool {
        self.sq.taskrun() || self.sq.cq_overflow()
    }

    /// Whether completions or task work are pending.
    pub(super) fn has_completions(&mut self) -> bool {
        self.cq.sync();
        !self.cq.is_empty() || self.wants_enter()
    }

    /// Whether submissions, completions or task work are pending.
    pub(super) fn has_work(&mut self) -> bool {
        !self.sq.is_empty() || self.has_completions()
    }

    /// Queues an entry; returns `false` when the queue is full.
    ///
    /// # Safety
    /// Memory that the entry references must stay valid until the operation's final completion, and
    /// must not be accessed meanwhile if the kernel writes to it.
    pub(super) unsafe fn push(&mut self, entry: &squeue::Entry) -> bool {
        // SAFETY: the caller promises what the kernel needs.
        unsafe { self.sq.push(entry) }.is_ok()
    }

    /// Submits what is queued and runs the kernel's pending work, without waiting.
    pub(super) fn submit(&mut self) -> io::Result<()> {
        self.enters += 1;
        self.sq.sync();
        let queued = u32::try_from(self.sq.len()).unwrap_or(u32::MAX);
        // SAFETY: no argument is passed; the entries are valid as callers of `push` have promised.
        let entered =
            unsafe { self.submitter.enter::<libc::sigset_t>(queued, 0, ENTER_GETEVENTS, None) };
        self.sq.sync();
        self.cq.sync();
        ignore_transient(entered)
    }

    /// Submits what is queued and waits for a completion, at most `timeout`.
    pub(super) fn wait(&mut self, timeout: Duration) -> io::Result<()> {
        self.enters += 1;
        self.sq.sync();
        let queued = u32::try_from(self.sq.len()).unwrap_or(u32::MAX);
        let timeout = Timespec::from(timeout);
        let args = SubmitArgs::new().timespec(&timeout);
        let flags = ENTER_GETEVENTS | self.wait_flags;
        // SAFETY: `args` is the structure that EXT_ARG requires, and outlives the call.
        let entered = unsafe { self.submitter.enter(queued, 1, flags, Some(&args)) };
        self.sq.sync();
        self.cq.sync();
        ignore_transient(entered)
    }
}

/// Ignores `io_uring_enter` errors that only call for a retry.
fn ignore_transient(entered: io::Result<usize>) -> io::Result<()> {
    match entered {
        Ok(_) => Ok(()),
        Err(error) => match error.raw_os_error() {
            Some(libc::ETIME | libc::EINTR | libc::EBUSY | libc::EAGAIN) => Ok(()),
            _ => Err(error),
        },
    }
}

impl Drop for Queues {
    fn drop(&mut self) {
        // SAFETY: dropped once, here, and not used afterwards.
        unsafe { ManuallyDrop::drop(&mut self.cq) };
        // SAFETY: as above.
        unsafe { ManuallyDrop::drop(&mut self.sq) };
        // SAFETY: as above.
        unsafe { ManuallyDrop::drop(&mut self.submitter) };
        // SAFETY: made by `Box::into_raw` in `new`; the views into it are gone.
        drop(unsafe { Box::from_raw(self.ring) });
    }
}
