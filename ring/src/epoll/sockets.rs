//! Per-socket readiness and pending operations for the epoll backend.

use std::collections::VecDeque;

use crate::{Batch, OwnedSocket, Socket, Token, ZeroCopy};

/// Socket states, indexed by file descriptor, and the ready queue.
///
/// Invariant: every readable socket with a pending read is in the queue exactly once.
#[derive(Default)]
pub(super) struct Sockets {
    states: Vec<SocketState>,
    queue: VecDeque<i32>,
}

/// The state of one socket.
#[derive(Default)]
pub(super) struct SocketState {
    /// Whether the socket is registered with epoll.
    pub(super) is_watched: bool,
    /// Whether the socket may be readable: it has not been drained since the last event.
    pub(super) is_readable: bool,
    /// Whether a hangup or urgent data is pending. A read that returns less than was asked for
    /// normally shows that the socket is drained, but not in this case.
    pub(super) is_ending: bool,
    is_queued: bool,
    pub(super) reading: Option<PendingRead>,
    pub(super) writing: Option<PendingWrite>,
}

/// An operation that waits for readability.
#[derive(Clone, Copy)]
pub(super) struct PendingRead {
    pub(super) token: Token,
    pub(super) kind: ReadKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadKind {
    Accept,
    Receive,
    /// A one-shot receive of at most this many bytes.
    ReceiveOnce(u32),
}

/// An operation that waits for writability.
pub(super) enum PendingWrite {
    Send { token: Token, batch: Batch, zero_copy: ZeroCopy },
    Connect { token: Token, dialled: OwnedSocket },
}

impl Sockets {
    pub(super) fn at(&mut self, socket: Socket) -> &mut SocketState {
        let index = usize::try_from(socket.fd).expect("the kernel numbers descriptors from zero");
        if index >= self.states.len() {
            self.states.resize_with(index + 1, SocketState::default);
        }
        &mut self.states[index]
    }

    /// Queues the socket if it is readable and has a pending read.
    pub(super) fn queue_if_ready(&mut self, socket: Socket) {
        let state = self.at(socket);
        if state.is_readable && state.reading.is_some() && !state.is_queued {
            state.is_queued = true;
            self.queue.push_back(socket.fd);
        }
    }

    /// The length of the ready queue.
    pub(super) fn queued(&self) -> usize {
        self.queue.len()
    }

    /// Pops the next ready socket and its pending read.
    pub(super) fn next(&mut self) -> Option<(Socket, PendingRead)> {
        loop {
            let socket = Socket::current(self.queue.pop_front()?);
            let state = self.at(socket);
            state.is_queued = false;
            if state.is_readable
                && let Some(reading) = state.reading
            {
                return Some((socket, reading));
            }
        }
    }

    /// Resets the state of a closed or detached socket, before its descriptor is reused.
    pub(super) fn remove(&mut self, socket: Socket) {
        let state = self.at(socket);
        // The descriptor may still be in the queue, where `next` will skip it. Keep the flag, so
        // that a new socket with this descriptor is not queued twice.
        *state = SocketState { is_queued: state.is_queued, ..SocketState::default() };
    }

    /// Takes the socket of the pending connect with this token.
    pub(super) fn take_dialled(&mut self, token: Token) -> Option<OwnedSocket> {
        let matches = |state: &SocketState| matches!(&state.writing, Some(PendingWrite::Connect { token: own, .. }) if *own == token);
        let state = self.states.iter_mut().find(|state| matches(state))?;
        let Some(PendingWrite::Connect { dialled, .. }) = state.writing.take() else { return None };
        self.remove(dialled.id());
        Some(dialled)
    }

    /// Takes the sockets of all pending connects, which the ring still owns.
    pub(super) fn drain_dialled(&mut self) -> impl Iterator<Item = OwnedSocket> {
        self.states.iter_mut().filter_map(|state| match state.writing.take() {
            Some(PendingWrite::Connect { dialled, .. }) => Some(dialled),
            Some(PendingWrite::Send { .. }) | None => None,
        })
    }
}
