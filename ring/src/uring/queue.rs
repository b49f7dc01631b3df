//! The submission and completion queues of one io_uring instance.
//!
//! `Queues` owns the ring, and also the submitter and the two queues, which borrow the ring. These
//! three *views* claim a `'static` lifetime, so `drop` must destroy them before it frees the ring.
//!
//! # Sleeping without iowait
//!
//! Before Linux 6.15, the kernel can count a thread that sleeps in `io_uring_enter` as waiting for
//! a disk. Four idle rings on eight CPUs then show 50 % iowait, which hides a real disk problem. On
//! those kernels, the thread submits its entries, and then sleeps in `ppoll` on the ring.
//!
//! Such a ring must not use `IORING_SETUP_DEFER_TASKRUN`. On many kernels, deferred work wakes only
//! a thread that waits in `io_uring_enter`, so received data would wait until `ppoll` times out.
//! Linux 6.12.100 behaves like that, although 6.12.117 does not. With `IORING_SETUP_COOP_TASKRUN`,
//! the work interrupts any sleep, and the completions are ready when `ppoll` returns.

use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::time::Duration;

use io_uring::types::{SubmitArgs, Timespec};
use io_uring::{CompletionQueue, IoUring, SubmissionQueue, Submitter, squeue};
use rustix::event::{PollFd, PollFlags, poll};

use super::{CQ_ENTRIES, SQ_ENTRIES};

const ENTER_GETEVENTS: u32 = 1;
const ENTER_EXT_ARG: u32 = 1 << 3;
/// Do not count this wait as I/O wait, which tools would show as a busy core (Linux 6.15).
const ENTER_NO_IOWAIT: u32 = 1 << 7;

pub(super) struct Queues {
    pub(super) submitter: ManuallyDrop<Submitter<'static>>,
    pub(super) sq: ManuallyDrop<SubmissionQueue<'static>>,
    pub(super) cq: ManuallyDrop<CompletionQueue<'static>>,
    wait_flags: u32,
    /// Whether a wait sleeps in `ppoll` on `fd`, instead of in `io_uring_enter`.
    pub(super) sleeps_in_ppoll: bool,
    fd: RawFd,
    /// Times the kernel was entered.
    pub(super) enters: u64,
    ring: *mut IoUring,
}

impl Queues {
    /// Creates a ring and registers its descriptor, which saves a lookup per system call.
    pub(super) fn new(force_ppoll: bool) -> io::Result<Self> {
        let mut builder = IoUring::builder();
        builder
            .setup_single_issuer()
            .setup_taskrun_flag()
            .setup_submit_all()
            .setup_clamp()
            .setup_cqsize(CQ_ENTRIES);
        // Only an existing ring tells the kernel's features. Deferred work is also what kernels
        // before 6.1 refuse, which lack other things that the backend needs.
        let mut ring: IoUring = builder.clone().setup_defer_taskrun().build(SQ_ENTRIES)?;
        let no_iowait = ring.params().is_feature_no_iowait();
        let sleeps_in_ppoll = force_ppoll || !no_iowait;
        if sleeps_in_ppoll {
            ring = builder.setup_coop_taskrun().build(SQ_ENTRIES)?;
        }
        let fd = ring.as_raw_fd();
        let ring = Box::into_raw(Box::new(ring));
        // SAFETY: `ring` was just made by `Box::into_raw` and is freed only in `drop`, after the
        // views; nothing else refers to it.
        let (mut submitter, sq, cq) = unsafe { &mut *ring }.split();
        crate::hint(submitter.register_ring_fd());
        Ok(Self {
            submitter: ManuallyDrop::new(submitter),
            sq: ManuallyDrop::new(sq),
            cq: ManuallyDrop::new(cq),
            wait_flags: ENTER_EXT_ARG | if no_iowait { ENTER_NO_IOWAIT } else { 0 },
            sleeps_in_ppoll,
            fd,
            enters: 0,
            ring,
        })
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
        if self.sleeps_in_ppoll {
            return self.wait_in_ppoll(timeout);
        }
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

    fn wait_in_ppoll(&mut self, timeout: Duration) -> io::Result<()> {
        if !self.sq.is_empty() {
            self.submit()?;
            // Entries that the kernel has not taken must not wait for the end of a sleep.
            if !self.sq.is_empty() || !self.cq.is_empty() {
                return Ok(());
            }
        }
        self.enters += 1;
        // SAFETY: the ring keeps its descriptor open until `drop`.
        let fd = unsafe { BorrowedFd::borrow_raw(self.fd) };
        // A timeout that does not fit a `timespec` is as good as none.
        let timeout = timeout.try_into().ok();
        let polled = poll(&mut [PollFd::new(&fd, PollFlags::IN)], timeout.as_ref());
        self.cq.sync();
        ignore_transient(polled.map_err(io::Error::from))
    }
}

/// Ignores errors that only call for a retry.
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
