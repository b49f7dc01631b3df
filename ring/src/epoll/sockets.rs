//! The state that the epoll ring keeps for each socket: whether bytes are there, and which operations
//! wait for them.

use std::collections::VecDeque;

use crate::{Batch, OwnedSocket, Socket, Token};

/// The state of all sockets, by the number of their descriptors, which the kernel keeps small.
///
/// Invariant: a socket with an operation that can go on, and no other, stands in the queue, once.
#[derive(Default)]
pub(super) struct Sockets {
    states: Vec<State>,
    queue: VecDeque<i32>,
}

/// See [`Sockets`].
#[derive(Default)]
pub(super) struct State {
    /// The kernel reports its changes.
    pub(super) is_watched: bool,
    /// Bytes, connections or an end may be there: the last look did not find nothing.
    pub(super) is_readable: bool,
    /// A short receive does not mean that nothing is left: an end or urgent data may follow.
    pub(super) is_ending: bool,
    is_queued: bool,
    pub(super) reading: Option<Reading>,
    pub(super) writing: Option<Writing>,
}

/// An operation that waits for something to come in.
#[derive(Clone, Copy)]
pub(super) struct Reading {
    pub(super) token: Token,
    pub(super) kind: ReadingKind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadingKind {
    Accept,
    Receive,
    /// One piece of bulk, of at most this many bytes.
    ReceiveOnce(u32),
}

/// An operation that waits until the socket can be written to.
pub(super) enum Writing {
    Send { token: Token, batch: Batch, copies: bool },
    Preallocation { token: Token },
    Connect { token: Token, dialled: OwnedSocket },
}

impl Sockets {
    pub(super) fn at(&mut self, socket: Socket) -> &mut State {
        let index = usize::try_from(socket.0).expect("the kernel numbers descriptors from zero");
        if index >= self.states.len() {
            self.states.resize_with(index + 1, State::default);
        }
        &mut self.states[index]
    }

    /// Lets the socket's reading go on in its turn, when there is one and something to read.
    pub(super) fn queue_if_ready(&mut self, socket: Socket) {
        let state = self.at(socket);
        if state.is_readable && state.reading.is_some() && !state.is_queued {
            state.is_queued = true;
            self.queue.push_back(socket.0);
        }
    }

    /// How many sockets have something to read and an operation that wants it.
    pub(super) fn queued(&self) -> usize {
        self.queue.len()
    }

    /// The next socket to read from, and what wants to.
    pub(super) fn next(&mut self) -> Option<(Socket, Reading)> {
        loop {
            let socket = Socket(self.queue.pop_front()?);
            let state = self.at(socket);
            state.is_queued = false;
            if let Some(reading) = state.reading.filter(|_| state.is_readable) {
                return Some((socket, reading));
            }
        }
    }

    /// The socket is closed; its number may be another's soon.
    pub(super) fn forget(&mut self, socket: Socket) {
        let state = self.at(socket);
        *state = State { is_queued: state.is_queued, ..State::default() };
    }

    /// Takes the socket of the dial that was pushed with a token, while it is under way.
    pub(super) fn take_dialled(&mut self, token: Token) -> Option<OwnedSocket> {
        let is_it = |state: &State| matches!(&state.writing, Some(Writing::Connect { token: own, .. }) if *own == token);
        let state = self.states.iter_mut().find(|state| is_it(state))?;
        let Some(Writing::Connect { dialled, .. }) = state.writing.take() else { return None };
        self.forget(dialled.id());
        Some(dialled)
    }

    /// Takes the sockets that are being dialled: only the ring knows them.
    pub(super) fn drain_dialled(&mut self) -> impl Iterator<Item = OwnedSocket> {
        self.states.iter_mut().filter_map(|state| match state.writing.take() {
            Some(Writing::Connect { dialled, .. }) => Some(dialled),
            Some(Writing::Send { .. } | Writing::Preallocation { .. }) | None => None,
        })
    }
}
