//! The listeners of a ring, which it watches through an epoll instance.
//!
//! An accept on the ring holds a reference to its listener, and the kernel tears down the ring of a
//! killed process only milliseconds after its exit. Until then the port would accept connections,
//! and reset them, although a supervisor has already started the next server. epoll holds no
//! reference, so the listener closes with the process.

use std::io;
use std::os::fd::AsRawFd;
use std::time::Duration;

use io_uring::{opcode, squeue, types};

use crate::epoll::calls::{self, Poller};
use crate::{Completion, Errno, Outcome, Socket, Token};

/// The listeners that are accepting. Each has one *accept*, which yields connections until it fails
/// or is cancelled.
pub(super) struct Listeners {
    poller: Poller,
    accepts: Vec<Accept>,
    /// Whether the ring has a multishot poll of `poller`.
    is_polled: bool,
}

struct Accept {
    token: Token,
    listener: Socket,
    /// Whether connections may be waiting. epoll reports only new ones.
    is_readable: bool,
}

impl Listeners {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { poller: Poller::new()?, accepts: Vec::new(), is_polled: false })
    }

    pub(super) fn start(&mut self, token: Token, listener: Socket) -> Result<(), Errno> {
        calls::set_nonblocking(listener)?;
        match self.poller.add(listener.as_fd()?) {
            // Cancelling an accept does not remove its listener from epoll, so a listener that
            // starts accepting again is registered already.
            Ok(()) | Err(Errno(libc::EEXIST)) => {}
            Err(error) => return Err(error),
        }
        self.accepts.push(Accept { token, listener, is_readable: true });
        Ok(())
    }

    /// Ends the accepts that `matches` selects by token and listener.
    pub(super) fn cancel(
        &mut self,
        matches: impl Fn(Token, Socket) -> bool,
        done: &mut Vec<Completion>,
    ) {
        for accept in self.accepts.extract_if(.., |accept| matches(accept.token, accept.listener)) {
            let outcome = Outcome::AcceptEnded { error: None };
            done.push(Completion { token: accept.token, outcome });
        }
    }

    /// The request with which the ring watches the epoll instance; `None` if one is active, or no
    /// listener is accepting. The request points to no memory that must stay valid.
    pub(super) fn take_poll(&mut self) -> Option<squeue::Entry> {
        if self.is_polled || self.accepts.is_empty() {
            return None;
        }
        self.is_polled = true;
        let (fd, events) = (types::Fd(self.poller.as_raw_fd()), libc::POLLIN.cast_unsigned());
        Some(opcode::PollAdd::new(fd, events.into()).multi(true).build())
    }

    /// Handles a completion of the poll, which continues if `has_more`.
    pub(super) fn on_polled(&mut self, has_more: bool, done: &mut Vec<Completion>) {
        self.is_polled = has_more;
        self.poller.wait(Duration::ZERO).expect("the epoll instance is valid");
        for (fd, _) in (0..).map_while(|at| self.poller.event(at)) {
            let listening = self.accepts.iter_mut().filter(|accept| accept.listener.fd == fd);
            listening.for_each(|accept| accept.is_readable = true);
        }
        self.accept(done);
    }

    /// Accepts a limited number of connections from each listener that may have some.
    pub(super) fn accept(&mut self, done: &mut Vec<Completion>) {
        self.accepts.retain_mut(|Accept { token, listener, is_readable }| {
            if !*is_readable {
                return true;
            }
            let has_more = calls::accept_batch(*listener, *token, done);
            *is_readable = has_more == Ok(true);
            has_more.is_ok()
        });
    }

    /// Whether the next iteration of the event loop has connections to accept, and so must not
    /// sleep.
    pub(super) fn has_backlog(&self) -> bool {
        self.accepts.iter().any(|accept| accept.is_readable)
    }
}
