//! The primitives of the lock-free code: the standard library's, or loom's in its models.
//!
//! `.ci/nightly loom` runs the models. Other tests cannot run in that build, because loom's types
//! work only inside a model.

#[cfg(not(all(test, loom)))]
pub(crate) use std::sync::{Arc, atomic};

#[cfg(all(test, loom))]
pub(crate) use loom::{cell::UnsafeCell, sync::Arc, sync::atomic};

/// [`std::cell::UnsafeCell`] with the interface of loom's, which must see where an access ends.
#[cfg(not(all(test, loom)))]
pub(crate) struct UnsafeCell<T>(std::cell::UnsafeCell<T>);

#[cfg(not(all(test, loom)))]
impl<T> UnsafeCell<T> {
    pub(crate) const fn new(value: T) -> Self {
        Self(std::cell::UnsafeCell::new(value))
    }

    pub(crate) fn with_mut<R>(&self, access: impl FnOnce(*mut T) -> R) -> R {
        access(self.0.get())
    }
}
