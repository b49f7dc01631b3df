//! Lets a read on a follower see one state, even if the read takes several turns. Otherwise the
//! follower could apply log entries between any two of them.

use super::Partition;

/// Keeps [`Partition::apply`] pending until it is dropped, so that a read that takes several turns
/// sees one state.
#[derive(Debug)]
#[must_use]
pub struct Pin(Partition);

impl Partition {
    /// Whether a follower may answer reads: its state is exactly the committed state at one log
    /// index, and it has lost no messages to disk corruption.
    pub fn is_readable(&self) -> bool {
        self.is_consistent()
            && !self.is_applying()
            && !self.has_uncommitted()
            && self.lost().is_empty()
    }

    /// Keeps entries from being applied until the pin is dropped. A snapshot can still replace the
    /// state.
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
