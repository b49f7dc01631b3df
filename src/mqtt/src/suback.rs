//! A SUBACK that waits for the retained messages of its filters.
//!
//! Say a client gets its SUBACK, and another client then publishes a new value. If the retained
//! value were still being read, it would arrive last, and the subscriber would be left with the
//! older one. So the messages are read first, and follow the SUBACK at once.
//!
//! The wait is bounded, because the client cannot acknowledge anything meanwhile, and because a
//! subscription should also work while the stream of retained messages has no leader.

use std::time::Duration;

use ringmesh_ring::Time;

use crate::retained::Retained;
use crate::{Action, Env, Timer};

/// The longest wait for the scans.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// From this size of the messages on, the rest follows the SUBACK as it is read.
const BYTES_MAX: usize = 64 << 10;

/// A SUBACK, and the retained messages that have been read for it.
#[derive(Debug)]
pub(crate) struct HeldSuback {
    packet: Vec<u8>,
    messages: Vec<Retained>,
    bytes: usize,
    until: Time,
}

impl HeldSuback {
    pub(crate) fn new(env: &mut Env<'_>, packet: Vec<u8>) -> Self {
        let until = env.now + WAIT_MAX;
        env.push(Action::SetTimer { at: until, timer: Timer::Retained });
        Self { packet, messages: Vec::new(), bytes: 0, until }
    }

    pub(crate) fn push(&mut self, message: Retained) {
        self.bytes += message.subject.len() + message.payload.len();
        self.messages.push(message);
    }

    /// The packet ids that the messages may need.
    pub(crate) const fn ids(&self) -> usize {
        self.messages.len()
    }

    pub(crate) fn is_due(&self, now: Time) -> bool {
        now >= self.until || self.bytes >= BYTES_MAX
    }

    pub(crate) fn send(self, env: &mut Env<'_>) {
        env.push(Action::Send(self.packet));
        self.messages.into_iter().for_each(|message| env.push(Action::Deliver(message)));
    }
}
