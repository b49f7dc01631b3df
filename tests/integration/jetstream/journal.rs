//! Journal crash recovery with a real process and disk.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use ring::file::LocalDisk;
use ring::uring::{Uring, UringOptions};
use ring::{Outcome, Ring};
use ringmesh::storage::{
    Journal, JournalOptions, Lost, Position, RecordKind, RecordLocation, Visitor, recover,
};

/// Passes the directory to the writer process.
const DIRECTORY: &str = "RINGMESH_TEST_JOURNAL";

/// Checks the order of the records and the content at each location.
#[derive(Default)]
struct Check {
    last: u64,
}

impl Visitor for Check {
    fn record(
        &mut self,
        location: RecordLocation,
        _: RecordKind,
        body: &[u8],
    ) -> Result<(), String> {
        let at = location.at;
        assert_eq!(at.0, self.last + 1, "each is there once");
        assert!(body == content(at.0), "record {} has changed", at.0);
        self.last = at.0;
        Ok(())
    }

    fn lost(&mut self, lost: Lost) {
        panic!("{lost:?}");
    }
}

fn content(position: u64) -> Vec<u8> {
    let length = usize::try_from(position * 7919 % 3000).unwrap();
    position.to_le_bytes().into_iter().cycle().take(length).collect()
}

fn open(directory: &Path) -> (Journal, Check) {
    let mut options = JournalOptions::new(directory.to_owned(), 1);
    options.segment_bytes = 1 << 20;
    let mut check = Check::default();
    let (journal, _) = recover(&LocalDisk, &options, &mut check).unwrap();
    (journal, check)
}

/// The child process of the test below: appends forever and prints the durable record count.
#[test]
fn a_journal_writes_until_it_is_killed() {
    let Some(directory) = std::env::var_os(DIRECTORY) else { return };
    let (mut journal, _) = open(Path::new(&directory));
    let mut ring = Uring::new(UringOptions::default()).unwrap();
    let (mut ops, mut done, mut reported) = (Vec::new(), Vec::new(), Position(0));
    loop {
        for _ in 0..journal.appended().0 % 40 + 1 {
            let body = content(journal.appended().0 + 1);
            journal.append(RecordKind(1), |into| into.extend_from_slice(&body));
        }
        journal.take_ops(ring.now(), &mut ops);
        ops.drain(..).for_each(|(token, op)| ring.push(token, op));
        ring.turn(Duration::from_millis(100), &mut done).unwrap();
        for completion in done.drain(..) {
            let Outcome::File(outcome) = completion.outcome else { panic!("no file") };
            journal.complete(completion.token, outcome);
        }
        if journal.durable() > reported {
            reported = journal.durable();
            let mut out = std::io::stdout().lock();
            // Bypass the test harness's output capture.
            writeln!(out, "durable {}", reported.0).unwrap();
            out.flush().unwrap();
        }
    }
}

#[test]
fn records_reported_durable_survive_a_kill() {
    let directory = tempfile::tempdir().unwrap();
    let mut before = 0;
    for round in 1..=8 {
        let mut writer = Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "jetstream::journal::a_journal_writes_until_it_is_killed",
                "--nocapture",
            ])
            .env(DIRECTORY, directory.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(writer.stdout.take().unwrap()).lines();
        let numbers = lines.map_while(Result::ok).filter_map(|line| {
            line.rsplit_once("durable ").and_then(|(_, number)| number.parse::<u64>().ok())
        });
        let mut reported = 0;
        // More lines may be printed before the kill takes effect.
        for (line, number) in numbers.enumerate() {
            reported = number;
            if line == round * 17 {
                writer.kill().unwrap();
            }
        }
        writer.wait().unwrap();
        assert!(reported > before, "it has written");
        let (journal, check) = open(directory.path());
        assert!(
            check.last >= reported,
            "{reported} were reported durable, {} were recovered",
            check.last
        );
        assert_eq!(journal.appended(), Position(check.last));
        before = check.last;
    }
}
