//! Bounds on disk space, recovery work and idle activity.

use std::time::Duration;

use super::{A, B, Server, append, apply, entries, propose};
use crate::{Health, Message, Options, PartitionId};

#[test]
fn a_partition_without_quorum_does_not_pin_the_wal() {
    let mut server = Server::new();
    let stuck = server.create(A);
    let busy = server.create(B);
    server.publish(&stuck, b"committed");
    append(&stuck, b"uncommitted");
    propose(&stuck);
    let expected = entries(&stuck, 1);
    for _ in 0..1000 {
        server.publish(&busy, &[1; 100]);
        server.wait(Duration::from_millis(10));
        assert!(server.stores[0].stats().wal_replay_bytes <= 3 * server.options.checkpoint_bytes);
    }
    server.lose_power();
    server.open(1).unwrap();
    assert_eq!((server.partition(A).applied(), entries(&server.partition(A), 1)), (0, expected));
    assert!(server.partition(B).applied() > 900);
}

#[test]
fn a_first_checkpoint_is_durable_before_spare_files_are_allocated() {
    let mut server = Server::new();
    let wal_bytes = server.stores[0].stats().wal_file_bytes;
    server.store(A).create(A).set_hard_state("identity".into());
    server.stores[0].checkpoint_blocking(server.now);
    let stats = server.stores[0].stats();
    assert_eq!((stats.checkpoints, stats.wal_file_bytes), (1, wal_bytes));
    assert!(server.stores[0].is_durable());
    server.run();
    assert!(server.stores[0].stats().wal_file_bytes > wal_bytes);
}

#[test]
fn the_manifest_follows_the_size_of_the_tables() {
    let mut server = Server::new();
    let partitions = [A, B].map(|id| server.create(id));
    let manifest_bytes = |server: &mut Server| {
        server.stores[0].checkpoint_blocking(server.now);
        server.bytes("manifest-a").max(server.bytes("manifest-b"))
    };
    for (partition, count) in partitions.iter().zip([80, 20]) {
        (0..count).for_each(|key| partition.put(&[key], &[key; 1000]));
        assert!(server.commit(partition));
    }
    let full = manifest_bytes(&mut server);
    (0..80).for_each(|key| partitions[0].extend(&[key], b"x"));
    assert!(server.commit(&partitions[0]));
    assert!((full + 80..full + 1000).contains(&manifest_bytes(&mut server)), "only the changes");
    (1..80).for_each(|key| partitions[0].delete(&[key]));
    assert!(server.commit(&partitions[0]));
    assert!(manifest_bytes(&mut server) < full / 4);
    server.store(B).remove(B);
    assert!(manifest_bytes(&mut server) < full / 10);
    drop(partitions);
    server.restart();
    assert_eq!(server.partition(A).value(&[0]).map(|value| value.len()), Some(1001));
}

#[test]
fn recent_entries_outlive_a_checkpoint_for_lagging_followers() {
    let mut server = Server::new();
    let partition = server.create(A);
    for _ in 0..200 {
        server.publish(&partition, &[1; 3000]);
        server.now = server.now + Duration::from_millis(1);
    }
    server.stores[0].request_checkpoint();
    server.run();
    assert!((10..195).contains(&partition.first_index()), "{}", partition.first_index());
    entries(&partition, partition.first_index());
}

#[test]
fn lone_publishes_keep_reusing_a_few_wal_files() {
    let mut server = Server::with(Options::new("/store".into(), 1), 1);
    let partition = server.create(A);
    // Each takes a page, so together they write 20 MiB.
    for _ in 0..5000 {
        server.publish(&partition, &[1; 100]);
        assert!(server.stores[0].stats().wal_file_bytes <= 12 << 20);
    }
    assert!((3..=6).contains(&server.stores[0].stats().checkpoints));
}

#[test]
#[ignore = "slow"]
fn a_trickle_costs_a_few_pages_for_each_publish() {
    // A publish takes a page, and after a pause of 100 ms a second page confirms it.
    for (pause_ms, warm_up, bytes_max) in [(20, 1500, 5000), (200, 150, 11_000), (2000, 30, 12_000)]
    {
        let mut server = Server::with(Options::new("/store".into(), 1), 1);
        let partition = server.create(A);
        let mut written_bytes = || {
            for _ in 0..warm_up {
                server.publish(&partition, &[1; 128]);
                server.wait(Duration::from_millis(pause_ms));
            }
            server.disk.counts().written_bytes
        };
        let before = written_bytes();
        let bytes = (written_bytes() - before) / warm_up;
        assert!(bytes <= bytes_max, "{bytes} bytes with pauses of {pause_ms} ms");
        server.wait(2 * server.options.checkpoint_interval);
        assert!(server.bytes(".wal") <= 1 << 20, "{:?}", server.files(".wal"));
    }
}

#[test]
fn the_space_of_a_purged_partition_returns_in_the_next_pause() {
    let options = Options { checkpoint_interval: Duration::from_secs(60), ..Server::new().options };
    let mut server = Server::with(options, 1);
    let partition = server.create(A);
    (0..50).for_each(|_| server.publish(&partition, &[1; 2000]));
    server.wait(Duration::from_secs(1));
    assert!(server.bytes(".seg") > 90_000);
    partition.clear();
    assert!(server.commit(&partition));
    server.wait(server.options.idle_timeout);
    assert_eq!(server.bytes(".seg"), 0);
}

#[test]
#[ignore = "slow"]
fn an_idle_store_shrinks_its_wal_and_then_does_nothing() {
    let mut server = Server::with(Options::new("/store".into(), 1), 4);
    assert!(server.bytes("") < 2 << 20);
    let partition = server.create(A);
    for seq in 1..=300 {
        append(&partition, &[1; 100_000]);
        partition.remove(seq);
        assert!(server.commit(&partition));
    }
    assert!(server.bytes(".wal") > 16 << 20);
    server.wait(2 * server.options.idle_timeout);
    assert!(server.bytes(".wal") < 2 << 20, "{:?}", server.files(".wal"));
    server.wait(Duration::from_secs(200));
    let before = server.disk.counts();
    server.wait(Duration::from_secs(1000));
    assert_eq!(server.disk.counts(), before);
}

#[test]
#[ignore = "slow"]
fn a_clean_start_replays_nothing() {
    let mut server = Server::with(Options::new("/store".into(), 1), 1);
    let partition = server.create(A);
    for _ in 0..200 {
        server.publish(&partition, &[1; 100_000]);
    }
    server.shut_down();
    server.lose_power();
    let before = server.disk.counts().read_bytes;
    server.open(1).unwrap();
    assert_eq!(server.partition(A).totals().messages, 200);
    assert!(server.disk.counts().read_bytes - before < 1 << 20);
}

#[test]
#[ignore = "slow"]
fn a_64_mb_volume_fills_and_recovers_without_a_restart() {
    let mut server = Server::with(Options::new("/store".into(), 1), 4);
    server.disk.set_free_space(Some(64_000_000 - server.bytes("")));
    server.restart();
    let partitions: Vec<_> = (0..4).map(|id| server.create(PartitionId(id))).collect();
    for _ in 0..2 {
        for partition in partitions.iter().cycle() {
            match server.store(partition.id()).health() {
                Health::Ok => server.publish(partition, &[1; 50_000]),
                Health::Congested => {}
                Health::Full => break,
                Health::Failed(error) => panic!("{error}"),
            }
            server.wait(Duration::from_millis(1));
        }
        let stored: u64 = partitions.iter().map(|partition| partition.totals().bytes).sum();
        assert!(stored > 40_000_000, "{stored}");
        for partition in &partitions {
            partition.clear();
            assert!(server.commit(partition));
        }
        server.wait(Duration::from_secs(1));
        assert!(server.stores.iter().all(|store| store.health() == Health::Ok));
    }
}

#[test]
fn a_burst_is_paused_before_it_exceeds_the_free_space() {
    let mut server = Server::new();
    server.disk.set_free_space(Some(150_000));
    server.restart();
    let partition = server.create(A);
    while server.stores[0].health() == Health::Ok {
        append(&partition, &[1; 500]);
        propose(&partition);
    }
    assert!(2 * partition.totals().bytes < 150_000 - server.options.reserve_bytes);
    server.run();
    assert_eq!(partition.durable_mark(), partition.log_mark());
}

#[test]
#[ignore = "slow"]
fn removals_commit_after_another_program_fills_the_disk() {
    for restarts in [false, true] {
        let mut server = Server::new();
        let mut partition = server.create(A);
        for _ in 0..300 {
            server.publish(&partition, &[1; 2000]);
        }
        server.wait(Duration::from_secs(2));
        server.disk.set_free_space(Some(0));
        if restarts {
            server.restart();
            partition = server.partition(A);
        }
        let mut was_full = false;
        for seq in 1..=300 {
            partition.remove(seq);
            let index = propose(&partition);
            server.wait(Duration::from_millis(if seq % 10 == 0 { 300 } else { 1 }));
            if partition.durable_mark() < partition.log_mark() {
                server.wait(Duration::from_secs(1));
            }
            assert_eq!(partition.durable_mark(), partition.log_mark(), "{seq}");
            partition.commit(index);
            was_full |= server.stores[0].health() == Health::Full;
        }
        server.wait(Duration::from_secs(2));
        assert_eq!((was_full, server.stores[0].health()), (true, Health::Ok));
    }
}

/// A server with 400 keys of 1,000 bytes in the table of `A`, on a disk with `free` bytes left.
fn server_with_large_table(free: u64) -> Server {
    let mut server = Server::new();
    let partition = server.create(A);
    for key in 0..400_u32 {
        partition.put(&key.to_be_bytes(), &[1; 1000]);
        assert!(key % 20 < 19 || server.commit(&partition));
    }
    server.wait(Duration::from_secs(5));
    server.disk.set_free_space(Some(free));
    server.restart();
    server.wait(Duration::from_secs(1));
    server
}

#[test]
fn the_margin_follows_the_state() {
    for (free, is_full, is_tight) in
        [(1_000_000, false, false), (800_000, true, false), (500_000, true, true)]
    {
        let server = server_with_large_table(free);
        let store = &server.stores[0];
        assert_eq!(
            (store.health() == Health::Full, store.is_tight()),
            (is_full, is_tight),
            "{free}"
        );
    }
}

#[test]
fn a_checkpoint_on_a_full_disk_is_urgent_only_if_it_frees_space() {
    let mut server = server_with_large_table(800_000);
    let partition = server.partition(A);
    (0..5).for_each(|_| server.publish(&partition, &[1; 1000]));
    server.wait(Duration::from_secs(5));
    let before = server.stores[0].stats().checkpoints;
    partition.put(b"key", b"value");
    assert!(server.commit(&partition));
    server.wait(server.options.idle_timeout / 2);
    assert_eq!(server.stores[0].stats().checkpoints, before);
    partition.clear();
    assert!(server.commit(&partition));
    server.wait(server.options.idle_timeout / 2);
    assert_eq!((server.bytes(".seg"), server.stores[0].health()), (0, Health::Full));
}

#[test]
fn a_restart_makes_room_for_removals_after_the_state_has_filled_the_disk() {
    let mut server = server_with_large_table(0);
    let partition = server.partition(A);
    // This caller ignores `is_tight`, and grows the table until the WAL is stuck.
    for key in 400_u32.. {
        partition.put(&key.to_be_bytes(), &[1; 1000]);
        let index = propose(&partition);
        server.wait(Duration::from_millis(500));
        if partition.durable_mark() < partition.log_mark() {
            break;
        }
        partition.commit(index);
        assert!(key < 1000, "the disk never fills");
    }
    drop(partition);
    server.restart();
    assert!(server.partition(A).value(&400_u32.to_be_bytes()).is_some());
    server.store(A).remove(A);
    server.wait(Duration::from_secs(2));
    assert_eq!(server.stores[0].health(), Health::Ok);
    let copies = server.files("manifest");
    assert!(copies.iter().all(|(_, size)| (1..10_000).contains(size)), "{copies:?}");
}

#[test]
fn a_full_disk_keeps_changing_bitmaps_out_of_the_segments() {
    let options = Options { segment_bytes: 512 << 10, ..Options::tiny("/store".into(), 1) };
    let mut server = Server::with(options, 1);
    let partition = server.create(A);
    (0..1000).for_each(|_| append(&partition, &[1; 100]));
    assert!(server.commit(&partition));
    server.wait(Duration::from_secs(5));
    server.disk.set_free_space(Some(server.options.reserve_bytes));
    server.restart();
    server.wait(Duration::from_secs(5));
    let (partition, before) = (server.partition(A), server.bytes(".seg"));
    for first in [3, 6] {
        (first..1000).step_by(6).for_each(|seq| drop(partition.remove(seq)));
        assert!(server.commit(&partition));
        server.wait(Duration::from_secs(3));
    }
    assert_eq!(server.bytes(".seg"), before);
    server.restart();
    assert_eq!(crate::blocking(|| server.partition(A).count_from(2)), 666);
}

#[test]
fn a_burst_of_small_writes_prepares_little_more_than_it_uses() {
    let mut server = Server::with(Options::new("/store".into(), 1), 1);
    let partition = server.create(A);
    for _ in 0..1000 {
        partition.put(b"key", &[1; 8000]);
        assert!(server.commit(&partition));
    }
    assert!(server.bytes(".wal") < 2 * 1000 * 8000, "{:?}", server.files(".wal"));
}

#[test]
#[ignore = "slow"]
fn a_full_disk_reclaims_the_space_of_scattered_removals() {
    let options = Options { segment_bytes: 512 << 10, ..Options::tiny("/store".into(), 1) };
    let mut server = Server::with(options, 1);
    let partition = server.create(A);
    (0..2000).for_each(|_| server.publish(&partition, &[1; 1000]));
    server.wait(Duration::from_secs(5));
    server.disk.set_free_space(Some(0));
    for seq in (1..=2000).filter(|seq| seq % 10 != 0) {
        partition.remove(seq);
    }
    let index = propose(&partition);
    server.wait(Duration::from_secs(1));
    assert_eq!(partition.durable_mark(), partition.log_mark());
    partition.commit(index);
    server.wait(Duration::from_secs(30));
    assert!(server.bytes(".seg") < 500_000, "{:?}", server.files(".seg"));
    assert_eq!(server.stores[0].health(), Health::Ok);
}

#[test]
fn an_idle_store_is_never_congested() {
    let margin = Server::new().options.reserve_bytes;
    for free in (margin..3 * margin).step_by(4096) {
        let mut server = Server::new();
        server.wait(Duration::from_secs(5));
        server.disk.set_free_space(Some(free));
        server.restart();
        server.wait(Duration::from_secs(5));
        assert_ne!(server.stores[0].health(), Health::Congested, "{free}");
    }
}

#[test]
fn a_lookup_that_cannot_start_is_retried_after_a_pause() {
    let mut server = Server::new();
    let partition = server.create(A);
    server.publish(&partition, b"body");
    server.shut_down();
    server.restart();
    server.wait(Duration::from_secs(5));
    let partition = server.partition(A);
    let mut ops = Vec::new();
    server.disk.set_cached_rate(0);
    assert!(partition.subject(b"s").is_err());
    let store = &mut server.stores[0];
    let now = server.now;
    store.take_ops(now, &mut ops);
    let (token, ringmesh_ring::Op::File(job)) = ops.remove(0) else { panic!("a job") };
    store.complete(token, job.refused(ringmesh_ring::Errno(11)));
    assert!(partition.subject(b"s").is_err());
    store.end_turn(now);
    store.take_ops(now, &mut ops);
    assert!(ops.is_empty());
    server.wait(Duration::from_secs(1));
    assert_eq!(partition.subject(b"s").unwrap().map(|state| state.count), Some(1));
}

#[test]
fn an_idle_shard_counts_what_the_others_have_written() {
    let mut server = Server::with(Options::new("/store".into(), 1), 2);
    server.disk.set_free_space(Some(16 << 20));
    server.restart();
    server.run();
    let partition = server.create(A);
    let before = server.store(B).available_bytes();
    for _ in 0..40 {
        append(&partition, &[0; 100_000]);
        propose(&partition);
        let now = server.now;
        server.store(A).run_blocking(now);
    }
    assert!(server.store(B).available_bytes() + 4_000_000 <= before, "{before}");

    // The estimate runs out, but only a probe can tell whether the disk is full.
    append(&partition, &vec![0; 4_000_000]);
    propose(&partition);
    let now = server.now;
    server.store(A).end_turn(now);
    assert_eq!(server.store(B).health(), Health::Congested);
    assert!(server.store(B).message_bytes_max() > 1_000_000);
}

#[test]
fn every_shard_counts_an_entry_that_is_applied_after_a_probe() {
    const BYTES: u64 = 500_000;
    let mut leader = Server::with(Options::new("/store".into(), 1), 1);
    let source = leader.create(A);
    append(&source, &vec![0; BYTES.try_into().unwrap()]);
    propose(&source);
    let entries = entries(&source, 1);

    let mut follower = Server::with(Options::new("/store".into(), 1), 2);
    follower.disk.set_free_space(Some(8 << 20));
    follower.restart();
    follower.run();
    let partition = follower.create(A);
    partition.append_entries(&entries);
    follower.store(A).set_unapplied_bytes(BYTES);
    follower.run();
    // Both shards measure the disk while the entry is in the WAL, but not yet in a segment.
    follower.stores.iter_mut().for_each(|store| store.await_room(1));
    follower.wait(Duration::from_secs(2));
    let rooms = |server: &mut Server| [A, B].map(|id| server.store(id).room_for_entries());
    let before = rooms(&mut follower);
    assert!(before.iter().all(|room| *room > BYTES), "{before:?}");

    apply(&partition, &entries[0]);
    follower.store(A).set_unapplied_bytes(0);
    follower.run();
    assert_eq!(rooms(&mut follower), before);
}

#[test]
fn a_full_disk_gets_the_wal_files_of_an_applied_entry_back_in_the_next_pause() {
    const BYTES: usize = 1_500_000;
    let mut leader = Server::with(Options::new("/store".into(), 1), 1);
    let source = leader.create(A);
    append(&source, &vec![0; BYTES]);
    propose(&source);
    for _ in 0..5 {
        append(&source, b"small");
        propose(&source);
    }
    let entries = entries(&source, 1);
    assert_eq!(entries.len(), 6);

    let mut follower = Server::with(Options::new("/store".into(), 1), 1);
    follower.disk.set_free_space(Some(2 * BYTES as u64 + (1 << 20)));
    follower.restart();
    let partition = follower.create(A);
    let other = follower.create(B);
    follower.store(A).await_room(u64::MAX);
    partition.append_entries(&entries);
    follower.wait(Duration::from_secs(1));
    // No checkpoint can release the files until the entry commits, whatever else changes.
    let checkpoints = follower.store(A).stats().checkpoints;
    for _ in 0..10 {
        follower.publish(&other, b"small");
        follower.wait(Duration::from_millis(200));
    }
    assert_eq!(follower.store(A).stats().checkpoints, checkpoints);

    let before = follower.bytes(".wal");
    apply(&partition, &entries[0]);
    follower.wait(Duration::from_secs(1));
    assert_eq!(follower.store(A).health(), Health::Full);
    assert!(follower.bytes(".wal") + BYTES as u64 / 2 < before, "{before} bytes before");
    // A second checkpoint has saved the subject index, for which only the first has made room.
    assert_eq!(follower.store(A).stats().checkpoints, checkpoints + 2);
    // The small entries that remain are not worth a checkpoint each.
    for entry in &entries[1..] {
        apply(&partition, entry);
        follower.wait(Duration::from_millis(200));
    }
    assert_eq!(follower.store(A).stats().checkpoints, checkpoints + 2);
}

#[test]
fn a_rebuild_that_waits_for_room_keeps_waking_the_readers_of_its_partition() {
    let mut server = Server::new();
    let partition = server.create(A);
    let mut random = fastrand::Rng::with_seed(1);
    for seq in 1..=6000 {
        let subject = format!("{:032x}", random.u128(..));
        let (subject, header_len, expires, flags) = (subject.as_bytes(), 0, 0, 0);
        partition.append(Message {
            seq,
            time: seq,
            subject,
            header_len,
            expires,
            flags,
            body: b"",
        });
        assert!(seq % 100 != 0 || server.commit(&partition));
    }
    server.shut_down();
    server.files(".idx").iter().for_each(|(path, _)| server.disk.damage(path, 3));
    server.restart();
    server.disk.set_free_space(Some(30_000));
    server.wait(Duration::from_secs(10));
    assert!(server.partition(A).is_rebuilding_index());
    // A reader can give up its wait only when it is woken.
    let mut wakes = 0;
    for _ in 0..30 {
        server.now = server.now + Duration::from_millis(100);
        server.stores[0].end_turn(server.now);
        wakes += server.stores[0].take_ready().len();
    }
    assert!((3..=15).contains(&wakes), "{wakes}");
    server.disk.set_free_space(None);
    server.wait(Duration::from_secs(10));
    assert_eq!(server.partition(A).subject_count(), Ok(6000));
}
