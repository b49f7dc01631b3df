//! Runs a short computation on the thread that loads a partition's batches.

use super::Partition;
use crate::error::Result;
use crate::io::Task;

/// A computation that [`Partition::offload`] has started. Dropping it cancels nothing.
pub struct Offloaded<T>(Task<T>);

impl<T> Offloaded<T> {
    /// Takes the result, if there is one yet. It is an error if no worker could be started.
    #[must_use]
    pub fn take(&self) -> Option<Result<T>> {
        self.0.take()
    }
}

impl Partition {
    /// Runs `work` on a worker thread, and makes the partition ready afterwards. Durable partitions
    /// only. It takes turns with the shard's reads, so it must be short, and a hung disk delays it.
    pub fn offload<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Offloaded<T> {
        Offloaded(self.state().messages.durable().segments.spawn_short(work))
    }
}
