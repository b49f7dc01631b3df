//! One ring's use of the [`ThreadPool`].

use std::sync::{Arc, Mutex};
use std::thread;

use super::threads::{Strand, Task, ThreadPool, lock};
use super::{Disk, Durable, FileOp, FileOutcome, LocalDisk};
use crate::{Completion, Doorbell, Outcome, Token, cpus};

/// The largest write that takes less time than waking another CPU.
const QUICK_WRITE_BYTES_MAX: usize = 32 << 10;

/// Passes a ring's file operations to a pool, and wakes the ring after each. It has no thread of
/// its own. Operations that have not started when it is dropped never do.
pub(crate) struct Worker {
    /// The pool, and this ring's number in it.
    pool: Option<(ThreadPool, u64)>,
    results: Arc<Results>,
    /// Operations that the next turn starts.
    held: Vec<(Token, FileOp)>,
    /// Operations that were submitted, and whose completion has not been taken.
    in_flight: usize,
}

struct Results {
    outcomes: Mutex<Vec<(Token, FileOutcome)>>,
    bell: Doorbell,
}

/// Whether `op` is a small write to the page cache, which takes microseconds unless the disk hangs.
pub(crate) fn is_quick_write(op: &FileOp) -> bool {
    matches!(op, FileOp::Write { bytes, durable: Durable::No, .. }
        if bytes.len() <= QUICK_WRITE_BYTES_MAX)
}

impl Worker {
    /// A worker for the ring with this bell.
    pub(crate) fn new(bell: Doorbell) -> Self {
        let results = Arc::new(Results { outcomes: Mutex::default(), bell });
        Self { pool: None, results, held: Vec::new(), in_flight: 0 }
    }

    pub(crate) fn set_pool(&mut self, pool: &ThreadPool) {
        self.pool = Some((pool.clone(), pool.add_ring()));
    }

    /// Starts an operation, or holds a [quick write](is_quick_write) back for
    /// [`begin_turn`](Self::begin_turn). Its completion comes from [`take`](Self::take).
    pub(crate) fn push(&mut self, token: Token, op: FileOp) {
        if is_quick_write(&op) {
            self.held.push((token, op));
        } else {
            self.submit(token, op, None);
        }
    }

    /// Starts an operation in the next turn, and keeps this one from sleeping. If the ring is being
    /// dropped, the operation does not start.
    pub(crate) fn push_later(&mut self, token: Token, op: FileOp) {
        self.held.push((token, op));
        self.results.bell.ring();
    }

    /// Starts the operations that were held back. `will_sleep` means that the ring has nothing to
    /// do but wait, and does not poll meanwhile.
    ///
    /// The ring cannot make a quick write itself: any write to a file can block for as long as the
    /// disk hangs, and ext4 has no non-blocking form. But a thread on another CPU costs two wakeups
    /// of a sleeping CPU, which take several times as long as the write. So an idle ring lends its
    /// own CPU: it wakes a thread there and yields. The scheduler returns to the ring when that
    /// thread sleeps, whether because it is done or because it waits for the disk.
    ///
    /// A ring that polls has no CPU to lend. If the thread paused before it was done, it would get
    /// the CPU back only after a time slice, and under `SCHED_FIFO` never.
    pub(crate) fn begin_turn(&mut self, will_sleep: bool) {
        if self.held.is_empty() {
            return;
        }
        let mut has_lent = false;
        let mut held = std::mem::take(&mut self.held);
        for (token, op) in held.drain(..) {
            let cpu = if will_sleep && is_quick_write(&op) { cpus::current() } else { None };
            has_lent |= self.submit(token, op, cpu) && cpu.is_some();
        }
        self.held = held;
        // The thread may have preempted the ring, and be done already.
        if has_lent && self.results.outcomes.try_lock().is_ok_and(|outcomes| outcomes.is_empty()) {
            thread::yield_now();
        }
    }

    /// Appends the completions of finished operations. It never waits for another thread.
    pub(crate) fn take(&mut self, done: &mut Vec<Completion>) {
        if self.in_flight == 0 {
            return;
        }
        // A thread that holds the lock rings the bell afterwards, which causes another turn.
        let Ok(mut outcomes) = self.results.outcomes.try_lock() else { return };
        self.in_flight -= outcomes.len();
        let completion = |(token, outcome)| Completion { token, outcome: Outcome::File(outcome) };
        done.extend(outcomes.drain(..).map(completion));
    }

    /// Returns whether a thread was woken for the operation.
    fn submit(&mut self, token: Token, op: FileOp, cpu: Option<usize>) -> bool {
        let (pool, ring) = self.pool.as_ref().expect("file operations need a thread pool");
        let strand = Strand::of(*ring, &op);
        let results = Arc::downgrade(&self.results);
        let work = move || {
            let Some(results) = results.upgrade() else { return };
            let outcome = LocalDisk.run(op);
            lock(&results.outcomes).push((token, outcome));
            results.bell.ring();
        };
        self.in_flight += 1;
        pool.submit(strand, Task { work: Box::new(work), cpu })
    }
}
