//! Durability, crash recovery and corruption tests on a simulated disk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ring::file::Preallocation;
use ring::sim::{DiskFaults, Faults, Rng, SimOptions, SimRing, SimWorld};
use ring::{Completion, Outcome, Ring};

use super::*;

const KIND: RecordKind = RecordKind(3);
const SEGMENT: u64 = 64 << 10;

/// The records replayed by recovery.
#[derive(Default)]
struct Seen {
    records: Vec<(u64, Vec<u8>)>,
    locations: Vec<RecordLocation>,
    lost: Vec<Lost>,
}

impl Visitor for Seen {
    fn record(
        &mut self,
        location: RecordLocation,
        kind: RecordKind,
        body: &[u8],
    ) -> Result<(), String> {
        assert_eq!(kind, KIND);
        self.records.push((location.at.0, body.to_vec()));
        self.locations.push(location);
        Ok(())
    }

    fn lost(&mut self, lost: Lost) {
        self.lost.push(lost);
    }
}

/// A process that has a journal.
struct Process {
    ring: SimRing,
    journal: Journal,
    done: Vec<Completion>,
    ops: Vec<(Token, Op)>,
}

impl Process {
    /// Starts one on the disk of `world`'s only machine.
    fn start(world: &SimWorld) -> (Self, Seen) {
        let mut ring = world.ring_at([10, 0, 0, 1].into());
        let mut options = JournalOptions::new(PathBuf::from("journal"), ring.random_seed());
        options.segment_bytes = SEGMENT;
        let mut seen = Seen::default();
        let recovered = recover(&ring.disk(), &options, &mut seen);
        let (journal, recovered) = recovered.expect("a journal");
        assert_eq!(recovered.records, seen.records.len() as u64);
        assert_eq!(recovered.lost, seen.lost);
        (Self { ring, journal, done: Vec::new(), ops: Vec::new() }, seen)
    }

    fn turn(&mut self) {
        self.journal.take_ops(self.ring.now(), &mut self.ops);
        for (token, op) in self.ops.drain(..) {
            self.ring.push(token, op);
        }
        self.ring.turn(Duration::ZERO, &mut self.done).expect("a turn");
        for Completion { token, outcome } in self.done.drain(..) {
            let Outcome::File(outcome) = outcome else { panic!("{outcome:?}") };
            self.journal.complete(token, outcome);
        }
    }

    fn append(&mut self, body: &[u8]) -> Position {
        self.journal.append(KIND, |into| into.extend_from_slice(body)).at
    }

    /// Runs until all records are durable.
    fn settle(&mut self) {
        for _ in 0..10_000 {
            if self.journal.durable() == self.journal.appended() {
                return;
            }
            self.turn();
            self.ring.world().advance(Duration::from_millis(1));
        }
        panic!("records never become durable: {:?}", self.journal);
    }
}

fn index(location: u64) -> usize {
    usize::try_from(location).expect("an index")
}

/// A body that encodes its record number.
fn body(number: u64, length: usize) -> Vec<u8> {
    let mut body = number.to_le_bytes().to_vec();
    body.resize(length.max(8), number.to_le_bytes()[0]);
    body
}

/// The files of the journal, in the order of their names.
fn files(process: &Process) -> Vec<PathBuf> {
    let directory = Path::new("journal");
    let names = Disk::list(&process.ring.disk(), directory).expect("names");
    names.into_iter().map(|name| directory.join(name)).collect()
}

#[test]
fn records_survive_a_restart_and_appends_continue() {
    let world = SimWorld::new(1);
    let mut expected = Vec::new();
    for start in 0..5 {
        let (mut process, seen) = Process::start(&world);
        assert!(seen.records == expected, "start {start}");
        for number in 0..40 {
            let body = body(start * 100 + number, 500);
            let at = process.append(&body);
            expected.push((at.0, body));
            if number % 7 == 0 {
                process.turn();
            }
        }
        process.settle();
        process.ring.power_off();
    }
    assert_eq!(expected.last().expect("records").0, 200);
}

#[test]
fn records_of_one_turn_share_one_write() {
    let (mut process, _) = Process::start(&SimWorld::new(1));
    for number in 0..100 {
        process.append(&body(number, 100));
    }
    process.journal.take_ops(Time::ZERO, &mut process.ops);
    let is_write = |(_, op): &&(Token, Op)| matches!(op, Op::File(FileOp::Write { .. }));
    assert_eq!(process.ops.iter().filter(is_write).count(), 1);
}

#[test]
fn a_new_segment_is_filled_with_zeros_unless_it_is_needed_soon() {
    let preallocations = |pause: Duration| {
        let world = SimWorld::new(1);
        let (mut process, _) = Process::start(&world);
        let mut preallocations = Vec::new();
        for number in 0..8 {
            // One record fills most of a segment.
            process.append(&body(number, index(SEGMENT) / 2 - 100));
            process.journal.take_ops(process.ring.now(), &mut process.ops);
            preallocations.extend(process.ops.iter().filter_map(|(_, op)| match op {
                Op::File(FileOp::Create { preallocation, .. }) => Some(*preallocation),
                _ => None,
            }));
            process.settle();
            world.advance(pause);
        }
        preallocations
    };
    let slow = preallocations(Duration::from_secs(2));
    assert!(
        slow.len() > 2 && slow.iter().all(|preallocation| *preallocation == Preallocation::Written),
        "{slow:?}"
    );
    let fast = preallocations(Duration::from_millis(100));
    assert_eq!(fast.last(), Some(&Preallocation::Reserved), "{fast:?}");
}

#[test]
fn freed_segments_are_recycled_and_not_replayed() {
    let world = SimWorld::new(2);
    let (mut process, _) = Process::start(&world);
    for number in 1..=2000 {
        process.append(&body(number, 1000));
        process.settle();
        if number > 20 {
            process.journal.mark_obsolete(Position(number - 20));
        }
    }
    assert!(files(&process).len() <= 8, "{:?}", files(&process));
    process.ring.power_off();
    let (_, seen) = Process::start(&world);
    let numbers: Vec<_> = seen.records.iter().map(|(at, _)| *at).collect();
    assert!(numbers.len() < 200 && numbers.ends_with(&(1981..=2000).collect::<Vec<_>>()));
    assert_eq!(seen.lost, []);
}

#[test]
fn corruption_is_reported_and_later_records_are_recovered() {
    let world = SimWorld::new(3);
    let (mut process, _) = Process::start(&world);
    for number in 1..=10 {
        process.append(&body(number, 100));
        process.settle();
    }
    let file = files(&process).remove(0);
    // Each record has a page of its own: this is the fourth.
    process.ring.disk().damage(&file, 3 * 4096 + 100);
    process.ring.kill();
    let (mut process, seen) = Process::start(&world);
    assert_eq!(seen.lost, [Lost { after: Position(3), up_to: Position(4) }]);
    let numbers: Vec<_> = seen.records.iter().map(|(at, _)| *at).collect();
    assert_eq!(numbers, [1, 2, 3, 5, 6, 7, 8, 9, 10]);
    assert_eq!(process.append(b"next"), Position(11));
}

#[test]
fn a_full_disk_rejects_messages_keeps_a_reserve_and_recovers() {
    let world = SimWorld::new(4);
    let (mut process, _) = Process::start(&world);
    process.ring.disk().set_free_space(Some(5 * SEGMENT));
    let mut number = 0;
    while process.journal.accepts(1000) == Ok(()) {
        number += 1;
        process.append(&body(number, 1000));
        process.settle();
    }
    assert_eq!(process.journal.accepts(1000), Err(AppendError::Full));
    // The reserve for tombstones still accepts records.
    for _ in 0..5 {
        process.append(b"delete");
        process.settle();
    }
    (1..=process.journal.durable().0).for_each(|at| process.journal.mark_obsolete(Position(at)));
    for _ in 0..10 {
        process.turn();
    }
    assert_eq!(process.journal.accepts(1000), Ok(()));
}

#[test]
fn releasing_records_frees_a_disk_that_was_full_at_restart() {
    let world = SimWorld::new(4);
    let (mut process, _) = Process::start(&world);
    process.ring.disk().set_free_space(Some(5 * SEGMENT));
    while process.journal.accepts(1000) == Ok(()) {
        process.append(&body(1, 1000));
        process.settle();
    }
    process.ring.kill();
    let (mut process, seen) = Process::start(&world);
    assert!(!seen.records.is_empty());
    process.turn();
    (1..=process.journal.durable().0).for_each(|at| process.journal.mark_obsolete(Position(at)));
    for _ in 0..10 {
        process.turn();
    }
    assert_eq!(process.journal.accepts(1000), Ok(()));
}

#[test]
fn failed_writes_are_retried_in_a_new_segment_until_the_journal_fails() {
    let world = SimWorld::new(5);
    let (mut process, _) = Process::start(&world);
    process.append(b"first");
    process.settle();
    process.turn();
    let disk = DiskFaults { error: 10_000, ..DiskFaults::NONE };
    process.append(b"second");
    world.set_faults(Faults { disk, ..Faults::NONE });
    process.turn();
    world.set_faults(Faults::NONE);
    process.append(b"third");
    process.settle();
    process.ring.power_off();
    let (mut process, seen) = Process::start(&world);
    let bodies: Vec<_> = seen.records.iter().map(|(_, body)| body.as_slice()).collect();
    assert_eq!(bodies, [&b"first"[..], b"second", b"third"]);
    let disk = DiskFaults { error: 10_000, ..DiskFaults::NONE };
    world.set_faults(Faults { disk, ..Faults::NONE });
    process.append(b"lost");
    for _ in 0..100 {
        process.turn();
        world.advance(Duration::from_secs(1));
    }
    assert_eq!(process.journal.accepts(1), Err(AppendError::Failed(Errno::IO)));
    assert_eq!(process.journal.durable(), Position(3));
}

/// Regression seeds: a file closed during a read, and a block overwritten after a failed write and
/// a restart.
const REGRESSION_SEEDS: [u64; 2] = [2654, 2231];

/// The number of seeds; override with `JOURNAL_SEEDS`.
fn seeds() -> u64 {
    std::env::var("JOURNAL_SEEDS").map_or(60, |seeds| seeds.parse().expect("a number of seeds"))
}

#[test]
fn no_acknowledged_record_is_lost_or_duplicated_by_a_crash() {
    for seed in REGRESSION_SEEDS.into_iter().chain(0..seeds()) {
        let context = Context(seed);
        run_with_crashes(seed);
        drop(context);
    }
}

/// Prints the seed when a test fails.
struct Context(u64);

impl Drop for Context {
    #[expect(clippy::print_stderr, reason = "a failing test prints its seed")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("it failed with seed {}", self.0);
        }
    }
}

/// The model of a record.
#[derive(Debug)]
struct Known {
    body: Vec<u8>,
    location: RecordLocation,
    is_live: bool,
}

/// Repeatedly kills the process or cuts its power at random points.
fn run_with_crashes(seed: u64) {
    let mut rng = Rng::new(seed).fork("journal");
    let latency_max = Duration::from_micros(rng.below_u64(3000));
    let error = if rng.happens(3_000) { 100 } else { 0 };
    let releases = rng.happens(7_000);
    let disk = DiskFaults { latency_max, error, ..DiskFaults::NONE };
    let faults = Faults { disk, ..Faults::NONE };
    let world = SimWorld::with(SimOptions { seed, faults, ..SimOptions::default() });
    // All records, indexed by position.
    let mut written = Vec::<Known>::new();
    let mut durable = 0;
    for _ in 0..12 {
        let (mut process, seen) = Process::start(&world);
        assert_eq!(seen.lost, []);
        let end = process.journal.appended().0;
        assert!(end >= durable, "{durable} were acknowledged, {end} are there");
        assert!(seen.records.is_sorted_by_key(|(at, _)| *at), "they are in order");
        written.truncate(index(end));
        let locations: BTreeMap<_, _> =
            seen.locations.iter().map(|location| (location.at.0, *location)).collect();
        let found: BTreeMap<_, _> = seen.records.into_iter().collect();
        for (at, known) in (1..).zip(&mut written) {
            // An obsolete record may or may not be replayed.
            assert!(!known.is_live || found.get(&at) == Some(&known.body), "record {at}");
            known.location = locations.get(&at).copied().unwrap_or_default();
        }
        for at in found.keys().filter(|at| !written[index(**at - 1)].is_live) {
            process.journal.mark_obsolete(Position(*at));
        }
        for _ in 0..rng.below(120) {
            random_turn(&mut process, &mut rng, &mut written, releases);
            world.advance(Duration::from_micros(rng.below_u64(2000)));
        }
        durable = process.journal.durable().0;
        if rng.happens(5_000) { process.ring.kill() } else { process.ring.power_off() }
    }
}

/// One turn of random appends, releases, compaction and reads.
fn random_turn(process: &mut Process, rng: &mut Rng, written: &mut Vec<Known>, releases: bool) {
    for _ in 0..rng.below(4) {
        let longest = if rng.happens(500) { 20_000 } else { 300 };
        append(process, written, body(rng.any(), rng.below(longest)));
    }
    for _ in 0..rng.below(4) * usize::from(releases) {
        // Mostly the oldest ones, but some stay for long.
        let oldest = written.iter().position(|known| known.is_live).unwrap_or(0);
        let far = if rng.happens(9_000) { 3 } else { 300 };
        if let Some(known) = written.get_mut(oldest + rng.below(far)).filter(|it| it.is_live) {
            known.is_live = false;
            process.journal.mark_obsolete(known.location.at);
        }
    }
    if let Some(span) = process.journal.start_compaction() {
        for at in index(span.after.0)..index(span.last.0) {
            if std::mem::take(&mut written[at].is_live) {
                process.journal.mark_obsolete(Position(at as u64 + 1));
                let body = written[at].body.clone();
                append(process, written, body);
            }
        }
        process.journal.finish_compaction(span);
    }
    let known: Vec<_> = (0..written.len()).filter(|at| written[*at].location.at.0 > 0).collect();
    if !known.is_empty() {
        let at = known[rng.below(known.len())];
        let known = &written[at];
        match process.journal.read(known.location) {
            Fetched::Ready(body) => assert!(body == known.body, "record {}", at + 1),
            Fetched::Pending => {}
            Fetched::Corrupt => assert!(!known.is_live, "record {} is damaged", at + 1),
        }
    }
    process.turn();
}

fn append(process: &mut Process, written: &mut Vec<Known>, body: Vec<u8>) {
    let location = process.journal.append(KIND, |into| into.extend_from_slice(&body));
    written.push(Known { body, location, is_live: true });
    assert_eq!(location.at.0, written.len() as u64);
}

#[test]
fn reads_fall_back_to_disk_and_report_corruption() {
    let world = SimWorld::new(6);
    let (mut process, _) = Process::start(&world);
    for number in 1..=300 {
        process.append(&body(number, 3000));
        process.settle();
    }
    process.ring.power_off();
    let (mut process, seen) = Process::start(&world);
    process.ring.disk().damage(&files(&process)[0], 4096 + 100);
    for (at, location) in (1..).zip(&seen.locations) {
        assert_eq!(process.journal.read(*location), Fetched::Pending, "record {at}");
        let mut loaded = Vec::new();
        while loaded.is_empty() {
            process.turn();
            world.advance(Duration::from_millis(1));
            loaded = process.journal.take_loaded();
        }
        assert!(loaded.iter().any(|span| span.after < location.at && location.at <= span.last));
        match process.journal.read(*location) {
            Fetched::Ready(read) => assert!(read == body(at, 3000)),
            other => assert_eq!((at, other), (2, Fetched::Corrupt)),
        }
        process.journal.cache = Cache::default();
    }
}

#[test]
fn compaction_frees_sparse_segments() {
    let world = SimWorld::new(7);
    let (mut process, _) = Process::start(&world);
    let mut written = Vec::new();
    for number in 1..=2000 {
        append(&mut process, &mut written, body(number, 1000));
        process.settle();
        if number % 16 != 0 {
            written.last_mut().expect("a record").is_live = false;
            process.journal.mark_obsolete(Position(written.len() as u64));
        }
        random_turn(&mut process, &mut Rng::new(number), &mut written, false);
    }
    // 125 records of 1,000 bytes are needed, and all that `random_turn` has added.
    let useful: usize = written.iter().filter(|it| it.is_live).map(|it| it.body.len()).sum();
    let max = 2 * useful / index(SEGMENT) + 12;
    assert!(files(&process).len() <= max, "{useful} bytes in {:?}", files(&process));
}
