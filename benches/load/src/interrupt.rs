//! Ctrl-C and SIGTERM end a run early, with the results that it has so far.
//!
//! A second signal does no more than the first. `timeout` sends its signal twice, to the process
//! and to its group, and the second one would otherwise discard the results.

use crate::error::Fault;
use signal_hook::consts::{SIGINT, SIGTERM};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

static REQUESTED: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// Replaces the default action of the two signals.
///
/// # Errors
/// If the kernel refuses the handlers.
pub(crate) fn listen() -> Result<(), Fault> {
    for signal in [SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&REQUESTED))
            .map_err(Fault::os("signal handler"))?;
    }
    Ok(())
}

/// # Errors
/// [`Fault::Interrupted`] once a signal has arrived.
#[inline]
pub(crate) fn check() -> Result<(), Fault> {
    // The flag publishes no other data.
    if REQUESTED.load(Ordering::Relaxed) { Err(Fault::Interrupted) } else { Ok(()) }
}
