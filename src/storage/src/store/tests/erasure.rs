//! Erasure: its progress, also on a full disk, and its cost for the rest of the shard.

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::time::Duration;

use super::{A, B, Server, append, propose};
use crate::{Health, Message, Options, Partition, blocking};

const STEP: Duration = Duration::from_millis(2);

fn marker(seq: u64) -> Vec<u8> {
    format!("secret {seq};").into_bytes()
}

#[test]
#[ignore = "slow"]
fn an_erasure_completes_while_later_ones_arrive() {
    let mut server = Server::new();
    let partition = server.create(A);
    (1..=600).for_each(|seq| server.publish(&partition, &marker(seq).repeat(4)));
    let mut pending = VecDeque::new();
    let mut ops = Vec::new();
    // The last segment first, and then always the earliest ones.
    for (turn, seq) in std::iter::once(600).chain(1..500).enumerate() {
        partition.erase(seq);
        pending.push_back((seq, partition.erasure_mark()));
        propose(&partition);
        // One turn per erasure, so that the store never catches up.
        server.now = server.now + STEP;
        let store = &mut server.stores[0];
        store.end_turn(server.now);
        store.take_ops(server.now, &mut ops);
        for (token, op) in ops.drain(..) {
            let ringmesh_ring::Op::File(op) = op else { unreachable!() };
            store.complete(token, ringmesh_ring::file::Disk::run(&server.disk, op));
        }
        store.take_ready();
        partition.commit(partition.last_index());
        while let Some((seq, _)) = pending.front().filter(|(_, mark)| partition.is_erased(*mark)) {
            assert_eq!(server.find(&marker(*seq)), None, "{seq}");
            pending.pop_front();
        }
        assert!(partition.has_pending_erasure() && pending.len() < 100, "turn {turn}");
    }
}

#[test]
fn erasures_hardly_pause_if_nothing_else_is_written() {
    let mut server = Server::with(Options::new("/store".into(), 1), 1);
    let (partition, idle) = (server.create(A), server.create(B));
    // The other stream's publisher has long left, while this stream's has stayed.
    server.publish(&idle, b"early");
    for seq in 1..=10 {
        server.publish(&partition, &marker(seq));
        server.wait(Duration::from_secs(2));
    }
    let start = server.now;
    for seq in 1..=10 {
        partition.erase(seq);
        server.commit(&partition);
        while partition.has_pending_erasure() {
            server.wait(Duration::from_millis(1));
            assert!(server.now.since(start) < Duration::from_millis(100), "erasure {seq}");
        }
        assert_eq!(server.find(&marker(seq)), None, "{seq}");
    }
}

#[test]
fn erasures_pause_beside_a_light_writer() {
    let mut server = Server::with(Options::new("/store".into(), 1), 1);
    let (eraser, light) = (server.create(A), server.create(B));
    (1..=10).for_each(|seq| server.publish(&eraser, &marker(seq)));
    server.wait(Duration::from_secs(2));
    let start = server.now;
    for seq in 1..=10 {
        server.publish(&light, b"light");
        eraser.erase(seq);
        server.commit(&eraser);
        while eraser.has_pending_erasure() {
            server.wait(Duration::from_millis(1));
        }
    }
    assert!(server.now.since(start) >= 9 * Duration::from_millis(25));
}

#[test]
#[ignore = "slow"]
fn erasures_renew_a_busy_wal_at_a_bounded_rate() {
    let mut server = Server::with(Options::new("/store".into(), 1), 1);
    let eraser = server.create(A);
    let busy = server.create(B);
    let mut completions = BTreeSet::new();
    let start = server.now;
    let mut marks = Vec::new();
    for seq in 1..=1000 {
        append(&eraser, &marker(seq));
        eraser.erase(seq);
        marks.push(eraser.erasure_mark());
        server.commit(&eraser);
        server.publish(&busy, &[1; 8000]);
        server.wait(STEP);
        completions.insert(marks.partition_point(|mark| eraser.is_erased(*mark)));
    }
    assert_eq!(server.now.since(start), Duration::from_secs(2));
    assert!(completions.len() <= 4, "{completions:?}");
    assert!(server.stores[0].stats().checkpoints < 30, "{:?}", server.stores[0]);
    server.wait(Duration::from_secs(2));
    assert!(!eraser.has_pending_erasure() && server.find(b"secret").is_none());
}

#[test]
fn an_erasure_completes_after_its_partition_is_removed() {
    for crashes in [false, true] {
        let mut server = Server::new();
        let partition = server.create(A);
        server.publish(&partition, &marker(1));
        partition.erase(1);
        propose(&partition);
        server.stores[0].remove(A);
        if crashes {
            // The WAL has the removal, and the manifest does not.
            let store = &mut server.stores[0];
            let mut ops = Vec::new();
            store.take_ops(server.now, &mut ops);
            for (_, op) in ops {
                let ringmesh_ring::Op::File(op) = op else { unreachable!() };
                ringmesh_ring::file::Disk::run(&server.disk, op);
            }
            server.restart();
        }
        server.wait(Duration::from_secs(5));
        assert!(server.stores[0].partition(A).is_none());
        assert_eq!(server.find(&marker(1)), None, "crashes: {crashes}");
    }
}

/// Writes `secret` to the subjects, the bodies and the table of a partition.
fn write_secrets(server: &mut Server, partition: &Partition) {
    for _ in 0..20 {
        let seq = partition.totals().last_seq + 1;
        let subject = &format!("{seq}.secret").into_bytes();
        let body = &marker(seq).repeat(50);
        partition.append(Message {
            seq,
            time: seq,
            subject,
            header_len: 0,
            expires: 0,
            flags: 0,
            body,
        });
        partition.put(b"key", &marker(seq));
        assert!(server.commit(partition));
    }
}

#[test]
#[ignore = "slow"]
fn a_removed_partition_leaves_every_file_despite_power_loss_at_any_point() {
    for mutations in 0.. {
        let mut server = Server::new();
        let [removed, kept] = [A, B].map(|id| server.create(id));
        // Enough subjects that the removal alone does not make a copy of the index worthwhile.
        for seq in 1..=200 {
            let subject = &format!("{seq}.kept").into_bytes();
            kept.append(Message {
                seq,
                time: seq,
                subject,
                header_len: 0,
                expires: 0,
                flags: 0,
                body: b"",
            });
        }
        assert!(server.commit(&kept));
        write_secrets(&mut server, &removed);
        server.wait(Duration::from_secs(3));
        write_secrets(&mut server, &removed);
        server.disk.cut_power_after(mutations);
        server.stores[0].remove(A);
        server.wait(Duration::from_millis(500));
        let has_survived = !server.disk.is_off();
        if !has_survived {
            server.restart();
            // The caller repeats a removal that was not durable.
            server.stores[0].remove(A);
            server.wait(Duration::from_millis(500));
        }
        assert_eq!(server.find(b"secret"), None, "{mutations}");
        assert_eq!(server.partition(B).totals().last_seq, 200);
        if has_survived {
            return;
        }
    }
}

#[test]
fn removals_leave_a_busy_wal_within_the_documented_time_and_share_renewals() {
    let mut server = Server::with(Options::new("/store".into(), 1), 1);
    let busy = server.create(B);
    let mut seconds_with_secrets = 0;
    for second in 0..10 {
        if second < 4 {
            let removed = server.create(A);
            write_secrets(&mut server, &removed);
            server.stores[0].remove(A);
        }
        for _ in 0..20 {
            server.publish(&busy, &[1; 8000]);
            server.wait(Duration::from_millis(50));
        }
        seconds_with_secrets += u32::from(server.find(b"secret").is_some());
    }
    assert!((3..=5).contains(&seconds_with_secrets), "{seconds_with_secrets}");
    assert_eq!(server.find(b"secret"), None);
}

/// A server with a segment of about 400 KB, and with less free space than that.
fn crowded_server() -> (Server, Partition) {
    let options = Options { segment_bytes: 8 << 20, ..Options::tiny("/store".into(), 1) };
    let mut server = Server::with(options, 1);
    let partition = server.create(A);
    for seq in 1..=CROWDED_MESSAGES {
        append(&partition, &marker(seq).repeat(20));
    }
    assert!(server.commit(&partition));
    server.shut_down();
    server.disk.set_free_space(Some(200_000));
    server.restart();
    server.wait(Duration::from_secs(1));
    let partition = server.partition(A);
    (server, partition)
}

const CROWDED_MESSAGES: u64 = 1600;

/// Checks that only erased messages are missing, and returns them.
fn missing(partition: &Partition) -> Vec<u64> {
    let mut body = Vec::new();
    let is_missing = |seq: &u64| {
        let is_found = blocking(|| partition.read_body(*seq, &mut body));
        assert!(!is_found || body == marker(*seq).repeat(20), "{seq}");
        !is_found
    };
    let missing = (1..=CROWDED_MESSAGES).filter(is_missing).collect();
    assert_eq!(partition.lost(), []);
    missing
}

#[test]
fn an_erasure_completes_without_space_for_a_copy_of_its_segment() {
    let (mut server, partition) = crowded_server();
    for seqs in [&[800][..], &[799, 801], &[1, CROWDED_MESSAGES]] {
        seqs.iter().for_each(|seq| _ = partition.erase(*seq));
        assert!(server.commit(&partition));
        server.wait(Duration::from_secs(1));
        assert!(!partition.has_pending_erasure(), "{seqs:?}");
        seqs.iter().for_each(|seq| assert_eq!(server.find(&marker(*seq)), None, "{seq}"));
    }
    assert!(!matches!(server.stores[0].health(), Health::Failed(_)));
    server.restart();
    assert_eq!(missing(&server.partition(A)), [1, 799, 800, 801, CROWDED_MESSAGES]);
}

#[test]
fn an_erasure_writes_as_little_in_a_large_segment_as_in_a_small_one() {
    let written = [1000, 12_000].map(|messages| {
        let mut server = Server::with(Options::new("/store".into(), 1), 1);
        let partition = server.create(A);
        (1..=messages).for_each(|seq| append(&partition, &marker(seq).repeat(64)));
        assert!(server.commit(&partition));
        let erase = |server: &mut Server, seq| {
            let before = server.disk.counts().written_bytes;
            assert!(partition.erase(seq).is_some() && server.commit(&partition));
            server.wait(Duration::from_secs(2));
            assert!(!partition.has_pending_erasure(), "{seq}");
            server.disk.counts().written_bytes - before
        };
        // The first erasure may seal its segment, which is then rewritten.
        let written = [50, 150, 250, 350, 450].map(|seq| erase(&mut server, seq));
        for seq in [250, 450] {
            assert_eq!(server.find(&marker(seq)), None, "{seq}");
        }
        assert!(written[4] < written[2] + (16 << 10), "zeros are written once: {written:?}");
        written[4]
    });
    assert!(written[1] < written[0] + (64 << 10), "{written:?}");
}

#[test]
#[ignore = "slow"]
fn an_erasure_in_place_survives_power_loss_at_any_point() {
    for mutations in 0.. {
        let (mut server, partition) = crowded_server();
        server.disk.cut_power_after(mutations);
        partition.erase(800);
        let is_committed = server.commit(&partition) && !server.disk.is_off();
        server.wait(Duration::from_millis(300));
        let is_erased = !partition.has_pending_erasure();
        let has_survived = !server.disk.is_off();
        server.restart();
        assert!(!is_erased || server.find(&marker(800)).is_none(), "{mutations}");
        let missing = missing(&server.partition(A));
        assert!(missing == [800] || (missing.is_empty() && !is_committed), "{mutations}");
        if has_survived {
            assert!(is_erased);
            return;
        }
    }
}

#[test]
fn an_erasure_reaches_a_batch_that_a_follower_has_found_corrupt() {
    let mut leader = Server::new();
    let original = leader.create(A);
    let mut follower = Server::new();
    follower.create(A);
    let mut replicate = |copy: &Partition| {
        assert!(leader.commit(&original));
        let entry = super::entries(&original, original.last_index()).remove(0);
        copy.append_entries(std::slice::from_ref(&entry));
        super::apply(copy, &entry);
    };
    (1..=30).for_each(|seq| append(&original, &marker(seq).repeat(20)));
    replicate(&follower.partition(A));
    follower.shut_down();
    follower.restart();
    let find = |(path, _): (PathBuf, u64)| {
        let at = memchr::memmem::find(&follower.disk.content(&path), &marker(10))?;
        Some((path, at))
    };
    let (path, at) = follower.files(".seg").into_iter().find_map(find).unwrap();
    follower.disk.damage(&path, at);
    let copy = follower.partition(A);
    assert!(!blocking(|| copy.read_body(10, &mut Vec::new())));

    assert!(original.erase(10).is_some());
    replicate(&copy);
    assert_eq!(copy.erasure_mark().segments, 1, "the erasure waits for the segment's file");
    follower.wait(Duration::from_secs(5));
    assert!(!copy.has_pending_erasure());
    assert_eq!(follower.find(&marker(10)), None);
}

/// Two sealed segments that are large enough for erasures in place, and a growing one.
fn server_with_sealed_segments() -> (Server, Partition) {
    let options = Options { segment_bytes: 1 << 20, ..Options::tiny("/store".into(), 1) };
    let mut server = Server::with(options, 1);
    let partition = server.create(A);
    (1..=600).for_each(|seq| append(&partition, &marker(seq).repeat(20)));
    assert!(server.commit(&partition));
    server.wait(Duration::from_secs(1));
    assert_eq!(server.files(".seg").len(), 3);
    (server, partition)
}

#[test]
fn erasures_in_place_do_not_starve_an_earlier_erasure() {
    // One is erased in place, and the other by a compaction.
    for seq in [450, 600] {
        let (mut server, partition) = server_with_sealed_segments();
        let (mut awaited, mut ops) = (None, Vec::new());
        let mut erased = 1..200;
        for turn in 0.. {
            // The first segment always has another erasure, but too few for a compaction.
            if turn % 4 == 0 {
                let next = erased.next().unwrap_or_else(|| panic!("{seq} is never erased"));
                assert!(partition.erase(next).is_some());
                propose(&partition);
            }
            if turn == 9 {
                assert!(partition.erase(seq).is_some());
                awaited = Some(partition.erasure_mark());
                propose(&partition);
            }
            server.now = server.now + STEP;
            let store = &mut server.stores[0];
            store.end_turn(server.now);
            store.take_ops(server.now, &mut ops);
            for (token, op) in ops.drain(..) {
                let ringmesh_ring::Op::File(op) = op else { unreachable!() };
                store.complete(token, ringmesh_ring::file::Disk::run(&server.disk, op));
            }
            store.take_ready();
            partition.commit(partition.last_index());
            if awaited.is_some_and(|mark| partition.is_erased(mark)) {
                break;
            }
        }
        assert_eq!(server.find(&marker(seq)), None, "{seq}");
    }
}

#[test]
fn an_erasure_that_has_found_no_space_completes_when_space_returns() {
    let (mut server, partition) = server_with_sealed_segments();
    (601..=800).for_each(|seq| append(&partition, &marker(seq).repeat(20)));
    assert!(server.commit(&partition));
    // Another program takes whatever the store frees.
    let starve = |server: &mut Server| {
        for _ in 0..300 {
            server.disk.set_free_space(Some(30_000));
            server.wait(Duration::from_millis(50));
        }
    };
    starve(&mut server);
    // This seals the segment, so it is rewritten if there is space.
    assert!(partition.erase(599).is_some() && server.commit(&partition));
    starve(&mut server);
    assert!(partition.has_pending_erasure());
    server.disk.set_free_space(None);
    server.wait(Duration::from_secs(15));
    assert!(!partition.has_pending_erasure());
    assert_eq!(server.find(&marker(599)), None);
}
