//! Paces *churn*, the opening and closing of connections.
//!
//! Greeting a connection, handling its CONNECT and closing its socket each cost as much as about a
//! hundred messages, mostly in the kernel. When a thousand clients come or go at once, these
//! *steps* are spread over many turns, so that established connections are served in between.
//!
//! A waiting CONNECT overtakes the sockets that wait to be greeted or closed. A client's
//! authentication timeout starts when we greet it with INFO. If its CONNECT then had to queue
//! behind 10,000 other greetings, the client would time out.
//!
//! Invariants: CONNECTs keep their order, and so do the other steps. A turn that runs waiting steps
//! greets or closes at least one socket, if any socket is waiting. Each waiting step belongs to a
//! file descriptor, so the limit on open files bounds the queues.

use std::collections::VecDeque;
use std::net::SocketAddr;

use ringmesh_base::work;
use ringmesh_ring::{OwnedSocket, Token};
use ringmesh_routing::mailbox::ListenerKind;

/// A step in the life of a connection.
pub(crate) enum Step {
    /// Greets an accepted socket, which starts its session.
    Adopt { socket: OwnedSocket, peer: SocketAddr, kind: ListenerKind },
    /// Reads the buffered input of a session that has not sent CONNECT before.
    Connect(Token),
    /// Closes a socket.
    Close(OwnedSocket),
}

/// The steps that wait for a later turn.
#[derive(Default)]
pub(crate) struct Churn {
    /// The sessions whose CONNECT waits to be read.
    connects: VecDeque<Step>,
    /// The sockets to greet or close.
    sockets: VecDeque<Step>,
    /// The steps that this turn still allows.
    left: u64,
    /// Whether this turn has run a waiting step.
    has_stepped: bool,
}

impl Churn {
    /// Starts a turn that may spend this much [`work`] on steps.
    pub(crate) fn begin_turn(&mut self, work: u64) {
        self.left = (work / work::SOCKET).max(1);
        self.has_stepped = false;
    }

    /// Starts a turn that defers all steps. Each step needs the ring, which an inline turn lacks.
    pub(crate) fn skip_turn(&mut self) {
        self.left = 0;
    }

    /// Whether no step waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.connects.is_empty() && self.sockets.is_empty()
    }

    /// Whether a new step may run at once, in which case it is counted against this turn. If the
    /// turn allows no more steps, or others are waiting, the caller must [defer](Self::defer) it.
    pub(crate) fn admit(&mut self) -> bool {
        let is_admitted = self.left > 0 && self.is_empty();
        self.left -= u64::from(is_admitted);
        is_admitted
    }

    /// Queues a step behind the others of its kind.
    pub(crate) fn defer(&mut self, step: Step) {
        match step {
            Step::Connect(_) => self.connects.push_back(step),
            Step::Adopt { .. } | Step::Close(_) => self.sockets.push_back(step),
        }
    }

    /// Removes the next step, if this turn allows one more.
    pub(super) fn next_step(&mut self) -> Option<Step> {
        let left = self.left.checked_sub(1)?;
        // The first step of a turn greets or closes a socket. Otherwise clients that keep sending
        // input without a CONNECT could keep all new connections out.
        let step = if self.has_stepped {
            self.connects.pop_front().or_else(|| self.sockets.pop_front())?
        } else {
            self.sockets.pop_front().or_else(|| self.connects.pop_front())?
        };
        self.has_stepped = true;
        self.left = left;
        Some(step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn next_index(churn: &mut Churn) -> Option<u32> {
        match churn.next_step()? {
            Step::Connect(token) => Some(token.index),
            Step::Adopt { .. } | Step::Close(_) => unreachable!("the test defers only connects"),
        }
    }

    #[test]
    fn a_storm_is_spread_over_turns_in_order() {
        let mut churn = Churn::default();
        churn.begin_turn(2 * work::SOCKET);
        assert!(churn.admit() && churn.admit() && !churn.admit());
        (0..3).for_each(|index| churn.defer(Step::Connect(Token::new(index, 1))));
        assert_eq!(next_index(&mut churn), None);

        churn.begin_turn(2 * work::SOCKET);
        assert!(!churn.admit(), "a new step does not overtake");
        assert_eq!([(); 3].map(|()| next_index(&mut churn)), [Some(0), Some(1), None]);

        churn.begin_turn(0);
        assert_eq!(next_index(&mut churn), Some(2), "every turn makes progress");
        assert!(churn.is_empty());
    }

    #[test]
    fn connects_overtake_a_storm_of_sockets_without_stopping_it() {
        let mut churn = Churn::default();
        for _ in 0..4 {
            let socket = std::net::UdpSocket::bind("127.0.0.1:0").expect("a socket");
            churn.defer(Step::Close(std::os::fd::OwnedFd::from(socket).into()));
        }
        (0..3).for_each(|index| churn.defer(Step::Connect(Token::new(index, 1))));
        for expected in [[None, Some(0), Some(1)], [None, Some(2), None]] {
            churn.begin_turn(3 * work::SOCKET);
            let connects = [(); 3].map(|()| match churn.next_step().expect("a step") {
                Step::Connect(token) => Some(token.index),
                Step::Adopt { .. } | Step::Close(_) => None,
            });
            assert_eq!(connects, expected);
        }
        assert!(!churn.is_empty(), "one socket is left");
    }
}
