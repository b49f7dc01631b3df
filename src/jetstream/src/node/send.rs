//! Why a [`JetStream`] may change threads: the only `unsafe` outside the crate `ring`.
//!
//! A shard's engine runs on another shard's thread during an inline turn, so it must be `Send`. The
//! compiler proves that for all of the engine but JetStream, whose streams, replicas and store
//! share their state through `Rc` and `RefCell`. Atomic counts and locks in their place would add
//! to the cost of every stored message, and would turn a double borrow from a panic into a hang.
//!
//! An `Rc` may change threads if all its clones move together. That holds for three reasons:
//!
//! 1. **No `Rc` comes in.** Every argument that a public method of `JetStream` can keep is `Send`,
//!    except for the store. The store arrives as a [`SealedStore`], from which nobody can have
//!    taken a handle.
//! 2. **No `Rc` gets out.** The public methods, which are all in the parent module, return values
//!    that are `Send`, or iterators that borrow the `JetStream` and yield such values. What
//!    JetStream passes to the [`MessageBus`](crate::MessageBus) is `Send` too. The host could not
//!    keep an `Rc` in any case, because the compiler checks that the rest of the engine is `Send`.
//! 3. **Nothing stays with the thread.** No struct in JetStream holds a lock's guard, and the
//!    broker's thread-locals hold only `Copy` values. Clippy refuses a new `thread_local!` that
//!    does not say why it is harmless.

use ringmesh_ring::Time;
use ringmesh_storage::{Directory, Error, Store};

use super::JetStream;

#[expect(unsafe_code, reason = "the compiler cannot see that all clones of an `Rc` move together")]
// SAFETY: see the header of this module.
unsafe impl Send for JetStream {}

/// A shard's recovered store, whose partitions only [`JetStream::open`] can reach.
pub struct SealedStore(pub(super) Store);

impl SealedStore {
    /// Recovers the store of a shard, and blocks meanwhile.
    ///
    /// # Errors
    /// As for [`Store::open`].
    pub fn open(directory: &Directory, shard: usize, now: Time) -> Result<Self, Error> {
        Store::open(directory, shard, now).map(Self)
    }

    /// The damage that the recovery has found.
    #[must_use]
    pub fn damage(&self) -> &[Error] {
        self.0.damage()
    }
}
