//! Connects one ring to the [`ThreadPool`], which runs blocking file operations.
//!
//! A ring must not block. It submits an operation here and goes on with its turn. A thread of the
//! pool runs the operation, stores the outcome, and wakes the ring through its doorbell. The ring
//! then takes the outcome as an ordinary completion.

use std::sync::{Arc, Mutex};

use super::threads::{Strand, ThreadPool, lock};
use super::{Disk, FileOp, FileOutcome, LocalDisk};
use crate::{Completion, Doorbell, Outcome, Token};

/// Passes a ring's file operations to a pool, and wakes the ring after each. It has no thread of
/// its own. Operations that have not started when it is dropped never do.
pub(crate) struct Worker {
    /// The pool, and this ring's number in it; `None` until `set_pool` is called.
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

impl Worker {
    /// A worker for the ring with this bell.
    pub(crate) fn new(bell: Doorbell) -> Self {
        let results = Arc::new(Results { outcomes: Mutex::default(), bell });
        Self { pool: None, results, held: Vec::new(), in_flight: 0 }
    }

    pub(crate) fn set_pool(&mut self, pool: &ThreadPool) {
        self.pool = Some((pool.clone(), pool.add_ring()));
    }

    /// Starts an operation. Its completion comes from [`take`](Self::take).
    pub(crate) fn push(&mut self, token: Token, op: FileOp) {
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
        pool.submit(strand, Box::new(work));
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
