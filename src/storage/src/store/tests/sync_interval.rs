//! Unreplicated entries whose fsync or write may wait. `crashes` has them too, with more faults.

use ringmesh_ring::file::{Disk, PAGE};
use ringmesh_ring::{FileOp, Op};

use super::*;
use crate::{Health, Settings};

const INTERVAL: Duration = Duration::from_millis(500);
const MILLISECOND: Duration = Duration::from_millis(1);

fn start(seed: u64, sync_interval: Option<Duration>) -> (Server, Partition) {
    let mut server =
        Server::with(Options { sync_interval, ..Options::new("/store".into(), seed) }, 1);
    let partition = server.store(A).create(A);
    server.wait(Duration::from_secs(2));
    (server, partition)
}

fn log(partition: &Partition, body: &[u8]) -> u64 {
    append(partition, body);
    log_changes(partition)
}

fn log_changes(partition: &Partition) -> u64 {
    let index = partition.last_index() + 1;
    let data = partition.take_changes(index).unwrap();
    partition.append_unreplicated(&[Entry { index, term: 1, kind: 0, hash: 0, data }]);
    index
}

fn publish(server: &mut Server, partition: &Partition, body: &[u8]) {
    let index = log(partition, body);
    server.run();
    assert_eq!(partition.persisted_mark(), partition.log_mark());
    partition.commit(index);
}

fn is_durable(partition: &Partition) -> bool {
    partition.durable_mark() == partition.log_mark()
}

#[test]
fn without_an_interval_an_entry_is_persisted_only_by_its_fsync() {
    let (mut server, partition) = start(1, None);
    publish(&mut server, &partition, b"body");
    server.restart();
    assert_eq!(server.partition(A).totals().messages, 1);
}

#[test]
fn a_steady_writer_is_synced_once_per_interval() {
    let (mut server, partition) = start(1, Some(INTERVAL));
    let mut marks = Vec::new();
    for step in 0..45 {
        publish(&mut server, &partition, b"body");
        marks.push(partition.log_mark());
        server.wait(INTERVAL / 10);
        let is_synced = marks[step] <= partition.durable_mark();
        assert_eq!(is_synced, step % 10 == 9, "step {step}");
    }
    assert!(!server.stores[0].is_stalled());
}

#[test]
fn a_checkpoint_a_shutdown_and_any_other_write_sync_at_once() {
    let causes: [fn(&mut Server); 3] = [
        |server| server.stores[0].request_checkpoint(),
        Server::shut_down,
        |server| drop(server.create(B)),
    ];
    for (number, cause) in causes.into_iter().enumerate() {
        let (mut server, partition) = start(1, Some(Duration::MAX));
        // An entry of this size would otherwise be a direct write.
        publish(&mut server, &partition, &vec![7; 130 << 10]);
        assert!(!is_durable(&partition));
        cause(&mut server);
        server.run();
        assert!(is_durable(&partition), "cause {number}");
        server.restart();
        assert_eq!(server.partition(A).totals().messages, 1);
    }
}

#[test]
fn a_pause_is_neither_a_reason_to_sync_nor_a_stall() {
    let (mut server, partition) = start(1, Some(Duration::from_secs(50)));
    let before = server.disk.counts().syncs;
    publish(&mut server, &partition, b"body");
    for _ in 0..490 {
        server.wait(100 * MILLISECOND);
        assert!(!server.stores[0].is_stalled());
    }
    assert_eq!(server.disk.counts().syncs, before);
    server.wait(Duration::from_secs(1));
    assert!(is_durable(&partition));
}

/// The WAL file that holds `body`, and the offset of `body`.
fn locate(server: &Server, body: &str) -> (PathBuf, usize) {
    server.find(body.as_bytes()).expect(body)
}

#[test]
fn small_publishes_share_pages_until_a_sync_or_a_restart() {
    let (mut server, partition) = start(1, Some(INTERVAL));
    let page_of = |server: &mut Server, body: &str| {
        let partition = server.partition(A);
        publish(server, &partition, body.as_bytes());
        locate(server, body).1 / PAGE
    };
    let first = page_of(&mut server, "first");
    assert_eq!(page_of(&mut server, "second"), first);
    (0..200).for_each(|_| publish(&mut server, &partition, &[1; 128]));
    let last = page_of(&mut server, "last");
    assert!(last - first <= 11, "{} pages", last - first);
    partition.set_hard_state("vote".into());
    server.run();
    let synced = page_of(&mut server, "after the sync");
    assert!(synced > last);
    server.stores.clear();
    server.disk.crash();
    server.open(1).unwrap();
    server.apply_all();
    assert!(page_of(&mut server, "after the restart") > synced);
    server.partition(A).set_hard_state("another vote".into());
    server.run();
    server.restart();
    assert_eq!(server.partition(A).totals().messages, 205);
}

#[test]
fn a_corrupt_shared_page_damages_only_its_partitions() {
    for (marker, intact) in [("body 0", 0), ("body 2", 2), ("body 4", 4)] {
        let (mut server, partition) = start(1, Some(INTERVAL));
        let quiet = server.store(B).create(B);
        publish(&mut server, &quiet, b"quiet");
        server.wait(2 * INTERVAL);
        (0..5).for_each(|at| publish(&mut server, &partition, format!("body {at}").as_bytes()));
        server.wait(2 * INTERVAL);
        server.lose_power();
        let (path, at) = locate(&server, marker);
        server.disk.damage(&path, at);
        server.restart();
        let [a, b] = [A, B].map(|id| server.partition(id));
        assert_eq!((a.is_damaged(), a.last_index()), (true, intact), "{marker}");
        assert_eq!((b.is_damaged(), b.last_index()), (false, 1), "{marker}");
    }
}

#[test]
fn a_corrupt_block_in_the_last_shared_page_is_not_taken_for_a_torn_one() {
    // The second case continues behind a page whose last sectors a power failure has lost.
    for follows_torn_page in [false, true] {
        let (mut server, mut partition) = start(1, Some(INTERVAL));
        publish(&mut server, &partition, b"first");
        if follows_torn_page {
            let (path, at) = locate(&server, "first");
            let fs = crate::io::Fs::new(Arc::new(server.disk.clone()));
            let (file, _) = fs.open(&path, Access::Cached).unwrap();
            file.write((at.next_multiple_of(PAGE) - 1024) as u64, &[0; 1024]).unwrap();
            file.sync().unwrap();
            drop(file);
            server.restart();
            partition = server.partition(A);
        }
        publish(&mut server, &partition, b"second");
        partition.set_hard_state("a vote".into());
        server.run();
        assert!(is_durable(&partition));
        server.lose_power();
        let (path, at) = locate(&server, if follows_torn_page { "second" } else { "a vote" });
        server.disk.damage(&path, at);
        server.restart();
        assert!(server.partition(A).is_damaged(), "{follows_torn_page}");
    }
}

#[test]
fn a_crash_loses_nothing_and_a_power_failure_leaves_a_prefix() {
    let mut has_lost = false;
    for seed in 0..12 {
        let (mut server, partition) = start(seed, Some(INTERVAL));
        // These span several files, and some of them two pages.
        for _ in 0..150 {
            publish(&mut server, &partition, &[7; 3500]);
        }
        let loses_power = seed % 3 > 0;
        if !loses_power {
            server.stores.clear();
            server.disk.crash();
            server.open(1).unwrap();
        }
        server.restart();
        let recovered = server.partition(A);
        let totals = recovered.totals();
        assert!(server.stores[0].damage().is_empty() && !recovered.is_damaged());
        assert_eq!(totals.messages, totals.last_seq);
        assert!(loses_power || totals.messages == 150);
        has_lost |= totals.messages < 150;
    }
    assert!(has_lost);
}

/// Runs a turn in which no fsync of the WAL completes.
fn turn_without_fsyncs(server: &mut Server, held: &mut Vec<(ringmesh_ring::Token, FileOp)>) {
    let store = &mut server.stores[0];
    let mut ops = Vec::new();
    store.end_turn(server.now);
    store.take_ops(server.now, &mut ops);
    for (token, op) in ops {
        match op {
            Op::File(op @ FileOp::Flush { .. }) => held.push((token, op)),
            Op::File(op) => store.complete(token, server.disk.run(op)),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_hung_fsync_delays_only_what_needs_it_and_is_a_stall() {
    let (mut server, partition) = start(1, Some(INTERVAL));
    let replicated = server.create(B);
    server.run();
    let before = replicated.persisted_mark();
    append(&replicated, b"body");
    propose(&replicated);
    let mut held = Vec::new();
    for _ in 0..80 {
        log(&partition, b"body");
        turn_without_fsyncs(&mut server, &mut held);
        assert_eq!(partition.persisted_mark(), partition.log_mark());
        server.now = server.now + 50 * MILLISECOND;
    }
    assert_eq!(replicated.persisted_mark(), before);
    assert!(server.stores[0].is_stalled());

    for (token, op) in held.drain(..) {
        server.stores[0].complete(token, op.refused(ringmesh_ring::Errno::NO_SPACE));
    }
    assert!(matches!(server.stores[0].health(), Health::Failed(_)));
    log(&partition, b"body");
    server.wait(2 * INTERVAL);
    assert_eq!(replicated.persisted_mark(), before, "a failed fsync is not retried");
    assert!(partition.persisted_mark() < partition.log_mark());
}

#[test]
fn the_entries_of_an_asynchronous_partition_share_writes() {
    let (mut server, partition) = start(1, None);
    partition.configure(Settings { is_async: true, ..Settings::default() });
    let before = server.stores[0].stats().wal_writes.count;
    for _ in 0..100 {
        log(&partition, b"body");
        server.wait(MILLISECOND);
    }
    assert!(is_durable(&partition));
    assert_eq!(server.stores[0].stats().wal_writes.count - before, 10);
}

#[test]
fn an_extension_of_a_value_is_written_when_somebody_waits_or_after_the_delay() {
    let causes: [fn(&mut Server, &Partition); 4] = [
        |_, partition| partition.request_commit(),
        |_, partition| _ = log(partition, b"body"),
        |server, _| server.wait(10 * MILLISECOND),
        |server, _| server.shut_down(),
    ];
    for (number, cause) in causes.into_iter().enumerate() {
        let (mut server, partition) = start(1, None);
        log(&partition, b"urgent, and not committed yet");
        server.run();
        partition.extend(b"key", b"value");
        log_changes(&partition);
        server.wait(MILLISECOND);
        assert!(!is_durable(&partition), "cause {number}");
        cause(&mut server, &partition);
        server.run();
        assert!(is_durable(&partition), "cause {number}");
    }
}
