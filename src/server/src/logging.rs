//! Asynchronous logging in nats-server's format or as JSON.
//!
//! Threads log with the `tracing` macros, and lines go through a bounded channel to a writer
//! thread. If the channel is full, the line is dropped and counted, so logging never blocks on I/O.
//! A fatal line (`FTL`) is an error with the target [`FATAL`].
//!
//! Invariant: each event is exactly one line, so peer input cannot forge log entries.

mod syslog;

use std::fmt::{self, Write as _};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use ringmesh_base::files;
use ringmesh_config::LogFormat;
use smart_default::SmartDefault;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

use self::syslog::Syslog;
pub(crate) use self::syslog::SyslogOptions;

/// The target that makes an error a fatal one: `error!(target: FATAL, "…")`.
pub(crate) const FATAL: &str = "fatal";

/// Logs a fatal error and aborts the process. That does not wait for the writer thread, so the text
/// also goes straight to standard error.
pub(crate) fn abort(text: impl fmt::Display) -> ! {
    tracing::error!(target: FATAL, "{text}");
    Output::Stderr.write(format!("{text}\n").as_bytes());
    std::process::abort()
}

/// Logging options.
#[derive(Clone, Debug, PartialEq, Eq, SmartDefault)]
pub(crate) struct LogOptions {
    /// The file; standard error without one.
    pub(crate) file: Option<PathBuf>,
    /// The syslog daemon that gets the lines instead of standard error.
    pub(crate) syslog: Option<SyslogOptions>,
    /// The format of lines.
    pub(crate) format: LogFormat,
    /// Whether lines begin with the time.
    #[default(true)]
    pub(crate) time: bool,
    /// Whether the time is in UTC instead of local time.
    pub(crate) utc: bool,
    /// Whether DBG lines are written.
    pub(crate) debug: bool,
    /// Whether TRC lines are written.
    pub(crate) trace: bool,
    /// The size at which the file is rotated; zero disables rotation.
    pub(crate) file_bytes_max: u64,
    /// The number of files to keep, including the current one; zero keeps all.
    pub(crate) files_max: usize,
}

/// A handle to the process-wide logger. Flushes on drop.
#[derive(Debug)]
pub(crate) struct Logging {
    sender: SyncSender<Message>,
    levels: Arc<Levels>,
    writer: Option<JoinHandle<()>>,
}

impl Logging {
    /// Starts the writer thread and installs the global subscriber.
    ///
    /// # Errors
    /// If the file cannot be opened, the thread cannot be spawned, or a subscriber is already set.
    pub(crate) fn install(options: LogOptions) -> Result<Self, String> {
        let (logging, layer) = Self::start(options)?;
        let subscriber = tracing_subscriber::registry().with(layer);
        tracing::subscriber::set_global_default(subscriber).map_err(|error| error.to_string())?;
        Ok(logging)
    }

    /// Starts the writer thread and returns the layer that feeds it.
    fn start(options: LogOptions) -> Result<(Self, LogLayer), String> {
        let levels = Arc::new(Levels::default());
        levels.set(&options);
        let (sender, receiver) = sync_channel(LINES_MAX);
        let mut writer = Writer::new(options, Arc::clone(&levels))?;
        let run = move || writer.run(&receiver);
        let writer = thread::Builder::new().name("log".into()).spawn(run);
        let writer = writer.map_err(|error| error.to_string())?;
        let layer = LogLayer { sender: sender.clone(), levels: Arc::clone(&levels) };
        Ok((Self { sender, levels, writer: Some(writer) }, layer))
    }

    /// Reopens the log file, for external log rotation.
    pub(crate) fn reopen(&self) {
        self.send(Message::Reopen);
    }

    /// Applies new options. If the new file cannot be opened, logs an error and keeps the old one.
    pub(crate) fn reconfigure(&self, options: LogOptions) {
        self.levels.set(&options);
        tracing::callsite::rebuild_interest_cache();
        self.send(Message::Reconfigure(Box::new(options)));
    }

    /// Waits up to two seconds for queued lines to be written. Returns `false` on timeout. Call
    /// this before the process exits.
    pub(crate) fn flush(&self) -> bool {
        let (done, wait) = sync_channel(1);
        self.send(Message::Flush(done)) && wait.recv_timeout(WRITER_TIMEOUT).is_ok()
    }

    /// Sends a command to the writer, waiting up to [`WRITER_TIMEOUT`] for channel capacity.
    fn send(&self, message: Message) -> bool {
        let mut message = message;
        for _ in 0..WRITER_TIMEOUT.as_millis() {
            match self.sender.try_send(message) {
                Ok(()) => return true,
                Err(TrySendError::Full(back)) => message = back,
                Err(TrySendError::Disconnected(_)) => return false,
            }
            thread::park_timeout(Duration::from_millis(1));
        }
        false
    }
}

impl Drop for Logging {
    fn drop(&mut self) {
        // Do not join a blocked writer, so that the process can exit.
        if self.flush()
            && self.send(Message::Shutdown)
            && let Some(writer) = self.writer.take()
        {
            #[expect(clippy::let_underscore_must_use, reason = "a panic reports itself")]
            let _ = writer.join();
        }
    }
}

/// The levels that are enabled, shared by all threads that log.
#[derive(Debug, Default)]
struct Levels {
    debug: AtomicBool,
    trace: AtomicBool,
    /// The lines that did not fit in the channel since the writer last reported that.
    dropped: AtomicU64,
}

impl Levels {
    // Relaxed ordering is enough: the flags guard no other data.
    fn set(&self, options: &LogOptions) {
        self.debug.store(options.debug, Ordering::Relaxed);
        self.trace.store(options.trace, Ordering::Relaxed);
    }

    /// Debug and trace are independent: neither implies the other.
    fn is_on(&self, level: Level) -> bool {
        match level {
            Level::TRACE => self.trace.load(Ordering::Relaxed),
            Level::DEBUG => self.debug.load(Ordering::Relaxed),
            _ => true,
        }
    }
}

/// A message to the writer.
#[derive(Debug)]
enum Message {
    Line(Line),
    Reopen,
    Reconfigure(Box<LogOptions>),
    Flush(SyncSender<()>),
    Shutdown,
}

#[derive(Debug)]
struct Line {
    at: Timestamp,
    severity: Severity,
    text: String,
}

impl Line {
    fn new(severity: Severity, text: String) -> Self {
        Self { at: Timestamp::now(), severity, text }
    }
}

/// Turns events into lines, on the thread that logs.
#[derive(Debug)]
struct LogLayer {
    sender: SyncSender<Message>,
    levels: Arc<Levels>,
}

impl<S: Subscriber> Layer<S> for LogLayer {
    fn register_callsite(&self, metadata: &'static Metadata<'static>) -> Interest {
        if is_ours(metadata.target()) { Interest::sometimes() } else { Interest::never() }
    }

    fn enabled(&self, metadata: &Metadata<'_>, _: Context<'_, S>) -> bool {
        is_ours(metadata.target()) && self.levels.is_on(*metadata.level())
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(if self.levels.is_on(Level::TRACE) {
            LevelFilter::TRACE
        } else if self.levels.is_on(Level::DEBUG) {
            LevelFilter::DEBUG
        } else {
            LevelFilter::INFO
        })
    }

    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut text = Text { out: String::new() };
        event.record(&mut text);
        let line = Line::new(Severity::of(event.metadata()), text.out);
        if self.sender.try_send(Message::Line(line)).is_err() {
            self.levels.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Filters out events from dependencies.
fn is_ours(target: &str) -> bool {
    let name = target.split("::").next().unwrap_or_default();
    name.starts_with("ringmesh") || name == FATAL
}

/// The names are those that log collectors recognise.
#[derive(Clone, Copy, Debug, serde::Serialize)]
#[serde(rename_all = "lowercase")]
enum Severity {
    Fatal,
    Error,
    Warn,
    Info,
    Debug,
    Trace,
}

impl Severity {
    fn of(metadata: &Metadata<'_>) -> Self {
        match *metadata.level() {
            Level::ERROR if metadata.target() == FATAL => Self::Fatal,
            Level::ERROR => Self::Error,
            Level::WARN => Self::Warn,
            Level::INFO => Self::Info,
            Level::DEBUG => Self::Debug,
            Level::TRACE => Self::Trace,
        }
    }

    /// nats-server's label.
    const fn label(self) -> &'static str {
        match self {
            Self::Fatal => "FTL",
            Self::Error => "ERR",
            Self::Warn => "WRN",
            Self::Info => "INF",
            Self::Debug => "DBG",
            Self::Trace => "TRC",
        }
    }
}

/// A line in [`LogFormat::Json`].
#[derive(serde::Serialize)]
struct JsonLine<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    time: Option<String>,
    level: Severity,
    pid: u32,
    msg: &'a str,
}

/// The message of an event, then its fields as ` name=value`; bounded, and without line breaks.
struct Text {
    out: String,
}

impl Visit for Text {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.record_debug(field, &format_args!("{value}"));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        #[expect(clippy::let_underscore_must_use, reason = "the line is only truncated")]
        let _ = if field.name() == "message" {
            write!(self, "{value:?}")
        } else {
            write!(self, " {}={value:?}", field.name())
        };
    }
}

impl fmt::Write for Text {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for c in text.chars() {
            if self.out.len() >= LINE_BYTES_MAX {
                return Err(fmt::Error);
            }
            if c.is_control() && c != '\t' {
                self.out.extend(c.escape_default());
            } else {
                self.out.push(c);
            }
        }
        Ok(())
    }
}

/// The writer's thread: formats lines and writes them in batches.
struct Writer {
    options: LogOptions,
    levels: Arc<Levels>,
    zone: TimeZone,
    output: Output,
    syslog: Option<Syslog>,
    batch: Vec<u8>,
}

impl Writer {
    fn new(options: LogOptions, levels: Arc<Levels>) -> Result<Self, String> {
        let output = Output::open(options.file.as_deref())?;
        let zone = zone(&options);
        let syslog = options.syslog.clone().map(Syslog::new);
        Ok(Self { options, levels, zone, output, syslog, batch: Vec::new() })
    }

    fn run(&mut self, receiver: &Receiver<Message>) {
        while let Ok(message) = receiver.recv() {
            let mut next = Some(message);
            while let Some(message) = next {
                if !self.handle(message) {
                    return;
                }
                next = receiver.try_recv().ok();
            }
            self.log_dropped();
            self.write_out();
        }
    }

    /// Handles one message. Returns `false` on shutdown.
    fn handle(&mut self, message: Message) -> bool {
        match message {
            Message::Line(line) => self.line(&line),
            Message::Reopen => self.reopen(),
            Message::Reconfigure(options) => self.reconfigure(*options),
            Message::Flush(done) => {
                self.log_dropped();
                self.write_out();
                // The caller may have timed out.
                crate::ignore_closed(done.send(()));
            }
            Message::Shutdown => {
                self.log_dropped();
                self.write_out();
                return false;
            }
        }
        true
    }

    fn line(&mut self, line: &Line) {
        self.append(line);
        // With a size limit, check for rotation after every line.
        if self.options.file_bytes_max > 0 || self.batch.len() >= BATCH_BYTES_MAX {
            self.write_out();
            self.rotate_if_long();
        }
    }

    fn log(&mut self, severity: Severity, text: String) {
        self.append(&Line::new(severity, text));
    }

    /// Sends a line to syslog, if there is one that works. Otherwise adds it to the batch.
    fn append(&mut self, line: &Line) {
        let start = self.batch.len();
        self.append_formatted(line);
        let Some(syslog) = &mut self.syslog else { return };
        let text = match self.options.format {
            // A syslog message has the time and the severity in its header.
            LogFormat::Text => line.text.as_str().into(),
            LogFormat::Json => String::from_utf8_lossy(self.batch[start..].trim_ascii_end()),
        };
        match syslog.send(&line.at.to_zoned_datetime(self.zone.clone()), line.severity, &text) {
            Ok(()) => self.batch.truncate(start),
            Err(unsent) => {
                if let Some(warning) = unsent.warning {
                    self.append_formatted(&Line::new(Severity::Warn, warning));
                }
            }
        }
    }

    fn append_formatted(&mut self, line: &Line) {
        match self.options.format {
            LogFormat::Text => self.append_text(line),
            LogFormat::Json => self.append_json(line),
        }
    }

    fn append_json(&mut self, line: &Line) {
        let time = self.options.time.then(|| {
            line.at
                .to_zoned_datetime(self.zone.clone())
                .strftime("%Y-%m-%dT%H:%M:%S%.6f%:z")
                .to_string()
        });
        let level = line.severity;
        let pid = std::process::id();
        serde_json::to_writer(&mut self.batch, &JsonLine { time, level, pid, msg: &line.text })
            .expect("writing to memory does not fail");
        self.batch.push(b'\n');
    }

    fn append_text(&mut self, line: &Line) {
        write!(self.batch, "[{}] ", std::process::id()).expect("writing to memory does not fail");
        if self.options.time {
            let at = line.at.to_zoned_datetime(self.zone.clone());
            write!(self.batch, "{} ", at.strftime("%Y/%m/%d %H:%M:%S%.6f"))
                .expect("writing to memory does not fail");
        }
        writeln!(self.batch, "[{}] {}", line.severity.label(), line.text)
            .expect("writing to memory does not fail");
    }

    fn log_dropped(&mut self) {
        let dropped = self.levels.dropped.swap(0, Ordering::Relaxed);
        if dropped > 0 {
            self.log(
                Severity::Warn,
                format!("log lines dropped, the log is too slow count={dropped}"),
            );
        }
    }

    /// Writes the batch.
    fn write_out(&mut self) {
        self.output.write(&self.batch);
        self.batch.clear();
        self.batch.shrink_to(BATCH_BYTES_MAX);
    }

    fn reopen(&mut self) {
        self.write_out();
        let Some(path) = self.options.file.clone() else {
            return self.log(Severity::Info, "File log re-open ignored, not a file logger".into());
        };
        match Output::open(Some(&path)) {
            Ok(output) => {
                self.output = output;
                self.log(Severity::Info, "File log re-opened".into());
            }
            Err(error) => {
                self.log(Severity::Error, format!("Unable to re-open the log file: {error}"))
            }
        }
    }

    fn reconfigure(&mut self, mut options: LogOptions) {
        self.write_out();
        if options.file != self.options.file {
            match Output::open(options.file.as_deref()) {
                Ok(output) => self.output = output,
                Err(error) => {
                    self.log(Severity::Error, format!("Unable to open the log file: {error}"));
                    options.file = self.options.file.take();
                }
            }
        }
        if options.syslog != self.options.syslog {
            self.syslog = options.syslog.clone().map(Syslog::new);
        }
        self.zone = zone(&options);
        self.options = options;
    }

    fn rotate_if_long(&mut self) {
        let Some(path) = self.options.file.clone() else {
            return;
        };
        if !self.output.is_longer_than(self.options.file_bytes_max) {
            return;
        }
        match self.rotate(&path) {
            Ok(backup) => {
                self.log(
                    Severity::Info,
                    format!("Rotated log, backup saved as \"{}\"", backup.display()),
                );
                self.purge(&path);
            }
            Err(error) => {
                self.output.postpone();
                self.log(
                    Severity::Error,
                    format!("Unable to rotate the log, trying later: {error}"),
                );
            }
        }
        self.write_out();
    }

    /// Renames the file with a timestamp suffix and opens a new one.
    fn rotate(&mut self, path: &Path) -> Result<PathBuf, String> {
        let now = Timestamp::now().to_zoned_datetime(self.zone.clone());
        let mut backup = path.as_os_str().to_owned();
        backup.push(now.strftime(".%Y.%m.%d.%H.%M.%S%.9f").to_string());
        let backup = PathBuf::from(backup);
        fs::rename(path, &backup).map_err(|error| error.to_string())?;
        self.output = Output::open(Some(path))?;
        Ok(backup)
    }

    /// Removes the oldest files beyond the number that is kept.
    fn purge(&mut self, path: &Path) {
        if self.options.files_max == 0 {
            return;
        }
        let backups = backups(path).unwrap_or_default();
        let kept = self.options.files_max - 1;
        let surplus = backups.len().saturating_sub(kept);
        for backup in backups.into_iter().take(surplus) {
            let name = backup.file_name().unwrap_or_default().to_string_lossy().into_owned();
            match fs::remove_file(&backup) {
                Ok(()) => self.log(Severity::Info, format!("Purged log file \"{name}\"")),
                Err(error) => {
                    self.log(
                        Severity::Error,
                        format!("Unable to purge log file \"{name}\": {error}"),
                    );
                }
            }
        }
    }
}

/// The rotated files, oldest first.
fn backups(path: &Path) -> io::Result<Vec<PathBuf>> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let mut prefix = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    prefix.push('.');
    let mut found = Vec::new();
    for entry in fs::read_dir(directory.unwrap_or_else(|| Path::new(".")))? {
        let entry = entry?;
        let name = entry.file_name();
        let stamp = name.to_str().and_then(|name| name.strip_prefix(&prefix));
        if stamp.is_some_and(is_stamp) {
            found.push(entry.path());
        }
    }
    found.sort_unstable();
    Ok(found)
}

/// Whether `text` has the form of the timestamp suffix that `rotate` gives a file.
fn is_stamp(text: &str) -> bool {
    let mut parts = text.split('.');
    parts.clone().count() == 7
        && parts.all(|part| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit()))
}

fn zone(options: &LogOptions) -> TimeZone {
    if options.utc { TimeZone::UTC } else { TimeZone::system() }
}

/// The log destination.
#[derive(Debug)]
enum Output {
    Stderr,
    File { file: File, bytes: u64, rotate_at: u64 },
}

impl Output {
    /// Opens `path`, or standard error if it is `None`.
    fn open(path: Option<&Path>) -> Result<Self, String> {
        let Some(path) = path else {
            return Ok(Self::Stderr);
        };
        let file = OpenOptions::new().append(true).create(true).mode(0o640).open(path);
        let opened = file.and_then(|file| Ok((file.metadata()?.len(), file)));
        let (bytes, file) = opened
            .map_err(|error| format!("error opening file: {}", files::open_error(path, &error)))?;
        Ok(Self::File { file, bytes, rotate_at: 0 })
    }

    fn write(&mut self, batch: &[u8]) {
        match self {
            Self::Stderr => {
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "there is no other place for it"
                )]
                let _ = io::stderr().write_all(batch);
            }
            Self::File { file, bytes, .. } => {
                // A full disk must not stop the server, nor hide the lines that report it.
                if file.write_all(batch).is_err() {
                    Self::Stderr.write(batch);
                }
                *bytes += batch.len() as u64;
            }
        }
    }

    const fn is_longer_than(&self, bytes_max: u64) -> bool {
        match self {
            Self::Stderr => false,
            Self::File { bytes, rotate_at, .. } => *bytes > bytes_max && *bytes > *rotate_at,
        }
    }

    /// Defers a failed rotation until the file has doubled in size.
    const fn postpone(&mut self) {
        if let Self::File { bytes, rotate_at, .. } = self {
            *rotate_at = bytes.saturating_mul(2);
        }
    }
}

/// How long the control thread waits for the writer.
const WRITER_TIMEOUT: Duration = Duration::from_secs(1);

/// The channel capacity: typically a few MB when full, at most 64 MB. Further lines are dropped and
/// counted, because a shard must not wait for the log.
const LINES_MAX: usize = 4096;

/// Longer messages are truncated. That bounds the memory of the channel, and leaves room for the
/// longest subject of a client.
const LINE_BYTES_MAX: usize = 16 * 1024;

/// The batch size at which lines are written.
const BATCH_BYTES_MAX: usize = 64 * 1024;

#[cfg(test)]
mod tests {
    use tracing::{debug, error, info, trace, warn};

    use super::*;

    /// Runs `log` with file logging and returns the lines of all files, oldest first.
    fn logged(options: &LogOptions, log: impl FnOnce(&Logging)) -> Vec<String> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("s.log");
        let options = LogOptions { file: Some(path.clone()), ..options.clone() };
        let (logging, layer) = Logging::start(options).unwrap();
        let subscriber = tracing_subscriber::registry().with(layer);
        tracing::subscriber::with_default(subscriber, || log(&logging));
        drop(logging);
        let mut files = backups(&path).unwrap();
        files.push(path);
        let text: String = files.iter().map(|file| fs::read_to_string(file).unwrap()).collect();
        text.lines().map(str::to_owned).collect()
    }

    fn untimed() -> LogOptions {
        LogOptions { time: false, ..LogOptions::default() }
    }

    /// Strips the pid prefix.
    fn texts(lines: &[String]) -> Vec<&str> {
        let pid = format!("[{}] ", std::process::id());
        lines.iter().map(|line| line.strip_prefix(&pid).unwrap()).collect()
    }

    #[test]
    fn each_level_has_its_label_and_fields_follow_the_message() {
        let all = LogOptions { debug: true, trace: true, ..untimed() };
        let lines = logged(&all, |_| {
            info!("Server is ready");
            warn!(cid = 12, account = "A", "slow consumer, closing");
            error!("an error");
            error!(target: FATAL, "{} is over", "it");
            debug!("for developers");
            trace!("every message");
        });
        let expected = [
            "[INF] Server is ready",
            "[WRN] slow consumer, closing cid=12 account=A",
            "[ERR] an error",
            "[FTL] it is over",
            "[DBG] for developers",
            "[TRC] every message",
        ];
        assert_eq!(texts(&lines), expected);
    }

    #[test]
    fn debug_and_trace_are_independent() {
        let check = |debug, trace, expected: &[&str]| {
            let options = LogOptions { debug, trace, ..untimed() };
            let lines = logged(&options, |_| {
                debug!("d");
                trace!("t");
                info!(target: "hyper::proto", "somebody else's");
            });
            assert_eq!(texts(&lines), expected);
        };
        check(false, false, &[]);
        check(true, false, &["[DBG] d"]);
        check(false, true, &["[TRC] t"]);
    }

    #[test]
    fn events_of_the_workspace_crates_are_logged() {
        let lines = logged(&untimed(), |_| {
            info!(target: "ringmesh_storage::store", "s");
            info!(target: "ringmesh_replication::node", "r");
        });
        assert_eq!(texts(&lines), ["[INF] s", "[INF] r"]);
    }

    #[test]
    fn lines_start_with_pid_and_time() {
        let options = LogOptions { utc: true, ..LogOptions::default() };
        let lines = logged(&options, |_| info!("x"));
        let shape: String =
            lines[0].chars().map(|c| if c.is_ascii_digit() { '0' } else { c }).collect();
        let pid = "0".repeat(std::process::id().to_string().len());
        assert_eq!(shape, format!("[{pid}] 0000/00/00 00:00:00.000000 [INF] x"));
    }

    #[test]
    fn peer_input_cannot_inject_lines() {
        let lines = logged(&untimed(), |_| {
            info!(name = "a\nb\u{1b}[31m", "c\r\nd");
            info!("{}", "x".repeat(2 * LINE_BYTES_MAX));
        });
        let lines = texts(&lines);
        assert_eq!(lines[0], "[INF] c\\r\\nd name=a\\nb\\u{1b}[31m");
        assert_eq!(lines[1].len(), LINE_BYTES_MAX + "[INF] ".len());
        assert_eq!(lines.len(), 2);
    }

    #[test]
    fn json_lines_have_time_level_and_an_escaped_message() {
        let options = LogOptions { format: LogFormat::Json, ..LogOptions::default() };
        let lines = logged(&options, |_| warn!(cid = 1, "{}", "\",\"level\":\"x\n"));
        let [line] = &lines[..] else { panic!("{lines:?}") };
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        assert_eq!(line["level"], "warn");
        assert_eq!(line["msg"], "\",\"level\":\"x\\n cid=1");
        line["time"].as_str().unwrap().parse::<Timestamp>().unwrap();
    }

    #[test]
    fn options_can_be_reloaded() {
        let lines = logged(&untimed(), |logging| {
            debug!("too early");
            let directory = tempfile::tempdir().unwrap();
            let nowhere = directory.path().join("no/such/directory");
            logging.reconfigure(LogOptions { file: Some(nowhere), debug: true, ..untimed() });
            debug!("now");
        });
        let lines = texts(&lines);
        assert!(lines[0].starts_with("[ERR] Unable to open the log file: "), "{lines:?}");
        assert_eq!(lines[1..], ["[DBG] now"]);
    }

    #[test]
    fn reopen_supports_external_rotation() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("s.log");
        let moved = directory.path().join("moved");
        let options = LogOptions { file: Some(path.clone()), ..untimed() };
        let (logging, layer) = Logging::start(options).unwrap();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            info!("before");
            assert!(logging.flush());
            fs::rename(&path, &moved).unwrap();
            logging.reopen();
            info!("after");
            assert!(logging.flush());
        });
        assert!(fs::read_to_string(&moved).unwrap().ends_with("[INF] before\n"));
        let text = fs::read_to_string(&path).unwrap();
        assert!(text.contains("[INF] File log re-opened\n") && text.ends_with("[INF] after\n"));
    }

    #[test]
    fn files_are_rotated_and_purged() {
        let options = LogOptions { file_bytes_max: 200, files_max: 3, ..untimed() };
        let lines = logged(&options, |_| (0..40).for_each(|n| info!("line {n} of many")));
        let messages = |text: &str| lines.iter().filter(|line| line.contains(text)).count();
        assert!(messages("Rotated log, backup saved as \"") > 0, "{lines:?}");
        assert!(messages("Purged log file \"s.log.2") > 0, "{lines:?}");
        let last = lines.iter().rfind(|line| line.contains(" of many")).unwrap();
        assert!(last.ends_with("line 39 of many"));
        assert!(messages("line 0 of many") == 0, "the oldest file is gone");
    }

    #[test]
    fn full_channel_drops_lines_and_reports_the_count() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("s.log");
        let options = LogOptions { file: Some(path.clone()), ..untimed() };
        let levels = Arc::new(Levels::default());
        let (sender, receiver) = sync_channel(2);
        let layer = LogLayer { sender: sender.clone(), levels: Arc::clone(&levels) };
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            (0..5).for_each(|n| info!("line {n}"));
        });
        let mut writer = Writer::new(options, levels).unwrap();
        drop(sender);
        writer.run(&receiver);
        let text = fs::read_to_string(&path).unwrap();
        let lines: Vec<String> = text.lines().map(str::to_owned).collect();
        let expected = [
            "[INF] line 0",
            "[INF] line 1",
            "[WRN] log lines dropped, the log is too slow count=3",
        ];
        assert_eq!(texts(&lines), expected);
    }
}
