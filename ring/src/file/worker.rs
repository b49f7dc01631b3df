//! Background threads for blocking file operations.

use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use super::{Disk, FileOp, FileOutcome, LocalDisk, Queue};
use crate::{Completion, Doorbell, Errno, Outcome, Token, pacing};

/// Runs file operations, and wakes the ring after each.
///
/// Each class of operations has a thread, so that slow work never delays an open or a log write. A
/// thread starts with its first operation and exits after the worker is dropped.
#[derive(Debug)]
pub struct Worker {
    bell: Doorbell,
    threads: [Option<Thread>; THREAD_NAMES.len()],
    in_flight: usize,
}

/// The request and result channels.
type Thread = (Sender<(Token, FileOp)>, Receiver<(Token, FileOutcome)>);

impl Worker {
    /// A worker for the ring with this bell.
    #[must_use]
    pub const fn new(bell: Doorbell) -> Self {
        Self { bell, threads: [const { None }; THREAD_NAMES.len()], in_flight: 0 }
    }

    /// Starts an operation. Its completion comes from [`take`](Self::take).
    ///
    /// # Errors
    /// Returns a failed completion if the thread cannot be started.
    pub fn push(&mut self, token: Token, op: FileOp) -> Result<(), Completion> {
        let index = thread_index(&op);
        if self.threads[index].is_none() {
            self.threads[index] = start(THREAD_NAMES[index], self.bell.clone()).ok();
        }
        let refused = match &self.threads[index] {
            Some((requests, _)) => match requests.send((token, op)) {
                Ok(()) => {
                    self.in_flight += 1;
                    return Ok(());
                }
                Err(unsent) => unsent.0.1,
            },
            None => op,
        };
        let outcome = Outcome::File(refused.refused(Errno::AGAIN));
        Err(Completion { token, outcome })
    }

    /// Appends the completions of all finished operations.
    pub fn take(&mut self, done: &mut Vec<Completion>) {
        if self.in_flight == 0 {
            return;
        }
        for (_, results) in self.threads.iter().flatten() {
            let before = done.len();
            let completion =
                |(token, outcome)| Completion { token, outcome: Outcome::File(outcome) };
            done.extend(results.try_iter().map(completion));
            self.in_flight -= done.len() - before;
        }
    }

    /// The number of operations whose completion has not been taken.
    #[must_use]
    pub const fn in_flight(&self) -> usize {
        self.in_flight
    }
}

/// The names of the threads, by [`thread_index`].
const THREAD_NAMES: [&str; 6] =
    ["files", "preallocate", "short-jobs", "long-jobs", "write-jobs", "flushes"];

const fn thread_index(op: &FileOp) -> usize {
    match op {
        FileOp::Create { .. } | FileOp::Job { queue: Queue::Allocation, .. } => 1,
        FileOp::Read { .. } | FileOp::Job { queue: Queue::Short, .. } => 2,
        FileOp::Job { queue: Queue::Long, .. } => 3,
        FileOp::Job { queue: Queue::Write, .. } => 4,
        FileOp::Flush { .. } => 5,
        _ => 0,
    }
}

fn start(name: &str, bell: Doorbell) -> io::Result<Thread> {
    let (requests, request_receiver) = channel();
    let (result_sender, results) = channel();
    let work = move || {
        for (token, op) in request_receiver {
            pacing::begin_background_work();
            if result_sender.send((token, LocalDisk.run(op))).is_err() {
                return;
            }
            bell.ring();
            pacing::offer_cpu();
        }
    };
    crate::cpus::move_to_shared(&thread::Builder::new().name(name.to_owned()).spawn(work)?);
    Ok((requests, results))
}
