//! Paces the opening and closing of connections.
//!
//! Greeting a connection, handling its CONNECT and closing its socket each cost about a hundred
//! messages, mostly in the kernel. When a thousand clients come or go at once, these steps are spread
//! over many turns, so that established connections are served in between.
//!
//! Invariant: steps run in the order of their arrival, and a turn allows at least one. A waiting
//! step holds a file descriptor, which bounds their number.

use std::collections::VecDeque;
use std::net::SocketAddr;

use base::work;
use ring::{OwnedSocket, Token};
use routing::mailbox::ListenerKind;

/// A step in the life of a connection.
pub(crate) enum Step {
    /// Starts the session of an accepted socket.
    Adopt {
        socket: OwnedSocket,
        peer: SocketAddr,
        kind: ListenerKind,
    },
    /// Reads the buffered input of a session that has not sent CONNECT before.
    Connect(Token),
    Close(OwnedSocket),
}

/// The steps that wait for a later turn.
#[derive(Default)]
pub(crate) struct Churn {
    waiting: VecDeque<Step>,
    /// The steps that this turn still allows.
    left: u64,
}

impl Churn {
    /// Starts a turn that may spend this much [`work`] on steps.
    pub(crate) fn begin_turn(&mut self, work: u64) {
        self.left = (work / work::SOCKET).max(1);
    }

    /// Whether no step waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Counts a step that runs at once. Returns false if it must be [deferred](Self::defer).
    pub(crate) fn admit(&mut self) -> bool {
        let is_admitted = self.left > 0 && self.waiting.is_empty();
        self.left -= u64::from(is_admitted);
        is_admitted
    }

    /// Queues a step behind the others.
    pub(crate) fn defer(&mut self, step: Step) {
        self.waiting.push_back(step);
    }

    /// Removes the oldest step, if this turn allows one more.
    pub(super) fn next_step(&mut self) -> Option<Step> {
        let left = self.left.checked_sub(1)?;
        let step = self.waiting.pop_front()?;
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
}
