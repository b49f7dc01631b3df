//! A background thread for blocking file operations.

use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use super::{Disk, FileOp, FileOutcome, LocalDisk};
use crate::{Completion, Doorbell, Errno, Outcome, Token};

/// Runs file operations sequentially, and wakes the ring after each.
///
/// The thread starts with the first operation and exits after the worker is dropped.
#[derive(Debug)]
pub struct Worker {
    bell: Doorbell,
    thread: Option<Thread>,
    in_flight: usize,
}

/// The request and result channels.
type Thread = (Sender<(Token, FileOp)>, Receiver<(Token, FileOutcome)>);

impl Worker {
    /// A worker for the ring with this bell.
    #[must_use]
    pub const fn new(bell: Doorbell) -> Self {
        Self { bell, thread: None, in_flight: 0 }
    }

    /// Starts an operation. Its completion comes from [`take`](Self::take).
    ///
    /// # Errors
    /// Returns a failed completion if the thread cannot be started.
    pub fn push(&mut self, token: Token, op: FileOp) -> Result<(), Completion> {
        if self.thread.is_none() {
            self.thread = start(self.bell.clone()).ok();
        }
        let refused = match &self.thread {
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
        if let Some((_, results)) = &self.thread {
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

fn start(bell: Doorbell) -> io::Result<Thread> {
    let (requests, request_receiver) = channel();
    let (result_sender, results) = channel();
    let work = move || {
        for (token, op) in request_receiver {
            if result_sender.send((token, LocalDisk.run(op))).is_err() {
                return;
            }
            bell.ring();
        }
    };
    thread::Builder::new().name("files".to_owned()).spawn(work)?;
    Ok((requests, results))
}
