//! The transcript runner.

mod parse;
mod pattern;
mod wire;

use std::collections::BTreeMap;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use pattern::Line;
use ringmesh_test_support::{Broker, Kind, http, poll, root};
use wire::Wire;

/// Most of the time goes into waiting for timers and processes, so more threads than cores help.
const WORKERS: usize = 8;

/// Runs all transcripts whose name contains `wanted`.
///
/// # Panics
/// On any mismatch, listing all of them.
pub(crate) fn play_all(kind: Kind, wanted: &str) {
    let transcripts: Vec<_> = files(wanted).iter().map(|path| Transcript::load(path)).collect();
    let jobs: Vec<(&Transcript, Chunks)> = transcripts
        .iter()
        .filter(|transcript| transcript.since.as_ref().is_none_or(|since| kind.is_at_least(since)))
        .flat_map(|transcript| transcript.chunks.iter().map(move |&chunks| (transcript, chunks)))
        .collect();
    let failures = play_in_parallel(kind, &jobs);
    let cases: usize = transcripts.iter().map(|transcript| transcript.cases.len()).sum();
    assert!(
        failures.is_empty(),
        "{kind}: {} of {} plays ({cases} cases) failed\n{}",
        failures.len(),
        jobs.len(),
        failures.join("\n")
    );
}

fn play_in_parallel(kind: Kind, jobs: &[(&Transcript, Chunks)]) -> Vec<String> {
    let next = AtomicUsize::new(0);
    let failures = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..WORKERS {
            scope.spawn(|| {
                while let Some((transcript, chunks)) =
                    jobs.get(next.fetch_add(1, Ordering::Relaxed))
                {
                    if let Err(failure) = transcript.play(kind, *chunks) {
                        failures.lock().unwrap().push(failure);
                    }
                }
            });
        }
    });
    let mut failures = failures.into_inner().unwrap();
    failures.sort();
    failures
}

fn files(wanted: &str) -> Vec<PathBuf> {
    let entries = root().join("tests/data/transcripts").read_dir().unwrap();
    let mut files: Vec<_> = entries
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "txt"))
        .filter(|path| path.file_stem().unwrap().to_string_lossy().contains(wanted))
        .filter(|path| cfg!(feature = "jetstream") || !path.ends_with("shared_jetstream.txt"))
        .collect();
    assert!(!files.is_empty(), "no transcript is called {wanted:?}");
    files.sort();
    files
}

/// A file of `tests/data/transcripts/`: server options and test cases.
pub(crate) struct Transcript {
    name: String,
    config: String,
    flags: Vec<String>,
    /// The first release of nats-server that can play the file.
    since: Option<String>,
    pub(crate) chunks: Vec<Chunks>,
    pub(crate) cases: Vec<Case>,
}

/// How client input is split into writes, which must not affect the responses.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Chunks {
    /// All lines up to the next expectation in one write.
    Whole,
    /// Each byte in a write of its own (long runs: their beginning and end).
    Bytes,
    /// Split at random offsets.
    Random,
}

/// A test case, with its own connections.
pub(crate) struct Case {
    title: String,
    /// The first release of nats-server that passes the case.
    since: Option<String>,
    steps: Vec<(usize, Step)>,
}

/// One transcript line, or several merged ones.
enum Step {
    Open { conn: String },
    Send { conn: String, bytes: Vec<u8> },
    HangUp { conn: String },
    Expect { conn: String, lines: Vec<Line> },
    ExpectAnyOrder { conn: String, groups: Vec<Vec<Line>> },
    Info { conn: String, fields: serde_json::Map<String, serde_json::Value> },
    Closed { conn: String, may_ping: bool },
    Count { conns: Vec<String>, total: usize, each_min: usize, prefix: String },
    Signal { name: String },
    Exit { code: i32 },
}

impl Transcript {
    /// Reads a file.
    ///
    /// # Panics
    /// On a syntax error, with its line number.
    pub(crate) fn load(path: &Path) -> Self {
        let text = std::fs::read_to_string(path).unwrap();
        let name = path.file_stem().unwrap().to_string_lossy();
        parse::transcript(&name, &text).unwrap_or_else(|error| panic!("{name}.txt:{error}"))
    }

    /// Runs all cases against one fresh broker and reports every failure.
    pub(crate) fn play(&self, kind: Kind, chunks: Chunks) -> Result<(), String> {
        let dir = tempfile::tempdir().unwrap();
        let mut broker = self.start(kind, dir.path());
        let mut failures = String::new();
        for case in &self.cases {
            if case.since.as_ref().is_some_and(|since| !kind.is_at_least(since)) {
                continue;
            }
            if let Err(failure) = case.play(&mut broker, chunks) {
                failures += &format!(
                    "\n== {}.txt ({chunks:?}): {}\n{failure}\n   log: {}\n",
                    self.name,
                    case.title,
                    last_lines(&broker.log(), 3)
                );
            }
            if !await_no_clients(&broker) {
                return Err(format!("{failures}\n{}: clients that have gone are kept", self.name));
            }
        }
        if failures.is_empty() { Ok(()) } else { Err(failures) }
    }

    fn start(&self, kind: Kind, dir: &Path) -> Broker {
        let mut args = self.flags.clone();
        args.extend(["-m".to_owned(), "-1".to_owned()]);
        if !self.config.is_empty() {
            let path = dir.join("server.conf");
            let config = self.config.replace("DIR", &dir.to_string_lossy());
            std::fs::write(&path, config).unwrap();
            args.extend(["-c".to_owned(), path.to_string_lossy().into_owned()]);
        }
        Broker::start(kind, &args)
    }
}

impl Case {
    fn play(&self, broker: &mut Broker, chunks: Chunks) -> Result<(), String> {
        let mut case_run = CaseRun { wires: BTreeMap::new(), broker, chunks };
        for (line, step) in &self.steps {
            case_run.step(step).map_err(|failure| format!("   line {line}: {failure}"))?;
        }
        Ok(())
    }
}

/// The state of a running case.
struct CaseRun<'a> {
    wires: BTreeMap<String, Wire>,
    broker: &'a mut Broker,
    chunks: Chunks,
}

impl CaseRun<'_> {
    fn step(&mut self, step: &Step) -> Result<(), String> {
        match step {
            Step::Open { conn } => self.greeted(conn).map(|_| ()),
            Step::Send { conn, bytes } => {
                let chunks = self.chunks;
                self.greeted(conn)?.send(bytes, chunks);
                Ok(())
            }
            Step::HangUp { conn } => {
                self.wires.remove(conn).map(drop).ok_or_else(|| format!("{conn:?} is not open"))
            }
            Step::Expect { conn, lines } => self.open(conn)?.expect(lines),
            Step::ExpectAnyOrder { conn, groups } => self.open(conn)?.expect_any_order(groups),
            Step::Info { conn, fields } => {
                let port = self.broker.port;
                self.open(conn)?.expect_info(fields, port)
            }
            Step::Closed { conn, may_ping } => self.open(conn)?.expect_closed(*may_ping),
            Step::Count { conns, total, each_min, prefix } => {
                self.count(conns, *total, *each_min, prefix)
            }
            Step::Signal { name } => {
                self.broker.signal(name);
                Ok(())
            }
            Step::Exit { code } => {
                let status = self.broker.wait_exit();
                if status.code() == Some(*code) { Ok(()) } else { Err(format!("exit: {status}")) }
            }
        }
    }

    /// The connection of that name, opened when it is new.
    fn open(&mut self, conn: &str) -> Result<&mut Wire, String> {
        if !self.wires.contains_key(conn) {
            self.wires.insert(conn.to_owned(), Wire::open(self.broker.port)?);
        }
        Ok(self.wires.get_mut(conn).unwrap())
    }

    /// Like [`Self::open`], but skips a new connection's INFO.
    fn greeted(&mut self, conn: &str) -> Result<&mut Wire, String> {
        let new = !self.wires.contains_key(conn);
        let port = self.broker.port;
        let wire = self.open(conn)?;
        if new {
            wire.expect_info(&serde_json::Map::new(), port)?;
        }
        Ok(wire)
    }

    /// Counts matching lines across connections, up to a PONG on each.
    fn count(
        &mut self,
        conns: &[String],
        total: usize,
        each_min: usize,
        prefix: &str,
    ) -> Result<(), String> {
        let mut counts = Vec::new();
        for conn in conns {
            let wire = self.open(conn)?;
            wire.send(b"PING\r\n", Chunks::Whole);
            counts.push(wire.count_until_pong(prefix)?);
        }
        if counts.iter().sum::<usize>() == total && counts.iter().all(|&count| count >= each_min) {
            return Ok(());
        }
        Err(format!("{counts:?} begin with {prefix:?}; wanted {total}, each at least {each_min}"))
    }
}

/// Waits until the previous case's clients are removed; false on timeout.
///
/// An account stops counting a client after its subscriptions have ended.
fn await_no_clients(broker: &Broker) -> bool {
    let monitor = broker.monitor_address();
    let forgotten = || {
        // A server that has exited has no clients.
        let Ok(stream) = TcpStream::connect(&monitor) else { return Some(()) };
        let accounts = http::get(stream, "/accstatz")?;
        accounts["account_statz"].as_array()?.is_empty().then_some(())
    };
    poll(forgotten).is_some()
}

fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n        ")
}
