//! Records the latencies of a run, and writes them second by second as HdrHistogram's interval log.
//!
//! Compressing and writing an interval would show in the tail of the next one. So a thread of its
//! own does that, and hands the emptied histogram back.

use crate::error::Fault;
use crate::latency::Latencies;
use crate::sys::{self, SECOND_NS};
use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::{IntervalLogWriterBuilder, Tag};
use std::cell::Cell;
use std::fs::File;
use std::io::{self, LineWriter};
use std::path::Path;
use std::rc::Rc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

const INTERVAL_NS: u64 = SECOND_NS;
/// The log's column of maximums is in milliseconds, as HdrHistogram's own tools write it.
const NS_PER_MS: f64 = 1e6;

/// The latencies of one run, or of one kind of its operations.
pub(crate) struct Recorder {
    measured: Latencies,
    warm_up: Latencies,
    interval: Option<(Interval, Rc<IntervalLog>)>,
}

/// What a [`Recorder`] has collected.
pub(crate) struct Recorded {
    pub(crate) latencies: Latencies,
    /// Whether the run ended within its warm-up, so that `latencies` are those of the warm-up.
    pub(crate) is_warm_up: bool,
}

impl Recorder {
    /// `tag` separates operations of several kinds in the log, and is empty otherwise.
    pub(crate) fn new(log: Option<&Rc<IntervalLog>>, tag: &'static str) -> Self {
        let interval = log.map(|log| {
            let start_ns = sys::now_ns();
            let end_ns = start_ns + INTERVAL_NS;
            (Interval { latencies: Latencies::new(), start_ns, end_ns, tag }, Rc::clone(log))
        });
        Self { measured: Latencies::new(), warm_up: Latencies::new(), interval }
    }

    /// Records an operation that has completed at `now_ns`.
    #[inline]
    pub(crate) fn record(&mut self, now_ns: u64, latency_ns: u64, is_warm_up: bool) {
        if is_warm_up { &mut self.warm_up } else { &mut self.measured }.record(latency_ns);
        if let Some((interval, log)) = &mut self.interval {
            if now_ns >= interval.end_ns {
                interval.advance(now_ns, log);
            }
            interval.latencies.record(latency_ns);
        }
    }

    /// Writes the last interval.
    pub(crate) fn finish(self) -> Recorded {
        if let Some((interval, log)) = self.interval {
            log.write(Interval { end_ns: interval.end_ns.min(sys::now_ns()), ..interval });
        }
        let is_warm_up = self.measured.len() == 0;
        Recorded { latencies: if is_warm_up { self.warm_up } else { self.measured }, is_warm_up }
    }
}

struct Interval {
    latencies: Latencies,
    start_ns: u64,
    end_ns: u64,
    tag: &'static str,
}

impl Interval {
    /// Writes this interval and an empty one for each second of silence, up to `now_ns`.
    #[cold]
    fn advance(&mut self, now_ns: u64, log: &IntervalLog) {
        while now_ns >= self.end_ns {
            let latencies = log.emptied.try_recv().unwrap_or_else(|_| Latencies::new());
            let (start_ns, end_ns) = (self.end_ns, self.end_ns + INTERVAL_NS);
            let next = Self { latencies, start_ns, end_ns, tag: self.tag };
            log.write(std::mem::replace(self, next));
        }
    }
}

/// The file of `--hlog`, which all runs of an invocation share.
pub(crate) struct IntervalLog {
    name: String,
    /// `None` ends the thread.
    intervals: Sender<Option<Interval>>,
    emptied: Receiver<Latencies>,
    writer: Cell<Option<JoinHandle<io::Result<()>>>>,
}

impl IntervalLog {
    /// # Errors
    /// If the file cannot be created.
    pub(crate) fn create(path: &Path) -> Result<Self, Fault> {
        let name = path.display().to_string();
        let file = File::create(path).map_err(Fault::os(&name))?;
        let (intervals, to_write) = mpsc::channel();
        let (written, emptied) = mpsc::channel();
        #[expect(clippy::disallowed_methods, reason = "the log's dates merge several machines")]
        let start = (SystemTime::now(), sys::now_ns());
        let writer = std::thread::spawn(move || write_log(file, start, &to_write, &written));
        Ok(Self { name, intervals, emptied, writer: Cell::new(Some(writer)) })
    }

    fn write(&self, interval: Interval) {
        // The thread ends early only with an error, which `finish` reports.
        _ = self.intervals.send(Some(interval));
    }

    /// Waits until all intervals are in the file.
    ///
    /// # Errors
    /// If one could not be written.
    pub(crate) fn finish(&self) -> Result<(), Fault> {
        _ = self.intervals.send(None);
        let Some(writer) = self.writer.take() else { return Ok(()) };
        let written = writer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        written.map_err(Fault::os(&self.name))
    }
}

fn write_log(
    file: File,
    (start, start_ns): (SystemTime, u64),
    intervals: &Receiver<Option<Interval>>,
    emptied: &Sender<Latencies>,
) -> io::Result<()> {
    // Move off the generator's CPU, best effort.
    _ = sys::unpin();
    // The run's end needs no spare histogram, so nothing is lost if nobody takes one.
    _ = emptied.send(Latencies::new());
    let (mut file, mut serializer) = (LineWriter::new(file), V2DeflateSerializer::new());
    let mut log = IntervalLogWriterBuilder::new()
        .add_comment("[Logged with ringmesh-load; values in nanoseconds]")
        .with_start_time(start)
        .with_base_time(start)
        .with_max_value_divisor(NS_PER_MS)
        .begin_log_with(&mut file, &mut serializer)?;
    for mut interval in intervals.iter().map_while(|interval| interval) {
        let offset = Duration::from_nanos(interval.start_ns - start_ns);
        let length = Duration::from_nanos(interval.end_ns - interval.start_ns);
        let tag = Tag::new(interval.tag).filter(|_| !interval.tag.is_empty());
        log.write_histogram(interval.latencies.histogram(), offset, length, tag)
            .map_err(io::Error::other)?;
        interval.latencies.clear();
        _ = emptied.send(interval.latencies);
    }
    io::Write::flush(&mut file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warm_up_is_reported_only_if_the_run_has_nothing_else() {
        for (warm_ups, expected) in [([true, true], (2, true)), ([true, false], (1, false))] {
            let mut recorder = Recorder::new(None, "");
            warm_ups.into_iter().for_each(|is_warm_up| recorder.record(0, 5, is_warm_up));
            let recorded = recorder.finish();
            assert_eq!((recorded.latencies.len(), recorded.is_warm_up), expected);
        }
    }

    #[test]
    fn a_full_disk_is_reported() {
        let log = IntervalLog::create(Path::new("/dev/full")).unwrap();
        assert!(log.finish().unwrap_err().to_string().starts_with("/dev/full: No space"));
    }
}
