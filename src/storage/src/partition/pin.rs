//! Reads of a follower's partition, which entries change between any two turns.

use super::Partition;

/// Keeps [`Partition::apply`] pending until it is dropped, so that a read that takes several turns
/// sees one state.
#[derive(Debug)]
#[must_use]
pub struct Pin(Partition);

impl Partition {
    /// Whether the state is the committed state of one log index, and lacks no messages.
    pub fn is_readable(&self) -> bool {
        self.is_consistent()
            && !self.is_applying()
            && !self.has_uncommitted()
            && self.lost().is_empty()
    }

    /// Defers the application of entries. A snapshot still replaces the state.
    pub fn pin(&self) -> Pin {
        self.state_mut().pins += 1;
        Pin(self.clone())
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let state = &mut *self.0.state_mut();
        state.pins -= 1;
        state.signals.mark_ready(state.id);
    }
}
