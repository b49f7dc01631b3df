//! The primitives that threads share: the standard library's, or loom's in its models.
//!
//! `.ci/nightly loom` runs the models. Other tests cannot run in that build, because loom's types
//! work only inside a model.

#[cfg(not(all(test, loom)))]
pub(crate) use std::sync::{Arc, Mutex, atomic};

#[cfg(all(test, loom))]
pub(crate) use loom::sync::{Arc, Mutex, atomic};
