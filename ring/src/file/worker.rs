//! Connects one ring to the [`ThreadPool`], which runs blocking file operations.
//!
//! A ring must not block. It submits an operation here and goes on with its turn. A thread of the
//! pool runs the operation, stores the outcome, and wakes the ring through its doorbell. The ring
//! then takes the outcome as an ordinary completion.
//!
//! A *short write*, of a page or two into the page cache, takes less time than it takes to wake a
//! thread on another CPU. So a ring that has nothing else to do lends its own CPU: the pool's thread
//! wakes there, and the ring yields to it instead of going to sleep. If the write blocks on a hung
//! disk, only that thread waits, and the ring has its CPU back at once.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::threads::{Strand, ThreadPool, lock};
use super::{Disk, Durable, FileOp, FileOutcome, LocalDisk, PAGE};
use crate::{Completion, Doorbell, Outcome, Token, cpus};

const SHORT_WRITE_BYTES_MAX: usize = 2 * PAGE;
/// If a ring lacks its CPU for longer, another program has taken it, and not the write.
const LOAN_MAX: Duration = Duration::from_micros(300);
/// After such a loan, the ring keeps its CPU for one write per this much of the loan's time. If a
/// busy neighbour takes 3 ms each time, one write in 1,500 is thus delayed.
const DELAY_PER_WRITE: Duration = Duration::from_micros(2);
const WITHHELD_LOANS_MAX: u128 = 5000;

/// Passes a ring's file operations to a pool, and wakes the ring after each. It has no thread of
/// its own. Operations that have not started when it is dropped never do.
pub(crate) struct Worker {
    /// The pool, and this ring's number in it; `None` until `set_pool` is called.
    pool: Option<(ThreadPool, u64)>,
    results: Arc<Results>,
    /// Operations that the next turn starts.
    held: Vec<(Token, FileOp)>,
    /// The last operation, if it is a short write that has not started.
    short_write: Option<(Token, FileOp)>,
    /// For how many more short writes the ring keeps its CPU.
    withheld_loans: u128,
    /// Operations that were submitted, and whose completion has not been taken.
    in_flight: usize,
}

struct Results {
    outcomes: Mutex<Vec<(Token, FileOutcome)>>,
    bell: Doorbell,
}

impl Worker {
    /// A worker for the ring with this bell.
    pub(crate) fn new(bell: Doorbell) -> Self {
        let results = Arc::new(Results { outcomes: Mutex::default(), bell });
        Self {
            pool: None,
            results,
            held: Vec::new(),
            short_write: None,
            withheld_loans: 0,
            in_flight: 0,
        }
    }

    pub(crate) fn set_pool(&mut self, pool: &ThreadPool) {
        self.pool = Some((pool.clone(), pool.add_ring()));
    }

    /// Starts an operation. Its completion comes from [`take`](Self::take). A short write may wait
    /// for [`start_short_write`](Self::start_short_write), which the ring calls in each turn.
    pub(crate) fn push(&mut self, token: Token, op: FileOp) {
        self.start_short_write(false);
        match &op {
            FileOp::Write { bytes, durable: Durable::No, .. }
                if bytes.len() <= SHORT_WRITE_BYTES_MAX =>
            {
                self.short_write = Some((token, op));
            }
            _ => _ = self.start(token, op, None),
        }
    }

    pub(crate) const fn has_short_write(&self) -> bool {
        self.short_write.is_some()
    }

    /// Starts the short write, if there is one. `would_sleep` means that the ring has neither input
    /// nor output, and does not poll. The write has then usually completed when this returns.
    #[expect(clippy::disallowed_methods, reason = "no outcome depends on these times")]
    pub(crate) fn start_short_write(&mut self, would_sleep: bool) {
        let Some((token, op)) = self.short_write.take() else { return };
        let lends = would_sleep && self.withheld_loans == 0 && !cpus::is_dedicated();
        self.withheld_loans = self.withheld_loans.saturating_sub(1);
        let lent_at = Instant::now();
        if !self.start(token, op, lends.then(rustix::thread::sched_getcpu)) {
            return;
        }
        // The thread has a short time slice, so it has often preempted the ring already.
        if !self.results.bell.has_rung() {
            std::thread::yield_now();
        }
        let loan = lent_at.elapsed();
        if loan > LOAN_MAX {
            self.withheld_loans =
                (loan.as_nanos() / DELAY_PER_WRITE.as_nanos()).min(WITHHELD_LOANS_MAX);
        }
    }

    /// Passes an operation to the pool. Returns whether a thread on `cpu` was woken for it.
    fn start(&mut self, token: Token, op: FileOp, cpu: Option<usize>) -> bool {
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
        pool.submit(strand, Box::new(work), cpu)
    }

    /// Starts an operation in the next turn, and rings the doorbell so that the ring does not sleep
    /// until then.
    ///
    /// This retries an operation that the kernel has cancelled. A ring that is being dropped has no
    /// next turn, so the operation then does not start.
    pub(crate) fn push_later(&mut self, token: Token, op: FileOp) {
        self.held.push((token, op));
        self.results.bell.ring();
    }

    /// Starts the operations that `push_later` has queued.
    pub(crate) fn begin_turn(&mut self) {
        for (token, op) in std::mem::take(&mut self.held) {
            self.push(token, op);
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
}
