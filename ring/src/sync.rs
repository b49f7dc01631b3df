//! The primitives of the lock-free code: the standard library's, or loom's in its models.
//!
//! `.ci/nightly loom` runs the models. Other tests cannot run in that build, because loom's types
//! work only inside a model.

#[cfg(not(all(test, loom)))]
pub(crate) use std::sync::{Arc, atomic};

#[cfg(all(test, loom))]
pub(crate) use loom::sync::{Arc, atomic};
