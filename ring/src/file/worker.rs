//! Background threads for blocking file operations.

use std::io;
use std::sync::mpsc::{Receiver, SendError, Sender, channel};
use std::thread;

use super::{Disk, FileOp, FileOutcome, Lane, LocalDisk, Queue};
use crate::{Completion, Doorbell, Errno, Outcome, Token, pacing};

/// Runs file operations, and wakes the ring after each.
///
/// Each class of operations has a thread, so that slow work never delays an open or a log write. A
/// thread starts with its first operation and exits after the worker is dropped.
#[derive(Debug)]
pub struct Worker {
    bell: Doorbell,
    threads: [Option<Thread>; THREADS],
    in_flight: usize,
}

/// The request and result channels.
type Thread = (Sender<(Token, FileOp)>, Receiver<(Token, FileOutcome)>);

impl Worker {
    /// A worker for the ring with this bell.
    #[must_use]
    pub const fn new(bell: Doorbell) -> Self {
        Self { bell, threads: [const { None }; THREADS], in_flight: 0 }
    }

    /// Starts an operation. Its completion comes from [`take`](Self::take).
    ///
    /// # Errors
    /// Returns a failed completion if the thread cannot be started.
    pub fn push(&mut self, token: Token, op: FileOp) -> Result<(), Completion> {
        let (index, name) = thread_of(&op);
        if self.threads[index].is_none() {
            self.threads[index] = start(name, self.bell.clone()).ok();
        }
        let refused = match &self.threads[index] {
            Some((requests, _)) => match requests.send((token, op)) {
                Ok(()) => {
                    self.in_flight += 1;
                    return Ok(());
                }
                Err(SendError((_, op))) => op,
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

const THREADS: usize = 5 + Lane::COUNT;

/// The index and the name of the thread that runs `op`.
const fn thread_of(op: &FileOp) -> (usize, &'static str) {
    match op {
        FileOp::Create { .. } | FileOp::Job { queue: Queue::Allocation, .. } => (1, "preallocate"),
        FileOp::Read { .. } | FileOp::Job { queue: Queue::Short, .. } => (2, "short-jobs"),
        FileOp::Job { queue: Queue::Long, .. } => (3, "long-jobs"),
        FileOp::Flush { .. } => (4, "flushes"),
        FileOp::Job { queue: Queue::Write(Lane(lane)), .. } => (5 + *lane, "write-jobs"),
        _ => (0, "files"),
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn keys_that_differ_only_in_high_bits_use_every_write_thread() {
        for shift in [0, 3, 16] {
            let thread = |key: u64| {
                let queue = Queue::Write(Lane::of(key << shift));
                thread_of(&FileOp::Job { queue, job: crate::file::Job::new(|_| ()) }).0
            };
            assert_eq!((0..20).map(thread).collect::<BTreeSet<_>>(), (5..THREADS).collect());
        }
    }
}
