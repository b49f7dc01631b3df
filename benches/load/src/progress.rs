//! A progress bar, shown only on a terminal, or lines of progress for scripts.
//!
//! The bar is drawn by a thread of its own from one number, so that the load never waits for a
//! terminal.

use crate::args::PrintArgs;
use crate::sys;
use indicatif::{ProgressBar, ProgressStyle};
use std::io::{IsTerminal as _, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// How often the bar is drawn.
const REDRAW: Duration = Duration::from_millis(200);
/// How often a line is written.
const LINE_INTERVAL: Duration = Duration::from_millis(100);

/// How progress is shown.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Display {
    Hidden,
    Bar,
    Lines,
}

impl Display {
    pub(crate) fn new(print: &PrintArgs) -> Self {
        if print.progress_lines {
            Self::Lines
        } else if !print.quiet && std::io::stderr().is_terminal() {
            Self::Bar
        } else {
            Self::Hidden
        }
    }

    /// Starts a bar that is full at `total`. It is removed when the [`Progress`] is dropped.
    pub(crate) fn start(self, name: &str, total: u64) -> Progress {
        let shared = Arc::new(Shared::default());
        let drawer = match self {
            Self::Hidden => None,
            Self::Bar => Some(draw(name.to_owned(), total, Arc::clone(&shared))),
            Self::Lines => Some(write_lines(name.to_owned(), Arc::clone(&shared))),
        };
        Progress { shared, drawer }
    }
}

#[derive(Default)]
struct Shared {
    done: AtomicU64,
    over: AtomicBool,
}

/// How far one run is.
pub(crate) struct Progress {
    shared: Arc<Shared>,
    drawer: Option<JoinHandle<()>>,
}

impl Progress {
    #[inline]
    pub(crate) fn set(&self, done: u64) {
        // The drawer may see any of the numbers, so no order is needed.
        self.shared.done.store(done, Ordering::Relaxed);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        // Only ends a loop; the join below orders everything else.
        self.shared.over.store(true, Ordering::Relaxed);
        if let Some(drawer) = self.drawer.take() {
            drawer.thread().unpark();
            // A panic in the drawing thread does not affect the results.
            let _ = drawer.join();
        }
    }
}

/// The thread stays on the generator's CPU, because the only other one may be the server's.
fn write_lines(name: String, shared: Arc<Shared>) -> JoinHandle<()> {
    std::thread::spawn(move || {
        loop {
            let line =
                format!("{} {} {name}\n", sys::now_ns(), shared.done.load(Ordering::Relaxed));
            if std::io::stderr().write_all(line.as_bytes()).is_err()
                || shared.over.load(Ordering::Relaxed)
            {
                return;
            }
            std::thread::park_timeout(LINE_INTERVAL);
        }
    })
}

fn draw(name: String, total: u64, shared: Arc<Shared>) -> JoinHandle<()> {
    std::thread::spawn(move || {
        // Move off the generator's CPU, best effort.
        let _ = sys::unpin();
        let style = ProgressStyle::with_template("{msg:24} {wide_bar} {percent:>3} %  {elapsed}");
        let bar = ProgressBar::new(total).with_message(name);
        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        while !shared.over.load(Ordering::Relaxed) {
            bar.set_position(shared.done.load(Ordering::Relaxed).min(total));
            bar.tick();
            std::thread::park_timeout(REDRAW);
        }
        bar.finish_and_clear();
    })
}
