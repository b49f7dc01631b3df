//! The output: lines on standard output, and a progress bar if standard error is a terminal.
//!
//! Besides progress, a migration reports three kinds of finding. A *note* needs no decision. A
//! *loss* is something that is not carried over, and stops the run unless the operator has given
//! consent with `--accept-loss`. An *obstacle* stops it in any case.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::Write;
use std::time::Duration;

use indicatif::{HumanBytes, ProgressBar, ProgressFinish, ProgressStyle};
use ringmesh_base::terminal::printable;
use tokio::time::Instant;

use crate::error::{Error, Kind, Result};
use crate::info::StreamState;

/// How often progress is printed as a line when there is no terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) struct Report {
    bar: ProgressBar,
    next_line: Cell<Instant>,
    /// Bytes that have not been added to the bar yet.
    uncounted: Cell<u64>,
    /// The notes and losses so far. A second attempt does not repeat them.
    said: RefCell<BTreeSet<String>>,
    has_losses: Cell<bool>,
    has_consent: bool,
    has_obstacles: Cell<bool>,
}

impl Report {
    pub(crate) fn new(has_consent: bool) -> Self {
        let template = "{wide_bar} {binary_bytes}/{binary_total_bytes} read, {eta}";
        let style = ProgressStyle::with_template(template).expect("the template is valid");
        Self {
            bar: ProgressBar::new(0).with_style(style).with_finish(ProgressFinish::AndClear),
            next_line: Cell::new(Instant::now() + LINE_INTERVAL),
            uncounted: Cell::new(0),
            said: RefCell::default(),
            has_losses: Cell::new(false),
            has_consent,
            has_obstacles: Cell::new(false),
        }
    }

    pub(crate) fn line(&self, text: impl Display) {
        let text = printable(&text.to_string());
        #[expect(clippy::let_underscore_must_use, reason = "a closed pipe must not stop a copy")]
        let _ = self.bar.suspend(|| writeln!(std::io::stdout(), "{text}"));
    }

    /// Mentions something that needs no decision.
    pub(crate) fn note(&self, stream: &str, text: impl Display) {
        self.once(format!("note: {stream}: {text}"));
    }

    /// Names something that is not carried over. See [`check_consent`](Self::check_consent).
    pub(crate) fn loss(&self, stream: &str, text: impl Display) {
        self.has_losses.set(true);
        self.once(format!("not carried over: {stream}: {text}"));
    }

    /// Names something that would fail the move, with or without consent.
    pub(crate) fn obstacle(&self, stream: &str, text: impl Display) {
        self.has_obstacles.set(true);
        self.once(format!("cannot move: {stream}: {text}"));
    }

    /// Fails if an obstacle has been named.
    pub(crate) fn check_obstacles(&self) -> Result<()> {
        if self.has_obstacles.get() {
            return Err(Error::failed("some streams cannot move, as listed"));
        }
        Ok(())
    }

    fn once(&self, text: String) {
        if self.said.borrow_mut().insert(text.clone()) {
            self.line(text);
        }
    }

    /// Fails if a loss has been named, unless the operator has accepted losses.
    pub(crate) fn check_consent(&self) -> Result<()> {
        if self.has_losses.get() && !self.has_consent {
            let text = "some things are not carried over, as listed. Add --accept-loss to go on";
            return Err(Error::new(Kind::NeedsConsent, text));
        }
        Ok(())
    }

    /// Announces bytes that will be read.
    pub(crate) fn expect(&self, bytes: u64) {
        self.bar.inc_length(bytes);
    }

    /// Counts a message of `size` bytes that was read.
    pub(crate) fn advance(&self, size: usize) {
        /// What a file store counts for each message besides its content.
        const OVERHEAD: u64 = 30;
        self.uncounted.set(self.uncounted.get() + size as u64 + OVERHEAD);
        if self.uncounted.get() < 64 << 10 {
            return;
        }
        self.bar.inc(self.uncounted.take());
        let done = self.bar.position();
        let total = self.bar.length().unwrap_or(0).max(done);
        self.bar.set_length(total);
        if self.bar.is_hidden() && Instant::now() >= self.next_line.get() {
            self.next_line.set(Instant::now() + LINE_INTERVAL);
            self.line(format!("progress: {} %", done * 100 / total));
        }
    }

    pub(crate) fn finish(&self) {
        self.bar.finish_and_clear();
    }
}

/// Describes the content of a stream.
pub(crate) fn size(state: &StreamState) -> String {
    format!("{} messages, {}", state.messages, HumanBytes(state.bytes))
}
