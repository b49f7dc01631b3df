//! Known bugs that a simulation switches on, to show that its checks detect them.
//!
//! A bug is named by the string at its one or two sites. Only a caller of [`with`] can plant it, on
//! its own thread, and a build without debug assertions contains none of them.

use std::cell::Cell;

thread_local! {
    static PLANTED: Cell<Option<&'static str>> = const { Cell::new(None) };
}

/// Whether the code must misbehave as `bug` describes.
#[inline]
#[must_use]
pub fn is(bug: &str) -> bool {
    cfg!(debug_assertions) && PLANTED.get() == Some(bug)
}

/// Calls `run` with `bug` planted in all servers that this thread simulates.
pub fn with<T>(bug: &'static str, run: impl FnOnce() -> T) -> T {
    PLANTED.set(Some(bug));
    let result = run();
    PLANTED.set(None);
    result
}
